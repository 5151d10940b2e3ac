//! Active health checks: their results, the allowed networks, and the failure of the checking node.

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::consul::{Client, Reference, Service, Site};
use e2e::network::{Cut, call, in_own_network, mark};
use e2e::server::{Settings, http_get, wait_for};
use e2e::shell::{self, TIMEOUT};
use e2e::tools::quorate;
use serde_json::{Value, json};

const FAST: &str = "--limit=consul.check_interval_ms_min=100";
const ADVICE: &str = "quorate keyspace update default --check-networks";

/// Waits until all nodes know the networks, which must contain 127.0.0.1.
fn allow(site: &Site, networks: &str) -> Result<()> {
    site.run(&format!("keyspace update default --check-networks={networks}"))?;
    for node in 0..site.listeners.len() {
        let client = &mut site.client(node);
        wait_for("the networks", TIMEOUT, || {
            register(client, "first", &json!({"TCP": ":1"})).ok()
        })?;
        client.write("agent/service/deregister/first", "")?;
    }
    Ok(())
}

fn register(client: &mut Client, name: &str, check: &Value) -> Result<String> {
    let mut check = check.clone();
    check["Interval"] = "200ms".into();
    Ok(client
        .put("agent/service/register", json!({"Name": name, "Check": check}))?
        .success()?
        .to_string())
}

/// Waits for a result with this status, whose output contains `text`. Returns the check.
fn expect(client: &mut Client, name: &str, status: &str, text: &str) -> Result<Value> {
    let mut last = Value::Null;
    let waited = wait_for("a result", TIMEOUT, || {
        last = client.read(&format!("health/checks/{name}")).ok()?[0].clone();
        let output = last["Output"].as_str()?;
        (last["Status"] == status && !output.is_empty() && output.contains(text)).then_some(())
    });
    waited.with_context(|| format!("{name} should be {status} with {text:?}: {last}"))?;
    Ok(last)
}

pub(super) fn restart_all(site: &mut Site, change: impl Fn(&mut Settings)) -> Result<()> {
    for server in &mut site.cluster.servers {
        server.kill()?;
        change(&mut server.settings);
        server.restart()?;
    }
    site.cluster.wait_ready()
}

/// The checking node, as the node `asked` sees it.
fn checker(site: &Site, asked: usize) -> Result<Option<usize>> {
    let servers = &site.cluster.servers;
    let text = shell::run(&servers[asked].settings.endpoint(), "get /consul/checker")?;
    Ok(servers.iter().position(|server| text.contains(&format!("{:?}", server.settings.name))))
}

fn next_checker(site: &Site, old: Option<usize>) -> Result<usize> {
    let asked = old.map_or(0, |old| (old + 1) % 3);
    wait_for("a checking node", TIMEOUT, || {
        checker(site, asked).ok()?.filter(|&new| Some(new) != old)
    })
}

