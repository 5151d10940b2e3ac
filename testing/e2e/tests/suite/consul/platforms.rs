//! Vault, Nomad and Spring Cloud Consul work unchanged, while the node that they use is killed.
//!
//! Each test has a network of its own, so these programs cannot reach their makers or a cloud's metadata service.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::consul::{Balanced, Client, free_address, spawn};
use e2e::follow::eventually;
use e2e::network::in_own_network;
use e2e::pods::chart::{items, text};
use e2e::shell::{Running, output};
use e2e::tools::{packaged, spring};
use serde_json::{Value, json};

use super::programs::with_logs;

/// Waits until the healthy instances in a lookup have exactly these ports.
fn expect_ports(cluster: &Balanced, lookup: &str, ports: &[u16]) -> Result<()> {
    eventually(lookup, || {
        let found = cluster.client().read(&format!("health/service/{lookup}&passing"))?;
        let own: Vec<_> = items(&found).map(|one| one["Service"]["Port"].clone()).collect();
        ensure!(Value::from(own) == json!(ports), "expected {ports:?}: {found}");
        Ok(())
    })
}

struct Vault {
    address: SocketAddr,
    _process: Running,
}

impl Vault {
    fn start(cluster: &Balanced, token: &str, directory: &Path, name: &str) -> Result<Self> {
        let (address, for_peers) = (free_address()?, free_address()?);
        let consul = json!({
            "address": cluster.address.to_string(), "scheme": "https", "token": token,
            "tls_ca_file": cluster.site.certificates.as_ref().context("no TLS")?.path("ca.crt"),
        });
        let mut storage = consul.clone();
        storage["session_ttl"] = "10s".into();
        let settings = json!({
            "storage": {"consul": storage},
            "service_registration": {"consul": consul},
            "listener": {"tcp": {"address": address.to_string(), "cluster_address": for_peers.to_string(), "tls_disable": true}},
            "api_addr": format!("http://{address}"),
            "cluster_addr": format!("https://{for_peers}"),
            "disable_mlock": true,
        });
        let file = directory.join(format!("{name}.json"));
        fs::write(&file, settings.to_string())?;
        let mut command = Command::new(packaged("vault", "vault")?);
        command.args(["server", "-config"]).arg(file).env("HOME", directory);
        let _process = spawn(&mut command, &directory.join(format!("{name}.log")))?;
        eventually("Vault runs", || Client::new(address).read("sys/seal-status"))?;
        Ok(Self { address, _process })
    }

    fn unseal(&self, keys: &Value) -> Result<()> {
        let status =
            Client::new(self.address).write("sys/unseal", json!({"key": keys["keys"][0]}))?;
        ensure!(status["sealed"] == false, "{status}");
        Ok(())
    }

    fn client(&self, keys: &Value) -> Client {
        Client::new(self.address).with_header("x-vault-token", text(&keys["root_token"]))
    }

    /// Sends a write whose answer is empty.
    fn write(&self, keys: &Value, path: &str, body: &Value) -> Result<()> {
        eventually(path, || {
            let answer = self.client(keys).put(path, body)?;
            ensure!(answer.status == 204, "{answer:?}");
            Ok(())
        })
    }
}

