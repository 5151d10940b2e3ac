//! Pages of events, which a watch hub requests from the replicas of data ranges (R5).
//!
//! A page may end anywhere, also within a revision or before its first event. It always says where the next change is. So a hub
//! can order many ranges without holding an event of each, and any replica can answer the next query.

use bytes::Bytes;
use mvcc::{Change, EventPosition, KeySpan, ReadError, Revision, View};
use prost::Message;

use super::{Answer, AnswerKind, Query, QueryKind};

/// The maximum length of a key that is only an optimization. Queries and pages leave out longer ones.
pub(crate) const HINT_BYTES_MAX: usize = 1 << 10;

/// The maximum size of a page without its first event, and of the changes that a replica reads for it.
const PAGE_BYTES_MAX: u64 = 4 << 20;

/// The memory of an event without its key and versions.
const EVENT_BYTES: usize = 128;

/// The place of a change in the history of its range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct EventCursor {
    /// The revision.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// See [`Change::position`].
    #[prost(uint32, tag = "2")]
    pub position: u32,
    /// The number of earlier changes that the range has in this revision.
    #[prost(uint64, tag = "3")]
    pub offset: u64,
}

impl From<Revision> for EventCursor {
    /// The place before all changes of a revision.
    fn from(revision: Revision) -> Self {
        Self { revision: revision.0, position: 0, offset: 0 }
    }
}

/// Asks for the next events of some keys.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EventsQuery {
    /// The first change.
    #[prost(message, required, tag = "1")]
    pub from: EventCursor,
    /// The last revision. The replica must have reached it.
    #[prost(int64, tag = "2")]
    pub to: i64,
    /// The first key.
    #[prost(bytes = "bytes", tag = "3")]
    pub start: Bytes,
    /// The first key after the span.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub end: Option<Bytes>,
    /// Whether the events should have the previous versions of their keys.
    #[prost(bool, tag = "5")]
    pub wants_previous: bool,
    /// The size of the page.
    #[prost(uint64, tag = "6")]
    pub bytes_max: u64,
    /// Whether the page must get past the first change, even if its event exceeds `bytes_max`.
    #[prost(bool, tag = "7")]
    pub must_advance: bool,
    /// See [`EventPage::next_key`].
    #[prost(bytes = "bytes", optional, tag = "8")]
    pub from_key: Option<Bytes>,
    /// See [`Query::span_version`].
    #[prost(uint64, tag = "9")]
    pub span_version: u64,
    /// Whether synced watchers wait for the page. A hub reads each change only once in this way.
    #[prost(bool, tag = "10")]
    pub is_live: bool,
}

/// A change of one key.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PageEvent {
    /// Its place.
    #[prost(message, required, tag = "1")]
    pub at: EventCursor,
    /// The key.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// The new version, as an encoded `mvccpb.KeyValue`. `None` for a deletion.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub record: Option<Bytes>,
    /// The previous version, if it was requested and is not compacted.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub previous: Option<Bytes>,
}

impl PageEvent {
    /// The size that counts for [`EventsQuery::bytes_max`].
    pub(crate) fn bytes(&self) -> usize {
        let versions = self.record.iter().chain(&self.previous).map(Bytes::len);
        EVENT_BYTES + self.key.len() + versions.sum::<usize>()
    }
}

/// The answer to an [`EventsQuery`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EventPage {
    /// The events, in order.
    #[prost(message, repeated, tag = "1")]
    pub events: Vec<PageEvent>,
    /// The first change after the page, or the beginning of the revision after [`EventsQuery::to`].
    #[prost(message, required, tag = "2")]
    pub next: EventCursor,
    /// The compacted revision of the replica, if the query begins before it. Then the page has nothing else.
    #[prost(int64, optional, tag = "3")]
    pub compacted: Option<i64>,
    /// The key of the next change. With it, the next query continues faster within a large deletion.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub next_key: Option<Bytes>,
}

