//! The members of one system, and the load on them.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use super::results::{LATENCY, LOAD, MEDIAN_LATENCY, MEMORY, SERVER, THROUGHPUT};
use super::{Options, Workload};
use crate::process::{cpu_seconds, pinned, rss_anon_mib};

/// Longest time until a new cluster serves requests.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The members are idle if together they use less than this part of a core during one interval.
const IDLE_CORES_MAX: f64 = 0.15;
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// Longest time until the members are idle after a workload. The merges after `footprint` take minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1800);
/// Most updates must succeed at the first attempt, as in a real cluster.
const CONFLICTS_PER_UPDATE_MAX: f64 = 0.05;

/// How a cluster is started.
pub(super) struct Shape {
    pub(super) members: u16,
    /// Whether the servers share one core, and the load uses another. Otherwise all use the whole machine.
    pub(super) is_pinned: bool,
    /// Additional flags of the servers.
    pub(super) flags: &'static [&'static str],
}

fn on_core(core: Option<usize>, program: &Path) -> Command {
    core.map_or_else(|| Command::new(program), |core| pinned(core, program))
}

/// The members of one system. Dropping it kills them and deletes their data.
pub(super) struct Cluster {
    members: Vec<Child>,
    commands: Vec<Command>,
    /// The process id of the member that was killed last.
    killed: Option<u32>,
    /// The endpoints that receive the load, separated by commas.
    pub(super) endpoints: String,
    /// The endpoints of clients with TLS.
    tls_endpoints: String,
    /// The user of the load, as NAME:PASSWORD.
    pub(super) user: Option<String>,
    pub(super) dir: PathBuf,
    load: PathBuf,
    load_core: Option<usize>,
}

