//! A simulation of a state, its hub and some clients. All decisions depend on the seed.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::mem::MemEngine;
use mvcc::{Batch, Change, Commit, Record, Revision, State};
use prost::Message as _;
use proto::etcdserverpb::WatchCreateRequest;
use proto::mvccpb::{Event, KeyValue};
use random::mix;

use super::super::{Hub, Limits, Memory, RequestError, WatchConfig};
use super::client::{Client, History, HistoryEvent, WatchOptions};
use super::split::Split;

const LIMITS: Limits = Limits {
    stream_bytes_max: 1500,
    watchers_per_stream_max: 100,
    window_commits_max: 4,
    window_bytes_max: 400,
    message_bytes_max: 1 << 20,
    step_work_max: 1000,
    fragment_bytes: 160,
    progress_interval: Duration::from_secs(10),
    silence: Duration::from_secs(5),
};

pub(super) struct Simulation {
    random: u64,
    state: State<MemEngine>,
    /// The same history in several ranges. If there are some, the hub never sees `state`.
    split: Option<Split>,
    index: u64,
    hub: Hub,
    now: Duration,
    /// The events of each revision, starting with 2.
    history: Vec<Vec<HistoryEvent>>,
    commits: Vec<Arc<Commit>>,
    live: BTreeMap<Vec<u8>, Record>,
    clients: Vec<Client>,
    memory: Rc<Scarce>,
    coverage: Coverage,
}

/// Memory that is sometimes used up.
#[derive(Default)]
struct Scarce(Cell<bool>);

impl Memory for Scarce {
    fn reserve(&self, _: usize) -> bool {
        !self.0.get()
    }
}

/// Counts the events of a run.
#[derive(Default)]
pub(super) struct Coverage {
    counts: BTreeMap<&'static str, usize>,
    pub(super) trace: Vec<Bytes>,
}

impl Coverage {
    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    pub(super) fn add(&mut self, other: &Self) {
        for (what, times) in &other.counts {
            *self.counts.entry(what).or_default() += times;
        }
    }

    pub(super) fn check(&self, special: &[&str]) {
        let common = [
            "created",
            "rejected because of its start",
            "rejected because of its range",
            "rejected because of its ID",
            "compacted",
            "canceled",
            "progress of a stream",
            "progress of a watch",
            "events",
            "fragment",
            "last fragment",
            "stream full",
            "waited for memory",
            "read in fragments",
            "resumed",
        ];
        for &what in common.iter().chain(special) {
            let times = self.counts.get(what).copied().unwrap_or(0);
            assert!(times >= 50, "{what} occurred only {times} times: {:?}", self.counts);
        }
    }
}

impl Simulation {
    pub(super) fn new(seed: u64) -> Self {
        let state = State::open(Arc::new(MemEngine::new())).expect("an empty engine opens");
        // With these, steps end within revisions, and responses exceed the buffer of a stream.
        let tiny =
            Limits { stream_bytes_max: 200, window_bytes_max: 100, step_work_max: 4, ..LIMITS };
        let limits = if seed % 3 == 2 { tiny } else { LIMITS };
        let config = WatchConfig { cluster_id: 1, member_id: 2, limits, seed };
        Self {
            random: mix(seed),
            hub: Hub::new(config, state.revision(), 3),
            state,
            split: None,
            index: 0,
            now: Duration::ZERO,
            history: Vec::new(),
            commits: Vec::new(),
            live: BTreeMap::new(),
            clients: Vec::new(),
            memory: Rc::default(),
            coverage: Coverage::default(),
        }
    }

    pub(super) fn split(seed: u64) -> Self {
        let mut simulation = Self { split: Some(Split::new(["ac", "b", "cb"])), ..Self::new(seed) };
        simulation.hub.config.limits.window_bytes_max *= if seed.is_multiple_of(3) { 3 } else { 1 };
        simulation
    }

    /// Lets the hub of a split keyspace work, and answers its queries in any order. Ranges fail and come back.
    fn exchange(&mut self) {
        let Some(mut split) = self.split.take() else { return };
        match self.below(100) {
            0 => _ = split.down.insert(self.below(4)),
            1..=8 => split.down.clear(),
            9..=12 => split.handle_compaction(self.below(4)),
            13 => {
                split = split.with_boundaries(
                    [["ab", "bb", "c"], ["ac", "b", "cb"]][usize::from(self.below(2) == 0)],
                )
            }
            14..=40 => self.hub.tick(self.now),
            _ => {}
        }
        for _ in 0..self.below(12) {
            split.step(&mut self.hub, self.now);
            let number = usize::try_from(self.below(split.queries.len() as u64 + 1)).expect("few");
            if let Some((.., query)) = split.queries.get(number) {
                self.coverage.count(if query.from.offset > 0 {
                    "page within a revision"
                } else {
                    "page"
                });
                split.answer(&mut self.hub, self.now, number);
            }
        }
        if self.hub.parked() > 0 {
            self.coverage.count("parked");
        }
        self.split = Some(split);
    }

