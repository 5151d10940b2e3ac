//! The messages between the replicas of a group.
//!
//! Every message names its sender, its receiver and the sender's term. The store adds the id of the group, and the
//! transport encodes the result.

use super::entry::Entry;
use super::ids::{Epoch, LogIndex, LogPosition, ReplicaId, Session, Term};
use super::membership::Membership;

/// A message between two replicas of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender.
    pub from: ReplicaId,
    /// The receiver.
    pub to: ReplicaId,
    /// The sender's current term.
    pub term: Term,
    /// The content.
    pub body: Body,
}

/// The content of a [`Message`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// The sender requests a pre-vote: would the receiver vote for it in `campaign_term`? This does not change the
    /// receiver's term or vote (thesis §9.6).
    PreVote {
        /// The term in which the sender would campaign: its own term plus one.
        campaign_term: Term,
        /// The last entry of the sender's log.
        last: LogPosition,
    },
    /// The response to a pre-vote.
    PreVoteResponse {
        /// The `campaign_term` of the request.
        campaign_term: Term,
        /// Whether the sender would give its vote.
        granted: bool,
        /// The sender's commit index, with its term.
        ///
        /// A candidate may be the only replica that has not learned that a membership change is committed. It counts
        /// votes by the old membership and cannot win. The replicas that could win may no longer be voters. With this
        /// field, the candidate learns of the change.
        commit: LogPosition,
    },
    /// The sender requests a vote in the message's term (Raft §5.2).
    Vote {
        /// The last entry of the sender's log.
        last: LogPosition,
        /// Whether the leader requested this election (thesis §3.10). The receiver then considers the vote although it
        /// still receives messages from that leader.
        transfer: bool,
    },
    /// The response to a request for a vote.
    VoteResponse {
        /// Whether the sender gives its vote. If so, the vote is durable.
        granted: bool,
        /// The sender's commit index, as in [`Body::PreVoteResponse`].
        commit: LogPosition,
    },
    /// The leader's entries after `prev` (Raft §5.3). Without entries, the message only checks whether the receiver's
    /// log contains `prev`.
    Append {
        /// The session, for the response.
        session: Session,
        /// The position before the first entry. The receiver's log must contain it.
        prev: LogPosition,
        /// The entries. Their indexes are consecutive and begin with `prev.index + 1`.
        entries: Vec<Entry>,
        /// The leader's commit index. It can be after the last entry of this message.
        commit: LogIndex,
    },
    /// The sender's log is identical to the leader's up to and including `matched`, and durable up to there.
    AppendAccepted {
        /// The session of the request.
        session: Session,
        /// The last entry that is acknowledged.
        matched: LogIndex,
    },
    /// The sender's log does not contain the `prev` of the request.
    AppendRejected {
        /// The session of the request.
        session: Session,
        /// The index of the request's `prev`.
        rejected: LogIndex,
        /// The last position in the sender's log whose index and term are both not after those of `prev`. The two logs
        /// cannot agree after it. The leader can therefore skip all conflicting entries of a term at once (Raft §5.3).
        hint: LogPosition,
    },
    /// The leader's heartbeat. It contains the commit index, and confirms reads.
    Heartbeat {
        /// The last entry that the leader has committed.
        commit: LogPosition,
        /// The number of the latest round that confirms reads (thesis §6.4). It increases within a term.
        round: u64,
    },
    /// The response to a heartbeat.
    HeartbeatResponse {
        /// The `round` of the heartbeat.
        round: u64,
        /// The sender's commit index.
        commit: LogIndex,
    },
    /// The leader's commit index has changed. There is no response.
    Commit {
        /// The last entry that the leader has committed.
        commit: LogPosition,
    },
    /// The receiver should install a snapshot (Raft §7).
    ///
    /// The sender's driver creates this message from a [`SendSnapshot`](crate::SendSnapshot). The receiver's driver
    /// passes it on when it has received all data of the snapshot. The response is that to an append.
    InstallSnapshot {
        /// The session of the [`SendSnapshot`](crate::SendSnapshot).
        session: Session,
        /// The description of the data. It is boxed because it is large and rare.
        snapshot: Box<SnapshotMeta>,
    },
    /// The receiver should campaign immediately. This is the last step of a transfer of leadership (thesis §3.10).
    TimeoutNow,
    /// The response to a leader's message from an earlier term. The leader then steps down. Without this response, a
    /// replica that is in a later term but cannot win an election would stay out of the group, because it ignores the
    /// leader's messages.
    StaleTerm,
    /// The leader requests the receiver's support: see `raft/fortify.rs`.
    Fortify,
    /// The sender supports the leader as long as its store supports the leader's store in this epoch. This promise is
    /// durable.
    Fortified {
        /// The epoch.
        epoch: Epoch,
    },
    /// The leader confirms that it has received the receiver's promise of support, [`Body::Fortified`].
    Counted {
        /// The epoch of the promise.
        epoch: Epoch,
        /// The last entry that the leader has committed.
        commit: LogPosition,
    },
    /// The sender does not lead, in any term up to the message's. The receiver should no longer support it.
    Release,
    /// The response to [`Body::Release`].
    Released,
}

/// The description of a snapshot. The snapshot contains the state after all entries up to `position` were applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot includes.
    pub position: LogPosition,
    /// The membership after that entry.
    pub membership: Membership,
}
