//! Measures memory, and decodes untrusted input within a limit.
//!
//! A decoded message can be a hundred times as large as its encoding: an empty event has two bytes, and needs two hundred in memory. So a
//! limit for the length of an input does not bound its cost. All input from clients, sources, files and object stores that contains a list
//! takes one of these ways:
//!
//! | input | way |
//! |---|---|
//! | protobuf | [`decode`] measures what the decoder allocates, and stops it at a limit |
//! | JSON | [`json::decoded_bytes`] counts the values before the caller parses them |
//!
//! This crate sets the global allocator of each program that uses it, so no program can decode without the measurement. The allocator counts
//! the requested sizes on each thread. These follow from the input alone, so the deterministic crates may use them.
//!
//! # Caveats
//!
//! - Memory that C code allocates, such as that of zstd, does not count.
//! - A function that frees older memory seems to hold that much less.

mod allocator;
pub mod json;
mod protobuf;

pub use allocator::{Usage, allocations, measure};
pub use protobuf::{DecodeError, decode};

/// What any owner may hold without a charge: the first nodes of its maps, for example.
const UNCHARGED_BYTES_MAX: usize = 32 << 10;

/// For tests: compares the memory that something holds with the estimate that counts for its limit.
///
/// # Panics
/// If it holds more than twice the estimate, and 32 KiB.
#[track_caller]
pub fn assert_charged(what: &str, held_bytes: usize, charged_bytes: usize) {
    assert!(
        held_bytes <= 2 * charged_bytes + UNCHARGED_BYTES_MAX,
        "{what} holds {held_bytes} bytes, but is charged for {charged_bytes}"
    );
}
