//! Random faults and operations.

use super::*;

impl Simulator {
    pub(super) fn disturb(&mut self) -> Result<(), Violation> {
        let ids: Vec<ReplicaId> = self.nodes.keys().copied().collect();
        let profile = self.profile.clone();
        let id = *self.rng.pick(&ids).expect("there are replicas");
        if self.rng.chance(profile.crash) && self.nodes[&id].is_up() {
            self.crash(id);
        }
        let stopped = self.restartable();
        if let Some(&id) = self.rng.pick(&stopped)
            && self.rng.chance(200)
        {
            self.start(id);
        }
        if profile.fortify && profile.support_loss > 0 {
            self.disturb_support(&ids)?;
        }
        if self.rng.chance(profile.partition) {
            self.partition(&ids);
        }
        if self.rng.chance(60) {
            self.blocked.clear();
        }
        if self.rng.chance(profile.campaign) {
            self.input(id, Input::Campaign)?;
        }
        if self.rng.chance(profile.campaign) {
            let peer = *self.rng.clone().pick(&ids).expect("there are replicas");
            self.input(id, Input::PeerUnreachable(peer))?;
        }
        let leaders = self.leaders();
        let Some(&leader) = self.rng.pick(&leaders) else { return Ok(()) };
        if self.rng.chance(profile.transfer) {
            self.input(leader, Input::TransferLeadership { to: id })?;
        }
        if self.rng.chance(profile.membership) {
            let change = self.draw_change(leader);
            let value = self.value();
            self.propose(leader, vec![value, Payload::membership(change)])?;
        }
        Ok(())
    }

    pub(super) fn restartable(&self) -> Vec<ReplicaId> {
        let stopped = self.nodes.values().filter(|node| !node.is_up() && !node.wiped);
        stopped.map(|node| node.id).collect()
    }

    /// Separates one replica, the leaders with or without a follower, or a random half from the others, in one or both directions.
    fn partition(&mut self, ids: &[ReplicaId]) {
        self.counts.add("partition");
        let kind = self.rng.below(3);
        let is_one_way = self.rng.chance(300);
        let side: BTreeSet<ReplicaId> = match kind {
            0 => self.rng.pick(ids).copied().into_iter().collect(),
            1 => {
                let follower = if self.rng.chance(500) { self.rng.pick(ids) } else { None };
                self.leaders().into_iter().chain(follower.copied()).collect()
            }
            _ => ids.iter().copied().filter(|_| self.rng.chance(500)).collect(),
        };
        for &from in ids {
            for &to in ids {
                let (from_side, to_side) = (side.contains(&from), side.contains(&to));
                if (from_side && !to_side) || (to_side && !from_side && !is_one_way) {
                    self.blocked.insert((from, to));
                }
            }
        }
    }

    fn draw_change(&mut self, leader: ReplicaId) -> MembershipChange {
        let membership = self.nodes[&leader].raft().membership().clone();
        if membership.is_joint() {
            return MembershipChange::leave_joint();
        }
        let count = self.rng.one_of([1, 1, 1, 2, 3]);
        let wiped = self.wiped.map(|(id, _)| id).filter(|id| self.nodes[id].wiped);
        let steps = (0..count).map(|_| {
            // A wiped replica is chosen more often, because its return is interesting.
            let id = match wiped {
                Some(id) if self.rng.chance(300) => id,
                _ => replica(self.rng.within(1, ID_MAX)),
            };
            match self.rng.below(3) {
                0 if membership.voters.len() > 2 && membership.contains(id) => {
                    MembershipStep::Remove(id)
                }
                1 if membership.voters.len() > 2 || !membership.is_voter(id) => {
                    MembershipStep::AddLearner(id)
                }
                _ => MembershipStep::AddVoter(id),
            }
        });
        let mut steps: Vec<MembershipStep> = steps.collect();
        steps.retain(|&step| !self.is_unsafe(step));
        if steps.is_empty() {
            steps.push(MembershipStep::AddVoter(leader));
        }
        let transition = match self.rng.below(4) {
            0 => Transition::JointExplicit,
            1 => Transition::JointImplicit,
            _ => Transition::Auto,
        };
        MembershipChange { transition, steps, context: bytes::Bytes::from_static(b"why") }
    }

    /// Whether the step would add a wiped replica although another replica has not applied its removal yet.
    /// [`ReplicaId`] forbids that.
    fn is_unsafe(&self, step: MembershipStep) -> bool {
        let (MembershipStep::AddVoter(id) | MembershipStep::AddLearner(id)) = step else {
            return false;
        };
        let Some((wiped, removed_at)) = self.wiped.filter(|&(wiped, _)| wiped == id) else {
            return false;
        };
        let mut others = self.nodes.values().filter(|node| node.id != wiped && !node.wiped);
        let has_applied_removal = |node: &Node| {
            let app = &node.disk.app;
            app.membership == Membership::default() || app.applied.index >= removed_at
        };
        self.nodes[&id].wiped && !others.all(has_applied_removal)
    }
}
