//! Servers and a client for the tests of service discovery.
//!
//! [`Site`] is a Quorate cluster whose nodes serve Consul's HTTP API and DNS. [`Reference`] is a real Consul, which provides the
//! expected results. [`Client`] talks to both.

mod balanced;
mod client;
pub mod compare;
mod dns;
mod service;

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use serde_json::json;
use tempfile::TempDir;

pub use self::balanced::{Balanced, start_haproxy};
pub use self::client::{Answer, Client};
pub use self::dns::{ask_over_udp, query};
pub use self::service::Service;
use crate::certificates::Files;
use crate::cluster::Cluster;
use crate::server::wait_for;
use crate::shell::{self, Running, TIMEOUT};
use crate::{ports, tools};

/// The token of the user `root`, after [`Site::enable_users`].
pub const ROOT_TOKEN: &str = "root:root";

/// The addresses at which a server offers service discovery.
#[derive(Debug, Clone, Copy)]
pub struct Listeners {
    /// The HTTP API.
    pub http: SocketAddr,
    /// DNS, over UDP and TCP.
    pub dns: SocketAddr,
}

impl Listeners {
    fn free() -> Result<Self> {
        Ok(Self { http: free_address()?, dns: free_address()? })
    }
}

/// Returns a free port on loopback.
pub fn free_address() -> Result<SocketAddr> {
    Ok((Ipv4Addr::LOCALHOST, ports::free()?).into())
}

/// Starts a program that writes its output to `log`.
pub fn spawn(command: &mut Command, log: &Path) -> Result<Running> {
    let log = File::create(log)?;
    let child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn();
    Ok(Running(child.with_context(|| format!("cannot start {command:?}"))?))
}

/// A Quorate cluster with both listeners on each node.
pub struct Site {
    /// The nodes.
    pub cluster: Cluster,
    /// The addresses of each node.
    pub listeners: Vec<Listeners>,
    /// The certificates, if the HTTP API uses TLS. etcd's API never does.
    pub certificates: Option<Files>,
    has_users: bool,
}

impl Site {
    /// Starts the nodes with additional flags, and waits until they are ready.
    pub fn start(nodes: usize, flags: &[&str]) -> Result<Self> {
        Self::start_with(nodes, flags, None)
    }

    /// Like [`Site::start`], but the HTTP API uses TLS. `@` in a flag is the directory of the certificates.
    pub fn start_with_tls(nodes: usize, flags: &[&str]) -> Result<Self> {
        let files = Files::new()?;
        let own = "--cert-file=@server.crt --key-file=@server.key";
        let flags = files.flags(&format!("{own} {}", flags.join(" ")));
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        Self::start_with(nodes, &flags, Some(files))
    }

    fn start_with(nodes: usize, flags: &[&str], certificates: Option<Files>) -> Result<Self> {
        let listeners = (0..nodes).map(|_| Listeners::free()).collect::<Result<Vec<_>>>()?;
        let scheme = if certificates.is_some() { "https" } else { "http" };
        let program = tools::quorate()?.with(&["--bcrypt-cost=4"]).with(flags);
        let mut remaining = listeners.iter();
        let mut cluster = Cluster::spawn_with(&program, nodes, |settings| {
            if let Some(Listeners { http, dns }) = remaining.next() {
                settings.program.extra.push(format!("--listen-consul-urls={scheme}://{http}"));
                settings.program.extra.push(format!("--listen-dns={dns}"));
            }
        })?;
        cluster.wait_ready()?;
        Ok(Self { cluster, listeners, certificates, has_users: false })
    }

    /// Returns a client of one node, without a token.
    #[must_use]
    pub fn client(&self, node: usize) -> Client {
        let client = Client::new(self.listeners[node].http);
        match &self.certificates {
            Some(files) => client.with_tls(files.path("ca.crt")),
            None => client,
        }
    }

    /// Runs commands of `quorate` that are separated by semicolons, as `root` if there are users. Returns the last output.
    pub fn run(&self, lines: &str) -> Result<String> {
        let login = if self.has_users { format!("--user={ROOT_TOKEN} ") } else { String::new() };
        let mut output = String::new();
        for line in lines.split("; ") {
            output = shell::run(&self.cluster.endpoints(), &format!("{login}{line}"))?;
        }
        Ok(output)
    }

    /// Adds `root` to the keyspace `default`, and enables its authentication.
    pub fn enable_users(&mut self) -> Result<()> {
        self.run(&format!("user add {ROOT_TOKEN}; user grant-role root root; auth enable"))?;
        self.has_users = true;
        Ok(())
    }

    /// Adds a user of `default` with permissions for prefixes, such as `read /consul/nodes/`. Returns its token.
    pub fn add_user(&self, name: &str, permissions: &[&str]) -> Result<String> {
        let token = format!("{name}:secret");
        self.run(&format!("user add {token}; role add {name}; user grant-role {name} {name}"))?;
        for permission in permissions {
            self.run(&format!("role grant-permission {name} --prefix {permission}"))?;
        }
        Ok(token)
    }
}

/// A real Consul server. As in Quorate, its datacenter is `default`, and the node of its `agent/` calls is `127.0.0.1`.
pub struct Reference {
    /// Its addresses.
    pub listeners: Listeners,
    /// Its process.
    pub process: Running,
    _directory: TempDir,
}

impl Reference {
    /// Starts a server that keeps its data in memory, and waits until it has registered itself.
    pub fn start() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let listeners = Listeners::free()?;
        let settings = json!({
            "datacenter": "default",
            "node_name": "127.0.0.1",
            "log_level": "warn",
            "disable_update_check": true,
            // By default, the catalog gets a new output of a check only after some minutes.
            "check_update_interval": "0s",
            "connect": {"enabled": false},
            "ports": {
                "http": listeners.http.port(),
                "dns": listeners.dns.port(),
                "server": ports::free()?,
                "serf_lan": ports::free()?,
                "serf_wan": ports::free()?,
                "grpc": -1,
            },
        });
        let file = directory.path().join("consul.json");
        std::fs::write(&file, settings.to_string())?;
        let log = directory.path().join("log");
        let mut command = Command::new(tools::packaged("consul", "consul")?);
        let process = spawn(command.args(["agent", "-dev", "-config-file"]).arg(file), &log)?;
        let mut client = Client::new(listeners.http);
        // The leader registers the service, and the agent adds the tagged addresses.
        wait_for("Consul has registered itself", TIMEOUT, || {
            let instances = client.read("catalog/service/consul").ok()?;
            instances[0]["TaggedAddresses"].is_object().then_some(())
        })
        .with_context(|| std::fs::read_to_string(log).unwrap_or_default())?;
        Ok(Self { listeners, process, _directory: directory })
    }

    /// Returns a client.
    #[must_use]
    pub fn client(&self) -> Client {
        Client::new(self.listeners.http)
    }
}
