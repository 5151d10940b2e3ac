//! Unmodified programs that were written for Consul keep working while the node that they use is killed.
//!
//! The modules `platforms` and `patroni` have more.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use e2e::consul::{Balanced, Client, Site, free_address, spawn, start_haproxy};
use e2e::follow::eventually;
use e2e::network::{Cut, in_own_network, mark};
use e2e::server::wait_for;
use e2e::shell::{Running, TIMEOUT, check, output, refused};
use e2e::tools::packaged;
use serde_json::json;

/// Runs a test with a cluster and a directory.
fn with_cluster(test: impl FnOnce(&mut Balanced, &Path) -> Result<()>) {
    check(with_logs(|directory| test(&mut Balanced::start()?, directory)));
}

/// Runs a test with a directory. If it fails, prints the logs in this directory.
pub(super) fn with_logs(test: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let outcome = test(directory.path());
    for entry in fs::read_dir(directory.path())? {
        let path = entry?.path();
        if outcome.is_err() && path.extension().is_some_and(|extension| extension == "log") {
            println!("{}:\n{}", path.display(), fs::read_to_string(&path)?);
        }
    }
    outcome
}

/// An instance of the service `web`, which answers with its name.
///
/// If it is unhealthy, only `/health` fails. So a load balancer cannot notice the failure without the cluster.
struct Instance {
    is_healthy: Arc<AtomicBool>,
}

impl Instance {
    fn register(cluster: &Balanced, name: &'static str) -> Result<Self> {
        let address = free_address()?;
        let listener = TcpListener::bind(address)?;
        let is_healthy = Arc::new(AtomicBool::new(true));
        let shared = Arc::clone(&is_healthy);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let is_healthy = shared.load(Ordering::Relaxed);
                std::thread::spawn(move || Self::answer(&stream, name, is_healthy));
            }
        });
        let service = json!({
            "Name": "web",
            "ID": name,
            "Port": address.port(),
            "Tags": ["traefik.enable=true", "traefik.http.routers.web.rule=Path(`/`)"],
            "Check": {"HTTP": format!("http://{address}/health"), "Interval": "1s"},
        });
        cluster.client().write("agent/service/register", service)?;
        Ok(Self { is_healthy })
    }

    fn answer(mut stream: &TcpStream, name: &str, is_healthy: bool) -> std::io::Result<()> {
        let lines = BufReader::new(stream).lines().map_while(Result::ok);
        let head: String = lines.take_while(|line| !line.is_empty()).collect();
        let fails = head.starts_with("GET /health") && !is_healthy;
        let status = if fails { "500 Internal Server Error" } else { "200 OK" };
        let headers = format!("connection: close\r\ncontent-length: {}", name.len());
        stream.write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{name}").as_bytes())
    }

    fn set_healthy(&self, is_healthy: bool) {
        self.is_healthy.store(is_healthy, Ordering::Relaxed);
    }
}

/// Changes the instances before and after the crash of a node. `in_use` returns the names of those that a program uses.
fn follows_instances(
    cluster: &mut Balanced,
    in_use: impl Fn() -> Result<BTreeSet<String>>,
) -> Result<()> {
    let expect = |names: &[&str]| {
        let matches = || in_use().ok().filter(|found| found.iter().eq(names)).map(drop);
        wait_for(&format!("the program uses {names:?}"), TIMEOUT, matches)
            .with_context(|| format!("it uses {:?}", in_use()))
    };
    let first = Instance::register(cluster, "a")?;
    Instance::register(cluster, "b")?;
    expect(&["a", "b"])?;
    cluster.kill_node()?;
    first.set_healthy(false);
    expect(&["b"])?;
    Instance::register(cluster, "c")?;
    first.set_healthy(true);
    expect(&["a", "b", "c"])?;
    cluster.client().write("agent/service/deregister/b", "")?;
    expect(&["a", "c"])
}

/// Returns the different answers of a load balancer that uses its instances in turn.
fn answers(address: SocketAddr, path: &str) -> Result<BTreeSet<String>> {
    let mut client = Client::new(address);
    (0..9).map(|_| Ok(client.get(path)?.text)).collect()
}

