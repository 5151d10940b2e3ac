//! Starts and stops the server: its sockets, frontend threads and acceptor.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use api::budget::Budget;
use api::{ApiResources, Drain};
use node::{Handle, retry};
use prometheus_client::registry::Registry;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::{mpsc, watch};

use crate::certificates::Certificates;
use crate::config::ServerConfig;
use crate::frontend::{Accepted, ClientSocket, Frontend, Load, Purpose, ServerResources};
use crate::listen::{ListenError, Port, Sockets};

/// The maximum number of connections that were assigned to a frontend but not yet taken over by it.
const ASSIGNED_LEN: usize = 128;

/// The maximum number of connections that a listener accepts after the server was told to stop. More clients than that
/// are probably reconnecting again and again.
const ACCEPTED_LAST_MAX: usize = 1024;

/// The threads of a frontend for the work of administrators, in addition to those that large reads may use.
const ADMINISTRATION_THREADS: usize = 8;

/// The time over which the server measures how fast a client reads.
const READ_RATE_INTERVAL_S: u64 = 2;

/// How often the server looks at the real memory of its process.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Why the server could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Listening on a URL failed.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The directory for snapshots could not be created or cleared.
    #[error("cannot prepare the directory for snapshots {}: {source}", .path.display())]
    SnapshotDir {
        /// The directory.
        path: std::path::PathBuf,
        /// The error.
        source: std::io::Error,
    },
    /// A thread or its runtime could not be created.
    #[error("cannot start a thread of the server: {0}")]
    Thread(#[from] std::io::Error),
}

/// A running server. If it is dropped, it stops in the background. [`Server::shutdown`] waits until it has stopped.
#[derive(Debug)]
pub struct Server {
    client_addresses: Vec<SocketAddr>,
    http_addresses: Vec<SocketAddr>,
    metrics_addresses: Vec<SocketAddr>,
    drain: watch::Sender<bool>,
    threads: Vec<JoinHandle<()>>,
}

impl Server {
    /// Starts a server for a node. `node` is the handle of its catalog.
    ///
    /// # Errors
    /// If listening on a URL fails, or a thread cannot be started. Everything that was already started is stopped then.
    pub fn start(config: ServerConfig, node: Handle) -> Result<Server, StartError> {
        Self::serve(Sockets::bind(&config)?, config, node)
    }

    /// Starts a server on sockets that were opened with the same settings.
    ///
    /// # Errors
    /// See [`Server::start`].
    pub fn serve(
        sockets: Sockets,
        config: ServerConfig,
        node: Handle,
    ) -> Result<Server, StartError> {
        let path = config.api.snapshot_dir.clone();
        etcd_snapshot::scratch::clear(&path)
            .map_err(|source| StartError::SnapshotDir { path, source })?;
        let client_addresses = sockets.addresses(&[Purpose::Clients, Purpose::Grpc]);
        let http_addresses = sockets.addresses(&[Purpose::Http]);
        let metrics_addresses = sockets.addresses(&[Purpose::Metrics]);
        let Sockets { reserved, dns, tls } = sockets;
        let tls = tls.map(Arc::new);
        reserved.iter().try_for_each(|port| port.reserved.listen())?;

        let mut registry = Registry::default();
        let certificates = Certificates::new(config.cert_expiry_warning, &mut registry);
        let discovery = config.consul.is_enabled().then(|| consul::Metrics::new(&mut registry));
        let ((drain, draining), threads) = (watch::channel(false), config.frontend_threads);
        let api = ApiResources::new(config.api.clone(), &node, threads, registry, draining);
        let admin = admin::Admin::new(config.api.clone());
        let resources = ServerResources { api, admin, config: Arc::new(config), tls, certificates };
        let threads = Vec::new();
        let mut server =
            Server { client_addresses, http_addresses, metrics_addresses, drain, threads };
        let mut start = |discovery, dns| {
            let (sender, incoming) = mpsc::channel(ASSIGNED_LEN);
            let load = Load::default();
            let frontend = FrontendThread {
                number: server.threads.len(),
                node: node.clone(),
                resources: resources.clone(),
                load: Arc::clone(&load),
                incoming,
                discovery,
                dns,
            };
            server.threads.push(frontend.start()?);
            Ok::<_, StartError>((sender, load))
        };
        let count = resources.config.frontend_threads.get();
        let frontends = Frontends {
            general: (0..count).map(|_| start(None, Vec::new())).collect::<Result<_, _>>()?,
            discovery: discovery.map(|metrics| start(Some(metrics), dns)).transpose()?,
            budget: Arc::clone(&resources.api.budget),
        };
        let forwarded = node.forwarded();
        server
            .threads
            .push(Acceptor { ports: reserved, forwarded, node, frontends, resources }.start()?);
        Ok(server)
    }

