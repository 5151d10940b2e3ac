//! Prints how long writers pause at a promotion, and how far the copy lags behind an etcd that is saturated with puts.
//!
//! `QUORATE_DATA_MIB` is the size of the large source, which has a key for each KiB and a lease for each 100 keys. The times
//! depend on the machine, so the test fails only if a call fails or the copy never catches up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use e2e::follow::{Migration, RUNTIME, Side, variable};
use e2e::rpc::Client;
use proto::etcdserverpb as pb;
use proto::method::kv;
use tokio::task::JoinSet;

/// How long the writers run without a promotion, for comparison, and after it.
const CALM: Duration = Duration::from_secs(3);
const SATURATION_S: u64 = 20;

/// Clients that put without a pause.
struct Writers {
    tasks: JoinSet<Result<Duration>>,
    stop: Arc<AtomicBool>,
}

impl Writers {
    fn start(side: &Side, per_member: usize) -> Result<Self> {
        let mut writers = Self { tasks: JoinSet::new(), stop: Arc::default() };
        for member in 0..side.endpoints.len() {
            let connection = side.connect(member, None)?;
            connection.revision()?;
            for number in 0..per_member {
                let task = write(
                    connection.client.clone(),
                    format!("w/{member}/{number}"),
                    Arc::clone(&writers.stop),
                );
                writers.tasks.spawn_on(task, RUNTIME.handle());
            }
        }
        Ok(writers)
    }

    /// Returns the duration of the slowest put.
    fn stop(self) -> Result<Duration> {
        self.stop.store(true, Ordering::Relaxed);
        let all = RUNTIME.block_on(self.tasks.join_all());
        all.into_iter().try_fold(Duration::ZERO, |slowest, one| Ok(slowest.max(one?)))
    }
}

async fn write(client: Client, key: String, stop: Arc<AtomicBool>) -> Result<Duration> {
    let put =
        pb::PutRequest { key: key.into(), value: vec![b'v'; 256].into(), ..Default::default() };
    let mut slowest = Duration::ZERO;
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        client.call::<_, ()>(kv::PUT, &put).await?;
        slowest = slowest.max(began.elapsed());
    }
    Ok(slowest)
}

fn measure_pause(migration: &Migration, data_mib: u64) -> Result<()> {
    let direct = migration.source.connect(0, None)?;
    let value = "v".repeat(1 << 10);
    for batch in 1..=i64::try_from(data_mib * 1_024 / 100)? {
        direct.lease_with_key(batch, 100_000)?;
        direct.put_all((0..100).map(|key| format!("k/{batch}/{key}")), &value, None)?;
    }
    let began = Instant::now();
    migration.follow("")?;
    let follow = began.elapsed();
    let writers = Writers::start(&migration.target, 1)?;
    std::thread::sleep(CALM);
    let usual = writers.stop()?;

    let writers = Writers::start(&migration.target, 1)?;
    let began = Instant::now();
    migration.promote("")?;
    let promote = began.elapsed();
    std::thread::sleep(CALM);
    let pause = writers.stop()?;
    println!(
        "{data_mib} MiB: follow {follow:.1?}, promote {promote:.1?}, longest pause of a writer {pause:.0?} ({usual:.0?} before)"
    );
    Ok(())
}

/// The job reports its revisions only from time to time, so the time to catch up includes the wait for a report.
fn measure_lag(migration: &Migration) -> Result<()> {
    migration.follow("")?;
    let direct = migration.source.connect(0, None)?;
    let writers = Writers::start(&migration.source, 100)?;
    let began = Instant::now();
    while began.elapsed().as_secs() < SATURATION_S {
        std::thread::sleep(Duration::from_secs(2));
        let job = migration.job()?;
        let copied = job["done"].as_i64().context("no revision of the copy")?;
        let lag = job["total"].as_i64().context("no revision of the source")? - copied;
        println!(
            "{:.0?}: etcd is at {}; the job has reported {copied}, with a lag of {lag}",
            began.elapsed(),
            direct.revision()?
        );
    }
    writers.stop()?;
    let ended = Instant::now();
    let last = direct.revision()?;
    migration.wait_for_copy(last)?;
    let rate = u128::try_from(last)? * 1_000 / (ended - began).as_millis();
    println!("{rate} puts/s: the job has reported the last one after {:.1?}", ended.elapsed());
    migration.promote("").map(drop)
}

#[test]
#[ignore = "night, alone: measures time"]
fn the_pause_of_writers_and_the_lag_of_the_copy() -> Result<()> {
    for data_mib in [1, variable("QUORATE_DATA_MIB", 200)?] {
        Migration::start(3)?.test(|migration| measure_pause(migration, data_mib))?;
    }
    Migration::start(3)?.test(|migration| measure_lag(migration))
}
