//! The URLs of servers.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// The address of a server, and whether it uses TLS.
///
/// `http://host:port` and `https://host:port` are TCP ports, `unix://path` and `unixs://path` are unix sockets. Like
/// etcd, a unix socket may also have the form `unix://host:port`, which is a file of that name in the working directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    /// Whether the scheme is `https` or `unixs`.
    pub tls: bool,
    /// Where the server listens.
    pub host: Host,
}

/// Where a server listens.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    /// A TCP port.
    Tcp {
        /// A host name or an IP address, without brackets.
        name: String,
        /// The port.
        port: u16,
    },
    /// A unix socket.
    Unix(PathBuf),
}

/// A string is not the URL of a server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("URL {url:?}: {reason}")]
pub struct UrlError {
    url: String,
    reason: &'static str,
}

impl Url {
    /// Whether only this machine can reach it.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.name().is_none_or(|name| {
            name == "localhost" || name.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
        })
    }

    /// The host name or IP address, or `None` for a unix socket.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match &self.host {
            Host::Tcp { name, .. } => Some(name),
            Host::Unix(_) => None,
        }
    }

    /// Parses URLs that are separated by commas. Spaces and empty items do not count.
    ///
    /// # Errors
    /// If the list is empty, or if a URL is invalid.
    pub fn list(text: &str) -> Result<Vec<Self>, UrlError> {
        let items: Vec<&str> = text.split(',').filter(|item| !item.trim().is_empty()).collect();
        if items.is_empty() {
            return Err(UrlError { url: text.to_owned(), reason: "expected at least one URL" });
        }
        items.into_iter().map(str::parse).collect()
    }
}

impl FromStr for Url {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let bad = |reason| UrlError { url: text.to_owned(), reason };
        let expected = "expected http://host:port, https://host:port or unix://path";
        let (scheme, rest) = text.trim().split_once("://").ok_or_else(|| bad(expected))?;
        let tls = matches!(scheme, "https" | "unixs");
        match scheme {
            "http" | "https" => {}
            "unix" | "unixs" if rest.is_empty() => return Err(bad("missing path")),
            "unix" | "unixs" => return Ok(Self { tls, host: Host::Unix(rest.into()) }),
            _ => return Err(bad("the scheme must be http, https, unix or unixs")),
        }
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        if rest.contains(['/', '?', '#', '@']) {
            return Err(bad("must contain only a host and a port"));
        }
        let (name, port) = rest.rsplit_once(':').ok_or_else(|| bad("missing port"))?;
        let port = port.parse().map_err(|_| bad("invalid port"))?;
        let name = match name.strip_prefix('[').and_then(|name| name.strip_suffix(']')) {
            Some(address) => address,
            None if name.contains([':', '[', ']']) => {
                return Err(bad("an IPv6 address needs brackets, like [::1]"));
            }
            None => name,
        };
        if name.is_empty() {
            return Err(bad("missing host"));
        }
        Ok(Self { tls, host: Host::Tcp { name: name.to_owned(), port } })
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secure = if self.tls { "s" } else { "" };
        match &self.host {
            Host::Tcp { name, port } if name.contains(':') => {
                write!(f, "http{secure}://[{name}]:{port}")
            }
            Host::Tcp { name, port } => write!(f, "http{secure}://{name}:{port}"),
            Host::Unix(path) => write!(f, "unix{secure}://{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_tcp_ports_or_unix_sockets() {
        for good in [
            "http://localhost:2379",
            "https://10.0.0.1:1",
            "http://[::1]:2380",
            "unix:///run/quorate.sock",
            "unixs://localhost:2379",
        ] {
            assert_eq!(good.parse::<Url>().unwrap().to_string(), good);
        }
        assert_eq!("http://a:1/".parse::<Url>().unwrap().to_string(), "http://a:1");
        for bad in [
            "",
            "a:1",
            "ftp://a:1",
            "http://a",
            "http://:1",
            "http://a:x",
            "http://a:99999",
            "http://a:1/b",
            "http://u@a:1",
            "http://::1:2",
            "unix://",
        ] {
            assert!(bad.parse::<Url>().is_err(), "{bad}");
        }
        assert_eq!(Url::list("http://a:1,http://b:2").unwrap().len(), 2);
        assert!(Url::list("").is_err());
        assert!(Url::list(" , ").is_err());
        assert_eq!(Url::list("http://a:1 ,, http://b:2, ").unwrap().len(), 2);
    }
}
