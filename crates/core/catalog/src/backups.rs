//! Where keyspaces are backed up. The cluster has one *target*, and each keyspace may have its own instead, or none.
//!
//! The catalog stores no secrets (B7). It stores no progress either: each keyspace stores its own, so uploads cause no writes to the
//! catalog.
//!
//! A store and a key have one target, and so one archive, however their URL is spelled. `former` remembers the targets that the cluster has
//! left, and `protection` keeps encrypted data out of unencrypted targets.

mod former;
mod protection;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use backup::store::Location;
use backup::{ArchiveId, Assignment, RestorePoint, Roster, StoreUrl, Target};
use keyspace::{Error, Transaction};
use placement::Rules;
use prost::Message;
use proto::quorate::v1::{self as pb, BackupPolicy};
use sha1::{Digest as _, Sha1};

use self::former::Former;
pub(crate) use self::protection::{keyspace_copied, keyspace_restored};
use crate::change::Editor;
use crate::read::{all, record, store};
use crate::{Catalog, Keyspace, KeyspacePhase, PrefixRules, events, keys, keyspaces};

/// The maximum number of targets. Each one costs an index, and its own uploads in flight.
const TARGETS_MAX: usize = 256;

/// A target remembers this many [former locations](BackupTarget::former).
const FORMER_MAX: usize = 8;

/// The maximum length of a URL or a path.
const TEXT_BYTES_MAX: usize = 1024;

const INTERVALS_MS: std::ops::RangeInclusive<u64> = 100..=3_600_000;
const RETENTION_S_MAX: u64 = 100 * 366 * 24 * 3600;

const DEFAULT_POLICY: BackupPolicy = BackupPolicy {
    interval_ms: 3000,
    retention_s: 7 * 24 * 3600,
    max_backlog_bytes: 1 << 30,
    allows_constrained: None,
};

/// The cluster-wide settings of backups.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct BackupSettings {
    /// Increases with each change of this record or of a target. It is 0 if the cluster has never had a backup.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The id of the cluster's target.
    #[prost(fixed64, optional, tag = "2")]
    pub target: Option<u64>,
    /// A random number, which distinguishes the archives of this cluster from those of others. The id of a cluster is not random.
    #[prost(fixed64, tag = "3")]
    salt: u64,
    /// Increases with each recovery of the catalog.
    #[prost(uint64, tag = "4")]
    pub recovery_epoch: u64,
}

/// The record of a target. It outlives a deleted keyspace, whose backups must still expire.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct BackupTarget {
    /// A hash of the key, and of the URL with which the target has begun.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The store.
    #[prost(message, required, tag = "2")]
    pub location: Location,
    /// The policy, with all defaults filled in, so no field is 0.
    #[prost(message, required, tag = "3")]
    pub policy: BackupPolicy,
    /// The number of keyspaces that have this as their own target.
    #[prost(uint64, tag = "4")]
    pub keyspaces: u64,
    /// See [`Assignment::epoch`].
    #[prost(uint64, tag = "5")]
    epoch: u64,
    /// The locations that it has replaced in the first cluster version, the latest first. Their archives hold the earlier moments.
    #[prost(message, repeated, tag = "6")]
    pub former: Vec<Location>,
    /// The names of the last deleted keyspaces that had this as their own target, the latest first. Only an encrypted target has them.
    #[prost(string, repeated, tag = "7")]
    deleted: Vec<String>,
}

/// The backup settings in which a keyspace differs from its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct KeyspaceBackup {
    /// The id of its own target.
    #[prost(fixed64, optional, tag = "1")]
    pub target: Option<u64>,
    /// Whether it has no backup.
    #[prost(bool, tag = "2")]
    pub is_disabled: bool,
    /// See [`Assignment::epoch`].
    #[prost(uint64, tag = "3")]
    epoch: u64,
    /// Whether its data comes from a source with an encrypted backup, so that it gets no unencrypted target.
    #[prost(bool, tag = "4")]
    pub needs_encryption: bool,
}

/// The data of a [`Load`](crate::Load) that nodes read from a backup.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct BackupSource {
    /// The store.
    #[prost(message, required, tag = "1")]
    pub location: Location,
    /// The state.
    #[prost(message, required, tag = "2")]
    pub point: RestorePoint,
    /// Its estimated size, for the progress of the job.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
}

