//! The interface between a replica and its driver: inputs, outputs, and the state after a restart.

use super::after_sync::AfterSync;
use super::entry::Entry;
use super::ids::{Epoch, LogIndex, LogPosition, ReplicaId, Session, Term};
use super::membership::Membership;
use super::message::{Message, SnapshotMeta};
use crate::error::Refused;

/// A follower's promise to support the leader of its term (see `raft/fortify.rs`).
///
/// The follower votes for no other replica and does not campaign, until one of two things happens: its store withdraws
/// its support for the leader's store in this epoch, or the leader ends its leadership. The promise is only valid in
/// the term in which the follower made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderSupport {
    /// The leader.
    pub leader: ReplicaId,
    /// The epoch in which the follower's store supports the leader's store.
    pub epoch: Epoch,
}

/// The state that must survive a crash in addition to the log (Raft, figure 2).
///
/// The driver must store all fields in one record. If term and vote were stored separately, a crash between the two
/// writes could lose a vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term that the replica has seen.
    pub term: Term,
    /// The candidate that received this replica's vote in `term`.
    pub vote: Option<ReplicaId>,
    /// An index up to which the log is committed. It can lag behind, because a replica never writes it alone, only
    /// together with other changes.
    pub commit: LogIndex,
    /// This replica's promise to support the leader of `term`.
    pub leader_support: Option<LeaderSupport>,
}

/// The state from which a replica starts. The driver reads it from disk.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    /// The id of the replica that wrote this state. A driver should store the id together with the state, for example
    /// in the header of the log. [`Raft::new`](crate::Raft::new) then refuses the disk of another replica. `None` if
    /// the id is unknown or the driver has already compared it.
    pub written_by: Option<ReplicaId>,
    /// The last hard state that was written.
    pub hard_state: HardState,
    /// The membership at `applied`. The application stores it together with its state. Only a replica that has not
    /// applied anything can have an empty one: see [`Restored::uninitialized`].
    pub membership: Membership,
    /// The position before the first entry of the log.
    pub truncated: LogPosition,
    /// The first index of every term in the log, as (first index, term). Both ascend. The first index is
    /// `truncated.index + 1`. Empty if the log is empty.
    pub terms: Vec<(LogIndex, Term)>,
    /// The last entry of the log, or `truncated.index` if the log is empty.
    pub last_index: LogIndex,
    /// The last entry whose effect is in the application's state on disk. The replica delivers the entries after it
    /// again.
    pub applied: LogIndex,
    /// The most recent entries, ending with `last_index`. They save reads of the log after the start. May be empty.
    pub entries: Vec<Entry>,
}

impl Restored {
    /// The position after which the log of every initial member starts.
    ///
    /// It is not [`LogPosition::ORIGIN`]. A replica that joins later with an empty log therefore always receives a
    /// snapshot, and with it the membership that the group was bootstrapped with.
    pub const BOOTSTRAPPED_AT: LogPosition = LogPosition::new(1, 1);

    /// The starting state of an initial member.
    ///
    /// All initial members must start with the same membership and the same application state. Before the driver
    /// starts the replica, it must store this state: an empty log that starts after [`Restored::BOOTSTRAPPED_AT`], the hard
    /// state, and the membership with applied index 1.
    pub fn bootstrap(membership: Membership) -> Self {
        Self {
            written_by: None,
            hard_state: HardState {
                term: Self::BOOTSTRAPPED_AT.term,
                vote: None,
                commit: Self::BOOTSTRAPPED_AT.index,
                leader_support: None,
            },
            membership,
            truncated: Self::BOOTSTRAPPED_AT,
            terms: Vec::new(),
            last_index: Self::BOOTSTRAPPED_AT.index,
            applied: Self::BOOTSTRAPPED_AT.index,
            entries: Vec::new(),
        }
    }

    /// The state of a replica whose application begins with a snapshot at `position`. `entries` are all entries after it.
    pub fn from_entries(
        hard_state: HardState,
        membership: Membership,
        position: LogPosition,
        entries: Vec<Entry>,
    ) -> Self {
        let terms = entries
            .chunk_by(|one, next| one.term == next.term)
            .map(|run| (run[0].index, run[0].term))
            .collect();
        let last_index = entries.last().map_or(position.index, |last| last.index);
        Self {
            written_by: None,
            hard_state,
            membership,
            truncated: position,
            terms,
            last_index,
            applied: position.index,
            entries,
        }
    }

    /// The starting state of a replica that joins an existing group. It has no data, and waits for a snapshot from the
    /// leader.
    pub fn uninitialized() -> Self {
        Self::default()
    }
}

