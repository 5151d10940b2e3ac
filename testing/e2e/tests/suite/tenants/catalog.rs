//! The catalog is independent of the keyspace `default`, and runs long operations as jobs.

use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::server::wait_for;
use e2e::shell::{TIMEOUT, add_node, check, command, converged, json, refused, run};
use e2e::tools::quorate;
use serde_json::Value;

fn eventually(endpoints: &str, line: &str) -> Result<String> {
    wait_for(line, TIMEOUT, || run(endpoints, line).ok()).or_else(|_| run(endpoints, line))
}

/// The names of the nodes on which a keyspace has voters.
fn voters(endpoints: &str, keyspace: &str) -> Option<Vec<String>> {
    let list = run(endpoints, "range list").ok()?;
    let mut rows = list.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
    rows.find(|row| row[1] == keyspace).map(|row| row[3].split(',').map(str::to_owned).collect())
}

/// Three initial members in eu. One node has joined in us, and one in ap.
fn three_regions() -> Result<Cluster> {
    let mut cluster = Cluster::spawn_with(&quorate()?, 3, |settings| {
        settings.program.extra.push("--locality=region=eu".to_owned());
    })?;
    cluster.wait_ready()?;
    add_node(&mut cluster, "us", &["--locality=region=us"])?;
    add_node(&mut cluster, "ap", &["--locality=region=ap"])?;
    Ok(cluster)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_catalog_survives_the_region_that_a_keyspace_survives() {
    check((|| {
        let mut cluster = three_regions()?;
        let all = cluster.endpoints();
        // No node has a zone. That must not cost the catalog the region.
        run(&all, "keyspace create hopeful --survive zone")?;
        run(&all, "keyspace create safe --survive region; --keyspace safe put a 1")?;
        let in_eu = |names: &Vec<String>| names.iter().filter(|name| name.starts_with('m')).count();
        let survives = || voters(&all, "system").filter(|names| 2 * in_eu(names) < names.len());
        wait_for("a minority of the catalog in eu", TIMEOUT, survives)?;
        let is_spread = || voters(&all, "safe").filter(|names| in_eu(names) == 1);
        wait_for("one replica in eu", TIMEOUT, is_spread)?;
        cluster.servers[..3].iter_mut().try_for_each(|server| server.kill())?;
        let us = cluster.servers[3].settings.endpoint();
        eventually(&us, "--keyspace safe put b 2")?;
        ensure!(run(&us, "--keyspace safe get a --print-value-only")? == "1");
        eventually(&us, "node token")?;
        run(&us, "keyspace create later --constraint region!=eu")?;
        eventually(&us, "--keyspace later put a 1")?;
        ensure!(run(&us, "keyspace list")?.contains("later"));
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn default_is_an_ordinary_keyspace_after_nodes_have_joined() {
    check((|| {
        let mut cluster = three_regions()?;
        let all = cluster.endpoints();
        run(&all, "put a 1; keyspace update default --constraint region=eu --rate-limit 500")?;
        let is_in_eu = || voters(&all, "default").filter(|names| *names == ["m1", "m2", "m3"]);
        wait_for("three replicas in eu", TIMEOUT, is_in_eu)
            .with_context(|| format!("{:?}", run(&all, "range list")))?;
        converged(&all, |_| true)?;
        let us = cluster.servers[3].settings.endpoint();
        ensure!(run(&us, "put b 2; get a --print-value-only")? == "1");
        ensure!(run(&us, "member list")?.lines().count() == 5);
        ensure!(run(&us, "keyspace show default")?.contains("500"));
        cluster.check_alive()
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn an_administrator_recovers_the_catalog_and_restores_default_after_its_loss() {
    check((|| {
        let mut cluster = three_regions()?;
        let (all, backup) = (cluster.endpoints(), cluster.file("backup"));
        run(&all, "put a 1; keyspace update default --constraint region=eu")?;
        let is_in_eu = || voters(&all, "default").filter(|names| *names == ["m1", "m2", "m3"]);
        wait_for("three replicas in eu", TIMEOUT, is_in_eu)?;
        converged(&all, |_| true)?;
        run(&all, "user add root:admin; user grant-role root root; user add ann:pw; auth enable")?;
        let us = cluster.servers[3].settings.endpoint();
        let root = |line: &str| format!("--user root:admin {line}");
        refused(run(&us, "--user ann:pw node list"), "permission denied")?;
        // The leader of the catalog has checked permissions before authentication was enabled.
        let add = "--user ann:pw member add m9 --learner --peer-urls http://127.0.0.1:1";
        refused(run(&us, add), "permission denied")?;
        refused(run(&us, "--keyspace system get counts"), "user name is empty")?;
        refused(run(&us, &root("--keyspace system put a b")), "only read and watch")?;
        refused(run(&us, &root("keyspace copy system twin")), "only read and watch")?;
        run(&us, &root("user grant-role ann root"))?;
        run(&us, "--user ann:pw node list")?;
        run(&us, &root("user revoke-role ann root"))?;
        refused(run(&us, "--user ann:pw node token"), "permission denied")?;
        run(&us, &root(&format!("backup save {}", backup.display())))?;
        cluster.servers[..3].iter_mut().try_for_each(|server| server.kill())?;

        let recover = || {
            refused(
                run(&us, &root("cluster recover --yes --lost m1,m2,m3")),
                "without any replica: 1",
            )
        };
        wait_for("the recovery", TIMEOUT, || recover().ok()).or_else(|_| recover())?;
        refused(run(&us, "--user root:wrong job list"), "authentication failed")?;
        ensure!(run(&us, &root("job list --all"))?.contains("recovery"));
        refused(run(&us, &root("keyspace create default")), "password")?;
        let restore = root(&format!("backup restore --all --from {}", backup.display()));
        refused(run(&us, &restore), "no running node passes the constraints region=eu")?;
        run(&us, &format!("{restore} --drop-constraints"))?;
        ensure!(eventually(&us, &root("get a --print-value-only"))? == "1");
        run(&us, &root("node token")).map(drop)
    })());
}

/// The first login happens after the loss of the quorum, on a node that has had no time for a memtable flush.
#[test]
#[ignore = "ci: needs the server's binary"]
fn a_node_that_restarts_without_a_quorum_remembers_its_administrators() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 3)?;
        let third = cluster.servers[2].settings.endpoint();
        run(&third, "put a 1; user add root:admin; user grant-role root root; auth enable")?;
        let is_refused = || refused(run(&third, "node list"), "user name is empty").ok();
        wait_for("authentication", TIMEOUT, is_refused)?;
        cluster.servers[..2].iter_mut().try_for_each(|server| server.kill())?;
        // By the time that the node misses its peers, its log is durable.
        let alone = || cluster.servers[2].log_with("no quorum").pop();
        wait_for("the loss of the quorum", TIMEOUT, alone)?;
        cluster.servers[2].kill()?;
        cluster.servers[2].restart()?;
        eventually(&third, "--user root:admin node list")?;
        refused(run(&third, "get a --consistency s"), "user name is empty")?;
        refused(run(&third, "cluster recover --yes --lost m1,m2"), "user name is empty")?;
        eventually(&third, "--user root:admin cluster recover --yes --lost m1,m2")?;
        ensure!(eventually(&third, "--user root:admin get a --print-value-only")? == "1");
        Ok(())
    })());
}

/// Begins a copy that takes some seconds, and returns its command and its job.
fn slow_copy() -> Result<(Cluster, Child, Value)> {
    let flags = ["--move-bytes-per-second=1048576", "--dead-after=3s"];
    let cluster = Cluster::start(&quorate()?.with(&flags), 3)?;
    let (all, value) = (cluster.endpoints(), "v".repeat(100_000));
    run(&all, "keyspace create source")?;
    for key in 0..60 {
        run(&all, &format!("--keyspace source put k{key} {value}"))?;
    }
    let mut copy = command(&all, "keyspace copy source target")?;
    let copy = copy.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let job = || Some(json(run(&all, "job list -w json")).ok()?["jobs"][0].clone());
    let has_node = |job: &Value| job["node"].is_string();
    let job = wait_for("a running job", TIMEOUT, || job().filter(has_node))?;
    Ok((cluster, copy, job))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_copy_survives_the_node_that_runs_it() {
    check((|| {
        let (mut cluster, mut copy, job) = slow_copy()?;
        let all = cluster.endpoints();
        let nodes = json(run(&all, "node list -w json"))?;
        let mut nodes = nodes["nodes"].as_array().into_iter().flatten();
        let node = nodes.find(|node| node["id"] == job["node"]).context("the node of the job")?;
        let server = cluster.servers.iter_mut().find(|one| node["name"] == *one.settings.name);
        server.context("its process")?.kill()?;
        copy.kill()?;
        copy.wait()?;
        let keys = eventually(&all, "--keyspace target get k --prefix --keys-only")
            .with_context(|| format!("{:?}", run(&all, "job list --all")))?;
        ensure!(keys.split_whitespace().count() == 60, "{keys}");
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_cancelled_copy_leaves_no_keyspace() {
    check((|| {
        let (cluster, mut copy, job) = slow_copy()?;
        let all = cluster.endpoints();
        run(&all, &format!("job cancel {}", job["id"]))?;
        ensure!(!copy.wait()?.success());
        ensure!(run(&all, "job list --all")?.contains("cancelled"));
        refused(run(&all, "keyspace show target"), "keyspace")
    })());
}
