//! TLS for servers and their clients, with the meaning of etcd's options.
//!
//! The files are read again for the next connection when they have changed. Existing connections continue. If the new
//! files are invalid, for example because a certificate does not belong to its key yet, the previous ones stay in use,
//! and [`Acceptor::failures`] and [`Connector::failures`] say why.

mod armor;
mod ciphers;
mod expiry;
mod files;
mod issue;
mod reload;
mod repeats;
mod verify;
mod x509;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use rustls::server::NoServerSessionStorage;
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};
use tokio_util::either::Either;

use crate::stream::{self, Socket, Stream};
use crate::url::Url;
use reload::Reloaded;
use repeats::Repeats;
use verify::{RevocationLists, Verifier, explained};

pub use ciphers::{CipherSuiteError, CipherSuites, UnknownVersion, Version, Versions};
pub use expiry::{Expiry, ExpiryWarnings};
pub use issue::{Authority, IssueError, Issued, Purpose, self_signed};
pub use reload::ReloadFailure;
pub use verify::Rejection;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub use x509::fuzzing;
pub use x509::{Certificate, date};

/// A certificate chain and its private key, in PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The certificate, followed by those of intermediate authorities.
    pub cert_file: PathBuf,
    /// The private key: PKCS #8, PKCS #1 or SEC1.
    pub key_file: PathBuf,
}

/// Which certificates are accepted in addition to the check of their authority. Empty lists allow all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Allowed {
    /// The common name must be one of these.
    pub common_names: Vec<String>,
    /// The certificate must be valid for one of these host names or IP addresses.
    pub host_names: Vec<String>,
}

/// How a client checks the identity of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Expected {
    /// The certificate is valid for the host in the URL.
    #[default]
    UrlHost,
    /// The certificate is valid for this name.
    Name(String),
    /// Any certificate is accepted, so an attacker can read and change everything.
    Anything,
}

/// The files and rules for TLS of one kind of connections. Each field corresponds to an option of etcd.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// What this process presents. Required for a server.
    pub identity: Option<Identity>,
    /// What this process presents to servers, if it is not `identity`.
    pub client_identity: Option<Identity>,
    /// The certificates of trusted authorities. Without this file, those of the operating system are trusted.
    pub trusted_ca_file: Option<PathBuf>,
    /// Revoked certificates (CRL), in DER or PEM. Checked by serial number, like in etcd.
    pub crl_file: Option<PathBuf>,
    /// Whether clients must present a certificate. With a `trusted_ca_file` they always must.
    pub client_cert_auth: bool,
    /// Which certificates are accepted.
    pub allowed: Allowed,
    /// How to check the identity of servers.
    pub expected: Expected,
    /// The accepted versions of TLS.
    pub versions: Versions,
    /// The accepted cipher suites for TLS 1.2.
    pub cipher_suites: CipherSuites,
}

/// TLS cannot be used with these settings or files.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {path}: {reason}", path = path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The problem.
        reason: String,
    },
    /// A server has no certificate.
    #[error("a TLS server needs a certificate and its key")]
    NoIdentity,
    /// The settings contradict each other.
    #[error("{0}")]
    Rustls(#[from] rustls::Error),
    /// There is no trust bundle, and nothing to replace it.
    #[error("the operating system trusts no authority: name a file with trusted authorities")]
    NoAuthorities,
}

