//! Many leases of one client.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use e2e::cluster::Cluster;
use e2e::rpc::{Client, block_on};
use e2e::tools::subject;
use prost::Message as _;
use proto::etcdserverpb as pb;
use proto::method::lease;
use tokio::sync::mpsc;

/// The time to live of each lease.
const TTL_S: i64 = 20;

/// Clients that write all the time. A keep-alive waits until their last write is applied.
const WRITERS: u32 = 16;

fn variable(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |value| Ok(value.parse()?))
}

/// Like etcd's Go client, renews all leases on one stream, each after a third of its time to live. The stream is
/// connected to the leader, then to a follower. `QUORATE_LEASES` is the number of leases (default: 10,000),
/// `QUORATE_SECONDS` the duration for each member (default: 25). Meanwhile, other clients write. No lease may expire.
#[test]
#[ignore = "night: needs the server's binary"]
fn many_leases_on_one_stream_stay_alive() -> Result<()> {
    let (count, seconds) = (variable("QUORATE_LEASES", 10_000)?, variable("QUORATE_SECONDS", 25)?);
    let cluster = Cluster::start(&subject()?, 3)?;
    block_on(async {
        let endpoints: Vec<String> =
            cluster.servers.iter().map(|server| server.settings.endpoint()).collect();
        let writer = client::Client::new(client::Config::new(&endpoints)?);
        let leader = writer.find_leader().await?;
        let puts = Arc::new(AtomicU64::new(0));
        for number in 0..WRITERS {
            let (writer, puts) = (writer.clone(), Arc::clone(&puts));
            tokio::spawn(async move {
                loop {
                    let put = writer.put(client::Put::new(format!("k{number}"), "v")).await;
                    puts.fetch_add(u64::from(put.is_ok()), Ordering::Relaxed);
                }
            });
        }
        let leader = leader.to_string();
        let is_leader = |endpoint: &&String| endpoint.contains(&leader);
        let follower = endpoints.iter().find(|one| !is_leader(one)).context("a follower")?;
        let leader = endpoints.iter().find(is_leader).context("the leader")?;
        for endpoint in [leader, follower] {
            let alive = keep_alive(&Client::new(endpoint)?, count, seconds).await?;
            let puts = puts.swap(0, Ordering::Relaxed);
            println!("{endpoint}: {alive} of {count} leases outlived {seconds} s and {puts} puts");
            ensure!(puts > u64::from(WRITERS) * seconds, "the cluster was not under load");
            ensure!(alive == count, "{} leases have expired", count - alive);
        }
        Ok(())
    })
}

/// Grants leases, renews them for some time, and returns how many are alive.
async fn keep_alive(client: &Client, count: u64, seconds: u64) -> Result<u64> {
    let mut ids = Vec::new();
    for _ in 0..count.div_ceil(500) {
        let grants: Vec<_> = (0..500.min(count - ids.len() as u64))
            .map(|_| {
                let client = client.clone();
                let request = pb::LeaseGrantRequest { ttl: TTL_S, id: 0 };
                tokio::spawn(async move {
                    client.call::<_, pb::LeaseGrantResponse>(lease::GRANT, &request).await
                })
            })
            .collect();
        for grant in grants {
            let grant = grant.await?.map_err(|error| anyhow::anyhow!("{error:?}"))?;
            ids.push(grant.id);
        }
    }
    let (sender, receiver) = mpsc::channel(1024);
    let mut responses =
        client.stream(lease::KEEP_ALIVE, receiver).await.map_err(|e| anyhow::anyhow!("{e:?}"))?;
    let reading = tokio::spawn(async move { while let Ok(Some(_)) = responses.message().await {} });
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut next_round = Instant::now();
    while Instant::now() < end {
        for &id in &ids {
            sender.send(pb::LeaseKeepAliveRequest { id }.encode_to_vec().into()).await?;
        }
        next_round += Duration::from_secs(TTL_S.unsigned_abs()) / 3;
        tokio::time::sleep_until(next_round.into()).await;
    }
    let response: pb::LeaseLeasesResponse = client
        .call(lease::LEASES, &pb::LeaseLeasesRequest {})
        .await
        .map_err(|error| anyhow::anyhow!("{error:?}"))?;
    reading.abort();
    let alive: std::collections::HashSet<i64> = response.leases.iter().map(|one| one.id).collect();
    Ok(ids.iter().filter(|id| alive.contains(id)).count() as u64)
}
