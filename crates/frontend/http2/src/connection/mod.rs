//! A connection as a state machine: frames in, events out; responses in, bytes out.
//!
//! - `receive.rs` reads frames, and handles those that belong to a stream.
//! - `control.rs` handles the frames that concern the connection.
//! - `send.rs` writes responses.
//! - `streams.rs` stores the open streams.
//!
//! `INVARIANT:` each byte of the receive windows is counted in exactly one place: in the window itself (the client may
//! still send it), in `unreleased` of a stream (the caller has not released it), or in `unannounced` of a stream or of
//! the connection (it was released, but no WINDOW_UPDATE was sent for it).
//!
//! `INVARIANT:` a stream is scheduled if and only if it has queued data that its own window allows to send. While the
//! window of the connection is used up, all scheduled streams wait.

mod control;
mod receive;
mod send;
mod streams;

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::config::Config;
use crate::error::{Code, ConnectionError, connection_error};
use crate::frame;
use crate::head::Head;
use crate::hpack::{Decoder, Encoder};
use crate::output::Output;
use streams::Streams;

pub use send::Fields;

/// The flow-control window of a new connection (RFC 9113 §6.9.2).
const WINDOW_BEFORE: u32 = 65_535;

/// The largest stream identifier. The first GOAWAY of a graceful shutdown contains it.
const STREAM_MAX: u32 = 0x7fff_ffff;

/// The payload of the PING that follows the first GOAWAY of a graceful shutdown.
const SHUTDOWN_PING: [u8; 8] = *b"shutdown";

/// The payload of a keepalive PING.
const KEEPALIVE_PING: [u8; 8] = *b"alive???";

/// A stream identifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u32);

/// A number that the caller attaches to a stream, to find its own data about the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tag(pub u32);

/// An event that the client caused.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost each request an allocation")]
pub enum Event {
    /// A request begins, and with it a stream.
    Request {
        /// The stream.
        stream: StreamId,
        /// Method, path and headers.
        head: Head,
        /// Whether the request is complete: it has no body.
        end: bool,
    },
    /// A part of the request's body. Its bytes count against the flow-control windows until the caller passes them to
    /// [`Connection::release`].
    Data {
        /// The stream.
        stream: StreamId,
        /// The tag that the caller attached to the stream.
        tag: Option<Tag>,
        /// The bytes. May be empty.
        bytes: Bytes,
        /// Whether the request is complete.
        end: bool,
    },
    /// The stream has ended early, because the client canceled it or violated the protocol. Nothing can be sent on it
    /// any more.
    Reset {
        /// The stream.
        stream: StreamId,
        /// The tag that the caller attached to the stream.
        tag: Option<Tag>,
        /// The error code.
        code: Code,
    },
    /// The client violated the protocol, and the connection has failed. All streams have ended. The caller only has to
    /// write the remaining output ([`Connection::slices`]) and close the socket.
    Failed(ConnectionError),
}

/// The client's settings.
#[derive(Debug)]
struct Peer {
    initial_window: i64,
    frame_bytes_max: usize,
}

/// A header block of which only some frames have arrived.
#[derive(Debug)]
struct Block {
    stream: u32,
    flags: u8,
    bytes: BytesMut,
    continuations: u32,
    deadline: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Waiting for the client's preface.
    Preface,
    /// Waiting for the client's first SETTINGS frame.
    Settings,
    Open,
    /// The first GOAWAY was sent. New streams are still accepted, because the client may have opened them before it
    /// received the GOAWAY.
    Announced,
    /// The final GOAWAY was sent. New streams are ignored.
    Draining,
    /// The connection has failed.
    Failed,
}

