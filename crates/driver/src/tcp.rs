//! The default transport. Each connection carries frames in one direction, each after its length in 4 bytes.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{TcpListener, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use net::tls::{Acceptor, Connector, Identity, Settings};
use net::{Socket, Stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader, BufWriter};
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
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Certificates for mutual TLS.
#[derive(Clone, Debug)]
pub struct Tls(Settings);

impl Tls {
    /// Three PEM files, which are read again when they change. Every certificate of the authority can act as any replica, so use
    /// an authority for the group alone. A certificate must be valid for servers, for clients, and for the host of its address.
    pub fn new(
        authority: impl Into<PathBuf>,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        let identity = Identity { cert_file: certificate.into(), key_file: key.into() };
        Self(Settings {
            identity: Some(identity),
            trusted_ca_file: Some(authority.into()),
            ..Settings::default()
        })
    }
}

/// TCP with optional TLS, on a thread of its own. It keeps at most 128 connections in each direction.
pub struct Tcp {
    /// Until the start.
    listener: Option<TcpListener>,
    acceptor: Option<Arc<Acceptor>>,
    connector: Arc<Connector>,
    runtime: Option<(Runtime, Inbox)>,
    peers: BTreeMap<String, (Budget, UnboundedSender<(Bytes, Share)>)>,
}

impl Tcp {
    /// Listens on an address, which may differ from the one that the others use.
    ///
    /// # Errors
    /// If the address is not available, or a file of `tls` is invalid.
    pub fn bind(address: impl ToSocketAddrs, tls: Option<&Tls>) -> io::Result<Self> {
        let acceptor = tls
            .map(|tls| Acceptor::new(&tls.0).map(Arc::new))
            .transpose()
            .map_err(io::Error::other)?;
        let connector = tls
            .map_or(Ok(Connector::without_tls()), |tls| Connector::new(&tls.0))
            .map_err(io::Error::other)?;
        Ok(Self {
            listener: Some(TcpListener::bind(address)?),
            acceptor,
            connector: Arc::new(connector),
            runtime: None,
            peers: BTreeMap::new(),
        })
    }
}

impl Transport for Tcp {
    fn check_address(address: &str) -> Result<(), String> {
        let has_port =
            address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if !has_port || format!("http://{address}").parse::<net::Url>().is_err() {
            return Err(format!("the address {address:?} must have the form HOST:PORT"));
        }
        if address
            .parse::<std::net::SocketAddr>()
            .is_ok_and(|address| address.ip().is_unspecified())
        {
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
            self.acceptor.clone(),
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
            let ((sender, frames), scheme) =
                (unbounded_channel(), if self.acceptor.is_some() { "https" } else { "http" });
            runtime.spawn(connect(
                scheme,
                address.to_owned(),
                inbox.clone(),
                Arc::clone(&self.connector),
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

async fn accept(listener: tokio::net::TcpListener, acceptor: Option<Arc<Acceptor>>, inbox: Inbox) {
    let mut open: VecDeque<(JoinHandle<()>, Arc<AtomicBool>)> = VecDeque::new();
    loop {
        let Ok((socket, from)) = listener.accept().await else {
            sleep(RETRY_AFTER).await;
            continue;
        };
        open.retain(|(task, _)| !task.is_finished());
        if open.len() == CONNECTIONS_MAX {
            // Strangers that only connect must not displace the replicas.
            let silent = open.iter().position(|(_, has_sent)| !has_sent.load(Ordering::Relaxed));
            open.remove(silent.unwrap_or(0)).inspect(|(task, _)| task.abort());
        }
        let has_sent = Arc::new(AtomicBool::new(false));
        let received =
            receive(Socket::Left(socket), acceptor.clone(), inbox.clone(), Arc::clone(&has_sent));
        let task = tokio::spawn(async move {
            let result = received.await;
            tracing::debug!(%from, ?result, "a connection has ended");
        });
        open.push_back((task, has_sent));
    }
}

async fn receive(
    socket: Socket,
    acceptor: Option<Arc<Acceptor>>,
    inbox: Inbox,
    has_sent: Arc<AtomicBool>,
) -> io::Result<()> {
    let mut stream = BufReader::new(match acceptor {
        Some(acceptor) => timeout(STALL_TIMEOUT, acceptor.accept(socket)).await??,
        None => Stream::Left(socket),
    });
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
async fn connect(
    scheme: &str,
    address: String,
    inbox: Inbox,
    connector: Arc<Connector>,
    mut frames: UnboundedReceiver<(Bytes, Share)>,
) {
    let url = format!("{scheme}://{address}");
    while let Some((first, _)) = frames.recv().await {
        let Err(error) = transmit(&url, &connector, first, &mut frames).await else { continue };
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                inbox.report(&address, "it has stopped, or only one side uses TLS")
            }
            _ => inbox.report(&address, error),
        }
        while frames.try_recv().is_ok() {}
        sleep(RETRY_AFTER).await;
    }
}

async fn transmit(
    url: &str,
    connector: &Connector,
    mut frame: Bytes,
    frames: &mut UnboundedReceiver<(Bytes, Share)>,
) -> io::Result<()> {
    let stream = timeout(STALL_TIMEOUT, connector.connect(&url.parse().map_err(io::Error::other)?))
        .await??;
    // Otherwise TCP would wait up to two minutes before it tries a repaired link again.
    #[cfg(target_os = "linux")]
    net::tcp_of(&stream)
        .map(|tcp| socket2::SockRef::from(tcp).set_tcp_user_timeout(Some(STALL_TIMEOUT)))
        .transpose()?;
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
