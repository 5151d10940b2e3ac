//! Tests of single cases: shared events, limits, and fairness between streams.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::mem::MemEngine;
use mvcc::{Batch, Change, Commit, Record, Revision, State, View};
use prost::Message as _;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};

use super::super::{Hub, Kind, Limits, Memory, RequestError, StreamId, WatchConfig};

struct Case {
    state: State<MemEngine>,
    hub: Hub,
}

impl Case {
    fn new(limits: Limits) -> Self {
        let state = State::open(Arc::new(MemEngine::new())).expect("an empty engine opens");
        let config = WatchConfig { cluster_id: 1, member_id: 2, limits, seed: 5 };
        Self { hub: Hub::new(config, state.revision(), 3), state }
    }

    fn view(&self) -> View {
        self.state.view()
    }

    /// Applies a put of `bytes` bytes without publishing it.
    fn put(&mut self, key: &'static str, bytes: usize) -> Arc<Commit> {
        self.put_all(&[key], bytes)
    }

    fn put_all(&mut self, keys: &[&'static str], bytes: usize) -> Arc<Commit> {
        let revision = self.state.revision().next();
        let change = |key: &&'static str| {
            let record =
                Record::new(key.as_bytes(), revision, revision, 1, &vec![b'v'; bytes], None);
            Change { key: Bytes::from_static(key.as_bytes()), record: Some(record), position: 0 }
        };
        let commit = Arc::new(Commit::new(revision, keys.iter().map(change).collect()));
        let index = u64::try_from(revision.0).expect("positive");
        let batch = Batch { index, term: 1, commit: Some(Arc::clone(&commit)), ..Batch::default() };
        self.state.apply(batch);
        commit
    }

    fn publish(&mut self, commit: &Commit) {
        let view = self.view();
        self.hub.publish(commit, &view).expect("memory does not fail");
    }

    fn put_and_publish(&mut self, key: &'static str, bytes: usize) {
        let commit = self.put(key, bytes);
        self.publish(&commit);
    }

    fn compact(&mut self, to: i64) {
        let index = self.state.applied().index + 1;
        let compact = Some(Revision(to));
        self.state.apply(Batch { index, term: 1, compact, ..Batch::default() });
    }

    fn catch_up(&mut self, commits: usize) -> usize {
        let view = self.view();
        self.hub.catch_up(&view, commits).expect("memory does not fail")
    }

    fn open(&mut self) -> StreamId {
        self.hub.open(Duration::ZERO)
    }

    fn watch(&mut self, stream: StreamId, key: &str, start: i64) {
        self.watch_with(stream, WatchCreateRequest { start_revision: start, ..one(key) });
    }

    fn watch_with(&mut self, stream: StreamId, request: WatchCreateRequest) {
        self.hub.create(stream, &request).expect("the stream has free space");
        let message = self.hub.take(stream).expect("the hub has sent a message");
        assert_eq!(*message.kind(), Kind::Created);
    }

    fn take(&mut self, stream: StreamId) -> Option<WatchResponse> {
        let bytes = self.hub.take(stream)?.to_bytes();
        Some(WatchResponse::decode(bytes).expect("a message is a WatchResponse"))
    }

    /// The revisions of all events in the buffer of a stream.
    fn received(&mut self, stream: StreamId) -> Vec<i64> {
        let messages = std::iter::from_fn(|| self.take(stream));
        let events = messages.flat_map(|message| message.events);
        events.map(|event| event.kv.expect("the event has a key").mod_revision).collect()
    }
}

fn one(key: &str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.to_owned().into(), ..WatchCreateRequest::default() }
}

#[test]
fn a_thousand_watchers_of_one_key_share_one_event() {
    let mut case = Case::new(Limits::default());
    let streams: Vec<_> = (0..1000).map(|_| case.open()).collect();
    for stream in &streams {
        case.watch(*stream, "k", 0);
    }
    assert_eq!(case.hub.counts().topics, 1);
    case.put_and_publish("k", 100);
    let mut shared = None;
    for stream in streams {
        assert!(case.hub.next_ready().is_some(), "each stream has new messages");
        let (_, events) = case.hub.take(stream).expect("a message was sent").into_parts();
        let first = *shared.get_or_insert(events.as_ptr());
        assert_eq!(first, events.as_ptr(), "the event is shared");
    }
    assert_eq!(case.hub.next_ready(), None);
}

