//! The last slow calls of this node.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use catalog::KeyspaceId;
use keyspace::Request;
use proto::etcdserverpb::TxnRequest;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::quorate::v1 as pb;

use super::{Scope, TEXT_BYTES_MAX};

/// The maximum number of calls of all keyspaces together.
const CALLS_MAX: usize = 256;
/// The maximum number of keys that an entry has.
const KEYS_MAX: usize = 3;

#[derive(Default)]
pub struct SlowCalls {
    /// The oldest first. No list is empty.
    keyspaces: BTreeMap<KeyspaceId, VecDeque<pb::SlowCall>>,
    count: usize,
}

impl SlowCalls {
    /// If the list is full, the keyspace with the most calls loses its oldest one.
    pub(crate) fn add(&mut self, keyspace: KeyspaceId, call: pb::SlowCall) {
        self.keyspaces.entry(keyspace).or_default().push_back(call);
        if self.count < CALLS_MAX {
            self.count += 1;
            return;
        }
        let lists = self.keyspaces.iter_mut();
        let (&loser, calls) = lists
            .max_by_key(|(_, calls)| (calls.len(), std::cmp::Reverse(calls[0].time_ms)))
            .expect("a call was added");
        calls.pop_front();
        if calls.is_empty() {
            self.keyspaces.remove(&loser);
        } else if calls.capacity() > 4 * calls.len() {
            calls.shrink_to_fit();
        }
    }

    pub fn of(&self, scope: Scope) -> Vec<pb::SlowCall> {
        let lists = self.keyspaces.iter().filter(|(keyspace, _)| scope.includes(**keyspace));
        lists.flat_map(|(_, calls)| calls).cloned().collect()
    }
}

/// Copies the first keys of a request into the record of a slow call. The copies do not keep the request's buffer alive.
pub(crate) fn add_keys(call: &mut pb::SlowCall, request: &Request) {
    match request {
        Request::Range(range) => add_key(call, &range.key, &range.range_end),
        Request::Put(put) => add_key(call, &put.key, &[]),
        Request::DeleteRange(delete) => add_key(call, &delete.key, &delete.range_end),
        Request::Txn(txn) => add_keys_of_txn(call, txn),
        _ => {}
    }
}

/// The recursion is bounded, because the decoder limits the depth of nested transactions.
fn add_keys_of_txn(call: &mut pb::SlowCall, txn: &TxnRequest) {
    for compare in &txn.compare {
        add_key(call, &compare.key, &compare.range_end);
    }
    for operation in txn.success.iter().chain(&txn.failure).filter_map(|one| one.request.as_ref()) {
        match operation {
            Operation::RequestRange(range) => add_key(call, &range.key, &range.range_end),
            Operation::RequestPut(put) => add_key(call, &put.key, &[]),
            Operation::RequestDeleteRange(delete) => add_key(call, &delete.key, &delete.range_end),
            Operation::RequestTxn(inner) => add_keys_of_txn(call, inner),
        }
    }
}

fn add_key(call: &mut pb::SlowCall, key: &[u8], range_end: &[u8]) {
    let [key, range_end] = [key, range_end].map(|text| &text[..text.len().min(TEXT_BYTES_MAX)]);
    if call.keys.iter().any(|known| known.key == key && known.range_end == range_end) {
        return;
    }
    if call.keys.len() == KEYS_MAX {
        call.more_keys = call.more_keys.saturating_add(1);
        return;
    }
    let [key, range_end] = [key, range_end].map(Bytes::copy_from_slice);
    call.keys.push(pb::CallKey { key, range_end });
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{PutRequest, RequestOp};

    use super::*;

    fn at(time_ms: u64) -> pb::SlowCall {
        pb::SlowCall { time_ms, ..Default::default() }
    }

    #[test]
    fn a_flood_displaces_only_its_own_calls() {
        let mut all = SlowCalls::default();
        all.add(KeyspaceId(1), at(0));
        (1..1000).for_each(|time_ms| all.add(KeyspaceId(2), at(time_ms)));
        assert_eq!(all.of(Scope::Only(KeyspaceId(1))), [at(0)]);
        assert_eq!(all.of(Scope::Only(KeyspaceId(2))).last(), Some(&at(999)));
        (1000..2000).for_each(|time_ms| all.add(KeyspaceId(time_ms), at(time_ms)));
        let kept = all.of(Scope::All);
        assert!(kept.len() == CALLS_MAX && kept.iter().all(|call| call.time_ms > 1000));
    }

    #[test]
    fn an_entry_has_few_and_short_keys() {
        let put = |first: u8| {
            let put = PutRequest { key: vec![first; 1000].into(), ..Default::default() };
            RequestOp { request: Some(Operation::RequestPut(put)) }
        };
        let txn = TxnRequest { success: [0, 0, 1, 2, 3, 4].map(put).into(), ..Default::default() };
        let mut call = at(0);
        add_keys(&mut call, &Request::Txn(txn));
        assert_eq!((call.keys.len(), call.more_keys), (KEYS_MAX, 2));
        assert_eq!(call.keys[2].key, [2; TEXT_BYTES_MAX][..]);
    }
}