/// A request to change backups.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct BackupChange {
    /// What to do.
    #[prost(enumeration = "BackupAction", tag = "1")]
    pub action: i32,
    /// The name of a keyspace. Without one, the change concerns the cluster.
    #[prost(string, optional, tag = "2")]
    pub keyspace: Option<String>,
    /// A [checked](backup::store::Stores::check) location.
    #[prost(message, optional, tag = "3")]
    pub location: Option<Location>,
    /// The policy for `location`, which all keyspaces of that target share. A field that is 0 keeps its present value, or gets the default.
    #[prost(message, required, tag = "4")]
    pub policy: BackupPolicy,
    /// A random number.
    #[prost(fixed64, tag = "5")]
    pub nonce: u64,
    /// The archive for [`BackupAction::Leave`].
    #[prost(fixed64, optional, tag = "6")]
    pub archive: Option<u64>,
}

/// The kinds of changes. None of them deletes an object from a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum BackupAction {
    /// Sets the target. Without a location, a keyspace returns to that of the cluster.
    Enable = 0,
    /// Ends the backup. With a location, it only forgets the former targets in that store, and those whose keyspaces were deleted.
    Disable = 1,
    /// Begins new chains, for example after objects were lost.
    Full = 2,
    /// Switches to new archives, because the given archive has a second history. Only nodes ask for this.
    Leave = 3,
    /// Sets [`KeyspaceBackup::needs_encryption`], until the backup of that keyspace is disabled.
    RequireEncryption = 4,
}

/// Whether a keyspace is backed up.
#[derive(Clone, Copy, Debug)]
pub enum Coverage<'a> {
    /// No target applies, or the keyspace is not ready.
    Off,
    /// It is not backed up, because it has placement constraints that the target of the cluster may violate (B6).
    Constrained,
    /// It has this target.
    Target(&'a BackupTarget),
}

/// The settings and all targets in one state of the catalog. The methods that read a catalog fail like those of [`Catalog`].
#[derive(Clone, Default)]
pub struct Backups {
    /// The settings.
    pub settings: BackupSettings,
    /// By id.
    pub targets: BTreeMap<u64, BackupTarget>,
}

impl KeyspaceBackup {
    /// Applies an action to the keyspace's settings. `version` is the version of the cluster's settings after the action.
    fn handle_action(&mut self, action: BackupAction, version: u64) {
        if action == BackupAction::RequireEncryption {
            self.needs_encryption = true;
            return;
        }
        self.needs_encryption &= action != BackupAction::Disable;
        if action != BackupAction::Full {
            self.is_disabled = action == BackupAction::Disable;
        }
        // Begin a new chain. While the backup is disabled, an operator may erase the old one, and a leader that has missed that period must
        // not continue it.
        if action != BackupAction::Enable {
            self.epoch = version;
        }
    }
}

impl BackupTarget {
    /// The [`Assignment::epoch`] of a keyspace in this target. It differs from that in other targets.
    #[must_use]
    pub fn epoch_of(&self, keyspace: &Keyspace) -> u64 {
        // Each of these numbers only grows, so the sum changes with each. Recoveries need a new chain, because a recovery may lose changes,
        // and its bump compacts the remaining ones.
        let counts =
            [self.epoch, keyspace.backup.epoch, keyspace.recoveries, keyspace.bumped_recoveries];
        counts.into_iter().fold(self.id, u64::wrapping_add)
    }
}

impl BackupSettings {
    /// Reads the record.
    ///
    /// # Errors
    /// See [`Catalog`].
    pub fn of(catalog: &impl Catalog) -> Result<Self, Error> {
        Ok(record(catalog, &keys::BACKUPS)?.unwrap_or_default())
    }
}

#[expect(clippy::missing_errors_doc, reason = "the type describes them")]
impl Backups {
    /// Reads the records.
    pub fn of(catalog: &impl Catalog) -> Result<Self, Error> {
        let targets = all::<BackupTarget>(catalog, keys::TARGETS)?
            .into_iter()
            .map(|target| (target.id, target));
        Ok(Self { settings: BackupSettings::of(catalog)?, targets: targets.collect() })
    }

    /// Reads only the records that decide the [coverage](Backups::coverage) of one keyspace.
    pub fn of_keyspace(catalog: &impl Catalog, keyspace: &Keyspace) -> Result<Self, Error> {
        let mut backups = Self { settings: BackupSettings::of(catalog)?, targets: BTreeMap::new() };
        if let Some(id) = keyspace.backup.target.or(backups.settings.target)
            && let Some(target) = record(catalog, &keys::numbered(keys::TARGETS, id))?
        {
            backups.targets.insert(id, target);
        }
        Ok(backups)
    }

