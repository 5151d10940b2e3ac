//! The commands that problems and runbooks advise, for the situations that no other test causes.
//!
//! `docs/internals/advice.md` lists the test of each command.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::advice::Advice;
use e2e::cluster::Cluster;
use e2e::consul::Site;
use e2e::disk::SlowSyncs;
use e2e::follow::{Migration, Side, eventually};
use e2e::shell::{Running, add_node, command, converged, etcdctl, json, output, refused, run};
use e2e::tools::{Version, quorate};
use e2e::traffic::Traffic;

use crate::tenants::paused_jobs::crash;
use crate::tenants::quarantined_replicas::crash_twice;

#[test]
#[ignore = "ci: needs the server's binary"]
fn each_remedy_for_a_constrained_keyspace_ends_its_backup_problem() -> Result<()> {
    let cluster = Cluster::start(&quorate()?.with(&["--locality=region=eu"]), 1)?;
    let endpoint = cluster.endpoints();
    let store = |name: &str| {
        std::fs::create_dir(cluster.file(name))?;
        anyhow::Ok(format!("file://{}", cluster.file(name).display()))
    };
    let without_backup = |name: &str| {
        run(&endpoint, &format!("keyspace create {name} --constraint region=eu"))?;
        Advice::wait(&endpoint, "backup", &format!("no backup of keyspace {name}"))
    };
    let is_backed_up = |name: &str| {
        eventually("a backup", || run(&endpoint, &format!("backup restore {name} --as {name}2")))?;
        run(&endpoint, &format!("keyspace delete {name}2 --yes"))
    };
    run(&endpoint, &format!("backup enable {}", store("all")?))?;
    without_backup("a")?.follow("backup enable", &[&format!("URL={}", store("eu")?)])?;
    is_backed_up("a")?;
    without_backup("b")?.follow("backup disable", &[])?;
    let advice = without_backup("c")?;
    run(&endpoint, "backup enable --allow-constrained")?;
    advice.wait_for_end()?;
    is_backed_up("c").map(drop)
}

