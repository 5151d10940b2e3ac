//! Views: immutable snapshots of the state for readers.
//!
//! A view points to what the writer published last: the levels (the active memtable, the frozen one during a
//! flush, and a snapshot of the engine), the newest revision, the number of the newest batch, and the compacted
//! revision. The writer continues to add versions to the active memtable, and the view ignores them. A view keeps its
//! levels in memory and prevents the engine from freeing disk space. So take a new view for each request, not one for each
//! connection.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use bytes::Bytes;

use crate::chain::Newest;
use crate::counts::Counts;
use crate::deletion::{Deletion, Deletions};
use crate::disk::Disk;
use crate::engine::{EngineError, Table};
use crate::error::ReadError;
use crate::events::{EventPosition, Events};
use crate::latest::Detail;
use crate::layout::meta_row;
use crate::memtable::{Memtable, record_of, stamp};
use crate::meta::MetaScan;
use crate::monitor::{self, Monitor};
use crate::scan::{Merge, Scan, Source};
use crate::state::AppliedMark;
use crate::types::{KeySpan, Record, Revision};

/// Smaller counts are not cached, because counting again is fast. Tests cache all.
const WORTH_REMEMBERING: u64 = if cfg!(test) { 1 } else { 1000 };

/// With more changes since a cached count, the keys are counted again.
const CHANGES_SINCE_COUNT_MAX: usize = 1000;

/// Whether a reader needs the values of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Values {
    /// All records are complete.
    Read,
    /// The same, but later readers will hardly need these records, so caches should keep others.
    ReadOnce,
    /// A record may have an empty value instead of its own. That saves reading and decompressing it.
    Skip,
}

impl Values {
    /// `Read` if the values are needed.
    pub fn read_if(are_needed: bool) -> Self {
        if are_needed { Self::Read } else { Self::Skip }
    }
}

/// The places of the versions, newest first.
pub(crate) struct Levels {
    pub(crate) active: Arc<Memtable>,
    pub(crate) frozen: Option<Arc<Memtable>>,
    pub(crate) disk: Arc<Disk>,
}

impl Levels {
    /// The memtables, newest first.
    pub(crate) fn memtables(&self) -> impl Iterator<Item = &Memtable> {
        std::iter::once(&*self.active).chain(self.frozen.as_deref())
    }

    pub(crate) fn oldest_first(&self) -> impl Iterator<Item = &Memtable> {
        self.frozen.as_deref().into_iter().chain([&*self.active])
    }

    /// All span deletions, the oldest first. They may be newer than a view.
    pub(crate) fn deletions(&self) -> impl Iterator<Item = &Deletion> {
        self.oldest_first().flat_map(Memtable::deletions)
    }

    pub(crate) fn merge(
        &self,
        span: &KeySpan,
        at: Revision,
        back: bool,
        values: Values,
    ) -> Result<Merge<'_>, EngineError> {
        let mut sources = self.memtable_sources(span, at, back);
        sources.extend(self.disk.cursors(span, at, back, values)?.into_iter().map(Source::Disk));
        Ok(Merge::new(sources, Deletions::at(self, at), back))
    }

    pub(crate) fn memtable_sources(
        &self,
        span: &KeySpan,
        at: Revision,
        back: bool,
    ) -> Vec<Source<'_>> {
        let newest =
            self.memtables().map(|memtable| Newest::new(&memtable.versions, span, stamp(at), back));
        newest.map(Source::Memtable).collect()
    }
}

/// The state after one batch, as the writer publishes it.
pub(crate) struct Published {
    pub(crate) levels: Arc<Levels>,
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    pub(crate) protected_from: Revision,
    /// The number of the newest batch since the state was opened.
    pub(crate) sequence: u64,
    pub(crate) applied: AppliedMark,
    pub(crate) live_keys: u64,
}

/// Creates views without a lock, on any thread.
#[derive(Clone)]
pub struct Reader {
    shared: Arc<ReaderState>,
}

