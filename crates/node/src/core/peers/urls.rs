//! The addresses of the peers, as the catalog lists them.

use std::collections::BTreeMap;

use multiraft::NodeId;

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
