//! A client with one stream. It checks every message against the complete history.
//!
//! All checks follow from one rule. When a message with revision `r` arrives, the client has received exactly the
//! events that its watch requested, from its start up to `r`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use prost::Message as _;
use proto::etcdserverpb::WatchResponse;
use proto::mvccpb::Event;

use super::super::StreamId;

/// An event, and the previous version of its key.
#[derive(Clone, Debug)]
pub(super) struct HistoryEvent {
    pub(super) revision: i64,
    pub(super) event: Event,
    pub(super) previous: Option<proto::mvccpb::KeyValue>,
}

/// The options of a requested watch.
#[derive(Clone, Debug)]
pub(super) struct WatchOptions {
    pub(super) key: Vec<u8>,
    /// `None` means one key; an empty end means all keys from `key` on.
    pub(super) end: Option<Vec<u8>>,
    pub(super) start: i64,
    pub(super) puts: bool,
    pub(super) deletions: bool,
    pub(super) previous: bool,
    pub(super) fragment: bool,
    pub(super) notify: bool,
    pub(super) id: i64,
}

impl WatchOptions {
    fn matches(&self, past: &HistoryEvent) -> bool {
        let key = past.event.kv.as_ref().expect("events have keys").key.to_vec();
        let within = match &self.end {
            None => key == self.key,
            Some(end) => self.key <= key && (end.is_empty() || key < *end),
        };
        within && if past.event.r#type == 0 { self.puts } else { self.deletions }
    }

    fn is_empty_range(&self) -> bool {
        self.end.as_ref().is_some_and(|end| !end.is_empty() && *end <= self.key)
    }
}

struct Watch {
    options: WatchOptions,
    /// The client has received all events up to this revision.
    received: i64,
    /// The events of an incomplete fragmented message.
    parts: Vec<Event>,
}

pub(super) struct Client {
    pub(super) stream: StreamId,
    pub(super) requested: VecDeque<WatchOptions>,
    watches: BTreeMap<i64, Watch>,
    /// The IDs of watches that the client has cancelled.
    pub(super) canceling: BTreeSet<i64>,
    /// The revisions at which cancelled watches can be resumed.
    pub(super) resume: Vec<i64>,
}

/// The history that the client compares with.
pub(super) struct History<'a> {
    pub(super) events: &'a [Vec<HistoryEvent>],
    pub(super) compacted: i64,
    pub(super) fragment_bytes: usize,
}

impl History<'_> {
    fn of(&self, requested: &WatchOptions, revisions: RangeInclusive<i64>) -> Vec<&HistoryEvent> {
        let all = self.events.iter().flatten();
        all.filter(|at| revisions.contains(&at.revision) && requested.matches(at)).collect()
    }
}

impl Client {
    pub(super) fn new(stream: StreamId) -> Self {
        Self {
            stream,
            requested: VecDeque::new(),
            watches: BTreeMap::new(),
            canceling: BTreeSet::new(),
            resume: Vec::new(),
        }
    }

    pub(super) fn watch_ids(&self) -> Vec<i64> {
        self.watches.keys().copied().collect()
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.requested.is_empty()
    }

    /// Whether every watch starts at or below `revision`.
    pub(super) fn all_started(&self, revision: i64) -> bool {
        self.watches.values().all(|watch| watch.options.start <= revision)
    }

    /// Checks a message, and returns its kind for the statistics.
    pub(super) fn receive(&mut self, bytes: &[u8], history: &History<'_>) -> &'static str {
        let message = WatchResponse::decode(bytes).expect("a message is a WatchResponse");
        let header = message.header.expect("every message has a header");
        assert_eq!((header.cluster_id, header.member_id, header.raft_term), (1, 2, 3));
        let unfinished = self.watches.iter().find(|(_, watch)| !watch.parts.is_empty());
        assert!(
            unfinished.is_none_or(|(id, _)| *id == message.watch_id && !message.created),
            "another message between two fragments"
        );
        match (message.created, message.canceled) {
            (true, true) => self.rejected(&message),
            (true, false) => self.created(&message, header.revision, history),
            (false, true) => self.canceled(&message, header.revision, history),
            (false, false) if message.events.is_empty() => {
                self.progressed(message.watch_id, header.revision, history)
            }
            (false, false) => self.received(message, header.revision, bytes.len(), history),
        }
    }

    fn rejected(&mut self, message: &WatchResponse) -> &'static str {
        let requested = self.requested.pop_front().expect("the client has requested a watch");
        assert_eq!((message.watch_id, message.compact_revision), (-1, 0));
        match message.cancel_reason.as_str() {
            "etcdserver: mvcc: required revision has been compacted" => {
                assert!(requested.start < 0, "{requested:?}");
                "rejected because of its start"
            }
            "mvcc: watcher range is empty" => {
                assert!(requested.start >= 0 && requested.is_empty_range(), "{requested:?}");
                "rejected because of its range"
            }
            "mvcc: duplicate watch ID provided on the WatchStream" => {
                assert!(requested.start >= 0 && !requested.is_empty_range(), "{requested:?}");
                assert_ne!(requested.id, 0, "the server assigns a free ID");
                "rejected because of its ID"
            }
            other => panic!("{other}"),
        }
    }

