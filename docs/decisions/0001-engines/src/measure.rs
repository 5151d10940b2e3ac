//! Runs one engine with one workload, and measures it.
//!
//! The phases use the engine through [`mvcc::State`], like a member:
//!
//! 1. `load` writes all keys in order, like an import from another system ([`mvcc::Load`]).
//! 2. `over` writes checkpoints with [`Plan::batch`] overwrites of random keys each.
//! 3. `read` gets random keys, and lists [`LIST_KEYS`] keys at random positions.
//! 4. `hot` writes [`HOT_ROUNDS`] checkpoints that each overwrite the same [`HOT_KEYS`] consecutive keys. Then it gets
//!    and lists these keys.
//! 5. `collect` compacts all superseded versions, while another thread reads lists at random.
//! 6. `clean` closes the engine and opens it again.
//! 7. `serve` starts another process, which writes checkpoints of the default size, and measures its memory.
//! 8. `kill` kills such processes at random times. See [`crate::crash`].
//!
//! # CPU time
//!
//! The CPU time of a write is that of the whole process, without the thread that generates records, applies them and
//! drops the memtables. So it includes the engine's threads, and the small cost of turning a memtable into rows. The
//! engine `mem` shows that cost alone. After `load` and `over`, the measurement waits for the engine's background work
//! and includes it. The CPU time of a read is that of the reading thread.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mvcc::{Job, Limits, Load, Reader, State, version_place};

use crate::candidates::{Candidate, Kind, Task};
use crate::crash;
use crate::gauges::{self, Written};
use crate::workload::{Random, Shape, entry, revision_of};

/// The number of keys in a list.
const LIST_KEYS: u64 = 500;
/// The number of lists and gets in a measurement. The same number runs before, to warm up.
const LISTS: u64 = 500;
const GETS: u64 = 20_000;
/// The number of hot keys, and how often each is overwritten.
const HOT_KEYS: u64 = 2_000;
const HOT_ROUNDS: u32 = 100;
/// The number of records that `load` generates at a time.
const LOAD_CHUNK: u64 = 2_000;
/// How often the program checks whether the engine is idle, how often in a row it must be, and the time limit.
const IDLE_PAUSE: Duration = Duration::from_millis(100);
const IDLE_LOOKS: u32 = 5;
const IDLE_MAX: Duration = Duration::from_secs(180);

/// The settings of a run.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Plan {
    /// Engine to measure
    #[arg(long)]
    pub(crate) engine: Kind,
    #[command(flatten)]
    pub(crate) shape: Shape,
    /// Directory for the data; emptied before the run and removed afterwards
    #[arg(long)]
    pub(crate) dir: PathBuf,
    /// Size of the engine's cache; the default is that of the product
    #[arg(long, default_value_t = 128)]
    pub(crate) cache_mib: usize,
    /// Number of random overwrites in a checkpoint
    #[arg(long, default_value_t = 200_000)]
    pub(crate) batch: u64,
    /// Number of these checkpoints
    #[arg(long, default_value_t = 5)]
    pub(crate) checkpoints: u32,
    /// Number of processes to kill
    #[arg(long, default_value_t = 5)]
    pub(crate) kills: u32,
    /// Time limit of the garbage collection
    #[arg(long, default_value_t = 40)]
    pub(crate) collect_seconds: u64,
}

impl Plan {
    pub(crate) fn cache_bytes(&self) -> usize {
        self.cache_mib << 20
    }
}

/// Prints a figure. Returns an error if the reader of the output has ended.
pub(crate) fn report(metric: &str, value: f64) -> Result<()> {
    use std::io::Write as _;
    writeln!(std::io::stdout(), "{metric}\t{value:.4}").context("cannot print a figure")
}

#[expect(clippy::cast_precision_loss, reason = "figures are rounded anyway")]
pub(crate) fn float(number: u64) -> f64 {
    number as f64
}

pub(crate) fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

