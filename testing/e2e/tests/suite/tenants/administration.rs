//! An administrator looks after tenants in whose keyspaces it has no user, with TLS, and through a node without their replicas.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::server::wait_for;
use e2e::shell::{Running, TIMEOUT, check, command, json, output, refused};
use e2e::tools::quorate;
use serde_json::Value;

/// Two nodes. Only the first has replicas of the keyspaces `whole` and `split`, and the administrator uses the second.
struct Service {
    files: Files,
    cluster: Cluster,
}

const TENANTS: [&str; 2] = ["whole", "split"];
const ADMINISTRATOR: &str = "--user=root:admin";

impl Service {
    fn start(flags: &str) -> Result<Self> {
        let files = Files::new()?;
        let cluster = Cluster::spawn_with(&quorate()?, 2, |settings| {
            settings.tls = true;
            settings.program.extra.extend(files.flags(&format!(
                "--cert-file=@server.crt --key-file=@server.key --peer-auto-tls --bcrypt-cost=4 --audit-log=@{0}.audit \
                 --locality=node={0} {flags}",
                settings.name
            )));
        })?;
        let service = Self { files, cluster };
        let members = || service.administer("member list").ok();
        wait_for("the cluster", TIMEOUT, || members().filter(|all| !all.contains("unstarted")))?;
        let first = &service.cluster.servers[0].settings.name;
        let options =
            format!("--replicas=1 --constraint=node={first} --quota=200000 --root-password=tenant");
        let create = || service.administer(&format!("keyspace create whole {options}")).ok();
        wait_for("a keyspace", TIMEOUT, create)?;
        service.administer(&format!("keyspace create split --split-at=h {options}"))?;
        for line in ["user add root:admin", "user grant-role root root", "auth enable"] {
            service.administer(line)?;
        }
        Ok(service)
    }

    fn command(&self, line: &str) -> Result<Command> {
        let url = self.cluster.servers[1].settings.client_url();
        command(&url, &format!("--cacert={} {line}", self.files.path("ca.crt").display()))
    }

    fn run(&self, line: &str) -> Result<String> {
        output(&mut self.command(line)?)
    }

    fn administer(&self, line: &str) -> Result<String> {
        self.run(&format!("{ADMINISTRATOR} {line}"))
    }

    fn as_tenant(&self, name: &str, line: &str) -> Result<String> {
        self.run(&format!("--keyspace={name} --user=root:tenant {line}"))
    }

    /// Waits for a problem with this text, and returns the commands in its remedy.
    fn advice(&self, text: &str) -> Result<Vec<String>> {
        let find = || {
            let printed = self.command(&format!("{ADMINISTRATOR} status -w json")).ok()?.output();
            let status: Value = serde_json::from_slice(&printed.ok()?.stdout).ok()?;
            let has_text =
                |one: &&Value| one["text"].as_str().is_some_and(|own| own.contains(text));
            Some(
                status["problems"].as_array()?.iter().find(has_text)?["remedy"]
                    .as_str()?
                    .to_owned(),
            )
        };
        let remedy = wait_for(text, TIMEOUT, find)?;
        Ok(remedy
            .split('`')
            .filter_map(|part| part.strip_prefix("quorate "))
            .map(From::from)
            .collect())
    }

    fn reset_root(&self, name: &str, password: &str) -> Result<String> {
        let mut input = tempfile::NamedTempFile::new()?;
        writeln!(input, "{password}")?;
        let mut reset =
            self.command(&format!("{ADMINISTRATOR} keyspace reset-root {name} --yes"))?;
        let ended = reset.stdin(input.reopen()?).output()?;
        ensure!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
        Ok(String::from_utf8(ended.stdout)?)
    }

    /// Waits until the audit log has a successful call of the administrator for a keyspace.
    fn has_audited(&self, method: &str, name: &str) -> Result<()> {
        let path = self.files.path(&format!("{}.audit", self.cluster.servers[1].settings.name));
        wait_for(method, TIMEOUT, || {
            let log = std::fs::read_to_string(&path).ok()?;
            let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            lines.find(|line| {
                line["method"] == method
                    && line["arguments"]["keyspace"] == name
                    && line["user"] == "root"
                    && line["code"] == "OK"
            })
        })
        .map(drop)
    }

    /// Overwrites a key, and returns the revision that is now history.
    fn make_history(&self, name: &str) -> Result<i64> {
        let old = json(self.as_tenant(name, "put k old -w json"))?;
        self.as_tenant(name, "put k new")?;
        old["header"]["revision"].as_i64().context("no revision")
    }

    fn has_history(&self, name: &str, revision: i64) -> Result<bool> {
        match self.as_tenant(name, &format!("get k --rev={revision}")) {
            Err(error) if error.to_string().contains("has been compacted") => Ok(false),
            read => read.map(|_| true),
        }
    }

