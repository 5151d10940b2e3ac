//! Divides a transaction among data ranges, and combines their results.
//!
//! Take `if value(a) = 1 then put a, delete [m, z) else get z`, with a boundary at `n`:
//!
//! | | compares | operations, with their positions |
//! |---|---|---|
//! | [`SubTxn`] of the first range | `value(a) = 1` | 0 `put a`, 1 `delete [m, z)` |
//! | sub-transaction of the second range | | 1 `delete [m, z)`, 2 `get z` |
//!
//! Each range examines its sub-transaction, and returns its [`CheckResults`]. From all of them, [`Plan::choose`] finds the [`Branches`]: the
//! operations 0 and 1 run. [`Plan::respond`] adds up the two responses to operation 1.

use std::collections::BTreeMap;

use mvcc::Revision;
use prost::Message;
use proto::etcdserverpb::request_op::Request as Op;
use proto::wire::Response as OpResponse;
use proto::{etcdserverpb as pb, wire};

use super::RangeId;
use super::{Layout, merge};
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::kv::{LeaseExists, txn};
use crate::limits::Limits;
use crate::request::header;

/// The size that a compare or an operation counts for in each of its ranges, in addition to its encoding.
const ITEM_BYTES: usize = 64;
/// Copying items takes this many times as long as reading their bytes from the state.
const COPY_COST: usize = 8;

/// A request may need this many copies of its items for each operation that [`Limits::max_txn_ops`] permits. If that limit is below its
/// default, the default counts.
const COPIES_PER_OPERATION: usize = 128;

/// Checks how often the compares, operations or leases of a request must be sent to further ranges. The sequencer's leader handles
/// each copy several times, on the thread that all keyspaces share.
pub(super) fn check_copies(copies: usize, limits: &Limits) -> Result<(), Error> {
    let operations = limits.max_txn_ops.max(Limits::default().max_txn_ops);
    let is_allowed = copies <= operations.saturating_mul(COPIES_PER_OPERATION);
    if is_allowed { Ok(()) } else { Err(Error::TooManyOps) }
}

/// The compares and operations of a transaction that concern one range, from all branches, by their positions.
#[derive(Clone, PartialEq, Message)]
pub struct SubTxn {
    /// The compares.
    #[prost(btree_map = "uint32, message", tag = "1")]
    pub compares: BTreeMap<u32, pb::Compare>,
    /// The operations. None is a transaction, and each Range is [partial](merge::partial).
    #[prost(btree_map = "uint32, message", tag = "2")]
    pub operations: BTreeMap<u32, pb::RequestOp>,
}

/// What the state of one range says about its sub-transaction.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CheckResults {
    /// Whether each compare holds for the keys of this range. A compare is missing if it has none here.
    #[prost(btree_map = "uint32, bool", tag = "1")]
    pub compares: BTreeMap<u32, bool>,
    /// Why operations would fail, by position.
    #[prost(btree_map = "uint32, enumeration(Failure)", tag = "2")]
    failures: BTreeMap<u32, i32>,
}

/// An error that counts only if its operation runs, which depends on the compares of other ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Failure {
    Compacted = 0,
    FutureRevision = 1,
    LeaseNotFound = 2,
    KeyNotFound = 3,
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Compacted => Self::Compacted,
            Failure::FutureRevision => Self::FutureRev,
            Failure::LeaseNotFound => Self::LeaseNotFound,
            Failure::KeyNotFound => Self::KeyNotFound,
        }
    }
}

impl SubTxn {
    /// Evaluates the compares, and checks the operations.
    pub(crate) fn examine(
        &self,
        draft: &Draft<'_>,
        lease_exists: LeaseExists<'_>,
    ) -> Result<CheckResults, Error> {
        let mut results = CheckResults::default();
        for (&position, compare) in &self.compares {
            if let Some(holds) = txn::holds_for_keys(draft, compare)? {
                results.compares.insert(position, holds);
            }
        }
        for (&position, operation) in &self.operations {
            let checked = match &operation.request {
                Some(Op::RequestRange(range)) => txn::check_range(draft, range),
                Some(Op::RequestPut(put)) => txn::check_put(draft, put, lease_exists),
                _ => Ok(()),
            };
            let Err(error) = checked else { continue };
            let failure = match error {
                Error::Compacted => Failure::Compacted,
                Error::FutureRev => Failure::FutureRevision,
                Error::LeaseNotFound => Failure::LeaseNotFound,
                Error::KeyNotFound => Failure::KeyNotFound,
                _ => return Err(error),
            };
            results.insert_failures(position, failure);
        }
        Ok(results)
    }
}