    /// The archive of the target with exactly this location, or else the one that a new target would begin there.
    #[must_use]
    pub fn archive_at(&self, location: &Location) -> ArchiveId {
        let target = self.targets.values().find(|target| target.location == *location);
        ArchiveId(self.settings.salt ^ target.map_or_else(|| target_id(location), |one| one.id))
    }

    /// Returns a checked location with the spelling that the cluster has for its URL. `keyspace` is to get this location.
    pub fn respelled(
        &self,
        catalog: &impl Catalog,
        keyspace: Option<&Keyspace>,
        location: Location,
    ) -> Result<Location, Error> {
        let present = self.chosen_for(keyspace).map(|target| target.id);
        let found = self.find(&Former::of(catalog, self)?, &location, present);
        Ok(found.map_or(location, |(_, respelled)| respelled))
    }

    /// Finds the present or former target with the store and the key of a location. Returns its id, and the location with the spelling of
    /// that target, unless their options differ. Release 0.1.0 has a target for each spelling, so several may match, and `preferred` then wins.
    fn find(
        &self,
        former: &Former,
        location: &Location,
        preferred: Option<u64>,
    ) -> Option<(u64, Location)> {
        let wanted = StoreUrl::new(&location.url);
        let present = self.targets.values().map(|target| (target.id, &target.location));
        let all = present.chain(former.targets.iter().map(|target| (target.id, &target.location)));
        let matching = all.filter(|(_, known)| {
            let url = StoreUrl::new(&known.url);
            known.key_id == location.key_id
                && (url == wanted || (former.has_records && url.is_same_store(&wanted)))
        });
        let (id, known) = matching.min_by_key(|&(id, known)| {
            (Some(id) != preferred, !self.targets.contains_key(&id), known.url != location.url)
        })?;
        let url = if StoreUrl::new(&known.url) == wanted { &known.url } else { &location.url };
        Some((id, Location { url: url.clone(), ..location.clone() }))
    }

    /// Converts the record of a target to the form that streams use.
    #[must_use]
    pub fn target(&self, BackupTarget { id, location, policy, .. }: &BackupTarget) -> Arc<Target> {
        Arc::new(Target {
            archive: ArchiveId(self.settings.salt ^ id),
            location: location.clone(),
            interval: Duration::from_millis(
                policy.interval_ms.clamp(*INTERVALS_MS.start(), *INTERVALS_MS.end()),
            ),
            retention: Duration::from_secs(policy.retention_s.min(RETENTION_S_MAX)),
            max_backlog_bytes: policy.max_backlog_bytes,
        })
    }

