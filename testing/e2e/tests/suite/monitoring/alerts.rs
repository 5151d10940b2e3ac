//! The alerts that etcd's users have, in a real Prometheus.
//!
//! etcd publishes alert rules and a dashboard. The rules here watch the same metrics with the same thresholds, but over
//! shorter periods. They must be silent while the cluster is healthy, and only those whose cause is present may fire.
//!
//! Our own rules and dashboard in `packaging/monitoring` are tested as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::disk::{PATTERN, SlowSyncs, SmallDisk, corrupt, noise};
use e2e::network::{Cut, in_own_network, mark};
use e2e::ports;
use e2e::rpc::{Client, block_on};
use e2e::server::{http_get, wait_for};
use e2e::shell::{converged, run};
use e2e::tools::{Program, quorate, subject};
use e2e::traffic::Traffic;
use proto::etcdserverpb as pb;
use proto::method;
use serde_json::{Value, json};

/// The maximum time until the alerts are as expected. A slow disk is a cause of some alerts, too.
const SETTLE_MAX: Duration = Duration::from_secs(300);
/// How long the alerts must then stay the same.
const QUIET: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(500);

/// The alert for fragmentation ignores states below 100 MiB.
const QUOTA_BYTES: usize = 160 << 20;
const VALUE_BYTES: usize = 100_000;

const OWN_RULES: &str = include_str!("../../../../../packaging/monitoring/alerts.yaml");
const DASHBOARD: &str = include_str!("../../../../../packaging/monitoring/dashboard.json");

/// The rules by name.
const RULES: &[(&str, &str)] = &[
    ("member down", "up{job=\"quorate\"} == 0"),
    ("peer unreachable", "rate(etcd_network_peer_sent_failures_total[20s]) > 0.01"),
    ("no majority", "sum(up) < (count(up) + 1) / 2"),
    ("no leader", "etcd_server_has_leader == 0"),
    ("many leader changes", "increase(etcd_server_leader_changes_seen_total[1m]) >= 4"),
    (
        "calls fail",
        "sum by (instance, grpc_method) (rate(grpc_server_handled_total{grpc_code=~\
         \"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded\"}[20s])) \
         / sum by (instance, grpc_method) (rate(grpc_server_handled_total[20s])) > 0.01",
    ),
    (
        "slow calls",
        "histogram_quantile(0.99, sum by (instance, grpc_method, le) \
         (rate(grpc_server_handling_seconds_bucket{grpc_type=\"unary\"}[20s]))) > 0.15",
    ),
    (
        "slow peer",
        "histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket[20s])) > 0.15",
    ),
    ("proposals fail", "rate(etcd_server_proposals_failed_total[20s]) > 5"),
    (
        "slow log",
        "histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[20s])) > 0.5",
    ),
    (
        "slow commits",
        "histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket[20s])) > 0.25",
    ),
    (
        "quota nearly used",
        "etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.95",
    ),
    (
        "fast growth",
        "predict_linear(etcd_mvcc_db_total_size_in_bytes[20s], 4 * 3600) > etcd_server_quota_backend_bytes",
    ),
    (
        "fragmented",
        "etcd_mvcc_db_total_size_in_use_in_bytes / etcd_mvcc_db_total_size_in_bytes < 0.5 \
         and etcd_mvcc_db_total_size_in_use_in_bytes > 104857600",
    ),
];

/// All metrics that etcd's alerts and dashboard use.
const USED: &[&str] = &[
    "etcd_disk_backend_commit_duration_seconds_bucket",
    "etcd_disk_wal_fsync_duration_seconds_bucket",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_round_trip_time_seconds_bucket",
    "etcd_network_peer_sent_bytes_total",
    "etcd_network_peer_sent_failures_total",
    "etcd_server_has_leader",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_failed_total",
    "etcd_server_quota_backend_bytes",
    "grpc_server_handled_total",
    "grpc_server_handling_seconds_bucket",
    "grpc_server_started_total",
    "process_resident_memory_bytes",
];

/// A Prometheus that scrapes a cluster. Dropping it kills the process.
struct Prometheus {
    child: Child,
    url: String,
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _gone_already = self.child.kill();
        let _reaped = self.child.wait();
    }
}

