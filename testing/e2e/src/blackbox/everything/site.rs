//! What all activities share: the settings of the nodes, the certificates, commands and connections, and the end of the run.

use std::fs::{self, File};
use std::io::Write as _;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use ::net::tls::Connector;
use anyhow::{Context, Result, bail, ensure};
use tokio::sync::RwLock;

use super::progress::Progress;
use crate::blackbox::net::{self, CLIENT_PORT, OWN_ADDRESS, PEER_PORT, Slot};
use crate::blackbox::volume::Volume;
use crate::certificates::Files;
use crate::follow::{Connection, RUNTIME};
use crate::rpc::Client;
use crate::server::{Server, Settings};
use crate::shell::command;
use crate::tools::Program;

/// The keyspace of the guards and the services.
pub const APPS: &str = "apps";
/// The port of Consul's HTTP API on each member.
pub const CONSUL_PORT: u16 = 8501;
/// The port for DNS on each member.
pub const DNS_PORT: u16 = 8600;
/// The port at which the standby serves `/livez` without TLS.
pub const HEALTH_PORT: u16 = 2390;
/// The directory with the backups, in that of the run.
pub const BACKUPS: &str = "backups";
/// The file with the key of the backups, beside the certificates.
pub const BACKUP_KEY: &str = "backup.key";
/// The certificate of the clients that log in with a password. No user has this name.
pub const NO_USER: &str = "alice";

/// The caches and the history of the console are small, so they are full early in a run.
const NODE_FLAGS: &str = "--trusted-ca-file=@ca.crt --client-cert-auth --peer-trusted-ca-file=@ca.crt --peer-client-cert-auth \
                          --bcrypt-cost=4 --memory-bytes=256MiB --console-history=5m --corrupt-check-time=2m";
/// The time for which an activity retries a call. Faults continue meanwhile.
const RETRIES_MAX: Duration = Duration::from_secs(5 * 60);
/// Longer than half of a step, and than the usual delay of an upload.
const NEAR: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The cluster and its standby, as their users see them.
pub struct Site {
    /// The certificates, keys and passwords.
    pub files: Files,
    /// The directory for the results.
    pub out: PathBuf,
    /// Determines the choices of the activities.
    pub seed: u64,
    /// What the activities have done.
    pub progress: Progress,
    /// Each step holds this lock for writing. So no fault occurs while an activity holds it for reading.
    pub calm: RwLock<()>,
    directory: PathBuf,
    members: usize,
    is_over: AtomicBool,
    failures: Mutex<Vec<String>>,
    /// When each step with a full disk has begun, and when it has ended.
    full_disks: Mutex<Vec<Instant>>,
}

impl Site {
    /// Creates the certificates and the directories.
    pub fn new(directory: &Path, out: PathBuf, members: usize, seed: u64) -> Result<Self> {
        fs::create_dir_all(&out).with_context(|| out.display().to_string())?;
        fs::create_dir(directory.join(BACKUPS))?;
        let files = Files::new()?;
        files.issue("root", &[])?;
        files.issue_for_keyspace("apiserver", "default")?;
        fs::write(files.path("tokens"), "admin,admin,1,system:masters\n")?;
        fs::write(files.path("password"), "root\n")?;
        fs::write(files.path(BACKUP_KEY), format!("{seed:064x}\n"))?;
        Ok(Self {
            files,
            out,
            seed,
            progress: Progress::default(),
            calm: RwLock::default(),
            directory: directory.to_owned(),
            members,
            is_over: AtomicBool::new(false),
            failures: Mutex::default(),
            full_disks: Mutex::default(),
        })
    }

    /// Issues the certificate of a node, and adds its flags to the program.
    fn node_program(
        &self,
        program: &Program,
        name: &str,
        hosts: &[&str],
        flags: &str,
    ) -> Result<Program> {
        self.files.issue(name, hosts)?;
        let mut program = program.clone();
        program.extra.extend(self.files.flags(&format!(
            "{NODE_FLAGS} --cert-file=@{name}.crt --key-file=@{name}.key --peer-cert-file=@{name}.crt --peer-key-file=@{name}.key {flags}"
        )));
        Ok(program)
    }

    /// Returns the program of each member.
    pub fn member_programs(&self, program: &Program) -> Result<Vec<Program>> {
        let of_member = |slot| {
            let address = net::address(slot);
            let flags = format!(
                "--listen-consul-urls=https://{address}:{CONSUL_PORT} --listen-dns={address}:{DNS_PORT} --consul-keyspace={APPS}"
            );
            self.node_program(
                program,
                &format!("m{slot}"),
                &[&address, &net::proxy_address(slot)],
                &flags,
            )
        };
        self.slots().map(of_member).collect()
    }