#[test]
#[ignore = "night: waits until a backup is late"]
fn a_backup_outlasts_its_store_and_continues_in_another() -> Result<()> {
    let cluster = Cluster::start(&quorate()?, 1)?;
    let endpoint = cluster.endpoints();
    let [store, away, other] = ["store", "away", "other"].map(|name| cluster.file(name));
    std::fs::create_dir(&store)?;
    std::fs::create_dir(&other)?;
    let restores = |name: &str, options: &str, value: &str| {
        eventually("the backup", || {
            run(&endpoint, format!("backup restore default --as {name} {options}").trim_end())
        })?;
        ensure!(run(&endpoint, &format!("get k --keyspace {name} --print-value-only"))? == value);
        Ok(())
    };
    // A file in the place of the directory fails each upload.
    let break_store = |value: &str| {
        std::fs::rename(&store, &away)?;
        std::fs::write(&store, "")?;
        run(&endpoint, &format!("put k {value}"))?;
        Advice::wait(&endpoint, "backup", "is behind")
    };
    let url = format!("file://{}", store.display());
    run(&endpoint, &format!("put k 2; backup enable {url} --interval 100ms --max-backlog 1MiB"))?;
    restores("first", "--rev 2", "2")?;

    let advice = break_store("3")?;
    ensure!(run(&endpoint, "backup status")?.contains("ot a directory"), "the last error");
    run(&endpoint, "backup enable --max-backlog 1GiB --no-wait")?;
    run(&endpoint, "bench put --total 40 --value-size 100kB --warm-up 0s --clients 1 --no-fill")?;
    let revision = &json(run(&endpoint, "put k last -w json"))?["header"]["revision"];
    run(&endpoint, &format!("compaction {revision}"))?;
    std::fs::remove_file(&store)?;
    std::fs::rename(&away, &store)?;
    advice.wait_for_end()?;
    restores("during", "--rev 3", "3")?;

    let advice = break_store("moved")?;
    run(&endpoint, &format!("backup enable file://{}", other.display()))?;
    advice.wait_for_end()?;
    restores("moved", "", "moved")
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_remedies_for_service_discovery_work() -> Result<()> {
    let limits = "--limit=consul.state_bytes_max=10000,consul.deletions_bytes_max=1000";
    let site = Site::start(1, &["--consul-keyspace=shop", limits])?;
    let endpoint = site.cluster.endpoints();
    let advice = Advice::wait(&endpoint, "discovery", "cannot serve its --consul-keyspace")?;
    site.run("keyspace create shop")?;
    advice.wait_for_end()?;

    eventually("the services", || site.client(0).read("catalog/services"))?;
    site.run("put /consul/nodes/a broken --keyspace shop")?;
    let advice = Advice::wait(&endpoint, "discovery", "invalid records")?;
    site.run("--keyspace shop del /consul/nodes/a")?;
    advice.wait_for_end()?;
    for number in 0..10 {
        site.run(&format!("put /consul/nodes/{number}{} v --keyspace shop", "n".repeat(5_000)))?;
    }
    let advice = Advice::wait(&endpoint, "discovery", "state_bytes_max")?;
    advice.follow("del --prefix", &["/consul/nodes/", "--keyspace=shop"])?;
    eventually("the services", || site.client(0).read("catalog/services")).map(drop)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn new_certificates_end_the_warnings_of_their_expiry() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name).display().to_string();
    let cert = |line: &str| run("unused:1", &format!("cert {line}"));
    cert(&format!("ca --dir {} --valid-for 2d", path("old")))?;
    cert(&format!("node m1 127.0.0.1 --dir {} --valid-for 1d", path("old")))?;
    let flags = [
        format!("--peer-cert-file={}", path("old/m1.crt")),
        format!("--peer-key-file={}", path("old/m1.key")),
        format!("--peer-trusted-ca-file={}", path("old/ca.crt")),
    ];
    let mut cluster = Cluster::spawn_with(&quorate()?, 1, |node| {
        node.peer_tls = true;
        node.program.extra.extend(flags.clone());
    })?;
    cluster.wait_ready()?;
    let of_node = Advice::wait(&cluster.endpoints(), "certificate", "m1.crt")?;
    let of_authority = Advice::wait(&cluster.endpoints(), "certificate", "ca.crt")?;

    cert(&format!("ca --dir {}", path("new")))?;
    let authorities = [std::fs::read(path("old/ca.crt"))?, std::fs::read(path("new/ca.crt"))?];
    std::fs::write(path("old/ca.crt"), authorities.concat())?;
    of_node.run("cert node", &["m1", "127.0.0.1", "--dir", &path("new")])?;
    for name in ["m1.crt", "m1.key"] {
        std::fs::rename(path(&format!("new/{name}")), path(&format!("old/{name}")))?;
    }
    of_node.wait_for_end()?;
    std::fs::write(path("old/ca.crt"), &authorities[1])?;
    of_authority.wait_for_end()
}

/// An etcd and one node.
fn small_migration() -> Result<Migration> {
    Ok(Migration { source: Side::etcd(Version::V37, 1, None)?, target: Side::quorate(1, None)? })
}

#[test]
#[ignore = "night: needs etcd"]
fn a_paused_copy_is_given_up_and_default_begins_empty() -> Result<()> {
    small_migration()?.test(|both| {
        both.target.use_default();
        both.source.run(None, "put key value")?;
        both.follow("--adopt-administrators")?;
        let (endpoint, owner) = (both.target.urls(), format!("job {}", both.job()?["id"]));
        for _ in 0..2 {
            crash(&mut both.target.cluster.servers[0], &owner)?;
        }
        let paused = Advice::wait(&endpoint, "job_paused", "(follow)")?;
        both.unfollow("")?;
        paused.wait_for_end()?;

        let empty = Advice::wait(&endpoint, "lost_range", "keyspace default has no data")?;
        ensure!(empty.run("job list", &[])?.contains("follow"));
        empty.run("keyspace create", &["TEXT=secret"])?;
        let as_root = "put key value --user root:secret";
        eventually("a write", || run(&endpoint, as_root))?;
        eventually("the end of the problem", || run(&endpoint, "status --user root:secret"))
            .map(drop)
    })
}