impl Prometheus {
    fn start(cluster: &Cluster) -> Result<Self> {
        Self::with_rules(cluster, OWN_RULES)
    }

    fn with_rules(cluster: &Cluster, own_rules: &str) -> Result<Self> {
        let rules: Vec<Value> =
            RULES.iter().map(|(name, expr)| json!({ "alert": name, "expr": expr })).collect();
        let targets: Vec<String> =
            cluster.servers.iter().map(|server| server.settings.endpoint()).collect();
        let rules = json!({ "groups": [{ "name": "etcd", "rules": rules }] });
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": ["rules.json", "own.yaml"],
            "scrape_configs": [
                { "job_name": "quorate", "static_configs": [{ "targets": targets }] },
                {
                    "job_name": "quorate-keyspaces",
                    "metrics_path": "/metrics/keyspaces",
                    "static_configs": [{ "targets": targets }],
                },
            ],
        });
        // JSON is also valid YAML.
        std::fs::write(cluster.file("rules.json"), rules.to_string())?;
        std::fs::write(cluster.file("own.yaml"), own_rules)?;
        std::fs::write(cluster.file("prometheus.json"), config.to_string())?;
        let log = std::fs::File::create(cluster.file("prometheus.log"))?;
        let address = format!("127.0.0.1:{}", ports::free()?);
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "--", "prometheus"])
            .arg(format!("--config.file={}", cluster.file("prometheus.json").display()))
            .arg(format!("--storage.tsdb.path={}", cluster.file("prometheus").display()))
            .arg(format!("--web.listen-address={address}"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("setpriv and prometheus: see docs/internals/testing.md")?;
        let prometheus = Self { child, url: format!("http://{address}") };
        wait_for("Prometheus answers", SETTLE_MAX, || prometheus.query("up").ok())?;
        Ok(prometheus)
    }

    /// Returns the labels of all series that the expression selects now.
    fn query(&self, expression: &str) -> Result<Vec<BTreeMap<String, String>>> {
        let output = Command::new("promtool")
            .args(["query", "instant", "--format=json", &self.url, expression])
            .output()
            .context("promtool: see docs/internals/testing.md")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let found: Vec<Value> = serde_json::from_slice(&output.stdout)?;
        let labels = |series: Value| serde_json::from_value(series["metric"].clone());
        Ok(found.into_iter().map(labels).collect::<Result<_, _>>()?)
    }

    /// Waits until exactly the `expected` alerts fire, for some time. Those in `ignored` may fire or not.
    fn settles(&self, when: &str, expected: &[&str], ignored: &[&str]) -> Result<()> {
        let expected: BTreeSet<String> = expected.iter().map(|&name| name.to_owned()).collect();
        let end = Instant::now() + SETTLE_MAX;
        let mut since = None;
        loop {
            let alerts = self.query("ALERTS{alertstate=\"firing\", alertname!~\"Quorate.*\"}")?;
            let names = alerts.iter().filter_map(|labels| labels.get("alertname").cloned());
            let firing: BTreeSet<String> =
                names.filter(|name| !ignored.contains(&name.as_str())).collect();
            if firing == expected {
                if since.get_or_insert_with(Instant::now).elapsed() >= QUIET {
                    println!("alerts: {when}: {firing:?}");
                    return Ok(());
                }
            } else {
                since = None;
            }
            ensure!(Instant::now() < end, "{when}: {expected:?} should fire, but: {alerts:#?}");
            std::thread::sleep(POLL);
        }
    }

    /// Waits until each member reports every metric of etcd's alerts and dashboard.
    fn has_all_data(&self, members: usize) -> Result<()> {
        for name in USED {
            wait_for(name, SETTLE_MAX, || {
                let count = self.query(&format!("count by (instance) ({name})")).ok()?.len();
                (count == members).then_some(())
            })?;
        }
        Ok(())
    }
}

async fn put(client: &Client, number: usize, bytes: usize) -> Result<()> {
    let key = format!("key {number}").into_bytes().into();
    let put = pb::PutRequest { key, value: vec![b'v'; bytes].into(), ..Default::default() };
    let call = client.call::<_, pb::PutResponse>(method::kv::PUT, &put);
    call.await.map(drop).map_err(|error| anyhow::anyhow!("{error:?}"))
}

