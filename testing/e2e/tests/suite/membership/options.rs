//! The options, variables and files of a node are applied, or refused with their cause.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::advice::Advice;
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::server::wait_for;
use e2e::shell::{command, json, output, refused, run};
use e2e::tools::quorate;

const PATIENCE: Duration = Duration::from_secs(60);

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_password_beside_the_configuration_file_protects_the_store() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name).display().to_string();
    std::fs::write(path("config"), "experimental-watch-progress-notify-interval: 5000000000\n")?;
    std::fs::write(path("password"), "\u{feff}secret\r\n")?;
    let flags = ["--config-file", &path("config"), "--root-password-file", &path("password")];
    let cluster = Cluster::spawn(&quorate()?.with(&flags), 1)?;
    wait_for("root can write", PATIENCE, || {
        run(&cluster.endpoints(), "--user root:secret put key value").ok()
    })?;
    refused(run(&cluster.endpoints(), "get key"), "user name is empty")
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn only_a_variable_that_was_meant_for_a_command_stops_it() -> Result<()> {
    // Both commands fail later, without a port or a directory.
    let node = |variables: &[(&str, &str)]| {
        let mut node = Command::new(quorate()?.path);
        output(node.args(["start", "--max-txn-ops=0"]).envs(variables.iter().copied()))
    };
    let client = |variables: &[(&str, &str)]| {
        output(command("ftp://unused:1", "get key")?.envs(variables.iter().copied()))
    };
    refused(
        node(&[("QUORATE_ROOT_PASWORD_FILE", "pw")]),
        "rename it to QUORATE_ROOT_PASSWORD_FILE",
    )?;
    refused(node(&[("QUORATE_ROOT_PASSWORD", "secret")]), "use --root-password-file")?;
    refused(client(&[("QUORATE_KEY_SPACE", "shop")]), "rename it to QUORATE_KEYSPACE")?;
    refused(client(&[("ETCDCTL_KEYSPACE", "shop")]), "rename it to QUORATE_KEYSPACE")?;
    refused(client(&[("QUORATE_KEYSPACE", "")]), "QUORATE_KEYSPACE is empty")?;
    refused(node(&[("ETCD_ROOT_PASSWORD_FILE", "pw")]), "rename it to QUORATE_ROOT_PASSWORD_FILE")?;
    refused(node(&[("QUORATE_ROOT_PASSWORD_FILE", "")]), "is empty")?;
    refused(client(&[("QUORATE_ENDPOINT", "h:1")]), "rename it to QUORATE_ENDPOINTS")?;
    refused(client(&[("ETCDCTL_DISCOVERY_SRV", "example")]), "does not support it")?;

    let of_tests = include_str!("../../../../../docs/internals/testing.md")
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| word.starts_with("QUORATE_"));
    let mut harmless: Vec<_> = of_tests.map(|name| (name, "1")).collect();
    ensure!(harmless.contains(&("QUORATE_KEYSPACES", "1")), "{harmless:?}");
    harmless.extend([("QUORATE_PORT", "tcp://h:1"), ("QUORATE_CA_PORT", "tcp://h:1")]);
    refused(node(&harmless), "must be greater than 0")?;
    refused(client(&harmless), "expected host:port")
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_quota_of_one_member_holds_whoever_leads() -> Result<()> {
    const QUOTA: &str = "--quota-backend-bytes=300000";
    let mut cluster = Cluster::spawn(&quorate()?, 3)?;
    cluster.wait_ready()?;
    let endpoints = cluster.endpoints();
    run(&endpoints, "upgrade finalize --yes")?;
    cluster.servers[0].terminate()?;
    cluster.servers[0].settings.program.extra.extend([QUOTA.into(), "--max-txn-ops=7".into()]);
    cluster.servers[0].restart()?;
    let other = cluster.servers[1].settings.endpoint();
    let of_quota = Advice::wait(&other, "different_options", "--quota-backend-bytes: 300000 on")?;
    let of_limit = Advice::wait(&other, "different_options", "--max-txn-ops: 128 on")?;

    // While this member is down, it certainly does not lead.
    cluster.servers[0].terminate()?;
    let shown = json(run(&other, "keyspace show default -w json"))?;
    ensure!(shown["quota_bytes"] == 300_000, "{shown}");
    let put = |key| run(&other, &format!("put {key} {}", "v".repeat(50_000)));
    let outcome = (0..20).try_fold(String::new(), |_, key| put(key));
    refused(outcome, "database space exceeded")?;

    of_quota.run("keyspace update", &["SIZE=1GiB"])?;
    wait_for("the alarm ends", PATIENCE, || put(0).ok())?;
    run(&other, "keyspace update default --quota 0")?;
    refused((0..20).try_fold(String::new(), |_, key| put(key)), "database space exceeded")?;

    cluster.servers[0].settings.program = quorate()?;
    cluster.servers[0].restart()?;
    of_quota.wait_for_end()?;
    of_limit.wait_for_end()?;
    run(&other, "alarm disarm")?;
    (0..10).try_for_each(|key| put(key).map(drop))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_file_that_cannot_be_reloaded_is_a_problem_until_it_is_corrected() -> Result<()> {
    let files = Files::new()?;
    let flags = files.flags(
        "--peer-cert-file=@server.crt --peer-key-file=@server.key --peer-trusted-ca-file=@ca.crt --peer-crl-file=@crl",
    );
    let mut cluster = Cluster::spawn_with(&quorate()?, 1, |node| {
        node.peer_tls = true;
        node.program.extra.extend(flags.clone());
    })?;
    cluster.wait_ready()?;
    let names = ["crl", "server.key"];
    for name in names {
        std::fs::rename(files.path(name), files.path(&format!("{name}.valid")))?;
        std::fs::write(files.path(name), "")?;
    }
    let mut problems = Vec::new();
    for name in names {
        let text = format!("{name}, so its previous content still counts");
        problems.push(Advice::wait(&cluster.endpoints(), "certificate", &text)?);
    }
    for name in names {
        std::fs::rename(files.path(&format!("{name}.valid")), files.path(name))?;
    }
    problems.iter().try_for_each(Advice::wait_for_end)
}
