//! The pages of a history, and how a replica fills them.

use bytes::Bytes;
use mvcc::engine::EngineError;
use mvcc::{EventKey, EventPosition, KeySpan, KeyVersion, ReadError, Revision, View};
use prost::Message;

use super::Cut;
use crate::error::Error;
use crate::split::DataSpan;
use crate::split::events::HINT_BYTES_MAX;

/// A page ends with the item at which it reaches this size. Tests fill many pages.
pub(super) const PAGE_BYTES_MAX: usize = if cfg!(test) { 3 * ITEM_BYTES } else { 512 << 10 };

/// The memory of an item without its key and value.
pub(super) const ITEM_BYTES: usize = 64;

/// A page also ends after this number of events of other spans.
const SKIPPED_MAX: usize = if cfg!(test) { 3 } else { 1 << 18 };

/// Asks a range for a page.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HistoryQuery {
    /// The revisions.
    #[prost(message, required, tag = "1")]
    pub cut: Cut,
    #[prost(message, required, tag = "2")]
    pub(super) span: DataSpan,
    #[prost(bool, tag = "3")]
    pub(super) wants_events: bool,
    /// Absent for the first page.
    #[prost(message, optional, tag = "4")]
    pub(super) after: Option<Cursor>,
    /// The number of pages that together have the size of a full one.
    #[prost(uint32, tag = "5")]
    pub(super) shares: u32,
    /// Whether puts have their records. The put that fills a page has none, because one record can be larger than many pages.
    #[prost(bool, tag = "6")]
    pub(super) wants_records: bool,
    /// Whether the page begins with that put of the previous page, now with its record.
    #[prost(bool, tag = "7")]
    pub(super) repeats_last: bool,
}

/// Asks a replica to [hold](super::Holds) the history of a cut. Its answer is an empty page.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct HoldQuery {
    /// A random number that identifies the reader.
    #[prost(fixed64, tag = "1")]
    pub reader: u64,
    /// `None` ends the hold.
    #[prost(message, optional, tag = "2")]
    pub cut: Option<Cut>,
}

/// The last item that a page has considered.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Cursor {
    #[prost(int64, tag = "1")]
    revision: i64,
    /// Of a version. That of an event may be absent; with it, the next page continues faster within a large deletion.
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) key: Bytes,
    /// Of an event: the number of earlier ones in its commit, and the amount by which its position was raised.
    #[prost(uint64, tag = "3")]
    offset: u64,
    #[prost(uint32, tag = "4")]
    raised: u32,
}

/// Consecutive versions, or consecutive events.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HistoryPage {
    /// In key order, and the newest version of a key first.
    #[prost(message, repeated, tag = "1")]
    pub versions: Vec<HistoryVersion>,
    /// In the order in which a watch receives them.
    #[prost(message, repeated, tag = "2")]
    pub events: Vec<HistoryEvent>,
    /// Absent if the range has no more.
    #[prost(message, optional, tag = "3")]
    pub(super) last: Option<Cursor>,
}

/// A version or a tombstone.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HistoryVersion {
    /// The revision of the change.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// Whether this is a tombstone.
    #[prost(bool, tag = "2")]
    pub deleted: bool,
    /// The encoded record, or the key of a tombstone.
    #[prost(bytes = "bytes", tag = "3")]
    pub content: Bytes,
}

/// A change of one key.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HistoryEvent {
    /// The revision of the change.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// Whether it is a deletion.
    #[prost(bool, tag = "2")]
    pub deleted: bool,
    /// The key.
    #[prost(bytes = "bytes", tag = "3")]
    pub key: Bytes,
    /// The events of a revision with equal positions are in key order. So any boundaries preserve the order of the events.
    #[prost(uint32, tag = "4")]
    pub position: u32,
    /// The encoded record of a put. Only [`Reader::changes`](super::Reader::changes) returns it.
    #[prost(bytes = "bytes", tag = "5")]
    pub record: Bytes,
}

impl HistoryEvent {
    /// The memory that it takes.
    pub(super) fn bytes(&self) -> usize {
        ITEM_BYTES + self.key.len() + self.record.len()
    }

    pub(super) fn lacks_record(&self) -> bool {
        !self.deleted && self.record.is_empty()
    }
}

