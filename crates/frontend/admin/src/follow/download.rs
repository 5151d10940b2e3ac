//! A snapshot of a source: its temporary file, its conversion, and its load.

use std::fmt::Display;
use std::fs::File;
use std::io::Write as _;

use bolt::etcd::Digest;
use catalog::{Catalog as _, ImportQuota, KeyspaceAction, KeyspaceChange, KeyspacePhase};
use etcd_snapshot::scratch::DIRECTORY_PREFIX;
use etcd_snapshot::{ConvertError, SnapshotFile};
use keyspace::replay::Accounts;
use keyspace::{Caller, Error, Permissions, Request, Response};
use migration::job::{Download, Stop};
use node::{Access, LoadError};
use tokio::sync::OwnedSemaphorePermit;

use super::runner::Runner;
use super::sources::{DEFAULT_HAS_KEYS, WOULD_OPEN_CLUSTER, first_key};
use super::turns::Turn;

/// The file is synced each time this many bytes were written. Otherwise a sync of the Raft log could have to wait for a large amount of
/// dirty data.
const SYNC_INTERVAL_BYTES: u64 = 4 << 20;

/// The conversion needs this many times the size of the file: for its sort, and for the temporary state.
const CONVERSION_FACTOR: u64 = 2;

/// The file of etcd also has free and half-filled pages. It may be this many times as large as the data that its quota allows, and
/// [`FILE_SLACK_BYTES`] more.
const FILE_FACTOR: u64 = 4;
const FILE_SLACK_BYTES: u64 = 64 << 20;

/// What is known about the size of a snapshot, in bytes.
#[derive(Clone, Copy)]
pub(super) enum SnapshotSize {
    File(u64),
    /// The size of its keys, leases and users after the conversion.
    Data(u64),
}

impl SnapshotSize {
    pub(super) fn check(self, quota: ImportQuota) -> Result<(), Stop> {
        match self {
            Self::File(bytes) => {
                quota.check(bytes.saturating_sub(FILE_SLACK_BYTES) / FILE_FACTOR).map_err(|over| {
                    Stop::refused(format!(
                        "the snapshot of the source has {bytes} bytes. Run `etcdctl defrag` there if most of them are free. Otherwise {over}"
                    ))
                })
            }
            Self::Data(bytes) => quota
                .check(bytes)
                .map_err(|over| Stop::refused(format!("the source has {bytes} bytes: {over}"))),
        }
    }
}

pub(super) struct SnapshotDownload {
    runner: Runner,
    file: File,
    bytes: u64,
    next_sync_at: u64,
    turn: Turn,
}

fn failed(error: impl Display) -> Stop {
    Stop::failed(format!("the snapshot of the source cannot be used: {error}"))
}

impl SnapshotDownload {
    pub(super) fn new(runner: Runner, turn: Turn) -> Result<Self, Stop> {
        let file = tempfile::tempfile_in(&runner.config.snapshot_dir).map_err(failed)?;
        Ok(Self { runner, file, bytes: 0, next_sync_at: 0, turn })
    }

    fn require_space(&self, bytes: u64) -> Result<(), Stop> {
        let config = &self.runner.config;
        etcd_snapshot::scratch::require_space(
            &config.snapshot_dir,
            config.snapshot_reserve_bytes.saturating_add(bytes),
        )
        .map_err(Stop::refused)
    }

    /// Verifies the file, and reads it on another thread, so that the job keeps replaying.
    async fn read<T: Send + 'static>(
        self,
        read: impl FnOnce(&Runner, SnapshotFile) -> Result<T, ConvertError> + Send + 'static,
    ) -> Result<(T, OwnedSemaphorePermit), Stop> {
        let Self { runner, file, turn, .. } = self;
        let permit = runner.shares.conversions.clone().acquire_owned().await.map_err(failed)?;
        drop(turn);
        let work = move || {
            node::Priority::Low.apply();
            if bolt::etcd::verify(&file).map_err(failed)? != Digest::Verified {
                return Err(failed("it has no checksum"));
            }
            let open =
                || SnapshotFile::open(file, "its database").and_then(|file| read(&runner, file));
            let found = runner.catalog.watchdog().work_for(catalog::Owner::Job(runner.job), open);
            Ok((found.map_err(failed)?, permit))
        };
        tokio::task::spawn_blocking(work).await.map_err(failed)?
    }
}

