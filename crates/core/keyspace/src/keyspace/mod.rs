//! The records that a keyspace has in addition to its keys: leases, users and roles, alarms, the compacted revision and the
//! corruption check.
//!
//! The records are rows of the meta table, so every replica has them. The deadlines of leases exist only on the leader
//! ([`Leader`]). It passes them to an evaluation as [`LeaseFacts`], and the evaluation returns their changes as a
//! [`LeaseEvent`]. So any thread can evaluate a request.

pub(crate) mod alarm;
pub(crate) mod auth;
pub(crate) mod check;
mod leader;
pub(crate) mod lease;
pub(crate) mod quota;

use bytes::Bytes;
use mvcc::{LeaseId, Revision};
use proto::etcdserverpb as pb;

pub(crate) use leader::{Checks, Leader, LeaseEvent, LeaseFacts, RECHECK_AFTER};

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::kv::txn::lease_id;
use crate::limits::Limits;
use crate::request::{Request, Response, header};
use crate::{guards, meta, protected_revision};

/// A response, and how the request changes the deadline of a lease.
pub(crate) type Executed = Result<(Response, Option<LeaseEvent>), Error>;

/// Evaluates a request of this part.
pub(crate) fn evaluate(
    draft: &mut Draft<'_>,
    request: &Request,
    facts: &LeaseFacts,
    limits: &Limits,
) -> Executed {
    let response = match request {
        Request::LeaseGrant(request) => return grant(draft, request, facts, limits),
        Request::Replay(replay) => return replay.evaluate(draft, limits),
        Request::Fork(fork) => return fork.evaluate(draft),
        Request::LeaseRevoke(request) => return revoke(draft, request.id),
        Request::LeaseKeepAlive(request) => {
            return keep_alive(draft, LeaseId(request.id), facts);
        }
        Request::LeaseTimeToLive(request) => lease::time_to_live(draft, *request, facts.left)?,
        Request::LeaseLeases(_) => lease::list(draft, facts.by_deadline.iter().copied())?,
        Request::Compact(request) => Response::Compact(compact(draft, request.revision)?),
        Request::Alarm(request) => Response::Alarm(alarm::evaluate(draft, *request)?),
        // The caller has waited: see `Machine::wait_to_close`.
        Request::CloseTime(_) => Response::Stored,
        Request::SetCommitWait(setting) => setting.store(draft).map(|()| Response::Stored)?,
        Request::GuardAdd(guard) => Response::GuardAdd(guards::add(draft, guard, limits)?),
        Request::GuardRemove(request) => {
            Response::GuardRemove(guards::remove(draft, &request.prefix)?)
        }
        Request::GuardList(_) => Response::GuardList(guards::list(draft)?),
        Request::ClearLock(lock) => guards::floor::clear(draft, lock).map(|()| Response::Stored)?,
        Request::BeginCheck(now_s) => {
            check::begin(draft, *now_s, limits.cluster_version).map(|()| Response::Stored)?
        }
        Request::ReportHash(report) => check::report(draft, report).map(|()| Response::Stored)?,
        Request::Protect(request) => {
            protected_revision::protect(draft, request).map(|()| Response::Stored)?
        }
        Request::TrimJournal => {
            protected_revision::trim_journal(draft).map(|()| Response::Stored)?
        }
        _ => unreachable!("the request belongs to another part"),
    };
    Ok((response, None))
}

pub(crate) fn compact(
    draft: &mut Draft<'_>,
    revision: i64,
) -> Result<pb::CompactionResponse, Error> {
    if revision <= draft.compact_mark()? {
        return Err(Error::Compacted);
    }
    if revision > draft.base().0 {
        return Err(Error::FutureRev);
    }
    draft.set(
        Bytes::from_static(meta::COMPACTED),
        Some(Bytes::copy_from_slice(&revision.to_be_bytes())),
    );
    if revision > 0 {
        draft.compact(Revision(revision), protected_revision::keep_from(draft)?);
    }
    Ok(pb::CompactionResponse { header: header(draft.base()) })
}

fn grant(
    draft: &mut Draft<'_>,
    request: &pb::LeaseGrantRequest,
    facts: &LeaseFacts,
    limits: &Limits,
) -> Executed {
    let id = lease_id(request.id).map_or_else(|| lease::free_id(draft, facts.id_seed), Ok)?;
    let ttl_s = lease::grant(draft, request, id, facts.leases, limits)?;
    let header = header(draft.base());
    let response = pb::LeaseGrantResponse { header, id: id.0, ttl: ttl_s, error: String::new() };
    Ok((Response::LeaseGrant(response), Some(LeaseEvent::Granted { id, ttl_s })))
}

fn revoke(draft: &mut Draft<'_>, id: i64) -> Executed {
    let id = lease_id(id).ok_or(Error::LeaseNotFound)?;
    let event = expire(draft, id)?;
    let response = pb::LeaseRevokeResponse { header: header(draft.revision()) };
    Ok((Response::LeaseRevoke(response), Some(event)))
}

fn keep_alive(draft: &mut Draft<'_>, id: LeaseId, facts: &LeaseFacts) -> Executed {
    let header = header(draft.base());
    let (ttl, event) = match lease::find(draft, id)? {
        None => (0, None),
        Some(_) if facts.is_expired => (0, Some(expire(draft, id)?)),
        Some(row) => (row.ttl_s, Some(LeaseEvent::Renewed { id, ttl_s: row.ttl_s })),
    };
    Ok((Response::LeaseKeepAlive(pb::LeaseKeepAliveResponse { header, id: id.0, ttl }), event))
}

/// Deletes a lease and its keys.
pub(crate) fn expire(draft: &mut Draft<'_>, id: LeaseId) -> Result<LeaseEvent, Error> {
    lease::revoke(draft, id).map(|()| LeaseEvent::Revoked(id))
}
