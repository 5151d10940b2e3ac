//! Simulated clients.
//!
//! Each client has at most one pending request, which it sends to one member. If this member crashes or does not
//! respond in time, the client does not know the outcome. Each written value is unique and contains the number of its
//! request. Each keyspace has its own history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use history::record::{ClientId, Incarnation, Operation};
use keyspace::{Error, Request, Response, Route};
use multiraft::{NodeId, RangeId};
use node_core::{Input, Token};
use proto::{authpb, etcdserverpb as pb};

use super::catalog::{Catalog, Keyspace};
use super::routes::Way;
use super::{Action, Cluster};
use crate::check::Finding;
use crate::judge::record;
use crate::plan::{ClientRequest, MemberIndex, UserChange};

/// Clients that are not in the plan.
const OPERATOR: u64 = u64::MAX;
const PROBE: u64 = u64::MAX - 1;
/// Retries quarantined replicas. The operator cannot, because its own request may wait for one of them.
const RESCUER: u64 = u64::MAX - 2;

/// A request and its outcome.
pub(crate) struct Op {
    pub(crate) client: u64,
    /// `None` if the request concerns the cluster.
    keyspace: Option<Keyspace>,
    /// The node that has the request now, and the process that has received it last.
    pub(crate) at: NodeId,
    pub(super) incarnation: u64,
    pub(super) way: Way,
    pub(crate) request: Request,
    pub(crate) invoked: Duration,
    /// The time and the response, if the request has ended. Without a response, the client does not know the outcome.
    pub(crate) outcome: Option<(Duration, Option<Result<Response, Error>>)>,
    /// A response that has not reached the client yet.
    reply: Option<Result<Response, Error>>,
}

impl Op {
    pub(super) fn range(&self) -> RangeId {
        self.keyspace.map_or(Catalog::RANGE, |keyspace| keyspace.range)
    }
}

/// The revisions that clients have seen in a keyspace.
#[derive(Default)]
struct Seen {
    newest: i64,
    /// The latest revision of each key.
    keys: BTreeMap<u64, i64>,
}

/// All clients and their requests.
#[derive(Default)]
pub(crate) struct Clients {
    ops: Vec<Op>,
    busy: BTreeSet<u64>,
    seen: BTreeMap<Keyspace, Seen>,
    /// The operations that no client has sent to a keyspace: those of its source, and automatic compactions.
    implied: BTreeMap<Keyspace, Vec<Operation>>,
}

impl Clients {
    pub(crate) fn is_over(&self, op: u64) -> bool {
        self.op(op).is_none_or(|op| op.outcome.is_some())
    }

    pub(super) fn count(&self) -> u64 {
        self.ops.len() as u64
    }

    pub(crate) fn succeeded(&self, op: u64) -> bool {
        self.op(op).is_some_and(|op| matches!(op.outcome, Some((_, Some(Ok(_))))))
    }

    pub(super) fn range_of(&self, op: u64) -> Option<RangeId> {
        self.op(op).map(Op::range)
    }

    /// The keyspaces to which clients have sent requests.
    pub(super) fn keyspaces(&self) -> impl Iterator<Item = Keyspace> {
        self.seen.keys().copied()
    }

    /// The history of all requests that concern the keys or leases of a keyspace.
    pub(crate) fn operations(&self, keyspace: Keyspace) -> Vec<Operation> {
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
        let own = self.ops.iter().filter(|op| op.keyspace == Some(keyspace)).filter_map(operation);
        self.implied.get(&keyspace).into_iter().flatten().cloned().chain(own).collect()
    }

    /// Begins the history of a copy with the writes of its source. It may lack those that had not ended by `complete_until`.
    pub(super) fn inherit(&mut self, copy: Keyspace, source: Keyspace, complete_until: Duration) {
        let mut writes = self.operations(source);
        writes.retain(|op| !matches!(op.call, history::record::Call::Get(_)));
        // A refusal may depend on an automatic compaction of the source, which the history of the copy lacks.
        let compacted = history::record::Outcome::Failed(history::record::Failure::Compacted);
        writes.retain(|op| op.outcome != compacted);
        for op in writes
            .iter_mut()
            .filter(|op| op.returned.is_none_or(|at| at >= record::time(complete_until)))
        {
            (op.returned, op.outcome) = (None, record::outcome(None));
        }
        self.implied.insert(copy, writes);
    }

