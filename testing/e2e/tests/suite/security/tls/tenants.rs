//! What the certificate of a tenant permits, through nodes with and without a replica.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::ports;
use e2e::rpc::block_on;
use e2e::server::wait_for;
use e2e::shell::{Running, check, command, json, output, refused, run};
use e2e::tools::quorate;
use net::Stream;
use net::tls::Connector;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::SOON;

/// Two nodes that require certificates, and the keyspaces `a` and `b` with one replica each.
struct Tenants {
    files: Files,
    cluster: Cluster,
    /// The URL of Consul's API on each node.
    consul_urls: Vec<String>,
}

impl Tenants {
    fn start() -> Result<Self> {
        let files = Files::new()?;
        files.issue_for_keyspace("of-a", "a")?;
        files.issue_for_keyspace("of-b", "b")?;
        let consul_url = || Ok(format!("https://127.0.0.1:{}", ports::free()?));
        let consul_urls = (0..2).map(|_| consul_url()).collect::<Result<Vec<_>>>()?;
        let mut unused = consul_urls.iter();
        let cluster = Cluster::spawn_with(&quorate()?, 2, |settings| {
            settings
                .program
                .extra
                .extend(unused.next().map(|url| format!("--listen-consul-urls={url}")));
            settings.tls = true;
            settings.program.extra.extend(files.flags(
                "--cert-file=@server.crt --key-file=@server.key --trusted-ca-file=@ca.crt --client-cert-auth \
                 --peer-auto-tls --bcrypt-cost=4",
            ));
        })?;
        let tenants = Self { files, cluster, consul_urls };
        for url in tenants.urls() {
            wait_for("the node", SOON, || tenants.run(&url, "alice", "get k").ok())?;
        }
        // Both nodes must have published their version.
        let create = || tenants.administer("keyspace create a --replicas 1").ok();
        wait_for("a keyspace", SOON, create)?;
        tenants.administer("keyspace create b --replicas 1")?;
        Ok(tenants)
    }

    fn urls(&self) -> Vec<String> {
        self.cluster.servers.iter().map(|server| server.settings.client_url()).collect()
    }

    fn run(&self, url: &str, name: &str, line: &str) -> Result<String> {
        let flags = self
            .files
            .flags(&format!("--cacert=@ca.crt --cert=@{name}.crt --key=@{name}.key {line}"));
        run(url, &flags.join(" "))
    }

    fn administer(&self, line: &str) -> Result<String> {
        self.run(&self.urls()[0], "alice", line)
    }

    fn post(&self, url: &str, name: &str, header: &str, body: &str) -> Result<String> {
        let flags = format!(
            "-s -H quorate-keyspace:a --cacert @ca.crt --cert @{name}.crt --key @{name}.key"
        );
        output(
            Command::new("curl")
                .args(self.files.flags(&flags))
                .args(["-H", header, "-d", body, url]),
        )
    }

    async fn connect(&self, url: &str, name: &str) -> Result<Stream> {
        let url = url.parse().ok().context("a URL")?;
        Ok(Connector::new(&self.files.client(Some(name)))?.connect(&url).await?)
    }
}

/// Reads until the server has sent these bytes.
async fn expect(stream: &mut Stream, bytes: &[u8]) -> Result<Vec<u8>> {
    let mut received = Vec::new();
    while !received.ends_with(bytes) {
        received.push(timeout(SOON, stream.read_u8()).await??);
    }
    Ok(received)
}

