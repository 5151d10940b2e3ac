//! Patroni, which keeps one PostgreSQL server of several writable, works with our members. It uses the JSON gateway, or
//! Consul's API.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::consul::{Balanced, Client};
use e2e::ports;
use e2e::server::{http_get, wait_for};
use e2e::shell::check;
use e2e::tools::subject;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// The longest time until PostgreSQL has a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(180);

/// A PostgreSQL server, and the Patroni that controls it.
struct Postgres {
    name: &'static str,
    directory: PathBuf,
    port: u16,
    /// The port of Patroni's HTTP interface.
    control_port: u16,
    patroni: Child,
}

impl Postgres {
    /// `store` is the line of the configuration that names the cluster.
    fn start(name: &'static str, parent: &Path, store: &str) -> Result<Self> {
        let directory = parent.join(name);
        fs::create_dir(&directory)?;
        let user = |flag: &str| -> Result<u32> {
            let output = Command::new("id").args([flag, "postgres"]).output()?;
            String::from_utf8(output.stdout)?.trim().parse().context("the user postgres")
        };
        let (uid, gid) = (user("-u")?, user("-g")?);
        chown(&directory, Some(uid), Some(gid))?;
        let (port, control_port) = (ports::free()?, ports::free()?);
        let settings = settings(name, &directory, port, control_port, store)?;
        let file = parent.join(format!("{name}.yml"));
        fs::write(&file, settings)?;
        let log = fs::File::create(parent.join(format!("{name}.log")))?;
        let patroni = Command::new("setpriv")
            .args([format!("--reuid={uid}"), format!("--regid={gid}"), "--clear-groups".into()])
            .arg("patroni")
            .arg(&file)
            .env("HOME", &directory)
            // This user may have no access to the working directory of the test.
            .current_dir(&directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("setpriv and patroni, which .ci/install night installs")?;
        Ok(Self { name, directory, port, control_port, patroni })
    }

    /// Kills both processes.
    fn crash(&mut self) {
        let _ended_already = self.patroni.kill();
        let _reaped = self.patroni.wait();
        let pid = fs::read_to_string(self.directory.join("data/postmaster.pid")).ok();
        let pid = pid.and_then(|text| text.lines().next()?.parse().ok()).and_then(Pid::from_raw);
        if let Some(pid) = pid {
            let _ended_already = kill_process(pid, Signal::KILL);
        }
    }

    /// Whether Patroni lists this server as the leader, and another one as its running replica if `has_replica`.
    fn leads(&self, has_replica: bool) -> bool {
        let members = || -> Result<Vec<Value>> {
            let text = http_get(self.control_port, "/cluster", Duration::from_secs(5))?;
            let json = text.split_once("\r\n\r\n").map_or(&*text, |(_, body)| body);
            let status: Value = serde_json::from_str(json)?;
            Ok(status["members"].as_array().cloned().unwrap_or_default())
        };
        let members = members().unwrap_or_default();
        let has = |role: &str, name: Option<&str>| {
            members.iter().any(|member| {
                member["role"] == role
                    && name.is_none_or(|name| member["name"] == name)
                    && (member["state"] == "running" || member["state"] == "streaming")
            })
        };
        has("leader", Some(self.name)) && (!has_replica || has("replica", None))
    }

    fn sql(&self, statement: &str) -> Result<String> {
        let port = self.port.to_string();
        let output = Command::new("psql")
            .args(["-h", "127.0.0.1", "-p", &port, "-U", "postgres", "-At", "-c", statement])
            .output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{statement}: {error}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.crash();
    }
}

fn settings(
    name: &str,
    directory: &Path,
    port: u16,
    control_port: u16,
    store: &str,
) -> Result<String> {
    let programs = fs::read_dir("/usr/lib/postgresql").context("PostgreSQL is missing")?;
    let programs = programs.filter_map(|version| Some(version.ok()?.path().join("bin")));
    let (programs, directory) =
        (programs.max().context("PostgreSQL is missing")?, directory.display());
    let mut text = format!("scope: demo\nname: {name}\n");
    writeln!(text, "restapi: {{listen: '127.0.0.1:{control_port}'}}")?;
    writeln!(text, "{store}")?;
    text.push_str(
        "bootstrap:
  dcs: {ttl: 20, loop_wait: 2, retry_timeout: 5}
  initdb: [{encoding: UTF8}]
  pg_hba: [host replication all 127.0.0.1/32 trust, host all all 127.0.0.1/32 trust]
postgresql:
  authentication: {replication: {username: copy, password: copy}, superuser: {username: postgres, password: root}}
",
    );
    writeln!(text, "  listen: 127.0.0.1:{port}\n  bin_dir: {}", programs.display())?;
    writeln!(text, "  data_dir: {directory}/data\n  pgpass: {directory}/passwords")?;
    // A crash would leave shared memory of the kind `posix`.
    let parameters = "dynamic_shared_memory_type: mmap";
    writeln!(text, "  parameters: {{unix_socket_directories: '{directory}', {parameters}}}")?;
    Ok(text)
}

/// The leader of PostgreSQL stays the same if the leader of our cluster crashes. If PostgreSQL's leader crashes, the
/// other server becomes the leader and has all data.
fn fails_over(
    store: &str,
    kill_node: impl FnOnce() -> Result<()>,
    is_announced: impl Fn(&Postgres) -> Result<()>,
) -> Result<()> {
    let directory = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755))?;
    let mut servers = vec![
        Postgres::start("p1", directory.path(), store)?,
        Postgres::start("p2", directory.path(), store)?,
    ];
    let index = wait_for("a leader with a replica", LEADER_TIMEOUT, || {
        servers.iter().position(|server| server.leads(true))
    })?;
    let mut leader = servers.remove(index);
    leader.sql("create table t(x int)")?;
    leader.sql("insert into t values (1)")?;
    is_announced(&leader)?;
    kill_node()?;
    // Longer than the time to live of the leader's key.
    std::thread::sleep(Duration::from_secs(25));
    leader.sql("insert into t values (2)")?;
    ensure!(leader.leads(true), "PostgreSQL has another leader");
    leader.crash();
    let other = &servers[0];
    wait_for("the other server is writable", LEADER_TIMEOUT, || {
        other.sql("insert into t values (3)").ok()
    })?;
    let rows = other.sql("select x from t order by x")?;
    ensure!(other.leads(false), "another server is writable than Patroni's leader");
    ensure!(rows == "1\n2\n3\n", "{rows}");
    is_announced(other)
}

