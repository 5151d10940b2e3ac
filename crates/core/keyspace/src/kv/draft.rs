//! The state as one request sees it during its evaluation. It has three layers:
//!
//! ```text
//!     own writes      of this request, at the revision that the caller has assigned
//!     overlay         proposals in flight, each at its revision        (leader only)
//!     view            the applied state
//! ```
//!
//! A read that does not need the leader uses a draft without an overlay, and writes nothing. The operations of a
//! transaction see the writes of earlier operations, as in etcd: after the first write, the draft is at the assigned
//! revision, and reads use that revision unless they name another one.
//!
//! Some unusual transactions both put and delete a key (see [`crate::kv::check`]). The commit only contains the result. If
//! a key was created and then deleted, the commit does not contain it. If a key was deleted and then created, the
//! commit contains the deletion and the new version.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::Values;
use mvcc::{
    Change, Commit, DeletedSpan, KeySpan, LeaseId, ReadError, Record, Revision, SpanSet, View,
};

use crate::error::Error;
use crate::kv::basis::Basis;
use crate::kv::budget::{Budget, SEARCH_BYTES, spend_bytes};
use crate::kv::delete::Deleted;
use crate::kv::overlay::Overlay;
use crate::kv::write_batch::{
    KEEP_FROM_BYTES, NUMBERS_BYTES, WriteBatch, change_bytes, position_bytes, row_bytes, span_bytes,
};
use crate::limits::Limits;
use crate::meta;

/// The version of a key that this request has written.
struct Own {
    /// Whether the key existed before the request.
    existed: bool,
    record: Option<Record>,
    position: u32,
}

/// A view together with the changes of the request that is being evaluated.
pub(crate) struct Draft<'a> {
    view: &'a View,
    overlay: Option<&'a Overlay>,
    /// Present in a data range. All meta rows except those of attached keys are then the sequencer's.
    basis: Option<&'a Basis>,
    /// The revision before the request.
    base: Revision,
    /// The revision of the changes; `None` if the request changes no keys.
    write_revision: Option<Revision>,
    /// Whether the request takes its revision even if no key changes.
    takes_revision: bool,
    /// The compaction that the request causes.
    compact: Option<Revision>,
    keep_from: Option<Revision>,
    compacted: Revision,
    own: BTreeMap<Bytes, Own>,
    /// The changed keys, in the order of the changes. A key that was changed twice occurs twice.
    order: Vec<Bytes>,
    /// The position of the next changes.
    position: u32,
    pub(super) deleted: Deleted,
    /// The memory up to which deletions name their keys.
    pub(crate) named_deletion_bytes: usize,
    /// The size of the values that puts have kept.
    pub(crate) kept_bytes: usize,
    rows: BTreeMap<Bytes, Option<Bytes>>,
    /// An upper bound for the size of the write batch so far. Each write counts, even if a later one replaces it.
    bytes: usize,
    bytes_max: usize,
    /// The last record that was read at the view's revision. An update compares a key, and then writes it.
    last_read: RefCell<Option<Record>>,
    budget: Option<&'a Budget>,
    keep: Option<&'a dyn Fn(usize) -> bool>,
    /// Without `keep`: the response keeps no further items when it has this size.
    pub(crate) response_bytes_max: usize,
    /// The size of all items for the response, also of those that it has not kept.
    returned_bytes: Cell<usize>,
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Compacted { .. } => Self::Compacted,
            ReadError::Future { .. } => Self::FutureRev,
            ReadError::TooLong => Self::RequestTooLarge,
            ReadError::Interrupted => Self::Canceled,
            ReadError::Engine(error) => Self::Storage(error.to_string()),
        }
    }
}

