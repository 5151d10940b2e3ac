//! The support between the replicas' stores.
//!
//! The simulator decides which store supports which other store. It ensures that a store never relies on support that
//! the other store does not give. The crate `multiraft` implements this agreement, and tests it.

use quorate_raft::multi::Hosted as _;
use quorate_raft::multi::SupportInput;
use quorate_raft::multi::{Epoch, LeaderSupport};

use super::*;

/// The support of one store for another.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Support {
    /// The epoch of the support, or of the next support if there is none now.
    epoch: Epoch,
    /// Whether the store gives its support. This survives a crash.
    is_given: bool,
    /// Whether the supported store relies on it. This implies `is_given`.
    is_used: bool,
}

/// Whether a version without leader support understands the message.
pub(super) fn is_known_to_old_version(body: &Body) -> bool {
    !matches!(
        body,
        Body::Fortify
            | Body::Fortified { .. }
            | Body::Counted { .. }
            | Body::Release
            | Body::Released
    )
}

impl Simulator {
    fn support(&mut self, supporter: ReplicaId, supported: ReplicaId) -> &mut Support {
        self.support.entry((supporter, supported)).or_default()
    }

    /// Whether the versions of both stores allow support.
    fn can_support(&self, supporter: ReplicaId, supported: ReplicaId) -> bool {
        ![supporter, supported].iter().any(|id| self.old_version.contains(id))
    }

    /// A replica asks its store whether it supports the leader's store.
    pub(super) fn support_requested(&mut self, id: ReplicaId, term: Term, leader: ReplicaId) {
        let Support { epoch, is_given, .. } = *self.support(id, leader);
        if is_given {
            self.counts.add("leader support");
            if !self.old_version.is_empty() {
                self.counts.add("leader support with an old version in the group");
            }
            let input = Input::Support(SupportInput::Supported { term, leader, epoch });
            self.after(0, Action::ReportSupport(id, input, epoch));
        }
    }

    /// A store informs its replica about support, unless the information is outdated.
    pub(super) fn report_support(
        &mut self,
        id: ReplicaId,
        input: Input,
        reported: Epoch,
    ) -> Result<(), Violation> {
        if !self.nodes.get(&id).is_some_and(Node::is_up) {
            return Ok(());
        }
        if let Input::Support(SupportInput::Supported { leader, .. }) = input {
            let Support { epoch, is_given, .. } = *self.support(id, leader);
            if !is_given || epoch != reported {
                return Ok(());
            }
        }
        if let Input::Support(SupportInput::SupportWithdrawn { epoch }) = input {
            let Some(leader_support) = self.nodes[&id].raft().leader_support() else {
                return Ok(());
            };
            let current = *self.support(id, leader_support.leader);
            let is_valid = current.is_given && current.epoch == leader_support.epoch;
            if leader_support.epoch > epoch || is_valid {
                return Ok(());
            }
            self.counts.add("support withdrawn");
        }
        self.input(id, input)
    }

    /// A restarted store no longer relies on the support from before the restart.
    pub(super) fn restart_store(&mut self, id: ReplicaId) {
        let pairs: Vec<_> =
            self.support.keys().copied().filter(|&(_, supported)| supported == id).collect();
        for (supporter, supported) in pairs {
            self.withdraw(supporter, supported);
        }
        // The store may have withdrawn its support for the leader's store before the crash, without informing its
        // replica.
        let leader_support = self.nodes[&id].raft().leader_support();
        if let Some(leader_support) = leader_support {
            let Support { epoch, is_given, .. } = *self.support(id, leader_support.leader);
            if !(is_given && epoch == leader_support.epoch) {
                let input =
                    Input::Support(SupportInput::SupportWithdrawn { epoch: leader_support.epoch });
                self.after(0, Action::ReportSupport(id, input, epoch));
            }
        }
    }

    pub(super) fn stop_store(&mut self, id: ReplicaId) {
        let pairs = self.support.iter_mut().filter(|((_, supported), _)| *supported == id);
        pairs.for_each(|(_, support)| support.is_used = false);
    }

    fn withdraw(&mut self, supporter: ReplicaId, supported: ReplicaId) {
        let support = self.support(supporter, supported);
        support.is_used = false;
        support.is_given = false;
        let epoch = support.epoch;
        support.epoch = epoch.next();
        let delay = if self.rng.chance(300) { 200 } else { 0 };
        let input = Input::Support(SupportInput::SupportWithdrawn { epoch });
        self.after(delay, Action::ReportSupport(supporter, input, epoch));
    }

    /// Changes the support between some random pairs of stores.
    pub(super) fn disturb_support(&mut self, ids: &[ReplicaId]) -> Result<(), Violation> {
        for _ in 0..4 {
            let supporter = *self.rng.pick(ids).expect("there are replicas");
            let supported = *self.rng.pick(ids).expect("there are replicas");
            if supporter != supported && self.can_support(supporter, supported) {
                self.change_support(supporter, supported)?;
            }
        }
        Ok(())
    }