/// Writes until the quota is used up.
async fn fill(endpoint: &str) -> Result<()> {
    let client = Client::new(endpoint)?;
    for number in 0..2 * QUOTA_BYTES / VALUE_BYTES {
        if let Err(error) = put(&client, number, VALUE_BYTES).await {
            ensure!(error.to_string().contains("database space exceeded"), "{error}");
            return Ok(());
        }
    }
    anyhow::bail!("the quota does not limit the state")
}

fn start(program: Program) -> Result<Cluster> {
    let quota = QUOTA_BYTES.to_string();
    let flags = ["--metrics", "extensive", "--quota-backend-bytes", &quota];
    Cluster::start(&program.with(&flags), 3)
}

fn alerts() -> Result<()> {
    let program = subject()?;
    let mut cluster = start(program.clone())?;
    let prometheus = Prometheus::start(&cluster)?;
    let endpoint = cluster.servers[0].settings.endpoint();
    block_on(async { put(&Client::new(&endpoint)?, 0, 10).await })?;
    // etcd reports failures to send only after the first one.
    if !program.is_etcd() {
        prometheus.has_all_data(3)?;
    }
    prometheus.settles("healthy", &[], &[])?;

    cluster.servers[2].kill()?;
    prometheus.settles("one member is dead", &["member down", "peer unreachable"], &[])?;
    cluster.servers[2].restart()?;
    cluster.wait_ready()?;
    prometheus.settles("healthy again", &[], &[])?;

    block_on(fill(&endpoint))?;
    // The last write may exceed the quota. Then the alert for growth also fires.
    prometheus.settles("the quota is used up", &["quota nearly used"], &["fast growth"])
}

#[test]
#[ignore = "night: needs Prometheus"]
fn alerts_fire_only_if_their_cause_is_present() {
    alerts().unwrap_or_else(|error| panic!("{error:#}"));
}

/// The names of the metrics in a text with queries.
fn metrics_in(text: &str) -> impl Iterator<Item = &str> {
    let is_in_name = |c: char| c.is_ascii_lowercase() || c == '_';
    text.split("{job=")
        .filter_map(move |before| before.rsplit(|c| !is_in_name(c)).next())
        .filter(|name| !name.is_empty())
}

fn own_rules_and_dashboard() -> Result<()> {
    // The metric for the expiry needs a certificate.
    let mut cluster = start(quorate()?.with(&["--peer-auto-tls"]))?;
    let prometheus = Prometheus::start(&cluster)?;
    let has_data = |query: &str| {
        wait_for(query, SETTLE_MAX, || {
            prometheus.query(query).ok().filter(|found| !found.is_empty())
        })
    };
    has_data("count(up == 1) == 6 and min(count_over_time(up[1m])) > 1")?;
    block_on(async { put(&Client::new(&cluster.servers[0].settings.endpoint())?, 0, 10).await })?;
    ensure!(metrics_in(OWN_RULES).count() > 10);
    // A healthy keyspace has no such series.
    for name in metrics_in(OWN_RULES).filter(|&name| name != "quorate_keyspace_problem") {
        has_data(name)?;
    }
    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    for panel in dashboard["panels"].as_array().context("no panels")? {
        for target in panel["targets"].as_array().context("no queries")? {
            let query = target["expr"].as_str().context("no query")?;
            let query = query.replace("$job", "quorate").replace("$keyspace", "default");
            has_data(&query.replace("$__rate_interval", "5m"))?;
        }
    }
    // An alert is pending as soon as its condition holds.
    let alert = |name: &str| format!("ALERTS{{alertname=~\"Quorate({name})\"}}");
    let unexpected = prometheus
        .query(&alert("Member.*|NoLeader|NoQuorum|DiskFull|Quota.*|Corrupt.*|Client.*"))?;
    ensure!(unexpected.is_empty(), "{unexpected:?}");
    block_on(fill(&cluster.servers[0].settings.endpoint()))?;
    has_data("ALERTS{alertname=\"QuorateOverQuota\", keyspace=\"default\"}")?;
    // A keyspace at its quota is no failure of the nodes.
    let first = cluster.servers[0].settings.endpoint();
    for number in 0..100 {
        ensure!(block_on(async { put(&Client::new(&first)?, number, 10).await }).is_err());
    }
    has_data("min_over_time(quorate_server_call_errors_total{cause=\"no_space\"}[5s]) > 100")?;
    let unexpected = prometheus.query(&alert(".*CallsFail"))?;
    ensure!(unexpected.is_empty(), "{unexpected:?}");
    cluster.servers[1].kill()?;
    cluster.servers[2].kill()?;
    ["MemberDown", "NodeDown", "NoQuorum", "NoLeader"]
        .iter()
        .try_for_each(|name| has_data(&alert(name)).map(drop))
}

