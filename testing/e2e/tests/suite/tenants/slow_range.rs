//! A long deletion in one range must not block another range on the same members.
//!
//! While one range deletes all of its keys, a client writes to another range. Its rate of puts must not drop to less
//! than a fifth of the rate before. It would drop to almost zero if the deletion were evaluated or applied on the
//! core thread.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use client::{Client, Config, Delete, Put, Txn};
use e2e::cluster::Cluster;
use e2e::rpc::block_on;
use e2e::tools::subject;

const SLOW: &str = "slow";
const OTHER: &str = "other";
/// The number of puts in a transaction, and of concurrent transactions, that create the keys.
const PUTS: u64 = 100;
const LOADERS: usize = 8;
/// How long the rate of puts is measured before the deletion.
const BEFORE: Duration = Duration::from_secs(1);
/// How long the client waits for the deletion. Members wait for a shorter time, after which the outcome is unknown.
const DELETION_MAX: Duration = Duration::from_secs(60);
/// The rate of puts may decrease by at most this factor.
const SLOWDOWN_MAX: u128 = 5;

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

async fn load(slow: &Client, keys: u64) -> Result<()> {
    let mut loaders = tokio::task::JoinSet::new();
    for loader in 0..LOADERS {
        let slow = slow.clone();
        loaders.spawn(async move {
            for batch in (0..keys / PUTS).skip(loader).step_by(LOADERS) {
                let puts = (0..PUTS).map(|n| Put::new(format!("k{:08}", batch * PUTS + n), "v"));
                slow.txn(Txn::new().then(puts)).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(loader) = loaders.join_next().await {
        loader??;
    }
    Ok(())
}

/// Puts a key of the other range again and again until `is_over`. Returns how long each put took.
async fn puts(other: &Client, mut is_over: impl FnMut() -> bool) -> Result<Vec<Duration>> {
    let mut took = Vec::new();
    while !is_over() {
        let began = Instant::now();
        other.put(Put::new("k", "v")).await?;
        took.push(began.elapsed());
    }
    Ok(took)
}

fn summary(what: &str, mut took: Vec<Duration>) -> String {
    took.sort();
    let at = |part: usize| took.get((took.len() * part / 100).min(took.len() - 1));
    let ms = |took: Option<&Duration>| took.map_or(0.0, |took| took.as_secs_f64() * 1e3);
    let (p50, p99, max) = (ms(at(50)), ms(at(99)), ms(took.last()));
    format!("{what}: {} puts, p50 {p50:.1}, p99 {p99:.1}, max {max:.1} ms", took.len())
}

/// `QUORATE_KEYS` sets the number of keys.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn a_long_deletion_delays_no_other_range() {
    let keys = number("QUORATE_KEYS", 100_000);
    block_on(async {
        let program = subject()?;
        let cluster = Cluster::start(&program, 3)?;
        let endpoints: Vec<String> =
            cluster.servers.iter().map(|server| server.settings.endpoint()).collect();
        let mut config = Config::new(&endpoints)?;
        config.request_timeout = DELETION_MAX;
        let client = Client::new(config);
        for name in [SLOW, OTHER].map(str::to_owned) {
            let request = proto::quorate::v1::KeyspaceCreateRequest { name, ..Default::default() };
            client.keyspace_create(&request).await?;
        }
        let (slow, other) = (client.in_keyspace(SLOW), client.in_keyspace(OTHER));
        load(&slow, keys).await.context("the keys")?;
        let end = Instant::now() + BEFORE;
        let before = puts(&other, || Instant::now() >= end).await?;
        let began = Instant::now();
        let deletes = {
            let slow = slow.clone();
            tokio::spawn(async move { slow.delete(Delete::prefix("k")).await })
        };
        let during = puts(&other, || deletes.is_finished()).await?;
        let took = began.elapsed();
        let deleted = deletes.await?.context("the deletion")?.deleted;
        ensure!(deleted == i64::try_from(keys / PUTS * PUTS)?, "{deleted} keys are deleted");
        let expected = before.len() as u128 * took.as_micros() / BEFORE.as_micros();
        let (count, required) = (during.len() as u128, expected / SLOWDOWN_MAX);
        println!("{}", summary("before", before));
        println!("{}", summary(&format!("while {deleted} keys were deleted, {took:.2?}"), during));
        ensure!(count >= required, "only {count} puts in {took:?}, {required} are required");
        Ok(())
    })
    .unwrap_or_else(|error| panic!("{error:#}"));
}
