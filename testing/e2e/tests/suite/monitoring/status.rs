//! An operator learns what is wrong, and the cluster refuses changes that would do harm.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::advice::Advice;
use e2e::cluster::Cluster;
use e2e::disk::SlowSyncs;
use e2e::ports;
use e2e::server::{http_get, wait_for};
use e2e::shell::{TIMEOUT, add_node, check, command, converged, json, refused, run};
use e2e::tools::quorate;
use serde_json::Value;

/// A cluster that has grown to this many nodes, with the keyspaces `k0` to `k9`.
fn grown(nodes: usize) -> Result<Cluster> {
    let mut cluster = Cluster::start(&quorate()?, 3)?;
    (4..=nodes).try_for_each(|number| add_node(&mut cluster, &format!("m{number}"), &[]))?;
    run(&cluster.endpoints(), "keyspace create k0 k1 k2 k3 k4 k5 k6 k7 k8 k9")?;
    let voters = |top: &Value| {
        top["nodes"].as_array().into_iter().flatten().filter(|one| one["is_voter"] == true).count()
    };
    converged(&cluster.endpoints(), |top| voters(top) == if nodes < 5 { 3 } else { 5 })?;
    Ok(cluster)
}

/// The output of a command, whatever its exit code.
fn printed(endpoint: &str, line: &str) -> Result<String> {
    Ok(String::from_utf8(command(endpoint, line)?.output()?.stdout)?)
}

fn wait_for_text(endpoint: &str, line: &str, texts: &[&str]) -> Result<String> {
    let has_all = || {
        std::thread::sleep(Duration::from_millis(200));
        printed(endpoint, line).ok().filter(|all| texts.iter().all(|text| all.contains(text)))
    };
    wait_for(line, TIMEOUT, has_all)
        .with_context(|| format!("{texts:?} in {:?}", printed(endpoint, line)))
}