#[test]
#[ignore = "night: needs Prometheus"]
fn our_own_rules_and_dashboard_work() {
    own_rules_and_dashboard().unwrap_or_else(|error| panic!("{error:#}"));
}

/// Our alerts for the kinds of problems.
struct ProblemAlerts(Prometheus);

impl ProblemAlerts {
    /// The alerts fire at once.
    fn start(cluster: &Cluster) -> Result<Self> {
        let lines = OWN_RULES.lines().filter(|line| !line.trim_start().starts_with("for:"));
        Prometheus::with_rules(cluster, &lines.collect::<Vec<_>>().join("\n")).map(Self)
    }

    /// Waits until the alerts of exactly these kinds fire.
    fn fire(&self, kinds: &[&str]) -> Result<()> {
        let firing = || -> Result<BTreeSet<String>> {
            let alerts = self.0.query("ALERTS{alertstate=\"firing\", kind!=\"\"}")?;
            Ok(alerts.into_iter().filter_map(|mut labels| labels.remove("kind")).collect())
        };
        let expected: BTreeSet<String> = kinds.iter().map(|&kind| kind.to_owned()).collect();
        let found =
            wait_for("the alerts", SETTLE_MAX, || firing().ok().filter(|all| *all == expected));
        println!("alerts: {kinds:?}");
        found.map(drop).with_context(|| format!("{kinds:?} should fire, but: {:?}", firing()))
    }
}

fn cause_problems_of_settings(first: &str, alerts: &ProblemAlerts) -> Result<()> {
    let occupied = std::net::TcpListener::bind("127.0.0.1:0")?;
    let port = format!("keyspace update b --port {}", occupied.local_addr()?.port());
    let fill = format!("--keyspace a put k {}", "v".repeat(92_000));
    for (kind, cause, remedy) in [
        (
            "placement_paused",
            "cluster update --placement paused",
            "cluster update --placement running",
        ),
        ("port", &port, "keyspace update b --port 0"),
        ("quota", &fill, "keyspace update a --quota 1000000"),
        ("violated_rules", "keyspace update a --survive region", "keyspace update a --survive="),
        ("too_few_replicas", "keyspace update a --replicas 5", "keyspace update a --replicas 3"),
    ] {
        match kind {
            "port" => e2e::shell::refused(run(first, cause), "no node listens")?,
            _ => drop(run(first, cause)?),
        }
        alerts.fire(&[kind])?;
        run(first, remedy).and_then(|_| alerts.fire(&[]))?;
    }
    Ok(())
}

fn mix_releases(node: &mut e2e::server::Server, alerts: &ProblemAlerts) -> Result<()> {
    let present = node.settings.program.clone();
    let next = crate::upgrades::as_next_release(present.clone());
    for (program, kinds) in [(next, &["upgrade"][..]), (present, &[])] {
        node.terminate()?;
        node.settings.program = program;
        node.restart()?;
        alerts.fire(kinds)?;
    }
    Ok(())
}

#[test]
#[ignore = "night: needs Prometheus"]
fn a_forgotten_option_has_an_alert() -> Result<()> {
    let mut cluster = Cluster::start(&quorate()?.with(&["--force-new-cluster"]), 1)?;
    let alerts = ProblemAlerts::start(&cluster)?;
    alerts.fire(&["forgotten_option"])?;
    let node = &mut cluster.servers[0];
    node.terminate()?;
    node.settings.program = quorate()?;
    node.restart()?;
    alerts.fire(&[])
}

