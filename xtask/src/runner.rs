//! Runs tests in parallel, each in a process of its own, and shows the progress.
//!
//! A process for each test keeps all cores busy until the end, gives each end-to-end test its own block of ports, and lets
//! the runner stop a test that hangs. The tests that took longest in the last run start first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::run::{cores, cpu_time_of_children, target_dir};
use crate::suite::{Test, Tier};

/// The longest time without any output.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
/// How often the runner looks for processes that have ended: often after the start of a test, because most take milliseconds.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// A test that takes longer hangs, even on a machine that is ten times slower than ours.
const TEST_TIME_MAX: Duration = Duration::from_secs(60 * 60);
/// The length of the table of the slowest tests.
const SLOWEST_SHOWN: usize = 10;
/// The runner prints this many lines from the end of a failed test's output.
const FAILURE_LINES_MAX: usize = 200;

/// Environment variables of tests.
pub(crate) type Environment = Vec<(&'static str, OsString)>;

/// A test that has ended.
#[derive(Debug)]
pub(crate) struct Finished<'a> {
    pub(crate) test: &'a Test,
    pub(crate) has_passed: bool,
    /// Its standard output and standard error.
    pub(crate) output: String,
    pub(crate) took: Duration,
    /// The CPU time of the test and of the processes that it has waited for. Zero if the system does not report it.
    cpu: Duration,
}

impl Finished<'_> {
    pub(crate) fn is_one_of(&self, tests: &[&Test]) -> bool {
        tests.iter().any(|&test| std::ptr::eq(test, self.test))
    }
}

/// How to run tests.
#[derive(Debug)]
pub(crate) struct Runner {
    /// How many tests run at the same time.
    pub(crate) at_once: usize,
    /// Whether the tests start in the given order, instead of the longest first. Those that run alone always come last.
    pub(crate) keeps_order: bool,
    pub(crate) environment: Environment,
    pub(crate) time_max: Duration,
    /// The directory for the output of each test, and for the durations of the last run.
    pub(crate) directory: PathBuf,
}

impl Default for Runner {
    /// One test for each core.
    fn default() -> Self {
        Self {
            at_once: cores(),
            keeps_order: false,
            environment: Environment::new(),
            time_max: TEST_TIME_MAX,
            directory: target_dir().join("tests"),
        }
    }
}

impl Runner {
    /// Runs all tests, also after a failure. Returns their number.
    ///
    /// # Errors
    /// If a test has failed.
    pub(crate) fn check(&self, tests: Vec<&Test>) -> Result<usize> {
        let finished = self.run(tests, |_| Ok(()))?;
        all_passed(&finished)?;
        Ok(finished.len())
    }

    /// Runs all tests, also after a failure. Calls `on_end` after each test, with the results so far.
    ///
    /// # Errors
    /// If a test cannot be started, or if `on_end` fails. A failed test is no error.
    pub(crate) fn run<'a>(
        &self,
        mut tests: Vec<&'a Test>,
        mut on_end: impl FnMut(&[Finished<'a>]) -> Result<()>,
    ) -> Result<Vec<Finished<'a>>> {
        fs::create_dir_all(&self.directory)
            .with_context(|| self.directory.display().to_string())?;
        if !self.keeps_order {
            let durations = Durations::read(&self.directory);
            tests.sort_by_cached_key(|test| Reverse(durations.expected_ms(test)));
        }
        tests.sort_by_key(|test| test.is_alone);
        let total = tests.len();
        let mut waiting = VecDeque::from(tests);
        let mut running: Vec<Running<'a>> = Vec::new();
        let mut finished = Vec::new();
        let mut reported = Instant::now();
        while finished.len() < total {
            while let Some(&test) = waiting.front()
                && self.has_place_for(test, &running)
            {
                waiting.pop_front();
                running.push(self.start(test)?);
            }
            let youngest = running.last().map_or(Duration::ZERO, |last| last.begun.elapsed());
            std::thread::sleep((youngest / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
            for mut process in std::mem::take(&mut running) {
                match process.poll(self.time_max)? {
                    Some(result) => {
                        finished.push(result);
                        on_end(&finished)?;
                    }
                    None => running.push(process),
                }
            }
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                println!("{}", progress(&finished, total, &running));
            }
        }
        print_slowest(&finished);
        if finished.iter().any(|result| !result.has_passed) {
            for (name, value) in self.environment.iter().filter(|(name, _)| name.contains("SEED")) {
                println!("To repeat a failed test, set {name}={}", value.display());
            }
        }
        Durations::update(&self.directory, &finished)?;
        Ok(finished)
    }

    fn has_place_for(&self, test: &Test, running: &[Running<'_>]) -> bool {
        let is_shared = !test.is_alone && running.iter().all(|other| !other.test.is_alone);
        running.is_empty() || (is_shared && running.len() < self.at_once)
    }

    fn start<'a>(&self, test: &'a Test) -> Result<Running<'a>> {
        // A file, because a pipe would stay open as long as any process that the test has left behind.
        let log = self.directory.join(format!("{}.log", test.name().replace("::", ".")));
        let file = File::create(&log).with_context(|| log.display().to_string())?;
        let child = test
            .command()
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("cannot start {}", test.name()))?;
        Ok(Running { test, child, log, begun: Instant::now() })
    }
}