#[test]
fn watchers_with_the_same_filter_share_combined_events() {
    let mut case = Case::new(Limits::default());
    let stream = case.open();
    let all = WatchCreateRequest { range_end: Bytes::from_static(&[0]), ..one("a") };
    case.watch_with(stream, one("b"));
    case.watch_with(stream, all.clone());
    case.watch_with(stream, all);
    let commit = case.put_all(&["a", "b"], 50);
    case.publish(&commit);
    let parts: Vec<_> = std::iter::from_fn(|| case.hub.take(stream))
        .map(|message| message.into_parts().1)
        .collect();
    assert_eq!(parts.len(), 3);
    assert!(parts[1].ends_with(&parts[0]), "the event of b is the last one");
    assert_eq!(parts[1].as_ptr(), parts[2].as_ptr(), "both events are combined only once");
}

#[test]
fn a_slow_client_needs_limited_memory_and_delays_no_other() {
    let limits = Limits { stream_bytes_max: 10_000, ..Limits::default() };
    let mut case = Case::new(limits);
    let (slow, fast) = (case.open(), case.open());
    case.watch(slow, "k", 0);
    case.watch(fast, "k", 0);
    for _ in 0..100 {
        case.put_and_publish("k", 1000);
        assert_eq!(case.received(fast).len(), 1, "the fast client receives each event at once");
    }
    assert_eq!(case.hub.counts().behind, 1);
    assert!(!case.hub.accepts(slow) && case.hub.accepts(fast));
    assert_eq!(case.hub.progress(slow), Err(RequestError::Full));
    assert!(
        !case.hub.is_behind(),
        "a stalled watcher does not read history until it has free space"
    );
    let mut received = Vec::new();
    for _ in 0..100 {
        let waiting = case.received(slow);
        assert!(waiting.len() <= 10, "{}", waiting.len());
        received.extend(waiting);
        // One window is large enough to fill the stream again.
        case.catch_up(5);
    }
    assert_eq!(received, (2..=101).collect::<Vec<_>>());
    assert_eq!(case.hub.counts().behind, 0);
    case.put_and_publish("k", 1);
    assert_eq!(case.received(slow), [102]);
}

#[test]
fn watchers_at_the_same_revision_read_history_together() {
    let mut case = Case::new(Limits::default());
    for _ in 0..50 {
        case.put_and_publish("k", 10);
    }
    let streams: Vec<_> = (0..100).map(|_| case.open()).collect();
    for (at, stream) in (0..).zip(&streams) {
        // Some watchers start later and join the cohort of the others.
        case.watch(*stream, "k", if at < 90 { 2 } else { 40 });
    }
    assert_eq!(case.catch_up(1000), 50, "each commit is read once");
    for (at, stream) in (0..).zip(streams) {
        let from = if at < 90 { 2 } else { 40 };
        assert_eq!(case.received(stream), (from..=51).collect::<Vec<_>>());
    }
}

#[test]
fn long_histories_and_new_watchers_do_not_delay_others() {
    let limits = Limits { window_commits_max: 10, ..Limits::default() };
    let mut case = Case::new(limits);
    for _ in 0..2000 {
        case.put_and_publish("k", 10);
    }
    let (long, short) = (case.open(), case.open());
    case.watch(long, "k", 2);
    case.watch(short, "k", 1980);
    let mut turns = 0;
    while case.hub.counts().behind > 0 && turns < 1000 {
        // Each round adds a watcher that starts at the beginning.
        let new = case.open();
        case.watch(new, "k", 2);
        case.catch_up(10);
        turns += 1;
        if case.received(short).last() == Some(&2001) {
            break;
        }
    }
    assert!(turns <= 20, "received after {turns} rounds");
}

#[test]
fn a_window_has_a_limited_size() {
    let limits = Limits { window_bytes_max: 5000, ..Limits::default() };
    let mut case = Case::new(limits);
    for _ in 0..20 {
        case.put_and_publish("k", 1000);
    }
    let stream = case.open();
    case.watch(stream, "k", 2);
    assert!(case.catch_up(1000) == 20);
    let messages: Vec<_> = std::iter::from_fn(|| case.take(stream)).collect();
    assert!(messages.len() >= 4, "{} messages", messages.len());
    for message in messages {
        let last = message.events.last().and_then(|event| event.kv.as_ref()).expect("events");
        let header = message.header.expect("the message has a header");
        assert_eq!(header.revision, last.mod_revision, "the header does not exceed the events");
    }
}

