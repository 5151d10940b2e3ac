//! What the catalog does after a recovery that may have lost its own last entries (L4).
//!
//! The lost entries may have created ranges and jobs, whose ids remain in archives and on disks. So a recovery of the catalog begins a new
//! *recovery epoch*, in which each counter skips all ids that it may have assigned. The lost entries may themselves include such a skip, so
//! the new values come from the clock where possible, like [the revision of a fork](keyspace::timelines).

use keyspace::timelines::CLOCK_ORIGIN_MS;
use keyspace::{Error, Transaction};

use crate::read::count;

/// Each counter skips at least this much, whatever the clock shows.
const SKIPPED_MIN: u64 = 1_000_000;

/// The highest id that is taken from the clock. A clock that is further ahead is wrong, and ids must remain exact as JavaScript numbers.
const CLOCK_ID_MAX: u64 = 1 << 42;

/// A value above all that a counter may have reached since it had the value `last`.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn skip(last: u64, unix_time_s: u64) -> u64 {
    // broken ReusesLostIds: return last;
    let of_clock = unix_time_s.saturating_mul(1000).saturating_sub(CLOCK_ORIGIN_MS);
    last.saturating_add(SKIPPED_MIN).max(of_clock.min(CLOCK_ID_MAX))
}

/// Begins a recovery epoch.
pub(crate) fn begin(txn: &mut Transaction<'_>, unix_time_s: u64) -> Result<(), Error> {
    let recovery_epoch = count(txn, |counts| {
        counts.last_job = skip(counts.last_job, unix_time_s);
        counts.last_range = skip(counts.last_range, unix_time_s);
        counts.last_range
    })?;
    crate::backups::begin_recovery_epoch(txn, recovery_epoch)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_S: u64 = 1_800_000_000;

    #[test]
    fn a_second_recovery_of_one_state_skips_the_ids_of_the_first() {
        assert!(skip(7, NOW_S + 60) > skip(7, NOW_S) + 50_000);
        for wrong_s in [0, u64::MAX] {
            let first = skip(7, wrong_s);
            assert!((first + SKIPPED_MIN..1 << 53).contains(&skip(first, wrong_s)));
        }
    }

    #[test]
    fn every_variant_is_caught() {
        let mut search = broken::Search::new("recovery epochs");
        search.variant("ReusesLostIds", None, [0], |_| {
            a_second_recovery_of_one_state_skips_the_ids_of_the_first();
            Ok(())
        });
        search.end();
    }
}
