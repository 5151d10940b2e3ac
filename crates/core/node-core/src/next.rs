//! The frames of the [next release](next), which only tests have.
//!
//! Before its version is active, it sends what the present release may skip: additional fields and messages. Afterwards each frame
//! names that version, and has a seal.

use bytes::Bytes;
use cluster_version::{ClusterVersion, next};
use prost::Message as _;

use crate::wire::pb;

const VERSION_TAG: u8 = 10;

/// Returns an encoded frame as the running release sends it.
pub(crate) fn frame(active: ClusterVersion, encoded: Vec<u8>) -> Vec<u8> {
    if active >= next::VERSION {
        next::seal(&encoded, VERSION_TAG)
    } else if next::is_running() {
        later(encoded.into()).into()
    } else {
        encoded
    }
}

pub(crate) fn needs_seal(frame: &pb::Frame) -> bool {
    ClusterVersion::new(frame.version) >= next::VERSION
}

/// Returns the frame with additional fields, and with one message of an unknown type between replicas and one between stores.
pub(crate) fn later(frame: Bytes) -> Bytes {
    let mut head = pb::Frame::decode(frame).expect("a frame of this version");
    let unknown = Unknown { says: "of a later version".to_owned() }.encode_to_vec();
    // Without its unknown fields, such a message has no sender and no recipient. It must not be processed.
    let mut parts = FrameParts { sections: Vec::new(), liveness: extended(&mut head.liveness) };
    parts.liveness.insert(0, unknown.clone());
    for mut section in std::mem::take(&mut head.sections) {
        let mut messages = SectionParts {
            messages: extended(&mut section.messages),
            forwards: extended(&mut section.forwards),
            forward_replies: extended(&mut section.forward_replies),
            read_indexes: extended(&mut section.read_indexes),
            read_index_replies: extended(&mut section.read_index_replies),
        };
        messages.messages.insert(0, unknown.clone());
        parts
            .sections
            .push([section.encode_to_vec(), messages.encode_to_vec(), unknown.clone()].concat());
    }
    [head.encode_to_vec(), parts.encode_to_vec(), unknown].concat().into()
}

/// The encoded messages of a frame that get additional fields.
#[derive(Clone, PartialEq, prost::Message)]
struct FrameParts {
    #[prost(bytes, repeated, tag = "2")]
    sections: Vec<Vec<u8>>,
    #[prost(bytes, repeated, tag = "3")]
    liveness: Vec<Vec<u8>>,
}

/// The encoded messages of a section that get additional fields.
#[derive(Clone, PartialEq, prost::Message)]
struct SectionParts {
    #[prost(bytes, repeated, tag = "2")]
    messages: Vec<Vec<u8>>,
    #[prost(bytes, repeated, tag = "3")]
    forwards: Vec<Vec<u8>>,
    #[prost(bytes, repeated, tag = "4")]
    forward_replies: Vec<Vec<u8>>,
    #[prost(bytes, repeated, tag = "5")]
    read_indexes: Vec<Vec<u8>>,
    #[prost(bytes, repeated, tag = "6")]
    read_index_replies: Vec<Vec<u8>>,
}

/// A message with a field that this version does not have.
#[derive(Clone, PartialEq, prost::Message)]
struct Unknown {
    #[prost(string, tag = "900")]
    says: String,
}

/// Takes messages, and encodes each with one more field. Concatenating two messages merges them.
fn extended(messages: &mut Vec<impl prost::Message>) -> Vec<Vec<u8>> {
    let more = Unknown { says: "more".to_owned() };
    messages
        .drain(..)
        .map(|message| [message.encode_to_vec(), more.encode_to_vec()].concat())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{self, pb};

    fn frame() -> pb::Frame {
        let section = pb::Section {
            address: 3,
            messages: wire::samples::envelopes().into_iter().map(wire::message::encode).collect(),
            read_indexes: vec![pb::ReadIndex { id: 7, ..Default::default() }],
            ..Default::default()
        };
        pb::Frame {
            sections: vec![section],
            liveness: wire::samples::between_stores().map(wire::liveness::encode).into(),
            ..Default::default()
        }
    }

    #[test]
    fn unknown_fields_and_messages_are_ignored() {
        let ours = frame();
        let mut read = pb::Frame::decode(later(ours.encode_to_vec().into())).unwrap();
        assert!(wire::message::decode(read.sections[0].messages.remove(0)).is_err());
        assert!(wire::liveness::decode(read.liveness.remove(0)).is_err());
        assert_eq!(read, ours);
    }

    /// An entry with an unknown type of payload must not be taken for an empty entry.
    #[test]
    fn an_unknown_entry_is_refused() {
        for mut message in frame().sections.remove(0).messages {
            let Some(raft::encoding::pb::Body::Append(append)) = &mut message.body else {
                continue;
            };
            let before = append.entries.len();
            append.entries.push(raft::encoding::pb::Entry { term: 3, ..Default::default() });
            assert!(before > 0 && wire::message::decode(message).is_err());
            return;
        }
        panic!("no entries among the samples");
    }
}
