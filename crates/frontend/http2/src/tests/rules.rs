//! The rules of the protocol, and the limits of the configuration. Sections are those of RFC 9113.

use std::time::Duration;

use super::client::{self, BLOCK, TestConnection, config, data, raw, request, settings, window};
use crate::frame;
use crate::{Code, Config, Event, Method, StreamId};

/// Sends `bytes`, and returns the error code with which the connection must fail.
fn fatal(bytes: &[u8]) -> Code {
    fatal_in(config(), bytes).0
}

fn fatal_in(config: Config, bytes: &[u8]) -> (Code, String) {
    let mut test = TestConnection::new(config);
    let events = test.send(bytes);
    let Some(Event::Failed(error)) = events.last() else { panic!("{events:?}") };
    let goaway = test.goaway().expect("a GOAWAY frame");
    assert_eq!(goaway, (error.code, error.reason.to_owned()));
    assert!(test.connection.is_done());
    goaway
}

/// Sends `bytes`, and returns the error code with which the server resets the stream, if it does.
fn reset(test: &mut TestConnection, stream: u32, bytes: &[u8]) -> Option<Code> {
    let events = test.send(bytes);
    assert!(!events.iter().any(|event| matches!(event, Event::Failed(_))), "{events:?}");
    test.reset_of(stream)
}

fn headers(stream: u32, block: &[u8]) -> Vec<u8> {
    raw(frame::HEADERS, frame::END_HEADERS | frame::END_STREAM, stream, block)
}

/// A literal field that is not stored in the table.
fn field(name: &str, value: &str) -> Vec<u8> {
    let length = |text: &str| u8::try_from(text.len()).unwrap();
    let mut out = vec![0, length(name)];
    out.extend_from_slice(name.as_bytes());
    out.push(length(value));
    out.extend_from_slice(value.as_bytes());
    out
}

#[test]
fn request_is_received_and_answered() {
    let mut test = TestConnection::new(config());
    let block = [BLOCK, &field("grpc-timeout", "5S"), &field("x", "y")].concat();
    let head = raw(frame::HEADERS, frame::END_HEADERS, 1, &block);
    let events = test.send(&[head, data(1, b"question", true)].concat());
    let [Event::Request { stream, head, end: false }, Event::Data { bytes, end: true, .. }] =
        &events[..]
    else {
        panic!("{events:?}")
    };
    assert_eq!((*stream, &head.method, head.path()), (StreamId(1), &Method::Post, &b"/"[..]));
    assert_eq!(head.known_header(1), Some(&b"5S"[..]));
    assert_eq!(head.other_header(b"x").map(|value| &value[..]), Some(&b"y"[..]));
    assert_eq!(bytes, "question");
    test.respond(1, b"answer");
    test.frames();
    let response = &test.responses[&1];
    assert_eq!(response.fields, [":status=200", "content-type=application/grpc", "grpc-status=0"]);
    assert_eq!((&response.data[..], response.ended), (&b"answer"[..], true));
    assert_eq!(test.connection.open_streams(), 0);
}

#[test]
fn early_response_ends_the_stream() {
    let mut test = TestConnection::new(config());
    test.send(&request(1, false));
    test.respond(1, b"no");
    assert_eq!(test.reset_of(1), Some(Code::NO_ERROR));
    // The server ignores data that was in flight.
    assert_eq!(reset(&mut test, 1, &data(1, b"late", true)), None);
}

/// §8.3.1, except that the value is not validated: etcdctl 3.4 sends a URL.
#[test]
fn authority_is_not_validated() {
    let mut test = TestConnection::new(config());
    let block = [BLOCK, &field(":authority", "http://127.0.0.1:2379/")].concat();
    let events = test.send(&headers(1, &block));
    let [Event::Request { head, end: true, .. }] = &events[..] else { panic!("{events:?}") };
    assert_eq!(head.authority(), Some(&b"http://127.0.0.1:2379/"[..]));
}

