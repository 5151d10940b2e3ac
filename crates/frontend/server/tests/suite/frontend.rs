//! The frontend with a node behind it, and a client that may violate the gRPC protocol.

use std::time::Duration;

use crate::client::{Call, Client, Failure, framed};
use crate::support::{PATIENCE, TestNode, until};
use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::method::{kv, lock, maintenance, watch};
use proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use server::{ApiConfig, Server, ServerConfig};
use sha2::Digest as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const ELECTION_TIMEOUT: Duration = Duration::from_millis(50);

pub(crate) struct TestServer {
    pub(crate) server: Server,
    pub(crate) client: Client,
    pub(crate) node: TestNode,
}

pub(crate) async fn start() -> TestServer {
    start_with(ApiConfig::default()).await
}

async fn start_with(api: ApiConfig) -> TestServer {
    start_server(ServerConfig { api, ..ServerConfig::default() }).await
}

pub(crate) async fn start_server(config: ServerConfig) -> TestServer {
    serve(TestNode::single().await, config).await
}

pub(crate) async fn serve(node: TestNode, mut config: ServerConfig) -> TestServer {
    config.api.election_timeout = ELECTION_TIMEOUT;
    config.api.limits.stream_chunk_bytes = 4096;
    let server = node.serve(config);
    let client = Client::connect(server.client_addresses()[0]).await;
    TestServer { server, client, node }
}

pub(crate) async fn put(client: &Client, key: &str, value: &str) -> pb::PutResponse {
    let request = pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    client.unary(kv::PUT, &request).await.unwrap()
}

pub(crate) fn all() -> pb::RangeRequest {
    let zero = Bytes::from_static(b"\0");
    pb::RangeRequest { key: zero.clone(), range_end: zero, ..Default::default() }
}

pub(crate) async fn watch_all(
    client: &Client,
    headers: &[(&'static str, &str)],
    start: i64,
) -> Call {
    let create = pb::WatchCreateRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        start_revision: start,
        ..Default::default()
    };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    client.call(watch::WATCH, headers, framed(&request)).await
}

pub(crate) async fn revisions(call: &mut Call, count: usize) -> Vec<i64> {
    let mut seen = Vec::new();
    while seen.len() < count {
        let response: pb::WatchResponse = call.next().await.unwrap();
        seen.extend(response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision));
    }
    seen
}

/// A client asks for the progress of a watch while more events wait for it than its stream can hold.
#[tokio::test]
async fn a_request_waits_until_its_watch_stream_has_space() {
    let test = start().await;
    let mut watch = watch_all(&test.client, &[], 0).await;
    let created: pb::WatchResponse = watch.next().await.unwrap();
    assert!(created.created);
    let value = "v".repeat(700_000);
    for _ in 0..20 {
        put(&test.client, "k", &value).await;
    }
    let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    let progress = framed(&pb::WatchRequest { request_union: Some(progress) });
    watch.send(progress.clone());
    assert_eq!(revisions(&mut watch, 20).await, (2..22).collect::<Vec<i64>>());
    // The first request has no answer if the watch was still behind, like with etcd.
    watch.send(progress);
    let progress: pb::WatchResponse = watch.next().await.unwrap();
    assert_eq!((progress.events.len(), progress.header.unwrap().revision), (0, 21));
}

/// Sends a request to the JSON gateway, and returns the connection.
async fn send_json(server: &Server, path: &str, body: &str) -> TcpStream {
    let mut socket = TcpStream::connect(server.client_addresses()[0]).await.unwrap();
    let length = body.len();
    let head = format!("POST /v3/{path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}");
    socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
    socket
}

