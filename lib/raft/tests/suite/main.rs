//! Tests of the crate through its public interface.
//!
//! - `simulation` runs clusters with random faults, and checks all safety properties after every event.
//! - `variants` checks that the simulation finds known mistakes.
//! - `quorum` compares the majority arithmetic with a search through all subsets.
//! - `paper` checks sentences of the Raft paper and the thesis, by section.
//! - `golden` compares the output for the scripts in `tests/golden` with the expected one.
//! - `restart` checks that a replica refuses a disk with which it would break its promises.
//! - `replaced` checks that a leader steps down if it can no longer commit entries.
//! - `regressions` contains a test for each known mistake, and for each bug that was found.
//!
//! There are two kinds of clusters. In a [`cluster::Cluster`], the test controls every step. A
//! [`simulator::Simulator`] draws all steps and faults from a seed.

mod checks;
mod cluster;
mod golden;
mod idle;
mod paper;
mod quorum;
mod regressions;
mod replaced;
mod restart;
mod rng;
mod simulation;
mod simulator;
mod variants;
