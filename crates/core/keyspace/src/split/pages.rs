//! How a replica of a data range answers the queries of reads.
//!
//! A page covers the keys from the start of its request up to [`KeysPage::next`]. It has those of them that can be part of the
//! result. So the pages of a sorted read [merge](super::merge) like the responses of different ranges, and a replica keeps
//! nothing between two pages.

use std::collections::BTreeMap;

use std::ops::ControlFlow;

use bytes::Bytes;
use mvcc::{KeySpan, Revision, View};
use prost::Message;
use proto::{etcdserverpb as pb, wire};

use super::merge::merge;
use super::{CheckResults, SubTxn};
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::kv::range::{self, Target};
use crate::kv::stream::after;
use crate::kv::txn;
use crate::limits::Limits;
use crate::request::Request;
use crate::split::merge::decode;

/// One query hashes at most this many pages' worth of bytes.
const HASHED_PAGES: usize = 16;

/// A part of the response to a Range request.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeysPage {
    /// The encoded records.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub kvs: Vec<Bytes>,
    /// The number of keys that the page covers, regardless of filters and limit.
    #[prost(int64, tag = "2")]
    pub count: i64,
    /// The first key of the next page. Empty in the last page.
    #[prost(bytes = "bytes", tag = "3")]
    pub next: Bytes,
}

/// The revision at which a replica must read to see the keyspace's revision `at`. Fails if that is compacted.
#[cfg_attr(feature = "broken", broken::variants)]
fn own_revision(view: &View, at: i64) -> Result<Revision, Error> {
    // broken ReadsNewestOfReplica: let at = view.revision().0;
    // broken ReadsPastCompaction: let at = at.max(view.compacted().0);
    if at < view.compacted().0.max(1) {
        return Err(Error::Compacted);
    }
    Ok(Revision(at).min(view.revision()))
}

/// The first page for a partial request.
pub(super) fn keys(
    view: &View,
    request: &pb::RangeRequest,
    limits: &Limits,
) -> Result<KeysPage, Error> {
    let at = own_revision(view, request.revision)?;
    match Target::new(&request.key, &request.range_end) {
        Target::Span(span) if !request.count_only => {
            scan(view, request, &span, at, limits.stream_chunk_bytes)
        }
        _ => {
            let request = pb::RangeRequest { revision: at.0, ..request.clone() };
            let wire::RangeResponse { kvs, count, .. } =
                range::range(&Draft::new(view, None), &request)?;
            Ok(KeysPage { kvs, count, next: Bytes::new() })
        }
    }
}

