//! A frontend thread, with its connections, their calls and watches.
//!
//! Frontend threads share only what is in [`Shared`], so most calls need no lock. All tasks of a thread share its [`Frontend`]
//! through an [`Rc`]. Each frontend has its own watch hub, and its own subscription to the commits of the member.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use etcd::{Identity, Permissions, Proof};
use http::Request;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use mvcc::{Commit, Revision};
use net::{Remote, Stream};
use proto::etcdserverpb::ResponseHeader;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::sync::{Notify, broadcast, mpsc, watch};
use tokio::time::Instant;

use crate::auth::{Authenticator, ConnectionTokens};
use crate::backend::Backend;
use crate::budget::{Account, Budget};
use crate::config::Config;
use crate::connection::{ConnectionState, Driver};
use crate::gateway;
use crate::grpc::Status;
use crate::grpc::frame::Source;
use crate::http as pages;
use crate::metrics::Metrics;
use crate::read_index::ReadIndexBatch;
use crate::watch::Watches;

/// How many commits a waiting lock or election request may lag behind. If it lags further, it reads the state again.
const CHANGES_QUEUE_LEN: usize = 1024;

/// After this many commits, the connections can send the events before their queues fill up.
const COMMITS_AT_ONCE: usize = 128;

/// The maximum size of a read from a socket.
const READ_BYTES: usize = 64 << 10;

/// The memory of a connection in addition to its buffers: its task, its socket and its tables of headers.
const CONNECTION_BYTES: usize = 24 << 10;
/// The maximum size of the buffers of TLS.
const TLS_BYTES: usize = 96 << 10;
/// The maximum size of each of the two buffers of HTTP/1, and so of the headers of a request.
const HTTP1_BUFFER_BYTES: usize = 64 << 10;

/// The number of bytes that distinguish HTTP/2 from HTTP/1.
const PROTOCOL_BYTES: usize = 4;

/// When the server has to stop, it waits for this time for the first bytes of a new connection. The client may have
/// sent a request, and must be informed that it is not processed.
const FIRST_BYTES_GRACE: Duration = Duration::from_millis(100);

/// After the server has ended a connection, it continues to read for this time and up to this many bytes.
const LINGER: Duration = Duration::from_secs(1);
const LINGER_BYTES_MAX: usize = 1 << 20;

/// A time that is never reached.
const FAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The number of election timeouts without a leader after which streams that require a leader are ended.
const LEADERLESS_TICKS_MAX: u32 = 3;

/// What is served on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// gRPC and plain HTTP.
    Clients,
    /// Only gRPC.
    Grpc,
    /// Only plain HTTP, for clients.
    Http,
    /// Only health checks and metrics.
    Metrics,
    /// The gRPC calls of the JSON gateway, within the process.
    Gateway,
}

/// The first frame on a connection that a client should open to another member: GOAWAY (RFC 9113, section 6.8), which says
/// that the server has processed no request. Clients in Go do not use a connection that begins like this, and wait before
/// they try again. Those in Rust send a request too early, but learn that they can safely repeat it.
const TURNED_AWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// How often a frontend checks whether its clients should use other members.
const TURN_AWAY_INTERVAL: Duration = Duration::from_millis(100);

/// Logs why a client cannot use TLS, unless it has closed the connection, like a port scan.
fn report(peer: Remote, error: &std::io::Error) {
    if error.kind() == std::io::ErrorKind::InvalidData {
        tracing::warn!(%peer, %error, "rejected connection on client endpoint");
    }
}

/// How a client is connected.
pub(crate) struct Client {
    pub(crate) peer: Remote,
    pub(crate) purpose: Purpose,
    pub(crate) tls: bool,
    /// The user that its certificate names, if the server trusts these names.
    pub(crate) certificate: Option<Arc<Identity>>,
    pub(crate) tokens: ConnectionTokens,
    pub(crate) account: Arc<Account>,
    /// Executes the JSON requests of this connection.
    pub(crate) gateway: gateway::Client,
}