#[test]
#[ignore = "night: needs etcd"]
fn the_remedies_for_a_frozen_source_and_for_a_thawed_one_work() -> Result<()> {
    small_migration()?.test(|both| {
        let (source, endpoint) = (both.source.urls(), both.target.urls());
        both.follow("")?;
        // A second keyspace takes over, and is then given up.
        run(
            &endpoint,
            &format!("keyspace follow other --source {source}; keyspace promote other"),
        )?;
        let frozen = Advice::wait(&endpoint, "source", "keyspace prod")?;
        let retiring = Advice::wait(&endpoint, "source", "keyspace other has taken over")?;
        ensure!(run(&endpoint, "job list")?.contains("m1"), "the node that copies");

        etcdctl(&source, "alarm disarm")?;
        frozen.wait_for_end()?;
        let revision = json(etcdctl(&source, "put late value -w json"))?["header"]["revision"]
            .as_i64()
            .context("no revision")?;
        both.wait_for_copy(revision)?;

        Advice::wait(&endpoint, "source", "not frozen")?;
        let path = both.target.cluster.file("events");
        let mut watch = Command::new(e2e::tools::etcd_tool(Version::V37, "etcdctl")?);
        watch.args(["--endpoints", &source, "watch", "--prefix", "", "--rev"]);
        watch.arg(revision.to_string()).stdin(Stdio::null());
        let _watch = Running(watch.stdout(std::fs::File::create(&path)?).spawn()?);
        eventually("the newer write", || {
            ensure!(std::fs::read_to_string(&path)?.contains("late"));
            Ok(())
        })?;
        run(&endpoint, "keyspace unfollow other --yes")?;
        retiring.wait_for_end()?;
        run(&endpoint, "put key value --keyspace other").map(drop)
    })
}

/// Runs a `node replace`, and starts the new node with the token that it prints.
fn replace(cluster: &mut Cluster, line: &str, new: &str) -> Result<()> {
    let path = cluster.file("printed");
    let file = std::fs::File::create(&path)?;
    let mut replace = command(&cluster.servers[0].settings.endpoint(), line)?;
    replace.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
    let mut replace = Running(replace.spawn()?);
    let token = eventually("the token", || {
        let printed = std::fs::read_to_string(&path)?;
        let mut words = printed.split([' ', '\n', '=']).skip_while(|word| *word != "--join-token");
        Ok(format!("--join-token={}", words.nth(1).with_context(|| printed.clone())?))
    })?;
    cluster.join(cluster.joining_node(new, &[&token])?)?.wait_ready()?;
    let printed = || std::fs::read_to_string(&path).unwrap_or_default();
    let status = eventually("the end of the command", || replace.0.try_wait()?.context(printed()))?;
    ensure!(status.success(), "{}", printed());
    Ok(())
}

#[test]
#[ignore = "night: needs a C compiler"]
fn a_node_with_a_slow_disk_or_a_quarantined_replica_is_replaced() -> Result<()> {
    let mut cluster = Cluster::start(&quorate()?, 1)?;
    let first = cluster.endpoints();
    add_node(&mut cluster, "m2", &[])?;
    let token = format!("--join-token={}", run(&first, "node token")?);
    let mut third = cluster.joining_node("m3", &[&token])?;
    let slow = SlowSyncs::prepare(&mut third)?;
    cluster.join(third)?.wait_ready()?;
    run(&first, "keyspace create a; put k v --keyspace a")?;
    converged(&first, |_| true)?;

    let traffic = Traffic::start(std::slice::from_ref(&first), &["default"])?;
    slow.set(true)?;
    let advice = Advice::wait(&first, "slow_disk", "node m3")?;
    replace(&mut cluster, advice.command("node replace")?, "m4")?;
    advice.wait_for_end()?;
    drop(traffic);

    converged(&first, |_| true)?;
    crash_twice(&mut cluster.servers[1], &first, "a", 0)?;
    let advice = Advice::wait(&first, "quarantined_replicas", "quarantined on m2")?;
    replace(&mut cluster, "node replace m2", "m5")?;
    advice.wait_for_end()?;
    converged(&first, |_| true)?;
    ensure!(run(&first, "get k --keyspace a")? == "k\nv");
    Ok(())
}