    /// Lets all ranges answer. Returns whether there was anything to do.
    fn exchange_without_faults(&mut self) -> bool {
        let Some(split) = &mut self.split else { return false };
        split.down.clear();
        let is_busy = split.step(&mut self.hub, self.now) || !split.queries.is_empty();
        while !split.queries.is_empty() {
            split.answer(&mut self.hub, self.now, 0);
        }
        let retry = self.hub.ranges.as_ref().and_then(|ranges| ranges.next_deadline());
        if let Some(at) = retry.filter(|_| !is_busy) {
            self.now = self.now.max(at);
            self.hub.tick(self.now);
        }
        is_busy || retry.is_some()
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random = mix(self.random);
        self.random % limit
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub(super) fn run(mut self, steps: usize) -> Coverage {
        for _ in 0..steps {
            self.step();
            let limit = LIMITS.stream_bytes_max + 4 * LIMITS.window_bytes_max + 2000;
            for (_, stream) in self.hub.streams.iter() {
                assert!(stream.bytes() < limit, "a stream holds {} bytes", stream.bytes());
            }
        }
        self.deliver_everything();
        self.coverage
    }

    fn step(&mut self) {
        self.now += Duration::from_millis(self.random % 500);
        let is_scarce = self.chance(5);
        self.memory.0.set(is_scarce);
        if let Some(split) = &self.split {
            self.hub.observe(&split.sequencer.view()).expect("memory does not fail");
        }
        match self.below(100) {
            0..=29 => self.commit(),
            30..=54 if self.split.is_some() => self.exchange(),
            30..=54 => self.publish(),
            55..=63 => self.catch_up(),
            64..=79 => self.read(),
            80..=87 => self.create(),
            88..=89 => self.cancel(),
            90..=92 => self.request_progress(),
            93 => self.hub.tick(self.now),
            94..=95 => self.compact(),
            96 => self.maintain(),
            97 => self.open(),
            98 if self.chance(30) => self.close(),
            _ => {}
        }
    }

    fn key(&mut self) -> Vec<u8> {
        let length = self.below(2) + 1;
        (0..length).map(|_| b'a' + u8::try_from(self.below(4)).expect("small")).collect()
    }

    fn commit(&mut self) {
        let revision = self.state.revision().next();
        let mut changes: BTreeMap<Vec<u8>, Change> = BTreeMap::new();
        let mut events = Vec::new();
        for _ in 0..[1, 1, 1, 2, 5][usize::try_from(self.below(5)).expect("small")] {
            let key = self.key();
            if changes.contains_key(&key) {
                continue;
            }
            let before = self.live.get(&key).cloned();
            let record = if before.is_some() && self.chance(30) {
                self.live.remove(&key);
                None
            } else {
                let value = vec![b'v'; usize::try_from(self.below(60)).expect("small")];
                let created = before.as_ref().map_or(revision, |record| record.create_revision);
                let version = before.as_ref().map_or(1, |record| record.version + 1);
                let record = Record::new(&key, created, revision, version, &value, None);
                self.live.insert(key.clone(), record.clone());
                Some(record)
            };
            events.push(history_event(&key, revision, record.as_ref(), before.as_ref()));
            changes.insert(key.clone(), Change { key: key.into(), record, position: 0 });
        }
        // In the order of the operations, not of the keys.
        let key_of =
            |at: &HistoryEvent| at.event.kv.as_ref().expect("the event has a key").key.to_vec();
        let changes = events.iter().map(|at| changes[&key_of(at)].clone()).collect();
        let commit = Arc::new(Commit::new(revision, changes));
        self.apply(Batch { commit: Some(Arc::clone(&commit)), ..Batch::default() });
        self.history.push(events);
        self.commits.push(commit);
    }

    fn apply(&mut self, batch: Batch) {
        match (&mut self.split, &batch.commit) {
            (Some(split), Some(commit)) => split.commit(commit),
            (Some(split), None) => {
                split.apply(None, Batch { compact: batch.compact, ..Batch::default() })
            }
            (None, _) => {}
        }
        self.index += 1;
        self.state.apply(Batch { index: self.index, term: 1, ..batch });
    }

    fn commit_at(&self, revision: i64) -> Option<Arc<Commit>> {
        self.commits.get(usize::try_from(revision - 2).ok()?).cloned()
    }

    fn publish(&mut self) {
        let mut next = self.hub.revision().0 + 1;
        if self.chance(3) {
            next += 2;
        } else if self.chance(5) {
            // This commit was published before, so the hub ignores it.
            next -= 1;
        }
        let Some(commit) = self.commit_at(next) else { return };
        if next > self.hub.revision().0 + 1 {
            self.coverage.count("jump");
        }
        let behind = self.hub.counts().behind;
        self.hub.publish(&commit, &self.state.view()).expect("memory does not fail");
        if self.hub.counts().behind > behind {
            self.coverage.count("fell behind");
        }
    }

    fn catch_up(&mut self) {
        self.exchange();
        let commits = usize::try_from(self.below(12)).expect("small");
        for _ in 0..if self.hub.limits().step_work_max < 100 { 10 } else { 1 } {
            self.hub.catch_up(&self.state.view(), commits).expect("memory does not fail");
        }
        if self.hub.streams.iter().any(|(_, stream)| stream.unfinished.is_some()) {
            self.coverage.count("read in fragments");
        }
    }

    fn read(&mut self) {
        let Some(client) = self.pick() else { return };
        for _ in 0..self.below(8) {
            self.take(client);
        }
    }

    fn pick(&mut self) -> Option<usize> {
        let count = u64::try_from(self.clients.len()).expect("few");
        // The first client reads more rarely than the others.
        (count > 0)
            .then(|| self.below(count) * (self.below(4) + 1).min(count) % count)
            .map(|at| usize::try_from(at).expect("few"))
    }

    fn take(&mut self, client: usize) -> bool {
        let compacted = self.state.compacted().0;
        let client = &mut self.clients[client];
        if self.hub.usage(client.stream).wanted_bytes.is_some() {
            self.coverage.count("waited for memory");
            self.hub.resume(client.stream);
        }
        let Some(message) = self.hub.take(client.stream) else { return false };
        let bytes = message.to_bytes();
        assert_eq!(bytes.len(), message.encoded_len());
        let (head, events) = message.into_parts();
        assert_eq!([head, events].concat(), bytes);
        let history =
            History { events: &self.history, compacted, fragment_bytes: LIMITS.fragment_bytes };
        let kind = client.receive(&bytes, &history);
        self.coverage.count(kind);
        self.coverage.trace.push(bytes);
        true
    }

    fn create(&mut self) {
        let Some(client) = self.pick() else { return };
        let requested = self.watch_options(client);
        let filters = [(requested.puts, 0), (requested.deletions, 1)];
        let request = WatchCreateRequest {
            key: requested.key.clone().into(),
            range_end: match &requested.end {
                None => Bytes::new(),
                Some(end) if end.is_empty() => Bytes::from_static(&[0]),
                Some(end) => end.clone().into(),
            },
            start_revision: requested.start,
            progress_notify: requested.notify,
            filters: filters.iter().filter(|(wanted, _)| !wanted).map(|(_, kind)| *kind).collect(),
            prev_kv: requested.previous,
            watch_id: requested.id,
            fragment: requested.fragment,
        };
        let client = &mut self.clients[client];
        match self.hub.create(client.stream, &request) {
            Ok(()) => client.requested.push_back(requested),
            Err(RequestError::Full) => self.coverage.count("stream full"),
            Err(error) => panic!("{error}"),
        }
    }

    fn watch_options(&mut self, client: usize) -> WatchOptions {
        let revision = self.state.revision().0;
        let start = match self.below(10) {
            0..=3 => 0,
            4..=6 => i64::try_from(self.below(revision.unsigned_abs() + 1)).expect("small"),
            7 => revision + i64::try_from(self.below(6)).expect("small"),
            8 => match self.clients[client].resume.pop() {
                Some(start) => {
                    self.coverage.count("resumed");
                    start
                }
                None => 1,
            },
            _ if self.chance(30) => -1,
            _ => self.state.compacted().0,
        };
        let key = self.key();
        let end = match self.below(6) {
            0 | 1 => Some(Vec::new()),
            2 => Some(self.key()),
            3 => Some([&key[..], b"zz"].concat()),
            _ => None,
        };
        WatchOptions {
            key,
            end,
            start,
            puts: !self.chance(15),
            deletions: !self.chance(15),
            previous: self.chance(50),
            fragment: self.chance(40),
            notify: self.chance(40),
            id: match self.below(30) {
                // Not -1, which has another meaning in responses.
                at @ 0..=8 => {
                    [-2, 1, 2, 3, 4, 5, 6, 7, i64::MAX][usize::try_from(at).expect("small")]
                }
                _ => 0,
            },
        }
    }

    fn cancel(&mut self) {
        let Some(client) = self.pick() else { return };
        let id = i64::try_from(self.below(6)).expect("small") - 1;
        let client = &mut self.clients[client];
        if self.hub.cancel(client.stream, id).is_ok() {
            client.canceling.insert(id);
        }
    }

    fn request_progress(&mut self) {
        let Some(client) = self.pick() else { return };
        let _ignored = self.hub.progress(self.clients[client].stream);
    }

    fn compact(&mut self) {
        let (from, to) = (self.state.compacted().0, self.state.revision().0);
        let reach = i64::try_from(self.below(12)).expect("small");
        let compact = Some(Revision((from + reach).min(to)));
        self.apply(Batch { compact, ..Batch::default() });
    }

    fn maintain(&mut self) {
        let ranges = self.split.iter_mut().flat_map(|split| split.data.values_mut());
        for state in ranges.chain([&mut self.state]) {
            if let Some(job) = state.freeze() {
                let done = job.run().expect("memory does not fail");
                drop(state.finish(done));
            }
            if let Some(job) = state.collect() {
                let done = job.run().expect("memory does not fail");
                drop(state.finish(done));
            }
        }
    }

    fn open(&mut self) {
        if self.clients.len() < 5 {
            let stream = self.hub.open_with(self.now, Some(Rc::<Scarce>::clone(&self.memory)));
            self.clients.push(Client::new(stream));
        }
    }

    fn close(&mut self) {
        if let Some(at) = self.pick() {
            let client = self.clients.remove(at);
            self.hub.close(client.stream);
            assert_eq!(self.hub.take(client.stream), None);
            let result = self.hub.progress(client.stream);
            assert_eq!(result, Err(RequestError::UnknownStream));
        }
    }

    /// Publishes and delivers all events. Then every watch must have received everything.
    fn deliver_everything(&mut self) {
        self.memory.0.set(false);
        while self.split.is_none()
            && let Some(commit) = self.commit_at(self.hub.revision().0 + 1)
        {
            self.hub.publish(&commit, &self.state.view()).expect("memory does not fail");
        }
        for _ in 0..1_000_000 {
            let read = self.hub.catch_up(&self.state.view(), 3).expect("memory does not fail");
            let read = read + usize::from(self.exchange_without_faults());
            let took = (0..self.clients.len()).filter(|client| self.take(*client)).count();
            if read + took == 0 && !self.hub.is_behind() {
                break;
            }
        }
        assert!(
            !self.hub.is_behind() && self.hub.counts().behind == 0,
            "some watchers are still behind"
        );
        let revision = self.hub.revision().0;
        assert_eq!(revision, self.state.revision().0);
        for at in 0..self.clients.len() {
            let stream = self.clients[at].stream;
            assert!(!self.clients[at].is_waiting(), "a request has no response");
            self.hub.progress(stream).expect("the stream has free space");
            let client = &self.clients[at];
            let sent = !client.watch_ids().is_empty() && client.all_started(revision);
            assert_eq!(self.take(at), sent, "progress is sent if all watchers are synced");
            self.hub.close(stream);
        }
        let counts = self.hub.counts();
        assert_eq!((counts.streams, counts.watchers, counts.topics), (0, 0, 0), "leaked");
        assert_eq!(self.hub.next_deadline(), None);
    }
}

fn history_event(
    key: &[u8],
    revision: Revision,
    record: Option<&Record>,
    before: Option<&Record>,
) -> HistoryEvent {
    let decode = |record: &Record| {
        KeyValue::decode(record.encoded.clone()).expect("a stored version is valid")
    };
    let kv = match record {
        Some(record) => decode(record),
        None => KeyValue {
            key: Bytes::copy_from_slice(key),
            mod_revision: revision.0,
            ..KeyValue::default()
        },
    };
    let event = Event { r#type: i32::from(record.is_none()), kv: Some(kv), prev_kv: None };
    HistoryEvent { revision: revision.0, event, previous: before.map(decode) }
}
