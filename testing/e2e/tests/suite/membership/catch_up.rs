//! Members catch up with a streamed snapshot while clients write. One member was stopped until the leader had
//! truncated its log, another one is new. The snapshot must not increase the leader's memory by its own size.
//!
//! `QUORATE_SNAPSHOT_MIB` sets the size of the snapshot (default: 96).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use e2e::cluster::Cluster;
use e2e::ctl::Session;
use e2e::rpc::{Client, block_on};
use e2e::tools::{Version, subject};
use proto::etcdserverpb as pb;
use proto::method;

const VALUE_BYTES: usize = 64 << 10;
const CATCH_UP_SECONDS_MAX: u64 = 300;
/// The additional memory that the leader may need, for example for buffers and concurrent writes.
const SLACK_MIB: u64 = 128;

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name}={text}")))
}

/// Returns the anonymous memory of a process, which does not include mapped files.
fn anonymous_mib(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line =
        status.lines().find(|line| line.starts_with("RssAnon:")).context("RssAnon is missing")?;
    Ok(line.split_whitespace().nth(1).context("RssAnon has no value")?.parse::<u64>()? / 1024)
}

/// Returns a random value. It cannot be compressed, so the snapshot has the intended size.
fn random_value(seed: u64) -> Bytes {
    let mut rng = e2e::random::Rng::new(seed, 1);
    (0..VALUE_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
}

async fn put(client: &Client, key: &str, value: Bytes) -> Result<()> {
    let request =
        pb::PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), value, ..Default::default() };
    let _response: pb::PutResponse = client
        .call(method::kv::PUT, &request)
        .await
        .map_err(|error| anyhow::anyhow!("put: {error:?}"))?;
    Ok(())
}

/// Returns how many keys of the snapshot a member has applied, and its revision.
async fn applied_state(client: &Client) -> Option<(i64, i64)> {
    let request = pb::RangeRequest {
        key: Bytes::from_static(b"bulk/"),
        range_end: Bytes::from_static(b"bulk0"),
        count_only: true,
        serializable: true,
        ..Default::default()
    };
    let response: pb::RangeResponse = client.call(method::kv::RANGE, &request).await.ok()?;
    Some((response.count, response.header?.revision))
}

async fn hash(client: &Client, revision: i64) -> Option<u32> {
    let request = pb::HashKvRequest { revision };
    let response: pb::HashKvResponse =
        client.call(method::maintenance::HASH_KV, &request).await.ok()?;
    Some(response.hash)
}

#[test]
#[ignore = "night: needs etcdctl"]
fn members_catch_up_with_a_streamed_snapshot() {
    let size_mib = variable("QUORATE_SNAPSHOT_MIB", 96);
    let program = subject().expect("the server under test");
    let quota = ((size_mib * 4 + 512) << 20).to_string();
    let mut program = program.with(&["--snapshot-count", "100", "--quota-backend-bytes", &quota]);
    if !program.is_etcd() {
        // etcd 3.5 does not have this flag and always keeps 5,000 entries.
        program = program.with(&["--snapshot-catchup-entries", "50"]);
    }
    let mut cluster = Cluster::start(&program, 3).expect("a cluster");
    // Stop a follower, so that no election is necessary.
    let session = Session::new(cluster, Version::V37).expect("a session");
    let leader = session.leader().expect("a leader");
    let Session { cluster: taken, .. } = session;
    cluster = taken;
    let stopped = usize::from(cluster.servers[0].settings.name == leader);
    let at = cluster
        .servers
        .iter()
        .position(|server| server.settings.name == leader)
        .expect("the leader");
    cluster.servers[stopped].kill().expect("kill");
    let result = block_on(scenario(&mut cluster, at, stopped, size_mib));
    let logs: String =
        cluster.servers.iter().map(e2e::server::Server::log_end).collect::<Vec<_>>().join("\n--\n");
    result.unwrap_or_else(|error| panic!("{error:#}\n{logs}"));
}

