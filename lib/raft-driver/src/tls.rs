//! Mutual TLS for the default transport.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

/// Certificates for mutual TLS 1.3. It needs the feature `tls`.
#[derive(Clone, Debug)]
pub struct Tls {
    authority: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

impl Tls {
    /// Three PEM files, which are read again when they change. Every certificate of the authority can act as any replica, so use
    /// an authority for the group alone. A certificate must be valid for servers, for clients, and for the host of its address.
    pub fn new(
        authority: impl Into<PathBuf>,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        Self { authority: authority.into(), certificate: certificate.into(), key: key.into() }
    }

    fn read(&self) -> io::Result<Contents> {
        let read = |path: &Path| {
            text::file::read(path).map(String::into_bytes).map_err(|error| {
                io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
            })
        };
        Ok(Contents {
            authority: read(&self.authority)?,
            certificate: read(&self.certificate)?,
            key: read(&self.key)?,
        })
    }
}

#[derive(PartialEq, Eq)]
struct Contents {
    authority: Vec<u8>,
    certificate: Vec<u8>,
    key: Vec<u8>,
}

impl Contents {
    fn parse(&self) -> Result<Sides, Box<dyn std::error::Error>> {
        let mut roots = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(&self.authority) {
            roots.add(root?)?;
        }
        let roots = Arc::new(roots);
        let chain =
            CertificateDer::pem_slice_iter(&self.certificate).collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(&self.key)?;

        #[expect(deprecated, reason = "the other provider needs more than a C compiler")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()?;
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key.clone_key())?;
        // A resumed connection would not check whether a certificate has expired.
        server.send_tls13_tickets = 0;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)?;
        Ok(Sides { acceptor: Arc::new(server).into(), connector: Arc::new(client).into() })
    }
}

#[derive(Clone)]
struct Sides {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

struct Loaded {
    /// What the files contained last, and the settings from the last valid ones.
    contents: Contents,
    sides: Sides,
}

/// Performs the handshakes of one replica.
pub(crate) struct Handshakes {
    files: Tls,
    loaded: Mutex<Loaded>,
}

impl Handshakes {
    pub(crate) fn new(files: &Tls) -> io::Result<Self> {
        let contents = files.read()?;
        let sides = contents
            .parse()
            .map_err(|error| io::Error::other(format!("cannot use {files:?}: {error}")))?;
        Ok(Self { files: files.clone(), loaded: Mutex::new(Loaded { contents, sides }) })
    }

    pub(crate) async fn accept(
        &self,
        socket: TcpStream,
    ) -> io::Result<server::TlsStream<TcpStream>> {
        self.sides().acceptor.accept(socket).await
    }

    pub(crate) async fn connect(
        &self,
        host: &str,
        socket: TcpStream,
    ) -> io::Result<client::TlsStream<TcpStream>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        self.sides().connector.connect(name, socket).await
    }

    /// A rotation replaces one file after the other, so the previous settings stay until all fit together again.
    fn sides(&self) -> Sides {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        match self.files.read() {
            Ok(contents) if contents == loaded.contents => {}
            Ok(contents) => {
                match contents.parse() {
                    Ok(sides) => loaded.sides = sides,
                    Err(error) => tracing::warn!(%error, "ignoring the changed TLS files"),
                }
                loaded.contents = contents;
            }
            Err(error) => tracing::warn!(%error, "keeping the previous TLS files"),
        }
        loaded.sides.clone()
    }
}
