//! A leader keeps the log that a follower needs after it has installed a snapshot.
//!
//! Sending a snapshot can take long, and writes continue meanwhile. If the leader truncated its log as usual, the
//! follower would install the snapshot, miss the entries that come after it, and need another snapshot, for as long as
//! writes are fast. So a *pin* keeps the log after the snapshot's position. It begins when the leader reads the state
//! for the snapshot. It ends when the follower receives entries from the log again and has everything that would be
//! truncated. Entries that the follower has acknowledged may be truncated earlier.
//!
//! A pin also ends when
//!
//! - the snapshot fails, or the follower needs a new one;
//! - the follower is removed, or becomes unreachable after it has received the whole snapshot;
//! - leadership ends, because the next leader sends a snapshot of its own if it has to;
//! - the pins of this member keep more than [`CoreConfig::pinned_bytes_max`](super::CoreConfig::pinned_bytes_max)
//!   together (the largest pin ends first), or the disk is full. A follower that never catches up must not fill the
//!   leader's disk.

use std::collections::BTreeMap;
use std::time::Duration;

use mvcc::engine::Engine;
use raft::{Entry, LogIndex, PeerFlow, Raft, ReplicaId, RoleKind, SnapshotOutcome, Term};
use store::{NodeId, RangeId};

use super::group::Turn;
use super::{Core, Fatal, SnapshotOut};

/// The part of the log that is kept for one snapshot.
#[derive(Clone, Copy, Debug)]
struct Pin {
    /// The node that receives the snapshot.
    node: NodeId,
    /// The term of the leader that sends it.
    term: Term,
    /// The position of the snapshot. Entries after it are kept.
    position: LogIndex,
    /// Size of the entries that were applied after the state was read for the snapshot.
    bytes: usize,
}

impl Pin {
    /// The index after which the log must be kept, or `None` if the pin has ended. `upto` is the index up to which the
    /// log would be truncated without pins.
    fn holds(&self, to: ReplicaId, raft: &Raft, upto: LogIndex) -> Option<LogIndex> {
        if raft.role() != RoleKind::Leader || raft.term() != self.term {
            return None;
        }
        let peer = raft.peers().find(|peer| peer.id == to)?;
        let beyond = peer.matched > self.position || peer.matched >= raft.last().index;
        let kept = self.position.max(peer.matched);
        assert!(raft.truncated().index <= kept, "the log contains the entries after a snapshot");
        let fed = peer.flow == PeerFlow::Replicate && beyond && peer.matched >= upto;
        (!fed).then_some(kept)
    }
}

/// The pins of all ranges of this member. There are few at any time, because a peer receives one snapshot after the
/// other.
#[derive(Debug, Default)]
pub(super) struct Pins(BTreeMap<(RangeId, ReplicaId), Pin>);

impl Pins {
    /// Keeps the log after `position`, at which the state for the snapshot was read.
    pub(super) fn pin(&mut self, out: &SnapshotOut, position: LogIndex) {
        let (node, term) = (out.node, out.send.term);
        let pin = Pin { node, term, position, bytes: 0 };
        self.0.insert((out.range, out.send.to), pin);
    }

    /// Returns whether there was a pin.
    pub(super) fn remove(&mut self, range: RangeId, to: ReplicaId) -> bool {
        self.0.remove(&(range, to)).is_some()
    }

    pub(super) fn remove_range(&mut self, range: RangeId) {
        self.0.retain(|&(other, _), _| other != range);
    }

    fn of(&self, range: RangeId) -> impl Iterator<Item = (ReplicaId, &Pin)> {
        let of = self.0.iter().filter(move |((of, _), _)| *of == range);
        of.map(|(&(_, to), pin)| (to, pin))
    }

    pub(super) fn is_pinned(&self, range: RangeId) -> bool {
        self.of(range).next().is_some()
    }

    /// The index up to which the log may be truncated. `upto` is the index without pins.
    pub(super) fn limit(&self, range: RangeId, raft: &Raft, upto: LogIndex) -> LogIndex {
        let held = self.of(range).filter_map(|(to, pin)| pin.holds(to, raft, upto));
        held.fold(upto, LogIndex::min)
    }

