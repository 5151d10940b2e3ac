//! The hub: its data, the requests of clients, and the states of watchers.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use mvcc::Revision;
use proto::etcdserverpb::watch_create_request::FilterType;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest};
use random::mix;

use crate::error::Error;

use super::bookmarks::{Bookmarks, FOR_BOOKMARKS};
use super::catch_up::Current;
use super::encode::EventFilter;
use super::index::{Index, Keys};
use super::message::{Kind, Message, NO_WATCH};
use super::ranges::Ranges;
use super::slab::{Key, Slab};
use super::stream::{Memory, Stream, StreamId, Usage};
use super::{Limits, WatchConfig};

/// The text of etcd for a span that contains no keys.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
/// The text of etcd for an ID that another watch of the stream uses.
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
/// etcd has no such limit.
const TOO_MANY: &str = "etcdserver: too many watchers on one stream";

/// The memory of a watcher that has a topic of its own, without its keys.
const WATCHER_BYTES: usize = 768;

/// The number of watchers of one stream that [`Hub::lags`] examines.
const LAG_WATCHERS_MAX: usize = 128;

pub(super) type StreamKey = Key<Stream>;
pub(super) type WatcherKey = Key<Watcher>;
pub(super) type TopicKey = Key<Topic>;

/// Why the hub did not accept a request. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The stream is closed or has never existed.
    #[error("no such stream")]
    UnknownStream,
    /// The buffer of the stream is full. Do not read further requests from the client until it has received some
    /// messages, then retry.
    #[error("the stream is full")]
    Full,
}

/// Statistics of a hub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of open streams.
    pub streams: usize,
    /// The number of watchers on all streams.
    pub watchers: usize,
    /// The number of watchers that are not synced.
    pub behind: usize,
    /// The number of topics: watchers with the same keys and filter share one.
    pub topics: usize,
}

/// A watch of a client.
pub(super) struct Watcher {
    pub(super) stream: StreamKey,
    pub(super) id: i64,
    pub(super) topic: TopicKey,
    pub(super) state: WatcherState,
    /// The requested start, or else the newest revision at its creation. It gets no progress notification below that.
    pub(super) start: Revision,
    /// In a split keyspace, the sequencer's compacted revision at its creation.
    pub(super) compacted: Revision,
    pub(super) fragment: bool,
    /// Its approximate memory.
    pub(super) bytes: usize,
    /// Whether to send a progress notification at the next deadline of the stream; `None` if the client did not request
    /// them.
    pub(super) progress_due: Option<bool>,
}

/// Which commits a watcher has received. See the module for the invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WatcherState {
    /// Receives commits when they are published, starting with `from`, which may be in the future. `slot` is its
    /// position in the list of its topic.
    Synced { slot: usize, from: Revision },
    /// Has received everything before `next`, and belongs to the cohort at `next`.
    Behind { next: Revision },
    /// Like `Behind`, but waits until its stream has free space.
    Stalled { next: Revision },
}

/// Watchers that receive the same events.
pub(super) struct Topic {
    pub(super) keys: Keys,
    pub(super) filter: EventFilter,
    pub(super) synced: Vec<WatcherKey>,
    /// The number of all watchers, including those that are behind.
    pub(super) watchers: usize,
}

/// The watch streams of one thread. See the [module](super).
pub struct Hub {
    pub(super) config: WatchConfig,
    pub(super) term: u64,
    pub(super) revision: Revision,
    pub(super) streams: Slab<Stream>,
    pub(super) watchers: Slab<Watcher>,
    pub(super) topics: Slab<Topic>,
    pub(super) index: Index<TopicKey>,
    /// Watchers that are behind, by the next revision that they need.
    pub(super) cohorts: BTreeMap<Revision, BTreeSet<WatcherKey>>,
    /// The next cohort to read is the first one at or after this revision.
    pub(super) cursor: Revision,
    pub(super) current: Option<Current>,
    /// The streams that have reserved memory for `current`.
    pub(super) promises: Vec<StreamKey>,
    /// A revision that is too large for some watcher. Windows end before it.
    pub(super) barrier: Option<Revision>,
    /// See [`Hub::take_work`].
    pub(super) work: usize,
    /// See [`Hub::take_fan_out`].
    pub(super) fan_out: usize,
    /// See [`Hub::take_overtaken`].
    pub(super) overtaken: u64,
    pub(super) deadlines: BTreeSet<(Duration, StreamKey)>,
    /// The number of watchers that are not synced.
    pub(super) behind: usize,
    /// `None` unless the keyspace is split.
    pub(super) ranges: Option<Box<Ranges>>,
    /// Whether the keyspace is known to have one range.
    pub(super) is_unsplit: bool,
    ready: VecDeque<StreamKey>,
    opened: u64,
}

