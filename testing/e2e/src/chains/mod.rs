//! Chains of certificates with unusual features, and a client and a server that present them without any check.
//!
//! `features` lists what a certificate can have, and `encode` writes it. Tests compare which chains we and etcd accept.

mod encode;
mod features;

use std::fmt;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Result, bail};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};

use crate::certificates::Files;
use crate::random::Rng;
use crate::server::wait_for;
use crate::shell::TIMEOUT;
use encode::{Key, Keys, Template};
use features::{FEATURES, Feature, Kind};

/// A description of a chain. Position 0 is its own certificate, and the last one is the root.
#[derive(Clone)]
pub struct Plan {
    len: usize,
    /// The position of the certificate in the trust bundle.
    trusted: usize,
    features: Vec<(usize, &'static Feature)>,
    /// The position of a certificate in which a byte changes before it is signed, and the number that selects the change.
    mutation: Option<(usize, u64)>,
}

/// A chain that a client or a server can present.
pub struct Chain {
    /// What it consists of.
    pub plan: Plan,
    /// Its entry in the trust bundle, in PEM.
    pub trusted: String,
    presented: Arc<SingleCertAndKey>,
}

impl Plan {
    /// A chain without features, whose root is trusted.
    #[must_use]
    pub fn plain(len: usize) -> Self {
        Self { len, trusted: len - 1, features: Vec::new(), mutation: None }
    }

    /// Trusts the certificate at this position instead of the root.
    #[must_use]
    pub fn trusting(self, trusted: usize) -> Self {
        Self { trusted, ..self }
    }

    /// Adds a feature to the certificate at this position.
    ///
    /// # Panics
    /// If there is no feature with this name.
    #[must_use]
    pub fn with(mut self, position: usize, name: &str) -> Self {
        let feature = FEATURES.iter().find(|one| one.name == name).expect("a known feature");
        self.features.push((position, feature));
        self
    }

    /// Each feature at each position, and each constraint of names with each name.
    #[must_use]
    pub fn systematic() -> Vec<Self> {
        let mut plans = Vec::new();
        for feature in FEATURES {
            plans.extend((0..3).map(|position| Self::plain(3).with(position, feature.name)));
            plans.push(Self::plain(1).with(0, feature.name));
        }
        let starting = |prefix| FEATURES.iter().filter(move |one| one.name.starts_with(prefix));
        for constraint in starting("permits ").chain(starting("excludes ")) {
            let constrained = Self::plain(2).with(1, constraint.name);
            plans.extend(starting("name ").map(|name| constrained.clone().with(0, name.name)));
        }
        plans.retain(Self::is_possible);
        plans
    }

    /// A chain with several features, or with a changed byte.
    pub fn random(rng: &mut Rng) -> Self {
        loop {
            let len = 1 + rng.index(4);
            let mut plan = Self::plain(len);
            if rng.one_in(4) {
                plan.trusted = rng.index(len);
            }
            for _ in 0..rng.below(4) {
                plan.features.push((rng.index(len), &FEATURES[rng.index(FEATURES.len())]));
            }
            if plan.trusted > 0 && rng.one_in(2) {
                let position = rng.index(plan.trusted);
                plan = plan.with(position, "many extensions");
                plan.mutation = Some((position, rng.next_u64()));
            }
            if plan.is_possible() {
                return plan;
            }
        }
    }

    /// A malformed entry of the trust bundle keeps a server from starting.
    fn is_possible(&self) -> bool {
        self.features.iter().all(|(position, feature)| match feature.kind {
            Kind::Malformed => *position != self.trusted,
            Kind::OnlyForIssuers => *position != 0,
            Kind::Plain | Kind::Stricter => true,
        })
    }