/// The user has only the permissions of the guide. Vault lists its directories when it becomes active, and they hold more keys than a
/// list may have.
#[test]
#[ignore = "night: needs root, Vault and HAProxy"]
fn vault_stores_its_secrets_and_fails_over_with_tls_and_a_user() {
    in_own_network(|| {
        let mut cluster = Balanced::start_secured(&["--limit=consul.listed_keys_max=100"])?;
        let permissions = [
            "readwrite /consul/kv/vault/",
            "readwrite /consul/sessions/",
            "read /consul/nodes/",
            "readwrite /consul/services/vault/",
        ];
        let token = cluster.site.add_user("vault", &permissions)?;
        with_logs(|directory| {
            let first = Vault::start(&cluster, &token, directory, "first")?;
            let init = json!({"secret_shares": 1, "secret_threshold": 1});
            let keys = &Client::new(first.address).write("sys/init", init)?;
            first.unseal(keys)?;
            first.write(keys, "sys/mounts/secret", &json!({"type": "kv"}))?;
            for number in 0..200 {
                let path = format!("secret/{}/{number}", number % 10);
                first.write(keys, &path, &json!({"number": number}))?;
            }
            let second = Vault::start(&cluster, &token, directory, "second")?;
            second.unseal(keys)?;
            expect_ports(&cluster, "vault?tag=active", &[first.address.port()])?;
            expect_ports(&cluster, "vault?tag=standby", &[second.address.port()])?;

            cluster.kill_node()?;
            first.write(keys, "secret/late", &json!({"number": -1}))?;
            drop(first);
            expect_ports(&cluster, "vault?tag=active", &[second.address.port()])?;
            let read =
                |path| eventually(path, || Ok(second.client(keys).read(path)?["data"].take()));
            ensure!(read("secret/late")? == json!({"number": -1}));
            ensure!(read("secret/9/199")? == json!({"number": 199}));
            ensure!(items(&read("secret/?list=true")?["keys"]).count() == 11);
            Ok(())
        })
    });
}

/// Starts an agent of Nomad that knows only the address of the cluster. Returns that of its own API.
fn start_nomad(cluster: &Balanced, directory: &Path, role: &str) -> Result<(SocketAddr, Running)> {
    let [http, rpc, serf] = [free_address()?, free_address()?, free_address()?];
    let mut settings = json!({
        "name": role,
        "data_dir": directory.join(role),
        "bind_addr": "127.0.0.1",
        "advertise": {"http": http.to_string(), "rpc": rpc.to_string(), "serf": serf.to_string()},
        "ports": {"http": http.port(), "rpc": rpc.port(), "serf": serf.port()},
        "consul": {"address": cluster.address.to_string()},
        "disable_update_check": true,
    });
    if role == "server" {
        settings["server"] = json!({"enabled": true, "bootstrap_expect": 1});
    } else {
        let options = json!({"fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean", "driver.allowlist": "raw_exec"});
        settings["client"] = json!({"enabled": true, "network_interface": "lo", "cpu_total_compute": 1000, "options": options});
        settings["plugin"] = json!({"raw_exec": {"config": {"enabled": true}}});
    }
    let file = directory.join(format!("{role}.json"));
    fs::write(&file, settings.to_string())?;
    let mut command = Command::new(packaged("nomad", "nomad")?);
    let log = directory.join(format!("{role}.log"));
    Ok((http, spawn(command.args(["agent", "-config"]).arg(file), &log)?))
}

/// Its task registers a service with a check, and keeps a copy of a key in a file.
const NOMAD_JOB: &str = r#"
job "web" {
  group "web" {
    network {
      port "http" { static = 8080 }
    }
    service {
      name = "web"
      port = "http"
      tags = ["v1"]
      check {
        type     = "http"
        path     = "/greeting"
        interval = "1s"
        timeout  = "5s"
        failures_before_warning  = 2
        failures_before_critical = 3
      }
    }
    task "web" {
      driver = "raw_exec"
      config {
        command = "/usr/bin/timeout"
        args    = ["1200", "/usr/bin/python3", "-m", "http.server", "8080", "--bind", "127.0.0.1", "--directory", "local"]
      }
      template {
        data        = "{{ key \"greeting\" }}"
        destination = "local/greeting"
        change_mode = "noop"
      }
      resources {
        cpu    = 100
        memory = 64
      }
    }
  }
}
"#;

