//! What a node exchanges with its peers: frames and snapshots.
//!
//! `frames` collects the outgoing messages. `outgoing` and `incoming` decide which snapshots are sent and received next, and
//! `pins` keeps the log for them. `links` finds a way around a broken link.
//! This module passes incoming frames to their ranges, and reacts when a peer is lost or stops.

pub(super) mod frames;
pub(super) mod incoming;
pub(super) mod inspect;
pub(super) mod links;
pub(super) mod outgoing;
pub(super) mod pins;
mod received;

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catalog::SYSTEM_RANGE;
use etcd::{Command, Error};
use multiraft::{Envelope, NodeId, RangeId};
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use prost::Message as _;
use raft::{Body, LogIndex, PeerFlow, ReplicaId, RoleKind, SendSnapshot, SnapshotOutcome};

pub(super) use self::received::Received;
use crate::boot::partitions_of;
use crate::core::cluster::nodes::{Condition, DiskUse};
use crate::core::{Core, Fatal, Frames, ImportTarget, Lane, Origin, SnapshotOut, Token};
use crate::wire::{self, pb};

/// The maximum time that a removed member waits for responses of the leader. The leader keeps the connection for
/// longer (`FAREWELL`).
const REMOVED_WAIT: Duration = Duration::from_secs(1);

impl<E: Engine> Core<E> {
    pub(super) fn frame(&mut self, now: Duration, from: NodeId, bytes: Bytes) -> Result<(), Fatal> {
        let Some(mut frame) = decode(from, bytes) else { return Ok(()) };
        self.shared.links.heard(now, from);
        let relayed = take(&mut frame.relayed);
        self.take_frame(now, from, frame)?;
        for pb::Relayed { from: origin, to, is_bulk, frame } in relayed {
            if self.shared.links.has_peer(NodeId(to)) {
                let lane = if is_bulk { Lane::Bulk } else { Lane::First };
                let passed = vec![pb::Relayed { from: from.0, to: 0, is_bulk, frame }];
                let out = self.shared.sender().bare(NodeId(to), lane, passed);
                self.shared.output.send.push(out);
            } else if origin != 0
                // The relay vouches for the origin. A new node does not know its peers before it has the catalog.
                && origin != self.shared.config.node.0
                && let Some(frame) = decode(NodeId(origin), frame)
            {
                self.shared.links.relayed(now, NodeId(origin), from);
                self.take_frame(now, NodeId(origin), frame)?;
            }
        }
        Ok(())
    }

    /// Chooses the relays, and probes the broken links. The core calls this in each turn.
    pub(super) fn check_links(&mut self, now: Duration) {
        let raft::Config { heartbeat_interval, election_timeout, .. } = self.shared.config.replica;
        if !self.shared.nodes.send_heartbeats {
            return;
        }
        let times = (heartbeat_interval, (election_timeout / 2).max(3 * heartbeat_interval));
        for (peer, is_new) in self.shared.links.check(now, self.shared.config.node, times) {
            let probe = self.shared.sender().probe(peer);
            self.shared.output.send.push(probe);
            if is_new {
                // A forwarded write may have arrived, and may still be answered. The peer says which ones have not.
                self.shared.frames.bulk(peer, 16).fence = self.shared.next_id - 1;
                self.requests_lost(now, peer, Duration::ZERO);
            }
        }
    }

    /// The node that relays the frames for a peer. Its snapshots must take the same way.
    #[must_use]
    pub fn relay_to(&self, peer: NodeId) -> Option<NodeId> {
        self.shared.links.relays().get(&peer).map(|relay| relay.node)
    }

    /// Decides whether the replicas have caught up since the start. The core calls this in each turn.
    pub(super) fn check_catch_up(&mut self, now: Duration) {
        if self.catch_up.is_over() {
            return;
        }
        let shared = &self.shared;
        let raft::Config { heartbeat_interval, election_timeout, .. } = shared.config.replica;
        let has_called = |node: &placement::Node| match shared.heard_since.get(&NodeId(node.id)) {
            Some(&since) => now >= since + 3 * heartbeat_interval,
            None => node.id == shared.config.node.0 || now >= self.began_at + election_timeout,
        };
        let applied = |range| {
            let replica = shared.store.replica(range).filter(|_| !shared.is_disk_full())?;
            let leader = replica.node_of(replica.raft().leader()?)?;
            shared.heard_since.contains_key(&leader).then(|| replica.raft().applied())
        };
        let nodes = &shared.nodes.all;
        self.catch_up.check(!nodes.is_empty() && nodes.iter().all(has_called), applied);
        self.shared.nodes.own.is_catching_up = !self.catch_up.is_over();
    }

