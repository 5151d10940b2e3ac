//! Invalid input from clients, operators and disks. The server must not panic and must not lose data. Its errors must
//! name the cause. Where etcd has an error for it, the server returns the same one.
//!
//! `cargo xtask fuzz` tests invalid input from other members.

use std::io::{Read, Seek, SeekFrom, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use e2e::cluster::Cluster;
use e2e::rpc::{Client, block_on};
use e2e::server::{Server, wait_for};
use e2e::tools::{Program, oracle, quorate, subject};
use proto::etcdserverpb as pb;
use proto::method;

const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

fn check_no_panic(server: &Server) -> Result<()> {
    let log = server.log_end();
    ensure!(
        !log.contains("panicked at") && !log.contains("goroutine 1 ["),
        "the server has panicked:\n{log}"
    );
    Ok(())
}

async fn put(client: &Client, key: &str, value: &str) -> Result<i64> {
    let request = pb::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..Default::default()
    };
    let response: pb::PutResponse =
        client.call(method::kv::PUT, &request).await.map_err(|e| anyhow::anyhow!("put: {e:?}"))?;
    Ok(response.header.context("the response has no header")?.revision)
}

async fn all_keys(client: &Client) -> Result<Vec<(Bytes, Bytes, i64)>> {
    let request = pb::RangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        ..Default::default()
    };
    let response: pb::RangeResponse = client
        .call(method::kv::RANGE, &request)
        .await
        .map_err(|e| anyhow::anyhow!("range: {e:?}"))?;
    Ok(response.kvs.into_iter().map(|kv| (kv.key, kv.value, kv.mod_revision)).collect())
}

/// Malformed messages to unary methods. The server must return the same error codes as etcd.
#[test]
#[ignore = "night: needs a real etcd"]
fn malformed_messages_have_the_error_codes_of_etcd() {
    let codes = |program: &Program| -> Result<Vec<String>> {
        let mut cluster = Cluster::start(program, 1)?;
        let endpoint = cluster.endpoints();
        let found = block_on(async {
            let client = Client::new(&endpoint)?;
            let mut found = Vec::new();
            for path in [
                method::kv::RANGE,
                method::kv::PUT,
                method::kv::DELETE_RANGE,
                method::kv::TXN,
                method::kv::COMPACT,
                method::lease::GRANT,
                method::lease::REVOKE,
                method::lease::TIME_TO_LIVE,
                method::cluster::ADD,
                method::cluster::REMOVE,
                method::cluster::UPDATE,
                method::cluster::PROMOTE,
                method::maintenance::ALARM,
                method::maintenance::HASH_KV,
                method::maintenance::MOVE_LEADER,
                method::lock::LOCK,
                method::election::CAMPAIGN,
                "/etcdserverpb.KV/NoSuchMethod",
                "/no.such.Service/Method",
            ] {
                for bytes in
                    [&b"\xff"[..], b"\x0a\xff\xff\xff\xff\x0f", b"\x0a\x05ab", &[0x0b; 100]]
                {
                    let response = client.raw(path, Bytes::copy_from_slice(bytes)).await;
                    let code = response
                        .map_or_else(|error| format!("{:?}", error.code), |_| "Ok".to_owned());
                    found.push(format!("{path} {bytes:x?}: {code}"));
                }
            }
            put(&client, "still", "serving").await?;
            Ok(found)
        })?;
        cluster.check_alive()?;
        check_no_panic(&cluster.servers[0])?;
        Ok(found)
    };
    let expected = codes(&oracle().expect("etcd 3.7")).expect("on a real etcd");
    let found =
        codes(&subject().expect("the server under test")).expect("on the server under test");
    for (expected, found) in expected.iter().zip(&found) {
        assert_eq!(expected, found, "(left: etcd)");
    }
    assert_eq!(expected.len(), found.len());
}

/// Bytes that are not HTTP/2, and connections that are closed at once. Afterwards the server must still serve.
#[test]
#[ignore = "night: needs the server's binary"]
fn a_server_survives_random_bytes_on_the_client_port() {
    let mut cluster =
        Cluster::start(&subject().expect("the server under test"), 1).expect("a member");
    let settings = cluster.servers[0].settings.clone();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let inputs: Vec<Vec<u8>> = vec![
        Vec::new(),
        b"\0".to_vec(),
        vec![0xff; 10_000],
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        b"POST /etcdserverpb.KV/Put HTTP/1.1\r\nContent-Length: 99999999999\r\n\r\n".to_vec(),
        preface.to_vec(),
        [&preface[..], &[0xff; 100]].concat(),
        [&preface[..], b"\0\0\0\x04\0\0\0\0\0", &[0x00, 0xff, 0xff, 0x01, 0x25, 0, 0, 0, 1]]
            .concat(),
    ];
    for input in &inputs {
        for _ in 0..5 {
            let mut stream =
                TcpStream::connect(("127.0.0.1", settings.client_port)).expect("connect");
            stream.set_read_timeout(Some(Duration::from_millis(50))).expect("timeout");
            // The server may close the connection at any time.
            let _may_fail = stream.write_all(input);
            let _may_fail = stream.read(&mut [0; 1024]);
        }
    }
    cluster.servers[0].wait_ready().expect("the server is ready");
    block_on(async { put(&Client::new(&settings.endpoint())?, "a", "1").await })
        .expect("a put succeeds");
    check_no_panic(&cluster.servers[0]).expect("no panic");
}

