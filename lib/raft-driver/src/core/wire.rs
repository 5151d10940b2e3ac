//! What the driver sends and stores, in Protocol Buffers. Field numbers are never reused.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use prost::Message as _;
use raft::encoding::{Encode, pb};
use raft::{Entry, Membership, Payload};

use super::CommandId;

/// The format of frames, and of the entries and chunks in them. A replica ignores a frame with a later one, and reports its sender.
pub(super) const FORMAT: u32 = 1;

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
    /// The last entry that the sender has applied.
    #[prost(uint64, tag = "14")]
    pub(super) applied: u64,
    /// The [`FORMAT`] that the receiver must know.
    #[prost(uint32, tag = "15")]
    pub(super) format: u32,
    #[prost(oneof = "Packet", tags = "5, 6, 7, 8, 9, 10, 11, 12, 13")]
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
    #[prost(message, tag = "12")]
    StatusRequest(()),
    #[prost(message, tag = "13")]
    Status(LogStatus),
}

/// The answer to the status request before a recovery.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct LogStatus {
    #[prost(uint64, tag = "1")]
    pub(super) last_index: u64,
    #[prost(uint64, tag = "2")]
    pub(super) last_term: u64,
    /// A leader that the sender has heard within an election timeout, or the sender itself.
    #[prost(uint64, optional, tag = "3")]
    pub(super) leader: Option<u64>,
}

/// Names one attempt of a request, or one file.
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
    #[prost(oneof = "Action", tags = "3, 4, 5, 6, 7, 8, 9")]
    pub(super) action: Option<Action>,
}

impl Proposal {
    /// The proposal in an entry. The entries that Raft adds by itself have none.
    pub(super) fn of(entry: &Entry) -> io::Result<Option<Self>> {
        let proposal = match &entry.payload {
            Payload::Empty => return Ok(None),
            Payload::Membership(change) if change.context.is_empty() => return Ok(None),
            Payload::Membership(change) => Self::decode(change.context.clone())?,
            Payload::Data(data) => Self::decode(data.clone())?,
        };
        if proposal.action.is_none() {
            return Err(io::Error::other(format!("entry {} is from a later version", entry.index)));
        }
        Ok(Some(proposal))
    }
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Action {
    #[prost(message, tag = "3")]
    Command(Command),
    #[prost(message, tag = "4")]
    AddLearner(Learner),
    #[prost(uint64, tag = "5")]
    Promote(u64),
    #[prost(uint64, tag = "6")]
    Remove(u64),
    /// Only this replica appends the entry, which proves that it leads. Any other leader transfers its leadership to it.
    #[prost(uint64, tag = "7")]
    Lead(u64),
    /// With the maximum number of sessions.
    #[prost(uint32, tag = "8")]
    OpenSession(u32),
    /// With the new identity of the group. No leader accepts it.
    #[prost(fixed64, tag = "9")]
    Recover(u64),
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Command {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) data: Bytes,
    #[prost(fixed64, optional, tag = "2")]
    pub(super) session: Option<u64>,
    #[prost(uint64, tag = "3")]
    pub(super) serial: u64,
}

impl Command {
    pub(super) fn id(&self) -> Option<CommandId> {
        Some(CommandId { session: self.session?, serial: self.serial })
    }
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
    /// Whether the leader has begun the transfer of its leadership that the proposal asks for.
    #[prost(bool, tag = "4")]
    pub(super) has_begun: bool,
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

/// A part of a snapshot. One without data is a probe, which asks how much has arrived.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Chunk {
    /// The file of the sender. Its position would not identify it, because two snapshots of one state may have different bytes.
    #[prost(message, required, tag = "1")]
    pub(super) file: FileInfo,
    /// The message that installs the snapshot.
    #[prost(message, required, tag = "2")]
    pub(super) message: pb::Message,
    #[prost(uint64, tag = "3")]
    pub(super) offset: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) data: Bytes,
    #[prost(uint64, tag = "5")]
    pub(super) number: u64,
}

/// The receiver of a snapshot has its first bytes, or gives it up.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Received {
    #[prost(message, required, tag = "1")]
    pub(super) name: Ticket,
    #[prost(uint64, tag = "2")]
    pub(super) bytes: u64,
    #[prost(string, optional, tag = "3")]
    pub(super) refusal: Option<String>,
    /// The number of the chunk that this answers.
    #[prost(uint64, tag = "4")]
    pub(super) number: u64,
}

/// Describes the file of a snapshot, or its first bytes.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct FileInfo {
    #[prost(message, required, tag = "1")]
    pub(super) name: Ticket,
    #[prost(uint64, tag = "2")]
    pub(super) bytes: u64,
    #[prost(fixed32, tag = "3")]
    pub(super) checksum: u32,
}

impl FileInfo {
    pub(super) fn empty(name: Ticket) -> Self {
        Self { name, bytes: 0, checksum: 0 }
    }
}

/// What the log determines in addition to the state machine.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Header {
    #[prost(fixed64, tag = "1")]
    pub(super) group: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) membership: Bytes,
    /// All present and former members.
    #[prost(btree_map = "uint64, string", tag = "3")]
    pub(super) addresses: BTreeMap<u64, String>,
    #[prost(message, repeated, tag = "4")]
    pub(super) sessions: Vec<SessionRecord>,
}

impl Header {
    pub(super) fn members(&self) -> io::Result<Membership> {
        Encode::decode(self.membership.clone()).map_err(io::Error::other)
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SessionRecord {
    #[prost(fixed64, tag = "1")]
    pub(super) id: u64,
    /// The index of its last command, or of the entry that has opened it.
    #[prost(uint64, tag = "2")]
    pub(super) used: u64,
    /// The serial number and the output of its last command.
    #[prost(uint64, optional, tag = "3")]
    pub(super) serial: Option<u64>,
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub(super) output: Option<Bytes>,
}

/// The data of a [`Checkpoint`](crate::Checkpoint).
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct CheckpointData {
    #[prost(message, required, tag = "1")]
    pub(super) header: Header,
    /// The snapshot that a start restores.
    #[prost(message, optional, tag = "2")]
    pub(super) file: Option<FileInfo>,
    /// Without a file: the index that the state machine has on its own disk.
    #[prost(uint64, tag = "3")]
    pub(super) synced: u64,
}
