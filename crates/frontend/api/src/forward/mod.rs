//! Forwards calls to other nodes, so that every node serves every keyspace.
//!
//! [`node::routing`] decides which node to ask, and this module carries that out. The other node serves the call like one of its
//! own clients, and checks the credentials. Each frontend thread has one connection to each node, for all its clients.
//!
//! | module | subject |
//! |---|---|
//! | `streams` | many calls on one connection, without blocking each other |
//! | `wire` | the head and the status of a call |
//! | `connection` | opens, checks and closes connections |
//! | `serve` | the side of the other node |
//! | `queries` | reads of data ranges, which use the same connections |
//!
//! A watch stream continues at another replica when its own fails (`service::watch`). The renewals on a stream of keep-alives are
//! forwarded one by one.

mod connection;
mod queries;
mod serve;
mod streams;
pub(crate) mod wire;

use std::cell::RefCell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use catalog::SYSTEM_KEYSPACE;
use keyspace::{Code, Error};
use node::Handle;
use node::routing::{self, Refusal, RouteStep, Search};
use placement::Placement;
use prost::Message;

pub(crate) use self::queries::Queries;
use self::streams::{Arrived, ForwardedStream, Kind};
pub(crate) use self::wire::{Attempt, ForwardedClient};
use self::wire::{Head, Status, micros};
use crate::api::Api;
use crate::attribution::connections::Usage;
use crate::budget::Account;
use crate::call::{Call, CallOptions};
use crate::client::Client;
use crate::failure::Failure;
use crate::keyspace::with_name;
use crate::message::decode;
use crate::protocol::OpenStream;

/// The maximum number of placements that a frontend thread keeps.
const PLACEMENTS_MAX: usize = 4096;

/// Where to send a call.
#[derive(Clone, Copy)]
pub enum Target<'a> {
    /// Any node that serves this keyspace.
    Keyspace(&'a str),
    /// The node with this id. The call runs in its catalog.
    Node(u64),
}

/// A call to forward.
pub struct Outgoing<'a> {
    /// The client for which the other node serves the call.
    pub(crate) client: &'a Client,
    pub(crate) target: Target<'a>,
    /// The method.
    pub(crate) call: Call,
    /// The host that the client has used, if it selects the keyspace.
    pub(crate) host: Option<&'a str>,
    /// The client's options. The timeout is the time that the call has left.
    pub(crate) options: CallOptions,
}

impl<'a> Outgoing<'a> {
    /// A call without options. It has all permissions if `client` is [this node](crate::Api::own_client).
    pub fn new(client: &'a Client, target: Target<'a>, call: Call) -> Self {
        Self { client, target, call, host: None, options: CallOptions::default() }
    }

    /// The keyspace in which the other node serves the call.
    fn keyspace(&self) -> &str {
        match self.target {
            Target::Keyspace(name) => name,
            Target::Node(_) => SYSTEM_KEYSPACE,
        }
    }

    fn head(&self, attempt: Attempt) -> Head {
        let CallOptions {
            token,
            timeout,
            require_leader,
            wants_version,
            staleness_max,
            time_ms,
            fencing_tokens,
            trace_parent,
        } = &self.options;
        Head {
            client: self.client.description(),
            path: Bytes::from_static(self.call.path().as_bytes()),
            keyspace: self.keyspace().to_owned(),
            host: self.host.map(str::to_owned),
            token: token.as_deref().map(<[u8]>::to_vec),
            timeout_us: timeout.map(micros),
            staleness_max_us: staleness_max.map(micros),
            time_ms: *time_ms,
            fencing_tokens: fencing_tokens.as_slice().to_vec(),
            trace_parent: trace_parent.map(|parent| parent.to_string().into()).unwrap_or_default(),
            require_leader: *require_leader,
            wants_version: *wants_version,
            wants_tenant: self.client.account.tenant().is_none(),
            attempt,
            queries: Vec::new(),
        }
    }
}

