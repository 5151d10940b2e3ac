//! What a protocol provides for a call: its requests, and a way to send a stream of responses.
//!
//! Only the few steps that read a single request are generic, so a put or a get needs no dynamic call and no box. Streams use
//! trait objects, so their handlers are compiled once for all protocols.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::failure::Failure;

/// The memory of a running call without its messages.
pub(crate) const CALL_BYTES: usize = 6 << 10;

/// A client whose stream occupies a thread must receive this many bytes within the stall timeout.
const PROGRESS_BYTES: usize = 256 << 10;

/// The result of an asynchronous method of a trait object.
pub type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// The encoded requests of a call. Each has at most [`ApiConfig::message_bytes_max`](crate::ApiConfig::message_bytes_max) bytes.
pub trait Requests: 'static {
    /// Waits until the size of the next request is known. `None` if reading it will fail, or at the end.
    fn next_size(&mut self) -> impl Future<Output = Result<Option<usize>, Failure>>;

    /// The call has reserved this much memory for the next request, so the client may send all of it at once.
    fn set_reserved(&mut self, _bytes: usize) {}

    /// Returns the next request, or `None` at the end.
    fn next(&mut self) -> impl Future<Output = Result<Option<Bytes>, Failure>>;

    /// Returns the request of a call that must have exactly one.
    fn only(&mut self) -> impl Future<Output = Result<Bytes, Failure>>;
}

/// [`Requests`] as a trait object.
pub trait RequestStream {
    /// Returns the next request, or `None` at the end.
    fn next_request(&mut self) -> LocalFuture<'_, Result<Option<Bytes>, Failure>>;
}

impl<R: Requests> RequestStream for R {
    fn next_request(&mut self) -> LocalFuture<'_, Result<Option<Bytes>, Failure>> {
        Box::pin(self.next())
    }
}

/// The protocol's side of a stream or a waiting call: it opens the stream of responses, and reports interruptions.
pub trait Responder {
    /// Begins a stream of responses. The API calls this at most once, when it has accepted the call.
    fn open(&self) -> Rc<dyn ResponseStream>;

    /// Waits until the client must use another connection, for example because the server stops.
    fn interrupted(&self) -> impl Future<Output = ()>;
}

/// Sends [encoded](crate::message) responses, with their prefixes.
pub trait ResponseStream {
    /// Whether the client has received enough of the queued responses.
    fn poll_writable(&self, context: &mut Context<'_>) -> Poll<()>;

    /// Queues one or more whole responses, in one or two parts, and charges the client for them.
    fn put(&self, first: Bytes, second: Option<Bytes>);

    /// Lets `write` append a response of `len` bytes directly to the output. `None` if the caller must use `put` instead.
    fn write_through(&self, _len: usize, _write: &dyn Fn(&mut Vec<u8>)) -> Option<()> {
        None
    }
}

impl dyn ResponseStream + '_ {
    /// Waits until the client has received enough of the queued responses.
    pub fn writable(&self) -> impl Future<Output = ()> {
        poll_fn(|context| self.poll_writable(context))
    }

    /// Sends a response as soon as the stream is writable.
    pub async fn send(&self, message: Bytes) {
        self.writable().await;
        self.put(message, None);
    }

    /// Runs `work` on a new thread, and sends the messages that it produces. At most `queue_len` messages are queued between the threads.
    /// It does not use the pool, because a client that stops reading would block a thread that other calls need.
    ///
    /// # Errors
    /// If the messages wait for `stall_max` in total, before the client has taken another 256 KiB.
    pub async fn send_from_thread<T: Send + 'static>(
        &self,
        queue_len: usize,
        stall_max: Duration,
        work: impl FnOnce(MessageSender) -> Result<T, Failure> + Send + 'static,
    ) -> Result<Result<T, Failure>, Stalled> {
        let (sender, mut receiver) = mpsc::channel(queue_len);
        let (done, outcome) = tokio::sync::oneshot::channel();
        let thread = std::thread::Builder::new().name("send".to_owned());
        if let Err(error) = thread.spawn(move || drop(done.send(work(MessageSender(sender))))) {
            return Ok(Err(Failure::internal(format!("cannot start a thread: {error}"))));
        }
        let mut patience = stall_max;
        let mut sent_bytes = 0;
        while let Some(message) = receiver.recv().await {
            let began = Instant::now();
            sent_bytes += message.len();
            tokio::time::timeout(patience, self.send(message)).await.map_err(|_| Stalled)?;
            patience = patience.saturating_sub(began.elapsed());
            if sent_bytes >= PROGRESS_BYTES {
                patience = stall_max;
                sent_bytes = 0;
            }
        }
        Ok(outcome.await.unwrap_or_else(|_| Err(Failure::internal("a worker thread failed"))))
    }
}

/// The client does not read its messages.
pub struct Stalled;

/// Sends response messages from another thread.
pub struct MessageSender(mpsc::Sender<Bytes>);

/// The client has disconnected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Disconnected;

impl MessageSender {
    /// Whether the client has disconnected.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Sends a message. Blocks while the queue is full.
    pub fn send(&self, message: Bytes) -> Result<(), Disconnected> {
        self.0.blocking_send(message).map_err(|_| Disconnected)
    }
}

/// Begins the stream of responses: [`Responder::open`].
pub type OpenStream<'a> = &'a dyn Fn() -> Rc<dyn ResponseStream>;