impl HistoryQuery {
    /// Fills the page. The view must have the revision that the [source](super::Source) needs.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the view lacks a part of the cut. Other errors if the query is invalid, or the state cannot be read.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn answer(&self, view: &View) -> Result<HistoryPage, Error> {
        let Cut { revision, compacted } = self.cut;
        let is_inside = |after: &Cursor| {
            (1..=revision).contains(&after.revision)
                && after.offset <= mvcc::NUMBER_MAX.cast_unsigned()
        };
        if !(0..=revision).contains(&compacted) || !self.after.as_ref().is_none_or(is_inside) {
            return Err(Error::Storage("invalid query for a history".into()));
        }
        let view = &view.with_protected_history();
        // broken CopiesCompactedHistory: let compacted = compacted.max(view.compacted().0);
        let first = Revision(compacted);
        let last = Revision(revision);
        let bytes_max = PAGE_BYTES_MAX / self.shares.max(1) as usize;
        if self.wants_events {
            Ok(self.events(view, first, last, bytes_max)?)
        } else {
            Ok(self.versions(view, first, last, bytes_max)?)
        }
    }

    fn versions(
        &self,
        view: &View,
        compacted: Revision,
        at: Revision,
        bytes_max: usize,
    ) -> Result<HistoryPage, ReadError> {
        // The previous page may have ended within the versions of a key. Its older versions precede the rest of the span.
        let mut rest = self.span.keys();
        let mut older = None;
        if let Some(Cursor { key, revision, .. }) = &self.after {
            rest.start = [key, &[0][..]].concat().into();
            if *revision > compacted.0 {
                older =
                    Some(view.history(&KeySpan::one(key), compacted, Revision(revision - 1))?);
            }
        }
        let mut page = HistoryPage::default();
        let mut bytes = 0;
        for version in older.into_iter().flatten().chain(view.history(&rest, compacted, at)?) {
            let KeyVersion { key, revision: Revision(revision), record } = version?;
            let deleted = record.is_none();
            let content = record.map_or_else(|| key.clone(), |record| record.encoded);
            bytes += ITEM_BYTES + content.len();
            page.versions.push(HistoryVersion { revision, deleted, content });
            if bytes >= bytes_max {
                page.last = Some(Cursor { revision, key, ..Cursor::default() });
                break;
            }
        }
        Ok(page)
    }

    fn event(
        &self,
        view: &View,
        revision: i64,
        event: EventKey,
        raised: u32,
    ) -> Result<HistoryEvent, ReadError> {
        let EventKey { key, deleted, position } = event;
        let mut record = Bytes::new();
        if self.wants_records && !deleted {
            let found = view.get_with(&key, Revision(revision), mvcc::Values::ReadOnce)?;
            let missing =
                || EngineError::Corrupted(format!("no version for the event at {revision}"));
            record =
                found.filter(|one| one.mod_revision.0 == revision).ok_or_else(missing)?.encoded;
        }
        Ok(HistoryEvent {
            revision,
            deleted,
            key,
            position: position.saturating_add(raised),
            record,
        })
    }

    /// A transaction within one range stores no positions. So this raises the position wherever a key precedes the previous one.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn events(
        &self,
        view: &View,
        first: Revision,
        last: Revision,
        bytes_max: usize,
    ) -> Result<HistoryPage, ReadError> {
        let start = self.after.clone().unwrap_or(Cursor { revision: first.0, ..Cursor::default() });
        let mut parts =
            view.events_from(EventPosition::new(Revision(start.revision), start.offset), last)?;
        if !start.key.is_empty() {
            parts = parts.at_key(&start.key);
        }
        let span = self.span.keys();
        let mut raised = start.raised;
        let mut previous = None::<EventKey>;
        let mut page = HistoryPage::default();
        let mut bytes = 0;
        let mut skipped = 0;
        while let Some(part) = parts.next_keys()? {
            let revision = part.revision.0;
            for (offset, event) in (part.offset..).zip(part.changes) {
                let before = previous.replace(event.clone());
                if before.is_none() && self.after.is_some() {
                    // The previous page has this event.
                    if self.repeats_last {
                        page.events.push(self.event(view, revision, event, raised)?);
                    }
                    continue;
                }
                let descends = before.is_some_and(|before| {
                    before.position == event.position && event.key < before.key
                });
                // broken DividesWithoutPositions: let descends = false;
                raised = if offset == 0 { 0 } else { raised.saturating_add(descends.into()) };
                if span.contains(&event.key) {
                    let mut event = self.event(view, revision, event, raised)?;
                    bytes += event.bytes();
                    if bytes >= bytes_max {
                        event.record = Bytes::new();
                    }
                    page.events.push(event);
                } else {
                    skipped += 1;
                }
                if bytes >= bytes_max || skipped >= SKIPPED_MAX {
                    let hint = previous
                        .map(|last| last.key)
                        .filter(|key| offset > 0 && key.len() <= HINT_BYTES_MAX);
                    page.last =
                        Some(Cursor { revision, offset, raised, key: hint.unwrap_or_default() });
                    return Ok(page);
                }
            }
        }
        Ok(page)
    }
}
