//! What a shard exchanges with other nodes: frames and snapshots.
//!
//! | part | work |
//! |---|---|
//! | `frames` | collects the outgoing messages |
//! | `outbox`, `subscriptions` | hold back the messages for which nothing waits |
//! | `contacts` | knows which peers can be reached |
//! | `forwarder`, `received` | the two ends of forwarded requests |
//! | `outgoing`, `incoming`, `pins` | decide which snapshots are sent and received next, and keep the log for them |
//!
//! This module passes incoming frames to their ranges, and reacts when a peer is lost or stops.

pub(super) mod contacts;
#[cfg(feature = "next-version")]
mod describe;
pub(super) mod forwarder;
pub(super) mod frames;
pub(super) mod incoming;
pub(super) mod inspect;
pub(super) mod outbox;
pub(super) mod outgoing;
pub(super) mod pins;
mod received;
pub(super) mod subscriptions;
pub(super) mod urls;

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::Error;
use multiraft::{Envelope, NodeId, RangeId};
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use prost::Message as _;
use raft::{Body, LogIndex, PeerFlow, ReplicaId, RoleKind, SendSnapshot, SnapshotOutcome};

use self::contacts::Heard;
use self::forwarder::{Forward, Outcome};
pub(super) use self::received::Received;
use super::shards::slots::Slot;
use super::split::SplitMessage;
use super::{Fatal, Frames, ImportTarget, Lane, Origin, Shard, SnapshotOut, Token};
use crate::boot::partitions_of;
use crate::wire::{self, pb};

impl<E: Engine> Shard<E> {
    pub(super) fn frame(&mut self, now: Duration, from: NodeId, bytes: Bytes) -> Result<(), Fatal> {
        let Some(mut frame) = self.decode(from, bytes) else { return Ok(()) };
        let inner = take(&mut frame.relayed);
        self.take_frame(now, from, None, frame)?;
        for relayed in inner {
            let origin = NodeId(relayed.from);
            let to = NodeId(relayed.to);
            if relayed.to != 0 {
                if self.shared.node.is_first() && self.shared.node.links.has_peer(to) {
                    let passed = frames::wrap(
                        self.process(),
                        to,
                        pb::Relayed { from: from.0, to: 0, ..relayed },
                    );
                    self.shared.output.send.push(passed);
                }
            } else if relayed.from != 0
                // The relay vouches for the origin. A new node does not know its peers before it has the catalog.
                && origin != self.shared.config.node
                && let Some(frame) = self.decode(origin, relayed.frame)
            {
                self.take_frame(now, origin, Some(from), frame)?;
            }
        }
        Ok(())
    }

    /// Decodes a frame without the sections for other shards.
    fn decode(&mut self, from: NodeId, bytes: Bytes) -> Option<pb::Frame> {
        #[cfg(feature = "next-version")]
        let is_sealed =
            cluster_version::next::is_running() && cluster_version::next::is_sealed(&bytes);
        let decoded = wire::sections::decode(bytes, |address| self.shared.is_own(address));
        if let Err(error) = &decoded {
            tracing::warn!(peer = format_args!("{:x}", from.0), %error, "malformed frame");
        }
        let frame = decoded.ok()?;
        if let Err(error) = cluster_version::ClusterVersion::new(frame.version).check() {
            self.not_understood(from, &format_args!("a frame {error}"));
            return None;
        }
        #[cfg(feature = "next-version")]
        if crate::next::needs_seal(&frame) && !is_sealed {
            return None;
        }
        Some(frame)
    }

    /// Sends a forwarding fence to each peer whose frames take a new route.
    ///
    /// The two ends of a link notice its failure at different times. The faster one sends its fence and retries its reads through a
    /// relay, while the slower one still answers on the broken link. So the slower one resends its answers to fences, and its own
    /// fence makes the faster one retry its reads once more.
    pub(super) fn handle_relays(&mut self, now: Duration) {
        let relays = self.shared.node.links.relays().clone();
        for (&peer, relay) in &relays {
            if self.relays.get(&peer) != Some(relay) {
                // A forwarded write may have arrived, and may still be answered. The peer says which ones have not.
                self.shared.frames.head(peer, Lane::Bulk, 16).fence = Some(self.shared.last_id);
                self.requests_lost(now, peer, Duration::ZERO);
                self.answer_fences_again(peer);
            }
        }
        self.relays = relays;
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn answer_fences_again(&mut self, peer: NodeId) {
        // broken AnswersFenceOnce: return;
        let Some(received) = self.shared.received.get(&peer) else { return };
        for (fence, after) in received.answered_fences() {
            self.report_missed(peer, vec![after], Some(fence));
        }
    }

    /// The frames of a peer take a new route, so its earlier requests and responses may be lost.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn take_fence(&mut self, now: Duration, from: NodeId, process: u32, fence: u64) {
        let after = self.shared.received.entry(from).or_default().fence(process, fence);
        self.report_missed(from, vec![after], Some(fence));
        // broken AwaitsResponseOnBrokenLink: return;
        self.requests_lost(now, from, Duration::ZERO);
    }

