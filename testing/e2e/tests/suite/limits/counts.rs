//! The allocations for each workload of [`e2e::counts`] do not grow.
//!
//! A slow run can only add to a count, so the limits apply to the lowest of several rounds.

use anyhow::ensure;
use e2e::counts::{WORKLOADS, Workload, allocations, start};
use e2e::shell::check;
use e2e::tools::quorate;

/// A count exceeds its limit only if it does in this many rounds.
const ROUNDS_MAX: usize = 8;

#[test]
#[ignore = "ci, alone: needs the server's binary"]
fn the_allocations_do_not_grow() {
    check((|| {
        let cluster = start(quorate()?)?;
        for workload @ Workload { unit, allocations_max, .. } in &WORKLOADS {
            let mut lowest = f64::INFINITY;
            for _ in 0..ROUNDS_MAX {
                let [count] = workload.cost(&cluster, |server| Ok([allocations(server)?]))?;
                println!("{unit}: {count:.2} allocations");
                lowest = lowest.min(count);
                if lowest <= *allocations_max {
                    break;
                }
            }
            ensure!(
                lowest <= *allocations_max,
                "a {unit} needs {lowest:.2} allocations, but the limit is {allocations_max}"
            );
        }
        Ok(())
    })());
}
