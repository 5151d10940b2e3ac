//! Span deletions: a commit deletes any number of keys, and needs constant memory and time.
//!
//! The memtable stores the spans instead of a tombstone for each key. Readers treat a version as deleted if a later commit
//! has a span with its key. The flush finds the deleted keys while it writes, and stores ordinary tombstones and
//! events. So the engine contains the same rows as if the commit had named all keys.
//!
//! INVARIANT: While a span deletion is in a memtable, the levels contain the state before it. The engine only removes
//! versions that are obsolete at the revision of its mark, and this revision is before all commits in memtables.
//!
//! # Caveats
//!
//! - Until the flush, a scan visits the deleted keys, and each read checks all span deletions. So a span deletion
//!   counts as up to [`COUNTED_BYTES_MAX`] in the size of its memtable, which limits their number.
//!
//! Source: the range tombstones of RocksDB (Madan and Kryczka, "DeleteRange: A New Native RocksDB Operation", 2018).

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::attached;
use crate::engine::EngineError;
use crate::layout::EventKey;
use crate::memtable::stamp;
use crate::meta::MetaScan;
use crate::scan::Merge;
use crate::span::SpanSet;
use crate::types::{Change, Commit, DeletedSpan, KeySpan, LeaseId, Record, Revision};
use crate::view::Levels;
use crate::view::Values;

/// The memory that a flush may need for the cursor of one span deletion.
const COUNTED_BYTES_MAX: usize = 4 << 20;

/// The span deletions of one commit in a memtable.
pub(crate) struct Deletion {
    pub(crate) commit: Arc<Commit>,
    /// The number of its batch.
    sequence: u64,
    lease: Option<LeaseId>,
    all: SpanSet,
    /// The spans in the order of the commit, each without the keys of earlier ones.
    pieces: Vec<DeletedSpan>,
}

impl Deletion {
    /// Returns `None` if the commit names all its keys.
    pub(crate) fn of(commit: &Arc<Commit>, sequence: u64) -> Option<Self> {
        let deletions = commit.span_deletions.as_ref()?;
        let (mut all, mut pieces) = (SpanSet::default(), Vec::new());
        for whole in &deletions.spans {
            pieces.extend(
                all.insert(&whole.span).into_iter().map(|span| DeletedSpan { span, ..*whole }),
            );
        }
        Some(Self { commit: Arc::clone(commit), sequence, lease: deletions.lease, all, pieces })
    }

    /// The number of bytes that these span deletions add to the size of the memtable.
    pub(crate) fn bytes(&self) -> usize {
        let deletions = self.commit.span_deletions.iter();
        let own =
            deletions.flat_map(|deletions| &deletions.spans).map(|DeletedSpan { span, .. }| {
                4 * size_of::<KeySpan>()
                    + span.start.len()
                    + span.end.as_ref().map_or(0, Bytes::len)
            });
        let named = self.commit.span_deletions.as_ref().map_or(0, |deletions| deletions.bytes);
        own.sum::<usize>() + usize::try_from(named).unwrap_or(usize::MAX).min(COUNTED_BYTES_MAX)
    }

    fn covers(&self, key: &[u8], lease: Option<LeaseId>) -> bool {
        (self.lease.is_none() || self.lease == lease) && self.all.contains(key)
    }

    /// The deleted keys from `start` on, in key order.
    pub(crate) fn keys_from<'a>(&'a self, levels: &'a Levels, start: &Bytes) -> DeletedKeys<'a> {
        DeletedKeys::new(levels, self, self.all.spans().map(|span| span.from(start)).collect())
    }

    /// The rows of the [index of leases](attached) among which it removes some.
    pub(crate) fn attached_rows(&self) -> KeySpan {
        let of_lease = |lease| attached::rows(lease, &KeySpan::all());
        self.lease.map_or_else(|| KeySpan::prefix(attached::PREFIX), of_lease)
    }

