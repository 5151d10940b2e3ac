//! Adapts the replicas and the leader of each range to its placement.
//!
//! The leader of the range takes these steps for a move (Raft thesis §4.2.1 and §4.3):
//!
//! 1. It adds the new replica as a learner, and sends it a snapshot.
//! 2. When the learner has caught up, it exchanges the two replicas through a joint configuration. The old one becomes a
//!    learner. If the old one is the leader, it transfers its leadership first.
//! 3. It removes that learner. A quorum must know of step 2 to commit this, so no election needs the old vote any more.
//! 4. It reports to the system range that the range has *converged*. Only then does the old node erase its replica.
//!
//! INVARIANT: The range removes a voter only if it keeps as many as the placement wants, and if the leader can reach a
//! quorum of them.
//!
//! INVARIANT: A data replica receives its vote only when its node has the sequencer, without which it could not serve as leader.
//!
//! INVARIANT: The range stores the generation of the placement before its leader reports it. Later leaders refuse to act
//! on older placements, which may still want the erased replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catalog::{Placed, RangeChange, RangeStep};
use multiraft::{RangeId, Replica};
use placement::{Placement, ReplicaState};
use raft::{MembershipStep, PeerFlow, Raft, ReplicaId};

use crate::disk::backlog::RANGES_AT_ONCE;
use crate::range::replicas::node_of;
use control::Nodes;

/// How often a leader checks its unconverged ranges in each heartbeat interval.
const CHECKS_PER_HEARTBEAT: u32 = 10;

/// The maximum number of transfers that begin with one check.
const TRANSFERS_AT_ONCE: usize = 16;

/// The number of election timeouts between two transfers of one range. A failed transfer blocks its writes for a while.
const TRANSFER_PAUSE_TIMEOUTS: u32 = 3;

/// The maximum number of reports in one request.
const REPORTS_AT_ONCE: usize = 1024;

/// A replica has caught up if it lacks at most this many committed entries.
const LAG_ENTRIES_MAX: u64 = 100;

/// The ranges that need a check, and the reports for the catalog.
#[derive(Default)]
pub(crate) struct Moves {
    /// The ranges that this member leads, and that may differ from their placements.
    pub(crate) unconverged: BTreeSet<RangeId>,
    /// Those of them that this member has led when its clock jumped.
    pub(crate) after_clock_jump: BTreeSet<RangeId>,
    pub(crate) stalls: super::stalls::Stalls,
    /// The moves that were slow at the last check.
    pub(crate) stalled: Vec<control::Problem>,
    /// The next check begins at this time, and with this range.
    next_check: (Duration, Option<RangeId>),
    /// The ranges that must not begin another transfer before a time.
    transferred: BTreeMap<RangeId, Duration>,
    /// The number of transfers that the current check may still begin.
    transfers_left: usize,
    /// Reports that the system range has not applied yet, each with the time at which to send it. A range can have one
    /// on its placement, and one on a split or a merge.
    reports: BTreeMap<(RangeId, bool), (Duration, RangeChange)>,
}