/// §3.4
#[test]
fn connection_must_begin_with_preface_and_settings() {
    let mut test = TestConnection::silent(config());
    let events = test.send(b"PRI * HTTP/2.0\r\n\r\nXX");
    assert!(matches!(events[..], [Event::Failed(error)] if error.code == Code::PROTOCOL_ERROR));
    let mut test = TestConnection::silent(config());
    test.send(frame::PREFACE);
    let events = test.send(&raw(frame::PING, 0, 0, &[0; 8]));
    assert!(matches!(events[..], [Event::Failed(error)] if error.code == Code::PROTOCOL_ERROR));
}

/// §4.2, §6: frame sizes, stream identifiers, and states.
#[test]
fn invalid_frames_end_the_connection() {
    let five = request(5, true);
    for (bytes, code, why) in [
        (raw(frame::DATA, 0, 1, &[0; 16_385]), Code::FRAME_SIZE_ERROR, "frame too large"),
        (raw(frame::PING, 0, 0, &[0; 7]), Code::FRAME_SIZE_ERROR, "short PING"),
        (raw(frame::PING, 0, 1, &[0; 8]), Code::PROTOCOL_ERROR, "PING on a stream"),
        (raw(frame::SETTINGS, 0, 0, &[0; 5]), Code::FRAME_SIZE_ERROR, "incomplete SETTINGS"),
        (
            raw(frame::SETTINGS, 1, 0, &[0; 6]),
            Code::FRAME_SIZE_ERROR,
            "acknowledgement with settings",
        ),
        (raw(frame::SETTINGS, 0, 3, &[]), Code::PROTOCOL_ERROR, "SETTINGS on a stream"),
        (settings(&[(2, 2)]), Code::PROTOCOL_ERROR, "ENABLE_PUSH = 2"),
        (settings(&[(4, 1 << 31)]), Code::FLOW_CONTROL_ERROR, "INITIAL_WINDOW_SIZE too large"),
        (settings(&[(5, 16_383)]), Code::PROTOCOL_ERROR, "MAX_FRAME_SIZE too small"),
        (settings(&[(5, 1 << 24)]), Code::PROTOCOL_ERROR, "MAX_FRAME_SIZE too large"),
        (data(0, b"x", false), Code::PROTOCOL_ERROR, "DATA without a stream"),
        (data(1, b"x", false), Code::PROTOCOL_ERROR, "DATA on an idle stream"),
        (request(2, true), Code::PROTOCOL_ERROR, "even stream identifier"),
        (request(0, true), Code::PROTOCOL_ERROR, "stream identifier 0"),
        ([five, request(3, true)].concat(), Code::PROTOCOL_ERROR, "decreasing identifier"),
        (
            raw(frame::RST_STREAM, 0, 1, &[0; 4]),
            Code::PROTOCOL_ERROR,
            "RST_STREAM on an idle stream",
        ),
        (raw(frame::RST_STREAM, 0, 1, &[0; 3]), Code::FRAME_SIZE_ERROR, "short RST_STREAM"),
        (window(0, 0), Code::PROTOCOL_ERROR, "window increment of 0"),
        (window(1, 1), Code::PROTOCOL_ERROR, "WINDOW_UPDATE on an idle stream"),
        (window(0, 0x7fff_ffff), Code::FLOW_CONTROL_ERROR, "window overflow"),
        (raw(frame::WINDOW_UPDATE, 0, 0, &[1]), Code::FRAME_SIZE_ERROR, "short WINDOW_UPDATE"),
        (raw(frame::PUSH_PROMISE, 4, 1, &[0; 8]), Code::PROTOCOL_ERROR, "PUSH_PROMISE"),
        (
            raw(frame::CONTINUATION, 4, 1, BLOCK),
            Code::PROTOCOL_ERROR,
            "CONTINUATION without HEADERS",
        ),
        (raw(frame::GOAWAY, 0, 1, &[0; 8]), Code::PROTOCOL_ERROR, "GOAWAY on a stream"),
        (raw(frame::GOAWAY, 0, 0, &[0; 7]), Code::FRAME_SIZE_ERROR, "short GOAWAY"),
        (raw(frame::PRIORITY, 0, 0, &[0; 5]), Code::PROTOCOL_ERROR, "PRIORITY without a stream"),
        (raw(frame::HEADERS, 12, 1, &[200, 0x83]), Code::PROTOCOL_ERROR, "too much padding"),
        (raw(frame::HEADERS, 0x24, 1, &[0; 4]), Code::FRAME_SIZE_ERROR, "incomplete priority"),
        (headers(1, &[0x80]), Code::COMPRESSION_ERROR, "index 0"),
    ] {
        assert_eq!(fatal(&bytes), code, "{why}");
    }
}

