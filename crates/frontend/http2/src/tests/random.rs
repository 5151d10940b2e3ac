//! Tests with random input: requests that are split at random positions, random frames, and a model of flow control.
//! The model must reveal the broken variants.

use std::collections::BTreeMap;

use broken::Search;

use super::client::{TestConnection, config, data, raw, request, settings, window};
use crate::frame;
use crate::{Code, Config, Event, StreamId, Tag};

/// A small random number generator (SplitMix64).
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    fn size(&mut self, bound: usize) -> usize {
        usize::try_from(self.below(bound as u64)).unwrap()
    }
}

/// Describes events as text, to compare them.
fn describe(events: Vec<Event>) -> String {
    let mut text = String::new();
    for event in events {
        match event {
            Event::Data { stream, bytes, end, .. } => {
                text += &format!("{stream:?} {bytes:?} {end}; ");
            }
            other => text += &format!("{other:?}; "),
        }
    }
    text
}

#[test]
fn events_do_not_depend_on_how_input_is_split() {
    let mut bytes = frame::PREFACE.to_vec();
    bytes.extend(settings(&[(frame::SETTING_INITIAL_WINDOW_SIZE, 10)]));
    for stream in [1, 3, 5, 7] {
        bytes.extend(raw(frame::HEADERS, 0, stream, &[0x83]));
        bytes.extend(raw(frame::CONTINUATION, 4, stream, &[0x84, 0x86, 0x40, 1, b'a', 1, b'b']));
        bytes.extend(raw(frame::DATA, frame::PADDED, stream, b"\x03hello...\0\0\0"));
    }
    bytes.extend(window(3, 100));
    bytes.extend(raw(frame::RST_STREAM, 0, 5, &[0, 0, 0, 8]));
    for stream in [7, 1, 3] {
        bytes.extend(data(stream, &[7; 300], true));
    }
    bytes.extend(raw(frame::PING, 0, 0, b"deadbeef"));
    bytes.extend(data(9, b"fault", true));
    let mut whole = TestConnection::silent(config());
    let expected = describe(whole.send(&bytes));
    let output = whole.take(usize::MAX);
    for seed in 0..300 {
        let mut rng = Rng(seed);
        let mut test = TestConnection::silent(config());
        let (mut rest, mut events) = (&bytes[..], Vec::new());
        while !rest.is_empty() {
            let (part, behind) = rest.split_at((1 + rng.size(60)).min(rest.len()));
            events.extend(test.send(part));
            rest = behind;
        }
        assert_eq!(describe(events), expected, "seed {seed}");
        assert_eq!(test.take(usize::MAX), output, "seed {seed}");
    }
}

#[test]
fn random_frames_cause_no_panic() {
    for seed in 0..3000 {
        let mut rng = Rng(seed);
        let mut test = TestConnection::new(Config { streams_max: 4, ..config() });
        for _ in 0..60 {
            let stream = u32::try_from(rng.below(12)).unwrap();
            let kind = u8::try_from(rng.below(11)).unwrap();
            let flags = u8::try_from(rng.next() & 0x2d).unwrap();
            let length = if rng.below(2) == 0 { rng.size(40) } else { [4, 5, 6, 8][rng.size(4)] };
            let mut payload: Vec<u8> = (0..length).map(|_| rng.next().to_le_bytes()[0]).collect();
            if kind == frame::HEADERS && rng.below(2) == 0 {
                payload = super::client::BLOCK.to_vec();
            }
            for event in test.send(&raw(kind, flags, stream, &payload)) {
                if let Event::Request { stream, .. } = event
                    && rng.below(2) == 0
                {
                    test.respond(stream.0, &[1; 100]);
                }
            }
            test.take(rng.size(400));
        }
    }
}

