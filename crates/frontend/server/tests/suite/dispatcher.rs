//! The typed calls of the crate `api`. These tests are here because they compare them with gRPC, and because a forwarded call needs
//! a server on the other node.

use std::num::NonZeroUsize;
use std::rc::Rc;
use std::time::Duration;

use api::{Api, ApiConfig, ApiResources, ApiServer, CallOptions, Dispatcher, Failure, Watch};
use catalog::{KeyspaceAction, KeyspaceChange};
use keyspace::{Code, Error, Request};
use node::Handle;
use proto::method::{auth, kv};
use proto::{authpb, etcdserverpb as pb};
use server::ServerConfig;

use crate::client::{Client, framed};
use crate::frontend::{TestServer, all, serve, start, status_line_of};
use crate::support::{PATIENCE, TestNode, enable_auth, until};

/// Runs a test like a frontend thread.
fn run(test: impl Future<Output = ()>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build_local(Default::default()).unwrap();
    runtime.block_on(async { tokio::time::timeout(2 * PATIENCE, test).await.unwrap() });
}

/// A second frontend, which uses nothing of the crate `server`.
struct TypedFrontend {
    api: Rc<Api>,
    drain: tokio::sync::watch::Sender<bool>,
}

impl TypedFrontend {
    fn start(node: &TestNode) -> Self {
        Self::start_with(node, ApiConfig::default())
    }

    fn start_with(node: &TestNode, config: ApiConfig) -> Self {
        let (drain, draining) = tokio::sync::watch::channel(false);
        let admin = admin::Admin::new(config.clone());
        let resources = ApiResources::new(
            config,
            node.catalog(),
            NonZeroUsize::MIN,
            Default::default(),
            draining,
        );
        Self { api: ApiServer::start(node.catalog().clone(), resources, admin, 1).api, drain }
    }

    fn connect(&self, keyspace: &str) -> Dispatcher {
        let client = Rc::new(self.api.new_client(net::Remote::Unix, false, None));
        Dispatcher::new(&self.api, &client, Some(keyspace))
    }
}

fn team() -> KeyspaceChange {
    KeyspaceChange::new(KeyspaceAction::Create, "team")
}

fn put(key: &'static str, value_bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: vec![7; value_bytes].into(), ..Default::default() }
}

fn all_events() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: all().key, range_end: all().range_end, ..Default::default() }
}

async fn watch_all(dispatcher: &Dispatcher) -> Watch {
    let mut watch = dispatcher.watch(all_events());
    let first = watch.next().await.unwrap();
    assert!(first.created && !first.canceled, "{first:?}");
    watch
}

/// Makes each kind of call in an empty keyspace, with keys on both sides of `n`.
async fn check_all_calls(dispatcher: &Dispatcher) {
    let mut watch = watch_all(dispatcher).await;
    let id = dispatcher.lease_grant(&pb::LeaseGrantRequest { id: 0, ttl: 600 }).await.unwrap().id;
    // The responses with this value are decoded in the pool.
    dispatcher.put(&pb::PutRequest { lease: id, ..put("a", 300_000) }).await.unwrap();
    let operation =
        |key| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(key, 1))) };
    let txn =
        pb::TxnRequest { success: vec![operation("b"), operation("z")], ..Default::default() };
    let revision = dispatcher.txn(&txn).await.unwrap().header.unwrap().revision;
    let list = dispatcher.range(&all()).await.unwrap();
    assert_eq!(Vec::from_iter(list.kvs.iter().map(|kv| kv.value.len())), [300_000, 1, 1]);
    let options = CallOptions { staleness_max: Some(PATIENCE), ..CallOptions::default() };
    let (_, staleness) =
        dispatcher.clone().with_options(options).range_with_staleness(&all()).await.unwrap();
    assert!(staleness.is_some());

    let renewal = pb::LeaseKeepAliveRequest { id };
    assert_eq!(dispatcher.lease_keep_alive(&renewal).await.unwrap().ttl, 600);
    let question = pb::LeaseTimeToLiveRequest { id, keys: true };
    assert_eq!(dispatcher.lease_time_to_live(&question).await.unwrap().keys, ["a"]);
    dispatcher.lease_revoke(&pb::LeaseRevokeRequest { id }).await.unwrap();
    assert_eq!(dispatcher.lease_keep_alive(&renewal).await.unwrap().ttl, 0);
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "zz".into(), prev_kv: true };
    assert_eq!(dispatcher.delete(&delete).await.unwrap().prev_kvs.len(), 2);

    let mut keys = Vec::new();
    while keys.len() < 6 {
        let events = watch.next().await.unwrap().events;
        keys.extend(events.into_iter().map(|event| event.kv.unwrap().key));
    }
    assert_eq!(keys, ["a", "b", "z", "a", "b", "z"]);
    dispatcher.compact(&pb::CompactionRequest { revision, physical: false }).await.unwrap();
    let old = pb::RangeRequest { revision: revision - 1, ..all() };
    assert_eq!(dispatcher.range(&old).await, Err(Error::Compacted.into()));
    assert_eq!(dispatcher.range_page(&old).await, Err(Error::Compacted.into()));
    check_pages(dispatcher).await;
}

