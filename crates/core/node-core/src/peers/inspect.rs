//! Reads the frames that this node has sent: for the simulator, and when the transport returns one.

use bytes::Bytes;
use multiraft::NodeId;
use prost::Message as _;

use crate::wire::{self, pb};

/// What a frame contains, without the parts that cannot be decoded.
#[derive(Debug, Default)]
pub struct FrameContents {
    /// Whether the frame must not be delivered twice, because it contains requests that would be executed twice. A peer
    /// connection never duplicates frames, but a simulated network duplicates the others.
    pub has_requests: bool,
    /// The recipient and the content of a frame that its sender has addressed to a relay.
    pub relayed: Option<(NodeId, Bytes)>,
    /// The consensus messages. The simulator compares them with what the sender has on disk.
    pub messages: Vec<multiraft::Envelope>,
    /// The liveness messages between stores.
    pub liveness: Vec<multiraft::liveness::Message>,
}

impl FrameContents {
    /// Decodes a frame. A corrupt frame contains nothing.
    #[must_use]
    pub fn of(frame: &Bytes) -> Self {
        let Ok(frame) = pb::Frame::decode(frame.clone()) else { return Self::default() };
        let relays_requests = frame.relayed.iter().any(|one| Self::of(&one.frame).has_requests);
        let for_relay = frame.relayed.last().filter(|one| one.to != 0);
        let forwards_requests = frame.sections.iter().any(|section| !section.forwards.is_empty());
        let messages = frame
            .sections
            .into_iter()
            .flat_map(|section| section.messages)
            .map(wire::message::decode);
        let liveness = frame.liveness.into_iter().map(wire::liveness::decode);
        Self {
            has_requests: forwards_requests || relays_requests,
            relayed: for_relay.map(|one| (NodeId(one.to), one.frame.clone())),
            messages: messages.filter_map(Result::ok).collect(),
            liveness: liveness.filter_map(Result::ok).collect(),
        }
    }
}
