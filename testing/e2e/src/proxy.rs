//! The TCP proxy of all tests. It can delay, hold or discard bytes, and close connections. It needs no privileges.
//!
//! For each new connection, the user of the proxy chooses a [`Route`]: the server, and a [`Filter`] for each direction. The proxy
//! forwards the end of a stream after all delayed bytes. The opposite direction stays open.
//!
//! Each direction has one thread that reads and one that writes, so a filter may block. Threads also keep short delays, whereas the
//! timers of tokio are late by up to 2 ms, which is too much for a measurement.
//!
//! Caveat: the bytes of one connection are never reordered, because TCP prevents this as well.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

const CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of delayed chunks in one direction of a connection.
const CHUNKS_MAX: usize = 1_024;
/// The interval at which an idle connection asks its filters whether it must close.
const POLL: Duration = Duration::from_millis(100);

/// What the proxy does with a chunk of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It forwards the chunk after this delay.
    Forward(Duration),
    /// It discards the chunk.
    Discard,
    /// It closes both directions at once. The delayed chunks are lost, too.
    Close,
}

/// Decides about the bytes in one direction of one connection.
pub trait Filter: Send {
    /// Judges the next chunk. While this function blocks, all later bytes wait.
    fn judge(&mut self, bytes: &[u8]) -> Verdict;

    /// Whether the connection stays open. The proxy asks before each read, and ten times in each idle second.
    fn stays_open(&mut self) -> bool {
        true
    }

    /// Where the proxy records how exactly it has kept the delays.
    fn lateness(&self) -> Option<Arc<Lateness>> {
        None
    }
}

/// Forwards all bytes after a fixed time, like a long cable.
#[derive(Debug, Clone, Copy)]
pub struct Delay(pub Duration);

impl Filter for Delay {
    fn judge(&mut self, _: &[u8]) -> Verdict {
        Verdict::Forward(self.0)
    }
}

/// By how much the proxy has exceeded its delays.
#[derive(Debug, Default)]
pub struct Lateness {
    /// The number of forwarded chunks.
    pub chunks: AtomicU64,
    /// The sum for these chunks.
    pub total_us: AtomicU64,
}

/// Where the bytes of one connection go.
pub struct Route {
    /// The connection to the server. Without one, the proxy discards all requests, and never answers.
    pub server: Option<TcpStream>,
    /// The filter for the bytes from the client.
    pub requests: Box<dyn Filter>,
    /// The filter for the bytes from the server.
    pub responses: Box<dyn Filter>,
    /// Whether an error of a socket closes both directions at once. Otherwise it ends only the direction that has failed.
    pub closes_on_error: bool,
}

impl Route {
    /// Forwards all bytes without a delay.
    #[must_use]
    pub fn to(server: TcpStream) -> Self {
        Self { server: Some(server), ..Self::black_hole() }
    }

    /// Keeps the connection open, and forwards nothing.
    #[must_use]
    pub fn black_hole() -> Self {
        Self {
            server: None,
            requests: Box::new(Delay(Duration::ZERO)),
            responses: Box::new(Delay(Duration::ZERO)),
            closes_on_error: true,
        }
    }
}

/// A proxy at one address. Dropping it closes its port and all its connections.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
    acceptor: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct State {
    /// The threads of a connection own it, so its sockets close when the last thread ends.
    connections: Vec<Weak<Connection>>,
    is_stopped: bool,
}

impl Proxy {
    /// Listens at an address. `route` receives the address of each client, and may block. If it fails, the proxy closes that connection.
    pub fn start(
        address: &str,
        route: impl Fn(SocketAddr) -> Result<Route> + Send + Sync + 'static,
    ) -> Result<Self> {
        let listener = TcpListener::bind(address).with_context(|| address.to_owned())?;
        let address = listener.local_addr()?;
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        let route: Arc<Router> = Arc::new(route);
        let acceptor = thread::spawn(move || accept(&listener, &shared, &route));
        Ok(Self { address, state, acceptor: Some(acceptor) })
    }

    /// The address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes all open connections, and returns their number.
    pub fn close_connections(&self) -> u64 {
        let connections = std::mem::take(&mut lock(&self.state).connections);
        let mut closed = 0;
        for connection in connections.iter().filter_map(Weak::upgrade) {
            if !connection.is_closed() {
                connection.close();
                closed += 1;
            }
        }
        closed
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        lock(&self.state).is_stopped = true;
        self.close_connections();
        // Only a connection wakes the thread that accepts. The port is free when that thread has ended.
        if TcpStream::connect_timeout(&self.address, POLL).is_ok()
            && let Some(acceptor) = self.acceptor.take()
        {
            let _has_ended = acceptor.join();
        }
    }
}

type Router = dyn Fn(SocketAddr) -> Result<Route> + Send + Sync;

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn accept(listener: &TcpListener, state: &Mutex<State>, route: &Arc<Router>) {
    loop {
        let accepted = listener.accept();
        let mut state = lock(state);
        if state.is_stopped {
            return;
        }
        let Ok((client, address)) = accepted else {
            drop(state);
            thread::sleep(POLL);
            continue;
        };
        let connection = Arc::new(Connection {
            client,
            server: OnceLock::new(),
            closed: AtomicBool::new(false),
        });
        state.connections.retain(|known| known.strong_count() > 0);
        state.connections.push(Arc::downgrade(&connection));
        let route = Arc::clone(route);
        thread::spawn(move || -> Result<()> { Ok(connection.serve(route(address)?)?) });
    }
}

