//! Keys that a state stores, but does not show yet. A merge of two ranges *stages* them in steps, and its last step shows them all.
//!
//! Staged keys follow all other keys, and have no history. Their records are ordinary rows of `Latest`, so the last step copies no
//! values. A view ends each read of that table at [`Staged::from`]. The meta table has the rest:
//!
//! | key | value |
//! |---|---|
//! | `staged/` | the [`Staged`]: three numbers of 8 bytes (big endian), and the key |
//! | `staged/` and an [`attached`](crate::attached) row | nothing. The last step removes the prefix |
//!
//! Only a [`SplitOrMerge`](crate::SplitOrMerge) writes these rows, so they are never in a memtable. An export contains the staged keys. Counts,
//! sizes and hashes of keys ignore them.

use std::borrow::Cow;
use std::ops::ControlFlow;

use bytes::{BufMut, Bytes, BytesMut};

use crate::disk::{Disk, read_record};
use crate::engine::{EngineError, Snapshot, Table};
use crate::{KeySpan, Record, Revision, View, layout};

/// The key of the row with the [`Staged`], and the prefix of the other rows.
pub const PREFIX: &[u8] = b"staged/";

/// Describes the staged keys of a state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Staged {
    /// The state shows only the keys before this one.
    pub from: Bytes,
    /// The number of staged keys.
    pub keys: u64,
    /// The [span version](View::span_version) with which they are meant to appear.
    pub span_version: u64,
    /// The revision at which they were read.
    pub revision: Revision,
}

impl Staged {
    pub(crate) fn row(&self) -> (Bytes, Bytes) {
        let mut value = BytesMut::new();
        value.put_u64(self.keys);
        value.put_u64(self.span_version);
        value.put_i64(self.revision.0);
        value.put_slice(&self.from);
        (PREFIX.into(), value.freeze())
    }

    pub(crate) fn load(snapshot: &dyn Snapshot) -> Result<Option<Self>, EngineError> {
        let Some(row) = snapshot.get(Table::Meta, &layout::meta_row(PREFIX))? else {
            return Ok(None);
        };
        let (&[keys, span_version, revision, ..], _) = row.as_chunks::<8>() else {
            return Err(EngineError::Corrupted("the row of staged keys is too short".to_owned()));
        };
        Ok(Some(Self {
            from: Bytes::copy_from_slice(&row[3 * 8..]),
            keys: u64::from_be_bytes(keys),
            span_version: u64::from_be_bytes(span_version),
            revision: Revision(i64::from_be_bytes(revision)),
        }))
    }
}

/// The meta rows of staged keys, as keys of the engine.
pub(crate) fn meta_span() -> KeySpan {
    KeySpan::prefix(&layout::meta_row(PREFIX))
}

