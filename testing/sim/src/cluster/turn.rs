//! Passes events to the cores, and executes their output.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use multiraft::{NodeId, RangeId};
use node_core::NodeInput;
use node_core::ShardId;
use node_core::{
    Fatal, FrameContents, FrameOut, Frames, ImportTarget, Input, Output, SnapshotOut,
    snapshot_message,
};
use raft::{SnapshotOutcome, Term};

use super::catalog::Catalog;
use super::host::{Engine, Process};
use super::{Action, Cluster, FrameInFlight, ProcessAction, SnapshotTransfer};
use crate::check::{Finding, Rules, in_range, unreadable};
use crate::profile::{Support, Version};

/// States are compared when the applied index is a multiple of this number.
const COMPARED_EVERY: u64 = 8;

/// The maximum time until an import continues, after the core has accepted its snapshot.
const OFFER_POLL_US: u64 = 20_000;

/// A member must not stop because of an error.
fn fatal(id: NodeId, error: &Fatal) -> Finding {
    ("members do not stop", format!("n{:x}: {error}", id.0))
}

impl Cluster {
    pub(super) fn process(&mut self, id: NodeId) -> Option<&mut Process> {
        self.hosts.get_mut(&id)?.process.as_deref_mut()
    }

    /// Delivers a frame to its receiver, if it is running.
    pub(super) fn deliver_frame(&mut self, sent: FrameInFlight) -> Result<(), Finding> {
        let host = self.hosts.get(&sent.to);
        if let Some(host) = host.filter(|host| host.paused_until > self.now) {
            self.post(host.paused_until, Action::DeliverFrame(sent));
            return Ok(());
        }
        let FrameInFlight { number, from, to, frame } = sent;
        let is_up = host.is_some_and(|host| host.is_up());
        self.record_arrival(number, is_up);
        if is_up {
            let bytes = frame.len();
            self.trace
                .detail(self.now, format_args!("n{:x} to n{:x}: {bytes} bytes", from.0, to.0));
            self.trace.mix(&[from.0, to.0]);
            self.trace.mix_bytes(&frame);
            for shard in self.hosts[&to].shards.recipients(&frame) {
                self.step_shard(to, shard, Input::Frame(from, frame.clone()))?;
            }
        }
        Ok(())
    }

    /// Executes an action within a process.
    pub(super) fn within(
        &mut self,
        id: NodeId,
        of: u64,
        what: ProcessAction,
    ) -> Result<(), Finding> {
        let Some(host) = self.hosts.get(&id) else { return Ok(()) };
        if host.incarnation != of || !host.is_up() {
            return Ok(());
        }
        if host.paused_until > self.now {
            self.post(host.paused_until, Action::Within(id, of, what));
            return Ok(());
        }
        self.trace.detail(self.now, format_args!("n{:x}: {what:?}", id.0));
        match what {
            ProcessAction::Tick(shard) => self.tick(id, shard),
            ProcessAction::Message(from, to) => self.deliver_message(id, from, to),
            ProcessAction::Resume(shard) => self.resume_shard(id, shard),
            ProcessAction::DirectAnswer(token, answer) => {
                self.query_answered(id, token, Ok(*answer))
            }
            ProcessAction::Frontend(range) => self.frontend_alarm(id, range),
            ProcessAction::TargetedFault(what) => {
                self.inject_targeted_fault(id, what);
                Ok(())
            }
            ProcessAction::Flush(shard) => self.flush(id, shard),
            ProcessAction::LogBegins => self.log_begins(id),
            ProcessAction::LogEnds => self.log_ends(id),
            ProcessAction::JobEnds => self.job_ends(id),
            ProcessAction::Fetched(shard, range, fetch) => self.fetched(id, shard, range, fetch),
            ProcessAction::TaskDone(shard, task) => {
                self.step_shard(id, shard, Input::TaskDone(*task))
            }
            ProcessAction::StoreAnswered(shard, token, result) => {
                self.step_shard(id, shard, Input::StoreAnswered(token, result))
            }
            ProcessAction::LoadBegins(job, token) => {
                self.step(id, NodeInput::LoadBegins(job, token))
            }
            ProcessAction::LoadEnded(range, result) => {
                self.step(id, NodeInput::LoadEnded(range, result))
            }
            ProcessAction::SnapshotSent(out, outcome) => {
                self.step(id, Input::SnapshotSent(out, outcome))
            }
            ProcessAction::Unreachable(peer) => {
                self.step_all(id, || Input::Unreachable(peer, Duration::MAX))
            }
            ProcessAction::Undelivered(peer, frame) => {
                self.step_all(id, || Input::Undelivered(peer, frame.clone()))
            }
            ProcessAction::StoreVersion(version) => self.store_version(id, version),
            ProcessAction::Stop { by, then } => self.stop_if_idle(id, by, then),
        }
    }