#[test]
fn fragments_are_below_the_limit_unless_they_have_one_event() {
    let limits = Limits { fragment_bytes: 200, ..Limits::default() };
    let mut case = Case::new(limits);
    let stream = case.open();
    let all = WatchCreateRequest { range_end: Bytes::from_static(&[0]), ..one("a") };
    case.watch_with(stream, WatchCreateRequest { fragment: true, ..all.clone() });
    case.watch_with(stream, all);
    let commit = case.put_all(&["a", "b", "c", "d", "e"], 60);
    case.publish(&commit);
    let messages: Vec<_> = std::iter::from_fn(|| case.take(stream)).collect();
    let shapes: Vec<_> = messages
        .iter()
        .map(|message| (message.watch_id, message.events.len(), message.fragment))
        .collect();
    assert_eq!(shapes, [(0, 2, true), (0, 2, true), (0, 1, false), (1, 5, false)]);

    // An event above the limit is sent alone. A single event is not a fragment.
    let commit = case.put_all(&["a", "b"], 1000);
    case.publish(&commit);
    case.put_and_publish("a", 1000);
    let messages: Vec<_> = std::iter::from_fn(|| case.take(stream)).collect();
    let shapes: Vec<_> = messages
        .iter()
        .filter(|message| message.watch_id == 0)
        .map(|message| (message.events.len(), message.fragment))
        .collect();
    assert_eq!(shapes, [(1, true), (1, false), (1, false)]);
}

#[test]
fn progress_is_sent_at_intervals_unless_there_were_events() {
    let mut case = Case::new(Limits::default());
    let interval = case.hub.limits().progress_interval;
    let streams: Vec<_> = (0..20).map(|_| case.open()).collect();
    let notify = WatchCreateRequest { progress_notify: true, ..one("k") };
    for stream in &streams {
        case.watch_with(*stream, notify.clone());
        case.watch(*stream, "quiet", 0);
    }
    let mut moments = Vec::new();
    for _ in 0..20 {
        let at = case.hub.next_deadline().expect("streams have deadlines");
        assert!(at >= interval && at <= interval + interval / 10, "{at:?}");
        case.hub.tick(at);
        moments.push(at);
    }
    moments.dedup();
    assert!(moments.len() >= 19, "streams have different deadlines");
    for stream in &streams {
        let message = case.take(*stream).expect("progress");
        assert_eq!((message.watch_id, message.events.len(), message.created), (0, 0, false));
        assert_eq!(
            case.take(*stream),
            None,
            "the other watcher did not request progress notifications"
        );
    }
    case.put_and_publish("k", 1);
    case.hub.tick(interval * 4);
    assert_eq!(case.received(streams[0]), [2]);
    assert_eq!(case.take(streams[0]), None, "the watcher has received an event");
    case.hub.tick(interval * 6);
    assert_eq!(
        case.take(streams[0]).and_then(|message| message.header).map(|h| h.revision),
        Some(2)
    );
}

#[test]
fn a_compaction_cancels_a_stalled_watch() {
    let limits = Limits { stream_bytes_max: 500, ..Limits::default() };
    let mut case = Case::new(limits);
    let stream = case.open();
    case.watch(stream, "k", 0);
    for _ in 0..10 {
        case.put_and_publish("k", 200);
    }
    case.compact(9);
    assert_eq!(case.received(stream), [2, 3], "these events fit into the buffer");
    case.catch_up(100);
    let message = case.take(stream).expect("the watch is cancelled");
    assert!(message.canceled && !message.created);
    assert_eq!((message.watch_id, message.compact_revision), (0, 9));
    assert_eq!(case.hub.counts().watchers, 0);
    assert_eq!(case.hub.take_overtaken(), 1);
    case.watch(stream, "k", 9);
    case.catch_up(100);
    assert_eq!(case.received(stream), [9, 10, 11], "a watch can start at the compacted revision");
    case.watch(stream, "k", 5);
    case.catch_up(100);
    assert!(case.take(stream).expect("the start is too old").canceled);
    assert_eq!(case.hub.take_overtaken(), 0);
}

