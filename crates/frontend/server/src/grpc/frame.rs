//! Finds the messages in the body of a request.
//!
//! A message consists of a byte that indicates compression, its length (four bytes, big-endian), and its content.
//! Messages and HTTP/2 DATA frames are independent of each other, but nearly always a frame contains exactly one
//! message. The fields that prost decodes refer to the buffer of their message.
//!
//! INVARIANT: A message that a call keeps is not much smaller than the buffer that it refers to. The memory budget counts only the message.

use std::io::Read as _;

use api::message::PREFIX_BYTES;
use api::{Failure, Requests};
use bytes::{Buf as _, Bytes, BytesMut};
use keyspace::Code;

use crate::connection::RequestBody;

/// The compression of a request's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Identity,
    Gzip,
}

/// Reads the messages of a request.
pub(crate) struct Messages<S = RequestBody> {
    body: S,
    /// Received bytes that were not yet returned in a message.
    chunk: Bytes,
    ended: bool,
    encoding: Encoding,
    bytes_max: usize,
}

/// A source of a request's body.
pub(crate) trait Source {
    /// Returns the next bytes, or `None` at the end.
    fn chunk(&mut self) -> impl Future<Output = Option<Result<Bytes, Failure>>>;
    /// Whether all bytes were returned.
    fn is_ended(&self) -> bool;
    /// The reader no longer holds this many of the bytes that it has received.
    fn consumed(&mut self, _bytes: usize) {}
    /// The size of a message for which the reader has reserved memory.
    fn reserved_bytes(&self) -> usize {
        0
    }
}

impl<S: Source> Messages<S> {
    /// Reads messages from `body`. Messages larger than `bytes_max` (after decompression) are errors.
    pub(crate) fn new(body: S, encoding: Encoding, bytes_max: usize) -> Self {
        Self { body, chunk: Bytes::new(), ended: false, encoding, bytes_max }
    }

    /// Waits for the prefix of the next message, and returns its size on the wire. `None` if reading it will fail, or at the end.
    async fn peek_size(&mut self) -> Result<Option<usize>, Failure> {
        self.fill(PREFIX_BYTES).await?;
        let Some(&[_, a, b, c, d]) = self.chunk.first_chunk() else { return Ok(None) };
        Ok(Some(u32::from_be_bytes([a, b, c, d]) as usize).filter(|size| *size <= self.bytes_max))
    }

    /// Returns the next message without decoding it, or `None` at the end.
    pub(crate) async fn next_bytes(&mut self) -> Result<Option<Bytes>, Failure> {
        if !self.fill(PREFIX_BYTES).await? {
            if self.chunk.is_empty() {
                return Ok(None);
            }
            return Err(Failure::internal("unexpected EOF"));
        }
        let compressed = match self.chunk[0] {
            0 => false,
            1 => true,
            other => {
                return Err(Failure::internal(format!(
                    "grpc: received unexpected payload format {other}"
                )));
            }
        };
        let length =
            u32::from_be_bytes([self.chunk[1], self.chunk[2], self.chunk[3], self.chunk[4]])
                as usize;
        api::message::check_request_size(length, self.bytes_max)?;
        self.chunk.advance(PREFIX_BYTES);
        if !self.fill(length).await? {
            return Err(Failure::internal("unexpected EOF"));
        }
        // Even an empty rest must not refer to the buffer.
        let message = if self.chunk.len() == length {
            std::mem::take(&mut self.chunk)
        } else {
            self.chunk.split_to(length)
        };
        self.body.consumed(PREFIX_BYTES + length);
        if (1..=length).contains(&self.chunk.len()) {
            self.chunk = Bytes::copy_from_slice(&self.chunk);
        }
        if compressed { self.decompress(&message).map(Some) } else { Ok(Some(message)) }
    }

