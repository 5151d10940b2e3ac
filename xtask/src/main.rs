//! The project's tasks. `cargo xtask ci` is what every change must pass.
//!
//! Everything here checks, tests or measures; nothing is built that the product needs. A fresh clone compiles this
//! crate first, so it needs only two libraries (anyhow, serde_json). `cargo xtask` lists the tasks.

mod ci;
mod compare;
mod crates;
mod e2e;
mod fuzz;
mod given;
mod large;
mod links;
mod metadata;
mod night;
mod package;
mod page;
mod passed;
mod process;
mod ranges;
mod run;
mod runner;
mod scan;
mod sources;
mod variants;

use std::process::ExitCode;

use anyhow::{Result, bail};

const HELP: &str = "\
Usage: cargo xtask TASK

Checks and tests:
  test                         all tests that need only Rust
  ci                           what every change must pass: checks, tests, new simulator seeds
  night [--minutes N]          everything else; continues where it stopped (--help)
  e2e [NAME...]                tests that need a real etcd, a browser or root: by file and test name
  variants [--write]           whether our checkers catch known mistakes (--write: docs/internals/verification.md)
  fuzz [TARGET...] [--seconds N] [--keep]
                               every decoder under libFuzzer (--help)
  blackbox [--seed S] [--minutes M] [--members 3..6] [--keyspace yes] [--ranges N] | blackbox regions | blackbox judge FILE...
                               real processes under real faults; needs root (--help)
  differential [--requests N] [--seed S] [--users simple|jwt] [--ranges one|many|changing] [--replay STEPS]
                               random requests to a real etcd and to Quorate; all responses are compared
  package                      packages the libraries, builds a store from them outside the repository, and kills it
  crates, sources, links, licenses
                               single checks of `ci`

Measurements:
  compare [--write] [OPTION VALUE]...
                               throughput, latency, CPU and memory next to a real etcd (--help)
  stalls [OPTION VALUE]...     the slowest put during background work, next to a real etcd (--help)
  footprint [OPTION VALUE]...  disk space and lists of Kubernetes objects, next to a real etcd (--help)
  auth-cost [OPTION VALUE]...  throughput and CPU time with 1,000 users, next to a real etcd (--help)
  large [OPTION VALUE]...      one member with 10 GiB: restart, memory, lists (--help)
  ranges [OPTION VALUE]...     the cost of many ranges on three members (--help)
  split [OPTION VALUE]...      latency, and throughput over nodes, of a keyspace in many ranges; needs root (--help)
  failover [--rounds N] [--server ours|etcd]
                               how long clients wait when the leader is killed (--help)
  lab-speed [OPTION VALUE]...  frames per second of the lab's page in a browser (--help)

Environment:
  CARGO_TARGET_DIR      the build directory; default: target
  QUORATE_PEERS=1       `ci` also runs a part of the end-to-end tests; a missing tool is an error
  QUORATE_BIN           the server under test; default: the binary of this workspace
  QUORATE_SIM_BIN       the simulator whose traces the lab shows; default: the one of this workspace
  QUORATE_ETCD_37_DIR, QUORATE_ETCD_35_DIR, QUORATE_ETCD_34_DIR
                        directories with etcd, etcdctl and etcdutl; default: where .ci/install puts them
  QUORATE_PORCUPINE_DIR the unpacked Go module with labelled histories; default: where .ci/install puts it
";

fn main() -> ExitCode {
    match dispatch() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn dispatch() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let (task, rest) = args.split_first().map_or(("help", &[][..]), |(task, rest)| (task, rest));
    match task {
        "test" | "ci" if !rest.is_empty() => bail!("{task} has no options\n\n{HELP}"),
        "test" => ci::test(),
        "ci" => ci::run(),
        "night" => night::run(rest),
        "e2e" => e2e::task(rest),
        "variants" => {
            let write = rest.iter().any(|arg| arg == "--write");
            variants::run(&runner::build()?, write).map(drop)
        }
        "crates" => crates::check(),
        "sources" => sources::check(),
        "links" => links::check(),
        "package" => package::run(),
        "licenses" => ci::licenses(),
        "differential" => e2e::differential(rest),
        "failover" => e2e::failover(rest),
        "blackbox" => e2e::program("blackbox", rest),
        "lab-speed" => e2e::program("lab_speed", rest),
        "compare" => compare::run(rest),
        "stalls" => compare::stalls::run(rest),
        "footprint" => compare::footprint::run(rest),
        "auth-cost" => compare::auth::run(rest),
        "large" => large::run(rest),
        "ranges" => ranges::run(rest),
        "split" => ranges::split::run(rest),
        "fuzz" => fuzz::run(rest),
        "help" | "--help" | "-h" => {
            print!("{HELP}");
            Ok(())
        }
        other => bail!("there is no task {other:?}\n\n{HELP}"),
    }
}
