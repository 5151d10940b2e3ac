//! TLS: which clients and members a server accepts, compared with a real etcd.

mod chains;
mod commit_wait;
mod tenants;
mod times;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use client::{Config, Endpoint, Get, Put, Watch};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::ports;
use e2e::rpc::block_on;
use e2e::server::{Server, wait_for};
use e2e::tools::{Program, Version, etcd_tool, oracle, quorate, subject};
use net::tls::Connector;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const SOON: Duration = Duration::from_secs(60);

/// Runs a member with the certificate `server` for clients, and with these flags.
fn member(files: &Files, program: &Program, flags: &str) -> Result<Cluster> {
    let mut program = program.clone();
    let own = "--cert-file=@server.crt --key-file=@server.key \
               --peer-cert-file=@server.crt --peer-key-file=@server.key";
    program.extra.extend(files.flags(own));
    program.extra.extend(files.flags(flags));
    Cluster::spawn_with(&program, 1, |settings| settings.tls = true)
}

/// Writes a key with etcdctl. Returns whether the server has accepted that.
fn put(files: &Files, url: &str, flags: &str) -> Result<bool> {
    let mut command = Command::new(etcd_tool(Version::V37, "etcdctl")?);
    command.args([
        "--endpoints",
        url,
        "--dial-timeout=1s",
        "--command-timeout=1s",
        "put",
        "k",
        "v",
    ]);
    let output = command.args(files.flags(flags)).env("ETCDCTL_API", "3").output()?;
    Ok(output.status.success())
}

/// The clients, and their flags for etcdctl.
const CLIENTS: [(&str, &str); 8] = [
    ("alice", "--cacert=@ca.crt --cert=@alice.crt --key=@alice.key"),
    ("without certificate", "--cacert=@ca.crt"),
    ("revoked", "--cacert=@ca.crt --cert=@bob.crt --key=@bob.key"),
    ("expired", "--cacert=@ca.crt --cert=@expired.crt --key=@expired.key"),
    ("other authority", "--cacert=@ca.crt --cert=@untrusted.crt --key=@untrusted.key"),
    ("does not trust the server", "--cert=@alice.crt --key=@alice.key"),
    ("trusts any server", "--insecure-skip-tls-verify --cert=@alice.crt --key=@alice.key"),
    ("without TLS", ""),
];

/// Which clients a member with these flags accepts, one character for each of [`CLIENTS`].
fn accepted(files: &Files, program: &Program, flags: &str, expected: &str) -> Result<String> {
    let cluster = member(files, program, flags)?;
    let url = cluster.servers[0].settings.client_url();
    wait_for("alice can write", SOON, || put(files, &url, CLIENTS[0].1).ok()?.then_some(()))
        .with_context(|| cluster.servers[0].log_end())?;
    let mut accepted = String::new();
    for ((name, flags), expected) in CLIENTS.into_iter().zip(expected.chars()) {
        let url = if name == "without TLS" { url.replace("https", "http") } else { url.clone() };
        // A refusal ends in a timeout, and so does a slow machine.
        let succeeds_later =
            || wait_for(name, SOON, || put(files, &url, flags).ok()?.then_some(())).is_ok();
        let is_accepted = put(files, &url, flags)? || (expected == '+' && succeeds_later());
        accepted.push(if is_accepted { '+' } else { '-' });
    }
    Ok(accepted)
}

