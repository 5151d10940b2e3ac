//! Three nodes behind one address, because Consul's clients know only one.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::{Client, ROOT_TOKEN, Site, free_address, spawn};
use crate::server::{Server, http_get, wait_for};
use crate::shell::{Running, TIMEOUT};

/// As in the guide, HAProxy retries a read whose node has died. `consul lock` would give up.
const RETRIES: &str = "
 mode http
 option redispatch 1
 retries 10
 retry-on conn-failure empty-response
 http-request disable-l7-retry unless METH_GET
";

/// A cluster that publishes DNS and may check loopback, with HAProxy in front of its HTTP API.
pub struct Balanced {
    /// The address of the HTTP API.
    pub address: SocketAddr,
    /// The DNS address of each node.
    pub name_servers: Vec<SocketAddr>,
    /// The cluster.
    pub site: Site,
    /// The leader at the start. It gets all connections while it runs.
    preferred: usize,
    _haproxy: Running,
}

impl Balanced {
    /// Starts the processes, and waits until the address answers.
    pub fn start() -> Result<Self> {
        Self::of(Site::start(3, &[])?)
    }

    /// Like [`Balanced::start`], with TLS, users and further flags. HAProxy then only passes on connections.
    pub fn start_secured(flags: &[&str]) -> Result<Self> {
        let mut site = Site::start_with_tls(3, flags)?;
        site.enable_users()?;
        Self::of(site)
    }

    fn of(site: Site) -> Result<Self> {
        site.run("keyspace update default --publish-dns --check-networks=127.0.0.0/8")?;
        let preferred =
            wait_for("a leader", TIMEOUT, || site.cluster.servers.iter().position(is_leader))?;
        let address = free_address()?;
        let mode = if site.certificates.is_some() {
            "\n mode tcp\n option redispatch 1\n"
        } else {
            RETRIES
        };
        let mut settings = format!("listen api\n bind {address}{mode}");
        for (node, listeners) in site.listeners.iter().enumerate() {
            let role = if node == preferred { "" } else { "backup" };
            writeln!(settings, " server n{node} {} check inter 200 fall 1 {role}", listeners.http)?;
        }
        let haproxy = start_haproxy(site.cluster.directory(), &settings)?;
        let name_servers = site.listeners.iter().map(|listeners| listeners.dns).collect();
        let all = Self { address, name_servers, site, preferred, _haproxy: haproxy };
        wait_for("HAProxy forwards", TIMEOUT, || all.client().read("catalog/nodes").ok())?;
        Ok(all)
    }

    /// Returns a new client, which is `root` if there are users.
    #[must_use]
    pub fn client(&self) -> Client {
        let client = Client::new(self.address);
        match &self.site.certificates {
            Some(files) => client.with_tls(files.path("ca.crt")).with_token(ROOT_TOKEN),
            None => client,
        }
    }

    /// Kills the node that leads and has all connections. Waits until the others accept writes.
    pub fn kill_node(&mut self) -> Result<()> {
        self.site.cluster.servers[self.preferred].kill()?;
        wait_for("a write succeeds", TIMEOUT, || self.client().write("kv/probe", "").ok())?;
        self.site.cluster.check_alive()
    }
}

fn is_leader(server: &Server) -> bool {
    let metrics = http_get(server.settings.client_port, "/metrics", TIMEOUT);
    metrics.is_ok_and(|metrics| metrics.contains("\netcd_server_is_leader 1"))
}

/// Starts HAProxy with these sections of its configuration. It writes `haproxy.log` in the directory.
pub fn start_haproxy(directory: &Path, sections: &str) -> Result<Running> {
    let common = "global\n maxconn 200\ndefaults\n timeout connect 5s\n timeout client 11m\n timeout server 11m\n";
    let file = directory.join("haproxy.cfg");
    std::fs::write(&file, format!("{common}{sections}"))?;
    let mut command = Command::new("/usr/sbin/haproxy");
    spawn(command.args(["-db", "-f"]).arg(file), &directory.join("haproxy.log"))
}