#[test]
#[ignore = "night: needs root, Nomad and HAProxy"]
fn nomad_finds_its_servers_and_runs_a_job_with_a_service_and_a_template() {
    in_own_network(|| {
        let mut cluster = Balanced::start()?;
        cluster.client().write("kv/greeting", "hello")?;
        with_logs(|directory| {
            let (api, _server) = start_nomad(&cluster, directory, "server")?;
            let _client = start_nomad(&cluster, directory, "client")?;
            eventually("the client has found the server", || {
                let nodes = Client::new(api).read("nodes")?;
                ensure!(nodes[0]["Status"] == "ready", "{nodes}");
                Ok(())
            })?;
            fs::write(directory.join("web.hcl"), NOMAD_JOB)?;
            let nomad = |line: &str| {
                let mut command = Command::new(packaged("nomad", "nomad")?);
                command.env("NOMAD_ADDR", format!("http://{api}")).current_dir(directory);
                output(command.args(line.split(' ')))
            };
            nomad("job run -detach web.hcl")?;
            expect_ports(&cluster, "web?tag=v1", &[8080])
                .with_context(|| format!("{:?}", nomad("job status web")))?;
            let web = SocketAddr::from(([127, 0, 0, 1], 8080));
            expect_text(web, "/greeting", "hello")?;

            cluster.kill_node()?;
            cluster.client().write("kv/greeting", "again")?;
            expect_text(web, "/greeting", "again")?;
            nomad("job stop -detach web")?;
            eventually("Nomad has deregistered the service", || {
                ensure!(cluster.client().read("catalog/service/web")? == json!([]));
                Ok(())
            })
        })
    });
}

fn expect_text(server: SocketAddr, path: &str, text: &str) -> Result<()> {
    eventually(path, || {
        let answer = Client::new(server).get(path)?;
        ensure!(answer.text == text, "expected {text}: {answer:?}");
        Ok(())
    })
}

#[test]
#[ignore = "night: needs root, Spring and HAProxy"]
fn spring_registers_itself_and_notices_a_setting_without_waiting_for_its_empty_prefixes() {
    // Spring blocks on each of its prefixes for this time. The default is 55 s.
    const WAIT: Duration = Duration::from_secs(600);
    in_own_network(|| {
        let mut cluster = Balanced::start()?;
        cluster.client().write("kv/config/shop/greeting", "hello")?;
        with_logs(|directory| {
            let address = free_address()?;
            let mut command = Command::new("java");
            command.current_dir(spring()?).args([
                "-XX:TieredStopAtLevel=1",
                "-cp",
                "classes:jars/*",
                "shop.Shop",
            ]);
            command.args([
                "--spring.application.name=shop",
                &format!("--server.port={}", address.port()),
                "--spring.config.import=consul:",
                &format!("--spring.cloud.consul.port={}", cluster.address.port()),
                &format!("--spring.cloud.consul.config.watch.wait-time={}", WAIT.as_secs()),
                "--spring.cloud.consul.discovery.hostname=localhost",
                "--spring.cloud.consul.discovery.health-check-interval=1s",
                "--spring.cloud.consul.discovery.query-passing=true",
            ]);
            let mut shop = spawn(&mut command, &directory.join("spring.log"))?;
            expect_text(address, "/greeting", "hello")?;
            expect_text(address, "/ports", &format!("[{}]", address.port()))?;
            for greeting in ["again", "after a crash"] {
                let began = Instant::now();
                cluster.client().write("kv/config/shop/greeting", greeting)?;
                expect_text(address, "/greeting", greeting)?;
                println!("Spring has noticed the change after {:?}", began.elapsed());
                ensure!(began.elapsed() < WAIT / 2);
                if greeting == "again" {
                    cluster.kill_node()?;
                }
            }
            expect_ports(&cluster, "shop?stale", &[address.port()])?;
            output(Command::new("kill").arg(shop.0.id().to_string()))?;
            eventually("Spring has ended", || shop.0.try_wait()?.context("it runs"))?;
            ensure!(cluster.client().read("catalog/service/shop")? == json!([]));
            Ok(())
        })
    });
}