impl Moves {
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        (!self.unconverged.is_empty() || !self.reports.is_empty()).then_some(self.next_check.0)
    }

    /// The ranges to check now, or `None` if no check is due.
    pub(crate) fn begin_check(
        &mut self,
        now: Duration,
        heartbeat_interval: Duration,
    ) -> Option<Vec<RangeId>> {
        self.next_deadline().filter(|&at| at <= now)?;
        self.transferred.retain(|_, until| now < *until);
        self.transfers_left = TRANSFERS_AT_ONCE;
        let from = self.next_check.1.unwrap_or(RangeId::FIRST);
        let ranges: Vec<_> = self.unconverged.range(from..).take(RANGES_AT_ONCE).copied().collect();
        self.next_check = (
            now + heartbeat_interval / CHECKS_PER_HEARTBEAT,
            ranges.get(RANGES_AT_ONCE - 1).copied(),
        );
        Some(ranges)
    }

    /// Whether the check has begun enough transfers. The next one then continues with this range.
    pub(crate) fn ends_before(&mut self, range: RangeId) -> bool {
        if self.transfers_left == 0 {
            self.next_check.1 = Some(range);
        }
        self.transfers_left == 0
    }

    pub(crate) fn may_transfer(&self, range: RangeId) -> bool {
        !self.transferred.contains_key(&range)
    }

    pub(crate) fn transfer_begins(
        &mut self,
        now: Duration,
        range: RangeId,
        election_timeout: Duration,
    ) {
        self.transfers_left -= 1;
        self.transferred.insert(range, now + TRANSFER_PAUSE_TIMEOUTS * election_timeout);
    }

    /// The reports to send now. They are due again after the pause.
    pub(crate) fn due_reports(&mut self, now: Duration, pause: Duration) -> Vec<RangeChange> {
        let send = |(at, change): &mut (Duration, RangeChange)| {
            *at = now + pause;
            change.clone()
        };
        self.reports
            .values_mut()
            .filter(|(at, _)| *at <= now)
            .take(REPORTS_AT_ONCE)
            .map(send)
            .collect()
    }

    /// Decides what the leader of a range does next. A corruption check has found the `corrupt` replicas. A data range
    /// comes with the placement of its `sequencer`.
    pub(crate) fn next_step(
        &mut self,
        replica: &Replica,
        placed: &Placed,
        sequencer: Option<&Placement>,
        corrupt: &[u64],
        nodes: &Nodes,
    ) -> MoveStep {
        let placement = &placed.range.placement;
        let replicated_on_all_members = placed.keyspace.rules.replicated_on_all_members;
        let with_role = |is_learner| {
            let replicas = placement
                .wanted()
                .filter(|one| one.is_learner == is_learner && !corrupt.contains(&one.id));
            replicas.filter_map(|one| ReplicaId::new(one.id)).collect()
        };
        let leader = Leader {
            replica,
            placement,
            sequencer,
            wanted: with_role(false),
            learners: with_role(true),
            replicated_on_all_members,
            needs_clock: placed.has_commit_wait(),
            nodes,
        };
        let is_unknown =
            |one: &&placement::Replica| !one.is_corrupt && one.state() != ReplicaState::Removed;
        let Some(found) =
            placement.replicas.iter().filter(is_unknown).find(|one| corrupt.contains(&one.id))
        else {
            return leader.leave_if_corrupt().unwrap_or_else(|| leader.next_step());
        };
        self.report(placed.range.id(), placement.generation, RangeStep::Corrupt(found.id));
        // A corrupt leader does not wait for the catalog.
        leader.transfer()
    }

    /// Queues a report for the catalog. It is resent until the placement changes.
    pub(crate) fn report(&mut self, range: RangeId, generation: u64, step: RangeStep) {
        let key = (range, matches!(step, RangeStep::SplitOrMerge(_) | RangeStep::Bumped(_)));
        let change = RangeChange { range: range.0, generation, step: Some(step) };
        if self.reports.get(&key).is_none_or(|(_, before)| *before != change) {
            self.reports.insert(key, (Duration::ZERO, change));
        }
    }

    /// The placement of a range has changed, so a report would have no effect.
    pub(crate) fn placement_changed(&mut self, range: RangeId) {
        self.reports.remove(&(range, false));
        self.reports.remove(&(range, true));
    }
}

/// What the leader of a range does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MoveStep {
    /// Nothing, until the placement or a node changes.
    Rest,
    /// Waits for a replica or for a commit.
    Wait,
    Change(Vec<MembershipStep>),
    /// Reports that the range has converged, and which joining replicas lack data.
    Report(Vec<u64>),
    Transfer(ReplicaId),
}

/// The leader of a range, and what it compares its replicas with.
struct Leader<'a> {
    replica: &'a Replica,
    placement: &'a Placement,
    sequencer: Option<&'a Placement>,
    /// The replicas that should vote.
    wanted: BTreeSet<ReplicaId>,
    /// The replicas that should remain learners.
    learners: BTreeSet<ReplicaId>,
    /// Whether a new voter counts for the quorum before it has the data, as a new member of etcd does.
    replicated_on_all_members: bool,
    /// Whether the leader needs a clock for commit-wait.
    needs_clock: bool,
    nodes: &'a Nodes,
}