    /// The node that relays the frames for a peer. Its snapshots must take the same route.
    #[must_use]
    pub fn relay_to(&self, peer: NodeId) -> Option<NodeId> {
        self.shared.node.links.relays().get(&peer).map(|relay| relay.node)
    }

    /// Decides whether the replicas have caught up since the start. The shard calls this in each turn.
    pub(super) fn check_catch_up(&mut self, now: Duration) {
        if self.catch_up.is_over() {
            return;
        }
        let shared = &self.shared;
        let raft::Config { heartbeat_interval, election_timeout, .. } = shared.config.replica;
        let has_called =
            |node: &placement::Node| match shared.contacts.connected_since(NodeId(node.id)) {
                Some(since) => now >= since + 3 * heartbeat_interval,
                None => node.id == shared.config.node.0 || now >= self.began_at + election_timeout,
            };
        let applied = |range| {
            let replica = shared.store.replica(range)?;
            let leader = replica.node_of(replica.raft().leader()?)?;
            let can_follow =
                shared.contacts.connected_since(leader).is_some() && !shared.is_disk_full();
            can_follow.then(|| replica.raft().applied())
        };
        let nodes = &shared.node.nodes.all;
        self.catch_up.check(!nodes.is_empty() && nodes.iter().all(has_called), applied);
    }

    /// Processes a frame that has arrived directly or through a relay.
    fn take_frame(
        &mut self,
        now: Duration,
        from: NodeId,
        relay: Option<NodeId>,
        mut frame: pb::Frame,
    ) -> Result<(), Fatal> {
        let process = frame.process;
        self.heard(now, Heard { peer: from, process, at: now });
        self.take_head(now, from, relay, &mut frame);
        if let Some(fence) = frame.fence {
            self.take_fence(now, from, process, fence);
        }
        for section in frame.sections {
            self.take_section(now, from, process, section)?;
        }
        for missed in frame.missed {
            if missed.up_to.is_none() {
                self.shared.contacts.closes(now, from, process);
            }
            let ended = self.shared.forwarder.missed(from, process, &missed);
            self.end_forwards(now, ended);
        }
        Ok(())
    }

    /// Processes what a frame says to the whole node. Only the first shard does that.
    fn take_head(
        &mut self,
        now: Duration,
        from: NodeId,
        relay: Option<NodeId>,
        frame: &mut pb::Frame,
    ) {
        let Some(first) = self.shared.node.first_mut() else { return };
        let control = &mut first.control;
        control.heard(now, from, relay);
        if let Some(links) = frame.links.take() {
            control.links_reported(from, links);
        }
        if let Some(report) = frame.report.take() {
            control.peer_reports(now, from, report);
        }
        control.loads_reported(now, take(&mut frame.loads));
        self.backups.receive(take(&mut frame.backups));
        let mut malformed = None;
        for &message in &frame.liveness {
            match wire::liveness::decode(message) {
                Ok(message) => {
                    // An unknown message of a later version does not show that the peer's disk and first shard work.
                    control.peer_is_alive(now, from);
                    self.shared.store.receive_liveness(now, from, message);
                }
                Err(error) => malformed = malformed.or(Some(error)),
            }
        }
        if let Some(error) = malformed {
            self.not_understood(from, &error);
        }
    }