    pub(super) fn local(&self, id: NodeId) -> Duration {
        self.hosts[&id].clock.monotonic(self.now)
    }

    /// Passes an event to a shard. The shard is flushed slightly later, together with other events that arrive until then.
    pub(super) fn step_shard(
        &mut self,
        id: NodeId,
        shard: ShardId,
        input: Input<Engine>,
    ) -> Result<(), Finding> {
        let local = self.local(id);
        let release = self.hosts[&id].release();
        let Some(actor) = self.actor(id, shard) else { return Ok(()) };
        if let Some(waiting) = &mut actor.stalled {
            waiting.push_back(input);
            return Ok(());
        }
        actor.shard.step(local, input).map_err(|error| fatal(id, &error))?;
        drop(release);
        self.check(id, shard)?;
        if self.actor(id, shard).is_some_and(|actor| actor.flush_at.is_none()) {
            let at = self.now + self.draw_us(self.plan.profile.batch_us);
            if let Some(actor) = self.actor(id, shard) {
                actor.flush_at = Some(at);
            }
            self.post_within(id, at, ProcessAction::Flush(shard));
        }
        Ok(())
    }

    /// Checks all replicas of a shard.
    pub(super) fn check(&mut self, id: NodeId, shard: ShardId) -> Result<(), Finding> {
        self.record_raft_status(id);
        if self.is_after_disaster {
            return Ok(());
        }
        let Some(core) = self.core(id) else { return Ok(()) };
        let ranges: Vec<_> = core.shard(shard).store().replicas().map(|(range, _)| range).collect();
        ranges
            .into_iter()
            .try_for_each(|range| self.check_replica(id, range).map_err(in_range(id, range)))
    }

    fn check_replica(&mut self, id: NodeId, range: RangeId) -> Result<(), Finding> {
        let host = &self.hosts[&id];
        let Some(raft) = host.raft_of(range) else { return Ok(()) };
        let rules = self.rules.entry(range).or_default();
        let progress = rules.after_event(&self.hosts, (host, range), raft)?;
        let targeted = self.plan.profile.targeted_faults;
        if progress.has_voted {
            self.maybe_target(targeted.vote_one_in, id, "targeted: power failure after a vote");
        }
        if progress.has_committed_as_leader {
            let what = "targeted: leader isolated after a commit";
            self.maybe_target(targeted.commit_one_in, id, what);
        }
        if let Some(term) = progress.elected_in {
            let what = "targeted: leader isolated after its election";
            self.maybe_target(targeted.election_one_in, id, what);
            self.check_no_other_lease_holder(id, range, term)?;
            self.count_versions(id);
            let line = format_args!("n{:x} leads term {term} of range {}", id.0, range.0);
            self.trace.story(self.now, line);
        }
        self.check_single_lease_holder(id, range)
    }

    /// After an election, no leader of an earlier term may hold the range lease according to its own clock, even if it
    /// is paused or isolated.
    fn check_no_other_lease_holder(
        &mut self,
        elected: NodeId,
        range: RangeId,
        term: Term,
    ) -> Result<(), Finding> {
        // Leases are only valid if monotonic clocks do not jump. Otherwise they are not used.
        if self.plan.profile.support != Support::Leased {
            return Ok(());
        }
        self.tally.count("lease holders checked after an election");
        for (&id, host) in self.hosts.iter_mut().filter(|(id, _)| **id != elected) {
            // A suspended member may learn late that it has won an election of an earlier term.
            if host.raft_of(range).is_none_or(|raft| raft.term() > term) {
                continue;
            }
            if let Some(until) = host.lease(range, self.now) {
                let local = host.clock.monotonic(self.now);
                let what = format!(
                    "elected in term {term}, but n{:x} holds the lease until {until:?}, at {local:?}",
                    id.0
                );
                return Err(("one lease holder", what));
            }
        }
        Ok(())
    }

