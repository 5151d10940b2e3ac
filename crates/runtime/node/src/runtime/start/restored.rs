//! The first start after `snapshot restore`: `default` begins a [timeline](keyspace::timelines) before any client sees it (N3).
//!
//! Each member is restored on its own, and all must get the same state. So the restore can use neither the clock nor a random number. It
//! marks the directory instead. Each marked member then asks the leader for a fork, and the first fork counts.

use std::time::{Duration, UNIX_EPOCH};

use catalog::{Catalog as _, DEFAULT_KEYSPACE, KeyspaceId};
use keyspace::timelines::{Fork, Lineage, TimelineCause};
use keyspace::{Error, Request};

use super::{Node, StartError, process_seed};
use crate::Handle;
use crate::retry::{self, Backoff};
use crate::side_files::RESTORED;

const BACKOFF: Backoff = Backoff::constant(Duration::from_millis(200));

/// Why the timeline has not begun yet.
#[derive(Debug, thiserror::Error)]
enum NotBegun {
    #[error("its revision is less than a minute ahead of the clock")]
    Early,
    #[error("that needs a majority of the restored members ({0})")]
    Failed(#[from] Error),
}

impl Node {
    /// Waits until this node has applied the new timeline of a restored cluster, and calls `waits` with the reason until then. Returns at
    /// once in any other cluster.
    ///
    /// # Errors
    /// If the data directory cannot be used.
    pub async fn begin_restored_timeline(&self, waits: impl Fn(&str)) -> Result<(), StartError> {
        let files = self.data.side_files();
        if !files.has(RESTORED)? {
            return Ok(());
        }
        let report =
            |why| waits(&format!("the restored data must begin a new timeline, and {why}"));
        retry::forever(BACKOFF, || begin(&self.handle), report).await;
        Ok(files.remove(RESTORED)?)
    }
}

async fn begin(catalog: &Handle) -> Result<(), NotBegun> {
    let default = match catalog.keyspace(DEFAULT_KEYSPACE).await {
        // Only an administrator can move this replica away, so the other members have begun the timeline.
        Err(Error::NoReplica) => return Ok(()),
        default => default?,
    };
    // The replica of a member that starts late has the timeline in its log, or receives it here.
    let view = default.read_index().await?;
    if Lineage::of(&view)?.current().is_some() {
        return Ok(());
    }
    let placed = catalog.view().placed_keyspace(KeyspaceId::DEFAULT)?;
    let time_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    let fork = Fork {
        first_timeline: placed.map(|placed| placed.keyspace.origin),
        ..Fork::new(
            TimelineCause::ByRestore,
            u64::try_from(time_ms).unwrap_or(0),
            process_seed(catalog.member_id()),
        )
    };
    if fork.is_early(view.revision()) {
        return Err(NotBegun::Early);
    }
    default.execute(Request::Fork(fork)).await?;
    if let Some(timeline) = Lineage::of(&default.read_index().await?)?.current() {
        let revision = timeline.first_revision;
        tracing::info!(revision, "the restored data has begun a new timeline, without its history");
    }
    Ok(())
}