/// Runs all phases, beginning with an empty directory.
impl Task for Plan {
    fn run<E: Candidate>(&self) -> Result<()> {
        if self.dir.exists() {
            std::fs::remove_dir_all(&self.dir)?;
        }
        std::fs::create_dir_all(&self.dir)?;
        let mut bench = Bench::<E>::load(self)?;
        bench.overwrite()?;
        bench.reads("read", 0, self.shape.keys)?;
        bench.overwrite_neighbours()?;
        let middle = self.shape.keys / 2;
        bench.reads("hot", middle, HOT_KEYS)?;
        bench.collect()?;
        bench.reads("after", middle, HOT_KEYS)?;
        bench.report_memory("end")?;
        if E::PERSISTS {
            let (index, versions) = bench.close()?;
            crash::run::<E>(self, index, versions)?;
        }
        std::fs::remove_dir_all(&self.dir)?;
        Ok(())
    }
}

/// Writes a checkpoint. Returns how long it took, and the memtable that can be dropped.
pub(crate) fn checkpoint<E: Candidate>(state: &mut State<E>) -> Result<(Duration, mvcc::Retired)> {
    let job: Job<E> = state.freeze().context("nothing to write")?;
    let began = Instant::now();
    let done = job.run()?;
    let took = began.elapsed();
    let retired = state.finish(done);
    maintain(state)?;
    Ok((took, retired))
}

/// Does the background work of an engine without threads, and lets the state read its result.
fn maintain<E: Candidate>(state: &mut State<E>) -> Result<()> {
    state.engine().after_write()?;
    let job = state.reload().context("a job is running")?;
    drop(state.finish(job.run()?));
    Ok(())
}

struct Bench<'a, E: Candidate> {
    plan: &'a Plan,
    state: State<E>,
    /// The current version of each key.
    versions: Vec<u32>,
    index: u64,
}

/// Measures a phase from its beginning.
struct Meter {
    began: Instant,
    cpu: Duration,
    written: Written,
    /// The CPU time that generated the load.
    generator: Duration,
    worst: Duration,
    puts: u64,
}

impl Meter {
    fn start() -> Result<Self> {
        Ok(Self {
            began: Instant::now(),
            cpu: gauges::process_cpu(),
            written: gauges::written()?,
            generator: Duration::ZERO,
            worst: Duration::ZERO,
            puts: 0,
        })
    }

    /// Runs work whose CPU time does not count for the engine.
    fn generate<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let before = gauges::thread_cpu();
        let made = work();
        self.generator += gauges::thread_cpu() - before;
        made
    }

    fn report(self, phase: &str, shape: &Shape) -> Result<()> {
        let wall = self.began.elapsed();
        let cpu = (gauges::process_cpu() - self.cpu).saturating_sub(self.generator);
        let written = gauges::written()? - self.written;
        let puts = float(self.puts);
        let logical = puts * float(shape.put_bytes());
        report(&format!("{phase}.puts"), puts)?;
        report(&format!("{phase}.seconds"), wall.as_secs_f64())?;
        report(&format!("{phase}.cpu_us"), micros(cpu) / puts)?;
        report(&format!("{phase}.generator_us"), micros(self.generator) / puts)?;
        report(&format!("{phase}.written_calls"), float(written.calls) / logical)?;
        report(&format!("{phase}.written_pages"), float(written.pages) / logical)?;
        report(&format!("{phase}.worst_s"), self.worst.as_secs_f64())
    }
}

impl<'a, E: Candidate> Bench<'a, E> {
    fn load(plan: &'a Plan) -> Result<Self> {
        let shape = plan.shape;
        let engine = Arc::new(E::open(&plan.dir, plan.cache_bytes())?);
        let mut meter = Meter::start()?;
        let last = revision_of(shape.keys);
        let mut load = Load::begin(engine, Limits::default(), last, last)?;
        load.commit(last, vec![(shape.key(shape.keys - 1), false)])?;
        let mut first = 0;
        while first < shape.keys {
            let end = shape.keys.min(first + LOAD_CHUNK);
            let records = meter.generate(|| {
                let record = |id| shape.record(id, 1, id + 1);
                let placed = |record: mvcc::Record| {
                    (version_place(&record.key(), record.mod_revision), record.encoded)
                };
                (first..end).map(record).map(placed).collect::<Vec<_>>()
            });
            for (place, encoded) in records {
                load.version(place, Some(encoded))?;
            }
            first = end;
        }
        meter.puts = shape.keys;
        let state = load.finish(mvcc::AppliedMark { index: shape.keys, term: 1 })?;
        let keys = usize::try_from(shape.keys)?;
        let bench = Self { plan, state, versions: vec![1; keys], index: shape.keys };
        bench.settle()?;
        meter.report("load", &shape)?;
        bench.report_size("load")?;
        Ok(bench)
    }

