//! Measures real servers, mostly next to a real etcd. `cargo xtask` lists the measurements, and starts this program.
//!
//! Two further places have measurements. Those in `tests/suite` use the clusters and clients of the crate `e2e`. The workspace
//! `raft-libraries` compares our Raft core with other libraries.

mod compare;
mod cpu_limit;
mod given;
mod lab_speed;
mod large;
mod largest;
mod process;
mod ranges;

use std::process::ExitCode;

use anyhow::{Result, bail};

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    xtask::exit_code(dispatch(&args))
}

fn dispatch(args: &[String]) -> Result<()> {
    let (task, rest) = args.split_first().map_or(("", &[][..]), |(task, rest)| (task, rest));
    match task {
        "compare" => compare::run(rest),
        "lasting" => compare::lasting::run(rest),
        "largest" => largest::run(rest),
        "stalls" => compare::stalls::run(rest),
        "footprint" => compare::footprint::run(rest),
        "auth-cost" => compare::auth::run(rest),
        "large" => large::run(rest),
        "ranges" => ranges::run(rest),
        "shards" => ranges::shards::run(rest),
        "split" => ranges::split::run(rest),
        "lab-speed" => lab_speed::run(rest),
        other => bail!("there is no measurement {other:?}; `cargo xtask` lists them"),
    }
}
