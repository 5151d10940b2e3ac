//! The requests of the hostile tenant.

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::request_op::Request as Op;
use proto::{etcdserverpb as pb, method};

use super::plan::{Action, Call, Data, Leases};
use crate::random::Rng;

/// The keys of the data begin with the first byte, and all keys of the tenant are before the second.
pub(super) const FIRST: &str = "d";
pub(super) const END: &str = "z";
pub(super) const LARGE_KEY: &str = "large";
pub(super) const LEASED_KEY: &str = "leased";

/// The lease of [`LEASED_KEY`]. The leases of the data follow.
pub(super) const LEASE: i64 = 1;

/// With this many operations in each list, inner transactions hold the most.
const OPERATIONS_PER_LIST: usize = 64;

pub(super) fn filler(bytes: usize, has_zeros: bool, seed: usize) -> Vec<u8> {
    let mut rng = Rng::new(seed as u64, 1);
    let mut filler = vec![0; bytes];
    for word in filler.as_chunks_mut().0.iter_mut().filter(|_| !has_zeros) {
        *word = rng.next_u64().to_le_bytes();
    }
    filler
}

impl Data {
    pub(super) fn lease_count(&self) -> i64 {
        match self.leases {
            Leases::None => 0,
            Leases::One => 1,
            Leases::Many(count) => count,
        }
    }

    /// The keys that divide the data into its ranges, and give the other keys their own ones.
    pub(super) fn boundaries(&self) -> Vec<String> {
        // The padding sorts before the keys of its range.
        let padding = "-".repeat(self.boundary_bytes.saturating_sub(5));
        let of_data = (0..self.ranges).map(|range| format!("{FIRST}{range:04}{padding}"));
        let others = [LARGE_KEY, LEASED_KEY].map(String::from);
        of_data.chain(others.into_iter().filter(|_| self.ranges > 0)).collect()
    }

    /// A short key that sorts before key `number` and after the earlier ones.
    pub(super) fn prefix(&self, number: usize) -> String {
        let range = (number * self.ranges / self.keys.max(1)).min(self.ranges);
        format!("{FIRST}{range:04}.{number:09}")
    }

    fn key(&self, number: usize) -> Bytes {
        let prefix = self.prefix(number);
        let rest = filler(self.key_bytes.max(16) - prefix.len(), self.has_zeros, number);
        [prefix.as_bytes(), &rest].concat().into()
    }

    pub(super) fn put(&self, number: usize) -> pb::PutRequest {
        let lease = (number as i64).checked_rem(self.lease_count()).map_or(0, |n| LEASE + 1 + n);
        let value = filler(self.value_bytes, self.has_zeros, number).into();
        pb::PutRequest { key: self.key(number), value, lease, ..Default::default() }
    }
}

