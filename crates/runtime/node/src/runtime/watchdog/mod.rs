//! Finds the shared threads that are stuck, and the jobs and mirrors that harm this node.
//!
//! Each watched thread counts its *steps*, and shows for which [`Owner`] it works. Another thread samples both, so a step needs no system call.
//! A step of a core thread is a turn. One of a frontend ends whenever its timer gets the thread, so it is what any other call would wait for.
//!
//! | observation | result |
//! |---|---|
//! | a step of a frontend lasts five seconds | a problem in the status. The shards watch each other instead |
//! | an owner computes for ten seconds in one such step | an [`Incident`] |
//! | a thread panics or gets no memory while it works for an owner | an incident |
//! | the process grows by a quarter of its memory in one step of an owner, and uses two thirds | an incident if it is killed before that step ends |
//!
//! The crash file keeps each incident until the catalog has it. The catalog decides when an owner is paused.
//!
//! Caveat: only Linux tells the processor time of another thread, and the memory of the process.

mod step;

use std::cell::OnceCell;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use catalog::{Incident, Owner};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use self::step::{Sample, ThreadStep};
use super::CrashFile;
use crate::{Handle, Problem, ProblemKind};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// A frontend that is not stuck begins a step between any two samples.
const STEP_INTERVAL: Duration = Duration::from_millis(200);

/// The unit of the times in `/proc`.
const TICK: Duration = Duration::from_millis(10);

thread_local! {
    static OF_THREAD: OnceCell<Arc<Probe>> = const { OnceCell::new() };
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ThreadRole {
    Core,
    Frontend,
    /// One job has the thread, so it may take any time.
    Job,
}

/// What one thread shows to the watchdog.
pub(super) struct Probe {
    name: String,
    role: ThreadRole,
    steps: AtomicU64,
    owner: Mutex<Option<Owner>>,
    stat: Option<File>,
}

impl Probe {
    /// Only its own thread calls this.
    pub(super) fn begin_step(&self) {
        self.steps.store(self.steps.load(Relaxed) + 1, Relaxed);
    }

    fn cpu_time(&self) -> Option<Duration> {
        let mut buffer = [0; 512];
        let len = self.stat.as_ref()?.read_at(&mut buffer, 0).ok()?;
        let after_name = str::from_utf8(&buffer[..len]).ok()?.rsplit_once(')')?.1;
        // `utime` and `stime` of proc_pid_stat(5).
        let times = after_name.split_ascii_whitespace().skip(11).take(2);
        times.map(|ticks| Some(TICK * ticks.parse().ok()?)).sum()
    }
}

/// The owner for which the calling thread works. This allocates no memory.
pub(super) fn owner_of_thread() -> Option<Owner> {
    OF_THREAD.try_with(|probe| *lock(&probe.get()?.owner)).ok()?
}

/// While this value exists, its thread works for an owner.
struct Working<'a>(Arc<Probe>, &'a CrashFile);

impl Drop for Working<'_> {
    fn drop(&mut self) {
        let owner = lock(&self.0.owner).take();
        if let Some(owner) = owner
            && std::thread::panicking()
        {
            self.1.add_incident(owner, false);
        }
    }
}

