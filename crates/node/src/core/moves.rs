//! Adapts the replicas and the leader of each range to its placement.
//!
//! The leader of the range takes these steps for a move (Raft thesis §4.2.1 and §4.3):
//!
//! 1. It adds the new replica as a learner, and sends it a snapshot.
//! 2. When the learner has caught up, it exchanges the two replicas through a joint configuration. The old one becomes a
//!    learner. If the old one is the leader, it transfers its leadership first.
//! 3. It removes that learner. A quorum must know of step 2 to commit this, so no election needs the old vote any more.
//! 4. It reports to the system range that the range has *settled*. Only then does the old node erase its replica.
//!
//! INVARIANT: The range removes a voter only if it keeps as many as the placement wants, and if the leader can reach a
//! quorum of them.
//!
//! INVARIANT: The range stores the generation of the placement before its leader reports it. Later leaders refuse to act
//! on older placements, which may still want the erased replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use etcd::{Caller, Command, PlacementChange, PlacementChanges, PlacementStep, Request};
use mvcc::engine::Engine;
use placement::Placement;
use raft::{MembershipChange, MembershipStep, Payload, PeerFlow, Raft, ReplicaId};
use store::{RangeId, Replica};

use super::group::Turn;
use super::jobs::RANGES_AT_ONCE;
use super::nodes::Nodes;
use super::ranges::state_error;
use super::replicas::node_of;
use super::{Core, Fatal, Origin};

/// How often a leader checks its unsettled ranges in each heartbeat interval.
const CHECKS_PER_HEARTBEAT: u32 = 10;

/// The maximum number of transfers that begin with one check.
const TRANSFERS_AT_ONCE: usize = 16;

/// The number of election timeouts between two transfers of one range. A failed transfer blocks its writes for a while.
const TRANSFER_PAUSE_TIMEOUTS: u32 = 3;

/// The maximum number of reports in one request.
const REPORTS_AT_ONCE: usize = 1024;

/// A replica has caught up if it lacks at most this many committed entries.
const LAG_ENTRIES_MAX: u64 = 100;

/// See the module.
#[derive(Default)]
pub(super) struct Moves {
    /// The ranges that this member leads, and that may differ from their placements.
    pub(super) unsettled: BTreeSet<RangeId>,
    /// The next check begins at this time, and with this range.
    next_check: (Duration, Option<RangeId>),
    /// The ranges that must not begin another transfer before a time.
    transferred: BTreeMap<RangeId, Duration>,
    /// Reports that the system range has not applied yet, each with the time at which to send it.
    reports: BTreeMap<RangeId, (Duration, PlacementChange)>,
}

impl Moves {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        (!self.unsettled.is_empty() || !self.reports.is_empty()).then_some(self.next_check.0)
    }

    /// Sends a report again and again, until the placement changes.
    pub(super) fn report(&mut self, range: RangeId, generation: u64, step: PlacementStep) {
        let change = PlacementChange { range: range.0, generation, step: Some(step) };
        self.reports.entry(range).or_insert((Duration::ZERO, change));
    }

    /// The placement of a range has changed, so a report would have no effect.
    pub(super) fn placement_changed(&mut self, range: RangeId) {
        self.reports.remove(&range);
    }
}

/// What the leader of a range does next.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// Nothing, until the placement or a node changes.
    Rest,
    /// Waits for a replica or for a commit.
    Wait,
    Change(Vec<MembershipStep>),
    Report,
    Transfer(ReplicaId),
}

/// The leader of a range, and what it compares its replicas with.
struct Leader<'a> {
    replica: &'a Replica,
    placement: &'a Placement,
    wanted: BTreeSet<ReplicaId>,
    nodes: &'a Nodes,
}

