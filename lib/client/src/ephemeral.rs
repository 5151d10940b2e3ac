//! Keys that exist only while their owner runs, like the ephemeral nodes of ZooKeeper. Locks and elections consist of them.
//!
//! An [`Ephemeral`] is the key `name/LEASE`, with a lease of its own. One task renews the lease ([`crate::lease`]). Another
//! task watches the key, and reads it once in each time to live: a watch alone would miss a restore that sets the revision
//! back. The first of the two tasks that finds a [`Loss`] ends the renewals, so a loss is final.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb::response_op::Response;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::error::{Code, Error, Reason};
use crate::kv::{Get, Put, Txn, create_revision};
use crate::lease::{KeepAlive, Loss};
use crate::pool::Client;
use crate::watch::{Watch, WatchError};

/// Why a client has not got an ephemeral key, a lock or a leadership.
#[derive(Debug, thiserror::Error)]
pub enum AcquireError {
    /// A read or a write failed.
    #[error(transparent)]
    Store(#[from] Error),
    /// The server ended the watch with which the client waited.
    #[error(transparent)]
    Watch(#[from] WatchError),
    /// The client has lost its key.
    #[error(transparent)]
    Lost(#[from] Loss),
}

impl AcquireError {
    /// Whether a new attempt may succeed. It is always safe, because it uses a new key.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Store(error) => error.is_temporary() || error.reason() == Reason::LeaseNotFound,
            Self::Watch(_) => false,
            Self::Lost(_) => true,
        }
    }
}

/// A key whose lease is kept alive. Dropping it deletes the key in the background. If the runtime ends before that, the key
/// remains until its lease expires, so call [`Ephemeral::release`] before the program exits.
#[derive(Debug)]
#[must_use = "dropping it deletes the key"]
pub struct Ephemeral {
    lease: OwnedLease,
    key: Bytes,
    revision: i64,
    /// The one task that watches the key. It ends with this set.
    monitor: JoinSet<()>,
}

impl Client {
    /// Creates the key `name/LEASE` with `value`. If this process fails, the key is deleted after `ttl` seconds.
    ///
    /// # Errors
    /// [`AcquireError`]. If the key was created nevertheless, it is deleted as after a drop.
    pub async fn ephemeral(
        &self,
        name: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        ttl: i64,
    ) -> Result<Ephemeral, AcquireError> {
        let lease = OwnedLease::grant(self, ttl).await?;
        let id = lease.renewals.id();
        let key = lease_key(name.as_ref(), id);
        let create = Txn::new()
            .when([create_revision(key.clone()).equals(0)])
            .then([Put::new(key.clone(), value).lease(id)])
            .otherwise([Get::key(key.clone())]);
        let created = retry_if_unknown(|| self.txn(create.clone())).await?;
        let revision = match created.responses.first().and_then(|op| op.response.as_ref()) {
            // An attempt with an unknown outcome has created the key.
            Some(Response::ResponseRange(range)) => range.kvs.first().map(|kv| kv.create_revision),
            _ => created.header.map(|header| header.revision),
        };
        let revision = revision.ok_or_else(|| Error::Malformed("no revision".into()))?;
        let mut ephemeral =
            Ephemeral { lease, key: key.clone(), revision, monitor: JoinSet::new() };
        ephemeral.require_first_of(Get::key(key));
        Ok(ephemeral)
    }
}

impl Ephemeral {
    /// The key.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// The revision at which the key was created.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The id of the lease. Other keys that are attached to it end with it.
    pub fn lease(&self) -> i64 {
        self.lease.renewals.id()
    }

    /// Why the key is lost, or `None` if the client knows of no loss. This sends no request.
    pub fn loss(&self) -> Option<Loss> {
        self.lease.renewals.alive().err()
    }

    /// Waits until the key is lost. Cancel safe.
    pub async fn lost(&self) -> Loss {
        self.lease.renewals.lost().await
    }

    /// Revokes the lease, which deletes the key. It is no error if the lease has ended already.
    ///
    /// # Errors
    /// The errors of a write. The lease then expires by itself.
    pub async fn release(mut self) -> crate::Result<()> {
        revoke(&self.lease.client, self.lease()).await?;
        self.lease.is_revoked = true;
        Ok(())
    }

