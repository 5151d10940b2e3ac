//! Formats the results of `quorate backup`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use backup::ArchiveId;
use proto::quorate::v1::{self as pb, BackupCoverage, backup_event::Kind};

use super::json::{Json, Object, list};
use super::node::or_dash;
use super::{Summary, text};
use crate::commands::time::format_time;
use crate::exit::{Exit, Result};

/// The targets, and the backup of each keyspace.
pub(crate) fn status(targets: &[pb::BackupTarget], keyspaces: &[pb::Keyspace]) -> Summary {
    let mut rows = Vec::new();
    let mut objects = Vec::new();
    for keyspace in keyspaces {
        let backup = keyspace.backup.clone().unwrap_or_default();
        let (coverage, state) = match (backup.coverage(), backup.age_ms) {
            (BackupCoverage::BackupOff, _) => ("off", "none".to_owned()),
            (BackupCoverage::BackupConstrained, _) => {
                ("constrained", "none: it has constraints".to_owned())
            }
            (_, None) => ("on", "unknown without a leader".to_owned()),
            _ if backup.revision == 0 => ("on", "waiting for its base".to_owned()),
            (_, Some(age_ms)) => ("on", super::status::backup_age(age_ms)),
        };
        let object =
            Object::default().with("name", keyspace.name.as_str()).with("coverage", coverage);
        objects.push(object.and(&super::keyspace::backup_object(&backup)));
        let revision =
            if backup.revision == 0 { String::new() } else { backup.revision.to_string() };
        let url = backup.url.split('?').next().unwrap_or_default().to_owned();
        let checked =
            if backup.checked_ms == 0 { String::new() } else { format_time(backup.checked_ms) };
        rows.push(
            [keyspace.name.clone(), state, revision, checked, url, backup.error]
                .map(or_dash)
                .to_vec(),
        );
    }
    let text = if targets.is_empty() {
        "No keyspace is backed up: see `quorate backup enable --help`\n".to_owned()
    } else {
        format!(
            "{}\n{}",
            targets_text(targets),
            text::columns(
                &["KEYSPACE", "BACKUP", "REVISION", "READ BACK", "TARGET", "ERROR"],
                rows
            )
        )
    };
    Summary {
        text,
        object: Object::default()
            .with("targets", list(targets.iter().map(target_object)))
            .with("keyspaces", list(objects))
            .with_nonzero("is_outdated", keyspaces.iter().any(|one| one.outdated.is_some())),
    }
}

pub(crate) fn targets_text(targets: &[pb::BackupTarget]) -> String {
    targets.iter().map(target_text).collect()
}

fn target_text(target: &pb::BackupTarget) -> String {
    let pb::BackupLocation { url, key_file, .. } = target.location.clone().unwrap_or_default();
    let pb::BackupPolicy { interval_ms, retention_s, max_backlog_bytes, allows_constrained } =
        target.policy.unwrap_or_default();
    let whose = match target.keyspaces {
        _ if target.is_of_cluster && allows_constrained == Some(true) => {
            "the cluster, also for keyspaces with constraints".to_owned()
        }
        _ if target.is_of_cluster => "the cluster".to_owned(),
        0 => "deleted keyspaces".to_owned(),
        1 => "one keyspace".to_owned(),
        count => format!("{count} keyspaces"),
    };
    let encryption = if key_file.is_empty() {
        "not encrypted".to_owned()
    } else {
        format!("encrypted with {key_file}")
    };
    let retention = text::exact_duration(Duration::from_secs(retention_s));
    format!(
        "Target of {whose}: {url}\n  archive {}, {encryption}\n  interval {}, retention {retention}, max-backlog {}\n",
        ArchiveId(target.archive),
        text::exact_duration(Duration::from_millis(interval_ms)),
        text::exact_size(max_backlog_bytes),
    )
}

fn target_object(target: &pb::BackupTarget) -> Object {
    let location = target.location.clone().unwrap_or_default();
    let policy = target.policy.unwrap_or_default();
    Object::default()
        .with("url", location.url)
        .with("archive", ArchiveId(target.archive).to_string())
        .with("key_file", location.key_file)
        .with("credentials_file", location.credentials_file)
        .with("is_of_cluster", target.is_of_cluster)
        .with("keyspaces", target.keyspaces)
        .with("interval_ms", policy.interval_ms)
        .with("retention_s", policy.retention_s)
        .with("max_backlog_bytes", policy.max_backlog_bytes)
        .with("allows_constrained", policy.allows_constrained())
}

/// The events of work on backups.
#[derive(Default)]
pub(crate) struct Report {
    warnings: Vec<String>,
    failures: Vec<pb::BackupFailure>,
    archives: Vec<pb::BackupArchive>,
    chains: Vec<pb::BackupChain>,
    verified: Vec<pb::BackupVerified>,
    restored: Vec<pb::BackupRestored>,
    forgotten: u64,
}

