//! Requests for keys and values, as builders. The client returns the server's response messages unchanged.
//!
//! ```no_run
//! # async fn example() -> quorate_client::Result<()> {
//! use quorate_client::{Client, Config, Get, Put, Txn};
//! use quorate_client::kv::{mod_revision, value};
//!
//! let client = Client::new(Config::new(["localhost:2379"])?);
//! client.put(Put::new("colour", "red").prev_kv()).await?;
//! let got = client.get(Get::key("colour")).await?;
//! let revision = got.kvs[0].mod_revision;
//! let response = client
//!     .txn(
//!         Txn::new()
//!             .when([mod_revision("colour").equals(revision)])
//!             .then([Put::new("colour", "blue")])
//!             .otherwise([Get::key("colour")]),
//!     )
//!     .await?;
//! assert!(response.succeeded);
//! # Ok(()) }
//! ```

use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::method::kv as method;

use crate::grpc::Responses;
use crate::pool::{Client, Safety, call_error};

/// Returns the end of the range of all keys that start with `prefix`: the first key after them. If there is no such key
/// (the prefix is empty or consists of 0xff bytes), it returns `\0`, which means "no end".
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            return end.into();
        }
    }
    Bytes::from_static(b"\0")
}

/// Converts an empty start key, which means "from the first key of the store", to `\0`, as the protocol requires.
fn range_start(key: Bytes) -> Bytes {
    if key.is_empty() { Bytes::from_static(b"\0") } else { key }
}

macro_rules! ranges {
    ($($kind:ident),*) => {$(
        impl $kind {
            /// Selects one key.
            pub fn key(key: impl Into<Bytes>) -> Self {
                let mut this = Self::default();
                this.0.key = key.into();
                this
            }

            /// Selects all keys that start with `prefix`. An empty prefix selects all keys.
            pub fn prefix(prefix: impl Into<Bytes>) -> Self {
                let prefix = prefix.into();
                let mut this = Self::default();
                this.0.range_end = prefix_end(&prefix);
                this.0.key = range_start(prefix);
                this
            }

            /// Selects all keys from `first` on.
            pub fn from_key(first: impl Into<Bytes>) -> Self {
                let mut this = Self::key(range_start(first.into()));
                this.0.range_end = Bytes::from_static(b"\0");
                this
            }

            /// Selects the keys from `first` up to `end`, which is excluded.
            pub fn range(first: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
                let mut this = Self::key(first);
                this.0.range_end = end.into();
                this
            }
        }
    )*};
}
pub(crate) use ranges;

/// Reads one key or a range of keys.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Get(pub pb::RangeRequest);

/// Deletes one key or a range of keys.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Delete(pub pb::DeleteRangeRequest);

ranges!(Get, Delete);

/// The result of [`Client::get_stale`].
#[derive(Debug, Clone, PartialEq)]
pub struct Stale<R> {
    /// The response of the server.
    pub response: R,
    /// The response contains every write that was acknowledged at least this long before the member received the read.
    /// Zero if the read was linearizable.
    pub staleness: Duration,
}

impl Get {
    /// Returns at most this many keys; 0 for no limit.
    #[must_use]
    pub fn limit(mut self, limit: i64) -> Self {
        self.0.limit = limit;
        self
    }

    /// Reads at this revision instead of the newest.
    #[must_use]
    pub fn revision(mut self, revision: i64) -> Self {
        self.0.revision = revision;
        self
    }

    /// Lets the member respond from its own state without contacting the leader. This is fast, but the result may be
    /// outdated.
    #[must_use]
    pub fn serializable(mut self) -> Self {
        self.0.serializable = true;
        self
    }

    /// Returns the keys without their values.
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.0.keys_only = true;
        self
    }

    /// Returns only the number of keys.
    #[must_use]
    pub fn count_only(mut self) -> Self {
        self.0.count_only = true;
        self
    }

    /// Sorts the keys in the order of their creation.
    #[must_use]
    pub fn oldest_first(self) -> Self {
        self.sorted(pb::range_request::SortTarget::Create, pb::range_request::SortOrder::Ascend)
    }

    /// Sorts the result by `target`.
    #[must_use]
    pub fn sorted(
        mut self,
        target: pb::range_request::SortTarget,
        order: pb::range_request::SortOrder,
    ) -> Self {
        self.0.sort_target = target.into();
        self.0.sort_order = order.into();
        self
    }
}

