//! The state, as its only writer uses it.

use std::sync::Arc;

use bytes::Bytes;

use crate::disk::Disk;
use crate::engine::{Engine, EngineError, Snapshot, Table};
use crate::insert::{self, Inserted, Inserter};
use crate::job::{Done, Job, Kind};
use crate::layout::{self, Mark};
use crate::memtable::Memtable;
use crate::types::{Commit, Revision};
use crate::view::{Levels, Published, Reader, ReaderState, View};

/// The last log entry that a state contains. Before the first entry, `index` and `term` are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AppliedMark {
    /// Index of the entry.
    pub index: u64,
    /// Term of the entry.
    pub term: u64,
}

/// The changes of one log entry.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// Index of the entry.
    pub index: u64,
    /// Term of the entry.
    pub term: u64,
    /// The changes of users' keys, at one new revision.
    pub commit: Option<Arc<Commit>>,
    /// The changes of meta keys; `None` removes a key.
    pub meta: Vec<(Bytes, Option<Bytes>)>,
    /// Compacts the state: revisions below this one can no longer be read.
    pub compact: Option<Revision>,
    /// That compaction [protects](crate::protected) the history from this revision on. Repeat it to release more.
    pub keep_from: Option<Revision>,
}

/// Limits for the size of writes and background steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// A larger flush is split into several writes of about this size.
    pub flush_write_bytes: usize,
    /// The approximate maximum size of a row of events.
    pub events_row_bytes: usize,
    /// The approximate number of changes that one step of [`State::collect`] reads.
    pub collect_changes: usize,
    /// The approximate size of the keys that one step of [`State::collect`] reads.
    pub collect_bytes: usize,
    /// The approximate size of one write of an import.
    pub import_write_bytes: usize,
    /// The longest row that an import accepts. A row contains a key and its value, or some keys of events.
    pub import_row_bytes: usize,
    /// The initial number of slots in the index of a memtable, as a power of 2, at most 24. The index grows with its
    /// keys, and begins with more slots after a memtable with many keys. Each initial slot takes 4 bytes.
    pub memtable_root_bits: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            flush_write_bytes: 64 * 1024 * 1024,
            events_row_bytes: 64 * 1024,
            collect_changes: 8 * 1024,
            collect_bytes: 4 * 1024 * 1024,
            import_write_bytes: 8 * 1024 * 1024,
            import_row_bytes: 64 * 1024 * 1024,
            memtable_root_bits: 14,
        }
    }
}

/// Why a state could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An import was interrupted, so the engine contains no valid state. Start a new import.
    #[error("the import of this state was not finished")]
    ImportUnfinished,
    /// The engine failed or contains invalid data.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// A multi-version state. One thread writes, and any thread can read through [`State::reader`].
pub struct State<E: Engine> {
    pub(crate) engine: Arc<E>,
    limits: Limits,
    shared: Arc<ReaderState>,
    /// The state after the last batch, and whether readers on other threads see it.
    now: Arc<Published>,
    is_published: bool,
    /// The running job, if there is one. Only one job at a time writes to the engine.
    job: Option<Ticket>,
    /// The batch that another thread is inserting, if there is one.
    inserting: Option<Ticket>,
}

impl<E: Engine> State<E> {
    /// Opens the state that `engine` contains. The caller must apply the log entries after [`State::applied`] again.
    ///
    /// # Errors
    /// If the engine fails or contains an unfinished import.
    pub fn open(engine: Arc<E>) -> Result<Self, OpenError> {
        Self::open_with(engine, Limits::default())
    }