/// The branches that a transaction takes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Branches {
    /// The results of the transaction and of the inner ones that run, in the order in which they begin.
    succeeded: Vec<bool>,
    /// The positions of the operations that run, in ascending order.
    pub operations: Vec<u32>,
}

/// A transaction with its sub-transactions.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    txn: pb::TxnRequest,
    sub_txns: Vec<(RangeId, SubTxn)>,
}

/// A compare, or an operation that is no transaction.
#[derive(Clone, Copy)]
pub(crate) enum Item<'a> {
    Compare(&'a pb::Compare),
    Operation(&'a Op),
}

impl<'a> Item<'a> {
    /// Its `key` and its `range_end`.
    fn keys(self) -> Option<(&'a [u8], &'a [u8])> {
        Some(match self {
            Self::Compare(compare) => (&compare.key, &compare.range_end),
            Self::Operation(Op::RequestRange(range)) => (&range.key, &range.range_end),
            Self::Operation(Op::RequestPut(put)) => (&put.key, &[]),
            Self::Operation(Op::RequestDeleteRange(delete)) => (&delete.key, &delete.range_end),
            Self::Operation(Op::RequestTxn(_)) => return None,
        })
    }

    /// The positions of its ranges in the layout.
    fn places(self, layout: &Layout) -> std::ops::Range<usize> {
        self.keys().map_or(0..0, |(key, range_end)| layout.places(key, range_end))
    }
}

impl crate::Request {
    /// Calls `visitor` with each `key` and `range_end` of a request of the service KV, in all its branches.
    pub fn visit_keys<'a>(&'a self, mut visitor: impl FnMut(&'a [u8], &'a [u8])) {
        match self {
            Self::Range(range) => visitor(&range.key, &range.range_end),
            Self::Put(put) => visitor(&put.key, &[]),
            Self::DeleteRange(delete) => visitor(&delete.key, &delete.range_end),
            Self::Txn(txn) => visit(txn, &mut |item| {
                if let Some((key, end)) = item.keys() {
                    visitor(key, end);
                }
            }),
            _ => {}
        }
    }
}

/// Visits the items of all branches, in the order of their positions.
pub(crate) fn visit<'a>(txn: &'a pb::TxnRequest, visitor: &mut impl FnMut(Item<'a>)) {
    for compare in &txn.compare {
        visitor(Item::Compare(compare));
    }
    for operation in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
        match operation {
            Op::RequestTxn(inner) => visit(inner, visitor),
            _ => visitor(Item::Operation(operation)),
        }
    }
}

/// The positions of the next compare and of the next operation.
#[derive(Default)]
struct Cursor {
    compare: u32,
    operation: u32,
}

