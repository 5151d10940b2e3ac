//! Determines the keyspace of a call. The first of these that names one decides:
//!
//! 1. the listener of the connection
//! 2. the server name of TLS, or else the authority of the request, if it is directly below the keyspace domain
//! 3. the header `quorate-keyspace`
//!
//! Otherwise the call uses `default`. A header that contradicts the address is an error, because its client expects
//! another keyspace. The client's certificate may restrict the choice. A certificate that permits `default` also permits
//! the catalog, because both keyspaces have the same administrators. A certificate that names no keyspace needs the
//! [consent of the selected one](crate::unscoped).

use std::borrow::Cow;
use std::sync::Arc;

use catalog::{DEFAULT_KEYSPACE, SYSTEM_KEYSPACE};
use keyspace::Code;

use crate::failure::Failure;

/// The properties of a connection that select or restrict the keyspace of its calls.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selector {
    /// The keyspace that the listener or the server name selects.
    pub(crate) fixed: Option<Arc<str>>,
    /// The keyspaces to which the certificate is restricted. Empty if it names none, or if there is no certificate.
    pub(crate) allowed: Arc<[String]>,
    /// The common name of a certificate that names no keyspace.
    pub(crate) unscoped: Option<Arc<str>>,
}

/// The result of a selection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Selected<'a> {
    pub(crate) name: Cow<'a, str>,
    /// Whether the address has selected it, so that other addresses of the cluster lead to other keyspaces.
    pub(crate) by_address: bool,
}

/// The keyspace that a host name selects. It may have a port.
pub(crate) fn of_host(host: &str, domain: Option<&str>) -> Option<String> {
    let domain = domain?;
    let host = host.split(':').next()?.trim_end_matches('.');
    let (label, rest) = host.split_once('.')?;
    rest.eq_ignore_ascii_case(domain).then(|| label.to_ascii_lowercase())
}

/// Whether an address or a certificate for the keyspace `granted` permits the use of `wanted`.
fn includes(granted: &str, wanted: &str) -> bool {
    granted == wanted || (granted, wanted) == (DEFAULT_KEYSPACE, SYSTEM_KEYSPACE)
}

impl Selector {
    /// Whether the certificate permits the calls of administrators.
    pub(crate) fn may_administer(&self) -> bool {
        self.allowed.is_empty() || self.allowed.iter().any(|name| includes(name, SYSTEM_KEYSPACE))
    }

    /// Selects the keyspace of a request with this authority and this value of `quorate-keyspace`.
    pub(crate) fn select<'a>(
        &'a self,
        domain: Option<&str>,
        authority: Option<&[u8]>,
        header: Option<&'a [u8]>,
    ) -> Result<Selected<'a>, Failure> {
        self.select_or(domain, authority, header, DEFAULT_KEYSPACE)
    }

    /// Like [`Selector::select`], with another keyspace than `default` for a request that selects none.
    pub(crate) fn select_or<'a>(
        &'a self,
        domain: Option<&str>,
        authority: Option<&[u8]>,
        header: Option<&'a [u8]>,
        fallback: &'a str,
    ) -> Result<Selected<'a>, Failure> {
        let of_authority = || of_host(str::from_utf8(authority?).ok()?, domain).map(Cow::Owned);
        let of_address = self.fixed.as_deref().map(Cow::Borrowed);
        let of_address = of_address.or_else(|| domain.and_then(|_| of_authority()));
        let of_header = header.map(String::from_utf8_lossy);
        for name in of_address.iter().chain(&of_header) {
            catalog::check_keyspace_name(name)?;
        }
        if let Some((served, wanted)) = of_address.as_ref().zip(of_header.as_ref())
            && !includes(served, wanted)
        {
            let text = format!("quorate: this address serves keyspace {served}, not {wanted}");
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        let by_address = of_address.is_some();
        let name = of_header.or(of_address).unwrap_or(Cow::Borrowed(fallback));
        if !self.allowed.is_empty() && !self.allowed.iter().any(|allowed| includes(allowed, &name))
        {
            let text = format!("quorate: the certificate is not valid for keyspace {name}");
            return Err(Failure::new(Code::PermissionDenied, text));
        }
        Ok(Selected { name, by_address })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(selector: &Selector, authority: &str, header: Option<&str>) -> Result<String, Code> {
        let (authority, header) = (Some(authority.as_bytes()), header.map(str::as_bytes));
        let selected = selector.select(Some("etcd.example"), authority, header);
        selected.map(|selected| selected.name.into_owned()).map_err(|status| status.code)
    }

    #[test]
    fn the_listener_precedes_the_host_and_the_header() {
        let open = Selector::default();
        let fixed = Selector { fixed: Some("a".into()), ..Selector::default() };
        let restricted = Selector { allowed: ["b".to_owned()].into(), ..Selector::default() };
        for (selector, authority, header, expected) in [
            (&open, "localhost:2379", None, Ok("default")),
            (&open, "etcd.example", None, Ok("default")),
            (&open, "b.other.etcd.example", None, Ok("default")),
            (&open, "B.Etcd.Example.:2379", None, Ok("b")),
            (&open, "localhost", Some("c"), Ok("c")),
            (&open, "localhost", Some(""), Err(Code::InvalidArgument)),
            (&open, "b.etcd.example", Some("c"), Err(Code::InvalidArgument)),
            (&fixed, "b.etcd.example", None, Ok("a")),
            (&fixed, "localhost", Some("a"), Ok("a")),
            (&fixed, "localhost", Some("default"), Err(Code::InvalidArgument)),
            (&fixed, "localhost", Some("system"), Err(Code::InvalidArgument)),
            (&open, "default.etcd.example", Some("system"), Ok("system")),
            (&restricted, "localhost", Some("system"), Err(Code::PermissionDenied)),
            (&restricted, "b.etcd.example", None, Ok("b")),
            (&restricted, "localhost", None, Err(Code::PermissionDenied)),
        ] {
            let found = select(selector, authority, header);
            assert_eq!(found, expected.map(str::to_owned), "{authority} {header:?}");
        }
    }
}
