//! The alternative names of a certificate, and the constraints that an authority puts on them (RFC 5280 §4.2.1.6 and
//! §4.2.1.10). Of URIs and e-mail addresses, this module accepts only the plain forms.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use super::der::{Element, Elements, SEQUENCE, constructed, primitive};

const EMAIL: u8 = primitive(1);
const DNS: u8 = primitive(2);
const DIRECTORY: u8 = constructed(4);
const URI: u8 = primitive(6);
const IP: u8 = primitive(7);

#[derive(Clone, PartialEq, Eq)]
pub(super) enum AltName {
    Dns(String),
    Ip(IpAddr),
    Email(String),
    Uri(String),
}

impl AltName {
    /// `Some(None)` is a type of name that no rule refers to.
    pub(super) fn read(Element { tag, content, .. }: Element<'_>) -> Option<Option<Self>> {
        Some(Some(match tag {
            DNS => Self::Dns(ascii(content)?),
            IP => Self::Ip(address(content)?),
            EMAIL => Self::Email(ascii(content)?),
            URI => Self::Uri(ascii(content).filter(|uri| host_of(uri).is_some())?),
            _ => return Some(None),
        }))
    }

    /// Whether this name stands for a host name or an IP address. The label `*` at the beginning stands for one label.
    pub(super) fn matches_host(&self, host: &str) -> bool {
        match (self, host.parse::<IpAddr>()) {
            (Self::Ip(own), Ok(address)) => own.to_canonical() == address.to_canonical(),
            (Self::Dns(own), Err(_)) => {
                let host = host.strip_suffix('.').unwrap_or(host);
                let is_equal = match own.strip_prefix("*.") {
                    Some(parent) => parent_of(host).eq_ignore_ascii_case(parent),
                    None => own.eq_ignore_ascii_case(host),
                };
                is_equal && is_host_name(host) && own != "*."
            }
            _ => false,
        }
    }

    /// Whether constraints can be applied to this name.
    fn is_plain(&self) -> bool {
        match self {
            Self::Dns(name) => is_domain(name),
            Self::Ip(address) => address.to_canonical() == *address,
            Self::Email(address) => domain_of(address).is_some(),
            Self::Uri(uri) => host_of(uri)
                .is_some_and(|host| is_host_name(host) && host.parse::<IpAddr>().is_err()),
        }
    }
}

impl fmt::Display for AltName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => write!(f, "'{address}'"),
            Self::Dns(text) | Self::Email(text) | Self::Uri(text) => {
                f.write_str(&super::shown(text.chars()))
            }
        }
    }
}

/// The names that an authority may issue.
#[derive(Clone)]
pub(super) struct Constraints {
    permitted: Vec<Subtree>,
    excluded: Vec<Subtree>,
}

/// A set of names. A domain includes those below it. If it begins with a dot, it includes only those.
#[derive(Clone)]
enum Subtree {
    Dns(String),
    /// A network, and the number of bits of its prefix.
    Ip(IpAddr, u32),
    /// One address, or a domain.
    Email(String),
    /// The domain of the hosts.
    Uri(String),
    /// The tag of another type.
    Other(u8),
}

impl Constraints {
    pub(super) fn read(value: Elements<'_>) -> Option<Self> {
        let mut fields = value.last(SEQUENCE)?;
        let mut list = |tag| {
            let subtrees = fields.optional(tag)?.unwrap_or(Elements(&[]));
            subtrees.all(|subtrees| Subtree::read(subtrees.enter(SEQUENCE)?.any()?))
        };
        let (permitted, excluded) = (list(constructed(0))?, list(constructed(1))?);
        fields.end()?;
        Some(Self { permitted, excluded }).filter(|read| read.all().next().is_some())
    }

    fn all(&self) -> impl Iterator<Item = &Subtree> {
        self.permitted.iter().chain(&self.excluded)
    }

    pub(super) fn count(&self) -> usize {
        self.all().count()
    }

    pub(super) fn is_understood(&self) -> bool {
        !self.all().any(|subtree| matches!(subtree, Subtree::Other(_)))
    }

    /// Whether they restrict subjects, which name users and keyspaces.
    pub(super) fn restrict_subjects(&self) -> bool {
        self.all().any(|subtree| matches!(subtree, Subtree::Other(DIRECTORY)))
    }

    pub(super) fn allow(&self, name: &AltName) -> bool {
        let mut permitted = self.permitted.iter().filter_map(|one| one.contains(name)).peekable();
        name.is_plain()
            && (permitted.peek().is_none() || permitted.any(|contains| contains))
            && !self.excluded.iter().any(|one| one.overlaps(name))
    }
}

impl Subtree {
    fn read(Element { tag, content, .. }: Element<'_>) -> Option<Self> {
        let is_valid =
            |text: &String| text.is_empty() || is_domain(text.strip_prefix('.').unwrap_or(text));
        let domain = || ascii(content).filter(is_valid);
        Some(match tag {
            DNS => Self::Dns(domain()?),
            URI => Self::Uri(domain().filter(|host| host.parse::<IpAddr>().is_err())?),
            EMAIL if content.contains(&b'@') => {
                Self::Email(ascii(content).filter(|address| domain_of(address).is_some())?)
            }
            EMAIL => Self::Email(domain()?),
            IP => {
                let (network, mask) = content.split_at(content.len() / 2);
                let (network, mask) = (address(network)?, bits(address(mask)?));
                let is_valid =
                    mask.leading_ones() == mask.count_ones() && network.to_canonical() == network;
                is_valid.then_some(Self::Ip(network, mask.count_ones()))?
            }
            other => Self::Other(other),
        })
    }

