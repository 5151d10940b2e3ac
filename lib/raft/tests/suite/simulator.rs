//! A simulated cluster with random faults.
//!
//! Time is virtual. The network loses, repeats and reorders messages. Disks lose writes that were not synced. The
//! application computes a digest of all entries. Every decision depends on one seed, so a run can be repeated.
//!
//! All future actions are in one queue, ordered by time. [`Simulator::step`] executes the next one, and then checks the
//! safety properties (`checks.rs`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_raft::multi::Epoch;
use quorate_raft::{
    Body, Config, Entry, Event, FetchRequest, HardState, Input, LogIndex, LogPosition, Membership,
    MembershipChange, MembershipStep, Message, Payload, Persist, Raft, Ready, ReplicaId, Restored,
    SendSnapshot, SnapshotMeta, SnapshotOutcome, Synced, Term, TransferOutcome, Transition,
};

use crate::checks::{Checks, Violation};
use crate::rng::Rng;

mod disk;
mod driver;
mod fault_profile;
mod faults;
mod recovery;
mod support;

pub(crate) use disk::{App, Disk};
pub(crate) use fault_profile::{Counts, FaultProfile};
use support::Support;

/// A replica with its process and its disk.
pub(crate) struct Node {
    pub(crate) id: ReplicaId,
    /// `None` while the process is down.
    raft: Option<Raft>,
    /// The number of restarts. Results of requests from before a restart are ignored.
    restarts: u64,
    /// The replica was removed from the group, and its disk was wiped.
    wiped: bool,
    pub(crate) disk: Disk,
    /// The log including the writes in progress.
    pub(crate) written: BTreeMap<LogIndex, Entry>,
    app: App,
    writes: VecDeque<Persist>,
    applying: VecDeque<Entry>,
    /// The memberships that must be stored when the application has applied these entries.
    memberships: BTreeMap<LogIndex, Membership>,
    /// The term and the first entry of the current leadership.
    pub(crate) led_from: Option<(Term, LogIndex)>,
    /// The commit index when it was last checked.
    pub(crate) commit_checked: LogIndex,
    /// For each read in progress, the highest commit index of all replicas when the read began.
    reads: BTreeMap<u64, LogIndex>,
}

impl Node {
    pub(crate) fn is_up(&self) -> bool {
        self.raft.is_some()
    }

    pub(crate) fn raft(&self) -> &Raft {
        self.raft.as_ref().expect("the process is running")
    }

    /// Ends the process. Writes in progress are not lost yet.
    fn stop(&mut self) {
        self.raft = None;
        self.applying.clear();
        self.memberships.clear();
        self.reads.clear();
    }

    fn prev_of(&self, first: LogIndex) -> LogPosition {
        let index = first.prev().unwrap_or_default();
        match self.written.get(&index) {
            Some(entry) => entry.position(),
            None => LogPosition { index, term: self.raft().term_at(index).unwrap_or_default() },
        }
    }
}

/// Something that will happen at a certain time. The number after a replica is that of its restarts: if the replica
/// restarts before that time, nothing happens.
enum Action {
    Deliver(Message),
    CompleteWrites(ReplicaId, u64),
    Apply(ReplicaId, u64),
    Fetch(ReplicaId, u64, FetchRequest),
    SendSnapshot(ReplicaId, u64, SendSnapshot),
    ReportSnapshot(ReplicaId, u64, ReplicaId, SnapshotOutcome),
    /// A store informs its replica about support in this epoch.
    ReportSupport(ReplicaId, Input, Epoch),
    /// A follower's request for a read index arrives at this leader.
    ReadOfFollower(ReplicaId, ReadOfFollower),
    /// A client sends a request.
    Request,
    /// Random faults and operations.
    Disturb,
}

/// A read that a client has sent to a follower.
struct ReadOfFollower {
    follower: ReplicaId,
    /// The term in which the follower asked its leader.
    term: Term,
    /// The highest index that was committed before.
    committed: LogIndex,
}

