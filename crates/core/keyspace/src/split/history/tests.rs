//! Divides random histories, divides them again at other keys, and joins them. Nothing may change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use multiraft::RangeId;
use mvcc::engine::mem::MemEngine;
use mvcc::{Batch, Change, Commit, KeySpan, LeaseId, Record, Revision, attached};

use super::*;
use crate::restore;
use crate::split::rows;

type State = mvcc::State<MemEngine>;
type Failure = Box<dyn std::error::Error>;

const KEYS: [&str; 8] = ["a", "a\0", "b", "c", "d", "e", "f", "g"];

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }

    fn layout(&mut self) -> Layout {
        let keys = KEYS.into_iter().filter(|_| self.below(3) == 0);
        planned_layout(&keys.map(Bytes::from).collect::<Vec<_>>()).unwrap()
    }

    /// Applies a transaction whose keys are in any order.
    fn write(&mut self, state: &mut State) {
        let view = state.view();
        let revision = state.revision().next();
        let mut keys = KEYS.to_vec();
        let mut changes = Vec::new();
        let mut meta = BTreeMap::new();
        for _ in 0..=self.below(KEYS.len()) {
            let key = Bytes::from(keys.swap_remove(self.below(keys.len())));
            let mut old = view.get(&key, view.revision()).unwrap();
            meta.extend(old.iter().filter_map(|old| Some((attached::row(old.lease?, &key), None))));
            if old.take_if(|_| self.below(3) == 0).is_some() {
                changes.push(Change { key: key.clone(), record: None, position: 0 });
                if self.below(3) > 0 {
                    continue;
                }
            }
            let (created, version) =
                old.map_or((revision, 1), |old| (old.create_revision, old.version + 1));
            let lease = [None, Some(LeaseId(7)), Some(LeaseId(-1))][self.below(3)];
            meta.extend(lease.map(|lease| (attached::row(lease, &key), Some(Bytes::new()))));
            let record = Some(Record::new(&key, created, revision, version, b"v", lease));
            changes.push(Change { key, record, position: 0 });
        }
        let commit = Some(Arc::new(Commit::new(revision, changes)));
        apply(state, Batch { commit, meta: meta.into_iter().collect(), ..Batch::default() });
        if self.below(8) == 0 {
            let done = state.freeze().unwrap().run().unwrap();
            drop(state.finish(done));
        }
    }

    fn keyspace(&mut self) -> State {
        let mut state = State::open(engine()).unwrap();
        let rows = [
            restore::lease_row(LeaseId(7), 5),
            restore::auth_row(true, 3),
            restore::alarm_row(2, 1),
        ];
        apply(
            &mut state,
            Batch { meta: rows.map(|(key, value)| (key, Some(value))).into(), ..Batch::default() },
        );
        (0..20).for_each(|_| self.write(&mut state));
        compact(&mut state, self.below(20).try_into().unwrap());
        state
    }
}

fn engine() -> Arc<MemEngine> {
    Arc::new(MemEngine::new())
}

fn apply(state: &mut State, batch: Batch) {
    state.apply(Batch { index: state.applied().index + 1, term: 1, ..batch });
}

fn compact(state: &mut State, revision: i64) {
    apply(state, Batch { compact: Some(Revision(revision)), ..Batch::default() });
}

/// Copies a data range, or the whole keyspace. The id of a range is its place in `data`.
fn copy(sequencer: &View, data: &[View], span: Option<&DataSpan>) -> Result<View, Failure> {
    let mut builder = Builder::begin(engine(), mvcc::Limits::default(), Cut::of(sequencer), span)?;
    for row in keyspace_rows(sequencer)?.filter(|_| span.is_none()) {
        builder.row(row?)?;
    }
    let reader = Reader::new(
        Cut::of(sequencer),
        Source::all(sequencer, RangeId(0))?,
        span.cloned().unwrap_or_default(),
    );
    let mut is_lost = false;
    let ask = |source: &Source, query: HistoryQuery| {
        is_lost = !is_lost;
        let view = &data[usize::try_from(source.span.id).unwrap()];
        query.answer(view).and_then(|page| if is_lost { Err(Error::Timeout) } else { Ok(page) })
    };
    for page in reader.pages(ask, || None) {
        builder.page(page?)?;
    }
    Ok(builder.finish()?.view())
}