    /// If this node holds the range lease after an event, no other node may hold it. Asking a leader for its lease
    /// has the same effect as a read, because the leader remembers the result. So only half of the seeds do this.
    fn check_single_lease_holder(&mut self, id: NodeId, range: RangeId) -> Result<(), Finding> {
        if self.plan.profile.support != Support::Leased || !self.plan.seed.is_multiple_of(2) {
            return Ok(());
        }
        let Some(until) = self.hosts.get_mut(&id).and_then(|host| host.lease(range, self.now))
        else {
            return Ok(());
        };
        self.tally.count("lease holders checked after an event");
        let mut others = self.hosts.values_mut().filter(|host| host.id != id);
        match others.find_map(|host| Some((host.id, host.lease(range, self.now)?))) {
            Some(rival) => {
                Err(("one lease holder", format!("both {:?} and {rival:?} hold it", (id, until))))
            }
            None => Ok(()),
        }
    }

    /// Counts the combinations of versions when a leader is elected.
    fn count_versions(&mut self, elected: NodeId) {
        let version = self.hosts[&elected].version;
        for other in self.hosts.values().filter(|host| host.is_up()).map(|host| host.version) {
            match (version, other) {
                (Version::Ours, Version::Later) => {
                    self.tally.count("this version leads a future one")
                }
                (Version::Later, Version::Ours) => {
                    self.tally.count("a future version leads an older one");
                }
                _ => {}
            }
        }
    }

    fn tick(&mut self, id: NodeId, shard: ShardId) -> Result<(), Finding> {
        let now = self.now;
        // An earlier deadline may have replaced this one.
        match self.actor(id, shard).and_then(|actor| actor.tick_at.take_if(|due| *due <= now)) {
            Some(_) => self.flush(id, shard),
            None => Ok(()),
        }
    }

    pub(super) fn flush(&mut self, id: NodeId, shard: ShardId) -> Result<(), Finding> {
        let local = self.local(id);
        let release = self.hosts[&id].release();
        let Some(actor) = self.actor(id, shard) else { return Ok(()) };
        // A thread stalls between two turns.
        if actor.flush_at.take().is_none() && actor.stalled.is_some() {
            return Ok(());
        }
        if actor.shard.next_deadline().is_some_and(|deadline| deadline <= local) {
            actor.shard.step(local, Input::Tick).map_err(|error| fatal(id, &error))?;
        }
        let before = actor.shard.counts();
        let output = actor.shard.flush(local).map_err(|error| fatal(id, &error))?;
        let after = actor.shard.counts();
        drop(release);
        if after.confirmed_by_lease > before.confirmed_by_lease {
            self.tally.count("reads confirmed by lease");
        }
        if after.confirmed_by_quorum > before.confirmed_by_quorum {
            self.tally.count("reads confirmed by quorum");
        }
        self.check(id, shard)?;
        self.store_crashes(id, &output.crashes);
        self.execute_output(id, shard, output)?;
        self.wake(id, shard);
        Ok(())
    }

    /// Schedules the next deadline of a shard.
    fn wake(&mut self, id: NodeId, shard: ShardId) {
        let now = self.now;
        let clock = self.hosts[&id].clock;
        let Some(actor) = self.actor(id, shard) else { return };
        let Some(deadline) = actor.shard.next_deadline() else { return };
        let at = clock.when(deadline).max(now);
        if actor.tick_at.is_none_or(|due| at < due) {
            actor.tick_at = Some(at);
            self.post_within(id, at, ProcessAction::Tick(shard));
        }
    }

    /// Reads the keys that a commit does not name from the member that has applied it. Returns `None` if a snapshot or a
    /// compaction has removed them in the same turn.
    fn with_all_keys(
        &mut self,
        (id, range): (NodeId, RangeId),
        commit: &Arc<mvcc::Commit>,
    ) -> Result<Option<Arc<mvcc::Commit>>, Finding> {
        let Some(deletions) = &commit.span_deletions else { return Ok(Some(Arc::clone(commit))) };
        if deletions.lease.is_some() {
            self.tally.count("lease with more keys than an entry can name");
        }
        let Some(view) = self.view(id, range) else {
            return Ok(None);
        };
        let Ok(parts) = view.events(commit.revision..=commit.revision) else { return Ok(None) };
        let mut changes = Vec::new();
        for part in parts {
            let part = part.map_err(unreadable)?;
            changes.extend_from_slice(&part.changes);
        }
        Ok(Some(Arc::new(mvcc::Commit::new(commit.revision, changes))))
    }