pub(crate) struct Simulator {
    pub(crate) now: Duration,
    profile: FaultProfile,
    rng: Rng,
    queue: BTreeMap<(Duration, u64), Action>,
    /// The number of actions that were ever added to the queue. It orders actions at the same time.
    queued: u64,
    pub(crate) nodes: BTreeMap<ReplicaId, Node>,
    /// Replicas of a version without leader support.
    old_version: BTreeSet<ReplicaId>,
    /// Connections, as (from, to), that lose all messages.
    blocked: BTreeSet<(ReplicaId, ReplicaId)>,
    /// There are no more faults.
    healed: bool,
    /// Clients send no more requests.
    idle: bool,
    pub(crate) checks: Checks,
    snapshots: BTreeMap<LogPosition, App>,
    /// The digest of the application's state after each entry.
    digests: BTreeMap<LogIndex, u64>,
    latest_membership: (LogIndex, Membership),
    /// A removed replica whose disk will be wiped.
    to_wipe: Option<ReplicaId>,
    /// The replica whose disk was wiped, and the index of its removal.
    wiped: Option<(ReplicaId, LogIndex)>,
    next_value: u64,
    pub(crate) counts: Counts,
    /// The support between stores, as (supporter, supported store).
    support: BTreeMap<(ReplicaId, ReplicaId), Support>,
    messages_sent: u64,
    /// A digest of all inputs and outputs.
    pub(crate) trace: u64,
}

/// Replicas have ids from 1 to this number.
const ID_MAX: u64 = 7;

fn replica(id: u64) -> ReplicaId {
    ReplicaId::new(id).expect("not zero")
}

/// After all faults have ended, clients wait while more entries than this are not committed.
const UNCOMMITTED_MAX: u64 = 50;

/// Starting and stopping replicas.
impl Simulator {
    pub(crate) fn new(seed: u64, profile: FaultProfile) -> Self {
        let initial_members = Membership::of_voters((1..=profile.initial_members).map(replica));
        let mut simulator = Self {
            now: Duration::ZERO,
            rng: Rng::new(seed),
            queue: BTreeMap::new(),
            queued: 0,
            nodes: BTreeMap::new(),
            old_version: (1..=profile.initial_members)
                .filter(|id| profile.old_version >> (id - 1) & 1 == 1)
                .map(replica)
                .collect(),
            blocked: BTreeSet::new(),
            healed: false,
            idle: false,
            checks: Checks::default(),
            snapshots: BTreeMap::new(),
            digests: BTreeMap::new(),
            latest_membership: (LogIndex::ZERO, initial_members.clone()),
            to_wipe: None,
            wiped: None,
            next_value: 1,
            counts: Counts::default(),
            support: BTreeMap::new(),
            messages_sent: 0,
            trace: 0,
            profile,
        };
        for id in initial_members.voters.clone() {
            simulator.create(id, Disk::new(initial_members.clone()));
        }
        simulator.after(1, Action::Request);
        simulator.after(1, Action::Disturb);
        simulator
    }

    fn create(&mut self, id: ReplicaId, disk: Disk) {
        let node = Node {
            id,
            raft: None,
            restarts: 0,
            wiped: false,
            written: BTreeMap::new(),
            app: disk.app.clone(),
            disk,
            writes: VecDeque::new(),
            applying: VecDeque::new(),
            memberships: BTreeMap::new(),
            led_from: None,
            commit_checked: LogIndex::ZERO,
            reads: BTreeMap::new(),
        };
        self.nodes.insert(id, node);
        self.start(id);
    }

    fn node_mut(&mut self, id: ReplicaId) -> &mut Node {
        self.nodes.get_mut(&id).expect("the replica exists")
    }

    fn config(&mut self, id: ReplicaId) -> Config {
        let mut config = Config::new(id, self.rng.below(1 << 30));
        config.election_timeout = Duration::from_millis(self.profile.election_ms);
        config.heartbeat_interval = Duration::from_millis(self.profile.election_ms / 5);
        config.pre_vote = self.profile.pre_vote;
        config.check_quorum = self.profile.check_quorum;
        config.fortify = self.profile.fortify && !self.old_version.contains(&id);
        config.caches_for_elections = id.get() != 2;
        config.commit_notices = self.profile.fortify || id.get() != 3;
        if self.profile.small_limits {
            let rng = &mut self.rng;
            config.append_bytes_max = if rng.chance(500) { 1 } else { rng.size(1, 200) };
            config.inflight_messages_max = rng.size(1, 4);
            config.inflight_bytes_max = rng.size(1, 600);
            config.uncommitted_bytes_max = rng.size(100, 2_000);
            config.committed_bytes_max = rng.size(1, 300);
            config.applying_bytes_max = rng.size(1, 600);
            config.recent_bytes_max = rng.size(0, 400);
            config.reads_pending_max = rng.size(1, 20);
            config.read_rounds_max = rng.size(1, 3);
        }
        if self.profile.one_by_one {
            config.append_bytes_max = 1;
            config.inflight_messages_max = 1;
        }
        config
    }

