//! Keeps the web pages of other sites away from a node.
//!
//! A browser sends requests for any page that its user visits, from inside the firewall and with the user's certificate. So each
//! request is [checked](Access::check) once, before its protocol is chosen:
//!
//! | sender | recognized by | result |
//! |---|---|---|
//! | a program | no `Origin`, no `Sec-Fetch-Site`, and no `User-Agent` of a browser | served |
//! | the node's own page | these headers, and a host that certainly belongs to the node | served |
//! | a page that `--cors` names | its `Origin` | served, but the certificate names no user; never under `/console/` |
//! | any other page | | refused |
//!
//! A page can give a DNS name of its own the address of the node (*DNS rebinding*). The browser then takes the node for the page's own
//! site. So without TLS, the node must know the host. With TLS, the browser has checked it.
//!
//! Source: Fetch Metadata Request Headers (W3C), §2.3; Fetch (WHATWG), §3.2 and §3.3.

use std::rc::Rc;

use api::Client;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use crate::console;
use crate::grpc::metadata::KEYSPACE;
use crate::http::error_page;

/// Accepts everything, as a host or as an origin.
pub const ANY: &str = "*";

/// The hosts and origins that may use a node. [`ANY`] accepts all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    /// The accepted values of `Host`, without a port. An empty list accepts all.
    pub hosts: Vec<String>,
    /// The origins of other web pages that may use the node.
    pub origins: Vec<String>,
    /// The names under which browsers may use the node without TLS, in addition to addresses, `localhost` and the names in `hosts`. One that
    /// begins with a dot stands for all names below it.
    pub own_hosts: Vec<String>,
}

impl Default for Access {
    fn default() -> Access {
        Access { hosts: vec![ANY.to_owned()], origins: Vec::new(), own_hosts: Vec::new() }
    }
}

/// What a request says about its sender.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Provenance<'a> {
    pub(crate) is_tls: bool,
    pub(crate) path: &'a [u8],
    /// The values of the headers `Host`, `Origin`, `Sec-Fetch-Site` and `User-Agent`.
    pub(crate) host: Option<&'a [u8]>,
    pub(crate) origin: Option<&'a [u8]>,
    pub(crate) site: Option<&'a [u8]>,
    pub(crate) agent: Option<&'a [u8]>,
    /// Whether it has the header `quorate-keyspace`. The page of another origin can add that only if the node allows it, which it never does.
    pub(crate) has_own_header: bool,
}

impl<'a> Provenance<'a> {
    pub(crate) fn of_http1(is_tls: bool, head: &'a Parts) -> Self {
        let value = |name| head.headers.get(name).map(HeaderValue::as_bytes);
        Self {
            is_tls,
            path: head.uri.path().as_bytes(),
            host: value("host"),
            origin: value("origin"),
            site: value("sec-fetch-site"),
            agent: value("user-agent"),
            has_own_header: value(KEYSPACE).is_some(),
        }
    }

    /// Some programs, such as PowerShell, also call themselves Mozilla. Only browsers name their engine.
    fn is_browser(&self) -> bool {
        let is_browser = |agent: &[u8]| {
            agent.starts_with(b"Mozilla/") && agent.windows(5).any(|word| word == b"Gecko")
        };
        self.origin.is_some() || self.site.is_some() || self.agent.is_some_and(is_browser)
    }

    /// Whether the user has typed the address, or the page has the origin of the request.
    fn is_same_origin(&self) -> bool {
        let is_own = |origin: &[u8]| {
            // A proxy may have ended TLS.
            let plain = if self.is_tls { None } else { origin.strip_prefix(b"http://") };
            origin.strip_prefix(b"https://").or(plain).is_some_and(|host| self.is_host(host))
        };
        self.origin.is_none_or(is_own) && matches!(self.site, None | Some(b"same-origin" | b"none"))
    }

    /// Whether the host of an origin equals the host of the request. Many proxies remove the port from `Host`. Then the header
    /// `quorate-keyspace` or `Sec-Fetch-Site` must show that the page is not on another port.
    fn is_host(&self, of_origin: &[u8]) -> bool {
        let Some(port) = self.host.and_then(|host| of_origin.strip_prefix(host)) else {
            return false;
        };
        match port {
            [] => true,
            [b':', ..] => self.has_own_header || self.site == Some(b"same-origin"),
            _ => false,
        }
    }
}

