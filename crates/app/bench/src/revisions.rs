//! The revisions of all keys that a benchmark updates.
//!
//! The API server of Kubernetes has a cache of all objects, which a watch keeps current. This cache has the same
//! effect: it reads all revisions before the measurement, and then learns the revision of each successful update. So a
//! comparison fails only if two clients update a key at the same time, or if another process has changed the key.

use std::sync::atomic::{AtomicI64, Ordering};

use client::{Client, Get, kv};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::response_op::Response;

use crate::workload::{Keys, keyspace_name};

/// The number of keys in each request that reads the revisions.
const PAGE_KEYS: i64 = 10_000;

/// The last known revision of each key, by the number of the key. All threads share it.
#[derive(Debug, Default)]
pub struct Revisions(Vec<AtomicI64>);

impl Revisions {
    /// Creates a cache for this number of keys, which contains no revisions yet.
    pub(crate) fn new(count: u64) -> Self {
        Self((0..count).map(|_| AtomicI64::new(0)).collect())
    }

    /// Reads the revisions of all keys.
    ///
    /// # Errors
    /// The error of the client.
    pub(crate) async fn read(
        &self,
        client: &Client,
        keys: &Keys,
        keyspaces: u64,
    ) -> client::Result<()> {
        if keyspaces == 0 {
            self.read_range(client, keys).await?;
        }
        for nth in 0..keyspaces {
            self.read_range(&client.in_keyspace(&keyspace_name(nth)), keys).await?;
        }
        Ok(())
    }

    async fn read_range(&self, client: &Client, keys: &Keys) -> client::Result<()> {
        let end = kv::prefix_end(&keys.prefix());
        let mut get = Get::prefix(keys.prefix());
        loop {
            let response = client.get(get.limit(PAGE_KEYS).keys_only()).await?;
            for kv in &response.kvs {
                if let Some(number) = keys.number(&kv.key) {
                    self.learn(number, kv.mod_revision);
                }
            }
            match response.kvs.last() {
                Some(last) if response.more => {
                    get = Get::range([&last.key[..], &[0]].concat(), end.clone());
                }
                _ => return Ok(()),
            }
        }
    }

    /// Returns the last known revision of a key. 0: the key does not exist.
    pub(crate) fn get(&self, number: u64) -> i64 {
        self.slot(number).map_or(0, |known| known.load(Ordering::Relaxed))
    }

    /// Stores a revision, unless a later one is known.
    pub(crate) fn learn(&self, number: u64, revision: i64) {
        if let Some(known) = self.slot(number) {
            known.fetch_max(revision, Ordering::Relaxed);
        }
    }

    fn slot(&self, number: u64) -> Option<&AtomicI64> {
        self.0.get(usize::try_from(number).ok()?)
    }
}

/// Returns the revision of the key that a failed transaction has read. 0: the key does not exist.
pub(crate) fn mod_revision(response: &pb::TxnResponse) -> i64 {
    match response.responses.first().and_then(|op| op.response.as_ref()) {
        Some(Response::ResponseRange(range)) => range.kvs.first().map_or(0, |kv| kv.mod_revision),
        _ => 0,
    }
}
