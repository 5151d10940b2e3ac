//! The message types. Field numbers are never reused, and new fields are optional.

use bytes::Bytes;
pub(crate) use raft::encoding::pb::{Message as GroupMessage, Nothing};

/// A frame on a peer connection. Its sections are for single shards, `fence` and `missed` for all, and the rest for the first.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Frame {
    /// The number of the sending process. No earlier process of this member has used it.
    #[prost(uint32, tag = "1")]
    pub(crate) process: u32,
    #[prost(message, repeated, tag = "2")]
    pub(crate) sections: Vec<Section>,
    /// Liveness messages between the two stores.
    #[prost(message, repeated, tag = "3")]
    pub(crate) liveness: Vec<Liveness>,
    /// Each frame of the first shard on the first lane has this. So it arrives together with the support for leases.
    #[prost(message, optional, tag = "4")]
    pub(crate) report: Option<control::NodeReport>,
    /// The same frames have this, and so do probes.
    #[prost(message, optional, tag = "5")]
    pub(crate) links: Option<control::LinkReport>,
    /// The busiest and the largest ranges that the sender leads, for the placement controller.
    #[prost(message, repeated, tag = "6")]
    pub(crate) loads: Vec<control::RangeLoad>,
    /// Frames between two nodes whose link is broken.
    #[prost(message, repeated, tag = "7")]
    pub(crate) relayed: Vec<Relayed>,
    /// The recipient must no longer accept forwarded requests of the sending shard up to this id, including those of this frame.
    #[prost(uint64, optional, tag = "8")]
    pub(crate) fence: Option<u64>,
    /// The answer to a fence, or the last message of a shard that stops as planned.
    #[prost(message, repeated, tag = "9")]
    pub(crate) missed: Vec<Missed>,
    /// The cluster version that the recipient must support. Absent for the first, and if it may skip the fields that it does not know.
    #[prost(uint32, tag = "10")]
    pub(crate) version: u32,
    /// The progress of backups, for the leader of the catalog.
    #[prost(message, repeated, tag = "20")]
    pub(crate) backups: Vec<backup::Report>,
}

/// Messages for one shard.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Section {
    /// An [`Address`](crate::Address). It must be the first field, so that the other shards can skip the rest.
    #[prost(uint64, tag = "1")]
    pub(crate) address: u64,
    /// Consensus messages of any number of groups.
    #[prost(message, repeated, tag = "2")]
    pub(crate) messages: Vec<GroupMessage>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) forwards: Vec<Forward>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) forward_replies: Vec<ForwardReply>,
    #[prost(message, repeated, tag = "5")]
    pub(crate) read_indexes: Vec<ReadIndex>,
    #[prost(message, repeated, tag = "6")]
    pub(crate) read_index_replies: Vec<ReadIndexReply>,
    #[prost(message, repeated, tag = "7")]
    pub(crate) lease_times: Vec<LeaseTimes>,
    #[prost(message, repeated, tag = "8")]
    pub(crate) write_reports: Vec<WriteReport>,
    #[prost(message, repeated, tag = "9")]
    pub(crate) queries: Vec<super::query::QueryMessage>,
    #[prost(message, repeated, tag = "10")]
    pub(crate) query_replies: Vec<super::query::QueryReply>,
    #[prost(message, repeated, tag = "12")]
    pub(crate) subscriptions: Vec<Subscribe>,
}

/// From a follower to its leader: something on this node waits for the next commits.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Subscribe {
    #[prost(uint64, tag = "1")]
    pub(crate) range: u64,
    /// Whether that is a watch, and not a single request.
    #[prost(bool, tag = "2")]
    pub(crate) is_watch: bool,
}

/// A frame on its way to a relay, which has only `to`, or from there, which has only `from`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Relayed {
    #[prost(fixed64, tag = "1")]
    pub(crate) from: u64,
    #[prost(fixed64, tag = "2")]
    pub(crate) to: u64,
    #[prost(bool, tag = "3")]
    pub(crate) is_bulk: bool,
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) frame: Bytes,
}

/// From the leader of a data range to the leader of its sequencer.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct WriteReport {
    #[prost(uint64, tag = "1")]
    pub(crate) sequencer: u64,
    #[prost(message, required, tag = "2")]
    pub(crate) report: keyspace::split::Report,
}

/// The remaining time of leases, when the leader of this term has ended its work for a transfer.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LeaseTimes {
    #[prost(uint64, tag = "1")]
    pub(crate) range: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    #[prost(sfixed64, repeated, tag = "3")]
    pub(crate) ids: Vec<i64>,
    /// The remaining time of each lease, in the order of the ids, rounded up.
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) left_ms: Vec<u64>,
}

