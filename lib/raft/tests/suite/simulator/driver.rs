//! The driver of each replica: it carries out the work that the replica returns, with delays and losses.

use super::*;

impl Simulator {
    pub(super) fn carry_out(&mut self, id: ReplicaId, ready: Ready) -> Result<(), Violation> {
        let restarts = self.nodes[&id].restarts;
        for message in ready.messages {
            self.send(message)?;
        }
        if let Some(persist) = ready.persist {
            self.write(id, restarts, persist)?;
        }
        if !ready.committed.is_empty() {
            self.node_mut(id).applying.extend(ready.committed);
            let delay = self.rng.below(5);
            self.after(delay, Action::Apply(id, restarts));
        }
        for read in ready.reads {
            let committed = self.node_mut(id).reads.remove(&read.ctx);
            let committed = committed.ok_or("the response to a read was repeated")?;
            if read.index < committed {
                return Err(format!("stale read on {id}: {} before {committed}", read.index));
            }
            self.counts.add("read");
        }
        for failed in ready.failed_reads {
            let read = self.node_mut(id).reads.remove(&failed.ctx);
            read.ok_or("the response to a read was repeated")?;
            self.counts.add("read failed");
        }
        for request in ready.fetch {
            let delay = self.rng.within(0, self.profile.disk_ms_max);
            let kind = if request.peer.is_some() { "fetch for a peer" } else { "fetch to apply" };
            self.counts.add(kind);
            self.after(delay, Action::Fetch(id, restarts, request));
        }
        for request in ready.snapshots {
            let delay = self.rng.within(1, 100);
            self.after(delay, Action::SendSnapshot(id, restarts, request));
        }
        for event in ready.events {
            self.event(id, event);
        }
        Ok(())
    }

    fn event(&mut self, id: ReplicaId, event: Event) {
        match event {
            Event::Membership { index, membership } => {
                self.node_mut(id).memberships.insert(index, membership.clone());
                if index > self.latest_membership.0 {
                    self.membership_changed(index, membership);
                }
            }
            Event::TransferEnded { outcome, .. } => self.counts.add(match outcome {
                TransferOutcome::Yielded => "transfer",
                TransferOutcome::Aborted => "transfer aborted",
                TransferOutcome::Refused => "transfer refused",
            }),
            Event::Role { role, .. } => {
                if role == quorate_raft::RoleKind::Leader {
                    self.counts.add("election");
                }
            }
            Event::TermCommitted { .. } => {}
            Event::EntriesLost { .. } => self.counts.add("entries reported as lost"),
            Event::SupportRequested { term, leader } => self.support_requested(id, term, leader),
            other => panic!("the simulator does not handle {other:?}"),
        }
    }

    /// Starts added replicas, and sometimes wipes the disk of a removed one.
    fn membership_changed(&mut self, index: LogIndex, membership: Membership) {
        self.counts.add(if membership.is_joint() { "joint membership" } else { "membership" });
        let before = std::mem::replace(&mut self.latest_membership, (index, membership.clone())).1;
        let (before, after) = (before.members(), membership.members());
        for &id in after.difference(&before) {
            match self.nodes.get(&id) {
                None => self.create(id, Disk::new(Membership::default())),
                Some(node) if node.wiped => {
                    self.counts.add("wiped replica added again");
                    let restarts = node.restarts;
                    let mut disk = Disk::new(Membership::default());
                    // The log is lost, but the term and the vote were kept: see `ReplicaId`.
                    disk.hard_state = HardState { commit: LogIndex::ZERO, ..node.disk.hard_state };
                    self.create(id, disk);
                    self.node_mut(id).restarts = restarts + 1;
                }
                Some(node) if self.healed && !node.is_up() => self.start(id),
                Some(_) => {}
            }
        }
        for &id in before.difference(&after) {
            // At most one replica is wiped in each run.
            if self.profile.rejoin_wiped && self.wiped.is_none() && self.rng.chance(500) {
                self.wiped = Some((id, index));
                self.to_wipe = Some(id);
            }
        }
    }
}

