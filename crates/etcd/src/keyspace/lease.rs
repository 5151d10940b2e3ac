//! Leases.
//!
//! The replicated state contains a row for each lease with its TTL, and a row for each key that is attached to a lease.
//! The log entries that attach or detach keys also update these rows. So revoking a lease reads only adjacent rows, and
//! a restart has nothing to rebuild.
//!
//! The deadlines are not replicated; only the leader has them. A new leader gives each lease its whole TTL again, plus
//! an extension. So a client can rely on the TTL of its last response, even if another leader has sent it. A lease
//! never expires early, but it may expire late.
//!
//! 1. The time of a lease starts when its grant is applied, not when it is evaluated.
//! 2. A keep-alive moves the deadline during its evaluation. The response is sent after a leadership check that began
//!    later. So a leader that was replaced meanwhile sends no response.
//! 3. When the deadline passes, the leader proposes the same write batch as for a revocation: it deletes all attached
//!    keys, in key order, at one revision. Requests that are evaluated after this proposal no longer see the lease.
//! 4. A keep-alive after the deadline is too late, even if the leader has not checked the deadlines since. The lease is
//!    revoked, and the response contains the TTL 0.
//! 5. A write batch has a maximum size ([`Limits::write_batch_bytes_max`]). If a lease has more keys, it expires in several
//!    parts, each at its own revision. The first part marks the row of the lease, and from then on requests no longer
//!    see the lease. The last part removes the row. The leader proposes the next part when the previous one is applied.
//!    A new leader that finds a marked row continues immediately. If a client puts one of the keys again meanwhile,
//!    without the lease, that key remains.
//!
//! Caveat: a revocation by a client is never split. If the lease has too many keys, the request fails.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use mvcc::{KeySpan, LeaseId, View};
use prost::Message;
use proto::etcdserverpb as pb;

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::kv::write_batch::row_bytes;
use crate::limits::Limits;
use crate::meta::{self, LeaseRow};
use crate::request::{Response, header};

/// Converts a TTL to a duration.
pub(crate) fn ttl(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// The row of a lease, unless its revocation has begun.
pub(crate) fn find(draft: &Draft<'_>, id: LeaseId) -> Result<Option<LeaseRow>, Error> {
    Ok(row(draft, id)?.filter(|row| !row.revoking))
}

/// The row of a lease, even if its revocation has begun.
pub(crate) fn row(draft: &Draft<'_>, id: LeaseId) -> Result<Option<LeaseRow>, Error> {
    draft.meta_get(&meta::lease(id))?.map(|row| decode(&row)).transpose()
}

fn decode(row: &[u8]) -> Result<LeaseRow, Error> {
    LeaseRow::decode(row).map_err(|error| Error::Storage(format!("invalid lease row: {error}")))
}

/// All leases in the order of their IDs, including those whose revocation is incomplete.
pub(crate) fn all(draft: &Draft<'_>) -> Result<Vec<(LeaseId, LeaseRow)>, Error> {
    let rows = draft.meta_scan(meta::LEASES)?;
    rows.iter()
        .map(|(key, row)| {
            let id = meta::lease_of(key);
            let id = id.ok_or_else(|| Error::Storage("invalid key of a lease row".into()))?;
            Ok((id, decode(row)?))
        })
        .collect()
}

/// All leases of a view with their granted TTL in seconds, in the order of their IDs. Includes leases whose revocation
/// is incomplete, because keys are still attached to them.
///
/// # Errors
/// If the state cannot be read.
pub fn leases(view: &View) -> Result<Vec<(LeaseId, i64)>, Error> {
    let rows = all(&Draft::new(view, None))?;
    Ok(rows.into_iter().map(|(id, row)| (id, row.ttl_s)).collect())
}

/// The keys attached to a lease, in key order.
pub(crate) fn keys(draft: &Draft<'_>, id: LeaseId) -> Result<Vec<Bytes>, Error> {
    let rows = draft.meta_scan(&meta::attached_to(id))?;
    Ok(rows.keys().map(meta::attached_key).collect())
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
    let mut waiting: BTreeSet<LeaseId> =
        all(draft)?.into_iter().filter(|(_, row)| !row.revoking).map(|(id, _)| id).collect();
    let mut ids: Vec<LeaseId> = running.filter(|id| waiting.remove(id)).collect();
    ids.extend(waiting);
    let leases = ids.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect();
    let response = pb::LeaseLeasesResponse { header: header(draft.base()), leases };
    Ok(Response::LeaseLeases(response))
}

/// Writes the row of a new lease, and returns its TTL in seconds. `chosen` is its ID, which the client or the server
/// has chosen.
pub(crate) fn grant(
    draft: &mut Draft<'_>,
    request: &pb::LeaseGrantRequest,
    chosen: LeaseId,
    limits: &Limits,
) -> Result<i64, Error> {
    if request.ttl > limits.max_lease_ttl_s {
        return Err(Error::LeaseTtlTooLarge);
    }
    if row(draft, chosen)?.is_some() {
        return Err(Error::LeaseExist);
    }
    let ttl_s = request.ttl.max(limits.min_lease_ttl_s);
    let row = LeaseRow { ttl_s, revoking: false };
    draft.set(meta::lease(chosen), Some(row.encode_to_vec().into()));
    Ok(ttl_s)
}

/// How much of a lease a write batch revokes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Revocation {
    Complete,
    Partial,
}

