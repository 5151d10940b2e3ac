//! Reaches and manages other nodes.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use catalog::Catalog as _;
use keyspace::Error;
use multiraft::NodeId;
use node_core::NodeInput;
use node_core::{Problem, ProblemKind};
use placement::{Node, Placement};
use tokio::sync::mpsc;

use super::Handle;
use crate::runtime::Reply;

/// The maximum number of forwarded connections that wait for the frontend.
const FORWARDED_LEN: usize = 1024;

impl Handle {
    /// All nodes in the order of their ids, as this member observes them.
    #[must_use]
    pub fn nodes(&self) -> Arc<Vec<Node>> {
        self.shared.nodes.load_full()
    }

    /// The name of this node, or its id while the catalog has none.
    #[must_use]
    pub fn label(&self) -> String {
        let own = self.nodes().iter().find(|node| node.id == self.member_id()).map(Node::label);
        own.unwrap_or_else(|| format!("{:x}", self.member_id()))
    }

    /// Whether this node of a set has just joined, and the cluster still [lacks replicas](control::bootstrap::awaits_replicas). The node is
    /// not ready then, so that Kubernetes stops no other one.
    #[must_use]
    pub fn awaits_replicas(&self) -> bool {
        self.shared.awaits_replicas.load(Ordering::Relaxed)
    }

    /// Whether the cluster is new, and may replace a lost one that has a backup. The node is then not ready, and serves no data of
    /// `default`, because clients would take the empty keyspace for the truth.
    #[must_use]
    pub fn awaits_restore(&self) -> bool {
        self.shared.awaits_restore.load(Ordering::Relaxed)
    }

    /// Sets [`Handle::awaits_restore`].
    pub fn set_awaits_restore(&self, awaits: bool) {
        self.shared.awaits_restore.store(awaits, Ordering::Relaxed);
    }

    /// The problems that this node knows, the most urgent first.
    #[must_use]
    pub fn problems(&self) -> Arc<Vec<Problem>> {
        self.shared.problems.load_full()
    }

    /// Replaces the problems of a kind that the core cannot find itself.
    pub fn set_problems(&self, kind: ProblemKind, found: Vec<Problem>) {
        self.inbox.node_input(NodeInput::Problems(kind, found));
    }

    /// The time after which this node takes another for dead, unless the catalog has a setting.
    #[must_use]
    pub fn dead_after(&self) -> std::time::Duration {
        self.shared.dead_after
    }

    /// The automatic compaction of the keyspaces that this node leads, unless they or the cluster have a setting.
    #[must_use]
    pub fn auto_compaction(&self) -> catalog::AutoCompaction {
        self.shared.auto_compaction
    }

    /// The limits with which this node would change the catalog.
    #[must_use]
    pub fn catalog_limits(&self) -> catalog::Limits {
        self.shared.catalog_limits
    }

    /// The last round trip on the direct connection to another node, if one was measured.
    #[must_use]
    pub fn round_trip(&self, node: u64) -> Option<std::time::Duration> {
        self.shared.metrics.sent.last_round_trip(NodeId(node))
    }

    /// The number of the catalog's last applied entry. Routes remain valid while it stays the same.
    #[must_use]
    pub fn catalog_version(&self) -> u64 {
        self.shared.catalog.status().applied
    }

    /// The cluster version that is final, as far as this node knows. After a restart, its catalog may still have an earlier one.
    #[must_use]
    pub fn needed_version(&self) -> cluster_version::ClusterVersion {
        self.shared.needed_version()
    }

    /// The placement of a keyspace, for a [`Search`](crate::routing::Search).
    ///
    /// # Errors
    /// [`Error::KeyspaceNotFound`], [`Error::KeyspaceNotReady`], or if the state cannot be read.
    pub fn placement(&self, keyspace: &str) -> Result<Placement, Error> {
        let catalog = self.shared.catalog.view();
        let found = catalog.keyspace_named(keyspace)?.ok_or(Error::KeyspaceNotFound)?;
        match catalog.first_range(&found)? {
            Some(range) if found.phase() == catalog::KeyspacePhase::Ready => Ok(range.placement),
            _ => Err(Error::KeyspaceNotReady),
        }
    }

    /// Opens a connection to the frontend of another node, which trusts this node to identify its clients.
    ///
    /// # Errors
    /// If the node cannot be reached, or does not serve clients.
    pub async fn connect(&self, node: u64) -> io::Result<net::Stream> {
        self.shared.member.dial_frontend(NodeId(node)).await
    }

    /// Tries whether a new connection to another node would fail because of a certificate.
    ///
    /// # Errors
    /// If the connection fails for another reason.
    pub async fn try_certificates(&self, node: u64) -> io::Result<Option<net::tls::Rejection>> {
        self.shared.member.try_certificates(NodeId(node)).await
    }

    /// When the certificates for connections with other members expire. Reads the files that have changed.
    #[must_use]
    pub fn peer_certificate_expiries(&self) -> Vec<net::tls::Expiry> {
        self.shared.member.links.expiries()
    }

    /// Receives the connections that other nodes open with [`Handle::connect`]. This member refuses them before the call,
    /// and after the receiver is dropped.
    #[must_use]
    pub fn forwarded(&self) -> mpsc::Receiver<net::Stream> {
        let (sender, receiver) = mpsc::channel(FORWARDED_LEN);
        *self.shared.forwarded.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender);
        receiver
    }

    /// The space that the state uses on the disk, and the space that remains for it, in bytes.
    #[must_use]
    pub fn disk_bytes(&self) -> (u64, u64) {
        (self.shared.engine.disk_bytes(), self.shared.engine.free_space_bytes().unwrap_or(0))
    }

    /// Removes the replicas on `lost` and removed nodes from the system range, if it needs them for a quorum. Its next leader
    /// then begins a [recovery](catalog::Recovery). Changes of the catalog may be lost: see [`raft::Raft::remove_by_force`].
    ///
    /// # Errors
    /// [`Error::NodeIsRunning`], and [`Error::NoReplica`] if this node has not received the catalog.
    pub async fn recover_catalog(&self, lost: Vec<NodeId>) -> Result<(), Error> {
        self.catalog().ask(Reply::Ready, |token| NodeInput::Recover(token, lost).into()).await
    }
}

impl super::NodeResources {
    /// The cluster version that each member must support, as far as this node knows. After a restart, its catalog may be older than its
    /// data directory.
    pub(crate) fn needed_version(&self) -> cluster_version::ClusterVersion {
        let record = self.catalog.view().version_record().unwrap_or_default();
        record.target().max(self.version_at_start)
    }
}
