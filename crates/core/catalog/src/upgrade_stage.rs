//! How far an upgrade has come, in words. `quorate upgrade status` and the list of problems both show this.

use std::collections::{BTreeMap, BTreeSet};

use cluster_version::ClusterVersion;
use keyspace::Error;

use crate::{Catalog, NodeRecord, VersionRecord};

/// The number of nodes that a text names in one list.
const NAMES_MAX: usize = 5;

/// The stages of an upgrade, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpgradeStage {
    /// All nodes run one release, and its newest version is active.
    Current,
    /// The nodes run different releases, and have no later version in common.
    Mixed,
    /// All nodes support a later version than the active one.
    Unfinalized,
    /// A finalization waits until all nodes have confirmed it. It can be cancelled.
    Confirming,
    /// A finalization waits until all nodes have stored its version.
    Storing,
}

impl UpgradeStage {
    /// Its name in the API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Current => "current",
            Self::Mixed => "mixed",
            Self::Unfinalized => "unfinalized",
            Self::Confirming => "confirming",
            Self::Storing => "storing",
        }
    }
}

/// The state of an upgrade.
#[derive(Clone, Debug)]
pub struct Upgrade {
    /// The record of the cluster version.
    pub record: VersionRecord,
    /// The current nodes, in the order of their names.
    pub nodes: Vec<NodeRecord>,
}

impl Upgrade {
    /// Reads the state from a catalog.
    ///
    /// # Errors
    /// If the catalog cannot be read.
    pub fn of(catalog: &impl Catalog) -> Result<Self, Error> {
        let mut nodes = catalog.node_records()?;
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(Self { record: catalog.version_record()?, nodes })
    }

    /// The version of the running finalization. Otherwise the newest that all started nodes support, but at least the active one.
    #[must_use]
    pub fn next_version(&self) -> ClusterVersion {
        let started = self.nodes.iter().filter_map(|node| node.versions.as_ref());
        let common = started.map(|own| own.supported().newest).min().unwrap_or_default();
        match self.record.proposed() {
            Some(proposed) => proposed,
            None if self.record.active() < self.record.target() => self.record.target(),
            None => common.max(self.record.active()),
        }
    }

    /// The stage.
    #[must_use]
    pub fn stage(&self) -> UpgradeStage {
        if self.record.proposed().is_some() {
            UpgradeStage::Confirming
        } else if self.record.active() < self.record.target() {
            UpgradeStage::Storing
        } else if self.record.active() < self.next_version() {
            UpgradeStage::Unfinalized
        } else if self.by_release().len() > 1 {
            UpgradeStage::Mixed
        } else {
            UpgradeStage::Current
        }
    }

    /// One sentence about the stage.
    #[must_use]
    pub fn text(&self) -> String {
        let active = self.record.active();
        let next = self.next_version();
        match self.stage() {
            UpgradeStage::Current => format!("cluster version {active} is active"),
            UpgradeStage::Mixed => {
                let groups = self.by_release().into_iter();
                let groups =
                    groups.map(|(release, nodes)| format!("{release} on {}", names(nodes)));
                format!("the nodes run different releases: {}", Vec::from_iter(groups).join("; "))
            }
            UpgradeStage::Unfinalized => {
                format!("all nodes support cluster version {next}, but {active} is still active")
            }
            UpgradeStage::Confirming => {
                let awaited = self.nodes.iter().filter(|node| !node.has_confirmed(&self.record));
                format!("cluster version {next} waits for the confirmation of {}", names(awaited))
            }
            UpgradeStage::Storing => {
                let awaited = self.nodes.iter().filter(|node| !node.has_stored(next));
                format!("cluster version {next} is final, but not stored on {}", names(awaited))
            }
        }
    }

    /// What an operator should do next. Empty in [`UpgradeStage::Current`].
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self.stage() {
            UpgradeStage::Current => "",
            UpgradeStage::Mixed => {
                "upgrade the other nodes one at a time, or return to the previous release"
            }
            UpgradeStage::Unfinalized => {
                "run `quorate upgrade finalize` when all nodes are up, and all standby clusters are finalized. Or return to the previous release"
            }
            UpgradeStage::Confirming => {
                "start these nodes, free their disks, or remove them, which ends the way back. Or run `quorate upgrade cancel`"
            }
            UpgradeStage::Storing => "start these nodes, free their disks, or remove them",
        }
    }

    /// The nodes that have started, by their releases. Builds with one name but different cluster versions count as different releases.
    fn by_release(&self) -> BTreeMap<String, Vec<&NodeRecord>> {
        let started = || self.nodes.iter().filter_map(|node| Some((node, node.versions.as_ref()?)));
        let builds =
            BTreeSet::from_iter(started().map(|(_, own)| (&own.release, own.supported().newest)));
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (node, own) in started() {
            let mut name = own.release.clone();
            if builds.iter().filter(|(release, _)| **release == name).count() > 1 {
                name = format!("{name} with cluster version {}", own.supported().newest);
            }
            groups.entry(name).or_default().push(node);
        }
        groups
    }
}

fn names<'a>(nodes: impl IntoIterator<Item = &'a NodeRecord>) -> String {
    let mut names = Vec::from_iter(nodes.into_iter().map(|node| node.label()));
    let more = names.split_off(names.len().min(NAMES_MAX)).len();
    let names = names.join(", ");
    if more == 0 { names } else { format!("{names} and {more} more") }
}