    /// The addresses that serve clients, in the order of the URLs. If a URL has port 0, the address contains the actual
    /// port.
    #[must_use]
    pub fn client_addresses(&self) -> &[SocketAddr] {
        &self.client_addresses
    }

    /// The addresses that serve only plain HTTP, in the order of the URLs.
    #[must_use]
    pub fn http_addresses(&self) -> &[SocketAddr] {
        &self.http_addresses
    }

    /// The addresses that serve only metrics and health checks, in the order of the URLs.
    #[must_use]
    pub fn metrics_addresses(&self) -> &[SocketAddr] {
        &self.metrics_addresses
    }

    /// Stops the server gracefully: stops accepting connections, ends all streams, and waits for running calls, but at
    /// most for `drain_timeout`.
    pub fn shutdown(mut self) {
        self.drain.send_replace(true);
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a thread of the server panicked");
            }
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.drain.send_replace(true);
    }
}

/// Everything that a frontend thread needs to start.
struct FrontendThread {
    number: usize,
    node: Handle,
    resources: ServerResources,
    load: Load,
    incoming: mpsc::Receiver<Accepted>,
    /// Present if this is the thread for service discovery.
    discovery: Option<consul::Metrics>,
    dns: Vec<consul::DnsPort>,
}

impl FrontendThread {
    fn start(self) -> std::io::Result<JoinHandle<()>> {
        let reads_max = self.resources.config.api.pools.reads_max.get();
        let runtime = move || {
            Builder::new_current_thread()
                .enable_all()
                .max_blocking_threads(reads_max + ADMINISTRATION_THREADS)
                // The allocator keeps the memory of a thread's last responses until the thread ends.
                .thread_keep_alive(std::time::Duration::from_secs(1))
                // With this runtime, only the threads for blocking work call this.
                .on_thread_start(|| node::Priority::Lowest.apply())
                .build_local(LocalOptions::default())
        };
        let name = match self.discovery {
            Some(_) => "discovery".to_owned(),
            None => format!("frontend-{}", self.number),
        };
        in_thread(name, runtime, move || async move {
            let FrontendThread { number, node, resources, load, incoming, discovery, dns } = self;
            tokio::task::spawn_local(node.watchdog().watch_frontend());
            let frontend = Frontend::new(node, resources, load, seed(number), discovery);
            if let Some(consul) = &frontend.consul {
                consul.serve_dns(dns, seed(number));
            }
            frontend.run(incoming).await;
        })
    }
}

/// A random seed for each frontend.
fn seed(number: usize) -> u64 {
    use std::hash::BuildHasher as _;
    std::hash::RandomState::new().hash_one(number)
}

/// Runs `work` on a new thread with its own runtime. When `work` has finished, the remaining tasks of the runtime are
/// dropped.
fn in_thread<W, F>(
    name: String,
    runtime: impl FnOnce() -> std::io::Result<tokio::runtime::LocalRuntime> + Send + 'static,
    work: W,
) -> std::io::Result<JoinHandle<()>>
where
    W: FnOnce() -> F + Send + 'static,
    F: Future<Output = ()>,
{
    std::thread::Builder::new().name(name).spawn(move || match runtime() {
        Ok(runtime) => {
            runtime.block_on(work());
            runtime.shutdown_background();
        }
        Err(error) => tracing::error!(%error, "cannot start a runtime of the server"),
    })
}

/// Accepts connections and assigns them to frontends.
struct Acceptor {
    ports: Vec<Port>,
    forwarded: mpsc::Receiver<net::Stream>,
    node: Handle,
    frontends: Frontends,
    resources: ServerResources,
}

