//! A gRPC client that calls this server within the process.

use std::rc::Rc;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Method, Request, Version};
use tokio::sync::Mutex;
use tokio::task::spawn_local;

use super::Failure;
use http::uri::Authority;

use crate::backend::Backend;
use crate::budget::{Account, Charge};
use crate::call::{Call, Kind};
use crate::frontend::{self, Frontend, Purpose};
use crate::grpc::frame::{Encoding, PREFIX_BYTES, Source};
use crate::grpc::metadata::STALENESS;
use crate::grpc::{Messages, Status};

/// The size of the buffer between the two ends of the connection.
const PIPE_BYTES: usize = 64 << 10;

/// The flow-control window for the responses of a call.
const WINDOW_BYTES: u32 = 128 << 10;

/// The memory of a connection in addition to that of its server side: the pipe, the client, and one window.
const CONNECTION_BYTES: usize = 256 << 10;

/// The window that all calls share: the maximum of HTTP/2. It is never used up, so a client that reads slowly, for example
/// a paused watch, does not stop the others.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// The connection that the short calls of one client share.
#[derive(Default)]
pub(crate) struct Client(Mutex<Option<SendRequest<Bytes>>>);

/// Sends the messages of a call.
pub(super) struct Requests(SendStream<Bytes>, Arc<Account>);

/// Receives the messages of a call.
pub(super) struct Responses {
    /// The status, if the response consists only of headers.
    early: Option<HeaderMap>,
    messages: Messages<Received>,
    /// The memory of the message that is being received.
    charge: Charge,
    /// The staleness of a stale read, after its last message.
    pub(super) staleness: Option<http::HeaderValue>,
}

struct Received(RecvStream);

impl Client {
    /// Returns the shared connection, and opens it if necessary.
    async fn shared<B: Backend>(
        frontend: &Rc<Frontend<B>>,
        client: &frontend::Client,
    ) -> Result<SendRequest<Bytes>, Failure> {
        let mut shared = client.gateway.0.lock().await;
        if let Some(open) = shared.clone()
            && let Ok(ready) = open.ready().await
        {
            return Ok(ready);
        }
        Ok(shared.insert(Self::open(frontend, client).await?).clone())
    }

    /// Opens a connection. It is closed when its last user is dropped, or when its account is.
    async fn open<B: Backend>(
        frontend: &Rc<Frontend<B>>,
        client: &frontend::Client,
    ) -> Result<SendRequest<Bytes>, Failure> {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let serving = Rc::clone(frontend);
        let client = client.forwarded(Purpose::Gateway);
        spawn_local(async move {
            let _charge = client.account.charge(CONNECTION_BYTES);
            let served = serving.serve_http2(far, BytesMut::new(), Rc::new(client));
            if let Err(error) = served.await {
                tracing::debug!(%error, "the connection of the JSON gateway was closed");
            }
        });
        let mut settings = h2::client::Builder::new();
        settings
            .initial_window_size(WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (sender, connection) = settings.handshake(near).await.map_err(Failure::unavailable)?;
        spawn_local(connection);
        sender.ready().await.map_err(Failure::unavailable)
    }

    /// Begins a call. `metadata` contains the headers to forward.
    pub(super) async fn call<B: Backend>(
        frontend: &Rc<Frontend<B>>,
        client: &frontend::Client,
        call: Call,
        mut metadata: HeaderMap,
    ) -> Result<(Requests, impl Future<Output = Result<Responses, Failure>>), Failure> {
        // If a client does not read the responses of a stream, the server stops reading its requests. They then fill the
        // window of the connection, which would block its other calls.
        let mut connection = match call.kind() {
            Kind::Unary if !call.may_wait() => Self::shared(frontend, client).await?,
            _ => Self::open(frontend, client).await?,
        };
        // The host may select the keyspace.
        let host = metadata.remove(http::header::HOST);
        let host = host.as_ref().and_then(|host| host.to_str().ok()?.parse::<Authority>().ok());
        let host = host.unwrap_or(Authority::from_static("localhost"));
        let request = Request::builder()
            .method(Method::POST)
            .version(Version::HTTP_2)
            .uri(format!("http://{host}{}", call.path()))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let mut request = request.body(()).map_err(Failure::internal)?;
        request.headers_mut().extend(metadata);
        let (response, sending) =
            connection.send_request(request, false).map_err(Failure::unavailable)?;
        let charge = client.account.charge(0);
        let responses = async {
            let (head, body) = response.await.map_err(Failure::unavailable)?.into_parts();
            let is_early = head.headers.contains_key("grpc-status");
            let messages = Messages::new(Received(body), Encoding::Identity, u32::MAX as usize);
            Ok(Responses {
                early: is_early.then_some(head.headers),
                messages,
                charge,
                staleness: None,
            })
        };
        Ok((Requests(sending, Arc::clone(&client.account)), responses))
    }
}

impl Requests {
    /// Waits until the server accepts more data, because [`Requests::send`] buffers any amount. Never returns if the call
    /// has ended: its responses contain the reason.
    pub(super) async fn ready(&mut self) {
        self.0.reserve_capacity(1);
        while self.0.capacity() == 0 {
            let capacity = std::future::poll_fn(|context| self.0.poll_capacity(context)).await;
            if !matches!(capacity, Some(Ok(_))) {
                return std::future::pending().await;
            }
        }
    }

    pub(super) fn send(&mut self, message: Bytes) -> Result<(), Failure> {
        let length = u32::try_from(message.len()).map_err(Failure::internal)?;
        let mut prefix = BytesMut::with_capacity(PREFIX_BYTES + message.len());
        prefix.put_u8(0);
        prefix.put_u32(length);
        prefix.extend_from_slice(&message);
        self.0.send_data(self.1.hold(prefix.freeze()), false).map_err(Failure::unavailable)
    }

    pub(super) fn end(&mut self) -> Result<(), Failure> {
        self.0.send_data(Bytes::new(), true).map_err(Failure::unavailable)
    }
}

impl Responses {
    /// Returns the next message, or `None` after a successful call.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        self.charge.set(self.messages.next_size().await?.unwrap_or(0));
        if self.charge.is_closed() {
            return Err(Status::from(etcd::Error::TooManyRequests).into());
        }
        let message = self.messages.next_bytes().await?;
        self.charge.set(0);
        if let Some(message) = message {
            return Ok(Some(message));
        }
        let trailers = match self.early.take() {
            Some(headers) => Some(headers),
            None => self.messages.body_mut().0.trailers().await.map_err(Failure::unavailable)?,
        };
        self.staleness = trailers.as_ref().and_then(|trailers| trailers.get(STALENESS)).cloned();
        match trailers.as_ref().and_then(Failure::from_trailers) {
            Some(failure) => Err(failure),
            None => Ok(None),
        }
    }
}

impl Source for Received {
    async fn chunk(&mut self) -> Option<Result<Bytes, Status>> {
        let part = self.0.data().await?;
        let part = part.and_then(|part| {
            self.0.flow_control().release_capacity(part.len())?;
            Ok(part)
        });
        Some(part.map_err(|error| Status::internal(error.to_string())))
    }

    fn reserved_bytes(&self) -> usize {
        usize::MAX
    }

    fn is_ended(&self) -> bool {
        self.0.is_end_stream()
    }
}
