//! A blocking HTTP/1.1 client for Consul's API. It keeps its connection, and never retries a request.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use launch::http::{self, Connection, Response};
use net::tls::Identity;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio_rustls::TlsConnector;

use crate::shell::TIMEOUT;

/// The response to a call.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The HTTP status.
    pub status: u16,
    /// The header `X-Consul-Index`.
    pub index: Option<u64>,
    /// All headers, with their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// The body.
    pub text: String,
    /// The parsed body, or null if it is not JSON.
    pub json: Value,
}

impl Answer {
    fn new(response: &Response) -> Result<Self> {
        let mut headers = BTreeMap::new();
        for (name, value) in &response.headers {
            headers.insert(name.to_string(), String::from_utf8(value.as_bytes().to_vec())?);
        }
        Ok(Self {
            status: response.status.as_u16(),
            index: headers.get("x-consul-index").map(|index| index.parse()).transpose()?,
            headers,
            text: String::from_utf8_lossy(&response.body).into_owned(),
            json: serde_json::from_slice(&response.body).unwrap_or_default(),
        })
    }

    /// Returns the parsed body. Fails unless the status is 200.
    pub fn success(self) -> Result<Value> {
        ensure!(self.status == 200, "status {}: {}", self.status, self.text);
        Ok(self.json)
    }
}

/// A client of one server. It connects for its first call, and again after an error.
///
/// A path is relative to `/v1/`, unless it starts with a slash.
pub struct Client {
    address: SocketAddr,
    ca_file: Option<PathBuf>,
    identity: Option<Identity>,
    headers: BTreeMap<String, String>,
    connection: Option<Connection>,
}

impl Client {
    /// Returns a client without TLS and without a token.
    #[must_use]
    pub fn new(address: SocketAddr) -> Self {
        let headers = BTreeMap::from([("host".to_owned(), address.to_string())]);
        Self { address, ca_file: None, identity: None, headers, connection: None }
    }

    /// Uses TLS, and trusts this authority.
    #[must_use]
    pub fn with_tls(mut self, ca_file: PathBuf) -> Self {
        self.ca_file = Some(ca_file);
        self
    }

    /// Presents a certificate, if it uses TLS.
    #[must_use]
    pub fn with_identity(mut self, identity: Identity) -> Self {
        self.identity = Some(identity);
        self
    }

    /// Sends a token with each call.
    #[must_use]
    pub fn with_token(self, token: &str) -> Self {
        self.with_header("x-consul-token", token)
    }

    /// Sends a header with each call. It may replace `Host`.
    #[must_use]
    pub fn with_header(mut self, name: &str, value: &str) -> Self {
        self.headers.insert(name.to_lowercase(), value.to_owned());
        self
    }

    /// Sends a GET.
    pub fn get(&mut self, path: &str) -> Result<Answer> {
        self.call("GET", path, b"")
    }

    /// Sends a PUT. The body is a text or a JSON value.
    pub fn put(&mut self, path: &str, body: impl Display) -> Result<Answer> {
        self.call("PUT", path, body.to_string().as_bytes())
    }

    /// Sends a DELETE.
    pub fn delete(&mut self, path: &str) -> Result<Answer> {
        self.call("DELETE", path, b"")
    }

    /// Sends a GET that must succeed, and returns its JSON.
    pub fn read(&mut self, path: &str) -> Result<Value> {
        self.get(path)?.success().with_context(|| format!("GET {path}"))
    }

    /// Sends a PUT that must succeed, and returns its JSON.
    pub fn write(&mut self, path: &str, body: impl Display) -> Result<Value> {
        self.put(path, body)?.success().with_context(|| format!("PUT {path}"))
    }

    /// Sends a request, and waits for its answer.
    pub fn call(&mut self, method: &str, path: &str, body: &[u8]) -> Result<Answer> {
        let answer = self.send(method, path, body).and_then(|()| self.receive());
        answer.with_context(|| format!("{method} {path} at {}", self.address))
    }

    /// Sends a request without waiting, such as a blocking query. [`Client::receive`] must follow.
    pub fn send(&mut self, method: &str, path: &str, body: &[u8]) -> Result<()> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect()?,
        };
        let prefix = if path.starts_with('/') { "" } else { "/v1/" };
        let headers: Vec<_> =
            self.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        connection.send(http::request(method, &format!("{prefix}{path}"), &headers, body)?)?;
        self.connection = Some(connection);
        Ok(())
    }

    /// Waits for the answer to the request that was sent last.
    pub fn receive(&mut self) -> Result<Answer> {
        let mut connection = self.connection.take().context("no request was sent")?;
        let answer = Answer::new(&connection.receive()?)?;
        let is_closed = answer.headers.get("connection").is_some_and(|value| value == "close");
        if !is_closed && answer.status != 413 {
            self.connection = Some(connection);
        }
        Ok(answer)
    }

    fn connect(&self) -> Result<Connection> {
        let socket = http::connect(self.address);
        let Some(ca_file) = &self.ca_file else { return Connection::open(socket, TIMEOUT) };
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca_file)?)?;
        let config = ClientConfig::builder_with_provider(crate::chains::provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let config = match &self.identity {
            Some(Identity { cert_file, key_file }) => config.with_client_auth_cert(
                vec![CertificateDer::from_pem_file(cert_file)?],
                PrivateKeyDer::from_pem_file(key_file)?,
            )?,
            None => config.with_no_client_auth(),
        };
        let connector = TlsConnector::from(Arc::new(config));
        let name = self.address.ip().into();
        Connection::open(async move { Ok(connector.connect(name, socket.await?).await?) }, TIMEOUT)
    }
}
