//! No empty directory, forgotten option or restored snapshot makes a second history that clients take for the first.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use e2e::advice::Advice;
use e2e::cluster::Cluster;
use e2e::follow::eventually;
use e2e::ports;
use e2e::server::{Server, Settings, http_get};
use e2e::shell::{Running, TIMEOUT, json, output, refused, run};
use e2e::tools::quorate;

const FORCE: &str = "--force-new-cluster";

fn wait_for_log(node: &Server, text: &str) -> Result<()> {
    eventually(text, || node.log_end().contains(text).then_some(()).context(node.log_end()))
}

fn wait_for_refusal(node: &mut Server, text: &str) -> Result<()> {
    ensure!(
        !node.wait_exit(TIMEOUT)?.success() && node.log_end().contains(text),
        "{}",
        node.log_end()
    );
    Ok(())
}

fn revision_of_put(endpoint: &str) -> Result<u64> {
    let put = eventually("a put", || json(run(endpoint, "put key value -w json")))?;
    put["header"]["revision"].as_u64().context("no revision")
}

/// Adds two nodes to a cluster of one, and waits until it survives the loss of any.
fn grow(cluster: &mut Cluster, names: [&str; 2]) -> Result<()> {
    let first = cluster.servers[0].settings.endpoint();
    let token = format!("--join-token={}", run(&first, "node token")?);
    for name in names {
        cluster.join(cluster.joining_node(name, &[&token])?)?.wait_ready()?;
    }
    eventually("three replicas", || run(&first, "node can-stop m1")).map(drop)
}

#[test]
#[ignore = "ci: starts a cluster"]
fn a_first_node_without_its_volume_waits_instead_of_founding_again() -> Result<()> {
    let mut cluster = Cluster::spawn_with(&quorate()?, 1, |node| {
        node.program.extra.push("--initial-cluster=".to_owned());
        node.program.extra.push(format!("--listen-peer-urls=http://0.0.0.0:{}", node.peer_port));
    })?;
    let first = cluster.endpoints();
    let directory = cluster.servers[0].settings.data_dir.clone();
    let init = format!("init --data-dir={}", directory.display());
    wait_for_log(&cluster.servers[0], "quorate init --data-dir")?;
    refused(run(&first, &format!("{init} --join=127.0.0.1:1")), "only for the first node")?;
    run(&first, &init)?;
    cluster.wait_ready()?;
    refused(run(&first, &init), "already belongs to a cluster")?;
    grow(&mut cluster, ["m2", "m3"])?;
    run(&first, "put key old")?;

    cluster.servers.iter_mut().try_for_each(Server::kill)?;
    let volume = cluster.file("volume");
    std::fs::rename(&directory, &volume)?;
    cluster.servers[0].restart()?;
    wait_for_log(&cluster.servers[0], "the data directory is empty")?;
    ensure!(run(&first, "put key lost --command-timeout=1s").is_err());

    // The node has left nothing behind, and continues when its volume appears.
    std::fs::rename(&volume, &directory)?;
    cluster.servers[1..].iter_mut().try_for_each(Server::restart)?;
    ensure!(eventually("the old data", || run(&first, "get key"))? == "key\nold");
    Ok(())
}

#[test]
#[ignore = "ci: starts a cluster"]
fn a_node_set_founds_one_cluster_for_each_init() -> Result<()> {
    let directory = tempfile::tempdir()?;
    std::fs::write(directory.path().join("secret"), "the secret of this cluster")?;
    let command = |line: String| {
        let mut command = Command::new(quorate()?.path);
        command.current_dir(&directory).args(line.split(' '));
        command.args([
            "--peers=unix://n{}:1",
            "--expected-nodes=2",
            "--cluster-secret-file=secret",
        ]);
        anyhow::Ok(command)
    };
    let clients = [ports::free()?, ports::free()?];
    let probes = [ports::free()?, ports::free()?];
    let start = |number: usize| {
        let line = format!(
            "start --name=n{number} --data-dir=n{number} --listen-peer-urls=unix://n{number}:1,http://0.0.0.0:0 \
             --listen-client-urls=http://127.0.0.1:{} --listen-metrics-urls=http://127.0.0.1:{}",
            clients[number], probes[number]
        );
        anyhow::Ok(Running(command(line)?.spawn()?))
    };
    let endpoint = format!("127.0.0.1:{}", clients[1]);
    // The lines after the first one are the reasons for which the command has waited.
    let init = || {
        let printed = output(&mut command("init --name=n0".to_owned())?)?;
        printed.lines().next().map(str::to_owned).context("no output")
    };
    let mut clusters = Vec::new();
    for _ in 0..2 {
        let nodes = [start(0)?, start(1)?];
        eventually("node 0 waits", || {
            refused(http_get(probes[0], "/readyz", TIMEOUT), "quorate init")
        })?;
        let founded = init()?;
        ensure!(eventually("a read", || run(&endpoint, "get key"))?.is_empty());
        revision_of_put(&endpoint)?;
        ensure!(init()? == founded);
        clusters.push(founded);
        drop(nodes);
        for volume in ["n0", "n1"] {
            std::fs::remove_dir_all(directory.path().join(volume))?;
        }
    }
    ensure!(clusters[0] != clusters[1]);
    Ok(())
}