/// The connections and cached placements with which a frontend thread forwards calls.
#[derive(Default)]
pub(crate) struct Forwarder {
    connections: connection::Connections,
    /// The version of the catalog, and the placements of keyspaces that were read from that version.
    placements: RefCell<(u64, HashMap<String, Rc<Placement>>)>,
}

impl Forwarder {
    fn known_placement(&self, own: &Handle, name: &str) -> Option<Rc<Placement>> {
        let (version, placements) = &mut *self.placements.borrow_mut();
        let current = own.catalog_version();
        if std::mem::replace(version, current) != current || placements.len() >= PLACEMENTS_MAX {
            placements.clear();
        }
        placements.get(name).cloned()
    }

    fn placement(&self, own: &Handle, name: &str) -> Result<Rc<Placement>, Failure> {
        if let Some(placement) = self.known_placement(own, name) {
            return Ok(placement);
        }
        let placement = Rc::new(own.placement(name).map_err(|error| with_name(error, name))?);
        self.placements.borrow_mut().1.insert(name.to_owned(), Rc::clone(&placement));
        Ok(placement)
    }

    /// Whether an earlier call has found that only other nodes serve a keyspace.
    pub(crate) fn is_elsewhere(&self, own: &Handle, name: &str) -> bool {
        self.known_placement(own, name).is_some_and(|known| known.on(own.member_id()).is_none())
    }

    /// The nodes to ask for a keyspace, in order.
    pub(crate) fn candidates(
        &self,
        own: &Handle,
        name: &str,
        nearest: bool,
    ) -> Result<Vec<u64>, Failure> {
        Ok(routing::candidates(
            &*self.placement(own, name)?,
            &own.nodes(),
            own.member_id(),
            nearest,
        ))
    }
}

/// A call at another node. Dropping it aborts the call.
pub struct RemoteCall {
    stream: ForwardedStream,
    account: Arc<Account>,
    usage: Option<Arc<Usage>>,
    is_retryable: bool,
}

/// The next step of a call at another node.
pub enum Received {
    /// The call will send a stream.
    Accepted,
    /// A response with its prefix.
    Message(Bytes),
    /// The call has succeeded, with this staleness.
    Done(Option<Duration>),
    /// Another node should serve the call.
    Refused(Refusal),
}

impl RemoteCall {
    /// Queues a request.
    pub fn send(&self, request: Bytes) {
        let [a, b, c, d] =
            u32::try_from(request.len()).expect("a request has a limit").to_be_bytes();
        self.stream.send(Kind::Data, &[0, a, b, c, d], request);
    }

    /// Waits until few requests are queued.
    pub fn writable(&self) -> impl Future<Output = ()> {
        poll_fn(|context| self.stream.poll_writable(context))
    }

    /// Waits for the next event of the call. The serving node gets new flow-control credit only while this function waits.
    pub async fn receive(&self) -> Result<Received, Failure> {
        let (status, is_last) = match poll_fn(|cx| self.stream.poll_next(cx, self.is_retryable))
            .await
        {
            Arrived::Message(message) => return Ok(Received::Message(message)),
            Arrived::Lost if self.is_retryable => return Ok(Received::Refused(Refusal::Absent)),
            Arrived::Lost | Arrived::Reset => return Err(Error::TimeoutDueToConnectionLost.into()),
            Arrived::Accept(status) => (status, false),
            Arrived::End(status) => (status, true),
        };
        let Status { code, message, is_without_effect, staleness_us, tenant, user } =
            decode(status)?;
        if let (Some(usage), Some(user)) = (&self.usage, user) {
            usage.set_user(&user, || true);
        }
        if let Some(name) = &tenant {
            self.account.belongs_to(&self.account.budget().tenant(name));
        }
        if code == 0 {
            let staleness = staleness_us.map(Duration::from_micros);
            return Ok(if is_last { Received::Done(staleness) } else { Received::Accepted });
        }
        let code = Code::of(code.try_into().unwrap_or(u8::MAX));
        let failure = Failure { is_without_effect, ..Failure::new(code, message) };
        failure.refusal().map(Received::Refused).ok_or(failure)
    }
}

