//! `--initial-corrupt-check`: compares the keyspace `default` with other replicas before the node serves clients.
//!
//! The core computes the hashes, replaces corrupt replicas, and begins all other checks.

use std::time::{Duration, SystemTime};

use catalog::{Catalog as _, DEFAULT_KEYSPACE, KeyspaceId, RangeDescriptor};
use keyspace::{Check, Request};
use node::Handle;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{DaemonError, Result};

/// How long the check waits for a leader and for other nodes, in addition to the time for hashing.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(20);

/// How the check of a range has ended.
#[derive(PartialEq, Eq)]
enum Outcome {
    Done,
    /// Other nodes have not responded.
    Skipped,
}

/// Waits for the verdict about each replica of `default` on this node.
///
/// # Errors
/// If the replicas of a range differ, and no majority has the same data.
pub(crate) async fn before_serving(catalog: &Handle) -> Result<()> {
    for range in ranges_of_default(catalog).map_err(DaemonError::failed)? {
        // Otherwise each further range could delay the start by another timeout.
        if check_range(catalog, &range).await? == Outcome::Skipped {
            break;
        }
    }
    Ok(())
}

fn ranges_of_default(
    catalog: &Handle,
) -> std::result::Result<Vec<RangeDescriptor>, keyspace::Error> {
    let view = catalog.view();
    view.ranges_of(&view.keyspace(KeyspaceId::DEFAULT)?.unwrap_or_default())
}

async fn check_range(catalog: &Handle, range: &RangeDescriptor) -> Result<Outcome> {
    let placement = &range.placement;
    let own = placement.on(catalog.member_id()).filter(|_| placement.serving().count() > 1);
    let Some(own) = own else { return Ok(Outcome::Done) };
    // The check must not prevent the start of a whole cluster, so it skips nodes that do not respond.
    match timeout(TIMEOUT, begin(catalog, range)).await {
        Ok(Ok(Some(handle))) => verdict(&handle, own.id).await,
        Ok(Ok(None) | Err(keyspace::Error::NoReplica)) => Ok(Outcome::Done),
        _ => {
            let range = range.id().0;
            tracing::warn!(
                keyspace = DEFAULT_KEYSPACE,
                range,
                "skipped the initial corruption check, because there is no leader"
            );
            Ok(Outcome::Skipped)
        }
    }
}

/// Begins a check, unless the range is empty.
async fn begin(
    catalog: &Handle,
    range: &RangeDescriptor,
) -> std::result::Result<Option<Handle>, keyspace::Error> {
    let mut handle = catalog.keyspace(DEFAULT_KEYSPACE).await?;
    if range.sequencer().is_some() {
        handle = handle.data_range(range.id()).await?;
    }
    if handle.view().revision().0 <= 1 {
        return Ok(None);
    }
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    handle.execute(Request::BeginCheck(now.as_secs())).await.map(|_| Some(handle))
}

async fn verdict(handle: &Handle, replica: u64) -> Result<Outcome> {
    let range = handle.range().0;
    let (began, mut hashing_took) = (Instant::now(), None);
    loop {
        let check = Check::of(&handle.view()).map_err(DaemonError::failed)?;
        if check.corrupt.contains(&replica) || handle.ended().is_some() {
            tracing::warn!(
                range,
                "other nodes serve the keyspace default until this replica is replaced"
            );
            return Ok(Outcome::Done);
        }
        let own = check.hashes.get(&replica);
        let equal = check.hashes.values().filter(|hash| Some(*hash) == own).count();
        if equal > 1 && !check.is_unclear {
            tracing::info!(
                keyspace = DEFAULT_KEYSPACE,
                range,
                members = equal,
                "the data is equal on this member and others"
            );
            return Ok(Outcome::Done);
        }
        // Without a leader, the hash of this node would never arrive.
        if own.is_some() || handle.range_status().leader.is_none() {
            hashing_took.get_or_insert(began.elapsed());
        }
        if hashing_took.is_some_and(|took| began.elapsed() > TIMEOUT + 2 * took) {
            return after_timeout(&check).map(|()| Outcome::Skipped);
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
