//! Hashes and checks passwords with bcrypt, which takes tens of milliseconds on purpose.
//!
//! Anyone can try to log in. So only a few threads do this work, and keyspaces share them fairly. Each IP address may have only a few
//! passwords in the queue of these threads. A client that sends thousands of logins therefore delays another client's login by only one
//! password check, unless both clients have the same address and the same keyspace.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, Weak};

use base64::Engine as _;
use bytes::Bytes;
use keyspace::Error;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::oneshot;

use crate::budget::{Address, lock};
use crate::failure::Failure;
use crate::pool::{Slots, TenantId};

/// bcrypt ignores the rest of a longer password.
const PASSWORD_BYTES_MAX: usize = 72;

/// The address of a client, and its keyspace.
pub(crate) type Sender = (Address, TenantId);

/// Hashes and checks passwords on a limited number of threads.
pub struct Passwords {
    cost: u32,
    cost_max: u32,
    thread_count: usize,
    threads: Arc<Slots>,
    /// For each address, a semaphore that limits its number of entries in the queue of `threads`.
    places: Mutex<BTreeMap<Address, Weak<Slots>>>,
    waiting: Gauge,
}

impl Passwords {
    /// One keyspace can use up to `threads` threads. One additional thread stays available for other keyspaces.
    pub(super) fn new(cost: u32, cost_max: u32, threads: NonZeroUsize, waiting: Gauge) -> Self {
        let thread_count = threads.get();
        let threads = Slots::new(thread_count, thread_count + 1, waiting.clone());
        Self { cost, cost_max, thread_count, threads, places: Mutex::default(), waiting }
    }

    fn places_of(&self, address: Address) -> Arc<Slots> {
        let mut all = lock(&self.places);
        all.get(&address).and_then(Weak::upgrade).unwrap_or_else(|| {
            let places = Slots::new(self.thread_count, self.thread_count + 1, self.waiting.clone());
            all.retain(|_, places| places.strong_count() > 0);
            all.insert(address, Arc::downgrade(&places));
            places
        })
    }

    /// Fails if a new password is too long.
    pub fn check_length(password: &str) -> Result<(), Error> {
        if password.len() > PASSWORD_BYTES_MAX { Err(Error::PasswordTooLong) } else { Ok(()) }
    }

    /// Returns the hash of a new password, encoded in base64.
    pub(crate) async fn hash(&self, from: Sender, password: String) -> Result<String, Failure> {
        let cost = self.cost;
        self.run(from, move || Self::hash_here(&password, cost)).await?
    }

    /// Hashes a password on the calling thread. Returns the hash, encoded in base64.
    pub fn hash_here(password: &str, cost: u32) -> Result<String, Failure> {
        let hash = bcrypt::hash_with_result(password, cost);
        let hash = hash.map_err(|error| Failure::internal(format!("bcrypt: {error}")))?;
        Ok(base64::prelude::BASE64_STANDARD.encode(hash.format_for_version(bcrypt::Version::TwoA)))
    }

    /// Returns whether the password matches the hash. A malformed hash matches no password.
    pub(crate) async fn verify(
        &self,
        from: Sender,
        password: String,
        hash: Bytes,
    ) -> Result<bool, Failure> {
        // The hash may come from a node with a higher limit.
        keyspace::check_password_cost(&hash, self.cost_max)?;
        let verify = move || bcrypt::verify(password, &String::from_utf8_lossy(&hash));
        Ok(self.run(from, verify).await?.unwrap_or(false))
    }

    /// Runs `work` on a new thread, once a slot is free. The pool for large reads is not suitable, because its threads get no CPU time
    /// while the node is busy.
    async fn run<T: Send + 'static>(
        &self,
        (address, tenant_id): Sender,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let _place = self.places_of(address).acquire(tenant_id).await;
        let slot = self.threads.acquire(tenant_id).await;
        let (sender, result) = oneshot::channel();
        let thread = std::thread::Builder::new().name("bcrypt".to_owned()).spawn(move || {
            // Sending fails if the client has disconnected.
            let _if_still_wanted = sender.send(work());
            drop(slot);
        });
        thread.map_err(|error| Failure::internal(format!("cannot start a thread: {error}")))?;
        result.await.map_err(|_| Failure::internal("bcrypt has failed"))
    }
}
