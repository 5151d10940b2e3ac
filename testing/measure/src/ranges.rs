//! `ranges`: measures the cost of many ranges on three members, and the recovery after a member fails.
//!
//! The members are real processes that communicate over loopback. A new cluster has the keyspace `default`, and
//! the task creates `--count` others, each with one range. The task measures, in this order:
//!
//! 1. the memory of a replica, idle and after load, in separate clusters (see `memory`);
//! 2. idle members with only `default`, as a baseline;
//! 3. members with all ranges: the time until every range has a leader, the number of leaders on each member, and then
//!    the CPU time and network traffic of the idle members;
//! 4. the time until a new keyspace accepts a put;
//! 5. load on some of the ranges: puts, log syncs, and entries per sync;
//! 6. the failure of a member, killed with SIGKILL: the time until every range has a leader again, the traffic that the
//!    elections cause, and the cost of the idle cluster without this member;
//! 7. the latency of one keyspace next to a flood of writes (see `tenant`).
//!
//! # Caveats
//!
//! - While the task waits for leaders, it reads the metrics every few milliseconds, which also costs the members CPU
//!   time. It does not read them during the idle windows.
//! - In the idle windows, the memory of a process includes freed memory that its allocator has not returned.
//! - All members use loopback and one disk, so the results do not show the effects of a real network.

mod memory;
pub(crate) mod shards;
pub(crate) mod split;
mod tenant;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use launch::server::{Program, Server, http_get};

use crate::given::Given;
use crate::process::{cpu_seconds, rss_mib};

/// What `cargo xtask ranges --help` prints.
const HELP: &str = "\
Usage: cargo xtask ranges [OPTION VALUE]...

  --count N          keyspaces in addition to default, each with one range [default: 10000]
  --idle-seconds N   length of each idle window [default: 20]
  --rest-seconds N   time from the creation of the keyspaces to the measurement of the memory [default: 60]
  --kill 0|1         kill a member and measure the recovery [default: 1]
  --load N,N...      run one load for each N, on N ranges; none: no load [default: 1,1000,10000]
  --load-seconds N   length of each load [default: 10]
  --clients N        concurrent clients of the load [default: 256]
  --ours PATH        the binary to measure [default: quorate, built with --release]
  --dir PATH         parent directory of the data [default: the system's temporary directory]
  --out FILE         also write the table to this file
";

/// The number of keyspaces that one command creates.
const NAMES_PER_COMMAND: usize = 10_000;
/// Longest time until all ranges have a leader.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(300);
/// Time between two reads of the metrics while waiting for leaders.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);
/// Wait before an idle window, so that the work that follows an election is finished.
const SETTLE: Duration = Duration::from_secs(5);

struct Options {
    count: u64,
    idle: Duration,
    rest: Duration,
    kill: bool,
    loads: Vec<u64>,
    load_seconds: u64,
    clients: u64,
    ours: PathBuf,
    dir: PathBuf,
    out: Option<PathBuf>,
}

impl Options {
    fn parse(args: &[String]) -> Result<Self> {
        let mut given = Given::parse(args, HELP)?;
        let loads = match given.take("--load").unwrap_or("1,1000,10000") {
            "none" => Vec::new(),
            list => list.split(',').map(str::parse).collect::<Result<_, _>>().context("--load")?,
        };
        let options = Self {
            count: given.number("--count", 10_000)?,
            idle: Duration::from_secs(given.number("--idle-seconds", 20)?),
            rest: Duration::from_secs(given.number("--rest-seconds", 60)?),
            kill: given.number("--kill", 1_u64)? != 0,
            loads,
            load_seconds: given.number("--load-seconds", 10)?,
            clients: given.number("--clients", 256)?,
            ours: given.path("--ours", || xtask::run::target_dir().join("release/quorate")),
            dir: given.path("--dir", std::env::temp_dir),
            out: given.take("--out").map(PathBuf::from),
        };
        given.finish()?;
        ensure!(options.count >= 10, "--count must be 10 or more");
        let most = options.loads.iter().max().copied().unwrap_or(0);
        ensure!(
            most <= options.count,
            "--load {most}: the cluster has only {} ranges",
            options.count
        );
        Ok(options)
    }
}

/// Runs the task.
///
/// # Errors
/// If a member does not start, ranges have no leader in time, a measurement fails, or an idle replica uses too much
/// memory.
pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return Ok(());
    }
    let options = Options::parse(args)?;
    let mut table = Table(String::new());
    table.title(&format!("Three members, {} keyspaces in addition to default", options.count));
    let replica_memory = memory::measure(&options, &mut table)?;
    let mut bare = Cluster::start(&options, 0, &[])?;
    bare.wait_for_leaders(1)?;
    let without = bare.idle(&options)?;
    drop(bare);
    table.idle("idle, only default", &without);
    let mut cluster = Cluster::start(&options, options.count, &[])?;
    let (took, _) = cluster.wait_for_leaders(options.count + 1)?;
    table.row("time to create all keyspaces, s", &[took.as_secs_f64()], 2);
    let led = cluster.ranges_led()?;
    table.row(
        "ranges led, by member",
        &led.values().map(|&led| to_f64(led)).collect::<Vec<_>>(),
        0,
    );
    let with = cluster.idle(&options)?;
    table.idle("idle, with all ranges", &with);
    tenant::first_put(&cluster, &mut table)?;
    for &ranges in &options.loads {
        cluster.load(ranges, &options, &mut table)?;
    }
    if options.kill {
        cluster.kill(&options, &mut table)?;
    }
    drop(cluster);
    if !options.loads.is_empty() {
        // In a new cluster, so that no background work of other loads disturbs it.
        tenant::next_to_flood(&Cluster::start(&options, 2, &[])?, &options, &mut table)?;
    }
    print!("{}", table.0);
    if let Some(out) = &options.out {
        std::fs::write(out, &table.0).with_context(|| out.display().to_string())?;
    }
    replica_memory.check_limit(&options)
}

