//! Clients that read and write while faults are injected, and record every operation.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use history::record::{
    Answer, Call, ClientId, Compact, Compare, Delete, Failure, Get, Incarnation, LeaseGrant,
    LeaseId, LeaseKeepAlive, LeaseRevoke, NodeId, Operation, Outcome, Put, Relation, Revision,
    Span, Target, Txn, TxnStep,
};
use proto::etcdserverpb as pb;
use proto::method;

use super::convert;
use super::net::Slot;
use super::record::{KEYS_PER_GROUP, Keys, Record};
use crate::random::Rng;
use crate::rpc::{Client, RpcError};

/// How long a client waits for a response. Afterwards the outcome of the operation is unknown.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long a client waits for the responses to some reads. This is longer than any pause, so that a paused member
/// receives such a read when it continues, and its response is still checked.
const LONG_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause after an error. It limits the number of requests to a member that is down.
const BACKOFF: Duration = Duration::from_millis(60);
/// The number of leases that clients use at a time.
const LEASES_MAX: usize = 12;

/// The state that all clients and the test bed share.
#[derive(Debug, Clone)]
pub struct SharedState {
    /// For each slot, from 1 on, the number of times that the member's process was started.
    pub incarnations: Vec<Arc<AtomicU32>>,
    /// For each slot, the endpoint that the clients use.
    pub endpoints: Vec<String>,
    /// With a connector, the clients use TLS.
    pub tls: Option<Arc<net::tls::Connector>>,
    /// The user of all clients, if they need one. Its name is also its password.
    pub user: Option<&'static str>,
    /// The record of all operations.
    pub record: Arc<Record>,
    /// The keys that are in use.
    pub keys: Arc<Keys>,
    /// The leases that were granted last.
    pub leases: Arc<Mutex<VecDeque<LeaseId>>>,
}

impl SharedState {
    /// Returns a new connection to each member.
    pub fn connect(&self) -> Result<Vec<Client>> {
        let connect = |endpoint: &String| match &self.tls {
            Some(tls) => Client::with_tls(&format!("https://{endpoint}"), Arc::clone(tls)),
            None => Client::new(endpoint),
        };
        self.endpoints.iter().map(connect).collect()
    }

    /// Tries to give a connection a new token, if the clients have a user.
    pub async fn log_in(&self, client: &mut Client) {
        if let Some(user) = self.user
            && let Ok(Ok(token)) =
                tokio::time::timeout(TIMEOUT, client.authenticate(user, user)).await
        {
            *client = client.with_token(Some(&token));
        }
    }
}

/// A client with a connection to each member.
#[derive(Debug)]
pub struct Worker {
    id: ClientId,
    shared: SharedState,
    connections: Vec<Client>,
    rng: Rng,
    /// The revision of the last response.
    read_at: Option<Revision>,
}

impl Worker {
    /// Creates a client. Its ID and the seed determine which calls it sends.
    pub fn new(shared: &SharedState, id: u32, seed: u64) -> Result<Self> {
        let connections = shared.connect()?;
        let rng = Rng::new(seed, 10_000 + u64::from(id));
        Ok(Self { id: ClientId(id), shared: shared.clone(), connections, rng, read_at: None })
    }

    /// Sends random calls to random members until the clients are to stop.
    pub async fn work(mut self) {
        while !self.shared.record.clients_stop.load(Ordering::SeqCst) {
            self.step(|_| true).await;
        }
    }

    /// Sends one of the allowed calls to a random member, and pauses.
    pub async fn step(&mut self, is_allowed: impl Fn(&Call) -> bool) {
        let slot = 1 + self.rng.index(self.connections.len());
        let mut call = self.random_call();
        while !is_allowed(&call) {
            call = self.random_call();
        }
        let patient = matches!(call, Call::Get(_)) && self.rng.one_in(4);
        let timeout = if patient { LONG_TIMEOUT } else { TIMEOUT };
        let pause = if self.execute(slot, call, timeout).await {
            Duration::from_millis(self.rng.below(40))
        } else {
            BACKOFF
        };
        tokio::time::sleep(pause).await;
    }

