//! `lasting`: the load of a control plane, for minutes. All figures describe the last third of a run.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use launch::server::wait_for;
use serde_json::Value;

use super::cluster::{Cluster, Shape};
use super::footprint::disk_bytes;
use super::results::{LATENCY, LOAD, SERVER, THROUGHPUT};
use super::runs::Runs;
use super::systems::{Programs, System};
use super::{Options, machine, turn, write_pages};
use crate::given::Given;
use crate::process::{rss_anon_mib, written_bytes};

const HELP: &str = "\
Usage: cargo xtask lasting [--write] [OPTION VALUE]...

Three members share one core. 64 clients update 64,000 objects of 3 kB by compare-and-swap, one watch receives all events with
their previous values, and every 15 s a compaction removes what is older than 15 s. A run fails if a request fails, if the watch
misses anything, or if Quorate's lags, memory or disk space keep growing in a run of five minutes or more.

  --write            also store the results, and replace the chart and the tables in docs/performance. The published
                     ratios cover all stored runs of one commit, so set QUORATE_BIN and repeat it with the same binary
  --setups A,B       each is plain, or several of these with a + between them [default: plain,backup,split,secure]
                       backup     a continuous backup to a directory
                       split      three data ranges
                       gateway    the watch uses a fourth node, which has no replica
                       late       the watch begins five seconds behind, and must catch up
                       secure     the clients use TLS, and log in as a user with one role
  --seconds N        duration of each run [default: 135]
  --rate N           updates per second [default: as many as possible]

The other options are the same as for `cargo xtask compare`. etcd runs only the setups plain and secure.
";

pub(super) const FILE: &str = "testing/measure/results/comparison-lasting.tsv";

/// The published setups: the name, the title, and the setup in which etcd does the same for its clients.
pub(super) const SETUPS: [(&str, &str, &str); 4] = [
    ("plain", "one range", "plain"),
    ("backup", "with a continuous backup", "plain"),
    ("split", "three data ranges", "plain"),
    ("secure", "with TLS and users", "secure"),
];

const SLOWEST: &str = "slowest update, ms";
const WATCH_LAG: &str = "lag of the watch, s";
const BACKUP_LAG: &str = "lag of the backup, s";
const MEMBER_MEMORY: &str = "memory of a member, MiB";
const MEMBER_DISK: &str = "disk space of a member, MiB";
const WRITTEN: &str = "bytes that a member writes for each byte of values";

/// The columns of the published table, after the throughput.
pub(super) const FIGURES: [&str; 7] =
    [LATENCY, SLOWEST, WATCH_LAG, BACKUP_LAG, MEMBER_MEMORY, MEMBER_DISK, WRITTEN];

/// The figures that must not keep growing. From the second third to the last, their means may rise by a quarter and by this amount.
const LEVELS: [(&str, f64); 4] =
    [(WATCH_LAG, 0.2), (BACKUP_LAG, 1.0), (MEMBER_MEMORY, 0.0), (MEMBER_DISK, 0.0)];

/// In a shorter run, caches and history still fill up.
const STEADY_SECONDS_MIN: u64 = 300;

const PATIENCE: Duration = Duration::from_secs(120);
const MEMBERS: usize = 3;
const OBJECTS: u64 = 64_000;
const OBJECT_BYTES: f64 = 3000.0;
const ROOT: &str = "root:secret";

