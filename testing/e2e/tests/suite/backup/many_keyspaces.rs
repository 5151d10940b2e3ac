//! Many keyspaces change in every interval, so their backups share packs (B12).

use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::follow::{eventually, variable};
use e2e::provider::Provider;
use e2e::server::{Server, wait_for};
use e2e::shell::{TIMEOUT, json, refused, run};
use e2e::tenants::Tenants;
use e2e::tools::quorate;

/// Three nodes with many keyspaces, which they back up to a bucket.
struct Fleet {
    cluster: Cluster,
    provider: Provider,
    names: Vec<String>,
}

impl Fleet {
    fn start(keyspaces: u64, interval: Duration) -> Result<Self> {
        let cluster = Cluster::start(&quorate()?, 3)?;
        let provider = Provider::start()?;
        let names = Vec::from_iter((0..keyspaces).map(|number| format!("k{number}")));
        let fleet = Self { cluster, provider, names };
        let interval = humantime::format_duration(interval);
        fleet
            .run(&format!("backup enable {} --interval={interval}", fleet.provider.arguments()))?;
        for names in fleet.names.chunks(100) {
            fleet.run(&format!("keyspace create {}", names.join(" ")))?;
        }
        Ok(fleet)
    }

    fn run(&self, line: &str) -> Result<String> {
        run(&self.cluster.endpoints(), line)
    }

    fn writers(&self, names: &[String], pause: Duration) -> Result<Tenants> {
        let servers = self.cluster.servers.iter();
        let endpoints = Vec::from_iter(servers.map(|server| server.settings.endpoint()));
        Tenants::start(&endpoints, names, pause)
    }

    fn packs(&self) -> usize {
        self.provider.bucket().objects.keys().filter(|key| key.contains("/packs/")).count()
    }

    /// Waits until the index says that all keyspaces are complete up to now.
    fn wait_for_backup(&self) -> Result<()> {
        let now_ms = u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())?;
        eventually("a current backup", || {
            // A slow listing also prints its progress.
            let printed = self.run("backup list --keyspace=k1 -w json")?;
            let list = json(Ok(printed.lines().next().unwrap_or_default().to_owned()))?;
            ensure!(list["archives"][0]["complete_ms"].as_u64() >= Some(now_ms), "{list}");
            Ok(())
        })
    }
}

/// The revision of the last put of the writer in a keyspace.
fn last_put(cluster: &Cluster, name: &str) -> Result<i64> {
    let found = json(run(&cluster.endpoints(), &format!("get counter --keyspace={name} -w json")))?;
    found["kvs"][0]["mod_revision"].as_i64().with_context(|| format!("{name}: {found}"))
}

#[test]
#[ignore = "ci: starts two clusters"]
fn a_lost_cluster_is_restored_from_packs_after_one_keyspace_was_erased() -> Result<()> {
    let mut fleet = Fleet::start(40, Duration::from_millis(500))?;
    fleet.run("range split --yes c --keyspace=k39")?;
    let (erased, kept) = fleet.names.split_at(1);
    let pause = Duration::from_millis(250);
    let [erased, writers] = [fleet.writers(erased, pause)?, fleet.writers(kept, pause)?];
    wait_for("several packs of each node", TIMEOUT, || (fleet.packs() > 30).then_some(()))?;
    erased.finish()?;
    fleet.run("keyspace delete k0 --yes")?;
    eventually("the erasure", || fleet.run("backup delete k0 --yes"))?;

    let before = kept.iter().map(|name| last_put(&fleet.cluster, name));
    let before = before.collect::<Result<Vec<_>>>()?;
    fleet.wait_for_backup()?;
    fleet.cluster.servers.iter_mut().try_for_each(Server::kill)?;
    drop(writers);
    ensure!(fleet.packs() > 0);

    let new = Cluster::start(&quorate()?, 1)?;
    let from = fleet.provider.arguments();
    run(&new.endpoints(), &format!("backup verify --from={from}"))?;
    run(&new.endpoints(), &format!("backup restore --all --from={from}"))?;
    for (name, before) in kept.iter().zip(before) {
        ensure!(last_put(&new, name)? >= before, "{name} lacks revision {before}");
    }
    refused(run(&new.endpoints(), &format!("backup restore k0 --from={from}")), "k0")
}

/// `QUORATE_KEYSPACES` and `QUORATE_SECONDS` change its size.
#[test]
#[ignore = "night, alone: counts the requests of several minutes"]
fn a_thousand_active_keyspaces_need_few_requests_in_a_slow_store() -> Result<()> {
    const INTERVAL: Duration = Duration::from_secs(3);
    let keyspaces = variable("QUORATE_KEYSPACES", 1000)?;
    let lasts = Duration::from_secs(variable("QUORATE_SECONDS", 450)?);
    let fleet = Fleet::start(keyspaces, INTERVAL)?;
    fleet.provider.bucket().latency = Duration::from_millis(100);
    fleet.provider.bucket().slow_down_one_in = 200;
    let writers = fleet.writers(&fleet.names, Duration::from_secs(2))?;
    fleet.wait_for_backup()?;
    let status = || {
        let text = fleet.run("status")?;
        ensure!(text.contains("No problems"), "{text}");
        Ok(())
    };
    eventually("a healthy cluster", status)?;

    fleet.provider.bucket().requests.clear();
    let began = Instant::now();
    let mut ages_ms = Vec::new();
    while began.elapsed() < lasts {
        status()?;
        let shown = json(fleet.run("backup status -w json"))?;
        let all = shown["keyspaces"].as_array().context("no keyspaces")?;
        ages_ms.extend(all.iter().filter_map(|one| one["age_ms"].as_u64()));
        std::thread::sleep(Duration::from_millis(4700));
    }
    let requests = fleet.provider.bucket().requests.clone();
    let per_second = requests.values().sum::<u64>() as f64 / began.elapsed().as_secs_f64();
    ages_ms.sort_unstable();
    ensure!(ages_ms.len() as u64 > keyspaces, "the status has no ages");
    let [median, high] = [50, 99].map(|percent| ages_ms[ages_ms.len() * percent / 100]);
    println!("{per_second:.1} requests a second, {requests:?}; age {median} ms, p99 {high} ms");

    let file = fleet.cluster.file("export");
    for line in ["backup list".to_owned(), format!("backup export k7 {}", file.display())] {
        let began = Instant::now();
        fleet.run(&line)?;
        println!("{line}: {:.1?}", began.elapsed());
    }
    writers.finish()?;
    // Without packs, each interval has a segment, which its summary reads again.
    let without_packs = 2.0 * keyspaces as f64 / INTERVAL.as_secs_f64();
    ensure!(per_second <= without_packs / 20.0);
    ensure!(Duration::from_millis(high) < 2 * INTERVAL);
    Ok(())
}
