//! Decides how far the revision of a keyspace is *bumped* when it replaces an earlier keyspace with its name.
//!
//! Clients of the earlier keyspace reconnect by the name. If revisions were used again, their watches would miss writes, and their
//! compares would succeed for other values. So the new keyspace begins [`etcd::REVISION_BUMP`] above its data, and is compacted there.
//!
//! That is not enough if one backup is restored twice, because both results would begin at the same revision. So the catalog keeps a
//! *floor* for the names of deleted keyspaces: about the revision to which each was last bumped. Names share 4,096 rows, which bounds
//! the records. A shared row only makes a bump larger.

use etcd::{Error, REVISION_BUMP, Transaction};
use multiraft::RangeId;

use crate::read::{record, store};
use crate::{Catalog as _, Keyspace, Placed, RangeDescriptor, keys, keyspaces, used_names};

/// The leader of a keyspace reports its revision when that has grown by this much. So a bump from the floor skips all revisions that
/// clients have seen, even if the keyspace was bumped outside of the cluster, or has had billions of writes since its backup.
pub const REVISION_REPORT_STEP: u64 = REVISION_BUMP / 2;

/// How the list of ranges describes a root that [owes a bump](Keyspace::owes_bump).
pub const OWES_BUMP: &str = "has not bumped the revision since the last recovery";

impl Keyspace {
    /// Whether it is split, and its root has not reported the bump for its last recovery yet.
    #[must_use]
    pub fn owes_bump(&self) -> bool {
        self.is_split() && self.bumped_recoveries < self.recoveries
    }

    /// The number of its recoveries that may have changed one of its ranges. The catalog counts a forced range only at its end.
    #[must_use]
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn recoveries_with(&self, range: &RangeDescriptor) -> u64 {
        let is_forced = range.recovery.as_ref().is_some_and(|recovery| recovery.chosen != 0);
        // broken CountsOnlyEndedRecoveries: let is_forced = false;
        self.recoveries.saturating_add(is_forced.into())
    }
}

/// Stores the revision that the leader of a keyspace's first range has reported.
pub(crate) fn report(
    txn: &mut Transaction<'_>,
    range: RangeId,
    revision: u64,
) -> Result<(), Error> {
    match txn.placed(range)? {
        Some(Placed { keyspace, .. }) if keyspace.reported_revision < revision => {
            keyspaces::put(txn, &Keyspace { reported_revision: revision, ..keyspace })
        }
        _ => Ok(()),
    }
}

/// Stores that the root of a keyspace has bumped its revision after this number of recoveries.
pub(crate) fn confirm(txn: &mut Transaction<'_>, root: RangeId, count: u64) -> Result<(), Error> {
    let Some(Placed { keyspace, .. }) = txn.placed(root)? else { return Ok(()) };
    let bumped_recoveries = count.min(keyspace.recoveries);
    if bumped_recoveries <= keyspace.bumped_recoveries {
        return Ok(());
    }
    keyspaces::put(txn, &Keyspace { bumped_recoveries, ..keyspace })
}

/// The revision from which a bump begins for this name, unless the data has a higher one.
pub(crate) fn floor(txn: &Transaction<'_>, name: &str) -> Result<u64, Error> {
    Ok(record(txn, &keys::numbered(keys::FLOORS, used_names::row_of(name)))?.unwrap_or(0))
}

/// Remembers the floor of a keyspace that ends.
pub(crate) fn remember(txn: &mut Transaction<'_>, keyspace: &Keyspace) -> Result<(), Error> {
    // The leader may not have reported its last bumps. A recovery has up to three: it forces the root, the root announces it while a
    // range is down, and a transaction brings all ranges to one revision.
    let recovered = keyspace.recoveries.saturating_mul(3 * REVISION_BUMP);
    let reached = keyspace.first_revision.saturating_add(recovered).max(keyspace.reported_revision);
    if reached < REVISION_REPORT_STEP || reached <= floor(txn, &keyspace.name)? {
        return Ok(());
    }
    store(txn, &keys::numbered(keys::FLOORS, used_names::row_of(&keyspace.name)), &reached)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RangeRecovery;

    /// The chosen replica can lead before the catalog has counted its recovery. It must already refuse the old fencing tokens then.
    #[test]
    fn a_recovery_counts_as_soon_as_a_replica_is_chosen() {
        let keyspace = Keyspace { recoveries: 2, ..Keyspace::default() };
        for (chosen, expected) in [(None, 2), (Some(0), 2), (Some(7), 3)] {
            let recovery = chosen.map(|chosen| RangeRecovery { chosen, ..Default::default() });
            let range = RangeDescriptor { recovery, ..RangeDescriptor::default() };
            assert_eq!(keyspace.recoveries_with(&range), expected);
        }
    }

    #[test]
    fn every_variant_is_caught() {
        let mut search = broken::Search::new("bumps");
        search.variant("CountsOnlyEndedRecoveries", None, [0], |_| {
            a_recovery_counts_as_soon_as_a_replica_is_chosen();
            Ok(())
        });
        search.end();
    }
}