    /// Notes what a peer says about itself, if this frame does.
    fn take_report(&mut self, from: NodeId, frame: &mut pb::Frame) {
        if let Some(report) = frame.links.take() {
            self.shared.links.reported(from, report);
        }
        if let Some(progress) = frame.checkpoint_progress
            && self.system_group().leader == Some(from)
        {
            self.shared.checkpoints.leader = Some((from, progress));
        }
        let Some(is_full) = frame.disk_full else { return };
        self.shared.space.peer_reports(from, is_full, take(&mut frame.refused_keyspaces));
        self.shared.nodes.peer_declines(from, frame.declines_leadership);
        self.shared.nodes.peer_has_deleted(from, frame.deleted_keyspaces);
        let disk = DiskUse { percent: frame.disk_percent, size_mib: frame.disk_mib };
        self.shared.nodes.disks.insert(from, disk);
        let pb::Frame { has_slow_disk, has_stuck_disk, is_catching_up, .. } = *frame;
        let before = self
            .shared
            .nodes
            .conditions
            .insert(from, Condition { has_slow_disk, has_stuck_disk, is_catching_up });
        self.shared.nodes.is_changed |=
            before.is_some_and(|before| before.has_slow_disk && !has_slow_disk);
    }

    /// Processes a frame that has arrived on any way.
    fn take_frame(
        &mut self,
        now: Duration,
        from: NodeId,
        mut frame: pb::Frame,
    ) -> Result<(), Fatal> {
        self.shared.heard_since.entry(from).or_insert(now);
        self.shared.processes.insert(from, frame.process);
        self.quorum.heard(now, from);
        self.reachable(now, from);
        self.take_report(from, &mut frame);
        for times in frame.lease_times {
            if let Some(group) = self.groups.get_mut(RangeId(times.range)) {
                group.lease_times = Some(Box::new((now, times)));
            }
        }
        self.controller.loads_reported(now, frame.loads);
        for message in frame.liveness {
            self.shared.nodes.alive_at.insert(from, now);
            match wire::liveness::decode(message) {
                Ok(message) => self.shared.store.receive_liveness(now, from, message),
                Err(error) => self.not_understood(from, &error),
            }
        }
        for message in frame.messages {
            match wire::message::decode(message) {
                // INVARIANT: The message of a snapshot is received together with its data, on a separate stream.
                // Without the data this member would acknowledge entries that it does not have.
                Ok(Envelope {
                    message: raft::Message { body: Body::InstallSnapshot { .. }, .. },
                    ..
                }) => {
                    tracing::warn!(
                        peer = format_args!("{:x}", from.0),
                        "dropped a snapshot without its data"
                    );
                }
                Ok(envelope) if has_entries(&envelope) && self.ignores_entries(envelope.range) => {}
                Ok(envelope) => {
                    self.catch_up.observe(&envelope);
                    self.receive(now, from, envelope)?;
                }
                Err(error) => self.not_understood(from, &error),
            }
        }
        if frame.fence > 0 {
            let received = self.shared.received.entry(from).or_default();
            self.shared.frames.bulk(from, 32).missed =
                Some(received.fence(frame.process, frame.fence));
        }
        for forward in frame.forwards {
            self.forwarded(now, (from, frame.process), forward)?;
        }
        for pb::WriteReport { root, report } in frame.write_reports {
            self.receive_report(now, RangeId(root), report)?;
        }
        for reply in frame.forward_replies {
            let router = &mut self.shared.writes.router;
            if let Some(key) = router.forwarded_as(from, reply.id) {
                router.answered(now, key, crate::core::range::forward::answer_of(reply));
            } else if let Some(mut turn) = self.turn_for_request(now, RangeId(reply.range))? {
                turn.forward_answered(now, from, reply);
            }
        }
        for point in frame.read_indexes {
            if let Some(mut turn) = self.turn_for_new(now, RangeId(point.range))? {
                turn.read_index_of_peer(now, from, point);
            }
        }
        for reply in frame.read_index_replies {
            if let Some(mut turn) = self.turn_for_request(now, RangeId(reply.range))? {
                turn.read_index_answered(now, from, reply);
            }
        }
        self.receive_queries(now, from, frame.queries, frame.query_replies)?;
        if let Some(missed) = frame.missed {
            self.peer_has_missed(now, from, frame.process, missed);
        }
        Ok(())
    }

