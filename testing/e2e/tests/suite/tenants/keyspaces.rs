//! Keyspaces, as operators and tenants use them: with our commands, with etcdctl and with curl.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::advice::Advice;
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::ports;
use e2e::rpc::{Client, block_on};
use e2e::server::{Server, wait_for};
use e2e::shell::{TIMEOUT, check, command, etcdctl, json, output, refused, run};
use e2e::tools::{Version, etcd_tool, oracle, quorate};
use proto::etcdserverpb as pb;

/// A member with the keyspaces `a` and `b`, and the endpoint of the port of each.
fn with_ports(flags: &[&str]) -> Result<(Cluster, [String; 2])> {
    let cluster = Cluster::start(&quorate()?.with(&["--bcrypt-cost=4"]).with(flags), 1)?;
    let create = |name: &str| -> Result<String> {
        let port = ports::free()?;
        run(&cluster.endpoints(), &format!("keyspace create {name} --port={port}"))?;
        Ok(format!("127.0.0.1:{port}"))
    };
    let endpoints = [create("a")?, create("b")?];
    Ok((cluster, endpoints))
}

/// Returns the option that gives a keyspace the port of this endpoint.
fn port_option(endpoint: &str) -> Result<String> {
    Ok(format!("--port={}", endpoint.rsplit_once(':').context("no port")?.1))
}

