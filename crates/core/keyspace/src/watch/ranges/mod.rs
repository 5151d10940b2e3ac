//! Watches in a [split keyspace](crate::split), whose events are in data ranges on any node (R5, R6).
//!
//! The hub only has views of the sequencer. It asks the data ranges for pages of events, and [merges](merge) them. A [round] does this
//! for the synced watchers, and a [replay] for one cohort of those that are behind. Everything else works as with one range.
//!
//! # Example
//!
//! The hub is at revision 40, and has watchers in the ranges A, B and C.
//!
//! 1. It sees a sequencer state with revision 44. There, the last change of A is 43, that of B is 42, and that of C is 17.
//! 2. It asks A for the revisions 41 to 43, and B for 41 to 42. It does not ask C, which keeps hibernating.
//! 3. A answers with events at 41 and 43. The hub waits, because B may have a part of revision 41.
//! 4. B answers with an event at 42. The hub publishes 41, 42 and 43. Then it is at 44, which belongs to a range without watchers.
//!
//! If B does not answer within [`Limits::silence`](super::Limits::silence), the round continues without it. The watchers of B fall
//! behind at 41, and are *parked* until B answers.
//!
//! # The hub is behind the sequencer
//!
//! A client may know a revision that the hub has not reached. So a watch without a start begins after the sequencer's revision, and
//! the answer to a progress request waits until the hub has reached that revision.
//!
//! Under constant writes, the hub would move on while a cohort waits for its last pages, and the cohort would never be synced. So
//! a round waits for a window that can reach the hub.
//!
//! # Splits and merges
//!
//! With a new layout, the hub drops its pages, and asks the new ranges from the same revision on. Synced watchers remain so.
//!
//! # Compaction
//!
//! Data ranges follow a compaction later than the sequencer. Only a new watch is checked against the sequencer. A running watch continues,
//! with previous versions, as long as its ranges have its events.

mod interest;
mod merge;
mod queries;
mod replay;
mod round;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mvcc::engine::EngineError;
use mvcc::{ReadError, Revision, View};

use super::hub::{Hub, StreamKey, Topic, TopicKey, WatcherKey};
use super::message::NO_WATCH;
use super::stream::StreamId;
use crate::error::Error;
use crate::split::{EventPage, EventsQuery, Layout, RangeId, RangeRow, Totals};
use interest::{Interests, Place};
pub(super) use merge::Cursors;
pub use queries::QueryId;
use queries::{Loss, Outcome, Queries};
use replay::Replay;
use round::Round;

/// A stream is [starved](Hub::starved_streams) after this many times [`Limits::silence`](super::Limits::silence).
const STARVED_AFTER_SILENCES: u32 = 6;

/// The maximum number of progress requests of a stream that wait. A further one replaces the last of them.
const PROGRESS_REQUESTS_MAX: usize = 16;

/// What the hub of a split keyspace has in addition.
pub(super) struct Ranges {
    layout: Layout,
    /// These three are from the newest sequencer state.
    pub(super) revision: Revision,
    pub(super) compacted: Revision,
    /// See [`Totals::bumps`].
    bumps: u64,
    watched: Interests,
    queries: Queries,
    round: Option<Round>,
    replay: Option<Replay>,
    /// Watchers that are behind, but in no cohort, and the silent range that each waits for.
    parked: BTreeMap<WatcherKey, Place>,
    /// The sequencer's revision at each progress request without an answer.
    pub(super) progress_requests: BTreeMap<StreamKey, VecDeque<Revision>>,
    /// Whether the next step can do something.
    pub(super) is_due: bool,
}

impl Ranges {
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn topic_added(&mut self, key: TopicKey, topic: &Topic) {
        self.watched.add(&self.layout, &topic.keys.span(), topic.filter.previous);
        // broken TrustsQueriesFromBeforeWatch: return;
        if let Some(round) = &mut self.round {
            round.uncovered.insert(key);
        }
    }

    pub(super) fn topic_removed(&mut self, key: TopicKey, topic: &Topic) {
        self.watched.remove(&self.layout, &topic.keys.span(), topic.filter.previous);
        if let Some(round) = &mut self.round {
            round.uncovered.remove(&key);
        }
    }

    pub(super) fn watcher_removed(&mut self, key: WatcherKey, stream: StreamKey) {
        self.parked.remove(&key);
        self.is_due |= self.progress_requests.contains_key(&stream);
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let hold = self.replay.as_ref().and_then(|replay| replay.holds_until);
        self.queries.next_deadline().into_iter().chain(hold).min()
    }