/// All JSON requests share a connection within the server. Clients that do not read their events must not use it up.
#[tokio::test]
async fn paused_json_watches_do_not_block_other_requests() {
    let test = start().await;
    let mut paused = Vec::new();
    for _ in 0..8 {
        let watch = r#"{"create_request":{"key":"aw=="}}"#;
        let mut socket = send_json(&test.server, "watch", watch).await;
        socket.read_u8().await.unwrap();
        paused.push(socket);
    }
    let value = "v".repeat(700_000);
    for _ in 0..40 {
        put(&test.client, "k", &value).await;
        let mut socket = send_json(&test.server, "kv/range", r#"{"key":"eA=="}"#).await;
        let mut status = [0; 12];
        let read = tokio::time::timeout(Duration::from_secs(20), socket.read_exact(&mut status));
        read.await.expect("a response").unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    }
}

#[tokio::test]
async fn written_value_is_read_and_headers_identify_the_member() {
    let test = start().await;
    let response = put(&test.client, "k", "v").await;
    let header = response.header.unwrap();
    let node = test.node.catalog();
    assert_eq!((header.cluster_id, header.member_id), (node.cluster_id(), node.member_id()));
    assert_eq!(header.revision, 2);
    let list: pb::RangeResponse = test.client.unary(kv::RANGE, &all()).await.unwrap();
    assert_eq!(list.header, Some(header));
    assert_eq!((list.count, &list.kvs[0].value[..]), (1, &b"v"[..]));
}

#[tokio::test]
async fn protocol_errors_have_grpc_gos_messages() {
    let test = start().await;
    let raw = async |path: &str, body: &'static [u8]| -> Failure {
        let outcome = test.client.raw::<pb::PutResponse>(path, &[], Bytes::from_static(body));
        outcome.await.unwrap_err()
    };
    let (code, text) = raw(kv::PUT, b"").await;
    assert!(code == 13 && text.contains("no request message"), "{code} {text}");
    assert_eq!(raw(kv::PUT, b"\0\0\0\0\x09abc").await, (13, "unexpected EOF".into()));
    let (code, text) = raw(kv::PUT, b"\0\0\0\0\x03\x0a\xff\xff").await;
    assert!(code == 13 && text.contains("error unmarshalling request"), "{code} {text}");
    assert_eq!(
        raw("/etcdserverpb.KV/Frob", b"\0\0\0\0\0").await,
        (12, "unknown method Frob for service etcdserverpb.KV".into())
    );
    assert_eq!(raw("/no.Service/Call", b"").await, (12, "unknown service no.Service".into()));
    // The connection is still usable.
    put(&test.client, "k", "v").await;
}

#[tokio::test]
async fn too_large_requests_are_rejected() {
    let test = start().await;
    let request = |bytes: usize| pb::PutRequest {
        key: "k".into(),
        value: vec![0; bytes].into(),
        ..Default::default()
    };
    let refused = async |bytes: usize| -> Failure {
        test.client.unary::<pb::PutResponse>(kv::PUT, &request(bytes)).await.unwrap_err()
    };
    assert_eq!(refused(1_600_000).await, (3, "etcdserver: request is too large".into()));
    let (code, text) = refused(3_000_000).await;
    assert_eq!(code, 8);
    assert!(text.starts_with("grpc: received message larger than max (30000"), "{text}");
    assert!(text.ends_with("vs. 2097152)"), "{text}");
}

#[tokio::test]
async fn range_stream_equals_range() {
    let test = start().await;
    for number in 0..600 {
        put(&test.client, &format!("k{number:04}"), &"v".repeat(40)).await;
    }
    for limit in [0, 1, 599, 600, 601] {
        let request = pb::RangeRequest { limit, ..all() };
        // With many keys, this runs on a separate thread.
        let whole: pb::RangeResponse = test.client.unary(kv::RANGE, &request).await.unwrap();
        let mut call = test.client.stream(kv::RANGE_STREAM, &request).await;
        let (mut kvs, mut parts, mut last) = (Vec::new(), 0, pb::RangeResponse::default());
        while let Some(part) = call.next::<pb::RangeStreamResponse>().await {
            assert_eq!(last.header, None, "a part before the last one has a header");
            last = part.range_response.unwrap();
            kvs.append(&mut last.kvs);
            parts += 1;
        }
        call.end().await.unwrap();
        assert!(limit == 1 || parts > 5, "{parts} parts");
        assert_eq!(pb::RangeResponse { kvs, ..last }, whole, "limit {limit}");
    }
    let sorted = pb::RangeRequest { sort_order: 2, ..all() };
    let call = test.client.raw::<pb::RangeStreamResponse>(kv::RANGE_STREAM, &[], framed(&sorted));
    assert_eq!(call.await.unwrap_err().0, 12);
}