impl Delete {
    /// Returns the deleted versions.
    #[must_use]
    pub fn prev_kv(mut self) -> Self {
        self.0.prev_kv = true;
        self
    }
}

/// Writes one key.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Put(pub pb::PutRequest);

impl Put {
    /// Writes `value` to `key`.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self(pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() })
    }

    /// Attaches the key to this lease. Without this call, the put detaches the key from its lease.
    #[must_use]
    pub fn lease(mut self, lease: i64) -> Self {
        self.0.lease = lease;
        self
    }

    /// Returns the previous version.
    #[must_use]
    pub fn prev_kv(mut self) -> Self {
        self.0.prev_kv = true;
        self
    }

    /// Keeps the current value; the key must exist.
    #[must_use]
    pub fn ignore_value(mut self) -> Self {
        self.0.ignore_value = true;
        self
    }

    /// Keeps the current lease; the key must exist.
    #[must_use]
    pub fn ignore_lease(mut self) -> Self {
        self.0.ignore_lease = true;
        self
    }
}

/// An attribute of a key, to be compared with a number.
#[derive(Debug, Clone)]
pub struct Operand {
    key: Bytes,
    range_end: Bytes,
    target: Target,
}

#[derive(Debug, Clone, Copy)]
enum Target {
    Version,
    Create,
    Mod,
    Lease,
}