#[test]
#[ignore = "ci: starts a cluster"]
fn force_is_refused_beside_a_leader_and_acts_only_once() -> Result<()> {
    let mut cluster = Cluster::start(&quorate()?, 3)?;
    let first = cluster.servers[0].settings.endpoint();
    let before = revision_of_put(&first)?;
    let node = &mut cluster.servers[0];
    node.kill()?;
    node.settings.program.extra.push(FORCE.to_owned());
    node.restart()?;
    wait_for_refusal(node, "has a leader")?;

    cluster.servers.truncate(1);
    cluster.servers[0].restart()?;
    ensure!(revision_of_put(&first)? > before + 1_000_000_000);
    refused(run(&first, &format!("get key --rev={before}")), "compacted")?;

    // The operator forgets the option, and all machines lose their power.
    grow(&mut cluster, ["m4", "m5"])?;
    let grown = revision_of_put(&first)?;
    cluster.servers.iter_mut().try_for_each(Server::kill)?;
    cluster.servers[0].restart()?;
    let advice = Advice::wait(&first, "forgotten_option", "node m1 still has --force-new-cluster")?;
    cluster.servers[1..].iter_mut().try_for_each(Server::restart)?;
    ensure!(revision_of_put(&first)? < grown + 1000);
    ensure!(run(&first, "member list")?.lines().count() == 3);

    let node = &mut cluster.servers[0];
    node.terminate()?;
    node.settings.program.extra.pop();
    node.restart()?;
    node.wait_ready()?;
    advice.wait_for_end()?;
    cluster.check_alive()?;

    cluster.servers.truncate(1);
    let node = &mut cluster.servers[0];
    node.kill()?;
    node.settings
        .program
        .extra
        .extend([FORCE, "--force-new-cluster-bump-amount=0"].map(String::from));
    node.restart()?;
    ensure!(revision_of_put(&first)? < grown + 1000);
    ensure!(run(&first, "member list")?.lines().count() == 1);
    run(&first, &format!("get key --rev={grown}")).map(drop)
}

#[test]
#[ignore = "ci: starts clusters"]
fn each_restore_of_a_snapshot_begins_one_timeline_above_the_last() -> Result<()> {
    let lost = Cluster::start(&quorate()?, 1)?;
    let endpoint = lost.endpoints();
    let file = lost.file("snapshot.db").display().to_string();
    run(&endpoint, &format!("put kept yes; snapshot save {file}"))?;
    let mut seen = revision_of_put(&endpoint)?;
    let restore = |member: &Settings, options: &str| {
        let Settings { name, data_dir, initial_cluster, token, .. } = member;
        let line = format!(
            "snapshot restore {file} --name={name} --data-dir={} --initial-cluster={initial_cluster} --initial-cluster-token={token} \
             --initial-advertise-peer-urls={}{options}",
            data_dir.display(),
            member.peer_url()
        );
        run(&endpoint, &line).map(drop)
    };
    for members in [3, 1] {
        let mut restored =
            Cluster::spawn_after(&quorate()?, members, |member| restore(member, ""))?;
        for server in &restored.servers {
            // Not even a serializable read sees the old revisions.
            let read =
                || json(run(&server.settings.endpoint(), "get kept --consistency=s -w json"));
            let found = eventually("the first read", read)?;
            ensure!(
                found["header"]["revision"].as_u64() > Some(seen) && found["count"] == 1,
                "{found}"
            );
        }
        let endpoints = restored.endpoints();
        refused(run(&endpoints, "get kept --rev=2"), "compacted")?;
        for server in &mut restored.servers {
            server.kill()?;
            server.restart()?;
        }
        restored.wait_ready()?;
        seen = revision_of_put(&endpoints)?;
        let shown = json(run(&endpoints, "keyspace show default -w json"))?;
        ensure!(shown["timelines"].as_array().map(Vec::len) == Some(2), "{shown}");
    }
    let kept =
        Cluster::spawn_after(&quorate()?, 1, |member| restore(member, " --bump-revision=0"))?;
    ensure!(revision_of_put(&kept.endpoints())? < 1000);
    ensure!(run(&kept.endpoints(), "get kept --rev=2")? == "kept\nyes");
    Ok(())
}
