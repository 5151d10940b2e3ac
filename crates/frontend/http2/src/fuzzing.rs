//! Properties of this crate that must hold for any input from a client. The crate `fuzz` checks them.
//!
//! Each function returns whether it accepted the input, and panics if a property is violated. The functions that end in
//! `_samples` return inputs from which fuzzing can start.

use std::fmt::Write as _;
use std::io::IoSlice;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;

use crate::config::Config;
use crate::connection::{Connection, Event, Fields, StreamId};
use crate::frame;
use crate::hpack::{Decoder, Encoder, Field, huffman};

const INDEXED: &[(&str, &str)] = &[("content-type", "application/grpc"), ("grpc-status", "0")];

fn config() -> Config {
    Config {
        known_headers: &["content-type", "grpc-timeout"],
        indexed_fields: INDEXED,
        streams_max: 4,
        turn_work_max: 20,
        ping_interval_min: Duration::from_secs(5),
        ..Config::default()
    }
}

/// A connection, and everything that it reported and wrote.
struct TestConnection {
    connection: Connection,
    input: BytesMut,
    log: String,
    written: Vec<u8>,
    failed: bool,
}

impl TestConnection {
    fn new() -> TestConnection {
        TestConnection {
            connection: Connection::new(Duration::ZERO, Arc::new(config())),
            input: BytesMut::new(),
            log: String::new(),
            written: Vec::new(),
            failed: false,
        }
    }

    /// Passes bytes to the connection. If `respond` is set, answers each request immediately.
    fn receive(&mut self, bytes: &[u8], respond: bool) {
        self.input.extend_from_slice(bytes);
        while let Some(event) = self.next_event() {
            let _infallible = match &event {
                Event::Data { stream, bytes, end, .. } => {
                    write!(self.log, "{stream:?} {bytes:?} {end}; ")
                }
                other => write!(self.log, "{other:?}; "),
            };
            match event {
                Event::Request { stream, .. } if respond => self.respond(stream),
                Event::Data { stream, bytes, .. } if respond => {
                    self.connection.release(stream, bytes.len());
                }
                Event::Failed(_) => self.failed = true,
                _ => {}
            }
        }
        assert!(!self.failed || self.connection.open_streams() == 0, "an error ends all streams");
    }

    /// Returns the next event, in however many turns.
    fn next_event(&mut self) -> Option<Event> {
        loop {
            let event = self.connection.next_event(Duration::ZERO, &mut self.input);
            if event.is_some() || !self.connection.is_turn_over() {
                return event;
            }
            self.connection.begin_turn();
        }
    }

    fn respond(&mut self, stream: StreamId) {
        self.connection.send_head(stream, 200, &Fields::Static(INDEXED), false);
        self.connection.send_data(stream, vec![7; 300].into(), false);
        self.connection.send_trailers(stream, Fields::Static(&[("grpc-status", "0")]));
    }

    /// Takes everything that the connection wants to write.
    fn write(&mut self) {
        loop {
            self.connection.pump();
            let mut slices = [IoSlice::new(&[]); 8];
            let count = self.connection.slices(&mut slices);
            let before = self.written.len();
            slices[..count].iter().for_each(|slice| self.written.extend_from_slice(slice));
            let more = self.written.len() - before;
            self.connection.wrote(more);
            if more == 0 {
                return;
            }
        }
    }

    /// Checks that the output consists of complete frames of a valid size.
    fn check_written(&self) {
        let mut rest = &self.written[..];
        while let Some(head) = frame::Header::read(rest) {
            let end = frame::HEADER_BYTES + head.length;
            assert!(end <= rest.len() && head.length <= 16_384, "invalid frame size");
            rest = &rest[end..];
        }
        assert!(rest.is_empty(), "incomplete frame");
    }
}

/// Checks that a connection behaves the same no matter how its input is split, and that it writes complete frames.
///
/// The first byte of `data` is the length of the chunks into which the remaining bytes are split.
#[must_use]
pub fn connection(data: &[u8]) -> bool {
    let Some((&cut, bytes)) = data.split_first() else { return false };
    let mut whole = TestConnection::new();
    let mut pieces = TestConnection::new();
    let mut served = TestConnection::new();
    whole.receive(bytes, false);
    for piece in bytes.chunks(usize::from(cut).max(1)) {
        pieces.receive(piece, false);
        served.receive(piece, true);
        served.write();
    }
    assert_eq!(whole.log, pieces.log, "events depend on how the input was split");
    whole.write();
    pieces.write();
    assert_eq!(whole.written, pieces.written, "output depends on how the input was split");
    whole.check_written();
    served.check_written();
    let deadline = served.connection.next_deadline();
    let late = served.connection.tick(deadline);
    served.write();
    served.check_written();
    !whole.failed && late.is_ok()
}

