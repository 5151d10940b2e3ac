//! Selects the service for a request, and runs the call.
//!
//! All calls go through the same steps, in the order of etcd: select the keyspace, parse the metadata, check the restrictions for learners
//! and for clients that require a leader, and read the message. At the end of a call, its duration and status are
//! counted. Slow calls and internal errors are logged, and administrative calls are recorded in the audit log.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etcd::{Caller, Code, Error, Need, Request as EtcdRequest};
use http::StatusCode;
use http2::{Head, Method, StreamId};
use mvcc::View;
use node::Cost;
use prost::Message;
use tokio::sync::mpsc;

use crate::admission::Admitted;
use crate::audit::AuditRecord;
use crate::backend::Backend;
use crate::budget::{Charge, Meter};
use crate::call::{Call, Kind, unknown};
use crate::connection::{ConnectionState, RequestBody, ResponseStream};
use crate::forward::{self, Outgoing, Target};
use crate::frontend::{Client, Frontend, Purpose};
use crate::grpc::frame::Source;
use crate::grpc::metadata::{self, deadline_exceeded, is_grpc};
use crate::grpc::status::code_name;
use crate::grpc::{Messages, Metadata, Status, decode, encode};
use crate::http::{self as pages, Body};
use crate::keyspace::Keyspace;
use crate::read_index::{linearizable_view, wait_for_staleness};
use crate::service::{
    auth, election, health, keyspaces, lease, lock, maintenance, members, nodes, peer,
    range_stream, recovery, requests, watch,
};

/// The flow-control window of a stream that loads a keyspace.
const IMPORT_WINDOW_BYTES: usize = 1 << 20;

/// A running gRPC call.
pub(crate) struct Context<B: Backend> {
    pub(crate) frontend: Rc<Frontend<B>>,
    pub(crate) keyspace: Rc<Keyspace<B>>,
    /// The name of the keyspace, if this node has no replica of it. Then `keyspace` is `default`.
    remote: Option<String>,
    /// The host that the client has used, if it selects the keyspace and the call lists the members.
    pub(crate) keyspace_host: Option<String>,
    pub(crate) call: Call,
    connection: Rc<ConnectionState>,
    stream: StreamId,
    token: Option<Box<[u8]>>,
    /// The record for the audit log, if the call is administrative.
    audit: RefCell<Option<Box<AuditRecord>>>,
    /// The memory of the only request message.
    charge: RefCell<Charge>,
    /// When the call has begun, or has passed the rate limit. That wait says nothing about the health of the member.
    pub(crate) began: Cell<Instant>,
    /// The time after which the client gives up.
    pub(crate) timeout: Option<Duration>,
    pub(crate) admitted: RefCell<Admitted>,
    require_leader: bool,
    /// Whether the status must include the version of Quorate.
    pub(crate) wants_version: bool,
    /// The staleness that the client accepts, and that of the response.
    pub(crate) staleness_max: Option<Duration>,
    staleness: Cell<Option<Duration>>,
    is_finished: Cell<bool>,
}

/// A request whose headers have arrived.
pub(crate) struct IncomingRequest<'a> {
    pub(crate) stream: StreamId,
    pub(crate) head: &'a Head,
    pub(crate) body: RequestBody,
}

/// Runs a request, and sends the response on its stream.
pub(crate) fn serve<B: Backend>(
    frontend: &Rc<Frontend<B>>,
    connection: &Rc<ConnectionState>,
    request: IncomingRequest<'_>,
) -> Pin<Box<dyn Future<Output = ()>>> {
    let IncomingRequest { stream, head, body } = request;
    let client = &connection.client;
    if !is_grpc(head) || matches!(client.purpose, Purpose::Http | Purpose::Metrics) {
        let head = pages::head_of(head);
        let (frontend, connection) = (Rc::clone(frontend), Rc::clone(connection));
        return Box::pin(async move {
            match head {
                Ok(head) => serve_plain(&frontend, &connection, stream, head, body).await,
                Err(error) => {
                    let page = pages::error_page(StatusCode::BAD_REQUEST, &error.to_string());
                    connection.send_page(stream, &page);
                }
            }
        });
    }
    if head.method != Method::Post {
        let mut not_allowed = http::Response::new(Bytes::new());
        *not_allowed.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        connection.send_page(stream, &not_allowed);
        return Box::pin(std::future::ready(()));
    }
    let path = std::str::from_utf8(&head.path).unwrap_or("");
    let Some(call) = Call::of(path) else {
        connection.fail(stream, &Status::unimplemented(unknown(path)));
        return Box::pin(std::future::ready(()));
    };
    begin(frontend, connection, call, IncomingRequest { stream, head, body })
}

