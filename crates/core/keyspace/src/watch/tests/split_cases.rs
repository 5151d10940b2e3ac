//! Single cases of watches in a split keyspace.

use std::time::Duration;

use bytes::Bytes;
use mvcc::{Batch, Change, Commit, DeletedSpan, KeySpan, Record, Revision, SpanDeletions};
use prost::Message as _;
use proto::etcdserverpb::{WatchCreateRequest, WatchResponse};

use super::super::{Hub, Limits, StreamId, WatchConfig};
use super::split::Split;
use crate::split::{EventPage, Totals, rows};

struct Case {
    split: Split,
    hub: Hub,
    now: Duration,
    /// The range and the size of each page.
    pages: Vec<(u64, usize)>,
}

impl Case {
    /// The keys a, m and z are in the ranges 0, 1 and 2.
    fn new() -> Self {
        Self::of(Split::new(["g", "t"]), Limits::default())
    }

    fn of(split: Split, limits: Limits) -> Self {
        let config = WatchConfig { cluster_id: 1, member_id: 2, limits, seed: 5 };
        Self {
            split,
            hub: Hub::new(config, Revision::FIRST, 3),
            now: Duration::ZERO,
            pages: Vec::new(),
        }
    }

    fn put(&mut self, keys: &[impl AsRef<[u8]>]) {
        self.put_values(keys, b"v");
    }

    fn put_values(&mut self, keys: &[impl AsRef<[u8]>], value: &[u8]) {
        let revision = self.split.sequencer.revision().next();
        let change = |key: &[u8]| {
            let view = self.split.data[&self.split.layout.locate(key).id].view();
            let old = view.get(key, view.revision()).expect("memory does not fail");
            let (created, version) =
                old.map_or((revision, 1), |old| (old.create_revision, old.version + 1));
            let record = Some(Record::new(key, created, revision, version, value, None));
            Change { key: Bytes::copy_from_slice(key), record, position: 0 }
        };
        let changes = keys.iter().map(|key| change(key.as_ref())).collect();
        self.split.commit(&Commit::new(revision, changes));
    }

    fn compact_sequencer(&mut self) {
        let compact = Some(self.split.sequencer.revision());
        self.split.apply(None, Batch { compact, ..Batch::default() });
    }

    /// Watches one key, or all keys for an empty one. Returns the stream and the revision of its first header.
    fn watch(&mut self, key: &'static str, start_revision: i64) -> (StreamId, i64) {
        let request = WatchCreateRequest {
            key: key.into(),
            range_end: if key.is_empty() { "\0" } else { "" }.into(),
            start_revision,
            prev_kv: true,
            fragment: true,
            ..WatchCreateRequest::default()
        };
        let stream = self.hub.open(self.now);
        self.hub.observe(&self.split.sequencer.view()).expect("memory does not fail");
        self.hub.create(stream, &request).expect("the stream is empty");
        (stream, self.hub.take(stream).expect("the watch is created").header.revision)
    }

    fn request_progress(&mut self, stream: StreamId) {
        self.hub.observe(&self.split.sequencer.view()).expect("memory does not fail");
        self.hub.progress(stream).expect("the stream has space");
    }

    fn work(&mut self) {
        while self.split.step(&mut self.hub, self.now) {}
    }

    /// Answers all queries, except those of the `silent` range.
    fn settle(&mut self, silent: Option<u64>) {
        self.work();
        while let Some(at) = self.split.queries.iter().position(|one| Some(one.1) != silent) {
            let range = self.split.queries[at].1;
            self.pages.push((range, self.split.answer(&mut self.hub, self.now, at)));
            self.work();
        }
    }

    fn wait(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
        if self.hub.next_deadline().is_some_and(|at| at <= self.now) {
            self.hub.tick(self.now);
        }
        self.work();
    }

    /// The next messages of a stream. `a3<2` is an event of the key a at revision 3, with the previous version from revision 2.
    fn told(&mut self, stream: StreamId) -> Vec<String> {
        let mut words = Vec::new();
        while let Some(message) = self.hub.take(stream) {
            let response = WatchResponse::decode(message.to_bytes()).expect("a valid message");
            if response.canceled {
                words.push(format!("compacted {}", response.compact_revision));
            } else if response.events.is_empty() {
                words.push(format!("progress {}", message.header.revision));
            }
            words.extend(response.events.into_iter().map(|event| {
                let kv = event.kv.expect("an event has a key");
                let previous = event.prev_kv.map(|old| format!("<{}", old.mod_revision));
                format!(
                    "{}{}{}",
                    kv.key.escape_ascii(),
                    kv.mod_revision,
                    previous.unwrap_or_default()
                )
            }));
        }
        words
    }
}

