//! The context of a running call: its state, and the operations that its handler can use.
//!
//! All calls go through the same steps, in the order of etcd: select the keyspace, check the restrictions for learners
//! and for clients that require a leader, and read the message. At the end of a call, its duration and status are
//! counted. Slow calls and internal errors are logged, and administrative calls are recorded in the audit log.
//!
//! INVARIANT: This module imports no handler. `dispatch` connects the two.

mod members;
mod permit;
mod tenants;

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use catalog::{Catalog as _, DEFAULT_KEYSPACE, SYSTEM_KEYSPACE};
use keyspace::{Caller, Code, Error, Need};
use mvcc::View;
use node::Cost;
use node::routing::{self, Refusal};
use prost::Message;

pub(crate) use self::permit::Permission;
use self::permit::Permit;
use crate::admission::Admitted;
use crate::api::Api;
use crate::attribution::CallRecord;
use crate::attribution::phases::Phase;
use crate::audit::AuditRecord;
use crate::budget::{Charge, Meter};
use crate::call::{Call, CallHead, CallOptions, Kind, Method};
use crate::client::Client;
use crate::failure::{Failure, code_name};
use crate::follow::calls::{SourceCall, goes_to_source};
use crate::follow::gates::SourceGate;
use crate::forward::{Attempt, Outgoing, Route, Target};
use crate::keyspace::Keyspace;
use crate::message::{decode, decode_response, encode};
use crate::monitor::cause::Cause;
use crate::protocol::{OpenStream, RequestStream};
use crate::read_index::{linearizable_view, wait_for_staleness};

/// A running call.
pub struct Context {
    /// The state of this frontend thread.
    pub api: Rc<Api>,
    /// The keyspace in which the call runs.
    pub keyspace: Rc<Keyspace>,
    /// The name of the keyspace, if this node has no replica of it, or the call has a `gate`. Then `keyspace` is the catalog.
    remote: Option<String>,
    /// The gate that forwards the call to a source, if the keyspace was following a source when the call began.
    gate: Option<Rc<SourceGate>>,
    /// The host that the client has used, if it selects the keyspace and the call lists the members.
    pub(crate) keyspace_host: Option<String>,
    /// The method.
    pub call: Call,
    client: Rc<Client>,
    /// The credentials and options that the client has sent.
    pub options: CallOptions,
    /// The record for the audit log, if the call is administrative.
    audit: RefCell<Option<Box<AuditRecord>>>,
    /// The permissions that a long call uses.
    permit: RefCell<Option<Box<Permit>>>,
    /// Whether the call has joined the queue of a lock or an election. A later step may then fail without an effect, but the call has had one.
    pub(crate) is_enqueued: Cell<bool>,
    /// The requester of the call, and the time that the call has spent in each phase.
    pub(crate) record: CallRecord,
    /// The memory of the only request message.
    charge: RefCell<Charge>,
    /// When the call began, or when it passed the rate limit. The wait for the rate limit is excluded from the duration of the call,
    /// because it says nothing about the health of the node.
    pub(crate) began: Cell<Instant>,
    /// When a request of this call first failed with a retryable error.
    failed_at: Cell<Option<Instant>>,
    pub(crate) admitted: RefCell<Admitted>,
    /// An upper bound for the staleness of the response.
    pub(crate) staleness: Cell<Option<Duration>>,
    is_finished: Cell<bool>,
    /// What the forwarding node has added. Empty for the call of a local client.
    pub(crate) attempt: Attempt,
    /// `is_resumable`: whether another node could continue this call. A call that waits for a lock or an election must be able to find its
    /// key there. `is_handed_over`: whether the call has been left to another node.
    pub is_resumable: Cell<bool>,
    pub(crate) is_handed_over: Cell<bool>,
}

/// Returns the keyspace in which a call runs, given the keyspace that its client has selected. Administrative calls may run in the catalog
/// instead. Fails if a tenant makes a call that concerns the whole cluster.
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

/// The name of the keyspace that must be opened for a call, or `None` if it is already open. An error if the head of the call is invalid.
pub(crate) type ToOpen = Result<Option<String>, Failure>;

