//! Receiving: the preface, frames, header blocks, and data.

use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};

use super::{Block, Connection, Event, Fields, Phase, StreamId};
use crate::error::{Code, ConnectionError, connection_error, protocol_error};
use crate::frame::{self, Header};
use crate::head::{HeadBuilder, Outcome};

/// This many bytes of a header block count as the work of one frame.
const HEADER_BYTES_PER_WORK: usize = 64;

/// The work of a search among the closed streams.
const SEARCH_WORK: usize = 8;

/// The result of handling a frame.
#[expect(clippy::large_enum_variant, reason = "a box would cost each request an allocation")]
pub(super) enum FrameOutcome {
    Event(Event),
    /// The frame was handled, and there is no event to report.
    Next,
    /// The input does not contain a complete frame.
    Incomplete,
}

impl Connection {
    /// Reads frames from the beginning of `input` until there is an event to report. Returns `None` if `input` contains
    /// no further complete frame, or if [the turn is over](Connection::is_turn_over). Other frames stay in `input`.
    ///
    /// The caller must not call this while [`Connection::is_congested`]: a client that does not read could otherwise
    /// make the server queue responses without limit.
    pub fn next_event(&mut self, now: Duration, input: &mut BytesMut) -> Option<Event> {
        loop {
            if self.phase == Phase::Failed {
                input.clear();
                return None;
            }
            if self.is_turn_over() {
                return None;
            }
            match self.step(now, input) {
                Ok(FrameOutcome::Event(event)) => return Some(event),
                Ok(FrameOutcome::Next) => {}
                Ok(FrameOutcome::Incomplete) => return None,
                Err(error) => {
                    self.fail(error);
                    return Some(Event::Failed(error));
                }
            }
        }
    }

    fn step(
        &mut self,
        now: Duration,
        input: &mut BytesMut,
    ) -> Result<FrameOutcome, ConnectionError> {
        if !self.preface_received {
            let part = input.len().min(frame::PREFACE.len());
            if input[..part] != frame::PREFACE[..part] {
                return Err(protocol_error("invalid preface"));
            }
            if part < frame::PREFACE.len() {
                return Ok(FrameOutcome::Incomplete);
            }
            input.advance(part);
            self.preface_received = true;
            if self.phase == Phase::Preface {
                self.phase = Phase::Settings;
            }
        }
        let Some(header) = Header::read(input) else { return Ok(FrameOutcome::Incomplete) };
        if header.length > self.config.frame_bytes_max as usize {
            return Err(connection_error(Code::FRAME_SIZE_ERROR, "frame too large"));
        }
        if self.phase == Phase::Settings
            && (header.kind != frame::SETTINGS || header.has(frame::ACK))
        {
            return Err(protocol_error("the first frame is not SETTINGS"));
        }
        let total = frame::HEADER_BYTES + header.length;
        if input.len() < total {
            return Ok(FrameOutcome::Incomplete);
        }
        self.turn_work += 1;
        self.last_received = now;
        self.keepalive_deadline = None;
        if let Some(block) = &self.block
            && (header.kind != frame::CONTINUATION || header.stream != block.stream)
        {
            return Err(protocol_error("another frame within a header block"));
        }
        if header.kind == frame::DATA {
            input.advance(frame::HEADER_BYTES);
            let payload = input.split_to(header.length).freeze();
            return self.data(header, payload);
        }
        let outcome = self.frame(now, header, &input[frame::HEADER_BYTES..total]);
        input.advance(total);
        outcome
    }

    fn frame(
        &mut self,
        now: Duration,
        header: Header,
        payload: &[u8],
    ) -> Result<FrameOutcome, ConnectionError> {
        match header.kind {
            frame::HEADERS => self.headers(now, header, payload),
            frame::CONTINUATION => self.continuation(header, payload),
            frame::RST_STREAM => self.rst_stream(header, payload),
            frame::WINDOW_UPDATE => self.window_update(header, payload),
            frame::SETTINGS => self.settings(header, payload).map(|()| FrameOutcome::Next),
            frame::PING => self.ping(now, header, payload).map(|()| FrameOutcome::Next),
            frame::GOAWAY => self.goaway(header, payload).map(|()| FrameOutcome::Next),
            frame::PRIORITY => self.priority(header, payload),
            frame::PUSH_PROMISE => Err(protocol_error("PUSH_PROMISE from a client")),
            // Unknown frames must be ignored (RFC 9113 §4.1).
            _ => Ok(FrameOutcome::Next),
        }
    }

