//! Opens the connections of a check.
//!
//! INVARIANT: Only [`Dialer::connect`] opens a socket, and only to an address that it has just compared with the allowed networks.

use std::cell::OnceCell;
use std::io;
use std::net::{IpAddr, SocketAddr};

use discovery::checker::{Job, Verdict};
use discovery::records::Status;
use net::tls::{Anonymous, TlsError};
use net::{Socket, Stream};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

use super::lookup::{LookupError, Lookups};
use super::target::{Allowance, ForbiddenHost, Target, literal};

/// A connection ends after this many bytes, so that a server cannot keep the thread busy until the timeout.
const RECEIVED_BYTES_MAX: u64 = 128 << 10;

/// The size of the headers of a response.
pub(super) const HEAD_BYTES_MAX: u16 = 32 << 10;

/// The addresses of a name that are tried.
const ATTEMPTS_MAX: usize = 3;

/// Why a check has no response.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) verdict: Verdict,
    pub(super) reason: String,
}

impl Failure {
    pub(super) fn critical(reason: impl ToString) -> Self {
        Self { verdict: Verdict::Found(Status::Critical), reason: reason.to_string() }
    }

    fn unreachable(reason: String) -> Self {
        Self { verdict: Verdict::Unreachable, reason }
    }

    fn forbidden(host: ForbiddenHost) -> Self {
        Self { verdict: Verdict::Forbidden, reason: host.to_string() }
    }

    fn of_connect(address: SocketAddr, error: &io::Error) -> Self {
        let text = |reason: &str| format!("dial tcp {address}: {reason}");
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::critical(text("connect: connection refused")),
            io::ErrorKind::TimedOut => Self::unreachable(text("i/o timeout")),
            _ => Self::unreachable(text(&format!("connect: {error}"))),
        }
    }
}

/// The configurations of TLS. Each is loaded at its first use.
#[derive(Default)]
pub(super) struct TlsClients {
    verifying: OnceCell<Result<Anonymous, TlsError>>,
    trusting: OnceCell<Result<Anonymous, TlsError>>,
}

impl TlsClients {
    fn get(&self, verifies: bool) -> Result<&Anonymous, Failure> {
        let cell = if verifies { &self.verifying } else { &self.trusting };
        let loaded = cell.get_or_init(|| Anonymous::new(verifies)).as_ref();
        loaded.map_err(|error| Failure::critical(format!("{error} in SSL_CERT_FILE")))
    }
}

/// The connections of one run.
pub(super) struct Dialer<'a> {
    pub(super) job: &'a Job,
    pub(super) deadline: Instant,
    pub(super) allowance: Allowance,
    pub(super) lookups: &'a Lookups,
    pub(super) tls: &'a TlsClients,
}

impl Dialer<'_> {
    pub(super) async fn connect(&self, target: &Target) -> Result<TcpStream, Failure> {
        let deadline = self.deadline.min(Instant::now() + self.job.connect_timeout);
        let host = target.host_from(self.job.node_address()).map_err(Failure::critical)?;
        self.allowance.check_host(host).map_err(Failure::forbidden)?;
        let mut addresses = self.resolve(host, deadline).await?;
        addresses.retain(|&address| self.allowance.allows(address));
        addresses.truncate(ATTEMPTS_MAX);

        let mut failure = None;
        let mut remaining = u32::try_from(addresses.len()).expect("there are few attempts");
        for address in addresses {
            let address = SocketAddr::new(address, target.port);
            // A silent address must leave time for the next.
            let time = deadline.saturating_duration_since(Instant::now()) / remaining;
            remaining -= 1;
            match timeout(time, TcpStream::connect(address))
                .await
                .unwrap_or_else(|late| Err(late.into()))
            {
                Ok(socket) => return Ok(socket),
                Err(error) => failure.get_or_insert(Failure::of_connect(address, &error)),
            };
        }
        Err(failure.unwrap_or_else(|| Failure::forbidden(self.allowance.refusal(host))))
    }

    async fn resolve(&self, host: &str, deadline: Instant) -> Result<Vec<IpAddr>, Failure> {
        if let Some(address) = literal(host) {
            return Ok(vec![address]);
        }
        let found = timeout_at(deadline, self.lookups.resolve(host)).await;
        let found = found.unwrap_or(Err(LookupError::TimedOut));
        found.map_err(|reason| Failure::unreachable(format!("dial tcp: lookup {host}: {reason}")))
    }

    /// Connects, with TLS if there is a protocol to offer in its handshake.
    pub(super) async fn open(
        &self,
        target: &Target,
        tls_protocol: Option<&str>,
    ) -> Result<impl AsyncRead + AsyncWrite + Unpin + use<>, Failure> {
        let socket = self.connect(target).await?;
        let _only_for_speed = socket.set_nodelay(true);
        let socket = Socket::Left(socket);
        let stream = if let Some(protocol) = tls_protocol {
            let probe = self.job.probe();
            let name = if probe.tls_server_name.is_empty() {
                &target.host
            } else {
                &probe.tls_server_name
            };
            let handshake = self.tls.get(!probe.tls_skip_verify)?.encrypt(socket, name, protocol);
            self.in_time("the TLS handshake", handshake).await?
        } else {
            Stream::Left(socket)
        };
        let (reader, writer) = tokio::io::split(stream);
        Ok(tokio::io::join(reader.take(RECEIVED_BYTES_MAX), writer))
    }

    /// Waits for a host that has accepted the connection.
    pub(super) async fn in_time<T, E: ToString>(
        &self,
        what: &str,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Failure> {
        let late = |_| Failure::critical(format!("timeout exceeded while awaiting {what}"));
        timeout_at(self.deadline, step).await.map_err(late)?.map_err(Failure::critical)
    }
}

/// Runs a connection for as long as `exchange` needs it. No task outlives the check.
pub(super) async fn drive<T>(connection: impl Future, exchange: impl Future<Output = T>) -> T {
    let mut exchange = std::pin::pin!(exchange);
    tokio::select! {
        result = &mut exchange => return result,
        _ = connection => {}
    }
    exchange.await
}
