//! Network links between members that are interrupted for a long time, and slow links.
//!
//! Each test runs in its own network namespace. It needs root, `unshare`, `ip`, `tc` and `iptables`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use e2e::cluster::Cluster;
use e2e::network::call;
use e2e::rpc::{Client, block_on};
use e2e::tools::subject;
use proto::etcdserverpb as pb;
use proto::method;
use tokio::task::JoinSet;

fn in_own_network(scenario: impl Future<Output = Result<()>>) {
    e2e::network::in_own_network(|| block_on(scenario));
}

fn start() -> Result<(Cluster, Vec<Client>)> {
    let cluster = Cluster::start(&subject()?, 3)?;
    let endpoints = cluster.servers.iter().map(|server| server.settings.endpoint());
    let clients = endpoints.map(|one| Client::new(&one)).collect::<Result<Vec<_>>>()?;
    Ok((cluster, clients))
}

fn peer_ports(cluster: &Cluster) -> Vec<u16> {
    cluster.servers.iter().map(|server| server.settings.peer_port).collect()
}

async fn status(member: &Client) -> Result<pb::StatusResponse> {
    let call = member.call(method::maintenance::STATUS, &pb::StatusRequest {});
    call.await.map_err(|error| anyhow::anyhow!("{error:?}"))
}

async fn put(member: Client, key: String, bytes: usize) -> Result<()> {
    let put = pb::PutRequest { key: key.into(), value: vec![b'v'; bytes].into(), ..<_>::default() };
    let call = member.call::<_, pb::PutResponse>(method::kv::PUT, &put);
    call.await.map(drop).map_err(|error| anyhow::anyhow!("{error:?}"))
}

/// Retries a put at a member until it succeeds. Returns how long this took. Each attempt has a timeout of half a
/// second.
async fn put_until_success(member: &Client, timeout: Duration) -> Result<Duration> {
    let began = Instant::now();
    while began.elapsed() < timeout {
        let attempt = put(member.clone(), "k".to_owned(), 1);
        if matches!(tokio::time::timeout(Duration::from_millis(500), attempt).await, Ok(Ok(()))) {
            return Ok(began.elapsed());
        }
    }
    bail!("no put succeeds within {} s", timeout.as_secs())
}

/// How long the links are interrupted. TCP doubles the interval between two retransmissions. After this time, the
/// next retransmission of either side is nearly 20 s away.
const OUTAGE: Duration = Duration::from_secs(31);
/// The time within which members must serve again. A new connection and an election take less.
const RECOVERY: Duration = Duration::from_secs(10);

async fn interrupt_all_links() -> Result<()> {
    let (cluster, clients) = start()?;
    let rules: Vec<String> = peer_ports(&cluster)
        .iter()
        .flat_map(|port| {
            ["--dport", "--sport"].map(|side| format!("INPUT -p tcp {side} {port} -j DROP"))
        })
        .collect();
    rules.iter().for_each(|rule| call("iptables", &format!("-A {rule}")));
    tokio::time::sleep(OUTAGE).await;
    let put = put_until_success(&clients[0], Duration::from_secs(1)).await;
    ensure!(put.is_err(), "a put has succeeded without links");
    rules.iter().for_each(|rule| call("iptables", &format!("-D {rule}")));
    for (number, client) in (1..).zip(&clients) {
        let took = put_until_success(client, RECOVERY).await;
        let took = took.with_context(|| format!("m{number} after the outage"))?;
        println!("links: m{number} serves after {took:?}");
    }
    Ok(())
}

#[test]
#[ignore = "night: needs root and iptables"]
fn members_serve_soon_after_an_outage_of_all_links() {
    in_own_network(interrupt_all_links());
}

/// Limits the rate between members, but not for clients.
fn slow_down(cluster: &Cluster, rate: &str) {
    call("tc", "qdisc add dev lo root handle 1: htb default 1");
    call("tc", "class add dev lo parent 1: classid 1:1 htb rate 10gbit quantum 60000");
    call("tc", &format!("class add dev lo parent 1: classid 1:2 htb rate {rate} quantum 60000"));
    // The queue holds 0.2 s of traffic, like that of a switch.
    call("tc", "qdisc add dev lo parent 1:2 bfifo limit 2500000");
    for port in peer_ports(cluster) {
        for side in ["--dport", "--sport"] {
            let rule = format!("OUTPUT -p tcp {side} {port} -j CLASSIFY --set-class 1:2");
            call("iptables", &format!("-t mangle -A {rule}"));
        }
    }
}

/// Large values fill the slow links for more than a second at a time. Liveness messages must still arrive in time, or
/// the leader would lose its support.
async fn write_large_values() -> Result<()> {
    let (cluster, clients) = start()?;
    let before = status(&clients[0]).await?;
    let leader = {
        let mut found = None;
        for client in &clients {
            let status = status(client).await?;
            if status.header.unwrap_or_default().member_id == status.leader {
                found = Some(client.clone());
            }
        }
        found.context("there is no leader")?
    };
    slow_down(&cluster, "100mbit");
    let (began, mut done) = (Instant::now(), 0);
    while began.elapsed() < Duration::from_secs(10) {
        let mut puts = JoinSet::new();
        for number in 0..16 {
            puts.spawn(put(leader.clone(), format!("k{number}"), 1_000_000));
        }
        while let Some(result) = puts.join_next().await {
            result.context("a put")??;
            done += 1;
        }
    }
    let after = status(&clients[0]).await?;
    println!("links: {done} puts of 1 MB; term {} -> {}", before.raft_term, after.raft_term);
    ensure!(before.raft_term == after.raft_term, "there was an election");
    Ok(())
}

#[test]
#[ignore = "night: needs root and iptables"]
fn large_values_on_slow_links_cause_no_election() {
    in_own_network(write_large_values());
}
