//! Which keyspaces accept *unscoped* certificates: those that name no keyspace.
//!
//! The common name of a certificate is a user in each keyspace that it reaches, and two tenants may have users with one name. So only
//! `default` accepts such a certificate by itself. Cluster version 1 cannot store the setting with which other keyspaces do, so all
//! keyspaces *tolerate* them at that version.
//!
//! A finalization must not lock clients out even for a moment. So its proposal stores a marker for each keyspace that should accept them,
//! under a key that the previous release never reads. The transaction that activates the version turns the markers into settings.

use cluster_version::ClusterVersion;
use keyspace::{Error, Transaction};

use crate::read::{all, record, store};
use crate::{Catalog, KeyspaceId, keys, keyspaces};

/// What a keyspace does with an unscoped certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnscopedAccess {
    /// It serves the client.
    Accepted,
    /// It serves the client until the upgrade is finalized.
    Tolerated,
    /// It refuses the client.
    Refused,
}

impl UnscopedAccess {
    /// That of the keyspace with this name, or `None` if it does not exist. `needed` is the version that the node knows to be final. After a
    /// restart, that may be later than the version in its catalog.
    ///
    /// # Errors
    /// If the catalog cannot be read.
    pub fn of(
        catalog: &impl Catalog,
        name: &str,
        needed: ClusterVersion,
    ) -> Result<Option<Self>, Error> {
        let Some(keyspace) = catalog.keyspace_named(name)? else { return Ok(None) };
        if keyspace.id() == KeyspaceId::DEFAULT || keyspace.settings.accept_unscoped_certificates()
        {
            return Ok(Some(Self::Accepted));
        }
        let version = catalog.version_record()?;
        // A new cluster has no clients that rely on version 1.
        if needed.max(version.target()) < ClusterVersion::SECOND && !version.is_initial() {
            return Ok(Some(Self::Tolerated));
        }
        let marker = record::<u64>(catalog, &keys::numbered(keys::ACCEPTING, keyspace.id))?;
        Ok(Some(if marker.is_some() { Self::Accepted } else { Self::Refused }))
    }
}

/// Lets these keyspaces accept unscoped certificates from version 2 on.
pub(crate) fn mark(txn: &mut Transaction<'_>, names: &[String]) -> Result<(), Error> {
    for name in names {
        let missing = || Error::Unsafe(format!("keyspace {name} does not exist"));
        let id = txn.keyspace_named(name)?.ok_or_else(missing)?.id;
        if KeyspaceId(id) != KeyspaceId::DEFAULT {
            store(txn, &keys::numbered(keys::ACCEPTING, id), &id)?;
        }
    }
    Ok(())
}

/// Deletes all markers, and returns their keyspaces.
pub(crate) fn take_markers(txn: &mut Transaction<'_>) -> Result<Vec<KeyspaceId>, Error> {
    let ids = all::<u64>(txn, keys::ACCEPTING)?;
    for &id in &ids {
        txn.delete(&keys::numbered(keys::ACCEPTING, id))?;
    }
    Ok(ids.into_iter().map(KeyspaceId).collect())
}

/// Turns the markers into settings, if the `active` version can store those.
pub(crate) fn apply_markers(
    txn: &mut Transaction<'_>,
    active: ClusterVersion,
) -> Result<(), Error> {
    if active < ClusterVersion::SECOND {
        return Ok(());
    }
    for id in take_markers(txn)? {
        // The keyspace may have been deleted during the finalization.
        if let Some(mut keyspace) = txn.keyspace(id)? {
            keyspace.settings.accept_unscoped_certificates = Some(true);
            keyspaces::put(txn, &keyspace)?;
        }
    }
    Ok(())
}
