//! Decides which snapshot to receive next, and where it is written.
//!
//! This member imports one snapshot for each priority of ranges at a time, from any peer, in the order of arrival. So a
//! range with a high priority does not wait for thousands of others. An import writes into the staging partition of
//! its range.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use multiraft::{RangeId, RangePriority};
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;

use crate::Token;
use crate::boot::{partitions_of, range_of};

/// The time after which a waiting snapshot is refused. Its sender tries again.
const OFFER_WAIT_MAX: Duration = Duration::from_secs(20);

/// Permission to import a snapshot. The driver must end the import with
/// [`Input::SnapshotStaged`](crate::Input::SnapshotStaged) or [`Input::ImportFailed`](crate::Input::ImportFailed).
pub struct ImportTarget<E: Engine> {
    /// The partition to write.
    pub partition: Arc<Partition<E>>,
    /// The limits of the new state.
    pub limits: mvcc::Limits,
}

/// The snapshots that peers send to this member.
#[derive(Default)]
pub(crate) struct Incoming {
    /// Waiting snapshots with their deadlines. The driver limits their number.
    offers: Vec<(RangeId, Token, Duration)>,
    /// The partitions of the running imports.
    running: BTreeMap<RangePriority, u64>,
}

impl Incoming {
    /// Whether a snapshot of this range waits or is being received.
    pub(crate) fn concerns(&self, range: RangeId) -> bool {
        self.uses(partitions_of(range)[1]) || self.offers.iter().any(|offer| offer.0 == range)
    }

    /// Whether an import writes to this partition.
    pub(crate) fn uses(&self, partition: u64) -> bool {
        self.running.values().any(|&other| other == partition)
    }

    pub(crate) fn offer(&mut self, now: Duration, range: RangeId, token: Token) {
        self.offers.push((range, token, now + OFFER_WAIT_MAX));
    }

    /// The offers that need not wait any longer, and whether each may begin. `reserve` claims the staging partition of a
    /// range if it is free, and `priority` is `None` if this node has no replica.
    pub(crate) fn answers(
        &mut self,
        now: Duration,
        priority: impl Fn(RangeId) -> Option<RangePriority>,
        mut reserve: impl FnMut(RangeId, RangePriority) -> bool,
    ) -> Vec<(RangeId, Token, bool)> {
        let mut answers = Vec::new();
        for (range, token, deadline) in std::mem::take(&mut self.offers) {
            match priority(range) {
                Some(priority)
                    if !self.running.contains_key(&priority) && reserve(range, priority) =>
                {
                    assert!(
                        !self.uses(partitions_of(range)[1]),
                        "a partition has one import at a time"
                    );
                    self.running.insert(priority, partitions_of(range)[1]);
                    answers.push((range, token, true));
                }
                Some(_) if now < deadline => self.offers.push((range, token, deadline)),
                _ => answers.push((range, token, false)),
            }
        }
        answers
    }

    /// Returns the priority with which the import has begun.
    pub(crate) fn end(&mut self, range: RangeId) -> RangePriority {
        let running = self.running.iter().find(|&(_, &partition)| range_of(partition) == range);
        let (&priority, _) = running.expect("the shard has permitted this import");
        self.running.remove(&priority);
        priority
    }
}
