//! Random numbers from a seed ([`SplitMix64`]), and pauses between retries ([`Backoff`]).
//!
//! This crate reads no clock and no entropy. Callers pass the seed, so a simulation can repeat each run.
//!
//! # Caveats
//!
//! Stored seeds and the placement of replicas depend on the exact numbers, so the arithmetic must never change.

mod backoff;
mod generator;

pub use backoff::{Backoff, Pauses};
pub use generator::{SplitMix64, finalize, mix};