/// §4.3, §6.10: no other frame may come between the frames of a header block.
#[test]
fn interrupted_header_block_ends_the_connection() {
    let begun = raw(frame::HEADERS, frame::END_STREAM, 1, &BLOCK[..1]);
    let rest = |stream| raw(frame::CONTINUATION, frame::END_HEADERS, stream, &BLOCK[1..]);
    let mut test = TestConnection::new(config());
    let events = test.send(&[begun.clone(), rest(1)].concat());
    assert!(matches!(events[..], [Event::Request { end: true, .. }]), "{events:?}");
    for between in [raw(frame::PING, 0, 0, &[0; 8]), rest(3), raw(99, 0, 0, &[])] {
        assert_eq!(fatal(&[begun.clone(), between].concat()), Code::PROTOCOL_ERROR);
    }
}

/// §5.1
#[test]
fn frames_on_a_closed_stream_are_errors() {
    let mut test = TestConnection::new(config());
    test.send(&request(1, true));
    assert_eq!(reset(&mut test, 1, &data(1, b"x", false)), Some(Code::STREAM_CLOSED));
    test.send(&request(3, true));
    assert_eq!(reset(&mut test, 3, &request(3, true)), Some(Code::STREAM_CLOSED));
    test.send(&request(5, true));
    test.respond(5, b"");
    assert_eq!(reset(&mut test, 5, &data(5, b"x", false)), Some(Code::STREAM_CLOSED));
    let events = test.send(&request(5, true));
    assert!(matches!(events[..], [Event::Failed(error)] if error.code == Code::STREAM_CLOSED));
}

/// §8.2, §8.3: which fields a request must have, and which it must not have.
#[test]
fn malformed_requests_are_reset() {
    let method = &BLOCK[..1];
    let with = |name: &str, value: &str| [BLOCK, &field(name, value)].concat();
    let mut stream = 1;
    let mut test = TestConnection::new(config());
    for (block, why) in [
        (BLOCK[1..].to_vec(), "no method"),
        (BLOCK[..2].to_vec(), "no scheme"),
        ([&BLOCK[..1], &BLOCK[2..]].concat(), "no path"),
        ([method, BLOCK].concat(), "two methods"),
        ([BLOCK, &BLOCK[1..2]].concat(), "two paths"),
        ([BLOCK, &BLOCK[2..]].concat(), "two schemes"),
        ([&[0x83, 0x86][..], &field(":path", "")].concat(), "an empty path"),
        ([&field("a", "b")[..], BLOCK].concat(), "a pseudo-header after a field"),
        (with(":status", "200"), "a response"),
        (with(":new", "1"), "an unknown pseudo-header"),
        (with("Upper", "1"), "an uppercase letter"),
        (with("a b", "1"), "a space in a name"),
        (with("", "1"), "no name"),
        (with("a", "1\r\nb: 2"), "a line break in a value"),
        (with("a", " b"), "a value that begins with a space"),
        (with("connection", "close"), "an HTTP/1 field"),
        (with("transfer-encoding", "chunked"), "an HTTP/1 field"),
        ([BLOCK, &[0xb9]].concat(), "an HTTP/1 field from the static table"),
        (with("te", "gzip"), "te other than trailers"),
        (with("content-length", "1"), "a content-length without a body"),
        (with("content-length", "+0"), "an invalid content-length"),
    ] {
        assert_eq!(
            reset(&mut test, stream, &headers(stream, &block)),
            Some(Code::PROTOCOL_ERROR),
            "{why}"
        );
        stream += 2;
    }
    let events = test.send(&headers(stream, &with("te", "trailers")));
    assert!(matches!(events[..], [Event::Request { .. }]), "{events:?}");
}

