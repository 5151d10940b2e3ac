//! The errors of this crate: refused requests, a replica that stopped, and an invalid starting state.

use thiserror::Error;

use crate::types::{LogIndex, LogPosition, ReplicaId, Term};

/// The replica did not accept a proposal or a read. It appended nothing, so a retry is safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Refused {
    /// This replica does not lead. Retry at the leader.
    #[error("not the leader")]
    NotLeader {
        /// The leader of this replica's term, if it is known.
        leader: Option<ReplicaId>,
    },
    /// `Config::uncommitted_bytes_max` is reached. Retry when some entries are committed.
    #[error("too many uncommitted bytes")]
    TooManyUncommitted,
    /// `Config::reads_pending_max` is reached. Retry when some reads are confirmed.
    #[error("too many pending reads")]
    TooManyReads,
    /// The leader is transferring its leadership. Retry soon, first at the replica `to`.
    #[error("leadership is being transferred to {to}")]
    Transferring {
        /// The replica that takes over.
        to: ReplicaId,
    },
    /// An earlier membership change may still be uncommitted, the leader has not yet committed an entry of its own term,
    /// or a range lease under an earlier membership has not ended.
    /// [`Raft::membership_change_possible_at`](crate::Raft::membership_change_possible_at) returns when to retry.
    #[error("another membership change is pending")]
    MembershipPending,
    /// The change is not possible in the current membership. A retry fails in the same way.
    #[error("membership change refused: {0}")]
    Membership(#[from] MembershipRefused),
    /// The replica has stopped, see [`Stopped`].
    #[error("the replica has stopped")]
    Stopped,
}

/// The reason why a membership change is not possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum MembershipRefused {
    /// The group must leave its joint configuration first.
    #[error("the configuration is joint and has to be left first")]
    Joint,
    /// The change would leave a joint configuration, but the current one is not joint.
    #[error("the configuration is not joint")]
    NotJoint,
    /// A change that leaves a joint configuration cannot add or remove replicas.
    #[error("a change that leaves a joint configuration cannot have steps")]
    StepsInLeave,
    /// The change would remove the last voter.
    #[error("no voter would remain")]
    NoVoters,
    /// One call of [`Raft::propose`](crate::Raft::propose) can contain only one membership change.
    #[error("more than one membership change in a batch")]
    SeveralInBatch,
}

/// The replica received evidence that safety is broken, and has stopped.
///
/// Every later call returns the same error. An operator must find the cause, on this replica or on another. The usual
/// ones are a disk that lost acknowledged writes, and two replicas with the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Stopped {
    /// Two replicas lead in the same term. This contradicts Election Safety (Raft §5.2).
    #[error("two leaders in term {term}: {known} and {other}")]
    TwoLeaders {
        /// The term.
        term: Term,
        /// The leader that this replica followed, or this replica itself.
        known: ReplicaId,
        /// The other leader.
        other: ReplicaId,
    },
    /// The log of a leader contradicts an entry that is committed here. This contradicts Leader Completeness (Raft
    /// §5.4).
    #[error("a committed entry is contradicted: {committed} here, {other} at the leader")]
    CommittedConflict {
        /// The committed entry.
        committed: LogPosition,
        /// The leader's entry with the same index.
        other: LogPosition,
    },
    /// The driver returned entries from the stored log that differ from those that this replica wrote.
    #[error("the stored log lacks or contradicts entry {index}")]
    LogCorrupt {
        /// The first missing or different entry.
        index: LogIndex,
    },
}

/// [`Restored`](crate::Restored) is inconsistent, or the settings are unusable.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// [`Restored::written_by`](crate::Restored::written_by) is not the id in the settings. The replica would break the
    /// promises that it made with its own disk. Start it with its own disk.
    #[error("the stored state belongs to replica {written_by}, but replica {started} was started")]
    OtherReplica {
        /// The replica that wrote the state.
        written_by: ReplicaId,
        /// The replica in the settings.
        started: ReplicaId,
    },
    /// The log has entries from a later term than the hard state, so the latest hard state is lost, and the vote with
    /// it. The replica could vote twice in a term. Remove it from the group, and add an empty replica with another id.
    #[error(
        "the log is in term {log}, but the hard state is from term {stored}: a vote may be lost"
    )]
    VoteLost {
        /// The term of the last entry in the log.
        log: Term,
        /// The term of the hard state.
        stored: Term,
    },
    /// The replica has applied entries, but the membership has no voters. A group always has voters, so the application
    /// has lost the membership.
    #[error("entries up to {applied} are applied, but the membership has no voters")]
    NoVoters {
        /// The applied index.
        applied: LogIndex,
    },
    /// The indexes do not satisfy `truncated <= applied <= last`.
    #[error("the applied index {applied} is outside of the log ({truncated}, {last}]")]
    Bounds {
        /// The index before the first entry of the log.
        truncated: LogIndex,
        /// The applied index.
        applied: LogIndex,
        /// The last entry of the log.
        last: LogIndex,
    },
    /// The log ends before the stored commit index, so the disk has lost acknowledged entries.
    #[error("the log ends at {last}, but entries up to {commit} were committed")]
    CommittedLost {
        /// The stored commit index.
        commit: LogIndex,
        /// The last entry of the log.
        last: LogIndex,
    },
    /// The runs of terms do not ascend, or do not start after `truncated`.
    #[error("the log's term runs are inconsistent at {0}")]
    Terms(LogIndex),
    /// The recent entries do not end with the last entry of the log, or contradict the runs of terms.
    #[error("the recent entries do not fit the log at {0}")]
    Entries(LogIndex),
    /// [`Membership::check`](crate::Membership::check) failed, with this reason.
    #[error("invalid membership: {0}")]
    Membership(&'static str),
    /// [`Config::check`](crate::Config::check) failed, with this reason.
    #[error("invalid configuration: {0}")]
    Config(&'static str),
}
