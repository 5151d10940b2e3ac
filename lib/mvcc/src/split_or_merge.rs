//! Applies a log entry that changes which keys a state has: a split or a merge of its range.
//!
//! A [`SplitMergeWriter`] does this with one atomic write, after a flush. Take a split of `[a, z)` at `n`:
//!
//! | table | rows from `n` on |
//! |---|---|
//! | `Latest`, `Versions` | get the partition of the *right-hand range*, which the engine does without copying them |
//! | `Events` | are written again for each half, because one row names many keys. They contain no values |
//! | `Meta` | only the [`attached`] rows move |
//!
//! A merge has one such entry for each of its steps. All but the last one only [stage](staging) keys.
//!
//! Views from before the entry keep all their keys. [`View::span_version`] tells them from later ones.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use crate::disk::Disk;
use crate::engine::partition::Partition;
use crate::engine::{Engine, EngineError, Replace, Sink, Table};
use crate::events::next_on_disk;
use crate::layout::{self, EventsWriter, Mark};
use crate::protected::Tally;
use crate::staging::{self, Staged};
use crate::{
    AppliedMark, Done, EventPosition, Job, KeySpan, Record, Revision, State, View, attached,
};

/// [`View::middle_key`] chooses among one to two times this number of keys from each table.
const SAMPLES: usize = 256;

/// The changes of such an entry.
#[derive(Clone, Debug)]
pub struct SplitOrMerge {
    /// The entry.
    pub applied: AppliedMark,
    /// The new [`View::span_version`], also of the right-hand range.
    pub span_version: u64,
    /// New meta rows, in key order. All must follow the [`attached`] rows.
    pub meta: Vec<(Bytes, Bytes)>,
    /// The keys that leave or arrive.
    pub keys: MovedKeys,
}

/// The direction of a [`SplitOrMerge`].
#[derive(Clone, Debug)]
pub enum MovedKeys {
    /// The keys from this one on move to the right-hand range with their history. Without such a range, they are dropped. Staged keys are
    /// always dropped.
    Out(Bytes, Option<RightHand>),
    /// Keys without a history arrive.
    In(Arrival),
}

/// The keys of one step of a merge.
#[derive(Clone, Debug)]
pub struct Arrival {
    /// The boundary: all arriving keys are at or after it, and all keys that the state shows are before it.
    pub from: Bytes,
    /// The versions of the arriving keys in key order, all older than `protected_from`.
    pub records: Vec<Record>,
    /// The state has at least this revision afterwards.
    pub revision: Revision,
    /// The state's compacted revision is at least this one afterwards. It must not exceed `revision`.
    pub compacted: Revision,
    /// The state keeps no history before this revision, which must not exceed `compacted`.
    pub protected_from: Revision,
    /// Whether the records are appended to the staged keys. Otherwise the staged keys are dropped.
    pub keeps_staged: bool,
    /// The keys are staged for this [span version](Staged::span_version). With `None`, the state shows them all.
    pub staged_for: Option<u64>,
}

/// The new state that receives keys.
#[derive(Clone, Debug)]
pub struct RightHand {
    /// An empty partition with a higher number than that of the old state.
    pub partition: u64,
    /// The entry at which it begins.
    pub applied: AppliedMark,
    /// Like [`SplitOrMerge::meta`].
    pub meta: Vec<(Bytes, Bytes)>,
}

/// Takes the key and the value of a meta row.
pub type WriteRow<'a> = &'a mut dyn FnMut((Bytes, Bytes)) -> Result<(), EngineError>;

