//! Hostile clients must neither take more than `--client-memory-bytes` nor disturb a client at another address or in
//! another keyspace.
//!
//! The attackers write HTTP/2 frames themselves, because a library would read the responses.

mod retained;

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::consul::Site;
use e2e::rpc::{Client, block_on};
use e2e::server::http_get;
use e2e::shell::{output, run};
use e2e::tools::quorate;
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::method::{kv, watch};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

const BUDGET_MIB: u64 = 256;
/// What the process may need in addition: the cache of the state engine, and memory that the allocator returns late.
const OTHER_MIB: u64 = 128;
const TIMEOUT: Duration = Duration::from_secs(300);
/// The test continues this long after the attackers have sent everything.
const AFTERWARDS: Duration = Duration::from_secs(5);

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const FRAME_BYTES_MAX: usize = 16_384;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u64).to_be_bytes();
    [&length[5..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Begins a call. All headers are literals (RFC 7541 §6.2.2).
fn headers(stream: u32, path: &str) -> Vec<u8> {
    let all = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        ("content-type", "application/grpc"),
    ];
    let text = |text: &str| [&text.len().to_le_bytes()[..1], text.as_bytes()].concat();
    let block = all.map(|(name, value)| [vec![0], text(name), text(value)].concat());
    frame(HEADERS, END_HEADERS, stream, &block.concat())
}

/// The beginning of a gRPC message of this size.
fn prefix(bytes: usize) -> Vec<u8> {
    (bytes as u64).to_be_bytes()[3..].to_vec()
}

fn message(request: &impl Message) -> Vec<u8> {
    [prefix(request.encoded_len()), request.encode_to_vec()].concat()
}

/// Connects from 127.0.0.2, and allows the server to send any amount.
async fn connect(port: u16) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::from(([127, 0, 0, 2], 0)))?;
    let mut stream = socket.connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).await?;
    let window = (1_u32 << 30).to_be_bytes();
    let settings = frame(SETTINGS, 0, 0, &[&[0, 4][..], &window].concat());
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    stream.write_all(&[preface, settings, frame(WINDOW_UPDATE, 0, 0, &window)].concat()).await?;
    Ok(stream)
}

/// Opens connections, and sends these bytes on each. The server may close them.
async fn attack(port: u16, connections: usize, bytes: &[u8], reads: bool) -> Result<JoinSet<()>> {
    let mut open = JoinSet::new();
    for _ in 0..connections {
        let (mut input, mut output) = connect(port).await?.into_split();
        open.spawn(async move {
            let mut buffer = vec![0; 1 << 16];
            while reads && input.read(&mut buffer).await.is_ok_and(|bytes| bytes > 0) {}
            std::future::pending().await
        });
        let _may_be_closed = output.write_all(bytes).await;
        open.spawn(async move {
            let _open = output;
            std::future::pending().await
        });
    }
    Ok(open)
}

fn status_mib(pid: u32, name: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = status.split(name).nth(1).and_then(|rest| rest.split_whitespace().next());
    Ok(kib.context("a field is missing")?.parse::<u64>()? >> 10)
}

fn metric(port: u16, name: &str) -> Result<u64> {
    let page = http_get(port, "/metrics", TIMEOUT)?;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("no metric {name}"))?.parse()?)
}

fn start(budget_mib: u64) -> Result<Cluster> {
    let flag = format!("--client-memory-bytes={}", budget_mib << 20);
    Cluster::start(&quorate()?.with(&[&flag]), 1)
}

/// Runs an attack while another client writes and watches a key. Returns the number of closed connections.
async fn withstand(
    cluster: &Cluster,
    budget_mib: u64,
    attack: impl Future<Output = Result<JoinSet<()>>> + Send + 'static,
) -> Result<u64> {
    let (server, client) = (&cluster.servers[0], Client::new(&cluster.endpoints())?);
    let (pid, port) = (server.pid().context("the member runs")?, server.settings.client_port);
    let (requests, receiver) = tokio::sync::mpsc::channel(1);
    requests.send(watch_request("own").encode_to_vec().into()).await?;
    let mut events = client.stream(watch::WATCH, receiver).await?;
    events.message().await?;

    let before = status_mib(pid, "RssAnon:")?;
    let attack = tokio::spawn(async {
        let open = attack.await?;
        tokio::time::sleep(AFTERWARDS).await;
        anyhow::Ok(open)
    });
    let (mut highest, mut times) = (before, Vec::new());
    while !attack.is_finished() {
        let began = Instant::now();
        client.raw(kv::PUT, put("own", 10).encode_to_vec().into()).await?;
        events.message().await?.context("the watch has ended")?;
        times.push(began.elapsed());
        highest = highest.max(status_mib(pid, "RssAnon:")?);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let _open = attack.await??;
    let counted = metric(port, "quorate_client_memory_bytes")? >> 20;
    let closed = metric(port, "quorate_client_memory_closed_connections_total")?;
    times.sort();
    let [median, p99, max] = [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100]);
    println!(
        "budget {budget_mib} MiB: {before} MiB before, at most {highest}; {counted} MiB counted, {closed} connections \
         closed; put and event: median {median:.1?}, p99 {p99:.1?}, max {max:.1?}"
    );
    ensure!(highest <= before + budget_mib + OTHER_MIB, "the member has used {highest} MiB");
    Ok(closed)
}