    pub(super) fn tick(&mut self, now: Duration) {
        for (id, place) in self.queries.tick(now, |place| self.watched.contains(place)) {
            self.deliver(id, place, Err(Loss::Silent));
        }
        if let Some(replay) = &mut self.replay {
            self.is_due |= replay.holds_until.take_if(|until| *until <= now).is_some();
        }
    }

    fn deliver(&mut self, id: QueryId, place: Place, outcome: Outcome) {
        let round = self.round.iter_mut().map(|round| &mut round.merge);
        let mut merges = round.chain(self.replay.iter_mut().map(|replay| &mut replay.merge));
        if let Some(merge) = merges.find(|merge| merge.waits_for(id, place)) {
            merge.receive(place, outcome);
            self.is_due = true;
        }
    }
}

impl Hub {
    /// Shows the hub the newest state of its range, which may be a sequencer. Call this before each request of a client, and before
    /// [`Hub::publish`] and [`Hub::jump`], which do nothing in a split keyspace.
    ///
    /// # Errors
    /// Those of the engine. Drop the hub then.
    pub fn observe(&mut self, view: &View) -> Result<(), ReadError> {
        if self.ranges.is_none() && (!self.is_unsplit || view.span_version() > 0) {
            match Layout::of(view).map_err(unreadable)? {
                Some(layout) => self.split(layout, view)?,
                // A keyspace that was created with boundaries has its layout before its first revision.
                None => self.is_unsplit = view.revision() > Revision::FIRST,
            }
        }
        let Some(ranges) = &self.ranges else { return Ok(()) };
        if let Some(layout) = ranges.layout.replaced_in(view).map_err(unreadable)? {
            self.ranges_mut().layout = layout;
            self.handle_layout();
        }
        let ranges = self.ranges_mut();
        ranges.is_due |= view.revision() > ranges.revision && ranges.round.is_none();
        ranges.revision = ranges.revision.max(view.revision());
        if view.compacted() > ranges.compacted {
            ranges.compacted = view.compacted();
            let bumps = Totals::of(view).map_err(unreadable)?.bumps();
            if std::mem::replace(&mut ranges.bumps, bumps) != bumps {
                self.recovered(view);
            }
        }
        if self.watchers.len() == 0 && self.ranges().round.is_none() {
            self.skip_to(view.revision());
        }
        Ok(())
    }

    fn split(&mut self, layout: Layout, sequencer: &View) -> Result<(), ReadError> {
        let ranges = Ranges {
            layout,
            revision: self.revision,
            compacted: sequencer.compacted(),
            bumps: Totals::of(sequencer).map_err(unreadable)?.bumps(),
            watched: Interests::default(),
            queries: Queries::new(self.config.limits.silence),
            round: None,
            replay: None,
            parked: BTreeMap::new(),
            progress_requests: BTreeMap::new(),
            is_due: true,
        };
        self.ranges = Some(Box::new(ranges));
        self.handle_layout();
        Ok(())
    }

    /// Drops everything that depends on the previous layout.
    fn handle_layout(&mut self) {
        let Some(ranges) = &mut self.ranges else { return };
        ranges.watched = Interests::default();
        ranges.round = None;
        ranges.replay = None;
        ranges.is_due = true;
        ranges.queries.reset();
        for (key, topic) in self.topics.iter() {
            ranges.topic_added(key, topic);
        }
        for key in self.streams.iter().map(|(key, _)| key).collect::<Vec<_>>() {
            if let Some(response) = &mut self.streams[key].unfinished {
                response.read_again();
            }
        }
        if let Some(current) = self.current.take() {
            self.forget_promises();
            for key in current.reading.watchers() {
                if self.watchers.get(key).is_some() {
                    self.reschedule(key, current.from);
                }
            }
        }
        self.unpark(|_| true);
    }

    /// A recovery may have dropped changes that watchers have received. So its compaction also ends the running watches.
    fn recovered(&mut self, sequencer: &View) {
        for key in self.watchers.iter().map(|(key, _)| key).collect::<Vec<_>>() {
            self.watchers[key].compacted = sequencer.compacted();
        }
        self.ranges_mut().round = None;
        self.skip_to(sequencer.revision());
        self.unpark(|_| true);
    }