impl Context {
    /// Selects the keyspace of a call. The caller must [prepare](Self::prepare) the result before anything else uses it.
    pub(crate) fn begin(
        api: &Rc<Api>,
        client: &Rc<Client>,
        head: CallHead<'_>,
        attempt: Attempt,
    ) -> (Rc<Self>, ToOpen) {
        let CallHead { call, host, keyspace, client_version, options } = head;
        api.metrics.started(call);
        api.metrics.count_client(&mut api.client_counters.borrow_mut(), call, client_version);
        let domain = if client.is_forwarded { None } else { api.config.keyspace_domain.as_deref() };
        let selected = client.selector.select(domain, host, keyspace);
        let by_address = if client.is_forwarded {
            host.is_some()
        } else {
            selected.as_ref().is_ok_and(|one| one.by_address)
        };
        let host = || String::from_utf8_lossy(host.unwrap_or_default()).into_owned();
        let (mut options, name) = match (selected, options) {
            // A transaction does not support `quorate-time`. Without this error, its reads would silently return current data.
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
        let open = name.as_ref().ok().and_then(|name| api.keyspaces.get(name));
        let to_open = name.map(|name| open.is_none().then(|| name.into_owned()));
        let span = api.tracer.as_ref().and_then(|tracer| {
            tracer.begin(&mut options.trace_parent, !client.is_forwarded && !client.is_node)
        });
        let began = Instant::now();
        let context = Rc::new(Context {
            api: Rc::clone(api),
            // The catalog is a placeholder: either `prepare` opens the real keyspace, or the call only reports its error.
            keyspace: open.unwrap_or_else(|| Rc::clone(api.keyspaces.catalog())),
            remote: None,
            gate: None,
            keyspace_host: (call == Call::MemberList && by_address).then(host),
            call,
            client: Rc::clone(client),
            options,
            audit: RefCell::default(),
            permit: RefCell::default(),
            is_enqueued: Cell::new(false),
            admitted: RefCell::default(),
            charge: RefCell::new(client.account.charge(0)),
            record: CallRecord::new(call, began, span),
            began: Cell::new(began),
            failed_at: Cell::new(None),
            staleness: Cell::new(None),
            is_finished: Cell::new(false),
            attempt,
            is_resumable: Cell::new(false),
            is_handed_over: Cell::new(false),
        });
        (context, to_open)
    }

    /// Opens the keyspace if necessary, and checks whether this node may serve the call.
    pub(crate) async fn prepare(&mut self, to_open: Option<String>) -> Result<(), Failure> {
        let name = to_open.as_deref().unwrap_or_else(|| self.keyspace.node.keyspace_name());
        if to_open.is_some() || self.find_gate(name)?.is_some() {
            let name = to_open.unwrap_or_else(|| self.keyspace.node.keyspace_name().to_owned());
            Box::pin(self.locate(name)).await?;
        }
        self.count_call();
        self.check_restrictions().await
    }

    /// Decides what serves the call, and records that in the context. The first case that applies wins:
    ///
    /// 1. The keyspace follows a source. The call goes through its gate, because the local copy may lag behind.
    /// 2. This node has a replica. The call runs in it.
    /// 3. Another node has a replica. The call is forwarded, unless it has been forwarded already, or concerns the whole cluster.
    async fn locate(&mut self, name: String) -> Result<(), Failure> {
        let api = Rc::clone(&self.api);
        let system = api.keyspaces.catalog();
        if self.client.is_forwarded && self.find_gate(&name)?.is_some() {
            // The forwarding node may already know of a cutover that this node has not applied yet. So catch up with the catalog first.
            linearizable_view(system).await.map_err(|_| Error::NoReplica)?;
            api.gates.refresh(system)?;
        }
        let mut gate = self.find_gate(&name)?;
        let is_elsewhere =
            api.forwarder.is_elsewhere(&system.node, &name) && !self.client.is_forwarded;
        let mut opened = Err(Error::NoReplica.into());
        if gate.is_none() && !is_elsewhere {
            opened = Box::pin(api.keyspaces.open(&name)).await;
            // Opening may have updated the catalog, so look for a gate again. Clients must not read a keyspace that still follows a source.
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
            // Run the call in the catalog instead of forwarding it. The catalog can authenticate the administrators of `default`, and some
            // of these calls concern this particular node.
            Err(_) if self.call.concerns_cluster() => {}
            Err(failure) if self.may_forward(&failure) => self.remote = Some(name),
            Err(failure) if failure.code == Code::Unavailable => {
                // The tenant has had no service, so the failure counts for its keyspace.
                self.remote = Some(name);
                self.count_call();
                return Err(failure);
            }
            opened => self.keyspace = opened?,
        }
        Ok(())
    }

    /// Returns the gate through which the call must go to a source, if any. A node's own calls read the local copy instead.
    fn find_gate(&self, name: &str) -> Result<Option<Rc<SourceGate>>, Error> {
        let gate = self.api.gates.get(self.api.keyspaces.catalog(), name)?;
        Ok(if gate.is_some() && !self.client.is_node && goes_to_source(self.call) {
            gate
        } else {
            None
        })
    }

    /// Returns a handle that makes this call at the source, if the keyspace follows one.
    pub(crate) fn at_source(&self) -> Option<SourceCall<'_>> {
        Some(SourceCall { context: self, gate: self.gate.as_deref()? })
    }

