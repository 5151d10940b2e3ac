//! A member notices corrupt data when it reads it. `--initial-corrupt-check` also detects data that is valid but differs
//! from that of the other members, even if these have compacted its revisions. So do the checks of a running cluster.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::disk::{PATTERN, corrupt, noise};
use e2e::rpc::{Client, block_on};
use e2e::server::{http_get, wait_for};
use e2e::shell::{check, converged, json, run};
use e2e::tools::quorate;
use prost::Message;
use proto::etcdserverpb as pb;
use proto::method;

const EXIT_TIMEOUT: Duration = Duration::from_secs(40);
/// After a slow hash, a node pauses for much longer.
const CHECK_TIMEOUT: Duration = Duration::from_secs(180);
const PUT_TIMEOUT: Duration = Duration::from_secs(20);

async fn call<Q: Message, A: Message + Default>(
    client: &Client,
    path: &'static str,
    request: &Q,
) -> Result<A> {
    client.call(path, request).await.map_err(|error| anyhow::anyhow!("{error:?}"))
}

/// Retries a put until it succeeds. The killed member may have been the leader.
async fn put(client: &Client, key: &str, value: &[u8]) -> Result<i64> {
    let (key, value) = (key.to_owned().into(), value.to_vec().into());
    let request = pb::PutRequest { key, value, ..Default::default() };
    let end = Instant::now() + PUT_TIMEOUT;
    loop {
        match call::<_, pb::PutResponse>(client, method::kv::PUT, &request).await {
            Ok(response) => return Ok(response.header.map_or(0, |header| header.revision)),
            Err(error) if Instant::now() >= end => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

async fn put_noise(client: &Client) -> Result<()> {
    put(client, "noise", &noise()).await.map(drop)
}

/// Writes the pattern, and waits until it is in the state file of the third member. Then kills this member.
async fn store_and_kill(cluster: &mut Cluster) -> Result<Client> {
    let client = |server: usize| Client::new(&cluster.servers[server].settings.endpoint());
    let (first, third) = (client(0)?, client(2)?);
    put_noise(&first).await?;
    put(&first, "corrupt", PATTERN).await?;
    // After this linearizable read, the third member has applied the put.
    let read = pb::RangeRequest { key: "corrupt".into(), ..Default::default() };
    let _: pb::RangeResponse = call(&third, method::kv::RANGE, &read).await?;
    let defragment = pb::DefragmentRequest {};
    let _: pb::DefragmentResponse =
        call(&third, method::maintenance::DEFRAGMENT, &defragment).await?;
    cluster.servers[2].kill()?;
    Ok(first)
}

/// A bit flips on the disk of one of three members. The member must never return the corrupt value. It ends, and the
/// others continue.
#[test]
#[ignore = "ci: needs the server's binary"]
fn a_member_with_a_corrupt_disk_ends() {
    let program = quorate().expect("the server under test");
    let mut cluster = Cluster::start(&program, 3).expect("three members");
    let outcome = block_on(async {
        let first = store_and_kill(&mut cluster).await?;
        let state = cluster.servers[2].settings.data_dir.join("tables");
        ensure!(corrupt(&state, false)? > 0, "the files of the state do not contain the value");
        cluster.servers[2].restart()?;
        let third = Client::new(&cluster.servers[2].settings.endpoint())?;
        let read =
            pb::RangeRequest { key: "corrupt".into(), serializable: true, ..Default::default() };
        // The first reads may arrive before the member listens.
        let end = Instant::now() + EXIT_TIMEOUT;
        while !cluster.servers[2].log_end().contains("differs from") && Instant::now() < end {
            let answer = call::<_, pb::RangeResponse>(&third, method::kv::RANGE, &read).await;
            ensure!(answer.is_err(), "the member returned corrupt data: {answer:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let status = cluster.servers[2].wait_exit(EXIT_TIMEOUT)?;
        let log = cluster.servers[2].log_end();
        let explains =
            log.contains("differs from what was written") && log.contains("add it again");
        ensure!(!status.success() && explains, "{status}:\n{log}");
        let data_dir = cluster.servers[2].settings.data_dir.clone();
        let mut inspect = std::process::Command::new(&program.path);
        inspect.args(["debug", "inspect", "verify", "--data-dir"]).arg(data_dir);
        e2e::follow::fails(e2e::shell::output(&mut inspect), "tables/")?;
        put(&first, "other", b"v").await?;
        Ok(())
    });
    outcome.unwrap_or_else(|error| panic!("{error:#}\n{}", cluster.servers[2].log_end()));
}

/// The third member writes its state to disk and is killed. The others write more, and compact all revisions that the
/// third member has. A value of its state changes. After the restart, the member must catch up before it can
/// compare its data with the others. Then it must get a new replica.
#[test]
#[ignore = "ci: needs the server's binary"]
fn a_corrupt_member_is_repaired_after_it_has_caught_up() {
    // The test changes files of the state, which have another format in a real etcd.
    let program = quorate().expect("the server under test").with(&["--initial-corrupt-check"]);
    let mut cluster = Cluster::start(&program, 3).expect("three members");
    let outcome = block_on(async {
        let first = store_and_kill(&mut cluster).await?;
        let mut revision = 0;
        for number in 0..50 {
            revision = put(&first, &format!("other {number}"), b"v").await?;
        }
        let request = pb::CompactionRequest { revision, physical: true };
        let _: pb::CompactionResponse = call(&first, method::kv::COMPACT, &request).await?;
        let state = cluster.servers[2].settings.data_dir.join("tables");
        ensure!(corrupt(&state, true)? > 0, "the files of the state do not contain the value");
        cluster.servers[2].restart()?;
        third_is_repaired(&mut cluster, "default")
    });
    outcome.unwrap_or_else(|error| panic!("{error:#}\n{}", cluster.servers[2].log_end()));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_initial_check_covers_the_data_ranges_of_default() {
    check(block_on(async {
        let mut cluster = Cluster::start(&quorate()?.with(&["--initial-corrupt-check"]), 3)?;
        run(&cluster.endpoints(), "put a 1; range split --yes b")?;
        give_wrong_data(&mut cluster).await?;
        cluster.servers[2].restart()?;
        third_is_repaired(&mut cluster, "default")
    }));
}

/// Gives the third member valid but wrong data. It is down afterwards. Returns a client of the first one.
async fn give_wrong_data(cluster: &mut Cluster) -> Result<Client> {
    let first = store_and_kill(cluster).await?;
    let state = cluster.servers[2].settings.data_dir.join("tables");
    ensure!(corrupt(&state, true)? > 0, "the files of the state do not contain the value");
    Ok(first)
}

/// Waits until the log and a job have named the replica of the third member, and a correct one has replaced it.
fn third_is_repaired(cluster: &mut Cluster, keyspace: &str) -> Result<()> {
    let named = || cluster.servers[0].log_with("is corrupt").pop();
    let line = wait_for("a message", CHECK_TIMEOUT, named)?;
    ensure!(line.contains("(m3)"), "{line}");
    let first = cluster.servers[0].settings.endpoint();
    let is_repair =
        |job: &serde_json::Value| job["kind"] == "repair" && job["keyspace"] == keyspace;
    let done = || {
        let list = json(run(&first, "job list --all -w json")).ok()?;
        list["jobs"]
            .as_array()?
            .iter()
            .any(|job| is_repair(job) && job["state"] == "done")
            .then_some(())
    };
    wait_for("the repair", EXIT_TIMEOUT, done)
        .with_context(|| format!("{:?}", run(&first, "job list --all")))?;
    converged(&first, |_| true)?;
    // The new replica must have the correct value, and a vote.
    cluster.servers[0].kill()?;
    let third = cluster.servers[2].settings.endpoint();
    let read = format!("--keyspace {keyspace} get corrupt --print-value-only");
    let value = wait_for("a read", EXIT_TIMEOUT, || run(&third, &read).ok())?;
    ensure!(value.as_bytes() == PATTERN, "{value}");
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_replica_of_any_keyspace_is_named_and_repaired() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?.with(&["--corrupt-check-time=2s"]), 3)?;
        let third = cluster.servers[2].settings.endpoint();
        block_on(async { put_noise(&Client::new(&third)?).await })?;
        run(&third, "keyspace create team")?;
        let mut put = e2e::shell::command(&third, "--keyspace team put corrupt")?;
        e2e::shell::output(put.arg(std::str::from_utf8(PATTERN)?))?;
        run(&third, "defrag")?;
        cluster.servers[2].kill()?;
        let state = cluster.servers[2].settings.data_dir.join("tables");
        ensure!(corrupt(&state, true)? > 0, "the files of the state do not contain the value");
        cluster.servers[2].restart()?;
        // A keyspace is only checked while it is used.
        let named = || {
            run(&cluster.endpoints(), "--keyspace team put other v").ok()?;
            cluster.servers[0].log_with("is corrupt").pop()
        };
        wait_for("a check", CHECK_TIMEOUT, named)?;
        third_is_repaired(&mut cluster, "team")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_compaction_reveals_a_member_that_differs_and_a_job_repairs_it() {
    let outcome = block_on(async {
        let mut cluster = Cluster::start(&quorate()?.with(&["--compact-hash-check-time=1s"]), 3)?;
        let first = give_wrong_data(&mut cluster).await?;
        cluster.servers[2].restart()?;
        cluster.wait_ready()?;
        let request =
            pb::CompactionRequest { revision: put(&first, "a", b"v").await?, physical: false };
        let _: pb::CompactionResponse = call(&first, method::kv::COMPACT, &request).await?;
        third_is_repaired(&mut cluster, "default")
    });
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

/// Two members differ while the other one is down. When it returns, it decides.
#[test]
#[ignore = "ci: needs the server's binary"]
fn writes_stop_while_the_correct_copy_is_unclear() {
    let outcome = block_on(async {
        let mut cluster = Cluster::start(&quorate()?.with(&["--corrupt-check-time=2s"]), 3)?;
        // If this member has ever hashed the value, its hash decides.
        cluster.servers[1].kill()?;
        let first = give_wrong_data(&mut cluster).await?;
        cluster.servers[2].restart()?;
        let alarm = || cluster.servers[0].log_with("no majority has the same data").pop();
        wait_for("the alarm", CHECK_TIMEOUT, alarm)
            .with_context(|| cluster.servers[0].log_end())?;
        let write = pb::PutRequest { key: "a".into(), ..Default::default() };
        let refused = first.call::<_, ()>(method::kv::PUT, &write).await;
        ensure!(refused.is_err_and(|error| error.message == "etcdserver: corrupt cluster"));
        let alarms: pb::AlarmResponse = call(&first, method::maintenance::ALARM, &()).await?;
        ensure!(alarms.alarms[0].alarm() == pb::AlarmType::Corrupt, "{alarms:?}");
        let page = http_get(cluster.servers[0].settings.client_port, "/metrics", EXIT_TIMEOUT)?;
        ensure!(page.contains("\nquorate_corrupt_alarm 1\n"), "{page}");
        ensure!(!page.contains("\nquorate_corruption_checks_total 0\n"), "{page}");

        cluster.servers[1].restart()?;
        put(&first, "a", b"v").await?;
        third_is_repaired(&mut cluster, "default")
    });
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}
