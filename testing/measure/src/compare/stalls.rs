//! `stalls`: the slowest put at a steady rate, also during background work.
//!
//! The latency of a put counts from the time at which it was due, so a stall also counts for the puts that it delays.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::cluster::{Cluster, Shape};
use super::results::{LATENCY, Results};
use super::systems::System;
use super::{Options, alternate};
use crate::given::Given;

const HELP: &str = "\
Usage: cargo xtask stalls [OPTION VALUE]...

Sends 2,000 puts per second to etcd and to Quorate, in turns, and reports the slowest one: without other requests, while
a follower catches up, while a client saves a snapshot, and while all revisions are compacted. With the default options
this takes almost two hours. Stop all other programs that use the CPU or the disk.

  --members N        1 or 3; with 1 there is no follower [default: 3]
  --rounds N         number of rounds; each measures both systems [default: 5]
  --seconds N        lowest duration of the load, including the background work [default: 600]
  --revisions N      lowest number of revisions before the background work; 0 omits that work [default: 1000000]

--ours, --theirs, --load and --dir are the same as for `cargo xtask compare`.
";

const PUTS: &str = "put --value-size 256 --key-space 100000 --no-fill --connections 6";

const PUTS_PER_SECOND: u64 = 2000;

/// A follower that has missed the puts of this time needs a snapshot, in both systems.
const MISSED_SECONDS: u64 = 15;

/// During background work, the load runs for this many seconds, and again until the work has ended.
const PART_SECONDS: u64 = 10;

/// The pause before the load. Deleting the data of the previous run stalls the disk for some seconds afterwards.
const PAUSE: Duration = Duration::from_secs(8);

const WORK_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs the task.
///
/// # Errors
/// If a tool is missing, a cluster does not start, or a request fails.
pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return Ok(());
    }
    let mut given = Given::parse(args, HELP)?;
    let shape = Shape { members: given.number("--members", 3)?, is_pinned: false, flags: &[] };
    ensure!(matches!(shape.members, 1 | 3), "--members must be 1 or 3");
    let revisions = given.number("--revisions", 1_000_000)?;
    let options = Options::of(given, false, (Some(5), 600))?;
    let results = alternate(&options, |system, programs, options, results| {
        let cluster = Cluster::start(system, programs, options, &shape)?;
        std::thread::sleep(PAUSE);
        Run { cluster, system, results, seconds: 0, worst: [0.0; 2] }
            .measure(options.seconds, revisions)
    })?;
    print!("{}", results.all_rounds());
    Ok(())
}

/// Returns the highest latency and the 99th percentile, in microseconds.
fn steady_puts(cluster: &Cluster, seconds: u64) -> Result<[f64; 2]> {
    let line = format!(
        "{PUTS} --clients 200 --rate {PUTS_PER_SECOND} --warm-up 100ms --duration {seconds}s"
    );
    cluster.numbers(&line, ["/latency_us/max", "/latency_us/p99"])
}

fn higher(a: [f64; 2], b: [f64; 2]) -> [f64; 2] {
    [a[0].max(b[0]), a[1].max(b[1])]
}

/// A part of the status of a member.
struct Status {
    revision: u64,
    is_leader: bool,
    used_bytes: u64,
}

fn status(cluster: &Cluster, endpoint: &str) -> Result<Status> {
    let all: Value = serde_json::from_str(&cluster.client(endpoint, "endpoint status -w json")?)?;
    let status = &all[0]["Status"];
    Ok(Status {
        revision: status["header"]["revision"].as_u64().context("the status has no revision")?,
        is_leader: status["leader"] == status["header"]["member_id"],
        used_bytes: status["dbSizeInUse"].as_u64().context("the status has no size")?,
    })
}

/// Compacts all revisions. Quorate removes them after its response, so this waits until the data has stopped shrinking.
fn compact(cluster: &Cluster, leader: &str) -> Result<()> {
    let Status { revision, used_bytes: before, .. } = status(cluster, leader)?;
    cluster.client(leader, &format!("compaction --physical {revision} --command-timeout 600s"))?;
    let (deadline, mut last) = (Instant::now() + WORK_TIMEOUT, before);
    loop {
        let now = status(cluster, leader)?.used_bytes;
        if (last..before).contains(&now) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "the compaction does not end");
        last = now;
        std::thread::sleep(Duration::from_secs(3));
    }
}

