//! `large`: compares quorate and etcd with a large data set, on a single member.
//!
//! This task measures what an operator notices with ten gigabytes of data: how long a killed member needs from its
//! restart to its first response, how much memory it uses, and how long a paginated list of many keys takes, once right
//! after the restart and then again. Both systems store the same keys. They run one after the other, on all cores.
//!
//! # Caveats
//!
//! - Without `--cold 1`, the page cache survives the restart. This measures a restart of the process, not of the
//!   machine.
//! - A client measures the time to the first response by sending a request every few milliseconds.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use launch::server::{Server, Settings};

use crate::given::Given;
use crate::process::{rss_mib, server};

/// What `cargo xtask large --help` prints.
const HELP: &str = "\
Usage: cargo xtask large [OPTION VALUE]...

  --gib N            total size of keys and values [default: 10]
  --value-size N     size of a value in bytes [default: 1024]
  --list-keys N      number of keys in a list [default: 100000]
  --page N           number of keys in a page [default: 500]
  --ours PATH        the binary to measure [default: quorate, built with --release]
  --theirs PATH      the binary to compare it with [default: etcd in $PATH]; none: measure only --ours
  --dir PATH         parent directory of the data [default: the system's temporary directory]
  --port N           first of two consecutive ports [default: 23890]
  --cold 0|1         drop the system's page cache before the restart, to simulate a restart of
                     the machine; requires root [default: 0]
  --keep 0|1         keep the data after the run, and reuse the data of an earlier run [default: 0]
  --out FILE         also write the table to this file
";

/// Bytes of a key.
const KEY_BYTES: u64 = 32;
/// Longest time until a started member serves requests.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// Time between two requests while waiting for a member.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The storage quota of the members. etcd's default quota is too small for this data.
const QUOTA_BYTES: u64 = 64 << 30;

struct Options {
    gib: u64,
    value_bytes: u64,
    list_keys: u64,
    page: u64,
    ours: PathBuf,
    theirs: PathBuf,
    dir: PathBuf,
    port: u16,
    cold: bool,
    keep: bool,
    out: Option<PathBuf>,
}

impl Options {
    fn parse(args: &[String]) -> Result<Self> {
        let mut given = Given::parse(args, HELP)?;
        let ours = || xtask::run::target_dir().join("release/quorate");
        let options = Self {
            gib: given.number("--gib", 10)?,
            value_bytes: given.number("--value-size", 1024)?,
            list_keys: given.number("--list-keys", 100_000)?,
            page: given.number("--page", 500)?,
            ours: given.path("--ours", ours),
            theirs: given.path("--theirs", || "etcd".into()),
            dir: given.path("--dir", std::env::temp_dir),
            port: given.number("--port", 23_890)?,
            cold: given.number("--cold", 0_u64)? != 0,
            keep: given.number("--keep", 0_u64)? != 0,
            out: given.take("--out").map(PathBuf::from),
        };
        given.finish()?;
        ensure!(options.gib > 0 && options.page > 0, "--gib and --page must not be 0");
        ensure!(
            options.list_keys <= options.keys(),
            "--list-keys: the data has only {} keys",
            options.keys()
        );
        Ok(options)
    }

    fn keys(&self) -> u64 {
        (self.gib << 30) / (self.value_bytes + KEY_BYTES)
    }
}

/// The results of one system.
struct Figures {
    fill_per_second: f64,
    filled_mib: f64,
    disk_mib: f64,
    first_response: Duration,
    started_mib: f64,
    /// Seconds of the first and the second list.
    lists: [f64; 2],
    listed_mib: f64,
}

/// Runs the task.
///
/// # Errors
/// If a tool is missing, a member does not start, or a measurement fails.
pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return Ok(());
    }
    let options = Options::parse(args)?;
    let mut systems = vec![("quorate", options.ours.clone())];
    if options.theirs != Path::new("none") {
        systems.insert(0, ("etcd", options.theirs.clone()));
    }
    let mut measured = Vec::new();
    for (name, binary) in systems {
        eprintln!("{name}: {}", binary.display());
        measured.push((name, measure(name, &binary, &options)?));
    }
    let table = table(&measured, &options);
    print!("{table}");
    if let Some(out) = &options.out {
        std::fs::write(out, &table).with_context(|| out.display().to_string())?;
    }
    Ok(())
}

