//! The inputs of a stream: its configuration from the catalog, and the current state of the leader of its keyspace.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster_version::ClusterVersion;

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
    /// See [`ProtectedRevision::backlog_bytes_max`](keyspace::protected_revision::ProtectedRevision::backlog_bytes_max).
    pub max_backlog_bytes: u64,
}

/// The configuration of a stream, from the catalog.
#[derive(Clone, Debug, PartialEq)]
pub struct Assignment {
    /// Its target.
    pub target: Arc<Target>,
    /// The name of the keyspace.
    pub keyspace: String,
    /// Each change of this number begins a new chain.
    pub epoch: u64,
    /// See [`ChainId::recovery_epoch`](crate::ChainId::recovery_epoch). The epoch changes with it.
    pub recovery_epoch: u64,
    /// See [`ChainId::recoveries`](crate::ChainId::recoveries). The epoch changes with it.
    pub recoveries: u64,
    /// Whether the keyspace has commit-wait enabled.
    pub has_commit_wait: bool,
    /// An encoded [`Description`](crate::Description).
    pub description: Bytes,
    /// The version of the cluster.
    pub version: ActiveVersion,
}

/// The active version of a cluster. A stream writes earlier changes in the format before it, so that the previous release can restore them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ActiveVersion {
    /// The version.
    pub version: ClusterVersion,
    /// When it has become active, in milliseconds since 1970.
    pub since_ms: u64,
}

/// What the leader of a keyspace's first range knows now.
pub struct Leader {
    /// The wall-clock time, in milliseconds since 1970.
    pub time_ms: u64,
    /// A time that has certainly passed. `None` without a bound for the error of the clock.
    pub earliest_ms: Option<u64>,
    /// Whether the replica is certain that it leads, and has no proposal in flight. Its state then has all changes up to `time_ms`.
    pub is_quiet: bool,
    /// The applied state. `None` while the range hibernates.
    pub state: Option<mvcc::Reader>,
}

impl Leader {
    /// Returns a time such that all future changes of the keyspace have a later commit time. `None` if the leader cannot tell.
    ///
    /// B9: This leader's clock may be ahead of the next leader's. With commit-wait, every leader assigns commit times that have not passed
    /// yet, so a time that has certainly passed is safe.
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