    /// Sends a call to a member and records the outcome. Returns whether the member has executed it, which includes
    /// errors such as a compacted revision.
    pub async fn execute(&mut self, slot: Slot, call: Call, timeout: Duration) -> bool {
        let record = Arc::clone(&self.shared.record);
        let incarnation = &self.shared.incarnations[slot - 1];
        let incarnation_before = incarnation.load(Ordering::SeqCst);
        let invoked = record.now();
        let received =
            tokio::time::timeout(timeout, send(&self.connections[slot - 1], &call)).await;
        let returned = record.now();
        let same_incarnation = incarnation.load(Ordering::SeqCst) == incarnation_before;
        let (outcome, error) = match received {
            Ok(Ok((revision, answer))) => (Outcome::Ok { revision, answer }, None),
            Ok(Err(error)) => match convert::failure(&error.message) {
                Some(failure) => (Outcome::Failed(failure), Some(error.message)),
                None => (Outcome::Unknown, Some(error.message)),
            },
            Err(_) => (Outcome::Unknown, Some("no response in time".to_owned())),
        };
        let executed = matches!(
            outcome,
            Outcome::Ok { .. }
                | Outcome::Failed(
                    Failure::Compacted | Failure::FutureRevision | Failure::LeaseNotFound
                )
        );
        self.update_state(&call, &outcome);
        if error.as_deref().is_some_and(convert::needs_login) {
            self.shared.log_in(&mut self.connections[slot - 1]).await;
        }
        record.push(
            Operation {
                client: self.id,
                node: NodeId(u32::try_from(slot).unwrap_or_default()),
                incarnation: same_incarnation.then_some(Incarnation(incarnation_before)),
                invoked,
                returned: Some(returned),
                call,
                outcome,
            },
            error,
        );
        executed
    }

    /// Sends a call to one member after the other until one executes it. Sends a put only once, because no two puts may
    /// have the same value.
    pub async fn execute_anywhere(&mut self, call: Call) -> bool {
        for attempt in 0..20 {
            let slot = 1 + attempt % self.connections.len();
            if self.execute(slot, call.clone(), Duration::from_secs(5)).await {
                return true;
            }
            if matches!(call, Call::Put(_)) {
                return false;
            }
        }
        false
    }

    /// Reads every key that was ever in use.
    pub async fn read_all_keys(&mut self) -> Result<()> {
        for prefix in self.shared.keys.all_prefixes() {
            for number in 0..KEYS_PER_GROUP {
                let span = Span::one(format!("{prefix}{number}"));
                let read = self.execute_anywhere(Call::Get(Get { span, ..Get::default() })).await;
                ensure!(read, "{prefix}{number} cannot be read although all faults have ended");
            }
        }
        Ok(())
    }

    /// Updates the leases and keys in use after an operation.
    fn update_state(&mut self, call: &Call, outcome: &Outcome) {
        let mut leases = self.shared.leases.lock().unwrap_or_else(PoisonError::into_inner);
        match outcome {
            Outcome::Ok { revision, answer } => {
                self.read_at = Some(*revision);
                if let Answer::LeaseGrant { id, .. } = answer {
                    leases.push_back(*id);
                    if leases.len() > LEASES_MAX {
                        leases.pop_front();
                    }
                }
            }
            Outcome::Failed(Failure::LeaseNotFound) => {
                let gone = match call {
                    Call::Put(put) => put.lease,
                    Call::LeaseRevoke(revoke) => Some(revoke.id),
                    _ => None,
                };
                leases.retain(|lease| Some(*lease) != gone);
            }
            Outcome::Failed(_) => {}
            Outcome::Unknown => affected_keys(call, &mut |key| self.shared.keys.unknown(key)),
        }
    }

    fn prefix(&mut self) -> String {
        let group = self.rng.index(self.shared.keys.groups());
        self.shared.keys.prefix(group)
    }

    fn key(&mut self) -> Bytes {
        let prefix = self.prefix();
        Bytes::from(format!("{prefix}{}", self.rng.below(KEYS_PER_GROUP)))
    }

    fn put(&mut self, key: Bytes) -> Put {
        let mut value = self.shared.record.value();
        if self.rng.one_in(20) {
            let length = value.len() + 200;
            value = format!("{value:.<length$}");
        }
        Put { key, value: value.into(), prev_kv: self.rng.one_in(6), ..Put::default() }
    }

    fn lease(&mut self) -> Option<LeaseId> {
        let leases = self.shared.leases.lock().unwrap_or_else(PoisonError::into_inner);
        let granted: Vec<LeaseId> = leases.iter().copied().collect();
        drop(leases);
        (!granted.is_empty()).then(|| self.rng.choose(&granted))
    }

