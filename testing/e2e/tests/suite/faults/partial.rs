//! Clients are served through broken links, slow disks, moves and restarts of other nodes.
//!
//! These tests measure time, so they run alone. Those with links need root.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::disk::SlowSyncs;
use e2e::follow::{eventually, fails};
use e2e::network::{Cut, in_own_network, mark};
use e2e::rpc::{Client, block_on};
use e2e::server::{Server, Settings, http_get, wait_for};
use e2e::shell::{TIMEOUT, add_node, check, command, converged, json, output, run};
use e2e::tools::quorate;
use e2e::traffic::{Traffic, next_response, watch_all};
use proto::{etcdserverpb as pb, method};
use tokio::task::JoinSet;

/// Five nodes with TLS between them. Only the first three pass the constraint `side=in`.
fn five(files: &Files, mut change: impl FnMut(&mut Settings)) -> Result<Cluster> {
    let flags = files.flags(
        "--peer-cert-file=@server.crt --peer-key-file=@server.key --peer-trusted-ca-file=@ca.crt --cert-expiry-warning=1h",
    );
    let mut cluster = Cluster::spawn_with(&quorate()?, 5, |node| {
        let side = if node.name.as_str() <= "m3" { "in" } else { "out" };
        node.program.extra.extend(
            flags.iter().cloned().chain([format!("--locality=side={side},node={}", node.name)]),
        );
        node.peer_tls = true;
        change(node);
    })?;
    cluster.wait_ready()?;
    run(&cluster.endpoints(), "keyspace create a --constraint side=in --prefer-leader node=m2")?;
    converged(&cluster.endpoints(), |_| true)?;
    Ok(cluster)
}

fn endpoints(nodes: &[Server]) -> Vec<String> {
    nodes.iter().map(|node| node.settings.endpoint()).collect()
}

fn wait_for_status(endpoint: &str, text: &str) -> Result<()> {
    let status = || {
        Ok::<_, anyhow::Error>(String::from_utf8(command(endpoint, "status")?.output()?.stdout)?)
    };
    wait_for(text, TIMEOUT, || status().ok().filter(|all| all.contains(text)))
        .map(drop)
        .with_context(|| format!("{:?}", status()))
}

/// The name of the leader of each keyspace that has one.
fn leaders(endpoint: &str) -> Result<BTreeMap<String, String>> {
    let rows = run(endpoint, "range list")?;
    let row = |line: &str| {
        let mut cells = line.split_whitespace().skip(1).map(str::to_owned);
        Some((cells.next()?, cells.next()?))
    };
    Ok(rows.lines().skip(1).filter_map(row).collect())
}

#[test]
#[ignore = "night, alone: needs root and iptables, and a stalled node would count as down"]
fn each_link_is_cut_in_turn() {
    in_own_network(|| {
        let files = Files::new()?;
        let cluster = five(&files, mark)?;
        let traffic = Traffic::start(&endpoints(&cluster.servers), &["default", "a"])?;
        for (one, other) in (0..5).flat_map(|one| (one + 1..5).map(move |other| (one, other))) {
            let (one, other) = (&cluster.servers[one].settings, &cluster.servers[other].settings);
            let (cut, began) = (Cut::link(one, other), Instant::now());
            traffic.advance(20)?;
            let (took, link) = (began.elapsed(), format!("{} and {}", one.name, other.name));
            wait_for_status(&one.endpoint(), &format!("the link between {link} is broken"))?;
            // Only a write that was on the link can have an unknown outcome.
            println!(
                "{link}: all clients have 20 further puts after {took:?}; failed: {:?}",
                traffic.take_failed_calls()
            );
            // Both ends learn of a new keyspace, and its replica receives a snapshot on any way.
            let name = format!("{}-{}", one.name, other.name);
            let constraint =
                |node: &Settings| format!("--replicas 1 --constraint node={}", node.name);
            run(
                &other.endpoint(),
                &format!("keyspace create {name} {}; --keyspace {name} put k v", constraint(one)),
            )?;
            run(&one.endpoint(), &format!("keyspace update {name} {}", constraint(other)))?;
            wait_for("the move", TIMEOUT, || {
                leaders(&one.endpoint()).ok().filter(|all| all[&name] == other.name)
            })?;
            ensure!(
                run(&one.endpoint(), &format!("--keyspace {name} get k --print-value-only"))?
                    == "v"
            );
            let late = Traffic::start(&endpoints(&cluster.servers), &["a"])?;
            late.check("new clients")?;
            traffic.check(&format!("while {link} are cut"))?;
            drop(cut);
            wait_for_status(&one.endpoint(), "No problems.")?;
            traffic.advance(10)?;
            let failed = traffic.take_failed_calls();
            ensure!(failed.is_empty(), "after the repair of {link}: {failed:#?}");
        }
        let events = run(&cluster.endpoints(), "events --last 1000")?;
        ensure!(!events.contains("is down"), "{events}");
        Ok(())
    });
}

