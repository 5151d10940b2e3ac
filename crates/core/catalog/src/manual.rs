//! The moves that an operator asks for. They also begin while placement is paused.

use keyspace::Error;
use multiraft::RangeId;
use placement::Placement;
use prost::Message;

use crate::change::Editor;
use crate::{Catalog as _, KeyspacePhase, RangeChange, RangeChanges, RangeStep, ranges};

/// A request to move a replica or the leader of a range. Without nodes, it ends [`Placement::is_manual`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RangeMove {
    /// The range.
    #[prost(uint64, tag = "1")]
    pub range: u64,
    /// The node that loses its replica, or 0 if the leadership moves.
    #[prost(fixed64, tag = "2")]
    pub from: u64,
    /// The node that receives the replica or the leadership.
    #[prost(fixed64, tag = "3")]
    pub to: u64,
}

pub(crate) fn begin(
    editor: &mut Editor<'_, '_>,
    RangeMove { range, from, to }: RangeMove,
) -> Result<(), Error> {
    let unknown = || {
        Error::Unsafe(format!(
            "range {range} does not exist, or is the catalog: see `quorate range list`"
        ))
    };
    let (placed, nodes) =
        (editor.txn.placed(RangeId(range))?.ok_or_else(unknown)?, editor.nodes()?);
    if placed.keyspace.phase() != KeyspacePhase::Ready || placed.is_loading() {
        return Err(Error::KeyspaceNotReady);
    }
    if editor.txn.counts()?.recovery != 0 {
        return Err(Error::Unsafe("ranges do not move during a recovery".to_owned()));
    }
    if placed.keyspace.splits_and_merges.concerns(placed.range.id()) {
        return Err(Error::Unsafe(format!("range {range} is being split or merged: try again")));
    }
    let node = |id| nodes.iter().find(|node| node.id == id).ok_or(Error::MemberNotFound);
    let planned = if (from, to) == (0, 0) {
        Placement { is_manual: false, ..placed.range.placement }
    } else {
        let from = (from != 0).then(|| node(from)).transpose()?;
        placement::move_manually(&placed.for_planner(), from, node(to)?, &nodes)
            .map_err(Error::Unsafe)?
    };
    let change =
        RangeChange { range, generation: planned.generation, step: Some(RangeStep::Plan(planned)) };
    ranges::change(editor, RangeChanges { changes: vec![change] })
}