fn measure(name: &str, binary: &Path, options: &Options) -> Result<Figures> {
    let dir = options.dir.join(format!("quorate-large-{name}"));
    let is_filled = options.keep && dir.join("filled").exists();
    let (mut fill_per_second, mut filled_mib) = (f64::NAN, f64::NAN);
    if !is_filled {
        if dir.exists() {
            std::fs::remove_dir_all(&dir)?;
        }
        std::fs::create_dir_all(&dir)?;
        let mut member = Member::start(binary, &dir, options)?;
        member.first_response(options)?;
        let total = options.keys().to_string();
        let fill = ["put", "--clients", "256", "--connections", "8", "--warm-up", "0"];
        let shape = ["--dist", "sequential", "--total", &total];
        fill_per_second =
            number(&member.load(options, &[&fill[..], &shape].concat())?, "/per_second")?;
        filled_mib = member.rss_mib()?;
        drop(member);
        std::fs::write(dir.join("filled"), "")?;
    }
    if options.cold {
        drop_page_cache()?;
    }
    let mut member = Member::start(binary, &dir, options)?;
    let first_response = member.first_response(options)?;
    let started_mib = member.rss_mib()?;
    eprintln!("  first response after {first_response:.2?}, {started_mib:.0} MiB");
    let (keys, page) = (options.list_keys.to_string(), options.page.to_string());
    let list =
        ["list", "--list-keys", &keys, "--page", &page, "--clients", "1", "--connections", "1"];
    let rest = ["--total", "1", "--warm-up", "0", "--no-fill", "--seed"];
    let mut lists = [0.0; 2];
    for (seconds, seed) in lists.iter_mut().zip(["1", "1"]) {
        let report = member.load(options, &[&list[..], &rest, &[seed]].concat())?;
        ensure!(number(&report, "/keys")? >= 1.0, "the list is empty: {report}");
        *seconds = number(&report, "/latency_us/max")? / 1e6;
    }
    let figures = Figures {
        fill_per_second,
        filled_mib,
        disk_mib: disk_mib(&dir)?,
        first_response,
        started_mib,
        lists,
        listed_mib: member.rss_mib()?,
    };
    drop(member);
    if !options.keep {
        std::fs::remove_dir_all(&dir)?;
    }
    Ok(figures)
}

/// Writes all dirty pages to disk, and then drops the page cache of the whole system.
fn drop_page_cache() -> Result<()> {
    ensure!(Command::new("sync").status()?.success(), "sync");
    let path = "/proc/sys/vm/drop_caches";
    std::fs::write(path, "3").with_context(|| format!("{path}: --cold requires root"))
}

/// The process of a single-member cluster. Dropping it kills the process.
struct Member {
    server: Server,
    began: Instant,
}

impl Member {
    fn start(binary: &Path, dir: &Path, options: &Options) -> Result<Self> {
        let program = server(binary).with(&["--quota-backend-bytes", &QUOTA_BYTES.to_string()]);
        let mut settings = Settings::new(&program, dir.join("m1"), options.port, options.port + 1);
        settings.initial_cluster = format!("m1={}", settings.peer_url());
        Ok(Self { began: Instant::now(), server: Server::start(settings)? })
    }

    fn rss_mib(&self) -> Result<f64> {
        rss_mib(self.server.pid().context("the member does not run")?)
    }

