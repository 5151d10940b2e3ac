//! The metrics of checks, and their problems for `quorate status`.

use std::time::Duration;

use discovery::checker::{Checker, Reach, Summary, Verdict};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::target::allow_command;
use crate::datacenter::Datacenter;
use crate::{Consul, metrics};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A longer delay of checks is a problem. A shorter one follows each takeover, when all checks are due.
const DELAY_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Default)]
pub(crate) struct CheckMetrics {
    runs: Family<[(&'static str, &'static str); 1], Counter>,
    pub(super) writes: Counter,
    pub(super) connectivity_probes: Counter,
    takeovers: Counter,
    keyspaces: Gauge,
    scheduled: Gauge,
}

impl CheckMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "check_runs",
            "Runs of active checks, by their outcome",
            self.runs.clone(),
        );
        for (name, help, counter) in [
            ("check_writes", "Transactions with the results of active checks", &self.writes),
            (
                "check_connectivity_probes",
                "Tests of whether this node reaches the checked hosts",
                &self.connectivity_probes,
            ),
            (
                "check_takeovers",
                "Times that this node has begun to check a keyspace",
                &self.takeovers,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
        registry.register(
            "checked_keyspaces",
            "Keyspaces that this node checks",
            self.keyspaces.clone(),
        );
        registry.register(
            "scheduled_checks",
            "Active checks that this node runs",
            self.scheduled.clone(),
        );
    }

    pub(super) fn count_run(&self, verdict: Verdict) {
        let outcome = match verdict {
            Verdict::Found(status) => status.name(),
            Verdict::Unreachable => "unreachable",
            Verdict::Forbidden => "forbidden",
        };
        self.runs.get_or_create(&[("outcome", outcome)]).inc();
    }
}

/// Adds one keyspace to the figures of the node, until it is dropped.
pub(super) struct Reporter<'a> {
    consul: &'a Consul,
    datacenter: &'a Datacenter,
    is_checking: bool,
    scheduled: i64,
    next_time: Duration,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(consul: &'a Consul, datacenter: &'a Datacenter) -> Self {
        Self { consul, datacenter, is_checking: false, scheduled: 0, next_time: Duration::ZERO }
    }

    pub(super) fn update(&mut self, checker: &Checker, is_idle: bool) {
        let now = self.consul.node().now();
        if is_idle {
            self.show(false, Summary::default());
        } else if now >= self.next_time || checker.is_checking() != self.is_checking {
            self.next_time = now + REPORT_INTERVAL;
            self.show(checker.is_checking(), checker.summary(now));
        }
    }

    fn show(&mut self, is_checking: bool, summary: Summary) {
        let all = &self.consul.metrics.checks;
        let keyspaces = &self.consul.checks.keyspaces;
        let keyspace = &self.datacenter.name;
        if is_checking && !self.is_checking {
            tracing::info!(keyspace, "this node runs the health checks");
            all.takeovers.inc();
        }
        keyspaces.update(|count| count + usize::from(is_checking) - usize::from(self.is_checking));
        self.is_checking = is_checking;
        metrics::set(&all.keyspaces, keyspaces.get());
        let scheduled = i64::try_from(summary.scheduled).expect("the checks are in memory");
        all.scheduled.inc_by(scheduled - self.scheduled);
        self.scheduled = scheduled;
        self.datacenter.report("checks", worst_problem(keyspace, summary));
    }
}

impl Drop for Reporter<'_> {
    fn drop(&mut self) {
        self.show(false, Summary::default());
    }
}

/// Returns the text and the remedy of the most serious problem, if there is one.
fn worst_problem(keyspace: &str, summary: Summary) -> Option<(String, String)> {
    let Summary { skipped, refused, delay, poor_reach, error, .. } = summary;
    if let Some(error) = error {
        let remedy = "let the keyspace accept writes again: see its other problems";
        return Some((format!("cannot write the results of checks: {error}"), remedy.to_owned()));
    }
    if skipped > 0 {
        let remedy = "deregister checks, or raise --limit consul.active_checks_max";
        return Some((
            format!("some checks do not run, and keep their status ({skipped})"),
            remedy.to_owned(),
        ));
    }
    if delay > DELAY_MAX {
        let remedy = "use longer intervals and shorter timeouts, or raise --limit consul.running_checks_max and consul.checks_per_s_max";
        return Some((
            format!("checks are more than {} s late", DELAY_MAX.as_secs()),
            remedy.to_owned(),
        ));
    }
    if refused > 0 {
        let remedy = format!("deregister them, or run `{}`", allow_command(keyspace));
        return Some((
            format!("some checks have addresses that are not allowed ({refused})"),
            remedy,
        ));
    }
    let Reach { tried, reached } = poor_reach?;
    let remedy = "repair or deregister these hosts, or open the network from this node to them";
    Some((format!("only {reached} of {tried} sampled checks reach their hosts"), remedy.to_owned()))
}
