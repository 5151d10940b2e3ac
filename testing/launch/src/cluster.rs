//! A cluster of server processes on loopback.

use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::ports;
use crate::server::{Program, Server, Settings};

/// Returns a function for [`Cluster::spawn_with`] that gives each member its own [host](ports::host), from `first` on. All members
/// can then open the port of a keyspace.
pub fn own_hosts(first: u8) -> impl FnMut(&mut Settings) {
    let mut next = first;
    move |settings| {
        settings.use_host(next);
        next += 1;
    }
}

/// The members `m1`, `m2`, ... Dropping the cluster kills them and deletes their data.
#[derive(Debug)]
pub struct Cluster {
    /// The members, sorted by name.
    pub servers: Vec<Server>,
    program: Program,
    directory: PathBuf,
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
        change: impl FnMut(&mut Settings),
        prepare: impl Fn(&Settings) -> Result<()>,
    ) -> Result<Self> {
        Self::spawn_in(&std::env::temp_dir(), program, members, change, prepare)
    }

    /// Like [`Cluster::spawn_as`], with the data in a new directory inside of `parent`.
    pub fn spawn_in(
        parent: &Path,
        program: &Program,
        members: usize,
        mut change: impl FnMut(&mut Settings),
        prepare: impl Fn(&Settings) -> Result<()>,
    ) -> Result<Self> {
        let directory = new_directory(parent)?;
        let mut cluster = Self { servers: Vec::new(), program: program.clone(), directory };
        let settings = |number| cluster.settings(&format!("m{number}"));
        let mut all = (1..=members).map(settings).collect::<Result<Vec<_>>>()?;
        all.iter_mut().for_each(&mut change);
        let initial = initial_cluster(&all);
        for settings in &mut all {
            settings.initial_cluster.clone_from(&initial);
            prepare(settings)?;
        }
        cluster.servers = all.into_iter().map(Server::start).collect::<Result<_>>()?;
        Ok(cluster)
    }

    fn settings(&self, name: &str) -> Result<Settings> {
        Ok(Settings::new(&self.program, self.file(name), ports::free()?, ports::free()?))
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
        let mut settings = Settings { existing: true, ..self.settings(name)? };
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
        Ok(Settings { program, ..self.settings(name)? })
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
        &self.directory
    }

    /// Returns the path of a file in [`Cluster::directory`].
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Fails if the process of a running member has ended by itself.
    pub fn check_alive(&mut self) -> Result<()> {
        self.servers.iter_mut().try_for_each(Server::check_alive)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.servers.clear();
        let _left_behind_at_worst = std::fs::remove_dir_all(&self.directory);
    }
}

fn new_directory(parent: &Path) -> Result<PathBuf> {
    std::fs::create_dir_all(parent)?;
    // A random number, so that no cluster gets the path of an earlier one.
    let number = RandomState::new().hash_one(std::process::id()) >> 32;
    let path = std::path::absolute(parent.join(format!("quorate-cluster-{number:08x}")))?;
    std::fs::create_dir(&path).with_context(|| path.display().to_string())?;
    Ok(path)
}

fn initial_cluster(all: &[Settings]) -> String {
    all.iter().map(|one| format!("{}={}", one.name, one.peer_url())).collect::<Vec<_>>().join(",")
}