pub(super) fn get(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

pub(super) fn list() -> pb::RangeRequest {
    pb::RangeRequest { range_end: END.into(), ..get(FIRST) }
}

pub(super) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

pub(super) fn txn(operations: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = operations.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// Reads all keys thousands of times, and returns none.
pub(super) fn endless_read() -> pb::TxnRequest {
    let read = Op::RequestRange(pb::RangeRequest { min_mod_revision: i64::MAX, ..list() });
    txn(vec![Op::RequestTxn(txn(vec![read; OPERATIONS_PER_LIST])); OPERATIONS_PER_LIST])
}

/// The method and the request of call `number`, if the action consists of one unary call.
pub(super) fn unary(action: &Action, data: &Data, number: usize) -> Option<(&'static str, Bytes)> {
    let delete = |key: String, end: String, prev_kv| {
        let request = pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv };
        (method::kv::DELETE_RANGE, request.encode_to_vec())
    };
    let share = |number| data.prefix(number * data.keys.div_ceil(action.calls));
    let (method, request) = match action.call {
        Call::DeleteAll { prev_kv } => delete(FIRST.into(), "e".into(), prev_kv),
        Call::DeleteSome => delete(share(number), share(number + 1), false),
        Call::Revoke => {
            let request = pb::LeaseRevokeRequest { id: LEASE + 1 + number as i64 };
            (method::lease::REVOKE, request.encode_to_vec())
        }
        Call::Hash => (method::maintenance::HASH_KV, Vec::new()),
        Call::ListClients => {
            let (limit, window_s) = (u32::MAX, u32::MAX);
            let request =
                proto::quorate::v1::ClientListRequest { limit, window_s, ..Default::default() };
            (method::clients::LIST, request.encode_to_vec())
        }
        Call::Locks => {
            let request = proto::v3lockpb::LockRequest { name: "lock".into(), lease: 0 };
            (method::lock::LOCK, request.encode_to_vec())
        }
        _ => (method::kv::TXN, transaction(action, data)?.encode_to_vec()),
    };
    Some((method, request.into()))
}

fn transaction(action: &Action, data: &Data) -> Option<pb::TxnRequest> {
    let count = action.operations;
    let keep = |key: Bytes| Op::RequestPut(pb::PutRequest { ignore_value: true, ..put(key, "") });
    let (mut operations, writes) = match action.call {
        Call::PutLarge => {
            let large =
                |key: &'static str| Op::RequestPut(put(key, filler(700_000, data.has_zeros, 0)));
            return Some(txn([large("one"), large("other")]));
        }
        Call::KeepLarge => {
            let key =
                |n| if action.is_nested { format!("{LEASED_KEY}{n}") } else { LEASED_KEY.into() };
            let leased = |n| Op::RequestPut(pb::PutRequest { lease: LEASE, ..put(key(n), "") });
            let kept = vec![keep(LARGE_KEY.into()); if action.is_nested { 1 } else { count }];
            ((0..300).map(leased).chain(kept).collect(), false)
        }
        Call::KeepValues => {
            let count = count.min(data.keys).min(super::plan::LARGE_BYTES / data.key_bytes.max(16));
            ((0..count).map(|number| keep(data.key(number))).collect(), false)
        }
        Call::Compare { writes } => return Some(comparisons(action, writes)),
        Call::List { writes } => {
            let sort_target =
                if action.is_root { pb::range_request::SortTarget::Value.into() } else { 0 };
            (vec![Op::RequestRange(pb::RangeRequest { sort_target, ..list() }); count], writes)
        }
        Call::ListKeys => {
            (vec![Op::RequestRange(pb::RangeRequest { keys_only: true, ..list() }); count], true)
        }
        Call::Attach => {
            let attach = |n| pb::PutRequest { lease: LEASE + 1 + n, ..put(format!("x{n}"), "") };
            ((0..data.lease_count()).take(count).map(attach).map(Op::RequestPut).collect(), false)
        }
        Call::ReadLarge => (vec![Op::RequestRange(get(LARGE_KEY)); count], true),
        _ => return None,
    };
    operations.extend(writes.then(|| Op::RequestPut(put("written", ""))));
    let inner = operations.chunks(OPERATIONS_PER_LIST).map(|ops| Op::RequestTxn(txn(ops.to_vec())));
    Some(if action.is_nested { txn(inner) } else { txn(operations) })
}

/// All comparisons hold, so that each visits all keys.
fn comparisons(action: &Action, writes: bool) -> pb::TxnRequest {
    let compare = pb::Compare {
        key: FIRST.into(),
        range_end: END.into(),
        target: pb::compare::CompareTarget::Value.into(),
        result: pb::compare::CompareResult::NotEqual.into(),
        target_union: Some(pb::compare::TargetUnion::Value("other".into())),
    };
    let all = vec![compare; action.operations];
    let write = writes.then(|| Op::RequestPut(put("written", "")));
    if !action.is_nested {
        return pb::TxnRequest { compare: all, ..txn(write) };
    }
    let inner = |part: &[_]| Op::RequestTxn(pb::TxnRequest { compare: part.to_vec(), ..txn([]) });
    txn(all.chunks(OPERATIONS_PER_LIST).map(inner).chain(write))
}
