//! The deterministic core of a member. It routes and evaluates requests, replicates and applies them, and answers.
//!
//! The driver passes every event to [`Core::step`], and executes what [`Core::flush`] returns. The core uses no clock
//! and no threads, and its only I/O is reading from the state engine. So a simulator can run a whole cluster of cores
//! from one seed.
//!
//! A write takes these steps:
//!
//! 1. [`Input::Client`] arrives. If this member is the leader and serves requests, it evaluates the request immediately
//!    (`route`). If another member is the leader, the request is forwarded to it (`wire`). If no leader is known, the
//!    request waits for one, at most for [`CoreConfig::request_timeout`].
//! 2. Evaluation returns a write batch, which the leader proposes immediately. All proposals of one turn (the time
//!    between two flushes) together cause one write to the log and one message to each peer.
//! 3. Every member applies committed entries (`apply`). Then the leader answers the request. If the entry at the
//!    expected index has another term, the proposal was overwritten and had no effect, so the response is
//!    [`Error::LeaderChanged`].
//!
//! A linearizable read (`reads`) waits until leadership is confirmed, once for all reads of a turn. If its result
//! depends on proposals in flight, it also waits for them. A follower requests the read index from the leader and waits
//! until it has applied that index.
//!
//! Work that takes long leaves the core as a [`Task`]: large reads and writes (`long`), and writes to the state engine
//! (`jobs`). The core also decides which snapshots are sent (`outgoing`) and received (`incoming`), and how fast all this
//! background work runs (`budget`).
//!
//! All ranges use the same code (`ranges`), and share the core fairly (`share`). The system range lists the keyspaces,
//! whose replicas the core creates and removes (`keyspaces`, `erase`). Its leader decides where they are (`controller`),
//! and the leader of each range moves them there (`moves`).
//!
//! The core never retries a write. If the outcome of a proposal is unknown, the client receives an error that says so.

mod apply;
mod budget;
mod checkpoints;
mod config;
mod controller;
mod erase;
mod frames;
mod group;
mod incoming;
mod jobs;
mod keyspaces;
mod log_queue;
mod long;
mod members;
mod moves;
mod nodes;
mod outgoing;
mod output;
mod pins;
mod quorum;
mod ranges;
mod reads;
mod receive;
mod recovery;
mod replicas;
mod route;
mod share;
mod size;
mod snapshot;
mod space;
mod stop;
mod task;
#[cfg(test)]
mod tests;
mod throttle;
mod transfer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcd::{Command, Error, Machine};
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use prost::Message as _;
use raft::{AfterSync, FetchId, LogIndex, Membership, SnapshotOutcome, Stopped};
use store::{NodeId, RangeId, RangeMap, RangePriority, RangeSet, Store, WriteId};

pub use apply::stored_membership;
pub(crate) use apply::{MEMBERSHIP_ROW, membership_row};
pub use checkpoints::CheckpointConfig;
pub use config::{CoreConfig, Reads};
pub use incoming::ImportTarget;
pub use log_queue::{Appended, LogQueue};
pub(crate) use members::{parse_urls, peer_urls};
pub use output::{
    DurableWrite, FrameOut, Frames, Lane, LogChange, MemberStatus, Output, RangeReport,
    RangeStatus, SnapshotOut, Token,
};
pub use quorum::{MissingMember, QuorumReport};
pub use ranges::RangeLimits;
pub use receive::{asks, liveness_messages, messages};
pub(crate) use replicas::founders;
pub use snapshot::snapshot_message;
pub use space::{DiskSpace, ENGINE_BYTES_A_BYTE, FullDisk};
pub use task::{Task, TaskKind};

use budget::Budget;
use checkpoints::Checkpoints;
use controller::Controller;
use erase::Erasures;
use frames::FramesOut;
use group::{Group, Shared, Turn};
use incoming::Incoming;
use jobs::{Backlog, Held};
use keyspaces::{Lifecycle, ListChanges};
use moves::Moves;
use nodes::Nodes;
use outgoing::Outgoing;
use pins::Pins;
use quorum::QuorumWatch;
use ranges::Ranges;
use share::Contention;
use space::Space;
use throttle::Throttle;

use crate::boot::Recovered;
use crate::wire::pb;

