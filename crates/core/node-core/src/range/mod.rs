//! The state that the core keeps for each range, and the state that all ranges share.
//!
//! Each active range has a [`Group`]: its state machine, its leader, and its pending requests and reads. The replicas,
//! the frames and the other output belong to the whole shard ([`ShardState`]). A [`Turn`] borrows both while the core
//! works on one range. All code for requests, reads and applying is implemented on `Turn`, so it cannot access another
//! range.

pub(super) mod apply;
pub(super) mod catalog_leader;
pub(super) mod commit_wait;
mod evaluation;
pub(super) mod flight;

pub(super) mod long;
pub(super) mod propose;
pub(super) mod reads;
pub(super) mod replicas;
pub(super) mod route;
pub(super) mod share;
pub(super) mod size;
pub(super) mod snapshot;
pub(super) mod stop;
pub(super) mod table;
pub(super) mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catalog::{KeyspaceId, Refusal};
use keyspace::times::CommitWaitSetting;
use keyspace::{Error, Machine};
use multiraft::{NodeId, RangeId, RangePriority, Store};
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use raft::{ReplicaId, Restored, RoleKind, Term};

use self::flight::Flight;
use self::share::{Contention, Share};
use self::size::RowBytes;
use self::transfer::HandedOver;
use crate::backpressure::{Delayed, Delays};
use crate::cluster::lifecycle::CatalogChanges;
use crate::disk::throttle::Throttle;
use crate::jobs::Checks;
use crate::peers::contacts::Contacts;
use crate::peers::forwarder::{Forward, Forwarder};
use crate::peers::frames::{FramesOut, Sender};
use crate::peers::outbox::Outbox;
use crate::peers::pins::Pins;
use crate::peers::subscriptions::{Subscribed, Subscriptions};
use crate::shards::role::ShardRole;
use crate::split::RangeRole;
use crate::split::split_or_merge::{PlannedSpan, SplitMergeState, SplitPolicy, WritesAhead};
use crate::split::write::Writes;
use crate::{Address, SHARDS_MAX, ShardId};
use crate::{CoreConfig, Frames, Origin, Output, RangeLimits, RangeStatus};

/// The state of one range in the core.
pub(super) struct Group<E: Engine> {
    pub(super) range: RangeId,
    pub(super) machine: Machine<Partition<E>>,
    pub(super) range_role: RangeRole,
    pub(super) role: RoleKind,
    pub(super) term: Term,
    pub(super) leader: Option<NodeId>,
    pub(super) leader_changes: u64,
    /// Whether this member leads and has applied an entry of its term.
    pub(super) serving: bool,
    pub(super) routes: route::Routes,
    pub(super) reads: reads::Reads,
    pub(super) staged: Option<snapshot::Staged<E>>,
    pub(super) transfers: Vec<(Origin, ReplicaId)>,
    /// The target of a transfer that consensus does not know of yet.
    pub(super) transfer_waits: Option<ReplicaId>,
    /// The request that a worker thread evaluates, if any. No other request is evaluated meanwhile.
    pub(super) busy: Option<long::Busy>,
    /// Committed entries that are not applied yet.
    pub(super) applying: long::Applying,
    /// The last time that this member transferred its leadership because its disk was full.
    pub(super) handed_over: Option<HandedOver>,
    /// What the previous leader has reported about the leases, and when.
    pub(super) lease_times: Option<Box<(Duration, crate::wire::pb::LeaseTimes)>>,
    /// The deadline of this group in [`Shard::deadlines`](crate::Shard).
    pub(super) deadline: Option<Duration>,
    /// The share of this range in [`Shard::memtable_bytes`](crate::Shard::memtable_bytes).
    pub(super) memtable_bytes: usize,
    pub(super) row_bytes: RowBytes,
    pub(super) share: Share,
    /// The name of the keyspace, for the log.
    pub(super) keyspace: String,
    pub(super) keyspace_id: KeyspaceId,
    /// Why the range refuses writes, according to its descriptor. The leader reports it if that is out of date.
    pub(super) refusal: Refusal,
    /// See [`catalog::RangeDescriptor::ends_space_alarm`].
    pub(super) ends_space_alarm: bool,
    /// See [`catalog::Keyspace::auto_compaction`].
    pub(super) auto_compaction: Option<catalog::AutoCompaction>,
    /// See [`catalog::Keyspace::origin`].
    pub(super) origin: u64,
    /// See [`catalog::RangeDescriptor::generation`].
    pub(super) generation: u64,
    pub(super) planned_span: PlannedSpan,
    pub(super) split_policy: SplitPolicy,
    pub(super) writes_ahead: WritesAhead,
    /// The term and the version of the span, if this replica has led at the last measurement of the load.
    pub(super) measured_as: Option<(Term, u64)>,
    /// The latest corruption check, without its hashes.
    pub(super) check: keyspace::Check,
    /// Whether a check has found wrong data in this replica. It then evaluates no request, and sends no snapshot.
    pub(super) is_corrupt: bool,
    /// See [`catalog::KeyspaceSettings`]. The frontends apply it, because they serve the reads.
    pub(super) rate_limit: u32,
    /// The setting in the catalog. Commit-wait is never on in a data range.
    pub(super) commit_wait: CommitWaitSetting,
    /// Whether frontends read the state, so that the range must stay awake.
    pub(super) is_open: bool,
    /// Whether watches or locks on this node wait for its commits.
    pub(super) is_watched: bool,
    pub(super) subscribed: Option<Subscribed>,
    /// Whether the range has removed this replica, so that it receives no more entries.
    pub(super) is_removed: bool,
    /// The number of requests since the last measurement of the load.
    pub(super) requests: u64,
    /// When the range has woken, received a request, or applied an entry.
    pub(super) used_at: Duration,
}

