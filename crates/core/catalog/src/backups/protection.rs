//! L6: Data that has an encrypted backup reaches an unencrypted one only with the consent of an administrator.
//!
//! | step | rule |
//! |---|---|
//! | a keyspace or the cluster gets another target | refused if that ends the encryption. The administrator consents by disabling the backup first |
//! | a copy | has the target of its original, or none if that has none |
//! | a restore | has the own target of its original, or else that from which it came. An encrypted state never gets an unencrypted target |
//! | a standby | is refused if its source has an encrypted backup, and it would get an unencrypted one. Nor does it get one later |
//! | an import from a single backup | has the own target of its original if that is encrypted, also after the original was deleted |

use backup::StoreUrl;
use backup::store::Location;
use cluster_version::ClusterVersion;
use keyspace::{Error, Transaction};
use proto::quorate::v1::BackupPolicy;

use super::former::Former;
use super::{BackupSource, BackupTarget, Backups};
use crate::{Catalog, Keyspace, KeyspaceId};

/// The number of deleted keyspaces that a target remembers.
const DELETED_MAX: usize = 256;

impl BackupTarget {
    /// Whether its objects are encrypted.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        !self.location.key_file.is_empty()
    }
}

impl Backups {
    /// The target that is chosen for a keyspace, even if that is not [covered](Backups::coverage) now. Without a keyspace, that of the cluster.
    #[must_use]
    pub fn chosen_for(&self, keyspace: Option<&Keyspace>) -> Option<&BackupTarget> {
        let own = keyspace.map(|keyspace| keyspace.backup).unwrap_or_default();
        if own.is_disabled {
            return None;
        }
        self.targets.get(&own.target.or(self.settings.target)?)
    }

    /// Checks that a keyspace, or the cluster, may continue its backups at this location.
    ///
    /// # Errors
    /// If the location has no key, but its store or the present target has one.
    pub fn check_encryption(
        &self,
        keyspace: Option<&Keyspace>,
        new: &Location,
    ) -> Result<(), Error> {
        if !new.key_file.is_empty() {
            return Ok(());
        }
        let url = StoreUrl::new(&new.url);
        let is_there = |one: &&BackupTarget| url.is_same_store(&StoreUrl::new(&one.location.url));
        let mut there = self.targets.values().filter(is_there).peekable();
        let is_encrypted = self.chosen_for(keyspace).is_some_and(BackupTarget::is_encrypted);
        let remedy = if is_encrypted || keyspace.is_some_and(|one| one.backup.needs_encryption) {
            let option =
                keyspace.map(|one| format!(" --keyspace {}", one.name)).unwrap_or_default();
            format!("run `quorate backup disable{option}` first")
        } else if there.peek().is_some() && there.all(BackupTarget::is_encrypted) {
            "disable them first, or choose another URL".to_owned()
        } else {
            return Ok(());
        };
        Err(Error::Unsafe(format!(
            "the present backups are encrypted, but those at {} would not be: name a URL and add --encryption-key. To end the encryption, {remedy}",
            new.url
        )))
    }

    /// Checks that the cluster may get this location, for the keyspaces that [need encryption](super::KeyspaceBackup::needs_encryption).
    /// This reads all keyspaces, so a core thread must not call it.
    ///
    /// # Errors
    /// If the location has no key, and such a keyspace would get it.
    pub fn check_standbys(catalog: &impl Catalog, new: &Location) -> Result<(), Error> {
        if !new.key_file.is_empty() {
            return Ok(());
        }
        let all = crate::read::all::<Keyspace>(catalog, crate::keys::KEYSPACES)?;
        let is_exposed =
            |one: &&Keyspace| one.backup.needs_encryption && one.backup.target.is_none();
        let Some(Keyspace { name, .. }) = all.iter().find(is_exposed) else { return Ok(()) };
        Err(Error::Unsafe(format!(
            "keyspace {name} has the data of a source whose backup is encrypted, but that at {} would not be. Add --encryption-key, or \
             leave the keyspace out with `quorate backup disable --keyspace {name}`",
            new.url
        )))
    }