/// The data that the writer shares with the readers.
pub(crate) struct ReaderState {
    pub(crate) published: ArcSwap<Published>,
    counts: Counts,
}

impl ReaderState {
    pub(crate) fn new(published: Arc<Published>) -> Self {
        Self { published: ArcSwap::new(published), counts: Counts::default() }
    }
}

impl Reader {
    pub(crate) fn new(shared: Arc<ReaderState>) -> Self {
        Self { shared }
    }

    /// The state after the last published batch.
    #[must_use]
    pub fn view(&self) -> View {
        View::new(self.shared.published.load_full(), Arc::clone(&self.shared))
    }
}

/// The state after one batch.
#[derive(Clone)]
pub struct View {
    published: Arc<Published>,
    shared: Arc<ReaderState>,
    monitor: Option<Arc<dyn Monitor>>,
}

/// Shows what a view pins, without pinning it.
#[derive(Clone)]
pub struct WeakView {
    published: Weak<Published>,
    shared: Weak<ReaderState>,
}

impl WeakView {
    /// The memtables of the view that a flush has written since. Only views keep them in memory.
    #[must_use]
    pub fn flushed_memtables(&self) -> Vec<FlushedMemtable> {
        let Some((published, shared)) = self.published.upgrade().zip(self.shared.upgrade()) else {
            return Vec::new();
        };
        let newest = shared.published.load();
        let is_in_use = |own| newest.levels.memtables().any(|used| std::ptr::eq(used, own));
        let flushed = published.levels.memtables().filter(|&own| !is_in_use(own));
        flushed
            .map(|own| FlushedMemtable { id: std::ptr::from_ref(own).addr(), bytes: own.bytes() })
            .collect()
    }
}

/// See [`WeakView::flushed_memtables`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlushedMemtable {
    /// Identifies the memtable. It is equal in all views that share the memtable, as long as one of them exists.
    id: usize,
    /// The memory that the memtable uses.
    pub bytes: usize,
}

/// One page of a list, in key order. See [`View::page`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The first records of the span.
    pub records: Vec<Record>,
    /// The number of live keys in the whole span.
    pub count: u64,
    /// The span of the next page; `None` if this is the last.
    pub rest: Option<KeySpan>,
}

impl View {
    pub(crate) fn new(published: Arc<Published>, shared: Arc<ReaderState>) -> Self {
        Self { published, shared, monitor: None }
    }

    /// The same state. Its gets, scans, counts and hashes report each row to `monitor`, and fail with
    /// [`ReadError::Interrupted`] when the monitor ends them. An earlier monitor remains.
    #[must_use]
    pub fn monitored(&self, monitor: Arc<dyn Monitor>) -> View {
        monitor.attach(self.downgrade());
        let (published, shared) = (Arc::clone(&self.published), Arc::clone(&self.shared));
        let monitor = match self.monitor.clone() {
            Some(earlier) => Arc::new((earlier, monitor)),
            None => monitor,
        };
        View { published, shared, monitor: Some(monitor) }
    }

    /// The same state, with the monitors of `other` instead of its own.
    #[must_use]
    pub fn monitored_like(self, other: &View) -> View {
        if let Some(monitor) = &other.monitor {
            monitor.attach(self.downgrade());
        }
        View { monitor: other.monitor.clone(), ..self }
    }

    /// Shows later what this view pins.
    #[must_use]
    pub fn downgrade(&self) -> WeakView {
        WeakView {
            published: Arc::downgrade(&self.published),
            shared: Arc::downgrade(&self.shared),
        }
    }

    /// Reports a row to the monitor.
    ///
    /// # Errors
    /// [`ReadError::Interrupted`] if the monitor ends the read.
    pub fn visit(&self, bytes: usize) -> Result<(), ReadError> {
        monitor::visit(self.monitor.as_deref(), bytes)
    }

