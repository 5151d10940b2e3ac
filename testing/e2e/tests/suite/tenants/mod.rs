//! Many keyspaces in one cluster, and how a node keeps them apart.

mod catalog;
pub(crate) mod isolation;
mod keyspaces;
pub(crate) mod quarantine;
mod shards;
mod slow_range;
