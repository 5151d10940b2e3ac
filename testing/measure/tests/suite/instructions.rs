//! The instructions that three nodes together need for each workload of [`e2e::counts`].

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::counts::{WORKLOADS, allocations, start};
use e2e::server::Server;
use e2e::shell::{check, output};
use e2e::tools::quorate;

/// Sends a command to the Callgrind of a node, and returns the id of its process.
fn control(server: &Server, command: &str) -> Result<u32> {
    let pid = server.pid().context("the node does not run")?;
    output(Command::new("callgrind_control").args([command, &pid.to_string()]))?;
    Ok(pid)
}

/// The instructions outside of the kernel. Each dump of Callgrind is a new file, which has those since the previous one.
fn instructions(server: &Server, dumps: &Path) -> Result<f64> {
    let pid = control(server, "--dump")?;
    let mut count = 0.0;
    for dump in
        (1..).map_while(|part| std::fs::read_to_string(dumps.join(format!("{pid}.{part}"))).ok())
    {
        let total = dump.lines().find_map(|line| line.strip_prefix("totals: "));
        count += total.context("the dump is incomplete")?.parse::<f64>()?;
    }
    ensure!(count > 0.0, "Callgrind has written no dump");
    Ok(count)
}

/// Prints the counts for docs/performance/sizing.md. Callgrind is so slow that timers add some work, and that some lists reach their
/// limit of time and begin again.
///
/// With `QUORATE_DUMPS=DIR`, the profiles remain there, for `callgrind_annotate`.
#[test]
#[ignore = "night, alone: needs Valgrind"]
fn instructions_under_callgrind() {
    check((|| {
        let temporary = tempfile::tempdir()?;
        let dumps =
            std::env::var_os("QUORATE_DUMPS").map_or(temporary.path().to_owned(), Into::into);
        let file = format!("--callgrind-out-file={}/%p", dumps.display());
        let valgrind =
            ["valgrind", "--tool=callgrind", "--fair-sched=yes", "--instr-atstart=no", &file];
        let cluster = start(quorate()?.under(&valgrind))?;
        for server in &cluster.servers {
            control(server, "--instr=on")?;
        }
        println!("| for each | instructions | allocations |\n|---|---|---|");
        for workload in &WORKLOADS {
            let counters =
                |server: &Server| Ok([instructions(server, &dumps)?, allocations(server)?]);
            let [instructions, allocations] = workload.cost(&cluster, counters)?;
            println!("| {} | {instructions:.0} | {allocations:.2} |", workload.unit);
        }
        Ok(())
    })());
}
