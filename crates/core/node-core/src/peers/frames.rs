//! Collects messages for peers into frames.

use std::collections::BTreeMap;
use std::time::Duration;

use control::{Control, LinkReport, Links};
use multiraft::{Envelope, NodeId};
use prost::Message as _;
use raft::Body;

use crate::Address;
use crate::output::{FrameOut, Frames, Lane};
use crate::wire::{self, pb};

/// A frame of this size is full. Thousands of ranges may have messages for one peer at the same time. Without this
/// limit their frame could exceed what the peer accepts, and would delay everything behind it.
const FRAME_BYTES: usize = 4 << 20;

/// The usual maximum of what a message needs in addition to its own size: its tag and length, and those of a section.
const MESSAGE_OVERHEAD_BYTES: usize = 16;

/// The usual size of the reports in a frame.
const HEAD_BYTES: usize = 56;

/// The shard that sends frames.
#[derive(Clone, Copy)]
pub(crate) struct Sender<'a> {
    pub(crate) process: u32,
    pub(crate) links: &'a Links,
    /// Only the first shard reports on its node. The copies in the others may be older than its last report.
    pub(crate) control: Option<&'a Control>,
    pub(crate) now: Duration,
    /// Whether the frames leave only after a write to the log.
    pub(crate) waits_for_write: bool,
    #[cfg(feature = "next-version")]
    pub(crate) cluster_version: cluster_version::ClusterVersion,
}

/// A frame that takes no relay, and reports only the links.
pub(crate) fn probe(process: u32, to: NodeId, links: &LinkReport) -> FrameOut {
    let frame = pb::Frame { process, links: Some(links.clone()), ..pb::Frame::default() };
    FrameOut { to, lane: Lane::First, bytes: frame.encode_to_vec().into() }
}

/// A frame with another one inside, on its way to a relay or from there.
pub(super) fn wrap(process: u32, to: NodeId, relayed: pb::Relayed) -> FrameOut {
    let lane = if relayed.is_bulk { Lane::Bulk } else { Lane::First };
    let frame = pb::Frame { process, relayed: vec![relayed], ..pb::Frame::default() };
    FrameOut { to, lane, bytes: frame.encode_to_vec().into() }
}

/// One or more frames for each peer and lane, in the order in which they are sent.
#[derive(Default)]
pub(crate) struct FramesOut(BTreeMap<(NodeId, Lane), Vec<Building>>);

#[derive(Default)]
struct Building {
    frame: pb::Frame,
    bytes: usize,
}

impl FramesOut {
    /// Returns the section on the first lane to which the caller must add its message. `bytes` is the encoded size of the message.
    pub(crate) fn first(&mut self, node: NodeId, to: Address, bytes: usize) -> &mut pb::Section {
        self.section(node, Lane::First, to, bytes)
    }

    /// Like [`FramesOut::first`], for the bulk lane.
    pub(crate) fn bulk(&mut self, node: NodeId, to: Address, bytes: usize) -> &mut pb::Section {
        self.section(node, Lane::Bulk, to, bytes)
    }

    /// Consecutive messages for one address share a section.
    fn section(
        &mut self,
        node: NodeId,
        lane: Lane,
        Address(address): Address,
        bytes: usize,
    ) -> &mut pb::Section {
        let sections = &mut self.head(node, lane, bytes).sections;
        if sections.last().is_none_or(|last| last.address != address) {
            sections.push(pb::Section { address, ..pb::Section::default() });
        }
        sections.last_mut().expect("there is one")
    }

    /// Whether a frame for a node leaves on the bulk lane.
    pub(super) fn has_bulk(&self, node: NodeId) -> bool {
        self.0.contains_key(&(node, Lane::Bulk))
    }

    /// Removes the frames for a node, and returns their sections.
    pub(crate) fn take_sections(&mut self, node: NodeId) -> impl Iterator<Item = pb::Section> {
        let frames = [Lane::First, Lane::Bulk]
            .into_iter()
            .filter_map(move |lane| self.0.remove(&(node, lane)));
        frames.flatten().flat_map(|one| one.frame.sections)
    }