fn wait_for_page(port: u16, path: &str, text: &str) -> Result<()> {
    let get = || http_get(port, path, TIMEOUT);
    wait_for(path, TIMEOUT, || get().ok().filter(|page| page.contains(text)))
        .map(drop)
        .with_context(|| format!("{text:?} in {:?}", get()))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_leader_with_a_wrong_clock_is_reported_and_uses_the_time_of_its_peers() {
    check((|| {
        let mut library = None;
        let mut cluster = Cluster::spawn_with(&quorate()?, 3, |node| {
            node.program.extra.push(format!("--locality=node={}", node.name));
            if node.name == "m3" {
                library = Some(SlowSyncs::prepare(node));
            }
        })?;
        cluster.wait_ready()?;
        let library = library.context("no node m3")??;
        let first = cluster.servers[0].settings.endpoint();
        run(&first, "keyspace create a --replicas 1 --constraint node=m3")?;
        library.set_clock_ahead(Duration::from_secs(86_400))?;
        wait_for_text(&first, "status", &["the clock of node m3 is", "ahead of its peers"])?;
        run(&first, "--keyspace a put k written")?;
        wait_for_text(&first, "--keyspace a get k --at 0s", &["written"])?;
        ensure!(run(&first, "--keyspace a get k --at 1h")?.is_empty());
        library.set_clock_ahead(Duration::ZERO)?;
        wait_for_text(&first, "status", &["No problems."]).map(drop)
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn an_outage_is_shown_without_a_quorum_and_remembered_afterwards() {
    check((|| {
        let mut cluster = grown(5)?;
        let (first, port) =
            (cluster.servers[0].settings.endpoint(), cluster.servers[0].settings.client_port);
        run(&first, "put secret-key secret-value")?;
        wait_for_text(&first, "status", &["No problems."])?;
        wait_for_text(&first, "node can-stop m4", &["Node m4 can stop"])?;
        wait_for_page(port, "/can-stop", "200 OK")?;

        cluster.servers[4].kill()?;
        wait_for_text(&first, "status", &["node m5 is down", "too few working replicas"])?;
        run(&first, "status").context("a warning is no failure")?;
        let ranges = Advice::wait(&first, "too_few_replicas", "")?.run("range list", &[])?;
        ensure!(ranges.contains("m5 is down"), "{ranges}");
        let reason = wait_for_text(&first, "node can-stop m4", &["cannot stop", "m5 is down"])?;
        refused(run(&first, "node can-stop m4"), reason.trim())?;
        wait_for_text(&first, "events", &["node m5 is down"])?;
        refused(run(&first, "node drain m4"), "would have no quorum")?;

        cluster.servers[3].kill()?;
        cluster.servers[2].kill()?;
        let texts = [
            "CRITICAL  no quorum in",
            "the catalog has no quorum",
            "start m3, m4, m5.",
            "no leader of the catalog for",
        ];
        println!("{}", wait_for_text(&first, "status", &texts)?);
        refused(run(&first, "status"), "No report from m3, m4, m5")?;
        wait_for_text(&first, "top --once", &["no quorum in"])?;
        wait_for_page(port, "/metrics", "quorate_problems{kind=\"no_quorum\"} 2")?;
        ensure!(!cluster.servers[0].log_with("no quorum in").is_empty());
        // The node serves what any node can serve.
        wait_for_page(port, "/readyz", "200 OK")?;

        let file = cluster.file("bundle.json");
        run(&first, &format!("debug bundle {}", file.display()))?;
        let text = std::fs::read_to_string(file)?;
        let bundle: Value = serde_json::from_str(&text)?;
        ensure!(
            bundle["nodes"][1]["dump"]["metrics"].as_array().is_some_and(|lines| lines.len() > 50),
            "{text}"
        );
        ensure!(
            bundle["nodes"][4]["dump"]["error"].is_string()
                && text.contains("election_timeout: 1s"),
            "{text}"
        );
        ensure!(
            !text.contains("secret") && !text.contains(&cluster.servers[0].settings.token),
            "{text}"
        );

        cluster.servers[1].kill()?;
        wait_for_page(port, "/readyz", "[-]forwarding failed")?;
        (1..5).try_for_each(|at| cluster.servers[at].restart())?;
        wait_for_text(&first, "status", &["No problems."])?;
        // The keyspaces may have been balanced from the start.
        run(&first, "keyspace update k0 --replicas 5")?;
        let texts = [
            "node m4 has joined",
            "move      keyspace k0: ",
            "problem   the catalog has no",
            "resolved  the catalog has no",
        ];
        println!("{}", wait_for_text(&first, "events --last 200", &texts)?);
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn an_operator_pauses_placement_and_cancels_a_decommission() {
    check((|| {
        let mut cluster = grown(4)?;
        let first = cluster.servers[0].settings.endpoint();
        refused(
            run(&first, "keyspace update k1 --constraint regoin=eu"),
            "no node has a tier regoin",
        )?;
        refused(run(&first, "cluster update --dead-after 1ms"), "must be between")?;
        run(&first, "cluster update --placement paused")?;
        wait_for_text(&first, "status", &["placement is paused"])?;

        let mut waiting = command(&first, "node decommission m4")?;
        let waiting = waiting.stderr(std::process::Stdio::piped()).spawn()?;
        wait_for_text(&first, "node list", &["up,leaving"])?;
        refused(run(&first, "node decommission m3"), "no node can take the replicas")?;
        run(&first, "node resume m4")?;
        let output = waiting.wait_with_output()?;
        ensure!(
            !output.status.success() && String::from_utf8(output.stderr)?.contains("was cancelled")
        );

        // Without a restart, the cluster waits only for the new time.
        Advice::wait(&first, "placement_paused", "")?.follow("cluster update", &[])?;
        run(&first, "cluster update --dead-after 3s")?;
        cluster.servers[3].kill()?;
        converged(&first, |top| {
            top["nodes"][3]["health"] == "dead" && top["nodes"][3]["replicas"] == 0
        })?;
        wait_for_text(&first, "events --last 200", &["dead-after is 3s", "(node down)"])?;
        ensure!(
            json(run(&first, "cluster update --dead-after 0s -w json"))?["dead_after_ms"]
                == 300_000
        );
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn an_exceeded_quota_is_shown_on_every_node_until_the_alarm_ends() {
    check((|| {
        // Only m2, which has no replica, has the port on 127.0.0.1.
        let program = quorate()?.with(&["--locality=side=in"]);
        let mut cluster = Cluster::spawn_with(&program, 1, |node| node.use_host(2))?;
        cluster.wait_ready()?;
        let (first, port) = (cluster.endpoints(), ports::free()?);
        add_node(&mut cluster, "m2", &["--locality=side=out"])?;
        run(&first, "keyspace create a --quota 10000 --replicas 1 --constraint side=in")?;
        run(&first, &format!("keyspace update a --port {port}"))?;
        run(&first, "--keyspace a user add root:secret; --keyspace a auth enable")?;
        wait_for_page(port, "/health", "200 OK")?;
        let large = format!("--keyspace a --user root:secret put k {}", "v".repeat(20_000));
        refused(run(&first, &large), "space exceeded")?;
        wait_for_page(port, "/health", "ALARM NOSPACE")?;
        let second = cluster.servers[1].settings.endpoint();
        wait_for_text(
            &second,
            "status",
            &["keyspace a has exceeded its quota", "keyspace disarm a"],
        )?;
        // The administrator does not need the password of the tenant.
        run(&first, "keyspace update a --quota 0")?;
        run(&first, &large)?;
        wait_for_page(port, "/health", "200 OK")?;
        let is_over = || printed(&second, "status").ok().filter(|all| !all.contains("quota"));
        wait_for("the end of the problem", TIMEOUT, is_over).map(drop)
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_repaired_node_without_a_vote_gets_its_locality_and_replicas_back() {
    check((|| {
        let mut cluster = grown(3)?;
        let first = cluster.servers[0].settings.endpoint();
        add_node(&mut cluster, "m4", &["--locality=zone=d"])?;
        let has_replicas = |top: &Value| top["nodes"][3]["replicas"].as_u64() > Some(0);
        let top = converged(&first, has_replicas)?;
        let voters = |node: &Value| node["is_voter"] == true;
        let at = top["nodes"].as_array().and_then(|all| all.iter().position(|one| !voters(one)));
        let at = at.context("one of four nodes has no vote")?;
        let server = &mut cluster.servers[at];
        server.kill()?;
        let (name, url) = (server.settings.name.clone(), server.settings.peer_url());
        let dir = server.settings.data_dir.display().to_string();
        let others = cluster.servers[(at + 1) % 4].settings.endpoint();
        run(
            &others,
            &format!("node repair --name {name} --listen-peer-urls {url} --data-dir {dir}"),
        )?;
        let list = json(run(&others, "top --once -w json"))?;
        ensure!(list["nodes"][at]["locality"] == top["nodes"][at]["locality"], "{list}");
        cluster.servers[at].restart()?;
        converged(&others, |top| top["nodes"][at]["replicas"].as_u64() > Some(0)).map(drop)
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_port_of_a_keyspace_changes_without_a_restart() {
    check((|| {
        let cluster = Cluster::start(&quorate()?, 1)?;
        let (all, ports) = (cluster.endpoints(), [ports::free()?, ports::free()?]);
        let [old, new] = ports.map(|port| format!("127.0.0.1:{port}"));
        run(
            &all,
            &format!(
                "keyspace create a --port {}; keyspace create b; --keyspace a put key of-a",
                ports[0]
            ),
        )?;
        std::net::TcpStream::connect(&old)?;
        wait_for_text(&old, "get key", &["of-a"])?;
        refused(
            run(&all, &format!("keyspace update b --port {}", ports[0])),
            "keyspace a has the port",
        )?;

        let own = format!("keyspace update b --port {}", cluster.servers[0].settings.client_port);
        refused(run(&all, &own), "node m1 has the port")?;

        let occupied = std::net::TcpListener::bind(&new)?;
        refused(run(&all, &format!("keyspace update a --port {}", ports[1])), "no node listens")?;
        wait_for_text(&all, "status", &["cannot listen on port"])?;
        ensure!(std::net::TcpStream::connect(&old).is_err(), "the old port is open");
        Advice::wait(&all, "port", "keyspace a")?
            .follow("keyspace update", &[&format!("N={}", ports[0])])?;
        wait_for_text(&old, "get key", &["of-a"])?;
        refused(run(&all, &format!("keyspace update a --port {}", ports[1])), "no node listens")?;
        drop(occupied);
        wait_for_text(&new, "get key", &["of-a"])?;
        wait_for_text(&all, "status", &["No problems."])?;
        wait_for_page(ports[1], "/readyz?verbose", "[+]linearizable_read ok")?;
        wait_for_page(ports[1], "/can-stop", "403")
    })());
}
