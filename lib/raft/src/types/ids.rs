//! Ids of groups and replicas, terms, log indexes and log positions, each with a type of its own.

use std::fmt;
use std::num::NonZeroU64;

/// The id of a Raft group. Many groups share the log and the transport of a store.
///
/// This crate does not use the id. It defines the type for the log, the transport and the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u64);

/// The id of a replica. It is unique within the group, and should never be reused.
///
/// # Reusing an id
///
/// A replica that was removed and has lost its log can return under the same id only if all of these conditions hold.
/// Otherwise its vote could elect a leader that lacks committed entries, because an empty log accepts every candidate.
///
/// - Its hard state (term and vote) was kept.
/// - Every other replica has applied the removal, durably, before the id is added again. This includes replicas that
///   were disconnected and may return: they still count the removed replica as a voter.
/// - The new replica starts after the change that adds it is committed.
///
/// [`Session`] ensures that acknowledgements from before the removal are ignored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(pub NonZeroU64);

impl ReplicaId {
    /// The id with this number, or `None` if it is zero.
    pub const fn new(id: u64) -> Option<Self> {
        match NonZeroU64::new(id) {
            Some(id) => Some(Self(id)),
            None => None,
        }
    }

    /// The id as a number.
    pub const fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Debug for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReplicaId({})", self.0)
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A term: Raft's logical clock (Raft §5.1). A replica without any data starts in term 0, which has no leader and no
/// votes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(pub u64);

impl Term {
    /// The term before the first election.
    pub const ZERO: Self = Self(0);

    /// The following term.
    ///
    /// # Panics
    /// If the term is `u64::MAX`.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.checked_add(1).expect("terms are exhausted"))
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The index of an entry in the log. The first entry has index 1. Index 0 stands for the position before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogIndex(pub u64);

impl LogIndex {
    /// The position before the first entry.
    pub const ZERO: Self = Self(0);

    /// The next index.
    ///
    /// # Panics
    /// If the index is `u64::MAX`.
    #[must_use]
    pub fn next(self) -> Self {
        self.plus(1)
    }

    /// The previous index, or `None` for index 0.
    #[must_use]
    pub fn prev(self) -> Option<Self> {
        self.0.checked_sub(1).map(Self)
    }

    /// The index that is `count` greater.
    ///
    /// # Panics
    /// If the result exceeds `u64::MAX`.
    #[must_use]
    pub fn plus(self, count: u64) -> Self {
        Self(self.0.checked_add(count).expect("log indexes are exhausted"))
    }
}

impl fmt::Display for LogIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The index and term of an entry. Two logs that contain the same position are identical up to there (Log Matching,
/// Raft §5.3).
///
/// The derived order compares indexes first. To compare whole logs, use [`LogPosition::at_least_as_up_to_date_as`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition {
    /// The index.
    pub index: LogIndex,
    /// The term of the entry at that index.
    pub term: Term,
}

impl LogPosition {
    /// The position before the first entry of a log that was never truncated.
    pub const ORIGIN: Self = Self { index: LogIndex::ZERO, term: Term::ZERO };

    /// The position with this index and term.
    pub const fn new(index: u64, term: u64) -> Self {
        Self { index: LogIndex(index), term: Term(term) }
    }

    /// Whether a log that ends here is at least as up-to-date as a log that ends at `other` (Raft §5.4.1). The log with
    /// the later last term is more up-to-date. If the last terms are equal, the longer log is.
    #[must_use]
    pub fn at_least_as_up_to_date_as(self, other: Self) -> bool {
        (self.term, self.index) >= (other.term, other.index)
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// The number of a promise of support that one store makes to another.
///
/// Later promises have higher epochs, and a store never renews an epoch whose support it has withdrawn. The store
/// assigns epochs. This crate only compares them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The following epoch.
    ///
    /// # Panics
    /// If the epoch is `u64::MAX`.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.checked_add(1).expect("epochs are exhausted"))
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A number that distinguishes a replica from an earlier replica with the same id.
///
/// A replica can be removed and added again under the same id within one term, and can lose its disk in between. The
/// leader must then ignore acknowledgements from before the removal that arrive late. It therefore puts the session
/// into its messages, and the follower copies it into its responses.
///
/// The session is the index of the entry that added the replica, or of the leader's first entry if the replica was a
/// member before. It is unique within a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Session(pub LogIndex);
