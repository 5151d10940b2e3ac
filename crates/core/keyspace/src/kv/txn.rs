//! Evaluates Put, DeleteRange and Txn on a draft.
//!
//! Like in etcd, a transaction is evaluated in three steps:
//!
//! 1. All compares, including those of inner transactions, are evaluated on the state before the transaction. This
//!    determines the branches.
//! 2. The operations of these branches are checked in their order, also on the state before the transaction. The
//!    transaction fails if an operation reads a revision that cannot be read, or needs a lease or a key that does not
//!    exist.
//! 3. The operations are executed, and each sees the writes of earlier ones. The only possible error is that the write
//!    batch becomes too large.
//!
//! The response to an inner transaction has an empty header, like in etcd.

use std::cmp::Ordering;

use bytes::Bytes;
use mvcc::LeaseId;
use mvcc::Values;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as Op;
use proto::wire::Response as Answer;
use proto::{etcdserverpb as pb, wire};

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::kv::range::{self, Target};
use crate::kv::{LeaseExists, delete};
use crate::request::header;

/// Converts the lease ID of a request.
pub(crate) fn lease_id(id: i64) -> Option<LeaseId> {
    (id != 0).then_some(LeaseId(id))
}

/// Checks that the lease and the key that a put needs exist.
pub(crate) fn check_put(
    draft: &Draft<'_>,
    request: &pb::PutRequest,
    lease_exists: LeaseExists<'_>,
) -> Result<(), Error> {
    if let Some(lease) = lease_id(request.lease)
        && !lease_exists(lease)?
    {
        return Err(Error::LeaseNotFound);
    }
    if (request.ignore_value || request.ignore_lease)
        && draft.latest(&request.key, Values::Skip)?.is_none()
    {
        return Err(Error::KeyNotFound);
    }
    Ok(())
}

/// Executes a put that was checked by [`check_put`].
pub(crate) fn put(
    draft: &mut Draft<'_>,
    request: &pb::PutRequest,
) -> Result<wire::PutResponse, Error> {
    let previous =
        draft.latest(&request.key, Values::read_if(request.prev_kv || request.ignore_value))?;
    let kept = previous.as_ref();
    let value = match kept.filter(|_| request.ignore_value) {
        Some(previous) => previous.value(),
        None => request.value.clone(),
    };
    let lease = match kept.filter(|_| request.ignore_lease) {
        Some(previous) => previous.lease,
        None => lease_id(request.lease),
    };
    draft.kept_bytes += value.len() - request.value.len();
    draft.put(&request.key, kept, &value, lease)?;
    let prev_kv =
        previous.filter(|old| request.prev_kv && draft.may_keep(old)).map(|old| old.encoded);
    Ok(wire::PutResponse { header: header(draft.revision()), prev_kv })
}

/// Executes a deletion.
pub(crate) fn delete_range(
    draft: &mut Draft<'_>,
    request: &pb::DeleteRangeRequest,
) -> Result<wire::DeleteRangeResponse, Error> {
    let target = Target::new(&request.key, &request.range_end);
    let mut prev_kvs = Vec::new();
    let deleted = delete::keys(draft, &target, |draft, record| {
        prev_kvs.extend((request.prev_kv && draft.may_keep(&record)).then_some(record.encoded));
    })?;
    let deleted = deleted.cast_signed();
    Ok(wire::DeleteRangeResponse { header: header(draft.revision()), deleted, prev_kvs })
}

/// Whether all operations of the transaction are ranges, so that it changes nothing.
#[must_use]
pub fn is_read_only(request: &pb::TxnRequest) -> bool {
    let is_range = |op: &pb::RequestOp| matches!(op.request, Some(Op::RequestRange(_)));
    request.success.iter().chain(&request.failure).all(is_range)
}

/// Whether all operations are serializable ranges, so that any member can answer.
#[must_use]
pub fn is_serializable(request: &pb::TxnRequest) -> bool {
    request
        .success
        .iter()
        .chain(&request.failure)
        .all(|op| matches!(&op.request, Some(Op::RequestRange(range)) if range.serializable))
}