/// The network.
impl Simulator {
    fn send(&mut self, message: Message) -> Result<(), Violation> {
        Checks::message_sent(&self.nodes[&message.from], &message)?;
        self.messages_sent += 1;
        if self.blocked.contains(&(message.from, message.to)) {
            self.counts.add("blocked message");
            return Ok(());
        }
        let has_faults = !self.healed;
        if has_faults && self.rng.chance(self.profile.drop) {
            self.counts.add("lost message");
            return Ok(());
        }
        if matches!(message.body, Body::AppendRejected { .. }) {
            self.counts.add("append rejected");
        }
        if has_faults && self.rng.chance(self.profile.duplicate) {
            self.counts.add("duplicate message");
            let latency = self.latency();
            self.after(latency, Action::Deliver(message.clone()));
        }
        let latency = self.latency();
        self.after(latency, Action::Deliver(message));
        Ok(())
    }

    pub(super) fn latency(&mut self) -> u64 {
        if !self.healed && self.rng.chance(self.profile.very_late) {
            self.counts.add("very late message");
            return self.rng.within(500, 8_000);
        }
        self.rng.within(0, self.profile.latency_ms_max)
    }

    pub(super) fn deliver(&mut self, message: Message) -> Result<(), Violation> {
        let to = message.to;
        if self.old_version.contains(&to) && !support::is_known_to_old_version(&message.body) {
            return Ok(());
        }
        if self.nodes.get(&to).is_some_and(Node::is_up) {
            self.input(to, Input::Receive(message))?;
        } else if let Body::Fortified { .. } = message.body
            && self.nodes.get(&to).is_some_and(|node| node.wiped)
        {
            // The store no longer has this replica. It responds that the replica does not lead.
            let response =
                Message { from: to, to: message.from, term: message.term, body: Body::Release };
            self.after(1, Action::Deliver(response));
        }
        Ok(())
    }

    pub(super) fn send_snapshot(
        &mut self,
        id: ReplicaId,
        restarts: u64,
        request: SendSnapshot,
    ) -> Result<(), Violation> {
        if !self.is_running(id, restarts) {
            return Ok(());
        }
        let SendSnapshot { to, term, session, at_least } = request;
        let app = self.nodes[&id].app.clone();
        if app.applied.index < at_least {
            self.after(20, Action::SendSnapshot(id, restarts, request));
            return Ok(());
        }
        let position = app.applied;
        let membership = app.membership.clone();
        self.snapshots.insert(position, app);
        let snapshot = Box::new(SnapshotMeta { position, membership });
        let body = Body::InstallSnapshot { session, snapshot };
        let latency = self.rng.within(10, 300);
        let is_lost = self.blocked.contains(&(id, to)) || self.rng.chance(self.profile.drop);
        let outcome = if is_lost {
            self.counts.add("snapshot lost");
            SnapshotOutcome::Failed
        } else {
            self.after(latency, Action::Deliver(Message { from: id, to, term, body }));
            SnapshotOutcome::Delivered(position.index)
        };
        self.after(latency + 1, Action::ReportSnapshot(id, restarts, to, outcome));
        Ok(())
    }
}

/// The log and the disk.
impl Simulator {
    /// Begins a write.
    fn write(&mut self, id: ReplicaId, restarts: u64, persist: Persist) -> Result<(), Violation> {
        if let Some(snapshot) = &persist.snapshot {
            self.counts.add("snapshot installed");
            let app = self.snapshots.get(&snapshot.position).ok_or("an unknown snapshot")?.clone();
            let node = self.node_mut(id);
            node.app = app;
            node.applying.clear();
            node.written.clear();
        }
        let node = self.nodes.get_mut(&id).expect("the replica exists");
        if let Some(first) = persist.entries.first() {
            if !node.written.split_off(&first.index).is_empty() {
                self.counts.add("conflicting entries replaced");
            }
            let prev = node.prev_of(first.index);
            self.checks.entries_written(node, prev, &persist.entries)?;
            let entries = persist.entries.iter().map(|entry| (entry.index, entry.clone()));
            node.written.extend(entries);
        }
        node.writes.push_back(persist);
        let delay = self.rng.within(0, self.profile.disk_ms_max);
        self.after(delay, Action::CompleteWrites(id, restarts));
        Ok(())
    }