/// The search for a node that serves one call.
pub struct Route<'a> {
    api: &'a Rc<Api>,
    own: &'a Handle,
    outgoing: &'a Outgoing<'a>,
    search: Search,
    began: Instant,
}

impl<'a> Route<'a> {
    /// Begins the search. It sends nothing yet.
    pub fn new(api: &'a Rc<Api>, outgoing: &'a Outgoing<'a>) -> Self {
        let own = &api.keyspaces.catalog().node;
        Self {
            api,
            own,
            outgoing,
            search: Search::new(own.election_timeout()),
            began: Instant::now(),
        }
    }

    pub(crate) fn own_id(&self) -> u64 {
        self.own.member_id()
    }

    /// Records that a node has refused the call. If the node had been serving the call (`has_served`), the search and its time limit
    /// restart.
    pub(crate) fn refused(&mut self, node: u64, refusal: Refusal, has_served: bool) {
        if has_served {
            self.search = Search::new(self.own.election_timeout());
            self.began = Instant::now();
        }
        self.search.refused(node, refusal);
    }

    /// Returns the next node to try, and whether to insist: whether that node should keep the call even if its replica has no leader.
    /// `None` if no replica can be reached.
    pub(crate) async fn next_node(&mut self) -> Result<Option<(u64, bool)>, Failure> {
        let name = self.outgoing.keyspace();
        let nearest = self.outgoing.options.staleness_max.is_some();
        loop {
            let candidates = self.api.forwarder.candidates(self.own, name, nearest)?;
            match self.search.next(self.began.elapsed(), &candidates) {
                RouteStep::Ask { node, insists } => return Ok(Some((node, insists))),
                RouteStep::Pause(pause) => tokio::time::sleep(pause).await,
                RouteStep::GiveUp => return Ok(None),
            }
        }
    }

    /// The error of a call for which no replica can be reached.
    pub(crate) fn unreachable(&self) -> Failure {
        if self.outgoing.options.require_leader {
            return Error::NoLeader.into();
        }
        let name = self.outgoing.keyspace();
        let text = format!(
            "quorate: this node reaches no replica of keyspace {name}: see `quorate status`"
        );
        Failure { is_without_effect: true, ..Failure::new(Code::Unavailable, text) }
    }

    /// Begins the call at a node.
    pub(crate) async fn open(
        &self,
        node: u64,
        attempt: Attempt,
    ) -> Result<RemoteCall, connection::ConnectError> {
        let streams = self.api.connection(self.own, node, attempt.insists).await?;
        let outgoing = self.outgoing;
        let account = Arc::clone(&outgoing.client.account);
        let head = outgoing.head(attempt);
        let stream = streams.open(outgoing.keyspace(), &account, head.encode_to_vec().into());
        self.api.metrics.forwarded_calls.inc();
        let usage = outgoing.client.tracker.find(outgoing.keyspace());
        Ok(RemoteCall { stream, account, usage, is_retryable: outgoing.call.is_retryable() })
    }

    /// Sends the only request of the call to the next node that can be reached. Returns the id of that node, and the running call.
    pub async fn send(&mut self, request: &Bytes) -> Result<(u64, RemoteCall), Failure> {
        loop {
            let (node, insists) = match self.outgoing.target {
                Target::Keyspace(_) => self.next_node().await?.ok_or_else(|| self.unreachable())?,
                Target::Node(node) => (node, true),
            };
            match self.open(node, Attempt { insists, ..Attempt::default() }).await {
                Ok(call) => {
                    call.send(request.clone());
                    return Ok((node, call));
                }
                Err(reason) => self.refused_or_fail(node, Refusal::Absent, reason)?,
            }
        }
    }

