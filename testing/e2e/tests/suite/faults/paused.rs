//! A leader that was paused for longer than its range lease must not return stale data.
//!
//! 1. SIGSTOP pauses the leader.
//! 2. A put succeeds at another member, so there is a new leader.
//! 3. Clients send gets to the paused leader. They wait in its sockets.
//! 4. SIGCONT continues the leader. It receives the gets at once, before it learns that its lease has expired. Its
//!    state still contains the old value.
//!
//! Each get was sent after the put had succeeded, so a response with the old value is stale.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use e2e::cluster::Cluster;
use e2e::rpc::{Client, block_on};
use e2e::tools::{Program, subject};
use proto::etcdserverpb as pb;
use proto::method;
use tokio::task::JoinSet;

const KEY: &[u8] = b"paused";
const ROUNDS: u32 = 8;
/// The number of gets, each on its own connection, that the paused member receives when it continues.
const READERS: usize = 24;
/// The maximum time until a new leader is elected, and until the continued member responds.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The numbers of responses to the gets of all rounds.
#[derive(Debug, Default)]
struct Responses {
    current: usize,
    stale: usize,
    failed: usize,
}

struct Readers {
    all: Vec<Client>,
    serializable: bool,
}

impl Readers {
    fn get(&self) -> pb::RangeRequest {
        pb::RangeRequest {
            key: KEY.to_vec().into(),
            serializable: self.serializable,
            ..Default::default()
        }
    }

    /// Sends a get on every connection, without waiting for the responses. A failed get returns `None`.
    fn send(&self) -> JoinSet<Option<Vec<u8>>> {
        let mut sent = JoinSet::new();
        for reader in &self.all {
            let (reader, get) = (reader.clone(), self.get());
            sent.spawn(async move {
                let call = reader.call::<_, pb::RangeResponse>(method::kv::RANGE, &get);
                let response = tokio::time::timeout(TIMEOUT, call).await.ok()?.ok()?;
                Some(response.kvs.first().map(|pair| pair.value.to_vec()).unwrap_or_default())
            });
        }
        sent
    }
}

async fn put(member: &Client, value: &str) -> bool {
    let put = pb::PutRequest {
        key: KEY.to_vec().into(),
        value: value.as_bytes().to_vec().into(),
        ..Default::default()
    };
    let call = member.call::<_, pb::PutResponse>(method::kv::PUT, &put);
    matches!(tokio::time::timeout(Duration::from_millis(500), call).await, Ok(Ok(_)))
}

/// Retries a put at one of `members` after the other until it succeeds.
async fn put_until_success(members: &[&Client], value: &str) -> Result<()> {
    let end = Instant::now() + TIMEOUT;
    while Instant::now() < end {
        for member in members {
            if put(member, value).await {
                return Ok(());
            }
        }
    }
    bail!("no put succeeds within {} s", TIMEOUT.as_secs())
}

