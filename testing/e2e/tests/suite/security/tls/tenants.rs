//! What the certificate of a tenant permits, through nodes with and without a replica.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::rpc::block_on;
use e2e::server::wait_for;
use e2e::shell::{check, json, output, refused, run};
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
}

impl Tenants {
    fn start() -> Result<Self> {
        let files = Files::new()?;
        files.issue_for_keyspace("of-a", "a")?;
        files.issue_for_keyspace("of-b", "b")?;
        let cluster = Cluster::spawn_with(&quorate()?, 2, |settings| {
            settings.tls = true;
            settings.program.extra.extend(files.flags(
                "--cert-file=@server.crt --key-file=@server.key --trusted-ca-file=@ca.crt --client-cert-auth \
                 --peer-auto-tls --bcrypt-cost=4",
            ));
        })?;
        let tenants = Self { files, cluster };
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
            .flags(&format!("{line} --cacert=@ca.crt --cert=@{name}.crt --key=@{name}.key"));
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
