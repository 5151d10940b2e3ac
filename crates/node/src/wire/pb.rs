//! The message types. Field numbers are never reused, and new fields are optional.

use bytes::Bytes;

/// A frame on a peer connection.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Frame {
    /// Consensus messages of any number of groups.
    #[prost(message, repeated, tag = "1")]
    pub(crate) messages: Vec<GroupMessage>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) forwards: Vec<Forward>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) forward_replies: Vec<ForwardReply>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) read_indexes: Vec<ReadIndex>,
    #[prost(message, repeated, tag = "5")]
    pub(crate) read_index_replies: Vec<ReadIndexReply>,
    /// Liveness messages between the two stores.
    #[prost(message, repeated, tag = "6")]
    pub(crate) liveness: Vec<Liveness>,
    /// The answer to a fence, or the last message of a member that stops as planned.
    #[prost(message, optional, tag = "7")]
    pub(crate) missed: Option<Missed>,
    /// The number of the sending process. No earlier process of this member has used it.
    #[prost(uint32, tag = "8")]
    pub(crate) process: u32,
    /// Whether the sender's disk is full. Absent if this frame does not report it.
    #[prost(bool, optional, tag = "9")]
    pub(crate) disk_full: Option<bool>,
    /// How much of the way to its next checkpoint the sender has covered, in thousandths.
    #[prost(uint32, optional, tag = "10")]
    pub(crate) checkpoint_progress: Option<u32>,
    /// Whether the sender would be a bad leader now. Only frames that have `disk_full` report this, and `disk_percent`.
    #[prost(bool, tag = "11")]
    pub(crate) declines_leadership: bool,
    /// The share of its disk space that the sender uses.
    #[prost(uint32, tag = "12")]
    pub(crate) disk_percent: u32,
    /// The busiest and the largest ranges that the sender leads, for the placement controller.
    #[prost(message, repeated, tag = "13")]
    pub(crate) loads: Vec<Load>,
    /// The number of keyspaces whose deletion the sender has applied. Every frame with support for leases reports it.
    #[prost(uint64, tag = "14")]
    pub(crate) deleted_keyspaces: u64,
    /// Probes and frames that have `disk_full` report this.
    #[prost(message, optional, tag = "15")]
    pub(crate) links: Option<LinkReport>,
    /// Frames that have `disk_full` report this, and the next field.
    #[prost(bool, tag = "17")]
    pub(crate) has_slow_disk: bool,
    /// Whether the replicas of the sender still lack entries from before its start.
    #[prost(bool, tag = "18")]
    pub(crate) is_catching_up: bool,
    /// Frames between two nodes whose link is broken.
    #[prost(message, repeated, tag = "19")]
    pub(crate) relayed: Vec<Relayed>,
    #[prost(message, repeated, tag = "20")]
    pub(crate) lease_times: Vec<LeaseTimes>,
    /// Unless 0, the recipient must no longer accept forwarded requests up to this id, including those of this frame.
    #[prost(uint64, tag = "21")]
    pub(crate) fence: u64,
    #[prost(message, repeated, tag = "32")]
    pub(crate) queries: Vec<super::query::QueryMessage>,
    #[prost(message, repeated, tag = "31")]
    pub(crate) query_replies: Vec<super::query::QueryReply>,
    #[prost(message, repeated, tag = "30")]
    pub(crate) write_reports: Vec<WriteReport>,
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

/// From the leader of a data range to the leader of its root.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct WriteReport {
    #[prost(uint64, tag = "1")]
    pub(crate) root: u64,
    #[prost(message, required, tag = "2")]
    pub(crate) report: etcd::split::Report,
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
    /// For each id, rounded up.
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) left_ms: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Load {
    #[prost(uint64, tag = "1")]
    pub(crate) range: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) requests_per_s: u32,
    /// The size of the range, if it is large.
    #[prost(uint64, tag = "3")]
    pub(crate) bytes: u64,
}

