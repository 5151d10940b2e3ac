//! Users: what `differential` does not cover. These are clusters, all kinds of tokens, the ports of a member, the audit log,
//! and the commands.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::ctl::{Session, compare};
use e2e::ports;
use e2e::rpc::{Client, RpcError, block_on};
use e2e::server::{POLL, http_get, wait_for};
use e2e::tools::{Program, Version, oracle, quorate};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use proto::etcdserverpb as pb;
use proto::method::{auth, keyspaces, kv};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);
const FAST: &[&str] = &["--bcrypt-cost=4"];

/// Creates `root`, and `alice` with permissions for `a/`, and enables authentication. Each password is `secret`.
const SETUP: [&str; 7] = [
    "user add root:secret",
    "user grant-role root root",
    "user add alice:secret",
    "role add app",
    "role grant-permission app readwrite a/ --prefix",
    "user grant-role alice app",
    "auth enable",
];

fn check(outcome: Result<()>) {
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

/// Runs a command of `quorate`, and returns all that it prints.
fn run(endpoint: &str, line: &str) -> Result<String> {
    let mut command = Command::new(quorate()?.path);
    let output = command.args(line.split(' ')).args(["--endpoints", endpoint]).output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success(), "{line}: {text}");
    Ok(text)
}

fn with_users(program: Program, members: usize) -> Result<Cluster> {
    let cluster = Cluster::start(&program.with(FAST), members)?;
    SETUP.iter().try_for_each(|line| run(&cluster.endpoints(), line).map(drop))?;
    Ok(cluster)
}

async fn put(client: &Client, token: &str, key: &'static str) -> Result<(), RpcError> {
    let put = pb::PutRequest { key: key.into(), ..Default::default() };
    client.with_token(Some(token)).call::<_, ()>(kv::PUT, &put).await
}

fn message(outcome: Result<(), RpcError>) -> String {
    outcome.map_or_else(|error| error.message, |()| "success".to_owned())
}

#[test]
#[ignore = "night: needs a real etcd"]
fn etcdctl_manages_users_as_with_etcd() {
    let script = |session: &mut Session| {
        let as_root = ["role get app", "user get alice", "user list", "auth status", "get a/1"];
        let as_alice = ["put a/1 v", "put b v", "get a/ --prefix", "get a --prefix", "user list"];
        let lines = (SETUP.map(str::to_owned).into_iter())
            .chain(as_alice.map(|line| format!("--user alice:secret {line}")))
            .chain(as_root.map(|line| format!("--user root:secret {line}")))
            .chain(["get a/1", "--user alice:wrong get a/1"].map(str::to_owned));
        lines.into_iter().try_for_each(|line| session.ctl(&line).map(drop))
    };
    check((|| compare(&oracle()?.with(FAST), &quorate()?.with(FAST), Version::V37, 1, script))());
}

/// A token of one member is valid at all others, and after restarts. A revocation counts at all members at once.
#[test]
#[ignore = "night: needs the server's binary"]
fn all_members_agree_on_tokens_and_permissions() {
    check(block_on(async {
        let mut cluster = with_users(quorate()?, 3)?;
        let endpoints: Vec<String> = cluster.endpoints().split(',').map(Into::into).collect();
        let connect = || endpoints.iter().map(|e| Client::new(e)).collect::<Result<Vec<_>>>();
        let token = connect()?[0].authenticate("alice", "secret").await?;
        for server in &mut cluster.servers {
            server.kill()?;
        }
        cluster.servers.iter_mut().try_for_each(e2e::server::Server::restart)?;
        cluster.wait_ready()?;
        let clients = connect()?;
        for (line, expected) in [
            ("role list", "success"),
            ("user revoke-role alice app", "etcdserver: permission denied"),
            ("user grant-role alice app", "success"),
            ("user delete alice", "etcdserver: invalid auth token"),
            ("user add alice:secret", "etcdserver: invalid auth token"),
        ] {
            run(&endpoints[1], &format!("{line} --user root:secret"))?;
            for client in &clients {
                let found = message(put(client, &token, "a/1").await);
                ensure!(found == expected, "after {line}: {found}");
            }
        }
        let refusal = run(&endpoints[0], "node replace m3 --user root:secret").err();
        ensure!(refusal.is_some_and(|error| error.to_string().contains("stop it first")));
        run(&endpoints[2], "bench put --total 100 --key-space 10 --warm-up 0 --user root:secret")?;
        Ok(())
    }));
}

