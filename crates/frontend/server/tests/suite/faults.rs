//! The frontend while its node has no leader or no space, and after it has missed commits.

use std::num::NonZeroUsize;
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::Request;
use node::Handle;
use proto::etcdserverpb as pb;
use proto::method::{kv, lease, lock, maintenance};
use proto::v3lockpb::{LockRequest, LockResponse};
use server::{AuditLog, AuditRecord, ServerConfig};
use tokio::task::{JoinSet, spawn_blocking};

use crate::client::{Failure, framed};
use crate::frontend::{
    TestServer, all, metrics, put, revisions, serve, start, start_server, status_line, watch_all,
};
use crate::support::{PATIENCE, TestNode, enable_auth, until};

/// For tests that wait until a read fails. Such a read is also slow.
const SHORT_TIMEOUT: Duration = Duration::from_millis(600);

/// A server, and the other node of its cluster.
async fn start_pair(request_timeout: Duration) -> (TestServer, TestNode) {
    let [node, peer] = TestNode::pair(request_timeout).await;
    (serve(node, ServerConfig::default()).await, peer)
}

async fn lose_leader(test: &TestServer, peer: &mut TestNode) {
    let default = test.node.keyspace("default").await;
    peer.stop();
    until("the node has no leader", async || default.range_status().leader.is_none()).await;
}

#[tokio::test]
async fn client_that_requires_a_leader_gets_an_error_without_one() {
    let (test, mut peer) = start_pair(PATIENCE).await;
    let requiring = [("hasleader", "true")];
    let mut strict = watch_all(&test.client, &requiring, 0).await;
    let mut patient = watch_all(&test.client, &[], 0).await;
    for call in [&mut strict, &mut patient] {
        assert!(call.next::<pb::WatchResponse>().await.unwrap().created);
    }
    lose_leader(&test, &mut peer).await;
    assert_eq!(strict.end().await, Err((14, "etcdserver: no leader".into())));
    let serializable = framed(&pb::RangeRequest { serializable: true, ..all() });
    let refused = test.client.raw::<pb::RangeResponse>(kv::RANGE, &requiring, serializable.clone());
    assert_eq!(refused.await, Err((14, "etcdserver: no leader".into())));
    test.client.raw::<pb::RangeResponse>(kv::RANGE, &[], serializable).await.unwrap();
    peer.start();
    test.node.keyspace("default").await;
    put(&test.client, "a", "1").await;
    assert_eq!(revisions(&mut patient, 1).await, [2]);
}

#[tokio::test]
async fn a_lease_call_that_finds_no_leader_says_so_but_a_write_times_out() {
    let (test, mut peer) = start_pair(SHORT_TIMEOUT).await;
    lose_leader(&test, &mut peer).await;
    let no_leader = Err((14, "etcdserver: no leader".to_owned()));
    let renewals = test.client.stream(lease::KEEP_ALIVE, &pb::LeaseKeepAliveRequest { id: 1 });
    assert_eq!(renewals.await.end().await, no_leader);
    let question = pb::LeaseTimeToLiveRequest { id: 1, keys: false };
    assert_eq!(test.client.unary::<()>(lease::TIME_TO_LIVE, &question).await, no_leader);
    let revoked = test.client.unary::<()>(lease::REVOKE, &pb::LeaseRevokeRequest { id: 1 }).await;
    assert_eq!(revoked, Err((14, "etcdserver: request timed out".to_owned())));
}

#[tokio::test]
async fn slow_and_failed_read_indexes_are_counted() {
    let (test, mut peer) = start_pair(SHORT_TIMEOUT).await;
    lose_leader(&test, &mut peer).await;
    // The node knows nothing about its staleness yet, so even this read needs a read index.
    test.client.staleness(kv::RANGE, &all(), "1h").await.unwrap_err();
    let page = metrics(test.server.client_addresses()[0]).await;
    assert!(page.contains("etcd_server_slow_read_indexes_total 1\n"));
    assert!(page.contains("etcd_server_read_indexes_failed_total 1\n"));
}

#[tokio::test]
async fn a_stale_read_needs_a_leader_only_beyond_its_limit() {
    let (test, mut peer) = start_pair(SHORT_TIMEOUT).await;
    let read = async |path, limit| test.client.staleness(path, &all(), limit).await;
    until("a leader confirms a read", async || read(kv::RANGE, "1h").await.is_ok()).await;
    let confirmed = Instant::now();
    lose_leader(&test, &mut peer).await;
    let serializable = pb::RangeRequest { serializable: true, ..all() };
    for path in [kv::RANGE, kv::RANGE_STREAM] {
        assert_eq!(test.client.staleness(path, &serializable, "1ms").await.unwrap_err().0, 14);
        let elapsed_ms = confirmed.elapsed().as_millis();
        let text = read(path, "60m0.5s").await.unwrap().unwrap();
        let staleness_ms: u128 = text.trim_end_matches("ms").parse().unwrap();
        assert!(staleness_ms >= elapsed_ms, "a failed request confirms nothing");
    }
    let (_, text) = read(kv::RANGE, "5").await.unwrap_err();
    assert!(text.starts_with("quorate-max-staleness: invalid duration"));
}

