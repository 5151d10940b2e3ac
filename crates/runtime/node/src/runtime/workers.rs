//! The threads that run the tasks of the core.
//!
//! Reads, evaluations, entries, the state engine and the freeing of memory have separate threads. A range may have thousands
//! of waiting reads, so the threads serve the ranges in turn. One range never occupies all threads of a kind.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use crossbeam_channel::Sender;
use multiraft::RangeId;
use mvcc::engine::EngineError;
use node_core::ShardId;
use node_core::{Input, Task, TaskKind};
use storage::Pacer as _;

use super::guard::Priority;
use super::pacer::SleepingPacer;
use super::{Event, Inbox, Watchdog, guard};
use crate::Engine;
use crate::handle::NodeResources;
use crate::metrics::{Metrics, timed};

/// The number of threads for each kind of a range's tasks: one for each processor core, within these bounds.
const THREADS: std::ops::RangeInclusive<usize> = 2..=8;

/// Tasks without a range leave one of these threads idle. So two run at a time. The engine lets only one of them delete files, so a
/// memtable never waits for that.
const FREE_THREADS: usize = 3;

/// The queues of the threads. The threads end when this value is dropped.
pub(super) struct Workers {
    scan: Queue,
    evaluate: Queue,
    apply: Queue,
    urgent: Queue,
    engine: Queue,
    free: Queue,
    inbox: Inbox,
    pacer: Arc<SleepingPacer>,
    watchdog: Arc<Watchdog>,
}

impl Workers {
    pub(super) fn spawn(
        inbox: &Inbox,
        shared: &NodeResources,
        threads: &mut Vec<JoinHandle<()>>,
    ) -> io::Result<Workers> {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let count = cores.clamp(*THREADS.start(), *THREADS.end());
        let mut queue =
            |name, count, priority| Queue::spawn(name, count, priority, inbox, shared, threads);
        Ok(Workers {
            scan: queue("scan", count, Some(Priority::Low))?,
            evaluate: queue("evaluate", count, Some(Priority::Low))?,
            apply: queue("apply", count, Some(Priority::Low))?,
            // With a low priority, backups and watches would fall behind when they are needed most.
            urgent: queue("urgent", count, None)?,
            // The budget limits this thread. With a low priority, the memtables would grow while the processors are busy.
            engine: queue("memtable-flush", 1, None)?,
            // The core admits new writes as soon as a flush has ended. So its memtables must not wait for the thread of the engine, which
            // may already run a task of another shard, for minutes.
            free: queue("free", FREE_THREADS, None)?,
            inbox: inbox.clone(),
            pacer: Arc::clone(&shared.pacer),
            watchdog: Arc::clone(&shared.watchdog),
        })
    }

    pub(super) fn send(&self, shard: ShardId, task: Task<Engine>) {
        let queue = match task.kind {
            TaskKind::Scan | TaskKind::Plan => &self.scan,
            TaskKind::Hash => return self.run_detached("hash", Priority::Lowest, shard, task),
            TaskKind::Load { .. } => return self.run_detached("load", Priority::Low, shard, task),
            TaskKind::Evaluate => &self.evaluate,
            TaskKind::Urgent => &self.urgent,
            TaskKind::Apply => &self.apply,
            TaskKind::MemtableFlush
            | TaskKind::Collect
            | TaskKind::Move
            | TaskKind::SplitOrMerge
            | TaskKind::LsmCompaction
            | TaskKind::Reload => &self.engine,
            TaskKind::Free => &self.free,
        };
        queue.turns.lock().unwrap_or_else(PoisonError::into_inner).push(task.range, (shard, task));
        // If the channel is full, every thread will look for tasks anyway.
        let _unless_all_are_awake = queue.tickets.try_send(());
    }

    /// Runs a task that may take hours on a thread of its own. The node can end without waiting for it.
    fn run_detached(
        &self,
        name: &'static str,
        priority: Priority,
        shard: ShardId,
        mut task: Task<Engine>,
    ) {
        let inbox = self.inbox.of(shard);
        let pacer = Arc::clone(&self.pacer);
        let watchdog = Arc::clone(&self.watchdog);
        let spawned = guard::spawn(name, inbox.clone(), move || {
            priority.apply();
            pacer.resume();
            watchdog.watch(super::watchdog::ThreadRole::Job);
            let kind = task.kind;
            let mut run = || task.run_pausing(&|| pacer.pause());
            let result = match kind {
                TaskKind::Load { job } => watchdog.work_for(catalog::Owner::Job(job), run),
                _ => run(),
            };
            result.expect("these tasks return their errors to the core");
            inbox.input(Input::TaskDone(task));
        });
        if let Err(error) = spawned {
            self.inbox.send(Event::Fatal(format!("cannot start a thread: {error}")));
        }
    }
}

