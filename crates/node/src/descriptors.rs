//! The limit for open files, which connections share with the log and the state engine.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The engine keeps its files open, and the usual soft limit is only 1,024.
pub(crate) fn raise_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // macOS refuses an unlimited number, and may refuse more than 10,240.
    let current = Some(maximum.unwrap_or(10_240)).max(getrlimit(Resource::Nofile).current);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current, maximum }) {
        tracing::warn!(%error, "cannot raise the limit for open files");
    }
}

/// The number of open files from which a server must refuse clients: three quarters of the limit. A member that cannot
/// create a file has to stop.
#[must_use]
pub fn client_descriptors_max() -> u64 {
    getrlimit(Resource::Nofile).current.map_or(u64::MAX, |limit| limit - limit / 4)
}