/// The arguments of openssl that create a private key for each method, in different formats.
const KEYS: [(&[&str], &str); 7] = [
    (&["HS256", "HS384", "HS512"], "rand -hex 32"),
    (&["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"], "genrsa 2048"),
    (&["ES256"], "ecparam -genkey -name prime256v1 -noout"),
    (&["ES384"], "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384"),
    (&["ES512"], "ecparam -genkey -name secp521r1 -noout"),
    (&["ES512"], "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-521"),
    (&["EdDSA"], "genpkey -algorithm ed25519"),
];

#[test]
#[ignore = "night: needs a real etcd and openssl"]
fn etcd_and_quorate_accept_the_json_web_tokens_of_each_other() {
    check(block_on(async {
        let key = tempfile::NamedTempFile::new()?;
        for (methods, arguments) in KEYS {
            let created = Command::new("openssl").args(arguments.split(' ')).output()?;
            std::fs::write(&key, created.stdout)?;
            for method in methods {
                let path = key.path().display();
                let flag = format!("--auth-token=jwt,sign-method={method},priv-key={path}");
                let flags = [&flag, "--heartbeat-interval=20", "--election-timeout=200"];
                let etcd = with_users(oracle()?.with(&flags), 1)?;
                let ours = with_users(quorate()?.with(&[&flag]), 1)?;
                let (etcd, ours) =
                    (Client::new(&etcd.endpoints())?, Client::new(&ours.endpoints())?);
                for (issuer, verifier) in [(&etcd, &ours), (&ours, &etcd)] {
                    let token = issuer.authenticate("alice", "secret").await?;
                    put(verifier, &token, "a/1").await.context(*method)?;
                    let (claims, _signature) = token.rsplit_once('.').context("three parts")?;
                    let other = issuer.authenticate("root", "secret").await?;
                    for signature in ["AAAA", other.rsplit('.').next().context("three parts")?] {
                        let forged = format!("{claims}.{signature}");
                        let found = message(put(verifier, &forged, "a/1").await);
                        ensure!(found == "etcdserver: invalid auth token", "{method}: {found}");
                    }
                }
            }
        }
        Ok(())
    }));
}

/// Each check of a signature takes time from other clients. So a connection must pause for 2 ms after a forged one.
#[test]
#[ignore = "night: needs the server's binary"]
fn concurrent_requests_do_not_check_forged_tokens_faster() {
    const REQUESTS: u32 = 500;
    check(block_on(async {
        let files = Files::new()?;
        let flags = files.flags("--auth-token=jwt,sign-method=HS256,priv-key=@ca.key");
        let cluster = with_users(quorate()?.with(&[&flags[0]]), 1)?;
        let client = Client::new(&cluster.endpoints())?;
        let forged = client.authenticate("alice", "secret").await? + "A";
        let began = Instant::now();
        let mut requests = tokio::task::JoinSet::new();
        for (client, forged) in (0..REQUESTS).map(|_| (client.clone(), forged.clone())) {
            requests.spawn(async move { message(put(&client, &forged, "a/1").await) });
        }
        let messages = requests.join_all().await;
        ensure!(messages.iter().all(|text| text == "etcdserver: invalid auth token"));
        ensure!(began.elapsed() >= REQUESTS * Duration::from_millis(2), "{:?}", began.elapsed());
        Ok(())
    }));
}

/// The command line logs in again when its token has expired.
#[test]
#[ignore = "night: needs the server's binary"]
fn tokens_expire() {
    check(block_on(async {
        let files = Files::new()?;
        let jwt = "--auth-token=jwt,sign-method=HS256,priv-key=@ca.key,ttl=2s";
        for flag in files.flags(&format!("--auth-token-ttl=2 {jwt}")) {
            let cluster = with_users(quorate()?.with(&[&flag]), 1)?;
            let client = Client::new(&cluster.endpoints())?;
            let token = client.authenticate("alice", "secret").await?;
            let load =
                "bench put --rate 20 --duration 4s --key-space 5 --warm-up 0 -w json --quiet";
            let report = run(&cluster.endpoints(), &format!("{load} --user root:secret"))?;
            ensure!(serde_json::from_str::<Value>(&report)?["failures"] == 0, "{report}");
            let found = message(put(&client, &token, "a/1").await);
            ensure!(found == "etcdserver: invalid auth token", "{flag}: {found}");
        }
        Ok(())
    }));
}

