//! Real nodes in one process, with threads, files and sockets, but without a frontend.

use std::time::{Duration, Instant};

use crate::support;
use crate::support::{PATIENCE, configs, data, run};
use bytes::Bytes;
use catalog::{NodeAction, NodeChange};
use keyspace::{Request, Response};
use node::{Handle, Node, Outcome, Reads};
use proto::etcdserverpb as pb;

async fn put(handle: &Handle, key: &str, value: &str) -> i64 {
    let request = pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    match handle.execute(Request::Put(request)).await.unwrap() {
        Response::Put(mut put) => put.header.take().unwrap().revision,
        other => panic!("{other:?}"),
    }
}

async fn get(handle: &Handle, key: &str) -> Option<String> {
    let request = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    match handle.execute(Request::Range(request)).await.unwrap() {
        Response::Range(range) => range.kvs.first().map(|kv| {
            let kv: proto::mvccpb::KeyValue = prost::Message::decode(kv.clone()).unwrap();
            String::from_utf8(kv.value.to_vec()).unwrap()
        }),
        other => panic!("{other:?}"),
    }
}

fn leader(nodes: &[Node]) -> usize {
    let start = Instant::now();
    while start.elapsed() < PATIENCE {
        if let Some(n) = nodes.iter().position(|node| data(node).status().serving) {
            return n;
        }
        std::thread::yield_now();
    }
    panic!("no leader in time");
}

/// A request that is being forwarded while the leadership moves must reach the new leader immediately. The member may
/// learn of the new leader before or after the old one refuses the request.
#[test]
fn requests_reach_the_leader_while_leadership_moves() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 3);
    // A stall of the machine must not cause an election, which can lose a put.
    configs.iter_mut().for_each(|config| config.election_timeout = Duration::from_secs(3));
    // Nor may a slow round look like a put that has waited for its timeout.
    configs.iter_mut().for_each(|config| config.core.request_timeout = PATIENCE);
    let nodes: Vec<Node> = configs.iter().map(|config| Node::start(config).unwrap()).collect();
    // A put ends when its own member has applied it. Before that, the member may have no connection to the leader, and
    // could not take over.
    for node in &nodes {
        run(put(&data(node), "k", "v"));
    }
    for round in 0..30 {
        let from = leader(&nodes);
        let to = nodes[(from + 1) % 3].handle().member_id();
        run(async {
            let began = Instant::now();
            let puts: Vec<_> = (0..60)
                .map(|number| {
                    let handle = data(&nodes[number % 3]);
                    tokio::spawn(async move { put(&handle, &format!("k{number}"), "v").await })
                })
                .collect();
            data(&nodes[from]).move_leader(to).await.unwrap();
            for put in puts {
                put.await.unwrap();
            }
            let took = began.elapsed();
            assert!(took < configs[0].core.request_timeout / 2, "round {round}: {took:?}");
        });
    }
    nodes.iter().for_each(Node::stop);
}

/// A follower that supports a leader knows it after a restart, although the leader sends no messages to followers that
/// support it.
#[test]
fn a_restarted_follower_finds_its_leader() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 3);
    configs.iter_mut().for_each(|config| config.core.reads = Reads::Lease);
    let mut nodes: Vec<Node> = configs.iter().map(|config| Node::start(config).unwrap()).collect();
    let first = leader(&nodes);
    run(put(&data(&nodes[first]), "k", "v"));
    // When the leader reads with its lease, a quorum supports it, so one or both followers do.
    run(async {
        while data(&nodes[first]).status().counts.confirmed_by_lease == 0 {
            get(&data(&nodes[first]), "k").await;
        }
    });
    for follower in (0..3).filter(|&n| n != first) {
        nodes.remove(follower).stop();
        nodes.insert(follower, Node::start(&configs[follower]).unwrap());
        run(async {
            let began = Instant::now();
            assert_eq!(get(&data(&nodes[follower]), "k").await.as_deref(), Some("v"));
            let took = began.elapsed();
            assert!(took < configs[0].core.request_timeout / 2, "{took:?}");
        });
    }
    nodes.iter().for_each(Node::stop);
}

/// A cluster must not be created in a data directory of etcd.
#[test]
fn a_data_directory_of_etcd_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let config = configs(dir.path(), 1).remove(0);
    let snap = config.data_dir.join("member/snap");
    std::fs::create_dir_all(&snap).unwrap();
    std::fs::write(snap.join("db"), b"x").unwrap();
    let refused = Node::start(&config).err().unwrap().to_string();
    assert!(refused.contains("snapshot restore"), "{refused}");
    assert!(!config.data_dir.join("tables").exists());
    std::fs::remove_dir_all(config.data_dir.join("member")).unwrap();
    Node::start(&config).unwrap().stop();
}

