//! Keyspaces.KeyspaceLocks: shows an administrator the locks and elections of a keyspace.
//!
//! A keyspace has no list of its locks. Each client in a queue has the key `NAME/LEASE` with that lease, so the keys of the leases reveal
//! the names. One read for each name then returns its queue at one revision.
//!
//! INVARIANT: This module reads only keys. The value of an entry belongs to the tenant.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use api::audit::short;
use api::{Context, Dispatcher, Failure};
use bytes::Bytes;
use keyspace::Code;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest};
use proto::quorate::v1 as pb;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::keyspaces::{administer, find};

/// The limits of a search: the leases that it reads, the locks that it returns, and the length of their names.
const LEASES_MAX: usize = 2000;
const LOCKS_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 1024;

/// The time for each of the two steps of a search, unless a third of the caller's timeout is less.
///
/// The counts alone do not bound the work. In a split keyspace, the list of a lease's keys is a transaction in each range that has some.
const STEP_TIME_MAX: Duration = Duration::from_secs(5);

/// The number of leases whose keys a search reads at the same time.
const LEASES_AT_ONCE: usize = 8;

/// The maximum number of entries for each lock of a search, and for the only lock that a request names.
const ENTRIES_OF_EACH_MAX: i64 = 10;
const ENTRIES_OF_ONE_MAX: i64 = 1000;

pub(crate) async fn list(
    context: Rc<Context>,
    pb::KeyspaceLocksRequest { name, lock }: pb::KeyspaceLocksRequest,
) -> Result<pb::KeyspaceLocksResponse, Failure> {
    let arguments = json!({ "keyspace": short(&name), "lock": mvcc::shown_key(&lock) });
    let (catalog, _) = administer(&context, Some(arguments)).await?;
    if lock.len() > NAME_BYTES_MAX {
        let text = format!("quorate: the name of a lock has at most {NAME_BYTES_MAX} bytes here");
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    find(&catalog, &name)?;
    let tenant = Dispatcher::of_node(&context.api, &name);
    if !lock.is_empty() {
        let queue = read_queue(&tenant, lock, ENTRIES_OF_ONE_MAX).await?;
        let locks = if queue.total > 0 { vec![queue] } else { Vec::new() };
        return Ok(pb::KeyspaceLocksResponse { locks, is_incomplete: false });
    }
    let step_time = context.options.timeout.map_or(STEP_TIME_MAX, |all| STEP_TIME_MAX.min(all / 3));
    let Found { names, is_incomplete } = find_names(&tenant, step_time).await?;
    let deadline = Instant::now() + step_time;
    let mut locks = Vec::new();
    for name in names {
        let Ok(queue) = timeout_at(deadline, read_queue(&tenant, name, ENTRIES_OF_EACH_MAX)).await
        else {
            return Ok(pb::KeyspaceLocksResponse { locks, is_incomplete: true });
        };
        let queue = queue?;
        if queue.total > 0 {
            locks.push(queue);
        }
    }
    Ok(pb::KeyspaceLocksResponse { locks, is_incomplete })
}

/// The names of locks.
#[derive(Default)]
struct Found {
    names: BTreeSet<Bytes>,
    is_incomplete: bool,
}

impl Found {
    /// Adds the lock to which a key of this lease belongs, if any.
    fn add(&mut self, key: &[u8], lease: i64) {
        let Some((name, _)) = parse_entry(key).filter(|&(_, named)| named == lease) else { return };
        if self.names.contains(name) {
            return;
        }
        if name.len() > NAME_BYTES_MAX || self.names.len() == LOCKS_MAX {
            self.is_incomplete = true;
        } else {
            // The copy frees the response that has the key.
            self.names.insert(Bytes::copy_from_slice(name));
        }
    }
}

/// Divides the key of an entry into the name of its lock and its lease.
fn parse_entry(key: &[u8]) -> Option<(&[u8], i64)> {
    let slash = key.iter().rposition(|&byte| byte == b'/')?;
    let lease = i64::from_str_radix(str::from_utf8(&key[slash + 1..]).ok()?, 16).ok()?;
    Some((&key[..slash], lease))
}

async fn find_names(tenant: &Dispatcher, time_max: Duration) -> Result<Found, Failure> {
    // This call has no deadline of ours. So a keyspace that does not answer causes an error, and not an incomplete list.
    let mut leases = tenant.leases().await?.leases;
    let deadline = Instant::now() + time_max;
    let mut found = Found { is_incomplete: leases.len() > LEASES_MAX, ..Found::default() };
    leases.truncate(LEASES_MAX);
    let mut leases = leases.into_iter();
    let mut reads = JoinSet::new();
    loop {
        for lease in leases.by_ref().take(LEASES_AT_ONCE - reads.len()) {
            let tenant = tenant.clone();
            let request = LeaseTimeToLiveRequest { id: lease.id, keys: true };
            reads.spawn_local(async move { tenant.lease_time_to_live(&request).await });
        }
        let read = match timeout_at(deadline, reads.join_next()).await {
            Ok(Some(read)) => read,
            Ok(None) => return Ok(found),
            Err(_) => return Ok(Found { is_incomplete: true, ..found }),
        };
        let lease = read.map_err(|error| Failure::internal(error.to_string()))??;
        for key in &lease.keys {
            found.add(key, lease.id);
        }
    }
}

async fn read_queue(
    tenant: &Dispatcher,
    name: Bytes,
    limit: i64,
) -> Result<pb::LockQueue, Failure> {
    let request = RangeRequest {
        key: [&name[..], b"/"].concat().into(),
        // This byte follows the slash.
        range_end: [&name[..], b"0"].concat().into(),
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Ascend.into(),
        keys_only: true,
        limit,
        ..RangeRequest::default()
    };
    let queue = tenant.range(&request).await?;
    let mut entries = Vec::new();
    for entry in &queue.kvs {
        // A read of only keys has no leases.
        let lease = parse_entry(&entry.key).map_or(0, |(_, lease)| lease);
        entries.push(pb::LockEntry { lease, fencing_token: entry.create_revision });
    }
    Ok(pb::LockQueue { name, entries, total: queue.count.unsigned_abs() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_key_that_ends_with_its_lease_belongs_to_a_lock() {
        let mut found = Found::default();
        for key in [&b"/jobs/a/1f"[..], b"/jobs/b/2f", b"/jobs/c/host", b"1f", b"d/\xff", b"e/"] {
            found.add(key, 0x1f);
        }
        found.add(b"negative/-8000000000000000", i64::MIN);
        assert_eq!(Vec::from_iter(found.names), ["/jobs/a", "negative"]);
        assert!(!found.is_incomplete);
    }

    #[test]
    fn a_search_says_when_it_has_left_out_a_lock() {
        let mut long = Found::default();
        long.add(format!("{}/1", "n".repeat(NAME_BYTES_MAX + 1)).as_bytes(), 1);
        assert!(long.is_incomplete && long.names.is_empty());

        let mut many = Found::default();
        for number in (0..LOCKS_MAX).chain([0]) {
            many.add(format!("{number}/1").as_bytes(), 1);
        }
        assert!(!many.is_incomplete);
        many.add(b"one more/1", 1);
        assert!(many.is_incomplete && many.names.len() == LOCKS_MAX);
    }
}
