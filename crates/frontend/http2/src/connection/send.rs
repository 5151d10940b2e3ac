//! Sending: response heads, data, and trailers.
//!
//! Data goes directly into the output if possible. It is queued in its stream if a flow-control window is used up, or
//! if the output is full because the client reads slowly. Streams with queued data then take turns and send one frame
//! each. So a response of a hundred megabytes delays a small response by one frame only.

use bytes::{Buf as _, Bytes};

use super::streams::{End, QUEUE_LEN_KEPT, Stream};
use super::{Connection, Phase, StreamId};
use crate::error::Code;
use crate::frame;

/// The headers or trailers of a response.
#[derive(Clone, Debug)]
pub enum Fields {
    /// Constant fields.
    Static(&'static [(&'static str, &'static str)]),
    /// Fields that were computed for this response. Names must be lowercase, and values must not contain line breaks.
    Dynamic(Vec<(&'static str, Bytes)>),
}

impl Connection {
    /// Sends the head of a response. If `end` is set, the response has no body and no trailers. Does nothing if the
    /// stream has ended.
    ///
    /// # Panics
    /// If the head was already sent.
    pub fn send_head(&mut self, stream: StreamId, status: u16, fields: &Fields, end: bool) {
        let Some((slot, open)) = self.streams.get(stream) else { return };
        assert!(!open.head_sent, "a response has one head");
        open.head_sent = true;
        self.write_block(stream.0, Some(status), fields, end);
        if end {
            self.end_local(slot);
        }
    }

    /// Sends a part of a response's body. If `end` is set, this is the last part, and there are no trailers. Does
    /// nothing if the stream has ended.
    ///
    /// # Panics
    /// If the head was not sent yet, or the end was already sent.
    pub fn send_data(&mut self, stream: StreamId, bytes: Bytes, end: bool) {
        let Some((slot, open)) = self.streams.get(stream) else { return };
        assert!(
            open.head_sent && open.end.is_none(),
            "data must follow the head and precede the end"
        );
        if end {
            open.end = Some(End::Data);
        }
        if open.queue.is_empty() && self.fits(slot, bytes.len()) {
            self.write_data(slot, bytes, end);
            if end {
                self.end_local(slot);
            }
            return;
        }
        let open = self.streams.at(slot);
        open.queued_bytes += bytes.len();
        self.queued_bytes += bytes.len();
        open.queue.push_back(bytes);
        self.schedule(slot);
    }

    /// Sends a part of a response's body by writing it directly into the output: `write` must append exactly `len`
    /// bytes. This saves an allocation compared with [`Connection::send_data`].
    ///
    /// Returns `None` and does not call `write` if the part cannot be sent immediately. The caller must pass it to
    /// [`Connection::send_data`] then.
    ///
    /// # Panics
    /// If `write` appends a different number of bytes, if the head was not sent yet, or if the end was already sent.
    pub fn write_through(
        &mut self,
        stream: StreamId,
        len: usize,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Option<()> {
        let (slot, open) = self.streams.get(stream)?;
        assert!(
            open.head_sent && open.end.is_none(),
            "data must follow the head and precede the end"
        );
        if !open.queue.is_empty() || len > self.peer.frame_bytes_max || !self.fits(slot, len) {
            return None;
        }
        self.charge(slot, len);
        let tail = self.output.tail();
        frame::header(tail, len, frame::DATA, 0, stream.0);
        let before = tail.len();
        write(tail);
        assert!(tail.len() - before == len, "`write` must append `len` bytes");
        Some(())
    }

    /// Ends a response with trailers, after its queued data. Does nothing if the stream has ended.
    ///
    /// # Panics
    /// If the head was not sent yet, or the end was already sent.
    pub fn send_trailers(&mut self, stream: StreamId, fields: Fields) {
        let Some((slot, open)) = self.streams.get(stream) else { return };
        assert!(
            open.head_sent && open.end.is_none(),
            "trailers must follow the head, and end the response"
        );
        if open.queue.is_empty() {
            open.end = Some(End::Data);
            self.write_block(stream.0, None, &fields, true);
            self.end_local(slot);
        } else {
            open.end = Some(End::Trailers(fields));
        }
    }

    /// Ends a stream early, with an error code. Does nothing if the stream has ended.
    pub fn reset(&mut self, stream: StreamId, code: Code) {
        if let Some(slot) = self.streams.find(stream.0) {
            frame::rst_stream(self.output.tail(), stream.0, code);
            self.remove(slot, true);
        }
    }

    /// Whether the caller should send more data on the stream now. If not, [`Connection::next_writable`] will return
    /// the stream's tag as soon as it should. Returns true for a stream that has ended.
    pub fn poll_writable(&mut self, stream: StreamId) -> bool {
        let max = self.config.stream_queue_bytes_max;
        match self.streams.get(stream) {
            Some((_, open)) if open.queued_bytes >= max => {
                open.wants_writable = true;
                false
            }
            _ => true,
        }
    }

    /// Returns received bytes to the flow-control windows, so that the client may send more.
    pub fn release(&mut self, stream: StreamId, bytes: usize) {
        // If the stream has ended, `remove` has already released all its bytes.
        let Some((_, open)) = self.streams.get(stream) else { return };
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(open.unreleased);
        open.unreleased -= bytes;
        if !open.remote_ended {
            open.unannounced += bytes;
            if open.unannounced >= self.config.stream_window_bytes / 2 {
                let more = std::mem::take(&mut open.unannounced);
                open.recv_window += i64::from(more);
                frame::window_update(self.output.tail(), stream.0, more);
            }
        }
        self.release_connection(bytes);
    }

    /// Enlarges the flow-control window of one stream for the rest of its life. The sum must stay below 2 GiB.
    pub fn widen(&mut self, stream: StreamId, more: u32) {
        if let Some((_, open)) = self.streams.get(stream)
            && !open.remote_ended
            && more > 0
        {
            open.recv_window += i64::from(more);
            frame::window_update(self.output.tail(), stream.0, more);
        }
    }

    /// The number of bytes that were received on an open stream and not released.
    #[cfg(test)]
    pub(crate) fn unreleased(&mut self, stream: StreamId) -> Option<u32> {
        self.streams.get(stream).map(|(_, stream)| stream.unreleased)
    }

    /// Returns bytes to the window of the connection. To save frames, it sends a WINDOW_UPDATE only for at least half a
    /// window.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn release_connection(&mut self, bytes: u32) {
        // broken NeverReopensConnectionWindow: return;
        self.unannounced += bytes;
        if self.unannounced >= self.config.connection_window_bytes.max(super::WINDOW_BEFORE) / 2 {
            let more = std::mem::take(&mut self.unannounced);
            self.recv_window += i64::from(more);
            frame::window_update(self.output.tail(), 0, more);
        }
    }

    /// Moves queued data from the streams into the output, until the output is full or the window of the connection is
    /// used up. Streams take turns, with one frame each.
    pub fn pump(&mut self) {
        while self.output.len() < self.config.output_bytes_max && self.send_window > 0 {
            let Some(slot) = self.scheduled.pop_front() else { return };
            let frame_bytes_max = self.peer.frame_bytes_max;
            let Some(stream) = self.streams.unschedule(slot) else { continue };
            if stream.send_window <= 0 && stream.queued_bytes > 0 {
                // The client has reduced the window since the stream was scheduled. The stream will be scheduled again
                // when its window opens.
                continue;
            }
            let part = next_part(stream, frame_bytes_max, self.send_window);
            self.queued_bytes -= part.len();
            let is_last = stream.queue.is_empty();
            let ends_with_data = is_last && matches!(stream.end, Some(End::Data));
            let half = self.config.stream_queue_bytes_max / 2;
            if stream.wants_writable && stream.queued_bytes <= half {
                stream.wants_writable = false;
                self.writable.extend(stream.tag);
            }
            self.write_data(slot, part, ends_with_data);
            if !is_last {
                self.schedule(slot);
            } else if ends_with_data {
                self.end_local(slot);
            } else if let Some(End::Trailers(fields)) = self.streams.at(slot).end.take() {
                let id = self.streams.at(slot).id;
                self.write_block(id, None, &fields, true);
                self.end_local(slot);
            }
        }
    }

    /// Schedules a stream to send its queued data, if it has any and its window allows it.
    pub(super) fn schedule(&mut self, slot: usize) {
        let stream = self.streams.at(slot);
        let is_allowed = stream.send_window > 0 || stream.queued_bytes == 0;
        if is_allowed && !stream.is_scheduled && !stream.queue.is_empty() {
            stream.is_scheduled = true;
            self.scheduled.push_back(slot);
        }
    }

    /// Whether the windows and the output allow to send `len` bytes at once.
    fn fits(&mut self, slot: usize, len: usize) -> bool {
        let window = self.streams.at(slot).send_window.min(self.send_window);
        let is_allowed = i64::try_from(len).is_ok_and(|len| len <= window);
        is_allowed && self.output.len() + len <= self.config.output_bytes_max
    }

    /// Subtracts sent bytes from the flow-control windows.
    fn charge(&mut self, slot: usize, len: usize) {
        let len = i64::try_from(len).unwrap_or(i64::MAX);
        let stream = self.streams.at(slot);
        stream.send_window -= len;
        self.send_window -= len;
        assert!(
            (stream.send_window >= 0 && self.send_window >= 0) || len == 0,
            "sent more than the flow-control windows allow"
        );
        self.pings.note_sent();
    }

    /// Writes data in as many frames as necessary. The flow-control windows must allow it.
    fn write_data(&mut self, slot: usize, mut bytes: Bytes, end: bool) {
        self.charge(slot, bytes.len());
        let id = self.streams.at(slot).id;
        loop {
            let len = bytes.len().min(self.peer.frame_bytes_max);
            let is_last = len == bytes.len();
            let flags = if end && is_last { frame::END_STREAM } else { 0 };
            let tail = self.output.tail();
            frame::header(tail, len, frame::DATA, flags, id);
            if len >= self.config.share_bytes_min {
                self.output.share(bytes.split_to(len));
            } else {
                tail.extend_from_slice(&bytes[..len]);
                bytes.advance(len);
            }
            if is_last {
                return;
            }
        }
    }

    /// Writes headers or trailers in as many frames as necessary.
    fn write_block(&mut self, id: u32, status: Option<u16>, fields: &Fields, end: bool) {
        let mut block = std::mem::take(&mut self.scratch);
        block.clear();
        self.encoder.begin(&mut block);
        if let Some(status) = status {
            self.encoder.status(&mut block, status);
        }
        match fields {
            Fields::Static(fields) => {
                for (name, value) in *fields {
                    self.encoder.field(&mut block, name.as_bytes(), value.as_bytes());
                }
            }
            Fields::Dynamic(fields) => {
                for (name, value) in fields {
                    self.encoder.field(&mut block, name.as_bytes(), value);
                }
            }
        }
        let tail = self.output.tail();
        let mut kind = frame::HEADERS;
        let mut flags = if end { frame::END_STREAM } else { 0 };
        let mut rest = &block[..];
        loop {
            let (part, behind) = rest.split_at(rest.len().min(self.peer.frame_bytes_max));
            rest = behind;
            if rest.is_empty() {
                flags |= frame::END_HEADERS;
            }
            frame::header(tail, part.len(), kind, flags, id);
            tail.extend_from_slice(part);
            if rest.is_empty() {
                break;
            }
            (kind, flags) = (frame::CONTINUATION, 0);
        }
        block.clear();
        block.shrink_to(1024);
        self.scratch = block;
        self.pings.note_sent();
    }

    /// Ends a stream after its response. If the request is not complete, tells the client with a RST_STREAM that the
    /// rest is not needed (RFC 9113 §8.1).
    fn end_local(&mut self, slot: usize) {
        let stream = self.streams.at(slot);
        let (id, remote_ended) = (stream.id, stream.remote_ended);
        if !remote_ended {
            frame::rst_stream(self.output.tail(), id, Code::NO_ERROR);
        }
        self.remove(slot, !remote_ended);
    }

    /// Removes a stream, and returns its unreleased bytes to the window of the connection.
    pub(super) fn remove(&mut self, slot: usize, was_reset: bool) {
        let removed = self.streams.remove(slot, was_reset);
        self.queued_bytes -= removed.queued_bytes;
        if self.phase != Phase::Failed {
            self.release_connection(removed.unreleased);
        }
    }
}

/// Takes the data for the next frame from the queue of a stream.
fn next_part(stream: &mut Stream, frame_bytes_max: usize, connection_window: i64) -> Bytes {
    let window = stream.send_window.min(connection_window);
    let max = frame_bytes_max.min(usize::try_from(window).unwrap_or(0));
    let Some(first) = stream.queue.front_mut() else { return Bytes::new() };
    let part = if first.len() <= max {
        stream.queue.pop_front().unwrap_or_default()
    } else {
        first.split_to(max)
    };
    stream.queued_bytes -= part.len();
    if stream.queue.capacity() > 4 * stream.queue.len().max(QUEUE_LEN_KEPT) {
        stream.queue.shrink_to(2 * stream.queue.len());
    }
    part
}
