//! The limit for open files, which connections share with the log and the state engine.
//!
//! A member that cannot create a file has to stop. So everything that others can make it open has a share of the limit:
//!
//! | what | share |
//! |---|---|
//! | connections of clients | 11/16; then each new one displaces others, and at 3/4 it is refused |
//! | temporary files of snapshots | while 13/16 are not in use |
//! | connections of unidentified peers | 1/16 |
//! | health checks of services | 1/32, and 1/64 for their connectivity probes |
//!
//! A new descriptor has the lowest free number, which shows how many are in use.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit for open files. The engine keeps its files open, and the usual soft limit is only 1,024.
pub(crate) fn raise_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // macOS refuses an unlimited number, and may refuse more than 10,240.
    let current = Some(maximum.unwrap_or(10_240)).max(getrlimit(Resource::Nofile).current);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current, maximum }) {
        tracing::warn!(%error, "cannot raise the limit for open files");
    }
}

/// Returns `parts` 64ths of the limit.
fn share(parts: u64) -> u64 {
    getrlimit(Resource::Nofile).current.map_or(u64::MAX, |limit| limit.saturating_mul(parts) / 64)
}

/// `wanted`, but at least 1 and at most the share.
fn within_share(wanted: usize, parts: u64) -> usize {
    usize::try_from(share(parts)).unwrap_or(usize::MAX).min(wanted).max(1)
}

/// The number of other connections that a server must close after it has accepted one with this descriptor.
#[must_use]
pub fn connections_to_displace(descriptor: u64) -> usize {
    if descriptor < share(44) { 0 } else { within_share(usize::MAX, 4) }
}

/// The number of open files from which a server must refuse clients.
#[must_use]
pub fn client_descriptors_max() -> u64 {
    share(48)
}

/// The number of open files from which a snapshot for a client must fail.
#[must_use]
pub fn scratch_descriptors_max() -> u64 {
    share(52)
}

/// The number of health checks that run at once, if the operator wants to allow `wanted`.
#[must_use]
pub fn running_checks_max(wanted: usize) -> usize {
    within_share(wanted, 2)
}

/// The number of unidentified peers, if the operator wants to allow `wanted`.
pub(crate) fn handshakes_max(wanted: usize) -> usize {
    within_share(wanted, 4)
}
