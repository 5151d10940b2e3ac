//! Clusters with more nodes than replicas, as operators use them.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::{Cluster, own_hosts};
use e2e::ports;
use e2e::rpc::{Client, block_on};
use e2e::server::wait_for;
use e2e::shell::{
    TIMEOUT, add_node, add_node_at, check, command, converged, json, of_serving_nodes, output,
    refused, run,
};
use e2e::tenants::Tenants;
use e2e::tools::{Version, etcd_tool, quorate};
use proto::method;
use serde_json::Value;

/// Three initial members, and nodes that have joined.
fn cluster_of(nodes: usize, flags: &[&str]) -> Result<Cluster> {
    let mut cluster = Cluster::start(&quorate()?.with(flags), 3)?;
    for number in 4..=nodes {
        add_node(&mut cluster, &format!("m{number}"), &[])?;
    }
    Ok(cluster)
}

fn create(endpoints: &str, count: usize) -> Result<Vec<String>> {
    let names: Vec<String> = (1..=count).map(|number| format!("k{number}")).collect();
    run(endpoints, &format!("keyspace create {}", names.join(" "))).map(|_| names)
}

fn eventually(endpoints: &str, line: &str) -> Result<String> {
    wait_for(line, TIMEOUT, || run(endpoints, line).ok()).or_else(|_| run(endpoints, line))
}

fn restore(backup: &Path, endpoints: &str) -> Result<String> {
    run(endpoints, &format!("backup restore --all --from {} --reuse-name", backup.display()))
}

/// Whether the leaders of the serving nodes differ from their mean by at most 20 %, or by the rounding.
fn are_leaders_even(top: &Value) -> bool {
    let leaders = of_serving_nodes(top, "leaders");
    let mean = top["keyspaces"].as_f64().unwrap_or(0.0) / leaders.len() as f64;
    leaders.iter().all(|&count| (count as f64 - mean).abs() <= (0.2 * mean).max(2.0))
}