#[test]
#[ignore = "night: needs Prometheus and HAProxy"]
fn prometheus_discovers_and_drops_targets() {
    with_cluster(|cluster, directory| {
        let settings = json!({"scrape_configs": [{
            "job_name": "services",
            "consul_sd_configs": [{"server": cluster.address.to_string(), "refresh_interval": "1s"}],
            "relabel_configs": [
                {"source_labels": ["__meta_consul_health"], "regex": "passing", "action": "keep"},
                {"source_labels": ["__meta_consul_service"], "regex": "web", "action": "keep"},
                {"source_labels": ["__meta_consul_service_id"], "target_label": "id"},
            ],
        }]});
        fs::write(directory.join("prometheus.yml"), settings.to_string())?;
        let address = free_address()?;
        let mut command = Command::new(packaged("prometheus", "prometheus")?);
        command.current_dir(directory).arg(format!("--web.listen-address={address}"));
        let _prometheus = spawn(&mut command, &directory.join("prometheus.log"))?;
        follows_instances(cluster, || {
            let answer = Client::new(address).read("/api/v1/targets")?;
            let mut names = BTreeSet::new();
            for target in answer["data"]["activeTargets"].as_array().context("no targets")? {
                let address = target["labels"]["instance"].as_str().context("no address")?;
                let name = Client::new(address.parse()?).get("/")?.text;
                ensure!(target["labels"]["id"] == name, "{target} is the address of {name}");
                names.insert(name);
            }
            Ok(names)
        })
    });
}

/// Traefik also reads routes from keys.
#[test]
#[ignore = "night: needs Traefik and HAProxy"]
fn traefik_stops_routing_to_a_failed_instance() {
    with_cluster(|cluster, directory| {
        let router = "kv/traefik/http/routers/extra";
        cluster.client().write(&format!("{router}/service"), "web@consulcatalog")?;
        cluster.client().write(&format!("{router}/rule"), "Path(`/old`)")?;
        let address = free_address()?;
        let mut command = Command::new(packaged("traefik", "traefik")?);
        command.args([
            "--global.checknewversion=false",
            &format!("--entrypoints.web.address={address}"),
            &format!("--providers.consul.endpoints={}", cluster.address),
            &format!("--providers.consulcatalog.endpoint.address={}", cluster.address),
            "--providers.consulcatalog.exposedbydefault=false",
            "--providers.consulcatalog.watch=true",
        ]);
        let _traefik = spawn(&mut command, &directory.join("traefik.log"))?;
        follows_instances(cluster, || answers(address, "/"))?;
        cluster.client().write(&format!("{router}/rule"), "Path(`/new`)")?;
        wait_for("the new route", TIMEOUT, || answers(address, "/new").ok()?.take("a")).map(drop)
    });
}

#[test]
#[ignore = "night: needs HAProxy"]
fn haproxy_stops_routing_to_a_failed_instance() {
    with_cluster(|cluster, directory| {
        let mut settings = "resolvers quorate\n accepted_payload_size 8192\n".to_owned();
        for (node, address) in cluster.name_servers.iter().enumerate() {
            writeln!(settings, " nameserver n{node} {address}")?;
        }
        let address = free_address()?;
        writeln!(settings, "listen web\n mode http\n bind {address}\n balance roundrobin")?;
        settings.push_str(
            " server-template web 5 _web._tcp.service.consul resolvers quorate resolve-opts allow-dup-ip init-addr none\n",
        );
        let _haproxy = start_haproxy(directory, &settings)?;
        follows_instances(cluster, || answers(address, "/"))
    });
}

/// A shell command that creates the file `NAME.holds`, and runs until this file is removed.
fn hold(name: &str) -> String {
    format!("touch {name}.holds; while [ -e {name}.holds ]; do sleep 0.1; done")
}

fn succeeds(process: &mut Running) -> Result<()> {
    let status = wait_for("the program ends", TIMEOUT, || process.0.try_wait().ok()?)?;
    ensure!(status.success(), "the program ended with {status}");
    Ok(())
}

