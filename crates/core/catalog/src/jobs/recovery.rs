//! The job that restores service after so many nodes are permanently lost that some ranges have no quorum.
//!
//! If the system range has lost its quorum too, its most up-to-date replica has already removed the lost replicas by force. The next leader
//! of the system range notices that, and begins the job even if the administrator's command was interrupted.
//!
//! 1. The job removes the lost nodes. From now on, all others refuse their connections.
//! 2. It marks all ranges. Their placements skip the ids that lost entries of the catalog may have used.
//! 3. The remaining replicas report the ends of their logs. If a range has no quorum, the most recent one removes the lost
//!    replicas by force ([`RangeRecovery`]). The placement controller then adds new ones.
//! 4. The sequencer of each split keyspace with such a range bumps the revision, and reports that. Only then do all watches of the lost writes
//!    end, so the job waits for it.

use keyspace::{Error, Transaction};
use multiraft::RangeId;
use placement::{Health, Node, ReplicaState};
use prost::{Enumeration, Message};

use super::{Job, JobStep, Work, name_of};
use crate::change::Editor;
use crate::members::Members;
use crate::read::count;
use crate::{
    Catalog as _, KeyspacePhase, NodeRecord, RangeDescriptor, RangeRecovery, SYSTEM_RANGE,
    VoteChange, nodes, ranges,
};

/// The number of descriptors that one step reads.
const RANGES_PER_STEP: usize = 512;

/// The state of a recovery.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Recovery {
    /// The lost nodes.
    #[prost(fixed64, repeated, tag = "1")]
    pub lost: Vec<u64>,
    /// What the job does with each range.
    #[prost(enumeration = "Pass", tag = "2")]
    pass: i32,
    /// The range with which the next step continues.
    #[prost(uint64, tag = "3")]
    next: u64,
}

impl Recovery {
    pub(super) fn has_known_pass(&self) -> bool {
        Pass::is_valid(self.pass)
    }
}

/// The job reads all descriptors once for each of the steps 2 to 4 of the [module](self).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
enum Pass {
    Marks = 0,
    AwaitsReplicas = 1,
    AwaitsBumps = 2,
}

/// Whether placements may change. They must not until a recovery has marked all ranges, because a new replica could get an id that a lost
/// entry has already used.
pub(crate) fn ranges_may_move(txn: &Transaction<'_>) -> Result<bool, Error> {
    let id = txn.counts()?.recovery;
    Ok(id == 0
        || matches!(
            txn.job(id)?.and_then(|job| job.work),
            Some(Work::Recovery(recovery)) if recovery.pass() != Pass::Marks
        ))
}

/// Updates the records of the nodes after the replicas of the system range were changed by force, and begins a recovery if nodes were
/// removed.
pub(crate) fn notice_forced_removals(editor: &mut Editor<'_, '_>) -> Result<(), Error> {
    let Some(replicas) = &editor.facts.replicas else { return Ok(()) };
    let mut lost = Vec::new();
    for node in editor.txn.node_records()? {
        match replicas.get(&node.id) {
            None => {
                lost.push(node.id);
                remove(editor, &node)?;
            }
            Some(true) if !node.votes => {
                nodes::put(editor.txn, &NodeRecord { votes: true, is_learner: false, ..node })?;
            }
            Some(_) => {}
        }
    }
    if lost.is_empty() {
        return Ok(());
    }
    crate::recovery_epochs::begin(editor.txn, editor.facts.unix_time_s)?;
    begin(editor, &lost).map(drop)
}

fn remove(editor: &mut Editor<'_, '_>, node: &NodeRecord) -> Result<(), Error> {
    node.record(editor, "is lost, and is removed by a recovery")?;
    nodes::put(editor.txn, &node.removed())
}

/// Begins the job, or begins the running one again with more lost nodes. The limit for jobs does not apply.
pub(super) fn begin(editor: &mut Editor<'_, '_>, lost: &[u64]) -> Result<u64, Error> {
    let mut known = Vec::new();
    for &id in lost {
        let Some(node) = editor.txn.node_record(id)? else { continue };
        let health = editor.facts.conditions.get(&id).map(|condition| condition.0);
        if !node.is_removed && health.is_some_and(|health| health < Health::Silent) {
            return Err(Error::NodeIsRunning);
        }
        known.push(id);
    }
    super::follow::inherit_all(editor.txn, editor.facts.unix_time_s)?;
    crate::upgrade::cancel_for_recovery(editor.txn)?;
    let mut job = match editor.txn.job(editor.txn.counts()?.recovery)? {
        Some(running) => running,
        None => super::begin(editor, "")?,
    };
    if let Some(Work::Recovery(before)) = job.work {
        known.extend(before.lost);
    }
    known.sort_unstable();
    known.dedup();
    (job.work, job.done) =
        (Some(Work::Recovery(Recovery { lost: known, ..Recovery::default() })), 0);
    count(editor.txn, |counts| counts.recovery = job.id)?;
    super::put(editor.txn, &job).map(|()| job.id)
}

