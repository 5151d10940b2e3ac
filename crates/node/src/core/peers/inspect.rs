//! Reads frames for the simulator.

use bytes::Bytes;
use multiraft::NodeId;
use prost::Message as _;

use crate::wire::{self, pb};

/// Whether a frame must not be delivered twice, because it contains requests that would be executed twice. A peer
/// connection never duplicates frames. A simulated network uses this function to decide which frames it may duplicate.
#[must_use]
pub fn asks(frame: &[u8]) -> bool {
    pb::Frame::decode(frame).is_ok_and(|frame| {
        !frame.forwards.is_empty() || frame.relayed.iter().any(|relayed| asks(&relayed.frame))
    })
}

/// The recipient and the content of a frame that its sender has addressed to a relay. `None` for other frames.
#[must_use]
pub fn relayed(frame: &Bytes) -> Option<(NodeId, Bytes)> {
    let relayed = pb::Frame::decode(frame.clone()).ok()?.relayed.pop();
    relayed.filter(|one| one.to != 0).map(|one| (NodeId(one.to), one.frame))
}

/// The consensus messages in a frame, without those that cannot be decoded. The simulator compares them
/// with what the sender has on disk.
#[must_use]
pub fn messages(frame: &[u8]) -> Vec<multiraft::Envelope> {
    let messages = pb::Frame::decode(frame).map(|frame| frame.messages).unwrap_or_default();
    messages.into_iter().filter_map(|message| wire::message::decode(message).ok()).collect()
}

/// The liveness messages between stores in a frame, also for the simulator.
#[must_use]
pub fn liveness_messages(frame: &[u8]) -> Vec<multiraft::liveness::Message> {
    let messages = pb::Frame::decode(frame).map(|frame| frame.liveness).unwrap_or_default();
    messages.into_iter().filter_map(|message| wire::liveness::decode(message).ok()).collect()
}
