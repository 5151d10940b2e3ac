//! A blocking HTTP/1.1 client for Consul's API. It keeps its connection, and never repeats a request.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;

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
    /// Returns the parsed body. Fails unless the status is 200.
    pub fn success(self) -> Result<Value> {
        ensure!(self.status == 200, "status {}: {}", self.status, self.text);
        Ok(self.json)
    }
}

trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

/// A client of one server. It connects for its first call, and again after an error.
///
/// A path is relative to `/v1/`, unless it starts with a slash.
pub struct Client {
    address: SocketAddr,
    ca_file: Option<PathBuf>,
    headers: BTreeMap<String, String>,
    connection: Option<BufReader<Box<dyn Stream>>>,
}

impl Client {
    /// Returns a client without TLS and without a token.
    #[must_use]
    pub fn new(address: SocketAddr) -> Self {
        let headers = BTreeMap::from([("host".to_owned(), address.to_string())]);
        Self { address, ca_file: None, headers, connection: None }
    }

    /// Uses TLS, and trusts this authority.
    #[must_use]
    pub fn with_tls(mut self, ca_file: PathBuf) -> Self {
        self.ca_file = Some(ca_file);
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
            None => BufReader::new(self.connect()?),
        };
        let prefix = if path.starts_with('/') { "" } else { "/v1/" };
        let mut request = format!("{method} {prefix}{path} HTTP/1.1\r\n").into_bytes();
        for (name, value) in &self.headers {
            write!(request, "{name}: {value}\r\n")?;
        }
        write!(request, "content-length: {}\r\n\r\n", body.len())?;
        request.extend_from_slice(body);
        // A server may refuse a long body before it has read it. If there is no such answer, `receive` fails.
        let _may_be_closed = connection.get_mut().write_all(&request);
        self.connection = Some(connection);
        Ok(())
    }

    /// Waits for the answer to the request that was sent last.
    pub fn receive(&mut self) -> Result<Answer> {
        let mut connection = self.connection.take().context("no request was sent")?;
        let answer = read_answer(&mut connection)?;
        let is_closed = answer.headers.get("connection").is_some_and(|value| value == "close");
        if !is_closed && answer.status != 413 {
            self.connection = Some(connection);
        }
        Ok(answer)
    }

    fn connect(&self) -> Result<Box<dyn Stream>> {
        let socket = TcpStream::connect_timeout(&self.address, TIMEOUT)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        let Some(ca_file) = &self.ca_file else { return Ok(Box::new(socket)) };
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca_file)?)?;
        let config = ClientConfig::builder_with_provider(crate::chains::provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let tls = ClientConnection::new(Arc::new(config), self.address.ip().into())?;
        Ok(Box::new(StreamOwned::new(tls, socket)))
    }
}

fn read_answer(reader: &mut impl BufRead) -> Result<Answer> {
    let status = read_line(reader)?.split(' ').nth(1).context("no status")?.parse()?;
    let mut headers = BTreeMap::new();
    while let Some((name, value)) = read_line(reader)?.split_once(':') {
        headers.insert(name.to_lowercase(), value.trim().to_owned());
    }
    let mut body = Vec::new();
    if let Some(length) = headers.get("content-length") {
        body.resize(length.parse()?, 0);
        reader.read_exact(&mut body)?;
    } else if headers.contains_key("transfer-encoding") {
        body = read_chunks(reader)?;
    } else {
        reader.read_to_end(&mut body)?;
    }
    Ok(Answer {
        status,
        index: headers.get("x-consul-index").map(|index| index.parse()).transpose()?,
        headers,
        text: String::from_utf8_lossy(&body).into_owned(),
        json: serde_json::from_slice(&body).unwrap_or_default(),
    })
}

fn read_chunks(reader: &mut impl BufRead) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let mut chunk = vec![0; usize::from_str_radix(&read_line(reader)?, 16)?];
        reader.read_exact(&mut chunk)?;
        read_line(reader)?;
        if chunk.is_empty() {
            return Ok(body);
        }
        body.append(&mut chunk);
    }
}

fn read_line(reader: &mut impl BufRead) -> Result<String> {
    let mut line = String::new();
    ensure!(reader.read_line(&mut line)? > 0, "the server has closed the connection");
    Ok(line.trim_end().to_owned())
}
