//! The problems that follow from the sizes of the ranges that this node leads: quotas, and ranges that cannot split.
//!
//! A hibernating range keeps its size, so these problems outlast its state in memory. But an operator may have changed its limits.

use std::collections::BTreeMap;

use catalog::{CLUSTER_RANGES_MAX, Catalog as _, KEYSPACE_RANGES_MAX, Placed, Refusal, SplitMode};
use keyspace::Error;
use multiraft::RangeId;
use mvcc::View;

use control::{PROBLEMS_OF_KIND_MAX, Problem, ProblemKind};

/// A keyspace is near its quota from this percentage.
const QUOTA_PERCENT: u64 = 80;

/// A range that cannot split is a problem from this multiple of the size at which it should.
const LARGE_RANGE_FACTOR: u64 = 2;

/// A range that is much too large.
#[derive(Clone, Copy)]
struct LargeRange {
    bytes: u64,
    /// Whether the last search has found no key that divides it.
    is_indivisible: bool,
}

/// The sizes that may be problems.
#[derive(Default)]
pub(crate) struct Sizes {
    /// The sizes of the keyspaces that were near their quota when they were last awake, by their first range.
    near_quota: BTreeMap<RangeId, u64>,
    large: BTreeMap<RangeId, LargeRange>,
}

/// Whether a keyspace of this size is near its quota. A quota of 0 means no limit.
pub(crate) fn is_near_quota(bytes: u64, quota_bytes: u64) -> bool {
    quota_bytes > 0 && bytes >= quota_bytes / 100 * QUOTA_PERCENT
}

impl Sizes {
    /// Records the size of the keyspace with this first range.
    pub(crate) fn observe_keyspace(&mut self, range: RangeId, bytes: u64, quota_bytes: u64) {
        if is_near_quota(bytes, quota_bytes) {
            self.near_quota.insert(range, bytes);
        } else {
            self.near_quota.remove(&range);
        }
    }

    /// Records the size of a range that should split at `bytes_max`.
    pub(crate) fn observe_range(
        &mut self,
        range: RangeId,
        bytes: u64,
        bytes_max: u64,
        is_indivisible: bool,
    ) {
        if bytes / LARGE_RANGE_FACTOR > bytes_max {
            self.large.insert(range, LargeRange { bytes, is_indivisible });
        } else {
            self.large.remove(&range);
        }
    }

    /// Forgets the ranges that have left this node.
    pub(super) fn retain(&mut self, has_replica: impl Fn(RangeId) -> bool) {
        self.near_quota.retain(|&range, _| has_replica(range));
        self.large.retain(|&range, _| has_replica(range));
    }

    pub(super) fn quota_problems(
        &self,
        catalog: &View,
        limits: &keyspace::Limits,
        leads: impl Fn(RangeId) -> bool,
    ) -> Result<Vec<Problem>, Error> {
        let mut found = Vec::new();
        let led = self.near_quota.iter().filter(|&(&range, _)| leads(range));
        for (&range, &bytes) in led.take(PROBLEMS_OF_KIND_MAX) {
            let Some(Placed { keyspace, range }) = catalog.placed(range)? else { continue };
            let quota_bytes = keyspace.quota_in(catalog, limits)?;
            // Beyond the quota, the problem is a critical one.
            if is_near_quota(bytes, quota_bytes) && range.refusal() != Refusal::OverQuota {
                let name = &keyspace.name;
                let text = format!("keyspace {name} uses more than {QUOTA_PERCENT} % of its quota");
                // The deletions of a keyspace that follows a source would go there.
                let free = if keyspace.follow_job == 0 {
                    format!(
                        "discard its history with `quorate keyspace compact {name}`, let its users delete keys, or "
                    )
                } else {
                    String::new()
                };
                let remedy = format!(
                    "{free}raise the quota with `quorate keyspace update {name} --quota SIZE`"
                );
                found.push(Problem::new(ProblemKind::Quota, name, text, remedy).of([name]));
            }
        }
        Ok(found)
    }

    /// One problem for each keyspace. There is none for a range that only waits for its split.
    pub(super) fn large_range_problems(
        &self,
        catalog: &View,
        leads: impl Fn(RangeId) -> bool,
    ) -> Result<Vec<Problem>, Error> {
        let mut found = BTreeMap::new();
        let led = self.large.iter().filter(|&(&range, _)| leads(range));
        for (&range, large) in led.take(PROBLEMS_OF_KIND_MAX) {
            let Some(Placed { keyspace, .. }) = catalog.placed(range)? else { continue };
            let name = &keyspace.name;
            let times = large.bytes / keyspace.effective_range_bytes();
            if keyspace.settings.split() == SplitMode::Never || times < LARGE_RANGE_FACTOR {
                continue;
            }
            let enlarge = format!(
                "raise the size with `quorate keyspace update {name} --range-bytes SIZE`, and remove boundaries with `quorate range merge`"
            );
            let (cause, remedy) = if keyspace.data_ranges().len() >= KEYSPACE_RANGES_MAX {
                (format!("the keyspace has {KEYSPACE_RANGES_MAX} data ranges"), enlarge)
            } else if catalog.counts()?.data_ranges >= CLUSTER_RANGES_MAX {
                (format!("the cluster has {CLUSTER_RANGES_MAX} data ranges"), enlarge)
            } else if large.is_indivisible {
                let compact = format!(
                    "discard old versions with `quorate keyspace compact {name}`, and from now on with \
                     `quorate keyspace update {name} --auto-compaction 1h`"
                );
                ("one key and its history fill it".to_owned(), compact)
            } else {
                continue;
            };
            let text = format!(
                "range {} of keyspace {name} has {times} times the size at which it should split. It cannot, because {cause}",
                range.0
            );
            let problem = Problem::new(ProblemKind::LargeRange, name, text, remedy).of([name]);
            found.entry(name.clone()).or_insert(problem);
        }
        Ok(found.into_values().collect())
    }
}
