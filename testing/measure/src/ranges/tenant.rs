//! What one tenant sees: the time until a new keyspace accepts a put, and the latency next to a flood of writes.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use launch::http;

use super::{Cluster, Options, Table};

/// The number of keyspaces that are created one after the other.
const CREATIONS: usize = 100;

/// The load of the tenant that is measured.
const STEADY: &str = "--rate 200 --clients 64 --connections 3 --key-space 1000";

/// A flood of large writes.
const LARGE: &str = "--clients 64 --value-size 100000";

/// A flood begins this long before the measurement, and ends this long after it.
const MARGIN_SECONDS: u64 = 1;

/// The rate limits with which the neighbour is flooded, too.
const RATE_LIMITS: [u32; 2] = [100, 1000];

/// The maximum time for a call to the JSON gateway.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Sends a request to the JSON gateway on a new connection.
fn post(port: u16, keyspace: &str, path: &str, body: &str) -> Result<()> {
    let headers = [("host", "localhost"), ("quorate-keyspace", keyspace)];
    let request = http::request("POST", &format!("/v3/{path}"), &headers, body.as_bytes())?;
    let response = http::call((Ipv4Addr::LOCALHOST, port).into(), request, CALL_TIMEOUT)?;
    ensure!(response.status == 200, "{path}: {response}");
    Ok(())
}

/// Creates keyspaces at one member after the other, and writes to each at the next member. Deletes them afterwards.
pub(super) fn first_put(cluster: &Cluster, table: &mut Table) -> Result<()> {
    let ports: Vec<u16> = cluster.members().map(|member| member.settings.client_port).collect();
    let name = |nth| format!("new-{nth}");
    let request = |nth| format!(r#"{{"name": "{}"}}"#, name(nth));
    let mut times = Vec::new();
    for nth in 0..CREATIONS {
        let began = Instant::now();
        post(ports[nth % ports.len()], "default", "keyspace/create", &request(nth))?;
        post(ports[(nth + 1) % ports.len()], &name(nth), "kv/put", r#"{"key": "YQ=="}"#)?;
        times.push(began.elapsed().as_secs_f64() * 1e3);
    }
    times.sort_by(f64::total_cmp);
    let figures = [50, 90, 100].map(|percent| times[CREATIONS * percent / 100 - 1]);
    table.row("one more keyspace and its first put: p50, p90, maximum, ms", &figures, 1);
    (0..CREATIONS).try_for_each(|nth| post(ports[0], "default", "keyspace/delete", &request(nth)))
}

/// Measures steady puts to one keyspace: alone, and while clients flood a neighbour or the keyspace itself.
pub(super) fn next_to_flood(cluster: &Cluster, options: &Options, table: &mut Table) -> Result<()> {
    let port = cluster.members.servers[0].settings.client_port;
    let small = format!("--clients {}", options.clients);
    let mut measure =
        |what: &str, flood: Option<Flood<'_>>| steady_puts(cluster, options, table, what, flood);
    let flood = |keyspace, load| Some(Flood { cluster, keyspace, load });
    measure("alone", None)?;
    for limit in RATE_LIMITS {
        let request = format!(r#"{{"name": "bench-1", "settings": {{"rate_limit": {limit}}}}}"#);
        post(port, "default", "keyspace/update", &request)?;
        for (size, load) in [("small", &*small), ("large", LARGE)] {
            let what = format!("with {size} puts to a keyspace with --rate-limit {limit}");
            measure(&what, flood("bench-1", load))?;
        }
    }
    measure("alone again", None)?;
    post(
        port,
        "default",
        "keyspace/update",
        r#"{"name": "bench-1", "settings": {"rate_limit": 0}}"#,
    )?;
    for (size, load) in [("small", &*small), ("large", LARGE)] {
        // The best isolation without a limit: this flood shares only the processors and the disk.
        let other = Cluster::start(options, 1, &[])?;
        let what = format!("with {size} puts to another cluster on this machine");
        measure(&what, Some(Flood { cluster: &other, keyspace: "bench-1", load }))?;
        drop(other);
        measure(&format!("with {size} puts to another keyspace"), flood("bench-1", load))?;
        measure(&format!("with {size} puts to the same keyspace"), flood("bench-2", load))?;
    }
    Ok(())
}

/// Where a flood goes, and the options of its clients.
struct Flood<'a> {
    cluster: &'a Cluster,
    keyspace: &'a str,
    load: &'a str,
}

/// Measures the steady puts during a flood.
fn steady_puts(
    cluster: &Cluster,
    options: &Options,
    table: &mut Table,
    what: &str,
    flooded: Option<Flood<'_>>,
) -> Result<()> {
    let flood = |Flood { cluster, keyspace, load }| {
        let load =
            format!("--keyspace {keyspace} {load} --connections 6 --key-space 1000 --no-fill");
        cluster.puts(&load, options, options.load_seconds + 2 * MARGIN_SECONDS)
    };
    let (steady, flood) = std::thread::scope(|scope| {
        let flood = scope.spawn(|| flooded.map(flood).transpose());
        std::thread::sleep(Duration::from_secs(MARGIN_SECONDS));
        let load = format!("--keyspace bench-2 {STEADY} --no-fill");
        (cluster.puts(&load, options, options.load_seconds), flood.join())
    });
    let (steady, flood) = (steady?, flood.ok().context("the flood has panicked")??);
    let ms = |name| steady["latency_us"][name].as_f64().unwrap_or(f64::NAN) / 1e3;
    table.row(&format!("200 puts/s {what}: p50, p99, ms"), &[ms("p50"), ms("p99")], 2);
    if let Some(report) = flood {
        let figures =
            ["per_second", "failures"].map(|name| report[name].as_f64().unwrap_or(f64::NAN));
        table.row("  the flood: puts/s, failures", &figures, 0);
    }
    Ok(())
}