#[test]
#[ignore = "night: needs the server's binary, Patroni and root"]
fn patroni_keeps_a_leader() {
    let mut cluster = Cluster::start(&subject().unwrap(), 3).unwrap();
    let store = format!("etcd3: {{hosts: '{}'}}", cluster.endpoints());
    let kill_leader = || {
        let is_leader = |server: &e2e::server::Server| {
            let port = server.settings.client_port;
            let metrics = http_get(port, "/metrics", Duration::from_secs(5)).unwrap_or_default();
            metrics.contains("\netcd_server_is_leader 1")
        };
        let store = cluster.servers.iter().position(is_leader).context("no leader of the store")?;
        cluster.servers[store].kill()
    };
    check(fails_over(&store, kill_leader, |_| Ok(())));
}

/// Patroni refuses a store whose term has fallen, unless its cluster id has changed.
#[test]
#[ignore = "night: needs the server's binary, Patroni and root"]
fn patroni_continues_after_a_restore() -> Result<()> {
    let mut cluster = Cluster::start(&e2e::tools::quorate()?, 1)?;
    // Each start raises the term.
    for _ in 0..5 {
        cluster.servers[0].kill()?;
        cluster.servers[0].restart()?;
        cluster.wait_ready()?;
    }
    let run = |line: &str| e2e::shell::run(&cluster.endpoints(), line);
    fs::create_dir(cluster.file("store"))?;
    run(&format!("backup enable file://{} --interval=100ms", cluster.file("store").display()))?;
    let restore = || run("backup restore default --replace --yes").map(drop);
    fails_over(&format!("etcd3: {{hosts: '{}'}}", cluster.endpoints()), restore, |_| Ok(()))
}

/// Patroni also registers each server as an instance, with its role as a tag and with an HTTP check.
#[test]
#[ignore = "night: needs Patroni, HAProxy and root"]
fn patroni_keeps_a_leader_through_the_api_of_consul() {
    let mut cluster = Balanced::start().unwrap();
    let address = cluster.address;
    let store = format!("consul: {{host: '{address}', register_service: true}}");
    let is_announced = |leader: &Postgres| {
        wait_for("the leader is the only healthy primary", LEADER_TIMEOUT, || {
            let found =
                Client::new(address).read("health/service/demo?passing&tag=primary").ok()?;
            let ports = found.as_array()?.iter().map(|instance| &instance["Service"]["Port"]);
            ports.eq([leader.port]).then_some(())
        })
    };
    check(fails_over(&store, || cluster.kill_node(), is_announced));
}
