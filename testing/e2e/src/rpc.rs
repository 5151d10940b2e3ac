//! A gRPC client for arbitrary paths and bytes.
//!
//! Tests also send malformed messages, and check the codes and texts of errors. Therefore this client is not
//! generated, and it never retries a request.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::method;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder, Streaming};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

/// The maximum time until a response.
pub const RESPONSE_SECONDS_MAX: u64 = 30;
/// A response may contain all keys of a test.
const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// An error that a server has returned, or that has occurred on the way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RpcError {
    /// The gRPC code.
    pub code: Code,
    /// The text in `grpc-message`.
    pub message: String,
}

impl std::fmt::Display for RpcError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}: {}", self.code, self.message)
    }
}

impl std::error::Error for RpcError {}

impl From<Status> for RpcError {
    fn from(status: Status) -> Self {
        Self { code: status.code(), message: status.message().to_owned() }
    }
}

/// A connection to one endpoint.
#[derive(Debug, Clone)]
pub struct Client {
    channel: Channel,
    token: Option<AsciiMetadataValue>,
    keyspace: Option<AsciiMetadataValue>,
    requires_leader: bool,
    time_ms: Option<u64>,
    fencing_tokens: Option<AsciiMetadataValue>,
    trace_parent: Option<AsciiMetadataValue>,
}

impl Client {
    /// Creates a client. Calls open a connection if there is none.
    pub fn new(endpoint: &str) -> Result<Self> {
        let endpoint = Self::endpoint(endpoint)?.connect_timeout(Duration::from_secs(2));
        Ok(Self {
            channel: endpoint.connect_lazy(),
            token: None,
            keyspace: None,
            requires_leader: false,
            time_ms: None,
            fencing_tokens: None,
            trace_parent: None,
        })
    }

    /// Like [`Client::new`], for a URL with `https`.
    pub fn with_tls(url: &str, tls: Arc<net::tls::Connector>) -> Result<Self> {
        let endpoint = Self::endpoint(url.trim_start_matches("https://"))?;
        let url: net::Url = url.parse()?;
        let connect = tower::service_fn(move |_| {
            let (tls, url) = (Arc::clone(&tls), url.clone());
            async move { tls.connect(&url).await.map(hyper_util::rt::TokioIo::new) }
        });
        Ok(Self {
            channel: endpoint.connect_with_connector_lazy(connect),
            token: None,
            keyspace: None,
            requires_leader: false,
            time_ms: None,
            fencing_tokens: None,
            trace_parent: None,
        })
    }