impl Download for SnapshotDownload {
    fn append(&mut self, chunk: &[u8], remaining_bytes: u64) -> Result<(), Stop> {
        if self.bytes >= self.next_sync_at {
            let further_bytes = remaining_bytes.saturating_add(chunk.len() as u64);
            self.runner
                .admit_snapshot(SnapshotSize::File(self.bytes.saturating_add(further_bytes)))?;
            self.require_space(further_bytes)?;
            self.file.sync_data().map_err(failed)?;
            self.next_sync_at = self.bytes + SYNC_INTERVAL_BYTES;
        }
        self.bytes += chunk.len() as u64;
        self.file.write_all(chunk).map_err(failed)
    }

    async fn accounts(self) -> Result<Accounts, Stop> {
        let runner = self.runner.clone();
        let (accounts, _) = self
            .read(|runner, file| file.accounts(runner.config.limits.accounts_bytes_max))
            .await?;
        check_administrators(&runner, accounts.is_enabled)?;
        Ok(accounts)
    }

    async fn load(self, epoch: u64) -> Result<(), Stop> {
        self.require_space(CONVERSION_FACTOR * self.bytes)?;
        let runner = self.runner.clone();
        let converted = self.read(|runner, file| {
            let dir = tempfile::Builder::new()
                .prefix(DIRECTORY_PREFIX)
                .tempdir_in(&runner.config.snapshot_dir)?;
            let revisions = file.revisions()?;
            // Alarms are not copied, because they belong to the members of the source.
            let view = node::restore_temporarily(
                dir.path(),
                revisions,
                runner.config.imports.sort_bytes,
                |restore| {
                    file.write_accounts(restore)?;
                    file.write_leases(restore)?;
                    file.write_history(restore, revisions.compacted, &mut |_, _, _| {}).map(drop)
                },
            )?;
            // Ignore a chunk that cannot be read here, because the load reports it later.
            let bytes = view.export().map_while(Result::ok).map(|chunk| chunk.len() as u64).sum();
            Ok((view, dir, bytes))
        });
        let ((view, dir, bytes), permit) = converted.await?;
        runner.admit_snapshot(SnapshotSize::Data(bytes))?;
        keyspace::check_leases(&view, &runner.config.limits).map_err(Stop::refused)?;
        check_former_ranges(&runner).await?;
        check_administrators(&runner, Permissions::default().is_enabled(&view)?)?;

        // The exporting thread owns the temporary state, because the load continues even if this session of the job ends.
        let (sender, chunks) = std::sync::mpsc::sync_channel(1);
        tokio::task::spawn_blocking(move || {
            let _load_has_ended =
                view.export().try_for_each(|chunk| sender.send(chunk.map_err(Error::from)).ok());
            drop((view, dir, permit));
        });
        let catalog = &runner.catalog;
        let change = KeyspaceChange {
            epoch,
            ..KeyspaceChange::new(KeyspaceAction::Reload, &runner.keyspace)
        };
        let change = KeyspaceChange { follow_job: runner.job, ..change };
        let job = catalog
            .begin_restore(Caller::Node, change, Box::new(chunks.into_iter()), Access::Unchanged)
            .await?;
        match catalog.loaded(job).await {
            Ok(_) => Ok(()),
            Err(LoadError::Cluster(error)) => Err(error.into()),
            Err(invalid) => Err(Stop::refused(invalid)),
        }
    }
}

/// Refuses a snapshot without authentication for `default`, if the cluster has authentication. Otherwise a change at the source would
/// disable it for the whole cluster.
fn check_administrators(runner: &Runner, has_authentication: bool) -> Result<(), Stop> {
    let is_default = runner.keyspace == catalog::DEFAULT_KEYSPACE;
    if is_default
        && !has_authentication
        && Permissions::default().is_enabled(&runner.catalog.view())?
    {
        return Err(Stop::refused(WOULD_OPEN_CLUSTER));
    }
    Ok(())
}

/// Fails if the old `default` has keys, which the load would delete. It was empty before the job began, but a write may have been in flight
/// then.
async fn check_former_ranges(runner: &Runner) -> Result<(), Stop> {
    let catalog = runner.catalog.view();
    let job = catalog.job(runner.job)?.unwrap_or_default();
    let is_ready = catalog
        .keyspace_named(&runner.keyspace)?
        .is_some_and(|one| one.phase() == KeyspacePhase::Ready);
    if !is_ready || !job.follow().is_some_and(|follow| follow.has_former_ranges) {
        return Ok(());
    }
    match runner
        .catalog
        .keyspace(&runner.keyspace)
        .await?
        .execute(Request::Range(first_key()))
        .await?
    {
        Response::Range(found) if found.count == 0 => Ok(()),
        _ => Err(Stop::refused(DEFAULT_HAS_KEYS)),
    }
}
