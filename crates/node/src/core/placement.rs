//! Gives each keyspace a replica on every member, as members are added and removed.
//!
//! The leader of each range compares its replicas with the members, and changes one replica at a time (Raft thesis §4.1):
//!
//! 1. It removes the learners, and the unreachable voters, of members that leave.
//! 2. It adds a learner for each new member that it can reach.
//! 3. It promotes a learner that has caught up, if its member is a voter.
//! 4. It removes the other voters of members that leave. If this is its own replica, it transfers the leadership.
//!
//! The leader of the system range observes its own replicas of all ranges. When none of them includes a leaving member,
//! this member is *drained*, and the leader removes it from the cluster (see [`etcd::Removal`]).
//!
//! INVARIANT: After each change, the voters that the leader can reach are a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use etcd::{Caller, Command, MemberRole, Removal, Request};
use mvcc::engine::Engine;
use proto::etcdserverpb::MemberRemoveRequest;
use raft::{MembershipChange, MembershipStep, Payload, PeerFlow, Raft, ReplicaId};
use store::{NodeId, RangeId, Replica};

use super::group::{Shared, Turn};
use super::jobs::RANGES_AT_ONCE;
use super::ranges::state_error;
use super::replicas::node_of;
use super::{Core, Fatal, Origin};

/// The maximum number of ranges whose replicas this member changes at the same time. Each of them sends heartbeats until
/// its new replica has a snapshot.
const CHANGES_AT_ONCE: usize = 64;

/// A learner has caught up if it lacks at most this many committed entries.
const LAG_ENTRIES_MAX: u64 = 100;

/// The client that has asked for a removal can complete it within this time after the member is drained. Otherwise it would
/// often receive the error that the member does not exist.
const CLIENT_FIRST: Duration = Duration::from_secs(1);

/// What this member knows about the others.
#[derive(Default)]
pub(super) struct Members {
    roles: BTreeMap<NodeId, MemberRole>,
    /// Includes this member.
    reachable: BTreeSet<NodeId>,
    /// The leaving members that have no replica of a keyspace. Only the leader of the system range knows them.
    drained: BTreeSet<NodeId>,
}

/// See the module.
#[derive(Default)]
pub(super) struct Placement {
    /// The ranges that this member leads, and whose replicas may have to change.
    pub(super) unsettled: BTreeSet<RangeId>,
    /// Whether the last turn has left some of them unchecked only because they were too many.
    pub(super) has_more: bool,
    drains: BTreeMap<NodeId, Drain>,
}

/// The progress of a removal.
#[derive(Clone, Copy)]
enum Drain {
    /// The ranges before this one have no replica on the member.
    At(RangeId),
    /// The member is drained. At this time the leader itself asks for its removal.
    Complete(Duration),
}

/// What the leader of a range does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Nothing, until a member changes its role or can be reached again.
    Settled,
    /// Waits until a learner has caught up.
    Wait,
    Change(MembershipStep),
    TransferLeadership,
}

impl Members {
    pub(super) fn is_leaving(&self, node: NodeId) -> bool {
        matches!(self.roles.get(&node), Some(MemberRole::Leaving | MemberRole::Removed))
    }

    /// Whether a quorum of a range's voters can be reached. A blank replica knows none.
    fn reach_quorum(&self, replica: &Replica) -> bool {
        let voters = &replica.raft().membership().voters;
        let reachable = voters.iter().filter(|&&id| self.reachable.contains(&node_of(replica, id)));
        reachable.count() > voters.len() / 2
    }

