//! Decides on which nodes the replicas and leaders of ranges are.
//!
//! The cluster stores [`Rules`] and a [`Placement`] for each range. The functions of this crate compute placements. They
//! do no I/O, and their results depend only on their arguments. Other code moves the replicas.
//!
//! | function | result |
//! |---|---|
//! | [`first_placement`] | the nodes of a new range |
//! | [`plan`] | the next changes of all ranges |
//! | [`plan_leaders`] | the same while an operator has paused the moves of replicas |
//! | [`plan_voters`] | the next change of the system range, which has a replica on every node |
//! | [`move_manually`] | the placement that an operator asks for |
//! | [`problems`] | the rules that a range violates, and what is missing |
//!
//! One function decides on all moves, with a fixed order of goals. Two independent balancers could undo each other's
//! moves for ever.
//!
//! # Sources
//!
//! - Locality tiers, constraints and diversity: Taft et al., *CockroachDB: The Resilient Geo-Distributed SQL Database*,
//!   SIGMOD 2020, §2.2
//! - Highest random weight: Thaler and Ravishankar, *A Name-Based Mapping Scheme for Rendezvous*, 1996

mod fit;
mod manual;
mod node;
mod plan;
mod problems;
mod range;
mod rules;
mod split;
#[cfg(test)]
mod tests;
mod voters;

pub use fit::spare;
pub use manual::move_manually;
pub use node::{Disk, Duty, Health, Node};
pub use plan::{Range, first_placement, plan, plan_leaders};
pub use problems::{Problem, problems};
pub use range::{FIRST_REPLICA_ID, Placement, Reason, Replica, ReplicaState};
pub use rules::{REPLICAS_MAX, Rules, check_locality};
pub use split::Role;
pub use voters::{VOTERS_MAX, VoterChange, plan_voters};
