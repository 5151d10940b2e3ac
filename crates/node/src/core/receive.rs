//! Processes frames of peers, and reads them for the simulator.

use std::time::Duration;

use bytes::Bytes;
use etcd::{Command, Error};
use mvcc::engine::Engine;
use prost::Message as _;
use raft::Body;
use store::{Envelope, NodeId, RangeId};

use super::{Core, Fatal, Origin};
use crate::wire::{self, pb};

impl<E: Engine> Core<E> {
    pub(super) fn frame(&mut self, now: Duration, from: NodeId, bytes: Bytes) -> Result<(), Fatal> {
        let frame = match pb::Frame::decode(bytes) {
            Ok(frame) => frame,
            Err(error) => {
                tracing::warn!(peer = format_args!("{:x}", from.0), %error, "malformed frame");
                return Ok(());
            }
        };
        self.shared.heard_since.entry(from).or_insert(now);
        self.shared.processes.insert(from, frame.process);
        self.quorum.heard(now, from);
        self.reachable(now, from);
        if let Some(is_full) = frame.disk_full {
            self.shared.space.peer_reports(from, is_full);
            self.shared.nodes.peer_declines(from, frame.declines_leadership);
            self.shared.nodes.disk_percent.insert(from, frame.disk_percent);
        }
        self.controller.loads_reported(now, frame.loads);
        if let Some(progress) = frame.checkpoint_progress
            && self.system_group().leader == Some(from)
        {
            self.shared.checkpoints.leader = Some((from, progress));
        }
        for message in frame.liveness {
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
                Ok(envelope) => self.receive(now, from, envelope)?,
                Err(error) => self.not_understood(from, &error),
            }
        }
        for forward in frame.forwards {
            self.forwarded(now, from, forward)?;
        }
        for reply in frame.forward_replies {
            if let Some(mut turn) = self.turn_for_request(now, RangeId(reply.range))? {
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
        if let Some(closing) = frame.closing {
            self.peer_closes(now, from, frame.process, closing);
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
        from: NodeId,
        forward: pb::Forward,
    ) -> Result<(), Fatal> {
        let (range, origin) = (RangeId(forward.range), Origin::Peer(from, forward.id));
        if ![0, self.shared.config.process].contains(&forward.process) {
            // INVARIANT: A process executes no request that was forwarded to an earlier one. The last message of the
            // earlier process may have reported that it was not received, so the peer may have repeated it.
            self.shared.answer(range, 0, origin, Err(Error::NotLeader));
            return Ok(());
        }
        let last = self.shared.last_forwards.entry(from).or_default();
        *last = forward.id.max(*last);
        // A request that waits must not keep its whole frame in memory.
        let encoded = bytes::Bytes::copy_from_slice(&forward.request);
        match wire::request::decode_request(forward.kind, encoded) {
            Ok(request) => {
                let caller = wire::request::decode_caller(forward.caller);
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
}

fn has_entries(envelope: &Envelope) -> bool {
    matches!(&envelope.message.body, Body::Append { entries, .. } if !entries.is_empty())
}

/// Whether a frame must not be delivered twice, because it contains requests that would be executed twice. A peer
/// connection never duplicates frames. A simulated network uses this function to decide which frames it may duplicate.
#[must_use]
pub fn asks(frame: &[u8]) -> bool {
    pb::Frame::decode(frame).is_ok_and(|frame| !frame.forwards.is_empty())
}

/// The consensus messages of a range in a frame, without those that cannot be decoded. The simulator compares them
/// with what the sender has on disk.
#[must_use]
pub fn messages(frame: &[u8], range: RangeId) -> Vec<raft::Message> {
    let messages = pb::Frame::decode(frame).map(|frame| frame.messages).unwrap_or_default();
    let decoded = messages.into_iter().filter_map(|message| wire::message::decode(message).ok());
    decoded.filter(|envelope| envelope.range == range).map(|envelope| envelope.message).collect()
}

/// The liveness messages between stores in a frame, also for the simulator.
#[must_use]
pub fn liveness_messages(frame: &[u8]) -> Vec<store::liveness::Message> {
    let messages = pb::Frame::decode(frame).map(|frame| frame.liveness).unwrap_or_default();
    messages.into_iter().filter_map(|message| wire::liveness::decode(message).ok()).collect()
}
