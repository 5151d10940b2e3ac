//! The types of a recorded history: requests with their outcomes, watches, and commits.
//!
//! The types represent the meaning of etcd's API instead of its messages. A missing value is `None`, a `range_end` is
//! part of a [`Span`], and an error is a [`Failure`]. All types can be serialized, so that a test can keep a history
//! that has failed.
//!
//! `rpc.proto`, `kv.proto` and etcd's API reference document the fields.

mod answer;
mod call;
mod commits;
mod show;
mod span;
mod watch;

pub use answer::{Answer, KeyValue};
pub use call::{
    Call, Compact, Compare, Delete, Get, LeaseGrant, LeaseKeepAlive, LeaseRevoke, Put, Relation,
    Target, Txn, TxnStep,
};
pub use commits::{Change, Commit, Commits, Event};
pub use span::Span;
pub use watch::{Connection, Filters, Watch, WatchContent, WatchEvent, WatchMessage};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A time in nanoseconds. In a simulation, the clock is virtual. Otherwise, it is the monotonic clock of the machine.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Time(pub u64);

/// A client. It may have several pending operations.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct ClientId(pub u32);

/// A member of the cluster.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct NodeId(pub u32);

/// Counts how often the process of a member was started.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Incarnation(pub u32);

/// A revision of the store. A new store has revision 1, and its first commit has revision 2.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Revision(pub i64);

impl Revision {
    /// The next revision.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The previous revision.
    #[must_use]
    pub const fn before(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

/// The id of an etcd lease.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct LeaseId(pub i64);

/// A key.
pub type Key = Bytes;
/// A value.
pub type Value = Bytes;

/// A request of a client with its outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The client.
    pub client: ClientId,
    /// The member that received the request.
    pub node: NodeId,
    /// The process of the member that responded, if the recorder knows it. The checker uses this to check that
    /// serializable reads from one process do not go back in time.
    pub incarnation: Option<Incarnation>,
    /// A time before the request was sent.
    pub invoked: Time,
    /// A time after the response arrived, or `None` if there was none. For an unknown outcome, this is the time at
    /// which the client gave up. The request may still take effect after it.
    pub returned: Option<Time>,
    /// The request.
    pub call: Call,
    /// The outcome.
    pub outcome: Outcome,
}

/// The outcome of a request, as far as the client knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The request succeeded.
    Ok {
        /// The revision in the header of the response.
        revision: Revision,
        /// The response.
        answer: Answer,
    },
    /// The request was refused and certainly had no effect.
    Failed(Failure),
    /// The outcome is unknown. The request may have taken effect, may do so later, or never.
    Unknown,
}

/// Why a request was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    /// "required revision has been compacted".
    Compacted,
    /// "required revision is a future revision".
    FutureRevision,
    /// The lease does not exist.
    LeaseNotFound,
    /// A lease with this id exists already.
    LeaseExists,
    /// The request was to keep the value or the lease of a key that does not exist.
    KeyNotFound,
    /// Another error that guarantees that the request had no effect.
    Other(String),
}

/// The complete record of one run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The requests, in any order.
    pub operations: Vec<Operation>,
    /// The watches, in any order.
    pub watches: Vec<Watch>,
    /// The commits of the store.
    pub commits: Commits,
}