fn put(key: &str, bytes: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: vec![7; bytes].into(),
        ..Default::default()
    }
}

fn watch_request(key: &'static str) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

fn check(test: impl Future<Output = Result<()>>) {
    block_on(test).unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
#[ignore = "night, alone: needs the server's binary"]
fn a_hundred_clients_never_read_a_response_of_80_mb() {
    check(async {
        let cluster = start(BUDGET_MIB)?;
        let (client, port) =
            (Client::new(&cluster.endpoints())?, cluster.servers[0].settings.client_port);
        for number in 0..800 {
            client.call::<_, ()>(kv::PUT, &put(&format!("large/{number}"), 100_000)).await?;
        }
        let list = pb::RangeRequest {
            key: "large/".into(),
            range_end: "large0".into(),
            ..Default::default()
        };
        let bytes = [headers(1, kv::RANGE), frame(DATA, END_STREAM, 1, &message(&list))].concat();
        let closed = withstand(&cluster, BUDGET_MIB, async move {
            let open = attack(port, 100, &bytes, false).await?;
            // A client that reads the same response receives it, while the attackers still wait.
            let began = Instant::now();
            let response: pb::RangeResponse = client.call(kv::RANGE, &list).await?;
            ensure!(response.kvs.len() == 800);
            println!("another client has read it in {:.1?}", began.elapsed());
            Ok(open)
        });
        ensure!(closed.await? > 0, "the attackers have not reached the limit");
        Ok(())
    });
}

/// Each filter is different, so the readers share no answer, and each answer has 19 MB.
#[test]
#[ignore = "ci, alone: needs the server's binary"]
fn six_hundred_clients_never_read_their_own_list_of_instances() {
    let site = Site::start(1, &[&format!("--client-memory-bytes={}", BUDGET_MIB << 20)]).unwrap();
    let tags = vec!["t".repeat(500); 100];
    let checks = vec![json!({"TTL": "1h"}); 32];
    for id in 0..12 {
        let instance = json!({"Name": "web", "ID": id.to_string(), "Tags": tags, "Checks": checks});
        site.client(0).write("agent/service/register", instance).unwrap();
    }
    check(async {
        let address = site.listeners[0].http;
        withstand(&site.cluster, BUDGET_MIB, async move {
            let mut open = JoinSet::new();
            for number in 0..600 {
                let mut stream = TcpStream::connect(address).await?;
                let path = format!("/v1/health/service/web?stale&filter=Node.Node+!=+n{number}");
                stream
                    .write_all(format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes())
                    .await?;
                open.spawn(async move {
                    let _open = stream;
                    std::future::pending().await
                });
            }
            Ok(open)
        })
        .await?;
        let port = site.cluster.servers[0].settings.client_port;
        let encoded = metric(port, "quorate_discovery_encoded_answers_total")?;
        ensure!(encoded > 1, "the attackers have caused no work");
        Ok(())
    });
}

/// Each request announces 1 MiB, and stops after 60 KiB. Together they are more than twice the budget.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn ten_thousand_requests_are_sent_only_in_part() {
    check(async {
        let cluster = start(BUDGET_MIB)?;
        let port = cluster.servers[0].settings.client_port;
        let part = [prefix(1 << 20), vec![0; 60 << 10]].concat();
        let call = |stream| {
            let data = part.chunks(FRAME_BYTES_MAX).flat_map(|chunk| frame(DATA, 0, stream, chunk));
            headers(stream, kv::PUT).into_iter().chain(data).collect::<Vec<_>>()
        };
        let bytes: Vec<u8> = (1..).step_by(2).take(20).flat_map(call).collect();
        let attack = async move { attack(port, 500, &bytes, true).await };
        ensure!(withstand(&cluster, BUDGET_MIB, attack).await? > 0, "the limit was not reached");
        Ok(())
    });
}

/// With a small budget, the member closes connections. With a large one, it keeps all streams.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn two_hundred_thousand_watch_streams_are_idle() {
    check(async {
        let create = message(&watch_request("idle"));
        let call =
            |stream| [headers(stream, watch::WATCH), frame(DATA, 0, stream, &create)].concat();
        let bytes: Vec<u8> = (1..).step_by(2).take(1_000).flat_map(call).collect();
        for (budget_mib, fits) in [(BUDGET_MIB, false), (8 * BUDGET_MIB, true)] {
            let (cluster, bytes) = (start(budget_mib)?, bytes.clone());
            let port = cluster.servers[0].settings.client_port;
            let closed = withstand(&cluster, budget_mib, async move {
                let (open, began) = (attack(port, 200, &bytes, true).await?, Instant::now());
                while fits && metric(port, "etcd_debugging_mvcc_watcher_total")? < 200_000 {
                    ensure!(began.elapsed() < TIMEOUT, "watches are missing");
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                Ok(open)
            });
            ensure!((closed.await? == 0) == fits, "with {budget_mib} MiB");
        }
        Ok(())
    });
}

/// Small requests that would need much memory when they are decoded or executed.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn transactions_cannot_multiply_their_size() {
    check(async {
        let cluster = start(BUDGET_MIB)?;
        let client = Client::new(&cluster.endpoints())?;
        let refusal = client.raw(kv::TXN, b"\x12\x00".repeat(700_000).into()).await.err();
        ensure!(refusal.is_some_and(|error| error.message.contains("too many operations")));

        client.call::<_, ()>(kv::PUT, &put("k", 1 << 20)).await?;
        let op = |request| pb::RequestOp { request: Some(request) };
        let get = op(Op::RequestRange(pb::RangeRequest { key: "k".into(), ..Default::default() }));
        let inner = pb::TxnRequest { success: vec![get; 60], ..Default::default() };
        let mut success = vec![op(Op::RequestTxn(inner)); 30];
        success.push(op(Op::RequestPut(put("never", 1))));
        let refusal = client
            .call::<_, ()>(kv::TXN, &pb::TxnRequest { success, ..Default::default() })
            .await
            .err();
        ensure!(refusal.is_some_and(|error| error.message.contains("would return too much")));
        let read = pb::RangeRequest { key: "never".into(), ..Default::default() };
        ensure!(client.call::<_, pb::RangeResponse>(kv::RANGE, &read).await?.kvs.is_empty());

        let pid = cluster.servers[0].pid().context("the member runs")?;
        let highest = status_mib(pid, "VmHWM:")?;
        ensure!(highest < OTHER_MIB, "the member has used {highest} MiB");
        Ok(())
    });
}

