//! `largest`: the life of one keyspace with the size of the largest control planes.
//!
//! The nodes keep their data between two runs, and a file lists the completed stages. So a run continues where the last one has ended,
//! also with a newer binary.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use launch::server::{Program, Server, Settings, wait_for};
use serde_json::Value;

use crate::compare::footprint::disk_bytes;
use crate::given::Given;
use crate::process::{cpu_seconds, rss_anon_mib};

const HELP: &str = "\
Usage: cargo xtask largest --dir PATH [OPTION VALUE]...

Loads objects of 1 kB into a keyspace with three replicas and automatic splits. Then it updates a tenth of them, lists all, compacts,
kills and restarts all nodes, replaces one, backs up the keyspace, and restores it. It prints the time and the memory of each stage.
Run it again with the same options to continue. It needs about 3 kB of disk space for each object, and the ports 21001 to 21014.

  --dir PATH         the directory for the nodes, the backup and the results
  --objects N        a multiple of 10 [default: 10000000]
  --ours PATH        the binary to measure [default: quorate, built with --release]
";

/// The objects are loaded in this many stages. Each has its own prefix, like a kind of Kubernetes.
const KINDS: u64 = 10;
const PATIENCE: Duration = Duration::from_secs(3600);

/// A stage returns what it has to say besides its time and memory.
type Stage = fn(&Site) -> Result<String>;

/// Runs the task.
///
/// # Errors
/// If a node does not start, a command fails, or a keyspace lacks objects.
pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return Ok(());
    }
    let mut given = Given::parse(args, HELP)?;
    let dir = std::path::absolute(given.take("--dir").context(HELP)?)?;
    let objects: u64 = given.number("--objects", 10_000_000)?;
    let ours = given.path("--ours", || xtask::run::target_dir().join("release/quorate"));
    given.finish()?;
    ensure!(
        objects > 0 && objects.is_multiple_of(KINDS),
        "--objects must be a multiple of {KINDS}"
    );
    std::fs::create_dir_all(dir.join("backup"))?;
    let rows = std::fs::read_to_string(dir.join("stages.md")).unwrap_or_default();
    let mut site = Site { dir, objects, ours, rows, nodes: Vec::new() };

    site.start_all()?;
    site.stage("create", |site| {
        site.call("keyspace create big --replicas 3 --split always --quota none")
            .map(|_| String::new())
    })?;
    for kind in 0..KINDS {
        site.stage(&format!("load {}", kind + 1), |site| {
            site.write(kind, &format!("--dist sequential --total {}", objects / KINDS))
        })?;
    }
    for (name, stage) in
        [("update", Site::update as Stage), ("list", Site::list), ("compact", Site::compact)]
    {
        site.stage(name, stage)?;
    }
    if !site.has_done("restart") {
        site.nodes.clear();
        let began = Instant::now();
        site.start_all()?;
        site.stage("restart", |site| {
            wait_for("a write", PATIENCE, || site.call("--keyspace big del absent").ok())?;
            Ok(format!(
                "the first write after {:.1} s; {}",
                began.elapsed().as_secs_f64(),
                site.count("big")?
            ))
        })?;
    }
    site.replace_node()?;
    site.stage("back up", Site::back_up)?;
    site.stage("restore", Site::restore)?;
    println!(
        "| stage | seconds | CPU seconds | memory of a node, MiB | its disk space, MiB | |\n|---|---|---|---|---|---|\n{}",
        site.rows
    );
    Ok(())
}

struct Site {
    dir: PathBuf,
    objects: u64,
    ours: PathBuf,
    /// One row of a table for each completed stage.
    rows: String,
    nodes: Vec<Server>,
}

impl Site {
    fn has_done(&self, name: &str) -> bool {
        self.rows.contains(&format!("| {name} |"))
    }

    fn settings(&self, number: u16) -> Settings {
        let name = format!("n{number}");
        let initial_members: Vec<_> =
            (1..=3).map(|one| format!("n{one}=http://127.0.0.1:{}", 21_010 + one)).collect();
        let base = Settings::new(
            &Program::new(&self.ours, false),
            self.dir.join(&name),
            21_000 + number,
            21_010 + number,
        );
        let initial_cluster = if number <= 3 { initial_members.join(",") } else { String::new() };
        Settings { name, initial_cluster, token: "largest".to_owned(), ..base }
    }

    fn start_all(&mut self) -> Result<()> {
        for number in 1..=4 {
            let settings = self.settings(number);
            if settings.data_dir.exists() || (number <= 3 && self.rows.is_empty()) {
                self.nodes.push(Server::start(settings)?);
            }
        }
        self.nodes.iter_mut().try_for_each(Server::wait_ready)
    }