#[test]
#[ignore = "ci: needs the server's binary and a real etcd"]
fn the_same_clients_as_with_etcd_are_accepted() {
    let files = Files::new().expect("certificates");
    let ca = "--trusted-ca-file=@ca.crt";
    for (flags, expected) in [
        (String::new(), "+++++-+-"),
        (format!("{ca} --client-cert-auth"), "+-+---+-"),
        (ca.to_owned(), "+-+---+-"),
        (format!("{ca} --client-crl-file=@crl"), "+-----+-"),
        (format!("{ca} --client-cert-allowed-hostname=alice.example"), "+-----+-"),
        (format!("{ca} --tls-min-version=TLS1.3"), "+-+---+-"),
        (
            format!(
                "{ca} --tls-max-version=TLS1.2 --cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"
            ),
            "+-+---+-",
        ),
    ] {
        for program in [oracle().expect("etcd"), subject().expect("the server under test")] {
            let found = accepted(&files, &program, &flags, expected).expect("a member");
            assert_eq!(found, expected, "{} with {flags:?}: {CLIENTS:?}", program.path.display());
        }
    }
}

/// Whether a server accepts the certificate of a client. It need not understand the request.
async fn accepts(files: &Files, url: &str, name: Option<&str>) -> Result<bool> {
    let url = url.parse().map_err(|error| anyhow::anyhow!("{error}"))?;
    let Ok(mut stream) = Connector::new(&files.client(name))?.connect(&url).await else {
        return Ok(false);
    };
    // With TLS 1.3, the handshake ends for the client before the server has checked the certificate.
    let exchange = async {
        stream.write_all(b"GET /health HTTP/1.1\r\n\r\n").await?;
        stream.read(&mut [0; 100]).await
    };
    let ended = tokio::time::timeout(SOON, exchange).await.context("no response")?;
    Ok(ended.map_or_else(|error| error.kind() == ErrorKind::UnexpectedEof, |_| true))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn every_port_refuses_invalid_certificates() {
    quorate().expect("etcd closes some connections without a reason");
    let files = Files::new().expect("certificates");
    let [metrics, http] =
        [(); 2].map(|()| format!("https://127.0.0.1:{}", ports::free().expect("a port")));
    let flags = format!(
        "--client-cert-auth --trusted-ca-file=@ca.crt --client-crl-file=@crl --peer-client-cert-auth \
         --peer-trusted-ca-file=@ca.crt --peer-crl-file=@crl --listen-metrics-urls={metrics} \
         --listen-client-http-urls={http}"
    );
    let cluster = member(&files, &subject().expect("the server"), &flags).expect("a member");
    let settings = &cluster.servers[0].settings;
    let urls = [settings.client_url(), settings.peer_url(), metrics, http];
    wait_for("alice can write", SOON, || put(&files, &urls[0], CLIENTS[0].1).ok()?.then_some(()))
        .unwrap_or_else(|error| panic!("{error:#}\n{}", cluster.servers[0].log_end()));
    for url in urls {
        let clients = [Some("alice"), None, Some("bob"), Some("expired"), Some("untrusted")];
        let accepted =
            clients.map(|name| block_on(accepts(&files, &url, name)).expect("an answer"));
        assert_eq!(accepted, [true, false, false, false, false], "{url}: {clients:?}");
    }
}

/// Starts three members that use TLS with each other. `of` returns the certificate of each member.
fn members(files: &Files, of: impl Fn(&str) -> String, more: &str) -> Result<Cluster> {
    let program = subject()?;
    Cluster::spawn_with(&program, 3, |settings| {
        settings.tls = true;
        let own = of(&settings.name);
        settings.program.extra.extend(files.flags(&format!(
            "--cert-file=@server.crt --key-file=@server.key --peer-cert-file=@{own}.crt \
             --peer-key-file=@{own}.key --peer-trusted-ca-file=@ca.crt --peer-client-cert-auth {more}"
        )));
    })
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_member_cannot_present_the_certificate_of_another_host() {
    quorate().expect("etcd also looks up the name of the peer's address");
    let files = Files::new().expect("certificates");
    // Outgoing connections use this certificate. As a server, the member would not be accepted at all.
    // Like a client's certificate, it names no host.
    files.issue("wrong", &[]).expect("a certificate");
    let cluster = members(&files, |_| "server".to_owned(), "").expect("members");
    let url = |number: usize| cluster.servers[number].settings.client_url();
    let client = "--cacert=@ca.crt";
    wait_for("writes", SOON, || put(&files, &url(0), client).ok()?.then_some(()))
        .expect("a leader");
    drop(cluster);

    let wrong = "--peer-client-cert-file=@wrong.crt --peer-client-key-file=@wrong.key";
    let program = subject().expect("the server under test");
    let cluster = Cluster::spawn_with(&program, 3, |settings| {
        settings.tls = true;
        settings.program.extra.extend(files.flags(
            "--cert-file=@server.crt --key-file=@server.key --peer-cert-file=@server.crt \
             --peer-key-file=@server.key --peer-trusted-ca-file=@ca.crt",
        ));
        if settings.name == "m3" {
            settings.program.extra.extend(files.flags(wrong));
        }
    })
    .expect("members");
    let url = |number: usize| cluster.servers[number].settings.client_url();
    wait_for("writes", SOON, || put(&files, &url(0), client).ok()?.then_some(()))
        .expect("a leader");
    wait_for("the refusal", SOON, || {
        let refused = cluster.servers[0].log_with("is not valid for the peer URLs");
        (!refused.is_empty()).then_some(())
    })
    .expect("m1 refuses m3");
    assert!(!put(&files, &url(2), client).expect("etcdctl"), "m3 cannot forward requests");
}

/// Replaces all certificates several times, under 1,000 writes per second over existing connections. Other clients connect
/// again for each request. No request may fail.
#[test]
#[ignore = "ci: needs the server's binary"]
fn certificates_can_be_replaced_under_load() {
    let files = Files::new().expect("certificates");
    let cluster = members(&files, |_| "server".to_owned(), "").expect("members");
    let urls: Vec<String> = cluster.servers.iter().map(|one| one.settings.client_url()).collect();
    let client = "--cacert=@ca.crt";
    wait_for("writes", SOON, || put(&files, &urls[0], client).ok()?.then_some(()))
        .expect("a leader");
    let before = serial(&urls[0], &files).expect("a certificate");
    let outcome: Result<()> = (|| {
        let load = Command::new(quorate()?.path)
            .args(["bench", "put", "--rate", "1000", "--duration", "10s", "-w", "json", "--quiet"])
            .args(files.flags(client))
            .args(["--endpoints", &urls.join(",")])
            .stdout(Stdio::piped())
            .spawn()?;
        for round in 0..5 {
            files.issue("server", &["127.0.0.1", "localhost"])?;
            for number in 0..10 {
                ensure!(put(&files, &urls[number % 3], client)?, "a put failed in round {round}");
            }
        }
        let output = load.wait_with_output()?;
        let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
        ensure!(output.status.success() && report["failures"] == 0, "{report}");
        ensure!(report["operations"].as_u64() > Some(0), "{report}");
        Ok(())
    })();
    outcome.unwrap_or_else(|error| panic!("{error:#}\n{}", cluster.servers[0].log_end()));
    let after = serial(&urls[0], &files).expect("a certificate");
    assert_ne!(before, after, "the new certificate is used");
}

/// The acknowledged writes, and the events that a watcher has received, by revision.
#[derive(Default)]
struct Recorded {
    acknowledged: Mutex<BTreeMap<i64, Vec<u8>>>,
    failed: AtomicU64,
    events: Mutex<Vec<(i64, Vec<u8>)>>,
    is_over: AtomicBool,
}

impl Recorded {
    /// Creates keys until the test is over.
    async fn write(self: Arc<Self>, client: client::Client, writer: u32) {
        for number in 0.. {
            if self.is_over.load(Ordering::SeqCst) {
                return;
            }
            let key = format!("events/{writer}/{number}").into_bytes();
            match client.put(Put::new(key.clone(), "")).await {
                Ok(done) => {
                    let revision = done.header.unwrap_or_default().revision;
                    self.acknowledged.lock().expect("no panic").insert(revision, key);
                }
                Err(_) => {
                    self.failed.fetch_add(1, Ordering::SeqCst);
                }
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn watch(self: Arc<Self>, mut watcher: client::Watcher) {
        while let Ok(batch) = watcher.next().await {
            let events = batch.events.into_iter().filter_map(|event| event.kv);
            let seen = events.map(|kv| (kv.mod_revision, kv.key.to_vec()));
            self.events.lock().expect("no panic").extend(seen);
        }
    }

    /// Compares the events with the acknowledged writes and with the keys that exist. Writes without a response may have
    /// been executed or not.
    async fn check(&self, client: &client::Client) -> Result<()> {
        let last = client.put(Put::new("events/last", "")).await?.header.unwrap_or_default();
        let is_complete = || {
            let events = self.events.lock().expect("no panic");
            events.last().is_some_and(|(revision, _)| *revision == last.revision)
        };
        let deadline = Instant::now() + SOON;
        while !is_complete() {
            ensure!(Instant::now() < deadline, "the last event has not arrived");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let events = self.events.lock().expect("no panic").clone();
        let in_order = events.iter().zip(&events[1..]).all(|(one, next)| one.0 < next.0);
        ensure!(in_order, "events are repeated or not in order");
        let events: BTreeMap<i64, Vec<u8>> = events.into_iter().collect();
        for write in self.acknowledged.lock().expect("no panic").iter() {
            ensure!(events.get(write.0) == Some(write.1), "no event for the write {write:?}");
        }
        let stored = client.get(Get::prefix("events/")).await?.kvs;
        let stored = stored.into_iter().map(|kv| (kv.mod_revision, kv.key.to_vec())).collect();
        ensure!(events == stored, "the events do not match the keys");
        Ok(())
    }
}

async fn until_it_serves(server: &Server, client: &client::Client) -> Result<()> {
    let only = client.only(&Endpoint::parse(&server.settings.client_url())?);
    let deadline = Instant::now() + SOON;
    while let Err(error) = only.get(Get::key("k")).await {
        ensure!(Instant::now() < deadline, "{error}\n{}", server.log_end());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Restarts each member as for an upgrade, and kills and pauses the leader.
async fn disturb(cluster: &mut Cluster, client: &client::Client) -> Result<()> {
    let mut endpoints = cluster.servers.iter().map(|server| server.settings.endpoint());
    let leader = client.find_leader().await?.to_string();
    let leader = endpoints.position(|endpoint| leader.contains(&endpoint));
    let leader = &mut cluster.servers[leader.context("an endpoint of the cluster")?];
    leader.kill()?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    leader.restart()?;
    until_it_serves(leader, client).await?;
    for server in &mut cluster.servers {
        tokio::task::block_in_place(|| {
            server.terminate()?;
            server.restart()
        })?;
        until_it_serves(server, client).await?;
    }
    for server in &mut cluster.servers {
        server.pause()?;
        tokio::time::sleep(Duration::from_secs(3)).await;
        server.resume()?;
    }
    Ok(())
}

/// Kills, pauses and restarts the members `QUORATE_ROUNDS` times (default: 1).
#[test]
#[ignore = "ci: needs the server's binary"]
fn no_write_or_event_is_lost_with_client_certificates() {
    let rounds =
        std::env::var("QUORATE_ROUNDS").map_or(1, |rounds| rounds.parse().expect("a number"));
    let files = Files::new().expect("certificates");
    let mut cluster =
        members(&files, |_| "server".to_owned(), "--client-cert-auth --trusted-ca-file=@ca.crt")
            .expect("members");
    let outcome = block_on(async {
        let urls: Vec<_> = cluster.servers.iter().map(|one| one.settings.client_url()).collect();
        let tls = Some(Arc::new(Connector::new(&files.client(Some("alice")))?));
        let client = client::Client::new(Config { tls, ..Config::new(&urls)? });
        let recorded = Arc::new(Recorded::default());
        let watcher = client.watch(Watch::prefix("events/")).await?;
        tokio::spawn(Arc::clone(&recorded).watch(watcher));
        let writers: Vec<_> = (0..4)
            .map(|writer| tokio::spawn(Arc::clone(&recorded).write(client.clone(), writer)))
            .collect();
        for _round in 0..rounds {
            disturb(&mut cluster, &client).await?;
        }
        recorded.is_over.store(true, Ordering::SeqCst);
        for writer in writers {
            writer.await?;
        }
        recorded.check(&client).await?;
        let acknowledged = recorded.acknowledged.lock().expect("no panic").len();
        let failed = recorded.failed.load(Ordering::SeqCst);
        println!("{acknowledged} acknowledged writes and their events, {failed} failed writes");
        ensure!(acknowledged > 100, "only {acknowledged} writes");
        Ok(())
    });
    outcome.unwrap_or_else(|error| panic!("{error:#}\n{}", cluster.servers[0].log_end()));
}

/// The certificate that a server presents, as text.
fn serial(url: &str, files: &Files) -> Result<String> {
    let address = url.strip_prefix("https://").context("a URL")?;
    let ca: &Path = &files.path("ca.crt");
    let output = Command::new("openssl")
        .args(["s_client", "-connect", address, "-CAfile"])
        .arg(ca)
        .stdin(std::process::Stdio::null())
        .output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let begin = text.find("-----BEGIN CERTIFICATE-----").context("no certificate")?;
    Ok(text[begin..].split("-----END").next().unwrap_or_default().to_owned())
}

/// Python's clients verify strictly. An authority from OpenSSL has another kind of key identifier than ours.
#[test]
#[ignore = "ci: needs the server's binary and openssl"]
fn openssl_accepts_the_certificates_of_the_cert_command() {
    let verify = |is_ours: bool| -> Result<()> {
        let directory = tempfile::tempdir()?;
        let run = |program: &Path, line: &str| {
            e2e::shell::output(Command::new(program).args(line.split(' ')).current_dir(&directory))
        };
        let (ours, openssl) = (quorate()?.path, Path::new("openssl"));
        if is_ours {
            run(&ours, "cert ca --dir .")?;
        } else {
            run(
                openssl,
                "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 900 -subj /CN=other -keyout ca.key -out ca.crt",
            )?;
        }
        run(&ours, "cert node n1 127.0.0.1 --dir .")?;
        run(&ours, "cert client alice --dir .")?;
        let strict = if is_ours { " -x509_strict" } else { "" };
        run(openssl, &format!("verify{strict} -CAfile ca.crt n1.crt alice.crt")).map(drop)
    };
    e2e::shell::check(verify(true).and_then(|()| verify(false)));
}

#[test]
#[ignore = "ci: needs the server's binary, etcdctl and openssl"]
fn a_key_needs_no_public_part() {
    let serve = |curve: &str, conversion: &str| -> Result<()> {
        let files = Files::new()?;
        for line in [
            &format!(
                "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:{curve} -nodes -days 90 -subj /CN=server -CA @ca.crt \
                 -CAkey @ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE -keyout @whole.key \
                 -out @server.crt"
            ),
            "ec -no_public -in @whole.key -out @bare.key",
            &format!("{conversion} -in @bare.key -out @server.key"),
        ] {
            e2e::shell::output(Command::new("openssl").args(files.flags(line)))?;
        }
        let cluster = member(&files, &quorate()?, "")?;
        let url = cluster.servers[0].settings.client_url();
        wait_for(curve, SOON, || put(&files, &url, "--cacert=@ca.crt").ok()?.then_some(()))
    };
    for (curve, conversion) in [("P-256", "ec -no_public"), ("P-384", "pkcs8 -topk8 -nocrypt")] {
        e2e::shell::check(serve(curve, conversion));
    }
}
