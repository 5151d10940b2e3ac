//! Disaster recovery: one member continues alone after the others are lost.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use crate::support::{configs, data, free_url, run, serves};
use catalog::Catalog;
use keyspace::{Request, Response};
use node::{Config, Handle, InitialState, Node};
use proto::etcdserverpb as pb;

async fn put(handle: &Handle, key: &str) -> Result<Response, keyspace::Error> {
    let key = key.to_owned().into();
    handle.execute(Request::Put(pb::PutRequest { key, ..Default::default() })).await
}

fn members(node: &Node) -> Vec<u64> {
    let view = node.handle().view();
    view.members().unwrap().iter().map(|member| member.id).collect()
}

fn has(node: &Node, key: &str) -> bool {
    let view = data(node).view();
    view.get(key.as_bytes(), view.revision()).unwrap().is_some()
}

#[test]
fn the_last_member_continues_alone() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 3);
    configs.iter_mut().for_each(|config| config.core.request_timeout = Duration::from_secs(1));
    let nodes: Vec<Node> = configs.iter().map(|config| Node::start(config).unwrap()).collect();
    let ids: Vec<u64> = nodes.iter().map(|node| node.handle().member_id()).collect();
    run(async {
        serves(&data(&nodes[0])).await;
        // A stall of the machine can cause an election or a timeout.
        while put(&data(&nodes[0]), "committed").await.is_err() {
            serves(&data(&nodes[0])).await;
        }
    });
    // The leader remains, and receives another write that cannot be committed any more.
    let leader = data(&nodes[0]).status().leader.unwrap();
    let kept = ids.iter().position(|id| *id == leader.0).unwrap();
    let lost: Vec<u64> = ids.iter().copied().filter(|id| *id != ids[kept]).collect();
    for (at, node) in nodes.iter().enumerate().filter(|(at, _)| *at != kept) {
        node.stop();
        std::fs::remove_dir_all(&configs[at].data_dir).unwrap();
    }
    let last = data(&nodes[kept]).status().last;
    assert!(run(put(&data(&nodes[kept]), "unknown")).is_err());
    // On a slow machine, the leader may have stepped down before the write.
    let is_appended = data(&nodes[kept]).status().last > last;
    nodes[kept].stop();
    drop(nodes);

    let forced = Config { force_new_cluster: true, ..configs[kept].clone() };
    // Start with the flag, again with the flag, and without it.
    for (round, config) in [&forced, &forced, &configs[kept]].into_iter().enumerate() {
        let node = Node::start(config).unwrap();
        run(serves(&data(&node)));
        assert_eq!(members(&node), [ids[kept]], "round {round}");
        for id in &lost {
            assert!(node.handle().view().node_record(*id).unwrap().unwrap().is_removed);
        }
        assert!(has(&node, "committed"), "round {round}");
        assert!(has(&node, "unknown") || !is_appended, "round {round}");
        run(put(&data(&node), &format!("round {round}"))).unwrap();
        node.stop();
    }
    a_new_member_joins(dir.path(), &configs[kept], ids[kept]);
}

fn a_new_member_joins(dir: &Path, first: &Config, first_id: u64) {
    let node = Node::start(first).unwrap();
    let url = free_url();
    run(async {
        serves(&data(&node)).await;
        let peer_urls = vec![url.clone()];
        let add = pb::MemberAddRequest { peer_urls, ..Default::default() };
        node.handle().execute(Request::MemberAdd(add)).await.unwrap();
    });
    let config = Config {
        name: "new".to_owned(),
        listen_peer_urls: vec![url.clone()],
        advertise_peer_urls: vec![url.clone()],
        initial_cluster: BTreeMap::from([
            (first.name.clone(), first.advertise_peer_urls.clone()),
            ("new".to_owned(), vec![url]),
        ]),
        initial_state: InitialState::Existing,
        ..Config { data_dir: dir.join("new"), ..first.clone() }
    };
    let joined = Node::start(&config).unwrap();
    run(serves(&data(&joined)));
    run(put(&data(&joined), "together")).unwrap();
    assert!(has(&joined, "committed") && has(&joined, "round 2"));
    assert_eq!(members(&joined).len(), 2);
    assert!(members(&joined).contains(&first_id));
    joined.stop();
    node.stop();
}
