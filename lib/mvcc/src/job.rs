//! Jobs: the work of a state that uses the engine, and runs on another thread.
//!
//! A state has at most one job at a time. Every job ends by taking a new snapshot of the engine, from which the state
//! reads afterwards.

use std::sync::Arc;

use crate::disk::Disk;
use crate::engine::partition::Partition;
use crate::engine::{Engine, EngineError, Replace, Sink, Snapshot, Table, Write};
use crate::layout::Mark;
use crate::memtable::Memtable;
use crate::state::{AppliedMark, Limits, Ticket};
use crate::view::{Levels, Reader};

/// A [flush](crate::State::freeze), a step of [garbage collection](crate::State::collect), a
/// [reload](crate::State::reload), or a [move](crate::State::move_to).
pub struct Job<E: Engine> {
    pub(crate) engine: Arc<E>,
    pub(crate) ticket: Ticket,
    /// The engine before the job.
    pub(crate) disk: Arc<Disk>,
    /// The mark after the job. Garbage collection advances `collected` in addition.
    pub(crate) mark: Mark,
    pub(crate) limits: Limits,
    pub(crate) kind: Kind,
    pub(crate) reader: Reader,
    pub(crate) is_measuring: bool,
}

pub(crate) enum Kind {
    /// Writes this frozen memtable (module `flush`).
    Flush(Arc<Memtable>),
    /// Removes obsolete rows (module `collect`).
    Collect,
    /// Writes nothing.
    Reload,
    /// Replaces these spans of the shared engine. See the module `relocate`.
    Move(Vec<Replace>),
}

/// The result of a job. Pass it to [`State::finish`](crate::State::finish).
pub struct Done {
    pub(crate) ticket: Ticket,
    pub(crate) disk: Disk,
}

impl<E: Engine> Job<E> {
    /// The last log entry that the engine contains after the job.
    #[must_use]
    pub fn applied(&self) -> AppliedMark {
        self.mark.applied
    }

    /// Whether the job is atomic. Only a large flush has several writes.
    #[must_use]
    pub fn is_one_write(&self) -> bool {
        match &self.kind {
            Kind::Flush(frozen) => frozen.bytes() <= self.limits.flush_write_bytes,
            Kind::Collect | Kind::Reload | Kind::Move(..) => true,
        }
    }

    /// Makes the job one atomic write, whatever its size. A large write takes longer than several smaller ones.
    #[must_use]
    pub fn in_one_write(mut self) -> Self {
        self.limits.flush_write_bytes = usize::MAX;
        self
    }

    /// Lets the job determine the new [`State::row_bytes`](crate::State::row_bytes) and its protected part, so that the thread of the
    /// state need not. An engine with long keys may read megabytes for that.
    #[must_use]
    pub fn measuring(self) -> Self {
        Self { is_measuring: true, ..self }
    }

    /// Makes a flush smaller after [`EngineError::Full`]: it omits all versions that the state has compacted by now,
    /// and becomes one write. Otherwise a deletion would need space for a copy of the deleted values, however soon they
    /// are compacted. Returns whether the job has changed.
    ///
    /// After a restart, the compaction is then in effect before its entry is replayed. This is safe, because the entry is
    /// committed.
    pub fn omit_compacted(&mut self) -> bool {
        let protected_from = self.reader.view().protected_from().min(self.mark.revision);
        let omitted = if self.is_one_write() { self.mark } else { self.disk.mark }.protected_from;
        let changes = matches!(self.kind, Kind::Flush(_)) && protected_from > omitted;
        if changes {
            self.mark.protected_from = protected_from;
            self.mark.compacted = self.mark.compacted.max(protected_from);
            self.limits.flush_write_bytes = usize::MAX;
        }
        changes
    }

    /// Turns a step of garbage collection into a reload, for example because the disk is full.
    ///
    /// # Panics
    /// If the job is a flush or a move.
    pub fn skip(&mut self) {
        assert!(
            matches!(self.kind, Kind::Collect | Kind::Reload),
            "the state does not depend on the job"
        );
        self.kind = Kind::Reload;
    }

