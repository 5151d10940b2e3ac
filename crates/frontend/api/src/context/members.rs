//! The list of members, which every keyspace takes from the catalog.
//!
//! Some clients replace their endpoints by the URLs in this list. So each URL must lead to the keyspace of the client, and to its own node.
//!
//! | the client has selected the keyspace by | URLs of a member |
//! |---|---|
//! | the header, or not at all | those that the node advertises |
//! | its address, and the keyspace advertises URLs | those |
//! | its address, and the keyspace has a port | the hosts that the node advertises, with that port |
//! | a host name, and the keyspace has no port | that name, with the ports of the node. No other name selects the keyspace |

use std::collections::BTreeSet;

use catalog::{Catalog as _, DEFAULT_KEYSPACE, KeyspaceSettings};
use mvcc::Revision;
use net::{Host, Url};
use proto::etcdserverpb as pb;

use super::Context;
use crate::failure::Failure;
use crate::read_index::linearizable_view;

impl Context {
    /// Returns the members of this cluster. Does not check the permissions of the caller.
    pub(crate) async fn members(
        &self,
        request: pb::MemberListRequest,
    ) -> Result<pb::MemberListResponse, Failure> {
        let catalog = self.api.keyspaces.catalog();
        let view = if request.linearizable {
            linearizable_view(catalog).await?
        } else {
            catalog.node.view()
        };
        let mut members = view.members()?;
        if let Some(authority) = &self.keyspace_host
            && let Some(keyspace) = view.keyspace_named(self.keyspace_name())?
        {
            let client = Addressed {
                keyspace: &keyspace.name,
                settings: &keyspace.settings,
                domain: self.api.config.keyspace_domain.as_deref(),
                authority,
                tls: self.client().tls,
            };
            client.translate(&mut members);
        }
        Ok(pb::MemberListResponse { header: self.keyspace.header(Revision(0)), members })
    }
}

/// A client whose address has selected its keyspace.
struct Addressed<'a> {
    keyspace: &'a str,
    settings: &'a KeyspaceSettings,
    domain: Option<&'a str>,
    /// What the client has sent. It may lack the port, and may name another node than this one.
    authority: &'a str,
    tls: bool,
}

/// A TCP address that a node advertises.
struct Listener {
    tls: bool,
    name: String,
    port: u16,
}

fn listeners(member: &pb::Member) -> impl Iterator<Item = Listener> {
    member.client_urls.iter().filter_map(|url| match url.parse().ok()? {
        Url { tls, host: Host::Tcp { name, port } } => Some(Listener { tls, name, port }),
        Url { host: Host::Unix(_), .. } => None,
    })
}

/// The URLs in their order, each once.
fn distinct(urls: impl Iterator<Item = Url>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    urls.map(|url| url.to_string()).filter(|url| seen.insert(url.clone())).collect()
}

impl Addressed<'_> {
    fn translate(&self, members: &mut [pb::Member]) {
        let advertised = catalog::parse_client_urls(self.settings.advertise_client_urls());
        let advertised = advertised.unwrap_or_default();
        let own_port = u16::try_from(self.settings.port()).ok().filter(|&port| port > 0);
        // A port that no node has belongs to a proxy, which may be the only way to the nodes.
        let proxy_port = self.authority.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let proxy_port = proxy_port
            .filter(|&port| members.iter().flat_map(listeners).all(|one| one.port != port));
        // As in etcd, a member that has never started has no URL.
        for member in members.iter_mut().filter(|member| !member.client_urls.is_empty()) {
            if !advertised.is_empty() {
                member.client_urls.clone_from(&advertised);
            } else if let Some(port) = own_port {
                let url = |Listener { tls, name, .. }| Url { tls, host: Host::Tcp { name, port } };
                member.client_urls = distinct(listeners(member).map(url));
            } else if let Some(name) = self.host_name() {
                let url = |one: Listener| Url {
                    tls: if proxy_port.is_some() { self.tls } else { one.tls },
                    host: Host::Tcp { name: name.clone(), port: proxy_port.unwrap_or(one.port) },
                };
                member.client_urls = distinct(listeners(member).map(url));
            } else if self.keyspace != DEFAULT_KEYSPACE {
                // The port of this connection was closed, and the URLs of the nodes would lead to `default`.
                member.client_urls.clear();
            }
        }
    }

    /// The host name that selects the keyspace. `None` if the nodes have no domain for that.
    fn host_name(&self) -> Option<String> {
        Some(format!("{}.{}", self.keyspace, self.domain?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The URLs of three members, of which the last has never started.
    fn urls(keyspace: &str, settings: &KeyspaceSettings, authority: &str) -> Vec<String> {
        let own = ["https://a:2379,https://a:4001,unix://a.sock", "https://[fd00::b]:12379", ""];
        let mut members = own.map(|urls| pb::Member {
            client_urls: urls.split_terminator(',').map(str::to_owned).collect(),
            ..Default::default()
        });
        let domain = authority.contains("example").then_some("etcd.example");
        Addressed { keyspace, settings, domain, authority, tls: true }.translate(&mut members);
        members.iter().map(|member| member.client_urls.join(",")).collect()
    }

    #[test]
    fn with_a_port_each_member_has_its_own_host() {
        let settings = KeyspaceSettings { port: Some(2479), ..Default::default() };
        for authority in ["a:2479", "a", "", "shop.etcd.example:2379"] {
            let expected = ["https://a:2479", "https://[fd00::b]:2479", ""];
            assert_eq!(urls("shop", &settings, authority), expected);
        }
        let advertise_client_urls = Some("https://balancer".to_owned());
        let settings = KeyspaceSettings { advertise_client_urls, ..settings };
        assert_eq!(
            urls("shop", &settings, "a"),
            ["https://balancer:443", "https://balancer:443", ""]
        );
    }

    #[test]
    fn without_a_port_no_url_leads_to_another_keyspace() {
        let none = KeyspaceSettings::default();
        for authority in ["shop.etcd.example", "shop.etcd.example:2379"] {
            let first = "https://shop.etcd.example:2379,https://shop.etcd.example:4001";
            assert_eq!(
                urls("shop", &none, authority),
                [first, "https://shop.etcd.example:12379", ""]
            );
        }
        let proxy = "https://shop.etcd.example:443";
        assert_eq!(urls("shop", &none, "shop.etcd.example:443"), [proxy, proxy, ""]);
        assert_eq!(urls("shop", &none, "a:2479"), ["", "", ""]);
        assert_eq!(urls("default", &none, "a:2479")[1], "https://[fd00::b]:12379");
    }
}
