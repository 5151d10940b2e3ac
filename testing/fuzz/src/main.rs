//! `quorate-fuzz` runs single or random inputs, and converts the corpus for libFuzzer.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use fuzz::{Target, corpus, mutate};
use random::SplitMix64;

const HELP: &str = "\
Usage: quorate-fuzz TASK

  list                          print all targets: name, tab, description
  replay TARGET HEX|FILE        run one input
  run TARGET [--seconds N] [--seed N]
                                run random changes of the samples and the corpus, without coverage
  unpack TARGET DIRECTORY       write the samples and the corpus to files, for libFuzzer
  pack TARGET DIRECTORY         replace the corpus by these files; inputs with an explanation stay

`cargo xtask fuzz` runs libFuzzer and uses these tasks.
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
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match args[..] {
        ["list"] => {
            for target in fuzz::TARGETS.iter().chain([&fuzz::CHAIN]) {
                println!("{}\t{}", target.name, target.reads);
            }
            Ok(())
        }
        ["replay", name, given] => {
            replay(&Target { bytes_max: fuzz::amplify::BYTES_MAX, ..*target(name)? }, given)
        }
        ["run", name, ref options @ ..] => run(target(name)?, options),
        ["unpack", name, directory] => unpack(target(name)?, Path::new(directory)),
        ["pack", name, directory] => pack(target(name)?, Path::new(directory)),
        [] | ["help" | "--help" | "-h"] => {
            print!("{HELP}");
            Ok(())
        }
        _ => bail!("there is no such task\n\n{HELP}"),
    }
}

fn target(name: &str) -> Result<&'static Target> {
    fuzz::target(name).with_context(|| {
        let names: Vec<&str> = fuzz::TARGETS.iter().map(|target| target.name).collect();
        format!("there is no target {name:?}, only {}", names.join(" "))
    })
}

fn replay(target: &Target, given: &str) -> Result<()> {
    let input = match corpus::from_hex(given) {
        Some(input) => input,
        None => std::fs::read(given).with_context(|| given.to_owned())?,
    };
    match target.attempt(&input) {
        Ok(accepted) => {
            println!("{}", if accepted { "accepted" } else { "rejected" });
            Ok(())
        }
        Err(violation) => bail!("{}: {violation}", target.name),
    }
}

fn run(target: &Target, options: &[&str]) -> Result<()> {
    let (mut seconds, mut seed) = (10, 1);
    for option in options.chunks(2) {
        match *option {
            ["--seconds", value] => seconds = value.parse().context("--seconds")?,
            ["--seed", value] => seed = value.parse().context("--seed")?,
            _ => bail!("unknown option {option:?}\n\n{HELP}"),
        }
    }
    let seeds = target.seeds()?;
    let (mut rng, began) = (SplitMix64::new(seed), Instant::now());
    let (mut accepted, mut rejected) = (0_u64, 0_u64);
    while began.elapsed() < Duration::from_secs(seconds) {
        let input = mutate::mutated(&mut rng, &seeds, target.bytes_max);
        match target.attempt(&input) {
            Ok(true) => accepted += 1,
            Ok(false) => rejected += 1,
            Err(violation) => bail!("{}: {violation}", target.name),
        }
    }
    println!("{}: {accepted} accepted, {rejected} rejected, no violation", target.name);
    Ok(())
}

fn unpack(target: &Target, directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)?;
    for (number, input) in target.seeds()?.iter().enumerate() {
        std::fs::write(directory.join(format!("seed-{number:04}")), input)?;
    }
    Ok(())
}

/// The maximum size of the stored inputs of a target. With twenty targets, the hexadecimal files have less than 300
/// KiB.
const KEPT_BYTES_MAX: usize = 6 << 10;

fn pack(target: &Target, directory: &Path) -> Result<()> {
    let files = std::fs::read_dir(directory).with_context(|| directory.display().to_string())?;
    let mut inputs = Vec::new();
    for file in files {
        let path: PathBuf = file?.path();
        inputs.push(std::fs::read(&path).with_context(|| path.display().to_string())?);
    }
    let samples = (target.samples)();
    inputs.retain(|input| input.len() <= target.bytes_max && !samples.contains(input));
    inputs.sort_by_key(|input| (input.len(), input.clone()));
    let mut left = KEPT_BYTES_MAX;
    inputs.retain(|input| {
        let fits = input.len() <= left;
        left = left.saturating_sub(if fits { input.len() } else { left });
        fits
    });
    corpus::write(target.name, &inputs)?;
    println!("{}: {} inputs", target.name, inputs.len());
    Ok(())
}