/// The votes and acknowledged writes of a member are in its log. If it were created again, the member could serve without
/// them, so no start may do that.
#[test]
fn a_member_without_its_log_is_refused_at_every_start() {
    let dir = tempfile::tempdir().unwrap();
    let log_dir = Some(dir.path().join("log"));
    let config = node::Config { log_dir, ..configs(dir.path(), 1).remove(0) };
    let node = Node::start(&config).unwrap();
    run(put(&data(&node), "k", "v"));
    node.stop();
    drop(node);
    let without = node::Config { log_dir: None, ..config.clone() };
    for _attempt in 0..3 {
        let error = Node::start(&without).err().unwrap().to_string();
        assert!(error.contains("--wal-dir"), "{error}");
    }
    let node = Node::start(&config).unwrap();
    assert_eq!(run(get(&data(&node), "k")).as_deref(), Some("v"));
    node.stop();
}

#[test]
fn a_restarted_node_has_all_data() {
    let dir = tempfile::tempdir().unwrap();
    let config = configs(dir.path(), 1).remove(0);
    let node = Node::start(&config).unwrap();
    run(async {
        let handle = &data(&node);
        assert_eq!(get(handle, "k").await, None);
        assert_eq!(put(handle, "k", "1").await, 2);
        assert_eq!(put(handle, "k", "2").await, 3);
        assert_eq!(get(handle, "k").await.as_deref(), Some("2"));
        let parallel = (0..100).map(|n| {
            let handle = handle.clone();
            async move { put(&handle, &format!("p{n}"), "x").await }
        });
        let mut revisions = Vec::new();
        for future in parallel {
            revisions.push(future.await);
        }
        assert_eq!(revisions, (4..104).collect::<Vec<_>>());
        handle.defragment().await.unwrap();
        assert_eq!(put(handle, "k", "3").await, 104);
    });
    node.stop();
    drop(node);
    let node = Node::start(&config).unwrap();
    run(async {
        assert_eq!(get(&data(&node), "k").await.as_deref(), Some("3"));
        assert_eq!(get(&data(&node), "p99").await.as_deref(), Some("x"));
        assert_eq!(put(&data(&node), "k", "4").await, 105);
    });
    node.stop();
}

#[test]
fn three_nodes_serve_requests_and_survive_the_loss_of_the_leader() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), 3);
    let mut nodes: Vec<Node> = configs.iter().map(|config| Node::start(config).unwrap()).collect();
    let first = leader(&nodes);
    run(async {
        for (n, node) in nodes.iter().enumerate() {
            put(&data(node), "k", &n.to_string()).await;
            for node in &nodes {
                assert_eq!(get(&data(node), "k").await, Some(n.to_string()));
            }
        }
    });
    nodes.remove(first).stop();
    leader(&nodes);
    run(async {
        assert_eq!(get(&data(&nodes[0]), "k").await.as_deref(), Some("2"));
        put(&data(&nodes[1]), "k", "after").await;
        assert_eq!(get(&data(&nodes[0]), "k").await.as_deref(), Some("after"));
    });
    let back = Node::start(&configs[first]).unwrap();
    run(async {
        assert_eq!(get(&data(&back), "k").await.as_deref(), Some("after"));
    });
    back.stop();
    for node in nodes {
        node.stop();
    }
}

/// A lease whose keys exceed the size limit of an entry expires at one revision. The member continues.
#[test]
fn a_member_survives_changes_that_exceed_the_size_of_an_entry() {
    let dir = tempfile::tempdir().unwrap();
    let config = &configs(dir.path(), 1)[0];
    let node = Node::start(config).unwrap();
    let handle = data(&node);
    run(async {
        let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 5, id: 7 });
        handle.execute(grant).await.unwrap();
        for letter in b'a'..=b'n' {
            let key = Bytes::from(vec![letter; 1_400_000]);
            let put = pb::PutRequest { key, lease: 7, ..Default::default() };
            handle.execute(Request::Put(put)).await.unwrap();
            let alive = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 });
            handle.execute(alive).await.unwrap();
        }
    });
    // The member may have to apply the revocation again after its restart.
    let count = |node: &Node| data(node).view().live_keys();
    let began = Instant::now();
    while count(&node) == 14 {
        assert!(began.elapsed() < PATIENCE, "the lease does not expire");
        std::thread::yield_now();
    }
    node.stop();
    drop(node);
    let node = Node::start(config).unwrap();
    while count(&node) > 0 {
        assert!(began.elapsed() < 2 * PATIENCE, "{} keys remain", count(&node));
        std::thread::yield_now();
    }
    assert_eq!(run(put(&data(&node), "k", "v")), 17, "the revocation did not take one revision");
    node.stop();
}

