//! Keeps a new cluster from serving an empty store in place of a lost one.
//!
//! The catalog has the [state of the wait](RestoreWait), and every node obeys it. Only an initial member with `--backup-url` begins a wait,
//! so a node that joins never makes an established cluster look new. A file in its data directory reminds it of that after a crash. Any node
//! with this option ends the wait if the store has no backups. Otherwise a command of an administrator does.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::time::Duration;

use admin::setup;
use catalog::{Catalog as _, RestoreWait};
use node::retry::{self, Backoff};
use node::{Handle, Node, Problem, ProblemKind, SideFiles};

use crate::StartConfig;
use crate::error::{DaemonError, Result};
use crate::unattended::{BACKUP_BACKOFF, BackupOptions};

/// The file of a node that has yet to begin the wait.
const MARK: &str = "begins-restore-wait";

/// The pause between two looks at the catalog, or two attempts to change it.
const CATALOG_BACKOFF: Backoff = Backoff::constant(Duration::from_millis(200));

/// The part of one node in the wait.
pub(crate) struct RestoreGate {
    files: SideFiles,
    backups: Option<BackupOptions>,
    has_mark: bool,
}

fn state(handle: &Handle) -> Option<RestoreWait> {
    Some(handle.view().settings().ok()?.restore_wait())
}

impl RestoreGate {
    /// Notes a first start with `--backup-url`. The data directory must not have got its owner yet.
    pub(crate) fn new(config: &StartConfig) -> Result<Self> {
        let dir = &config.node.data_dir;
        let files = config.node.side_files();
        if config.backups.is_some() && !config.node.has_data() {
            let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
            created.map_err(|error| DaemonError::failed(format!("{}: {error}", dir.display())))?;
            files.mark(MARK).map_err(DaemonError::failed)?;
        }
        let has_mark = files.has(MARK).map_err(DaemonError::failed)?;
        Ok(Self { files, backups: config.backups.clone(), has_mark })
    }

    /// Takes the note back if the node joins a cluster. The caller has bootstrapped the node, but not started it.
    pub(crate) fn check_membership(&mut self, config: &node::Config) -> Result<()> {
        if self.has_mark && Node::joins(config) {
            self.files.remove(MARK).map_err(DaemonError::failed)?;
            self.has_mark = false;
        }
        Ok(())
    }

    /// Decides whether the node waits, before it serves any client. This needs no quorum.
    pub(crate) fn prepare(&self, handle: &Handle) {
        let state = state(handle);
        let begins = self.has_mark && state != Some(RestoreWait::Ended);
        handle.set_awaits_restore(begins || state == Some(RestoreWait::Running));
    }

    /// Returns when the node may serve `default`.
    pub(crate) async fn run(&self, handle: &Handle) {
        if self.has_mark {
            advance(handle, RestoreWait::Running).await;
            let _or_the_next_start_repeats_this = self.files.remove(MARK);
        }
        if !handle.awaits_restore() {
            return;
        }
        let has_ended = async || state(handle).filter(|&now| now == RestoreWait::Ended).ok_or(());
        let end_without_backups = async {
            let report = |problem| handle.set_problems(ProblemKind::AwaitsRestore, vec![problem]);
            retry::forever(BACKUP_BACKOFF, async || self.check_store(handle).await, report).await;
            advance(handle, RestoreWait::Ended).await;
        };
        tokio::select! {
            biased;
            _ = retry::forever(CATALOG_BACKOFF, has_ended, drop) => {}
            () = end_without_backups => {}
        }
        handle.set_awaits_restore(false);
        handle.set_problems(ProblemKind::AwaitsRestore, Vec::new());
    }

    /// Succeeds if the store has no backups.
    async fn check_store(&self, handle: &Handle) -> std::result::Result<(), Problem> {
        const WITHOUT: &str = "To begin with an empty store, run `quorate backup disable`";
        let problem = |reason: &str, remedy: String| {
            let text =
                format!("this new cluster does not serve the keyspace default, because {reason}");
            Problem::new(ProblemKind::AwaitsRestore, "", text, remedy)
        };
        let Some(backups) = &self.backups else {
            let remedy =
                format!("restart this node with that option, or restore all keyspaces. {WITHOUT}");
            return Err(problem("it was first started with --backup-url", remedy));
        };
        let choice = match setup::count_archives(handle, backups.location.clone()).await {
            Ok(0) => return Ok(()),
            Ok(1) => "",
            Ok(_) => {
                " The URL has the backups of several clusters: the command lists them, and then needs --archive."
            }
            Err(failure) => {
                let reason = format!(
                    "it cannot look for earlier backups at its --backup-url: {}",
                    failure.message
                );
                return Err(problem(&reason, format!("correct the store or the files. {WITHOUT}")));
            }
        };
        let target = backups.arguments();
        let remedy = format!(
            "if this cluster replaces a lost one, run `quorate backup restore --all --replace --yes --from {target}`.{choice} To begin with \
             an empty store, run `quorate backup enable {target}`"
        );
        Err(problem("its --backup-url has the backups of another cluster", remedy))
    }
}

async fn advance(handle: &Handle, step: RestoreWait) {
    retry::forever(CATALOG_BACKOFF, || setup::advance_restore_wait(handle, step), drop).await;
}
