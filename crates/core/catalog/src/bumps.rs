//! Counts the recoveries of a keyspace, and the [forks](keyspace::timelines) that must follow them.

use keyspace::timelines::{Fork, TimelineCause};
use keyspace::{Error, Transaction};
use multiraft::RangeId;

use crate::{Catalog as _, Keyspace, Placed, RangeDescriptor, keyspaces};

/// How the list of ranges describes a sequencer that [owes a bump](Keyspace::owes_bump).
pub const OWES_BUMP: &str = "has not bumped the revision since the last recovery";

impl Keyspace {
    /// The fork that follows a recovery, or a copy of the cluster. See [`Fork::new`].
    #[must_use]
    pub fn recovery_fork(&self, time_ms: u64, seed: u64) -> Fork {
        let cause = if self.copy_nonce.is_some() {
            TimelineCause::ByCopy
        } else {
            TimelineCause::ByRecovery
        };
        Fork {
            first_timeline: Some(self.origin),
            spares_copy: self.follow_job != 0,
            ..Fork::new(cause, time_ms, seed)
        }
    }

    /// Whether it is split, and its sequencer has not reported the bump for its last recovery yet.
    #[must_use]
    pub fn owes_bump(&self) -> bool {
        self.is_split() && self.bumped_recoveries < self.recoveries
    }

    /// Returns the number of recoveries of this keyspace that may have changed `range`. This includes a running recovery that has forced
    /// the range, which the catalog counts only when it ends.
    #[must_use]
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn recoveries_with(&self, range: &RangeDescriptor) -> u64 {
        let is_forced = range.recovery.as_ref().is_some_and(|recovery| recovery.chosen != 0);
        // broken CountsOnlyEndedRecoveries: let is_forced = false;
        self.recoveries.saturating_add(is_forced.into())
    }
}

/// Stores that the first range of a keyspace has bumped its revision after this number of recoveries, or after a copy of the cluster.
pub(crate) fn confirm(txn: &mut Transaction<'_>, first: RangeId, count: u64) -> Result<(), Error> {
    let Some(Placed { keyspace: before, .. }) = txn.placed(first)? else { return Ok(()) };
    let mut keyspace = before.clone();
    keyspace.bumped_recoveries = count.min(before.recoveries).max(before.bumped_recoveries);
    if !before.is_split() || (before.owes_bump() && !keyspace.owes_bump()) {
        keyspace.copy_nonce = None;
    }
    if keyspace == before { Ok(()) } else { keyspaces::put(txn, &keyspace) }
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