    /// Adds applied entries to the pins of their range, and ends the largest pins if they keep too much.
    pub(super) fn applied(&mut self, range: RangeId, entries: &[Entry], bytes_max: usize) {
        if !self.is_pinned(range) {
            return;
        }
        let bytes: usize = entries.iter().map(Entry::size_bytes).sum();
        for ((of, _), pin) in &mut self.0 {
            pin.bytes += if *of == range { bytes } else { 0 };
        }
        while self.0.values().map(|pin| pin.bytes).sum::<usize>() > bytes_max {
            let most = self.0.iter().max_by_key(|(_, pin)| pin.bytes).map(|(&of, _)| of);
            let Some((range, to)) = most else { break };
            tracing::warn!(
                range = range.0,
                replica = format_args!("{:x}", to.get()),
                "the log that was kept for a snapshot is too large: truncating it, although the peer may need it"
            );
            self.0.remove(&(range, to));
        }
    }

    /// Ends all pins, because the disk is full.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

impl<E: Engine> Turn<'_, E> {
    /// The index up to which the log may be truncated, without regard to pins. Entries for slow followers are kept.
    pub(super) fn cuttable(&self) -> LogIndex {
        let durable = self.group.machine.state().durable().index;
        // With a full disk, slow followers receive a snapshot instead.
        let kept = match self.shared.is_disk_full() {
            true => 0,
            false => self.shared.limits(self.group.range).catchup_entries,
        };
        // An entry that a quorum has on disk may be applied, and written by a checkpoint, before it is durable in this
        // member's own log. The log is never truncated beyond what is durable in it.
        LogIndex(durable.saturating_sub(kept)).min(self.raft().durable())
    }

    /// Ends the pins that are no longer needed, and truncates the log.
    fn unpin(&mut self, now: Duration) -> Result<(), Fatal> {
        let (range, upto) = (self.group.range, self.cuttable());
        let over = |(to, pin): (ReplicaId, &Pin)| {
            pin.holds(to, self.raft(), upto).is_none().then_some((range, to))
        };
        let over: Vec<_> = self.shared.pins.of(range).filter_map(over).collect();
        for (range, to) in &over {
            self.shared.pins.remove(*range, *to);
        }
        if over.is_empty() { Ok(()) } else { self.cut(now) }
    }
}

impl<E: Engine> Core<E> {
    /// The position after which the log is kept for a snapshot to this replica, if there is a pin.
    #[must_use]
    pub fn pinned(&self, range: RangeId, to: ReplicaId) -> Option<LogIndex> {
        self.shared.pins.0.get(&(range, to)).map(|pin| pin.position)
    }

    /// Whether the log of a range is kept for a snapshot.
    pub(super) fn has_pin(&self, range: RangeId) -> bool {
        self.shared.pins.0.keys().any(|&(pinned, _)| pinned == range)
    }

    /// Ends the pins that are no longer needed, in all ranges that had an event.
    pub(super) fn unpin_stepped(&mut self, now: Duration) -> Result<(), Fatal> {
        let has_pins = !self.shared.pins.0.is_empty();
        assert!(
            !(has_pins && self.shared.is_disk_full()),
            "a full disk keeps no log for snapshots"
        );
        let ranges = self.shared.pins.0.keys().map(|&(range, _)| range);
        let mut stepped: Vec<RangeId> =
            ranges.filter(|&range| self.stepped.contains(range)).collect();
        stepped.dedup();
        for range in stepped {
            if let Some(mut turn) = self.turn(range) {
                turn.unpin(now)?;
            }
        }
        Ok(())
    }

    /// A snapshot was delivered, or has failed.
    pub(super) fn snapshot_sent(
        &mut self,
        now: Duration,
        range: RangeId,
        to: ReplicaId,
        outcome: SnapshotOutcome,
    ) -> Result<(), Fatal> {
        self.raft_input(range, now, raft::Input::SnapshotSent { to, outcome })?;
        if outcome == SnapshotOutcome::Failed && self.shared.pins.remove(range, to) {
            self.cut(now, range)?;
        }
        Ok(())
    }

    /// A peer is unreachable. Ends its pins, except those of snapshots that are still being sent: their stream reports
    /// its own end.
    pub(super) fn unpin_lost(&mut self, now: Duration, node: NodeId) -> Result<(), Fatal> {
        let pins: Vec<_> = self.shared.pins.0.iter().map(|(&of, &pin)| (of, pin)).collect();
        for ((range, to), _) in pins.into_iter().filter(|(_, pin)| pin.node == node) {
            let raft = self.shared.store.replica(range).map(store::Replica::raft);
            let peer = raft.and_then(|raft| raft.peers().find(|peer| peer.id == to));
            if peer.is_none_or(|peer| peer.flow != PeerFlow::Snapshot) {
                self.shared.pins.remove(range, to);
                self.cut(now, range)?;
            }
        }
        Ok(())
    }
}
