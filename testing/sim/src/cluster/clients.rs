//! Simulated clients.
//!
//! Each client has at most one pending request, which it sends to one member. If this member crashes or does not
//! respond in time, the client does not know the outcome. Each written value is unique and contains the number of its
//! request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use etcd::{Error, Request, Response, Route};
use history::record::{ClientId, Incarnation, Operation};
use node::core::{Input, Token};
use proto::etcdserverpb as pb;
use store::{NodeId, RangeId};

use super::{Action, Cluster};
use crate::check::Finding;
use crate::judge::record;
use crate::plan::{ClientRequest, MemberIndex};

/// Clients that are not in the plan.
const OPERATOR: u64 = u64::MAX;
const PROBE: u64 = u64::MAX - 1;
/// Combined with the member's id, the client that each member uses for its own requests.
const PUBLISHERS: u64 = 0x5000_0000_0000_0000;

/// A request and its outcome.
pub(crate) struct Op {
    pub(crate) client: u64,
    pub(crate) at: NodeId,
    /// The process that has received the request.
    incarnation: u64,
    pub(crate) request: Request,
    pub(crate) invoked: Duration,
    /// The time and the response, if the request has ended. Without a response, the client does not know the outcome.
    pub(crate) outcome: Option<(Duration, Option<Result<Response, Error>>)>,
    /// A response that has not reached the client yet.
    reply: Option<Result<Response, Error>>,
}

/// All clients and their requests.
#[derive(Default)]
pub(crate) struct Clients {
    ops: Vec<Op>,
    busy: BTreeSet<u64>,
    /// The latest revision that any client has seen.
    newest: i64,
    /// The latest revision of each key that clients have seen.
    seen: BTreeMap<u64, i64>,
}

impl Clients {
    pub(crate) fn is_over(&self, op: u64) -> bool {
        self.op(op).is_none_or(|op| op.outcome.is_some())
    }

    pub(crate) fn succeeded(&self, op: u64) -> bool {
        self.op(op).is_some_and(|op| matches!(op.outcome, Some((_, Some(Ok(_))))))
    }

    /// The history of all requests that concern keys or leases.
    pub(crate) fn operations(&self) -> Vec<Operation> {
        let number = |wide: u64| u32::try_from(wide & 0xffff_ffff).unwrap_or(u32::MAX);
        let operation = |op: &Op| {
            let call = record::call(&op.request)?;
            let returned =
                op.outcome.as_ref().map(|(at, reply)| (record::time(*at), reply.as_ref()));
            Some(Operation {
                client: ClientId(number(op.client)),
                node: history::record::NodeId(number(op.at.0)),
                incarnation: Some(Incarnation(number(op.incarnation))),
                invoked: record::time(op.invoked),
                returned: returned.map(|(at, _)| at),
                call,
                outcome: record::outcome(returned.and_then(|(_, reply)| reply)),
            })
        };
        self.ops.iter().filter_map(operation).collect()
    }

    /// The latest revision that any client has seen.
    pub(super) fn newest(&self) -> i64 {
        self.newest
    }

    fn op(&self, op: u64) -> Option<&Op> {
        self.ops.get(usize::try_from(op).ok()?)
    }

    fn op_mut(&mut self, op: u64) -> Option<&mut Op> {
        self.ops.get_mut(usize::try_from(op).ok()?)
    }
}

pub(super) fn key(number: u64) -> Bytes {
    format!("k{number:03}").into()
}

pub(super) fn end(to: Option<u64>) -> Bytes {
    to.map_or(Bytes::from_static(b"\0"), key)
}

fn lease_id(lease: u64) -> i64 {
    100 + lease.cast_signed()
}