macro_rules! operands {
    ($($(#[$doc:meta])* $name:ident = $target:ident),*) => {$(
        $(#[$doc])*
        pub fn $name(key: impl Into<Bytes>) -> Operand {
            Operand { key: key.into(), range_end: Bytes::new(), target: Target::$target }
        }
    )*};
}
operands! {
    /// The number of puts since the key was created; 0 if the key does not exist.
    version = Version,
    /// The revision at which the key was created; 0 if the key does not exist.
    create_revision = Create,
    /// The revision of the last put; 0 if the key does not exist.
    mod_revision = Mod,
    /// The lease of the key; 0 if the key has none or does not exist.
    lease = Lease
}

/// The value of the key. If the key does not exist, no comparison holds.
pub fn value(key: impl Into<Bytes>) -> ValueOperand {
    ValueOperand { key: key.into(), range_end: Bytes::new() }
}

/// The value of a key, to be compared with bytes.
#[derive(Debug, Clone)]
pub struct ValueOperand {
    key: Bytes,
    range_end: Bytes,
}

macro_rules! comparisons {
    ($($(#[$doc:meta])* $name:ident = $result:ident),*) => {
        impl Operand {
            $($(#[$doc])*
            pub fn $name(self, number: i64) -> pb::Compare {
                self.with(pb::compare::CompareResult::$result, number)
            })*
        }
        impl ValueOperand {
            $($(#[$doc])*
            pub fn $name(self, value: impl Into<Bytes>) -> pb::Compare {
                self.with(pb::compare::CompareResult::$result, value.into())
            })*
        }
    };
}
comparisons! {
    /// The condition that the attribute is equal to the argument.
    equals = Equal,
    /// The condition that the attribute is greater than the argument.
    greater = Greater,
    /// The condition that the attribute is less than the argument.
    less = Less,
    /// The condition that the attribute differs from the argument.
    differs = NotEqual
}

impl Operand {
    /// Extends the condition to all keys in `[key, end)`. It must hold for each of them.
    #[must_use]
    pub fn through(mut self, end: impl Into<Bytes>) -> Self {
        self.range_end = end.into();
        self
    }

    fn with(self, result: pb::compare::CompareResult, number: i64) -> pb::Compare {
        use pb::compare::{CompareTarget, TargetUnion};
        let (target, union) = match self.target {
            Target::Version => (CompareTarget::Version, TargetUnion::Version(number)),
            Target::Create => (CompareTarget::Create, TargetUnion::CreateRevision(number)),
            Target::Mod => (CompareTarget::Mod, TargetUnion::ModRevision(number)),
            Target::Lease => (CompareTarget::Lease, TargetUnion::Lease(number)),
        };
        pb::Compare {
            result: result.into(),
            target: target.into(),
            key: self.key,
            range_end: self.range_end,
            target_union: Some(union),
        }
    }
}

impl ValueOperand {
    /// Extends the condition to all keys in `[key, end)`. It must hold for each of them.
    #[must_use]
    pub fn through(mut self, end: impl Into<Bytes>) -> Self {
        self.range_end = end.into();
        self
    }

    fn with(self, result: pb::compare::CompareResult, value: Bytes) -> pb::Compare {
        pb::Compare {
            result: result.into(),
            target: pb::compare::CompareTarget::Value.into(),
            key: self.key,
            range_end: self.range_end,
            target_union: Some(pb::compare::TargetUnion::Value(value)),
        }
    }
}

impl From<Put> for pb::RequestOp {
    fn from(put: Put) -> Self {
        Self { request: Some(pb::request_op::Request::RequestPut(put.0)) }
    }
}

impl From<Get> for pb::RequestOp {
    fn from(get: Get) -> Self {
        Self { request: Some(pb::request_op::Request::RequestRange(get.0)) }
    }
}

impl From<Delete> for pb::RequestOp {
    fn from(delete: Delete) -> Self {
        Self { request: Some(pb::request_op::Request::RequestDeleteRange(delete.0)) }
    }
}

impl From<Txn> for pb::RequestOp {
    fn from(txn: Txn) -> Self {
        Self { request: Some(pb::request_op::Request::RequestTxn(txn.0)) }
    }
}

/// A transaction: if all conditions hold, it executes one list of operations, otherwise another. All its changes have
/// the same revision.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Txn(pub pb::TxnRequest);

impl Txn {
    /// Creates a transaction without conditions and operations.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds conditions. All of them must hold.
    #[must_use]
    pub fn when(mut self, comparisons: impl IntoIterator<Item = pb::Compare>) -> Self {
        self.0.compare.extend(comparisons);
        self
    }

    /// Adds operations that are executed if all conditions hold.
    #[must_use]
    pub fn then(mut self, ops: impl IntoIterator<Item = impl Into<pb::RequestOp>>) -> Self {
        self.0.success.extend(ops.into_iter().map(Into::into));
        self
    }

    /// Adds operations that are executed otherwise.
    #[must_use]
    pub fn otherwise(mut self, ops: impl IntoIterator<Item = impl Into<pb::RequestOp>>) -> Self {
        self.0.failure.extend(ops.into_iter().map(Into::into));
        self
    }

    /// Whether neither list of operations can change the store.
    pub fn is_read_only(&self) -> bool {
        self.0.success.iter().chain(&self.0.failure).all(|op| match &op.request {
            Some(pb::request_op::Request::RequestRange(_)) | None => true,
            Some(pb::request_op::Request::RequestTxn(txn)) => Self(txn.clone()).is_read_only(),
            Some(_) => false,
        })
    }
}

/// A range that arrives in parts.
#[derive(Debug)]
pub struct Parts(Responses<pb::RangeStreamResponse>);

impl Parts {
    /// Returns the next keys, or `None` at the end. Only the last part has a header.
    ///
    /// # Errors
    /// The errors of [`Client::get`]. No further parts follow.
    pub async fn next(&mut self) -> crate::Result<Option<pb::RangeResponse>> {
        let part = self.0.message().await.map_err(|failure| call_error(failure, Safety::Read))?;
        Ok(part.map(|part| part.range_response.unwrap_or_default()))
    }
}

impl Client {
    /// Reads a key or a range of keys. The read is linearizable unless the request is [`Get::serializable`].
    ///
    /// # Errors
    /// [`crate::Error`]. The reason of a rejection may be [`crate::Reason::Compacted`] or
    /// [`crate::Reason::FutureRevision`].
    pub async fn get(&self, get: Get) -> crate::Result<pb::RangeResponse> {
        self.call(Safety::Read, method::RANGE, &get.0).await
    }

    /// Reads keys that may lack the writes of the last `staleness_max`, which is rounded down to milliseconds. A member of
    /// Quorate usually responds without waiting for the leader. With etcd, the read is linearizable.
    /// [`Get::serializable`] has no effect.
    ///
    /// # Errors
    /// The errors of [`Client::get`]. The read needs a quorum if the member has not reached one within `staleness_max`.
    pub async fn get_stale(
        &self,
        mut get: Get,
        staleness_max: Duration,
    ) -> crate::Result<Stale<pb::RangeResponse>> {
        // A server that ignores the limit must not exceed it.
        get.0.serializable = false;
        self.call_stale(method::RANGE, &get.0, staleness_max).await
    }

    /// Reads a range in parts, so that neither side needs memory for all keys at once. This requires etcd 3.7: older
    /// servers reject it with [`crate::Code::Unimplemented`].
    ///
    /// # Errors
    /// The errors of [`Client::get`].
    pub async fn get_in_parts(&self, get: Get) -> crate::Result<Parts> {
        self.server_stream(method::RANGE_STREAM, &get.0).await.map(Parts)
    }

    /// Writes a key.
    ///
    /// # Errors
    /// [`crate::Error`]; [`crate::Error::Unknown`] if the write may have been applied.
    pub async fn put(&self, put: Put) -> crate::Result<pb::PutResponse> {
        self.call(Safety::Write, method::PUT, &put.0).await
    }

    /// Deletes a key or a range of keys.
    ///
    /// # Errors
    /// The errors of [`Client::put`].
    pub async fn delete(&self, delete: Delete) -> crate::Result<pb::DeleteRangeResponse> {
        self.call(Safety::Write, method::DELETE_RANGE, &delete.0).await
    }

    /// Executes a transaction. The client retries a read-only transaction like a read.
    ///
    /// # Errors
    /// The errors of [`Client::put`].
    pub async fn txn(&self, txn: Txn) -> crate::Result<pb::TxnResponse> {
        let safety = if txn.is_read_only() { Safety::Read } else { Safety::Write };
        self.call(safety, method::TXN, &txn.0).await
    }

    /// Discards the history before `revision`. With `physical`, etcd responds only after it has removed the history
    /// from disk. Quorate ignores `physical`.
    ///
    /// # Errors
    /// The errors of [`Client::put`]. Compacting the same revision again fails with [`crate::Reason::Compacted`].
    pub async fn compact(
        &self,
        revision: i64,
        physical: bool,
    ) -> crate::Result<pb::CompactionResponse> {
        let request = pb::CompactionRequest { revision, physical };
        self.call(Safety::Write, method::COMPACT, &request).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_range_ends_at_the_next_prefix() {
        let cases: [(&[u8], &[u8]); 6] = [
            (b"a", b"b"),
            (b"foo/", b"foo0"),
            (b"a\xff", b"b"),
            (b"a\xff\xff", b"b"),
            (b"\xff", b"\0"),
            (b"", b"\0"),
        ];
        for (prefix, end) in cases {
            assert_eq!(prefix_end(prefix), end, "{prefix:?}");
        }
        assert_eq!(Get::prefix("").0.key, &b"\0"[..]);
        assert_eq!(Get::from_key("").0.key, &b"\0"[..]);
        assert_eq!(Get::key("").0.key, &b""[..]);
    }

    #[test]
    fn a_read_only_txn_contains_only_reads() {
        assert!(Txn::new().is_read_only());
        let reading = Txn::new().then([Get::key("a")]);
        assert!(reading.is_read_only());
        assert!(Txn::new().then([reading.clone()]).is_read_only());
        let writing = Txn::new().otherwise([Put::new("a", "b")]);
        assert!(!writing.is_read_only());
        assert!(!reading.then([writing]).is_read_only());
    }

    #[test]
    fn comparisons_contain_their_target() {
        use pb::compare::{CompareTarget, TargetUnion};
        let compare = lease("k").through("z").greater(7);
        assert_eq!(compare.target, i32::from(CompareTarget::Lease));
        assert_eq!(compare.target_union, Some(TargetUnion::Lease(7)));
        assert_eq!(compare.range_end, &b"z"[..]);
        let compare = value("k").differs("v");
        assert_eq!(compare.target_union, Some(TargetUnion::Value("v".into())));
    }
}
