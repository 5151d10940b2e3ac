//! What the API for Consul's clients gets from the cluster: keyspaces, users, TLS, splits, backups and failover.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::advice::Advice;
use e2e::consul::{Answer, Client, ROOT_TOKEN, Site};
use e2e::server::{http_get, wait_for};
use e2e::shell::{self, TIMEOUT, check};
use serde_json::{Value, json};

const REGISTER: &str = "agent/service/register";

fn refused(answer: Result<Answer>, status: u16, text: &str) -> Result<()> {
    let answer = answer?;
    ensure!(
        answer.status == status && answer.text.contains(text),
        "expected {status} {text}: {answer:?}"
    );
    Ok(())
}

fn until(client: &mut Client, path: &str, is_met: impl Fn(&Value) -> bool) -> Result<Value> {
    wait_for(path, TIMEOUT, || client.read(path).ok().filter(&is_met))
}

fn session(client: &mut Client, settings: &Value) -> Result<String> {
    Ok(client.write("session/create", settings)?["ID"].as_str().context("no id")?.to_owned())
}

fn metric(site: &Site, node: usize, name: &str) -> Option<usize> {
    node_metric(site, node, &format!("discovery_{name}"))
}

fn node_metric(site: &Site, node: usize, name: &str) -> Option<usize> {
    let page =
        http_get(site.cluster.servers[node].settings.client_port, "/metrics", TIMEOUT).ok()?;
    page.lines().find_map(|line| line.strip_prefix(&format!("quorate_{name} "))?.parse().ok())
}

/// Sends a query that blocks on the current result. `path` must have a query string.
fn block(client: &mut Client, path: &str) -> Result<u64> {
    let index = client.get(path)?.index.context("no index")?;
    client.send("GET", &format!("{path}&index={index}&wait=10m"), b"")?;
    Ok(index)
}

