//! A member without a log: etcd's state machine with a state in memory. Requests are applied immediately.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use api::{Backend, BackendStatus, Feed, RaftStatus};
use etcd::{Command, Error, Evaluated, Machine, Response};
use mvcc::engine::mem::MemEngine;
use mvcc::{Commit, Reader, State, View};
use tokio::sync::mpsc;

pub(crate) const CLUSTER: u64 = 0xc1;
pub(crate) const MEMBER: u64 = 0xae1;
const TERM: u64 = 2;
/// How many commits a subscriber may lag behind.
const FEED_LEN: usize = 4096;

struct Core {
    machine: Machine<MemEngine>,
    index: u64,
    feeds: Vec<mpsc::Sender<Arc<Commit>>>,
}

struct MemoryState {
    core: Mutex<Core>,
    reader: Reader,
    began: Instant,
    has_leader: AtomicBool,
    is_disk_full: AtomicBool,
    turns_clients_away: AtomicBool,
    is_learner: AtomicBool,
    /// The number of linearizable reads that failed because there was no leader.
    reads_refused: AtomicU64,
    /// The clock for stale reads, and the time by which each linearizable read advances it.
    clock_ms: AtomicU64,
    read_delay_ms: AtomicU64,
}

/// The member.
#[derive(Clone)]
pub(crate) struct Memory(Arc<MemoryState>);

impl Memory {
    /// Creates a cluster with one member. A thread expires its leases.
    pub(crate) fn new() -> Memory {
        let state = State::open(Arc::new(MemEngine::new())).expect("an empty engine opens");
        let reader = state.reader();
        let limits = etcd::Limits { lease_extension: Duration::ZERO, ..Default::default() };
        let config = etcd::Config { member_id: MEMBER, limits, seed: 7 };
        let mut machine = Machine::open(state, config);
        machine.lead(Duration::ZERO, TERM).expect("no leases yet");
        let core = Core { machine, index: 0, feeds: Vec::new() };
        let memory = Memory(Arc::new(MemoryState {
            core: Mutex::new(core),
            reader,
            began: Instant::now(),
            has_leader: AtomicBool::new(true),
            is_disk_full: AtomicBool::new(false),
            turns_clients_away: AtomicBool::new(false),
            is_learner: AtomicBool::new(false),
            reads_refused: AtomicU64::new(0),
            clock_ms: AtomicU64::new(0),
            read_delay_ms: AtomicU64::new(0),
        }));
        let weak = Arc::downgrade(&memory.0);
        std::thread::spawn(move || {
            while let Some(shared) = weak.upgrade() {
                Memory(shared).expire();
                std::thread::sleep(Duration::from_millis(50));
            }
        });
        memory
    }

    fn core(&self) -> MutexGuard<'_, Core> {
        self.0.core.lock().expect("no thread has panicked with the lock")
    }

    fn expire(&self) {
        let mut core = self.core();
        let now = self.0.began.elapsed();
        for write_batch in core.machine.expire(now).expect("reading from memory").write_batches {
            core.apply(now, &write_batch);
        }
    }

    /// Sets whether the cluster has a leader.
    pub(crate) fn set_leader(&self, known: bool) {
        self.0.has_leader.store(known, Ordering::Relaxed);
    }

    /// The number of linearizable reads that failed because there was no leader.
    pub(crate) fn reads_refused(&self) -> u64 {
        self.0.reads_refused.load(Ordering::Relaxed)
    }

    /// Advances the clock for stale reads.
    pub(crate) fn advance_clock(&self, millis: u64) {
        self.0.clock_ms.fetch_add(millis, Ordering::Relaxed);
    }

    /// Lets each linearizable read advance that clock.
    pub(crate) fn set_read_delay(&self, millis: u64) {
        self.0.read_delay_ms.store(millis, Ordering::Relaxed);
    }

    /// Sets whether the member is a learner.
    pub(crate) fn set_learner(&self, learner: bool) {
        self.0.is_learner.store(learner, Ordering::Relaxed);
    }

    /// Sets whether the disk of the member is full.
    pub(crate) fn set_disk_full(&self, full: bool) {
        self.0.is_disk_full.store(full, Ordering::Relaxed);
    }

    /// Sets whether clients should use other members.
    pub(crate) fn turn_clients_away(&self, away: bool) {
        self.0.turns_clients_away.store(away, Ordering::Relaxed);
    }

    /// Ends all subscriptions, as if the subscribers were too slow.
    pub(crate) fn cut_feeds(&self) {
        self.core().feeds.clear();
    }
}