    /// Starts the only node of the standby cluster, in the run's own namespace.
    pub fn start_standby(&self, program: &Program, volume: &Volume) -> Result<Server> {
        let flags = format!("--listen-metrics-urls=http://{OWN_ADDRESS}:{HEALTH_PORT}");
        let program = self.node_program(program, "standby", &[OWN_ADDRESS], &flags)?;
        let settings = Settings {
            name: "standby".to_owned(),
            tls: true,
            hosts: [OWN_ADDRESS; 3].map(str::to_owned),
            ..Settings::new(&program, volume.data_dir(), CLIENT_PORT, PEER_PORT)
        };
        let mut server = Server::stopped(settings, self.directory.join("standby.log"));
        server.restart()?;
        Ok(server)
    }

    /// Enables users and backups, lets `default` split, and creates [`APPS`].
    pub fn set_up(&self) -> Result<()> {
        let lines = [
            "user add root:root",
            "user grant-role root root",
            "user add apiserver --no-password",
            "user grant-role apiserver root",
            "auth enable",
            "keyspace update default --split=always --range-bytes=256KiB",
            &format!(
                "backup enable file://{} --encryption-key=@{BACKUP_KEY} --retention=3m",
                self.backups().display()
            ),
            // The services, the counters and their locks are in three ranges.
            &format!(
                "keyspace create {APPS} --root-password=root --split-at=c,l --auto-compaction=5m --accept-unscoped-certificates \
                 --publish-dns --check-networks={OWN_ADDRESS}/32"
            ),
            &format!("user add app:secret --keyspace={APPS}"),
            &format!("role add app --keyspace={APPS}"),
            &format!("role grant-permission app readwrite / z --keyspace={APPS}"),
            &format!("user grant-role app app --keyspace={APPS}"),
        ];
        lines.iter().try_for_each(|line| self.ensure(line, &["already exists"]))
    }

    /// Returns the directory with the backups.
    #[must_use]
    pub fn backups(&self) -> PathBuf {
        self.directory.join(BACKUPS)
    }

    /// Returns the slots of all members.
    #[must_use]
    pub fn slots(&self) -> RangeInclusive<Slot> {
        1..=self.members
    }

    /// Returns the client URLs of all members, separated by commas.
    #[must_use]
    pub fn urls(&self) -> String {
        self.slots().map(url).collect::<Vec<_>>().join(",")
    }

    /// Returns what a client with this certificate needs for TLS.
    pub fn connector(&self, certificate: &str) -> Result<Arc<Connector>> {
        Ok(Arc::new(Connector::new(&self.files.client(Some(certificate)))?))
    }

    /// Returns a new connection to a keyspace at a URL.
    pub fn connect_as(&self, certificate: &str, url: &str, keyspace: &str) -> Result<Connection> {
        let _entered = RUNTIME.enter();
        let certificate = self.files.for_keyspace(certificate, keyspace)?;
        let client = Client::with_tls(url, self.connector(&certificate)?)?;
        Ok(Connection { client: client.with_keyspace(keyspace) })
    }

    /// Returns a new connection to a keyspace at a member, as its user `root`.
    pub fn connect(&self, slot: Slot, keyspace: &str) -> Result<Connection> {
        self.connect_as("root", &url(slot), keyspace)
    }

    /// Runs a command of `quorate` as `root`. In the line, `@` is the directory of the certificates.
    pub fn run_at(&self, urls: &str, line: &str) -> Result<String> {
        let root = self.files.for_command("root", line)?;
        let words = self
            .files
            .flags(&format!("{line} --cacert=@ca.crt --cert=@{root}.crt --key=@{root}.key"));
        printed(&mut command(urls, &words.join(" "))?)
    }

    /// Like [`Site::run_at`], at the members.
    pub fn run(&self, line: &str) -> Result<String> {
        self.run_at(&self.urls(), line)
    }

    /// Retries a command until it succeeds, or fails with one of the texts in `done` because an earlier attempt has had its effect.
    pub fn ensure_at(&self, urls: &str, line: &str, done: &[&str]) -> Result<()> {
        self.persist(line, || match self.run_at(urls, line) {
            Err(error) if !done.iter().any(|text| error.to_string().contains(text)) => Err(error),
            _ => Ok(()),
        })
    }

    /// Like [`Site::ensure_at`], at the members.
    pub fn ensure(&self, line: &str, done: &[&str]) -> Result<()> {
        self.ensure_at(&self.urls(), line, done)
    }