    fn data(
        &mut self,
        header: Header,
        mut payload: Bytes,
    ) -> Result<FrameOutcome, ConnectionError> {
        if header.stream == 0 {
            return Err(protocol_error("DATA without a stream"));
        }
        let counted = i64::try_from(payload.len()).unwrap_or(i64::MAX);
        let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        if counted > self.recv_window {
            return Err(connection_error(
                Code::FLOW_CONTROL_ERROR,
                "DATA exceeds the window of the connection",
            ));
        }
        self.recv_window -= counted;
        if header.has(frame::PADDED) {
            unpad(&mut payload)?;
        }
        let end = header.has(frame::END_STREAM);
        let Some(slot) = self.streams.find(header.stream) else {
            self.release_connection(length);
            return self.data_without_stream(header.stream);
        };
        let stream = self.streams.at(slot);
        if stream.remote_ended {
            self.release_connection(length);
            return Ok(self.stream_error(header.stream, Code::STREAM_CLOSED));
        }
        if counted > stream.recv_window {
            self.release_connection(length);
            return Ok(self.stream_error(header.stream, Code::FLOW_CONTROL_ERROR));
        }
        stream.recv_window -= counted;
        stream.unreleased += length;
        stream.remote_ended = end;
        let bytes = payload.len() as u64;
        let expected = stream.expected.map(|left| left.checked_sub(bytes));
        stream.expected = expected.flatten();
        if matches!(expected, Some(None)) || (end && matches!(expected, Some(Some(1..)))) {
            return Ok(self.stream_error(header.stream, Code::PROTOCOL_ERROR));
        }
        let tag = stream.tag;
        let stream = StreamId(header.stream);
        let padding = length as usize - payload.len();
        if padding > 0 {
            self.release(stream, padding);
        }
        Ok(FrameOutcome::Event(Event::Data { stream, tag, bytes: payload, end }))
    }

    /// Handles DATA on a stream that is not open.
    fn data_without_stream(&mut self, id: u32) -> Result<FrameOutcome, ConnectionError> {
        if self.is_excluded(id) {
            return Ok(FrameOutcome::Next);
        }
        if self.is_idle(id) {
            return Err(protocol_error("DATA on an idle stream"));
        }
        // If the server has reset the stream, the client may have sent the data before it received the reset. The
        // flow-control windows limit how much that can be.
        if self.was_reset(id) != Some(true) {
            frame::rst_stream(self.output.tail(), id, Code::STREAM_CLOSED);
        }
        Ok(FrameOutcome::Next)
    }

    fn headers(
        &mut self,
        now: Duration,
        header: Header,
        mut payload: &[u8],
    ) -> Result<FrameOutcome, ConnectionError> {
        if header.stream.is_multiple_of(2) {
            return Err(protocol_error("HEADERS with an even stream identifier"));
        }
        if header.has(frame::PADDED) {
            let (padding, rest) = payload.split_first().ok_or_else(too_short)?;
            let length = rest.len().checked_sub(usize::from(*padding));
            payload =
                &rest[..length.ok_or_else(|| protocol_error("padding exceeds the payload"))?];
        }
        if header.has(frame::PRIORITIZED) {
            let (priority, rest) = payload.split_first_chunk::<5>().ok_or_else(too_short)?;
            payload = rest;
            if depends_on_itself(priority, header.stream) {
                return Err(protocol_error("a stream depends on itself"));
            }
        }
        if !header.has(frame::END_HEADERS) {
            if payload.len() > self.config.header_block_bytes_max {
                return Err(block_too_long());
            }
            self.block = Some(Block {
                stream: header.stream,
                flags: header.flags,
                bytes: BytesMut::from(payload),
                continuations: 0,
                deadline: now.saturating_add(self.config.header_timeout),
            });
            return Ok(FrameOutcome::Next);
        }
        self.block_complete(header.stream, header.has(frame::END_STREAM), payload)
    }

