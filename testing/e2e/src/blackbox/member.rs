//! A member: its process, disk, network address and clock.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};

use super::host::Helpers;
use super::net::{self, CLIENT_PORT, PEER_PORT, Slot};
use super::volume::Volume;
use crate::server::{Server, Settings, wait_for};
use crate::tools::Program;

/// The size of the page that a member shares with its shim, and the offsets of the fields; see `shim.c`.
const SHIM_BYTES: usize = 4_096;
const CLOCK_OFFSET_AT: u64 = 0;
const SYNC_MODE_AT: u64 = 8;
const MOVED_CLOCK_READS_AT: u64 = 16;
const FAILED_SYNCS_AT: u64 = 24;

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
    /// The process.
    pub server: Server,
    /// The program without the flags of a node that joins with a token.
    program: Program,
    page: File,
}

impl Member {
    /// Creates a member of a new cluster with `members` members. Does not start it.
    pub fn new(
        program: &Program,
        directory: &Path,
        helpers: &Helpers,
        slot: Slot,
        members: usize,
        has_tls: bool,
    ) -> Result<Self> {
        let name = format!("m{slot}");
        let page_path = directory.join(format!("{name}.page"));
        std::fs::write(&page_path, [0; SHIM_BYTES])?;
        let page = File::options().read(true).write(true).open(&page_path)?;
        let all: Vec<Slot> = (1..=members).collect();
        let volume = Volume::make(directory, &name, helpers)?;
        let namespace = net::nsenter_option(slot);
        let shim = format!("LD_PRELOAD={}", helpers.shim.display());
        let shared = format!("QUORATE_SHIM={}", page_path.display());
        let program = program.clone().under(&["nsenter", &namespace, "--", "env", &shim, &shared]);
        let log = directory.join(format!("{name}.log"));
        let settings = Settings {
            name,
            hosts: ["0.0.0.0".to_owned(), net::address(slot), net::proxy_address(slot)],
            initial_cluster: initial_cluster(&all, has_tls),
            tls: has_tls,
            ..Settings::new(&program, volume.data_dir(), CLIENT_PORT, PEER_PORT)
        };
        let server = Server::stopped(settings, log);
        Ok(Self { slot, volume, incarnation: Arc::default(), server, program, page })
    }

    /// From its next start on, the member joins an existing cluster.
    pub fn join_existing(&mut self, slots: &[Slot]) {
        self.server.settings.initial_cluster = initial_cluster(slots, self.server.settings.tls);
        self.server.settings.existing = true;
    }

    /// From its next start on, the member joins with a token, through the members in these slots.
    pub fn join_with_token(&mut self, slots: &[Slot], token: &str) {
        let urls: Vec<String> = slots
            .iter()
            .filter(|&&slot| slot != self.slot)
            .map(|&slot| net::peer_url(slot, self.server.settings.tls))
            .collect();
        let flags = [format!("--join={}", urls.join(",")), format!("--join-token={token}")];
        self.server.settings.initial_cluster.clear();
        self.server.settings.program = self.program.clone().with(&[&flags[0], &flags[1]]);
    }

    /// Starts the process.
    pub fn start(&mut self) -> Result<()> {
        self.incarnation.fetch_add(1, Ordering::SeqCst);
        self.server.restart()
    }

    /// Returns whether the process exists. It may be paused.
    pub fn runs(&mut self) -> Result<bool> {
        Ok(self.exited()?.is_none() && self.server.is_running())
    }

    /// Returns the exit status if the process has ended by itself. Each exit is reported once.
    pub fn exited(&mut self) -> Result<Option<ExitStatus>> {
        if self.server.exited()?.is_some() { self.kill() } else { Ok(None) }
    }

    /// Waits until the process ends by itself.
    pub async fn wait_exit(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let end = tokio::time::Instant::now() + timeout;
        loop {
            if let Some(status) = self.exited()? {
                return Ok(status);
            }
            ensure!(self.server.is_running(), "m{} does not run", self.slot);
            ensure!(tokio::time::Instant::now() < end, "m{} still runs", self.slot);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Sends SIGKILL and returns the exit status, or `None` if the process did not run.
    pub fn kill(&mut self) -> Result<Option<ExitStatus>> {
        self.server.kill_for_status()
    }

    /// Sends SIGSTOP and waits until the process has stopped.
    pub fn pause(&mut self) -> Result<()> {
        self.server.pause()?;
        wait_for("SIGSTOP", Duration::from_secs(2), || (self.state() == Some('T')).then_some(()))
    }

    /// Returns the state of the process in `/proc`: `T` if it is stopped.
    #[must_use]
    pub fn state(&self) -> Option<char> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.server.pid()?));
        // The format of the file: pid (name) state ...
        stat.ok()?.rsplit(") ").next()?.chars().next()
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
}

fn initial_cluster(slots: &[Slot], has_tls: bool) -> String {
    let one = |slot: &Slot| format!("m{slot}={}", net::peer_url(*slot, has_tls));
    slots.iter().map(one).collect::<Vec<_>>().join(",")
}