/// An event for the core.
pub enum Input<E: Engine> {
    /// A request of a local client to a range.
    Client(RangeId, Token, Command),
    /// A local client waits until it may read the newest state of a range.
    ReadIndex(RangeId, Token),
    /// A frontend wants to read the state of a range. The answer in [`Output::ready`] comes when the range is awake, and
    /// has a state. See [`Core::keep_open`].
    Open(RangeId, Token),
    /// The driver wants to load the data of a new keyspace. The core answers in [`Output::imports`].
    LoadBegins(RangeId, Token),
    /// That load has ended, with or without success.
    LoadEnded(RangeId),
    /// A request to transfer the leadership of a range to another node.
    MoveLeader(RangeId, Token, NodeId),
    /// These nodes are lost for ever. If the range needs them for a quorum, this member removes their replicas by force. The
    /// answer is in [`Output::ready`].
    Recover(RangeId, Token, Vec<NodeId>),
    /// A frame from a peer.
    Frame(NodeId, Bytes),
    /// The connection to a peer was lost, or could not be opened. Frames that were sent before this time may be lost.
    Unreachable(NodeId, Duration),
    /// A frame was not sent to this peer, because there was no connection.
    Undelivered(NodeId, Bytes),
    /// This member will stop, and transfers its leaderships before.
    StepDown(Token),
    /// This write and all earlier ones are durable.
    LogWritten(WriteId),
    /// A task has run successfully.
    TaskDone(Task<E>),
    /// Entries that consensus has requested from the log.
    Fetched(RangeId, FetchId, Vec<raft::Entry>),
    /// A snapshot was delivered to a peer, or has failed.
    SnapshotSent(SnapshotOut, SnapshotOutcome),
    /// A peer wants to send a snapshot of a range. The core answers in [`Output::imports`].
    SnapshotOffered(RangeId, Token),
    /// A complete snapshot was received: its message, and the opened state.
    SnapshotStaged(NodeId, store::Envelope, Box<mvcc::State<Partition<E>>>),
    /// A snapshot of this range was not received completely.
    ImportFailed(RangeId),
    /// The state engine had no space for a task, for this reason. The core returns the task again after a pause.
    StateFull(Task<E>, String),
    /// The state engine was defragmented. The states must release its old files.
    StateMoved,
    /// A peer has refused a connection, because this member was removed from the cluster.
    Removed,
    /// A local client waits until everything that is applied now is in the state engine.
    Persist(Token),
    /// The wall-clock time, in seconds since 1970. Safety does not depend on it.
    WallTime(u64),
    /// The free space of this member's disks.
    DiskSpace(DiskSpace),
    /// Whether the log refuses entries, because it has no space for them.
    LogFull(bool),
    /// The size of all ranges in the state engine, in bytes.
    StateBytes(u64),
    /// Time has passed. The driver sends this at the deadline that [`Core::next_deadline`] returned, or earlier.
    Tick,
}

/// A reason to stop this member. Its peers continue.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// An invariant of consensus is violated, on this member or on another one.
    #[error("consensus stopped: {0}")]
    Consensus(#[from] Stopped),
    /// The state cannot be read, or an entry of the log is invalid.
    #[error("the state machine stopped: {0}")]
    State(String),
}

/// The recipient of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// A client of this member.
    Local(Token),
    /// A peer that forwarded a request, and the id that it gave to the request.
    Peer(NodeId, u64),
    /// None, because the member itself made the proposal.
    None,
}

/// The core of a member. See the [module](self).
pub struct Core<E: Engine> {
    shared: Shared<E>,
    /// The engine that stores all ranges.
    engine: Arc<E>,
    /// All ranges that are awake.
    groups: RangeMap<Group<E>>,
    ranges: Ranges,
    lifecycle: Lifecycle,
    erasures: Erasures,
    moves: Moves,
    controller: Controller,
    /// Whether [`Core::begin`] was called.
    has_begun: bool,
    backlog: Backlog,
    budget: Budget,
    held: Option<Held<E>>,
    /// A task for which the state engine had no space, and when to repeat it.
    refused: Option<(Duration, Task<E>)>,
    incoming: Incoming,
    outgoing: Outgoing,
    /// Ranges that may have reads to confirm.
    touched: RangeSet,
    /// Ranges that had an event since the last flush. Their deadlines may have changed.
    stepped: RangeSet,
    deadlines: BTreeSet<(Duration, RangeId)>,
    /// Peers that have sent a message which this version does not support.
    not_understood: BTreeSet<NodeId>,
    quorum: QuorumWatch,
}

