//! A full disk. The server must reject writes with etcd's error, but continue to serve reads, and must not lose data.
//! When there is free space again, it must accept writes.
//!
//! The disk is a tmpfs, and mounting it needs root. A real etcd passes the first test only with a quota, because it
//! ends when its disk is full. It cannot pass the others.

use std::io::{Read as _, Write as _};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use e2e::advice::Advice;
use e2e::cluster::Cluster;
use e2e::disk::SmallDisk;
use e2e::random::Rng;
use e2e::rpc::{Client, RpcError, block_on};
use e2e::server::{POLL, Server, http_get};
use e2e::tools::{quorate, subject};
use proto::etcdserverpb as pb;
use proto::method;
use tonic::Code;

const VALUE_BYTES: usize = 1 << 20;
const DISK_MIB: u64 = 300;
/// The current segment and the next one.
const SMALLEST_LOG_BYTES: u64 = 65 << 20;
/// A member accepts writes again if its reserve, a third more, and the space for one LSM compaction are free.
const RESUME_BYTES: u64 = (96 + 32 + 4) << 20;
const TIMEOUT: Duration = Duration::from_secs(60);
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// Returns a random value, which cannot be compressed. Each key has its own value.
fn value(number: usize) -> Bytes {
    let mut rng = Rng::new(number as u64, 1);
    (0..VALUE_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
}

fn key(number: usize) -> Bytes {
    Bytes::from(format!("full/{number:06}"))
}

async fn put(client: &Client, number: usize) -> Result<i64, RpcError> {
    let request = pb::PutRequest { key: key(number), value: value(number), ..Default::default() };
    let response: pb::PutResponse = client.call(method::kv::PUT, &request).await?;
    Ok(response.header.map_or(0, |header| header.revision))
}

async fn call<A: prost::Message + Default>(
    client: &Client,
    path: &'static str,
    request: &impl prost::Message,
) -> Result<A> {
    client.call(path, request).await.map_err(|error| anyhow::anyhow!("{path}: {error:?}"))
}

async fn get(client: &Client, number: usize, serializable: bool) -> Result<Option<Bytes>> {
    let request = pb::RangeRequest { key: key(number), serializable, ..Default::default() };
    let response: pb::RangeResponse = call(client, method::kv::RANGE, &request).await?;
    Ok(response.kvs.into_iter().next().map(|kv| kv.value))
}

async fn count(client: &Client, serializable: bool) -> Result<i64> {
    let request = pb::RangeRequest {
        key: Bytes::from_static(b"full/"),
        range_end: Bytes::from_static(b"full0"),
        count_only: true,
        serializable,
        ..Default::default()
    };
    let response: pb::RangeResponse = call(client, method::kv::RANGE, &request).await?;
    Ok(response.count)
}

/// Checks that the first `total` keys exist with their values, and no other keys.
pub(super) async fn check_keys(client: &Client, total: usize) -> Result<()> {
    let found = count(client, false).await?;
    ensure!(found.unsigned_abs() == total as u64, "there are {found} keys instead of {total}");
    for number in 0..total {
        let found = get(client, number, false).await?;
        ensure!(found == Some(value(number)), "key {number} of {total} has a wrong value");
    }
    Ok(())
}

fn is_no_space(error: &RpcError) -> bool {
    error.code == Code::ResourceExhausted && error.message == NO_SPACE
}

/// Puts new keys until the server rejects one because the disk is full. Returns the number of keys.
pub(super) async fn fill(client: &Client, from: usize, puts_max: usize) -> Result<usize> {
    for number in from..from + puts_max {
        match put(client, number).await {
            Ok(_) => {}
            Err(error) if is_no_space(&error) => return Ok(number),
            Err(error) => bail!("put {number}: {error:?}"),
        }
    }
    bail!("the server has accepted {puts_max} MiB")
}

/// After the first refusal, a member writes its memtable and shrinks its log, which may free enough space for more puts.
/// This fills the disk until the member has nothing left to free. Returns the number of keys.
async fn fill_for_good(client: &Client, disk: &SmallDisk) -> Result<usize> {
    let (mut keys, end) = (fill(client, 0, 400).await?, Instant::now() + TIMEOUT);
    while Instant::now() < end {
        let _: pb::DefragmentResponse =
            call(client, method::maintenance::DEFRAGMENT, &pb::DefragmentRequest {}).await?;
        let (log, state) =
            (dir_bytes(&disk.path().join("log"))?, dir_bytes(&disk.path().join("tables"))?);
        let stays_full = log <= SMALLEST_LOG_BYTES && log + state + RESUME_BYTES > DISK_MIB << 20;
        let more = fill(client, keys, 400).await?;
        if std::mem::replace(&mut keys, more) == more && stays_full {
            return Ok(keys);
        }
        tokio::time::sleep(POLL).await;
    }
    bail!("the disk does not stay full: {keys} keys, {} bytes are free", disk.free_bytes()?)
}

fn dir_bytes(dir: &std::path::Path) -> Result<u64> {
    Ok(std::fs::read_dir(dir)?.filter_map(|entry| Some(entry.ok()?.metadata().ok()?.len())).sum())
}

/// Retries a put until it succeeds. The only error may be that the disk is full.
pub(super) async fn put_until_success(client: &Client, number: usize) -> Result<()> {
    let end = Instant::now() + TIMEOUT;
    while let Err(error) = put(client, number).await {
        ensure!(is_no_space(&error), "put {number}: {error:?}");
        ensure!(Instant::now() < end, "no put succeeds although there is free space: {error:?}");
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Frees space as an operator of etcd does: deletes keys, compacts, defragments, and disarms the alarm if there is
/// one.
async fn free_space(client: &Client, kept: usize) -> Result<()> {
    let (first, range_end) = (key(kept), Bytes::from_static(b"full0"));
    let delete = pb::DeleteRangeRequest { key: first, range_end, ..Default::default() };
    let deleted: pb::DeleteRangeResponse = call(client, method::kv::DELETE_RANGE, &delete).await?;
    let revision = deleted.header.context("the response has no header")?.revision;
    let compact = pb::CompactionRequest { revision, physical: true };
    let _: pb::CompactionResponse = call(client, method::kv::COMPACT, &compact).await?;
    let defragment = pb::DefragmentRequest {};
    let _: pb::DefragmentResponse =
        call(client, method::maintenance::DEFRAGMENT, &defragment).await?;
    let list = pb::AlarmRequest::default();
    let raised: pb::AlarmResponse = call(client, method::maintenance::ALARM, &list).await?;
    for alarm in raised.alarms {
        println!("disarmed: {alarm:?}");
        let action = pb::alarm_request::AlarmAction::Deactivate as i32;
        let disarm = pb::AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm };
        let _: pb::AlarmResponse = call(client, method::maintenance::ALARM, &disarm).await?;
    }
    Ok(())
}

fn one_member() -> Result<()> {
    let mut program = subject()?;
    if program.is_etcd() {
        program = program.with(&["--quota-backend-bytes", "67108864"]);
    }
    let disk = SmallDisk::mount(DISK_MIB)?;
    let mut cluster = Cluster::spawn_with(&program, 1, |settings| {
        disk.path().clone_into(&mut settings.data_dir);
    })?;
    cluster.wait_ready()?;
    let result = block_on(fill_and_free(&mut cluster.servers[0], &disk));
    result.with_context(|| cluster.servers[0].log_end())
}

/// Checks what operators see: `/health` fails like for etcd's alarm, and the probes of Kubernetes do not.
fn check_health(server: &Server, is_full: bool) -> Result<()> {
    let get = |path| http_get(server.settings.client_port, path, TIMEOUT);
    let health = get("/health")?;
    let (code, reason) = if is_full { ("503", "ALARM NOSPACE") } else { ("200", "") };
    ensure!(
        health.contains(&format!(" {code} "))
            && health.contains(&format!("\"reason\":\"{reason}\"")),
        "{health}"
    );
    // A member that falls behind turns its clients away, so it is not ready.
    let readyz = if is_full { "/readyz?exclude=caught_up" } else { "/readyz" };
    for path in ["/health?exclude=NOSPACE", "/livez", readyz] {
        let response = get(path)?;
        ensure!(response.contains(" 200 "), "{path}: {response}");
    }
    if !server.settings.program.is_etcd() {
        let gauge = format!("\nquorate_disk_full {}\n", u8::from(is_full));
        ensure!(get("/metrics")?.contains(&gauge), "no line {}", gauge.trim());
    }
    Ok(())
}

/// A refused write has certainly changed nothing, and the command says so. With etcd this would not be certain.
fn check_command(server: &Server) -> Result<()> {
    let endpoint = server.settings.endpoint();
    let mut command = Command::new(&server.settings.program.path);
    let output = command.args(["--endpoints", &endpoint, "put", "full/refused", "x"]).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.status.success() && error.contains(NO_SPACE) && error.contains("was refused"),
        "{error}"
    );
    ensure!(!error.contains("unknown"), "{error}");
    Ok(())
}

async fn fill_and_free(server: &mut Server, disk: &SmallDisk) -> Result<()> {
    let client = Client::new(&server.settings.endpoint())?;
    let began = Instant::now();
    let full = match server.settings.program.is_etcd() {
        true => fill(&client, 0, 400).await?,
        false => fill_for_good(&client, disk).await?,
    };
    let left_mib = disk.free_bytes()? >> 20;
    println!("full after {full} MiB, with {left_mib} MiB left; {:?}", began.elapsed());
    ensure!(full > 30, "the server has rejected a put after only {full} MiB");
    check_keys(&client, full).await.context("on the full disk")?;
    check_health(server, true)?;
    if !server.settings.program.is_etcd() {
        check_command(server)?;
        let lines = server.log_with("the disk is full");
        let resumed = server.log_with("there is free disk space again").len();
        ensure!(lines.len() == resumed + 1 && lines[0].contains("free_bytes"), "{lines:#?}");
    }

    server.kill()?;
    server.restart()?;
    let client = Client::new(&server.settings.endpoint())?;
    let end = Instant::now() + TIMEOUT;
    while let Err(error) = count(&client, false).await {
        ensure!(Instant::now() < end, "no read after a restart on a full disk: {error:#}");
        if let Some(status) = server.exited()? {
            bail!("the restart on a full disk ended with {status}");
        }
        tokio::time::sleep(POLL).await;
    }
    // After the restart, the server may accept some writes before it measures the free space.
    let full = match put(&client, full).await {
        Ok(_) => fill(&client, full + 1, 100).await?,
        Err(error) => {
            ensure!(is_no_space(&error), "a put after the restart: {error:?}");
            full
        }
    };
    check_keys(&client, full).await.context("after the restart")?;

    free_space(&client, 10).await?;
    put_until_success(&client, 10).await?;
    println!("{} MiB are free again; {:?}", disk.free_bytes()? >> 20, began.elapsed());
    for number in 11..40 {
        put(&client, number).await.map_err(|error| anyhow::anyhow!("{number}: {error:?}"))?;
    }
    check_health(server, false)?;
    check_keys(&client, 40).await.context("with free space")
}

fn three_members() -> Result<()> {
    let program = subject()?;
    let disk = SmallDisk::mount(DISK_MIB)?;
    let mut cluster = Cluster::spawn_with(&program, 3, |settings| {
        if settings.name == "m3" {
            disk.path().clone_into(&mut settings.data_dir);
        }
    })?;
    cluster.wait_ready()?;
    let result = block_on(one_of_three(&cluster, &disk));
    let logs: Vec<String> = cluster.servers.iter().map(Server::log_end).collect();
    result.with_context(|| logs.join("\n--\n"))
}

async fn status(client: &Client) -> Result<pb::StatusResponse> {
    call(client, method::maintenance::STATUS, &pb::StatusRequest {}).await
}

async fn wait_for_leader(client: &Client, wanted: impl Fn(u64) -> bool) -> Result<()> {
    let end = Instant::now() + TIMEOUT;
    loop {
        let leader = status(client).await?.leader;
        if wanted(leader) {
            return Ok(());
        }
        ensure!(Instant::now() < end, "{leader:x} still leads");
        tokio::time::sleep(POLL).await;
    }
}

/// Puts new keys until the member with the full disk falls behind and turns its clients away. Returns the number of keys.
/// It varies, because the log of this member still has space in preallocated files.
async fn put_until_behind(others: &Client, full: &Client, from: usize) -> Result<usize> {
    for number in from..from + 180 {
        put(others, number)
            .await
            .map_err(|error| anyhow::anyhow!("put {number} at another member: {error:?}"))?;
        if count(full, true).await.is_err() {
            return Ok(number + 1);
        }
    }
    bail!("the member with the full disk has accepted all keys")
}

/// Waits until a new connection begins with GOAWAY, after which gRPC clients use another endpoint.
async fn wait_for_goaway(server: &Server) -> Result<()> {
    const GOAWAY: u8 = 7;
    let end = Instant::now() + TIMEOUT;
    loop {
        let mut stream = std::net::TcpStream::connect(("127.0.0.1", server.settings.client_port))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")?;
        let mut length_and_type = [0; 4];
        stream.read_exact(&mut length_and_type)?;
        if length_and_type[3] == GOAWAY {
            return Ok(());
        }
        ensure!(Instant::now() < end, "the member still accepts gRPC clients");
        tokio::time::sleep(POLL).await;
    }
}

/// Fills the disk of the leader. Another member must become leader, and writes must continue.
async fn one_of_three(cluster: &Cluster, disk: &SmallDisk) -> Result<()> {
    let clients: Vec<Client> = cluster
        .servers
        .iter()
        .map(|server| Client::new(&server.settings.endpoint()))
        .collect::<Result<_>>()?;
    let small = status(&clients[2]).await?;
    let small_id = small.header.context("the response has no header")?.member_id;
    for client in &clients {
        let status = status(client).await?;
        if status.leader == status.header.context("the response has no header")?.member_id
            && status.leader != small_id
        {
            let request = pb::MoveLeaderRequest { target_id: small_id };
            let _: pb::MoveLeaderResponse =
                call(client, method::maintenance::MOVE_LEADER, &request).await?;
        }
    }
    wait_for_leader(&clients[2], |leader| leader == small_id).await?;
    for number in 0..20 {
        put_until_success(&clients[0], number).await?;
    }
    disk.fill(4 << 20)?;
    let began = Instant::now();
    wait_for_leader(&clients[0], |leader| leader != small_id && leader != 0).await?;
    put_until_success(&clients[0], 20).await?;
    println!("the other members accept writes after {:?}", began.elapsed());
    for (server, is_full) in cluster.servers.iter().zip([false, false, true]) {
        check_health(server, is_full)?;
    }
    let total = put_until_behind(&clients[0], &clients[2], 21).await?;
    wait_for_goaway(&cluster.servers[2]).await?;
    check_keys(&clients[1], total).await.context("at another member")?;
    check_health(&cluster.servers[2], true)?;
    // A client that knows all members does not notice anything, even if it tries the full one first.
    let endpoints = cluster.servers.iter().rev().map(|server| server.settings.endpoint());
    let client = client::Client::new(client::Config::new(endpoints.collect::<Vec<_>>())?);
    for number in 0..total {
        client.put(client::Put::new(key(number), value(number))).await?;
    }
    let advice = cluster.servers[2].log_with("quorate cluster recover");
    ensure!(advice.is_empty(), "the full member takes the others for dead: {advice:?}");
    let revision = |status: pb::StatusResponse| status.header.map(|header| header.revision);
    let last = revision(status(&clients[0]).await?);

    disk.free()?;
    let end = Instant::now() + TIMEOUT;
    while status(&clients[2]).await.ok().and_then(revision) < last {
        ensure!(
            Instant::now() < end,
            "the member does not catch up: {:?}",
            status(&clients[2]).await
        );
        tokio::time::sleep(POLL).await;
    }
    let mut hashes = Vec::new();
    for client in &clients {
        let revision =
            status(&clients[0]).await?.header.context("the response has no header")?.revision;
        let request = pb::HashKvRequest { revision };
        let response: pb::HashKvResponse =
            call(client, method::maintenance::HASH_KV, &request).await?;
        hashes.push(response.hash);
    }
    ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "hashes differ: {hashes:?}");
    Ok(())
}

