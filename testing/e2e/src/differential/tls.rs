//! Connections with TLS: random certificates, versions and cipher suites.
//!
//! Both servers require a certificate of a client, and know which ones are revoked. The test compares whether they accept
//! a connection, and their responses. It does not compare the reason of a refusal, because a client that sends its
//! request at once may receive a reset instead of the reason.

use std::sync::Arc;

use anyhow::{Error, Result};
use client::{Client, Config, Get};
use net::tls::{CipherSuites, Connector, Version, Versions};
use tonic::Code;

use crate::certificates::Files;
use crate::random::Rng;
use crate::rpc::RpcError;

/// The host for TLS. The port of a keyspace has one scheme on each host, and 127.0.0.1 is for clients without TLS.
const HOST: &str = "127.0.0.2";
/// The names of the certificates. Without a name, the client has none.
const CERTIFICATES: [Option<&str>; 6] =
    [Some("alice"), Some("alice"), Some("bob"), Some("expired"), Some("untrusted"), None];
const VERSIONS: [(Version, Version); 3] = [
    (Version::Tls12, Version::Tls13),
    (Version::Tls12, Version::Tls12),
    (Version::Tls13, Version::Tls13),
];
/// Cipher suites for TLS 1.2. The key of the server fits the first four.
const SUITES: [&str; 5] = [
    "",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
];

/// A connection on which a client reads a key.
#[derive(Debug, Clone, PartialEq)]
pub struct Connection {
    certificate: Option<&'static str>,
    trusts_server: bool,
    versions: (Version, Version),
    suites: &'static str,
    uses_tls: bool,
}

/// Chooses a connection.
pub(super) fn generate(rng: &mut Rng) -> Connection {
    Connection {
        certificate: rng.choose(&CERTIFICATES),
        trusts_server: !rng.one_in(8),
        versions: rng.choose(&VERSIONS),
        suites: rng.choose(&SUITES),
        uses_tls: !rng.one_in(20),
    }
}

/// The flags of a server that listens with TLS on `port` of [`HOST`].
pub(super) fn flags(files: &Files, client_port: u16, port: u16) -> Vec<String> {
    let flags = format!(
        "--listen-client-urls=http://127.0.0.1:{client_port},https://{HOST}:{port} --cert-file=@server.crt \
         --key-file=@server.key --client-cert-auth --trusted-ca-file=@ca.crt --client-crl-file=@crl"
    );
    files.flags(&flags)
}

/// Reads a key on a new connection, and describes the response.
pub(super) async fn send(
    files: &Files,
    port: u16,
    connection: &Connection,
) -> Result<Result<String, RpcError>> {
    let mut settings = files.client(connection.certificate);
    if !connection.trusts_server {
        settings.trusted_ca_file = Some(files.path("alice.crt"));
    }
    let (min, max) = connection.versions;
    settings.versions = Versions { min, max };
    let suites = Some(connection.suites).filter(|name| !name.is_empty());
    settings.cipher_suites = CipherSuites::by_names(suites).map_err(Error::msg)?;
    let scheme = if connection.uses_tls { "https" } else { "http" };
    let mut config = Config::new([format!("{scheme}://{HOST}:{port}")])?;
    config.tls = Some(Arc::new(Connector::new(&settings)?));
    config.attempts_max = 1;
    Ok(match Client::new(config).get(Get::key("a")).await {
        Ok(response) => Ok(format!("{} keys: {:?}", response.count, response.kvs)),
        Err(error) => Err(RpcError {
            code: Code::Unauthenticated,
            message: error.status().map_or("TLS: refused".to_owned(), ToString::to_string),
        }),
    })
}
