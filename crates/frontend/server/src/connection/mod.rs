//! An HTTP/2 connection with its calls.
//!
//! A single task owns the socket, the protocol state ([`http2`]) and all calls of a connection. When it has read a
//! request, it starts the call and polls it immediately. Then it writes the responses of all calls with one system
//! call. So a call that does not have to wait needs no task, no channel and no wake-up. A call that has to wait is
//! stored as a future in the task.
//!
//! - [`ConnectionState`]: the state that the task shares with its calls
//! - [`RequestBody`]: the body of a request
//! - [`Http2Stream`]: the messages that a call sends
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
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use api::{Client, Failure, ResponseStream};
use bytes::Bytes;
use http2::{Connection, Fields, StreamId};

use crate::frontend::Purpose;
use crate::grpc::metadata::{JSON_STALENESS, STALENESS, staleness_value};
use crate::grpc::status;

pub(crate) use body::{RequestBody, StreamingBody, Unconsumed};
pub(crate) use driver::Driver;

/// Larger parts of a response are sent without a copy.
const COPIED_BYTES_MAX: usize = 4096;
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
    pub(crate) purpose: Purpose,
    http2: RefCell<Connection>,
    /// The server has to stop.
    is_draining: Cell<bool>,
    /// Wakes the task of the connection.
    waker: RefCell<Option<Waker>>,
}

impl ConnectionState {
    pub(crate) fn new(
        client: Rc<Client>,
        purpose: Purpose,
        http2: Connection,
    ) -> Rc<ConnectionState> {
        Rc::new(ConnectionState {
            client,
            purpose,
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
    pub(crate) fn interrupted(&self) -> impl Future<Output = ()> {
        poll_fn(|_| if self.is_draining.get() { Poll::Ready(()) } else { Poll::Pending })
    }

    /// Sends the response of a call with a single message, and its staleness if it is a stale read.
    pub(crate) fn respond(&self, stream: StreamId, message: Bytes, staleness: Option<Duration>) {
        let mut http2 = self.http2.borrow_mut();
        http2.send_head(stream, 200, &GRPC_HEAD, false);
        self.send_data(&mut http2, stream, message);
        http2.send_trailers(stream, success(staleness));
    }

    /// Ends a call that has sent nothing yet with an error.
    pub(crate) fn fail(&self, stream: StreamId, failure: &Failure) {
        let mut fields = vec![("content-type", Bytes::from_static(b"application/grpc"))];
        fields.extend(status::fields(failure));
        fields.extend(failure.is_without_effect.then_some(WITHOUT_EFFECT));
        self.http2.borrow_mut().send_head(stream, 200, &Fields::Dynamic(fields), true);
    }

    /// Ends a call whose stream of responses is open.
    pub(crate) fn end_stream(&self, stream: StreamId, outcome: Result<Option<Duration>, &Failure>) {
        let trailers =
            outcome.map_or_else(|failure| Fields::Dynamic(status::fields(failure).into()), success);
        self.http2.borrow_mut().send_trailers(stream, trailers);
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
        "location",
        "allow",
        "grpc-metadata-content-type",
        JSON_STALENESS,
        "access-control-allow-origin",
        "access-control-allow-methods",
        "access-control-allow-headers",
    ];
    let value = |name| headers.get(name).map(|value| Bytes::copy_from_slice(value.as_bytes()));
    let names = NAMES.into_iter().chain(crate::console::HEADERS.map(|(name, _)| name));
    let names = names.chain(consul::RESPONSE_HEADERS);
    names.filter_map(|name| Some((name, value(name)?))).collect()
}

/// The trailers of a successful call.
fn success(staleness: Option<Duration>) -> Fields {
    let Some(staleness) = staleness else { return GRPC_OK };
    let status = ("grpc-status", Bytes::from_static(b"0"));
    Fields::Dynamic(vec![status, (STALENESS, staleness_value(staleness))])
}

/// The response messages of a call.
pub(crate) struct Http2Stream {
    connection: Rc<ConnectionState>,
    stream: StreamId,
}

impl Http2Stream {
    /// Begins the response.
    pub(crate) fn open(connection: &Rc<ConnectionState>, stream: StreamId) -> Http2Stream {
        connection.http2.borrow_mut().send_head(stream, 200, &GRPC_HEAD, false);
        Http2Stream { connection: Rc::clone(connection), stream }
    }

    /// Begins the response to a plain HTTP request.
    pub(crate) fn plain(
        connection: &Rc<ConnectionState>,
        stream: StreamId,
        head: &http::response::Parts,
    ) -> Http2Stream {
        let fields = Fields::Dynamic(page_fields(&head.headers));
        connection.http2.borrow_mut().send_head(stream, head.status.as_u16(), &fields, false);
        Http2Stream { connection: Rc::clone(connection), stream }
    }

    /// Ends a response that began with [`Http2Stream::plain`].
    pub(crate) fn end_plain(&self) {
        self.connection.http2.borrow_mut().send_data(self.stream, Bytes::new(), true);
    }
}

impl ResponseStream for Http2Stream {
    // No waker is needed: the task of the connection polls the call when the stream becomes writable.
    fn poll_writable(&self, _: &mut Context<'_>) -> Poll<()> {
        match self.connection.http2.borrow_mut().poll_writable(self.stream) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }

    fn put(&self, first: Bytes, second: Option<Bytes>) {
        let mut http2 = self.connection.http2.borrow_mut();
        for part in std::iter::once(first).chain(second) {
            self.connection.send_data(&mut http2, self.stream, part);
        }
    }

    fn write_through(&self, len: usize, write: &dyn Fn(&mut Vec<u8>)) -> Option<()> {
        self.connection.http2.borrow_mut().write_through(self.stream, len, write)
    }
}
