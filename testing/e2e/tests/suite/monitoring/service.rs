//! The service of each keyspace shows in metrics, problems, events and the log.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use anyhow::{Result, ensure};
use e2e::cluster::Cluster;
use e2e::server::{Server, http_get, wait_for};
use e2e::shell::{TIMEOUT, check, command, json, output, refused, run};
use e2e::tools::quorate;

/// Three nodes. Only m1 has the keyspace `a`, so the others forward its calls. The keyspace `b` is split.
fn start(flags: &[&str]) -> Result<Cluster> {
    let mut cluster = Cluster::spawn_with(&quorate()?.with(flags), 3, |node| {
        node.program.extra.push(format!("--locality=node={}", node.name));
    })?;
    cluster.wait_ready()?;
    let create =
        "keyspace create a --replicas 1 --constraint node=m1; keyspace create b --split-at m";
    run(&cluster.endpoints(), create)?;
    Ok(cluster)
}

/// The sum of the series on a page that begin with `series`, whose quotes are left out.
fn value(server: &Server, path: &str, series: &str) -> Result<u64> {
    let page = http_get(server.settings.client_port, path, TIMEOUT)?.replace('"', "");
    let lines = page.lines().filter(|line| line.starts_with(series));
    Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum())
}

/// The value of a series of `/metrics/keyspaces` on each node.
fn on_each_node(cluster: &Cluster, series: &str) -> Result<Vec<u64>> {
    let series = format!("quorate_keyspace_{series}");
    cluster.servers.iter().map(|one| value(one, "/metrics/keyspaces", &series)).collect()
}

fn shows(endpoint: &str, line: &str, text: &str) -> Result<String> {
    wait_for(text, TIMEOUT, || run(endpoint, line).ok().filter(|all| all.contains(text)))
}

