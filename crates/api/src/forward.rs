//! Forwards calls to other nodes, so that every node serves every keyspace.
//!
//! A frontend forwards a whole call if its node has no replica of the keyspace. The other frontend serves it like one
//! of its own clients, and checks the credentials. It never forwards the call again: if its replica has moved, it answers
//! with [`Error::NoReplica`], and the first frontend tries another node.
//!
//! INVARIANT: A frontend repeats a call only if it has certainly had no effect.

use std::time::{Duration, Instant};

use bytes::Bytes;
use catalog::SYSTEM_KEYSPACE;
use etcd::{Code, Error};
use prost::Message;

use crate::api::Api;
use crate::backend::Backend;
use crate::call::{Call, CallOptions};
use crate::client::Client;
use crate::failure::Failure;
use crate::keyspace::with_name;
use crate::message::{PREFIX_BYTES, decode};
use crate::protocol::{LocalFuture, RequestStream, ResponseStream};

/// The first and the longest pause after all nodes have refused a call.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The number of election timeouts for which a frontend looks for a node that accepts a call.
const PATIENCE_TIMEOUTS: u32 = 5;

/// Where to send a call.
#[derive(Clone, Copy)]
pub enum Target<'a> {
    /// Any node that serves this keyspace.
    Keyspace(&'a str),
    /// This node, in the catalog.
    Node(u64),
}

/// A call to forward.
pub struct Outgoing<'a> {
    /// The client for which the other node serves the call.
    pub client: &'a Client,
    pub(crate) target: Target<'a>,
    /// The method.
    pub call: Call,
    /// The host that the client has used, if it selects the keyspace.
    pub host: Option<&'a str>,
    /// The client's options. The timeout is the time that the call has left.
    pub options: CallOptions,
}

/// The connections on which the calls of one client reach other nodes.
pub trait Peers {
    /// Sends a call to a node, which may be this one. `message` is the only request, unless the client sends a stream.
    fn send<'a>(
        &'a self,
        node: u64,
        outgoing: &'a Outgoing<'a>,
        message: Option<&'a [u8]>,
    ) -> LocalFuture<'a, Result<Attempt, Failure>>;
}

/// A call that a node has accepted, or why another node should be tried. In that case, the call has had no effect.
pub type Attempt = Result<Box<dyn RemoteCall>, String>;

/// A call that another node has accepted.
pub trait RemoteCall {
    /// Returns the only response with its prefix, and its staleness.
    fn response(
        self: Box<Self>,
    ) -> LocalFuture<'static, Result<(Bytes, Option<Duration>), Failure>>;

    /// Passes on all further messages in both directions. Returns the staleness of the responses.
    fn relay(
        self: Box<Self>,
        messages: Option<Box<dyn RequestStream>>,
        out: &dyn ResponseStream,
    ) -> LocalFuture<'_, Result<Option<Duration>, Failure>>;
}

impl<'a> Outgoing<'a> {
    /// A call without options. It has all permissions if `client` is [this node](crate::Api::own_client).
    pub fn new(client: &'a Client, target: Target<'a>, call: Call) -> Self {
        Self { client, target, call, host: None, options: CallOptions::default() }
    }

    /// The keyspace in which the other node serves the call.
    pub fn keyspace(&self) -> &str {
        match self.target {
            Target::Keyspace(name) => name,
            Target::Node(_) => SYSTEM_KEYSPACE,
        }
    }
}

impl<B: Backend> Api<B> {
    /// Makes a call with one request and one response on another node.
    ///
    /// # Errors
    /// If the call fails, or no node accepts it.
    pub async fn ask<A: Message + Default>(
        &self,
        outgoing: &Outgoing<'_>,
        request: &impl Message,
    ) -> Result<A, Failure> {
        let accepted = self.forward(outgoing, Some(&request.encode_to_vec())).await?;
        decode(accepted.response().await?.0.slice(PREFIX_BYTES..))
    }

    /// Finds a node that accepts the call. `message` is the only one, unless the client sends a stream.
    pub(crate) async fn forward(
        &self,
        outgoing: &Outgoing<'_>,
        message: Option<&[u8]>,
    ) -> Result<Box<dyn RemoteCall>, Failure> {
        let own = self.keyspaces.catalog().backend.node().ok_or(Error::NotCapable)?;
        let peers = outgoing.client.peers.get_or_init(&self.new_peers);
        let name = match outgoing.target {
            Target::Keyspace(name) => name,
            Target::Node(node) => {
                let unreachable =
                    |why| Failure::new(Code::Unavailable, format!("quorate: node {node:x}: {why}"));
                return peers.send(node, outgoing, message).await?.map_err(unreachable);
            }
        };
        let began = Instant::now();
        loop {
            let nodes = own.route(name, outgoing.options.staleness_max.is_some());
            for node in nodes.map_err(|error| with_name(error, name))? {
                match peers.send(node, outgoing, message).await? {
                    Ok(accepted) => return Ok(accepted),
                    Err(reason) => tracing::debug!(node, reason, "a node has not accepted a call"),
                }
            }
            if began.elapsed() >= PATIENCE_TIMEOUTS * own.election_timeout() {
                return Err(with_name(Error::NoReplica, name));
            }
            tokio::time::sleep(began.elapsed().clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    }
}
