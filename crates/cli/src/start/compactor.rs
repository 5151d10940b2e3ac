//! Automatic compaction: `--auto-compaction-mode` and `--auto-compaction-retention`.
//!
//! - `periodic` compacts the history that is older than the retention time. It records the current revision ten times
//!   per retention time, and at least every six minutes. So it compacts a revision late by at most a tenth of the
//!   retention time.
//! - `revision` keeps a number of revisions. It compacts the others every five minutes.
//!
//! Only the leader compacts. A new leader has no recorded revisions, so a change of the leader delays the compaction.
//! It never causes an earlier one.

use std::collections::VecDeque;
use std::time::Duration;

use etcd::{Error, Request};
use node::Handle;
use proto::etcdserverpb::CompactionRequest;
use tokio::time::{Instant, sleep};

use super::config::AutoCompaction;

const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);
const SAMPLES_PER_RETENTION: u32 = 10;
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(6 * 60);

/// Compacts the history until this task is aborted.
pub(super) async fn run(mode: AutoCompaction, handle: Handle) {
    match mode {
        AutoCompaction::Off => {}
        AutoCompaction::Periodic(retention) => periodic(retention, &handle).await,
        AutoCompaction::Revision(kept) => by_revision(kept, &handle).await,
    }
}

async fn periodic(retention: Duration, handle: &Handle) {
    let interval = (retention / SAMPLES_PER_RETENTION).min(SAMPLE_INTERVAL_MAX);
    let mut samples: VecDeque<(Instant, i64)> = VecDeque::new();
    loop {
        sleep(interval).await;
        if !handle.status().serving {
            samples.clear();
            continue;
        }
        samples.push_back((Instant::now(), handle.view().revision().0));
        let mut due = None;
        while let Some(&(_, revision)) =
            samples.front().filter(|(recorded, _)| recorded.elapsed() >= retention)
        {
            due = Some(revision);
            samples.pop_front();
        }
        if let Some(revision) = due {
            compact(revision, handle).await;
        }
    }
}

async fn by_revision(kept: i64, handle: &Handle) {
    loop {
        sleep(REVISION_INTERVAL).await;
        if handle.status().serving {
            compact(handle.view().revision().0 - kept, handle).await;
        }
    }
}

async fn compact(revision: i64, handle: &Handle) {
    if revision <= handle.view().compacted().0 {
        return;
    }
    let request = CompactionRequest { revision, physical: false };
    match handle.execute(Request::Compact(request)).await {
        Ok(_) => tracing::info!(revision, "compacted"),
        Err(Error::Compacted) => {}
        Err(error) => {
            tracing::warn!(revision, %error, "automatic compaction failed, will try again later")
        }
    }
}
