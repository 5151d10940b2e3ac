//! The simulation: applies random operations to a state and compares it with the model.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use random::SplitMix64;

use super::load;
use super::oracle::Oracle;
use crate::engine::mem::MemEngine;
use crate::engine::{Engine, Table, Write};
use crate::job::Done;
use crate::{
    Batch, CHUNK_BYTES_MAX, Commit, DeletedSpan, Import, ImportError, Inserted, KeySpan, LeaseId,
    Limits, OpenError, ReadError, Record, Revision, SpanDeletions, State, View, attached,
};

/// The source of all random decisions.
struct Random(SplitMix64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.0.below(bound as u64)).unwrap()
    }

    fn between(&mut self, low: Revision, high: Revision) -> Revision {
        let width = usize::try_from(high.0 - low.0).unwrap() + 1;
        Revision(low.0 + i64::try_from(self.below(width)).unwrap())
    }
}

/// Counts events of a run. If a counter stays at 0, the simulation has not tested that event.
#[derive(Clone, Debug, Default)]
pub(super) struct Coverage {
    commits: u64,
    compactions: u64,
    flushes: u64,
    flushes_interrupted: u64,
    collections: u64,
    crashes: u64,
    opened_with_newer_versions: u64,
    reads_on_old_views: u64,
    reads_below_compacted: u64,
    reads_of_protected_history: u64,
    imports: u64,
    imports_interrupted: u64,
    imports_corrupt: u64,
    loads_interrupted: u64,
    two_step_inserts: u64,
    keys_in_span_deletions: u64,
}

impl Coverage {
    fn counts(&self) -> [u64; 16] {
        [
            self.commits,
            self.compactions,
            self.flushes,
            self.flushes_interrupted,
            self.collections,
            self.crashes,
            self.opened_with_newer_versions,
            self.reads_on_old_views,
            self.reads_below_compacted,
            self.reads_of_protected_history,
            self.imports,
            self.imports_interrupted,
            self.imports_corrupt,
            self.loads_interrupted,
            self.two_step_inserts,
            self.keys_in_span_deletions,
        ]
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.commits += other.commits;
        self.compactions += other.compactions;
        self.flushes += other.flushes;
        self.flushes_interrupted += other.flushes_interrupted;
        self.collections += other.collections;
        self.crashes += other.crashes;
        self.opened_with_newer_versions += other.opened_with_newer_versions;
        self.reads_on_old_views += other.reads_on_old_views;
        self.reads_below_compacted += other.reads_below_compacted;
        self.reads_of_protected_history += other.reads_of_protected_history;
        self.imports += other.imports;
        self.imports_interrupted += other.imports_interrupted;
        self.imports_corrupt += other.imports_corrupt;
        self.loads_interrupted += other.loads_interrupted;
        self.two_step_inserts += other.two_step_inserts;
        self.keys_in_span_deletions += other.keys_in_span_deletions;
    }

    pub(super) fn assert_complete(&self) {
        assert!(self.counts().iter().all(|&count| count > 0), "{self:?}");
    }
}

enum Job {
    Flush(crate::Job<MemEngine>),
    Collect(crate::Job<MemEngine>),
    Done(Done),
}

pub(super) struct Simulation {
    random: Random,
    limits: Limits,
    engine: Arc<MemEngine>,
    state: State<MemEngine>,
    /// Applies the same entries, but never flushes. It has no span deletions.
    reference: State<MemEngine>,
    oracle: Oracle,
    /// The number of entries that the state has applied. After a crash, it is lower than the length of the log.
    applied: usize,
    job: Option<Job>,
    /// The next entry, if it was inserted but not published yet.
    inserted: Option<Inserted>,
    /// Old views, with the number of entries that they contain.
    views: Vec<(View, usize)>,
    pub(super) coverage: Coverage,
}

const KEYS: [&[u8]; 9] =
    [b"a", b"a\0", b"a\0\0", b"a\0\x01", b"a\xff", b"aa", b"b", b"\xff", b"\xff\xff\0"];

