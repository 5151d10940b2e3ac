//! The quota, the rate limit and the memory of a node apply to data from files, backups and sources.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::advice::Advice;
use e2e::cluster::Cluster;
use e2e::follow::{Migration, eventually, fails};
use e2e::shell::{json, run};
use e2e::tools::{Version, etcd, quorate};

use crate::tenants::quarantined_replicas::status;

fn memory_kib(pid: Option<u32>, field: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", pid.context("no node")?))?;
    let mut words = status.split_whitespace().skip_while(|word| *word != field);
    Ok(words.nth(1).context("no memory")?.parse()?)
}

/// The command that writes this number of megabytes.
fn fill(megabytes: usize) -> String {
    format!(
        "bench put --key-space {0} --total {0} --dist sequential --value-size 100000 --warm-up 0s --clients 4 --quiet",
        10 * megabytes
    )
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_file_or_a_backup_above_the_quota_needs_a_higher_one() -> Result<()> {
    let cluster = Cluster::start(&quorate()?, 1)?;
    let endpoint = cluster.endpoints();
    let run = |line: &str| run(&endpoint, line);
    let [file, store] = ["file", "store"].map(|name| cluster.file(name).display().to_string());
    std::fs::create_dir(&store)?;
    run(&format!(
        "keyspace create shop; {} --keyspace shop; snapshot save {file} --keyspace shop",
        fill(6)
    ))?;
    for split in ["", " --split-at m"] {
        fails(
            run(&format!("backup restore small --from {file} --quota 2MB{split}")),
            "refused: the data exceeds the quota",
        )?;
    }
    run(&format!("backup restore small --from {file} --quota 6MB"))?;

    run(&format!(
        "keyspace update shop --quota 2MB; backup enable file://{store} --keyspace shop"
    ))?;
    fails(run("backup restore shop --as again"), "keyspace retry again")?;
    status(&endpoint, "(restore) of keyspace again is paused: the data exceeds the quota", true)?;
    ensure!(json(run("keyspace show again -w json"))?["name"] == "again");
    run(
        "keyspace update again --quota 20MB; keyspace retry again; backup restore shop --as again",
    )?;
    ensure!(json(run("keyspace show again -w json"))?["keys"] == 60);

    fails(run("backup restore shop --as unwanted"), "keyspace retry unwanted")?;
    let paused = Advice::wait(&endpoint, "job_paused", "keyspace unwanted")?;
    run(&format!(
        "job cancel {}",
        json(run("job list --keyspace unwanted -w json"))?["jobs"][0]["id"]
    ))?;
    paused.wait_for_end()?;

    let saved = cluster.file("saved").display().to_string();
    run(&format!("backup save {saved}"))?;
    let restore = format!("backup restore shop --from {saved} --as third");
    fails(run(&restore), "To grant one that fits")?;
    run(&format!("{restore} --accept-privileges; put key value --keyspace third")).map(drop)
}

#[test]
#[ignore = "ci: needs etcd"]
fn a_source_that_grows_and_compacts_stays_within_the_quota() -> Result<()> {
    Migration::start(1)?.test(|both| {
        let name = both.target.keyspace;
        both.target.administer("cluster update --default-quota 2MB")?;
        both.follow("")?;
        both.source.run(None, &fill(12))?;
        let revision = json(both.source.run(None, "put key value -w json"))?["header"]["revision"]
            .as_i64()
            .context("no revision")?;
        both.source.run(None, &format!("compaction {revision}"))?;
        status(&both.target.urls(), "needs a higher --quota", true)?;
        let copy = json(both.target.administer(&format!("keyspace show {name} -w json")))?;
        ensure!(
            (1..40).contains(&copy["keys"].as_u64().context("no keys")?),
            "the old copy remains: {copy}"
        );
        status(&both.target.urls(), "refuses writes", false)?;
        both.target.administer(&format!("keyspace update {name} --quota 50MB"))?;
        both.wait_for_copy(revision)
    })
}

#[test]
#[ignore = "night: writes 100 MB"]
fn a_snapshot_far_above_the_quota_is_not_even_received() -> Result<()> {
    Migration::start(1)?.test(|both| {
        both.source.run(None, &fill(100))?;
        fails(both.follow("--quota 2MB"), "Run `etcdctl defrag` there")
    })
}

#[test]
#[ignore = "ci: needs etcd"]
fn calls_that_go_to_a_source_have_the_rate_limit() -> Result<()> {
    Migration::start(1)?.test(|both| {
        both.follow("--rate-limit 5")?;
        let began = Instant::now();
        for _ in 0..30 {
            eventually("a get", || run(&both.target.endpoints[0], "get key"))?;
        }
        // The first five are the burst.
        ensure!(began.elapsed() >= Duration::from_secs(4), "{:?}", began.elapsed());
        Ok(())
    })
}

/// The node has two turns for large batches.
#[test]
#[ignore = "ci: needs etcd"]
fn copies_wait_for_their_rate_limits_without_a_turn() -> Result<()> {
    let source = Cluster::start(&etcd(Version::V37)?, 1)?;
    let standby = Cluster::start(&quorate()?.with(&["--memory-bytes=1073741824"]), 1)?;
    let endpoint = standby.endpoints();
    for (name, limit) in [("slow", 1), ("other", 1), ("free", 0)] {
        let from = source.endpoints();
        run(&endpoint, &format!("keyspace follow {name} --source {from} --rate-limit {limit}"))?;
    }
    run(
        &source.endpoints(),
        "bench put --key-space 60 --total 60 --dist sequential --value-size 600000 --warm-up 0s --clients 1 --quiet",
    )?;
    let keys = |name| {
        json(run(&endpoint, &format!("keyspace show {name} -w json")))
            .map(|found| found["keys"].clone())
    };
    eventually("the copy without a limit", || {
        ensure!(keys("free")? == 60);
        Ok(())
    })?;
    ensure!(keys("slow")? != 60, "the limit applies");
    let jobs = run(&endpoint, "job list")?;
    ensure!(!jobs.contains("large batch") && !jobs.contains("other jobs"), "{jobs}");
    Ok(())
}

#[test]
#[ignore = "night: writes 240 MB"]
fn a_restore_fits_into_a_small_node() -> Result<()> {
    const MEMORY_KIB: u64 = 128 << 10;
    let original = Cluster::start(&quorate()?, 1)?;
    let store = original.file("store").display().to_string();
    std::fs::create_dir(&store)?;
    // The data follows the first base, so the restore must sort much of it.
    let enable = format!("backup enable file://{store}");
    run(
        &original.endpoints(),
        &format!("keyspace create shop; {enable}; {} --keyspace shop", fill(240)),
    )?;
    let revision = &json(run(&original.endpoints(), "put key value --keyspace shop -w json"))?["header"]
        ["revision"];
    let small =
        Cluster::start(&quorate()?.with(&[&format!("--memory-bytes={}", MEMORY_KIB << 10)]), 1)?;
    let endpoint = small.endpoints();
    let line =
        format!("backup restore shop --from file://{store} --rev {revision} --accept-privileges");
    let restore = std::thread::spawn(move || eventually("the restore", || run(&endpoint, &line)));
    let mut peak_kib = 0;
    while !restore.is_finished() {
        peak_kib = peak_kib.max(memory_kib(small.servers[0].pid(), "RssAnon:")?);
        std::thread::sleep(Duration::from_millis(10));
    }
    restore.join().expect("it does not panic")?;
    ensure!(
        json(run(&small.endpoints(), "get bench --prefix --limit 1 --keyspace shop -w json"))?["count"]
            == 2400
    );
    println!("up to {} MiB", peak_kib >> 10);
    ensure!(peak_kib <= MEMORY_KIB);
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_file_has_the_limit_for_leases() -> Result<()> {
    let original = Cluster::start(&quorate()?, 1)?;
    let strict = Cluster::start(&quorate()?.with(&["--max-leases=1"]), 1)?;
    let grant_and_restore = |name| {
        let file = original.file(name).display().to_string();
        run(&original.endpoints(), &format!("lease grant 9000; snapshot save {file}"))?;
        run(&strict.endpoints(), &format!("backup restore {name} --from {file}"))
    };
    grant_and_restore("one")?;
    fails(grant_and_restore("two"), "raise --max-leases")
}

#[test]
#[ignore = "night: sends 500 MB"]
fn many_jobs_catch_up_at_once_in_little_memory() -> Result<()> {
    const JOBS: usize = 16;
    let mut source = Cluster::start(&etcd(Version::V37)?, 1)?;
    let mut standby = Cluster::start(&quorate()?.with(&["--memory-bytes=1073741824"]), 1)?;
    let endpoint = standby.endpoints();
    for job in 0..JOBS {
        run(
            &endpoint,
            &format!("keyspace follow f{job} --source {} --quota 1MB", source.endpoints()),
        )?;
    }
    let node = &mut standby.servers[0];
    node.kill()?;
    run(&source.endpoints(), &fill(30))?;
    node.restart()?;
    eventually("the refusal of all jobs", || {
        let jobs = run(&endpoint, "job list")?;
        ensure!(jobs.matches("no space").count() == JOBS, "{jobs}");
        Ok(())
    })?;
    let peak_mib = memory_kib(node.pid(), "VmHWM:")? >> 10;
    println!("up to {peak_mib} MiB");
    ensure!(peak_mib < 450);
    source.check_alive()
}
