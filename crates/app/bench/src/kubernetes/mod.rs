//! Sends the requests that the API servers of a Kubernetes cluster send to etcd, and finds out for how many nodes the
//! store is fast enough.
//!
//! # The load of a node
//!
//! | requests | for each node |
//! |---|---|
//! | the kubelet renews its lease | every 10 s |
//! | the kubelet reports the status of the node, and an agent that of its custom resource | every 5 min each |
//! | a pod is replaced: deleted in two steps, created, scheduled, and reported three times; two updates of an endpoint slice; five events | every 2 min, so 30 pods live for an hour |
//! | a client reads an object that must be current | every minute |
//! | a client lists pods, and the API server checks that its cache is current (a progress notification) | every minute |
//! | a controller lists 500 pods of its page at one revision | every 10 min |
//!
//! For each number of nodes, an API server starts and reads all objects, with RangeStream if the server supports it. It watches each kind
//! of object, with previous values and progress notifications, and compacts the history every 5 minutes. Events expire: up to 1,000 of them
//! share a lease. All updates compare the revision, as in `txn`.
//!
//! # The number of nodes
//!
//! The store is fast enough if 99 % of all writes and reads take less than a limit, and if every event arrives. Lists
//! are reported separately, because they can contain all objects. To find out for how many nodes this is the case, the
//! benchmark sends the requests of more and more nodes. It always uses the objects of the nodes that it has created, so
//! only the frequency increases.

mod api_server;
pub(crate) mod objects;

use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use client::Config;
use tokio::task::LocalSet;

use self::api_server::ApiServer;
use crate::BenchError;
use crate::progress::bar;
use crate::report::Tally;

/// Ends the search if the store can serve this many times the nodes.
const FACTOR_MAX: f64 = 1_000.0;
/// The search ends when the highest successful and the lowest failed number of nodes differ by less than this factor.
const PRECISION: f64 = 1.25;

/// The configuration of the benchmark.
#[derive(Debug, Clone)]
pub struct KubernetesConfig {
    /// The endpoints and limits.
    pub client: Config,
    /// A separate keyspace for events, as with `--etcd-servers-overrides` of API servers.
    pub events_keyspace: Option<String>,
    /// A separate keyspace for the leases of the nodes.
    pub leases_keyspace: Option<String>,
    /// The number of connections, distributed over the endpoints.
    pub connections: usize,
    /// The common prefix of all keys. The benchmark deletes existing keys with this prefix.
    pub prefix: String,
    /// The number of nodes whose objects exist.
    pub nodes: u64,
    /// The number of pods on each node.
    pub pods_per_node: u64,
    /// How long to send the requests of each number of nodes.
    pub duration: Duration,
    /// The time within which 99 % of the requests must be complete.
    pub latency_max: Duration,
    /// How often to compact the history.
    pub compaction_interval: Duration,
    /// Whether to search for the highest number of nodes.
    pub search: bool,
    /// Whether to show a progress bar.
    pub progress: bool,
}

/// The result for a number of nodes.
#[derive(Debug, Clone, Default)]
pub struct StepResult {
    /// The number of nodes whose requests were sent.
    pub nodes: u64,
    /// Successful and failed writes.
    pub writes: Tally,
    /// Successful and failed reads of an object, or of the newest revision.
    pub reads: Tally,
    /// Successful and failed lists, from 500 objects to all of a kind.
    pub lists: Tally,
    /// The time from the start of each write to the arrival of its event. Missing events are errors.
    pub events: Tally,
    /// The duration of the step.
    pub elapsed: Duration,
}

/// The results for all numbers of nodes, in the order of the measurement.
#[derive(Debug, Clone)]
pub struct KubernetesReport {
    /// The results.
    pub steps: Vec<StepResult>,
    /// The time within which 99 % of the requests must be complete.
    pub latency_max: Duration,
}