/// Begins a gRPC call in its keyspace.
fn begin<B: Backend>(
    frontend: &Rc<Frontend<B>>,
    connection: &Rc<ConnectionState>,
    call: Call,
    IncomingRequest { stream, head, body }: IncomingRequest<'_>,
) -> Pin<Box<dyn Future<Output = ()>>> {
    frontend.metrics.started(call);
    let (client, authority) = (&connection.client, head.authority.as_deref());
    let is_forwarded = client.purpose == Purpose::Forwarded;
    let domain = frontend.config.keyspace_domain.as_deref().filter(|_| !is_forwarded);
    let selected = client.selector.select(domain, authority, metadata::keyspace(head));
    let metadata = selected.as_ref().map_err(Status::clone).and_then(|_| Metadata::read(head));
    let (token, charge) = (metadata::token(head), client.account.charge(0));
    let staleness_max = metadata.as_ref().ok().and_then(|metadata| metadata.staleness_max);
    let by_address = match is_forwarded {
        true => authority != Some(forward::NO_ADDRESS.as_bytes()),
        false => selected.as_ref().is_ok_and(|one| one.by_address),
    };
    let host = || String::from_utf8_lossy(authority.unwrap_or_default()).into_owned();
    let name = selected.as_ref().map_or(etcd::DEFAULT_KEYSPACE, |selected| &selected.name);
    let open = frontend.keyspaces.get(name);
    let to_open = open.is_none().then(|| name.to_owned());
    let mut context = Context {
        frontend: Rc::clone(frontend),
        keyspace: open.unwrap_or_else(|| Rc::clone(frontend.keyspaces.default())),
        remote: None,
        keyspace_host: (call == Call::MemberList && by_address).then(host),
        call,
        connection: Rc::clone(connection),
        stream,
        token,
        audit: RefCell::default(),
        admitted: RefCell::default(),
        charge: RefCell::new(charge),
        began: Cell::new(Instant::now()),
        timeout: metadata.as_ref().ok().and_then(|metadata| metadata.timeout),
        require_leader: metadata.as_ref().is_ok_and(|metadata| metadata.require_leader),
        wants_version: metadata.as_ref().is_ok_and(|metadata| metadata.wants_version),
        staleness_max: staleness_max.filter(|_| call.may_be_stale()),
        staleness: Cell::new(None),
        is_finished: Cell::new(false),
    };
    let Some(name) = to_open else { return Box::pin(Rc::new(context).run(metadata, body)) };
    Box::pin(async move {
        // After an error the call only reports it, so it never uses the keyspace that it has begun with.
        let opened = match context.frontend.keyspaces.open(&name).await {
            Err(status) if context.may_forward(&status) => {
                context.remote = Some(name);
                Ok(())
            }
            opened => opened.map(|keyspace| context.keyspace = keyspace),
        };
        Rc::new(context).run(opened.and(metadata), body).await;
    })
}

/// Serves a request that is not a gRPC call, and sends the response.
async fn serve_plain<B: Backend>(
    frontend: &Rc<Frontend<B>>,
    connection: &Rc<ConnectionState>,
    stream: StreamId,
    head: http::request::Parts,
    mut body: RequestBody,
) {
    // Only the task of the connection may read the body. The JSON gateway reads it in a task of its own.
    let (parts, received) = mpsc::channel(1);
    let reading = async move {
        while let Some(part) = body.chunk().await {
            body.consumed(part.as_ref().map_or(0, Bytes::len));
            let part = part.map(|part| connection.client.account.hold(part));
            if parts.send(part).await.is_err() {
                break;
            }
        }
        drop(parts);
        std::future::pending::<()>().await;
    };
    let responding = async {
        let response =
            pages::serve(frontend, &connection.client, head, ReceivedBody(received)).await;
        if connection.client.age.must_end() {
            connection.drain();
        }
        let (head, body) = response.into_parts();
        match body {
            Body::Whole(bytes) => {
                connection.send_page(stream, &http::Response::from_parts(head, bytes));
            }
            Body::Lines(mut lines) => {
                let responses = ResponseStream::plain(connection, stream, &head);
                while let Some(line) = poll_fn(|context| lines.poll_next(context)).await {
                    responses.send(line).await;
                }
                responses.end_plain();
            }
        }
    };
    tokio::select! {
        () = responding => {}
        () = reading => {}
    }
}