/// Waits until `status` and `can-stop` both say that the cluster needs this node.
fn wait_until_needed(endpoint: &str, name: &str) -> Result<()> {
    eventually("a node that is needed", || {
        fails(run(endpoint, &format!("node can-stop {name}")), "cannot stop")?;
        let status = json(run(endpoint, "status -w json"))?;
        ensure!(status["margin"]["nodes"] == 0, "{status}");
        Ok(())
    })
}

#[test]
#[ignore = "night: needs root and iptables"]
fn a_node_that_gets_no_large_packets_counts_for_no_quorum() {
    in_own_network(|| {
        let mut cluster = Cluster::spawn_with(&quorate()?, 3, |node| {
            node.program.extra.push(format!("--locality=node={}", node.name))
        })?;
        cluster.wait_ready()?;
        let first = cluster.servers[0].settings.endpoint();
        run(&first, "keyspace create a --prefer-leader node=m1")?;
        wait_for("the leader", TIMEOUT, || {
            leaders(&first).ok().filter(|all| all.get("a").is_some_and(|name| name == "m1"))
        })?;
        let cut = Cut::large_packets(&cluster.servers[2].settings);
        run(&first, &format!("--keyspace a put k {}", "v".repeat(4000)))?;
        wait_until_needed(&first, "m2")?;
        wait_for_status(&first, "m3")?;
        drop(cut);
        wait_for_status(&first, "No problems.")?;
        eventually("a margin", || run(&first, "node can-stop m2")).map(drop)
    });
}

#[test]
#[ignore = "night: needs root and iptables"]
fn a_relay_is_needed() {
    in_own_network(|| {
        let mut cluster = Cluster::spawn_with(&quorate()?, 3, mark)?;
        cluster.wait_ready()?;
        let [one, other, relay] = [0, 1, 2].map(|node| &cluster.servers[node].settings);
        let _cut = Cut::link(one, other);
        wait_until_needed(&relay.endpoint(), &relay.name)
    });
}

#[test]
#[ignore = "night: needs root and iptables"]
fn a_node_joins_without_a_link_to_the_leader() {
    in_own_network(|| {
        let mut cluster = Cluster::spawn_with(&quorate()?, 3, mark)?;
        cluster.wait_ready()?;
        let all = cluster.endpoints();
        let name = leaders(&all)?["system"].clone();
        let (leader, others): (Vec<_>, Vec<_>) = cluster
            .servers
            .iter()
            .map(|one| one.settings.clone())
            .partition(|one| one.name == name);
        let token = format!("--join-token={}", run(&all, "node token")?);
        let mut new = cluster.joining_node("m4", &[&token])?;
        new.program.extra.retain(|flag| !flag.starts_with("--join="));
        new.program.extra.push(format!("--join={}", others[0].peer_url()));
        mark(&mut new);
        let cut = Cut::link(&leader[0], &new);
        cluster.join(new)?.wait_ready()?;
        wait_for_status(&all, &format!("the link between {name} and m4 is broken"))?;
        drop(cut);
        wait_for_status(&all, "No problems.")
    });
}

#[test]
#[ignore = "night, alone: needs root and iptables, and measures time"]
fn a_node_that_drops_new_connections_delays_few_forwarded_clients() {
    in_own_network(|| {
        let files = Files::new()?;
        let cluster = five(&files, mark)?;
        let (leader, outside) = (&cluster.servers[1].settings, &cluster.servers[4].settings);
        let has_moved = |all: &BTreeMap<_, String>| all["a"] == "m2";
        wait_for("the leader", TIMEOUT, || leaders(&leader.endpoint()).ok().filter(has_moved))?;
        let _cut = Cut::new_connections(leader, outside);
        let mut times = Vec::new();
        for _ in 0..20 {
            let began = Instant::now();
            run(&outside.endpoint(), "--keyspace a put k v")?;
            times.push(began.elapsed());
            std::thread::sleep(Duration::from_millis(200));
        }
        println!("{times:?}");
        ensure!(times.iter().all(|took| *took < Duration::from_secs(1)), "{times:?}");
        Ok(())
    });
}