    /// Whether and where a keyspace is backed up.
    #[must_use]
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn coverage(&self, keyspace: &Keyspace) -> Coverage<'_> {
        let own = keyspace.backup.target;
        let Some(target) = own.or(self.settings.target).and_then(|id| self.targets.get(&id)) else {
            return Coverage::Off;
        };
        let is_allowed = own.is_some()
            || target.policy.allows_constrained()
            || keyspace.all_rules().all(|rules| rules.constraints.is_empty());
        // broken BacksUpConstrainedKeyspace: let is_allowed = true;
        if keyspace.backup.is_disabled || keyspace.phase() != KeyspacePhase::Ready {
            Coverage::Off
        } else if is_allowed {
            Coverage::Target(target)
        } else {
            Coverage::Constrained
        }
    }

    /// Whether the leader of a keyspace must neither continue nor end its backup now. This reads all its descriptors.
    ///
    /// A data range that was recovered by force or refilled lacks writes that its sequencer has decided, and its next write hides that.
    /// Only the bump makes those revisions unreadable, so the backup waits for it. And if the keyspace is not ready in this copy of the
    /// catalog, an earlier leader may have seen a newer one.
    pub fn is_paused(catalog: &impl Catalog, keyspace: &Keyspace) -> Result<bool, Error> {
        if keyspace.phase() != KeyspacePhase::Ready || keyspace.owes_bump() {
            return Ok(true);
        }
        let mut recoveries =
            catalog.ranges_of(keyspace)?.into_iter().filter_map(|one| one.recovery);
        Ok(recoveries.any(|recovery| recovery.chosen != 0))
    }

    /// What the leader of a keyspace must back up. This reads all its descriptors.
    pub fn assignment(
        &self,
        catalog: &impl Catalog,
        keyspace: &Keyspace,
    ) -> Result<Option<Assignment>, Error> {
        let Coverage::Target(target) = self.coverage(keyspace) else { return Ok(None) };
        let mut description = pb::KeyspaceCreateRequest {
            settings: Some(keyspace.settings.clone()),
            rules: Some(shown_rules(keyspace.rules.clone())),
            origin: keyspace.origin,
            ..Default::default()
        };
        for PrefixRules { prefix, rules } in keyspace.prefix_rules.iter().cloned() {
            description
                .prefix_rules
                .push(pb::PrefixRules { prefix, rules: rules.map(shown_rules) });
        }
        // The sequencer and the first data range begin at no boundary.
        for range in catalog.ranges_of(keyspace)?.into_iter().skip(2) {
            if range.is_automatic {
                description.automatic_boundaries.push(range.start.clone());
            }
            description.split_at.push(range.start);
        }
        let is_following = keyspace.follow_job != 0;
        let job = if is_following { keyspace.follow_job } else { keyspace.retiring_job };
        let follow = catalog.job(job)?.and_then(|job| {
            let migration::Follow { source, identity, source_settings, .. } =
                job.follow()?.record.clone();
            let mut record =
                migration::Follow { source, identity, source_settings, ..Default::default() };
            if !is_following {
                record.position.set_stage(migration::Stage::Retiring);
            }
            Some(record.encode_to_vec().into())
        });
        let description = backup::Description { keyspace: description, follow, version: 0 };
        let version = catalog.version_record()?;
        Ok(Some(Assignment {
            target: self.target(target),
            keyspace: keyspace.name.clone(),
            epoch: target.epoch_of(keyspace),
            recovery_epoch: self.settings.recovery_epoch,
            recoveries: keyspace.recoveries,
            has_commit_wait: keyspace.settings.commit_wait(),
            description: description.encode_to_vec().into(),
            version: backup::ActiveVersion {
                version: version.active(),
                since_ms: version.finalized_ms,
            },
        }))
    }

    /// Returns the archive of each keyspace, for the indexers. This reads all keyspaces, so a core thread must not call it.
    pub fn roster(catalog: &impl Catalog) -> Result<Roster, Error> {
        let backups = Self::of(catalog)?;
        let mut roster = Roster {
            archives: BTreeMap::new(),
            loading: BTreeSet::new(),
            permanent: crate::DEFAULT_KEYSPACE,
            restored: BTreeSet::new(),
            last_range: catalog.counts()?.last_range,
        };
        for keyspace in all::<Keyspace>(catalog, keys::KEYSPACES)? {
            let Some(range) = keyspace.ranges().next() else { continue };
            if keyspace.phase() != KeyspacePhase::Ready {
                roster.loading.insert(range.0);
            } else if let Coverage::Target(target) = backups.coverage(&keyspace) {
                roster.archives.insert(range.0, Some(ArchiveId(backups.settings.salt ^ target.id)));
            } else {
                roster.archives.insert(range.0, None);
            }
        }
        for job in catalog.running_jobs()? {
            if let Some(crate::Work::Load(crate::Load { backup: Some(source), .. })) = job.work {
                roster.restored.insert(source.point.keyspace().to_owned());
            }
        }
        Ok(roster)
    }

    /// Adds or updates a target, and returns its id. A new one begins with the policy of the target that it `replaces`.
    fn add(
        &mut self,
        former: &Former,
        location: Location,
        wanted: BackupPolicy,
        replaces: Option<u64>,
    ) -> Result<u64, Error> {
        let found = self.find(former, &location, replaces);
        let (id, location) = found.unwrap_or_else(|| (target_id(&location), location));
        let mut policy = DEFAULT_POLICY;
        let mut replaced = Vec::new();
        if let Some(old) = replaces.and_then(|id| self.targets.get(&id)) {
            policy = old.policy;
            if !former.has_records {
                replaced.extend(std::iter::once(&old.location).chain(&old.former).cloned());
            }
            // B6: The permission to back up constrained keyspaces applied only to the old store.
            if !StoreUrl::new(&old.location.url).is_same_store(&StoreUrl::new(&location.url)) {
                policy.allows_constrained = None;
            }
        }
        // The archive of a former target expires again, so a shorter retention would delete moments unasked.
        if let Some(earlier) = former.targets.iter().find(|earlier| earlier.id == id) {
            policy.retention_s = policy.retention_s.max(earlier.retention_s);
        }
        let new =
            BackupTarget { id, policy, epoch: self.settings.version, ..BackupTarget::default() };
        let target = self.targets.entry(id).or_insert(new);
        replaced.append(&mut target.former);
        let mut ids = BTreeSet::from([id]);
        replaced.retain(|one| ids.insert(target_id(one)));
        replaced.truncate(FORMER_MAX);
        target.former = replaced;
        let or = |wanted, present| if wanted == 0 { present } else { wanted };
        target.policy = BackupPolicy {
            interval_ms: or(wanted.interval_ms, target.policy.interval_ms),
            retention_s: or(wanted.retention_s, target.policy.retention_s),
            max_backlog_bytes: or(wanted.max_backlog_bytes, target.policy.max_backlog_bytes),
            allows_constrained: wanted.allows_constrained.or(target.policy.allows_constrained),
        };
        let problem = if [&location.url, &location.key_file, &location.credentials_file]
            .iter()
            .any(|text| text.len() > TEXT_BYTES_MAX)
        {
            format!("a URL or a path has at most {TEXT_BYTES_MAX} bytes")
        } else if !INTERVALS_MS.contains(&target.policy.interval_ms) {
            "the interval must be between 100 ms and one hour".to_owned()
        } else if target.policy.retention_s > RETENTION_S_MAX {
            "the retention is at most 100 years".to_owned()
        } else {
            target.location = location;
            return Ok(id);
        };
        Err(Error::Unsafe(problem))
    }

    /// Removes those of the chosen targets that nothing uses. Returns whether there were any.
    fn remove_unused(&mut self, is_chosen: impl Fn(&BackupTarget) -> bool) -> bool {
        let before = self.targets.len();
        self.targets.retain(|&id, target| {
            target.keyspaces > 0 || self.settings.target == Some(id) || !is_chosen(target)
        });
        self.targets.len() < before
    }

    /// Forgets the unused and the former targets in a store. Returns whether there were any.
    fn forget_store(&mut self, txn: &mut Transaction<'_>, url: &str) -> Result<bool, Error> {
        let url = StoreUrl::new(url);
        let is_there = |location: &Location| url.is_same_store(&StoreUrl::new(&location.url));
        let mut was_known = self.remove_unused(|target| is_there(&target.location));
        was_known |= former::forget(txn, |target| is_there(&target.location))?;
        for target in self.targets.values_mut() {
            was_known |= target.former.iter().any(is_there);
            target.former.retain(|location| !is_there(location));
        }
        Ok(was_known)
    }

    /// Sets the own target of a keyspace, and returns the previous one, whose record remains.
    fn count(&mut self, keyspace: &mut Keyspace, new: Option<u64>) -> Option<u64> {
        let old = std::mem::replace(&mut keyspace.backup.target, new);
        for (id, change) in [(old, -1), (new, 1)] {
            if let Some(target) = id.and_then(|id| self.targets.get_mut(&id)) {
                target.keyspaces = target.keyspaces.saturating_add_signed(change);
            }
        }
        old
    }

    /// Sets the target of a keyspace or of the cluster.
    fn choose(&mut self, keyspace: Option<&mut Keyspace>, new: Option<u64>) {
        let old = match keyspace {
            None => std::mem::replace(&mut self.settings.target, new),
            Some(keyspace) => self.count(keyspace, new),
        };
        self.remove_unused(|target| Some(target.id) == old);
        assert!(
            new.is_none_or(|id| self.targets.contains_key(&id)),
            "a target in use has a record"
        );
    }

    /// Switches to new archives, and returns the `shared` one. Several nodes may ask. Only the first request names a current archive, so the
    /// later ones have no effect.
    fn leave(&mut self, shared: Option<u64>, nonce: u64) -> Option<ArchiveId> {
        let salt = self.settings.salt;
        let archive = shared.filter(|archive| self.targets.contains_key(&(archive ^ salt)))?;
        self.settings.salt = hash(salt, &nonce.to_string());
        Some(ArchiveId(archive))
    }

    /// Raises the version of the settings, and returns it. The first change also chooses the salt.
    fn begin_version(&mut self, nonce: u64) -> u64 {
        if self.settings.version == 0 {
            self.settings.salt = nonce;
        }
        self.settings.version = self.settings.version.saturating_add(1);
        self.settings.version
    }

    /// Fails if a change for one keyspace has also changed how others are backed up. A shorter retention would delete their moments.
    fn check_own_policy(&self, before: &Self, id: u64) -> Result<(), Error> {
        let (Some(old), Some(new)) = (before.targets.get(&id), self.targets.get(&id)) else {
            return Ok(());
        };
        let numbers = |policy: BackupPolicy| BackupPolicy { allows_constrained: None, ..policy };
        let is_shared = self.settings.target == Some(id) || new.keyspaces > 1;
        if is_shared && numbers(old.policy) != numbers(new.policy) {
            let remedy = if self.settings.target == Some(id) {
                ", or omit --keyspace to change all"
            } else {
                ""
            };
            return Err(Error::Unsafe(format!(
                "other keyspaces use {}, too, and share its interval, retention and backlog. Give this one another URL{remedy}",
                new.location.url
            )));
        }
        Ok(())
    }

    fn store_changes(&self, txn: &mut Transaction<'_>, before: &Self) -> Result<(), Error> {
        if self.targets.len() > TARGETS_MAX {
            let text = format!("a cluster has at most {TARGETS_MAX} targets for backups");
            return Err(Error::Unsafe(text));
        }
        for &id in before.targets.keys().filter(|id| !self.targets.contains_key(id)) {
            txn.delete(&keys::numbered(keys::TARGETS, id))?;
        }
        for target in
            self.targets.values().filter(|&target| before.targets.get(&target.id) != Some(target))
        {
            store(txn, &keys::numbered(keys::TARGETS, target.id), target)?;
        }
        store(txn, &keys::BACKUPS, &self.settings)
    }
}