/// Limits that the log cannot satisfy are refused before anything is written.
#[test]
fn a_member_with_invalid_limits_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = configs(dir.path(), 1).remove(0);
    config.limits.max_request_bytes = 20 << 20;
    let refused = Node::start(&config).err().unwrap().to_string();
    assert!(refused.contains("--max-request-bytes=20971520"), "{refused}");
    assert!(refused.contains("the maximum is 15728640"), "{refused}");
    config.limits.max_request_bytes = 15 << 20;
    config.limits.write_batch_bytes_max = 32 << 20;
    assert!(Node::start(&config).err().unwrap().to_string().contains("33554432"));
    assert!(!config.data_dir.exists());
}

/// A put of the maximum size is forwarded to the leader, written to every log, and sent to a member that returns later.
#[test]
fn requests_of_the_maximum_size_reach_every_member() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 3);
    for config in &mut configs {
        config.limits.max_request_bytes = config.limits.request_bytes_max();
    }
    let bytes = configs[0].limits.max_request_bytes - 100;
    let mut nodes: Vec<Node> = configs.iter().map(|config| Node::start(config).unwrap()).collect();
    let first = leader(&nodes);
    let (asked, away) = ((first + 1) % 3, (first + 2) % 3);
    let handle = data(&nodes[asked]);
    nodes.remove(away).stop();
    let long = |letter: &str| letter.repeat(bytes);
    for letter in ["x", "y", "z"] {
        run(put(&handle, "k", &long(letter)));
    }
    nodes.insert(away, Node::start(&configs[away]).unwrap());
    let found = run(get(&data(&nodes[away]), "k")).unwrap();
    assert!(found == long("z"), "{} bytes", found.len());
    nodes.iter().for_each(Node::stop);
}

/// A member has an empty data directory, but the others know that it has served. So its votes and acknowledged writes
/// are lost. It is refused with `--initial-cluster-state new`. It must also be refused with `existing`, because every
/// member that was added later always starts with this flag.
#[test]
fn a_member_that_has_lost_its_data_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 3);
    // A stall of the machine must not cause an election, which can lose a request.
    configs.iter_mut().for_each(|config| config.election_timeout = Duration::from_secs(2));
    let mut nodes: Vec<Node> = configs.iter().map(|config| Node::start(config).unwrap()).collect();
    let first = leader(&nodes);
    let (behind, wiped) = ((first + 1) % 3, (first + 2) % 3);
    run(async {
        put(&data(&nodes[first]), "k", "before").await;
        for (n, node) in nodes.iter().enumerate() {
            let publish = catalog::Publish {
                peer_urls: Vec::new(),
                node: node.handle().member_id(),
                name: format!("n{n}"),
                client_urls: vec![format!("http://c{n}:1")],
                versions: None,
                locality: Vec::new(),
            };
            nodes[first].handle().execute(publish.into()).await.unwrap();
        }
        // A member writes the commit index of the catalog together with later entries. Write some, so that it is stored.
        for action in [NodeAction::AddToken, NodeAction::RevokeTokens].repeat(3) {
            nodes[first].handle().execute(NodeChange::new(action, 0).into()).await.unwrap();
            nodes[behind].handle().read_index().await.unwrap();
        }
        assert_eq!(get(&data(&nodes[behind]), "k").await.as_deref(), Some("before"));
    });
    nodes[behind].stop();
    // This write is acknowledged because it is on two disks: that of the leader, and the one that will be lost.
    run(put(&data(&nodes[first]), "k", "acknowledged"));
    nodes[first].stop();
    nodes[wiped].stop();
    drop(std::mem::take(&mut nodes));
    std::fs::remove_dir_all(&configs[wiped].data_dir).unwrap();
    // One member that has missed the write, and one with an empty disk. The third has the write, but is not running.
    let one = Node::start(&configs[behind]).unwrap();
    // This member may have to apply its log before it can return the member list.
    let existing =
        node::Config { initial_state: node::InitialState::Existing, ..configs[wiped].clone() };
    let Err(error) = Node::start(&existing) else { panic!("an acknowledged write is lost") };
    assert!(error.to_string().contains("has already been bootstrapped"), "{error}");
    one.stop();
}

