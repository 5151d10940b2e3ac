//! The deterministic core of a node. It routes and evaluates requests, replicates and applies them, and answers.
//!
//! The core consists of one or more [`Shard`]s, each with some ranges and a thread of its own. The driver passes every event to
//! [`Shard::step`], and executes what [`Shard::flush`] returns. A shard uses no clock and no threads, and its only I/O is reading
//! from the state engine. So a simulator can run a whole cluster from one seed.
//!
//! A write takes these steps:
//!
//! 1. [`Input::Client`] arrives. If this member is the leader and serves requests, it evaluates the request immediately
//!    (`route`). If another member is the leader, the request is forwarded to it (`wire`). If no leader is known, the
//!    request waits for one, at most for [`CoreSettings::request_timeout`](crate::CoreSettings).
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
//! Work that takes long leaves the core as a [`Task`]. [`Shard::flush`] lists the phases of a turn.
//!
//! | folder | subject |
//! |---|---|
//! | `range` | one replica: routing, reads, applying, snapshots. All ranges use this code, and share the core fairly |
//! | `split` | keyspaces with many ranges: their writes, queries, splits and merges |
//! | `cluster` | the life cycle of replicas, their moves and their recovery |
//! | `disk` | what is written to the engine next, pauses for memtable flushes, the queue of the log |
//! | `backpressure` | delays writes while watches, backups, expiries or splits lag |
//! | `jobs` | writes copies and restores; corruption checks, automatic compaction |
//! | `backups` | continuous backups, and the requests to their stores |
//! | `peers` | frames, forwarded requests, and the order of snapshots |
//! | `problems` | what is wrong with the ranges of a shard |
//! | `shards` | the messages between shards, and how the first one runs [`control`] |
//! | `timers` | the table of all regular duties |
//! | [`boot`] | prepares the log and the states before the shards open |
//! | [`routing`] | which node serves a call, and when a call may be retried |
//! | [`wire`] | the format of the messages between nodes |
//!
//! The core never retries a write. If the outcome of a proposal is unknown, the client receives an error that says so.

mod backpressure;
mod backups;
mod blame;
pub mod boot;
mod cluster;
mod config;
mod disk;
mod flush;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod imported;
mod input;
mod jobs;
#[cfg(feature = "next-version")]
mod next;
mod output;
mod peers;
mod problems;
mod range;
pub mod routing;
mod shards;
mod split;
mod task;
#[cfg(test)]
mod tests;
mod timers;
pub mod wire;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use catalog::{RangeRef, SYSTEM_RANGE};
use control::{Control, Marks, Relay, Usage};
use keyspace::{Command, Error};
use multiraft::{NodeId, RangeId, RangeMap, RangePriority, RangeSet, Store};
use mvcc::engine::Engine;
use raft::Stopped;

use boot::Recovered;
use cluster::catch_up::CatchUp;
use cluster::erase::Erasures;
use cluster::lifecycle::{CatalogChanges, Lifecycle};
use cluster::moves::Moves;
use cluster::quarantine::ReplicaQuarantine;
use disk::backlog::{Backlog, Held};
use disk::growth::Growth;
use disk::throttle::Throttle;
use jobs::Jobs;
use peers::contacts::Contacts;
use peers::forwarder::Forwarder;
use peers::frames::FramesOut;
use peers::incoming::Incoming;
use peers::outgoing::Outgoing;
use peers::pins::Pins;
use problems::Sizes;
use range::share::Contention;
use range::table::{Ranges, state_error};
use range::{Group, ShardState, Turn};
use shards::role::{First, ShardRole};
use shards::slots::Slots;
use timers::{Timer, Timers};