#[test]
#[ignore = "night: needs root"]
fn a_member_with_a_full_disk_rejects_only_writes() {
    one_member().unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
#[ignore = "night: needs root"]
fn a_cluster_accepts_writes_while_one_disk_is_full() {
    three_members().unwrap_or_else(|error| panic!("{error:#}"));
}

/// Another program uses up the disk while the member writes its state. The member must wait for free space.
#[test]
#[ignore = "night: needs root"]
fn a_member_waits_if_its_space_disappears_during_a_write() {
    let disk = Arc::new(SmallDisk::mount(DISK_MIB).expect("a tmpfs"));
    let mut cluster = Cluster::spawn_with(&quorate().unwrap(), 1, |settings| {
        disk.path().clone_into(&mut settings.data_dir);
    })
    .unwrap();
    cluster.wait_ready().unwrap();
    let result = block_on(race_for_space(&mut cluster.servers[0], &disk));
    result.unwrap_or_else(|error| panic!("{error:#}\n{}", cluster.servers[0].log_end()));
}

async fn race_for_space(server: &mut Server, disk: &Arc<SmallDisk>) -> Result<()> {
    // Fewer than a memtable flush needs, so that the member does not begin to write them by itself.
    const KEYS: usize = 28;
    let client = Client::new(&server.settings.endpoint())?;
    // Each round takes the space at another time after the write has begun.
    for delay in (0..100).step_by(5).map(Duration::from_millis) {
        for number in 0..KEYS {
            put_until_success(&client, number).await?;
        }
        let filled = {
            let disk = Arc::clone(disk);
            std::thread::spawn(move || {
                std::thread::sleep(delay);
                disk.take_all()
            })
        };
        // This begins to write the keys to the disk. It fails if there is no space left.
        let request = pb::DefragmentRequest {};
        let _or_fails_later: Result<pb::DefragmentResponse, RpcError> =
            client.call(method::maintenance::DEFRAGMENT, &request).await;
        filled.join().expect("no panic")?;
        ensure!(get(&client, 3, true).await? == Some(value(3)), "a read on the full disk");
        disk.free()?;
        let end = Instant::now() + TIMEOUT;
        while let Err(error) = free_space(&client, 1).await {
            ensure!(server.exited()?.is_none(), "the member has stopped");
            ensure!(Instant::now() < end, "with free space: {error:#}");
            tokio::time::sleep(POLL).await;
        }
    }
    put_until_success(&client, 1).await?;
    check_keys(&client, 2).await
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum LastMember {
    Well,
    Stopped,
    /// It runs for a moment now and then, so the leader keeps entries and sends snapshots.
    Slow,
}

/// Writes more than the size of the disks to a few keys, and compacts after every 30 MB.
fn overwrite_on_small_disks(members: usize, last: LastMember) -> Result<()> {
    let disks = (0..members).map(|_| SmallDisk::mount(500)).collect::<Result<Vec<_>>>()?;
    let mut unused = disks.iter();
    let mut cluster = Cluster::spawn_with(&quorate()?, members, |settings| {
        unused.next().expect("one for each").path().clone_into(&mut settings.data_dir);
    })?;
    cluster.wait_ready()?;
    match last {
        LastMember::Well => {}
        LastMember::Stopped => cluster.servers[members - 1].kill()?,
        LastMember::Slow => cluster.servers[members - 1].pause()?,
    }
    let endpoint = cluster.servers[0].settings.endpoint();
    e2e::server::wait_for("a leader", TIMEOUT, || e2e::shell::run(&endpoint, "put k v").ok())?;
    block_on(async {
        let client = Client::new(&endpoint)?;
        let mut free_min = u64::MAX;
        let mut paused_at = Instant::now();
        // With more data and larger entries, the slow member needs many of its moments to catch up.
        let (data_mib, parts) = if last == LastMember::Slow { (10, 1) } else { (1, 8) };
        for number in 1..=600 {
            let mut revision = 0;
            for (at, part) in value(number).chunks(VALUE_BYTES / parts).enumerate() {
                let request = pb::PutRequest {
                    key: key(8 * (number % data_mib) + at),
                    value: Bytes::copy_from_slice(part),
                    ..Default::default()
                };
                let response: pb::PutResponse = call(&client, method::kv::PUT, &request)
                    .await
                    .with_context(|| format!("after {number} MiB"))?;
                revision = response.header.context("no header")?.revision;
            }
            if last == LastMember::Slow && paused_at.elapsed() >= Duration::from_millis(400) {
                cluster.servers[members - 1].resume()?;
                tokio::time::sleep(Duration::from_millis(3)).await;
                cluster.servers[members - 1].pause()?;
                paused_at = Instant::now();
            }
            if number % 30 == 0 {
                let compact = pb::CompactionRequest { revision, physical: false };
                let _: pb::CompactionResponse =
                    call(&client, method::kv::COMPACT, &compact).await?;
                free_min = free_min.min(disks[0].free_bytes()?);
            }
        }
        println!("{members} members, {last:?}: at least {} MiB were free", free_min >> 20);
        for server in cluster.servers.iter().take(2) {
            let full = server.log_with("disk is full");
            ensure!(full.is_empty(), "{full:?}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "night: needs root"]
fn little_data_never_fills_a_small_disk() {
    for (members, last) in [(1, LastMember::Well), (3, LastMember::Well), (3, LastMember::Stopped)]
    {
        overwrite_on_small_disks(members, last).unwrap();
    }
}

#[test]
#[ignore = "night: needs root"]
fn a_slow_follower_never_fills_the_small_disks_of_the_others() {
    overwrite_on_small_disks(3, LastMember::Slow).unwrap();
}

/// Puts 600 keys of 100 kB, which belong to one lease.
async fn put_long_keys(client: &Client) -> Result<()> {
    call::<()>(client, method::lease::GRANT, &pb::LeaseGrantRequest { id: 7, ttl: 10 }).await?;
    for number in 0..600 {
        let key = [format!("k{number:03}").as_bytes(), &value(number)[..100_000]].concat().into();
        let put = pb::PutRequest { key, lease: 7, ..Default::default() };
        call::<()>(client, method::kv::PUT, &put).await?;
        renew(client).await?;
    }
    Ok(())
}

async fn renew(client: &Client) -> Result<()> {
    ensure!(client.keep_alive(&pb::LeaseKeepAliveRequest { id: 7 }).await?.ttl > 0);
    Ok(())
}

/// Repeats a step in another thread while `work` runs. Fails if a step does.
fn beside(step: impl Fn() -> Result<()> + Sync, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let must_stop = AtomicBool::new(false);
    let repeat = || {
        while !must_stop.load(SeqCst) {
            step()?;
            std::thread::sleep(POLL);
        }
        anyhow::Ok(())
    };
    std::thread::scope(|scope| {
        let thread = scope.spawn(repeat);
        let worked = work();
        must_stop.store(true, SeqCst);
        thread.join().ok().context("the thread has panicked")?.and(worked)
    })
}

/// A node measures its disk twice in a second.
pub(crate) fn wait_for_free_space_below(server: &Server, bytes: u64) -> Result<()> {
    e2e::server::wait_for("a measurement", TIMEOUT, || {
        let page = http_get(server.settings.client_port, "/metrics", TIMEOUT).ok()?;
        let line = page.lines().find(|line| line.starts_with("quorate_disk_free_bytes"))?;
        (line.rsplit(' ').next()?.parse::<u64>().ok()? < bytes).then_some(())
    })
}

/// Puts 100 keys of 100 kB with the prefix `k`. Their deletion needs more than 300 MB of free space.
pub(crate) fn put_few_long_keys(endpoint: &str, options: &str) -> Result<()> {
    for number in 0..100 {
        e2e::shell::run(endpoint, &format!("put k{number}{} v{options}", "k".repeat(100_000)))?;
    }
    Ok(())
}

#[test]
#[ignore = "night: needs root"]
fn the_deletion_of_a_source_waits_for_free_space() -> Result<()> {
    use e2e::shell::{json, run};
    let source = Cluster::start(&e2e::tools::etcd(e2e::tools::Version::V37)?, 1)?;
    let disk = SmallDisk::mount(2048)?;
    let mut standby = Cluster::spawn_with(&quorate()?, 1, |settings| {
        disk.path().clone_into(&mut settings.data_dir)
    })?;
    standby.wait_ready()?;
    let endpoint = standby.endpoints();
    let has_keys = |count: u64| {
        let copy = json(run(&endpoint, "keyspace show copy -w json"))?;
        ensure!(copy["keys"].as_u64().unwrap_or(0) == count, "{copy}");
        Ok(())
    };
    put_few_long_keys(&source.endpoints(), "")?;
    run(&endpoint, &format!("keyspace follow copy --source {}", source.endpoints()))?;
    e2e::follow::eventually("the copy", || has_keys(100))?;
    disk.fill(220 << 20)?;
    wait_for_free_space_below(&standby.servers[0], 290 << 20)?;
    beside(
        || run(&endpoint, "put other value").map(drop),
        || {
            // For one revision of that size, the job would ask for a snapshot instead.
            for part in 0..10 {
                run(&source.endpoints(), &format!("del k{part} --prefix"))?;
            }
            let problem = "no free space for a large deletion in keyspace copy";
            crate::tenants::quarantined_replicas::status(&endpoint, problem, true)?;
            ensure!(has_keys(0).is_err(), "some deletions wait");
            Ok(())
        },
    )?;
    disk.free()?;
    e2e::follow::eventually("the deletion", || has_keys(0))
}

/// A deletion repeats its key twice until it is compacted, and the compaction repeats it again.
#[test]
#[ignore = "night: needs root"]
fn deleting_long_keys_leaves_free_space_for_other_tenants() -> Result<()> {
    let disk = SmallDisk::mount(800)?;
    let mut cluster = Cluster::spawn_with(&quorate()?, 1, |settings| {
        disk.path().clone_into(&mut settings.data_dir)
    })?;
    cluster.wait_ready()?;
    let endpoint = cluster.endpoints();
    let run = |lines: &str| e2e::shell::run(&endpoint, lines);
    let get = |name| {
        e2e::shell::json(run(&format!("get k --prefix --count-only --keyspace {name} -w json")))
    };
    let compact = |name| run(&format!("keyspace compact {name} --yes"));
    let other_put = || run("put other value").map(drop).context("the other tenant");
    for (name, options) in [("whole", ""), ("split", " --split-at k300")] {
        run(&format!("keyspace create {name} --quota 1GB{options}"))?;
        let client = || Ok::<_, anyhow::Error>(Client::new(&endpoint)?.with_keyspace(name));
        block_on(async { put_long_keys(&client()?).await })?;
        beside(
            || block_on(async { renew(&client()?).await }),
            || {
                compact(name)?;
                run("defrag")?;
                disk.fill(220 << 20)?;
                // The state is larger than that. So this works only if idle ranges release each file that was rewritten.
                beside(other_put, || run("defrag").map(drop))?;
                // That may have freed more space.
                disk.fill(220 << 20)?;
                wait_for_free_space_below(&cluster.servers[0], 290 << 20)
            },
        )?;
        // The lease expires while the disk is full for another reason.
        let ballast = disk.path().join("more ballast");
        std::fs::write(&ballast, vec![1; usize::try_from(disk.free_bytes()? - (90 << 20))?])?;
        let problem = format!("no free space for a large deletion in keyspace {name}");
        crate::tenants::quarantined_replicas::status(&endpoint, &problem, true)?;
        let leases = run(&format!("lease list --keyspace {name}"))?;
        let overdue = leases.lines().nth(1).context("no lease")?;
        // The keys are binary, and the command prints their bytes.
        let line = format!("lease timetolive --keys {overdue} --keyspace {name}");
        let shown = e2e::shell::command(&endpoint, &line)?.output()?.stdout;
        let shown = String::from_utf8_lossy(&shown);
        ensure!(shown.contains("k599"), "the keys of the overdue lease: {shown:.200}");
        // The remedy of this problem works on the full disk.
        compact(name)?;
        std::fs::remove_file(ballast)?;
        e2e::follow::eventually("free space", other_put)?;
        beside(other_put, || {
            // Neither can a client delete all keys at once.
            for line in ["del k --prefix", "lease revoke 7"] {
                e2e::follow::fails(
                    run(&format!("{line} --keyspace {name}")),
                    "compact after each part",
                )?;
            }
            ensure!(get(name)?["count"] == 600);
            // The lease expires as soon as its last keys fit.
            for part in 0..60 {
                let delete = format!("del k{part:02} --prefix --keyspace {name}");
                e2e::follow::eventually("a part", || {
                    run(&delete).inspect_err(|_| drop(compact(name)))
                })?;
            }
            e2e::follow::eventually("the expiry", || {
                ensure!(run(&format!("lease list --keyspace {name}"))?.contains("found 0 leases"));
                Ok(())
            })?;
            compact(name).map(drop)
        })
        .context(name)?;
        disk.free()?;
        run(&format!("keyspace delete {name} --yes; defrag"))?;
    }
    Ok(())
}

/// The file system of these tests has the intended size, and a panic unmounts it.
#[test]
#[ignore = "night: needs root"]
fn the_small_disk_fills_up_and_is_unmounted() {
    let mounted = |path: &str| std::fs::read_to_string("/proc/mounts").unwrap().contains(path);
    let disk = SmallDisk::mount(8).expect("a tmpfs");
    let at = disk.path().to_string_lossy().into_owned();
    assert!(mounted(&at) && disk.free_bytes().unwrap() <= 8 << 20);
    disk.fill(1 << 20).unwrap();
    assert!(disk.free_bytes().unwrap() <= 1 << 20);
    let more = std::fs::write(disk.path().join("more"), vec![0; 2 << 20]);
    assert_eq!(more.unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    std::fs::remove_file(disk.path().join("more")).unwrap();
    disk.free().unwrap();
    assert!(disk.free_bytes().unwrap() > 6 << 20);
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(move || {
        let _disk = disk;
        panic!("like a test that fails");
    }));
    assert!(panicked.is_err() && !mounted(&at), "still mounted: {at}");
}

#[test]
#[ignore = "ci: starts a server"]
fn a_directory_that_disappears_under_its_node_is_a_problem() -> Result<()> {
    let cluster = Cluster::start(&quorate()?, 1)?;
    let log = cluster.servers[0].settings.data_dir.join("log");
    std::fs::rename(&log, cluster.file("moved"))?;
    let problem = Advice::wait(&cluster.endpoints(), "full_disk", "cannot measure")?;
    std::fs::rename(cluster.file("moved"), &log)?;
    problem.wait_for_end()
}
