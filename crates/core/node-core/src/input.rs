//! The inputs of a shard, and which shard gets each.

use std::time::Duration;

use bytes::Bytes;
use catalog::{Publish, RangeRef};
use control::{DiskSpace, LoadError, Problem, ProblemKind};
use keyspace::Command;
use multiraft::{NodeId, RangeId, WriteId};
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use raft::{FetchId, SnapshotOutcome};

#[cfg(doc)]
use super::{Loader, Output, Shard, ShardCount};
use super::{ShardId, ShardMessage, SnapshotOut, Task, Token};

/// An event for a shard. One that names a range goes to [the shard of that range](ShardCount::of_range), and a result goes to the
/// shard that has asked for it.
pub enum Input<E: Engine> {
    /// A request of a local client to a range.
    Client(RangeRef, Token, Command),
    /// A request of a local client to the sequencer of this split keyspace. Any shard accepts it, but the shard of the
    /// [data range](ShardCount::of_data_range) with its keys does the least work for it.
    Write(catalog::KeyspaceId, RangeRef, Token, Command),
    /// One of the [`Output::redirects`] of another shard.
    Redirected(Token, super::Redirect),
    /// A local client waits until it may read the newest state of a range.
    ReadIndex(RangeRef, Token),
    /// A question to any replica of a range, on any node. The result is in [`Output::answers`].
    Query(RangeId, Token, keyspace::split::Query),
    /// A frontend wants to read the state of a range. The answer in [`Output::ready`] comes when the range is awake, and has a
    /// state. See [`Shard::keep_open`].
    Open(RangeId, Token),
    /// Whether frontends follow the commits of an open range, for watches or locks. Closing the range ends that, too.
    Watched(RangeId, bool),
    /// A queue of a frontend is behind the commits of an open range.
    Lag(RangeId, super::Queue, super::Lag),
    /// A request to transfer the leadership of a range to another node.
    MoveLeader(RangeId, Token, NodeId),
    /// An input whose sender has seen the catalog at this index. It waits until the shard knows as much.
    After(u64, Box<Input<E>>),
    /// A frame from a peer, for each of its [recipients](ShardCount::recipients).
    Frame(NodeId, Bytes),
    /// A message from a shard of this node.
    Message(ShardId, ShardMessage),
    /// For all shards: the connection to a peer was lost, or could not be opened. Frames that were sent before this time may be lost.
    Unreachable(NodeId, Duration),
    /// For all shards: a frame was not sent to this peer, because there was no connection.
    Undelivered(NodeId, Bytes),
    /// For all shards: this member will stop, and transfers its leaderships before.
    StepDown(Token),
    /// For all shards: a local client waits until everything that is applied now is in the state engine.
    Persist(Token),
    /// This write and all earlier ones are durable.
    LogWritten(WriteId),
    /// A task has run successfully.
    TaskDone(Task<E>),
    /// The state engine had no space for a task, for this reason. The shard returns the task again after a pause.
    StateFull(Task<E>, String),
    /// The result of one of the [`Output::store_calls`].
    StoreAnswered(Token, backup::store::StoreResult),
    /// Entries that consensus has requested from the log.
    Fetched(RangeId, FetchId, Vec<raft::Entry>),
    /// A snapshot was delivered to a peer, or has failed.
    SnapshotSent(SnapshotOut, SnapshotOutcome),
    /// A peer wants to send a snapshot of a range. The shard answers in [`Output::imports`].
    SnapshotOffered(RangeId, Token),
    /// A complete snapshot was received: its message, and the opened state.
    SnapshotStaged(NodeId, multiraft::Envelope, Box<mvcc::State<Partition<E>>>),
    /// A snapshot of this range was not received completely.
    ImportFailed(RangeId),
    /// The share of the time since the last such input in which this shard has had work, or an input or a deadline has waited for its
    /// thread. The driver sends it each [`READING_INTERVAL`](super::READING_INTERVAL).
    Busy {
        /// From 0 to 100.
        percent: u32,
    },
    /// Only for the first shard.
    Node(NodeInput),
    /// Time has passed. The driver sends this at the deadline that [`Shard::next_deadline`] returned, or earlier.
    Tick,
}

/// An event that concerns the whole node.
#[derive(Debug)]
pub enum NodeInput {
    /// The driver has the data for the restore with this job id. The answer is in [`Output::loaders`].
    LoadBegins(u64, Token),
    /// The [`Loader`] of this range has ended.
    LoadEnded(RangeId, Result<(), LoadError>),
    /// The node stores this description of itself in the catalog, and keeps it there.
    Publish(Box<Publish>),
    /// These nodes are lost for ever. If the system range needs them for a quorum, this node removes their replicas by force, and
    /// the next leader begins a [recovery](catalog::Recovery). The answer is in [`Output::ready`].
    Recover(Token, Vec<NodeId>),
    /// The write of [`Output::store_version`] has ended. The value says whether it is durable.
    VersionStored(bool),
    /// The state engine was defragmented. The states must release its old files.
    StateMoved,
    /// A peer has refused a connection, because this member was removed from the cluster.
    Removed,
    /// A peer has found that the disk of this node was rolled back. The node must stop.
    RolledBack,
    /// A connection was refused, because its process does not count as a member.
    Objected {
        /// The reason.
        why: control::Objection,
        /// That member.
        member: NodeId,
        /// The node that has refused it.
        witness: NodeId,
    },
    /// The wall-clock time since 1970, and a bound for its error, if the driver knows one. Only commit-wait depends on them.
    WallTime(Duration, Option<Duration>),
    /// The size of all ranges in the state engine, in bytes.
    StateBytes(u64),
    /// The free space of the disks. This ends a [measurement](Output::measure).
    DiskSpace(DiskSpace),
    /// Whether the log refuses entries, because it has no space for them.
    LogFull(bool),
    /// All current problems of a kind that only the driver can find.
    Problems(ProblemKind, Vec<Problem>),
}

impl<E: Engine> From<NodeInput> for Input<E> {
    fn from(input: NodeInput) -> Self {
        Self::Node(input)
    }
}