/// Who has sent a request that may be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    /// The owner of the connection: a program, or the node's own page.
    Client,
    /// A page of another origin.
    OtherOrigin,
}

impl Sender {
    /// The client for which the request is served. A certificate never identifies a request from another origin.
    pub(crate) fn client(self, of_connection: &Rc<Client>) -> &Rc<Client> {
        match self {
            Self::Client => of_connection,
            Self::OtherOrigin => of_connection.without_certificate(),
        }
    }
}

fn contains(list: &[String], value: &str) -> bool {
    list.iter().any(|known| known == ANY || known == value)
}

/// A host without its port and its brackets.
fn name_of(host: &str) -> &str {
    let without_port = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    without_port.trim_start_matches('[').trim_end_matches(']')
}

fn unknown_host(name: &str) -> Response<Bytes> {
    let name: String = name.chars().take(253).collect();
    tracing::warn!(host = name, "refused a request because of its Host header");
    let text = format!(
        "This member does not know the host {name:?}. Use TLS, or start the member with \
         --host-whitelist={name}"
    );
    error_page(StatusCode::MISDIRECTED_REQUEST, &text)
}

fn other_site(origin: &str) -> Response<Bytes> {
    let origin: String = origin.chars().take(300).collect();
    tracing::warn!(origin, "refused a request from the web page of another site");
    let text = "The request comes from another site. Allow its origin with --cors. A proxy must pass on the header Host, and use TLS if this node does.";
    error_page(StatusCode::FORBIDDEN, text)
}

impl Access {
    /// Returns the response to a request that must be refused because of its host.
    pub(crate) fn refuse(&self, host: Option<&str>) -> Option<Response<Bytes>> {
        let name = name_of(host.unwrap_or_default());
        (!self.hosts.is_empty() && !contains(&self.hosts, name)).then(|| unknown_host(name))
    }

    /// Decides whether a request may be served: see the [module](self).
    ///
    /// # Errors
    /// The response to a request that is refused.
    pub(crate) fn check(&self, request: &Provenance<'_>) -> Result<Sender, Box<Response<Bytes>>> {
        if !request.is_browser() {
            return Ok(Sender::Client);
        }
        let host = String::from_utf8_lossy(request.host.unwrap_or_default());
        let is_own_host = request.is_tls || self.is_own(name_of(&host));
        if is_own_host && request.is_same_origin() {
            return Ok(Sender::Client);
        }
        let origin = String::from_utf8_lossy(request.origin.unwrap_or_default());
        let is_allowed = match console::is_under(request.path) {
            true => console::is_static(request.path),
            false => request.path == b"/" || contains(&self.origins, &origin),
        };
        if is_allowed {
            return Ok(Sender::OtherOrigin);
        }
        Err(Box::new(if is_own_host { other_site(&origin) } else { unknown_host(name_of(&host)) }))
    }

    /// Whether this host name certainly belongs to the node, so that DNS rebinding is impossible. [`ANY`] has no effect here.
    fn is_own(&self, name: &str) -> bool {
        let matches = |known: &String| {
            (known != ANY && known.eq_ignore_ascii_case(name))
                || (known.starts_with('.') && name.ends_with(known))
        };
        name == "localhost"
            || name.parse::<std::net::IpAddr>().is_ok()
            || self.hosts.iter().chain(&self.own_hosts).any(matches)
    }

