//! Automatic compaction: `--auto-compaction-mode` and `--auto-compaction-retention`.
//!
//! - `periodic` compacts the history that is older than the retention time. It records the current revision ten times
//!   per retention time, and at least every six minutes. So it compacts a revision late by at most a tenth of the
//!   retention time.
//! - `revision` keeps a number of revisions. It compacts the others every five minutes.
//!
//! Each replica records the revisions of its keyspace, and the leader compacts it. A new replica or process has no recorded
//! revisions, which delays the compaction. It never causes an earlier one.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use etcd::{Error, Keyspaces, Request};
use node::{Handle, RangeId, RangeReport};
use proto::etcdserverpb::CompactionRequest;
use tokio::time::{Instant, sleep};

use super::config::AutoCompaction;

const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);
const SAMPLES_PER_RETENTION: u32 = 10;
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(6 * 60);

/// The number of keyspaces whose revisions the member reports at once.
const KEYSPACES_AT_ONCE: usize = 256;

/// What the compactor remembers about a keyspace.
#[derive(Default)]
struct History {
    /// Different revisions, each with the time at which it was first seen.
    samples: VecDeque<(Instant, i64)>,
    /// The last revision that was compacted. An idle keyspace is not woken again.
    compacted: i64,
}

impl History {
    /// Records the current revision. Returns the newest one that is older than the retention time.
    fn sample(&mut self, revision: i64, retention: Duration) -> i64 {
        if self.samples.back().is_none_or(|&(_, last)| last != revision) {
            self.samples.push_back((Instant::now(), revision));
        }
        let old = self.samples.partition_point(|(seen, _)| seen.elapsed() >= retention);
        self.samples.drain(..old.saturating_sub(1));
        if old == 0 { 0 } else { self.samples[0].1 }
    }
}

/// Compacts the history until this task is aborted.
pub(super) async fn run(mode: AutoCompaction, handle: Handle) {
    let interval = match mode {
        AutoCompaction::Off => return,
        AutoCompaction::Periodic(time) => (time / SAMPLES_PER_RETENTION).min(SAMPLE_INTERVAL_MAX),
        AutoCompaction::Revision(_) => REVISION_INTERVAL,
    };
    let mut histories: BTreeMap<u64, History> = BTreeMap::new();
    loop {
        sleep(interval).await;
        let Ok(revisions) = revisions(&handle).await else { continue };
        let mut before = std::mem::take(&mut histories);
        for (id, name, RangeReport { revision, leader, .. }) in revisions {
            let history = histories.entry(id).or_insert(before.remove(&id).unwrap_or_default());
            let due = match mode {
                AutoCompaction::Periodic(retention) => history.sample(revision, retention),
                AutoCompaction::Revision(kept) => revision - kept,
                AutoCompaction::Off => return,
            };
            let leads = leader.is_some_and(|leader| leader.0 == handle.member_id());
            if leads && due > history.compacted.max(1) && compact(&handle, id, &name, due).await {
                history.compacted = due;
            }
        }
    }
}

/// The id, the name and the state of each keyspace that has a replica on this member.
async fn revisions(handle: &Handle) -> Result<Vec<(u64, String, RangeReport)>, Error> {
    let mut keyspaces = Keyspaces(&handle.view()).all()?;
    keyspaces.retain(|keyspace| keyspace.placement.on(handle.member_id()).is_some());
    let (id, name) = (handle.keyspace_id(), handle.keyspace_name().to_owned());
    keyspaces.push(etcd::Keyspace { id, name, ..Default::default() });
    let mut all = Vec::new();
    for some in keyspaces.chunks(KEYSPACES_AT_ONCE) {
        let reports = handle.describe(some.iter().map(|one| RangeId(one.id)).collect()).await?;
        all.extend(
            some.iter().zip(reports).map(|(one, report)| (one.id, one.name.clone(), report)),
        );
    }
    Ok(all)
}

/// Returns whether the revision is compacted now.
async fn compact(handle: &Handle, id: u64, keyspace: &str, revision: i64) -> bool {
    let compacted = async {
        let handle = handle.keyspace(keyspace).await?;
        if handle.keyspace_id() != id {
            return Err(Error::KeyspaceNotFound);
        }
        handle.execute(Request::Compact(CompactionRequest { revision, physical: false })).await
    };
    match compacted.await {
        Ok(_) => tracing::info!(keyspace, revision, "compacted"),
        Err(Error::Compacted) => {}
        Err(Error::KeyspaceNotFound | Error::KeyspaceNotReady | Error::NoReplica) => return false,
        Err(error) => {
            tracing::warn!(keyspace, revision, %error, "automatic compaction failed, will try again later");
            return false;
        }
    }
    true
}
