//! The task of an HTTP/2 connection.
//!
//! In each round, the task reads once, handles the received frames, polls the calls that were woken, and writes the
//! output. It continues while there is something to do, but only for a limited number of rounds, so that other
//! connections of the frontend thread get their turn.
//!
//! A turn also ends when it has started many calls, or handled many frames. Such connections then wait in one queue, and together
//! get as many turns as any other connection. So a flood on many connections hardly delays other clients.
//!
//! A call usually starts when its message has arrived. Then it has everything it needs, and nearly always ends with the
//! first poll. If a read contains only the beginning of a request, the call starts without its message, and waits for
//! it. So its timeout begins immediately.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::ops::ControlFlow;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http2::{Event, Head, StreamId, Tag};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use super::calls::Calls;
use super::{ConnectionState, RequestBody, StreamingBody};
use crate::frontend::Frontend;
use crate::request::{self, IncomingRequest};
use api::budget::Charge;

/// The maximum number of rounds before other connections get their turn.
const ROUNDS_MAX: u32 = 4;

/// The maximum number of calls that start in one turn.
const CALLS_MAX: u32 = 64;

/// A turn starts no more calls after this time.
const TURN_MAX: Duration = Duration::from_millis(5);

/// The maximum number of writes per round.
const WRITES_MAX: u32 = 8;

/// The maximum number of buffers in a vectored write.
const SLICES: usize = 32;

/// If the input buffer is empty and larger than this, its memory is freed.
const INPUT_KEPT_BYTES: usize = 4096;

/// The maximum number of requests per read that wait for their message. Further requests start without it.
const WAITING_LEN: usize = CALLS_MAX as usize;

/// Reads from and writes to the socket of a connection, until the connection ends.
pub(crate) struct Driver<I> {
    frontend: Rc<Frontend>,
    io: I,
    connection: Rc<ConnectionState>,
    /// The memory of the buffers and the calls.
    charge: Charge,
    input: BytesMut,
    /// Whether `input` may contain complete frames.
    has_frames: bool,
    /// The number of calls that have started in this turn.
    started: u32,
    /// When the driver has last begun to handle frames.
    handling_since: Duration,
    calls: Calls,
    /// The bodies that arrive in several parts, by the slot of their call.
    bodies: Vec<Option<Rc<StreamingBody>>>,
    /// Requests whose message has not arrived yet.
    waiting: VecDeque<(StreamId, Head)>,
    timer: Pin<Box<Sleep>>,
    /// Whether the socket may still have output in a buffer. Only TLS has one.
    is_unflushed: bool,
    /// The value of this field in `connection` that the driver has already handled.
    is_draining: bool,
}

impl<I: AsyncRead + AsyncWrite + Unpin> Driver<I> {
    /// Creates the driver of a connection. `input` contains the bytes that were already read.
    pub(crate) fn new(
        frontend: Rc<Frontend>,
        io: I,
        connection: Rc<ConnectionState>,
        input: BytesMut,
    ) -> Self {
        let timer = Box::pin(tokio::time::sleep(Duration::ZERO));
        Driver {
            frontend,
            io,
            charge: connection.client.account.charge(0),
            connection,
            input,
            // The client may not send anything more before it gets a response to these bytes.
            has_frames: true,
            started: 0,
            handling_since: Duration::ZERO,
            calls: Calls::default(),
            bodies: Vec::new(),
            waiting: VecDeque::new(),
            timer,
            is_unflushed: false,
            is_draining: false,
        }
    }

    /// Runs the connection. Returns the socket, so that the caller can close it gracefully.
    ///
    /// # Errors
    /// If reading or writing fails.
    pub(crate) async fn run(mut self) -> io::Result<I> {
        while std::future::poll_fn(|context| self.poll(context)).await?.is_continue() {
            let _first_in_queue = self.frontend.busy_connections.lock().await;
            tokio::task::yield_now().await;
        }
        Ok(self.io)
    }