    fn loses_history(&self, name: &str, revision: i64) -> Result<()> {
        let is_gone = || self.has_history(name, revision).ok().filter(|has| !has);
        wait_for(&format!("the compaction of {name}"), TIMEOUT, is_gone).map(drop)
    }
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_advice_for_a_keyspace_at_its_quota_needs_no_user_of_the_tenant() {
    check((|| {
        let service = Service::start("")?;
        let put = format!("put k {}", "v".repeat(20_000));
        for name in TENANTS {
            refused(
                service.administer(&format!("--keyspace={name} get k")),
                "authentication failed",
            )?;
            for _ in 0..9 {
                service.as_tenant(name, &put)?;
            }
            let compact = format!("keyspace compact {name}");
            ensure!(service.advice(&format!("{name} uses more than 80 %"))?.contains(&compact));
            let error = wait_for("the quota", TIMEOUT, || service.as_tenant(name, &put).err())?;
            refused(Err(error), "keyspace disarm NAME")?;

            // The first command of the remedy is the alternative: a larger quota.
            let advice = service.advice(&format!("{name} has exceeded its quota"))?;
            let [_, compact, disarm] = &advice[..] else { anyhow::bail!("{advice:?}") };
            refused(service.administer(compact), "confirm it with --yes")?;
            refused(service.as_tenant(name, &format!("{compact} --yes")), "whole cluster")?;
            service.administer(&format!("{compact} --yes"))?;
            refused(service.administer(&format!("{compact} --yes")), "was already compacted")?;
            refused(service.administer(&format!("{compact} --yes --rev=999")), "future revision")?;
            refused(service.as_tenant(name, "put k v"), "space exceeded")?;
            ensure!(
                service
                    .administer(disarm)?
                    .starts_with(&format!("Cleared NOSPACE in keyspace {name}"))
            );
            ensure!(service.as_tenant(name, "get k")?.len() > 20_000);
            service.as_tenant(name, &put)?;
            service.has_audited("KeyspaceCompact", name)?;
            service.has_audited("KeyspaceDisarm", name)?;
            service.administer(&format!("keyspace update {name} --auto-compaction 1h --yes"))?;
        }

        // No compaction helps against current values.
        service.administer("keyspace update whole --quota=10000")?;
        refused(service.as_tenant("whole", &put), "space exceeded")?;
        refused(service.administer("keyspace disarm whole"), "still uses")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_alarm_of_a_frozen_keyspace_is_cleared_only_on_request() {
    check((|| {
        let service = Service::start("")?;
        let first = &service.cluster.servers[0].settings.name;
        service.administer(&format!(
            "keyspace create open --anonymous --replicas=1 --constraint=node={first}"
        ))?;
        // This is how a standby freezes its source.
        let url =
            format!("{}/v3/maintenance/alarm", service.cluster.servers[0].settings.client_url());
        let body = r#"{"action":"ACTIVATE","alarm":"CORRUPT","memberID":7}"#;
        let flags = service.files.flags("-sf --cacert @ca.crt -H quorate-keyspace:open");
        output(Command::new("curl").args(flags).args(["-d", body, &url]))?;
        ensure!(service.run("--keyspace=open alarm list")?.contains("memberID:7"));
        refused(service.administer("keyspace disarm open"), "the alarm CORRUPT remains")?;
        refused(service.run("--keyspace=open put k v"), "corrupt")?;
        let result = json(service.administer("keyspace disarm open --corrupt --yes -w json"))?;
        ensure!(result["cleared"][0]["member"] == "7", "{result}");
        service.run("--keyspace=open put k v").map(drop)
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_administrator_sees_the_queues_of_locks_but_no_values() {
    check((|| {
        let service = Service::start("")?;
        for name in TENANTS {
            let list = |options: &str| {
                service.administer(&format!("keyspace locks {name} -w json{options}"))
            };
            let mut clients = Vec::new();
            for line in ["lock jobs", "lock jobs", "elect boss planted-value"] {
                let mut client =
                    service.command(&format!("--keyspace={name} --user=root:tenant {line}"))?;
                clients.push(Running(client.stdout(Stdio::null()).spawn()?));
                let length = || json(list("")).ok()?["entries"].as_array().map(Vec::len);
                wait_for(line, TIMEOUT, || length().filter(|&length| length == clients.len()))?;
            }
            let all = json(list(""))?;
            let [boss, holder, waiter] = [0, 1, 2].map(|place| &all["entries"][place]);
            ensure!(boss["state"] == "holds" && holder["state"] == "holds", "{all}");
            ensure!(waiter["state"] == "waits" && waiter["queue_length"] == 2, "{all}");
            ensure!(holder["user"] == "root" && holder["keyspace"] == name, "{all}");
            let own = json(service.as_tenant(name, "get jobs/ --prefix --sort-by=CREATE -w json"))?;
            ensure!(holder["fencing_token"] == own["kvs"][0]["create_revision"], "{all} {own}");
            ensure!(json(list(" --lock=jobs"))?["entries"][0]["lease"] == holder["lease"]);
            ensure!(json(list(" --lock=free"))?["entries"][0].is_null());

            let url = format!(
                "{}/v3/auth/authenticate",
                service.cluster.servers[1].settings.client_url()
            );
            let post = |url: &str, header: &str, body: &str| {
                let flags = service.files.flags("-sf --cacert @ca.crt");
                output(Command::new("curl").args(flags).args(["-H", header, "-d", body, url]))
            };
            let login = json(post(&url, "a: b", r#"{"name":"root","password":"admin"}"#))?;
            let header = format!("authorization: {}", login["token"].as_str().context("no token")?);
            let url = url.replace("auth/authenticate", "keyspace/locks");
            let raw = post(&url, &header, &format!(r#"{{"name":"{name}"}}"#))?;
            // These are "boss" and the beginning of the proposal in base64.
            ensure!(raw.contains("Ym9zcw") && !raw.contains("cGxhbnRl"), "{raw}");
            service.has_audited("KeyspaceLocks", name)?;
        }
        refused(service.administer("keyspace locks none"), "none")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_new_password_for_the_root_of_a_tenant_is_never_silent() {
    check((|| {
        let service = Service::start("")?;
        for name in TENANTS {
            service.as_tenant(name, "put k v")?;
            service.reset_root(name, "planted-password")?;
            refused(service.as_tenant(name, "get k"), "authentication failed")?;
            let read =
                service.run(&format!("--keyspace={name} --user=root:planted-password get k"))?;
            ensure!(read == "k\nv", "{read}");
            let event = format!("root in keyspace {name} is being reset by administrator root");
            ensure!(service.administer("events")?.contains(&event));
            service.has_audited("KeyspaceResetRoot", name)?;
        }
        for server in &service.cluster.servers {
            let log = service.files.path(&format!("{}.audit", server.settings.name));
            ensure!(!std::fs::read_to_string(log)?.contains("planted"));
        }

        // A password that would have no effect is refused, and leaves no event.
        service.administer("keyspace create open --anonymous")?;
        refused(service.reset_root("open", "new"), "has no authentication")?;
        for line in ["user add root --no-password", "user grant-role root root", "auth enable"] {
            service.run(&format!("--keyspace=open {line}"))?;
        }
        refused(service.reset_root("open", "new"), "logs in only with a certificate")?;
        ensure!(!service.administer("events")?.contains("root in keyspace open"));
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_keyspace_compacts_by_its_own_setting_or_the_cluster_or_the_node() {
    check((|| {
        let mut service = Service::start("--auto-compaction-retention=1s")?;
        refused(service.administer("keyspace update whole --auto-compaction=24"), "such as 1h")?;

        // 1. etcd's option applies, unless a keyspace has its own setting.
        service.administer("keyspace update whole --auto-compaction=off")?;
        let kept = service.make_history("whole")?;
        service.loses_history("split", service.make_history("split")?)?;
        service.loses_history("split", service.make_history("split")?)?;
        ensure!(service.has_history("whole", kept)?);
        ensure!(service.administer("keyspace show split")?.contains("keeps 1s, by default"));

        // 2. The default of the cluster replaces the option, also after a restart.
        service.administer("cluster update --yes --default-auto-compaction=90m")?;
        service.cluster.servers[0].kill()?;
        service.cluster.servers[0].restart()?;
        let defaults = || json(service.administer("cluster show -w json")).ok();
        ensure!(wait_for("the node", TIMEOUT, defaults)?["default_auto_compaction"] == "90m");
        let of_split = wait_for("a write", TIMEOUT, || service.make_history("split").ok())?;
        refused(
            service.administer("keyspace update whole --auto-compaction=1s"),
            "from off to 1s",
        )?;
        service.administer("keyspace update whole --auto-compaction=1s --yes")?;
        service.loses_history("whole", kept)?;
        service.loses_history("whole", service.make_history("whole")?)?;
        ensure!(service.has_history("split", of_split)?);

        // 3. A new default applies to existing keyspaces, and a copy inherits a setting.
        service.make_history("split")?;
        service.administer("cluster update --yes --default-auto-compaction=1rev")?;
        service.loses_history("split", of_split)?;
        service.administer("keyspace copy whole copy")?;
        let copy = json(service.administer("keyspace show copy -w json"))?;
        ensure!(copy["auto_compaction"] == "1s", "{copy}");
        let restored =
            service.administer("cluster update --yes --default-auto-compaction=default")?;
        ensure!(restored.contains("default: 1s, the option of this node"), "{restored}");
        Ok(())
    })());
}