    fn created(
        &mut self,
        message: &WatchResponse,
        revision: i64,
        history: &History<'_>,
    ) -> &'static str {
        let requested = self.requested.pop_front().expect("the client has requested a watch");
        assert!(requested.start >= 0 && !requested.is_empty_range(), "{requested:?}");
        assert!(requested.id == 0 || requested.id == message.watch_id);
        let received = if requested.start == 0 { revision } else { requested.start - 1 };
        let missed = history.of(&requested, received + 1..=revision);
        assert!(missed.is_empty(), "the header of a new watch is newer than {missed:?}");
        let watch = Watch { options: requested, received, parts: Vec::new() };
        let before = self.watches.insert(message.watch_id, watch);
        assert!(before.is_none(), "two watches with the id {}", message.watch_id);
        "created"
    }

    fn canceled(
        &mut self,
        message: &WatchResponse,
        revision: i64,
        history: &History<'_>,
    ) -> &'static str {
        let watch = self.watches.remove(&message.watch_id).expect("a cancelled watch existed");
        if message.compact_revision > 0 {
            assert!(watch.received + 1 < message.compact_revision, "its next revision exists");
            assert!(message.compact_revision <= history.compacted);
            assert_eq!(revision, 0);
            return "compacted";
        }
        assert!(watch.parts.is_empty(), "cancelled between two fragments");
        assert!(
            self.canceling.remove(&message.watch_id),
            "the client has not cancelled this watch"
        );
        let missed = history.of(&watch.options, watch.received + 1..=revision);
        assert!(missed.is_empty(), "the header of a cancelled watch is newer than {missed:?}");
        self.resume.push(watch.received.max(revision) + 1);
        "canceled"
    }

    fn progressed(&mut self, id: i64, revision: i64, history: &History<'_>) -> &'static str {
        let whole = id == -1;
        let ids = if whole { self.watch_ids() } else { vec![id] };
        assert!(!ids.is_empty(), "progress without a watch");
        for id in ids {
            let watch = self.watches.get_mut(&id).expect("progress of an existing watch");
            assert!(watch.parts.is_empty(), "progress between two fragments");
            assert!(whole || watch.options.notify, "progress was not requested");
            assert!(watch.options.start <= revision, "progress before the start of the watch");
            assert!(watch.received <= revision, "the revision has decreased");
            let missed = history.of(&watch.options, watch.received + 1..=revision);
            assert!(missed.is_empty(), "progress beyond {missed:?}");
            watch.received = revision;
        }
        if whole { "progress of a stream" } else { "progress of a watch" }
    }

    fn received(
        &mut self,
        message: WatchResponse,
        revision: i64,
        bytes: usize,
        history: &History<'_>,
    ) -> &'static str {
        let watch = self.watches.get_mut(&message.watch_id).expect("events of an existing watch");
        assert!(revision > watch.received, "events were sent twice");
        let fragmented = message.fragment || !watch.parts.is_empty();
        assert!(watch.options.fragment || !fragmented, "the client has not allowed fragments");
        if watch.options.fragment && message.events.len() > 1 {
            assert!(bytes < history.fragment_bytes, "a fragment of {bytes} bytes");
        }
        watch.parts.extend(message.events);
        if message.fragment {
            return "fragment";
        }
        let events = std::mem::take(&mut watch.parts);
        let expected = history.of(&watch.options, watch.received + 1..=revision);
        let revisions = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
        let got: Vec<_> = events.iter().map(revisions).collect();
        let wanted: Vec<_> = expected.iter().map(|at| revisions(&at.event)).collect();
        assert_eq!(got, wanted, "after {} up to {revision}: {:?}", watch.received, watch.options);
        for (event, past) in events.iter().zip(expected) {
            assert_eq!((event.r#type, &event.kv), (past.event.r#type, &past.event.kv));
            let known = past.previous.as_ref().filter(|_| watch.options.previous);
            match &event.prev_kv {
                Some(previous) => assert_eq!(Some(previous), known, "wrong previous version"),
                None => {
                    let gone = past.revision - 1 < history.compacted;
                    assert!(known.is_none() || gone, "missing previous version");
                }
            }
        }
        watch.received = revision;
        if fragmented { "last fragment" } else { "events" }
    }
}
