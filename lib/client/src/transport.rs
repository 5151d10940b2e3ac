//! One HTTP/2 connection: its calls, their flow control, and the pings that detect a silent server.
//!
//! The caller's task hands its request directly to `h2`. Only the connection and each stream of requests have a task of their own.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::batched::Batched;
use crate::config::Config;
use crate::error::Failure;

/// How many calls that have timed out a connection remembers, to ignore their late responses.
const RESET_STREAMS_REMEMBERED: usize = 10_000;

/// The number of concurrent calls until the server has announced its limit (RFC 9113 §6.5.2).
const FIRST_STREAMS_MAX: usize = 100;

/// The body of a request.
#[derive(Debug)]
pub(crate) enum Messages {
    One(Bytes),
    Many(mpsc::Receiver<Bytes>),
}

/// A handle to a connection. The connection ends when all handles and calls are dropped.
#[derive(Debug)]
pub(crate) struct Transport {
    sender: SendRequest<Bytes>,
    activity: Arc<Activity>,
}

impl Transport {
    /// Begins HTTP/2 on a stream, and drives the connection in a task of the current runtime.
    pub(crate) async fn open(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        config: &Config,
    ) -> Result<Self, h2::Error> {
        let (sender, mut connection) = h2::client::Builder::new()
            .enable_push(false)
            .initial_max_send_streams(FIRST_STREAMS_MAX)
            .initial_window_size(config.window_bytes)
            .initial_connection_window_size(config.connection_window_bytes)
            .max_header_list_size(64 * 1024)
            // After many calls have timed out, their late responses must not end the connection.
            .max_concurrent_reset_streams(RESET_STREAMS_REMEMBERED)
            .max_local_error_reset_streams(None)
            .handshake(Batched::new(stream))
            .await?;
        let pings = connection.ping_pong().expect("a new connection has its handle for pings");
        let activity = Arc::new(Activity::new());
        let silence = Arc::clone(&activity).until_silent(
            pings,
            config.keep_alive_interval,
            config.keep_alive_timeout,
        );
        // When the connection ends, its open calls return an error.
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ended = connection => {}
                () = silence => {}
            }
        });
        Ok(Self { sender, activity })
    }

    /// Whether the connection accepts no further calls.
    pub(crate) fn is_closed(&self) -> bool {
        let ready = self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop()));
        matches!(ready, Poll::Ready(Err(_)))
    }

    /// Queues a request. Beyond the server's limit for concurrent calls, it waits inside of `h2`.
    pub(crate) fn send(&self, head: http::Request<()>, body: Messages) -> Result<Sent, Failure> {
        let queued = self.sender.clone().send_request(head, false);
        let (response, mut stream) = queued.map_err(|error| Failure::NotSent(error.to_string()))?;
        let mut call = OpenCall::new(&self.activity);
        match body {
            Messages::One(message) => {
                let _response_has_the_error = stream.send_data(message, true);
            }
            Messages::Many(messages) => {
                call.forwarder = Some(tokio::spawn(forward(messages, stream)))
            }
        }
        Ok(Sent { response, call })
    }
}

/// Sends messages until their queue or the call ends. They stay in the bounded queue while the server grants no window.
async fn forward(mut messages: mpsc::Receiver<Bytes>, mut stream: SendStream<Bytes>) -> Option<()> {
    loop {
        let message = tokio::select! {
            biased;
            _reset = poll_fn(|cx| stream.poll_reset(cx)) => return None,
            message = messages.recv() => message,
        };
        let Some(message) = message else { return stream.send_data(Bytes::new(), true).ok() };
        stream.reserve_capacity(1);
        while stream.capacity() == 0 {
            poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
        }
        stream.send_data(message, false).ok()?;
    }
}

/// A call that waits for its response. Dropping it cancels the call.
pub(crate) struct Sent {
    response: ResponseFuture,
    call: OpenCall,
}

impl Sent {
    pub(crate) async fn response(self) -> Result<http::Response<Incoming>, Failure> {
        let Self { response, mut call } = self;
        let response = response.await.map_err(|error| {
            if is_not_processed(&error) {
                Failure::NotSent(error.to_string())
            } else {
                call.lost(&error)
            }
        })?;
        // From now on, the caller ends its requests and the response separately.
        call.forwarder = None;
        *call.activity.received_at() = Instant::now();
        Ok(response.map(|stream| Incoming { stream, call }))
    }
}

