//! Helpers to use the state machine without Raft and a network.
#![allow(unreachable_pub, reason = "helpers of tests")]

pub mod cluster;
pub mod leases;
pub mod limits;
pub mod model;
pub mod random;
pub mod users;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::{Command, Config, Error, Evaluated, Limits, Machine, Request, Response};
use mvcc::State;
use mvcc::engine::mem::MemEngine;
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;

pub const LEADER: u64 = 7;

pub fn machine(limits: Limits) -> Machine<MemEngine> {
    let state = State::open(Arc::new(MemEngine::new())).unwrap();
    Machine::open(state, Config { member_id: LEADER, limits, seed: 42 })
}

/// A leader that applies its proposals immediately and keeps the log.
pub struct Leader {
    pub machine: Machine<MemEngine>,
    pub now: Duration,
    pub term: u64,
    pub index: u64,
    /// The write batches of all entries from index 2 on. Entry 1 is empty.
    pub log: Vec<Bytes>,
    /// The number of long-running requests.
    pub long: usize,
}

/// Applies an entry. A large one needs two steps.
pub fn apply(
    machine: &mut Machine<impl mvcc::engine::Engine>,
    now: Duration,
    (index, term): (u64, u64),
    write_batch: &Bytes,
) -> keyspace::Applied {
    if !machine.is_long(write_batch) {
        return machine.apply(now, index, term, write_batch).unwrap();
    }
    let done = machine.begin_apply(index, term, write_batch.clone(), None)();
    assert!(machine.applied().index < index, "readers do not see the entry yet");
    machine.end_apply(now, done).unwrap().expect("the state was not replaced")
}

impl Leader {
    pub fn new() -> Self {
        Self::with(Limits::default())
    }

    pub fn with(limits: Limits) -> Self {
        let mut machine = machine(limits);
        machine.skip(1, 1);
        machine.lead(Duration::ZERO, 1).unwrap();
        Self { machine, now: Duration::ZERO, term: 1, index: 1, log: Vec::new(), long: 0 }
    }

    pub fn apply(&mut self, write_batch: Bytes) -> keyspace::Applied {
        self.index += 1;
        self.log.push(write_batch.clone());
        apply(&mut self.machine, self.now, (self.index, self.term), &write_batch)
    }

    pub fn request(&mut self, request: impl Into<Command>) -> Result<Response, Error> {
        let evaluated = self.machine.evaluate(self.now, request.into());
        self.outcome(evaluated)
    }

    fn outcome(&mut self, evaluated: Evaluated) -> Result<Response, Error> {
        match evaluated {
            Evaluated::Coordinate(_) => panic!("the keyspace has one range"),
            Evaluated::Long(long) => {
                self.long += 1;
                let done = self.machine.begin_long(self.now, long)();
                let evaluated = self.machine.end_long(self.now, done);
                self.outcome(evaluated)
            }
            Evaluated::Refused(error) => Err(error),
            Evaluated::Read(outcome) => *outcome,
            Evaluated::Propose { write_batch, outcome } => {
                self.apply(write_batch);
                *outcome
            }
        }
    }

    pub fn revision(&self) -> i64 {
        self.machine.view().revision().0
    }

    pub fn put(&mut self, request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        match self.request(Request::Put(request))? {
            Response::Put(response) => Ok(transcode(&response)),
            other => panic!("{other:?}"),
        }
    }

    pub fn range(&mut self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        match self.request(Request::Range(request))? {
            Response::Range(response) => Ok(transcode(&response)),
            other => panic!("{other:?}"),
        }
    }

    pub fn delete(
        &mut self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        match self.request(Request::DeleteRange(request))? {
            Response::DeleteRange(response) => Ok(transcode(&response)),
            other => panic!("{other:?}"),
        }
    }

    pub fn txn(&mut self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        match self.request(Request::Txn(request))? {
            Response::Txn(response) => Ok(transcode(&response)),
            other => panic!("{other:?}"),
        }
    }

