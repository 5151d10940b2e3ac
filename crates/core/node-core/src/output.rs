//! The output of the core: what the threads around it must execute.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use keyspace::{Error, Response};
use multiraft::{GroupWrite, NodeId, RangeId, WriteId};
use mvcc::engine::Engine;
use raft::{AfterSync, FetchRequest, LogIndex, LogPosition, Term};

use super::task::Task;
use super::{Counts, FullDisk, QuorumReport, ShardId, ShardMessage};
use crate::peers::incoming::ImportTarget;

/// Identifies a request of a local client. The driver chooses the number, below 2^61.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// The queue and connection to a peer that a frame uses. Frames of one lane are delivered in order. The lanes do not
/// wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Small and urgent messages, such as heartbeats of leaders and stores.
    First,
    /// Entries, forwarded requests and their responses. Each of them may occupy a slow link for seconds.
    Bulk,
}

/// A frame for a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameOut {
    /// The peer.
    pub to: NodeId,
    /// The lane to use.
    pub lane: Lane,
    /// The encoded frame.
    pub bytes: Bytes,
}

/// Frames for peers, in order.
pub type Frames = Vec<FrameOut>;

/// One write to the log, and the frames that may only be sent after it is durable.
#[derive(Clone, Debug)]
pub struct DurableWrite {
    /// The shard that waits for it. Each shard numbers its own writes.
    pub shard: ShardId,
    /// The driver confirms this number with [`Input::LogWritten`](super::Input::LogWritten).
    pub id: WriteId,
    /// Logs that begin or end, in order. These changes precede `groups`.
    pub changes: Vec<(RangeId, LogChange)>,
    /// What each group writes.
    pub groups: Vec<GroupWrite>,
    /// The store's liveness record ([`LivenessLog`](crate::boot::LivenessLog)). It must be written even if nothing in
    /// it has changed.
    pub liveness: Option<Bytes>,
    /// Frames to send after the sync, which yields the [`Synced`](raft::Synced) that releases them.
    pub then: AfterSync<Frames>,
}

/// The beginning or the end of the log of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogChange {
    /// An empty log begins after this position.
    Begin(LogPosition),
    /// A tombstone replaces the log.
    Delete,
    /// The log or its tombstone is no longer needed.
    Forget,
}

/// What frontends need to know about the replica of a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeStatus {
    /// The current term.
    pub term: u64,
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
    /// The index of the last entry known to be committed.
    pub committed: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// See [`catalog::KeyspaceSettings`].
    pub rate_limit: u32,
    /// See [`catalog::RangeDescriptor::generation`].
    pub generation: u64,
    /// In the first range of a keyspace: the id of its [timeline](keyspace::timelines).
    pub timeline: u64,
}

/// What operators see of the replica of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeReport {
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
    /// The members whose replicas vote.
    pub voters: Vec<NodeId>,
    /// The members with other replicas.
    pub learners: Vec<NodeId>,
    /// The last entry of the log. `None` if this member has no data of the range.
    pub last: Option<LogPosition>,
    /// Whether this member can reach a quorum of the voters.
    pub has_quorum: bool,
    /// If this member leads: the nodes whose replicas lack committed entries, and how many.
    pub lags: Vec<(NodeId, u64)>,
    /// The number of calls that this member has served for the keyspace since its start. The driver counts them.
    pub calls: u64,
    /// Their recent rate.
    pub calls_per_s: u64,
    /// The size that counts for the quota, in bytes. A sequencer includes its data ranges, as their leaders have last reported them.
    pub size_bytes: u64,
    /// The newest revision.
    pub revision: i64,
    /// The number of keys. A sequencer counts those of its data ranges.
    pub keys: u64,
    /// The backup of the keyspace, if this member writes it. The driver adds it.
    pub backup: Option<backup::Status>,
}

/// A snapshot to send to a peer.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotOut {
    /// The range.
    pub range: RangeId,
    /// The node that receives it.
    pub node: NodeId,
    /// The request of the consensus core.
    pub send: raft::SendSnapshot,
    /// The replica that sends it.
    pub from: raft::ReplicaId,
    /// Whether it fills a new replica of a keyspace. Other snapshots restore a voter, so their rate is not limited.
    pub is_move: bool,
}

