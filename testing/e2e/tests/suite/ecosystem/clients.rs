//! Unmodified clients of other projects: the programs in `clients/`, which `.ci/install night` builds.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::tools::{Program, clients, oracle, quorate};
use net::tls::{Authority, Purpose};

/// The name and the command of each client, below the directory with the clients.
const COMMANDS: [(&str, &str); 5] = [
    ("Go", "./main-go"),
    ("Java", "java -cp java/*:java Main"),
    ("JavaScript", "node main.mjs"),
    ("Python", "python/bin/python main.py"),
    ("Rust", "rust/target/debug/main-rust"),
];

/// Runs a client, and returns what it prints.
fn run(command: &str, arguments: &[&str]) -> Result<String> {
    let mut words = command.split_whitespace();
    let directory = clients()?;
    let program = words.next().context("a program")?;
    let own = directory.join(program);
    let program = if own.is_file() { own } else { program.into() };
    let output =
        Command::new(program).args(words).args(arguments).current_dir(directory).output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command}: {}\n{text}\n{errors}", output.status);
    Ok(text)
}

/// Writes the certificates of an authority, a member and a client.
fn write_certificates(directory: &Path) -> Result<()> {
    let day = std::time::Duration::from_secs(24 * 60 * 60);
    let (authority, own) = Authority::create("ca", day)?;
    let hosts = ["127.0.0.1", "localhost"].map(str::to_owned);
    let member = authority.issue("member", &hosts, Purpose::Member, day)?;
    let client = authority.issue("client", &[], Purpose::Client, day)?;
    for (name, issued) in [("ca", own), ("member", member), ("client", client)] {
        std::fs::write(directory.join(format!("{name}.crt")), issued.certificate)?;
        std::fs::write(directory.join(format!("{name}.key")), issued.key)?;
    }
    Ok(())
}

/// Each client puts, compares, watches, and uses leases and locks. It must present a certificate, and log in as a user
/// who has permissions only for these keys.
#[test]
#[ignore = "night: needs the server's binary and the clients"]
fn clients_in_five_languages_work_with_tls_and_a_user() {
    let outcome: Result<()> = (|| {
        let directory = tempfile::tempdir()?;
        write_certificates(directory.path())?;
        let file = |name: &str| directory.path().join(name).display().to_string();
        let cluster = Cluster::spawn_with(&quorate()?, 1, |settings| {
            settings.tls = true;
            for peer in ["", "peer-"] {
                for (flag, name) in [
                    ("cert-file", "member.crt"),
                    ("key-file", "member.key"),
                    ("trusted-ca-file", "ca.crt"),
                ] {
                    settings.program.extra.push(format!("--{peer}{flag}={}", file(name)));
                }
            }
            settings.program.extra.push("--client-cert-auth".to_owned());
        })?;
        let endpoint = cluster.servers[0].settings.endpoint();
        let [ca, certificate, key] = ["ca.crt", "client.crt", "client.key"].map(file);
        let grant = |language| format!("role grant-permission app readwrite {language}/ --prefix");
        let users = [
            "role add app",
            "user add app:secret",
            "user grant-role app app",
            "user add root:root",
        ];
        let grants = ["go", "java", "js", "python", "/locks/python", "rust"].map(grant);
        for line in
            users.into_iter().chain(grants.iter().map(String::as_str)).chain(["auth enable"])
        {
            let tls = ["--cacert", &ca, "--cert", &certificate, "--key", &key];
            let mut command = Command::new(quorate()?.path);
            command.args(line.split(' ')).args(tls).arg(format!("--endpoints=https://{endpoint}"));
            ensure!(command.status()?.success(), "{line}");
        }
        for (language, command) in COMMANDS {
            let printed = run(command, &["use", &endpoint, &ca, &certificate, &key])?;
            ensure!(printed.trim_end().ends_with("ok"), "{language}: {printed}");
            println!("{language}: ok");
        }
        Ok(())
    })();
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

fn errors_of(program: &Program) -> Result<String> {
    let key = clients()?.join("main.go");
    let jwt = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.display());
    let cluster = Cluster::start(&program.clone().with(&[&jwt]), 1)?;
    run("./main-go", &["errors", &cluster.servers[0].settings.endpoint()])
}