    /// See the module. A replica on an unknown member remains, because this member may lag behind.
    fn next_step(&self, replica: &Replica) -> Step {
        let (raft, membership) = (replica.raft(), replica.raft().membership());
        let is_reachable = |id: &ReplicaId| self.reachable.contains(&node_of(replica, *id));
        let is_leaving = |id: &&ReplicaId| self.is_leaving(node_of(replica, **id));
        let keeps_quorum = |id: &&ReplicaId| {
            let others = membership.voters.iter().filter(|other| other != id);
            2 * others.filter(|other| is_reachable(other)).count() >= membership.voters.len()
        };
        let mut removable = membership.voters.iter().filter(is_leaving).filter(keeps_quorum);
        let lost = removable.clone().find(|id| !is_reachable(id));
        if let Some(&id) = membership.learners.iter().find(is_leaving).or(lost) {
            return Step::Change(MembershipStep::Remove(id));
        }
        let has_replica = |node| replica.on(node).any(|id| membership.contains(id));
        let is_new = |node: &&NodeId| !self.is_leaving(**node) && !has_replica(**node);
        if let Some(id) = self.reachable.iter().find(is_new).and_then(|node| ReplicaId::new(node.0))
        {
            return Step::Change(MembershipStep::AddLearner(id));
        }
        let is_voter = |id| self.roles.get(&node_of(replica, id)) == Some(&MemberRole::Voter);
        let learners = membership.learners.iter().copied();
        let mut joining = learners.filter(|id| is_voter(*id) && is_reachable(id)).peekable();
        if joining.peek().is_some() {
            let ready = joining.find(|&id| has_caught_up(raft, id));
            return ready.map_or(Step::Wait, |id| Step::Change(MembershipStep::AddVoter(id)));
        }
        match removable.next() {
            Some(&id) if id == raft.id() => Step::TransferLeadership,
            Some(&id) => Step::Change(MembershipStep::Remove(id)),
            None => Step::Settled,
        }
    }
}

fn has_caught_up(leader: &Raft, id: ReplicaId) -> bool {
    leader.peers().find(|peer| peer.id == id).is_some_and(|peer| {
        let lag = leader.committed().0.saturating_sub(peer.matched.0);
        peer.flow == PeerFlow::Replicate && peer.matched.0 > 0 && lag <= LAG_ENTRIES_MAX
    })
}

impl<E: Engine> Core<E> {
    /// Reads the roles of the members, because they may have changed.
    pub(super) fn observe_roles(&mut self) -> Result<(), Fatal> {
        let roles = etcd::member_roles(&self.machine().view()).map_err(state_error)?;
        let roles = roles.into_iter().map(|(id, role)| (NodeId(id), role)).collect();
        if roles != self.shared.members.roles {
            self.shared.members.roles = roles;
            self.placement.unsettled.clone_from(&self.ranges.led);
        }
        self.observe_reachable();
        Ok(())
    }

    /// Determines which members can be reached. The core calls this regularly.
    pub(super) fn observe_reachable(&mut self) {
        let shared = &self.shared;
        let is_heard = |node| shared.heard_since.contains_key(&node) && !shared.store.is_gone(node);
        let current = shared.members.roles.iter().filter(|(_, role)| **role != MemberRole::Removed);
        let nodes = current.map(|(&node, _)| node);
        let reachable =
            nodes.filter(|&node| node == shared.config.node || is_heard(node)).collect();
        if reachable != shared.members.reachable {
            self.shared.members.reachable = reachable;
            self.placement.unsettled.clone_from(&self.ranges.led);
        }
    }

    /// Takes the next steps. The core calls this once in each turn.
    pub(super) fn place_replicas(&mut self, now: Duration) -> Result<(), Fatal> {
        let mut changing = Vec::new();
        let mut checked = 0;
        while changing.len() < CHANGES_AT_ONCE
            && checked < RANGES_AT_ONCE
            && let Some(range) = self.placement.unsettled.pop_first()
        {
            checked += 1;
            let replica = self.shared.store.replica(range).filter(|own| own.raft().is_leader());
            let replica = replica.filter(|_| range != self.shared.config.system_range);
            let step = replica.map_or(Step::Settled, |own| self.shared.members.next_step(own));
            if step != Step::Settled {
                changing.push(range);
                self.take_step(now, range, step)?;
            }
        }
        self.placement.has_more = checked == RANGES_AT_ONCE;
        self.placement.unsettled.extend(changing);
        self.drain(now)
    }

    fn take_step(&mut self, now: Duration, range: RangeId, step: Step) -> Result<(), Fatal> {
        if step == Step::Wait {
            return Ok(());
        }
        self.wake(now, range)?;
        self.touched.insert(range);
        let members_at = self.machine().applied().index;
        let Some(mut turn) = self.turn(range).filter(|turn| turn.group.may_propose()) else {
            return Ok(());
        };
        match step {
            Step::Change(change) => turn.change_replica(now, change, members_at),
            _ => turn.hand_over_to_staying_voter(now),
        }
    }