    /// Waits until a linearizable read succeeds. Returns the time since the start of the process.
    fn first_response(&mut self, options: &Options) -> Result<Duration> {
        loop {
            let get = Command::new(&options.ours)
                .args(["get", "none", "--endpoints", &self.server.settings.client_url()])
                .args(["--dial-timeout", "1s", "--command-timeout", "1s"])
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .status()
                .with_context(|| format!("{}", options.ours.display()))?;
            if get.success() {
                return Ok(self.began.elapsed());
            }
            self.server.check_alive()?;
            ensure!(self.began.elapsed() < READY_TIMEOUT, "no response within {READY_TIMEOUT:?}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Runs `quorate bench` and returns its JSON report.
    fn load(&self, options: &Options, args: &[&str]) -> Result<String> {
        let (keys, value) = (options.keys().to_string(), options.value_bytes.to_string());
        let key = KEY_BYTES.to_string();
        let shape = ["--key-space", &keys, "--value-size", &value, "--key-size", &key];
        let output = Command::new(&options.ours)
            .args(["bench", "-w", "json", "--endpoints", &self.server.settings.client_url()])
            .args(args)
            .args(shape)
            .args(["--prefix", "large/", "--command-timeout", "60s"])
            .stderr(Stdio::inherit())
            .output()?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(output.status.success(), "bench {args:?}: {stdout}");
        ensure!(number(&stdout, "/failures")? < 1.0, "bench {args:?}: {stdout}");
        Ok(stdout)
    }
}

fn number(report: &str, pointer: &str) -> Result<f64> {
    let report: serde_json::Value = serde_json::from_str(report)?;
    let found = report.pointer(pointer).and_then(serde_json::Value::as_f64);
    found.with_context(|| format!("the report has no {pointer}"))
}

/// Returns the disk space that all files in `dir` and its subdirectories use, in MiB.
fn disk_mib(dir: &Path) -> Result<f64> {
    let mut bytes = 0;
    let mut dirs = vec![dir.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                dirs.push(entry.path());
            } else {
                bytes += std::os::unix::fs::MetadataExt::blocks(&metadata) * 512;
            }
        }
    }
    #[expect(clippy::cast_precision_loss, reason = "shown with a few digits")]
    Ok(bytes as f64 / f64::from(1 << 20))
}

/// A row of the table: the heading, the value, and the number of decimal places.
type Row<'a> = (&'a str, &'a dyn Fn(&Figures) -> f64, usize);

fn table(measured: &[(&str, Figures)], options: &Options) -> String {
    let mut out = format!(
        "One member, {} GiB: {} keys of {KEY_BYTES} B with values of {} B; killed with SIGKILL and \
         restarted{}.\n\n|",
        options.gib,
        options.keys(),
        options.value_bytes,
        if options.cold { ", with a cold page cache" } else { "" }
    );
    for (name, _) in measured {
        out.push_str(&format!(" | {name}"));
    }
    out.push_str(" |\n|---|");
    out.push_str(&"---|".repeat(measured.len()));
    out.push('\n');
    let list = format!("list of {} keys in pages of {}, s", options.list_keys, options.page);
    let rows: [Row<'_>; 8] = [
        ("filling the data, puts/s", &|f| f.fill_per_second, 0),
        ("memory after filling, MiB", &|f| f.filled_mib, 0),
        ("disk space, MiB", &|f| f.disk_mib, 0),
        ("time from restart to first response, s", &|f| f.first_response.as_secs_f64(), 2),
        ("memory after the first response, MiB", &|f| f.started_mib, 0),
        (&list, &|f| f.lists[0], 2),
        ("second list, s", &|f| f.lists[1], 2),
        ("memory after the lists, MiB", &|f| f.listed_mib, 0),
    ];
    for (what, figure, digits) in rows {
        out.push_str(&format!("| {what}"));
        for (_, figures) in measured {
            match figure(figures) {
                // An earlier run has filled the data, so this run has no result.
                number if number.is_nan() => out.push_str(" | -"),
                number => out.push_str(&format!(" | {number:.digits$}")),
            }
        }
        out.push_str(" |\n");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(ToOwned::to_owned).collect()
    }

    #[test]
    fn parses_and_validates_options() {
        let options = Options::parse(&words("--gib 1 --value-size 992 --keep 1")).unwrap();
        assert_eq!((options.keys(), options.keep), (1 << 20, true));
        assert!(Options::parse(&words("--gib")).is_err());
        assert!(Options::parse(&words("--nope 1")).is_err());
        assert!(Options::parse(&words("--gib 0")).is_err());
        assert!(Options::parse(&words("--gib 1 --list-keys 2000000")).is_err());
    }

    #[test]
    fn table_has_a_column_for_each_system() {
        let figures = || Figures {
            fill_per_second: 10.0,
            filled_mib: 20.0,
            disk_mib: 30.0,
            first_response: Duration::from_millis(1500),
            started_mib: 40.0,
            lists: [0.5, 0.25],
            listed_mib: 50.0,
        };
        let options = Options::parse(&[]).unwrap();
        let kept = Figures { fill_per_second: f64::NAN, ..figures() };
        let table = table(&[("etcd", figures()), ("quorate", kept)], &options);
        assert!(table.contains("| filling the data, puts/s | 10 | - |"), "{table}");
        assert!(table.contains("| | etcd | quorate |"), "{table}");
        assert!(
            table.contains("| time from restart to first response, s | 1.50 | 1.50 |"),
            "{table}"
        );
        assert!(table.contains("| second list, s | 0.25 | 0.25 |"), "{table}");
    }

    #[test]
    fn disk_space_includes_files_in_subdirectories() {
        let dir = std::env::temp_dir().join(format!("quorate-large-test-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("below")).unwrap();
        std::fs::write(dir.join("below/file"), vec![1; 1 << 20]).unwrap();
        let mib = disk_mib(&dir).unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
        assert!((1.0..1.1).contains(&mib), "{mib}");
    }
}
