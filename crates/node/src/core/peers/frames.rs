//! Collects messages for peers into frames.

use std::collections::BTreeMap;

use multiraft::{Envelope, NodeId};
use prost::Message as _;
use raft::Body;

use crate::core::cluster::nodes::{Condition, DiskUse};
use crate::core::output::{FrameOut, Frames, Lane};
use crate::core::peers::links::Relay;
use crate::wire::{self, pb};

/// A frame of this size is full. Thousands of ranges may have messages for one peer at the same time. Without this
/// limit their frame could exceed what the peer accepts, and would delay everything behind it.
const FRAME_BYTES: usize = 4 << 20;

/// What each frame reports about the member that sends it, and which way it takes.
#[derive(Clone, Default)]
pub(in crate::core) struct Sender {
    pub(in crate::core) process: u32,
    pub(in crate::core) is_disk_full: bool,
    pub(in crate::core) checkpoint_progress: u32,
    pub(in crate::core) declines_leadership: bool,
    pub(in crate::core) disk: DiskUse,
    pub(in crate::core) refused_keyspaces: Vec<u64>,
    pub(in crate::core) deleted_keyspaces: u64,
    pub(in crate::core) condition: Condition,
    pub(in crate::core) links: pb::LinkReport,
    pub(in crate::core) relays: BTreeMap<NodeId, Relay>,
}

impl Sender {
    /// A frame that takes no relay, and reports only the links.
    pub(in crate::core) fn probe(&self, to: NodeId) -> FrameOut {
        let links = Some(self.links.clone());
        let frame = pb::Frame { process: self.process, links, ..pb::Frame::default() };
        FrameOut { to, lane: Lane::First, bytes: frame.encode_to_vec().into() }
    }

    /// A frame that reports nothing, and takes no relay.
    pub(in crate::core) fn bare(
        &self,
        to: NodeId,
        lane: Lane,
        relayed: Vec<pb::Relayed>,
    ) -> FrameOut {
        let frame = pb::Frame { process: self.process, relayed, ..pb::Frame::default() };
        FrameOut { to, lane, bytes: frame.encode_to_vec().into() }
    }
}

/// One or more frames for each peer and lane, in the order in which they are sent.
#[derive(Default)]
pub(in crate::core) struct FramesOut(BTreeMap<(NodeId, Lane), Vec<Building>>);

#[derive(Default)]
struct Building {
    frame: pb::Frame,
    bytes: usize,
}

impl FramesOut {
    /// Returns the frame of the first lane to which the caller must add its message. `bytes` is the encoded size of the
    /// message.
    pub(in crate::core) fn first(&mut self, node: NodeId, bytes: usize) -> &mut pb::Frame {
        self.with_room(node, Lane::First, bytes)
    }

    /// Like [`FramesOut::first`], for the bulk lane.
    pub(in crate::core) fn bulk(&mut self, node: NodeId, bytes: usize) -> &mut pb::Frame {
        self.with_room(node, Lane::Bulk, bytes)
    }

    fn with_room(&mut self, node: NodeId, lane: Lane, bytes: usize) -> &mut pb::Frame {
        let frames = self.0.entry((node, lane)).or_default();
        if frames.last().is_none_or(|last| last.bytes > 0 && last.bytes + bytes > FRAME_BYTES) {
            frames.push(Building::default());
        }
        let last = frames.last_mut().expect("there is one");
        last.bytes += bytes;
        &mut last.frame
    }

    pub(in crate::core) fn liveness(
        &mut self,
        messages: Vec<(NodeId, multiraft::liveness::Message)>,
    ) {
        for (node, message) in messages {
            let message = wire::liveness::encode(message);
            self.first(node, message.encoded_len()).liveness.push(message);
        }
    }

    pub(in crate::core) fn messages(&mut self, outbox: multiraft::Outbox) {
        for (node, envelopes) in outbox {
            envelopes.into_iter().for_each(|envelope| self.message(node, envelope));
        }
    }

    pub(in crate::core) fn message(&mut self, node: NodeId, envelope: Envelope) {
        let lane = match envelope.message.body {
            // An append without entries must not overtake those with entries. Neither must a new commit index: a
            // follower ignores it if it does not have the entries yet, and receives it again only with the next
            // heartbeat.
            Body::Append { .. } | Body::Commit { .. } => Lane::Bulk,
            _ => Lane::First,
        };
        let message = wire::message::encode(envelope);
        self.with_room(node, lane, message.encoded_len()).messages.push(message);
    }

