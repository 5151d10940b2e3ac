//! The writes that no client asks for.
//!
//! | when | the reconciliation |
//! |---|---|
//! | the heartbeat of a TTL check is gone | makes the check critical |
//! | a check has been critical for its `DeregisterCriticalServiceAfter` | deregisters the instance |
//! | a check or the node of a session has failed | ends the session |
//! | a lock names a session that has ended | releases or deletes the entry, and begins the lock-delay |
//! | a lock-delay is over, or a locked entry was deleted | removes the lock |
//!
//! Each step follows from the stored keys, and compares them. So every node may take it, only one succeeds, and a crash loses nothing.
//! There is no election that a failover would have to wait for.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use proto::etcdserverpb as pb;

use crate::kv::Entry;
use crate::layout::{self, Stored};
use crate::ops::{self, Span};
use crate::records::{Behavior, Lock, Record, Session, to_json};
use crate::{Error, Host, State};

/// The steps that run at the same time. Each may hold a value.
const STEPS_AT_ONCE: usize = 32;

/// The time after which a failed step is retried. Others proceed meanwhile, because only one range may be unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The reconciliation of one keyspace on one node. Its host has all permissions.
#[derive(Debug, Default)]
pub struct Reconciliation {
    /// When the steps that have failed may run again.
    retries: BTreeMap<Bytes, Duration>,
    /// After a round in which all steps have failed, the next one waits until this time.
    paused_until: Duration,
}

impl Reconciliation {
    /// When [`Reconciliation::run`] has work, unless the state changes before.
    #[must_use]
    pub fn next_time(&self, state: &State) -> Option<Duration> {
        let first = state.agenda().iter().find(|(_, key)| !self.retries.contains_key(key));
        let times = first.map(|(time, _)| time).into_iter().chain(self.retries.values());
        Some(self.paused_until.max(*times.min()?))
    }

    /// Takes some of the steps that are due, and waits until the state shows them.
    ///
    /// # Errors
    /// That of a step. It is retried later.
    pub async fn run(&mut self, host: &impl Host) -> Result<(), Error> {
        let keys = self.due(&host.state(), host.now());
        let results = join_all(keys.iter().map(|key| step(host, key))).await;
        let retry_time = host.now() + RETRY_DELAY;
        if !results.is_empty() && results.iter().all(Result::is_err) {
            self.paused_until = retry_time;
        }
        for (key, result) in keys.into_iter().zip(&results) {
            if result.is_err() {
                self.retries.insert(key, retry_time);
            }
        }
        results.into_iter().collect()
    }

    /// New steps come first, and then those that have waited longest for their retry.
    fn due(&mut self, state: &State, now: Duration) -> Vec<Bytes> {
        let due = state.agenda().iter().take_while(|(time, _)| *time <= now).map(|(_, key)| key);
        let new = due.filter(|key| !self.retries.contains_key(*key));
        let mut again: Vec<_> = self.retries.iter().filter(|(_, time)| **time <= now).collect();
        again.sort_by_key(|(_, time)| **time);
        let all = new.chain(again.into_iter().map(|(key, _)| key));
        let keys: Vec<_> = all.take(STEPS_AT_ONCE).cloned().collect();
        for key in &keys {
            self.retries.remove(key);
        }
        keys
    }
}

async fn step(host: &impl Host, key: &Bytes) -> Result<(), Error> {
    // Another node may have taken the step since it has failed here.
    if !host.state().agenda().is_due(key, host.now()) {
        return Ok(());
    }
    let delete_at = |revision| {
        ops::txn(
            vec![ops::unchanged(key.clone(), revision)],
            vec![ops::delete(Span::key(key.clone()))],
        )
    };
    let txn = match Stored::of(key) {
        Some(Stored::Record) => expire(host, key),
        Some(Stored::Session(id)) => delete_at(host.state().sessions()[id].indexes.modify),
        Some(Stored::Lock(name)) => {
            let seen = host.state().lock(name).expect("the agenda has only existing keys").clone();
            match seen.lock {
                Lock::Delay(_) => delete_at(Some(seen.revision)),
                Lock::Session(id) => release(host, name, &id, seen.revision).await?,
            }
        }
        _ => unreachable!("the agenda has only records, sessions and locks"),
    };
    // If a comparison fails, the state learns the reason here, and corrects its agenda.
    host.catch_up(ops::revision(&host.txn(txn).await?)).await
}