/// Reads a key with HTTP/1.1, and returns the head and the beginning of the response.
async fn get(stream: &mut Stream, keyspace: &str) -> Result<String> {
    let head = format!(
        "POST /v3/kv/range HTTP/1.1\r\nHost: h\r\nquorate-keyspace: {keyspace}\r\nContent-Length: 14"
    );
    stream.write_all(format!("{head}\r\n\r\n{{\"key\":\"aw==\"}}").as_bytes()).await?;
    stream.flush().await?;
    expect(stream, b"HTTP/1.1 ").await?;
    Ok(String::from_utf8(expect(stream, b"}").await?)?)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_connections_of_the_previous_owner_end_when_a_name_is_used_again() {
    const HTTP2_BEGIN: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const SETTINGS_ACK: &[u8] = b"\0\0\0\x04\x01\0\0\0\0";
    const GOAWAY: &[u8] = b"\0\0\x08\x07\0\0\0\0\0";
    check(block_on(async {
        let (tenants, mut connections) = (Tenants::start()?, Vec::new());
        for url in tenants.urls() {
            let mut idle = tenants.connect(&url, "of-a").await?;
            idle.write_all(HTTP2_BEGIN).await?;
            idle.flush().await?;
            expect(&mut idle, SETTINGS_ACK).await?;
            let (mut old, mut other) =
                (tenants.connect(&url, "of-a").await?, tenants.connect(&url, "of-b").await?);
            ensure!(get(&mut old, "a").await?.starts_with("200"));
            ensure!(get(&mut other, "b").await?.starts_with("200"));
            connections.push((idle, old, other));
        }
        tenants.administer("keyspace delete a --yes")?;
        tenants.administer("keyspace create a --replicas 1 --reuse-name")?;
        for (mut idle, mut old, mut other) in connections {
            expect(&mut idle, GOAWAY).await.context("an idle connection continues")?;
            refused(get(&mut old, "a").await, "this connection is older")?;
            ensure!(get(&mut old, "a").await.is_err(), "the connection continues");
            ensure!(get(&mut other, "b").await?.starts_with("200"));
        }
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs the server's binary and curl"]
fn all_nodes_treat_the_common_name_alike() {
    check((|| {
        let tenants = Tenants::start()?;
        tenants.files.issue("", &[])?;
        tenants.administer("keyspace update a --accept-unscoped-certificates")?;
        for line in [
            "user add root:secret",
            "user grant-role root root",
            "user add bob:secret",
            "auth enable",
        ] {
            tenants.administer(&format!("{line} --keyspace a"))?;
        }
        for url in tenants.urls() {
            let login = r#"{"name": "root", "password": "secret"}"#;
            let response =
                json(tenants.post(&format!("{url}/v3/auth/authenticate"), "", "a: b", login))?;
            let token =
                format!("Authorization: {}", response["token"].as_str().context("a token")?);
            let get = |name| {
                tenants.post(&format!("{url}/v3/kv/range"), name, &token, r#"{"key": "aw=="}"#)
            };
            ensure!(json(get(""))?["header"].is_object());
            refused(get("of-a"), "a client certificate without a common name")?;

            let lease = json(tenants.run(&url, "bob", "lease grant 600 --keyspace a -w json"))?;
            let lease = lease["ID"].as_i64().context("an id")?;
            for unauthenticated_client in ["of-a", ""] {
                for line in [
                    "grant 600",
                    &format!("revoke {lease:x}"),
                    &format!("keep-alive --once {lease:x}"),
                ] {
                    refused(
                        tenants.run(
                            &url,
                            unauthenticated_client,
                            &format!("lease {line} --keyspace a"),
                        ),
                        "permission denied",
                    )?;
                }
            }

            // A restricted certificate does not reveal which other keyspaces exist.
            for name in ["b", "absent"] {
                let outcome = tenants.run(&url, "of-a", &format!("get k --keyspace {name}"));
                refused(outcome, &format!("the certificate is not valid for keyspace {name}"))?;
            }
        }
        Ok(())
    })());
}

/// What the certificate of `alice` gets from the keyspace `a` on each way into a node.
fn attempts(tenants: &Tenants) -> Vec<(String, String)> {
    let curl = |url: String, more: &str| {
        let flags = format!(
            "-s -H quorate-keyspace:a --cacert @ca.crt --cert @alice.crt --key @alice.key {more} {url}"
        );
        (url, output(Command::new("curl").args(tenants.files.flags(&flags))))
    };
    let mut outcomes = Vec::new();
    for (url, consul) in tenants.urls().iter().zip(&tenants.consul_urls) {
        for line in ["get k", "put other v", "member list", "lock l true", "lease list"] {
            outcomes.push((
                format!("{line} at {url}"),
                tenants.run(url, "alice", &format!("--keyspace a {line}")),
            ));
        }
        outcomes.push(curl(format!("{url}/v3/kv/range"), r#"-d {"key":"aw=="}"#));
        outcomes.push(curl(
            format!("{url}/console/api/kv/range"),
            r#"-H content-type:application/json -d {"key":"aw=="}"#,
        ));
        outcomes.push(curl(format!("{url}/health"), ""));
        outcomes.push(curl(format!("{consul}/v1/kv/k?dc=a"), ""));
        outcomes.push(curl(format!("{consul}/v1/status/leader?dc=a"), ""));
    }
    let text = |outcome: Result<String>| outcome.unwrap_or_else(|error| error.to_string());
    outcomes.into_iter().map(|(way, outcome)| (way, text(outcome))).collect()
}

#[test]
#[ignore = "ci: needs the server's binary and curl"]
fn a_certificate_that_names_no_keyspace_reaches_only_those_that_accept_it() -> Result<()> {
    const REFUSAL: &str = "is not valid for keyspace a, because it names no keyspace";
    let tenants = Tenants::start()?;
    let urls = tenants.urls();
    for (certificate, name) in [("of-a", "a"), ("of-b", "b")] {
        tenants.run(&urls[0], certificate, &format!("put k secret --keyspace {name}"))?;
    }
    for (way, outcome) in attempts(&tenants) {
        ensure!(outcome.contains(REFUSAL), "{way}: {outcome}");
    }

    tenants.administer("keyspace update a --accept-unscoped-certificates")?;
    let mut watches = Vec::new();
    for url in &urls {
        ensure!(tenants.run(url, "alice", "get k --keyspace a")? == "k\nsecret");
        refused(tenants.run(url, "alice", "get k --keyspace b"), "names no keyspace")?;
        let mut watch = command(url, "watch k --rev 1 --keyspace a")?;
        watch.args(tenants.files.flags("--cacert=@ca.crt --cert=@alice.crt --key=@alice.key"));
        let mut watch = Running(watch.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?);
        let mut lines = BufReader::new(watch.0.stdout.take().context("a pipe")?).lines();
        ensure!(lines.next().context("no event")?? == "PUT");
        watches.push((watch, lines));
    }
    for (way, outcome) in attempts(&tenants) {
        ensure!(!outcome.contains("certificate"), "{way}: {outcome}");
    }

    // A copy does not inherit the privilege, and its end also ends the running calls.
    tenants.administer("keyspace copy a copy --replicas 1")?;
    refused(tenants.administer("get k --keyspace copy"), "names no keyspace")?;
    tenants.administer("keyspace update a --accept-unscoped-certificates=false")?;
    for (mut watch, _lines) in watches {
        let status = wait_for("the end of the watch", SOON, || watch.0.try_wait().ok().flatten())?;
        ensure!(!status.success());
    }
    refused(
        tenants.administer("keyspace update default --accept-unscoped-certificates=false"),
        "always accepts",
    )
}
