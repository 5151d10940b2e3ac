//! `quorate-sim`: runs the simulator for many seeds, or shows, traces or shrinks the simulation of a single one.

#![expect(clippy::disallowed_methods, reason = "a batch uses all processors")]

use std::fs::File;
use std::io::{BufWriter, Write};
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, bail};
use sim::batch::{Batch, Results, run_batch};
use sim::claims::{self, CLAIMS};
use sim::cluster::scale::{self, CalmCluster, Costs};
use sim::variants::{self, VARIANTS, Variant};
use sim::{Detail, Plan};

const HELP: &str = "\
Usage: quorate-sim COMMAND

`cargo xtask sim COMMAND` builds this program with optimization, and runs it.

  run [--first N] [--seeds N] [--jobs N] [--keep-going]
                                runs many seeds and stops at the first violation of a rule
  replay SEED|FILE [--all]      runs a seed, or the plan in a file, and prints its story; --all: with all messages
  hash SEED|FILE                prints the hash of all events
  plan SEED                     prints the plan of a seed as JSON
  shrink SEED|FILE [--runs N]   prints the smallest plan that violates the same rule as JSON; its story goes to stderr
  trace SEED|FILE [--out FILE]  writes all events as JSON; quorate-lab --trace FILE shows them
  costs [--nodes N]             counts the frames, Raft messages and syncs of 3, 9, 27 and 50 nodes without faults

replay, hash, shrink and trace accept --variant NAME, which activates a known mistake in the members' code.
All commands accept --moves: then every seed has keyspaces whose replicas move, instead of every fourth.
With --split, these keyspaces also have several ranges. With --split-merge, these ranges also split and merge.
With either, a third of the seeds also split the keyspace default.
With --backups, every seed has backups and restores, instead of every third.
With --commit-wait, every seed has keyspaces with commit-wait, instead of a third of those with keyspaces.
With --upgrade, the members of every seed are upgraded to the next version one by one, with a rollback.

A run fails if a rule is violated. It also fails if a kind of event that it should test has never occurred. Runs with
1,000 seeds or more check this, and runs with 10,000 seeds or more also check for rare events.
";

