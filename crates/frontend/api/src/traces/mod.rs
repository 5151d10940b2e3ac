//! Distributed traces: which calls get a span, and the queue in which they wait for their export.
//!
//! As in etcd, a call gets a span if its caller records one. A call without a [`TraceParent`] gets one at random, at the configured rate.
//! The phases of the call become the children of its span. A node that forwards a call names its own span as the parent. The crate `daemon`
//! takes the ended calls from the queue, and sends them to a collector.
//!
//! INVARIANT: A span contains no key, value or error message, because the collector receives the spans of all tenants.

mod parent;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use keyspace::Code;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use proto::quorate::v1 as pb;
use random::SplitMix64;
use ring::rand::SystemRandom;

pub use self::parent::TraceParent;
use crate::budget::lock;
use crate::call::Call;

/// The sampling rate at which each call gets a span.
pub const MILLION: u32 = 1_000_000;

/// The maximum number of calls that wait for their export. Each needs less than 2 KiB.
const QUEUED_CALLS_MAX: usize = 4096;

/// The ids of a span.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpanIds {
    /// The id of its trace.
    pub trace: [u8; 16],
    /// Its own id.
    pub span: [u8; 8],
    /// The id of the caller's span, unless the trace begins here.
    pub parent: Option<[u8; 8]>,
}

/// A call with a span, after its end.
#[derive(Clone, Debug)]
pub struct TracedCall {
    /// The ids of its span.
    pub ids: SpanIds,
    /// Its method.
    pub call: Call,
    /// Its client, unless it has failed before its keyspace was known.
    pub requester: Option<pb::Requester>,
    /// When it began, since 1970.
    pub began: Duration,
    /// Its duration.
    pub took: Duration,
    /// The code of its failure.
    pub code: Option<Code>,
    /// Whether the cluster was unable to serve it, in contrast to a mistake of its client.
    pub is_error: bool,
    /// Its phases, in their order.
    pub phases: Vec<TracedPhase>,
}

/// A time that a call has spent in one phase.
#[derive(Clone, Debug)]
pub struct TracedPhase {
    /// The id of its span.
    pub id: [u8; 8],
    /// The name of the phase, as in the list of slow calls.
    pub name: &'static str,
    /// Its beginning and its end, since the beginning of the call.
    pub time: std::ops::Range<Duration>,
}

/// What has become of the calls with a span.
#[derive(Clone, Debug, Default)]
pub struct TraceCounters {
    /// The collector has accepted them.
    pub exported: Counter,
    /// The collector has refused them, or was not reachable.
    pub failed: Counter,
    /// The queue had no space for them.
    dropped: Counter,
}

impl TraceCounters {
    pub(crate) fn register(self, registry: &mut Registry) {
        let help = "Calls whose spans the collector of traces has accepted";
        registry.register("quorate_traces_exported_calls", help, self.exported);
        let help =
            "Calls whose spans are lost, because the collector of traces has not accepted them";
        registry.register("quorate_traces_failed_calls", help, self.failed);
        let help = "Calls whose spans are lost, because too many waited for their export";
        registry.register("quorate_traces_dropped_calls", help, self.dropped);
    }
}

/// The traces of a node. All frontend threads and the exporter share them.
#[derive(Debug)]
pub struct Traces {
    rate_per_million: u32,
    queue: Mutex<Queue>,
    /// The metrics.
    pub counters: TraceCounters,
}

#[derive(Debug, Default)]
struct Queue {
    calls: Vec<TracedCall>,
    /// The number of these calls for each tenant. All unauthenticated clients count as `None`.
    counts: BTreeMap<Option<u64>, usize>,
}

impl Traces {
    /// `rate_per_million` applies to calls without a [`TraceParent`].
    pub fn new(rate_per_million: u32) -> Self {
        Self { rate_per_million, queue: Mutex::default(), counters: TraceCounters::default() }
    }

    /// Removes all calls from the queue.
    pub fn take(&self) -> Vec<TracedCall> {
        std::mem::take(&mut *lock(&self.queue)).calls
    }

    /// Any client can ask for spans. So a tenant gets at most as many places as remain free, which leaves space for the others.
    fn add(&self, tenant: Option<u64>, call: TracedCall) {
        let Queue { calls, counts } = &mut *lock(&self.queue);
        if counts.get(&tenant).copied().unwrap_or(0) < QUEUED_CALLS_MAX - calls.len() {
            *counts.entry(tenant).or_default() += 1;
            calls.push(call);
        } else {
            self.counters.dropped.inc();
        }
    }
}

