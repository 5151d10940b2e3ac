//! An HTTP/2 connection with its calls.
//!
//! A single task owns the socket, the protocol state ([`http2`]) and all calls of a connection. When it has read a
//! request, it starts the call and polls it immediately. Then it writes the responses of all calls with one system
//! call. So a call that does not have to wait needs no task, no channel and no wake-up. A call that has to wait is
//! stored as a future in the task.
//!
//! - [`ConnectionState`]: the state that the task shares with its calls
//! - [`RequestBody`]: the body of a request
//! - [`ResponseStream`]: the messages that a call sends
//! - `calls`: the running calls
//! - `driver`: the task
//!
//! `INVARIANT:` the protocol state is only borrowed within a single function of this module, and never while a call is
//! polled.

mod body;
mod calls;
mod driver;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etcd::Error;
use http2::{Connection, Fields, StreamId};
use tokio::sync::mpsc;

use crate::frontend::{Client, Purpose};
use crate::grpc::Status;
use crate::grpc::metadata::{JSON_STALENESS, KEYSPACE, STALENESS, staleness_value};
use crate::grpc::status::code_bytes;

pub(crate) use body::{RequestBody, StreamingBody, Unconsumed};
pub(crate) use driver::Driver;

/// Larger parts of a response are sent without a copy.
const COPIED_BYTES_MAX: usize = 4096;
/// A client that holds a thread must take this much to count as reading.
const PROGRESS_BYTES: usize = 256 << 10;
/// The head of a gRPC response.
const GRPC_HEAD: Fields = Fields::Static(&[("content-type", "application/grpc")]);
/// Tells clients that a failed request has changed nothing. The error alone may not be enough: etcd returns "database
/// space exceeded" also for a write that it has executed.
const WITHOUT_EFFECT: (&str, Bytes) = ("quorate-effect", Bytes::from_static(b"none"));
/// The usual trailers of a successful call.
const GRPC_OK: Fields = Fields::Static(&[("grpc-status", "0")]);
/// The headers and trailers that most responses contain.
pub(crate) const INDEXED_FIELDS: &[(&str, &str)] =
    &[("content-type", "application/grpc"), ("grpc-status", "0")];

/// The state that the task of a connection shares with its calls.
pub(crate) struct ConnectionState {
    pub(crate) client: Rc<Client>,
    http2: RefCell<Connection>,
    /// The server has to stop.
    is_draining: Cell<bool>,
    /// Wakes the task of the connection.
    waker: RefCell<Option<Waker>>,
}

impl ConnectionState {
    pub(crate) fn new(client: Rc<Client>, http2: Connection) -> Rc<ConnectionState> {
        Rc::new(ConnectionState {
            client,
            http2: RefCell::new(http2),
            is_draining: Cell::new(false),
            waker: RefCell::default(),
        })
    }

    /// Begins a graceful shutdown: ends the streams, and closes the connection when its other calls have ended.
    pub(crate) fn drain(&self) {
        self.is_draining.set(true);
        self.wake();
    }

    /// Stores the waker of the connection's task.
    fn set_waker(&self, waker: &Waker) {
        let mut stored = self.waker.borrow_mut();
        if !stored.as_ref().is_some_and(|stored| stored.will_wake(waker)) {
            *stored = Some(waker.clone());
        }
    }

    fn wake(&self) {
        if let Some(waker) = &*self.waker.borrow() {
            waker.wake_by_ref();
        }
    }

    /// Waits until the server stops. Calls without a time limit must end then. The task of the connection polls all calls when this happens.
    pub(crate) async fn interrupted(&self) -> Status {
        poll_fn(|_| {
            if self.is_draining.get() {
                return Poll::Ready(Error::Stopped.into());
            }
            Poll::Pending
        })
        .await
    }

    /// Sends the response of a call with a single message, and its staleness if it is a stale read.
    pub(crate) fn respond(&self, stream: StreamId, message: Bytes, staleness: Option<Duration>) {
        let mut http2 = self.http2.borrow_mut();
        self.send_grpc_head(&mut http2, stream);
        self.send_data(&mut http2, stream, message);
        http2.send_trailers(stream, success(staleness));
    }

