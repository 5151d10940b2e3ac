//! The addresses of the peers, as the catalog lists them.

use catalog::{Catalog as _, NodeRecord, PeerAddress};

/// The addresses of all members.
pub(crate) fn addresses(catalog: &mvcc::View) -> Result<Vec<PeerAddress>, keyspace::Error> {
    Ok(catalog.node_records()?.iter().map(NodeRecord::address).collect())
}

/// Parses URLs, and skips invalid ones.
pub(crate) fn parse_urls(urls: &[String]) -> Vec<net::Url> {
    urls.iter().filter_map(|url| url.parse().ok()).collect()
}