/// Sends a malformed request to the keyspace `default`, and one that never arrives.
fn a_client_cannot_blame_the_cluster(cluster: &Cluster) -> Result<()> {
    let server = &cluster.servers[2];
    e2e::rpc::block_on(async {
        let stream = tokio::net::TcpStream::connect(server.settings.endpoint()).await?;
        let (mut client, connection) = h2::client::handshake(stream).await?;
        tokio::spawn(connection);
        for (body, is_complete, timeout) in
            [(&b"\0\0\0\0\x02\xff\xff"[..], true, "1H"), (b"\0", false, "5S")]
        {
            let head = http::Request::post("http://node/etcdserverpb.KV/Range")
                .header("content-type", "application/grpc")
                .header("grpc-timeout", timeout);
            let (response, mut request) = client.send_request(head.body(())?, false)?;
            request.send_data(body.into(), is_complete)?;
            response.await?;
        }
        Ok(())
    })?;
    let errors = |cause: &str| {
        value(
            server,
            "/metrics/keyspaces",
            &format!("quorate_keyspace_call_errors_total{{keyspace=default,cause={cause}}}"),
        )
    };
    assert_eq!([errors("invalid")?, errors("internal")?], [1, 0]);
    // With the limit of this test, the node's own microseconds make the second call a slow one. So look at its duration.
    let reads = "quorate_keyspace_call_duration_seconds_bucket{keyspace=default,type=read,le=+Inf}";
    assert_eq!(value(server, "/metrics/keyspaces", reads)?, 2);
    let page = http_get(server.settings.client_port, "/metrics/keyspaces", TIMEOUT)?;
    let sum = "quorate_keyspace_call_duration_seconds_sum{keyspace=\"default\",type=\"read\"} ";
    let seconds = page.lines().find_map(|line| line.strip_prefix(sum)?.parse::<f64>().ok());
    ensure!(seconds.is_some_and(|seconds| seconds < 4.0), "{seconds:?}");
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn each_call_counts_once_for_its_keyspace_and_with_its_cause() {
    check((|| {
        let mut cluster = start(&["--warning-unary-request-duration=1us"])?;
        let second = cluster.servers[1].settings.endpoint();
        run(&second, "--keyspace a put k v; --keyspace a put k v; --keyspace a get k")?;
        run(&second, "--keyspace b put k v; --keyspace b put x v; --keyspace b get k z")?;
        refused(run(&second, "--keyspace b get k --rev 1000"), "future revision")?;
        run(&second, "keyspace update a --quota 1000")?;
        refused(run(&second, &format!("--keyspace a put k {}", "v".repeat(5000))), "space")?;
        for (series, count) in [
            ("client_calls_total{keyspace=a}", 4),
            ("call_duration_seconds_count{keyspace=a,type=write}", 3),
            ("call_errors_total{keyspace=a,", 1),
            ("call_errors_total{keyspace=a,cause=no_space}", 1),
            ("call_duration_seconds_count{keyspace=b,type=read}", 2),
            ("call_duration_seconds_count{keyspace=b,type=write}", 2),
            ("call_errors_total{keyspace=b,cause=invalid}", 1),
        ] {
            assert_eq!(on_each_node(&cluster, series)?, [0, count, 0], "{series}");
        }
        a_client_cannot_blame_the_cluster(&cluster)?;
        let of_node = "quorate_server_call_errors_total{cause=no_space}";
        assert_eq!(value(&cluster.servers[1], "/metrics", of_node)?, 1);
        let log = std::fs::read_to_string(&cluster.servers[1].log)?;
        ensure!(
            log.lines()
                .any(|one| one.contains("slow request") && one.contains(r#""keyspace":"b""#))
        );

        // The node of the client counts a call that no node serves.
        cluster.servers[0].kill()?;
        ensure!(output(&mut command(&second, "--keyspace a put k v")?).is_err());
        let failed = |cause| {
            let series = format!("quorate_keyspace_call_errors_total{{keyspace=a,cause={cause}}}");
            value(&cluster.servers[1], "/metrics/keyspaces", &series)
        };
        ensure!(failed("unavailable")? + failed("timeout")? > 0);
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_rate_limit_that_keeps_refusing_calls_is_a_problem_until_it_is_raised() {
    check((|| {
        let cluster = start(&[])?;
        let [second, third] = [1, 2].map(|at| cluster.servers[at].settings.endpoint());
        run(&second, "keyspace update a --rate-limit 1")?;
        let problem = "keyspace a exceeds its rate limit";
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                // Each put uses the limit of ten seconds.
                let put = format!("--keyspace a put k {}", "v".repeat(50_000));
                while !is_over.load(SeqCst) {
                    let _most_are_refused = run(&second, &put);
                }
            });
            let outcome = (|| {
                shows(&third, "status", problem)?;
                shows(&third, "events", problem)?;
                ensure!(json(run(&third, "keyspace show a -w json"))?["state"] == "rate_limited");
                ensure!(run(&third, "keyspace list")?.matches("rate limited").count() == 1);
                ensure!(run(&third, "client list")?.contains(" a "));
                let limited = on_each_node(&cluster, "rate_limited_calls_total{keyspace=a}")?;
                let errors =
                    on_each_node(&cluster, "call_errors_total{keyspace=a,cause=rate_limit}")?;
                ensure!(limited[0] > 0 && errors[1] > 0, "{limited:?} {errors:?}");
                let series = "quorate_keyspace_problem{keyspace=a,kind=rate_limited}";
                ensure!(value(&cluster.servers[0], "/metrics", series)? == 1);
                run(&third, "keyspace update a --rate-limit 100000")?;
                // While a busy node sends no report, the status lacks its problems. So one look proves nothing.
                let has_ended = || {
                    let status = run(&third, "status").ok()?;
                    let state = json(run(&third, "keyspace show a -w json")).ok()?;
                    let is_calm = status.contains("No problems") && !status.contains("No report");
                    (is_calm && state["state"] == "ready").then_some(())
                };
                wait_for("the end of the problem", TIMEOUT, has_ended)?;
                Ok(())
            })();
            is_over.store(true, SeqCst);
            outcome
        })
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn each_change_of_an_administrator_is_an_event_with_its_user() {
    check((|| {
        let cluster = start(&["--bcrypt-cost=4"])?;
        let first = cluster.servers[0].settings.endpoint();
        run(&first, "user add root:secret; user grant-role root root; auth enable")?;
        let as_root = |line: &str| run(&first, &format!("{line} --user root:secret"));
        run(&first, "--keyspace a role add of-tenant")?;
        refused(run(&first, "keyspace update a --rate-limit 7"), "user name is empty")?;
        for line in ["keyspace list", "keyspace update a --rate-limit 8", "node token"] {
            as_root(line)?;
        }
        let events = shows(&first, "events --last 1000 --user root:secret", "NodeToken")?;
        let called = events.lines().filter_map(|line| line.split_once(" has called "));
        let methods: Vec<_> = called.filter_map(|(_, rest)| rest.split(' ').next()).collect();
        let is_expected = methods.starts_with(&["KeyspaceCreate", "KeyspaceCreate", "UserAdd"])
            && methods.ends_with(&["AuthEnable", "KeyspaceUpdate", "NodeToken"]);
        ensure!(is_expected, "{methods:?}");
        let update = "KeyspaceUpdate with keyspace a, rate_limit 8";
        ensure!(events.lines().any(|line| line.contains("user root at") && line.contains(update)));
        ensure!(!events.contains("of-tenant") && !events.contains("secret"));
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_change_without_a_quorum_is_recorded_later_and_once() {
    check((|| {
        let mut cluster = start(&[])?;
        let first = cluster.servers[0].settings.endpoint();
        cluster.servers[1].kill()?;
        cluster.servers[2].kill()?;
        run(&first, "defrag")?;
        wait_for("the outage", TIMEOUT, || run(&first, "status").err())?;
        cluster.servers[1].restart()?;
        wait_for("the quorum", TIMEOUT, || run(&first, "keyspace update a --rate-limit 9").ok())?;
        let events = shows(&first, "events --last 1000", "rate_limit 9")?;
        ensure!(events.matches("Defragment").count() == 1, "{events}");
        Ok(())
    })());
}