/// Writes keys on both sides of `n`, reads them in pages, and deletes them.
async fn check_pages(dispatcher: &Dispatcher) {
    const KEYS: [&str; 7] = ["a", "b", "c", "d", "x", "y", "z"];
    for key in KEYS {
        dispatcher.put(&put(key, 600_000)).await.unwrap();
    }
    let mut request = all();
    let mut keys = Vec::new();
    loop {
        let page = dispatcher.range_page(&request).await.unwrap();
        assert!(page.kvs.len() <= 3, "a page of about 1 MiB has {} keys", page.kvs.len());
        keys.extend(page.kvs.into_iter().map(|kv| kv.key));
        if !page.more {
            break;
        }
        request.key = [&keys.last().unwrap()[..], &[0]].concat().into();
    }
    assert_eq!(keys, KEYS);
    let small = pb::RangeRequest { keys_only: true, limit: 6, ..all() };
    let page = dispatcher.range_page(&small).await.unwrap();
    assert!(page.kvs.len() == 6 && page.more && page.header.is_some(), "{page:?}");
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "zz".into(), prev_kv: false };
    dispatcher.delete(&delete).await.unwrap();
    let empty = dispatcher.range_page(&all()).await.unwrap();
    assert!(empty.kvs.is_empty() && !empty.more);
}

/// Enables authentication, with a user `alice` that may use only the key `a`.
async fn add_alice(client: &Client, keyspace: &Handle) {
    let user = pb::AuthUserAddRequest {
        name: "alice".into(),
        password: "secret".into(),
        ..Default::default()
    };
    let headers = [("quorate-keyspace", keyspace.keyspace_name())];
    client.raw::<()>(auth::USER_ADD, &headers, framed(&user)).await.unwrap();
    let perm = Some(authpb::Permission {
        perm_type: authpb::permission::Type::Readwrite.into(),
        key: "a".into(),
        ..Default::default()
    });
    for request in [
        Request::RoleAdd(pb::AuthRoleAddRequest { name: "app".into() }),
        Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
            name: "app".into(),
            perm,
        }),
        Request::UserGrantRole(pb::AuthUserGrantRoleRequest {
            user: "alice".into(),
            role: "app".into(),
        }),
    ] {
        keyspace.execute(request).await.unwrap();
    }
    enable_auth(keyspace).await;
}

async fn check_permissions(frontend: &TypedFrontend, keyspace: &str) {
    let anonymous = frontend.connect(keyspace);
    assert_eq!(anonymous.put(&put("a", 1)).await, Err(Error::UserEmpty.into()));
    let failure = anonymous.authenticate("alice", "guess").await.unwrap_err();
    assert_eq!(failure.message, Error::AuthFailed.to_string());
    let forger = anonymous.clone().with_token(Some(b"forged"));
    assert_eq!(forger.put(&put("a", 1)).await, Err(Error::InvalidAuthToken.into()));

    let token = anonymous.authenticate("alice", "secret").await.unwrap();
    let alice = anonymous.with_token(Some(token.as_bytes()));
    alice.put(&put("a", 1)).await.unwrap();
    assert_eq!(alice.put(&put("b", 1)).await, Err(Error::PermissionDenied.into()));
    assert_eq!(alice.range(&all()).await, Err(Error::PermissionDenied.into()));
    let refusal = alice.watch(all_events()).next().await.unwrap();
    assert!(refusal.canceled && refusal.cancel_reason.contains("permission denied"), "{refusal:?}");

    let node = Dispatcher::of_node(&frontend.api, keyspace);
    assert_eq!(node.range(&all()).await.unwrap().count, 1);
    assert_eq!(frontend.api.is_auth_enabled(keyspace).await, Ok(true));
}