    /// Whether we may refuse it although etcd accepts it. `docs/reference/compatibility.md` lists these cases.
    #[must_use]
    pub fn may_be_refused(&self) -> bool {
        self.mutation.is_some() || self.features.iter().any(|(_, one)| one.kind == Kind::Stricter)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let features: Vec<_> = self.features.iter().map(|(at, one)| (at, one.name)).collect();
        let Self { len, trusted, mutation, .. } = self;
        write!(f, "{len} certificates, trusted: {trusted}, {features:?}, mutation: {mutation:?}")
    }
}

#[expect(deprecated, reason = "see docs/design/security.md")]
pub(crate) fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Creates the chains, and the file `trusted.crt` for all of them. The common names begin with the number of the chain.
pub fn issue(files: &Files, plans: Vec<Plan>) -> Result<Vec<Chain>> {
    let (keys, mut chains) = (Keys::new(files)?, Vec::new());
    for (number, plan) in plans.into_iter().enumerate() {
        let plain = |position| Template::new(format!("{number}.{position}"), position > 0);
        let mut templates: Vec<Template> = (0..plan.len).map(plain).collect();
        for (position, feature) in &plan.features {
            (feature.apply)(&mut templates[*position]);
        }
        if let Some((position, choice)) = plan.mutation {
            templates[position].mutation = Some(choice);
        }
        let sign = |at: usize| keys.sign(&templates[at], &templates[(at + 1).min(plan.len - 1)]);
        let mut encoded = (0..=plan.trusted).map(sign).collect::<Result<Vec<_>>>()?;
        let trusted = pem::encode(&pem::Pem::new("CERTIFICATE", encoded[plan.trusted].clone()));
        encoded.truncate(plan.trusted.max(1));
        let key = if templates[0].is_stolen { Key::Unrelated } else { templates[0].key };
        let key = PrivateKeyDer::from_pem_file(keys.file(key))?;
        let key = provider().key_provider.load_private_key(key)?;
        let presented = CertifiedKey::new(encoded.into_iter().map(Into::into).collect(), key);
        chains.push(Chain { plan, trusted, presented: Arc::new(presented.into()) });
    }
    let trusted: String = chains.iter().map(|chain| &chain.trusted[..]).collect();
    std::fs::write(
        files.path("trusted.crt"),
        trusted + &std::fs::read_to_string(files.path("ca.crt"))?,
    )?;
    Ok(chains)
}

impl Chain {
    /// Whether the server at this address accepts the chain from a client. With TLS 1.3, the server must speak HTTP.
    pub fn is_accepted_by_server(
        &self,
        files: &Files,
        address: &str,
        is_tls13: bool,
    ) -> Result<bool> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(files.path("ca.crt"))?)?;
        let version = if is_tls13 { &rustls::version::TLS13 } else { &rustls::version::TLS12 };
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[version])?
            .with_root_certificates(roots)
            .with_client_cert_resolver(self.presented.clone());
        let mut tls = ClientConnection::new(Arc::new(config), "127.0.0.1".try_into()?)?;
        let mut socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let mut outcome = tls.complete_io(&mut socket).map(drop);
        if is_tls13 {
            // The handshake ends for the client before the server has checked the certificate.
            let mut stream = rustls::Stream::new(&mut tls, &mut socket);
            outcome = outcome
                .and_then(|()| stream.write_all(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n"))
                .and_then(|()| stream.read_exact(&mut [0; 4]));
        }
        verdict(outcome)
    }

    /// Whether a client accepts the chain from a server. `command` receives the option `--endpoints`.
    pub fn is_accepted_by_client(&self, command: &mut Command) -> Result<bool> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(self.presented.clone());
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.send_tls13_tickets = 0;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        command.arg(format!("--endpoints=https://{}", listener.local_addr()?));
        let mut client = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let outcome = wait_for("a connection", TIMEOUT, || listener.accept().ok()).and_then(
            |(mut socket, _)| {
                socket.set_read_timeout(Some(TIMEOUT))?;
                verdict(ServerConnection::new(Arc::new(config))?.complete_io(&mut socket).map(drop))
            },
        );
        client.kill()?;
        client.wait()?;
        outcome
    }
}

fn verdict(handshake: std::io::Result<()>) -> Result<bool> {
    match handshake {
        Err(error) if error.kind() == ErrorKind::WouldBlock => bail!("the handshake does not end"),
        outcome => Ok(outcome.is_ok()),
    }
}
