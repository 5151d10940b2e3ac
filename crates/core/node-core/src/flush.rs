//! The end of a turn: the core processes the output of its store, and returns its own to the driver.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use catalog::SYSTEM_RANGE;
use multiraft::{Envelope, RangeId, RangePriority};
use mvcc::engine::Engine;
use raft::{AfterSync, Body, LogIndex, Membership};

use super::peers::frames::FramesOut;
use super::peers::outbox::Urgency;
use super::peers::subscriptions::Waiter;
use super::range::Group;
use super::split::RangeRole;
use super::{Address, ShardCount};
use super::{Blame, DurableWrite, Fatal, Output, Shard};

impl<E: Engine> Shard<E> {
    /// Continues until this member has nothing left to do without further input. Returns the output for the driver.
    ///
    /// This ends a *turn*, whose phases have this order:
    ///
    /// 1. **Advance.** The marked ranges and their replicas process the consequences of all inputs: messages, log writes,
    ///    applied entries and responses.
    /// 2. **Decide.** Replicas begin and end, control decides, leaders move replicas, and jobs report. These decisions
    ///    need the catalog as phase 1 has left it.
    /// 3. **Advance** again, if phase 2 has marked a range. No later phase gives a replica an input that has output.
    /// 4. **Settle.** Each range that was used checks its invariants, and reports its deadline, its memory and its status.
    /// 5. **Plan writes.** Imports, memtable flushes and pauses depend on the memory from phase 4.
    /// 6. **Send.** Frames, node state updates and reports show this node's condition from phase 5.
    ///
    /// # Errors
    /// After [`Fatal`] the core must not be used any more.
    pub fn flush(&mut self, now: Duration) -> Result<Output<E>, Fatal> {
        self.advance(now)?;
        self.check_catch_up(now);
        self.handle_memtable_flushes(now);
        self.handle_catalog(now)?;
        self.run_control(now)?;
        self.move_replicas(now)?;
        self.reconcile_loans(now)?;
        self.run_queries(now)?;
        self.run_jobs(now)?;
        self.run_backups(now)?;
        if self.has_touched_ranges() || !self.lifecycle.log_changes.is_empty() {
            self.advance(now)?;
        }
        self.start_job_tasks(now)?;
        self.continue_coroutines(now);
        self.unpin_stepped(now)?;
        self.settle(now);
        self.schedule_imports(now);
        self.plan_writes(now)?;

        self.report_node(now);
        self.shared.output.crashes = self.quarantine.flush();
        if self.shared.node.is_first() {
            self.shared.output.replayed_alone =
                self.quarantine.replayed_alone(now, self.shared.others.replay);
        }
        self.shared.turn += 1;
        self.shared.ranges_awake = self.groups.len() + self.shared.others.ranges_awake;
        self.shared.writes.shares.clear();
        if self.shared.config.settings.shards != ShardCount::ONE {
            self.send_messages(now);
        }
        let frames = self.shared.take_frames(now);
        self.shared.output.send.extend(frames);
        Ok(std::mem::take(&mut self.shared.output))
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn settle(&mut self, now: Duration) {
        while let Some(range) = self.stepped.pop_first() {
            if let Some(group) = self.groups.get_mut(range) {
                let _blame = Blame::on(range);
                let is_watched = group.is_watched;
                // broken WatchWaitsForNotice: let is_watched = false;
                if is_watched {
                    self.shared.subscribe(now, group, Waiter::Watch);
                }
                let replica = self.shared.replica(range);
                group.assert_invariants(replica);
                note_deadline(&mut self.deadlines, group);
                self.backlog.observe(group);
                let unapplied = replica.raft().committed().0 - replica.raft().applied().0;
                // Writes without a decision do not count. They may wait until this node takes over their sequencer.
                let is_behind = unapplied > self.shared.config.settings.apply_at_once as u64
                    && !group.applying.lacks_decision()
                    && !group.applying.waits_for_time();
                let is_applying = unapplied > 0 && !group.applying.lacks_decision();
                self.quarantine.observe(
                    now,
                    (range, group.first_range()),
                    replica.raft().applied(),
                    is_applying,
                );
                let status = group.is_open.then(|| (range, group.status(replica)));
                self.shared.output.statuses.extend(status);
                self.ranges.behind.set(range, is_behind);
            }
        }
    }

    /// Processes the output of the store until there is none. Each iteration can enable the next one. For example, a new
    /// leader serves waiting requests, and an applied entry allows the next one to be returned.
    fn advance(&mut self, now: Duration) -> Result<(), Fatal> {
        loop {
            while let Some(range) = self.touched.pop_first() {
                if let Some(mut turn) = self.turn(range) {
                    turn.begin_reads(now)?;
                    turn.begin_transfer(now)?;
                    turn.shared.mark_split(turn.group);
                }
                // Their consequences are output of the store.
                self.touched.remove(range);
            }
            self.advance_writes(now)?;
            let output = self.shared.store.flush();
            let idle = output == multiraft::Output::default();
            self.take(now, output)?;
            self.handle_catalog(now)?;
            if idle && !self.has_touched_ranges() {
                return Ok(());
            }
        }
    }

    /// Whether a group or a replica has had an input whose consequences [`Shard::advance`] has not processed.
    fn has_touched_ranges(&self) -> bool {
        !self.touched.is_empty()
            || self.shared.store.has_touched_replicas()
            || self.shared.writes.has_work()
    }

    pub(super) fn take(&mut self, now: Duration, output: multiraft::Output) -> Result<(), Fatal> {
        if let Some(write) = output.write {
            if let Some(first) = self.shared.node.first_mut() {
                first.control.write_begins(now, write.id);
            }
            self.take_write(now, write)?;
        }
        self.shared.frames.liveness(output.support);
        for (node, envelopes) in output.messages {
            for envelope in envelopes {
                let address = self.address_of(envelope.range);
                if let Some(urgency) = self.urgency(&envelope) {
                    self.shared.outbox.message(now, node, address, envelope, urgency);
                } else {
                    self.shared.raft_messages += 1;
                    self.shared.frames.message(node, address, envelope);
                }
            }
        }
        let memberships = self.take_events(now, output.events)?;
        for (range, entries) in output.committed {
            self.shared.subscriptions.commit(now, range, |node| self.shared.outbox.hurry(node));
            if self.apply_while_hibernating(now, range, &entries)? {
                continue;
            }
            let known = memberships.get(&range);
            if let Some(mut turn) = self.turn(range) {
                turn.apply(now, entries, known)?;
            }
        }
        for (range, ready) in output.reads {
            if let Some(mut turn) = self.turn(range) {
                turn.read_confirmed(now, ready);
            }
        }
        for (range, failed) in output.failed_reads {
            if let Some(mut turn) = self.turn(range) {
                turn.read_failed(now, failed.ctx);
            }
        }
        self.shared.output.fetch.extend(output.fetch);
        for (range, send) in output.snapshots {
            self.send_snapshot(range, send);
        }
        Ok(())
    }

    /// How long an append or a commit notice may be held, if nothing waits for it. `None` for all other messages.
    fn urgency(&self, Envelope { range, message }: &Envelope) -> Option<Urgency> {
        let is_notice = match &message.body {
            Body::Commit { .. } => true,
            Body::Append { entries, commit, .. }
                if entries.first().is_some_and(|first| first.index > *commit) =>
            {
                false
            }
            // The follower catches up, or the leader checks for lost messages.
            Body::Append { .. } => return Some(Urgency::Now),
            _ => return None,
        };
        let group = self.groups.get(*range);
        let is_learner = || self.raft_of(*range).membership().learners.contains(&message.to);
        let paced_from = self.shared.config.settings.paced_from;
        let is_busy = || group.is_some_and(|group| group.routes.in_flight() >= paced_from);
        Some(match group.map(|group| &group.range_role) {
            // All nodes act on the catalog.
            _ if *range == SYSTEM_RANGE => Urgency::Now,
            // A learner adds nothing to a quorum, and can use an entry only when it is committed.
            Some(RangeRole::Sequencer(_)) if !is_notice && is_learner() => Urgency::Later,
            Some(_) if !is_notice && is_busy() => Urgency::Paced,
            _ if !is_notice => Urgency::Now,
            // The followers learn from their sequencers that a write is committed. But they must soon know that a term has begun.
            Some(RangeRole::Data(_)) if group.is_some_and(|group| group.serving) => Urgency::Later,
            // Its clients may expect that the members of an etcd apply a write at about the same time.
            Some(RangeRole::Whole) if self.shared.store.priority(*range) == RangePriority::High => {
                Urgency::Now
            }
            _ => Urgency::Notice,
        })
    }

    /// Processes events of all ranges. Returns the membership changes by range and index.
    fn take_events(
        &mut self,
        now: Duration,
        events: Vec<(RangeId, raft::Event)>,
    ) -> Result<BTreeMap<RangeId, BTreeMap<LogIndex, Membership>>, Fatal> {
        let mut memberships = BTreeMap::new();
        let mut events = events.into_iter().peekable();
        while let Some((range, event)) = events.next() {
            let mut of_range = vec![event];
            while let Some((_, event)) = events.next_if(|&(other, _)| other == range) {
                of_range.push(event);
            }
            if of_range.iter().any(|event| matches!(event, raft::Event::Role { .. })) {
                self.shared.subscriptions.forget(range);
                self.backups.role_changed(now, range);
            }
            self.show_election_to_router(range, &of_range);
            for event in &of_range {
                if let raft::Event::EntriesLost { peer, .. } = event
                    && let Some(replica) = self.shared.store.replica(range)
                {
                    let node = crate::range::replicas::node_of(replica, *peer);
                    self.shared.output.rolled_back.push((node, range));
                }
            }
            if self.ranges.observe(range, &of_range) {
                self.moves.unconverged.insert(range);
            }
            if of_range.iter().any(|event| matches!(event, raft::Event::Membership { .. })) {
                self.wake(now, range)?;
            }
            let changes = self.turn(range).map(|mut turn| turn.take_events(now, of_range));
            if let Some(changes) = changes.filter(|changes| !changes.is_empty()) {
                memberships.insert(range, changes);
            }
        }
        Ok(memberships)
    }

    /// A hibernating replica applies no entry, so only its events tell the router of a new leader.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn show_election_to_router(&mut self, range: RangeId, events: &[raft::Event]) {
        // broken RouterHibernatesThroughElection: return;
        if events.iter().any(|event| matches!(event, raft::Event::Role { leader: Some(_), .. })) {
            self.shared.writes.router.term_begins(range);
        }
    }