#[tokio::test]
async fn learner_serves_only_serializable_and_stale_reads() {
    let voter = TestNode::single().await;
    let test = serve(voter.add_learner().await, ServerConfig::default()).await;
    let learner = Err((9, "etcdserver: rpc not supported for learner".into()));
    let read = test.client.unary::<pb::RangeResponse>(kv::RANGE, &all()).await;
    assert_eq!(read.map(|_| ()), learner);
    let request = pb::PutRequest { key: "k".into(), ..Default::default() };
    assert_eq!(test.client.unary::<pb::PutResponse>(kv::PUT, &request).await.map(|_| ()), learner);
    assert_eq!(watch_all(&test.client, &[], 0).await.end().await, learner);
    let request = pb::RangeRequest { serializable: true, ..all() };
    test.client.unary::<pb::RangeResponse>(kv::RANGE, &request).await.unwrap();
    let status: pb::StatusResponse =
        test.client.unary(maintenance::STATUS, &pb::StatusRequest {}).await.unwrap();
    assert!(status.is_learner);
    assert!(test.client.staleness(kv::RANGE, &all(), "1h").await.unwrap().is_some());
}

#[tokio::test]
async fn lock_is_given_to_the_next_client_that_still_waits() {
    let test = start().await;
    let request = || framed(&LockRequest { name: "l".into(), lease: 0 });
    let first: LockResponse = test.client.raw(lock::LOCK, &[], request()).await.unwrap();
    // This client gives up before it gets the lock.
    let impatient = [("grpc-timeout", "200m")];
    let canceled = test.client.raw::<LockResponse>(lock::LOCK, &impatient, request()).await;
    assert_eq!(canceled.unwrap_err().0, 4);
    let waiting = test.client.raw::<LockResponse>(lock::LOCK, &[], request());
    let unlock = async {
        let request = UnlockRequest { key: first.key.clone() };
        test.client.unary::<UnlockResponse>(lock::UNLOCK, &request).await.unwrap();
    };
    let (second, ()) = tokio::join!(waiting, unlock);
    let list: pb::RangeResponse = test.client.unary(kv::RANGE, &all()).await.unwrap();
    assert_eq!(list.kvs.len(), 1, "the client that gave up is still in the queue");
    assert_eq!(list.kvs[0].key, second.unwrap().key);
}

#[tokio::test]
async fn snapshot_consists_of_sectors_and_their_digest() {
    let test = start().await;
    for number in 0..300 {
        put(&test.client, &format!("k{number}"), "v").await;
    }
    let compact = pb::CompactionRequest { revision: 100, physical: false };
    test.client.unary::<pb::CompactionResponse>(kv::COMPACT, &compact).await.unwrap();
    let mut call = test.client.stream(maintenance::SNAPSHOT, &pb::SnapshotRequest {}).await;
    let (mut file, mut remaining) = (Vec::new(), u64::MAX);
    while let Some(part) = call.next::<pb::SnapshotResponse>().await {
        assert!(part.remaining_bytes <= remaining);
        remaining = part.remaining_bytes;
        file.extend_from_slice(&part.blob);
    }
    call.end().await.unwrap();
    assert_eq!((remaining, file.len() % 512), (0, 32));
    let (database, digest) = file.split_at(file.len() - 32);
    assert_eq!(digest, &sha2::Sha256::digest(database)[..]);
}

