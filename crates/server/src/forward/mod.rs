//! Sends the calls that the API [forwards](api::Outgoing) to other nodes, with gRPC.

mod tunnel;

use std::future::poll_fn;
use std::time::Duration;

use api::budget::Charge;
use api::message::{PREFIX_BYTES, first_len};
use api::{
    Attempt, Backend, Call, Failure, Kind, LocalFuture, Outgoing, Peers, RemoteCall, RequestStream,
    ResponseStream,
};
use bytes::{BufMut as _, Bytes, BytesMut};
use etcd::{Code, Error};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderValue, Method, Version};

pub(crate) use tunnel::Tunnels;

use crate::grpc::metadata::{self, KEYSPACE, STALENESS};

/// The authority of a call whose address has not selected its keyspace.
pub(crate) const NO_ADDRESS: &str = "forwarded";

/// A call that another node has accepted.
struct Accepted {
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

fn connection_lost(_: h2::Error) -> Failure {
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
fn failure_in(headers: &HeaderMap) -> Option<Failure> {
    let code: u8 = headers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
    let message = headers.get("grpc-message").map_or(&[][..], HeaderValue::as_bytes);
    let message = percent_encoding::percent_decode(message).decode_utf8_lossy().into_owned();
    let is_without_effect = headers.contains_key("quorate-effect");
    (code != 0).then(|| Failure { is_without_effect, ..Failure::new(Code::of(code), message) })
}

impl<B: Backend> Peers for Tunnels<B> {
    fn send<'a>(
        &'a self,
        node: u64,
        outgoing: &'a Outgoing<'a>,
        message: Option<&'a [u8]>,
    ) -> LocalFuture<'a, Result<Attempt, Failure>> {
        Box::pin(self.attempt(node, outgoing, message))
    }
}

impl<B: Backend> Tunnels<B> {
    async fn attempt(
        &self,
        node: u64,
        outgoing: &Outgoing<'_>,
        message: Option<&[u8]>,
    ) -> Result<Attempt, Failure> {
        let (request, account) = (request(outgoing)?, &outgoing.client.account);
        let sent = async {
            let mut tunnel = self.to_node(outgoing.client, node).await?;
            tunnel.send_request(request, false).map_err(|error| error.to_string())
        };
        let (response, mut requests) = match sent.await {
            Ok(sent) => sent,
            Err(reason) => return Ok(Err(reason)),
        };
        // If this fails, so does the response.
        let _ = message.map(|message| requests.send_data(framed(message), true));
        let (head, body) = match response.await {
            Ok(response) => response.into_parts(),
            Err(error) if may_repeat(outgoing.call, &error) => return Ok(Err(error.to_string())),
            Err(error) => return Err(connection_lost(error)),
        };
        if account.tenant().is_none()
            && let Some(Ok(name)) = head.headers.get(KEYSPACE).map(HeaderValue::to_str)
        {
            account.belongs_to(&account.budget().tenant(name));
        }
        match failure_in(&head.headers) {
            Some(failure) if failure.is_no_replica() => Ok(Err(failure.message.into_owned())),
            Some(failure) => Err(failure),
            None => {
                let (partial, charge) = (BytesMut::new(), account.charge(0));
                let responses = Responses { body, partial, charge, unreleased: 0 };
                Ok(Ok(Box::new(Accepted { requests, responses })))
            }
        }
    }
}

/// Whether a call that has failed before its response has had no effect. Streams write only after that.
fn may_repeat(call: Call, error: &h2::Error) -> bool {
    let is_unprocessed = error.is_remote()
        && matches!(
            (error.is_go_away(), error.reason()),
            (true, Some(h2::Reason::NO_ERROR)) | (false, Some(h2::Reason::REFUSED_STREAM))
        );
    is_unprocessed || call.kind() != Kind::Unary || call == Call::Range
}

fn request(outgoing: &Outgoing<'_>) -> Result<http::Request<()>, Failure> {
    let request = http::Request::builder()
        .method(Method::POST)
        .version(Version::HTTP_2)
        .uri(format!("http://{}{}", outgoing.host.unwrap_or(NO_ADDRESS), outgoing.call.path()))
        .header("content-type", "application/grpc")
        .header(KEYSPACE, outgoing.keyspace());
    let mut request = request.body(()).map_err(|error| Failure::internal(error.to_string()))?;
    request.headers_mut().extend(metadata::forwarded(&outgoing.options));
    Ok(request)
}

impl RemoteCall for Accepted {
    fn response(
        self: Box<Self>,
    ) -> LocalFuture<'static, Result<(Bytes, Option<Duration>), Failure>> {
        Box::pin(self.responses.only())
    }

    fn relay(
        self: Box<Self>,
        messages: Option<Box<dyn RequestStream>>,
        out: &dyn ResponseStream,
    ) -> LocalFuture<'_, Result<Option<Duration>, Failure>> {
        Box::pin(self.relay_all(messages, out))
    }
}

impl Accepted {
    async fn relay_all(
        self,
        messages: Option<Box<dyn RequestStream>>,
        out: &dyn ResponseStream,
    ) -> Result<Option<Duration>, Failure> {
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
async fn send_all(
    requests: &mut SendStream<Bytes>,
    mut messages: Box<dyn RequestStream>,
) -> Result<(), Failure> {
    loop {
        // `send_data` would buffer any amount.
        requests.reserve_capacity(1);
        while requests.capacity() == 0 {
            if !matches!(poll_fn(|context| requests.poll_capacity(context)).await, Some(Ok(_))) {
                return Ok(());
            }
        }
        let message = messages.next_request().await?;
        let (is_last, data) = (message.is_none(), message.as_deref().map(framed));
        if requests.send_data(data.unwrap_or_default(), is_last).is_err() || is_last {
            return Ok(());
        }
    }
}

impl Responses {
    /// Returns the only response with its prefix, and its staleness.
    async fn only(mut self) -> Result<(Bytes, Option<Duration>), Failure> {
        let mut response = None;
        while let Some(complete) = self.receive().await? {
            self.release();
            response = response.or(Some(complete).filter(|complete| !complete.is_empty()));
        }
        let staleness = self.end().await?;
        Ok((response.ok_or_else(|| Failure::internal("a node has sent no response"))?, staleness))
    }

    /// Receives more data, and returns the messages that are complete now, with their prefixes. `None` at the end.
    async fn receive(&mut self) -> Result<Option<Bytes>, Failure> {
        let Some(part) = self.body.data().await.transpose().map_err(connection_lost)? else {
            return Ok(None);
        };
        self.unreleased += part.len();
        self.partial.extend_from_slice(&part);
        let mut end = 0;
        while let Some(len) = first_len(&self.partial[end..])
            && end + len <= self.partial.len()
        {
            end += len;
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
    async fn end(&mut self) -> Result<Option<Duration>, Failure> {
        let trailers = self.body.trailers().await.map_err(connection_lost)?;
        let trailers = trailers.ok_or(Error::TimeoutDueToConnectionLost)?;
        let staleness = || etcd::parse_duration(trailers.get(STALENESS)?.to_str().ok()?).ok();
        failure_in(&trailers).map_or_else(|| Ok(staleness()), Err)
    }
}
