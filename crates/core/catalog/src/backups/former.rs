//! The targets that a cluster no longer writes. Their archives still have the earlier moments, so readers search them, and a return to such a
//! store continues its archive.
//!
//! From [`ClusterVersion::SECOND`] on, each has a record. In the first version, a target lists [those that it has
//! replaced](BackupTarget::former), and that list ends with the target.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use backup::StoreUrl;
use backup::store::Location;
use cluster_version::ClusterVersion;
use keyspace::{Error, Transaction};
use prost::Message;
use proto::quorate::v1 as pb;

use super::{BackupTarget, Backups, target_id};
use crate::read::{all, store};
use crate::{Catalog, keys};

/// The prefix of the keys of the records.
const PREFIX: &str = "former-targets/";

/// The maximum number of records. A further one replaces the oldest.
const RECORDS_MAX: usize = 256;

/// A target that the cluster has left.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct FormerTarget {
    /// See [`BackupTarget::id`].
    #[prost(fixed64, tag = "1")]
    pub(super) id: u64,
    #[prost(message, required, tag = "2")]
    pub(super) location: Location,
    /// Its last retention, or 0 if that is unknown.
    #[prost(uint64, tag = "3")]
    pub(super) retention_s: u64,
    /// When the cluster has left it, in seconds since 1970, or 0 if that is unknown.
    #[prost(uint64, tag = "4")]
    ended_s: u64,
}

impl crate::read::Record for FormerTarget {}

impl FormerTarget {
    /// A target of the first version, whose id follows from the spelling of its URL.
    fn at(location: Location) -> Self {
        Self { id: target_id(&location), location, ..Self::default() }
    }
}

/// All that a change of the catalog needs to know about former targets.
pub(super) struct Former {
    /// The latest first.
    pub(super) targets: Vec<FormerTarget>,
    /// Whether the cluster version has records for them. Only then may the id of a target differ from the hash of its URL.
    pub(super) has_records: bool,
}

impl Former {
    pub(super) fn of(catalog: &impl Catalog, backups: &Backups) -> Result<Self, Error> {
        let mut targets = all::<FormerTarget>(catalog, PREFIX)?;
        targets.sort_by_key(|target| Reverse(target.ended_s));
        let listed = backups.targets.values().flat_map(|target| &target.former);
        targets.extend(listed.cloned().map(FormerTarget::at));
        let has_records = catalog.version_record()?.active() >= ClusterVersion::SECOND;
        Ok(Self { targets, has_records })
    }

    /// Stores the targets that a change has removed, and deletes the records of those that it has brought back.
    pub(super) fn record(
        &self,
        txn: &mut Transaction<'_>,
        before: &Backups,
        after: &Backups,
        unix_time_s: u64,
    ) -> Result<(), Error> {
        if !self.has_records {
            return Ok(());
        }
        for target in before.targets.values().filter(|one| !after.targets.contains_key(&one.id)) {
            let ended = FormerTarget {
                id: target.id,
                location: target.location.clone(),
                retention_s: target.policy.retention_s,
                ended_s: unix_time_s,
            };
            for one in target.former.iter().cloned().map(FormerTarget::at).chain([ended]) {
                store(txn, &keys::numbered(PREFIX, one.id), &one)?;
            }
        }
        forget(txn, |target| after.targets.contains_key(&target.id))?;
        let mut records = all::<FormerTarget>(&*txn, PREFIX)?;
        records.sort_by_key(|target| Reverse(target.ended_s));
        for oldest in records.iter().skip(RECORDS_MAX) {
            txn.delete(&keys::numbered(PREFIX, oldest.id))?;
        }
        Ok(())
    }
}

/// Deletes the chosen records. Returns whether there were any.
pub(super) fn forget(
    txn: &mut Transaction<'_>,
    is_chosen: impl Fn(&FormerTarget) -> bool,
) -> Result<bool, Error> {
    let mut records = all::<FormerTarget>(&*txn, PREFIX)?;
    records.retain(is_chosen);
    for record in &records {
        txn.delete(&keys::numbered(PREFIX, record.id))?;
    }
    Ok(!records.is_empty())
}

/// The location with a final slash, or without the one that it has.
fn with_other_slash(location: &Location) -> Location {
    let (path, options) =
        location.url.split_at(location.url.find('?').unwrap_or(location.url.len()));
    let path = path.strip_suffix('/').map_or_else(|| format!("{path}/"), str::to_owned);
    Location { url: format!("{path}{options}"), ..location.clone() }
}

impl Backups {
    /// Describes the archives that this cluster may have written before its present ones, the latest first. Some may not exist.
    ///
    /// # Errors
    /// See [`Catalog`].
    pub fn former_targets(&self, catalog: &impl Catalog) -> Result<Vec<pb::BackupTarget>, Error> {
        let mut targets = Former::of(catalog, self)?.targets;
        // Release 0.1.0 begins an archive when a URL gains or loses its final slash, and keeps no record of the previous one.
        let present = self.targets.values().map(|target| &target.location);
        let known = present.chain(targets.iter().map(|target| &target.location));
        let respelled: Vec<_> = known.map(with_other_slash).map(FormerTarget::at).collect();
        targets.extend(respelled);
        let mut ids: BTreeSet<_> = self.targets.keys().copied().collect();
        targets.retain(|target| ids.insert(target.id));
        let describe = |FormerTarget { id, location, ended_s, .. }| pb::BackupTarget {
            location: Some(self.with_present_access(location)),
            archive: self.settings.salt ^ id,
            ended_s: Some(ended_s),
            ..Default::default()
        };
        Ok(targets.into_iter().map(describe).collect())
    }

    /// Gives a former location the URL and the credentials with which the cluster reaches its store now, because the old ones may have expired.
    fn with_present_access(&self, former: Location) -> Location {
        let url = StoreUrl::new(&former.url);
        let is_there = |one: &&BackupTarget| url.is_same_store(&StoreUrl::new(&one.location.url));
        match self.targets.values().find(is_there) {
            Some(BackupTarget { location, .. }) if location.key_id == former.key_id => {
                location.clone()
            }
            Some(BackupTarget { location, .. }) => {
                Location { key_file: former.key_file, key_id: former.key_id, ..location.clone() }
            }
            None => former,
        }
    }
}