    fn endpoint(address: &str) -> Result<Endpoint> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
        Ok(endpoint.timeout(Duration::from_secs(RESPONSE_SECONDS_MAX)))
    }

    /// Returns a client on the same connection that sends this token with each call.
    #[must_use]
    pub fn with_token(&self, token: Option<&str>) -> Self {
        let token = token.map(|token| token.parse().expect("a token is printable"));
        Self { token, ..self.clone() }
    }

    /// Returns a client on the same connection whose calls select this keyspace.
    #[must_use]
    pub fn with_keyspace(&self, name: &str) -> Self {
        Self { keyspace: Some(name.parse().expect("a name is printable")), ..self.clone() }
    }

    /// Logs in, and returns the token.
    pub async fn authenticate(&self, user: &str, password: &str) -> Result<String, RpcError> {
        let login = pb::AuthenticateRequest { name: user.into(), password: password.into() };
        let response: pb::AuthenticateResponse =
            self.call(method::auth::AUTHENTICATE, &login).await?;
        Ok(response.token)
    }

    /// The same connection, whose calls fail if their node has no leader.
    #[must_use]
    pub fn requiring_leader(&self) -> Self {
        Self { requires_leader: true, ..self.clone() }
    }

    /// The same connection, whose calls have this text in the header for fencing tokens.
    #[must_use]
    pub fn with_fencing_tokens(&self, tokens: &str) -> Self {
        Self { fencing_tokens: Some(tokens.parse().expect("tokens are printable")), ..self.clone() }
    }

    /// The same connection, whose calls have this text in the header `traceparent`.
    #[must_use]
    pub fn with_trace_parent(&self, header: &str) -> Self {
        Self {
            trace_parent: Some(header.parse().expect("the header is printable")),
            ..self.clone()
        }
    }

    /// The same connection, whose reads and watches name this time.
    #[must_use]
    pub fn at_time(&self, time_ms: u64) -> Self {
        Self { time_ms: Some(time_ms), ..self.clone() }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        if let Some(tokens) = &self.fencing_tokens {
            request.metadata_mut().insert("quorate-fencing-token", tokens.clone());
        }
        if let Some(header) = &self.trace_parent {
            request.metadata_mut().insert("traceparent", header.clone());
        }
        if let Some(time_ms) = self.time_ms {
            request.metadata_mut().insert("quorate-time", time_ms.into());
        }
        if self.requires_leader {
            request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        }
        if let Some(keyspace) = &self.keyspace {
            request.metadata_mut().insert("quorate-keyspace", keyspace.clone());
        }
        request
    }

    fn grpc(&self) -> Grpc<Channel> {
        Grpc::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Sends a unary request as bytes.
    pub async fn raw(&self, path: &'static str, request: Bytes) -> Result<Bytes, RpcError> {
        let mut grpc = self.grpc();
        grpc.ready()
            .await
            .map_err(|error| RpcError { code: Code::Unavailable, message: error.to_string() })?;
        let path = http::uri::PathAndQuery::from_static(path);
        let response = grpc.unary(self.request(request), path, RawCodec).await?;
        Ok(response.into_inner())
    }

    /// Sends a unary request. If the response is malformed, the code of the error is [`Code::DataLoss`].
    pub async fn call<Q: Message, A: Message + Default>(
        &self,
        path: &'static str,
        request: &Q,
    ) -> Result<A, RpcError> {
        let response = self.raw(path, Bytes::from(request.encode_to_vec())).await?;
        A::decode(response)
            .map_err(|error| RpcError { code: Code::DataLoss, message: error.to_string() })
    }

    /// Opens a bidirectional stream of bytes.
    pub async fn stream(
        &self,
        path: &'static str,
        requests: tokio::sync::mpsc::Receiver<Bytes>,
    ) -> Result<Streaming<Bytes>, RpcError> {
        let mut grpc = self.grpc();
        grpc.ready()
            .await
            .map_err(|error| RpcError { code: Code::Unavailable, message: error.to_string() })?;
        let path = http::uri::PathAndQuery::from_static(path);
        let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
        Ok(grpc.streaming(self.request(requests), path, RawCodec).await?.into_inner())
    }

    /// Sends a request whose response is a stream.
    pub async fn server_stream<Q: Message>(
        &self,
        path: &'static str,
        request: &Q,
    ) -> Result<Streaming<Bytes>, RpcError> {
        self.raw_server_stream(path, request.encode_to_vec().into()).await
    }

    /// Sends a request as bytes, and returns its responses.
    pub async fn raw_server_stream(
        &self,
        path: &'static str,
        request: Bytes,
    ) -> Result<Streaming<Bytes>, RpcError> {
        let mut grpc = self.grpc();
        grpc.ready()
            .await
            .map_err(|error| RpcError { code: Code::Unavailable, message: error.to_string() })?;
        let path = http::uri::PathAndQuery::from_static(path);
        Ok(grpc.server_streaming(self.request(request), path, RawCodec).await?.into_inner())
    }

    /// Sends one keep-alive request on a new stream.
    pub async fn keep_alive(
        &self,
        request: &pb::LeaseKeepAliveRequest,
    ) -> Result<pb::LeaseKeepAliveResponse, RpcError> {
        let (sender, receiver) = tokio::sync::mpsc::channel(1);
        sender.send(Bytes::from(request.encode_to_vec())).await.map_err(|_| closed())?;
        let mut responses = self.stream(method::lease::KEEP_ALIVE, receiver).await?;
        let response = responses.message().await?.ok_or_else(closed)?;
        pb::LeaseKeepAliveResponse::decode(response)
            .map_err(|error| RpcError { code: Code::DataLoss, message: error.to_string() })
    }
}

fn closed() -> RpcError {
    RpcError { code: Code::Unavailable, message: "the stream ended without a response".to_owned() }
}

/// Runs a future on a new runtime.
pub fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start a runtime")?
        .block_on(future)
}

/// A codec that does not interpret messages.
#[derive(Debug, Clone, Copy, Default)]
pub struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
