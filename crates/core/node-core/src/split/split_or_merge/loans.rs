//! Lets the shard of a splitting range write the partition of its right-hand range, which can belong to another shard.
//!
//! ```text
//!     shard of the old range                           shard of the right-hand range
//!     stops before the entry   ------- Borrow ------>  waits until nothing uses the partition
//!                              <------ Lent ---------  (or refuses, because the right-hand range is initialized)
//!     writes both partitions   ------- Returned ---->  starts the replica with these keys
//! ```
//!
//! INVARIANT: While a partition is lent, its shard neither reads, replaces nor clears it. The replica stays uninitialized, and a recovery
//! gets no report on it, because the old range may already have given it the keys.
//!
//! A loan is only in memory. A crash ends both shards, and the write is atomic (P5).

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::Catalog as _;
use multiraft::RangeId;
use mvcc::RightHand;
use mvcc::engine::Engine;
use raft::LogIndex;

use super::right_hand_state;
use crate::range::table::state_error;
use crate::split::SplitMessage;
use crate::{Fatal, Shard, ShardId};

/// A message between the shard of a right-hand range and that of its left neighbour.
pub(crate) enum RightHandMessage {
    Borrow(Borrower),
    Lent(Destination),
    /// Ends a loan that was not used.
    Unused,
    /// Ends a loan after the write. `leads` says whether this node leads the old range.
    Returned {
        leads: bool,
    },
    /// In a recovery: does the neighbour keep the keys? The question and its answer hold for one index of the catalog.
    Examine {
        left: RangeId,
        catalog_index: u64,
    },
    Examined(super::recovery::Examined),
}

/// A range that waits for the partition of its right-hand range.
#[derive(Clone, Copy)]
pub(crate) struct Borrower {
    shard: ShardId,
    sequencer: RangeId,
}

/// Where the keys go that a range gives away.
#[derive(Clone)]
pub(crate) enum Destination {
    /// This node drops them. If it needs them, it gets a snapshot of the right-hand range.
    Nowhere,
    RightHand(RightHand),
}

/// How far the shard of the old range has come.
enum Borrowed {
    Asked,
    Answered(Destination),
    Writing,
}

/// Both sides of the loans of a shard, by right-hand range. The backlog knows which partitions are lent.
#[derive(Default)]
pub(crate) struct Loans {
    borrowed: BTreeMap<RangeId, Borrowed>,
    requested: BTreeMap<RangeId, Borrower>,
}

/// The shard of the old range.
impl<E: Engine> Shard<E> {
    /// The right-hand range that gets the keys of the entry for which a range waits. A corrupt replica gives its keys to none.
    pub(in crate::split) fn right_hand_of(&self, range: RangeId) -> Option<RangeId> {
        let group = self.groups.get(range).filter(|group| !group.is_corrupt)?;
        let (_, split_or_merge) = group.applying.split_or_merge.as_ref()?;
        split_or_merge.right_hand_id()
    }

    /// Asks for the partitions that waiting entries need, and lends those that are free. The core calls this in each turn.
    pub(crate) fn reconcile_loans(&mut self, now: Duration) -> Result<(), Fatal> {
        let super::SplitMergeState { applying, loans, .. } = &self.shared.split_merge;
        if applying.is_empty() && loans.borrowed.is_empty() && loans.requested.is_empty() {
            return Ok(());
        }
        self.borrow()?;
        self.deliver_split_messages(now)?;
        self.lend(now)
    }

    fn borrow(&mut self) -> Result<(), Fatal> {
        let applying = self.shared.split_merge.applying.iter();
        let wanted: BTreeMap<_, _> =
            applying.filter_map(|&range| Some((self.right_hand_of(range)?, range))).collect();
        let last_range = self.catalog().counts().map_err(state_error)?.last_range;
        for (&right_hand, &range) in &wanted {
            // This shard must know of the split before it applies the entry. Otherwise it would send snapshots too early (P4).
            if right_hand.0 <= last_range
                && !self.shared.split_merge.loans.borrowed.contains_key(&right_hand)
            {
                self.shared.split_merge.loans.borrowed.insert(right_hand, Borrowed::Asked);
                let borrower = Borrower {
                    shard: self.shared.shard,
                    sequencer: self.groups[range].first_range(),
                };
                self.tell_right_hand(right_hand, RightHandMessage::Borrow(borrower));
            }
        }
        // The replica has ended, or a snapshot has replaced its state.
        let mut unused = Vec::new();
        self.shared.split_merge.loans.borrowed.retain(|&right_hand, borrowed| match borrowed {
            Borrowed::Answered(destination) if !wanted.contains_key(&right_hand) => {
                if matches!(destination, Destination::RightHand(_)) {
                    unused.push(right_hand);
                }
                false
            }
            _ => true,
        });
        for right_hand in unused {
            self.tell_right_hand(right_hand, RightHandMessage::Unused);
        }
        Ok(())
    }