/// The server's end of a connection.
#[derive(Debug)]
pub struct Connection {
    config: Arc<Config>,
    phase: Phase,
    decoder: Decoder,
    /// The client's preface has arrived. The phase does not show this if the server shuts down before.
    preface_received: bool,
    encoder: Encoder,
    streams: Streams,
    peer: Peer,
    /// The highest stream identifier that the client has used.
    last_stream: u32,
    block: Option<Block>,
    /// How many bytes the client may still send, on all streams together.
    recv_window: i64,
    /// Bytes that the caller has released, but that no WINDOW_UPDATE has returned to the client yet.
    unannounced: u32,
    /// How many bytes the server may send, on all streams together.
    send_window: i64,
    output: Output,
    scratch: Vec<u8>,
    /// The slots of the streams that can send queued data, in the order of their turns.
    scheduled: VecDeque<usize>,
    /// The tags of streams that have become writable and were not yet reported by `next_writable`.
    writable: Vec<Tag>,
    /// The number of bytes that are queued in all streams.
    queued_bytes: usize,
    /// The work of this turn: see [`Config::turn_work_max`].
    turn_work: usize,
    pings: control::Pings,
    /// When the preface and the first SETTINGS frame must have arrived.
    handshake_deadline: Duration,
    last_received: Duration,
    /// When the client must have responded to the last keepalive PING.
    keepalive_deadline: Option<Duration>,
    goaway_received: bool,
}

impl Connection {
    /// Creates the state of a connection that was just accepted. The output already contains the server's SETTINGS.
    #[must_use]
    pub fn new(now: Duration, config: Arc<Config>) -> Connection {
        let mut output = Output::default();
        let settings = [
            (frame::SETTING_HEADER_TABLE_SIZE, config.header_table_bytes),
            (frame::SETTING_INITIAL_WINDOW_SIZE, config.stream_window_bytes),
            (frame::SETTING_MAX_FRAME_SIZE, config.frame_bytes_max),
            (frame::SETTING_MAX_HEADER_LIST_SIZE, config.header_list_bytes_max),
            (frame::SETTING_MAX_CONCURRENT_STREAMS, config.streams_max),
        ];
        // Without a limit, the setting is omitted (RFC 9113 §6.5.2).
        let count = if config.streams_max == u32::MAX { 4 } else { 5 };
        frame::settings(output.tail(), &settings[..count]);
        let window = config.connection_window_bytes.max(WINDOW_BEFORE);
        if window > WINDOW_BEFORE {
            frame::window_update(output.tail(), 0, window - WINDOW_BEFORE);
        }
        let table = usize::try_from(config.header_table_bytes).unwrap_or(usize::MAX);
        Connection {
            phase: Phase::Preface,
            preface_received: false,
            decoder: Decoder::new(table, config.known_headers),
            encoder: Encoder::new(config.indexed_fields),
            streams: Streams::default(),
            peer: Peer { initial_window: i64::from(WINDOW_BEFORE), frame_bytes_max: 16_384 },
            last_stream: 0,
            block: None,
            recv_window: i64::from(window),
            unannounced: 0,
            send_window: i64::from(WINDOW_BEFORE),
            output,
            scratch: Vec::new(),
            scheduled: VecDeque::new(),
            writable: Vec::new(),
            queued_bytes: 0,
            turn_work: 0,
            pings: control::Pings::default(),
            handshake_deadline: now + config.header_timeout,
            last_received: now,
            keepalive_deadline: None,
            goaway_received: false,
            config,
        }
    }

    /// Begins a turn, in which [`Connection::next_event`] does at most [`Config::turn_work_max`] of work.
    pub fn begin_turn(&mut self) {
        self.turn_work = 0;
    }

    /// Whether this turn has done its work. The input may then still contain frames. The caller should serve its other
    /// connections before it begins the next turn.
    #[must_use]
    pub fn is_turn_over(&self) -> bool {
        self.turn_work >= self.config.turn_work_max
    }

    /// Attaches a tag to a stream, or removes it. Events of the stream contain the tag.
    pub fn set_tag(&mut self, stream: StreamId, tag: Option<Tag>) {
        if let Some((_, stream)) = self.streams.get(stream) {
            stream.tag = tag;
        }
    }

    /// The number of open streams.
    #[must_use]
    pub fn open_streams(&self) -> usize {
        self.streams.len()
    }