/// Waits until all members report the same leader, and returns its index.
async fn leader(members: &[Client]) -> Result<usize> {
    let end = Instant::now() + TIMEOUT;
    while Instant::now() < end {
        let mut reported = Vec::new();
        for member in members {
            let call = member
                .call::<_, pb::StatusResponse>(method::maintenance::STATUS, &pb::StatusRequest {});
            if let Ok(Ok(status)) = tokio::time::timeout(Duration::from_millis(500), call).await {
                reported.push((status.header.unwrap_or_default().member_id, status.leader));
            }
        }
        if reported.len() == members.len()
            && reported.iter().all(|(_, leader)| *leader == reported[0].1)
            && let Some(index) = reported.iter().position(|(id, leader)| id == leader)
        {
            return Ok(index);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    bail!("the members do not agree on a leader within {} s", TIMEOUT.as_secs())
}

async fn round(
    cluster: &mut Cluster,
    members: &[Client],
    serializable: bool,
    number: u32,
) -> Result<Responses> {
    let paused = leader(members).await?;
    let others: Vec<&Client> = members
        .iter()
        .enumerate()
        .filter(|(index, _)| *index != paused)
        .map(|(_, one)| one)
        .collect();
    let (old, new) = (format!("old {number}"), format!("new {number}"));
    put_until_success(&[&members[paused]], &old).await?;
    let endpoint = cluster.servers[paused].settings.endpoint();
    let all = (0..READERS).map(|_| Client::new(&endpoint)).collect::<Result<Vec<_>>>()?;
    let readers = Readers { all, serializable };
    // These gets open the connections. They also make sure that the leader has a lease.
    for value in readers.send().join_all().await {
        ensure!(value.as_deref() == Some(old.as_bytes()), "before the pause: {value:?}");
    }
    cluster.servers[paused].pause()?;
    let put = put_until_success(&others, &new).await;
    let gets = readers.send();
    // Wait until the gets have arrived in the sockets of the paused member.
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.servers[paused].resume()?;
    put.context("while the leader was paused")?;
    let mut responses = Responses::default();
    for value in gets.join_all().await {
        match value {
            Some(value) if value == new.as_bytes() => responses.current += 1,
            Some(value) if value == old.as_bytes() => responses.stale += 1,
            Some(value) => bail!("unexpected value: {}", String::from_utf8_lossy(&value)),
            None => responses.failed += 1,
        }
    }
    Ok(responses)
}

async fn run(program: &Program, serializable: bool) -> Result<Responses> {
    let mut cluster = Cluster::start(program, 3)?;
    let endpoints: Vec<String> =
        cluster.servers.iter().map(|server| server.settings.endpoint()).collect();
    let members = endpoints.iter().map(|one| Client::new(one)).collect::<Result<Vec<_>>>()?;
    let mut sum = Responses::default();
    for number in 1..=ROUNDS {
        let responses = round(&mut cluster, &members, serializable, number).await;
        let responses = responses.with_context(|| format!("round {number}"))?;
        println!("paused: round {number} of {ROUNDS}: {responses:?}");
        sum.current += responses.current;
        sum.stale += responses.stale;
        sum.failed += responses.failed;
    }
    Ok(sum)
}

#[test]
#[ignore = "night: needs the server's binary"]
fn a_leader_returns_no_stale_data_after_a_long_pause() {
    let subject = subject().expect("the server under test");
    let responses = block_on(run(&subject, false)).unwrap_or_else(|error| panic!("{error:#}"));
    assert_eq!(responses.stale, 0, "{responses:?}");
    // Most gets must wait for the new leader instead of failing.
    assert!(responses.current > responses.failed, "{responses:?}");
}

/// Serializable reads may return stale data, so this test must detect them.
#[test]
#[ignore = "night: needs the server's binary"]
fn stale_serializable_reads_are_detected() {
    let subject = subject().expect("the server under test");
    let responses = block_on(run(&subject, true)).unwrap_or_else(|error| panic!("{error:#}"));
    assert!(responses.stale > 0, "{responses:?}");
}

/// Pauses a follower for longer than a short limit. It must then wait for the writes that it has missed. With a long
/// limit it responds even without a quorum, and reports at least the time since the oldest write that it lacks.
#[test]
#[ignore = "night: needs the server's binary"]
fn stale_reads_keep_their_limit() {
    const SHORT: Duration = Duration::from_millis(200);
    const LONG: Duration = Duration::from_secs(3600);
    let test = async {
        let mut cluster = Cluster::start(&e2e::tools::quorate()?, 3)?;
        let endpoints = Vec::from_iter(cluster.servers.iter().map(|one| one.settings.endpoint()));
        let members = endpoints.iter().map(|one| Client::new(one)).collect::<Result<Vec<_>>>()?;
        let (follower, others) = ((leader(&members).await? + 1) % 3, [1, 2]);
        let others = others.map(|offset| (follower + offset) % 3);
        let writers = others.map(|other| &members[other]);
        let reader = client::Client::new(client::Config::new([&endpoints[follower]])?);
        let read = async |limit| reader.get_stale(client::Get::key(KEY), limit).await;
        for round in 0..3 {
            read(SHORT).await?;
            cluster.servers[follower].pause()?;
            put_until_success(&writers, &round.to_string()).await?;
            let acknowledged = Instant::now();
            tokio::time::sleep(SHORT).await;
            let missed = acknowledged.elapsed();
            let resume = async {
                tokio::time::sleep(Duration::from_millis(100)).await;
                cluster.servers[follower].resume()
            };
            let (long, short, resumed) = tokio::join!(read(LONG), read(SHORT), resume);
            let (long, short, ()) = (long?, short?, resumed?);
            let is_current = |read: &client::Stale<pb::RangeResponse>| {
                read.response.kvs.first().is_some_and(|pair| pair.value == round.to_string())
            };
            ensure!(is_current(&short) && short.staleness <= SHORT, "{short:?}");
            ensure!(is_current(&long) || long.staleness >= missed, "{long:?} after {missed:?}");
        }
        others.iter().try_for_each(|&other| cluster.servers[other].kill())?;
        tokio::time::sleep(SHORT).await;
        let alone = read(LONG).await?;
        ensure!(alone.staleness >= SHORT && alone.response.kvs[0].value == "2", "{alone:?}");
        let refused = tokio::time::timeout(SHORT, read(SHORT)).await;
        ensure!(!matches!(refused, Ok(Ok(_))), "{refused:?}");
        Ok(())
    };
    block_on(test).unwrap_or_else(|error| panic!("{error:#}"));
}