impl Plan {
    /// Divides a transaction whose syntax is valid.
    ///
    /// # Errors
    /// [`Error::RequestTooLarge`] if the copies of items that concern several ranges exceed [`Limits::write_batch_bytes_max`].
    /// [`Error::TooManyOps`] if there are more than 128 times [`Limits::max_txn_ops`] of them.
    pub fn new(layout: &Layout, txn: pb::TxnRequest, limits: &Limits) -> Result<Self, Error> {
        // An item goes to each of its ranges, so a small request can have large sub-transactions. Count the copies before making them.
        let mut copies = 0;
        let mut copied_bytes = 0;
        visit(&txn, &mut |item| {
            let bytes = match item {
                Item::Compare(compare) => compare.encoded_len(),
                Item::Operation(operation) => operation.encoded_len(),
            };
            let further = item.places(layout).len() - 1;
            copies += further;
            copied_bytes += (ITEM_BYTES + bytes) * further;
        });
        check_copies(copies, limits)?;
        if copied_bytes > limits.write_batch_bytes_max.max(limits.max_request_bytes) {
            return Err(Error::RequestTooLarge);
        }
        crate::kv::budget::spend_bytes(COPY_COST * copied_bytes)?;

        // The positions count the items of all branches, so that they are the same in all sub-transactions.
        let mut sub_txns = BTreeMap::<usize, SubTxn>::new();
        let mut next = Cursor::default();
        visit(&txn, &mut |item| match item {
            Item::Compare(compare) => {
                for place in item.places(layout) {
                    sub_txns
                        .entry(place)
                        .or_default()
                        .compares
                        .insert(next.compare, compare.clone());
                }
                next.compare += 1;
            }
            Item::Operation(operation) => {
                for place in item.places(layout) {
                    let request = Some(match operation {
                        Op::RequestRange(range) => Op::RequestRange(merge::partial(range)),
                        other => other.clone(),
                    });
                    sub_txns
                        .entry(place)
                        .or_default()
                        .operations
                        .insert(next.operation, pb::RequestOp { request });
                }
                next.operation += 1;
            }
        });
        let sub_txns =
            sub_txns.into_iter().map(|(place, sub_txn)| (layout.ranges()[place].id(), sub_txn));
        Ok(Self { txn, sub_txns: sub_txns.collect() })
    }

    /// The ids of the ranges with their sub-transactions, in key order.
    #[must_use]
    pub fn sub_txns(&self) -> &[(RangeId, SubTxn)] {
        &self.sub_txns
    }

    /// Chooses the branches from the check results of all ranges.
    ///
    /// # Errors
    /// The error of the first operation that would run and fail.
    pub fn choose<'a>(
        &self,
        checked: impl IntoIterator<Item = &'a CheckResults>,
    ) -> Result<Branches, Error> {
        self.choose_permitted(checked, |_| Ok(()))
    }

    /// Like [`Plan::choose`], but `permit` may refuse the branches. Its error has priority over the errors of their operations.
    pub(super) fn choose_permitted<'a>(
        &self,
        checked: impl IntoIterator<Item = &'a CheckResults>,
        permit: impl FnOnce(&Branches) -> Result<(), Error>,
    ) -> Result<Branches, Error> {
        // A compare holds if it does in each range that has some of its keys.
        let mut holds = BTreeMap::new();
        let mut failures = BTreeMap::<u32, i32>::new();
        for of_range in checked {
            for (&position, &result) in &of_range.compares {
                *holds.entry(position).or_insert(true) &= result;
            }
            failures.extend(&of_range.failures);
        }
        let mut branches = Branches::default();
        branches.follow(&self.txn, true, &holds, &mut Cursor::default());
        assert!(branches.operations.is_sorted(), "T6: positions are in the order of execution");
        permit(&branches)?;
        match branches.operations.iter().find_map(|position| failures.get(position)) {
            Some(&failure) => {
                Err(Failure::try_from(failure).map_or_else(|_| mismatch(), Error::from))
            }
            None => Ok(branches),
        }
    }

    /// The operations of these branches.
    pub(super) fn running(&self, branches: &Branches) -> Vec<&Op> {
        let mut all = Vec::new();
        visit(&self.txn, &mut |item| {
            if let Item::Operation(operation) = item {
                all.push(operation);
            }
        });
        branches.operations.iter().map(|&position| all[position as usize]).collect()
    }

    /// Builds the response to a transaction that has run after the revision `base`. `responses` are those of all ranges in key
    /// order, each with the position of its operation.
    ///
    /// # Errors
    /// [`Error::Storage`] if a response is missing or malformed.
    pub fn respond(
        &self,
        branches: &Branches,
        responses: impl IntoIterator<Item = (u32, wire::ResponseOp)>,
        base: Revision,
    ) -> Result<wire::TxnResponse, Error> {
        let mut answers = BTreeMap::<u32, Vec<OpResponse>>::new();
        for (position, response) in responses {
            answers.entry(position).or_default().extend(response.response);
        }
        let succeeded = branches.succeeded.iter();
        let positions = branches.operations.iter();
        let mut assembly = Assembly { succeeded, positions, answers, base, revision: base };
        let response = assembly.txn(&self.txn)?;
        Ok(wire::TxnResponse { header: header(assembly.revision), ..response })
    }
}