    /// The approximate memory of the streams and buffers, in bytes. It does not include the data that is queued in streams,
    /// because only the caller knows how much memory that keeps alive.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let block = self.block.as_ref().map_or(0, |block| block.bytes.capacity());
        self.streams.memory_bytes() + self.output.memory_bytes() + block
    }

    /// When the caller must call [`Connection::tick`] next.
    #[must_use]
    pub fn next_deadline(&self) -> Duration {
        let mut deadline = match self.keepalive_deadline {
            Some(deadline) => deadline,
            None => self.last_received.saturating_add(self.config.keepalive_interval),
        };
        if let Some(block) = &self.block {
            deadline = deadline.min(block.deadline);
        }
        if matches!(self.phase, Phase::Preface | Phase::Settings) {
            deadline = deadline.min(self.handshake_deadline);
        }
        deadline
    }

    /// Sends a keepalive PING to a silent client, and ends the connection if the client has missed a deadline.
    ///
    /// # Errors
    /// If the client has missed a deadline. The connection has failed then.
    pub fn tick(&mut self, now: Duration) -> Result<(), ConnectionError> {
        if self.phase == Phase::Failed || now < self.next_deadline() {
            return Ok(());
        }
        let begins = matches!(self.phase, Phase::Preface | Phase::Settings);
        let late = if begins && now >= self.handshake_deadline {
            Some("timeout waiting for the preface")
        } else if self.block.as_ref().is_some_and(|block| now >= block.deadline) {
            Some("timeout waiting for the rest of a header block")
        } else if self.keepalive_deadline.is_some_and(|deadline| now >= deadline) {
            Some("keepalive timeout")
        } else {
            None
        };
        if let Some(reason) = late {
            let error = connection_error(Code::NO_ERROR, reason);
            self.fail(error);
            return Err(error);
        }
        if self.keepalive_deadline.is_none()
            && now >= self.last_received.saturating_add(self.config.keepalive_interval)
        {
            frame::ping(self.output.tail(), 0, KEEPALIVE_PING);
            self.keepalive_deadline = Some(now.saturating_add(self.config.keepalive_timeout));
        }
        Ok(())
    }

    /// Begins a graceful shutdown (RFC 9113 §6.8).
    ///
    /// 1. The server sends a GOAWAY that does not yet exclude any stream, and a PING.
    /// 2. When the client acknowledges the PING, it has also received the GOAWAY. The server then sends the final
    ///    GOAWAY and ignores new streams.
    /// 3. The connection is done when the open streams have ended.
    pub fn shutdown(&mut self) {
        if matches!(self.phase, Phase::Preface | Phase::Settings | Phase::Open) {
            self.phase = Phase::Announced;
            frame::goaway(self.output.tail(), STREAM_MAX, Code::NO_ERROR, "");
            frame::ping(self.output.tail(), 0, SHUTDOWN_PING);
        }
    }

    /// Whether the caller can close the socket: all output was written, and the connection has failed, or one side has
    /// ended it and no stream is open.
    #[must_use]
    pub fn is_done(&self) -> bool {
        let is_ending = match self.phase {
            Phase::Failed => return self.output.len() == 0,
            Phase::Draining => true,
            Phase::Preface | Phase::Settings | Phase::Open | Phase::Announced => {
                self.goaway_received
            }
        };
        is_ending && self.streams.len() == 0 && self.output.len() == 0
    }

    /// The number of bytes that are ready to be written to the socket.
    #[must_use]
    pub fn output_len(&self) -> usize {
        self.output.len()
    }

    /// Whether the caller must stop reading from the socket, because the client reads too slowly. Responses to further
    /// requests, and acknowledgements that the protocol requires, would only be queued.
    ///
    /// The data of streams fills the output only half as far. So a long response does not stop the server from reading
    /// requests.
    #[must_use]
    pub fn is_congested(&self) -> bool {
        self.output.len() >= 2 * self.config.output_bytes_max
    }

    /// Fills `slices` with the bytes to write to the socket, and returns how many slices were filled.
    pub fn slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        self.output.slices(slices)
    }

    /// Removes the first `count` bytes of the output, which the caller has written to the socket. The caller should
    /// call [`Connection::pump`] afterwards, to fill the output again.
    ///
    /// # Panics
    /// If the output contains fewer bytes.
    pub fn wrote(&mut self, count: usize) {
        self.output.wrote(count);
    }

    /// The tag of a stream that has become writable after [`Connection::poll_writable`] returned false for it.
    pub fn next_writable(&mut self) -> Option<Tag> {
        self.writable.pop()
    }

    /// Ends the connection and all streams with a GOAWAY.
    fn fail(&mut self, error: ConnectionError) {
        if self.phase == Phase::Failed {
            return;
        }
        self.phase = Phase::Failed;
        self.block = None;
        for slot in self.streams.open_slots() {
            self.remove(slot, false);
        }
        frame::goaway(self.output.tail(), self.last_stream, error.code, error.reason);
    }
}