    /// Begins a response. A node that forwards calls cannot check their credentials, so it is told the tenant.
    fn send_grpc_head(&self, http2: &mut Connection, stream: StreamId) {
        match self.client.account.tenant().filter(|_| self.client.purpose == Purpose::Forwarded) {
            None => http2.send_head(stream, 200, &GRPC_HEAD, false),
            Some(tenant) => {
                let grpc = ("content-type", Bytes::from_static(b"application/grpc"));
                let fields = Fields::Dynamic(vec![grpc, (KEYSPACE, tenant.name.clone().into())]);
                http2.send_head(stream, 200, &fields, false);
            }
        }
    }

    /// Ends a call that has sent nothing yet with an error.
    pub(crate) fn fail(&self, stream: StreamId, status: &Status) {
        let mut fields = vec![("content-type", Bytes::from_static(b"application/grpc"))];
        fields.extend(status_fields(status));
        fields.extend(status.is_without_effect.then_some(WITHOUT_EFFECT));
        self.http2.borrow_mut().send_head(stream, 200, &Fields::Dynamic(fields), true);
    }

    /// Sends a part of a response. If it has to wait for the client, it counts against the memory budget.
    fn send_data(&self, http2: &mut Connection, stream: StreamId, part: Bytes) {
        let copy = |output: &mut Vec<u8>| output.extend_from_slice(&part);
        if part.len() > COPIED_BYTES_MAX || http2.write_through(stream, part.len(), copy).is_none()
        {
            http2.send_data(stream, self.client.account.hold(part), false);
        }
    }

    /// Sends the response to a plain HTTP request.
    pub(crate) fn send_page(&self, stream: StreamId, response: &http::Response<Bytes>) {
        let mut fields = page_fields(response.headers());
        let body = response.body().clone();
        fields.push(("content-length", body.len().to_string().into()));
        let mut http2 = self.http2.borrow_mut();
        let is_empty = body.is_empty();
        http2.send_head(stream, response.status().as_u16(), &Fields::Dynamic(fields), is_empty);
        if !is_empty {
            http2.send_data(stream, self.client.account.hold(body), true);
        }
    }

    fn release(&self, stream: StreamId, bytes: usize) {
        self.http2.borrow_mut().release(stream, bytes);
    }
}

/// The headers of a plain HTTP response.
fn page_fields(headers: &http::HeaderMap) -> Vec<(&'static str, Bytes)> {
    // The pages set no other headers.
    const NAMES: [&str; 8] = [
        "content-type",
        "x-content-type-options",
        "allow",
        "grpc-metadata-content-type",
        JSON_STALENESS,
        "access-control-allow-origin",
        "access-control-allow-methods",
        "access-control-allow-headers",
    ];
    let value = |name| headers.get(name).map(|value| Bytes::copy_from_slice(value.as_bytes()));
    NAMES.into_iter().filter_map(|name| Some((name, value(name)?))).collect()
}

/// The trailers of a successful call.
fn success(staleness: Option<Duration>) -> Fields {
    let Some(staleness) = staleness else { return GRPC_OK };
    let status = ("grpc-status", Bytes::from_static(b"0"));
    Fields::Dynamic(vec![status, (STALENESS, staleness_value(staleness))])
}

