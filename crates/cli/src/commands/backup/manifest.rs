//! The file `backup.json`, which lists the keyspaces of a backup with their settings.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use proto::quoratepb as pb;
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Result};

const FILE: &str = "backup.json";

/// The version of the file. It increases if older versions of Quorate would restore something else.
const FORMAT: u32 = 1;

/// The description of a backup and its keyspaces.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    format: u32,
    /// In the order of their names.
    pub(super) keyspaces: Vec<Entry>,
}

/// A keyspace, with the settings of [`pb::KeyspaceCreateRequest`] and [`pb::Rules`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) name: String,
    #[serde(flatten)]
    pub(super) content: Content,
    origin: u64,
    quota_bytes: u64,
    rate_limit: u32,
    replicas: u32,
    constraints: Vec<String>,
    leader_preferences: Vec<String>,
    survive: String,
}

/// What the backup has of a keyspace.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Content {
    /// A snapshot at this revision.
    Saved { revision: i64 },
    /// Nothing.
    LeftOut { reason: String },
}

/// The snapshot of a keyspace in the backup `dir`.
pub(super) fn snapshot_file(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.db"))
}

impl Entry {
    pub(super) fn new(keyspace: pb::Keyspace, content: Content) -> Self {
        let pb::Keyspace { name, quota_bytes, rate_limit, rules, origin, .. } = keyspace;
        let pb::Rules { replicas, constraints, leader_preferences, survive, .. } =
            rules.unwrap_or_default();
        Self {
            name,
            content,
            origin,
            quota_bytes,
            rate_limit,
            replicas,
            constraints,
            leader_preferences,
            survive,
        }
    }

    /// Whether a keyspace is the one that was saved, or was restored from this backup.
    pub(super) fn is_origin_of(&self, keyspace: &pb::Keyspace) -> bool {
        [self.origin, self.restored_origin()].contains(&keyspace.origin)
    }

    /// A restore begins another history, so each backup has its own origin.
    fn restored_origin(&self) -> u64 {
        match self.content {
            Content::Saved { revision } => self.origin.rotate_left(1) ^ revision.cast_unsigned(),
            Content::LeftOut { .. } => self.origin,
        }
    }

    /// The request that creates the keyspace again. It keeps its users, or their absence.
    pub(super) fn request(&self) -> pb::KeyspaceCreateRequest {
        let rules = pb::Rules {
            replicas: self.replicas,
            constraints: self.constraints.clone(),
            leader_preferences: self.leader_preferences.clone(),
            survive: self.survive.clone(),
            follows_members: false,
        };
        pb::KeyspaceCreateRequest {
            name: self.name.clone(),
            quota_bytes: self.quota_bytes,
            rate_limit: self.rate_limit,
            rules: Some(rules),
            anonymous: true,
            origin: self.restored_origin(),
            ..Default::default()
        }
    }
}

impl Manifest {
    pub(super) fn new(mut keyspaces: Vec<Entry>) -> Self {
        keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
        Self { format: FORMAT, keyspaces }
    }

    /// Writes the file. It appears only when it is complete.
    pub(super) fn write(&self, dir: &Path) -> Result<()> {
        let write = || {
            let mut file = tempfile::NamedTempFile::new_in(dir)?;
            writeln!(file, "{}", serde_json::to_string_pretty(self)?)?;
            file.as_file().sync_all()?;
            file.persist(dir.join(FILE))?;
            File::open(dir)?.sync_all()
        };
        write().map_err(|error| Exit::io(format!("{}: {error}", dir.join(FILE).display())))
    }

    pub(super) fn read(dir: &Path) -> Result<Self> {
        let path = dir.join(FILE);
        let failed = |why: String| Exit::failed(format!("{}: {why}", path.display()));
        let text = std::fs::read(&path).map_err(|error| {
            failed(format!(
                "{error}. `quorate keyspace backup` writes this file last. If it was interrupted, `quorate keyspace \
                 restore` can restore each snapshot that it has saved"
            ))
        })?;
        let manifest: Self = serde_json::from_slice(&text).map_err(|e| failed(e.to_string()))?;
        if manifest.format != FORMAT {
            return Err(failed(format!(
                "format {} needs a newer version of Quorate",
                manifest.format
            )));
        }
        // The names become paths.
        for Entry { name, .. } in &manifest.keyspaces {
            catalog::check_keyspace_name(name)
                .map_err(|error| failed(format!("{name:?}: {error}")))?;
        }
        Ok(manifest)
    }
}
