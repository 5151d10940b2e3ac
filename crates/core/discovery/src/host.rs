//! What the procedures of this crate need from the program that runs them.

use std::cell::Ref;
use std::time::Duration;

use proto::etcdserverpb as pb;

use crate::ops::{self, Span};
use crate::{Error, Limits, State};

/// A procedure gives up after this many conflicts. Each means that another write has succeeded.
pub(crate) const ATTEMPTS_MAX: usize = 200;

/// One keyspace, with the permissions of one caller.
#[expect(async_fn_in_trait, reason = "procedures run on one thread")]
pub trait Host {
    /// Executes a transaction.
    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error>;

    /// Reads the first keys of a range, in their order. `more` says that further keys may follow.
    ///
    /// etcd's API can write very long keys. So a host that serves several tenants ends a large page before the limit of the request. Such a
    /// page needs no header.
    async fn page(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        let mut response = self.txn(ops::txn(Vec::new(), vec![ops::get(request)])).await?;
        let header = response.header.take();
        Ok(pb::RangeResponse { header, ..ops::ranges(response).next().unwrap_or_default() })
    }

    /// Creates a lease, and returns its id.
    async fn grant(&self, ttl_s: i64) -> Result<i64, Error>;

    /// Renews a lease. Returns whether it still exists.
    async fn renew(&self, lease: i64) -> Result<bool, Error>;

    /// Tries to end a lease that has no keys any more. Otherwise it expires.
    async fn revoke(&self, lease: i64);

    /// Waits until [`Host::state`] has all changes up to this revision.
    async fn catch_up(&self, revision: i64) -> Result<(), Error>;

    /// The state. A procedure calls [`Host::catch_up`] before, and does not keep the result while it waits.
    fn state(&self) -> Ref<'_, State>;

    /// A comparison has failed, and the procedure is about to try again. A host with many callers lets them take turns from here on.
    async fn after_conflict(&self) {}

    /// The time of the monotonic clock that the state uses.
    fn now(&self) -> Duration;

    /// The limits of the host.
    fn limits(&self) -> &Limits;
}

/// How recent the data of a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// It has all writes that ended before the read began.
    #[default]
    Linearizable,
    /// Any replica may answer, also without a quorum.
    Stale,
}

impl Consistency {
    /// The request that reads these keys.
    #[must_use]
    pub fn range(self, span: Span) -> pb::RangeRequest {
        pb::RangeRequest { serializable: self == Self::Stale, ..span.range() }
    }
}

/// Checks that the caller may read these keys, without reading them. Returns the revision that a read would show.
///
/// # Errors
/// Those of the read.
pub async fn authorize(
    host: &impl Host,
    spans: Vec<Span>,
    consistency: Consistency,
) -> Result<i64, Error> {
    let reads = spans.into_iter().map(|span| ops::get(consistency.range(span)));
    Ok(ops::revision(&host.txn(ops::permission_for(reads.collect())).await?))
}