    fn random_call(&mut self) -> Call {
        let key = self.key();
        match self.rng.below(1_000) {
            0..300 => Call::Put(self.put(key)),
            300..480 => Call::Get(Get { span: Span::One(key), ..Get::default() }),
            480..540 => {
                Call::Get(Get { span: Span::One(key), serializable: true, ..Get::default() })
            }
            540..600 => self.list(),
            600..640 => self.read_past(),
            640..710 => Call::Delete(Delete { span: Span::One(key), prev_kv: self.rng.one_in(2) }),
            710..716 => {
                let span = Span::prefix(self.prefix());
                Call::Delete(Delete { span, prev_kv: self.rng.one_in(2) })
            }
            716..840 => self.compare_and_put(key),
            840..890 => self.multi_key_txn(),
            890..920 => {
                let ttl_s = 2 + i64::try_from(self.rng.below(5)).unwrap_or_default();
                Call::LeaseGrant(LeaseGrant { id: None, ttl_s })
            }
            920..997 => self.lease_call(),
            _ => self.compact(),
        }
    }

    fn list(&mut self) -> Call {
        let span =
            if self.rng.one_in(4) { Span::prefix("l/") } else { Span::prefix(self.prefix()) };
        let limit = self.rng.one_in(3).then_some(2);
        let (count_only, keys_only) = (self.rng.one_in(6), self.rng.one_in(6));
        let serializable = self.rng.one_in(4);
        Call::Get(Get { span, limit, count_only, keys_only, serializable, revision: None })
    }

    /// A read at an earlier revision, and sometimes at one that may not exist yet.
    fn read_past(&mut self) -> Call {
        let seen = self.read_at.map_or(1, |revision| revision.0);
        let back = i64::try_from(self.rng.below(400)).unwrap_or_default();
        let revision = Some(Revision((seen + 5 - back).max(1)));
        let span = Span::prefix(self.prefix());
        Call::Get(Get { span, revision, serializable: self.rng.one_in(3), ..Get::default() })
    }

    /// Puts a key if a comparison succeeds, and otherwise reads it.
    fn compare_and_put(&mut self, key: Bytes) -> Call {
        let target = match self.rng.below(4) {
            0 => Target::Create(Revision(0)),
            1 => Target::Version(i64::try_from(self.rng.below(4)).unwrap_or_default()),
            _ => Target::Mod(Revision(self.read_at.map_or(1, |revision| revision.0 - 200))),
        };
        let relation = match target {
            Target::Mod(_) => self.rng.choose(&[Relation::Less, Relation::Greater]),
            _ => self.rng.choose(&[Relation::Equal, Relation::NotEqual]),
        };
        let span = Span::One(key.clone());
        let then = self.put(key);
        Call::Txn(Txn {
            compares: vec![Compare { span: span.clone(), relation, target }],
            success: vec![TxnStep::Put(then)],
            failure: vec![TxnStep::Get(Get { span, ..Get::default() })],
        })
    }

    /// Puts and deletes several keys of a group in one transaction, then reads the group.
    fn multi_key_txn(&mut self) -> Call {
        let prefix = self.prefix();
        let mut steps = Vec::new();
        for number in 0..KEYS_PER_GROUP {
            let key = Bytes::from(format!("{prefix}{number}"));
            match self.rng.below(4) {
                0 => {}
                1 => steps.push(TxnStep::Delete(Delete { span: Span::One(key), prev_kv: true })),
                _ => steps.push(TxnStep::Put(self.put(key))),
            }
        }
        steps.push(TxnStep::Get(Get { span: Span::prefix(prefix), ..Get::default() }));
        Call::Txn(Txn { success: steps, ..Txn::default() })
    }

    fn lease_call(&mut self) -> Call {
        let Some(id) = self.lease() else {
            return Call::LeaseGrant(LeaseGrant { id: None, ttl_s: 3 });
        };
        match self.rng.below(10) {
            0 => Call::LeaseRevoke(LeaseRevoke { id }),
            1..4 => Call::LeaseKeepAlive(LeaseKeepAlive { id }),
            _ => {
                let key = Bytes::from(format!("l/{}", self.rng.below(30)));
                Call::Put(Put { lease: Some(id), ..self.put(key) })
            }
        }
    }

