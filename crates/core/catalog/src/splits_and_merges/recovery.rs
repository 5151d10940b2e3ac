//! What a recovery does with splits. The remaining replicas may be older than some of them.
//!
//! If no node has the data of a right-hand range, but its left neighbour still has these keys, the catalog undoes the split. Afterwards the
//! sequencer adopts the layout of the catalog, and each data range adopts its span.

use keyspace::{Error, Transaction};
use placement::{Placement, ReplicaState};

use super::{cancel, delete};
use crate::change::Editor;
use crate::{Catalog as _, RangeDescriptor, events, keyspaces, ranges};

/// Called when a recovery begins to examine a range. If a split or merge of the range is running, it stops waiting for nodes to prepare,
/// because a lost entry may already have permitted it.
pub(crate) fn begins(txn: &mut Transaction<'_>, range: &RangeDescriptor) -> Result<(), Error> {
    let keyspace =
        txn.keyspace(range.keyspace())?.filter(|one| one.splits_and_merges.concerns(range.id()));
    let Some(mut keyspace) = keyspace else { return Ok(()) };
    let splits_and_merges = &mut keyspace.splits_and_merges;
    (splits_and_merges.unprepared, splits_and_merges.is_examined) =
        (Vec::new(), splits_and_merges.reserved().is_some());
    if range.placement.is_lost(&txn.nodes()?) && splits_and_merges.reserved() == Some(range.id()) {
        cancel(txn, &mut keyspace)?;
    }
    keyspaces::put(txn, &keyspace)
}

/// Called when the recovery of a range that a split has created ends. `is_empty` means that the range has neither data nor a quorum.
/// `is_covered` means that its left neighbour still has its keys, so that the split can be undone.
pub(crate) fn ends(
    editor: &mut Editor<'_, '_>,
    mut range: RangeDescriptor,
    is_empty: bool,
    is_covered: bool,
) -> Result<(), Error> {
    let txn = &mut *editor.txn;
    let Some(mut keyspace) = txn.keyspace(range.keyspace())? else { return Ok(()) };
    let is_reserved = keyspace.splits_and_merges.reserved() == Some(range.id());
    if !is_empty {
        keyspace.splits_and_merges.is_examined &= !is_reserved;
        return if is_reserved { keyspaces::put(txn, &keyspace) } else { Ok(()) };
    }
    let left =
        keyspace.range_before(range.id()).map(|id| txn.descriptor(id)).transpose()?.flatten();
    match left.filter(|_| is_covered) {
        _ if is_reserved => cancel(txn, &mut keyspace)?,
        None => {
            range
                .placement
                .replicas
                .iter_mut()
                .for_each(|one| one.set_state(ReplicaState::Removed));
            return ranges::put(txn, &range);
        }
        Some(left) if left.sequencer().is_some() => {
            if keyspace.splits_and_merges.concerns(range.id())
                || keyspace.splits_and_merges.concerns(left.id())
            {
                cancel(txn, &mut keyspace)?;
            }
            delete(txn, &mut keyspace, range.id())?;
            ranges::put(txn, &RangeDescriptor { end: range.end.clone(), ..left })?;
        }
        Some(sequencer) => {
            cancel(txn, &mut keyspace)?;
            for id in keyspace.data_ranges().collect::<Vec<_>>() {
                delete(txn, &mut keyspace, id)?;
            }
            keyspace.splits_and_merges.last_done = 0;
            ranges::put(
                txn,
                &RangeDescriptor {
                    span_version: 0,
                    placement: without_learners(&sequencer.placement),
                    ..sequencer
                },
            )?;
        }
    }
    keyspace.recoveries = keyspace.recoveries.saturating_add(1);
    keyspaces::put(txn, &keyspace)?;
    let text = format!(
        "keyspace {}: the split that has created range {} is undone, and later writes to its keys are lost (recovery)",
        keyspace.name, range.id
    );
    events::record(editor, "merge", text)
}

/// Returns the placement for a sequencer that becomes the only range again. Only a sequencer has learners, so they become voters, and the
/// planner then removes the surplus.
fn without_learners(sequencer: &Placement) -> Placement {
    let mut placement = Placement { generation: sequencer.generation + 1, ..sequencer.clone() };
    for one in &mut placement.replicas {
        if one.is_wanted() && (one.is_learner || one.changes_role) {
            one.set_state(ReplicaState::Joining);
        }
        (one.is_learner, one.changes_role) = (false, false);
    }
    placement
}