/// Runs the task.
///
/// # Errors
/// See [`HELP`].
pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return Ok(());
    }
    let write = args.iter().any(|arg| arg == "--write");
    let args: Vec<String> = args.iter().filter(|arg| *arg != "--write").cloned().collect();
    let mut given = Given::parse(&args, HELP)?;
    let setups = given.take("--setups");
    let rate: u64 = given.number("--rate", 0)?;
    ensure!(!write || (setups.is_none() && rate == 0), "--write needs the default setups and rate");
    let setups = setups
        .map_or_else(|| SETUPS.map(|(name, ..)| name).to_vec(), |names| names.split(',').collect());
    for word in setups.iter().flat_map(|setup| setup.split('+')) {
        ensure!(
            ["plain", "backup", "split", "gateway", "late", "secure"].contains(&word),
            "unknown setup {word:?}\n{HELP}"
        );
    }
    let options = Options::of(given, write, (None, 135))?;
    ensure!(options.seconds >= 3, "--seconds must be at least 3");
    let programs = Programs::find(&options)?;
    let mut results = machine::describe(&programs, &options)?;
    results.about("options", &format!("`--seconds {}`", options.seconds));
    for round in 0..options.rounds.unwrap_or(1) {
        for setup in &setups {
            let mut systems = options.turns(
                &[System::TunedEtcd, System::Etcd, System::Quorate].map(|one| (one, 1)),
                round,
            );
            systems
                .retain(|system| *system == System::Quorate || ["plain", "secure"].contains(setup));
            for system in systems {
                turn(round, system, &mut results, |results| {
                    for (figure, value) in Run::start(system, setup, &programs, &options)?
                        .measure(options.seconds, rate)?
                    {
                        eprintln!("  {setup}: {figure}: {value:.2}");
                        results.add(setup, figure, system, value);
                    }
                    Ok(())
                })?;
            }
        }
    }
    print!("{}", results.lasting(&Runs::of(&results)));
    if write {
        // A disturbed run would distort the ratios for as long as this commit is the published one.
        ensure!(
            !results.is_disturbed(),
            "nothing is stored: stop the other programs, and repeat it"
        );
        Runs::stored()?.updated(&results).store()?;
        std::fs::write(xtask::run::root().join(FILE), results.text()).context(FILE)?;
        write_pages()?;
    }
    Ok(())
}

/// The state of a run at the end of one second.
struct Sample {
    at_s: f64,
    revision: f64,
    load_cpu_s: f64,
    server_cpu_s: f64,
    written_bytes: f64,
    /// In the order of [`LEVELS`]. Memory and disk space are those of the member that has most.
    levels: [f64; 4],
}

/// One system in one setup.
struct Run {
    system: System,
    cluster: Cluster,
    has_backup: bool,
    /// Further arguments of the load.
    flags: Vec<String>,
}

impl Run {
    fn start(system: System, setup: &str, programs: &Programs, options: &Options) -> Result<Self> {
        let has = |word| setup.split('+').any(|other| other == word);
        let shape = Shape {
            members: MEMBERS,
            is_pinned: true,
            flags: &["--quota-backend-bytes=8000000000", "--bcrypt-cost=4"],
        };
        let cluster = Cluster::start(system, programs, options, &shape)?;
        let mut run = Self { system, cluster, has_backup: has("backup"), flags: Vec::new() };
        if has("gateway") {
            run.add_gateway()?;
        }
        if has("late") {
            run.flags.push("--watch-delay=5s".to_owned());
        }
        if has("split") {
            for third in [1, 2] {
                run.administer(&format!(
                    "range split --yes /registry/pods/pod-{:08}",
                    OBJECTS * third / 3
                ))?;
            }
        }
        if system == System::Quorate {
            run.administer("keyspace update default --split never")?;
        }
        if run.has_backup {
            let directory = run.cluster.members.file("backup");
            std::fs::create_dir(&directory)?;
            run.administer(&format!(
                "backup enable --allow-constrained file://{}",
                directory.display()
            ))?;
        }
        if has("secure") {
            run.add_users()?;
        }
        Ok(run)
    }

    fn administer(&self, line: &str) -> Result<String> {
        let user =
            self.cluster.user.as_ref().map(|user| format!(" --user {user}")).unwrap_or_default();
        self.cluster.client(&self.cluster.endpoints, &format!("{line} --command-timeout 60s{user}"))
    }

    fn add_gateway(&mut self) -> Result<()> {
        let token = format!("--join-token={}", self.administer("node token")?.trim());
        let settings =
            self.cluster.members.joining_node("gateway", &[&token, "--locality=role=gateway"])?;
        self.flags.push(format!("--watch-endpoint={}", settings.client_url()));
        self.cluster.members.join(settings)?.wait_ready()?;
        let update =
            || self.administer("keyspace update default --replicas 3 --constraint role!=gateway");
        wait_for("the gateway's locality", PATIENCE, || update().ok()).or_else(|_| update())?;
        wait_for("a gateway without a replica", PATIENCE, || {
            let ranges = self.administer("range list --keyspace default").ok()?;
            (!ranges.contains("gateway")).then_some(())
        })
    }

    fn add_users(&mut self) -> Result<()> {
        for line in [
            "role add pods",
            "role grant-permission pods readwrite /registry/ --prefix",
            "user add server:secret",
            "user grant-role server pods",
            &format!("user add {ROOT}"),
            "auth enable",
        ] {
            self.administer(line)?;
        }
        self.cluster.user = Some(ROOT.to_owned());
        self.flags.extend(["--user=server:secret".to_owned(), format!("--administrator={ROOT}")]);
        self.flags.extend(self.cluster.tls_flags());
        Ok(())
    }

