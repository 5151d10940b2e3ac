//! Evaluates Range: reads, filters, sorts and limits the keys of a span at a revision.
//!
//! The keys are read in key order, then filtered by revision, then sorted, and finally cut at the limit. `count` is the
//! number of keys in the span, regardless of filters and limit.
//!
//! One peculiarity of etcd is kept. With the sort order NONE, the limit applies before the sort, even if the sort
//! target is not the key. The remaining keys are then sorted by the target in ascending order. The sort includes one
//! key more than the limit, which is read to find out whether there are more.
//!
//! Keys that compare equal are returned in key order. (The sort of etcd is not stable, so the order of more than a
//! dozen equal keys is arbitrary.)
//!
//! Like in etcd 3.7, `keys_only` leaves out the lease in addition to the value, unless the keys are sorted by value.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use mvcc::Values;
use mvcc::{KeySpan, Record, Revision, View};
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::{etcdserverpb as pb, wire};

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::request::header;

/// The keys that a request names.
pub(crate) enum Target<'a> {
    One(&'a Bytes),
    Span(KeySpan),
}

impl<'a> Target<'a> {
    /// An empty `end` means one key. A single zero byte means all keys from `key` on.
    pub(crate) fn new(key: &'a Bytes, end: &Bytes) -> Self {
        match &end[..] {
            [] => Self::One(key),
            [0] => Self::Span(KeySpan { start: key.clone(), end: None }),
            _ => Self::Span(KeySpan { start: key.clone(), end: Some(end.clone()) }),
        }
    }

    pub(crate) fn span(&self) -> KeySpan {
        match self {
            Self::One(key) => KeySpan::one(key),
            Self::Span(span) => span.clone(),
        }
    }

    fn count(&self, draft: &Draft<'_>, at: Revision) -> Result<i64, Error> {
        match self {
            Self::One(key) => Ok(i64::from(draft.get(key, at, Values::Skip)?.is_some())),
            Self::Span(span) => draft.count(span, at),
        }
    }
}

/// Whether the result has the order in which the keys are read, so that reading can stop at the limit.
pub(crate) fn in_key_order(request: &pb::RangeRequest) -> bool {
    request.sort_order() == SortOrder::None
        || (request.sort_order() == SortOrder::Ascend && request.sort_target() == SortTarget::Key)
}