/// The official client must return the same errors for the same requests.
#[test]
#[ignore = "night: needs the server's binary, the clients and etcd"]
fn the_go_client_returns_the_same_errors_as_with_etcd() {
    let expected = oracle().and_then(|program| errors_of(&program)).expect("etcd");
    let found = quorate().and_then(|program| errors_of(&program)).expect("the server under test");
    println!("{found}");
    assert!(expected.lines().count() > 60, "{expected}");
    for (expected, found) in expected.lines().zip(found.lines()) {
        assert_eq!(expected, found);
    }
    assert_eq!(expected.lines().count(), found.lines().count());
}

/// No request can cause these errors. etcd 3.7 never sends the first three to a client either. The others concern the
/// version of the cluster, which is always known, and is never being downgraded.
const IMPOSSIBLE: [keyspace::Error; 5] = [
    keyspace::Error::ClusterIdMismatch,
    keyspace::Error::NotCapable,
    keyspace::Error::NoInflightDowngrade,
    keyspace::Error::ClusterVersionUnavailable,
    keyspace::Error::DowngradeInProcess,
];

/// The server retries a call that has failed with this error. A client gets it only if the leader keeps changing for five
/// election timeouts, which these faults cannot arrange.
const RETRIED_BY_THE_SERVER: keyspace::Error = keyspace::Error::LeaderChanged;

/// Runs the faults of `faults.go`. It contains the proxy through which peers reach the last member.
fn errors_of_faults() -> Result<String> {
    let hidden = format!("127.0.0.1:{}", e2e::ports::free()?);
    let program = quorate()?.with(&["--client-memory-bytes=67108864"]);
    let cluster = Cluster::spawn_with(&program, 3, |settings| {
        if settings.name == "m3" {
            settings.program.extra.push(format!("--listen-peer-urls=http://{hidden}"));
        }
    })?;
    let mut line = format!("faults 127.0.0.1:{} {hidden}", cluster.servers[2].settings.peer_port);
    for server in &cluster.servers {
        let pid = server.pid().context("a running member")?;
        line = format!("{line} {}={pid}", server.settings.endpoint());
    }
    run("./main-go", &line.split(' ').collect::<Vec<_>>())
}

/// With faults, etcd's error depends on races. So this only checks that the client recognizes each of ours.
#[test]
#[ignore = "night: needs the server's binary and the clients"]
fn faults_cause_the_remaining_errors_of_the_go_client() {
    let without = quorate().and_then(|program| errors_of(&program)).expect("without faults");
    let with = errors_of_faults().expect("with faults");
    println!("{with}");
    let mut missing: Vec<&str> =
        without.lines().filter_map(|line| line.strip_prefix("not caused: ")).collect();
    missing.retain(|text| !with.lines().any(|line| line.strip_prefix("caused: ") == Some(text)));
    missing.sort_unstable();
    let mut expected = IMPOSSIBLE.map(|error| error.to_string()).to_vec();
    expected.push(RETRIED_BY_THE_SERVER.to_string());
    expected.sort();
    assert_eq!(missing, expected);
}

/// This includes the errors that no request can cause.
#[test]
#[ignore = "night: needs the clients"]
fn the_go_client_recognizes_all_its_errors_in_our_table() {
    let status = |error: &keyspace::Error| format!("{}:{error}", error.code() as u8);
    let statuses: Vec<String> = keyspace::Error::TABLE.iter().map(status).collect();
    let arguments: Vec<&str> =
        ["table"].into_iter().chain(statuses.iter().map(String::as_str)).collect();
    assert_eq!(run("./main-go", &arguments).expect("the client"), "recognized 57 errors\n");
}

/// The Go client opens its stream of keep-alives with a context of its own, so only an interceptor gives it the header.
#[test]
#[ignore = "night: needs the server's binary and the clients"]
fn the_interceptors_of_the_guide_keep_a_lease_alive_in_a_keyspace() {
    e2e::shell::check((|| {
        let guide = include_str!("../../../../../docs/guides/keyspaces.md");
        let shown = guide.split("```go\n").nth(1).and_then(|rest| rest.split("\n\n").next());
        ensure!(
            include_str!("../../../clients/keyspace.go").contains(shown.context("no example")?)
        );
        let cluster = Cluster::start(&quorate()?, 1)?;
        let endpoint = cluster.endpoints();
        e2e::shell::run(&endpoint, "keyspace create a")?;
        for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
            e2e::shell::run(&endpoint, &format!("{line} --keyspace=a"))?;
        }
        let printed = run("./main-go", &["keyspace", &endpoint, "a"])?;
        ensure!(printed.trim() == "interceptors: true", "{printed}");
        Ok(())
    })());
}