/// Returns the server with the only replica of `team`, and a node without one.
async fn start_with_one_replica() -> (TestServer, TestNode) {
    let [first, second] = TestNode::pair(PATIENCE).await;
    let mut change = team();
    change.rules.get_or_insert_default().replicas = 1;
    first.create(change).await;
    second.catalog().read_index().await.unwrap();
    let placement = first.catalog().placement("team").unwrap();
    let is_on_first = placement.on(first.catalog().member_id()).is_some();
    let (holder, other) = if is_on_first { (first, second) } else { (second, first) };
    holder.keyspace("team").await;
    assert_eq!(other.catalog().keyspace("team").await.err(), Some(Error::NoReplica));
    (serve(holder, ServerConfig::default()).await, other)
}

#[test]
fn all_calls_work_with_one_range() {
    run(async {
        let node = TestNode::single().await;
        let frontend = TypedFrontend::start(&node);
        check_all_calls(&frontend.connect("default")).await;
    });
}

#[test]
fn all_calls_work_in_a_split_keyspace() {
    run(async {
        let node = TestNode::single().await;
        node.create(KeyspaceChange { split_at: vec!["n".into()], ..team() }).await;
        let sequencer = node.keyspace("team").await;
        assert!(sequencer.is_split(&sequencer.view()));
        let frontend = TypedFrontend::start(&node);
        check_all_calls(&frontend.connect("team")).await;
    });
}

#[test]
fn all_calls_work_without_a_replica() {
    run(async {
        let (_holder, other) = start_with_one_replica().await;
        let frontend = TypedFrontend::start(&other);
        check_all_calls(&frontend.connect("team")).await;
    });
}

