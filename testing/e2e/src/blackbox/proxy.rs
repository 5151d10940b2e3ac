//! Proxies between the members, which delay or discard bytes and close connections. Each direction of each pair of
//! members has its own settings.
//!
//! A member advertises the address of its proxy as its peer URL. The proxy recognizes the connecting member by its
//! address, and connects from the address of that member's proxy. So the other side recognizes the member too. The
//! proxy does not interpret the bytes.
//!
//! Caveat: bytes of one connection are never reordered, because TCP prevents this as well. Messages on different
//! connections are reordered, because each chunk has its own random delay.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::net::{PEER_PORT, Slot, address, proxy_address};
use crate::random::Rng;

const CHUNK_BYTES: usize = 16 << 10;
/// The maximum number of delayed chunks in one direction of a connection.
const CHUNKS_MAX: usize = 1_024;
/// The interval at which an idle connection checks whether it must close.
const POLL: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The settings and counters for the bytes from one member to another.
#[derive(Debug, Default)]
pub struct Link {
    /// The maximum delay of a chunk. The minimum is a quarter of it.
    pub delay_ms: AtomicU64,
    /// An additional delay that is the same for all chunks, like that of a long cable.
    pub latency_ms: AtomicU64,
    /// Discards all bytes. A connection that has lost bytes is closed when this ends, because the rest of its stream
    /// is useless.
    pub swallow: AtomicBool,
    /// The number of delayed chunks.
    pub delayed: AtomicU64,
    /// The number of discarded chunks.
    pub swallowed: AtomicU64,
    /// The number of forwarded chunks.
    pub forwarded: AtomicU64,
    /// By how many microseconds they have exceeded their delays in total.
    pub late_us: AtomicU64,
}

/// The proxies of all members.
#[derive(Debug)]
pub struct Proxies {
    members: usize,
    links: Vec<Link>,
    /// Connections close when this number changes.
    generation: AtomicU64,
    /// The number of connections that were closed by [`Proxies::cut_all`].
    pub cut: AtomicU64,
    seed: u64,
}

impl Proxies {
    /// Starts the proxies of `members` members.
    pub async fn start(members: usize, seed: u64) -> Result<Arc<Self>> {
        let links = (0..members * members).map(|_| Link::default()).collect();
        let (generation, cut) = (AtomicU64::new(0), AtomicU64::new(0));
        let proxies = Arc::new(Self { members, links, generation, cut, seed });
        for slot in 1..=members {
            let at = format!("{}:{PEER_PORT}", proxy_address(slot));
            let listener = TcpListener::bind(&at).await.with_context(|| at.clone())?;
            tokio::spawn(listen(Arc::clone(&proxies), listener, slot));
        }
        Ok(proxies)
    }

    /// Returns the link from one member to another.
    #[must_use]
    pub fn link(&self, from: Slot, to: Slot) -> &Link {
        &self.links[(from - 1) * self.members + (to - 1)]
    }

    /// Closes all open connections.
    pub fn cut_all(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// Ends all delays and stops discarding bytes.
    pub fn heal(&self) {
        for link in &self.links {
            link.delay_ms.store(0, Ordering::SeqCst);
            link.swallow.store(false, Ordering::SeqCst);
        }
    }
}

async fn listen(proxies: Arc<Proxies>, listener: TcpListener, to: Slot) {
    for number in 0_u64.. {
        let Ok((stream, peer)) = listener.accept().await else {
            tokio::time::sleep(POLL).await;
            continue;
        };
        let Some(from) = slot_of(peer.ip(), proxies.members) else { continue };
        tokio::spawn(forward(Arc::clone(&proxies), stream, from, to, number));
    }
}

fn slot_of(ip: IpAddr, members: usize) -> Option<Slot> {
    (1..=members).find(|slot| ip.to_string() == address(*slot))
}

async fn connect(from: Slot, to: Slot) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    let own: IpAddr = proxy_address(from).parse()?;
    socket.bind(SocketAddr::new(own, 0))?;
    let there: IpAddr = address(to).parse()?;
    let there = SocketAddr::new(there, PEER_PORT);
    Ok(tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(there)).await??)
}