    /// The place of a key that the commit changes. `None` if the commit names the key.
    pub(crate) fn place_of(&self, key: &Bytes) -> Option<Place> {
        let piece = self.pieces.iter().position(|piece| piece.span.contains(key))?;
        let is_named = self.commit.changes.iter().any(|change| change.key == key);
        (!is_named).then(|| Place { named: self.pieces[piece].place, piece, key: key.clone() })
    }

    /// The changes of the commit from `place` on.
    pub(crate) fn changes_from<'a>(
        &'a self,
        levels: &'a Levels,
        place: Place,
    ) -> Result<Changes<'a>, EngineError> {
        let mut changes = Changes { levels, deletion: self, place, keys: None, head: None };
        changes.head = changes.find()?;
        Ok(changes)
    }
}

/// All changes of a commit with span deletions, in the order of its operations.
///
/// A reader should keep this value between the parts of a commit. A new cursor can cost as much as all keys that are left: after
/// an interrupted flush, it skips their tombstones in `Latest`. With a cursor for each part, the next flush would be quadratic.
pub(crate) struct Changes<'a> {
    levels: &'a Levels,
    deletion: &'a Deletion,
    /// The place of `head`.
    place: Place,
    /// The keys after `head` in its piece. `None` if the commit names `head`.
    keys: Option<DeletedKeys<'a>>,
    head: Option<Change>,
}

impl Changes<'_> {
    /// The place of the next change; `None` after the last one.
    pub(crate) fn place(&self) -> Option<&Place> {
        self.head.as_ref().map(|_| &self.place)
    }

    /// The next change. After an error, this value must not be used.
    pub(crate) fn next(&mut self) -> Result<Option<Change>, EngineError> {
        let Some(change) = self.head.take() else { return Ok(None) };
        self.place.named += usize::from(self.keys.is_none());
        self.head = self.find()?;
        Ok(Some(change))
    }

    /// Finds the next change, and moves the place to it.
    fn find(&mut self) -> Result<Option<Change>, EngineError> {
        let Self { levels, deletion, place, keys, .. } = self;
        let named = deletion.commit.changes.get(place.named);
        while let Some(piece) = deletion.pieces.get(place.piece)
            && (piece.place <= place.named || named.is_none())
        {
            let open = || DeletedKeys::new(levels, deletion, [piece.span.from(&place.key)].into());
            if let Some(key) = keys.get_or_insert_with(open).next()? {
                place.key = key.clone();
                return Ok(Some(Change { key, record: None, position: piece.position }));
            }
            (place.piece, place.key, *keys) = (place.piece + 1, Bytes::new(), None);
        }
        Ok(named.cloned())
    }
}

/// A place among the changes of a commit with span deletions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Place {
    /// The next named change, the next piece, and the next key in this piece.
    named: usize,
    piece: usize,
    key: Bytes,
}

impl From<Change> for EventKey {
    fn from(change: Change) -> Self {
        Self { deleted: change.record.is_none(), key: change.key, position: change.position }
    }
}

/// The span deletions that a reader sees, the oldest first.
#[derive(Default)]
pub(crate) struct Deletions<'a>(Vec<&'a Deletion>);

impl<'a> Deletions<'a> {
    /// Those up to a revision.
    pub(crate) fn at(levels: &'a Levels, at: Revision) -> Self {
        Self(levels.deletions().take_while(|deletion| deletion.commit.revision <= at).collect())
    }