/// Whether the server has guaranteed that it did not process the request (RFC 9113 §6.8 and §8.7): the request came
/// after the last one that a stopping server accepts, or the server refused the stream.
fn is_not_processed(error: &h2::Error) -> bool {
    let reason = error.reason();
    error.is_remote()
        && (error.is_go_away() && reason == Some(Reason::NO_ERROR)
            || error.is_reset() && reason == Some(Reason::REFUSED_STREAM))
}

/// The body of a response. Its functions are cancel safe.
#[derive(Debug)]
pub(crate) struct Incoming {
    stream: RecvStream,
    call: OpenCall,
}

impl Incoming {
    /// Returns the next bytes, or `None` if only the trailers remain.
    pub(crate) async fn data(&mut self) -> Result<Option<Bytes>, Failure> {
        let data = self.stream.data().await.transpose().map_err(|error| self.call.lost(&error))?;
        if let Some(data) = &data {
            let _call_has_ended = self.stream.flow_control().release_capacity(data.len());
            *self.call.activity.received_at() = Instant::now();
        }
        Ok(data)
    }

    pub(crate) async fn trailers(&mut self) -> Result<Option<http::HeaderMap>, Failure> {
        self.stream.trailers().await.map_err(|error| self.call.lost(&error))
    }
}

/// Counts as an open call until it is dropped.
#[derive(Debug)]
struct OpenCall {
    activity: Arc<Activity>,
    /// The task of [`forward`], as long as it must end with this call.
    forwarder: Option<JoinHandle<Option<()>>>,
}

impl OpenCall {
    fn new(activity: &Arc<Activity>) -> Self {
        if activity.calls.fetch_add(1, Ordering::SeqCst) == 0 {
            activity.call_began.notify_one();
        }
        Self { activity: Arc::clone(activity), forwarder: None }
    }

    fn lost(&self, error: &h2::Error) -> Failure {
        if self.activity.is_silent.load(Ordering::SeqCst) {
            return Failure::Lost("the server has not answered a ping in time".into());
        }
        match error.reason() {
            Some(reason) if error.is_remote() && error.is_reset() => Failure::of_reset(reason),
            _ => Failure::Lost(error.to_string()),
        }
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.activity.calls.fetch_sub(1, Ordering::SeqCst);
        if let Some(forwarder) = &self.forwarder {
            forwarder.abort();
        }
    }
}

/// Decides when a connection needs a ping.
#[derive(Debug)]
struct Activity {
    calls: AtomicUsize,
    call_began: Notify,
    received_at: Mutex<Instant>,
    is_silent: AtomicBool,
}

impl Activity {
    fn new() -> Self {
        Self {
            calls: AtomicUsize::new(0),
            call_began: Notify::new(),
            received_at: Mutex::new(Instant::now()),
            is_silent: AtomicBool::new(false),
        }
    }