/// Waiting items, which are taken from the ranges in turn.
struct Turns<T> {
    waiting: BTreeMap<Option<RangeId>, VecDeque<T>>,
    /// The ranges that have waiting items. Each range occurs once.
    order: VecDeque<Option<RangeId>>,
    /// The range of each item that was taken, but is not done.
    running: Vec<Option<RangeId>>,
    /// The number of such items that one range may have.
    running_max: usize,
}

impl<T> Turns<T> {
    fn new(threads: usize) -> Turns<T> {
        Turns {
            waiting: BTreeMap::new(),
            order: VecDeque::new(),
            running: Vec::new(),
            running_max: (threads - 1).max(1),
        }
    }

    fn push(&mut self, range: Option<RangeId>, item: T) {
        let queue = self.waiting.entry(range).or_default();
        if queue.is_empty() {
            self.order.push_back(range);
        }
        queue.push_back(item);
    }

    fn pop(&mut self) -> Option<T> {
        let running = |range| self.running.iter().filter(|other| *other == range).count();
        let next = self.order.iter().position(|range| running(range) < self.running_max)?;
        let range = self.order.remove(next)?;
        let queue = self.waiting.get_mut(&range)?;
        let item = queue.pop_front();
        if queue.is_empty() {
            self.waiting.remove(&range);
        } else {
            self.order.push_back(range);
        }
        self.running.push(range);
        item
    }

    fn done(&mut self, range: Option<RangeId>) {
        let at = self.running.iter().position(|other| *other == range);
        self.running.swap_remove(at.expect("the item was taken"));
    }
}

/// A task, and the shard that waits for it.
type ShardTask = (ShardId, Task<Engine>);

/// The sending end of the queue. The limit for pending requests also bounds its length.
struct Queue {
    turns: Arc<Mutex<Turns<ShardTask>>>,
    /// Wakes a thread for each new task. A thread then works until no task may begin.
    tickets: Sender<()>,
}

impl Queue {
    fn spawn(
        name: &'static str,
        count: usize,
        priority: Option<Priority>,
        inbox: &Inbox,
        shared: &NodeResources,
        threads: &mut Vec<JoinHandle<()>>,
    ) -> io::Result<Queue> {
        let (tickets, taken) = crossbeam_channel::bounded(count);
        let turns = Arc::new(Mutex::new(Turns::<ShardTask>::new(count)));
        for _ in 0..count {
            let inbox = inbox.clone();
            let taken = taken.clone();
            let turns = Arc::clone(&turns);
            let metrics = Arc::clone(&shared.metrics);
            let pacer = Arc::clone(&shared.pacer);
            let crash_file = Arc::clone(&shared.crash_file);
            threads.push(guard::spawn(name, inbox.clone(), move || {
                crash_file.watch_this_thread();
                if let Some(priority) = priority {
                    priority.apply();
                }
                let turns = || turns.lock().unwrap_or_else(PoisonError::into_inner);
                let is_closed = || inbox.all().all(|shard| shard.is_closed());
                let next = || if is_closed() { None } else { turns().pop() };
                while taken.recv().is_ok() && !is_closed() {
                    while let Some((shard, task)) = next() {
                        let range = task.range;
                        pacer.resume();
                        run(task, &inbox.of(shard), &metrics);
                        turns().done(range);
                    }
                }
            })?);
        }
        Ok(Queue { turns, tickets })
    }
}

/// Runs a task and returns it to the core.
fn run(mut task: Task<Engine>, inbox: &Inbox, metrics: &Metrics) {
    let result = match task.kind {
        TaskKind::MemtableFlush => timed(&metrics.memtable_flush_seconds, || task.run()),
        _ => task.run(),
    };
    match result {
        Ok(()) => inbox.input(Input::TaskDone(task)),
        Err(error @ EngineError::Full { .. }) => {
            inbox.input(Input::StateFull(task, error.to_string()));
        }
        Err(error) => inbox.send(Event::Fatal(format!("the state cannot be written: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_take_turns() {
        let mut turns = Turns::new(8);
        for item in 0..4 {
            turns.push(Some(RangeId(7)), (7, item));
        }
        assert_eq!(turns.pop(), Some((7, 0)));
        turns.push(Some(RangeId(9)), (9, 0));
        turns.push(Some(RangeId(9)), (9, 1));
        turns.push(Some(RangeId(5)), (5, 0));
        let rest: Vec<_> = std::iter::from_fn(|| turns.pop()).collect();
        assert_eq!(rest, [(7, 1), (9, 0), (5, 0), (7, 2), (9, 1), (7, 3)]);
        assert!(turns.waiting.is_empty() && turns.order.is_empty());
    }

    #[test]
    fn a_range_leaves_a_thread_for_the_others() {
        let (mut turns, greedy) = (Turns::new(2), Some(RangeId(7)));
        turns.push(greedy, 1);
        turns.push(greedy, 2);
        assert_eq!([turns.pop(), turns.pop()], [Some(1), None]);
        turns.push(Some(RangeId(9)), 3);
        assert_eq!([turns.pop(), turns.pop()], [Some(3), None]);
        turns.done(greedy);
        assert_eq!(turns.pop(), Some(2));
    }
}