    /// From now on, the key is lost unless it is the first that `get` returns.
    pub(crate) fn require_first_of(&mut self, get: Get) {
        let monitor = Monitor {
            client: self.lease.client.clone(),
            get: get.limit(1).keys_only(),
            key: self.key.clone(),
            revision: self.revision,
        };
        let renewals = Arc::clone(&self.lease.renewals);
        self.monitor = JoinSet::new();
        self.monitor.spawn(async move {
            let Ok(alive) = renewals.alive() else { return };
            tokio::select! {
                loss = monitor.find_loss(alive.ttl) => renewals.give_up(loss),
                _ = renewals.lost() => {}
            }
        });
    }
}

/// Checks that a key, with its create revision, is the first result of a read.
struct Monitor {
    client: Client,
    get: Get,
    key: Bytes,
    revision: i64,
}

impl Monitor {
    async fn find_loss(&self, interval: Duration) -> Loss {
        let pause = || self.client.config().longest_backoff();
        let mut confirmed_at = self.revision;
        loop {
            let deletions = Watch::key(self.key.clone()).without_puts();
            let deleted = self.client.changed_after(deletions, confirmed_at);
            if let Ok(Err(_refused)) = tokio::time::timeout(interval, deleted).await {
                tokio::time::sleep(pause()).await;
            }
            match self.client.get(self.get.clone()).await {
                Ok(found) => {
                    let first = found.kvs.first().map(|kv| (&kv.key, kv.create_revision));
                    if first != Some((&self.key, self.revision)) {
                        return Loss::Ended;
                    }
                    confirmed_at = found.header.unwrap_or_default().revision;
                }
                Err(Error::Rejected(status)) if status.code == Code::PermissionDenied => {
                    return Loss::Unconfirmed;
                }
                // The deadline of the lease decides how long an outage may last.
                Err(_) => tokio::time::sleep(pause()).await,
            }
        }
    }
}

/// A lease that is revoked when this value is dropped.
#[derive(Debug)]
struct OwnedLease {
    client: Client,
    renewals: Arc<KeepAlive>,
    /// A thread outside of the runtime may drop the lease.
    runtime: Handle,
    is_revoked: bool,
}

impl OwnedLease {
    async fn grant(client: &Client, ttl: i64) -> Result<Self, AcquireError> {
        // A lease whose id the client never learns has no keys, and expires.
        let id = retry_if_unknown(|| client.grant(ttl, None)).await?.id;
        let renewals = Arc::new(client.keep_alive(id).await?.ok_or(Loss::Ended)?);
        Ok(Self { client: client.clone(), renewals, runtime: Handle::current(), is_revoked: false })
    }
}

impl Drop for OwnedLease {
    fn drop(&mut self) {
        self.renewals.give_up(Loss::Ended);
        if !self.is_revoked {
            let client = self.client.clone();
            let id = self.renewals.id();
            self.runtime.spawn(async move {
                let _expires_otherwise = revoke(&client, id).await;
            });
        }
    }
}

async fn revoke(client: &Client, id: i64) -> crate::Result<()> {
    match retry_if_unknown(|| client.revoke(id)).await {
        Err(error) if error.reason() != Reason::LeaseNotFound => Err(error),
        _ => Ok(()),
    }
}

/// Makes up to three attempts of a write that does no harm if it is applied twice.
async fn retry_if_unknown<T, F>(write: impl Fn() -> F) -> crate::Result<T>
where
    F: Future<Output = crate::Result<T>>,
{
    for _ in 0..2 {
        match write().await {
            Err(error @ Error::Unknown(_)) if error.is_temporary() => {}
            outcome => return outcome,
        }
    }
    write().await
}

/// The prefix of all keys of a lock, an election or a group.
pub(crate) fn prefix_of(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The client's key: `name/LEASE`, with the lease id in hexadecimal.
fn lease_key(name: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let id = format!("{sign}{:x}", lease.unsigned_abs());
    [&prefix_of(name), id.as_bytes()].concat().into()
}
