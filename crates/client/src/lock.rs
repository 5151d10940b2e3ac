//! Distributed locks, compatible with the `concurrency` packages of the etcd clients.
//!
//! To acquire the lock, a client creates the key `name/LEASE` (the lease id in hexadecimal) and attaches it to its
//! lease. The client with the oldest key owns the lock. Each of the others waits until the next older key is deleted,
//! so a release wakes only one client. If a client fails, its lease ends, which deletes its key and releases the lock.
//! This is the algorithm of etcd's `clientv3/concurrency`.
//!
//! Caveat: the lease can end while a client still assumes that it owns the lock. Transactions that rely on the lock
//! should therefore contain the condition [`Held::is_held`]; they fail if the lock has been lost (see M. Kleppmann,
//! "How to do distributed locking").

use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::response_op::Response;

use crate::error::Error;
use crate::kv::{Delete, Get, Put, Txn, create_revision};
use crate::pool::Client;
use crate::watch::{Watch, WatchError};

/// Why a client could not acquire a lock or win an election.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// A read or a write failed.
    #[error(transparent)]
    Store(#[from] Error),
    /// The watch on the next older key ended.
    #[error(transparent)]
    Watch(#[from] WatchError),
    /// The client's key no longer exists: its lease has ended, or another client has deleted the key.
    #[error("the lease has ended, or the key of the lock was deleted")]
    LeaseEnded,
}

/// The ownership of a lock, or the leadership of an election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// The client's key.
    pub key: Bytes,
    /// The revision at which the key was created. It increases with each owner, so it can serve as a fencing token.
    pub revision: i64,
    /// The header of the last response that the client received while it waited.
    pub header: pb::ResponseHeader,
}

impl Held {
    /// A condition that holds only while the client owns the lock, for [`Txn::when`].
    pub fn is_held(&self) -> pb::Compare {
        create_revision(self.key.clone()).equals(self.revision)
    }
}

impl Client {
    /// Waits until the client owns the lock `name`. The caller should keep `lease` alive in the meantime.
    ///
    /// If the future is dropped, the client's key remains until the lease ends. [`Client::leave`] deletes it earlier.
    ///
    /// # Errors
    /// [`LockError`].
    pub async fn lock(&self, name: &str, lease: i64) -> Result<Held, LockError> {
        self.acquire(name, lease, Bytes::new()).await
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// [`Error`]. Calling this function again is harmless.
    pub async fn unlock(&self, held: &Held) -> crate::Result<pb::DeleteRangeResponse> {
        self.delete(Delete::key(held.key.clone())).await
    }

    /// Deletes the key that [`Client::lock`] has created for `name` and `lease`, whether or not the client owns the
    /// lock.
    ///
    /// # Errors
    /// [`Error`]. Calling this function again is harmless.
    pub async fn leave(&self, name: &str, lease: i64) -> crate::Result<pb::DeleteRangeResponse> {
        self.delete(Delete::key(lease_key(name, lease))).await
    }

    /// Creates the client's key with `value`, and waits until it is the oldest key under `name/`.
    pub(crate) async fn acquire(
        &self,
        name: &str,
        lease: i64,
        value: Bytes,
    ) -> Result<Held, LockError> {
        let key = lease_key(name, lease);
        let create = Txn::new()
            .when([create_revision(key.clone()).equals(0)])
            .then([Put::new(key.clone(), value.clone()).lease(lease)])
            .otherwise([Get::key(key.clone())]);
        let created = loop {
            // The transaction is idempotent, so it is safe to repeat it if its outcome is unknown.
            match self.txn(create.clone()).await {
                Err(Error::Unknown(_)) => {}
                other => break other?,
            }
        };
        let mut header = created.header.unwrap_or_default();
        let existing = match created.responses.into_iter().next().and_then(|op| op.response) {
            Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        };
        let revision = existing.as_ref().map_or(header.revision, |kv| kv.create_revision);
        if let Some(kv) = existing.filter(|kv| kv.value != value) {
            // An earlier call has created this key with another value.
            let again = Txn::new()
                .when([create_revision(kv.key.clone()).equals(kv.create_revision)])
                .then([Put::new(kv.key, value).lease(lease)]);
            if !self.txn(again).await?.succeeded {
                return Err(LockError::LeaseEnded);
            }
        }
        let prefix = format!("{name}/");
        while let Some((before, at)) = self.next_older_key(&prefix, revision).await? {
            match self.wait_for_deletion(before, at).await {
                // After a compaction or a recovery, the next list shows whether the key is gone.
                Ok(()) | Err(WatchError::Compacted { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let confirmed = self.get(Get::key(key.clone())).await?;
        header = confirmed.header.unwrap_or(header);
        if confirmed.kvs.first().is_none_or(|kv| kv.create_revision != revision) {
            return Err(LockError::LeaseEnded);
        }
        Ok(Held { key, revision, header })
    }

    /// Returns the next older key under `prefix`, and the revision at which it was read.
    async fn next_older_key(
        &self,
        prefix: &str,
        revision: i64,
    ) -> crate::Result<Option<(Bytes, i64)>> {
        let mut get =
            Get::prefix(prefix.to_owned()).sorted(SortTarget::Create, SortOrder::Descend).limit(1);
        get.0.max_create_revision = revision - 1;
        let found = self.get(get).await?;
        let at = found.header.map_or(0, |header| header.revision);
        Ok(found.kvs.into_iter().next().map(|kv| (kv.key, at)))
    }

    async fn wait_for_deletion(&self, key: Bytes, at: i64) -> Result<(), WatchError> {
        let watch = Watch::key(key).from_revision(at + 1).without_puts();
        let mut watcher = self.watch(watch).await?;
        while watcher.next().await?.events.is_empty() {}
        Ok(())
    }
}

/// The client's key: `name/LEASE`, with the lease id in hexadecimal.
fn lease_key(name: &str, lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{name}/{sign}{:x}", lease.unsigned_abs()).into()
}