impl<'a> Draft<'a> {
    pub(crate) fn new(view: &'a View, overlay: Option<&'a Overlay>) -> Self {
        let in_flight = overlay.and_then(Overlay::revision);
        let compacting = overlay.and_then(Overlay::compacted);
        let base = in_flight.unwrap_or_else(|| view.revision());
        let compacted = compacting.unwrap_or(Revision(0)).max(view.compacted());
        assert!(base >= view.revision(), "applied proposals are no longer in the overlay");
        Self {
            view,
            overlay,
            basis: None,
            base,
            write_revision: None,
            takes_revision: false,
            compact: None,
            keep_from: None,
            compacted,
            own: BTreeMap::new(),
            order: Vec::new(),
            position: 0,
            deleted: Deleted::default(),
            named_deletion_bytes: usize::MAX,
            kept_bytes: 0,
            rows: BTreeMap::new(),
            bytes: NUMBERS_BYTES,
            bytes_max: usize::MAX,
            last_read: RefCell::default(),
            budget: None,
            keep: None,
            response_bytes_max: usize::MAX,
            returned_bytes: Cell::new(0),
        }
    }

    /// Makes this the draft of a write in a data range, if there is a basis.
    pub(crate) fn based_on(self, basis: Option<&'a Basis>) -> Self {
        let Some(Basis { sequencer, provisional, .. }) = basis else { return self };
        Self {
            basis,
            base: provisional.previous(),
            compacted: self.compacted.max(sequencer.compacted()),
            ..self
        }
    }

    /// Checks a revision that the request wants to read. `oldest` is the first one that is not compacted.
    pub(super) fn check_readable(&self, revision: i64, oldest: i64) -> Result<(), Error> {
        if self.basis.map_or(revision > self.base.0, |basis| basis.is_future(revision)) {
            return Err(Error::FutureRev);
        }
        if revision < oldest {
            return Err(Error::Compacted);
        }
        self.basis.inspect(|basis| basis.reads_at(revision));
        Ok(())
    }

    /// Compares the revision of a record with one that the request names.
    pub(crate) fn compare_revision(&self, stored: Revision, named: i64) -> std::cmp::Ordering {
        let basis = self.basis.filter(|_| stored > super::basis::REAL_MAX);
        stored.0.cmp(&basis.map_or(named, |basis| basis.operand(named)))
    }

    /// The result of the request depends on whether this lease exists.
    pub(crate) fn assume_lease(&self, id: LeaseId, exists: bool) {
        if let Some(basis) = self.basis {
            basis.assumed.borrow_mut().leases.insert(id.0, exists);
        }
    }

    /// The state that has a meta row, with its proposals in flight.
    fn home_of(&self, key: &[u8]) -> (&'a View, Option<&'a Overlay>) {
        let basis = self.basis.filter(|_| !key.starts_with(meta::ATTACHED));
        basis.map_or((self.view, self.overlay), |basis| (&basis.sequencer, None))
    }

    /// The keys of the meta rows that the request has written.
    pub(crate) fn written_rows(&self) -> impl Iterator<Item = &Bytes> {
        self.rows.keys()
    }

    /// Limits the work of the draft, if there is a budget.
    pub(crate) fn with_budget(self, budget: Option<&'a Budget>) -> Self {
        Self { budget, ..self }
    }

    /// Asks `keep` before a read keeps a record in memory: see [`read_within`](crate::read_within).
    pub(crate) fn keeping(self, keep: &'a dyn Fn(usize) -> bool) -> Self {
        Self { keep: Some(keep), ..self }
    }

    pub(crate) fn may_keep(&self, record: &Record) -> bool {
        self.may_return(record.encoded.len())
    }

    /// Whether the response may contain one more item of this size.
    pub(crate) fn may_return(&self, bytes: usize) -> bool {
        if let Some(keep) = self.keep {
            return keep(bytes);
        }
        self.returned_bytes.set(self.returned_bytes().saturating_add(bytes + size_of::<Record>()));
        self.returned_bytes() <= self.response_bytes_max
    }

    /// The size that a complete response has so far.
    pub(crate) fn returned_bytes(&self) -> usize {
        self.returned_bytes.get()
    }

    /// Runs `evaluate`, whose response may contain records of at most this size.
    pub(crate) fn with_response_limit<T>(
        &mut self,
        bytes_max: usize,
        evaluate: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.response_bytes_max = bytes_max;
        let response = evaluate(self)?;
        if self.returned_bytes() <= bytes_max {
            Ok(response)
        } else {
            Err(Error::WriteReturnsTooMuch)
        }
    }