    /// Retries an attempt until it succeeds, and notes its errors in the journal. An answer that must be right at once is checked
    /// outside of the attempt, because a retry would hide a wrong one.
    pub fn persist<T>(&self, what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        let end = Instant::now() + RETRIES_MAX;
        let mut last = String::new();
        loop {
            let error = match attempt() {
                Ok(found) => return Ok(found),
                Err(error) => format!("{error:#}"),
            };
            if error != last {
                self.note(&format!("retries {what}: {error}"));
            }
            ensure!(!self.has_failed(), "the run has failed, so this is given up: {what}: {error}");
            ensure!(Instant::now() < end, "not within {RETRIES_MAX:?}: {what}: {error}");
            last = error;
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    /// Like [`Site::persist`], with a connection to each member in turn.
    pub fn at_any_member<T>(
        &self,
        what: &str,
        keyspace: &str,
        mut attempt: impl FnMut(&Connection) -> Result<T>,
    ) -> Result<T> {
        let mut turn = usize::try_from(self.progress.elapsed().as_secs())?;
        self.persist(&format!("{what} in {keyspace}"), || {
            turn += 1;
            attempt(&self.connect(1 + turn % self.members, keyspace)?)
        })
    }

    /// Returns the file with the steps, the rounds and the retried errors.
    #[must_use]
    pub fn journal(&self) -> PathBuf {
        self.out.join("journal.log")
    }

    /// Adds a line to the journal. Its time can be compared with the logs of the nodes.
    pub fn note(&self, text: &str) {
        let time = humantime::format_rfc3339_millis(SystemTime::now());
        let line = format!("{time} {}\n", text.replace('\n', " | "));
        let file = File::options().create(true).append(true).open(self.journal());
        if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
            println!("blackbox: cannot write the journal: {error}");
        }
    }

    /// Stores what an operator would look at after a failure.
    pub fn describe(&self) -> Result<()> {
        let mut file = File::create(self.out.join("status.txt"))?;
        let lines = [
            "status --all",
            "keyspace list",
            "range list",
            "job list --all",
            "backup status",
            "events",
        ];
        for urls in [self.urls(), standby_url()] {
            for line in lines {
                let text = self.run_at(&urls, line).unwrap_or_else(|error| format!("{error:#}"));
                writeln!(file, "$ quorate --endpoints {urls} {line}\n{text}\n")?;
            }
        }
        Ok(())
    }

    /// Records that a step with a full disk begins or ends.
    pub fn note_full_disk(&self) {
        self.full_disks.lock().unwrap_or_else(PoisonError::into_inner).push(Instant::now());
    }

    /// Returns whether a disk was full in this period, or near it. A keyspace then gives up the history that its backup still needs.
    pub fn had_full_disk(&self, from: Instant, to: Instant) -> bool {
        let times = self.full_disks.lock().unwrap_or_else(PoisonError::into_inner);
        times.iter().any(|&time| from <= time + NEAR && time <= to + NEAR)
    }

    /// Waits for this time, or until the run is over.
    pub fn pause(&self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end && !self.is_over() {
            std::thread::sleep(RETRY_PAUSE.min(time));
        }
    }

    /// Lets the activities begin no further round.
    pub fn end(&self) {
        self.is_over.store(true, Ordering::SeqCst);
    }

    /// Returns whether the activities must begin no further round.
    pub fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst)
    }

    /// Ends the run with an error. The other activities then give up their retries, so only the first error is a cause for certain.
    pub fn fail(&self, error: &anyhow::Error) {
        self.note(&format!("FAILED: {error:#}"));
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        if failures.is_empty() || format!("{error:#}").contains("VIOLATION") {
            failures.push(format!("{error:#}"));
        }
        self.end();
    }

    /// Returns the first error, and all later violations.
    pub fn failures(&self) -> Vec<String> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether the run has an error.
    pub fn has_failed(&self) -> bool {
        !self.failures().is_empty()
    }
}

/// Returns the client URL of a member.
#[must_use]
pub fn url(slot: Slot) -> String {
    format!("https://{}", net::endpoint(slot))
}

/// Returns the client URL of the standby.
#[must_use]
pub fn standby_url() -> String {
    format!("https://{OWN_ADDRESS}:{CLIENT_PORT}")
}

/// Returns the output of a command. An error has only what the command has printed, so its arguments cannot match an expected text.
fn printed(command: &mut Command) -> Result<String> {
    let output = command.stdin(std::process::Stdio::null()).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        bail!("{text}{}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(text.trim().to_owned())
}
