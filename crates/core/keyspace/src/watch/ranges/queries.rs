//! The queries of a hub that have no answer yet, and the ranges that are silent (R6).
//!
//! A range is *silent* from the failure or the deadline of a query until its next answer. Meanwhile the hub only retries that
//! query, to learn when the range is back.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use mvcc::{Change, Record, Revision};

use super::interest::Place;
use crate::split::{EventCursor, EventPage, EventsQuery, PageEvent};

/// How often a query that fails at once is retried within [`Limits::silence`](crate::watch::Limits::silence).
const RETRIES_PER_SILENCE: u32 = 5;

/// A read of history waits at most this many times as long for a slow range.
const PATIENCE_MAX: u32 = 16;

/// Identifies a query of a [`Hub`](crate::watch::Hub).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueryId(u64);

/// A validated event.
pub(super) struct Event {
    pub(super) at: EventCursor,
    pub(super) change: Change,
    pub(super) previous: Option<Bytes>,
    pub(super) bytes: usize,
}

/// Why a range does not provide its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    Silent,
    Compacted(Revision),
}

/// The events of a page, and the place and the key of the next change.
pub(super) type Outcome = Result<(VecDeque<Event>, EventCursor, Option<Bytes>), Loss>;

struct Pending {
    place: Place,
    query: EventsQuery,
    sent: Duration,
    /// `None` if no reader waits for the answer.
    deadline: Option<Duration>,
}

pub(super) struct Queries {
    silence: Duration,
    last_id: u64,
    unsent: VecDeque<QueryId>,
    pending: BTreeMap<QueryId, Pending>,
    /// The silent ranges, with the time of their first unanswered query.
    silent: BTreeMap<Place, Duration>,
    retries: BTreeMap<Place, (Duration, EventsQuery)>,
    /// Longer timeouts for ranges whose last answer was slow. Without them, their watchers would never receive an event.
    patience: BTreeMap<Place, Duration>,
}

impl Queries {
    pub(super) fn new(silence: Duration) -> Self {
        Self {
            silence,
            last_id: 0,
            unsent: VecDeque::new(),
            pending: BTreeMap::new(),
            silent: BTreeMap::new(),
            retries: BTreeMap::new(),
            patience: BTreeMap::new(),
        }
    }

    /// Forgets all queries and ranges, because the layout has changed. Late answers are ignored.
    pub(super) fn reset(&mut self) {
        *self = Self { last_id: self.last_id, ..Self::new(self.silence) };
    }

    pub(super) fn silent(&self) -> &BTreeMap<Place, Duration> {
        &self.silent
    }

    /// Sends a query. A reader of history waits longer for a range that is known to be slow.
    pub(super) fn ask(&mut self, now: Duration, place: Place, query: EventsQuery) -> QueryId {
        let timeout = match self.patience.get(&place) {
            Some(patience) if !query.is_live => patience,
            _ => &self.silence,
        };
        self.push(Pending { place, query, sent: now, deadline: Some(now + *timeout) })
    }

    fn push(&mut self, pending: Pending) -> QueryId {
        self.last_id += 1;
        let id = QueryId(self.last_id);
        self.pending.insert(id, pending);
        self.unsent.push_back(id);
        id
    }

    pub(super) fn next_unsent(&mut self) -> Option<(QueryId, Place, EventsQuery)> {
        std::iter::from_fn(|| self.unsent.pop_front())
            .find_map(|id| self.pending.get(&id).map(|one| (id, one.place, one.query.clone())))
    }

    /// Ends a query. An invalid page counts as a failure.
    pub(super) fn answered(
        &mut self,
        now: Duration,
        id: QueryId,
        page: Option<EventPage>,
    ) -> Option<(Place, Outcome)> {
        let Pending { place, query, sent, .. } = self.pending.remove(&id)?;
        let Some(outcome) = page.filter(|page| query.allows(page)).and_then(decode) else {
            self.silent.entry(place).or_insert(sent);
            self.retries.insert(place, (now + self.silence / RETRIES_PER_SILENCE, query));
            return Some((place, Err(Loss::Silent)));
        };
        self.end_silence(place);
        match now.saturating_sub(sent) * 2 {
            long if long > self.silence => {
                self.patience.insert(place, long.min(self.silence * PATIENCE_MAX))
            }
            _ => self.patience.remove(&place),
        };
        Some((place, outcome))
    }

    fn end_silence(&mut self, place: Place) {
        if self.silent.remove(&place).is_some() {
            self.retries.remove(&place);
            // The failure of an old query must not begin another silence.
            self.pending.retain(|_, other| other.place != place || other.deadline.is_some());
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let retries = self.retries.values().map(|(at, _)| *at);
        self.pending.values().filter_map(|pending| pending.deadline).chain(retries).min()
    }

    /// Retries the failed queries of watched ranges. Returns the queries whose readers must stop waiting.
    pub(super) fn tick(
        &mut self,
        now: Duration,
        is_watched: impl Fn(Place) -> bool,
    ) -> Vec<(QueryId, Place)> {
        let due = self.retries.iter().filter(|(_, (at, _))| *at <= now);
        for place in due.map(|(place, _)| *place).collect::<Vec<_>>() {
            match self.retries.remove(&place) {
                Some((_, query)) if is_watched(place) => {
                    self.push(Pending { place, query, sent: now, deadline: None });
                }
                _ => self.end_silence(place),
            }
        }
        let mut overdue = Vec::new();
        for (id, pending) in &mut self.pending {
            if pending.deadline.take_if(|deadline| *deadline <= now).is_some() {
                self.silent.entry(pending.place).or_insert(pending.sent);
                overdue.push((*id, pending.place));
            }
        }
        overdue
    }
}

fn decode(page: EventPage) -> Option<Outcome> {
    if let Some(compacted) = page.compacted {
        return Some(Err(Loss::Compacted(Revision(compacted))));
    }
    let event = |event: PageEvent| {
        let bytes = event.bytes();
        let PageEvent { at, key, record, previous } = event;
        let record = record.map(Record::decode).transpose().ok()?;
        Some(Event { at, change: Change { key, record, position: at.position }, previous, bytes })
    };
    // The key must not keep the whole page in memory.
    let next_key = page.next_key.as_deref().map(Bytes::copy_from_slice);
    Some(Ok((page.events.into_iter().map(event).collect::<Option<_>>()?, page.next, next_key)))
}