    /// Passes the messages of a section to their ranges.
    pub(super) fn take_section(
        &mut self,
        now: Duration,
        from: NodeId,
        process: u32,
        section: pb::Section,
    ) -> Result<(), Fatal> {
        for times in section.lease_times {
            if let Some(group) = self.groups.get_mut(RangeId(times.range)) {
                group.lease_times = Some(Box::new((now, times)));
            }
        }
        for message in section.messages {
            match wire::message::decode(message) {
                // INVARIANT: The message of a snapshot is received together with its data, on a separate stream.
                // Without the data this member would acknowledge entries that it does not have.
                Ok(envelope) if matches!(envelope.message.body, Body::InstallSnapshot { .. }) => {
                    tracing::warn!(
                        peer = format_args!("{:x}", from.0),
                        "dropped a snapshot without its data"
                    );
                }
                Ok(envelope) if has_entries(&envelope) && self.ignores_entries(envelope.range) => {}
                Ok(envelope) => {
                    if let Body::AppendAccepted { matched, .. } = envelope.message.body {
                        self.shared.outbox.acknowledged(from, envelope.range, matched);
                    }
                    self.catch_up.observe(&envelope);
                    self.receive(now, from, envelope)?;
                }
                Err(error) => self.not_understood(from, &error),
            }
        }
        for subscription in section.subscriptions {
            self.shared.subscribed(now, from, subscription);
        }
        for forward in section.forwards {
            self.forwarded(now, (from, process), forward)?;
        }
        for pb::WriteReport { sequencer, report } in section.write_reports {
            self.shared
                .writes
                .exchange
                .send(self.shared.shard, SplitMessage::Report(RangeId(sequencer), from, report));
        }
        for reply in section.forward_replies {
            let range = RangeId(reply.range);
            self.shared.outbox.answered(from, reply.id);
            match self.shared.forwarder.replied(from, reply) {
                Some(ended) => self.end_forwards(now, [ended]),
                None => self.forward_unsent(now, range),
            }
        }
        for point in section.read_indexes {
            if let Some(mut turn) = self.turn_for_new(now, RangeId(point.range))? {
                turn.read_index_of_peer(now, from, point);
            }
        }
        for reply in section.read_index_replies {
            if let Some(mut turn) = self.turn_for_request(now, RangeId(reply.range))? {
                turn.read_index_answered(now, from, reply);
            }
        }
        self.receive_queries(now, from, section.queries, section.query_replies)
    }

    /// Returns forwarded requests to their senders: the router, or the replica that follows the peer.
    fn end_forwards(&mut self, now: Duration, ended: impl IntoIterator<Item = (Forward, Outcome)>) {
        for (forward, outcome) in ended {
            if let Origin::Router(call) = forward.origin {
                self.shared.writes.router.forward_ended(now, call, outcome);
            } else {
                let mut turn = self.turn(forward.to.range).expect("a range with requests is awake");
                turn.forward_ended(now, forward, outcome);
            }
        }
    }

    fn forward_unsent(&mut self, now: Duration, range: RangeId) {
        if let Some(mut turn) = self.turn(range) {
            turn.forward_unsent(now);
        }
    }

    pub(super) fn forwards_timeout(&mut self, now: Duration) {
        while let Some(ended) = self.shared.forwarder.pop_timed_out(now) {
            self.end_forwards(now, [ended]);
        }
        while let Some(range) = self.shared.forwarder.pop_forgotten(now) {
            self.forward_unsent(now, range);
        }
    }

    fn report_missed(&mut self, peer: NodeId, after: Vec<u64>, up_to: Option<u64>) {
        let missed = pb::Missed {
            after,
            up_to,
            shard: self.shared.shard.0 as u64,
            shards: self.shared.config.settings.shards.get() as u64,
        };
        self.shared.frames.head(peer, Lane::Bulk, missed.encoded_len()).missed.push(missed);
    }

    /// Logs that a message was ignored because this version does not support it. Logs once for each peer, because a
    /// newer version may send such messages all the time.
    fn not_understood(&mut self, from: NodeId, error: &dyn std::fmt::Display) {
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
            // earlier process may have reported that it was not received, so the peer may have retried it.
            self.shared.answer(range, 0, origin, Err(Error::NotLeader));
            return Ok(());
        }
        if !self.shared.received.entry(from).or_default().admits(process, forward.id) {
            self.shared.answer(range, 0, origin, Err(Error::NotLeader));
            return Ok(());
        }
        let known = catalog::RangeRef { id: range, generation: Some(forward.generation) };
        match wire::request::decode_command(forward) {
            Ok(command) => self.request(now, known, origin, command)?,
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
        if let Some(relay) = self.shared.node.links.relays().get(&node) {
            // The transport still tries the link itself, which only the earlier frames have used.
            self.requests_lost(now, node, lost_at.min(relay.since));
            return Ok(());
        }
        // Report the loss only once. If the peer has sent nothing since the last report, no replica is sending entries
        // to it, and thousands of ranges need not process this event again.
        if self.shared.contacts.lost(now, node) {
            self.shared.store.unreachable(now, node)?;
        }

        self.unpin_lost(now, node)?;
        self.requests_lost(now, node, lost_at);
        Ok(())
    }

    /// The requests that were sent to a peer until `lost_at` may be lost.
    fn requests_lost(&mut self, now: Duration, node: NodeId, lost_at: Duration) {
        let ended = self.shared.forwarder.connection_lost(node, lost_at);
        self.end_forwards(now, ended);
        for range in self.shared.forwarder.forget_late_at(node) {
            self.forward_unsent(now, range);
        }
        // Only ranges that have asked this peer for a read index are affected.
        let asked = self.shared.asked.remove(&node).unwrap_or_default();
        for range in asked {
            if let Some(mut turn) = self.turn(range) {
                turn.route_waiting(now);
                turn.read_indexes_lost(now, node);
            }
        }
    }