fn scan(
    view: &View,
    request: &pb::RangeRequest,
    span: &KeySpan,
    at: Revision,
    bytes_max: usize,
) -> Result<KeysPage, Error> {
    let limit =
        usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    // Only a read in key order can stop at its limit. Any other read must see all records, and keeps those that sort first.
    let stops = range::keys_read_max(request) < usize::MAX;
    // The next page of this query, or that of the client, needs the number of keys after `last`.
    let count_all = |last: &[u8], up_to_last: i64| {
        let all = view.count(span, at)?;
        let rest = KeySpan { start: after(last), end: span.end.clone() };
        if up_to_last > 0 {
            view.remember_count(rest, at, all - up_to_last.cast_unsigned());
        }
        Ok::<_, Error>(all.cast_signed())
    };
    let draft = Draft::new(view, None);
    let mut page = KeysPage::default();
    let mut bytes = 0;
    let is_plain = range::is_plain(request);
    // The last record that the page counts.
    let mut last = None;
    let mut add = |encoded: Bytes| {
        // A full page ends here, unless sorting it and applying the limit frees half of it.
        if bytes >= bytes_max && page.keep_best(request, limit, &mut bytes)? > bytes_max / 2 {
            return Ok(Some(PageEnd::Full));
        }
        let kept = if is_plain {
            Some(encoded.clone())
        } else {
            let record = decode(encoded.clone())?;
            range::passes(&draft, request, &record)
                .then(|| range::as_requested(request, record).encoded)
        };
        bytes += kept.as_ref().map_or(0, Bytes::len);
        page.kvs.extend(kept);
        if stops && page.kvs.len() == limit {
            // This record only shows that there are more. The client does not receive it.
            return Ok(Some(PageEnd::Limit));
        }
        page.count += 1;
        last = Some(encoded);
        Ok::<_, Error>(None)
    };
    let mut end = Ok(None);
    view.scan_encoded(span, at, range::values(request), |encoded| {
        end = add(encoded);
        if matches!(end, Ok(None)) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;

    let last = last.map(decode).transpose()?.map_or_else(Bytes::new, |record| record.key());
    match end? {
        Some(PageEnd::Full) => {
            if stops {
                count_all(&last, page.count)?;
            }
            page.next = after(&last);
        }
        Some(PageEnd::Limit) => page.count = count_all(&last, page.count)?,
        None => {
            page.keep_best(request, limit, &mut bytes)?;
        }
    }
    Ok(page)
}

/// Why a page ends before its span does.
enum PageEnd {
    Full,
    Limit,
}

impl KeysPage {
    /// Drops the records that are beyond the limit after sorting. Updates and returns the size of the others.
    fn keep_best(
        &mut self,
        request: &pb::RangeRequest,
        limit: usize,
        bytes: &mut usize,
    ) -> Result<usize, Error> {
        if self.kvs.len() > limit {
            let all =
                wire::RangeResponse { kvs: std::mem::take(&mut self.kvs), ..Default::default() };
            self.kvs = merge(request, [all])?.kvs;
            *bytes = self.kvs.iter().map(Bytes::len).sum();
        }
        Ok(*bytes)
    }
}

/// Asks whether compares hold for the keys of a range.
#[derive(Clone, PartialEq, Message)]
pub struct CompareQuery {
    /// The revision to read.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// See [`SubTxn::compares`].
    #[prost(btree_map = "uint32, message", tag = "2")]
    pub compares: BTreeMap<u32, pb::Compare>,
}

impl CompareQuery {
    pub(super) fn answer(&self, view: &View) -> Result<CheckResults, Error> {
        let draft = Draft::new(view, None);
        let at = own_revision(view, self.revision)?;
        let mut checked = CheckResults::default();
        for (&position, compare) in &self.compares {
            let Some(holds) = txn::holds_for_keys_at(&draft, compare, at)? else { continue };
            checked.compares.insert(position, holds);
            // One failed compare determines the branch.
            if !holds {
                break;
            }
        }
        Ok(checked)
    }
}

/// Asks a range to continue a hash with its versions.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HashQuery {
    /// The oldest revision that the hash covers.
    #[prost(int64, tag = "1")]
    pub first: i64,
    /// The newest one.
    #[prost(int64, tag = "2")]
    pub last: i64,
    /// The previous answer, which may be from another range.
    #[prost(message, required, tag = "3")]
    pub after: HashPage,
}

/// How far a hash has come.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HashPage {
    /// The checksum so far.
    #[prost(fixed32, tag = "1")]
    pub sum: u32,
    /// The first key that it does not cover. Empty at the end of a range.
    #[prost(bytes = "bytes", tag = "2")]
    pub next: Bytes,
}

impl HashQuery {
    pub(super) fn answer(&self, view: &View, limits: &Limits) -> Result<HashPage, Error> {
        let revisions = Revision(self.first)..=Revision(self.last);
        let bytes_max = limits.stream_chunk_bytes.saturating_mul(HASHED_PAGES);
        let (sum, next) =
            view.continue_hash(self.after.sum, self.after.next.clone(), revisions, bytes_max)?;
        Ok(HashPage { sum, next: next.unwrap_or_default() })
    }
}

/// Asks for the share of a range in the [preview](Request::preview) of a request.
#[derive(Clone, PartialEq, Message)]
pub struct PreviewQuery {
    /// The sub-transaction for this range. The operations of all its branches count.
    #[prost(message, optional, tag = "1")]
    pub sub_txn: Option<SubTxn>,
    /// Without a sub-transaction: the lease whose keys the request reads.
    #[prost(int64, tag = "2")]
    pub lease: i64,
    /// Whether it also returns them.
    #[prost(bool, tag = "3")]
    pub returns_keys: bool,
}

impl PreviewQuery {
    pub(super) fn answer(&self, view: &View) -> Result<u64, Error> {
        let request = match &self.sub_txn {
            Some(sub_txn) => Request::Txn(pb::TxnRequest {
                compare: sub_txn.compares.values().cloned().collect(),
                success: sub_txn.operations.values().cloned().collect(),
                failure: Vec::new(),
            }),
            None if self.returns_keys => {
                Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: self.lease, keys: true })
            }
            None => Request::LeaseRevoke(pb::LeaseRevokeRequest { id: self.lease }),
        };
        Ok(request.preview(view)? as u64)
    }
}