fn cause_problems_of_nodes() -> Result<()> {
    let (disk, mut slow) = (SmallDisk::mount(2048)?, None);
    let mut cluster = Cluster::spawn_with(&quorate()?, 3, |node| {
        mark(node);
        node.program.extra.push(format!("--locality=node={}", node.name));
        if node.name == "m3" {
            (node.data_dir, slow) = (disk.path().join("m3"), Some(SlowSyncs::prepare(node)));
        }
    })?;
    cluster.wait_ready()?;
    let (slow, alerts) = (slow.context("no node m3")??, ProblemAlerts::start(&cluster)?);
    let nodes: Vec<_> = cluster.servers.iter().map(|server| server.settings.clone()).collect();
    let first = nodes[0].endpoint();
    run(
        &first,
        "keyspace create a --quota 100000; keyspace create b --replicas 1 --constraint node=m1",
    )?;
    let scraped =
        || alerts.0.query("quorate_problems{kind=\"no_quorum\"}").ok().filter(|all| all.len() == 3);
    wait_for("the metrics", SETTLE_MAX, scraped)?;
    std::thread::sleep(QUIET);
    let all =
        alerts.0.query("ALERTS{alertname=~\"Quorate.*\", alertname!=\"QuorateSlowSyncs\"}")?;
    ensure!(all.is_empty(), "a healthy cluster: {all:?}");

    cause_problems_of_settings(&first, &alerts)?;
    mix_releases(&mut cluster.servers[1], &alerts)?;

    let cut = Cut::link(&nodes[0], &nodes[1]);
    alerts.fire(&["broken_link"])?;
    ensure!(run(&first, "member list")?.contains(&nodes[1].peer_url()));
    drop(cut);
    alerts.fire(&[])?;

    let cut = Cut::new_connections(&nodes[0], &nodes[2]);
    run(&first, "cluster update --stalled-after 4s; keyspace update b --constraint node=m3")?;
    alerts.fire(&["stuck_move", "violated_rules"])?;
    ensure!(
        run(&first, "cluster show")?.contains(" 4s")
            && run(&first, "keyspace show b")?.contains("m3")
    );
    // The move is cancelled as soon as another node may take it.
    run(&first, "keyspace update b --constraint node!=m1")?;
    converged(&first, |_| true)?;
    ensure!(
        run(&first, "events --last 1000")?
            .contains("keyspace b: a replica moves from m3 to m2 (move without progress)")
    );
    drop(cut);
    alerts.fire(&[])?;

    let traffic = Traffic::start(std::slice::from_ref(&first), &["default"])?;
    slow.set(true).and_then(|()| alerts.fire(&["slow_disk"]))?;
    slow.set(false).and_then(|()| alerts.fire(&[]))?;
    drop(traffic);
    cause_problems_of_space(&first, &cluster.servers[2], &disk, &alerts)?;

    crate::tenants::quarantined_replicas::crash_twice(&mut cluster.servers[1], &first, "a", 0)?;
    alerts.fire(&["quarantined_replicas"])?;
    run(&first, "keyspace retry a").and_then(|_| alerts.fire(&[]))?;

    (0..2).try_for_each(|_| {
        crate::tenants::paused_jobs::crash(&mut cluster.servers[1], "mirror 1")
    })?;
    alerts.fire(&["job_paused"])?;
    run(&first, "keyspace retry default").and_then(|_| alerts.fire(&[]))?;

    cluster.servers[2].kill()?;
    alerts.fire(&["node_down", "too_few_replicas"])?;
    cluster.servers[1].kill()?;
    alerts.fire(&["node_down", "no_quorum"])?;
    let named = alerts.0.query("ALERTS{alertname=\"QuorateNoQuorum\", keyspace=\"a\"}")?;
    ensure!(named.len() == 1, "one alert names the keyspace: {named:?}");
    Ok(())
}

#[test]
#[ignore = "night: needs root and Prometheus"]
fn each_problem_of_nodes_and_keyspaces_fires_its_alert() {
    in_own_network(cause_problems_of_nodes);
}

