//! Predicts the response of a request that only the leader can answer, so that a frontend can reserve memory and count the work.
//!
//! It reads what the request would read, in the state of this member. It follows both branches of a transaction.

use bytes::Bytes;
use mvcc::{LeaseId, Record, View};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;

use crate::error::Error;
use crate::kv::range::{Target, keys_read_max};
use crate::meta;
use crate::request::Request;

/// The memory of an item of a response, in addition to its content.
const ITEM_BYTES: usize = 64;

/// How much a request can return and read, whatever the state is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// The maximum number of keys in the response.
    pub returned_max: usize,
    /// Whether the state determines the number of rows that it reads, or the size of those that it writes.
    pub scans: bool,
    /// The number of its operations and comparisons.
    pub operations: usize,
}

/// Keys that an operation reads.
struct Read<'a> {
    key: &'a Bytes,
    range_end: &'a [u8],
    read_max: usize,
    returned_max: usize,
    keys_only: bool,
    /// The revision of the request: 0 or less for the newest.
    revision: i64,
}

impl<'a> Read<'a> {
    fn new(key: &'a Bytes, range_end: &'a [u8], returns: bool) -> Self {
        let all = if range_end.is_empty() { 1 } else { usize::MAX };
        let returned_max = if returns { all } else { 0 };
        Self { key, range_end, read_max: all, returned_max, keys_only: false, revision: 0 }
    }

    fn of_range(range: &'a pb::RangeRequest) -> Self {
        let all = Self::new(&range.key, &range.range_end, !range.count_only);
        let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0);
        let returned_max = all.returned_max.min(limit.unwrap_or(usize::MAX));
        // A range counts all its keys, but returns the first ones only if it does not sort or filter them.
        let read_max = if range.count_only { all.read_max } else { keys_read_max(range) };
        Self { read_max, returned_max, keys_only: range.keys_only, revision: range.revision, ..all }
    }

    /// An upper bound for the size of the returned keys.
    fn bytes(&self, view: &View) -> Result<usize, Error> {
        let at = Some(mvcc::Revision(self.revision));
        let is_known =
            |at: &mvcc::Revision| at.0 > 0 && (view.compacted()..view.revision()).contains(at);
        let at = at.filter(is_known).unwrap_or(view.revision());
        let (mut sum, mut largest) = (0, 0);
        let mut add = |record: Record| {
            let bytes = if self.keys_only { record.key().len() } else { record.encoded.len() };
            (sum, largest) = (sum + bytes + ITEM_BYTES, largest.max(bytes + ITEM_BYTES));
        };
        match Target::new(self.key, &Bytes::copy_from_slice(self.range_end)) {
            Target::One(key) => view.get(key, at)?.into_iter().for_each(add),
            Target::Span(span) => {
                for record in view.scan(&span, at)?.take(self.read_max) {
                    add(record?);
                }
                if self.read_max < usize::MAX {
                    view.count(&span, at)?;
                }
            }
        }
        Ok(sum.min(largest.saturating_mul(self.returned_max)))
    }
}

/// Adds up `measure` for all reads of a transaction. Of its two branches, the larger one counts.
fn sum<E>(
    txn: &pb::TxnRequest,
    measure: &mut impl FnMut(Read<'_>) -> Result<usize, E>,
) -> Result<usize, E> {
    for compare in &txn.compare {
        measure(Read::new(&compare.key, &compare.range_end, false))?;
    }
    let mut largest = 0;
    for branch in [&txn.success, &txn.failure] {
        let mut all = 0_usize;
        for op in branch.iter().filter_map(|op| op.request.as_ref()) {
            all = all.saturating_add(match op {
                Op::RequestRange(range) => measure(Read::of_range(range))?,
                Op::RequestPut(put) => measure(Read::new(&put.key, &[], put.prev_kv))?,
                Op::RequestDeleteRange(delete) => {
                    measure(Read::new(&delete.key, &delete.range_end, delete.prev_kv))?
                }
                Op::RequestTxn(inner) => sum(inner, measure)?,
            });
        }
        largest = largest.max(all);
    }
    Ok(largest)
}

impl Request {
    fn sum<E>(&self, mut measure: impl FnMut(Read<'_>) -> Result<usize, E>) -> Result<usize, E> {
        match self {
            Self::Put(put) => measure(Read::new(&put.key, &[], put.prev_kv)),
            Self::DeleteRange(delete) => {
                measure(Read::new(&delete.key, &delete.range_end, delete.prev_kv))
            }
            Self::Txn(txn) => sum(txn, &mut measure),
            _ => Ok(0),
        }
    }

    /// The rows of leases that the request reads, and whether it returns them.
    fn lease_rows(&self) -> Option<(Bytes, bool)> {
        let keys = |id| Bytes::copy_from_slice(&meta::attached_to(LeaseId(id)));
        match self {
            Self::LeaseTimeToLive(get) if get.keys => Some((keys(get.id), true)),
            Self::LeaseRevoke(revoke) => Some((keys(revoke.id), false)),
            Self::LeaseLeases(_) => Some((Bytes::from_static(meta::LEASES), true)),
            _ => None,
        }
    }

    /// The size of the stored users, roles or guards that the request writes again, or must decode. A small grant rewrites its whole role.
    ///
    /// # Errors
    /// Those of the view.
    pub fn rewritten_bytes(&self, view: &View) -> Result<usize, Error> {
        let size = |row: &[u8]| Ok::<_, Error>(view.meta_get(row)?.map_or(0, |value| value.len()));
        let user = |name: &str| size(&meta::user(name.as_bytes()));
        let role = |name: &str| size(&meta::role(name.as_bytes()));
        match self {
            Self::RoleGrantPermission(grant) => role(&grant.name),
            Self::RoleRevokePermission(revoke) => role(&revoke.role),
            Self::UserGrantRole(grant) => Ok(user(&grant.user)? + role(&grant.role)?),
            Self::UserRevokeRole(revoke) => user(&revoke.name),
            Self::UserChangePassword(change) => user(&change.name),
            Self::RoleDelete(_) => {
                let all =
                    crate::keyspace::auth::auth_row(&crate::kv::draft::Draft::new(view, None))?
                        .bytes;
                Ok(usize::try_from(all.unwrap_or(0)).unwrap_or(usize::MAX))
            }
            Self::GuardAdd(_) | Self::GuardRemove(_) => size(meta::GUARDS),
            _ => Ok(0),
        }
    }

    /// How much a request for the leader can return and read.
    #[must_use]
    pub fn reach(&self) -> Reach {
        if let Some((_, returns)) = self.lease_rows() {
            return Reach {
                returned_max: if returns { usize::MAX } else { 0 },
                scans: true,
                operations: 1,
            };
        }
        let (mut scans, mut operations) = (false, 0);
        let Ok(returned_max) = self.sum(|read| {
            (scans, operations) = (scans || !read.range_end.is_empty(), operations + 1);
            Ok::<_, std::convert::Infallible>(read.returned_max)
        });
        Reach { returned_max, scans: scans || self.keeps_values(), operations }
    }

    /// The approximate size of the response to a request for the leader, if its state is that of `view`.
    ///
    /// # Errors
    /// Those of the view.
    pub fn preview(&self, view: &View) -> Result<usize, Error> {
        let Some((prefix, returns)) = self.lease_rows() else {
            return self.sum(|read| read.bytes(view));
        };
        let mut bytes = 0;
        for row in view.meta_scan(&prefix)? {
            bytes += row?.0.len() + ITEM_BYTES;
        }
        Ok(if returns { bytes } else { 0 })
    }
}
