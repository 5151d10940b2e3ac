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
//! - the pins of this member keep more than [`CoreSettings::snapshot_pinned_bytes_max`](crate::CoreSettings)
//!   together (the largest pin ends first), or the log has taken half of the free space on its disk. A follower that never catches up
//!   must not fill the leader's disk. The pin of a move may exceed the limit by the bytes that the move may send in the time of its
//!   snapshot. So a move of any size ends if clients write at less than half of that rate.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft::{NodeId, RangeId};
use raft::{Entry, LogIndex, PeerFlow, Raft, ReplicaId, RoleKind, Term};

use crate::{CoreConfig, SnapshotOut};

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
    /// For a move: when its snapshot has begun, and when it has ended.
    sending: Option<(Duration, Option<Duration>)>,
}

impl Pin {
    /// The size that counts for the limit of all pins.
    fn excess_bytes(&self, now: Duration, move_bytes_per_s: u64) -> usize {
        let time =
            |(began, ended): (_, Option<Duration>)| ended.unwrap_or(now).saturating_sub(began);
        let free =
            self.sending.map(time).unwrap_or_default().as_millis() * u128::from(move_bytes_per_s);
        self.bytes.saturating_sub(usize::try_from(free / 1000).unwrap_or(usize::MAX))
    }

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
pub(crate) struct Pins(BTreeMap<(RangeId, ReplicaId), Pin>);

impl Pins {
    /// Keeps the log after `position`, at which the state for the snapshot was read.
    pub(crate) fn pin(&mut self, now: Duration, out: &SnapshotOut, position: LogIndex) {
        let node = out.node;
        let term = out.send.term;
        let pin =
            Pin { node, term, position, bytes: 0, sending: out.is_move.then_some((now, None)) };
        self.0.insert((out.range, out.send.to), pin);
    }

    pub(crate) fn snapshot_ended(&mut self, now: Duration, range: RangeId, to: ReplicaId) {
        if let Some(Pin { sending: Some((_, ended)), .. }) = self.0.get_mut(&(range, to)) {
            *ended = Some(now);
        }
    }

    /// Returns whether there was a pin.
    pub(crate) fn remove(&mut self, range: RangeId, to: ReplicaId) -> bool {
        self.0.remove(&(range, to)).is_some()
    }

    pub(crate) fn remove_range(&mut self, range: RangeId) {
        self.0.retain(|&(other, _), _| other != range);
    }

    fn of(&self, range: RangeId) -> impl Iterator<Item = (ReplicaId, &Pin)> {
        let of = self.0.iter().filter(move |((of, _), _)| *of == range);
        of.map(|(&(_, to), pin)| (to, pin))
    }

    pub(crate) fn is_pinned(&self, range: RangeId) -> bool {
        self.of(range).next().is_some()
    }

    /// The index up to which the log may be truncated. `upto` is the index without pins.
    pub(crate) fn limit(&self, range: RangeId, raft: &Raft, upto: LogIndex) -> LogIndex {
        let held = self.of(range).filter_map(|(to, pin)| pin.holds(to, raft, upto));
        held.fold(upto, LogIndex::min)
    }

    /// The size that counts for the limit of the node.
    pub(crate) fn excess_bytes(&self, now: Duration, config: &CoreConfig) -> usize {
        self.0.values().map(|pin| pin.excess_bytes(now, config.settings.move_bytes_per_s)).sum()
    }

    /// Adds applied entries to the pins of their range, and ends the largest pins if they keep too much.
    pub(crate) fn applied(
        &mut self,
        now: Duration,
        range: RangeId,
        entries: &[Entry],
        config: &CoreConfig,
        other_shards_bytes: usize,
    ) {
        if !self.is_pinned(range) {
            return;
        }
        let bytes: usize = entries.iter().map(Entry::size_bytes).sum();
        for ((of, _), pin) in &mut self.0 {
            pin.bytes += if *of == range { bytes } else { 0 };
        }
        let excess = |pin: &Pin| pin.excess_bytes(now, config.settings.move_bytes_per_s);
        while self.excess_bytes(now, config) + other_shards_bytes
            > config.settings.snapshot_pinned_bytes_max
        {
            let most = self.0.iter().max_by_key(|(_, pin)| excess(pin)).map(|(&of, _)| of);
            let Some((range, to)) = most else { break };
            tracing::warn!(
                range = range.0,
                replica = format_args!("{:x}", to.get()),
                "the log that was kept for a snapshot is too large: truncating it, although the peer may need it"
            );
            self.0.remove(&(range, to));
        }
    }

    /// The position after which the log is kept for this replica.
    pub(crate) fn position(&self, range: RangeId, to: ReplicaId) -> Option<LogIndex> {
        self.0.get(&(range, to)).map(|pin| pin.position)
    }

    /// The range, the receiving replica and its node of each pin.
    pub(crate) fn all(&self) -> Vec<(RangeId, ReplicaId, NodeId)> {
        self.0.iter().map(|(&(range, to), pin)| (range, to, pin.node)).collect()
    }

    /// Ends the pins of a range that are no longer needed. Returns whether there were any.
    pub(crate) fn release(&mut self, range: RangeId, raft: &Raft, upto: LogIndex) -> bool {
        let before = self.0.len();
        self.0.retain(|&(of, to), pin| of != range || pin.holds(to, raft, upto).is_some());
        self.0.len() < before
    }

    /// Ends all pins, because the disk has too little free space.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}
