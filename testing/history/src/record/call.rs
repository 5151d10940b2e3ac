//! The requests of clients.
//!
//! Every request is a struct with defaults. So `Get { span, ..Get::default() }` remains valid if fields are added.

use serde::{Deserialize, Serialize};

use super::{Key, LeaseId, Revision, Span, Value};

/// A request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Call {
    /// KV.Put
    Put(Put),
    /// KV.Range
    Get(Get),
    /// KV.DeleteRange
    Delete(Delete),
    /// KV.Txn
    Txn(Txn),
    /// KV.Compact
    Compact(Compact),
    /// Lease.LeaseGrant
    LeaseGrant(LeaseGrant),
    /// Lease.LeaseRevoke
    LeaseRevoke(LeaseRevoke),
    /// One message of Lease.LeaseKeepAlive
    LeaseKeepAlive(LeaseKeepAlive),
}

/// Sets a key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The key.
    pub key: Key,
    /// The value. No other operation of the history uses it. Ignored if `ignore_value` is set.
    pub value: Value,
    /// The lease to attach the key to. `None` detaches it.
    pub lease: Option<LeaseId>,
    /// Whether to return the previous pair.
    pub prev_kv: bool,
    /// Whether to keep the current value.
    pub ignore_value: bool,
    /// Whether to keep the current lease.
    pub ignore_lease: bool,
}

/// Reads keys, in key order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Get {
    /// The keys.
    pub span: Span,
    /// The revision to read at, or `None` for the latest one.
    pub revision: Option<Revision>,
    /// Whether any member may respond from its own state, which may be old.
    pub serializable: bool,
    /// The maximum number of pairs.
    pub limit: Option<u64>,
    /// Whether to return only the number of keys.
    pub count_only: bool,
    /// Whether to return keys without values.
    pub keys_only: bool,
}

/// Deletes keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delete {
    /// The keys.
    pub span: Span,
    /// Whether to return the deleted pairs.
    pub prev_kv: bool,
}

/// A transaction. It executes one of two lists of steps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// The conditions. The transaction succeeds if all are true, or if there is none.
    pub compares: Vec<Compare>,
    /// The steps if the transaction succeeds.
    pub success: Vec<TxnStep>,
    /// The steps if it does not.
    pub failure: Vec<TxnStep>,
}

/// A step of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnStep {
    /// A put.
    Put(Put),
    /// A read, which sees the changes of earlier steps.
    Get(Get),
    /// A delete.
    Delete(Delete),
    /// A nested transaction. Its compares use the state before the outermost transaction.
    Txn(Txn),
}

/// A condition. It must be true for every key of a span. If the span has no key, it must be true for a key that does
/// not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The keys.
    pub span: Span,
    /// The relation of the stored value to the given one.
    pub relation: Relation,
    /// The field to compare, and the given value.
    pub target: Target,
}

/// The relation in `stored RELATION given`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    /// =
    Equal,
    /// !=
    NotEqual,
    /// >
    Greater,
    /// <
    Less,
}

/// The field that a condition compares. If a key does not exist, its numbers are 0, and a compare of its value is
/// false.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The version.
    Version(i64),
    /// The create revision.
    Create(Revision),
    /// The mod revision.
    Mod(Revision),
    /// The value.
    Value(Value),
    /// The lease, or 0 if there is none.
    Lease(LeaseId),
}

/// Removes old versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compact {
    /// The oldest revision that remains readable.
    pub revision: Revision,
}

/// Creates a lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseGrant {
    /// The id, or `None` if the server should choose one.
    pub id: Option<LeaseId>,
    /// The requested time to live, in seconds. The server may grant more.
    pub ttl_s: i64,
}

/// Revokes a lease and deletes the keys that are attached to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRevoke {
    /// The lease.
    pub id: LeaseId,
}

/// Renews a lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseKeepAlive {
    /// The lease.
    pub id: LeaseId,
}

impl Call {
    /// Whether any member may respond from its own state, which may be old. This applies to serializable gets, and to
    /// transactions that contain nothing else.
    #[must_use]
    pub fn is_serializable(&self) -> bool {
        match self {
            Self::Get(get) => get.serializable,
            Self::Txn(txn) => txn.steps().all(|step| match step {
                TxnStep::Get(get) => get.serializable,
                TxnStep::Put(_) | TxnStep::Delete(_) | TxnStep::Txn(_) => false,
            }),
            // Any member may forward a keepalive, and the header has the revision of that member.
            Self::LeaseKeepAlive(_) => true,
            Self::Put(_)
            | Self::Delete(_)
            | Self::Compact(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_) => false,
        }
    }

    /// All puts of the request, in both branches and in nested transactions.
    pub(crate) fn puts(&self) -> Vec<&Put> {
        let mut found = Vec::new();
        match self {
            Self::Put(put) => found.push(put),
            Self::Txn(txn) => txn.collect_puts(&mut found),
            _ => {}
        }
        found
    }
}

impl Txn {
    /// The steps of both branches, without those of nested transactions.
    pub(crate) fn steps(&self) -> impl Iterator<Item = &TxnStep> {
        self.success.iter().chain(&self.failure)
    }

    fn collect_puts<'a>(&'a self, found: &mut Vec<&'a Put>) {
        for step in self.steps() {
            match step {
                TxnStep::Put(put) => found.push(put),
                TxnStep::Txn(inner) => inner.collect_puts(found),
                TxnStep::Get(_) | TxnStep::Delete(_) => {}
            }
        }
    }
}
