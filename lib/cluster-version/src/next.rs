//! A next release, for tests of upgrades. No shipped binary has this module.
//!
//! A build with the feature `next-version` can act as the present release, or as one that also supports [`VERSION`]. A process is the
//! next release if [`VARIABLE`] is set. The simulator chooses for each step of a node, with [`run_as`].
//!
//! | format | change | in |
//! |---|---|---|
//! | write batch, frame | ends with a [seal] | `keyspace`, `node-core` |
//! | catalog record | the settings have another field | `catalog` |
//! | file | side files have a line with their length | `storage` |
//! | backup object | values have a prefix | `backup` |
//! | hash | corruption checks invert it | `keyspace` |
//!
//! The next release supports all versions of the present one, so that both can found a cluster together. With [`PREVIOUS_VARIABLE`], a
//! process supports only the oldest version instead. Its cluster stays at that version, like one of the previous release.

use std::cell::Cell;
use std::sync::LazyLock;

use crate::{ClusterVersion, NEWEST};

/// The newest real version.
pub const PRESENT_VERSION: ClusterVersion = NEWEST;

/// The version after the newest real one.
pub const VERSION: ClusterVersion = ClusterVersion(NEWEST.0 + 1);

/// The environment variable that makes a process the next release.
pub const VARIABLE: &str = "NEXT_RELEASE_OF_QUORATE";

/// The environment variable that limits a process to the oldest version.
pub const PREVIOUS_VARIABLE: &str = "PREVIOUS_RELEASE_OF_QUORATE";

pub(crate) const RELEASE: &str = concat!(env!("CARGO_PKG_VERSION"), "-next");
pub(crate) const PREVIOUS_RELEASE: &str = concat!(env!("CARGO_PKG_VERSION"), "-previous");

pub(crate) const CHANGES: &[(ClusterVersion, &str)] = &[(
    VERSION,
    "test formats for write batches, frames, settings, side files, backups and hashes",
)];

/// The key of the field 1000 with the type `fixed32`.
const SEAL_KEY: [u8; 2] = [0xc5, 0x3e];

static OF_PROCESS: LazyLock<bool> = LazyLock::new(|| std::env::var_os(VARIABLE).is_some());

static IS_PREVIOUS: LazyLock<bool> =
    LazyLock::new(|| std::env::var_os(PREVIOUS_VARIABLE).is_some());

pub(crate) fn is_previous() -> bool {
    *IS_PREVIOUS
}

thread_local! {
    static OF_THREAD: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Whether this thread acts as the next release.
#[must_use]
pub fn is_running() -> bool {
    OF_THREAD.get().unwrap_or_else(|| *OF_PROCESS)
}

/// Lets this thread act as the next release or as the present one, until the guard is dropped.
pub fn run_as(is_next: bool) -> Running {
    Running { before: OF_THREAD.replace(Some(is_next)) }
}

/// See [`run_as`].
#[must_use = "the choice ends when this guard is dropped"]
#[derive(Debug)]
pub struct Running {
    before: Option<bool>,
}

impl Drop for Running {
    fn drop(&mut self) {
        OF_THREAD.set(self.before);
    }
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    let step = |sum: u32, &byte: &u8| sum.wrapping_mul(31).wrapping_add(byte.into());
    bytes.iter().fold(0, step).to_le_bytes()
}

/// Appends two fields to a protobuf message: [`VERSION`] with this tag, and a checksum of all before it.
///
/// # Panics
/// If the tag needs more than one byte.
#[must_use]
pub fn seal(message: &[u8], version_tag: u8) -> Vec<u8> {
    assert!(version_tag < 16, "the key of the version has one byte");
    let version = u8::try_from(VERSION.0).expect("there are few versions");
    let mut sealed = [message, &[version_tag << 3, version], &SEAL_KEY].concat();
    sealed.extend(checksum(&sealed));
    sealed
}

/// Whether a message ends with a correct [seal].
#[must_use]
pub fn is_sealed(message: &[u8]) -> bool {
    message.split_last_chunk().is_some_and(|(rest, sum)| checksum(rest) == *sum)
}
