//! Proxies between the members, which delay or discard bytes and close connections. Each direction of each pair of
//! members has its own settings.
//!
//! A member advertises the address of its proxy as its peer URL. The proxy recognizes the connecting member by its
//! address, and connects from the address of that member's proxy. So the other side recognizes the member too. The
//! proxy does not interpret the bytes.
//!
//! Caveat: bytes of one connection are never reordered, because TCP prevents this as well. Messages on different
//! connections are reordered, because each chunk has its own random delay.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use socket2::{Domain, Socket, Type};

use super::net::{PEER_PORT, Slot, address, proxy_address};
use crate::proxy::{Filter, Lateness, Proxy, Route, Verdict};
use crate::random::Rng;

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
    /// By how much the forwarded chunks have exceeded their delays.
    pub lateness: Arc<Lateness>,
}

/// The links between all members.
#[derive(Debug)]
struct Links {
    members: usize,
    all: Vec<Link>,
    seed: u64,
}

impl Links {
    fn get(&self, from: Slot, to: Slot) -> &Link {
        &self.all[(from - 1) * self.members + (to - 1)]
    }
}

/// The proxies of all members.
#[derive(Debug)]
pub struct Proxies {
    links: Arc<Links>,
    proxies: Vec<Proxy>,
    /// The number of connections that were closed by [`Proxies::cut_all`].
    pub cut: AtomicU64,
}

impl Proxies {
    /// Starts the proxies of `members` members.
    pub fn start(members: usize, seed: u64) -> Result<Arc<Self>> {
        let all = (0..members * members).map(|_| Link::default()).collect();
        let links = Arc::new(Links { members, all, seed });
        let mut proxies = Vec::new();
        for to in 1..=members {
            let links = Arc::clone(&links);
            let connections = AtomicU64::new(0);
            let at = format!("{}:{PEER_PORT}", proxy_address(to));
            proxies.push(Proxy::start(&at, move |peer| {
                route(&links, peer.ip(), to, connections.fetch_add(1, Ordering::Relaxed))
            })?);
        }
        Ok(Arc::new(Self { links, proxies, cut: AtomicU64::new(0) }))
    }

    /// Returns the link from one member to another.
    #[must_use]
    pub fn link(&self, from: Slot, to: Slot) -> &Link {
        self.links.get(from, to)
    }

    /// Closes all open connections.
    pub fn cut_all(&self) {
        let closed = self.proxies.iter().map(Proxy::close_connections).sum();
        self.cut.fetch_add(closed, Ordering::SeqCst);
    }

    /// Ends all delays and stops discarding bytes.
    pub fn heal(&self) {
        for link in &self.links.all {
            link.delay_ms.store(0, Ordering::SeqCst);
            link.swallow.store(false, Ordering::SeqCst);
        }
    }
}

/// The route of a connection to the member `to`. Its `number` selects its random delays.
fn route(links: &Arc<Links>, peer: IpAddr, to: Slot, number: u64) -> Result<Route> {
    let from = (1..=links.members).find(|slot| peer.to_string() == address(*slot));
    let from = from.context("the peer is no member")?;
    let direction = |from: Slot, to: Slot| {
        let rng = Rng::new(links.seed, number ^ ((from as u64) << 40) ^ ((to as u64) << 48));
        Box::new(Direction { links: Arc::clone(links), from, to, rng, has_lost_bytes: false })
    };
    Ok(Route {
        requests: direction(from, to),
        responses: direction(to, from),
        ..Route::to(connect(from, to)?)
    })
}

fn connect(from: Slot, to: Slot) -> Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(proxy_address(from).parse()?, 0).into())?;
    let there = SocketAddr::new(address(to).parse()?, PEER_PORT);
    socket.connect_timeout(&there.into(), CONNECT_TIMEOUT)?;
    Ok(socket.into())
}

/// Applies the settings of a link to one direction of one connection.
struct Direction {
    links: Arc<Links>,
    from: Slot,
    to: Slot,
    rng: Rng,
    has_lost_bytes: bool,
}

impl Filter for Direction {
    fn judge(&mut self, _: &[u8]) -> Verdict {
        let link = self.links.get(self.from, self.to);
        if link.swallow.load(Ordering::SeqCst) {
            self.has_lost_bytes = true;
            link.swallowed.fetch_add(1, Ordering::Relaxed);
            return Verdict::Discard;
        }
        if self.has_lost_bytes {
            return Verdict::Close;
        }
        let delay_ms = match link.delay_ms.load(Ordering::SeqCst) {
            0 => 0,
            delay_ms_max => {
                link.delayed.fetch_add(1, Ordering::Relaxed);
                delay_ms_max / 4 + self.rng.below(delay_ms_max - delay_ms_max / 4 + 1)
            }
        };
        Verdict::Forward(Duration::from_millis(delay_ms + link.latency_ms.load(Ordering::SeqCst)))
    }

    fn stays_open(&mut self) -> bool {
        !self.has_lost_bytes || self.links.get(self.from, self.to).swallow.load(Ordering::SeqCst)
    }

    fn lateness(&self) -> Option<Arc<Lateness>> {
        Some(Arc::clone(&self.links.get(self.from, self.to).lateness))
    }
}
