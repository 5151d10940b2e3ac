//! Leases.
//!
//! The replicated state contains a row for each lease with its TTL, and a row for each key that is attached to a lease.
//! The log entries that attach or detach keys also update these rows. So revoking a lease reads only adjacent rows, and
//! a restart has nothing to rebuild.
//!
//! The deadlines are not replicated; only the leader has them. A new leader gives each lease its whole TTL again, plus
//! an extension. So a client can rely on the TTL of its last response, even if another leader has sent it. A lease
//! never expires early, but it may expire late. A leader that transfers its leadership passes on the remaining times.
//!
//! 1. The time of a lease starts when its grant is applied, not when it is evaluated.
//! 2. A keep-alive moves the deadline during its evaluation. The response is sent after a leadership check that began
//!    later. So a leader that was replaced meanwhile sends no response.
//! 3. When the deadline passes, the leader proposes the same write batch as for a revocation: it deletes all attached
//!    keys, in key order, at one revision. Requests that are evaluated after this proposal no longer see the lease.
//! 4. A keep-alive after the deadline is too late, even if the leader has not checked the deadlines since. The lease is
//!    revoked, and the response contains the TTL 0.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use mvcc::{KeySpan, LeaseId, View};
use prost::Message;
use proto::etcdserverpb as pb;

use crate::error::Error;
use crate::kv::delete;
use crate::kv::draft::Draft;
use crate::limits::Limits;
use crate::meta::{self, LeaseRow};
use crate::request::{Response, header};

/// Converts a TTL to a duration.
pub(crate) fn ttl(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// The row of a lease.
pub(crate) fn find(draft: &Draft<'_>, id: LeaseId) -> Result<Option<LeaseRow>, Error> {
    let row = draft.meta_get(&meta::lease(id))?;
    draft.assume_lease(id, row.is_some());
    row.map(|row| decode(&row)).transpose()
}

fn decode(row: &[u8]) -> Result<LeaseRow, Error> {
    LeaseRow::decode(row).map_err(|error| Error::Storage(format!("invalid lease row: {error}")))
}

/// All leases in the order of their IDs.
pub(crate) fn all(draft: &Draft<'_>) -> Result<Vec<(LeaseId, LeaseRow)>, Error> {
    let rows = draft.meta_rows(meta::LEASES)?;
    rows.map(|row| {
        let (key, row) = row?;
        let id = meta::lease_of(&key);
        let id = id.ok_or_else(|| Error::Storage("invalid key of a lease row".into()))?;
        Ok((id, decode(&row)?))
    })
    .collect()
}

/// All leases of a view with their granted TTL in seconds, in the order of their IDs.
///
/// # Errors
/// If the state cannot be read.
pub fn leases(view: &View) -> Result<Vec<(LeaseId, i64)>, Error> {
    let rows = all(&Draft::new(view, None))?;
    Ok(rows.into_iter().map(|(id, row)| (id, row.ttl_s)).collect())
}

/// The keys attached to a lease, in key order, as far as the response [may contain](Draft::may_return) them.
pub(crate) fn keys(draft: &Draft<'_>, id: LeaseId) -> Result<Vec<Bytes>, Error> {
    let mut keys = Vec::new();
    for row in draft.meta_rows(&meta::attached_to(id))? {
        let key = meta::attached_key(&row?.0);
        if draft.may_return(key.len()) {
            keys.push(key);
        }
    }
    Ok(keys)
}

/// The granted time to live of a lease, if it exists in a view.
///
/// # Errors
/// If the state cannot be read.
pub fn lease_ttl(view: &View, id: LeaseId) -> Result<Option<Duration>, Error> {
    Ok(find(&Draft::new(view, None), id)?.map(|row| ttl(row.ttl_s)))
}

/// The first key that is attached to a lease and not before `from`.
pub(crate) fn first_key(
    draft: &Draft<'_>,
    id: LeaseId,
    from: &[u8],
) -> Result<Option<Bytes>, Error> {
    let span =
        KeySpan { start: meta::attached(id, from), ..KeySpan::prefix(&meta::attached_to(id)) };
    let first = draft.meta_span(span)?.next().transpose()?;
    Ok(first.map(|(row, _)| meta::attached_key(&row)))
}

/// Responds with the remaining time of a lease. `left` is the time that the leader has measured; without it, the
/// response contains the whole TTL.
pub(crate) fn time_to_live(
    draft: &Draft<'_>,
    request: pb::LeaseTimeToLiveRequest,
    left: Option<Duration>,
) -> Result<Response, Error> {
    let id = LeaseId(request.id);
    let mut response = pb::LeaseTimeToLiveResponse {
        header: header(draft.base()),
        id: request.id,
        ttl: -1,
        ..Default::default()
    };
    if let Some(row) = find(draft, id)? {
        let left = left.unwrap_or_else(|| ttl(row.ttl_s));
        response.ttl = i64::try_from(left.as_secs()).unwrap_or(i64::MAX);
        response.granted_ttl = row.ttl_s;
        if request.keys {
            response.keys = keys(draft, id)?;
        }
    }
    Ok(Response::LeaseTimeToLive(response))
}

/// Responds with all leases in the order of their deadlines (`running`), followed by those whose grant was not applied
/// yet.
pub(crate) fn list(
    draft: &Draft<'_>,
    running: impl Iterator<Item = LeaseId>,
) -> Result<Response, Error> {
    let mut waiting: BTreeSet<LeaseId> = all(draft)?.into_iter().map(|(id, _)| id).collect();
    let mut ids: Vec<LeaseId> = running.filter(|id| waiting.remove(id)).collect();
    ids.extend(waiting);
    let leases = ids.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect();
    let response = pb::LeaseLeasesResponse { header: header(draft.base()), leases };
    Ok(Response::LeaseLeases(response))
}

/// Writes the row of a new lease, and returns its TTL in seconds. `chosen` is its ID, which the client or the server
/// has chosen. `count` is the number of leases.
pub(crate) fn grant(
    draft: &mut Draft<'_>,
    request: &pb::LeaseGrantRequest,
    chosen: LeaseId,
    count: usize,
    limits: &Limits,
) -> Result<i64, Error> {
    if request.ttl > limits.max_lease_ttl_s {
        return Err(Error::LeaseTtlTooLarge);
    }
    if find(draft, chosen)?.is_some() {
        return Err(Error::LeaseExist);
    }
    if count >= limits.leases_max {
        return Err(Error::TooManyLeases);
    }
    let ttl_s = request.ttl.max(limits.min_lease_ttl_s);
    let row = LeaseRow { ttl_s };
    draft.set(meta::lease(chosen), Some(row.encode_to_vec().into()));
    Ok(ttl_s)
}

/// Deletes a lease and all its keys.
pub(crate) fn revoke(draft: &mut Draft<'_>, id: LeaseId) -> Result<(), Error> {
    find(draft, id)?.ok_or(Error::LeaseNotFound)?;
    delete::attached(draft, id)?;
    draft.set(meta::lease(id), None);
    Ok(())
}

/// Chooses a positive ID that no lease has. It most likely differs for each seed.
pub(crate) fn free_id(draft: &Draft<'_>, mut seed: u64) -> Result<LeaseId, Error> {
    loop {
        let id = LeaseId((seed >> 1).max(1).cast_signed());
        if find(draft, id)?.is_none() {
            return Ok(id);
        }
        seed = random::mix(seed);
    }
}