    /// Waits until the engine has finished its background work.
    fn settle(&self) -> Result<()> {
        let began = Instant::now();
        let mut idle = 0;
        while E::PERSISTS && idle < IDLE_LOOKS {
            ensure!(began.elapsed() < IDLE_MAX, "the engine is still busy");
            idle = if self.state.engine().is_busy() { 0 } else { idle + 1 };
            std::thread::sleep(IDLE_PAUSE);
        }
        Ok(())
    }

    fn put(&mut self, id: u64) {
        self.index += 1;
        let version = &mut self.versions[usize::try_from(id).expect("keys are counted in memory")];
        *version += 1;
        self.state.apply(entry(self.index, self.plan.shape.record(id, *version, self.index)));
    }

    /// Overwrites these keys and writes a checkpoint.
    fn checkpoint(&mut self, meter: &mut Meter, ids: impl Iterator<Item = u64>) -> Result<()> {
        let before = self.index;
        meter.generate(|| ids.for_each(|id| self.put(id)));
        meter.puts += self.index - before;
        let (took, retired) = checkpoint(&mut self.state)?;
        meter.worst = meter.worst.max(took);
        meter.generate(|| drop(retired));
        Ok(())
    }

    fn overwrite(&mut self) -> Result<()> {
        let plan = self.plan;
        let mut meter = Meter::start()?;
        for _ in 0..plan.checkpoints {
            let first = self.index + 1;
            let ids = (first..first + plan.batch).map(|index| plan.shape.id_of(index));
            self.checkpoint(&mut meter, ids)?;
        }
        self.settle()?;
        meter.report("over", &plan.shape)?;
        self.report_size("over")?;
        self.report_memory("over")
    }

    fn overwrite_neighbours(&mut self) -> Result<()> {
        let middle = self.plan.shape.keys / 2;
        let mut meter = Meter::start()?;
        for _ in 0..HOT_ROUNDS {
            self.checkpoint(&mut meter, middle..middle + HOT_KEYS)?;
        }
        // Do not wait for background work, because real clients read while others write.
        meter.report("hot", &self.plan.shape)
    }

    /// Gets and lists random keys among the `keys` keys from `first` on. Only the second pass counts.
    fn reads(&self, phase: &str, first: u64, keys: u64) -> Result<()> {
        let reader = self.state.reader();
        let mut random = Random::new(self.plan.shape.seed ^ keys);
        let (mut get, mut list) = (Duration::ZERO, Duration::ZERO);
        for _ in 0..2 {
            let before = gauges::thread_cpu();
            for _ in 0..GETS {
                let key = self.plan.shape.key(first + random.below(keys));
                let view = reader.view();
                ensure!(view.get(&key, view.revision())?.is_some(), "a key is gone");
            }
            get = gauges::thread_cpu() - before;
            let before = gauges::thread_cpu();
            for _ in 0..LISTS {
                read_list(&reader, &self.plan.shape, first + random.below(keys - LIST_KEYS))?;
            }
            list = gauges::thread_cpu() - before;
        }
        report(&format!("{phase}.get_us"), micros(get) / float(GETS))?;
        report(&format!("{phase}.list_us"), micros(list) / float(LISTS))
    }