    fn received_at(&self) -> MutexGuard<'_, Instant> {
        self.received_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns when a ping has had no answer in time.
    async fn until_silent(
        self: Arc<Self>,
        mut pings: PingPong,
        interval: Duration,
        timeout: Duration,
    ) {
        loop {
            let quiet = self.received_at().elapsed();
            if quiet < interval {
                tokio::time::sleep(interval - quiet).await;
            } else if self.calls.load(Ordering::SeqCst) == 0 {
                // etcd closes a connection that has pings but no calls.
                self.call_began.notified().await;
            } else if let Ok(Ok(_)) =
                tokio::time::timeout(timeout, pings.ping(Ping::opaque())).await
            {
                *self.received_at() = Instant::now();
            } else {
                self.is_silent.store(true, Ordering::SeqCst);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(1);
    const LONG: Duration = Duration::from_secs(60);

    fn config(keep_alive_timeout: Duration) -> Config {
        Config {
            keep_alive_interval: SHORT,
            keep_alive_timeout,
            ..Config::new(["server:1"]).unwrap()
        }
    }

    fn send(transport: &Transport, body: Messages) -> Sent {
        transport.send(http::Request::post("http://server/").body(()).unwrap(), body).unwrap()
    }

    /// Connects to a server that serves one call at a time, and returns the body of each request. Its task ends with the connection.
    async fn echo_server() -> (Transport, JoinHandle<()>) {
        let (near, far) = tokio::io::duplex(4096);
        let server = tokio::spawn(async move {
            let handshake = h2::server::Builder::new().max_concurrent_streams(1).handshake(far);
            let mut connection = handshake.await.unwrap();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                tokio::spawn(async move {
                    let mut body = request.into_body();
                    let mut all = Vec::new();
                    while let Some(data) = body.data().await.transpose()? {
                        body.flow_control().release_capacity(data.len())?;
                        all.extend_from_slice(&data);
                    }
                    respond
                        .send_response(http::Response::new(()), false)?
                        .send_data(Bytes::from(all), true)
                });
            }
        });
        let transport = Transport::open(near, &config(LONG)).await.unwrap();
        // After a call, the client knows the limit.
        received_bytes(send(&transport, Messages::One(Bytes::new()))).await;
        (transport, server)
    }

    async fn received_bytes(sent: Sent) -> usize {
        let mut body = sent.response().await.unwrap().into_body();
        let mut bytes = 0;
        while let Some(data) = body.data().await.unwrap() {
            bytes += data.len();
        }
        bytes
    }

    /// Lets the other tasks of this thread run until they wait.
    async fn settle() {
        for _ in 0..1000 {
            tokio::task::yield_now().await;
        }
    }

    async fn soon<T>(future: impl Future<Output = T>) -> T {
        tokio::time::timeout(LONG, future).await.unwrap()
    }

    #[tokio::test]
    async fn calls_beyond_the_limit_and_the_windows_wait_also_behind_cancelled_ones() {
        let (transport, server) = soon(echo_server()).await;
        let large = Bytes::from(vec![0; 2 << 20]);
        let (_open_requests, endless) = mpsc::channel(1);
        let cancelled = [Messages::Many(endless), Messages::One(large.clone())]
            .map(|body| send(&transport, body));
        let unary = send(&transport, Messages::One(large.clone()));
        let (requests, queue) = mpsc::channel(2);
        let streaming = send(&transport, Messages::Many(queue));
        requests.try_send(large.clone()).unwrap();
        requests.try_send(large.clone()).unwrap();

        settle().await;
        assert_eq!(requests.capacity(), 1, "without a window, messages stay in their queue");
        drop((cancelled, requests, transport));
        assert_eq!(soon(received_bytes(unary)).await, large.len());
        assert_eq!(soon(received_bytes(streaming)).await, 2 * large.len());
        soon(server).await.unwrap();
    }

    /// The caller of a watch may pause while events arrive.
    #[tokio::test]
    async fn many_unread_small_messages_do_not_end_the_connection() {
        const COUNT: usize = 5_000;
        let (near, far) = tokio::io::duplex(1 << 20);
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(far).await.unwrap();
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                let mut body = respond.send_response(http::Response::new(()), false).unwrap();
                for number in 1..=COUNT {
                    body.send_data(Bytes::from_static(&[0; 40]), number == COUNT).unwrap();
                }
            }
        });
        let transport = Transport::open(near, &Config::new(["server:1"]).unwrap()).await.unwrap();
        let paused = send(&transport, Messages::One(Bytes::new()));
        let read = send(&transport, Messages::One(Bytes::new()));
        assert_eq!(soon(received_bytes(read)).await, 40 * COUNT);
        assert_eq!(soon(received_bytes(paused)).await, 40 * COUNT);
    }

    #[tokio::test]
    async fn an_idle_connection_ends_with_its_handle() {
        let (transport, server) = soon(echo_server()).await;
        settle().await;
        drop(transport);
        soon(server).await.unwrap();
    }

    #[tokio::test]
    async fn a_silent_server_loses_the_open_calls_and_later_ones_are_not_sent() {
        let (near, _silent) = tokio::io::duplex(4096);
        let idle = Transport::open(near, &config(SHORT)).await.unwrap();
        let (near, _silent) = tokio::io::duplex(4096);
        let transport = Transport::open(near, &config(SHORT)).await.unwrap();

        let sent = send(&transport, Messages::One(Bytes::new()));
        let failure = soon(sent.response()).await.unwrap_err();
        assert!(matches!(&failure, Failure::Lost(text) if text.contains("ping")), "{failure}");
        assert!(transport.is_closed());
        let head = http::Request::post("http://server/").body(()).unwrap();
        assert!(matches!(
            transport.send(head, Messages::One(Bytes::new())),
            Err(Failure::NotSent(_))
        ));

        assert!(!idle.is_closed(), "a connection has no pings before a call begins");
        assert!(soon(send(&idle, Messages::One(Bytes::new())).response()).await.is_err());
    }
}