    /// Where the keys of a waiting entry go. `None` until the shard of the right-hand range has answered.
    pub(super) fn destination(&self, range: RangeId) -> Option<Destination> {
        let Some(right_hand) = self.right_hand_of(range) else { return Some(Destination::Nowhere) };
        match self.shared.split_merge.loans.borrowed.get(&right_hand)? {
            Borrowed::Answered(destination) => Some(destination.clone()),
            Borrowed::Asked | Borrowed::Writing => None,
        }
    }

    /// The write begins. The loan lasts until its end, whatever becomes of the old range.
    pub(super) fn use_loan(&mut self, right_hand: RangeId) {
        self.shared.split_merge.loans.borrowed.insert(right_hand, Borrowed::Writing);
    }

    pub(super) fn return_loan(&mut self, parent: RangeId, right_hand: RangeId) {
        self.shared.split_merge.loans.borrowed.remove(&right_hand);
        self.tell_right_hand(
            right_hand,
            RightHandMessage::Returned { leads: self.ranges.led.contains(&parent) },
        );
    }

    pub(super) fn tell_right_hand(&mut self, right_hand: RangeId, message: RightHandMessage) {
        let shard = self.shared.config.settings.shards.of_data_range(right_hand);
        self.shared.writes.exchange.send(shard, SplitMessage::RightHand(right_hand, message));
    }
}

/// The shard of the right-hand range.
impl<E: Engine> Shard<E> {
    /// Whether a range on this node has reached the split that creates this right-hand range.
    pub(crate) fn is_inheriting(&self, right_hand: RangeId) -> bool {
        self.backlog.is_lent(right_hand)
            || self.shared.split_merge.loans.requested.contains_key(&right_hand)
    }

    fn lend(&mut self, now: Duration) -> Result<(), Fatal> {
        for (right_hand, Borrower { shard, sequencer }) in
            self.shared.split_merge.loans.requested.clone()
        {
            // The right-hand range must not open its state during the write.
            self.wake(now, right_hand)?;
            let Some(destination) = self.decide_loan(right_hand, sequencer).map_err(state_error)?
            else {
                continue;
            };
            if matches!(destination, Destination::RightHand(_)) {
                self.backlog.lend(right_hand);
            }
            self.shared.split_merge.loans.requested.remove(&right_hand);
            self.shared.writes.exchange.send(
                shard,
                SplitMessage::RightHand(right_hand, RightHandMessage::Lent(destination)),
            );
        }
        Ok(())
    }

    /// Decides where the keys for the right-hand range `id` go. `None` while its replica does not exist yet, or its partitions are in use.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn decide_loan(
        &self,
        id: RangeId,
        sequencer: RangeId,
    ) -> Result<Option<Destination>, keyspace::Error> {
        let catalog = self.catalog();
        let Some(right_hand) = catalog.descriptor(id)? else {
            // The right-hand range was merged again, or the catalog of this shard lags.
            return Ok(catalog.was_deleted(id)?.then_some(Destination::Nowhere));
        };
        // Only the first replicas of the right-hand range inherit. A late node may have lost its replica since, or may have got another one.
        let own = right_hand.placement.on(self.shared.config.node.0);
        let inherits = own.is_some_and(|own| {
            right_hand.right_hand_replica_ids().contains(&own.id)
                && own.state() != placement::ReplicaState::Removed
        });
        if !inherits || self.erasures.is_running(id) || right_hand.sequencer() != Some(sequencer) {
            return Ok(Some(Destination::Nowhere));
        }
        if !self.groups.contains(id) {
            return Ok(None);
        }
        // A snapshot of the right-hand range is newer than the keys of this split (P4).
        let is_uninitialized = self.raft_of(id).last().index == LogIndex(0);
        // broken OverwritesNewerRightHand: let is_uninitialized = true;
        if !is_uninitialized {
            return Ok(Some(Destination::Nowhere));
        }
        let [own, staging] = crate::boot::partitions_of(id);
        let is_in_use = self.backlog.uses(own) || self.incoming.uses(staging);
        // broken LendsPartitionInUse: let is_in_use = false;
        Ok((!is_in_use).then(|| Destination::RightHand(right_hand_state(&right_hand))))
    }

    pub(in crate::split) fn receive_for_right_hand(
        &mut self,
        now: Duration,
        right_hand: RangeId,
        message: RightHandMessage,
    ) -> Result<(), Fatal> {
        let loans = &mut self.shared.split_merge.loans;
        match message {
            RightHandMessage::Borrow(borrower) => {
                let before = loans.requested.insert(right_hand, borrower);
                assert!(before.is_none(), "a right-hand range has one borrower, which asks once");
            }
            RightHandMessage::Lent(destination) => {
                let before = loans.borrowed.insert(right_hand, Borrowed::Answered(destination));
                assert!(matches!(before, Some(Borrowed::Asked)), "a request has one answer");
            }
            RightHandMessage::Unused => self.end_loan(right_hand),
            RightHandMessage::Returned { leads } => {
                self.end_loan(right_hand);
                self.bootstrap_right_hand(now, right_hand, leads)?;
            }
            RightHandMessage::Examine { left, catalog_index } => {
                self.examine(now, left, right_hand, catalog_index)?
            }
            RightHandMessage::Examined(examined) => self.examined(now, right_hand, examined)?,
        }
        Ok(())
    }
}
