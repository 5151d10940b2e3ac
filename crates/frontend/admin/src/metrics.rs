//! The page `/metrics/keyspaces`. It is separate, because it has several series for each of thousands of keyspaces.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::budget::{Budget, TenantUsage};
use api::monitor::keyspaces::KeyspaceCalls;
use catalog::{Catalog as _, Placed};
use keyspace::Error;
use node::{Handle, RangeId, RangeReport};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::peer;

type Labels = [(&'static str, String); 1];

/// A keyspace of which this node has data.
struct Row {
    labels: Labels,
    quota_bytes: u64,
    rate_limit: u32,
    is_leader: bool,
    report: RangeReport,
    usage: TenantUsage,
}

/// The name of each gauge, its description, and how to compute it.
type Definition = (&'static str, &'static str, fn(&Row) -> u64);

const GAUGES: [Definition; 11] = [
    ("size_bytes", "The size that counts for the quota", |row| row.report.size_bytes),
    ("quota_bytes", "The quota, or 0", |row| row.quota_bytes),
    ("rate_limit", "The calls per second that this replica may serve, or 0", |row| {
        row.rate_limit.into()
    }),
    ("keys", "The number of keys", |row| row.report.keys),
    ("revision", "The newest revision of this replica", |row| row.report.revision.unsigned_abs()),
    ("has_leader", "Whether this replica knows a leader", |row| row.report.leader.is_some().into()),
    ("is_leader", "Whether this replica leads", |row| row.is_leader.into()),
    ("lag_entries", "On the leader, the committed entries that the slowest replica lacks", |row| {
        row.report.lags.iter().map(|&(_, lag)| lag).max().unwrap_or(0)
    }),
    ("watches", "The watches on this node", |row| row.usage.watches as u64),
    ("streams", "The streams and waiting calls on this node", |row| row.usage.streams as u64),
    ("client_memory_bytes", "The memory of its connections on this node", |row| row.usage.bytes),
];

/// The metrics of all keyspaces that have a replica or clients on this node.
pub async fn text(
    node: &Handle,
    budget: &Budget,
    calls: Arc<KeyspaceCalls>,
) -> Result<String, Error> {
    let own = node.member_id();
    let catalog = node.catalog().view();
    let read = tokio::task::spawn_blocking(move || catalog.all_placed());
    let mut keyspaces = read.await.map_err(|_| Error::Stopped)??;
    // A sequencer reports the size and the keys of its data ranges.
    keyspaces.retain(|placed| {
        placed.range.sequencer().is_none() && placed.range.placement.on(own).is_some()
    });
    let ranges: Vec<RangeId> = keyspaces.iter().map(|placed| placed.range.id()).collect();
    let usage = budget.usage_by_keyspace();
    let row = |(Placed { keyspace, .. }, (_, report)): (Placed, (RangeId, RangeReport))| {
        let is_leader = report.leader.is_some_and(|leader| leader.0 == own);
        Row {
            usage: usage.get(&keyspace.name).copied().unwrap_or_default(),
            quota_bytes: node.quota_of(&keyspace),
            labels: [("keyspace", keyspace.name)],
            rate_limit: keyspace.settings.rate_limit(),
            is_leader,
            report,
        }
    };
    let rows = keyspaces.into_iter().zip(peer::describe(node, &ranges).await?).map(row);
    let rows: Vec<Row> = rows.filter(|row| row.report.last.is_some()).collect();
    let catalog = node.catalog();
    let page = move || calls.metrics(&catalog) + &format(&rows);
    tokio::task::spawn_blocking(page).await.map_err(|_| Error::Stopped)
}

fn format(rows: &[Row]) -> String {
    let mut registry = Registry::with_prefix("quorate_keyspace");
    for (name, help, value) in GAUGES {
        let family = Family::<Labels, Gauge>::default();
        for row in rows {
            family.get_or_create(&row.labels).set(value(row).try_into().unwrap_or(i64::MAX));
        }
        registry.register(name, help, family);
    }
    let checks = Family::<Labels, Gauge>::default();
    let ages = Family::<Labels, Gauge<f64, std::sync::atomic::AtomicU64>>::default();
    for row in rows {
        if let Some(backup) = &row.report.backup {
            ages.get_or_create(&row.labels).set(backup.age_ms as f64 / 1e3);
            if let Some(time_ms) = backup.checked_ms {
                checks.get_or_create(&row.labels).set((time_ms / 1000).cast_signed());
            }
        }
    }
    registry.register(
        "backup_checked_timestamp_seconds",
        "On the leader, when it last confirmed that the object store has the newest backed-up state",
        checks,
    );
    registry.register(
        "backup_age_seconds",
        "On the leader, for how long the backup has lacked a change",
        ages,
    );
    let calls = Family::<Labels, Counter>::default();
    for row in rows {
        calls.get_or_create(&row.labels).inc_by(row.report.calls);
    }
    registry.register("calls", "The calls that this replica has served", calls);
    let mut text = String::new();
    let _strings_never_fail = encode(&mut text, &registry);
    text
}

/// One series for each problem of each keyspace, in Prometheus's text format. Healthy keyspaces have none, so `/metrics` can include
/// them. Names of keyspaces need no escaping.
#[must_use]
pub fn problems(node: &Handle) -> String {
    let problems = node.problems();
    let mut series = BTreeSet::new();
    for problem in problems.iter() {
        series.extend(problem.keyspaces.iter().map(|name| (problem.kind, name)));
    }
    let mut text =
        "# HELP quorate_keyspace_problem 1 while a problem of this kind concerns this keyspace.\n\
                    # TYPE quorate_keyspace_problem gauge\n"
            .to_owned();
    for (kind, name) in series {
        let labels = format!("keyspace=\"{name}\",kind=\"{}\"", kind.name());
        text.push_str(&format!("quorate_keyspace_problem{{{labels}}} 1\n"));
    }
    text
}

/// One series for each keyspace that follows a source, like [`problems`].
#[must_use]
pub fn source_lags(node: &Handle) -> String {
    const NAME: &str = "quorate_keyspace_source_lag_revisions";
    let mut text = format!(
        "# HELP {NAME} How far the copy was behind its source at their last contact.\n# TYPE {NAME} gauge\n"
    );
    for job in node.catalog().view().running_jobs().unwrap_or_default() {
        if let Some(follow) = job.follow() {
            text.push_str(&format!(
                "{NAME}{{keyspace=\"{}\"}} {}\n",
                job.keyspace,
                follow.record.lag()
            ));
        }
    }
    text
}
