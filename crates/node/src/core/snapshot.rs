//! Log truncation, and snapshots between members.

use std::time::Duration;

use etcd::Machine;
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use raft::{Body, LogIndex, LogPosition, Message, RoleKind, SendSnapshot, SnapshotMeta};
use store::{Envelope, NodeId, RangeId};

use super::group::Turn;
use super::long::Applying;
use super::size::RowBytes;
use super::{Core, Fatal, SnapshotOut, Task, stored_membership};

/// A received snapshot that consensus has not accepted yet.
pub(super) struct Staged<E: Engine> {
    position: LogPosition,
    state: Box<mvcc::State<Partition<E>>>,
}

/// Returns the position of a snapshot of `view`, and the message that precedes its data.
///
/// # Errors
/// Returns an error message if the view is older than requested or cannot be read.
pub fn snapshot_message(
    out: &SnapshotOut,
    view: &mvcc::View,
) -> Result<(LogPosition, Envelope), String> {
    let applied = view.applied();
    let position = LogPosition::new(applied.index, applied.term);
    if position.index < out.send.at_least {
        return Err(format!("the state is at {position}, but {} is needed", out.send.at_least));
    }
    let membership = stored_membership(view)?;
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
    /// Truncates the log up to what is durable in the state. Keeps entries for slow followers, and for those that are
    /// receiving a snapshot.
    pub(super) fn cut(&mut self, now: Duration) -> Result<(), Fatal> {
        let raft = self.raft();
        let upto = self.shared.pins.limit(self.group.range, raft, self.cuttable());
        let Some(term) = raft.term_at(upto).filter(|_| upto > raft.truncated().index) else {
            return Ok(());
        };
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
    fn stage(&mut self, envelope: &Envelope, state: Box<mvcc::State<Partition<E>>>) -> bool {
        let Body::InstallSnapshot { snapshot, .. } = &envelope.message.body else { return false };
        self.group.staged = Some(Staged { position: snapshot.position, state });
        true
    }

    /// Replaces the state with that of a snapshot, because consensus has accepted it.
    pub(super) fn install(&mut self, snapshot: &SnapshotMeta) -> Result<(), Fatal> {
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
        self.set_nodes(&snapshot.membership);
        self.shared.list_changes.is_replaced |= self.group.range == self.shared.config.system_range;
        self.shared.output.replaced.push(self.group.range);
        self.shared.members_changed.insert(self.group.range);
        self.proposal_applied(snapshot.position.index, snapshot.position.term);
        self.give_confirmed();
        Ok(())
    }
}

impl<E: Engine> Core<E> {
    /// Truncates the log of a range.
    pub(super) fn cut(&mut self, now: Duration, range: RangeId) -> Result<(), Fatal> {
        self.turn(range).map_or(Ok(()), |mut turn| turn.cut(now))
    }

    /// Requests a snapshot for a follower that needs entries which are no longer in the log.
    pub(super) fn send_snapshot(&mut self, range: RangeId, send: SendSnapshot) {
        let Some(replica) = self.shared.store.replica(range) else { return };
        let Some(node) = replica.node_of(send.to) else { return };
        let from = replica.raft().id();
        let is_learner = replica.raft().membership().learners.contains(&send.to);
        let is_move = is_learner && range != self.shared.config.system_range;
        // A new snapshot replaces the previous one.
        self.shared.pins.remove(range, send.to);
        self.outgoing.push(
            self.shared.store.priority(range),
            SnapshotOut { range, node, send, from, is_move },
        );
    }

    /// Whether the result of a snapshot still matters. The next leader sends its own snapshots.
    pub(super) fn awaits(&self, out: &SnapshotOut) -> bool {
        let raft = self.shared.store.replica(out.range).map(store::Replica::raft);
        raft.is_some_and(|raft| raft.role() == RoleKind::Leader && raft.term() == out.send.term)
    }

    /// Returns the state to send, or `None` if the snapshot is no longer needed. The request may have waited for long.
    pub(super) fn snapshot_view(&mut self, out: &SnapshotOut) -> Option<mvcc::View> {
        if !self.awaits(out) {
            return None;
        }
        let view = self.machine_of(out.range)?.view();
        assert!(
            view.applied().index >= self.raft_of(out.range).truncated().index.0,
            "the log continues the snapshot"
        );
        if !self.shared.is_disk_full() {
            self.shared.pins.pin(out, LogIndex(view.applied().index));
        }
        Some(view)
    }

    /// Processes a complete snapshot. Consensus decides whether to install it.
    pub(super) fn snapshot_staged(
        &mut self,
        now: Duration,
        from: NodeId,
        envelope: Envelope,
        state: Box<mvcc::State<Partition<E>>>,
    ) -> Result<(), Fatal> {
        let range = envelope.range;
        assert!(self.incoming.uses(state.engine().number()), "the core has chosen the partition");
        if self.turn(range).is_some_and(|mut turn| turn.stage(&envelope, state)) {
            self.shared.store.receive(now, from, envelope)?;
            let output = self.shared.store.flush();
            self.take(now, output)?;
            // The state is still here if consensus has rejected it.
            if let Some(group) = self.groups.get_mut(range) {
                group.staged = None;
            }
        }
        self.import_ended(range);
        Ok(())
    }
}
