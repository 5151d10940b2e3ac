//! Log entries and their payloads.

use std::sync::Arc;

use bytes::Bytes;

use super::ids::{LogIndex, LogPosition, Term};
use super::membership::MembershipChange;

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The index in the log. Consecutive entries have consecutive indexes.
    pub index: LogIndex,
    /// The term of the leader that created the entry. Terms never decrease along a log.
    pub term: Term,
    /// The content.
    pub payload: Payload,
}

impl Entry {
    /// The index and term of the entry.
    pub fn position(&self) -> LogPosition {
        LogPosition { index: self.index, term: self.term }
    }

    /// The size that counts towards limits, in bytes: see [`Payload::size_bytes`].
    pub fn size_bytes(&self) -> usize {
        self.payload.size_bytes()
    }
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// No content. Every leader begins its term with such an entry (Raft §8).
    Empty,
    /// Data of the application. This crate does not interpret it.
    Data(Bytes),
    /// A membership change. It takes effect on a replica when the replica delivers the committed entry. It is behind an
    /// `Arc` because it is rare and would double the size of every entry.
    Membership(Arc<MembershipChange>),
}

impl Payload {
    /// The size that every entry has in addition to its data, in bytes. It approximates the memory, disk space and
    /// bandwidth for the index, the term and the framing.
    pub const OVERHEAD_BYTES: usize = 32;

    /// A payload that contains a membership change.
    pub fn membership(change: MembershipChange) -> Self {
        Self::Membership(Arc::new(change))
    }

    /// The size that counts towards limits, in bytes, including [`Payload::OVERHEAD_BYTES`].
    pub fn size_bytes(&self) -> usize {
        Self::OVERHEAD_BYTES
            + match self {
                Self::Empty => 0,
                Self::Data(data) => data.len(),
                Self::Membership(change) => change.size_bytes(),
            }
    }
}