/// Creates the objects, and measures. Calls `measured` after each number of nodes. This function blocks.
///
/// # Errors
/// [`BenchError`] if the configuration is invalid or the objects cannot be created. The report counts failed requests of
/// the measurement.
pub fn run(
    config: &KubernetesConfig,
    measured: impl FnMut(&StepResult),
) -> Result<KubernetesReport, BenchError> {
    if config.nodes == 0 || config.connections == 0 || config.duration.is_zero() {
        return Err(BenchError::Config("nodes, connections and duration must not be 0".into()));
    }
    if config.prefix.is_empty() {
        return Err(BenchError::Config(
            "the prefix must not be empty, because its keys are deleted".into(),
        ));
    }
    let separate = [&config.events_keyspace, &config.leases_keyspace];
    let main = Some(config.client.keyspace.clone().unwrap_or_else(|| "default".to_owned()));
    if separate.contains(&&main) || (separate[0].is_some() && separate[0] == separate[1]) {
        return Err(BenchError::Config(
            "events and leases each need a keyspace of their own, or none".into(),
        ));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(LocalSet::new().run_until(measure(config, measured)))
}

async fn measure(
    config: &KubernetesConfig,
    mut measured: impl FnMut(&StepResult),
) -> Result<KubernetesReport, BenchError> {
    let server = Rc::new(ApiServer::new(config));
    let objects = bar(config.progress, Some(server.objects()), "creating objects");
    server.create_objects(&objects).await?;
    objects.finish_and_clear();
    server.watch_all().await?;
    let compactions = tokio::task::spawn_local(Rc::clone(&server).compact_regularly());
    let mut report = KubernetesReport { steps: Vec::new(), latency_max: config.latency_max };
    let mut next = Some(1.0);
    while let Some(factor) = next {
        let nodes = nodes(config, factor);
        let spinner = bar(config.progress, None, &format!("sending the requests of {nodes} nodes"));
        let step = server.step(nodes, config.duration).await;
        spinner.finish_and_clear();
        measured(&step);
        report.steps.push(step);
        next = if config.search { report.next_factor(config.nodes) } else { None };
    }
    compactions.abort();
    Ok(report)
}

#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "far below 2^53"
)]
fn nodes(config: &KubernetesConfig, factor: f64) -> u64 {
    (config.nodes as f64 * factor).round().max(1.0) as u64
}

impl StepResult {
    fn is_fast_enough(&self, latency_max: Duration) -> bool {
        let is_fast = |tally: &Tally| {
            let p99 = Duration::from_micros(tally.latencies_us.value_at_percentile(99.0));
            tally.errors.is_empty() && p99 <= latency_max
        };
        is_fast(&self.writes)
            && is_fast(&self.reads)
            && self.lists.errors.is_empty()
            && self.events.errors.is_empty()
    }
}

#[expect(clippy::cast_precision_loss, reason = "shown with a few digits")]
impl KubernetesReport {
    /// The highest number of nodes for which the store was fast enough, and the lowest for which it was not.
    #[must_use]
    pub fn limits(&self) -> (Option<u64>, Option<u64>) {
        let (fast, slow): (Vec<&StepResult>, Vec<&StepResult>) =
            self.steps.iter().partition(|step| step.is_fast_enough(self.latency_max));
        let slowest = slow.iter().map(|step| step.nodes).min();
        // A random pause can make a step too slow although the store could serve more.
        let fast = fast.iter().map(|step| step.nodes);
        (fast.filter(|nodes| slowest.is_none_or(|slowest| *nodes < slowest)).max(), slowest)
    }

    /// Which factor to measure next; `None` if the limits are precise enough.
    fn next_factor(&self, nodes: u64) -> Option<f64> {
        let factor = |found: u64| found as f64 / nodes as f64;
        match self.limits() {
            (Some(fast), None) => Some(2.0 * factor(fast)).filter(|next| *next <= FACTOR_MAX),
            (None, Some(slow)) if slow > 1 => Some(factor(slow) / 2.0),
            (Some(fast), Some(slow)) => {
                let (fast, slow) = (factor(fast), factor(slow));
                (slow / fast > PRECISION).then(|| (fast * slow).sqrt())
            }
            (None, _) => None,
        }
    }