    /// Encodes all frames. Those of the first lane also report on the sender's disk. They are sent regularly and in
    /// order, so the receiver always has a recent report.
    pub(in crate::core) fn encode(self, sender: &Sender) -> Frames {
        let frames = self.0.into_iter();
        let each = frames.flat_map(|(way, frames)| frames.into_iter().map(move |one| (way, one)));
        let out = |((to, lane), one): (_, Building)| {
            let mut frame = pb::Frame { process: sender.process, ..one.frame };
            if lane == Lane::First {
                frame.disk_full = Some(sender.is_disk_full);
                frame.checkpoint_progress = Some(sender.checkpoint_progress);
                frame.declines_leadership = sender.declines_leadership;
                frame.deleted_keyspaces = sender.deleted_keyspaces;
                frame.disk_percent = sender.disk.percent;
                frame.disk_mib = sender.disk.size_mib;
                frame.refused_keyspaces.clone_from(&sender.refused_keyspaces);
                frame.has_slow_disk = sender.condition.has_slow_disk;
                frame.has_stuck_disk = sender.condition.has_stuck_disk;
                frame.is_catching_up = sender.condition.is_catching_up;
                frame.links = Some(sender.links.clone());
            }
            let bytes = frame.encode_to_vec().into();
            let Some(relay) = sender.relays.get(&to) else { return FrameOut { to, lane, bytes } };
            let relayed =
                pb::Relayed { from: 0, to: to.0, is_bulk: lane == Lane::Bulk, frame: bytes };
            sender.bare(relay.node, lane, vec![relayed])
        };
        each.map(out).collect()
    }
}

#[cfg(test)]
mod tests {
    use multiraft::RangeId;
    use raft::{Entry, LogIndex, LogPosition, Message, Payload, ReplicaId, Session};

    use super::*;

    #[test]
    fn word_that_entries_are_committed_does_not_pass_them() {
        let at = LogPosition::new(2, 1);
        let entries = vec![Entry { index: at.index, term: at.term, payload: Payload::Empty }];
        let (session, prev, commit) = (Session(at.index), LogPosition::new(1, 1), LogIndex(1));
        let append = Body::Append { session, prev, entries, commit };
        let mut frames = FramesOut::default();
        let heartbeat = Body::Heartbeat { commit: at, round: 0 };
        for body in [append, Body::Commit { commit: at }, heartbeat] {
            let [from, to] = [1, 2].map(|id| ReplicaId::new(id).unwrap());
            let message = Message { from, to, term: at.term, body };
            frames.message(NodeId(2), Envelope { range: RangeId::FIRST, message });
        }
        let said =
            |out: &FrameOut| (out.lane, crate::core::FrameContents::of(&out.bytes).messages.len());
        let sent: Vec<_> = frames.encode(&Sender::default()).iter().map(said).collect();
        assert_eq!(sent, [(Lane::First, 1), (Lane::Bulk, 2)]);
    }

    #[test]
    fn frames_are_cut_and_keep_their_order() {
        let mut frames = FramesOut::default();
        let sizes = [10, FRAME_BYTES / 2, FRAME_BYTES / 2, 3 * FRAME_BYTES, 20, 30];
        for (id, bytes) in (0..).zip(sizes) {
            let forward = pb::Forward { id, request: vec![0; bytes].into(), ..Default::default() };
            frames.bulk(NodeId(1), forward.encoded_len()).forwards.push(forward);
        }
        frames.first(NodeId(2), 0).read_indexes.push(pb::ReadIndex { id: 9, ..Default::default() });
        let sent: Vec<_> = frames
            .encode(&Sender::default())
            .into_iter()
            .map(|out| {
                let frame = pb::Frame::decode(out.bytes).unwrap();
                (out.to.0, frame.forwards.into_iter().map(|forward| forward.id).collect::<Vec<_>>())
            })
            .collect();
        let expected = [(1, vec![0, 1]), (1, vec![2]), (1, vec![3]), (1, vec![4, 5]), (2, vec![])];
        assert_eq!(sent, expected);
    }
}