    fn collect(&mut self) -> Result<()> {
        let shape = self.plan.shape;
        // The compaction is part of a log entry. It takes effect when a checkpoint has written that entry.
        self.put(0);
        self.index += 1;
        let compact = Some(self.state.revision());
        self.versions[0] += 1;
        let record = shape.record(0, self.versions[0], self.index);
        self.state.apply(mvcc::Batch { compact, ..entry(self.index, record) });
        drop(checkpoint(&mut self.state)?);
        let all =
            float(u64::try_from((self.state.compacted().0 - self.state.collected().0).max(0))?);

        let over = AtomicBool::new(false);
        let reader = self.state.reader();
        let first = self.state.collected();
        let meter = Meter::start()?;
        let lists = std::thread::scope(|scope| {
            let lists = scope.spawn(|| lists_until(&over, &reader, &shape));
            let limit = Instant::now() + Duration::from_secs(self.plan.collect_seconds);
            let collected = self.collect_until(limit);
            over.store(true, Ordering::Release);
            let lists = lists.join().expect("the reader does not panic");
            collected.and(lists)
        })?;
        let cpu = (gauges::process_cpu() - meter.cpu).saturating_sub(lists.cpu);
        let changes = float(u64::try_from(self.state.collected().0 - first.0)?);
        report("collect.changes", changes)?;
        report("collect.of_all", changes / all)?;
        report("collect.seconds", meter.began.elapsed().as_secs_f64())?;
        report("collect.cpu_us", micros(cpu) / changes)?;
        report("collect.list_us", micros(lists.cpu) / float(lists.count))?;
        report("collect.list_p99_ms", lists.p99.as_secs_f64() * 1e3)?;
        self.report_size("collect")
    }

    fn collect_until(&mut self, limit: Instant) -> Result<()> {
        while Instant::now() < limit
            && let Some(job) = self.state.collect()
        {
            drop(self.state.finish(job.run()?));
            maintain(&mut self.state)?;
        }
        Ok(())
    }

    fn report_size(&self, phase: &str) -> Result<()> {
        if !E::PERSISTS {
            return Ok(());
        }
        let bytes = float(gauges::disk_bytes(&self.plan.dir)?);
        report(&format!("{phase}.file_mib"), bytes / f64::from(1 << 20))?;
        report(&format!("{phase}.file_ratio"), bytes / float(self.plan.shape.live_bytes()))
    }

    /// Reports the memory of the process, without the memory of this program's own data.
    fn report_memory(&self, phase: &str) -> Result<()> {
        let memory = gauges::memory()?;
        let ours = (self.versions.len() * size_of::<u32>()) as u64;
        let own = float(memory.anonymous.saturating_sub(ours));
        report(&format!("{phase}.anon_mib"), own / f64::from(1 << 20))?;
        report(&format!("{phase}.mapped_mib"), float(memory.file) / f64::from(1 << 20))
    }

    /// Closes the engine and opens it again. Returns the last index and the versions of all keys.
    fn close(self) -> Result<(u64, Vec<u32>)> {
        let Self { plan, mut state, versions, index } = self;
        if state.durable() != state.applied() {
            drop(checkpoint(&mut state)?);
        }
        let began = Instant::now();
        drop(state);
        report("clean.close_s", began.elapsed().as_secs_f64())?;
        let (state, took) = crash::reopen::<E>(plan)?;
        report("clean.open_s", took.as_secs_f64())?;
        ensure!(state.applied().index == index, "a clean close lost entries");
        Ok((index, versions))
    }
}

/// Reads a list and checks its length.
pub(crate) fn read_list(reader: &Reader, shape: &Shape, first: u64) -> Result<()> {
    let view = reader.view();
    let span = shape.span(first, LIST_KEYS);
    let (mut keys, mut bytes) = (0, 0);
    for record in view.scan(&span, view.revision())? {
        keys += 1;
        bytes += record?.encoded.len();
    }
    ensure!(keys == LIST_KEYS && bytes > 0, "a list of {keys} keys");
    Ok(())
}

/// Measurements of lists.
struct Lists {
    count: u64,
    cpu: Duration,
    p99: Duration,
}

fn lists_until(over: &AtomicBool, reader: &Reader, shape: &Shape) -> Result<Lists> {
    let mut random = Random::new(shape.seed ^ 2);
    let before = gauges::thread_cpu();
    let mut walls = Vec::new();
    let mut list = || {
        let began = Instant::now();
        let listed = read_list(reader, shape, random.below(shape.keys - LIST_KEYS));
        walls.push(began.elapsed());
        match listed {
            Ok(()) if over.load(Ordering::Acquire) => ControlFlow::Break(Ok(())),
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => ControlFlow::Break(Err(error)),
        }
    };
    loop {
        if let ControlFlow::Break(listed) = list() {
            listed?;
            break;
        }
    }
    let cpu = gauges::thread_cpu() - before;
    walls.sort_unstable();
    let p99 = walls[(walls.len() - 1) * 99 / 100];
    Ok(Lists { count: walls.len() as u64, cpu, p99 })
}
