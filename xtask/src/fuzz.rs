//! Runs the fuzz targets of `testing/fuzz` with libFuzzer, on the stable compiler.
//!
//! This task uses cargo-fuzz for its coverage-guided search. It disables the sanitizers, because the tested code is
//! safe Rust. Each run starts with generated samples and the committed corpus. The inputs and findings of a run are
//! stored in the build directory. Only `--keep` changes the committed corpus.

use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context, Result, bail, ensure};

use crate::run::{Task, cache, cores, program, recreate_dir, target_dir};
use crate::suite;

const HELP: &str = "\
Usage: cargo xtask fuzz [TARGET...] [--seconds N] [--keep]
       cargo xtask fuzz --list

Runs fuzz targets of testing/fuzz with libFuzzer, as many at a time as there are processors. Without TARGET, it runs all
targets.
To test the fuzzer itself, it first runs a decoder with a known bug that only a coverage-guided search finds.
If libFuzzer does not find this bug, the task fails.

  --seconds N    run each target for N seconds [default: 10]
  --list         list the targets and the input that each of them decodes
  --keep         replace the committed corpus with the smallest set of inputs that has the same coverage

If a target fails, the task prints a command that replays the input. Fix the bug, and add the input to
testing/fuzz/corpus/TARGET.txt, below a comment line `# why` that explains it.

Requires cargo-fuzz (cargo install cargo-fuzz --locked) and a C++ compiler (Debian: g++). Without them, use
`cargo run -p quorate-fuzz -- run TARGET --seconds N`, which searches with random inputs only.
";

const PACKAGE: &str = "quorate-fuzz";
/// The binary that cargo-fuzz runs, and the environment variable that selects its target.
const PROGRAM: &str = "decoder";
const TARGET: &str = "QUORATE_FUZZ_TARGET";
/// The target with the known bug, and the longest search for this bug in seconds. The search ends at the bug, which can take
/// more than 100,000 inputs, and so minutes on a slow machine.
const BROKEN: (&str, u64) = ("broken", 30 * 60);
/// Build options of cargo-fuzz: no sanitizer, and many codegen units per crate. With cargo-fuzz's default of one unit,
/// the fuzzer runs faster, but the build takes minutes longer.
const BUILD_OPTIONS: [&str; 6] =
    ["--fuzz-dir", "testing/fuzz/libfuzzer", "--sanitizer", "none", "--codegen-units", "16"];
/// An input that takes longer than this counts as a failure.
const INPUT_SECONDS_MAX: u32 = 10;

struct Options {
    targets: Vec<String>,
    seconds: u64,
    keep: bool,
}

