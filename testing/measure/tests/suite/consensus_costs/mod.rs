//! Prints the table of docs/guides/how-much-consensus.md, and what guards and commit-wait add to a put.
//!
//! All loads of a table take turns, so a slow moment of the machine affects them alike. The test fails only if a round fails twice.

mod connection;
mod delay;
mod load;

use std::time::Duration;

use anyhow::{Context as _, Result};
use client::Put;
use e2e::cluster::Cluster;
use e2e::follow::variable;
use e2e::rpc::block_on;
use e2e::shell::{converged, run};
use e2e::tools::{Program, Version, etcd, quorate};

use self::load::{Call, Load, Round};

#[derive(Debug)]
struct Options {
    rounds: u64,
    /// For each half of a load's round.
    time: Duration,
    clients: usize,
    round_trip: Duration,
    clock_error_ms: u64,
}

impl Options {
    fn from_environment() -> Result<Self> {
        Ok(Self {
            rounds: variable("QUORATE_ROUNDS", 5)?.max(1),
            time: Duration::from_millis(variable("QUORATE_ROUND_MS", 800)?),
            clients: variable("QUORATE_CLIENTS", 1024)?.max(1).try_into()?,
            round_trip: Duration::from_micros(variable("QUORATE_ROUND_TRIP_US", 2000)?),
            clock_error_ms: variable("QUORATE_CLOCK_ERROR_MS", 5)?,
        })
    }

    fn server(&self) -> Result<Program> {
        Ok(one_shard()?.with(&[&format!("--clock-error={}ms", self.clock_error_ms)]))
    }
}

/// With several shards, only some keyspaces would share theirs with the catalog.
fn one_shard() -> Result<Program> {
    Ok(quorate()?.with(&["--core-threads=1"]))
}

fn start_apart(program: &Program, nodes: usize, options: &Options) -> Result<Cluster> {
    let mut cluster = Cluster::spawn_as(
        program,
        nodes,
        |node| node.hosts[2] = delay::HOST.to_owned(),
        |node| delay::listen(node.peer_port, options.round_trip / 2),
    )?;
    cluster.wait_ready()?;
    Ok(cluster)
}

/// Each item has the arguments of one `keyspace create`.
fn create(cluster: &Cluster, keyspaces: &[&str]) -> Result<()> {
    for arguments in keyspaces {
        run(&cluster.endpoints(), &format!("keyspace create {arguments}"))?;
    }
    converged(&cluster.endpoints(), |_| true).map(drop)
}

/// Guards the keys of the loads, and takes the lock.
fn guard(cluster: &Cluster, keyspace: &str) -> Result<Call> {
    block_on(async {
        let client = load::client(cluster, keyspace)?;
        client.guard_add("data/", "lock").await?;
        let header = client.put(Put::new("lock/holder", "")).await?.header;
        Ok(Call::GuardedPut { fencing_token: header.context("no header")?.revision })
    })
}

fn percentile(values: impl IntoIterator<Item = f64>, percent: usize) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) * percent / 100]
}

