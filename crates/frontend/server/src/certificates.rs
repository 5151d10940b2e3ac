//! Shows in metrics, in the console and in the log when certificates expire: those in the files of this node, and those of its clients.
//! Also reports the files that have changed, and that the node cannot use, and the clients that refuse its certificate.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use admin::Admin;
use net::tls::{Acceptor, Certificate, Expiry, ExpiryWarnings, Rejection, ReloadFailure};
use node::{Handle, Problem, ProblemKind};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use proto::quorate::v1::CertificateFile;

use crate::refusals::Refusals;

/// How often the node looks at its files, so that the metric follows a replacement without a new connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The metrics and warnings about certificates that expire.
pub(crate) struct Certificates {
    /// Separate from `of_clients`, so that many clients cannot suppress the warnings about files.
    of_files: ExpiryWarnings,
    of_clients: ExpiryWarnings,
    expiries: Family<[(&'static str, String); 1], Gauge>,
    expiring_clients: Counter,
    refusals: Mutex<Refusals>,
}

impl Certificates {
    pub(crate) fn new(warn_before: Duration, registry: &mut Registry) -> Arc<Self> {
        let [of_files, of_clients] = [warn_before; 2].map(ExpiryWarnings::new);
        let (expiries, expiring_clients) = (Family::default(), Counter::default());
        registry.register(
            "quorate_certificate_expiry_timestamp_seconds",
            "When the first certificate expires that this member uses from the file",
            Family::clone(&expiries),
        );
        registry.register(
            "quorate_certificate_expiring_client_connections",
            "Connections of clients whose certificate expires within --cert-expiry-warning",
            Counter::clone(&expiring_clients),
        );
        Arc::new(Self {
            of_files,
            of_clients,
            expiries,
            expiring_clients,
            refusals: Mutex::default(),
        })
    }

    /// Checks the certificate of a new connection.
    pub(crate) fn check_client(&self, certificate: &Certificate) {
        if self.of_clients.check(certificate, "a client", SystemTime::now()) {
            self.expiring_clients.inc();
        }
    }

    /// Examines why the handshake with a client has failed.
    pub(crate) fn check_failure(&self, client: net::Remote, error: &std::io::Error) {
        if let (net::Remote::Tcp(address), Some(Rejection::There(_))) =
            (client, Rejection::of(error))
        {
            self.refusals().add(Instant::now(), address.ip());
        }
    }

    fn refusals(&self) -> MutexGuard<'_, Refusals> {
        self.refusals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Regularly checks the files for clients and for peers.
    pub(crate) async fn follow(
        self: Arc<Self>,
        clients: Option<Arc<Acceptor>>,
        node: Handle,
        admin: Arc<Admin>,
    ) {
        let mut reported = Vec::new();
        loop {
            let of_peers = node.peer_certificate_expiries();
            let files = self.report(clients.iter().flat_map(|tls| tls.expiries()).chain(of_peers));
            let expiring = files.iter().filter(|file| file.expires_soon);
            let mut problems: Vec<_> = expiring.map(|file| problem(&node, file)).collect();
            let mut failures = node.peer_tls_failures();
            failures.extend(clients.iter().flat_map(|tls| tls.failures()));
            failures.sort();
            failures.dedup_by(|later, first| later.file == first.file);
            problems.extend(failures.iter().map(|failure| reload_problem(&node, failure)));
            problems.extend(refusal_problem(&node, &self.refusals().lasting(Instant::now())));
            *admin.certificates() = files;
            if std::mem::replace(&mut reported, problems.clone()) != problems {
                node.set_problems(ProblemKind::Certificate, problems);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Updates the metric, and returns the certificate of each file that expires first.
    fn report(&self, expiries: impl Iterator<Item = Expiry>) -> Vec<CertificateFile> {
        let mut files = Vec::new();
        for Expiry { file, certificate } in expiries {
            let path = file.display().to_string();
            let end = certificate.not_after().duration_since(SystemTime::UNIX_EPOCH);
            files.push(CertificateFile {
                expires_soon: self.of_files.check(&certificate, &path, SystemTime::now()),
                common_name: certificate.common_name(),
                not_after_s: end.unwrap_or_default().as_secs(),
                path,
            });
        }
        // Clients and peers may share a file, and only one of them may have accepted its new content.
        files.sort_by_cached_key(|file| (file.path.clone(), file.not_after_s));
        files.dedup_by(|later, first| later.path == first.path);
        for file in &files {
            // The library does not escape the values of labels.
            let label = file.path.replace(['"', '\\', '\n'], "_");
            self.expiries
                .get_or_create(&[("file", label)])
                .set(file.not_after_s.try_into().unwrap_or(i64::MAX));
        }
        files
    }
}

fn refusal_problem(node: &Handle, clients: &[IpAddr]) -> Option<Problem> {
    let own = node.label();
    let others = match clients.len().checked_sub(1)? {
        0 => String::new(),
        count => format!(" and {count} other addresses"),
    };
    let text = format!(
        "clients at {}{others} refuse the certificate of node {own}, so they cannot connect",
        clients[0]
    );
    let remedy = "give them the authority of this certificate, and restart those that read it only once, such as a Kubernetes API server. \
                  Also check that it names the host that they dial. This problem ends three minutes after their last attempt";
    Some(Problem::new(ProblemKind::Certificate, &format!("{own}:refused"), text, remedy))
}

fn reload_problem(node: &Handle, ReloadFailure { file, reason }: &ReloadFailure) -> Problem {
    let own = node.label();
    let file = file.display();
    let text = format!(
        "node {own} cannot use the changed file {file}, so its previous content still counts: {reason}"
    );
    let remedy = "correct the file; the node reads it without a restart. Do not restart the node before, because it would not start";
    Problem::new(ProblemKind::Certificate, &format!("{own}:{file}:changed"), text, remedy)
}

fn problem(node: &Handle, certificate: &CertificateFile) -> Problem {
    let own = node.label();
    let file = &certificate.path;
    let end = net::tls::date(SystemTime::UNIX_EPOCH + Duration::from_secs(certificate.not_after_s));
    let text = format!("a certificate in {file} on node {own} is valid only until {end}");
    let remedy = "replace the file, for example with `quorate cert node`; the node reads it without a restart";
    Problem::new(ProblemKind::Certificate, &format!("{own}:{file}"), text, remedy)
}