/// §8.1.1: the body must be as long as `content-length`.
#[test]
fn wrong_content_length_resets_the_stream() {
    let head = |stream| {
        let block = [BLOCK, &field("content-length", "5")].concat();
        raw(frame::HEADERS, frame::END_HEADERS, stream, &block)
    };
    let mut test = TestConnection::new(config());
    let events = test.send(&[head(1), data(1, b"123", false), data(1, b"45", true)].concat());
    assert!(matches!(events[..], [_, _, Event::Data { end: true, .. }]), "{events:?}");
    for (stream, parts) in [(3, &[&b"1234"[..]][..]), (5, &[&b"12345"[..], b"6"])] {
        test.send(&head(stream));
        for (number, part) in parts.iter().enumerate() {
            test.send(&data(stream, part, number + 1 == parts.len()));
        }
        assert_eq!(test.reset_of(stream), Some(Code::PROTOCOL_ERROR));
    }
}

/// §8.1
#[test]
fn trailers_end_a_request() {
    let mut test = TestConnection::new(config());
    let trailers = |stream, flags| raw(frame::HEADERS, flags, stream, &field("a", "b"));
    test.send(&request(1, false));
    let events = test.send(&trailers(1, frame::END_HEADERS | frame::END_STREAM));
    assert!(matches!(&events[..], [Event::Data { end: true, bytes, .. }] if bytes.is_empty()));
    test.send(&request(3, false));
    let code = reset(&mut test, 3, &trailers(3, frame::END_HEADERS));
    assert_eq!(code, Some(Code::PROTOCOL_ERROR), "trailers without END_STREAM");
    test.send(&request(5, false));
    let code = reset(&mut test, 5, &request(5, true));
    assert_eq!(code, Some(Code::PROTOCOL_ERROR), "trailers with pseudo-headers");
}

#[test]
fn headers_are_limited_in_size_number_and_time() {
    let limits = || Config {
        header_list_bytes_max: 1000,
        header_block_bytes_max: 2000,
        continuations_max: 3,
        ..config()
    };
    let mut test = TestConnection::new(limits());
    let long = field("a", &"b".repeat(100));
    let block = [BLOCK, &long.repeat(8)].concat();
    assert!(test.send(&headers(1, &block)).is_empty());
    test.frames();
    assert_eq!(test.responses[&1].fields, [":status=431"]);
    assert!(test.responses[&1].ended);
    let block = [BLOCK, &long.repeat(4)].concat();
    assert_eq!(test.send(&headers(3, &block)).len(), 1, "the connection must continue");

    // CVE-2024-27316: many CONTINUATION frames, or large ones.
    let begun = raw(frame::HEADERS, 0, 1, BLOCK);
    let empty = raw(frame::CONTINUATION, 0, 1, &[]);
    let calm = Code::ENHANCE_YOUR_CALM;
    assert_eq!(fatal_in(limits(), &[&begun[..], &empty.repeat(4)].concat()).0, calm);
    let large = raw(frame::CONTINUATION, 0, 1, &[0; 1500]);
    assert_eq!(fatal_in(limits(), &[&begun[..], &large.repeat(2)].concat()).0, calm);
    assert_eq!(fatal_in(limits(), &raw(frame::HEADERS, 0, 1, &[0; 2001])).0, calm);
    // A header block that does not end.
    let mut test = TestConnection::new(limits());
    test.send(&begun);
    assert_eq!(test.connection.next_deadline(), Duration::from_secs(30));
    assert!(test.connection.tick(Duration::from_secs(29)).is_ok());
    assert!(test.connection.tick(Duration::from_secs(30)).is_err());
}

