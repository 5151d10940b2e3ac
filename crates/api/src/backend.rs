//! The interface between the frontend and its node.
//!
//! In production, the [`Backend`] is a `node::Handle`. Tests use a state machine without a log.

use std::sync::Arc;
use std::time::Duration;

use catalog::KeyspaceId;
use etcd::{Command, Error, Response};
use mvcc::{Commit, View};
use node::Handle;
use prometheus_client::registry::Registry;
use tokio::sync::mpsc;

/// The current Raft status of the node. The frontend reads it for every call, so it must be cheap to get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The id of the cluster.
    pub cluster_id: u64,
    /// The id of the member.
    pub member_id: u64,
    /// The node's current term.
    pub term: u64,
    /// The leader, if the node knows one.
    pub leader: Option<u64>,
    /// Whether the node is a learner, which does not vote.
    pub is_learner: bool,
    /// Whether the node refuses writes that make the state grow, because its disk is full or those of too many others
    /// are.
    pub is_disk_full: bool,
    /// Whether clients should use other nodes, because this one falls behind.
    pub turns_clients_away: bool,
}

/// The status of the node that operators see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendStatus {
    /// The version of the API that the node serves.
    pub version: String,
    /// The version that all nodes support. `None` until the cluster has agreed on one.
    pub cluster_version: Option<String>,
    /// The version of the storage format, if known.
    pub storage_version: Option<String>,
    /// The index of the last log entry that the node knows to be committed.
    pub committed: u64,
    /// The index of the last applied log entry.
    pub applied: u64,
    /// The size of the state on disk, in bytes.
    pub db_size_bytes: u64,
    /// How many of these bytes are in use.
    pub db_in_use_bytes: u64,
    /// The maximum size of the state, in bytes. `None` if there is no quota.
    pub quota_bytes: Option<u64>,
}

/// Commits, in the order in which this node applies them.
pub type Feed = mpsc::Receiver<Arc<Commit>>;

/// A node and one of its keyspaces, as the frontend uses them.
pub trait Backend: Clone + Send + 'static {
    /// Executes a request on the leader, and waits until this node has applied its effect. So a view that is taken
    /// afterwards contains the effect.
    fn execute(&self, command: Command) -> impl Future<Output = Result<Response, Error>>;

    /// Opens another keyspace. A backend without a [node](Backend::node) has only `default`, which also
    /// stands in for the catalog.
    fn keyspace(&self, name: &str) -> impl Future<Output = Result<Self, Error>> {
        let _ = name;
        std::future::ready(Err(Error::KeyspaceNotFound))
    }

    /// The node, which manages the keyspaces. `None` in tests without one.
    fn node(&self) -> Option<&Handle> {
        None
    }

    /// The name of the keyspace that the other methods use.
    fn keyspace_name(&self) -> &str {
        self.node().map_or(catalog::DEFAULT_KEYSPACE, Handle::keyspace_name)
    }

    /// The id of that keyspace. A later keyspace with the same name has another one.
    fn keyspace_id(&self) -> KeyspaceId {
        self.node().map_or(KeyspaceId::DEFAULT, Handle::keyspace_id)
    }

    /// Why this backend no longer serves that keyspace, if it does not: see [`Handle::ended`]. Its feeds end then.
    fn ended(&self) -> Option<Error> {
        self.node()?.ended()
    }

    /// Returns a view for a linearizable read. It contains all writes that any node acknowledged before this call.
    fn linearizable_view(&self) -> impl Future<Output = Result<View, Error>>;

    /// Returns the current view of this node, which may lag behind the leader.
    fn view(&self) -> View;

    /// The time of a monotonic clock. It should continue while the machine sleeps.
    fn now(&self) -> Duration;

    /// Returns the current Raft status.
    fn raft_status(&self) -> RaftStatus;

    /// The ids of the members whose disks are full, as far as this node knows.
    fn full_disks(&self) -> Vec<u64>;

    /// Returns the status for operators.
    fn status(&self) -> BackendStatus;

    /// Subscribes to all commits that the node applies from now on. A view that is taken after this call contains
    /// every commit that the feed does not deliver.
    ///
    /// If a subscriber is too slow, its feed ends, so that the node never waits for it. It must then subscribe again,
    /// and read the missed changes from a view.
    fn subscribe(&self) -> Feed;

    /// Transfers the leadership to the member `target`.
    fn move_leader(&self, target: u64) -> impl Future<Output = Result<(), Error>>;

    /// Returns unused disk space to the file system.
    fn defragment(&self) -> impl Future<Output = Result<(), Error>>;

    /// Limits the CPU time of background work. Snapshots for clients use it, too.
    fn pacer(&self) -> Arc<dyn node::Pacer> {
        Arc::new(node::Unpaced)
    }

    /// Registers the metrics of the backend. Called once.
    fn register_metrics(&self, registry: &mut Registry) {
        let _ = registry;
    }
}
