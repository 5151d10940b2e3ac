//! The options with which nodes need no command of an operator: the node set, the password of `root`, and the target of backups.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use admin::setup;
use node::retry::{self, Backoff};
use node::{Handle, NodeSet, Problem, ProblemKind};
use proto::quorate::v1::{BackupLocation, BackupPolicy};
use server::{Sockets, WaitingServer};
use text::shell;

use crate::error::{DaemonError, Result};
use crate::{Flags, StartConfig};

/// The pauses after a failed attempt.
const AUTHENTICATION_BACKOFF: Backoff = Backoff::constant(Duration::from_millis(200));
pub(crate) const BACKUP_BACKOFF: Backoff = Backoff::constant(Duration::from_secs(5));

/// How often the log repeats an unchanged reason for waiting.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) const STARTING: &str = "this node is starting";

fn secret(flag: &str, path: &Path) -> std::result::Result<String, String> {
    text::file::secret(path).map_err(|error| format!("--{flag} {}: {error}", path.display()))
}

/// An empty path is an error, because it comes from a script whose variable is not set, and the node would serve without a password.
pub(crate) fn root_password_file(flags: &Flags) -> std::result::Result<Option<PathBuf>, String> {
    match flags.root_password_file.as_deref() {
        Some("") => Err("--root-password-file is empty: name a file, or omit it".to_owned()),
        given => Ok(given.map(PathBuf::from)),
    }
}

pub(crate) fn node_set(flags: &Flags) -> std::result::Result<Option<NodeSet>, String> {
    let (pattern, expected, file) =
        match (&flags.peers, flags.expected_nodes, &flags.cluster_secret_file) {
            (None, None, None) => return Ok(None),
            (Some(pattern), Some(expected), Some(file)) => (pattern, expected, file),
            _ => {
                return Err("--peers, --expected-nodes and --cluster-secret-file need each other"
                    .to_owned());
            }
        };
    let conflicts = [
        ("initial-cluster", &flags.initial_cluster),
        ("initial-cluster-state", &flags.initial_cluster_state),
        ("initial-advertise-peer-urls", &flags.initial_advertise_peer_urls),
        ("join", &flags.join),
        ("discovery-srv", &flags.discovery_srv),
        ("discovery-token", &flags.discovery_token),
        // A node must have all its data, or none.
        ("wal-dir", &flags.wal_dir),
    ];
    if let Some((flag, _)) = conflicts.iter().find(|(_, value)| value.is_some()) {
        return Err(format!("--peers cannot be used with --{flag}: omit one of them"));
    }
    let secret = secret("cluster-secret-file", Path::new(file))?;
    NodeSet::new(
        flags.name.as_deref().unwrap_or_default(),
        pattern,
        expected.into(),
        secret.as_bytes(),
    )
    .map(Some)
}

/// Tells the log and the health checks why a node does not serve clients. With the options of etcd it only logs, so that all
/// ports stay closed.
pub(crate) struct Waiting {
    server: Option<WaitingServer>,
    reason: RefCell<String>,
    logged_at: Cell<Instant>,
}

impl Waiting {
    pub(crate) fn start(config: &StartConfig, sockets: &Sockets) -> Result<Self> {
        let mut server = None;
        let node = &config.node;
        let awaits_init = crate::node_config(config).needs_init() && !node.has_data();
        if node.set.is_some() || awaits_init || config.root_password_file.is_some() {
            server = Some(WaitingServer::start(sockets, STARTING).map_err(DaemonError::io)?);
        }
        Ok(Self { server, reason: RefCell::default(), logged_at: Cell::new(Instant::now()) })
    }

    pub(crate) fn because(&self, reason: &str) {
        if let Some(server) = &self.server {
            server.set_reason(reason);
        }
        let is_new = self.reason.replace(reason.to_owned()) != reason;
        if reason != STARTING && (is_new || self.logged_at.get().elapsed() >= REMINDER_INTERVAL) {
            self.logged_at.set(Instant::now());
            tracing::warn!(reason, "not serving clients");
        }
    }
}