/// Fails with the names of the tests that have failed.
pub(crate) fn all_passed<'a, 'b: 'a>(
    finished: impl IntoIterator<Item = &'a Finished<'b>>,
) -> Result<()> {
    let failed = finished.into_iter().filter(|result| !result.has_passed);
    let names: Vec<String> = failed.map(|result| result.test.name()).collect();
    ensure!(
        names.is_empty(),
        "these tests have failed; `cargo xtask test NAME` repeats one:\n  {}",
        names.join("\n  ")
    );
    Ok(())
}

/// The process of a test. Dropping it kills the process.
struct Running<'a> {
    test: &'a Test,
    child: Child,
    log: PathBuf,
    begun: Instant,
}

impl<'a> Running<'a> {
    /// Returns the result if the test has ended. Prints the output of a failure.
    fn poll(&mut self, time_max: Duration) -> Result<Option<Finished<'a>>> {
        let took = self.begun.elapsed();
        let is_overdue = took > time_max;
        if is_overdue {
            self.child.kill()?;
        }
        // The system adds the CPU time of a child when its parent collects the exit status.
        let cpu_before = cpu_time_of_children().unwrap_or_default();
        let Some(status) = self.child.try_wait()? else { return Ok(None) };
        let cpu = cpu_time_of_children().unwrap_or_default().saturating_sub(cpu_before);
        let output = String::from_utf8_lossy(&fs::read(&self.log)?).into_owned();
        // An executable also succeeds if it has no test with this name.
        let has_passed = status.success() && output.contains("test result: ok. 1 passed");
        if !has_passed {
            let why = if is_overdue { "it hangs".to_owned() } else { status.to_string() };
            println!("\nFAILED {} after {} s: {why}", self.test.name(), took.as_secs());
            let skipped = output.lines().count().saturating_sub(FAILURE_LINES_MAX);
            for line in output.lines().skip(skipped) {
                println!("{line}");
            }
            println!("The whole output is in {}\n", self.log.display());
        }
        Ok(Some(Finished { test: self.test, has_passed, output, took, cpu }))
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let _may_have_ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// One line with the counts, and the test that has been running longest.
fn progress(finished: &[Finished<'_>], total: usize, running: &[Running<'_>]) -> String {
    let failed = finished.iter().filter(|result| !result.has_passed).count();
    let mut line = format!("{} of {total} tests, {failed} failed", finished.len());
    if let Some(oldest) = running.first() {
        let seconds = oldest.begun.elapsed().as_secs();
        let _infallible = write!(line, "; {seconds} s in {}", oldest.test.name());
    }
    line
}

fn print_slowest(finished: &[Finished<'_>]) {
    let mut slow: Vec<_> = finished.iter().filter(|result| result.took.as_secs() > 0).collect();
    slow.sort_by_key(|result| Reverse(result.took));
    if !slow.is_empty() {
        println!("{:>8} {:>8}  slowest tests", "seconds", "CPU s");
    }
    for Finished { test, took, cpu, .. } in slow.into_iter().take(SLOWEST_SHOWN) {
        println!("{:>8} {:>8}  {}", took.as_secs(), cpu.as_secs(), test.name());
    }
    let passed = finished.iter().filter(|result| result.has_passed).count();
    println!("{passed} passed, {} failed", finished.len() - passed);
}

/// The time and the CPU time of each test in its last run, in milliseconds.
struct Durations(BTreeMap<String, (u128, u128)>);

impl Durations {
    const FILE: &str = "durations.tsv";

    /// A missing or corrupt file only makes the order worse.
    fn read(directory: &Path) -> Self {
        let text = fs::read_to_string(directory.join(Self::FILE)).unwrap_or_default();
        let row = |line: &str| {
            let mut fields = line.split('\t');
            let times = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
            Some((fields.next()?.to_owned(), times))
        };
        Self(text.lines().filter_map(row).collect())
    }

    fn expected_ms(&self, test: &Test) -> u128 {
        match self.0.get(&test.name()) {
            Some(&(took_ms, _)) => took_ms,
            None if test.tier == Tier::Test => 0,
            None => u128::MAX,
        }
    }

    fn update(directory: &Path, finished: &[Finished<'_>]) -> Result<()> {
        let Self(mut rows) = Self::read(directory);
        for Finished { test, took, cpu, .. } in finished {
            rows.insert(test.name(), (took.as_millis(), cpu.as_millis()));
        }
        let mut text = String::new();
        for (name, (took_ms, cpu_ms)) in rows {
            writeln!(text, "{took_ms}\t{cpu_ms}\t{name}")?;
        }
        Ok(fs::write(directory.join(Self::FILE), text)?)
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    /// Behaves like a test executable. The second argument is the name of the test.
    const SCRIPT: &str = r#"#!/bin/sh
touch "$2.running"
case $2 in
    fails) echo 'test result: FAILED'; exit 101 ;;
    missing) echo 'test result: ok. 0 passed'; exit ;;
    hangs) exec sleep 1000 ;;
    ping) touch ping; until [ -e pong ]; do sleep 0.01; done ;;
    pong) touch pong; until [ -e ping ]; do sleep 0.01; done ;;
    alone*) sleep 0.1; [ "$(echo *.running)" = "$2.running" ] || exit 1 ;;