/// A second server uses a port or the data directory of the first one. It must end with an error, and the first one
/// must still serve.
#[test]
#[ignore = "night: needs the server's binary"]
fn a_server_ends_if_a_port_or_its_data_directory_is_in_use() {
    let program = subject().expect("the server under test");
    let mut cluster = Cluster::start(&program, 1).expect("a member");
    let first = cluster.servers[0].settings.clone();
    let taken = [
        ("client port", {
            let mut s = cluster.joining("x").expect("x");
            s.client_port = first.client_port;
            s
        }),
        ("peer port", {
            let mut s = cluster.joining("y").expect("y");
            s.peer_port = first.peer_port;
            s
        }),
        ("data directory", {
            let mut s = cluster.joining("z").expect("z");
            s.data_dir.clone_from(&first.data_dir);
            s
        }),
    ];
    for (what, mut settings) in taken {
        settings.existing = false;
        settings.initial_cluster = format!("{}={}", settings.name, settings.peer_url());
        let log = settings.data_dir.with_extension("log");
        let own_port = settings.client_port;
        let mut second = Server::start(settings).expect("the process starts");
        if program.is_etcd() && what == "data directory" {
            // etcd waits until the directory is free. It must not serve before.
            assert!(second.wait_exit(Duration::from_secs(3)).is_err());
            assert!(!second.is_healthy());
            continue;
        }
        let status =
            second.wait_exit(EXIT_TIMEOUT).unwrap_or_else(|error| panic!("{what}: {error:#}"));
        assert!(!status.success(), "{what}: {status}");
        let text = std::fs::read_to_string(&log).expect("the log exists");
        let named = match what {
            "client port" => text.contains(&own_port.to_string()),
            "peer port" => text.contains(&first.peer_port.to_string()),
            _ => text.contains(&*first.data_dir.to_string_lossy()),
        };
        assert!(named, "{what}: the error does not contain its value:\n{text}");
        check_no_panic(&second).expect("no panic");
    }
    cluster.servers[0].wait_ready().expect("the first server still serves");
    cluster.check_alive().expect("the first server still runs");
}

/// A member of another cluster connects to the members of this one. It must neither serve nor change anything.
#[test]
#[ignore = "night: needs the server's binary"]
fn a_member_of_another_cluster_cannot_join() {
    let program = subject().expect("the server under test");
    let mut cluster = Cluster::start(&program, 3).expect("a cluster");
    let endpoint = cluster.servers[0].settings.endpoint();
    let before = block_on(async {
        let client = Client::new(&endpoint)?;
        put(&client, "a", "1").await?;
        all_keys(&client).await
    })
    .expect("a put");
    // It has the name m3, but another token and therefore another cluster ID.
    let mut settings = cluster.joining("m3").expect("ports");
    settings.data_dir = cluster.file("intruder");
    settings.existing = false;
    settings.token = "another".to_owned();
    let peers: Vec<String> = cluster.servers[..2]
        .iter()
        .map(|server| format!("{}={}", server.settings.name, server.settings.peer_url()))
        .collect();
    settings.initial_cluster = format!("{},m3={}", peers.join(","), settings.peer_url());
    let mut intruder = Server::start(settings).expect("the process starts");
    let began = std::time::Instant::now();
    while began.elapsed() < Duration::from_secs(4) {
        assert!(!intruder.is_healthy(), "the member of another cluster serves");
        let now = block_on(async { all_keys(&Client::new(&endpoint)?).await }).expect("a read");
        assert_eq!(now, before, "the member of another cluster has changed data");
    }
    check_no_panic(&intruder).expect("no panic");
    drop(intruder.kill());
    cluster.wait_ready().expect("all members still serve");
    for server in &cluster.servers {
        check_no_panic(server).expect("no panic");
    }
}

fn files(directory: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files(&path, found)?;
        } else if std::fs::metadata(&path)?.len() > 0 {
            found.push(path);
        }
    }
    found.sort();
    Ok(())
}

/// Returns the offset of the middle one of all bytes that are not zero.
fn middle(path: &Path) -> Result<u64> {
    let bytes = std::fs::read(path)?;
    let used: Vec<usize> =
        bytes.iter().enumerate().filter(|(_, byte)| **byte != 0).map(|(i, _)| i).collect();
    Ok(used.get(used.len() / 2).copied().unwrap_or(0) as u64)
}