impl Client {
    /// A client without a certificate.
    pub(crate) fn new(peer: Remote, purpose: Purpose, tls: bool, account: Arc<Account>) -> Self {
        let (tokens, gateway) = (ConnectionTokens::default(), gateway::Client::default());
        Self { peer, purpose, tls, certificate: None, tokens, account, gateway }
    }
}

/// An accepted connection that was not yet taken over by a frontend.
pub(crate) struct Accepted {
    pub(crate) socket: net::Accepted,
    pub(crate) peer: Remote,
    pub(crate) purpose: Purpose,
    pub(crate) tls: bool,
}

/// What all frontend threads share.
#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) config: Arc<Config>,
    pub(crate) tls: Option<Arc<net::tls::Acceptor>>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) drain: Drain,
}

/// The number of connections of a frontend. The acceptor uses it to balance the load.
pub(crate) type Load = Arc<AtomicUsize>;

/// Becomes true when the server has to stop.
pub(crate) type Drain = watch::Receiver<bool>;

/// The state that all tasks of a frontend thread share.
pub(crate) struct Frontend<B> {
    pub(crate) backend: B,
    pub(crate) config: Arc<Config>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) permissions: RefCell<Permissions>,
    pub(crate) budget: Arc<Budget>,
    /// New commits, for requests that wait for a change of a key. `None` means that some commits may be missing, and
    /// that the receiver must read the state again.
    pub(crate) changes: broadcast::Sender<Option<Arc<Commit>>>,
    pub(crate) watches: Watches,
    pub(crate) read_index: ReadIndexBatch,
    /// The buffer for all reads from sockets.
    pub(crate) read_buffer: RefCell<Vec<u8>>,
    /// The queue of the connections that have started many calls in their last turn.
    pub(crate) busy_connections: tokio::sync::Mutex<()>,
    http2: Arc<http2::Config>,
    tls: Option<Arc<net::tls::Acceptor>>,
    began: Instant,
    drain: Drain,
    /// The open HTTP/2 connections.
    open_connections: RefCell<BTreeMap<u64, Rc<ConnectionState>>>,
    next_connection_id: Cell<u64>,
    /// The number of open connections, including HTTP/1.
    connections: Cell<usize>,
    idle: Notify,
    load: Load,
}

impl<B: Backend> Frontend<B> {
    pub(crate) fn new(backend: B, shared: Shared, load: Load, seed: u64) -> Rc<Frontend<B>> {
        let Shared { config, tls, metrics, authenticator, budget, drain } = shared;
        let raft_status = backend.raft_status();
        let watch_config = etcd::watch::Config {
            cluster_id: raft_status.cluster_id,
            member_id: raft_status.member_id,
            limits: config.watch_limits,
            seed,
        };
        let http2 = Arc::new(config.http2());
        let (revision, slow) = (backend.view().revision(), metrics.slow_watchers.clone());
        let watches = Watches::new(watch_config, revision, raft_status.term, slow);
        Rc::new(Frontend {
            backend,
            config,
            metrics,
            authenticator,
            permissions: RefCell::default(),
            budget,
            changes: broadcast::Sender::new(CHANGES_QUEUE_LEN),
            watches,
            read_index: ReadIndexBatch::default(),
            read_buffer: RefCell::new(vec![0; READ_BYTES]),
            busy_connections: Default::default(),
            http2,
            tls,
            began: Instant::now(),
            drain,
            open_connections: RefCell::default(),
            next_connection_id: Cell::new(0),
            connections: Cell::new(0),
            idle: Notify::new(),
            load,
        })
    }