impl Hub {
    /// Creates a hub without streams. `revision` is the revision before the first commit that will be published. `term`
    /// is part of all headers.
    #[must_use]
    pub fn new(config: WatchConfig, revision: Revision, term: u64) -> Self {
        Self {
            config,
            term,
            revision,
            streams: Slab::new(),
            watchers: Slab::new(),
            topics: Slab::new(),
            index: Index::new(config.seed),
            cohorts: BTreeMap::new(),
            cursor: Revision(0),
            current: None,
            promises: Vec::new(),
            barrier: None,
            work: 0,
            fan_out: 0,
            overtaken: 0,
            deadlines: BTreeSet::new(),
            behind: 0,
            ranges: None,
            is_unsplit: false,
            ready: VecDeque::new(),
            opened: 0,
        }
    }

    /// The revision of the last published commit.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The newest revision that a client of this node may know.
    pub(super) fn newest(&self) -> Revision {
        self.ranges.as_ref().map_or(self.revision, |ranges| ranges.revision)
    }

    /// The limits.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.config.limits
    }

    /// Changes the term in the headers of later messages.
    pub fn set_term(&mut self, term: u64) {
        self.term = term;
    }

    /// Changes the cluster id in the headers of later messages.
    pub fn set_cluster_id(&mut self, cluster_id: u64) {
        self.config.cluster_id = cluster_id;
    }

    /// Returns statistics.
    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            behind: self.behind,
            topics: self.topics.len(),
        }
    }

    /// The work since the last call, in the unit of [`Limits::step_work_max`].
    pub fn take_work(&mut self) -> usize {
        std::mem::take(&mut self.work)
    }

    /// The most watchers or topics for which the hub has repeated the work of one change since the last call, and at least 1.
    pub fn take_fan_out(&mut self) -> u32 {
        u32::try_from(std::mem::take(&mut self.fan_out)).unwrap_or(u32::MAX).max(1)
    }

    /// The number of watches that a compaction has cancelled since the last call. Those that were still at a requested start do not count.
    pub fn take_overtaken(&mut self) -> u64 {
        std::mem::take(&mut self.overtaken)
    }

    /// Opens a stream whose messages may use any amount of memory.
    pub fn open(&mut self, now: Duration) -> StreamId {
        self.open_with(now, None)
    }

    /// Opens a stream that reserves the memory for its messages.
    pub fn open_with(&mut self, now: Duration, memory: Option<Rc<dyn Memory>>) -> StreamId {
        self.opened += 1;
        let interval = self.config.limits.progress_interval;
        let jitter = (interval / 10).as_nanos().max(1);
        let jitter = u128::from(mix(self.config.seed ^ mix(self.opened))) % jitter;
        let jitter = Duration::from_nanos(u64::try_from(jitter).unwrap_or(0));
        let every = (interval + jitter).max(Duration::from_millis(1));
        let key = self.streams.insert(Stream::new(now, every, memory));
        self.deadlines.insert((now + every, key));
        key.into()
    }

    /// Closes a stream and removes its watchers, without a message. Does nothing if the stream does not exist.
    pub fn close(&mut self, stream: StreamId) {
        let key = StreamKey::from(stream);
        let Some(stream) = self.streams.get(key) else { return };
        let at = (stream.progress_at, key);
        let watchers: Vec<_> = stream.watchers.values().copied().collect();
        for watcher in watchers {
            self.remove(watcher);
        }
        if let Some(ranges) = &mut self.ranges {
            ranges.progress_requests.remove(&key);
        }
        self.deadlines.remove(&at);
        self.streams.remove(key);
    }

    /// The memory of a stream.
    #[must_use]
    pub fn usage(&self, stream: StreamId) -> Usage {
        self.streams.get(stream.into()).map(Stream::usage).unwrap_or_default()
    }

    /// The streams whose client has not taken all events, and by how many revisions each is behind. For a stream with very many
    /// watchers, the result may be too low.
    pub fn lags(&self) -> impl Iterator<Item = (StreamId, u64)> {
        self.deadlines.iter().filter_map(|&(_, key)| {
            let stream = &self.streams[key];
            let mut needed = stream.oldest_buffered();
            if stream.behind > 0 {
                let stalled = stream.stalled.iter().take(LAG_WATCHERS_MAX);
                for &watcher in stalled.chain(stream.watchers.values().take(LAG_WATCHERS_MAX)) {
                    if let WatcherState::Behind { next } | WatcherState::Stalled { next } =
                        self.watchers[watcher].state
                    {
                        needed = Some(needed.map_or(next, |other| other.min(next)));
                    }
                }
            }
            let lag = u64::try_from(self.newest().next().0 - needed?.0).ok()?;
            (lag > 0).then_some((key.into(), lag))
        })
    }

    /// Lets a stream receive events again, because it has the memory that it [wanted](Usage::wanted_bytes).
    pub fn resume(&mut self, stream: StreamId) {
        if let Some(found) = self.streams.get_mut(stream.into()) {
            found.wanted_bytes = None;
            self.wake_stalled(stream.into());
        }
    }

    /// Whether the stream accepts a request now.
    #[must_use]
    pub fn accepts(&self, stream: StreamId) -> bool {
        self.streams.get(stream.into()).is_some_and(|stream| !self.is_full(stream))
    }

    /// Processes a request of a client. If the client has no permission to read the keys, call [`Hub::refuse`] instead.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub fn request(&mut self, stream: StreamId, request: WatchRequest) -> Result<(), RequestError> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(stream, &request),
            Some(RequestUnion::CancelRequest(request)) => self.cancel(stream, request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.progress(stream),
            // A request of a newer version. etcd ignores it, too.
            None => self.writable(stream).map(|_| ()),
        }
    }

    /// Creates a watch, or sends a message that it is invalid.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub fn create(
        &mut self,
        stream: StreamId,
        request: &WatchCreateRequest,
    ) -> Result<(), RequestError> {
        let key = self.writable(stream)?;
        let (keys, id) = match self.validate(key, request) {
            Ok(valid) => valid,
            Err(reason) => return self.refuse(stream, reason),
        };
        let (start, next) = match request.start_revision {
            0 => (self.newest(), self.newest().next()),
            start => (Revision(start), Revision(start)),
        };
        let watcher = self.insert(key, request, (keys, id), (start, next));
        let revision = self.received_up_to(watcher);
        self.send(key, self.message(revision, id, Kind::Created, Bytes::new()));
        let compacted = self.watchers[watcher].compacted;
        if next < compacted {
            self.end_watch(watcher, Kind::Compacted { compacted });
        }
        Ok(())
    }

    /// Continues one of the [watches](Bookmarks::watches) of another hub, without a message. `next_id` is that of the bookmarks.
    /// Ignores a watch that cannot be from there.
    pub fn adopt(&mut self, stream: StreamId, next_id: i64, watch: Option<&WatchCreateRequest>) {
        let Some(found) = self.streams.get_mut(stream.into()) else { return };
        found.next_id = next_id.clamp(found.next_id, i64::MAX / 2);
        let is_valid = |watch: &&WatchCreateRequest| {
            watch.start_revision > 0 && !found.watchers.contains_key(&watch.watch_id)
        };
        if let Some(watch) = watch.filter(is_valid)
            && let Some(keys) = Keys::parse(&watch.key, &watch.range_end)
        {
            // The watch has begun, so it gets notifications as soon as this hub is as far as it was.
            let next = Revision(watch.start_revision);
            self.insert(stream.into(), watch, (keys, watch.watch_id), (next.previous(), next));
        }
    }

    /// The state of a stream from which all messages were taken. `None` if it is in the middle of a response.
    #[must_use]
    pub fn bookmarks(&self, stream: StreamId) -> Option<Bookmarks> {
        let awaits_progress = self
            .ranges
            .as_ref()
            .is_some_and(|all| all.progress_requests.contains_key(&stream.into()));
        let stream = self.streams.get(stream.into())?;
        let describe = |&key: &WatcherKey| {
            let watcher = &self.watchers[key];
            let Topic { keys, filter, .. } = &self.topics[watcher.topic];
            let (first, range_end) = match keys {
                Keys::One(key) => (key.clone(), Bytes::new()),
                Keys::Span(span) => {
                    (span.start.clone(), span.end.clone().unwrap_or(Bytes::from_static(&[0])))
                }
            };
            let next = match watcher.state {
                WatcherState::Synced { from, .. } => from.max(self.revision.next()),
                WatcherState::Behind { next } | WatcherState::Stalled { next } => next,
            };
            let filters =
                [(filter.puts, FilterType::Noput), (filter.deletions, FilterType::Nodelete)];
            WatchCreateRequest {
                key: first,
                range_end,
                start_revision: next.0,
                progress_notify: watcher.progress_due.is_some(),
                filters: filters.iter().filter(|one| !one.0).map(|one| one.1.into()).collect(),
                prev_kv: filter.previous,
                watch_id: watcher.id,
                fragment: watcher.fragment,
            }
        };
        let header = self.message(self.revision, NO_WATCH, Kind::Progress, Bytes::new()).header;
        let is_complete = stream.bytes() == 0 && stream.unfinished.is_none();
        is_complete.then(|| {
            let watches = stream.watchers.values().map(describe);
            let mut bookmarks = Bookmarks::new(header, stream.next_id, watches);
            let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
            bookmarks.sent(WatchRequest { request_union: awaits_progress.then_some(progress) });
            bookmarks
        })
    }

    /// Adds a watcher that was asked for at `start`, and needs the revision `next`.
    fn insert(
        &mut self,
        key: StreamKey,
        request: &WatchCreateRequest,
        (keys, id): (Keys, i64),
        (start, next): (Revision, Revision),
    ) -> WatcherKey {
        let left_out = |kind: FilterType| request.filters.contains(&kind.into());
        let filter = EventFilter {
            puts: !left_out(FilterType::Noput),
            deletions: !left_out(FilterType::Nodelete),
            previous: request.prev_kv,
        };
        let topic = self.topic(keys, filter);
        let bytes = WATCHER_BYTES + request.key.len() + request.range_end.len();
        // `schedule` replaces the state below.
        let watcher = self.watchers.insert(Watcher {
            stream: key,
            id,
            topic,
            state: WatcherState::Synced { slot: usize::MAX, from: Revision(0) },
            start,
            compacted: self.ranges.as_ref().map_or(Revision(0), |ranges| ranges.compacted),
            fragment: request.fragment,
            bytes,
            progress_due: request.progress_notify.then_some(true),
        });
        let stream = &mut self.streams[key];
        stream.watchers.insert(id, watcher);
        stream.watcher_bytes += bytes;
        if request.progress_notify {
            stream.notify.insert(watcher);
        }
        if start > self.revision {
            stream.future.insert((start, watcher));
        }
        self.schedule(watcher, next);
        watcher
    }

    /// Validates a request. The order of the checks is that of etcd.
    fn validate(
        &mut self,
        stream: StreamKey,
        request: &WatchCreateRequest,
    ) -> Result<(Keys, i64), Cow<'static, str>> {
        if request.start_revision < 0 {
            return Err(Error::Compacted.to_string().into());
        }
        let keys = Keys::parse(&request.key, &request.range_end).ok_or(EMPTY_RANGE)?;
        let stream = &mut self.streams[stream];
        if stream.watchers.len() >= self.config.limits.watchers_per_stream_max {
            return Err(TOO_MANY.into());
        }
        match request.watch_id {
            0 => Ok((keys, stream.free_id())),
            id if id == FOR_BOOKMARKS || stream.watchers.contains_key(&id) => {
                Err(DUPLICATE_ID.into())
            }
            id => Ok((keys, id)),
        }
    }

    /// Rejects a request for a watch, and sends the reason.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub fn refuse(
        &mut self,
        stream: StreamId,
        reason: impl Into<Cow<'static, str>>,
    ) -> Result<(), RequestError> {
        let stream = self.writable(stream)?;
        let kind = Kind::Refused { reason: reason.into() };
        self.send(stream, self.message(self.newest(), NO_WATCH, kind, Bytes::new()));
        Ok(())
    }

    /// Cancels a watch. Sends nothing if it does not exist.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub fn cancel(&mut self, stream: StreamId, watch_id: i64) -> Result<(), RequestError> {
        let key = self.writable(stream)?;
        if let Some(watcher) = self.streams[key].watchers.get(&watch_id).copied() {
            let revision = self.received_up_to(watcher);
            self.remove(watcher);
            self.send(key, self.message(revision, watch_id, Kind::Canceled, Bytes::new()));
        }
        Ok(())
    }

    /// Sends a progress notification for the whole stream. Sends nothing if the stream has no watchers, or if one of
    /// them is behind or has not started yet. In a split keyspace, the notification waits for watchers that are behind.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub fn progress(&mut self, stream: StreamId) -> Result<(), RequestError> {
        let key = self.writable(stream)?;
        if self.ranges.is_some() {
            self.request_progress(key);
        } else {
            self.send_progress(key, NO_WATCH);
        }
        Ok(())
    }

    /// Like `progress`, but for the [`Bookmarks`] of the node that forwards the stream. That node does not pass the notification on.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub fn progress_for_bookmarks(&mut self, stream: StreamId) -> Result<(), RequestError> {
        self.send_progress(self.writable(stream)?, FOR_BOOKMARKS);
        Ok(())
    }

    /// Returns whether the stream was ready for the notification.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn send_progress(&mut self, key: StreamKey, id: i64) -> bool {
        let revision = self.revision;
        // broken ReportsSequencerRevisionAsProgress: let revision = self.newest();
        let stream = &mut self.streams[key];
        while stream.future.first().is_some_and(|(start, _)| *start <= revision) {
            stream.future.pop_first();
        }
        // A bookmark never moves back, so a watch that has not begun keeps its own.
        let have_begun = stream.future.is_empty() || id == FOR_BOOKMARKS;
        let is_ready = stream.behind == 0 && have_begun && !stream.watchers.is_empty();
        if is_ready {
            self.send(key, self.message(revision, id, Kind::Progress, Bytes::new()));
        }
        is_ready
    }

    /// The time at which [`Hub::tick`] must be called next.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let ranges = self.ranges.as_ref().and_then(|ranges| ranges.next_deadline());
        self.deadlines.first().map(|(at, _)| *at).into_iter().chain(ranges).min()
    }

    /// Sends progress notifications to all watchers that have requested them and have received nothing else since the
    /// last deadline of their stream. Stops waiting for silent ranges, and retries failed [queries](Hub::next_query).
    pub fn tick(&mut self, now: Duration) {
        if let Some(ranges) = &mut self.ranges {
            ranges.tick(now);
        }
        while let Some((at, key)) = self.deadlines.first().copied()
            && at <= now
        {
            self.deadlines.pop_first();
            let stream = &mut self.streams[key];
            stream.progress_at = now + stream.progress_every;
            self.deadlines.insert((stream.progress_at, key));
            let notify: Vec<_> = stream.notify.iter().copied().collect();
            for watcher in notify {
                let full = self.is_full(&self.streams[key]);
                let watcher = &mut self.watchers[watcher];
                let was_due = watcher.progress_due.replace(true) == Some(true);
                let synced = matches!(watcher.state, WatcherState::Synced { .. });
                if was_due && synced && watcher.start <= self.revision && !full {
                    let id = watcher.id;
                    self.send(key, self.message(self.revision, id, Kind::Progress, Bytes::new()));
                }
            }
        }
    }

    /// The next stream that has new messages, or whose [`Usage`] has changed.
    pub fn next_ready(&mut self) -> Option<StreamId> {
        loop {
            let key = self.ready.pop_front()?;
            if let Some(stream) = self.streams.get_mut(key) {
                stream.announced = false;
                return Some(key.into());
            }
        }
    }

    /// Takes the next message of a stream; `None` if there is none, or if the stream is closed.
    pub fn take(&mut self, stream: StreamId) -> Option<Message> {
        let key = StreamKey::from(stream);
        let message = self.streams.get_mut(key)?.pop();
        self.wake_stalled(key);
        message
    }

    // The following functions are for the submodules of the hub.

    fn writable(&self, stream: StreamId) -> Result<StreamKey, RequestError> {
        let key = stream.into();
        match self.streams.get(key) {
            None => Err(RequestError::UnknownStream),
            Some(stream) if self.is_full(stream) => Err(RequestError::Full),
            Some(_) => Ok(key),
        }
    }

    pub(super) fn is_full(&self, stream: &Stream) -> bool {
        stream.bytes() >= self.config.limits.stream_bytes_max || stream.unfinished.is_some()
    }

    pub(super) fn message(
        &self,
        revision: Revision,
        watch_id: i64,
        kind: Kind,
        events: Bytes,
    ) -> Message {
        let WatchConfig { cluster_id, member_id, .. } = self.config;
        let raft_term = self.term;
        let header = ResponseHeader { cluster_id, member_id, revision: revision.0, raft_term };
        Message { header, watch_id, kind, events }
    }

    pub(super) fn send(&mut self, stream: StreamKey, message: Message) {
        self.streams[stream].push(message);
        self.announce(stream);
    }

    pub(super) fn announce(&mut self, stream: StreamKey) {
        let to = &mut self.streams[stream];
        if !to.announced {
            to.announced = true;
            self.ready.push_back(stream);
        }
    }

    /// Sends events to a watcher that was [admitted](Hub::admit). `revision` is the last revision that they cover. If the
    /// response `continues`, they are one fragment of it.
    pub(super) fn send_events(
        &mut self,
        key: WatcherKey,
        revision: Revision,
        events: &Bytes,
        continues: bool,
    ) {
        let watcher = &self.watchers[key];
        let stream = watcher.stream;
        let kind = Kind::Events { fragment: continues };
        let message = self.message(revision, watcher.id, kind, events.clone());
        if watcher.fragment && !continues {
            for fragment in message.fragments(self.config.limits.fragment_bytes) {
                self.send(stream, fragment);
            }
        } else {
            self.send(stream, message);
        }
        if let Some(due) = &mut self.watchers[key].progress_due {
            *due = false;
        }
    }

    /// The last revision of which the watcher has received all events.
    pub(super) fn received_up_to(&self, watcher: WatcherKey) -> Revision {
        match self.watchers[watcher].state {
            WatcherState::Synced { from, .. } => {
                from.previous().min(self.newest()).max(self.revision)
            }
            WatcherState::Behind { next } | WatcherState::Stalled { next } => next.previous(),
        }
    }

    fn topic(&mut self, keys: Keys, filter: EventFilter) -> TopicKey {
        let candidates = self.index.at(&keys).iter();
        let topics = &self.topics;
        let found = candidates.copied().find(|topic| topics[*topic].filter == filter);
        let key = found.unwrap_or_else(|| {
            let topic = Topic { keys: keys.clone(), filter, synced: Vec::new(), watchers: 0 };
            let key = self.topics.insert(topic);
            self.index.insert(&keys, key);
            if let Some(ranges) = &mut self.ranges {
                ranges.topic_added(key, &self.topics[key]);
            }
            key
        });
        self.topics[key].watchers += 1;
        key
    }
}
