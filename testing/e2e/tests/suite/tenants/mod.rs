//! Many keyspaces in one cluster, and how a node keeps them apart.

mod administration;
mod catalog;
mod keyspaces;
mod members;
pub(crate) mod paused_jobs;
pub(crate) mod quarantined_replicas;
mod shards;
mod slow_range;