#[test]
#[ignore = "ci: needs the server's binary and Consul"]
fn results_are_those_of_consul() -> Result<()> {
    let site = Site::start(1, &[])?;
    allow(&site, "127.0.0.1")?;
    let reference = Reference::start()?;
    let service = Service::start("127.0.0.1:0")?;
    let grpc = site.cluster.servers[0].settings.endpoint();
    let get = |path| json!({"HTTP": service.url(path)});
    let headers = json!({"X-A": ["1", "2"], "Host": ["h.example"]});
    let post = |path| json!({"HTTP": service.url(path), "Method": "POST", "Body": "hi", "Header": headers});
    let cases = [
        ("passing", get("echo")),
        ("passing", get("204")),
        ("warning", get("429")),
        ("critical", get("500")),
        ("critical", get("302")),
        ("passing", post("echo")),
        ("passing", post("302?/echo")),
        ("passing", post("307?/echo")),
        (
            "passing",
            json!({"HTTP": format!("http://u:p%40@localhost:{}/echo", service.address.port())}),
        ),
        ("passing", json!({"HTTP": service.url("stalled"), "Timeout": "2s"})),
        ("passing", json!({"HTTP": service.url("200"), "SuccessBeforePassing": 1000})),
        ("critical", json!({"HTTP": "http://127.0.0.1:1/"})),
        ("passing", json!({"TCP": service.address.to_string()})),
        ("critical", json!({"TCP": "127.0.0.1:1"})),
        ("passing", json!({"GRPC": grpc})),
        ("passing", json!({"GRPC": format!("{grpc}/etcdserverpb.KV")})),
        ("critical", json!({"GRPC": format!("{grpc}/missing")})),
    ];
    for (number, (_, check)) in cases.iter().enumerate() {
        register(&mut site.client(0), &format!("s{number}"), check)?;
        register(&mut reference.client(), &format!("s{number}"), check)?;
    }
    for (number, (status, check)) in cases.iter().enumerate() {
        // Consul delays a changed output on its way from the agent to the catalog.
        let expected = wait_for("the result of Consul", TIMEOUT, || {
            let found =
                reference.client().read("agent/checks").ok()?[format!("service:s{number}")].take();
            (found["Status"] == *status && found["Output"] != "").then_some(found)
        });
        let expected = expected.with_context(|| check.to_string())?;
        let own = expect(&mut site.client(0), &format!("s{number}"), status, "")?;
        assert_eq!(own["Output"], expected["Output"], "{check}");
    }
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_server_cannot_make_a_check_endless() -> Result<()> {
    let site =
        Site::start(1, &["--limit=consul.check_timeout_s_max=2,consul.active_checks_max=4"])?;
    allow(&site, "127.0.0.1")?;
    let client = &mut site.client(0);
    let service = Service::start("127.0.0.1:0")?;
    for (path, status, text) in [
        ("silent", "critical", "timeout exceeded"),
        ("loop", "critical", "stopped after 10 redirects"),
        ("endless", "passing", "xxx"),
        ("endless-head", "critical", "too large"),
    ] {
        register(client, path, &json!({"HTTP": service.url(path), "Timeout": "1h"}))?;
        let check = expect(client, path, status, text)?;
        ensure!(check["Output"].as_str().is_some_and(|output| output.len() <= 4096));
    }
    // At the limit, an instance can still register again.
    register(client, "loop", &json!({"TCP": ":1"}))?;
    shell::refused(register(client, "fifth", &json!({"TCP": ":1"})), "active_checks_max")
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn tls_verifies_the_server_and_presents_no_certificate() -> Result<()> {
    let mut site = Site::start_with_tls(1, &[])?;
    let files = site.certificates.as_ref().context("certificates")?;
    let start = |more: &str| {
        Cluster::spawn_with(&quorate()?, 1, |settings| {
            settings.tls = true;
            let own = "--cert-file=@server.crt --key-file=@server.key --peer-auto-tls";
            settings.program.extra.extend(files.flags(&format!("{own} {more}")));
        })
    };
    let targets = [start("")?, start("--trusted-ca-file=@ca.crt")?];
    let [open, strict] = targets.each_ref().map(|target| target.servers[0].settings.endpoint());
    let trust = files.flags("env SSL_CERT_FILE=@ca.crt");
    restart_all(&mut site, |settings| settings.program.wrapper.extend(trust.clone()))?;
    allow(&site, "127.0.0.1")?;
    let url = format!("https://{open}/version");
    let cases = [
        ("passing", "200 OK", json!({"HTTP": url})),
        ("critical", "certificate", json!({"HTTP": url, "TLSServerName": "other"})),
        (
            "passing",
            "200 OK",
            json!({"HTTP": url, "TLSServerName": "other", "TLSSkipVerify": true}),
        ),
        ("passing", "success", json!({"GRPC": open, "GRPCUseTLS": true})),
        (
            "critical",
            "certificate",
            json!({"GRPC": open, "GRPCUseTLS": true, "TLSServerName": "other"}),
        ),
        ("passing", "Success", json!({"TCP": open, "TCPUseTLS": true})),
        (
            "critical",
            "certificate",
            json!({"TCP": open, "TCPUseTLS": true, "TLSServerName": "other"}),
        ),
        ("critical", "", json!({"GRPC": open})),
        ("critical", "", json!({"HTTP": format!("https://{strict}/version")})),
    ];
    register(&mut site.client(0), "strict", &json!({"TCP": strict}))?;
    expect(&mut site.client(0), "strict", "passing", "")?;
    for (number, (status, text, check)) in cases.iter().enumerate() {
        register(&mut site.client(0), &format!("s{number}"), check)?;
        expect(&mut site.client(0), &format!("s{number}"), status, text)?;
    }
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn no_check_leaves_the_allowed_networks() -> Result<()> {
    let mut site = Site::start(1, &[FAST])?;
    let inside = Service::start("127.0.0.1:0")?;
    let outside = Service::start("127.0.0.2:0")?;
    let port = outside.address.port();
    let proxy = ["env".to_owned(), format!("http_proxy={}", outside.url(""))];
    restart_all(&mut site, |settings| settings.program.wrapper.extend(proxy.clone()))?;
    let client = &mut site.client(0);
    shell::refused(register(client, "early", &json!({"TCP": "name.example:1"})), ADVICE)?;
    allow(&site, "127.0.0.1")?;
    for host in ["127.0.0.2", "[::ffff:127.0.0.2]", "0x7f000002"] {
        let url = format!("http://{host}:{port}/200");
        shell::refused(register(client, "direct", &json!({"HTTP": url})), ADVICE)?;
        register(client, "redirect", &json!({"HTTP": inside.url(&format!("302?{url}"))}))?;
        expect(client, "redirect", "critical", ADVICE)?;
        client.write("agent/service/deregister/redirect", "")?;
    }
    // Only the resolver of the system knows that this is an address.
    register(client, "name", &json!({"TCP": format!("127.2:{port}")}))?;
    expect(client, "name", "critical", ADVICE)?;

    let probe =
        json!({"Protocol": "tcp", "Target": format!("localhost:{port}"), "Interval": "200ms"});
    let check = json!({"ID": "raw", "Status": "passing", "Kind": {"Active": probe}});
    let record = json!({"Node": {"Name": "127.0.0.2"}, "Service": {"ID": "raw", "Name": "raw"}, "Checks": [check]});
    site.run(&format!("put /consul/services/raw/127.0.0.2/raw {record}"))?;
    expect(client, "raw", "passing", ADVICE)?;
    wait_for("a problem", TIMEOUT, || shell::refused(site.run("status"), ADVICE).ok())?;
    assert_eq!(outside.connections(), 0);
    assert!(site.run("keyspace show default")?.contains("127.0.0.1"));

    allow(&site, "127.0.0.0/8")?;
    expect(client, "raw", "passing", "Success")?;
    expect(client, "name", "passing", "Success")?;
    wait_for("the end of the problem", TIMEOUT, || {
        shell::refused(site.run("status"), ADVICE).err()
    })?;
    site.run("keyspace update default --check-networks=")?;
    expect(client, "raw", "passing", ADVICE).map(drop)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn only_changes_are_written() -> Result<()> {
    let site = Site::start(1, &[FAST])?;
    site.run("range split --yes /consul/services/")?;
    allow(&site, "127.0.0.1")?;
    let client = &mut site.client(0);
    let service = Service::start("127.0.0.1:0")?;
    let check = json!({"HTTP": service.url("health"), "FailuresBeforeCritical": 5, "SuccessBeforePassing": 5});
    register(client, "web", &check)?;
    expect(client, "web", "passing", "")?;
    for (code, status) in [(500, "critical"), (200, "passing")] {
        let before = service.connections();
        service.set_health(code);
        expect(client, "web", status, "")?;
        ensure!(service.connections() >= before + 4, "the threshold has not counted");
        let stored =
            || anyhow::Ok(shell::json(site.run("get --prefix /consul/ -w json"))?["kvs"].take());
        let before = stored()?;
        service.wait_for_more(8)?;
        ensure!(before.is_array() && stored()? == before, "a repeated result was written");
    }
    let metrics = http_get(site.cluster.servers[0].settings.client_port, "/metrics", TIMEOUT)?;
    ensure!(metrics.contains("quorate_discovery_scheduled_checks 1"), "{metrics}");
    client.write("agent/service/deregister/web", "")?;
    wait_for("the end of the key", TIMEOUT, || checker(&site, 0).ok()?.is_none().then_some(()))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn another_node_takes_over() -> Result<()> {
    let mut site = Site::start(3, &[FAST])?;
    allow(&site, "127.0.0.1")?;
    let service = Service::start("127.0.0.1:0")?;
    register(&mut site.client(0), "web", &json!({"HTTP": service.url("health")}))?;
    expect(&mut site.client(0), "web", "passing", "")?;
    for line in ["put /consul/checker mine", "del /consul/checker"] {
        site.run(line)?;
        next_checker(&site, None)?;
    }

    let first = next_checker(&site, None)?;
    site.cluster.servers[first].kill()?;
    service.set_health(500);
    let second = next_checker(&site, Some(first))?;
    expect(&mut site.client(second), "web", "critical", "500")?;
    site.cluster.servers[first].restart()?;
    site.cluster.wait_ready()?;

    site.cluster.servers[second].terminate()?;
    ensure!(checker(&site, first)? != Some(second), "the key has outlived a clean stop");
    service.set_health(200);
    expect(&mut site.client(first), "web", "passing", "").map(drop)
}

#[test]
#[ignore = "night: needs root"]
fn a_name_cannot_move_out_of_the_allowed_networks() {
    in_own_network(|| {
        let hosts = tempfile::NamedTempFile::new()?;
        std::fs::write(&hosts, "127.0.0.2 web.example\n127.0.0.1 web.example localhost\n")?;
        // The test also has its own namespace for mounts.
        call("mount", &format!("--bind {} /etc/hosts", hosts.path().display()));
        let site = Site::start(1, &[FAST])?;
        allow(&site, "127.0.0.1")?;
        let _inside = Service::start("127.0.0.1:80")?;
        let outside = Service::start("127.0.0.2:80")?;
        let client = &mut site.client(0);
        register(client, "web", &json!({"HTTP": "http://web.example/200"}))?;
        expect(client, "web", "passing", "")?;
        std::fs::write(&hosts, "127.0.0.2 web.example\n")?;
        expect(client, "web", "passing", ADVICE)?;
        assert_eq!(outside.connections(), 0);
        Ok(())
    });
}

#[test]
#[ignore = "night, alone: needs root and iptables, and a stalled node would miss an indirect probe"]
fn a_node_that_is_cut_off_marks_nothing() {
    in_own_network(|| {
        let mut site = Site::start(3, &[])?;
        restart_all(&mut site, mark)?;
        allow(&site, "127.0.0.1")?;
        let service = Service::start("127.0.0.1:80")?;
        let names = ["a", "b", "c", "d"];
        for name in names {
            register(
                &mut site.client(0),
                name,
                &json!({"HTTP": service.url("200"), "Timeout": "2s"}),
            )?;
        }
        let all = |node, status| -> Result<Vec<Value>> {
            names.iter().map(|name| expect(&mut site.client(node), name, status, "")).collect()
        };
        let before = all(0, "passing")?;
        let settings = |node: usize| &site.cluster.servers[node % 3].settings;
        let hide_service = |node| {
            let group = settings(node).peer_port;
            call(
                "iptables",
                &format!("-A OUTPUT -p tcp --syn -m owner --gid-owner {group} --dport 80 -j DROP"),
            );
        };

        // 1. The checking node loses the cluster and the services, and gets only the cluster back.
        let first = next_checker(&site, None)?;
        let cuts = [1, 2].map(|offset| Cut::link(settings(first), settings(first + offset)));
        hide_service(first);
        let second = next_checker(&site, Some(first))?;
        drop(cuts);
        all(first, "passing")?;

        // 2. The next one loses only the services. The indexes show that no check was critical meanwhile.
        hide_service(second);
        let third = next_checker(&site, Some(second))?;
        assert_ne!(third, first);
        service.wait_for_more(12)?;
        assert_eq!(all(third, "passing")?, before);

        // 3. No node reaches the services.
        hide_service(third);
        all(third, "critical")?;
        call("iptables", "-F OUTPUT");
        all(third, "passing").map(drop)
    });
}

#[test]
#[ignore = "night: needs the server's binary"]
fn a_failover_reports_missing_privileges_and_removes_no_instance() -> Result<()> {
    const SETTINGS: &str = "--publish-dns=true --check-networks=127.0.0.1";
    let source = Site::start(1, &[FAST])?;
    let standby = Site::start(1, &[FAST, "--limit=consul.deregister_s_min=1"])?;
    let service = Service::start("127.0.0.1:0")?;
    allow(&source, "127.0.0.1")?;
    source.run("keyspace update default --publish-dns --range-bytes=1MiB")?;
    let instances = [("healthy", "200", "passing"), ("failing", "500", "critical")];
    for (name, path, status) in instances {
        let check = json!({"HTTP": service.url(path), "DeregisterCriticalServiceAfter": "10s"});
        register(&mut source.client(0), name, &check)?;
        expect(&mut source.client(0), name, status, "")?;
    }
    let from = source.cluster.servers[0].settings.client_url();
    let printed =
        standby.run(&format!("keyspace follow default --adopt-administrators --source={from}"))?;
    ensure!(printed.contains(&format!("keyspace update default {SETTINGS}`")), "{printed}");
    standby.run("keyspace promote default")?;
    let endpoint = standby.cluster.servers[0].settings.endpoint();
    crate::tenants::quarantined_replicas::status(&endpoint, SETTINGS, true)?;
    std::thread::sleep(std::time::Duration::from_secs(15));
    for (name, _, status) in instances {
        expect(&mut standby.client(0), name, status, ADVICE)?;
    }
    standby.run(&format!("keyspace update default {SETTINGS}"))?;
    crate::tenants::quarantined_replicas::status(&endpoint, SETTINGS, false)?;
    wait_for("the removal after a real failure", TIMEOUT, || {
        standby.client(0).read("health/checks/failing").ok().filter(|found| *found == json!([]))
    })?;
    expect(&mut standby.client(0), "healthy", "passing", "200").map(drop)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_fields_of_later_versions_of_consul_have_their_effects() -> Result<()> {
    let site = Site::start(1, &[FAST])?;
    allow(&site, "127.0.0.1")?;
    let service = Service::start("127.0.0.1:0")?;
    let client = &mut site.client(0);
    register(client, "moved", &json!({"HTTP": service.url("302?/200"), "DisableRedirects": true}))?;
    expect(client, "moved", "critical", "302 Why")?;
    register(client, "short", &json!({"HTTP": service.url("200"), "OutputMaxSize": 8}))?;
    ensure!(expect(client, "short", "passing", "")?["Output"] == "HTTP GET");

    let url = service.url("health");
    register(
        client,
        "patient",
        &json!({"HTTP": url, "FailuresBeforeWarning": 2, "FailuresBeforeCritical": 1_000_000}),
    )?;
    register(
        client,
        "strict",
        &json!({"HTTP": url, "FailuresBeforeWarning": 1, "FailuresBeforeCritical": 3}),
    )?;
    for name in ["patient", "strict"] {
        expect(client, name, "passing", "")?;
    }
    service.set_health(500);
    expect(client, "strict", "critical", "500")?;
    expect(client, "patient", "warning", "500").map(drop)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn callers_that_share_a_node_replace_and_remove_the_same_instance() -> Result<()> {
    let site = Site::start(1, &[FAST])?;
    site.run("keyspace create shop --shared-consul-node --check-networks=127.0.0.0/8")?;
    let service = Service::start("127.0.0.3:0")?;
    let call_from = |source: &str, path: &str, body: &str| {
        let url = format!("http://{}/v1/agent/service/{path}", site.listeners[0].http);
        let options = ["-sS", "--fail-with-body", "--noproxy", "*", "-XPUT", "--interface", source];
        shell::output(std::process::Command::new("curl").args(options).args([&url, "-d", body]))
    };
    let check =
        json!({"TCP": format!("localhost:{}", service.address.port()), "Interval": "200ms"});
    let body = json!({"Name": "app", "ID": "app-1", "Check": check}).to_string();
    for source in ["127.0.0.2", "127.0.0.3"] {
        call_from(source, "register?dc=shop", &body)?;
        call_from(source, "register", r#"{"Name": "app", "ID": "app-1"}"#)?;
    }
    let client = &mut site.client(0);
    expect(client, "app?dc=shop", "passing", "")?;
    let found = client.read("catalog/service/app?dc=shop")?;
    ensure!(found[0]["ServiceAddress"] == "127.0.0.3" && found[1].is_null(), "{found}");
    client.write("session/create?dc=shop", json!({"Checks": ["service:app-1"]}))?;
    call_from("127.0.0.4", "deregister/app-1?dc=shop", "")?;
    ensure!(client.read("catalog/service/app?dc=shop")? == json!([]));
    // The other keyspace tells its callers apart.
    ensure!(client.read("catalog/service/app")?[1]["Node"] == "127.0.0.3");
    Ok(())
}
