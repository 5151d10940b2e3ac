//! What a node needs for the same data and load in ten keyspaces, and in a thousand. `docs/guides/production.md` has the results.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::server::{Server, http_get};
use e2e::shell::{TIMEOUT, command, run};
use e2e::tools::quorate;
use serde_json::Value;

const LOAD: &str = "--objects --key-space 100000 --keyspaces";
const MIB: f64 = 1024.0 * 1024.0;

/// The processor time of a node in seconds, its memory, and the size of its files.
fn usage(server: &Server) -> Result<[f64; 3]> {
    let page = http_get(server.settings.client_port, "/metrics", TIMEOUT)?;
    let value = |name: &str| -> Result<f64> {
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(line.context(name.to_owned())?.parse()?)
    };
    Ok([
        value("process_cpu_seconds_total")?,
        value("process_resident_memory_bytes")?,
        value("quorate_state_file_bytes")? + value("quorate_log_file_bytes")?,
    ])
}

/// Prints one row, with the highest figures of any node.
fn measure(keyspaces: u32) -> Result<()> {
    let cluster = Cluster::start(&quorate()?, 3)?;
    let endpoints = cluster.endpoints();
    let store = cluster.file("store");
    std::fs::create_dir(&store)?;
    let names: Vec<String> = (1..=keyspaces).map(|number| format!("bench-{number}")).collect();
    for line in [
        format!("keyspace create {} --auto-compaction 1m", names.join(" ")),
        format!("backup enable {}", store.display()),
        format!("bench get {LOAD} {keyspaces} --total 1 --quiet"),
    ] {
        run(&endpoints, &format!("{line} --command-timeout 2m"))?;
    }

    let all = || cluster.servers.iter().map(usage).collect::<Result<Vec<_>>>();
    let (began, before) = (Instant::now(), all()?);
    let line = format!(
        "bench mixed {LOAD} {keyspaces} --no-fill --reads 0.8 --rate 2000 --clients 256 --duration 3m --command-timeout 2m --quiet -w json"
    );
    let mut bench = command(&endpoints, &line)?.stdout(Stdio::piped()).spawn()?;
    let (mut memory, mut disk) = (0.0_f64, 0.0_f64);
    while bench.try_wait()?.is_none() {
        for [_, of_memory, of_disk] in all()? {
            (memory, disk) = (memory.max(of_memory), disk.max(of_disk));
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    let seconds = all()?.into_iter().zip(before).map(|(after, before)| after[0] - before[0]);
    let cores = seconds.fold(0.0, f64::max) / began.elapsed().as_secs_f64();
    let output = bench.wait_with_output()?;
    ensure!(output.status.success(), "the load has failed");
    let result: Value = serde_json::from_slice(&output.stdout)?;
    ensure!(result["failures"] == 0, "{result}");
    let ms = |name: &str| result["latency_us"][name].as_f64().unwrap_or(f64::NAN) / 1000.0;
    println!(
        "| {keyspaces} | {cores:.2} | {:.0} | {:.0} | {:.1}, {:.0}, {:.0} |",
        memory / MIB,
        disk / MIB,
        ms("p50"),
        ms("p99"),
        ms("max")
    );
    Ok(())
}

#[test]
#[ignore = "night, alone: measures processor time"]
fn ten_keyspaces_and_a_thousand() -> Result<()> {
    println!(
        "| keyspaces | cores | memory, MiB | disk space, MiB | p50, p99, maximum, ms |\n|---|---|---|---|---|"
    );
    [10, 1000].into_iter().try_for_each(measure)
}