#[test]
fn watches_that_want_no_event_count_as_fan_out() {
    let mut case = Case::new(Limits::default());
    let stream = case.open();
    let no_puts = proto::etcdserverpb::watch_create_request::FilterType::Noput;
    for number in 0..100 {
        let range_end = format!("l{number}").into();
        case.watch_with(
            stream,
            WatchCreateRequest { range_end, filters: vec![no_puts.into()], ..one("k") },
        );
    }
    for key in ["a", "k", "z"] {
        case.put_and_publish(key, 1);
    }
    assert_eq!(case.hub.take_fan_out(), 100, "other commits do not dilute it");
    case.put_and_publish("a", 1);
    assert_eq!(case.hub.take_fan_out(), 1);
}

#[test]
fn the_number_of_watchers_on_a_stream_is_limited() {
    let limits = Limits { watchers_per_stream_max: 3, ..Limits::default() };
    let mut case = Case::new(limits);
    let stream = case.open();
    for _ in 0..3 {
        case.watch(stream, "k", 0);
    }
    case.hub.create(stream, &one("k")).expect("the stream has free space");
    let message = case.take(stream).expect("the hub has sent a message");
    assert!(message.created && message.canceled && message.watch_id == -1);
    assert_eq!(message.cancel_reason, "etcdserver: too many watchers on one stream");
    case.hub.cancel(stream, 1).expect("the stream has free space");
    assert!(case.take(stream).expect("the hub has sent a message").canceled);
    case.watch(stream, "k", 0);
}

#[test]
fn rejected_and_unknown_requests() {
    let mut case = Case::new(Limits::default());
    let stream = case.open();
    case.hub.refuse(stream, "etcdserver: permission denied").expect("the stream has free space");
    let message = case.take(stream).expect("the hub has sent a message");
    assert!(message.created && message.canceled);
    assert_eq!(
        (message.watch_id, message.header.expect("the message has a header").revision),
        (-1, 1)
    );
    assert_eq!(message.cancel_reason, "etcdserver: permission denied");
    case.hub.request(stream, WatchRequest { request_union: None }).expect("ignored");
    case.hub.cancel(stream, 9).expect("ignored");
    case.hub.progress(stream).expect("there is no watch");
    assert_eq!(case.take(stream), None);
    case.hub.close(stream);
    case.hub.close(stream);
    assert_eq!(case.hub.create(stream, &one("k")), Err(RequestError::UnknownStream));
    assert!(!case.hub.accepts(stream));
}

#[test]
fn catching_up_needs_a_view_as_new_as_the_hub() {
    let mut case = Case::new(Limits::default());
    let old = case.view();
    case.put_and_publish("k", 1);
    let stream = case.open();
    case.watch(stream, "k", 2);
    assert_eq!(case.hub.catch_up(&old, 100).expect("memory does not fail"), 0);
    assert!(case.hub.is_behind());
    case.catch_up(100);
    assert_eq!(case.received(stream), [2]);
}

/// A span from `a` that no other number shares.
fn own_span(number: usize) -> WatchCreateRequest {
    WatchCreateRequest { range_end: format!("z{number}").into(), ..one("a") }
}

/// Memory for a number of messages.
struct Tickets(Cell<usize>);

impl Memory for Tickets {
    fn reserve(&self, _: usize) -> bool {
        self.0.replace(self.0.get().saturating_sub(1)) > 0
    }
}

#[test]
fn events_are_built_only_for_streams_that_have_reserved_memory() {
    let mut case = Case::new(Limits::default());
    let tickets = Rc::new(Tickets(Cell::new(0)));
    let mut waiting = Vec::new();
    for number in 0..300 {
        waiting.push(case.hub.open_with(Duration::ZERO, Some(Rc::<Tickets>::clone(&tickets))));
        case.watch_with(waiting[number], own_span(number));
    }
    let commit = case.put_all(&["a", "b"], 700_000);
    case.publish(&commit);
    while !waiting.is_empty() {
        tickets.0.set(100);
        waiting.iter().for_each(|stream| case.hub.resume(*stream));
        while case.catch_up(1000) > 0 {}
        let before = waiting.len();
        waiting.retain(|stream| case.received(*stream) != [2, 2]);
        assert_eq!(before - waiting.len(), 100);
    }
    let copied_bytes = case.hub.take_work() * 128;
    assert!(copied_bytes < 330 * 1_400_000, "{copied_bytes} bytes were copied");
}

