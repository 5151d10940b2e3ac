//! A keyspace that crashes its nodes is quarantined, and the nodes serve all others.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use client::{Client, Config, Delete, Put};
use e2e::advice::Advice;
use e2e::cluster::Cluster;
use e2e::rpc::block_on;
use e2e::server::{Server, wait_for};
use e2e::shell::{TIMEOUT, check, command, json, output, refused, run};
use e2e::tools::quorate;

/// Restarts a node with the record that a range has crashed it for the second time. `place` is its row in `range list`.
pub(crate) fn crash_twice(
    node: &mut Server,
    endpoint: &str,
    keyspace: &str,
    place: usize,
) -> Result<()> {
    let list = json(run(endpoint, &format!("range list --keyspace {keyspace} -w json")))?;
    let range = &list["ranges"][place]["range"];
    let range = range.as_str().map_or_else(|| range.to_string(), String::from);
    node.kill()?;
    let path = node.settings.data_dir.join("crashes");
    let before = std::fs::read_to_string(&path)?;
    let own = before.lines().find(|line| line.starts_with(&format!("range {range} ")));
    let retries = own.and_then(|line| line.split(' ').nth(5)).unwrap_or("0");
    std::fs::write(
        path,
        format!("crashed {range}\nrange {range} deaths 1 retries {retries} replayed 0\n"),
    )?;
    node.restart()
}

/// Waits until `quorate status` has, or lacks, a text.
pub(crate) fn status(endpoint: &str, text: &str, has: bool) -> Result<()> {
    let status = || {
        Some(
            String::from_utf8_lossy(&command(endpoint, "status").ok()?.output().ok()?.stdout)
                .into_owned(),
        )
    };
    let found = wait_for(text, TIMEOUT, || {
        status().filter(|all| !all.is_empty() && all.contains(text) == has)
    });
    found.map(drop).with_context(|| format!("{:?}", status()))
}

fn eventually(endpoint: &str, line: &str) -> Result<String> {
    wait_for(line, TIMEOUT, || run(endpoint, line).ok()).or_else(|_| run(endpoint, line))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_other_replicas_serve_until_a_retry() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 3)?;
        let [first, second] = [0, 1].map(|at| cluster.servers[at].settings.endpoint());
        run(&first, "keyspace create split --split-at m")?;
        refused(run(&first, "keyspace retry split"), "has no quarantined replica")?;
        // The only range, a sequencer, and a data range.
        for (round, (name, place)) in
            [("default", 0), ("split", 0), ("split", 2)].into_iter().enumerate()
        {
            crash_twice(&mut cluster.servers[1], &first, name, place)?;
            status(
                &second,
                &format!(
                    "keyspace {name} has crashed its nodes, so its replicas are quarantined on m2"
                ),
                true,
            )?;
            wait_for("the refusal to stop m1", TIMEOUT, || {
                refused(run(&first, "node can-stop m1"), name).ok()
            })?;
            for endpoint in [&first, &second] {
                eventually(endpoint, &format!("put z {round} --keyspace {name}"))?;
                ensure!(
                    eventually(endpoint, &format!("get z --keyspace {name}"))?
                        == format!("z\n{round}")
                );
            }
            Advice::wait(&first, "quarantined_replicas", name)?.follow("keyspace retry", &[])?;
            status(&second, "quarantined", false)?;
        }
        // The second node must take part in each quorum again.
        cluster.servers[2].kill()?;
        eventually(&second, "put z last; put a last --keyspace split; put z last --keyspace split")
            .map(drop)
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_quarantined_keyspace_keeps_its_data_and_can_be_deleted() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 1)?;
        let endpoint = cluster.endpoints();
        run(&endpoint, "keyspace create bad good; put k v --keyspace bad")?;
        let store = cluster.file("store");
        std::fs::create_dir(&store)?;
        run(&endpoint, &format!("backup enable file://{} --keyspace bad", store.display()))?;
        eventually(&endpoint, "backup restore bad --as probe")?;
        let moment = humantime::format_rfc3339_millis(std::time::SystemTime::now());
        run(&endpoint, "put harm v --keyspace bad")?;
        eventually(&endpoint, "backup restore bad --as second-probe --rev 3")?;
        for remedy in ["keyspace retry bad; get k --keyspace bad", "keyspace delete bad --yes"] {
            crash_twice(&mut cluster.servers[0], &endpoint, "bad", 0)?;
            status(&endpoint, "no quorum in keyspace bad, which has quarantined replicas", true)?;
            run(&endpoint, "put k v --keyspace good; put k v")?;
            let mut get = Command::new(quorate()?.path);
            get.args([
                "get",
                "k",
                "--keyspace=bad",
                "--command-timeout=1s",
                "--endpoints",
                &endpoint,
            ]);
            refused(output(&mut get), "Error")?;
            refused(run(&endpoint, "cluster recover"), "they still have their data")?;
            let text = run(&endpoint, remedy)?;
            ensure!(text == "k\nv" || text.starts_with("Deleted"), "{text}");
            status(&endpoint, "quarantined", false)?;
        }

        run(&endpoint, &format!("backup restore bad --at {moment} --reuse-name"))?;
        ensure!(run(&endpoint, "get a z --keyspace bad")? == "k\nv");

        let file = cluster.file("default.db").display().to_string();
        run(&endpoint, &format!("put k saved; snapshot save {file}; put k later"))?;
        crash_twice(&mut cluster.servers[0], &endpoint, "default", 0)?;
        status(&endpoint, "no quorum in keyspace default", true)?;
        refused(run(&endpoint, &format!("backup restore default --from {file}")), "exists")?;
        ensure!(
            run(&endpoint, &format!("backup restore default --from {file} --reuse-name; get k"))?
                == "k\nsaved"
        );
        status(&endpoint, "quarantined", false)
    })());
}