    /// Logs that a message was ignored because this version does not support it. Logs once for each peer, because a
    /// newer version may send such messages all the time.
    fn not_understood(&mut self, from: NodeId, error: &wire::Malformed) {
        if self.not_understood.insert(from) {
            let peer = format_args!("{:x}", from.0);
            tracing::warn!(peer, %error, "ignored a message; further ones from this peer are not logged");
        }
    }

    /// Processes a request that a peer has forwarded.
    fn forwarded(
        &mut self,
        now: Duration,
        (from, process): (NodeId, u32),
        forward: pb::Forward,
    ) -> Result<(), Fatal> {
        let range = RangeId(forward.range);
        let origin = Origin::Peer(from, forward.id, raft::Term(forward.term));
        if ![0, self.shared.config.process].contains(&forward.process) {
            // INVARIANT: A process executes no request that was forwarded to an earlier one. The last message of the
            // earlier process may have reported that it was not received, so the peer may have repeated it.
            self.shared.answer(range, 0, origin, Err(Error::NotLeader));
            return Ok(());
        }
        if !self.shared.received.entry(from).or_default().admits(process, forward.id) {
            self.shared.answer(range, 0, origin, Err(Error::NotLeader));
            return Ok(());
        }
        // A request that waits must not keep its whole frame in memory.
        let encoded = bytes::Bytes::copy_from_slice(&forward.request);
        match wire::request::decode_request(forward.kind, encoded) {
            Ok(request) => {
                let caller = wire::request::decode_caller(forward.caller);
                let range = catalog::RangeRef { id: range, generation: Some(forward.generation) };
                self.request(now, range, origin, Command { caller, request })?;
            }
            Err(error) => {
                tracing::warn!(peer = format_args!("{:x}", from.0), %error, "invalid forwarded request");
                let answer = Err(Error::Storage(error.to_string()));
                self.shared.answer(range, 0, origin, answer);
            }
        }
        Ok(())
    }

    pub(super) fn unreachable(
        &mut self,
        now: Duration,
        node: NodeId,
        lost_at: Duration,
    ) -> Result<(), Fatal> {
        if let Some(relay) = self.shared.links.relays().get(&node) {
            // The transport still tries the link itself, which only the earlier frames have used.
            self.requests_lost(now, node, lost_at.min(relay.since));
            return Ok(());
        }
        // Report the loss only once. If the peer has sent nothing since the last report, no replica is sending entries
        // to it, and thousands of ranges need not process this event again.
        if self.shared.heard_since.remove(&node).is_some() {
            self.shared.store.unreachable(now, node)?;
        }
        self.shared.unreachable.insert(node);
        self.unpin_lost(now, node)?;
        self.requests_lost(now, node, lost_at);
        Ok(())
    }

    /// The requests that were sent to a peer until `lost_at` may be lost.
    fn requests_lost(&mut self, now: Duration, node: NodeId, lost_at: Duration) {
        self.shared.writes.router.fail_at(
            now,
            node,
            &Error::TimeoutDueToConnectionLost,
            |sent, command| sent.ends_with_connection(&command.request, lost_at),
        );
        // Only ranges that have sent a request to this peer are affected.
        let asked = self.shared.asked.remove(&node).unwrap_or_default();
        for range in asked {
            if let Some(mut turn) = self.turn(range) {
                turn.peer_lost(now, node, lost_at);
            }
        }
    }

    /// This member has applied its removal from the cluster, or a peer has reported it.
    pub(super) fn removed(&mut self, now: Duration) {
        self.shared.removed_until.get_or_insert(now + REMOVED_WAIT);
        self.answer_without_applying();
    }