/// §5.1.2, §8.7: a request beyond the limit is refused. Its header block must still be decoded, because later blocks
/// refer to its fields.
#[test]
fn streams_beyond_the_limit_are_refused() {
    let mut test = TestConnection::new(Config { streams_max: 2, ..config() });
    let indexed = |stream| {
        // The client's table stores this field.
        let block = [BLOCK, &[0x40], &field("a", "b")[1..]].concat();
        headers(stream, &block)
    };
    assert_eq!(test.send(&[request(1, true), request(3, true)].concat()).len(), 2);
    assert_eq!(reset(&mut test, 5, &indexed(5)), Some(Code::REFUSED_STREAM));
    test.respond(1, b"");
    let events = test.send(&headers(7, &[BLOCK, &[0xbe]].concat()));
    let [Event::Request { head, .. }] = &events[..] else { panic!("{events:?}") };
    assert_eq!(head.other_header(b"a").map(|value| &value[..]), Some(&b"b"[..]));
}

/// If a client does not open its flow-control windows, responses are queued, but only up to a limit.
#[test]
fn queued_responses_are_limited() {
    let mut test = TestConnection::new(Config { queued_bytes_max: 1000, ..config() });
    test.send(&settings(&[(frame::SETTING_INITIAL_WINDOW_SIZE, 0)]));
    for stream in [1, 3] {
        test.send(&request(stream, true));
        test.respond(stream, &[0; 600]);
    }
    assert_eq!(reset(&mut test, 5, &request(5, true)), Some(Code::REFUSED_STREAM));
    test.send(&window(1, 600));
    test.frames();
    assert!(test.responses[&1].ended);
    assert_eq!(test.send(&request(7, true)).len(), 1);
}

fn cancel(stream: u32) -> Vec<u8> {
    raw(frame::RST_STREAM, 0, stream, &Code::CANCEL.0.to_be_bytes())
}

fn has_failed(events: &[Event]) -> bool {
    events.iter().any(|event| matches!(event, Event::Failed(_)))
}

/// The identifiers of `count` streams after stream 1.
fn later_streams(count: u32) -> impl Iterator<Item = u32> {
    (1..=count).map(|number| 2 * number + 1)
}

#[test]
fn any_number_of_resets_leaves_other_streams_alone() {
    let mut test = TestConnection::new(config());
    test.send(&request(1, true));
    for stream in later_streams(20_000) {
        assert_eq!(test.send(&[request(stream, false), cancel(stream)].concat()).len(), 2);
    }
    test.respond(1, b"answer");
    assert_eq!(test.goaway(), None);
    assert_eq!(test.responses[&1].data, b"answer");
}

/// The server refuses many requests by their heads, while their bodies and trailers are in flight.
#[test]
fn late_frames_of_long_closed_streams_leave_other_streams_alone() {
    let mut test = TestConnection::new(config());
    test.send(&request(1, true));
    for stream in later_streams(2_500) {
        test.send(&request(stream, false));
        test.respond(stream, b"");
    }
    for stream in later_streams(2_500) {
        let late = [data(stream, b"late", false), headers(stream, &field("a", "b"))];
        assert!(test.send(&late.concat()).is_empty());
    }
    assert_eq!(test.connection.open_streams(), 1);
}

#[test]
fn many_requests_in_flight_do_not_spoil_a_graceful_shutdown() {
    let mut test = TestConnection::new(config());
    test.send(&request(1, true));
    test.connection.shutdown();
    let ping = test.frames().remove(1).payload;
    test.send(&raw(frame::PING, frame::ACK, 0, &ping));
    for stream in later_streams(2_000) {
        assert!(test.send(&request(stream, true)).is_empty());
    }
    assert_eq!(test.connection.open_streams(), 1);
}

