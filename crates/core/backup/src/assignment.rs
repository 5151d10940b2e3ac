//! The inputs of a stream: what the catalog wants of it, and what the leader of its keyspace knows.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::ArchiveId;
use crate::store::Location;

/// Where and how keyspaces are backed up.
#[derive(Clone, Debug, PartialEq)]
pub struct Target {
    /// The directory of this cluster at the location.
    pub archive: ArchiveId,
    /// The store.
    pub location: Location,
    /// The time between two segments. It is not zero.
    pub interval: Duration,
    /// For how long a moment can be restored.
    pub retention: Duration,
    /// See [`Protection::wait_bytes_max`](keyspace::protection::Protection::wait_bytes_max).
    pub wait_bytes: u64,
}

/// What the catalog wants of a stream.
#[derive(Clone, Debug, PartialEq)]
pub struct Assignment {
    /// Its target.
    pub target: Arc<Target>,
    /// The name of the keyspace.
    pub keyspace: String,
    /// Each change of this number begins a new chain.
    pub epoch: u64,
    /// See [`ChainId::era`](crate::ChainId::era). The epoch changes with it.
    pub era: u64,
    /// See [`ChainId::recoveries`](crate::ChainId::recoveries). The epoch changes with it.
    pub recoveries: u64,
    /// Whether the keyspace has this setting.
    pub has_commit_wait: bool,
    /// An encoded [`Description`](crate::Description).
    pub description: Bytes,
}

/// What the leader of a keyspace's first range knows now.
pub struct Leader {
    /// The wall-clock time, in milliseconds since 1970.
    pub time_ms: u64,
    /// A time that has certainly passed. `None` without a bound for the error of the clock.
    pub earliest_ms: Option<u64>,
    /// Whether it certainly leads, and has no proposal in flight. Its state then has all changes up to this time.
    pub is_quiet: bool,
    /// `None` while the range sleeps.
    pub state: Option<mvcc::Reader>,
}

impl Leader {
    /// The time up to which the keyspace gets no further changes, if the clock shows that.
    ///
    /// B9: This clock may be ahead of that of the next leader. With commit-wait, each leader uses times that have not passed yet.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn closed_ms(&self, wanted: &Assignment) -> Option<u64> {
        if !self.is_quiet {
            return None;
        }
        let time_ms = if wanted.has_commit_wait { self.earliest_ms? } else { self.time_ms };
        // broken ConfirmsUncertainTime: let time_ms = self.time_ms;
        time_ms.checked_sub(1)
    }
}
