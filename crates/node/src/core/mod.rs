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
//! Work that takes long leaves the core as a [`Task`]. [`Core::flush`] lists the phases of a turn.
//!
//! | folder | subject |
//! |---|---|
//! | `range` | one replica: routing, reads, applying, snapshots. All ranges use this code, and share the core fairly |
//! | `split` | keyspaces with many ranges: their writes, queries, splits and merges |
//! | `disk` | checkpoints, budgets, free space, the queue of the log |
//! | `cluster` | nodes, the life cycle of replicas, the placement controller, moves, recovery |
//! | `jobs` | copies, restores, corruption checks, automatic compaction |
//! | `peers` | frames, relays around broken links, and the order of snapshots |
//! | `problems` | what an operator should know |
//!
//! The core never retries a write. If the outcome of a proposal is unknown, the client receives an error that says so.

mod blame;
mod cluster;
mod config;
mod disk;
mod flush;
mod jobs;
mod output;
mod peers;
mod problems;
mod range;
mod split;
mod task;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catalog::{Publish, RangeRef, SYSTEM_RANGE};
use etcd::{Command, Error, Machine};
use multiraft::{NodeId, RangeId, RangeMap, RangePriority, RangeSet, Store, WriteId};
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use raft::{FetchId, LogIndex, SnapshotOutcome, Stopped};

pub use blame::Blame;
pub use cluster::isolation::{Crashes, DEATHS_MAX};
pub(crate) use cluster::nodes::{parse_urls, peer_urls};
pub use cluster::quorum::{MissingMember, QuorumReport};
pub(crate) use cluster::recovery::SKIPPED_TERMS;
pub use config::{CoreConfig, Reads};
pub use disk::checkpoints::CheckpointConfig;
pub use disk::log_queue::{Appended, LogQueue};
pub use disk::space::{DiskSpace, ENGINE_BYTES_A_BYTE, FullDisk};
pub use jobs::{AutoCompaction, CheckSchedule, LoadError, Loader};
pub use output::{
    DurableWrite, FrameOut, Frames, Lane, LogChange, MemberStatus, Output, RangeReport,
    RangeStatus, SnapshotOut, Token,
};
pub use peers::incoming::ImportTarget;
pub use peers::inspect::FrameContents;
pub use problems::{Problem, ProblemKind};
pub use range::apply::stored_membership;
pub(crate) use range::apply::{MEMBERSHIP_ROW, membership_row};
pub(crate) use range::replicas::founders;
pub use range::snapshot::snapshot_message;
pub use range::table::RangeLimits;
pub(crate) use split::resize::heir_state;
pub use task::{Task, TaskKind};

use cluster::catch_up::CatchUp;
use cluster::controller::Controller;
use cluster::erase::Erasures;
use cluster::isolation::Isolation;
use cluster::lifecycle::{CatalogChanges, Lifecycle};
use cluster::moves::Moves;
use cluster::nodes::Nodes;
use cluster::quorum::QuorumWatch;
use disk::backlog::{Backlog, Held};
use disk::budget::Budget;
use disk::checkpoints::Checkpoints;
use disk::space::Space;
use disk::throttle::Throttle;
use jobs::Jobs;
use peers::frames::FramesOut;
use peers::incoming::Incoming;
use peers::outgoing::Outgoing;
use peers::pins::Pins;
use problems::Problems;
use range::share::Contention;
use range::table::Ranges;
use range::{Group, NodeState, Turn};

use crate::boot::Recovered;

