//! A few bytes that a call keeps must not keep a large buffer in memory, and an abandoned request must still count.

use proto::method::lock;
use proto::v3lockpb::LockRequest;

use super::*;

/// Each attack would need more than this, but needs almost nothing of the budget.
const PEAK_MIB: u64 = 400;

/// A whole call to `default`, without the end of its stream unless `flags` has it.
fn call(stream: u32, path: &str, body: &[u8], flags: u8) -> Vec<u8> {
    let mut bytes = headers(stream, path);
    let mut parts = body.chunks(FRAME_BYTES_MAX).peekable();
    while let Some(part) = parts.next() {
        bytes.extend(frame(DATA, if parts.peek().is_none() { flags } else { 0 }, stream, part));
    }
    bytes
}

/// Adds an unknown field of this size to a message.
fn padded(request: &impl Message, bytes: usize) -> Vec<u8> {
    let mut encoded = request.encode_to_vec();
    prost::encoding::bytes::encode(1000, &vec![0; bytes], &mut encoded);
    encoded
}

/// Keeps the writes of a keyspace waiting until they time out.
async fn stall(client: &Client) -> Result<JoinSet<()>> {
    for batch in 0..200 {
        let all = (0..100).map(|number| put(&format!("key {batch} {number}"), 0));
        client.call::<_, ()>(kv::TXN, &puts(all)).await?;
    }
    let result = pb::compare::CompareResult::Greater.into();
    let all = pb::Compare { key: "key".into(), range_end: "kez".into(), result, ..<_>::default() };
    let inner = pb::TxnRequest { compare: vec![all; 60], ..Default::default() };
    let mut long = puts([put("written", 0)]);
    long.success.extend(vec![pb::RequestOp { request: Some(Op::RequestTxn(inner)) }; 60]);
    let (client, mut running) = (client.clone(), JoinSet::new());
    running.spawn(async move {
        loop {
            let _may_time_out = client.call::<_, ()>(kv::TXN, &long).await;
        }
    });
    Ok(running)
}