#[test]
#[ignore = "ci: needs etcdctl and curl"]
fn ports_host_names_and_the_header_select_a_keyspace() {
    check((|| {
        let (cluster, [a, b]) = with_ports(&["--keyspace-domain=etcd.example"])?;
        let main = cluster.endpoints();
        etcdctl(&a, "put k in-a")?;
        let put = json(etcdctl(&b, "put k in-b -w json"))?;
        assert_eq!(put["header"]["revision"], 2, "each keyspace counts its own revisions");
        assert_eq!(run(&main, "get k")?, "");
        assert_eq!(run(&main, "get k --keyspace a")?, "k\nin-a");
        for header in ["Host: b.etcd.example", "quorate-keyspace: b"] {
            let url = format!("{main}/v3/kv/range");
            let arguments = ["-s", "-H", header, "-d", r#"{"key": "aw=="}"#, &url];
            let found = json(output(Command::new("curl").args(arguments)))?;
            assert_eq!(found["kvs"][0]["value"], "aW4tYg==", "{header}: {found}");
        }
        refused(run(&a, "get k --keyspace b"), "this address serves keyspace a, not b")?;
        refused(run(&main, "get k --keyspace nobody"), "keyspace nobody")?;

        // A client that asks for the members must not be led to another keyspace.
        let members = etcdctl(&a, "member list")?;
        ensure!(members.contains(&a) && !members.contains(&main), "{members}");
        for line in ["member remove 1", "defrag", "downgrade validate 3.6"] {
            refused(etcdctl(&a, line), "whole cluster")?;
        }
        let page = |path: &str| output(Command::new("curl").args(["-s", &format!("{a}{path}")]));
        refused(page("/metrics"), "whole cluster")?;
        ensure!(page("/health")?.contains("true"));
        refused(run(&a, "keyspace delete b --yes"), "whole cluster")
    })());
}

#[test]
#[ignore = "ci: needs etcdctl"]
fn users_and_their_tokens_belong_to_one_keyspace() {
    check(block_on(async {
        let files = Files::new()?;
        let jwt = "--auth-token=jwt,sign-method=HS256,priv-key=@ca.key";
        for flag in files.flags(&format!("--auth-token=simple {jwt}")) {
            let (cluster, [a, b]) = with_ports(&[&flag])?;
            let endpoints = [cluster.endpoints(), a, b];
            for endpoint in &endpoints {
                run(endpoint, "user add root:secret; user grant-role root root; auth enable")?;
            }
            for issuer in &endpoints {
                let token = Client::new(issuer)?.authenticate("root", "secret").await?;
                for verifier in &endpoints {
                    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
                    let client = Client::new(verifier)?.with_token(Some(&token));
                    let outcome = client.call::<_, ()>(proto::method::kv::PUT, &put).await;
                    assert_eq!(outcome.is_ok(), issuer == verifier, "{flag}: {outcome:?}");
                }
            }
            let [main, a, _] = &endpoints;
            refused(run(main, "keyspace create c"), "user name is empty")?;
            refused(run(main, "keyspace create c --user root:secret"), "anyone could use")?;
            run(main, "keyspace create c --anonymous --user root:secret")?;
            refused(run(main, "keyspace copy c d --user root:secret"), "anyone could use")?;
            for line in ["create d", "copy c e", "copy b f"] {
                run(main, &format!("keyspace {line} --root-password new --user root:secret"))?;
                let put = format!("put k v --keyspace {}", &line[line.len() - 1..]);
                refused(run(main, &put), "user name is empty")?;
                run(main, &format!("{put} --user root:new"))?;
            }
            let token = Client::new(a)?.authenticate("root", "secret").await?;
            run(main, "keyspace delete a --yes --user root:secret")?;
            run(
                main,
                &format!("keyspace copy b a --reuse-name --user root:secret {}", port_option(a)?),
            )?;
            let client = Client::new(a)?.with_token(Some(&token));
            let listed = client.call::<_, ()>(proto::method::auth::USER_LIST, &()).await;
            ensure!(listed.is_err(), "the token of a deleted keyspace is valid");
            assert_eq!(etcdctl(a, "user list --user root:secret")?, "root");
        }
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_certificate_can_be_restricted_to_keyspaces() {
    check((|| {
        let directory = tempfile::tempdir()?;
        let cert = |line: &str| {
            let mut command = Command::new(quorate()?.path);
            output(command.arg("cert").args(line.split(' ')).arg("--dir").arg(directory.path()))
        };
        for line in ["ca", "node m localhost,127.0.0.1", "client t --only-keyspaces a"] {
            cert(line)?;
        }
        let (at, port) = (directory.path().display(), ports::free()?);
        let flags = format!(
            "--cert-file={at}/m.crt --key-file={at}/m.key --trusted-ca-file={at}/ca.crt --client-cert-auth"
        );
        let flags: Vec<&str> = flags.split(' ').collect();
        let cluster = Cluster::spawn_with(&quorate()?.with(&flags), 1, |settings| {
            settings.tls = true;
            settings.program.extra.push("--peer-auto-tls".to_owned());
        })?;
        let main = cluster.servers[0].settings.client_url();
        let with = |name: &str, line: &str| {
            format!("{line} --cacert {at}/ca.crt --cert {at}/{name}.crt --key {at}/{name}.key")
        };
        wait_for("the member", TIMEOUT, || run(&main, &with("m", "get k")).ok())?;
        run(&main, &with("m", &format!("keyspace create a --port={port}")))?;
        run(&main, &with("m", "keyspace create b"))?;
        etcdctl(&format!("https://127.0.0.1:{port}"), &with("t", "put k v"))?;
        assert_eq!(run(&main, &with("t", "get k --keyspace a"))?, "k\nv");
        refused(run(&main, &with("t", "get k --keyspace b")), "not valid for keyspace b")?;
        refused(run(&main, &with("t", "keyspace list")), "not valid for keyspace default")
    })());
}

#[test]
#[ignore = "ci: needs etcdctl"]
fn a_quota_stops_only_its_own_keyspace() {
    check((|| {
        let (cluster, [a, b]) = with_ports(&[])?;
        let main = cluster.endpoints();
        run(&main, "keyspace update a --quota 500kB")?;
        let large = format!("put k {}", "x".repeat(100_000));
        let accepted = (0..100).take_while(|_| run(&a, &large).is_ok()).count();
        ensure!((3..=5).contains(&accepted), "{accepted} puts");
        refused(etcdctl(&a, "put k v"), "database space exceeded")?;
        ensure!(etcdctl(&a, "alarm list")?.contains("NOSPACE"));
        run(&main, "keyspace update a --quota 300kB")?;
        refused(run(&a, "lease grant 60"), "database space exceeded")?;
        for other in [&main, &b] {
            assert_eq!(run(other, &format!("{large}; alarm list"))?, "");
        }

        // The tenant recovers as with etcd.
        let advice = Advice::wait(&main, "over_quota", "keyspace a")?;
        let revision = &json(etcdctl(&a, "del k -w json"))?["header"]["revision"];
        etcdctl(&a, &format!("compaction {revision} --physical"))?;
        let recovered = || run(&a, &format!("alarm disarm; {large}")).ok();
        wait_for("space", TIMEOUT, recovered)?;
        advice.wait_for_end()
    })());
}

#[test]
#[ignore = "ci: needs curl"]
fn a_rate_limit_delays_only_the_users_of_its_own_keyspace() {
    check((|| {
        let (cluster, [a, b]) = with_ports(&[])?;
        let main = cluster.endpoints();
        let delayed = || {
            let page = output(Command::new("curl").args(["-s", &format!("{main}/metrics")]))?;
            let value = |line: &str| {
                line.strip_prefix("quorate_server_rate_limited_calls_total ")?.parse::<u64>().ok()
            };
            page.lines().find_map(value).context("no metric")
        };
        let large = format!("put k {}", "x".repeat(100_000));
        run(&a, &format!("{large}; user add root:secret; user grant-role root root; auth enable"))?;
        run(&main, "keyspace update a --rate-limit 1")?;
        ensure!(run(&main, "keyspace show a")?.contains("1 calls/s"));
        for _ in 0..3 {
            refused(run(&a, &large), "user name is empty")?;
            run(&b, &large)?;
        }
        assert_eq!(delayed()?, 0, "unauthenticated clients and neighbours do not count");

        // One response uses the limit of ten seconds.
        let get = "get k --user root:secret --command-timeout 60s";
        wait_for("the limit", TIMEOUT, || {
            refused(etcdctl(&a, get), "exceeds its rate limit").ok()
        })?;
        etcdctl(&a, "endpoint status --user root:secret")?;
        run(&main, "keyspace update a --rate-limit 100000")?;
        let before = delayed()?;
        ensure!(before > 0);
        etcdctl(&a, get)?;
        assert_eq!(delayed()?, before);

        run(&main, "keyspace update b --rate-limit 1")?;
        let lease = json(run(&b, "lease grant 600 -w json"))?["ID"].as_i64().context("an id")?;
        let save = format!("snapshot save {}", cluster.file("b.db").display());
        let is_refused = || refused(etcdctl(&b, &save), "keyspace b exceeds").ok();
        wait_for("the limit for snapshots", TIMEOUT, is_refused)?;
        run(&b, &format!("lease keep-alive --once {lease:x}; lease revoke {lease:x}"))?;
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_rate_limit_counts_rows_and_useless_calls_but_keeps_leases() {
    use pb::request_op::Request as Op;
    use proto::method::{kv, lease};
    check(block_on(async {
        let (cluster, endpoints) = with_ports(&[])?;
        let [a, b] = [Client::new(&endpoints[0])?, Client::new(&endpoints[1])?];
        let grant = pb::LeaseGrantRequest { id: 7, ttl: 600 };
        for (client, first) in [&a, &b].into_iter().flat_map(|one| (0..40).map(move |n| (one, n))) {
            let put =
                |n| pb::PutRequest { key: format!("k{first}.{n}").into(), ..Default::default() };
            let success = (0..128).map(|n| pb::RequestOp { request: Some(Op::RequestPut(put(n))) });
            let txn = pb::TxnRequest { success: success.collect(), ..Default::default() };
            client.call::<_, ()>(kv::TXN, &txn).await?;
        }
        a.call::<_, ()>(lease::GRANT, &grant).await?;
        run(
            &cluster.endpoints(),
            "keyspace update a --rate-limit 2; keyspace update b --rate-limit 2",
        )?;

        // One small request uses the limit of ten seconds.
        let (key, range_end) = ("k".into(), "l".into());
        let list = pb::RangeRequest { key, range_end, min_mod_revision: 999, ..Default::default() };
        let mut result = Ok(());
        for _ in 0..20 {
            result = result.and(a.call::<_, ()>(kv::RANGE, &list).await);
            if result.is_err() {
                break;
            }
        }
        ensure!(result.is_err_and(|error| error.message.contains("exceeds its rate limit")));
        run(&endpoints[0], "lease keep-alive --once 7; lease revoke 7")?;

        let mut revocations = tokio::task::JoinSet::new();
        for b in std::iter::repeat_n(b, 200) {
            let unknown = pb::LeaseRevokeRequest { id: 7 };
            revocations.spawn(async move { b.call::<_, ()>(lease::REVOKE, &unknown).await });
        }
        let errors = revocations.join_all().await.into_iter().filter_map(Result::err);
        ensure!(errors.filter(|error| error.message.contains("rate limit")).count() > 0);
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn watches_leases_and_locks_stay_in_their_keyspace_until_it_is_deleted() {
    check((|| {
        let (cluster, [a, b]) = with_ports(&[])?;
        let mut watch = command(&a, "watch k --rev 1")?;
        let mut watch = watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(watch.stdout.take().context("a pipe")?).lines();
        run(&b, "put k in-b; lock l true")?;
        let lease = json(run(&a, "lease grant 2 -w json"))?["ID"].as_i64().context("an id")?;
        refused(run(&b, &format!("put k v --lease {lease:x}")), "lease not found")?;
        run(&a, &format!("put k in-a --lease {lease:x}"))?;
        let events = lines.by_ref().take(5).collect::<Result<Vec<_>, _>>()?;
        assert_eq!(events, ["PUT", "k", "in-a", "DELETE", "k"]);

        run(&cluster.endpoints(), "keyspace delete a --yes")?;
        wait_for("the end of the watch", TIMEOUT, || watch.try_wait().ok().flatten())?;
        refused(Ok(String::from_utf8(watch.wait_with_output()?.stderr)?), "keyspace a")?;
        run(&cluster.endpoints(), &format!("keyspace create a --reuse-name {}", port_option(&a)?))?;
        assert!(
            json(run(&a, "get k -w json"))?["header"]["revision"].as_i64() > Some(1_000_000_000)
        );
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_name_returns_only_on_request_and_not_for_old_connections() {
    check(block_on(async {
        let cluster = Cluster::start(&quorate()?, 2)?;
        let (main, file) = (cluster.servers[0].settings.endpoint(), cluster.file("b.db"));
        run(&main, &format!("keyspace create a b; snapshot save {} --keyspace b", file.display()))?;
        let put = async |client: &Client, keyspace| {
            let put = pb::PutRequest { key: "k".into(), ..Default::default() };
            let client = client.with_keyspace(keyspace);
            Ok(client.call::<_, ()>(proto::method::kv::PUT, &put).await.map(|()| String::new())?)
        };
        let restore = format!("backup restore a --from {}", file.display());
        for line in ["keyspace create a", "keyspace copy b a", &restore] {
            let mut clients = Vec::new();
            for server in &cluster.servers {
                clients.push(Client::new(&server.settings.endpoint())?);
                put(&clients[clients.len() - 1], "b").await?;
            }
            run(&main, "keyspace delete a --yes")?;
            refused(run(&main, line), "keyspace a has the name of a deleted")?;
            // One of the two nodes forwards the calls.
            run(&main, &format!("{line} --reuse-name --replicas 1"))?;
            for client in &clients {
                // After this write, the node knows the new keyspace.
                put(client, "default").await?;
                refused(put(client, "a").await, "this connection is older")?;
                let deadline = std::time::Instant::now() + TIMEOUT;
                while let Err(error) = put(client, "a").await {
                    ensure!(std::time::Instant::now() < deadline, "no new connection: {error}");
                }
            }
        }
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn data_moves_from_etcd_through_two_keyspaces_and_back() {
    check((|| {
        let (etcd, cluster) = (Cluster::start(&oracle()?, 1)?, Cluster::start(&quorate()?, 3)?);
        let (main, file) = (cluster.endpoints(), cluster.file("snapshot"));
        let (first, file) = (cluster.servers[0].settings.endpoint(), file.display());
        run(&etcd.endpoints(), "put k old; put k new; lease grant 1000; role add app")?;
        run(&etcd.endpoints(), &format!("snapshot save {file}"))?;
        run(&main, &format!("backup restore a --from {file}; keyspace copy a b"))?;
        run(&main, "put k changed --keyspace a; put k copied --keyspace b")?;
        refused(run(&main, "keyspace copy a b"), "keyspace b")?;
        std::fs::remove_file(file.to_string())?;
        run(&first, &format!("snapshot save {file} --keyspace b"))?;

        let restored = Cluster::spawn_after(&oracle()?, 1, |settings| {
            let (peer, all) = (settings.peer_url(), &settings.initial_cluster);
            let line = format!(
                "snapshot restore {file} --name m1 --initial-advertise-peer-urls {peer} --initial-cluster {all} \
                 --data-dir {}",
                settings.data_dir.display()
            );
            output(Command::new(etcd_tool(Version::V37, "etcdutl")?).args(line.split(' ')))
                .map(drop)
        })?;
        let back = restored.endpoints();
        assert_eq!(wait_for("etcd", TIMEOUT, || run(&back, "get k").ok())?, "k\ncopied");
        assert_eq!(run(&back, "get k --rev 2")?, "k\nold");
        assert_eq!(run(&back, "role list")?, "app");
        assert_eq!(run(&back, "lease list")?, run(&etcd.endpoints(), "lease list")?);
        Ok(())
    })());
}

/// After two members are replaced and the third is lost, only their successors can have the data.
#[test]
#[ignore = "ci: needs the server's binary"]
fn repaired_members_receive_all_keyspaces() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 3)?;
        let (main, names) = (cluster.endpoints(), ["a", "b", "c", "unused"]);
        run(&main, &format!("keyspace create {}", names.join(" ")))?;
        for name in &names[..3] {
            run(&main, &format!("put k {name} --keyspace {name}"))?;
        }
        for server in &mut cluster.servers[..2] {
            server.kill()?;
            repair(server, &main)?;
        }
        cluster.servers[2].kill()?;
        for name in &names[..3] {
            let read = || run(&main, &format!("get k --print-value-only --keyspace {name}")).ok();
            assert_eq!(&wait_for("a leader", TIMEOUT, read)?, name);
        }
        wait_for("a leader", TIMEOUT, || run(&main, "put k v --keyspace unused").ok()).map(drop)
    })());
}

fn repair(server: &mut Server, endpoints: &str) -> Result<()> {
    let (name, url) = (&server.settings.name, server.settings.peer_url());
    let flags =
        format!("--name {name} --listen-peer-urls {url} --initial-advertise-peer-urls {url}");
    run(
        endpoints,
        &format!("node repair {flags} --data-dir {}", server.settings.data_dir.display()),
    )?;
    server.restart()?;
    server.wait_ready()
}