impl From<EventsQuery> for Query {
    fn from(query: EventsQuery) -> Self {
        Self {
            is_urgent: query.is_live,
            ..Self::new(query.span_version, Revision(query.to), QueryKind::Events(query))
        }
    }
}

impl Answer {
    /// `None` if this is not the answer to an [`EventsQuery`].
    #[must_use]
    pub fn into_events(self) -> Option<EventPage> {
        if let AnswerKind::Events(page) = self.kind? { Some(page) } else { None }
    }
}

impl EventsQuery {
    /// Reads the page from a replica of a data range.
    ///
    /// # Errors
    /// [`ReadError::Future`] if the replica lacks the last revision, and those of the engine.
    pub fn answer(&self, view: &View) -> Result<EventPage, ReadError> {
        self.answer_until(view, |read_bytes| read_bytes > PAGE_BYTES_MAX)
    }

    /// Like `answer`, but the page ends when `is_enough` returns true for the size of the changes that were read so far.
    pub(super) fn answer_until(
        &self,
        view: &View,
        is_enough: impl Fn(u64) -> bool,
    ) -> Result<EventPage, ReadError> {
        let from = Revision(self.from.revision);
        let to = Revision(self.to);
        if view.revision() < to {
            return Err(ReadError::Future { newest: view.revision() });
        }
        if from < view.compacted() {
            return Ok(EventPage { compacted: Some(view.compacted().0), ..EventPage::default() });
        }
        let keys = KeySpan { start: self.start.clone(), end: self.end.clone() };
        let mut page = EventPage { next: to.next().into(), ..EventPage::default() };
        let mut offset = self.from.offset;
        let mut read_bytes = 0;
        let mut page_bytes = 0;
        let mut parts = view.events_from(EventPosition::new(from, offset), to)?;
        if let Some(key) = &self.from_key {
            parts = parts.at_key(key);
        }
        for part in parts {
            let part = part?;
            for change in &part.changes {
                let at =
                    EventCursor { revision: part.revision.0, position: change.position, offset };
                let is_wanted = keys.contains(&change.key);
                let event = event(view, change, at, is_wanted && self.wants_previous)?;
                view.visit(event.bytes())?;
                // The changes of other keys take time, too, so they also end a page.
                let is_required = self.must_advance && read_bytes == 0;
                read_bytes += event.bytes() as u64;
                if is_wanted {
                    page_bytes += event.bytes() as u64;
                }
                if !is_required && (page_bytes > self.bytes_max || is_enough(read_bytes)) {
                    let next_key =
                        Some(event.key).filter(|key| offset > 0 && key.len() <= HINT_BYTES_MAX);
                    return Ok(EventPage { next: at, next_key, ..page });
                }
                if is_wanted {
                    page.events.push(event);
                }
                offset = offset.saturating_add(1);
            }
            if !part.continues {
                offset = 0;
            }
        }
        Ok(page)
    }

    /// Whether a correct replica can have sent the page.
    pub(crate) fn allows(&self, page: &EventPage) -> bool {
        if let Some(compacted) = page.compacted {
            return compacted > self.from.revision;
        }
        let places = || page.events.iter().map(|event| event.at).chain([page.next]);
        places().is_sorted_by(|one, next| one < next)
            && places().next() >= Some(self.from)
            && page.next <= Revision(self.to).next().into()
            && (page.next > self.from || !self.must_advance)
    }
}

fn event(
    view: &View,
    change: &Change,
    at: EventCursor,
    wants_previous: bool,
) -> Result<PageEvent, ReadError> {
    let record = change.record.as_ref();
    let is_creation = record.is_some_and(|new| new.create_revision == new.mod_revision);
    let previous = if wants_previous && !is_creation {
        view.previous(&change.key, Revision(at.revision))?.map(|old| old.encoded)
    } else {
        None
    };
    let record = record.map(|new| new.encoded.clone());
    Ok(PageEvent { at, key: change.key.clone(), record, previous })
}
