//! Distributed locks with fencing tokens, compatible with the `concurrency` packages of the etcd clients.
//!
//! ```no_run
//! # use quorate_client::{Client, Put};
//! # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
//! let lock = client.lock("/locks/jobs", 10).await?;
//! tokio::select! {
//!     written = lock.client().put(Put::new("/jobs/a", "1")) => drop(written?),
//!     loss = lock.lost() => return Err(loss.into()),
//! }
//! lock.release().await?;
//! # Ok(()) }
//! ```
//!
//! To acquire the lock, a client creates the [ephemeral](crate::ephemeral) key `name/LEASE`. The client with the oldest key
//! holds the lock. Each of the others waits until the next older key is deleted, so a release wakes only one client. This
//! is the algorithm of etcd's `clientv3/concurrency`.
//!
//! Caveat: a holder can pause, lose the lock, and write before it learns of the loss (M. Kleppmann, "How to do distributed
//! locking"). Only the receiver of a write can prevent that. In Quorate, [guard](crate::guards) the keys and write with
//! [`Lock::client`]. etcd has no guards, so there each write must be a transaction with the condition [`Lock::is_owner`].

use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};

use crate::ephemeral::{AcquireError, Ephemeral, prefix_of};
use crate::kv::{Get, create_revision};
use crate::lease::Loss;
use crate::pool::Client;
use crate::watch::Watch;

/// A lock that this client has acquired, or its leadership of an election. Tasks on the runtime keep its lease alive.
///
/// Dropping it releases the lock in the background. If the runtime ends before that, the next holder must wait until the
/// lease expires, so call [`Lock::release`] before the program exits.
#[derive(Debug)]
#[must_use = "dropping it releases the lock"]
pub struct Lock {
    entry: Ephemeral,
    client: Client,
}

impl Lock {
    /// The revision at which the holder's key was created. Each later holder has a higher one.
    pub fn fencing_token(&self) -> i64 {
        self.entry.revision()
    }

    /// A client whose writes carry the fencing token. A lock that is acquired with this client has both tokens.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The holder's key.
    pub fn key(&self) -> &Bytes {
        self.entry.key()
    }

    /// The id of the lease. Other keys that are attached to it are deleted at the release.
    pub fn lease(&self) -> i64 {
        self.entry.lease()
    }

    /// A condition for [`crate::Txn::when`], which holds while the holder's key exists. It needs no guard.
    pub fn is_owner(&self) -> pb::Compare {
        create_revision(self.key().clone()).equals(self.fencing_token())
    }

    /// Why the lock is lost, or `None` if the client knows of no loss. This sends no request. A loss is final.
    ///
    /// The holder knows of an expiry before the next holder begins. It learns of a deletion, a revocation or a restore only
    /// afterwards.
    pub fn loss(&self) -> Option<Loss> {
        self.entry.loss()
    }

    /// Waits until there is a [`Lock::loss`]. Cancel safe.
    pub async fn lost(&self) -> Loss {
        self.entry.lost().await
    }

    /// Releases the lock, or gives up the leadership. It is no error if it was lost before.
    ///
    /// # Errors
    /// The errors of a write. The lease then expires by itself.
    pub async fn release(self) -> crate::Result<()> {
        self.entry.release().await
    }
}

/// A place in the queue of a lock or an election. Dropping it leaves the queue in the background.
#[derive(Debug)]
#[must_use = "dropping it leaves the queue"]
pub struct Contender {
    entry: Ephemeral,
    client: Client,
    prefix: Bytes,
}

impl Client {
    /// Waits until the client holds the lock `name`. If this process fails, the lock is released after `ttl` seconds.
    /// Dropping the future leaves the queue.
    ///
    /// # Errors
    /// [`AcquireError`]. A client keeps its place during an outage, unless it loses its lease.
    pub async fn lock(&self, name: impl AsRef<[u8]>, ttl: i64) -> Result<Lock, AcquireError> {
        self.contend(name, Bytes::new(), ttl).await?.acquire().await
    }

    /// Enters the queue of a lock or an election, without waiting for its turn.
    ///
    /// # Errors
    /// [`AcquireError`].
    pub async fn contend(
        &self,
        name: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        ttl: i64,
    ) -> Result<Contender, AcquireError> {
        let prefix = prefix_of(name.as_ref());
        let entry = self.ephemeral(name, value, ttl).await?;
        Ok(Contender { entry, client: self.clone(), prefix })
    }
}

impl Contender {
    /// Waits until the client holds the lock.
    ///
    /// # Errors
    /// [`AcquireError`].
    pub async fn acquire(self) -> Result<Lock, AcquireError> {
        self.wait_for_turn().await?;
        Ok(self.into_lock())
    }

    /// Waits until the client holds the lock. If `cancel` completes first, it leaves the queue, and then returns `None`.
    ///
    /// # Errors
    /// [`AcquireError`].
    pub async fn acquire_unless(self, cancel: impl Future) -> Result<Option<Lock>, AcquireError> {
        let turn = tokio::select! {
            turn = self.wait_for_turn() => Some(turn),
            _ = cancel => None,
        };
        if let Some(Ok(())) = turn {
            return Ok(Some(self.into_lock()));
        }
        let left = self.entry.release().await;
        turn.transpose()?;
        left?;
        Ok(None)
    }

    fn into_lock(mut self) -> Lock {
        // A restore can bring an earlier holder back, and keep this key as a waiter.
        self.entry.require_first_of(Get::prefix(self.prefix).oldest_first());
        Lock { client: self.client.with_fencing_token(self.entry.revision()), entry: self.entry }
    }

    async fn wait_for_turn(&self) -> Result<(), AcquireError> {
        tokio::select! {
            outcome = self.wait_for_older_keys() => outcome?,
            _ = self.entry.lost() => {}
        }
        self.entry.loss().map_or(Ok(()), |loss| Err(loss.into()))
    }

    async fn wait_for_older_keys(&self) -> Result<(), AcquireError> {
        // One read returns the client's own key, and the next older one.
        let queue = Get::prefix(self.prefix.clone()).keys_only();
        let mut get = queue.sorted(SortTarget::Create, SortOrder::Descend).limit(2);
        get.0.max_create_revision = self.entry.revision();
        loop {
            let found = match self.client.get(get.clone()).await {
                Err(error) if error.is_temporary() => {
                    tokio::time::sleep(self.client.config().longest_backoff()).await;
                    continue;
                }
                outcome => outcome?,
            };
            if found.kvs.first().is_none_or(|own| own.key != self.entry.key()) {
                return Err(Loss::Ended.into());
            }
            let Some(older) = found.kvs.get(1) else { return Ok(()) };
            let deletions = Watch::key(older.key.clone()).without_puts();
            self.client.changed_after(deletions, found.header.unwrap_or_default().revision).await?;
        }
    }
}