impl Cluster {
    /// Starts the members, and waits until they serve requests.
    pub(super) fn start(
        server: &Path,
        load: &Path,
        options: &Options,
        shape: &Shape,
    ) -> Result<Self> {
        let dir =
            options.dir.join(format!("quorate-compare-{}-{}", std::process::id(), options.port));
        if dir.exists() {
            std::fs::remove_dir_all(&dir)?;
        }
        std::fs::create_dir_all(&dir)?;
        let client = |member: u16| format!("http://127.0.0.1:{}", options.port + 2 * member);
        let peer = |member: u16| format!("http://127.0.0.1:{}", options.port + 2 * member + 1);
        let tls_client = |member: u16| {
            format!("https://127.0.0.1:{}", options.port + 2 * shape.members + member)
        };
        let all =
            |url: &dyn Fn(u16) -> String| (0..shape.members).map(url).collect::<Vec<_>>().join(",");
        let initial = all(&|member| format!("m{member}={}", peer(member)));
        let mut cluster = Self {
            members: Vec::new(),
            commands: Vec::new(),
            killed: None,
            endpoints: all(&client),
            tls_endpoints: all(&tls_client),
            user: None,
            dir,
            load: load.to_owned(),
            load_core: shape.is_pinned.then_some(options.load_core),
        };
        cluster.create_certificates()?;
        for member in 0..shape.members {
            let log = std::fs::File::create(cluster.dir.join(format!("m{member}.log")))?;
            let mut command = on_core(shape.is_pinned.then_some(options.server_core), server);
            if server.file_name().is_some_and(|name| name == "quorate") {
                command.arg("start");
            }
            command
                .args(["--name", &format!("m{member}")])
                .arg("--data-dir")
                .arg(cluster.dir.join(format!("m{member}")))
                .args(["--listen-client-urls", &[client(member), tls_client(member)].join(",")])
                .args(["--advertise-client-urls", &client(member)])
                .args(["--listen-peer-urls", &peer(member)])
                .args(["--initial-advertise-peer-urls", &peer(member)])
                .args(["--initial-cluster", &initial])
                .args(["--initial-cluster-state", "new", "--log-level", "error"])
                .args(shape.flags)
                .arg("--cert-file")
                .arg(cluster.certificate("server.crt"))
                .arg("--key-file")
                .arg(cluster.certificate("server.key"))
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log);
            let child = command.spawn().with_context(|| format!("{}", server.display()))?;
            cluster.members.push(child);
            cluster.commands.push(command);
        }
        cluster.wait_ready()?;
        Ok(cluster)
    }

    pub(super) fn kill(&mut self, member: usize) -> Result<()> {
        self.members[member].kill()?;
        self.killed = Some(self.members[member].id());
        Ok(self.members[member].wait().map(drop)?)
    }

    pub(super) fn restart(&mut self, member: usize) -> Result<()> {
        self.members[member] = self.commands[member].spawn()?;
        Ok(())
    }

    /// Runs a command of the client, and returns its output.
    pub(super) fn client(&self, endpoint: &str, line: &str) -> Result<String> {
        let mut command = Command::new(&self.load);
        let output = command.args(line.split(' ')).args(["--endpoints", endpoint]).output()?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Runs `quorate bench`, and returns numbers of its report by their JSON pointers. No request may fail.
    pub(super) fn numbers<const N: usize>(
        &self,
        line: &str,
        pointers: [&str; N],
    ) -> Result<[f64; N]> {
        let report: serde_json::Value = serde_json::from_str(&self.bench(line, false)?)?;
        ensure!(report["failures"] == 0, "bench {line}: {report}");
        let numbers = pointers.iter().filter_map(|pointer| report.pointer(pointer)?.as_f64());
        numbers
            .collect::<Vec<_>>()
            .try_into()
            .ok()
            .with_context(|| format!("{report} lacks one of {pointers:?}"))
    }

    /// Creates an authority, and a certificate for all members.
    fn create_certificates(&self) -> Result<()> {
        for what in [&["ca"][..], &["node", "server", "127.0.0.1"]] {
            let mut command = Command::new(&self.load);
            command
                .arg("cert")
                .args(what)
                .arg("--dir")
                .arg(self.certificate(""))
                .stdout(Stdio::null());
            ensure!(command.status()?.success(), "quorate cert {} failed", what.join(" "));
        }
        Ok(())
    }

    fn certificate(&self, file: &str) -> PathBuf {
        self.dir.join("certs").join(file)
    }

    /// Waits until every member serves linearizable reads.
    fn wait_ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let health = Command::new(&self.load)
                .args(["endpoint", "health", "--endpoints", &self.endpoints])
                .output()
                .with_context(|| format!("{}", self.load.display()))?;
            if health.status.success() {
                return Ok(());
            }
            for (at, member) in self.members.iter_mut().enumerate() {
                if let Some(status) = member.try_wait()? {
                    let log = self.dir.join(format!("m{at}.log"));
                    let log = std::fs::read_to_string(log).unwrap_or_default();
                    bail!("member m{at} exited with {status}:\n{log}");
                }
            }
            ensure!(Instant::now() < deadline, "the cluster is not ready after {READY_TIMEOUT:?}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Writes each key of the data once. The last argument is the number of keys.
    pub(super) fn fill(&self, data: &str) -> Result<()> {
        let keys = data.split(' ').next_back().context("the data has no number of keys")?;
        self.bench(&format!("put --dist sequential --warm-up 0 --total {keys} {data}"), false)?;
        self.cpu_seconds_when_idle().map(drop)
    }

    /// Runs a workload and returns its figures; the first one is the throughput.
    pub(super) fn measure(
        &self,
        workload: &Workload,
        seconds: u64,
    ) -> Result<Vec<(&'static str, f64)>> {
        let Workload { load, data, tls, .. } = workload;
        let no_fill = if load.starts_with("watch") { "" } else { "--no-fill " };
        let before = self.cpu_seconds()?;
        let line = format!("{load} {data} {no_fill}--warm-up 1s --duration {seconds}s");
        let (report, memory) = self.with_memory(|| self.bench(&line, *tls))?;
        let cpu = self.cpu_seconds_when_idle()? - before;
        let figures =
            figures(&report, cpu).with_context(|| format!("{}: {report}", workload.name))?;
        Ok([figures, vec![(MEMORY, memory)]].concat())
    }

    /// Returns the result of `work`, and the highest memory of the members meanwhile.
    fn with_memory<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<(T, f64)> {
        std::thread::scope(|scope| {
            let (worker, mut highest) = (scope.spawn(work), 0_f64);
            while !worker.is_finished() {
                highest = highest.max(self.memory_mib()?);
                std::thread::sleep(Duration::from_millis(100));
            }
            Ok((worker.join().expect("the load does not panic")?, highest))
        })
    }

    /// Runs `quorate bench` and returns its JSON report.
    pub(super) fn bench(&self, line: &str, tls: bool) -> Result<String> {
        let mut command = on_core(self.load_core, &self.load);
        command
            .args(["bench", "-w", "json"])
            .args(line.split(' '))
            .args(self.user.iter().flat_map(|user| ["--user", user]))
            .args(["--quiet", "--endpoints"]);
        if tls {
            command.arg(&self.tls_endpoints).arg("--cacert").arg(self.certificate("ca.crt"));
        } else {
            command.arg(&self.endpoints);
        }
        let output = command.output()?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "bench {line}: {stdout}{stderr}");
        Ok(stdout)
    }

    fn cpu_seconds(&self) -> Result<f64> {
        self.members
            .iter()
            .map(Child::id)
            .filter(|&id| Some(id) != self.killed)
            .map(cpu_seconds)
            .sum()
    }

    /// Waits until the members have finished their background work, and returns their CPU time. Otherwise a checkpoint
    /// that one workload has started would count for the next one.
    pub(super) fn cpu_seconds_when_idle(&self) -> Result<f64> {
        let deadline = Instant::now() + IDLE_TIMEOUT;
        loop {
            let before = self.cpu_seconds()?;
            std::thread::sleep(IDLE_INTERVAL);
            if self.cpu_seconds()? - before < IDLE_CORES_MAX * IDLE_INTERVAL.as_secs_f64() {
                return Ok(before);
            }
            ensure!(Instant::now() < deadline, "the members are still busy after {IDLE_TIMEOUT:?}");
        }
    }

    /// The memory of all members, without the pages of files.
    pub(super) fn memory_mib(&self) -> Result<f64> {
        self.members.iter().map(|member| rss_anon_mib(member.id())).sum()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            let _may_be_gone = member.kill();
            let _reaped = member.wait();
        }
        let _left_behind_at_worst = std::fs::remove_dir_all(&self.dir);
    }
}

