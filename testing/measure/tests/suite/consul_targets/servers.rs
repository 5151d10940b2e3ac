//! Three servers of Quorate or of Consul, with their data on disk.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;
use e2e::consul::{Client, Listeners, Site, free_address, spawn};
use e2e::server::{TICK, cpu_time, wait_for};
use e2e::shell::TIMEOUT;
use serde_json::json;

const COUNT: usize = 3;

pub(super) struct Servers {
    pub(super) listeners: Vec<Listeners>,
    pids: Vec<u32>,
    /// The CPU time that they use in a second without clients.
    pub(super) idle_cpu: Duration,
}

impl Servers {
    fn new(listeners: Vec<Listeners>, pids: Vec<u32>) -> Result<Self> {
        let mut servers = Self { listeners, pids, idle_cpu: Duration::ZERO };
        let before = servers.cpu()?;
        std::thread::sleep(Duration::from_secs(2));
        servers.idle_cpu = (servers.cpu()? - before) / 2;
        Ok(servers)
    }

    pub(super) fn with_quorate<T>(run: impl FnOnce(&Self) -> Result<T>) -> Result<T> {
        let site = Site::start(COUNT, &[])?;
        site.run("keyspace update default --publish-dns")?;
        let pids = site.cluster.servers.iter().filter_map(|server| server.pid()).collect();
        run(&Self::new(site.listeners.clone(), pids)?)
    }

    pub(super) fn with_consul<T>(run: impl FnOnce(&Self) -> Result<T>) -> Result<T> {
        let directory = tempfile::tempdir()?;
        let gossip = (0..COUNT).map(|_| free_address()).collect::<Result<Vec<_>>>()?;
        let mut listeners = Vec::new();
        let mut processes = Vec::new();
        for (number, own) in gossip.iter().enumerate() {
            let path = directory.path().join(number.to_string());
            let http = free_address()?;
            let dns = free_address()?;
            let raft = free_address()?;
            let settings = json!({
                "server": true,
                "bootstrap_expect": COUNT,
                "datacenter": "default",
                "node_name": format!("server{number}"),
                "data_dir": path,
                "bind_addr": "127.0.0.1",
                "retry_join": &gossip[..number],
                "retry_interval": "1s",
                "log_level": "err",
                "disable_update_check": true,
                "limits": {"http_max_conns_per_client": 100_000},
                "ports": {"http": http.port(), "dns": dns.port(), "server": raft.port(), "serf_lan": own.port(), "serf_wan": -1},
            });
            let file = path.with_extension("json");
            std::fs::write(&file, settings.to_string())?;
            let mut command = Command::new(e2e::tools::packaged("consul", "consul")?);
            processes.push(spawn(
                command.args(["agent", "-config-file"]).arg(file),
                &path.with_extension("log"),
            )?);
            listeners.push(Listeners { http, dns });
        }
        for one in &listeners {
            wait_for("Consul has a leader", TIMEOUT, || {
                Client::new(one.http).write("kv/ready", "").ok()
            })?;
        }
        run(&Self::new(listeners, processes.iter().map(|process| process.0.id()).collect())?)
    }

    /// The CPU time of all servers so far.
    pub(super) fn cpu(&self) -> Result<Duration> {
        self.pids.iter().copied().map(cpu_time).sum()
    }

    /// Waits until the servers use at most a tenth of a core more than at first. Nothing else shows that they have read all blocking queries.
    pub(super) fn cpu_when_idle(&self) -> Result<Duration> {
        let mut since = Instant::now();
        let mut before = self.cpu()?;
        wait_for("the servers are idle", TIMEOUT, || {
            if since.elapsed() < 30 * TICK {
                return None;
            }
            let cpu = self.cpu().ok()?;
            let is_idle = cpu - before < since.elapsed().mul_f64(self.idle_cpu.as_secs_f64() + 0.1);
            since = Instant::now();
            before = cpu;
            is_idle.then_some(cpu)
        })
    }
}