#[test]
fn progress_over_a_thousand_idle_ranges_sends_no_query() {
    let keys: Vec<_> = (0..1000).map(|number| format!("k{number:03}")).collect();
    let mut case = Case::of(Split::new(keys[1..].to_vec()), Limits::default());
    case.put(&keys);
    let (stream, _) = case.watch("", 0);
    case.request_progress(stream);
    case.settle(None);
    assert_eq!(case.told(stream), ["progress 2"]);
    assert_eq!(case.pages, []);

    case.put(&["k500"]);
    case.request_progress(stream);
    case.settle(None);
    assert_eq!(case.told(stream), ["k5003<2", "progress 3"]);
    assert!(matches!(case.pages[..], [(500, _)]), "{:?}", case.pages);
}

#[test]
fn ranges_without_watchers_are_not_asked() {
    let mut case = Case::new();
    let (stream, _) = case.watch("a", 0);
    case.put(&["m", "z"]);
    case.request_progress(stream);
    case.settle(None);
    assert_eq!(case.told(stream), ["progress 2"]);
    assert_eq!(case.pages, []);
}

#[test]
fn a_new_watch_begins_after_the_sequencer_while_the_hub_lags() {
    let mut case = Case::new();
    let (old, _) = case.watch("", 0);
    case.put(&["z", "a", "m"]);
    case.work();
    let (new, header) = case.watch("", 0);
    case.request_progress(new);
    case.settle(None);
    assert_eq!(header, 2);
    assert_eq!(case.told(old), ["z2", "a2", "m2"]);
    assert_eq!(case.told(new), ["progress 2"]);
}

/// No event after a serializable list is lost.
#[test]
fn list_then_watch_on_lagging_replica() {
    let mut case = Case::new();
    case.put(&["a", "z"]);
    let (listed, lagging) = (case.split.sequencer.revision(), case.split.data[&2].view());
    case.put(&["z"]);
    case.put(&["a"]);
    let (stream, header) = case.watch("", listed.0 + 1);
    case.request_progress(stream);
    case.settle(Some(2));
    let (id, _, query) = case.split.queries.remove(0);
    case.hub.answer(case.now, id, query.answer(&lagging).ok());
    case.settle(None);
    assert_eq!((header, case.told(stream)), (listed.0, vec![]));
    case.wait(100);
    case.settle(None);
    assert_eq!(case.told(stream), ["z3<2", "a4<2", "progress 4"]);
}

/// The hub sees none of the sequencer's states in between, and the last one has no decisions.
#[test]
fn watch_resumes_after_sequencer_snapshot() {
    let mut case = Case::new();
    let (stream, _) = case.watch("", 0);
    case.put(&["m"]);
    case.work();
    for keys in [&["z"][..], &["a"], &["z", "m"], &["a"]] {
        case.put(keys);
    }
    case.hub.jump(case.split.sequencer.revision());
    case.settle(None);
    assert_eq!(case.told(stream), ["m2", "z3", "a4", "z5<3", "m5<2", "a6<4"]);
}

/// There is a new write before each answer, so the hub never reaches the sequencer.
fn request_progress_during_writes() {
    let mut case = Case::new();
    (0..5).for_each(|_| case.put(&["z"]));
    let (stream, _) = case.watch("", 2);
    case.request_progress(stream);
    for number in 0..30 {
        case.put(&["z"]);
        case.work();
        case.split.answer(&mut case.hub, case.now, 0);
        if number == 15 {
            case.request_progress(stream);
        }
    }
    let (mut sent, mut answers) = (1, Vec::new());
    for word in case.told(stream) {
        if word.starts_with(&format!("z{}", sent + 1)) {
            sent += 1;
        } else {
            assert_eq!(word, format!("progress {sent}"));
            answers.push(sent);
        }
    }
    assert!(
        matches!(answers[..], [first, second] if first >= 6 && second >= 22),
        "the progress notifications are {answers:?}"
    );
}

/// A progress notification arrives, and is never below an event that was sent.
#[test]
fn progress_under_constant_remote_writes() {
    request_progress_during_writes();
    request_progress_during_catch_up();
}

/// Each round is faster than the read of history.
pub(super) fn request_progress_during_catch_up() {
    let mut case = Case::new();
    case.put(&["z"]);
    let (stream, _) = case.watch("z", 2);
    case.request_progress(stream);
    for _ in 0..10 {
        case.work();
        case.put(&["y"]);
        case.work();
        // The later query overtakes the earlier one.
        for at in (0..case.split.queries.len()).rev() {
            case.split.answer(&mut case.hub, case.now, at);
            case.work();
        }
    }
    let told = case.told(stream);
    assert!(told.len() == 2 && told[1].starts_with("progress"), "no progress after {told:?}");
}

#[test]
fn a_silent_range_only_delays_its_own_watchers() {
    let mut case = Case::new();
    let [(near, _), (far, _), (all, _)] = ["a", "z", ""].map(|key| case.watch(key, 0));
    case.put(&["z", "a"]);
    case.settle(Some(2));
    case.wait(500);
    assert_eq!(case.told(near), ["a2"]);
    // Now neither new events nor history wait for the range.
    case.put(&["a", "z"]);
    let (late, _) = case.watch("a", 2);
    case.request_progress(all);
    case.settle(Some(2));
    assert_eq!(case.told(near), ["a3<2"]);
    assert_eq!(case.told(late), ["a2", "a3<2"]);
    assert_eq!((case.told(all), case.hub.parked(), case.split.queries.len()), (vec![], 2, 1));

    case.wait(2499);
    assert_eq!(case.hub.starved_streams(case.now), [].into());
    case.wait(1);
    assert_eq!(case.hub.starved_streams(case.now), [far, all].into());
    case.settle(None);
    assert_eq!(case.told(all), ["z2", "a2", "a3<2", "z3<2", "progress 3"]);
    assert_eq!(case.hub.starved_streams(case.now), [].into());
}