    /// Like [`State::open`], with other limits.
    ///
    /// # Errors
    /// See [`State::open`].
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn open_with(engine: Arc<E>, limits: Limits) -> Result<Self, OpenError> {
        let snapshot = engine.snapshot()?;
        let unfinished = snapshot.get(Table::Meta, layout::IMPORTING)?.is_some();
        // broken OpensPartialSnapshot: let unfinished = false;
        if unfinished {
            return Err(OpenError::ImportUnfinished);
        }
        let disk = Disk::load(Box::new(snapshot))?;
        let mark = disk.mark;
        let active = Arc::new(Memtable::new(limits.memtable_root_bits));
        let levels = Levels { active, frozen: None, disk: Arc::new(disk) };
        let now = Arc::new(Published {
            levels: Arc::new(levels),
            revision: mark.revision,
            compacted: mark.compacted,
            protected_from: mark.protected_from,
            sequence: 0,
            applied: mark.applied,
            live_keys: mark.live_keys,
        });
        let shared = Arc::new(ReaderState::new(Arc::clone(&now)));
        Ok(Self { engine, limits, shared, now, is_published: true, job: None, inserting: None })
    }

    /// The engine of the state.
    #[must_use]
    pub fn engine(&self) -> &Arc<E> {
        &self.engine
    }