/// A client that follows the protocol, and checks that the server follows it, too.
struct Model {
    rng: Rng,
    test: TestConnection,
    /// How many bytes the server may still send: on the connection, on each stream, and on a new stream.
    window: i64,
    windows: BTreeMap<u32, i64>,
    initial: i64,
    /// How many bytes the client may still send: on the connection, and on each stream.
    client_window: i64,
    client_windows: BTreeMap<u32, i64>,
    /// Data that the server has received and not released: stream and length.
    unreleased: Vec<(u32, usize)>,
    expected: BTreeMap<u32, Vec<u8>>,
    open: Vec<u32>,
    next: u32,
    resets: Vec<u32>,
}

const CLIENT_WINDOW: u32 = 70_000;

impl Model {
    fn new(seed: u64) -> Model {
        let test = TestConnection::new(Config {
            stream_window_bytes: CLIENT_WINDOW,
            connection_window_bytes: CLIENT_WINDOW,
            output_bytes_max: 5000,
            share_bytes_min: 700,
            stream_queue_bytes_max: 1 << 30,
            ..config()
        });
        Model {
            rng: Rng(seed),
            test,
            window: 65_535,
            windows: BTreeMap::new(),
            initial: 65_535,
            client_window: i64::from(CLIENT_WINDOW),
            client_windows: BTreeMap::new(),
            unreleased: Vec::new(),
            expected: BTreeMap::new(),
            open: Vec::new(),
            next: 1,
            resets: Vec::new(),
        }
    }

    fn send(&mut self, bytes: &[u8]) {
        for event in self.test.send(bytes) {
            match event {
                Event::Data { stream, bytes, .. } => {
                    self.unreleased.push((stream.0, bytes.len()));
                }
                Event::Failed(error) => panic!("a correct client caused an error: {error}"),
                Event::Reset { .. } | Event::Request { .. } => {}
            }
        }
    }

    /// Reads the server's output, and checks it against the flow-control windows.
    fn read(&mut self) {
        let frames = self.test.frames();
        for frame in frames {
            match frame.kind {
                frame::DATA => {
                    let length = i64::try_from(frame.payload.len()).unwrap();
                    self.window -= length;
                    assert!(self.window >= 0, "the server exceeded the window of the connection");
                    let window = self.windows.get_mut(&frame.stream).unwrap();
                    *window -= length;
                    assert!(
                        *window >= 0 || length == 0,
                        "the server exceeded the window of a stream"
                    );
                }
                frame::WINDOW_UPDATE => {
                    let more = i64::from(u32::from_be_bytes(frame.payload.try_into().unwrap()));
                    match frame.stream {
                        0 => self.client_window += more,
                        stream => *self.client_windows.entry(stream).or_default() += more,
                    }
                }
                _ => {}
            }
        }
    }

    fn step(&mut self) {
        match self.rng.below(12) {
            0 if self.open.len() < 8 => {
                let stream = self.next;
                self.next += 2;
                self.windows.insert(stream, self.initial);
                self.client_windows.insert(stream, i64::from(CLIENT_WINDOW));
                self.send(&request(stream, false));
                self.test.connection.set_tag(StreamId(stream), Some(Tag(stream)));
                self.test.connection.send_head(StreamId(stream), 200, &super::client::HEAD, false);
                self.open.push(stream);
            }
            1..=4 if !self.open.is_empty() => {
                let stream = self.open[self.rng.size(self.open.len())];
                let length = self.rng.size(3000);
                let bytes = vec![self.rng.next().to_le_bytes()[0]; length];
                self.expected.entry(stream).or_default().extend_from_slice(&bytes);
                self.test.connection.send_data(StreamId(stream), bytes.into(), false);
            }
            5 | 6 if !self.open.is_empty() => self.upload(),
            7 => {
                let more = u32::try_from(1 + self.rng.below(20_000)).unwrap();
                self.window += i64::from(more);
                self.send(&window(0, more));
            }
            8 if !self.open.is_empty() => {
                let stream = self.open[self.rng.size(self.open.len())];
                let more = u32::try_from(1 + self.rng.below(9_000)).unwrap();
                *self.windows.get_mut(&stream).unwrap() += i64::from(more);
                self.send(&window(stream, more));
            }
            9 => {
                let initial = u32::try_from(self.rng.below(30_000)).unwrap();
                let difference = i64::from(initial) - self.initial;
                // The server has sent this output before it receives the new setting.
                self.read();
                self.initial = i64::from(initial);
                self.windows.values_mut().for_each(|window| *window += difference);
                self.send(&settings(&[(frame::SETTING_INITIAL_WINDOW_SIZE, initial)]));
            }
            10 if !self.unreleased.is_empty() => {
                let at = self.rng.size(self.unreleased.len());
                let (stream, bytes) = self.unreleased.swap_remove(at);
                self.test.connection.release(StreamId(stream), bytes);
            }
            11 if self.open.len() > 6 => {
                let stream = self.open.remove(0);
                if self.rng.below(2) == 0 {
                    self.test.connection.send_trailers(StreamId(stream), super::client::TRAILERS);
                } else {
                    self.resets.push(stream);
                    self.test.connection.reset(StreamId(stream), Code::CANCEL);
                }
            }
            _ => self.read(),
        }
    }