    /// Allows changes of keys, which receive this revision, up to the limits for a write batch.
    pub(crate) fn writing_at(self, revision: Revision, limits: &Limits) -> Self {
        assert!(revision > self.base, "a write follows all earlier ones");
        Self {
            write_revision: Some(revision),
            bytes_max: limits.write_batch_bytes_max,
            named_deletion_bytes: limits.named_deletion_bytes(),
            ..self
        }
    }

    /// Lets the request take its revision, even if it changes no key.
    pub(crate) fn take_revision(&mut self) {
        self.takes_revision = true;
    }

    /// Skips the revisions before this one, and compacts there. The request must change no key.
    pub(crate) fn bump_to(&mut self, revision: Revision) {
        assert!(revision > self.base && !self.changes_keys(), "a bump is a revision of its own");
        self.write_revision = Some(revision);
        self.compact = Some(revision);
        self.take_revision();
    }

    /// Sets the [position](Change::position) of the following changes. It begins at 0.
    pub(crate) fn set_position(&mut self, position: u32) {
        assert!(position >= self.position, "positions never decrease within a commit");
        self.position = position;
    }

    fn write_revision(&self) -> Revision {
        self.write_revision.expect("the caller has assigned a revision to this write")
    }

    /// The state without the writes of this request.
    pub(crate) fn before(&self) -> Draft<'a> {
        self.lazily_before()()
    }

    /// Like [`Draft::before`], for a caller that rarely needs it.
    pub(crate) fn lazily_before(&self) -> impl Fn() -> Draft<'a> + use<'a> {
        let Draft { view, overlay, basis, .. } = *self;
        move || Draft::new(view, overlay).based_on(basis)
    }

    /// Fails if the write batch has become too large.
    pub(crate) fn check_size(&self) -> Result<(), Error> {
        if self.bytes > self.bytes_max { Err(Error::RequestTooLarge) } else { Ok(()) }
    }

    /// The applied state.
    pub(crate) fn view(&self) -> &'a View {
        self.view
    }

    /// The applied state, if the request sees exactly that, and no leader has to count its work.
    pub(super) fn unchanged_view(&self) -> Option<&'a View> {
        let is_of_write = self.write_revision.is_some() || self.basis.is_some();
        (!is_of_write && self.overlay.is_none() && self.budget.is_none()).then_some(self.view)
    }

    /// The revision before the request.
    pub(crate) fn base(&self) -> Revision {
        self.base
    }

    /// The revision that the request sees: the assigned one after its first write.
    pub(crate) fn revision(&self) -> Revision {
        if self.changes_keys() { self.write_revision() } else { self.base }
    }

    fn changes_keys(&self) -> bool {
        self.takes_revision || !self.order.is_empty() || !self.deleted.unnamed.spans.is_empty()
    }

    /// Whether the request has put this key, or deleted it by its name.
    pub(crate) fn has_written(&self, key: &[u8]) -> bool {
        self.own.contains_key(key)
    }

    /// Ends an evaluation that does not run alone, so that a long-running operation retries it.
    pub(super) fn must_run_alone(&self) -> Result<(), Error> {
        assert!(self.budget.is_some() || self.overlay.is_none(), "a short write has a budget");
        self.budget.map_or(Ok(()), |budget| Err(budget.exhaust()))
    }

    /// The spans that the request has deleted, if a read at `at` sees them.
    fn deleted_at(&self, at: Revision) -> Option<&SpanSet> {
        (at > self.base && !self.deleted.unnamed.spans.is_empty()).then_some(&self.deleted.spans)
    }

    /// The oldest revision that can be read; 0 before any compaction.
    pub(crate) fn compacted(&self) -> Revision {
        self.compacted
    }

    /// The compacted revision as etcd counts it: -1 before the first compaction, which may be at revision 0.
    pub(crate) fn compact_mark(&self) -> Result<i64, Error> {
        if self.compacted.0 > 0 {
            return Ok(self.compacted.0);
        }
        Ok(if self.meta_get(meta::COMPACTED)?.is_some() { 0 } else { -1 })
    }

    /// The version of `key` at `at`, which must not be compacted.
    pub(crate) fn get(
        &self,
        key: &[u8],
        at: Revision,
        values: Values,
    ) -> Result<Option<Record>, Error> {
        let record = self.find(key, at, values)?;
        spend_bytes(SEARCH_BYTES + record.as_ref().map_or(0, |record| record.encoded.len()))?;
        Ok(record)
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn find(&self, key: &[u8], at: Revision, values: Values) -> Result<Option<Record>, Error> {
        if at > self.base
            && let Some(own) = self.own.get(key)
        {
            return Ok(own.record.clone());
        }
        if self.deleted_at(at).is_some_and(|spans| spans.contains(key)) {
            return Ok(None);
        }
        let in_flight = self.overlay.and_then(|overlay| overlay.get(key, at));
        // broken IgnoresProposalsInFlight: let in_flight = None;
        if let Some(found) = in_flight {
            return Ok(found.cloned());
        }
        if at < self.view.revision() || self.write_revision.is_none() {
            return Ok(self.view.get_with(key, at.min(self.view.revision()), values)?);
        }
        let mut last_read = self.last_read.borrow_mut();
        let lacks_value = |record: &Record| values == Values::Read && record.has_no_value();
        if last_read.as_ref().is_none_or(|record| record.key() != key || lacks_value(record)) {
            *last_read = self.view.get_with(key, self.view.revision(), values)?;
        }
        Ok(last_read.clone())
    }

    /// The newest version of `key` that the request sees.
    pub(crate) fn latest(&self, key: &[u8], values: Values) -> Result<Option<Record>, Error> {
        self.get(key, self.revision(), values)
    }

    /// The records of `span` at `at`, in key order.
    pub(crate) fn scan(
        &self,
        span: &KeySpan,
        at: Revision,
        values: Values,
    ) -> Result<Scan<'_>, Error> {
        spend_bytes(SEARCH_BYTES)?;
        let mut lower = self.view.scan_with(span, at.min(self.view.revision()), values)?;
        if let Some(budget) = self.budget {
            // The number of rows that a read in the past must skip is not known in advance.
            if at < self.view.revision() {
                return Err(budget.exhaust());
            }
            lower.look_at(budget.rows_left.get());
        }
        let upper = self.upper(span, at).peekable();
        Ok(Scan { lower, ahead: None, upper, deleted: self.deleted_at(at), budget: self.budget })
    }

    /// The number of keys in `span` at `at`.
    pub(crate) fn count(&self, span: &KeySpan, at: Revision) -> Result<i64, Error> {
        if self.budget.is_some() || self.deleted_at(at).is_some() {
            return self
                .scan(span, at, Values::Skip)?
                .try_fold(0, |count, record| record.map(|_| count + 1));
        }
        let applied = at.min(self.view.revision());
        let mut count = self.view.count(span, applied)?;
        for (key, record) in self.upper(span, at) {
            match (self.view.get(key, applied)?, record) {
                (None, Some(_)) => count += 1,
                (Some(_), None) => count -= 1,
                _ => {}
            }
        }
        i64::try_from(count).map_err(|_| Error::Storage("too many keys to count".into()))
    }

    /// Caches the number of keys in `span` at `at`, unless there are writes above the applied state.
    pub(crate) fn remember_count(&self, span: KeySpan, at: Revision, count: u64) {
        if self.overlay.is_none() && !self.changes_keys() {
            self.view.remember_count(span, at, count);
        }
    }

    /// The writes above the applied state, in key order.
    fn upper<'s>(
        &'s self,
        span: &KeySpan,
        at: Revision,
    ) -> Box<dyn Iterator<Item = (&'s Bytes, Option<&'s Record>)> + 's> {
        if span.is_empty() {
            return Box::new(std::iter::empty());
        }
        let own = if at > self.base { Some(self.own_in(span)) } else { None };
        let own = own.into_iter().flatten().map(|(key, own)| (key, own.record.as_ref()));
        let overlay = self.overlay.map(|overlay| overlay.scan(span, at)).into_iter().flatten();
        Box::new(Merged { first: own.peekable(), second: overlay.peekable() })
    }

    fn own_in(&self, span: &KeySpan) -> btree_map::Range<'_, Bytes, Own> {
        let end = span.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        self.own.range::<[u8], _>((Bound::Included(&span.start[..]), end))
    }

    /// The value of a meta key.
    pub(crate) fn meta_get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let value = self.meta_find(key)?;
        spend_bytes(SEARCH_BYTES + value.as_ref().map_or(0, Bytes::len)).map(|()| value)
    }

    fn meta_find(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        if let Some(own) = self.rows.get(key) {
            return Ok(own.clone());
        }
        let (view, overlay) = self.home_of(key);
        if let Some(found) = overlay.and_then(|overlay| overlay.meta_get(key)) {
            return Ok(found.cloned());
        }
        Ok(view.meta_get(key)?)
    }

    /// The meta rows whose keys start with `prefix`, in key order.
    pub(crate) fn meta_scan(&self, prefix: &[u8]) -> Result<BTreeMap<Bytes, Bytes>, Error> {
        self.meta_rows(prefix)?.collect()
    }

    /// Like [`Draft::meta_scan`], as an iterator.
    pub(crate) fn meta_rows(
        &self,
        prefix: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Bytes, Bytes), Error>>, Error> {
        self.meta_span(KeySpan::prefix(prefix))
    }

    /// The meta rows of a span that is not empty, in key order.
    pub(crate) fn meta_span(
        &self,
        span: KeySpan,
    ) -> Result<impl Iterator<Item = Result<(Bytes, Bytes), Error>>, Error> {
        spend_bytes(SEARCH_BYTES)?;
        let (view, overlay) = self.home_of(&span.start);
        let lower = Rows { rows: view.meta_span(&span)?, budget: self.budget };
        let mut lower = lower.peekable();
        let end = span.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let own = self.rows.range::<[u8], _>((Bound::Included(&span.start[..]), end));
        let own = own.map(|(key, value)| (key, value.as_ref()));
        let overlay = overlay.map(|overlay| overlay.meta_scan(&span)).into_iter().flatten();
        let mut upper = Merged { first: own.peekable(), second: overlay.peekable() }.peekable();
        Ok(std::iter::from_fn(move || {
            loop {
                match (lower.peek(), upper.peek()) {
                    (Some(Ok((below, _))), Some((above, _))) if below == *above => {
                        lower.next();
                    }
                    (Some(Ok((below, _))), Some((above, _))) if below > *above => {}
                    (None, Some(_)) => {}
                    _ => return lower.next(),
                }
                if let Some(Err(error)) = self.budget.map(|budget| budget.spend_rows(1)) {
                    return Some(Err(error));
                }
                if let Some((key, Some(value))) = upper.next() {
                    return Some(Ok((key.clone(), value.clone())));
                }
            }
        })
        .map(|row| {
            let (key, value) = row?;
            spend_bytes(key.len() + value.len()).map(|()| (key, value))
        }))
    }

    /// Writes a new version of `key`. `previous` is the current version.
    pub(crate) fn put(
        &mut self,
        key: &Bytes,
        previous: Option<&Record>,
        value: &[u8],
        lease: Option<LeaseId>,
    ) -> Result<(), Error> {
        let revision = self.write_revision();
        let create_revision = previous.map_or(revision, |previous| previous.create_revision);
        let version = previous.map_or(0, |previous| previous.version) + 1;
        let record = Record::new(key, create_revision, revision, version, value, lease);
        self.attach(key, previous.and_then(|previous| previous.lease), lease);
        // The memtable keeps the key. That of the request would keep the whole buffer of its connection in memory.
        let name = record.key();
        // The commit names the deletion of a key that it creates again, so the span deletion no longer counts it.
        let was_in_span = self.deleted_at(revision).is_some_and(|spans| spans.contains(key))
            && !self.has_written(key)
            && self.view.get(key, self.view.revision())?.is_some();
        if was_in_span {
            self.deleted.unnamed.keys -= 1;
            self.bytes += change_bytes(key.len());
        }
        self.change(name, previous.is_some() || was_in_span, Some(record));
        self.check_size()
    }

    /// Deletes a key that exists, and is attached to `lease`.
    pub(crate) fn delete(&mut self, key: Bytes, lease: Option<LeaseId>) {
        self.attach(&key, lease, None);
        self.change(key, true, None);
    }

    /// Deletes the keys of a span that the request has not written. `bytes` is the memory that their names would need.
    pub(super) fn delete_span(&mut self, span: KeySpan, keys: u64, bytes: u64) {
        assert!(self.overlay.is_none(), "all replicas find these keys in their applied state");
        let Deleted { unnamed, spans, .. } = &mut self.deleted;
        self.bytes += span_bytes(&span) + position_bytes(self.position);
        spans.insert(&span);
        unnamed.spans.push(DeletedSpan { place: self.order.len(), position: self.position, span });
        unnamed.keys += keys;
        unnamed.bytes += bytes;
    }

    fn change(&mut self, key: Bytes, existed: bool, record: Option<Record>) {
        let bytes = record.as_ref().map_or(key.len(), |record| record.encoded.len());
        // An earlier deletion of the key takes this position, too.
        self.bytes += change_bytes(bytes) + 2 * position_bytes(self.position);
        self.order.push(key.clone());
        let existed = self.own.get(&key).map_or(existed, |own| own.existed);
        self.own.insert(key, Own { existed, record, position: self.position });
    }

    fn attach(&mut self, key: &[u8], from: Option<LeaseId>, to: Option<LeaseId>) {
        if from == to {
            return;
        }
        if let Some(lease) = from {
            self.set(meta::attached(lease, key), None);
        }
        if let Some(lease) = to {
            self.set(meta::attached(lease, key), Some(Bytes::new()));
        }
    }

    /// Writes a meta row; `None` removes it.
    pub(crate) fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        self.bytes += row_bytes(&key, value.as_deref());
        self.rows.insert(key, value);
    }

    /// The oldest revision of the protected history, after the proposals in flight.
    pub(crate) fn protected_from(&self) -> Revision {
        self.view
            .protected_from()
            .max(self.overlay.and_then(Overlay::protected_from).unwrap_or(Revision(0)))
    }

    /// Makes the revisions before this one unreadable. See [`mvcc::Batch::keep_from`].
    pub(crate) fn compact(&mut self, revision: Revision, keep_from: Option<Revision>) {
        assert!(self.compacted <= revision && revision <= self.base, "the revision can be read");
        assert!(self.protected_from() < revision, "the compaction is new, or has waited");
        self.keep_from = keep_from;
        self.bytes += KEEP_FROM_BYTES;
        self.compact = Some(revision);
    }

    /// Whether the request has written nothing.
    pub(crate) fn is_clean(&self) -> bool {
        !self.changes_keys() && self.rows.is_empty() && self.compact.is_none()
    }

    /// Returns the write batch for an entry of `term`. It contains each key at the position of its last change.
    ///
    /// # Errors
    /// [`Error::RequestTooLarge`] if the write batch exceeds its limit.
    pub(crate) fn finish(mut self, term: u64) -> Result<WriteBatch, Error> {
        self.check_size()?;
        let revision = self.changes_keys().then(|| self.write_revision());
        let mut changes = Vec::with_capacity(self.order.len());
        let mut unnamed = self.deleted.unnamed;
        // For each span from the last to the first, the number of changes after it.
        let mut after = Vec::new();
        let mut spans = unnamed.spans.iter().rev().peekable();
        for (place, key) in self.order.into_iter().enumerate().rev() {
            while spans.next_if(|span| span.place > place).is_some() {
                after.push(changes.len());
            }
            let Some(Own { existed, record, position }) = self.own.remove(&key) else { continue };
            let is_created = record.as_ref().is_some_and(|new| new.version == 1);
            let deletion = (existed && is_created).then(|| Change {
                key: key.clone(),
                record: None,
                position,
            });
            if existed || record.is_some() {
                changes.push(Change { key, record, position });
            }
            changes.extend(deletion);
        }
        changes.reverse();
        for (index, DeletedSpan { place, .. }) in unnamed.spans.iter_mut().rev().enumerate() {
            *place = after.get(index).map_or(0, |after| changes.len() - after);
        }
        let span_deletions = (!unnamed.spans.is_empty()).then(|| Box::new(unnamed));
        let commit =
            revision.map(|revision| Arc::new(Commit { revision, changes, span_deletions }));
        let rows = self.rows.into_iter().collect();
        let write_batch = WriteBatch {
            term,
            commit,
            rows,
            compact: self.compact,
            keep_from: self.keep_from,
            ..WriteBatch::default()
        };
        assert!(write_batch.bytes_max() <= self.bytes, "the draft has counted every write");
        Ok(write_batch)
    }
}