    /// Runs a stage unless it is complete, and records the highest memory of any node meanwhile.
    fn stage(
        &mut self,
        name: &str,
        work: impl FnOnce(&Self) -> Result<String> + Send,
    ) -> Result<()> {
        if self.has_done(name) {
            return Ok(());
        }
        let pids: Vec<_> = self.nodes.iter().filter_map(Server::pid).collect();
        let cpu = || pids.iter().copied().map(cpu_seconds).sum::<Result<f64>>();
        let cpu_before = cpu()?;
        let began = Instant::now();
        let mut memory_mib = 0_f64;
        let remark = std::thread::scope(|scope| {
            let worker = scope.spawn(|| work(self));
            while !worker.is_finished() {
                memory_mib = pids
                    .iter()
                    .filter_map(|&pid| rss_anon_mib(pid).ok())
                    .fold(memory_mib, f64::max);
                std::thread::sleep(Duration::from_millis(100));
            }
            worker
                .join()
                .expect("a stage does not panic")
                .with_context(|| format!("the stage {name:?}"))
        })?;
        let disk_mib = disk_bytes(&self.nodes[0].settings.data_dir)? >> 20;
        let row = format!(
            "| {name} | {} | {:.0} | {memory_mib:.0} | {disk_mib} | {remark} |",
            began.elapsed().as_secs(),
            cpu()? - cpu_before
        );
        eprintln!("{row}");
        writeln!(self.rows, "{row}")?;
        Ok(std::fs::write(self.dir.join("stages.md"), &self.rows)?)
    }

    fn call(&self, line: &str) -> Result<String> {
        let endpoints: Vec<_> = self.nodes.iter().map(|node| node.settings.endpoint()).collect();
        let output = Command::new(&self.ours)
            .args(line.split(' '))
            .args(["--command-timeout=1h", "--endpoints", &endpoints.join(",")])
            .output()?;
        let text = String::from_utf8(output.stdout)?;
        ensure!(
            output.status.success(),
            "{line}: {text}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(text)
    }

    fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.call(&format!("{line} -w json"))?)?)
    }

    fn bench(&self, kind: u64, line: &str) -> Result<Value> {
        let keys = format!(
            "--prefix /registry/{kind}/ --key-size 48 --key-space {}",
            self.objects / KINDS
        );
        let report = self
            .json(&format!("bench {line} --keyspace big {keys} --no-fill --warm-up 0 --quiet"))?;
        ensure!(report["failures"] == 0, "requests have failed: {report}");
        Ok(report)
    }

    fn write(&self, kind: u64, order: &str) -> Result<String> {
        let report = self.bench(
            kind,
            &format!(
                "put --value-size 1000 --random-percent 33 --clients 512 --connections 3 {order}"
            ),
        )?;
        let ms = |name| report["latency_us"][name].as_u64().unwrap_or(0) / 1000;
        Ok(format!(
            "p99 {} ms, slowest {} ms, {} ranges",
            ms("p99"),
            ms("max"),
            self.json("keyspace show big")?["data_ranges"]
        ))
    }

    fn update(&self) -> Result<String> {
        let order =
            format!("--dist uniform --seed 2 --total {}", (self.objects / KINDS / 10).max(1));
        (0..KINDS).try_fold(String::new(), |_, kind| {
            Ok(format!("the last kind: {}", self.write(kind, &order)?))
        })
    }

    fn list(&self) -> Result<String> {
        for kind in 0..KINDS {
            self.bench(
                kind,
                &format!(
                    "list --clients 1 --total 1 --list-keys {} --page 5000",
                    self.objects / KINDS
                ),
            )?;
        }
        Ok("in pages of 5,000".to_owned())
    }

    fn compact(&self) -> Result<String> {
        let before = self.json("keyspace show big")?;
        self.call(&format!("--keyspace big compaction {}", before["revision"]))?;
        let bytes = before["size_bytes"].as_u64().context("no size")?;
        // Each update has left an old value.
        let goal = bytes - self.objects / 10 * 1000;
        let size = || {
            std::thread::sleep(Duration::from_secs(1));
            self.json("keyspace show big").ok()?["size_bytes"].as_u64().filter(|&now| now <= goal)
        };
        Ok(format!(
            "from {} to {} MiB",
            bytes >> 20,
            wait_for("garbage collection", PATIENCE, size)? >> 20
        ))
    }

    fn count(&self, keyspace: &str) -> Result<String> {
        let found = self.call(&format!(
            "--keyspace {keyspace} get /registry/ --prefix --count-only -w fields"
        ))?;
        ensure!(
            found.lines().any(|line| line == format!("\"Count\" : {}", self.objects)),
            "objects are missing: {found}"
        );
        Ok("all objects are counted".to_owned())
    }

    /// The third node loses its disk, and a new one takes its replicas.
    fn replace_node(&mut self) -> Result<()> {
        let mut new = self.settings(4);
        if !new.data_dir.exists() {
            new.program.extra.push(format!("--join={}", self.settings(1).peer_url()));
            new.program.extra.push(format!("--join-token={}", self.call("node token")?.trim()));
            let mut new = Server::start(new)?;
            new.wait_ready()?;
            self.nodes.push(new);
        }
        if self.settings(3).data_dir.exists() {
            let mut lost = self.nodes.remove(2);
            lost.kill()?;
            lost.wipe()?;
        }
        self.stage("replace a node", |site| {
            site.call("node decommission n3").map(|_| String::new())
        })
    }

    fn back_up(&self) -> Result<String> {
        let directory = self.dir.join("backup");
        self.call(&format!("backup enable file://{}", directory.display()))?;
        Ok(format!("{} MiB", disk_bytes(&directory)? >> 20))
    }

    fn restore(&self) -> Result<String> {
        self.call("backup restore big --as again")?;
        self.count("again")
    }
}