    /// Shows the changes of ranges to the frontends and the checkers.
    fn publish(&mut self, id: NodeId, output: &mut Output<Engine>) -> Result<(), Finding> {
        let has_new_records = output.published.iter().any(|(range, _)| *range == Catalog::RANGE);
        for range in output.replaced.drain(..) {
            self.tally.count("snapshot installed");
            self.notify_frontend(id, range, None);
        }
        for (range, commit) in output.published.drain(..) {
            self.charge_writes(id, range, &commit);
            self.observe_sequencer(id, range)?;
            if let Some(named) = self.with_all_keys((id, range), &commit)? {
                let rules = self.rules.entry(range).or_default();
                rules.published(id, &named, self.now).map_err(in_range(id, range))?;
            }
            self.rules.entry(range).or_default().applied_revision(commit.revision.0);
            self.notify_frontend(id, range, Some(commit));
        }
        if has_new_records
            && (self.plan.profile.splits_and_merges || self.plan.profile.splits_default)
        {
            self.check_descriptors(id)?;
        }
        for range in output.moved.drain(..) {
            self.close_moved(id, range);
        }
        for range in output.deleted.drain(..) {
            self.tally.count("keyspace deleted");
            self.close(id, range);
        }
        if has_new_records {
            self.maybe_stall(id);
        }
        if output.writes.iter().any(|write| !write.changes.is_empty()) {
            self.check_names(id)?;
        }
        self.compare_states(id, false)
    }

    fn execute_output(
        &mut self,
        id: NodeId,
        shard: ShardId,
        mut output: Output<Engine>,
    ) -> Result<(), Finding> {
        if shard == ShardId::FIRST {
            self.observe_upgrade(id, output.store_version)?;
        }
        self.check_jobs(id, shard)?;
        self.observe_backups(id, shard)?;
        self.observe_commit_times(id, &output)?;
        let replaced = output.replaced.clone();
        self.publish(id, &mut output)?;
        self.observe_right_hand_ranges(id, &replaced);
        let Some(process) = self.process(id) else { return Ok(()) };
        process.imports.extend(output.imports);
        output.writes.into_iter().for_each(|write| process.log_queue.write(write));
        process.log_queue.truncate(output.truncate);
        if !process.log_queue.is_empty() && !process.syncing {
            self.post_within(id, self.now, ProcessAction::LogBegins);
        }
        self.send_messages(id, shard, output.messages);
        self.send(id, output.send)?;
        for (token, reply) in output.replies {
            self.restore_begun(id, token, &reply)?;
            self.next_setting_answered(id, token, &reply)?;
            self.commit_wait_answered(id, token, reply.as_ref().err())?;
            self.replied(id, token, reply);
        }
        for (to, token, redirect) in output.redirects {
            self.tally.count("write redirected to the shard of its sequencer");
            self.step_shard(id, to, Input::Redirected(token, redirect))?;
        }
        for (token, loader) in output.loaders {
            self.restore_data(id, token, loader);
        }
        for (token, point) in output.ready {
            self.check_opened(id, token, &point)?;
            self.opened(id, token, &point)?;
            self.commit_wait_answered(id, token, point.as_ref().err())?;
            self.read_index(id, token, point)?;
        }
        self.queries_answered(id, output.answerers, output.answers)?;
        for call in output.store_calls {
            self.check_may_call_store(id)?;
            self.call_store(id, shard, call);
        }
        for task in output.tasks {
            self.begin_task(id, shard, task)?;
        }
        for (range, fetch) in output.fetch {
            let takes = self.draw_us(2_000);
            self.post_within(id, self.now + takes, ProcessAction::Fetched(shard, range, fetch));
        }
        if output.shrink_log {
            self.process(id).into_iter().for_each(|process| process.log_queue.shrink());
            self.post_within(id, self.now, ProcessAction::LogBegins);
        }
        self.close_unused(id);
        self.check_replicas(id, shard)?;
        if shard == ShardId::FIRST {
            self.check_memtable_flushes(id)?;
        }
        self.send_snapshots(id, shard)?;
        if let Some((peer, range)) = output.rolled_back.first() {
            let what = format!("n{:x} refuses n{:x} because of range {}", id.0, peer.0, range.0);
            return Err(("no intact disk counts as rolled back", what));
        }
        if output.measure {
            self.measure(id)?;
        }
        if output.removed {
            self.trace.story(self.now, format_args!("n{:x} is removed, and ends", id.0));
            self.tally.count("member removed");
            self.check_empty(id)?;
            self.end_process(id);
            self.hosts.entry(id).and_modify(|host| host.removed = true);
        }
        Ok(())
    }