    /// The name of the keyspace that the call is for, even if another node serves it.
    pub(crate) fn keyspace_name(&self) -> &str {
        self.remote.as_deref().unwrap_or_else(|| self.keyspace.node.keyspace_name())
    }

    /// Whether a client would get an empty store: it uses `default`, or creates a keyspace whose name the restore may need.
    fn needs_restored_cluster(&self) -> bool {
        if matches!(self.call, Call::KeyspaceCreate | Call::Follow) {
            return true;
        }
        let is_for_administrator = matches!(
            self.call,
            Call::Authenticate | Call::AuthStatus | Call::Status | Call::MemberList | Call::Alarm
        );
        self.keyspace_name() == DEFAULT_KEYSPACE
            && !self.client.is_node
            && goes_to_source(self.call)
            && !is_for_administrator
    }

    /// Counts the call for its connection and its keyspace.
    fn count_call(&mut self) {
        if self.client.is_node {
            return;
        }
        let node = &self.keyspace.node;
        let name = self.keyspace_name();
        let usage = self.client.tracker.find(name).or_else(|| {
            let id = match self.remote {
                Some(_) => node.view().keyspace_named(name).ok()??.id(),
                None => node.keyspace_id(),
            };
            let usage = self.client.tracker.begin(id, name);
            usage.of_keyspace.get_or_init(|| self.api.monitor.keyspaces.counters(id, name));
            Some(usage)
        });
        if let Some(usage) = usage {
            self.record.count_for(usage);
        }
    }

    /// Sets the phase to which the next wait of the call is attributed.
    pub(crate) fn enter(&self, phase: Phase) {
        self.record.phases.enter(phase);
    }