    /// Permits a compaction that the leader of a keyspace has made on its own, at any time after `since`.
    pub(super) fn imply_compaction(&mut self, keyspace: Keyspace, revision: i64, since: Duration) {
        let call =
            record::call(&Request::Compact(pb::CompactionRequest { revision, physical: false }));
        self.implied.entry(keyspace).or_default().extend(call.map(|call| Operation {
            client: ClientId(u32::MAX - 2),
            node: history::record::NodeId(0),
            incarnation: None,
            invoked: record::time(since),
            returned: None,
            call,
            outcome: record::outcome(None),
        }));
    }

    /// The latest revision that any client has seen.
    pub(super) fn newest(&self, keyspace: Keyspace) -> i64 {
        self.seen.get(&keyspace).map_or(0, |seen| seen.newest)
    }

    pub(super) fn op(&self, op: u64) -> Option<&Op> {
        self.ops.get(usize::try_from(op).ok()?)
    }

    pub(super) fn op_mut(&mut self, op: u64) -> Option<&mut Op> {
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

pub(super) fn op(request: pb::request_op::Request) -> pb::RequestOp {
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
fn build_request(request: ClientRequest, seen: &Seen, unique: &str) -> Option<Request> {
    let back = |back: i64| (seen.newest - back).max(1);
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
        ClientRequest::Cas { .. } | ClientRequest::Txn { .. } | ClientRequest::Pair { .. } => {
            Request::Txn(txn(request, seen, unique)?)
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
        ClientRequest::Users { change, user, role } => change_users(change, user, role),
    })
}

/// Builds a change of users or roles. Authentication stays disabled, so it affects no other request.
fn change_users(change: UserChange, user: u64, role: u64) -> Request {
    let (user, role) = (format!("u{user}"), format!("r{role}"));
    match change {
        UserChange::AddUser => Request::UserAdd(pb::AuthUserAddRequest {
            name: user,
            options: Some(authpb::UserAddOptions { no_password: true }),
            ..Default::default()
        }),
        UserChange::DeleteUser => Request::UserDelete(pb::AuthUserDeleteRequest { name: user }),
        UserChange::AddRole => Request::RoleAdd(pb::AuthRoleAddRequest { name: role }),
        UserChange::DeleteRole => Request::RoleDelete(pb::AuthRoleDeleteRequest { role }),
        UserChange::GrantRole => {
            Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user, role })
        }
        UserChange::GrantPermission { key: number } => {
            let perm = Some(authpb::Permission { key: key(number), ..Default::default() });
            Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: role, perm })
        }
    }
}

