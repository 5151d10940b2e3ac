//! The listed addresses of the nodes, and how an operator changes them without a quorum (N3).
//!
//! Each address has a version, so nodes can compare their lists before they have a leader. An operator gives each stopped node the same
//! [`Relocation`]. The nodes find each other with it, and then ask their catalog to store it.

use keyspace::Error;
use prost::Message;

use crate::change::Editor;
use crate::{Catalog, NodeRecord, jobs, nodes};

/// A relocation raises the version of an address to the next multiple of this. So it also outranks any `member update` that its node has
/// missed.
const VERSIONS_PER_RELOCATION: u64 = 1 << 32;

/// The addresses at which the peers of a node try to reach it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PeerAddress {
    /// The node.
    #[prost(fixed64, tag = "1")]
    pub node: u64,
    /// Its peer URLs, and then its [former ones](NodeRecord::former_peer_urls).
    #[prost(string, repeated, tag = "2")]
    pub urls: Vec<String>,
    /// Increases with each change of the peer URLs.
    #[prost(uint64, tag = "3")]
    pub version: u64,
}

impl NodeRecord {
    /// Its listed address.
    #[must_use]
    pub fn address(&self) -> PeerAddress {
        let urls = [&self.peer_urls[..], &self.former_peer_urls].concat();
        PeerAddress { node: self.id, urls, version: self.address_version }
    }
}

/// New addresses for the nodes of a cluster, or for copies of their disks. The default changes nothing.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Relocation {
    /// The addresses that change.
    #[prost(message, repeated, tag = "1")]
    pub addresses: Vec<PeerAddress>,
    /// For copies: the id of their new cluster.
    #[prost(fixed64, optional, tag = "2")]
    pub copy: Option<u64>,
    /// A random number, which each process draws.
    #[prost(fixed64, tag = "3")]
    pub nonce: u64,
}

#[expect(clippy::missing_errors_doc, reason = "they are those of the trait `Catalog`")]
impl Relocation {
    /// Gives a node these URLs. `stored` is its address in the catalog.
    pub fn set(&mut self, stored: &PeerAddress, urls: Vec<String>) {
        let node = stored.node;
        let earlier = self.addresses.extract_if(.., |one| one.node == node).next();
        let last =
            earlier.filter(|one| one.version > stored.version).unwrap_or_else(|| stored.clone());
        // Running the command again on one node must change nothing, so that all nodes still have the same version.
        let is_repeated = last.version > stored.version && last.urls == urls;
        let next = (last.version | (VERSIONS_PER_RELOCATION - 1)).saturating_add(1);
        self.addresses.push(if is_repeated {
            last
        } else {
            PeerAddress { node, urls, version: next }
        });
    }

    /// Whether the node is a copy, and this state of the catalog still has the backups and the sources of the original.
    pub fn is_of_original(&self, catalog: &impl Catalog) -> Result<bool, Error> {
        Ok(self.copy.is_some() && catalog.counts()?.copy != self.copy)
    }

    /// Why the node must not serve clients yet, if it is such a copy.
    pub fn obstacle(&self, catalog: &impl Catalog) -> Result<Option<String>, Error> {
        if self.is_of_original(catalog)? {
            return Ok(Some("waiting for a quorum of the copied nodes".to_owned()));
        }
        let mut running = catalog.running_jobs()?.into_iter();
        Ok(running
            .find(|job| matches!(&job.work, Some(crate::Work::Separation(one)) if one.archive().is_none()))
            .map(|job| job.status))
    }

    /// Whether the catalog already contains the whole relocation.
    pub fn is_stored(&self, catalog: &impl Catalog) -> Result<bool, Error> {
        Ok(!self.is_of_original(catalog)? && self.changed_records(catalog)?.is_empty())
    }

    fn changed_records(&self, catalog: &impl Catalog) -> Result<Vec<NodeRecord>, Error> {
        let mut changed = Vec::new();
        for PeerAddress { node, urls, version } in &self.addresses {
            let old = catalog.node_record(*node)?;
            changed.extend(
                old.filter(|old| !old.is_removed && old.address_version < *version).map(|old| {
                    NodeRecord {
                        peer_urls: urls.clone(),
                        former_peer_urls: Vec::new(),
                        address_version: *version,
                        ..old
                    }
                }),
            );
        }
        Ok(changed)
    }

    pub(crate) fn store(&self, editor: &mut Editor<'_, '_>) -> Result<(), Error> {
        for node in self.changed_records(&*editor.txn)? {
            node.record(editor, &format!("has moved to [{}]", node.peer_urls.join(", ")))?;
            nodes::put(editor.txn, &node)?;
        }
        if self.is_of_original(&*editor.txn)? {
            jobs::separation::begin(editor, self)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_agree_on_a_version_although_one_lags_or_repeats_the_command() {
        let version_after = |version, urls: &[&str]| {
            let mut relocation = Relocation::default();
            for &url in urls {
                relocation
                    .set(&PeerAddress { node: 1, urls: Vec::new(), version }, vec![url.to_owned()]);
            }
            assert_eq!(relocation.addresses.len(), 1);
            relocation.addresses[0].version
        };
        assert_eq!(version_after(0, &["a", "a"]), version_after(3, &["a"]));
        assert!(version_after(0, &["typo", "a"]) > version_after(3, &["typo"]));
    }
}
