//! Tests of the crate through its public interface.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod core;
mod group;
mod on_disk;
mod recovery;
mod replicas;
mod snapshots;