#[tokio::test]
async fn snapshot_respects_the_reserve_and_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot_dir = dir.path().join("snapshots");
    std::fs::create_dir(&snapshot_dir).unwrap();
    std::fs::write(snapshot_dir.join("left behind"), b"by a crash").unwrap();
    let config = ApiConfig { snapshot_dir: snapshot_dir.clone(), ..ApiConfig::default() };
    let normal = start_with(config.clone()).await;
    let files = || std::fs::read_dir(&snapshot_dir).unwrap().count();
    assert_eq!(files(), 0, "files of a crashed server must be deleted");
    let mut call = normal.client.stream(maintenance::SNAPSHOT, &pb::SnapshotRequest {}).await;
    assert!(call.next::<pb::SnapshotResponse>().await.is_some());
    assert_eq!(files(), 0, "the temporary file must have no name");

    let full = start_with(ApiConfig { snapshot_reserve_bytes: u64::MAX, ..config }).await;
    let mut call = full.client.stream(maintenance::SNAPSHOT, &pb::SnapshotRequest {}).await;
    assert!(call.next::<pb::SnapshotResponse>().await.is_none());
    let (code, text) = call.end().await.unwrap_err();
    assert_eq!(code, 8, "RESOURCE_EXHAUSTED");
    assert!(text.contains("not enough free space for a snapshot"), "{text}");
}

#[tokio::test]
async fn an_unread_snapshot_loses_its_slot() {
    let pools = server::PoolLimits { snapshot_stall_max: ELECTION_TIMEOUT, ..Default::default() };
    let dir = tempfile::tempdir().unwrap();
    let config = ApiConfig { pools, snapshot_dir: dir.path().into(), ..ApiConfig::default() };
    let test = start_with(config).await;
    for number in 0..12 {
        put(&test.client, &format!("k{number}"), &"v".repeat(1 << 20)).await;
    }
    let unread = test.client.stream(maintenance::SNAPSHOT, &pb::SnapshotRequest {}).await;
    let address = test.server.client_addresses()[0];
    let stalled = async {
        while !metrics(address).await.contains("quorate_stalled_snapshots_total 1") {
            tokio::time::sleep(ELECTION_TIMEOUT).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), stalled).await.unwrap();
    let (code, text) = unread.end().await.unwrap_err();
    assert!(code == 4 && text.contains("--limit snapshot_stall_timeout"), "{text}");
}

pub(crate) async fn metrics(address: std::net::SocketAddr) -> String {
    let (mut socket, mut page) = (TcpStream::connect(address).await.unwrap(), String::new());
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
    socket.read_to_string(&mut page).await.unwrap();
    page
}

#[tokio::test]
async fn an_idle_http1_connection_stays_open() {
    let header_timeout = Duration::from_secs(1);
    let mut config = ServerConfig::default();
    config.http2.header_timeout = header_timeout;
    let test = start_server(config).await;
    let address = test.server.client_addresses()[0];
    let mut socket = TcpStream::connect(address).await.unwrap();
    let mut response = vec![0; 1];
    socket.write_all(b"GET /version HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
    socket.read_exact(&mut response).await.unwrap();
    // The end of a connection that sends nothing shows that the timeout is over.
    for _ in 0..2 {
        assert_eq!(TcpStream::connect(address).await.unwrap().read(&mut [0]).await.unwrap(), 0);
    }
    let last = b"GET /version HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
    socket.write_all(last).await.unwrap();
    socket.read_to_end(&mut response).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&response).matches("HTTP/1.1 200").count(), 2);
}

/// Sends a GET request over HTTP/1.1, and returns the first line of the response.
pub(crate) fn status_line(address: std::net::SocketAddr, path: &str) -> String {
    status_line_of(address, "h", path)
}

pub(crate) fn status_line_of(address: std::net::SocketAddr, host: &str, path: &str) -> String {
    use std::io::{Read as _, Write as _};
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.lines().next().unwrap_or_default().to_owned()
}