impl<E: Engine> Core<E> {
    /// Creates a core on an empty store, with the replica of the system range and those of all keyspaces. `engine`
    /// contains their states.
    ///
    /// # Errors
    /// Returns [`Fatal::State`] if a state cannot be opened.
    ///
    /// # Panics
    /// Panics if the store belongs to another node, or if the limit of the memtables is too low for the size of
    /// checkpoints.
    pub fn new(
        now: Duration,
        config: CoreConfig,
        mut store: Store,
        engine: Arc<E>,
        system: raft::Raft,
        keyspaces: BTreeMap<RangeId, Recovered>,
    ) -> Result<Core<E>, Fatal> {
        assert_eq!(store.node(), config.node, "the store of this node");
        let CheckpointConfig { bytes_max, memtable_bytes_max, .. } = config.checkpoints;
        assert!((1..=100).contains(&config.background_percent), "background work makes progress");
        assert!(bytes_max <= memtable_bytes_max / 4, "a checkpoint is due before writes slow down");
        assert!(
            config.requests_at_once > 0 && config.bytes_at_once > 0,
            "every range makes progress"
        );
        store.set_priority(config.system_range, RangePriority::High);
        let nodes = replicas::of_members(system.membership());
        store.add(config.system_range, system, nodes);
        let mut core = Core {
            shared: Shared {
                next_id: (u64::from(config.process) << 32) + 1,
                store,
                config,
                turn: 1,
                wakes: 0,
                unix_time_s: 0,
                space: Space::default(),
                throttle: Throttle::default(),
                checkpoints: Checkpoints::default(),
                heard_since: BTreeMap::new(),
                asked: BTreeMap::new(),
                unreachable: BTreeSet::new(),
                processes: BTreeMap::new(),
                last_forwards: BTreeMap::new(),
                pins: Pins::default(),
                frames: FramesOut::default(),
                output: Output::default(),
                removed_until: None,
                members_changed: BTreeSet::new(),
                nodes: Nodes::default(),
                list_changes: ListChanges { is_replaced: true, ..ListChanges::default() },
                contention: Contention::default(),
                proposals_failed: 0,
                confirmed_by_lease: 0,
                confirmed_by_quorum: 0,
            },
            engine,
            groups: RangeMap::default(),
            ranges: Ranges::default(),
            lifecycle: Lifecycle::default(),
            erasures: Erasures::default(),
            moves: Moves::default(),
            controller: Controller::default(),
            has_begun: false,
            backlog: Backlog::default(),
            budget: Budget::default(),
            held: None,
            refused: None,
            incoming: Incoming::default(),
            outgoing: Outgoing::default(),
            touched: RangeSet::default(),
            not_understood: BTreeSet::new(),
            quorum: QuorumWatch::default(),
            stepped: RangeSet::default(),
            deadlines: BTreeSet::new(),
        };
        core.lifecycle.recovered = keyspaces;
        core.open_ranges(now)?;
        Ok(core)
    }

