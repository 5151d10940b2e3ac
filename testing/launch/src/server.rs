//! A server process.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::{http, ports};

/// The interval at which conditions are checked.
pub const POLL: Duration = Duration::from_millis(20);

/// The longest time that a member may take to stop.
const TERMINATION_MAX: Duration = Duration::from_secs(60);
/// The time within which a server must be ready.
pub const READY_SECONDS_MAX: u64 = 30;

/// The variable for the number of shards, and its value in tests. The default of a small machine would be one shard.
const SHARDS_VARIABLE: &str = "QUORATE_CORE_THREADS";
const SHARDS_IN_TESTS: usize = 3;

/// The number of lines of a log that error messages contain.
const LOG_LINES: usize = 15;

/// Waits until `condition` returns a value. Fails after `timeout`.
pub fn wait_for<T>(
    what: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> Option<T>,
) -> Result<T> {
    let end = Instant::now() + timeout;
    loop {
        if let Some(found) = condition() {
            return Ok(found);
        }
        ensure!(Instant::now() < end, "not within {} s: {what}", timeout.as_secs_f32());
        std::thread::sleep(POLL);
    }
}

/// A server program, and how to start it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    /// The executable.
    pub path: PathBuf,
    /// The subcommand that comes before etcd's flags: `start` for Quorate, none for etcd.
    pub subcommand: Option<&'static str>,
    /// Flags that only this program accepts.
    pub extra: Vec<String>,
    /// The words before the executable; see [`Program::under`].
    pub wrapper: Vec<String>,
}

impl Program {
    /// Returns the program at `path`, which is a real etcd or Quorate.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>, is_etcd: bool) -> Self {
        let subcommand = (!is_etcd).then_some("start");
        Self { path: path.into(), subcommand, extra: Vec::new(), wrapper: Vec::new() }
    }

    /// Like [`Program::new`], but Quorate has three shards unless `QUORATE_CORE_THREADS` or a flag sets another number. If this
    /// variable is empty, Quorate chooses the number itself.
    #[must_use]
    pub fn for_tests(path: impl Into<PathBuf>, is_etcd: bool) -> Self {
        let program = Self::new(path, is_etcd);
        if is_etcd {
            return program;
        }
        match std::env::var_os(SHARDS_VARIABLE) {
            None => program.under(&["env", &format!("{SHARDS_VARIABLE}={SHARDS_IN_TESTS}")]),
            Some(count) if count.is_empty() => program.under(&["env", "-u", SHARDS_VARIABLE]),
            Some(_) => program,
        }
    }

    /// Adds flags.
    #[must_use]
    pub fn with(mut self, flags: &[&str]) -> Self {
        self.extra.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self
    }

    /// Runs the program under a command that replaces itself with it, such as `env`, `taskset`, `prlimit` or `nsenter`.
    #[must_use]
    pub fn under(mut self, command: &[&str]) -> Self {
        self.wrapper.extend(command.iter().map(|word| (*word).to_owned()));
        self
    }

    /// Returns whether this program is a real etcd.
    #[must_use]
    pub fn is_etcd(&self) -> bool {
        self.subcommand.is_none()
    }
}

/// The settings of a member. They do not change when it restarts.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The program, with its additional flags.
    pub program: Program,
    /// Whether all URLs use TLS. The flags of the program must name the certificates.
    pub tls: bool,
    /// Whether its peer URL uses TLS, even if its client URL does not.
    pub peer_tls: bool,
    /// The name of the member.
    pub name: String,
    /// The addresses that the member listens on, advertises to clients, and advertises to peers.
    pub hosts: [String; 3],
    /// The port for clients.
    pub client_port: u16,
    /// A second port for clients, which uses TLS and is not advertised.
    pub tls_port: Option<u16>,
    /// The port for peers.
    pub peer_port: u16,
    /// The data directory.
    pub data_dir: PathBuf,
    /// etcd's `--initial-cluster`. It is empty for a node that joins with a token.
    pub initial_cluster: String,
    /// Whether the member joins an existing cluster (`--initial-cluster-state existing`).
    pub existing: bool,
    /// etcd's `--initial-cluster-token`.
    pub token: String,
}

impl Settings {
    /// Returns the settings of a member on loopback, without an initial cluster. It has the name of its directory.
    #[must_use]
    pub fn new(program: &Program, data_dir: PathBuf, client_port: u16, peer_port: u16) -> Self {
        Self {
            program: program.clone(),
            tls: false,
            peer_tls: false,
            name: data_dir.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            hosts: ["127.0.0.1"; 3].map(str::to_owned),
            client_port,
            tls_port: None,
            peer_port,
            data_dir,
            initial_cluster: String::new(),
            existing: false,
            // Tests search outputs for the token, so it must not occur in a hexadecimal id by chance.
            token: "token-of-the-tests".to_owned(),
        }
    }

