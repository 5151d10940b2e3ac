//! What a node reports in a recovery about a right-hand range without data. Its left neighbour may still have the keys, in another shard.

use std::time::Duration;

use catalog::{Catalog as _, LogEnd, Placed};
use keyspace::split::DataSpan;
use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;

use super::RightHandMessage;
use crate::range::table::state_error;
use crate::split::SplitMessage;
use crate::{Fatal, Shard};

/// The answer of the neighbour.
#[derive(Clone, Copy)]
pub(crate) struct Examined {
    catalog_index: u64,
    /// Whether it keeps the keys of the right-hand range.
    is_covered: bool,
}

impl<E: Engine> Shard<E> {
    /// For a recovery: the report on a replica that a split has created, and that has no data. `None` while its left neighbour may
    /// still apply that split.
    pub(crate) fn uninitialized_right_hand(
        &mut self,
        placed: &Placed,
        examined: Option<Examined>,
    ) -> Option<LogEnd> {
        let Placed { keyspace, range } = placed;
        if self.backlog.is_lent(range.id()) {
            return None;
        }
        let nodes = &self.shared.node.nodes;
        let mut log = LogEnd { node: self.shared.config.node.0, ..LogEnd::default() };
        let remaining =
            range.placement.wanted().filter(|one| nodes.get(NodeId(one.node)).is_some());
        log.has_quorum = keyspace.splits_and_merges.reserved() == Some(range.id())
            && 2 * remaining.count() as u64 > range.right_hand_replicas;
        // The running split can still end by itself.
        if log.has_quorum {
            return Some(log);
        }
        // Another node has the keys, so the split stays. The neighbour here may need a snapshot, which waits for this recovery (P4).
        let mut reported = range.recovery.iter().flat_map(|recovery| recovery.logs.values());
        if reported.any(|other| other.node != log.node && other.term > 0) {
            return Some(log);
        }
        // The keys can only be in the left neighbour, which needs the sequencer to continue.
        let catalog = self.catalog();
        let usable = |id: Option<RangeId>| {
            catalog.descriptor(id?).ok()?.filter(|one| !one.placement.is_lost(&nodes.all))
        };
        let Some(left) = usable(range.sequencer()).and(usable(keyspace.range_before(range.id())))
        else {
            return Some(log);
        };
        if left.recovery.is_some() {
            return None;
        }

        let catalog_index = catalog.applied().index;
        if let Some(examined) = examined.filter(|one| one.catalog_index == catalog_index) {
            return Some(LogEnd { is_covered: examined.is_covered, ..log });
        }
        let question = RightHandMessage::Examine { left: left.id(), catalog_index };
        let shard = self.shared.config.settings.shards.of_descriptor(&left);
        self.shared.writes.exchange.offer(shard, SplitMessage::RightHand(range.id(), question));
        None
    }

    /// In the shard of the neighbour: answers, if that is possible yet. The right-hand range asks until it has an answer.
    pub(super) fn examine(
        &mut self,
        now: Duration,
        left: RangeId,
        right_hand: RangeId,
        catalog_index: u64,
    ) -> Result<(), Fatal> {
        self.wake(now, left)?;
        if self.catalog().applied().index == catalog_index
            && let Some((left, placed)) = self.placed(left)?.zip(self.placed(right_hand)?)
            && let Some(is_covered) = self.covers(&left.range, &placed.range)?
        {
            self.tell_right_hand(
                right_hand,
                RightHandMessage::Examined(Examined { catalog_index, is_covered }),
            );
        }
        Ok(())
    }

    /// Whether the local replica of a range keeps the keys of its right-hand range. `None` while it may still apply the split.
    fn covers(
        &self,
        left: &catalog::RangeDescriptor,
        right_hand: &catalog::RangeDescriptor,
    ) -> Result<Option<bool>, Fatal> {
        let Some(state) = self.sound_view(left.id()) else { return Ok(Some(false)) };
        let has_split = state.span_version() >= right_hand.span_version;
        if has_split || !self.serves(&left.placement) {
            return Ok(Some(false));
        }
        // If the neighbour has applied an entry of its new leader without the split, it keeps the keys. The catalog then undoes the split.
        let group = &self.groups[left.id()];
        let has_leader =
            group.leader.is_some_and(|leader| self.shared.node.nodes.get(leader).is_some());
        let span = DataSpan::of(&state).map_err(state_error)?.unwrap_or_default();
        let is_covered = !group.is_sequencer() && span.keys().contains(&right_hand.start);
        Ok((has_leader && state.applied().term == group.term.0).then_some(is_covered))
    }

    /// Takes the answer of the neighbour, in the shard of the right-hand range. Messages keep their order, so this range already has the
    /// keys of a split that precedes the answer.
    pub(super) fn examined(
        &mut self,
        now: Duration,
        right_hand: RangeId,
        examined: Examined,
    ) -> Result<(), Fatal> {
        if let Some(placed) = self.placed(right_hand)?.filter(|one| one.range.recovery.is_some())
            && self.recover_range(now, &placed, Some(examined))?
        {
            self.moves.unconverged.remove(&right_hand);
        }
        Ok(())
    }
}
