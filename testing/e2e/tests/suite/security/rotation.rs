//! The steps of docs/guides/rotation.md, on clusters with TLS and users. After each step, every node must serve.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use e2e::cluster::Cluster;
use e2e::ports;
use e2e::seaweed::Seaweed;
use e2e::server::{http_get, wait_for};
use e2e::shell::{Running, TIMEOUT, check, command, json, output, refused, run};
use e2e::tools::quorate;
use serde_json::Value;
use tempfile::TempDir;

/// The files of a cluster. In a command, `@` stands for their directory.
struct Secrets(TempDir);

impl Secrets {
    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn expand(&self, line: &str) -> String {
        line.replace('@', &format!("{}/", self.0.path().display()))
    }

    /// Creates an authority with certificates for nodes and clients in a directory of this name.
    fn create_authority(&self, name: &str) -> Result<()> {
        for what in ["ca", "node node 127.0.0.1 localhost", "client app --no-common-name"] {
            run("unused:1", &self.expand(&format!("cert {what} --dir=@{name}")))?;
        }
        Ok(())
    }

    /// Replaces a file at once by the contents of others.
    fn install(&self, name: &str, sources: &[&str]) -> Result<()> {
        let contents: Result<Vec<_>, _> =
            sources.iter().map(|one| fs::read(self.path(one))).collect();
        self.write(name, &contents?.concat())
    }

    fn write(&self, name: &str, content: &[u8]) -> Result<()> {
        fs::write(self.path("next"), content)?;
        Ok(fs::rename(self.path("next"), self.path(name))?)
    }
}

/// Three nodes that require certificates from clients and from each other, and sign tokens with the key `first`.
struct Site {
    secrets: Secrets,
    cluster: Cluster,
    /// The directory with the certificate of the administrator.
    authority: &'static str,
}

impl Site {
    fn start() -> Result<Self> {
        let secrets = Secrets(tempfile::tempdir()?);
        secrets.create_authority("old")?;
        for name in ["ca.crt", "node.crt", "node.key"] {
            secrets.install(name, &[&format!("old/{name}")])?;
        }
        for name in ["first", "second"] {
            let line =
                format!("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out @{name}");
            output(Command::new("openssl").args(secrets.expand(&line).split(' ')))?;
        }
        let flags = secrets.expand(
            "--cert-file=@node.crt --key-file=@node.key --trusted-ca-file=@ca.crt --peer-cert-file=@node.crt \
             --peer-key-file=@node.key --peer-trusted-ca-file=@ca.crt --bcrypt-cost=4 --auth-token=jwt,sign-method=ES256,ttl=1h,priv-key=@first",
        );
        let cluster = Cluster::spawn_with(&quorate()?, 3, |settings| {
            settings.tls = true;
            settings.program.extra.extend(flags.split(' ').map(String::from));
        })?;
        let site = Self { secrets, cluster, authority: "old" };
        site.wait_until_all_serve()?;
        for line in ["user add root:admin", "user grant-role root root", "auth enable"] {
            site.run(0, line)?;
        }
        Ok(site)
    }

    fn command(&self, node: usize, authority: &str, line: &str) -> Result<Command> {
        let line = format!(
            "--cacert=@ca.crt --cert=@{authority}/app.crt --key=@{authority}/app.key --user=root:admin {line}"
        );
        command(&self.cluster.servers[node].settings.client_url(), &self.secrets.expand(&line))
    }

    fn run(&self, node: usize, line: &str) -> Result<String> {
        output(&mut self.command(node, self.authority, line)?)
    }

    fn wait_until_all_serve(&self) -> Result<()> {
        for node in 0..3 {
            wait_for("a node", TIMEOUT, || self.run(node, "put k v").ok())?;
        }
        Ok(())
    }

    /// Fails unless each node accepts a write at the first attempt.
    fn all_serve(&self, authority: &str) -> Result<()> {
        (0..3).try_for_each(|node| output(&mut self.command(node, authority, "put k v")?).map(drop))
    }

    /// Restarts a node, and replaces the keys in its option `--auth-token`.
    fn restart(&mut self, node: usize, keys: &str) -> Result<()> {
        let name = self.cluster.servers[node].settings.name.clone();
        wait_for("can-stop", TIMEOUT, || self.run(node, &format!("node can-stop {name}")).ok())?;
        let server = &mut self.cluster.servers[node];
        server.terminate()?;
        let flag = server.settings.program.extra.last_mut().context("no flags")?;
        *flag = self.secrets.expand(&format!("--auth-token=jwt,sign-method=ES256,ttl=1h,{keys}"));
        server.restart()?;
        wait_for("the node", TIMEOUT, || self.run(node, "put k v").ok()).map(drop)
    }