async fn scenario(
    cluster: &mut Cluster,
    leader: usize,
    stopped: usize,
    size_mib: u64,
) -> Result<()> {
    let to_leader = Client::new(&cluster.servers[leader].settings.endpoint())?;
    let values = (size_mib << 20) / VALUE_BYTES as u64;
    let began = Instant::now();
    for number in 0..values {
        put(&to_leader, &format!("bulk/{number:08}"), random_value(number)).await?;
    }
    println!("{size_mib} MiB in {values} puts: {:.1} s", began.elapsed().as_secs_f32());

    // This client writes until the end of the test.
    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU64::new(0));
    let writer = tokio::spawn({
        let (stop, written, client) = (Arc::clone(&stop), Arc::clone(&written), to_leader.clone());
        async move {
            while !stop.load(Ordering::SeqCst) {
                let number = written.fetch_add(1, Ordering::SeqCst);
                put(&client, &format!("live/{}", number % 100), Bytes::from(number.to_string()))
                    .await?;
            }
            anyhow::Ok(())
        }
    });
    let pid = cluster.servers[leader].pid().context("the leader does not run")?;
    let before_mib = anonymous_mib(pid)?;

    cluster.servers[stopped].restart()?;
    let to_stopped = Client::new(&cluster.servers[stopped].settings.endpoint())?;
    let peak = wait_for_keys(&to_stopped, values, pid, "the stopped member").await?;
    println!("leader: {before_mib} MiB before, at most {peak} MiB while a member caught up");

    let learner = cluster.joining("m4")?;
    let request = pb::MemberAddRequest { peer_urls: vec![learner.peer_url()], is_learner: true };
    let end = Instant::now() + Duration::from_secs(30);
    let added = loop {
        let added: Result<pb::MemberAddResponse, _> =
            to_leader.call(method::cluster::ADD, &request).await;
        match added {
            Ok(added) => break added,
            Err(error) => ensure!(Instant::now() < end, "member add: {error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let to_learner = Client::new(&learner.endpoint())?;
    cluster.join(learner)?;
    let peak = peak.max(wait_for_keys(&to_learner, values, pid, "the learner").await?);
    println!(
        "leader: at most {peak} MiB while a learner caught up; {} writes at the same time",
        written.load(Ordering::SeqCst)
    );

    stop.store(true, Ordering::SeqCst);
    writer.await?.context("the concurrent writes")?;
    ensure!(written.load(Ordering::SeqCst) > 10, "there were hardly any concurrent writes");
    // Only voters respond to requests for their hash.
    let id = added.member.context("the response contains no member")?.id;
    let promote = pb::MemberPromoteRequest { id };
    // The learner has the snapshot, but the leader may not know yet that it has the later entries, too.
    let end = Instant::now() + Duration::from_secs(30);
    while let Err(error) = to_leader.call::<_, ()>(method::cluster::PROMOTE, &promote).await {
        let is_early = error.message.contains("in sync with leader");
        ensure!(is_early && Instant::now() < end, "member promote: {error:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let (_, revision) = applied_state(&to_leader).await.context("the leader's state")?;
    let expected = hash(&to_leader, revision).await.context("the leader's hash")?;
    for (client, name) in [(&to_stopped, "the stopped member"), (&to_learner, "the learner")] {
        let end = Instant::now() + Duration::from_secs(30);
        while hash(client, revision).await != Some(expected) {
            ensure!(Instant::now() < end, "{name}: its hash at {revision} differs from the leader");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    if !cluster.servers[leader].settings.program.is_etcd() {
        let allowed = before_mib + size_mib / 4 + SLACK_MIB;
        ensure!(
            peak <= allowed,
            "the leader's memory grew from {before_mib} to {peak} MiB, more than {allowed}"
        );
    }
    Ok(())
}

/// Waits until a member has all keys of the snapshot. Returns the maximum memory of the leader in this time.
async fn wait_for_keys(client: &Client, values: u64, leader: u32, name: &str) -> Result<u64> {
    let began = Instant::now();
    let mut peak = 0;
    loop {
        peak = peak.max(anonymous_mib(leader)?);
        let count = applied_state(client).await.map_or(0, |(count, _)| count);
        if count.unsigned_abs() == values {
            println!("{name} caught up in {:.1} s", began.elapsed().as_secs_f32());
            return Ok(peak);
        }
        ensure!(
            began.elapsed() < Duration::from_secs(CATCH_UP_SECONDS_MAX),
            "{name} has only {count} of {values} keys"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