    /// Sends the responses of all ranges that only wait until this member has applied them.
    pub(super) fn answer_without_applying(&mut self) {
        for range in self.groups() {
            if let Some(mut turn) = self.turn(range) {
                turn.answer_without_applying();
            }
        }
    }

    /// Whether this member was removed from the cluster and does not wait for responses any more.
    pub(super) fn ends_after_removal(&self, now: Duration) -> bool {
        let waits = || self.groups.values().any(|group| group.routes.has_forwarded());
        self.shared.removed_until.is_some_and(|until| until <= now || !waits())
    }

    /// Transfers the leadership of all ranges. Answers the request when `default` has another leader, or the system range
    /// if this node does not lead `default`.
    pub(super) fn step_down(&mut self, now: Duration, token: Token) -> Result<(), Fatal> {
        self.shared.nodes.is_stopping = true;
        let awaited = if self.shown_group().serving { self.shown_range() } else { SYSTEM_RANGE };
        for range in self.groups() {
            let origin = if range == awaited { Origin::Local(token) } else { Origin::None };
            if let Some(mut turn) = self.turn(range) {
                turn.step_down(now, origin)?;
            }
        }
        Ok(())
    }

    /// Whether this member still waits for proposals, so that it does not know their outcome yet.
    #[must_use]
    pub fn has_proposals_in_flight(&self) -> bool {
        self.groups.values().any(|group| {
            group.routes.in_flight() > 0
                || group.range_role.root().is_some_and(|root| root.coordinator.under_way() > 0)
        })
    }

    /// Ends the work for other members, and returns the last frames for them. The core must not be used after this.
    pub fn close(&mut self) -> Frames {
        for range in self.groups() {
            if let Some(mut turn) = self.turn(range) {
                turn.answer_peers();
            }
        }
        let peers: Vec<NodeId> = self.shared.heard_since.keys().copied().collect();
        for peer in peers {
            let missed = self.shared.received.remove(&peer).unwrap_or_default().close();
            self.shared.frames.bulk(peer, 32).missed = Some(missed);
        }
        take(&mut self.shared.frames).encode(&self.shared.sender())
    }

    /// A process of a peer has not received these forwarded requests, and will never execute them.
    fn peer_has_missed(&mut self, now: Duration, peer: NodeId, process: u32, missed: pb::Missed) {
        self.shared
            .writes
            .router
            .fail_at(now, peer, &Error::NotLeader, |sent, _| sent.is_missed(process, missed));
        if missed.up_to == u64::MAX {
            self.shared.unreachable.insert(peer);
        }
        for range in self.groups() {
            if let Some(mut turn) = self.turn(range) {
                for id in turn.group.routes.not_received_by(missed, peer, process) {
                    turn.not_received(id);
                }
                turn.route_waiting(now);
            }
        }
    }

    /// This frame was never sent to the peer, because there was no connection. So its requests can be sent again.
    pub(super) fn undelivered(&mut self, now: Duration, peer: NodeId, frame: Bytes) {
        let (peer, frame) = inspect::FrameContents::of(&frame).relayed.unwrap_or((peer, frame));
        let forwards = pb::Frame::decode(frame).unwrap_or_default().forwards;
        if forwards.is_empty() && self.relay_to(peer).is_some() {
            return;
        }
        self.shared.unreachable.insert(peer);
        let mut ranges: BTreeMap<_, Vec<u64>> = BTreeMap::new();
        for forward in forwards {
            let router = &mut self.shared.writes.router;
            if let Some(call) = router.forwarded_as(peer, forward.id) {
                router.answered(now, call, Err(Error::NotLeader));
            }
            ranges.entry(RangeId(forward.range)).or_default().push(forward.id);
        }
        for (range, ids) in ranges {
            if let Some(mut turn) = self.turn(range) {
                ids.into_iter().for_each(|id| turn.not_received(id));
                turn.route_waiting_for_other(now, peer);
            }
        }
    }

    /// A frame of this peer has arrived, so it can be reached again.
    pub(super) fn reachable(&mut self, now: Duration, peer: NodeId) {
        if !self.shared.unreachable.remove(&peer) {
            return;
        }
        for range in self.groups() {
            if let Some(mut turn) = self.turn(range).filter(|turn| turn.group.leader == Some(peer))
            {
                turn.route_waiting(now);
            }
        }
    }

