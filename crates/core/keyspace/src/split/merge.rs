//! Combines the responses of several data ranges to one Range request (R4).
//!
//! Each range answers the [`partial`] request, and returns all records that can be part of the result. For example, a client
//! wants the two newest keys. Each range returns its three newest. [`merge`] sorts them together and keeps two. The third
//! shows that there are more.

use mvcc::Record;
use proto::etcdserverpb::range_request::SortTarget;
use proto::{etcdserverpb as pb, wire};

use crate::error::Error;
use crate::kv::range;

/// The request for each range. It keeps the whole span of the client, because a range has only its own keys.
#[must_use]
pub fn partial(request: &pb::RangeRequest) -> pb::RangeRequest {
    let mut partial = request.clone();
    partial.keys_only &= request.sort_target() != SortTarget::Value;
    if request.limit > 0 {
        partial.limit = request.limit.saturating_add(1);
    }
    // The limit of such a request applies before its sort.
    if range::keys_read_max(request) < usize::MAX {
        partial.sort_target = SortTarget::Key.into();
    }
    partial
}

/// The response to `request` without a header, from the responses to its [`partial`] request in any order.
///
/// # Errors
/// [`Error::Storage`] if a record is malformed.
pub fn merge(
    request: &pb::RangeRequest,
    parts: impl IntoIterator<Item = wire::RangeResponse>,
) -> Result<wire::RangeResponse, Error> {
    let mut records = Vec::new();
    let mut count = 0_i64;
    for part in parts {
        count = count.saturating_add(part.count);
        for encoded in part.kvs {
            records.push(decode(encoded)?);
        }
    }
    records.sort_by_cached_key(Record::key);
    records.truncate(range::keys_read_max(request));
    Ok(range::respond(request, records, count))
}

pub(super) fn decode(encoded: bytes::Bytes) -> Result<Record, Error> {
    Record::decode(encoded).map_err(|error| Error::Storage(error.to_string()))
}
