//! Keyspaces on real nodes.

use std::time::Duration;

use crate::support::{configs, free_url, run};
use catalog::{KeyspaceAction, KeyspaceChange};
use keyspace::protected_revision::{ProtectRequest, ProtectedRevision};
use keyspace::split::{Query, QueryKind};
use keyspace::{Caller, Error, Request};
use node::{Access, Config, Handle, InitialState, LoadError, Node, RangeId};
use proto::etcdserverpb as pb;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// The ranges of the catalog and of `default` never hibernate.
const ALWAYS_AWAKE: usize = 2;

/// Retries a call until it succeeds. The tests allow duplicates.
async fn surely<T>(call: impl AsyncFn() -> Result<T, Error>) -> T {
    loop {
        match call().await {
            Ok(value) => return value,
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

async fn until(condition: impl AsyncFn() -> bool) {
    surely(async || condition().await.then_some(()).ok_or(Error::Timeout)).await;
}

async fn open(node: &Node, name: &str) -> Handle {
    surely(async || node.handle().keyspace(name).await).await
}

fn settings(name: &str) -> KeyspaceChange {
    KeyspaceChange { reuse_name: true, ..KeyspaceChange::new(KeyspaceAction::Create, name) }
}

async fn create(node: &Node, name: &str) {
    let create =
        async || match node.handle().create_keyspace(Caller::Anonymous, settings(name)).await {
            Err(Error::KeyspaceExists) => Ok(()),
            other => other.map(drop),
        };
    surely(create).await;
}

async fn put(node: &Node, name: &str, value: &str) {
    let put =
        pb::PutRequest { key: "k".into(), value: value.to_owned().into(), ..Default::default() };
    let handle = open(node, name).await;
    surely(async || handle.execute(Request::Put(put.clone())).await).await;
}

async fn get(node: &Node, name: &str) -> Option<String> {
    let handle = open(node, name).await;
    let view = surely(async || handle.read_index().await).await;
    let record = view.get(b"k", view.revision()).unwrap()?;
    Some(String::from_utf8(record.value().to_vec()).unwrap())
}

async fn voters(node: &Node, name: &str) -> usize {
    let range = open(node, name).await.range();
    node.handle().describe(vec![range]).await.unwrap()[0].voters.len()
}

/// Starts the members, and creates keyspaces that contain their own names.
fn start_with_keyspaces(configs: &[Config]) -> Vec<Node> {
    let nodes = start(configs);
    for (name, node) in NAMES.into_iter().zip(nodes.iter().cycle()) {
        run(create(node, name));
        run(put(node, name, name));
    }
    nodes
}

fn start(configs: &[Config]) -> Vec<Node> {
    let nodes: Vec<Node> = configs.iter().map(|config| Node::start(config).unwrap()).collect();
    nodes.iter().zip(configs).for_each(|(node, config)| publish(node, config));
    nodes
}

/// Only a node that has published its name receives replicas.
fn publish(node: &Node, config: &Config) {
    let (id, name) = (node.handle().member_id(), config.name.clone());
    let description = catalog::Publish { node: id, name, ..Default::default() };
    run(node.handle().publish(description)).unwrap();
}

fn stop(nodes: Vec<Node>) {
    nodes.into_iter().for_each(|node| node.stop());
}

fn assert_contents(node: &Node) {
    for name in NAMES {
        assert_eq!(run(get(node, name)).as_deref(), Some(name));
    }
}

#[test]
fn keyspaces_are_separate_and_survive_hibernation_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 3);
    for config in &mut configs {
        config.memtable_flush_interval = Duration::from_millis(50);
        config.core.range_hibernate_after = Duration::from_millis(50);
    }
    let nodes = start_with_keyspaces(&configs);
    run(until(async || {
        nodes.iter().all(|node| node.handle().status().ranges_awake == ALWAYS_AWAKE)
    }));
    nodes.iter().for_each(assert_contents);
    assert_eq!(run(get(&nodes[0], "default")), None);
    assert_eq!(run(nodes[0].handle().keyspace("e")).err(), Some(Error::KeyspaceNotFound));
    stop(nodes);
    let nodes = start(&configs);
    nodes.iter().for_each(assert_contents);
    stop(nodes);
}

/// A sequencer can name a new range before the catalog of its node does.
#[test]
fn a_query_finds_a_range_that_the_catalog_has_lacked_before() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start(&configs(dir.path(), 1));
    run(async {
        let default = open(&nodes[0], "default").await;
        let request = pb::RangeRequest { key: "k".into(), revision: 1, ..Default::default() };
        let query = Query::new(0, mvcc::Revision::FIRST, QueryKind::Keys(request));
        let next_range = RangeId(default.range().0 + 1);
        let ask = async || default.query(next_range, query.clone()).await;
        tokio::join!(surely(ask), create(&nodes[0], "a"));
    });
    stop(nodes);
}

#[test]
fn a_keyspace_with_the_name_of_a_deleted_one_is_empty() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), 1);
    let nodes = start_with_keyspaces(&configs);
    let old = run(open(&nodes[0], "a"));
    let delete = KeyspaceChange::new(KeyspaceAction::Delete, "a");
    run(nodes[0].handle().change_keyspace(Caller::Anonymous, delete)).unwrap();
    run(create(&nodes[0], "a"));
    assert_eq!(old.ended(), Some(Error::KeyspaceNotFound));
    assert_eq!(run(old.read_index()).err(), Some(Error::KeyspaceNotFound));
    assert_eq!(run(get(&nodes[0], "a")), None);
    drop(old);
    stop(nodes);
    let nodes = start(&configs);
    assert_eq!(run(get(&nodes[0], "a")), None);
    assert_eq!(run(get(&nodes[0], "b")).as_deref(), Some("b"));
    stop(nodes);
}

