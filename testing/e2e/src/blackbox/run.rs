//! One run: starts the cluster and the clients, executes the steps, ends all faults, and checks the history.

use std::fmt::Write as _;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use history::record::{Call, History, LeaseRevoke, Operation, Outcome, Put, Revision};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::member::SyncMode;
use super::schedule::{self, Kind};
use super::testbed::Testbed;
use super::verdict::{self, Verdict};
use super::workload::Workload;
use super::{everything, host, volume};
use crate::tools::Program;

/// The interval between two lines about the progress.
const PROGRESS: Duration = Duration::from_secs(5);
/// The time that an interrupted run has to stop its clients.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(60);
const PREFIX: &str = "quorate-blackbox-";
const LOCK: &str = "lock";

/// The options of a run.
#[derive(Debug, Clone)]
pub struct Options {
    /// Determines the steps, the members that fail, and the calls of the clients.
    pub seed: u64,
    /// The duration of the run.
    pub minutes: f64,
    /// The number of members.
    pub members: usize,
    /// The directory for the history and the logs of a failed run.
    pub out: PathBuf,
    /// Also stores the history of a successful run.
    pub keep: bool,
    /// The kinds of steps to execute.
    pub kinds: Vec<Kind>,
    /// fdatasync returns success without syncing. The run must then fail, which tests the checks.
    pub lie: bool,
    /// Starts the members with `--initial-corrupt-check`.
    pub compare: bool,
    /// Unless this is 0, the clients use a keyspace with so many ranges for its keys, and new members join with a token.
    pub ranges: usize,
    /// Uses [all features at once](everything).
    pub everything: bool,
}

/// Executes a run inside of the namespaces of [`super::host::enter`]. Returns everything that failed as one error.
pub async fn run(program: &Program, options: &Options) -> Result<()> {
    let options = &without_impossible_faults(program, options)?;
    remove_old_directories()?;
    let directory = tempfile::Builder::new().prefix(PREFIX).tempdir()?;
    check_free_space(directory.path(), options.members)?;
    let lock = File::create(directory.path().join(LOCK))?;
    lock.try_lock().map_err(|error| anyhow::anyhow!("{error}"))?;
    let Options { seed, minutes, members, .. } = options;
    println!("blackbox: seed {seed}, {minutes} minutes, {members} members");
    if options.everything {
        return everything::run(program, options, directory.path()).await;
    }
    let testbed = Testbed::build(
        &vec![program.clone(); *members],
        directory.path(),
        options.ranges,
        *seed,
        None,
    )
    .await;
    let mut testbed = testbed.with_context(|| logs_in(&directory))?;
    let outcome = tokio::select! {
        outcome = run_workload(&mut testbed, options) => outcome,
        // An interrupted run first waits for pending requests, so that the record is complete.
        () = async { interrupted().await; sleep(INTERRUPT_TIMEOUT).await } => {
            Err(anyhow::anyhow!("interrupted, and some requests did not end"))
        }
    };
    let result = conclude(&mut testbed, options, outcome);
    for member in &mut testbed.members {
        let _may_have_ended = member.kill();
        member.volume.remove()?;
    }
    drop(testbed);
    drop(lock);
    result
}

/// Leaves out the faults that need the shim, if the program cannot load it.
fn without_impossible_faults(program: &Program, options: &Options) -> Result<Options> {
    let mut options = options.clone();
    if host::is_linked_dynamically(&program.path)? {
        return Ok(options);
    }
    let reason = format!("{} is linked statically, so it loads no library", program.path.display());
    ensure!(!options.lie, "--lie is impossible: {reason}");
    for kind in options.kinds.extract_if(.., |kind| kind.needs_shim()) {
        println!("blackbox: leaves out the fault \"{kind}\": {reason}");
    }
    ensure!(!options.kinds.is_empty(), "no fault remains: {reason}");
    Ok(options)
}

/// Checks that there is space for the disks of the members and for the record. A full disk of the machine would
/// otherwise look like a fault of the members.
fn check_free_space(directory: &Path, members: usize) -> Result<()> {
    let stat = rustix::fs::statvfs(directory)?;
    let free = (stat.f_bavail * stat.f_frsize) >> 20;
    let needed = volume::MEBIBYTES * (members as u64 + 2);
    let parent = directory.parent().unwrap_or(directory).display();
    ensure!(
        free >= needed,
        "{members} members need {needed} MiB, but {parent} has only {free} MiB free: free some space, or set TMPDIR"
    );
    Ok(())
}