/// A removed member must stop soon, because its clients would read old data, and their writes would time out. The
/// removal may be requested from any member, also from the removed one.
#[test]
fn a_removed_member_stops() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 4);
    // The check requires that the members have been connected for five seconds.
    configs.iter_mut().for_each(|config| config.core.catalog_limits.strict_reconfig_check = false);
    // A stall of the machine must not cause an election, which can lose a response.
    configs.iter_mut().for_each(|config| config.election_timeout = Duration::from_secs(3));
    let mut nodes: Vec<Node> = configs.iter().map(|config| Node::start(config).unwrap()).collect();
    // A removed member waits only briefly for its response, so the leader must be connected to it by then.
    for node in &nodes {
        run(put(&data(node), "k", "v"));
    }
    for asks_removed_member in [true, false] {
        let leader = leader(&nodes);
        let (removed, other) = ((leader + 1) % nodes.len(), (leader + 2) % nodes.len());
        let asked = if asks_removed_member { removed } else { other };
        run(async {
            let id = nodes[removed].handle().member_id();
            let request = Request::MemberRemove(pb::MemberRemoveRequest { id });
            // The leader refuses the removal while it has not heard from enough members.
            let began = Instant::now();
            while let Err(error) = nodes[asked].handle().execute(request.clone()).await {
                assert!(
                    error == keyspace::Error::KeyspaceWithoutQuorum && began.elapsed() < PATIENCE,
                    "{error}"
                );
            }
            let ended = tokio::time::timeout(PATIENCE, nodes[removed].ended()).await;
            assert_eq!(ended, Ok(Outcome::Removed));
        });
        nodes.remove(removed).stop();
    }
    nodes.iter().for_each(Node::stop);
}

/// After a snapshot, the engine contains the replaced state for some time. If it counted towards the quota, this member
/// would activate the alarm as soon as it leads, and the cluster would refuse writes until an operator ends the alarm.
#[test]
fn a_replaced_state_does_not_count_towards_the_quota() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 3);
    for config in &mut configs {
        config.limits.quota_bytes = Some(3 << 20);
        config.snapshot_catchup_entries = 1;
        // No election may interrupt a write, and no memtable flush may correct the size of the range.
        config.election_timeout *= 5;
        config.memtable_flush_interval *= 100;
    }
    let mut nodes: Vec<Node> = configs.iter().map(|config| Node::start(config).unwrap()).collect();
    let first = leader(&nodes);
    let (leader, behind) = (data(&nodes[first]), (first + 1) % 3);
    // Each defragmentation begins with a memtable flush, which truncates the log.
    let write = |handle: &Handle, prefix: &str, value_bytes: usize| {
        for number in 0..20 {
            run(put(handle, &format!("{prefix}{number}"), &"v".repeat(value_bytes)));
        }
        run(handle.defragment()).unwrap();
    };
    write(&data(&nodes[behind]), "large", 100_000);
    nodes.remove(behind).stop();
    write(&leader, "small", 1);
    let restarted = Node::start(&configs[behind]).unwrap();
    let handle = &data(&restarted);
    run(support::serves(handle));
    // The size of the engine does not show this, because a task may have removed the replaced state already.
    assert!(support::received_snapshots(&restarted) > 0, "the member has not received a snapshot");
    run(leader.move_leader(handle.member_id())).unwrap();
    // The member measures its state twice per second.
    let began = Instant::now();
    while began.elapsed().as_secs() < 1 {
        run(support::serves(handle));
    }
    run(put(handle, "k", "v"));
    nodes.iter().chain([&restarted]).for_each(Node::stop);
}

/// A start that fails must not create a cluster. Otherwise, the next start with the correct settings would serve alone,
/// next to the real cluster.
#[test]
fn an_address_in_use_leaves_no_cluster_behind() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), 3);
    let alone = node::Config {
        initial_cluster: [("n0".to_owned(), configs[0].advertise_peer_urls.clone())].into(),
        ..configs[0].clone()
    };
    let address = alone.listen_peer_urls[0].trim_start_matches("http://");
    let in_use = std::net::TcpListener::bind(address).unwrap();
    let Err(error) = Node::start(&alone) else { panic!("two processes share a port") };
    assert!(error.to_string().contains("in use"), "{error}");
    drop(in_use);
    let nodes: Vec<Node> = configs.iter().map(|config| Node::start(config).unwrap()).collect();
    let clusters = nodes.iter().map(|node| node.handle().cluster_id());
    assert_eq!(clusters.collect::<std::collections::BTreeSet<_>>().len(), 1);
    run(put(&data(&nodes[0]), "k", "v"));
    nodes.iter().for_each(Node::stop);
}

/// etcd ignores the settings for the first start once a member has data, and operators change them.
#[test]
fn a_member_with_data_starts_with_other_initial_settings() {
    let dir = tempfile::tempdir().unwrap();
    let config = configs(dir.path(), 1).remove(0);
    let node = Node::start(&config).unwrap();
    run(put(&data(&node), "k", "v"));
    node.stop();
    drop(node);
    let other = node::Config {
        name: "renamed".to_owned(),
        advertise_peer_urls: vec!["http://localhost:1".to_owned()],
        ..config
    };
    let node = Node::start(&other).unwrap();
    assert_eq!(run(get(&data(&node), "k")).as_deref(), Some("v"));
    node.stop();
}
