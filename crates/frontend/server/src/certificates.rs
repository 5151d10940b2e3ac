//! Shows in metrics and in the log when certificates expire: those in the files of this node, and those of its clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use net::tls::{Acceptor, Certificate, Expiry, ExpiryWarnings};
use node::{Handle, Problem, ProblemKind};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// How often the node looks at its files, so that the metric follows a replacement without a new connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The metrics and warnings about certificates that expire.
pub(crate) struct Certificates {
    /// Separate from `of_clients`, so that many clients cannot suppress the warnings about files.
    of_files: ExpiryWarnings,
    of_clients: ExpiryWarnings,
    expiries: Family<[(&'static str, String); 1], Gauge>,
    expiring_clients: Counter,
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
        Arc::new(Self { of_files, of_clients, expiries, expiring_clients })
    }

    /// Checks the certificate of a new connection.
    pub(crate) fn check_client(&self, certificate: &Certificate) {
        if self.of_clients.check(certificate, "a client", SystemTime::now()) {
            self.expiring_clients.inc();
        }
    }

    /// Regularly checks the files for clients and for peers.
    pub(crate) async fn follow(self: Arc<Self>, clients: Option<Arc<Acceptor>>, node: Handle) {
        let mut reported = Vec::new();
        loop {
            let of_peers = node.peer_certificate_expiries();
            let expiring =
                self.report(clients.iter().flat_map(|tls| tls.expiries()).chain(of_peers));
            let problems: Vec<_> =
                expiring.iter().map(|(file, &end)| problem(&node, file, end)).collect();
            if std::mem::replace(&mut reported, problems.clone()) != problems {
                node.set_problems(ProblemKind::Certificate, problems);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns the files with a certificate that expires soon.
    fn report(&self, expiries: impl Iterator<Item = Expiry>) -> BTreeMap<String, SystemTime> {
        // Clients and peers may share a file, and only one of them may have accepted its new content.
        let (mut first, mut expiring) = (BTreeMap::new(), BTreeMap::new());
        for Expiry { file, certificate } in expiries {
            let (file, end) = (file.display().to_string(), certificate.not_after());
            if self.of_files.check(&certificate, &file, SystemTime::now()) {
                expiring.insert(file.clone(), end);
            }
            first.entry(file).and_modify(|first| *first = end.min(*first)).or_insert(end);
        }
        for (file, end) in first {
            let end_s = end.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
            // The library does not escape the values of labels.
            let label = file.replace(['"', '\\', '\n'], "_");
            self.expiries
                .get_or_create(&[("file", label)])
                .set(end_s.try_into().unwrap_or(i64::MAX));
        }
        expiring
    }
}

fn problem(node: &Handle, file: &str, end: SystemTime) -> Problem {
    let (own, end) = (node.label(), net::tls::date(end));
    let text = format!("a certificate in {file} on node {own} is valid only until {end}");
    let remedy = "replace the file, for example with `quorate cert node`; the node reads it without a restart";
    Problem::new(ProblemKind::Certificate, &format!("{own}:{file}"), text, remedy)
}