    pub fn compact(&mut self, revision: i64) -> Result<i64, Error> {
        match self.request(Request::Compact(pb::CompactionRequest { revision, physical: false }))? {
            Response::Compact(response) => Ok(response.header.unwrap().revision),
            other => panic!("{other:?}"),
        }
    }

    pub fn grant(&mut self, id: i64, ttl: i64) -> Result<pb::LeaseGrantResponse, Error> {
        match self.request(Request::LeaseGrant(pb::LeaseGrantRequest { ttl, id }))? {
            Response::LeaseGrant(response) => Ok(response),
            other => panic!("{other:?}"),
        }
    }

    pub fn revoke(&mut self, id: i64) -> Result<i64, Error> {
        match self.request(Request::LeaseRevoke(pb::LeaseRevokeRequest { id }))? {
            Response::LeaseRevoke(response) => Ok(response.header.unwrap().revision),
            other => panic!("{other:?}"),
        }
    }

    pub fn keep_alive(&mut self, id: i64) -> i64 {
        match self.request(Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id })).unwrap() {
            Response::LeaseKeepAlive(response) => response.ttl,
            other => panic!("{other:?}"),
        }
    }

    pub fn time_to_live(&mut self, id: i64) -> pb::LeaseTimeToLiveResponse {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        match self.request(Request::LeaseTimeToLive(request)).unwrap() {
            Response::LeaseTimeToLive(response) => response,
            other => panic!("{other:?}"),
        }
    }

    pub fn leases(&mut self) -> Vec<i64> {
        match self.request(Request::LeaseLeases(pb::LeaseLeasesRequest {})).unwrap() {
            Response::LeaseLeases(response) => {
                response.leases.iter().map(|lease| lease.id).collect()
            }
            other => panic!("{other:?}"),
        }
    }

    pub fn leases_in_order(&mut self) -> Vec<i64> {
        let mut leases = self.leases();
        leases.sort_unstable();
        leases
    }

    /// Revokes expired leases, and returns their number.
    pub fn expire(&mut self) -> usize {
        let due = self.machine.expire(self.now).unwrap();
        let count = due.write_batches.len();
        for write_batch in due.write_batches {
            self.apply(write_batch);
        }
        let Some(long) = due.long else { return count };
        assert_eq!(count, 0, "a long-running revocation is returned alone");
        match self.outcome(Evaluated::Long(long)) {
            Err(Error::Unsafe(_no_free_space)) => 0,
            outcome => outcome.map(|_| 1).unwrap(),
        }
    }
}

/// Decodes the encoding of a message as another type.
pub fn transcode<T: Message, U: Message + Default>(message: &T) -> U {
    U::decode(&message.encode_to_vec()[..]).unwrap()
}

pub fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    }
}

pub fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

pub fn span(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest { range_end: end.to_owned().into(), ..get(key) }
}

pub fn del(key: &str, end: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        prev_kv: false,
    }
}

pub fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

pub fn put_op(key: &str, value: &str) -> pb::RequestOp {
    op(Op::RequestPut(put(key, value)))
}

pub fn get_op(key: &str) -> pb::RequestOp {
    op(Op::RequestRange(get(key)))
}

pub fn del_op(key: &str, end: &str) -> pb::RequestOp {
    op(Op::RequestDeleteRange(pb::DeleteRangeRequest { prev_kv: true, ..del(key, end) }))
}

/// The compare of etcd's `Mutex.IsOwner`.
pub fn created_at(key: impl Into<Bytes>, revision: i64) -> pb::Compare {
    pb::Compare {
        key: key.into(),
        target: pb::compare::CompareTarget::Create.into(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

pub fn then(success: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { compare: vec![], success, failure: vec![] }
}

pub fn keys(response: &pb::RangeResponse) -> Vec<String> {
    response.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
}
