//! Samples what the nodes use, and decides whether it levels off.
//!
//! The first third of a run fills caches, logs and backups. A resource *levels off* if its median in the last third exceeds that in the
//! middle third by at most a tenth and a small constant. Medians ignore the peaks of snapshots and the teeth of compactions.
//!
//! Caveat: a leak below that allowance passes. In two hours, a node with 100 MiB may leak 27 MiB per hour.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use super::progress::{MERGES, SPLITS};
use super::site::Site;
use crate::server::Server;

/// A shorter run has not reached its steady state after its first third.
const JUDGED_FROM: Duration = Duration::from_secs(60 * 60);
/// The directory of the log, in the data directory.
const LOG: &str = "log";

/// Something of which a healthy system needs a bounded amount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    MemoryKib,
    /// The memory of a node that restarts. It depends on the time since the last start, so its median varies more.
    RestartingMemoryKib,
    Descriptors,
    Threads,
    /// The space of the log, which grows and shrinks by whole segments.
    LogKib,
    /// All other space.
    DiskKib,
    Boundaries,
}

impl Resource {
    fn name(self) -> &'static str {
        match self {
            Self::MemoryKib | Self::RestartingMemoryKib => "memory_kib",
            Self::Descriptors => "descriptors",
            Self::Threads => "threads",
            Self::LogKib => "log_kib",
            Self::DiskKib => "disk_kib",
            Self::Boundaries => "boundaries",
        }
    }

    /// Returns the highest median of the last third that still levels off.
    fn limit(self, middle: u64) -> u64 {
        let constant = match self {
            Self::MemoryKib | Self::DiskKib => 8 << 10,
            Self::Descriptors | Self::Boundaries => 8,
            Self::Threads => 3,
            Self::LogKib | Self::RestartingMemoryKib => 32 << 10,
        };
        middle + middle / 10 + constant
    }
}

#[derive(Debug, Clone, Copy)]
struct Sample {
    time: Duration,
    value: u64,
}

/// The samples of a run. A day has some 200,000.
#[derive(Debug)]
pub struct Resources {
    file: File,
    series: BTreeMap<(String, Resource), Vec<Sample>>,
}

impl Resources {
    /// Creates the file that receives each sample as a line of TSV.
    pub fn create(path: &Path) -> Result<Self> {
        let mut file = File::create(path).with_context(|| path.display().to_string())?;
        writeln!(file, "seconds\towner\tresource\tvalue")?;
        Ok(Self { file, series: BTreeMap::new() })
    }

    fn add(&mut self, time: Duration, owner: &str, resource: Resource, value: u64) -> Result<()> {
        self.series.entry((owner.to_owned(), resource)).or_default().push(Sample { time, value });
        let line = format!("{}\t{owner}\t{}\t{value}\n", time.as_secs(), resource.name());
        Ok(self.file.write_all(line.as_bytes())?)
    }

    /// Samples the process and the data directory of a running node.
    pub fn sample_node(&mut self, time: Duration, server: &Server, restarts: bool) -> Result<()> {
        let name = &server.settings.name;
        let pid = server.pid().with_context(|| format!("{name} does not run"))?;
        let memory = if restarts { Resource::RestartingMemoryKib } else { Resource::MemoryKib };
        self.sample_process(time, name, pid, memory)?;
        let data = &server.settings.data_dir;
        let parts = fs::read_dir(data)?.flatten().filter(|entry| entry.file_name() != LOG);
        let rest: u64 = parts.map(|entry| used_bytes(&entry.path())).sum();
        self.add(time, name, Resource::LogKib, used_bytes(&data.join(LOG)) >> 10)?;
        self.add(time, name, Resource::DiskKib, rest >> 10)
    }

    /// Samples the backups, the ranges of `default`, and this process.
    pub fn sample_rest(&mut self, time: Duration, site: &Site) -> Result<()> {
        self.add(time, "backups", Resource::DiskKib, used_bytes(&site.backups()) >> 10)?;
        let boundaries = site.progress.get(SPLITS).saturating_sub(site.progress.get(MERGES));
        self.add(time, "default", Resource::Boundaries, boundaries)?;
        self.sample_process(time, "blackbox", std::process::id(), Resource::MemoryKib)
    }

    fn sample_process(
        &mut self,
        time: Duration,
        owner: &str,
        pid: u32,
        memory: Resource,
    ) -> Result<()> {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let field = |name: &str| -> Result<u64> {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let number = line.and_then(|line| line.split_whitespace().next());
            Ok(number.with_context(|| format!("{owner} has no {name}"))?.parse()?)
        };
        // Memory that was swapped out has leaked, too.
        self.add(time, owner, memory, field("VmRSS:")? + field("VmSwap:")?)?;
        self.add(time, owner, Resource::Threads, field("Threads:")?)?;
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.count();
        self.add(time, owner, Resource::Descriptors, descriptors as u64)
    }