    fn continuation(
        &mut self,
        header: Header,
        payload: &[u8],
    ) -> Result<FrameOutcome, ConnectionError> {
        let Some(mut block) = self.block.take() else {
            return Err(protocol_error("CONTINUATION without HEADERS"));
        };
        block.continuations += 1;
        if block.continuations > self.config.continuations_max
            || block.bytes.len() + payload.len() > self.config.header_block_bytes_max
        {
            return Err(block_too_long());
        }
        block.bytes.extend_from_slice(payload);
        if header.has(frame::END_HEADERS) {
            let end = block.flags & frame::END_STREAM != 0;
            return self.block_complete(block.stream, end, &block.bytes);
        }
        self.block = Some(block);
        Ok(FrameOutcome::Next)
    }

    /// Handles a complete header block. The decoder must process every block, even if the stream is refused or already
    /// closed, to keep its table equal to the client's.
    fn block_complete(
        &mut self,
        id: u32,
        end: bool,
        block: &[u8],
    ) -> Result<FrameOutcome, ConnectionError> {
        self.turn_work += block.len() / HEADER_BYTES_PER_WORK;
        let is_refused = self.streams.len() >= self.config.streams_max as usize;
        let mut builder = HeadBuilder::new(
            self.config.header_list_bytes_max as usize,
            self.config.keep_other_headers,
        );
        self.decoder
            .decode(block, &mut |field| builder.field(field))
            .map_err(|_| connection_error(Code::COMPRESSION_ERROR, "malformed header block"))?;
        if let Some(slot) = self.streams.find(id) {
            return Ok(self.trailers(id, slot, end, &builder));
        }
        if !self.is_idle(id) {
            return match self.was_reset(id) {
                Some(true) => Ok(FrameOutcome::Next),
                Some(false) => {
                    Err(connection_error(Code::STREAM_CLOSED, "HEADERS on a closed stream"))
                }
                // The server may have reset the stream, and many others since.
                None if builder.is_trailers() && self.streams.may_have_forgotten() => {
                    Ok(FrameOutcome::Next)
                }
                None => Err(protocol_error("stream identifiers must increase")),
            };
        }
        if self.is_excluded(id) {
            // The client has not received the final GOAWAY yet. It contains the last processed stream, so the client
            // will know that it can retry this request.
            return Ok(FrameOutcome::Next);
        }
        self.last_stream = id;
        if is_refused || self.queued_bytes >= self.config.queued_bytes_max {
            self.streams.remember_reset(id);
            frame::rst_stream(self.output.tail(), id, Code::REFUSED_STREAM);
            return Ok(FrameOutcome::Next);
        }
        Ok(self.open(id, end, builder.finish()))
    }

    fn open(&mut self, id: u32, end: bool, outcome: Outcome) -> FrameOutcome {
        let (head, expected) = match outcome {
            Outcome::Request { head, content_length } => (head, content_length),
            Outcome::Malformed => {
                self.streams.remember_reset(id);
                frame::rst_stream(self.output.tail(), id, Code::PROTOCOL_ERROR);
                return FrameOutcome::Next;
            }
            Outcome::TooLarge => {
                let window = i64::from(self.config.stream_window_bytes);
                let slot = self.streams.insert(id, window, self.peer.initial_window);
                self.streams.at(slot).remote_ended = end;
                self.send_head(StreamId(id), 431, &Fields::Static(&[]), true);
                return FrameOutcome::Next;
            }
        };
        if end && expected.is_some_and(|bytes| bytes > 0) {
            self.streams.remember_reset(id);
            frame::rst_stream(self.output.tail(), id, Code::PROTOCOL_ERROR);
            return FrameOutcome::Next;
        }
        let window = i64::from(self.config.stream_window_bytes);
        let slot = self.streams.insert(id, window, self.peer.initial_window);
        let stream = self.streams.at(slot);
        (stream.remote_ended, stream.expected) = (end, expected);
        FrameOutcome::Event(Event::Request { stream: StreamId(id), head, end })
    }

