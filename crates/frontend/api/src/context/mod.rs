//! Runs a call: selects its keyspace and its handler.
//!
//! All calls go through the same steps, in the order of etcd: select the keyspace, check the restrictions for learners
//! and for clients that require a leader, and read the message. At the end of a call, its duration and status are
//! counted. Slow calls and internal errors are logged, and administrative calls are recorded in the audit log.

mod dispatch;

use std::borrow::Cow;
use std::cell::{Cell, OnceCell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use catalog::{Catalog as _, DEFAULT_KEYSPACE, SYSTEM_KEYSPACE};
use keyspace::{Caller, Code, Error, Need};
use mvcc::View;
use node::Cost;
use node::routing::{self, Refusal};
use prost::Message;

use self::dispatch::{dispatch, dispatch_both_stream, dispatch_server_stream, dispatch_watch};
use crate::admission::Admitted;
use crate::api::Api;
use crate::attribution::CallRecord;
use crate::attribution::phases::Phase;
use crate::audit::AuditRecord;
use crate::budget::{Charge, Meter};
use crate::call::{Call, CallHead, CallOptions, Kind};
use crate::client::Client;
use crate::failure::{Failure, code_name};
use crate::follow::calls::{SourceCall, goes_to_source};
use crate::follow::gates::SourceGate;
use crate::forward::{Attempt, Outgoing, Route, Target};
use crate::keyspace::Keyspace;
use crate::message::{decode, encode, state_request_of};
use crate::protocol::{RequestStream, Requests, Responder, ResponseStream};
use crate::read_index::{linearizable_view, wait_for_staleness};
use crate::service::maintenance;

/// A running call.
pub(crate) struct Context {
    pub(crate) api: Rc<Api>,
    pub(crate) keyspace: Rc<Keyspace>,
    /// The name of the keyspace, if this node has no replica of it, or the call has a `gate`. Then `keyspace` is the catalog.
    remote: Option<String>,
    /// The way to the source, if the keyspace has followed one at the beginning of the call.
    gate: Option<Rc<SourceGate>>,
    /// The host that the client has used, if it selects the keyspace and the call lists the members.
    pub(crate) keyspace_host: Option<String>,
    pub(crate) call: Call,
    client: Rc<Client>,
    pub(crate) options: CallOptions,
    /// The record for the audit log, if the call is administrative.
    audit: RefCell<Option<Box<AuditRecord>>>,
    /// Who makes the call, and where its time goes.
    pub(crate) record: CallRecord,
    /// The memory of the only request message.
    charge: RefCell<Charge>,
    /// When the call has begun, or has passed the rate limit. That wait says nothing about the health of the node.
    pub(crate) began: Cell<Instant>,
    /// When a request has first failed in a way that allows a repeat.
    failed_at: Cell<Option<Instant>>,
    pub(crate) admitted: RefCell<Admitted>,
    /// An upper bound for the staleness of the response.
    staleness: Cell<Option<Duration>>,
    is_finished: Cell<bool>,
    /// What the forwarding node has added. Empty for the call of a local client.
    pub(crate) attempt: Attempt,
    /// Whether a call that waits in a queue would find its entry again at another node, and whether it has gone there.
    pub(crate) is_resumable: Cell<bool>,
    is_handed_over: Cell<bool>,
}

/// A call that has begun, and has not read its request yet.
pub struct PendingCall {
    context: Rc<Context>,
    /// The name of the keyspace, if it is not open yet. Or why the head of the call is invalid.
    to_open: Result<Option<String>, Failure>,
}

/// The end of a successful call.
pub struct Reply {
    /// The only response, with its prefix. `None` after a stream.
    pub message: Option<Bytes>,
    /// An upper bound for the staleness of a stale read.
    pub staleness: Option<Duration>,
}

/// The keyspace in which a call runs, if its client has selected this one.
fn keyspace_for(call: Call, selected: Cow<'_, str>) -> Result<Cow<'_, str>, Failure> {
    if call.describes_clients() && selected == DEFAULT_KEYSPACE {
        Ok(Cow::Borrowed(SYSTEM_KEYSPACE))
    } else if !call.concerns_cluster() {
        Ok(selected)
    } else if ![DEFAULT_KEYSPACE, SYSTEM_KEYSPACE].contains(&&*selected) {
        Err(Error::ConcernsCluster.into())
    } else if call.is_for_catalog() {
        Ok(Cow::Borrowed(SYSTEM_KEYSPACE))
    } else {
        Ok(selected)
    }
}

/// Begins the stream of responses: [`Responder::open`].
pub(crate) type OpenStream<'a> = &'a dyn Fn() -> Rc<dyn ResponseStream>;

impl Api {
    /// Begins a call. This step is not asynchronous, so that the head can borrow from the buffers of a connection.
    pub fn begin(self: &Rc<Self>, client: &Rc<Client>, head: CallHead<'_>) -> PendingCall {
        self.begin_attempt(client, head, Attempt::default())
    }

    pub(crate) fn begin_attempt(
        self: &Rc<Self>,
        client: &Rc<Client>,
        head: CallHead<'_>,
        attempt: Attempt,
    ) -> PendingCall {
        let CallHead { call, host, keyspace, client_version, options } = head;
        self.metrics.started(call);
        self.metrics.count_client(&mut self.client_counters.borrow_mut(), call, client_version);
        let domain =
            if client.is_forwarded { None } else { self.config.keyspace_domain.as_deref() };
        let selected = client.selector.select(domain, host, keyspace);
        let by_address = if client.is_forwarded {
            host.is_some()
        } else {
            selected.as_ref().is_ok_and(|one| one.by_address)
        };
        let host = || String::from_utf8_lossy(host.unwrap_or_default()).into_owned();
        let (mut options, name) = match (selected, options) {
            // Its reads would silently return the present.
            (_, Ok(options)) if call == Call::Txn && options.time_ms.is_some() => {
                let text =
                    "quorate-time: a transaction needs revisions: ask for one with RevisionAt";
                (options, Err(Failure::new(Code::InvalidArgument, text)))
            }
            (Ok(selected), Ok(options)) => (options, keyspace_for(call, selected.name)),
            (Err(failure), _) | (_, Err(failure)) => (CallOptions::default(), Err(failure)),
        };
        if !call.may_be_stale() {
            options.staleness_max = None;
        }
        if !call.may_have_time() {
            options.time_ms = None;
        }
        let open = name.as_ref().ok().and_then(|name| self.keyspaces.get(name));
        let to_open = name.map(|name| open.is_none().then(|| name.into_owned()));
        let began = Instant::now();
        let context = Rc::new(Context {
            api: Rc::clone(self),
            // After an error the call only reports it, so it never uses this keyspace.
            keyspace: open.unwrap_or_else(|| Rc::clone(self.keyspaces.catalog())),
            remote: None,
            gate: None,
            keyspace_host: (call == Call::MemberList && by_address).then(host),
            call,
            client: Rc::clone(client),
            options,
            audit: RefCell::default(),
            admitted: RefCell::default(),
            charge: RefCell::new(client.account.charge(0)),
            record: CallRecord::new(call, began),
            began: Cell::new(began),
            failed_at: Cell::new(None),
            staleness: Cell::new(None),
            is_finished: Cell::new(false),
            attempt,
            is_resumable: Cell::new(false),
            is_handed_over: Cell::new(false),
        });
        PendingCall { context, to_open }
    }
}

impl PendingCall {
    /// Runs the call to its end. Dropping the future cancels it.
    ///
    /// # Errors
    /// The failure that the client must receive. Afterwards, [`Client::must_reconnect`] may be true.
    pub async fn run(
        mut self,
        mut requests: impl Requests,
        responder: &impl Responder,
    ) -> Result<Reply, Failure> {
        let outcome = match self.check().await {
            Err(failure) => Err(failure),
            Ok(()) if self.context.may_wait() => {
                Box::pin(self.context.run_waiting(requests, responder)).await
            }
            Ok(()) => self.context.run_unary(&mut requests).await.map(Some),
        };
        self.context.finish(outcome.as_ref().err());
        outcome.map(|message| Reply { message, staleness: self.context.staleness.get() })
    }

    /// Opens the keyspace if necessary, and checks whether this node may serve the call.
    async fn check(&mut self) -> Result<(), Failure> {
        let to_open = std::mem::replace(&mut self.to_open, Ok(None))?;
        let context = Rc::get_mut(&mut self.context).expect("no handler has started");
        let name = to_open.as_deref().unwrap_or_else(|| context.keyspace.node.keyspace_name());
        if to_open.is_some() || context.find_gate(name)?.is_some() {
            let name = to_open.unwrap_or_else(|| context.keyspace.node.keyspace_name().to_owned());
            Box::pin(context.locate(name)).await?;
        }
        context.count_call();
        context.check_restrictions().await
    }
}

impl Context {
    /// Finds out what serves the call: the source of its keyspace, the replica of this node, or another node.
    async fn locate(&mut self, name: String) -> Result<(), Failure> {
        let api = Rc::clone(&self.api);
        let system = api.keyspaces.catalog();
        if self.client.is_forwarded && self.find_gate(&name)?.is_some() {
            // The other node may know of a takeover that this one has not heard of.
            linearizable_view(system).await.map_err(|_| Error::NoReplica)?;
            api.gates.refresh(system)?;
        }
        let mut gate = self.find_gate(&name)?;
        let is_elsewhere =
            api.forwarder.is_elsewhere(&system.node, &name) && !self.client.is_forwarded;
        let mut opened = Err(Error::NoReplica.into());
        if gate.is_none() && !is_elsewhere {
            opened = Box::pin(api.keyspaces.open(&name)).await;
            // This may have brought the catalog up to date. No client must read a copy.
            api.gates.refresh(system)?;
            gate = self.find_gate(&name)?;
        }
        if let Some(gate) = gate {
            SourceCall::check(&self.options)?;
            crate::follow::credentials::check_token(self, &name)?;
            if let Some(id) = gate.observer.reused_name_of {
                self.client.age.check(id)?;
            }
            self.keyspace = Rc::clone(system);
            self.gate = Some(gate);
            opened = Err(Error::NoReplica.into());
        }
        match opened {
            // The catalog has the administrators of `default`, and some of these calls concern this very node.
            Err(_) if self.call.concerns_cluster() => {}
            Err(failure) if self.may_forward(&failure) => self.remote = Some(name),
            opened => self.keyspace = opened?,
        }
        Ok(())
    }

    /// The gate through which the call must go. A node itself reads the copy.
    fn find_gate(&self, name: &str) -> Result<Option<Rc<SourceGate>>, Error> {
        let gate = self.api.gates.get(self.api.keyspaces.catalog(), name)?;
        Ok(if gate.is_some() && !self.client.is_node && goes_to_source(self.call) {
            gate
        } else {
            None
        })
    }

    /// This call, for the source of its keyspace.
    pub(crate) fn at_source(&self) -> Option<SourceCall<'_>> {
        Some(SourceCall { context: self, gate: self.gate.as_deref()? })
    }

    /// Counts the call for its connection and its keyspace.
    fn count_call(&mut self) {
        if self.client.is_node {
            return;
        }
        let node = &self.keyspace.node;
        let name = self.remote.as_deref().unwrap_or_else(|| node.keyspace_name());
        let usage = self.client.tracker.find(name).or_else(|| {
            let id = match self.remote {
                Some(_) => node.view().keyspace_named(name).ok()??.id(),
                None => node.keyspace_id(),
            };
            Some(self.client.tracker.begin(id, name))
        });
        if let Some(usage) = usage {
            self.record.count_for(usage);
        }
    }

    /// Names what the call waits for next.
    pub(crate) fn enter(&self, phase: Phase) {
        self.record.phases.enter(phase);
    }

    async fn check_restrictions(&self) -> Result<(), Failure> {
        if self.keyspace.reuses_name && !self.client().is_node {
            self.client().age.check(self.keyspace.node.keyspace_id())?;
        }
        let raft_status = self.keyspace.raft_status();
        let is_learner = raft_status.is_learner && self.keyspace.is_reserved();
        if is_learner && !self.call.is_for_learners() && !self.client().is_node {
            return Err(Error::NotSupportedForLearner.into());
        }
        if raft_status.leader.is_some() || self.remote.is_some() {
            return Ok(());
        }
        if self.client.is_forwarded
            && let Some(refusal) = routing::refusal(false, self.attempt.insists)
        {
            return Err(Failure::of_refusal(refusal));
        }
        let can_leave = state_request_of(self.call).is_some() || self.call == Call::Watch;
        if can_leave && self.should_try_others() {
            return Ok(());
        }
        Box::pin(self.require_leader()).await
    }

    /// Fails if the client requires a leader, and the replica gets none soon.
    pub(crate) async fn require_leader(&self) -> Result<(), Failure> {
        if self.options.require_leader && !self.keyspace.has_leader() {
            self.enter(Phase::Election);
            self.keyspace.wait_for_leader().await?;
            self.record.phases.mark(Instant::now());
        }
        Ok(())
    }

    /// Whether the call may last for ever. Another node forwards each renewal of a lease as a call of its own.
    pub(crate) fn may_wait(&self) -> bool {
        self.call.may_wait() && !(self.call == Call::LeaseKeepAlive && self.client.is_forwarded)
    }

    /// Runs a call with one request and one response.
    async fn run_unary(self: &Rc<Self>, requests: &mut impl Requests) -> Result<Bytes, Failure> {
        // Without the pin, the future of each call would have space for two of these.
        let mut call = pin!(async { dispatch(self, self.admit_request(requests).await?).await });
        let mut has_waited = false;
        let running = std::future::poll_fn(|task| {
            if std::mem::replace(&mut has_waited, true) {
                self.record.phases.mark(Instant::now());
            }
            let _blame = self.remote.is_none().then(|| self.keyspace.node.blame());
            call.as_mut().poll(task)
        });
        match self.options.timeout {
            None => running.await,
            Some(timeout) => tokio::time::timeout(timeout, running)
                .await
                .unwrap_or_else(|_| Err(Failure::deadline_exceeded())),
        }
    }

    /// Runs a stream, or a call that may wait for other clients, until it ends or its connection is interrupted.
    async fn run_waiting(
        self: &Rc<Self>,
        mut requests: impl Requests,
        responder: &impl Responder,
    ) -> Result<Option<Bytes>, Failure> {
        Box::pin(self.open_stream()).await?;
        let out = OnceCell::new();
        let open = || Rc::clone(out.get_or_init(|| responder.open()));
        let mut stop = pin!(responder.interrupted());
        if self.call == Call::Watch {
            return Err(dispatch_watch(self, Box::new(requests), &open, stop).await);
        }
        // Without the boxes, each idle watch would need as much memory as the other kinds of calls.
        let running = async {
            match self.call.kind() {
                Kind::Unary => return Box::pin(self.run_unary(&mut requests)).await.map(Some),
                Kind::ServerStream => {
                    let message = Box::pin(self.admit_request(&mut requests)).await?;
                    dispatch_server_stream(self, message, &open).await?;
                }
                Kind::BothStream => dispatch_both_stream(self, Box::new(requests), &open).await?,
            }
            Ok(None)
        };
        tokio::select! {
            biased;
            outcome = running => outcome,
            () = &mut stop => Err(self.stopped()),
        }
    }

    /// The failure of a call that has not ended when this node stops. The node that has forwarded it may continue it elsewhere.
    pub(crate) fn stopped(&self) -> Failure {
        if self.client.is_forwarded && (self.call.is_repeatable() || self.is_resumable.get()) {
            self.is_handed_over.set(true);
            return Failure::of_refusal(Refusal::Absent);
        }
        Failure::from(Error::Stopped).after_other_steps()
    }

    /// Whether another node continues this call, which must therefore keep its entry in a queue.
    pub(crate) fn is_handed_over(&self) -> bool {
        self.is_handed_over.get()
    }

    /// Whether the replica with which the call has begun still serves it.
    pub(crate) fn has_replica(&self) -> bool {
        self.remote.is_none() && self.keyspace.node.ended().is_none()
    }

    /// Whether the replica of this node has no leader, and that of another node may have one.
    pub(crate) fn should_try_others(&self) -> bool {
        let node = &self.keyspace.node;
        if self.keyspace.has_leader() || node.status().is_learner || self.client.is_forwarded {
            return false;
        }
        if self.keyspace.is_catalog() || self.call.concerns_cluster() {
            return false;
        }
        let all = self.api.forwarder.candidates(&node.catalog(), node.keyspace_name(), false);
        all.is_ok_and(|all| all.iter().any(|&other| other != node.member_id()))
    }

    /// Returns true after a pause, if a request that has failed like this should be sent again.
    pub(crate) async fn pause_before_repeat(&self, failure: &Failure) -> bool {
        let error = Error::LeaderChanged;
        if !failure.is(error.clone()) {
            return false;
        }
        // A stream or a lock may have failed long before this request.
        let failed_at = match self.failed_at.get() {
            Some(first) if !self.may_wait() => first,
            _ => Instant::now(),
        };
        self.failed_at.set(Some(failed_at));
        let Some(pause) =
            routing::repeat_after(&error, failed_at.elapsed(), self.api.config.election_timeout)
        else {
            return false;
        };
        self.enter(Phase::Election);
        Box::pin(tokio::time::sleep(pause)).await;
        true
    }

    /// Whether another node should serve a call that has failed like this.
    pub(crate) fn may_forward(&self, failure: &Failure) -> bool {
        failure.is_no_replica() && !self.client.is_forwarded
    }

    /// This call, for another node that serves its keyspace.
    pub(crate) fn outgoing(&self) -> Outgoing<'_> {
        let name = self.remote.as_deref().unwrap_or_else(|| self.keyspace.node.keyspace_name());
        let left = |timeout: Duration| timeout.saturating_sub(self.began.get().elapsed());
        let options =
            CallOptions { timeout: self.options.timeout.map(left), ..self.options.clone() };
        let host = self.keyspace_host.as_deref();
        Outgoing {
            host,
            options,
            ..Outgoing::new(self.client(), Target::Keyspace(name), self.call)
        }
    }

    /// Lets another node answer a request, and returns the encoded response.
    pub(crate) async fn forward(
        &self,
        outgoing: &Outgoing<'_>,
        message: Bytes,
    ) -> Result<Bytes, Failure> {
        if let Some(call) = self.at_source()
            && let Some(response) = Box::pin(call.exchange(&message)).await?
        {
            return Ok(response);
        }
        let mut route = Route::new(&self.api, outgoing);
        if self.has_replica() && self.should_try_others() {
            route.refused(route.own_id(), Refusal::NoLeader, false);
        }
        self.enter(Phase::OtherNode);
        let (response, staleness) = route.exchange(message).await?;
        let response = match self.call {
            Call::Status => maintenance::with_own_id(self, &response)?,
            _ => response,
        };
        self.staleness.set(staleness);
        self.count_sent(response.len());
        Ok(response)
    }

    async fn forward_unary(&self, message: Bytes) -> Result<Bytes, Failure> {
        self.forward(&self.outgoing(), message).await
    }

    async fn forward_stream(&self, message: Bytes, open: OpenStream<'_>) -> Result<(), Failure> {
        if let Some(call) = self.at_source()
            && Box::pin(call.stream(&message, open)).await?
        {
            return Ok(());
        }
        let outgoing = self.outgoing();
        let count = |bytes| self.count_sent(bytes);
        self.staleness.set(Route::new(&self.api, &outgoing).stream(message, open, &count).await?);
        Ok(())
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Verifies the credentials of the call. Streams call this for each request, because their token may expire.
    pub(crate) async fn caller(&self) -> Result<Caller, Failure> {
        let caller = self.client.identify(&self.keyspace, self.options.token.as_deref()).await?;
        if let Caller::User(identity) = &caller {
            self.audit_user(&identity.name);
            if let Some(usage) = self.record.usage()
                && !self.is_remote()
            {
                // A certificate can name a user that the keyspace does not have.
                let is_known = || {
                    let view = self.keyspace.node.view();
                    self.keyspace.permissions.borrow_mut().knows(&view, &caller) == Ok(true)
                };
                usage.set_user(&identity.name, is_known);
            }
        }
        Ok(caller)
    }

    /// Returns a view for a read. The client's limit for the staleness has priority over the consistency of the request.
    pub(crate) async fn view(&self, is_linearizable: bool) -> Result<View, Failure> {
        let keyspace = &self.keyspace;
        self.enter(Phase::ReadIndex);
        match self.options.staleness_max {
            Some(limit) => self.staleness.set(Some(wait_for_staleness(keyspace, limit).await?)),
            None if is_linearizable => return linearizable_view(keyspace).await,
            None => {}
        }
        assert!(
            self.staleness.get() <= self.options.staleness_max,
            "the client accepts this staleness"
        );
        Ok(keyspace.node.view())
    }

    /// Records the user of an administrative call, whose credentials were valid.
    pub(crate) fn audit_user(&self, name: &str) {
        if let Some(record) = &mut *self.audit.borrow_mut() {
            record.user = Some(name.to_owned());
        }
    }

    /// Checks the permissions of the caller against the state of this node.
    pub(crate) async fn require(&self, need: Need<'_>) -> Result<(), Failure> {
        let caller = self.caller().await?;
        let keyspace = &self.keyspace;
        Ok(keyspace.permissions.borrow_mut().check(&keyspace.node.view(), &caller, need)?)
    }

    /// Marks the call as administrative if `arguments` returns any. This must precede the check of its credentials.
    pub(crate) fn audit(&self, arguments: impl FnOnce() -> Option<serde_json::Value>) {
        if self.api.config.audit.is_some()
            && let Some(arguments) = arguments()
        {
            let method = self.call.names().1;
            let peer = self.peer();
            let keyspace = self.keyspace.node.keyspace_name().to_owned();
            let record =
                AuditRecord { keyspace, method, arguments, peer, ..AuditRecord::default() };
            *self.audit.borrow_mut() = Some(Box::new(record));
        }
    }

    /// Waits until there is memory for a read that `meter` has refused.
    pub(crate) async fn wait_for_memory(&self, meter: Meter) -> Result<Meter, Failure> {
        self.enter(Phase::Memory);
        meter.wait(&self.client().account, self.api.config.memory_wait_max).await
    }

    fn peer(&self) -> String {
        self.client().peer.to_string()
    }

    /// Counts the end of the call. Logs it if it was slow or failed with an internal error.
    fn finish(&self, failed: Option<&Failure>) {
        self.is_finished.set(true);
        let now = Instant::now();
        let took = now.saturating_duration_since(self.began.get());
        if failed.is_none() {
            self.record.count_written();
        }
        // In contrast to the log, this list includes the wait for a rate limit or another node.
        let is_slow = self.record.phases.elapsed(now) > self.api.config.slow_request;
        if is_slow && !self.may_wait() && !self.call.is_extension() {
            self.record.note_slow(&self.api.attribution, &self.client.account, now, failed);
        }
        self.api.metrics.handled(self.call, failed, took);
        let is_of_local_client = !self.client.is_forwarded && !self.client.is_node;
        if is_of_local_client && !self.call.may_wait() && !self.call.is_extension() {
            // A client with a short timeout disconnects before the call fails.
            let is_late = took > self.api.config.slow_request;
            let is_error =
                |one: &Failure| one.is_of_server() || (one.code == Code::Canceled && is_late);
            self.api.monitor.calls.count(took, failed.is_some_and(is_error));
        }
        if let (Some(record), Some(log)) = (self.audit.take(), &self.api.config.audit) {
            let code = code_name(failed.map(|failure| failure.code));
            let error = failed.map(|failure| failure.message.to_string());
            log.record(AuditRecord { code, error, ..*record });
        }
        if failed.is_some_and(|failure| failure.is(Error::ConnectionOutdated)) {
            self.client.age.end();
        }
        if let Some(failure) = failed
            && matches!(failure.code, Code::Internal | Code::DataLoss)
        {
            // The message may repeat what the client has sent.
            let error: String = failure.message.chars().take(1000).collect();
            let path = self.call.path();
            let peer = self.peer();
            tracing::warn!(path, %peer, code = ?failure.code, error, "call failed");
        }
        // Only the node with the replica knows whether a call has waited for a rate limit.
        let may_wait = self.may_wait() || self.remote.is_some();
        if took > self.api.config.slow_request && !may_wait {
            self.report_slow(took, failed);
        }
    }

    /// Counts and logs a slow call.
    fn report_slow(&self, took: Duration, failed: Option<&Failure>) {
        self.api.metrics.slow_requests.inc();
        tracing::warn!(
            path = self.call.path(),
            peer = %self.peer(),
            took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
            limit_ms = u64::try_from(self.api.config.slow_request.as_millis()).unwrap_or(u64::MAX),
            code = code_name(failed.map(|failure| failure.code)),
            "slow request"
        );
    }

    /// Encodes a response message, and counts it as sent.
    pub(crate) fn encode(&self, message: &impl Message) -> Result<Bytes, Failure> {
        let bytes = encode(message)?;
        self.count_response(bytes.len());
        Ok(bytes)
    }

    fn count_response(&self, bytes: usize) {
        self.count_sent(bytes);
        self.charge_rate(|| Cost::of_bytes(bytes));
    }

    /// Counts a response for the metrics and for its client.
    pub(crate) fn count_sent(&self, bytes: usize) {
        self.api.metrics.sent(self.call, bytes);
        self.record.sent(bytes);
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
        messages: &mut dyn RequestStream,
    ) -> Result<Option<Q>, Failure> {
        let request: Option<Q> = messages.next_request().await?.map(decode).transpose()?;
        if let Some(request) = &request {
            self.api.metrics.received(self.call, request.encoded_len());
            self.record.received_on_stream();
        }
        Ok(request)
    }

    /// Runs the handler of a streaming call until it returns, its keyspace ends, or the leader that the client requires
    /// has been missing for too long. If the client disconnects, the future is dropped.
    async fn stream<F>(
        self: &Rc<Self>,
        open: OpenStream<'_>,
        handler: impl FnOnce(Rc<Self>, Rc<dyn ResponseStream>) -> F,
    ) -> Result<(), Failure>
    where
        F: Future<Output = Result<(), Failure>>,
    {
        // Without the box, each idle watch would need as much memory as the largest handler.
        let running = Box::pin(handler(Rc::clone(self), open()));
        tokio::select! {
            biased;
            outcome = running => outcome,
            failure = self.keyspace.interrupted(self.options.require_leader) => Err(failure),
        }
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        if !self.is_finished.get() {
            self.finish(Some(&Failure::new(Code::Canceled, "the client has disconnected")));
        }
    }
}
