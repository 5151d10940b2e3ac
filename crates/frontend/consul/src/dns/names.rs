//! What a name below `consul.` stands for.
//!
//! A resolver with QNAME minimisation (RFC 9156) asks for `service.consul` before `web.service.consul`, and may give up after
//! NXDOMAIN (RFC 8020). So the parents of valid names exist, without records. They exist for any datacenter, to reveal no keyspace.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use simple_dns::{Label, Name};

pub(super) const DOMAIN: &str = "consul";
pub(super) const SERVER: &str = "ns.consul";

/// The meaning of a name. Without a datacenter, it is about the default one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subject<'a> {
    /// A name outside of the domain.
    Foreign,
    /// The domain itself.
    Apex,
    /// The name server of the domain.
    Server,
    /// A name that only exists because longer ones do.
    Parent,
    /// A name in the domain that has none of the known forms.
    Invalid,
    Address(IpAddr),
    Node {
        datacenter: Option<&'a str>,
        name: &'a str,
    },
    /// An empty tag selects all instances.
    Service {
        datacenter: Option<&'a str>,
        name: &'a str,
        tag: &'a str,
    },
}

impl<'a> Subject<'a> {
    /// Parses the result of [`lower_case`].
    pub(super) fn of(name: &'a str) -> Self {
        let (rest, DOMAIN) = split_last(name) else { return Self::Foreign };
        if name == DOMAIN {
            return Self::Apex;
        }
        if name == SERVER {
            return Self::Server;
        }
        let (inner, datacenter) = split_last(rest);
        Self::within(None, rest)
            .or_else(|| Self::within(Some(datacenter), inner))
            .unwrap_or(Self::Invalid)
    }

    fn within(datacenter: Option<&'a str>, name: &'a str) -> Option<Self> {
        Some(match split_last(name) {
            ("", "" | "service" | "node" | "addr") => Self::Parent,
            (name, "service") => Self::service(datacenter, name),
            (name, "node") => Self::Node { datacenter, name },
            (hex, "addr") => parse_hex(hex).map_or(Self::Invalid, Self::Address),
            (_, last) if last.starts_with('_') => Self::service(datacenter, name),
            _ => return None,
        })
    }

    /// Parses `[TAG.]SERVICE`, or `_SERVICE._TAG` (RFC 2782).
    fn service(datacenter: Option<&'a str>, labels: &'a str) -> Self {
        let (first, last) = split_last(labels);
        match (first.strip_prefix('_'), last.strip_prefix('_')) {
            (Some(name), Some("tcp")) => Self::Service { datacenter, name, tag: "" },
            (Some(name), Some(tag)) => Self::Service { datacenter, name, tag },
            (None, Some(_)) if first.is_empty() => Self::Parent,
            _ => Self::Service { datacenter, name: last, tag: first },
        }
    }
}

fn split_last(name: &str) -> (&str, &str) {
    name.rsplit_once('.').unwrap_or(("", name))
}

fn parse_hex(hex: &str) -> Option<IpAddr> {
    if !hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    match hex.len() {
        8 => Some(Ipv4Addr::from_bits(u32::from_str_radix(hex, 16).ok()?).into()),
        32 => Some(Ipv6Addr::from_bits(u128::from_str_radix(hex, 16).ok()?).into()),
        _ => None,
    }
}

/// A name as text in lower case, without the last dot.
pub(super) fn lower_case(name: &Name<'_>) -> String {
    let mut text = String::with_capacity(64);
    for label in name.as_bytes() {
        // A dot inside of a label must not become a separator.
        let label = str::from_utf8(label).ok().filter(|label| !label.contains('.'));
        text.push_str(label.unwrap_or("\u{fffd}"));
        text.push('.');
    }
    text.pop();
    text.make_ascii_lowercase();
    text
}

/// The name that stands for an address in an SRV record.
pub(super) fn of_address(address: IpAddr, datacenter: &str) -> Name<'_> {
    let hex = match address {
        IpAddr::V4(address) => format!("{:08x}", address.to_bits()),
        IpAddr::V6(address) => format!("{:032x}", address.to_bits()),
    };
    let [kind, datacenter, domain] =
        ["addr", datacenter, DOMAIN].map(|label| Label::new_unchecked(label.as_bytes()));
    Name::from([Label::new_unchecked(hex.into_bytes()), kind, datacenter, domain])
}

/// Whether this may be a parent of the name of a node that is named by its IPv4 address.
pub(super) fn is_end_of_address(node: &str) -> bool {
    node.split('.').count() < 4 && node.split('.').all(|label| label.parse::<u8>().is_ok())
}