    fn change_support(
        &mut self,
        supporter: ReplicaId,
        supported: ReplicaId,
    ) -> Result<(), Violation> {
        let Support { epoch, is_given, is_used } = *self.support(supporter, supported);
        let is_up = self.nodes[&supported].is_up();
        match (is_given, is_used) {
            (true, true) if self.rng.chance(self.profile.support_loss) => {
                self.support(supporter, supported).is_used = false;
                self.counts.add("support lost");
                if is_up {
                    self.input(supported, Input::Support(SupportInput::PeerAbsent(supporter)))?;
                }
            }
            (true, false) if self.rng.chance(300) => self.withdraw(supporter, supported),
            (true, false) if is_up => self.use_support(supporter, supported, epoch)?,
            (false, _) if self.nodes[&supporter].is_up() => {
                self.support(supporter, supported).is_given = true;
            }
            _ => {}
        }
        Ok(())
    }

    fn use_support(
        &mut self,
        supporter: ReplicaId,
        supported: ReplicaId,
        epoch: Epoch,
    ) -> Result<(), Violation> {
        self.support(supporter, supported).is_used = true;
        self.input(supported, Input::Support(SupportInput::PeerPresent { id: supporter, epoch }))
    }

    /// All running stores support each other.
    pub(super) fn restore_support(&mut self) -> Result<(), Violation> {
        let up: Vec<ReplicaId> =
            self.nodes.values().filter(|node| node.is_up()).map(|node| node.id).collect();
        for &supporter in &up {
            for &supported in up.iter().filter(|&&supported| supported != supporter) {
                if !self.can_support(supporter, supported) {
                    continue;
                }
                let support = self.support(supporter, supported);
                support.is_given = true;
                let (epoch, is_used) = (support.epoch, support.is_used);
                if !is_used {
                    self.use_support(supporter, supported, epoch)?;
                }
            }
        }
        Ok(())
    }

    /// The end of a replica's lease, if it has one now.
    pub(super) fn lease(&mut self, id: ReplicaId) -> Option<Duration> {
        let now = self.now;
        let support = &self.support;
        let end_of = |supporter: ReplicaId, epoch: Epoch| {
            let support = support.get(&(supporter, id))?;
            // The broken variant `LeaseCountsFollowersWithoutSupport` asks for the highest epoch.
            let is_epoch = support.epoch == epoch || epoch == Epoch(u64::MAX);
            (support.is_used && is_epoch).then_some(now + Duration::from_millis(40))
        };
        self.nodes.get_mut(&id)?.raft.as_mut()?.lease(now, end_of)
    }

    /// Only the leader of the latest term may have a lease.
    pub(super) fn check_leases(&mut self) -> Result<(), Violation> {
        for id in self.leaders() {
            if self.lease(id).is_none() {
                continue;
            }
            self.counts.add("lease");
            if !self.old_version.is_empty() {
                self.counts.add("lease with an old version in the group");
            }
            self.check_supporters(id)?;
            let term = self.nodes[&id].raft().term();
            if let Some((later, other)) = self.checks.latest_leader().filter(|&(t, _)| t > term) {
                return Err(format!("{id} has a lease in term {term}, but {other} leads {later}"));
            }
            if self.nodes[&id].app.applied.index < self.checks.max_committed()
                && !self.nodes[&id].raft().is_term_committed()
            {
                return Err(format!("{id} has a lease, but may lack committed entries"));
            }
        }
        Ok(())
    }

    /// Whether a replica supports a leader, and the leader's store uses the support of the replica's store. If the
    /// replica is down, its disk counts.
    fn supports(&self, id: ReplicaId, leader: ReplicaId) -> bool {
        let node = &self.nodes[&id];
        let (term, leader_support) = match &node.raft {
            Some(raft) => (raft.term(), raft.leader_support()),
            None => (node.disk.hard_state.term, node.disk.hard_state.leader_support),
        };
        let support = self.support.get(&(id, leader)).copied().unwrap_or_default();
        leader_support == Some(LeaderSupport { leader, epoch: support.epoch })
            && term == self.nodes[&leader].raft().term()
            && support.is_used
    }

    /// A leader with a lease must have the support of a quorum.
    fn check_supporters(&self, leader: ReplicaId) -> Result<(), Violation> {
        let membership = self.nodes[&leader].raft().membership();
        for voters in [&membership.voters, &membership.voters_outgoing] {
            let supports = |id: &&ReplicaId| **id == leader || self.supports(**id, leader);
            let supporters: Vec<_> = voters.iter().filter(supports).collect();
            if !voters.is_empty() && supporters.len() * 2 <= voters.len() {
                return Err(format!(
                    "{leader} has a lease, but of {membership} only {supporters:?} support it"
                ));
            }
        }
        Ok(())
    }
}
