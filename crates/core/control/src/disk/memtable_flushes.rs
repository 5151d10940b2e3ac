//! Decides when this member begins a memtable flush.
//!
//! A flush writes the memtables to the state engine. It is due when they have reached a total size, or when a time
//! has passed since the last one. All members receive the same data, so without coordination all of them would write at
//! the same time, and puts would have to wait for busy disks.
//!
//! Therefore the members stagger their flushes. The leader of the system range flushes when its flush is due. Its frames report its
//! *progress*: the fraction of the size or time until its next flush that it has reached. In a cluster of n members, the followers flush
//! when the leader's progress is 1/n, 2/n and so on. A follower that misses its turn flushes when its own progress is 1.5.

use std::time::Duration;

use multiraft::NodeId;

/// With a full disk, flushes are at least this frequent, because they allow the log to be truncated.
pub const INTERVAL_IF_FULL: Duration = Duration::from_millis(500);

/// The write rate counts as low if no flush was due for this time.
const FEW_WRITES_AFTER: Duration = Duration::from_secs(15);

/// The progress at which a flush is due. Progress is counted in thousandths.
const WHOLE: u32 = 1000;

/// With this progress, a follower does not wait for its turn any longer.
const LATE: u32 = WHOLE * 3 / 2;

/// Within its limits, the size of a flush is the size of the state divided by the first constant, plus `BYTES_PER_RANGE` for each awake
/// range.
const MEMTABLE_FLUSHES_PER_STATE: u64 = 16;
const BYTES_PER_RANGE: usize = 32 << 10;

/// When a flush is due.
#[derive(Clone, Copy, Debug)]
pub struct MemtableFlushConfig {
    /// The size of the memtables of all ranges together, if the member has little data.
    pub bytes_min: usize,
    /// The size of the memtables if the member has much data. Larger flushes need fewer LSM compactions, but more memory.
    pub bytes_max: usize,
    /// The time since the last flush.
    pub interval: Duration,
    /// The size of the memtables at which writes wait until a flush has ended. At least four times
    /// `bytes_max`.
    pub memtable_bytes_max: usize,
}

/// What the core knows about flushes.
#[derive(Default)]
pub(crate) struct MemtableFlushes {
    /// When this member began its last flush.
    begun_at: Duration,
    /// The progress of this member at the end of the last turn.
    pub(crate) progress: u32,
    /// The last progress that a peer has reported as leader.
    pub(crate) leader: Option<(NodeId, u32)>,
    /// The reported size of the state engine.
    pub(crate) state_bytes: u64,
}

impl MemtableFlushes {
    /// Whether the memtables fill so slowly that there is time for thorough LSM compactions.
    pub(crate) fn has_few_writes(&self, now: Duration) -> bool {
        now >= self.begun_at + FEW_WRITES_AFTER
    }

    /// The size of the memtables at which a flush is due.
    pub(crate) fn due_bytes(&self, facts: &MemtableFlushFacts) -> usize {
        let MemtableFlushConfig { bytes_min, bytes_max, .. } = facts.config;
        let by_size =
            usize::try_from(self.state_bytes / MEMTABLE_FLUSHES_PER_STATE).unwrap_or(bytes_max);
        (by_size + facts.ranges_awake * BYTES_PER_RANGE).max(bytes_min).min(bytes_max)
    }

    /// Whether to begin a round of flushes. A follower passes its `leader`, and its [turn](turn_after).
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn is_due(
        &self,
        now: Duration,
        facts: &MemtableFlushFacts,
        leader: Option<(NodeId, u32)>,
    ) -> bool {
        let own = self.progress_at(now, facts);
        let reported =
            self.leader.zip(leader).filter(|((reporter, _), (leader, _))| reporter == leader);
        // broken WaitsForReportOfLeader: let own = if reported.is_some() { own } else { 0 };
        match reported {
            Some(((_, progress), (_, turn))) if !facts.is_disk_full => is_turn(own, progress, turn),
            _ => own >= WHOLE,
        }
    }

    /// A round of flushes begins. It is empty if nothing has changed since the last one.
    pub(crate) fn begin(&mut self, now: Duration) {
        self.begun_at = now;
    }

    /// Returns this node's progress towards its next flush, by time or by size, whichever is higher. More than [`WHOLE`] if the flush is
    /// overdue.
    pub(crate) fn progress_at(&self, now: Duration, facts: &MemtableFlushFacts) -> u32 {
        let interval = facts.config.interval;
        let interval = if facts.is_disk_full { interval.min(INTERVAL_IF_FULL) } else { interval };
        let of = |part: u128, whole: u128| {
            u32::try_from(part * u128::from(WHOLE) / whole.max(1)).unwrap_or(u32::MAX)
        };
        let by_time = of(now.saturating_sub(self.begun_at).as_nanos(), interval.as_nanos());
        by_time.max(of(facts.memtable_bytes as u128, self.due_bytes(facts) as u128))
    }
}

/// What the time of the next flush depends on.
pub(crate) struct MemtableFlushFacts {
    pub(crate) config: MemtableFlushConfig,
    pub(crate) memtable_bytes: usize,
    pub(crate) ranges_awake: usize,
    pub(crate) is_disk_full: bool,
}

/// The progress of the leader at which it is the turn of the follower `own`.
pub(crate) fn turn_after(leader: NodeId, own: NodeId, nodes: &[placement::Node]) -> u32 {
    let place = 1 + nodes.iter().filter(|node| node.id != leader.0 && node.id < own.0).count();
    u32::try_from(WHOLE as usize * place / (1 + place).max(nodes.len())).unwrap_or(WHOLE)
}

/// Whether a follower writes now. `own` and `leader` are the progress of the two, and `turn` is the progress of the
/// leader at which it is the follower's turn.
fn is_turn(own: u32, leader: u32, turn: u32) -> bool {
    // A follower that flushed at its turn has since made about as much progress as the leader has since that turn. If it has half a cycle
    // more, it has not flushed yet.
    let has_written = |since_turn| own < since_turn + WHOLE / 2;
    own >= LATE || leader.checked_sub(turn).is_some_and(|since_turn| !has_written(since_turn))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three members receive the same data. Returns when each of them writes, in steps of the leader's way.
    fn writes(cycles: u32) -> [Vec<u32>; 3] {
        let turns = [WHOLE, WHOLE / 3, 2 * WHOLE / 3];
        let (mut progress, mut writes) = ([0; 3], [const { Vec::new() }; 3]);
        for step in 0..cycles * WHOLE {
            let leader = progress[0];
            for member in 0..3 {
                let is_due = match member {
                    0 => leader >= WHOLE,
                    _ => is_turn(progress[member], leader, turns[member]),
                };
                if is_due {
                    writes[member].push(step);
                    progress[member] = 0;
                }
                progress[member] += 1;
            }
        }
        writes
    }

    #[test]
    fn members_write_in_turns() {
        let writes = writes(10);
        for one in &writes {
            assert!(one.len() >= 8, "{writes:?}");
            assert!(one.windows(2).all(|pair| pair[1] - pair[0] <= 2 * WHOLE), "{writes:?}");
        }
        let mut all: Vec<u32> = writes.concat();
        all.sort_unstable();
        assert!(all.windows(2).all(|pair| pair[1] - pair[0] >= WHOLE / 4), "{writes:?}");
    }

    #[test]
    fn a_follower_without_reports_writes_late() {
        assert!(!is_turn(LATE - 1, 0, WHOLE / 3));
        assert!(is_turn(LATE, 0, WHOLE / 3));
    }
}
