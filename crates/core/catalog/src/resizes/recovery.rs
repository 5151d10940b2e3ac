//! What a recovery does with splits. The remaining replicas may be older than some of them.
//!
//! If no node has the data of an heir, but its left neighbour still has these keys, the catalog undoes the split. Afterwards the root
//! takes over the layout of the catalog, and each data range its span.

use keyspace::{Error, Transaction};
use placement::{Placement, ReplicaState};

use super::{cancel, delete};
use crate::change::Editor;
use crate::{Catalog as _, RangeDescriptor, events, keyspaces, ranges};

/// A recovery begins to examine a range. If a change concerns it, that may have been permitted in a lost entry.
pub(crate) fn begins(txn: &mut Transaction<'_>, range: &RangeDescriptor) -> Result<(), Error> {
    let keyspace = txn.keyspace(range.keyspace())?.filter(|one| one.resizes.concerns(range.id()));
    let Some(mut keyspace) = keyspace else { return Ok(()) };
    let resizes = &mut keyspace.resizes;
    (resizes.unprepared, resizes.is_examined) = (Vec::new(), resizes.reserved().is_some());
    if range.placement.is_lost(&txn.nodes()?) && resizes.reserved() == Some(range.id()) {
        cancel(txn, &mut keyspace)?;
    }
    keyspaces::put(txn, &keyspace)
}

/// The recovery of a range that a split has created has ended. It `is_empty` if it has neither data nor a quorum.
pub(crate) fn ends(
    editor: &mut Editor<'_, '_>,
    mut range: RangeDescriptor,
    is_empty: bool,
    is_covered: bool,
) -> Result<(), Error> {
    let txn = &mut *editor.txn;
    let Some(mut keyspace) = txn.keyspace(range.keyspace())? else { return Ok(()) };
    let is_reserved = keyspace.resizes.reserved() == Some(range.id());
    if !is_empty {
        keyspace.resizes.is_examined &= !is_reserved;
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
        Some(left) if left.root().is_some() => {
            if keyspace.resizes.concerns(range.id()) || keyspace.resizes.concerns(left.id()) {
                cancel(txn, &mut keyspace)?;
            }
            delete(txn, &mut keyspace, range.id())?;
            ranges::put(txn, &RangeDescriptor { end: range.end.clone(), ..left })?;
        }
        Some(root) => {
            cancel(txn, &mut keyspace)?;
            for id in keyspace.data_ranges().collect::<Vec<_>>() {
                delete(txn, &mut keyspace, id)?;
            }
            keyspace.resizes.last_done = 0;
            ranges::put(
                txn,
                &RangeDescriptor {
                    span_version: 0,
                    placement: without_learners(&root.placement),
                    ..root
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

/// Only a root has learners. They become voters, and the planner then removes the surplus.
fn without_learners(root: &Placement) -> Placement {
    let mut placement = Placement { generation: root.generation + 1, ..root.clone() };
    for one in &mut placement.replicas {
        if one.is_wanted() && (one.is_learner || one.changes_role) {
            one.set_state(ReplicaState::Joining);
        }
        (one.is_learner, one.changes_role) = (false, false);
    }
    placement
}
