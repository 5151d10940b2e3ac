//! `cargo xtask blackbox` runs `e2e::blackbox`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use e2e::blackbox::schedule::Kind;
use e2e::blackbox::{Options, host, regions, run, verdict};
use e2e::rpc::block_on;
use e2e::tools::{subject, use_test_build};

const HELP: &str = "\
Usage: cargo xtask blackbox [--seed S] [--minutes M] [--members 3..6] [--out DIR] [--keep yes]
                            [--only KIND] [--lie yes] [--compare no] [--keyspace yes] [--ranges N] [--everything yes]
       cargo xtask blackbox regions
       cargo xtask blackbox judge FILE...

Injects faults into a cluster of real processes and checks everything that clients observe. `judge` checks the stored
history of an earlier run again. `regions` measures keyspaces with placement rules on nine nodes in three regions.

  --seed S      determines the faults, their order, and which members fail [default: the time]
  --minutes M   duration of the run [default: 1]
  --members N   number of members [default: 3]
  --out DIR     where to store the history and the logs of a failed run [default: the directory for temporary files]
  --keep yes    also store the history of a successful run
  --only KIND   inject only this kind of fault; the table at the end of a run contains the names
  --compare no  start members without --initial-corrupt-check, which detects flipped bits in the pages of the state
  --keyspace yes  let the clients use a keyspace with three replicas, and let new nodes join with a token
  --ranges N    the same, with a keyspace of 2 to 100 data ranges
  --everything yes  use all features at once, on 3 or 5 members: TLS, users, Kubernetes, tenants, backups, a standby,
                guards and services. Also checks that memory, descriptors, threads and disk space level off
  --lie yes     let fdatasync return success without syncing; such a run must fail

Needs root, iproute2, iptables, e2fsprogs, util-linux and a C compiler; --everything also curl and kube-apiserver.
QUORATE_BIN selects the server. With a statically linked one, the run leaves out sync errors and clock jumps.
";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match args.split_first() {
        Some((word, files)) if word == "judge" => check_files(files),
        Some((word, [])) if word == "regions" => {
            host::enter().and_then(|()| block_on(regions::run(&subject()?)))
        }
        Some((word, _)) if word == "--help" || word == "help" => {
            print!("{HELP}");
            Ok(())
        }
        _ => run_options(&args),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("blackbox: FAILED: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_options(args: &[String]) -> Result<()> {
    let options = options(args)?;
    let mut program = subject()?;
    if options.lie {
        use_test_build(&mut program);
    }
    if options.compare {
        // A member detects some flipped bits in its state only by comparing its data with the other members.
        program = program.with(&["--initial-corrupt-check"]);
    }
    host::enter()?;
    block_on(run(&program, &options))
}

fn check_files(files: &[String]) -> Result<()> {
    ensure!(!files.is_empty(), "no file is given\n\n{HELP}");
    let mut failed = 0;
    for file in files {
        match verdict::check(&verdict::read(Path::new(file))?) {
            Ok(verdict) => {
                println!("{file}: no violation, {:?}, {:?}", verdict.replay.seen, verdict.linear)
            }
            Err(error) => {
                failed += 1;
                println!("{file}: {error:#}");
            }
        }
    }
    ensure!(failed == 0, "{failed} of {} histories failed", files.len());
    Ok(())
}

fn options(args: &[String]) -> Result<Options> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
    let mut options = Options {
        seed: now.as_secs(),
        minutes: 1.0,
        members: 3,
        out: std::env::temp_dir(),
        keep: false,
        kinds: Kind::ALL.to_vec(),
        lie: false,
        compare: true,
        ranges: 0,
        everything: false,
    };
    let mut args = args.iter();
    while let Some(name) = args.next() {
        let value = args.next().with_context(|| format!("{name} needs a value\n\n{HELP}"))?;
        match name.as_str() {
            "--seed" => options.seed = value.parse().context("--seed")?,
            "--minutes" => options.minutes = value.parse().context("--minutes")?,
            "--members" => options.members = value.parse().context("--members")?,
            "--out" => options.out = PathBuf::from(value),
            "--only" => {
                let names = Kind::ALL.iter().map(|kind| kind.name()).collect::<Vec<_>>().join(", ");
                let kind = Kind::named(value);
                let kind = kind.with_context(|| format!("--only {value:?} is none of: {names}"))?;
                options.kinds = vec![kind];
            }
            "--compare" => options.compare = value != "no",
            "--keyspace" => options.ranges = options.ranges.max((value == "yes").into()),
            "--ranges" => options.ranges = value.parse().context("--ranges")?,
            "--everything" => options.everything = value == "yes",
            "--lie" => options.lie = value == "yes",
            "--keep" => options.keep = value == "yes",
            _ => bail!("there is no option {name:?}\n\n{HELP}"),
        }
    }
    ensure!((3..=6).contains(&options.members), "--members must be from 3 to 6");
    ensure!(options.ranges <= 100, "--ranges must be at most 100");
    if options.everything {
        ensure!([3, 5].contains(&options.members), "--everything needs 3 or 5 members");
        ensure!(options.ranges == 0, "--everything creates its own keyspaces and ranges");
        // The certificates are valid for a day.
        ensure!(options.minutes <= 20.0 * 60.0, "--everything runs for at most 20 hours");
    }
    let bounded = options.minutes > 0.0 && options.minutes <= 24.0 * 60.0;
    ensure!(bounded, "--minutes must be more than 0 and at most a day");
    Ok(options)
}