/// A shard of the sending process has not received these forwarded requests, and will never execute them.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Missed {
    /// The highest id that has arrived from each shard of the recipient, if any has.
    #[prost(uint64, repeated, tag = "1")]
    pub(crate) after: Vec<u64>,
    /// The fence, which concerns only the shard that has sent it. Absent if the process stops.
    #[prost(uint64, optional, tag = "2")]
    pub(crate) up_to: Option<u64>,
    /// The sending shard, and the number of shards of its node. It speaks only for its own keyspaces.
    #[prost(uint64, tag = "3")]
    pub(crate) shard: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) shards: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Liveness {
    #[prost(oneof = "LivenessBody", tags = "1, 2, 3")]
    pub(crate) body: Option<LivenessBody>,
}

#[derive(Clone, Copy, PartialEq, prost::Oneof)]
pub(crate) enum LivenessBody {
    #[prost(message, tag = "1")]
    Heartbeat(Asked),
    #[prost(message, tag = "2")]
    Support(Asked),
    /// The lowest epoch for which support may be granted.
    #[prost(uint64, tag = "3")]
    Refusal(u64),
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Asked {
    #[prost(uint64, tag = "1")]
    pub(crate) epoch: u64,
    /// The time of the request on the clock of its sender.
    #[prost(uint64, tag = "2")]
    pub(crate) stamp_ns: u64,
    /// In a heartbeat, the duration of the support. In its answer, for how long the answer has waited.
    #[prost(uint64, tag = "3")]
    pub(crate) duration_ns: u64,
    /// Only in a heartbeat.
    #[prost(bool, tag = "4")]
    pub(crate) may_wait: bool,
}

/// A client request that a member forwards to the leader.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Forward {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) kind: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) request: Bytes,
    #[prost(uint64, tag = "4")]
    pub(crate) range: u64,
    /// The process that may execute the request. 0 if the sender does not know its number.
    #[prost(uint32, tag = "5")]
    pub(crate) process: u32,
    /// Absent for a client without credentials.
    #[prost(message, optional, tag = "6")]
    pub(crate) caller: Option<Caller>,
    /// The generation of the range that the sender knows.
    #[prost(uint64, tag = "7")]
    pub(crate) generation: u64,
    /// The last term in which the request may be evaluated.
    #[prost(uint64, tag = "8")]
    pub(crate) term: u64,
    #[prost(int64, repeated, tag = "9")]
    pub(crate) fencing_tokens: Vec<i64>,
}

impl Forward {
    /// As a generation or a term: no replica has a later one.
    pub(crate) const ANY: u64 = u64::MAX;
}

/// Who has sent a request. The member that forwards it has verified the credentials.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Caller {
    #[prost(string, tag = "1")]
    pub(crate) user: String,
    #[prost(oneof = "Proof", tags = "2, 3, 4, 5")]
    pub(crate) proof: Option<Proof>,
}

/// The credentials of a caller. For a token, this is the auth revision at which it was issued.
#[derive(Clone, Copy, PartialEq, prost::Oneof)]
pub(crate) enum Proof {
    #[prost(message, tag = "2")]
    Member(Nothing),
    #[prost(message, tag = "3")]
    Certificate(Nothing),
    #[prost(uint64, tag = "4")]
    SimpleToken(u64),
    #[prost(uint64, tag = "5")]
    Jwt(u64),
}

/// The response to a forwarded request: either `response` or `error`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ForwardReply {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) response: Option<Bytes>,
    #[prost(message, optional, tag = "3")]
    pub(crate) error: Option<RemoteError>,
    #[prost(uint32, tag = "4")]
    pub(crate) kind: u32,
    /// The member that receives this waits until it has applied this index before it answers the client. So the
    /// client's next serializable read includes its own write.
    #[prost(uint64, tag = "5")]
    pub(crate) applied: u64,
    #[prost(uint64, tag = "6")]
    pub(crate) range: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RemoteError {
    #[prost(int32, tag = "1")]
    pub(crate) code: i32,
    #[prost(string, tag = "2")]
    pub(crate) message: String,
}

/// A request for a read index, from which the sender may serve a linearizable read.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ReadIndex {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    /// The current term of the sender.
    #[prost(uint64, optional, tag = "2")]
    pub(crate) term: Option<u64>,
    #[prost(uint64, tag = "3")]
    pub(crate) range: u64,
}

/// The read index. Absent if the receiver is not the leader or could not confirm its leadership.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ReadIndexReply {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(uint64, optional, tag = "2")]
    pub(crate) index: Option<u64>,
    #[prost(uint64, tag = "3")]
    pub(crate) range: u64,
}
