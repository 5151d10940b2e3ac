//! Generates the references of metrics and problems, and compares them with the committed pages. Also checks the list of advice.
//!
//! This writes the pages first: `QUORATE_UPDATE=1 cargo xtask test monitoring::reference`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use control::ProblemKind;
use e2e::cluster::Cluster;
use e2e::consul::Site;
use e2e::follow::eventually;
use e2e::server::http_get;
use e2e::shell::{TIMEOUT, output};
use e2e::tools::quorate;
use serde_json::json;

use super::alert_rules::Alert;

const UPDATE: &str = "QUORATE_UPDATE=1 cargo xtask test monitoring::reference";

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn read(path: &str) -> Result<String> {
    std::fs::read_to_string(repository(path)).context(path.to_owned())
}

fn compare(path: &str, content: &str) -> Result<()> {
    let page = format!("<!-- Generated from the code by: {UPDATE} -->\n\n{content}");
    if std::env::var_os("QUORATE_UPDATE").is_some() {
        std::fs::write(repository(path), &page)?;
    }
    let committed = read(path)?;
    let differs = page.lines().zip(committed.lines()).find(|(new, old)| new != old);
    ensure!(committed == page, "{path} is out of date: {differs:?}. Run: {UPDATE}");
    Ok(())
}

/// The text of all Rust files below a directory.
fn sources(directory: &Path) -> Result<String> {
    let mut text = String::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            text += &sources(&path)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            text += &std::fs::read_to_string(path)?;
        }
    }
    Ok(text)
}

/// A link to the runbook of an alert. Fails unless the page has that heading.
fn runbook(alert: &Alert) -> Result<String> {
    let (page, anchor) = alert.runbook.split_once('#').context("a runbook has no anchor")?;
    let text = read(&format!("docs/guides/{page}"))?;
    let headings = text.lines().filter_map(|line| line.strip_prefix("##"));
    let heading = headings
        .map(|line| line.trim_start_matches(['#', ' ']))
        .find(|heading| heading.to_lowercase().replace(',', "").replace(' ', "-") == anchor)
        .with_context(|| format!("{}: {page} has no heading for #{anchor}", alert.name))?;
    Ok(format!("[{heading}](../guides/{})", alert.runbook))
}

#[test]
fn each_problem_has_an_alert_and_each_alert_a_runbook() -> Result<()> {
    let alerts = Alert::all()?;
    let mut page = String::from(
        "# Problems and alerts\n\n`quorate status` shows each problem with its remedy. Its kind is also the label `kind` of the metric \
         `quorate_problems`, and a field of the log.\nClients fail during a critical problem, and `quorate status` then exits with 7. The \
         urgent kinds come first.\n\n| kind | critical | meaning | [alert](../guides/operations.md#alerts) | runbook |\n\
         |---|---|---|---|---|\n",
    );
    let timed = |alert: &Alert| match alert.wait.as_str() {
        "" => format!("`{}`", alert.name),
        wait => format!("`{}` after {wait}", alert.name),
    };
    for kind in ProblemKind::ALL {
        let (name, meaning) = (kind.name(), kind.meaning());
        let alert = alerts.iter().find(|alert| alert.kind() == Some(name));
        let alert = alert.with_context(|| format!("the problem {name} has no alert"))?;
        let critical = if kind.is_critical() { "yes" } else { "" };
        let (runbook, alert) = (runbook(alert)?, timed(alert));
        writeln!(page, "| `{name}` | {critical} | {meaning} | {alert} | {runbook} |")?;
    }
    page += "\n## Other alerts\n\nThese come from [metrics](metrics.md) alone.\n\n| alert | runbook |\n|---|---|\n";
    for alert in alerts.iter().filter(|alert| alert.kind().is_none()) {
        writeln!(page, "| {} | {} |", timed(alert), runbook(alert)?)?;
    }
    compare("docs/reference/problems.md", &page)
}

/// A metric, as the pages of the nodes describe it.
#[derive(Default)]
struct Metric {
    kind: String,
    help: String,
    labels: BTreeSet<String>,
    has_series: bool,
}

/// Adds the metrics of a page in Prometheus's text format.
fn add_metrics(page: &str, all: &mut BTreeMap<String, Metric>) {
    let mut current = "";
    for line in page.lines().skip_while(|line| !line.starts_with('#')) {
        match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
            ["#", "HELP", name, help] => {
                all.entry(name.to_owned()).or_default().help = help.to_owned();
                current = name;
            }
            ["#", "TYPE", name, kind] => {
                all.entry(name.to_owned()).or_default().kind = kind.to_owned();
            }
            ["#", ..] => {}
            _ => {
                let pairs = line.split(['{', ',']).filter_map(|pair| pair.split_once("=\""));
                let labels = pairs.map(|(label, _)| label.to_owned()).filter(|label| label != "le");
                let metric = all.entry(current.to_owned()).or_default();
                metric.labels.extend(labels);
                metric.has_series = true;
            }
        }
    }
}

fn table<'a>(metrics: impl Iterator<Item = (&'a String, &'a Metric)>) -> String {
    let head = String::from("| metric | type | labels | meaning |\n|---|---|---|---|\n");
    metrics.fold(head, |table, (name, Metric { kind, help, labels, .. })| {
        let labels: Vec<_> = labels.iter().map(|label| format!("`{label}`")).collect();
        // OpenMetrics describes a counter without the suffix of its series.
        let suffix = if kind == "counter" && !name.ends_with("_total") { "_total" } else { "" };
        table + &format!("| `{name}{suffix}` | {kind} | {} | {help} |\n", labels.join(", "))
    })
}