    /// Completes some of the oldest writes.
    pub(super) fn complete_writes(
        &mut self,
        id: ReplicaId,
        restarts: u64,
    ) -> Result<(), Violation> {
        if !self.is_running(id, restarts) {
            return Ok(());
        }
        let count = self.rng.within(1, 3);
        let mut token = None;
        for _ in 0..count {
            let Some(persist) = self.node_mut(id).writes.pop_front() else { break };
            self.reach_disk(id, &persist)?;
            token = Some(persist.token);
            for message in persist.then.release(&Synced::in_memory()) {
                self.send(message)?;
            }
        }
        match token {
            Some(token) => self.input(id, Input::LogWritten(token)),
            None => Ok(()),
        }
    }

    /// Changes the disk as the write demands.
    pub(super) fn reach_disk(&mut self, id: ReplicaId, persist: &Persist) -> Result<(), Violation> {
        let disk = &mut self.nodes.get_mut(&id).expect("the replica exists").disk;
        if let Some(hard_state) = persist.hard_state {
            Checks::hard_state_written(id, disk.hard_state, hard_state)?;
            disk.hard_state = hard_state;
        }
        if let Some(snapshot) = &persist.snapshot {
            disk.truncated = snapshot.position;
            disk.entries.clear();
            disk.app = self.snapshots[&snapshot.position].clone();
        }
        if let Some(first) = persist.entries.first() {
            disk.entries.split_off(&first.index);
            disk.entries.extend(persist.entries.iter().map(|entry| (entry.index, entry.clone())));
        }
        Ok(())
    }

    pub(super) fn fetch(
        &mut self,
        id: ReplicaId,
        restarts: u64,
        request: FetchRequest,
    ) -> Result<(), Violation> {
        if !self.is_running(id, restarts) {
            return Ok(());
        }
        let node = &self.nodes[&id];
        let mut entries = Vec::new();
        let mut bytes = 0;
        if node.disk.entries.contains_key(&request.first) {
            for entry in node.disk.entries.range(request.first..=request.last).map(|(_, e)| e) {
                bytes += entry.size_bytes();
                if bytes > request.bytes_max && !entries.is_empty() {
                    break;
                }
                entries.push(entry.clone());
            }
        }
        self.input(id, Input::Fetched { id: request.id, entries })
    }
}

/// The application.
impl Simulator {
    /// Applies some committed entries.
    pub(super) fn apply(&mut self, id: ReplicaId, restarts: u64) -> Result<(), Violation> {
        if !self.is_running(id, restarts) {
            return Ok(());
        }
        let count = self.rng.size(1, 8);
        let node = self.nodes.get_mut(&id).expect("the replica exists");
        for _ in 0..count {
            let Some(entry) = node.applying.pop_front() else { break };
            if entry.index != node.app.applied.index.next() {
                return Err(format!("{id} received {} after {}", entry.index, node.app.applied));
            }
            self.checks.applied(id, entry.position())?;
            node.app.apply(&entry);
            if let Some(membership) = node.memberships.remove(&entry.index) {
                node.app.membership = membership;
            }
            let digest = *self.digests.entry(entry.index).or_insert(node.app.digest);
            if digest != node.app.digest {
                return Err(format!("{id} has a different state after {}", entry.index));
            }
        }
        let applied = node.app.applied.index;
        if !node.applying.is_empty() {
            self.after(1, Action::Apply(id, restarts));
        }
        self.input(id, Input::Applied(applied))?;
        self.maybe_truncate(id);
        Ok(())
    }

    /// Sometimes writes the application's state to disk, and truncates the log.
    fn maybe_truncate(&mut self, id: ReplicaId) {
        if !self.rng.chance(self.profile.truncate) {
            return;
        }
        let node = self.nodes.get_mut(&id).expect("the replica exists");
        // The replica may have been stopped, because it has applied its own removal.
        let Some(raft) = &mut node.raft else { return };
        let applied = node.app.applied;
        if !node.disk.holds(applied) || applied.index > node.disk.last() {
            return;
        }
        node.disk.app = node.app.clone();
        let retained = self.rng.below(4);
        let index = LogIndex(applied.index.0.saturating_sub(retained)).min(raft.durable());
        let Some(term) = raft.term_at(index) else { return };
        if index <= raft.truncated().index {
            return;
        }
        self.counts.add("truncation");
        let position = LogPosition { index, term };
        raft.step(self.now, Input::Truncate(position)).expect("the replica has not stopped");
        node.disk.entries = node.disk.entries.split_off(&index.next());
        node.disk.truncated = position;
    }
}