impl Report {
    /// Turns each verified state that does not fit its running keyspace into a failure.
    pub(crate) fn compare_with(&mut self, running: &[pb::Keyspace]) {
        // Another target can have an old state with the same name.
        let mut newest = std::collections::BTreeMap::<String, i64>::new();
        for state in &self.verified {
            let revision = newest.entry(state.keyspace.clone()).or_default();
            *revision = state.revision.max(*revision);
        }
        for pb::Keyspace { name, backup, revision, .. } in running {
            let backup = backup.clone().unwrap_or_default();
            // Until the first base, the store has only an earlier chain, which may be of another timeline.
            let (wanted, what) = match backup.revision {
                0 if backup.coverage() == pb::BackupCoverage::BackupOn => {
                    (*revision, "has no full backup yet, and is at")
                }
                uploaded => (uploaded, "has uploaded"),
            };
            if let Some(found) = newest.get(name).filter(|&&found| found < wanted) {
                let error =
                    format!("a restore gives revision {found}, but the keyspace {what} {wanted}");
                self.verified.retain(|state| state.keyspace != *name);
                self.add(Kind::Failure(pb::BackupFailure { subject: name.clone(), error }));
            }
        }
    }

    /// Prints progress, warnings and failures to stderr at once.
    pub(crate) fn add(&mut self, event: Kind) {
        match event {
            Kind::Progress(text) => eprintln!("{text}"),
            Kind::Warning(text) => {
                eprintln!("Warning: {text}");
                self.warnings.push(text);
            }
            Kind::Failure(failure) => {
                eprintln!(
                    "{}: {}",
                    failure.subject,
                    failure.error.trim_start_matches("quorate: refused: ")
                );
                self.failures.push(failure);
            }
            Kind::Archive(archive) => self.archives.push(archive),
            Kind::Chain(chain) => self.chains.push(chain),
            Kind::Verified(verified) => self.verified.push(verified),
            Kind::Restored(restored) => self.restored.push(restored),
            Kind::Forgotten(chains) => self.forgotten += chains,
        }
    }

    /// Fails if a part of the work has failed. The error names these parts between `problem` and `advice`.
    pub(crate) fn check(&self, problem: &str, advice: &str) -> Result<()> {
        let subjects: BTreeSet<_> =
            self.failures.iter().map(|failure| failure.subject.as_str()).collect();
        if subjects.is_empty() {
            return Ok(());
        }
        Err(Exit::failed(format!("{problem} {}. {advice}", Vec::from_iter(subjects).join(","))))
    }

    /// Adds the warnings and failures to a result.
    pub(crate) fn summary(&self, text: String, field: &'static str, value: Json) -> Summary {
        let failure = |one: &pb::BackupFailure| {
            Object::default()
                .with("subject", one.subject.as_str())
                .with("error", one.error.as_str())
        };
        let object = Object::default()
            .with(field, value)
            .with("warnings", list(self.warnings.iter().map(String::as_str)))
            .with("failures", list(self.failures.iter().map(failure)));
        Summary { text, object }
    }

    pub(crate) fn chains(&self) -> Summary {
        let mut texts = Vec::new();
        let mut objects = Vec::new();
        for archive in &self.archives {
            let mut chains: Vec<_> =
                self.chains.iter().filter(|one| one.archive == archive.id).collect();
            chains.sort_by_key(|one| &one.keyspace);
            let rows = chains.iter().copied().flat_map(chain_rows).collect();
            let table = text::columns(&["KEYSPACE", "REVISIONS", "FROM", "TO", "CHAIN"], rows);
            texts.push(format!("{}\n{table}", archive_text(archive)));
            let object = Object::default()
                .with("id", ArchiveId(archive.id).to_string())
                .with("url", archive.url.as_str())
                .with("complete_ms", archive.complete_ms)
                .with("chains", list(chains.into_iter().map(chain_object)));
            objects.push(object);
        }
        self.summary(texts.join("\n"), "archives", list(objects))
    }

    pub(crate) fn verified(&self) -> Summary {
        let mut all = self.verified.clone();
        all.sort_by(|a, b| a.keyspace.cmp(&b.keyspace));
        let mut text = String::new();
        let mut verified = Vec::new();
        for pb::BackupVerified { keyspace, objects, bytes, revision, keys } in all {
            text += &format!(
                "{keyspace} is intact: {objects} objects with {}, and {} at revision {revision}\n",
                text::size(bytes),
                text::counted(keys, "key")
            );
            let object = Object::default()
                .with("keyspace", keyspace)
                .with("objects", objects)
                .with("bytes", bytes);
            verified.push(object.with("revision", revision).with("keys", keys));
        }
        self.summary(text, "verified", list(verified))
    }