impl Leader<'_> {
    fn is_up(&self, id: ReplicaId) -> bool {
        self.nodes.is_up(node_of(self.replica, id))
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn next_step(&self) -> Step {
        let (raft, membership) = (self.replica.raft(), self.replica.raft().membership());
        if membership.is_joint() || raft.transfer_target().is_some() {
            return Step::Wait;
        }
        let transfer = self.transfer();
        let must_leave = !self.wanted.contains(&raft.id());
        if must_leave && matches!(transfer, Step::Transfer(_)) {
            return transfer;
        }
        let unwanted = membership.learners.difference(&self.wanted).copied();
        let missing = self.wanted.iter().copied().filter(|&id| !membership.contains(id));
        let added = missing.filter(|&id| self.is_up(id)).map(MembershipStep::AddLearner);
        let steps: Vec<_> = unwanted.map(MembershipStep::Remove).chain(added).collect();
        if !steps.is_empty() {
            return Step::Change(steps);
        }
        let mut joining = membership.learners.iter().copied().filter(|&id| self.is_up(id));
        let is_joining = joining.clone().next().is_some();
        let new = joining.find(|&id| has_caught_up(raft, id));
        let is_surplus = membership.voters.len() > self.wanted.len();
        // broken RemovesVoterFirst: let is_surplus = true;
        let old = self.removable(new).filter(|_| new.is_some() || is_surplus);
        let promoted = new.map(MembershipStep::AddVoter);
        let steps: Vec<_> =
            promoted.into_iter().chain(old.map(MembershipStep::AddLearner)).collect();
        let is_settled = membership.voters == self.wanted;
        // broken ReportsMoveTooEarly: let is_settled = true;
        if is_settled && self.placement.is_moving() {
            Step::Report
        } else if !steps.is_empty() {
            Step::Change(steps)
        } else if is_joining {
            Step::Wait
        } else {
            transfer
        }
    }

    /// An unwanted voter without which the leader still reaches a quorum, if `new` votes. Unreachable ones go first.
    fn removable(&self, new: Option<ReplicaId>) -> Option<ReplicaId> {
        let raft = self.replica.raft();
        let keeps_quorum = |old: &ReplicaId| {
            let voters = raft.membership().voters.iter().copied().filter(|id| id != old).chain(new);
            2 * voters.clone().filter(|&id| self.is_up(id)).count() > voters.count()
        };
        let unwanted = raft.membership().voters.difference(&self.wanted).copied();
        unwanted.filter(|&id| id != raft.id()).filter(keeps_quorum).min_by_key(|&id| self.is_up(id))
    }

    /// The transfer to the node that the placement names. A leader that must leave accepts any other one, too.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn transfer(&self) -> Step {
        let raft = self.replica.raft();
        let is_named = |id: &ReplicaId| node_of(self.replica, *id).0 == self.placement.leader;
        let voters = raft.membership().voters.intersection(&self.wanted).copied();
        let others = voters.filter(|&id| id != raft.id());
        let suitable = others.filter(|id| is_named(id) || !self.wanted.contains(&raft.id()));
        let willing =
            suitable.filter(|&id| self.nodes.accepts_leadership(node_of(self.replica, id)));
        let best = willing.max_by_key(|id| (has_caught_up(raft, *id), is_named(id)));
        let Some(best) = best else { return Step::Rest };
        let is_ready = has_caught_up(raft, best);
        // broken TransfersToLaggingReplica: let is_ready = true;
        if is_ready { Step::Transfer(best) } else { Step::Wait }
    }
}

fn has_caught_up(leader: &Raft, id: ReplicaId) -> bool {
    leader.peers().find(|peer| peer.id == id).is_some_and(|peer| {
        let lag = leader.committed().0.saturating_sub(peer.matched.0);
        peer.flow == PeerFlow::Replicate && peer.matched.0 > 0 && lag <= LAG_ENTRIES_MAX
    })
}

impl<E: Engine> Core<E> {
    /// Takes the next steps, if a check is due.
    pub(super) fn move_replicas(&mut self, now: Duration) -> Result<(), Fatal> {
        if self.moves.next_deadline().is_none_or(|at| now < at) {
            return Ok(());
        }
        self.moves.transferred.retain(|_, until| now < *until);
        let from = self.moves.next_check.1.unwrap_or(RangeId::FIRST);
        let ranges: Vec<_> =
            self.moves.unsettled.range(from..).take(RANGES_AT_ONCE).copied().collect();
        let pause = self.shared.config.replica.heartbeat_interval / CHECKS_PER_HEARTBEAT;
        self.moves.next_check = (now + pause, ranges.get(RANGES_AT_ONCE - 1).copied());
        let transfers_max = self.moves.transferred.len() + TRANSFERS_AT_ONCE;
        for range in ranges {
            if self.moves.transferred.len() >= transfers_max {
                self.moves.next_check.1 = Some(range);
                break;
            }
            let may_transfer = !self.moves.transferred.contains_key(&range);
            if self.take_step(now, range, may_transfer)? {
                self.moves.unsettled.remove(&range);
            }
        }
        self.send_reports(now);
        Ok(())
    }