/// CVE-2023-44487, CVE-2019-9512, CVE-2019-9515, CVE-2019-9518, and similar floods.
#[test]
fn a_turn_handles_only_a_part_of_a_flood() {
    let resets: Vec<u8> = later_streams(501)
        .skip(1)
        .flat_map(|stream| [request(stream, true), cancel(stream)].concat())
        .collect();
    let repeated = [
        settings(&[]),
        raw(frame::SETTINGS, frame::ACK, 0, &[]),
        raw(frame::PRIORITY, 0, 1, &[0; 5]),
        raw(frame::PING, 0, 0, &[0; 8]),
        raw(frame::PING, frame::ACK, 0, &[0; 8]),
        raw(99, 0, 0, b"what?"),
        window(0, 1),
        data(3, b"", false),
        data(1, b"", true),
    ];
    for flood in repeated.map(|frame| frame.repeat(1000)).into_iter().chain([resets]) {
        let mut test = TestConnection::new(Config { turn_work_max: 10, ..config() });
        test.send(&[request(1, true), request(3, false)].concat());
        test.respond(1, b"");
        test.input.extend_from_slice(&flood);
        assert!(!has_failed(&test.turn()));
        assert!(test.connection.is_turn_over());
        assert!(test.input.len() >= flood.len() / 100 * 99);
        assert!(!has_failed(&test.send(&[])));
        assert!(test.input.is_empty());
    }
}

#[test]
fn a_frame_that_concerns_all_streams_counts_for_each() {
    let mut test = TestConnection::new(Config { turn_work_max: 100, ..config() });
    for stream in later_streams(100) {
        test.send(&request(stream, true));
    }
    let change = |bytes| settings(&[(frame::SETTING_INITIAL_WINDOW_SIZE, bytes)]);
    test.input.extend_from_slice(&[change(1), change(2)].concat());
    test.turn();
    assert_eq!(test.input, change(2));
}

fn with_ping_limit() -> Config {
    Config { ping_interval_min: Duration::from_secs(5), ..config() }
}

/// The rules of grpc-go.
#[test]
fn too_many_pings_end_the_connection() {
    let ping = raw(frame::PING, 0, 0, b"whatever");
    let mut test = TestConnection::new(with_ping_limit());
    test.send(&request(1, false));
    for _ in 0..3 {
        assert!(test.send(&ping).is_empty());
        let frames = test.frames();
        assert_eq!((frames[0].kind, frames[0].flags), (frame::PING, frame::ACK));
        assert_eq!(frames[0].payload, b"whatever");
    }
    // A PING every five seconds is allowed.
    test.now += Duration::from_secs(5);
    assert!(test.send(&ping).is_empty());
    // A PING after each response is allowed, too.
    test.connection.send_head(StreamId(1), 200, &client::HEAD, false);
    for _ in 0..100 {
        test.connection.send_data(StreamId(1), b"x"[..].into(), false);
        assert!(test.send(&ping).is_empty());
    }
    let events = test.send(&ping.repeat(3));
    assert!(matches!(events[..], [Event::Failed(_)]), "{events:?}");
    assert_eq!(test.goaway(), Some((Code::ENHANCE_YOUR_CALM, "too_many_pings".to_owned())));
}

/// A client without calls may check its connection every ten seconds, but must not send a flood of PING frames.
#[test]
fn idle_clients_may_send_pings() {
    let ping = raw(frame::PING, 0, 0, b"whatever");
    let mut test = TestConnection::new(with_ping_limit());
    for _ in 0..100 {
        test.now += Duration::from_secs(10);
        assert!(test.send(&ping).is_empty());
    }
    let events = test.send(&ping.repeat(3));
    assert!(matches!(events[..], [Event::Failed(_)]), "{events:?}");
    assert_eq!(test.goaway(), Some((Code::ENHANCE_YOUR_CALM, "too_many_pings".to_owned())));
}

