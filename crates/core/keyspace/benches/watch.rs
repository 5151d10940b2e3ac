//! Measures the watch hub: `cargo bench -p quorate-keyspace --bench watch`.
//!
//! Each case publishes commits with one put, and encodes all messages into a buffer, like a connection does. The
//! benchmark measures the CPU time of the thread (Linux only), which depends less on other processes than the elapsed
//! time. It prints the median of several rounds.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use keyspace::watch::{Hub, Limits, StreamId, WatchConfig};
use mvcc::engine::mem::MemEngine;
use mvcc::{Batch, Change, Commit, Record, State};
use proto::etcdserverpb::WatchCreateRequest;

const ROUNDS: usize = 7;
const VALUE_BYTES: usize = 256;

struct Case {
    name: &'static str,
    watchers: usize,
    streams: usize,
    /// The key and the end of a watcher's span.
    keys: fn(usize) -> (String, String),
    /// The key that a commit puts.
    put: fn(usize) -> String,
    commits: usize,
    prev_kv: bool,
}

const fn one(_: usize) -> (String, String) {
    (String::new(), String::new())
}

fn cases() -> Vec<Case> {
    let own = |at: usize| (format!("/key/{at:05}"), String::new());
    let prefix = |at: usize| (format!("/key/{at:05}/"), format!("/key/{at:05}0"));
    let base = Case {
        name: "",
        watchers: 1000,
        streams: 1000,
        keys: one,
        put: |_| "/key/00500".into(),
        commits: 200,
        prev_kv: false,
    };
    vec![
        Case {
            name: "1,000 watchers of one key, one per stream",
            keys: |_| ("/key/00500".into(), String::new()),
            ..base
        },
        Case {
            name: "1,000 watchers of one key with prev_kv",
            keys: |_| ("/key/00500".into(), String::new()),
            prev_kv: true,
            ..base
        },
        Case {
            name: "1,000 watchers of all keys on 10 streams",
            streams: 10,
            keys: |_| ("/".into(), "0".into()),
            ..base
        },
        Case {
            name: "10,000 watchers of different keys, one per stream",
            watchers: 10_000,
            streams: 10_000,
            keys: own,
            put: |at| format!("/key/{:05}", at * 7919 % 10_000),
            commits: 20_000,
            ..base
        },
        Case {
            name: "10,000 watchers of different prefixes on 10 streams",
            watchers: 10_000,
            streams: 10,
            keys: prefix,
            put: |at| format!("/key/{:05}/x", at * 7919 % 10_000),
            commits: 20_000,
            ..base
        },
    ]
}

struct Setup {
    state: State<MemEngine>,
    hub: Hub,
    streams: Vec<StreamId>,
}

fn build(case: &Case) -> Setup {
    let state = State::open(Arc::new(MemEngine::new())).expect("an empty engine opens");
    let config =
        WatchConfig { cluster_id: 1 << 60, member_id: 1 << 61, limits: Limits::default(), seed: 1 };
    let mut hub = Hub::new(config, state.revision(), 2);
    let streams: Vec<_> = (0..case.streams).map(|_| hub.open(Duration::ZERO)).collect();
    let mut setup = Setup { state, hub, streams };
    watch(&mut setup, case, 0);
    setup
}

fn watch(setup: &mut Setup, case: &Case, start_revision: i64) {
    for at in 0..case.watchers {
        let (key, range_end) = (case.keys)(at);
        let request = WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: case.prev_kv,
            start_revision,
            ..WatchCreateRequest::default()
        };
        let stream = setup.streams[at % case.streams];
        setup.hub.create(stream, &request).expect("the stream has free space");
    }
}

fn cpu_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux");
    let nanos = text.split_whitespace().next().and_then(|text| text.parse().ok());
    Duration::from_nanos(nanos.expect("the first number is the time on a CPU"))
}

/// Takes and encodes all messages, and returns their number.
fn drain(hub: &mut Hub, buffer: &mut BytesMut) -> usize {
    let mut messages = 0;
    while let Some(stream) = hub.next_ready() {
        while let Some(message) = hub.take(stream) {
            message.encode(buffer);
            messages += 1;
        }
        buffer.clear();
    }
    messages
}

/// Publishes commits and encodes the messages. Returns the time and the number of messages.
fn run(setup: &mut Setup, case: &Case, buffer: &mut BytesMut) -> (Duration, usize) {
    let mut commits = Vec::with_capacity(case.commits);
    for at in 0..case.commits {
        let revision = setup.state.revision().next();
        let key = Bytes::from((case.put)(at));
        let record = Record::new(&key, revision, revision, 1, &[b'v'; VALUE_BYTES], None);
        let changes = vec![Change { key, record: Some(record), position: 0 }];
        let commit = Arc::new(Commit::new(revision, changes));
        let index = u64::try_from(revision.0).expect("positive");
        let batch = Batch { index, term: 1, commit: Some(Arc::clone(&commit)), ..Batch::default() };
        setup.state.apply(batch);
        commits.push(commit);
    }
    let view = setup.state.view();
    let mut messages = 0;
    let start = cpu_time();
    for commit in &commits {
        setup.hub.publish(commit, &view).expect("memory does not fail");
        messages += drain(&mut setup.hub, buffer);
    }
    (cpu_time() - start, messages)
}

/// Lets all watchers read the history from its beginning. Returns the time and the number of messages.
fn catch_up(case: &Case, buffer: &mut BytesMut) -> (Duration, usize) {
    let none = Case { watchers: 0, streams: 0, ..*case };
    let mut setup = build(&none);
    run(&mut setup, case, buffer);
    setup.streams = (0..case.streams).map(|_| setup.hub.open(Duration::ZERO)).collect();
    watch(&mut setup, case, 2);
    let view = setup.state.view();
    let mut messages = 0;
    let start = cpu_time();
    while setup.hub.counts().behind > 0 {
        setup.hub.catch_up(&view, 1000).expect("memory does not fail");
        messages += drain(&mut setup.hub, buffer);
    }
    (cpu_time() - start, messages)
}

fn main() {
    println!("{:<52} {:>12} {:>12}", "new commits", "us/commit", "ns/message");
    let mut buffer = BytesMut::with_capacity(1 << 20);
    for case in cases() {
        let mut setup = build(&case);
        for stream in setup.streams.clone() {
            while setup.hub.take(stream).is_some() {}
        }
        report(&case, (0..ROUNDS).map(|_| run(&mut setup, &case, &mut buffer)).collect());
    }
    println!("\n{:<52} {:>12} {:>12}", "history", "us/commit", "ns/message");
    for case in cases() {
        report(&case, (0..ROUNDS).map(|_| catch_up(&case, &mut buffer)).collect());
    }
}

fn report(case: &Case, mut rounds: Vec<(Duration, usize)>) {
    rounds.sort();
    let (spent, messages) = rounds[ROUNDS / 2];
    let commit = spent.as_secs_f64() * 1e6 / case.commits as f64;
    let answer = spent.as_secs_f64() * 1e9 / messages as f64;
    println!("{:<52} {commit:>12.2} {answer:>12.0}", case.name);
}