/// Computes the figures of a workload from the report of `quorate bench -w json` and the servers' CPU time, which
/// includes the warm-up.
///
/// # Errors
/// If no request succeeded, if too many failed, or if too many updates had to be repeated.
fn figures(report: &str, server_cpu_seconds: f64) -> Result<Vec<(&'static str, f64)>> {
    let report: serde_json::Value = serde_json::from_str(report)?;
    let number = |pointer: &str| {
        let found = report.pointer(pointer).and_then(serde_json::Value::as_f64);
        found.with_context(|| format!("the report has no {pointer}"))
    };
    let (operations, failures) = (number("/operations")?, number("/failures")?);
    ensure!(operations > 0.0, "no request succeeded");
    ensure!(failures < operations / 1000.0, "more than one request in 1,000 failed");
    ensure!(
        number("/conflicts")? <= operations * CONFLICTS_PER_UPDATE_MAX,
        "too many updates had to be repeated"
    );
    let load_seconds = number("/client_cpu_us")? * (operations + failures) / 1e6;
    Ok(vec![
        (THROUGHPUT, number("/per_second")?),
        (MEDIAN_LATENCY, number("/latency_us/p50")? / 1000.0),
        (LATENCY, number("/latency_us/p99")? / 1000.0),
        (SERVER, server_cpu_seconds * 1e6 / (operations + number("/warm_up_operations")?)),
        (LOAD, 100.0 * load_seconds / number("/seconds")?),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(failures: u32, conflicts: u32) -> String {
        format!(
            "{{\"operations\":1000,\"failures\":{failures},\"conflicts\":{conflicts},\"seconds\":2.0,\
             \"per_second\":500.0,\"latency_us\":{{\"p50\":1500,\"p99\":9000}},\"client_cpu_us\":20,\
             \"warm_up_operations\":250}}"
        )
    }

    #[test]
    fn the_cpu_time_of_the_servers_includes_the_warm_up() {
        let expected = [
            (THROUGHPUT, 500.0),
            (MEDIAN_LATENCY, 1.5),
            (LATENCY, 9.0),
            (SERVER, 40.0),
            (LOAD, 1.0),
        ];
        for (found, expected) in figures(&report(0, 50), 0.05).unwrap().iter().zip(expected) {
            assert_eq!(found.0, expected.0);
            assert!((found.1 - expected.1).abs() < 1e-9, "{found:?}");
        }
    }

    #[test]
    fn reports_with_failures_or_many_conflicts_are_errors() {
        assert!(figures(&report(1, 0), 0.05).is_err());
        assert!(figures(&report(0, 51), 0.05).is_err());
        assert!(figures("{}", 0.05).is_err());
    }
}
