//! `--initial-corrupt-check`: compares the keyspace `default` with other replicas before the node serves clients.
//!
//! The core computes the hashes, replaces damaged replicas, and begins all other checks.

use std::time::{Duration, SystemTime};

use catalog::{Catalog as _, DEFAULT_KEYSPACE, KeyspaceId};
use etcd::{Check, Request};
use node::Handle;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{DaemonError, Result};

/// How long the check waits for a leader and for other nodes, in addition to the time for hashing.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(20);

/// Waits for the verdict about the replica of this node, if it has one.
///
/// # Errors
/// If the replicas differ, and no majority has the same data.
pub(crate) async fn before_serving(catalog: &Handle) -> Result<()> {
    let default = catalog.view().placed_keyspace(KeyspaceId::DEFAULT);
    let Some(default) = default.map_err(DaemonError::failed)? else { return Ok(()) };
    let placement = &default.range.placement;
    let own = placement.on(catalog.member_id()).filter(|_| placement.serving().count() > 1);
    let Some(own) = own else { return Ok(()) };
    // The check must not prevent the start of a whole cluster, so it skips nodes that do not respond.
    match timeout(TIMEOUT, begin(catalog)).await {
        Ok(Ok(Some(handle))) => verdict(&handle, own.id).await,
        Ok(Ok(None) | Err(etcd::Error::NoReplica)) => Ok(()),
        _ => {
            tracing::warn!("skipped the initial corruption check, because there is no leader");
            Ok(())
        }
    }
}

/// Begins a check, unless the keyspace is empty.
async fn begin(catalog: &Handle) -> std::result::Result<Option<Handle>, etcd::Error> {
    let handle = catalog.keyspace(DEFAULT_KEYSPACE).await?;
    if handle.view().revision().0 <= 1 {
        return Ok(None);
    }
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    handle.execute(Request::BeginCheck(now.as_secs())).await.map(|_| Some(handle))
}

async fn verdict(handle: &Handle, replica: u64) -> Result<()> {
    let (began, mut hashing_took) = (Instant::now(), None);
    loop {
        let check = Check::of(&handle.view()).map_err(DaemonError::failed)?;
        if check.damaged.contains(&replica) || handle.ended().is_some() {
            tracing::warn!("other nodes serve the keyspace default until this replica is replaced");
            return Ok(());
        }
        let own = check.hashes.get(&replica);
        let equal = check.hashes.values().filter(|hash| Some(*hash) == own).count();
        if equal > 1 && !check.is_unclear {
            tracing::info!(members = equal, "the data is equal on this member and others");
            return Ok(());
        }
        // Without a leader, the hash of this node would never arrive.
        if own.is_some() || handle.range_status().leader.is_none() {
            hashing_took.get_or_insert(began.elapsed());
        }
        if hashing_took.is_some_and(|took| began.elapsed() > TIMEOUT + 2 * took) {
            return after_timeout(&check);
        }
        sleep(POLL).await;
    }
}

fn after_timeout(check: &Check) -> Result<()> {
    if check.is_unclear {
        let of_replica = |(id, hash): (&u64, &u32)| format!("replica {id:x}: {hash:08x}");
        let hashes: Vec<String> = check.hashes.iter().map(of_replica).collect();
        return Err(DaemonError::failed(format!(
            "found data inconsistency with peers, and no majority has the same data. The hashes are {}. See \
             docs/guides/runbooks.md",
            hashes.join(", ")
        )));
    }
    tracing::warn!("skipped the initial corruption check, because no other member has responded");
    Ok(())
}
