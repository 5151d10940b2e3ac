//! A TCP relay between clients and a cluster, which can lose responses or lock the clients out. It needs no privileges.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::cluster::Cluster;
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

/// One port for each member. Drop it outside of an asynchronous context.
pub struct Relay {
    /// The addresses for clients, separated by commas.
    pub endpoints: String,
    mode: watch::Sender<RelayMode>,
    losses: Arc<AtomicU64>,
    _runtime: Runtime,
}

impl Relay {
    /// Starts an open relay.
    pub fn start(cluster: &Cluster) -> Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let mode = watch::Sender::new(RelayMode::Open);
        let losses = Arc::default();
        let mut endpoints = Vec::new();
        for server in &cluster.servers {
            let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
            endpoints.push(listener.local_addr()?.to_string());
            let route = Route {
                port: server.settings.client_port,
                mode: mode.subscribe(),
                losses: Arc::clone(&losses),
            };
            runtime.spawn(async move {
                while let Ok((client, _)) = listener.accept().await {
                    tokio::spawn(route.clone().forward(client));
                }
            });
        }
        Ok(Self { endpoints: endpoints.join(","), mode, losses, _runtime: runtime })
    }

    /// Changes the mode.
    pub fn set(&self, mode: RelayMode) {
        self.mode.send_replace(mode);
    }

    /// How many connections [`RelayMode::Lossy`] has closed.
    #[must_use]
    pub fn losses(&self) -> u64 {
        self.losses.load(Ordering::SeqCst)
    }
}

#[derive(Clone)]
struct Route {
    port: u16,
    mode: watch::Receiver<RelayMode>,
    losses: Arc<AtomicU64>,
}

impl Route {
    async fn forward(mut self, mut client: TcpStream) -> Result<()> {
        let mode = *self.mode.borrow_and_update();
        if mode == RelayMode::Silent {
            return Ok(self.mode.changed().await?);
        }
        let mut server = TcpStream::connect(("127.0.0.1", self.port)).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let mut rng = Rng::new(client.peer_addr()?.port().into(), 0);
        let (mut from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = server.split();
        let responses = async {
            let mut buffer = vec![0; 16 << 10];
            while let length @ 1.. = from_server.read(&mut buffer).await? {
                if mode == RelayMode::Lossy && rng.below(6) == 0 {
                    self.losses.fetch_add(1, Ordering::SeqCst);
                    break;
                }
                to_client.write_all(&buffer[..length]).await?;
            }
            Ok(())
        };
        tokio::select! {
            outcome = responses => outcome,
            _ = tokio::io::copy(&mut from_client, &mut to_server) => Ok(()),
            _ = self.mode.changed() => Ok(()),
        }
    }
}