impl Core {
    fn apply(&mut self, now: Duration, batch: &bytes::Bytes) {
        self.index += 1;
        let applied =
            self.machine.apply(now, self.index, TERM, batch).expect("the batch was just created");
        if let Some(commit) = applied.commit {
            self.feeds.retain(|feed| feed.try_send(Arc::clone(&commit)).is_ok());
        }
    }
}

impl Backend for Memory {
    async fn execute(&self, command: Command) -> Result<Response, Error> {
        if !self.0.has_leader.load(Ordering::Relaxed) {
            return Err(Error::NoLeader);
        }
        let mut core = self.core();
        let now = self.0.began.elapsed();
        let evaluated = match core.machine.evaluate(now, command) {
            Evaluated::Long(long) => {
                let done = core.machine.begin_long(now, long)();
                core.machine.end_long(now, done)
            }
            other => other,
        };
        match evaluated {
            Evaluated::Long(_) | Evaluated::Coordinate(_) => Err(Error::NotLeader),
            Evaluated::Refused(error) => Err(error),
            Evaluated::Read(outcome) => *outcome,
            Evaluated::Propose { write_batch, outcome } => {
                core.apply(now, &write_batch);
                *outcome
            }
        }
    }

    async fn linearizable_view(&self) -> Result<View, Error> {
        if self.0.has_leader.load(Ordering::Relaxed) {
            self.advance_clock(self.0.read_delay_ms.load(Ordering::Relaxed));
            Ok(self.view())
        } else {
            self.0.reads_refused.fetch_add(1, Ordering::Relaxed);
            Err(Error::NoLeader)
        }
    }

    fn view(&self) -> View {
        self.0.reader.view()
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.0.clock_ms.load(Ordering::Relaxed))
    }

    fn raft_status(&self) -> RaftStatus {
        RaftStatus {
            cluster_id: CLUSTER,
            member_id: MEMBER,
            term: TERM,
            leader: self.0.has_leader.load(Ordering::Relaxed).then_some(MEMBER),
            is_learner: self.0.is_learner.load(Ordering::Relaxed),
            is_disk_full: self.0.is_disk_full.load(Ordering::Relaxed),
            turns_clients_away: self.0.turns_clients_away.load(Ordering::Relaxed),
        }
    }

    fn full_disks(&self) -> Vec<u64> {
        if self.0.is_disk_full.load(Ordering::Relaxed) { vec![MEMBER] } else { Vec::new() }
    }

    fn status(&self) -> BackendStatus {
        let applied = self.view().applied().index;
        BackendStatus {
            version: "3.7.0".to_owned(),
            cluster_version: Some("3.7.0".to_owned()),
            storage_version: Some("3.7.0".to_owned()),
            committed: applied,
            applied,
            db_size_bytes: 20_480,
            db_in_use_bytes: 16_384,
            quota_bytes: None,
        }
    }

    fn subscribe(&self) -> Feed {
        let (sender, feed) = mpsc::channel(FEED_LEN);
        self.core().feeds.push(sender);
        feed
    }

    async fn move_leader(&self, target: u64) -> Result<(), Error> {
        if target == MEMBER { Ok(()) } else { Err(Error::BadLeaderTransferee) }
    }

    async fn defragment(&self) -> Result<(), Error> {
        Ok(())
    }
}