    /// Serves connections until the server has to stop. Then waits for running calls, but at most for `drain_timeout`.
    pub(crate) async fn run(self: Rc<Self>, mut incoming: mpsc::Receiver<Accepted>) {
        tokio::task::spawn_local(Rc::clone(&self).follow_commits());
        tokio::task::spawn_local(Rc::clone(&self).watch_for_leader_loss());
        tokio::task::spawn_local(Rc::clone(&self).turn_clients_away());
        tokio::task::spawn_local(crate::watch::drive(Rc::clone(&self)));
        loop {
            tokio::select! {
                accepted = incoming.recv() => match accepted {
                    Some(accepted) => self.open(accepted),
                    None => break,
                },
                () = self.draining() => break,
            }
        }
        // The acceptor assigns the last connections.
        while let Some(accepted) = incoming.recv().await {
            self.open(accepted);
        }
        for connection in self.open_connections.borrow().values() {
            connection.drain();
        }
        let idle = async {
            while self.connections.get() > 0 {
                self.idle.notified().await;
            }
        };
        if tokio::time::timeout(self.config.drain_timeout, idle).await.is_err() {
            let connections = self.connections.get();
            tracing::warn!(
                connections,
                "connections are still open at the end of the drain timeout"
            );
        }
    }

    /// Waits until the server has to stop.
    pub(crate) async fn draining(&self) {
        // An error means that the server was dropped without a shutdown.
        let _ = self.drain.clone().wait_for(|drain| *drain).await;
    }

    /// The current time of the clock that the HTTP/2 connections use.
    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Converts a time of that clock.
    pub(crate) fn instant(&self, at: Duration) -> Instant {
        // If the time cannot be represented, use one that is far enough in the future.
        self.began.checked_add(at).unwrap_or_else(|| Instant::now() + FAR)
    }

    /// Sets the fields of a response header that identify this member and its term.
    pub(crate) fn fill_header(&self, header: &mut ResponseHeader) {
        let raft_status = self.backend.raft_status();
        header.cluster_id = raft_status.cluster_id;
        header.member_id = raft_status.member_id;
        header.raft_term = raft_status.term;
    }