/// §6.9.1: the client must not exceed the windows of the connection and its streams.
#[test]
fn data_beyond_the_window_is_an_error() {
    let limits =
        || Config { stream_window_bytes: 1000, connection_window_bytes: 65_535, ..config() };
    let mut test = TestConnection::new(limits());
    test.send(&request(1, false));
    assert_eq!(test.send(&data(1, &[0; 1000], false)).len(), 1);
    let code = reset(&mut test, 1, &data(1, b"x", false));
    assert_eq!(code, Some(Code::FLOW_CONTROL_ERROR));
    // When a stream ends, its unreleased bytes return to the window of the connection.
    let mut test = TestConnection::new(Config { stream_window_bytes: 1 << 20, ..limits() });
    for stream in (1..100).step_by(2) {
        test.send(&request(stream, false));
        for _ in 0..3 {
            assert_eq!(test.send(&data(stream, &[0; 10_000], false)).len(), 1, "{stream}");
        }
        test.connection.reset(StreamId(stream), Code::CANCEL);
    }
    test.send(&request(101, false));
    let mut sent = 0;
    let events = loop {
        let events = test.send(&data(101, &[0; 10_000], false));
        sent += 10_000;
        if matches!(events[..], [Event::Failed(_)]) {
            break events;
        }
        assert!(sent < 100_000, "the client could exceed the window of the connection");
    };
    let [Event::Failed(error)] = events[..] else { panic!("{events:?}") };
    assert_eq!(error.code, Code::FLOW_CONTROL_ERROR);
}

/// §6.9.1: invalid changes of the windows of streams.
#[test]
fn invalid_stream_windows_are_errors() {
    let mut test = TestConnection::new(config());
    test.send(&[request(1, true), request(3, true), request(5, true)].concat());
    assert_eq!(reset(&mut test, 1, &window(1, 0)), Some(Code::PROTOCOL_ERROR));
    assert_eq!(reset(&mut test, 3, &window(3, 0x7fff_ffff)), Some(Code::FLOW_CONTROL_ERROR));
    test.send(&window(5, 0x7fff_0000 - 65_535));
    let events = test.send(&settings(&[(frame::SETTING_INITIAL_WINDOW_SIZE, 0x7fff_ffff)]));
    assert!(matches!(events[..], [Event::Failed(f)] if f.code == Code::FLOW_CONTROL_ERROR));
}

/// A response of a hundred megabytes must not delay a small response.
#[test]
#[ignore = "ci: slow without optimization"]
fn streams_take_turns() {
    let mut test = TestConnection::new(Config { output_bytes_max: 20_000, ..config() });
    test.send(&settings(&[(frame::SETTING_INITIAL_WINDOW_SIZE, 1 << 30)]));
    test.send(&window(0, 1 << 30));
    test.send(&[request(1, true), request(3, true), request(5, true)].concat());
    test.connection.send_head(StreamId(1), 200, &client::HEAD, false);
    test.connection.send_head(StreamId(3), 200, &client::HEAD, false);
    for stream in [1, 3] {
        test.connection.send_data(StreamId(stream), vec![1; 100_000_000].into(), true);
    }
    assert!(!test.connection.poll_writable(StreamId(1)));
    test.connection.set_tag(StreamId(1), Some(crate::Tag(7)));
    test.respond(5, b"small");
    let mut taken = 0;
    while !test.responses.get(&5).is_some_and(|response| response.ended) {
        let bytes = test.take(usize::MAX);
        taken += bytes.len();
        test.read(&bytes);
        assert!(taken < 100_000, "the small response waits too long");
    }
    let (one, three) = (test.responses[&1].data.len(), test.responses[&3].data.len());
    assert!(one.abs_diff(three) <= 16_384, "{one} {three}");
    assert!(test.connection.output_len() <= 40_000, "the output exceeds its limit");
    assert_eq!(test.connection.next_writable(), None);
    while test.connection.next_writable().is_none() {
        assert!(!test.take(usize::MAX).is_empty(), "the stream never became writable");
    }
}

/// The server must stop reading from a client that does not read.
#[test]
fn slow_reader_congests_the_connection() {
    let mut test = TestConnection::new(Config { output_bytes_max: 1000, ..config() });
    test.send(&request(1, false));
    test.connection.send_head(StreamId(1), 200, &client::HEAD, false);
    let mut rounds = 0;
    while !test.connection.is_congested() {
        test.connection.send_data(StreamId(1), b"x"[..].into(), false);
        assert!(test.send(&settings(&[])).is_empty());
        rounds += 1;
        assert!(rounds < 1000);
    }
    test.frames();
    assert!(!test.connection.is_congested());
}

