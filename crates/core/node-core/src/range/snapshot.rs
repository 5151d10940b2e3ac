//! Log truncation, and snapshots between members.

use std::time::Duration;

use catalog::SYSTEM_RANGE;
use keyspace::Machine;
use multiraft::Envelope;
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use raft::{Body, LogIndex, LogPosition, Message, SnapshotMeta};

use crate::range::Turn;
use crate::range::long::Applying;
use crate::range::size::RowBytes;
use crate::{Fatal, MembershipError, SnapshotOut, Task, stored_membership};

/// A received snapshot that consensus has not accepted yet.
pub(crate) struct Staged<E: Engine> {
    position: LogPosition,
    state: Box<mvcc::State<Partition<E>>>,
}

/// Why a view cannot be sent as a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotViewError {
    /// The view is from before the recipient became a member. A later view can be sent.
    #[error("the state is at {position}, but {needed} is needed")]
    TooOld {
        /// The last entry that the view contains.
        position: LogPosition,
        /// The index that the recipient needs.
        needed: LogIndex,
    },
    /// The view has no valid membership.
    #[error(transparent)]
    Membership(#[from] MembershipError),
}

/// Returns the position of a snapshot of `view`, and the message that precedes its data.
///
/// # Errors
/// See [`SnapshotViewError`].
pub fn snapshot_message(
    out: &SnapshotOut,
    view: &mvcc::View,
) -> Result<(LogPosition, Envelope), SnapshotViewError> {
    let applied = view.applied();
    let position = LogPosition::new(applied.index, applied.term);
    let membership = stored_membership(view)?;
    // Consensus asks for the latest membership. But an undecided write before it may wait for a quorum that includes the recipient.
    if position.index < out.send.at_least && !membership.contains(out.send.to) {
        return Err(SnapshotViewError::TooOld { position, needed: out.send.at_least });
    }
    let snapshot = Box::new(SnapshotMeta { position, membership });
    let message = Message {
        from: out.from,
        to: out.send.to,
        term: out.send.term,
        body: Body::InstallSnapshot { session: out.send.session, snapshot },
    };
    Ok((position, Envelope { range: out.range, message }))
}

impl<E: Engine> Turn<'_, E> {
    /// The index up to which the log may be truncated, without regard to pins. Entries for slow followers are kept.
    pub(crate) fn truncation_limit(&self) -> LogIndex {
        let durable = self.group.machine.state().durable().index;
        // Without free space, slow followers receive a snapshot instead.
        let kept = match self.shared.is_disk_full() || self.shared.node.marks.is_log_too_long {
            true => 0,
            false => self.shared.limits(self.group.range).catchup_entries,
        };
        let mut limit = durable.saturating_sub(kept);
        // Entries have any size, so their number does not bound the log. A long one keeps only what is about to be sent.
        if self.shared.node.marks.is_log_long {
            // A follower that has stopped may keep its flow. It has then acknowledged nothing since the last truncation.
            let truncated = self.raft().truncated().index;
            let fed = self
                .raft()
                .peers()
                .filter(|peer| peer.flow == raft::PeerFlow::Replicate && peer.matched > truncated);
            limit = limit.max(fed.map(|peer| peer.matched.0).fold(durable, u64::min));
        }
        // An entry that a quorum has on disk may be applied, and written by a memtable flush, before it is durable in this
        // member's own log. The log is never truncated beyond what is durable in it.
        LogIndex(limit).min(self.raft().durable())
    }

    /// Ends the pins that are no longer needed, and truncates the log.
    pub(crate) fn unpin(&mut self, now: Duration) -> Result<(), Fatal> {
        let range = self.group.range;
        let upto = self.truncation_limit();
        let raft = self.shared.store.replica(range).expect("a group has its replica").raft();
        if self.shared.pins.release(range, raft, upto) { self.truncate_log(now) } else { Ok(()) }
    }

    /// Truncates the log up to what is durable in the state. Keeps entries for slow followers, and for those that are
    /// receiving a snapshot.
    pub(crate) fn truncate_log(&mut self, now: Duration) -> Result<(), Fatal> {
        let raft = self.raft();
        let upto = self.shared.pins.limit(self.group.range, raft, self.truncation_limit());
        if upto <= raft.truncated().index {
            return Ok(());
        }
        let Some(term) = raft.term_at(upto) else { return Ok(()) };
        assert!(
            upto.0 <= self.group.machine.state().durable().index,
            "the engine contains what is truncated"
        );
        assert!(upto <= raft.durable(), "a truncation does not overtake a write");
        let position = LogPosition { index: upto, term };
        self.raft_mut().step(now, raft::Input::Truncate(position))?;
        self.shared.output.truncate.push((self.group.range, position));
        Ok(())
    }

    /// Keeps the state of a received snapshot until consensus accepts it. Returns false if the message is not a
    /// snapshot.
    pub(crate) fn stage(
        &mut self,
        envelope: &Envelope,
        state: Box<mvcc::State<Partition<E>>>,
    ) -> bool {
        let Body::InstallSnapshot { snapshot, .. } = &envelope.message.body else { return false };
        self.shared.split_merge.right_hand_ranges.release(self.group.range);
        self.stage_at(snapshot.position, state);
        true
    }

    /// Keeps a state until consensus reports a snapshot at its position.
    pub(crate) fn stage_at(
        &mut self,
        position: LogPosition,
        state: Box<mvcc::State<Partition<E>>>,
    ) {
        self.group.staged = Some(Staged { position, state });
    }

    /// Replaces the state with that of a snapshot, because consensus has accepted it.
    pub(crate) fn install(&mut self, snapshot: &SnapshotMeta) -> Result<(), Fatal> {
        let staged =
            self.group.staged.take_if(|staged| staged.position == snapshot.position).ok_or_else(
                || Fatal::State("consensus accepted a snapshot that was not received".to_owned()),
            )?;
        self.retire();
        let machine = Machine::open(*staged.state, self.group.machine.config().clone());
        assert_eq!(
            machine.applied().index,
            snapshot.position.index.0,
            "the driver has checked the state"
        );
        assert!(machine.applied() > self.group.machine.applied(), "a snapshot undoes no entry");
        let replaced = std::mem::replace(&mut self.group.machine, machine);
        self.shared.output.tasks.push(Task::free(replaced));
        // The snapshot contains all committed entries that are not applied yet.
        self.group.applying = Applying::default();
        self.group.row_bytes = RowBytes::Unknown;
        self.group.split_policy.forget();
        self.set_nodes(&snapshot.membership);
        self.shared.catalog_changes.is_replaced |= self.group.range == SYSTEM_RANGE;
        self.read_check(false)?;
        self.shared.output.replaced.push(self.group.range);
        self.proposal_applied(snapshot.position.index, snapshot.position.term, None);
        self.complete_confirmed_reads();
        Ok(())
    }
}