/// Identifies a write to the log. Later writes have greater tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteToken(pub u64);

/// Identifies a read of the stored log. A [`Raft`](crate::Raft) never reuses an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FetchId(pub u64);

/// An event that the driver reports to a replica. Proposals are not inputs: see
/// [`Raft::propose`](crate::Raft::propose).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Input {
    /// The time of [`next_deadline`](crate::Raft::next_deadline) has come. If it has not, nothing happens.
    Timeout,
    /// A message arrived from a peer. Invalid messages are ignored.
    Receive(Message),
    /// This write and all earlier writes are durable.
    LogWritten(WriteToken),
    /// The response to a [`FetchRequest`].
    Fetched {
        /// The id of the request.
        id: FetchId,
        /// The entries from `first` on: as many as `bytes_max` allows, but at least one. Empty if the log no longer
        /// contains them.
        entries: Vec<Entry>,
    },
    /// The application has applied all entries up to this index, at least in memory.
    Applied(LogIndex),
    /// The driver has finished or given up a [`SendSnapshot`].
    SnapshotSent {
        /// The peer that should receive the snapshot.
        to: ReplicaId,
        /// The result.
        outcome: SnapshotOutcome,
    },
    /// Campaign without waiting for the election timeout. Pre-votes are still necessary.
    ///
    /// The replica first delivers all membership changes that are known to be committed. A replica that leads or has no
    /// vote ignores this input. It is useful when a sole voter starts, because there is no other leader to wait for.
    Campaign,
    /// Transfer the leadership to another replica (thesis §3.10). [`Event::TransferEnded`] reports the result.
    TransferLeadership {
        /// The voter that should lead.
        to: ReplicaId,
    },
    /// Confirm that reads can be served at the current commit index (thesis §6.4). The response is in [`Ready::reads`]
    /// or [`Ready::failed_reads`], with the same number.
    ReadIndex(u64),
    /// Forget all entries up to and including this position. They must be applied and durable. The driver truncates the
    /// stored log itself, before or after this input.
    Truncate(LogPosition),
    /// Write the current commit index, which otherwise waits for the next entries. After a restart, the replica then delivers
    /// the entries up to it again, even if it reaches no leader.
    WriteCommit,
    /// The transport could not deliver a message to this peer. The leader then sends one append at a time until the
    /// peer responds.
    PeerUnreachable(ReplicaId),
    /// An update about the support between nodes, which only [`Config::fortify`](crate::Config::fortify) needs.
    Support(crate::multi::SupportInput),
}

/// The result of sending a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotOutcome {
    /// The peer received the complete snapshot, which includes all entries up to this index.
    Delivered(LogIndex),
    /// The peer did not receive the snapshot. The leader requests another one after the peer's next response to a
    /// heartbeat.
    Failed,
}

/// Work for the driver.
///
/// The driver may carry out the parts in any order and in parallel, with three exceptions:
///
/// - Writes are made in the order of their tokens.
/// - Committed entries are applied in order.
/// - A snapshot in `persist` replaces the application's state before any later committed entry is applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "the replica does not return the same work again"]
pub struct Ready {
    /// A write to the log. Several writes can be in progress at the same time.
    pub persist: Option<Persist>,
    /// Messages that the driver can send immediately.
    pub messages: Vec<Message>,
    /// Committed entries for the application, in log order. Each entry is delivered once between two starts of the
    /// replica. An entry may not be durable on this replica yet, only on a quorum of the others.
    pub committed: Vec<Entry>,
    /// Reads that are confirmed. Each must wait until its index is applied.
    pub reads: Vec<ReadReady>,
    /// Reads that failed.
    pub failed_reads: Vec<ReadFailed>,
    /// Reads of the stored log. The driver responds with [`Input::Fetched`].
    pub fetch: Vec<FetchRequest>,
    /// Snapshots to send to peers.
    pub snapshots: Vec<SendSnapshot>,
    /// Changes that may interest the driver, in the order in which they happened.
    pub events: Vec<Event>,
}

/// One write to the log. It is atomic, and it follows all earlier writes. The driver confirms it with
/// [`Input::LogWritten`].
///
/// A write can be empty except for `then`. Its messages wait for the earlier writes, and no sync of its own is
/// necessary.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the replica relies on this write"]
pub struct Persist {
    /// The token for [`Input::LogWritten`].
    pub token: WriteToken,
    /// The new hard state, if it changed.
    pub hard_state: Option<HardState>,
    /// A snapshot to install, before `entries` are appended. The driver drops all entries of the log, starts it after
    /// the snapshot's position, and replaces the application's state by the data that it received.
    pub snapshot: Option<SnapshotMeta>,
    /// Entries to append. They replace all entries of the stored log from the first one's index on.
    pub entries: Vec<Entry>,
    /// Messages that promise the recipients that this write is durable. The driver sends them after the sync, which
    /// yields the [`Synced`](super::Synced) that releases them.
    pub then: AfterSync<Vec<Message>>,
}

