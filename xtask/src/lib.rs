//! The project's tasks. `cargo xtask ci` is what every change must pass.
//!
//! The tasks check, test and package; `cargo build` needs none of them. A fresh clone compiles this crate first, so it
//! needs only two libraries (anyhow, serde_json). The measurements are in the crate `measure`, which is compiled when one of
//! them runs. `cargo xtask` lists the tasks.

mod advisories;
mod ci;
mod crates;
mod determinism;
mod diary;
pub mod e2e;
mod features;
mod formats;
mod fuzz;
mod lab_wasm;
mod links;
mod linters;
mod macos;
mod metadata;
mod night;
mod package;
pub mod page;
mod passed;
mod readme;
mod release;
pub mod run;
mod runner;
mod site;
mod sources;
mod suite;
mod variants;

use std::process::ExitCode;

use anyhow::{Result, bail};

use crate::suite::Suite;

const HELP: &str = "\
Usage: cargo xtask TASK

Checks and tests:
  test                         the quick tests of all crates; needs only Rust
  test WORD...                 all tests whose names contain one of the words, such as raft::paper
  lint                         the format, the lints, the dependencies and the pages
  ci [--after-test]            what every change must pass: lint, test, and then slow tests and new simulator seeds (only these)
  night                        everything else; continues where it stopped (--help)
  qualify                      the long checks of a release, with the shipped binaries (--help)
  e2e [WORD...]                tests with real servers, which need a real etcd, a browser or root
  sim COMMAND                  the simulator: runs, replays and shrinks seeds (--help)
  seeds [OPTION]...            like `sim run`, for thousands of seeds: compiles longer, and simulates faster
  variants [--write]           whether our checkers catch known mistakes (--write: xtask/results/variants.tsv)
  fuzz [TARGET...] [--seconds N] [--keep]
                               every decoder under libFuzzer (--help)
  blackbox [--seed S] [--minutes M] [--members 3..6] [--keyspace yes] [--ranges N] [--everything yes] | blackbox regions | blackbox judge FILE...
                               real processes under real faults; needs root (--help)
  differential [--requests N] [--seed S] [--users simple|jwt] [--ranges one|many|changing] [--split default] [--replay STEPS]
                               random requests to a real etcd and to Quorate; all responses are compared
  package                      packages the libraries, builds a store from them outside the repository, and kills it
  readme [--quick]             runs the commands of the README, getting started and the tutorial (--quick: no release, no tests)
  macos                        checks that all crates compile for macOS, with the oldest supported Rust
  formats [--write | --release]
                               checks that stored and sent formats only grow; adds to their list (--help)
  crates, sources, links, licenses
                               single checks of `ci`
  advisories                   known vulnerabilities of the dependencies; needs the network

Builds:
  release [PART...]            all files of a release: binaries, packages, images, the chart and the site (--help)
  site                         the documentation as a web site, with search and the lab
  lab-wasm                     compiles the lab to WebAssembly for `quorate-lab export --wasm`, and prints the file

Measurements:
  lasting [--write] [OPTION VALUE]...
                               the load of a control plane for minutes, next to a real etcd (--help)
  largest [OPTION VALUE]...    the life of a keyspace with ten million objects, in stages (--help)
  compare [--write] [OPTION VALUE]...
                               throughput, latency, CPU and memory next to a real etcd (--help)
  stalls [OPTION VALUE]...     the slowest put during background work, next to a real etcd (--help)
  footprint [OPTION VALUE]...  disk space and lists of Kubernetes objects, next to a real etcd (--help)
  auth-cost [OPTION VALUE]...  throughput and CPU time with 1,000 users, next to a real etcd (--help)
  large [OPTION VALUE]...      one member with 10 GiB: restart, memory, lists (--help)
  ranges [OPTION VALUE]...     the cost of many ranges on three members (--help)
  shards [OPTION VALUE]...     the puts of four core threads against one; needs root (--help)
  split [OPTION VALUE]...      latency, and throughput over nodes, of a keyspace in many ranges; needs root (--help)
  failover [--rounds N] [--server ours|etcd]
                               how long clients wait when the leader is killed (--help)
  lab-speed [OPTION VALUE]...  frames per second of the lab's page in a browser (--help)
  e2e measure::NAME            consensus_costs, consul_targets, follow_targets, instructions, scale or sizing

