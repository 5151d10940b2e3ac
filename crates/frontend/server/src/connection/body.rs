//! The body of a request.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use http2::StreamId;

use super::ConnectionState;
use crate::grpc::frame::Source;
use api::Failure;
use api::budget::{Account, Charge};

/// The received bytes of a body that are not yet part of a complete message.
pub(crate) struct Unconsumed {
    bytes: usize,
    /// How many of them a reservation covers.
    reserved_bytes: usize,
    charge: Charge,
}

impl Unconsumed {
    pub(crate) fn new(account: &Arc<Account>) -> Self {
        Self { bytes: 0, reserved_bytes: 0, charge: account.charge(0) }
    }

    pub(crate) fn add(&mut self, bytes: usize) {
        self.set(self.bytes + bytes);
    }

    pub(crate) fn remove(&mut self, bytes: usize) {
        self.set(self.bytes - bytes);
    }

    /// Updates the count and its charge to the memory budget. A growing buffer is up to twice as large as its content.
    fn set(&mut self, bytes: usize) {
        self.bytes = bytes;
        self.charge.set(2 * bytes.saturating_sub(self.reserved_bytes));
    }
}

/// The body of a request.
pub(crate) enum RequestBody {
    /// The whole body. `None` if it is empty, or was already read.
    Complete(Option<Bytes>),
    /// A body that arrives in several parts.
    Streaming(Rc<StreamingBody>),
}

/// A body that arrives in several parts. The flow-control window of the stream limits how much data it contains.
pub(crate) struct StreamingBody {
    connection: Rc<ConnectionState>,
    stream: StreamId,
    parts: RefCell<Parts>,
}

struct Parts {
    /// Also counts the entries of `waiting`, because a client can send parts of one byte.
    unconsumed: Unconsumed,
    waiting: VecDeque<Bytes>,
    ended: bool,
}

impl StreamingBody {
    pub(super) fn new(connection: &Rc<ConnectionState>, stream: StreamId) -> Rc<StreamingBody> {
        Rc::new(StreamingBody {
            connection: Rc::clone(connection),
            stream,
            parts: RefCell::new(Parts {
                unconsumed: Unconsumed::new(&connection.client.account),
                waiting: VecDeque::new(),
                ended: false,
            }),
        })
    }

    /// Adds a part. The caller must wake the call.
    pub(super) fn push(&self, part: Bytes, end: bool) {
        let mut parts = self.parts.borrow_mut();
        if !part.is_empty() {
            parts.unconsumed.add(part.len() + size_of::<Bytes>());
            // A part keeps the whole buffer of a read in memory. A call with a reservation takes it at once.
            let is_expected = parts.unconsumed.bytes <= parts.unconsumed.reserved_bytes;
            parts.waiting.push_back(if is_expected { part } else { Bytes::copy_from_slice(&part) });
        }
        parts.ended |= end;
    }
}

impl RequestBody {
    /// The call has reserved memory for a message of this size, so the client may send all of it at once.
    pub(crate) fn set_reserved(&self, bytes: usize) {
        if let RequestBody::Streaming(body) = self {
            let unconsumed = &mut body.parts.borrow_mut().unconsumed;
            unconsumed.reserved_bytes = bytes;
            unconsumed.add(0);
            self.widen(bytes);
        }
    }

    /// Allows the client to send this many bytes more before the call reads them.
    pub(crate) fn widen(&self, bytes: usize) {
        if let RequestBody::Streaming(body) = self {
            let more = u32::try_from(bytes.min(1 << 30)).expect("it is limited");
            body.connection.http2.borrow_mut().widen(body.stream, more);
        }
    }
}

impl Source for RequestBody {
    async fn chunk(&mut self) -> Option<Result<Bytes, Failure>> {
        match self {
            RequestBody::Complete(bytes) => bytes.take().map(Ok),
            // No waker is needed: the task of the connection polls the call when a part arrives.
            RequestBody::Streaming(body) => {
                let part = poll_fn(|_| {
                    let mut parts = body.parts.borrow_mut();
                    // The charge covers only the entries that are in use.
                    let len = parts.waiting.len();
                    if parts.waiting.capacity() > 4 * len.max(4) {
                        parts.waiting.shrink_to(2 * len);
                    }
                    match parts.waiting.pop_front() {
                        Some(part) => Poll::Ready(Some(part)),
                        None if parts.ended => Poll::Ready(None),
                        None => Poll::Pending,
                    }
                });
                let part = part.await?;
                body.parts.borrow_mut().unconsumed.remove(size_of::<Bytes>());
                body.connection.release(body.stream, part.len());
                Some(Ok(part))
            }
        }
    }

    fn consumed(&mut self, bytes: usize) {
        if let RequestBody::Streaming(body) = self {
            body.parts.borrow_mut().unconsumed.remove(bytes);
        }
    }

    fn reserved_bytes(&self) -> usize {
        match self {
            RequestBody::Complete(_) => 0,
            RequestBody::Streaming(body) => body.parts.borrow().unconsumed.reserved_bytes,
        }
    }

    fn is_ended(&self) -> bool {
        match self {
            RequestBody::Complete(bytes) => bytes.is_none(),
            RequestBody::Streaming(body) => {
                let parts = body.parts.borrow();
                parts.ended && parts.waiting.is_empty()
            }
        }
    }
}