#[test]
fn a_range_that_always_answers_late_is_still_read() {
    let mut case = Case::new();
    let (stream, _) = case.watch("z", 0);
    case.put(&["z"]);
    case.work();
    for _ in 0..2 {
        case.wait(800);
        case.split.answer(&mut case.hub, case.now, 0);
        case.work();
    }
    assert_eq!(case.told(stream), ["z2"]);
}

#[test]
fn an_invalid_page_is_requested_again() {
    let mut case = Case::new();
    let (stream, _) = case.watch("z", 0);
    case.put(&["z"]);
    case.work();
    let page = EventPage { next: Revision(i64::MAX).into(), ..EventPage::default() };
    case.hub.answer(case.now, case.split.queries.remove(0).0, Some(page));
    case.wait(100);
    case.settle(None);
    assert_eq!(case.told(stream), ["z2"]);
}

#[test]
fn the_compaction_of_the_sequencer_only_affects_new_watches() {
    let mut case = Case::new();
    let (running, _) = case.watch("z", 0);
    (0..3).for_each(|_| case.put(&["z"]));
    case.compact_sequencer();
    let (too_old, _) = case.watch("z", 3);
    case.settle(None);
    let (oldest, _) = case.watch("z", 4);
    case.settle(None);
    assert_eq!(case.told(running), ["z2", "z3<2", "z4<3"]);
    assert_eq!(case.told(too_old), ["compacted 4"]);
    assert_eq!(case.told(oldest), ["z4"]);
}

#[test]
fn the_compaction_of_a_data_range_only_ends_its_own_watches() {
    let mut case = Case::new();
    let [(near, _), (far, _)] = ["a", "z"].map(|key| case.watch(key, 0));
    (0..2).for_each(|_| case.put(&["a", "z"]));
    case.compact_sequencer();
    case.split.handle_compaction(2);
    case.settle(None);
    assert_eq!(case.told(near), ["a2", "a3<2"]);
    assert_eq!(case.told(far), ["compacted 3"]);
}

#[test]
fn a_recovery_ends_running_watches() {
    let mut case = Case::new();
    let (stream, _) = case.watch("z", 0);
    case.split.set_row(rows::totals_row(&Totals { recoveries: 1, ..Totals::default() }));
    case.split.commit_parts(Revision(100), Vec::new());
    case.compact_sequencer();
    case.settle(None);
    assert_eq!(case.told(stream), ["compacted 100"]);
}

#[test]
fn a_huge_deletion_arrives_in_small_pages() {
    const BYTES: usize = 8 << 10;
    let limits = Limits {
        window_bytes_max: BYTES,
        stream_bytes_max: BYTES,
        fragment_bytes: BYTES / 2,
        ..Limits::default()
    };
    let mut case = Case::of(Split::new(["k1000"]), limits);
    let keys: Vec<_> = (0..2000).map(|number| format!("k{number:04}")).collect();
    case.put(&keys);
    let (stream, _) = case.watch("", 0);
    let spans = vec![DeletedSpan { place: 0, position: 0, span: KeySpan::all() }];
    let span_deletions =
        Some(Box::new(SpanDeletions { spans, keys: 1000, ..SpanDeletions::default() }));
    let part = Commit { revision: Revision(3), changes: Vec::new(), span_deletions };
    case.split.commit_parts(Revision(3), vec![(0, part.clone()), (1, part)]);
    let mut told = Vec::new();
    for _ in 0..100 {
        case.settle(None);
        assert!(case.hub.usage(stream).buffered_bytes < 2 * BYTES);
        told.extend(case.told(stream));
    }
    assert_eq!(told, keys.iter().map(|key| format!("{key}3<2")).collect::<Vec<_>>());
    assert!(case.pages.iter().all(|(_, bytes)| *bytes <= BYTES));
}

#[test]
fn large_values_of_many_ranges_are_fetched_one_at_a_time() {
    let keys: Vec<_> = (0..20).map(|number| format!("k{number:02}")).collect();
    let limits = Limits { window_bytes_max: 4000, ..Limits::default() };
    let mut case = Case::of(Split::new(keys[1..].to_vec()), limits);
    let (stream, _) = case.watch("", 0);
    keys.iter().for_each(|key| case.put_values(&[key], &[0; 5000]));
    case.settle(Some(0));
    assert!(case.pages.iter().map(|(_, bytes)| bytes).sum::<usize>() < 4000);
    case.settle(None);
    assert_eq!(case.told(stream).len(), keys.len());
}
