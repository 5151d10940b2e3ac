//! Lets the shard of a splitting range write the partition of its heir, which can belong to another shard.
//!
//! ```text
//!     shard of the old range                           shard of the heir
//!     stops before the entry   ------- Borrow ------>  waits until nothing uses the partition
//!                              <------ Lent ---------  (or refuses, because the heir is not blank)
//!     writes both partitions   ------- Returned ---->  starts the replica with these keys
//! ```
//!
//! INVARIANT: While a partition is lent, its shard neither reads, replaces nor clears it. The replica stays blank, and a recovery
//! gets no report on it, because the old range may already have given it the keys.
//!
//! A loan is only in memory. A crash ends both shards, and the write is atomic (P5).

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::Catalog as _;
use multiraft::RangeId;
use mvcc::Heir;
use mvcc::engine::Engine;
use raft::LogIndex;

use super::heir_state;
use crate::range::table::state_error;
use crate::split::SplitMessage;
use crate::{Fatal, Shard, ShardId};

/// A message between the shard of an heir and that of its left neighbour.
pub(crate) enum HeirMessage {
    Borrow(Borrower),
    Lent(Destination),
    /// Ends a loan that was not used.
    Unused,
    /// Ends a loan after the write. This node `leads` the old range, or not.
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

/// A range that waits for the partition of its heir.
#[derive(Clone, Copy)]
pub(crate) struct Borrower {
    shard: ShardId,
    root: RangeId,
}

/// Where the keys go that a range gives away.
#[derive(Clone)]
pub(crate) enum Destination {
    /// This node drops them. If it needs them, it gets a snapshot of the heir.
    Nowhere,
    Heir(Heir),
}

/// How far the shard of the old range has come.
enum Borrowed {
    Asked,
    Answered(Destination),
    Writing,
}

/// Both sides of the loans of a shard, by heir. The backlog knows which partitions are lent.
#[derive(Default)]
pub(crate) struct Loans {
    borrowed: BTreeMap<RangeId, Borrowed>,
    requested: BTreeMap<RangeId, Borrower>,
}

/// The shard of the old range.
impl<E: Engine> Shard<E> {
    /// The heir that gets the keys of the entry for which a range waits. A damaged replica gives its keys to none.
    pub(in crate::split) fn heir_of(&self, range: RangeId) -> Option<RangeId> {
        let group = self.groups.get(range).filter(|group| !group.is_damaged)?;
        let (_, resize) = group.applying.resize.as_ref()?;
        resize.heir_id()
    }

    /// Asks for the partitions that waiting entries need, and lends those that are free. The core calls this in each turn.
    pub(crate) fn tend_loans(&mut self, now: Duration) -> Result<(), Fatal> {
        let super::Resizing { applying, loans, .. } = &self.shared.resizing;
        if applying.is_empty() && loans.borrowed.is_empty() && loans.requested.is_empty() {
            return Ok(());
        }
        self.borrow()?;
        self.deliver_split_messages(now)?;
        self.lend(now)
    }

    fn borrow(&mut self) -> Result<(), Fatal> {
        let applying = self.shared.resizing.applying.iter();
        let wanted: BTreeMap<_, _> =
            applying.filter_map(|&range| Some((self.heir_of(range)?, range))).collect();
        let last_range = self.catalog().counts().map_err(state_error)?.last_range;
        for (&heir, &range) in &wanted {
            // This shard must know of the split before it applies the entry. Otherwise it would send snapshots too early (P4).
            if heir.0 <= last_range && !self.shared.resizing.loans.borrowed.contains_key(&heir) {
                self.shared.resizing.loans.borrowed.insert(heir, Borrowed::Asked);
                let borrower =
                    Borrower { shard: self.shared.shard, root: self.groups[range].first_range() };
                self.tell_heir(heir, HeirMessage::Borrow(borrower));
            }
        }
        // The replica has ended, or a snapshot has replaced its state.
        let mut unused = Vec::new();
        self.shared.resizing.loans.borrowed.retain(|&heir, borrowed| match borrowed {
            Borrowed::Answered(destination) if !wanted.contains_key(&heir) => {
                if matches!(destination, Destination::Heir(_)) {
                    unused.push(heir);
                }
                false
            }
            _ => true,
        });
        for heir in unused {
            self.tell_heir(heir, HeirMessage::Unused);
        }
        Ok(())
    }

    /// Where the keys of a waiting entry go. `None` until the shard of the heir has answered.
    pub(super) fn destination(&self, range: RangeId) -> Option<Destination> {
        let Some(heir) = self.heir_of(range) else { return Some(Destination::Nowhere) };
        match self.shared.resizing.loans.borrowed.get(&heir)? {
            Borrowed::Answered(destination) => Some(destination.clone()),
            Borrowed::Asked | Borrowed::Writing => None,
        }
    }