/// A metric appears only with its first series. So the cluster uses each feature that has one, and the names in the code must all appear.
#[test]
#[ignore = "ci: needs the server's binary"]
fn the_reference_of_metrics_is_current() -> Result<()> {
    let site = Site::start(3, &["--metrics=extensive", "--peer-auto-tls"])?;
    let source = Cluster::start(&quorate()?, 1)?;
    let (store, url) = (source.file("store"), source.servers[0].settings.client_url());
    std::fs::create_dir(&store)?;
    site.run(&format!(
        "backup enable {} --retention 1m; keyspace follow standby --source {url}; \
         keyspace create full --quota 100kB; put k {} --keyspace full; keyspace update default --check-networks 127.0.0.1",
        store.display(),
        "v".repeat(90_000)
    ))?;
    let service =
        json!({ "Name": "web", "Check": { "TCP": source.endpoints(), "Interval": "1s" } });
    eventually("a service", || site.client(0).write("agent/service/register", &service))?;
    let dns = site.listeners[0].dns;
    let server = [format!("@{}", dns.ip()), format!("-p{}", dns.port())];
    output(Command::new("dig").args(server).arg("web.service.consul"))?;

    let code = sources(&repository("crates/frontend"))? + &sources(&repository("crates/runtime"))?;
    let is_in_name = |c: char| c.is_ascii_lowercase() || c == '_';
    let quoted = code.split('"').filter(|text| text.chars().all(is_in_name));
    let mut names: BTreeSet<_> =
        quoted.filter(|name| name.starts_with("quorate_") || name.starts_with("etcd_")).collect();
    // These are claims of tokens.
    names.remove("quorate_index");
    names.remove("quorate_login");
    // The code composes these names, and their first series comes late.
    names.extend([
        "quorate_discovery_instances",
        "quorate_discovery_check_runs",
        "quorate_keyspace_backup_checked",
        "quorate_keyspace_problem",
    ]);
    let (mut of_node, mut of_keyspaces) = (BTreeMap::new(), BTreeMap::new());
    eventually("all metrics", || {
        for server in &site.cluster.servers {
            let port = server.settings.client_port;
            http_get(port, "/readyz", TIMEOUT)?;
            add_metrics(&http_get(port, "/metrics", TIMEOUT)?, &mut of_node);
            add_metrics(&http_get(port, "/metrics/keyspaces", TIMEOUT)?, &mut of_keyspaces);
        }
        let all = || of_node.iter().chain(&of_keyspaces);
        let seen = || all().filter(|(_, metric)| metric.has_series).map(|(name, _)| name);
        let missing = names.iter().filter(|name| !seen().any(|seen| seen.starts_with(**name)));
        let missing: Vec<_> = missing.collect();
        ensure!(missing.is_empty(), "no node has these metrics: {missing:?}");

        let is_ours = |name: &str| name.starts_with("quorate_");
        let page = format!(
            "# Metrics\n\nA metric appears with its first series. See also [how to monitor a cluster](../guides/operations.md#monitor-the-cluster), \
             and the [alerts](problems.md).\n\n## For each keyspace\n\nThe page `/metrics/keyspaces` has these. \
             [Measure the service](../guides/keyspaces.md#measure-the-service) explains them.\n\n{}\n\
             ## For each node\n\nThe page `/metrics` has these.\n\n{}\n\
             ## With the names of etcd\n\nThe page `/metrics` also has these. [Some measure something else](../guides/operations.md#alerts) than in etcd.\n\n{}",
            table(of_keyspaces.iter()),
            table(of_node.iter().filter(|(name, _)| is_ours(name))),
            table(of_node.iter().filter(|(name, _)| !is_ours(name))),
        );
        compare("docs/reference/metrics.md", &page)
    })
}

/// The commands in the text of a runbook, each with at most two words. `packaging/test` runs those in its blocks of code.
fn advised_commands(runbook: &str) -> BTreeSet<String> {
    let prose: String = runbook.split("```").step_by(2).collect();
    let lines = prose.split("`quorate ").skip(1).chain(prose.split("\n    quorate ").skip(1));
    let command = |rest: &str| {
        let line = rest.split(['`', '\n']).next().unwrap_or_default();
        let is_word = |word: &&str| word.starts_with(|c: char| c.is_ascii_lowercase());
        line.split(' ').filter(is_word).take(2).collect::<Vec<_>>().join(" ")
    };
    lines.map(command).filter(|command| command != "status").collect()
}

#[test]
fn each_command_of_a_runbook_names_its_test() -> Result<()> {
    let (list, tests) = (read("docs/internals/advice.md")?, sources(&repository("testing/e2e"))?);
    let rows: Vec<Vec<&str>> = list.lines().map(|line| line.split(" | ").collect()).collect();
    let mut faults = Vec::new();
    // The first section only points to the others.
    for runbook in read("docs/guides/runbooks.md")?.split("\n## ").skip(2) {
        let title = format!("| {}", runbook.lines().next().unwrap_or_default());
        for command in advised_commands(runbook) {
            let has_it =
                |row: &Vec<&str>| row[0] == title && row[1].contains(&format!("`{command}"));
            if !rows.iter().any(has_it) {
                faults.push(format!("advice.md needs a row: {title} | `{command}` | `TEST` |"));
            }
        }
    }
    for row in rows.iter().filter(|row| row.len() == 3) {
        let names = row[2].split('`').skip(1).step_by(2).filter(|name| !name.contains(' '));
        let unknown = names.filter(|name| !tests.contains(&format!("\nfn {name}()")));
        faults.extend(unknown.map(|name| format!("there is no test {name}")));
    }
    ensure!(faults.is_empty(), "\n{}", faults.join("\n"));
    Ok(())
}