fn divide_and_join(seed: u64) {
    let mut random = Random(seed);
    let mut whole = random.keyspace();
    let original = whole.view();
    random.write(&mut whole);
    let mut sequencer = original.clone();
    let mut data = vec![whole.view()];
    for layout in [random.layout(), random.layout(), random.layout()] {
        data = layout
            .ranges()
            .iter()
            .map(|span| copy(&sequencer, &data, Some(span)).unwrap())
            .collect();
        let mut built = Builder::divide::<Failure>(engine(), &sequencer, &layout, None).unwrap();
        let added = sequencer_rows(&built.view(), &layout).unwrap();
        let meta = added.into_iter().map(|(key, value)| (key, Some(value))).collect();
        apply(&mut built, Batch { meta, ..Batch::default() });
        sequencer = built.view();
        for (span, view) in layout.ranges().iter().zip(&data) {
            check_data_range(view, Cut::of(&original), span).unwrap();
            for lease in view
                .scan(&KeySpan::all(), view.revision())
                .unwrap()
                .filter_map(|record| record.unwrap().lease)
            {
                let row = sequencer.meta_get(&rows::leased_ranges_key(lease)).unwrap().unwrap();
                let recorded = rows::decode::<crate::split::LeasedRanges>(row).unwrap();
                assert!(recorded.with([span.keys()]) == recorded, "seed {seed}");
            }
        }
        assert_eq!(
            copy(&sequencer, &data, None).unwrap().hash().unwrap(),
            original.hash().unwrap(),
            "seed {seed}"
        );
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_history_does_not_depend_on_boundaries() {
    (0..200).for_each(divide_and_join);
}

/// Splits a copy of a state in place, and returns the ranges.
fn split(whole: &View, layout: &Layout) -> Vec<View> {
    let engine = engine();
    let applied = whole.applied();
    let partition =
        |number| Arc::new(mvcc::engine::partition::Partition::new(Arc::clone(&engine), number));
    let open = |number| mvcc::State::open(partition(number)).unwrap();
    let mut import = mvcc::Import::begin(partition(0), mvcc::Limits::default());
    whole.export().for_each(|chunk| import.push(&chunk.unwrap()).unwrap());
    import.finish().unwrap();
    for span in &layout.ranges()[1..] {
        let keys = mvcc::MovedKeys::Out(
            span.start.clone(),
            Some(mvcc::RightHand { partition: span.id, applied, meta: Vec::new() }),
        );
        open(span.id - 1)
            .split_merge_writer()
            .unwrap()
            .run(&mvcc::SplitOrMerge { applied, span_version: 1, meta: Vec::new(), keys })
            .unwrap();
    }
    layout.ranges().iter().map(|span| open(span.id).view()).collect()
}

/// The boundaries change between any two pages.
fn split_or_merge_during_snapshot(seed: u64) {
    let mut random = Random(seed);
    let whole = random.keyspace().view();
    let mut builder =
        Builder::begin(engine(), mvcc::Limits::default(), Cut::of(&whole), None).unwrap();
    keyspace_rows(&whole).unwrap().for_each(|row| builder.row(row.unwrap()).unwrap());
    let mut reader =
        Reader::new(Cut::of(&whole), Source::all(&whole, RangeId(0)).unwrap(), DataSpan::default());
    let mut data = vec![whole.clone()];
    loop {
        match reader.step() {
            ReaderStep::Ask(..) if random.below(8) == 0 => {
                let layout = random.layout();
                data = split(&whole, &layout);
                reader.handle_sources(
                    layout
                        .ranges()
                        .iter()
                        .map(|span| Source { span: span.clone(), needs: 0 })
                        .collect(),
                );
            }
            ReaderStep::Ask(source, query) => reader
                .receive(query.answer(&data[usize::try_from(source.span.id).unwrap()]))
                .unwrap(),
            ReaderStep::Page(page) => builder.page(page).unwrap(),
            ReaderStep::End => break,
        }
    }
    assert_eq!(
        builder.finish().unwrap().view().hash().unwrap(),
        whole.hash().unwrap(),
        "seed {seed}"
    );
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_snapshot_follows_splits_and_merges() {
    (0..100).for_each(split_or_merge_during_snapshot);
}

/// Reads all pages, while the boundaries change.
fn read_during_splits_and_merges(
    random: &mut Random,
    whole: &View,
    mut reader: Reader,
) -> HistoryPage {
    let mut all = HistoryPage::default();
    let mut data = vec![whole.clone()];
    loop {
        match reader.step() {
            ReaderStep::Ask(..) if random.below(8) == 0 => {
                let layout = random.layout();
                data = split(whole, &layout);
                let source = |span: &DataSpan| Source { span: span.clone(), needs: i64::MAX };
                reader.handle_sources(layout.ranges().iter().map(source).collect());
            }
            ReaderStep::Ask(source, query) => {
                assert!(source.needs <= query.cut.revision);
                let view = &data[usize::try_from(source.span.id).unwrap()];
                reader.receive(query.answer(view)).unwrap();
            }
            ReaderStep::Page(page) => {
                all.versions.extend(page.versions);
                all.events.extend(page.events);
            }
            ReaderStep::End => return all,
        }
    }
}

#[test]
fn keys_and_changes_come_from_the_protected_history_and_follow_splits_and_merges() {
    for seed in 0..20 {
        let mut random = Random(seed);
        let mut state = random.keyspace();
        let original = state.view();
        let after = original.compacted().next();
        let last = original.revision();
        random.write(&mut state);
        let compact = Some(state.revision());
        apply(&mut state, Batch { compact, keep_from: Some(after), ..Batch::default() });
        let whole = state.view();
        let sources = || Source::all(&whole, RangeId(0)).unwrap();

        let keys =
            read_during_splits_and_merges(&mut random, &whole, Reader::keys(after.0, sources()));
        let live = original.scan(&KeySpan::all(), after).unwrap().map(|one| one.unwrap().encoded);
        assert!(live.eq(keys.versions.into_iter().map(|one| one.content)), "seed {seed}");

        let reader = Reader::changes(after.0, last.0, sources());
        let changes = read_during_splits_and_merges(&mut random, &whole, reader);
        let mut expected = Vec::new();
        for part in original.events(after.next()..=last).unwrap().map(Result::unwrap) {
            for Change { key, record, .. } in part.changes.clone() {
                expected.push((
                    part.revision.0,
                    key,
                    record.map(|one| one.encoded).unwrap_or_default(),
                ));
            }
        }
        let found = changes.events.into_iter().map(|one| (one.revision, one.key, one.record));
        assert_eq!(found.collect::<Vec<_>>(), expected, "seed {seed}");
        assert!(keys.events.is_empty() && changes.versions.is_empty());
    }
}

#[test]
fn changes_ask_no_idle_range_and_buffer_no_large_records() {
    let keys: Vec<Bytes> = (0..1024).map(|number| format!("{number:04}").into()).collect();
    let layout = planned_layout(&keys[1..]).unwrap();
    let source = |(span, needs): (&DataSpan, i64)| Source { span: span.clone(), needs };
    let sources = layout.ranges().iter().zip(2..).map(source).collect();
    let sent = std::cell::Cell::new(0);
    let ask = |source: &Source, query: HistoryQuery| {
        assert!(source.needs > 25, "an idle range hibernates");
        let revision = Revision(source.needs);
        let key = source.span.start.clone();
        let record = Some(Record::new(&key, revision, revision, 1, &[0; 1000], None));
        let commit = Commit::new(revision, vec![Change { key, record, position: 0 }]);
        let limits = mvcc::Limits { memtable_root_bits: 1, ..mvcc::Limits::default() };
        let mut state = State::open_with(engine(), limits).unwrap();
        apply(&mut state, Batch { commit: Some(commit.into()), ..Batch::default() });
        let page = query.answer(&state.view())?;
        sent.set(sent.get() + page.events.iter().filter(|one| !one.lacks_record()).count());
        Ok(page)
    };
    let mut returned = 0;
    for page in Reader::changes(25, 1025, sources).pages(ask, || None) {
        returned += page.unwrap().events.len();
        assert_eq!(sent.get(), returned);
    }
    assert_eq!(returned, 1000);
}

fn compact_during_snapshot(seed: u64) {
    let mut whole = Random(seed).keyspace();
    let sequencer = whole.view();
    compact(&mut whole, sequencer.compacted().0 + 1);
    let reader = Reader::new(
        Cut::of(&sequencer),
        Source::all(&sequencer, RangeId(0)).unwrap(),
        DataSpan::default(),
    );
    assert_eq!(
        reader.pages(|_, query| query.answer(&whole.view()), || None).find_map(Result::err),
        Some(Error::Compacted)
    );
}

#[test]
fn a_compaction_causes_no_wrong_snapshot() {
    (0..10).for_each(compact_during_snapshot);
}

#[test]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("snapshots");
    for name in ["DividesWithoutPositions", "CopiesCompactedHistory", "SplitsWithoutPositions"] {
        search.variant(name, None, 0..20, |seed| {
            divide_and_join(seed);
            split_or_merge_during_snapshot(seed);
            compact_during_snapshot(seed);
            Ok(())
        });
    }
    search.end();
}

#[test]
fn a_hold_keeps_the_history_until_it_ends() {
    let ends: [fn(&mut Holds, HoldQuery); 4] = [
        |holds, _| holds.expire(2 * HOLD_TIME),
        |holds, _| holds.forget(RangeId(5)),
        |holds, query| holds.request(HOLD_TIME, RangeId(5), 0, HoldQuery { cut: None, ..query }),
        |holds, query| {
            (1..100).for_each(|reader| {
                holds.request(2 * HOLD_TIME, RangeId(5), 0, HoldQuery { reader, ..query })
            })
        },
    ];
    for end in ends {
        let mut whole = Random(1).keyspace();
        let mut holds = Holds::default();
        let sequencer = whole.view();
        let cut = Cut::of(&whole.view());
        let needs = whole.revision();
        let query = HoldQuery { reader: 0, cut: Some(cut) };
        holds.request(Duration::ZERO, RangeId(5), 0, query);
        holds.set_job(9, Some((cut, vec![RangeId(6)])));
        for revision in [20, 21] {
            [RangeId(5), RangeId(6)]
                .into_iter()
                .for_each(|range| holds.offer(range, || whole.view()));
            compact(&mut whole, revision);
        }
        holds.request(HOLD_TIME, RangeId(5), 0, query);
        holds.expire(HOLD_TIME);
        let readable = |holds: &Holds, needs| {
            let needs = &crate::split::Query::new(0, needs, crate::split::QueryKind::Hold(query));
            [RangeId(5), RangeId(6)].map(|range| {
                copy(&sequencer, &[holds.view_for(range, cut, needs, whole.view())], None).is_ok()
            })
        };
        assert_eq!(readable(&holds, needs), [true, true]);
        assert_eq!(readable(&holds, needs.next()), [false, false], "the kept views are too old");
        end(&mut holds, query);
        assert_eq!(readable(&holds, needs), [false, true]);
        assert_eq!(holds.jobs().collect::<BTreeSet<_>>(), [9].into());
        holds.set_job(9, None);
        assert_eq!(readable(&holds, needs), [false, false]);
    }
}

#[test]
fn a_state_that_does_not_fit_its_range_is_refused() {
    let whole = Random(1).keyspace().view();
    let layout = planned_layout(&["d".into()]).unwrap();
    let (cut, [lower, upper]) = (Cut::of(&whole), layout.ranges()) else { panic!("two ranges") };
    let part = |span| Builder::divide::<Failure>(engine(), &whole, &layout, span).unwrap().view();
    for (result, reason) in [
        (check_data_range(&part(Some(lower)), cut, upper), "keys of another"),
        (check_data_range(&part(Some(upper)), cut, lower), "keys of another"),
        (
            check_data_range(&part(Some(lower)), Cut { revision: 99, ..cut }, lower),
            "different revisions",
        ),
        (check_data_range(&part(None), cut, lower), "whole keyspace"),
        (sequencer_rows(&whole, &layout).map(drop), "keys of another"),
        (check_whole(&part(None)), "sequencer of a split"),
    ] {
        assert!(result.unwrap_err().to_string().contains(reason), "{reason}");
    }
}