    /// Returns the next snapshot to send, with its state. From now on the log after the snapshot is kept (`pins.rs`).
    /// The driver must report the result with [`Input::SnapshotSent`](crate::core::Input::SnapshotSent).
    ///
    /// # Errors
    /// After [`Fatal`] the core must not be used any more.
    pub fn next_snapshot(
        &mut self,
        now: Duration,
    ) -> Result<Option<(SnapshotOut, mvcc::View)>, Fatal> {
        for lane in self.outgoing.lanes() {
            while let Some(out) = self.outgoing.next(lane) {
                self.wake(now, out.range)?;
                if let Some(view) = self.snapshot_view(now, &out) {
                    return Ok(Some((out, view)));
                }
                // The snapshot belongs to an earlier term and is no longer needed.
                self.snapshot_ended(now, &out, SnapshotOutcome::Failed)?;
            }
        }
        Ok(None)
    }

    /// A snapshot was delivered, or has failed. Its result only matters in the same term, because the next leader sends
    /// its own snapshots.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn snapshot_ended(
        &mut self,
        now: Duration,
        out: &SnapshotOut,
        outcome: SnapshotOutcome,
    ) -> Result<(), Fatal> {
        // broken IgnoresFailedSnapshot: if outcome == SnapshotOutcome::Failed { return Ok(()); }
        self.outgoing.free(out.node, out.range);
        self.moves.stalls.snapshot_ended(out.range, out.send.to);
        if self.awaits(out) {
            self.snapshot_sent(now, out.range, out.send.to, outcome)?;
        }
        Ok(())
    }

    /// Truncates the log of a range.
    pub(super) fn truncate_log(&mut self, now: Duration, range: RangeId) -> Result<(), Fatal> {
        self.turn(range).map_or(Ok(()), |mut turn| turn.truncate_log(now))
    }

    /// Requests a snapshot for a follower that needs entries which are no longer in the log.
    pub(super) fn send_snapshot(&mut self, range: RangeId, send: SendSnapshot) {
        let Some(replica) = self.shared.store.replica(range) else { return };
        let Some(node) = replica.node_of(send.to) else { return };
        let from = replica.raft().id();
        let is_learner = replica.raft().membership().learners.contains(&send.to);
        let is_move =
            is_learner && self.shared.store.priority(range) == multiraft::RangePriority::Normal;
        // A new snapshot replaces the previous one.
        self.shared.pins.remove(range, send.to);
        self.outgoing.push(
            self.shared.store.priority(range),
            SnapshotOut { range, node, send, from, is_move },
        );
    }

    /// Whether the result of a snapshot still matters. The next leader sends its own snapshots.
    pub(super) fn awaits(&self, out: &SnapshotOut) -> bool {
        let raft = self.shared.store.replica(out.range).map(multiraft::Replica::raft);
        raft.is_some_and(|raft| raft.role() == RoleKind::Leader && raft.term() == out.send.term)
    }

    /// Returns the state to send, or `None` if the snapshot is no longer needed. The request may have waited for long.
    pub(super) fn snapshot_view(&mut self, now: Duration, out: &SnapshotOut) -> Option<mvcc::View> {
        if !self.awaits(out) {
            return None;
        }
        let view = self.groups.get(out.range).filter(|group| !group.is_damaged)?.machine.view();
        if self.has_incomplete_split(out.range, &view) {
            return None;
        }
        assert!(
            view.applied().index >= self.raft_of(out.range).truncated().index.0,
            "the log continues the snapshot"
        );
        if !self.shared.is_disk_full() {
            self.shared.pins.pin(now, out, LogIndex(view.applied().index));
        }
        Some(view)
    }

    /// Processes a complete snapshot. Consensus decides whether to install it.
    pub(super) fn snapshot_staged(
        &mut self,
        now: Duration,
        from: NodeId,
        envelope: Envelope,
        state: Box<mvcc::State<Partition<E>>>,
    ) -> Result<(), Fatal> {
        let range = envelope.range;
        assert!(self.incoming.uses(state.engine().number()), "the core has chosen the partition");
        if self.turn(range).is_some_and(|mut turn| turn.stage(&envelope, state)) {
            self.shared.store.receive(now, from, envelope)?;
            let output = self.shared.store.flush();
            self.take(now, output)?;
            // The state is still here if consensus has rejected it.
            if let Some(group) = self.groups.get_mut(range) {
                group.staged = None;
            }
        }
        self.import_ended(range);
        Ok(())
    }

    /// The position after which the log is kept for a snapshot to this replica, if there is a pin.
    #[must_use]
    pub fn pinned(&self, range: RangeId, to: ReplicaId) -> Option<LogIndex> {
        self.shared.pins.position(range, to)
    }

    /// Ends the pins that are no longer needed, in all ranges that had an event.
    pub(super) fn unpin_stepped(&mut self, now: Duration) -> Result<(), Fatal> {
        for (range, ..) in self.shared.pins.all() {
            assert!(!self.shared.is_disk_full(), "a full disk keeps no log for snapshots");
            if !self.stepped.contains(range) {
                continue;
            }
            if let Some(mut turn) = self.turn(range) {
                turn.unpin(now)?;
            }
        }
        Ok(())
    }

    /// A snapshot was delivered, or has failed.
    pub(super) fn snapshot_sent(
        &mut self,
        now: Duration,
        range: RangeId,
        to: ReplicaId,
        outcome: SnapshotOutcome,
    ) -> Result<(), Fatal> {
        self.raft_input(range, now, raft::Input::SnapshotSent { to, outcome })?;
        self.shared.pins.snapshot_ended(now, range, to);
        if outcome == SnapshotOutcome::Failed && self.shared.pins.remove(range, to) {
            self.truncate_log(now, range)?;
        }
        Ok(())
    }

    /// A peer is unreachable. Ends its pins, except those of snapshots that are still being sent: their stream reports
    /// its own end.
    pub(super) fn unpin_lost(&mut self, now: Duration, node: NodeId) -> Result<(), Fatal> {
        for (range, to, _) in self.shared.pins.all().into_iter().filter(|pin| pin.2 == node) {
            let raft = self.shared.store.replica(range).map(multiraft::Replica::raft);
            let peer = raft.and_then(|raft| raft.peers().find(|peer| peer.id == to));
            if peer.is_none_or(|peer| peer.flow != PeerFlow::Snapshot) {
                self.shared.pins.remove(range, to);
                self.truncate_log(now, range)?;
            }
        }
        Ok(())
    }

    pub(super) fn snapshot_offered(
        &mut self,
        now: Duration,
        range: RangeId,
        token: Token,
    ) -> Result<(), Fatal> {
        self.incoming.offer(now, range, token);
        self.wake(now, range)
    }

    /// Answers the offers of snapshots that need not wait any longer.
    pub(super) fn schedule_imports(&mut self, now: Duration) {
        let priority =
            |range| self.groups.contains(range).then(|| self.shared.store.priority(range));
        let reserve = |range| {
            let [_, staging] = partitions_of(range);
            self.groups[range].machine.state().engine().number() != staging
                && self.backlog.reserve(staging)
        };
        for (range, token, begins) in self.incoming.answers(now, priority, reserve) {
            let target = begins.then(|| self.import_target(range, partitions_of(range)[1]));
            self.shared.output.imports.push((token, target));
        }
    }

    /// Lets another thread write a partition of a range.
    pub(super) fn import_target(&mut self, range: RangeId, partition: u64) -> ImportTarget<E> {
        self.ranges.partitions.insert(partition);
        let partition = Arc::new(Partition::new(Arc::clone(&self.engine), partition));
        ImportTarget { partition, limits: self.shared.limits(range).state }
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn import_failed(&mut self, range: RangeId) {
        // broken IgnoresFailedImport: return;
        self.import_ended(range);
    }

    /// Allows the next import. Moves the snapshot later, or clears it if it was not installed.
    fn import_ended(&mut self, range: RangeId) {
        self.incoming.end(range);
        self.empty_staging(range);
    }
}

fn decode(from: NodeId, bytes: Bytes) -> Option<pb::Frame> {
    let log =
        |error: &_| tracing::warn!(peer = format_args!("{:x}", from.0), %error, "malformed frame");
    pb::Frame::decode(bytes).inspect_err(log).ok()
}

fn has_entries(envelope: &Envelope) -> bool {
    matches!(&envelope.message.body, Body::Append { entries, .. } if !entries.is_empty())
}