impl Leader<'_> {
    fn has_sequencer(&self, id: ReplicaId) -> bool {
        self.sequencer.is_none_or(|sequencer| sequencer.is_active_on(node_of(self.replica, id).0))
    }

    fn is_up(&self, id: ReplicaId) -> bool {
        self.nodes.is_up(node_of(self.replica, id)) && !self.is_quarantined(id)
    }

    fn lacks_clock(&self, id: ReplicaId) -> bool {
        self.needs_clock && !self.nodes.has_clock(node_of(self.replica, id))
    }

    fn is_quarantined(&self, id: ReplicaId) -> bool {
        self.placement.is_quarantined_on(node_of(self.replica, id).0)
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn next_step(&self) -> MoveStep {
        let raft = self.replica.raft();
        let membership = self.replica.raft().membership();
        if membership.is_joint() || raft.transfer_target().is_some() {
            return MoveStep::Wait;
        }
        let transfer = self.transfer();
        let must_leave = !self.wanted.contains(&raft.id());
        if must_leave && matches!(transfer, MoveStep::Transfer(_)) {
            return transfer;
        }
        let stays = |id: &ReplicaId| self.wanted.contains(id) || self.learners.contains(id);
        let unwanted = membership.learners.iter().copied().filter(|id| !stays(id));
        let missing =
            self.wanted.union(&self.learners).copied().filter(|&id| !membership.contains(id));
        let (voters, learners): (Vec<_>, Vec<_>) = missing.partition(|&id| self.votes_at_once(id));
        let may_be_up = |&id: &ReplicaId| self.is_up(id) || !self.nodes.send_heartbeats;
        let added = learners.into_iter().filter(may_be_up).map(MembershipStep::AddLearner);
        let steps: Vec<_> = unwanted.map(MembershipStep::Remove).chain(added).collect();
        if !steps.is_empty() {
            return MoveStep::Change(steps);
        }
        let mut joining =
            membership.learners.intersection(&self.wanted).copied().filter(|&id| self.is_up(id));
        let is_joining = joining.clone().next().is_some();
        let new = joining.find(|&id| has_caught_up(raft, id) && self.has_sequencer(id));
        let is_surplus =
            membership.voters.len() > self.wanted.len() || self.replicated_on_all_members;
        // broken RemovesVoterFirst: let is_surplus = true;
        let old = if new.is_some() || is_surplus { self.removable(new) } else { None };
        let promoted = new.map(MembershipStep::AddVoter);
        let steps: Vec<_> =
            promoted.into_iter().chain(old.map(MembershipStep::AddLearner)).collect();
        let is_converged = membership.voters == self.wanted;
        // broken ReportsMoveTooEarly: let is_converged = true;
        let with = |state| self.placement.with(state).filter_map(|one| ReplicaId::new(one.id));
        let is_behind = |&id: &ReplicaId| {
            (self.replicated_on_all_members || self.learners.contains(&id))
                && id != raft.id()
                && !has_caught_up(raft, id)
        };
        let (behind, ready): (Vec<_>, Vec<_>) = with(ReplicaState::Joining).partition(is_behind);
        let changes_roles = self.placement.replicas.iter().any(|one| one.changes_role);
        if is_converged
            && (changes_roles || !ready.is_empty() || with(ReplicaState::Leaving).next().is_some())
        {
            MoveStep::Report(behind.into_iter().map(ReplicaId::get).collect())
        } else if !steps.is_empty() {
            MoveStep::Change(steps)
        } else if let Some(&id) = voters.first() {
            MoveStep::Change(vec![MembershipStep::AddVoter(id)])
        } else if !self.replicated_on_all_members && !is_joining && transfer != MoveStep::Rest {
            // A slow learner of a sequencer must not keep the leader on a draining node.
            transfer
        } else if is_joining || behind.iter().any(|&id| self.is_up(id)) {
            MoveStep::Wait
        } else {
            transfer
        }
    }

    /// A corrupt leader sends no snapshots, so the wanted voters may never catch up under it. It then gives the leadership
    /// to any healthy replica that has caught up, even to one that is leaving. Such a learner needs its vote back first.
    fn leave_if_corrupt(&self) -> Option<MoveStep> {
        let raft = self.replica.raft();
        let membership = self.replica.raft().membership();
        let own = self.placement.replicas.iter().find(|one| one.id == raft.id().get())?;
        let is_changing = membership.is_joint() || raft.transfer_target().is_some();
        if !own.is_corrupt || is_changing || matches!(self.transfer(), MoveStep::Transfer(_)) {
            return None;
        }
        let voting = self.placement.voting();
        let leaving = voting.with(ReplicaState::Leaving);
        let healthy = leaving.filter(|one| !one.is_corrupt);
        let successor = healthy
            .filter_map(|one| ReplicaId::new(one.id))
            .filter(|&id| self.nodes.accepts_leadership(node_of(self.replica, id)))
            .filter(|&id| has_caught_up(raft, id))
            .max_by_key(|&id| membership.is_voter(id))?;
        Some(match membership.is_voter(successor) {
            true => MoveStep::Transfer(successor),
            false => MoveStep::Change(vec![MembershipStep::AddVoter(successor)]),
        })
    }

    /// Only a member that has never started votes without its data. Others must not reduce the availability.
    fn votes_at_once(&self, id: ReplicaId) -> bool {
        let is_new =
            self.nodes.get(node_of(self.replica, id)).is_some_and(|node| node.name.is_empty());
        self.replicated_on_all_members && is_new && self.wanted.contains(&id)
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
    fn transfer(&self) -> MoveStep {
        let raft = self.replica.raft();
        let is_named = |id: &ReplicaId| node_of(self.replica, *id).0 == self.placement.leader;
        let voters = raft.membership().voters.intersection(&self.wanted).copied();
        let others = voters.filter(|&id| id != raft.id() && !self.is_quarantined(id));
        let is_serving = |id: ReplicaId| self.nodes.is_serving(node_of(self.replica, id));
        // Without a named leader, the controller does not move leaders away from a draining node.
        let is_drained = |&id: &ReplicaId| {
            self.replicated_on_all_members && !is_serving(raft.id()) && is_serving(id)
        };
        let is_wished = |id: &ReplicaId| is_named(id) && !self.replicated_on_all_members;
        let is_worse =
            |id| self.nodes.is_worse(node_of(self.replica, id), node_of(self.replica, raft.id()));
        // A leader without a clock refuses all writes, so the clock matters more than any other preference.
        let is_better = |id: &ReplicaId| match (self.lacks_clock(raft.id()), self.lacks_clock(*id))
        {
            (true, false) => true,
            (false, true) => false,
            _ => (is_wished(id) || is_drained(id)) && !is_worse(*id),
        };
        let suitable = others.filter(|id| is_better(id) || !self.wanted.contains(&raft.id()));
        let willing =
            suitable.filter(|&id| self.nodes.accepts_leadership(node_of(self.replica, id)));
        let best = willing
            .max_by_key(|id| (has_caught_up(raft, *id), !self.lacks_clock(*id), is_named(id)));
        let Some(best) = best else { return MoveStep::Rest };
        let is_ready = has_caught_up(raft, best);
        // broken TransfersToLaggingReplica: let is_ready = true;
        if is_ready { MoveStep::Transfer(best) } else { MoveStep::Wait }
    }
}

fn has_caught_up(leader: &Raft, id: ReplicaId) -> bool {
    leader.peers().find(|peer| peer.id == id).is_some_and(|peer| {
        let lag = leader.committed().0.saturating_sub(peer.matched.0);
        peer.flow == PeerFlow::Replicate && peer.matched.0 > 0 && lag <= LAG_ENTRIES_MAX
    })
}