/// Executes a transaction that was checked by [`crate::kv::check::txn`].
pub(crate) fn txn(
    draft: &mut Draft<'_>,
    request: &pb::TxnRequest,
    lease_exists: LeaseExists<'_>,
) -> Result<wire::TxnResponse, Error> {
    let branch = Branch::choose(draft, request)?;
    branch.check(draft, lease_exists)?;
    let mut response = branch.run(draft)?;
    response.header = header(draft.revision());
    Ok(response)
}

/// The operations that a transaction would execute, at any depth and in any order.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn running_operations<'r>(
    draft: &Draft<'_>,
    request: &'r pb::TxnRequest,
) -> Result<Vec<&'r Op>, Error> {
    let mut operations = Vec::new();
    let mut branches = vec![Branch::choose(draft, request)?];
    while let Some(Branch { ops, inner, .. }) = branches.pop() {
        operations.extend(ops.iter().filter_map(|op| op.request.as_ref()));
        // broken GuardsOnlyOuterTransaction: let inner = Vec::new();
        branches.extend(inner);
    }
    Ok(operations)
}

/// The branch that a transaction takes, with the branches of its inner transactions.
struct Branch<'r> {
    succeeded: bool,
    ops: &'r [pb::RequestOp],
    inner: Vec<Branch<'r>>,
}

impl<'r> Branch<'r> {
    fn choose(draft: &Draft<'_>, request: &'r pb::TxnRequest) -> Result<Self, Error> {
        let mut succeeded = true;
        for compare in &request.compare {
            if !holds(draft, compare)? {
                succeeded = false;
                break;
            }
        }
        let ops = if succeeded { &request.success } else { &request.failure };
        let mut inner = Vec::new();
        for op in ops {
            if let Some(Op::RequestTxn(request)) = &op.request {
                inner.push(Self::choose(draft, request)?);
            }
        }
        Ok(Self { succeeded, ops, inner })
    }

    fn check(&self, draft: &Draft<'_>, lease_exists: LeaseExists<'_>) -> Result<(), Error> {
        let mut inner = self.inner.iter();
        for op in self.ops {
            match &op.request {
                Some(Op::RequestRange(request)) => check_range(draft, request)?,
                Some(Op::RequestPut(request)) => check_put(draft, request, lease_exists)?,
                Some(Op::RequestDeleteRange(_)) | None => {}
                Some(Op::RequestTxn(_)) => {
                    inner
                        .next()
                        .expect("every inner transaction has a branch")
                        .check(draft, lease_exists)?;
                }
            }
        }
        Ok(())
    }

    fn run(&self, draft: &mut Draft<'_>) -> Result<wire::TxnResponse, Error> {
        let mut inner = self.inner.iter();
        let mut responses = Vec::with_capacity(self.ops.len());
        for op in self.ops {
            let response = match &op.request {
                Some(Op::RequestRange(request)) => {
                    Answer::ResponseRange(range::range(draft, request)?)
                }
                Some(Op::RequestPut(request)) => Answer::ResponsePut(put(draft, request)?),
                Some(Op::RequestDeleteRange(request)) => {
                    Answer::ResponseDeleteRange(delete_range(draft, request)?)
                }
                Some(Op::RequestTxn(_)) => {
                    let inner = inner.next().expect("every inner transaction has a branch");
                    Answer::ResponseTxn(inner.run(draft)?)
                }
                None => continue,
            };
            responses.push(wire::ResponseOp { response: Some(response) });
        }
        let header = Some(pb::ResponseHeader::default());
        Ok(wire::TxnResponse { header, succeeded: self.succeeded, responses })
    }
}

/// Checks the revision of a read. Here, etcd compares negative revisions with the compacted revision, which is -1
/// before the first compaction. The read itself treats them as the newest revision.
pub(crate) fn check_range(draft: &Draft<'_>, request: &pb::RangeRequest) -> Result<(), Error> {
    match request.revision {
        0 => Ok(()),
        revision @ 1.. => draft.check_readable(revision, draft.compacted().0),
        revision => draft.check_readable(revision, draft.compact_mark()?),
    }
}

