//! How a replica of a data range answers the queries of reads.
//!
//! A page covers the keys from the start of its request up to [`KeysPage::next`]. It has those of them that can be part of the
//! result. So the pages of a sorted read [merge](super::merge) like the responses of different ranges, and a replica keeps
//! nothing between two pages.

use bytes::Bytes;
use mvcc::{KeySpan, Revision, View};
use prost::Message;
use proto::{etcdserverpb as pb, wire};

use super::merge::merge;
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::kv::range::{self, Target};
use crate::kv::stream::after;
use crate::limits::Limits;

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

/// The revision at which a replica has the keys of the keyspace's revision `at`, if it can answer the query at all.
fn own_revision(view: &View, at: i64) -> Result<Revision, Error> {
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
    let (mut page, mut bytes, mut last) = (KeysPage::default(), 0, Bytes::new());
    for record in view.scan(span, at)? {
        let record = record?;
        if bytes >= bytes_max && page.keep_best(request, limit, &mut bytes)? > bytes_max / 2 {
            if stops {
                count_all(&last, page.count)?;
            }
            return Ok(KeysPage { next: after(&last), ..page });
        }
        let key = record.key();
        if range::passes(&draft, request, &record) {
            let encoded = range::as_requested(request, record).encoded;
            bytes += encoded.len();
            page.kvs.push(encoded);
        }
        if stops && page.kvs.len() == limit {
            // This record only shows that there are more. The client does not receive it.
            return Ok(KeysPage { count: count_all(&last, page.count)?, ..page });
        }
        (page.count, last) = (page.count + 1, key);
    }
    page.keep_best(request, limit, &mut bytes)?;
    Ok(page)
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
