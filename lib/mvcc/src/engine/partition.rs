//! Stores the states of many ranges in one engine.
//!
//! A store has thousands of ranges, but only one disk. A [`Partition`] is an [`Engine`] that shows the rows of one range
//! in another engine, where each key has the number of its partition as its prefix. So erasing a partition never touches
//! another range. A [split](crate::SplitOrMerge) gives some rows a new prefix, which the engine does without copying them.
//!
//! [`run_together`](crate::run_together()) runs the flushes of many
//! partitions in one write, and their states share one snapshot afterwards.
//!
//! Caveat: a partition keeps its old snapshot, and with it disk space, until it takes a new one
//! ([`Partition::snapshot`]).

use std::borrow::Cow;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::{Engine, EngineError, Fill, Replace, Sink, Snapshot, Superseded, Table, Visit, Write};
use crate::types::{KeySpan, Revision};

/// The length of the number that comes first in each key. It is big endian, so that the rows are ordered by it.
const NUMBER_BYTES: usize = 8;

/// Longer keys are copied to the heap to read them.
const SHORT_KEY_BYTES: usize = 248;

/// A span of a partition, as keys of the inner engine.
fn inner_span(number: u64, start: &[u8], end: Option<&[u8]>) -> (Bytes, Bytes) {
    (row(number, start), end.map_or_else(|| row(number + 1, &[]), |end| row(number, end)))
}

/// Converts rows of a partition to rows of the inner engine.
pub(crate) struct Inward<'a> {
    number: u64,
    inner: &'a mut dyn Sink,
    row: Vec<u8>,
}

impl Inward<'_> {
    fn convert(&mut self, key: &[u8]) {
        self.row.clear();
        self.row.put_u64(self.number);
        self.row.put_slice(key);
    }
}

impl Sink for Inward<'_> {
    fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) -> Result<(), EngineError> {
        self.convert(key);
        self.inner.set(table, &self.row, value)
    }

    fn supersede(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        old: Superseded<'_>,
    ) -> Result<(), EngineError> {
        self.convert(key);
        let key_len = self.row.len();
        self.row.put_u64(self.number);
        self.row.put_slice(old.prefix);
        let (key, prefix) = self.row.split_at(key_len);
        self.inner.supersede(key, value, Superseded { prefix, ..old })
    }
}

/// An engine inside another engine. See the [module](self).
pub struct Partition<E: Engine> {
    inner: Arc<E>,
    number: u64,
}

impl<E: Engine> Partition<E> {
    /// Returns partition `number` of `inner`. There may be several instances of one
    /// partition, but only one may write at a time.
    ///
    /// # Panics
    /// If `number` is `u64::MAX`, because no key could mark the end of the partition.
    pub fn new(inner: Arc<E>, number: u64) -> Partition<E> {
        assert!(number < u64::MAX, "there must be a number after the last partition");
        Partition { inner, number }
    }

    /// Replaces the rows of a table from `start` on by those of `source`, or by nothing. The result is for the inner engine.
    pub(crate) fn replaced(&self, table: Table, start: &[u8], source: Option<&Self>) -> Replace {
        self.replaced_in(table, start, None, source)
    }

    /// Like [`Partition::replaced`], for the rows before `end`.
    pub(crate) fn replaced_in(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        source: Option<&Self>,
    ) -> Replace {
        let (start, end) = inner_span(self.number, start, end);
        let source = source.map(Self::number);
        Replace { table, span: KeySpan::new(start, end), source }
    }

    /// The engine that contains the partition.
    #[must_use]
    pub fn inner(&self) -> &Arc<E> {
        &self.inner
    }

    /// The number of the partition.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The numbers of all partitions of `inner` that contain data, in order.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn numbers(inner: &E) -> Result<Vec<u64>, EngineError> {
        let snapshot = inner.snapshot()?;
        let mut numbers = Vec::new();
        // Each partition that contains data has a mark in its meta table.
        let mut next = Some(0_u64);
        while let Some(from) = next.take() {
            let mut found = None;
            snapshot.scan(Table::Meta, &from.to_be_bytes(), None, &mut |key, _| {
                found = number_of(key);
                ControlFlow::Break(())
            })?;
            if let Some(number) = found {
                numbers.push(number);
                next = number.checked_add(1);
            }
        }
        Ok(numbers)
    }

    /// This partition's part of a snapshot of the inner engine.
    pub(crate) fn view_of(&self, inner: &Arc<E::Snapshot>) -> PartitionSnapshot<E::Snapshot> {
        PartitionSnapshot { inner: Arc::clone(inner), number: self.number }
    }

    /// A sink for rows of this partition that passes them to a sink of the inner engine.
    pub(crate) fn inward<'a>(&'a self, inner: &'a mut dyn Sink) -> Inward<'a> {
        Inward { number: self.number, inner, row: Vec::new() }
    }
}

