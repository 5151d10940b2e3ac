//! Tests that start the binary.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod bench;
mod conventions;
mod demo;
mod input;
mod restore;
mod server;
mod signals;