    /// The newest revision of the view.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.published.revision
    }

    /// The oldest revision that can be read; `Revision(0)` before any compaction.
    #[must_use]
    pub fn compacted(&self) -> Revision {
        self.published.compacted
    }

    /// The oldest revision of the [protected history](crate::protected). Without one, it equals [`View::compacted`].
    #[must_use]
    pub fn protected_from(&self) -> Revision {
        self.published.protected_from
    }

    /// The same state, as if it were compacted only at [`View::protected_from`].
    #[must_use]
    pub fn with_protected_history(&self) -> View {
        let levels = Arc::clone(&self.published.levels);
        let published = Published { levels, compacted: self.protected_from(), ..*self.published };
        View { published: Arc::new(published), ..self.clone() }
    }

    /// The last log entry that the view contains.
    #[must_use]
    pub fn applied(&self) -> AppliedMark {
        self.published.applied
    }

    /// The number of live keys at [`View::revision`].
    #[must_use]
    pub fn live_keys(&self) -> u64 {
        self.published.live_keys
    }

    /// The version of `key` that is live at `at`.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::Future`] if `at` is not between [`View::compacted`] and
    /// [`View::revision`]; errors of the engine.
    pub fn get(&self, key: &[u8], at: Revision) -> Result<Option<Record>, ReadError> {
        self.get_with(key, at, Values::Read)
    }

    /// Like [`View::get`], for a reader that may not need the value.
    ///
    /// # Errors
    /// See [`View::get`].
    pub fn get_with(
        &self,
        key: &[u8],
        at: Revision,
        values: Values,
    ) -> Result<Option<Record>, ReadError> {
        self.check(at)?;
        let found = self.find(key, at, values)?;
        self.visit(found.as_ref().map_or(0, |record| record.encoded.len()))?;
        Ok(found)
    }

    fn find(
        &self,
        key: &[u8],
        at: Revision,
        values: Values,
    ) -> Result<Option<Record>, EngineError> {
        let levels = self.levels();
        let found = levels.memtables().find_map(|memtable| memtable.versions.get(key, stamp(at)));
        let record = match found {
            Some(found) => record_of(&found.value),
            None => levels.disk.get(key, at, values)?,
        };
        Ok(Deletions::at(levels, at).keep(record))
    }

    /// The records of `span` that are live at `at`, in key order.
    ///
    /// # Errors
    /// See [`View::get`]. The iterator returns them, too.
    pub fn scan(&self, span: &KeySpan, at: Revision) -> Result<Scan<'_>, ReadError> {
        self.scan_with(span, at, Values::Read)
    }

    /// Like [`View::scan`], for a reader that may not need the values.
    ///
    /// # Errors
    /// See [`View::scan`].
    pub fn scan_with(
        &self,
        span: &KeySpan,
        at: Revision,
        values: Values,
    ) -> Result<Scan<'_>, ReadError> {
        Ok(Scan::new(self.merge(span, at, false, values)?, self.monitor.as_deref()))
    }

    /// Like [`View::scan`], in reverse order.
    ///
    /// # Errors
    /// See [`View::scan`].
    pub fn scan_back(&self, span: &KeySpan, at: Revision) -> Result<Scan<'_>, ReadError> {
        Ok(Scan::new(self.merge(span, at, true, Values::Read)?, self.monitor.as_deref()))
    }

    /// Passes the encoding of each record of [`View::scan_with`] to `visit`, until that breaks. For a recent revision,
    /// this decodes nothing, and is several times faster than the iterator. With [`Values::Skip`], the records have neither values
    /// nor leases, like those of a request with `keys_only`.
    ///
    /// # Errors
    /// See [`View::get`].
    pub fn scan_encoded(
        &self,
        span: &KeySpan,
        at: Revision,
        values: Values,
        mut visit: impl FnMut(Bytes) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        self.check(at)?;
        let detail = if values == Values::Skip { Detail::KeyOnly } else { Detail::Whole };
        if self.needs_only_latest(at) {
            return self.walk_latest(span, at, detail, &mut visit);
        }
        let mut buffer = detail.buffer();
        for record in self.scan_with(span, at, values)? {
            if visit(detail.of(&record?.encoded, &mut buffer)).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// The first `limit` records of `span` at `at`, and the total number of records. The count for the next page is
    /// derived from this one, so a paginated list counts its records only once.
    ///
    /// # Errors
    /// See [`View::get`].
    pub fn page(&self, span: &KeySpan, at: Revision, limit: usize) -> Result<Page, ReadError> {
        let mut scan = self.scan(span, at)?;
        let records = scan.by_ref().take(limit).collect::<Result<Vec<_>, _>>()?;
        let seen = records.len() as u64;
        let Some(last) = records.last().filter(|_| records.len() == limit) else {
            // The page contains the whole span, unless the limit is 0.
            let count = if limit == 0 { self.count(span, at)? } else { seen };
            let rest = (limit == 0 && count > 0).then(|| span.clone());
            return Ok(Page { records, count, rest });
        };
        let start = [&last.key()[..], &[0]].concat().into();
        let rest = KeySpan { start, end: span.end.clone() };
        let count = self.count(span, at)?;
        if count == seen {
            return Ok(Page { records, count, rest: None });
        }
        self.remember_count(rest.clone(), at, count - seen);
        Ok(Page { records, count, rest: Some(rest) })
    }

    /// Caches a count that the caller has computed, for example of the rest of a span after its first page. It must be
    /// exact.
    pub fn remember_count(&self, span: KeySpan, at: Revision, count: u64) {
        self.shared.counts.put(self.span_version(), span, at, count);
    }

    /// The number of keys in `span` that are live at `at`.
    ///
    /// # Errors
    /// See [`View::get`].
    pub fn count(&self, span: &KeySpan, at: Revision) -> Result<u64, ReadError> {
        self.check(at)?;
        if let Some(count) = self.shared.counts.get(self.span_version(), span, at) {
            return Ok(count);
        }
        let count = match self.count_since(span, at)? {
            Some(count) => count,
            None => self.count_anew(span, at)?,
        };
        if count >= WORTH_REMEMBERING {
            self.remember_count(span.clone(), at, count);
        }
        Ok(count)
    }

    /// Whether [`View::count`] does not have to visit the keys of `span`, because the cache contains their number at this
    /// revision or shortly before it.
    #[must_use]
    pub fn counts_fast(&self, span: &KeySpan, at: Revision) -> bool {
        let counts = &self.shared.counts;
        let recent = |before: Revision| {
            before >= self.compacted() && at.0 - before.0 <= CHANGES_SINCE_COUNT_MAX as i64
        };
        counts.get(self.span_version(), span, at).is_some()
            || counts
                .newest_before(self.span_version(), span, at)
                .is_some_and(|(before, _)| recent(before))
    }

    /// Derives the number of keys from the one at an earlier revision, if the cache contains it. API servers of Kubernetes
    /// ask for the number of all objects again and again, while a few of them change.
    fn count_since(&self, span: &KeySpan, at: Revision) -> Result<Option<u64>, ReadError> {
        let known = self.shared.counts.newest_before(self.span_version(), span, at);
        let Some((before, mut count)) = known.filter(|(before, _)| *before >= self.compacted())
        else {
            return Ok(None);
        };
        let mut commits = Events::new(&self.published.levels, before.next(), at);
        let mut changes = 0;
        while let Some(commit) = commits.next_keys()? {
            changes += commit.changes.len();
            self.visit(commit.changes.iter().map(|change| change.key.len()).sum())?;
            if changes > CHANGES_SINCE_COUNT_MAX || commit.continues {
                return Ok(None);
            }
            // A commit can change a key twice. Only the last change counts.
            let in_span = commit.changes.iter().filter(|change| span.contains(&change.key));
            let last: BTreeMap<_, _> =
                in_span.map(|change| (&change.key, change.deleted)).collect();
            for (key, deleted) in last {
                match (self.previous(key, commit.revision)?.is_some(), deleted) {
                    (true, true) => count -= 1,
                    (false, false) => count += 1,
                    _ => {}
                }
            }
        }
        Ok(Some(count))
    }

    fn count_anew(&self, span: &KeySpan, at: Revision) -> Result<u64, ReadError> {
        let mut count = 0;
        if self.needs_only_latest(at) {
            self.walk_latest(span, at, Detail::Nothing, &mut |_| {
                count += 1;
                ControlFlow::Continue(())
            })?;
            return Ok(count);
        }
        let mut merge = self.merge(span, at, false, Values::Skip)?;
        while let Some((key, is_live)) = merge.head() {
            self.visit(key.len())?;
            count += u64::from(is_live);
            merge.advance()?;
        }
        Ok(count)
    }

    /// The commits of a range of revisions, in order and in parts. The range may start at [`View::compacted`], and may end after the
    /// newest revision.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] if the range starts below [`View::compacted`]; errors of the engine.
    pub fn events(&self, range: RangeInclusive<Revision>) -> Result<Events<'_>, ReadError> {
        let (from, to) = range.into_inner();
        self.events_from(from.into(), to)
    }

    /// Like [`View::events`], from the [position](Events::position) at which an earlier reader has stopped.
    ///
    /// # Errors
    /// See [`View::events`].
    pub fn events_from(&self, from: EventPosition, to: Revision) -> Result<Events<'_>, ReadError> {
        if from.revision() < self.compacted() {
            return Err(ReadError::Compacted { compacted: self.compacted() });
        }
        Ok(Events::new(&self.published.levels, from, to.min(self.revision())))
    }

    /// The version of `key` before revision `before`: the previous value in a watch event. `None` if there was none, or
    /// if it was compacted.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn previous(&self, key: &[u8], before: Revision) -> Result<Option<Record>, ReadError> {
        let at = before.previous();
        if at < self.compacted() {
            Ok(None)
        } else {
            self.get_with(key, at.min(self.revision()), Values::ReadOnce)
        }
    }

    /// The value of a meta key.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn meta_get(&self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        let (levels, sequence) = (self.levels(), self.published.sequence);
        let found = levels.memtables().find_map(|memtable| memtable.meta.get(key, sequence));
        let written = found.map_or(0, |found| found.stamp);
        Ok(match found {
            _ if Deletions::up_to_batch(levels, sequence).removes(key, written) => None,
            Some(found) => found.value.clone(),
            None => levels.disk.snapshot.get(Table::Meta, &meta_row(key))?,
        })
    }

    /// The meta keys that start with `prefix`, and their values, in key order.
    ///
    /// # Errors
    /// Those of the engine. The iterator returns them, too.
    pub fn meta_scan(&self, prefix: &[u8]) -> Result<MetaScan<'_>, ReadError> {
        Ok(self.meta_rows(&KeySpan::prefix(prefix))?)
    }

    /// The meta keys of a span, and their values, in key order.
    ///
    /// # Errors
    /// Those of the engine. The iterator returns them, too.
    pub fn meta_span(&self, span: &KeySpan) -> Result<MetaScan<'_>, ReadError> {
        Ok(self.meta_rows(span)?)
    }

    pub(crate) fn published(&self) -> &Arc<Published> {
        &self.published
    }

    pub(crate) fn meta_rows(&self, span: &KeySpan) -> Result<MetaScan<'_>, EngineError> {
        MetaScan::new(
            &self.published.levels,
            span,
            self.published.sequence,
            self.monitor.as_deref(),
        )
    }

    pub(crate) fn levels(&self) -> &Levels {
        &self.published.levels
    }

    pub(crate) fn check(&self, at: Revision) -> Result<(), ReadError> {
        if at < self.compacted() {
            Err(ReadError::Compacted { compacted: self.compacted() })
        } else if at > self.revision() {
            Err(ReadError::Future { newest: self.revision() })
        } else {
            Ok(())
        }
    }

    fn merge(
        &self,
        span: &KeySpan,
        at: Revision,
        back: bool,
        values: Values,
    ) -> Result<Merge<'_>, ReadError> {
        self.check(at)?;
        self.visit(0)?;
        Ok(self.levels().merge(span, at, back, values)?)
    }
}
