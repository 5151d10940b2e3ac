//! `quorate backup save` saves all keyspaces into a directory, and [`restore`] creates them again.
//!
//! The directory has the file `NAME.db` for each keyspace, and a [`Manifest`]. The manifest is written last, so a directory
//! without one is an interrupted backup. It names every keyspace that the cluster had, also those that the backup has left out.

mod manifest;
pub(super) mod restore;

use std::io::{Seek as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use client::{Client, Code};
use keyspace::guards::Guards;
use proto::quorate::v1::{self as pb, backup_event::Kind};

#[cfg(test)]
pub(super) use self::manifest::FILE as MANIFEST_FILE;
use self::manifest::{Content, Entry, Manifest, snapshot_file};
use crate::commands::Cluster;
use crate::commands::keyspace::for_each;
use crate::commands::restore::verified_revision;
use crate::exit::{Exit, Result};
use crate::print::backup::Report;
use crate::print::json::{Object, list};
use crate::print::keyspace::effect;
use crate::print::{Style, print, text};

/// The number of snapshots that the command receives at the same time.
const SNAPSHOTS_AT_ONCE: usize = 4;

/// How often both commands try each keyspace. A snapshot fails if its replica moves meanwhile, and an import if its node fails.
const ATTEMPTS: u32 = 3;

pub(super) async fn run(
    Cluster { client, style }: &Cluster,
    dir: &Path,
    only: Option<&str>,
) -> Result<()> {
    let failed = |error: std::io::Error| Exit::io(format!("{}: {error}", dir.display()));
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
    let mut entries = std::fs::read_dir(dir).map_err(failed)?;
    if !entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")) {
        return Err(Exit::bad_args(format!("{} is not empty", dir.display())));
    }
    let listed = super::configure::keyspaces(client, only).await?.into_iter();
    let listed: std::collections::BTreeMap<_, _> = listed.map(|k| (k.name.clone(), k)).collect();
    let save = |name: String| {
        let client = client.clone();
        let dir = dir.to_owned();
        let keyspace = listed[&name].clone();
        async move { Ok(save(&client, keyspace, &dir).await) }
    };
    let entries = for_each(listed.keys().cloned().collect(), SNAPSHOTS_AT_ONCE, save).await?;
    let manifest = Manifest::new(entries.into_iter().flatten().collect());
    manifest.write(dir)?;
    warn_of_different_moments(&manifest.keyspaces);

    let mut left_out = Vec::new();
    for Entry { name, content, .. } in &manifest.keyspaces {
        if let Content::LeftOut { reason } = content {
            eprintln!("Left out {name}: {reason}");
            left_out.push(name.as_str());
        }
    }
    let saved = manifest.keyspaces.len() - left_out.len();
    let restore =
        format!("`quorate backup restore --all --from {}` restores them", as_argument(dir));
    match left_out[..] {
        [] => {
            let text = format!("Saved {saved} keyspaces. {restore}\n");
            print(
                &Report::default().summary(
                    text,
                    "keyspaces",
                    list(manifest.keyspaces.iter().map(object)),
                ),
                *style,
            )
        }
        _ => Err(Exit::failed(format!(
            "the backup has left out {}. It has the other {saved} keyspaces, and {restore}",
            left_out.join(",")
        ))),
    }
}

/// A path as the argument of a printed command. It must not look like an option or a URL.
pub(super) fn as_argument(path: &Path) -> String {
    let shown = path.to_string_lossy();
    if shown.starts_with('-') || shown.contains("://") {
        ::text::shell::path(Path::new(".").join(path).components().collect::<std::path::PathBuf>())
    } else {
        ::text::shell::path(path)
    }
}

/// Users of commit-wait expect a consistent cut, which a directory is not.
fn warn_of_different_moments(entries: &[Entry]) {
    if entries.iter().filter(|entry| entry.settings.commit_wait()).count() > 1 {
        eprintln!(
            "Warning: a directory has each keyspace from its own moment, even with commit-wait. Only a continuous backup restores them to one time"
        );
    }
}

/// Lists the keyspaces of a backup, or only one. If it `verifies`, it also checks their snapshots.
pub(super) fn inspect(dir: &Path, only: Option<&str>, verifies: bool, style: Style) -> Result<()> {
    let mut report = Report::default();
    let mut rows = Vec::new();
    let mut objects = Vec::new();
    for entry in entries(dir, only)? {
        let file = snapshot_file(dir, &entry.name);
        let check = || {
            let revision = entry.revision()?;
            entry.guards()?;
            if verifies {
                eprintln!("Reading {}", file.display());
                check_revision(&file, verified_revision(&file)?, revision)?;
            }
            Ok(revision)
        };
        match check() {
            Ok(revision) => {
                rows.push(vec![
                    entry.name.clone(),
                    revision.to_string(),
                    if verifies { "intact" } else { "saved" }.to_owned(),
                ]);
                objects.push(object(&entry));
            }
            Err(error) => report.add(failure(&entry, &error)),
        }
    }
    print(
        &report.summary(
            text::columns(&["KEYSPACE", "REVISION", "STATE"], rows),
            "keyspaces",
            list(objects),
        ),
        style,
    )?;
    report.check("the backup cannot restore", "Save a new one")
}

/// Whether a directory has a complete backup of this kind.
pub(super) fn has_manifest(dir: &Path) -> bool {
    dir.join(manifest::FILE).exists()
}