    /// Sends data if the client's windows allow it.
    fn upload(&mut self) {
        let stream = self.open[self.rng.size(self.open.len())];
        let padding = self.rng.size(100);
        let available = self.client_window.min(self.client_windows[&stream]);
        let length = self.rng.size(9000);
        let total = i64::try_from(length + padding + 1).unwrap();
        if total > available {
            return;
        }
        self.client_window -= total;
        *self.client_windows.get_mut(&stream).unwrap() -= total;
        let mut payload = vec![u8::try_from(padding).unwrap()];
        payload.resize(1 + length + padding, 0);
        self.send(&raw(frame::DATA, frame::PADDED, stream, &payload));
    }

    /// Opens all windows completely. Then all data must arrive, and all received bytes must return to the windows.
    fn finish(mut self) {
        for (stream, bytes) in std::mem::take(&mut self.unreleased) {
            self.test.connection.release(StreamId(stream), bytes);
        }
        self.read();
        for stream in std::mem::take(&mut self.open) {
            let unreleased = self.test.connection.unreleased(StreamId(stream));
            assert_eq!(unreleased, Some(0), "stream {stream} has unreleased bytes");
            self.test.connection.send_trailers(StreamId(stream), super::client::TRAILERS);
        }
        self.read();
        self.window += 100_000_000;
        self.send(&window(0, 100_000_000));
        let streams: Vec<u32> = self.windows.keys().copied().collect();
        for stream in streams {
            *self.windows.get_mut(&stream).unwrap() += 100_000_000;
            self.send(&window(stream, 100_000_000));
        }
        self.read();
        for (stream, expected) in &self.expected {
            let response = &self.test.responses[stream];
            if self.resets.contains(stream) {
                assert!(expected.starts_with(&response.data), "wrong data on stream {stream}");
            } else {
                assert!(response.ended, "stream {stream} did not end");
                assert!(response.data == *expected, "wrong data on stream {stream}");
            }
        }
        assert_eq!(self.test.connection.open_streams(), 0);
        let returned = self.client_window >= i64::from(CLIENT_WINDOW / 2);
        assert!(returned, "received bytes did not return to the window: {}", self.client_window);
    }
}

fn run_model(seed: u64) {
    let mut model = Model::new(seed);
    for _ in 0..600 {
        model.step();
    }
    model.finish();
}

#[test]
#[ignore = "ci: slow without optimization"]
fn flow_control_follows_the_model() {
    (0..200).for_each(run_model);
}

#[test]
fn every_variant_is_caught() {
    let mut search = Search::new("http2");
    for name in ["KeepsWindowsOfOpenStreams", "NeverReopensConnectionWindow"] {
        search.variant(name, None, 0..30, |seed| {
            run_model(seed);
            Ok(())
        });
    }
    search.end();
}