#[test]
#[ignore = "night: needs root and iptables"]
fn progress_does_not_go_back_at_a_replica_that_lags() {
    use pb::watch_request::RequestUnion;
    use prost::Message as _;
    in_own_network(|| {
        let files = Files::new()?;
        let cluster = five(&files, mark)?;
        let nodes: Vec<_> = cluster.servers.iter().map(|server| &server.settings).collect();
        wait_for("the leader", TIMEOUT, || {
            leaders(&nodes[0].endpoint()).ok().filter(|all| all["a"] == "m2")
        })?;
        let cut = |one: usize, other: usize| Cut::link(nodes[one], nodes[other]);
        let put = || run(&nodes[1].endpoint(), "--keyspace a put other v");
        block_on(async {
            let encode =
                |request| pb::WatchRequest { request_union: Some(request) }.encode_to_vec().into();
            let (sender, requests) = tokio::sync::mpsc::channel(1000);
            let create = pb::WatchCreateRequest { key: "quiet".into(), ..Default::default() };
            sender.send(encode(RequestUnion::CreateRequest(create))).await?;
            let client = Client::new(&nodes[4].endpoint())?.with_keyspace("a");
            let mut responses = client.stream(method::watch::WATCH, requests).await?;
            let mut told = 0;
            // Asks for the progress until it has this revision, and returns whether it has.
            let mut reaches = async |goal: i64, patience: Duration| {
                let began = Instant::now();
                while told < goal && began.elapsed() < patience {
                    sender
                        .send(encode(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})))
                        .await?;
                    while let Ok(response) = tokio::time::timeout(
                        Duration::from_millis(300),
                        next_response(&mut responses),
                    )
                    .await
                    {
                        let response = response?;
                        let revision = response.header.unwrap_or_default().revision;
                        ensure!(
                            !response.canceled && revision >= told,
                            "after {told}: {response:?}"
                        );
                        told = revision;
                    }
                }
                Ok(told >= goal)
            };
            let lagging = [0, 1, 3].map(|other| cut(2, other));
            let relay = cut(2, 4);
            (0..10).try_for_each(|_| put().map(drop))?;
            ensure!(reaches(11, TIMEOUT).await?, "no progress");
            let alone = [0, 1, 3].map(|other| cut(4, other));
            drop(relay);
            reaches(12, Duration::from_secs(20)).await?;
            drop((lagging, alone));
            put()?;
            ensure!(reaches(12, TIMEOUT).await?, "no progress after the repair");
            Ok(())
        })
    });
}

#[test]
#[ignore = "night: needs root and iptables"]
fn watches_leave_a_replica_that_is_cut_off() {
    in_own_network(|| {
        let files = Files::new()?;
        let cluster = five(&files, mark)?;
        let nodes: Vec<_> = cluster.servers.iter().map(|server| &server.settings).collect();
        wait_for("the leader", TIMEOUT, || {
            leaders(&nodes[0].endpoint()).ok().filter(|all| all["a"] == "m2")
        })?;
        let traffic = Traffic::start(&[nodes[4].endpoint()], &["a"])?;
        // m5 still reaches m2, but only m4 can take it to the others. That is too far for the frames of m2.
        let cuts = [(1, 0), (1, 2), (1, 3), (4, 0), (4, 2)]
            .map(|(one, other)| Cut::link(nodes[one], nodes[other]));
        traffic.advance(20)?;
        let _alone = [1, 3].map(|other| Cut::link(nodes[4], nodes[other]));
        let mut watch = Command::new(e2e::tools::etcd_tool(e2e::tools::Version::V37, "etcdctl")?);
        let error =
            output(watch.args(["--endpoints", &nodes[4].endpoint(), "watch", "key"])).unwrap_err();
        ensure!(error.to_string().contains("no leader"), "{error}");
        let asked = async {
            let client = Client::new(&nodes[4].endpoint())?.with_keyspace("a").requiring_leader();
            anyhow::Ok(watch_all(&client).await.map(drop))
        };
        let error = block_on(asked)?.unwrap_err();
        ensure!(error.to_string().contains("no leader"), "{error}");
        drop((cuts, _alone));
        traffic.advance(20).context("the watch has waited through the outage")
    });
}

