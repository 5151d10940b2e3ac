//! The listeners and protocols of the server.

use std::num::NonZeroUsize;
use std::time::Duration;

use api::ApiConfig;
use net::{Host, Url};

use crate::access::Access;
use crate::connection::INDEXED_FIELDS;
use crate::grpc::metadata::KNOWN_HEADERS;

/// The flow-control window with which a stream begins.
const FIRST_WINDOW_BYTES: u32 = 64 << 10;

/// The listeners and protocols of the server. If etcd has the same setting, the default is the same.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// The settings and limits that apply to all protocols.
    pub api: ApiConfig,
    /// The URLs on which to serve clients, such as `http://host:port`.
    pub listen_client_urls: Vec<Url>,
    /// The URLs on which to serve only plain HTTP (health, version, metrics). If there are any, `listen_client_urls`
    /// serve only gRPC.
    pub listen_http_urls: Vec<Url>,
    /// Additional URLs that serve only metrics and health checks.
    pub listen_metrics_urls: Vec<Url>,
    /// The listeners and limits of service discovery.
    pub consul: consul::ConsulConfig,
    /// Whether the URLs for clients serve metrics and health checks over plain HTTP, too.
    pub metrics_on_client_urls: bool,
    /// Whether `/version` needs no credentials even while authentication is enabled, as in etcd.
    pub public_version: bool,
    /// While the process has allocated more than this, the keyspace whose clients hold the most loses connections. Only on Linux.
    pub process_bytes_max: u64,
    /// While reads wait for memory, the server closes connections that receive their large responses more slowly than this.
    pub read_bytes_per_s_min: u64,
    /// The certificates for all URLs that use TLS.
    pub tls: Option<net::tls::Settings>,
    /// The log warns about certificates that expire within this time, also about those for peers.
    pub cert_expiry_warning: Duration,
    /// Whether to serve the API as JSON, too.
    pub json_gateway: bool,
    /// Whether to serve the web console.
    pub console: bool,
    /// The hosts and origins that may use plain HTTP.
    pub access: Access,
    /// The number of frontend threads. Each serves a part of the connections.
    pub frontend_threads: NonZeroUsize,
    /// The limits and the keepalive of HTTP/2 connections. Its `header_timeout` also applies to the first bytes of any connection.
    /// The server depends on the lists of headers that the default has.
    pub http2: http2::Config,
    /// How long to wait for running calls when the server stops.
    pub drain_timeout: Duration,
}

impl Default for ServerConfig {
    fn default() -> ServerConfig {
        ServerConfig {
            api: ApiConfig::default(),
            listen_client_urls: vec![Url {
                tls: false,
                host: Host::Tcp { name: "localhost".to_owned(), port: 2379 },
            }],
            listen_http_urls: Vec::new(),
            cert_expiry_warning: Duration::from_secs(30 * 24 * 60 * 60),
            listen_metrics_urls: Vec::new(),
            consul: consul::ConsulConfig::default(),
            metrics_on_client_urls: true,
            public_version: true,
            process_bytes_max: u64::MAX,
            read_bytes_per_s_min: 512 << 10,
            tls: None,
            json_gateway: true,
            console: false,
            access: Access::default(),
            frontend_threads: NonZeroUsize::MIN,
            http2: http2::Config {
                // A request that waits for memory must neither hold much, nor block the other streams of its connection.
                stream_window_bytes: FIRST_WINDOW_BYTES,
                connection_window_bytes: 1 << 30,
                // The memory for clients bounds the queued responses. A large list must not fail the other calls of its connection.
                queued_bytes_max: usize::MAX,
                known_headers: KNOWN_HEADERS,
                keep_other_headers: false,
                indexed_fields: INDEXED_FIELDS,
                ..http2::Config::default()
            },
            drain_timeout: Duration::from_secs(5),
        }
    }
}
