//! Decides when this member begins a checkpoint.
//!
//! A checkpoint writes the memtables to the state engine. It is due when they have reached a total size, or when a time
//! has passed since the last one. All members receive the same data, so without coordination all of them would write at
//! the same time, and puts would have to wait for busy disks.
//!
//! Therefore the members take turns. The leader writes when its checkpoint is due, and reports in its frames how much
//! of the way to its next checkpoint it has covered (its *progress*). In a cluster of n members, the followers write
//! when the leader has covered 1/n, 2/n and so on. A follower that misses its turn writes when it has covered the way
//! one and a half times. Here, the leader is that of the system range.

use std::time::Duration;

use multiraft::NodeId;

/// With a full disk, checkpoints are at least this frequent, because they allow the log to be truncated.
pub const INTERVAL_IF_FULL: Duration = Duration::from_millis(500);

/// There are few writes if no checkpoint was due for this time.
const FEW_WRITES_AFTER: Duration = Duration::from_secs(15);

/// The way from one checkpoint to the next. Progress is counted in thousandths.
const WHOLE: u32 = 1000;

/// With this progress, a follower does not wait for its turn any longer.
const LATE: u32 = WHOLE * 3 / 2;

/// Within its limits, a checkpoint has this fraction of the size of the data, and this many bytes for each awake range.
const CHECKPOINTS_PER_STATE: u64 = 16;
const BYTES_PER_RANGE: usize = 32 << 10;

/// When a checkpoint is due.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointConfig {
    /// The size of the memtables of all ranges together, if the member has little data.
    pub bytes_min: usize,
    /// The same with much data. Larger checkpoints need fewer merges, and more memory.
    pub bytes_max: usize,
    /// The time since the last checkpoint.
    pub interval: Duration,
    /// The size of the memtables at which writes wait until a checkpoint has ended. At least four times
    /// `bytes_max`.
    pub memtable_bytes_max: usize,
}

/// What the core knows about checkpoints.
#[derive(Default)]
pub(crate) struct Checkpoints {
    /// When this member began its last checkpoint.
    begun_at: Duration,
    /// The progress of this member at the last flush.
    pub(crate) progress: u32,
    /// The last progress that a peer has reported as leader.
    pub(crate) leader: Option<(NodeId, u32)>,
    /// The reported size of the state engine.
    pub(crate) state_bytes: u64,
}

impl Checkpoints {
    /// Whether the memtables fill so slowly that there is time for thorough merges.
    pub(crate) fn has_few_writes(&self, now: Duration) -> bool {
        now >= self.begun_at + FEW_WRITES_AFTER
    }

    /// The size of the memtables at which a checkpoint is due.
    pub(crate) fn due_bytes(&self, facts: &CheckpointFacts) -> usize {
        let CheckpointConfig { bytes_min, bytes_max, .. } = facts.config;
        let by_size =
            usize::try_from(self.state_bytes / CHECKPOINTS_PER_STATE).unwrap_or(bytes_max);
        (by_size + facts.ranges_awake * BYTES_PER_RANGE).max(bytes_min).min(bytes_max)
    }

    /// Whether to begin a round of checkpoints. A follower passes its `leader`, and its [turn](turn_after).
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn is_due(
        &self,
        now: Duration,
        facts: &CheckpointFacts,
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

    /// A round of checkpoints begins. It is empty if nothing has changed since the last one.
    pub(crate) fn begin(&mut self, now: Duration) {
        self.begun_at = now;
    }

    /// How much of the way to its next checkpoint this node has covered. More than [`WHOLE`] if it is late.
    pub(crate) fn progress_at(&self, now: Duration, facts: &CheckpointFacts) -> u32 {
        let interval = facts.config.interval;
        let interval = if facts.is_disk_full { interval.min(INTERVAL_IF_FULL) } else { interval };
        let of = |part: u128, whole: u128| {
            u32::try_from(part * u128::from(WHOLE) / whole.max(1)).unwrap_or(u32::MAX)
        };
        let by_time = of(now.saturating_sub(self.begun_at).as_nanos(), interval.as_nanos());
        by_time.max(of(facts.memtable_bytes as u128, self.due_bytes(facts) as u128))
    }
}

/// What the time of the next checkpoint depends on.
pub(crate) struct CheckpointFacts {
    pub(crate) config: CheckpointConfig,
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
    // After its checkpoint, a follower has covered as much as the leader has since the follower's turn. Half of the way
    // in addition means that it has not written yet.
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