/// Merges two sorted sequences. If both have a key, the first one has priority.
struct Merged<A: Iterator, B: Iterator> {
    first: Peekable<A>,
    second: Peekable<B>,
}

type Item<'a> = (&'a Bytes, Option<&'a Record>);

impl<'a, V: 'a, A, B> Iterator for Merged<A, B>
where
    A: Iterator<Item = (&'a Bytes, Option<&'a V>)>,
    B: Iterator<Item = (&'a Bytes, Option<&'a V>)>,
{
    type Item = (&'a Bytes, Option<&'a V>);

    fn next(&mut self) -> Option<Self::Item> {
        let Some((first, _)) = self.first.peek() else { return self.second.next() };
        match self.second.peek() {
            Some((second, _)) if second < first => self.second.next(),
            Some((second, _)) => {
                if first == second {
                    self.second.next();
                }
                self.first.next()
            }
            None => self.first.next(),
        }
    }
}

/// The meta rows of the view, within the budget.
struct Rows<'a> {
    rows: mvcc::MetaScan<'a>,
    budget: Option<&'a Budget>,
}

impl Iterator for Rows<'_> {
    type Item = Result<(Bytes, Bytes), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let Some(budget) = self.budget else {
            return self.rows.next().map(|row| row.map_err(Error::from));
        };
        self.rows.look_at(budget.rows_left.get());
        let row = self.rows.next();
        budget.rows_left.set(self.rows.left());
        if matches!(row, Some(Err(ReadError::TooLong))) {
            return Some(Err(budget.exhaust()));
        }
        row.map(|row| row.map_err(Error::from))
    }
}

