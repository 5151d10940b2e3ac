//! Which chains of certificates, keys and trust bundles are accepted, compared with a real etcd.

use std::process::Command;

use anyhow::{Result, ensure};
use e2e::certificates::Files;
use e2e::chains::{self, Plan};
use e2e::cluster::Cluster;
use e2e::random::Rng;
use e2e::server::wait_for;
use e2e::shell::{check, output, refused, run};
use e2e::tools::{Program, Version, etcd_tool, oracle, quorate};

use super::{CLIENTS, SOON, member, put};

/// The names of all trusted authorities must fit into one message of the handshake.
const RANDOM_CHAINS_PER_ROUND: usize = 300;

fn serving(files: &Files, program: &Program, flags: &str) -> Result<Cluster> {
    let cluster = member(files, program, flags)?;
    let url = cluster.servers[0].settings.client_url();
    wait_for("alice can write", SOON, || put(files, &url, CLIENTS[0].1).ok()?.then_some(()))
        .map_err(|error| error.context(cluster.servers[0].log_end()))?;
    Ok(cluster)
}

/// Presents chains to both servers, and the first `for_clients` also to both clients. Fails if we accept one that etcd
/// refuses, or refuse one without a known reason. Returns which ones our server accepts, and that server.
fn compare(files: &Files, plans: Vec<Plan>, for_clients: usize) -> Result<(Vec<bool>, Cluster)> {
    let chains = chains::issue(files, plans)?;
    let flags = "--trusted-ca-file=@trusted.crt --peer-trusted-ca-file=@trusted.crt";
    let etcd = serving(files, &oracle()?, flags)?;
    let ours = serving(files, &quorate()?, &format!("{flags} --limit=log_repeats_max=0"))?;
    let (settings, etcdctl) = (&ours.servers[0].settings, etcd_tool(Version::V37, "etcdctl")?);
    let peer_address = settings.peer_url().replace("https://", "");
    let get = files.flags("get k --cacert=@trusted.crt --dial-timeout=60s --command-timeout=60s");
    let (mut accepted, mut differences) = (Vec::new(), Vec::new());
    for (number, chain) in chains.iter().enumerate() {
        let mut judge = |role: &str, by_us: bool, by_etcd: bool| {
            if by_us != by_etcd && (by_us || !chain.plan.may_be_refused()) {
                differences
                    .push(format!("{role}: we accept: {by_us}, etcd: {by_etcd}: {}", chain.plan));
            }
        };
        let by_etcd = chain.is_accepted_by_server(files, &etcd.endpoints(), true)?;
        accepted.push(chain.is_accepted_by_server(files, &settings.endpoint(), true)?);
        judge("client port", accepted[number], by_etcd);
        judge("peer port", chain.is_accepted_by_server(files, &peer_address, false)?, by_etcd);
        if number < for_clients {
            let by_us = chain.is_accepted_by_client(Command::new(quorate()?.path).args(&get))?;
            judge("client", by_us, chain.is_accepted_by_client(Command::new(&etcdctl).args(&get))?);
        }
    }
    ensure!(
        differences.is_empty(),
        "{} differences:\n{}",
        differences.len(),
        differences.join("\n")
    );
    Ok((accepted, ours))
}

#[test]
#[ignore = "ci: needs the server's binary, a real etcd and OpenSSL"]
fn safe_chains_are_accepted_and_the_log_explains_the_others() {
    let [one, two, three] = [1, 2, 3].map(|len| move || Plan::plain(len));
    let cases = [
        (two().with(1, "CA:FALSE"), Some("lacks CA:TRUE. Use")),
        (two().with(1, "expired"), Some("has expired at 2021-01-01T00:00:00Z. Renew")),
        (two().with(1, "only digitalSignature"), Some("lacks keyCertSign")),
        (two().with(1, "codeSigning"), Some("lacks clientAuth")),
        (two().with(1, "unknown critical extension"), Some("critical extension 2.5.29.99")),
        (three().with(2, "pathlen 0"), Some("pathlen")),
        (three().with(1, "version 1").trusting(1), Some("lacks CA:TRUE")),
        (two().with(1, "excludes 10/7").with(0, "name 10.0.0.1"), Some("the name '10.0.0.1'")),
        (two().with(1, "keyspace a"), Some("restricted to some keyspaces")),
        (two().with(0, "SHA-1"), Some("Issue it again with SHA-256")),
        (two().with(0, "forged"), Some("was not signed by")),
        (two().with(0, "other address"), None),
        (two().with(0, "clientAuth"), None),
        (two().with(0, "SHA-512"), None),
        (two().with(0, "SHA-512").with(1, "P-384"), None),
        (two().with(0, "SHA-512").with(1, "P-521"), None),
        (two().with(0, "PSS").with(1, "RSA"), None),
        (two().with(0, "anyExtendedKeyUsage"), None),
        (two().with(0, "version 1").with(1, "version 1"), None),
        (two().with(0, "keyspace a").with(1, "keyspace a"), None),
        (three().with(1, "critical policies"), None),
        (one().with(0, "CA:TRUE"), None),
        (two().with(0, "CA:FALSE").trusting(0), None),
    ];
    check((|| {
        let plans = cases.iter().map(|(plan, _)| plan.clone()).collect();
        let (accepted, ours) = compare(&Files::new()?, plans, cases.len())?;
        for (number, (plan, reason)) in cases.iter().enumerate() {
            ensure!(accepted[number] == reason.is_none(), "{plan}");
            let Some(reason) = reason else { continue };
            let lines = || ours.servers[0].log_with(&format!("the certificate 'CN={number}.0"));
            wait_for(reason, SOON, || {
                lines().iter().any(|line| line.contains(reason)).then_some(())
            })?;
        }
        Ok(())
    })());
}

