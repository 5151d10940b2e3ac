//! One of the two clusters of a migration: an etcd, or Quorate.

use std::net::TcpListener;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result};
use net::tls::Connector;

use super::{Connection, KEYSPACE, RUNTIME, eventually};
use crate::certificates::Files;
use crate::cluster::{Cluster, own_hosts};
use crate::ports;
use crate::rpc::Client;
use crate::server::{Server, Settings};
use crate::shell::{command, json, output};
use crate::tools::{Program, Version, etcd, quorate};

const SERVER_TLS: &str = "--cert-file=@server.crt --key-file=@server.key --trusted-ca-file=@ca.crt --client-cert-auth --peer-auto-tls";
/// The common name of all clients. No user has this name.
const CERTIFICATE: &str = "server";
/// The [host](ports::host) of the first node of Quorate. The one before it is for [`KeyspacePort`].
const FIRST_HOST: u8 = 2;

/// The port for [`KEYSPACE`]. No node listens on it while the keyspace does not exist.
struct KeyspacePort {
    number: u16,
    /// Listens on a host that no node has, so that no other test gets the port.
    _reservation: TcpListener,
}

/// A cluster, and the keyspace that its clients use. Each user has its name as its password.
pub struct Side {
    /// The processes.
    pub cluster: Cluster,
    /// The keyspace of the clients.
    pub keyspace: &'static str,
    /// The endpoint of that keyspace on each member.
    pub endpoints: Vec<String>,
    /// `None` if the keyspace is `default`.
    port: Option<Arc<KeyspacePort>>,
    /// The member id of each process.
    ids: Vec<u64>,
    /// With certificates, the members use TLS and demand one from each client.
    files: Option<Arc<Files>>,
    paused: Option<usize>,
}

impl Side {
    /// Starts a real etcd.
    pub fn etcd(version: Version, members: usize, files: Option<&Arc<Files>>) -> Result<Self> {
        let program = etcd(version)?.with(&["--quota-backend-bytes=8000000000"]);
        Self::start(&program, members, files, |_| {})
    }

    /// Starts nodes for [`KEYSPACE`], which does not exist yet. The command that creates it needs [`Side::port_option`].
    pub fn quorate(nodes: usize, files: Option<&Arc<Files>>) -> Result<Self> {
        Self::of_release(&quorate()?, nodes, files)
    }

    /// Like [`Side::quorate`], with another binary for the nodes.
    pub fn of_release(program: &Program, nodes: usize, files: Option<&Arc<Files>>) -> Result<Self> {
        let number = ports::free()?;
        let reservation = TcpListener::bind((ports::host(1), number))?;
        let mut side = Self::start(program, nodes, files, own_hosts(FIRST_HOST))?;
        side.use_port(Arc::new(KeyspacePort { number, _reservation: reservation }));
        Ok(side)
    }

    /// Starts three empty nodes, with the client URLs of these stopped ones.
    pub(crate) fn in_place(&self) -> Result<Self> {
        let mut use_own_host = own_hosts(FIRST_HOST);
        Self::start(&quorate()?, 3, self.files.as_ref(), |node| {
            use_own_host(node);
            if let Some(lost) =
                self.cluster.servers.iter().find(|lost| lost.settings.name == node.name)
            {
                node.client_port = lost.settings.client_port;
            }
        })
    }

    fn start(
        program: &Program,
        members: usize,
        files: Option<&Arc<Files>>,
        mut change: impl FnMut(&mut Settings),
    ) -> Result<Self> {
        let cluster = Cluster::spawn_with(program, members, |settings| {
            change(settings);
            settings.program.extra.push("--bcrypt-cost=4".to_owned());
            if let Some(files) = files {
                settings.tls = true;
                settings.program.extra.extend(files.flags(SERVER_TLS));
            }
        })?;
        let mut side = Self {
            endpoints: cluster.servers.iter().map(|server| server.settings.endpoint()).collect(),
            cluster,
            keyspace: "default",
            port: None,
            ids: Vec::new(),
            files: files.cloned(),
            paused: None,
        };
        for member in 0..side.endpoints.len() {
            eventually("a new member", || side.connect(member, None)?.revision())?;
        }
        side.ids = eventually("the names of the members", || side.member_ids())?;
        Ok(side)
    }

    fn member_ids(&self) -> Result<Vec<u64>> {
        let list = json(self.administer("member list -w json"))?;
        let id = |server: &Server| {
            let mut members = list["members"].as_array()?.iter();
            let member = members.find(|member| member["name"] == *server.settings.name)?;
            member.get("clientURLs").and(member["ID"].as_u64())
        };
        self.cluster.servers.iter().map(id).collect::<Option<_>>().with_context(|| list.to_string())
    }

    /// Returns the index of the member with this id.
    pub fn index_of(&self, id: u64) -> Result<usize> {
        self.ids.iter().position(|&own| own == id).with_context(|| format!("no member {id}"))
    }

    /// Returns the id of the member with this index.
    #[must_use]
    pub fn id_of(&self, member: usize) -> u64 {
        self.ids[member]
    }

    /// Returns the option that a command needs to create the keyspace at [`Side::endpoints`], with a space before it.
    #[must_use]
    pub fn port_option(&self) -> String {
        self.port.as_ref().map(|port| format!(" --port={}", port.number)).unwrap_or_default()
    }

