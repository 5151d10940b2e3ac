//! Nodes with the same arguments on loopback. The module `pods` has the long scenarios, which need root.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::advice::Advice;
use e2e::cluster::Cluster;
use e2e::follow::eventually;
use e2e::ports;
use e2e::server::{Settings, http_get, wait_for};
use e2e::shell::{Running, TIMEOUT, add_node, refused, run};
use e2e::tools::quorate;

#[test]
#[ignore = "ci: needs the server's binary"]
fn nodes_found_a_cluster_and_replace_a_lost_directory_only_with_the_secret() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = |name: &str| directory.path().join(name);
    fs::write(file("secret"), "the secret of this cluster\n")?;
    fs::write(file("wrong"), "the secret of another cluster\n")?;
    fs::write(file("password"), "admin\n")?;
    let clients = [ports::free()?, ports::free()?, ports::free()?];
    let probes = [ports::free()?, ports::free()?, ports::free()?];
    let start = |number: usize, secret: &str| {
        let line = format!(
            "start --name=n{number} --data-dir=n{number} --peers=unix://n{{}}:1 --listen-peer-urls=unix://n{number}:1 --expected-nodes=3 \
             --cluster-secret-file={secret} --root-password-file=password --bcrypt-cost=4 --listen-client-urls=http://127.0.0.1:{} \
             --listen-metrics-urls=http://127.0.0.1:{}",
            clients[number], probes[number]
        );
        anyhow::Ok(Running(
            Command::new(quorate()?.path).args(line.split(' ')).current_dir(&directory).spawn()?,
        ))
    };
    let waits = |reason: &str| {
        wait_for(reason, TIMEOUT, || refused(http_get(probes[0], "/readyz", TIMEOUT), reason).ok())
    };
    let endpoint = format!("127.0.0.1:{}", clients[0]);
    let as_root = |line: &str| {
        wait_for(line, TIMEOUT, || run(&endpoint, &format!("{line} --user=root:admin")).ok())
    };

    let first = start(0, "secret")?;
    let _second = start(1, "secret")?;
    waits("No answer from unix://n2:1")?;
    let _third = start(2, "secret")?;
    as_root("put k v")?;
    refused(run(&endpoint, "get k"), "user name is empty")?;

    drop(first);
    let identity = fs::read(file("n0/identity"))?;
    fs::remove_dir_all(file("n0"))?;
    let unauthenticated = start(0, "wrong")?;
    waits("different secrets")?;
    drop(unauthenticated);
    let _first = start(0, "secret")?;
    ensure!(as_root("get k")? == "k\nv");
    ensure!(fs::read(file("n0/identity"))? != identity);
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_first_login_of_a_cluster_can_be_that_for_its_recovery() -> Result<()> {
    let password = tempfile::NamedTempFile::new()?;
    fs::write(&password, "admin\n")?;
    let option = format!("--root-password-file={}", password.path().display());
    let mut cluster = Cluster::start(&quorate()?.with(&[&option, "--bcrypt-cost=4"]), 3)?;
    let survivor = cluster.servers[0].settings.endpoint();
    eventually("authentication", || refused(run(&survivor, "get k"), "user name is empty"))?;
    cluster.servers.truncate(1);
    let as_root = |line| eventually(line, || run(&survivor, &format!("{line} --user=root:admin")));
    as_root("cluster recover --yes --lost=m2,m3")?;
    as_root("put k v").map(drop)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_new_cluster_with_the_backups_of_a_lost_one_waits_for_a_restore() -> Result<()> {
    let store = tempfile::tempdir()?;
    let option = format!("--backup-url=file://{}", store.path().display());
    let program = quorate()?.with(&[&option]);
    let lost = Cluster::start(&program, 1)?;
    run(&lost.endpoints(), "put k kept; keyspace create shop; put k kept --keyspace=shop")?;
    eventually("the backup has both keys", || {
        let report = run(&lost.endpoints(), "backup verify")?;
        ensure!(report.matches("1 key at").count() == 2, "{report}");
        Ok(())
    })?;
    drop(lost);

    let mut cluster = Cluster::spawn_with(&program, 3, |_| {})?;
    let endpoints = cluster.endpoints();
    let waits = |cluster: &Cluster| {
        for server in &cluster.servers {
            let Settings { client_port, .. } = server.settings;
            eventually("the node waits", || {
                refused(http_get(client_port, "/readyz?verbose", TIMEOUT), "backup restore")
            })?;
        }
        refused(
            run(&endpoints, "get k --command-timeout=3s"),
            "waits for `quorate backup restore",
        )?;
        Advice::wait(&endpoints, "awaits_restore", "the backups of another cluster")
    };
    waits(&cluster)?;
    refused(run(&endpoints, "keyspace create shop --command-timeout=3s"), "waits for")?;
    // Neither a restart nor an incomplete restore ends the wait.
    let from = format!("--from file://{}", store.path().display());
    run(&endpoints, &format!("backup restore default --as shop {from}"))?;
    refused(
        run(&endpoints, &format!("backup restore --all --replace --yes {from}")),
        "lacks the data of shop",
    )?;
    run(&endpoints, "keyspace delete shop --yes")?;
    for server in &mut cluster.servers {
        server.kill()?;
        server.restart()?;
    }
    waits(&cluster)?.follow("backup restore", &["--reuse-name"])?;
    cluster.wait_ready()?;
    for line in ["get k", "get k --keyspace=shop"] {
        ensure!(run(&endpoints, line)? == "k\nkept");
    }
    eventually("the new backup", || run(&endpoints, "backup verify"))?;

    let unrelated = Cluster::spawn_with(&program, 1, |_| {})?;
    Advice::wait(&unrelated.endpoints(), "awaits_restore", "")?.follow("backup enable", &[])?;
    ensure!(run(&unrelated.endpoints(), "get k")?.is_empty());

    // A node that joins does not make an established cluster wait.
    let mut established = Cluster::start(&quorate()?, 1)?;
    add_node(&mut established, "new", &[&option])?;
    eventually("the new node serves", || {
        run(&established.servers[1].settings.endpoint(), "put k v")
    })?;

    let unreadable = quorate()?.with(&[&option, "--backup-encryption-key=/missing"]);
    let unreadable = Cluster::spawn_with(&unreadable, 1, |_| {})?;
    Advice::wait(&unreadable.endpoints(), "awaits_restore", "cannot look")?
        .follow("backup disable", &[])?;
    run(&unreadable.endpoints(), "put k v")?;
    Ok(())
}
