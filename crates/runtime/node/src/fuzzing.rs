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
            let known = hello::Purpose::try_from(hello.purpose).is_ok();
            assert!(known || refused, "accepted an unknown purpose");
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
        oldest_version: 1,
        newest_version: 2,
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