    /// Runs one turn. Returns `Break` if the connection has ended, and `Continue` if it must queue for its next turn.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<ControlFlow<()>>> {
        self.connection.set_waker(context.waker());
        self.started = 0;
        self.connection.http2.borrow_mut().begin_turn();
        for _ in 0..ROUNDS_MAX {
            self.check_signals();
            let was_congested = self.connection.http2.borrow().is_congested();
            if !was_congested && !self.has_frames && self.read(context)? == Poll::Ready(0) {
                // The client has closed the connection, so the results of its calls are not needed.
                self.calls.clear();
                return Poll::Ready(Ok(ControlFlow::Break(())));
            }
            let has_handled = !was_congested && self.has_frames;
            if has_handled {
                self.handle(self.frontend.now());
            }
            let has_woken = self.calls.has_woken(context.waker());
            if has_woken {
                self.poll_calls();
            }
            let is_active = self.write(context)? | has_woken | has_handled;
            let (is_done, is_congested, http2_bytes) = {
                let http2 = self.connection.http2.borrow();
                (http2.is_done(), http2.is_congested(), http2.memory_bytes())
            };
            self.charge.set(http2_bytes + self.input.capacity() + self.calls.memory_bytes());
            if self.connection.client.account.is_closed() {
                return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
            }
            if is_done {
                self.calls.clear();
                return Poll::Ready(Ok(ControlFlow::Break(())));
            }
            if self.is_turn_over() {
                return Poll::Ready(Ok(ControlFlow::Continue(())));
            }
            // If the output was full before this round, the driver has not read. It can read now.
            let is_active = is_active | (was_congested && !is_congested);
            if !is_active && self.poll_timer(context).is_pending() {
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    fn is_turn_over(&self) -> bool {
        self.started >= CALLS_MAX || self.connection.http2.borrow().is_turn_over()
    }

    /// Checks whether the server has to stop.
    fn check_signals(&mut self) {
        if self.connection.is_draining.get() && !self.is_draining {
            self.is_draining = true;
            self.connection.http2.borrow_mut().shutdown();
            self.calls.wake_all();
        }
    }

    /// Reads once. Returns the number of bytes.
    fn read(&mut self, context: &mut Context<'_>) -> io::Result<Poll<usize>> {
        let mut buffer = self.frontend.read_buffer.borrow_mut();
        let mut buffer = ReadBuf::new(&mut buffer);
        match Pin::new(&mut self.io).poll_read(context, &mut buffer) {
            Poll::Pending => Ok(Poll::Pending),
            Poll::Ready(Err(error)) => Err(error),
            Poll::Ready(Ok(())) => {
                self.input.extend_from_slice(buffer.filled());
                self.has_frames = true;
                self.connection.client.account.count_transferred(buffer.filled().len());
                Ok(Poll::Ready(buffer.filled().len()))
            }
        }
    }

    /// Handles the received frames, until the turn is over.
    fn handle(&mut self, now: Duration) {
        self.handling_since = now;
        while self.started < CALLS_MAX {
            let event = self.connection.http2.borrow_mut().next_event(now, &mut self.input);
            self.has_frames = event.is_some() || self.is_turn_over();
            match event {
                None => break,
                Some(Event::Request { stream, head, end: true }) => {
                    self.start(stream, &head, RequestBody::Complete(None));
                }
                Some(Event::Request { stream, head, end: false }) => {
                    // Some clients send many heads before their messages. Growing in steps would copy them again and again.
                    if self.waiting.len() == 1 {
                        self.waiting.reserve_exact(WAITING_LEN);
                    }
                    self.waiting.push_back((stream, head));
                    if self.waiting.len() > WAITING_LEN {
                        self.start_oldest();
                    }
                }
                Some(Event::Data { stream, tag, bytes, end }) => {
                    self.data(stream, tag, bytes, end);
                }
                Some(Event::Reset { stream, tag, .. }) => {
                    self.waiting.retain(|(waiting, _)| *waiting != stream);
                    if let Some(tag) = tag {
                        self.end_body(tag);
                        self.calls.cancel(tag);
                    }
                }
                Some(Event::Failed(error)) => {
                    let peer = self.connection.client.peer;
                    tracing::debug!(%peer, %error, "the client violated the protocol");
                    self.waiting.clear();
                    self.calls.clear();
                }
            }
        }
        while !self.waiting.is_empty() {
            self.start_oldest();
        }
        // An idle connection keeps capacity for one waiting request.
        self.waiting.shrink_to(1);
        if self.input.is_empty() && self.input.capacity() > INPUT_KEPT_BYTES {
            self.input = BytesMut::new();
        }
    }

    /// Passes a part of a request's body to its call.
    fn data(&mut self, stream: StreamId, tag: Option<Tag>, bytes: Bytes, end: bool) {
        if let Some(Tag(slot)) = tag {
            match self.bodies.get(slot as usize) {
                Some(Some(body)) => {
                    body.push(bytes, end);
                    self.calls.wake(Tag(slot));
                }
                _ => self.connection.release(stream, bytes.len()),
            }
            return;
        }
        let Some(at) = self.waiting.iter().position(|(waiting, _)| *waiting == stream) else {
            // The call has already ended.
            self.connection.release(stream, bytes.len());
            return;
        };
        let Some((_, head)) = self.waiting.remove(at) else { return };
        if end {
            // A call that waits must not keep the whole buffer of the read.
            self.start(stream, &head, RequestBody::Complete(Some(Bytes::copy_from_slice(&bytes))));
        } else {
            let body = StreamingBody::new(&self.connection, stream);
            body.push(bytes, false);
            self.start(stream, &head, RequestBody::Streaming(body));
        }
    }

    /// Starts the oldest request that waits for its message, without the message.
    fn start_oldest(&mut self) {
        if let Some((stream, head)) = self.waiting.pop_front() {
            let body = StreamingBody::new(&self.connection, stream);
            self.start(stream, &head, RequestBody::Streaming(body));
        }
    }

    /// Starts a call.
    fn start(&mut self, stream: StreamId, head: &Head, body: RequestBody) {
        let tag = self.calls.reserve(stream, head.bytes());
        if let RequestBody::Streaming(body) = &body {
            let slot = tag.0 as usize;
            if self.bodies.len() <= slot {
                self.bodies.resize(slot + 1, None);
            }
            self.bodies[slot] = Some(Rc::clone(body));
        }
        let request = IncomingRequest { stream, head, body };
        let call = request::serve(&self.frontend, &self.connection, request);
        if self.calls.start(tag, call) {
            self.end_body(tag);
        } else {
            self.connection.http2.borrow_mut().set_tag(stream, Some(tag));
        }
        let is_late = self.frontend.now() > self.handling_since + TURN_MAX;
        self.started = if is_late { CALLS_MAX } else { self.started + 1 };
    }

    fn end_body(&mut self, tag: Tag) {
        if let Some(body) = self.bodies.get_mut(tag.0 as usize) {
            *body = None;
        }
    }

    /// Polls the calls that were woken.
    fn poll_calls(&mut self) {
        let (connection, bodies) = (&self.connection, &mut self.bodies);
        self.calls.poll_woken(|stream, Tag(slot)| {
            // The stream may still have to send queued data, but another call can use the slot now.
            connection.http2.borrow_mut().set_tag(stream, None);
            if let Some(body) = bodies.get_mut(slot as usize) {
                *body = None;
            }
        });
    }

    /// Writes as much output as the socket accepts. Returns whether the driver should run another round.
    fn write(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        let mut http2 = self.connection.http2.borrow_mut();
        let mut is_active = true;
        for _ in 0..WRITES_MAX {
            http2.pump();
            if http2.output_len() == 0 {
                if self.is_unflushed {
                    self.is_unflushed = Pin::new(&mut self.io).poll_flush(context)?.is_pending();
                }
                is_active = false;
                break;
            }
            let mut slices = [IoSlice::new(&[]); SLICES];
            let count = http2.slices(&mut slices);
            let io = Pin::new(&mut self.io);
            let written = match &slices[..count] {
                [one] => io.poll_write(context, one),
                many => io.poll_write_vectored(context, many),
            };
            match written {
                Poll::Pending => {
                    is_active = false;
                    break;
                }
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(bytes)) => {
                    http2.wrote(bytes);
                    self.connection.client.account.count_transferred(bytes);
                    self.is_unflushed = true;
                }
                Poll::Ready(Err(error)) => return Err(error),
            }
        }
        while let Some(tag) = http2.next_writable() {
            self.calls.wake(tag);
            is_active = true;
        }
        Ok(is_active)
    }

    /// Handles the next deadline of the connection. Returns `Pending` if it has not been reached.
    fn poll_timer(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let deadline = self.connection.http2.borrow().next_deadline();
        let at = self.frontend.instant(deadline);
        // Only ever set the timer to an earlier time. An unnecessary wake-up is cheaper than changing the timer in
        // every round.
        if at < self.timer.deadline() {
            self.timer.as_mut().reset(at);
        }
        ready!(self.timer.as_mut().poll(context));
        let now = self.frontend.now();
        let mut http2 = self.connection.http2.borrow_mut();
        if let Err(error) = http2.tick(now) {
            let peer = self.connection.client.peer;
            tracing::debug!(%peer, %error, "connection timed out");
        }
        let deadline = http2.next_deadline().max(now + Duration::from_millis(1));
        self.timer.as_mut().reset(self.frontend.instant(deadline));
        Poll::Ready(())
    }
}