/// The output of a shard. Its parts may be executed in parallel and in any order, except that the writes must reach the queue of the
/// log in the order of their ids, and before the messages are sent.
pub struct Output<E: Engine> {
    /// Messages for the shards of this node.
    pub messages: Vec<(ShardId, ShardMessage)>,
    /// Writes to the log.
    pub writes: Vec<DurableWrite>,
    /// Frames to send immediately.
    pub send: Frames,
    /// Requests that another shard must answer instead, as [`Input::Redirected`](super::Input::Redirected).
    pub redirects: Vec<(ShardId, Token, super::Redirect)>,
    /// Responses to requests.
    pub replies: Vec<(Token, Result<Response, Error>)>,
    /// Results of linearizable reads: after `Ok` the client may read the current state or any later one. Also those of
    /// [`Input::Persist`](super::Input::Persist).
    pub ready: Vec<(Token, Result<(), Error>)>,
    /// The results of [`Input::Query`](super::Input::Query).
    pub answers: Vec<(Token, Result<keyspace::split::Answer, Error>)>,
    /// The peers that have answered queries for these ranges. Frontends may ask them [directly](keyspace::split::Query::answer_directly).
    pub answerers: BTreeMap<RangeId, NodeId>,
    /// The data ranges whose local replicas have received queries. Frontends should answer the next ones.
    pub queried: BTreeSet<RangeId>,
    /// Answers to [`NodeInput::LoadBegins`](super::NodeInput::LoadBegins). `None` if the job no longer waits for data.
    pub loaders: Vec<(Token, Option<super::Loader<E>>)>,
    /// The applied commits, in order, for watchers.
    pub published: Vec<(RangeId, Arc<mvcc::Commit>)>,
    /// Work for other threads.
    pub tasks: Vec<Task<E>>,
    /// Requests to the stores of backups.
    pub store_calls: Vec<super::StoreCall>,
    /// Reads of the stored log.
    pub fetch: Vec<(RangeId, FetchRequest)>,
    /// Positions up to which the log of a range may be truncated.
    pub truncate: Vec<(RangeId, LogPosition)>,
    /// The addresses of all nodes, including this one, if they have changed.
    pub peers: Option<Vec<catalog::PeerAddress>>,
    /// Peers that have lost entries of a range which they had acknowledged. The driver must exchange no more frames with them.
    pub rolled_back: Vec<(NodeId, RangeId)>,
    /// Answers to [`Input::SnapshotOffered`](super::Input::SnapshotOffered). `None` refuses the snapshot.
    pub imports: Vec<(Token, Option<ImportTarget<E>>)>,
    /// Ranges whose state a snapshot has replaced. Their readers need a new view.
    pub replaced: Vec<RangeId>,
    /// The status of the [open](super::Shard::keep_open) ranges that had an event.
    pub statuses: Vec<(RangeId, RangeStatus)>,
    /// Ranges whose keyspace was deleted.
    pub deleted: Vec<RangeId>,
    /// Open ranges whose clients must now use other nodes. They are closed.
    pub moved: Vec<RangeId>,
    /// All nodes, if anything about them has changed.
    pub nodes: Option<Vec<placement::Node>>,
    /// All problems that this node knows, if they have changed.
    pub problems: Option<Vec<super::Problem>>,
    /// Changes of [`CoreConfig::crashes`](super::CoreConfig::crashes). The driver must store them before the next turn.
    pub crashes: Vec<(RangeId, Option<super::Crashes>)>,
    /// The driver must write this to the data directory, and answer with [`NodeInput::VersionStored`](super::NodeInput::VersionStored).
    pub store_version: Option<cluster_version::DirectoryVersion>,
    /// The only range that replays its log. If the process is killed now, that range is the likely cause.
    pub replayed_alone: Option<RangeId>,
    /// The driver must now measure the wall-clock time, the size of the state and the free disk space, and report them.
    pub measure: bool,
    /// The log must become as small as possible, because the disk is full.
    pub shrink_log: bool,
    /// This member was removed from the cluster.
    pub removed: bool,
    /// A message for the log, because there is no leader or because there is one again.
    pub quorum: Option<QuorumReport>,
}

impl<E: Engine> Default for Output<E> {
    fn default() -> Self {
        Output {
            messages: Vec::new(),
            writes: Vec::new(),
            send: Vec::new(),
            redirects: Vec::new(),
            replies: Vec::new(),
            ready: Vec::new(),
            answers: Vec::new(),
            answerers: BTreeMap::new(),
            queried: BTreeSet::new(),
            loaders: Vec::new(),
            published: Vec::new(),
            tasks: Vec::new(),
            store_calls: Vec::new(),
            fetch: Vec::new(),
            truncate: Vec::new(),
            imports: Vec::new(),
            replaced: Vec::new(),
            statuses: Vec::new(),
            deleted: Vec::new(),
            moved: Vec::new(),
            nodes: None,
            problems: None,
            crashes: Vec::new(),
            store_version: None,
            replayed_alone: None,
            peers: None,
            rolled_back: Vec::new(),
            measure: false,
            shrink_log: false,
            removed: false,
            quorum: None,
        }
    }
}

/// The status of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus {
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
    /// The term.
    pub term: Term,
    /// The last entry known to be committed.
    pub committed: LogIndex,
    /// The last entry of the log.
    pub last: LogIndex,
    /// The last applied entry.
    pub applied: LogIndex,
    /// Whether this member is a learner in etcd's sense, which has no vote and serves few calls.
    pub is_learner: bool,
    /// Whether this member leads and serves requests.
    pub serving: bool,
    /// The reason why this member refuses writes that make the state grow, if full disks are one.
    pub full_disk: Option<FullDisk>,
    /// The size of the smallest disk that a node has reported, or 0.
    pub smallest_disk_bytes: u64,
    /// Whether clients should use other members, because this one cannot follow its leader.
    pub turns_clients_away: bool,
    /// Whether a write to the log has been running for several election timeouts.
    pub has_hung_disk: bool,
    /// Whether some replicas still lack entries that were committed before this process started.
    pub is_catching_up: bool,
    /// Since when this member has known no leader of the catalog, on the clock of the core.
    pub catalog_lost_at: Option<std::time::Duration>,
    /// The number of leader changes since the process started.
    pub leader_changes: u64,
    /// The number of proposals that are not applied yet.
    pub proposals_in_flight: usize,
    /// The number of ranges that are awake.
    pub ranges_awake: usize,
    /// The number of heartbeats that were sent late ([`multiraft::Store::late_heartbeats`]).
    pub late_heartbeats: u64,
    /// The sum of all shards. It may be one heartbeat interval old.
    pub counts: Counts,
}