impl Simulation {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = Random(SplitMix64::new(seed));
        let limits = Limits {
            flush_write_bytes: [1, 400, 2000, 1 << 30][random.below(4)],
            events_row_bytes: [1, 20, 100][random.below(3)],
            collect_changes: 1 + random.below(6),
            collect_bytes: 8,
            import_write_bytes: [1, 300, 1 << 20][random.below(3)],
            import_row_bytes: 1 << 16,
            memtable_root_bits: 3,
        };
        let engine = Arc::new(MemEngine::new());
        let state = State::open_with(Arc::clone(&engine), limits).unwrap();
        let reference = State::open(Arc::new(MemEngine::new())).unwrap();
        Self {
            random,
            limits,
            engine,
            state,
            reference,
            oracle: Oracle::default(),
            applied: 0,
            job: None,
            inserted: None,
            views: Vec::new(),
            coverage: Coverage::default(),
        }
    }

    pub(super) fn step(&mut self) {
        if self.inserted.is_some() {
            return self.step_during_insert();
        }
        if self.applied < self.oracle.log.len() && self.random.below(8) > 0 {
            return self.replay();
        }
        match self.random.below(25) {
            0..=9 => self.write(),
            10 => self.compact(),
            11..=12 => self.begin_flush(),
            13 => self.begin_collect(),
            14..=16 => self.run_job(),
            17..=18 => self.finish_job(),
            19 => self.crash(),
            20 => self.hold_view(),
            21 => self.check_old_view(),
            22 => self.transfer(),
            _ => self.check(),
        }
    }

    /// A step while a batch was inserted but not published.
    fn step_during_insert(&mut self) {
        match self.random.below(10) {
            0..=2 => self.publish(),
            3 => self.begin_flush(),
            4 => self.run_job(),
            5 => self.finish_job(),
            6 => self.crash(),
            7 => self.check_old_view(),
            8 => self.transfer(),
            _ => self.check(),
        }
    }

    /// Applies an entry in one step or in two.
    fn apply_entry(&mut self, batch: Batch) {
        if self.random.below(4) == 0 {
            self.inserted = Some(self.state.inserter().insert(batch));
            self.coverage.two_step_inserts += 1;
        } else {
            self.state.apply(batch);
            self.applied += 1;
        }
    }

    fn publish(&mut self) {
        let inserted = self.inserted.take().unwrap();
        assert!(self.state.inserted(inserted));
        self.applied += 1;
    }

    fn key(&mut self) -> Bytes {
        Bytes::from_static(KEYS[self.random.below(KEYS.len())])
    }

    fn write(&mut self) {
        let mut batch = self.next_batch();
        let mut puts: Vec<(Bytes, Bytes)> = Vec::new();
        for _ in 0..self.random.below(3) {
            let (key, len) = (self.key(), self.random.below(40));
            let value = vec![u8::try_from(self.random.below(256)).unwrap(); len];
            if puts.iter().all(|(other, _)| *other != key) {
                puts.push((key, value.into()));
            }
        }
        let mut deletes: Vec<Bytes> = Vec::new();
        for _ in 0..self.random.below(3) {
            let key = self.key();
            let times = 1 + self.random.below(2);
            if !deletes.contains(&key) {
                deletes.extend(std::iter::repeat_n(key, times));
            }
        }
        for _ in 0..self.random.below(3) {
            let value = Bytes::from(batch.index.to_string());
            batch.meta.push((self.key(), (self.random.below(3) > 0).then_some(value)));
        }
        let oracle = self.oracle_now();
        // A data range of a split keyspace skips revisions, has positions, and may have commits without changes.
        let revision = Revision(oracle.revision().0 + [1, 1, 1, 3][self.random.below(4)]);
        let may_be_empty = self.random.below(2) == 0;
        let (mut commit, mut position) = (oracle.commit(revision, &puts, &deletes), 0);
        for change in &mut commit.changes {
            position += [0, 0, 1, 200][self.random.below(4)];
            change.position = position;
        }
        let mut deletions = self.span_deletions(commit.changes.len(), position + 1);
        let unfolded = oracle.unfold(&commit, &mut deletions);
        self.coverage.keys_in_span_deletions += deletions.keys;
        commit.span_deletions = (!deletions.spans.is_empty()).then(|| Box::new(deletions));
        let with = |commit: Commit| {
            let meta = [batch.meta.clone(), oracle.attached(&commit)].concat();
            let commit = (may_be_empty || commit.change_count() > 0).then(|| Arc::new(commit));
            Batch { meta, commit, ..batch.clone() }
        };
        self.coverage.commits += 1;
        self.append(with(unfolded), with(commit));
    }

    /// Usually returns no spans.
    fn span_deletions(&mut self, changes: usize, last_position: u32) -> SpanDeletions {
        let lease = [None, None, Some(LeaseId(7)), Some(LeaseId(-1))][self.random.below(4)];
        let mut spans = Vec::new();
        for _ in 0..self.random.below(12).saturating_sub(8) {
            let (start, end) = (self.key(), self.key());
            let end = (self.random.below(3) > 0).then_some(end);
            // Neighbours may be the deletion and the creation of one key, so the span is before or after all changes.
            let (place, position) = [(0, 0), (changes, last_position)][self.random.below(2)];
            spans.push(DeletedSpan { place, position, span: KeySpan { start, end } });
        }
        spans.sort_by_key(|span| span.position);
        SpanDeletions { spans, lease, keys: 0, bytes: 100 }
    }

    fn compact(&mut self) {
        let (low, high) = (self.state.compacted(), self.state.revision());
        let mut batch = self.next_batch();
        batch.compact = Some(self.random.between(low, high));
        if self.random.below(2) == 0 {
            batch.keep_from = Some(self.random.between(self.state.view().protected_from(), high));
        }
        self.coverage.compactions += 1;
        self.append(batch.clone(), batch);
    }

    fn next_batch(&mut self) -> Batch {
        let before = self.oracle_now().applied();
        let index = before.index + 1 + self.random.below(2) as u64;
        let term = before.term.max(1) + self.random.below(8) as u64 / 7;
        Batch { index, term, ..Batch::default() }
    }

    /// Adds a new entry to the log and applies it. If the state has not applied the whole log yet, replays an entry
    /// instead.
    fn append(&mut self, batch: Batch, short: Batch) {
        if self.applied < self.oracle.log.len() {
            return self.replay();
        }
        self.oracle.log.push(batch.clone());
        self.oracle.short.push(short.clone());
        self.reference.apply(batch);
        self.apply_entry(short);
    }

    fn replay(&mut self) {
        self.apply_entry(self.oracle.short[self.applied].clone());
        if self.random.below(4) == 0 {
            self.check();
        }
    }

    fn begin_flush(&mut self) {
        if let Some(job) = self.state.freeze() {
            assert!(self.job.is_none());
            self.job = Some(Job::Flush(job));
        }
    }

    fn begin_collect(&mut self) {
        if let Some(job) = self.state.collect() {
            assert!(self.job.is_none());
            self.job = Some(Job::Collect(job));
        }
    }

    fn run_job(&mut self) {
        self.job = match self.job.take() {
            Some(Job::Flush(job)) => {
                self.coverage.flushes += 1;
                Some(Job::Done(job.run().unwrap()))
            }
            Some(Job::Collect(job)) => {
                self.coverage.collections += 1;
                Some(Job::Done(job.run().unwrap()))
            }
            other => other,
        };
    }

    fn finish_job(&mut self) {
        match self.job.take() {
            Some(Job::Done(done)) => drop(self.state.finish(done)),
            other => self.job = other,
        }
    }

    /// Drops the state, possibly during a job, and opens it again.
    fn crash(&mut self) {
        self.engine.fail_writes_after(Some(self.random.below(6) as u64));
        match self.job.take() {
            Some(Job::Flush(job)) => {
                self.coverage.flushes_interrupted += u64::from(job.run().is_err());
            }
            Some(Job::Collect(job)) => drop(job.run()),
            _ => {}
        }
        self.engine.fail_writes_after(None);
        self.views.clear();
        let lost = self.inserted.take();
        self.state = State::open_with(Arc::clone(&self.engine), self.limits).unwrap();
        let mark = self.state.applied();
        let contained = self.oracle.log.iter().take_while(|batch| batch.index <= mark.index);
        self.applied = contained.count();
        if let Some(lost) = lost {
            assert!(!self.state.inserted(lost), "it belongs to the previous state");
        }
        self.coverage.crashes += 1;
        let levels = self.state.view();
        let disk = &levels.levels().disk;
        self.coverage.opened_with_newer_versions += u64::from(disk.newest > disk.mark.revision);
        self.check();
    }

    fn hold_view(&mut self) {
        if self.views.len() > 3 {
            let index = self.random.below(self.views.len());
            self.views.swap_remove(index);
        }
        self.views.push((self.state.reader().view(), self.applied));
    }

    fn check_old_view(&mut self) {
        if self.views.is_empty() {
            return;
        }
        let index = self.random.below(self.views.len());
        let (view, applied) = self.views[index].clone();
        self.coverage.reads_on_old_views += u64::from(applied < self.applied);
        let oracle = self.oracle.prefix(applied);
        self.check_view(&view, &oracle);
    }

    /// Copies the state to another member. Sometimes the simulation continues with the copy.
    fn transfer(&mut self) {
        let (view, applied) = match self.views.last() {
            Some(old) if self.random.below(2) == 0 => old.clone(),
            _ => (self.state.view(), self.applied),
        };
        let chunks: Vec<Bytes> = view.export().map(Result::unwrap).collect();
        assert!(chunks.iter().all(|chunk| chunk.len() <= CHUNK_BYTES_MAX));
        let engine = Arc::new(MemEngine::new());
        let rest = Write::Put(Table::Latest, "left over from another state".into(), "x".into());
        engine.write(&[rest]).unwrap();
        self.corrupt(&engine, &mut chunks.clone());
        self.interrupt(&engine, &chunks);
        let imported = import(&engine, self.limits, &chunks).unwrap();
        assert_eq!(imported.applied(), imported.durable());
        let oracle = self.oracle.prefix(applied);
        self.check_view(&imported.view(), &oracle);
        self.check_view(
            &imported.view().with_protected_history(),
            &oracle.with_protected_history(),
        );
        assert_eq!(imported.view().hash().unwrap(), view.hash().unwrap());
        self.coverage.imports += 1;
        let chunks: Vec<Bytes> = view.export_copy().map(Result::unwrap).collect();
        let copy = import(&Arc::new(MemEngine::new()), self.limits, &chunks).unwrap();
        self.load(&copy.view(), &oracle);
        if self.random.below(2) == 0 {
            // A running job belongs to the old state.
            let job = self.job.take();
            (self.engine, self.state, self.applied) = (engine, imported, applied);
            if let Some(lost) = self.inserted.take() {
                assert!(!self.state.inserted(lost), "it belongs to the previous state");
            }
            if let Some(Job::Done(done)) = job {
                drop(self.state.finish(done));
            }
            self.check();
        }
    }

    /// Loads the whole history into a new state and compares it with the original.
    fn load(&mut self, view: &View, oracle: &Oracle) {
        let engine = Arc::new(MemEngine::new());
        let writes = 1 + self.random.below(4) as u64;
        self.coverage.loads_interrupted +=
            u64::from(load::interrupt(&engine, self.limits, oracle, writes));
        let loaded = load::load(&engine, self.limits, oracle).unwrap();
        assert_eq!(loaded.applied(), loaded.durable());
        self.check_view(&loaded.view(), oracle);
        assert_eq!(loaded.view().hash().unwrap(), view.hash().unwrap());
        assert_eq!(
            loaded.view().hash_kv(view.revision()).unwrap(),
            view.hash_kv(view.revision()).unwrap()
        );
    }

    /// Corrupts, removes or repeats a chunk, and checks that the import fails.
    fn corrupt(&mut self, engine: &Arc<MemEngine>, chunks: &mut Vec<Bytes>) {
        let index = self.random.below(chunks.len());
        match self.random.below(3) {
            0 => {
                let mut chunk = chunks[index].to_vec();
                let byte = self.random.below(chunk.len());
                chunk[byte] ^= 1 << self.random.below(8);
                chunks[index] = chunk.into();
            }
            1 => drop(chunks.remove(index)),
            _ => chunks.insert(index, chunks[index].clone()),
        }
        assert!(import(engine, self.limits, chunks).is_err());
        self.coverage.imports_corrupt += 1;
    }

    /// Interrupts an import by a crash, and checks that no state can be opened.
    fn interrupt(&mut self, engine: &Arc<MemEngine>, chunks: &[Bytes]) {
        engine.fail_writes_after(Some(1 + self.random.below(4) as u64));
        let failed = import(engine, self.limits, chunks).is_err();
        engine.fail_writes_after(None);
        if failed {
            self.coverage.imports_interrupted += 1;
            let opened = State::open(Arc::clone(engine));
            assert!(matches!(opened, Err(OpenError::ImportUnfinished)));
        }
    }

    fn oracle_now(&self) -> Oracle {
        self.oracle.prefix(self.applied)
    }

    fn check(&mut self) {
        let (view, oracle) = (self.state.view(), self.oracle_now());
        assert_eq!(self.state.revision(), oracle.revision());
        assert_eq!(self.state.compacted(), oracle.compacted());
        self.check_view(&view, &oracle);
        assert_eq!(view.protected_from(), oracle.with_protected_history().compacted());
        if view.protected_from() < view.compacted() {
            self.coverage.reads_of_protected_history += 1;
            self.check_view(&view.with_protected_history(), &oracle.with_protected_history());
        }
    }

    /// Compares random reads with the model.
    fn check_view(&mut self, view: &View, oracle: &Oracle) {
        assert_eq!(view.applied(), oracle.applied());
        assert_eq!(view.revision(), oracle.revision());
        assert_eq!(view.compacted(), oracle.compacted());
        assert_eq!(view.live_keys(), oracle.live(oracle.revision()).len() as u64);
        for _ in 0..3 {
            let at = self.random.between(Revision(0), view.revision().next());
            let at = if self.random.below(3) == 0 { view.revision() } else { at };
            let (low, high) = (self.key(), self.key());
            let end = (self.random.below(4) > 0).then_some(high);
            self.check_reads(view, oracle, &KeySpan { start: low, end }, at);
            let from = self.random.between(Revision(0), view.revision().next());
            check_events(view, oracle, from, at);
        }
        check_meta(view, oracle);
    }

    fn check_reads(&mut self, view: &View, oracle: &Oracle, span: &KeySpan, at: Revision) {
        if at < oracle.compacted() {
            self.coverage.reads_below_compacted += 1;
            let error = view.get(&span.start, at).unwrap_err();
            assert!(matches!(error, ReadError::Compacted { compacted } if compacted > at));
            assert!(view.scan(span, at).is_err() && view.count(span, at).is_err());
            return;
        }
        if at > oracle.revision() {
            let error = view.get(&span.start, at).unwrap_err();
            assert!(matches!(error, ReadError::Future { newest } if newest < at));
            return;
        }
        let compacted = self.random.between(oracle.compacted(), at);
        let history: Vec<_> =
            view.history(span, compacted, at).unwrap().map(Result::unwrap).collect();
        assert_eq!(history, oracle.history(span, compacted, at), "{span:?}, {compacted} to {at}");
        let live = oracle.live(at);
        for key in KEYS {
            assert_eq!(view.get(key, at).unwrap().as_ref(), live.get(key), "{key:?} at {at}");
        }
        let mut expected: Vec<_> = oracle.in_span(span, at);
        assert_eq!(collect(view.scan(span, at).unwrap()), expected, "{span:?} at {at}");
        assert_eq!(view.count(span, at).unwrap(), expected.len() as u64, "{span:?} at {at}");
        crate::engine::conformance::check_summaries(view);
        let rows = self.random.below(8);
        check_bounded(view.scan(span, at).unwrap(), &expected, rows);
        check_encoded(view, span, at, &expected, rows + 1);
        check_encoded(view, span, at, &expected, usize::MAX);
        self.check_pages(view, &expected, span, at);
        expected.reverse();
        assert_eq!(collect(view.scan_back(span, at).unwrap()), expected, "{span:?} at {at}");
        let before = at.next();
        let previous = view.previous(&span.start, before).unwrap();
        assert_eq!(previous.as_ref(), live.get(&span.start));
    }

    /// Reads a list page by page, and checks the records and the count of each page.
    fn check_pages(&mut self, view: &View, expected: &[Record], span: &KeySpan, at: Revision) {
        let limit = self.random.below(4);
        let mut left = expected;
        let mut span = Some(span.clone());
        while let Some(here) = span {
            let page = view.page(&here, at, limit).unwrap();
            let (records, rest) = left.split_at(limit.min(left.len()));
            assert_eq!(page.records, records);
            assert_eq!(page.count, left.len() as u64);
            assert_eq!(page.rest.is_some(), !rest.is_empty());
            left = rest;
            span = page.rest.filter(|_| limit > 0);
        }
    }

    /// Compares all reads of the newest state with the model, and its hashes with those of the reference.
    pub(super) fn check_everything(&mut self) {
        while self.applied < self.oracle.log.len() {
            match self.inserted {
                Some(_) => self.publish(),
                None => self.replay(),
            }
        }
        let (view, oracle, reference) =
            (self.state.view(), self.oracle_now(), self.reference.view());
        for at in 0..=view.revision().next().0 {
            self.check_reads(&view, &oracle, &KeySpan::all(), Revision(at));
            check_events(&view, &oracle, Revision(at), view.revision());
            if view.compacted().0 <= at && at <= view.revision().0 {
                let at = Revision(at);
                assert_eq!(view.hash_kv(at).unwrap(), reference.hash_kv(at).unwrap());
            }
        }
        assert_eq!(view.hash().unwrap(), reference.hash().unwrap());
        self.check_view(&view, &oracle);

        self.run_job();
        self.finish_job();
        while let Some(job) = self.state.freeze().or_else(|| self.state.collect()) {
            drop(self.state.finish(job.run().unwrap()));
        }
        assert_eq!(self.state.view().hash().unwrap(), reference.hash().unwrap());
        assert!(
            view.protected_from() < view.compacted()
                || self.state.protected_row_bytes().unwrap() == 0
        );
    }
}

