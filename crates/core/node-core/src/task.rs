//! Work that takes too long for the core thread.
//!
//! The core returns a [`Task`] in its output. The driver runs it on another thread, and passes it back with
//! [`Input::TaskDone`](super::Input::TaskDone). Then the core continues with its result.

use std::fmt;
use std::time::Duration;

use multiraft::RangeId;
use mvcc::engine::{Engine, EngineError};
use raft::LogIndex;

use super::{Blame, Fatal, Origin, Shard};
use crate::range::Turn;

/// What a task does. The driver uses this to choose a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskKind {
    /// Reads many keys.
    Scan,
    /// Plans the moves of replicas and leaders.
    Plan,
    /// Evaluates a request that concerns many keys. Other writes to the range wait.
    Evaluate,
    /// Inserts an entry with many changes into the memtable. Later entries of the range wait.
    Apply,
    /// Writes memtables to the state engine.
    MemtableFlush,
    /// Removes obsolete rows from the state engine.
    Collect,
    /// Moves received snapshots to the spans of their ranges.
    Move,
    /// Applies an entry that splits or merges a range. Later entries of the range wait.
    SplitOrMerge,
    /// Combines files of the state engine.
    LsmCompaction,
    /// Replaces old snapshots of the state engine.
    Reload,
    /// Frees memory.
    Free,
    /// Hashes a whole state, for a corruption check. One such task runs at a time.
    Hash,
    /// Writes the data of a new keyspace. Only a few such tasks run at a time.
    Load {
        /// The id of its job.
        job: u64,
    },
    /// Must keep up with the writes: prepares a request of a backup, reads new events, or finds the key for a split.
    Urgent,
}

/// What the core does when a task has run.
pub(super) type Then<E> = Box<dyn FnOnce(&mut Shard<E>, Duration) -> Result<(), Fatal> + Send>;

type Work<E> = Box<dyn FnMut(&dyn Fn()) -> Result<Then<E>, EngineError> + Send>;

/// Work for another thread, and its result after [`Task::run`].
pub struct Task<E: Engine> {
    /// What the task does.
    pub kind: TaskKind,
    /// The range that waits for the task; `None` if the task belongs to the whole member.
    pub range: Option<RangeId>,
    /// Entries that must be durable in the log before the task begins, because a crash may interrupt it between two
    /// writes. The core has waited for them, and the simulator checks this.
    pub needs_in_log: Vec<(RangeId, LogIndex)>,
    work: Option<Work<E>>,
    then: Option<Then<E>>,
}

impl<E: Engine> Task<E> {
    /// A task of the whole member. The core retries `work` while the disk is full.
    pub(super) fn new(
        kind: TaskKind,
        mut work: impl FnMut() -> Result<Then<E>, EngineError> + Send + 'static,
    ) -> Self {
        Task {
            kind,
            range: None,
            needs_in_log: Vec::new(),
            work: Some(Box::new(move |_| work())),
            then: None,
        }
    }

    /// A task that cannot fail.
    pub(super) fn once(kind: TaskKind, work: impl FnOnce() -> Then<E> + Send + 'static) -> Self {
        Task::paced(kind, |_| work())
    }

    /// A task that cannot fail, and that calls its argument after each small piece of work.
    pub(super) fn paced(
        kind: TaskKind,
        work: impl FnOnce(&dyn Fn()) -> Then<E> + Send + 'static,
    ) -> Self {
        let mut work = Some(work);
        let work: Work<E> = Box::new(move |pause| {
            Ok(work.take().expect("only a task that has failed runs again")(pause))
        });
        Task { kind, range: None, needs_in_log: Vec::new(), work: Some(work), then: None }
    }

    /// A task that drops a large value.
    pub(super) fn free(value: impl Send + 'static) -> Self {
        Task::once(TaskKind::Free, move || {
            drop(value);
            Box::new(|_, _| Ok(()))
        })
    }

    /// Executes the task. Writes are durable when this function returns.
    ///
    /// # Errors
    /// Those of the engine. After [`EngineError::Full`] the driver returns the task with
    /// [`Input::StateFull`](super::Input::StateFull). Other errors stop the member.
    ///
    /// # Panics
    /// If the task has already succeeded.
    pub fn run(&mut self) -> Result<(), EngineError> {
        self.run_pausing(&|| {})
    }

    /// Like [`Task::run`]. Hashes and loads call `pause` often, so that the caller can limit their speed.
    ///
    /// # Errors
    /// See [`Task::run`].
    ///
    /// # Panics
    /// See [`Task::run`].
    pub fn run_pausing(&mut self, pause: &dyn Fn()) -> Result<(), EngineError> {
        let work = self.work.as_mut().expect("only a task that has failed runs again");
        let _blame = self.range.map(Blame::on);
        self.then = Some(work(pause)?);
        // The work may own much memory, which the core thread must not have to free.
        self.work = None;
        Ok(())
    }

    pub(super) fn finish(self, core: &mut Shard<E>, now: Duration) -> Result<(), Fatal> {
        self.then.expect("the driver has run the task")(core, now)
    }
}

impl<E: Engine> fmt::Debug for Task<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task")
            .field("kind", &self.kind)
            .field("range", &self.range)
            .finish_non_exhaustive()
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Runs `work` on another thread, and `then` with its result in a later turn of this range. If the replica
    /// ends meanwhile, `waiting` receives an error instead.
    pub(super) fn spawn<T: Send + 'static>(
        &mut self,
        kind: TaskKind,
        waiting: Origin,
        work: impl FnOnce() -> T + Send + 'static,
        then: impl FnOnce(&mut Turn<'_, E>, Duration, T) -> Result<(), Fatal> + Send + 'static,
    ) {
        let range = self.group.range;
        let replica = self.raft().id();
        let task = Task::once(kind, move || {
            let result = work();
            Box::new(move |core: &mut Shard<E>, now| {
                if let Some(mut turn) = core.turn(range).filter(|turn| turn.raft().id() == replica)
                {
                    return then(&mut turn, now, result);
                }
                core.shared.answer(range, 0, waiting, Err(core.absent(range, waiting)));
                Ok(())
            })
        });
        self.shared.output.tasks.push(Task { range: Some(range), ..task });
    }
}