#[test]
fn a_copy_has_the_history_and_is_replicated_before_it_is_ready() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = start_with_keyspaces(&configs(dir.path(), 3));
    let copier = nodes.pop().unwrap();
    let (handle, original) = (copier.handle(), run(open(&copier, "a")));
    let protected_revision =
        Some(ProtectedRevision { backlog_bytes_max: u64::MAX, ..ProtectedRevision::default() });
    run(original
        .execute(Request::Protect(ProtectRequest { expected_version: 0, protected_revision })))
    .unwrap();
    let (source, id) = (run(original.read_index()).unwrap(), Some(original.keyspace_id()));
    run(handle.load_keyspace(Caller::Anonymous, settings("copy"), id, Access::Unchanged)).unwrap();
    let restore = |name, skipped| {
        let chunks: Vec<_> =
            source.export_copy().skip(skipped).map(|chunk| Ok(chunk.unwrap())).collect();
        let chunks = Box::new(chunks.into_iter());
        run(handle.restore_keyspace(Caller::Anonymous, settings(name), chunks, Access::Unchanged))
    };
    restore("restored", 0).unwrap();
    let failed = restore("partial", 1);
    assert!(matches!(failed, Err(LoadError::Invalid(_))), "{failed:?}");
    assert_eq!(run(copier.handle().keyspace("partial")).err(), Some(Error::KeyspaceNotFound));
    copier.stop();
    run(put(&nodes[0], "copy", "changed"));
    assert_contents(&nodes[0]);
    assert_eq!(run(get(&nodes[0], "restored")).as_deref(), Some("a"));
    let copy = run(open(&nodes[0], "copy")).view();
    assert!(ProtectedRevision::of(&source).unwrap().is_some());
    assert_eq!(ProtectedRevision::of(&copy), Ok(None));
    assert_eq!(copy.get(b"k", source.revision()).unwrap().unwrap().value(), &b"a"[..]);
    stop(nodes);
}

/// In a cluster of two, a keyspace would lose its quorum if a member stopped before its replicas were removed.
#[test]
fn keyspaces_move_to_a_new_member_before_the_old_one_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = configs(dir.path(), 1).remove(0);
    first.core.catalog_limits.strict_reconfig_check = false;
    let old = start_with_keyspaces(std::slice::from_ref(&first)).remove(0);
    let peer_urls = vec![free_url()];
    let add = pb::MemberAddRequest { peer_urls: peer_urls.clone(), is_learner: false };
    run(old.handle().execute(Request::MemberAdd(add))).unwrap();
    let mut second = Config {
        name: "new".to_owned(),
        data_dir: dir.path().join("new"),
        listen_peer_urls: peer_urls.clone(),
        advertise_peer_urls: peer_urls.clone(),
        initial_state: InitialState::Existing,
        ..first
    };
    second.initial_cluster.insert(second.name.clone(), peer_urls);
    let new = Node::start(&second).unwrap();
    publish(&new, &second);
    let remove = Request::MemberRemove(pb::MemberRemoveRequest { id: old.handle().member_id() });
    run(until(async || new.handle().execute(remove.clone()).await == Err(Error::MemberNotFound)));
    old.stop();
    assert_contents(&new);
    assert_eq!(run(voters(&new, "a")), 1);
    stop(vec![new]);
    let nodes = start(&[second]);
    run(put(&nodes[0], "a", "a"));
    assert_contents(&nodes[0]);
    stop(nodes);
}

#[test]
fn the_last_member_continues_with_all_keyspaces() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), 3);
    let nodes = start_with_keyspaces(&configs);
    assert_contents(&nodes[0]);
    stop(nodes);
    let forced = Config { force_new_cluster: true, ..configs[0].clone() };
    for config in [&forced, &forced, &configs[0]] {
        let node = Node::start(config).unwrap();
        assert_contents(&node);
        run(put(&node, "a", "a"));
        assert_eq!(run(voters(&node, "a")), 1);
        node.stop();
    }
}

/// A member misses so many entries that they are no longer in the log.
#[test]
fn a_member_receives_snapshots_after_an_outage() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 3);
    for config in &mut configs {
        config.snapshot_catchup_entries = 0;
        config.memtable_flush_interval = Duration::from_millis(50);
        config.core.range_hibernate_after = Duration::from_millis(50);
    }
    let mut nodes = start_with_keyspaces(&configs);
    nodes.pop().unwrap().stop();
    for name in NAMES {
        run(put(&nodes[0], name, "overwritten"));
        run(put(&nodes[0], name, name));
    }
    // A range hibernates after its memtable flush, which truncates the log.
    run(until(async || {
        nodes.iter().all(|node| node.handle().status().ranges_awake == ALWAYS_AWAKE)
    }));
    nodes.push(Node::start(&configs[2]).unwrap());
    run(until(async || crate::support::received_snapshots(&nodes[2]) >= NAMES.len() as u64));
    nodes.remove(0).stop();
    assert_contents(&nodes[1]);
    stop(nodes);
    let nodes = start(&configs[1..]);
    assert_contents(&nodes[1]);
    stop(nodes);
}