/// Resource use of a member during an idle window.
struct Idle {
    /// CPU seconds per second.
    cores: f64,
    bytes_per_second: f64,
    frames_per_second: f64,
    rss_mib: f64,
}

/// The metrics of a member, by name. The name includes the labels.
type Metrics = BTreeMap<String, f64>;

fn metrics(member: &Server) -> Result<Metrics> {
    let text = http_get(member.settings.client_port, "/metrics", Duration::from_secs(10))?;
    let sample = |line: &str| {
        let (name, value) = line.rsplit_once(' ')?;
        Some((name.to_owned(), value.parse().ok()?))
    };
    Ok(text.lines().filter_map(sample).collect())
}

fn pid(member: &Server) -> Result<u32> {
    member.pid().context("the member does not run")
}

fn metric(metrics: &Metrics, name: &str) -> Result<f64> {
    metrics.get(name).copied().with_context(|| format!("no metric {name}"))
}

/// Three members, and the directory with their data. Dropping it kills the members and deletes the data.
struct Cluster {
    /// The start of the processes, or the last time that a member was killed.
    began: Instant,
    members: launch::cluster::Cluster,
}

impl Cluster {
    /// `env` has variables for the members, as `NAME=VALUE`.
    fn start(options: &Options, ranges: u64, env: &[&str]) -> Result<Self> {
        let flags = ["--log-level", "warn", "--max-keyspaces", "1000000"];
        let program = Program::new(&options.ours, false).with(&flags).under(&["env"]).under(env);
        let members =
            launch::cluster::Cluster::spawn_in(&options.dir, &program, 3, |_| {}, |_| Ok(()))?;
        let mut cluster = Self { began: Instant::now(), members };
        cluster.wait_for_leaders(1)?;
        cluster.began = Instant::now();
        let names: Vec<String> = (1..=ranges).map(|nth| format!("bench-{nth}")).collect();
        let endpoints = cluster.members.endpoints();
        for names in names.chunks(NAMES_PER_COMMAND) {
            let mut create = Command::new(&options.ours);
            let output = create
                .args(["keyspace", "create", "--endpoints", &endpoints])
                .args(names)
                .output()?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(cluster)
    }

    /// The members, without the killed one.
    fn members(&self) -> impl Iterator<Item = &Server> {
        self.members.servers.iter()
    }

    /// Returns how many ranges each member leads: 0 for members that do not serve requests yet.
    fn ranges_led(&mut self) -> Result<BTreeMap<usize, u64>> {
        self.members.check_alive()?;
        let mut led = BTreeMap::new();
        for (number, member) in self.members().enumerate() {
            let ranges = metrics(member)
                .map_or(Ok(0.0), |metrics| metric(&metrics, "quorate_ranges_led"))?;
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "a small count"
            )]
            led.insert(number, ranges as u64);
        }
        Ok(led)
    }

    /// Waits until the members report `wanted` leaders in total.
    ///
    /// Returns the time since the start of the cluster or the last kill, and the number of leaders at each read of the
    /// metrics.
    fn wait_for_leaders(&mut self, wanted: u64) -> Result<(Duration, Vec<(Duration, u64)>)> {
        let mut curve = Vec::new();
        loop {
            let led: u64 = self.ranges_led()?.values().sum();
            let now = self.began.elapsed();
            curve.push((now, led));
            // The sum can be higher than the number of ranges: an old leader reports itself until it receives a later
            // term.
            if led >= wanted {
                return Ok((now, curve));
            }
            ensure!(now < LEADERS_TIMEOUT, "{led} of {wanted} ranges have a leader after {now:?}");
            std::thread::sleep(LOOK_INTERVAL);
        }
    }

    /// Measures each member for `--idle-seconds` without requests.
    fn idle(&mut self, options: &Options) -> Result<Vec<Idle>> {
        std::thread::sleep(SETTLE);
        let measure = |member: &Server| -> Result<(f64, Metrics)> {
            Ok((cpu_seconds(pid(member)?)?, metrics(member)?))
        };
        let before: Vec<_> = self.members().map(measure).collect::<Result<_>>()?;
        let began = Instant::now();
        std::thread::sleep(options.idle);
        let seconds = began.elapsed().as_secs_f64();
        let mut idle = Vec::new();
        for (member, (cpu, metrics)) in self.members().zip(before) {
            // `measure` reads the CPU time before the metrics, because serving the metrics costs CPU time.
            let (cpu_after, after) = measure(member)?;
            let rate = |name: &str| {
                Ok::<_, anyhow::Error>((metric(&after, name)? - metric(&metrics, name)?) / seconds)
            };
            idle.push(Idle {
                cores: (cpu_after - cpu) / seconds,
                bytes_per_second: rate("quorate_peer_sent_bytes_total")?,
                frames_per_second: rate("quorate_peer_sent_frames_total")?,
                rss_mib: rss_mib(pid(member)?)?,
            });
        }
        Ok(idle)
    }

    /// Kills the member that leads the most ranges, and measures how the others take over.
    fn kill(&mut self, options: &Options, table: &mut Table) -> Result<()> {
        std::thread::sleep(SETTLE);
        let led = self.ranges_led()?;
        let (&victim, &lost) = led.iter().max_by_key(|(_, led)| **led).context("no member")?;
        let mut before = self.sent()?;
        before.remove(victim);
        self.began = Instant::now();
        drop(self.members.servers.remove(victim));
        let (took, curve) = self.wait_for_leaders(options.count + 1)?;
        let after = self.sent()?;
        let base = options.count + 1 - lost;
        let when = |share: f64| {
            let reached = |&&(_, led): &&(Duration, u64)| {
                to_f64(led.saturating_sub(base)) >= share * to_f64(lost)
            };
            curve.iter().find(reached).map_or(f64::NAN, |(when, _)| when.as_secs_f64())
        };
        table.row("ranges led by the killed member", &[to_f64(lost)], 0);
        table.row(
            "time until 50 %, 99 % and 100 % of them had a new leader, s",
            &[when(0.5), when(0.99), took.as_secs_f64()],
            2,
        );
        let spent = |name: usize| -> f64 {
            after.iter().zip(&before).map(|(after, before)| after[name] - before[name]).sum()
        };
        table.row(
            "frames and bytes sent to peers for each new leader",
            &[spent(0) / to_f64(lost), spent(1) / to_f64(lost)],
            2,
        );
        let idle = self.idle(options)?;
        table.idle("idle, without the killed member", &idle);
        Ok(())
    }

    /// Returns how many frames and bytes each running member has sent to its peers.
    fn sent(&self) -> Result<Vec<[f64; 2]>> {
        let names = ["quorate_peer_sent_frames_total", "quorate_peer_sent_bytes_total"];
        let mut sent = Vec::new();
        for member in self.members() {
            let metrics = metrics(member)?;
            sent.push([metric(&metrics, names[0])?, metric(&metrics, names[1])?]);
        }
        Ok(sent)
    }

    /// Runs puts on `ranges` ranges and returns the report of `quorate bench`.
    fn bench(&self, ranges: u64, options: &Options, seconds: u64) -> Result<serde_json::Value> {
        let (keys, clients) = (ranges.max(10_000).next_multiple_of(ranges), options.clients);
        let load =
            format!("--keyspaces {ranges} --key-space {keys} --clients {clients} --connections 6");
        self.puts(&load, options, seconds)
    }

    /// Runs `quorate bench put` with these options, and returns its report.
    fn puts(&self, load: &str, options: &Options, seconds: u64) -> Result<serde_json::Value> {
        let output = Command::new(&options.ours)
            .args([
                "bench",
                "-w",
                "json",
                "--endpoints",
                &self.members.endpoints(),
                "put",
                "--quiet",
            ])
            .args(load.split(' '))
            .args(["--duration", &format!("{seconds}s"), "--warm-up", "0"])
            .stderr(Stdio::inherit())
            .output()?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(output.status.success(), "bench: {stdout}");
        Ok(serde_json::from_str(&stdout)?)
    }

    /// Returns the number of syncs and entries of each member's log, and the CPU seconds of all members together.
    fn log_and_cpu_usage(&self) -> Result<(Vec<[f64; 2]>, f64)> {
        let names = ["etcd_disk_wal_fsync_duration_seconds_count", "quorate_log_entries_total"];
        let (mut logs, mut cpu) = (Vec::new(), 0.0);
        for member in self.members() {
            let metrics = metrics(member)?;
            logs.push([metric(&metrics, names[0])?, metric(&metrics, names[1])?]);
            cpu += cpu_seconds(pid(member)?)?;
        }
        Ok((logs, cpu))
    }

    /// Measures puts on `ranges` ranges, and adds the results to the table.
    fn load(&self, ranges: u64, options: &Options, table: &mut Table) -> Result<()> {
        // An unmeasured load first, because idle ranges are inactive and must wake up.
        self.bench(ranges, options, 2)?;
        let ((before, cpu_before), began) = (self.log_and_cpu_usage()?, Instant::now());
        let report = self.bench(ranges, options, options.load_seconds)?;
        let ((after, cpu_after), took) = (self.log_and_cpu_usage()?, began.elapsed().as_secs_f64());
        let number = |pointer: &str| {
            let found = report.pointer(pointer).and_then(serde_json::Value::as_f64);
            found.with_context(|| format!("no {pointer}"))
        };
        ensure!(number("/failures")? < 1.0, "puts failed: {report}");
        let puts = number("/per_second")?;
        table.row(&format!("{ranges} ranges active: puts/s"), &[puts], 0);
        let ms = |quantile: &str| Ok::<_, anyhow::Error>(number(quantile)? / 1e3);
        table.row("  p50, p99, ms", &[ms("/latency_us/p50")?, ms("/latency_us/p99")?], 2);
        let of_members = |what: &dyn Fn(&[f64; 2], &[f64; 2]) -> f64| -> Vec<f64> {
            after.iter().zip(&before).map(|(after, before)| what(after, before)).collect()
        };
        table.row("  syncs/s, by member", &of_members(&|a, b| (a[0] - b[0]) / took), 0);
        let each = of_members(&|a, b| (a[1] - b[1]) / (a[0] - b[0]));
        table.row("  entries per sync, by member", &each, 1);
        let cpu_us = (cpu_after - cpu_before) * 1e6 / (puts * took);
        table.row("  CPU time of all members, us per put", &[cpu_us], 0);
        Ok(())
    }
}

