//! Operators see what clients get, one tenant cannot fill the disks of all, and no client misses that a keyspace has gone back in time.

use std::fs::File;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::advice::Advice;
use e2e::cluster::Cluster;
use e2e::disk::{SlowSyncs, SmallDisk};
use e2e::random::Rng;
use e2e::rpc::{Client, block_on};
use e2e::server::{http_get_at, wait_for};
use e2e::shell::{Running, TIMEOUT, add_node, check, command, json, refused, run};
use e2e::tools::quorate;
use proto::etcdserverpb as pb;
use proto::method::kv;
use serde_json::Value;

const BUMP: i64 = 1_000_000_000;

fn show(endpoint: &str, keyspace: &str) -> Result<Value> {
    json(run(endpoint, &format!("keyspace show {keyspace} -w json")))
}

/// Waits until the output of a command has a text, whatever its exit code. Returns whether it has succeeded.
fn shows(endpoint: &str, line: &str, text: &str) -> Result<bool> {
    let printed = || run(endpoint, line).map_or_else(|e| (false, e.to_string()), |out| (true, out));
    let found = wait_for(text, TIMEOUT, || Some(printed()).filter(|(_, out)| out.contains(text)));
    Ok(found.with_context(|| printed().1)?.0)
}

/// Waits until a page has a text.
fn page_has(port: u16, path: &str, text: &str) -> Result<()> {
    page_at_has(&format!("127.0.0.1:{port}"), path, text)
}

fn page_at_has(endpoint: &str, path: &str, text: &str) -> Result<()> {
    let page = || http_get_at(endpoint, path, TIMEOUT).unwrap_or_default();
    wait_for(text, TIMEOUT, || page().contains(text).then_some(())).with_context(page)
}

/// Waits until the list, the exit code of `status`, the metrics and `/health` on `port` all show that a keyspace refuses puts.
fn is_reported(cluster: &Cluster, (keyspace, port): (&str, u16), state: &str) -> Result<()> {
    for server in &cluster.servers {
        let endpoint = server.settings.endpoint();
        let series =
            format!("quorate_keyspace_problem{{keyspace=\"{keyspace}\",kind=\"{state}\"}} 1");
        page_at_has(&endpoint, "/metrics", &series)?;
        ensure!(!shows(&endpoint, "status", "CRITICAL")?, "status exits with 0");
        shows(
            &endpoint,
            &format!("keyspace show {keyspace} -w json"),
            &format!("\"state\":\"{state}\""),
        )?;
        page_at_has(&endpoint, "/readyz", "200 OK")?;
    }
    let reason = if state == "no_commit_time" { "NO COMMIT TIME" } else { "ALARM NOSPACE" };
    page_has(port, "/health", reason)?;
    page_has(port, "/livez", "200 OK")
}

/// Puts 1 MiB that cannot be compressed.
fn flood(endpoint: &str, key: &str, rng: &mut Rng) -> Result<()> {
    let value = (0..1 << 17).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    let request = pb::PutRequest { key: key.to_owned().into(), value, ..Default::default() };
    block_on(async {
        Ok(Client::new(endpoint)?.with_keyspace("flood").call(kv::PUT, &request).await?)
    })
}

