//! The long reads that are running, and the memory that their views pin.
//!
//! A view keeps its memtables in memory, even after they have been flushed. So a tenant could pin one set of memtables after the other: it
//! writes, begins a slow read, and writes again. The node therefore limits the *pinned* memory. Above that limit, it cancels the newest
//! reads of the keyspace that pins the most.
//!
//! INVARIANT: The read that pins the most is never cancelled, unless the whole process lacks memory. Otherwise a keyspace with many writes
//! could never be hashed or saved.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};

use keyspace::Code;
use mvcc::{Cancellation, FlushedMemtable, Monitor, View, WeakView};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::TenantId;
use crate::budget::lock;
use crate::failure::Failure;

/// The number of views that are tracked for one read: its first view, which it uses until the end, and the newest ones. It drops the view
/// of a data range when it takes the next views.
const VIEWS_MAX: usize = 4;

/// See the [module](self).
pub struct RunningReads {
    /// The limit, in addition to the memory of the read that pins the most.
    pinned_bytes_max: usize,
    /// The oldest first.
    reads: Mutex<Vec<Weak<Read>>>,
    pinned_bytes: Gauge,
    ended: Counter,
}

/// The monitor of a read. It exists as long as the views of that read.
struct Read {
    tenant: TenantId,
    views: Mutex<Vec<WeakView>>,
    cancellation: Arc<Cancellation>,
}

impl Monitor for Read {
    fn visit(&self, bytes: usize) -> bool {
        self.cancellation.visit(bytes)
    }

    fn attach(&self, view: WeakView) {
        let mut views = lock(&self.views);
        // A transaction can take thousands of views, one after the other.
        if views.len() == VIEWS_MAX {
            views.remove(1);
        }
        views.push(view);
    }
}

/// Cancels the reads of a view when it is dropped.
pub struct CancelOnDrop(Arc<Cancellation>);

impl CancelOnDrop {
    /// Fails if the node has ended the read.
    pub fn check(&self) -> Result<(), Failure> {
        if !self.0.is_canceled() {
            return Ok(());
        }
        let text = "quorate: the long reads of this keyspace keep too much of its new data in memory: \
                    run fewer of them at a time, or write more slowly";
        Err(Failure::new(Code::ResourceExhausted, text))
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// A read, and what it pins now.
struct Pinning {
    read: Arc<Read>,
    memtables: Vec<FlushedMemtable>,
}

impl Pinning {
    fn of(read: Arc<Read>) -> Self {
        let views = lock(&read.views).clone();
        Self { memtables: views.iter().flat_map(WeakView::flushed_memtables).collect(), read }
    }
}

/// The memory of some reads together. They may share memtables.
fn bytes_of<'a>(reads: impl IntoIterator<Item = &'a Pinning>) -> usize {
    let distinct: BTreeSet<_> = reads.into_iter().flat_map(|one| &one.memtables).collect();
    distinct.iter().map(|memtable| memtable.bytes).sum()
}

impl RunningReads {
    pub(super) fn new(pinned_bytes_max: usize, registry: &mut Registry) -> Self {
        let reads = Self {
            pinned_bytes_max,
            reads: Mutex::default(),
            pinned_bytes: Gauge::default(),
            ended: Counter::default(),
        };
        let help = "Memtables that a flush has written, and that long reads keep in memory";
        registry.register("quorate_pinned_memtable_bytes", help, reads.pinned_bytes.clone());
        let help = "Long reads that have ended because they kept too many memtables in memory";
        registry.register("quorate_pinning_reads_ended", help, reads.ended.clone());
        reads
    }

    /// Registers a long read. Returns a guard that cancels the read when dropped, and the monitored view that the read must use.
    pub fn begin(&self, tenant: TenantId, view: &View) -> (CancelOnDrop, View) {
        let cancellation = Arc::<Cancellation>::default();
        let read = Arc::new(Read {
            tenant,
            views: Mutex::default(),
            cancellation: Arc::clone(&cancellation),
        });
        let mut reads = lock(&self.reads);
        reads.retain(|read| read.strong_count() > 0);
        reads.push(Arc::downgrade(&read));
        (CancelOnDrop(cancellation), view.monitored(read))
    }