fn raw(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frame::header(&mut out, payload.len(), kind, flags, stream);
    out.extend_from_slice(payload);
    out
}

/// Connections that together contain every type of frame.
#[must_use]
pub fn connection_samples() -> Vec<Vec<u8>> {
    let mut hello = vec![40];
    hello.extend(frame::PREFACE);
    frame::settings(&mut hello, &[(frame::SETTING_INITIAL_WINDOW_SIZE, 10)]);
    let block = [0x83, 0x84, 0x86];
    let request = raw(frame::HEADERS, frame::END_HEADERS, 1, &block);
    let data = raw(frame::DATA, frame::PADDED, 1, b"\x03hello...\0\0\0");
    let end = raw(frame::DATA, 1, 1, b"end");
    let split = [
        raw(frame::HEADERS, 0, 3, &block[..1]),
        raw(frame::CONTINUATION, 4, 3, &[0x84, 0x86, 0x40, 1, b'a', 1, b'b']),
    ];
    let window = raw(frame::WINDOW_UPDATE, 0, 1, &100_u32.to_be_bytes());
    let reset = raw(frame::RST_STREAM, 0, 3, &[0, 0, 0, 8]);
    let ping = raw(frame::PING, 0, 0, b"deadbeef");
    let away = raw(frame::GOAWAY, 0, 0, &[0; 8]);
    let priority = raw(frame::PRIORITY, 0, 1, &[0, 0, 0, 0, 1]);
    let call = [&hello[..], &request, &data, &window, &end].concat();
    let all = [&call[..], &split.concat(), &reset, &ping, &priority, &away].concat();
    vec![hello, call, all]
}

/// Checks the header compression.
///
/// - If `data` is a valid Huffman code, encoding the decoded text again results in `data`: each text has exactly one
///   code.
/// - `data` is also read as a sequence of header blocks with one byte of length before each. Fields that were decoded
///   from a block are encoded by our encoder, and must be equal after decoding them again.
#[must_use]
pub fn header_blocks(data: &[u8]) -> bool {
    let mut text = Vec::new();
    if huffman::decode(data, &mut text).is_ok() {
        assert_eq!(huffman::encode(&text), data, "the text has a second Huffman code");
    }
    let mut decoder = Decoder::new(4096, &["content-type"]);
    let (mut encoder, mut second) = (Encoder::new(INDEXED), Decoder::new(4096, &["content-type"]));
    let mut rest = data;
    while let [length, behind @ ..] = rest {
        let (block, behind) = behind.split_at(behind.len().min(usize::from(*length)));
        rest = behind;
        let mut fields = Vec::new();
        if decoder.decode(block, &mut |field| fields.push(owned(field))).is_err() {
            return false;
        }
        let mut encoded = Vec::new();
        encoder.begin(&mut encoded);
        for (name, value, _) in &fields {
            encoder.field(&mut encoded, name, value);
        }
        let mut again = Vec::new();
        let decoded = second.decode(&encoded, &mut |field| again.push(owned(field)));
        assert!(decoded.is_ok() && again == fields, "fields changed by encoding and decoding");
    }
    true
}

fn owned(field: Field<'_>) -> (Vec<u8>, Vec<u8>, bool) {
    assert!(field.size() >= 32, "RFC 7541 §4.1");
    (field.name.to_vec(), field.value.to_vec(), field.valid)
}

/// Header blocks with every representation of a field.
#[must_use]
pub fn header_blocks_samples() -> Vec<Vec<u8>> {
    let block = |bytes: &[u8]| {
        let length = u8::try_from(bytes.len()).expect("samples are short");
        [&[length], bytes].concat()
    };
    let coded = huffman::encode(b"www.example.com");
    let mut literal = vec![0x41, 0x80 | u8::try_from(coded.len()).expect("short")];
    literal.extend(&coded);
    let plain = block(&[0x83, 0x84, 0x86]);
    let named = block(b"\x40\x0acustom-key\x0dcustom-header");
    let resized = block(&[0x20, 0x3f, 0xe1, 0x1f, 0xbe]);
    let all = [&named[..], &block(&literal), &block(&[0xbe, 0xbf]), &resized, &plain].concat();
    vec![plain, named, block(&literal), coded, all]
}
