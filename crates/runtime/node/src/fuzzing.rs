//! Properties of this crate's decoders that must hold for any bytes, for the crate `fuzz`.
//!
//! Each function returns whether the bytes were valid, and panics if a property is violated. Functions whose names end
//! in `_samples` return valid inputs from which a fuzzer can start.

use std::fmt::Debug;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use prost::Message as _;

use crate::NodeId;
use crate::transport::{frame, hello};
use crate::wire::{liveness, message, pb, request, samples};

/// Completes a future that reads from memory and therefore never waits.
fn ready<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("reading from memory never waits"),
    }
}

/// Checks that encoding and decoding a message returns the same message.
fn same_again<M: prost::Message + Default + PartialEq + Debug>(message: &M) {
    let again = M::decode(Bytes::from(message.encode_to_vec()));
    assert_eq!(again.as_ref(), Ok(message), "encoding and decoding changes the message");
}

/// Decodes the payload of a frame from a peer.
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
    same_again(&frame);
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
        let caller = request::encode_caller(&keyspace::Caller::Node).filter(|_| range == 2);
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

/// Decodes the first bytes on a connection from a peer, which should be a hello. Tries them as they are, as the payload
/// of a valid frame, and as the welcome that answers a hello.
#[must_use]
pub fn peer_hello(data: &[u8]) -> bool {
    let raw = ready(hello::accept(&mut &data[..]));
    let mut stream = Vec::from(hello::MAGIC);
    ready(frame::write(&mut stream, data)).expect("short enough");
    let said = ready(hello::accept(&mut stream.as_slice()));
    for hello in [raw, said].into_iter().flatten() {
        same_again(&hello);
        for (cluster, node) in [(hello.cluster_id, hello.to), (1, 2)] {
            let refused = hello::refusal(&hello, cluster, NodeId(node)).is_some();
            let known = hello.version == hello::PROTOCOL_VERSION;
            assert!(known || refused, "accepted an unknown version of the protocol");
        }
    }
    hello::Welcome::decode(data).is_ok_and(|welcome| {
        same_again(&welcome);
        true
    })
}

/// A hello with and without its frame, and two welcomes.
#[must_use]
pub fn peer_hello_samples() -> Vec<Vec<u8>> {
    let hello = hello::Hello {
        cluster_id: 1,
        from: control::Process { member: 3, id: 4, ..Default::default() },
        to: 2,
        purpose: hello::Purpose::Snapshot as i32,
        version: hello::PROTOCOL_VERSION,
        wants_answers: true,
        peer_urls: vec!["http://a:1".to_owned()],
        ..hello::Hello::default()
    };
    let hello = hello.encode_to_vec();
    let mut stream = Vec::from(hello::MAGIC);
    ready(frame::write(&mut stream, &hello)).expect("short enough");
    let member = hello::DescribedMember {
        id: 3,
        name: "a".into(),
        peer_urls: vec!["http://a:2380".into()],
        is_learner: true,
        started: true,
    };
    let yes = hello::Welcome { cluster_id: 1, members: vec![member], ..Default::default() };
    let no = hello::Welcome { refusal: "no".into(), removed: true, ..Default::default() };
    vec![hello, stream, yes.encode_to_vec(), no.encode_to_vec()]
}

/// Reads a stream of frames, and checks that writing them returns the same bytes.
#[must_use]
pub fn peer_stream(data: &[u8]) -> bool {
    let mut input = data;
    let mut again = Vec::new();
    let ended = loop {
        match ready(frame::read(&mut input)) {
            Ok(Some(payload)) => {
                ready(frame::write(&mut again, &payload)).expect("it was read from a frame")
            }
            Ok(None) => break true,
            Err(_) => break false,
        }
    };
    assert!(data.starts_with(&again), "writing the frames changes the stream");
    assert!(!ended || again == data, "the stream ends before the last byte");
    ended
}

/// Streams of frames with different lengths.
#[must_use]
pub fn peer_stream_samples() -> Vec<Vec<u8>> {
    let payloads: [&[u8]; 3] = [b"", b"agreement", &[7; 300]];
    let mut streams = vec![Vec::new()];
    for payload in payloads {
        let mut stream = streams.last().cloned().unwrap_or_default();
        ready(frame::write(&mut stream, payload)).expect("short enough");
        streams.push(stream);
    }
    streams
}