    /// Returns whether the range needs no further check.
    fn take_step(
        &mut self,
        now: Duration,
        range: RangeId,
        may_transfer: bool,
    ) -> Result<bool, Fatal> {
        let replica = self.shared.store.replica(range).filter(|own| own.raft().is_leader());
        let Some((replica, keyspace)) = replica.zip(self.keyspace(range)?) else { return Ok(true) };
        let placement = &keyspace.placement;
        let wanted = placement.wanted().filter_map(|one| ReplicaId::new(one.id)).collect();
        match (Leader { replica, placement, wanted, nodes: &self.shared.nodes }).next_step() {
            Step::Rest => return Ok(true),
            Step::Transfer(to) if may_transfer => self.transfer(now, range, to)?,
            Step::Wait | Step::Transfer(_) => self.touched.insert(range),
            Step::Change(steps) => self.change_replicas(now, range, placement.generation, steps)?,
            Step::Report => return self.report_settled(now, range, placement.generation),
        }
        Ok(false)
    }

    fn report_settled(
        &mut self,
        now: Duration,
        range: RangeId,
        generation: u64,
    ) -> Result<bool, Fatal> {
        self.wake(now, range)?;
        let Some(machine) = self.machine_of(range) else { return Ok(true) };
        if etcd::known_generation(&machine.view()).map_err(state_error)? < generation {
            return self.change_replicas(now, range, generation, Vec::new()).map(|()| false);
        }
        self.moves.report(range, generation, PlacementStep::Settled(true));
        Ok(true)
    }

    fn change_replicas(
        &mut self,
        now: Duration,
        range: RangeId,
        generation: u64,
        steps: Vec<MembershipStep>,
    ) -> Result<(), Fatal> {
        self.wake(now, range)?;
        self.touched.insert(range);
        self.turn(range).map_or(Ok(()), |mut turn| turn.change_replicas(now, generation, steps))
    }

    /// Begins a transfer. A sleeping range need not wake for it.
    fn transfer(&mut self, now: Duration, range: RangeId, to: ReplicaId) -> Result<(), Fatal> {
        let pause = TRANSFER_PAUSE_TIMEOUTS * self.shared.config.replica.election_timeout;
        self.touched.insert(range);
        match self.groups.get_mut(range) {
            Some(group) if group.may_propose() => group.transfer_soon(to),
            Some(_) => return Ok(()),
            None => self.raft_input(range, now, raft::Input::TransferLeadership { to })?,
        }
        self.moves.transferred.insert(range, now + pause);
        Ok(())
    }

    fn send_reports(&mut self, now: Duration) {
        let again = now + self.shared.config.replica.election_timeout;
        let due = self.moves.reports.values_mut().filter(|(at, _)| *at <= now);
        let send = |(at, change): &mut (Duration, PlacementChange)| {
            *at = again;
            change.clone()
        };
        let changes = due.take(REPORTS_AT_ONCE).map(send).collect();
        self.change_placements(now, changes);
    }

    /// Sends changes to the leader of the system range. They may be lost.
    pub(super) fn change_placements(&mut self, now: Duration, changes: Vec<PlacementChange>) {
        if !changes.is_empty() {
            self.ask_system(now, Request::Placement(PlacementChanges { changes }));
        }
    }

    /// Makes a request as the member itself, and ignores the response.
    pub(super) fn ask_system(&mut self, now: Duration, request: Request) {
        let system = self.shared.config.system_range;
        self.touched.insert(system);
        let mut turn = self.turn(system).expect("the system range is awake");
        turn.request(now, Origin::None, Command { caller: Caller::Member, request });
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Proposes the steps together with the generation on which they are based. There may be no steps.
    fn change_replicas(
        &mut self,
        now: Duration,
        generation: u64,
        steps: Vec<MembershipStep>,
    ) -> Result<(), Fatal> {
        let is_possible =
            self.raft_mut().membership_change_possible_at(now).is_some_and(|at| at <= now);
        if !is_possible || !self.group.may_propose() {
            return Ok(());
        }
        if let Some(context) =
            self.group.machine.change_replicas(generation).map_err(state_error)?
        {
            let change = MembershipChange { steps, context, ..MembershipChange::default() };
            self.propose(now, vec![Payload::membership(change)], None);
        }
        Ok(())
    }
}
