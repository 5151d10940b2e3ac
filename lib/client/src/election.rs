//! Elects a leader among clients, compatible with the elections of etcd's `clientv3/concurrency`.
//!
//! An election is a lock ([`crate::lock`]) whose owner publishes a value. Each candidate creates a key with its value.
//! The candidate with the oldest key is the leader.

use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::mvccpb::KeyValue;

use crate::ephemeral::{AcquireError, prefix_of};
use crate::error::Error;
use crate::kv::{Get, Put, Txn};
use crate::lock::Lock;
use crate::pool::Client;
use crate::watch::{Watch, WatchError, Watcher};

/// Why an [`Observer`] has failed.
#[derive(Debug, thiserror::Error)]
pub enum ObserveError {
    /// A read failed.
    #[error(transparent)]
    Store(#[from] Error),
    /// The server ended the watch.
    #[error(transparent)]
    Watch(#[from] WatchError),
}

impl Lock {
    /// Replaces the value that the leader publishes. Returns false, and changes nothing, if the leader's key is gone.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> crate::Result<bool> {
        let put = Put::new(self.key().clone(), value).lease(self.lease());
        Ok(self.client().txn(Txn::new().when([self.is_owner()]).then([put])).await?.succeeded)
    }
}

impl Client {
    /// Waits until this client leads the election `name`, and publishes `value`. If this process fails, the next candidate
    /// leads after `ttl` seconds. Dropping the future withdraws the candidate.
    ///
    /// # Errors
    /// The errors of [`Client::lock`].
    pub async fn campaign(
        &self,
        name: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        ttl: i64,
    ) -> Result<Lock, AcquireError> {
        self.contend(name, value, ttl).await?.acquire().await
    }

    /// Returns the leader's key and value, or `None` if there is no leader.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn leader(&self, name: impl AsRef<[u8]>) -> crate::Result<Option<KeyValue>> {
        Ok(self.read_leader(prefix_of(name.as_ref())).await?.1)
    }

    async fn read_leader(
        &self,
        prefix: Bytes,
    ) -> crate::Result<(pb::ResponseHeader, Option<KeyValue>)> {
        let first = Get::prefix(prefix).oldest_first().limit(1);
        let found = self.get(first).await?;
        Ok((found.header.unwrap_or_default(), found.kvs.into_iter().next()))
    }

    /// Observes the election `name`: returns each new leader and each value that a leader publishes.
    ///
    /// # Errors
    /// [`ObserveError`].
    pub async fn observe(&self, name: impl AsRef<[u8]>) -> Result<Observer, ObserveError> {
        let prefix = prefix_of(name.as_ref());
        let watcher = self.watch(Watch::prefix(prefix.clone())).await?;
        Ok(Observer { client: self.clone(), prefix, watcher, reported: None })
    }
}

/// Observes an election. It skips changes that were replaced before it could read them.
#[derive(Debug)]
pub struct Observer {
    client: Client,
    prefix: Bytes,
    watcher: Watcher,
    reported: Option<KeyValue>,
}

impl Observer {
    /// Waits until the leader's key or value changes, and returns both with the header of the response that contained
    /// them.
    ///
    /// # Errors
    /// [`ObserveError`].
    pub async fn next(&mut self) -> Result<(pb::ResponseHeader, KeyValue), ObserveError> {
        loop {
            let (header, leader) = self.client.read_leader(self.prefix.clone()).await?;
            if let Some(leader) = leader
                && self.reported.as_ref() != Some(&leader)
            {
                self.reported = Some(leader.clone());
                return Ok((header, leader));
            }
            match self.watcher.next().await {
                Ok(_) => {}
                Err(WatchError::Compacted { .. }) => {
                    let watch = Watch::prefix(self.prefix.clone());
                    self.watcher = self.client.watch(watch).await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}