pub(super) fn next_step(
    editor: &mut Editor<'_, '_>,
    job: &mut Job,
    recovery: &mut Recovery,
) -> Result<JobStep, Error> {
    let nodes = editor.nodes()?;
    if let Some(lost) = nodes.iter().find(|node| recovery.lost.contains(&node.id)) {
        let id = lost.id;
        if id != editor.facts.leader
            && editor.may_change_votes()
            && Members::of(editor)?.check_remove(id).is_ok()
        {
            editor.change_votes(VoteChange::Remove(id));
            let node = nodes::existing(editor.txn, id)?;
            remove(editor, &node)?;
        }
        return Ok(JobStep::Continues(format!("removing node {}", name_of(&nodes, id))));
    }
    let counts = editor.txn.counts()?;
    job.total = counts.keyspaces.saturating_add(counts.data_ranges);
    let page = editor.txn.descriptors(RangeId(recovery.next), RANGES_PER_STEP)?;
    let is_last = page.len() < RANGES_PER_STEP;
    for range in page {
        let id = range.id;
        let awaited = match recovery.pass() {
            Pass::Marks => mark(editor.txn, range, &nodes).map(|()| None)?,
            Pass::AwaitsReplicas => awaited_node(&range, &nodes),
            Pass::AwaitsBumps => awaited_bump(editor.txn, &range, &nodes)?,
        };
        if let Some(awaited) = awaited {
            return Ok(JobStep::Continues(format!("waiting for {awaited}")));
        }
        job.done += u64::from(recovery.pass() == Pass::AwaitsReplicas);
        recovery.next = id + 1;
    }
    if is_last {
        recovery.set_pass(match recovery.pass() {
            Pass::Marks => Pass::AwaitsReplicas,
            Pass::AwaitsReplicas if counts.data_ranges > 0 => Pass::AwaitsBumps,
            Pass::AwaitsReplicas | Pass::AwaitsBumps => return Ok(JobStep::Done),
        });
        recovery.next = SYSTEM_RANGE.0;
    }
    Ok(JobStep::Continues("examining the keyspaces".to_owned()))
}

/// Asks the remaining replicas of a range for the ends of their logs.
fn mark(
    txn: &mut Transaction<'_>,
    mut range: RangeDescriptor,
    nodes: &[Node],
) -> Result<(), Error> {
    range.placement.skip_lost_changes();
    // Keep the node that an earlier pass has chosen, if it remains, because it may already have forced the range.
    let chosen = range.recovery.map_or(0, |before| before.chosen);
    let chosen = if nodes.iter().any(|node| node.id == chosen) { chosen } else { 0 };
    let is_needed = !range.placement.is_lost(nodes) && !range.is_refilling;
    range.recovery = is_needed.then(|| RangeRecovery { chosen, ..RangeRecovery::default() });
    ranges::put(txn, &range)?;
    crate::splits_and_merges::recovery::begins(txn, &range)
}

/// Returns the node that a marked range is waiting for, to follow the words "waiting for". `None` if the range is not marked.
fn awaited_node(range: &RangeDescriptor, nodes: &[Node]) -> Option<String> {
    let RangeRecovery { logs, chosen } = range.recovery.as_ref()?;
    let listed = range.placement.replicas.iter().filter(|one| one.state() != ReplicaState::Removed);
    let mut silent = listed.map(|one| one.node).filter(|node| !logs.contains_key(node));
    let node = silent.find(|&id| nodes.iter().any(|node| node.id == id)).unwrap_or(*chosen);
    Some(format!("node {}", name_of(nodes, node)))
}

/// Returns the bump that a sequencer still owes, to follow the words "waiting for". `None` if there is nothing to wait for.
fn awaited_bump(
    txn: &Transaction<'_>,
    range: &RangeDescriptor,
    nodes: &[Node],
) -> Result<Option<String>, Error> {
    if range.sequencer().is_some()
        || range.placement.is_lost(nodes)
        || range.placement.has_quarantined()
    {
        return Ok(None);
    }
    let Some(keyspace) = txn.keyspace(range.keyspace())? else { return Ok(None) };
    let owes_bump = keyspace.owes_bump() && keyspace.phase() == KeyspacePhase::Ready;
    Ok(owes_bump.then(|| format!("keyspace {} to bump its revision", keyspace.name)))
}