/// A full disk looks like the alarm of etcd, but it is not in the replicated state, so no client has to disarm it.
#[tokio::test]
async fn a_full_disk_is_an_alarm_until_there_is_space() {
    let mut node = TestNode::single().await;
    let member_id = node.catalog().member_id();
    let no_space = pb::AlarmMember { member_id, alarm: pb::AlarmType::Nospace as i32 };
    for (reserve_bytes, alarms, codes) in
        [(1 << 60, vec![no_space], ["503", "200", "200"]), (1 << 20, vec![], ["200"; 3])]
    {
        node.stop();
        node.config.core.control.disk_reserve_bytes = reserve_bytes;
        node.start();
        let test = serve(node, ServerConfig::default()).await;
        until("the alarms follow the disk", async || {
            let list = pb::AlarmRequest::default();
            let listed = test.client.unary::<pb::AlarmResponse>(maintenance::ALARM, &list).await;
            listed.is_ok_and(|listed| listed.alarms == alarms)
        })
        .await;
        let address = test.server.client_addresses()[0];
        for (path, code) in ["/health", "/health?exclude=NOSPACE", "/readyz"].iter().zip(codes) {
            until(path, async || status_line(address, path).contains(code)).await;
        }
        spawn_blocking(move || test.server.shutdown()).await.unwrap();
        node = test.node;
    }
}

/// An audit log that blocks the frontend thread, from one meeting with the test to the next.
#[derive(Debug)]
struct BlockingLog(Barrier);

impl AuditLog for BlockingLog {
    fn record(&self, _: AuditRecord) {
        self.0.wait();
        self.0.wait();
    }
}

impl BlockingLog {
    async fn meet(self: &Arc<Self>) {
        let log = Arc::clone(self);
        spawn_blocking(move || log.0.wait()).await.unwrap();
    }
}

/// A server whose frontend can be too slow for its feed of commits.
struct SlowServer {
    test: TestServer,
    log: Arc<BlockingLog>,
    default: Handle,
}

impl SlowServer {
    async fn start() -> Self {
        let log = Arc::new(BlockingLog(Barrier::new(2)));
        let mut config =
            ServerConfig { frontend_threads: NonZeroUsize::MIN, ..ServerConfig::default() };
        config.api.audit = Some(log.clone());
        let test = start_server(config).await;
        let default = test.node.keyspace("default").await;
        Self { test, log, default }
    }

    /// Blocks the frontend, writes until the node has ended its feed, and then deletes a key.
    async fn miss_deletion(&self, key: Bytes) {
        let audited = self.test.client.unary::<()>(maintenance::DOWNGRADE, &());
        let writing = async {
            self.log.meet().await;
            // This feed is younger than that of the frontend, so it does not end earlier.
            let unread = self.default.subscribe();
            while !unread.is_closed() {
                let mut puts = JoinSet::new();
                for _ in 0..512 {
                    let default = self.default.clone();
                    let put = pb::PutRequest { key: "other".into(), ..Default::default() };
                    puts.spawn(async move { default.execute(Request::Put(put)).await.unwrap() });
                }
                puts.join_all().await;
            }
            delete(&self.default, key).await;
            self.log.meet().await;
        };
        let (_refused, ()) = tokio::join!(audited, writing);
    }
}

async fn delete(keyspace: &Handle, key: Bytes) {
    let delete = pb::DeleteRangeRequest { key, ..Default::default() };
    keyspace.execute(Request::DeleteRange(delete)).await.unwrap();
}

async fn acquire(test: &TestServer) -> Result<LockResponse, Failure> {
    let request = LockRequest { name: "l".into(), lease: 0 };
    tokio::time::timeout(PATIENCE, test.client.unary(lock::LOCK, &request)).await.unwrap()
}

/// Waits until a second client has entered the queue of the lock, and has read it.
async fn until_a_client_waits(test: &TestServer) {
    until("the queue has two keys", async || {
        test.client.unary::<pb::RangeResponse>(kv::RANGE, &all()).await.unwrap().count == 2
    })
    .await;
    // This read does not overtake that of the waiting call.
    test.client.unary::<pb::RangeResponse>(kv::RANGE, &all()).await.unwrap();
}

#[tokio::test]
async fn watch_receives_every_revision_once_even_if_its_feed_is_cut() {
    let slow = SlowServer::start().await;
    let client = &slow.test.client;
    put(client, "a", "1").await;
    let mut call = watch_all(client, &[], 1).await;
    assert!(call.next::<pb::WatchResponse>().await.unwrap().created);
    slow.miss_deletion("a".into()).await;
    let last = put(client, "a", "2").await.header.unwrap().revision;
    let expected: Vec<i64> = (2..=last).collect();
    assert_eq!(revisions(&mut call, expected.len()).await, expected);
    // No event is repeated later.
    put(client, "a", "3").await;
    assert_eq!(revisions(&mut call, 1).await, [last + 1]);
}

#[tokio::test]
async fn lock_is_given_if_its_release_is_missing_in_the_feed() {
    let slow = SlowServer::start().await;
    let first = acquire(&slow.test).await.unwrap();
    let release = async {
        until_a_client_waits(&slow.test).await;
        slow.miss_deletion(first.key).await;
    };
    let (second, ()) = tokio::join!(acquire(&slow.test), release);
    second.unwrap();
}

/// If a lock request fails, the client must no longer be in the queue, because it would block other clients. (etcd's
/// Mutex.Lock: "release lock key if wait failed".)
#[tokio::test]
async fn failed_lock_request_leaves_the_queue() {
    let test = start().await;
    let default = test.node.keyspace("default").await;
    let first = acquire(&test).await.unwrap();
    let release = async {
        until_a_client_waits(&test).await;
        // After the release, the waiting call must read the queue, but it has no user.
        enable_auth(&default).await;
        delete(&default, first.key).await;
    };
    let (second, ()) = tokio::join!(acquire(&test), release);
    assert_eq!(second.unwrap_err(), (2, "etcdserver: user name is empty".into()));
    assert_eq!(default.view().live_keys(), 0);
}