pub use backpressure::{Lag, LagMeter, Queue, QueueCounts};
pub use backups::StoreCall;
pub use blame::Blame;
pub use cluster::quarantine::{Crashes, DEATHS_MAX};
pub use cluster::recovery::SKIPPED_TERMS;
pub use config::{CoreConfig, CoreSettings, Reads};
pub use control::{
    CLOCK_ERROR_MAX, ClockBound, DiskSpace, ENGINE_BYTES_A_BYTE, FullDisk, LoadError,
    MemtableFlushConfig, MissingMember, Problem, ProblemKind, QuorumReport,
};
pub use disk::log_queue::{Appended, LogQueue};
pub use imported::check_imported;
pub use input::{Input, NodeInput};
pub use jobs::{AutoCompaction, CheckSchedule, Loader};
pub use output::{
    DurableWrite, FrameOut, Frames, Lane, LogChange, MemberStatus, Output, RangeReport,
    RangeStatus, SnapshotOut, Token,
};
pub use peers::incoming::ImportTarget;
pub use peers::inspect::FrameContents;
pub use peers::urls::addresses;
pub use range::apply::{MembershipError, membership_row, stored_membership};
pub use range::replicas::initial_members;
pub use range::snapshot::{SnapshotViewError, snapshot_message};
pub use range::table::RangeLimits;
pub(crate) use shards::address::Address;
pub use shards::address::{SHARDS_MAX, ShardCount, ShardId};
pub use shards::status::FirstShard;
pub use shards::{Counts, ShardMessage};
pub use split::split_or_merge::{READING_INTERVAL, right_hand_state};
pub use split::write::Redirect;
pub use task::{Task, TaskKind};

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
         the others with `quorate node repair`"
    )]
    Corrupt,
    /// A peer has found that this node has lost what it had synced (N2). Even its keyspaces with one replica must not continue.
    #[error(
        "the disk of this node was emptied or has returned to an older state, so it lacks votes and acknowledged writes. Run `quorate node \
         repair`. Without a quorum of other nodes, see \"A disk was rolled back\" in docs/guides/runbooks.md"
    )]
    RolledBack,
    /// This release does not support the version of the cluster.
    #[error("the cluster {0}")]
    Version(#[from] cluster_version::Unsupported),
    /// The driver has passed an input for the first shard to another one, or a node state update to the first shard.
    #[error("a shard has received an input that is meant for another shard")]
    WrongShard,
}

/// The recipient of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// A client of this member.
    Local(Token),
    /// A router of this member, which has chosen the local replica of a data range.
    Router(split::write::CallId),
    /// A peer that forwarded a request, the id that it gave to the request, and the last term in which it may be evaluated.
    Peer(NodeId, u64, raft::Term),
    /// None, because the member itself made the proposal.
    None,
}

/// Some replicas of a node. See the [crate]. A shard has no reference to another one.
pub struct Shard<E: Engine> {
    shared: ShardState<E>,
    /// The engine that stores all ranges.
    engine: Arc<E>,
    /// All ranges that are awake.
    groups: RangeMap<Group<E>>,
    ranges: Ranges,
    lifecycle: Lifecycle,
    erasures: Erasures,
    quarantine: ReplicaQuarantine,
    moves: Moves,
    laggards: cluster::laggards::Laggards,

    jobs: Jobs,
    backups: backups::Backups<E>,
    /// The ranges of copies that wait for the answer to a query.
    copies: BTreeMap<RangeId, jobs::RangeCopy<E>>,
    /// Whether [`Shard::begin`] was called.
    has_begun: bool,
    backlog: Backlog,
    queues: backpressure::Measured,
    growth: Growth,
    held: Option<Held<E>>,
    /// A task for which the state engine had no space, and when to retry it.
    refused: Option<(Duration, Task<E>)>,
    incoming: Incoming,
    outgoing: Outgoing,
    outgoing_queries: split::query::OutgoingQueries,
    incoming_queries: split::query::IncomingQueries,
    query_routes: split::query::Routes,
    /// Ranges that may have reads to confirm.
    touched: RangeSet,
    /// Ranges that had an event since the last flush. Their deadlines may have changed.
    stepped: RangeSet,
    deadlines: BTreeSet<(Duration, RangeId)>,
    /// Peers that have sent a message which this version does not support.
    not_understood: BTreeSet<NodeId>,
    sizes: Sizes,
    catch_up: CatchUp,
    began_at: Duration,
    /// When a range has last applied a write.
    applied_at: Option<Duration>,
    timers: Timers,
    /// The marks and the relays in the view of the node to which the ranges have reacted.
    marks: Marks,
    relays: BTreeMap<NodeId, Relay>,
    slots: Slots,
    /// See [`Input::After`]. The driver limits the number of its requests.
    postponed: Vec<(u64, Box<Input<E>>)>,
}