/// Converts placement rules to their message in the API.
#[must_use]
pub fn shown_rules(rules: Rules) -> pb::Rules {
    let Rules { replicas, constraints, leader_preferences, survive, replicated_on_all_members } =
        rules;
    pb::Rules { replicas, constraints, leader_preferences, survive, replicated_on_all_members }
}

fn hash(number: u64, text: &str) -> u64 {
    let digest = Sha1::new().chain_update(number.to_be_bytes()).chain_update(text).finalize();
    u64::from_be_bytes(*digest.first_chunk().expect("a hash has 20 bytes"))
}

fn target_id(location: &Location) -> u64 {
    hash(location.key_id, &location.url)
}

impl crate::read::Record for BackupSettings {}
impl crate::read::Record for BackupTarget {}

pub(crate) fn change(editor: &mut Editor<'_, '_>, change: BackupChange) -> Result<(), Error> {
    let action = BackupAction::try_from(change.action).map_err(|_| Error::NotCapable)?;
    let find = |name| editor.txn.keyspace_named(name)?.ok_or(Error::KeyspaceNotFound);
    let mut keyspace = change.keyspace.as_deref().map(find).transpose()?;
    let whose =
        change.keyspace.map_or_else(|| "the cluster".to_owned(), |name| format!("keyspace {name}"));
    let before = Backups::of(&*editor.txn)?;
    let former = Former::of(&*editor.txn, &before)?;
    let mut backups = before.clone();
    let version = backups.begin_version(change.nonce);
    let event = match (action, change.location) {
        (BackupAction::Enable, Some(location)) => {
            before.check_encryption(keyspace.as_ref(), &location)?;
            let event = format!("{whose} is backed up to {}", location.url);
            let present =
                keyspace.as_ref().and_then(|one| one.backup.target).or(backups.settings.target);
            let id = backups.add(&former, location, change.policy, present)?;
            backups.choose(keyspace.as_mut(), Some(id));
            if keyspace.is_some() {
                backups.check_own_policy(&before, id)?;
            }
            event
        }
        (BackupAction::Enable, None) => {
            let (Some(_), Some(target)) = (&keyspace, before.chosen_for(None)) else {
                return Err(Error::Unsafe("name the URL of the backups".to_owned()));
            };
            before.check_encryption(keyspace.as_ref(), &target.location)?;
            backups.choose(keyspace.as_mut(), None);
            format!("{whose} is backed up to the target of the cluster")
        }
        (BackupAction::Disable, Some(Location { url, .. })) => {
            if keyspace.is_some() || !backups.forget_store(editor.txn, &url)? {
                let text = "no unused target has this URL: see `quorate backup list`";
                return Err(Error::Unsafe(text.to_owned()));
            }
            backups.store_changes(editor.txn, &before)?;
            let event = format!("the unused backups at {url} are forgotten, and no longer expire");
            return events::record(editor, "backup", event);
        }
        (BackupAction::Disable, None) => {
            backups.choose(keyspace.as_mut(), None);
            format!("{whose} is no longer backed up")
        }
        (BackupAction::Leave, _) => {
            let Some(archive) = backups.leave(change.archive, change.nonce) else { return Ok(()) };
            former.record(editor.txn, &before, &backups, editor.facts.unix_time_s)?;
            backups.store_changes(editor.txn, &before)?;
            let event = format!(
                "the backups continue in new archives, because archive {archive} has another history: the disks of this cluster have gone \
                 back, or a copy of them runs"
            );
            events::record(editor, "backup", event)?;
            return crate::jobs::separation::begin_after_evidence(editor, archive, change.nonce);
        }
        (BackupAction::RequireEncryption, _) => {
            editor.txn.version_record()?.require(cluster_version::ClusterVersion::SECOND)?;
            format!("{whose} gets only encrypted backups, like its source")
        }
        (BackupAction::Full, _) => {
            if keyspace.is_none() {
                for target in backups.targets.values_mut() {
                    target.epoch = version;
                }
            }
            format!("the backup of {whose} begins again")
        }
    };
    former.record(editor.txn, &before, &backups, editor.facts.unix_time_s)?;
    if let Some(mut keyspace) = keyspace {
        keyspace.backup.handle_action(action, version);
        keyspaces::put(editor.txn, &keyspace)?;
    }
    backups.store_changes(editor.txn, &before)?;
    events::record(editor, "backup", event)
}