    /// Does one step of the work that [`Hub::is_behind`] reports, with the newest view. Returns whether it has done anything.
    /// Afterwards, send the [queries](Hub::next_query).
    ///
    /// # Errors
    /// Those of the engine. Drop the hub then, because some watchers may have missed events.
    pub fn step(&mut self, now: Duration, view: &View) -> Result<bool, ReadError> {
        self.observe(view)?;
        if self.ranges.is_none() {
            return Ok(self.catch_up(view, self.config.limits.window_commits_max)? > 0);
        }
        if !self.is_behind() || view.revision() < self.ranges().revision {
            return Ok(false);
        }
        self.ranges_mut().is_due = false;
        self.step_replay(now, view)?;
        self.step_round(now, view)?;
        let waiting: Vec<_> = self.ranges().progress_requests.keys().copied().collect();
        for stream in waiting {
            self.answer_progress(stream);
        }
        Ok(true)
    }

    /// The next query, and the id of its data range. Each query must end with [`Hub::answer`].
    pub fn next_query(&mut self) -> Option<(QueryId, RangeId, EventsQuery)> {
        let ranges = self.ranges.as_mut()?;
        let (id, place, query) = ranges.queries.next_unsent()?;
        Some((id, ranges.layout.ranges()[place].id(), query))
    }

    /// Receives the answer to a query, or `None` if the query has failed.
    pub fn answer(&mut self, now: Duration, id: QueryId, page: Option<EventPage>) {
        let Some(ranges) = &mut self.ranges else { return };
        // The next step may find that the range has changed.
        ranges.is_due |= page.is_none();
        let silent = ranges.queries.silent().len();
        let Some((place, outcome)) = ranges.queries.answered(now, id, page) else { return };
        ranges.deliver(id, place, outcome);
        if ranges.queries.silent().len() < silent {
            self.unpark(|other| other == place);
        }
    }

    fn unpark(&mut self, is_back: impl Fn(Place) -> bool) {
        let parked = std::mem::take(&mut self.ranges_mut().parked);
        let (back, rest) = parked.into_iter().partition(|(_, place)| is_back(*place));
        self.ranges_mut().parked = rest;
        for key in back.into_keys() {
            self.reschedule(key, self.received_up_to(key).next());
        }
    }

    /// The number of watchers that wait for a data range which does not answer.
    #[must_use]
    pub fn parked(&self) -> usize {
        self.ranges.as_ref().map_or(0, |ranges| ranges.parked.len())
    }

    /// The streams with a watcher whose data range has not answered for three election timeouts. End those that require a leader.
    #[must_use]
    pub fn starved_streams(&self, now: Duration) -> BTreeSet<StreamId> {
        let Some(ranges) = &self.ranges else { return BTreeSet::new() };
        let limit = self.config.limits.silence * STARVED_AFTER_SILENCES;
        let is_old =
            |place| ranges.queries.silent().get(place).is_some_and(|at| *at + limit <= now);
        let starved = ranges.parked.iter().filter(|(_, place)| is_old(*place));
        starved.map(|(key, _)| self.watchers[*key].stream.into()).collect()
    }

    /// Answers a progress request as soon as all watchers of the stream have reached the sequencer's present revision.
    pub(super) fn request_progress(&mut self, key: StreamKey) {
        let revision = self.newest();
        if self.streams[key].future.last().is_none_or(|(start, _)| *start <= revision) {
            let requests = self.ranges_mut().progress_requests.entry(key).or_default();
            requests.truncate(PROGRESS_REQUESTS_MAX - 1);
            requests.push_back(revision);
            self.answer_progress(key);
        }
    }

    fn answer_progress(&mut self, key: StreamKey) {
        let Some(mut requests) = self.ranges_mut().progress_requests.remove(&key) else { return };
        while requests.front().is_some_and(|at| *at <= self.revision)
            && self.send_progress(key, NO_WATCH)
        {
            requests.pop_front();
        }
        if !requests.is_empty() && !self.streams[key].watchers.is_empty() {
            self.ranges_mut().progress_requests.insert(key, requests);
        }
    }

    fn held_until(&self) -> Option<Duration> {
        self.ranges().replay.as_ref()?.holds_until
    }

    fn places(&self, topic: TopicKey) -> std::ops::Range<Place> {
        self.ranges().layout.places_of(&self.topics[topic].keys.span())
    }

    fn ranges(&self) -> &Ranges {
        self.ranges.as_ref().expect("the keyspace is split")
    }

    fn ranges_mut(&mut self) -> &mut Ranges {
        self.ranges.as_mut().expect("the keyspace is split")
    }
}

/// The last revision that has changed keys of a range.
fn last_change(layout: &Layout, sequencer: &View, place: Place) -> Result<Revision, ReadError> {
    Ok(Revision(RangeRow::of(sequencer, layout.ranges()[place].id()).map_err(unreadable)?.revision))
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn unreadable(error: Error) -> ReadError {
    EngineError::Corrupted(error.to_string()).into()
}
