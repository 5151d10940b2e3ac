//! Snapshots (Raft §7).
//!
//! A leader sends a snapshot to a peer that needs entries from before the start of the leader's log. The driver
//! transfers the data. This module only processes the description of a snapshot: its position and membership.

use std::sync::Arc;

use crate::error::Stopped;
use crate::progress::Flow;
use crate::types::{Event, LogIndex, ReplicaId, Session, SnapshotMeta, SnapshotOutcome};

use super::Raft;
use super::deliver::Delivery;

/// The receiver's part.
impl Raft {
    /// Installs a snapshot, unless the log already contains its last entry.
    pub(super) fn on_install_snapshot(
        &mut self,
        from: ReplicaId,
        session: Session,
        snapshot: SnapshotMeta,
    ) -> Result<(), Stopped> {
        let position = snapshot.position;
        self.check_committed(position)?;
        if position.index <= self.log.committed() {
            self.acknowledge(from, session, self.log.committed());
            return Ok(());
        }
        if self.log.holds(position) {
            self.log.commit_to(position.index);
            self.acknowledge(from, session, position.index);
            return Ok(());
        }
        if !snapshot.membership.contains(self.config.id) {
            // The snapshot is from before this replica became a member. The leader has requested a later one.
            return Ok(());
        }
        self.install(snapshot);
        self.acknowledge(from, session, position.index);
        Ok(())
    }

    /// See [`Hosted::bootstrap`](crate::multi::Hosted::bootstrap).
    pub(crate) fn bootstrap(&mut self, now: std::time::Duration, membership: crate::Membership) {
        let position = crate::Restored::BOOTSTRAPPED_AT;
        if self.log.last_index() > LogIndex(0) || !membership.contains(self.config.id) {
            return;
        }
        self.advance_to(now);
        if self.term < position.term {
            self.become_follower(position.term, None);
        }
        self.install(SnapshotMeta { position, membership });
        self.reset_election_deadline();
    }

    /// Replaces the log and the membership.
    fn install(&mut self, snapshot: SnapshotMeta) {
        assert!(!self.is_leader(), "a leader only appends (Raft §5.3)");
        assert!(snapshot.position.term <= self.term, "no entry has a future term");
        let index = snapshot.position.index;
        self.log.reset(snapshot.position);
        self.writes.reset();
        self.delivery = Delivery::default();
        self.last_change_max = index;
        self.membership_at = index;
        self.membership = Arc::new(snapshot.membership.clone());
        let membership = snapshot.membership.clone();
        self.out.events.push(Event::Membership { index, membership });
        self.accepted_snapshot = Some(Box::new(snapshot));
    }
}

/// The leader's part.
impl Raft {
    pub(super) fn on_snapshot_sent(&mut self, to: ReplicaId, outcome: SnapshotOutcome) {
        let last = self.log.last_index();
        let Some(peer) = self.peer_mut(to) else { return };
        if peer.flow != Flow::Snapshot {
            return;
        }
        let next = match outcome {
            SnapshotOutcome::Delivered(index) => index.min(last).max(peer.matched).next(),
            SnapshotOutcome::Failed => peer.matched.next(),
        };
        peer.probe_from(next.max(LogIndex(1)));
        // Continue when the peer acknowledges the snapshot, or responds to a heartbeat.
        peer.pause();
    }
}
