//! Changes the placements in the list of keyspaces.
//!
//! INVARIANT: A change has an effect only on the generation that it names. So a late or repeated change is harmless.
//!
//! INVARIANT: No replica begins to join a node whose removal has begun.

use placement::{Duty, Placement, ReplicaState};
use prost::Message;

use super::keyspaces;
use super::member::Membership;
use crate::error::Error;
use crate::kv::draft::Draft;

/// Changes of several ranges. Those that are out of date have no effect, and cause no error.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PlacementChanges {
    /// The changes, in any order.
    #[prost(message, repeated, tag = "1")]
    pub changes: Vec<PlacementChange>,
}

/// A change of the placement of one range.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PlacementChange {
    /// The range.
    #[prost(uint64, tag = "1")]
    pub range: u64,
    /// The generation on which the change is based.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// What to do.
    #[prost(oneof = "PlacementStep", tags = "3, 4, 5")]
    pub step: Option<PlacementStep>,
}

/// The kinds of changes.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum PlacementStep {
    /// The controller has planned this placement.
    #[prost(message, tag = "3")]
    Plan(Placement),
    /// The leader of the range reports that its members are the wanted replicas. The value has no meaning.
    #[prost(bool, tag = "4")]
    Settled(bool),
    /// A node reports that it has erased the replica with this id.
    #[prost(uint64, tag = "5")]
    Erased(u64),
}

/// Evaluates the changes.
pub(super) fn change(
    draft: &mut Draft<'_>,
    changes: &PlacementChanges,
    members: &Membership<'_>,
) -> Result<(), Error> {
    let nodes = members.nodes();
    let stays = |id| nodes.iter().any(|node| node.id == id && node.duty != Duty::Leaving);
    for PlacementChange { range, generation, step } in &changes.changes {
        let found = keyspaces::by_id(draft, *range)?;
        let Some(mut keyspace) = found.filter(|found| found.placement.generation == *generation)
        else {
            continue;
        };
        let placement = &mut keyspace.placement;
        match step {
            Some(PlacementStep::Plan(planned)) => {
                let mut new = planned.wanted().filter(|one| !placement.replicas.contains(one));
                if !new.all(|replica| stays(replica.node)) {
                    continue;
                }
                placement.clone_from(planned);
            }
            Some(PlacementStep::Settled(_)) => placement.settle(),
            Some(PlacementStep::Erased(id)) => {
                placement
                    .replicas
                    .retain(|one| (one.id, one.state()) != (*id, ReplicaState::Removed));
            }
            None => continue,
        }
        placement.generation = generation + 1;
        keyspaces::store(draft, &keyspace);
    }
    Ok(())
}
