//! Records one running call for the statistics of its client, and for its trace.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use keyspace::Response;
use proto::quorate::v1 as pb;

use super::connections::Usage;
use super::phases::{Phase, Phases};
use super::renewers::Renewer;
use super::{Attribution, slow_calls, whole};
use crate::budget::{Account, lock};
use crate::call::{Call, Kind, Method};
use crate::failure::{Failure, code_name};
use crate::message::decoder_of;
use crate::monitor::cause::Cause;
use crate::monitor::keyspaces::Counters;
use crate::monitor::unix_time;
use crate::traces::{SpanIds, TracedCall, TracedPhase, Tracer};

/// What is known about a running call.
pub(crate) struct CallRecord {
    call: Call,
    /// The counters of the connection in this keyspace. `None` for a node's own call, and until the keyspace is known to exist.
    usage: Option<Arc<Usage>>,
    pub(crate) phases: Phases,
    /// The encoded request, if it has keys. Only a slow call decodes it again.
    request: Cell<Option<Bytes>>,
    span: Option<Box<SpanIds>>,
}

impl CallRecord {
    pub(crate) fn new(call: Call, began: Instant, span: Option<Box<SpanIds>>) -> Self {
        // A stream does not measure its phases.
        let phases = Phases::new(began, span.is_some() && call.kind() == Kind::Unary);
        Self { call, usage: None, phases, request: Cell::new(None), span }
    }

    /// Counts the call for a connection and a keyspace.
    pub(crate) fn count_for(&mut self, usage: Arc<Usage>) {
        usage.count_call();
        self.usage = Some(usage);
    }

    pub(crate) fn usage(&self) -> Option<&Arc<Usage>> {
        self.usage.as_ref()
    }

    /// The counters of the call's keyspace.
    pub(crate) fn of_keyspace(&self) -> Option<&Counters> {
        self.usage.as_ref()?.of_keyspace.get().map(Arc::as_ref)
    }

    /// Records that the only request of the call has arrived.
    pub(crate) fn received(&self, request: &Bytes) {
        self.phases.enter(Phase::Other);
        if matches!(self.call, Call::Range | Call::Put | Call::DeleteRange | Call::Txn) {
            self.request.set(Some(request.clone()));
        }
    }

    /// Counts a request that has arrived on a stream as one call.
    pub(crate) fn received_on_stream(&self) {
        if let Some(usage) = &self.usage {
            usage.count_call();
        }
    }

    pub(crate) fn sent(&self, bytes: usize) {
        if let Some(usage) = &self.usage {
            usage.count_read(bytes);
        }
    }

    /// Remembers the client if this response grants or renews a lease.
    pub(crate) fn note_lease(&self, all: &Attribution, response: &Response) {
        let (lease, is_grant) = match response {
            Response::LeaseGrant(granted) => (granted.id, true),
            Response::LeaseKeepAlive(renewed) if renewed.ttl > 0 => (renewed.id, false),
            _ => return,
        };
        if let Some(usage) = &self.usage {
            let renewer = Renewer { requester: usage.requester(), at: Instant::now(), is_grant };
            lock(&all.renewers).add(lease, renewer);
        }
    }

    /// Adds the size of a write request to the client's written bytes. Call it only after the call has succeeded.
    pub(crate) fn count_written(&self) {
        if matches!(self.call, Call::Put | Call::DeleteRange | Call::Txn)
            && let Some(usage) = &self.usage
        {
            let request = self.request.take();
            usage.count_written(request.as_ref().map_or(0, Bytes::len));
            self.request.set(request);
        }
    }

    /// Queues the call for the export, if it has a span.
    #[inline(never)]
    pub(crate) fn end_span(
        &self,
        tracer: &Tracer,
        account: &Account,
        now: Instant,
        failed: Option<(&Failure, Cause)>,
    ) {
        let Some(ids) = self.span.as_deref().copied() else { return };
        self.phases.mark(now);
        let took = self.phases.elapsed(now);
        let phase = |(name, time)| TracedPhase { id: tracer.new_id(), name, time };
        let call = TracedCall {
            ids,
            call: self.call,
            requester: self.usage.as_ref().map(|usage| usage.requester().describe()),
            began: unix_time().saturating_sub(took),
            took,
            code: failed.map(|(failure, _)| failure.code),
            is_error: failed.is_some_and(|(_, cause)| cause.is_of_server()),
            phases: self.phases.in_order().into_iter().map(phase).collect(),
        };
        tracer.end(account.tenant().map(|tenant| tenant.id), call);
    }

    /// Adds the call to the list of slow calls, unless its client is not authenticated for the keyspace.
    pub(crate) fn note_slow(
        &self,
        all: &Attribution,
        account: &Account,
        now: Instant,
        failed: Option<&Failure>,
    ) {
        let Some(requester) = self.usage.as_ref().map(|usage| usage.requester()) else { return };
        let is_tenant = account.tenant().is_some_and(|one| one.name == *requester.keyspace_name);
        if requester.user.is_empty() && !is_tenant {
            return;
        }
        self.phases.mark(now);
        let mut entry = pb::SlowCall {
            time_ms: whole(unix_time().as_millis()),
            requester: Some(requester.describe()),
            method: self.call.names().1.to_owned(),
            code: code_name(failed.map(|failure| failure.code)).to_owned(),
            took_us: whole(self.phases.elapsed(now).as_micros()),
            phases: self.phases.describe(),
            ..Default::default()
        };
        if let (Method::State(call), Some(request)) = (self.call.method(), self.request.take())
            && let Ok(request) = decoder_of(call)(request)
        {
            slow_calls::add_keys(&mut entry, &request);
        }
        lock(&all.slow_calls).add(requester.keyspace, entry);
    }
}
