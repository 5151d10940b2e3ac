//! The members of one system, and the load on them.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use launch::server::{READY_SECONDS_MAX, Server, Settings, wait_for};
use xtask::run::cpu_time_of_children;

use super::Options;
use super::results::{LATENCY, LOAD, MEDIAN_LATENCY, MEMORY, SERVER, THROUGHPUT};
use super::systems::{Programs, System, go_programs};
use super::workloads::{Generator, SMALL, Workload};
use crate::process::{cpu_seconds, pinned, rss_anon_mib};

/// The directory with the certificates, next to the data directories.
const CERTIFICATES: &str = "certs";
/// The members are idle if together they use less than this part of a core during one interval.
const IDLE_CORES_MAX: f64 = 0.15;
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// After writes of large data, a member may pause for this long before it begins its LSM compactions.
const PAUSE_BEFORE_LSM_COMPACTIONS: Duration = Duration::from_secs(1);
/// Longest time until the members are idle after a workload. The LSM compactions after `footprint` take minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1800);
/// Most updates must succeed at the first attempt, as in a real cluster.
const CONFLICTS_PER_UPDATE_MAX: f64 = 0.05;

/// How a cluster is started.
pub(super) struct Shape {
    pub(super) members: usize,
    /// Whether the servers share one core, and the load uses another. Otherwise all use the whole machine.
    pub(super) is_pinned: bool,
    /// Additional flags of the servers.
    pub(super) flags: &'static [&'static str],
}

/// The members of one system. Dropping it kills them and deletes their data.
pub(super) struct Cluster {
    pub(super) members: launch::cluster::Cluster,
    /// The endpoints that receive the load, separated by commas.
    pub(super) endpoints: String,
    /// The endpoints of clients with TLS.
    tls_endpoints: String,
    /// The user of the load, as NAME:PASSWORD.
    pub(super) user: Option<String>,
    load: PathBuf,
    load_core: Option<usize>,
}

impl Cluster {
    /// Starts the members, and waits until they serve requests.
    pub(super) fn start(
        system: System,
        programs: &Programs,
        options: &Options,
        shape: &Shape,
    ) -> Result<Self> {
        let load = &programs.load;
        let mut program = programs.server(system).with(shape.flags);
        if shape.is_pinned {
            program = program.under(&["taskset", "-c", &options.server_core.to_string()]);
        }
        let ports =
            || (0..shape.members).map(|_| launch::ports::free()).collect::<Result<Vec<_>>>();
        let mut tls_ports = ports()?;
        let mut http_ports = if system == System::TunedEtcd { ports()? } else { Vec::new() };
        let tls_urls: Vec<_> =
            tls_ports.iter().map(|port| format!("https://127.0.0.1:{port}")).collect();
        let certs = |settings: &Settings| settings.data_dir.with_file_name(CERTIFICATES);
        let add_ports = |settings: &mut Settings| {
            if let Some(port) = http_ports.pop() {
                settings
                    .program
                    .extra
                    .push(format!("--listen-client-http-urls=http://127.0.0.1:{port}"));
            }
            settings.tls_port = tls_ports.pop();
            for (flag, file) in [("--cert-file", "server.crt"), ("--key-file", "server.key")] {
                let flag = format!("{flag}={}", certs(settings).join(file).display());
                settings.program.extra.push(flag);
            }
        };
        let prepare = |settings: &Settings| create_certificates(load, &certs(settings));
        let members = launch::cluster::Cluster::spawn_in(
            &options.dir,
            &program,
            shape.members,
            add_ports,
            prepare,
        )?;
        let urls: Vec<_> = members.servers.iter().map(|one| one.settings.client_url()).collect();
        let mut cluster = Self {
            members,
            endpoints: urls.join(","),
            tls_endpoints: tls_urls.join(","),
            user: None,
            load: load.to_owned(),
            load_core: shape.is_pinned.then_some(options.load_core),
        };
        if system == System::TunedEtcd {
            // Its endpoints do not serve `/health`.
            let health = || cluster.client(&cluster.endpoints, "endpoint health").ok();
            wait_for("etcd is ready", Duration::from_secs(READY_SECONDS_MAX), health)
                .with_context(|| cluster.members.servers[0].log_end())?;
        } else {
            cluster.members.wait_ready()?;
        }
        Ok(cluster)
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

    /// Writes each key of the data once. The last argument is the number of keys.
    pub(super) fn fill(&self, data: &str) -> Result<()> {
        let keys = data.split(' ').next_back().context("the data has no number of keys")?;
        self.bench(&format!("put --dist sequential --warm-up 0 --total {keys} {data}"), false)?;
        self.cpu_seconds_when_idle().map(drop)
    }

    /// Creates the keyspaces `bench-1`, `bench-2` and so on.
    pub(super) fn create_keyspaces(&self, count: usize) -> Result<()> {
        let names: Vec<_> = (1..=count).map(|nth| format!("bench-{nth}")).collect();
        self.client(
            &self.endpoints,
            &format!("keyspace create --command-timeout 5m {}", names.join(" ")),
        )?;
        self.cpu_seconds_when_idle().map(drop)
    }

    /// Runs a workload and returns its figures.
    pub(super) fn measure(
        &self,
        workload: &Workload,
        options: &Options,
    ) -> Result<Vec<(&'static str, f64)>> {
        let before = self.cpu_seconds()?;
        let (report, memory) = self.with_memory(|| self.generate(workload, options))?;
        if matches!(workload.generator, Generator::Objects { writes: true }) {
            self.cpu_seconds_when_idle()?;
            std::thread::sleep(PAUSE_BEFORE_LSM_COMPACTIONS);
        }
        let cpu = self.cpu_seconds_when_idle()? - before;
        let figures =
            figures(&report, cpu).with_context(|| format!("{}: {report}", workload.name))?;
        Ok([figures, vec![(MEMORY, memory)]].concat())
    }

    /// Runs the generator of a workload, and returns its report.
    fn generate(&self, workload: &Workload, options: &Options) -> Result<String> {
        let load = workload.load;
        let Options { seconds, objects, .. } = options;
        let bench = |data: &str, tls: bool| {
            let no_fill = if load.starts_with("watch") { "" } else { "--no-fill " };
            self.bench(
                &format!("{load} {data} {no_fill}--warm-up 500ms --duration {seconds}s"),
                tls,
            )
        };
        match workload.generator {
            Generator::Bench(data) => bench(data, false),
            Generator::BenchWithTls => bench(SMALL, true),
            Generator::Go { periods } => {
                self.go("load", &format!("--duration {}s {load}", periods * seconds))
            }
            Generator::Objects { .. } => self.go("load", &format!("--objects {objects} {load}")),
            Generator::Benchmark { requests } => {
                let total = requests * seconds;
                let cpu = || cpu_time_of_children().context("/proc/self/stat");
                let before = cpu()?;
                let text = self.go("benchmark", &format!("{load} --precise --total {total}"))?;
                report_of_benchmark(&text, total, cpu()? - before)
            }
        }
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
        let mut command = self.generator(&self.load);
        command
            .args(["bench", "-w", "json"])
            .args(line.split(' '))
            .args(self.user.iter().flat_map(|user| ["--user", user]))
            .arg("--quiet");
        if tls {
            command.args(self.tls_flags());
        } else {
            command.args(["--endpoints", &self.endpoints]);
        }
        output(&mut command)
    }

    /// Runs one of the Go programs, and returns its output.
    fn go(&self, name: &str, line: &str) -> Result<String> {
        output(self.go_command(name)?.args(line.split(' ')))
    }

    pub(super) fn go_command(&self, name: &str) -> Result<Command> {
        let mut command = self.generator(&go_programs()?.join(name));
        // With fewer collections, the client is less often the limit.
        command.env("GOGC", "400").args(["--endpoints", &self.endpoints]);
        Ok(command)
    }

    /// The arguments with which a load uses TLS.
    pub(super) fn tls_flags(&self) -> [String; 2] {
        let authority = self.members.file(CERTIFICATES).join("ca.crt");
        [format!("--endpoints={}", self.tls_endpoints), format!("--cacert={}", authority.display())]
    }

    fn generator(&self, program: &Path) -> Command {
        self.load_core.map_or_else(|| Command::new(program), |core| pinned(core, program))
    }

    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        self.members.servers.iter().filter_map(Server::pid).map(cpu_seconds).sum()
    }