#[test]
fn watchers_times_changes_are_split_into_steps() {
    let mut case = Case::new(Limits { step_work_max: 1000, ..Limits::default() });
    let stream = case.open();
    (0..100).for_each(|number| case.watch_with(stream, own_span(number)));
    let keys: Vec<&str> = (0..500).map(|number| &*format!("b{number}").leak()).collect();
    let commit = case.put_all(&keys, 1);
    case.publish(&commit);
    let (mut events, mut steps) = (0, 0);
    while case.hub.counts().behind > 0 {
        assert!(case.hub.take_work() < 4000);
        steps += case.catch_up(1000).min(1);
        events += case.received(stream).len();
    }
    assert_eq!(events, 100 * 500);
    assert!(steps >= 40, "{steps}");
}

#[test]
fn a_huge_revision_is_sent_in_fragments_or_ends_the_watch() {
    let mut case = Case::new(Limits {
        stream_bytes_max: 4000,
        window_bytes_max: 1000,
        fragment_bytes: 2000,
        message_bytes_max: 10_000,
        ..Limits::default()
    });
    case.put_and_publish("a", 1);
    let keys: Vec<&str> = (0..100).map(|number| &*format!("b{number}").leak()).collect();
    let commit = case.put_all(&keys, 500);
    case.publish(&commit);
    let [parts, whole, few] = [(); 3].map(|()| case.open());
    let all = WatchCreateRequest { start_revision: 2, ..own_span(0) };
    case.watch_with(parts, WatchCreateRequest { fragment: true, ..all.clone() });
    case.watch_with(whole, all);
    case.watch(few, "b7", 2);
    let mut events = 0;
    while case.hub.counts().behind > 0 {
        while case.catch_up(1000) > 0 {}
        assert!(case.hub.usage(parts).buffered_bytes < 7000);
        events += case.received(parts).len();
    }
    assert_eq!((events, case.received(few)), (101, vec![3]));
    assert_eq!(case.take(whole).expect("the revision before").events.len(), 1);
    let end = case.take(whole).expect("the watch is cancelled");
    assert!(end.canceled && end.cancel_reason.contains("revision 3 exceed"), "{end:?}");
    assert_eq!(end.compact_revision, 4);
}

#[test]
fn another_hub_continues_a_stream_from_its_bookmarks() {
    let mut case = Case::new(Limits::default());
    let stream = case.hub.open(Duration::ZERO);
    let watch = |key: &'static str| WatchCreateRequest {
        key: key.into(),
        prev_kv: true,
        ..Default::default()
    };
    ["a", "b", "c"]
        .into_iter()
        .for_each(|key| case.hub.create(stream, &watch(key)).expect("it has space"));
    case.hub.cancel(stream, 2).expect("it has space");
    let commit = case.put("a", 1);
    case.hub.publish(&commit, &case.state.view()).expect("it can be read");
    assert!(case.hub.bookmarks(stream).is_none(), "the client lacks messages");
    while case.hub.take(stream).is_some() {}
    let bookmarks = case.hub.bookmarks(stream).expect("the client has all messages");

    let adopt = |revision| {
        let config =
            WatchConfig { cluster_id: 1, member_id: 3, limits: Limits::default(), seed: 5 };
        let mut hub = Hub::new(config, revision, 3);
        let stream = hub.open(Duration::ZERO);
        bookmarks.watches().for_each(|watch| hub.adopt(stream, bookmarks.next_id(), Some(&watch)));
        hub.progress(stream).expect("it has space");
        (hub, stream)
    };
    let answers_progress =
        |revision| matches!(adopt(revision), (hub, stream) if hub.usage(stream).buffered_bytes > 0);
    assert_eq!([commit.revision.previous(), commit.revision].map(answers_progress), [false, true]);

    let (mut hub, stream) = adopt(case.put("b", 1).revision);
    hub.create(stream, &watch("d")).expect("it has space");
    while hub.is_behind() {
        hub.catch_up(&case.view(), 10).expect("it can be read");
    }
    let messages =
        std::iter::from_fn(|| hub.take(stream)).map(|one| (one.watch_id(), one.kind().clone()));
    assert_eq!(
        messages.collect::<Vec<_>>(),
        [(3, Kind::Created), (1, Kind::Events { fragment: false })]
    );
}