    /// Begins to work on a range, if it is awake.
    fn turn(&mut self, range: RangeId) -> Option<Turn<'_, E>> {
        let group = self.groups.get_mut(range)?;
        self.stepped.insert(range);
        Some(Turn { group, shared: &mut self.shared })
    }

    /// Wakes a range for a request, and begins to work on it. `None` if this member has no replica of it.
    fn turn_for_request(
        &mut self,
        now: Duration,
        range: RangeId,
    ) -> Result<Option<Turn<'_, E>>, Fatal> {
        self.wake(now, range)?;
        self.budget.clients_active(now);
        self.shared.contention.request_arrives(now, range);
        self.touched.insert(range);
        let Some(turn) = self.turn(range) else { return Ok(None) };
        turn.group.used_at = now;
        turn.group.requests += 1;
        Ok(Some(turn))
    }

    /// The same for a new request, which a replica refuses if its range has removed it.
    fn turn_for_new(
        &mut self,
        now: Duration,
        range: RangeId,
    ) -> Result<Option<Turn<'_, E>>, Fatal> {
        // A client may already have seen the creation of the keyspace.
        self.follow_keyspaces(now)?;
        if self.erasures.is_running(range) { Ok(None) } else { self.turn_for_request(now, range) }
    }

    fn system_group(&self) -> &Group<E> {
        &self.groups[self.shared.config.system_range]
    }

    /// The state machine of the system range.
    #[must_use]
    pub fn machine(&self) -> &Machine<Partition<E>> {
        &self.system_group().machine
    }

    /// The replicas of this member.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.shared.store
    }

    /// The status of this member. Leader, term and indexes are those of the system range.
    #[must_use]
    pub fn status(&self) -> MemberStatus {
        let raft = self.raft();
        let own = raft.id();
        let system = self.system_group();
        let is_managed =
            self.shared.nodes.get(self.shared.config.node).is_some_and(|own| own.is_managed);
        MemberStatus {
            leader: system.leader,
            term: system.term,
            committed: raft.committed(),
            last: raft.last().index,
            applied: LogIndex(system.machine.applied().index),
            is_learner: !raft.membership().is_voter(own) && !is_managed,
            serving: system.serving,
            full_disk: self.full_disk(),
            turns_clients_away: self.turns_clients_away(),
            leader_changes: system.leader_changes,
            proposals_in_flight: system.routes.in_flight(),
            ranges_led: self.ranges.led.len(),
            ranges: self.shared.store.replica_count(),
            ranges_awake: self.groups.len(),
            ranges_unsettled: self.moves.unsettled.len(),
            proposals_failed: self.shared.proposals_failed,
            late_heartbeats: self.shared.store.late_heartbeats(),
            confirmed_by_lease: self.shared.confirmed_by_lease,
            confirmed_by_quorum: self.shared.confirmed_by_quorum,
        }
    }

    /// When this member's range lease for a range ends, or `None` if it has none at `now`.
    pub fn lease(&mut self, range: RangeId, now: Duration) -> Option<Duration> {
        self.shared.store.lease(range, now)
    }

    /// Starts the first elections. The only member of a cluster campaigns immediately. Otherwise the store decides
    /// which voter of each range campaigns first.
    ///
    /// # Errors
    /// Returns [`Fatal`] if a replica has stopped.
    pub fn begin(&mut self, now: Duration) -> Result<(), Fatal> {
        self.has_begun = true;
        self.note_peers(now);
        self.read_nodes(now)?;
        let own = self.raft().id();
        let membership = self.raft().membership();
        if membership.voters.iter().eq([&own]) && !membership.is_joint() {
            for range in self.ranges_here() {
                self.raft_input(range, now, raft::Input::Campaign)?;
            }
        } else {
            self.shared.store.begin(now);
        }
        Ok(())
    }

    fn ranges_here(&self) -> Vec<RangeId> {
        self.shared.store.replicas().map(|(range, _)| range).collect()
    }

    /// The replica of the system range. Its membership is that of the cluster.
    fn raft(&self) -> &raft::Raft {
        self.raft_of(self.shared.config.system_range)
    }

    fn raft_of(&self, range: RangeId) -> &raft::Raft {
        self.shared.replica(range).raft()
    }

    /// When the driver must send [`Input::Tick`].
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let group = self.deadlines.first().map(|&(deadline, _)| deadline);
        let report = self.quorum.next_deadline();
        let others = [
            group,
            report,
            self.refused.as_ref().map(|&(at, _)| at),
            self.shared.throttle.next_deadline(),
            Some(self.shared.space.measures_at()),
            self.shared.removed_until,
            self.moves.next_deadline(),
            self.controller.next_deadline(),
            self.lifecycle.next_deadline(),
        ];
        self.shared.store.next_deadline().into_iter().chain(others.into_iter().flatten()).min()
    }

    /// Processes an event that happened at `now`. The output accumulates until [`Core::flush`].
    ///
    /// # Errors
    /// After [`Fatal`] the core must not be used any more.
    pub fn step(&mut self, now: Duration, input: Input<E>) -> Result<(), Fatal> {
        match input {
            Input::Client(range, token, request) => {
                self.request(now, range, Origin::Local(token), request)?;
            }
            Input::ReadIndex(range, token) => match self.turn_for_new(now, range)? {
                Some(mut turn) => turn.read_index(now, Origin::Local(token)),
                None => self.refuse_read(range, token),
            },
            Input::Open(range, token) => {
                let is_confirmed = !self.ranges.unconfirmed.contains(&range);
                match self.turn_for_new(now, range)? {
                    Some(mut turn) => turn.open(now, token, is_confirmed),
                    None => self.refuse_read(range, token),
                }
            }
            Input::Recover(range, token, lost) => self.recover(now, range, token, &lost)?,
            Input::LoadBegins(range, token) => self.load_begins(range, token)?,
            Input::LoadEnded(range) => self.load_ended(range),
            Input::MoveLeader(range, token, to) => match self.turn_for_new(now, range)? {
                Some(mut turn) => turn.move_leader(now, token, to)?,
                None => self.shared.output.replies.push((token, Err(Error::NotLeader))),
            },
            Input::Frame(from, bytes) => self.frame(now, from, bytes)?,
            Input::Unreachable(node, lost_at) => self.unreachable(now, node, lost_at)?,
            Input::Undelivered(node, frame) => {
                let frame = pb::Frame::decode(frame).unwrap_or_default();
                self.undelivered(now, node, frame.forwards);
            }
            Input::StepDown(token) => self.step_down(now, token)?,
            Input::LogWritten(id) => {
                self.erasures.unsynced.take_if(|last| *last == id);
                self.shared.store.log_written(now, id)?;
            }
            Input::TaskDone(task) => task.finish(self, now)?,
            Input::Fetched(range, id, entries) => {
                self.raft_input(range, now, raft::Input::Fetched { id, entries })?;
            }
            Input::SnapshotSent(out, outcome) => self.snapshot_ended(now, &out, outcome)?,
            Input::SnapshotStaged(from, envelope, state) => {
                self.snapshot_staged(now, from, envelope, state)?;
            }
            Input::SnapshotOffered(range, token) => self.snapshot_offered(now, range, token)?,
            Input::ImportFailed(range) => self.import_failed(range),
            Input::StateFull(task, reason) => self.task_refused(now, task, &reason)?,
            Input::StateMoved => self.engine_changes(),
            Input::Removed => self.removed(now),
            Input::Persist(token) => self.persist(token),
            Input::WallTime(seconds) => self.shared.unix_time_s = seconds,
            Input::DiskSpace(found) => self.measured(now, found)?,
            Input::LogFull(refuses) => self.log_refuses(now, refuses)?,
            Input::StateBytes(bytes) => self.shared.checkpoints.state_bytes = bytes,
            Input::Tick => self.tick(now)?,
        }
        Ok(())
    }

    fn request(
        &mut self,
        now: Duration,
        range: RangeId,
        origin: Origin,
        command: Command,
    ) -> Result<(), Fatal> {
        let is_misdirected =
            range != self.shared.config.system_range && command.request.concerns_cluster();
        match self.turn_for_new(now, range)? {
            Some(mut turn) if is_misdirected => turn.answer(origin, Err(Error::ConcernsCluster)),
            Some(mut turn) if turn.is_crowded() => turn.answer(origin, Err(Error::TooManyRequests)),
            Some(mut turn) => turn.request(now, origin, command),
            None => self.shared.answer(range, 0, origin, Err(self.absent(range, origin))),
        }
        Ok(())
    }

    fn refuse_read(&mut self, range: RangeId, token: Token) {
        let error = self.absent(range, Origin::Local(token));
        self.shared.output.ready.push((token, Err(error)));
    }

    fn raft_input(
        &mut self,
        range: RangeId,
        now: Duration,
        input: raft::Input,
    ) -> Result<(), Stopped> {
        match self.shared.store.raft_mut(range) {
            Some(raft) => raft.step(now, input),
            None => Ok(()),
        }
    }

    fn unreachable(&mut self, now: Duration, node: NodeId, lost_at: Duration) -> Result<(), Fatal> {
        // Report the loss only once. If the peer has sent nothing since the last report, no replica is sending entries
        // to it, and thousands of ranges need not process this event again.
        if self.shared.heard_since.remove(&node).is_some() {
            self.shared.store.unreachable(now, node)?;
        }
        self.shared.unreachable.insert(node);
        self.unpin_lost(now, node)?;
        // Only ranges that have sent a request to this peer are affected.
        let asked = self.shared.asked.remove(&node).unwrap_or_default();
        for range in asked {
            if let Some(mut turn) = self.turn(range) {
                turn.peer_lost(now, node, lost_at);
            }
            self.touched.insert(range);
        }
        Ok(())
    }

    /// All ranges that have a [`Group`].
    fn groups(&self) -> Vec<RangeId> {
        self.groups.keys().collect()
    }

    fn tick(&mut self, now: Duration) -> Result<(), Fatal> {
        self.shared.store.timeout(now)?;
        self.end_pause(now);
        while let Some(&(deadline, range)) = self.deadlines.first() {
            if deadline > now {
                break;
            }
            self.deadlines.pop_first();
            self.touched.insert(range);
            if let Some(mut turn) = self.turn(range) {
                assert_eq!(
                    turn.group.deadline,
                    Some(deadline),
                    "the set has the current deadline of a group"
                );
                turn.group.deadline = None;
                turn.go_on_applying(now)?;
                turn.go_on(now);
                turn.admit_queued(now);
                turn.expire_leases(now)?;
                turn.routes_timeout(now);
                turn.long_timeout(now);
                turn.reads_timeout(now);
            }
        }
        Ok(())
    }

    /// Continues until this member has nothing left to do without further input. Returns the output for the driver.
    ///
    /// # Errors
    /// After [`Fatal`] the core must not be used any more.
    pub fn flush(&mut self, now: Duration) -> Result<Output<E>, Fatal> {
        self.advance(now)?;
        self.follow_checkpoints(now);
        self.follow_keyspaces(now)?;
        self.control(now);
        self.move_replicas(now)?;
        if self.has_touched_ranges() || !self.lifecycle.log_changes.is_empty() {
            self.advance(now)?;
        }
        self.unpin_stepped(now)?;
        while let Some(range) = self.stepped.pop_first() {
            if let Some(group) = self.groups.get_mut(range) {
                let replica = self.shared.replica(range);
                group.assert_invariants(replica);
                note_deadline(&mut self.deadlines, group);
                self.backlog.observe(group);
                let unapplied = replica.raft().committed().0 - replica.raft().applied().0;
                let is_behind = unapplied > self.shared.config.apply_at_once as u64;
                let status = group.is_open.then(|| (range, group.status(replica)));
                self.shared.output.statuses.extend(status);
                self.shared.nodes.behind.set(range, is_behind);
            }
        }
        self.watch_quorum(now);
        self.schedule_imports(now);
        self.schedule_jobs(now)?;
        self.decide_budget(now);
        self.throttle(now);
        self.answer_persists();
        self.shared.output.measure = self.measures(now);
        self.shared.output.removed = self.ends_after_removal(now);
        self.shared.turn += 1;
        self.shared.checkpoints.progress = self.checkpoint_progress(now);
        let frames = std::mem::take(&mut self.shared.frames);
        self.shared.output.send.extend(frames.encode(self.shared.sender()));
        Ok(std::mem::take(&mut self.shared.output))
    }

    /// Processes the output of the store until there is none. Each iteration can enable the next one. For example, a new
    /// leader serves waiting requests, and an applied entry allows the next one to be returned.
    fn advance(&mut self, now: Duration) -> Result<(), Fatal> {
        loop {
            while let Some(range) = self.touched.pop_first() {
                if let Some(mut turn) = self.turn(range) {
                    turn.hand_over_if_leaving(now)?;
                    turn.begin_reads(now)?;
                    turn.begin_transfer(now)?;
                }
            }
            let output = self.shared.store.flush();
            let idle = output == store::Output::default();
            self.take(now, output)?;
            self.follow_members(now)?;
            self.follow_keyspaces(now)?;
            if idle && !self.has_touched_ranges() {
                return Ok(());
            }
        }
    }

    /// Whether a group or a replica has had an input whose consequences [`Core::advance`] has not processed.
    fn has_touched_ranges(&self) -> bool {
        !self.touched.is_empty() || self.shared.store.has_touched_replicas()
    }

    fn take(&mut self, now: Duration, output: store::Output) -> Result<(), Fatal> {
        if let Some(write) = output.write {
            self.take_write(write)?;
        }
        self.shared.frames.liveness(output.support);
        self.shared.frames.messages(output.messages);
        let memberships = self.take_events(now, output.events)?;
        for (range, entries) in output.committed {
            if self.asleep(now, range, &entries)? {
                continue;
            }
            let known = memberships.get(&range);
            if let Some(mut turn) = self.turn(range) {
                turn.apply(now, entries, known)?;
                self.touched.insert(range);
            }
        }
        for (range, ready) in output.reads {
            if let Some(mut turn) = self.turn(range) {
                turn.read_confirmed(now, ready);
                let waits = turn.group.transfer_waits.is_some();
                self.touched.extend(waits.then_some(range));
            }
        }
        for (range, failed) in output.failed_reads {
            self.touched.insert(range);
            if let Some(mut turn) = self.turn(range) {
                turn.read_failed(now, failed.ctx);
            }
        }
        self.shared.output.fetch.extend(output.fetch);
        for (range, send) in output.snapshots {
            self.send_snapshot(range, send);
        }
        Ok(())
    }

    /// Processes events of all ranges. Returns the membership changes by range and index.
    fn take_events(
        &mut self,
        now: Duration,
        events: Vec<(RangeId, raft::Event)>,
    ) -> Result<BTreeMap<RangeId, BTreeMap<LogIndex, Membership>>, Fatal> {
        let mut memberships = BTreeMap::new();
        let mut events = events.into_iter().peekable();
        while let Some((range, event)) = events.next() {
            let mut of_range = vec![event];
            while let Some((_, event)) = events.next_if(|&(other, _)| other == range) {
                of_range.push(event);
            }
            if self.ranges.observe(range, &of_range) && range != self.shared.config.system_range {
                self.moves.unsettled.insert(range);
            }
            if of_range.iter().any(|event| matches!(event, raft::Event::Membership { .. })) {
                self.wake(now, range)?;
            }
            self.touched.insert(range);
            let changes = self.turn(range).map(|mut turn| turn.take_events(now, of_range));
            if let Some(changes) = changes.filter(|changes| !changes.is_empty()) {
                memberships.insert(range, changes);
            }
        }
        Ok(memberships)
    }

    /// Adds a write to the output. One flush may return several writes, in the order of their ids.
    fn take_write(&mut self, write: store::LogWrite) -> Result<(), Fatal> {
        for group in &write.groups {
            if let Some(snapshot) = &group.snapshot {
                self.drop_held(group.range);
                let mut turn = self.turn(group.range).ok_or_else(|| {
                    let range = group.range.0;
                    Fatal::State(format!("range {range} installs a snapshot, but is not awake"))
                })?;
                turn.install(snapshot)?;
            }
        }
        let mut frames = AfterSync::new(FramesOut::default());
        frames.add(write.support, FramesOut::liveness);
        frames.add(write.then, FramesOut::messages);
        let sender = self.shared.sender();
        assert!(
            self.shared.output.writes.last().is_none_or(|last| last.id < write.id),
            "the driver receives writes in order"
        );
        if !self.lifecycle.log_changes.is_empty() {
            self.erasures.unsynced = Some(write.id);
        }
        self.shared.output.writes.push(DurableWrite {
            id: write.id,
            changes: std::mem::take(&mut self.lifecycle.log_changes),
            groups: write.groups,
            liveness: write.liveness.map(Bytes::from),
            then: frames.map(|frames| frames.encode(sender)),
        });
        Ok(())
    }
}

/// Updates the deadline of a group in the set of all deadlines.
fn note_deadline<E: Engine>(set: &mut BTreeSet<(Duration, RangeId)>, group: &mut Group<E>) {
    let deadline = group.next_deadline();
    if deadline == group.deadline {
        return;
    }
    if let Some(old) = group.deadline.take() {
        let was_set = set.remove(&(old, group.range));
        assert!(was_set, "the set has the current deadline of a group");
    }
    if let Some(new) = deadline {
        set.insert((new, group.range));
    }
    group.deadline = deadline;
}

/// A queue that is ordered by deadline.
type Waiting<T> = VecDeque<(Duration, T)>;