#[test]
#[ignore = "night: needs root"]
fn a_flood_is_refused_before_the_disks_are_full_and_full_disks_are_critical() {
    check((|| {
        let disks =
            [(); 3].map(|()| SmallDisk::mount(600)).into_iter().collect::<Result<Vec<_>>>()?;
        let mut unused = disks.iter();
        let mut cluster = Cluster::spawn_with(&quorate()?, 3, |node| {
            node.data_dir = unused.next().expect("one disk for each node").path().join("data");
        })?;
        cluster.wait_ready()?;
        let first = cluster.servers[0].settings.endpoint();
        let [flood_port, quiet_port] = [e2e::ports::free()?, e2e::ports::free()?];
        run(&first, &format!("keyspace create flood --quota none --port {flood_port}"))?;
        run(&first, &format!("keyspace create quiet --port {quiet_port}"))?;
        let quota = show(&first, "quiet")?["quota_bytes"].as_u64().context("no quota")?;
        ensure!((200 << 20..=300 << 20).contains(&quota), "half of a disk is not {quota}");

        let rng = &mut Rng::new(1, 0);
        let mut refusals = 0;
        for number in 0.. {
            let outcome = flood(&first, &format!("k{number}"), rng);
            refusals = if outcome.is_ok() { 0 } else { refusals + 1 };
            run(&first, "--keyspace quiet put k v")
                .with_context(|| format!("after {number} MiB"))?;
            if refusals == 200 {
                break;
            }
        }
        is_reported(&cluster, ("flood", flood_port), "no_space")?;
        let writers = Advice::wait(&first, "no_space", "flood")?.run("client top", &[])?;
        ensure!(writers.lines().nth(1).is_some_and(|line| line.contains("flood")), "{writers}");
        run(&first, "keyspace update flood --auto-compaction 1h --yes")?;
        page_has(quiet_port, "/health", "200 OK")?;
        run(&first, "put k v")?;

        // A node with a full disk shrinks its log. The other program takes that space, too.
        std::thread::scope(|scope| {
            let checks = scope.spawn(|| {
                is_reported(&cluster, ("quiet", quiet_port), "no_space")?;
                shows(&first, "--keyspace quiet put k v", "database space exceeded")
            });
            while !checks.is_finished() {
                disks.iter().try_for_each(|disk| disk.fill(50 << 20))?;
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            checks.join().expect("the checks return their errors")
        })?;
        ensure!(
            json(run(&first, "cluster show -w json"))?["default_quota_bytes"] == quota,
            "it does not follow the free space"
        );
        // The remedy of the problem works on full disks.
        shows(&first, "status", "`quorate keyspace compact NAME`")?;
        run(&first, "--keyspace flood del k --prefix; keyspace compact flood --yes")?;
        disks.iter().try_for_each(SmallDisk::free)?;
        run(&first, "keyspace delete flood --yes")?;
        // A warning remains, because only one of the nodes on this machine can have the port of a keyspace.
        wait_for("no critical problem", TIMEOUT, || run(&first, "status").ok())?;
        page_has(quiet_port, "/health", "200 OK")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn quotas_have_a_default_a_warning_and_a_state() {
    check((|| {
        let cluster = Cluster::start(&quorate()?, 1)?;
        let (first, port) = (cluster.endpoints(), e2e::ports::free()?);
        ensure!(run(&first, "cluster show")?.contains("half of the smallest disk"));
        run(
            &first,
            &format!("cluster update --default-quota 100kB; keyspace create a --port {port}"),
        )?;
        run(&first, "keyspace create b --quota none")?;
        let quota = |name| show(&first, name).map(|shown| shown["quota_bytes"].as_u64());
        ensure!([quota("a")?, quota("b")?, quota("default")?] == [100_000, 0, 0].map(Some));

        let fill = format!("--keyspace a put k {}", "v".repeat(82_000));
        run(&first, &fill)?;
        ensure!(shows(&first, "status", "more than 80 % of its quota")?, "this is a warning");
        Advice::wait(&first, "quota", "keyspace a")?.follow("keyspace update", &["SIZE=200kB"])?;
        run(&first, "keyspace update a --quota 100kB; keyspace copy a c")?;
        ensure!(quota("c")? >= Some(2 * 82_000), "a copy has room to grow");
        refused(run(&first, &fill), "database space exceeded")?;
        is_reported(&cluster, ("a", port), "over_quota")?;
        page_has(cluster.servers[0].settings.client_port, "/health", "200 OK")?;
        Advice::wait(&first, "over_quota", "keyspace a")?.follow("--quota", &["SIZE=none"])?;
        shows(&first, "status", "No problems")?;
        page_has(port, "/health", "200 OK")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_range_that_cannot_split_is_a_problem() {
    check((|| {
        let cluster = Cluster::start(&quorate()?, 1)?;
        let first = cluster.endpoints();
        run(&first, "keyspace create a --split always --range-bytes 64KiB")?;
        for _ in 0..8 {
            run(&first, &format!("--keyspace a put k {}", "v".repeat(50_000)))?;
        }
        shows(&first, "status", "because one key and its history fill it")?;
        shows(&first, "events", "because one key and its history fill it")?;
        ensure!(run(&first, "top --once --largest-keys")?.contains(" k"));
        let advice = Advice::wait(&first, "large_range", "keyspace a")?;
        advice.run("--auto-compaction", &["--yes"])?;
        advice.follow("keyspace compact", &["--yes"])?;
        shows(&first, "status", "No problems").map(drop)
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_joining_node_is_no_relay_to_a_dead_one() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 3)?;
        let first = cluster.servers[0].settings.endpoint();
        cluster.servers[2].kill()?;
        shows(&first, "status", "node m3 is down")?;
        // By now the others also report that they do not hear m3.
        refused(run(&first, "node drain m2"), "First bring back the other nodes (m3 is down)")?;
        // Until the new node has the catalog, it reports that it hears everyone.
        add_node(&mut cluster, "m4", &[])?;
        shows(&first, "status", "nodes up: 3 of 4")?;
        let events = run(&first, "events")?;
        ensure!(!events.contains("is broken"), "{events}");
        Ok(())
    })());
}

/// A watch of all keys of a keyspace, which has received an event.
struct Watch(Running, std::path::PathBuf);

impl Watch {
    fn start(cluster: &Cluster, keyspace: &str) -> Result<Self> {
        let (first, path) = (cluster.servers[0].settings.endpoint(), cluster.file(keyspace));
        let output = File::create(&path)?;
        let mut watch = command(&first, &format!("--keyspace {keyspace} watch --prefix k"))?;
        let child =
            watch.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn()?;
        let watch = Self(Running(child), path);
        wait_for("an event", TIMEOUT, || {
            run(&first, &format!("--keyspace {keyspace} put k seen")).ok()?;
            watch.output().contains("seen").then_some(())
        })?;
        Ok(watch)
    }

    fn output(&self) -> String {
        std::fs::read_to_string(&self.1).unwrap_or_default()
    }

    fn ends_as_compacted(mut self) -> Result<()> {
        wait_for("the end of the watch", TIMEOUT, || self.0.0.try_wait().ok()?)?;
        ensure!(self.output().contains("compacted"), "{}", self.output());
        Ok(())
    }
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_restored_keyspace_never_uses_a_revision_again() {
    check((|| {
        let cluster = Cluster::start(&quorate()?, 1)?;
        let (first, backup) = (cluster.endpoints(), cluster.file("backup").display().to_string());
        run(&first, "keyspace create whole; keyspace create split --split-at l")?;
        run(&first, "--keyspace whole put k old; --keyspace split put k old")?;
        run(&first, &format!("backup save {backup}"))?;
        let revision =
            |name| anyhow::Ok(show(&first, name)?["revision"].as_i64().unwrap_or_default());
        let mut highest = BUMP;
        for _ in 0..2 {
            run(&first, "keyspace delete whole split --yes")?;
            run(&first, &format!("backup restore --all --from {backup} --reuse-name"))?;
            for name in ["whole", "split"] {
                ensure!(revision(name)? > highest, "{name} is not above {highest}");
                ensure!(run(&first, &format!("--keyspace {name} get k"))? == "k\nold");
                refused(run(&first, &format!("--keyspace {name} watch k --rev 3")), "compacted")?;
                run(&first, &format!("--keyspace {name} put k new"))?;
            }
            highest = revision("whole")?.max(revision("split")?);
        }
        run(&first, "keyspace delete whole --yes; keyspace copy split whole --reuse-name")?;
        ensure!(revision("whole")? > highest, "the copy is not above {highest}");
        run(&first, &format!("backup restore other --from {backup}/whole.db"))?;
        ensure!(show(&first, "other")?["revision"] == 2, "a new name has had no clients");
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_recovery_ends_the_running_watches() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 3)?;
        let first = cluster.servers[0].settings.endpoint();
        run(&first, "keyspace create whole; keyspace create split --split-at l")?;
        let names = ["default", "whole", "split"];
        let watches = names.map(|name| Watch::start(&cluster, name));
        cluster.servers[1].kill()?;
        cluster.servers[2].kill()?;
        shows(&first, "status", "no quorum in 3 keyspaces")?;
        let advice = Advice::wait(&first, "no_quorum", "3 keyspaces")?;
        let down = Advice::wait(&first, "node_down", "m2")?;
        ensure!(down.run("cluster recover", &[])?.contains("--lost m2,m3"));
        advice.follow("cluster recover", &["--lost=m2,m3", "--yes"])?;
        down.wait_for_end()?;
        shows(&first, "guard list -w json", "guards")?;
        for (name, watch) in names.into_iter().zip(watches) {
            watch?.ends_as_compacted().context(name)?;
            shows(&first, &format!("--keyspace {name} put k new"), "OK")?;
            ensure!(show(&first, name)?["revision"].as_i64() > Some(BUMP), "{name}");
        }
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_node_is_not_ready_while_its_disk_hangs() {
    check((|| {
        let mut syncs = Vec::new();
        let mut cluster =
            Cluster::spawn_with(&quorate()?, 3, |node| syncs.push(SlowSyncs::prepare(node)))?;
        cluster.wait_ready()?;
        let (hung, port) = (syncs.remove(0)?, cluster.servers[0].settings.client_port);
        hung.hang()?;
        page_has(port, "/readyz", "[-]disk failed")?;
        page_has(port, "/livez", "200 OK")?;
        page_has(cluster.servers[1].settings.client_port, "/readyz", "200 OK")?;
        hung.set(false)?;
        page_has(port, "/readyz", "200 OK")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary and a C compiler"]
fn every_node_shows_a_keyspace_without_a_commit_time_until_its_clock_returns() -> Result<()> {
    let port = e2e::ports::free()?;
    let mut clock = None;
    let mut use_own_host = e2e::cluster::own_hosts(1);
    let mut cluster = Cluster::spawn_with(&quorate()?.with(&["--clock-error=100ms"]), 3, |node| {
        node.program.extra.push(format!("--locality=host={}", node.name));
        use_own_host(node);
        if node.name == "m3" {
            clock = Some(SlowSyncs::prepare(node));
        }
    })?;
    cluster.wait_ready()?;
    let clock = clock.context("no node m3")??;
    let first = cluster.servers[0].settings.endpoint();
    let create = "keyspace create a --commit-wait --replicas=1 --constraint=host=m3 --split-at=m";
    wait_for("the bounds of all clocks", TIMEOUT, || run(&first, create).ok())?;
    run(&first, &format!("keyspace update a --port={port}"))?;

    clock.set_clock_ahead(Duration::from_secs(1))?;
    shows(&first, "--keyspace a put k v", "commit-wait")?;
    is_reported(&cluster, ("a", port), "no_commit_time")?;
    shows(&first, "keyspace list", "no commit time")?;
    page_has(port, "/health?serializable=true", "200 OK")?;

    // No client uses the keyspace while it recovers.
    clock.set_clock_ahead(Duration::ZERO)?;
    shows(&first, "keyspace show a -w json", "\"state\":\"ready\"")?;
    page_has(port, "/health", "200 OK")?;
    shows(&first, "--keyspace a put k v", "OK")?;

    // The remedy also works while the clock stays wrong.
    clock.set_clock_ahead(Duration::from_secs(1))?;
    shows(&first, "--keyspace a put k v", "commit-wait")?;
    shows(&first, "status --all", "OFFSET EXCEEDED")?;
    Advice::wait(&first, "no_commit_time", "keyspace a")?.follow("--commit-wait=false", &[])?;
    shows(&first, "--keyspace a put k v", "OK").map(drop)
}