/// One round of one system.
struct Run<'a> {
    cluster: Cluster,
    system: System,
    results: &'a mut Results,
    /// The duration of the measured load so far, and its highest latencies.
    seconds: u64,
    worst: [f64; 2],
}

impl Run<'_> {
    /// The load itself writes the revisions for the background work, if it lasts long enough.
    fn measure(&mut self, seconds: u64, revisions: u64) -> Result<()> {
        let mut steady = [0.0; 2];
        if revisions > 0 {
            steady = self.puts(revisions.div_ceil(PUTS_PER_SECOND).min(seconds))?;
            self.background_work(revisions)?;
        }
        if self.seconds < seconds {
            steady = higher(steady, self.puts(seconds - self.seconds)?);
        }
        self.record("steady", steady);
        self.record("whole run", self.worst);
        Ok(())
    }

    fn puts(&mut self, seconds: u64) -> Result<[f64; 2]> {
        self.seconds += seconds;
        steady_puts(&self.cluster, seconds)
    }

    fn record(&mut self, name: &str, latencies_us: [f64; 2]) {
        self.worst = higher(self.worst, latencies_us);
        let [worst, p99] = latencies_us.map(|latency| latency / 1000.0);
        eprintln!("  {name:<12} slowest put {worst:.1} ms, p99 {p99:.1} ms");
        self.results.add(name, "slowest put, ms", self.system, worst);
        self.results.add(name, LATENCY, self.system, p99);
    }

    fn background_work(&mut self, revisions: u64) -> Result<()> {
        let all: Vec<String> = self.cluster.endpoints.split(',').map(str::to_owned).collect();
        let leads = |endpoint: &&String| {
            status(&self.cluster, endpoint).is_ok_and(|status| status.is_leader)
        };
        let leader = all.iter().find(leads).context("there is no leader")?;
        let follower = all.iter().position(|endpoint| endpoint != leader);
        self.cluster.endpoints.clone_from(leader);
        let missing = revisions.saturating_sub(status(&self.cluster, leader)?.revision);
        if missing > 0 {
            self.cluster
                .numbers(&format!("{PUTS} --clients 500 --warm-up 0 --total {missing}"), [])?;
            self.cluster.cpu_seconds_when_idle()?;
        }
        if let Some(follower) = follower {
            self.cluster.members.servers[follower].kill()?;
            let latencies = self.puts(MISSED_SECONDS)?;
            self.worst = higher(self.worst, latencies);
            self.cluster.members.servers[follower].restart()?;
            self.during("catch-up", |cluster| {
                let deadline = Instant::now() + WORK_TIMEOUT;
                // A linearizable read succeeds when the follower has caught up.
                while let Err(error) = cluster.client(&all[follower], "get key") {
                    ensure!(Instant::now() < deadline, "the follower does not catch up: {error}");
                    std::thread::sleep(Duration::from_millis(200));
                }
                Ok(())
            })?;
        }
        // The client's file is in memory, because a real client does not share the disk with the servers.
        let file = format!("/dev/shm/quorate-stalls-{}.db", std::process::id());
        self.during("snapshot", |cluster| {
            cluster.client(leader, &format!("snapshot save {file} --command-timeout 600s"))?;
            Ok(std::fs::remove_file(&file)?)
        })?;
        self.during("compaction", |cluster| compact(cluster, leader))
    }

    /// Measures puts until `work` has ended. The 99th percentile is that of the worst part.
    fn during(&mut self, name: &str, work: impl FnOnce(&Cluster) -> Result<()>) -> Result<()> {
        let has_ended = AtomicBool::new(false);
        let (seconds, latencies) = std::thread::scope(|scope| {
            let load = scope.spawn(|| {
                let mut worst = [0_f64; 2];
                while !has_ended.load(Ordering::Relaxed) {
                    let part = steady_puts(&self.cluster, PART_SECONDS)?;
                    worst = higher(worst, part);
                    self.seconds += PART_SECONDS;
                }
                anyhow::Ok(worst)
            });
            // The load begins first.
            std::thread::sleep(Duration::from_millis(500));
            let began = Instant::now();
            let seconds = work(&self.cluster).map(|()| began.elapsed().as_secs_f64());
            has_ended.store(true, Ordering::Relaxed);
            (seconds, load.join().expect("the load does not panic"))
        });
        self.results.add(name, "duration, s", self.system, seconds?);
        self.record(name, latencies?);
        Ok(())
    }
}
