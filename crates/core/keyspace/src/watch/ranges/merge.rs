//! Merges the pages of several data ranges into the order of the keyspace: by revision, by position in the transaction, and by
//! range (T6).
//!
//! Each range has a *cursor*, before which all its events were taken. The next event can only come from the range with the lowest
//! cursor. If that range has no event in memory, the merge waits for its next page.
//!
//! The ranges share one budget for their pages. A page exceeds it only for the event that is needed next. So the memory depends
//! neither on the number of ranges nor on the size of a revision.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use mvcc::{ReadError, Revision, View};

use super::interest::{Interest, Interests, Place};
use super::last_change;
use super::queries::{Event, Loss, Outcome, Queries, QueryId};
use crate::split::{EventCursor, EventsQuery, HINT_BYTES_MAX, Layout};

/// The maximum number of first pages that a merge waits for.
const QUERIES_AT_ONCE: usize = 128;

/// How far a merge has come in each range.
#[derive(Clone, Debug, Default)]
pub(in crate::watch) struct Cursors(BTreeMap<Place, (EventCursor, Option<Bytes>)>);

/// A range that may have events.
struct Source {
    span_version: u64,
    interest: Interest,
    /// The last revision to read.
    to: Revision,
    events: VecDeque<Event>,
    /// The place after `events`.
    next: EventCursor,
    next_key: Option<Bytes>,
    asked: Option<QueryId>,
}

impl Source {
    fn cursor(&self) -> EventCursor {
        self.events.front().map_or(self.next, |event| event.at)
    }

    /// `None` if the range has no further events.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn rank(&self, place: Place) -> Option<(Revision, u32, Place)> {
        let revision = Revision(self.cursor().revision);
        let position = self.cursor().position;
        // broken OrdersEventsByRangeOnly: let position = 0;
        (revision <= self.to).then_some((revision, position, place))
    }
}

/// The events of some revisions, from all ranges of interest.
pub(super) struct Merge {
    end: Revision,
    sources: BTreeMap<Place, Source>,
    ranks: BTreeSet<(Revision, u32, Place)>,
    /// The ranges whose first page is not requested yet.
    unasked: BTreeSet<Place>,
    in_flight: usize,
    /// The number of pages that were requested after the first ones.
    pub(super) refills: usize,
    bytes: usize,
    bytes_max: usize,
    lost: Vec<(Place, Loss)>,
}

