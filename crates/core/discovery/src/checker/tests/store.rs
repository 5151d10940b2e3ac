//! The keys and leases of the simulation.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request;
use proto::mvccpb::event::EventType;
use proto::mvccpb::{Event, KeyValue};

use crate::{layout, ops};

#[derive(Default)]
pub(super) struct Store {
    pub(super) keys: BTreeMap<Bytes, KeyValue>,
    /// One for each revision.
    pub(super) events: Vec<Event>,
    /// When each lease ends.
    pub(super) leases: BTreeMap<i64, Duration>,
}

impl Store {
    pub(super) fn revision(&self) -> i64 {
        i64::try_from(self.events.len()).unwrap() + 1
    }

    pub(super) fn claim(&self) -> Option<&KeyValue> {
        self.keys.get(layout::CHECKER.as_bytes())
    }

    pub(super) fn put(&mut self, key: Bytes, value: Bytes, lease: i64) {
        let mod_revision = self.revision() + 1;
        let stored =
            KeyValue { key: key.clone(), value, lease, mod_revision, ..KeyValue::default() };
        self.events.push(Event { kv: Some(stored.clone()), ..Event::default() });
        self.keys.insert(key, stored);
    }

    pub(super) fn delete(&mut self, key: &[u8]) {
        if let Some(old) = self.keys.remove(key) {
            let kv = Some(KeyValue { mod_revision: self.revision() + 1, ..old });
            self.events.push(Event { r#type: EventType::Delete.into(), kv, prev_kv: None });
        }
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.leases.retain(|_, end| now < *end);
        if self.claim().and_then(ops::lease_of).is_some_and(|id| !self.leases.contains_key(&id)) {
            self.delete(layout::CHECKER.as_bytes());
        }
    }

    /// The puts whose comparisons hold.
    pub(super) fn evaluate(&self, txn: pb::TxnRequest) -> Vec<pb::PutRequest> {
        let holds = |compare: &pb::Compare| {
            let revision = self.keys.get(&compare.key).map(|stored| stored.mod_revision);
            *compare == ops::unchanged(compare.key.clone(), revision)
        };
        if !txn.compare.iter().all(holds) {
            return Vec::new();
        }
        let puts = |operation: pb::RequestOp| match operation.request {
            Some(Request::RequestPut(put)) => vec![put],
            Some(Request::RequestTxn(inner)) => self.evaluate(inner),
            other => panic!("a checker only puts: {other:?}"),
        };
        txn.success.into_iter().flat_map(puts).collect()
    }
}
