//! Frames that concern the connection: SETTINGS, WINDOW_UPDATE, PING, GOAWAY and PRIORITY.

use std::time::Duration;

use super::receive::{FrameOutcome, depends_on_itself, enhance_your_calm, fixed_size};
use super::{Connection, Phase, SHUTDOWN_PING};
use crate::error::{Code, ConnectionError, connection_error, protocol_error};
use crate::frame::{self, Header};

/// The PING frames of a client, to detect when they arrive too often.
#[derive(Debug, Default)]
pub(super) struct Pings {
    /// When the last one arrived.
    last: Option<Duration>,
    /// How many arrived too early.
    strikes: u32,
    /// Whether the server has sent headers or data since the last one. Clients send a PING when they receive data, to
    /// measure the round-trip time.
    sent: bool,
}

impl Pings {
    pub(super) fn note_sent(&mut self) {
        self.sent = true;
    }
}

impl Connection {
    pub(super) fn settings(
        &mut self,
        header: Header,
        payload: &[u8],
    ) -> Result<(), ConnectionError> {
        if header.stream != 0 {
            return Err(protocol_error("SETTINGS on a stream"));
        }
        if header.has(frame::ACK) {
            if !payload.is_empty() {
                return Err(connection_error(
                    Code::FRAME_SIZE_ERROR,
                    "SETTINGS acknowledgement with a payload",
                ));
            }
            return Ok(());
        }
        let (settings, rest) = payload.as_chunks::<6>();
        if !rest.is_empty() {
            return Err(connection_error(Code::FRAME_SIZE_ERROR, "incomplete SETTINGS"));
        }
        self.turn_work += settings.len();
        let window_before = self.peer.initial_window;
        for [n0, n1, value @ ..] in settings {
            self.setting(u16::from_be_bytes([*n0, *n1]), u32::from_be_bytes(*value))?;
        }
        // Once for the whole frame, which may repeat this setting thousands of times.
        self.shift_windows(self.peer.initial_window - window_before)?;
        frame::header(self.output.tail(), 0, frame::SETTINGS, frame::ACK, 0);
        if self.phase == Phase::Settings {
            self.phase = Phase::Open;
        }
        self.pump();
        Ok(())
    }

    fn setting(&mut self, name: u16, value: u32) -> Result<(), ConnectionError> {
        match name {
            frame::SETTING_HEADER_TABLE_SIZE => {
                self.encoder.resize(usize::try_from(value).unwrap_or(usize::MAX));
            }
            frame::SETTING_ENABLE_PUSH if value > 1 => {
                return Err(protocol_error("ENABLE_PUSH is neither 0 nor 1"));
            }
            frame::SETTING_INITIAL_WINDOW_SIZE => {
                let window = i64::from(value);
                if window > frame::WINDOW_MAX {
                    return Err(connection_error(
                        Code::FLOW_CONTROL_ERROR,
                        "INITIAL_WINDOW_SIZE is too large",
                    ));
                }
                self.peer.initial_window = window;
            }
            frame::SETTING_MAX_FRAME_SIZE => {
                if !(1 << 14..1 << 24).contains(&value) {
                    return Err(protocol_error("MAX_FRAME_SIZE is out of range"));
                }
                // Use the minimum anyway: larger frames would only delay the other streams.
                self.peer.frame_bytes_max = 1 << 14;
            }
            // Unknown settings must be ignored (RFC 9113 §6.5.2). The others do not concern a server.
            _ => {}
        }
        Ok(())
    }

    /// Changes the windows of all open streams, after the initial window has changed by `difference` (RFC 9113 §6.9.2).
    #[cfg_attr(feature = "broken", broken::variants)]
    fn shift_windows(&mut self, difference: i64) -> Result<(), ConnectionError> {
        // broken KeepsWindowsOfOpenStreams: let difference = 0;
        if difference == 0 {
            return Ok(());
        }
        self.turn_work += self.streams.slots_len();
        for slot in self.streams.open_slots() {
            let stream = self.streams.at(slot);
            stream.send_window += difference;
            if stream.send_window > frame::WINDOW_MAX {
                return Err(connection_error(
                    Code::FLOW_CONTROL_ERROR,
                    "the window of a stream overflows",
                ));
            }
            self.schedule(slot);
        }
        Ok(())
    }