    /// Moves all URLs to another [address on loopback](ports::host).
    pub fn use_host(&mut self, number: u8) {
        self.hosts.fill(ports::host(number).to_string());
    }

    /// Returns the endpoint of a keyspace that has this port, without a scheme.
    #[must_use]
    pub fn keyspace_endpoint(&self, port: u16) -> String {
        format!("{}:{port}", self.hosts[1])
    }

    /// Returns the client endpoint without a scheme.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("{}:{}", self.hosts[1], self.client_port)
    }

    /// Returns the peer URL.
    #[must_use]
    pub fn peer_url(&self) -> String {
        format!("{}://{}:{}", self.peer_scheme(), self.hosts[2], self.peer_port)
    }

    /// Returns the client URL.
    #[must_use]
    pub fn client_url(&self) -> String {
        format!("{}://{}", self.scheme(), self.endpoint())
    }

    fn scheme(&self) -> &'static str {
        if self.tls { "https" } else { "http" }
    }

    fn peer_scheme(&self) -> &'static str {
        if self.peer_tls { "https" } else { self.scheme() }
    }

    fn command(&self) -> Command {
        let mut command = Command::new("env");
        if cfg!(target_os = "linux") {
            // If this process is killed, the kernel also kills the server.
            command.args(["setpriv", "--pdeathsig", "KILL", "--"]);
        }
        command.args(&self.program.wrapper);
        // In a process group of its own, a stopped process stays stopped. The kernel continues the stopped processes
        // of a group when the parent of that group ends.
        command.process_group(0).arg(&self.program.path).args(self.program.subcommand);
        let listen = |scheme: &str, port: u16| format!("{scheme}://{}:{port}", self.hosts[0]);
        let mut clients = vec![listen(self.scheme(), self.client_port)];
        clients.extend(self.tls_port.map(|port| listen("https", port)));
        let state = if self.existing { "existing" } else { "new" };
        for (flag, value) in [
            ("--name", self.name.as_str()),
            ("--listen-client-urls", &clients.join(",")),
            ("--advertise-client-urls", &self.client_url()),
            ("--listen-peer-urls", &listen(self.peer_scheme(), self.peer_port)),
            ("--initial-advertise-peer-urls", &self.peer_url()),
            ("--initial-cluster", &self.initial_cluster),
            ("--initial-cluster-state", state),
            ("--initial-cluster-token", &self.token),
        ] {
            if !value.is_empty() {
                command.args([flag, value]);
            }
        }
        command.arg("--data-dir").arg(&self.data_dir).args(&self.program.extra);
        command
    }
}

/// A server. Dropping it kills the process.
#[derive(Debug)]
pub struct Server {
    /// The settings that the next start uses.
    pub settings: Settings,
    child: Option<Child>,
    /// The file with the output of the process.
    pub log: PathBuf,
}

impl Server {
    /// Returns a server that does not run before [`Server::restart`].
    #[must_use]
    pub fn stopped(settings: Settings, log: PathBuf) -> Self {
        Self { settings, child: None, log }
    }

    /// Starts the process. [`Server::wait_ready`] waits until it serves.
    pub fn start(settings: Settings) -> Result<Self> {
        let log = settings.data_dir.with_extension("log");
        let mut server = Self::stopped(settings, log);
        server.restart()?;
        Ok(server)
    }