    /// Compares the states of a node with those of other replicas at the same applied index. This reads whole states, so it
    /// is only done at certain indices, and when `wanted`.
    pub(super) fn compare_states(&mut self, id: NodeId, wanted: bool) -> Result<(), Finding> {
        let was_full = self.hosts.values().any(|host| host.has_crashed_after_full_state);
        let process = self.hosts.get_mut(&id).and_then(|host| host.process.as_deref_mut());
        let Some(Process { core, compared, .. }) = process else { return Ok(()) };
        for (range, _) in core.replicas() {
            let Some(machine) = core.machine_of(range) else { continue };
            let (applied, compared) = (machine.applied().index, compared.entry(range).or_default());
            if *compared != applied && (wanted || applied % COMPARED_EVERY == 0) {
                *compared = applied;
                let rules = self.rules.entry(range).or_default();
                rules.state(id, &machine.view(), was_full).map_err(in_range(id, range))?;
            }
        }
        Ok(())
    }

    /// Checks the consensus messages in a frame.
    fn check_sent(
        &mut self,
        from: NodeId,
        messages: &[multiraft::Envelope],
    ) -> Result<(), Finding> {
        let host = &self.hosts[&from];
        let is_checked = |range| {
            !self.is_after_disaster
                && (host.raft_of(range).is_some() || host.mirror.ranges().any(|own| own == range))
        };
        for multiraft::Envelope { range, message } in
            messages.iter().filter(|one| is_checked(one.range))
        {
            self.rules
                .entry(*range)
                .or_default()
                .sent(host.mirror.latest(*range), message)
                .map_err(in_range(from, *range))?;
        }
        Ok(())
    }

    /// Sends frames over the network.
    pub(super) fn send(&mut self, from: NodeId, frames: Frames) -> Result<(), Finding> {
        for FrameOut { to, bytes: frame, .. } in frames {
            if let Some(all) = &mut self.frames {
                all.push(frame.clone());
            }
            let number = self.next_frame_number();
            let outer = FrameContents::of(&frame);
            let inner = outer.relayed.as_ref().map(|(to, inner)| (*to, FrameContents::of(inner)));
            self.tally.add("frame relayed", inner.is_some().into());
            let (recipient, content) =
                inner.as_ref().map_or((to, &outer), |(to, inner)| (*to, inner));
            self.tally.count("frame sent");
            self.tally.add("raft message sent", content.messages.len() as u64);
            let is_traced = |range| self.trace.wants_data() && range == Catalog::RANGE;
            let traced = outer.messages.iter().filter(|one| is_traced(one.range));
            let messages: Vec<_> = traced.map(|one| one.message.clone()).collect();
            if let Err(broken) = self.check_sent(from, &content.messages) {
                self.record_messages(number, (from, to), &messages, None);
                return Err(broken);
            }
            for message in &content.liveness {
                self.tally.count("store promises checked");
                Rules::sent_liveness(&self.hosts[&from], recipient, message)?;
            }
            if self.is_deaf(recipient, &content.messages) || !self.net.carries(to, frame.len()) {
                self.record_messages(number, (from, to), &messages, None);
                continue;
            }
            let once = outer.has_requests;
            let fate = self.net.send(self.now, (from, to), &self.plan.profile, once);
            self.record_messages(number, (from, to), &messages, Some(&fate));
            if fate.lost {
                self.tally.count("message lost");
            }
            if fate.late {
                self.tally.count("message late");
            }
            if fate.arrivals.len() > 1 {
                self.tally.count("message duplicated");
            }
            let is_up = self.hosts.get(&to).is_some_and(|host| host.is_up());
            if once && !is_up && self.net.draw(2) == 0 {
                self.tally.count("request returned by the transport");
                let at = self.now + self.draw_us(300_000);
                self.post_within(from, at, ProcessAction::Undelivered(to, frame));
                self.post_within(from, at, ProcessAction::Unreachable(to));
                continue;
            }
            if (!is_up || !self.net.reaches(from, to)) && self.net.draw(8) == 0 {
                let at = self.now + self.draw_us(500_000);
                self.post_within(from, at, ProcessAction::Unreachable(to));
            }
            if fate.late && self.plan.profile.late_by_hours && !self.healed {
                self.late.push(FrameInFlight { number, from, to, frame });
                continue;
            }
            for at in fate.arrivals {
                self.post(
                    at,
                    Action::DeliverFrame(FrameInFlight { number, from, to, frame: frame.clone() }),
                );
            }
        }
        Ok(())
    }