#[test]
#[ignore = "night: needs OpenTofu and HAProxy"]
fn opentofu_locks_its_state() {
    with_cluster(|cluster, directory| {
        let settings = json!({
            "terraform": {"backend": {"consul": {"address": cluster.address.to_string(), "path": "tofu/state"}}},
            "resource": {"terraform_data": {"slow": {"provisioner": {"local-exec": {"command": hold("apply")}}}}},
            // OpenTofu divides a large state only after the server has refused it with a certain text.
            "output": {"large": {"value": "x".repeat(600_000), "sensitive": true}},
        });
        fs::write(directory.join("main.tf.json"), settings.to_string())?;
        let program = packaged("opentofu", "tofu")?;
        let tofu = |line: &str| {
            let mut command = Command::new(&program);
            command.current_dir(directory).args(line.split(' ')).arg("-no-color");
            command
        };
        output(&mut tofu("init"))?;
        let mut apply = spawn(&mut tofu("apply -auto-approve"), &directory.join("apply.log"))?;
        let marker = directory.join("apply.holds");
        wait_for("OpenTofu applies", TIMEOUT, || marker.exists().then_some(()))?;
        refused(output(&mut tofu("plan")), "OperationTypeApply")?;
        cluster.kill_node()?;
        refused(output(&mut tofu("plan")), "OperationTypeApply")?;
        fs::remove_file(marker)?;
        succeeds(&mut apply)?;
        let plan = output(&mut tofu("plan"))?;
        ensure!(plan.contains("No changes"), "{plan}");
        output(&mut tofu("workspace new second"))?;
        let workspaces = output(&mut tofu("workspace list"))?;
        ensure!(workspaces.starts_with("default\n* second"), "{workspaces}");
        Ok(())
    });
}