/// Creates the spans of one frontend thread.
pub(crate) struct Tracer {
    traces: Arc<Traces>,
    random: RefCell<SplitMix64>,
}

impl Tracer {
    pub(crate) fn new(traces: Arc<Traces>) -> Self {
        // The ids must differ from those of all other nodes and earlier processes.
        let seed =
            ring::rand::generate(&SystemRandom::new()).expect("the system has random numbers");
        Self { traces, random: SplitMix64::new(u64::from_le_bytes(seed.expose())).into() }
    }

    /// Decides whether a call gets a span. If so, replaces `parent` with that span, for the node to which the call may be forwarded.
    ///
    /// `may_begin_trace` is false for the calls of nodes. A node that forwards a call has already made the random choice.
    #[inline(never)]
    pub(crate) fn begin(
        &self,
        parent: &mut Option<TraceParent>,
        may_begin_trace: bool,
    ) -> Option<Box<SpanIds>> {
        let is_chosen =
            || self.random.borrow_mut().chance(self.traces.rate_per_million.into(), MILLION.into());
        let trace = match parent {
            Some(parent) if parent.is_sampled => parent.trace_id,
            None if may_begin_trace && is_chosen() => {
                let mut id = [0; 16];
                id[..8].copy_from_slice(&self.new_id());
                id[8..].copy_from_slice(&self.new_id());
                id
            }
            _ => return None,
        };
        let span = self.new_id();
        let callers =
            parent.replace(TraceParent { trace_id: trace, span_id: span, is_sampled: true });
        Some(Box::new(SpanIds { trace, span, parent: callers.map(|one| one.span_id) }))
    }

    /// An id for a span. It is never zero.
    pub(crate) fn new_id(&self) -> [u8; 8] {
        self.random.borrow_mut().next_u64().max(1).to_be_bytes()
    }

    /// Queues a call for its export. `tenant` is the id of the tenant to which its connection belongs.
    pub(crate) fn end(&self, tenant: Option<u64>, call: TracedCall) {
        self.traces.add(tenant, call);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracer(rate_per_million: u32) -> Tracer {
        Tracer { traces: Traces::new(rate_per_million).into(), random: SplitMix64::new(1).into() }
    }

    fn parent(is_sampled: bool) -> Option<TraceParent> {
        Some(TraceParent { trace_id: [1; 16], span_id: [2; 8], is_sampled })
    }

    #[test]
    fn the_choice_of_the_caller_has_priority_over_the_rate() {
        let mut forwarded = parent(true);
        let first = tracer(0).begin(&mut forwarded, true).unwrap();
        assert_eq!((first.trace, first.parent), ([1; 16], Some([2; 8])));
        let second = tracer(0).begin(&mut forwarded, false).unwrap();
        assert_eq!((second.trace, second.parent), ([1; 16], Some(first.span)));
        assert_eq!(tracer(MILLION).begin(&mut parent(false), true), None);
    }

    #[test]
    fn calls_without_a_parent_are_sampled_at_the_rate() {
        let count = |rate, may_begin_trace| {
            let tracer = tracer(rate);
            (0..10_000).filter_map(|_| tracer.begin(&mut None, may_begin_trace)).count()
        };
        assert_eq!([count(0, true), count(MILLION, true), count(MILLION, false)], [0, 10_000, 0]);
        assert!((900..1100).contains(&count(MILLION / 10, true)));
    }

    #[test]
    fn a_flood_leaves_space_for_other_tenants() {
        let traces = Traces::new(0);
        let call = |call| TracedCall {
            ids: SpanIds::default(),
            call,
            requester: None,
            began: Duration::ZERO,
            took: Duration::ZERO,
            code: None,
            is_error: false,
            phases: Vec::new(),
        };
        for _ in 0..10_000 {
            traces.add(Some(1), call(Call::Range));
        }
        traces.add(Some(2), call(Call::Put));
        let queued = traces.take();
        assert_eq!(queued.last().map(|last| last.call), Some(Call::Put));
        assert_eq!(traces.counters.dropped.get() + queued.len() as u64, 10_001);

        for tenant in 0..10_000 {
            traces.add(Some(tenant), call(Call::Range));
        }
        assert_eq!(traces.take().len(), QUEUED_CALLS_MAX);
    }
}