    fn send_snapshots(&mut self, id: NodeId, shard: ShardId) -> Result<(), Finding> {
        let local = self.local(id);
        while let Some(actor) = self.actor(id, shard) {
            let next = actor.shard.next_snapshot(local).map_err(|error| fatal(id, &error))?;
            let Some((out, view)) = next else { break };
            self.check_snapshot(id, out.range, &view)?;
            self.send_snapshot(id, out, view);
        }
        Ok(())
    }

    fn send_snapshot(&mut self, id: NodeId, out: SnapshotOut, view: mvcc::View) {
        let takes = self.draw_us(self.plan.profile.snapshot_us);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let incarnation = host.incarnation;
        let Some(process) = &mut host.process else { return };
        self.tally.count("snapshot sent");
        // The result must find this shard, even if the range is deleted meanwhile.
        process.core.owner(out.range);
        let term = process.core.replica(out.range).map_or(0, |replica| replica.raft().term().0);
        let (number, to) = (self.next_frame_number(), out.node);
        self.record_snapshot(number, (id, to), term);
        let transfer =
            SnapshotTransfer { number, from: (id, incarnation), to, out, view, offer: None };
        self.post(self.now + takes, Action::DeliverSnapshot(Box::new(transfer)));
    }

    /// Offers a snapshot to its receiver. When the receiver accepts it, delivers it if both processes are still running
    /// and connected.
    pub(super) fn deliver_snapshot(
        &mut self,
        mut transfer: SnapshotTransfer,
    ) -> Result<(), Finding> {
        let ((from, incarnation), to) = (transfer.from, transfer.to);
        let sender = &self.hosts[&from];
        let alive = sender.is_up() && sender.incarnation == incarnation;
        let connected = alive && self.connects(from, to) && self.net.carries(to, usize::MAX);
        let old = self.view(to, transfer.out.range).filter(|old| old.applied().index > 0);
        let skips = old.is_some_and(|old| old.span_version() < transfer.view.span_version());
        let outcome = match self.offer_snapshot(&mut transfer, connected)? {
            Poll::Pending => {
                let takes = self.draw_us(OFFER_POLL_US);
                let at = self.hosts[&to].paused_until.max(self.now + takes);
                self.post(at, Action::DeliverSnapshot(Box::new(transfer)));
                return Ok(());
            }
            Poll::Ready(Some(target)) => self.receive_snapshot(&transfer, target, connected)?,
            Poll::Ready(None) => SnapshotOutcome::Failed,
        };
        let is_delivered = matches!(outcome, SnapshotOutcome::Delivered(_));
        self.record_arrival(transfer.number, is_delivered);
        self.tally.add("split or merge: skipped by a snapshot", (skips && is_delivered).into());
        if alive {
            self.check_pin(from, &transfer.out)?;
            let takes = self.draw_us(self.plan.profile.delay_us.1);
            let what = ProcessAction::SnapshotSent(transfer.out, outcome);
            self.post(self.now + takes, Action::Within(from, incarnation, what));
        }
        Ok(())
    }

    /// Returns the answer of the receiver to a snapshot. The first call passes the offer to its core.
    fn offer_snapshot(
        &mut self,
        transfer: &mut SnapshotTransfer,
        connected: bool,
    ) -> Result<Poll<Option<ImportTarget<Engine>>>, Finding> {
        let Some(host) = self.hosts.get_mut(&transfer.to) else { return Ok(Poll::Ready(None)) };
        let Some(process) = &mut host.process else { return Ok(Poll::Ready(None)) };
        Ok(match transfer.offer {
            _ if host.paused_until > self.now => Poll::Pending,
            Some((incarnation, token)) if incarnation == host.incarnation => {
                process.imports.remove(&token).map_or(Poll::Pending, Poll::Ready)
            }
            None if connected => {
                let token = process.next_token();
                transfer.offer = Some((host.incarnation, token));
                self.step(transfer.to, Input::SnapshotOffered(transfer.out.range, token))?;
                Poll::Pending
            }
            _ => Poll::Ready(None),
        })
    }