    pub(super) fn window_update(
        &mut self,
        header: Header,
        payload: &[u8],
    ) -> Result<FrameOutcome, ConnectionError> {
        let more = i64::from(u32::from_be_bytes(*fixed_size(payload)?) & 0x7fff_ffff);
        if header.stream == 0 {
            if more == 0 {
                return Err(protocol_error("WINDOW_UPDATE with an increment of 0"));
            }
            self.send_window += more;
            if self.send_window > frame::WINDOW_MAX {
                return Err(connection_error(
                    Code::FLOW_CONTROL_ERROR,
                    "the window of the connection overflows",
                ));
            }
            self.pump();
            return Ok(FrameOutcome::Next);
        }
        let Some(slot) = self.streams.find(header.stream) else {
            if self.is_idle(header.stream) && !self.is_excluded(header.stream) {
                return Err(protocol_error("WINDOW_UPDATE on an idle stream"));
            }
            // The stream ended while the frame was in flight.
            return Ok(FrameOutcome::Next);
        };
        if more == 0 {
            return Ok(self.stream_error(header.stream, Code::PROTOCOL_ERROR));
        }
        let stream = self.streams.at(slot);
        stream.send_window += more;
        if stream.send_window > frame::WINDOW_MAX {
            return Ok(self.stream_error(header.stream, Code::FLOW_CONTROL_ERROR));
        }
        self.schedule(slot);
        self.pump();
        Ok(FrameOutcome::Next)
    }

    pub(super) fn ping(
        &mut self,
        now: Duration,
        header: Header,
        payload: &[u8],
    ) -> Result<(), ConnectionError> {
        if header.stream != 0 {
            return Err(protocol_error("PING on a stream"));
        }
        let payload: [u8; 8] = *fixed_size(payload)?;
        if header.has(frame::ACK) {
            if self.phase == Phase::Announced && payload == SHUTDOWN_PING {
                self.phase = Phase::Draining;
                let last = self.last_stream;
                frame::goaway(self.output.tail(), last, Code::NO_ERROR, "");
                return Ok(());
            }
            return Ok(());
        }
        frame::ping(self.output.tail(), frame::ACK, payload);
        self.check_ping_rate(now)
    }

    /// Ends the connection if the client sends PING frames more often than configured. These are the rules of grpc-go, which etcd's
    /// clients expect. An idle client may send PING frames, too, because it must notice a broken connection before its
    /// next call.
    fn check_ping_rate(&mut self, now: Duration) -> Result<(), ConnectionError> {
        let last = self.pings.last.replace(now);
        if std::mem::take(&mut self.pings.sent) {
            self.pings.strikes = 0;
            return Ok(());
        }
        if last.is_some_and(|last| now < last.saturating_add(self.config.ping_interval_min)) {
            self.pings.strikes += 1;
            if self.pings.strikes > self.config.ping_strikes_max {
                return Err(enhance_your_calm("too_many_pings"));
            }
        }
        Ok(())
    }

    pub(super) fn goaway(&mut self, header: Header, payload: &[u8]) -> Result<(), ConnectionError> {
        if header.stream != 0 {
            return Err(protocol_error("GOAWAY on a stream"));
        }
        if payload.len() < 8 {
            return Err(connection_error(Code::FRAME_SIZE_ERROR, "incomplete GOAWAY"));
        }
        self.goaway_received = true;
        Ok(())
    }

    /// Validates a PRIORITY frame, and otherwise ignores it (RFC 9113 §5.3.2).
    pub(super) fn priority(
        &mut self,
        header: Header,
        payload: &[u8],
    ) -> Result<FrameOutcome, ConnectionError> {
        if header.stream == 0 {
            return Err(protocol_error("PRIORITY without a stream"));
        }
        let code = match payload.first_chunk::<5>() {
            Some(priority) if payload.len() == 5 => {
                if !depends_on_itself(priority, header.stream) {
                    return Ok(FrameOutcome::Next);
                }
                Code::PROTOCOL_ERROR
            }
            _ => Code::FRAME_SIZE_ERROR,
        };
        if self.is_idle(header.stream) {
            return Err(connection_error(code, "malformed PRIORITY"));
        }
        Ok(self.stream_error(header.stream, code))
    }
}