    fn measure(&self, seconds: u64, rate: u64) -> Result<Vec<(&'static str, f64)>> {
        let mut command = self.cluster.go_command("load")?;
        command.args(&self.flags).args(
            format!("--objects {OBJECTS} --duration {seconds}s --rate {rate} lasting").split(' '),
        );
        let mut load = command.stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(load.stdout.take().context("no output")?).lines();
        let mut next = || {
            anyhow::Ok(serde_json::from_str::<Value>(
                &lines.next().context("the load has failed")??,
            )?)
        };
        let samples = (0..=seconds).map(|_| self.sample(&next()?)).collect::<Result<Vec<_>>>();
        let outcome = samples.and_then(|samples| Ok((samples, next()?)));
        load.kill()?;
        load.wait()?;
        let (samples, latencies) =
            outcome.with_context(|| self.cluster.members.servers[0].log_end())?;

        let third = samples.len() / 3;
        let thirds = [&samples[..third], &samples[third..2 * third], &samples[2 * third..]];
        let growth =
            |part: &[Sample], of: fn(&Sample) -> f64| of(&part[part.len() - 1]) - of(&part[0]);
        let speeds =
            thirds.map(|part| growth(part, |one| one.revision) / growth(part, |one| one.at_s));
        eprintln!("  in each third: {THROUGHPUT}: {speeds:.0?}");
        let last = thirds[2];
        let updates = growth(last, |one| one.revision);
        let mut figures = vec![
            (THROUGHPUT, speeds[2]),
            (LATENCY, 1e3 * number(&latencies, "/p99_s")?),
            (SLOWEST, 1e3 * number(&latencies, "/max_s")?),
            (SERVER, 1e6 * growth(last, |one| one.server_cpu_s) / updates),
            (LOAD, 100.0 * growth(last, |one| one.load_cpu_s) / growth(last, |one| one.at_s)),
            (
                WRITTEN,
                growth(last, |one| one.written_bytes) / (MEMBERS as f64 * updates * OBJECT_BYTES),
            ),
        ];
        for (at, (figure, slack)) in LEVELS.into_iter().enumerate() {
            if figure == BACKUP_LAG && !self.has_backup {
                continue;
            }
            let means = thirds
                .map(|part| part.iter().map(|one| one.levels[at]).sum::<f64>() / part.len() as f64);
            eprintln!("  in each third: {figure}: {means:.2?}");
            let is_checked = self.system == System::Quorate && seconds >= STEADY_SECONDS_MIN;
            ensure!(
                !is_checked || means[2] <= 1.25 * means[1] + slack,
                "{figure}: it keeps growing"
            );
            figures.push((figure, last.iter().map(|one| one.levels[at]).fold(0.0, f64::max)));
        }
        Ok(figures)
    }

    /// The status has no lag until the leader has reported one, which it does soon after it begins the backup.
    fn backup_lag_s(&self) -> Result<f64> {
        let ask = || {
            let status = serde_json::from_str(&self.administer("backup status -w json")?)?;
            Ok(number(&status, "/keyspaces/0/age_ms")? / 1e3)
        };
        wait_for("the lag of the backup", PATIENCE, || ask().ok()).or_else(|_| ask())
    }

    fn sample(&self, line: &Value) -> Result<Sample> {
        let server_cpu_s = self.cluster.cpu_seconds()?;
        let mut written = 0.0;
        let mut memory_mib = 0_f64;
        let mut disk_mib = 0_f64;
        for server in &self.cluster.members.servers {
            let pid = server.pid().context("a member has ended")?;
            written += written_bytes(pid)?;
            memory_mib = memory_mib.max(rss_anon_mib(pid)?);
            disk_mib = disk_mib.max((disk_bytes(&server.settings.data_dir)? >> 20) as f64);
        }
        let backup_lag_s = if self.has_backup { self.backup_lag_s()? } else { 0.0 };
        Ok(Sample {
            at_s: number(line, "/at_s")?,
            revision: number(line, "/revision")?,
            load_cpu_s: number(line, "/cpu_s")?,
            server_cpu_s,
            written_bytes: written,
            levels: [number(line, "/watch_lag_s")?, backup_lag_s, memory_mib, disk_mib],
        })
    }
}

fn number(report: &Value, pointer: &str) -> Result<f64> {
    report
        .pointer(pointer)
        .and_then(Value::as_f64)
        .with_context(|| format!("no {pointer} in {report}"))
}
