//! Which store a source is, and which history it has.

use keyspace::timelines::Lineage;
use prost::Message;
use proto::quorate::v1::{KeyspaceSettings, TimelinesResponse};

/// The maximum size of encoded settings. Valid settings are never longer.
const SETTINGS_BYTES_MAX: usize = 4096;

/// What the record of a job knows about its source. For an etcd, all three numbers are its cluster id.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Identity {
    /// The cluster id in its responses. It changes with each fork and each promotion.
    #[prost(fixed64, tag = "1")]
    pub client_cluster_id: u64,
    /// The id of the cluster that takes its writes.
    #[prost(fixed64, tag = "2")]
    pub cluster_id: u64,
    /// Its timeline, which a planned promotion does not change.
    #[prost(fixed64, tag = "3")]
    pub timeline: u64,
}

/// What a source currently says about itself. If the source is itself a copy of another store, this describes that other store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// See [`Identity`].
    pub identity: Identity,
    /// Its timeline, and the ancestors of that timeline.
    pub lineage: Lineage,
    /// Its settings, which are not validated yet. An etcd has none.
    pub settings: KeyspaceSettings,
    /// The active version of its cluster, or 0 for an etcd.
    pub cluster_version: u32,
    /// Whether its continuous backup is encrypted.
    pub has_encrypted_backup: bool,
}

impl History {
    pub(crate) fn of_etcd(cluster_id: u64) -> Self {
        let identity = Identity { client_cluster_id: cluster_id, cluster_id, timeline: cluster_id };
        Self { identity, lineage: Lineage::default().or_first(cluster_id), ..Self::default() }
    }

    pub(crate) fn of_keyspace(response: TimelinesResponse) -> Self {
        let TimelinesResponse {
            header,
            mut timelines,
            cluster_id,
            settings,
            cluster_version,
            has_encrypted_backup,
        } = response;
        // In every cluster, `default` begins with the timeline 0. Use the cluster id instead, so that the timelines of different clusters
        // differ.
        for timeline in timelines.iter_mut().filter(|timeline| timeline.id == 0) {
            timeline.id = cluster_id;
        }
        let lineage = Lineage::new(timelines).or_first(cluster_id);
        let identity = Identity {
            client_cluster_id: header.unwrap_or_default().cluster_id,
            cluster_id,
            timeline: lineage.current().unwrap_or_default().id,
        };
        let settings =
            settings.filter(|all| all.encoded_len() <= SETTINGS_BYTES_MAX).unwrap_or_default();
        Self { identity, lineage, settings, cluster_version, has_encrypted_backup }
    }

    /// Whether this is the known source or a successor of it, and not an unrelated cluster that has taken over its address. A related
    /// source may still have lost data.
    #[must_use]
    pub fn is_related_to(&self, known: Identity) -> bool {
        self.identity.cluster_id == known.cluster_id
            || self.lineage.timelines().iter().any(|timeline| timeline.id == known.timeline)
    }
}