/// Builds a transaction. Returns `None` for other requests.
fn txn(request: ClientRequest, seen: &Seen, unique: &str) -> Option<pb::TxnRequest> {
    let get = |key: Bytes| pb::RangeRequest { key, ..Default::default() };
    let put = |key: Bytes, what: &str| pb::PutRequest {
        key,
        value: format!("{unique}{what}").into(),
        ..Default::default()
    };
    match request {
        ClientRequest::Cas { key: number, stale } => {
            let seen = seen.keys.get(&number).copied().unwrap_or(0);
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
        ClientRequest::Pair { key: first, other, version } => {
            let write =
                |number, tag| op(pb::request_op::Request::RequestPut(put(key(number), tag)));
            let delete = pb::DeleteRangeRequest { key: key(other), ..Default::default() };
            let target = pb::compare::TargetUnion::Version(version);
            Some(pb::TxnRequest {
                compare: vec![compare(key(other), pb::compare::CompareTarget::Version, target)],
                success: vec![
                    write(first, "first"),
                    op(pb::request_op::Request::RequestDeleteRange(delete)),
                ],
                failure: vec![write(other, "other"), write(first, "first")],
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
        Request::UserAdd(_) | Request::RoleAdd(_) => "ok: user or role add",
        Request::UserDelete(_) | Request::RoleDelete(_) => "ok: user or role delete",
        Request::UserGrantRole(_) => "ok: grant role",
        Request::RoleGrantPermission(_) => "ok: grant permission",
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
        let keyspace = self.draw_keyspace(at)?;
        self.call(client, (at, keyspace), request).map(drop)
    }

    /// A client sends a request to a keyspace, unless it still waits for a response. Returns the number of the request.
    pub(super) fn call(
        &mut self,
        client: u64,
        (at, keyspace): (NodeId, Keyspace),
        request: ClientRequest,
    ) -> Result<Option<u64>, Finding> {
        if self.clients.busy.contains(&client) || !self.hosts[&at].is_up() {
            return Ok(None);
        }
        let unique = format!("c{client}.{}", self.clients.ops.len());
        let seen = self.clients.seen.entry(keyspace).or_default();
        let request = build_request(request, seen, &unique);
        request.map(|request| self.invoke(client, at, Some(keyspace), request)).transpose()
    }

    /// The operator of the cluster sends a request.
    pub(super) fn operate(&mut self, at: NodeId, request: Request) -> Result<(), Finding> {
        self.administer(OPERATOR, at, request)
    }

    /// A second administrator sends a request, whether or not the operator waits for a response.
    pub(super) fn rescue(&mut self, at: NodeId, request: Request) -> Result<(), Finding> {
        self.administer(RESCUER, at, request)
    }

    fn administer(&mut self, client: u64, at: NodeId, request: Request) -> Result<(), Finding> {
        if self.clients.busy.contains(&client) || !self.hosts[&at].is_up() {
            return Ok(());
        }
        self.invoke(client, at, None, request).map(drop)
    }

    /// Sends a request to a running member, to check whether a keyspace is available.
    pub(super) fn probe(
        &mut self,
        keyspace: Keyspace,
        request: ClientRequest,
    ) -> Result<Option<u64>, Finding> {
        let up: Vec<NodeId> =
            self.hosts.values().filter(|host| host.is_up()).map(|host| host.id).collect();
        let Some(&at) = up.get(self.pick(up.len())) else { return Ok(None) };
        self.clients.busy.remove(&PROBE);
        self.call(PROBE, (at, keyspace), request)
    }

    /// Sends a request to a member.
    pub(super) fn invoke(
        &mut self,
        client: u64,
        at: NodeId,
        keyspace: Option<Keyspace>,
        request: Request,
    ) -> Result<u64, Finding> {
        let number = self.clients.ops.len() as u64;
        let op = Op {
            client,
            keyspace,
            at,
            incarnation: self.hosts[&at].incarnation,
            way: Way::new(at, self.plan.profile.election()),
            request,
            invoked: self.now,
            outcome: None,
            reply: None,
        };
        let (range, request) = (op.range(), &op.request);
        let line = format_args!(
            "c{client:x} sends to n{:x}, range {}: {request:?} (#{number})",
            at.0, range.0
        );
        self.trace.story(self.now, line);
        // A list with large answers asks its ranges one after the other. The probes of a healed cluster must outlast that.
        let is_probe = self.healed && matches!(op.request, keyspace::Request::Range(_));
        let ranges = if is_probe { self.ranges_of(op.range()).count() as u64 } else { 0 };
        self.clients.busy.insert(client);
        self.clients.ops.push(op);
        let timeout =
            Duration::from_micros(self.plan.profile.request_timeout_us * (2 + ranges / 4));
        self.post(self.now + timeout, Action::ClientTimeout(number));
        self.enter(number).map(|()| number)
    }

    /// Executes a request whose range is open, as a frontend does.
    #[broken::variants]
    pub(super) fn execute_request(&mut self, number: u64) -> Result<(), Finding> {
        if self.refuses(number) {
            return Ok(());
        }
        let Some(op) = self.clients.op(number) else { return Ok(()) };
        let (at, range, request) = (op.at, op.range(), op.request.clone());
        let route = request.route();
        // broken SkipsReadIndexOutsideDefault: let route = match route {
        //     Route::ReadIndex if range != Catalog::DEFAULT.range => Route::Here,
        //     other => other,
        // };
        if route == Route::Here {
            return self.read(number);
        }
        let Some(process) = self.process(at) else { return Ok(()) };
        let (token, range) = (process.next_token(), Catalog::of(&process.core).reference(range));
        process.waiting.insert(token, number);
        match route {
            Route::ReadIndex => self.step(at, Input::ReadIndex(range, token)),
            _ => self.step_write(at, range, token, request.into()),
        }
    }

    /// Processes a response of a member.
    pub(super) fn replied(&mut self, id: NodeId, token: Token, reply: Result<Response, Error>) {
        if let Some(number) = self.process(id).and_then(|process| process.waiting.remove(&token)) {
            self.answered(number, reply);
        }
    }

    /// The member has confirmed a linearizable read, so its state may be read.
    pub(super) fn read_index(
        &mut self,
        id: NodeId,
        token: Token,
        point: Result<(), Error>,
    ) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        let Some(number) = process.waiting.remove(&token) else { return Ok(()) };
        match point {
            Ok(()) => self.read(number)?,
            Err(error) => self.answered(number, Err(error)),
        }
        Ok(())
    }

    /// Answers a request from the current state of its replica.
    fn read(&mut self, number: u64) -> Result<(), Finding> {
        if self.begin_split_read(number)? {
            return Ok(());
        }
        let Some(op) = self.clients.op(number) else { return Ok(()) };
        let machine = self.core(op.at).and_then(|core| core.machine_of(op.range()));
        let reply = machine.map_or(Err(Error::NoReplica), |machine| {
            keyspace::read(&machine.view(), &op.request, &machine.config().limits)
        });
        self.answered(number, reply);
        Ok(())
    }

    pub(super) fn respond(&mut self, number: u64, reply: Result<Response, Error>) {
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
        let (client, keyspace) = (op.client, op.keyspace);
        let asked = op.request.clone();
        let took = now - op.invoked;
        self.trace
            .story(now, format_args!("c{client:x} receives after {took:?} (#{number}): {reply:?}"));
        self.tally.count(match &reply {
            Ok(_) => kind(&asked),
            Err(error) if error.effect() == keyspace::Effect::Unknown => "unknown",
            Err(keyspace::Error::TooManyRequests) => "refused: too many",
            Err(_) => "refused",
        });
        if reply == Err(keyspace::Error::WriteReturnsTooMuch) {
            self.tally.count("write refused for its response");
        }
        if let Ok(Response::DeleteRange(response)) = &reply
            && let Some(bytes_max) = self.plan.profile.write_batch_bytes_max
            && usize::try_from(response.deleted).is_ok_and(|keys| keys * 8 > bytes_max)
        {
            self.tally.count("deletion of more keys than an entry can name");
        }
        let header = reply.as_mut().ok().and_then(Response::header_mut);
        let revision = header.map_or(0, |header| header.revision);
        if let Some(keyspace) = keyspace.filter(|_| reply.is_ok()) {
            let put_at = matches!(asked, Request::Put(_)).then_some(now - took);
            self.commit_wait.sees(now, keyspace.range, revision, put_at);
            let seen = self.clients.seen.entry(keyspace).or_default();
            seen.newest = seen.newest.max(revision);
            if let Request::Put(put) = &asked
                && let Some(number) = number_of(&put.key)
            {
                seen.keys.insert(number, revision);
            }
        }
        self.trace.mix(&[number, u64::from(reply.is_ok()), revision.cast_unsigned()]);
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
        let waiting: Vec<u64> =
            (0..self.clients.ops.len() as u64).filter(|&op| !self.clients.is_over(op)).collect();
        for number in waiting {
            let Some(op) = self.clients.op(number) else { continue };
            if op.way.entry == id {
                self.tally.count("connection lost");
                self.over(number, None);
            } else if op.at == id && op.reply.is_none() {
                self.connection_lost(number);
            }
        }
    }
}

fn number_of(key: &[u8]) -> Option<u64> {
    std::str::from_utf8(key).ok()?.strip_prefix('k')?.parse().ok()
}
