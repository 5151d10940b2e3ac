//! Applies an entry that changes the span of its range (P4, P5).
//!
//! 1. The range stops before the entry. Reads continue.
//! 2. It [borrows](super::loans) the partition of the heir. As soon as the engine is free, it writes a checkpoint of the range, and then
//!    the entry, both without a budget.
//! 3. The blank replica of the heir receives its state like a snapshot. If this node leads the old range, it campaigns at once.
//!
//! INVARIANT: One write takes the keys from the old range and gives them to the heir. So no crash separates the two.

use std::sync::Arc;
use std::time::Duration;

use catalog::RangeDescriptor;
use keyspace::split::WriteId;
use multiraft::RangeId;
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use mvcc::{AppliedMark, Done, Heir, State};
use raft::multi::Hosted as _;
use raft::{LogPosition, Membership, ReplicaId, Restored};

use super::loans::Destination;
use crate::boot::partitions_of;
use crate::range::size::RowBytes;
use crate::range::table::state_error;
use crate::task::Then;
use crate::{Fatal, Shard, Task, TaskKind, membership_row, stored_membership};

/// Where the first replicas of a range begin that a split has created.
pub fn heir_state(range: &RangeDescriptor) -> Heir {
    let (key, value) =
        membership_row(&Membership::of_voters(range.heir_ids().filter_map(ReplicaId::new)));
    let LogPosition { index, term } = Restored::FOUNDED_AT;
    Heir {
        partition: partitions_of(range.id())[0],
        applied: AppliedMark { index: index.0, term: term.0 },
        meta: vec![(key, value.unwrap_or_default())],
    }
}

impl<E: Engine> Shard<E> {
    /// Starts the checkpoint or the write for one waiting entry. The engine must be free.
    pub(crate) fn schedule_resize(&mut self) {
        for range in self.shared.resizing.applying.clone() {
            let Some((entry, resize)) =
                self.groups.get(range).and_then(|group| group.applying.resize.clone())
            else {
                // The replica has ended, or a snapshot has replaced its state.
                self.shared.resizing.applying.remove(&range);
                continue;
            };
            let heir = match self.destination(range) {
                None => continue,
                Some(Destination::Nowhere) => None,
                Some(Destination::Heir(heir)) => Some(heir),
            };
            let lender = heir.as_ref().and(resize.heir_id());
            let machine = &mut self.groups.get_mut(range).expect("the range is awake").machine;
            let id = WriteId { term: entry.term.0, index: entry.index.0 };
            let own = machine.state().engine().number();
            let Some(write) = machine.begin_resize(id, *resize, heir) else {
                // The write renumbers files, so a checkpoint must first empty the memtable (P5).
                self.write_now(range);
                break;
            };
            if let Some(heir) = lender {
                self.use_loan(heir);
            }
            let task = Task::new(TaskKind::Resize, move || {
                let _blame = crate::Blame::on(range);
                let done = write()?;
                Ok(Box::new(move |core: &mut Shard<E>, now| {
                    core.jobs_done(now, Vec::new(), &[])?;
                    core.resized(now, range, done)?;
                    if let Some(heir) = lender {
                        core.return_loan(range, heir);
                    }
                    Ok(())
                }) as Then<E>)
            });
            self.start_write(task, own);
            break;
        }
    }

    pub(crate) fn has_resize_to_apply(&self) -> bool {
        !self.shared.resizing.applying.is_empty()
    }

    /// Continues the old range after the write.
    fn resized(&mut self, now: Duration, range: RangeId, done: Done) -> Result<(), Fatal> {
        let Some(group) = self.groups.get_mut(range) else { return Ok(()) };
        let old_version = group.machine.view().span_version();
        let Some((applied, retired)) = group.machine.end_resize(now, done).map_err(state_error)?
        else {
            return Ok(());
        };
        let (entry, _) = group.applying.resize.take().expect("the range has waited for the write");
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
            self.shared.resizing.applied += 1;
        }
        self.shared.resizing.applying.remove(&range);
        self.shared.output.tasks.push(Task::free(retired));
        // In the first split, the range becomes a root without an election (P1).
        let is_first = !group.is_data_range();
        if is_first {
            self.connect_range(now, range, None)?;
        }
        let mut turn = self.turn(range).expect("the range is awake");
        if is_first && turn.group.serving {
            turn.lead_root();
        }
        turn.entry_applied(now, entry, false, applied)?;
        turn.applied_up_to(now, entry.index)
    }

    /// Starts the blank replica of an heir from the state that the write has given to it. This node `leads` the old range, or not.
    pub(super) fn found_heir(
        &mut self,
        now: Duration,
        heir: RangeId,
        leads: bool,
    ) -> Result<(), Fatal> {
        let partition = Partition::new(Arc::clone(&self.engine), partitions_of(heir)[0]);
        // The catalog may have deleted the heir during the write.
        let Some(mut turn) = self.turn(heir) else { return Ok(()) };
        let state = State::open_with(partition.into(), turn.shared.limits(heir).state)
            .map_err(state_error)?;
        let membership = stored_membership(&state.view())?;
        assert_eq!(turn.group.machine.applied().index, 0, "P4: only a blank replica inherits keys");
        turn.stage_at(Restored::FOUNDED_AT, state.into());
        turn.raft_mut().found(now, membership);

        turn.group.used_at = now;
        let output = self.shared.store.flush();
        self.take(now, output)?;
        // The keys have no leader now, so the node of their old one does not wait for a timeout. A message shows that another replica
        // has been faster.
        let early = self.shared.resizing.heirs.release(heir);
        if leads && early.is_empty() {
            self.raft_input(heir, now, raft::Input::Campaign)?;
        }
        self.moves.unsettled.insert(heir);
        for (from, envelope) in early {
            self.receive(now, from, envelope)?;
        }
        Ok(())
    }
}
