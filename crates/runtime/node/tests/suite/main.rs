//! Tests of the crate through its public interface.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cluster;
mod force;
mod keyspaces;
mod restore;
mod support;
