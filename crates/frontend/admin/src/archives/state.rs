//! Reads one whole state of a backup: to check it, or to write it as a snapshot of etcd.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::Failure;
use backup::{BackupError, Io, Limits, Resolved, RestorePoint, StateReader};
use etcd_snapshot::{Description, write_snapshot};
use keyspace::guards::Guards;
use keyspace::split::history::{Builder, HistoryPage, HistoryVersion};
use mvcc::engine::mem::MemEngine;
use mvcc::{Record, View};
use proto::quorate::v1 as pb;

use super::{Events, OpenArchive, Store, refusal, restored};

/// The result of reading a whole state. The keys are counted, but not kept.
pub(crate) struct ReadState {
    /// The leases, users and roles.
    pub(crate) rows: View,
    pub(crate) keys: u64,
}

/// Reads keys, and checks that they belong to their state (B8).
struct CheckedReader {
    reader: StateReader,
    revision: i64,
    keys: u64,
}

impl CheckedReader {
    /// Opens a restore point. Returns the reader for its keys, and a view with only its leases, users and roles.
    async fn open(
        io: &Io,
        point: &RestorePoint,
        limits: &Limits,
    ) -> Result<(Self, View), BackupError> {
        let (reader, rows) = StateReader::open_with_rows(io, point, limits).await?;
        let mut builder =
            Builder::begin(Arc::new(MemEngine::new()), mvcc::Limits::default(), point.cut(), None)?;
        for row in rows {
            builder.row(row)?;
        }
        Ok((Self { reader, revision: point.revision, keys: 0 }, builder.finish()?.view()))
    }

    async fn next_page(&mut self, io: &Io) -> Result<Vec<Record>, BackupError> {
        let page = self.reader.next_page(io).await?;
        if let Some(record) =
            page.iter().find(|record| !(1..=self.revision).contains(&record.mod_revision.0))
        {
            let key = mvcc::shown_key(&record.key());
            return Err(BackupError::Impossible(format!(
                "the key {key} does not belong to revision {}",
                self.revision
            )));
        }
        self.keys += page.len() as u64;
        Ok(page)
    }
}

/// Reads all objects that a restore would read.
pub(crate) async fn read_state(
    io: &Io,
    keyspace: &str,
    point: &RestorePoint,
    limits: &Limits,
    events: &Events,
) -> Result<ReadState, BackupError> {
    let (mut reader, rows) = CheckedReader::open(io, point, limits).await?;
    while !reader.next_page(io).await?.is_empty() {
        events.progress(|| format!("{keyspace}: {} keys read", reader.keys));
    }
    Ok(ReadState { rows, keys: reader.keys })
}

/// Writes a state as a snapshot of etcd. The file appears when it is complete, and its directory needs three times its size.
pub async fn export(
    open: &OpenArchive,
    selection: &pb::BackupSelection,
    path: PathBuf,
    events: Events,
) -> Result<pb::BackupRestored, Failure> {
    let resolved = open.resolve(selection.keyspace(), selection).await?;
    super::check_time(&resolved, selection)?;
    let exported = restored(selection.keyspace(), &resolved);
    let described = &resolved.description.keyspace;
    for omission in super::omissions(described, !described.split_at.is_empty()) {
        let text = format!("a snapshot for etcd cannot contain {omission}");
        events.send(pb::backup_event::Kind::Warning(text)).await;
    }
    let progress = events.clone();
    let guards =
        open.store.on_thread(move |store| write_file(&store, resolved, &path, &progress)).await?;
    for guard in guards.list() {
        let text = format!(
            "a snapshot for etcd cannot contain the guard of {} with the lock {}",
            mvcc::shown_key(&guard.prefix),
            mvcc::shown_key(&guard.lock)
        );
        events.send(pb::backup_event::Kind::Warning(text)).await;
    }
    Ok(exported)
}

/// Writes the snapshot file, and blocks until it is complete. Returns the guards of the state, which the file cannot contain.
fn write_file(
    store: &Store,
    Resolved { point, .. }: Resolved,
    path: &Path,
    events: &Events,
) -> Result<Guards, Failure> {
    let limits = store.limits;
    let (reader, rows) =
        store.run_here(async move |io| CheckedReader::open(&io, &point, &limits).await)?;
    let mut unfinished = Some(reader);
    let next_page = || {
        let mut reader = unfinished.take()?;
        events.progress(|| format!("{} keys read", reader.keys));
        match store.run_here(async move |io| Ok((reader.next_page(&io).await?, reader))) {
            Ok((records, _)) if records.is_empty() => None,
            Ok((records, reader)) => {
                unfinished = Some(reader);
                Some(Ok(history_page(records)))
            }
            Err(error) => Some(Err(keyspace::Error::Unsafe(error.to_string()))),
        }
    };
    let write = || {
        let path = std::path::absolute(path)?;
        let dir = path.parent().unwrap_or(&path);
        let mut file = vfs::Replacement::begin_export(&path)?;
        write_snapshot(
            &rows,
            Box::new(std::iter::from_fn(next_page)),
            Description::default(),
            &mut file,
            dir,
        )?;
        file.commit()
    };
    write().map_err(|error| refusal(format!("{} was not written: {error}", path.display())))?;
    Ok(Guards::of(&rows)?)
}

fn history_page(records: Vec<Record>) -> HistoryPage {
    let mut page = HistoryPage::default();
    for Record { mod_revision, encoded, .. } in records {
        page.versions.push(HistoryVersion {
            revision: mod_revision.0,
            deleted: false,
            content: encoded,
        });
    }
    page
}
