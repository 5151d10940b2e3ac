//! The metrics of service discovery. None names a keyspace, because tenants can read them.

use discovery::records::Status;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::checks::CheckMetrics;
use crate::dns::DnsMetrics;

/// The metrics of the frontend.
#[derive(Clone, Default)]
pub struct Metrics {
    pub(crate) requests: Family<[(&'static str, u16); 1], Counter>,
    pub(crate) dns: DnsMetrics,
    pub(crate) checks: CheckMetrics,
    pub(crate) blocking_queries: Gauge,
    pub(crate) encoded_answers: Counter,
    pub(crate) keyspaces: Gauge,
    pub(crate) state_bytes: Gauge,
    pub(crate) sessions: Gauge,
    pub(crate) invalid_keys: Gauge,
    pub(crate) mirror_failures: Counter,
    pub(crate) reconciliation_failures: Counter,
    instances: Family<[(&'static str, &'static str); 1], Gauge>,
}

impl Metrics {
    /// Creates and registers the metrics.
    pub fn new(registry: &mut Registry) -> Self {
        let all = Self::default();
        let registry = registry.sub_registry_with_prefix("quorate_discovery");
        let help = "Requests to the API for Consul's clients, by the status of their responses";
        registry.register("requests", help, all.requests.clone());
        all.dns.register(registry);
        all.checks.register(registry);
        let help = "Instances in the open keyspaces, by the worst status of their checks";
        registry.register("instances", help, all.instances.clone());
        for (name, help, gauge) in [
            ("blocking_queries", "Queries that wait for a change", &all.blocking_queries),
            ("keyspaces", "Keyspaces whose services this node has in memory", &all.keyspaces),
            ("state_bytes", "The memory for their services, sessions and locks", &all.state_bytes),
            ("sessions", "Sessions in the open keyspaces", &all.sessions),
            ("invalid_keys", "Keys below /consul/ that this node ignores", &all.invalid_keys),
        ] {
            registry.register(name, help, gauge.clone());
        }
        for (name, help, counter) in [
            ("encoded_answers", "Answers that were encoded, and not shared", &all.encoded_answers),
            ("mirror_failures", "Failures to load or watch a keyspace", &all.mirror_failures),
            (
                "reconciliation_failures",
                "Failures to expire checks or release locks",
                &all.reconciliation_failures,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
        all
    }

    pub(crate) fn instances(&self, status: Status) -> Gauge {
        self.instances.get_or_create(&[("status", status.name())]).clone()
    }
}

pub(crate) fn set(gauge: &Gauge, value: usize) {
    gauge.set(value.try_into().unwrap_or(i64::MAX));
}