/// Finds stuck threads, and reports the jobs and mirrors that crash or stall this node.
pub struct Watchdog {
    crash_file: Arc<CrashFile>,
    memory_bytes: i64,
    threads: Mutex<Vec<(Weak<Probe>, ThreadStep)>>,
    longest_steps: Family<[(&'static str, String); 1], Gauge<f64, AtomicU64>>,
}

impl Watchdog {
    pub(super) fn new(crash_file: Arc<CrashFile>, memory_bytes: usize) -> Self {
        Self {
            crash_file,
            memory_bytes: i64::try_from(memory_bytes).unwrap_or(i64::MAX),
            threads: Mutex::default(),
            longest_steps: Family::default(),
        }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "The most processor time that one step has taken on a shared thread, less up to a second";
        registry.register("quorate_longest_step_seconds", help, self.longest_steps.clone());
    }

    /// Watches the calling thread. It keeps its first role.
    pub(super) fn watch(&self, role: ThreadRole) -> Arc<Probe> {
        let new = || {
            self.crash_file.watch_this_thread();
            let probe = Arc::new(Probe {
                name: std::thread::current().name().unwrap_or_default().to_owned(),
                role,
                steps: AtomicU64::new(0),
                owner: Mutex::default(),
                stat: if role == ThreadRole::Job {
                    None
                } else {
                    File::open("/proc/thread-self/stat").ok()
                },
            });
            let mut threads = lock(&self.threads);
            threads.retain(|(probe, _)| probe.strong_count() > 0);
            threads.push((Arc::downgrade(&probe), ThreadStep::default()));
            probe
        };
        OF_THREAD.with(|probe| Arc::clone(probe.get_or_init(new)))
    }

    /// Watches the calling thread, which serves the clients or the jobs of several keyspaces. It must run the result as a task.
    pub fn watch_frontend(&self) -> impl Future<Output = ()> + use<> {
        let probe = self.watch(ThreadRole::Frontend);
        async move {
            loop {
                probe.begin_step();
                tokio::time::sleep(STEP_INTERVAL).await;
            }
        }
    }

    /// Runs a function whose crash or stall counts against an owner. Calls do not nest.
    pub fn work_for<T>(&self, owner: Owner, work: impl FnOnce() -> T) -> T {
        let probe = self.watch(ThreadRole::Job);
        if probe.role == ThreadRole::Job {
            probe.begin_step();
        }
        *lock(&probe.owner) = Some(owner);
        let _working = Working(probe, &self.crash_file);
        work()
    }

    /// Like `work_for`, for a future.
    pub async fn run_for<T>(&self, owner: Owner, work: impl Future<Output = T>) -> T {
        // Wait until the catalog has the owner's last incident. Otherwise the owner could crash each process before it reports the previous
        // crash.
        while self.crash_file.incidents().iter().any(|one| one.owner == Some(owner)) {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
        let mut work = std::pin::pin!(work);
        std::future::poll_fn(|context| self.work_for(owner, || work.as_mut().poll(context))).await
    }

    /// Runs for ever, on a thread that does no work for keyspaces. `memory_bytes` measures the process.
    pub async fn run(&self, catalog: &Handle, memory_bytes: fn() -> u64) {
        let observe = async {
            let mut bytes = memory_bytes().cast_signed();
            let mut shown = Vec::new();
            loop {
                tokio::time::sleep(SAMPLE_INTERVAL).await;
                let before = std::mem::replace(&mut bytes, memory_bytes().cast_signed());
                let stuck = self.sample(bytes, bytes - before);
                if stuck != shown {
                    let problem = |thread: &String| stuck_problem(&catalog.label(), thread);
                    catalog.set_problems(
                        ProblemKind::StuckThread,
                        stuck.iter().map(problem).collect(),
                    );
                    shown = stuck;
                }
            }
        };
        let report = async {
            loop {
                for incident in self.crash_file.incidents() {
                    let report = Incident { node: catalog.member_id(), ..incident };
                    if catalog.execute(report.into()).await.is_ok() {
                        self.crash_file.forget_incident(incident.id);
                    }
                }
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
        };
        tokio::join!(observe, report);
    }

    /// Returns the names of the stuck threads.
    fn sample(&self, bytes: i64, growth_bytes: i64) -> Vec<String> {
        let mut stuck = Vec::new();
        let mut suspect = None;
        let mut suspect_bytes = self.memory_bytes / 4;
        for (probe, step) in lock(&self.threads).iter_mut() {
            let Some(probe) = probe.upgrade() else { continue };
            let sample = Sample {
                steps: probe.steps.load(Relaxed),
                owner: *lock(&probe.owner),
                growth_bytes,
            };
            if let Some(owner) = step.observe(sample, || probe.cpu_time()) {
                self.crash_file.add_incident(owner, true);
            }
            if step.owner.is_some() && step.owner_growth_bytes >= suspect_bytes {
                suspect = step.owner;
                suspect_bytes = step.owner_growth_bytes;
            }
            if probe.role != ThreadRole::Job {
                let longest = self.longest_steps.get_or_create(&[("thread", probe.name.clone())]);
                longest.set(longest.get().max(step.cpu.as_secs_f64()));
            }
            if probe.role == ThreadRole::Frontend && step.is_stuck() {
                stuck.push(probe.name.clone());
            }
        }
        // With less memory in use, a kill has another reason.
        let is_short = bytes >= self.memory_bytes / 3 * 2;
        self.crash_file.set_suspect(if is_short { suspect } else { None });
        stuck
    }
}

fn stuck_problem(node: &str, thread: &str) -> Problem {
    let text = format!("the thread {thread} of node {node} is stuck, so its clients or jobs wait");
    let remedy = "check the processors and the disk of the node, and restart it if this lasts. See \"A thread is stuck\" in docs/guides/runbooks.md";
    Problem::new(ProblemKind::StuckThread, &format!("{node}/{thread}"), text, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: Owner = Owner::Job(7);

    /// Runs `life` as a process. Returns the owners that the next one would report.
    fn reported_after(life: impl FnOnce(&Watchdog) + Send) -> Vec<Owner> {
        let disk = vfs::SimDisk::new(1);
        let open = || Arc::new(CrashFile::on(disk.clone()));
        let watchdog = Watchdog::new(open(), 1000);
        drop(watchdog.crash_file.watch(|| life(&watchdog)));
        // This process dies before it can report.
        open();
        open().incidents().iter().filter_map(|one| one.owner).collect()
    }

    #[test]
    fn a_panic_or_a_failed_allocation_is_one_incident() {
        assert_eq!(reported_after(|dog| dog.work_for(OWNER, || panic!("as ordered"))), [OWNER]);
        assert_eq!(reported_after(|dog| dog.work_for(OWNER, crate::record_crash)), [OWNER]);
        let afterwards = |dog: &Watchdog| {
            dog.work_for(OWNER, || {});
            crate::record_crash();
        };
        assert_eq!(reported_after(afterwards), []);
    }

    #[test]
    fn a_kill_counts_only_during_a_step_that_has_taken_much_memory() {
        let grow = |dog: &Watchdog, bytes| drop(dog.work_for(OWNER, || dog.sample(900, bytes)));
        assert_eq!(reported_after(|dog| drop(dog.work_for(OWNER, || dog.sample(500, 250)))), []);
        assert_eq!(reported_after(|dog| grow(dog, 250)), [OWNER]);
        let survived = |dog: &Watchdog| {
            grow(dog, 250);
            grow(dog, 249);
        };
        assert_eq!(reported_after(survived), []);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_processor_time_of_a_long_step_is_measured() {
        let disk = vfs::SimDisk::new(1);
        let watchdog = Watchdog::new(CrashFile::on(disk.clone()).into(), 1000);
        let label = [("thread", watchdog.watch(ThreadRole::Core).name.clone())];
        let is_measured = |_| {
            watchdog.sample(0, 0);
            watchdog.longest_steps.get_or_create(&label).get() > 0.02
        };
        assert!((0..1_000_000).any(is_measured));
    }
}