    /// Returns a table with the medians, and an error for each resource that does not level off.
    #[must_use]
    pub fn judge(&self) -> (String, Vec<String>) {
        let mut table = format!(
            "{:<9} {:<12} {:>12} {:>12} {:>12} {:>10}\n",
            "median of", "", "first third", "middle third", "last third", "limit"
        );
        let mut leaks = Vec::new();
        for ((owner, resource), samples) in &self.series {
            let Some([first, middle, last]) = medians_of_thirds(samples) else { continue };
            let name = resource.name();
            let limit = resource.limit(middle);
            let verdict = match levels_off(*resource, samples) {
                None => "too short to judge",
                Some(true) => "levels off",
                Some(false) => {
                    leaks.push(format!(
                        "{name} of {owner} does not level off: {first}, {middle}, {last}"
                    ));
                    "GROWS"
                }
            };
            let _infallible = writeln!(
                table,
                "{owner:<9} {name:<12} {first:>12} {middle:>12} {last:>12} {limit:>10}  {verdict}"
            );
        }
        (table, leaks)
    }
}

/// Returns `None` if the run is too short.
fn levels_off(resource: Resource, samples: &[Sample]) -> Option<bool> {
    if samples.last()?.time < JUDGED_FROM {
        return None;
    }
    let [_, middle, last] = medians_of_thirds(samples)?;
    Some(last <= resource.limit(middle))
}

/// Divides the time into thirds. Returns `None` if one has no sample.
fn medians_of_thirds(samples: &[Sample]) -> Option<[u64; 3]> {
    let third = samples.last()?.time / 3;
    let (first, rest) = samples.split_at(samples.partition_point(|sample| sample.time <= third));
    let (middle, last) = rest.split_at(rest.partition_point(|sample| sample.time <= third * 2));
    Some([median(first)?, median(middle)?, median(last)?])
}

fn median(samples: &[Sample]) -> Option<u64> {
    let mut values: Vec<u64> = samples.iter().map(|sample| sample.value).collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

/// Returns the space that a file or a directory occupies. Its owner may delete files meanwhile.
fn used_bytes(path: &Path) -> u64 {
    let own = path.metadata().map_or(0, |data| data.blocks() * 512);
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    own + entries.map(|entry| used_bytes(&entry.path())).sum::<u64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 10;

    fn judged(resource: Resource, minutes: u64, value: impl Fn(u64) -> u64) -> Option<bool> {
        let sample =
            |minute| Sample { time: Duration::from_secs(60 * minute), value: value(minute) };
        levels_off(resource, &(1..=minutes).map(sample).collect::<Vec<_>>())
    }

    /// A cache fills in half an hour, compactions free memory every seven minutes, and a snapshot needs much of it for a moment.
    fn healthy_memory(minute: u64) -> u64 {
        let peak = if minute % 50 == 15 { 500 } else { 0 };
        (40 + 2 * minute.min(30) + 3 * (minute % 7) + peak) * MIB
    }

    #[test]
    fn caches_teeth_and_peaks_level_off() {
        assert_eq!(judged(Resource::MemoryKib, 120, healthy_memory), Some(true));
    }

    #[test]
    fn a_planted_leak_is_caught() {
        let steady = |minute| healthy_memory(minute) + minute * MIB * 6 / 10;
        assert_eq!(judged(Resource::MemoryKib, 120, steady), Some(false));
        let late = |minute: u64| healthy_memory(minute) + minute.saturating_sub(80) * 2 * MIB;
        assert_eq!(judged(Resource::MemoryKib, 120, late), Some(false));
        assert_eq!(judged(Resource::Descriptors, 120, |minute| 80 + minute / 2), Some(false));
        assert_eq!(judged(Resource::Threads, 120, |minute| 20 + minute / 5), Some(false));
        assert_eq!(judged(Resource::DiskKib, 120, |minute| (100 + minute) * MIB), Some(false));
    }

    #[test]
    fn a_log_may_get_one_further_segment() {
        let with = |segments: u64| move |minute| (2 + u64::from(minute > 80) * segments) * 32 * MIB;
        assert_eq!(judged(Resource::LogKib, 120, with(1)), Some(true));
        assert_eq!(judged(Resource::LogKib, 120, with(2)), Some(false));
    }

    #[test]
    fn a_short_run_is_not_judged() {
        assert_eq!(judged(Resource::MemoryKib, 59, |minute| minute * 100 * MIB), None);
    }

    #[test]
    fn the_samples_of_a_process_reveal_its_leak() {
        let directory = tempfile::tempdir().unwrap();
        let mut resources = Resources::create(&directory.path().join("tsv")).unwrap();
        let mut leaked = Vec::new();
        for hour in 1..=3 {
            leaked.push(vec![1_u8; 128 << 20]);
            resources
                .sample_process(JUDGED_FROM * hour, "test", std::process::id(), Resource::MemoryKib)
                .unwrap();
        }
        let (_, leaks) = resources.judge();
        assert!(leaks[0].starts_with("memory_kib of test does not level off"), "{leaks:?}");
    }
}
