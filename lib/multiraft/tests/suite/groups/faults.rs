//! Faults and operations of the simulation, and the recovery after them.

use super::*;
use raft::multi::Hosted as _;

impl Cluster {
    pub(super) fn inject_faults(&mut self) -> Result<(), Violation> {
        let profile = self.profile.clone();
        let id = NodeId(self.rng.within(1, profile.stores));
        let up = self.nodes[&id].store.is_some();
        if up && self.rng.chance(profile.crash) {
            self.crash(id)?;
        } else if up && self.nodes[&id].paused.is_none() && self.rng.chance(profile.pause) {
            self.tally.add("pause");
            self.node(id).paused = Some(VecDeque::new());
            self.node(id).paused_at = self.local(id);
            let length = self.rng.one_of([20, 300, 700, 3_000]);
            self.after(length, Action::Resume(id));
        }
        if self.rng.chance(profile.hang) {
            self.tally.add("hung disk");
            let length = Duration::from_millis(self.rng.one_of([100, 700, 3_000]));
            self.node(id).hung_until = self.now + length;
        }
        if self.rng.chance(profile.partition) {
            self.tally.add("partition");
            let one_way = self.rng.chance(300);
            for other in (1..=profile.stores).map(NodeId).filter(|&other| other != id) {
                if self.rng.chance(700) {
                    self.blocked.insert((id, other));
                    if !one_way {
                        self.blocked.insert((other, id));
                    }
                }
            }
        }
        if self.rng.chance(50) {
            self.blocked.clear();
        }
        self.operate()
    }

    fn operate(&mut self) -> Result<(), Violation> {
        let leading = self.leading();
        let Some(&(id, range)) = self.rng.pick(&leading) else { return Ok(()) };
        let store = self.nodes[&id].store.as_ref().expect("the store is up");
        let raft = store.replica(range).expect("it has a replica").raft();
        let (own, membership) = (raft.id(), raft.membership().clone());
        if self.rng.chance(self.profile.transfer) {
            let others: Vec<ReplicaId> =
                membership.voters.iter().copied().filter(|&id| id != own).collect();
            if let Some(&to) = self.rng.pick(&others) {
                let now = self.local(id);
                self.step_raft(id, range, now, Input::TransferLeadership { to })?;
                self.flush(id)?;
            }
        }
        if self.rng.chance(self.profile.membership)
            && let Some(change) = self.draw_change(range, &membership)
        {
            self.tally.add("membership");
            self.propose(id, range, Payload::membership(change))?;
        }
        Ok(())
    }

    /// Draws a membership change with one or two steps. A step adds a replica on a store that has none, makes a voter
    /// a learner or the reverse, or removes a voter. A removed replica keeps its disk, so no id ever loses its data.
    fn draw_change(&mut self, range: RangeId, membership: &Membership) -> Option<MembershipChange> {
        if membership.is_joint() {
            return None;
        }
        let mut steps = Vec::new();
        for _ in 0..self.rng.one_of([1, 1, 2]) {
            let node = self.rng.within(1, self.profile.stores);
            let here = self.nodes[&NodeId(node)].disk.get(&range).map(|stored| stored.id);
            let id = here.unwrap_or_else(|| replica(node, 2));
            steps.push(if !membership.is_voter(id) {
                MembershipStep::AddVoter(id)
            } else if membership.voters.len() <= 2 {
                return None;
            } else if self.rng.chance(500) {
                MembershipStep::AddLearner(id)
            } else {
                MembershipStep::Remove(id)
            });
        }
        Some(MembershipChange::of(steps))
    }

    fn crash(&mut self, id: NodeId) -> Result<(), Violation> {
        self.tally.add("crash");
        let survive = self.rng.size(0, 2);
        let node = self.node(id);
        node.store = None;
        node.paused = None;
        node.apps.clear();
        let writes: Vec<LogWrite> = node.writes.drain(..).collect();
        if writes.len() > survive {
            self.tally.add("writes lost in a crash");
        }
        for write in writes.iter().take(survive) {
            self.reach_disk(id, write)?;
        }
        let down = self.rng.one_of([1, 50, 300, 2_000]);
        self.after(down, Action::Restart(id));
        Ok(())
    }

    /// Ends all faults. Afterwards, every range must get a leader with a lease, and then become idle.
    pub(super) fn heal(&mut self) -> Result<(), Violation> {
        self.healed = true;
        self.blocked.clear();
        self.profile.latency_ms_max = 20;
        self.profile.disk_ms_max = 10;
        for id in (1..=self.profile.stores).map(NodeId) {
            self.node(id).hung_until = self.now;
            self.resume(id)?;
            if self.nodes[&id].store.is_none() {
                self.start(id)?;
            }
        }
        // Wait for delayed messages, and for the work that hung disks and pauses have delayed.
        self.run_for(Duration::from_secs(5))?;
        self.add_missing_replicas()?;
        self.run_for(Duration::from_secs(8))?;
        self.check_all_served()?;
        self.remove_former_members()?;
        self.idle = true;
        self.run_for(Duration::from_secs(10))?;
        self.check_all_served()?;
        let before = self.sent;
        self.run_for(Duration::from_secs(10))?;
        if self.sent != before {
            let replicas = (1..=self.profile.ranges).map(|range| self.describe(RangeId(range)));
            let replicas: Vec<String> = replicas.collect();
            let messages = self.sent - before;
            return Err(format!("idle ranges sent {messages} messages:\n{}", replicas.join("\n")));
        }
        self.check_idle()?;
        self.tally.add("all ranges idle");
        self.hang_one_disk()
    }