/// The number of the partition that contains this key of the inner engine. `None` if the key is too short for that.
#[must_use]
pub fn number_of(key: &[u8]) -> Option<u64> {
    key.first_chunk::<NUMBER_BYTES>().copied().map(u64::from_be_bytes)
}

/// Adds `shift` to the number with which a key of the inner engine begins, modulo 2^64.
#[must_use]
#[inline]
pub fn shifted(key: &[u8], shift: u64) -> Cow<'_, [u8]> {
    let mut key = Cow::Borrowed(key);
    if shift != 0 {
        shift_in_place(key.to_mut(), shift);
    }
    key
}

/// Like [`shifted`], without a copy.
pub fn shift_in_place(key: &mut [u8], shift: u64) {
    if let Some(number) = key.first_chunk_mut() {
        *number = u64::from_be_bytes(*number).wrapping_add(shift).to_be_bytes();
    }
}

/// The key of the inner engine for a key of this partition.
fn row(number: u64, key: &[u8]) -> Bytes {
    let mut row = BytesMut::with_capacity(NUMBER_BYTES + key.len());
    row.put_u64(number);
    row.put_slice(key);
    row.freeze()
}

impl<E: Engine> Engine for Partition<E> {
    type Snapshot = PartitionSnapshot<E::Snapshot>;

    fn write(&self, batch: &[Write]) -> Result<(), EngineError> {
        self.replace(&[], batch)
    }

    fn write_with(&self, spans: &[Replace], fill: Fill<'_>) -> Result<(), EngineError> {
        let inner = |&Replace { table, ref span, source }| {
            let (start, end) = inner_span(self.number, &span.start, span.end.as_deref());
            Replace { table, span: KeySpan::new(start, end), source }
        };
        let spans: Vec<Replace> = spans.iter().map(inner).collect();
        self.inner.write_with(&spans, &|sink| fill(&mut self.inward(sink)))
    }

    fn pause(&self) {
        self.inner.pause();
    }

    fn snapshot(&self) -> Result<Self::Snapshot, EngineError> {
        Ok(self.view_of(&Arc::new(self.inner.snapshot()?)))
    }

    /// The size of the whole engine.
    fn size_bytes(&self) -> Result<(u64, u64), EngineError> {
        self.inner.size_bytes()
    }

    fn shrink(&self) -> Result<(), EngineError> {
        self.inner.shrink()
    }
}

/// A snapshot of a partition.
pub struct PartitionSnapshot<S: Snapshot> {
    inner: Arc<S>,
    number: u64,
}

/// Passes the key of a row to `read`. Usually this needs no allocation.
fn with_row<T>(number: u64, key: &[u8], read: impl FnOnce(&[u8]) -> T) -> T {
    let mut short = [0; NUMBER_BYTES + SHORT_KEY_BYTES];
    let Some(place) = short.get_mut(NUMBER_BYTES..NUMBER_BYTES + key.len()) else {
        return read(&row(number, key));
    };
    place.copy_from_slice(key);
    short[..NUMBER_BYTES].copy_from_slice(&number.to_be_bytes());
    read(&short[..NUMBER_BYTES + key.len()])
}

