//! Tests that start the binary.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[cfg(feature = "bench")]
mod bench;
#[cfg(feature = "lab")]
mod lab;
mod restore;
mod signals;