/// Deletes a lease and all its keys.
///
/// # Errors
/// [`Error::RequestTooLarge`] if the write batch cannot contain all keys.
pub(crate) fn revoke(draft: &mut Draft<'_>, id: LeaseId) -> Result<(), Error> {
    if find(draft, id)?.is_none() {
        return Err(Error::LeaseNotFound);
    }
    match revoke_within_limit(draft, id)? {
        Revocation::Complete => Ok(()),
        Revocation::Partial => Err(Error::RequestTooLarge),
    }
}

/// Deletes as many keys of a lease as the write batch can contain, in key order. Deletes the lease together with its
/// last key.
///
/// # Errors
/// [`Error::RequestTooLarge`] if the write batch cannot contain any key.
pub(crate) fn revoke_within_limit(draft: &mut Draft<'_>, id: LeaseId) -> Result<Revocation, Error> {
    let row = row(draft, id)?.ok_or(Error::LeaseNotFound)?;
    let marked: Bytes = LeaseRow { revoking: true, ..row }.encode_to_vec().into();
    let mark_bytes = row_bytes(&meta::lease(id), Some(&marked));
    let mut bytes_left =
        draft.bytes_left()?.checked_sub(mark_bytes).ok_or(Error::RequestTooLarge)?;
    let mut fitting = Vec::new();
    let mut revocation = Revocation::Complete;
    let prefix = meta::attached_to(id);
    for row in draft.meta_rows(&prefix)? {
        let key = meta::attached_key(&row?.0);
        let Some(left) = bytes_left.checked_sub(Draft::deletion_bytes(&key, Some(id))) else {
            revocation = Revocation::Partial;
            break;
        };
        bytes_left = left;
        fitting.push(key);
    }
    if revocation == Revocation::Partial && fitting.is_empty() {
        return Err(Error::RequestTooLarge);
    }
    for key in fitting {
        match draft.latest(&key)? {
            Some(record) if record.lease == Some(id) => draft.delete(key, record.lease),
            _ => return Err(Error::Storage(format!("key {key:?} has another lease"))),
        }
    }
    draft.set(meta::lease(id), (revocation == Revocation::Partial).then_some(marked));
    Ok(revocation)
}

/// Chooses a positive ID that no lease has. It most likely differs for each seed.
pub(crate) fn free_id(draft: &Draft<'_>, mut seed: u64) -> Result<LeaseId, Error> {
    loop {
        let id = LeaseId((seed >> 1).max(1).cast_signed());
        if row(draft, id)?.is_none() {
            return Ok(id);
        }
        seed = mix(seed);
    }
}

/// SplitMix64 (Steele, Lea, Flood 2014): a bijection with good avalanche.
pub(crate) fn mix(mut word: u64) -> u64 {
    word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}