/// A confirmed read. It can be served from any state that includes `index`.
///
/// The replica confirms a read as soon as it knows the index. The entries up to the index may not be delivered yet, for
/// example because they are being read from the stored log after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadReady {
    /// The number of the [`Input::ReadIndex`].
    pub ctx: u64,
    /// The read index: wait until this entry is applied, then read.
    pub index: LogIndex,
}

/// A read that will not be confirmed. The driver can retry it with a new number, here or at the leader that `reason`
/// names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadFailed {
    /// The number of the [`Input::ReadIndex`].
    pub ctx: u64,
    /// The reason.
    pub reason: Refused,
}

/// A request for entries that are no longer in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchRequest {
    /// The id for [`Input::Fetched`].
    pub id: FetchId,
    /// The peer that needs the entries, or `None` if they are for the application.
    pub peer: Option<ReplicaId>,
    /// The first entry.
    pub first: LogIndex,
    /// The last entry, inclusive.
    pub last: LogIndex,
    /// The maximum size of the returned entries, in bytes ([`Entry::size_bytes`]). One entry is always allowed.
    pub bytes_max: usize,
}

/// A request to send a snapshot to a peer that needs entries from before the start of the log.
///
/// The driver sends the state of its application, and with it the message `Message { from: self, to, term, body:
/// InstallSnapshot { session, snapshot } }`. Then it steps [`Input::SnapshotSent`]. There is at most one request for
/// each peer at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendSnapshot {
    /// The peer.
    pub to: ReplicaId,
    /// The term of the message.
    pub term: Term,
    /// The session of the message.
    pub session: Session,
    /// The lowest index that the snapshot must include.
    pub at_least: LogIndex,
}

/// The role of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum RoleKind {
    /// The replica follows a leader or waits for one. A learner always has this role.
    #[default]
    Follower,
    /// The replica requests pre-votes.
    PreCandidate,
    /// The replica requests votes.
    Candidate,
    /// The replica leads.
    Leader,
}

/// A change that may interest the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The role, the term or the known leader changed.
    Role {
        /// The new role.
        role: RoleKind,
        /// The new term.
        term: Term,
        /// The leader of the new term, if it is known.
        leader: Option<ReplicaId>,
    },
    /// This leader has committed an entry of its own term. From now on it confirms reads and accepts membership
    /// changes.
    TermCommitted {
        /// The term.
        term: Term,
    },
    /// The membership changed: a committed change was delivered, or a snapshot was accepted. The application stores the
    /// membership together with its state, when it has applied the entry at `index`.
    Membership {
        /// The index of the change, or of the last entry in the snapshot.
        index: LogIndex,
        /// The new membership.
        membership: Membership,
    },
    /// A transfer of leadership from this replica has ended.
    TransferEnded {
        /// The replica that should have taken over.
        to: ReplicaId,
        /// The result.
        outcome: TransferOutcome,
    },
    /// A follower has lost entries that it had acknowledged to this leader. Its disk lost synced writes, or was
    /// replaced by an older copy.
    ///
    /// The leader cannot repair the follower by sending entries, because the follower may have lost its vote as well.
    /// An operator should remove it, and add an empty replica with another id. The leader reports this once per election
    /// timeout in which the follower has only rejected that entry. So a false report needs a network that delivers
    /// old rejections for that long, and no new response.
    EntriesLost {
        /// The follower.
        peer: ReplicaId,
        /// The last entry that it had acknowledged.
        acknowledged: LogIndex,
    },
    /// The leader requests this replica's support. The driver responds with [`Input::Support`] if this replica's
    /// store supports the leader's store. Otherwise it does not respond, and the leader requests support again later.
    SupportRequested {
        /// The term, for the response.
        term: Term,
        /// The leader.
        leader: ReplicaId,
    },
}

/// The result of a transfer of leadership, as far as the old leader can observe it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferOutcome {
    /// This replica no longer leads. It has seen a later term, or, with [`Config::fortify`], it has sent `TimeoutNow`
    /// to the other replica.
    ///
    /// [`Config::fortify`]: crate::Config::fortify
    Yielded,
    /// This replica continues to lead. The transfer took too long, another transfer replaced it, or the other replica
    /// is no longer a voter.
    Aborted,
    /// The transfer did not begin. This replica does not lead, or the other replica is not another voter.
    Refused,
}