fn measure(title: &str, loads: &mut [Load<'_>], options: &Options) -> Result<()> {
    let mut order = Vec::from_iter(loads.iter_mut());
    for _ in 0..options.rounds {
        for load in &mut order {
            // A stall of the shared disk can cause an election.
            if let Err(error) = load.run_round(options) {
                println!("Repeating a round of {:?}: {error}", load.name);
                load.run_round(options).context(load.name)?;
            }
        }
        // A load may leave background work to the next one.
        order.reverse();
    }
    println!("\n{title}\n\n| call | p50 ms | p99 ms | calls/s | CPU µs |\n|---|---|---|---|---|");
    for Load { name, rounds, .. } in loads {
        let latency = |percent| {
            percentile(rounds.iter().flat_map(|round| round.latencies_ms.clone()), percent)
        };
        let rate = percentile(rounds.iter().map(|round| round.calls_per_s), 50);
        let cpu = percentile(rounds.iter().map(|round| round.cpu_us), 50);
        println!("| {name} | {:.2} | {:.2} | {rate:.0} | {cpu:.0} |", latency(50), latency(99));
    }
    Ok(())
}

/// Prints the median of the rounds, with the lowest and the highest.
fn compare(load: &Load<'_>, reference: &Load<'_>) {
    let p50 = |round: &Round| percentile(round.latencies_ms.clone(), 50);
    let spread = |figure: &dyn Fn(&Round, &Round) -> f64| {
        let all = load.rounds.iter().zip(&reference.rounds).map(|(one, other)| figure(one, other));
        let [median, lowest, highest] =
            [50, 0, 100].map(|percent| percentile(all.clone(), percent));
        format!("{median:.2} ({lowest:.2} to {highest:.2})")
    };
    println!("\n{:?} against {:?}", load.name, reference.name);
    println!("  p50, added ms   {}", spread(&|one, other| p50(one) - p50(other)));
    println!("  p50, ratio      {}", spread(&|one, other| p50(one) / p50(other)));
    println!("  calls/s, ratio  {}", spread(&|one, other| one.calls_per_s / other.calls_per_s));
    println!("  CPU, ratio      {}", spread(&|one, other| one.cpu_us / other.cpu_us));
}

#[test]
#[ignore = "night, alone: measures time"]
fn each_kind_of_write_and_read_beside_etcd() -> Result<()> {
    let options = Options::from_environment()?;
    let server = options.server()?;
    let one = Cluster::start(&server, 1)?;
    let three = start_apart(&server, 3, &options)?;
    let five = start_apart(&server, 5, &options)?;
    let leased = start_apart(&server.with(&["--linearizable-reads=lease"]), 3, &options)?;
    let etcd = start_apart(&etcd(Version::V37)?, 3, &options)?;
    create(&one, &["plain --replicas=1"])?;
    create(&three, &["plain guarded", "waiting --commit-wait"])?;
    create(&five, &["plain --replicas=5"])?;
    create(&leased, &["plain"])?;
    let mut loads = [
        Load::new("put, one replica", &one, "plain", Call::Put),
        Load::new("put, three replicas", &three, "plain", Call::Put),
        Load::new("put, five replicas", &five, "plain", Call::Put),
        Load::new("guarded put", &three, "guarded", guard(&three, "guarded")?),
        Load::new("put with commit-wait", &three, "waiting", Call::Put),
        Load::new("etcd: put", &etcd, "default", Call::Put),
        Load::new("serializable read", &three, "plain", Call::SerializableGet),
        Load::new("bounded stale read", &three, "plain", Call::StaleGet),
        Load::new("lease read", &leased, "plain", Call::Get),
        Load::new("quorum read", &three, "plain", Call::Get),
        Load::new("etcd: quorum read", &etcd, "default", Call::Get),
    ];
    measure(&format!("{options:?}"), &mut loads, &options)
}

/// This runs without a delay, which would hide both costs. `QUORATE_BASELINE` may name another binary, to compare plain puts.
#[test]
#[ignore = "night, alone: measures time"]
fn guards_and_commit_wait_against_plain_puts() -> Result<()> {
    let options = Options { round_trip: Duration::ZERO, ..Options::from_environment()? };
    let cluster = Cluster::start(&options.server()?, 3)?;
    create(&cluster, &["plain guarded", "waiting --commit-wait", "split far --split-at=k"])?;
    let mut loads = [
        Load::new("guarded put", &cluster, "guarded", guard(&cluster, "guarded")?),
        Load::new("put", &cluster, "plain", Call::Put),
        Load::new("put with commit-wait", &cluster, "waiting", Call::Put),
        Load::new("put, split keyspace", &cluster, "split", Call::Put),
        Load::new("guarded put, lock in another range", &cluster, "far", guard(&cluster, "far")?),
    ];
    measure(&format!("{options:?}"), &mut loads, &options)?;
    let [guarded, plain, waiting, split, far] = &loads;
    compare(guarded, plain);
    compare(far, split);
    compare(waiting, plain);
    println!("  twice the clock error is {} ms", 2 * options.clock_error_ms);
    drop(cluster);

    let Some(path) = std::env::var_os("QUORATE_BASELINE") else { return Ok(()) };
    let current = Cluster::start(&one_shard()?, 3)?;
    let baseline = Cluster::start(&Program { path: path.into(), ..one_shard()? }, 3)?;
    let mut loads = [
        Load::new("put", &current, "default", Call::Put),
        Load::new("baseline: put", &baseline, "default", Call::Put),
    ];
    measure("Two binaries", &mut loads, &options)?;
    compare(&loads[0], &loads[1]);
    Ok(())
}
