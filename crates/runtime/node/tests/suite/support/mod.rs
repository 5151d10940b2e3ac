//! Helpers for tests with real nodes.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use node::{Config, Handle, Node};

/// The maximum time that a test waits for anything.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// An address that no process uses. The operating system does not assign its port to outgoing connections, because they
/// could take it before the node listens.
pub(crate) fn free_url() -> String {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let mut ports = std::iter::repeat_with(|| {
        let tried = TRIED.fetch_add(1, Ordering::Relaxed);
        20_000 + (std::process::id() * 50 + tried) % 10_000
    });
    let port = ports.find(|port| TcpListener::bind(format!("127.0.0.1:{port}")).is_ok()).unwrap();
    format!("http://127.0.0.1:{port}")
}

/// The settings of all members of a new cluster.
pub(crate) fn configs(dir: &Path, count: usize) -> Vec<Config> {
    let urls: Vec<String> = (0..count).map(|_| free_url()).collect();
    let cluster: BTreeMap<_, _> =
        urls.iter().enumerate().map(|(n, url)| (format!("n{n}"), vec![url.clone()])).collect();
    let config = |n: usize| Config {
        name: format!("n{n}"),
        listen_peer_urls: vec![urls[n].clone()],
        advertise_peer_urls: vec![urls[n].clone()],
        initial_cluster: cluster.clone(),
        election_timeout: Duration::from_millis(300),
        heartbeat_interval: Duration::from_millis(30),
        ..Config::single(dir.join(format!("n{n}")))
    };
    (0..count).map(config).collect()
}

pub(crate) fn run<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(PATIENCE, future).await.expect("no timeout") })
}

/// Waits until the member can serve linearizable reads.
pub(crate) async fn serves(handle: &Handle) {
    // Each attempt waits for up to the request timeout.
    while handle.read_index().await.is_err() {
        tokio::task::yield_now().await;
    }
}

/// The handle of the keyspace `default`. A thread waits for it, so that it can be called inside and outside of [`run`].
pub(crate) fn data(node: &Node) -> Handle {
    let catalog = node.handle().clone();
    let find = async move {
        loop {
            match catalog.keyspace("default").await {
                Ok(handle) => return handle,
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    std::thread::spawn(move || run(find)).join().unwrap()
}

/// The number of snapshots that a node has received, according to its metrics.
pub(crate) fn received_snapshots(node: &Node) -> u64 {
    let mut registry = prometheus_client::registry::Registry::default();
    node.handle().register_metrics(&mut registry);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    let line =
        text.lines().find(|line| line.starts_with("etcd_network_snapshot_receive_success_total "));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or_else(|| panic!("{text}"))
}
