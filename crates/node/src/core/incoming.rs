//! Decides which snapshot to receive next, and where it is written.
//!
//! This member imports one snapshot for each priority of ranges at a time, from any peer, in the order of arrival. So a
//! range with a high priority does not wait for thousands of others. An import writes into the staging partition of
//! its range.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use store::{RangeId, RangePriority};

use super::{Core, Fatal, Token};
use crate::boot::{partitions_of, range_of};

/// The time after which a waiting snapshot is refused. Its sender tries again.
const OFFER_WAIT_MAX: Duration = Duration::from_secs(20);

/// Permission to import a snapshot. The driver must end the import with
/// [`Input::SnapshotStaged`](super::Input::SnapshotStaged) or [`Input::ImportFailed`](super::Input::ImportFailed).
pub struct ImportTarget<E: Engine> {
    /// The partition to write.
    pub partition: Arc<Partition<E>>,
    /// The limits of the new state.
    pub limits: mvcc::Limits,
}

/// The snapshots that peers send to this member.
#[derive(Default)]
pub(super) struct Incoming {
    /// Waiting snapshots with their deadlines. The driver limits their number.
    offers: Vec<(RangeId, Token, Duration)>,
    /// The partitions of the running imports.
    running: BTreeMap<RangePriority, u64>,
}

impl Incoming {
    /// Whether a snapshot of this range waits or is being received.
    pub(super) fn concerns(&self, range: RangeId) -> bool {
        self.uses(partitions_of(range)[1]) || self.offers.iter().any(|offer| offer.0 == range)
    }

    /// Whether an import writes to this partition.
    pub(super) fn uses(&self, partition: u64) -> bool {
        self.running.values().any(|&other| other == partition)
    }
}

impl<E: Engine> Core<E> {
    pub(super) fn snapshot_offered(
        &mut self,
        now: Duration,
        range: RangeId,
        token: Token,
    ) -> Result<(), Fatal> {
        self.wake(now, range)?;
        self.incoming.offers.push((range, token, now + OFFER_WAIT_MAX));
        Ok(())
    }

    /// Answers the offers that need not wait any longer.
    pub(super) fn schedule_imports(&mut self, now: Duration) {
        for (range, token, deadline) in std::mem::take(&mut self.incoming.offers) {
            match self.begin_import(range) {
                None if now < deadline && self.groups.contains(range) => {
                    self.incoming.offers.push((range, token, deadline));
                }
                target => self.shared.output.imports.push((token, target)),
            }
        }
    }

    /// Returns `None` if this member has no replica of the range, if another import is running, or if the staging
    /// partition is still in use.
    fn begin_import(&mut self, range: RangeId) -> Option<ImportTarget<E>> {
        let [_, number] = partitions_of(range);
        self.partition_in_use(range).filter(|&used| used != number)?;
        let priority = self.shared.store.priority(range);
        if self.incoming.running.contains_key(&priority) || !self.backlog.reserve(number) {
            return None;
        }
        assert!(!self.incoming.uses(number), "a partition has one import at a time");
        self.incoming.running.insert(priority, number);
        self.ranges.partitions.insert(number);
        let partition = Arc::new(Partition::new(Arc::clone(&self.engine), number));
        Some(ImportTarget { partition, limits: self.shared.limits(range).state })
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn import_failed(&mut self, range: RangeId) {
        // broken IgnoresFailedImport: return;
        self.import_ended(range);
    }

    /// Allows the next import. Moves the snapshot later, or clears it if it was not installed.
    pub(super) fn import_ended(&mut self, range: RangeId) {
        let running = self.incoming.running.remove(&self.shared.store.priority(range));
        assert_eq!(running.map(range_of), Some(range), "the core has permitted this import");
        self.empty_staging(range);
    }
}