type Derive<'a> = &'a dyn Fn(WriteRow<'_>) -> Result<(), EngineError>;

/// Writes one [`SplitOrMerge`], on any thread. See [`State::split_merge_writer`].
pub struct SplitMergeWriter<E: Engine> {
    job: Job<Partition<E>>,
    view: View,
}

impl<E: Engine> State<Partition<E>> {
    /// Begins to apply a [`SplitOrMerge`]. Apply nothing else until [`State::split_or_merge_written`]. Returns `None` if a job is running,
    /// or if the state needs a flush first.
    pub fn split_merge_writer(&mut self) -> Option<SplitMergeWriter<E>> {
        let view = (self.durable() == self.applied()).then(|| self.view())?;
        Some(SplitMergeWriter { job: self.reload()?, view })
    }
}

impl<E: Engine> SplitMergeWriter<E> {
    /// The state before the entry.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns when the entry is durable. The time depends on the number of keys and events, but not on their values.
    ///
    /// # Errors
    /// Those of the engine. Nothing has changed then, and the call may be retried.
    pub fn run(&self, split_or_merge: &SplitOrMerge) -> Result<Done, EngineError> {
        self.run_with(split_or_merge, &|_| Ok(()))
    }

    /// Like [`SplitMergeWriter::run`]. If keys leave, the state also gets the rows of `derive`, which need not fit into memory. They must
    /// be in key order, between the [`attached`] rows and [`SplitOrMerge::meta`].
    ///
    /// # Errors
    /// Those of the engine and of `derive`.
    pub fn run_with(
        &self,
        split_or_merge: &SplitOrMerge,
        derive: Derive<'_>,
    ) -> Result<Done, EngineError> {
        let (applied, span_version) = (split_or_merge.applied, split_or_merge.span_version);
        let mark = Mark { applied, span_version, ..self.job.mark };
        match &split_or_merge.keys {
            MovedKeys::Out(from, right_hand) => {
                self.give(mark, derive, &split_or_merge.meta, from, right_hand.as_ref())?
            }
            MovedKeys::In(arrival) => self.take(mark, &split_or_merge.meta, arrival)?,
        }
        let disk = Disk::load(Box::new(self.job.engine.snapshot()?))?;
        Ok(Done { ticket: self.job.ticket.clone(), disk })
    }

    fn take(
        &self,
        mut mark: Mark,
        meta: &[(Bytes, Bytes)],
        arrival: &Arrival,
    ) -> Result<(), EngineError> {
        let Arrival { from, records, revision, compacted, keeps_staged, staged_for, .. } = arrival;
        mark.revision = mark.revision.max(*revision);
        mark.compacted = mark.compacted.max(*compacted);
        mark.protected_from = mark.protected_from.max(arrival.protected_from);

        // 1. The keys of earlier steps stay where they are, or are dropped. Their meta rows remain only while they are staged.
        let kept = if *keeps_staged { self.view.staged() } else { None };
        let shows_kept = kept.is_some() && staged_for.is_none();
        let mut spans = Vec::new();
        if let Some(staged) = self.view.staged() {
            if !keeps_staged {
                let span = KeySpan { start: staged.from.clone(), end: None };
                spans.push(Replace { table: Table::Latest, span, source: None });
            }
            if !keeps_staged || shows_kept {
                spans.push(Replace {
                    table: Table::Meta,
                    span: staging::meta_span(),
                    source: None,
                });
            }
        }

        // 2. The meta rows decide whether views show the keys.
        let keys = kept.map_or(0, |staged| staged.keys) + records.len() as u64;
        let mut rows = meta.to_vec();
        let mut prefix: &[u8] = &[];
        if let Some(span_version) = *staged_for {
            rows.push(Staged { from: from.clone(), keys, span_version, revision: *revision }.row());
            prefix = staging::PREFIX;
        } else {
            mark.live_keys += keys;
        }
        for record in records {
            if let Some(lease) = record.lease {
                let row = [prefix, &attached::row(lease, &record.key())].concat();
                rows.push((row.into(), Bytes::new()));
            }
        }
        rows.sort();

        self.job.engine.write_with(&spans, &|sink| {
            for record in records {
                sink.set(Table::Latest, &record.key(), Some(&record.encoded))?;
            }
            sink.set(Table::Meta, layout::MARK, Some(&mark.encode()))?;
            if shows_kept { self.attach_staged(&rows, sink) } else { write_meta(&rows, sink) }
        })
    }

    /// Attaches the staged keys to their leases, and writes the sorted `rows` between those rows.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn attach_staged(
        &self,
        mut rows: &[(Bytes, Bytes)],
        sink: &mut dyn Sink,
    ) -> Result<(), EngineError> {
        let span = KeySpan::prefix(&[staging::PREFIX, attached::PREFIX].concat());
        let mut staged = self.view.meta_rows(&span)?;
        while let Some((row, value)) = staged.next_row()? {
            // broken DetachesStagedKeys: break;
            let row = row.slice(staging::PREFIX.len()..);
            let (before, after) = rows.split_at(rows.partition_point(|(key, _)| *key < row));
            write_meta(before, sink)?;
            write_meta(&[(row, value)], sink)?;
            rows = after;
        }
        write_meta(rows, sink)
    }

    fn give(
        &self,
        mark: Mark,
        derive: Derive<'_>,
        meta: &[(Bytes, Bytes)],
        from: &Bytes,
        right_hand: Option<&RightHand>,
    ) -> Result<(), EngineError> {
        let own = &*self.job.engine;
        let right_hand = right_hand.map(|right_hand| {
            (Partition::new(Arc::clone(own.inner()), right_hand.partition), right_hand)
        });
        let starts = [
            (Table::Latest, from.clone()),
            (Table::Versions, layout::versions_start(from)),
            (Table::Events, Bytes::new()),
        ];
        let mut spans: Vec<Replace> = Vec::new();
        if let Some((partition, _)) = &right_hand {
            let staged_from = self.view.staged().map(|staged| &staged.from[..]);
            for (table, start) in &starts {
                let end = if *table == Table::Latest { staged_from } else { None };
                if *table != Table::Events || from.is_empty() {
                    spans.push(partition.replaced_in(*table, start, end, Some(own)));
                }
            }
        }
        spans.extend(starts.iter().map(|(table, start)| own.replaced(*table, start, None)));
        if self.view.staged().is_some() {
            let KeySpan { start, end } = staging::meta_span();
            spans.push(own.replaced_in(Table::Meta, &start, end.as_deref(), None));
        }
        let live_keys = self.job.disk.count_rows(&[], Some(from))?;
        let counted = mark.tally.revision.max(mark.tally.repeats_until);
        let tally = Tally::repeating(mark.collected, counted);
        // The collection repeats its current revision, whose changes have other offsets now.
        let kept = Mark { live_keys, collected_changes: 0, tally, ..mark };
        own.inner().write_with(&spans, &|inner| {
            let sink = &mut own.inward(inner);
            self.write_events(from, false, sink)?;
            sink.set(Table::Meta, layout::MARK, Some(&kept.encode()))?;
            self.write_attached(from, None, sink)?;
            derive(&mut |row| write_meta(&[row], sink))?;
            write_meta(meta, sink)?;
            let Some((partition, right_hand)) = &right_hand else { return Ok(()) };
            let sink = &mut partition.inward(inner);
            let live_keys = mark.live_keys.saturating_sub(kept.live_keys);
            self.write_events(from, true, sink)?;
            sink.set(
                Table::Meta,
                layout::MARK,
                Some(&Mark { applied: right_hand.applied, live_keys, ..kept }.encode()),
            )?;
            self.write_attached(from, Some(&[]), sink)?;
            write_meta(&right_hand.meta, sink)
        })
    }

    /// Writes the events of one half. If all keys leave, so do the rows as they are.
    ///
    /// A transaction within one range stores no positions. So this raises the position wherever a key precedes the previous one.
    /// A reader of both halves then finds the original order.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn write_events(
        &self,
        from: &Bytes,
        is_upper: bool,
        sink: &mut dyn Sink,
    ) -> Result<(), EngineError> {
        let mut writer = EventsWriter::new(self.job.limits.events_row_bytes);
        let mut flush = |writer: &mut EventsWriter| {
            writer.take().iter().try_for_each(|(key, row)| sink.set(Table::Events, key, Some(row)))
        };
        let Mark { collected, protected_from, .. } = self.job.mark;
        let (mut next, mut row) =
            (EventPosition::from(collected.next().min(protected_from)), VecDeque::new());
        let (mut raised, mut previous) = (0_u32, None::<crate::EventKey>);
        while !from.is_empty()
            && let Some(part) = next_on_disk(&self.job.disk, &mut row, &next)?
        {
            next = EventPosition::after(&part);
            if part.offset == 0 {
                (raised, previous) = (0, None);
            }
            for event in part.changes {
                let descends = previous
                    .is_some_and(|one| one.position == event.position && event.key < one.key);
                // broken SplitsWithoutPositions: let descends = false;
                raised = raised.saturating_add(descends.into());
                if (event.key >= from) == is_upper {
                    writer.push(
                        part.revision,
                        [(&event.key[..], event.deleted, event.position.saturating_add(raised))],
                    );
                }
                previous = Some(event);
            }
            flush(&mut writer)?;
        }
        writer.finish();
        flush(&mut writer)
    }

    /// Writes or removes the rows that attach the keys from `from` on.
    fn write_attached(
        &self,
        from: &[u8],
        value: Option<&[u8]>,
        sink: &mut dyn Sink,
    ) -> Result<(), EngineError> {
        let mut rows = self.view.meta_rows(&KeySpan::prefix(attached::PREFIX))?;
        while let Some((row, _)) = rows.next_row()? {
            if attached::parse(&row).is_some_and(|(_, key)| key >= from) {
                sink.set(Table::Meta, &layout::meta_row(&row), value)?;
            }
        }
        Ok(())
    }
}

