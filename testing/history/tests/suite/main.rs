//! Tests of the crate through its public interface.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod keys;
mod linear;
mod porcupine;
mod replay;
mod support;