/// The administrator's calls go to `default` or to the catalog, which verify the token separately.
#[test]
#[ignore = "ci: needs the server's binary"]
fn a_token_of_the_administrator_lives_as_long_as_it_is_used() {
    const TTL: Duration = Duration::from_secs(3);
    check(block_on(async {
        let cluster = with_users(quorate()?.with(&["--auth-token-ttl=3"]), 1)?;
        let client = Client::new(&cluster.endpoints())?;
        'login: for _ in 0..20 {
            let (began, mut last_use) = (Instant::now(), Instant::now());
            let token = client.authenticate("root", "secret").await?;
            while began.elapsed() < 2 * TTL {
                let this_use = Instant::now();
                let written = put(&client, &token, "a/1").await;
                let listed =
                    client.with_token(Some(&token)).call::<_, ()>(keyspaces::LIST, &()).await;
                // After such a pause of the machine, the token may have expired for a good reason.
                if last_use.elapsed() >= TTL {
                    continue 'login;
                }
                written.and(listed).with_context(|| format!("after {:?}", began.elapsed()))?;
                last_use = this_use;
                tokio::time::sleep(POLL).await;
            }
            return Ok(());
        }
        bail!("two calls took longer than the life of a token, in each attempt")
    }));
}

/// A request of this method that a member would execute for `root`.
fn valid_request(method: &MethodDescriptor) -> Result<Bytes> {
    let (key, leader) = ("YQ==", json!({ "name": "YQ==", "key": "YQ==", "rev": 1, "lease": 1 }));
    let value = match method.name() {
        "Txn" => json!({ "compare": [{ "key": key }] }),
        "Watch" => json!({ "create_request": { "key": key } }),
        "Range" | "RangeStream" | "Put" | "DeleteRange" | "Unlock" => json!({ "key": key }),
        "Lock" | "Campaign" => json!({ "name": key, "lease": 1 }),
        "Leader" | "Observe" => json!({ "name": key }),
        "Proclaim" | "Resign" => json!({ "leader": leader }),
        "MemberAdd" | "MemberUpdate" => json!({ "peerURLs": ["http://127.0.0.1:1"] }),
        "FencingTokenCheck" => json!({ "lock": key }),
        "LeaseGrant" => json!({ "TTL": 100 }),
        "UserAdd" | "UserChangePassword" => json!({ "name": "eve", "password": "p" }),
        "Authenticate" => json!({ "name": "alice", "password": "secret" }),
        _ => json!({}),
    };
    Ok(DynamicMessage::deserialize(method.input(), value)?.encode_to_vec().into())
}

/// Calls each method of the API without credentials. Returns those that do not ask for any.
async fn open_methods(port: u16) -> Result<Vec<String>> {
    let client = Client::new(&format!("127.0.0.1:{port}"))?;
    let (mut open, mut count) = (Vec::new(), 0);
    for service in DescriptorPool::decode(proto::DESCRIPTORS)?.services() {
        for method in service.methods().filter(|_| service.name() != "Health") {
            let path = format!("/{}/{}", service.full_name(), method.name()).leak();
            let first = async {
                let mut responses = client.raw_server_stream(path, valid_request(&method)?).await?;
                anyhow::Ok(responses.message().await.map_err(RpcError::from)?)
            };
            let text = match first.await {
                Ok(response) => response.unwrap_or_default().escape_ascii().to_string(),
                Err(error) => error.to_string(),
            };
            let refusals = ["user name is empty", "only nodes can make this call", "404 Not Found"];
            if !refusals.iter().any(|refusal| text.contains(refusal)) {
                open.push(method.name().to_owned());
            }
            count += 1;
        }
    }
    ensure!(count >= 49, "only {count} methods");
    open.sort();
    Ok(open)
}

/// The paths that respond with 200 without credentials.
fn open_paths(port: u16) -> Vec<&'static str> {
    let paths = "/health /livez /readyz /metrics /version /debug/vars /debug/pprof/ /members /v2/keys \
                 /v2/members /raft /leases /downgrade/enabled /members/hashkv /";
    let is_open = |path: &&str| {
        http_get(port, path, TIMEOUT).is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
    };
    paths.split(' ').filter(is_open).collect()
}