    /// The newest revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.now.revision
    }

    /// The oldest revision that can be read; `Revision(0)` before any compaction.
    #[must_use]
    pub fn compacted(&self) -> Revision {
        self.now.compacted
    }

    /// The last applied log entry.
    #[must_use]
    pub fn applied(&self) -> AppliedMark {
        self.now.applied
    }

    /// The last log entry that the engine contains. After a restart, the log is replayed from there.
    #[must_use]
    pub fn durable(&self) -> AppliedMark {
        self.now.levels.disk.mark.applied
    }

    /// The engine contains no obsolete versions of commits up to this revision, except those in [`State::protected_row_bytes`].
    #[must_use]
    pub fn collected(&self) -> Revision {
        let mark = &self.now.levels.disk.mark;
        if mark.collected < mark.protected_from { mark.collected } else { mark.tally.revision }
    }

    /// Whether the engine contains rows that [`State::collect`] can remove, or must count.
    #[must_use]
    pub fn has_garbage(&self) -> bool {
        self.collected() < self.now.levels.disk.mark.compacted
    }

    /// The number of live keys at the newest revision.
    #[must_use]
    pub fn live_keys(&self) -> u64 {
        self.now.live_keys
    }

    /// Creates a handle for readers on any thread.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader::new(Arc::clone(&self.shared))
    }

    /// The state after the last batch, even if that is not published yet.
    #[must_use]
    pub fn view(&self) -> View {
        View::new(Arc::clone(&self.now), Arc::clone(&self.shared))
    }

    /// The approximate size of the memtables, in bytes.
    #[must_use]
    pub fn memtable_bytes(&self) -> usize {
        self.now.levels.active.bytes() + self.frozen_bytes()
    }

    /// The part of [`State::memtable_bytes`] that exists only for a backup: the rows with the prefix of [`protected`](crate::protected).
    #[must_use]
    pub fn protected_memtable_bytes(&self) -> usize {
        self.now.levels.memtables().map(Memtable::protected_bytes).sum()
    }

    /// The part of [`State::memtable_bytes`] that a flush is writing.
    #[must_use]
    pub fn frozen_bytes(&self) -> usize {
        self.now.levels.frozen.as_ref().map_or(0, |frozen| frozen.bytes())
    }

    /// Whether the running flush writes span deletions. It may then add much more to the engine than
    /// [`State::frozen_bytes`].
    #[must_use]
    pub fn is_writing_span_deletions(&self) -> bool {
        self.now.levels.frozen.as_ref().is_some_and(|frozen| frozen.deletions().next().is_some())
    }

    /// The uncompressed size of the state's rows in the engine, in bytes. [Staged](crate::staging) keys do not count.
    ///
    /// The first call after a job reads the engine, unless the job was [measuring](Job::measuring).
    ///
    /// # Errors
    /// Those of the engine.
    pub fn row_bytes(&self) -> Result<u64, EngineError> {
        Ok(self.now.levels.disk.sizes()?.row_bytes)
    }

    /// Applies one log entry in memory and publishes it to readers atomically.
    ///
    /// A compaction below an earlier one has no effect.
    ///
    /// # Panics
    /// If the index or the revision of the entry does not follow the last one, if a change has another revision than
    /// its commit, or if the batch compacts a future revision. The entries come from a log of committed write batches,
    /// so this means that the caller applies the wrong entry. Also if another thread is inserting a batch.
    pub fn apply(&mut self, batch: Batch) {
        self.apply_unpublished(batch);
        self.publish();
    }

    /// Like [`State::apply`], but a [`Reader`] may not see the batch before [`State::publish`]. Publishing must synchronize
    /// with all threads that read, so many batches should share it.
    ///
    /// # Panics
    /// See [`State::apply`].
    pub fn apply_unpublished(&mut self, batch: Batch) {
        assert!(self.inserting.is_none(), "only one batch is inserted at a time");
        let next = insert::insert(&self.now, batch);
        match Arc::get_mut(&mut self.now) {
            Some(unshared) => *unshared = next,
            None => self.now = Arc::new(next),
        }
        self.is_published = false;
    }

    /// Shows all applied batches to readers.
    pub fn publish(&mut self) {
        if !std::mem::replace(&mut self.is_published, true) {
            self.shared.published.store(Arc::clone(&self.now));
        }
    }

    /// Whether readers see all applied batches.
    #[must_use]
    pub fn is_published(&self) -> bool {
        self.is_published
    }

    /// Applies a batch with many changes in two steps. The returned value inserts the batch on any thread, and
    /// [`State::inserted`] publishes it. Until then, readers do not see the batch, and the state applies and freezes
    /// nothing else.
    ///
    /// # Panics
    /// If another batch is being inserted.
    pub fn inserter(&mut self) -> Inserter {
        assert!(self.inserting.is_none(), "only one batch is inserted at a time");
        let ticket = Ticket(Arc::new(()));
        self.inserting = Some(ticket.clone());
        Inserter::new(ticket, self.view())
    }

    /// Whether a batch is being inserted. Meanwhile, [`State::freeze`] returns `None`.
    #[must_use]
    pub fn is_inserting(&self) -> bool {
        self.inserting.is_some()
    }

    /// Publishes an inserted batch. Returns `false` and changes nothing if the batch belongs to a state that this one
    /// has replaced.
    pub fn inserted(&mut self, inserted: Inserted) -> bool {
        let (ticket, published) = inserted.into_parts();
        if self.inserting != Some(ticket) {
            return false;
        }
        self.inserting = None;
        // A flush may have ended during the insertion, but none can have started.
        let levels = Arc::clone(&self.now.levels);
        self.replace(Published { levels, ..published });
        true
    }

    /// Freezes the memtable so that a job can write it to the engine. Run the job on any thread, then pass its result
    /// to [`State::finish`]. The state creates no other job until this one has succeeded.
    ///
    /// Returns `None` if another job is running, if a batch is being inserted, or if there is nothing to write.
    pub fn freeze(&mut self) -> Option<Job<E>> {
        let now = &self.now;
        let disk = &now.levels.disk;
        if self.job.is_some() || self.inserting.is_some() || now.applied == disk.mark.applied {
            return None;
        }
        let mark = Mark {
            applied: now.applied,
            revision: now.revision,
            compacted: now.compacted,
            protected_from: now.protected_from,
            live_keys: now.live_keys,
            ..disk.mark
        };
        let frozen = Arc::clone(&now.levels.active);
        let levels = Levels {
            active: Arc::new(frozen.successor(self.limits.memtable_root_bits)),
            frozen: Some(Arc::clone(&frozen)),
            disk: Arc::clone(disk),
        };
        self.replace(Published { levels: Arc::new(levels), ..*self.now });
        Some(self.begin(Kind::Flush(frozen), mark))
    }

    /// Returns the next step that removes rows which compaction has made obsolete. Run it like the job of
    /// [`State::freeze`]. Returns `None` if another job is running, or if there is nothing to remove.
    pub fn collect(&mut self) -> Option<Job<E>> {
        let mark = self.now.levels.disk.mark;
        (self.job.is_none() && self.has_garbage()).then(|| self.begin(Kind::Collect, mark))
    }

    /// Returns a job that replaces the engine's snapshot by a newer one. Run it like the job of [`State::freeze`].
    /// The old snapshot keeps the disk space of all rows that have changed since, also in other partitions. Returns
    /// `None` if another job is running.
    pub fn reload(&mut self) -> Option<Job<E>> {
        if self.job.is_some() {
            return None;
        }
        let mark = self.now.levels.disk.mark;
        Some(self.begin(Kind::Reload, mark))
    }

    /// Completes a job: new views read from the job's snapshot of the engine. The returned value may be large, and can
    /// be dropped on any thread.
    pub fn finish(&mut self, done: Done) -> Retired {
        let levels = &self.now.levels;
        if self.job != Some(done.ticket) {
            // The job belongs to a state that this one has replaced.
            return Retired { levels: None };
        }
        self.job = None;
        let is_flush = done.disk.mark.applied > levels.disk.mark.applied;
        assert_eq!(is_flush, levels.frozen.is_some(), "the engine contains the frozen memtable");
        let active = Arc::clone(&levels.active);
        let retired = Retired { levels: Some(Arc::clone(levels)) };
        let levels = Levels { active, frozen: None, disk: Arc::new(done.disk) };
        self.replace(Published { levels: Arc::new(levels), ..*self.now });
        retired
    }

    /// Publishes the entry that a [`SplitMergeWriter`](crate::SplitMergeWriter) has written. Returns `None` if it belongs to a state that
    /// this one has replaced.
    ///
    /// # Panics
    /// If the state has applied another entry meanwhile.
    pub fn split_or_merge_written(&mut self, done: Done) -> Option<Retired> {
        self.job.take_if(|ticket| *ticket == done.ticket)?;
        assert_eq!(self.durable(), self.applied(), "no entry overtakes a split or merge");
        let Mark { applied, revision, compacted, protected_from, live_keys, .. } = done.disk.mark;
        let retired = Retired { levels: Some(Arc::clone(&self.now.levels)) };
        let active = Arc::clone(&self.now.levels.active);
        let levels = Arc::new(Levels { active, frozen: None, disk: Arc::new(done.disk) });
        self.replace(Published {
            levels,
            revision,
            compacted,
            protected_from,
            applied,
            live_keys,
            ..*self.now
        });
        Some(retired)
    }

    fn begin(&mut self, kind: Kind, mark: Mark) -> Job<E> {
        let ticket = Ticket(Arc::new(()));
        let running = self.job.replace(ticket.clone());
        assert!(running.is_none(), "a state has one job at a time");
        let (engine, disk) = (Arc::clone(&self.engine), Arc::clone(&self.now.levels.disk));
        Job {
            engine,
            ticket,
            disk,
            mark,
            limits: self.limits,
            kind,
            reader: self.reader(),
            is_measuring: false,
        }
    }

    fn replace(&mut self, now: Published) {
        (self.now, self.is_published) = (Arc::new(now), false);
        self.publish();
    }
}

/// Identifies a job.
#[derive(Clone)]
pub(crate) struct Ticket(Arc<()>);

impl PartialEq for Ticket {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// A memtable or a snapshot that new views no longer need.
///
/// Dropping a memtable takes milliseconds. If older views still use it, the last of them drops it and
/// delays its reader. So keep this value until [`Retired::is_last`], and drop it on a thread that no request waits for.
#[must_use = "dropping it takes long: do it on a thread that no request waits for"]
pub struct Retired {
    levels: Option<Arc<Levels>>,
}

impl Retired {
    /// Whether no view uses the data any more. It never changes back to `false`.
    #[must_use]
    pub fn is_last(&self) -> bool {
        let alone = |memtable: &Arc<Memtable>| Arc::strong_count(memtable) == 1;
        self.levels.as_ref().is_none_or(|levels| {
            Arc::strong_count(levels) == 1 && levels.frozen.as_ref().is_none_or(alone)
        })
    }
}
