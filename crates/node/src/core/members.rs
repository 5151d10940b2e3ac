//! Follows the list of members, which the system range stores.

use std::collections::BTreeMap;
use std::time::Duration;

use mvcc::engine::Engine;
use store::NodeId;

use super::{Core, Fatal};

impl<E: Engine> Core<E> {
    /// Reacts if the members of the cluster have changed since the last call.
    pub(super) fn follow_members(&mut self, now: Duration) -> Result<(), Fatal> {
        let changed = std::mem::take(&mut self.shared.members_changed);
        if !changed.contains(&self.shared.config.system_range) {
            return Ok(());
        }
        self.note_peers(now);
        self.touched.insert(self.shared.config.system_range);
        let (own, membership) = (self.raft().id(), self.raft().membership());
        if !membership.members().is_empty() && !membership.contains(own) {
            self.removed(now);
        }
        self.read_nodes(now)
    }

    /// Reads the records of the nodes, because they may have changed.
    pub(super) fn read_nodes(&mut self, now: Duration) -> Result<(), Fatal> {
        let records = etcd::nodes(&self.machine().view()).map_err(super::ranges::state_error)?;
        self.shared.set_nodes(now, records);
        Ok(())
    }

    /// Reports the members as of the applied index to the driver and the store.
    pub(super) fn note_peers(&mut self, now: Duration) {
        let members = self.machine().members().unwrap_or_else(|error| {
            tracing::error!(%error, "the members cannot be read");
            Vec::new()
        });
        let peers = peer_urls(members);
        let own = self.shared.config.node;
        let others = peers.keys().copied().filter(|&node| node != own).collect();
        self.shared.store.set_peers(now, others);
        if !peers.is_empty() {
            self.shared.output.peers = Some(peers);
        }
    }
}

/// The peer URLs of all members. Skips invalid ones.
pub(crate) fn peer_urls(
    members: Vec<proto::etcdserverpb::Member>,
) -> BTreeMap<NodeId, Vec<net::Url>> {
    let of = |member: &proto::etcdserverpb::Member| parse_urls(&member.peer_urls);
    members.iter().map(|member| (NodeId(member.id), of(member))).collect()
}

/// Parses URLs, and skips invalid ones.
pub(crate) fn parse_urls(urls: &[String]) -> Vec<net::Url> {
    urls.iter().filter_map(|url| url.parse().ok()).collect()
}