#[test]
#[ignore = "ci: needs the server's binary and curl"]
fn without_credentials_only_health_metrics_and_the_login_are_reachable() {
    check(block_on(async {
        let metrics_port = ports::free()?;
        let flag = format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}");
        let mut cluster = with_users(quorate()?.with(&[&flag, "--public-version=false"]), 1)?;
        let endpoint = cluster.endpoints();
        let server = &mut cluster.servers[0];
        let (client_port, peer_port) = (server.settings.client_port, server.settings.peer_port);
        assert_eq!(open_methods(client_port).await?, ["AuthStatus", "Authenticate"]);
        assert_eq!(open_methods(metrics_port).await?, [""; 0]);
        let monitoring = ["/health", "/livez", "/readyz", "/metrics"];
        assert_eq!(open_paths(client_port), monitoring);
        assert_eq!(open_paths(metrics_port), monitoring);
        assert_eq!(open_paths(peer_port), [""; 0]);
        let json = ["-s", "-d", r#"{"key": "YQ=="}"#, &format!("{endpoint}/v3/kv/range")];
        let response = String::from_utf8(Command::new("curl").args(json).output()?.stdout)?;
        assert!(response.contains("user name is empty"), "{response}");
        let token = Client::new(&endpoint)?.authenticate("alice", "secret").await?;
        let version =
            ["-s", "-H", &format!("Authorization: {token}"), &format!("{endpoint}/version")];
        let response = String::from_utf8(Command::new("curl").args(version).output()?.stdout)?;
        assert!(response.contains("etcdserver"), "{response}");

        server.terminate()?;
        server.settings.program.extra.retain(|flag| !flag.starts_with("--public-version"));
        server.settings.program.extra.push("--metrics-on-client-urls=false".to_owned());
        server.restart()?;
        let monitoring = [&monitoring[..], &["/version"]].concat();
        wait_for("health", TIMEOUT, || (open_paths(metrics_port) == monitoring).then_some(()))?;
        assert_eq!(open_paths(client_port), [""; 0]);
        Ok(())
    }));
}

#[test]
#[ignore = "night: needs the server's binary"]
fn the_audit_log_has_administrative_calls_and_no_secrets() {
    check(block_on(async {
        let file = tempfile::NamedTempFile::new()?;
        let flag = format!("--audit-log={}", file.path().display());
        let mut cluster = with_users(quorate()?.with(&[&flag]), 1)?;
        let client = Client::new(&cluster.endpoints())?;
        ensure!(client.authenticate("alice", "guessed").await.is_err());
        let token = client.authenticate("alice", "secret").await?;
        put(&client, &token, "a/1").await?;
        let disable = client.with_token(Some(&token)).call::<_, ()>(auth::DISABLE, &()).await;
        ensure!(disable.is_err());
        run(&cluster.endpoints(), "compaction 2 --user root:secret")?;
        cluster.servers[0].terminate()?;

        let text = std::fs::read_to_string(&file)?;
        for secret in ["secret", "guessed", &token] {
            ensure!(!text.contains(secret), "{text}");
        }
        let records = text.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
        let brief =
            |r: &Value| format!("{} {} {}", r["method"], r["user"], r["code"]).replace('"', "");
        let last: Vec<String> = records[records.len() - 6..].iter().map(brief).collect();
        let expected = [
            "AuthEnable null OK",
            "Authenticate null InvalidArgument",
            "Authenticate alice OK",
            "AuthDisable alice PermissionDenied",
            "Authenticate root OK",
            "Compact root OK",
        ];
        assert_eq!(last, expected, "{text}");
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_small_grant_is_charged_for_its_whole_role() -> anyhow::Result<()> {
    let cluster = e2e::cluster::Cluster::start(&e2e::tools::quorate()?, 1)?;
    let run = |line: &str| e2e::shell::run(&cluster.endpoints(), line);
    run("keyspace create shop; role add large --keyspace shop")?;
    let grant =
        |key: String| run(&format!("role grant-permission large read {key} --keyspace shop"));
    for number in 0..10 {
        grant(number.to_string().repeat(100_000))?;
    }
    run("keyspace update shop --rate-limit 250")?;
    let began = std::time::Instant::now();
    for number in 0..6 {
        grant(number.to_string())?;
    }
    // Each grant writes a megabyte, which counts as 244 calls.
    anyhow::ensure!(began.elapsed().as_secs() >= 2);
    Ok(())
}