#[tokio::test]
async fn plain_http_can_be_moved_to_a_separate_port() {
    let both = start().await;
    let address = both.server.client_addresses()[0];
    let line = tokio::task::spawn_blocking(move || status_line(address, "/health")).await.unwrap();
    assert!(line.contains("200"), "{line}");
    let listen_http_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
    let apart = start_server(ServerConfig { listen_http_urls, ..ServerConfig::default() }).await;
    put(&apart.client, "k", "v").await;
    let (grpc, http) = (apart.server.client_addresses()[0], apart.server.http_addresses()[0]);
    let lines = tokio::task::spawn_blocking(move || {
        [grpc, http].map(|address| status_line(address, "/health"))
    });
    let [at_grpc, at_http] = lines.await.unwrap();
    assert!(at_grpc.contains("404") && at_http.contains("200"), "{at_grpc} {at_http}");
}

#[tokio::test]
async fn shutdown_ends_streams_with_a_status_and_frees_the_port() {
    let test = start().await;
    let mut call = watch_all(&test.client, &[], 0).await;
    assert!(call.next::<pb::WatchResponse>().await.unwrap().created);
    let address = test.server.client_addresses()[0];
    let stopping = tokio::task::spawn_blocking(move || test.server.shutdown());
    assert_eq!(call.end().await, Err((14, "etcdserver: server stopped".into())));
    stopping.await.unwrap();
    std::net::TcpListener::bind(address).unwrap();
}

#[tokio::test]
async fn frequent_stale_reads_refresh_in_the_background() {
    let test = start().await;
    // A read that waits for the leader has no staleness. So only a request in the background leads from one staleness to a
    // lower one above zero.
    let mut previous_ms = 0;
    until("the staleness falls", async || {
        let text = test.client.staleness(kv::RANGE, &all(), "1s").await.unwrap().unwrap();
        let staleness_ms: u64 = text.trim_end_matches("ms").parse().unwrap();
        assert!(staleness_ms <= 1000);
        let has_fallen = (1..previous_ms).contains(&staleness_ms);
        previous_ms = staleness_ms;
        has_fallen
    })
    .await;
}

#[tokio::test]
async fn only_reads_of_keys_may_be_stale() {
    let test = start().await;
    let client = &test.client;
    let txn = |request| {
        let success = vec![pb::RequestOp { request: Some(request) }];
        pb::TxnRequest { success, ..Default::default() }
    };
    let read = txn(pb::request_op::Request::RequestRange(all()));
    assert!(client.staleness(kv::TXN, &read, "1h").await.unwrap().is_some());
    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
    let write = txn(pb::request_op::Request::RequestPut(put));
    assert_eq!(client.staleness(kv::TXN, &write, "1h").await, Ok(None));
    let members = pb::MemberListRequest { linearizable: true };
    let path = proto::method::cluster::LIST;
    assert_eq!(client.staleness(path, &members, "1h").await, Ok(None));
}

fn small_budget() -> ApiConfig {
    ApiConfig { client_memory_bytes: 32 << 20, ..ApiConfig::default() }
}