impl Disk {
    /// The key at which the visible rows of `Latest` end.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn visible_end(&self) -> Option<&Bytes> {
        // broken ShowsStagedKeys: return None;
        self.staged.as_ref().map(|staged| &staged.from)
    }

    /// The part of a span that has no staged keys. It may be empty.
    pub(crate) fn visible<'a>(&self, span: &'a KeySpan) -> Cow<'a, KeySpan> {
        match self.visible_end() {
            Some(end) if span.is_before_end(end) => {
                Cow::Owned(KeySpan::new(span.start.clone(), end.clone()))
            }
            _ => Cow::Borrowed(span),
        }
    }

    /// The staged records from the key `start` on, up to about `bytes_max`.
    pub(crate) fn staged_records(
        &self,
        start: &[u8],
        bytes_max: usize,
    ) -> Result<Vec<Record>, EngineError> {
        let mut records = Vec::new();
        let mut bytes = 0;
        self.snapshot.scan_shared(Table::Latest, start, None, &mut |key, value| {
            bytes += value.len();
            records.push(read_record(key, value));
            if bytes < bytes_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        records.into_iter().collect()
    }

    /// The number of rows of `Latest` in a span, whether they are staged or not.
    pub(crate) fn count_rows(&self, start: &[u8], end: Option<&[u8]>) -> Result<u64, EngineError> {
        let mut count = 0;
        self.snapshot.scan_keys(Table::Latest, start, end, &mut |_| {
            count += 1;
            ControlFlow::Continue(())
        })?;
        Ok(count)
    }

    /// The uncompressed size of the rows for staged keys, in bytes.
    pub(crate) fn staged_bytes(&self) -> Result<u64, EngineError> {
        let Some(staged) = &self.staged else { return Ok(0) };
        let KeySpan { start, end } = meta_span();
        let meta_bytes = self.snapshot.row_bytes(Table::Meta, &start, end.as_deref())?;
        Ok(meta_bytes + self.snapshot.row_bytes(Table::Latest, &staged.from, None)?)
    }
}

impl View {
    /// The keys that this state stores without showing them.
    #[must_use]
    pub fn staged(&self) -> Option<&Staged> {
        self.levels().disk.staged.as_ref()
    }

    /// The last of those keys.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn last_staged_key(&self) -> Result<Option<Bytes>, EngineError> {
        let Some(Staged { from, .. }) = self.staged() else { return Ok(None) };
        let mut last = None;
        self.levels().disk.snapshot.scan_back(Table::Latest, from, None, &mut |key, _| {
            last = Some(Bytes::copy_from_slice(key));
            ControlFlow::Break(())
        })?;
        Ok(last)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::engine::Engine as _;
    use crate::engine::mem::MemEngine;
    use crate::engine::partition::Partition;
    use crate::{
        AppliedMark, Arrival, Batch, Change, Commit, Import, LeaseId, Limits, MovedKeys, RightHand,
        SplitOrMerge, State, attached,
    };

    type Range = State<Partition<MemEngine>>;

    const LEASE: LeaseId = LeaseId(7);

    fn partition() -> Arc<Partition<MemEngine>> {
        Partition::new(MemEngine::new().into(), 1).into()
    }

    fn record(key: &str) -> Record {
        Record::new(key.as_bytes(), Revision(2), Revision(2), 1, b"value", Some(LEASE))
    }

    /// A state with the keys `a` and `b`, compacted at revision 3.
    fn left() -> Range {
        let mut state = State::open(partition()).unwrap();
        let change =
            |key| Change { key: record(key).key(), record: Some(record(key)), position: 0 };
        let commit = Some(Arc::new(Commit::new(Revision(2), vec![change("a"), change("b")])));
        let meta = ["a", "b"].map(|key| (attached::row(LEASE, key.as_bytes()), Some(Bytes::new())));
        state.apply(Batch { index: 1, term: 1, commit, meta: meta.into(), ..Batch::default() });
        let done = state.freeze().unwrap().run().unwrap();
        drop(state.finish(done));
        arrive(&mut state, &[], false, false);
        state
    }

    fn split_or_merge(state: &mut Range, keys: MovedKeys) {
        let applied = AppliedMark { index: state.applied().index + 1, term: 1 };
        // Views cache their counts by the span version, so it must change when keys appear.
        let is_staging = matches!(&keys, MovedKeys::In(arrival) if arrival.staged_for.is_some());
        let span_version = state.view().span_version() + u64::from(!is_staging);
        let split_or_merge = SplitOrMerge { applied, span_version, meta: Vec::new(), keys };
        let done = state.split_merge_writer().unwrap().run(&split_or_merge).unwrap();
        drop(state.split_or_merge_written(done));
    }

    fn arrive(state: &mut Range, keys: &[&str], keeps_staged: bool, stages: bool) {
        let arrival = Arrival {
            from: "n".into(),
            records: keys.iter().map(|key| record(key)).collect(),
            revision: Revision(3),
            compacted: Revision(3),
            protected_from: Revision(3),
            keeps_staged,
            staged_for: stages.then_some(9),
        };
        split_or_merge(state, MovedKeys::In(arrival));
    }

    /// The left state, which has staged `n`, `o` and `p` in two steps.
    fn staging() -> Range {
        let mut state = left();
        arrive(&mut state, &["n", "o"], false, true);
        arrive(&mut state, &["p"], true, true);
        state
    }

    /// The keys, on which all ways to read must agree.
    fn keys(state: &Range) -> String {
        let view = state.view();
        let at = view.revision();
        let all = KeySpan::all();
        let keys: Vec<_> = view.scan(&all, at).unwrap().map(|one| one.unwrap().key()).collect();
        let back = view.scan_back(&all, at).unwrap().map(|one| one.unwrap().key());
        assert!(back.eq(keys.iter().rev().cloned()));
        assert_eq!([view.count(&all, at).unwrap(), view.live_keys()], [keys.len() as u64; 2]);
        let leased = view.meta_scan(attached::PREFIX).unwrap().map(|row| row.unwrap().0);
        assert!(leased.eq(keys.iter().map(|key| attached::row(LEASE, key))));
        for key in ["a", "n", "p"].map(Bytes::from) {
            assert_eq!(view.get(&key, at).unwrap().is_some(), keys.contains(&key));
        }
        String::from_utf8(keys.concat()).unwrap()
    }

    #[test]
    fn staged_keys_appear_with_the_last_step() {
        let mut state = staging();
        assert_eq!(keys(&state), "ab");
        assert_eq!(state.row_bytes().unwrap(), left().row_bytes().unwrap());
        assert_eq!(state.view().middle_key(9).unwrap(), left().view().middle_key(9).unwrap());
        assert_eq!(state.view().last_staged_key().unwrap().unwrap(), "p");
        arrive(&mut state, &["q"], true, false);
        assert_eq!(keys(&state), "abnopq");

        let mut at_once = left();
        arrive(&mut at_once, &["n", "o", "p", "q"], false, false);
        assert_eq!(state.view().hash().unwrap(), at_once.view().hash().unwrap());
    }

    #[test]
    fn dropped_keys_leave_nothing_behind() {
        let mut state = staging();
        arrive(&mut state, &[], false, false);
        assert_eq!(keys(&state), "ab");
        assert_eq!(state.view().hash().unwrap(), left().view().hash().unwrap());
    }

    #[test]
    fn a_split_gives_staged_keys_to_neither_half() {
        let mut state = staging();
        let right_hand = RightHand { partition: 2, applied: state.applied(), meta: Vec::new() };
        split_or_merge(&mut state, MovedKeys::Out("b".into(), Some(right_hand)));
        let right_hand = Partition::new(Arc::clone(state.engine().inner()), 2);
        assert_eq!([keys(&state), keys(&State::open(right_hand.into()).unwrap())], ["a", "b"]);
        assert_eq!(state.view().staged(), None);
    }

    fn copy(state: &Range) -> Result<Range, crate::ImportError> {
        let mut import = Import::begin(partition(), Limits::default());
        for chunk in state.view().export() {
            import.push(&chunk.unwrap())?;
        }
        import.finish()
    }

    #[test]
    fn an_export_contains_the_staged_keys() {
        let mut state = copy(&staging()).unwrap();
        assert_eq!(keys(&state), "ab");
        arrive(&mut state, &[], true, false);
        assert_eq!(keys(&state), "abnop");
    }

    #[test]
    fn an_import_checks_the_number_of_staged_keys() {
        let state = staging();
        let (key, value) = Staged { keys: 2, ..state.view().staged().unwrap().clone() }.row();
        let write = crate::engine::Write::Put(Table::Meta, layout::meta_row(&key), value);
        state.engine().write(&[write]).unwrap();
        assert!(copy(&State::open(Arc::clone(state.engine())).unwrap()).is_err());
    }
}