#[derive(Debug, Clone, Copy)]
enum Corruption {
    Flip,
    Halve,
    Remove,
}

fn corrupt(path: &Path, how: Corruption) -> Result<()> {
    match how {
        Corruption::Flip => {
            let at = middle(path)?;
            let mut file = std::fs::File::options().read(true).write(true).open(path)?;
            let mut byte = [0];
            file.seek(SeekFrom::Start(at))?;
            file.read_exact(&mut byte)?;
            file.seek(SeekFrom::Start(at))?;
            file.write_all(&[byte[0] ^ 0x10])?;
        }
        Corruption::Halve => {
            let at = middle(path)?;
            std::fs::File::options().write(true).open(path)?.set_len(at)?;
        }
        Corruption::Remove => std::fs::remove_file(path)?,
    }
    Ok(())
}

/// Each file of a stopped member is corrupted in three ways. After each restart, the member must either end with an
/// error or serve all data.
#[test]
#[ignore = "night: needs the server's binary"]
fn a_member_with_a_corrupt_file_ends_or_has_all_data() {
    // Some corruption makes a real etcd panic or lose data.
    let program = quorate().expect("the server under test");
    let mut cluster = Cluster::start(&program, 1).expect("a member");
    let endpoint = cluster.endpoints();
    let all = block_on(async {
        let client = Client::new(&endpoint)?;
        for number in 0..2_000 {
            put(&client, &format!("key-{:04}", number % 500), &format!("{number:>200}")).await?;
        }
        all_keys(&client).await
    })
    .expect("puts");
    let server = &mut cluster.servers[0];
    server.kill().expect("kill");
    let data = server.settings.data_dir.clone();
    let kept = data.with_extension("kept");
    copy(&data, &kept).expect("a copy");
    let mut list = Vec::new();
    files(&data, &mut list).expect("files");
    assert!(!list.is_empty());
    let (mut detected, mut harmless) = (0, 0);
    for path in &list {
        for how in [Corruption::Flip, Corruption::Halve, Corruption::Remove] {
            std::fs::remove_dir_all(&data).expect("remove");
            copy(&kept, &data).expect("restore");
            corrupt(path, how).expect("corruption");
            server.restart().expect("the process starts");
            let what = format!("{how:?} of {}", path.display());
            match server.wait_ready() {
                Ok(()) => {
                    harmless += 1;
                    let now = block_on(async { all_keys(&Client::new(&endpoint)?).await });
                    assert_eq!(
                        now.unwrap_or_default(),
                        all,
                        "{what}: the member serves wrong data"
                    );
                    server.kill().expect("kill");
                }
                Err(error) => {
                    detected += 1;
                    assert!(
                        server.exited().ok().flatten().is_some(),
                        "{what}: the member neither serves nor ends: {error:#}"
                    );
                    server.wait_exit(EXIT_TIMEOUT).expect("ended");
                }
            }
            check_no_panic(server).unwrap_or_else(|error| panic!("{what}: {error:#}"));
        }
    }
    println!("{} files: detected {detected} times, harmless {harmless} times", list.len());
    assert!(detected > 0, "the member has never detected the corruption");
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "night: needs a server"]
#[cfg(target_os = "linux")]
fn idle_connections_leave_enough_descriptors_for_a_memtable_flush() -> Result<()> {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};
    let cluster = Cluster::start(&subject()?, 1)?;
    let server = &cluster.servers[0];
    let pid = Pid::from_raw(server.pid().context("the server has ended")?.try_into()?);
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(256), maximum: Some(256) })?;
    block_on(async {
        let client = Client::new(&cluster.endpoints())?;
        put(&client, "key", "value").await?;
        let connect = |_| TcpStream::connect(("127.0.0.1", server.settings.client_port));
        let idle = (0..300).map(connect).collect::<Result<Vec<_>, _>>()?;
        idle.iter().try_for_each(|stream| stream.set_nonblocking(true))?;
        let is_closed = |stream: &&TcpStream| stream.peek(&mut [0]).is_ok_and(|bytes| bytes == 0);
        wait_for("the server closes the connections above its limit", EXIT_TIMEOUT, || {
            (idle.iter().filter(is_closed).count() > 300 - 256).then_some(())
        })?;
        // The flood may also have displaced the connection of this client, which then opens another.
        let end = std::time::Instant::now() + EXIT_TIMEOUT;
        loop {
            let done: Result<pb::DefragmentResponse, _> =
                client.call(method::maintenance::DEFRAGMENT, &pb::DefragmentRequest {}).await;
            let Err(error) = done else { return Ok(()) };
            ensure!(
                error.message.contains("transport error") && std::time::Instant::now() < end,
                "{error:?}\n{}",
                server.log_end()
            );
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    })
}