/// All keyspaces of a backup, or only one.
fn entries(dir: &Path, only: Option<&str>) -> Result<Vec<Entry>> {
    let all = Manifest::read(dir)?.keyspaces;
    let Some(name) = only else { return Ok(all) };
    let found = all.into_iter().find(|entry| entry.name == name);
    Ok(vec![found.ok_or_else(|| {
        Exit::failed(format!("the backup {} has no keyspace {name}", dir.display()))
    })?])
}

fn check_revision(file: &Path, found: i64, saved: i64) -> Result<()> {
    if found == saved {
        return Ok(());
    }
    Err(Exit::failed(format!("{} is not the file that this backup has saved", file.display())))
}

fn object(entry: &Entry) -> Object {
    Object::default().with("keyspace", entry.name.as_str()).with("revision", entry.revision().ok())
}

fn failure(entry: &Entry, error: &Exit) -> Kind {
    Kind::Failure(pb::BackupFailure { subject: entry.name.clone(), error: error.to_string() })
}

/// The snapshot of a keyspace in the backup `dir`.
///
/// # Errors
/// If the backup is incomplete, or has not saved this keyspace.
pub(crate) fn snapshot_of(dir: &Path, name: &str) -> Result<std::path::PathBuf> {
    let entry = Manifest::read(dir)?.keyspaces.into_iter().find(|entry| entry.name == name);
    let problem = match entry.map(|entry| entry.content) {
        Some(Content::Saved { .. }) => return Ok(snapshot_file(dir, name)),
        Some(Content::LeftOut { reason }) => format!("has left out keyspace {name}: {reason}"),
        None => format!("has no keyspace {name}"),
    };
    Err(Exit::failed(format!("the backup {} {problem}", dir.display())))
}

/// Whether a snapshot is part of a backup, and its keyspace had commit-wait.
pub(crate) fn had_commit_wait(file: &Path) -> bool {
    let Some((dir, name)) = file.parent().zip(keyspace_of(file)) else { return false };
    entries(dir, Some(&name)).is_ok_and(|found| found[0].settings.commit_wait())
}

/// The keyspace of a snapshot, if that is part of a backup.
pub(crate) fn keyspace_of(file: &Path) -> Option<String> {
    let dir = file.parent()?;
    let mut names = Manifest::read(dir).ok()?.keyspaces.into_iter().map(|entry| entry.name);
    names.find(|name| snapshot_file(dir, name) == file)
}

/// The guards of a snapshot. It has none unless it is part of a backup.
///
/// # Errors
/// If its directory has a corrupt manifest.
pub(crate) fn guards_of(file: &Path) -> Result<Guards> {
    let Some(dir) = file.parent().filter(|dir| has_manifest(dir)) else {
        return Ok(Guards::default());
    };
    let entry = Manifest::read(dir)?
        .keyspaces
        .into_iter()
        .find(|entry| snapshot_file(dir, &entry.name) == file);
    entry.map_or(Ok(Guards::default()), |entry| entry.guards())
}

/// Returns `None` if the keyspace was deleted meanwhile.
async fn save(client: &Client, keyspace: pb::Keyspace, dir: &Path) -> Option<Entry> {
    let name = &keyspace.name;
    let mut reason = format!("{}: see `quorate status`", effect(&keyspace));
    let is_readable = keyspace.is_ready && keyspace.state() != pb::KeyspaceState::Lost;
    if !keyspace.is_ready {
        "it is incomplete: its copy or restore is running, or was interrupted"
            .clone_into(&mut reason);
    }
    for _ in 0..if is_readable { ATTEMPTS } else { 0 } {
        match attempt(client, name, dir).await {
            Ok(entry) => return Some(entry),
            Err(error) => reason = error.to_string(),
        }
    }
    if client.keyspace(name).await.is_err_and(|error| is_not_found(&error)) {
        eprintln!("Left out {name}: it was deleted during the backup");
        return None;
    }
    Some(Entry::new(keyspace, Content::LeftOut { reason }))
}

/// Saves a snapshot, and reads it again.
async fn attempt(client: &Client, name: &str, dir: &Path) -> Result<Entry> {
    // The list of keyspaces has no boundaries.
    let keyspace = client.keyspace(name).await?;
    let path = snapshot_file(dir, &keyspace.name);
    let guards = write_from_pages(client.keyspace_pages(&keyspace.name).await?, dir, &path).await?;
    // The other snapshots must continue meanwhile.
    let verified = tokio::task::spawn_blocking(move || verified_revision(&path));
    let revision = verified.await.map_err(Exit::failed)??;
    Ok(Entry::new(keyspace, Content::Saved { revision }).with_guards(&guards))
}

/// This command writes the database itself, because a split keyspace may not fit on any node, and only the pages have the guards. The
/// file appears when it is complete.
async fn write_from_pages(
    mut stream: client::maintenance::Snapshot,
    dir: &Path,
    path: &Path,
) -> Result<Guards> {
    let failed = |error: std::io::Error| Exit::io(format!("{}: {error}", path.display()));
    let mut pages = tempfile::tempfile_in(dir).map_err(failed)?;
    while let Some(chunk) = stream.chunk().await? {
        pages.write_all(&chunk).map_err(failed)?;
    }
    let dir = dir.to_owned();
    let path = path.to_owned();
    let convert = move || {
        let mut file = vfs::Replacement::begin_export(&path)?;
        pages.rewind()?;
        let guards = etcd_snapshot::snapshot_from_pages(pages, &mut file, &dir)?;
        file.commit()?;
        Ok(guards)
    };
    tokio::task::spawn_blocking(convert).await.map_err(Exit::failed)?.map_err(failed)
}

pub(super) fn is_not_found(error: &client::Error) -> bool {
    error.status().is_some_and(|status| status.code == Code::NotFound)
}
