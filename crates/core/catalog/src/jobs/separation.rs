//! The job that makes copies of a cluster's disks a cluster of their own (N3). No node serves clients before its end.
//!
//! 1. The first transaction ends everything through which the copy could affect the original's environment: backups, jobs that follow a
//!    source, and join tokens.
//! 2. The job marks each keyspace, and ends its active health checks.
//! 3. The leader of each keyspace begins a timeline, with new revisions and a new key for tokens. The job waits for that.
//!
//! The same job runs when a backup has a *second history*, because all disks have gone back, or a copy of them runs without that step.
//! Clients may have seen revisions that this cluster would use again. The job then only begins the timelines, while clients run, and
//! remains until an administrator ends it.

use backup::ArchiveId;
use cluster_version::ClusterVersion;
use keyspace::{Error, Transaction};
use placement::{Health, Node};
use prost::Message;

use super::{Job, JobStep, Work};
use crate::change::Editor;
use crate::read::count;
use crate::{
    Catalog as _, Keyspace, KeyspacePhase, KeyspaceSettings, NodeRecord, Relocation, backups,
    keyspace_settings, keyspaces, nodes, recovery_epochs,
};

/// The number of keyspaces that one step reads.
const KEYSPACES_PER_STEP: usize = 512;

/// The state of the job.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Separation {
    /// A random number for the new timelines.
    #[prost(fixed64, tag = "1")]
    nonce: u64,
    /// Whether step 2 is complete.
    #[prost(bool, tag = "2")]
    has_marked: bool,
    /// The name after which the next step continues.
    #[prost(string, tag = "3")]
    after: String,
    /// The archive that has a second history.
    #[prost(fixed64, optional, tag = "4")]
    shared_archive: Option<u64>,
    /// With such an archive: whether all keyspaces have their timelines.
    #[prost(bool, tag = "5")]
    has_forked: bool,
}

impl Separation {
    /// The archive that has a second history, unless the job was begun for a relocated copy.
    #[must_use]
    pub fn archive(&self) -> Option<ArchiveId> {
        self.shared_archive.map(ArchiveId)
    }

    /// Whether the job only waits for an administrator.
    #[must_use]
    pub fn has_forked(&self) -> bool {
        self.has_forked
    }
}

/// Begins the job after an archive has shown a second history. As after a recovery, the catalog may have lost its own last entries.
pub(crate) fn begin_after_evidence(
    editor: &mut Editor<'_, '_>,
    archive: ArchiveId,
    nonce: u64,
) -> Result<(), Error> {
    if editor.txn.version_record()?.active() < ClusterVersion::SECOND {
        return Ok(());
    }
    recovery_epochs::begin(editor.txn, editor.facts.unix_time_s)?;
    super::follow::inherit_all(editor.txn, editor.facts.unix_time_s)?;
    let nonce = nonce ^ archive.0;
    let separation = Separation { nonce, shared_archive: Some(archive.0), ..Separation::default() };
    let job = Job { work: Some(Work::Separation(separation)), ..super::begin(editor, "")? };
    super::save(editor, job, JobStep::Continues("marking the keyspaces".to_owned()))
}

pub(crate) fn begin(editor: &mut Editor<'_, '_>, relocation: &Relocation) -> Result<(), Error> {
    count(editor.txn, |counts| counts.copy = relocation.copy)?;
    backups::forget_targets(editor.txn, relocation.nonce)?;
    nodes::delete_tokens(editor, |_| true)?;
    // Clients discover endpoints from the member list, so it must not point to the original. Each copied node publishes its own URLs.
    for node in editor.txn.node_records()? {
        nodes::put(editor.txn, &NodeRecord { client_urls: Vec::new(), ..node })?;
    }
    for job in editor.txn.running_jobs()? {
        let ended = match job.work {
            Some(Work::Follow(_)) => super::follow::separate(editor, job.id),
            Some(Work::Load(_) | Work::Replacement(_)) => super::abandon(editor, job.id),
            Some(Work::Separation(_)) => super::save(editor, job, JobStep::Done),
            Some(Work::Recovery(_) | Work::Repair(_)) | None => Ok(()),
        };
        // Ending a job that follows a source also ends its load, so that load may have ended already.
        ended.or_else(|error| if error == Error::JobHasEnded { Ok(()) } else { Err(error) })?;
    }
    let work = Work::Separation(Separation { nonce: relocation.nonce, ..Separation::default() });
    let job = Job { work: Some(work), ..super::begin(editor, "")? };
    super::save(editor, job, JobStep::Continues("marking the keyspaces".to_owned()))
}

pub(super) fn next_step(
    txn: &mut Transaction<'_>,
    separation: &mut Separation,
    nodes: &[Node],
) -> Result<JobStep, Error> {
    if separation.has_forked {
        let status = "all keyspaces have new timelines; waiting for an administrator";
        return Ok(JobStep::Continues(status.to_owned()));
    }
    let page = txn.keyspaces_after(&separation.after, KEYSPACES_PER_STEP)?;
    let is_last = page.len() < KEYSPACES_PER_STEP;
    for keyspace in page {
        let name = keyspace.name.clone();
        if !separation.has_marked {
            mark(txn, keyspace, separation)?;
        } else if keyspace.copy_nonce.is_some() && can_fork(txn, &keyspace, nodes)? {
            // The keyspace had its first split after it was marked. Mark it again, because a split keyspace forks through a bump.
            if keyspace.is_split() && !keyspace.owes_bump() {
                mark(txn, keyspace, separation)?;
            }
            return Ok(JobStep::Continues(format!(
                "waiting for keyspace {name} to begin a timeline"
            )));
        }
        separation.after = name;
    }
    if is_last {
        if std::mem::replace(&mut separation.has_marked, true) {
            if separation.shared_archive.is_none() {
                return Ok(JobStep::Done);
            }
            separation.has_forked = true;
        }
        separation.after.clear();
    }
    Ok(JobStep::Continues("examining the keyspaces".to_owned()))
}

#[cfg_attr(feature = "broken", broken::variants)]
fn mark(txn: &mut Transaction<'_>, mut keyspace: Keyspace, job: &Separation) -> Result<(), Error> {
    if job.shared_archive.is_none() {
        keyspace.backup.target = None;
        let no_checks =
            KeyspaceSettings { check_networks: Some(String::new()), ..Default::default() };
        keyspace_settings::update(txn, &mut keyspace, no_checks)?;
    } else if keyspace.follow_job != 0 {
        // L5: A copy has acknowledged nothing, and replays what it has lost.
        return Ok(());
    }
    // broken CopyKeepsTimelines: return keyspaces::put(txn, &keyspace);
    if keyspace.phase() == KeyspacePhase::Ready {
        keyspace.copy_nonce = Some(job.nonce ^ keyspace.id);
        // A sequencer forks together with its data ranges, as after a recovery.
        keyspace.recoveries = keyspace.recoveries.saturating_add(keyspace.is_split().into());
    }
    keyspaces::put(txn, &keyspace)
}

/// Whether the first range of a keyspace can still reach a quorum. The job does not wait for a keyspace whose nodes were not copied,
/// because that would block all others forever. Such a keyspace keeps its mark.
fn can_fork(txn: &Transaction<'_>, keyspace: &Keyspace, nodes: &[Node]) -> Result<bool, Error> {
    let placement = txn.first_range(keyspace)?.unwrap_or_default().placement;
    Ok(!placement.is_lost(nodes)
        && placement.has_quorum_where(nodes, |node| node.health < Health::Dead))
}
