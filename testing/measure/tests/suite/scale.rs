//! Measures what many keyspaces and moving replicas cost. Use a release build.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::server::Server;
use e2e::shell::{add_node, check, command, converged, json, of_serving_nodes, run};
use e2e::tools::{oracle, quorate};

/// The p99 of 1,000 puts per second, in microseconds.
fn p99_of_puts(endpoints: &str) -> Result<f64> {
    let report = json(run(
        endpoints,
        "bench put --keyspaces 20 --rate 1000 --duration 10s --no-fill --quiet -w json",
    ))?;
    report["latency_us"]["p99"].as_f64().with_context(|| report.to_string())
}

#[test]
#[ignore = "night, alone: measures for minutes"]
fn adding_a_node_to_three_nodes_with_2_gb() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 3)?;
        let main = cluster.endpoints();
        let names: Vec<String> = (1..=20).map(|number| format!("bench-{number}")).collect();
        run(&main, &format!("keyspace create {}", names.join(" ")))?;
        run(
            &main,
            "bench put --keyspaces 20 --prefix large/ --key-space 200000 --total 200000 --dist sequential \
                    --value-size 10000 --clients 16 --no-fill --warm-up 0s --quiet",
        )?;
        let list = json(run(&main, "keyspace list -w json"))?;
        let sizes = list["keyspaces"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|one| one["size_bytes"].as_u64());
        ensure!(sizes.sum::<u64>() >= 2_000_000_000, "{list}");
        // The first measurements would include the LSM compactions of the new data.
        let before = (0..6).map(|_| p99_of_puts(&main)).collect::<Result<Vec<_>>>()?;
        println!("p99 in us, every 10 s before: {:?}", &before[3..]);
        let (began, mut during) = (Instant::now(), Vec::new());
        add_node(&mut cluster, "m4", &[])?;
        while during.is_empty() || json(run(&main, "top --once -w json"))?["moving"] != 0 {
            during.push(p99_of_puts(&main)?);
        }
        let replicas = of_serving_nodes(&converged(&main, |_| true)?, "replicas");
        println!(
            "while data moves: {during:?}; replicas {replicas:?} after {:.0?}",
            began.elapsed()
        );
        ensure!(replicas[3] > 10, "too few replicas have moved");
        Ok(())
    })());
}

/// The CPU seconds and the MiB of memory of all servers. Processes share the pages of their program.
fn cost(clusters: &[Cluster]) -> Result<(f64, f64)> {
    let (mut seconds, mut mib) = (0.0, 0.0);
    for pid in clusters.iter().flat_map(|cluster| &cluster.servers).filter_map(Server::pid) {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let ticks = stat.rsplit(") ").next().unwrap_or_default().split(' ').skip(11).take(2);
        seconds += ticks.map(str::parse::<f64>).sum::<Result<f64, _>>()? / 100.0;
        let memory = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
        let mut words = memory.split_whitespace().skip_while(|&word| word != "Pss:");
        mib += words.nth(1).context("no Pss")?.parse::<f64>()? / 1024.0;
    }
    Ok((seconds, mib))
}

/// Runs one control plane with 20 nodes for each pair of endpoints and options. Returns cores and MiB.
fn control_planes(clusters: &[Cluster], targets: &[(String, String)]) -> Result<(f64, f64)> {
    // The window begins after the first memtable flush, which writes the initial objects, and contains two further ones.
    const WARM_UP: Duration = Duration::from_secs(45);
    const WINDOW: Duration = Duration::from_secs(60);
    // Control planes neither start nor send their regular requests at the same moment.
    const START_INTERVAL: Duration = Duration::from_millis(970);
    let (mut benches, seconds) = (Vec::new(), targets.len() + 110);
    for (endpoints, options) in targets {
        let line = format!(
            "bench kubernetes --nodes 20 --no-search --duration {seconds}s --quiet -w json{options}"
        );
        benches.push(command(endpoints, &line)?.stdout(Stdio::piped()).spawn()?);
        std::thread::sleep(START_INTERVAL);
    }
    std::thread::sleep(WARM_UP);
    let before = cost(clusters)?;
    std::thread::sleep(WINDOW);
    let after = cost(clusters)?;
    for bench in benches {
        let report: serde_json::Value = serde_json::from_slice(&bench.wait_with_output()?.stdout)?;
        let step = &report["steps"][0];
        let is_clean = ["writes", "reads", "lists", "events"]
            .iter()
            .all(|kind| step[kind]["errors"] == serde_json::json!({}));
        ensure!(is_clean && step["writes"]["operations"].as_u64() > Some(100), "{report}");
    }
    Ok(((after.0 - before.0) / WINDOW.as_secs_f64(), after.1))
}

/// Compares 10 clusters of etcd with `QUORATE_KEYSPACES` keyspaces (default: 10). The figures need an otherwise idle machine.
#[test]
#[ignore = "night: measures for minutes"]
fn control_planes_share_a_cluster() {
    check((|| {
        let etcds = (0..10).map(|_| Cluster::start(&oracle()?, 3)).collect::<Result<Vec<_>>>()?;
        let targets: Vec<_> = etcds.iter().map(|etcd| (etcd.endpoints(), String::new())).collect();
        let (cores, mib) = control_planes(&etcds, &targets)?;
        drop(etcds);
        println!("10 clusters of etcd: {cores:.3} cores, {mib:.0} MiB");
        let count = std::env::var("QUORATE_KEYSPACES").map_or(Ok(10), |text| text.parse())?;
        let cluster = Cluster::start(&quorate()?, 3)?;
        let mut targets = Vec::new();
        for number in 0..count {
            run(&cluster.endpoints(), &format!("keyspace create k{number}"))?;
            targets.push((cluster.endpoints(), format!(" --keyspace k{number}")));
        }
        let (cores, mib) = control_planes(&[cluster], &targets)?;
        println!("{count} keyspaces: {cores:.3} cores, {mib:.0} MiB");
        Ok(())
    })());
}