    /// Cancels reads until the pinned memory is within the limit. The memory of the read that pins the most is exempt, unless the process
    /// `lacks_memory`.
    pub(crate) fn enforce_limit(&self, lacks_memory: bool) {
        let reads: Vec<_> = lock(&self.reads).iter().filter_map(Weak::upgrade).collect();
        let mut all: Vec<_> = reads.into_iter().map(Pinning::of).collect();
        self.pinned_bytes.set(bytes_of(&all).try_into().unwrap_or(i64::MAX));
        all.retain(|one| !one.read.cancellation.is_canceled());
        let largest = all.iter().max_by_key(|&one| bytes_of([one]));
        let exempt = match largest {
            Some(largest) if !lacks_memory => largest.memtables.clone(),
            _ => Vec::new(),
        };
        for one in &mut all {
            one.memtables.retain(|memtable| !exempt.contains(memtable));
        }
        all.retain(|one| !one.memtables.is_empty());
        while bytes_of(&all) > self.pinned_bytes_max {
            let mut by_tenant = BTreeMap::<TenantId, Vec<&Pinning>>::new();
            for one in &all {
                by_tenant.entry(one.read.tenant).or_default().push(one);
            }
            let largest =
                by_tenant.into_iter().max_by_key(|(_, own)| bytes_of(own.iter().copied()));
            let (tenant, _) = largest.expect("some read pins memory");
            let newest = all.iter().rposition(|one| one.read.tenant == tenant);
            all.remove(newest.expect("the tenant has a read")).read.cancellation.cancel();
            self.ended.inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use mvcc::engine::mem::MemEngine;
    use mvcc::{Batch, Change, Commit, Record, State};

    use super::*;

    const MIB: usize = 1 << 20;

    /// Writes a memtable of this size, and begins two reads before its flush.
    fn pin(reads: &RunningReads, keyspace: u64, bytes: usize) -> [(CancelOnDrop, View); 2] {
        let mut state = State::open(Arc::new(MemEngine::new())).unwrap();
        let revision = state.view().revision().next();
        let record = Record::new(b"key", revision, revision, 1, &vec![0; bytes], None);
        let changes = vec![Change { key: record.key(), record: Some(record), position: 0 }];
        let commit = Some(Arc::new(Commit::new(revision, changes)));
        state.apply(Batch { index: 1, term: 1, commit, ..Batch::default() });
        // The second read is that of a split keyspace, which begins at its sequencer.
        let sequencer = State::open(Arc::new(MemEngine::new())).unwrap();
        let (cancel, of_sequencer) = reads.begin(TenantId::Keyspace(keyspace), &sequencer.view());
        let split = (cancel, state.view().monitored_like(&of_sequencer));
        let both = [reads.begin(TenantId::Keyspace(keyspace), &state.view()), split];
        let done = state.freeze().unwrap().run().unwrap();
        drop(state.finish(done));
        both
    }

    fn runs([(first, view), (second, _)]: &[(CancelOnDrop, View); 2]) -> bool {
        let runs = view.get(b"key", view.revision()).is_ok();
        assert_eq!([first.check().is_ok(), second.check().is_ok()], [runs; 2]);
        runs
    }

    #[test]
    fn the_keyspace_that_pins_the_most_loses_its_newest_reads() {
        let reads = RunningReads::new(6 * MIB, &mut Registry::default());
        let all =
            [(7, 2), (7, 2), (7, 2), (7, 2), (8, 9)].map(|(id, mib)| pin(&reads, id, mib * MIB));
        reads.enforce_limit(false);
        assert_eq!(all.each_ref().map(runs), [true, true, false, false, true]);
        drop(all);
        reads.enforce_limit(false);
        assert_eq!(reads.pinned_bytes.get(), 0);
    }

    #[test]
    fn one_set_of_memtables_may_have_any_size_until_the_process_lacks_memory() {
        let reads = RunningReads::new(MIB, &mut Registry::default());
        let only = pin(&reads, 7, 3 * MIB);
        reads.enforce_limit(false);
        assert!(runs(&only));
        reads.enforce_limit(true);
        assert!(!runs(&only));
    }
}