    /// Checks that the sender still has the entries after the snapshot in its log.
    fn check_pin(&mut self, from: NodeId, out: &SnapshotOut) -> Result<(), Finding> {
        let Some(process) = self.process(from) else { return Ok(()) };
        let pinned = process.core.with(out.range).pinned(out.range, out.send.to);
        let raft = process.core.replica(out.range).map(multiraft::Replica::raft);
        // A pin ends with its leadership, even if the core still lists it.
        let raft = raft.filter(|raft| raft.is_leader() && raft.term() == out.send.term);
        let (Some(position), Some(raft)) = (pinned, raft) else {
            self.tally.count("snapshot without a pin");
            return Ok(());
        };
        let (truncated, last) = (raft.truncated().index, raft.last().index);
        let peer = raft.peers().find(|peer| peer.id == out.send.to);
        let has = peer.map_or(position, |peer| peer.matched.max(position));
        if truncated > has {
            let what = format!("n{:x} has cut its log at {truncated}, the peer has {has}", from.0);
            return Err(("the log after a snapshot is kept", what));
        }
        if last > position {
            self.tally.count("entries written during a snapshot");
        }
        Ok(())
    }

    fn receive_snapshot(
        &mut self,
        transfer: &SnapshotTransfer,
        target: ImportTarget<Engine>,
        connected: bool,
    ) -> Result<SnapshotOutcome, Finding> {
        let SnapshotTransfer { from: (from, _), to, ref out, ref view, .. } = *transfer;
        let broken = |what: String| -> Finding { ("snapshots are complete", what) };
        let cut = !connected || (!self.healed && self.net.draw(5) == 0);
        let Ok((position, envelope)) = snapshot_message(out, view) else {
            self.step(to, Input::ImportFailed(out.range))?;
            return Ok(SnapshotOutcome::Failed);
        };
        if out.range != Catalog::RANGE {
            self.tally.count("snapshot of a keyspace");
        }
        let mut import = mvcc::Import::begin(target.partition, target.limits);
        for chunk in view.export() {
            let chunk = chunk.map_err(|error| broken(error.to_string()))?;
            if let Err(error) = import.push(&chunk) {
                return self.import_fails(to, out.range, &error);
            }
            if cut && (self.healed || self.net.draw(2) == 0) {
                self.tally.count("snapshot connection lost");
                self.step(to, Input::ImportFailed(out.range))?;
                return Ok(SnapshotOutcome::Failed);
            }
            if cut {
                self.tally.count("snapshot interrupted");
                self.crash(to, false, None);
                let takes = self.draw_us(2_000_000);
                self.post(self.now + takes, Action::Restart(to));
                return Ok(SnapshotOutcome::Failed);
            }
        }
        let state = match import.finish() {
            Ok(state) => state,
            Err(error) => return self.import_fails(to, out.range, &error),
        };
        if out.range == Catalog::RANGE {
            catalog::check_records(&state.view()).map_err(|error| broken(error.to_string()))?;
        }
        node_core::check_imported(&state.view(), keyspace::Origin::Cluster, &|| {})
            .map_err(|error| broken(error.to_string()))?;
        self.tally.count("snapshot received");
        self.trace.story(
            self.now,
            format_args!("n{:x} has n{:x}'s snapshot at {position}", to.0, from.0),
        );
        self.step(to, Input::SnapshotStaged(from, envelope, Box::new(state)))?;
        Ok(SnapshotOutcome::Delivered(position.index))
    }

    /// Only a full disk may refuse a snapshot.
    fn import_fails(
        &mut self,
        id: NodeId,
        range: RangeId,
        error: &mvcc::ImportError,
    ) -> Result<SnapshotOutcome, Finding> {
        if !matches!(error, mvcc::ImportError::Engine(mvcc::engine::EngineError::Full { .. })) {
            return Err(("snapshots are complete", error.to_string()));
        }
        self.tally.count("snapshot refused by a full disk");
        self.step(id, Input::ImportFailed(range))?;
        Ok(SnapshotOutcome::Failed)
    }
}
