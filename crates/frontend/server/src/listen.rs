//! Listening sockets.
//!
//! There is one listening socket per address. The acceptor assigns each connection to the frontend thread with the
//! fewest connections.
//!
//! With SO_REUSEPORT, each frontend thread could accept its own connections. But the kernel distributes them by a hash,
//! and gRPC clients keep a few long-lived connections, so one thread would often get most of them. SO_REUSEPORT would
//! also allow a second server to listen on the same port without an error.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use consul::DnsPort;
use net::tls::{Acceptor, TlsError};
use net::{Reserved, Url};

use crate::config::ServerConfig;
use crate::frontend::Purpose;

/// Why the server cannot listen on a URL.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The URL requires TLS, but there is no certificate.
    #[error("cannot listen on {0}: TLS needs a certificate and its key (--cert-file, --key-file)")]
    NoCertificate(Url),
    /// The certificates cannot be used.
    #[error("cannot use TLS for clients: {0}")]
    Tls(#[from] TlsError),
    /// The operating system returned an error. For example, the port is in use.
    #[error("cannot listen on {url}: {source}")]
    Socket {
        /// The URL.
        url: Url,
        /// The error.
        source: io::Error,
    },
    /// An address for DNS cannot be used.
    #[error("cannot listen on {0} (--listen-dns): {1}")]
    Dns(SocketAddr, #[source] io::Error),
}

/// The addresses of a server, reserved before it starts. They refuse connections until [`Server::serve`] is called.
///
/// [`Server::serve`]: crate::Server::serve
#[derive(Debug)]
pub struct Sockets {
    pub(crate) reserved: Vec<Port>,
    pub(crate) dns: Vec<DnsPort>,
    pub(crate) tls: Option<Acceptor>,
}

/// One of the addresses.
#[derive(Debug)]
pub(crate) struct Port {
    pub(crate) reserved: Reserved,
    pub(crate) purpose: Purpose,
    pub(crate) tls: bool,
    /// The only keyspace that it serves, if it is for one.
    pub(crate) keyspace: Option<Arc<str>>,
}

impl Sockets {
    /// Reserves all addresses on which the server has to listen, and reads the certificates.
    ///
    /// # Errors
    /// If an address or a certificate cannot be used.
    pub fn bind(config: &ServerConfig) -> Result<Self, ListenError> {
        let clients = match config.listen_http_urls.is_empty() {
            true => Purpose::Clients,
            false => Purpose::Grpc,
        };
        let tls = config.tls.as_ref().map(Acceptor::new).transpose()?;
        let mut reserved = Vec::new();
        let general = [
            (&config.listen_client_urls, clients),
            (&config.listen_http_urls, Purpose::Http),
            (&config.listen_metrics_urls, Purpose::Metrics),
            (&config.consul.listen_urls, Purpose::Consul),
        ];
        let urls = general.into_iter();
        let urls = urls.flat_map(|(urls, purpose)| urls.iter().map(move |url| (url, purpose)));
        for (url, purpose) in urls {
            if url.tls && tls.is_none() {
                return Err(ListenError::NoCertificate(url.clone()));
            }
            let failed = |source| ListenError::Socket { url: url.clone(), source };
            let port = |reserved| Port { reserved, purpose, tls: url.tls, keyspace: None };
            reserved.extend(Reserved::all(url).map_err(failed)?.into_iter().map(port));
        }
        let bind_dns =
            |&address| DnsPort::bind(address).map_err(|error| ListenError::Dns(address, error));
        let dns = config.consul.listen_dns.iter().map(bind_dns).collect::<Result<_, _>>()?;
        Ok(Self { reserved, dns, tls })
    }

    /// The TCP addresses for these purposes.
    pub(crate) fn addresses(&self, wanted: &[Purpose]) -> Vec<SocketAddr> {
        let of_purpose = self.reserved.iter().filter(|port| wanted.contains(&port.purpose));
        of_purpose.filter_map(|port| port.reserved.address()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_is_an_error() {
        let bind = |url: &str| {
            let config = ServerConfig {
                listen_client_urls: vec![url.parse().unwrap()],
                ..ServerConfig::default()
            };
            let sockets = Sockets::bind(&config)?;
            sockets.reserved[0].reserved.listen().unwrap();
            Ok::<_, ListenError>(sockets)
        };
        let first = bind("http://127.0.0.1:0").unwrap();
        let url = format!("http://{}", first.addresses(&[Purpose::Clients])[0]);
        let error = bind(&url).unwrap_err().to_string();
        assert!(error.contains("in use") && error.contains(&url), "{error}");
        drop(first);
        bind(&url).unwrap();
    }
}
