//! Tests of the crate through its public interface.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod faults;
mod memtable;
mod support;
mod threads;
mod transfer;
