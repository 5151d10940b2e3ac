//! The simulated operator of the cluster, which replaces lost members and starts new ones.
//!
//! A member whose disk is lost or whose log is corrupt must never restart with the same id, because it has lost its
//! promises. The operator removes it and adds a new member.
//!
//! Caveat: Only one member is lost at a time, and none after the plan has removed a member. If fewer than a quorum of
//! intact disks remained, even correct code would lose data.

use std::time::Duration;

use keyspace::Request;
use multiraft::NodeId;
use proto::etcdserverpb as pb;
use raft::RoleKind;

use super::host::Host;
use super::{Action, Cluster};
use crate::check::Finding;

/// The interval at which the operator checks the cluster.
const OPERATOR_INTERVAL: Duration = Duration::from_millis(500);

/// The replacement of a lost member.
pub(crate) struct Repair {
    lost: NodeId,
    /// The number of voters before the loss.
    voters: usize,
}

impl Cluster {
    /// Whether this member may be lost without losing data.
    pub(super) fn can_lose(&self, id: NodeId) -> bool {
        let Some(leader) = self.leader().and_then(|leader| self.hosts[&leader].raft()) else {
            return false;
        };
        let voters = &leader.membership().voters;
        let all_there = voters.iter().all(|voter| {
            let host = self.hosts.get(&NodeId(voter.get()));
            host.is_some_and(|host| {
                !host.corrupt && !host.removed && host.disk.faults().bits_flipped == 0
            })
        });
        self.repair.is_none()
            && !self.removals
            && all_there
            && voters.iter().all(|voter| self.are_keyspaces_replicated(NodeId(voter.get())))
            && voters.len() >= 3
            && !leader.membership().is_joint()
            && voters.iter().any(|voter| voter.get() == id.0)
    }

    /// Marks a member as permanently lost, and begins its replacement.
    pub(super) fn lose(&mut self, id: NodeId) {
        let raft = self.leader().and_then(|leader| self.hosts[&leader].raft());
        let known = raft.or_else(|| self.hosts.values().find_map(Host::raft));
        let voters = known.map_or(3, |raft| raft.membership().voters.len());
        if let Some(host) = self.hosts.get_mut(&id) {
            host.corrupt = true;
        }
        self.repair = Some(Repair { lost: id, voters });
        self.post(self.now + OPERATOR_INTERVAL, Action::OperatorStep);
    }

    /// Executes the next step of the operator.
    pub(super) fn operator_step(&mut self) -> Result<(), Finding> {
        self.start_added();
        let healed = self.healed;
        let Some(repair) = &self.repair else {
            if healed {
                self.post(self.now + OPERATOR_INTERVAL, Action::OperatorStep);
                self.resume_needed_nodes()?;
            }
            return Ok(());
        };
        let (lost, wanted) = (repair.lost, repair.voters);
        self.post(self.now + OPERATOR_INTERVAL, Action::OperatorStep);
        let Some(leader) = self.leader() else { return Ok(()) };
        let Some(raft) = self.hosts[&leader].raft() else { return Ok(()) };
        let membership = raft.membership();
        let is_member = membership.members().iter().any(|member| member.get() == lost.0);
        let enough = membership.voters.len() >= wanted;
        if is_member && self.plan.seed.is_multiple_of(2) && !self.has_learners() {
            let peer_urls = vec![format!("http://r{:x}:1", lost.0)];
            let replacement =
                Some(catalog::Replacement { old: lost.0, peer_urls, ..Default::default() });
            let change = catalog::JobChange {
                replacement,
                ..catalog::JobChange::new(catalog::JobAction::Replace, 0)
            };
            return self.operate(leader, change.into());
        }
        let jobs = self.catalog(leader).map(|catalog| catalog.running_jobs()).transpose()?;
        if jobs.iter().flatten().any(|job| job.kind() == "replacement") {
            return Ok(());
        }
        if is_member {
            return self
                .operate(leader, Request::MemberRemove(pb::MemberRemoveRequest { id: lost.0 }));
        }
        if !enough {
            let peer_urls = vec![format!("http://r{}:1", self.hosts.len() + 1)];
            let add = pb::MemberAddRequest { peer_urls, is_learner: false };
            return self.operate(leader, Request::MemberAdd(add));
        }
        self.tally.count("member replaced");
        self.hosts.entry(lost).and_modify(|host| host.replaced = true);
        self.trace.story(self.now, format_args!("n{:x} is replaced", lost.0));
        self.repair = None;
        Ok(())
    }

    /// A draining node receives no replica. If a job waits for one, the operator does what its status says.
    fn resume_needed_nodes(&mut self) -> Result<(), Finding> {
        let Some(leader) = self.leader() else { return Ok(()) };
        let Some(catalog) = self.catalog(leader) else { return Ok(()) };
        if catalog.running_jobs()?.iter().all(|job| !job.status.contains("is not drained")) {
            return Ok(());
        }
        for node in catalog.nodes()?.iter().filter(|node| node.duty == placement::Duty::Draining) {
            let resume = catalog::NodeChange::new(catalog::NodeAction::Resume, node.id);
            self.change_catalog(leader, resume.into())?;
        }
        Ok(())
    }

    fn has_learners(&self) -> bool {
        self.hosts
            .values()
            .filter_map(Host::raft)
            .any(|raft| !raft.membership().learners.is_empty())
    }

    /// Stops members that were removed but have not received this change. They would still serve stale reads.
    pub(super) fn stop_removed(&mut self) {
        let raft = self.leader().and_then(|leader| self.hosts[&leader].raft());
        let Some(members) = raft.map(|raft| raft.membership().members()) else { return };
        let is_member = |id: NodeId| members.iter().any(|member| member.get() == id.0);
        // One that is down now may have a start pending.
        let alive =
            self.hosts.values().filter(|host| host.is_up() || !host.corrupt).map(|host| host.id);
        for id in alive.filter(|&id| !is_member(id)).collect::<Vec<_>>() {
            if self.hosts[&id].is_up() {
                self.tally.count("removed member stopped");
                self.crash(id, false, None);
            }
            self.hosts.entry(id).and_modify(|host| host.removed = true);
        }
    }

    /// Starts all members of the current membership that are not running yet. The response to the request that has
    /// added them may be lost.
    pub(super) fn start_added(&mut self) {
        let mut added = Vec::new();
        for raft in self.hosts.values().filter_map(Host::raft) {
            if raft.role() == RoleKind::Leader || raft.leader().is_some() {
                added.extend(raft.membership().members().into_iter().map(|id| NodeId(id.get())));
            }
        }
        // Without the new member there may be no quorum and no leader. After all faults are repaired, it is safe to use
        // the membership of the member that has applied most.
        let furthest = self.hosts.values().filter_map(Host::raft).max_by_key(|raft| raft.applied());
        if let Some(raft) = furthest.filter(|_| self.healed && added.is_empty()) {
            added.extend(raft.membership().members().into_iter().map(|id| NodeId(id.get())));
        }
        for id in added {
            self.joined(id);
        }
    }
}