/// The transaction that deregisters an instance, or makes its overdue checks critical.
#[cfg_attr(feature = "broken", broken::variants)]
fn expire(host: &impl Host, key: &Bytes) -> pb::TxnRequest {
    let state = host.state();
    let record = state.directory().record(key).expect("the agenda has only existing keys");
    let mut compare = vec![record.unchanged()];
    // broken ExpiresDeregisteredInstance: compare.clear();
    if state.deregistration_time(key, record).is_some_and(|time| time <= host.now()) {
        return ops::txn(compare, record.delete().into());
    }
    let mut record = Record::clone(record);
    for check in record.checks.iter_mut().filter(|check| state.is_overdue(key, check)) {
        check.expire(host.limits());
        // broken IgnoresLateHeartbeat: continue;
        // A late heartbeat with the same result writes only its own key.
        compare.push(ops::unchanged(layout::heartbeat(key, &check.id), None));
    }
    ops::txn(compare, vec![record.put()])
}

/// The transaction that frees the entry `name`, whose lock has named the session `id` since `revision`.
///
/// Every user of sessions can write locks. So only the entry decides what happens to it.
#[cfg_attr(feature = "broken", broken::variants)]
async fn release(
    host: &impl Host,
    name: &str,
    id: &str,
    revision: i64,
) -> Result<pb::TxnRequest, Error> {
    let entry_key = layout::entry(name);
    let lock_key = layout::lock(name);
    let read = |key| ops::get(Span::key(key).range());
    let reads = vec![read(entry_key.clone()), read(layout::session(id))];
    let mut found = ops::found(host.txn(ops::txn(Vec::new(), reads)).await?);
    let entry = found.next().and_then(|stored| Entry::decode(stored.first()?));
    let session =
        match found.flatten().next().map(|stored| Session::decode(id, &stored, host.limits())) {
            // A node with higher limits may have created it, and its holder then still renews it.
            Some(Err(error)) if error.kind == crate::ErrorKind::TooLarge => return Err(error),
            decoded => decoded.and_then(Result::ok),
        };

    let compare = vec![
        ops::unchanged(lock_key.clone(), Some(revision)),
        ops::unchanged(entry_key.clone(), entry.as_ref().and_then(|entry| entry.indexes.modify)),
    ];
    // broken ReleasesNextHolder: let compare = Vec::new();
    let put_lock = |lock| ops::put(lock_key.clone(), to_json(&lock), None);
    let remove_lock = ops::delete(Span::key(lock_key.clone()));
    let Some((holder, entry)) = entry.and_then(|mut entry| Some((entry.holder.take()?, entry)))
    else {
        return Ok(ops::txn(compare, vec![remove_lock]));
    };
    // The entry was written through etcd's API. A new lock takes it off the agenda, or puts it there for the right session.
    if holder.id != id || session.is_some() {
        return Ok(ops::txn(compare, vec![put_lock(Lock::Session(holder.id))]));
    }
    let free_entry = match holder.behavior {
        Behavior::Release => ops::put(entry_key, entry.encode(), None),
        Behavior::Delete => ops::delete(Span::key(entry_key)),
    };
    let free_lock = if holder.lock_delay.is_zero() {
        remove_lock
    } else {
        put_lock(Lock::Delay(holder.lock_delay))
    };
    Ok(ops::txn(compare, vec![free_entry, free_lock]))
}