/// The body of a plain HTTP/2 request.
struct ReceivedBody(mpsc::Receiver<Result<Bytes, Status>>);

impl Source for ReceivedBody {
    async fn chunk(&mut self) -> Option<Result<Bytes, Status>> {
        self.0.recv().await
    }

    fn is_ended(&self) -> bool {
        self.0.is_closed() && self.0.is_empty()
    }
}

impl<B: Backend> Context<B> {
    async fn run(self: Rc<Self>, metadata: Result<Metadata, Status>, body: RequestBody) {
        let outcome = match metadata {
            Ok(metadata) => self.check_and_run(&metadata, body).await,
            Err(status) => Err(status),
        };
        match outcome {
            Ok(Finished::Message(message)) => {
                self.finish(None);
                self.connection.respond(self.stream, message, self.staleness.get());
            }
            Ok(Finished::Stream(responses, outcome)) => {
                self.finish(outcome.as_ref().err());
                responses.end(&outcome, self.staleness.get());
            }
            Err(status) => {
                self.finish(Some(&status));
                self.connection.fail(self.stream, &status);
                if status.code == Code::Unavailable && status == Error::ConnectionOutdated.into() {
                    self.client().age.end();
                    self.connection.drain();
                }
            }
        }
    }

    /// Checks whether this member may serve the call, and runs it.
    async fn check_and_run(
        self: &Rc<Self>,
        metadata: &Metadata,
        body: RequestBody,
    ) -> Result<Finished, Status> {
        let frontend = &self.frontend;
        let version = metadata.client_api_version.as_deref();
        frontend
            .metrics
            .client(self.call, version.and_then(|version| str::from_utf8(version).ok()));
        if self.keyspace.reuses_name && !self.client().is_member {
            self.client().age.check(self.keyspace.backend.keyspace_id())?;
        }
        let raft_status = self.keyspace.backend.raft_status();
        let is_learner = raft_status.is_learner && self.keyspace.is_default();
        if is_learner && !self.call.is_for_learners() && !self.client().is_member {
            return Err(Error::NotSupportedForLearner.into());
        }
        if self.require_leader && raft_status.leader.is_none() && self.remote.is_none() {
            Box::pin(self.keyspace.wait_for_leader()).await?;
        }
        if (self.remote.is_some() || !self.keyspace.is_default()) && self.call.concerns_cluster() {
            return Err(Error::ConcernsCluster.into());
        }
        if self.call.may_wait() {
            Box::pin(self.open_stream()).await?;
        }
        if self.call == Call::KeyspaceImport {
            body.widen(IMPORT_WINDOW_BYTES);
        }
        let messages = Messages::new(body, metadata.encoding, frontend.config.message_bytes_max());
        if self.call.kind() != Kind::Unary {
            return Box::pin(dispatch_stream(self, messages)).await;
        }
        // Without the pin, the future of each call would have space for two of these.
        let running = pin!(dispatch(self, messages));
        match self.timeout {
            None => running.await,
            Some(timeout) => tokio::time::timeout(timeout, running)
                .await
                .unwrap_or_else(|_| Err(deadline_exceeded())),
        }
        .map(Finished::Message)
    }

    /// Whether another node should serve a call that has failed like this.
    pub(crate) fn may_forward(&self, status: &Status) -> bool {
        status.is_no_replica() && self.client().purpose != Purpose::Forwarded
    }

    /// This call, for a node that serves this keyspace.
    pub(crate) fn outgoing<'a>(&'a self, keyspace: &'a str) -> Outgoing<'a, B> {
        let (frontend, client, call) = (&self.frontend, self.client(), self.call);
        let (target, authority) = (Target::Keyspace(keyspace), self.keyspace_host.as_deref());
        let (token, leader, version) =
            (self.token.as_deref(), self.require_leader, self.wants_version);
        let left = self.timeout.map(|timeout| timeout.saturating_sub(self.began.get().elapsed()));
        let headers = metadata::forwarded(token, (leader, version), self.staleness_max, left);
        Outgoing { frontend, client, target, call, authority, headers }
    }