fn watch_up_to(end: String) -> Bytes {
    let create =
        pb::WatchCreateRequest { key: "a".into(), range_end: end.into(), ..Default::default() };
    framed(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
}

/// Together the events are three times the budget.
#[tokio::test]
async fn events_wait_for_memory() {
    let test = start_with(small_budget()).await;
    let mut readers = tokio::task::JoinSet::new();
    for number in 0..100 {
        let mut call = test.client.call(watch::WATCH, &[], watch_up_to(format!("z{number}"))).await;
        assert!(call.next::<pb::WatchResponse>().await.unwrap().created);
        readers.spawn(async move { revisions(&mut call, 2).await });
    }
    let value = "v".repeat(500_000);
    put(&test.client, "b", &value).await;
    put(&test.client, "c", &value).await;
    assert_eq!(readers.join_all().await, vec![[2, 3]; 100]);
}

/// Together the requests are twice the budget.
#[tokio::test]
async fn large_writes_wait_for_memory() {
    let test = start_with(small_budget()).await;
    let request =
        pb::PutRequest { key: "k".into(), value: vec![7; 1 << 20].into(), ..Default::default() };
    let (request, mut calls) = (framed(&request), Vec::new());
    for _ in 0..64 {
        calls.push(test.client.raw::<pb::PutResponse>(kv::PUT, &[], request.clone()));
    }
    let mut calls: Vec<_> = calls.into_iter().map(Box::pin).collect();
    std::future::poll_fn(|context| {
        calls.retain_mut(|call| call.as_mut().poll(context).map(Result::unwrap).is_pending());
        if calls.is_empty() { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    })
    .await;
}

#[tokio::test]
async fn a_keyspace_has_a_limited_number_of_watches_and_streams() {
    let limits =
        ApiConfig { keyspace_watches_max: 2, keyspace_streams_max: 3, ..ApiConfig::default() };
    let test = start_with(limits).await;
    let mut calls = Vec::new();
    for number in 0..3 {
        calls.push(watch_all(&test.client, &[], 0).await);
        let response: pb::WatchResponse = calls[number].next().await.unwrap();
        assert_eq!(response.cancel_reason.contains("--max-keyspace-watches"), number == 2);
    }
    let request = framed(&LockRequest { name: "l".into(), lease: 0 });
    let lock = || test.client.raw::<LockResponse>(lock::LOCK, &[], request.clone());
    let refusal = lock().await.unwrap_err();
    assert!(refusal.0 == 8 && refusal.1.contains("--max-keyspace-streams"), "{refusal:?}");
    calls.remove(0);
    let is_free = async { while lock().await.is_err() {} };
    tokio::time::timeout(Duration::from_secs(60), is_free).await.unwrap();
    calls[1].send(watch_up_to("z".to_owned()));
    assert!(!calls[1].next::<pb::WatchResponse>().await.unwrap().canceled);
}

/// Sends a JSON call. With HTTP/1.0, the response has no chunks, and ends with the connection.
async fn post(test: &TestServer, path: &str, body: &str) -> TcpStream {
    let mut socket = TcpStream::connect(test.server.client_addresses()[0]).await.unwrap();
    let head = format!("POST /v3/{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n", body.len());
    socket.write_all((head + body).as_bytes()).await.unwrap();
    socket
}

async fn read_until(socket: &mut TcpStream, wanted: &str) -> String {
    let mut text = Vec::new();
    while !String::from_utf8_lossy(&text).contains(wanted) {
        let read = tokio::time::timeout(PATIENCE, socket.read_buf(&mut text)).await;
        assert!(read.unwrap().unwrap() > 0, "{:.300}", String::from_utf8_lossy(&text));
    }
    String::from_utf8(text).unwrap()
}

#[tokio::test]
async fn json_calls_have_the_limits_of_the_api_and_end_with_the_server() {
    let test = start_with(ApiConfig { keyspace_streams_max: 1, ..small_budget() }).await;
    let create = r#"{"create_request":{"key":"aw=="}}"#;
    let mut watch = post(&test, "watch", create).await;
    read_until(&mut watch, r#""created":true"#).await;
    read_until(&mut post(&test, "watch", create).await, "--max-keyspace-streams").await;
    let put = |characters| format!(r#"{{"key":"aw==","value":"{}"}}"#, "A".repeat(characters));
    read_until(&mut post(&test, "kv/put", &put(3 << 20)).await, "larger than max").await;
    for _ in 0..2 {
        read_until(&mut post(&test, "kv/put", &put(1 << 20)).await, "revision").await;
        assert!(read_until(&mut watch, "}]}}\n").await.len() > 1 << 20);
    }
    let mut range = post(&test, "kv/range", r#"{"key":"aw=="}"#).await;
    assert!(read_until(&mut range, r#""count":"1""#).await.len() > 1 << 20);
    tokio::task::spawn_blocking(move || test.server.shutdown());
    read_until(&mut watch, r#"{"error":{"code":14"#).await;
}