impl TlsError {
    fn file(path: &Path, reason: impl ToString) -> Self {
        Self::File { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// A configuration of rustls, and when the certificates in it expire.
struct Loaded<T> {
    config: Arc<T>,
    expiries: Vec<Expiry>,
}

/// What one end of connections reads from its files.
#[derive(Debug)]
struct Side<T> {
    loaded: Reloaded<Loaded<T>>,
    revoked: RevocationLists,
}

impl<T: 'static> Side<T> {
    fn new(
        settings: &Settings,
        load: fn(&Settings, &RevocationLists) -> Result<Loaded<T>, TlsError>,
    ) -> Result<Self, TlsError> {
        let read = |file: PathBuf| Reloaded::new(vec![file.clone()], move || files::revoked(&file));
        let revoked = settings.crl_file.clone().map(read).transpose()?.map(Arc::new);
        let own = settings.clone();
        let lists = revoked.clone();
        Ok(Self { loaded: Reloaded::new(settings.files(), move || load(&own, &lists))?, revoked })
    }

    fn get(&self) -> Arc<Loaded<T>> {
        self.loaded.get()
    }

    fn failures(&self) -> Vec<ReloadFailure> {
        let of_lists = self.revoked.as_deref().and_then(Reloaded::failure);
        self.loaded.failure().into_iter().chain(of_lists).collect()
    }
}

/// Accepts TLS connections.
#[derive(Debug)]
pub struct Acceptor(Side<ServerConfig>, Repeats);

/// Opens connections, with TLS if the URL requires it.
#[derive(Debug)]
pub struct Connector {
    /// `None` refuses URLs that require TLS.
    config: Option<Side<ClientConfig>>,
    expected: Expected,
}

impl Acceptor {
    /// Reads the files.
    ///
    /// # Errors
    /// If a file is missing or invalid.
    pub fn new(settings: &Settings) -> Result<Self, TlsError> {
        Ok(Self(Side::new(settings, Settings::server)?, Repeats::default()))
    }

    /// Performs the handshake with a client. It does not end by itself if the client sends nothing.
    ///
    /// # Errors
    /// If the client does not speak TLS, or if its certificate is not accepted.
    pub async fn accept(&self, socket: Socket) -> io::Result<Stream> {
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::clone(&self.0.get().config));
        Ok(Either::Right(Box::new(explained(acceptor.accept(socket)).await?.into())))
    }

    /// Whether an error of [`Acceptor::accept`] belongs into the log. It does not if the client has closed the connection,
    /// like a port scan, or if its address was refused for the same reason within a minute.
    #[must_use]
    pub fn is_worth_logging(&self, from: crate::Remote, error: &io::Error) -> bool {
        let address = match from {
            crate::Remote::Tcp(address) => Some(address.ip()),
            crate::Remote::Unix => None,
        };
        error.kind() == io::ErrorKind::InvalidData
            && self.1.is_new(format!("{address:?} {error}"), Instant::now())
    }

    /// When the certificates expire that the next connection would use.
    #[must_use]
    pub fn expiries(&self) -> Vec<Expiry> {
        self.0.get().expiries.clone()
    }

    /// The changed files that the next connection would not use.
    #[must_use]
    pub fn failures(&self) -> Vec<ReloadFailure> {
        self.0.failures()
    }
}

impl Connector {
    /// Reads the files.
    ///
    /// # Errors
    /// If a file is missing or invalid.
    pub fn new(settings: &Settings) -> Result<Self, TlsError> {
        let config = Some(Side::new(settings, Settings::client)?);
        Ok(Self { config, expected: settings.expected.clone() })
    }

    /// Connects only without TLS.
    #[must_use]
    pub fn without_tls() -> Self {
        Self { config: None, expected: Expected::UrlHost }
    }

    /// Connects to a server. Uses TLS if the URL has the scheme `https` or `unixs`.
    ///
    /// # Errors
    /// If the server cannot be reached, or if its certificate is not accepted.
    pub async fn connect(&self, url: &Url) -> io::Result<Stream> {
        let config = match (url.tls, &self.config) {
            (false, _) => return Ok(Either::Left(stream::dial(url).await?)),
            (true, Some(config)) => Arc::clone(&config.get().config),
            (true, None) => {
                let reason = format!("{url}: no certificates are configured for TLS");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
            }
        };
        let name = match &self.expected {
            Expected::Name(name) => name,
            // A unix socket has no host name. etcd's clients use this one.
            _ => url.name().unwrap_or("localhost"),
        };
        let name = ServerName::try_from(name.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let socket = stream::dial(url).await?;
        let stream = tokio_rustls::TlsConnector::from(config).connect(name, socket);
        Ok(Either::Right(Box::new(explained(stream).await?.into())))
    }

    /// When the certificates expire that the next connection would use.
    #[must_use]
    pub fn expiries(&self) -> Vec<Expiry> {
        self.config.as_ref().map(|config| config.get().expiries.clone()).unwrap_or_default()
    }

    /// The changed files that the next connection would not use.
    #[must_use]
    pub fn failures(&self) -> Vec<ReloadFailure> {
        self.config.as_ref().map(Side::failures).unwrap_or_default()
    }
}

/// Encrypts connections to servers outside of the cluster. It never presents a certificate.
#[derive(Debug)]
pub struct Anonymous(ClientConfig);

impl Anonymous {
    /// If it `verifies` servers, it trusts the authorities of the operating system.
    ///
    /// # Errors
    /// If there are none.
    pub fn new(verifies: bool) -> Result<Self, TlsError> {
        let expected = if verifies { Expected::UrlHost } else { Expected::Anything };
        let loaded = Settings { expected, ..Settings::default() }.client(&None)?;
        let mut config = Arc::unwrap_or_clone(loaded.config);
        // A resumed session does not check the certificate again, which may have expired since.
        config.resumption = rustls::client::Resumption::disabled();
        Ok(Self(config))
    }

