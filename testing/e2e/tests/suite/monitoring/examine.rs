//! An administrator examines a running node: its log level, its bundle, its traces and its CPU profile.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::ports;
use e2e::rpc::{Client, block_on};
use e2e::server::{http_get, wait_for};
use e2e::shell::{Running, TIMEOUT, json, output, refused, run};
use e2e::tools::{observer, quorate};
use proto::etcdserverpb as pb;
use proto::method::kv;
use serde_json::Value;

use super::attribution::{ADMINISTRATOR, SHOP, start};

const CLIENT_SPAN: &str = "00f0000000000001";

fn levels(endpoint: &str, arguments: &str) -> Result<Vec<String>> {
    let printed = json(run(endpoint, &format!("debug log-level {arguments} {ADMINISTRATOR}")))?;
    let nodes = printed["nodes"].as_array().context("no nodes")?;
    Ok(nodes.iter().map(|node| node["level"].as_str().unwrap_or("-").to_owned()).collect())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn only_an_administrator_changes_the_log_level_and_it_needs_no_quorum() -> Result<()> {
    let audit = tempfile::NamedTempFile::new()?;
    let (mut cluster, [near, far]) = start(&[&format!("--audit-log={}", audit.path().display())])?;
    run(&near, &format!("guard add /guarded/ --lock lock {SHOP}"))?;
    let debug_lines_after_fenced_write = |cluster: &Cluster| {
        ensure!(run(&near, &format!("put /guarded/key value {SHOP}")).is_err());
        Ok(cluster.servers[0].log_with(r#""level":"debug""#).len())
    };
    ensure!(debug_lines_after_fenced_write(&cluster)? == 0);
    refused(run(&far, &format!("debug log-level debug {SHOP}")), "concerns the whole cluster")?;
    ensure!(levels(&far, "debug --node m1 -w json")? == ["debug"]);
    ensure!(levels(&far, "-w json")? == ["debug", "info", "info"]);
    ensure!(debug_lines_after_fenced_write(&cluster)? > 0);
    let is_change = |line: &str| {
        ["LogLevel", r#""level":"debug""#, r#""user":"root""#].iter().all(|one| line.contains(one))
    };
    wait_for("the audit log", TIMEOUT, || {
        std::fs::read_to_string(audit.path()).ok()?.lines().any(is_change).then_some(())
    })?;

    cluster.servers[1].kill()?;
    cluster.servers[2].kill()?;
    let all = run(&near, &format!("debug log-level warn {ADMINISTRATOR}"));
    refused(all, "no response from m2, m3")?;
    ensure!(levels(&near, "--node m1 -w json")? == ["warn"]);
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_bundle_has_logs_slow_calls_charts_and_the_system_but_no_keys() -> Result<()> {
    // With this limit, each call is a slow one.
    let (cluster, [near, far]) = start(&["--warning-unary-request-duration=1us"])?;
    run(&near, "put /private-key private-value --keyspace=shop --user=ann:pw")?;
    let file = cluster.file("bundle.json");
    let has_calls = |point: &Value| point["calls_per_s"].as_f64() > Some(0.0);
    let (text, bundle) = wait_for("a chart with calls", TIMEOUT, || {
        run(&far, &format!("debug bundle {} {ADMINISTRATOR}", file.display())).ok()?;
        let text = std::fs::read_to_string(&file).ok()?;
        let bundle: Value = serde_json::from_str(&text).ok()?;
        bundle["nodes"][0]["chart"].as_array()?.iter().any(has_calls).then_some((text, bundle))
    })?;
    let calls = bundle["slow_calls"]["calls"].as_array().context("no slow calls")?;
    let put = calls.iter().find(|call| call["method"] == "Put").context("no put")?;
    ensure!(put["keyspace"] == "shop" && put["node"] == "m1", "{put}");
    for node in bundle["nodes"].as_array().context("no nodes")? {
        let first = &node["dump"]["log"][0];
        ensure!(first["msg"] == "starting Quorate" && first["name"] == node["name"], "{first}");
        let system = node["dump"]["system"].to_string();
        ensure!(system.contains("commit: ") && system.contains("cores: "), "{system}");
    }
    ensure!(!text.contains("private-") && !text.contains(r#""ann""#), "{text}");
    Ok(())
}

/// Writes a key in `shop` as a client whose span belongs to this trace.
fn traced_put(endpoint: &str, trace: &str, flags: &str) -> Result<()> {
    block_on(async {
        let client = Client::new(endpoint)?.with_keyspace("shop");
        let token = client.authenticate("ann", "pw").await?;
        let client = client.with_token(Some(&token));
        let client = client.with_trace_parent(&format!("00-{trace}-{CLIENT_SPAN}-{flags}"));
        let put = pb::PutRequest { key: "/private-key".into(), ..Default::default() };
        let _: pb::PutResponse = client.call(kv::PUT, &put).await?;
        Ok(())
    })
}

/// The spans of a trace that the receiver has written to a file. Each has its attributes and those of its node as fields.
fn spans(file: &Path, trace: &str) -> Vec<Value> {
    let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let mut found = Vec::new();
    for line in std::fs::read_to_string(file).unwrap_or_default().lines() {
        let request: Value = serde_json::from_str(line).unwrap_or_default();
        let node = &request["resourceSpans"][0];
        for mut span in items(&node["scopeSpans"][0]["spans"]) {
            for one in [items(&span["attributes"]), items(&node["resource"]["attributes"])].concat()
            {
                span[one["key"].as_str().unwrap_or_default()] = one["value"]["stringValue"].clone();
            }
            if span["traceId"] == trace {
                found.push(span);
            }
        }
    }
    found
}

/// Waits for the span with this name and parent.
fn child(file: &Path, trace: &str, parent: &Value, name: &str) -> Result<Value> {
    let is_wanted = |span: &Value| span["parentSpanId"] == *parent && span["name"] == name;
    wait_for(name, TIMEOUT, || spans(file, trace).into_iter().find(is_wanted))
        .with_context(|| format!("{:?}", spans(file, trace)))
}

fn times(span: &Value) -> [Option<u64>; 2] {
    ["startTimeUnixNano", "endTimeUnixNano"].map(|field| span[field].as_str()?.parse().ok())
}

#[test]
#[ignore = "night: needs the observer"]
fn a_receiver_of_otlp_gets_the_span_of_a_put_below_that_of_its_client() -> Result<()> {
    const PUT: &str = "etcdserverpb.KV/Put";
    let address = format!("127.0.0.1:{}", ports::free()?);
    let (mut cluster, [near, far]) = start(&[
        "--enable-distributed-tracing",
        &format!("--distributed-tracing-address={address}"),
        "--distributed-tracing-service-name=store",
    ])?;
    let [lost, unsampled, direct, forwarded, of_json, last] =
        [1, 2, 3, 4, 5, 6].map(|number| format!("{number:032x}"));
    let client_span = Value::from(CLIENT_SPAN);

    // 1. Without a receiver, calls succeed, and the node reports the loss.
    traced_put(&near, &lost, "01")?;
    wait_for("the lost span", TIMEOUT, || {
        let page = http_get(cluster.servers[0].settings.client_port, "/metrics", TIMEOUT).ok()?;
        page.contains("quorate_traces_failed_calls_total 1\n").then_some(())
    })?;
    ensure!(cluster.servers[0].log_with("cannot send traces").len() == 1);
    let file = cluster.file("spans");
    let mut receiver = Command::new(observer()?);
    receiver.args(["traces", &address]).stdout(std::fs::File::create(&file)?);
    let _receiver = Running(receiver.spawn()?);
    wait_for("the receiver", TIMEOUT, || std::net::TcpStream::connect(&address).ok())?;

    // 2. A put at a node with a replica.
    traced_put(&near, &unsampled, "00")?;
    traced_put(&near, &direct, "01")?;
    let put = child(&file, &direct, &client_span, PUT)?;
    ensure!(put["service.name"] == "store" && put["service.instance.id"] == "m1", "{put}");
    ensure!(put["quorate.keyspace"] == "shop" && put["user.name"] == "ann", "{put}");
    let commit = child(&file, &direct, &put["spanId"], "commit")?;
    let ([put_start, put_end], [start, end]) = (times(&put), times(&commit));
    ensure!([Some(1), put_start, start, end, put_end].is_sorted(), "{put} {commit}");
    ensure!(spans(&file, &unsampled).is_empty());

    // 3. A put that m2 forwards to m1.
    traced_put(&far, &forwarded, "01")?;
    let first = child(&file, &forwarded, &client_span, PUT)?;
    child(&file, &forwarded, &first["spanId"], "other node")?;
    let second = child(&file, &forwarded, &first["spanId"], PUT)?;
    ensure!(first["service.instance.id"] == "m2" && second["service.instance.id"] == "m1");

    // 4. A call with JSON, which fails for lack of a user.
    let header = format!("traceparent: 00-{of_json}-{CLIENT_SPAN}-01");
    let url = format!("http://{near}/v3/kv/range");
    output(Command::new("curl").args(["-s", "-H", &header, "-d", r#"{"key":"YQ=="}"#, &url]))?;
    let range = child(&file, &of_json, &client_span, "etcdserverpb.KV/Range")?;
    ensure!(range.to_string().contains(r#""intValue":"3""#), "not InvalidArgument: {range}");

    // 5. A node that stops sends its last spans.
    traced_put(&near, &last, "01")?;
    cluster.servers[0].terminate()?;
    child(&file, &last, &client_span, PUT)?;
    ensure!(!std::fs::read_to_string(&file)?.contains("private-key"));
    Ok(())
}

#[test]
#[ignore = "night: needs the observer"]
fn pprof_reads_the_profile_of_a_busy_node() -> Result<()> {
    let mut cluster = Cluster::start(&quorate()?, 2)?;
    let [first, second] = [0, 1].map(|at| cluster.servers[at].settings.endpoint());
    let file = cluster.file("cpu.pprof");
    let profile =
        |options: &str| run(&first, &format!("debug profile {} {options}", file.display()));
    refused(profile("--duration=1s"), "select a node")?;
    refused(profile("--node=m2 --duration=1h"), "at most 5m")?;
    ensure!(!file.exists());

    let mut load = e2e::shell::command(&second, "bench put --duration=10m")?;
    let _load = Running(load.stdout(std::process::Stdio::null()).spawn()?);
    // This is longer than the time limits of other calls between nodes.
    let saved = json(profile("--node=m2 --duration=8s -w json"))?;
    let samples = output(Command::new(observer()?).arg("profile").arg(&file))?;
    let counts = samples.lines().filter_map(|line| line.split(' ').next()?.parse::<u64>().ok());
    ensure!(saved["samples"] == counts.sum::<u64>(), "{saved}: {samples}");
    let is_of_core = |line: &str| line.contains(" core-0 ") && line.contains("node_core::");
    ensure!(samples.lines().any(is_of_core), "{samples}");
    cluster.check_alive()
}