/// A frontend drops the future whenever something else happens.
#[test]
fn a_large_event_arrives_although_each_wait_for_it_is_given_up() {
    const KEYS: usize = 20_000;
    run(async {
        let node = TestNode::single().await;
        let frontend = TypedFrontend::start(&node);
        let dispatcher = frontend.connect("default");
        let operation = |number| {
            let put = pb::PutRequest { key: format!("{number:020}").into(), ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        for first in (0..KEYS).step_by(100) {
            let success = (first..first + 100).map(operation).collect();
            dispatcher.txn(&pb::TxnRequest { success, ..Default::default() }).await.unwrap();
        }
        let mut watch = watch_all(&dispatcher).await;
        let delete =
            pb::DeleteRangeRequest { key: "0".into(), range_end: "1".into(), prev_kv: false };
        dispatcher.delete(&delete).await.unwrap();
        let response = loop {
            tokio::select! {
                biased;
                response = watch.next() => break response.unwrap(),
                () = std::future::ready(()) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        };
        assert_eq!(response.events.len(), KEYS);
    });
}

#[test]
fn a_call_has_the_permissions_of_its_user() {
    run(async {
        let test = start().await;
        add_alice(&test.client, &test.node.keyspace("default").await).await;
        check_permissions(&TypedFrontend::start(&test.node), "default").await;
    });
}

#[test]
fn a_forwarded_call_has_the_permissions_of_its_user() {
    run(async {
        let (holder, other) = start_with_one_replica().await;
        add_alice(&holder.client, &holder.node.keyspace("team").await).await;
        check_permissions(&TypedFrontend::start(&other), "team").await;
    });
}

#[test]
fn a_learner_without_a_replica_serves_the_pages_of_a_keyspace() {
    run(async {
        let holder = start().await;
        holder.node.create(team()).await;
        enable_auth(&holder.node.keyspace("team").await).await;
        let learner = holder.node.add_learner().await;
        assert_eq!(learner.catalog().keyspace("team").await.err(), Some(Error::NoReplica));
        let mut config = ServerConfig { public_version: false, ..ServerConfig::default() };
        config.api.keyspace_domain = Some("example".into());
        let server = learner.serve(config);
        for (path, code) in [("/health", "200"), ("/readyz", "200"), ("/version", "401")] {
            let line = || status_line_of(server.client_addresses()[0], "team.example", path);
            until(path, async || line().contains(code)).await;
        }
    });
}

#[test]
fn the_connection_restricts_the_keyspace() {
    run(async {
        let node = TestNode::single().await;
        node.create(team()).await;
        let frontend = TypedFrontend::start(&node);
        let client =
            Rc::new(frontend.api.new_client(net::Remote::Unix, false, Some("team".into())));
        Dispatcher::new(&frontend.api, &client, None).put(&put("a", 1)).await.unwrap();
        let other = Dispatcher::new(&frontend.api, &client, Some("default"));
        assert_eq!(other.put(&put("a", 1)).await.unwrap_err().code, Code::InvalidArgument);
        assert_eq!(frontend.connect("team").range(&all()).await.unwrap().count, 1);
        assert_eq!(frontend.connect("default").range(&all()).await.unwrap().count, 0);
    });
}

#[test]
fn a_large_request_fails_as_with_grpc() {
    run(async {
        let test = start().await;
        let frontend = TypedFrontend::start(&test.node);
        for bytes in [1_600_000, 3_000_000] {
            let request = put("a", bytes);
            let Failure { code, message, .. } =
                frontend.connect("default").put(&request).await.unwrap_err();
            assert_eq!(
                test.client.unary::<()>(kv::PUT, &request).await,
                Err((code as u16, message.into_owned()))
            );
        }
    });
}

#[test]
fn the_rate_limit_applies_to_clients_but_not_to_the_node() {
    run(async {
        let node = TestNode::single().await;
        let mut limited = team();
        limited.settings.rate_limit = Some(1);
        node.create(limited).await;
        let frontend = TypedFrontend::start(&node);
        let options =
            CallOptions { timeout: Some(Duration::from_millis(400)), ..CallOptions::default() };
        let client = frontend.connect("team").with_options(options);
        until("the limit refuses a call", async || {
            let outcome = client.put(&put("a", 100_000)).await;
            outcome.is_err_and(|failure| failure.message.contains("rate limit"))
        })
        .await;
        Dispatcher::of_node(&frontend.api, "team").put(&put("a", 1)).await.unwrap();
    });
}

/// The node reads for the services of each keyspace. A tenant decides how much that is.
#[test]
fn the_node_keeps_its_watch_when_it_reads_too_much_in_another_keyspace() {
    run(async {
        let node = TestNode::single().await;
        node.create(team()).await;
        let config = ApiConfig { client_memory_bytes: 16 << 20, ..ApiConfig::default() };
        let frontend = TypedFrontend::start_with(&node, config);
        let mut watch = watch_all(&Dispatcher::of_node(&frontend.api, "default")).await;
        let greedy = Dispatcher::of_node(&frontend.api, "team");
        greedy.put(&put("a", 1 << 20)).await.unwrap();
        let mut held = Vec::new();
        while let Ok(response) = greedy.range(&all()).await {
            held.push(response);
        }
        assert!(held.len() >= 8, "{}", held.len());
        frontend.connect("default").put(&put("a", 1)).await.unwrap();
        assert_eq!(watch.next().await.unwrap().events.len(), 1);
    });
}

#[test]
fn a_watch_counts_as_a_stream_until_it_is_dropped() {
    run(async {
        let node = TestNode::single().await;
        let frontend = TypedFrontend::start_with(
            &node,
            ApiConfig { keyspace_streams_max: 1, ..ApiConfig::default() },
        );
        let client = frontend.connect("default");
        let first = watch_all(&client).await;
        assert_eq!(
            client.watch(all_events()).next().await.unwrap_err().code,
            Code::ResourceExhausted
        );
        drop(first);
        until("the stream is free", async || client.watch(all_events()).next().await.is_ok()).await;
    });
}

#[test]
fn a_watch_ends_when_the_node_stops() {
    run(async {
        let node = TestNode::single().await;
        let frontend = TypedFrontend::start(&node);
        let mut watch = watch_all(&frontend.connect("default")).await;
        frontend.drain.send_replace(true);
        while watch.next().await.is_ok() {}
        assert_eq!(watch.next().await.unwrap_err().message, "etcdserver: server stopped");
    });
}
