//! Serves a request of an HTTP/2 connection: passes a gRPC call to the API, and other requests to the pages.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;

use api::{Call, Failure, Reply, Responder, ResponseStream};
use bytes::Bytes;
use http::StatusCode;
use http2::{Head, Method, StreamId};
use tokio::sync::mpsc;

use crate::access::Sender;
use crate::connection::{ConnectionState, Http2Stream, RequestBody};
use crate::frontend::{Frontend, Purpose};
use crate::grpc::frame::{Messages, Source};
use crate::grpc::metadata::{self, is_grpc};
use crate::http::{self as pages, Body};

/// The flow-control window of a stream that loads a keyspace.
const IMPORT_WINDOW_BYTES: usize = 1 << 20;

/// A request whose headers have arrived.
pub(crate) struct IncomingRequest<'a> {
    pub(crate) stream: StreamId,
    pub(crate) head: &'a Head,
    pub(crate) body: RequestBody,
}

/// Runs a request, and sends the response on its stream.
pub(crate) fn serve(
    frontend: &Rc<Frontend>,
    connection: &Rc<ConnectionState>,
    request: IncomingRequest<'_>,
) -> Pin<Box<dyn Future<Output = ()>>> {
    let IncomingRequest { stream, head, body } = request;
    let sender =
        match frontend.config.access.check(&metadata::provenance(connection.client.tls, head)) {
            Ok(sender) => sender,
            Err(refusal) => {
                connection.send_page(stream, &refusal);
                return Box::pin(std::future::ready(()));
            }
        };
    let client = sender.client(&connection.client);
    if !is_grpc(head) || !matches!(connection.purpose, Purpose::Clients | Purpose::Grpc) {
        let head = pages::head_of(head);
        let (frontend, connection) = (Rc::clone(frontend), Rc::clone(connection));
        return Box::pin(async move {
            match head {
                Ok(head) => serve_plain(&frontend, &connection, (stream, sender), head, body).await,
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
    let path = std::str::from_utf8(head.path()).unwrap_or("");
    let Some(call) = Call::of(path) else {
        connection.fail(stream, &Failure::unimplemented(api::unknown_method(path)));
        return Box::pin(std::future::ready(()));
    };
    let host = head.authority();
    let (call_head, encoding) = metadata::read(call, host, |index| head.known_header(index));
    let client = if metadata::is_of_proxy(head) { client.without_certificate() } else { client };
    let pending = frontend.calls.begin(client, call_head);
    if call == Call::KeyspaceImport {
        body.widen(IMPORT_WINDOW_BYTES);
    }
    let messages = Messages::new(body, encoding, frontend.config.api.message_bytes_max());
    let responder =
        GrpcResponder { connection: Rc::clone(connection), stream, is_open: Cell::new(false) };
    Box::pin(async move { responder.finish(pending.run(messages, &responder).await) })
}

/// Sends the responses and the status of a gRPC call.
struct GrpcResponder {
    connection: Rc<ConnectionState>,
    stream: StreamId,
    /// Whether a stream of responses has begun.
    is_open: Cell<bool>,
}

impl Responder for GrpcResponder {
    fn open(&self) -> Rc<dyn ResponseStream> {
        self.is_open.set(true);
        Rc::new(Http2Stream::open(&self.connection, self.stream))
    }

    fn interrupted(&self) -> impl Future<Output = ()> {
        self.connection.interrupted()
    }
}

impl GrpcResponder {
    fn finish(&self, outcome: Result<Reply, Failure>) {
        let (connection, stream) = (&self.connection, self.stream);
        match outcome {
            Ok(Reply { message: Some(message), staleness }) => {
                connection.respond(stream, message, staleness)
            }
            Ok(Reply { message: None, staleness }) => connection.end_stream(stream, Ok(staleness)),
            Err(failure) if self.is_open.get() => connection.end_stream(stream, Err(&failure)),
            Err(failure) => {
                connection.fail(stream, &failure);
                if connection.client.must_reconnect() {
                    connection.drain();
                }
            }
        }
    }
}

/// Serves a request that is not a gRPC call, and sends the response.
async fn serve_plain(
    frontend: &Rc<Frontend>,
    connection: &Rc<ConnectionState>,
    (stream, sender): (StreamId, Sender),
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
        let response = pages::serve(
            frontend,
            sender.client(&connection.client),
            connection.purpose,
            head,
            ReceivedBody(received),
        )
        .await;
        if connection.client.must_reconnect() {
            connection.drain();
        }
        let (head, body) = response.into_parts();
        match body {
            Body::Whole(bytes) => {
                connection.send_page(stream, &http::Response::from_parts(head, bytes));
            }
            Body::Lines(mut lines) => {
                let responses = Http2Stream::plain(connection, stream, &head);
                while let Some(line) = poll_fn(|context| lines.poll_next(context)).await {
                    <dyn ResponseStream>::send(&responses, line).await;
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
struct ReceivedBody(mpsc::Receiver<Result<Bytes, Failure>>);

impl Source for ReceivedBody {
    async fn chunk(&mut self) -> Option<Result<Bytes, Failure>> {
        self.0.recv().await
    }

    fn is_ended(&self) -> bool {
        self.0.is_closed() && self.0.is_empty()
    }
}
