//! A member: its process, disk, network address and clock.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::host::Helpers;
use super::net::{self, CLIENT_PORT, PEER_PORT, Slot};
use super::volume::Volume;
use crate::server::wait_for;
use crate::tools::Program;

/// The size of the page that a member shares with its shim, and the offsets of the fields; see `shim.c`.
const SHIM_BYTES: usize = 4_096;
const CLOCK_OFFSET_AT: u64 = 0;
const SYNC_MODE_AT: u64 = 8;
const MOVED_CLOCK_READS_AT: u64 = 16;
const FAILED_SYNCS_AT: u64 = 24;
const LOG_LINES: usize = 20;

/// What `fsync` and `fdatasync` do in a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncMode {
    /// They sync.
    Normal,
    /// They fail with EIO.
    Fail,
    /// `fdatasync` returns success without syncing, like a disk that loses data in its cache.
    Skip,
}

/// A member. Its process ends at the latest when the run ends.
#[derive(Debug)]
pub struct Member {
    /// The slot of the member in the network.
    pub slot: Slot,
    /// The disk that holds the data directory.
    pub volume: Volume,
    /// Counts the starts of the process. The clients read this counter.
    pub incarnation: Arc<AtomicU32>,
    program: Program,
    shim: PathBuf,
    page: File,
    page_path: PathBuf,
    log: PathBuf,
    initial_cluster: String,
    existing: bool,
    /// The flags of a node that joins with a token.
    join: Vec<String>,
    child: Option<Child>,
}

impl Member {
    /// Creates a member of a new cluster with `members` members. Does not start it.
    pub fn new(
        program: &Program,
        directory: &Path,
        helpers: &Helpers,
        slot: Slot,
        members: usize,
    ) -> Result<Self> {
        let name = format!("m{slot}");
        let page_path = directory.join(format!("{name}.page"));
        std::fs::write(&page_path, [0; SHIM_BYTES])?;
        let page = File::options().read(true).write(true).open(&page_path)?;
        let all: Vec<Slot> = (1..=members).collect();
        Ok(Self {
            slot,
            volume: Volume::make(directory, &name, helpers)?,
            incarnation: Arc::default(),
            program: program.clone(),
            shim: helpers.shim.clone(),
            page,
            page_path,
            log: directory.join(format!("{name}.log")),
            initial_cluster: initial_cluster(&all),
            existing: false,
            join: Vec::new(),
            child: None,
        })
    }

    /// From its next start on, the member joins an existing cluster.
    pub fn join_existing(&mut self, slots: &[Slot]) {
        self.initial_cluster = initial_cluster(slots);
        self.existing = true;
    }

    /// From its next start on, the member joins with a token, through the members in these slots.
    pub fn join_with_token(&mut self, slots: &[Slot], token: &str) {
        let urls: Vec<String> = slots
            .iter()
            .filter(|&&slot| slot != self.slot)
            .map(|&slot| net::peer_url(slot))
            .collect();
        self.initial_cluster.clear();
        self.join = vec![format!("--join={}", urls.join(",")), format!("--token={token}")];
    }