    /// The header of a response that is based on `revision`.
    pub(crate) fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        let mut header = ResponseHeader { revision: revision.0, ..Default::default() };
        self.fill_header(&mut header);
        Some(header)
    }

    /// Whether authentication is enabled, as far as this member has applied the log.
    pub(crate) fn is_auth_enabled(&self) -> Result<bool, etcd::Error> {
        self.permissions.borrow_mut().is_enabled(&self.backend.view())
    }

    fn open(self: &Rc<Self>, accepted: Accepted) {
        self.connections.set(self.connections.get() + 1);
        self.metrics.connections.inc();
        let (guard, frontend) = (ConnectionGuard(Rc::clone(self)), Rc::clone(self));
        let Accepted { socket, peer, purpose, tls } = accepted;
        let account = self.budget.open(peer);
        let client = Client::new(peer, purpose, tls, Arc::clone(&account));
        let task = tokio::task::spawn_local(async move {
            let _charge = client.account.charge(if tls { TLS_BYTES } else { 0 } + CONNECTION_BYTES);
            if let Err(error) = frontend.serve(socket, client).await {
                tracing::debug!(%peer, %error, "connection closed");
            }
            drop(guard);
        });
        account.served_by(task.abort_handle());
    }

    async fn serve(
        self: Rc<Self>,
        socket: net::Accepted,
        mut client: Client,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let first = async {
            let socket = socket.open()?;
            let mut io = match &self.tls {
                Some(acceptor) if client.tls => {
                    acceptor.accept(socket).await.inspect_err(|error| report(client.peer, error))?
                }
                _ => Stream::Left(socket),
            };
            let input = first_bytes(&mut io).await?;
            Ok::<_, std::io::Error>((io, input))
        };
        let draining = async {
            self.draining().await;
            tokio::time::sleep(FIRST_BYTES_GRACE).await;
        };
        let (io, input) = tokio::select! {
            read = tokio::time::timeout(self.config.header_timeout, first) => read??,
            () = draining => return Ok(()),
        };
        if input.is_empty() {
            return Ok(());
        }
        if self.config.auth.trusts_common_names {
            let name = net::certificate_of(&io).map(|certificate| certificate.common_name());
            client.certificate =
                name.map(|name| Arc::new(Identity { name, proof: Proof::Certificate }));
        }
        let client = Rc::new(client);
        let part = input.len().min(http2::PREFACE.len());
        if input[..part] != http2::PREFACE[..part] {
            return self.serve_http1(PrefixedSocket::new(io, input.freeze()), client).await;
        }
        self.serve_http2(io, input, client).await
    }

    async fn serve_http1(
        self: Rc<Self>,
        io: PrefixedSocket,
        client: Rc<Client>,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(self.config.header_timeout);
        builder.max_buf_size(HTTP1_BUFFER_BYTES);
        let _charge = client.account.charge(2 * HTTP1_BUFFER_BYTES);
        let frontend = Rc::clone(&self);
        let service = service_fn(move |request: Request<Incoming>| {
            let (frontend, client) = (Rc::clone(&frontend), Rc::clone(&client));
            let (head, body) = request.into_parts();
            async move {
                let response = pages::serve(&frontend, &client, head, Http1Body(body)).await;
                Ok::<_, Infallible>(response.map(|body| match body {
                    pages::Body::Whole(bytes) => pages::Body::Whole(client.account.hold(bytes)),
                    lines => lines,
                }))
            }
        });
        let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));
        tokio::select! {
            result = connection.as_mut() => return Ok(result?),
            () = self.draining() => connection.as_mut().graceful_shutdown(),
        }
        Ok(connection.await?)
    }

    /// Serves an HTTP/2 connection. `input` contains the bytes that were already read.
    pub(crate) async fn serve_http2(
        self: Rc<Self>,
        io: impl AsyncRead + AsyncWrite + Unpin,
        input: BytesMut,
        client: Rc<Client>,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        // Monitoring must still work. Over HTTP/1 it does on all ports.
        let is_client = client.purpose != Purpose::Metrics;
        if is_client && self.backend.raft_status().turns_clients_away {
            let mut io = io;
            io.write_all(&TURNED_AWAY).await?;
            return linger(io).await;
        }
        let connection = ConnectionState::new(
            client,
            http2::Connection::new(self.now(), Arc::clone(&self.http2)),
        );
        let number = self.next_connection_id.get();
        self.next_connection_id.set(number + 1);
        self.open_connections.borrow_mut().insert(number, Rc::clone(&connection));
        if *self.drain.borrow() {
            connection.drain();
        }
        let registered = Registered(&self.open_connections, number);
        let driver = Driver::new(Rc::clone(&self), io, connection, input);
        // `Driver::poll` limits how long it runs, so tokio's cooperative budget is not needed.
        let outcome = tokio::task::unconstrained(driver.run()).await;
        drop(registered);
        linger(outcome?).await
    }

    /// Subscribes to the commits of the member, and passes them to watches and waiting requests.
    async fn follow_commits(self: Rc<Self>) {
        let mut commits = Vec::new();
        loop {
            let mut feed = self.backend.subscribe();
            Watches::skip_to_current(&self);
            // Sending fails if no request waits. This is not an error.
            let _ = self.changes.send(None);
            while feed.recv_many(&mut commits, COMMITS_AT_ONCE).await > 0 {
                Watches::publish(&self, &commits);
                for commit in commits.drain(..) {
                    let _ = self.changes.send(Some(commit));
                }
                if !feed.is_empty() {
                    tokio::task::yield_now().await;
                }
            }
            if *self.drain.borrow() {
                return;
            }
            tracing::warn!("the subscription to commits ended; watches read the missed changes");
            // When the member has stopped, every subscription ends immediately. Do not retry in a busy loop.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Ends the streams that require a leader when there has been no leader for too long.
    async fn watch_for_leader_loss(self: Rc<Self>) {
        let mut interval = tokio::time::interval(self.config.election_timeout);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut leaderless = 0;
        loop {
            interval.tick().await;
            if self.backend.raft_status().leader.is_some() {
                leaderless = 0;
                continue;
            }
            leaderless += 1;
            if leaderless >= LEADERLESS_TICKS_MAX {
                for connection in self.open_connections.borrow().values() {
                    connection.lost_leader();
                }
            }
        }
    }
}

impl<B: Backend> Frontend<B> {
    /// Closes the connections of gRPC clients while they should use other members. Health checks and metrics over
    /// HTTP/1 still work.
    async fn turn_clients_away(self: Rc<Self>) {
        loop {
            tokio::time::sleep(TURN_AWAY_INTERVAL).await;
            if self.backend.raft_status().turns_clients_away {
                for connection in self.open_connections.borrow().values() {
                    connection.drain();
                }
            }
        }
    }
}

/// Removes a connection from the open ones, also if its task is aborted.
struct Registered<'a>(&'a RefCell<BTreeMap<u64, Rc<ConnectionState>>>, u64);

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.0.borrow_mut().remove(&self.1);
    }
}