/// Starts a node whose core thread gets a tenth of a processor, so that it cannot keep up on any machine. The other process takes the rest.
fn with_slow_core_thread() -> Result<(Cluster, Running)> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let (_, allowed) = status.split_once("Cpus_allowed_list:").context("no processors")?;
    let processor = allowed.trim().split(['-', ',', '\n']).next().unwrap_or_default();
    let cluster = Cluster::start(&quorate()?.under(&["taskset", "-c", processor]), 1)?;
    let pid = cluster.servers[0].pid().context("the node does not run")?;
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = thread?;
        let name = std::fs::read_to_string(thread.path().join("comm")).unwrap_or_default();
        if name.starts_with("core-") {
            output(Command::new("renice").args(["-n", "10", "-p"]).arg(thread.file_name()))?;
        }
    }
    let spin = ["-c", processor, "sh", "-c", "while :; do :; done"];
    Ok((cluster, Running(Command::new("taskset").args(spin).spawn()?)))
}

#[test]
#[ignore = "night, alone: saturates a core"]
fn a_rate_limit_ends_the_saturation_by_one_key() -> Result<()> {
    let (cluster, _competitor) = with_slow_core_thread()?;
    let endpoint = cluster.endpoints();
    run(&endpoint, "keyspace create hot")?;
    let load = "bench put --keyspace hot --key-space 1 --clients 500 --duration 10m --quiet";
    let mut load = Running(command(&endpoint, load)?.stdout(Stdio::null()).spawn()?);
    let advice = Advice::wait(&endpoint, "saturated", "most writes go to one key")?;
    ensure!(advice.run("top", &["--once"])?.contains("bench/"), "the key");
    // The other advice for a saturated node does no harm, although it cannot help here.
    run(&endpoint, "range split a --keyspace hot --yes --command-timeout 5m")?;
    ensure!(run(&endpoint, "events")?.contains("keyspace hot"));
    let any = Advice::wait(&endpoint, "saturated", "")?;
    advice.run("--rate-limit", &["N=20"])?;
    any.wait_for_end()?;
    ensure!(load.0.try_wait()?.is_none(), "the load has ended");
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_missing_replica_arrives_when_placement_runs_again() -> Result<()> {
    let mut cluster = Cluster::start(&quorate()?, 1)?;
    let first = cluster.endpoints();
    add_node(&mut cluster, "m2", &[])?;
    run(&first, "keyspace create a --replicas 1")?;
    converged(&first, |_| true)?;
    run(&first, "cluster update --placement paused; keyspace update a --replicas 2")?;
    let advice = Advice::wait(&first, "too_few_replicas", "")?;
    ensure!(advice.run("range list", &[])?.contains("has 1 of 2 replicas"), "no reason is shown");
    run(&first, "cluster update --placement running")?;
    advice.wait_for_end()
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_keyspace_without_any_replica_returns_under_its_name() -> Result<()> {
    let mut cluster = Cluster::start(&quorate()?, 3)?;
    let endpoints = cluster.endpoints();
    add_node(&mut cluster, "far", &["--locality=region=far"])?;
    converged(&endpoints, |_| true)?;
    let store = cluster.file("store");
    run(&endpoints, "keyspace create a --replicas 1 --constraint region=far")?;
    run(
        &endpoints,
        &format!("put k v --keyspace a; backup save {} --keyspace a", store.display()),
    )?;
    cluster.servers[3].kill()?;
    Advice::wait(&endpoints, "no_quorum", "keyspace a")?;
    refused(run(&endpoints, "cluster recover --lost far --yes"), "without any replica: 1")?;

    let advice = Advice::wait(&endpoints, "lost_range", "no replica is left of keyspace a")?;
    advice.follow("keyspace delete", &["NAME=a", "--yes"])?;
    let from = format!("--from={}", store.display());
    advice.run("backup restore", &["NAME=a", &from, "--drop-constraints"])?;
    ensure!(run(&endpoints, "get k --keyspace a --print-value-only")? == "v");
    Ok(())
}

#[test]
#[ignore = "night: starts a thousand ranges"]
fn a_keyspace_with_the_most_ranges_gets_larger_and_fewer_ones() -> Result<()> {
    let cluster = Cluster::start(&quorate()?, 1)?;
    let endpoint = cluster.endpoints();
    let boundaries: Vec<String> = (1..1024).map(|number| format!("{number:04}")).collect();
    let options = format!("--split always --range-bytes 64KiB --split-at {}", boundaries.join(","));
    run(&endpoint, &format!("keyspace create a {options} --command-timeout 10m"))?;
    for number in 0..8 {
        let put = format!("put k{number} {} --keyspace a", "v".repeat(50_000));
        eventually("a write", || run(&endpoint, &put))?;
    }
    let advice = Advice::wait(&endpoint, "large_range", "has 1024 data ranges")?;
    advice.follow("--range-bytes", &["SIZE=1MiB"])?;
    advice.run("range merge", &["0001", "--keyspace=a"])?;
    ensure!(json(run(&endpoint, "keyspace show a -w json"))?["data_ranges"] == 1023);
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_standby_gets_the_settings_that_it_lacks() -> Result<()> {
    let source = Cluster::start(&quorate()?, 1)?;
    let target = Cluster::start(&quorate()?, 1)?;
    let endpoint = target.endpoints();
    run(&source.endpoints(), "keyspace update default --check-networks 10.0.0.0/8")?;
    let url = source.servers[0].settings.client_url();
    run(&endpoint, &format!("keyspace follow a --source {url}"))?;
    let advice = Advice::wait(&endpoint, "source", "lacks settings of its source")?;
    advice.follow("keyspace update", &["--check-networks", "10.1.0.0/16"])
}

#[test]
#[ignore = "night: needs a C compiler"]
fn a_snapshot_ends_the_times_in_the_future() -> Result<()> {
    let mut clock = None;
    let mut cluster =
        Cluster::spawn_with(&quorate()?, 1, |node| clock = Some(SlowSyncs::prepare(node)))?;
    cluster.wait_ready()?;
    let (clock, endpoint) = (clock.context("no node")??, cluster.endpoints());
    run(&endpoint, "keyspace create a")?;
    clock.set_clock_ahead(Duration::from_secs(86_400))?;
    let is_current = |name: &str, value: &str| {
        run(&endpoint, &format!("put k {value} --keyspace {name}"))?;
        let read = run(&endpoint, &format!("get k --at 0s --keyspace {name}"));
        anyhow::Ok(read.is_ok_and(|printed| printed.ends_with(value)))
    };
    // The command line has the right time, so it lacks the writes with that of the node.
    let mut number = 0;
    eventually("a time in the future", || {
        number += 1;
        ensure!(!is_current("a", &format!("v{number}"))?);
        Ok(())
    })?;
    clock.set_clock_ahead(Duration::ZERO)?;
    eventually("the right clock", || {
        number += 1;
        run(&endpoint, &format!("keyspace create probe-{number}"))?;
        ensure!(is_current(&format!("probe-{number}"), "new")?);
        Ok(())
    })?;
    ensure!(!is_current("a", "later")?, "commit times have gone back");
    let file = cluster.file("a.db").display().to_string();
    run(&endpoint, &format!("snapshot save {file} --keyspace a; backup restore b --from {file}"))?;
    eventually("the right time", || {
        ensure!(is_current("b", "restored")?);
        Ok(())
    })
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_decommission_finishes_the_replacement_of_a_dead_node() -> Result<()> {
    let mut cluster = Cluster::start(&quorate()?, 1)?;
    let first = cluster.endpoints();
    for name in ["m2", "m3"] {
        add_node(&mut cluster, name, &[])?;
    }
    run(&first, "keyspace create a")?;
    converged(&first, |_| true)?;
    cluster.servers[2].kill()?;
    let advice = Advice::wait(&first, "node_down", "m3")?;
    add_node(&mut cluster, "m4", &[])?;
    run(&first, "node decommission m3")?;
    advice.wait_for_end()
}