    /// `None` if the name has another type.
    fn contains(&self, name: &AltName) -> Option<bool> {
        Some(match (self, name) {
            (Self::Dns(domain), AltName::Dns(name)) => is_within(name, domain),
            (Self::Uri(domain), AltName::Uri(uri)) => is_within(host_of(uri)?, domain),
            (Self::Email(own), AltName::Email(address)) => {
                let (user, host) = address.split_once('@')?;
                match own.split_once('@') {
                    Some(own) => own.0 == user && own.1.eq_ignore_ascii_case(host),
                    None => is_within(host, own),
                }
            }
            (Self::Ip(network, prefix_len), AltName::Ip(address)) => {
                let equal_bits = (bits(*network) ^ bits(*address)).leading_zeros();
                network.is_ipv4() == address.is_ipv4() && equal_bits >= *prefix_len
            }
            _ => return None,
        })
    }

    /// Whether it contains the name, or one of the names for which a wildcard stands.
    fn overlaps(&self, name: &AltName) -> bool {
        let is_partly_contained = match (self, name) {
            (Self::Dns(domain), AltName::Dns(name)) if name.starts_with('*') => {
                parent_of(name).eq_ignore_ascii_case(parent_of(domain))
            }
            _ => false,
        };
        is_partly_contained || self.contains(name) == Some(true)
    }
}

fn ascii(bytes: &[u8]) -> Option<String> {
    str::from_utf8(bytes).ok().filter(|text| text.is_ascii()).map(str::to_owned)
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let short = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    short.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// The bits of an address, beginning with the highest one.
fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn parent_of(name: &str) -> &str {
    name.split_once('.').unwrap_or_default().1
}

fn is_within(name: &str, domain: &str) -> bool {
    let (name, domain) = (name.to_ascii_lowercase(), domain.to_ascii_lowercase());
    name.strip_suffix(&domain).is_some_and(|rest| {
        domain.is_empty() || domain.starts_with('.') || rest.is_empty() || rest.ends_with('.')
    })
}

/// Whether no part between the dots is empty, and all consist of such bytes.
fn has_labels(text: &str, is_allowed: impl Fn(u8) -> bool) -> bool {
    text.split('.').all(|label| !label.is_empty() && label.bytes().all(&is_allowed))
}

fn is_domain(text: &str) -> bool {
    has_labels(text, |byte| byte.is_ascii_graphic())
}

fn is_host_name(text: &str) -> bool {
    has_labels(text, |byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        && !text.split('.').any(|label| label.starts_with('-'))
}

/// The domain of a valid e-mail address.
fn domain_of(address: &str) -> Option<&str> {
    let (user, domain) = address.split_once('@')?;
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~".contains(&byte);
    (has_labels(user, is_allowed) && is_host_name(domain)).then_some(domain)
}

/// The host of a valid URI (RFC 3986 §3). It is empty if there is none.
fn host_of(uri: &str) -> Option<&str> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if uri.contains(|c: char| c.is_ascii_control()) || !uri.split('%').skip(1).all(is_escape) {
        return None;
    }
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
    };
    let rest = match uri.split_once(':') {
        Some((scheme, rest)) => is_scheme(scheme).then_some(rest)?,
        None => uri,
    };
    let Some(rest) = rest.strip_prefix("//") else { return Some("") };
    let authority = rest.split(['/', '?', '#']).next()?;
    let (user, address) = authority.split_once('@').unwrap_or(("", authority));
    let host = match address.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() && !port.starts_with('+') => host,
        _ => address,
    };
    let in_brackets = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_valid = match in_brackets {
        Some(address) => address.parse::<Ipv6Addr>().is_ok() && !address.contains('.'),
        None => authority.is_empty() || is_host_name(host),
    };
    (is_valid && (user.is_empty() || is_host_name(user))).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_exactly_one_label() {
        for (own, host, expected) in [
            ("a.example", "A.Example.", true),
            ("a.example", "b.a.example", false),
            ("*.example", "a.example", true),
            ("*.example", "example", false),
            ("*.example", ".example", false),
            ("*.example", "a.b.example", false),
            ("a*.example", "ab.example", false),
            ("*", "a", false),
            ("*.", "a", false),
            ("127.0.0.1", "127.0.0.1", false),
            ("*.0.0.1", "127.0.0.1", false),
        ] {
            assert_eq!(AltName::Dns(own.to_owned()).matches_host(host), expected, "{own} {host}");
        }
    }

    #[test]
    fn only_plain_uris_have_a_host() {
        for (uri, expected) in [
            ("spiffe://a.example/b%20c", Some("a.example")),
            ("https://user@a.example:1?b", Some("a.example")),
            ("https://[::1]:1/", Some("[::1]")),
            ("urn:uuid:1", Some("")),
            ("file:///a", Some("")),
            ("https://a.example@b@c/", None),
            ("https://a b/", None),
            ("https://a/%zz", None),
            ("1:a", None),
        ] {
            assert_eq!(host_of(uri), expected, "{uri}");
        }
    }
}
