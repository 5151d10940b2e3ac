//! Kills processes while they write, and checks their data.
//!
//! A worker process opens the directory, and writes puts and checkpoints like a member with default settings: whenever
//! the memtable has [`MEMTABLE_BYTES`]. Every third checkpoint is [`LARGE_FACTOR`] times as large, so that the state
//! writes it in several parts. Every fourth includes a compaction, followed by garbage collection. The worker prints
//! `begin INDEX` before each checkpoint, and `durable INDEX` after it. This output remains in the pipe after the kill.
//! There is no log, so the next worker continues from the state on disk.
//!
//! After each kill, the program opens the state and checks it:
//!
//! 1. The applied index is the last durable one, or that of the checkpoint that was in progress.
//! 2. Every version that was written since the last check, up to this index, is intact, unless it was compacted.
//! 3. Every key that would have been written after this index has its previous version. Random keys have theirs, too.
//! 4. At the end, the number of keys is still the same.
//!
//! # Caveats
//!
//! `kill -9` ends the process but not the machine, so the kernel keeps data that was written but not synced. The crate
//! `storage` tests power failures with a simulated disk, but only for our engine.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use mvcc::{Batch, KeySpan, Revision, State, View};

use crate::candidates::{Candidate, Task};
use crate::gauges;
use crate::measure::{Plan, checkpoint, float, micros, read_list, report};
use crate::workload::{Random, Shape, entry, revision_of};

/// The size of the memtable at which a checkpoint begins: the product's default.
const MEMTABLE_BYTES: usize = 32 << 20;
const LARGE_FACTOR: usize = 3;
const LARGE_EVERY: u64 = 3;
const _: () =
    assert!(LARGE_FACTOR * MEMTABLE_BYTES > 64 << 20, "larger than one write of a checkpoint");
const COMPACT_EVERY: u64 = 4;
/// The maximum number of garbage collection steps after a checkpoint.
const COLLECT_STEPS_MAX: u32 = 16;
/// The number of revisions that a compaction keeps.
const KEPT_REVISIONS: i64 = 2_000;
/// The work of the process that is not killed: checkpoints, lists and gets.
const SERVED_CHECKPOINTS: u64 = 8;
const SERVED_LISTS: u64 = 200;
const SERVED_GETS: u64 = 20_000;
/// A worker is killed at most this long after it has started, or after it has begun a checkpoint.
const LIFE_MS_MAX: u64 = 3_000;
const CHECKPOINT_US_MAX: u64 = 500_000;
/// A worker that prints nothing for this time has failed.
const SILENCE_MAX: Duration = Duration::from_secs(300);
/// The number of random keys to check.
const SAMPLE_KEYS: u64 = 20_000;

/// Opens the state and reads a key. Returns how long that took.
pub(crate) fn reopen<E: Candidate>(plan: &Plan) -> Result<(State<E>, Duration)> {
    let began = Instant::now();
    let state = State::open(Arc::new(E::open(&plan.dir, plan.cache_bytes())?))?;
    let view = state.view();
    ensure!(view.get(&plan.shape.key(0), view.revision())?.is_some(), "the first key is gone");
    Ok((state, began.elapsed()))
}

/// Runs the phases `serve` and `kill`. `versions` are the versions of all keys at `index`.
pub(crate) fn run<E: Candidate>(plan: &Plan, index: u64, versions: Vec<u32>) -> Result<()> {
    let mut known = Known { shape: plan.shape, index, versions };
    let mut worker = Worker::start(plan, Some(SERVED_CHECKPOINTS))?;
    let progress = worker.until_end()?;
    let (state, _) = reopen::<E>(plan)?;
    known.check(&state, &progress)?;
    drop(state);

    let mut random = Random::new(plan.shape.seed ^ 3);
    let mut worst = Duration::ZERO;
    let mut under_way = 0;
    for kill in 1..=plan.kills {
        let mut worker = Worker::start(plan, None)?;
        worker.until_open()?;
        if kill.is_multiple_of(2) {
            // Checkpoints may take little of the time, so half of the kills wait for one to begin.
            worker.until_begun()?;
            std::thread::sleep(Duration::from_micros(random.below(CHECKPOINT_US_MAX)));
        } else {
            std::thread::sleep(Duration::from_millis(random.below(LIFE_MS_MAX)));
        }
        let progress = worker.kill()?;
        under_way += u64::from(progress.begun.is_some());
        let (state, took) = reopen::<E>(plan)?;
        report(&format!("kill.open_s.{kill}"), took.as_secs_f64())?;
        worst = worst.max(took);
        known.check(&state, &progress).with_context(|| format!("after kill {kill}"))?;
        if kill == plan.kills {
            let view = state.view();
            let count = view.count(&KeySpan::all(), view.revision())?;
            ensure!(count == plan.shape.keys, "{count} keys");
        }
    }
    report("kill.open_worst_s", worst.as_secs_f64())?;
    report("kill.checkpoints_cut", float(under_way))?;
    report("kill.verified", f64::from(plan.kills))
}