    /// Returns the encoded message of a call that has exactly one.
    async fn only_bytes(&mut self) -> Result<Bytes, Failure> {
        let none =
            "cardinality violation: received no request message from non-client-streaming RPC";
        let more = "cardinality violation: received multiple request messages for \
                    non-client-streaming RPC";
        let message = self.next_bytes().await?.ok_or_else(|| Failure::internal(none))?;
        if !(self.chunk.is_empty() && self.body.is_ended()) && self.fill(1).await? {
            return Err(Failure::internal(more));
        }
        Ok(message)
    }

    /// Reads until `chunk` contains at least `length` bytes. Returns false if the body ends before.
    async fn fill(&mut self, length: usize) -> Result<bool, Failure> {
        if self.chunk.len() >= length {
            return Ok(true);
        }
        while self.chunk.is_empty() && !self.ended {
            match self.body.chunk().await {
                Some(chunk) => self.chunk = chunk?,
                None => self.ended = true,
            }
        }
        if self.chunk.len() >= length || self.ended {
            return Ok(self.chunk.len() >= length);
        }
        // The message consists of several frames. Allocate memory only for received data or a reservation, because
        // `length` may be wrong.
        let mut buffer = BytesMut::from(&std::mem::take(&mut self.chunk)[..]);
        buffer.reserve(length.min(self.body.reserved_bytes()).saturating_sub(buffer.len()));
        while buffer.len() < length {
            match self.body.chunk().await {
                Some(chunk) => buffer.extend_from_slice(&chunk?),
                None => {
                    self.ended = true;
                    break;
                }
            }
        }
        self.chunk = buffer.freeze();
        Ok(self.chunk.len() >= length)
    }

    fn decompress(&self, message: &Bytes) -> Result<Bytes, Failure> {
        if self.encoding == Encoding::Identity {
            return Err(Failure::internal(
                "grpc: compressed flag set with identity or empty encoding",
            ));
        }
        let mut plain = Vec::new();
        flate2::read::GzDecoder::new(message.as_ref())
            .take(self.bytes_max as u64 + 1)
            .read_to_end(&mut plain)
            .map_err(|error| {
                Failure::internal(format!("grpc: failed to decompress the message: {error}"))
            })?;
        if plain.len() > self.bytes_max {
            return Err(Failure::new(
                Code::ResourceExhausted,
                format!(
                    "grpc: received message after decompression larger than max {}",
                    self.bytes_max
                ),
            ));
        }
        Ok(plain.into_boxed_slice().into())
    }
}

impl Requests for Messages {
    fn next_size(&mut self) -> impl Future<Output = Result<Option<usize>, Failure>> {
        self.peek_size()
    }

    fn next(&mut self) -> impl Future<Output = Result<Option<Bytes>, Failure>> {
        self.next_bytes()
    }

    fn only(&mut self) -> impl Future<Output = Result<Bytes, Failure>> {
        self.only_bytes()
    }

