//! The processes of the members. They end with the demo.

use std::fs::File;
use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use client::Endpoint;
use daemon::STOP_WITH_STDIN_VARIABLE;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::exit::{Exit, Result};

/// How long the demo waits for a member to shut down before it kills it.
const GRACE: Duration = Duration::from_secs(3);

/// A digit selects a member.
const MEMBERS_MAX: usize = 9;

/// The state of a member's process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Process {
    Running,
    /// Stopped by SIGSTOP: its connections stay open, but it does not respond.
    Paused,
    /// Killed by the user or by the tour.
    Killed,
    /// Ended unexpectedly, with the exit code and the last line of its log.
    Ended(String),
}

/// All members. Dropping this kills their processes.
pub(crate) struct Members {
    members: Vec<Member>,
    program: PathBuf,
    initial_cluster: String,
    dir: TempDir,
}

#[derive(Clone, Copy)]
struct Ports {
    client: u16,
    peer: u16,
    consul: u16,
    dns: u16,
}

impl Ports {
    /// Finds the ports for this number of members.
    fn free(members: usize) -> Result<Vec<Self>> {
        let all = free_ports(4 * members)?;
        let (groups, _) = all.as_chunks();
        Ok(groups
            .iter()
            .map(|&[client, peer, consul, dns]| Self { client, peer, consul, dns })
            .collect())
    }
}

struct Member {
    name: String,
    ports: Ports,
    /// The token with which it joins, unless it is an initial member.
    token: Option<String>,
    child: Child,
    process: Process,
}

impl Members {
    /// Starts `count` members on free ports of the loopback interface.
    ///
    /// # Errors
    /// If there is no free port, or if the temporary directory or a process cannot be created.
    pub(crate) fn start(program: &Path, count: u8) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("quorate-demo-").tempdir().map_err(Exit::io)?;
        let named: Vec<_> = (1..=count)
            .zip(Ports::free(count.into())?)
            .map(|(number, ports)| (format!("n{number}"), ports))
            .collect();
        let urls: Vec<_> =
            named.iter().map(|(name, ports)| format!("{name}={}", url(ports.peer))).collect();
        let mut this = Self {
            members: Vec::new(),
            program: program.to_owned(),
            initial_cluster: urls.join(","),
            dir,
        };
        for (name, ports) in named {
            let child = this.spawn(&name, ports, None)?;
            let process = Process::Running;
            this.members.push(Member { name, ports, token: None, child, process });
        }
        Ok(this)
    }

    /// Starts one more member, unless there are nine.
    ///
    /// # Errors
    /// If there is no free port, or the process cannot be created.
    pub(crate) fn add(&mut self, token: &str) -> Result<()> {
        if self.len() < MEMBERS_MAX {
            let name = format!("n{}", self.len() + 1);
            let ports = Ports::free(1)?[0];
            let child = self.spawn(&name, ports, Some(token))?;
            let (token, process) = (Some(token.to_owned()), Process::Running);
            self.members.push(Member { name, ports, token, child, process });
        }
        Ok(())
    }

    fn spawn(&self, name: &str, ports: Ports, token: Option<&str>) -> Result<Child> {
        let failed = |e: std::io::Error| Exit::failed(format!("{}: {e}", self.program.display()));
        let log = File::options().create(true).append(true).open(self.log(name)).map_err(failed)?;
        let mut command = Command::new(&self.program);
        // These may be the settings of a real node, with its data directory and its backups.
        let is_setting = |name: &str| name.starts_with("QUORATE_") || name.starts_with("ETCD_");
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(is_setting) {
                command.env_remove(name);
            }
        }
        if self.program.file_name().is_none_or(|file| file != "etcd") {
            command.args(["start", "--listen-consul-urls", &url(ports.consul)]);
            command.args(["--listen-dns", &format!("127.0.0.1:{}", ports.dns)]);
        }
        let index = self.members.iter().take_while(|member| member.name != name).count();
        command.env("QUORATE_LOCALITY", ["zone=a", "zone=b", "zone=c"][index % 3]);
        let others = self.members.iter().filter(|member| member.name != name);
        let others: Vec<_> = others.map(|member| url(member.ports.peer)).collect();
        match token {
            Some(token) => {
                command.args(["--join", &others.join(",")]).env("QUORATE_JOIN_TOKEN", token)
            }
            None => command.args(["--initial-cluster", &self.initial_cluster]),
        };
        command
            .args(["--name", name])
            .arg("--data-dir")
            .arg(self.dir.path().join(name))
            .args(["--listen-client-urls", &url(ports.client)])
            .args(["--advertise-client-urls", &url(ports.client)])
            .args(["--listen-peer-urls", &url(ports.peer)])
            .args(["--initial-advertise-peer-urls", &url(ports.peer)])
            .env(STOP_WITH_STDIN_VARIABLE, "1")
            .stdin(Stdio::piped())
            .stdout(log.try_clone().map_err(failed)?)
            .stderr(log)
            .spawn()
            .map_err(failed)
    }

    fn log(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.log"))
    }

    /// Creates a directory for backups, which all members share, and which ends with the demo.
    ///
    /// # Errors
    /// If the directory cannot be created.
    pub(crate) fn create_backup_dir(&self) -> Result<PathBuf> {
        let dir = std::path::absolute(self.dir.path().join("backups")).map_err(Exit::io)?;
        std::fs::create_dir(&dir).map_err(Exit::io)?;
        Ok(dir)
    }

    /// The number of members, including those that are not running.
    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// The client addresses of the members, in order.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| format!("127.0.0.1:{}", member.ports.client)).collect()
    }

    /// The client addresses of the members that run.
    pub(crate) fn running_endpoints(&self) -> Vec<String> {
        let all = self.endpoints().into_iter().zip(&self.members);
        all.filter(|(_, member)| member.process == Process::Running)
            .map(|(address, _)| address)
            .collect()
    }

    /// Commands to try: two ask a running member for the service `web`, and one lists the keyspaces.
    pub(crate) fn hints(&self) -> Vec<String> {
        let running = self.members.iter().find(|member| member.process == Process::Running);
        let Some(Member { ports, .. }) = running else { return Vec::new() };
        vec![
            format!("curl '{}/v1/health/service/web?passing'", url(ports.consul)),
            format!("dig @127.0.0.1 -p {} +short web.service.consul SRV", ports.dns),
            format!("quorate --endpoints 127.0.0.1:{} keyspace list", ports.client),
        ]
    }

    /// The names and process states of the members, in order.
    pub(crate) fn processes(&self) -> impl Iterator<Item = (&str, &Process)> {
        self.members.iter().map(|member| (member.name.as_str(), &member.process))
    }

    /// Detects processes that have ended.
    pub(crate) fn reap(&mut self) {
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            if !matches!(member.process, Process::Running | Process::Paused) {
                continue;
            }
            if let Ok(Some(status)) = member.child.try_wait() {
                let status_text = match (status.code(), status.signal()) {
                    (Some(code), _) => format!("exit code {code}"),
                    (None, Some(signal)) => format!("signal {signal}"),
                    (None, None) => "unknown".into(),
                };
                let log = self.log(&self.members[index].name);
                let reason = last_line(&log)
                    .map_or(status_text.clone(), |line| format!("{status_text}: {line}"));
                self.members[index].process = Process::Ended(reason);
            }
        }
    }

    /// Kills a member with SIGKILL, so that it cannot write anything more.
    pub(crate) fn kill(&mut self, index: usize) {
        let member = &mut self.members[index];
        if matches!(member.process, Process::Running | Process::Paused) {
            let _may_be_gone = member.child.kill();
            let _reaped = member.child.wait();
            member.process = Process::Killed;
        }
    }

    /// Pauses a running member, and continues a paused one.
    pub(crate) fn pause_or_continue(&mut self, index: usize) {
        let member = &mut self.members[index];
        let (signal, then) = match member.process {
            Process::Running => (Signal::STOP, Process::Paused),
            Process::Paused => (Signal::CONT, Process::Running),
            Process::Killed | Process::Ended(_) => return,
        };
        if send(&member.child, signal) {
            member.process = then;
        }
    }

    /// Starts a member again with its data. Kills it first if it is running.
    ///
    /// # Errors
    /// If the process cannot be created.
    pub(crate) fn restart(&mut self, index: usize) -> Result<()> {
        self.kill(index);
        let Member { name, ports, token, .. } = &self.members[index];
        let child = self.spawn(name, *ports, token.as_deref())?;
        let member = &mut self.members[index];
        (member.child, member.process) = (child, Process::Running);
        Ok(())
    }

    /// Shuts down all members, and kills those that take too long.
    pub(crate) async fn end(mut self) {
        for member in &self.members {
            if matches!(member.process, Process::Running | Process::Paused) {
                send(&member.child, Signal::CONT);
                send(&member.child, Signal::TERM);
            }
        }
        let deadline = tokio::time::Instant::now() + GRACE;
        while tokio::time::Instant::now() < deadline {
            self.reap();
            let alive = |m: &Member| matches!(m.process, Process::Running | Process::Paused);
            if !self.members.iter().any(alive) {
                return;
            }
            tokio::time::sleep(super::TICK).await;
        }
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        (0..self.members.len()).for_each(|index| self.kill(index));
    }
}