fn write_meta(rows: &[(Bytes, Bytes)], sink: &mut dyn Sink) -> Result<(), EngineError> {
    rows.iter()
        .try_for_each(|(key, value)| sink.set(Table::Meta, &layout::meta_row(key), Some(value)))
}

impl View {
    /// The version from the last [`SplitOrMerge`] of this state or of the one that it was split from. It is 0 without any.
    #[must_use]
    pub fn span_version(&self) -> u64 {
        self.levels().disk.mark.span_version
    }

    /// The key of at most `key_bytes_max` bytes that divides the versions in the engine most evenly, and the size of the smaller
    /// half in bytes. This reads all keys, but no values, and ignores the memtables. `None` if there are no keys.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn middle_key(&self, key_bytes_max: usize) -> Result<Option<(Bytes, u64)>, EngineError> {
        let snapshot = &self.levels().disk.snapshot;
        let visible_end = self.levels().disk.visible_end().map(|end| &end[..]);
        let mut keys = Vec::new();
        for table in [Table::Latest, Table::Versions] {
            let (mut samples, mut stride, mut seen) = (Vec::new(), 1, 0_u64);
            let end = if table == Table::Latest { visible_end } else { None };
            snapshot.scan_keys(table, &[], end, &mut |row| {
                if seen % stride == 0 {
                    let short =
                        |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(key_bytes_max)]);
                    samples.extend(match table {
                        Table::Latest => Some(short(row)),
                        _ => layout::read_version_row(row).ok().map(|(key, _)| short(&key)),
                    });
                }
                if samples.len() == 2 * SAMPLES {
                    (samples, stride) = (samples.drain(..).step_by(2).collect(), 2 * stride);
                }
                seen += 1;
                ControlFlow::Continue(())
            })?;
            keys.append(&mut samples);
        }
        keys.sort();
        let bytes_from = |key: &[u8]| {
            let versions =
                snapshot.row_bytes(Table::Versions, &layout::versions_start(key), None)?;
            Ok::<_, EngineError>(snapshot.row_bytes(Table::Latest, key, visible_end)? + versions)
        };
        let (all, mut rest, mut best) = (bytes_from(&[])?, &keys[..], None);
        while let (before, [key, after @ ..]) = rest.split_at(rest.len() / 2) {
            let upper = bytes_from(key)?.min(all);
            best = best.max(Some((upper.min(all - upper), key)));
            rest = if 2 * upper > all { after } else { before };
        }
        Ok(best.map(|(bytes, key)| (key.clone(), bytes)))
    }
}