/// The hash of the password in `--root-password-file`.
pub(crate) fn root_hash(config: &StartConfig) -> Result<Option<String>> {
    let Some(path) = &config.root_password_file else { return Ok(None) };
    let password = secret("root-password-file", path).map_err(DaemonError::failed)?;
    let hash = setup::hash_password(&password, config.server.api.auth.bcrypt_cost);
    hash.map(Some).map_err(|failure| {
        DaemonError::failed(format!("--root-password-file: {}", failure.message))
    })
}

/// Returns when authentication is enabled.
pub(crate) async fn enable_authentication(handle: &Handle, root_hash: &str, waiting: &Waiting) {
    let enable = || setup::enable_authentication(handle, root_hash);
    retry::forever(AUTHENTICATION_BACKOFF, enable, |failure| {
        waiting.because(&format!("authentication is not enabled yet: {}", failure.message));
    })
    .await;
}

/// The target that the options name for the backups of the cluster.
#[derive(Clone, Debug)]
pub(crate) struct BackupOptions {
    pub(crate) location: BackupLocation,
    policy: BackupPolicy,
}

impl BackupOptions {
    pub(crate) fn read(flags: &Flags) -> std::result::Result<Option<Self>, String> {
        let Some(url) = flags.backup_url.clone() else {
            let others = [
                &flags.backup_encryption_key,
                &flags.backup_credentials,
                &flags.backup_interval,
                &flags.backup_retention,
            ];
            if others.iter().any(|value| value.is_some()) {
                return Err(
                    "the key, credentials, interval and retention of backups need --backup-url"
                        .to_owned(),
                );
            }
            return Ok(None);
        };
        let path = |given: &Option<String>| {
            let path = given
                .as_ref()
                .map(std::path::absolute)
                .transpose()
                .map_err(|error| format!("a file for backups: {error}"))?;
            Ok::<_, String>(path.unwrap_or_default().display().to_string())
        };
        // In a policy, 0 keeps the present value.
        let ms = |flag: &str, given: &Option<String>| {
            let Some(text) = given else { return Ok(0) };
            let ms =
                keyspace::parse_age(text).and_then(|time| u64::try_from(time.as_millis()).ok());
            ms.filter(|&ms| ms > 0).ok_or_else(|| {
                format!("--{flag}: expected a duration above 0, such as 500ms, 12h or 30d")
            })
        };
        let location = BackupLocation {
            url,
            key_file: path(&flags.backup_encryption_key)?,
            credentials_file: path(&flags.backup_credentials)?,
            ..BackupLocation::default()
        };
        let policy = BackupPolicy {
            interval_ms: ms("backup-interval", &flags.backup_interval)?,
            retention_s: ms("backup-retention", &flags.backup_retention)?.div_ceil(1000),
            ..BackupPolicy::default()
        };
        Ok(Some(Self { location, policy }))
    }

    /// The words with which a command in a shell names this target.
    pub(crate) fn arguments(&self) -> String {
        let BackupLocation { url, credentials_file, key_file, .. } = &self.location;
        let files = [("credentials", credentials_file), ("encryption-key", key_file)];
        let given = files.into_iter().filter(|(_, file)| !file.is_empty());
        given.fold(shell::word(url), |words, (option, file)| {
            format!("{words} --{option} {}", shell::path(file))
        })
    }

    /// Returns when the cluster has this target. Until then, the node reports a problem, but serves its clients.
    pub(crate) async fn enable(self, handle: Handle) {
        let enable = || setup::enable_backups(&handle, self.location.clone(), self.policy);
        retry::forever(BACKUP_BACKOFF, enable, |failure| {
            let name = handle.label();
            let text = format!(
                "node {name} cannot enable the backups of its --backup-url: {}",
                failure.message
            );
            let remedy = "correct the store or the files, or restart the node with other options. It keeps trying";
            handle.set_problems(
                ProblemKind::Backup,
                vec![Problem::new(
                    ProblemKind::Backup,
                    &format!("options of {name}"),
                    text,
                    remedy,
                )],
            );
        })
        .await;
        handle.set_problems(ProblemKind::Backup, Vec::new());
    }
}