    /// Records a refusal, so that the search tries the next node. Fails if the call is addressed to one specific node.
    fn refused_or_fail(
        &mut self,
        node: u64,
        refusal: Refusal,
        reason: impl std::fmt::Display,
    ) -> Result<(), Failure> {
        if let Target::Node(_) = self.outgoing.target {
            return Err(Failure::new(
                Code::Unavailable,
                format!("quorate: node {node:x}: {reason}"),
            ));
        }
        self.refused(node, refusal, false);
        Ok(())
    }

    /// Makes a call with a stream of responses, and returns their staleness. After the first response, only `Observe` can continue
    /// at another node, because it begins with the current leader.
    pub async fn stream(
        &mut self,
        request: Bytes,
        open: OpenStream<'_>,
        count_sent: &dyn Fn(usize),
    ) -> Result<Option<Duration>, Failure> {
        let mut has_sent = false;
        loop {
            let (node, mut call) = self.send(&request).await?;
            let mut out = None;
            let refusal = loop {
                match call.receive().await? {
                    Received::Accepted => out = Some(open()),
                    Received::Message(response) => {
                        has_sent = true;
                        count_sent(response.len());
                        // After its first response, a stream such as a snapshot cannot move to another node. So it must not give up when
                        // the connection becomes suspect.
                        call.is_retryable &= self.outgoing.call == Call::Observe;
                        out.get_or_insert_with(open).send(response).await;
                    }
                    Received::Done(staleness) => return Ok(staleness),
                    Received::Refused(_) if has_sent && self.outgoing.call != Call::Observe => {
                        return Err(Error::TimeoutDueToConnectionLost.into());
                    }
                    Received::Refused(refusal) => break refusal,
                }
            };
            self.refused(node, refusal, out.is_some());
        }
    }

    /// Makes a call with one request and one response. Returns the response with its length prefix, and its staleness.
    pub(crate) async fn exchange(
        &mut self,
        request: Bytes,
    ) -> Result<(Bytes, Option<Duration>), Failure> {
        // A node that has given up a lock or a campaign may have left its entry in the queue.
        let mut may_be_enqueued = false;
        loop {
            let judge = move |failure: Failure| {
                if may_be_enqueued { failure.after_other_steps() } else { failure }
            };
            let (node, call) = self.send(&request).await.map_err(judge)?;
            let mut response = None;
            let refusal = loop {
                match call.receive().await.map_err(judge)? {
                    Received::Accepted => {}
                    Received::Message(message) => response = Some(message),
                    Received::Refused(refusal) => break refusal,
                    Received::Done(staleness) => {
                        let missing = || Failure::internal("a node has sent no response");
                        return Ok((response.ok_or_else(missing)?, staleness));
                    }
                }
            };
            may_be_enqueued = matches!(self.outgoing.call, Call::Lock | Call::Campaign);
            let has_waited =
                self.outgoing.call.may_wait() && self.began.elapsed() > self.own.election_timeout();
            if has_waited {
                self.refused(node, refusal, true)
            } else {
                self.refused_or_fail(node, refusal, "it does not respond")?
            }
        }
    }
}

impl Api {
    /// The nodes to ask for a keyspace, with its leader first. `catalog` is the handle of the catalog.
    ///
    /// # Errors
    /// If the keyspace does not exist, or is not ready.
    pub fn nodes_for(&self, catalog: &Handle, name: &str) -> Result<Vec<u64>, Failure> {
        self.forwarder.candidates(catalog, name, false)
    }

    /// Makes a call with one request and one response on another node.
    ///
    /// # Errors
    /// If the call fails, or no node accepts it.
    pub async fn ask<A: Message + Default>(
        self: &Rc<Self>,
        outgoing: &Outgoing<'_>,
        request: &impl Message,
    ) -> Result<A, Failure> {
        let (response, _) =
            Route::new(self, outgoing).exchange(request.encode_to_vec().into()).await?;
        crate::message::decode_response(&response)
    }
}
