//! Where the replicas of a range are, and where they move.
//!
//! ```text
//!             the range has its           the controller            the range has          the node has
//!             voters                      chooses another node      removed it             erased it
//! Joining ----------------------> Active ---------------> Leaving ---------------> Removed -----------> (not listed)
//! ```
//!
//! If the node of a joining replica fails, the controller can also let that replica leave, and keep the old one.
//!
//! INVARIANT: A node has at most one replica in the list. So it receives a new one only after it has erased the old one,
//! and never confuses their votes or entries.
//!
//! INVARIANT: An id is never used for a second replica, which could repeat a vote of the first one.

use std::fmt;

use crate::{Duty, Node};

/// The id of the first replica of a range. It differs from the ids of nodes in tests, so that a confusion has an effect.
pub const FIRST_REPLICA_ID: u64 = 101;

/// The nodes that have, get or lose a replica of a range.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Placement {
    /// Increases with each change. A change names the generation that it is based on, and has no effect on another one.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// The replicas, in the order of their ids.
    #[prost(message, repeated, tag = "2")]
    pub replicas: Vec<Replica>,
    /// The number of replicas that the range has ever had.
    #[prost(uint64, tag = "3")]
    pub created: u64,
    /// The number of replicas with which the range began. They have the first ids.
    #[prost(uint64, tag = "4")]
    pub initial_members: u64,
    /// The node that should lead. Another one leads while this node cannot. With 0, the elected leader remains.
    #[prost(fixed64, tag = "5")]
    pub leader: u64,
    /// Why replicas join or leave.
    #[prost(enumeration = "Reason", tag = "6")]
    pub reason: i32,
    /// Whether an operator has moved the range. It then moves only for its rules, for failures and for disk space.
    #[prost(bool, tag = "7")]
    pub is_manual: bool,
    /// Only for the sequencer of a *busy* keyspace, whose data ranges spread by their load: the most requests per second that one of
    /// its nodes has led while it was saturated. The controller sets and removes it.
    #[prost(uint64, optional, tag = "8")]
    pub saturated_at_per_s: Option<u64>,
}

/// A replica in a [`Placement`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Replica {
    /// Its id within the range.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Its node.
    #[prost(fixed64, tag = "2")]
    pub node: u64,
    /// How far its move has come.
    #[prost(enumeration = "ReplicaState", tag = "3")]
    pub state: i32,
    /// Whether it should have no vote. Only sequencers, and ranges that are
    /// [replicated on all members](crate::Rules::replicated_on_all_members), have learners.
    #[prost(bool, tag = "4")]
    pub is_learner: bool,
    /// Whether its data differs from that of a majority. It serves no client, and leaves.
    #[prost(bool, tag = "5")]
    pub is_corrupt: bool,
    /// Whether it has made no progress in joining for too long. Another node should take its place.
    #[prost(bool, tag = "6")]
    pub is_stalled: bool,
    /// Whether this replica of a sequencer is gaining or losing its vote. `is_learner` is its future role.
    #[prost(bool, tag = "7")]
    pub changes_role: bool,
    /// Whether its node does not start this replica, because the replica has crashed the node. The replica keeps its data and its vote, and
    /// serves no client.
    #[prost(bool, tag = "8")]
    pub is_quarantined: bool,
    /// How often an administrator has asked its node to start it after a quarantine.
    #[prost(uint32, tag = "9")]
    pub retries: u32,
}

/// How far a replica has joined or left its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum ReplicaState {
    /// The replica has the data, and should vote.
    Active = 0,
    /// The replica should receive the data, and then vote.
    Joining = 1,
    /// The range should remove the replica, as soon as it has enough other voters.
    Leaving = 2,
    /// The range has removed the replica. Its node should erase it.
    Removed = 3,
}