Environment:
  CARGO_TARGET_DIR      the build directory; default: target
  QUORATE_PEERS=1       `ci` also runs a part of the end-to-end tests; a missing tool is an error
  QUORATE_BIN           the server under test; default: the binary of this workspace; `night` refuses it
  QUORATE_TEST_BIN      replaces a shipped QUORATE_BIN on nodes that need a preloaded library, or act as the next release
  QUORATE_LAB_BIN       the lab under test; default: the one of this workspace
  QUORATE_SIM_BIN       the simulator whose traces the lab shows; default: the one of this workspace
  QUORATE_ETCD_37_DIR, QUORATE_ETCD_35_DIR, QUORATE_ETCD_34_DIR
                        directories with etcd, etcdctl and etcdutl; default: where .ci/install puts them
  QUORATE_PORCUPINE_DIR the unpacked Go module with labelled histories; default: where .ci/install puts it
";

/// Prints the error of a task, if there is one, and returns the exit code.
pub fn exit_code(result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the task that the first argument names.
///
/// # Errors
/// If there is no such task, or if it fails.
pub fn dispatch(args: &[String]) -> Result<()> {
    let (task, rest) = args.split_first().map_or(("help", &[][..]), |(task, rest)| (task, rest));
    match task {
        "test" | "e2e" if rest.iter().any(|word| word.starts_with('-')) => refuse(task, rest),
        "lint" | "crates" | "sources" | "links" | "package" | "licenses" | "advisories"
        | "lab-wasm" | "macos" | "site"
            if !rest.is_empty() =>
        {
            refuse(task, rest)
        }
        "variants" if !rest.is_empty() && rest != ["--write"] => refuse(task, rest),
        "differential" | "seeds" if asks_for_help(rest) => refuse(task, rest),
        "test" => ci::test(rest),
        "lint" => ci::lint(),
        "ci" if rest.is_empty() => {
            ci::lint().and_then(|()| ci::test(&[])).and_then(|()| ci::after_test())
        }
        "ci" if rest == ["--after-test"] => ci::after_test(),
        "ci" => refuse(task, rest),
        "advisories" => advisories::check(advisories::WithoutDatabase::Fail),
        "sim" => {
            let simulator = suite::optimized_program("quorate-sim")?;
            run::program(&simulator.to_string_lossy(), &[]).args(rest).run_quietly()
        }
        "seeds" => {
            let simulator = suite::fast_simulator()?;
            run::program(&simulator.to_string_lossy(), &["run"]).args(rest).run()
        }
        "night" => night::run(rest),
        "qualify" => night::qualify(rest),
        "e2e" => e2e::task(rest),
        "variants" => {
            let write = rest.iter().any(|arg| arg == "--write");
            variants::run(&Suite::full()?, write).map(drop)
        }
        "formats" => formats::task(rest),
        "crates" => crates::check().and_then(|()| features::check()),
        "macos" => macos::check().map(drop),
        "readme" if rest.is_empty() => readme::run(readme::Extent::All).map(drop),
        "readme" if rest == ["--quick"] => readme::run(readme::Extent::Quick).map(drop),
        "readme" => refuse(task, rest),
        "sources" => sources::check(),
        "links" => ci::pages(),
        "release" => release::task(rest),
        "site" => site::run(),
        "package" => package::run(),
        "lab-wasm" => lab_wasm::run(),
        "licenses" => ci::licenses(),
        "differential" => e2e::differential(rest),
        "failover" => e2e::failover(rest),
        "blackbox" => e2e::blackbox(rest),
        "lab-speed" if !asks_for_help(rest) => {
            measure(args).env(e2e::LAB, suite::optimized_program("quorate-lab")?).run()
        }
        "compare" | "lasting" | "largest" | "stalls" | "footprint" | "auth-cost" | "large"
        | "ranges" | "shards" | "split" | "lab-speed" => measure(args).run(),
        "fuzz" => fuzz::run(rest),
        "help" | "--help" | "-h" => {
            print!("{HELP}");
            Ok(())
        }
        other => bail!("there is no task {other:?}\n\n{HELP}"),
    }
}

/// The command that runs a measurement of the crate `measure`.
fn measure(args: &[String]) -> run::Task {
    run::cargo(&["run", "--quiet", "--locked", "--package", "quorate-measure", "--"]).args(args)
}

fn asks_for_help(args: &[String]) -> bool {
    args.iter().any(|arg| arg == "--help" || arg == "-h")
}

/// Answers arguments that a task does not have: `--help` with the list of all tasks, and others with an error.
fn refuse(task: &str, args: &[String]) -> Result<()> {
    if !asks_for_help(args) {
        bail!("{task} does not accept {}\n\n{HELP}", args.join(" "));
    }
    print!("{HELP}");
    Ok(())
}
