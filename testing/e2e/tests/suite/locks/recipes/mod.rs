//! Runs the recipes of the Rust client under faults, all at once on one cluster.
//!
//! Each recipe has three actors. The first connects directly, and the others through a relay that loses responses or locks
//! them out. After each fault, each recipe must make progress. [`properties`] checks what the actors observe.

#[path = "../../../../../../lib/client/examples/recipes"]
mod examples {
    pub(super) mod barrier;
    pub(super) mod configuration;
    pub(super) mod election;
    pub(super) mod lock;
    pub(super) mod membership;
    pub(super) mod queue;
    pub(super) mod retry;
    pub(super) mod sequence;
}
mod guide;
mod properties;

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use client::{Client, Config};
use e2e::cluster::Cluster;
use e2e::relay::{Relay, RelayMode};
use e2e::server::{POLL, wait_for};
use e2e::shell::{TIMEOUT, check, json, run};
use e2e::tools::quorate;
use examples::retry::Result as Verdict;

/// What the actors of one recipe share with the thread that injects the faults.
#[derive(Default)]
struct Trial {
    name: &'static str,
    direct: String,
    relayed: String,
    /// Grows while the recipe works.
    progress: AtomicU64,
    has_failed: AtomicBool,
    /// The faults are over. The actors finish their work, and make the last checks.
    is_ending: AtomicBool,
}

impl Trial {
    fn client(&self, actor: usize) -> Client {
        let endpoints = if actor == 0 { &self.direct } else { &self.relayed };
        let mut config = Config::new(endpoints.split(',')).unwrap();
        config.endpoints.rotate_left(actor);
        // The actors leave a paused member sooner, which shortens the test.
        config.read_attempt_timeout = Duration::from_secs(1);
        config.keep_alive_interval = Duration::from_secs(6);
        config.keep_alive_timeout = Duration::from_secs(2);
        Client::new(config).in_keyspace("app")
    }

    fn advance(&self) {
        self.progress.fetch_add(1, SeqCst);
    }

    /// Paces an actor. Returns false when it must finish.
    async fn continues(&self) -> bool {
        tokio::time::sleep(2 * POLL).await;
        !self.is_ending.load(SeqCst)
    }

    /// Runs actors and the tasks of their clients on this thread alone, so a blocking call pauses them like a stopped process.
    fn block_on<T>(&self, actors: impl Future<Output = Verdict<T>>) -> Verdict<T> {
        let overdue = async {
            while self.continues().await {}
            tokio::time::sleep(TIMEOUT / 2).await;
        };
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            tokio::select! {
                verdict = actors => verdict,
                () = overdue => Err("the actors have not finished after the faults".into()),
            }
        })
    }

    /// Records whether the recipe has its property.
    fn judge(&self, property: properties::Property) {
        let verdict = std::panic::catch_unwind(|| property(self))
            .unwrap_or_else(|_| Err("an assertion has failed".into()));
        println!("{}: {verdict:?} after {:?} steps", self.name, self.progress);
        self.has_failed.store(verdict.is_err(), SeqCst);
    }
}

fn all_advance(trials: &[Trial], after: &str) -> Result<()> {
    let before: Vec<u64> = trials.iter().map(|trial| trial.progress.load(SeqCst)).collect();
    for (trial, before) in trials.iter().zip(before) {
        let has_advanced =
            || trial.progress.load(SeqCst) >= before + 5 || trial.has_failed.load(SeqCst);
        wait_for(&format!("{} after {after}", trial.name), TIMEOUT, || {
            has_advanced().then_some(())
        })?;
    }
    println!("after {after}: {:?}", trials.iter().map(|trial| &trial.progress).collect::<Vec<_>>());
    Ok(())
}

/// Retries a command in the keyspace of the recipes until it succeeds.
fn administer(cluster: &Cluster, line: &str) -> Result<String> {
    let mut last = Err(anyhow!("no attempt"));
    let _in_last = wait_for(line, TIMEOUT, || {
        last = run(&cluster.endpoints(), &format!("{line} --keyspace=app"));
        last.is_ok().then_some(())
    });
    last
}

/// The member that leads the first range, which has the leases.
fn leader(cluster: &Cluster) -> Result<usize> {
    wait_for("a leader", TIMEOUT, || {
        let all = json(administer(cluster, "endpoint status -w json")).ok()?;
        let leads = |one: &serde_json::Value| {
            one["Status"]["leader"] == one["Status"]["header"]["member_id"]
        };
        all.as_array()?.iter().position(leads)
    })
}

fn inject_faults(cluster: &mut Cluster, relay: &Relay, trials: &[Trial]) -> Result<()> {
    all_advance(trials, "the start")?;

    relay.set(RelayMode::Lossy);
    wait_for("lost responses", TIMEOUT, || (relay.losses() >= 200).then_some(()))?;
    all_advance(trials, "lost responses")?;

    // The leases of the relayed actors expire, and the events that they miss are compacted.
    relay.set(RelayMode::Silent);
    let revision = wait_for("the end of the leases", TIMEOUT, || {
        let members = json(administer(cluster, "get /members/ --prefix -w json")).ok()?;
        let leaders = json(administer(cluster, "get /primary/ --prefix -w json")).ok()?;
        let are_gone = [&members, &leaders].iter().all(|keys| keys["count"].as_u64() <= Some(1));
        are_gone.then(|| members["header"]["revision"].clone())
    })?;
    administer(cluster, &format!("compact {revision}"))?;
    relay.set(RelayMode::Open);
    all_advance(trials, "a partition and a compaction")?;

    relay.set(RelayMode::Lossy);
    // These boundaries separate the keys that one transaction uses.
    for key in ["/account/lock", "/config/b", "/queue/items/"] {
        administer(cluster, &format!("range split --yes {key}"))?;
    }
    all_advance(trials, "splits")?;
    relay.set(RelayMode::Open);

    let killed = leader(cluster)?;
    cluster.servers[killed].kill()?;
    all_advance(trials, "a killed leader")?;
    cluster.servers[killed].restart()?;
    cluster.wait_ready()?;

    let paused = leader(cluster)?;
    cluster.servers[paused].pause()?;
    let outcome = all_advance(trials, "a paused leader");
    cluster.servers[paused].resume()?;
    outcome?;
    all_advance(trials, "its return")?;
    cluster.check_alive()
}

#[test]
#[ignore = "ci: needs servers"]
fn each_recipe_keeps_its_property_under_faults() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 3)?;
        run(&cluster.endpoints(), "keyspace create app")?;
        let relay = Relay::start(&cluster)?;
        let trials = properties::ALL.map(|(name, _)| Trial {
            name,
            direct: cluster.endpoints(),
            relayed: relay.endpoints.clone(),
            ..Trial::default()
        });
        std::thread::scope(|scope| {
            for (trial, (_, property)) in trials.iter().zip(properties::ALL) {
                scope.spawn(move || trial.judge(property));
            }
            let outcome = inject_faults(&mut cluster, &relay, &trials).context("the faults");
            for trial in &trials {
                trial.is_ending.store(true, SeqCst);
            }
            outcome
        })?;
        for trial in &trials {
            ensure!(!trial.has_failed.load(SeqCst), "the recipe {} has failed", trial.name);
        }
        Ok(())
    })());
}