    async fn forward_unary(&self, keyspace: &str, message: Bytes) -> Result<Bytes, Status> {
        let outgoing = self.outgoing(keyspace);
        let (response, staleness) = tokio::select! {
            biased;
            response = outgoing.unary(&message) => response?,
            status = self.connection.interrupted(), if self.call.may_wait() => return Err(status),
        };
        self.staleness.set(staleness);
        self.frontend.metrics.sent(self.call, response.len());
        Ok(response)
    }

    async fn forward_stream(&self, keyspace: &str, messages: Messages) -> Result<Finished, Status> {
        let (only, messages) = match self.call.kind() {
            Kind::BothStream => (None, Some(messages)),
            Kind::Unary | Kind::ServerStream => (Some(self.only(messages).await?), None),
        };
        let accepted = self.outgoing(keyspace).begin(only.as_deref()).await?;
        let responses = Rc::new(ResponseStream::open(&self.connection, self.stream));
        let outcome = tokio::select! {
            biased;
            outcome = accepted.relay(messages, &responses) => outcome,
            status = self.connection.interrupted() => Err(status),
        };
        Ok(Finished::Stream(responses, outcome.map(|staleness| self.staleness.set(staleness))))
    }

    pub(crate) fn client(&self) -> &Client {
        &self.connection.client
    }

    /// Verifies the credentials of the call. A token has priority over a certificate. Streams call this for each request,
    /// because their token may expire.
    pub(crate) async fn caller(&self) -> Result<Caller, Status> {
        let caller = match &self.token {
            Some(token) => {
                crate::auth::identify(&self.keyspace, &self.client().tokens, token).await?
            }
            None if self.client().is_member => Caller::Member,
            None => self.client().certificate.clone().map_or(Caller::Anonymous, Caller::User),
        };
        if let Caller::User(identity) = &caller {
            self.audit_user(&identity.name);
        }
        Ok(caller)
    }

    /// Returns a view for a read. The client's limit for the staleness has priority over the consistency of the request.
    pub(crate) async fn view(&self, is_linearizable: bool) -> Result<View, Status> {
        let keyspace = &self.keyspace;
        match self.staleness_max {
            Some(limit) => self.staleness.set(Some(wait_for_staleness(keyspace, limit).await?)),
            None if is_linearizable => return linearizable_view(keyspace).await,
            None => {}
        }
        assert!(self.staleness.get() <= self.staleness_max, "the client accepts this staleness");
        Ok(keyspace.backend.view())
    }

    /// Records the user of an administrative call, whose credentials were valid.
    pub(crate) fn audit_user(&self, name: &str) {
        if let Some(record) = &mut *self.audit.borrow_mut() {
            record.user = Some(name.to_owned());
        }
    }

    /// Checks the permissions of the caller against the state of this member.
    pub(crate) async fn require(&self, need: Need<'_>) -> Result<(), Status> {
        let (caller, keyspace) = (self.caller().await?, &self.keyspace);
        Ok(keyspace.permissions.borrow_mut().check(&keyspace.backend.view(), &caller, need)?)
    }

    /// Marks the call as administrative if `arguments` returns any. This must precede the check of its credentials.
    pub(crate) fn audit(&self, arguments: impl FnOnce() -> Option<serde_json::Value>) {
        if self.frontend.config.audit.is_some()
            && let Some(arguments) = arguments()
        {
            let (method, peer) = (self.call.names().1, self.peer());
            let keyspace = self.keyspace.backend.keyspace_name().to_owned();
            let record =
                AuditRecord { keyspace, method, arguments, peer, ..AuditRecord::default() };
            *self.audit.borrow_mut() = Some(Box::new(record));
        }
    }

    /// Waits until there is memory for a read that `meter` has refused.
    pub(crate) async fn wait_for_memory(&self, meter: Meter) -> Result<Meter, Status> {
        meter.wait(&self.client().account, self.frontend.config.memory_wait_max).await
    }

    fn peer(&self) -> String {
        self.client().peer.to_string()
    }

