//! The keys of one range: evaluates reads and writes, and encodes their changes as write batches.
//!
//! This part does not depend on the records of the keyspace or the cluster, which another range may store. The caller
//! passes in the revision of a write ([`Draft::writing_at`]), and whether a lease exists.
//!
//! - `check`: the syntax of requests
//! - `draft`: the state as one request sees it, including the proposals in flight (`overlay`)
//! - `range`, `stream`, `txn`, `delete`: the operations
//! - `basis`: what a write in a data range assumes about the sequencer of its keyspace
//! - `budget`: how much of them may run on a shared thread
//! - `write_batch`: the content of a log entry

pub(crate) mod basis;
pub(crate) mod budget;
pub(crate) mod check;
pub(crate) mod delete;
pub(crate) mod draft;
pub(crate) mod overlay;
pub(crate) mod range;
pub(crate) mod stream;
pub(crate) mod tombstones;
pub(crate) mod txn;
pub(crate) mod write_batch;

use mvcc::{LeaseId, Revision};
use proto::etcdserverpb as pb;

use crate::error::Error;
use crate::limits::Limits;
use crate::request::{Request, Response, header};
use draft::Draft;

/// Returns whether keys may be attached to a lease.
pub(crate) type LeaseExists<'a> = &'a dyn Fn(LeaseId) -> Result<bool, Error>;

/// Performs the checks that do not need the state. Accepts all requests of other parts.
pub(crate) fn check_syntax(request: &Request, limits: &Limits) -> Result<(), Error> {
    match request {
        Request::Range(request) => check::range(request),
        Request::Put(request) => check::put(request),
        Request::DeleteRange(request) => check::delete_range(request),
        Request::Txn(request) => check::txn(request, limits.max_txn_ops),
        _ => Ok(()),
    }
}

/// Evaluates a request of this part that has passed [`check_syntax`].
pub(crate) fn evaluate(
    draft: &mut Draft<'_>,
    request: &Request,
    lease_exists: LeaseExists<'_>,
) -> Result<Response, Error> {
    Ok(match request {
        Request::Range(request) => Response::Range(range::range(draft, request)?),
        Request::Put(request) => {
            txn::check_put(draft, request, lease_exists)?;
            Response::Put(txn::put(draft, request)?)
        }
        Request::DeleteRange(request) => Response::DeleteRange(txn::delete_range(draft, request)?),
        Request::Txn(request) => Response::Txn(txn::txn(draft, request, lease_exists)?),
        Request::Hash(_) => {
            let (hash, header) = (draft.view().hash()?, header(draft.view().revision()));
            Response::Hash(pb::HashResponse { header, hash })
        }
        Request::HashKv(request) => Response::HashKv(hash_kv(draft, *request)?),
        // Only a data range executes it.
        Request::Subrequest(_) => return Err(Error::NotCapable),
        _ => unreachable!("the request belongs to another part"),
    })
}

/// Computes the hash of the applied state. It does not include proposals in flight.
fn hash_kv(draft: &Draft<'_>, request: pb::HashKvRequest) -> Result<pb::HashKvResponse, Error> {
    let view = draft.view();
    let at = if request.revision <= 0 { view.revision() } else { Revision(request.revision) };
    let hash = view.hash_kv(at)?;
    Ok(pb::HashKvResponse {
        header: header(view.revision()),
        hash: hash.hash,
        compact_revision: draft.compact_mark()?,
        hash_revision: hash.revision.0,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mvcc::State;
    use mvcc::engine::mem::MemEngine;

    use super::*;

    /// In a keyspace with several ranges, the revisions of one range have gaps, and the leases are in another range.
    /// The evaluation supports this. `Machine` only has single-range mode, and refuses to apply such write batches.
    #[test]
    fn the_caller_provides_revisions_and_leases() {
        let mut state = State::open(Arc::new(MemEngine::new())).unwrap();
        let put = Request::Put(pb::PutRequest { key: "k".into(), lease: 7, ..Default::default() });
        for (index, revision) in [(1, 40), (2, 900)] {
            let view = state.view();
            let mut draft =
                Draft::new(&view, None).writing_at(Revision(revision), &Limits::default());
            assert_eq!(evaluate(&mut draft, &put, &|_| Ok(false)), Err(Error::LeaseNotFound));
            let mut response = evaluate(&mut draft, &put, &|id| Ok(id == LeaseId(7))).unwrap();
            assert_eq!(response.header_mut().unwrap().revision, revision);
            state.apply(draft.finish(1).unwrap().into_batch(index, 1));
        }
        let found = [39, 899, 900].map(|at| {
            let record = state.view().get(b"k", Revision(at)).unwrap()?;
            Some((record.create_revision.0, record.mod_revision.0, record.version))
        });
        assert_eq!(found, [None, Some((40, 40, 1)), Some((40, 900, 2))]);
    }
}