    /// Executes the job, and returns when its writes are durable. This takes long; run it on a thread of its own.
    ///
    /// If a flush fails between two writes, versions of later revisions remain in the engine until the same log
    /// entries are applied again. If the log could lose these entries and get others at the same indexes, readers would
    /// see versions that never existed. So do not start it before the log has made its entries durable, or start it
    /// [`in_one_write`](Job::in_one_write).
    ///
    /// # Errors
    /// Those of the engine. A state that is opened afterwards is as it was before the job, or as it is after a
    /// successful one. After [`EngineError::Full`], the job may run again; it repeats all writes.
    ///
    /// # Panics
    /// If another writer has changed the engine, or if the job is a move.
    pub fn run(&self) -> Result<Done, EngineError> {
        assert!(!matches!(self.kind, Kind::Move(..)), "a move needs `run_together`");
        let last = self.all_but_last_write()?;
        if !matches!(self.kind, Kind::Reload) {
            self.engine.write_with(&[], &|sink| last.keys(sink).and_then(|()| last.rest(sink)))?;
        }
        self.done(Box::new(self.engine.snapshot()?), last.mark)
    }

    /// The state that a flush writes.
    fn levels(&self, frozen: &Arc<Memtable>) -> Levels {
        Levels { active: Arc::clone(frozen), frozen: None, disk: Arc::clone(&self.disk) }
    }

    fn all_but_last_write(&self) -> Result<LastWrite<'_, E>, EngineError> {
        let (mut keys, mark) = match &self.kind {
            Kind::Flush(frozen) => {
                self.write_parts(&self.levels(frozen)).map(|()| (Vec::new(), self.mark))?
            }
            Kind::Collect => self.collect()?,
            Kind::Move(_) | Kind::Reload => (Vec::new(), self.mark),
        };
        let rest = keys.split_off(keys.partition_point(|write| write.place().0 < Table::Events));
        Ok(LastWrite { job: self, keys, rest, mark })
    }

    fn done(&self, snapshot: Box<dyn Snapshot>, mark: Mark) -> Result<Done, EngineError> {
        let disk = Disk::load(snapshot)?;
        assert_eq!(disk.mark, mark, "another writer changed the engine");
        if self.is_measuring {
            disk.sizes()?;
        }
        Ok(Done { ticket: self.ticket.clone(), disk })
    }
}

/// The last write of a job. It has two parts, because the tables of each part order the partitions differently.
struct LastWrite<'a, E: Engine> {
    job: &'a Job<E>,
    keys: Vec<Write>,
    rest: Vec<Write>,
    /// The mark after the write.
    mark: Mark,
}

impl<E: Engine> LastWrite<'_, E> {
    /// Writes the rows of `Latest` and `Versions`.
    fn keys(&self, sink: &mut dyn Sink) -> Result<(), EngineError> {
        if let Kind::Flush(frozen) = &self.job.kind
            && self.job.is_one_write()
        {
            let left = self.job.write_keys(&self.job.levels(frozen), bytes::Bytes::new(), sink)?;
            assert!(left.is_none(), "a single write has no limit");
        }
        Write::all(&self.keys, sink)
    }

    /// Writes the rows of `Events` and `Meta`.
    fn rest(&self, sink: &mut dyn Sink) -> Result<(), EngineError> {
        match &self.job.kind {
            Kind::Flush(frozen) => self.job.write_rest(&self.job.levels(frozen), sink),
            _ => Write::all(&self.rest, sink),
        }
    }
}

/// Runs the jobs of several states in the same engine. They share their last write, which usually is their only one, and
/// the new snapshot. Returns the results in the order of the jobs.
///
/// # Errors
/// See [`Job::run`]. Either all jobs are complete, or none.
///
/// # Panics
/// If the states are in different engines.
pub fn run_together<E: Engine>(jobs: &[Job<Partition<E>>]) -> Result<Vec<Done>, EngineError> {
    let Some(engine) = jobs.first().map(|job| job.engine.inner()) else { return Ok(Vec::new()) };
    let (mut writes, mut spans) = (Vec::with_capacity(jobs.len()), Vec::new());
    for job in jobs {
        assert!(Arc::ptr_eq(job.engine.inner(), engine), "the states share one engine");
        writes.push(job.all_but_last_write()?);
        if let Kind::Move(moved) = &job.kind {
            spans.extend_from_slice(moved);
        }
    }
    let mut by_number: Vec<_> =
        writes.iter().filter(|last| !matches!(last.job.kind, Kind::Reload)).collect();
    by_number.sort_by_key(|last| last.job.engine.number());
    if !by_number.is_empty() {
        engine.write_with(&spans, &|sink| {
            by_number.iter().try_for_each(|last| last.keys(&mut last.job.engine.inward(sink)))?;
            by_number.iter().try_for_each(|last| last.rest(&mut last.job.engine.inward(sink)))
        })?;
    }
    let snapshot = Arc::new(engine.snapshot()?);
    writes
        .iter()
        .map(|LastWrite { job, mark, .. }| job.done(Box::new(job.engine.view_of(&snapshot)), *mark))
        .collect()
}