    pub(crate) fn forgotten(&self) -> Summary {
        self.summary(
            format!("Chains deleted: {}\n", self.forgotten),
            "chains",
            self.forgotten.into(),
        )
    }

    pub(crate) fn restored(&self) -> Summary {
        self.summary(
            self.restored.iter().map(restored_text).collect(),
            "restored",
            list(self.restored.iter().map(restored_object)),
        )
    }

    /// The text only counts the keyspaces, because the progress has named them.
    pub(crate) fn restored_all(&self) -> Summary {
        let present = self.restored.iter().filter(|one| one.was_present).count();
        let missing = if self.failures.is_empty() {
            String::new()
        } else {
            format!(", missing: {}", self.failures.len())
        };
        let text = format!(
            "Keyspaces restored: {}, already present: {present}{missing}\n",
            self.restored.len() - present
        );
        Summary { text, ..self.restored() }
    }
}

pub(crate) fn archive_text(
    pb::BackupArchive { id, url, complete_ms }: &pb::BackupArchive,
) -> String {
    let complete = if *complete_ms == 0 {
        "not complete yet".to_owned()
    } else {
        format!("complete up to {}", format_time(*complete_ms))
    };
    format!("Archive {} at {url}, {complete}", ArchiveId(*id))
}

/// Returns the row of a chain, preceded by a row for the gap before it, if there is one.
fn chain_rows(chain: &pb::BackupChain) -> Vec<Vec<String>> {
    let row = |revisions, from_ms, to_ms, id| {
        vec![chain.keyspace.clone(), revisions, format_time(from_ms), format_time(to_ms), id]
    };
    let mut rows = Vec::new();
    if let Some(since_ms) = chain.gap_since_ms {
        rows.push(row("gap".to_owned(), since_ms, chain.first_ms, "-".to_owned()));
    }
    let revisions = format!("{} to {}", chain.first_revision, chain.last_revision);
    let deleted = if chain.deleted_ms.is_some() { " (deleted)" } else { "" };
    rows.push(row(revisions, chain.first_ms, chain.last_ms, format!("{}{deleted}", chain.id)));
    rows
}

fn chain_object(chain: &pb::BackupChain) -> Object {
    Object::default()
        .with("keyspace", chain.keyspace.as_str())
        .with("id", chain.id.as_str())
        .with("first_revision", chain.first_revision)
        .with("last_revision", chain.last_revision)
        .with("first_ms", chain.first_ms)
        .with("last_ms", chain.last_ms)
        .with_nonzero("deleted_ms", chain.deleted_ms)
        .with_nonzero("gap_since_ms", chain.gap_since_ms)
}

fn moment(state: &pb::BackupRestored) -> String {
    let time = state.time_ms.map(|time_ms| format!(" ({})", format_time(time_ms)));
    format!("revision {}{}", state.revision, time.unwrap_or_default())
}

pub(crate) fn restored_text(state: &pb::BackupRestored) -> String {
    let name = &state.keyspace;
    let moment = moment(state);
    let Some(pb::BackupWrittenBack { written, unchanged, deleted, skipped, skipped_keys }) =
        &state.written_back
    else {
        let verb = if state.was_present { "was already restored" } else { "restored" };
        return format!("Keyspace {name} {verb} from {moment}\n");
    };
    let mut text = format!(
        "Keys of {name} restored from {moment}: {written} written, {unchanged} unchanged, {deleted} deleted\n"
    );
    if written + unchanged + deleted + skipped == 0 {
        text += "The backup had no such key at that moment: check the prefix and the time\n";
    }
    if *skipped > 0 {
        let more = if *skipped > skipped_keys.len() as u64 { ", ..." } else { "" };
        text += &format!(
            "Skipped {skipped} that belong to a lock, a session, or an ended or another lease: {}{more}\n",
            skipped_keys.join(", ")
        );
    }
    text
}

fn restored_object(state: &pb::BackupRestored) -> Object {
    let object = Object::default()
        .with("keyspace", state.keyspace.as_str())
        .with("revision", state.revision)
        .with_nonzero("time_ms", state.time_ms)
        .with_nonzero("chain", state.chain.as_str())
        .with_nonzero("was_present", state.was_present);
    let Some(keys) = &state.written_back else { return object };
    object
        .with("written", keys.written)
        .with("unchanged", keys.unchanged)
        .with("deleted", keys.deleted)
        .with("skipped", keys.skipped)
        .with("skipped_keys", list(keys.skipped_keys.iter().map(String::as_str)))
}

pub(crate) fn exported(state: &pb::BackupRestored, file: &Path) -> Summary {
    let text = format!(
        "Exported {} of keyspace {} to {}\n",
        moment(state),
        state.keyspace,
        file.display()
    );
    Summary { text, object: restored_object(state) }
}