/// A member for 1 GiB that the kernel stops at 1.25 GiB, with the keyspaces `hostile` and `modest`.
fn with_hard_limit() -> Result<(Cluster, Client)> {
    let cluster = Cluster::start(&quorate()?.with(&["--memory-bytes=1073741824"]), 1)?;
    let pid = cluster.servers[0].pid().context("the member runs")?.to_string();
    output(Command::new("prlimit").args(["--data=1342177280", "--pid", &pid]))?;
    run(&cluster.endpoints(), "keyspace create hostile modest")?;
    let client = Client::new(&cluster.endpoints())?.with_keyspace("hostile");
    Ok((cluster, client))
}

/// Opens a stream with watches, and waits until they exist.
async fn watches(
    client: &Client,
    all: impl IntoIterator<Item = pb::WatchCreateRequest>,
) -> Result<tonic::Streaming<bytes::Bytes>> {
    let all: Vec<_> = all.into_iter().collect();
    let (count, (requests, receiver)) = (all.len(), tokio::sync::mpsc::channel(all.len()));
    for create in all {
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.send(request.encode_to_vec().into()).await?;
    }
    let mut responses = client.stream(watch::WATCH, receiver).await?;
    for _ in 0..count {
        ensure!(!next(&mut responses).await?.canceled);
    }
    Ok(responses)
}

async fn next(responses: &mut tonic::Streaming<bytes::Bytes>) -> Result<pb::WatchResponse> {
    let message = tokio::time::timeout(TIMEOUT, responses.message()).await??;
    Ok(pb::WatchResponse::decode(message.context("the stream has ended")?)?)
}

/// A span from `a` that no other number shares.
fn own_span(number: usize) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: "a".into(),
        range_end: format!("z{number}").into(),
        ..Default::default()
    }
}

