//! `footprint`: the disk space of Kubernetes objects with their history, and the time to list them.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::{Cluster, Shape};
use super::results::MEMORY;
use super::{Options, alternate};
use crate::given::Given;

const HELP: &str = "\
Usage: cargo xtask footprint [OPTION VALUE]...

Writes objects like those of Kubernetes to one member of etcd and of Quorate, and then updates random ones. Reports the
size of the whole data directory, without compaction or defragmentation, and the time to list all objects in pages.
At the end it reports the size again, when the member has finished its background work.
With the default options this needs about 10 GB of disk space.

  --objects N        number of objects [default: 1000000]
  --updates N        number of updates [default: the number of objects]
  --rounds N         number of rounds; each measures both systems [default: 1]

--ours, --theirs, --load and --dir are the same as for `cargo xtask compare`.
";

/// A member is at rest if the size of its files has not changed for this time. Memtable flushes are more frequent.
const AT_REST_AFTER: Duration = Duration::from_secs(32);
const AT_REST_TIMEOUT: Duration = Duration::from_secs(1800);

/// Runs the task.
///
/// # Errors
/// If a tool is missing, a server does not start, or a request fails.
pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return Ok(());
    }
    let mut given = Given::parse(args, HELP)?;
    let objects: u64 = given.number("--objects", 1_000_000)?;
    let updates = given.number("--updates", objects)?;
    let options = Options::of(given, false, (Some(1), 1))?;
    let shape =
        Shape { members: 1, is_pinned: false, flags: &["--quota-backend-bytes=100000000000"] };
    let data = format!(
        "--objects --key-size 64 --key-space {objects} --no-fill --warm-up 0 --command-timeout 600s"
    );
    let results = alternate(&options, |system, programs, options, results| {
        let cluster = Cluster::start(system, programs, options, &shape)?;
        let mut cpu_before = 0.0;
        for (name, count, order) in
            [("created", objects, "sequential --seed 1"), ("updated", updates, "uniform --seed 2")]
        {
            let [puts] = cluster.numbers(
                &format!("put {data} --clients 200 --total {count} --dist {order}"),
                ["/per_second"],
            )?;
            let cpu = cluster.cpu_seconds_when_idle()? - cpu_before;
            let mib = data_mib(&cluster)?;
            let list =
                format!("list {data} --clients 1 --total 1 --list-keys {objects} --page 5000");
            let [seconds] = cluster.numbers(&list, ["/seconds"])?;
            cpu_before = cluster.cpu_seconds_when_idle()?;
            eprintln!("  {name}: {mib:.0} MiB, listed in {seconds:.1} s");
            for (figure, value) in [
                ("data directory, MiB", mib),
                ("list of all objects, s", seconds),
                ("puts/s", puts),
                ("CPU time of the server, us/put", cpu * 1e6 / count as f64),
                (MEMORY, cluster.memory_mib()?),
            ] {
                results.add(name, figure, system, value);
            }
        }
        let mib = data_mib_at_rest(&cluster)?;
        eprintln!("  at rest: {mib:.0} MiB");
        results.add("at rest", "data directory, MiB", system, mib);
        Ok(())
    })?;
    print!("{}", results.all_rounds());
    Ok(())
}

fn data_mib(cluster: &Cluster) -> Result<f64> {
    Ok(disk_bytes(&cluster.members.servers[0].settings.data_dir)? as f64 / f64::from(1 << 20))
}

fn data_mib_at_rest(cluster: &Cluster) -> Result<f64> {
    let began = Instant::now();
    let (mut last, mut changed) = (0.0, began);
    while changed.elapsed() < AT_REST_AFTER {
        ensure!(began.elapsed() < AT_REST_TIMEOUT, "the background work does not end");
        let now = data_mib(cluster)?;
        if (now - last).abs() >= 1.0 {
            (last, changed) = (now, Instant::now());
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    Ok(last)
}

/// The allocated space of all files in a directory.
pub(crate) fn disk_bytes(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        // The server may have deleted the file meanwhile.
        let Ok(file) = entry.metadata() else { continue };
        bytes += if file.is_dir() { disk_bytes(&entry.path())? } else { file.blocks() * 512 };
    }
    Ok(bytes)
}