#[derive(Debug)]
struct Connection {
    client: TcpStream,
    server: OnceLock<TcpStream>,
    closed: AtomicBool,
}

/// Bytes that wait in the proxy.
struct Chunk {
    due: Instant,
    bytes: Vec<u8>,
}

impl Connection {
    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    /// Closes both directions, which also wakes the threads that read or write.
    fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        for socket in self.server.get().into_iter().chain([&self.client]) {
            let _may_be_closed = socket.shutdown(Shutdown::Both);
        }
    }

    /// Returns when both directions have ended.
    fn serve(&self, route: Route) -> io::Result<()> {
        let Route { server, requests, responses, closes_on_error } = route;
        let Some(server) = server else {
            return io::copy(&mut &self.client, &mut io::sink()).map(drop);
        };
        let server = self.server.get_or_init(|| server);
        for socket in [&self.client, server] {
            socket.set_nodelay(true)?;
            socket.set_read_timeout(Some(POLL))?;
        }
        let end = |outcome: io::Result<()>| {
            if outcome.is_err() && closes_on_error {
                self.close();
            }
        };
        thread::scope(|scope| {
            for (from, to, filter) in
                [(&self.client, server, requests), (server, &self.client, responses)]
            {
                let (sender, receiver) = mpsc::sync_channel(CHUNKS_MAX);
                let lateness = filter.lateness();
                scope.spawn(move || end(self.read_chunks(from, filter, &sender)));
                scope.spawn(move || end(self.write_chunks(to, &receiver, lateness.as_deref())));
            }
        });
        Ok(())
    }

    fn read_chunks(
        &self,
        mut from: &TcpStream,
        mut filter: Box<dyn Filter>,
        chunks: &SyncSender<Chunk>,
    ) -> io::Result<()> {
        let mut buffer = vec![0; CHUNK_BYTES];
        while filter.stays_open() && !self.is_closed() {
            let bytes = match from.read(&mut buffer) {
                Ok(0) => return Ok(()),
                Ok(length) => &buffer[..length],
                Err(error) if is_transient(&error) => continue,
                Err(error) => return Err(error),
            };
            match filter.judge(bytes) {
                Verdict::Forward(delay) => {
                    let chunk = Chunk { due: Instant::now() + delay, bytes: bytes.to_vec() };
                    chunks.send(chunk).map_err(|_| ErrorKind::BrokenPipe)?;
                }
                Verdict::Discard => {}
                Verdict::Close => break,
            }
        }
        self.close();
        Ok(())
    }

    fn write_chunks(
        &self,
        mut to: &TcpStream,
        chunks: &Receiver<Chunk>,
        lateness: Option<&Lateness>,
    ) -> io::Result<()> {
        for Chunk { due, bytes } in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if self.is_closed() {
                break;
            }
            if let Some(Lateness { chunks, total_us }) = lateness {
                let late_us = due.elapsed().as_micros().try_into().unwrap_or(0);
                chunks.fetch_add(1, Ordering::Relaxed);
                total_us.fetch_add(late_us, Ordering::Relaxed);
            }
            to.write_all(&bytes)?;
        }
        to.shutdown(Shutdown::Write)
    }
}

/// Whether a read has only reached its timeout, or was interrupted by a signal.
fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::TIMEOUT;

    /// Returns a proxy with a filter for requests, and the two ends of a connection through it.
    fn connect(filter: impl Filter + Copy + Sync + 'static) -> (Proxy, TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let target = listener.local_addr().unwrap();
        let route = move |_| {
            Ok(Route { requests: Box::new(filter), ..Route::to(TcpStream::connect(target)?) })
        };
        let proxy = Proxy::start("127.0.0.1:0", route).unwrap();
        let client = TcpStream::connect(proxy.address()).unwrap();
        let (server, _) = listener.accept().unwrap();
        for socket in [&client, &server] {
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        }
        (proxy, client, server)
    }

    #[test]
    fn the_end_of_a_stream_follows_its_delayed_bytes_and_leaves_the_other_direction_open() {
        let delay = Duration::from_millis(20);
        let (_proxy, mut client, mut server) = connect(Delay(delay));
        let began = Instant::now();
        client.write_all(b"request").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(io::read_to_string(&server).unwrap(), "request");
        assert!(began.elapsed() >= delay);
        server.write_all(b"response").unwrap();
        drop(server);
        assert_eq!(io::read_to_string(&client).unwrap(), "response");
    }

    #[test]
    fn a_filter_closes_both_directions() {
        #[derive(Clone, Copy)]
        struct Closing;
        impl Filter for Closing {
            fn judge(&mut self, _: &[u8]) -> Verdict {
                Verdict::Close
            }
        }
        let (_proxy, mut client, server) = connect(Closing);
        client.write_all(b"x").unwrap();
        assert_eq!(io::read_to_string(&server).unwrap(), "");
        assert_eq!(io::read_to_string(&client).unwrap(), "");
    }

    #[test]
    fn the_proxy_closes_its_connections_on_request() {
        let (proxy, client, server) = connect(Delay(Duration::ZERO));
        assert_eq!(proxy.close_connections(), 1);
        assert_eq!(io::read_to_string(&client).unwrap(), "");
        assert_eq!(io::read_to_string(&server).unwrap(), "");
        assert_eq!(proxy.close_connections(), 0);
    }
}