/// Removes a deleted keyspace from the count of its own target. The target remains, so that its backups still expire.
pub(crate) fn keyspace_deleted(
    txn: &mut Transaction<'_>,
    keyspace: &Keyspace,
) -> Result<(), Error> {
    let Some(key) = keyspace.backup.target.map(|id| keys::numbered(keys::TARGETS, id)) else {
        return Ok(());
    };
    let Some(mut target) = record::<BackupTarget>(&*txn, &key)? else { return Ok(()) };
    protection::remember_deleted(&*txn, &mut target, &keyspace.name)?;
    store(txn, &key, &BackupTarget { keyspaces: target.keyspaces.saturating_sub(1), ..target })
}

/// Stores a new recovery epoch, and makes all keyspaces begin new chains, whose ids are higher than any that the lost catalog knew.
pub(crate) fn begin_recovery_epoch(
    txn: &mut Transaction<'_>,
    recovery_epoch: u64,
) -> Result<(), Error> {
    let before = Backups::of(&*txn)?;
    if before.settings.version == 0 {
        return Ok(());
    }
    let mut backups = before.clone();
    backups.settings.recovery_epoch = recovery_epoch;
    backups.settings.version = before.settings.version.saturating_add(recovery_epoch);
    for target in backups.targets.values_mut() {
        target.epoch = backups.settings.version;
    }
    backups.store_changes(txn, &before)
}

/// Switches to new archives when `node` continues alone, because its former cluster may still write to the old ones and expire them (B1).
pub(crate) fn leave_archives(txn: &mut Transaction<'_>, node: u64) -> Result<(), Error> {
    let mut settings = BackupSettings::of(&*txn)?;
    if settings.version == 0 {
        return Ok(());
    }
    settings.version = settings.version.saturating_add(1);
    settings.salt = hash(settings.salt, &format!("{node} {}", txn.counts()?.last_event));
    store(txn, &keys::BACKUPS, &settings)
}

/// Ends all backups of a copied cluster. The salt changes, so even with the same target, the copy never writes to the original's archives.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn forget_targets(txn: &mut Transaction<'_>, salt: u64) -> Result<(), Error> {
    // broken CopyKeepsBackups: return Ok(());
    let before = Backups::of(&*txn)?;
    if before.settings.version == 0 {
        return Ok(());
    }
    former::forget(txn, |_| true)?;
    let version = before.settings.version.saturating_add(1);
    let settings =
        BackupSettings { version, target: None, salt: hash(salt, ""), ..before.settings };
    Backups { settings, targets: BTreeMap::new() }.store_changes(txn, &before)
}