/// Why the replicas of a range change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum Reason {
    /// The replicas are not changing.
    None = 0,
    /// A node has been unreachable for too long.
    NodeDown = 1,
    /// A node leaves the cluster.
    NodeLeaves = 2,
    /// A node does not pass the constraints.
    Constraint = 3,
    /// The range has fewer replicas than its rules demand.
    TooFew = 4,
    /// The range has more replicas than its rules demand.
    TooMany = 5,
    /// Another node is in a better location.
    Locality = 6,
    /// The disk of a node is almost full.
    DiskSpace = 7,
    /// A node has more replicas than another one.
    Balance = 8,
    /// A replica has wrong data.
    Corruption = 9,
    /// A member was added or promoted.
    Members = 10,
    /// The previous move has made no progress.
    Stalled = 11,
    /// A node has more data than another one.
    Size = 12,
    /// A sequencer needs a replica on exactly the nodes of its data ranges, in addition to its voters.
    DataReplicas = 13,
    /// A node replicates more writes than another one.
    Load = 14,
    /// An operator has asked for it.
    Operator = 15,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "",
            Self::NodeDown => "node down",
            Self::NodeLeaves => "node leaves",
            Self::Constraint => "constraint",
            Self::TooFew => "too few replicas",
            Self::TooMany => "too many replicas",
            Self::Locality => "better location",
            Self::DiskSpace => "disk space",
            Self::Balance => "balance",
            Self::Corruption => "corrupt replica",
            Self::Members => "members changed",
            Self::Stalled => "move without progress",
            Self::Size => "balance of bytes",
            Self::DataReplicas => "follows the data ranges",
            Self::Load => "balance of load",
            Self::Operator => "operator",
        })
    }
}

impl Replica {
    /// Whether it waits for its data, or for its vote.
    #[must_use]
    pub fn is_joining(&self) -> bool {
        let is_promoted = self.is_wanted() && self.changes_role && !self.is_learner;
        is_promoted || self.state() == ReplicaState::Joining
    }

    /// Whether the range should have this replica.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        matches!(self.state(), ReplicaState::Active | ReplicaState::Joining)
    }
}

impl Placement {
    /// Whether this release knows its reason, and the state of each replica.
    #[must_use]
    pub fn has_known_values(&self) -> bool {
        Reason::is_valid(self.reason)
            && self.replicas.iter().all(|replica| ReplicaState::is_valid(replica.state))
    }