    /// Starts the process again. Its log is appended to the same file.
    pub fn restart(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "{} still runs", self.settings.name);
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = self.settings.command();
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
        self.child = Some(child);
        Ok(())
    }

    /// Waits until `/health` reports that the member serves. Fails with the end of its log if the process ends, or
    /// after [`READY_SECONDS_MAX`].
    pub fn wait_ready(&mut self) -> Result<()> {
        let end = Instant::now() + Duration::from_secs(READY_SECONDS_MAX);
        loop {
            self.check_alive()?;
            if self.is_healthy() {
                return Ok(());
            }
            ensure!(
                Instant::now() < end,
                "{} is not ready:\n{}",
                self.settings.name,
                self.log_end()
            );
            std::thread::sleep(POLL);
        }
    }

    /// Returns whether `/health` reports `"health":"true"`.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        http_get_at(&self.settings.endpoint(), "/health", Duration::from_secs(2)).is_ok_and(
            |response| {
                response.starts_with("HTTP/1.1 200") && response.contains("\"health\":\"true\"")
            },
        )
    }

    /// Returns the exit status if the process has ended by itself.
    pub fn exited(&mut self) -> Result<Option<ExitStatus>> {
        match &mut self.child {
            Some(child) => Ok(child.try_wait()?),
            None => Ok(None),
        }
    }

    /// Fails with the end of its log if the process has ended by itself.
    pub fn check_alive(&mut self) -> Result<()> {
        let Some(status) = self.exited()? else { return Ok(()) };
        bail!("{} ended with {status}:\n{}", self.settings.name, self.log_end())
    }

    /// Waits until the process ends by itself, and returns its exit status.
    pub fn wait_exit(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let end = Instant::now() + timeout;
        loop {
            if let Some(status) = self.exited()? {
                self.child = None;
                return Ok(status);
            }
            ensure!(Instant::now() < end, "{} still runs:\n{}", self.settings.name, self.log_end());
            std::thread::sleep(POLL);
        }
    }

    /// Returns whether the process was started and not ended by this object. It may be paused.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the process ID.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns the ID that Linux has given to the thread of a shard.
    pub fn core_thread(&self, shard: usize) -> Result<u32> {
        self.thread(&format!("core-{shard}"))
    }

    /// The same for the thread with this name.
    pub fn thread(&self, wanted: &str) -> Result<u32> {
        let pid = self.pid().with_context(|| format!("{} does not run", self.settings.name))?;
        for task in std::fs::read_dir(format!("/proc/{pid}/task"))? {
            let task = task?;
            // Another thread may have ended meanwhile.
            let name = std::fs::read_to_string(task.path().join("comm")).unwrap_or_default();
            if name.trim_end() == wanted {
                return Ok(task.file_name().to_string_lossy().parse()?);
            }
        }
        bail!("{} has no thread {wanted}", self.settings.name)
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub fn kill(&mut self) -> Result<()> {
        self.kill_for_status().map(drop)
    }

    /// Like [`Server::kill`]. Returns the exit status, or `None` if the process did not run.
    pub fn kill_for_status(&mut self) -> Result<Option<ExitStatus>> {
        let Some(mut child) = self.child.take() else { return Ok(None) };
        child.kill()?;
        Ok(Some(child.wait()?))
    }

    /// Asks the process to stop (SIGTERM), and waits until it has ended without an error.
    pub fn terminate(&mut self) -> Result<()> {
        self.signal("TERM")?;
        let status = self.wait_exit(TERMINATION_MAX)?;
        ensure!(status.success(), "{} ended with {status}", self.settings.name);
        Ok(())
    }

    /// Sends SIGSTOP. The process stops, but its sockets stay open.
    pub fn pause(&mut self) -> Result<()> {
        self.signal("STOP")
    }

    /// Sends SIGCONT.
    pub fn resume(&mut self) -> Result<()> {
        self.signal("CONT")
    }

    /// The standard library can only send SIGKILL, so a shell sends the others.
    fn signal(&self, signal: &str) -> Result<()> {
        let pid = self.pid().with_context(|| format!("{} does not run", self.settings.name))?;
        let line = format!("kill -{signal} {pid}");
        ensure!(Command::new("sh").args(["-c", &line]).status()?.success(), "{line} failed");
        Ok(())
    }

    /// Deletes the data directory of a stopped member.
    pub fn wipe(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "{} still runs", self.settings.name);
        std::fs::remove_dir_all(&self.settings.data_dir)?;
        Ok(())
    }

    /// Returns the last lines of the log.
    #[must_use]
    pub fn log_end(&self) -> String {
        tail(&self.log, LOG_LINES)
    }

    /// Returns all lines of the log that contain `text`.
    #[must_use]
    pub fn log_with(&self, text: &str) -> Vec<String> {
        let all = tail(&self.log, usize::MAX);
        all.lines().filter(|line| line.contains(text)).map(str::to_owned).collect()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _gone_already = self.kill();
    }
}

fn tail(path: &Path, lines: usize) -> String {
    let text = std::fs::read(path)
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .unwrap_or_default();
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

/// Sends an HTTP/1.1 GET request to a port on loopback. Returns the response with its headers.
pub fn http_get(port: u16, path: &str, timeout: Duration) -> Result<String> {
    http_get_at(&format!("{}:{port}", Ipv4Addr::LOCALHOST), path, timeout)
}

/// Like [`http_get`], for an IP address with a port.
pub fn http_get_at(endpoint: &str, path: &str, timeout: Duration) -> Result<String> {
    let address: SocketAddr = endpoint.parse()?;
    let request = http::request("GET", path, &[("host", endpoint)], b"")?;
    Ok(http::call(address, request, timeout)?.to_string())
}

/// The unit of the times in `/proc`.
pub const TICK: Duration = Duration::from_millis(10);

/// Returns the CPU time that a process has used so far.
pub fn cpu_time(pid: u32) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(')').context("no name of the program")?;
    fields.split_whitespace().skip(11).take(2).map(|ticks| Ok(TICK * ticks.parse::<u32>()?)).sum()
}