impl Branches {
    /// Adds the operations of a transaction, if it `runs`. This also visits the other branches, because their items have positions, too.
    fn follow(
        &mut self,
        txn: &pb::TxnRequest,
        runs: bool,
        holds: &BTreeMap<u32, bool>,
        next: &mut Cursor,
    ) {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded &= holds
                .get(&next.compare)
                .copied()
                .unwrap_or_else(|| txn::holds_without_keys(compare));
            next.compare += 1;
        }
        if runs {
            self.succeeded.push(succeeded);
        }
        for (branch, runs) in
            [(&txn.success, runs && succeeded), (&txn.failure, runs && !succeeded)]
        {
            for operation in branch.iter().filter_map(|op| op.request.as_ref()) {
                if let Op::RequestTxn(inner) = operation {
                    self.follow(inner, runs, holds, next);
                } else {
                    if runs {
                        self.operations.push(next.operation);
                    }
                    next.operation += 1;
                }
            }
        }
    }
}

/// Builds a response along the chosen branches.
struct Assembly<'a> {
    succeeded: std::slice::Iter<'a, bool>,
    positions: std::slice::Iter<'a, u32>,
    answers: BTreeMap<u32, Vec<OpResponse>>,
    base: Revision,
    /// The revision for the next header: `base` until an operation has changed a key, and then the revision after `base`.
    revision: Revision,
}

fn mismatch() -> Error {
    Error::Storage("the response of a range does not match its request".into())
}

impl Assembly<'_> {
    fn txn(&mut self, txn: &pb::TxnRequest) -> Result<wire::TxnResponse, Error> {
        let succeeded = *self.succeeded.next().ok_or_else(mismatch)?;
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let responses = branch
            .iter()
            .filter_map(|op| op.request.as_ref())
            .map(|operation| Ok(wire::ResponseOp { response: Some(self.operation(operation)?) }))
            .collect::<Result<_, Error>>()?;
        Ok(wire::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses })
    }

    fn next_answers(&mut self) -> Result<Vec<OpResponse>, Error> {
        self.positions
            .next()
            .and_then(|position| self.answers.remove(position))
            .ok_or_else(mismatch)
    }

    fn operation(&mut self, operation: &Op) -> Result<OpResponse, Error> {
        Ok(match operation {
            Op::RequestTxn(inner) => OpResponse::ResponseTxn(self.txn(inner)?),
            Op::RequestPut(_) => {
                let Some(OpResponse::ResponsePut(put)) = self.next_answers()?.pop() else {
                    return Err(mismatch());
                };
                self.revision = self.base.next();
                OpResponse::ResponsePut(wire::PutResponse { header: header(self.revision), ..put })
            }
            Op::RequestDeleteRange(_) => {
                let mut all = wire::DeleteRangeResponse::default();
                for answer in self.next_answers()? {
                    let OpResponse::ResponseDeleteRange(part) = answer else {
                        return Err(mismatch());
                    };
                    all.deleted = all.deleted.saturating_add(part.deleted);
                    all.prev_kvs.extend(part.prev_kvs);
                }
                if all.deleted > 0 {
                    self.revision = self.base.next();
                }
                OpResponse::ResponseDeleteRange(wire::DeleteRangeResponse {
                    header: header(self.revision),
                    ..all
                })
            }
            Op::RequestRange(range) => {
                let part = |answer| match answer {
                    OpResponse::ResponseRange(part) => Ok(part),
                    _ => Err(mismatch()),
                };
                let parts =
                    self.next_answers()?.into_iter().map(part).collect::<Result<Vec<_>, _>>()?;
                OpResponse::ResponseRange(wire::RangeResponse {
                    header: header(self.revision),
                    ..merge::merge(range, parts)?
                })
            }
        })
    }
}
