//! This crate has no code. Its manifest enables all features that the quick tests need in the crates of the store.
//!
//! Cargo compiles a crate once for each set of features. `cargo quick`, `cargo test` and `cargo xtask test` all depend on this crate, so
//! they share one build. `cargo xtask crates` fails if a feature is missing here, or if a release would have one that is only for tests.

// Cargo reports a dependency as unused unless a source file names it, or another dependency needs it.
use daemon as _;