    /// Performs the handshake with the server `name`, and offers one `protocol`, such as `h2`, unless that is empty.
    ///
    /// # Errors
    /// If the server does not speak TLS, or if its certificate is not accepted.
    pub async fn encrypt(&self, socket: Socket, name: &str, protocol: &str) -> io::Result<Stream> {
        let name = ServerName::try_from(name.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let mut config = self.0.clone();
        if !protocol.is_empty() {
            config.alpn_protocols = vec![protocol.into()];
        }
        let stream = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, socket);
        Ok(Either::Right(Box::new(explained(stream).await?.into())))
    }
}

impl Settings {
    /// The files with certificates and keys.
    fn files(&self) -> Vec<PathBuf> {
        let identities = [&self.identity, &self.client_identity].into_iter().flatten();
        let mut files: Vec<PathBuf> =
            identities.flat_map(|i| [i.cert_file.clone(), i.key_file.clone()]).collect();
        files.extend(self.trusted_ca_file.clone());
        files
    }

    fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = ring_provider();
        provider.cipher_suites.retain(|suite| self.cipher_suites.allows(suite.suite()));
        Arc::new(provider)
    }

    fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        self.versions.supported()
    }

    fn verifier(
        &self,
        revoked: &RevocationLists,
        expiries: &mut Vec<Expiry>,
    ) -> Result<Arc<Verifier>, TlsError> {
        let file = self.trusted_ca_file.as_deref();
        let trusted = files::trusted(file)?;
        expiries.extend(file.and_then(|file| Expiry::first(file, &trusted.0)));
        Ok(Arc::new(Verifier::new(trusted, revoked.clone(), self.allowed.clone())))
    }

    fn server(&self, revoked: &RevocationLists) -> Result<Loaded<ServerConfig>, TlsError> {
        let (identity, provider) =
            (self.identity.as_ref().ok_or(TlsError::NoIdentity)?, self.provider());
        let (presented, chain) = identity.read(&provider)?;
        let mut expiries = Vec::from_iter(Expiry::first(&identity.cert_file, &chain));
        let builder = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&self.versions())?;
        let checks_clients = self.client_cert_auth || self.trusted_ca_file.is_some();
        let builder = match checks_clients {
            true => builder.with_client_cert_verifier(self.verifier(revoked, &mut expiries)?),
            false => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(presented));
        config.alpn_protocols = ALPN.map(<[u8]>::to_vec).into();
        if checks_clients {
            // A resumed session does not check the certificate again, which may have expired since.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        Ok(Loaded { config: Arc::new(config), expiries })
    }

    fn client(&self, revoked: &RevocationLists) -> Result<Loaded<ClientConfig>, TlsError> {
        let (provider, mut expiries) = (self.provider(), Vec::new());
        let verifier = match self.expected {
            Expected::Anything => Arc::new(Verifier::accept_all()),
            _ => self.verifier(revoked, &mut expiries)?,
        };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&self.versions())?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut config = match self.client_identity.as_ref().or(self.identity.as_ref()) {
            Some(identity) => {
                let (presented, chain) = identity.read(&provider)?;
                expiries.extend(Expiry::first(&identity.cert_file, &chain));
                builder.with_client_cert_resolver(Arc::new(presented))
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![ALPN[0].to_vec()];
        if revoked.is_some() {
            // A resumed session does not check the certificate again, which may have been revoked since.
            config.resumption = rustls::client::Resumption::disabled();
        }
        Ok(Loaded { config: Arc::new(config), expiries })
    }
}

/// What a server can speak inside TLS. HTTP/2 comes first, because gRPC needs it.
const ALPN: [&[u8]; 2] = [b"h2", b"http/1.1"];

#[expect(deprecated, reason = "ring has no post-quantum algorithms, see docs/design/security.md")]
fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