    /// Counts the end of the call. Logs it if it was slow or failed with an internal error.
    fn finish(&self, failed: Option<&Status>) {
        self.is_finished.set(true);
        let took = self.began.get().elapsed();
        self.frontend.metrics.handled(self.call, failed, took);
        if let (Some(record), Some(log)) = (self.audit.take(), &self.frontend.config.audit) {
            let code = code_name(failed.map(|status| status.code));
            let error = failed.map(|status| status.message.to_string());
            log.record(AuditRecord { code, error, ..*record });
        }
        if let Some(status) = failed
            && matches!(status.code, Code::Internal | Code::DataLoss)
        {
            // The message may repeat what the client has sent.
            let error: String = status.message.chars().take(1000).collect();
            let (path, peer) = (self.call.path(), self.peer());
            tracing::warn!(path, %peer, code = ?status.code, error, "call failed");
        }
        // Only the node with the replica knows whether a call has waited for a rate limit.
        let may_wait = self.call.may_wait() || self.remote.is_some();
        if took > self.frontend.config.slow_request && !may_wait {
            self.slow(took, failed);
        }
    }

    /// Counts and logs a slow call.
    fn slow(&self, took: Duration, failed: Option<&Status>) {
        self.frontend.metrics.slow_requests.inc();
        tracing::warn!(
            path = self.call.path(),
            peer = %self.peer(),
            took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
            limit_ms = u64::try_from(self.frontend.config.slow_request.as_millis()).unwrap_or(u64::MAX),
            code = code_name(failed.map(|status| status.code)),
            "slow request"
        );
    }

    /// Encodes a response message, and counts it as sent.
    pub(crate) fn encode(&self, message: &impl Message) -> Result<Bytes, Status> {
        let bytes = encode(message)?;
        self.count_response(bytes.len());
        Ok(bytes)
    }

    fn count_response(&self, bytes: usize) {
        self.frontend.metrics.sent(self.call, bytes);
        self.charge_rate(|| Cost::of_bytes(bytes));
    }

    /// Whether another node serves this call.
    pub(crate) fn is_remote(&self) -> bool {
        self.remote.is_some()
    }

    /// Sets the memory of the request for which the call has no reservation.
    pub(crate) fn charge_request(&self, bytes: usize) {
        self.charge.borrow_mut().set(bytes);
    }

    /// Reads the next message of a stream.
    pub(crate) async fn next<Q: Message + Default>(
        &self,
        messages: &mut Messages,
    ) -> Result<Option<Q>, Status> {
        let request: Option<Q> = messages.next().await?;
        if let Some(request) = &request {
            self.frontend.metrics.received(self.call, request.encoded_len());
        }
        Ok(request)
    }

    /// Runs the handler of a streaming call until it returns, the server stops, or the leader that the client requires
    /// has been missing for too long. If the client disconnects, the future is dropped.
    async fn stream<F>(
        self: &Rc<Self>,
        handler: impl FnOnce(Rc<Self>, Rc<ResponseStream>) -> F,
    ) -> Result<Finished, Status>
    where
        F: Future<Output = Result<(), Status>>,
    {
        let responses = Rc::new(ResponseStream::open(&self.connection, self.stream));
        // Without the box, each idle watch would need as much memory as the largest handler.
        let running = Box::pin(handler(Rc::clone(self), Rc::clone(&responses)));
        let outcome = tokio::select! {
            biased;
            outcome = running => outcome,
            status = self.connection.interrupted() => Err(status),
            status = self.keyspace.interrupted(self.require_leader) => Err(status),
        };
        Ok(Finished::Stream(responses, outcome))
    }
}

impl<B: Backend> Drop for Context<B> {
    fn drop(&mut self) {
        if !self.is_finished.get() {
            self.finish(Some(&Status::new(Code::Canceled, "the client has disconnected")));
        }
    }
}

/// The end of a call that was accepted.
enum Finished {
    /// A single response message.
    Message(Bytes),
    /// A stream of messages, and the status with which it ends.
    Stream(Rc<ResponseStream>, Result<(), Status>),
}

/// Runs a call with one request message and one response message.
async fn unary<B, Q, A, F>(
    context: &Rc<Context<B>>,
    messages: Messages,
    handler: impl FnOnce(Rc<Context<B>>, Q) -> F,
) -> Result<Bytes, Status>
where
    B: Backend,
    Q: Message + Default,
    A: Message,
    F: Future<Output = Result<A, Status>>,
{
    let request = decode(context.only(messages).await?)?;
    let response = if context.call.may_wait() {
        tokio::select! {
            biased;
            response = handler(Rc::clone(context), request) => response?,
            status = context.connection.interrupted() => return Err(status),
            status = context.keyspace.interrupted(false) => return Err(status),
        }
    } else {
        handler(Rc::clone(context), request).await?
    };
    context.encode(&response)
}