    /// On the leader of the system range, completes the removal of drained members.
    fn drain(&mut self, now: Duration) -> Result<(), Fatal> {
        let (system, leads) = (self.shared.config.system_range, self.system_group().serving);
        let Members { roles, drained, .. } = &mut self.shared.members;
        let leaves = |node: &NodeId| leads && roles.get(node) == Some(&MemberRole::Leaving);
        drained.retain(leaves);
        let leaving: Vec<NodeId> = roles.keys().copied().filter(leaves).collect();
        let before = std::mem::take(&mut self.placement.drains);
        for node in leaving {
            let drain = match before.get(&node).copied().unwrap_or(Drain::At(system)) {
                Drain::At(from) => self.continue_drain(now, node, from),
                Drain::Complete(at) if now < at => Drain::Complete(at),
                Drain::Complete(_) => {
                    let request = Request::MemberRemove(MemberRemoveRequest { id: node.0 });
                    let command = Command { caller: Caller::Member, request };
                    self.request(now, system, Origin::None, command)?;
                    Drain::Complete(now + self.shared.config.request_timeout)
                }
            };
            self.placement.drains.insert(node, drain);
        }
        Ok(())
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn continue_drain(&mut self, now: Duration, node: NodeId, from: RangeId) -> Drain {
        let system = self.shared.config.system_range;
        if node == self.shared.config.node {
            // Removed replicas are no longer up to date. The request for the removal transfers the leadership.
            return Drain::Complete(now);
        }
        let may_include = |own: &Replica| {
            let membership = own.raft().membership();
            membership.voters.is_empty() || own.on(node).any(|id| membership.contains(id))
        };
        let ranges = self.shared.store.replicas_from(from);
        let next = ranges.filter(|&(range, _)| range != system).find(|(_, own)| may_include(own));
        // broken RemovesMemberWithReplicas: let next = None;
        if let Some((range, _)) = next {
            return Drain::At(range);
        }
        self.shared.members.drained.insert(node);
        self.touched.insert(system);
        self.turn(system).expect("the system range is awake").route_waiting(now);
        Drain::Complete(now + CLIENT_FIRST)
    }
}

impl<E: Engine> Turn<'_, E> {
    fn change_replica(
        &mut self,
        now: Duration,
        step: MembershipStep,
        members_at: u64,
    ) -> Result<(), Fatal> {
        if self.change_waits(now) {
            return Ok(());
        }
        if let Some(context) =
            self.group.machine.change_replicas(members_at).map_err(state_error)?
        {
            let change = MembershipChange { steps: vec![step], context, ..Default::default() };
            self.propose(now, vec![Payload::membership(change)], None);
        }
        Ok(())
    }

    fn hand_over_to_staying_voter(&mut self, now: Duration) -> Result<(), Fatal> {
        let stays = |&id: &ReplicaId| !self.shared.members.is_leaving(self.node_of(id));
        let Some(to) = self.successor().filter(stays) else { return Ok(()) };
        self.group.transfers.push((Origin::None, to));
        Ok(self.raft_mut().step(now, raft::Input::TransferLeadership { to })?)
    }

    /// Whether a command that removes the member `id` must wait until this member is drained.
    pub(super) fn removal_waits(
        &mut self,
        now: Duration,
        command: &Command,
        id: u64,
    ) -> Result<bool, etcd::Error> {
        let is_drained = self.shared.members.drained.contains(&NodeId(id));
        let Shared { store, members, config, .. } = &*self.shared;
        let have_quorums = || {
            let mut others = store.replicas().filter(|&(range, _)| range != config.system_range);
            others.all(|(_, replica)| members.reach_quorum(replica))
        };
        let removal = self.group.machine.begin_removal(command, id, is_drained, have_quorums)?;
        if let Removal::Begins(write_batch) = &removal {
            let member = format_args!("{id:x}");
            tracing::info!(member, "a member leaves: removing its replicas from all keyspaces");
            self.propose(now, vec![Payload::Data(write_batch.clone())], None);
        }
        Ok(removal != Removal::Ready)
    }
}
