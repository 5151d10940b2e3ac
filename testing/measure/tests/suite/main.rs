//! The measurements that use the clusters and clients of the crate `e2e`. `cargo xtask e2e measure::NAME` runs one.
//!
//! They have the form of tests, so the night notices if one no longer works. They print figures, and assert no limits.

mod consensus_costs;
mod consul_targets;
mod failover;
mod follow_targets;
mod instructions;
mod scale;
mod sizing;