fn op(request: pb::request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

fn compare(
    key: Bytes,
    by: pb::compare::CompareTarget,
    with: pb::compare::TargetUnion,
) -> pb::Compare {
    pb::Compare {
        result: pb::compare::CompareResult::Equal as i32,
        target: by as i32,
        key,
        target_union: Some(with),
        ..Default::default()
    }
}

/// Builds the request of a client. All written values contain `unique`.
fn build_request(request: ClientRequest, clients: &Clients, unique: &str) -> Option<Request> {
    let back = |back: i64| (clients.newest - back).max(1);
    let value = |what: &str| Bytes::from(format!("{unique}{what}"));
    let get = |key: Bytes| pb::RangeRequest { key, ..Default::default() };
    Some(match request {
        ClientRequest::Put { key: number, lease, prev, bytes } => {
            let fill = usize::try_from(bytes).unwrap_or(0);
            Request::Put(pb::PutRequest {
                key: key(number),
                value: value(&".".repeat(fill)),
                lease: lease.map_or(0, lease_id),
                prev_kv: prev,
                ..Default::default()
            })
        }
        ClientRequest::Get { key: number, serializable } => {
            Request::Range(pb::RangeRequest { serializable, ..get(key(number)) })
        }
        ClientRequest::GetOld { key: number, back: ago } => {
            Request::Range(pb::RangeRequest { revision: back(ago), ..get(key(number)) })
        }
        ClientRequest::List { from, to, limit, serializable, count, back: ago } => {
            Request::Range(pb::RangeRequest {
                range_end: end(to),
                limit,
                serializable,
                count_only: count,
                revision: ago.map_or(0, back),
                ..get(key(from))
            })
        }
        ClientRequest::Delete { key: number, prev } => {
            Request::DeleteRange(pb::DeleteRangeRequest {
                key: key(number),
                prev_kv: prev,
                ..Default::default()
            })
        }
        ClientRequest::DeleteRange { from, to, prev } => {
            Request::DeleteRange(pb::DeleteRangeRequest {
                key: key(from),
                range_end: end(to),
                prev_kv: prev,
            })
        }
        ClientRequest::Cas { .. } | ClientRequest::Txn { .. } => {
            Request::Txn(txn(request, clients, unique)?)
        }
        ClientRequest::Compact { back: ago } => {
            Request::Compact(pb::CompactionRequest { revision: back(ago), physical: false })
        }
        ClientRequest::Grant { lease, ttl_s } => {
            Request::LeaseGrant(pb::LeaseGrantRequest { ttl: ttl_s, id: lease_id(lease) })
        }
        ClientRequest::Revoke { lease } => {
            Request::LeaseRevoke(pb::LeaseRevokeRequest { id: lease_id(lease) })
        }
        ClientRequest::KeepAlive { lease } => {
            Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: lease_id(lease) })
        }
        ClientRequest::TimeToLive { lease } => {
            Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: lease_id(lease), keys: true })
        }
    })
}

/// Builds a transaction. Returns `None` for other requests.
fn txn(request: ClientRequest, clients: &Clients, unique: &str) -> Option<pb::TxnRequest> {
    let get = |key: Bytes| pb::RangeRequest { key, ..Default::default() };
    let put = |key: Bytes, what: &str| pb::PutRequest {
        key,
        value: format!("{unique}{what}").into(),
        ..Default::default()
    };
    match request {
        ClientRequest::Cas { key: number, stale } => {
            let seen = clients.seen.get(&number).copied().unwrap_or(0);
            let at = if stale { seen - 1 } else { seen };
            let target = pb::compare::TargetUnion::ModRevision(at);
            Some(pb::TxnRequest {
                compare: vec![compare(key(number), pb::compare::CompareTarget::Mod, target)],
                success: vec![op(pb::request_op::Request::RequestPut(put(key(number), "cas")))],
                failure: vec![op(pb::request_op::Request::RequestRange(get(key(number))))],
            })
        }
        ClientRequest::Txn { key: number, other, version } => {
            let target = pb::compare::TargetUnion::Version(version);
            let delete = pb::DeleteRangeRequest { key: key(other), ..Default::default() };
            let mut success =
                vec![op(pb::request_op::Request::RequestPut(put(key(number), "txn")))];
            if number != other {
                success.push(op(pb::request_op::Request::RequestDeleteRange(delete)));
            }
            Some(pb::TxnRequest {
                compare: vec![compare(key(number), pb::compare::CompareTarget::Version, target)],
                success,
                failure: vec![op(pb::request_op::Request::RequestRange(get(key(other))))],
            })
        }
        _ => None,
    }
}

fn kind(request: &Request) -> &'static str {
    match request {
        Request::Range(_) => "ok: get",
        Request::Put(_) => "ok: put",
        Request::DeleteRange(_) => "ok: delete",
        Request::Txn(_) => "ok: txn",
        Request::Compact(_) => "ok: compact",
        Request::LeaseGrant(_) => "ok: lease grant",
        Request::LeaseRevoke(_) => "ok: lease revoke",
        Request::LeaseKeepAlive(_) => "ok: lease keep-alive",
        Request::LeaseTimeToLive(_) => "ok: lease time-to-live",
        Request::MemberAdd(_) => "ok: member add",
        Request::MemberPromote(_) => "ok: member promote",
        Request::MemberRemove(_) => "ok: member remove",
        Request::Publish(_) => "ok: publish",
        _ => "ok: other",
    }
}