impl<E: Engine> Shard<E> {
    /// Creates all shards of a node, in order, with the replica of the system range and those of all keyspaces. `store` is empty,
    /// and `engine` contains the states.
    ///
    /// # Errors
    /// Returns [`Fatal::State`] if a state cannot be opened.
    ///
    /// # Panics
    /// Panics if the store belongs to another node, or if the limit of the memtables is too low for the size of flushes.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn open_all(
        now: Duration,
        config: &CoreConfig,
        mut store: Store,
        engine: &Arc<E>,
        system: raft::Raft,
        keyspaces: BTreeMap<RangeId, Recovered>,
    ) -> Result<Vec<Self>, Fatal> {
        assert_eq!(store.node(), config.node, "the store of this node");
        assert!(
            config.settings.requests_at_once > 0 && config.settings.bytes_at_once > 0,
            "every range makes progress"
        );
        store.set_priority(SYSTEM_RANGE, RangePriority::High);
        let nodes = range::replicas::of_members(system.membership());
        store.add(SYSTEM_RANGE, system, nodes);

        // 1. The first shard begins with all that the disks have, and keeps what the catalog gives to no other.
        let catalog = boot::open_range(engine, SYSTEM_RANGE, config.high_priority.state)
            .map_err(state_error)?;
        let mut control = Control::new(config.for_control(), catalog.reader());
        // A replica is lost if the list of nodes lacks its node, so no shard may see the catalog without that list. Control
        // watches no peer until `begin`, because opening the ranges can take long.
        control.read_nodes(now, &[]).map_err(state_error)?;
        // broken StartsWithoutNodes: let control = Control::new(config.for_control(), catalog.reader());
        let role = ShardRole::new_first(control, config.settings.shards);
        let mut first =
            Self::new(now, ShardState::new(ShardId::FIRST, config, store, role), engine);
        first.timers.set(Timer::MeasureDisks, now);
        if config.settings.shards != ShardCount::ONE {
            first.timers.set(Timer::WatchShards, now);
        }
        first.lifecycle.recovered = keyspaces;
        first.open_ranges(now)?;

        // 2. Each other shard begins with a node state update.
        let mut all = Vec::new();
        let report = first.report(now);
        for (id, update) in first.due_node_state_updates(&report) {
            let role = ShardRole::new_other(config, &update.common);
            let mut shard = Self::new(
                now,
                ShardState::new(id, config, first.shared.store.sibling(), role),
                engine,
            );
            shard.handle_node_state_update(now, update)?;
            first.handle_report(now, id, shard.report(now), 0)?;
            all.push(shard);
        }
        all.insert(0, first);
        assert_eq!(all.len(), config.settings.shards.get(), "a new shard gets a node state update");
        Ok(all)
    }

    fn new(now: Duration, shared: ShardState<E>, engine: &Arc<E>) -> Self {
        let config = &shared.config;
        Self {
            quarantine: ReplicaQuarantine::new(config.crashes.clone()),
            outgoing_queries: split::query::OutgoingQueries::new(
                config.query_timeouts(),
                config.settings.shards,
            ),
            query_routes: split::query::Routes::default(),
            incoming_queries: split::query::IncomingQueries::new(
                config.query_timeouts(),
                config.settings.shards,
            ),
            backups: backups::Backups::new(config),
            timers: Timers::new(config.replica.heartbeat_interval),
            slots: Slots::new(config.settings.shards),
            shared,
            engine: Arc::clone(engine),
            groups: RangeMap::default(),
            ranges: Ranges::default(),
            lifecycle: Lifecycle::default(),
            erasures: Erasures::default(),
            moves: Moves::default(),
            laggards: cluster::laggards::Laggards::default(),
            jobs: Jobs::default(),
            copies: BTreeMap::new(),
            has_begun: false,
            backlog: Backlog::default(),
            queues: backpressure::Measured::default(),
            growth: Growth::default(),
            held: None,
            refused: None,
            incoming: Incoming::default(),
            outgoing: Outgoing::default(),
            touched: RangeSet::default(),
            stepped: RangeSet::default(),
            deadlines: BTreeSet::new(),
            not_understood: BTreeSet::new(),
            sizes: Sizes::default(),
            catch_up: CatchUp::default(),
            began_at: now,
            applied_at: None,
            marks: Marks::default(),
            relays: BTreeMap::new(),
            postponed: Vec::new(),
        }
    }

    /// Begins to work on a range, if it is awake. This marks the range, so the next flush processes all consequences.
    fn turn(&mut self, range: RangeId) -> Option<Turn<'_, E>> {
        let group = self.groups.get_mut(range)?;
        self.touched.insert(range);
        self.stepped.insert(range);
        group.machine.set_cluster_version(self.shared.node.cluster_version);
        if range != SYSTEM_RANGE {
            group.machine.set_clock(self.shared.node.clock_origin);
            group.machine.set_commit_wait(group.commit_wait, self.shared.node.clock.usable());
        }
        Some(Turn { group, shared: &mut self.shared, _blame: Blame::on(range) })
    }

    /// Wakes a range for a request, and begins to work on it. `None` if this member has no replica of it.
    fn turn_for_request(
        &mut self,
        now: Duration,
        range: RangeId,
    ) -> Result<Option<Turn<'_, E>>, Fatal> {
        self.wake(now, range)?;

        let Some(turn) = self.turn(range) else { return Ok(None) };
        turn.shared.contention.request_arrives(now, turn.group.first_range());
        turn.group.used_at = now;
        turn.group.requests += 1;
        Ok(Some(turn))
    }

    /// Like `turn_for_request`, for a new request. A replica refuses that request if its range has removed it.
    fn turn_for_new(
        &mut self,
        now: Duration,
        range: RangeId,
    ) -> Result<Option<Turn<'_, E>>, Fatal> {
        // A client may already have seen the creation of the keyspace.
        self.handle_catalog(now)?;
        if self.erasures.is_running(range) { Ok(None) } else { self.turn_for_request(now, range) }
    }

    /// Admits a new request that names a generation of its range. A corrupt replica serves no client of its node.
    fn admit(
        &mut self,
        now: Duration,
        range: RangeRef,
        origin: Origin,
    ) -> Result<Result<Turn<'_, E>, Error>, Fatal> {
        self.handle_catalog(now)?;
        self.wake(now, range.id)?;
        let is_local = matches!(origin, Origin::Local(_) | Origin::Router(_));
        let refusal = match self.groups.get(range.id) {
            None => self.absent(range.id, origin),
            Some(_) if self.erasures.is_running(range.id) => self.absent(range.id, origin),
            Some(group) if group.is_corrupt && is_local => Error::NoReplica,
            Some(group) if range.is_older_than(group.generation) => Error::RangeChanged,
            Some(_) => {
                return Ok(self.turn_for_request(now, range.id)?.ok_or(Error::NoReplica));
            }
        };
        Ok(Err(refusal))
    }

    /// See [`CoreConfig::process`].
    #[must_use]
    pub fn process(&self) -> u32 {
        self.shared.config.process
    }

    /// The replicas of this shard.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.shared.store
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
        self.handle_nodes(now)?;
        let membership = stored_membership(&self.catalog())?;
        let voters = membership.voters.iter().map(|voter| NodeId(voter.get()));
        if voters.eq([self.shared.config.node]) && !membership.is_joint() {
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

    fn raft_of(&self, range: RangeId) -> &raft::Raft {
        self.shared.replica(range).raft()
    }

    /// When the driver must send [`Input::Tick`].
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        if self.quarantine.has_released()
            || self.shared.flight.can_resume()
            || self.slots.has_requests()
        {
            return Some(Duration::ZERO);
        }
        let deadlines = [
            self.shared.store.next_deadline(),
            self.deadlines.first().map(|&(deadline, _)| deadline),
            self.timers.next_deadline(),
            self.refused.as_ref().map(|&(at, _)| at),
            self.shared.throttle.next_deadline(),
            self.shared.delays.next_deadline(),
            self.shared.forwarder.next_deadline(),
            self.shared.outbox.next_deadline(),
            self.shared.writes.next_deadline(),
            self.outgoing_queries.next_deadline(),
            self.incoming_queries.next_deadline(),
            self.moves.next_deadline(),
            self.backups.next_deadline(),
            self.lifecycle.next_deadline(),
            self.shared.node.first().and_then(First::next_deadline),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Processes an event that happened at `now`. The output accumulates until [`Shard::flush`].
    ///
    /// # Errors
    /// After [`Fatal`] the core must not be used any more.
    pub fn step(&mut self, now: Duration, input: Input<E>) -> Result<(), Fatal> {
        match input {
            Input::Client(range, token, request) => {
                self.request(now, range, Origin::Local(token), request)?;
            }
            Input::Write(keyspace, sequencer, token, command) => {
                self.write(now, keyspace, sequencer, token, command)?
            }
            Input::Redirected(token, redirect) => self.redirected(now, token, redirect)?,
            Input::ReadIndex(range, token) => self.read_index(now, range, token)?,
            Input::Query(range, token, query) => self.query(now, range, token, query)?,
            Input::Open(range, token) => {
                self.handle_catalog(now)?;
                let is_confirmed = !self.ranges.unconfirmed.contains(&range);
                match self.admit(now, RangeRef::current(range), Origin::Local(token))? {
                    Ok(mut turn) => turn.open(now, token, is_confirmed),
                    Err(error) => self.shared.output.ready.push((token, Err(error))),
                }
            }
            Input::Watched(range, is_watched) => {
                if self.groups.get(range).is_some_and(|group| group.is_watched != is_watched) {
                    self.turn(range).expect("the range is awake").group.is_watched = is_watched;
                }
            }
            Input::After(index, input) if index > self.catalog().applied().index => {
                self.postponed.push((index, input))
            }
            Input::After(_, input) => self.step(now, *input)?,
            Input::Message(from, message) => self.receive_message(now, from, message)?,
            Input::MoveLeader(range, token, to) => match self.turn_for_new(now, range)? {
                Some(mut turn) => turn.move_leader(now, token, to)?,
                None => self.shared.output.replies.push((token, Err(Error::NotLeader))),
            },
            Input::Frame(from, bytes) => self.frame(now, from, bytes)?,
            Input::Unreachable(node, lost_at) => self.unreachable(now, node, lost_at)?,
            Input::Undelivered(node, frame) => self.undelivered(now, node, frame),
            Input::StepDown(token) => {
                self.release_delayed(now, Duration::MAX)?;
                self.step_down(now, token)?;
            }
            Input::LogWritten(id) => {
                self.erasures.unsynced.take_if(|last| *last == id);
                if let Some(first) = self.shared.node.first_mut() {
                    first.control.write_ends(now, id);
                }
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
            Input::StoreAnswered(token, result) => {
                self.effect_ended(now, token, backup::EffectResult::Store(result))
            }
            Input::Persist(token) => self.persist(token),
            Input::Node(input) => self.step_node(now, input)?,
            Input::Lag(range, queue, lag) => self.shared.delays.report(now, range, queue, lag),
            Input::Busy { percent } => self.observe_busy(percent),
            Input::Tick => self.tick(now)?,
        }
        Ok(())
    }

    fn request_now(
        &mut self,
        now: Duration,
        range: RangeRef,
        origin: Origin,
        command: Command,
    ) -> Result<(), Fatal> {
        let admitted = self.admit(now, range, origin)?;
        match admitted
            .and_then(|turn| turn.check_clock_of_sequencer(now, &command.request).map(|()| turn))
        {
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
    fn ask(&mut self, now: Duration, range: RangeId, request: impl Into<keyspace::Request>) {
        if let Some(mut turn) = self.turn(range) {
            turn.request(now, Origin::None, Command::new(keyspace::Caller::Node, request.into()));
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
        self.release_delayed(now, now)?;
        self.forwards_timeout(now);
        while let Some(range) = self.shared.flight.next_resumed() {
            if let Some(mut turn) = self.turn(range) {
                turn.route_waiting(now);
            }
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
        while let Some(timer) = self.timers.pop(now) {
            self.run_timer(now, timer)?;
        }
        Ok(())
    }

    fn run_timer(&mut self, now: Duration, timer: Timer) -> Result<(), Fatal> {
        match timer {
            Timer::MeasureDisks => self.shared.output.measure = true,
            Timer::WatchShards => self.watch_shards(now)?,
            Timer::WatchNodes => self.watch_nodes(now),
            Timer::WatchFirstShard => self.watch_first_shard(now)?,
            Timer::ReportPartners => {
                let partners = self.shared.store.partners(now).clone();
                self.notify(now, shards::Notice::Partners(partners));
            }
            Timer::ReconcileCatalog => {
                if let Some(control) = self.informed_control(now) {
                    control.reconcile_catalog(now).map_err(state_error)?;
                }
            }
            Timer::ReconcileJobs => self.reconcile_jobs(now)?,
            Timer::MeasureLoad => self.measure_load(now)?,
            Timer::VisitRanges => self.visit_ranges(now)?,
            Timer::SettleWrites => self.settle_writes(now)?,
            Timer::RequestSplitsAndMerges => self.request_splits_and_merges(now)?,
            Timer::CancelStalledMoves => self.cancel_stalled_moves(now),
            Timer::ReconcileIndexes => self.reconcile_indexes(now),
            Timer::MeasureQueues => self.measure_queues(now)?,
            Timer::ReportProblems => {
                self.report_laggards(now);
                self.report_problems(now)?;
            }
            Timer::FindProblems => {
                if let Some(control) = self.informed_control(now) {
                    control.find_problems(now);
                }
            }
            Timer::Hibernate => {
                self.hibernate_idle_ranges(now)?;
                self.shared.flight.forget_idle();
            }
        }
        Ok(())
    }
}

impl<E: Engine> ShardState<E> {
    fn new(shard: ShardId, config: &CoreConfig, store: Store, node: ShardRole) -> Self {
        Self {
            shard,
            config: config.clone(),
            store,
            node,
            others: Usage::default(),
            writes: split::write::Writes::new(shard, config),
            split_merge: split::split_or_merge::SplitMergeState::default(),
            last_id: (u64::from(config.process) << 32) + shard.0 as u64,
            turn: 1,
            wakes: 0,
            throttle: Throttle::default(),
            is_disk_shared: false,
            reclaimable_bytes: 0,
            delays: backpressure::Delays::new(config.settings.request_timeout / 8),
            contacts: Contacts::default(),
            forwarder: Forwarder::new(&config.settings),
            asked: BTreeMap::new(),
            received: BTreeMap::new(),
            pins: Pins::default(),
            frames: FramesOut::default(),
            outbox: peers::outbox::Outbox::new(config.message_delay()),
            subscriptions: peers::subscriptions::Subscriptions::default(),
            output: Output::default(),
            catalog_changes: CatalogChanges::ALL,
            deleted_keyspaces: 0,
            checks: jobs::Checks::default(),
            holds: keyspace::split::history::Holds::default(),
            users_changed: false,
            contention: Contention::default(),
            flight: range::flight::Flight::new(
                config.flight_bytes_max,
                &config.machine.limits,
                config.settings.shards,
            ),
            ranges_awake: 0,
            proposals_failed: 0,
            raft_messages: 0,
            confirmed_by_lease: 0,
            confirmed_by_quorum: 0,
            commit_waits: 0,
            commit_waited: Duration::ZERO,
        }
    }
}

/// A queue that is ordered by deadline.
type Waiting<T> = VecDeque<(Duration, T)>;