#[test]
#[ignore = "night: needs the server's binary"]
fn maintenance_of_other_nodes_fails_no_request() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?.with(&["--locality=side=in"]), 3)?;
        add_node(&mut cluster, "m4", &["--locality=side=in"])?;
        add_node(&mut cluster, "m5", &["--locality=side=out"])?;
        let own = cluster.servers[4].settings.endpoint();
        run(&own, "keyspace create a b c --constraint side=in; keyspace create d e f")?;
        converged(&own, |_| true)?;
        let keyspaces = ["default", "a", "b", "c", "d", "e", "f"];
        let traffic = Traffic::start(std::slice::from_ref(&own), &keyspaces)?;
        let lock = |seconds| command(&own, &format!("--keyspace a lock name -- sleep {seconds}"));
        let mut holder = lock(600)?.spawn()?;
        let entries = |count: usize| {
            let all = || run(&own, "--keyspace a get name/ --prefix --keys-only").ok();
            wait_for("the queue", TIMEOUT, || {
                all().filter(|keys| keys.split_whitespace().count() == count)
            })
        };
        entries(1)?;
        let mut waiter = lock(0)?.spawn()?;
        let queue = entries(2)?;

        #[expect(clippy::needless_range_loop, reason = "the body also uses the whole cluster")]
        for at in 0..4 {
            let name = cluster.servers[at].settings.name.clone();
            wait_for("can-stop", TIMEOUT, || run(&own, &format!("node can-stop {name}")).ok())?;
            // Half of the restarts have no drain before.
            if at % 2 == 0 {
                run(&own, &format!("node drain {name}"))?;
                traffic.check(&format!("drain of {name}"))?;
            }
            cluster.servers[at].terminate()?;
            traffic.check(&format!("stop of {name}"))?;
            cluster.servers[at].restart()?;
            let port = cluster.servers[at].settings.client_port;
            wait_for("readyz", TIMEOUT, || {
                http_get(port, "/readyz", TIMEOUT).ok().filter(|page| page.contains("200 OK"))
            })?;
            run(&own, &format!("node resume {name}"))?;
            traffic.check(&format!("start of {name}"))?;
        }

        // Clients use a new node as soon as it accepts connections.
        let token = format!("--join-token={}", run(&own, "node token")?);
        let new = cluster.joining_node("m6", &[&token, "--locality=side=in"])?;
        let endpoint = cluster.join(new)?.settings.endpoint();
        wait_for("the port", TIMEOUT, || std::net::TcpStream::connect(&endpoint).ok())?;
        let early = Traffic::start(&[endpoint], &keyspaces)?;
        converged(&own, |top| top["nodes"][5]["replicas"].as_u64() > Some(0))?;
        traffic.check("join").and(early.check("at the new node"))?;

        // The replicas of the clients' own nodes move away, too.
        keyspaces.iter().try_for_each(|name| {
            run(&own, &format!("keyspace update {name} --constraint side=in")).map(drop)
        })?;
        run(&own, "node decommission m1; node decommission m2")?;
        converged(&own, |top| top["nodes"][2]["replicas"] == 0)?;
        traffic.check("decommission").and(early.check("decommission"))?;

        ensure!(
            waiter.try_wait()?.is_none() && entries(2)? == queue,
            "the lock has kept its queue"
        );
        output(Command::new("kill").arg(holder.id().to_string()))?;
        holder.wait()?;
        ensure!(waiter.wait()?.success());
        Ok(())
    })());
}

#[test]
#[ignore = "night: needs the server's binary"]
fn a_node_that_stops_tells_its_watches_their_progress() {
    check(block_on(async {
        let files = Files::new()?;
        let mut cluster = five(&files, |_| {})?;
        for at in [0, 4] {
            let client = Client::new(&cluster.servers[at].settings.endpoint())?.with_keyspace("a");
            let (_requests, mut responses, revision) = watch_all(&client).await?;
            cluster.servers[at].terminate()?;
            let last = next_response(&mut responses).await?;
            ensure!(
                last.events.is_empty()
                    && last.header.is_some_and(|header| header.revision == revision),
                "{last:?}"
            );
            ensure!(next_response(&mut responses).await.is_err());
        }
        Ok(())
    }));
}

#[test]
#[ignore = "night: needs the server's binary"]
fn a_pause_of_the_leader_fails_no_write() {
    check((|| {
        let files = Files::new()?;
        let mut cluster = five(&files, |_| {})?;
        let traffic = Traffic::start(&endpoints(&cluster.servers), &["a"])?;
        for _ in 0..3 {
            // After a pause, the leadership moves back to m2. Meanwhile the list may name no leader.
            let index = wait_for("a leader", TIMEOUT, || {
                let all = leaders(&cluster.endpoints()).ok()?;
                cluster.servers.iter().position(|one| one.settings.name == all["a"])
            })?;
            let paused = &mut cluster.servers[index];
            paused.pause()?;
            std::thread::sleep(Duration::from_secs(5));
            paused.resume()?;
            traffic.check(&format!("after a pause of {}", paused.settings.name))?;
        }
        Ok(())
    })());
}

