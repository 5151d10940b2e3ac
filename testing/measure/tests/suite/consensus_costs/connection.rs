//! Repeats one gRPC call with frames that are encoded once. A real client in a test build needs more CPU time than the servers, so it
//! would limit all loads alike.
//!
//! Caveat: the requests in flight must be far smaller than the initial window of 64 KiB, because this client ignores that limit.

use std::io::{BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use e2e::shell::TIMEOUT;

// Types and flags of frames (RFC 9113 §6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// A header that enters the dynamic table, and a reference to the newest entry of that table (RFC 7541 §6).
const NEW_HEADER: u8 = 0x40;
const NEWEST_ENTRY: u8 = 0x80 | 0x3e;

pub(super) struct Connection {
    socket: BufReader<TcpStream>,
    output: Vec<u8>,
    /// The first call sends its headers as text, and the later ones refer to them.
    first_headers: Vec<u8>,
    later_headers: Vec<u8>,
    /// The calls take these in turn.
    bodies: Vec<Vec<u8>>,
    sent: u32,
    messages: u32,
    ended: u32,
}

fn frame(output: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    let [.., high, middle, low] = payload.len().to_be_bytes();
    output.extend_from_slice(&[high, middle, low, kind, flags]);
    output.extend_from_slice(&stream.to_be_bytes());
    output.extend_from_slice(payload);
}

impl Connection {
    /// `headers` begins with the path. Each text has less than 127 bytes.
    pub(super) fn open(
        address: &str,
        headers: &[(&str, &str)],
        requests: impl Iterator<Item = Vec<u8>>,
    ) -> Result<Self> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let mut output = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        frame(&mut output, SETTINGS, 0, 0, &[]);
        frame(&mut output, WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
        let mut all = vec![(":method", "POST"), (":scheme", "http"), (":authority", address)];
        all.extend(headers);
        all.extend([("content-type", "application/grpc"), ("te", "trailers")]);
        let mut first_headers = Vec::new();
        let mut later_headers = Vec::new();
        for (reference, (name, value)) in (NEWEST_ENTRY..).zip(all) {
            later_headers.insert(0, reference);
            first_headers.push(NEW_HEADER);
            for text in [name, value] {
                first_headers.push(text.len().try_into()?);
                first_headers.extend(text.bytes());
            }
        }
        let mut bodies = Vec::new();
        for request in requests {
            bodies
                .push([&[0][..], &u32::try_from(request.len())?.to_be_bytes(), &request].concat());
        }
        let socket = BufReader::with_capacity(64 << 10, socket);
        Ok(Self {
            socket,
            output,
            first_headers,
            later_headers,
            bodies,
            sent: 0,
            messages: 0,
            ended: 0,
        })
    }

    /// Begins a call for each client, and replaces each one that returns before `end`. Returns the number of calls.
    pub(super) fn run(&mut self, clients: usize, end: Instant) -> Result<u32> {
        let before = self.sent;
        for _ in 0..clients {
            self.send();
        }
        let mut payload = vec![0; 16 << 10];
        while self.ended < self.sent {
            if self.socket.buffer().is_empty() {
                self.socket.get_mut().write_all(&self.output)?;
                self.output.clear();
            }
            let mut head = [0; 9];
            self.socket.read_exact(&mut head)?;
            let [_, middle, low, kind, flags, ..] = head;
            let payload = &mut payload[..u16::from_be_bytes([middle, low]).into()];
            self.socket.read_exact(payload)?;
            match kind {
                DATA => self.messages += 1,
                HEADERS if flags & END_STREAM != 0 => {
                    self.ended += 1;
                    if Instant::now() < end {
                        self.send();
                    }
                }
                SETTINGS if flags != ACK => frame(&mut self.output, SETTINGS, ACK, 0, &[]),
                PING if flags != ACK => frame(&mut self.output, PING, ACK, 0, payload),
                RST_STREAM | GOAWAY => bail!("the server has ended a call: {payload:?}"),
                _ => {}
            }
        }
        // A small response has one frame, and an error has none.
        ensure!(
            self.messages == self.sent,
            "{} of {} calls have succeeded",
            self.messages,
            self.sent
        );
        Ok(self.sent - before)
    }

    fn send(&mut self) {
        let stream = 2 * self.sent + 1;
        let headers = if self.sent == 0 { &self.first_headers } else { &self.later_headers };
        frame(&mut self.output, HEADERS, END_HEADERS, stream, headers);
        frame(
            &mut self.output,
            DATA,
            END_STREAM,
            stream,
            &self.bodies[self.sent as usize % self.bodies.len()],
        );
        self.sent += 1;
    }
}