    /// The own encrypted target that the keyspace with this name has, or has had until its deletion.
    ///
    /// # Errors
    /// See [`Catalog`].
    pub fn encrypted_target_of(
        &self,
        catalog: &impl Catalog,
        name: &str,
    ) -> Result<Option<&BackupTarget>, Error> {
        let found = match catalog.keyspace_named(name)?.and_then(|one| one.backup.target) {
            Some(id) => self.targets.get(&id),
            None => {
                self.targets.values().find(|target| target.deleted.iter().any(|one| one == name))
            }
        };
        Ok(found.filter(|target| target.is_encrypted()))
    }

    /// Checks that a keyspace may follow a source that has an encrypted backup. `keyspace` is absent if it is new.
    ///
    /// # Errors
    /// If its target is not encrypted.
    pub fn check_standby(&self, keyspace: Option<&Keyspace>) -> Result<(), Error> {
        let Some(target) = self.chosen_for(keyspace).filter(|one| !one.is_encrypted()) else {
            return Ok(());
        };
        Err(Error::Unsafe(format!(
            "the backup of the source is encrypted, but that of its copy at {} would not be. Give this target a key with `quorate backup enable \
             --encryption-key FILE`",
            target.location.url
        )))
    }
}

/// Lets an encrypted target remember that it was the own target of a keyspace that is deleted. The caller stores the target.
pub(super) fn remember_deleted(
    catalog: &impl Catalog,
    target: &mut BackupTarget,
    name: &str,
) -> Result<(), Error> {
    if target.is_encrypted() && catalog.version_record()?.active() >= ClusterVersion::SECOND {
        target.deleted.retain(|other| other != name);
        target.deleted.insert(0, name.to_owned());
        target.deleted.truncate(DELETED_MAX);
    }
    Ok(())
}

/// Gives a copy the backup settings of its original. The caller stores the copy.
pub(crate) fn keyspace_copied(
    txn: &mut Transaction<'_>,
    copy: &mut Keyspace,
    original: KeyspaceId,
) -> Result<(), Error> {
    let original = txn.keyspace(original)?.ok_or(Error::KeyspaceNotFound)?.backup;
    copy.backup.is_disabled = original.is_disabled;
    copy.backup.needs_encryption = original.needs_encryption;
    if copy.backup.target == original.target {
        return Ok(());
    }
    let before = Backups::of(&*txn)?;
    let mut backups = before.clone();
    // A copy of the cluster forgets its targets before it has visited all keyspaces.
    let target = original.target.filter(|id| before.targets.contains_key(id));
    backups.count(copy, target);
    backups.store_changes(txn, &before)
}

/// Chooses the target of a keyspace that is restored from a continuous backup. The target of the cluster may be the wrong place for its data
/// (B6), or may lack a key. The caller stores the keyspace.
pub(crate) fn keyspace_restored(
    txn: &mut Transaction<'_>,
    keyspace: &mut Keyspace,
    source: &BackupSource,
) -> Result<(), Error> {
    let before = Backups::of(&*txn)?;
    if before.targets.is_empty() || keyspace.backup.is_disabled {
        return Ok(());
    }
    let former = Former::of(&*txn, &before)?;
    let mut backups = before.clone();

    // 1. In a store of this cluster, the keyspace with the old name is the original, and knows best where the data belongs now.
    let mut own = keyspace.backup.target;
    if own.is_none()
        && let Some((id, _)) = before.find(&former, &source.location, before.settings.target)
    {
        let name = source.point.keyspace();
        let original = if name == keyspace.name { None } else { txn.keyspace_named(name)? };
        let of_source = Some(id).filter(|&id| before.settings.target != Some(id));
        let choices = [original.and_then(|original| original.backup.target), of_source];
        own = choices.into_iter().flatten().find(|id| before.targets.contains_key(id));
    }

    // 2. If that target lacks a key, an encrypted state stays in its store.
    let chosen = own.or(before.settings.target);
    let is_exposed =
        chosen.and_then(|id| before.targets.get(&id)).is_some_and(|one| !one.is_encrypted());
    if is_exposed && !source.location.key_file.is_empty() {
        backups.settings.version = backups.settings.version.saturating_add(1);
        own =
            Some(backups.add(&former, source.location.clone(), BackupPolicy::default(), chosen)?);
    }
    if own == keyspace.backup.target {
        return Ok(());
    }
    backups.count(keyspace, own);
    backups.store_changes(txn, &before)
}