    /// Sends the responses of all ranges that only wait until this member has applied them.
    pub(super) fn answer_without_applying(&mut self) {
        for range in self.groups() {
            if let Some(mut turn) = self.turn(range) {
                turn.answer_without_applying();
            }
        }
    }

    /// Transfers the leadership of all ranges. Answers the request when one of them has another leader: `default`, if this shard leads it.
    pub(super) fn step_down(&mut self, now: Duration, token: Token) -> Result<(), Fatal> {
        if let Some(first) = self.shared.node.first_mut() {
            first.control.begin_stop();
        }
        let is_shared = |range: &RangeId| {
            self.ranges.led.contains(range) && self.raft_of(*range).membership().voters.len() > 1
        };
        let awaited = self
            .lifecycle
            .default_range
            .into_iter()
            .chain(self.groups.keys())
            .filter(|&range| self.groups.contains(range))
            .find(is_shared);
        if awaited.is_none() {
            self.shared.output.replies.push((token, Ok(keyspace::Response::Stored)));
        }
        for range in self.groups() {
            let origin = if Some(range) == awaited { Origin::Local(token) } else { Origin::None };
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
                || group
                    .range_role
                    .sequencer()
                    .is_some_and(|sequencer| sequencer.coordinator.under_way() > 0)
        })
    }

    /// Ends the work for other members, and returns the last frames for them. The core must not be used after this.
    pub fn close(&mut self) -> Frames {
        for range in self.groups() {
            if let Some(mut turn) = self.turn(range) {
                turn.answer_peers();
            }
        }
        for (peer, _) in self.shared.contacts.connected().collect::<Vec<_>>() {
            let after = self.shared.received.remove(&peer).unwrap_or_default().close();
            self.report_missed(peer, after, None);
        }
        self.shared.outbox.hurry_all();
        let mut frames = self.shared.take_frames(Duration::ZERO);
        frames.retain(|frame| frame.to != self.shared.config.node);
        frames
    }

    /// This frame was never sent to the peer, because there was no connection. So its requests can be sent again.
    pub(super) fn undelivered(&mut self, now: Duration, peer: NodeId, frame: Bytes) {
        let (peer, frame) = inspect::FrameContents::of(&frame).relayed.unwrap_or((peer, frame));
        let sections = pb::Frame::decode(frame).unwrap_or_default().sections;
        let forwards: Vec<_> = sections.into_iter().flat_map(|section| section.forwards).collect();
        if forwards.is_empty() && self.relay_to(peer).is_some() {
            return;
        }
        self.shared.contacts.cannot_send(now, peer);
        for forward in forwards {
            let ended = self.shared.forwarder.undelivered(peer, forward.id);
            self.end_forwards(now, ended);
        }
    }

    /// A frame of a peer has arrived. Continues the requests that have waited for that.
    pub(super) fn heard(&mut self, now: Duration, heard: Heard) {
        let peer = heard.peer;
        if !self.shared.contacts.heard(heard) {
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
    /// The driver must report the result with [`Input::SnapshotSent`](crate::Input::SnapshotSent).
    ///
    /// # Errors
    /// After [`Fatal`] the core must not be used any more.
    pub fn next_snapshot(
        &mut self,
        now: Duration,
    ) -> Result<Option<(SnapshotOut, mvcc::View)>, Fatal> {
        for lane in self.outgoing.lanes() {
            let slot = Slot::SendSnapshot(lane.0, lane.1);
            while self.outgoing.waits_for(slot) && self.slots.take(slot) {
                let out = self.outgoing.next(lane).expect("the lane is free with its slot");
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
        self.slots.release(self.outgoing.free(out.node, out.range));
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
        let view = self.groups.get(out.range).filter(|group| !group.is_corrupt)?.machine.view();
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
        let reserve = |range, priority| {
            let [_, staging] = partitions_of(range);
            self.groups[range].machine.state().engine().number() != staging
                && self
                    .backlog
                    .reserve(staging, || self.slots.take(Slot::ReceiveSnapshot(priority)))
        };
        for (range, token, begins) in self.incoming.answers(now, priority, reserve) {
            let [_, staging] = partitions_of(range);
            if begins {
                self.ranges.partitions.insert(staging);
            }
            let target = begins.then(|| self.import_target(range, staging));
            self.shared.output.imports.push((token, target));
        }
    }

    /// Lets another thread write a partition of a range.
    pub(super) fn import_target(&self, range: RangeId, partition: u64) -> ImportTarget<E> {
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
        self.slots.release(Slot::ReceiveSnapshot(self.incoming.end(range)));
        self.empty_staging(range);
    }
}

fn has_entries(envelope: &Envelope) -> bool {
    matches!(&envelope.message.body, Body::Append { entries, .. } if !entries.is_empty())
}
