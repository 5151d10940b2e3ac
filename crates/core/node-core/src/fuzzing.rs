//! Properties of the decoders in [`wire`](crate::wire) that must hold for any bytes, for the crate `fuzz`.

use bytes::Bytes;
use prost::Message as _;

use crate::wire::{liveness, message, pb, request, samples};

/// Decodes the payload of a frame from a peer. Returns whether it is valid, and panics if a property is violated.
#[must_use]
pub fn peer_frame(data: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(data);
    let shards = crate::ShardCount::new(3).expect("a node can have three shards");
    let recipients: Vec<_> = shards.recipients(&bytes).collect();
    assert!(!recipients.is_empty(), "a shard gets the frame");
    let Ok(frame) = pb::Frame::decode(bytes.clone()) else { return false };
    let sections_of = |shard| {
        crate::wire::sections::decode(bytes.clone(), |address| shards.at(address) == shard)
            .expect("the frame is valid")
            .sections
            .len()
    };
    assert_eq!(
        recipients.into_iter().map(sections_of).sum::<usize>(),
        frame.sections.len(),
        "one shard gets each section"
    );
    let again = pb::Frame::decode(Bytes::from(frame.encode_to_vec()));
    assert_eq!(again.as_ref(), Ok(&frame), "encoding and decoding changes the frame");
    let mut all = true;
    for received in frame.sections {
        all &= section(received);
    }
    for received in frame.liveness {
        let Ok(message) = liveness::decode(received) else {
            all = false;
            continue;
        };
        let again = liveness::decode(liveness::encode(message));
        assert_eq!(again, Ok(message), "encoding and decoding changes the liveness message");
    }
    all
}

fn section(section: pb::Section) -> bool {
    let mut all = true;
    for received in section.messages {
        all &= envelope(received);
    }
    for forward in section.forwards {
        all &= forwarded(forward.kind, forward.request);
    }
    for reply in section.forward_replies {
        if let Some(response) = reply.response {
            all &= answered(reply.kind, response);
        }
        if let Some(error) = reply.error {
            let error = request::decode_error(error);
            let text = request::decode_error(request::encode_error(&error)).to_string();
            assert_eq!(text, error.to_string(), "encoding and decoding changes the error's text");
        }
    }
    all
}

fn envelope(received: pb::GroupMessage) -> bool {
    let Ok(envelope) = message::decode(received) else { return false };
    let again = message::decode(message::encode(envelope.clone()));
    assert_eq!(again, Ok(envelope), "encoding and decoding changes the message");
    true
}

fn forwarded(kind: u32, bytes: Bytes) -> bool {
    let Ok(decoded) = request::decode_request(kind, bytes) else { return false };
    let (kind, bytes) = request::encode_request(&decoded);
    assert_eq!(
        request::decode_request(kind, bytes),
        Ok(decoded),
        "encoding and decoding changes the request"
    );
    true
}

fn answered(kind: u32, bytes: Bytes) -> bool {
    let Ok(decoded) = request::decode_response(kind, bytes) else { return false };
    let (kind, bytes) = request::encode_response(&decoded);
    let again = request::decode_response(kind, bytes.clone());
    let again = again.expect("an encoded response can be decoded");
    assert_eq!(
        request::encode_response(&again),
        (kind, bytes),
        "encoding and decoding changes the response"
    );
    true
}

/// One frame for each type of message and request, and one frame that contains all of them.
#[must_use]
pub fn peer_frame_samples() -> Vec<Vec<u8>> {
    let mut all = pb::Section {
        address: 5,
        forward_replies: vec![
            pb::ForwardReply {
                id: 3,
                response: Some(Bytes::new()),
                kind: 20,
                applied: 9,
                ..Default::default()
            },
            pb::ForwardReply {
                id: 4,
                error: Some(request::encode_error(&keyspace::Error::NoLeader)),
                ..Default::default()
            },
        ],
        read_indexes: vec![pb::ReadIndex { id: 1, term: Some(2), range: 2 }],
        read_index_replies: vec![pb::ReadIndexReply { id: 1, index: Some(7), range: 2 }],

        ..Default::default()
    };
    let mut sections = Vec::new();
    for envelope in samples::envelopes() {
        let message = message::encode(envelope);
        all.messages.push(message.clone());
        sections.push(pb::Section { messages: vec![message], ..Default::default() });
    }
    for (id, asked) in (1..).zip(samples::requests()) {
        let (kind, request) = request::encode_request(&asked);
        let range = 2 - id % 2;
        let caller =
            if range == 2 { request::encode_caller(&keyspace::Caller::Node) } else { None };
        let forward =
            pb::Forward { id, kind, request, range, caller, term: u64::MAX, ..Default::default() };
        all.forwards.push(forward.clone());
        sections.push(pb::Section { forwards: vec![forward], ..Default::default() });
    }
    let frame = |section| pb::Frame { sections: vec![section], ..Default::default() };
    let mut frames: Vec<_> = sections.into_iter().map(frame).collect();
    frames.push(pb::Frame {
        liveness: samples::between_stores().map(liveness::encode).into(),
        ..frame(all)
    });
    frames.iter().map(prost::Message::encode_to_vec).collect()
}