    /// Returns the frame for a message that belongs to no section.
    pub(crate) fn head(&mut self, node: NodeId, lane: Lane, bytes: usize) -> &mut pb::Frame {
        let frames = self.0.entry((node, lane)).or_default();
        if frames.last().is_none_or(|last| last.bytes > 0 && last.bytes + bytes > FRAME_BYTES) {
            frames.push(Building::default());
        }
        let last = frames.last_mut().expect("there is one");
        last.bytes += bytes + MESSAGE_OVERHEAD_BYTES;
        &mut last.frame
    }

    pub(crate) fn liveness(&mut self, messages: Vec<(NodeId, multiraft::liveness::Message)>) {
        for (node, message) in messages {
            let message = wire::liveness::encode(message);
            self.head(node, Lane::First, message.encoded_len()).liveness.push(message);
        }
    }

    pub(crate) fn message(&mut self, node: NodeId, to: Address, envelope: Envelope) {
        let lane = match envelope.message.body {
            // An append without entries must not overtake those with entries. Neither must a new commit index: a
            // follower ignores it if it does not have the entries yet, and receives it again only with the next
            // heartbeat.
            Body::Append { .. } | Body::Commit { .. } => Lane::Bulk,
            _ => Lane::First,
        };
        let message = wire::message::encode(envelope);
        self.section(node, lane, to, message.encoded_len()).messages.push(message);
    }

    /// Encodes all frames. Those of the first lane also report on the node. They are sent regularly and in order, so the receiver
    /// always has a recent report.
    pub(crate) fn encode(self, sender: Sender<'_>) -> Frames {
        let mut out = Vec::new();
        for ((to, lane), frames) in self.0 {
            for Building { mut frame, bytes } in frames {
                frame.process = sender.process;
                if let (Lane::First, Some(control)) = (lane, sender.control) {
                    frame.report = Some(control.report(sender.now, sender.waits_for_write));
                    frame.links = Some(sender.links.report().clone());
                }
                // The exact length would cost another pass over all entries.
                let mut encoded = Vec::with_capacity(bytes + HEAD_BYTES);
                frame.encode_raw(&mut encoded);
                #[cfg(feature = "next-version")]
                let encoded = crate::next::frame(sender.cluster_version, encoded);
                let bytes = encoded.into();
                out.push(match sender.links.relays().get(&to) {
                    None => FrameOut { to, lane, bytes },
                    Some(relay) => wrap(
                        sender.process,
                        relay.node,
                        pb::Relayed {
                            from: 0,
                            to: to.0,
                            is_bulk: lane == Lane::Bulk,
                            frame: bytes,
                        },
                    ),
                });
            }
        }
        out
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
            frames.message(NodeId(2), Address(0), Envelope { range: RangeId::FIRST, message });
        }
        let said = |out: &FrameOut| (out.lane, crate::FrameContents::of(&out.bytes).messages.len());
        let sent: Vec<_> = frames
            .encode(Sender {
                process: 1,
                links: &Links::default(),
                control: None,
                now: Duration::ZERO,
                waits_for_write: false,
                cluster_version: Default::default(),
            })
            .iter()
            .map(said)
            .collect();
        assert_eq!(sent, [(Lane::First, 1), (Lane::Bulk, 2)]);
    }

    #[test]
    fn frames_are_cut_and_keep_their_order() {
        let mut frames = FramesOut::default();
        let sizes = [10, FRAME_BYTES / 2, FRAME_BYTES / 2, 3 * FRAME_BYTES, 20, 30];
        for (id, bytes) in (0..).zip(sizes) {
            let forward = pb::Forward { id, request: vec![0; bytes].into(), ..Default::default() };
            frames.bulk(NodeId(1), Address(0), forward.encoded_len()).forwards.push(forward);
        }
        frames
            .first(NodeId(2), Address(0), 0)
            .read_indexes
            .push(pb::ReadIndex { id: 9, ..Default::default() });
        let sent: Vec<_> = frames
            .encode(Sender {
                process: 1,
                links: &Links::default(),
                control: None,
                now: Duration::ZERO,
                waits_for_write: false,
                cluster_version: Default::default(),
            })
            .into_iter()
            .map(|out| {
                let frame = pb::Frame::decode(out.bytes).unwrap();
                (
                    out.to.0,
                    frame.sections[0].forwards.iter().map(|forward| forward.id).collect::<Vec<_>>(),
                )
            })
            .collect();
        let expected = [(1, vec![0, 1]), (1, vec![2]), (1, vec![3]), (1, vec![4, 5]), (2, vec![])];
        assert_eq!(sent, expected);
    }
}