    /// Those up to the batch with this number.
    pub(crate) fn up_to_batch(levels: &'a Levels, sequence: u64) -> Self {
        Self(levels.deletions().take_while(|deletion| deletion.sequence <= sequence).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The first revision at which a span deletion covers `record`.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn end_of(&self, record: &Record) -> Option<Revision> {
        let written = record.mod_revision;
        // broken DeletesLaterVersions: let written = Revision(0);
        let mut later = self.0.iter().filter(|deletion| deletion.commit.revision > written);
        let key = || crate::record::key_of(&record.encoded);
        Some(later.find(|deletion| deletion.covers(key(), record.lease))?.commit.revision)
    }

    /// Returns `record` unless it is deleted.
    pub(crate) fn keep(&self, record: Option<Record>) -> Option<Record> {
        record.filter(|record| self.end_of(record).is_none())
    }

    /// Whether a meta row was removed after the batch with the number `written`. The engine's rows have the number 0.
    pub(crate) fn removes(&self, row: &[u8], written: u64) -> bool {
        let mut later = self.0.iter().filter(|deletion| deletion.sequence > written);
        later.any(|deletion| {
            attached::parse(row).is_some_and(|(lease, key)| deletion.covers(key, Some(lease)))
        })
    }
}

/// The keys that a commit deletes in some of its spans without naming them.
pub(crate) struct DeletedKeys<'a> {
    levels: &'a Levels,
    deletion: &'a Deletion,
    spans: VecDeque<KeySpan>,
    /// The state before the commit, in the current span.
    before: Option<Before<'a>>,
}

enum Before<'a> {
    Keys(Merge<'a>),
    Attached(MetaScan<'a>),
}

impl<'a> DeletedKeys<'a> {
    fn new(levels: &'a Levels, deletion: &'a Deletion, mut spans: VecDeque<KeySpan>) -> Self {
        spans.retain(|span| !span.is_empty());
        Self { levels, deletion, spans, before: None }
    }

    /// The next key. It does not keep a value in memory.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>, EngineError> {
        let own = stamp(self.deletion.commit.revision);
        while let Some(key) = self.next_existing()? {
            let mut versions =
                self.levels.memtables().filter_map(|all| all.versions.get(&key, own));
            if versions.all(|version| version.stamp < own) {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    fn next_existing(&mut self) -> Result<Option<Bytes>, EngineError> {
        loop {
            let key = match &mut self.before {
                Some(Before::Keys(merge)) => merge.next_live_key()?,
                Some(Before::Attached(rows)) => rows.next_row()?.map(|(row, _)| {
                    row.slice_ref(attached::parse(&row).expect("the span has only such rows").1)
                }),
                None => None,
            };
            if key.is_some() {
                return Ok(key);
            }
            let Some(span) = self.spans.pop_front() else { return Ok(None) };
            let Deletion { commit, sequence, lease, .. } = self.deletion;
            self.before = Some(match lease {
                None => Before::Keys(self.levels.merge(
                    &span,
                    commit.revision.previous(),
                    false,
                    Values::Skip,
                )?),
                Some(lease) => {
                    let rows = attached::rows(*lease, &span);
                    Before::Attached(MetaScan::new(self.levels, &rows, sequence - 1, None)?)
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::mem::MemEngine;
    use crate::types::SpanDeletions;
    use crate::{Batch, State};

    /// One cursor prefetches all these keys, so only a second cursor would need the engine.
    #[test]
    fn a_reader_opens_one_cursor_for_all_parts_of_a_deletion() {
        const KEYS: u8 = 10;
        let engine = Arc::new(MemEngine::new());
        let mut state = State::open(Arc::clone(&engine)).unwrap();
        let batch = |index, commit| Batch {
            index,
            term: 1,
            commit: Some(Arc::new(commit)),
            ..Batch::default()
        };
        let put = |key| {
            let record = Record::new(&[key], Revision(2), Revision(2), 1, b"", None);
            Change { key: vec![key].into(), record: Some(record), position: 0 }
        };
        state.apply(batch(1, Commit::new(Revision(2), (0..KEYS).map(put).collect())));
        let done = state.freeze().unwrap().run().unwrap();
        drop(state.finish(done));
        let spans = vec![DeletedSpan { place: 0, position: 0, span: KeySpan::all() }];
        let all = SpanDeletions { spans, lease: None, keys: KEYS.into(), bytes: 0 };
        let span_deletions = Some(Box::new(all));
        state.apply(batch(2, Commit { span_deletions, ..Commit::new(Revision(3), Vec::new()) }));

        let view = state.view();
        let mut parts = view.events(Revision(3)..=Revision(3)).unwrap();
        let first = parts.next().unwrap().unwrap();
        assert!(first.continues);
        engine.fail_reads(true);
        let rest: usize = parts.map(|part| part.unwrap().changes.len()).sum();
        assert_eq!(first.changes.len() + rest, usize::from(KEYS));
    }
}