fn puts(all: impl IntoIterator<Item = pb::PutRequest>) -> pb::TxnRequest {
    let op = |put| pb::RequestOp { request: Some(Op::RequestPut(put)) };
    pb::TxnRequest { success: all.into_iter().map(op).collect(), ..Default::default() }
}

fn ensure_peak_below(cluster: &Cluster, mib: u64) -> Result<()> {
    let highest = status_mib(cluster.servers[0].pid().context("the member runs")?, "VmHWM:")?;
    println!("the member has used {highest} MiB");
    ensure!(highest < mib, "the member has used {highest} MiB");
    Ok(())
}

/// A new mirror of the services replays the last 10,000 revisions. Here each begins with a deletion whose events exceed the limit of a
/// decoded response on this small node. The decoder needs 75 MiB to notice that.
///
/// Caveat: A mirror gives up its replay after two seconds, so a slow machine may decode nothing.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn many_mirrors_replay_a_large_deletion_at_once() {
    let site = Site::start(1, &["--memory-bytes=256MiB", "--max-txn-ops=4000"]).unwrap();
    let names = Vec::from_iter((0..5).map(|number| format!("k{number}")));
    check(async {
        for name in &names {
            site.run(&format!("keyspace create {name}"))?;
            let client = Client::new(&site.cluster.endpoints())?.with_keyspace(name);
            for batch in 0..33 {
                let entry = |number| pb::PutRequest {
                    key: format!("/consul/kv/{batch}.{number}").into(),
                    ..Default::default()
                };
                client.call::<_, ()>(kv::TXN, &puts((0..4_000).map(entry))).await?;
            }
            let write_others = |count: u32| {
                site.run(&format!(
                    "--keyspace={name} bench put --total={count} --warm-up=0s --value-size=1 --key-space=1"
                ))
            };
            // The replay includes the deletion, but not the writes before it.
            write_others(100)?;
            site.run(&format!("--keyspace={name} del --prefix /consul/kv/"))?;
            write_others(9_950)?;
        }
        Ok(())
    });
    let pid = site.cluster.servers[0].pid().unwrap();
    // This resets the peak.
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap();
    let before = status_mib(pid, "VmRSS:").unwrap();
    println!("the member uses {before} MiB");
    let read = |name| {
        let mut client = site.client(0);
        move || client.read(&format!("catalog/services?dc={name}"))
    };
    std::thread::scope(|scope| {
        for reader in Vec::from_iter(names.iter().map(|name| scope.spawn(read(name)))) {
            reader.join().unwrap().unwrap();
        }
    });
    ensure_peak_below(&site.cluster, before + 128).unwrap();
}

/// The events have 2.1 GB, on one stream and on 1,500.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn many_different_watches_receive_a_large_transaction() {
    check(async {
        for (streams, each) in [(1, 1500), (1500, 1)] {
            let ((cluster, client), mut readers) = (with_hard_limit()?, JoinSet::new());
            for stream in 0..streams {
                let mut responses =
                    watches(&client, (0..each).map(|n| own_span(stream + n))).await?;
                readers.spawn(async move {
                    for _ in 0..each {
                        ensure!(next(&mut responses).await?.events.len() == 2);
                    }
                    Ok(())
                });
            }
            client.call::<_, ()>(kv::TXN, &puts([put("b", 700_000), put("c", 700_000)])).await?;
            readers.join_all().await.into_iter().collect::<Result<()>>()?;
            ensure_peak_below(&cluster, 640)?;
        }
        Ok(())
    });
}

/// One revision has 420 MB of previous values.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn a_huge_revision_arrives_in_fragments_or_ends_its_watch() {
    check(async {
        let (cluster, client) = with_hard_limit()?;
        for number in 0..300 {
            client.call::<_, ()>(kv::PUT, &put(&format!("b{number}"), 1_400_000)).await?;
        }
        let whole = pb::WatchCreateRequest { prev_kv: true, ..own_span(0) };
        let parts = pb::WatchCreateRequest { fragment: true, ..whole.clone() };
        let (mut whole, mut parts) =
            (watches(&client, [whole]).await?, watches(&client, [parts]).await?);
        let all = pb::DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
        client.call::<_, ()>(kv::DELETE_RANGE, &all).await?;
        let (mut events, mut continues) = (0, true);
        while continues {
            let response = next(&mut parts).await?;
            events += response.events.iter().filter(|event| event.prev_kv.is_some()).count();
            continues = response.fragment;
        }
        ensure!(events == 300, "{events} events");
        let end = next(&mut whole).await?;
        ensure!(end.canceled && end.cancel_reason.contains("fragment"), "{}", end.cancel_reason);
        ensure_peak_below(&cluster, 1024)
    });
}