impl<E: Engine> Group<E> {
    /// Copies role and leader from the replica. After a restart, a replica that still supports a leader already has
    /// one, and no event reports it.
    pub(super) fn new(
        now: Duration,
        range: RangeId,
        machine: Machine<Partition<E>>,
        replica: &multiraft::Replica,
    ) -> Group<E> {
        let raft = replica.raft();
        Group {
            range,
            machine,
            range_role: RangeRole::Whole,
            role: raft.role(),
            term: raft.term(),
            leader: raft.leader().map(|id| self::replicas::node_of(replica, id)),
            leader_changes: 0,
            serving: false,
            routes: route::Routes::default(),
            reads: reads::Reads::default(),
            staged: None,
            transfers: raft.transfer_target().map(|to| (Origin::None, to)).into_iter().collect(),
            transfer_waits: None,
            busy: None,
            applying: long::Applying::default(),
            handed_over: None,
            lease_times: None,
            deadline: None,
            memtable_bytes: 0,
            row_bytes: RowBytes::Unknown,
            share: Share::default(),
            keyspace: catalog::SYSTEM_KEYSPACE.to_owned(),
            keyspace_id: KeyspaceId::SYSTEM,
            refusal: Refusal::None,
            ends_space_alarm: false,
            auto_compaction: None,
            origin: 0,
            generation: 0,
            planned_span: PlannedSpan::default(),
            split_policy: SplitPolicy::default(),
            writes_ahead: WritesAhead::default(),
            measured_as: None,
            check: keyspace::Check::default(),
            is_corrupt: false,
            rate_limit: 0,
            commit_wait: CommitWaitSetting::default(),
            is_open: false,
            is_watched: false,
            subscribed: None,
            is_removed: false,
            requests: 0,
            used_at: now,
        }
    }

    /// Names the shard with this range on any node.
    pub(super) fn address(&self) -> Address {
        if self.is_data_range() {
            Address::of_data_range(self.range)
        } else {
            Address::of(self.keyspace_id)
        }
    }

    pub(super) fn status(&self, replica: &multiraft::Replica) -> RangeStatus {
        let committed = replica.raft().committed().0;
        let applied = self.machine.applied().index;
        let Self { term, leader, rate_limit, generation, .. } = *self;
        // The catalog is no keyspace of clients, so it keeps the id of the cluster.
        let stored =
            if self.range == catalog::SYSTEM_RANGE { None } else { self.machine.timeline() };
        let timeline = stored.unwrap_or(self.origin);
        RangeStatus { term: term.0, leader, committed, applied, rate_limit, generation, timeline }
    }

    /// Asserts what must hold after each turn, when the group has processed all output of its replica.
    pub(super) fn assert_invariants(&self, replica: &multiraft::Replica) {
        let raft = replica.raft();
        let state = self.machine.state();
        assert_eq!((self.role, self.term), (raft.role(), raft.term()), "the group knows its role");
        let leader = raft.leader().map(|id| self::replicas::node_of(replica, id));
        assert_eq!(self.leader, leader, "the group knows its leader");
        assert_eq!(state.applied().index, raft.applied().0, "consensus knows the applied index");
        assert!(state.is_published(), "a client that receives a response can read its write");
        let restored = state.durable().index.max(Restored::BOOTSTRAPPED_AT.index.0);
        assert!(
            raft.truncated().index.0 <= restored,
            "engine and log together contain every entry"
        );
        assert!(self.staged.is_none(), "consensus decides on a snapshot immediately");
        if self.serving {
            assert_eq!(self.role, RoleKind::Leader, "only a leader serves");
            assert_eq!(
                state.applied().term,
                self.term.0,
                "it has applied the entries of earlier leaders"
            );
            assert_eq!(
                self.machine.in_flight(),
                self.routes.in_flight_of(self.term),
                "every evaluation was proposed"
            );
        } else {
            assert_eq!(self.machine.in_flight(), 0, "evaluations end with the leadership");
            assert!(self.busy.is_none(), "long evaluations end with the leadership");
        }
        self.applying.assert_invariants(state.is_inserting());
        self.routes.assert_invariants(raft.applied());
        self.reads.assert_invariants(raft.applied());
    }

