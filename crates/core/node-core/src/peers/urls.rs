//! The addresses of the peers, as the catalog lists them.

use catalog::{Catalog as _, NodeRecord, PeerAddress};

/// The addresses of all members.
///
/// # Errors
/// If the records of the nodes cannot be read.
pub fn addresses(catalog: &mvcc::View) -> Result<Vec<PeerAddress>, keyspace::Error> {
    Ok(catalog.node_records()?.iter().map(NodeRecord::address).collect())
}
