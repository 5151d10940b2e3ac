//! Tests of the crate through its public interface.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod differential;
mod first_split_model;
mod leases;
mod merge_model;
mod replicas;
mod semantics;
mod split_writes;
mod stream;
mod support;
mod variants;