    /// Handles the trailers of a request. Their fields are ignored, but they end the request.
    fn trailers(&mut self, id: u32, slot: usize, end: bool, builder: &HeadBuilder) -> FrameOutcome {
        let stream = self.streams.at(slot);
        if stream.remote_ended {
            return self.stream_error(id, Code::STREAM_CLOSED);
        }
        if !end || !builder.is_trailers() || matches!(stream.expected, Some(1..)) {
            return self.stream_error(id, Code::PROTOCOL_ERROR);
        }
        stream.remote_ended = true;
        let tag = stream.tag;
        let bytes = Bytes::new();
        FrameOutcome::Event(Event::Data { stream: StreamId(id), tag, bytes, end: true })
    }

    fn rst_stream(
        &mut self,
        header: Header,
        payload: &[u8],
    ) -> Result<FrameOutcome, ConnectionError> {
        let code = Code(u32::from_be_bytes(*fixed_size(payload)?));
        if self.is_excluded(header.stream) {
            return Ok(FrameOutcome::Next);
        }
        if self.is_idle(header.stream) {
            return Err(protocol_error("RST_STREAM on an idle stream"));
        }
        let Some(slot) = self.streams.find(header.stream) else { return Ok(FrameOutcome::Next) };
        let tag = self.streams.at(slot).tag;
        self.remove(slot, false);
        Ok(FrameOutcome::Event(Event::Reset { stream: StreamId(header.stream), tag, code }))
    }

    /// Resets a stream on which the client violated the protocol (RFC 9113 §5.4.2).
    pub(super) fn stream_error(&mut self, id: u32, code: Code) -> FrameOutcome {
        frame::rst_stream(self.output.tail(), id, code);
        let Some(slot) = self.streams.find(id) else { return FrameOutcome::Next };
        let tag = self.streams.at(slot).tag;
        self.remove(slot, true);
        FrameOutcome::Event(Event::Reset { stream: StreamId(id), tag, code })
    }

    /// Whether the client has not yet opened the stream (RFC 9113 §5.1).
    pub(super) fn is_idle(&self, id: u32) -> bool {
        id == 0 || id.is_multiple_of(2) || id > self.last_stream
    }

    /// Whether the final GOAWAY excludes the stream. The client may have opened it before it received the GOAWAY.
    pub(super) fn is_excluded(&self, id: u32) -> bool {
        self.phase == Phase::Draining && id > self.last_stream
    }

    /// If the stream has ended recently: whether the server has reset it.
    fn was_reset(&mut self, id: u32) -> Option<bool> {
        self.turn_work += SEARCH_WORK;
        self.streams.ended(id)
    }
}

pub(super) fn enhance_your_calm(reason: &'static str) -> ConnectionError {
    connection_error(Code::ENHANCE_YOUR_CALM, reason)
}

fn block_too_long() -> ConnectionError {
    enhance_your_calm("header block too long")
}

fn too_short() -> ConnectionError {
    connection_error(Code::FRAME_SIZE_ERROR, "frame too short")
}

/// The payload of a frame that always has `N` bytes.
pub(super) fn fixed_size<const N: usize>(payload: &[u8]) -> Result<&[u8; N], ConnectionError> {
    payload.try_into().map_err(|_| {
        connection_error(Code::FRAME_SIZE_ERROR, "invalid size for this type of frame")
    })
}

/// Whether a priority makes stream `id` depend on itself.
pub(super) fn depends_on_itself(priority: &[u8; 5], id: u32) -> bool {
    let [a, b, c, d, _] = *priority;
    u32::from_be_bytes([a, b, c, d]) & 0x7fff_ffff == id
}

/// Removes the padding from the payload of a DATA frame.
fn unpad(payload: &mut Bytes) -> Result<(), ConnectionError> {
    if payload.is_empty() {
        return Err(too_short());
    }
    let padding = usize::from(payload.get_u8());
    let length = payload.len().checked_sub(padding);
    payload.truncate(length.ok_or_else(|| protocol_error("padding exceeds the payload"))?);
    Ok(())
}
