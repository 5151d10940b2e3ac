//! The file `backup.json`, which lists the keyspaces of a backup with their settings.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use catalog::restore::History;
use keyspace::guards::Guards;
use proto::quorate::v1 as pb;
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Result};

pub(crate) const FILE: &str = "backup.json";

/// The version of the file. It increases if older versions of Quorate would restore something else.
const FORMAT: u32 = 1;

/// The description of a backup and its keyspaces.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    format: u32,
    /// In the order of their names.
    pub(super) keyspaces: Vec<Entry>,
}

/// A keyspace, with what a [`pb::KeyspaceCreateRequest`] needs to create it again.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) name: String,
    #[serde(flatten)]
    pub(super) content: Content,
    origin: u64,
    #[serde(flatten)]
    pub(super) settings: pb::KeyspaceSettings,
    #[serde(flatten)]
    rules: Rules,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    split_at: Vec<Key>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    automatic_boundaries: Vec<Key>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    prefix_rules: Vec<PrefixRules>,
    /// A snapshot has no place for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    guards: Vec<Guard>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Guard {
    prefix: Key,
    lock: Key,
}

/// A key is text if it can be, and otherwise a list of bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Key {
    Text(String),
    Binary(Vec<u8>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct PrefixRules {
    prefix: Key,
    #[serde(flatten)]
    rules: Rules,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Rules {
    replicas: u32,
    constraints: Vec<String>,
    leader_preferences: Vec<String>,
    survive: String,
}

impl From<Bytes> for Key {
    fn from(key: Bytes) -> Self {
        String::from_utf8(key.into())
            .map_or_else(|error| Self::Binary(error.into_bytes()), Self::Text)
    }
}

impl From<Key> for Bytes {
    fn from(key: Key) -> Self {
        match key {
            Key::Text(text) => text.into(),
            Key::Binary(bytes) => bytes.into(),
        }
    }
}

impl From<pb::Rules> for Rules {
    fn from(
        pb::Rules { replicas, constraints, leader_preferences, survive, .. }: pb::Rules,
    ) -> Self {
        Self { replicas, constraints, leader_preferences, survive }
    }
}

impl From<Rules> for pb::Rules {
    fn from(Rules { replicas, constraints, leader_preferences, survive }: Rules) -> Self {
        Self {
            replicas,
            constraints,
            leader_preferences,
            survive,
            replicated_on_all_members: false,
        }
    }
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

/// The result of [`Entry::missing_in`].
pub(super) struct Missing {
    pub(super) update: pb::KeyspaceUpdateRequest,
    pub(super) boundaries: Vec<Bytes>,
}

impl Missing {
    /// The kinds of things that are missing, as words for the operator.
    pub(super) fn kinds(&self) -> Vec<&'static str> {
        let kinds = [
            ("settings", self.update.settings.is_some()),
            ("rules", self.update.rules.is_some() || !self.update.prefix_rules.is_empty()),
            ("boundaries", !self.boundaries.is_empty()),
        ];
        kinds.into_iter().filter(|(_, is_missing)| *is_missing).map(|(kind, _)| kind).collect()
    }
}

/// The wanted value, if it is not the present one.
fn changed<T: PartialEq>(wanted: Option<T>, present: Option<T>) -> Option<T> {
    if wanted == present { None } else { wanted }
}

/// The snapshot of a keyspace in the backup `dir`.
pub(super) fn snapshot_file(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.db"))
}

impl Entry {
    pub(super) fn new(keyspace: pb::Keyspace, content: Content) -> Self {
        let settings = keyspace.settings();
        let pb::Keyspace {
            name, automatic_boundaries, rules, origin, split_at, prefix_rules, ..
        } = keyspace;
        let of_prefix = |pb::PrefixRules { prefix, rules }| PrefixRules {
            prefix: prefix.into(),
            rules: rules.unwrap_or_default().into(),
        };
        Self {
            name,
            content,
            origin,
            rules: rules.unwrap_or_default().into(),
            split_at: split_at.into_iter().map(Key::from).collect(),
            automatic_boundaries: automatic_boundaries.into_iter().map(Key::from).collect(),
            settings,
            prefix_rules: prefix_rules.into_iter().map(of_prefix).collect(),
            guards: Vec::new(),
        }
    }

    pub(super) fn with_guards(self, guards: &Guards) -> Self {
        let save = |pb::Guard { prefix, lock }| Guard { prefix: prefix.into(), lock: lock.into() };
        Self { guards: guards.list().iter().cloned().map(save).collect(), ..self }
    }

    pub(super) fn guards(&self) -> Result<Guards> {
        let load = |Guard { prefix, lock }| pb::Guard { prefix: prefix.into(), lock: lock.into() };
        Guards::new(self.guards.iter().cloned().map(load))
            .map_err(|error| Exit::failed(format!("{FILE}: the guards of {}: {error}", self.name)))
    }

    /// The revision of its snapshot. Fails if it has none.
    pub(super) fn revision(&self) -> Result<i64> {
        match &self.content {
            Content::Saved { revision } => Ok(*revision),
            Content::LeftOut { reason } => {
                Err(Exit::failed(format!("the backup has left it out: {reason}")))
            }
        }
    }

    /// Whether a keyspace is the one that was saved, or was restored from this backup.
    pub(super) fn history_of(&self, keyspace: &pb::Keyspace) -> History {
        if keyspace.origin == self.restored_origin() {
            History::Restored
        } else if keyspace.origin == self.origin {
            History::Original
        } else {
            History::Other
        }
    }

    /// A restore begins another history, so each backup has its own origin.
    fn restored_origin(&self) -> u64 {
        match self.content {
            Content::Saved { revision } => self.origin.rotate_left(1) ^ revision.cast_unsigned(),
            Content::LeftOut { .. } => self.origin,
        }
    }

    /// Removes the constraints and the leader preferences from all rules.
    pub(super) fn drop_constraints(&mut self) {
        let of_prefixes = self.prefix_rules.iter_mut().map(|prefix| &mut prefix.rules);
        for rules in of_prefixes.chain([&mut self.rules]) {
            rules.constraints.clear();
            rules.leader_preferences.clear();
        }
    }

    /// What an existing keyspace lacks of the saved configuration. Boundaries that have come about by themselves do not count.
    pub(super) fn missing_in(&self, keyspace: &pb::Keyspace) -> Missing {
        let saved = self.request();
        let mut update =
            pb::KeyspaceUpdateRequest { name: self.name.clone(), ..Default::default() };

        // A setting that the backup does not have stays as it is.
        let wanted = &self.settings;
        let present = keyspace.settings();
        let settings = pb::KeyspaceSettings {
            quota_bytes: changed(wanted.quota_bytes, present.quota_bytes),
            rate_limit: changed(wanted.rate_limit, present.rate_limit),
            port: changed(wanted.port, present.port),
            split: changed(wanted.split, present.split),
            range_bytes: changed(wanted.range_bytes, present.range_bytes),
            has_high_priority: None,
            publish_dns: changed(wanted.publish_dns, present.publish_dns),
            check_networks: changed(wanted.check_networks.clone(), present.check_networks),
            commit_wait: changed(wanted.commit_wait, present.commit_wait),
            shared_consul_node: changed(wanted.shared_consul_node, present.shared_consul_node),
            auto_compaction: changed(wanted.auto_compaction.clone(), present.auto_compaction),
            accept_unscoped_certificates: changed(
                wanted.accept_unscoped_certificates,
                present.accept_unscoped_certificates,
            ),
            advertise_client_urls: changed(
                wanted.advertise_client_urls.clone(),
                present.advertise_client_urls,
            ),
        };
        update.settings = changed(Some(settings), Some(pb::KeyspaceSettings::default()));
        let rules = keyspace.rules.clone().unwrap_or_default();
        update.rules =
            changed(saved.rules, Some(pb::Rules { replicated_on_all_members: false, ..rules }));
        update.prefix_rules = saved.prefix_rules;
        update.prefix_rules.retain(|rules| !keyspace.prefix_rules.contains(rules));

        let mut boundaries = saved.split_at;
        boundaries.retain(|key| {
            !saved.automatic_boundaries.contains(key) && !keyspace.split_at.contains(key)
        });
        Missing { update, boundaries }
    }

    /// The request that creates the keyspace again.
    pub(super) fn request(&self) -> pb::KeyspaceCreateRequest {
        let of_prefix = |PrefixRules { prefix, rules }| pb::PrefixRules {
            prefix: prefix.into(),
            rules: Some(rules.into()),
        };
        pb::KeyspaceCreateRequest {
            name: self.name.clone(),
            // A later request sets the port, because another keyspace may have it by now.
            settings: Some(pb::KeyspaceSettings { port: None, ..self.settings.clone() }),
            rules: Some(self.rules.clone().into()),
            split_at: self.split_at.iter().cloned().map(Bytes::from).collect(),
            prefix_rules: self.prefix_rules.iter().cloned().map(of_prefix).collect(),
            automatic_boundaries: self
                .automatic_boundaries
                .iter()
                .cloned()
                .map(Bytes::from)
                .collect(),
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
            let mut file = vfs::Replacement::begin_export(&dir.join(FILE))?;
            writeln!(file, "{}", serde_json::to_string_pretty(self)?)?;
            file.commit()
        };
        write().map_err(|error| Exit::io(format!("{}: {error}", dir.join(FILE).display())))
    }

    pub(super) fn read(dir: &Path) -> Result<Self> {
        let path = dir.join(FILE);
        let failed = |why: String| Exit::failed(format!("{}: {why}", path.display()));
        let text = std::fs::read(&path).map_err(|error| {
            failed(format!(
                "{error}. `quorate backup save` writes this file last. If it was interrupted, `quorate backup \
                 restore NAME --from FILE` can restore each snapshot that it has saved"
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_requests_all_settings_except_the_port_and_the_priority() {
        let requested = pb::KeyspaceSettings {
            quota_bytes: Some(0),
            split: Some(pb::SplitMode::Always.into()),
            publish_dns: Some(true),
            check_networks: Some("10.0.0.0/8".into()),
            ..Default::default()
        };
        let all = pb::KeyspaceSettings {
            port: Some(2479),
            has_high_priority: Some(true),
            ..requested.clone()
        };
        let saved = pb::Keyspace { settings: Some(all), ..Default::default() };
        let json = serde_json::json!(Entry::new(saved, Content::Saved { revision: 1 }));
        assert_eq!(json["split"], "ALWAYS");
        let entry: Entry = serde_json::from_value(json).unwrap();
        assert_eq!(entry.settings.port(), 2479);
        assert_eq!(entry.request().settings(), requested);
    }

    #[test]
    fn boundaries_and_the_rules_of_prefixes_survive() {
        let rules = Some(pb::Rules { constraints: vec!["region=eu".into()], ..Default::default() });
        let prefix_rules = vec![pb::PrefixRules { prefix: "/eu/".into(), rules }];
        let split_at = vec!["/eu/".into(), "/eu0".into(), Bytes::from_static(b"\xff\0")];
        let saved = pb::Keyspace { split_at, prefix_rules, ..Default::default() };
        let text =
            serde_json::to_string(&Entry::new(saved.clone(), Content::Saved { revision: 1 }));
        let request = serde_json::from_str::<Entry>(&text.unwrap()).unwrap().request();
        assert_eq!((request.split_at, request.prefix_rules), (saved.split_at, saved.prefix_rules));
    }
}
