//! Each of our alerts fires in `promtool`, with its real waiting time, and is silent without its cause.
//!
//! The series here are made up, because most causes would have to last for minutes or hours. The module `alerts` checks that real
//! nodes have these metrics, and causes many of the problems.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::shell::output;
use serde_json::{Value, json};
use yaml_rust2::{Yaml, YamlLoader};

const RULES: &str = include_str!("../../../../../packaging/monitoring/alerts.yaml");

/// The minutes after which a rate or an increase has reached its final value.
const WINDOW_MINUTES: u64 = 15;

/// A series, its values without the cause, and its values with it. `5+60` begins at 5, and grows by 60 in each minute.
type Series<'a> = (&'a str, &'a str, &'a str);

/// The causes of the alerts that are not for a kind of problem. An alert with several conditions has a row for each.
const CAUSES: &[(&str, &[Series<'static>])] = &[
    ("QuorateMemberDown", &[("up", "1", "0")]),
    ("QuorateNoLeader", &[("etcd_server_has_leader", "1", "0")]),
    ("QuorateFrequentLeaderChanges", &[("etcd_server_leader_changes_seen_total", "9+0.2", "9+1")]),
    (
        "QuorateSpaceLow",
        &[("quorate_state_file_bytes", "7e9", "9e9"), ("quorate_disk_free_bytes", "3e9", "1e9")],
    ),
    (
        "QuorateSpaceLow",
        &[("quorate_state_file_bytes", "1e6", "1e6"), ("quorate_disk_free_bytes", "3e8", "2e8")],
    ),
    (
        "QuorateSlowSyncs",
        &[
            (r#"etcd_disk_wal_fsync_duration_seconds_bucket{le="0.064"}"#, "0+995", "0+950"),
            (r#"etcd_disk_wal_fsync_duration_seconds_bucket{le="0.256"}"#, "0+1000", "0+1000"),
            (r#"etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"}"#, "0+1000", "0+1000"),
        ],
    ),
    ("QuorateCoreThreadSaturated", &[("quorate_core_thread_busy_seconds_total", "0+50", "0+58")]),
    (
        "QuorateCallsFail",
        &[
            (r#"grpc_server_handled_total{grpc_type="unary"}"#, "0+1000", "0+1000"),
            (r#"quorate_server_call_errors_total{cause="unavailable"}"#, "0+5", "0+20"),
            (r#"quorate_server_call_errors_total{cause="no_space"}"#, "0+400", "0+400"),
            (r#"quorate_server_call_errors_total{cause="rate_limit"}"#, "0+400", "0+400"),
        ],
    ),
    (
        "QuorateKeyspaceCallsFail",
        &[
            (
                r#"quorate_keyspace_client_calls_total{job="quorate-keyspaces",keyspace="a"}"#,
                "0+1000",
                "0+1000",
            ),
            (
                r#"quorate_keyspace_call_errors_total{job="quorate-keyspaces",keyspace="a",cause="timeout"}"#,
                "0+40",
                "0+60",
            ),
            (
                r#"quorate_keyspace_call_errors_total{job="quorate-keyspaces",keyspace="a",cause="no_space"}"#,
                "0+400",
                "0+400",
            ),
            (
                r#"quorate_keyspace_call_errors_total{job="quorate-keyspaces",keyspace="a",cause="rate_limit"}"#,
                "0+400",
                "0+400",
            ),
        ],
    ),
    ("QuorateMemberCorrupt", &[("quorate_corrupt_members", "0", "1")]),
    (
        "QuorateClientMemoryHigh",
        &[
            ("quorate_client_memory_bytes", "70", "90"),
            ("quorate_client_memory_limit_bytes", "100", "100"),
        ],
    ),
    (
        "QuorateClientsDisconnected",
        &[("quorate_client_memory_closed_connections_total", "3", "3+1")],
    ),
    (
        "QuorateFailedLogins",
        &[(
            r#"grpc_server_handled_total{grpc_method="Authenticate",grpc_code="InvalidArgument"}"#,
            "0+50",
            "0+70",
        )],
    ),
    (
        "QuorateOpenFilesHigh",
        &[("process_open_fds", "500", "700"), ("process_max_fds", "1000", "1000")],
    ),
    (
        "QuorateClientCertificateExpires",
        &[("quorate_certificate_expiring_client_connections_total", "3", "3+1")],
    ),
];

/// One rule.
pub(super) struct Alert {
    pub(super) name: String,
    /// For how long its cause must last. Empty if it fires at once.
    pub(super) wait: String,
    pub(super) runbook: String,
    expression: String,
    /// The minute at which it must fire.
    minutes: u64,
}

impl Alert {
    pub(super) fn all() -> Result<Vec<Self>> {
        let file = YamlLoader::load_from_str(RULES)?.remove(0);
        let groups = file["groups"].as_vec().context("no groups")?;
        groups
            .iter()
            .flat_map(|group| group["rules"].clone())
            .map(|rule| Self::parse(&rule))
            .collect()
    }

    fn parse(rule: &Yaml) -> Result<Self> {
        let text = |value: &Yaml| value.as_str().map(str::to_owned);
        let name = text(&rule["alert"]).context("a rule is no alert")?;
        let wait = rule["for"].as_str().map_or(Ok(Duration::ZERO), humantime::parse_duration)?;
        Ok(Self {
            wait: text(&rule["for"]).unwrap_or_default(),
            runbook: text(&rule["annotations"]["runbook"])
                .context(format!("{name}: no runbook"))?,
            expression: text(&rule["expr"]).context(format!("{name}: no expression"))?,
            minutes: WINDOW_MINUTES + wait.as_secs().div_ceil(60),
            name,
        })
    }

    /// The kind of problem that this alert is for.
    pub(super) fn kind(&self) -> Option<&str> {
        let (_, labels) = self.expression.split_once("quorate_problems{")?;
        labels.split_once("kind=\"")?.1.split('"').next()
    }

    /// All tests of this alert.
    fn tests(&self) -> Vec<Value> {
        let mut tests = Vec::new();
        if let Some(kind) = self.kind() {
            let of_node = format!("quorate_problems{{kind=\"{kind}\"}}");
            tests.extend(self.tests_of_cause(&[(&of_node, "0", "1")]));
            if self.expression.contains("quorate_keyspace_problem") {
                let named = format!("quorate_keyspace_problem{{kind=\"{kind}\",keyspace=\"a\"}}");
                tests.extend(self.tests_of_cause(&[(&of_node, "0", "1"), (&named, "", "1")]));
            }
        }
        for (_, cause) in CAUSES.iter().filter(|(name, _)| *name == self.name) {
            tests.extend(self.tests_of_cause(cause));
        }
        tests
    }

    /// Without the cause, no alert is even pending. With it, this one fires once, and no other. It names the keyspace of its cause.
    fn tests_of_cause(&self, cause: &[Series<'_>]) -> [Value; 2] {
        let has_keyspace = cause.iter().any(|(series, ..)| series.contains("keyspace=\"a\""));
        let keyspace = if has_keyspace { ",keyspace=\"a\"" } else { "" };
        let labels = format!("{{alertname=\"{}\",alertstate=\"firing\"{keyspace}}}", self.name);
        let without = cause.iter().map(|&(series, values, _)| (series, values));
        let with = cause.iter().map(|&(series, _, values)| (series, values));
        [self.test(without, &[]), self.test(with, &[json!({ "labels": labels, "value": 1 })])]
    }

    /// A test in the format of `promtool`. A series without values does not exist.
    fn test<'s>(&self, all: impl Iterator<Item = (&'s str, &'s str)>, alerts: &[Value]) -> Value {
        let mut input = Vec::new();
        for (series, values) in all.filter(|(_, values)| !values.is_empty()) {
            let (metric, labels) = series.split_once('{').unwrap_or((series, "}"));
            let job = if labels.contains("job=") { "" } else { "job=\"quorate\"," };
            let growth = if values.contains('+') { "" } else { "+0" };
            input.push(json!({
                "series": format!("{metric}{{{job}instance=\"m1\",{labels}"),
                "values": format!("{values}{growth}x{}", self.minutes),
            }));
        }
        let check = json!({
            "expr": "count by (alertname, alertstate, keyspace) (ALERTS)",
            "eval_time": format!("{}m", self.minutes),
            "exp_samples": alerts,
        });
        json!({ "name": self.name, "interval": "1m", "input_series": input, "promql_expr_test": [check] })
    }
}

#[test]
#[ignore = "night: needs Prometheus"]
fn each_alert_fires_with_its_cause_and_only_then() -> Result<()> {
    let mut tests = Vec::new();
    for alert in Alert::all()? {
        let own = alert.tests();
        anyhow::ensure!(!own.is_empty(), "{} needs a row in CAUSES", alert.name);
        tests.extend(own);
    }
    let directory = tempfile::tempdir()?;
    let all = json!({ "rule_files": ["alerts.yaml"], "evaluation_interval": "1m", "tests": tests });
    std::fs::write(directory.path().join("alerts.yaml"), RULES)?;
    std::fs::write(directory.path().join("tests.json"), all.to_string())?;
    let mut promtool = Command::new("promtool");
    output(promtool.args(["test", "rules", "tests.json"]).current_dir(&directory)).map(drop)
}
