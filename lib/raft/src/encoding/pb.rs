//! The types for `prost`, to embed a message in one of your own. Field numbers are never reused, and new fields are optional.

#![expect(missing_docs, reason = "each mirrors the type or the field of its name")]

use bytes::Bytes;

#[derive(Clone, PartialEq, prost::Message)]
pub struct Message {
    /// For a driver with many groups. This crate writes 0, and ignores it.
    #[prost(uint64, tag = "1")]
    pub group: u64,
    #[prost(fixed64, tag = "2")]
    pub from: u64,
    #[prost(fixed64, tag = "3")]
    pub to: u64,
    #[prost(uint64, tag = "4")]
    pub term: u64,
    #[prost(
        oneof = "Body",
        tags = "5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22"
    )]
    pub body: Option<Body>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Body {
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
pub struct Fortified {
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Counted {
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    #[prost(message, optional, tag = "2")]
    pub commit: Option<Position>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Nothing {}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Position {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct PreVote {
    #[prost(uint64, tag = "1")]
    pub campaign_term: u64,
    #[prost(message, optional, tag = "2")]
    pub last: Option<Position>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct PreVoteResponse {
    #[prost(uint64, tag = "1")]
    pub campaign_term: u64,
    #[prost(bool, tag = "2")]
    pub granted: bool,
    #[prost(message, optional, tag = "3")]
    pub commit: Option<Position>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Vote {
    #[prost(message, optional, tag = "1")]
    pub last: Option<Position>,
    #[prost(bool, tag = "2")]
    pub transfer: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct VoteResponse {
    #[prost(bool, tag = "1")]
    pub granted: bool,
    #[prost(message, optional, tag = "2")]
    pub commit: Option<Position>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Append {
    #[prost(uint64, tag = "1")]
    pub session: u64,
    #[prost(message, optional, tag = "2")]
    pub prev: Option<Position>,
    /// Entries with consecutive indices, beginning after `prev`. So they do not contain their index.
    #[prost(message, repeated, tag = "3")]
    pub entries: Vec<Entry>,
    #[prost(uint64, tag = "4")]
    pub commit: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Entry {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub data: Option<Bytes>,
    #[prost(message, optional, tag = "3")]
    pub membership: Option<MembershipChange>,
    /// Marks an entry that has no payload. If this is false and there is no payload, the entry has a type that this
    /// version does not support.
    #[prost(bool, tag = "4")]
    pub empty: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct MembershipChange {
    #[prost(uint32, tag = "1")]
    pub transition: u32,
    #[prost(message, repeated, tag = "2")]
    pub steps: Vec<MembershipStep>,
    #[prost(bytes = "bytes", tag = "3")]
    pub context: Bytes,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct MembershipStep {
    #[prost(uint32, tag = "1")]
    pub kind: u32,
    #[prost(fixed64, tag = "2")]
    pub replica: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Membership {
    #[prost(fixed64, repeated, tag = "1")]
    pub voters: Vec<u64>,
    #[prost(fixed64, repeated, tag = "2")]
    pub voters_outgoing: Vec<u64>,
    #[prost(fixed64, repeated, tag = "3")]
    pub learners: Vec<u64>,
    #[prost(fixed64, repeated, tag = "4")]
    pub learners_next: Vec<u64>,
    #[prost(bool, tag = "5")]
    pub auto_leave: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct AppendAccepted {
    #[prost(uint64, tag = "1")]
    pub session: u64,
    #[prost(uint64, tag = "2")]
    pub matched: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct AppendRejected {
    #[prost(uint64, tag = "1")]
    pub session: u64,
    #[prost(uint64, tag = "2")]
    pub rejected: u64,
    #[prost(message, optional, tag = "3")]
    pub hint: Option<Position>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Heartbeat {
    #[prost(message, optional, tag = "1")]
    pub commit: Option<Position>,
    #[prost(uint64, tag = "2")]
    pub round: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct HeartbeatResponse {
    #[prost(uint64, tag = "1")]
    pub round: u64,
    /// The commit index of the sender, or 0 if its version does not send it.
    #[prost(uint64, tag = "2")]
    pub commit: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Commit {
    #[prost(message, optional, tag = "1")]
    pub commit: Option<Position>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct InstallSnapshot {
    #[prost(uint64, tag = "1")]
    pub session: u64,
    #[prost(message, optional, tag = "2")]
    pub position: Option<Position>,
    #[prost(message, optional, tag = "3")]
    pub membership: Option<Membership>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct IndexedEntry {
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(message, required, tag = "2")]
    pub(super) entry: Entry,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct HardState {
    #[prost(uint64, tag = "1")]
    pub(super) term: u64,
    #[prost(uint64, tag = "2")]
    pub(super) vote: u64,
    #[prost(uint64, tag = "3")]
    pub(super) commit: u64,
    #[prost(uint64, tag = "4")]
    pub(super) supported: u64,
    #[prost(uint64, tag = "5")]
    pub(super) epoch: u64,
}