    async fn check_restrictions(&self) -> Result<(), Failure> {
        if self.keyspace.reuses_name && !self.client().is_node {
            self.client().age.check(self.keyspace.node.keyspace_id())?;
        }
        if self.keyspace.node.awaits_restore() && self.needs_restored_cluster() {
            return Err(Failure::new(
                Code::Unavailable,
                format!("quorate: {}", crate::AWAITS_RESTORE),
            ));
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
        let can_leave = matches!(self.call.method(), Method::State(_)) || self.call == Call::Watch;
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

    /// Returns the failure for a call that is still running when this node stops. If the call was forwarded and can be retried or resumed,
    /// the failure tells the forwarding node to continue it elsewhere.
    pub(crate) fn stopped(&self) -> Failure {
        if self.client.is_forwarded && (self.call.is_retryable() || self.is_resumable.get()) {
            self.is_handed_over.set(true);
            return Failure::of_refusal(Refusal::Absent);
        }
        Failure::from(Error::Stopped).after_other_steps()
    }

    /// Whether another node continues this call. The call must then leave its key in the queue of its lock or election.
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

    /// Decides whether to retry a request after `failure`. If so, sleeps for the backoff and returns true. Only a change of the leader is
    /// retried, and only for a limited time.
    pub(crate) async fn pause_before_retry(&self, failure: &Failure) -> bool {
        let error = Error::LeaderChanged;
        if !failure.is(error.clone()) {
            return false;
        }
        // A stream or a lock call can run for a long time, so an earlier failure does not count against the time limit of this request.
        let failed_at = match self.failed_at.get() {
            Some(first) if !self.may_wait() => first,
            _ => Instant::now(),
        };
        self.failed_at.set(Some(failed_at));
        let Some(pause) =
            routing::retry_after(&error, failed_at.elapsed(), self.api.config.election_timeout)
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

    /// Describes this call for forwarding to another node that serves its keyspace.
    pub(crate) fn outgoing(&self) -> Outgoing<'_> {
        let name = self.keyspace_name();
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

    /// Forwards a request to the source of the keyspace or to another node, and returns the encoded response.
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
            Call::Status => self.with_own_id(&response)?,
            _ => response,
        };
        self.staleness.set(staleness);
        self.count_sent(response.len());
        Ok(response)
    }

    /// Puts this node's member id and learner flag into another node's response to `Status`, because operators use this call to identify an
    /// endpoint.
    fn with_own_id(&self, response: &Bytes) -> Result<Bytes, Failure> {
        let mut status: proto::etcdserverpb::StatusResponse = decode_response(response)?;
        let own = self.keyspace.raft_status();
        status.header.get_or_insert_default().member_id = own.member_id;
        status.is_learner = own.is_learner;
        encode(&status)
    }

    pub(crate) async fn forward_unary(&self, message: Bytes) -> Result<Bytes, Failure> {
        self.forward(&self.outgoing(), message).await
    }

    pub(crate) async fn forward_stream(
        &self,
        message: Bytes,
        open: OpenStream<'_>,
    ) -> Result<(), Failure> {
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

    /// The connection of the client.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Verifies the credentials of the call. Streams call this for each request, because their token may expire.
    pub async fn caller(&self) -> Result<Caller, Failure> {
        if let Some(caller) = self.running_caller()? {
            return Ok(caller);
        }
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

    /// Checks the permissions of the caller against the state of this node. A long call that requires the role `root` ends when its caller
    /// loses it.
    pub async fn require(&self, need: Need<'_>) -> Result<(), Failure> {
        let caller = self.caller().await?;
        let keyspace = &self.keyspace;
        keyspace.permissions.borrow_mut().check(&keyspace.node.view(), &caller, need)?;
        if matches!(need, Need::Root) && self.has_permit() {
            Box::pin(self.hold(Permission::Root)).await?;
        }
        Ok(())
    }

    /// Marks the call as administrative if `arguments` returns any. This must precede the check of its credentials.
    pub fn audit(&self, arguments: impl FnOnce() -> Option<serde_json::Value>) {
        if (self.api.config.audit.is_some() || self.is_event())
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

    /// Whether this call becomes an event of the cluster, if it is administrative and succeeds. The calls of a tenant do not, so that it
    /// cannot displace the events of the operators.
    fn is_event(&self) -> bool {
        self.call.is_event()
            && self.keyspace.is_reserved()
            && !self.is_remote()
            && !self.client.is_node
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
    pub(crate) fn finish(&self, failed: Option<&Failure>) {
        self.is_finished.set(true);
        let now = Instant::now();
        let took = now.saturating_duration_since(self.began.get());
        if failed.is_none() {
            self.record.count_written();
        }
        // A client that delays its own request must not make the service look slow, or failing.
        let elapsed = self.record.phases.elapsed(now);
        let of_client = self.record.phases.of_client(elapsed);
        let served = took.min(elapsed.saturating_sub(of_client));
        let is_slow = || served > self.api.config.slow_request && !self.call.may_wait();
        let cause = failed.map(|failure| Cause::of(failure, is_slow()));
        if let Some(tracer) = &self.api.tracer {
            self.record.end_span(tracer, &self.client.account, now, failed.zip(cause));
        }
        // Unlike the log of slow requests, the list of slow calls includes the time spent waiting for a rate limit or another node.
        if elapsed > self.api.config.slow_request && !self.may_wait() && !self.call.is_extension() {
            self.record.note_slow(&self.api.attribution, &self.client.account, now, failed);
        }
        self.api.metrics.handled(self.call, failed, took);
        self.count_end(cause, served, elapsed.saturating_sub(of_client));
        if let Some(record) = self.audit.take() {
            self.record_administration(*record, failed);
        }
        if failed.is_some_and(|failure| failure.is(Error::ConnectionOutdated)) {
            self.client.age.end();
        }
        if let Some(failure) = failed
            && matches!(failure.code, Code::Internal | Code::DataLoss)
        {
            // Truncate the message, because it may quote what the client has sent.
            let error: String = failure.message.chars().take(1000).collect();
            let path = self.call.path();
            let peer = self.peer();
            let keyspace = self.keyspace_name();
            tracing::warn!(keyspace, path, %peer, code = ?failure.code, error, "call failed");
        }
        // A forwarded call is not logged here: only the serving node knows whether it was slow because of a rate limit.
        let may_wait = self.may_wait() || self.remote.is_some();
        if took > self.api.config.slow_request && !may_wait {
            self.report_slow(took, failed);
        }
    }

    /// `elapsed` is the time for which the client has waited. `took` excludes the wait for a rate limit.
    fn count_end(&self, cause: Option<Cause>, took: Duration, elapsed: Duration) {
        let Api { metrics, monitor, .. } = &*self.api;
        if let Some(cause) = cause
            && self.call.kind() == Kind::Unary
        {
            metrics.failed(cause);
        }
        if self.client.is_forwarded || self.client.is_node || self.call.is_extension() {
            return;
        }
        if !self.call.may_wait() {
            monitor.calls.count(took, cause);
        }
        if let Some(counters) = self.record.of_keyspace() {
            counters.count(self.call, elapsed, cause);
        }
    }

    /// Records the end of an administrative call in the audit log, and as an event.
    fn record_administration(&self, record: AuditRecord, failed: Option<&Failure>) {
        let record = record.ended(failed);
        if failed.is_none() && self.is_event() {
            self.api.monitor.changes.add(&record);
        }
        if let Some(log) = &self.api.config.audit {
            log.record(record);
        }
    }

    /// Counts and logs a slow call.
    fn report_slow(&self, took: Duration, failed: Option<&Failure>) {
        self.api.metrics.slow_requests.inc();
        tracing::warn!(
            keyspace = self.keyspace_name(),
            path = self.call.path(),
            peer = %self.peer(),
            took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
            limit_ms = u64::try_from(self.api.config.slow_request.as_millis()).unwrap_or(u64::MAX),
            code = code_name(failed.map(|failure| failure.code)),
            "slow request"
        );
    }

    /// Encodes a response message, and counts it as sent.
    pub fn encode(&self, message: &impl Message) -> Result<Bytes, Failure> {
        let bytes = encode(message)?;
        self.count_response(bytes.len());
        Ok(bytes)
    }

    pub(crate) fn count_response(&self, bytes: usize) {
        self.count_sent(bytes);
        self.charge_rate(|| Cost::of_bytes(bytes));
    }

    /// Counts a response for the metrics and for its client.
    pub fn count_sent(&self, bytes: usize) {
        self.api.metrics.sent(self.call, bytes);
        self.record.sent(bytes);
    }

    /// Whether another node serves this call.
    pub(crate) fn is_remote(&self) -> bool {
        self.remote.is_some()
    }

    /// Sets the charge for the part of the request's memory that no reservation covers.
    pub(crate) fn charge_request(&self, bytes: usize) {
        self.charge.borrow_mut().set(bytes);
    }

    /// Reads the next message of a stream.
    pub async fn next<Q: Message + Default>(
        &self,
        messages: &mut dyn RequestStream,
    ) -> Result<Option<Q>, Failure> {
        let message = messages.next_request().await?;
        self.call.refuse_unknown(message.as_deref().unwrap_or_default())?;
        let request: Option<Q> = message.map(decode).transpose()?;
        if let Some(request) = &request {
            self.api.metrics.received(self.call, request.encoded_len());
            self.record.received_on_stream();
        }
        Ok(request)
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        if !self.is_finished.get() {
            self.finish(Some(&Failure::new(Code::Canceled, "the client has disconnected")));
        }
    }
}
