//! Properties of this crate's decoders that must hold for any input from a client. The crate `fuzz` checks them.
//!
//! Each function returns whether it accepted the input, and panics if a property is violated. The functions that end in
//! `_samples` return inputs from which fuzzing can start.

use std::collections::VecDeque;
use std::io::Write as _;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use api::Failure;
use api::message::encode;
use bytes::Bytes;
use prost::Message as _;
use proto::etcdserverpb as pb;

use crate::grpc::frame::{Encoding, Messages, Source};
use crate::grpc::metadata::{KNOWN_HEADERS, Metadata};
use crate::grpc::status;

/// The maximum size of a message.
const BYTES_MAX: usize = 2000;

struct Chunks(VecDeque<Bytes>);

impl Source for Chunks {
    async fn chunk(&mut self) -> Option<Result<Bytes, Failure>> {
        self.0.pop_front().map(Ok)
    }

    fn is_ended(&self) -> bool {
        self.0.is_empty()
    }
}

/// Runs a future that only reads from memory, and therefore never waits.
fn ready<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("reading from memory must not wait"),
    }
}

/// Decodes all messages of a body that arrives in chunks of `piece` bytes.
fn messages(body: &[u8], piece: usize, encoding: Encoding) -> Result<Vec<Bytes>, Failure> {
    let chunks = body.chunks(piece).map(Bytes::copy_from_slice).collect();
    let mut messages = Messages::new(Chunks(chunks), encoding, BYTES_MAX);
    let mut found = Vec::new();
    while let Some(message) = ready(messages.next_bytes())? {
        assert!(message.len() <= BYTES_MAX, "a message exceeds the limit");
        found.push(message);
    }
    Ok(found)
}

/// Checks that the messages in a request's body do not depend on how the body is split.
///
/// The first byte of `data` contains the compression (lowest bit) and the length of the chunks.
#[must_use]
pub fn grpc_body(data: &[u8]) -> bool {
    let Some((&shape, body)) = data.split_first() else { return false };
    let encoding = if shape & 1 == 0 { Encoding::Identity } else { Encoding::Gzip };
    let whole = messages(body, body.len().max(1), encoding);
    let pieces = messages(body, usize::from(shape >> 1) + 1, encoding);
    assert_eq!(whole, pieces, "messages depend on how the body was split");
    let Ok(found) = whole else { return false };
    for message in found {
        if let Ok(txn) = pb::TxnRequest::decode(message) {
            let again = encode(&txn).expect("not larger than before");
            let again = messages(&again, 7, Encoding::Identity);
            if let Ok(again) = again {
                let again = again.into_iter().map(pb::TxnRequest::decode);
                assert_eq!(again.collect::<Result<Vec<_>, _>>(), Ok(vec![txn]));
            }
        }
    }
    true
}

/// Bodies with an uncompressed message, two messages, and a compressed message.
#[must_use]
pub fn grpc_body_samples() -> Vec<Vec<u8>> {
    let put = pb::PutRequest { key: "k".into(), value: vec![7; 20].into(), ..Default::default() };
    let txn = pb::TxnRequest {
        compare: vec![pb::Compare { key: "k".into(), ..Default::default() }],
        success: vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }],
        ..Default::default()
    };
    let plain = encode(&txn).expect("a small message");
    let mut zip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    zip.write_all(&txn.encode_to_vec()).expect("no I/O errors in memory");
    let zip = zip.finish().expect("no I/O errors in memory");
    let length = u32::try_from(zip.len()).expect("a small message").to_be_bytes();
    vec![
        [&[12], &plain[..]].concat(),
        [&[12], &plain[..], &[0; 5], &plain[..]].concat(),
        [&[13, 1], &length[..], &zip].concat(),
    ]
}

/// Checks that invalid headers are rejected with an error message that can be sent in a header.
///
/// Each line of `data` is the value of one of the known headers, in their order. An empty line means that the header is
/// missing.
#[must_use]
pub fn call_headers(data: &[u8]) -> bool {
    let mut headers = vec![None; KNOWN_HEADERS.len()];
    for (header, line) in headers.iter_mut().zip(data.split(|byte| *byte == b'\n')) {
        *header = Some(Bytes::copy_from_slice(line)).filter(|line| !line.is_empty());
    }
    match Metadata::from_headers(|index| headers[index].as_deref()) {
        Ok(_) => true,
        Err(failure) => {
            let [(_, code), (_, text)] = status::fields(&failure);
            assert!(text.iter().all(|byte| (b' '..=b'~').contains(byte)), "{text:?}");
            assert!(!code.is_empty());
            false
        }
    }
}

/// Headers that real clients send.
#[must_use]
pub fn call_headers_samples() -> Vec<Vec<u8>> {
    let samples: [&[u8]; 3] = [
        b"application/grpc\n\n\n\n\n",
        b"application/grpc\n250m\ngzip\ntrue\n3.5.1\n",
        b"application/grpc\n99999999H\nidentity\n\n\ntext/plain",
    ];
    samples.map(<[u8]>::to_vec).to_vec()
}