/// Runs the task.
pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| matches!(arg.as_str(), "--help" | "-h" | "help")) {
        print!("{HELP}");
        return Ok(());
    }
    if args.iter().any(|arg| arg == "--list") {
        return fuzz_crate(&["list"])?.run();
    }
    let Options { targets, seconds, keep } = options(args)?;
    let known: Vec<String> = names(&fuzz_crate(&["list"])?.output()?);
    if let Some(unknown) = targets.iter().find(|name| !known.contains(name)) {
        bail!("unknown target {unknown:?}; the targets are: {}", known.join(" "));
    }
    let targets = if targets.is_empty() { known } else { targets };
    cargo_fuzz(&["--version"])
        .run()
        .context("cargo-fuzz is missing: see cargo xtask fuzz --help")?;
    find_known_bug()?;
    let queue = Mutex::new(targets.iter());
    let failed = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..cores() {
            scope.spawn(|| {
                while let Some(name) = queue.lock().ok().and_then(|mut queue| queue.next()) {
                    if let Err(error) = run_target(name, seconds, keep)
                        && let Ok(mut failed) = failed.lock()
                    {
                        println!("{name}: {error:#}");
                        failed.push(name.as_str());
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().map_err(|_| anyhow::anyhow!("a thread panicked"))?;
    for name in &failed {
        print_replay_commands(name)?;
    }
    ensure!(failed.is_empty(), "failed targets: {}", failed.join(" "));
    println!("\n{} targets, {seconds} s each: no failures", targets.len());
    Ok(())
}

fn run_target(name: &str, seconds: u64, keep: bool) -> Result<()> {
    println!("\n== {name}: {seconds} s ==");
    search(name, seconds)?;
    if keep { minimize_corpus(name) } else { Ok(()) }
}

fn options(args: &[String]) -> Result<Options> {
    let mut options = Options { targets: Vec::new(), seconds: 10, keep: false };
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--keep" => options.keep = true,
            "--seconds" => {
                let value = args.next().context("--seconds needs a number")?;
                options.seconds = value.parse().with_context(|| format!("--seconds {value}"))?;
            }
            other if other.starts_with('-') => bail!("unknown option {other}\n\n{HELP}"),
            target => options.targets.push(target.to_owned()),
        }
    }
    Ok(options)
}

/// Returns the first column of the target list.
fn names(list: &str) -> Vec<String> {
    list.lines().filter_map(|line| line.split('\t').next()).map(str::to_owned).collect()
}

/// Returns a command that runs the fuzz crate's own program.
fn fuzz_crate(args: &[&str]) -> Result<Task> {
    Ok(program(&suite::optimized_program(PACKAGE)?.to_string_lossy(), args))
}

/// Returns a cargo-fuzz command. Prefers the binary that `.ci/run` installs to the one in `PATH`.
///
/// cargo-fuzz uses a separate build directory, because its compiler flags differ from those of other builds.
fn cargo_fuzz(args: &[&str]) -> Task {
    let installed = cache().join("tools/bin/cargo-fuzz");
    let name = if installed.exists() { installed } else { PathBuf::from("cargo-fuzz") };
    let args = [&["fuzz"], args].concat();
    let task = program(&name.to_string_lossy(), &args);
    // The stable compiler supports coverage, but cargo-fuzz also passes unstable flags.
    task.env("RUSTC_BOOTSTRAP", "1").env("CARGO_TARGET_DIR", target_dir().join("libfuzzer"))
}

/// The command that builds the program with all targets.
pub(crate) fn build() -> Task {
    cargo_fuzz(&[&["build"], &BUILD_OPTIONS[..], &[PROGRAM]].concat())
}

fn directory(kind: &str, name: &str) -> PathBuf {
    target_dir().join("libfuzzer").join(kind).join(name)
}

fn libfuzzer(name: &str, directories: &[&Path], flags: &[String]) -> Task {
    let directories = directories.iter().map(|path| path.to_string_lossy().into_owned());
    let mut args: Vec<String> = directories.collect();
    args.push("--".to_owned());
    args.extend_from_slice(flags);
    cargo_fuzz(&[&["run"], &BUILD_OPTIONS[..], &[PROGRAM]].concat()).args(&args).env(TARGET, name)
}

fn flags(name: &str, seconds: u64) -> Vec<String> {
    vec![
        format!("-max_total_time={seconds}"),
        format!("-timeout={INPUT_SECONDS_MAX}"),
        "-max_len=16384".to_owned(),
        "-rss_limit_mb=2048".to_owned(),
        "-print_final_stats=1".to_owned(),
        "-verbosity=0".to_owned(),
        format!("-artifact_prefix={}/", directory("artifacts", name).display()),
    ]
}

fn search(name: &str, seconds: u64) -> Result<()> {
    let corpus = directory("corpus", name);
    std::fs::create_dir_all(&corpus)?;
    recreate_dir(&directory("artifacts", name))?;
    fuzz_crate(&["unpack", name, &corpus.to_string_lossy()])?.run()?;
    libfuzzer(name, &[&corpus], &flags(name, seconds)).run()
}

/// Checks that the fuzzer finds a known bug. Otherwise, a search without findings would prove nothing.
fn find_known_bug() -> Result<()> {
    let (name, seconds) = BROKEN;
    println!("\n== self-test: search for a known bug, at most {seconds} s ==");
    let corpus = directory("corpus", name);
    recreate_dir(&corpus)?;
    recreate_dir(&directory("artifacts", name))?;
    build().run()?;
    println!("The report of a crash that follows is expected.");
    let found = libfuzzer(name, &[&corpus], &flags(name, seconds)).run().is_err();
    let artifacts = std::fs::read_dir(directory("artifacts", name))?.count();
    ensure!(
        found && artifacts > 0,
        "libFuzzer did not find the known bug, so its other results are not reliable"
    );
    println!("found the known bug, as expected");
    Ok(())
}

/// Replaces the committed corpus with the smallest set of known inputs that has the same coverage.
fn minimize_corpus(name: &str) -> Result<()> {
    let (corpus, minimal) = (directory("corpus", name), directory("minimal", name));
    recreate_dir(&minimal)?;
    libfuzzer(name, &[&minimal, &corpus], &["-merge=1".to_owned(), "-verbosity=0".to_owned()])
        .run()?;
    fuzz_crate(&["pack", name, &minimal.to_string_lossy()])?.run()
}

/// Prints a replay command for each input that failed.
fn print_replay_commands(name: &str) -> Result<()> {
    for file in std::fs::read_dir(directory("artifacts", name))? {
        let path = file?.path();
        println!("cargo run -p {PACKAGE} -- replay {name} {}", path.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> Result<Options> {
        options(&args.iter().map(|arg| (*arg).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn parses_targets_and_options_in_any_order() {
        let found = parse(&["write_batch", "--seconds", "7", "state_row", "--keep"]).unwrap();
        assert_eq!(found.targets, ["write_batch", "state_row"]);
        assert_eq!((found.seconds, found.keep), (7, true));
        assert_eq!(parse(&[]).unwrap().seconds, 10);
        for bad in [&["--seconds"][..], &["--seconds", "x"], &["--no"]] {
            assert!(parse(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn parses_the_target_list() {
        assert_eq!(names("a\tone\nb_c\ttwo words\n"), ["a", "b_c"]);
    }
}
