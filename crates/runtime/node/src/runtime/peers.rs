//! Receives the messages of peers.

use std::pin::Pin;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use catalog::{Catalog as _, NodeChange, SYSTEM_RANGE};
use control::bootstrap::MemberState;
use keyspace::{Caller, Command, Error, Response};
use multiraft::NodeId;
use node_core::NodeInput;
use node_core::{Input, Lane};
use prometheus_client::metrics::counter::Counter;
use raft::LogIndex;
use tokio::sync::{mpsc, oneshot};

use super::snapshots::Receiving;
use super::{Inbox, Reply};
use crate::handle::{Handle, NodeResources};
use crate::transport::Inbound;
use crate::transport::bootstrap::Question;
use crate::transport::hello::DescribedMember;

/// Handles incoming data for the transport.
pub(super) struct FromPeers {
    pub(super) inbox: Inbox,
    pub(super) shared: Arc<NodeResources>,
    pub(super) receiving: Arc<Receiving>,
    /// The commit index when this member started. Until it has applied this entry, its member list may be obsolete.
    pub(super) committed_at_start: LogIndex,
    /// See [`control::bootstrap::Cluster::initial_members`].
    pub(super) initial_members: Vec<u64>,
}

impl Inbound for FromPeers {
    fn deliver(&self, from: NodeId, payload: Bytes) -> Result<(), Bytes> {
        self.inbox.offer(from, payload)
    }

    fn unreachable(&self, peer: NodeId, lane: Lane, undelivered: Vec<Bytes>) {
        // Requests are only sent on the bulk lane.
        let lost_at = if lane == Lane::Bulk { self.inbox.now() } else { Duration::ZERO };
        // Nothing bounds the number of these inputs, so a stalled shard does not receive them. Its requests time out instead.
        for inbox in self.inbox.all().filter(|inbox| inbox.stalled_since().is_none()) {
            for frame in &undelivered {
                inbox.input(Input::Undelivered(peer, frame.clone()));
            }
            inbox.input(Input::Unreachable(peer, lost_at));
        }
    }

    fn removed(&self, peer: NodeId) {
        tracing::info!(
            peer = format_args!("{:x}", peer.0),
            "this member was removed from the cluster, according to a peer"
        );
        self.inbox.node_input(NodeInput::Removed);
    }

    fn rolled_back(&self) {
        self.inbox.node_input(NodeInput::RolledBack);
    }

    fn objected(&self, member: NodeId, witness: NodeId, why: control::Objection) {
        self.inbox.node_input(NodeInput::Objected { why, member, witness });
    }

    fn received_bytes(&self, peer: NodeId) -> Counter {
        self.shared.metrics.received_from(peer)
    }

    fn handshake_dropped(&self) {
        self.shared.metrics.handshakes_dropped.inc();
    }

    fn describe(&self) -> Option<Vec<DescribedMember>> {
        let view = self.shared.catalog.view();
        if view.applied().index < self.committed_at_start.0 {
            return None;
        }
        match view.members() {
            Ok(members) => {
                let described = members.into_iter().map(|member| DescribedMember {
                    id: member.id,
                    name: member.name,
                    peer_urls: member.peer_urls,
                    is_learner: member.is_learner,
                    started: !member.client_urls.is_empty(),
                });
                Some(described.collect())
            }
            Err(error) => {
                tracing::error!(%error, "the members cannot be read");
                None
            }
        }
    }

    fn needed_version(&self) -> cluster_version::ClusterVersion {
        self.shared.needed_version()
    }

    fn has_leader(&self) -> bool {
        Handle::new(Arc::clone(&self.shared), &self.inbox).range_status().leader.is_some()
    }

    fn was_removed(&self, node: NodeId) -> bool {
        let view = self.shared.catalog.view();
        view.node_record(node.0).is_ok_and(|found| found.is_some_and(|node| node.is_removed))
    }

    fn snapshot(&self, from: NodeId, stream: net::Stream) {
        self.receiving.receive(from, stream);
    }

    fn join(&self, change: NodeChange) -> oneshot::Receiver<Result<Response, Error>> {
        let command = Command::new(Caller::Node, change.into());
        self.inbox.ask(Reply::Response, |token| Input::Client(SYSTEM_RANGE.into(), token, command))
    }

    fn admit(&self, question: Question) -> Pin<Box<dyn Future<Output = MemberState> + Send>> {
        let catalog = Handle::new(Arc::clone(&self.shared), &self.inbox);
        Box::pin(super::admission::answer(catalog, self.initial_members.clone(), question))
    }

    fn frontend(&self) -> Option<mpsc::OwnedPermit<net::Stream>> {
        let queue = self.shared.forwarded.lock().unwrap_or_else(PoisonError::into_inner).clone();
        queue?.try_reserve_owned().ok()
    }
}
