//! The page `/metrics` of a real member, as Prometheus would parse it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use server::ServerConfig;

use crate::support::TestNode;

/// The maximum time for a response.
const PATIENCE: Duration = Duration::from_secs(20);

fn get(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect_timeout(&address, PATIENCE).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    // Prometheus asks for both formats.
    let accept = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5";
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: x\r\nAccept: {accept}\r\nConnection: close\r\n\r\n"
    )
    .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200") && head.contains("text/plain"), "{head}");
    body.to_owned()
}

/// The families of a page with their types. Fails if the page violates the text format 0.0.4: each family has one HELP
/// and one TYPE line, and all of its samples follow them.
fn parse(page: &str) -> Result<BTreeMap<String, String>, String> {
    let mut families = BTreeMap::new();
    let mut samples = BTreeSet::new();
    let mut helped = None;
    let mut current = (String::new(), String::new());
    for line in page.lines() {
        let wrong = |why: &str| Err(format!("{why}: {line}"));
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let Some((name, help)) = rest.split_once(' ') else { return wrong("no help") };
            if families.contains_key(name) || help.is_empty() {
                return wrong("a second HELP line, or no help");
            }
            helped = Some(name);
        } else if let Some(rest) = line.strip_prefix("# TYPE ") {
            let Some((name, kind)) = rest.split_once(' ') else { return wrong("no type") };
            if helped.take() != Some(name) {
                return wrong("TYPE without its HELP");
            }
            if !["counter", "gauge", "histogram", "untyped"].contains(&kind) {
                return wrong("unknown type");
            }
            families.insert(name.to_owned(), kind.to_owned());
            current = (name.to_owned(), kind.to_owned());
        } else {
            let Some((sample, value)) = line.rsplit_once(' ') else { return wrong("no value") };
            let name = sample.split('{').next().unwrap_or_default();
            let suffix = name.strip_prefix(&current.0[..]);
            let belongs = match &current.1[..] {
                "histogram" => matches!(suffix, Some("_bucket" | "_sum" | "_count")),
                _ => suffix == Some(""),
            };
            if !belongs {
                return wrong("a sample of another family");
            }
            if value.parse::<f64>().is_err() || !samples.insert(sample.to_owned()) {
                return wrong("not a number, or a second value");
            }
        }
    }
    Ok(families)
}

#[tokio::test]
async fn every_family_appears_once_and_the_names_are_those_of_etcd() {
    let node = TestNode::single().await;
    let config = ServerConfig {
        api: server::ApiConfig {
            extensive_metrics: true,
            feature_gates: vec![(server::FeatureGate { name: "AllBeta", stage: "BETA" }, false)],
            ..Default::default()
        },
        ..ServerConfig::default()
    };
    let server = node.serve(config);
    let put = proto::etcdserverpb::PutRequest { key: "k".into(), ..Default::default() };
    node.keyspace("default").await.execute(keyspace::Request::Put(put)).await.unwrap();
    let page = get(server.client_addresses()[0], "/metrics");
    let id = node.catalog().member_id();
    assert!(page.contains(&format!("known_peers{{Local=\"{id:x}\",Remote=\"{id:x}\"}} 1\n")));
    assert!(page.contains("etcd_debugging_mvcc_current_revision 2\n"), "{page}");
    assert!(!page.contains("etcd_server_apply_duration_seconds_count 0\n"));
    assert!(!page.contains("etcd_disk_wal_write_bytes_total 0\n"));
    let families = parse(&page).unwrap_or_else(|error| panic!("{error}\n\n{page}"));
    for (name, kind) in [
        ("etcd_cluster_version", "gauge"),
        ("etcd_debugging_mvcc_keys_total", "untyped"),
        ("etcd_debugging_mvcc_slow_watcher_total", "untyped"),
        ("etcd_disk_backend_commit_duration_seconds", "histogram"),
        ("etcd_disk_wal_fsync_duration_seconds", "histogram"),
        ("etcd_disk_wal_write_bytes_total", "counter"),
        ("etcd_network_known_peers", "gauge"),
        ("etcd_server_apply_duration_seconds", "histogram"),
        ("etcd_mvcc_db_total_size_in_bytes", "gauge"),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", "gauge"),
        ("etcd_mvcc_delete_total", "counter"),
        ("etcd_mvcc_put_total", "counter"),
        ("etcd_mvcc_range_total", "counter"),
        ("etcd_mvcc_txn_total", "counter"),
        ("etcd_network_client_grpc_received_bytes_total", "counter"),
        ("etcd_network_client_grpc_sent_bytes_total", "counter"),
        ("etcd_server_has_leader", "gauge"),
        ("etcd_server_feature_enabled", "gauge"),
        ("etcd_server_heartbeat_send_failures_total", "counter"),
        ("etcd_server_leader_changes_seen_total", "counter"),
        ("etcd_server_proposals_failed_total", "counter"),
        ("etcd_server_quota_backend_bytes", "gauge"),
        ("etcd_server_slow_apply_total", "counter"),
        ("grpc_server_handled_total", "counter"),
        ("grpc_server_handling_seconds", "histogram"),
        ("process_resident_memory_bytes", "gauge"),
        ("quorate_build_info", "gauge"),
    ] {
        assert_eq!(families.get(name).map(String::as_str), Some(kind), "{name}\n{page}");
    }
}

#[test]
fn the_parser_refuses_a_second_family() {
    let family = "# HELP a Some help.\n# TYPE a gauge\na 1\n";
    assert!(parse(family).is_ok());
    let other = family.replace("a 1", "a 2");
    let error = parse(&format!("{family}{other}")).unwrap_err();
    assert!(error.contains("a second HELP line"), "{error}");
}