/// Updates the number of connections when the task of a connection ends for any reason.
struct ConnectionGuard<B>(Rc<Frontend<B>>);

impl<B> Drop for ConnectionGuard<B> {
    fn drop(&mut self) {
        let frontend = &self.0;
        frontend.connections.set(frontend.connections.get() - 1);
        frontend.metrics.connections.dec();
        frontend.load.fetch_sub(1, Ordering::Relaxed);
        if frontend.connections.get() == 0 {
            frontend.idle.notify_one();
        }
    }
}

/// Closes a connection without losing what was written last.
///
/// If the socket were closed with unread data, the operating system would send a reset, and the client could lose the last
/// response. So this function reads until the client closes the connection.
async fn linger(
    mut io: impl AsyncRead + AsyncWrite + Unpin,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    io.shutdown().await?;
    let rest = async {
        let mut left = LINGER_BYTES_MAX;
        let mut buffer = [0; 1024];
        while left > 0 {
            match io.read(&mut buffer).await {
                Ok(0) | Err(_) => break,
                Ok(bytes) => left = left.saturating_sub(bytes),
            }
        }
    };
    // The result does not matter, because the connection has ended.
    let _ = tokio::time::timeout(LINGER, rest).await;
    Ok(())
}

/// The body of an HTTP/1 request.
struct Http1Body(Incoming);

impl Source for Http1Body {
    async fn chunk(&mut self) -> Option<Result<Bytes, Status>> {
        let frame = self.0.frame().await?;
        // Trailers have no meaning here.
        let data = frame.map(|frame| frame.into_data().unwrap_or_default());
        Some(data.map_err(|error| Status::internal(error.to_string())))
    }

    fn is_ended(&self) -> bool {
        self.0.is_end_stream()
    }
}

/// Reads enough bytes to distinguish HTTP/2 from HTTP/1. Returns none if the client disconnects before.
async fn first_bytes(io: &mut Stream) -> std::io::Result<BytesMut> {
    let mut input = BytesMut::new();
    // No HTTP/1 method begins with these bytes.
    while input.len() < PROTOCOL_BYTES && http2::PREFACE.starts_with(&input) {
        if io.read_buf(&mut input).await? == 0 {
            return Ok(BytesMut::new());
        }
    }
    Ok(input)
}

/// A socket from which some bytes were already read. They are returned first.
struct PrefixedSocket {
    first: Bytes,
    io: Stream,
}

impl PrefixedSocket {
    fn new(io: Stream, first: Bytes) -> PrefixedSocket {
        PrefixedSocket { first, io }
    }
}

impl AsyncRead for PrefixedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        if self.first.is_empty() {
            return Pin::new(&mut self.io).poll_read(context, buffer);
        }
        let length = self.first.len().min(buffer.remaining());
        buffer.put_slice(&self.first.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PrefixedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_flush(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
