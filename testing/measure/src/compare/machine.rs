//! Describes the machine and the programs of a measurement, and how much CPU time other programs used meanwhile.

use std::io::{Seek as _, Write as _};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};

use super::Options;
use super::results::Results;
use super::systems::{Programs, System};
use xtask::run::{cpu_time_of_children, program, target_dir};

/// Clock ticks per second in `/proc/stat`. Linux fixes this value for user space.
const TICKS_HZ: f64 = 100.0;
/// Number of writes that determine how long the disk needs for a sync.
const SYNCS: usize = 101;

/// Returns results that contain only the versions, the date and the machine.
pub(super) fn describe(programs: &Programs, options: &Options) -> Result<Results> {
    let mut results = Results::default();
    results.about(System::Etcd.name(), &version(&programs.theirs)?);
    let mut commit = options.commit.clone();
    if commit.is_none() && programs.ours == target_dir().join("release/quorate") {
        commit =
            Some(program("git", &["describe", "--always", "--dirty", "--exclude=*"]).output()?);
    }
    let mut version = version(&programs.ours)?;
    if let Some(commit) = commit
        && !version.contains('+')
    {
        version = format!("{version}+{}", commit.trim());
    }
    results.about(System::Quorate.name(), &version);
    results.about("date", program("date", &["-u", "+%F"]).output()?.trim());
    results.about("machine", &machine()?);
    let directory = options.dir.to_string_lossy();
    let listing = program("df", &["--output=fstype", &directory]).output()?;
    let file_system = listing.lines().last().unwrap_or_default();
    let sync_ms = sync_ms(&options.dir)?;
    let disk = format!("{file_system}; writing and syncing 4 KiB takes {sync_ms:.2} ms (median)");
    results.about("disk", &disk);
    Ok(results)
}

/// The last word in the first line of `--version`.
fn version(server: &Path) -> Result<String> {
    let output = program(&server.to_string_lossy(), &["--version"]).output()?;
    let word = output.lines().next().and_then(|line| line.split_whitespace().last());
    word.map(ToOwned::to_owned).with_context(|| format!("{} has no version", server.display()))
}

fn machine() -> Result<String> {
    let cpu = std::fs::read_to_string("/proc/cpuinfo")?;
    let memory = std::fs::read_to_string("/proc/meminfo")?;
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    };
    let cores = std::thread::available_parallelism()?;
    let model = field(&cpu, "model name").unwrap_or_else(|| std::env::consts::ARCH.to_owned());
    let is_virtual = field(&cpu, "flags").is_some_and(|flags| flags.contains("hypervisor"));
    let kib = field(&memory, "MemTotal").context("/proc/meminfo has no MemTotal")?;
    let kib: u64 = kib.split(' ').next().unwrap_or_default().parse()?;
    Ok(format!(
        "{cores} cores ({model}{}), {} GiB of memory, Linux {}",
        if is_virtual { ", virtual" } else { "" },
        kib.div_ceil(1 << 20),
        kernel.trim()
    ))
}

/// Returns the median time to write 4 KiB to a file and to sync them.
fn sync_ms(dir: &Path) -> Result<f64> {
    let path = dir.join(format!("quorate-compare-sync-{}", std::process::id()));
    let mut file = std::fs::File::create(&path)?;
    let mut times = Vec::new();
    for _ in 0..SYNCS {
        let began = Instant::now();
        file.rewind()?;
        file.write_all(&[1; 4096])?;
        file.sync_data()?;
        times.push(began.elapsed());
    }
    std::fs::remove_file(&path)?;
    times.sort();
    Ok(times[SYNCS / 2].as_secs_f64() * 1000.0)
}

/// The CPU time of all programs and of this task's finished children, at one moment.
pub(super) struct Usage {
    at: Instant,
    all_seconds: f64,
    children_seconds: f64,
}

impl Usage {
    pub(super) fn now() -> Result<Self> {
        let children = cpu_time_of_children().context("/proc/self/stat")?;
        Ok(Self {
            at: Instant::now(),
            all_seconds: busy_seconds(&std::fs::read_to_string("/proc/stat")?)?,
            children_seconds: children.as_secs_f64(),
        })
    }

    /// Returns how many cores were busy since then, on average, with anything except this task's children. All of them
    /// must have finished.
    pub(super) fn cores_of_others(&self) -> Result<f64> {
        let now = Self::now()?;
        let all = now.all_seconds - self.all_seconds;
        let children = now.children_seconds - self.children_seconds;
        Ok(((all - children) / (now.at - self.at).as_secs_f64()).max(0.0))
    }
}

/// Returns the CPU time of all processes in `/proc/stat`, and the time that the host took from this virtual machine. It
/// excludes interrupts, because most of them belong to the measured programs.
fn busy_seconds(stat: &str) -> Result<f64> {
    // cpu user nice system idle iowait irq softirq steal
    let line = stat.lines().next().context("/proc/stat is empty")?;
    let fields: Vec<f64> = line.split_whitespace().skip(1).map_while(|f| f.parse().ok()).collect();
    let ticks = [0, 1, 2, 7].map(|at: usize| fields.get(at).copied().unwrap_or(0.0));
    Ok(ticks.iter().sum::<f64>() / TICKS_HZ)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_and_interrupts_do_not_count_as_busy() {
        let stat = "cpu  100 20 30 9999 9999 9999 9999 50 7 7\ncpu0 1 1 1 1";
        assert!((busy_seconds(stat).unwrap() - 2.0).abs() < 1e-9);
        assert!(busy_seconds("").is_err());
    }
}