/// Both tenants have one address, and the modest one has the largest connection.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn a_tenant_never_closes_the_connection_of_a_smaller_one() {
    check(async {
        let cluster = start(32)?;
        run(&cluster.endpoints(), "keyspace create hostile modest")?;
        let connect = |name| Client::new(&cluster.endpoints()).map(|new| new.with_keyspace(name));
        let modest = connect("modest")?;
        let keys = (0..8000)
            .map(|n| pb::WatchCreateRequest { key: format!("k{n}").into(), ..Default::default() });
        let (mut responses, mut open) = (watches(&modest, keys).await?, Vec::new());
        for _ in 0..50 {
            open.push(watches(&connect("hostile")?, (0..1000).map(own_span)).await);
        }
        let port = cluster.servers[0].settings.client_port;
        ensure!(metric(port, "quorate_client_memory_closed_connections_total")? > 0);
        modest.call::<_, ()>(kv::PUT, &put("k7", 1)).await?;
        ensure!(next(&mut responses).await?.events.len() == 1);
        Ok(())
    });
}

/// Each transaction has 128 changes for each of 20,000 topics, which exclude them by a filter.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn watches_times_events_do_not_block_other_keyspaces() {
    check(async {
        let (cluster, client) = with_hard_limit()?;
        let silent = |number| pb::WatchCreateRequest { filters: vec![0], ..own_span(number) };
        let _responses = watches(&client, (0..20_000).map(silent)).await?;
        let (txn, mut writers) = (puts((0..128).map(|n| put(&format!("b{n}"), 1))), JoinSet::new());
        for _ in 0..500 {
            let (client, txn) = (client.clone(), txn.clone());
            writers.spawn(async move { client.call::<_, ()>(kv::TXN, &txn).await });
        }
        let modest = Client::new(&cluster.endpoints())?.with_keyspace("modest");
        let (mut own, mut slowest) = (watches(&modest, [own_span(0)]).await?, Duration::ZERO);
        for _ in 0..50 {
            let began = Instant::now();
            modest.call::<_, ()>(kv::PUT, &put("k", 1)).await?;
            next(&mut own).await?;
            slowest = slowest.max(began.elapsed());
        }
        println!("the slowest put and event have taken {slowest:.1?}");
        ensure!(slowest < Duration::from_secs(10));
        Ok(())
    });
}

/// The observer does not read while the keyspace receives 1.4 GB.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn a_paused_observer_keeps_no_commits_in_memory() {
    check(async {
        let (cluster, client) = with_hard_limit()?;
        let paused = Client::new(&cluster.endpoints())?.with_keyspace("hostile");
        let (requests, receiver) = tokio::sync::mpsc::channel(1);
        let observe = proto::v3electionpb::LeaderRequest { name: "e".into() };
        requests.send(observe.encode_to_vec().into()).await?;
        drop(requests);
        let _unread = paused.stream(proto::method::election::OBSERVE, receiver).await?;
        for _ in 0..1000 {
            client.call::<_, ()>(kv::PUT, &put("e/1", 1_400_000)).await?;
        }
        ensure_peak_below(&cluster, 1024)
    });
}

/// Each small request returns 56 MB.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn the_responses_of_writes_and_of_the_gateway_wait_for_memory() {
    check(async {
        let (cluster, client) = with_hard_limit()?;
        for number in 0..40 {
            client.call::<_, ()>(kv::PUT, &put(&format!("b{number}"), 1_400_000)).await?;
        }
        let list =
            pb::RangeRequest { key: "b".into(), range_end: "c".into(), ..Default::default() };
        let (mut txn, mut calls) = (puts([put("k", 1)]), JoinSet::new());
        txn.success.push(pb::RequestOp { request: Some(Op::RequestRange(list)) });
        for _ in 0..12 {
            let (client, txn) = (client.clone(), txn.clone());
            calls.spawn(async move { client.call::<_, ()>(kv::TXN, &txn).await });
        }
        calls.join_all().await.into_iter().collect::<Result<(), _>>()?;
        let url = format!("{}/v3/kv/range", cluster.endpoints());
        let (keyspace, body) =
            ("quorate-keyspace: hostile", r#"{"key": "Yg==", "range_end": "Yw=="}"#);
        let json = output(Command::new("curl").args(["-s", "-H", keyspace, "-d", body, &url]))?;
        ensure!(json.ends_with(r#""count":"40"}"#) && json.len() > 70_000_000);
        ensure_peak_below(&cluster, 640)
    });
}
