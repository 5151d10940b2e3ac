//! Large reads, before, during and after the first split of their keyspace.

use catalog::{KeyspaceAction, KeyspaceChange, SplitMergeRequest};
use keyspace::{Caller, Command, Request};
use node::Handle;
use prost::Message;
use proto::etcdserverpb as pb;
use proto::method::{kv, maintenance};
use server::ServerConfig;
use tokio::task::JoinSet;

use crate::client::{Client, framed};
use crate::frontend::{TestServer, all, metrics, start_server};
use crate::support::until;

const TEAM: &[(&str, &str)] = &[("quorate-keyspace", "team")];

/// Together the values are larger than the buffers of a connection.
const KEYS: usize = 60;
const VALUE_BYTES: usize = 100_000;

/// Starts a server that has memory for only one list of the keyspace `team`.
async fn start_filled() -> (TestServer, Handle) {
    let mut config = ServerConfig { read_bytes_per_s_min: 0, ..ServerConfig::default() };
    config.api.client_memory_bytes = 20 << 20;
    let test = start_server(config).await;
    test.node.create(KeyspaceChange::new(KeyspaceAction::Create, "team")).await;
    let team = test.node.keyspace("team").await;
    for number in 0..KEYS {
        let put = pb::PutRequest {
            key: format!("k{number:02}").into(),
            value: vec![7; VALUE_BYTES].into(),
            ..Default::default()
        };
        team.execute(Request::Put(put)).await.unwrap();
    }
    (test, team)
}

async fn split(team: &Handle) {
    let request = SplitMergeRequest {
        keyspace: team.keyspace_id().0,
        key: "k55".into(),
        ..Default::default()
    };
    team.catalog().execute_as(Command::new(Caller::Node, request.into())).await.unwrap();
    until("the keyspace has two data ranges", async || {
        team.layout(&team.view()).is_ok_and(|layout| layout.ranges().len() == 2)
    })
    .await;
}

async fn call<A: Message + Default>(client: &Client, path: &str, request: &impl Message) -> A {
    client.raw(path, TEAM, framed(request)).await.unwrap()
}

#[tokio::test]
async fn a_stream_and_a_hash_do_not_change_with_the_first_split() {
    let (test, team) = start_filled().await;
    let hash =
        async || call::<pb::HashKvResponse>(&test.client, maintenance::HASH_KV, &()).await.hash;
    let hash_before = hash().await;
    let whole: pb::RangeResponse = call(&test.client, kv::RANGE, &all()).await;
    let mut stream = test.client.stream_with(kv::RANGE_STREAM, TEAM, &all()).await;
    let mut merged = pb::RangeResponse::default();
    while let Some(part) = stream.next::<pb::RangeStreamResponse>().await {
        if merged.kvs.is_empty() {
            split(&team).await;
        }
        merged.merge(&part.range_response.unwrap().encode_to_vec()[..]).unwrap();
    }
    stream.end().await.unwrap();
    assert!(merged == whole, "{} keys, {:?}", merged.kvs.len(), merged.header);
    assert_eq!(hash().await, hash_before);
}

/// Makes lists wait for the memory that an unread one holds. Runs `meanwhile`, and checks that all lists are complete.
async fn check_waiting_lists(test: &TestServer, meanwhile: impl Future<Output = ()>) {
    let address = test.server.client_addresses()[0];
    let unread = test.client.stream_with(kv::RANGE, TEAM, &all()).await;
    let mut lists = JoinSet::new();
    for _ in 0..2 {
        let client = Client::connect(address).await;
        lists.spawn(async move {
            call::<pb::RangeResponse>(&client, kv::RANGE, &all()).await.kvs.len()
        });
    }
    until("both lists wait", async || {
        metrics(address).await.contains("quorate_client_memory_waiting_reads 2\n")
    })
    .await;
    meanwhile.await;
    unread.end().await.unwrap();
    assert_eq!(lists.join_all().await, [KEYS; 2]);
}

#[tokio::test]
async fn lists_wait_for_memory_before_during_and_after_the_first_split() {
    let (test, team) = start_filled().await;
    check_waiting_lists(&test, async {}).await;
    check_waiting_lists(&test, split(&team)).await;
    check_waiting_lists(&test, async {}).await;
}
