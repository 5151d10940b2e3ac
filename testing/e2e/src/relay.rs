//! A TCP relay between clients and a cluster, which can lose responses or lock the clients out. It needs no privileges.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::proxy::{Filter, Proxy, Route, Verdict};
use crate::random::Rng;

/// What the relay does. Each change closes all connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RelayMode {
    /// It forwards all bytes.
    Open,
    /// It closes a connection at random, instead of forwarding a response. The request has reached the server.
    Lossy,
    /// It accepts connections, and forwards nothing.
    Silent,
}

/// One port for each member.
pub struct Relay {
    /// The addresses for clients, separated by commas.
    pub endpoints: String,
    mode: watch::Sender<RelayMode>,
    losses: Arc<AtomicU64>,
    proxies: Vec<Proxy>,
}

impl Relay {
    /// Starts an open relay.
    pub fn start(cluster: &Cluster) -> Result<Self> {
        let mode = watch::Sender::new(RelayMode::Open);
        let losses = Arc::<AtomicU64>::default();
        let mut proxies = Vec::new();
        for server in &cluster.servers {
            let port = server.settings.client_port;
            let modes = mode.subscribe();
            let losses = Arc::clone(&losses);
            proxies.push(Proxy::start("127.0.0.1:0", move |client| {
                let mode = *modes.borrow();
                route(mode, client, port, &losses)
            })?);
        }
        let endpoints: Vec<_> = proxies.iter().map(|proxy| proxy.address().to_string()).collect();
        Ok(Self { endpoints: endpoints.join(","), mode, losses, proxies })
    }

    /// Changes the mode.
    pub fn set(&self, mode: RelayMode) {
        self.mode.send_replace(mode);
        for proxy in &self.proxies {
            proxy.close_connections();
        }
    }

    /// How many connections [`RelayMode::Lossy`] has closed.
    #[must_use]
    pub fn losses(&self) -> u64 {
        self.losses.load(Ordering::SeqCst)
    }
}

fn route(mode: RelayMode, client: SocketAddr, port: u16, losses: &Arc<AtomicU64>) -> Result<Route> {
    let open = || TcpStream::connect(("127.0.0.1", port)).map(Route::to);
    Ok(match mode {
        RelayMode::Open => open()?,
        RelayMode::Lossy => {
            let rng = Rng::new(client.port().into(), 0);
            Route { responses: Box::new(Lossy { rng, losses: Arc::clone(losses) }), ..open()? }
        }
        RelayMode::Silent => Route::black_hole(),
    })
}

/// Closes the connection at one response in six.
struct Lossy {
    rng: Rng,
    losses: Arc<AtomicU64>,
}

impl Filter for Lossy {
    fn judge(&mut self, _: &[u8]) -> Verdict {
        if self.rng.below(6) == 0 {
            self.losses.fetch_add(1, Ordering::SeqCst);
            return Verdict::Close;
        }
        Verdict::Forward(Duration::ZERO)
    }
}