    /// Lets the clients use the port of a lost cluster, which a restore of its backup opens here.
    pub fn use_port_of(&mut self, lost: &Side) {
        if let Some(port) = &lost.port {
            self.use_port(Arc::clone(port));
        }
    }

    fn use_port(&mut self, port: Arc<KeyspacePort>) {
        let nodes = self.cluster.servers.iter();
        self.endpoints = nodes.map(|node| node.settings.keyspace_endpoint(port.number)).collect();
        self.keyspace = KEYSPACE;
        self.port = Some(port);
    }

    /// Lets the clients use the keyspace `default`.
    pub fn use_default(&mut self) {
        self.keyspace = "default";
        self.port = None;
        self.endpoints = self.cluster.endpoints().split(',').map(str::to_owned).collect();
    }

    /// Returns the client URLs of the members that run and are not paused, separated by commas.
    #[must_use]
    pub fn urls(&self) -> String {
        let servers = self.cluster.servers.iter().enumerate();
        let awake =
            servers.filter(|(index, server)| server.is_running() && self.paused != Some(*index));
        awake.map(|(_, server)| server.settings.client_url()).collect::<Vec<_>>().join(",")
    }

    /// Replaces `@` by the directory of the certificates.
    pub(crate) fn with_paths(&self, line: &str) -> String {
        match &self.files {
            Some(files) => files.flags(line).join(" "),
            None => line.trim().to_owned(),
        }
    }

    /// Returns the name of the files with which a client reaches the keyspace.
    pub fn certificate(&self) -> Result<String> {
        self.files.as_ref().context("no TLS")?.for_keyspace(CERTIFICATE, self.keyspace)
    }

    /// Returns the options with which a standby reaches the keyspace through TLS.
    pub fn source_tls(&self) -> Result<String> {
        let name = self.certificate()?;
        Ok(format!("--source-cacert=@ca.crt --source-cert=@{name}.crt --source-key=@{name}.key"))
    }

    pub(super) fn command(&self, line: &str) -> Result<Command> {
        self.command_at(&self.urls(), line)
    }

    pub(crate) fn command_at(&self, urls: &str, line: &str) -> Result<Command> {
        let mut command = command(urls, line)?;
        if let Some(files) = &self.files {
            let name = if line.contains("--keyspace") {
                files.for_command(CERTIFICATE, line)?
            } else {
                self.certificate()?
            };
            command.args(
                files.flags(&format!("--cacert=@ca.crt --cert=@{name}.crt --key=@{name}.key")),
            );
        }
        Ok(command)
    }

    /// Runs a command of `quorate` that concerns the cluster.
    pub fn administer(&self, line: &str) -> Result<String> {
        output(&mut self.command(line)?)
    }

    /// Runs commands in the keyspace, which are separated by semicolons. Returns what the last one prints.
    pub fn run(&self, user: Option<&str>, lines: &str) -> Result<String> {
        let mut printed = String::new();
        for line in lines.split("; ") {
            let mut command = self.command(line)?;
            if self.keyspace != "default" {
                command.args(["--keyspace", self.keyspace]);
            }
            if let Some(user) = user {
                command.arg(format!("--user={user}:{user}"));
            }
            printed = output(&mut command)?;
        }
        Ok(printed)
    }

    /// Enables authentication, with root, and with alice, who may only use the keys that begin with `a`.
    pub fn enable_users(&self) -> Result<()> {
        let lines = "user add root:root; role add root; user grant-role root root; user add alice:alice; role add own; \
                     role grant-permission own readwrite a --prefix; user grant-role alice own; auth enable";
        self.run(None, lines).map(drop)
    }

    /// Returns what its clients need for TLS, if the members use that.
    pub fn connector(&self) -> Result<Option<Arc<Connector>>> {
        let Some(files) = &self.files else { return Ok(None) };
        Ok(Some(Arc::new(Connector::new(&files.client(Some(&self.certificate()?)))?)))
    }

    /// Connects to the keyspace at a member, and logs in if there is a user.
    pub fn connect(&self, member: usize, user: Option<&str>) -> Result<Connection> {
        let endpoint = &self.endpoints[member];
        let mut client = RUNTIME.block_on(async {
            let Some(tls) = self.connector()? else { return Client::new(endpoint) };
            Client::with_tls(&format!("https://{endpoint}"), tls)
        })?;
        if let Some(user) = user {
            client = client.with_token(Some(&RUNTIME.block_on(client.authenticate(user, user))?));
        }
        Ok(Connection { client })
    }

    /// Pauses a member, after the one that was paused before has continued. Later commands avoid it.
    pub fn pause(&mut self, member: usize) -> Result<()> {
        self.resume()?;
        self.paused = Some(member);
        self.cluster.servers[member].pause()
    }

    /// Lets the paused member continue.
    pub fn resume(&mut self) -> Result<()> {
        self.paused.take().map_or(Ok(()), |member| self.cluster.servers[member].resume())
    }

    /// Kills all members.
    pub fn kill(&mut self) -> Result<()> {
        self.cluster.servers.iter_mut().try_for_each(Server::kill)
    }

    /// Starts all members that were killed.
    pub fn restart(&mut self) -> Result<()> {
        self.cluster
            .servers
            .iter_mut()
            .filter(|server| !server.is_running())
            .try_for_each(Server::restart)
    }
}