    fn set_reserved(&mut self, bytes: usize) {
        self.body.set_reserved(bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::io::Write as _;

    use api::message::{decode, encode};
    use prost::Message;
    use proto::etcdserverpb::{PutRequest, WatchCancelRequest};

    use super::*;

    impl Messages<Chunks> {
        async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Failure> {
            self.next_bytes().await?.map(decode).transpose()
        }
    }

    struct Chunks(VecDeque<Bytes>);

    impl Source for Chunks {
        async fn chunk(&mut self) -> Option<Result<Bytes, Failure>> {
            self.0.pop_front().map(Ok)
        }

        fn is_ended(&self) -> bool {
            self.0.is_empty()
        }
    }

    fn messages(bytes: &[u8], chunk: usize, encoding: Encoding) -> Messages<Chunks> {
        let chunks = bytes.chunks(chunk).map(Bytes::copy_from_slice).collect();
        Messages::new(Chunks(chunks), encoding, 1000)
    }

    fn run<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    fn put(size: usize) -> PutRequest {
        PutRequest { key: "k".into(), value: vec![7; size].into(), ..Default::default() }
    }

    #[test]
    fn messages_do_not_depend_on_how_the_body_is_split() {
        let sizes = [0, 1, 300, 5];
        let mut bytes = Vec::new();
        for size in sizes {
            bytes.extend_from_slice(&encode(&put(size)).unwrap());
        }
        for chunk in 1..=bytes.len() {
            let mut messages = messages(&bytes, chunk, Encoding::Identity);
            for size in sizes {
                let found: PutRequest = run(messages.next()).unwrap().unwrap();
                assert_eq!(found, put(size), "chunks of {chunk} bytes");
            }
            assert_eq!(run(messages.next::<PutRequest>()).unwrap(), None);
        }
    }

    #[test]
    fn incomplete_message_is_an_error() {
        let bytes = encode(&put(30)).unwrap();
        for end in 1..bytes.len() {
            let error = run(messages(&bytes[..end], 7, Encoding::Identity).next_bytes());
            assert_eq!(error, Err(Failure::internal("unexpected EOF")), "cut at {end}");
        }
    }

    #[test]
    fn unary_call_must_have_exactly_one_message() {
        let one = encode(&put(3)).unwrap();
        let two = [&one[..], &one[..]].concat();
        let mut good = messages(&one, 2, Encoding::Identity);
        assert_eq!(run(good.only_bytes()).unwrap(), one[PREFIX_BYTES..]);
        for chunk in [1, one.len(), two.len()] {
            let error = run(messages(&two, chunk, Encoding::Identity).only_bytes());
            assert!(error.unwrap_err().message.contains("multiple request messages"));
        }
        let error = run(messages(&[], 1, Encoding::Identity).only_bytes());
        assert!(error.unwrap_err().message.contains("no request message"));
    }

    #[test]
    fn too_large_message_is_rejected_by_its_prefix() {
        let error = run(messages(&[0, 0, 0, 3, 233], 5, Encoding::Identity).next_bytes());
        let error = error.unwrap_err();
        assert_eq!(error.code, Code::ResourceExhausted);
        assert_eq!(error.message, "grpc: received message larger than max (1001 vs. 1000)");
    }

    #[test]
    fn invalid_messages_are_rejected() {
        let error = run(messages(&[2, 0, 0, 0, 0], 5, Encoding::Identity).next_bytes());
        assert_eq!(error.unwrap_err().message, "grpc: received unexpected payload format 2");
        let bytes = [0, 0, 0, 0, 2, 0x0a, 200];
        let error = run(messages(&bytes, 7, Encoding::Identity).next::<WatchCancelRequest>());
        assert_eq!(error.unwrap_err().code, Code::Internal);
    }

    #[test]
    fn gzip_messages_are_decompressed_up_to_the_limit() {
        let frame = |plain: &[u8]| {
            let mut zip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
            zip.write_all(plain).unwrap();
            let zipped = zip.finish().unwrap();
            let mut bytes = vec![1, 0, 0];
            bytes.extend_from_slice(&u16::try_from(zipped.len()).unwrap().to_be_bytes());
            bytes.extend_from_slice(&zipped);
            bytes
        };
        let good = frame(&put(300).encode_to_vec());
        assert_eq!(run(messages(&good, 9, Encoding::Gzip).next()).unwrap(), Some(put(300)));
        let bomb = frame(&[0; 1_000_000]);
        let error = run(messages(&bomb, 9000, Encoding::Gzip).next_bytes()).unwrap_err();
        assert_eq!(error.code, Code::ResourceExhausted);
        let error = run(messages(&good, 9, Encoding::Identity).next_bytes()).unwrap_err();
        assert_eq!(error.code, Code::Internal);
        let error = run(messages(&[1, 0, 0, 0, 1, 9], 9, Encoding::Gzip).next_bytes());
        assert_eq!(error.unwrap_err().code, Code::Internal);
    }
}
