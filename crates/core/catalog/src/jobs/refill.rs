//! Replaces a data range that has lost all its replicas. The new range is empty, or has the keys of a snapshot.
//!
//! 1. The catalog replaces the lost range by one with a new id and the same span. An empty range is bootstrapped on several nodes at once.
//! 2. For a snapshot, a job lets the node to which the client is connected write the data. The range has no replica until that is complete,
//!    so clients never see partial data. If the job fails, the range is lost again.
//! 3. The catalog counts a recovery of the keyspace. The sequencer then treats the new range like a recovered range that has lost its last
//!    writes: it adopts the layout of the catalog, bumps the revision, and compacts.

use keyspace::{Error, Response, Transaction};
use multiraft::RangeId;
use placement::{Duty, Health, Node, Placement, ReplicaState};

use super::{Job, JobStep, Load, Work, name_of};
use crate::change::Editor;
use crate::read::count;
use crate::{
    Catalog as _, Keyspace, Placed, RangeDescriptor, events, keyspaces, ranges, splits_and_merges,
};

/// Replaces the range `lost` of a keyspace. With a `load`, the response is the id of its job.
pub(crate) fn begin(
    editor: &mut Editor<'_, '_>,
    mut keyspace: Keyspace,
    lost: RangeId,
    load: Option<Load>,
) -> Result<Response, Error> {
    let nodes = editor.nodes()?;
    let lost = replaceable(editor.txn, &keyspace, lost, &nodes)?;
    let rules = keyspace.rules_of(&lost);
    let placement = match &load {
        None => placement::first_placement(lost.id, rules, &nodes),
        Some(load) => {
            let may_store =
                |node: &&Node| node.duty != Duty::Leaving && rules.allow(&node.locality);
            let node = nodes.iter().filter(may_store).find(|node| node.id == load.node);
            node.map(|node| Placement::bootstrapped(&[node.id]))
        }
    };
    let placement = placement.ok_or(Error::NoSuitableNode)?;
    if keyspace.splits_and_merges.concerns(lost.id()) {
        splits_and_merges::cancel(editor.txn, &mut keyspace)?;
    }
    let id = count(editor.txn, |counts| {
        counts.last_range += 1;
        counts.last_range
    })?;
    // A bootstrapped range starts with the span version 0. No replica can confuse it with the lost range, which has another id.
    let new = RangeDescriptor {
        id,
        keyspace: lost.keyspace,
        sequencer: lost.sequencer,
        start: lost.start.clone(),
        end: lost.end.clone(),
        is_automatic: lost.is_automatic,
        is_refilling: load.is_some(),
        placement,
        ..RangeDescriptor::default()
    };
    let exchanged = keyspace.ranges().map(|other| if other == lost.id() { id } else { other.0 });
    keyspace.ranges = exchanged.flat_map(u64::to_be_bytes).collect();
    ranges::delete(editor.txn, lost.id())?;
    ranges::put(editor.txn, &new)?;
    keyspaces::put(editor.txn, &keyspace)?;
    let Some(load) = load else {
        return serve(editor, new, "is empty").map(|()| Response::Stored);
    };
    super::check_limit(editor)?;
    let job = super::begin(editor, &keyspace.name)?;
    let step = JobStep::Continues(format!("loading range {id} on {}", name_of(&nodes, load.node)));
    let load = Load { is_refill: true, range: id, keyspace: keyspace.id, ..load };
    let response = Response::Created(job.id);
    super::save(editor, Job { work: Some(Work::Load(load)), ..job }, step).map(|()| response)
}

/// The descriptor of a range, if a refill may replace it.
fn replaceable(
    txn: &Transaction<'_>,
    keyspace: &Keyspace,
    id: RangeId,
    nodes: &[Node],
) -> Result<RangeDescriptor, Error> {
    let name = &keyspace.name;
    let range = txn.descriptor(id)?.filter(|_| keyspace.data_ranges().any(|own| own == id));
    let Some(range) = range else {
        return Err(Error::Unsafe(format!("keyspace {name} has no data range {}", id.0)));
    };
    let problem = if txn.counts()?.recovery != 0 {
        "a recovery is still running: see `quorate job list`".to_owned()
    } else if range.is_refilling {
        format!("a job already refills range {}: see `quorate job list`", id.0)
    } else if !range.placement.is_lost(nodes) {
        format!("range {} still has replicas", id.0)
    } else if txn.first_range(keyspace)?.is_none_or(|sequencer| sequencer.placement.is_lost(nodes))
    {
        format!("keyspace {name} has also lost its sequencer, so only a restore can bring it back")
    } else {
        return Ok(range);
    };
    Err(Error::Unsafe(problem))
}

/// Lets the replicas of the new range start, and counts a recovery, so that the sequencer adopts the range.
fn serve(editor: &mut Editor<'_, '_>, range: RangeDescriptor, content: &str) -> Result<(), Error> {
    ranges::put(editor.txn, &RangeDescriptor { is_refilling: false, ..range.clone() })?;
    ranges::count_recovery(editor.txn, range.keyspace())?;
    let name = editor.txn.keyspace(range.keyspace())?.unwrap_or_default().name;
    let text = format!("keyspace {name}: range {} replaces a lost range, and {content}", range.id);
    events::record(editor, "keyspace", text)
}

/// The next step of the job.
pub(super) fn next_step(
    editor: &mut Editor<'_, '_>,
    job: &Job,
    load: &Load,
    nodes: &[Node],
) -> Result<JobStep, Error> {
    let Some(Placed { range, .. }) = editor.txn.placed(RangeId(load.range))? else {
        return Ok(JobStep::Failed(Error::KeyspaceNotFound.to_string()));
    };
    let has_loader = nodes.iter().any(|node| node.id == load.node && node.health < Health::Down);
    if range.placement.is_lost(nodes) || !(load.is_loaded || has_loader) {
        return Ok(JobStep::Failed(Error::LoadInterrupted.to_string()));
    }
    if !load.is_loaded {
        return Ok(JobStep::Continues(job.status.clone()));
    }
    serve(editor, range, "has the keys of a snapshot").map(|()| JobStep::Done)
}

/// Marks the range as lost again after its job has failed or was cancelled. The node then erases what it has written.
pub(super) fn abandon(txn: &mut Transaction<'_>, load: &Load) -> Result<(), Error> {
    let Some(mut range) = txn.descriptor(RangeId(load.range))? else { return Ok(()) };
    for replica in &mut range.placement.replicas {
        replica.set_state(ReplicaState::Removed);
    }
    range.placement.generation += 1;
    range.is_refilling = false;
    range.recovery = None;
    ranges::put(txn, &range)
}
