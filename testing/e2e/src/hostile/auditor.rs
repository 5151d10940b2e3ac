//! Compares what the nodes really use with what they count.
//!
//! A node only dies of an amplification if the plan happens to be large enough. But the difference shows much earlier.

use std::collections::VecDeque;
use std::fmt::{self, Display, Formatter};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use super::MEMORY_BYTES;
use crate::server::http_get;

const MIB: f64 = (1 << 20) as f64;

/// The metrics with the memory that calls, mirrors, writes, long reads and corruption checks are charged for.
const CHARGES: [&str; 5] = [
    "quorate_client_memory_bytes ",
    "quorate_discovery_state_bytes ",
    "quorate_memtable_bytes ",
    "quorate_pinned_memtable_bytes ",
    "quorate_check_pinned_memtable_bytes ",
];

/// What has a fixed limit instead of a charge: the caches, an import or a memtable flush, and the free pages of the allocator.
const UNCHARGED_MIB_MAX: f64 = 400.0;

/// The processor time for one step on a shared thread. Steps should take milliseconds, so this also suffices on a slow machine.
const STEP_SECONDS_MAX: f64 = 5.0;

const INTERVAL: Duration = Duration::from_millis(250);

/// Memory returns to the system, and some metrics follow, only after a delay. So the least memory of so many samples counts, and the
/// highest charge.
const SAMPLES: usize = 6;

/// A failure shows so many samples. The earlier ones tell which charge has ended.
const SAMPLES_SHOWN: usize = 20;

/// The worst that a node has shown.
#[derive(Default)]
struct Worst {
    real_mib: f64,
    /// The real memory, less twice the charges.
    uncharged_mib: f64,
    /// The samples that have led to it.
    uncharged_samples: VecDeque<Sample>,
    step_seconds: f64,
    /// These two explain why other clients have lost their connections.
    open_files: f64,
    displaced: f64,
}

/// The memory of a node at one moment.
#[derive(Clone, Copy)]
struct Sample {
    /// The time since the attack began.
    at: Duration,
    real_mib: f64,
    /// In the order of [`CHARGES`].
    charges_mib: [f64; CHARGES.len()],
}

impl Sample {
    fn charged_mib(&self) -> f64 {
        self.charges_mib.iter().sum()
    }
}

impl Display for Sample {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let Self { at, real_mib, charges_mib } = self;
        write!(out, "after {at:.1?}: {real_mib:.0} MiB, with the charges {charges_mib:.0?}")
    }
}

/// One thread for each node.
pub(super) struct Auditor {
    threads: Vec<JoinHandle<Worst>>,
    must_stop: Arc<AtomicBool>,
}

impl Auditor {
    /// Takes the process id of each node, and the port of its metrics.
    pub(super) fn start(nodes: impl Iterator<Item = (u32, u16)>) -> Self {
        let must_stop = Arc::<AtomicBool>::default();
        let spawn = |(pid, port)| {
            let must_stop = Arc::clone(&must_stop);
            std::thread::spawn(move || observe(pid, port, &must_stop))
        };
        Self { threads: nodes.map(spawn).collect(), must_stop }
    }

    /// Returns the worst figures, unless one is too high.
    pub(super) fn finish(self) -> Result<String> {
        self.must_stop.store(true, SeqCst);
        let all: Result<Vec<_>, _> = self.threads.into_iter().map(JoinHandle::join).collect();
        let all = all.map_err(|_| anyhow!("the auditor has panicked"))?;
        let most = |of: fn(&Worst) -> f64| all.iter().map(of).fold(0.0, f64::max);
        let real_mib = most(|one| one.real_mib);
        let uncharged_mib = most(|one| one.uncharged_mib);
        let step_seconds = most(|one| one.step_seconds);
        let open_files = most(|one| one.open_files);
        let displaced = most(|one| one.displaced);
        ensure!(real_mib > 0.0, "the auditor has no sample");
        for Worst { uncharged_mib, uncharged_samples, .. } in &all {
            let samples: Vec<_> = uncharged_samples.iter().map(Sample::to_string).collect();
            ensure!(
                *uncharged_mib <= UNCHARGED_MIB_MAX,
                "a node has held {uncharged_mib:.0} MiB more than twice its charges, {CHARGES:?}\n{}",
                samples.join("\n")
            );
        }
        ensure!(real_mib * MIB <= MEMORY_BYTES as f64, "a node has held {real_mib:.0} MiB");
        ensure!(
            step_seconds <= STEP_SECONDS_MAX,
            "a step on a shared thread has taken {step_seconds:.1} s"
        );
        Ok(format!(
            "{uncharged_mib:.0} MiB above twice the charges, steps of up to {step_seconds:.1} s, {open_files} open files, \
             {displaced} displaced connections"
        ))
    }
}

/// The first number of each line with this beginning.
fn values(text: &str, name: &str) -> impl Iterator<Item = f64> {
    let lines = text.lines().filter(move |line| line.starts_with(name));
    lines.filter_map(|line| line.split_whitespace().nth(1)?.parse().ok())
}

fn observe(pid: u32, port: u16, must_stop: &AtomicBool) -> Worst {
    let mut worst = Worst::default();
    let mut recent = VecDeque::new();
    let began = Instant::now();
    while !must_stop.load(SeqCst) {
        std::thread::sleep(INTERVAL);
        // The testbed reports a node that has stopped, or that does not answer.
        let Ok(page) = http_get(port, "/metrics", super::CALL_TIMEOUT) else { continue };
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let real_mib = values(&status, "RssAnon:").sum::<f64>() / 1024.0;
        let charges_mib = CHARGES.map(|name| values(&page, name).sum::<f64>() / MIB);
        worst.real_mib = worst.real_mib.max(real_mib);
        worst.step_seconds =
            values(&page, "quorate_longest_step_seconds{").fold(worst.step_seconds, f64::max);
        let files = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
        worst.open_files = worst.open_files.max(files.map(|_| 1.0).sum());
        worst.displaced = values(&page, "quorate_displaced_connections_total").sum();
        recent.push_back(Sample { at: began.elapsed(), real_mib, charges_mib });
        if recent.len() > SAMPLES_SHOWN {
            recent.pop_front();
        }
        let Some(first) = recent.len().checked_sub(SAMPLES) else { continue };
        let real_mib = recent.range(first..).map(|one| one.real_mib).fold(f64::MAX, f64::min);
        let charged_mib = recent.range(first..).map(Sample::charged_mib).fold(0.0, f64::max);
        let uncharged_mib = real_mib - 2.0 * charged_mib;
        if uncharged_mib > worst.uncharged_mib {
            worst.uncharged_mib = uncharged_mib;
            worst.uncharged_samples.clone_from(&recent);
        }
    }
    worst
}