/// Runs a call whose message is a request to the state machine.
async fn state_request<B: Backend>(
    context: &Rc<Context<B>>,
    messages: Messages,
    read: fn(Bytes) -> Result<EtcdRequest, Status>,
) -> Result<Bytes, Status> {
    let message = context.only(messages).await?;
    let copy = (!context.keyspace.is_default()).then(|| message.clone());
    let bytes = match (requests::execute_encoded(context, read(message)?).await, copy) {
        // The replica has moved meanwhile.
        (Err(status), Some(message)) if context.may_forward(&status) => {
            return Box::pin(
                context.forward_unary(context.keyspace.backend.keyspace_name(), message),
            )
            .await;
        }
        (result, _) => result?,
    };
    context.count_response(bytes.len());
    Ok(bytes)
}

async fn dispatch<B: Backend>(cx: &Rc<Context<B>>, messages: Messages) -> Result<Bytes, Status> {
    if let Some(keyspace) = &cx.remote {
        return Box::pin(async { cx.forward_unary(keyspace, cx.only(messages).await?).await })
            .await;
    }
    let read: fn(Bytes) -> Result<EtcdRequest, Status> = match cx.call {
        Call::Range => |message| decode(message).map(EtcdRequest::Range),
        Call::Put => |message| decode(message).map(EtcdRequest::Put),
        Call::Txn => |message| decode(message).map(EtcdRequest::Txn),
        Call::DeleteRange => |message| decode(message).map(EtcdRequest::DeleteRange),
        Call::Compact => |message| decode(message).map(EtcdRequest::Compact),
        Call::LeaseGrant => |message| decode(message).map(EtcdRequest::LeaseGrant),
        Call::LeaseRevoke => |message| decode(message).map(EtcdRequest::LeaseRevoke),
        Call::LeaseTimeToLive => |message| decode(message).map(EtcdRequest::LeaseTimeToLive),
        Call::LeaseLeases => |message| decode(message).map(EtcdRequest::LeaseLeases),
        Call::MemberAdd => |message| decode(message).map(EtcdRequest::MemberAdd),
        Call::MemberRemove => |message| decode(message).map(EtcdRequest::MemberRemove),
        Call::MemberUpdate => |message| decode(message).map(EtcdRequest::MemberUpdate),
        Call::MemberList if cx.keyspace.is_default() => {
            |message| decode(message).map(EtcdRequest::MemberList)
        }
        Call::MemberPromote => |message| decode(message).map(EtcdRequest::MemberPromote),
        Call::Hash => |message| decode(message).map(EtcdRequest::Hash),
        Call::HashKv => |message| decode(message).map(EtcdRequest::HashKv),
        Call::AuthStatus => |message| decode(message).map(EtcdRequest::AuthStatus),
        Call::AuthEnable => |message| decode(message).map(EtcdRequest::AuthEnable),
        Call::AuthDisable => |message| decode(message).map(EtcdRequest::AuthDisable),
        Call::UserGet => |message| decode(message).map(EtcdRequest::UserGet),
        Call::UserList => |message| decode(message).map(EtcdRequest::UserList),
        Call::UserDelete => |message| decode(message).map(EtcdRequest::UserDelete),
        Call::UserGrantRole => |message| decode(message).map(EtcdRequest::UserGrantRole),
        Call::UserRevokeRole => |message| decode(message).map(EtcdRequest::UserRevokeRole),
        Call::RoleAdd => |message| decode(message).map(EtcdRequest::RoleAdd),
        Call::RoleGet => |message| decode(message).map(EtcdRequest::RoleGet),
        Call::RoleList => |message| decode(message).map(EtcdRequest::RoleList),
        Call::RoleDelete => |message| decode(message).map(EtcdRequest::RoleDelete),
        Call::RoleGrantPermission => {
            |message| decode(message).map(EtcdRequest::RoleGrantPermission)
        }
        Call::RoleRevokePermission => {
            |message| decode(message).map(EtcdRequest::RoleRevokePermission)
        }
        // Rare calls run in a separate, boxed future. This keeps the future small that every call needs.
        _ => {
            return Box::pin(dispatch_rare(cx, messages)).await.map_err(Status::after_other_steps);
        }
    };
    state_request(cx, messages, read).await
}