    /// The placement of a new range with replicas on these nodes. The first one should lead.
    ///
    /// # Panics
    /// If there are no nodes, or if one occurs twice.
    #[must_use]
    pub fn bootstrapped(nodes: &[u64]) -> Self {
        let (initial_members, leader) = (nodes.len() as u64, nodes[0]);
        let mut placement = Self { generation: 1, initial_members, leader, ..Self::default() };
        nodes.iter().for_each(|&node| placement.push(node, ReplicaState::Active));
        placement
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn push(&mut self, node: u64, state: ReplicaState) {
        assert!(self.on(node).is_none(), "a node has one replica of a range");
        let id = FIRST_REPLICA_ID + self.created;
        // broken ReusesReplicaId: let id = self.replicas.last().map_or(id, |last| last.id + 1);
        self.created += 1;
        self.replicas.push(Replica { id, node, state: state.into(), ..Replica::default() });
    }

    /// The ids of the replicas with which the range began.
    #[must_use]
    pub fn initial_member_ids(&self) -> std::ops::Range<u64> {
        FIRST_REPLICA_ID..FIRST_REPLICA_ID + self.initial_members
    }

    /// The replica on a node.
    #[must_use]
    pub fn on(&self, node: u64) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.node == node)
    }

    /// The replicas in this state.
    pub fn with(&self, state: ReplicaState) -> impl Iterator<Item = &Replica> + Clone {
        self.replicas.iter().filter(move |replica| replica.state() == state)
    }

    /// The replicas that the range should have.
    pub fn wanted(&self) -> impl Iterator<Item = &Replica> + Clone {
        self.replicas.iter().filter(|replica| replica.is_wanted())
    }

    /// The replicas that serve clients. Leaving replicas do so only if the others are no majority, because they stop
    /// receiving entries before the list says so.
    pub fn serving(&self) -> impl Iterator<Item = &Replica> {
        let (active, leaving) = (self.with(ReplicaState::Active), self.with(ReplicaState::Leaving));
        let leaving = leaving.filter(|one| !one.is_learner);
        let are_needed = active.clone().count() <= leaving.clone().count();
        let all = active.chain(leaving.filter(move |one| are_needed && !one.is_corrupt));
        all.filter(|one| !one.is_quarantined)
    }

    /// Whether the replica on a node is quarantined.
    #[must_use]
    pub fn is_quarantined_on(&self, node: u64) -> bool {
        self.on(node).is_some_and(|own| own.is_quarantined)
    }

    /// Whether a replica is quarantined that the range has not removed.
    #[must_use]
    pub fn has_quarantined(&self) -> bool {
        self.replicas.iter().any(|one| one.is_quarantined && one.state() != ReplicaState::Removed)
    }

    /// Records the quarantine of a replica. Returns whether that is new.
    pub fn mark_quarantined(&mut self, id: u64) -> bool {
        let replica = self.replicas.iter_mut().find(|one| one.id == id);
        replica.is_some_and(|replica| !std::mem::replace(&mut replica.is_quarantined, true))
    }

    /// Asks the nodes of all quarantined replicas to start them.
    pub fn retry(&mut self) {
        for replica in self.replicas.iter_mut().filter(|one| one.is_quarantined) {
            (replica.is_quarantined, replica.retries) = (false, replica.retries.saturating_add(1));
        }
    }

    /// Whether most replicas with data can be reached. This is an estimate, because the voters change during a move.
    /// Replicas on nodes that `nodes` lacks do not count: a recovery removes them. It may leave only joining ones.
    #[must_use]
    pub fn has_quorum(&self, nodes: &[Node]) -> bool {
        self.has_quorum_where(nodes, Node::is_up)
    }

    /// Like [`Placement::has_quorum`], but counts the nodes for which `counts` holds, whether they are up or not.
    #[must_use]
    pub fn has_quorum_where(&self, nodes: &[Node], counts: impl Fn(&Node) -> bool) -> bool {
        let with_data = self.with(ReplicaState::Active).chain(self.with(ReplicaState::Leaving));
        let voters = with_data.filter(|replica| replica.is_learner == replica.changes_role);
        let node_of = |replica: &Replica| nodes.iter().find(|node| node.id == replica.node);
        let are_lost = voters.clone().all(|replica| node_of(replica).is_none());
        let own = voters
            .chain(self.wanted().filter(|one| are_lost && one.is_joining()))
            .filter_map(node_of);
        let runs = |node: &&Node| counts(node) && !self.is_quarantined_on(node.id);
        2 * own.clone().filter(runs).count() > own.count()
    }

    /// Whether all nodes with the data were removed. `nodes` lacks the removed nodes.
    #[must_use]
    pub fn is_lost(&self, nodes: &[Node]) -> bool {
        let mut listed = self.replicas.iter().filter(|one| one.state() != ReplicaState::Removed);
        !listed.any(|replica| nodes.iter().any(|node| node.id == replica.node))
    }

    /// Marks the replicas on the remaining `nodes` as removed, after a recovery has found no data there. They would wait for the data for
    /// ever, so the range is lost. Does nothing if one of them is active: an active replica without data belongs to a range that has not
    /// begun yet.
    pub fn give_up(&mut self, nodes: &[Node]) {
        let remains = |replica: &Replica| nodes.iter().any(|node| node.id == replica.node);
        if !self.with(ReplicaState::Active).any(remains) {
            let remaining = self.replicas.iter_mut().filter(|replica| remains(replica));
            remaining.for_each(|replica| replica.set_state(ReplicaState::Removed));
        }
    }

    /// Whether a replica joins, leaves, or changes its role.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        self.replicas.iter().any(|one| {
            one.changes_role || matches!(one.state(), ReplicaState::Joining | ReplicaState::Leaving)
        })
    }

    /// Lets a replica join on a node, or keeps the one that is leaving there.
    pub(crate) fn add(&mut self, node: u64) {
        match self.replicas.iter_mut().find(|replica| replica.node == node) {
            Some(old) => {
                assert_eq!(old.state(), ReplicaState::Leaving, "the replica still has its data");
                // The range may have removed it already, so it must not serve clients yet.
                old.set_state(ReplicaState::Joining);
                (old.is_learner, old.is_stalled) = (false, false);
            }
            None => self.push(node, ReplicaState::Joining),
        }
    }

    /// Lets the replica on a node leave.
    pub(crate) fn remove(&mut self, node: u64) {
        let old = self.replicas.iter_mut().find(|replica| replica.node == node);
        old.filter(|old| old.is_wanted()).expect("it is wanted").set_state(ReplicaState::Leaving);
    }

    /// Skips all generations and replica ids that lost entries of the system range may have used.
    pub fn skip_lost_changes(&mut self) {
        const LOST_CHANGES_MAX: u64 = 10_000;
        self.generation += LOST_CHANGES_MAX;
        self.created += LOST_CHANGES_MAX;
    }

    /// Records that the members of the range are exactly the wanted replicas. Those with the ids in `behind` lack data.
    pub fn converge(&mut self, behind: &[u64]) {
        for replica in &mut self.replicas {
            replica.set_state(match replica.is_wanted() {
                true if behind.contains(&replica.id) => ReplicaState::Joining,
                true => ReplicaState::Active,
                false => ReplicaState::Removed,
            });
            (replica.is_stalled, replica.changes_role) = (false, false);
        }
        if !self.is_moving() {
            self.set_reason(Reason::None);
        }
    }

    /// Marks a replica as corrupt and leaving, and returns its node. Returns `None` and changes nothing if the replica is unknown, removed
    /// or already marked, or if the range has no other voter.
    pub fn mark_corrupt(&mut self, id: u64) -> Option<u64> {
        self.wanted().find(|other| other.id != id && !other.is_learner)?;
        let is_it = |one: &&mut Replica| one.id == id && one.state() != ReplicaState::Removed;
        let replica = self.replicas.iter_mut().find(is_it).filter(|one| !one.is_corrupt)?;
        replica.is_corrupt = true;
        replica.set_state(ReplicaState::Leaving);
        let node = replica.node;
        self.set_reason(Reason::Corruption);
        Some(node)
    }

    /// Asks the planner to cancel the move of a joining replica. Returns whether that is new.
    pub fn mark_stalled(&mut self, id: u64) -> bool {
        let is_it = |one: &&mut Replica| one.id == id && one.is_joining();
        let replica = self.replicas.iter_mut().find(is_it);
        replica.is_some_and(|replica| !std::mem::replace(&mut replica.is_stalled, true))
    }

    /// Gives each node that stays a replica with the role of its member, as etcd does. A new voter counts for the quorum
    /// before its node has started.
    pub fn replicate_on_all_members(&mut self, nodes: &[Node]) {
        let before = self.replicas.clone();
        let staying = || nodes.iter().filter(|node| node.duty != Duty::Leaving);
        for node in staying() {
            if self.on(node.id).is_none() {
                self.push(node.id, ReplicaState::Joining);
            }
        }
        for replica in self.replicas.iter_mut().filter(|replica| replica.is_wanted()) {
            match staying().find(|node| node.id == replica.node) {
                None => replica.set_state(ReplicaState::Leaving),
                Some(node) if node.is_learner == replica.is_learner => {}
                Some(node) => {
                    replica.is_learner = node.is_learner;
                    replica.set_state(ReplicaState::Joining);
                }
            }
        }
        if self.replicas != before {
            self.set_reason(Reason::Members);
        }
    }

    /// Prepares a placement that was replicated on all members for ordinary rules, which know no learners.
    pub fn stop_replicating_on_all_members(&mut self) {
        for learner in self.replicas.iter_mut().filter(|one| one.is_learner && one.is_wanted()) {
            learner.set_state(ReplicaState::Leaving);
        }
    }
}