/// `QUORATE_KEYSPACES` sets the number of keyspaces. The clients send up to 1,000 puts per second together.
#[test]
#[ignore = "ci: needs the server's binary"]
fn tenants_lose_nothing_while_nodes_are_killed_drained_added_and_replaced() {
    check((|| {
        let count = std::env::var("QUORATE_KEYSPACES").map_or(Ok(50), |text| text.parse())?;
        let mut cluster = cluster_of(5, &[])?;
        let token = format!("--join-token={}", run(&cluster.endpoints(), "node token")?);
        let [added, mut successor] =
            [cluster.joining_node("m6", &[&token])?, cluster.joining_node("m7", &[])?];
        let main = [cluster.endpoints(), added.endpoint(), successor.endpoint()].join(",");
        let endpoints: Vec<String> = main.split(',').map(str::to_owned).collect();
        let interval = Duration::from_millis(count.max(200) as u64);
        let tenants = Tenants::start(&endpoints, &create(&main, count)?, interval)?;
        tenants.outages()?;
        let step = |what: &str, serving: usize, action: &mut dyn FnMut() -> Result<()>| {
            let began = Instant::now();
            action()?;
            // The replicas of a killed node stay where they are for a while.
            let is_even = || json(run(&main, "top --once -w json")).ok().filter(are_leaders_even);
            wait_for("even leaders", TIMEOUT, is_even)
                .with_context(|| format!("{what}: {:?}", run(&main, "top --once")))?;
            let even = began.elapsed();
            let top = converged(&main, |top| of_serving_nodes(top, "leaders").len() == serving)?;
            let (outages, leaders) = (tenants.outages()?, of_serving_nodes(&top, "leaders"));
            let (p99, max) = (outages[count * 99 / 100], outages[count - 1]);
            println!(
                "{what}: outage p99 {p99:.0?}, max {max:.0?}; leaders even after {even:.1?}, finally {leaders:?}"
            );
            anyhow::Ok(())
        };
        step("killed", 4, &mut || cluster.servers[1].kill())?;
        step("drained", 3, &mut || run(&main, "node drain m3 --force").map(drop))?;
        step("added", 4, &mut || cluster.join(added.clone())?.wait_ready())?;
        step("replaced", 5, &mut || {
            let mut replace = command(&main, "node replace m2")?
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .spawn()?;
            let mut lines = BufReader::new(replace.stdout.take().context("a pipe")?).lines();
            successor.program.extra =
                lines.next().context("the options")??.split(' ').map(str::to_owned).collect();
            cluster.join(successor.clone())?.wait_ready()?;
            ensure!(replace.wait()?.success(), "{:?}", run(&main, "top --once"));
            Ok(())
        })?;
        step("decommissioned", 4, &mut || run(&main, "node decommission m1").map(drop))?;
        cluster.servers[0].wait_exit(TIMEOUT)?;
        let errors = cluster.servers[0].log_with("\"level\":\"error\"");
        ensure!(errors.is_empty(), "a decommission is no error: {errors:#?}");
        println!("{} acknowledged puts", tenants.finish()?);
        let replicas = of_serving_nodes(&converged(&main, |_| true)?, "replicas");
        ensure!(
            replicas.len() == 4 && replicas.iter().all(|&own| own > count as u64 / 3),
            "{replicas:?}"
        );
        cluster.check_alive()
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_decommission_waits_for_a_voter_that_has_just_returned() {
    check((|| {
        let mut cluster = cluster_of(3, &[])?;
        let first = cluster.servers[0].settings.endpoint();
        cluster.servers[1].kill()?;
        for survivor in [0, 2].map(|at| cluster.servers[at].settings.endpoint()) {
            let top = || json(run(&survivor, "top --once -w json")).ok();
            let is_noticed = || top().filter(|top| of_serving_nodes(top, "leaders").len() == 2);
            wait_for("two nodes that are up", TIMEOUT, is_noticed)?;
        }
        eventually(&first, "node token")?;
        refused(run(&first, "node decommission m3 --force"), "First bring back")?;
        refused(run(&first, "node drain m3"), "First bring back the other nodes (m2 is down)")?;
        cluster.servers[1].restart()?;
        eventually(&cluster.servers[1].settings.endpoint(), "node token")?;
        run(&cluster.endpoints(), "node decommission m3 --force").map(drop)
    })());
}

/// The names of the nodes on which a keyspace has its leader and its voters.
fn places(endpoints: &str, keyspace: &str) -> Option<(String, String)> {
    let list = run(endpoints, "range list").ok()?;
    let mut rows = list.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
    rows.find(|row| row[1] == keyspace).map(|row| (row[2].to_owned(), row[3].to_owned()))
}

#[test]
#[ignore = "ci: needs etcdctl"]
fn replicas_follow_the_rules_and_leave_a_dead_node() {
    check((|| {
        let mut use_own_host = own_hosts(1);
        let mut cluster =
            Cluster::spawn_with(&quorate()?.with(&["--dead-after=3s"]), 3, |settings| {
                use_own_host(settings);
                settings.program.extra.push(format!("--locality=region=eu,zone={}", settings.name));
            })?;
        cluster.wait_ready()?;
        add_node_at(&mut cluster, "us", 4, &["--locality=region=us"])?;
        add_node_at(&mut cluster, "gate", 5, &["--locality=region=eu"])?;
        let port = ports::free()?;
        let watched = cluster.servers[4].settings.keyspace_endpoint(port);
        // A token changes the catalog without causing a survey, for which the drain must not wait in vain.
        run(&cluster.endpoints(), "node token; node drain gate")?;
        let main = cluster.endpoints();
        let reaches = |what: &str, condition: &dyn Fn(&str, &str) -> bool| {
            let found = || places(&main, "a").filter(|(leader, voters)| condition(leader, voters));
            wait_for(what, TIMEOUT, found)
                .with_context(|| format!("{:?}", run(&main, "range list")))
        };
        run(
            &main,
            &format!(
                "keyspace create a --port {port} --constraint region=eu --prefer-leader zone=m2; put k v --keyspace a"
            ),
        )?;
        reaches("the region", &|leader, voters| leader == "m2" && voters == "m1,m2,m3")?;
        let mut watch = Command::new(etcd_tool(Version::V37, "etcdctl")?);
        let watch =
            watch.args(["watch", "k", "--rev=2", "--endpoints", &watched]).stdout(Stdio::piped());
        let mut watch = watch.spawn()?;
        refused(run(&main, "keyspace create b --constraint region=moon"), "no node")?;

        run(&main, "keyspace update a --constraint= --survive region --prefer-leader region=us")?;
        reaches("two regions", &|leader, voters| leader == "us" && voters.split(',').count() == 3)?;
        converged(&main, |top| top["troubled"] == 1)?;
        refused(run(&main, "keyspace show a"), "region")?;
        add_node_at(&mut cluster, "asia", 6, &["--locality=region=asia"])?;
        reaches("three regions", &|_, voters| {
            voters.starts_with("asia") && voters.ends_with("us")
        })?;
        converged(&main, |top| top["troubled"] == 0)?;

        cluster.servers[3].kill()?;
        reaches("a new replica", &|_, voters| {
            !voters.contains("us") && voters.split(',').count() == 3
        })?;
        eventually(&main, "put k new --keyspace a")?;
        cluster.servers[3].restart()?;
        let returned = cluster.servers[3].settings.endpoint();
        assert_eq!(eventually(&returned, "get k --keyspace a")?, "k\nnew");
        reaches("the preferred region", &|leader, _| leader == "us")?;

        // A watch of etcd's client has survived all moves.
        eventually(&main, "put k last --keyspace a")?;
        let mut lines = BufReader::new(watch.stdout.take().context("a pipe")?).lines();
        ensure!(lines.any(|line| line.is_ok_and(|line| line == "last")), "the watch has ended");
        watch.kill()?;
        watch.wait()?;

        // No given endpoint may store this keyspace.
        let backup = cluster.file("backup");
        run(
            &main,
            &format!(
                "keyspace update a --port 0 --constraint region=us; backup save {}",
                backup.display()
            ),
        )?;
        run(&main, "keyspace delete a --yes")?;
        restore(&backup, &cluster.servers[0].settings.endpoint())?;
        assert_eq!(eventually(&main, "get k --keyspace a")?, "k\nlast");
        refused(run(&main, "node drain us"), "three replicas")?;
        refused(run(&main, "node decommission us --force"), "no other node passes")?;
        cluster.check_alive()
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_node_without_a_replica_serves_the_users_of_a_keyspace() {
    check(block_on(async {
        let mut cluster =
            Cluster::start(&quorate()?.with(&["--bcrypt-cost=4", "--locality=disk=ssd"]), 1)?;
        let home = cluster.endpoints();
        let unauthenticated = cluster.joining_node("unauthenticated", &["--join-token=guessed"])?;
        let unauthenticated = cluster.join(unauthenticated)?;
        unauthenticated.wait_exit(TIMEOUT)?;
        refused(Ok(unauthenticated.log_end()), "token")?;
        add_node(&mut cluster, "other", &["--locality=disk=hdd"])?;
        let other = cluster.servers[2].settings.endpoint();
        run(&other, "keyspace create a --constraint disk=ssd --replicas 1 --root-password secret")?;
        assert_eq!(places(&home, "a"), Some(("m1".to_owned(), "m1".to_owned())));

        let tenant = |line: &str| run(&other, &format!("{line} --keyspace a --user root:secret"));
        refused(run(&other, "get k --keyspace a"), "user name is empty")?;
        let lease = json(tenant("lease grant 600 -w json"))?["ID"].as_i64().context("an id")?;
        tenant(&format!("put k v --lease {lease:x}"))?;
        tenant(&format!("lease keep-alive --once {lease:x}"))?;
        tenant("lock l true")?;
        tenant(&format!("snapshot save {}", cluster.file("a.db").display()))?;
        assert_eq!(tenant("get k")?, "k\nv");
        refused(tenant("node list"), "whole cluster")?;
        let top = json(run(&other, "top --once --largest-keys -w json"))?;
        assert_eq!(top["largest_keys"][0]["key"], "k", "{top}");
        refused(
            output(Command::new("curl").args(["-s", &format!("{home}/metrics/keyspaces")])),
            "keyspace=\"a\"",
        )?;
        // The replica knows the timeout, so it refuses the call before the client gives up.
        run(&home, "keyspace update a --rate-limit 1")?;
        let large = format!("put k {} --command-timeout 3s", "x".repeat(100_000));
        wait_for("a refusal", TIMEOUT, || refused(tenant(&large), "rate limit").ok())?;

        let token = format!("--join-token={}", run(&home, "node token")?);
        let mut twin = cluster.joining_node("twin", &[&token])?;
        twin.name = "other".to_owned();
        let twin = cluster.join(twin)?;
        twin.wait_exit(TIMEOUT)?;
        refused(Ok(twin.log_end()), "another node has the name other")?;

        run(&home, "user add root:admin; user grant-role root root; auth enable")?;
        for line in [
            "node list",
            "node token",
            "node drain m1",
            "cluster recover",
            "upgrade finalize --yes",
            "upgrade cancel",
            "range list",
        ] {
            refused(run(&home, line), "user name is empty")?;
        }
        for path in [method::peer::REPLICAS, method::peer::REPORT, method::peer::RECOVER] {
            let outcome = Client::new(&other)?.call::<_, ()>(path, &()).await;
            ensure!(outcome.is_err(), "a client can call {path}");
        }
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn recovery_and_a_backup_bring_back_all_keyspaces_after_most_nodes_are_lost() {
    check((|| {
        let mut cluster = cluster_of(5, &[])?;
        let main = cluster.endpoints();
        let names = create(&main, 20)?;
        for name in &names {
            run(&main, &format!("put k {name} --keyspace {name}"))?;
        }
        let backup = cluster.file("backup");
        run(&main, &format!("backup save {}", backup.display()))?;
        converged(&main, |top| of_serving_nodes(top, "lag_entries") == [0; 5])?;
        let all_vote = |top: &Value| {
            top["nodes"].as_array().into_iter().flatten().all(|node| node["is_voter"] == true)
        };
        converged(&main, all_vote)?;
        for server in &mut cluster.servers[..3] {
            server.kill()?;
        }
        // Each remaining node judges its own replicas, so both must have noticed the loss.
        let is_noticed = |top: &Value| of_serving_nodes(top, "leaders").len() == 2;
        for server in &cluster.servers[3..] {
            let top = || json(run(&server.settings.endpoint(), "top --once -w json"));
            wait_for("the loss", TIMEOUT, || top().ok().filter(is_noticed))?;
        }
        let affected = eventually(&main, "cluster recover")?;
        ensure!(affected.contains("system") && affected.contains("--lost m1,m2,m3"), "{affected}");
        refused(run(&main, "cluster recover --yes --lost m1,m2,m3,m4"), "m4")?;
        let outcome = run(&main, "cluster recover --yes --lost m1,m2,m3")
            .unwrap_or_else(|error| error.to_string());
        ensure!(outcome.contains("Recovered keyspaces"), "{outcome}");

        let must_be_deleted =
            |row: &&str| row.contains("none is left") && !row.starts_with("default");
        for row in outcome.lines().filter(must_be_deleted) {
            run(
                &main,
                &format!("keyspace delete {} --yes", row.split(' ').next().unwrap_or_default()),
            )?;
        }
        restore(&backup, &main)?;
        // A node is healthy only if `default` is available, which may have needed the backup.
        add_node(&mut cluster, "m6", &[])?;
        for name in &names {
            assert_eq!(
                eventually(&main, &format!("put k new --prev-kv --keyspace {name}"))?,
                format!("OK\nk\n{name}")
            );
        }
        converged(&main, |top| {
            top["troubled"] == 0 && of_serving_nodes(top, "replicas") == [21; 3]
        })?;

        let empty = Cluster::start(&quorate()?, 1)?;
        restore(&backup, &empty.endpoints())?;
        assert_eq!(run(&empty.endpoints(), "get k --keyspace k20")?, "k\nk20");
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn recovery_waits_for_all_remaining_nodes_and_uses_the_most_recent_replica() {
    check((|| {
        let mut cluster = cluster_of(5, &[])?;
        let main = cluster.endpoints();
        let [outdated, recent] = [3, 4].map(|at| cluster.servers[at].settings.endpoint());
        run(&main, "keyspace update default --replicas 5")?;
        run(&main, "keyspace create a --replicas 5; put k old --keyspace a")?;
        converged(&main, |top| of_serving_nodes(top, "replicas") == [2; 5])?;
        converged(&main, |top| of_serving_nodes(top, "lag_entries") == [0; 5])?;
        cluster.servers[3].kill()?;
        eventually(&recent, "put k new --keyspace a")?;
        // The member has applied the put. Its log has it at the latest after a regular stop.
        cluster.servers[4].terminate()?;
        for server in &mut cluster.servers[..3] {
            server.kill()?;
        }

        cluster.servers[3].restart()?;
        let recover = || run(&outdated, "cluster recover --yes --lost m1,m2,m3");
        wait_for("the refusal", TIMEOUT, || refused(recover(), "m5").ok())?;
        cluster.servers[4].restart()?;
        wait_for("the recovery", TIMEOUT, || recover().ok())?;
        assert_eq!(eventually(&outdated, "get k --keyspace a")?, "k\nnew");
        Ok(())
    })());
}
