//! Measures how much memory one idle replica needs, by comparing clusters with few and with many ranges.
//!
//! A member also uses memory that does not belong to its ranges, and this amount varies. For example, a starting member
//! reads a whole log segment of 64 MiB. The allocator returns this memory to the system only during later calls. So a
//! member that creates ranges after its start returns the memory, but an idle member keeps it. To exclude such effects:
//!
//! 1. Two new clusters are measured, one with a tenth of the ranges and one with all of them, at the same time after
//!    their creation, when they hibernate. The difference in memory, divided by the difference in replicas, is the memory
//!    of one replica.
//! 2. The members' allocator returns freed memory immediately, so that only memory in use counts.
//! 3. Only anonymous memory (`RssAnon`) counts, not the pages of mapped files.

use anyhow::{Result, ensure};

use super::{Cluster, Options, Table, pid, to_f64};
use crate::process::rss_anon_mib;

/// Most memory that an idle replica may use, as an average over all members.
const REPLICA_BYTES_MAX: f64 = 2048.0;
/// With fewer ranges the limit is not checked: rounding by the allocator and the storage engine's cache would distort
/// the result too much.
const CHECKED_COUNT_MIN: u64 = 50_000;
/// The small cluster has this many times fewer ranges than the large one.
const SMALL_CLUSTER_DIVISOR: u64 = 10;
/// Makes the members' allocator (mimalloc) return freed memory to the system immediately.
const PURGE_IMMEDIATELY: [&str; 1] = ["MIMALLOC_PURGE_DELAY=0"];

/// Memory of an idle replica in bytes, for each member.
pub(super) struct ReplicaMemory(Vec<f64>);

impl ReplicaMemory {
    /// # Errors
    /// If a replica uses more than [`REPLICA_BYTES_MAX`].
    pub(super) fn check_limit(&self, options: &Options) -> Result<()> {
        // Leaders need more memory than followers, and members may lead different numbers of ranges. The average does
        // not depend on this distribution, because every range has exactly one leader.
        let mean = self.0.iter().sum::<f64>() / to_f64(self.0.len() as u64);
        if options.count < CHECKED_COUNT_MIN {
            eprintln!(
                "the memory limit of a replica is only checked with {CHECKED_COUNT_MIN} ranges or more"
            );
            return Ok(());
        }
        ensure!(
            mean <= REPLICA_BYTES_MAX,
            "an idle replica uses {mean:.0} bytes; the limit is {REPLICA_BYTES_MAX:.0} bytes"
        );
        Ok(())
    }
}

/// Measures both clusters. If the options include load, measures the large cluster again after it.
pub(super) fn measure(options: &Options, table: &mut Table) -> Result<ReplicaMemory> {
    let fewer = options.count / SMALL_CLUSTER_DIVISOR;
    let few =
        idle_memory(&mut Cluster::start(options, fewer, &PURGE_IMMEDIATELY)?, fewer, options)?;
    let mut cluster = Cluster::start(options, options.count, &PURGE_IMMEDIATELY)?;
    let many = idle_memory(&mut cluster, options.count, options)?;
    let led: Vec<f64> = cluster.ranges_led()?.values().map(|&led| to_f64(led)).collect();
    table.row(&format!("idle, {} ranges: ranges led, by member", options.count), &led, 0);
    for (ranges, memory) in [(fewer, &few), (options.count, &many)] {
        table.row(&format!("idle, {ranges} ranges: memory in use, by member, MiB"), memory, 1);
    }
    let each = per_replica(&many, &few, options.count - fewer);
    table.row("memory of an idle replica, by member, bytes", &each, 0);
    if let Some(&active) = options.loads.iter().max() {
        cluster.bench(active, options, options.load_seconds)?;
        std::thread::sleep(options.rest);
        let more = per_replica(&memory(&cluster)?, &many, active);
        let what =
            format!("additional memory of each of {active} replicas after load, by member, bytes");
        table.row(&what, &more, 0);
    }
    Ok(ReplicaMemory(each))
}

/// Waits for `--rest-seconds` after the creation of the keyspaces, and returns the memory of each member in MiB.
fn idle_memory(cluster: &mut Cluster, ranges: u64, options: &Options) -> Result<Vec<f64>> {
    cluster.wait_for_leaders(ranges + 1)?;
    std::thread::sleep(options.rest);
    memory(cluster)
}

/// Returns the anonymous memory of each member in MiB.
fn memory(cluster: &Cluster) -> Result<Vec<f64>> {
    cluster.members().map(|member| rss_anon_mib(pid(member)?)).collect()
}

/// Returns the additional memory of each member in bytes, divided by the number of additional replicas.
fn per_replica(many: &[f64], few: &[f64], replicas: u64) -> Vec<f64> {
    let bytes = |(many, few): (&f64, &f64)| (many - few) * f64::from(1 << 20) / to_f64(replicas);
    many.iter().zip(few).map(bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn divides_additional_memory_by_additional_replicas() {
        let each = per_replica(&[7.0, 9.0], &[5.0, 5.0], 1024);
        assert_eq!(each, [2048.0, 4096.0]);
    }
}
