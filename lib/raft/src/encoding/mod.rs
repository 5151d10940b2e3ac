//! Converts messages, entries, hard states and memberships to Protocol Buffers and back. Needs the feature `encoding`.
//!
//! The bytes have no length and no checksum: a transport or a log adds these. Unknown fields are ignored, but an unknown type of
//! message or entry is an error. The nodes of Quorate use this encoding between each other.
//!
//! ```
//! use quorate_raft::encoding::Encode;
//! use quorate_raft::{Entry, HardState, LogIndex, Payload, ReplicaId, Term};
//!
//! let entry = Entry { index: LogIndex(7), term: Term(2), payload: Payload::Data("x".into()) };
//! assert_eq!(Entry::decode(entry.encode()), Ok(entry));
//! let state = HardState { term: Term(2), vote: ReplicaId::new(3), commit: LogIndex(6), ..HardState::default() };
//! assert_eq!(HardState::decode(state.encode()), Ok(state));
//! assert!(Entry::decode("".into()).is_err());
//! ```

mod convert;
pub mod pb;

use bytes::Bytes;

use crate::{
    Entry, Epoch, HardState, LeaderSupport, LogIndex, Membership, Message, ReplicaId, Term,
};

/// The bytes are invalid, or from a later version. The text says what they contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode {0}")]
pub struct Malformed(pub &'static str);

/// A value that can be sent or stored.
pub trait Encode: Sized {
    /// Encodes the value.
    fn encode(&self) -> Bytes;

    /// Decodes a value. Its payloads share the memory of `bytes`.
    ///
    /// # Errors
    /// [`Malformed`]. No input causes a panic.
    fn decode(bytes: Bytes) -> Result<Self, Malformed>;
}

fn write(message: &impl prost::Message) -> Bytes {
    message.encode_to_vec().into()
}

fn read<T: prost::Message + Default>(bytes: Bytes) -> Result<T, Malformed> {
    T::decode(bytes).map_err(|_| Malformed("invalid Protocol Buffers"))
}

impl From<Message> for pb::Message {
    fn from(Message { from, to, term, body }: Message) -> Self {
        Self {
            group: 0,
            from: from.get(),
            to: to.get(),
            term: term.0,
            body: Some(convert::encode_body(body)),
        }
    }
}

impl TryFrom<pb::Message> for Message {
    type Error = Malformed;

    fn try_from(pb::Message { from, to, term, body, .. }: pb::Message) -> Result<Self, Malformed> {
        let body = convert::decode_body(body.ok_or(Malformed("a message without a body"))?)?;
        Ok(Self {
            from: convert::replica(from)?,
            to: convert::replica(to)?,
            term: Term(term),
            body,
        })
    }
}

impl Encode for Message {
    fn encode(&self) -> Bytes {
        write(&pb::Message::from(self.clone()))
    }

    fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        read::<pb::Message>(bytes)?.try_into()
    }
}

impl Encode for Entry {
    fn encode(&self) -> Bytes {
        write(&pb::IndexedEntry { index: self.index.0, entry: convert::encode_entry(self.clone()) })
    }

    fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let pb::IndexedEntry { index, entry } = read(bytes)?;
        convert::decode_entry(LogIndex(index), entry)
    }
}

impl Encode for HardState {
    fn encode(&self) -> Bytes {
        let (supported, epoch) =
            self.leader_support.map_or((0, 0), |one| (one.leader.get(), one.epoch.0));
        write(&pb::HardState {
            term: self.term.0,
            vote: self.vote.map_or(0, ReplicaId::get),
            commit: self.commit.0,
            supported,
            epoch,
        })
    }

    fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let pb::HardState { term, vote, commit, supported, epoch } = read(bytes)?;
        let leader_support =
            ReplicaId::new(supported).map(|leader| LeaderSupport { leader, epoch: Epoch(epoch) });
        Ok(Self {
            term: Term(term),
            vote: ReplicaId::new(vote),
            commit: LogIndex(commit),
            leader_support,
        })
    }
}

impl Encode for Membership {
    fn encode(&self) -> Bytes {
        write(&convert::encode_membership(self))
    }

    fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        convert::decode_membership(read(bytes)?)
    }
}