/// The sending process has not received the forwarded requests with these ids, and will never execute them.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Missed {
    #[prost(uint64, tag = "1")]
    pub(crate) after: u64,
    /// `u64::MAX` if the process stops.
    #[prost(uint64, tag = "2")]
    pub(crate) up_to: u64,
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
    #[prost(uint64, tag = "3")]
    pub(crate) duration_ns: u64,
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

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct GroupMessage {
    #[prost(uint64, tag = "1")]
    pub(crate) range: u64,
    #[prost(fixed64, tag = "2")]
    pub(crate) from: u64,
    #[prost(fixed64, tag = "3")]
    pub(crate) to: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) term: u64,
    #[prost(
        oneof = "Body",
        tags = "5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22"
    )]
    pub(crate) body: Option<Body>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Body {
    #[prost(message, tag = "5")]
    PreVote(PreVote),
    #[prost(message, tag = "6")]
    PreVoteResponse(PreVoteResponse),
    #[prost(message, tag = "7")]
    Vote(Vote),
    #[prost(message, tag = "8")]
    VoteResponse(VoteResponse),
    #[prost(message, tag = "9")]
    Append(Append),
    #[prost(message, tag = "10")]
    AppendAccepted(AppendAccepted),
    #[prost(message, tag = "11")]
    AppendRejected(AppendRejected),
    #[prost(message, tag = "12")]
    Heartbeat(Heartbeat),
    #[prost(message, tag = "13")]
    HeartbeatResponse(HeartbeatResponse),
    #[prost(message, tag = "14")]
    Commit(Commit),
    #[prost(message, tag = "15")]
    InstallSnapshot(InstallSnapshot),
    #[prost(message, tag = "16")]
    TimeoutNow(Nothing),
    #[prost(message, tag = "17")]
    StaleTerm(Nothing),
    #[prost(message, tag = "18")]
    Fortify(Nothing),
    #[prost(message, tag = "19")]
    Fortified(Fortified),
    #[prost(message, tag = "20")]
    Counted(Counted),
    #[prost(message, tag = "21")]
    Release(Nothing),
    #[prost(message, tag = "22")]
    Released(Nothing),
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Fortified {
    #[prost(uint64, tag = "1")]
    pub(crate) epoch: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Counted {
    #[prost(uint64, tag = "1")]
    pub(crate) epoch: u64,
    #[prost(message, optional, tag = "2")]
    pub(crate) commit: Option<Position>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Nothing {}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Position {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PreVote {
    #[prost(uint64, tag = "1")]
    pub(crate) campaign_term: u64,
    #[prost(message, optional, tag = "2")]
    pub(crate) last: Option<Position>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct PreVoteResponse {
    #[prost(uint64, tag = "1")]
    pub(crate) campaign_term: u64,
    #[prost(bool, tag = "2")]
    pub(crate) granted: bool,
    #[prost(message, optional, tag = "3")]
    pub(crate) commit: Option<Position>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Vote {
    #[prost(message, optional, tag = "1")]
    pub(crate) last: Option<Position>,
    #[prost(bool, tag = "2")]
    pub(crate) transfer: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct VoteResponse {
    #[prost(bool, tag = "1")]
    pub(crate) granted: bool,
    #[prost(message, optional, tag = "2")]
    pub(crate) commit: Option<Position>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Append {
    #[prost(uint64, tag = "1")]
    pub(crate) session: u64,
    #[prost(message, optional, tag = "2")]
    pub(crate) prev: Option<Position>,
    /// Entries with consecutive indices, beginning after `prev`. So they do not contain their index.
    #[prost(message, repeated, tag = "3")]
    pub(crate) entries: Vec<Entry>,
    #[prost(uint64, tag = "4")]
    pub(crate) commit: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Entry {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) data: Option<Bytes>,
    #[prost(message, optional, tag = "3")]
    pub(crate) membership: Option<MembershipChange>,
    /// Marks an entry that has no payload. If this is false and there is no payload, the entry has a type that this
    /// version does not support.
    #[prost(bool, tag = "4")]
    pub(crate) empty: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct MembershipChange {
    #[prost(uint32, tag = "1")]
    pub(crate) transition: u32,
    #[prost(message, repeated, tag = "2")]
    pub(crate) steps: Vec<MembershipStep>,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) context: Bytes,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct MembershipStep {
    #[prost(uint32, tag = "1")]
    pub(crate) kind: u32,
    #[prost(fixed64, tag = "2")]
    pub(crate) replica: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Membership {
    #[prost(fixed64, repeated, tag = "1")]
    pub(crate) voters: Vec<u64>,
    #[prost(fixed64, repeated, tag = "2")]
    pub(crate) voters_outgoing: Vec<u64>,
    #[prost(fixed64, repeated, tag = "3")]
    pub(crate) learners: Vec<u64>,
    #[prost(fixed64, repeated, tag = "4")]
    pub(crate) learners_next: Vec<u64>,
    #[prost(bool, tag = "5")]
    pub(crate) auto_leave: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct AppendAccepted {
    #[prost(uint64, tag = "1")]
    pub(crate) session: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) matched: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AppendRejected {
    #[prost(uint64, tag = "1")]
    pub(crate) session: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) rejected: u64,
    #[prost(message, optional, tag = "3")]
    pub(crate) hint: Option<Position>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Heartbeat {
    #[prost(message, optional, tag = "1")]
    pub(crate) commit: Option<Position>,
    #[prost(uint64, tag = "2")]
    pub(crate) round: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct HeartbeatResponse {
    #[prost(uint64, tag = "1")]
    pub(crate) round: u64,
    /// The commit index of the sender, or 0 if its version does not send it.
    #[prost(uint64, tag = "2")]
    pub(crate) commit: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Commit {
    #[prost(message, optional, tag = "1")]
    pub(crate) commit: Option<Position>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct InstallSnapshot {
    #[prost(uint64, tag = "1")]
    pub(crate) session: u64,
    #[prost(message, optional, tag = "2")]
    pub(crate) position: Option<Position>,
    #[prost(message, optional, tag = "3")]
    pub(crate) membership: Option<Membership>,
}

/// What a node tells its peers about its links. Both lists are usually empty.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct LinkReport {
    /// The peers from which no frame arrives directly.
    #[prost(fixed64, repeated, tag = "1")]
    pub(crate) unheard: Vec<u64>,
    /// The other peers that report the same about this node.
    #[prost(fixed64, repeated, tag = "2")]
    pub(crate) unreached: Vec<u64>,
}
