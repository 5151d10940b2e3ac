//! Forwards calls to other nodes, so that every node serves every keyspace.
//!
//! A frontend forwards a whole gRPC call if its node has no replica of the keyspace. The other frontend serves it like one
//! of its own clients, and checks the credentials. It never forwards the call again: if its replica has moved, it answers
//! with [`Error::NoReplica`], and the first frontend tries another node.
//!
//! INVARIANT: A frontend repeats a call only if it has certainly had no effect.

mod tunnel;

use std::future::poll_fn;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use etcd::{Code, DEFAULT_KEYSPACE, Error};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderValue, Method, Version};
use prost::Message;

pub(crate) use tunnel::Tunnels;

use crate::backend::Backend;
use crate::budget::Charge;
use crate::call::{Call, Kind};
use crate::connection::ResponseStream;
use crate::frontend::{Client, Frontend};
use crate::grpc::frame::PREFIX_BYTES;
use crate::grpc::metadata::{KEYSPACE, STALENESS};
use crate::grpc::{Messages, Status, decode};
use crate::keyspace::with_name;

/// The authority of a call whose address has not selected its keyspace.
pub(crate) const NO_ADDRESS: &str = "forwarded";

/// The first and the longest pause after all nodes have refused a call.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The number of election timeouts for which a frontend looks for a node that accepts a call.
const PATIENCE_TIMEOUTS: u32 = 5;

/// Where to send a call.
#[derive(Clone, Copy)]
pub(crate) enum Target<'a> {
    /// Any node that serves this keyspace. The call is for this keyspace, unless it concerns the cluster.
    Keyspace(&'a str),
    /// This node, in the keyspace `default`.
    Node(u64),
}

/// A call to forward.
pub(crate) struct Outgoing<'a, B> {
    pub(crate) frontend: &'a Rc<Frontend<B>>,
    pub(crate) client: &'a Client,
    pub(crate) target: Target<'a>,
    pub(crate) call: Call,
    /// The host that the client has used, if it selects the keyspace.
    pub(crate) authority: Option<&'a str>,
    /// The client's token, and its other metadata.
    pub(crate) headers: HeaderMap,
}

/// A call that another node has accepted.
pub(crate) struct Accepted {
    requests: SendStream<Bytes>,
    responses: Responses,
}

struct Responses {
    body: RecvStream,
    /// The beginning of the next message.
    partial: BytesMut,
    charge: Charge,
    /// The number of received bytes that still count against the flow-control window.
    unreleased: usize,
}

fn lost(_: h2::Error) -> Status {
    Error::TimeoutDueToConnectionLost.into()
}

/// Adds the prefix of gRPC to a message.
fn framed(message: &[u8]) -> Bytes {
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    framed.put_u8(0);
    framed.put_u32(u32::try_from(message.len()).expect("a request has a limit"));
    framed.put_slice(message);
    framed.freeze()
}

/// The error in the last headers of a call, if there is one.
fn failure(headers: &HeaderMap) -> Option<Status> {
    let code: u8 = headers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
    let message = headers.get("grpc-message").map_or(&[][..], HeaderValue::as_bytes);
    let message = percent_encoding::percent_decode(message).decode_utf8_lossy().into_owned();
    let is_without_effect = headers.contains_key("quorate-effect");
    (code != 0).then(|| Status { is_without_effect, ..Status::new(Code::of(code), message) })
}

impl<'a, B: Backend> Outgoing<'a, B> {
    /// A call that this node makes itself, with all permissions.
    pub(crate) fn of_member(
        frontend: &'a Rc<Frontend<B>>,
        client: &'a Client,
        target: Target<'a>,
        call: Call,
    ) -> Self {
        Self { frontend, client, target, call, authority: None, headers: HeaderMap::new() }
    }

    /// Sends a message, and decodes the response.
    pub(crate) async fn ask<A: Message + Default>(
        &self,
        request: &impl Message,
    ) -> Result<A, Status> {
        let (response, _) = self.unary(&request.encode_to_vec()).await?;
        decode(response.slice(PREFIX_BYTES..))
    }

