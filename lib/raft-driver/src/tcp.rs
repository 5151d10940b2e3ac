//! The default transport. Each connection carries frames in one direction, each after its length in 4 bytes.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, Ipv6Addr, TcpListener, ToSocketAddrs};

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use random::Backoff;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter,
};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::transport::{Budget, QUEUE_BYTES_MAX, Share};
use crate::{FRAME_BYTES_MAX, Inbox, Transport};

/// The maximum number of connections in each direction.
const CONNECTIONS_MAX: usize = 128;
/// A connection is closed if its handshake or the acknowledgement of its data takes longer.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection is closed after this time without a complete frame.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY: Backoff = Backoff::constant(Duration::from_millis(100));

/// Decides whether the connections are encrypted.
#[derive(Clone, Default)]
struct Security {
    #[cfg(feature = "tls")]
    tls: Option<Arc<crate::tls::Handshakes>>,
}

impl Security {
    async fn receive(
        self,
        socket: TcpStream,
        inbox: Inbox,
        has_sent: Arc<AtomicBool>,
    ) -> io::Result<()> {
        #[cfg(feature = "tls")]
        if let Some(tls) = self.tls {
            let stream = timeout(STALL_TIMEOUT, tls.accept(socket)).await??;
            return read_frames(stream, &inbox, &has_sent).await;
        }
        read_frames(socket, &inbox, &has_sent).await
    }

    async fn transmit(&self, address: &str, first: Bytes, frames: &mut Frames) -> io::Result<()> {
        let (host, port) = split_address(address).ok_or(io::ErrorKind::InvalidInput)?;
        let socket = timeout(STALL_TIMEOUT, TcpStream::connect((host, port))).await??;
        socket.set_nodelay(true)?;
        // Otherwise TCP would wait up to two minutes before it tries a repaired link again.
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(&socket).set_tcp_user_timeout(Some(STALL_TIMEOUT))?;
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            let stream = timeout(STALL_TIMEOUT, tls.connect(host, socket)).await??;
            return write_frames(stream, first, frames).await;
        }
        write_frames(socket, first, frames).await
    }
}

type Frames = UnboundedReceiver<(Bytes, Share)>;

/// Returns the host, without the brackets of IPv6, and the port.
fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let port = port.parse().ok()?;
    if let Some(ip) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return ip.parse::<Ipv6Addr>().is_ok().then_some((ip, port));
    }
    let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    (is_name && !host.is_empty()).then_some((host, port))
}

/// TCP with optional TLS, on a thread of its own. It keeps at most 128 connections in each direction.
pub struct Tcp {
    /// `None` after the transport has started.
    listener: Option<TcpListener>,
    security: Security,
    runtime: Option<(Runtime, Inbox)>,
    peers: BTreeMap<String, (Budget, UnboundedSender<(Bytes, Share)>)>,
}

impl Tcp {
    /// Listens on an address, which may differ from the one that the others use.
    ///
    /// # Errors
    /// If the address is not available.
    pub fn bind(address: impl ToSocketAddrs) -> io::Result<Self> {
        Ok(Self {
            listener: Some(TcpListener::bind(address)?),
            security: Security::default(),
            runtime: None,
            peers: BTreeMap::new(),
        })
    }

    /// Encrypts and authenticates all connections.
    ///
    /// # Errors
    /// If a file of `tls` is invalid.
    #[cfg(feature = "tls")]
    pub fn with_tls(mut self, tls: &crate::Tls) -> io::Result<Self> {
        self.security.tls = Some(Arc::new(crate::tls::Handshakes::new(tls)?));
        Ok(self)
    }
}

