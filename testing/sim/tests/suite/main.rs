//! Tests of the simulator, and of the store in it.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod frames;
mod growth;
mod scale;
mod seeds;
mod trace;
mod variants;