fn status_fields(status: &Status) -> [(&'static str, Bytes); 2] {
    [("grpc-status", code_bytes(status.code)), ("grpc-message", status.message_header())]
}

/// The response messages of a call.
pub(crate) struct ResponseStream {
    connection: Rc<ConnectionState>,
    stream: StreamId,
}

impl ResponseStream {
    /// Begins the response.
    pub(crate) fn open(connection: &Rc<ConnectionState>, stream: StreamId) -> ResponseStream {
        connection.send_grpc_head(&mut connection.http2.borrow_mut(), stream);
        ResponseStream { connection: Rc::clone(connection), stream }
    }

    /// Begins the response to a plain HTTP request.
    pub(crate) fn plain(
        connection: &Rc<ConnectionState>,
        stream: StreamId,
        head: &http::response::Parts,
    ) -> ResponseStream {
        let fields = Fields::Dynamic(page_fields(&head.headers));
        connection.http2.borrow_mut().send_head(stream, head.status.as_u16(), &fields, false);
        ResponseStream { connection: Rc::clone(connection), stream }
    }

    /// Ends a response that began with [`ResponseStream::plain`].
    pub(crate) fn end_plain(&self) {
        self.connection.http2.borrow_mut().send_data(self.stream, Bytes::new(), true);
    }

    /// Waits until the client has received enough of the queued messages.
    pub(crate) async fn writable(&self) {
        // No waker is needed: the task of the connection polls the call when the stream becomes writable.
        poll_fn(|_| match self.connection.http2.borrow_mut().poll_writable(self.stream) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        })
        .await;
    }

    /// Sends a message, which must include its prefix. Waits first until the stream is writable.
    pub(crate) async fn send(&self, message: Bytes) {
        self.writable().await;
        self.put(message, None);
    }

    /// Sends a message in one or two parts. Large parts are not copied.
    pub(crate) fn put(&self, first: Bytes, second: Option<Bytes>) {
        let mut http2 = self.connection.http2.borrow_mut();
        for part in std::iter::once(first).chain(second) {
            self.connection.send_data(&mut http2, self.stream, part);
        }
    }

    /// Sends a message of `len` bytes by writing it directly into the output. Returns `None` if it cannot be sent
    /// immediately.
    pub(crate) fn write_through(&self, len: usize, write: impl FnOnce(&mut Vec<u8>)) -> Option<()> {
        self.connection.http2.borrow_mut().write_through(self.stream, len, write)
    }

    /// Ends the response with a status.
    pub(crate) fn end(&self, outcome: &Result<(), Status>, staleness: Option<Duration>) {
        let trailers = match outcome {
            Ok(()) => success(staleness),
            Err(status) => Fields::Dynamic(status_fields(status).into()),
        };
        self.connection.http2.borrow_mut().send_trailers(self.stream, trailers);
    }

    /// Runs `work` on a new thread, and sends the messages that it produces. At most `queue_len` messages are queued
    /// between the threads. A thread of the pool would be missing for other calls while the client does not read.
    ///
    /// # Errors
    /// If the messages wait for `stall_max` in total, before the client has taken another [`PROGRESS_BYTES`].
    pub(crate) async fn send_from_thread<T: Send + 'static>(
        &self,
        queue_len: usize,
        stall_max: Duration,
        work: impl FnOnce(MessageSender) -> Result<T, Status> + Send + 'static,
    ) -> Result<Result<T, Status>, Stalled> {
        let (sender, mut receiver) = mpsc::channel(queue_len);
        let (done, outcome) = tokio::sync::oneshot::channel();
        let thread = std::thread::Builder::new().name("send".to_owned());
        if let Err(error) = thread.spawn(move || drop(done.send(work(MessageSender(sender))))) {
            return Ok(Err(Status::internal(format!("cannot start a thread: {error}"))));
        }
        let (mut patience, mut sent_bytes) = (stall_max, 0);
        while let Some(message) = receiver.recv().await {
            let began = Instant::now();
            sent_bytes += message.len();
            tokio::time::timeout(patience, self.send(message)).await.map_err(|_| Stalled)?;
            patience = patience.saturating_sub(began.elapsed());
            if sent_bytes >= PROGRESS_BYTES {
                (patience, sent_bytes) = (stall_max, 0);
            }
        }
        Ok(outcome.await.unwrap_or_else(|_| Err(Status::internal("a worker thread failed"))))
    }
}

/// The client does not read its messages.
pub(crate) struct Stalled;

/// Sends response messages from another thread.
pub(crate) struct MessageSender(mpsc::Sender<Bytes>);

/// The client has disconnected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Disconnected;

impl MessageSender {
    /// Whether the client has disconnected.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Sends a message. Blocks while the queue is full.
    pub(crate) fn send(&self, message: Bytes) -> Result<(), Disconnected> {
        self.0.blocking_send(message).map_err(|_| Disconnected)
    }
}