fn import(
    engine: &Arc<MemEngine>,
    limits: Limits,
    chunks: &[Bytes],
) -> Result<State<MemEngine>, ImportError> {
    let mut import = Import::begin(Arc::clone(engine), limits);
    for chunk in chunks {
        import.push(chunk)?;
    }
    import.finish()
}

fn collect(scan: impl Iterator<Item = Result<Record, ReadError>>) -> Vec<Record> {
    scan.map(Result::unwrap).collect()
}

/// Checks a scan that may only visit `rows` rows, including deleted ones: it returns the first records and an error if
/// there are more rows.
fn check_bounded(mut scan: crate::Scan<'_>, expected: &[Record], rows: usize) {
    scan.look_at(rows);
    let mut found = Vec::new();
    let over = loop {
        match scan.next() {
            Some(Ok(record)) => found.push(record),
            Some(Err(ReadError::TooLong)) => break false,
            other => break other.is_none(),
        }
    };
    assert!(found.len() <= rows && expected.starts_with(&found));
    match over {
        true => assert_eq!(found, expected),
        false => assert_eq!(scan.left(), 0),
    }
    assert!(scan.next().is_none(), "the scan ends after an error");
}

fn check_events(view: &View, oracle: &Oracle, from: Revision, to: Revision) {
    if from < oracle.compacted() {
        assert!(matches!(view.events(from..=to), Err(ReadError::Compacted { .. })));
        return;
    }
    let (mut events, mut continues): (Vec<Commit>, _) = (Vec::new(), false);
    let mut parts = view.events(from..=to).unwrap();
    while let Some(part) = parts.next().transpose().unwrap() {
        match events.last_mut().filter(|_| continues) {
            Some(last) => last.changes.extend_from_slice(&part.changes),
            None => events.push(Commit::clone(&part)),
        }
        continues = part.continues;
        // Another reader continues. It may have the position from a view in which the commit was on another level.
        let position = parts.position().clone();
        match (from.0 + to.0) % 3 {
            0 => parts = view.events_from(position, to).unwrap(),
            1 => {
                let position = crate::EventPosition::new(position.revision(), position.offset());
                parts = view.events_from(position, to).unwrap();
            }
            _ => {}
        }
    }
    assert!(!continues);
    assert_eq!(events, oracle.events(from, to), "{from} to {to}");
}