impl Cluster {
    /// The member with this index.
    pub(super) fn member_at(&self, at: MemberIndex) -> NodeId {
        let ids: Vec<NodeId> = self.hosts.keys().copied().collect();
        let at = usize::try_from(at).unwrap_or(0) % ids.len();
        ids[at]
    }

    /// A client of the plan sends a request.
    pub(super) fn send_request(
        &mut self,
        client: u64,
        at: MemberIndex,
        request: ClientRequest,
    ) -> Result<(), Finding> {
        let at = self.member_at(at);
        if self.clients.busy.contains(&client) || !self.hosts[&at].is_up() {
            return Ok(());
        }
        let unique = format!("c{client}.{}", self.clients.ops.len());
        match build_request(request, &self.clients, &unique) {
            Some(request) => self.invoke(client, at, request).map(drop),
            None => Ok(()),
        }
    }

    /// The operator of the cluster sends a request.
    pub(super) fn operate(&mut self, at: NodeId, request: Request) -> Result<(), Finding> {
        if self.clients.busy.contains(&OPERATOR) || !self.hosts[&at].is_up() {
            return Ok(());
        }
        self.invoke(OPERATOR, at, request).map(drop)
    }

    /// A new member publishes its name and client URLs, and repeats this until it succeeds. Members without a name
    /// count as not started.
    pub(super) fn publish_name(&mut self, id: NodeId) -> Result<(), Finding> {
        let host = &self.hosts[&id];
        if host.named || host.damaged || host.removed {
            return Ok(());
        }
        let is_up = host.is_up();
        self.post(self.now + Duration::from_millis(500), Action::PublishName(id));
        let client = PUBLISHERS ^ id.0;
        if !is_up || self.clients.busy.contains(&client) {
            return Ok(());
        }
        let client_urls = vec![format!("http://c{:x}:1", id.0)];
        let name = format!("m{:x}", id.0);
        let publish = etcd::Publish {
            member_id: id.0,
            name,
            client_urls,
            feature_level: etcd::FEATURE_LEVEL,
            locality: Vec::new(),
        };
        self.invoke(client, id, Request::Publish(publish)).map(drop)
    }

    /// Sends a write to a running member, to check whether the cluster serves requests.
    pub(super) fn probe(&mut self) -> Option<u64> {
        let up: Vec<NodeId> =
            self.hosts.values().filter(|host| host.is_up()).map(|host| host.id).collect();
        let at = usize::try_from(self.net.draw(up.len() as u64)).unwrap_or(0);
        let at = *up.get(at)?;
        self.clients.busy.remove(&PROBE);
        let value = format!("probe.{}", self.clients.ops.len()).into();
        let put = pb::PutRequest { key: key(0), value, ..Default::default() };
        self.invoke(PROBE, at, Request::Put(put)).ok()
    }

    /// Sends a request to a member, as a frontend does.
    fn invoke(&mut self, client: u64, at: NodeId, request: Request) -> Result<u64, Finding> {
        let number = self.clients.ops.len() as u64;
        let line = format_args!("c{client:x} sends to n{:x}: {request:?} (#{number})", at.0);
        self.trace.story(self.now, line);
        let route = request.route();
        self.clients.busy.insert(client);
        self.clients.ops.push(Op {
            client,
            at,
            incarnation: self.hosts[&at].incarnation,
            request: request.clone(),
            invoked: self.now,
            outcome: None,
            reply: None,
        });
        let timeout = Duration::from_micros(self.plan.profile.request_timeout_us) * 2;
        self.post(self.now + timeout, Action::ClientTimeout(number));
        let Some(process) = self.process(at) else { return Ok(number) };
        if route == Route::Here {
            let view = process.core.machine().view();
            let limits = process.core.machine().config().limits.clone();
            self.respond(number, etcd::read(&view, &request, &limits));
            return Ok(number);
        }
        process.tokens += 1;
        let token = Token(process.tokens);
        process.waiting.insert(token, number);
        let input = match route {
            Route::ReadIndex => Input::ReadIndex(RangeId::FIRST, token),
            _ => Input::Client(RangeId::FIRST, token, request.into()),
        };
        self.step(at, input).map(|()| number)
    }

