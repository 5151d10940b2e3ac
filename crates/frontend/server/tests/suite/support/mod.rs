//! Real nodes and their servers, in the process of the test.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use keyspace::Request;
use node::{Config, Handle, InitialState, Node};
use proto::etcdserverpb as pb;
use server::{ApiConfig, Server, ServerConfig};
use tempfile::TempDir;

/// The maximum time that a test waits for a condition.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Waits until a condition holds.
pub(crate) async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(PATIENCE, waiting).await.expect(what);
}

/// An address that no process uses. Its port is below those of outgoing connections, which could take it before the node
/// listens.
fn free_url() -> String {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    loop {
        let tried = TRIED.fetch_add(1, Ordering::Relaxed);
        let address = format!("127.0.0.1:{}", 20_000 + (std::process::id() * 50 + tried) % 10_000);
        if TcpListener::bind(&address).is_ok() {
            return format!("http://{address}");
        }
    }
}

/// A node with its directory. It stops when it is dropped.
pub(crate) struct TestNode {
    /// The settings for the next start.
    pub(crate) config: Config,
    running: Option<Node>,
    dir: TempDir,
}

impl TestNode {
    /// A node that does not run yet, and knows only itself.
    fn new(name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let urls = vec![free_url()];
        let config = Config {
            name: name.to_owned(),
            listen_peer_urls: urls.clone(),
            advertise_peer_urls: urls.clone(),
            initial_cluster: [(name.to_owned(), urls)].into(),
            election_timeout: Duration::from_millis(300),
            heartbeat_interval: Duration::from_millis(30),
            core: node::CoreSettings {
                request_timeout: PATIENCE,
                shards: node::ShardCount::new(2).unwrap(),
                ..Default::default()
            },
            ..Config::single(dir.path().join("data"))
        };
        Self { config, running: None, dir }
    }

    /// Starts a cluster of one node.
    pub(crate) async fn single() -> Self {
        let mut node = Self::new("single");
        node.start();
        node.keyspace("default").await;
        node
    }

    /// Starts a cluster of two nodes. It has no leader while one of them is stopped.
    pub(crate) async fn pair(request_timeout: Duration) -> [Self; 2] {
        let mut nodes = ["first", "second"].map(Self::new);
        let mut members = nodes[0].config.initial_cluster.clone();
        members.extend(nodes[1].config.initial_cluster.clone());
        for node in &mut nodes {
            node.config.initial_cluster = members.clone();
            node.config.core.request_timeout = request_timeout;
            node.start();
        }
        for node in &nodes {
            node.keyspace("default").await;
        }
        nodes
    }

    /// Adds a learner to the cluster of this node.
    pub(crate) async fn add_learner(&self) -> Self {
        let mut learner = Self::new("learner");
        let add = pb::MemberAddRequest {
            peer_urls: learner.config.advertise_peer_urls.clone(),
            is_learner: true,
        };
        self.catalog().execute(Request::MemberAdd(add)).await.unwrap();
        learner.config.initial_cluster.extend(self.config.initial_cluster.clone());
        learner.config.initial_state = InitialState::Existing;
        learner.start();
        learner.keyspace("default").await;
        learner
    }

    pub(crate) fn start(&mut self) {
        // The start uses a runtime of its own, which cannot run inside that of the test.
        let started = std::thread::scope(|scope| scope.spawn(|| Node::start(&self.config)).join());
        self.running = Some(started.unwrap().unwrap());
    }

    pub(crate) fn stop(&mut self) {
        if let Some(node) = self.running.take() {
            node.stop();
        }
    }

    pub(crate) fn catalog(&self) -> &Handle {
        self.running.as_ref().unwrap().handle()
    }

    /// Waits until the replica of a keyspace serves linearizable reads.
    pub(crate) async fn keyspace(&self, name: &str) -> Handle {
        until("the keyspace has a leader", async || {
            let Ok(handle) = self.catalog().keyspace(name).await else { return false };
            handle.read_index().await.is_ok() && handle.range_status().leader.is_some()
        })
        .await;
        self.catalog().keyspace(name).await.unwrap()
    }

    /// Creates a keyspace with the name and the settings of `change`.
    pub(crate) async fn create(&self, change: catalog::KeyspaceChange) {
        self.catalog().create_keyspace(keyspace::Caller::Node, change).await.unwrap();
    }

    /// Starts a server on a free port.
    pub(crate) fn serve(&self, mut config: ServerConfig) -> Server {
        config.listen_client_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
        if config.api.snapshot_dir == ApiConfig::default().snapshot_dir {
            config.api.snapshot_dir = self.dir.path().join("snapshots");
        }
        Server::start(config, self.catalog().clone()).unwrap()
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Enables authentication, with a user `root` that has no password.
pub(crate) async fn enable_auth(keyspace: &Handle) {
    let options = Some(proto::authpb::UserAddOptions { no_password: true });
    for request in [
        Request::UserAdd(pb::AuthUserAddRequest {
            name: "root".into(),
            options,
            ..Default::default()
        }),
        Request::RoleAdd(pb::AuthRoleAddRequest { name: "root".into() }),
        Request::UserGrantRole(pb::AuthUserGrantRoleRequest {
            user: "root".into(),
            role: "root".into(),
        }),
        Request::AuthEnable(pb::AuthEnableRequest {}),
    ] {
        keyspace.execute(request).await.unwrap();
    }
}