/// The last output of a worker.
#[derive(Debug, Default)]
struct Progress {
    /// The index of the last finished checkpoint.
    durable: u64,
    /// The index of the checkpoint in progress.
    begun: Option<u64>,
}

impl Progress {
    /// Parses a line. Returns `false` if it is a figure.
    fn parse(&mut self, line: &str) -> Result<bool> {
        let Some((word, index)) = line.split_once(' ') else { return Ok(false) };
        let index = index.parse().with_context(|| line.to_owned())?;
        match word {
            "open" | "durable" => *self = Progress { durable: index, begun: None },
            "begin" => self.begun = Some(index),
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Another process that runs this program.
struct Worker {
    process: std::process::Child,
    lines: Receiver<String>,
    progress: Progress,
}

impl Worker {
    fn start(plan: &Plan, checkpoints: Option<u64>) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["work", "--engine", plan.engine.name()]);
        command.arg("--dir").arg(&plan.dir);
        for (name, number) in [
            ("--keys", plan.shape.keys),
            ("--value-bytes", plan.shape.value_bytes as u64),
            ("--seed", plan.shape.seed),
            ("--cache-mib", plan.cache_mib as u64),
        ] {
            command.arg(name).arg(number.to_string());
        }
        if let Some(checkpoints) = checkpoints {
            command.arg("--until").arg(checkpoints.to_string());
        }
        let mut process = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let output = process.stdout.take().context("the process has no pipe")?;
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                // The receiver is gone after an error.
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Ok(Self { process, lines, progress: Progress::default() })
    }

    fn until_open(&mut self) -> Result<()> {
        let line = self.lines.recv_timeout(SILENCE_MAX).context("the worker did not open")?;
        ensure!(self.progress.parse(&line)?, "the worker began with {line}");
        Ok(())
    }

    fn until_begun(&mut self) -> Result<()> {
        while self.progress.begun.is_none() {
            let line = self.lines.recv_timeout(SILENCE_MAX).context("no checkpoint")?;
            self.progress.parse(&line)?;
        }
        Ok(())
    }

    /// Prints the worker's figures until it ends.
    fn until_end(&mut self) -> Result<Progress> {
        while let Ok(line) = self.lines.recv_timeout(SILENCE_MAX) {
            if !self.progress.parse(&line)? {
                println!("{line}");
            }
        }
        let status = self.process.wait()?;
        ensure!(status.success(), "the worker failed: {status}");
        Ok(std::mem::take(&mut self.progress))
    }

    fn kill(mut self) -> Result<Progress> {
        if let Some(status) = self.process.try_wait()? {
            bail!("the worker ended before it was killed: {status}");
        }
        self.process.kill()?;
        self.process.wait()?;
        for line in &self.lines {
            self.progress.parse(&line)?;
        }
        Ok(self.progress)
    }
}

/// The expected content of the state.
struct Known {
    shape: Shape,
    index: u64,
    /// The version of each key at `index`.
    versions: Vec<u32>,
}

impl Known {
    /// Checks a state that a worker has continued, and updates the expected content.
    fn check<E: Candidate>(&mut self, state: &State<E>, progress: &Progress) -> Result<()> {
        let found = state.applied().index;
        let committed = found == progress.durable || Some(found) == progress.begun;
        ensure!(committed, "opened at {found}, after {progress:?}");
        ensure!(state.revision() == revision_of(found), "revision and applied index differ");
        let view = state.view();
        for index in self.index + 1..=found {
            let id = self.shape.id_of(index);
            let version = &mut self.versions[usize::try_from(id)?];
            *version += 1;
            if revision_of(index) >= view.compacted() {
                let read = view.get(&self.shape.key(id), revision_of(index))?;
                let expected = self.shape.record(id, *version, index);
                ensure!(read == Some(expected), "key {id} at {index} is not as written");
            }
        }
        let until = progress.begun.unwrap_or(found).max(found);
        for index in self.index + 1..=until {
            self.check_newest(&view, self.shape.id_of(index))?;
        }
        let mut random = Random::new(found);
        for _ in 0..SAMPLE_KEYS {
            self.check_newest(&view, random.below(self.shape.keys))?;
        }
        self.index = found;
        Ok(())
    }

