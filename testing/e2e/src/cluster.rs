//! A cluster of server processes on loopback.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::ports;
use crate::server::{Server, Settings};
use crate::tools::Program;

/// The members `m1`, `m2`, ... Dropping the cluster kills them and deletes their data.
#[derive(Debug)]
pub struct Cluster {
    /// The members, sorted by name.
    pub servers: Vec<Server>,
    program: Program,
    directory: TempDir,
}

impl Cluster {
    /// Starts a new cluster and waits until all members are ready.
    pub fn start(program: &Program, members: usize) -> Result<Self> {
        let mut cluster = Self::spawn(program, members)?;
        cluster.wait_ready()?;
        Ok(cluster)
    }

    /// Starts a new cluster without waiting.
    pub fn spawn(program: &Program, members: usize) -> Result<Self> {
        Self::spawn_as(program, members, |_| {}, |_| Ok(()))
    }

    /// Starts a new cluster without waiting. Before that, calls `prepare` for each member, for example to create its
    /// data directory.
    pub fn spawn_after(
        program: &Program,
        members: usize,
        prepare: impl Fn(&Settings) -> Result<()>,
    ) -> Result<Self> {
        Self::spawn_as(program, members, |_| {}, prepare)
    }

    /// Starts a new cluster without waiting. Before that, `change` can change the settings of each member.
    pub fn spawn_with(
        program: &Program,
        members: usize,
        change: impl FnMut(&mut Settings),
    ) -> Result<Self> {
        Self::spawn_as(program, members, change, |_| Ok(()))
    }

    /// Combines [`Cluster::spawn_with`] and [`Cluster::spawn_after`].
    pub fn spawn_as(
        program: &Program,
        members: usize,
        mut change: impl FnMut(&mut Settings),
        prepare: impl Fn(&Settings) -> Result<()>,
    ) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
        let mut all = Vec::new();
        for number in 1..=members {
            let name = format!("m{number}");
            let data_dir = directory.path().join(&name);
            let (client_port, peer_port) = (ports::free()?, ports::free()?);
            let mut settings = Settings {
                program: program.clone(),
                tls: false,
                name,
                client_port,
                peer_port,
                data_dir,
                initial_cluster: String::new(),
                existing: false,
                token: "e2e".to_owned(),
            };
            change(&mut settings);
            all.push(settings);
        }
        let initial = initial_cluster(&all);
        for settings in &mut all {
            settings.initial_cluster.clone_from(&initial);
            prepare(settings)?;
        }
        let servers = all.into_iter().map(Server::start).collect::<Result<Vec<_>>>()?;
        Ok(Self { servers, program: program.clone(), directory })
    }

    /// Waits until all running members are ready.
    pub fn wait_ready(&mut self) -> Result<()> {
        for server in self.servers.iter_mut().filter(|server| server.is_running()) {
            server.wait_ready()?;
        }
        Ok(())
    }

    /// Returns the settings for a new member that joins this cluster. `member add` must announce it first.
    pub fn joining(&self, name: &str) -> Result<Settings> {
        let mut settings = Settings {
            program: self.program.clone(),
            tls: false,
            name: name.to_owned(),
            client_port: ports::free()?,
            peer_port: ports::free()?,
            data_dir: self.directory.path().join(name),
            initial_cluster: String::new(),
            existing: true,
            token: "e2e".to_owned(),
        };
        let mut all: Vec<Settings> =
            self.servers.iter().map(|server| server.settings.clone()).collect();
        all.push(settings.clone());
        settings.initial_cluster = initial_cluster(&all);
        Ok(settings)
    }

    /// Returns the settings for a node that joins through the first running member. `flags` must contain the token.
    pub fn joining_node(&self, name: &str, flags: &[&str]) -> Result<Settings> {
        let member = self.servers.iter().find(|server| server.is_running());
        let join = format!("--join={}", member.context("no member runs")?.settings.peer_url());
        let program = self.program.clone().with(&[&join]).with(flags);
        Ok(Settings {
            program,
            initial_cluster: String::new(),
            existing: false,
            ..self.joining(name)?
        })
    }

    /// Starts a new member and adds it to this cluster.
    pub fn join(&mut self, settings: Settings) -> Result<&mut Server> {
        self.servers.push(Server::start(settings)?);
        self.servers.last_mut().context("a member was added")
    }

    /// Returns the endpoints of all members, separated by commas.
    #[must_use]
    pub fn endpoints(&self) -> String {
        self.servers.iter().map(|server| server.settings.endpoint()).collect::<Vec<_>>().join(",")
    }

    /// Returns the directory that contains the members' data directories. Tests may store other files there.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the path of a file in [`Cluster::directory`].
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Fails if the process of a running member has ended by itself.
    pub fn check_alive(&mut self) -> Result<()> {
        for server in &mut self.servers {
            if let Some(status) = server.exited()? {
                anyhow::bail!(
                    "{} ended with {status}:\n{}",
                    server.settings.name,
                    server.log_end()
                );
            }
        }
        Ok(())
    }
}

fn initial_cluster(all: &[Settings]) -> String {
    all.iter().map(|one| format!("{}={}", one.name, one.peer_url())).collect::<Vec<_>>().join(",")
}