    /// The write begins. The loan lasts until its end, whatever becomes of the old range.
    pub(super) fn use_loan(&mut self, heir: RangeId) {
        self.shared.resizing.loans.borrowed.insert(heir, Borrowed::Writing);
    }

    pub(super) fn return_loan(&mut self, parent: RangeId, heir: RangeId) {
        self.shared.resizing.loans.borrowed.remove(&heir);
        self.tell_heir(heir, HeirMessage::Returned { leads: self.ranges.led.contains(&parent) });
    }

    pub(super) fn tell_heir(&mut self, heir: RangeId, message: HeirMessage) {
        let shard = self.shared.config.settings.shards.of_data_range(heir);
        self.shared.writes.exchange.send(shard, SplitMessage::Heir(heir, message));
    }
}

/// The shard of the heir.
impl<E: Engine> Shard<E> {
    /// Whether a range on this node has reached the split that creates this heir.
    pub(crate) fn is_inheriting(&self, heir: RangeId) -> bool {
        self.backlog.is_lent(heir) || self.shared.resizing.loans.requested.contains_key(&heir)
    }

    fn lend(&mut self, now: Duration) -> Result<(), Fatal> {
        for (heir, Borrower { shard, root }) in self.shared.resizing.loans.requested.clone() {
            // The heir must not open its state during the write.
            self.wake(now, heir)?;
            let Some(destination) = self.decide_loan(heir, root).map_err(state_error)? else {
                continue;
            };
            if matches!(destination, Destination::Heir(_)) {
                self.backlog.lend(heir);
            }
            self.shared.resizing.loans.requested.remove(&heir);
            self.shared
                .writes
                .exchange
                .send(shard, SplitMessage::Heir(heir, HeirMessage::Lent(destination)));
        }
        Ok(())
    }

    /// `None` while the replica of the heir does not exist yet, or its partitions are in use.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn decide_loan(
        &self,
        id: RangeId,
        root: RangeId,
    ) -> Result<Option<Destination>, keyspace::Error> {
        let catalog = self.catalog();
        let Some(heir) = catalog.descriptor(id)? else {
            // The heir was merged again, or the catalog of this shard lags.
            return Ok(catalog.was_deleted(id)?.then_some(Destination::Nowhere));
        };
        // Only the first replicas of the heir inherit. A late node may have lost its replica since, or may have got another one.
        let own = heir.placement.on(self.shared.config.node.0);
        let inherits = own.is_some_and(|own| {
            heir.heir_ids().contains(&own.id) && own.state() != placement::ReplicaState::Removed
        });
        if !inherits || self.erasures.is_running(id) || heir.root() != Some(root) {
            return Ok(Some(Destination::Nowhere));
        }
        if !self.groups.contains(id) {
            return Ok(None);
        }
        // A snapshot of the heir is newer than the keys of this split (P4).
        let is_blank = self.raft_of(id).last().index == LogIndex(0);
        // broken OverwritesNewerHeir: let is_blank = true;
        if !is_blank {
            return Ok(Some(Destination::Nowhere));
        }
        let [own, staging] = crate::boot::partitions_of(id);
        let is_in_use = self.backlog.uses(own) || self.incoming.uses(staging);
        // broken LendsPartitionInUse: let is_in_use = false;
        Ok((!is_in_use).then(|| Destination::Heir(heir_state(&heir))))
    }

    pub(in crate::split) fn receive_for_heir(
        &mut self,
        now: Duration,
        heir: RangeId,
        message: HeirMessage,
    ) -> Result<(), Fatal> {
        let loans = &mut self.shared.resizing.loans;
        match message {
            HeirMessage::Borrow(borrower) => {
                let before = loans.requested.insert(heir, borrower);
                assert!(before.is_none(), "an heir has one borrower, which asks once");
            }
            HeirMessage::Lent(destination) => {
                let before = loans.borrowed.insert(heir, Borrowed::Answered(destination));
                assert!(matches!(before, Some(Borrowed::Asked)), "a request has one answer");
            }
            HeirMessage::Unused => self.end_loan(heir),
            HeirMessage::Returned { leads } => {
                self.end_loan(heir);
                self.found_heir(now, heir, leads)?;
            }
            HeirMessage::Examine { left, catalog_index } => {
                self.examine(now, left, heir, catalog_index)?
            }
            HeirMessage::Examined(examined) => self.examined(now, heir, examined)?,
        }
        Ok(())
    }
}