    /// Adds the headers that allow web pages to read the response.
    pub(crate) fn allow(&self, origin: Option<&HeaderValue>, headers: &mut HeaderMap) {
        let origin = match origin {
            _ if self.origins.iter().any(|known| known == ANY) => HeaderValue::from_static(ANY),
            Some(origin) if contains(&self.origins, origin.to_str().unwrap_or_default()) => {
                origin.clone()
            }
            _ => return,
        };
        let allowed = [
            (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE"),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, "accept, content-type, authorization"),
        ];
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.extend(allowed.map(|(name, value)| (name, HeaderValue::from_static(value))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_compared_without_their_port() {
        let access = Access { hosts: vec!["a.b".into(), "::1".into()], ..Access::default() };
        for host in ["a.b", "a.b:2379", "[::1]:2379"] {
            assert!(access.refuse(Some(host)).is_none(), "{host}");
        }
        for host in [None, Some("evil"), Some("a.b.evil:2379")] {
            let refused = access.refuse(host).unwrap();
            assert_eq!(refused.status(), StatusCode::MISDIRECTED_REQUEST);
        }
    }

    const FIREFOX: &str = "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0";

    /// Checks a request without TLS. `headers` are `Host`, `Origin`, `Sec-Fetch-Site` and `User-Agent`, and empty if absent.
    fn check(origins: &[&str], path: &str, headers: [&str; 4]) -> Result<Sender, u16> {
        let origins = origins.iter().map(|&origin| origin.to_owned()).collect();
        let [host, origin, site, agent] =
            headers.map(|value| Some(value.as_bytes()).filter(|value| !value.is_empty()));
        let request = Provenance {
            is_tls: false,
            path: path.as_bytes(),
            host,
            origin,
            site,
            agent,
            has_own_header: false,
        };
        Access { origins, ..Access::default() }
            .check(&request)
            .map_err(|refusal| refusal.status().as_u16())
    }

    #[test]
    fn programs_may_use_any_name() {
        for agent in ["", "grpc-go/1.70.0", "Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4"] {
            assert_eq!(check(&[], "/v3/kv/put", ["any.name", "", "", agent]), Ok(Sender::Client));
        }
    }

    #[test]
    fn browsers_need_the_same_origin_and_a_known_host() {
        for (headers, expected) in [
            (["localhost:1", "http://localhost:1", "same-origin", FIREFOX], Ok(Sender::Client)),
            (["10.0.0.1:1", "", "", FIREFOX], Ok(Sender::Client)),
            (["localhost:1", "", "none", FIREFOX], Ok(Sender::Client)),
            (["localhost:1", "http://localhost:2", "", ""], Err(403)),
            (["localhost", "http://localhost:2", "same-origin", ""], Ok(Sender::Client)),
            (["localhost", "http://localhost:2", "", ""], Err(403)),
            (["localhost", "http://localhost.evil", "same-origin", ""], Err(403)),
            (["localhost:1", "null", "", ""], Err(403)),
            (["localhost:1", "", "cross-site", ""], Err(403)),
            (["localhost:1", "", "same-site", ""], Err(403)),
            (["evil:1", "http://evil:1", "", ""], Err(421)),
            (["evil:1", "", "", FIREFOX], Err(421)),
        ] {
            for path in [
                "/etcdserverpb.KV/Put",
                "/metrics",
                "/console/api/kv/put",
                "/console/settings.json",
            ] {
                assert_eq!(check(&[], path, headers), expected, "{path} {headers:?}");
            }
            assert!(check(&[], "/console/app.js", headers).is_ok());
        }
    }

    #[test]
    fn named_origins_are_served_without_the_certificate_and_without_the_console() {
        let from = |origin| ["node:1", origin, "cross-site", FIREFOX];
        for origins in [["http://app"], [ANY]] {
            assert_eq!(check(&origins, "/v3/kv/put", from("http://app")), Ok(Sender::OtherOrigin));
            assert!(check(&origins, "/console/api/kv/put", from("http://app")).is_err());
        }
        assert!(check(&["http://app"], "/v3/kv/put", from("http://evil")).is_err());
    }

    #[test]
    fn only_known_origins_are_allowed() {
        let allowed = |origins: &[&str], origin: Option<&'static str>| {
            let origins = origins.iter().map(|&origin| origin.to_owned()).collect();
            let mut headers = HeaderMap::new();
            let origin = origin.map(HeaderValue::from_static);
            Access { origins, ..Access::default() }.allow(origin.as_ref(), &mut headers);
            let found = headers.get(header::ACCESS_CONTROL_ALLOW_ORIGIN);
            found.map(|value| value.to_str().unwrap().to_owned())
        };
        assert_eq!(allowed(&["*"], None).as_deref(), Some("*"));
        assert_eq!(allowed(&["http://a"], Some("http://a")).as_deref(), Some("http://a"));
        assert_eq!(allowed(&["http://a"], Some("http://b")), None);
        assert_eq!(allowed(&["http://a"], None), None);
    }
}