impl<S: Snapshot> Snapshot for PartitionSnapshot<S> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        with_row(self.number, key, |row| self.inner.get(table, row))
    }

    fn get_once(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        with_row(self.number, key, |row| self.inner.get_once(table, row))
    }

    fn scan_spans(
        &self,
        table: Table,
        spans: &[std::ops::Range<Bytes>],
        visit: &mut dyn FnMut(&[u8], usize),
    ) -> Result<(), EngineError> {
        let row = |key| with_row(self.number, key, Bytes::copy_from_slice);
        let spans: Vec<_> = spans.iter().map(|span| row(&span.start)..row(&span.end)).collect();
        self.inner.scan_spans(table, &spans, &mut |key, len| visit(&key[NUMBER_BYTES..], len))
    }

    fn get_summary(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        with_row(self.number, key, |row| self.inner.get_summary(row))
    }

    fn scan_summaries(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        let (start, end) = inner_span(self.number, start, end);
        self.inner.scan_summaries(&start, Some(&end), &mut |key, summary| {
            visit(&key[NUMBER_BYTES..], summary)
        })
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        let (start, end) = inner_span(self.number, start, end);
        self.inner
            .scan(table, &start, Some(&end), &mut |key, value| visit(&key[NUMBER_BYTES..], value))
    }

    fn scan_shared(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let (start, end) = inner_span(self.number, start, end);
        self.inner.scan_shared(table, &start, Some(&end), &mut |key, value| {
            visit(&key[NUMBER_BYTES..], value)
        })
    }

    fn scan_until(
        &self,
        revision: Revision,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let (start, end) = inner_span(self.number, start, end);
        self.inner.scan_until(revision, &start, Some(&end), &mut |key, value| {
            visit(&key[NUMBER_BYTES..], value)
        })
    }

    fn scan_keys(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let (start, end) = inner_span(self.number, start, end);
        self.inner.scan_keys(table, &start, Some(&end), &mut |key| visit(&key[NUMBER_BYTES..]))
    }

    fn row_bytes(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<u64, EngineError> {
        let (start, end) = inner_span(self.number, start, end);
        self.inner.row_bytes(table, &start, Some(&end))
    }

    fn scan_back(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        let (start, end) = inner_span(self.number, start, end);
        self.inner.scan_back(table, &start, Some(&end), &mut |key, value| {
            visit(&key[NUMBER_BYTES..], value)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::conformance;
    use super::super::mem::MemEngine;
    use super::*;
    use crate::{Batch, Change, Commit, Record, State, run_together};

    fn put(key: &str, value: &str) -> Write {
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        Write::Put(Table::Meta, bytes(key), bytes(value))
    }

    #[test]
    fn conforms_between_other_partitions() {
        let among = || {
            let inner = Arc::new(MemEngine::new());
            for number in [6, 8] {
                let rows = ["", "a", "k", "\u{10ffff}"].map(|key| put(key, "of another partition"));
                Partition::new(Arc::clone(&inner), number).write(&rows).unwrap();
            }
            Partition::new(inner, 7)
        };
        conformance::run(among, |partition| Partition::new(Arc::clone(partition.inner()), 7));
    }

    /// Applies a commit that puts one key.
    fn apply(state: &mut State<Partition<MemEngine>>, key: &'static str) {
        let (index, revision) = (state.applied().index + 1, state.revision().next());
        let record = Record::new(key.as_bytes(), revision, revision, 1, b"value", None);
        let changes = vec![Change { key: record.key(), record: Some(record), position: 0 }];
        let commit = Some(Arc::new(Commit::new(revision, changes)));
        state.apply(Batch { index, term: 1, commit, ..Batch::default() });
    }

    #[test]
    fn one_write_contains_many_flushes() {
        let inner = Arc::new(MemEngine::new());
        let open = |number| State::open(Arc::new(Partition::new(Arc::clone(&inner), number)));
        let mut states: Vec<_> = (0..3).map(|number| open(number).unwrap()).collect();
        apply(&mut states[0], "a");
        apply(&mut states[2], "c");
        apply(&mut states[2], "d");
        // Only one write succeeds.
        inner.fail_writes_after(Some(1));
        let jobs = [states[0].freeze(), states[2].freeze(), states[1].reload()].map(Option::unwrap);
        let done = run_together(&jobs).unwrap();
        for (number, done) in [0, 2, 1].into_iter().zip(done) {
            drop(states[number].finish(done));
        }
        let durable: Vec<_> = states.iter().map(|state| state.durable().index).collect();
        assert_eq!(durable, [1, 0, 2]);
        for (number, keys) in [&["a"][..], &[], &["c", "d"]].into_iter().enumerate() {
            let again = open(number as u64).unwrap();
            assert_eq!(again.live_keys(), keys.len() as u64, "partition {number}");
            for key in keys {
                let view = again.view();
                assert!(view.get(key.as_bytes(), view.revision()).unwrap().is_some(), "{key}");
            }
        }
    }

    #[test]
    fn a_failed_write_stores_none_of_the_flushes() {
        let inner = Arc::new(MemEngine::new());
        let open = |number| State::open(Arc::new(Partition::new(Arc::clone(&inner), number)));
        let mut states: Vec<_> = (0..2).map(|number| open(number).unwrap()).collect();
        states.iter_mut().for_each(|state| apply(state, "k"));
        let jobs: Vec<_> = states.iter_mut().map(|state| state.freeze().unwrap()).collect();
        inner.fail_writes_after(Some(0));
        assert!(run_together(&jobs).is_err());
        assert_eq!(Partition::numbers(&*inner).unwrap(), []);
        let none: [crate::Job<Partition<MemEngine>>; 0] = [];
        assert_eq!(run_together(&none).unwrap().len(), 0);
    }

    #[test]
    fn erasing_a_range_keeps_its_neighbours() {
        for erased in 1..=3 {
            let inner = Arc::new(MemEngine::new());
            let open =
                |number| State::open(Arc::new(Partition::new(Arc::clone(&inner), number))).unwrap();
            // Range 1 is created separately, and range 3 by a split of range 2.
            for (number, key) in [(1, "a"), (2, "b"), (2, "c")] {
                let mut state = open(number);
                apply(&mut state, key);
                state.freeze().unwrap().run().unwrap();
            }
            let applied = crate::AppliedMark { index: 9, term: 1 };
            let right_hand = crate::RightHand { partition: 3, applied, meta: Vec::new() };
            let keys = crate::MovedKeys::Out("c".into(), Some(right_hand));
            let split = crate::SplitOrMerge { applied, span_version: 1, meta: Vec::new(), keys };
            open(2).split_merge_writer().unwrap().run(&split).unwrap();
            crate::clear(&Partition::new(Arc::clone(&inner), erased)).unwrap();
            for (number, key) in (1..).zip(["a", "b", "c"]) {
                let mut rows = Vec::new();
                let whole = Partition::new(Arc::clone(&inner), number).snapshot().unwrap();
                let mut visit = |row: &[u8]| {
                    rows.push(Bytes::copy_from_slice(row));
                    ControlFlow::Continue(())
                };
                whole.scan_keys(Table::Latest, &[], None, &mut visit).unwrap();
                assert_eq!(rows, Vec::from_iter((number != erased).then_some(key)), "{erased}");
            }
        }
    }

    #[test]
    fn partitions_are_isolated() {
        let inner = Arc::new(MemEngine::new());
        let [a, b, c] = [0, 1, 0xff].map(|number| Partition::new(Arc::clone(&inner), number));
        a.write(&[put("", "a"), put("k", "a")]).unwrap();
        b.write(&[put("k", "b")]).unwrap();
        c.write(&[put("\u{10ffff}", "c")]).unwrap();
        let rows = |partition: &Partition<MemEngine>, back: bool| {
            let mut rows = Vec::new();
            let snapshot = partition.snapshot().unwrap();
            let visit: Visit<'_> = &mut |key, value| {
                rows.push((key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            };
            match back {
                true => snapshot.scan_back(Table::Meta, b"", None, visit).unwrap(),
                false => snapshot.scan(Table::Meta, b"", None, visit).unwrap(),
            }
            rows
        };
        let of = |rows: &[(&str, &str)]| {
            rows.iter()
                .map(|(key, value)| (key.as_bytes().to_vec(), value.as_bytes().to_vec()))
                .collect::<Vec<_>>()
        };
        assert_eq!(rows(&a, false), of(&[("", "a"), ("k", "a")]));
        assert_eq!(rows(&a, true), of(&[("k", "a"), ("", "a")]));
        assert_eq!(rows(&b, false), of(&[("k", "b")]));
        assert_eq!(rows(&c, true), of(&[("\u{10ffff}", "c")]));
        assert_eq!(Partition::numbers(&*inner).unwrap(), [0, 1, 0xff]);
        b.write(&[Write::Delete(Table::Meta, Bytes::from_static(b"k"))]).unwrap();
        assert_eq!(Partition::numbers(&*inner).unwrap(), [0, 0xff]);
    }
}