    fn post(&self, node: usize, path: &str, token: &str, body: &str) -> Result<Value> {
        let url = format!("{}/v3/{path}", self.cluster.servers[node].settings.client_url());
        let flags =
            self.secrets.expand("-s --cacert @ca.crt --cert @old/app.crt --key @old/app.key");
        let header = format!("authorization:{token}");
        json(output(
            Command::new("curl").args(flags.split(' ')).args(["-H", &header, "-d", body, &url]),
        ))
    }

    fn log_in(&self, node: usize) -> Result<String> {
        let login =
            self.post(node, "auth/authenticate", "", r#"{"name":"root","password":"admin"}"#)?;
        Ok(login["token"].as_str().with_context(|| login.to_string())?.to_owned())
    }

    fn read(&self, node: usize, token: &str) -> Result<String> {
        let found = self.post(node, "kv/range", token, r#"{"key":"aw=="}"#)?;
        ensure!(found["count"] == "1", "{found}");
        Ok(found.to_string())
    }

    fn connections(&self, options: &str) -> Result<Vec<Value>> {
        let listed = json(self.run(0, &format!("client list -w json {options}")))?;
        Ok(listed["connections"].as_array().cloned().unwrap_or_default())
    }

    /// Writes a value, and returns its revision once the backup has it.
    fn put_and_back_up(&self, value: &str) -> Result<i64> {
        let written = json(self.run(0, &format!("put k {value} -w json")))?;
        let revision = written["header"]["revision"].as_i64().context("no revision")?;
        let is_saved = |shown: &Value| shown["backup"]["revision"].as_i64() >= Some(revision);
        let show = || json(self.run(0, "keyspace show default -w json")).ok().filter(is_saved);
        wait_for("the backup", TIMEOUT, show).map(|_| revision)
    }
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn an_authority_is_replaced_without_a_restart() {
    check((|| {
        let mut site = Site::start()?;
        let mut watch = site.command(1, "old", "watch k")?;
        let forgotten = Running(watch.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
        let has_watch = |one: &&Value| one["watches"] == 1;
        let find = || site.connections("--by=expiry").ok()?.iter().find(has_watch).cloned();
        let watcher = wait_for("the watch", TIMEOUT, find)?;
        let now_s = std::time::UNIX_EPOCH.elapsed()?.as_secs();
        let days = watcher["expires_s"].as_u64().map(|end_s| (end_s - now_s) / 86_400);
        ensure!(days == Some(364), "{watcher}");
        let issuer = watcher["issuer"].as_str().context("no issuer")?;
        let of_old = format!("--issuer={}", issuer.rsplit(' ').next().unwrap_or(issuer));

        // 1. and 2. Everyone trusts both authorities.
        site.secrets.create_authority("new")?;
        site.secrets.install("ca.crt", &["old/ca.crt", "new/ca.crt"])?;
        site.all_serve("old")?;
        wait_for("the new authority", TIMEOUT, || site.all_serve("new").ok())?;

        // 3. The nodes and the clients get new certificates.
        for name in ["node.key", "node.crt"] {
            site.secrets.install(name, &[&format!("new/{name}")])?;
            site.all_serve("old")?;
        }
        site.authority = "new";

        // 4. The list has exactly the client that was forgotten.
        let remaining = || site.connections(&of_old).ok().filter(|all| all.len() == 1);
        ensure!(wait_for("the last old client", TIMEOUT, remaining)?[0]["id"] == watcher["id"]);
        ensure!(site.run(0, "client list")?.contains(issuer));
        drop(forgotten);
        wait_for("no old client", TIMEOUT, || {
            site.connections(&of_old).ok().filter(Vec::is_empty)
        })?;

        // 5. The old authority ends. Only new connections between the nodes prove that they accept each other.
        site.secrets.install("ca.crt", &["new/ca.crt"])?;
        for node in 0..3 {
            let try_old =
                || output(&mut site.command(node, "old", "get k --command-timeout=1s").ok()?).err();
            wait_for("the refusal", TIMEOUT, try_old)?;
        }
        site.all_serve("new")?;
        site.restart(2, "priv-key=@first")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn each_node_accepts_the_tokens_of_each_other_while_their_key_changes() {
    check((|| {
        let mut site = Site::start()?;
        output(
            Command::new("openssl")
                .args(site.secrets.expand("pkey -in @first -pubout -out @first.pub").split(' ')),
        )?;
        refused(site.run(0, "keyspace rotate-token-key default"), "--auth-token")?;
        let old_token = site.log_in(0)?;
        let rounds = [
            "priv-key=@first,accept-key=@second",
            "priv-key=@second,accept-key=@first.pub",
            "priv-key=@second",
        ];
        for keys in rounds {
            for restarted in 0..3 {
                site.restart(restarted, keys)?;
                for issuer in 0..3 {
                    let token = site.log_in(issuer)?;
                    for node in 0..3 {
                        site.read(node, &token)
                            .with_context(|| format!("{keys}: {issuer} at {node}"))?;
                    }
                }
                if keys.contains("first") {
                    site.read(restarted, &old_token)?;
                } else {
                    refused(site.read(restarted, &old_token), "invalid auth token")?;
                }
            }
        }
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_new_key_ends_all_simple_tokens_and_clients_log_in_again() {
    check((|| {
        let cluster = Cluster::start(&quorate()?.with(&["--bcrypt-cost=4"]), 2)?;
        let endpoints = [0, 1].map(|node| cluster.servers[node].settings.endpoint());
        let administer = |line: &str| run(&endpoints[1], &format!("--user=root:secret {line}"));
        let create = "keyspace create whole --replicas=1 --root-password=secret";
        wait_for("a keyspace", TIMEOUT, || administer(create).ok())?;
        administer("keyspace create split --replicas=1 --split-at=h --root-password=secret")?;
        ensure!(administer("keyspace rotate-token-key default")?.contains("no authentication"));
        run(&endpoints[0], "user add root:secret; user grant-role root root; auth enable")?;

        for name in ["whole", "split", "default"] {
            let post = |endpoint: &str, path: &str, token: &str, body: &str| {
                let mut curl = Command::new("curl");
                curl.args(["-s", "-H", &format!("quorate-keyspace:{name}")]);
                curl.args(["-H", &format!("authorization:{token}"), "-d", body]);
                json(output(curl.arg(format!("http://{endpoint}/v3/{path}"))))
            };
            let login = r#"{"name":"root","password":"secret"}"#;
            let login = post(&endpoints[0], "auth/authenticate", "", login)?;
            let token = login["token"].as_str().context("no token")?;
            // The catalog checks the last call, with its copy of the key of `default`.
            let paths = ["kv/range", "kv/put", "keyspace/list"];
            let paths = &paths[..if name == "default" { 3 } else { 2 }];
            let errors = || {
                let mut errors = Vec::new();
                for endpoint in &endpoints {
                    for path in paths {
                        let body = if path.starts_with("kv/") { r#"{"key":"aw=="}"# } else { "{}" };
                        let answer = post(endpoint, path, token, body)?;
                        errors.push(answer["message"].as_str().unwrap_or_default().to_owned());
                    }
                }
                anyhow::Ok(errors)
            };
            ensure!(errors()?.iter().all(String::is_empty), "{:?}", errors());

            // This client renews its lease with a token of the old key, and would lose its lock if it could not log in again.
            let hold = format!("--keyspace={name} --user=root:secret lock held --ttl=6 sleep 10");
            let mut holder = Running(command(&endpoints[0], &hold)?.spawn()?);
            let locks = || administer(&format!("keyspace locks {name}")).ok();
            wait_for("the lock", TIMEOUT, || locks().filter(|all| all.contains("holds")))?;

            administer(&format!("keyspace rotate-token-key {name}"))?;
            let is_refusal = |error: &String| error.contains("invalid auth token");
            ensure!(errors()?.iter().all(is_refusal), "{name}: {:?}", errors());
            for endpoint in &endpoints {
                run(endpoint, &format!("--keyspace={name} --user=root:secret put k v"))?;
            }
            ensure!(holder.0.wait()?.success(), "{name}: the lock is lost");
        }
        administer("keyspace list").map(drop)
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_revoked_join_token_admits_no_node_and_removes_none() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 1)?;
        let first = cluster.endpoints();
        let joining = |cluster: &Cluster, name, token: &str| {
            cluster.joining_node(name, &[&format!("--join-token={token}")])
        };
        let old = wait_for("a token", TIMEOUT, || run(&first, "node token").ok())?;
        cluster.join(joining(&cluster, "m2", &old)?)?.wait_ready()?;
        run(&first, "node token --revoke")?;
        let new = run(&first, "node token")?;
        cluster.servers[1].terminate()?;
        cluster.servers[1].restart()?;
        cluster.servers[1].wait_ready()?;
        let late = cluster.join(joining(&cluster, "m3", &old)?)?;
        ensure!(!late.wait_exit(TIMEOUT)?.success() && late.log_end().contains("token"));
        cluster.join(joining(&cluster, "m4", &new)?)?.wait_ready()
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_cluster_secret_changes_with_a_rolling_restart() {
    check((|| {
        let secrets = Secrets(tempfile::tempdir()?);
        secrets.write("old", b"the old secret of this cluster")?;
        secrets.write("new", b"the new secret of this cluster")?;
        let clients = [ports::free()?, ports::free()?, ports::free()?];
        let probes = [ports::free()?, ports::free()?, ports::free()?];
        let start = |node: usize, secret: &str| {
            let line = format!(
                "start --name=n{node} --data-dir=n{node} --peers=unix://n{{}}:1 --listen-peer-urls=unix://n{node}:1 --expected-nodes=3 \
                 --cluster-secret-file={secret} --listen-client-urls=http://127.0.0.1:{} --listen-metrics-urls=http://127.0.0.1:{}",
                clients[node], probes[node]
            );
            let mut start = Command::new(quorate()?.path);
            start.args(line.split(' ')).current_dir(&secrets.0).stderr(Stdio::null());
            anyhow::Ok(Some(Running(start.spawn()?)))
        };
        let put = |node: usize| run(&format!("127.0.0.1:{}", clients[node]), "put k v");
        let serves = |node| wait_for("a node", TIMEOUT, || put(node).ok()).map(drop);
        let mut nodes = [start(0, "old")?, start(1, "old")?, start(2, "old")?];
        (0..3).try_for_each(serves)?;
        for (node, process) in nodes.iter_mut().enumerate() {
            *process = None;
            *process = start(node, "new")?;
            (0..3).try_for_each(serves)?;
        }

        // Only the new secret replaces a lost volume.
        nodes[0] = None;
        fs::remove_dir_all(secrets.path("n0"))?;
        let outdated = start(0, "old")?;
        let readiness = || http_get(probes[0], "/readyz", TIMEOUT);
        wait_for("the refusal", TIMEOUT, || refused(readiness(), "different secrets").ok())?;
        drop(outdated);
        nodes[0] = start(0, "new")?;
        serves(0)
    })());
}

#[test]
#[ignore = "ci: needs an S3 server"]
fn backups_continue_while_their_credentials_and_their_key_change() {
    check((|| {
        let mut store = Seaweed::start()?;
        let site = Site::start()?;
        let use_credentials = |name: &str| {
            let text =
                format!("AWS_ACCESS_KEY_ID={name}\nAWS_SECRET_ACCESS_KEY=secret-of-{name}\n");
            site.secrets.write("credentials", text.as_bytes())
        };
        site.secrets.write("old.key", "1a".repeat(32).as_bytes())?;
        site.secrets.write("new.key", "2b".repeat(32).as_bytes())?;
        store.wait_writable()?;
        store.set_access_key("old", Some("secret-of-old"))?;
        use_credentials("old")?;
        let access = format!("{} --credentials=@credentials", store.https_url("backups"));
        let enable = format!("backup enable {access} --encryption-key=@old.key");
        wait_for("the target", TIMEOUT, || site.run(0, &enable).ok())?;
        site.secrets.install("revoked", &["credentials"])?;

        // The credentials overlap.
        store.set_access_key("new", Some("secret-of-new"))?;
        use_credentials("new")?;
        site.put_and_back_up("with-both")?;
        store.set_access_key("old", None)?;
        let list = format!("backup list --from {access} --encryption-key=@old.key");
        site.run(0, &list)?;
        let with_revoked = list.replace("@credentials", "@revoked");
        wait_for("the revocation", TIMEOUT, || {
            refused(site.run(0, &with_revoked), "credentials").ok()
        })?;
        let before = site.put_and_back_up("before")?;

        // Moments from both sides of the new key can be restored.
        site.run(0, "backup enable --encryption-key=@new.key")?;
        let after = site.put_and_back_up("after")?;
        for (name, revision) in [("before", before), ("after", after)] {
            site.run(0, &format!("backup restore default --as={name} --rev={revision}"))?;
            site.run(0, &format!("keyspace update {name} --accept-unscoped-certificates"))?;
            let restored = site.run(0, &format!("get k --print-value-only --keyspace={name}"))?;
            ensure!(restored == name, "{restored}");
        }
        Ok(())
    })());
}

#[test]
#[ignore = "night: a client must keep trying for ten seconds"]
fn a_client_that_refuses_the_certificate_of_a_node_is_a_problem() -> Result<()> {
    let site = Site::start()?;
    site.secrets.create_authority("other")?;
    let url = format!("{}/version", site.cluster.servers[1].settings.client_url());
    e2e::follow::eventually("the problem", || {
        let mut stale = Command::new("curl");
        stale.arg("--cacert").arg(site.secrets.path("other/ca.crt")).arg(&url);
        ensure!(!stale.output()?.status.success());
        let status = site.run(0, "status")?;
        ensure!(
            status.contains("clients at 127.0.0.1 refuse the certificate of node m2"),
            "{status}"
        );
        Ok(())
    })
}
