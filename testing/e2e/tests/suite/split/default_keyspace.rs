//! What an operator of etcd does still works after `default` has split.

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::server::{Server, http_get, wait_for};
use e2e::shell::{TIMEOUT, check, etcdctl, json, refused, run};
use e2e::tools::quorate;
use serde_json::Value;

const ROOT: &str = "--user=root:admin";

/// The values of the keys that [`with_users`] writes.
const VALUES: [&str; 3] = ["1", "2", "3"];

/// Retries a command until it succeeds.
fn eventually<T>(mut command: impl FnMut() -> Result<T>) -> Result<T> {
    wait_for("a command", TIMEOUT, || command().ok()).or_else(|_| command())
}

/// Three members with authentication. `ann` may only write the keys from `a` to before `n`.
fn with_users() -> Result<Cluster> {
    let cluster = Cluster::start(&quorate()?.with(&["--bcrypt-cost=4"]), 3)?;
    let lines = "put a 1; put k 2; put z 3; user add root:admin; user grant-role root root; user add ann:pw; role add early; \
                 role grant-permission early readwrite a n; user grant-role ann early; auth enable";
    for line in lines.split("; ") {
        etcdctl(&cluster.endpoints(), line)?;
    }
    Ok(cluster)
}

fn ranges(endpoint: &str) -> Result<Vec<Value>> {
    let list = json(run(endpoint, &format!("{ROOT} range list --keyspace=default -w json")))?;
    list["ranges"].as_array().cloned().context("no ranges")
}

fn has_all_keys(endpoint: &str) -> Result<()> {
    let values =
        eventually(|| etcdctl(endpoint, &format!("{ROOT} get a --from-key --print-value-only")))?;
    ensure!(values.split_whitespace().eq(VALUES), "{values}");
    Ok(())
}

fn member_id(endpoint: &str, peer_url: &str) -> Result<String> {
    let list = etcdctl(endpoint, &format!("{ROOT} member list"))?;
    let row = list.lines().find(|row| row.contains(peer_url)).context("no such member")?;
    Ok(row.split(',').next().unwrap_or_default().to_owned())
}

