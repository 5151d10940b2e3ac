//! Measures keyspaces with placement rules on nine nodes in three regions. The proxies add the round trips.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use proto::{etcdserverpb as pb, method, quorate::v1};
use tokio::time::{Instant, sleep, timeout};

use super::net::Slot;
use super::testbed::{RECOVERY, Testbed};
use crate::rpc::Client;
use crate::tools::Program;

const REGIONS: [&str; 3] = ["eu", "us", "asia"];
const NODES_PER_REGION: usize = 3;

/// The round trips between the nodes of two regions.
const ROUND_TRIP_MS: [[u64; 3]; 3] = [[20, 100, 200], [100, 20, 150], [200, 150, 20]];

/// The number of puts in a measurement.
const PUTS: usize = 100;

fn region_of(slot: Slot) -> usize {
    (slot - 1) / NODES_PER_REGION
}

/// Runs inside of the namespaces of [`super::host::enter`]. Fails if a keyspace does not survive the loss of a region.
pub async fn run(program: &Program) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let in_region =
        |slot| program.clone().with(&[&format!("--locality=region={}", REGIONS[region_of(slot)])]);
    let programs: Vec<Program> = (1..=REGIONS.len() * NODES_PER_REGION).map(in_region).collect();
    let mut testbed = Testbed::build(&programs, directory.path(), 0, 0, None).await?;
    for from in testbed.slots() {
        for to in testbed.slots() {
            let round_trip = ROUND_TRIP_MS[region_of(from)][region_of(to)];
            testbed.proxies.link(from, to).latency_ms.store(round_trip / 2, Ordering::SeqCst);
        }
    }
    let outcome = measure(&mut testbed).await.with_context(|| testbed.logs());
    for member in &mut testbed.members {
        member.kill()?;
        member.volume.remove()?;
    }
    outcome
}

async fn measure(testbed: &mut Testbed) -> Result<()> {
    let in_eu = vec!["region=eu".to_owned()];
    let pinned = v1::Rules { constraints: in_eu.clone(), ..Default::default() };
    let global =
        v1::Rules { leader_preferences: in_eu, survive: "region".to_owned(), ..Default::default() };
    for (name, rules, round_trip) in
        [("pinned", pinned, ROUND_TRIP_MS[0][0]), ("global", global, ROUND_TRIP_MS[0][1])]
    {
        testbed.create_keyspace(name, None, rules, 1).await?;
        let leader = leader_in_first_region(testbed, name).await?;
        print_latencies(testbed, name, &leader, Duration::from_millis(round_trip)).await?;
    }
    for slot in 1..=NODES_PER_REGION {
        testbed.member(slot).kill()?;
    }
    for slot in NODES_PER_REGION + 1..=testbed.members.len() {
        let client = testbed.connection(slot).with_keyspace("global");
        let outage = put(&client, PUTS).await?;
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let found: pb::RangeResponse = client.call(method::kv::RANGE, &all).await?;
        ensure!(found.kvs.len() == PUTS + 1, "only {} keys are left", found.kvs.len());
        println!(
            "global without the region eu: a put through m{slot} took {} ms, no key is lost",
            outage.as_millis()
        );
    }
    Ok(())
}

/// A linearizable get needs the same messages as a put, but no disk. A serializable get only needs the way between the
/// client and the leader, which is no part of a commit.
async fn print_latencies(
    testbed: &Testbed,
    name: &str,
    leader: &Client,
    round_trip: Duration,
) -> Result<()> {
    let mut times = [Vec::new(), Vec::new(), Vec::new()];
    take_lateness(testbed);
    for number in 0..PUTS {
        times[0].push(put(leader, number).await?);
        times[1].push(get(leader, false).await?);
        // The other calls find idle threads, too.
        sleep(round_trip / 2).await;
        times[2].push(get(leader, true).await?);
    }
    let actual = round_trip + 2 * take_lateness(testbed);
    println!("{name}: the proxies are set to {round_trip:?}, and take {actual:.1?} on average");
    for (what, mut times) in ["put", "get", "serializable get"].into_iter().zip(times) {
        times.sort();
        let (p50, p99) = (times[PUTS / 2], times[PUTS * 99 / 100 - 1]);
        let [of_set, of_actual] = [round_trip, actual].map(|trip| p50.div_duration_f64(trip));
        println!(
            "{name}: {what} p50 {p50:.1?}, p99 {p99:.1?}; p50 is {of_set:.3}x the first, {of_actual:.3}x the second"
        );
    }
    Ok(())
}

async fn get(client: &Client, serializable: bool) -> Result<Duration> {
    let (began, get) =
        (Instant::now(), pb::RangeRequest { key: "0".into(), serializable, ..Default::default() });
    client.call::<_, ()>(method::kv::RANGE, &get).await?;
    Ok(began.elapsed())
}

/// By how much the proxies in the first region have exceeded their delays since the last call, on average.
fn take_lateness(testbed: &Testbed) -> Duration {
    let (mut late_us, mut chunks) = (0, 0);
    for from in 1..=NODES_PER_REGION {
        for to in 1..=NODES_PER_REGION {
            let link = testbed.proxies.link(from, to);
            late_us += link.lateness.total_us.swap(0, Ordering::Relaxed);
            chunks += link.lateness.chunks.swap(0, Ordering::Relaxed);
        }
    }
    Duration::from_micros(late_us / chunks.max(1))
}

async fn leader_in_first_region(testbed: &Testbed, keyspace: &str) -> Result<Client> {
    let end = Instant::now() + RECOVERY;
    loop {
        for slot in 1..=NODES_PER_REGION {
            let client = testbed.connection(slot).with_keyspace(keyspace);
            put(&client, 0).await?;
            let status: pb::StatusResponse = client.call(method::maintenance::STATUS, &()).await?;
            if status.leader == testbed.id(slot).await? {
                return Ok(client);
            }
        }
        ensure!(Instant::now() < end, "the leader of {keyspace} is not in the region eu");
    }
}

/// Retries a put until it succeeds, and returns how long that took.
async fn put(client: &Client, number: usize) -> Result<Duration> {
    let (began, put) =
        (Instant::now(), pb::PutRequest { key: number.to_string().into(), ..Default::default() });
    while !matches!(timeout(RECOVERY, client.call(method::kv::PUT, &put)).await, Ok(Ok(()))) {
        ensure!(began.elapsed() < RECOVERY, "no put has succeeded");
        sleep(Duration::from_millis(20)).await;
    }
    Ok(began.elapsed())
}
