//! Where the request of a check goes, and whether its keyspace may send it there.

use std::net::IpAddr;

use catalog::Networks;
use discovery::records::{Probe, Protocol};
use url::Url;

/// The longest name in DNS (RFC 1035 §2.3.4).
const HOST_BYTES_MAX: usize = 255;

const URL_BYTES_MAX: usize = 2048;

/// Why a check names no host and port.
#[derive(Debug, thiserror::Error)]
pub(super) enum TargetError {
    #[error("the URL of a check has at most {URL_BYTES_MAX} bytes")]
    UrlTooLong,
    #[error("the check needs a URL like http://HOST:PORT/PATH: {0}")]
    InvalidUrl(url::ParseError),
    #[error("unsupported protocol scheme {0:?}")]
    UnsupportedScheme(String),
    #[error("dial tcp: address {0}: missing port in address")]
    MissingPort(String),
    #[error("the node of this check has no address: register one")]
    NoNodeAddress,
    #[error("a host name has at most {HOST_BYTES_MAX} bytes")]
    HostTooLong,
}

/// A host and a port, as a check or a redirect names them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// A name, or an address without brackets.
    pub(super) host: String,
    pub(super) port: u16,
}

/// Parsing a host name takes much time for each byte, and a run parses its URL again.
pub(super) fn check_url_length(text: &[u8]) -> Result<(), TargetError> {
    if text.len() > URL_BYTES_MAX {
        return Err(TargetError::UrlTooLong);
    }
    Ok(())
}

pub(super) fn parse_url(text: &str) -> Result<Url, TargetError> {
    check_url_length(text.as_bytes())?;
    Url::parse(text).map_err(TargetError::InvalidUrl)
}

/// The `HOST:PORT` and the service of a check with gRPC.
pub(super) fn split_service(target: &str) -> (&str, &str) {
    target.split_once('/').unwrap_or((target, ""))
}

/// The address that a host stands for without a lookup.
pub(super) fn literal(host: &str) -> Option<IpAddr> {
    host.parse().ok().map(|address: IpAddr| address.to_canonical())
}

impl Target {
    fn new(host: &str, port: u16) -> Self {
        let host = if host.is_empty() { "localhost" } else { host.trim_matches(['[', ']']) };
        Self { host: host.to_ascii_lowercase(), port }
    }

    pub(super) fn of(probe: &Probe) -> Result<Self, TargetError> {
        let text = match probe.protocol {
            Protocol::Http => return Self::of_url(&parse_url(&probe.target)?),
            Protocol::Tcp => &probe.target,
            Protocol::Grpc => split_service(&probe.target).0,
        };
        let target = text
            .rsplit_once(':')
            .and_then(|(host, port)| Some(Self::new(host, port.parse().ok()?)));
        target.ok_or_else(|| TargetError::MissingPort(text.to_owned()))
    }

    pub(super) fn of_url(url: &Url) -> Result<Self, TargetError> {
        match (url.scheme(), url.host_str(), url.port_or_known_default()) {
            ("http" | "https", Some(host), Some(port)) => Ok(Self::new(host, port)),
            (scheme, ..) => Err(TargetError::UnsupportedScheme(scheme.to_owned())),
        }
    }

    /// The host to connect to. Consul runs a check on the host of its instance, so the names of the local host mean that one.
    pub(super) fn host_from<'a>(&'a self, node_address: &'a str) -> Result<&'a str, TargetError> {
        let means_node = match literal(&self.host) {
            // An instance on the host of Quorate may listen on any of its loopback addresses.
            Some(address) if address.is_loopback() => {
                !literal(node_address).is_some_and(|node| node.is_loopback())
            }
            Some(address) => address.is_unspecified(),
            None => self.host.trim_end_matches('.') == "localhost",
        };
        let host = if means_node { node_address } else { &self.host };
        match host.len() {
            0 => Err(TargetError::NoNodeAddress),
            1..=HOST_BYTES_MAX => Ok(host),
            _ => Err(TargetError::HostTooLong),
        }
    }
}

/// The addresses that the checks of a keyspace may reach.
#[derive(Clone, Debug)]
pub(super) struct Allowance {
    pub(super) keyspace: String,
    pub(super) networks: Networks,
}

impl Allowance {
    /// A connection to `0.0.0.0` or `::` reaches this node, whichever network contains them.
    pub(super) fn allows(&self, address: IpAddr) -> bool {
        !address.to_canonical().is_unspecified() && self.networks.contains(address)
    }

    /// Fails if it is clear without a lookup that the host is not allowed.
    pub(super) fn check_host(&self, host: &str) -> Result<(), ForbiddenHost> {
        if self.networks.is_empty() || literal(host).is_some_and(|address| !self.allows(address)) {
            return Err(self.refusal(host));
        }
        Ok(())
    }

    pub(super) fn refusal(&self, host: &str) -> ForbiddenHost {
        ForbiddenHost { host: host.to_owned(), keyspace: self.keyspace.clone() }
    }
}

/// The text does not tell the address of a name, because the tenant may have no access to the name server of this node.
#[derive(Debug, thiserror::Error)]
#[error(
    "the checks of this keyspace may not reach {host}. An administrator lists all allowed networks with: {}",
    allow_command(.keyspace)
)]
pub(super) struct ForbiddenHost {
    host: String,
    keyspace: String,
}

pub(super) fn allow_command(keyspace: &str) -> String {
    format!("quorate keyspace update {keyspace} --check-networks CIDR,...")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(protocol: Protocol, target: &str, node: &str) -> Result<String, TargetError> {
        let probe = Probe { protocol, target: target.into(), ..Probe::default() };
        Target::of(&probe)?.host_from(node).map(str::to_owned)
    }

    #[test]
    fn each_form_of_the_local_host_means_the_node() {
        for local in
            ["LocalHost.", "127.9.9.9", "0x7f.1", "0.0.0.0", "[::]", "[::1]", "[::ffff:127.0.0.1]"]
        {
            assert_eq!(
                host(Protocol::Http, &format!("http://{local}/"), "10.0.0.1").unwrap(),
                "10.0.0.1"
            );
        }
        assert_eq!(host(Protocol::Tcp, ":80", "db.example").unwrap(), "db.example");
        assert_eq!(host(Protocol::Grpc, "[fd00::1]:80/a:b", "10.0.0.1").unwrap(), "fd00::1");
        assert_eq!(host(Protocol::Tcp, "127.0.0.2:80", "127.0.0.1").unwrap(), "127.0.0.2");
    }

    #[test]
    fn malformed_targets_are_errors() {
        assert!(parse_url(&format!("http://{}/", "a.".repeat(2000))).is_err());
        for url in ["file:///etc/passwd", "ftp://a/", "a:80", "", "http://localhost/"] {
            assert!(host(Protocol::Http, url, "").is_err(), "{url}");
        }
        for target in ["a", "a:65536", &format!("{}:1", "a".repeat(256))] {
            assert!(host(Protocol::Tcp, target, "10.0.0.1").is_err(), "{target}");
        }
    }

    #[test]
    fn no_network_allows_the_unspecified_address() {
        let allowance =
            Allowance { keyspace: "a".into(), networks: "0.0.0.0/2,::/0".parse().unwrap() };
        for address in ["0.0.0.0", "::", "::ffff:0.0.0.0", "::ffff:127.0.0.1"] {
            assert!(!allowance.allows(address.parse().unwrap()), "{address}");
        }
        assert!(allowance.check_host("::ffff:10.0.0.1").is_ok());
    }
}
