//! What clients, servers and logs say, and the words for it.

use std::fmt;
use std::hash::{Hash, Hasher};

use bytes::Bytes;
use multiraft::Envelope;
use raft::{Body, MembershipStep, Payload, ReplicaId};

use super::disk::State;
use super::ids::{Key, Range, node_of};
use crate::process::{NodeId, RequestId};

const SPLIT: &[u8] = b"split";

/// A client's request. A key stands for the range that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Command {
    Write(Key),
    Split(Key),
    /// Moves one replica to the server of the client.
    Move(Key),
    /// Makes a spare server a part of the cluster.
    Join,
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write(key) => key.fmt(f),
            Self::Split(key) => write!(f, "split the range of {key}"),
            Self::Move(key) => write!(f, "move the range of {key}"),
            Self::Join => f.write_str("join"),
        }
    }
}

/// A request on its way to the leader of its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(super) id: RequestId,
    pub(super) command: Command,
    /// The server of the client.
    pub(super) origin: NodeId,
    /// How often servers have forwarded it.
    pub(super) hops: u8,
}

/// What an entry does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Content {
    Empty,
    Key(Key),
    Split,
    /// The first step of a move.
    Learner(NodeId),
    /// The second step: the learner becomes a voter in a joint configuration.
    Voter(NodeId),
    /// The last step: the old replica leaves.
    Moved,
    /// A write or a split that an earlier entry has made invalid.
    Skipped,
}

impl Content {
    pub(super) fn of(payload: &Payload) -> Self {
        match payload {
            Payload::Empty => Self::Empty,
            Payload::Data(data) => match data.as_ref().try_into() {
                Ok(bytes) => Self::Key(Key(u64::from_be_bytes(bytes))),
                Err(_) => Self::Split,
            },
            Payload::Membership(change) => match change.steps.first() {
                Some(&MembershipStep::AddLearner(id)) => Self::Learner(node_of(id)),
                Some(&MembershipStep::AddVoter(id)) => Self::Voter(node_of(id)),
                _ => Self::Moved,
            },
        }
    }
}

pub(super) fn write_payload(key: Key) -> Payload {
    Payload::Data(Bytes::copy_from_slice(&key.0.to_be_bytes()))
}

pub(super) fn split_payload() -> Payload {
    Payload::Data(Bytes::from_static(SPLIT))
}

/// An entry that a server has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Stored {
    pub(super) range: Range,
    pub(super) index: u64,
    pub(super) content: Content,
}

impl fmt::Display for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.content {
            Content::Empty => f.write_str("no key"),
            Content::Key(key) => key.fmt(f),
            Content::Split => f.write_str("the split"),
            Content::Learner(node) => write!(f, "{node} as a learner"),
            Content::Voter(node) => write!(f, "{node} as a voter"),
            Content::Moved => f.write_str("the end of the move"),
            Content::Skipped => f.write_str("an outdated request"),
        }?;
        write!(f, " in entry {} of range {}", self.index, self.range)
    }
}

/// An applied entry, or the response to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Output {
    Stored(Stored),
    Joined,
    Refused(&'static str),
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stored(stored) => stored.fmt(f),
            Self::Joined => f.write_str("has joined, without replicas"),
            Self::Refused(why) => write!(f, "refused: {why}"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Packet {
    Batch(Vec<Envelope>),
    Snapshot(Box<Envelope>, State),
    /// Tells a replica that has missed the end of a move that it has left its group.
    Removed(Range, ReplicaId),
    Forwarded(Request),
}

impl Packet {
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Batch(batch) => match batch.split_first() {
                Some((first, rest)) if rest.iter().all(|one| one.range == first.range) => {
                    Range::of(first.range).title()
                }
                _ => "Several ranges",
            },
            Self::Snapshot(envelope, _) => Range::of(envelope.range).title(),
            Self::Removed(range, _) => range.title(),
            Self::Forwarded(_) => "Forwarded request",
        }
    }
}

impl Hash for Packet {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.to_string().hash(state);
    }
}

impl fmt::Display for Packet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |Envelope { range, message }: &Envelope| {
            let what = match message.body {
                Body::PreVote { .. } => "PreVote",
                Body::Vote { .. } => "RequestVote",
                Body::Append { .. } => "AppendEntries",
                Body::Heartbeat { .. } => "Heartbeat",
                Body::Commit { .. } => "Commit",
                Body::InstallSnapshot { .. } => "Snapshot",
                Body::PreVoteResponse { granted: true, .. }
                | Body::VoteResponse { granted: true, .. } => "granted",
                Body::AppendAccepted { .. } | Body::HeartbeatResponse { .. } => "success",
                _ => "refused",
            };
            format!("{}: {what}, term {}", Range::of(*range), message.term)
        };
        match self {
            Self::Batch(batch) => {
                f.write_str(&batch.iter().map(describe).collect::<Vec<_>>().join("; "))
            }
            Self::Snapshot(envelope, _) => f.write_str(&describe(envelope)),
            Self::Removed(range, _) => write!(f, "{range}: Removed"),
            Self::Forwarded(Request { id, command, .. }) => write!(f, "request {id}: {command}"),
        }
    }
}
