//! Applies an entry that changes the span of its range (P4, P5).
//!
//! 1. The range stops before the entry. Reads continue.
//! 2. It [borrows](super::loans) the partition of the right-hand range. As soon as the engine is free, it flushes the memtable of the
//!    range, and then writes the entry, both without a budget.
//! 3. The uninitialized replica of the right-hand range receives its state like a snapshot. If this node leads the old range, the new
//!    replica campaigns at once.
//!
//! INVARIANT: One write takes the keys from the old range and gives them to the right-hand range. So no crash separates the two.

use std::sync::Arc;
use std::time::Duration;

use catalog::RangeDescriptor;
use keyspace::split::WriteId;
use multiraft::RangeId;
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use mvcc::{AppliedMark, Done, RightHand, State};
use raft::multi::Hosted as _;
use raft::{LogPosition, Membership, ReplicaId, Restored};

use super::loans::Destination;
use crate::boot::partitions_of;
use crate::range::size::RowBytes;
use crate::range::table::state_error;
use crate::task::Then;
use crate::{Fatal, Shard, Task, TaskKind, membership_row, stored_membership};

/// The initial state of the first replicas of a range that a split has created.
pub fn right_hand_state(range: &RangeDescriptor) -> RightHand {
    let (key, value) = membership_row(&Membership::of_voters(
        range.right_hand_replica_ids().filter_map(ReplicaId::new),
    ));
    let LogPosition { index, term } = Restored::BOOTSTRAPPED_AT;
    RightHand {
        partition: partitions_of(range.id())[0],
        applied: AppliedMark { index: index.0, term: term.0 },
        meta: vec![(key, value.unwrap_or_default())],
    }
}

impl<E: Engine> Shard<E> {
    /// Starts the memtable flush or the write for one waiting entry. The engine must be free.
    pub(crate) fn schedule_split_or_merge(&mut self) {
        for range in self.shared.split_merge.applying.clone() {
            let Some((entry, split_or_merge)) =
                self.groups.get(range).and_then(|group| group.applying.split_or_merge.clone())
            else {
                // The replica has ended, or a snapshot has replaced its state.
                self.shared.split_merge.applying.remove(&range);
                continue;
            };
            let right_hand = match self.destination(range) {
                None => continue,
                Some(Destination::Nowhere) => None,
                Some(Destination::RightHand(right_hand)) => Some(right_hand),
            };
            let lender = right_hand.as_ref().and(split_or_merge.right_hand_id());
            let machine = &mut self.groups.get_mut(range).expect("the range is awake").machine;
            let id = WriteId { term: entry.term.0, index: entry.index.0 };
            let own = machine.state().engine().number();
            let Some(write) = machine.begin_split_or_merge(id, *split_or_merge, right_hand) else {
                // The write renumbers files, so a flush must first empty the memtable (P5).
                self.write_now(range);
                break;
            };
            if let Some(right_hand) = lender {
                self.use_loan(right_hand);
            }
            let task = Task::new(TaskKind::SplitOrMerge, move || {
                let _blame = crate::Blame::on(range);
                let done = write()?;
                Ok(Box::new(move |core: &mut Shard<E>, now| {
                    core.jobs_done(now, Vec::new(), &[])?;
                    core.split_or_merge_written(now, range, done)?;
                    if let Some(right_hand) = lender {
                        core.return_loan(range, right_hand);
                    }
                    Ok(())
                }) as Then<E>)
            });
            self.start_write(task, own);
            break;
        }
    }

    pub(crate) fn has_split_or_merge_to_apply(&self) -> bool {
        !self.shared.split_merge.applying.is_empty()
    }

    /// Continues the old range after the write.
    fn split_or_merge_written(
        &mut self,
        now: Duration,
        range: RangeId,
        done: Done,
    ) -> Result<(), Fatal> {
        let Some(group) = self.groups.get_mut(range) else { return Ok(()) };
        let old_version = group.machine.view().span_version();
        let Some((applied, retired)) =
            group.machine.end_split_or_merge(now, done).map_err(state_error)?
        else {
            return Ok(());
        };
        let (entry, _) =
            group.applying.split_or_merge.take().expect("the range has waited for the write");
        assert_eq!(
            group.machine.applied().index,
            entry.index.0,
            "P5: one write applies the whole entry"
        );
        group.row_bytes = RowBytes::Unknown;
        group.used_at = now;
        // Only the last step of a merge changes the span.
        if group.machine.view().span_version() != old_version || !group.is_data_range() {
            group.split_policy.forget();
            self.shared.split_merge.applied += 1;
        }
        self.shared.split_merge.applying.remove(&range);
        self.shared.output.tasks.push(Task::free(retired));
        // In the first split, the range becomes a sequencer without an election (P1).
        let is_first = !group.is_data_range();
        if is_first {
            self.connect_range(now, range, None)?;
        }
        let mut turn = self.turn(range).expect("the range is awake");
        if is_first && turn.group.serving {
            turn.lead_sequencer();
        }
        turn.entry_applied(now, entry, false, applied)?;
        turn.applied_up_to(now, entry.index)
    }

    /// Starts the uninitialized replica of a right-hand range from the state that the write has given to it. `leads` says whether this node
    /// leads the old range.
    pub(super) fn bootstrap_right_hand(
        &mut self,
        now: Duration,
        right_hand: RangeId,
        leads: bool,
    ) -> Result<(), Fatal> {
        let partition = Partition::new(Arc::clone(&self.engine), partitions_of(right_hand)[0]);
        // The catalog may have deleted the right-hand range during the write.
        let Some(mut turn) = self.turn(right_hand) else { return Ok(()) };
        let state = State::open_with(partition.into(), turn.shared.limits(right_hand).state)
            .map_err(state_error)?;
        let membership = stored_membership(&state.view())?;
        assert_eq!(
            turn.group.machine.applied().index,
            0,
            "P4: only an uninitialized replica inherits keys"
        );
        turn.stage_at(Restored::BOOTSTRAPPED_AT, state.into());
        turn.raft_mut().bootstrap(now, membership);

        turn.group.used_at = now;
        let output = self.shared.store.flush();
        self.take(now, output)?;
        // The keys have no leader now, so the node of their old one does not wait for a timeout. A message shows that another replica
        // has been faster.
        let early = self.shared.split_merge.right_hand_ranges.release(right_hand);
        if leads && early.is_empty() {
            self.raft_input(right_hand, now, raft::Input::Campaign)?;
        }
        self.moves.unconverged.insert(right_hand);
        for (from, envelope) in early {
            self.receive(now, from, envelope)?;
        }
        Ok(())
    }
}