    /// Hangs the disk of a store that leads. The other stores must take over its ranges if they have a quorum, and
    /// then send only few messages. After the disk has recovered, every range must be served again.
    fn hang_one_disk(&mut self) -> Result<(), Violation> {
        let leading = self.leading();
        let &(id, _) = self.rng.pick(&leading).expect("every range has a leader");
        self.node(id).hung_until = self.now + Duration::from_secs(24);
        self.run_for(Duration::from_secs(14))?;
        let before = self.sent;
        self.run_for(Duration::from_secs(8))?;
        let sent = self.sent - before;
        let mut all = true;
        for range in (1..=self.profile.ranges).map(RangeId) {
            let (holders, enough) = self.holders_without(id, range);
            if enough && holders != 1 {
                return Err(format!(
                    "the disk of {id:?} hangs, {holders} other stores serve:\n{}",
                    self.describe(range)
                ));
            }
            all &= enough;
            self.tally.add(if enough {
                "served despite a hung disk"
            } else {
                "no quorum without the hung disk"
            });
        }
        // A replica without a quorum continues to ask for votes, so the limit does not apply then.
        if all && sent > 4 * self.profile.ranges * self.profile.stores {
            return Err(format!("idle ranges sent {sent} messages while a disk hangs"));
        }
        self.run_for(Duration::from_secs(10))?;
        self.check_all_served()
    }

    /// Returns how many stores other than `id` hold the lease of the range, and whether their voters are a quorum.
    fn holders_without(&mut self, id: NodeId, range: RangeId) -> (usize, bool) {
        let others: Vec<NodeId> = self.nodes.keys().copied().filter(|&other| other != id).collect();
        let enough: Vec<bool> = others
            .iter()
            .filter_map(|other| self.nodes[other].store.as_ref()?.replica(range))
            .map(|replica| replica.raft().is_quorum(|voter| node_of(voter) != id))
            .collect();
        let enough = enough.contains(&true) && !enough.contains(&false);
        (others.into_iter().filter(|&id| self.lease(id, range).is_some()).count(), enough)
    }

    /// Adds replicas that are missing because their store was down when they became members. An operator would do
    /// this. It does not depend on a leader, because the missing replica may be needed to elect one.
    fn add_missing_replicas(&mut self) -> Result<(), Violation> {
        let stores = self.nodes.values().filter_map(|node| node.store.as_ref());
        let known: Vec<(RangeId, Membership)> = stores
            .flat_map(Store::replicas)
            .map(|(range, replica)| (range, replica.raft().membership().clone()))
            .collect();
        for (range, membership) in known {
            self.members_changed(range, &membership)?;
        }
        Ok(())
    }

    /// Removes replicas that are no longer members and may not know it. An operator would do this.
    fn remove_former_members(&mut self) -> Result<(), Violation> {
        for (id, range) in self.leading() {
            let store = self.nodes[&id].store.as_ref().expect("the store is up");
            let members =
                store.replica(range).expect("it has a replica").raft().membership().members();
            for node in self.nodes.values_mut() {
                let gone = node.disk.get(&range).is_some_and(|disk| !members.contains(&disk.id));
                if let (true, Some(store)) = (gone, &mut node.store) {
                    store.remove(range);
                    self.tally.add("replica removed");
                }
            }
        }
        Ok(())
    }

    fn run_for(&mut self, time: Duration) -> Result<(), Violation> {
        let end = self.now + time;
        while self.now < end {
            self.step()?;
        }
        Ok(())
    }

    fn check_all_served(&mut self) -> Result<(), Violation> {
        for range in (1..=self.profile.ranges).map(RangeId) {
            let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
            let serves = ids.into_iter().filter(|&id| self.lease(id, range).is_some()).count();
            if serves != 1 {
                return Err(format!("{serves} stores serve {range:?}:\n{}", self.describe(range)));
            }
            self.tally.add("served range");
        }
        Ok(())
    }

    /// Checks that no replica has a deadline.
    fn check_idle(&self) -> Result<(), Violation> {
        for (id, node) in &self.nodes {
            let store = node.store.as_ref().ok_or("a store is down")?;
            for (range, replica) in store.replicas() {
                if replica.raft().next_deadline().is_some() {
                    return Err(format!("{id:?} has a deadline: {}", self.describe(range)));
                }
            }
        }
        Ok(())
    }

    pub(super) fn describe(&self, range: RangeId) -> String {
        let replicas = self.nodes.iter().filter_map(|(id, node)| {
            let raft = node.store.as_ref()?.replica(range)?.raft();
            Some(format!(
                "{id:?} {} {:?} term {} leader {:?} leader_support {:?} last {} committed {} applied {} of {} \
                 until {:?} {:?}",
                raft.id(), raft.role(), raft.term(), raft.leader(), raft.leader_support(), raft.last(),
                raft.committed(), raft.applied(), raft.membership(), raft.next_deadline(),
                raft.peers().collect::<Vec<_>>(),
            ))
        });
        replicas.collect::<Vec<_>>().join("\n")
    }
}