/// An event for the core.
pub enum Input<E: Engine> {
    /// A request of a local client to a range.
    Client(RangeRef, Token, Command),
    /// A local client waits until it may read the newest state of a range.
    ReadIndex(RangeRef, Token),
    /// A question to any replica of a range, on any node. The result is in [`Output::answers`].
    Query(RangeId, Token, etcd::split::Query),
    /// A frontend wants to read the state of a range. The answer in [`Output::ready`] comes when the range is awake, and
    /// has a state. See [`Core::keep_open`].
    Open(RangeId, Token),
    /// The driver has the data for the restore with this job id. The core answers in [`Output::loaders`].
    LoadBegins(u64, Token),
    /// The [`Loader`] of this range has ended.
    LoadEnded(RangeId, Result<(), LoadError>),
    /// The core stores this description of its node in the catalog, and keeps it there.
    Publish(Box<Publish>),
    /// A request to transfer the leadership of a range to another node.
    MoveLeader(RangeId, Token, NodeId),
    /// These nodes are lost for ever. If the system range needs them for a quorum, this node removes their replicas by force,
    /// and the next leader begins a [recovery](catalog::Recovery). The answer is in [`Output::ready`].
    Recover(Token, Vec<NodeId>),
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
    SnapshotStaged(NodeId, multiraft::Envelope, Box<mvcc::State<Partition<E>>>),
    /// A snapshot of this range was not received completely.
    ImportFailed(RangeId),
    /// The state engine had no space for a task, for this reason. The core returns the task again after a pause.
    StateFull(Task<E>, String),
    /// The state engine was defragmented. The states must release its old files.
    StateMoved,
    /// A peer has refused a connection, because this member was removed from the cluster.
    Removed,
    /// A connection was refused, because a member has returned with a new data directory.
    LostData {
        /// That member.
        member: NodeId,
        /// The node that has known its old directory.
        witness: NodeId,
    },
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
    /// All current problems of a kind that only the driver can find.
    Problems(ProblemKind, Vec<Problem>),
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
    /// A corruption check has found that this node's replica of the catalog has wrong data.
    #[error(
        "found data inconsistency with peers: the catalog on this node differs from that of a majority. Restore it from \
         the others with `quorate repair`"
    )]
    Damaged,
}

/// The recipient of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// A client of this member.
    Local(Token),
    /// The router of this member, which has chosen the local replica of a data range.
    Router(split::write::CallId),
    /// A peer that forwarded a request, the id that it gave to the request, and the last term in which it may be evaluated.
    Peer(NodeId, u64, raft::Term),
    /// None, because the member itself made the proposal.
    None,
}