fn check_meta(view: &View, oracle: &Oracle) {
    let meta = oracle.meta();
    for key in KEYS {
        assert_eq!(view.meta_get(key).unwrap().as_ref(), meta.get(key));
        let row = attached::row(LeaseId(7), key);
        assert_eq!(view.meta_get(&row).unwrap().as_ref(), meta.get(&row));
    }
    for prefix in [&b""[..], b"a", b"a\0", b"\xff"] {
        let found: Vec<_> = view.meta_scan(prefix).unwrap().map(Result::unwrap).collect();
        let expected = meta.clone().into_iter().filter(|(key, _)| key.starts_with(prefix));
        assert_eq!(found, expected.collect::<Vec<_>>(), "{prefix:?}");
    }
}

/// Checks [`View::scan_encoded`] with a reader that breaks after `limit` records.
fn check_encoded(view: &View, span: &KeySpan, at: Revision, expected: &[Record], limit: usize) {
    let whole = &expected[..limit.min(expected.len())];
    let key_only = |one: &Record| {
        Record::new(&one.key(), one.create_revision, one.mod_revision, one.version, b"", None)
    };
    let keys: Vec<Record> = whole.iter().map(key_only).collect();
    for (values, expected) in [(crate::Values::Read, whole), (crate::Values::Skip, &keys)] {
        let mut found = Vec::new();
        let visit = |encoded| {
            found.push(Record::decode(encoded).unwrap());
            if found.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        view.scan_encoded(span, at, values, visit).unwrap();
        assert_eq!(found, expected, "{span:?} at {at}");
    }
}
