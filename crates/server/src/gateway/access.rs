//! Which hosts and origins may use plain HTTP.
//!
//! Without TLS, the server can refuse requests whose `Host` header it does not know (`--host-whitelist`). This protects
//! a member from web pages that use a DNS name of their own for its address (DNS rebinding). Response headers tell
//! browsers which other web pages may read the responses (CORS, `--cors`).

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use crate::http::error_page;

/// Accepts everything, as a host or as an origin.
pub const ANY: &str = "*";

/// The hosts and origins that may use plain HTTP. [`ANY`] accepts all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    /// The accepted values of `Host`, without a port. An empty list accepts all.
    pub hosts: Vec<String>,
    /// The origins of web pages that may read responses.
    pub origins: Vec<String>,
    /// The names under which the console works without TLS, in addition to addresses, `localhost` and the names in `hosts`. One that
    /// begins with a dot stands for all names below it.
    pub own_hosts: Vec<String>,
}

impl Default for Access {
    fn default() -> Access {
        Access { hosts: vec![ANY.to_owned()], origins: vec![ANY.to_owned()], own_hosts: Vec::new() }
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

impl Access {
    /// Returns the response to a request that must be refused because of its host.
    pub(crate) fn refuse(&self, host: Option<&str>) -> Option<Response<Bytes>> {
        let name = name_of(host.unwrap_or_default());
        (!self.hosts.is_empty() && !contains(&self.hosts, name)).then(|| unknown_host(name))
    }

    /// Whether a request comes from a web page that `origins` does not name. [`ANY`] names none.
    pub(crate) fn has_unnamed_origin(&self, headers: &HeaderMap) -> bool {
        headers
            .get(header::ORIGIN)
            .is_some_and(|origin| self.origins.iter().all(|known| origin != known))
    }

    /// Refuses the requests of other web pages, also if they use a name of their own for this node. With TLS, the browser has
    /// checked the name. [`ANY`] has no effect here.
    pub(crate) fn refuse_other_sites(
        &self,
        tls: bool,
        headers: &HeaderMap,
    ) -> Option<Response<Bytes>> {
        let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
        let host = text(header::HOST).unwrap_or_default();
        let name = name_of(host);
        let matches = |known: &String| {
            (known != ANY && known.eq_ignore_ascii_case(name))
                || (known.starts_with('.') && name.ends_with(known))
        };
        let is_literal = name == "localhost" || name.parse::<std::net::IpAddr>().is_ok();
        if !(tls || is_literal || self.hosts.iter().chain(&self.own_hosts).any(matches)) {
            return Some(unknown_host(name));
        }
        // A proxy may have ended TLS.
        let is_own = |origin: &str| {
            origin.strip_prefix("https://").or(origin.strip_prefix("http://").filter(|_| !tls))
                == Some(host)
        };
        let is_foreign = !text(header::ORIGIN).is_none_or(is_own);
        is_foreign.then(|| {
            error_page(
                StatusCode::FORBIDDEN,
                "the request comes from another site; a proxy must pass on the header Host",
            )
        })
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
