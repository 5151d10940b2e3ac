//! A frontend thread, with its connections and their calls.
//!
//! Frontend threads share only the [`ServerResources`]. All tasks of a thread share its [`Frontend`] through an [`Rc`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use admin::Admin;
use api::{Api, ApiResources, ApiServer, Client, Drain, Failure};
use bytes::{Bytes, BytesMut};
use consul::Consul;
use http::{HeaderMap, HeaderValue, Request};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use net::{Remote, Stream};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use crate::certificates::Certificates;
use crate::config::ServerConfig;
use crate::connection::{ConnectionState, Driver};
use crate::grpc::frame::Source;
use crate::grpc::metadata::{JSON_KEYSPACE, KEYSPACE};
use crate::http as pages;

/// The maximum size of a read from a socket.
const READ_BYTES: usize = 64 << 10;

/// The memory of a connection in addition to its buffers: its task, its socket and its tables of headers.
const CONNECTION_BYTES: usize = 24 << 10;
/// The maximum size of the buffers of TLS.
const TLS_BYTES: usize = 96 << 10;
/// The maximum size of each of the two buffers of HTTP/1, and so of the headers of a request.
const HTTP1_BUFFER_BYTES: usize = 64 << 10;
/// The size of the HTTP/1 buffers for Consul's clients, which need a connection for each blocking query.
const CONSUL_BUFFER_BYTES: usize = 16 << 10;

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
    /// Only the API for Consul's clients.
    Consul,
}

/// The first frame on a connection that a client should open to another node: GOAWAY (RFC 9113, section 6.8), which says
/// that the server has processed no request. Clients in Go do not use a connection that begins like this, and wait before
/// they try again. Those in Rust send a request too early, but learn that they can safely retry it.
const TURNED_AWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// How often a frontend checks whether its clients should use other nodes. The node measures its disks equally often.
const TURN_AWAY_INTERVAL: Duration = Duration::from_millis(500);

/// An accepted connection that was not yet taken over by a frontend.
pub(crate) enum Accepted {
    Client(ClientSocket),
    /// Another node forwards calls on it.
    Peer(Box<Stream>),
}

/// The connection of a client, before any handshake.
pub(crate) struct ClientSocket {
    pub(crate) socket: net::Accepted,
    pub(crate) peer: Remote,
    pub(crate) purpose: Purpose,
    pub(crate) tls: bool,
    /// The keyspace of the listener.
    pub(crate) keyspace: Option<Arc<str>>,
}

/// What all frontend threads share.
#[derive(Clone)]
pub(crate) struct ServerResources {
    pub(crate) api: ApiResources,
    pub(crate) admin: Arc<Admin>,
    pub(crate) config: Arc<ServerConfig>,
    pub(crate) tls: Option<Arc<net::tls::Acceptor>>,
    pub(crate) certificates: Arc<Certificates>,
}

/// The number of connections of a frontend. The acceptor uses it to balance the load.
pub(crate) type Load = Arc<AtomicUsize>;

/// The state that all tasks of a frontend thread share.
pub(crate) struct Frontend {
    pub(crate) api: Rc<Api>,
    /// Begins the calls.
    pub(crate) calls: ApiServer,
    pub(crate) config: Arc<ServerConfig>,
    /// Present on the thread for service discovery.
    pub(crate) consul: Option<Rc<Consul>>,
    /// The buffer for all reads from sockets.
    pub(crate) read_buffer: RefCell<Vec<u8>>,
    /// The queue of the connections that have started many calls in their last turn.
    pub(crate) busy_connections: tokio::sync::Mutex<()>,
    pub(crate) can_stop_turn: tokio::sync::Mutex<()>,
    http2: Arc<http2::Config>,
    tls: Option<Arc<net::tls::Acceptor>>,
    certificates: Arc<Certificates>,
    began: Instant,
    drain: Drain,
    /// The open HTTP/2 connections.
    open_connections: RefCell<BTreeMap<u64, Rc<ConnectionState>>>,
    next_connection_id: Cell<u64>,
    /// The number of open connections, including HTTP/1.
    connections: Cell<usize>,
    idle: Notify,
    load: Load,
    /// Notified when JSON streams must check whether they are [interrupted](Frontend::interrupted).
    interruption: Notify,
}