    /// The errors, and the number of nodes that the cluster can serve.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut out = String::new();
        for (text, count) in self.steps.iter().flat_map(StepResult::errors) {
            let _infallible = writeln!(out, "  {count} x {text}");
        }
        let limit = self.latency_max.as_secs_f64() * 1000.0;
        let _infallible = match self.limits() {
            (Some(fast), Some(slow)) => writeln!(
                out,
                "This cluster can serve {fast} nodes: 99 % of the requests take less than {limit} ms. With {slow} \
                 nodes, it was too slow."
            ),
            (Some(fast), None) => {
                writeln!(out, "This cluster can serve {fast} nodes, and probably more.")
            }
            (None, _) => writeln!(
                out,
                "This cluster was too slow: less than 99 % of the requests took less than {limit} ms, or some failed."
            ),
        };
        out
    }

    /// Formats the report as one JSON object. Latencies are in microseconds.
    #[must_use]
    pub fn json(&self) -> String {
        let tally = |tally: &Tally| {
            let at = |percentile| tally.latencies_us.value_at_percentile(percentile);
            serde_json::json!({
                "operations": tally.latencies_us.len(),
                "latency_us": { "p50": at(50.0), "p99": at(99.0), "max": at(100.0) },
                "errors": tally.errors,
            })
        };
        let steps: Vec<_> = self
            .steps
            .iter()
            .map(|step| {
                serde_json::json!({
                    "nodes": step.nodes,
                    "seconds": step.elapsed.as_secs_f64(),
                    "writes": tally(&step.writes),
                    "reads": tally(&step.reads),
                    "lists": tally(&step.lists),
                    "events": tally(&step.events),
                })
            })
            .collect();
        let (served, too_many) = self.limits();
        serde_json::json!({ "nodes_served": served, "nodes_too_many": too_many, "steps": steps })
            .to_string()
    }
}

impl StepResult {
    /// The headings of [`StepResult::row`].
    pub const HEADINGS: &str = "   nodes    writes/s     p50     p99 ms     reads/s     p50     p99 ms   lists p99 ms   events p99 ms   failed\n";

    /// Formats the result as a row of a table.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "shown with a few digits")]
    pub fn row(&self) -> String {
        let seconds = self.elapsed.as_secs_f64().max(1e-9);
        let ms = |tally: &Tally, percentile| {
            tally.latencies_us.value_at_percentile(percentile) as f64 / 1000.0
        };
        format!(
            "{:>8} {:>11.0} {:>7.1} {:>10.1} {:>11.0} {:>7.1} {:>10.1} {:>14.1} {:>15.1} {:>8}\n",
            self.nodes,
            self.writes.latencies_us.len() as f64 / seconds,
            ms(&self.writes, 50.0),
            ms(&self.writes, 99.0),
            self.reads.latencies_us.len() as f64 / seconds,
            ms(&self.reads, 50.0),
            ms(&self.reads, 99.0),
            ms(&self.lists, 99.0),
            ms(&self.events, 99.0),
            self.errors().map(|(_, count)| count).sum::<u64>(),
        )
    }

    fn errors(&self) -> impl Iterator<Item = (&str, u64)> {
        let all = [&self.writes, &self.reads, &self.lists, &self.events].into_iter();
        all.flat_map(|tally| tally.errors.iter().map(|(text, count)| (text.as_str(), *count)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(steps: &[(u64, u64)]) -> KubernetesReport {
        let steps = steps.iter().map(|&(nodes, ms)| {
            let mut step = StepResult { nodes, ..StepResult::default() };
            step.writes.record(Duration::from_millis(ms));
            step.reads.record(Duration::from_millis(1));
            step
        });
        KubernetesReport { steps: steps.collect(), latency_max: Duration::from_millis(100) }
    }

    #[test]
    fn the_search_approaches_the_limit_from_both_sides() {
        // The store needs 1 ms for each 10 nodes, so the limit is 1,000.
        for first in [10, 700, 5_000] {
            let mut steps = vec![(first, first / 10)];
            while let Some(factor) = report(&steps).next_factor(first) {
                #[expect(
                    clippy::cast_possible_truncation,
                    clippy::cast_sign_loss,
                    clippy::cast_precision_loss,
                    reason = "small numbers"
                )]
                let nodes = (factor * first as f64) as u64;
                steps.push((nodes, nodes / 10));
                assert!(steps.len() < 20, "{steps:?}");
            }
            let (served, too_many) = report(&steps).limits();
            let (served, too_many) = (served.unwrap(), too_many.unwrap());
            assert!((800..=1_009).contains(&served) && too_many > 1_009, "{served} {too_many}");
        }
    }

    #[test]
    fn failed_requests_mean_that_the_store_is_too_slow() {
        let mut report = report(&[(10, 1)]);
        assert_eq!(report.limits(), (Some(10), None));
        report.steps[0].events.errors.insert("missing event".into(), 1);
        assert_eq!(report.limits(), (None, Some(10)));
        assert!(report.summary().contains("1 x missing event"));
        assert!(report.json().contains("\"nodes_served\":null"));
    }
}