fn main() -> ExitCode {
    match dispatch() {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn dispatch() -> Result<ExitCode> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let (command, rest) =
        args.split_first().map_or(("help", &[][..]), |(first, rest)| (first, rest));
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(unknown) = rest.iter().find(|arg| arg.starts_with('-') && !is_option(arg)) {
        bail!("unknown option {unknown}\n\n{HELP}");
    }
    match command {
        "run" => run(rest),
        "costs" => costs(rest),
        "plan" => {
            println!("{}", serde_json::to_string_pretty(&plan(rest)?)?);
            Ok(ExitCode::SUCCESS)
        }
        "replay" | "hash" | "shrink" | "trace" => simulate(command, rest),
        "help" => {
            print!("{HELP}");
            Ok(ExitCode::SUCCESS)
        }
        other => bail!("unknown command {other:?}\n\n{HELP}"),
    }
}

/// Whether the help describes this option.
fn is_option(arg: &str) -> bool {
    HELP.split(|letter: char| letter != '-' && !letter.is_alphabetic()).any(|word| word == arg)
}

/// Executes a command for a single plan, with the selected variant.
fn simulate(command: &str, args: &[String]) -> Result<ExitCode> {
    let mut plan = plan(args)?;
    let variant = variant(args)?;
    if let Some(variant) = variant {
        variant.prepare(&mut plan);
    }
    let name = variant.map(|variant| variant.name);
    let _active = broken::activate(name);
    match command {
        "replay" => replay(&plan, args.iter().any(|arg| arg == "--all")),
        "shrink" => shrink(&plan, usize::try_from(number(args, "--runs", 2_000)?)?),
        "trace" => trace(&plan, name, value(args, "--out")?),
        _ => {
            println!("{:016x}", sim::run(&plan, Detail::Nothing).hash);
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn value<'a>(args: &'a [String], name: &str) -> Result<Option<&'a str>> {
    let Some(at) = args.iter().position(|arg| arg == name) else { return Ok(None) };
    let given = args.get(at + 1).with_context(|| format!("{name} needs a value"))?;
    Ok(Some(given))
}

fn number(args: &[String], name: &str, otherwise: u64) -> Result<u64> {
    let Some(given) = value(args, name)? else { return Ok(otherwise) };
    given.parse().with_context(|| format!("{name} needs a number, not {given:?}"))
}

/// The option that selects how plans are drawn, after a space, and the function that draws them.
fn kind_of_plan(args: &[String]) -> (&'static str, fn(u64) -> Plan) {
    match ["--split-merge", "--split", "--moves"].map(|name| args.iter().any(|arg| arg == name)) {
        [true, ..] => (" --split-merge", Plan::draw_split_merge),
        [_, true, _] => (" --split", Plan::draw_split),
        [.., true] => (" --moves", |seed| Plan::draw_with(seed, true)),
        _ => ("", Plan::draw),
    }
}

/// Of how many plans one has backups.
fn backups_one_in(args: &[String]) -> u64 {
    if args.iter().any(|arg| arg == "--backups") { 1 } else { 3 }
}

fn always_commit_wait(args: &[String]) -> bool {
    args.iter().any(|arg| arg == "--commit-wait")
}

fn always_upgrade(args: &[String]) -> bool {
    args.iter().any(|arg| arg == "--upgrade")
}

/// The plan of the seed, or in the file, that the first argument names.
fn plan(args: &[String]) -> Result<Plan> {
    let given = args.first().context("the seed or the file with a plan is missing")?;
    match given.parse() {
        Ok(seed) => {
            let mut plan = kind_of_plan(args).1(seed);
            // The search for a variant has backups and commit-wait only if the variant asks for them.
            if variant(args)?.is_none() {
                plan.add_backups(backups_one_in(args));
                plan.add_commit_wait(always_commit_wait(args));
            }
            if always_upgrade(args) {
                plan.add_rolling_upgrade();
            }
            Ok(plan)
        }
        Err(_) => {
            let text = std::fs::read_to_string(given)
                .with_context(|| format!("{given} is neither a seed nor a readable file"))?;
            serde_json::from_str(&text).with_context(|| format!("{given} contains no plan"))
        }
    }
}

/// The broken variant that `--variant` names.
fn variant(args: &[String]) -> Result<Option<&'static Variant>> {
    let Some(name) = value(args, "--variant")? else { return Ok(None) };
    let Some(variant) = variants::find(name) else {
        let names: Vec<&str> = VARIANTS.iter().map(|variant| variant.name).collect();
        bail!("there is no variant {name:?}. The variants are:\n  {}", names.join("\n  "));
    };
    Ok(Some(variant))
}

fn run(args: &[String]) -> Result<ExitCode> {
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let batch = Batch {
        first: number(args, "--first", 1)?,
        seeds: number(args, "--seeds", 100)?,
        jobs: usize::try_from(number(args, "--jobs", processors as u64)?)?,
        keep_going: args.iter().any(|arg| arg == "--keep-going"),
        draw: kind_of_plan(args).1,
        backups_one_in: backups_one_in(args),
        always_commit_wait: always_commit_wait(args),
        always_upgrade: always_upgrade(args),
    };
    let results = run_batch(batch, |so_far| {
        let Results { seeds, violations, .. } = so_far;
        let last = violations.last_key_value();
        let last = last.map_or(String::new(), |(seed, violation)| {
            format!(", seed {seed}: {}", violation.rule)
        });
        eprintln!("{seeds} of {} seeds, {} violations{last}", batch.seeds, violations.len());
    });
    Ok(if report(&batch, &results, kind_of_plan(args).0) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Prints a table in Markdown.
fn costs(args: &[String]) -> Result<ExitCode> {
    let sizes = match value(args, "--nodes")? {
        Some(_) => vec![number(args, "--nodes", 0)?],
        None => scale::SIZES.to_vec(),
    };
    if sizes.iter().any(|nodes| !(3..=100).contains(nodes)) {
        bail!("--nodes must be from 3 to 100");
    }
    println!("| nodes | for | frames | Raft messages | syncs |\n|---|---|---|---|---|");
    for nodes in sizes {
        let broken = |(rule, what)| anyhow!("{nodes} nodes break the rule \"{rule}\": {what}");
        let mut cluster = CalmCluster::start(nodes, nodes).map_err(broken)?;
        let print = |what, Costs { frames, raft_messages, syncs }, digits| {
            println!(
                "| {nodes} | {what} | {frames:.digits$} | {raft_messages:.digits$} | {syncs:.digits$} |"
            );
        };
        print("an idle second", cluster.idle().map_err(broken)?, 0);
        print("a lone put", cluster.lone_put().map_err(broken)?, 1);
        print("a put under load", cluster.busy_put().map_err(broken)?, 2);
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the results of a run. Returns whether it has succeeded.
fn report(batch: &Batch, results: &Results, kind: &str) -> bool {
    let flag = [
        kind,
        if batch.backups_one_in == 1 { " --backups" } else { "" },
        if batch.always_commit_wait { " --commit-wait" } else { "" },
        if batch.always_upgrade { " --upgrade" } else { "" },
    ]
    .concat();
    for (what, times) in results.tally.iter() {
        println!("{times:>12}  {what}");
    }
    for (seed, violation) in &results.violations {
        println!(
            "seed {seed}: {violation}\ncargo xtask sim replay {seed}{flag}; cargo xtask sim shrink {seed}{flag}"
        );
    }
    #[expect(clippy::cast_precision_loss, reason = "precise enough for a report")]
    let rate = results.seeds as f64 / results.took.as_secs_f64().max(1e-9);
    let is_clean = results.violations.is_empty();
    println!(
        "{} seeds from {}: {}; {:.1} simulated hours, {rate:.1} seeds per second",
        results.seeds,
        batch.first,
        if is_clean { "clean" } else { "violations" },
        results.simulated_hours
    );
    let missing = results.tally.missing(CLAIMS);
    if is_clean && !missing.is_empty() {
        println!("these events have not occurred: {}", missing.join(", "));
    }
    // Keyspaces exclude some events, such as those of clusters without the liveness of stores.
    let required = if !flag.is_empty() {
        Vec::new()
    } else {
        results.tally.missing(&claims::required(batch.seeds))
    };
    if is_clean && !required.is_empty() {
        println!(
            "a run with {} seeds must contain these events: {}",
            batch.seeds,
            required.join(", ")
        );
    }
    is_clean && required.is_empty()
}

fn replay(plan: &Plan, all: bool) -> Result<ExitCode> {
    let outcome = sim::run(plan, if all { Detail::Everything } else { Detail::Story });
    for line in &outcome.story {
        println!("{line}");
    }
    println!("hash {:016x}", outcome.hash);
    Ok(if outcome.violation.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn shrink(plan: &Plan, runs_max: usize) -> Result<ExitCode> {
    let Some(violation) = sim::run(plan, Detail::Nothing).violation else {
        bail!("the plan violates no rule, so it cannot be reduced");
    };
    let (least, runs) = sim::shrink::shrink(plan, violation.rule, runs_max);
    println!("{}", serde_json::to_string_pretty(&least)?);
    eprintln!("{} of {} events remain after {runs} runs", least.events.len(), plan.events.len());
    // The standard output contains only the plan, so that it can be stored.
    for line in sim::run(&least, Detail::Story).story {
        eprintln!("{line}");
    }
    Ok(ExitCode::FAILURE)
}

fn trace(plan: &Plan, variant: Option<&str>, path: Option<&str>) -> Result<ExitCode> {
    let outcome = sim::run(plan, Detail::Data);
    let trace = sim::trace::File {
        format: sim::trace::FORMAT,
        plan,
        variant,
        hash: format!("{:016x}", outcome.hash),
        broken: outcome.violation.as_ref().map(sim::trace::Breach::from),
        events: &outcome.events,
    };
    let to: Box<dyn Write> = match path {
        Some(path) => Box::new(File::create(path).with_context(|| path.to_owned())?),
        None => Box::new(std::io::stdout().lock()),
    };
    let mut file = BufWriter::new(to);
    serde_json::to_writer(&mut file, &trace)?;
    file.flush()?;
    eprintln!("{} events", outcome.events.len());
    if let Some(violation) = &outcome.violation {
        eprintln!("{violation}");
    }
    Ok(if outcome.violation.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}
