//! The steps of a run and their order, which follow from the seed.

use std::fmt::{Display, Formatter};

use crate::random::Rng;

/// A fault, or an operation of an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// iptables drops the packets between some members in both directions.
    Partition,
    /// iptables drops the packets between some members in one direction.
    OneWay,
    /// The proxies discard the bytes of one direction. The connections stay open.
    Swallow,
    /// The proxies delay all bytes between members. Each chunk has its own random delay.
    Delay,
    /// The proxies close all connections several times.
    Cut,
    /// Some members are killed by SIGKILL and restarted.
    Kill,
    /// Some members are stopped by SIGSTOP for longer than an election takes, and then continued.
    Pause,
    /// The file systems of some members lose all unsynced data.
    PowerLoss,
    /// The disk of a member is full.
    FullDisk,
    /// The disk of a member accepts no writes for longer than an election takes. Another member must become leader.
    HungDisk,
    /// fsync and fdatasync fail. The member must end. Afterwards its disk loses all unsynced data.
    SyncError,
    /// Bits flip in the files of a stopped member. After its restart, the member must not serve wrong data.
    BitRot,
    /// The wall clocks of some members jump forwards and backwards.
    ClockJump,
    /// Another member becomes leader.
    MoveLeader,
    /// A member is removed and a new one is added, either as a learner or as a voter.
    Replace,
    /// A client reads a snapshot.
    Snapshot,
    /// A client compacts the history.
    Compact,
}

impl Kind {
    /// All kinds.
    pub const ALL: &'static [Self] = &[
        Self::Partition,
        Self::OneWay,
        Self::Swallow,
        Self::Delay,
        Self::Cut,
        Self::Kill,
        Self::Pause,
        Self::PowerLoss,
        Self::FullDisk,
        Self::HungDisk,
        Self::SyncError,
        Self::BitRot,
        Self::ClockJump,
        Self::MoveLeader,
        Self::Replace,
        Self::Snapshot,
        Self::Compact,
    ];

    /// Returns the kind with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// Returns whether the library that each member preloads causes this fault.
    #[must_use]
    pub const fn needs_shim(self) -> bool {
        matches!(self, Self::SyncError | Self::ClockJump)
    }

    /// Returns the name, as `--only` expects it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Partition => "partition",
            Self::OneWay => "one-way loss",
            Self::Swallow => "swallowed bytes",
            Self::Delay => "delay",
            Self::Cut => "cut connections",
            Self::Kill => "kill -9",
            Self::Pause => "pause",
            Self::PowerLoss => "power loss",
            Self::FullDisk => "full disk",
            Self::HungDisk => "hung disk",
            Self::SyncError => "sync error",
            Self::BitRot => "bit rot",
            Self::ClockJump => "clock jump",
            Self::MoveLeader => "leader moved",
            Self::Replace => "member replaced",
            Self::Snapshot => "snapshot",
            Self::Compact => "compaction",
        }
    }

    /// Returns what is counted to prove that the fault or operation has really occurred.
    #[must_use]
    pub const fn evidence_unit(self) -> &'static str {
        match self {
            Self::Partition => "packets dropped in both directions",
            Self::OneWay => "packets dropped in one direction",
            Self::Swallow => "chunks discarded",
            Self::Delay => "chunks delayed",
            Self::Cut => "connections closed",
            Self::Kill => "processes ended by signal 9",
            Self::Pause => "ms in which processes were stopped (state T)",
            Self::PowerLoss => "disks that lost unsynced data",
            Self::FullDisk => "full disks",
            Self::HungDisk => "ms until a sync returned",
            Self::SyncError => "syncs that failed with EIO",
            Self::BitRot => "bits flipped on disk",
            Self::ClockJump => "reads of a wrong clock",
            Self::MoveLeader => "times that the chosen member led",
            Self::Replace => "members with a new ID",
            Self::Snapshot => "bytes of complete snapshots",
            Self::Compact => "successful compactions",
        }
    }
}

impl Display for Kind {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        f.pad(self.name())
    }
}

/// The average duration of a step, including the recovery. It determines how many steps fit into a run.
const STEP_SECONDS: f64 = 6.0;

/// Returns the steps that a run of this length must execute. Each kind occurs once before any kind is repeated.
#[must_use]
pub fn required_steps(seed: u64, minutes: f64, kinds: &[Kind]) -> Vec<Kind> {
    let count =
        (1..).take_while(|count| f64::from(*count) * STEP_SECONDS <= minutes * 60.0).count();
    let mut rng = Rng::new(seed, 1);
    let mut steps = Vec::new();
    while steps.len() < count.max(1) && !kinds.is_empty() {
        let mut round = kinds.to_vec();
        while !round.is_empty() {
            steps.push(round.swap_remove(rng.index(round.len())));
        }
    }
    steps.truncate(count.max(1));
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steps_follow_from_the_seed_and_contain_each_kind_in_turn() {
        let steps = required_steps(7, 10.0, Kind::ALL);
        assert_eq!(steps, required_steps(7, 10.0, Kind::ALL));
        assert_ne!(steps, required_steps(8, 10.0, Kind::ALL));
        assert_eq!(steps.len(), 100);
        for round in steps.as_chunks::<{ Kind::ALL.len() }>().0 {
            let mut round = round.to_vec();
            round.sort_unstable();
            assert_eq!(round, Kind::ALL);
        }
        assert_eq!(Kind::named("bit rot"), Some(Kind::BitRot));
        assert_eq!(required_steps(7, 0.01, &[Kind::Kill]).len(), 1);
    }
}