impl Transport for Tcp {
    fn check_address(address: &str) -> Result<(), String> {
        let Some((host, _)) = split_address(address) else {
            return Err(format!("the address {address:?} must have the form HOST:PORT"));
        };
        if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
            return Err(format!(
                "the others cannot connect to {address}: use it only for Config::listen"
            ));
        }
        Ok(())
    }

    fn start(&mut self, inbox: Inbox) -> io::Result<()> {
        let listener = self
            .listener
            .take()
            .ok_or_else(|| io::Error::other("the transport was started before"))?;
        listener.set_nonblocking(true)?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("raft-tcp")
            .enable_all()
            .build()?;
        let _entered = self.runtime.insert((runtime, inbox.clone())).0.enter();
        tokio::spawn(accept(
            tokio::net::TcpListener::from_std(listener)?,
            self.security.clone(),
            inbox,
        ));
        Ok(())
    }

    fn send(&mut self, address: &str, frame: Bytes) {
        let Some((runtime, inbox)) = &self.runtime else { return };
        if !self.peers.contains_key(address) {
            if self.peers.len() == CONNECTIONS_MAX {
                self.peers.clear();
            }
            let (sender, frames) = unbounded_channel();
            runtime.spawn(connect(
                self.security.clone(),
                address.to_owned(),
                inbox.clone(),
                frames,
            ));
            self.peers.insert(address.to_owned(), (Budget::new(QUEUE_BYTES_MAX), sender));
        }
        let (budget, sender) = &self.peers[address];
        if let Some(share) = budget.take(frame.len()) {
            let _may_be_lost = sender.send((frame, share));
        }
    }
}

async fn accept(listener: tokio::net::TcpListener, security: Security, inbox: Inbox) {
    let mut open: VecDeque<(JoinHandle<()>, Arc<AtomicBool>)> = VecDeque::new();
    let mut pauses = RETRY.pauses(RandomState::new().hash_one(()));
    loop {
        let Ok((socket, from)) = listener.accept().await else {
            sleep(pauses.after_failure()).await;
            continue;
        };
        open.retain(|(task, _)| !task.is_finished());
        if open.len() == CONNECTIONS_MAX {
            // Unauthenticated peers that only connect must not displace the replicas.
            let silent = open.iter().position(|(_, has_sent)| !has_sent.load(Ordering::Relaxed));
            if let Some((task, _)) = open.remove(silent.unwrap_or(0)) {
                task.abort();
            }
        }
        let has_sent = Arc::new(AtomicBool::new(false));
        let received = security.clone().receive(socket, inbox.clone(), Arc::clone(&has_sent));
        let task = tokio::spawn(async move {
            let result = received.await;
            tracing::debug!(%from, ?result, "a connection has ended");
        });
        open.push_back((task, has_sent));
    }
}

async fn read_frames(
    stream: impl AsyncRead + Unpin,
    inbox: &Inbox,
    has_sent: &AtomicBool,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let length = timeout(2 * IDLE_TIMEOUT, stream.read_u32()).await?? as usize;
        if length > FRAME_BYTES_MAX {
            return Err(io::Error::other("a frame is too large"));
        }
        let mut frame = vec![0; length];
        timeout(IDLE_TIMEOUT, stream.read_exact(&mut frame)).await??;
        has_sent.store(true, Ordering::Relaxed);
        inbox.deliver(frame.into());
    }
}

/// Opens a connection whenever there is a frame. The frames that wait for a failed connection are dropped.
async fn connect(security: Security, address: String, inbox: Inbox, mut frames: Frames) {
    let mut pauses = RETRY.pauses(RandomState::new().hash_one(()));
    while let Some((first, _)) = frames.recv().await {
        let Err(error) = security.transmit(&address, first, &mut frames).await else { continue };
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                inbox.report(&address, "it has stopped, or only one side uses TLS")
            }
            _ => inbox.report(&address, error),
        }
        while frames.try_recv().is_ok() {}
        sleep(pauses.after_failure()).await;
    }
}

async fn write_frames(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    mut frame: Bytes,
    frames: &mut Frames,
) -> io::Result<()> {
    let mut stream = BufWriter::new(stream);
    loop {
        let write = async {
            stream.write_u32(u32::try_from(frame.len()).map_err(io::Error::other)?).await?;
            stream.write_all(&frame).await?;
            if frames.is_empty() { stream.flush().await } else { Ok(()) }
        };
        timeout(IDLE_TIMEOUT, write).await??;
        let next = tokio::select! {
            next = timeout(IDLE_TIMEOUT, frames.recv()) => next,
            read = stream.read_u8() => return read.and(Err(io::Error::other("the peer uses TLS, or is no replica"))),
        };
        let Ok(Some((next, _))) = next else { return Ok(()) };
        frame = next;
    }
}
