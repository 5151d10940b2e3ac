//! The basic types: revisions, spans of keys, records and commits.

use bytes::Bytes;

/// The position of a transaction in the order of all transactions that change keys. An empty store is at revision 1,
/// and each such transaction increases it by 1. A revision is neither a log index nor the version of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub i64);

/// The ID of an etcd lease. In requests, 0 means "no lease"; here that is `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

/// A span of keys: `start <= key < end`. Without `end`, it contains all keys from `start` on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeySpan {
    /// The first key of the span.
    pub start: Bytes,
    /// The first key after the span.
    pub end: Option<Bytes>,
}

/// One version of a key.
///
/// `encoded` is the version in its wire format, a `mvccpb.KeyValue`. The other fields are copies of its content, so
/// that readers do not have to decode it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Revision at which the key was created (since its last deletion).
    pub create_revision: Revision,
    /// Revision of this version.
    pub mod_revision: Revision,
    /// The number of writes since the creation of the key; 1 for the first.
    pub version: i64,
    /// The lease that the key is attached to.
    pub lease: Option<LeaseId>,
    /// The encoded `mvccpb.KeyValue`.
    pub encoded: Bytes,
}

/// A change of one key by one operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The new version; `None` is a deletion (a tombstone).
    pub record: Option<Record>,
    /// The position of the operation in a transaction over several ranges; otherwise 0. It never decreases within a commit.
    /// The events of a revision are ordered by position, then by the order of the ranges, then by their order in the range.
    pub position: u32,
}

/// All changes of one revision. The index in `changes` is the sub-revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The revision.
    pub revision: Revision,
    /// The changes, in the order of the transaction's operations. A key occurs only once, except that its deletion may
    /// be followed directly by another deletion or by a new version.
    pub changes: Vec<Change>,
    /// Further deletions, whose keys are too many to name.
    pub span_deletions: Option<Box<SpanDeletions>>,
}

impl Commit {
    /// A commit that names all its keys.
    #[must_use]
    pub fn new(revision: Revision, changes: Vec<Change>) -> Self {
        Self { revision, changes, span_deletions: None }
    }

    /// Whether `changes` is incomplete. [`View::events`](crate::View::events) returns all changes, in parts.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.span_deletions.is_some()
    }

    /// The number of changes, including those that are not named.
    #[must_use]
    pub fn change_count(&self) -> u64 {
        self.changes.len() as u64 + self.span_deletions.as_ref().map_or(0, |spans| spans.keys)
    }
}

/// Deletes all keys in some spans that are live before the commit, except those that the commit names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpanDeletions {
    /// The spans in the order of the operations. They may overlap.
    pub spans: Vec<DeletedSpan>,
    /// Deletes only the keys of this lease. The state finds them in the [index of leases](crate::attached).
    pub lease: Option<LeaseId>,
    /// The number of deleted keys. It must be exact.
    pub keys: u64,
    /// The approximate memory that it would take to name them.
    pub bytes: u64,
}

/// One span of [`SpanDeletions`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedSpan {
    /// The number of named changes before it.
    pub place: usize,
    /// The [position](Change::position) of its deletions.
    pub position: u32,
    /// The keys.
    pub span: KeySpan,
}