#[expect(clippy::cast_precision_loss, reason = "shown with a few digits")]
fn to_f64(count: u64) -> f64 {
    count as f64
}

/// The Markdown table that the task prints at the end. Each row also goes to stderr immediately, to show progress.
struct Table(String);

impl Table {
    fn title(&mut self, title: &str) {
        eprintln!("{title}");
        let _never_fails = write!(self.0, "{title}.\n\n| | |\n|---|---|\n");
    }

    fn row(&mut self, what: &str, figures: &[f64], digits: usize) {
        let figures: Vec<String> =
            figures.iter().map(|figure| format!("{figure:.digits$}")).collect();
        let row = format!("| {what} | {} |", figures.join(", "));
        eprintln!("{row}");
        self.0.push_str(&row);
        self.0.push('\n');
    }

    fn idle(&mut self, what: &str, idle: &[Idle]) {
        let mut row = |unit: &str, figure: fn(&Idle) -> f64, digits| {
            self.row(
                &format!("{what}: {unit}"),
                &idle.iter().map(figure).collect::<Vec<_>>(),
                digits,
            );
        };
        row("cores, by member", |idle| idle.cores, 4);
        row("bytes/s to peers", |idle| idle.bytes_per_second, 0);
        row("frames/s to peers", |idle| idle.frames_per_second, 1);
        row("memory of the process, MiB", |idle| idle.rss_mib, 0);
    }
}
