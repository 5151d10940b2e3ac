//! The frontend, with clients that write their own HTTP/2 frames, and with HTTP/1.1 clients.

use std::net::SocketAddr;
use std::time::Duration;

use crate::client::{Client, framed};
use crate::support::{TestNode, enable_auth};
use proto::etcdserverpb as pb;
use proto::method::{kv, lease, watch};
use server::{Server, ServerConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The timeout for a response.
const PATIENCE: Duration = Duration::from_secs(10);

async fn server() -> (TestNode, Server, SocketAddr) {
    let node = TestNode::single().await;
    let server = node.serve(ServerConfig::default());
    let address = server.client_addresses()[0];
    (node, server, address)
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let mut bytes = vec![length[1], length[2], length[3], kind, flags];
    bytes.extend(stream.to_be_bytes());
    bytes.extend(payload);
    bytes
}

/// A header block in which all fields are literals.
fn block(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (name, value) in fields {
        bytes.push(0);
        for text in [name, value] {
            bytes.push(u8::try_from(text.len()).unwrap());
            bytes.extend(text.as_bytes());
        }
    }
    bytes
}

fn call(path: &str, authority: &str) -> Vec<u8> {
    block(&[
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", authority),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ])
}

/// Reads frames until `wanted` returns true for one. Its arguments are the type, the stream and the payload.
async fn read_until(
    socket: &mut TcpStream,
    mut wanted: impl FnMut(u8, u32, &[u8]) -> bool,
) -> Result<(), &'static str> {
    let mut bytes = Vec::new();
    loop {
        while bytes.len() >= 9 {
            let length =
                usize::from(bytes[0]) << 16 | usize::from(bytes[1]) << 8 | usize::from(bytes[2]);
            if bytes.len() < 9 + length {
                break;
            }
            let stream = u32::from_be_bytes(bytes[5..9].try_into().unwrap());
            if wanted(bytes[3], stream, &bytes[9..9 + length]) {
                return Ok(());
            }
            bytes.drain(..9 + length);
        }
        let read = tokio::time::timeout(PATIENCE, socket.read_buf(&mut bytes)).await;
        if read.map_err(|_| "timeout")?.map_err(|_| "connection reset")? == 0 {
            return Err("closed");
        }
    }
}

fn range() -> Vec<u8> {
    let request =
        pb::RangeRequest { key: "k".into(), serializable: true, ..pb::RangeRequest::default() };
    framed(&request).to_vec()
}

/// etcdctl 3.4 sends a URL as the authority. The test also sends each byte separately.
#[tokio::test]
async fn call_with_a_url_as_authority_in_single_bytes_is_served() {
    let (_node, _server, address) = server().await;
    let mut bytes = [PREFACE, &frame(4, 0, 0, &[])].concat();
    bytes.extend(frame(1, 4, 1, &call(kv::RANGE, "http://127.0.0.1:2379")));
    let message = range();
    let (first, second) = message.split_at(3);
    bytes.extend(frame(0, 0, 1, first));
    bytes.extend(frame(0, 1, 1, second));
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.set_nodelay(true).unwrap();
    for byte in bytes {
        socket.write_all(&[byte]).await.unwrap();
        tokio::task::yield_now().await;
    }
    let mut kinds = Vec::new();
    let ended = read_until(&mut socket, |kind, stream, _| {
        if stream == 1 {
            kinds.push(kind);
        }
        kinds.len() == 3
    });
    ended.await.unwrap();
    assert_eq!(kinds, [1, 0, 1], "head, message, trailers");
}

#[tokio::test]
async fn client_receives_a_goaway_before_the_socket_is_closed() {
    let (_node, _server, address) = server().await;
    let mut socket = TcpStream::connect(address).await.unwrap();
    let mut bytes = [PREFACE, &frame(4, 0, 0, &[])].concat();
    bytes.extend(frame(0, 0, 1, b"DATA on a stream that is not open"));
    // The server closes the connection before it has read all of this.
    bytes.extend(vec![0; 50_000]);
    socket.write_all(&bytes).await.unwrap();
    let mut code = None;
    let ended = read_until(&mut socket, |kind, _, payload| {
        if kind == 7 {
            code = Some(payload[7]);
        }
        false
    });
    assert_eq!(ended.await, Err("closed"));
    assert_eq!(code, Some(1), "PROTOCOL_ERROR");
}

/// Sends `frames`, and then a get on the stream `last`, which must succeed.
async fn get_after(address: SocketAddr, frames: &[u8], last: u32) {
    let mut bytes = [PREFACE, &frame(4, 0, 0, &[]), frames].concat();
    bytes.extend(frame(1, 4, last, &call(kv::RANGE, "h")));
    bytes.extend(frame(0, 1, last, &range()));
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(&bytes).await.unwrap();
    let answered = read_until(&mut socket, |kind, stream, _| {
        assert_ne!(kind, 7, "GOAWAY");
        kind == 0 && stream == last
    });
    answered.await.unwrap();
}

/// The Go client ends each `KeepAliveOnce` and each short watch with a reset.
#[tokio::test]
async fn resets_and_pings_fail_no_other_call() {
    const COUNT: u32 = 15_000;
    let (_node, _server, address) = server().await;
    let mut frames = Vec::new();
    for (number, path) in (0..COUNT).zip([lease::KEEP_ALIVE, watch::WATCH].into_iter().cycle()) {
        frames.extend(frame(1, 4, 2 * number + 1, &call(path, "h")));
        frames.extend(frame(3, 0, 2 * number + 1, &[0, 0, 0, 8]));
    }
    get_after(address, &frames, 2 * COUNT + 1).await;
    get_after(address, &frame(6, 0, 0, &[0; 8]).repeat(3000), 1).await;
}

#[tokio::test]
async fn the_version_needs_no_login() {
    let (node, _server, address) = server().await;
    enable_auth(&node.keyspace("default").await).await;
    let page = http1(address, "GET /version HTTP/1.0\r\n\r\n").await;
    assert!(page.contains(" 200 ") && page.contains("etcdcluster"), "{page}");
}

#[tokio::test]
async fn json_with_a_repeated_field_is_refused() {
    let (_node, _server, address) = server().await;
    let body = r#"{"key":"YQ==","key":"Yg=="}"#;
    let request =
        format!("POST /v3/kv/put HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let page = http1(address, &request).await;
    assert!(page.contains(" 400 ") && page.contains("duplicate field"), "{page}");
}

async fn http1(address: SocketAddr, request: &str) -> String {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    tokio::time::timeout(PATIENCE, socket.read_to_end(&mut response)).await.unwrap().unwrap();
    String::from_utf8(response).unwrap()
}

#[tokio::test]
async fn pages_are_equal_in_http1_and_http2() {
    let (_node, _server, address) = server().await;
    for (path, status, text) in [
        ("/health", "200", "{\"health\":\"true\",\"reason\":\"\"}"),
        ("/livez?verbose", "200", "[+]serializable_read ok\nok\n"),
        ("/nothing", "404", "404 page not found\n"),
    ] {
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        let response = http1(address, &request).await;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
        assert_eq!(body, text);

        let fields = [(":method", "GET"), (":scheme", "http"), (":path", path)];
        let mut bytes = [PREFACE, &frame(4, 0, 0, &[])].concat();
        bytes.extend(frame(1, 5, 1, &block(&fields)));
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(&bytes).await.unwrap();
        let found =
            read_until(&mut socket, |kind, _, payload| kind == 0 && payload == text.as_bytes());
        found.await.unwrap();
    }
    // A request that begins with a P, like the HTTP/2 preface.
    let response = http1(address, "POST /health HTTP/1.1\r\nConnection: close\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 405"), "{response}");
}

/// When a client cancels a stream or disconnects, its calls must end, and must be counted as canceled.
#[tokio::test]
async fn canceled_calls_end() {
    let (_node, _server, address) = server().await;
    let client = Client::connect(address).await;
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let union = pb::watch_request::RequestUnion::CreateRequest(create);
    let request = framed(&pb::WatchRequest { request_union: Some(union) });
    let mut reset = client.call(watch::WATCH, &[], request.clone()).await;
    assert!(reset.next::<pb::WatchResponse>().await.unwrap().created);
    drop(reset);
    let other = Client::connect(address).await;
    let mut broken = other.call(watch::WATCH, &[], request).await;
    assert!(broken.next::<pb::WatchResponse>().await.unwrap().created);
    drop((broken, other));
    let deadline = tokio::time::Instant::now() + PATIENCE;
    let canceled = "grpc_method=\"Watch\",grpc_code=\"Canceled\"} 2";
    loop {
        let page = http1(address, "GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        let page = page.await;
        if page.contains(canceled) && page.contains("etcd_debugging_mvcc_watcher_total 0") {
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "{page}");
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn a_process_with_too_much_memory_closes_connections_within_its_budget() {
    let config = ServerConfig {
        api: server::ApiConfig { client_memory_bytes: 16 << 20, ..Default::default() },
        process_bytes_max: 0,
        http2: ::http2::Config { header_timeout: 100 * PATIENCE, ..ServerConfig::default().http2 },
        ..ServerConfig::default()
    };
    let node = TestNode::single().await;
    let server = node.serve(config);
    let mut sockets = Vec::new();
    for _ in 0..20 {
        sockets.push(TcpStream::connect(server.client_addresses()[0]).await.unwrap());
    }
    let read = tokio::time::timeout(10 * PATIENCE, sockets[0].read(&mut [0])).await.unwrap();
    assert_eq!(read.unwrap_or(0), 0);
}