    /// Waits until the members have finished their background work, and returns their CPU time. Otherwise a memtable flush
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
        self.members.servers.iter().filter_map(Server::pid).map(rss_anon_mib).sum()
    }
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {stdout}{stderr}");
    Ok(stdout)
}

/// Converts the output of etcd's `benchmark` to a report like that of `quorate bench`.
fn report_of_benchmark(text: &str, requests: u64, cpu: Duration) -> Result<String> {
    ensure!(!text.contains("Error distribution"), "requests have failed: {text}");
    let number = |label: &str| {
        let rest = text.lines().find_map(|line| line.trim().strip_prefix(label));
        let number = rest.and_then(|rest| rest.split_whitespace().next()?.parse::<f64>().ok());
        number.with_context(|| format!("no {label:?} in {text}"))
    };
    let report = serde_json::json!({
        "operations": requests,
        "warm_up_operations": 0,
        "failures": 0,
        "conflicts": 0,
        "seconds": number("Total:")?,
        "per_second": number("Requests/sec:")?,
        "latency_us": { "p50": number("50% in")? * 1e6, "p99": number("99% in")? * 1e6 },
        "client_cpu_us": cpu.as_secs_f64() * 1e6 / requests as f64,
    });
    Ok(report.to_string())
}

/// Creates an authority and a certificate for all members, unless they exist.
fn create_certificates(quorate: &Path, dir: &Path) -> Result<()> {
    if dir.exists() {
        return Ok(());
    }
    for what in [&["ca"][..], &["node", "server", "127.0.0.1"]] {
        let mut command = Command::new(quorate);
        command.arg("cert").args(what).arg("--dir").arg(dir).stdout(Stdio::null());
        ensure!(command.status()?.success(), "quorate cert {} failed", what.join(" "));
    }
    Ok(())
}

/// Computes the figures of a workload from the report of `quorate bench -w json` and the servers' CPU time, which
/// includes the warm-up.
///
/// # Errors
/// If no request succeeded, if too many failed, or if too many updates had to be retried.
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
        "too many updates had to be retried"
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
    fn the_output_of_etcds_benchmark_yields_the_same_figures() {
        let text = "  Total:\t2.0 secs.\n  Requests/sec:\t500.0\n  50% in 0.0015 secs.\n  99% in 0.009 secs.\n";
        let convert = |text: &str| report_of_benchmark(text, 1000, Duration::from_millis(20));
        assert_eq!(
            figures(&convert(text).unwrap(), 0.04).unwrap(),
            figures(&report(0, 0), 0.05).unwrap()
        );
        assert!(convert(&format!("{text}Error distribution:")).is_err());
    }

    #[test]
    fn reports_with_failures_or_many_conflicts_are_errors() {
        assert!(figures(&report(1, 0), 0.05).is_err());
        assert!(figures(&report(0, 51), 0.05).is_err());
        assert!(figures("{}", 0.05).is_err());
    }
}