esac
rm "$2.running"
echo 'test result: ok. 1 passed'
"#;

    /// Runs the script for each name, and returns the names that have failed.
    fn failures(names: &[&str], time_max: Duration) -> Vec<String> {
        let directory = std::env::temp_dir().join(format!("runner-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let script = directory.join("script");
        fs::write(&script, SCRIPT).unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
        let test = |name: &&str| Test::of_script(&script, name, name.starts_with("alone"));
        let tests: Vec<Test> = names.iter().map(test).collect();
        let runner = Runner { at_once: 2, time_max, directory, ..Runner::default() };
        let finished = runner.run(tests.iter().collect(), |_| Ok(())).unwrap();
        fs::remove_dir_all(&runner.directory).unwrap();
        assert_eq!(finished.len(), names.len());
        let failed = finished.iter().filter(|result| !result.has_passed);
        let mut failed: Vec<String> = failed.map(|result| result.test.name()).collect();
        failed.sort();
        failed
    }

    /// One function, because a thread cannot start a script while another thread's child inherits it as an open file.
    #[test]
    fn tests_run_together_or_alone_and_every_failure_is_reported() {
        let patience = Duration::from_secs(120);
        assert!(failures(&["alone_1", "ping", "pong", "alone_2"], patience).is_empty());
        let failed = failures(&["fails", "passes", "missing"], patience);
        assert_eq!(failed, ["script::fails", "script::missing"]);
        assert_eq!(failures(&["hangs"], Duration::from_millis(10)), ["script::hangs"]);
    }
}