impl Acceptor {
    fn start(self) -> std::io::Result<JoinHandle<()>> {
        let runtime =
            || Builder::new_current_thread().enable_all().build_local(LocalOptions::default());
        in_thread("acceptor".to_owned(), runtime, move || async move {
            let Acceptor { ports, forwarded, node, frontends, resources } = self;
            let drain = resources.api.drain.clone();
            let client_urls = resources.config.listen_client_urls.clone();
            tokio::task::spawn_local(Arc::clone(&resources.certificates).follow(
                resources.tls.clone(),
                node.clone(),
                Arc::clone(&resources.admin),
            ));
            tokio::task::spawn_local(crate::peer_certificates::follow(node.clone()));
            let watched = node.clone();
            tokio::task::spawn_local(async move {
                watched.watchdog().run(&watched, api::process::allocated_bytes).await
            });
            tokio::task::spawn_local(guard_memory(resources.clone()));
            tokio::task::spawn_local(close_slow_clients(resources.clone()));
            tokio::task::spawn_local(accept_forwarded(forwarded, frontends.clone()));
            tokio::task::spawn_local(resources.api.record_history(node.clone()));
            tokio::task::spawn_local(Arc::clone(&resources.admin).run(node.clone()));
            let accept = move |port| accept(port, frontends.clone(), drain.clone());
            let keyspace_ports = Arc::clone(&resources.admin.ports);
            tokio::task::spawn_local(crate::ports::follow(
                node,
                client_urls,
                keyspace_ports,
                accept.clone(),
            ));
            let tasks: Vec<_> =
                ports.into_iter().map(accept).map(tokio::task::spawn_local).collect();
            for task in tasks {
                let _ended_in_any_way = task.await;
            }
        })
    }
}

/// Regularly compares the real memory of the process with its limit, in case clients hold more than the budget counts.
async fn guard_memory(ServerResources { api, config, .. }: ServerResources) {
    loop {
        tokio::time::sleep(MEMORY_CHECK_INTERVAL).await;
        api.limit_memory(api::process::allocated_bytes() > config.process_bytes_max);
    }
}

/// Regularly closes the connections that hold memory for which others wait.
async fn close_slow_clients(ServerResources { api, config, .. }: ServerResources) {
    let budget = api.budget;
    loop {
        tokio::time::sleep(Duration::from_secs(READ_RATE_INTERVAL_S)).await;
        budget.close_slow_clients(config.read_bytes_per_s_min.saturating_mul(READ_RATE_INTERVAL_S));
    }
}

/// Accepts connections until the server has to stop. Clients that have connected before may have sent a request
/// already, so their connections are accepted as well: they must be informed that the request is not processed.
async fn accept(port: Port, frontends: Frontends, mut drain: Drain) {
    let Port { reserved, purpose, tls, keyspace } = port;
    let listener = match reserved.open() {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!(%error, "cannot accept connections");
            return;
        }
    };
    let mut pauses = retry::pauses(retry::ACCEPT);
    let mut last = ACCEPTED_LAST_MAX;
    while last > 0 {
        last -= usize::from(*drain.borrow());
        let accepted = tokio::select! {
            biased;
            accepted = listener.accept() => accepted,
            // An error means that the server was dropped without a shutdown.
            _ = drain.wait_for(|drain| *drain) => return,
        };
        match accepted {
            Ok((socket, peer)) => {
                let (descriptor, keyspace) = (socket.descriptor(), keyspace.clone());
                let socket = ClientSocket { socket, peer, purpose, tls, keyspace };
                frontends.assign(descriptor, Accepted::Client(socket)).await;
            }
            Err(error) => {
                tracing::warn!(%error, "accepting a connection failed");
                tokio::time::sleep(pauses.after_failure()).await;
            }
        }
    }
}

/// Accepts the connections of other nodes.
async fn accept_forwarded(mut forwarded: mpsc::Receiver<net::Stream>, frontends: Frontends) {
    while let Some(connection) = forwarded.recv().await {
        let descriptor = net::descriptor_of(&connection);
        frontends.assign(descriptor, Accepted::Peer(Box::new(connection))).await;
    }
}

/// The frontend threads, as the acceptor sees them.
#[derive(Clone)]
struct Frontends {
    general: Vec<(mpsc::Sender<Accepted>, Load)>,
    discovery: Option<(mpsc::Sender<Accepted>, Load)>,
    budget: Arc<Budget>,
}

impl Frontends {
    /// Assigns a connection to the frontend with the fewest connections, or to the first of several such frontends. If file descriptors are
    /// running out, the new connection displaces others.
    async fn assign(&self, descriptor: u64, accepted: Accepted) {
        if let count @ 1.. = node::connections_to_displace(descriptor) {
            self.budget.free_descriptors(count);
        }
        if matches!(accepted, Accepted::Client(_)) && descriptor >= node::client_descriptors_max() {
            tracing::warn!(
                "refused a connection, because too many files are open: raise `ulimit -n`"
            );
            return;
        }
        let suitable = match &accepted {
            Accepted::Client(new) if new.purpose == Purpose::Consul => self.discovery.as_slice(),
            _ => &self.general,
        };
        let Some((frontend, load)) =
            suitable.iter().min_by_key(|(_, load)| load.load(Ordering::Relaxed))
        else {
            return;
        };
        load.fetch_add(1, Ordering::Relaxed);
        if frontend.send(accepted).await.is_err() {
            // The frontend has stopped, because the server is stopping.
            load.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