impl Frontend {
    pub(crate) fn new(
        node: node::Handle,
        resources: ServerResources,
        load: Load,
        seed: u64,
        discovery: Option<consul::Metrics>,
    ) -> Rc<Self> {
        let ServerResources { api, admin, config, tls, certificates } = resources;
        let (http2, drain) = (Arc::new(config.http2.clone()), api.drain.clone());
        let calls = ApiServer::start(node, api, admin, seed);
        let api = Rc::clone(&calls.api);
        let start =
            |metrics| Consul::start(Rc::clone(&api), config.consul.clone(), metrics, drain.clone());
        Rc::new(Frontend {
            consul: discovery.map(start),
            api,
            calls,
            config,
            read_buffer: RefCell::new(vec![0; READ_BYTES]),
            busy_connections: Default::default(),
            can_stop_turn: Default::default(),
            http2,
            tls,
            certificates,
            began: Instant::now(),
            drain,
            open_connections: RefCell::default(),
            next_connection_id: Cell::new(0),
            connections: Cell::new(0),
            idle: Notify::new(),
            load,
            interruption: Notify::new(),
        })
    }

    /// Serves connections until the server has to stop. Then waits for running calls, but at most for `drain_timeout`.
    pub(crate) async fn run(self: Rc<Self>, mut incoming: mpsc::Receiver<Accepted>) {
        tokio::task::spawn_local(Rc::clone(&self).turn_clients_away());
        tokio::task::spawn_local(Rc::clone(&self).end_outdated_connections());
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
        if let Some(consul) = &self.consul {
            consul.resign().await;
        }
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
        drop(self.drain.clone().wait_for(|drain| *drain).await);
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

    /// The name of the keyspace of a request that is not a gRPC call.
    pub(crate) fn select(&self, client: &Client, headers: &HeaderMap) -> Result<String, Failure> {
        let value = |name| headers.get(name).map(HeaderValue::as_bytes);
        let named = value(KEYSPACE).or(value(JSON_KEYSPACE));
        self.api.select_or(client, value("host"), named, catalog::DEFAULT_KEYSPACE)
    }

    /// Whether clients should use other nodes.
    pub(crate) fn turns_clients_away(&self) -> bool {
        self.api.keyspaces.catalog().node.status().turns_clients_away
    }

    /// Waits until the JSON calls of a client must end, for the same reasons for which HTTP/2 connections are drained.
    pub(crate) async fn interrupted(&self, client: &Client) {
        loop {
            tokio::select! {
                () = self.draining() => return,
                () = self.interruption.notified() => {}
            }
            if self.turns_clients_away() || self.api.is_outdated(client) {
                return;
            }
        }
    }

    fn open(self: &Rc<Self>, accepted: Accepted) {
        self.connections.set(self.connections.get() + 1);
        self.api.metrics.connections.inc();
        let (guard, frontend) = (ConnectionGuard(Rc::clone(self)), Rc::clone(self));
        let new = match accepted {
            Accepted::Client(new) => new,
            Accepted::Peer(mut stream) => {
                tokio::task::spawn_local(async move {
                    if let Err(error) = net::adopt(&mut stream) {
                        tracing::debug!(%error, "the connection of a node remains with the thread for peers");
                    }
                    frontend.calls.clone().serve_node(*stream).await;
                    drop(guard);
                });
                return;
            }
        };
        let client = self.api.new_client(new.peer, new.tls, new.keyspace.clone());
        let (account, peer, tls) = (Arc::clone(&client.account), client.peer, client.tls);
        let task = tokio::task::spawn_local(async move {
            let _charge = client.account.charge(if tls { TLS_BYTES } else { 0 } + CONNECTION_BYTES);
            if let Err(error) = frontend.serve(new, client).await {
                tracing::debug!(%peer, %error, "connection closed");
            }
            drop(guard);
        });
        account.served_by(task.abort_handle());
    }

    async fn serve(
        self: Rc<Self>,
        ClientSocket { socket, purpose, .. }: ClientSocket,
        mut client: Client,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let first = async {
            let socket = socket.open()?;
            let mut io = match &self.tls {
                Some(acceptor) if client.tls => {
                    acceptor.accept(socket).await.inspect_err(|error| {
                        self.certificates.check_failure(client.peer, error);
                        if acceptor.is_worth_logging(client.peer, error) {
                            let peer = client.peer;
                            tracing::warn!(%peer, %error, "rejected connection on client endpoint");
                        }
                    })?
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
            read = tokio::time::timeout(self.config.http2.header_timeout, first) => read??,
            () = draining => return Ok(()),
        };
        if input.is_empty() {
            return Ok(());
        }
        let certificate = net::certificate_of(&io);
        certificate.iter().for_each(|certificate| self.certificates.check_client(certificate));
        client.set_tls(net::server_name_of(&io), certificate.as_ref(), &self.config.api);
        drop(certificate);
        let client = Rc::new(client);
        let part = input.len().min(http2::PREFACE.len());
        if input[..part] != http2::PREFACE[..part] {
            return self
                .serve_http1(PrefixedSocket::new(io, input.freeze()), client, purpose)
                .await;
        }
        self.serve_http2(io, input, client, purpose).await
    }

    async fn serve_http1(
        self: Rc<Self>,
        io: PrefixedSocket,
        client: Rc<Client>,
        purpose: Purpose,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let mut builder = http1::Builder::new();
        // This timeout would also run between two requests, and simple clients do not connect again.
        builder.header_read_timeout(None);
        let is_consul = purpose == Purpose::Consul;
        let buffer_bytes = if is_consul { CONSUL_BUFFER_BYTES } else { HTTP1_BUFFER_BYTES };
        builder.max_buf_size(buffer_bytes);
        // Otherwise hyper copies each body into a buffer that it never shrinks, and for which the client is not charged.
        builder.writev(true);
        // Scripts look for `X-Consul-Index` in this spelling.
        builder.title_case_headers(is_consul);
        let _charge = client.account.charge(2 * buffer_bytes);
        let frontend = Rc::clone(&self);
        let service = service_fn(move |request: Request<Incoming>| {
            let (frontend, client) = (Rc::clone(&frontend), Rc::clone(&client));
            let (head, body) = request.into_parts();
            async move {
                let mut response =
                    pages::serve_http1(&frontend, &client, purpose, head, Http1Body(body)).await;
                if client.must_reconnect() {
                    response
                        .headers_mut()
                        .insert(http::header::CONNECTION, HeaderValue::from_static("close"));
                }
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
    async fn serve_http2(
        self: Rc<Self>,
        io: impl AsyncRead + AsyncWrite + Unpin,
        input: BytesMut,
        client: Rc<Client>,
        purpose: Purpose,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        // Monitoring must still work. Over HTTP/1 it does on all ports.
        let is_client = purpose != Purpose::Metrics;
        if is_client && self.turns_clients_away() {
            let mut io = io;
            io.write_all(&TURNED_AWAY).await?;
            return linger(io).await;
        }
        let connection = ConnectionState::new(
            client,
            purpose,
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
        // `Driver::poll` limits how long it runs, so tokio need not interrupt it.
        let outcome = tokio::task::unconstrained(driver.run()).await;
        drop(registered);
        linger(outcome?).await
    }

    /// Closes idle connections that are [too old](Api::is_outdated) for their keyspace. Others end with their next call.
    async fn end_outdated_connections(self: Rc<Self>) {
        let mut checked = 0;
        loop {
            tokio::time::sleep(self.config.api.election_timeout).await;
            let next = self.api.next_keyspace_id();
            if std::mem::replace(&mut checked, next) != next {
                self.interruption.notify_waiters();
                let connections = self.open_connections.borrow();
                let outdated = connections.values().filter(|one| self.api.is_outdated(&one.client));
                outdated.for_each(|one| one.drain());
            }
        }
    }

    /// Closes the connections of gRPC clients while they should use other nodes. Health checks and metrics over
    /// HTTP/1 still work.
    async fn turn_clients_away(self: Rc<Self>) {
        loop {
            tokio::time::sleep(TURN_AWAY_INTERVAL).await;
            if self.turns_clients_away() {
                self.interruption.notify_waiters();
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
struct ConnectionGuard(Rc<Frontend>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let frontend = &self.0;
        frontend.connections.set(frontend.connections.get() - 1);
        frontend.api.metrics.connections.dec();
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
    let _ended_or_timed_out = tokio::time::timeout(LINGER, rest).await;
    Ok(())
}

/// The body of an HTTP/1 request.
struct Http1Body(Incoming);

impl Source for Http1Body {
    async fn chunk(&mut self) -> Option<Result<Bytes, Failure>> {
        let frame = self.0.frame().await?;
        // Trailers have no meaning here.
        let data = frame.map(|frame| frame.into_data().unwrap_or_default());
        Some(data.map_err(|error| Failure::internal(error.to_string())))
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

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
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