    /// The address for the messages of a range. The store also answers for ranges of which it has no replica.
    pub(super) fn address_of(&self, range: RangeId) -> Address {
        let known = self.ranges.addresses.get(range).copied();
        known.unwrap_or_else(|| Address::of_range(&self.catalog(), range))
    }

    /// Adds a write to the output. One flush may return several writes, in the order of their ids.
    fn take_write(&mut self, now: Duration, write: multiraft::LogWrite) -> Result<(), Fatal> {
        for group in &write.groups {
            if let Some(snapshot) = &group.snapshot {
                self.drop_held(group.range);
                let mut turn = self.turn(group.range).ok_or_else(|| {
                    let range = group.range.0;
                    Fatal::State(format!("range {range} installs a snapshot, but is not awake"))
                })?;
                turn.install(snapshot)?;
                let sequencer = turn.group.range_role.data().map(|data| data.sequencer);
                self.connect_range(now, group.range, sequencer)?;
            }
        }
        let mut frames = AfterSync::new(FramesOut::default());
        frames.add(write.support, FramesOut::liveness);
        frames.add(write.then, |frames, outbox| {
            for (node, envelopes) in outbox {
                self.shared.raft_messages += envelopes.len() as u64;
                for envelope in envelopes {
                    frames.message(node, self.address_of(envelope.range), envelope);
                }
            }
        });
        let then = frames.map(|frames| frames.encode(self.shared.sender(now)));
        assert!(
            self.shared.output.writes.last().is_none_or(|last| last.id < write.id),
            "the driver receives writes in order"
        );
        if !self.lifecycle.log_changes.is_empty() {
            self.erasures.unsynced = Some(write.id);
        }
        self.shared.output.writes.push(DurableWrite {
            shard: self.shared.shard,
            id: write.id,
            changes: std::mem::take(&mut self.lifecycle.log_changes),
            groups: write.groups,
            liveness: write.liveness.map(Bytes::from),
            then,
        });
        Ok(())
    }
}

/// Updates the deadline of a group in the set of all deadlines.
fn note_deadline<E: Engine>(set: &mut BTreeSet<(Duration, RangeId)>, group: &mut Group<E>) {
    let deadline = group.next_deadline();
    if deadline == group.deadline {
        return;
    }
    if let Some(old) = group.deadline.take() {
        let was_set = set.remove(&(old, group.range));
        assert!(was_set, "the set has the current deadline of a group");
    }
    if let Some(new) = deadline {
        set.insert((new, group.range));
    }
    group.deadline = deadline;
}