#[test]
#[ignore = "night: needs the server's binary"]
fn a_node_with_a_slow_disk_gives_up_its_leaders_once_and_leases_expire() {
    check((|| {
        let (files, mut slow) = (Files::new()?, None);
        let cluster = five(&files, |node| {
            slow = slow.take().or_else(|| (node.name == "m2").then(|| SlowSyncs::prepare(node)))
        })?;
        let (slow, first) = (slow.context("no node m2")??, cluster.servers[0].settings.endpoint());
        wait_for("the leader", TIMEOUT, || leaders(&first).ok().filter(|all| all["a"] == "m2"))?;
        let traffic = Traffic::start(&endpoints(&cluster.servers[3..]), &["a"])?;
        let term = || {
            json(run(&first, "--keyspace a get k -w json"))?["header"]["raft_term"]
                .as_u64()
                .context("no term")
        };
        let lease = json(run(&first, "--keyspace a lease grant 10 -w json"))?["ID"]
            .as_i64()
            .context("no lease")?;
        let (before, began) = (term()?, Instant::now());
        slow.set(true)?;
        wait_for_status(&first, "the disk of node m2 is slow")?;
        let ttl = || run(&first, &format!("--keyspace a lease timetolive {lease:x}")).ok();
        wait_for("the expiry", TIMEOUT, || ttl().filter(|text| text.contains("expired")))?;
        let expired_after = began.elapsed();
        std::thread::sleep(Duration::from_secs(25).saturating_sub(expired_after));
        let elections = term()? - before;
        println!(
            "{elections} elections in 25 s; the lease of 10 s has expired after {expired_after:?}"
        );
        ensure!(
            elections <= 2
                && expired_after < Duration::from_secs(16)
                && leaders(&first)?["a"] != "m2"
        );
        traffic.check("with a slow disk")?;
        slow.set(false)?;
        wait_for("the return", TIMEOUT, || leaders(&first).ok().filter(|all| all["a"] == "m2"))
            .map(drop)
    })());
}

/// Replaces the certificates by ones with RSA 2048, whose handshakes are expensive.
fn with_rsa(files: &Files) -> Result<()> {
    let request = "req -x509 -newkey rsa:2048 -nodes -days 30";
    let lines = [
        format!("{request} -subj /CN=ca -keyout @ca.key -out @ca.crt"),
        format!(
            "{request} -subj /CN=server -CA @ca.crt -CAkey @ca.key -addext subjectAltName=IP:127.0.0.1 \
             -addext basicConstraints=CA:FALSE -keyout @server.key -out @server.crt"
        ),
    ];
    lines
        .iter()
        .try_for_each(|line| output(Command::new("openssl").args(files.flags(line))).map(drop))
}

#[test]
#[ignore = "night: needs openssl"]
fn thousands_of_forwarded_watches_survive_their_leader() {
    const WATCHES: usize = 2100;
    check(block_on(async {
        let files = Files::new()?;
        with_rsa(&files)?;
        rustix::process::setrlimit(
            rustix::process::Resource::Nofile,
            rustix::process::Rlimit { current: Some(8192), maximum: Some(8192) },
        )?;
        let mut cluster = five(&files, |_| {})?;
        let outside = endpoints(&cluster.servers[3..]);
        wait_for("the leader", TIMEOUT, || {
            leaders(&outside[0]).ok().filter(|all| all["a"] == "m2")
        })?;
        let mut watches = JoinSet::new();
        for number in 0..WATCHES {
            let client = Client::new(&outside[number % 2])?.with_keyspace("a");
            let (requests, mut responses, _) = watch_all(&client).await?;
            watches.spawn(async move {
                let _open = (client, requests);
                next_response(&mut responses).await
            });
        }
        cluster.servers[1].kill()?;
        let (client, began) = (Client::new(&outside[0])?.with_keyspace("a"), Instant::now());
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        while client.call::<_, ()>(method::kv::PUT, &put).await.is_err() {
            ensure!(began.elapsed() < TIMEOUT, "no put succeeds");
        }
        let written_after = began.elapsed();
        for response in tokio::time::timeout(TIMEOUT, watches.join_all()).await? {
            ensure!(
                response?
                    .events
                    .first()
                    .and_then(|event| event.kv.as_ref())
                    .is_some_and(|kv| kv.version == 1)
            );
        }
        println!(
            "a put after {written_after:?}; all {WATCHES} watches deliver after {:?}",
            began.elapsed()
        );
        ensure!(began.elapsed() < Duration::from_secs(15));
        Ok(())
    }));
}