/// Records of a span in key order. See [`Draft::scan`].
pub(crate) struct Scan<'a> {
    lower: mvcc::Scan<'a>,
    /// A record that was read from the view but not returned yet.
    ahead: Option<Record>,
    upper: Peekable<Box<dyn Iterator<Item = Item<'a>> + 'a>>,
    deleted: Option<&'a SpanSet>,
    budget: Option<&'a Budget>,
}

impl Scan<'_> {
    /// The next record of the view, within the budget.
    fn next_lower(&mut self) -> Result<Option<Record>, Error> {
        let Some(budget) = self.budget else {
            let is_deleted =
                |record: &Record| self.deleted.is_some_and(|spans| spans.contains(&record.key()));
            return Ok(self
                .lower
                .find(|found| !found.as_ref().is_ok_and(is_deleted))
                .transpose()?);
        };
        self.lower.look_at(budget.rows_left.get());
        let record = self.lower.next().transpose();
        budget.rows_left.set(self.lower.left());
        match record {
            Err(ReadError::TooLong) => Err(budget.exhaust()),
            Ok(Some(record)) => spend_bytes(record.encoded.len()).map(|()| Some(record)),
            record => Ok(record?),
        }
    }
}

impl Iterator for Scan<'_> {
    type Item = Result<Record, Error>;

    fn next(&mut self) -> Option<Result<Record, Error>> {
        loop {
            let lower = match self.ahead.take() {
                Some(record) => Some(record),
                None => match self.next_lower() {
                    Ok(record) => record,
                    Err(error) => return Some(Err(error)),
                },
            };
            let Some((upper, _)) = self.upper.peek() else { return lower.map(Ok) };
            match lower {
                Some(lower) if lower.key() < *upper => return Some(Ok(lower)),
                Some(lower) if lower.key() > *upper => self.ahead = Some(lower),
                _ => {}
            }
            if let Some(Err(error)) = self.budget.map(|budget| budget.spend_rows(1)) {
                return Some(Err(error));
            }
            if let Some((_, Some(record))) = self.upper.next() {
                return Some(spend_bytes(record.encoded.len()).map(|()| record.clone()));
            }
        }
    }
}
