//! The end of a run: all faults end, and the group must recover.

use super::*;
use quorate_raft::multi::Hosted as _;

impl Simulator {
    /// Ends all faults. The group must then elect a leader and commit new entries within two minutes.
    pub(crate) fn recover(&mut self) -> Result<(), Violation> {
        self.healed = true;
        self.profile.disk_ms_max = 5;
        self.profile.latency_ms_max = 20;
        self.profile.client_ms_max = 40;
        self.blocked.clear();
        for id in self.restartable() {
            self.start(id);
        }
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.drain(id)?;
        }
        let has_support = self.profile.fortify && self.profile.support_loss > 0;
        let deadline = self.now + Duration::from_secs(120);
        let goal = LogIndex(self.checks.max_committed().0 + 20);
        while self.now < deadline {
            if has_support {
                self.restore_support()?;
            }
            self.step()?;
            let members = self.latest_membership.1.members();
            self.stop_removed(&members);
            let has_reached_goal = |id: &ReplicaId| {
                let node = &self.nodes[id];
                node.is_up() && node.app.applied.index >= goal
            };
            // The leader must also have left a joint configuration, if it should do so automatically.
            let must_leave_joint = self.latest_membership.1.auto_leave;
            if !must_leave_joint && members.iter().all(has_reached_goal) {
                self.counts.add("recovery");
                return Ok(());
            }
        }
        Err(format!("the group has not reached {goal} within two minutes:\n{}", self.status()))
    }

    /// The state of all replicas, one line for each.
    fn status(&self) -> String {
        let lines = self.nodes.values().filter(|node| node.is_up()).map(|node| {
            let raft = node.raft();
            format!(
                "{}: {:?} in term {}, leader {:?}, log ({}, {}], committed {}, delivered {}, applied {}, \
                 durable {}, {}, {:?}",
                node.id, raft.role(), raft.term(), raft.leader(), raft.truncated(), raft.last(), raft.committed(),
                raft.delivered(), node.app.applied, raft.durable(), raft.membership(), raft.peers().collect::<Vec<_>>(),
            )
        });
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Stops removed replicas, as soon as all members have learned of their removal and no member supports them. Before
    /// that, a member may need their votes or their releases.
    fn stop_removed(&mut self, members: &BTreeSet<ReplicaId>) {
        let index = self.latest_membership.0;
        let has_moved_on = |id: &ReplicaId| {
            let node = &self.nodes[id];
            let leader_support = node.raft.as_ref().and_then(Raft::leader_support);
            node.commit_checked >= index
                && leader_support.is_none_or(|b| members.contains(&b.leader))
        };
        if !members.iter().all(has_moved_on) {
            return;
        }
        for node in self.nodes.values_mut().filter(|node| !members.contains(&node.id)) {
            node.stop();
            node.writes.clear();
        }
    }

    /// An idle group with leader support must become silent: no messages and no deadlines. Its leader must have a
    /// lease.
    pub(crate) fn become_idle(&mut self) -> Result<(), Violation> {
        // A replica without leader support needs heartbeats.
        let has_support = self.profile.fortify && self.profile.support_loss > 0;
        if !has_support || !self.old_version.is_empty() {
            return Ok(());
        }
        self.idle = true;
        // With small limits, the last entries can take several minutes.
        let deadline = self.now + Duration::from_secs(600);
        let (mut sent, mut silent_since) = (self.messages_sent, self.now);
        while self.now < silent_since + Duration::from_secs(10) && self.now < deadline {
            self.restore_support()?;
            self.step()?;
            let members = self.latest_membership.1.members();
            self.stop_removed(&members);
            if self.messages_sent != sent {
                (sent, silent_since) = (self.messages_sent, self.now);
            }
        }
        let (before, end) = (self.messages_sent, self.now + Duration::from_secs(20));
        while self.now < end {
            self.step()?;
        }
        if self.messages_sent != before {
            return Err(format!("an idle group sent {} messages", self.messages_sent - before));
        }
        for id in &self.latest_membership.1.members() {
            let raft = self.nodes[id].raft();
            if raft.next_deadline().is_some() {
                return Err(format!("{id} is idle, but has a deadline as {:?}", raft.role()));
            }
        }
        let leaders = self.leaders();
        if !leaders.iter().any(|&id| self.lease(id).is_some()) {
            return Err(format!("no leader has a lease, although all support it: {leaders:?}"));
        }
        self.counts.add("idle group");
        Ok(())
    }
}