    /// Starts a replica from its disk.
    fn start(&mut self, id: ReplicaId) {
        self.maybe_upgrade(id);
        let config = self.config(id);
        let recent = self.rng.size(0, 11);
        let now = self.now;
        let node = self.node_mut(id);
        node.restarts += 1;
        node.app = node.disk.app.clone();
        node.written = node.disk.entries.clone();
        node.commit_checked = LogIndex::ZERO;
        node.led_from = None;
        let raft = Raft::new(now, config, node.disk.restored(recent));
        node.raft = Some(raft.expect("the disk is consistent"));
        self.restart_store(id);
    }

    /// A restart can upgrade a replica to the version with leader support.
    fn maybe_upgrade(&mut self, id: ReplicaId) {
        let is_restart = self.nodes[&id].restarts > 0;
        let is_old = self.old_version.contains(&id);
        if is_restart && is_old && self.rng.chance(self.profile.upgrade) {
            self.old_version.remove(&id);
            self.counts.add("upgrade");
        }
    }

    /// Crashes a replica. It loses everything that is not on its disk. Up to two writes in progress may still reach the
    /// disk.
    fn crash(&mut self, id: ReplicaId) {
        self.counts.add("crash");
        let completed = self.rng.size(0, 2);
        self.node_mut(id).stop();
        self.stop_store(id);
        let writes: Vec<Persist> = self.node_mut(id).writes.drain(..).collect();
        if writes.len() > completed {
            self.counts.add("writes lost in a crash");
        }
        for persist in writes.iter().take(completed) {
            self.reach_disk(id, persist).expect("the write is consistent");
        }
    }
}

/// Running.
impl Simulator {
    fn after(&mut self, milliseconds: u64, action: Action) {
        self.queued += 1;
        let at = self.now + Duration::from_millis(milliseconds);
        self.queue.insert((at, self.queued), action);
    }

    /// Executes the next action or timeout, and checks all properties.
    pub(crate) fn step(&mut self) -> Result<(), Violation> {
        let next = self.queue.first_key_value().map(|(&(at, _), _)| at);
        let timeouts = self.nodes.values().filter_map(|node| {
            let deadline = node.raft.as_ref()?.next_deadline()?;
            Some((deadline, node.id))
        });
        if let Some((deadline, id)) = timeouts.min()
            && next.is_none_or(|next| deadline < next)
        {
            self.now = self.now.max(deadline);
            return self.input(id, Input::Timeout);
        }
        let Some(((at, _), action)) = self.queue.pop_first() else { return Ok(()) };
        self.now = self.now.max(at);
        match action {
            Action::Deliver(message) => self.deliver(message),
            Action::CompleteWrites(id, restarts) => self.complete_writes(id, restarts),
            Action::Apply(id, restarts) => self.apply(id, restarts),
            Action::Fetch(id, restarts, request) => self.fetch(id, restarts, request),
            Action::SendSnapshot(id, restarts, request) => {
                self.send_snapshot(id, restarts, request)
            }
            Action::ReportSnapshot(id, restarts, to, outcome) => {
                if self.is_running(id, restarts) {
                    self.input(id, Input::SnapshotSent { to, outcome })?;
                }
                Ok(())
            }
            Action::ReportSupport(id, input, epoch) => self.report_support(id, input, epoch),
            Action::ReadOfFollower(leader, read) => self.read_index_for(leader, &read),
            Action::Request => {
                let pause = self.rng.within(1, self.profile.client_ms_max);
                self.after(pause, Action::Request);
                if self.idle { Ok(()) } else { self.request() }
            }
            Action::Disturb => {
                self.after(50, Action::Disturb);
                if self.healed { Ok(()) } else { self.disturb() }
            }
        }
    }