/// The core of a member. See the [module](self).
pub struct Core<E: Engine> {
    shared: NodeState<E>,
    /// The engine that stores all ranges.
    engine: Arc<E>,
    /// All ranges that are awake.
    groups: RangeMap<Group<E>>,
    ranges: Ranges,
    lifecycle: Lifecycle,
    erasures: Erasures,
    isolation: Isolation,
    moves: Moves,
    controller: Controller,
    jobs: Jobs,
    /// The ranges of copies that wait for the answer to a query.
    copies: BTreeMap<RangeId, jobs::RangeCopy<E>>,
    /// Whether [`Core::begin`] was called.
    has_begun: bool,
    backlog: Backlog,
    budget: Budget,
    held: Option<Held<E>>,
    /// A task for which the state engine had no space, and when to repeat it.
    refused: Option<(Duration, Task<E>)>,
    incoming: Incoming,
    outgoing: Outgoing,
    outgoing_queries: split::query::OutgoingQueries,
    incoming_queries: split::query::IncomingQueries,
    /// Ranges that may have reads to confirm.
    touched: RangeSet,
    /// Ranges that had an event since the last flush. Their deadlines may have changed.
    stepped: RangeSet,
    deadlines: BTreeSet<(Duration, RangeId)>,
    /// Peers that have sent a message which this version does not support.
    not_understood: BTreeSet<NodeId>,
    quorum: QuorumWatch,
    problems: Problems,
    catch_up: CatchUp,
    began_at: Duration,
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
        store.set_priority(SYSTEM_RANGE, RangePriority::High);
        let nodes = range::replicas::of_members(system.membership());
        store.add(SYSTEM_RANGE, system, nodes);
        let replay_ends = keyspaces.iter().filter_map(|(&range, found)| match found {
            Recovered::Replica(own) if own.applied < own.last_index => {
                Some((range, own.last_index))
            }
            _ => None,
        });
        let mut core = Core {
            isolation: Isolation::new(config.crashes.clone(), replay_ends.collect()),
            outgoing_queries: split::query::OutgoingQueries::new(config.query_timeouts()),
            incoming_queries: split::query::IncomingQueries::new(config.query_timeouts()),
            shared: NodeState::new(config, store),
            engine,
            groups: RangeMap::default(),
            ranges: Ranges::default(),
            lifecycle: Lifecycle::default(),
            erasures: Erasures::default(),
            moves: Moves::default(),
            controller: Controller::default(),
            jobs: Jobs::default(),
            copies: BTreeMap::new(),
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
            problems: Problems::default(),
            catch_up: CatchUp::default(),
            began_at: now,
            stepped: RangeSet::default(),
            deadlines: BTreeSet::new(),
        };
        core.lifecycle.recovered = keyspaces;
        core.open_ranges(now)?;
        Ok(core)
    }

    /// Begins to work on a range, if it is awake. This marks the range, so the next flush processes all consequences.
    fn turn(&mut self, range: RangeId) -> Option<Turn<'_, E>> {
        let group = self.groups.get_mut(range)?;
        self.touched.insert(range);
        self.stepped.insert(range);
        Some(Turn { group, shared: &mut self.shared, _blame: Blame::on(range) })
    }

    /// Wakes a range for a request, and begins to work on it. `None` if this member has no replica of it.
    fn turn_for_request(
        &mut self,
        now: Duration,
        range: RangeId,
    ) -> Result<Option<Turn<'_, E>>, Fatal> {
        self.wake(now, range)?;
        self.budget.clients_active(now);

        let Some(turn) = self.turn(range) else { return Ok(None) };
        turn.shared.contention.request_arrives(now, turn.group.first_range());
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
        self.follow_catalog(now)?;
        if self.erasures.is_running(range) { Ok(None) } else { self.turn_for_request(now, range) }
    }

    /// Admits a new request that names a generation of its range. A damaged replica serves no client of its node.
    fn admit(
        &mut self,
        now: Duration,
        range: RangeRef,
        origin: Origin,
    ) -> Result<Result<Turn<'_, E>, Error>, Fatal> {
        self.follow_catalog(now)?;
        self.wake(now, range.id)?;
        let is_local = matches!(origin, Origin::Local(_) | Origin::Router(_));
        let refusal =
            match self.groups.get(range.id).filter(|_| !self.erasures.is_running(range.id)) {
                None => self.absent(range.id, origin),
                Some(group) if group.is_damaged && is_local => Error::NoReplica,
                Some(group) if range.is_older_than(group.generation) => Error::RangeChanged,
                Some(_) => {
                    return Ok(self.turn_for_request(now, range.id)?.ok_or(Error::NoReplica));
                }
            };
        Ok(Err(refusal))
    }

    /// The range that etcd's status and metrics describe: that of `default`, or without its replica the system range.
    fn shown_group(&self) -> &Group<E> {
        self.groups.get(self.shown_range()).unwrap_or_else(|| self.system_group())
    }

    /// The id of that range.
    #[must_use]
    pub fn shown_range(&self) -> RangeId {
        self.lifecycle
            .default_range
            .filter(|&range| self.groups.contains(range))
            .unwrap_or(SYSTEM_RANGE)
    }

    fn system_group(&self) -> &Group<E> {
        &self.groups[SYSTEM_RANGE]
    }

    /// The state machine of the system range.
    #[must_use]
    pub fn machine(&self) -> &Machine<Partition<E>> {
        &self.system_group().machine
    }

    /// See [`CoreConfig::process`].
    #[must_use]
    pub fn process(&self) -> u32 {
        self.shared.config.process
    }

    /// The replicas of this member.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.shared.store
    }

    /// The status of this node. Leader, term and indexes are those of [`Core::shown_range`].
    #[must_use]
    pub fn status(&self) -> MemberStatus {
        let shown = self.shown_group();
        let raft = self.raft_of(shown.range);
        MemberStatus {
            leader: shown.leader,
            term: shown.term,
            committed: raft.committed(),
            last: raft.last().index,
            applied: LogIndex(shown.machine.applied().index),
            // A node that the catalog lacks is joining or leaving. Its clients must get errors that they retry.
            is_learner: self
                .shared
                .nodes
                .get(self.shared.config.node)
                .is_some_and(|own| own.is_learner),
            serving: shown.serving,
            full_disk: self.full_disk(),
            smallest_disk_bytes: self.shared.nodes.smallest_disk_bytes,
            turns_clients_away: self.turns_clients_away(),
            has_hung_disk: self.shared.nodes.has_hung_disk,
            is_catching_up: !self.catch_up.is_over(),
            catalog_lost_at: self.quorum.leaderless_since(),
            leader_changes: shown.leader_changes,
            proposals_in_flight: shown.routes.in_flight(),
            ranges_led: self.ranges.led.len(),
            ranges: self.shared.store.replica_count(),
            ranges_awake: self.groups.len(),
            ranges_unsettled: self.moves.unsettled.len(),
            ranges_unclear: self.shared.checks.unclear().len(),
            hashes_computed: self.shared.checks.hashes_computed(),
            proposals_failed: self.shared.proposals_failed,
            late_heartbeats: self.shared.store.late_heartbeats(),
            resizes: self.shared.resizing.applied,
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
        self.follow_nodes(now)?;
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
        self.raft_of(SYSTEM_RANGE)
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
            self.isolation.has_released().then_some(Duration::ZERO),
            self.shared.flight.can_resume().then_some(Duration::ZERO),
            Some(self.shared.space.measures_at()),
            self.shared.removed_until,
            self.shared.writes.next_deadline(),
            self.outgoing_queries.next_deadline(),
            self.incoming_queries.next_deadline(),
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
            Input::ReadIndex(range, token) => self.read_index(now, range, token)?,
            Input::Query(range, token, query) => self.query(now, range, token, query)?,
            Input::Open(range, token) => {
                self.follow_catalog(now)?;
                let is_confirmed = !self.ranges.unconfirmed.contains(&range);
                match self.admit(now, RangeRef::current(range), Origin::Local(token))? {
                    Ok(mut turn) => turn.open(now, token, is_confirmed),
                    Err(error) => self.shared.output.ready.push((token, Err(error))),
                }
            }
            Input::Recover(token, lost) => self.recover_catalog(now, token, &lost)?,
            Input::LoadBegins(job, token) => self.hand_out_loader(now, job, token)?,
            Input::LoadEnded(range, result) => self.load_ended(range, result),
            Input::Publish(publish) => self.publish(now, *publish)?,
            Input::MoveLeader(range, token, to) => match self.turn_for_new(now, range)? {
                Some(mut turn) => turn.move_leader(now, token, to)?,
                None => self.shared.output.replies.push((token, Err(Error::NotLeader))),
            },
            Input::Frame(from, bytes) => self.frame(now, from, bytes)?,
            Input::Unreachable(node, lost_at) => self.unreachable(now, node, lost_at)?,
            Input::Undelivered(node, frame) => self.undelivered(now, node, frame),
            Input::StepDown(token) => self.step_down(now, token)?,
            Input::LogWritten(id) => {
                self.erasures.unsynced.take_if(|last| *last == id);
                self.shared.latency.ends(now, id, self.shared.config.replica.election_timeout);
                self.shared.observe_latency(now);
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
            Input::LostData { member, witness } => self.problems.data_is_lost(now, member, witness),
            Input::Persist(token) => self.persist(token),
            Input::WallTime(seconds) => self.shared.unix_time_s = seconds,
            Input::DiskSpace(found) => {
                // This input arrives twice a second, so it also drives the work that is not urgent.
                self.measured(now, found)?;
                self.control_regularly(now)?;
                self.run_jobs_regularly(now)?;
                self.settle_writes_regularly(now)?;
                self.request_resizes(now, found.state_bytes)?;
                self.find_problems(now)?;
                self.put_idle_ranges_to_sleep(now)?;
                self.shared.flight.forget_idle();
            }
            Input::LogFull(refuses) => self.log_refuses(now, refuses)?,
            Input::StateBytes(bytes) => self.shared.checkpoints.state_bytes = bytes,
            Input::Problems(kind, found) => self.set_problems(kind, found),
            Input::Tick => self.tick(now)?,
        }
        Ok(())
    }

    fn request(
        &mut self,
        now: Duration,
        range: RangeRef,
        origin: Origin,
        command: Command,
    ) -> Result<(), Fatal> {
        match self.admit(now, range, origin)? {
            Ok(mut turn) => match turn.route_to_data_range(now, origin, command) {
                Some(_) if turn.is_crowded() => turn.answer(origin, Err(Error::TooManyRequests)),
                Some(command) => turn.request(now, origin, command),
                None => {}
            },
            Err(error) => self.shared.answer(range.id, 0, origin, Err(error)),
        }
        Ok(())
    }

    fn read_index(&mut self, now: Duration, range: RangeRef, token: Token) -> Result<(), Fatal> {
        match self.admit(now, range, Origin::Local(token))? {
            Ok(mut turn) => turn.read_index(now, Origin::Local(token)),
            Err(error) => self.shared.output.ready.push((token, Err(error))),
        }
        Ok(())
    }

    /// Makes a request as the node itself, if the range is awake. The request may be lost, and its response is ignored.
    fn ask(&mut self, now: Duration, range: RangeId, request: impl Into<etcd::Request>) {
        if let Some(mut turn) = self.turn(range) {
            turn.request(
                now,
                Origin::None,
                Command { caller: etcd::Caller::Node, request: request.into() },
            );
        }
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

    /// All ranges that have a [`Group`].
    fn groups(&self) -> Vec<RangeId> {
        self.groups.keys().collect()
    }

    fn tick(&mut self, now: Duration) -> Result<(), Fatal> {
        self.shared.store.timeout(now)?;
        self.end_pause(now);
        while let Some(range) = self.shared.flight.next_resumed() {
            self.turn(range).into_iter().for_each(|mut turn| turn.route_waiting(now));
        }
        while let Some(&(deadline, range)) = self.deadlines.first() {
            if deadline > now {
                break;
            }
            self.deadlines.pop_first();
            if let Some(mut turn) = self.turn(range) {
                assert_eq!(
                    turn.group.deadline,
                    Some(deadline),
                    "the set has the current deadline of a group"
                );
                turn.group.deadline = None;
                turn.continue_applying(now)?;
                turn.continue_long(now);
                turn.admit_queued(now);
                turn.expire_leases(now)?;
                turn.routes_timeout(now);
                turn.long_timeout(now);
                turn.reads_timeout(now);
            }
        }
        Ok(())
    }
}

impl<E: Engine> NodeState<E> {
    fn new(config: CoreConfig, store: Store) -> Self {
        let flight = range::flight::Flight::new(config.flight_bytes_max, &config.machine.limits);
        Self {
            writes: split::write::Writes::new(&config),
            resizing: split::resize::Resizing::default(),
            next_id: (u64::from(config.process) << 32) + 1,
            store,
            config,
            turn: 1,
            wakes: 0,
            unix_time_s: 0,
            space: Space::default(),
            growth: disk::growth::Growth::default(),
            throttle: Throttle::default(),
            checkpoints: Checkpoints::default(),
            heard_since: BTreeMap::new(),
            links: peers::links::Links::default(),
            latency: disk::latency::Latency::default(),
            asked: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            processes: BTreeMap::new(),
            received: BTreeMap::new(),
            pins: Pins::default(),
            frames: FramesOut::default(),
            output: Output::default(),
            removed_until: None,
            nodes: Nodes::default(),
            catalog_changes: CatalogChanges::ALL,
            checks: jobs::Checks::default(),
            holds: etcd::split::history::Holds::default(),
            users_changed: false,
            contention: Contention::default(),
            flight,
            ranges_awake: 0,
            proposals_failed: 0,
            confirmed_by_lease: 0,
            confirmed_by_quorum: 0,
        }
    }
}

/// A queue that is ordered by deadline.
type Waiting<T> = VecDeque<(Duration, T)>;
