//! Translates frames into those of a future version, for the simulator.
//!
//! During an upgrade, a cluster has members of two versions. The protocol between members supports this: field numbers
//! are never reused, new fields are optional, and a member ignores each message that it does not support. This module makes
//! that testable. It returns what a member of a future version might send.
//!
//! # Caveats
//!
//! - Entries, memberships, write batches and the stream of a snapshot are the same in all versions. A member refuses an
//!   entry that it does not support, which the tests of this module and of `etcd` check.
//! - Forwarded requests are of types that all versions support.

use bytes::Bytes;
use prost::Message as _;

/// Returns the frame as a member of a future version might send it: with additional fields, and with one additional
/// message of an unknown type between replicas and one between stores.
///
/// # Panics
/// Panics if the bytes are not a frame.
#[must_use]
pub fn later(frame: Bytes) -> Bytes {
    let (messages, forwards, forward_replies, read_indexes, read_index_replies, liveness) =
        Default::default();
    let whole = crate::wire::pb::Frame::decode(frame.clone()).expect("a frame of this version");
    let rest = crate::wire::pb::Frame {
        messages,
        forwards,
        forward_replies,
        read_indexes,
        read_index_replies,
        liveness,
        ..whole
    };
    let mut frame = Parts::decode(frame).expect("a frame of this version");
    let Parts {
        messages,
        forwards,
        forward_replies,
        read_indexes,
        read_index_replies,
        liveness,
        ..
    } = &mut frame;
    for part in [messages, forwards, forward_replies, read_indexes, read_index_replies, liveness] {
        part.iter_mut().for_each(add_unknown);
    }
    let unknown = Unknown { says: "of a later version".to_owned() };
    // Without its unknown fields, this message has no sender and no recipient. It must not be processed.
    frame.messages.insert(0, unknown.encode_to_vec().into());
    frame.liveness.insert(0, unknown.encode_to_vec().into());
    frame.more = unknown.says;
    [frame.encode_to_vec(), rest.encode_to_vec()].concat().into()
}

/// The messages of a frame that get additional fields. They are not decoded.
#[derive(Clone, PartialEq, prost::Message)]
struct Parts {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    messages: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    forwards: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    forward_replies: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    read_indexes: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "5")]
    read_index_replies: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "6")]
    liveness: Vec<Bytes>,
    #[prost(string, tag = "1000")]
    more: String,
}

/// A message with a field that this version does not have.
#[derive(Clone, PartialEq, prost::Message)]
struct Unknown {
    #[prost(string, tag = "900")]
    says: String,
}

/// Adds a field to an encoded message. Concatenating two messages merges them.
fn add_unknown(part: &mut Bytes) {
    let mut bytes = Vec::from(std::mem::take(part));
    bytes.extend(Unknown { says: "more".to_owned() }.encode_to_vec());
    *part = bytes.into();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{self, pb};

    fn frame() -> pb::Frame {
        pb::Frame {
            messages: wire::samples::envelopes().into_iter().map(wire::message::encode).collect(),
            liveness: wire::samples::between_stores().map(wire::liveness::encode).into(),
            read_indexes: vec![pb::ReadIndex { id: 7, ..Default::default() }],
            ..Default::default()
        }
    }

    #[test]
    fn unknown_fields_and_messages_are_ignored() {
        let ours = frame();
        let mut read = pb::Frame::decode(later(ours.encode_to_vec().into())).unwrap();
        assert!(wire::message::decode(read.messages.remove(0)).is_err());
        assert!(wire::liveness::decode(read.liveness.remove(0)).is_err());
        assert_eq!(read, ours);
    }

    /// An entry with an unknown type of payload must not be taken for an empty entry.
    #[test]
    fn an_unknown_entry_is_refused() {
        for mut message in frame().messages {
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