    fn check_newest(&self, view: &View, id: u64) -> Result<()> {
        let read = view.get(&self.shape.key(id), view.revision())?.context("a key is gone")?;
        let index = u64::try_from(read.mod_revision.0)? - 1;
        let expected = self.shape.record(id, self.versions[usize::try_from(id)?], index);
        ensure!(read == expected, "key {id} is not as written last");
        Ok(())
    }
}

/// The arguments of a worker. See the [module](self).
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Work {
    #[command(flatten)]
    pub(crate) plan: Plan,
    /// Number of checkpoints to write before printing figures [default: continue until killed]
    #[arg(long)]
    until: Option<u64>,
}

/// Runs a worker.
impl Task for Work {
    fn run<E: Candidate>(&self) -> Result<()> {
        let plan = &self.plan;
        let (mut state, _) = reopen::<E>(plan)?;
        print_progress("open", state.applied().index)?;
        let (mut generator, mut puts) = (Duration::ZERO, 0);
        let (cpu, mut worst) = (gauges::process_cpu(), Duration::ZERO);
        for round in 1_u64.. {
            // The process that reports figures only writes checkpoints of the default size.
            let large = self.until.is_none() && round.is_multiple_of(LARGE_EVERY);
            let before = (gauges::thread_cpu(), state.applied().index);
            fill(
                &mut state,
                &plan.shape,
                if large { LARGE_FACTOR } else { 1 } * MEMTABLE_BYTES,
                round,
            )?;
            generator += gauges::thread_cpu() - before.0;
            puts += state.applied().index - before.1;
            print_progress("begin", state.applied().index)?;
            let (took, retired) = checkpoint(&mut state)?;
            worst = worst.max(took);
            print_progress("durable", state.durable().index)?;
            let before = gauges::thread_cpu();
            drop(retired);
            generator += gauges::thread_cpu() - before;
            if self.until.is_none() {
                for _ in 0..COLLECT_STEPS_MAX {
                    let Some(job) = state.collect() else { break };
                    drop(state.finish(job.run()?));
                }
            }
            if self.until == Some(round) {
                break;
            }
        }
        let cpu = (gauges::process_cpu() - cpu).saturating_sub(generator);
        report("serve.puts", float(puts))?;
        report("serve.cpu_us", micros(cpu) / float(puts))?;
        report("serve.worst_s", worst.as_secs_f64())?;
        serve(&state, &plan.shape)
    }
}

/// Reads keys, and reports the memory of the process.
fn serve<E: Candidate>(state: &State<E>, shape: &Shape) -> Result<()> {
    let reader = state.reader();
    let mut random = Random::new(shape.seed ^ 4);
    for _ in 0..SERVED_GETS {
        let view = reader.view();
        view.get(&shape.key(random.below(shape.keys)), view.revision())?;
    }
    for _ in 0..SERVED_LISTS {
        read_list(&reader, shape, random.below(shape.keys - 1_000))?;
    }
    let memory = gauges::memory()?;
    report("serve.anon_mib", float(memory.anonymous) / f64::from(1 << 20))?;
    report("serve.mapped_mib", float(memory.file) / f64::from(1 << 20))
}

/// Applies puts until the memtable has this size.
fn fill<E: Candidate>(state: &mut State<E>, shape: &Shape, bytes: usize, round: u64) -> Result<()> {
    while state.memtable_bytes() < bytes {
        put(state, shape, None)?;
    }
    if round.is_multiple_of(COMPACT_EVERY) {
        put(state, shape, Some(Revision(state.revision().0 - KEPT_REVISIONS)))?;
    }
    Ok(())
}

fn put<E: Candidate>(state: &mut State<E>, shape: &Shape, compact: Option<Revision>) -> Result<()> {
    let index = state.applied().index + 1;
    let id = shape.id_of(index);
    let view = state.view();
    let old = view.get(&shape.key(id), view.revision())?.context("a key is gone")?;
    let record = shape.record(id, u32::try_from(old.version)? + 1, index);
    state.apply(Batch { compact, ..entry(index, record) });
    Ok(())
}

fn print_progress(word: &str, index: u64) -> Result<()> {
    use std::io::Write as _;
    let mut out = std::io::stdout();
    writeln!(out, "{word} {index}")?;
    Ok(out.flush()?)
}

#[cfg(test)]
mod tests {
    use mvcc::engine::mem::MemEngine;