    /// Whether the replica is up, and has not restarted since.
    fn is_running(&self, id: ReplicaId, restarts: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.is_up() && node.restarts == restarts)
    }

    /// Steps an input, checks all properties, and carries out the resulting work.
    pub(crate) fn input(&mut self, id: ReplicaId, input: Input) -> Result<(), Violation> {
        self.record(&format!("{:?} {id} {input:?}", self.now));
        self.call(id, |raft, now| {
            raft.step(now, input).map_err(|stopped| format!("{id} stopped: {stopped}"))
        })
    }

    /// Adds a line to the trace.
    fn record(&mut self, line: &str) {
        if std::env::var_os("RAFT_TRACE").is_some() {
            eprintln!("{line}");
        }
        for byte in line.bytes() {
            self.trace = (self.trace ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }

    fn call(
        &mut self,
        id: ReplicaId,
        call: impl FnOnce(&mut Raft, Duration) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        let now = self.now;
        let Some(raft) = self.node_mut(id).raft.as_mut() else { return Ok(()) };
        let membership_before = raft.membership().clone();
        call(raft, now)?;
        self.check(id, &membership_before)?;
        // A driver does not have to call `ready` after every input.
        if self.rng.chance(150) && !self.healed {
            return Ok(());
        }
        self.drain(id)
    }

    /// Carries out all work of a replica.
    fn drain(&mut self, id: ReplicaId) -> Result<(), Violation> {
        loop {
            let Some(raft) = self.node_mut(id).raft.as_mut() else { return Ok(()) };
            let membership_before = raft.membership().clone();
            let Some(ready) = raft.ready() else { return Ok(()) };
            self.record(&format!("{id} {ready:?}"));
            self.carry_out(id, ready)?;
            self.check(id, &membership_before)?;
        }
    }

    fn check(&mut self, id: ReplicaId, membership_before: &Membership) -> Result<(), Violation> {
        self.checks.after_event(&self.nodes, id, membership_before)?;
        // The check needs the disk of a removed replica: the leader may have committed more entries together with the
        // removal. So the disk is wiped only now.
        if let Some(removed) = self.to_wipe.take() {
            self.crash(removed);
            self.node_mut(removed).wiped = true;
        }
        self.check_leases()?;
        let node = self.node_mut(id);
        if let Some(raft) = &node.raft {
            node.commit_checked = raft.committed();
            let term = raft.term();
            match node.led_from {
                _ if !raft.is_leader() => node.led_from = None,
                Some((led, _)) if led == term => {}
                _ => node.led_from = Some((term, raft.last().index)),
            }
        }
        Ok(())
    }

    fn leaders(&self) -> Vec<ReplicaId> {
        let up = self.nodes.values().filter(|node| node.is_up());
        up.filter(|node| node.raft().is_leader()).map(|node| node.id).collect()
    }
}

/// Clients.
impl Simulator {
    fn request(&mut self) -> Result<(), Violation> {
        if self.rng.chance(150) {
            self.ask_for_read_index();
            return Ok(());
        }
        let leaders = self.leaders();
        let Some(&leader) = self.rng.pick(&leaders) else { return Ok(()) };
        if self.rng.chance(300) {
            self.next_value += 1;
            let ctx = self.next_value;
            let committed = self.checks.max_committed();
            self.node_mut(leader).reads.insert(ctx, committed);
            return self.input(leader, Input::ReadIndex(ctx));
        }
        // After all faults have ended, the group must be able to commit everything, even with small limits and slow
        // disks.
        let raft = self.nodes[&leader].raft();
        let uncommitted = raft.last().index.0 - raft.committed().0;
        if self.healed && uncommitted > UNCOMMITTED_MAX {
            return Ok(());
        }
        let count = self.rng.within(1, 4);
        let payloads = (0..count).map(|_| self.value()).collect();
        self.propose(leader, payloads)
    }

    /// A follower asks its leader for a read index.
    fn ask_for_read_index(&mut self) {
        let up: Vec<&Raft> = self.nodes.values().filter_map(|node| node.raft.as_ref()).collect();
        let Some(raft) = self.rng.pick(&up) else { return };
        let (follower, term) = (raft.id(), raft.term());
        let Some(leader) = raft.leader().filter(|&leader| leader != follower) else { return };
        if self.blocked.contains(&(follower, leader)) {
            return;
        }
        let committed = self.checks.max_committed();
        let latency = self.latency();
        let read = ReadOfFollower { follower, term, committed };
        self.after(latency, Action::ReadOfFollower(leader, read));
    }

    fn read_index_for(&mut self, id: ReplicaId, read: &ReadOfFollower) -> Result<(), Violation> {
        let ReadOfFollower { follower, term, committed } = *read;
        let Some(raft) = self.nodes.get(&id).and_then(|node| node.raft.as_ref()) else {
            return Ok(());
        };
        match raft.read_index_for(follower, term) {
            Some(index) if index < committed => {
                Err(format!("stale read on {follower}: {id} returned {index} before {committed}"))
            }
            Some(_) => {
                self.counts.add("read confirmed by a follower");
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn value(&mut self) -> Payload {
        self.next_value += 1;
        let mut data = self.next_value.to_be_bytes().to_vec();
        data.resize(8 + self.rng.size(0, 59), 0);
        Payload::Data(data.into())
    }

    fn propose(&mut self, id: ReplicaId, payloads: Vec<Payload>) -> Result<(), Violation> {
        self.record(&format!("{id} propose {payloads:?}"));
        let mut accepted = false;
        self.call(id, |raft, now| {
            accepted = raft.propose(now, payloads).is_ok();
            Ok(())
        })?;
        self.counts.add(if accepted { "proposal" } else { "proposal refused" });
        Ok(())
    }
}
