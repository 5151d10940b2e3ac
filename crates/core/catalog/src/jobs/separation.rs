//! The job that makes copies of a cluster's disks a cluster of their own (N3). No node serves clients before its end.
//!
//! 1. The first transaction ends everything through which the copy could affect the original's environment: backups, jobs that follow a
//!    source, and join tokens.
//! 2. The job marks each keyspace, and ends its active health checks.
//! 3. The leader of each keyspace begins a timeline, with new revisions and a new key for tokens. The job waits for that.

use keyspace::{Error, Transaction};
use placement::{Health, Node};
use prost::Message;

use super::{Job, JobStep, Work};
use crate::change::Editor;
use crate::read::count;
use crate::{
    Catalog as _, Keyspace, KeyspacePhase, KeyspaceSettings, NodeRecord, Relocation, backups,
    keyspace_settings, keyspaces, nodes,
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
    let page = txn.keyspaces_after(&separation.after, KEYSPACES_PER_STEP)?;
    let is_last = page.len() < KEYSPACES_PER_STEP;
    for keyspace in page {
        let name = keyspace.name.clone();
        if !separation.has_marked {
            mark(txn, keyspace, separation.nonce)?;
        } else if keyspace.copy_nonce.is_some() && can_fork(txn, &keyspace, nodes)? {
            // The keyspace had its first split after it was marked. Mark it again, because a split keyspace forks through a bump.
            if keyspace.is_split() && !keyspace.owes_bump() {
                mark(txn, keyspace, separation.nonce)?;
            }
            return Ok(JobStep::Continues(format!(
                "waiting for keyspace {name} to begin a timeline"
            )));
        }
        separation.after = name;
    }
    if is_last {
        if std::mem::replace(&mut separation.has_marked, true) {
            return Ok(JobStep::Done);
        }
        separation.after.clear();
    }
    Ok(JobStep::Continues("examining the keyspaces".to_owned()))
}

#[cfg_attr(feature = "broken", broken::variants)]
fn mark(txn: &mut Transaction<'_>, mut keyspace: Keyspace, nonce: u64) -> Result<(), Error> {
    keyspace.backup.target = None;
    let no_checks = KeyspaceSettings { check_networks: Some(String::new()), ..Default::default() };
    keyspace_settings::update(txn, &mut keyspace, no_checks)?;
    // broken CopyKeepsTimelines: return keyspaces::put(txn, &keyspace);
    if keyspace.phase() == KeyspacePhase::Ready {
        keyspace.copy_nonce = Some(nonce ^ keyspace.id);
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