async fn dispatch_rare<B: Backend>(
    cx: &Rc<Context<B>>,
    messages: Messages,
) -> Result<Bytes, Status> {
    match cx.call {
        Call::Alarm => unary(cx, messages, maintenance::alarm).await,
        Call::Status => unary(cx, messages, maintenance::status).await,
        Call::Defragment => unary(cx, messages, maintenance::defragment).await,
        Call::MoveLeader => unary(cx, messages, maintenance::move_leader).await,
        Call::Downgrade => unary(cx, messages, maintenance::downgrade).await,
        Call::Lock => unary(cx, messages, lock::lock).await,
        Call::Unlock => unary(cx, messages, lock::unlock).await,
        Call::Campaign => unary(cx, messages, election::campaign).await,
        Call::Proclaim => unary(cx, messages, election::proclaim).await,
        Call::Leader => unary(cx, messages, election::leader).await,
        Call::Resign => unary(cx, messages, election::resign).await,
        Call::MemberList => unary(cx, messages, members::list).await,
        Call::KeyspaceCreate => unary(cx, messages, keyspaces::create).await,
        Call::KeyspaceGet => unary(cx, messages, keyspaces::get).await,
        Call::KeyspaceList => unary(cx, messages, keyspaces::list).await,
        Call::KeyspaceUpdate => unary(cx, messages, keyspaces::update).await,
        Call::KeyspaceDelete => unary(cx, messages, keyspaces::delete).await,
        Call::NodeList => unary(cx, messages, nodes::list).await,
        Call::NodeDrain => unary(cx, messages, nodes::drain).await,
        Call::NodeToken => unary(cx, messages, nodes::token).await,
        Call::Recover => unary(cx, messages, recovery::recover).await,
        Call::UpgradeFinalize => unary(cx, messages, nodes::finalize).await,
        Call::PeerReplicas => unary(cx, messages, peer::replicas).await,
        Call::PeerReport => unary(cx, messages, peer::report).await,
        Call::PeerRecover => unary(cx, messages, peer::recover).await,
        Call::PeerFinalize => unary(cx, messages, peer::finalize).await,
        Call::HealthCheck => unary(cx, messages, health::check).await,
        Call::Authenticate => unary(cx, messages, auth::authenticate).await,
        Call::UserAdd => unary(cx, messages, auth::user_add).await,
        Call::UserChangePassword => unary(cx, messages, auth::user_change_password).await,
        other => Err(Status::unimplemented(unknown(other.path()))),
    }
}

async fn dispatch_stream<B: Backend>(
    cx: &Rc<Context<B>>,
    messages: Messages,
) -> Result<Finished, Status> {
    if let Some(keyspace) = &cx.remote {
        return Box::pin(cx.forward_stream(keyspace, messages)).await;
    }
    match cx.call {
        Call::RangeStream => {
            let request = decode(cx.only(messages).await?)?;
            etcd::RangeStream::check(&request)?;
            cx.stream(|cx, responses| range_stream::run(cx, responses, request)).await
        }
        Call::Watch => cx.stream(|cx, responses| watch::run(cx, responses, messages)).await,
        Call::LeaseKeepAlive => {
            cx.stream(|cx, responses| lease::keep_alive(cx, responses, messages)).await
        }
        Call::KeyspaceImport => {
            cx.stream(|cx, responses| keyspaces::import(cx, responses, messages)).await
        }
        Call::KeyspaceSnapshot => {
            let request = decode(cx.only(messages).await?)?;
            cx.stream(|cx, responses| keyspaces::snapshot(cx, responses, request)).await
        }
        Call::Snapshot => {
            let request = decode(cx.only(messages).await?)?;
            cx.stream(|cx, responses| maintenance::snapshot(cx, responses, request)).await
        }
        Call::Observe => {
            let request = decode(cx.only(messages).await?)?;
            cx.stream(|cx, responses| election::observe(cx, responses, request)).await
        }
        Call::HealthWatch => {
            let request = decode(cx.only(messages).await?)?;
            cx.stream(|cx, responses| health::watch(cx, responses, request)).await
        }
        other => Err(Status::unimplemented(unknown(other.path()))),
    }
}
