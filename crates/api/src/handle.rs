//! Implements [`Backend`] for a node.

use std::time::Duration;

use etcd::{Command, Error, Response};
use mvcc::View;
use node::Handle;
use prometheus_client::registry::Registry;

use crate::backend::{Backend, BackendStatus, Feed, RaftStatus};

/// The version of etcd's API that the server implements.
pub const API_VERSION: &str = "3.7.3";

/// The version of the API and of the storage format that all nodes support.
pub const CLUSTER_VERSION: &str = "3.7.0";

impl Backend for Handle {
    fn execute(&self, command: Command) -> impl Future<Output = Result<Response, Error>> {
        Handle::execute_as(self, command)
    }

    async fn keyspace(&self, name: &str) -> Result<Handle, Error> {
        Handle::keyspace(self, name).await
    }

    fn node(&self) -> Option<&Handle> {
        Some(self)
    }

    async fn linearizable_view(&self) -> Result<View, Error> {
        Handle::read_index(self).await
    }

    fn view(&self) -> View {
        Handle::view(self)
    }

    fn now(&self) -> Duration {
        Handle::now(self)
    }

    fn raft_status(&self) -> RaftStatus {
        let (raft_status, range) = (Handle::status(self), self.range_status());
        RaftStatus {
            cluster_id: self.cluster_id(),
            member_id: self.member_id(),
            term: range.term,
            leader: range.leader.map(|node| node.0),
            is_learner: raft_status.is_learner,
            is_disk_full: raft_status.full_disk.is_some(),
            turns_clients_away: raft_status.turns_clients_away,
        }
    }

    fn full_disks(&self) -> Vec<u64> {
        Handle::full_disks(self)
    }

    fn status(&self) -> BackendStatus {
        let range = self.range_status();
        let (db_size_bytes, db_in_use_bytes) = self.state_bytes().unwrap_or_else(|error| {
            tracing::error!(%error, "cannot determine the size of the state");
            (0, 0)
        });
        BackendStatus {
            version: API_VERSION.to_owned(),
            cluster_version: Some(CLUSTER_VERSION.to_owned()),
            storage_version: Some(CLUSTER_VERSION.to_owned()),
            committed: range.committed,
            applied: range.applied,
            db_size_bytes,
            db_in_use_bytes,
            quota_bytes: self.limits().quota_bytes,
        }
    }

    fn subscribe(&self) -> Feed {
        Handle::subscribe(self)
    }

    async fn move_leader(&self, target: u64) -> Result<(), Error> {
        Handle::move_leader(self, target).await
    }

    async fn defragment(&self) -> Result<(), Error> {
        Handle::defragment(self).await
    }

    fn pacer(&self) -> std::sync::Arc<dyn node::Pacer> {
        Self::pacer(self)
    }

    fn register_metrics(&self, registry: &mut Registry) {
        Handle::register_metrics(self, registry);
    }
}