/// The kernel refuses all further memory just before a deletion, so an allocation fails in the work for its range.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn failed_allocations_quarantine_their_keyspace() {
    check(block_on(async {
        let mut cluster =
            Cluster::start(&quorate()?.under(&["env", "MIMALLOC_ARENA_RESERVE=0"]), 1)?;
        let endpoint = cluster.endpoints();
        run(&endpoint, "keyspace create bad good")?;
        let client =
            Client::new(Config { keyspace: Some("bad".into()), ..Config::new([&endpoint])? });
        for number in 0..100 {
            client.put(Put::new(format!("{number}{}", "k".repeat(1_000_000)), "")).await?;
        }
        // Otherwise the LSM compactions of the files would be the first to fail.
        run(&endpoint, "defrag")?;
        let node = &mut cluster.servers[0];
        // Another thread may be the first to fail.
        for _ in 0..10 {
            node.terminate().or_else(|_| node.kill())?;
            node.restart()?;
            eventually(&endpoint, "put k v --keyspace good")?;
            if !node.log_with("a replica is quarantined").is_empty() {
                return status(&endpoint, "keyspace bad has crashed its nodes", true);
            }
            let pid = node.pid().context("it runs")?;
            let own = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
            let used =
                own.lines().find_map(|line| line.strip_prefix("VmData:")).context("no size")?;
            let bytes = (used.trim_end_matches("kB").trim().parse::<u64>()? << 10) + (8 << 20);
            output(Command::new("prlimit").args([
                format!("--pid={pid}"),
                format!("--data={bytes}"),
                "--core=0".into(),
            ]))?;
            let deleted = client.delete(Delete::from_key("\0").prev_kv()).await;
            ensure!(deleted.is_err(), "the node had enough memory");
            node.wait_exit(TIMEOUT)?;
        }
        anyhow::bail!("the keyspace is not quarantined: {}", node.log_end())
    }));
}