pub(super) async fn interrupted() {
    let (Ok(mut interrupt), Ok(mut terminate)) =
        (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Deletes the directories of killed runs. A run that is still active holds the lock of its directory.
fn remove_old_directories() -> Result<()> {
    for entry in std::fs::read_dir(std::env::temp_dir())?.flatten() {
        if !entry.file_name().to_string_lossy().starts_with(PREFIX) {
            continue;
        }
        let Ok(lock) = File::open(entry.path().join(LOCK)) else { continue };
        match lock.try_lock() {
            Ok(()) => std::fs::remove_dir_all(entry.path())?,
            Err(TryLockError::WouldBlock | TryLockError::Error(_)) => {}
        }
    }
    Ok(())
}

fn logs_in(directory: &TempDir) -> String {
    let mut text = String::new();
    for entry in std::fs::read_dir(directory.path()).into_iter().flatten().flatten() {
        if entry.path().extension().is_some_and(|extension| extension == "log") {
            let log = std::fs::read_to_string(entry.path()).unwrap_or_default();
            let _infallible = write!(text, "-- {}\n{log}\n", entry.path().display());
        }
    }
    text
}

async fn run_workload(testbed: &mut Testbed, options: &Options) -> Result<()> {
    let mut workload = Workload::start(&testbed.shared, options.seed)?;
    testbed.recover().await.context("before any fault")?;
    if options.lie {
        testbed.sync_mode = SyncMode::Skip;
        for member in &testbed.members {
            member.set_sync_mode(testbed.sync_mode)?;
        }
    }
    let outcome = tokio::select! {
        outcome = execute_steps(testbed, options) => outcome,
        () = sleep(timeout(options)) => {
            Err(anyhow::anyhow!("the steps took longer than {:?}", timeout(options)))
        }
        () = interrupted() => Err(anyhow::anyhow!("interrupted")),
    };
    if outcome.is_err() {
        // The history up to here is still checked, so the clients must end in order.
        workload.stop_workers().await?;
        workload.stop_watchers().await?;
        return outcome;
    }
    finish(testbed, &mut workload).await
}

fn timeout(options: &Options) -> Duration {
    Duration::from_secs_f64(options.minutes * 180.0 + 180.0)
}

/// Executes the required steps, and more if there is time left.
async fn execute_steps(testbed: &mut Testbed, options: &Options) -> Result<()> {
    let began = Instant::now();
    let end = began + Duration::from_secs_f64(options.minutes * 60.0);
    let Options { seed, minutes, kinds, .. } = options;
    let required = schedule::required_steps(*seed, *minutes, kinds).len();
    let steps = schedule::required_steps(*seed, minutes * 3.0 + 10.0, kinds);
    let progress = Progress::start(testbed, began);
    for (number, kind) in steps.into_iter().enumerate() {
        if number >= required && Instant::now() >= end {
            break;
        }
        let step = testbed.step(kind).await;
        step.with_context(|| format!("step {} of {required}: {kind}", number + 1))?;
        progress.steps.store(number as u64 + 1, Ordering::Relaxed);
        println!("blackbox: recovered from step {} of {required}: {kind}", number + 1);
    }
    Ok(())
}

/// Prints a line every few seconds until it is dropped.
struct Progress {
    steps: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Progress {
    fn start(testbed: &Testbed, began: Instant) -> Self {
        let steps = Arc::new(AtomicU64::new(0));
        let (count, record) = (Arc::clone(&steps), Arc::clone(&testbed.shared.record));
        let task = tokio::spawn(async move {
            loop {
                sleep(PROGRESS).await;
                println!(
                    "blackbox: {:4} s, {} successful writes, revision {}, {} steps",
                    began.elapsed().as_secs(),
                    record.acknowledged.load(Ordering::Relaxed),
                    record.collected.load(Ordering::Relaxed),
                    count.load(Ordering::Relaxed),
                );
            }
        });
        Self { steps, task }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reads all keys after the last fault and compares the states of the members.
async fn finish(testbed: &mut Testbed, workload: &mut Workload) -> Result<()> {
    workload.stop_workers().await?;
    for slot in testbed.slots() {
        testbed.member(slot).move_clock(0)?;
    }
    revoke_leases(testbed).await;
    // The cluster may still execute requests that timed out, and leases may still expire.
    wait_until_idle(testbed).await?;
    testbed.admin.read_all_keys().await?;
    let put = Put { key: "end".into(), value: testbed.record().value().into(), ..Put::default() };
    ensure!(testbed.admin.execute_anywhere(Call::Put(put)).await, "the last put has failed");
    let (revision, hash) = testbed.converge().await?;
    println!("blackbox: all members are at revision {revision} with hash {hash:08x}");
    workload.stop_watchers().await?;
    let collected = testbed.record().collected.load(Ordering::SeqCst);
    ensure!(
        collected <= revision,
        "verdict: VIOLATION, a watch has reported revision {collected}, but all members are at {revision}"
    );
    ensure!(
        collected == revision,
        "the commit collector has received only revision {collected} of {revision}"
    );
    let highest = last_revision(&testbed.record().history()).map_or(0, |last| last.0);
    ensure!(
        highest <= revision,
        "verdict: VIOLATION, a response had revision {highest}, but all members are at {revision}"
    );
    Ok(())
}

async fn revoke_leases(testbed: &mut Testbed) {
    let leases = testbed.shared.leases.lock().unwrap_or_else(PoisonError::into_inner).clone();
    for id in leases {
        testbed.admin.execute_anywhere(Call::LeaseRevoke(LeaseRevoke { id })).await;
    }
}

/// Waits until the revision has not changed for longer than the longest TTL of a lease.
async fn wait_until_idle(testbed: &Testbed) -> Result<()> {
    const IDLE: Duration = Duration::from_secs(8);
    let end = Instant::now() + IDLE * 6;
    let mut last = (testbed.record().collected.load(Ordering::SeqCst), Instant::now());
    while last.1.elapsed() < IDLE {
        ensure!(Instant::now() < end, "the revision still changes, although no client writes");
        sleep(Duration::from_millis(100)).await;
        let collected = testbed.record().collected.load(Ordering::SeqCst);
        if collected != last.0 {
            last = (collected, Instant::now());
        }
    }
    Ok(())
}

/// Checks the history, prints the statistics, and stores the history and the logs of a failed run.
fn conclude(testbed: &mut Testbed, options: &Options, outcome: Result<()>) -> Result<()> {
    let history = testbed.record().history();
    let verdict = check_if_complete(&history);
    let complete = check_occurrences(testbed, options);
    print_tables(testbed);
    if let Ok(Verdict { replay, linear }) = &verdict {
        println!("blackbox: checked {:?}", replay.seen);
        println!("blackbox: searched {linear:?}");
    }
    let failures: Vec<String> = [outcome, verdict.map(drop), complete]
        .into_iter()
        .filter_map(|one| one.err().map(|error| format!("{error:#}")))
        .collect();
    let name = format!("blackbox-{}-{}", options.seed, std::process::id());
    if options.keep || !failures.is_empty() {
        std::fs::create_dir_all(&options.out)?;
        let path = options.out.join(format!("{name}.json"));
        verdict::write(&history, &path)?;
        println!("blackbox: the history is in {}", path.display());
    }
    if failures.is_empty() {
        println!("blackbox: seed {}: no violation", options.seed);
        return Ok(());
    }
    for member in &testbed.members {
        std::fs::copy(
            &member.server.log,
            options.out.join(format!("{name}-m{}.log", member.slot)),
        )?;
    }
    println!("{}", testbed.logs());
    bail!("seed {}: {}", options.seed, failures.join("\n"))
}

/// Checks a history if the collected commits cover all responses. They may not if the run was interrupted.
pub(super) fn check_if_complete(history: &History) -> Result<Verdict> {
    ensure!(
        last_revision(history) <= Some(history.commits.last()),
        "verdict: NONE, the commit collector has not received all commits"
    );
    verdict::check(history)
}

/// Returns the highest revision of all responses.
fn last_revision(history: &History) -> Option<Revision> {
    let revision = |operation: &Operation| match operation.outcome {
        Outcome::Ok { revision, .. } => Some(revision),
        Outcome::Failed(_) | Outcome::Unknown => None,
    };
    history.operations.iter().filter_map(revision).max()
}

/// Checks that every required kind of step has really occurred.
fn check_occurrences(testbed: &Testbed, options: &Options) -> Result<()> {
    let required = schedule::required_steps(options.seed, options.minutes, &options.kinds);
    let missing: Vec<String> = Kind::ALL
        .iter()
        .filter(|kind| required.contains(kind) && !testbed.occurrences.contains_key(kind))
        .map(ToString::to_string)
        .collect();
    ensure!(missing.is_empty(), "required, but did not occur: {}", missing.join(", "));
    Ok(())
}

/// Prints how often each kind of step has occurred.
pub(super) fn print_steps(testbed: &Testbed) {
    println!("\n{:<18} {:>6}  evidence", "step", "times");
    for (kind, occurred) in &testbed.occurrences {
        let (evidence, unit) = (occurred.evidence, kind.evidence_unit());
        println!("{kind:<18} {:>6}  {evidence} {unit}", occurred.times);
    }
}

fn print_tables(testbed: &Testbed) {
    print_steps(testbed);
    let tally = testbed.record().tally();
    println!("\n{:<18} {:>8} {:>8} {:>8}", "call", "ok", "failed", "unknown");
    for (call, [ok, failed, unknown]) in &tally.outcomes {
        println!("{call:<18} {ok:>8} {failed:>8} {unknown:>8}");
    }
    let mut errors: Vec<_> = tally.errors.into_iter().collect();
    errors.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    println!("\n{:>8}  error", "times");
    for (message, count) in errors.iter().take(12) {
        println!("{count:>8}  {message}");
    }
    let (gap, at) = tally.outage_max_ns;
    let seconds = |ns: u64| Duration::from_nanos(ns).as_secs_f32();
    println!(
        "\nlongest time without a successful write: {:.1} s, until {:.1} s\n",
        seconds(gap),
        seconds(at)
    );
}