#[test]
#[ignore = "night: needs Prometheus"]
fn an_expiring_certificate_and_wrong_data_fire_their_alerts() {
    e2e::shell::check((|| {
        // These certificates are valid for one day.
        let files = Files::new()?;
        let mut program = quorate()?.with(&["--corrupt-check-time=2s"]);
        program.extra.extend(files.flags("--peer-cert-file=@server.crt --peer-key-file=@server.key --peer-trusted-ca-file=@ca.crt"));
        let mut cluster = Cluster::spawn_with(&program, 2, |node| node.peer_tls = true)?;
        cluster.wait_ready()?;
        let (alerts, second) =
            (ProblemAlerts::start(&cluster)?, cluster.servers[1].settings.endpoint());
        alerts.fire(&["certificate"])?;
        for (key, value) in [("noise", noise()), ("corrupt", PATTERN.to_vec())] {
            let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
            block_on(async {
                Ok(Client::new(&second)?.call::<_, ()>(method::kv::PUT, &put).await?)
            })?;
        }
        run(&second, "defrag")?;
        cluster.servers[1].kill()?;
        ensure!(corrupt(&cluster.servers[1].settings.data_dir.join("tables"), true)? > 0);
        cluster.servers[1].restart()?;
        alerts.fire(&["certificate", "corruption"])
    })());
}

#[test]
#[ignore = "night: needs Prometheus"]
fn different_options_fire_their_alert() -> Result<()> {
    let mut cluster = Cluster::start(&quorate()?, 2)?;
    run(&cluster.endpoints(), "upgrade finalize --yes")?;
    let alerts = ProblemAlerts::start(&cluster)?;
    for (option, expected) in
        [("--max-txn-ops=7", &["different_options"][..]), ("--max-txn-ops=128", &[])]
    {
        let server = &mut cluster.servers[1];
        server.terminate()?;
        server.settings.program.extra.push(option.to_owned());
        server.restart()?;
        alerts.fire(expected)?;
    }
    Ok(())
}

#[test]
#[ignore = "night: needs Prometheus"]
fn each_loss_of_margin_fires_its_alert() -> Result<()> {
    let files = Files::new()?;
    let mut program = quorate()?.with(&["--cert-expiry-warning=1h"]);
    program.extra.extend(files.flags(
        "--peer-cert-file=@server.crt --peer-key-file=@server.key --peer-trusted-ca-file=@ca.crt",
    ));
    let mut regions = "bcaa".chars();
    let mut cluster = Cluster::spawn_with(&program, 4, |node| {
        node.peer_tls = true;
        node.program.extra.extend(regions.next().map(|one| format!("--locality=region={one}")));
    })?;
    cluster.wait_ready()?;
    let alerts = ProblemAlerts::start(&cluster)?;
    let first = cluster.servers[0].settings.endpoint();
    alerts.fire(&["concentrated_voters"])?;
    run(&first, "keyspace update default --survive region")?;
    alerts.fire(&[])?;

    files.issue("server", &["elsewhere.example"])?;
    alerts.fire(&["refused_certificate"])?;
    files.issue("server", &["127.0.0.1"])?;
    alerts.fire(&[])?;

    run(&first, "cluster update --expected-nodes 5")?;
    alerts.fire(&["too_few_voters"])?;
    run(&first, "cluster update --expected-nodes 4")?;
    alerts.fire(&[])
}

#[test]
#[ignore = "night: needs Prometheus"]
fn promtool_accepts_the_metrics() {
    use std::io::Write as _;

    let cluster = start(quorate().expect("the server under test")).expect("a cluster");
    for server in &cluster.servers {
        let response = http_get(server.settings.client_port, "/metrics", SETTLE_MAX).unwrap();
        let (_, page) = response.split_once("\r\n\r\n").expect("a body");
        let mut promtool = Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("promtool, from the package prometheus");
        promtool.stdin.take().unwrap().write_all(page.as_bytes()).unwrap();
        let output = promtool.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

fn cause_problems_of_space(
    first: &str,
    m3: &e2e::server::Server,
    disk: &SmallDisk,
    alerts: &ProblemAlerts,
) -> Result<()> {
    run(first, "keyspace create c --replicas 1 --constraint node=m3")?;
    crate::faults::disk::put_few_long_keys(first, " --keyspace c")?;
    disk.fill(300 << 20)?;
    crate::faults::disk::wait_for_free_space_below(m3, 350 << 20)?;
    e2e::shell::refused(run(first, "del k --prefix --keyspace c"), "compact after each part")?;
    disk.free().and_then(|()| alerts.fire(&["refused_deletion"]))?;
    run(first, "keyspace delete c --yes").and_then(|_| alerts.fire(&[]))?;
    disk.fill(8 << 20).and_then(|()| alerts.fire(&["full_disk"]))?;
    disk.free().and_then(|()| alerts.fire(&[]))
}