impl Merge {
    /// Leaves out the ranges that have not changed since the first revision. `sequencer` must contain the last revision.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn new(
        (layout, sequencer): (&Layout, &View),
        interests: &Interests,
        revisions: Range<Revision>,
        cursors: &Cursors,
        bytes_max: usize,
    ) -> Result<Self, ReadError> {
        let last = revisions.end.previous();
        assert!(last <= sequencer.revision(), "R5: the sequencer knows which ranges have changed");
        let mut sources = BTreeMap::new();
        let mut unasked = BTreeSet::new();
        for (place, interest) in interests.iter() {
            let to = last_change(layout, sequencer, place)?.min(last);
            let has_changed = to >= revisions.start;
            // broken TakesChangedRangeForIdle: let has_changed = to > revisions.start;
            if has_changed {
                let known =
                    cursors.0.get(&place).filter(|known| known.0.revision >= revisions.start.0);
                if known.is_none() {
                    unasked.insert(place);
                }
                let (next, next_key) = known.cloned().unwrap_or((revisions.start.into(), None));
                let events = VecDeque::new();
                let interest = interest.clone();
                let span_version = layout.ranges()[place].version;
                sources.insert(
                    place,
                    Source { span_version, interest, to, events, next, next_key, asked: None },
                );
            }
        }
        Ok(Self {
            end: revisions.end,
            ranks: sources.iter().filter_map(|(place, source)| source.rank(*place)).collect(),
            sources,
            unasked,
            in_flight: 0,
            refills: 0,
            bytes: 0,
            bytes_max,
            lost: Vec::new(),
        })
    }

    /// All events of earlier revisions were taken, except those of [lost](Self::take_lost) ranges.
    pub(super) fn frontier(&self) -> Revision {
        self.ranks.first().map_or(self.end, |(revision, ..)| *revision)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.ranks.is_empty()
    }

    /// The next event. `None` at the end, or if a page is missing.
    pub(super) fn peek(&self) -> Option<&Event> {
        self.sources[&self.ranks.first()?.2].events.front()
    }

    pub(super) fn pop(&mut self) -> Option<Event> {
        let event = self.change(self.ranks.first()?.2, |source| source.events.pop_front())?;
        self.bytes -= event.bytes;
        Some(event)
    }

    pub(super) fn cursors(&self) -> Cursors {
        let cursor = |source: &Source| {
            let key =
                source.events.front().map(|event| &event.change.key).or(source.next_key.as_ref());
            let key = key.filter(|key| key.len() <= HINT_BYTES_MAX);
            (source.cursor(), key.map(|key| Bytes::copy_from_slice(key)))
        };
        Cursors(self.sources.iter().map(|(place, source)| (*place, cursor(source))).collect())
    }

    /// The ranges without which the merge continues. Call this before any other event is taken.
    pub(super) fn take_lost(&mut self) -> Vec<(Place, Loss)> {
        std::mem::take(&mut self.lost)
    }

    /// Requests the missing pages. Returns false if a range was lost, so that there may be no answer to wait for.
    pub(super) fn ask(&mut self, now: Duration, queries: &mut Queries, is_live: bool) -> bool {
        let share = self.bytes_max / self.sources.len().max(1);
        while let Some((place, is_first)) = self.next_to_ask() {
            if queries.silent().contains_key(&place) {
                self.lose(place, Loss::Silent);
                continue;
            }
            let free = if is_first { 0 } else { self.bytes_max.saturating_sub(self.bytes) / 2 };
            let must_advance = !is_first || self.sources.len() == 1;
            let source = self.sources.get_mut(&place).expect("the range has a source");
            let query = EventsQuery {
                from: source.next,
                from_key: source.next_key.clone(),
                to: source.to.0,
                start: source.interest.keys.start.clone(),
                end: source.interest.keys.end.clone(),
                wants_previous: source.interest.with_previous > 0,
                bytes_max: share.max(free) as u64,
                span_version: source.span_version,
                must_advance,
                is_live,
            };
            source.asked = Some(queries.ask(now, place, query));
            self.in_flight += 1;
            self.refills += usize::from(!is_first);
        }
        self.lost.is_empty()
    }

    /// A range, and whether it has not sent a page yet.
    fn next_to_ask(&mut self) -> Option<(Place, bool)> {
        if self.in_flight >= QUERIES_AT_ONCE {
            return None;
        }
        if let Some(place) = self.unasked.pop_first() {
            return Some((place, true));
        }
        let place = self.ranks.first()?.2;
        let source = &self.sources[&place];
        (source.events.is_empty() && source.asked.is_none()).then_some((place, false))
    }

    pub(super) fn waits_for(&self, id: QueryId, place: Place) -> bool {
        self.sources.get(&place).is_some_and(|source| source.asked == Some(id))
    }

    /// Ends a query that the merge [waits for](Self::waits_for).
    pub(super) fn receive(&mut self, place: Place, outcome: Outcome) {
        self.in_flight -= 1;
        match outcome {
            Ok((events, next, next_key)) => {
                self.bytes += events.iter().map(|event| event.bytes).sum::<usize>();
                self.change(place, |source| {
                    assert!(source.events.is_empty(), "a range has one page at a time");
                    source.events = events;
                    source.next = next;
                    source.asked = None;
                    source.next_key = next_key;
                });
            }
            Err(loss) => self.lose(place, loss),
        }
    }

    fn lose(&mut self, place: Place, loss: Loss) {
        self.change(place, |source| {
            source.next = source.to.next().into();
            source.asked = None;
        });
        self.lost.push((place, loss));
    }

    /// Changes a source, and keeps its rank up to date.
    fn change<T>(&mut self, place: Place, change: impl FnOnce(&mut Source) -> T) -> T {
        let source = self.sources.get_mut(&place).expect("the range has a source");
        let before = source.rank(place).expect("the range has further events");
        let result = change(source);
        if source.rank(place) != Some(before) {
            self.ranks.remove(&before);
            self.ranks.extend(source.rank(place));
        }
        result
    }
}