/// Presents `QUORATE_ROUNDS` (default: 1) batches of random chains from `QUORATE_SEED`, after the systematic ones.
#[test]
#[ignore = "ci: needs the server's binary, a real etcd and OpenSSL"]
fn no_chain_is_accepted_that_etcd_refuses() {
    let number =
        |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse::<u64>());
    check((|| {
        let (seed, rounds) = (number("QUORATE_SEED", 1)?, number("QUORATE_ROUNDS", 1)?);
        for round in 0..rounds {
            let (mut rng, mut plans) = (Rng::new(seed, round), Vec::new());
            plans.resize_with(RANDOM_CHAINS_PER_ROUND, || Plan::random(&mut rng));
            plans.extend(Plan::systematic().into_iter().filter(|_| round == 0));
            let (accepted, _) = compare(&Files::new()?, plans, if round == 0 { 5 } else { 50 })?;
            let count = accepted.iter().filter(|is_accepted| **is_accepted).count();
            println!(
                "round {round} of seed {seed}: {count} of {} chains are accepted",
                accepted.len()
            );
            ensure!(
                (accepted.len() / 5..accepted.len() * 4 / 5).contains(&count),
                "one-sided chains"
            );
        }
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary, etcdctl and OpenSSL"]
fn the_files_and_options_of_etcd_work() {
    check((|| {
        let files = Files::new()?;
        let read = |name: &str| std::fs::read_to_string(files.path(name));
        let openssl = |line: &str| output(Command::new("openssl").args(files.flags(line)));
        ensure!(openssl("x509 -text -in @server.crt")?.contains("P-256"));
        std::fs::write(
            files.path("server.key"),
            read("server.key")?.replace("PRIVATE", "EC PRIVATE"),
        )?;
        let mut trusted = read("ca.crt")?;
        for (name, key) in [("plain", "rsa:2048"), ("p521", "ec -pkeyopt ec_paramgen_curve:P-521")]
        {
            openssl(&format!(
                "req -x509 -nodes -subj /CN={name} -newkey {key} -keyout @{name}.key -out @{name}.crt"
            ))?;
            trusted += &read(&format!("{name}.crt"))?;
        }
        std::fs::write(files.path("trusted.crt"), &trusted)?;
        let suites = "TLS_RSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";
        let flags = format!("--trusted-ca-file=@trusted.crt --cipher-suites={suites}");
        let cluster = serving(&files, &quorate()?, &flags)?;
        let (server, url) = (&cluster.servers[0], cluster.servers[0].settings.client_url());
        let of = |name: &str| format!("--cacert=@ca.crt --cert=@{name}.crt --key=@{name}.key");
        for name in ["plain", "p521"] {
            wait_for(name, SOON, || put(&files, &url, &of(name)).ok()?.then_some(()))?;
        }
        for warning in ["ignoring TLS_RSA_WITH_AES_128_GCM_SHA256", "can issue one for any user"] {
            wait_for(warning, SOON, || server.log_with(warning).pop())?;
        }
        let get = |flags: &str| run(&url, &format!("get k {}", files.flags(flags).join(" ")));
        get(&of("plain"))?;
        refused(get(&of("p521")), "is weak or unsupported. Use ECDSA")?;
        refused(
            get("--cacert=@ca.crt --cert=@alice.crt --key=@bob.key"),
            "does not belong to the certificate 'CN=alice'",
        )?;
        std::fs::write(files.path("with-key.crt"), trusted + &read("ca.key")?)?;
        refused(get("--cacert=@with-key.crt"), "its PRIVATE KEY is no plain certificate")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary, etcdctl and curl"]
fn the_log_and_a_metric_announce_the_expiry_of_the_certificates_in_use() {
    check((|| {
        let files = Files::new()?;
        files.issue("peer", &["127.0.0.1"])?;
        let flags = "--trusted-ca-file=@ca.crt --peer-client-cert-file=@peer.crt --peer-client-key-file=@peer.key";
        let cluster = serving(&files, &quorate()?, flags)?;
        let server = &cluster.servers[0];
        let hours_left = |name: &str| {
            let url = format!("{}/metrics", server.settings.client_url());
            let flags = files.flags("-s --cacert @ca.crt --cert @alice.crt --key @alice.key");
            let page = output(Command::new("curl").args(flags).arg(url)).ok()?;
            let file = files.path(name);
            let series = format!(
                "quorate_certificate_expiry_timestamp_seconds{{file=\"{}\"}} ",
                file.display()
            );
            let end_s: u64 =
                page.lines().find_map(|line| line.strip_prefix(&series))?.parse().ok()?;
            Some(end_s.saturating_sub(std::time::UNIX_EPOCH.elapsed().ok()?.as_secs()) / 3600)
        };
        for name in ["server.crt", "peer.crt", "ca.crt"] {
            ensure!(wait_for(name, SOON, || hours_left(name))? == 23);
        }
        for name in ["server.crt", "peer.crt", "ca.crt", "CN=alice"] {
            let warnings = || server.log_with("a certificate expires soon");
            wait_for(name, SOON, || warnings().into_iter().find(|line| line.contains(name)))?;
        }
        for end in ["crt", "key"] {
            std::fs::copy(
                files.path(&format!("expired.{end}")),
                files.path(&format!("peer.{end}")),
            )?;
        }
        wait_for("the new file", SOON, || hours_left("peer.crt").filter(|hours| *hours == 0))?;
        wait_for("a warning", SOON, || server.log_with("a certificate has expired").pop()).map(drop)
    })());
}