    /// The number of pending requests and reads.
    pub(super) fn under_way(&self) -> usize {
        let transactions =
            self.range_role.sequencer().map_or(0, |sequencer| sequencer.coordinator.under_way());
        transactions
            + usize::from(self.busy.is_some())
            + self.routes.under_way()
            + self.reads.under_way()
    }

    /// Whether the leader may make proposals of its own now, for example for expired leases. During a leadership
    /// transfer, or while a worker thread evaluates a request, they have to wait.
    pub(super) fn may_propose(&self) -> bool {
        self.serving && self.transfers.is_empty() && self.busy.is_none()
    }

    /// Whether the leader may revoke expired leases now.
    pub(super) fn may_expire(&self) -> bool {
        self.may_propose()
            && self
                .range_role
                .sequencer()
                .is_none_or(|sequencer| sequencer.coordinator.takes_expiries())
    }

    /// The next time at which the group must act without an input. Consensus has its own deadlines.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let alone = self.busy.as_ref().is_some_and(long::Busy::waits_for_proposals)
            && self.machine.in_flight() == 0;
        let is_queued = !self.routes.queued.is_empty() && !self.share.holds_too_much();
        if alone || self.applying.can_continue() || is_queued {
            return Some(Duration::ZERO);
        }
        let expires = self.may_expire() && !self.routes.expiry_waits;
        let report = self.range_role.data().and_then(|data| data.report_at);
        let coordinator =
            self.range_role.sequencer().and_then(|sequencer| sequencer.next_deadline());
        let busy = self.busy.as_ref().and_then(long::Busy::deadline);
        let machine = if expires { self.machine.next_deadline() } else { None };
        [
            machine,
            busy,
            report,
            coordinator,
            self.applying.held.next_deadline(),
            self.routes.next_deadline(),
            self.reads.next_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }
}

/// The state that all ranges of a shard share.
pub(super) struct ShardState<E: Engine> {
    pub(super) shard: ShardId,
    pub(super) config: CoreConfig,
    pub(super) store: Store,
    /// The view of the node, and what the role of this shard owns.
    pub(super) node: ShardRole,
    /// What the other shards use together.
    pub(super) others: control::Usage,
    /// The last id for messages to peers and for requests to the consensus core.
    pub(super) last_id: u64,
    /// The number of the current turn. A turn ends with a flush. The first is 1.
    pub(super) turn: u64,
    /// How often a range has woken.
    pub(super) wakes: u64,
    pub(super) throttle: Throttle,
    /// Whether the cluster had several keyspaces at the last measurement of the disk.
    pub(super) is_disk_shared: bool,
    /// While free space is low: the disk space that the engine [will free](Engine::reclaimable_bytes).
    pub(super) reclaimable_bytes: u64,
    pub(super) delays: Delays<Delayed>,
    pub(super) contacts: Contacts,
    pub(super) forwarder: Forwarder,
    /// For each peer, the ranges that may wait for a read index from it.
    pub(super) asked: BTreeMap<NodeId, BTreeSet<RangeId>>,
    /// The requests that each peer has forwarded to this process.
    pub(super) received: BTreeMap<NodeId, crate::peers::Received>,
    /// The parts of the logs that are kept for snapshots.
    pub(super) pins: Pins,
    /// Frames that have not been sent yet.
    pub(super) frames: FramesOut,
    /// Messages that may wait for a later frame.
    pub(super) outbox: Outbox,
    pub(super) subscriptions: Subscriptions,
    pub(super) output: Output<E>,
    /// The number of keyspaces whose deletion this shard has handled.
    pub(super) deleted_keyspaces: u64,
    pub(super) catalog_changes: CatalogChanges,
    pub(super) checks: Checks,
    pub(super) holds: keyspace::split::history::Holds,
    /// Whether a range with a high priority has applied an entry that has changed its users.
    pub(super) users_changed: bool,
    pub(super) contention: Contention,
    pub(super) flight: Flight,
    /// The number of ranges that were awake at the end of the last turn.
    pub(super) ranges_awake: usize,
    pub(super) writes: Writes,
    pub(super) split_merge: SplitMergeState,

    /// See [`MemberStatus`](crate::MemberStatus).
    pub(super) proposals_failed: u64,
    pub(super) raft_messages: u64,
    /// How often a range lease, and how often a quorum, confirmed leadership for reads.
    pub(super) confirmed_by_lease: u64,
    pub(super) confirmed_by_quorum: u64,
    /// See [`Counts`](crate::Counts).
    pub(super) commit_waits: u64,
    pub(super) commit_waited: Duration,
}

