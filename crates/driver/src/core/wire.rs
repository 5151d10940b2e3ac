//! What the driver sends and stores, in Protocol Buffers. Field numbers are never reused.

use bytes::Bytes;
use raft::encoding::pb;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Frame {
    /// The identity of the sender's group, or 0 if its log is empty.
    #[prost(fixed64, tag = "1")]
    pub(super) group: u64,
    #[prost(uint64, tag = "2")]
    pub(super) from: u64,
    #[prost(uint64, tag = "3")]
    pub(super) to: u64,
    /// The address of the sender, because the receiver may not know this member yet.
    #[prost(string, tag = "4")]
    pub(super) address: String,
    #[prost(oneof = "Packet", tags = "5, 6, 7, 8, 9, 10, 11")]
    pub(super) packet: Option<Packet>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Packet {
    #[prost(message, tag = "5")]
    Raft(pb::Message),
    #[prost(message, tag = "6")]
    Propose(Proposal),
    #[prost(message, tag = "7")]
    Refusal(Refusal),
    #[prost(message, tag = "8")]
    Read(Ticket),
    #[prost(message, tag = "9")]
    ReadIndex(ReadIndex),
    #[prost(message, tag = "10")]
    Chunk(Chunk),
    #[prost(message, tag = "11")]
    Received(Received),
}

/// Names one attempt of a request.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Ticket {
    /// The random number of one start of one replica.
    #[prost(fixed64, tag = "1")]
    pub(super) process: u64,
    #[prost(uint64, tag = "2")]
    pub(super) number: u64,
}

/// A command or a change on its way to the leader, and in its entry.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Proposal {
    #[prost(message, required, tag = "1")]
    pub(super) ticket: Ticket,
    /// Only the leader of this term may append it.
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    #[prost(oneof = "Action", tags = "3, 4, 5, 6")]
    pub(super) action: Option<Action>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Action {
    #[prost(bytes = "bytes", tag = "3")]
    Command(Bytes),
    #[prost(message, tag = "4")]
    AddLearner(Learner),
    #[prost(uint64, tag = "5")]
    Promote(u64),
    #[prost(uint64, tag = "6")]
    Remove(u64),
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Learner {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(string, tag = "2")]
    pub(super) address: String,
}

/// The leader has not appended this attempt, and never will.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Refusal {
    #[prost(message, required, tag = "1")]
    pub(super) ticket: Ticket,
    #[prost(string, tag = "2")]
    pub(super) reason: String,
    /// Whether another attempt is useless.
    #[prost(bool, tag = "3")]
    pub(super) is_final: bool,
}

impl Refusal {
    pub(super) fn for_now(reason: impl ToString) -> Self {
        Self { reason: reason.to_string(), ..Self::default() }
    }

    pub(super) fn for_good(reason: impl ToString) -> Self {
        Self { is_final: true, ..Self::for_now(reason) }
    }
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct ReadIndex {
    #[prost(message, required, tag = "1")]
    pub(super) ticket: Ticket,
    #[prost(uint64, tag = "2")]
    pub(super) index: u64,
}

/// A part of a snapshot.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Chunk {
    /// Names the transfer, because two snapshots of one state may have different bytes.
    #[prost(message, required, tag = "1")]
    pub(super) ticket: Ticket,
    /// The message that installs the snapshot.
    #[prost(message, required, tag = "2")]
    pub(super) message: pb::Message,
    #[prost(uint64, tag = "3")]
    pub(super) total: u64,
    #[prost(uint64, tag = "4")]
    pub(super) offset: u64,
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) data: Bytes,
}

/// The receiver of a snapshot has its first bytes.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct Received {
    #[prost(message, required, tag = "1")]
    pub(super) ticket: Ticket,
    #[prost(uint64, tag = "2")]
    pub(super) bytes: u64,
}

/// The data of a snapshot.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Image {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) membership: Bytes,
    /// All present and former members.
    #[prost(btree_map = "uint64, string", tag = "2")]
    pub(super) addresses: std::collections::BTreeMap<u64, String>,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) machine: Bytes,
    #[prost(fixed64, tag = "4")]
    pub(super) group: u64,
}