/// Whether the request filters keys by their revisions.
pub(crate) fn has_filters(request: &pb::RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

pub(crate) fn passes(draft: &Draft<'_>, request: &pb::RangeRequest, record: &Record) -> bool {
    let within = |revision: Revision, min: i64, max: i64| {
        (min == 0 || draft.compare_revision(revision, min).is_ge())
            && (max == 0 || draft.compare_revision(revision, max).is_le())
    };
    within(record.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(record.create_revision, request.min_create_revision, request.max_create_revision)
}

/// How many keys the evaluation of a request reads at most, except for those that it only counts.
#[must_use]
pub fn keys_read_max(request: &pb::RangeRequest) -> usize {
    if request.count_only {
        return 0;
    }
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
    let stops = in_key_order(request) && !has_filters(request);
    limit.filter(|_| stops).map_or(usize::MAX, |limit| limit.saturating_add(1))
}

/// Converts the revision of a request. 0 and negative numbers mean the newest revision.
pub(crate) fn revision(draft: &Draft<'_>, requested: i64) -> Result<Revision, Error> {
    if requested <= 0 {
        return Ok(draft.revision());
    }
    draft.check_readable(requested, draft.compacted().0).map(|()| Revision(requested))
}

/// Evaluates a request that was checked by [`crate::kv::check::range`].
pub(crate) fn range(
    draft: &Draft<'_>,
    request: &pb::RangeRequest,
) -> Result<wire::RangeResponse, Error> {
    let at = revision(draft, request.revision)?;
    let target = Target::new(&request.key, &request.range_end);
    let mut response =
        wire::RangeResponse { header: header(draft.revision()), ..Default::default() };
    if request.count_only {
        response.count = target.count(draft, at)?;
        return Ok(response);
    }
    if is_plain(request)
        && let Some(view) = draft.unchanged_view()
    {
        return copy(draft, view, request, &target, at);
    }
    let (records, count) = collect(draft, request, &target, at)?;
    Ok(wire::RangeResponse { header: response.header, ..respond(request, records, count) })
}

/// Whether the response has the records just as [`View::scan_encoded`] passes them, and in that order.
pub(crate) fn is_plain(request: &pb::RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && in_key_order(request) && !has_filters(request)
}

/// Evaluates a [plain](is_plain) request. Nothing here looks into a record.
fn copy(
    draft: &Draft<'_>,
    view: &View,
    request: &pb::RangeRequest,
    target: &Target<'_>,
    at: Revision,
) -> Result<wire::RangeResponse, Error> {
    let mut response =
        wire::RangeResponse { header: header(draft.revision()), ..Default::default() };
    let mut add = |encoded: Bytes| {
        if request.limit > 0 && response.count == request.limit {
            response.more = true;
            return ControlFlow::Break(());
        }
        response.count += 1;
        if draft.may_return(encoded.len()) {
            response.kvs.push(encoded);
        }
        ControlFlow::Continue(())
    };
    match target {
        Target::One(key) => {
            if let Some(record) = draft.get(key, at, values(request))? {
                let _nothing_follows = add(as_requested(request, record).encoded);
            }
        }
        Target::Span(span) => view.scan_encoded(span, at, values(request), add)?,
    }
    if response.more {
        let span = target.span();
        response.count = draft.count(&span, at)?;
        if response.kvs.len() as u64 == request.limit.cast_unsigned()
            && let Some(Ok(last)) = response.kvs.last().cloned().map(Record::decode)
        {
            remember_rest(draft, &span, at, &last, response.count - request.limit);
        }
    }
    Ok(response)
}

/// Sorts and limits records that are in key order. The response has no header.
pub(crate) fn respond(
    request: &pb::RangeRequest,
    mut records: Vec<Record>,
    count: i64,
) -> wire::RangeResponse {
    let mut response = wire::RangeResponse::default();
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
    sort(request, &mut records);
    if let Some(limit) = limit
        && records.len() > limit
    {
        records.truncate(limit);
        response.more = true;
    }
    response.count = count;
    let is_short = request.sort_target() != SortTarget::Value;
    let shorten = |record| if is_short { record } else { as_requested(request, record) };
    response.kvs = records.into_iter().map(|record| shorten(record).encoded).collect();
    response
}

/// Returns the records that pass the filters, but not more than needed, and the number of keys in the span. They only
/// have values if the response or the sort needs them.
fn collect(
    draft: &Draft<'_>,
    request: &pb::RangeRequest,
    target: &Target<'_>,
    at: Revision,
) -> Result<(Vec<Record>, i64), Error> {
    let kept = |record| {
        let needs_value = request.sort_target() == SortTarget::Value;
        let record = if needs_value { record } else { as_requested(request, record) };
        draft.may_keep(&record).then_some(record)
    };
    let span = match target {
        Target::One(key) => {
            let found = draft.get(key, at, values(request))?;
            let count = i64::from(found.is_some());
            let records = Vec::from_iter(
                found.filter(|record| passes(draft, request, record)).and_then(kept),
            );
            return Ok((records, count));
        }
        Target::Span(span) => span,
    };
    let enough = keys_read_max(request);
    let mut records = Vec::new();
    let (mut count, mut passed) = (0, 0);
    for record in draft.scan(span, at, values(request))? {
        let record = record?;
        count += 1;
        if passes(draft, request, &record) {
            passed += 1;
            records.extend(kept(record));
        }
        if passed == enough {
            let count = draft.count(span, at)?;
            if records.len() == enough {
                // The last record only shows that there are more.
                remember_rest(draft, span, at, &records[enough - 2], count - request.limit);
            }
            return Ok((records, count));
        }
    }
    Ok((records, count))
}

/// Caches the number of keys after a page. A client that reads the list page by page requests exactly these keys next.
fn remember_rest(draft: &Draft<'_>, span: &KeySpan, at: Revision, last: &Record, left: i64) {
    let start = [&last.key()[..], &[0]].concat().into();

    draft.remember_count(KeySpan { start, end: span.end.clone() }, at, left.cast_unsigned());
}

fn sort(request: &pb::RangeRequest, records: &mut [Record]) {
    let compare: fn(&Record, &Record) -> Ordering = match request.sort_target() {
        SortTarget::Key => {
            if request.sort_order() == SortOrder::Descend {
                records.reverse();
            }
            return;
        }
        SortTarget::Version => |a, b| a.version.cmp(&b.version),
        SortTarget::Create => |a, b| a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => |a, b| a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => |a, b| a.value().cmp(&b.value()),
    };
    if request.sort_order() == SortOrder::Descend {
        records.sort_by(|a, b| compare(b, a));
    } else {
        records.sort_by(compare);
    }
}

/// Whether the response or the sort needs values.
pub(crate) fn values(request: &pb::RangeRequest) -> Values {
    Values::read_if(!request.keys_only || request.sort_target() == SortTarget::Value)
}

/// The record, as the response contains it.
pub(crate) fn as_requested(request: &pb::RangeRequest, record: Record) -> Record {
    if !request.keys_only || record.lease.is_none() && record.has_no_value() {
        return record;
    }
    let lease = record.lease.filter(|_| request.sort_target() == SortTarget::Value);
    let Record { create_revision, mod_revision, version, .. } = record;
    Record::new(&record.key(), create_revision, mod_revision, version, b"", lease)
}