#[test]
#[ignore = "night, alone: needs the server's binary"]
fn the_first_byte_of_the_next_message_keeps_no_buffer() {
    check(async {
        let (cluster, client) = with_hard_limit()?;
        let port = cluster.servers[0].settings.client_port;
        let large = padded(&watch_request("k"), 1_500_000);
        let mut open = JoinSet::new();
        for _ in 0..300 {
            let (requests, receiver) = tokio::sync::mpsc::channel(1);
            requests.send(large.clone().into()).await?;
            let mut responses = client.stream(watch::WATCH, receiver).await?;
            next(&mut responses).await?;
            open.spawn(
                async move { drop((requests, responses, std::future::pending::<()>().await)) },
            );
        }
        let object =
            format!(r#"{{"x":"{}","create_request":{{"key":"aw=="}}}}"#, "x".repeat(3 << 20));
        let head = "POST /v3/watch HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n";
        let request = format!("{head}{:x}\r\n{object}\n\r\n", object.len() + 1);
        let mut sockets = Vec::new();
        for _ in 0..150 {
            let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
            socket.write_all(request.as_bytes()).await?;
            ensure!(socket.read(&mut [0; 64]).await? > 0, "no response");
            sockets.push(socket);
        }
        ensure_peak_below(&cluster, PEAK_MIB)
    });
}

#[test]
#[ignore = "night, alone: needs the server's binary"]
fn abandoned_writes_count_until_the_core_drops_them() {
    check(async {
        let (cluster, client) = with_hard_limit()?;
        let _stalled = stall(&client).await?;
        let messages = [put("k", 1_400_000).encode_to_vec(), padded(&put("k", 1), 1_400_000)];
        let messages = messages.map(bytes::Bytes::from);
        for round in 0..60 {
            let mut calls = JoinSet::new();
            for _ in 0..16 {
                let (client, message) = (client.clone(), messages[round / 30].clone());
                calls.spawn(async move { client.raw(kv::PUT, message).await.map(drop) });
            }
            let _abandoned =
                tokio::time::timeout(Duration::from_millis(80), calls.join_all()).await;
        }
        client.with_keyspace("modest").call::<_, ()>(kv::PUT, &put("k", 1_400_000)).await?;
        ensure_peak_below(&cluster, PEAK_MIB)
    });
}

#[test]
#[ignore = "night, alone: needs the server's binary"]
fn a_waiting_request_does_not_keep_the_requests_next_to_it() {
    check(async {
        let (cluster, client) = with_hard_limit()?;
        let _stalled = stall(&client.with_keyspace("default")).await?;
        let framed = |message: Vec<u8>| [prefix(message.len()), message].concat();
        let small = framed(put("k", 1).encode_to_vec());
        let large = framed(padded(&(), 15_000));
        let mut bytes = Vec::new();
        for first in (1..).step_by(10).take(8_000) {
            bytes.extend(call(first, kv::PUT, &small, END_STREAM));
            for stream in (first + 2..first + 10).step_by(2) {
                bytes.extend(call(stream, proto::method::health::CHECK, &large, END_STREAM));
            }
        }
        let _open = attack(cluster.servers[0].settings.client_port, 1, &bytes, true).await?;
        ensure_peak_below(&cluster, PEAK_MIB / 2)
    });
}

#[test]
#[ignore = "night, alone: needs the server's binary"]
fn a_waiting_lock_does_not_keep_the_value_of_its_key() {
    check(async {
        let (cluster, client) = with_hard_limit()?;
        let port = cluster.servers[0].settings.client_port;
        for id in [1, 2] {
            let grant = pb::LeaseGrantRequest { ttl: 3_600, id };
            client.call::<_, ()>(proto::method::lease::GRANT, &grant).await?;
        }
        let request = |lease| LockRequest { name: "l".into(), lease };
        client.call::<_, ()>(lock::LOCK, &request(1)).await?;
        let mut waiting = JoinSet::new();
        for _ in 0..400 {
            client.call::<_, ()>(kv::PUT, &put("l/2", 1_400_000)).await?;
            let client = client.clone();
            waiting.spawn(async move { client.call::<_, ()>(lock::LOCK, &request(2)).await });
        }
        ensure!(
            waiting.try_join_next().is_none() && metric(port, "quorate_client_memory_bytes")? > 0
        );
        ensure_peak_below(&cluster, PEAK_MIB + 100)
    });
}

#[test]
#[ignore = "night, alone: needs the server's binary"]
fn idle_streams_keep_neither_long_headers_nor_long_queues() {
    check(async {
        let (cluster, _) = with_hard_limit()?;
        let port = cluster.servers[0].settings.client_port;
        let request = [prefix(4_200), padded(&(), 4_196)].concat();
        let in_single_bytes = |stream| {
            let parts = request.iter().flat_map(|byte| frame(DATA, 0, stream, &[*byte]));
            [headers(stream, watch::WATCH), parts.collect()].concat()
        };
        // A literal with the name `client-api-version`, and a value of 127 + 112 + 116 * 128 bytes (RFC 7541 §5.1).
        let field =
            [&[0, 18][..], b"client-api-version", &[127, 240, 116], &[b'3'; 15_087]].concat();
        let with_long_header = |stream| {
            let block = [&headers(stream, watch::WATCH)[9..], &field].concat();
            frame(HEADERS, END_HEADERS, stream, &block)
        };
        let streams = |count| (1..).step_by(2).take(count);
        let bytes: Vec<u8> = streams(4_000).flat_map(in_single_bytes).collect();
        let _queues = attack(port, 1, &bytes, true).await?;
        let bytes: Vec<u8> = streams(1_000).flat_map(with_long_header).collect();
        let _headers = attack(port, 30, &bytes, true).await?;
        ensure_peak_below(&cluster, PEAK_MIB)
    });
}