fn metric(server: &Server, name: &str) -> Option<f64> {
    let page = http_get(server.settings.client_port, "/metrics", TIMEOUT).ok()?;
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Replaces the first member by a fourth one, as the documentation of etcd describes it.
fn replace_first_member(cluster: &mut Cluster) -> Result<()> {
    let second = cluster.servers[1].settings.endpoint();
    let root = |line: &str| etcdctl(&second, &format!("{ROOT} {line}"));
    let new = cluster.joining("m4")?;
    let peer_url = new.peer_url();
    eventually(|| root(&format!("member add m4 --learner --peer-urls={peer_url}")))?;
    cluster.join(new)?;
    let id = member_id(&second, &peer_url)?;
    eventually(|| root(&format!("member promote {id}")))?;
    let old_url = cluster.servers[0].settings.peer_url();
    let old = member_id(&second, &old_url)?;
    // The call can time out while the replicas move.
    eventually(|| match root(&format!("member remove {old}")) {
        Err(error) if error.to_string().contains("member not found") => Ok(()),
        outcome => outcome.map(drop),
    })?;
    cluster.servers[0].wait_exit(TIMEOUT)?;
    // The removal has waited for the new replicas.
    for range in ranges(&second)? {
        ensure!(range["voters"].as_array().is_some_and(|all| all.len() == 3), "{range}");
    }
    Ok(())
}

/// The catalog gets each change of the administrators from the sequencer.
fn change_administrators(endpoint: &str) -> Result<()> {
    refused(run(endpoint, "--user=ann:pw node list"), "permission denied")?;
    etcdctl(endpoint, &format!("{ROOT} user grant-role ann root"))?;
    run(endpoint, "--user=ann:pw node list")?;
    etcdctl(endpoint, &format!("{ROOT} user revoke-role ann root"))?;
    refused(run(endpoint, "--user=ann:pw node token"), "permission denied")?;
    etcdctl(endpoint, "--user=ann:pw put k 2")?;
    refused(etcdctl(endpoint, "--user=ann:pw put z 4"), "permission denied")
}

/// Saves a snapshot, and starts a cluster with one member from it. A backup then adds the configuration.
fn restore_snapshot(cluster: &Cluster, endpoint: &str) -> Result<()> {
    let backup = cluster.file("backup");
    let backup = backup.display();
    run(endpoint, &format!("{ROOT} keyspace update default --quota=1GiB"))?;
    run(endpoint, &format!("{ROOT} backup save {backup}"))?;
    let file = cluster.file("default.db");
    let file = file.display();
    etcdctl(endpoint, &format!("{ROOT} snapshot save {file}"))?;
    let mut restored = Cluster::start(&quorate()?, 1)?;
    let server = &mut restored.servers[0];
    server.kill()?;
    server.wipe()?;
    let own = server.settings.endpoint();
    let (name, url) = (&server.settings.name, server.settings.peer_url());
    let member =
        format!("--name={name} --initial-cluster={name}={url} --initial-advertise-peer-urls={url}");
    let directory = server.settings.data_dir.display();
    run(&own, &format!("snapshot restore {file} --data-dir={directory} {member}"))?;
    server.restart()?;
    has_all_keys(&own)?;
    ensure!(ranges(&own)?.len() == 1);

    let warns = |flags: &str| -> Result<bool> {
        let line = format!("{ROOT} backup restore --all --from {backup}{flags}");
        let output = e2e::shell::command(&own, &line)?.output()?;
        let log = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{log}");
        Ok(log.contains("differs from the backup in its settings, rules, boundaries"))
    };
    ensure!(warns("")? && ranges(&own)?.len() == 1);
    ensure!(!warns(" --configure-default")? && !warns("")?);
    ensure!(ranges(&own)?.len() == 5);
    let shown = run(&own, &format!("{ROOT} keyspace show default -w json"))?;
    ensure!(shown.contains("1073741824"), "the quota: {shown}");
    has_all_keys(&own)
}

#[test]
#[ignore = "ci: needs etcdctl"]
fn members_snapshots_administrators_and_a_forced_cluster_work_after_splits() {
    check((|| {
        let mut cluster = with_users()?;
        let all = cluster.endpoints();
        refused(run(&all, "--user=ann:pw range split --yes g"), "permission denied")?;
        run(
            &all,
            &format!("{ROOT} range split --yes g; {ROOT} keyspace update default --split=always"),
        )?;
        run(&all, &format!("{ROOT} keyspace rule set default x --replicas 3"))?;
        ensure!(ranges(&all)?.len() == 5, "a sequencer, and the boundaries g, x and y");
        ensure!(
            run(&all, &format!("{ROOT} events --last 1000"))?
                .contains("is no longer replicated on all members")
        );

        replace_first_member(&mut cluster)?;
        let fourth = cluster.servers[3].settings.endpoint();
        has_all_keys(&fourth)?;
        change_administrators(&fourth)?;
        restore_snapshot(&cluster, &fourth)?;

        cluster.servers[1..].iter_mut().try_for_each(Server::kill)?;
        cluster.servers[3].settings.program.extra.push("--force-new-cluster".to_owned());
        cluster.servers[3].restart()?;
        has_all_keys(&fourth)?;
        ensure!(etcdctl(&fourth, &format!("{ROOT} member list"))?.lines().count() == 1);
        eventually(|| run(&fourth, &format!("{ROOT} range split --yes c")))?;
        change_administrators(&fourth)
    })());
}

#[test]
#[ignore = "ci: needs etcdctl"]
fn status_metrics_and_health_describe_all_ranges() {
    const VALUE_BYTES: u32 = 50_000;
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 3)?;
        let all = cluster.endpoints();
        run(&all, "keyspace update default --split=always --range-bytes=128KiB")?;
        let value = "v".repeat(VALUE_BYTES as usize);
        for key in 0..8 {
            etcdctl(&all, &format!("put k{key} {value}"))?;
        }
        let count = || Some(run(&all, "range list --keyspace=default").ok()?.lines().count());
        wait_for("splits by size", TIMEOUT, || count().filter(|&lines| lines > 3))?;

        let bytes = f64::from(8 * VALUE_BYTES);
        for server in &cluster.servers {
            let endpoint = server.settings.endpoint();
            eventually(|| {
                let status = json(etcdctl(&endpoint, "endpoint status -w json"))?;
                let status = &status[0]["Status"];
                ensure!(status["dbSize"].as_f64() >= Some(bytes), "{status}");
                ensure!(metric(server, "etcd_mvcc_db_total_size_in_bytes") >= Some(bytes));
                ensure!(metric(server, "etcd_debugging_mvcc_keys_total") == Some(8.0));
                Ok(())
            })?;
        }
        etcdctl(&all, "defrag")?;
        etcdctl(&all, "endpoint hashkv")?;
        for server in &cluster.servers[..2] {
            let id = member_id(&all, &server.settings.peer_url())?;
            eventually(|| etcdctl(&all, &format!("move-leader {id}")))?;
            eventually(|| {
                ensure!(metric(server, "etcd_server_is_leader") == Some(1.0));
                Ok(())
            })?;
        }

        // One data range loses its only replica, while the sequencer keeps its quorum.
        run(&all, "keyspace rule set default x --replicas 1 --yes")?;
        let only = eventually(|| {
            let row = run(&all, "range locate x")?;
            let voters = row.lines().last().and_then(|row| row.split_whitespace().nth(3));
            let is_voter = |server: &Server| Some(&*server.settings.name) == voters;
            cluster.servers.iter().position(is_voter).context(row.clone())
        })?;
        cluster.servers[only].kill()?;
        let other = &cluster.servers[(only + 1) % 3];
        eventually(|| etcdctl(&other.settings.endpoint(), "put a 1"))?;
        wait_for("a failing health check", TIMEOUT, || (!other.is_healthy()).then_some(()))
    })());
}