/// `limit` processes hold the lock through the crash of a node. A further one gets it only after one of them has ended.
fn lock_admits(limit: usize) {
    with_cluster(|cluster, directory| {
        let program = packaged("consul", "consul")?;
        let options = [format!("-http-addr={}", cluster.address), format!("-n={limit}")];
        let lock = |words: &[&str]| {
            let mut command = Command::new(&program);
            command.current_dir(directory).arg("lock").args(&options).args(words);
            command
        };
        let start = |number: usize| {
            let mut command = lock(&["job", &hold(&number.to_string())]);
            spawn(&mut command, &directory.join(format!("{number}.log")))
        };
        let marker = |number: usize| directory.join(format!("{number}.holds"));
        let holds =
            |number| wait_for("a holder", TIMEOUT, || marker(number).exists().then_some(()));
        let is_full = || refused(output(&mut lock(&["-timeout=2s", "job", "true"])), "timeout");

        let mut processes = (0..limit).map(start).collect::<Result<Vec<_>>>()?;
        (0..limit).try_for_each(holds)?;
        processes.push(start(limit)?);
        is_full()?;
        cluster.kill_node()?;
        is_full()?;
        ensure!(!marker(limit).exists(), "more than {limit} processes hold the lock");
        for (number, process) in processes.iter_mut().enumerate() {
            ensure!(process.0.try_wait()?.is_none(), "process {number} has lost the lock");
            fs::remove_file(marker(number))?;
            succeeds(process)?;
            if number == 0 {
                holds(limit)?;
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "night: needs Consul and HAProxy"]
fn consul_lock_excludes() {
    lock_admits(1);
}

#[test]
#[ignore = "night: needs Consul and HAProxy"]
fn consul_lock_works_as_a_semaphore() {
    lock_admits(2);
}

#[test]
#[ignore = "night, alone: needs root and Consul, and a stalled holder would overstay its lock"]
fn consul_lock_on_a_node_that_is_cut_off_ends_before_the_next_holder_begins() {
    in_own_network(|| {
        let mut site = Site::start(3, &[])?;
        super::checks::restart_all(&mut site, mark)?;
        with_logs(|directory| {
            let lock = |node: usize, script: &str| {
                let mut command = Command::new(packaged("consul", "consul")?);
                let address = format!("-http-addr={}", site.listeners[node].http);
                command.current_dir(directory).args(["lock", &address, "job", script]);
                spawn(&mut command, &directory.join(format!("{node}.log")))
            };
            let appears =
                |name| wait_for(name, TIMEOUT, || directory.join(name).exists().then_some(()));
            let _first = lock(
                0,
                "trap 'rm first.holds' TERM; touch first.holds; while [ -e first.holds ]; do sleep 0.1; done",
            )?;
            appears("first.holds")?;
            let _second =
                lock(1, "if [ -e first.holds ]; then touch overlap; fi; touch second.ran")?;

            let settings = |node: usize| &site.cluster.servers[node].settings;
            let cuts = [1, 2].map(|other| Cut::link(settings(0), settings(other)));
            let began = std::time::Instant::now();
            wait_for("the first command ends", TIMEOUT, || {
                (!directory.join("first.holds").exists()).then_some(())
            })?;
            println!("the first command has ended after {:?}", began.elapsed());
            let refusal = site.client(0).put("kv/other", "v")?;
            ensure!(refusal.text.contains("does not reach the quorum"), "{refusal:?}");
            site.client(0).read("kv/job/.lock?stale")?;
            appears("second.ran")?;
            println!("the second has begun after {:?}", began.elapsed());
            ensure!(!directory.join("overlap").exists(), "two commands have run at once");
            drop(cuts);
            eventually("the node serves again", || site.client(0).write("kv/other", "v")).map(drop)
        })
    });
}

/// The configuration of the guide. dnsmasq stands in for the name server of the site.
#[test]
#[ignore = "night: needs root, unbound and dnsmasq"]
fn unbound_gets_all_instances_and_resolves_their_host_names() {
    in_own_network(|| {
        let site = Site::start(1, &["--dns-truncate"])?;
        site.run("keyspace update default --publish-dns")?;
        let register = |service| site.client(0).write("agent/service/register", service);
        for number in 1..=40 {
            register(
                json!({"Name": "web", "ID": number.to_string(), "Address": format!("10.0.0.{number}"), "Port": 80}),
            )?;
        }
        register(json!({"Name": "db", "Address": "db.example.com"}))?;
        let guide = include_str!("../../../../../docs/guides/discovery.md");
        let recipe = guide.split("```unbound\n").nth(1).and_then(|rest| rest.split("```").next());
        let own = format!("127.0.0.1@{}", site.listeners[0].dns.port());
        let recipe = recipe
            .context("no recipe")?
            .replace("10.0.0.1@8600", &own)
            .replace("10.0.0.2@8600", &own);
        with_logs(|directory| {
            let mut dnsmasq = Command::new("/usr/sbin/dnsmasq");
            let options = "--no-daemon --conf-file=/dev/null --no-resolv --port=5353 --host-record=db.example.com,10.9.9.9";
            let _dnsmasq = spawn(dnsmasq.args(options.split(' ')), &directory.join("dnsmasq.log"))?;
            let local = "server:\n username: \"\"\n chroot: \"\"\n pidfile: \"\"\n use-syslog: no\n do-not-query-localhost: no\n";
            let file = directory.join("unbound.conf");
            fs::write(&file, recipe.replace("10.0.0.53", "127.0.0.1@5353") + local)?;
            let mut unbound = Command::new("/usr/sbin/unbound");
            let _unbound =
                spawn(unbound.args(["-d", "-c"]).arg(file), &directory.join("unbound.log"))?;
            eventually("the answers", || {
                let dig = |name, kind| {
                    output(Command::new("dig").args(["@127.0.0.1", "+short", name, kind]))
                };
                let targets = dig("web.service.consul", "SRV")?;
                ensure!(targets.lines().count() == 40, "{targets}");
                let address = dig("db.service.consul", "A")?;
                ensure!(address == "db.example.com.\n10.9.9.9", "{address}");
                Ok(())
            })
        })
    });
}