    use super::*;

    const SHAPE: Shape = Shape { keys: 50, value_bytes: 20, seed: 1 };
    const LAST: u64 = 200;

    fn known() -> Known {
        Known { shape: SHAPE, index: SHAPE.keys, versions: vec![1; 50] }
    }

    /// A state with all entries up to [`LAST`]. `entry_of` can change them.
    fn state(entry_of: impl Fn(u64, Batch) -> Batch) -> State<MemEngine> {
        let mut state = State::open(Arc::new(MemEngine::new())).unwrap();
        for id in 0..SHAPE.keys {
            state.apply(entry(id + 1, SHAPE.record(id, 1, id + 1)));
        }
        let mut versions = [1; 50];
        for index in SHAPE.keys + 1..=LAST {
            let id = SHAPE.id_of(index);
            let version = &mut versions[usize::try_from(id).unwrap()];
            *version += 1;
            state.apply(entry_of(index, entry(index, SHAPE.record(id, *version, index))));
        }
        state
    }

    fn durable(index: u64) -> Progress {
        Progress { durable: index, begun: None }
    }

    #[test]
    fn a_correct_state_passes() {
        let state = state(|_, entry| entry);
        known().check(&state, &durable(LAST)).unwrap();
        known().check(&state, &Progress { durable: 60, begun: Some(LAST) }).unwrap();
        let cut = Progress { durable: LAST, begun: Some(LAST + 50) };
        known().check(&state, &cut).unwrap();
    }

    #[test]
    fn an_index_without_a_checkpoint_is_an_error() {
        let state = state(|_, entry| entry);
        assert!(known().check(&state, &durable(LAST + 1)).is_err());
        assert!(known().check(&state, &durable(LAST - 1)).is_err());
        let begun = Progress { durable: 60, begun: Some(LAST + 1) };
        assert!(known().check(&state, &begun).is_err());
    }

    #[test]
    fn a_missing_entry_is_an_error() {
        for lost in [SHAPE.keys + 1, 120, LAST] {
            let state = state(|index, entry| {
                let commit = entry.commit.filter(|_| index != lost);
                Batch { commit, ..entry }
            });
            assert!(known().check(&state, &durable(LAST)).is_err(), "{lost}");
        }
    }

    #[test]
    fn a_wrong_value_is_an_error() {
        for wrong in [SHAPE.keys + 1, 120, LAST] {
            let state = state(|index, as_written| {
                if index != wrong {
                    return as_written;
                }
                // An old value with the right revisions.
                let id = SHAPE.id_of(index);
                let old = as_written.commit.unwrap().changes[0].record.clone().unwrap();
                let (create, at) = (old.create_revision, old.mod_revision);
                let key = SHAPE.key(id);
                entry(index, mvcc::Record::new(&key, create, at, old.version, &[0; 20], None))
            });
            assert!(known().check(&state, &durable(LAST)).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_key_from_after_the_index_is_an_error() {
        // One key has a version that was written after the applied index.
        let state = state(|_, entry| entry);
        let mut known = known();
        known.check(&state, &durable(LAST)).unwrap();
        known.versions[usize::try_from(SHAPE.id_of(LAST + 1)).unwrap()] -= 1;
        let cut = Progress { durable: LAST, begun: Some(LAST + 1) };
        assert!(known.check(&state, &cut).is_err());
    }
}