/// Whether a compare holds. If it names a span, it must hold for every key. The version, the revisions and the lease of
/// a missing key are 0. A missing key has no value, so no compare with a value holds.
fn holds(draft: &Draft<'_>, compare: &pb::Compare) -> Result<bool, Error> {
    Ok(holds_for_keys(draft, compare)?.unwrap_or_else(|| holds_without_keys(compare)))
}

/// Whether a compare holds if none of its keys exists.
pub(crate) fn holds_without_keys(compare: &pb::Compare) -> bool {
    compare.target != CompareTarget::Value as i32
        && related(compare, &Numbers::default(), b"", |stored, named| stored.cmp(&named))
}

/// Whether a compare holds for all its keys that exist; `None` if there are none.
pub(crate) fn holds_for_keys(
    draft: &Draft<'_>,
    compare: &pb::Compare,
) -> Result<Option<bool>, Error> {
    holds_for_keys_at(draft, compare, draft.revision())
}

/// Like [`holds_for_keys`], at an earlier revision.
pub(crate) fn holds_for_keys_at(
    draft: &Draft<'_>,
    compare: &pb::Compare,
    at: mvcc::Revision,
) -> Result<Option<bool>, Error> {
    let target = Target::new(&compare.key, &compare.range_end);
    let by_value = compare.target == CompareTarget::Value as i32;
    let mut found = false;
    let mut check = |record: mvcc::Record| {
        found = true;
        let numbers = Numbers {
            version: record.version,
            create: record.create_revision.0,
            modified: record.mod_revision.0,
            lease: record.lease.map_or(0, |lease| lease.0),
        };
        let value = if by_value { record.value() } else { Bytes::new() };
        related(compare, &numbers, &value, |stored, named| {
            draft.compare_revision(mvcc::Revision(stored), named)
        })
    };
    match &target {
        Target::One(key) => {
            if let Some(record) = draft.get(key, at, Values::read_if(by_value))? {
                return Ok(Some(check(record)));
            }
        }
        Target::Span(span) => {
            for record in draft.scan(span, at, Values::read_if(by_value))? {
                if !check(record?) {
                    return Ok(Some(false));
                }
            }
        }
    }
    Ok(found.then_some(true))
}

/// The properties of a key that a compare can check, except its value.
#[derive(Default)]
struct Numbers {
    version: i64,
    create: i64,
    modified: i64,
    lease: i64,
}

/// Evaluates a compare for one key. If the compare contains no number or value of the right kind, 0 or an empty value
/// is used. An unknown target counts as equal, and an unknown relation always holds.
fn related(
    compare: &pb::Compare,
    numbers: &Numbers,
    value: &[u8],
    revisions: impl Fn(i64, i64) -> Ordering,
) -> bool {
    use CompareTarget as Target;
    let with = compare.target_union.as_ref();
    let order = match (Target::try_from(compare.target), with) {
        (Ok(Target::Version), Some(TargetUnion::Version(with))) => numbers.version.cmp(with),
        (Ok(Target::Version), _) => numbers.version.cmp(&0),
        (Ok(Target::Create), Some(TargetUnion::CreateRevision(with))) => {
            revisions(numbers.create, *with)
        }
        (Ok(Target::Create), _) => numbers.create.cmp(&0),
        (Ok(Target::Mod), Some(TargetUnion::ModRevision(with))) => {
            revisions(numbers.modified, *with)
        }
        (Ok(Target::Mod), _) => numbers.modified.cmp(&0),
        (Ok(Target::Lease), Some(TargetUnion::Lease(with))) => numbers.lease.cmp(with),
        (Ok(Target::Lease), _) => numbers.lease.cmp(&0),
        (Ok(Target::Value), Some(TargetUnion::Value(with))) => value.cmp(&with[..]),
        (Ok(Target::Value), _) => value.cmp(b""),
        (Err(_), _) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