fn wait_for_waiters(site: &Site, node: usize, count: usize) -> Result<()> {
    wait_for("the queries block", TIMEOUT, || {
        (metric(site, node, "blocking_queries")? == count).then_some(())
    })
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn roles_apply_to_the_stored_keys() {
    check((|| {
        let mut site = Site::start_with_tls(1, &[])?;
        let mut root = site.client(0).with_token(ROOT_TOKEN);
        root.write(REGISTER, json!({"Name": "db", "Check": {"TTL": "1h"}}))?;
        root.write("kv/shared", "v")?;
        site.enable_users()?;
        let own =
            ["read /consul/nodes/", "readwrite /consul/services/web/", "readwrite /consul/kv/web/"];
        let mut web = site.client(0).with_token(&site.add_user("web", &own)?);
        let mut reader = site.client(0).with_token(&site.add_user("reader", &["read /consul/"])?);

        web.write(REGISTER, json!({"Name": "web", "Check": {"TTL": "1h"}}))?;
        web.write("agent/check/pass/service:web", "")?;
        web.write("kv/web/a", "v")?;
        ensure!(web.read("health/service/web?passing")? == reader.read("health/service/web")?);
        // These answers are in the cache when the others ask.
        for path in [
            "health/service/db",
            "catalog/services?stale",
            "kv/?recurse",
            "kv/shared",
            "session/list",
        ] {
            root.read(path)?;
            refused(web.get(path), 403, "Permission denied")?;
            refused(site.client(0).get(path), 403, "X-Consul-Token")?;
            refused(site.client(0).with_token("root:wrong").get(path), 403, "ACL not found")?;
        }
        // Some of these would change nothing.
        for (path, body) in [
            ("kv/shared", "v"),
            ("kv/shared?cas=0", "v"),
            ("agent/check/fail/service:db", ""),
            ("agent/service/deregister/db", ""),
            (REGISTER, r#"{"Name": "db"}"#),
            (REGISTER, r#"{"Name": "web", "ID": "db"}"#),
            ("session/create", ""),
        ] {
            refused(web.put(path, body), 403, "Permission denied").context(path)?;
            refused(reader.put(path, body), 403, "Permission denied").context(path)?;
        }

        block(&mut reader, "kv/shared?raw")?;
        site.run("user revoke-role reader reader; user delete web")?;
        root.write("kv/shared", "secret")?;
        refused(reader.receive(), 403, "Permission denied")?;
        refused(web.get("kv/web/a"), 403, "ACL not found")?;

        let mut curl = Command::new("curl");
        curl.args(["-si", "--http2", "-H", "X-Consul-Token: root:root", "--cacert"]);
        curl.arg(site.certificates.as_ref().context("no TLS")?.path("ca.crt"));
        let page = shell::output(
            curl.arg(format!("https://{}/v1/kv/shared?raw", site.listeners[0].http)),
        )?;
        ensure!(
            ["HTTP/2 200", "x-consul-index", "secret"].iter().all(|text| page.contains(text)),
            "{page}"
        );
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn pages_of_other_origins_are_refused() {
    check((|| {
        let site = Site::start(1, &["--cors=http://friend.example"])?;
        let page = |name, value| site.client(0).with_header(name, value);
        refused(page("Origin", "http://evil.example").put("kv/a", "v"), 403, "another site")?;
        refused(page("Sec-Fetch-Site", "cross-site").get("catalog/services"), 403, "another site")?;
        refused(
            page("Sec-Fetch-Site", "cross-site").get("/console/../v1/catalog/services"),
            403,
            "",
        )?;
        let mut rebound = page("Sec-Fetch-Site", "same-origin").with_header("Host", "evil.example");
        refused(rebound.get("catalog/services"), 421, "does not know the host")?;
        ensure!(page("Origin", "http://friend.example").write("kv/a?cas=0", "<script>")? == true);
        ensure!(site.client(0).get("kv/a?raw")?.headers["content-security-policy"] == "sandbox");
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_datacenter_the_host_or_the_setting_selects_the_keyspace() {
    check((|| {
        let site = Site::start(1, &["--consul-keyspace=a", "--keyspace-domain=kv.example"])?;
        let mut client = site.client(0);
        refused(client.get("catalog/services"), 500, "No path to datacenter")?;
        site.run("keyspace create a; keyspace create b")?;
        let mut by_host = site.client(0).with_header("Host", "b.kv.example");
        client.write(REGISTER, json!({"Name": "in-a"}))?;
        by_host.write(REGISTER, json!({"Name": "in-b"}))?;
        for (name, services) in
            [("a", json!({"in-a": []})), ("b", json!({"in-b": []})), ("default", json!({}))]
        {
            ensure!(client.read(&format!("catalog/services?dc={name}"))? == services);
        }
        refused(by_host.get("catalog/services?dc=a"), 400, "serves keyspace b")?;
        refused(client.get("kv/?keys&dc=system"), 500, "No path to datacenter")?;

        block(&mut client, "catalog/services?dc=b")?;
        site.run("keyspace delete b --yes")?;
        refused(client.receive(), 500, "No path to datacenter")?;
        site.run("keyspace create b --reuse-name")?;
        ensure!(site.client(0).read("catalog/services?dc=b&stale")? == json!({}));
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn waiters_share_one_answer_on_any_node_of_a_split_keyspace() {
    check((|| {
        const WAITERS: usize = 20;
        let site =
            Site::start(3, &["--consul-keyspace=a", "--limit=consul.blocking_queries_max=20"])?;
        site.run("keyspace create a --replicas=1 --split-at=/consul/services/web/")?;
        for node in 0..3 {
            let path = "health/service/web?passing";
            let mut writer = site.client((node + 1) % 3);
            until(&mut site.client(node), path, Value::is_array)?;
            let mut waiters: Vec<_> = (0..WAITERS).map(|_| site.client(node)).collect();
            for waiter in &mut waiters {
                block(waiter, path)?;
            }
            wait_for_waiters(&site, node, WAITERS)?;
            refused(
                site.client(node).get(&format!("{path}&index=999")),
                429,
                "blocking_queries_max",
            )?;
            let before = metric(&site, node, "encoded_answers_total").context("no metric")?;
            site.run("--keyspace=a put outside v")?;
            until(&mut writer, path, Value::is_array)?;
            writer.write(REGISTER, json!({"Name": "other", "Port": node}))?;
            writer.write(REGISTER, json!({"Name": "web", "Port": node}))?;
            for waiter in &mut waiters {
                ensure!(waiter.receive()?.json[0]["Service"]["Port"] == node);
            }
            ensure!(metric(&site, node, "encoded_answers_total") == Some(before + 1));
        }
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_deletion_moves_the_index_also_after_a_compaction_and_a_restart() {
    check((|| {
        let mut site = Site::start(1, &[])?;
        let mut client = site.client(0);
        client.write("kv/p/a", "v")?;
        client.write("kv/p/b", "v")?;
        let index = block(&mut client, "kv/p/?keys")?;
        site.run("del /consul/kv/p/a; put outside v")?;
        ensure!(client.receive()?.index == Some(index + 1));
        site.run(&format!("compaction {}", index + 2))?;
        let node = &mut site.cluster.servers[0];
        node.kill()?;
        node.restart()?;
        node.wait_ready()?;
        let answer = site.client(0).get(&format!("kv/p/?keys&index={index}"))?;
        ensure!(answer.json == json!(["p/b"]) && answer.index > Some(index), "{answer:?}");
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn other_nodes_end_what_a_killed_node_has_begun_and_stale_reads_need_no_quorum() {
    check((|| {
        let mut site = Site::start(3, &["--consul-keyspace=a"])?;
        site.run("keyspace create a --split-at=/consul/services/")?;
        let mut client = site.client(0);
        until(&mut client, "catalog/services", Value::is_object)?;
        client
            .write(REGISTER, json!({"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}))?;
        let id = session(&mut client, &json!({"Checks": ["service:web"], "LockDelay": "1s"}))?;
        ensure!(client.write(&format!("kv/lock?acquire={id}"), "first")? == true);
        let mut other = site.client(1);
        let acquire = format!("kv/lock?acquire={}", session(&mut other, &json!({}))?);
        ensure!(other.write(&acquire, "second")? == false);

        client.write(REGISTER, json!({"Name": "web", "Check": {"TTL": "3s"}}))?;
        site.cluster.servers[0].kill()?;
        wait_for("the lock is free", TIMEOUT, || {
            (other.write(&acquire, "second").ok()? == true).then_some(())
        })?;
        until(&mut other, "health/checks/web", |checks| checks[0]["Output"] == "TTL expired")?;

        let mut holder = site.client(1);
        block(&mut holder, "kv/lock?consistent")?;
        wait_for_waiters(&site, 1, 1)?;
        site.cluster.servers[2].kill()?;
        refused(holder.receive(), 500, "")?;
        wait_for("the answer shows its age", TIMEOUT, || {
            let answer = other.get("catalog/services?stale").ok()?;
            (answer.json == json!({"web": []}) && answer.headers["x-consul-knownleader"] == "false")
                .then_some(())
        })
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn services_and_locks_return_from_a_backup() {
    check((|| {
        let site = Site::start(1, &[])?;
        let mut client = site.client(0);
        let check = json!({"TTL": "1h", "Status": "passing"});
        client.write(REGISTER, json!({"Name": "web", "Port": 80, "Check": check}))?;
        let id = session(&mut client, &json!({"TTL": "1h"}))?;
        client.write(&format!("kv/lock?acquire={id}&flags=7"), "v")?;
        let store = tempfile::tempdir()?;
        site.run(&format!("backup enable file://{}", store.path().display()))?;

        let new = Site::start(1, &["--consul-keyspace=copy"])?;
        new.run(&format!(
            "backup restore default --as=copy --from=file://{}",
            store.path().display()
        ))?;
        let mut restored = new.client(0);
        for path in ["agent/services", "health/state/passing", "session/list", "kv/lock"] {
            ensure!(until(&mut restored, path, |_| true)? == client.read(path)?, "{path}");
        }
        restored.write("agent/check/pass/service:web", "")?;
        restored.write(&format!("session/renew/{id}"), "")?;
        restored.write(&format!("session/destroy/{id}"), "")?;
        ensure!(restored.read("kv/lock")?[0]["Session"].is_null());
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn an_invalid_record_shows_in_the_status_the_metrics_and_the_log() {
    check((|| {
        let site = Site::start(1, &[])?;
        site.run("put /consul/nodes/n nonsense")?;
        let status = || site.run("status").unwrap_or_else(|error| format!("{error:#}"));
        wait_for("the problem", TIMEOUT, || {
            let is_logged = !site.cluster.servers[0].log_with("/consul/nodes/n").is_empty();
            (is_logged
                && status().contains("/consul/nodes/n")
                && metric(&site, 0, "invalid_keys")? == 1)
                .then_some(())
        })?;
        site.run("del /consul/nodes/n")?;
        wait_for("its end", TIMEOUT, || (metric(&site, 0, "invalid_keys")? == 0).then_some(()))
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn another_service_cannot_take_over_the_ids_of_an_instance() {
    check((|| {
        let mut site = Site::start(1, &[])?;
        site.enable_users()?;
        let own = [
            "read /consul/nodes/",
            "readwrite /consul/services/db/",
            "readwrite /consul/sessions/",
        ];
        let mut db = site.client(0).with_token(&site.add_user("db", &own)?);
        let instance = json!({"Name": "db", "Check": {"TTL": "1h", "Status": "passing"}});
        db.write(REGISTER, &instance)?;
        session(&mut db, &json!({"Checks": ["service:db"]}))?;
        let forged = json!({
            "Node": {"Name": "127.0.0.1"},
            "Service": {"ID": "db", "Name": "aaa"},
            "Checks": [{"ID": "service:db", "Status": "passing"}],
        });
        let put = format!("--user={ROOT_TOKEN} put /consul/services/aaa/127.0.0.1/db");
        shell::output(shell::command(&site.cluster.endpoints(), &put)?.arg(forged.to_string()))?;

        db.write(REGISTER, &instance)?;
        db.write("agent/check/fail/service:db", "")?;
        until(&mut db, "session/list", |all| *all == json!([]))?;
        db.write("agent/service/deregister/db", "")?;
        ensure!(
            site.client(0).with_token(ROOT_TOKEN).read("catalog/services")? == json!({"aaa": []})
        );
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn an_answer_counts_for_its_client_until_it_is_read() {
    check((|| {
        let site = Site::start(1, &[])?;
        let mut client = site.client(0);
        for number in 0..40 {
            client.write(&format!("kv/{number}"), "v".repeat(500_000))?;
        }
        client.send("GET", "kv/?recurse", b"")?;
        let is_answered =
            || metric(&site, 0, r#"requests_total{code="200"}"#).filter(|count| *count == 41);
        wait_for("the answer", TIMEOUT, is_answered)?;
        // One thread serves both connections, so it has begun to send before it answers this.
        site.client(0).read("agent/self")?;
        let charged = node_metric(&site, 0, "client_memory_bytes");
        ensure!(charged > Some(20_000_000), "{charged:?}");
        client.receive()?.success().map(drop)
    })());
}

fn put_all(client: &mut Client, keys: impl Iterator<Item = String>) -> Result<()> {
    let operations: Vec<_> = keys.map(|key| json!({"KV": {"Verb": "set", "Key": key}})).collect();
    operations.chunks(64).try_for_each(|some| client.write("txn", json!(some)).map(drop))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_limit_of_a_list_concerns_its_answer_and_the_status_warns_at_half_of_it() -> Result<()> {
    let site = Site::start(1, &["--limit=consul.listed_keys_max=200"])?;
    site.run("range split --yes /consul/kv/vault/5")?;
    let client = &mut site.client(0);
    put_all(client, (0..5_000).map(|number| format!("vault/{}/{number}", number % 80)))?;
    ensure!(client.read("kv/?keys&separator=/")? == json!(["vault/"]));
    ensure!(client.read("kv/vault/?keys&separator=/")?.as_array().map(Vec::len) == Some(80));

    // No client has to read a directory for this warning.
    let endpoint = site.cluster.endpoints();
    put_all(client, (0..101).map(|number| format!("vault/flat/{number}")))?;
    let crowded = "/consul/kv/vault/flat/ has 101 names, which need about 51%";
    let advice = Advice::wait(&endpoint, "discovery", crowded)?;
    client.delete("kv/vault/flat/0")?.success()?;
    advice.wait_for_end()?;

    for path in ["kv/vault/?recurse", "kv/vault/?keys"] {
        refused(client.get(path), 413, "?keys&separator=/")?;
    }
    Advice::wait(&endpoint, "discovery", "/consul/kv/vault/ in one answer, which exceeds a limit")?;
    put_all(client, (0..150).map(|number| format!("app/{}/{number}", number % 10)))?;
    client.read("kv/app/?recurse")?;
    let advice = Advice::wait(&endpoint, "discovery", "reads /consul/kv/app/ in one answer")?;
    client.delete("kv/app/?recurse")?.success()?;
    client.get("kv/app/?recurse")?;
    advice.wait_for_end()
}

/// Together, these keys exceed the limit for one response.
#[test]
#[ignore = "ci: needs the server's binary"]
fn a_list_reads_long_keys_in_small_pages() -> Result<()> {
    let site = Site::start(1, &["--client-memory-bytes=32MiB"])?;
    for number in 100..250 {
        site.run(&format!("put /consul/kv/{number}/{} v", "k".repeat(100_000)))?;
    }
    let names: Value = (100..250).map(|number| format!("{number}/")).collect();
    ensure!(site.client(0).read("kv/?keys&separator=/")? == names);
    site.run("range split --yes /consul/kv/105")?;
    ensure!(site.client(0).read("kv/?keys&separator=/&stale")? == names);
    Ok(())
}

/// JSON needs six bytes for each byte of these keys, so the answer outgrows its estimate.
#[test]
#[ignore = "ci: needs the server's binary"]
fn a_list_of_escaped_keys_is_complete() -> Result<()> {
    let site = Site::start(1, &[])?;
    let mut client = site.client(0);
    let keys = || (100..700).map(|number| format!("a/{number}{}", "\u{1}".repeat(1_000)));
    put_all(&mut client, keys())?;
    ensure!(client.read("kv/a/?keys")? == keys().collect::<Value>(), "the keys differ");
    Ok(())
}

/// Spring depends on this.
#[test]
#[ignore = "ci: needs the server's binary"]
fn only_an_empty_list_wakes_for_any_entry() -> Result<()> {
    let site = Site::start(1, &[])?;
    let [mut writer, mut empty, mut full] = [0; 3].map(|node| site.client(node));
    writer.write("kv/config/other/a", "v")?;
    let path = "kv/config/application/?recurse";
    let before = block(&mut empty, path)?;
    block(&mut full, "kv/config/other/?recurse")?;
    writer.write(REGISTER, json!({"Name": "web"}))?;
    wait_for_waiters(&site, 0, 2)?;
    ensure!(writer.get(path)?.index == Some(before));

    writer.write("kv/config/app/c", "v")?;
    let woken = empty.receive()?;
    ensure!(woken.status == 404 && woken.index > Some(before), "{woken:?}");
    ensure!(empty.get(&format!("{path}&index={before}&wait=10m"))?.index == woken.index);
    block(&mut empty, path)?;
    wait_for_waiters(&site, 0, 2)?;
    writer.write("kv/config/application/d", "v")?;
    ensure!(empty.receive()?.json[0]["Key"] == "config/application/d");
    wait_for_waiters(&site, 0, 1)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_user_has_128_operations_in_a_split_keyspace() -> Result<()> {
    let mut site = Site::start(1, &[])?;
    site.run("range split --yes /consul/kv/t/040; range split --yes /consul/kv/t/100")?;
    site.enable_users()?;
    let token =
        site.add_user("app", &["readwrite /consul/kv/t/", "readwrite /consul/sessions/"])?;
    let mut client = site.client(0).with_token(&token);
    let id = session(&mut client, &json!({}))?;
    let each = |verb: &str, count: usize| -> Vec<Value> {
        let keys = (0..count).map(|number| format!("t/{number:03}"));
        keys.map(|key| json!({"KV": {"Verb": verb, "Key": key, "Value": "/wA=", "Session": id}}))
            .collect()
    };
    // The second round changes nothing.
    for verb in ["get-or-empty", "set", "set", "get-or-empty"] {
        let answer = client.write("txn", json!(each(verb, 128)))?;
        ensure!(answer["Results"].as_array().map(Vec::len) == Some(128), "{verb}: {answer}");
    }
    refused(client.put("txn", json!(each("set", 129))), 413, "(129 > 128)")?;
    refused(client.put("txn", json!(each("lock", 128))), 413, "--max-txn-ops")?;

    let delete_tree = vec![json!({"KV": {"Verb": "delete-tree", "Key": "t/"}})];
    client.write("txn", json!([delete_tree, each("set", 120)].concat()))?;
    ensure!(client.read("kv/t/?keys")?.as_array().map(Vec::len) == Some(120));
    ensure!(client.read("kv/t/119")?[0]["Value"] == "/wA=");
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_header_cannot_select_another_namespace_or_partition() -> Result<()> {
    let site = Site::start(1, &[])?;
    for header in ["X-Consul-Namespace", "X-Consul-Partition"] {
        refused(site.client(0).with_header(header, "team").put("kv/a", "v"), 501, "keyspaces")?;
        site.client(0).with_header(header, "default").write("kv/a", "v")?;
    }
    Ok(())
}