    /// Processes a response of a member.
    pub(super) fn replied(
        &mut self,
        id: NodeId,
        token: Token,
        reply: Result<Response, Error>,
    ) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        if let Some(write) = process.range_writes.remove(&token) {
            return self.wrote_to_range(write, reply);
        }
        if let Some(number) = process.waiting.remove(&token) {
            self.respond(number, reply);
        }
        Ok(())
    }

    /// The member has confirmed a linearizable read, so its state may be read.
    pub(super) fn read_index(&mut self, id: NodeId, token: Token, point: Result<(), Error>) {
        let Some(process) = self.process(id) else { return };
        let Some(number) = process.waiting.remove(&token) else { return };
        let view = process.core.machine().view();
        let limits = process.core.machine().config().limits.clone();
        let Some(op) = self.clients.op(number) else { return };
        let reply = point.and_then(|()| etcd::read(&view, &op.request, &limits));
        self.respond(number, reply);
    }

    fn respond(&mut self, number: u64, reply: Result<Response, Error>) {
        let takes = self.draw_us(self.plan.profile.delay_us.0);
        if let Some(op) = self.clients.op_mut(number) {
            op.reply = Some(reply);
        }
        self.post(self.now + takes, Action::DeliverResponse(number));
    }

    pub(super) fn deliver_response(&mut self, number: u64) {
        let now = self.now;
        let Some(op) = self.clients.op_mut(number) else { return };
        let Some(mut reply) = op.reply.take().filter(|_| op.outcome.is_none()) else { return };
        let client = op.client;
        let asked = op.request.clone();
        let took = now - op.invoked;
        self.trace
            .story(now, format_args!("c{client:x} receives after {took:?} (#{number}): {reply:?}"));
        self.tally.count(match &reply {
            Ok(_) => kind(&asked),
            Err(error) if error.effect() == etcd::Effect::Unknown => "unknown",
            Err(etcd::Error::TooManyRequests) => "refused: too many",
            Err(_) => "refused",
        });
        if let Ok(Response::DeleteRange(response)) = &reply
            && let Some(bytes_max) = self.plan.profile.write_batch_bytes_max
            && usize::try_from(response.deleted).is_ok_and(|keys| keys * 8 > bytes_max)
        {
            self.tally.count("deletion of more keys than an entry can name");
        }
        if let Ok(response) = &mut reply {
            let revision = response.header_mut().map_or(0, |header| header.revision);
            self.clients.newest = self.clients.newest.max(revision);
            if let Request::Put(put) = &asked
                && let Some(number) = number_of(&put.key)
            {
                self.clients.seen.insert(number, revision);
            }
        }
        self.trace.mix(&[number, u64::from(reply.is_ok()), self.clients.newest.cast_unsigned()]);
        if let (Request::Publish(publish), Ok(_)) = (&asked, &reply) {
            let id = NodeId(publish.member_id);
            self.hosts.entry(id).and_modify(|host| host.named = true);
        }
        let added = match &reply {
            Ok(Response::MemberAdd(response)) => response.member.as_ref().map(|member| member.id),
            _ => None,
        };
        self.over(number, Some(reply));
        if let Some(id) = added {
            self.joined(NodeId(id));
        }
    }

    /// The client stops waiting, so the outcome remains unknown.
    pub(super) fn client_timeout(&mut self, number: u64) {
        if !self.clients.is_over(number) {
            self.tally.count("client timeout");
            self.over(number, None);
        }
    }

    fn over(&mut self, number: u64, reply: Option<Result<Response, Error>>) {
        let now = self.now;
        let Some(op) = self.clients.op_mut(number) else { return };
        op.outcome = Some((now, reply));
        let client = op.client;
        self.clients.busy.remove(&client);
    }

    /// The clients of a member lose their connections, so the outcomes of their requests remain unknown.
    pub(super) fn disconnect(&mut self, id: NodeId) {
        let waiting: Vec<u64> = (0..self.clients.ops.len() as u64)
            .filter(|&op| !self.clients.is_over(op))
            .filter(|&op| self.clients.op(op).is_some_and(|op| op.at == id))
            .collect();
        for number in waiting {
            self.tally.count("connection lost");
            self.over(number, None);
        }
    }
}

fn number_of(key: &[u8]) -> Option<u64> {
    std::str::from_utf8(key).ok()?.strip_prefix('k')?.parse().ok()
}
