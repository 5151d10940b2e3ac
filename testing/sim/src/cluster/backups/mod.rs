//! Backs up keyspaces to unreliable stores, and restores them.
//!
//! | part | work |
//! |---|---|
//! | `store` | the object stores and their faults |
//! | `operator` | changes the targets, and begins restores |
//! | `samples` | verifies chains, and restores random moments of them |
//! | `oracle` | compares these moments with the logs and the commits that the simulator has seen |
//! | `settling` | what must happen after the faults have ended |
//!
//! Caveat: The times of a backup are only as exact as the clocks. So each rule about time allows for the [`Clocks`] of its run.

mod operator;
mod oracle;
mod samples;
mod settling;
mod store;

use std::collections::{BTreeMap, BTreeSet};

use catalog::{BackupTarget, Catalog as _, KeyspaceBackup, KeyspacePhase};
use multiraft::{NodeId, RangeId};
use node_core::ShardId;
use random::SplitMix64;

use self::oracle::{Contents, Oracle};
use self::samples::Sample;
pub(crate) use self::store::StoreVisit;
use self::store::Stores;
use super::Cluster;
use super::catalog::Catalog;
use crate::check::{Finding, in_range, unreadable};
use crate::profile::BackupProfile;

/// The target of the cluster, and the one that single keyspaces get.
const CLUSTER_URL: &str = "s3://cluster";
const OWN_URL: &str = "s3://own";

/// What the clocks for commit times have shown on all nodes.
#[derive(Default)]
struct Clocks {
    latest_ms: u64,
    /// The most by which one was behind `latest_ms`.
    skew_ms: u64,
}

/// What all states of the catalog have said about a ready keyspace.
#[derive(Default)]
struct Listed {
    /// Its first target and settings in a cluster with backups.
    first: Option<(Option<BackupTarget>, KeyspaceBackup)>,
    has_changed: bool,
    /// The URLs of all targets that it has had.
    urls: BTreeSet<String>,
    is_deleted: bool,
}

/// The stores, and what the simulator has observed of backups. The first range identifies a keyspace.
pub(super) struct Backups {
    profile: BackupProfile,
    rng: SplitMix64,
    stores: Stores,
    clocks: Clocks,
    /// The terms and indexes of the catalogs in `listed`.
    catalogs: BTreeSet<(u64, u64)>,
    listed: BTreeMap<RangeId, Listed>,
    oracles: BTreeMap<RangeId, Oracle>,
    /// The restored moments that no oracle has judged yet.
    samples: Vec<Sample>,
    /// The data of each request for a restore, by the origin of its keyspace.
    restores: BTreeMap<u64, Contents>,
    /// The ranges that these jobs have loaded.
    pub(super) restored: BTreeSet<RangeId>,
}

impl Backups {
    pub(super) fn new(plan: &crate::Plan) -> Self {
        Self {
            profile: plan.profile.backups.unwrap_or_default(),
            rng: SplitMix64::new(plan.seed ^ 0xbac_0b5e),
            stores: Stores::default(),
            clocks: Clocks::default(),
            catalogs: BTreeSet::new(),
            listed: BTreeMap::new(),
            oracles: BTreeMap::new(),
            samples: Vec::new(),
            restores: BTreeMap::new(),
            restored: BTreeSet::new(),
        }
    }

    /// Never true for 0.
    fn one_in(&mut self, count: u64) -> bool {
        count > 0 && self.rng.below(count) == 0
    }

    fn choose<T>(&mut self, mut all: Vec<T>) -> Option<T> {
        let at = usize::try_from(self.rng.below(all.len().max(1) as u64)).ok()?;
        (at < all.len()).then(|| all.swap_remove(at))
    }

    fn is_deleted(&self, range: RangeId) -> bool {
        self.listed.get(&range).is_some_and(|listed| listed.is_deleted)
    }

    fn handle_catalog(&mut self, catalog: &Catalog) -> Result<(), Finding> {
        let applied = catalog.records().applied();
        if !self.catalogs.insert((applied.term, applied.index)) {
            return Ok(());
        }
        let targets = catalog::Backups::of(catalog.records()).map_err(unreadable)?;
        if targets.settings.version == 0 {
            return Ok(());
        }
        for (range, keyspace) in ready_keyspaces(catalog)? {
            let listed = self.listed.entry(range).or_default();
            let target = target_of(&targets, &keyspace);
            listed.urls.extend(target.map(|target| target.location.url.clone()));
            let current = (target.cloned(), keyspace.backup);
            listed.has_changed |= *listed.first.get_or_insert_with(|| current.clone()) != current;
        }
        for (&range, listed) in &mut self.listed {
            listed.is_deleted = listed.is_deleted || catalog.was_deleted(range);
        }
        Ok(())
    }
}

/// Each with its first range.
fn ready_keyspaces(catalog: &Catalog) -> Result<Vec<(RangeId, catalog::Keyspace)>, Finding> {
    let mut all = catalog.records().keyspaces_after("", usize::MAX).map_err(unreadable)?;
    all.retain(|keyspace| keyspace.phase() == KeyspacePhase::Ready);
    Ok(all.iter().filter_map(|one| Some((one.ranges().next()?, one.clone()))).collect())
}

/// Where a keyspace must be backed up. This does not trust [`catalog::Backups::coverage`].
fn target_of<'a>(
    backups: &'a catalog::Backups,
    keyspace: &catalog::Keyspace,
) -> Option<&'a BackupTarget> {
    if keyspace.backup.is_disabled {
        return None;
    }
    if let Some(own) = keyspace.backup.target {
        return backups.targets.get(&own);
    }
    let of_prefixes = keyspace.prefix_rules.iter().filter_map(|prefix| prefix.rules.as_ref());
    let is_free = of_prefixes.chain([&keyspace.rules]).all(|rules| rules.constraints.is_empty());
    let target = backups.targets.get(&backups.settings.target?)?;
    (is_free || target.policy.allows_constrained()).then_some(target)
}

impl Cluster {
    pub(super) fn has_backups(&self) -> bool {
        self.plan.profile.backups.is_some()
    }

    /// Observes the clock, the catalog and the ranges of a shard after its flush.
    pub(super) fn observe_backups(&mut self, id: NodeId, shard: ShardId) -> Result<(), Finding> {
        if !self.has_backups() {
            return Ok(());
        }
        let Some(process) = &self.hosts[&id].process else { return Ok(()) };
        let flushed = process.core.shard(shard);
        let time_ms = flushed.unix_time_ms(self.local(id));
        let clocks = &mut self.backups.clocks;
        if time_ms > 0 {
            clocks.latest_ms = clocks.latest_ms.max(time_ms);
            clocks.skew_ms = clocks.skew_ms.max(clocks.latest_ms - time_ms);
        }
        let catalog = Catalog::of_shard(flushed);
        self.backups.handle_catalog(&catalog)?;
        if self.is_after_disaster {
            return Ok(());
        }
        let mut started = Vec::new();
        for (range, replica) in process.core.placed_in(shard) {
            if let Some(oracle) = self.backups.oracles.get_mut(&range) {
                oracle.observe_log(replica.raft().last(), self.backups.clocks.latest_ms);
            } else if let Some(machine) = flushed.machine_of(range)
                && machine.applied().index > 0
            {
                started.push((range, machine.view()));
            }
        }
        for (range, view) in started {
            let keys = self.check_restored(&catalog, range, &view).map_err(in_range(id, range))?;
            self.backups.oracles.insert(range, Oracle::new(&view, keys)?);
        }
        Ok(())
    }
}