    /// Starts the process.
    pub fn start(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "m{} still runs", self.slot);
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = self.command();
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.incarnation.fetch_add(1, Ordering::SeqCst);
        self.child = Some(command.spawn().with_context(|| format!("cannot start {command:?}"))?);
        Ok(())
    }

    fn command(&self) -> Command {
        let slot = self.slot;
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", net::namespace(slot))).arg("--");
        command.args(["setpriv", "--pdeathsig", "KILL", "--"]);
        command.arg(&self.program.path).args(self.program.subcommand);
        let client = format!("http://{}", net::endpoint(slot));
        let state = if self.existing { "existing" } else { "new" };
        for (flag, value) in [
            ("--name", format!("m{slot}")),
            ("--listen-client-urls", format!("http://0.0.0.0:{CLIENT_PORT}")),
            ("--advertise-client-urls", client),
            ("--listen-peer-urls", format!("http://0.0.0.0:{PEER_PORT}")),
            ("--initial-advertise-peer-urls", net::peer_url(slot)),
            ("--initial-cluster", self.initial_cluster.clone()),
            ("--initial-cluster-state", state.to_owned()),
            ("--initial-cluster-token", "blackbox".to_owned()),
        ] {
            if !value.is_empty() {
                command.arg(flag).arg(value);
            }
        }
        command.args(&self.join);
        command.arg("--data-dir").arg(self.volume.data_dir()).args(&self.program.extra);
        command.env("LD_PRELOAD", &self.shim).env("QUORATE_SHIM", &self.page_path);
        // In a process group of its own, a stopped process stays stopped. The kernel continues the stopped processes
        // of a group when the parent of that group ends.
        command.process_group(0);
        command
    }

    /// Returns whether the process exists. It may be paused.
    pub fn runs(&mut self) -> Result<bool> {
        Ok(self.exited()?.is_none() && self.child.is_some())
    }

    /// Returns the exit status if the process has ended by itself. Each exit is reported once.
    pub fn exited(&mut self) -> Result<Option<ExitStatus>> {
        let Some(child) = &mut self.child else { return Ok(None) };
        let status = child.try_wait()?;
        if status.is_some() {
            self.child = None;
        }
        Ok(status)
    }

    /// Waits until the process ends by itself.
    pub async fn wait_exit(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let end = tokio::time::Instant::now() + timeout;
        loop {
            if let Some(status) = self.exited()? {
                return Ok(status);
            }
            ensure!(self.child.is_some(), "m{} does not run", self.slot);
            ensure!(tokio::time::Instant::now() < end, "m{} still runs", self.slot);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Sends SIGKILL and returns the exit status, or `None` if the process did not run.
    pub fn kill(&mut self) -> Result<Option<ExitStatus>> {
        let Some(mut child) = self.child.take() else { return Ok(None) };
        child.kill()?;
        Ok(Some(child.wait()?))
    }

    /// Sends SIGSTOP and waits until the process has stopped.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        wait_for("SIGSTOP", Duration::from_secs(2), || (self.state() == Some('T')).then_some(()))
    }

    /// Returns the state of the process in `/proc`: `T` if it is stopped.
    #[must_use]
    pub fn state(&self) -> Option<char> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.as_ref()?.id()));
        // The format of the file: pid (name) state ...
        stat.ok()?.rsplit(") ").next()?.chars().next()
    }

    /// Sends SIGCONT.
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.child.as_ref().with_context(|| format!("m{} does not run", self.slot))?;
        let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw).context("a process id")?;
        Ok(kill_process(pid, signal)?)
    }

    /// Moves the wall clock of the process. This also applies after a restart.
    pub fn move_clock(&self, offset_ns: i64) -> Result<()> {
        Ok(self.page.write_all_at(&offset_ns.to_le_bytes(), CLOCK_OFFSET_AT)?)
    }

    /// Changes what syncs do from now on.
    pub fn set_sync_mode(&self, mode: SyncMode) -> Result<()> {
        let mode: u64 = match mode {
            SyncMode::Normal => 0,
            SyncMode::Fail => 1,
            SyncMode::Skip => 2,
        };
        Ok(self.page.write_all_at(&mode.to_le_bytes(), SYNC_MODE_AT)?)
    }

    /// Returns how often the process has read its wall clock while that was moved.
    pub fn moved_clock_reads(&self) -> Result<u64> {
        self.counter(MOVED_CLOCK_READS_AT)
    }

    /// Returns how many syncs did not sync because of [`SyncMode`].
    pub fn failed_syncs(&self) -> Result<u64> {
        self.counter(FAILED_SYNCS_AT)
    }

    fn counter(&self, at: u64) -> Result<u64> {
        let mut bytes = [0; 8];
        self.page.read_exact_at(&mut bytes, at)?;
        Ok(u64::from_le_bytes(bytes))
    }

    /// Copies the complete log of the process.
    pub fn copy_log(&self, to: &Path) -> Result<()> {
        Ok(std::fs::copy(&self.log, to).map(drop)?)
    }

    /// Returns the last lines of the log.
    #[must_use]
    pub fn log_end(&self) -> String {
        let bytes = std::fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }
}

fn initial_cluster(slots: &[Slot]) -> String {
    let one = |slot: &Slot| format!("m{slot}={}", net::peer_url(*slot));
    slots.iter().map(one).collect::<Vec<_>>().join(",")
}
