//! Guarded prefixes on real clusters: nothing bypasses them, and they survive copies, restores and recoveries.

mod counters;

use std::fs;

use anyhow::{Context, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::consul::Site;
use e2e::follow::{Migration, Side, eventually};
use e2e::server::{http_get, wait_for};
use e2e::shell::{TIMEOUT, check, json, output, refused, run};
use e2e::tools::quorate;

use crate::backup::procedures::Secure;

const FENCED: &str = r#""jobs/" is guarded by the lock "lock""#;

/// Runs a command in one keyspace.
type Shell<'a> = &'a dyn Fn(&str) -> Result<String>;

/// Acquires the lock for ever, uses it, and returns its token.
fn hold(quorate: Shell<'_>) -> Result<i64> {
    let created = json(quorate("put lock/holder x -w json"))?;
    let token = created["header"]["revision"].as_i64().context("no revision")?;
    quorate(&format!("put jobs/a {token} --fencing-token={token}"))?;
    quorate(&format!("guard check --lock=lock {token}"))?;
    Ok(token)
}

/// Checks a keyspace that has the state in which this token was current. Returns the token of the next holder.
fn check_guard_without_holder(quorate: Shell<'_>, token: i64) -> Result<i64> {
    refused(quorate("put jobs/a 0"), FENCED)?;
    refused(quorate(&format!("put jobs/a 0 --fencing-token={token}")), "precedes a restore")?;
    ensure!(quorate(&format!("guard check --lock=lock {token}")).is_err());
    ensure!(quorate("get jobs/a --print-value-only")? == token.to_string());
    wait_for("a free lock", TIMEOUT, || quorate("get lock/holder").ok().filter(String::is_empty))?;
    let next = hold(quorate)?;
    ensure!(next > token);
    Ok(next)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn copies_and_restores_keep_the_guards_and_end_the_tokens() {
    check((|| {
        let files = Files::new()?;
        fs::create_dir(files.path("store"))?;
        let secure = &Secure::start(&files, quorate()?, 3, None)?;
        secure.add_users()?;
        let tenant = |name: String| {
            move |line: &str| secure.run(&format!("{line} --keyspace={name} --user=root:tenant"))
        };
        secure.run("backup enable file://@store --interval=100ms; guard add jobs/ --lock=lock")?;
        let default_token = hold(&|line| secure.run(line))?;

        for (name, options) in [("whole", "--replicas=1"), ("split", "--split-at=k")] {
            secure.run(&format!("keyspace create {name} --root-password=tenant {options}"))?;
            let original = tenant(name.to_owned());
            // One guard is in the base of the backup, and the other in its journal.
            original("guard add other/ --lock=other-lock")?;
            secure.uploaded(name)?;
            original("guard add jobs/ --lock=lock")?;
            let token = hold(&original)?;
            let revision = secure.uploaded(name)?;
            secure.run(&format!("backup save @{name}"))?;
            for (kind, line) in [
                ("copy", format!("keyspace copy {name}")),
                ("divided", format!("keyspace copy {name} --split-at=l")),
                ("continuous", format!("backup restore {name} --as")),
                ("directory", format!("backup restore {name} --from=@{name} --as")),
            ] {
                secure.run(&format!("{line} {name}-{kind}"))?;
                let new = tenant(format!("{name}-{kind}"));
                check_guard_without_holder(&new, token)
                    .with_context(|| format!("{name}-{kind}"))?;
                refused(new("del other/ --prefix"), "other-lock")?;
            }

            secure.run(&format!("backup restore {name}-file --from @{name}/{name}.db"))?;
            let new_token = check_guard_without_holder(&tenant(format!("{name}-file")), token)?;
            ensure!(new_token > 1_000_000_000, "later tokens of the original are given out again");

            // The restore of a prefix is a write like any other, also through a node without a replica.
            for server in &secure.cluster.servers {
                let endpoint = format!("--endpoints={}", server.settings.client_url());
                original(&format!("put jobs/a new --fencing-token={token} {endpoint}"))?;
                let line = format!("backup restore {name} --rev={revision} --prefix=j {endpoint}");
                refused(secure.run(&line), FENCED)?;
                ensure!(original("get jobs/a")? == "jobs/a\nnew");
                secure.prints(&format!("{line} --fencing-token={token}"), "1 written")?;
            }
        }
        secure.prints(
            "backup export split @export.db --from=file://@store",
            r#"cannot contain the guard of "jobs/""#,
        )?;

        let snapshot = files.path("split/default.db");
        let restored =
            Secure::start(&files, quorate()?, 1, Some((&quorate()?.path, &snapshot, &[])))?;
        ensure!(
            check_guard_without_holder(&|line| restored.run(line), default_token)? > 1_000_000_000
        );
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_node_that_continues_alone_does_not_bring_back_a_token() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 3)?;
        let survivor = cluster.servers[0].settings.endpoint();
        let other = cluster.servers[1].settings.endpoint();
        run(&survivor, "guard add jobs/ --lock=lock")?;
        let token = hold(&|line| run(&survivor, line))?;
        cluster.servers[0].terminate()?;
        wait_for("the release", TIMEOUT, || run(&other, "del lock/holder").ok())?;
        let lost_token = hold(&|line| run(&other, line))?;
        for server in &mut cluster.servers[1..] {
            server.kill()?;
        }
        cluster.servers[0].settings.program.extra.push("--force-new-cluster".to_owned());
        cluster.servers[0].restart()?;
        cluster.servers[0].wait_ready()?;
        check_guard_without_holder(&|line| run(&survivor, line), token)?;
        refused(
            run(&survivor, &format!("put jobs/a 0 --fencing-token={lost_token}")),
            "precedes a restore",
        )
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn guards_apply_to_clients_of_consul_and_of_the_gateway() {
    check((|| {
        let site = Site::start(1, &[])?;
        let mut consul = site.client(0);
        consul.write("kv/jobs/a", "old")?;
        let session = consul.write("session/create", serde_json::json!({}))?;
        let session = session["ID"].as_str().context("no session")?;
        for prefix in ["/consul/kv/jobs/", "/consul/services/web/", "jobs/"] {
            site.run(&format!("guard add {prefix} --lock=lock"))?;
        }
        let token = hold(&|line| site.run(line))?;
        let before = site.run("get /consul/ --prefix")?;
        let curl = |line: &str| {
            output(
                std::process::Command::new("curl")
                    .args(["-sw", " %{http_code}"])
                    .args(line.split(' ')),
            )
        };
        for (method, path, body) in [
            ("PUT", "kv/jobs/a", "new"),
            ("PUT", "kv/jobs/b?cas=0", "new"),
            ("PUT", &format!("kv/jobs/a?acquire={session}"), "new"),
            ("DELETE", "kv/jobs/a", ""),
            ("DELETE", "kv/?recurse", ""),
            (
                "PUT",
                "txn",
                r#"[{"KV":{"Verb":"set","Key":"open"}},{"KV":{"Verb":"delete-tree","Key":"j"}}]"#,
            ),
            ("PUT", "agent/service/register", r#"{"Name":"web"}"#),
        ] {
            let answer =
                curl(&format!("-X {method} -d {body} {}/v1/{path}", site.listeners[0].http))?;
            ensure!(
                answer.contains("is guarded by the lock") && !answer.ends_with("200"),
                "{path}: {answer}"
            );
        }
        ensure!(site.run("get /consul/ --prefix")? == before);

        let put = format!(r#"{}/v3/kv/put -d {{"key":"am9icy9h"}}"#, site.cluster.endpoints());
        refused(curl(&put), "no fencing token")?;
        refused(curl(&format!("{put} -H quorate-fencing-token:x")), "invalid fencing tokens")?;
        ensure!(curl(&format!("{put} -H quorate-fencing-token:{token}"))?.ends_with("200"));
        let metrics = http_get(site.cluster.servers[0].settings.client_port, "/metrics", TIMEOUT)?;
        let count = metrics
            .lines()
            .find_map(|line| line.strip_prefix("quorate_server_fenced_writes_total "));
        ensure!(count.is_some_and(|count| count != "0"), "{count:?}");
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_standby_has_the_guards_and_only_a_forced_promotion_ends_the_tokens() -> Result<()> {
    for is_forced in [false, true] {
        let source = Side::quorate(1, None)?;
        source.administer(&format!("keyspace create prod{}", source.port_option()))?;
        Migration { source, target: Side::quorate(1, None)? }.test(|migration| {
            migration.follow("--source-keyspace=prod")?;
            migration.source.run(None, "guard add jobs/ --lock=lock")?;
            let token = hold(&|line| migration.source.run(None, line))?;
            let write = format!("put jobs/a {token} --fencing-token={token}");
            migration.target.run(None, &write)?;
            refused(migration.target.run(None, "guard remove jobs/"), "follows a source")?;
            if !is_forced {
                migration.promote("")?;
                refused(migration.target.run(None, "put jobs/a 0"), FENCED)?;
                return migration.target.run(None, &write).map(drop);
            }
            migration.wait_for_copy(token + 2)?;
            eventually("the guard", || refused(migration.target.run(None, "guard list"), "jobs/"))?;
            migration.source.kill()?;
            eventually("the promotion", || migration.promote("--yes --force"))?;
            check_guard_without_holder(&|line| migration.target.run(None, line), token).map(drop)
        })?;
    }
    Ok(())
}
