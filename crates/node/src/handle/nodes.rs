//! Reaches and manages other nodes.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use catalog::Catalog as _;
use env::RealDisk;
use etcd::Error;
use multiraft::{NodeId, RangeId};
use placement::Node;
use tokio::sync::{mpsc, oneshot};

use super::Handle;
use crate::core::Input;
use crate::runtime::{Event, Reply};
pub use crate::transport::hello::ForwardedClient;

/// The maximum number of forwarded connections that wait for the frontend.
const FORWARDED_LEN: usize = 1024;

/// A connection on which another node sends the gRPC calls of one client.
pub type Forwarded = (net::Stream, ForwardedClient);

impl Handle {
    /// All nodes in the order of their ids, as this member observes them.
    #[must_use]
    pub fn nodes(&self) -> Arc<Vec<Node>> {
        self.shared.nodes.load_full()
    }

    /// The reachable nodes that serve a keyspace. The first one should be its leader, or the `nearest` one.
    ///
    /// # Errors
    /// [`Error::KeyspaceNotFound`], or if the state cannot be read.
    pub fn route(&self, keyspace: &str, nearest: bool) -> Result<Vec<u64>, Error> {
        let catalog = self.shared.catalog.view();
        let found = catalog.keyspace_named(keyspace)?.ok_or(Error::KeyspaceNotFound)?;
        let placement = catalog.first_range(&found)?.ok_or(Error::KeyspaceNotReady)?.placement;
        let nodes = self.shared.nodes.load();
        let node = |id| nodes.iter().find(|node| node.id == id);
        let serving = placement
            .serving()
            .filter(|one| !one.is_learner)
            .filter_map(|replica| node(replica.node));
        let mut serving: Vec<&Node> = serving.filter(|node| node.is_up()).collect();
        serving.sort_by_key(|other| {
            let closeness = node(self.member_id()).map_or(0, |own| own.closeness(other));
            let is_leader = other.id == placement.leader;
            std::cmp::Reverse((is_leader && !nearest, closeness, is_leader))
        });
        Ok(serving.into_iter().map(|node| node.id).collect())
    }

    /// Opens a connection to the frontend of another node, which trusts what `client` says.
    ///
    /// # Errors
    /// If the node cannot be reached, or does not serve clients.
    pub async fn connect(&self, node: u64, client: ForwardedClient) -> io::Result<net::Stream> {
        let (links, identity) = &self.shared.peers;
        crate::transport::dial_frontend(links, *identity, NodeId(node), client).await
    }

    /// When the certificates for connections with other members expire. Reads the files that have changed.
    #[must_use]
    pub fn peer_certificate_expiries(&self) -> Vec<net::tls::Expiry> {
        self.shared.peers.0.expiries()
    }

    /// Receives the connections that other nodes open with [`Handle::connect`]. This member refuses them before the call,
    /// and after the receiver is dropped.
    #[must_use]
    pub fn forwarded(&self) -> mpsc::Receiver<Forwarded> {
        let (sender, receiver) = mpsc::channel(FORWARDED_LEN);
        *self.shared.forwarded.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender);
        receiver
    }

    /// The ranges that this member leads, in order.
    ///
    /// # Errors
    /// If the member has stopped.
    pub async fn ranges_led(&self) -> Result<Vec<RangeId>, Error> {
        let (sender, ranges) = oneshot::channel();
        self.inbox.send(Event::RangesLed(sender));
        ranges.await.map_err(|_| Error::Stopped)
    }

    /// The space that the state uses on the disk, and the space that remains for it, in bytes.
    #[must_use]
    pub fn disk_bytes(&self) -> (u64, u64) {
        (self.shared.engine.disk_bytes(), self.shared.engine.room_bytes().unwrap_or(0))
    }

    /// Removes the replicas on `lost` and removed nodes from the system range, if it needs them for a quorum. Its next leader
    /// then begins a [recovery](catalog::Recovery). Changes of the catalog may be lost: see [`raft::Raft::remove_by_force`].
    ///
    /// # Errors
    /// [`Error::NodeIsRunning`], and [`Error::NoReplica`] if this node has not received the catalog.
    pub async fn recover_catalog(&self, lost: Vec<NodeId>) -> Result<(), Error> {
        self.ask(Reply::Ready, |token| Input::Recover(token, lost)).await
    }

    /// The [`catalog::FEATURE_LEVEL`] that this member may publish. It is lower while the previous version can still use the
    /// data directory.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        catalog::FEATURE_LEVEL - u32::from(!self.shared.is_upgraded.load(Ordering::Relaxed))
    }

    /// Marks the data directory, so that the previous version refuses it from now on.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn finalize_upgrade(&self) -> Result<(), Error> {
        let data_dir = self.shared.data_dir.lock().unwrap_or_else(PoisonError::into_inner);
        storage::data_dir::raise_format(&RealDisk, &data_dir, storage::data_dir::FORMAT)
            .map_err(|error| Error::Storage(error.to_string()))?;
        self.shared.is_upgraded.store(true, Ordering::Relaxed);
        Ok(())
    }
}
