//! End-to-end tests with real processes. `cargo xtask e2e` runs them.
//!
//! Each folder is a feature. The name of a test has its folder and its file, `e2e::faults::disk::FUNCTION`, and each file is a job
//! of the night.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

// The recipes use the published name of the crate.
extern crate client as quorate_client;

mod backup;
mod consul;
mod deployment;
mod ecosystem;
mod etcd_api;
mod faults;
mod limits;
mod locks;
mod membership;
mod migration;
mod monitoring;
mod security;
mod split;
mod tenants;
mod upgrades;