/// §6.8: the server announces the shutdown before it ignores new streams, and completes the open ones.
#[test]
fn graceful_shutdown_completes_open_streams() {
    let mut test = TestConnection::new(config());
    test.send(&request(1, true));
    test.connection.shutdown();
    let frames = test.frames();
    assert_eq!(
        (frames[0].kind, &frames[0].payload[..4]),
        (frame::GOAWAY, &[0x7f, 255, 255, 255][..])
    );
    let ping = &frames[1].payload;
    // The client had sent this request before it received the GOAWAY.
    assert_eq!(test.send(&request(3, true)).len(), 1);
    test.send(&raw(frame::PING, frame::ACK, 0, ping));
    let frames = test.frames();
    assert_eq!((frames[0].kind, &frames[0].payload[..4]), (frame::GOAWAY, &[0, 0, 0, 3][..]));
    assert!(test.send(&request(5, true)).is_empty(), "the server must ignore new streams");
    // This includes all frames of these streams. An error would end the other streams.
    for frame in [request(7, false), data(7, b"x", true), window(7, 1)] {
        assert!(test.send(&frame).is_empty());
    }
    test.send(&raw(frame::RST_STREAM, 0, 7, &[0; 4]));
    test.respond(1, b"one");
    test.respond(3, b"three");
    assert!(!test.connection.is_done(), "there is unwritten output");
    test.frames();
    assert!(test.connection.is_done());
    assert!(test.responses[&3].ended && !test.responses.contains_key(&5));
}

#[test]
fn client_receives_responses_after_its_goaway() {
    let mut test = TestConnection::new(config());
    test.send(&request(1, true));
    test.send(&raw(frame::GOAWAY, 0, 0, &[0; 8]));
    assert!(!test.connection.is_done());
    test.respond(1, b"one");
    test.frames();
    assert!(test.connection.is_done());
}

#[test]
fn silent_client_is_probed_and_then_disconnected() {
    let hours = Duration::from_secs(7200);
    let mut test = TestConnection::new(config());
    assert_eq!(test.connection.next_deadline(), hours);
    test.connection.tick(hours).unwrap();
    let frames = test.frames();
    assert_eq!((frames[0].kind, frames[0].flags), (frame::PING, 0));
    // Any frame counts as a response to the PING.
    test.now = hours + Duration::from_secs(19);
    test.send(&raw(frame::PING, frame::ACK, 0, &frames[0].payload));
    test.connection.tick(hours + Duration::from_secs(20)).unwrap();
    assert_eq!(test.connection.next_deadline(), test.now + hours);
    // No response.
    test.connection.tick(test.now + hours).unwrap();
    assert!(test.connection.tick(test.now + hours + Duration::from_secs(20)).is_err());
    test.frames();
    assert!(test.connection.is_done());
    // A client that never sends anything.
    let mut test = TestConnection::silent(config());
    assert!(test.connection.tick(Duration::from_secs(30)).is_err());
}

/// §4.2: large header blocks are split into frames that the client accepts.
#[test]
fn large_headers_are_split_into_frames() {
    let mut test = TestConnection::new(config());
    test.send(&request(1, true));
    let long = crate::Fields::Dynamic(vec![("grpc-message", vec![b'x'; 40_000].into())]);
    test.connection.send_head(StreamId(1), 200, &long, true);
    let bytes = test.take(usize::MAX);
    let mut rest = &bytes[..];
    let mut kinds = Vec::new();
    while let Some(head) = frame::Header::read(rest) {
        assert!(head.length <= 16_384);
        kinds.push((head.kind, head.flags));
        rest = &rest[frame::HEADER_BYTES + head.length..];
    }
    assert_eq!(
        kinds,
        [(frame::HEADERS, frame::END_STREAM), (frame::CONTINUATION, 0), (frame::CONTINUATION, 4)]
    );
}