    /// Compacts only revisions that the commit collector has already received. It could not read them afterwards.
    fn compact(&mut self) -> Call {
        let collected = self.shared.record.collected.load(Ordering::SeqCst);
        let back = i64::try_from(100 + self.rng.below(300)).unwrap_or_default();
        Call::Compact(Compact { revision: Revision((collected - back).max(1)) })
    }
}

/// Calls `report` for the keys that a write of unknown outcome may have changed.
fn affected_keys(call: &Call, report: &mut impl FnMut(&[u8])) {
    let mut report_span = |span: &Span| match span {
        Span::One(key) | Span::Range { from: key, .. } | Span::From(key) => report(key),
    };
    match call {
        Call::Put(put) => report(&put.key),
        Call::Delete(delete) => report_span(&delete.span),
        Call::Txn(txn) => {
            for step in &txn.success {
                match step {
                    TxnStep::Put(put) => report(&put.key),
                    TxnStep::Delete(delete) => {
                        let (key, _) = convert::span(&delete.span);
                        report(&key);
                    }
                    TxnStep::Get(_) | TxnStep::Txn(_) => {}
                }
            }
        }
        _ => {}
    }
}

fn header(header: Option<pb::ResponseHeader>) -> Result<Revision, RpcError> {
    header.map(|header| Revision(header.revision)).ok_or_else(|| RpcError {
        code: tonic::Code::DataLoss,
        message: "the response has no header".to_owned(),
    })
}

async fn send(client: &Client, call: &Call) -> Result<(Revision, Answer), RpcError> {
    Ok(match call {
        Call::Put(put) => {
            let response: pb::PutResponse =
                client.call(method::kv::PUT, &convert::put(put)).await?;
            (header(response.header)?, convert::put_response(response))
        }
        Call::Get(get) => {
            let response: pb::RangeResponse =
                client.call(method::kv::RANGE, &convert::get(get)).await?;
            (header(response.header)?, convert::get_response(response))
        }
        Call::Delete(delete) => {
            let response: pb::DeleteRangeResponse =
                client.call(method::kv::DELETE_RANGE, &convert::delete(delete)).await?;
            (header(response.header)?, convert::delete_response(response))
        }
        Call::Txn(txn) => {
            let response: pb::TxnResponse =
                client.call(method::kv::TXN, &convert::txn(txn)).await?;
            let revision = header(response.header)?;
            let response = convert::txn_response(response).ok_or_else(|| RpcError {
                code: tonic::Code::DataLoss,
                message: "the response to a transaction has an empty operation".to_owned(),
            })?;
            (revision, response)
        }
        Call::Compact(compact) => {
            let request = pb::CompactionRequest { revision: compact.revision.0, physical: false };
            let response: pb::CompactionResponse =
                client.call(method::kv::COMPACT, &request).await?;
            (header(response.header)?, Answer::Compact)
        }
        other => return send_lease(client, other).await,
    })
}

async fn send_lease(client: &Client, call: &Call) -> Result<(Revision, Answer), RpcError> {
    Ok(match call {
        Call::LeaseGrant(grant) => {
            let id = grant.id.map_or(0, |id| id.0);
            let request = pb::LeaseGrantRequest { ttl: grant.ttl_s, id };
            let response: pb::LeaseGrantResponse =
                client.call(method::lease::GRANT, &request).await?;
            let granted = Answer::LeaseGrant { id: LeaseId(response.id), ttl_s: response.ttl };
            (header(response.header)?, granted)
        }
        Call::LeaseRevoke(revoke) => {
            let request = pb::LeaseRevokeRequest { id: revoke.id.0 };
            let response: pb::LeaseRevokeResponse =
                client.call(method::lease::REVOKE, &request).await?;
            (header(response.header)?, Answer::LeaseRevoke)
        }
        Call::LeaseKeepAlive(alive) => {
            let request = pb::LeaseKeepAliveRequest { id: alive.id.0 };
            let response = client.keep_alive(&request).await?;
            let ttl_s = (response.ttl > 0).then_some(response.ttl);
            (header(response.header)?, Answer::LeaseKeepAlive { ttl_s })
        }
        other => {
            let message = format!("blackbox does not send {other}");
            return Err(RpcError { code: tonic::Code::Unimplemented, message });
        }
    })
}