impl<E: Engine> ShardState<E> {
    /// The replica of a range that has a group.
    pub(super) fn replica(&self, range: RangeId) -> &multiraft::Replica {
        self.store.replica(range).expect("a group has its replica")
    }

    pub(super) fn limits(&self, range: RangeId) -> &RangeLimits {
        match self.store.priority(range) {
            RangePriority::High => &self.config.high_priority,
            RangePriority::Normal => &self.config.normal_priority,
        }
    }

    /// What the frames of this shard report about it.
    pub(super) fn sender(&self, now: Duration) -> Sender<'_> {
        let control = self.node.first().map(|first| &first.control);
        Sender {
            #[cfg(feature = "next-version")]
            cluster_version: self.node.cluster_version,
            process: self.config.process,
            links: &self.node.links,
            control,
            now,
            waits_for_write: true,
        }
    }

    /// Encodes the frames of a turn.
    pub(super) fn take_frames(&mut self, now: Duration) -> Frames {
        self.outbox.release(now, || self.store.round_trip(), &mut self.frames);
        std::mem::take(&mut self.frames)
            .encode(Sender { waits_for_write: false, ..self.sender(now) })
    }

    /// Whether an address names this shard.
    pub(super) fn is_own(&self, address: Address) -> bool {
        self.config.settings.shards.at(address) == self.shard
    }

    /// The [`Forward::after`] of a request that goes to `node` now. `None` without a replica of the range.
    pub(super) fn position_before(
        &self,
        range: RangeId,
        node: NodeId,
    ) -> Option<raft::LogPosition> {
        let replica = self.store.replica(range)?;
        let raft = replica.raft();
        let leads = raft.leader().and_then(|leader| replica.node_of(leader)) == Some(node);
        // The leader of this term has all entries of its term. Any other node may still lead an earlier term, with a shorter log.
        let has_last_entry = leads && raft.last().term == raft.term();
        let index = if has_last_entry { raft.last().index } else { raft.applied() };
        Some(raft::LogPosition { index, term: raft.term() })
    }

    /// Sends a request to a peer.
    pub(super) fn forward(&mut self, now: Duration, forward: Forward) {
        let id = self.id();
        self.forwarder.send(now, id, forward, &mut self.outbox);
    }

    /// Ids increase, so a queue that is ordered by id is also ordered by deadline. An id also [names its shard](ShardId::of_request).
    pub(super) fn id(&mut self) -> u64 {
        self.last_id += SHARDS_MAX as u64;
        self.last_id
    }
}

/// Access to one range while the core works on it.
pub(super) struct Turn<'a, E: Engine> {
    pub(super) group: &'a mut Group<E>,
    pub(super) shared: &'a mut ShardState<E>,
    pub(super) _blame: super::Blame,
}

impl<E: Engine> Turn<'_, E> {
    pub(super) fn raft(&self) -> &raft::Raft {
        self.shared.replica(self.group.range).raft()
    }

    pub(super) fn raft_mut(&mut self) -> &mut raft::Raft {
        self.shared.store.raft_mut(self.group.range).expect("a group has its replica")
    }

    /// Whether changes of the leader are logged. There may be thousands of ranges with a normal priority.
    pub(super) fn is_logged(&self) -> bool {
        self.shared.store.priority(self.group.range) == RangePriority::High
    }

    /// Whether the range has reached its maximum number of pending requests.
    pub(super) fn is_crowded(&self) -> bool {
        let requests_max = self.shared.limits(self.group.range).requests_max;
        requests_max.is_some_and(|max| self.group.under_way() >= max)
    }

    /// Answers all pending requests and reads with an error. Running scans are answered when they end.
    pub(super) fn fail_all(&mut self, error: &Error) {
        let busy = self.cancel_long().map(|busy| busy.origin());
        let transfers = std::mem::take(&mut self.group.transfers).into_iter();
        for origin in transfers.map(|(origin, _)| origin).chain(busy) {
            self.answer(origin, Err(error.clone()));
        }
        self.end_transactions();
        self.fail_requests(error);
        self.answer_without_applying();
        self.fail_reads(error);
    }

    /// The range has removed this replica. Refuses all requests that had no effect, so that other nodes can serve them.
    pub(super) fn hand_back_clients(&mut self) {
        self.group.is_removed = true;
        self.answer_without_applying();
        self.refuse_waiting_requests();
        self.fail_reads(&Error::NoReplica);
    }

    /// Records that this range waits for a response of a peer.
    pub(super) fn waits_for(&mut self, peer: NodeId) {
        assert_ne!(peer, self.shared.config.node, "a member sends nothing to itself");
        self.shared.asked.entry(peer).or_default().insert(self.group.range);
    }
}