    /// Sends an encoded message. Returns the response with its prefix, and its staleness.
    pub(crate) async fn unary(&self, message: &[u8]) -> Result<(Bytes, Option<Duration>), Status> {
        let mut responses = self.begin(Some(message)).await?.responses;
        let mut response = None;
        while let Some(complete) = responses.receive().await? {
            responses.release();
            response = response.or(Some(complete).filter(|complete| !complete.is_empty()));
        }
        let staleness = responses.end().await?;
        Ok((response.ok_or_else(|| Status::internal("a node has sent no response"))?, staleness))
    }

    /// Finds a node that accepts the call. `message` is the only one, unless the client sends a stream.
    pub(crate) async fn begin(&self, message: Option<&[u8]>) -> Result<Accepted, Status> {
        let member = self.frontend.keyspaces.default().backend.member().ok_or(Error::NotCapable)?;
        let message = message.map(framed);
        let name = match self.target {
            Target::Keyspace(name) => name,
            Target::Node(node) => {
                let unreachable =
                    |why| Status::new(Code::Unavailable, format!("quorate: node {node:x}: {why}"));
                return self.attempt(node, message).await?.map_err(unreachable);
            }
        };
        let began = Instant::now();
        loop {
            let nodes = member.route(name, self.headers.contains_key("quorate-max-staleness"));
            for node in nodes.map_err(|error| with_name(error, name))? {
                match self.attempt(node, message.clone()).await? {
                    Ok(accepted) => return Ok(accepted),
                    Err(reason) => tracing::debug!(node, reason, "a node has not accepted a call"),
                }
            }
            if began.elapsed() >= PATIENCE_TIMEOUTS * member.election_timeout() {
                return Err(with_name(Error::NoReplica, name));
            }
            tokio::time::sleep(began.elapsed().clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    }

    /// The inner error says why another node should be tried.
    async fn attempt(
        &self,
        node: u64,
        message: Option<Bytes>,
    ) -> Result<Result<Accepted, String>, Status> {
        let request = self.request()?;
        let sent = async {
            let mut tunnel = tunnel::to_node(self.frontend, self.client, node).await?;
            tunnel.send_request(request, false).map_err(|error| error.to_string())
        };
        let (response, mut requests) = match sent.await {
            Ok(sent) => sent,
            Err(reason) => return Ok(Err(reason)),
        };
        // If this fails, so does the response.
        let _ = message.map(|message| requests.send_data(message, true));
        let (head, body) = match response.await {
            Ok(response) => response.into_parts(),
            Err(error) if self.may_repeat(&error) => return Ok(Err(error.to_string())),
            Err(error) => return Err(lost(error)),
        };
        if self.client.account.tenant().is_none()
            && let Some(Ok(name)) = head.headers.get(KEYSPACE).map(HeaderValue::to_str)
        {
            self.client.account.belongs_to(&self.frontend.budget.tenant(name));
        }
        match failure(&head.headers) {
            Some(status) if status.is_no_replica() => Ok(Err(status.message.into_owned())),
            Some(status) => Err(status),
            None => {
                let (partial, charge) = (BytesMut::new(), self.client.account.charge(0));
                Ok(Ok(Accepted {
                    requests,
                    responses: Responses { body, partial, charge, unreleased: 0 },
                }))
            }
        }
    }

    /// Whether a call that has failed before its response has had no effect. Streams write only after that.
    fn may_repeat(&self, error: &h2::Error) -> bool {
        let is_unprocessed = error.is_remote()
            && matches!(
                (error.is_go_away(), error.reason()),
                (true, Some(h2::Reason::NO_ERROR)) | (false, Some(h2::Reason::REFUSED_STREAM))
            );
        is_unprocessed || self.call.kind() != Kind::Unary || self.call == Call::Range
    }

    fn request(&self) -> Result<http::Request<()>, Status> {
        let keyspace = match self.target {
            Target::Keyspace(name) if !self.call.concerns_cluster() => name,
            _ => DEFAULT_KEYSPACE,
        };
        let request = http::Request::builder()
            .method(Method::POST)
            .version(Version::HTTP_2)
            .uri(format!("http://{}{}", self.authority.unwrap_or(NO_ADDRESS), self.call.path()))
            .header("content-type", "application/grpc")
            .header(KEYSPACE, keyspace);
        let mut request = request.body(()).map_err(|error| Status::internal(error.to_string()))?;
        request.headers_mut().extend(self.headers.clone());
        Ok(request)
    }
}

impl Accepted {
    /// Passes on all further messages in both directions. Returns the staleness of the responses.
    pub(crate) async fn relay(
        self,
        messages: Option<Messages>,
        out: &ResponseStream,
    ) -> Result<Option<Duration>, Status> {
        let Self { mut requests, mut responses } = self;
        let sending = async {
            if let Some(messages) = messages {
                send_all(&mut requests, messages).await?;
            }
            std::future::pending().await
        };
        let receiving = async {
            loop {
                // The window opens only while the client reads, so the other node sees how fast it is.
                tokio::select! {
                    biased;
                    () = out.writable(), if responses.unreleased > 0 => responses.release(),
                    received = responses.receive() => match received? {
                        Some(complete) if complete.is_empty() => {}
                        Some(complete) => out.put(complete, None),
                        None => return responses.end().await,
                    },
                }
            }
        };
        tokio::select! {
            biased;
            outcome = receiving => outcome,
            outcome = sending => outcome,
        }
    }
}

/// Fails only if the client sends an invalid message. If the connection fails, the responses show it.
async fn send_all(requests: &mut SendStream<Bytes>, mut messages: Messages) -> Result<(), Status> {
    loop {
        // `send_data` would buffer any amount.
        requests.reserve_capacity(1);
        while requests.capacity() == 0 {
            if !matches!(poll_fn(|context| requests.poll_capacity(context)).await, Some(Ok(_))) {
                return Ok(());
            }
        }
        let message = messages.next_bytes().await?;
        let (is_last, data) = (message.is_none(), message.as_deref().map(framed));
        if requests.send_data(data.unwrap_or_default(), is_last).is_err() || is_last {
            return Ok(());
        }
    }
}

impl Responses {
    /// Receives more data, and returns the messages that are complete now, with their prefixes. `None` at the end.
    async fn receive(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(part) = self.body.data().await.transpose().map_err(lost)? else { return Ok(None) };
        self.unreleased += part.len();
        self.partial.extend_from_slice(&part);
        let mut end = 0;
        while let Some(&[_, a, b, c, d]) = self.partial.get(end..end + PREFIX_BYTES)
            && let next = end + PREFIX_BYTES + u32::from_be_bytes([a, b, c, d]) as usize
            && next <= self.partial.len()
        {
            end = next;
        }
        let complete = match end {
            0 => Bytes::new(),
            // An idle stream must not keep the buffer.
            _ if end == self.partial.len() => std::mem::take(&mut self.partial).freeze(),
            _ => self.partial.split_to(end).freeze(),
        };
        self.charge.set(self.partial.capacity());
        Ok(Some(complete))
    }

    fn release(&mut self) {
        // If this fails, so does the next read.
        let _ = self.body.flow_control().release_capacity(std::mem::take(&mut self.unreleased));
    }

    /// Reads the status of the call. Returns the staleness of its responses.
    async fn end(&mut self) -> Result<Option<Duration>, Status> {
        let trailers = self.body.trailers().await.map_err(lost)?;
        let trailers = trailers.ok_or(Error::TimeoutDueToConnectionLost)?;
        let staleness = || etcd::parse_duration(trailers.get(STALENESS)?.to_str().ok()?).ok();
        failure(&trailers).map_or_else(|| Ok(staleness()), Err)
    }
}