/// Forwards the bytes of one connection in both directions until either side closes it.
async fn forward(proxies: Arc<Proxies>, near: TcpStream, from: Slot, to: Slot, number: u64) {
    let Ok(far) = connect(from, to).await else { return };
    let _best_effort = (near.set_nodelay(true), far.set_nodelay(true));
    let generation = proxies.generation.load(Ordering::SeqCst);
    let (near_in, near_out) = near.into_split();
    let (far_in, far_out) = far.into_split();
    let there = forward_one_way(&proxies, near_in, far_out, (from, to), (generation, number));
    let back = forward_one_way(&proxies, far_in, near_out, (to, from), (generation, number));
    let _closed = tokio::try_join!(there, back);
}

/// Both directions of the connection must close at once.
struct Broken;

/// Forwards the bytes in one direction. Forwards the end of the stream after all delayed bytes.
async fn forward_one_way(
    proxies: &Proxies,
    from: OwnedReadHalf,
    to: OwnedWriteHalf,
    (source, sink): (Slot, Slot),
    (generation, number): (u64, u64),
) -> Result<(), Broken> {
    let link = proxies.link(source, sink);
    let stream = number ^ ((source as u64) << 40) ^ ((sink as u64) << 48);
    let rng = Rng::new(proxies.seed, stream);
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    let read = read_chunks(proxies, link, from, sender, rng, generation);
    tokio::try_join!(read, write_chunks(link, to, receiver)).map(|_| ())
}

/// The time at which a chunk is due, and its bytes.
type DelayedChunk = (Instant, Vec<u8>);

async fn read_chunks(
    proxies: &Proxies,
    link: &Link,
    mut from: OwnedReadHalf,
    sender: mpsc::Sender<DelayedChunk>,
    mut rng: Rng,
    generation: u64,
) -> Result<(), Broken> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut lost_bytes = false;
    loop {
        let read = tokio::time::timeout(POLL, from.read(&mut buffer)).await;
        if proxies.generation.load(Ordering::SeqCst) != generation {
            proxies.cut.fetch_add(1, Ordering::Relaxed);
            return Err(Broken);
        }
        let swallow = link.swallow.load(Ordering::SeqCst);
        if lost_bytes && !swallow {
            return Err(Broken);
        }
        let length = match read {
            Err(_) => continue,
            Ok(Ok(0)) => return Ok(()),
            Ok(Ok(length)) => length,
            Ok(Err(_)) => return Err(Broken),
        };
        if swallow {
            lost_bytes = true;
            link.swallowed.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        let delay_ms = match link.delay_ms.load(Ordering::SeqCst) {
            0 => 0,
            delay_ms_max => {
                link.delayed.fetch_add(1, Ordering::Relaxed);
                delay_ms_max / 4 + rng.below(delay_ms_max - delay_ms_max / 4 + 1)
            }
        };
        let due = Instant::now()
            + Duration::from_millis(delay_ms + link.latency_ms.load(Ordering::SeqCst));
        sender.send((due, buffer[..length].to_vec())).await.map_err(|_| Broken)?;
    }
}

async fn write_chunks(
    link: &Link,
    mut to: OwnedWriteHalf,
    mut receiver: mpsc::Receiver<DelayedChunk>,
) -> Result<(), Broken> {
    while let Some((due, bytes)) = receiver.recv().await {
        if due > Instant::now() {
            // The timers of tokio are late by up to 2 ms, which is too much for a measurement.
            let sleep = move || std::thread::sleep(due.saturating_duration_since(Instant::now()));
            tokio::task::spawn_blocking(sleep).await.map_err(|_| Broken)?;
        }
        link.forwarded.fetch_add(1, Ordering::Relaxed);
        link.late_us
            .fetch_add(due.elapsed().as_micros().try_into().unwrap_or(0), Ordering::Relaxed);
        to.write_all(&bytes).await.map_err(|_| Broken)?;
    }
    to.shutdown().await.map_err(|_| Broken)
}