fn send(child: &Child, signal: Signal) -> bool {
    // The system does not reuse the process id before `wait` has been called.
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| kill_process(pid, signal).is_ok())
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Finds free ports. All listeners stay open until the last port is found, so the ports differ.
fn free_ports(count: usize) -> Result<Vec<u16>> {
    let listeners = (0..count)
        .map(|_| TcpListener::bind(("127.0.0.1", 0)))
        .collect::<std::io::Result<Vec<_>>>()
        .map_err(Exit::io)?;
    listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?.port()))
        .collect::<std::io::Result<_>>()
        .map_err(Exit::io)
}

fn last_line(log: &Path) -> Option<String> {
    let text = std::fs::read_to_string(log).ok()?;
    text.lines().rev().find(|line| !line.trim().is_empty()).map(ToOwned::to_owned)
}

/// Parses the endpoint of a member.
///
/// # Errors
/// Never for a result of [`Members::endpoints`].
pub(crate) fn endpoint(text: &str) -> Result<Endpoint> {
    Endpoint::parse(text).map_err(Exit::failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_free_and_distinct() {
        let ports = free_ports(6).unwrap();
        let distinct: std::collections::BTreeSet<_> = ports.iter().collect();
        assert_eq!(distinct.len(), 6);
        assert!(TcpListener::bind(("127.0.0.1", ports[0])).is_ok());
    }

    #[test]
    fn a_missing_program_is_an_error() {
        assert!(Members::start(Path::new("/nonexistent/quorate"), 1).is_err());
    }
}
