//! Writes snapshots, one bucket after the other.

use std::collections::BTreeSet;
use std::io::{Seek, Write};

use crate::write::{BucketWriter, Summary, WriteError, Writer};

use super::BUCKETS;
use super::read::{Auth, Named};
use super::records::{Alarm, Lease, Member, RevisionKey, Version};

/// The contents of the bucket `meta`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// The index of the last applied log entry.
    pub consistent_index: u64,
    /// The term of that entry. Absent before etcd 3.5.
    pub term: Option<u64>,
    /// The revision up to which a compaction was requested.
    pub scheduled_compact: Option<i64>,
    /// The revision up to which the history was compacted.
    pub finished_compact: Option<i64>,
    /// `raftpb.ConfState` as JSON. This crate does not interpret it, and a restore replaces it. Absent before etcd 3.5.
    pub conf_state: Option<String>,
    /// The schema version of the database as `X.Y.Z`. Absent before etcd 3.6.
    pub storage_version: Option<String>,
}

/// Writes an etcd database. Each bucket may be written at most once. Buckets that were not written will be empty.
///
/// ```
/// use bolt::etcd::{Meta, RevisionKey, SnapshotWriter, Version};
///
/// let mut writer = SnapshotWriter::create(std::io::Cursor::new(Vec::new()))?;
/// writer.meta(&Meta { consistent_index: 1, ..Meta::default() })?;
/// writer.versions(|put| {
///     put(&Version {
///         revision: RevisionKey { main: 2, sub: 0, tombstone: false },
///         encoded: vec![0x0a, 1, b'k', 0x10, 2, 0x18, 2, 0x20, 1, 0x2a, 1, b'v'].into(),
///     })
/// })?;
/// let (file, summary) = writer.finish()?;
/// # Ok::<(), bolt::WriteError>(())
/// ```
#[derive(Debug)]
pub struct SnapshotWriter<F: Write + Seek> {
    writer: Writer<F>,
    written: BTreeSet<&'static str>,
}

impl<F: Write + Seek> SnapshotWriter<F> {
    /// Begins a database. `file` should be empty.
    ///
    /// # Errors
    /// [`WriteError::Io`].
    pub fn create(file: F) -> Result<Self, WriteError> {
        Ok(Self { writer: Writer::create(file)?, written: BTreeSet::new() })
    }

    fn bucket(
        &mut self,
        name: &'static str,
        fill: impl FnOnce(&mut BucketWriter<'_, F>) -> Result<(), WriteError>,
    ) -> Result<(), WriteError> {
        self.writer.bucket(name.as_bytes(), fill)?;
        self.written.insert(name);
        Ok(())
    }

    /// Writes the bucket `key`. `fill` gets a function that writes one version. It must call this function in ascending
    /// order of the revisions.
    ///
    /// # Errors
    /// [`WriteError`], or the error that `fill` returns.
    pub fn versions<E: From<WriteError>>(
        &mut self,
        fill: impl FnOnce(&mut dyn FnMut(&Version) -> Result<(), WriteError>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut outcome = Ok(());
        self.bucket("key", |bucket| {
            outcome = fill(&mut |version| bucket.put(&version.revision.encode(), &version.encoded));
            Ok(())
        })?;
        outcome
    }

    /// Writes the bucket `meta`.
    ///
    /// # Errors
    /// [`WriteError`].
    pub fn meta(&mut self, meta: &Meta) -> Result<(), WriteError> {
        let revision = |main| RevisionKey { main, sub: 0, tombstone: false }.encode();
        let text = |text: &String| text.clone().into_bytes();
        let values = [
            ("confState", meta.conf_state.as_ref().map(text)),
            ("consistent_index", Some(meta.consistent_index.to_be_bytes().to_vec())),
            ("finishedCompactRev", meta.finished_compact.map(revision)),
            ("scheduledCompactRev", meta.scheduled_compact.map(revision)),
            ("storageVersion", meta.storage_version.as_ref().map(text)),
            ("term", meta.term.map(|term| term.to_be_bytes().to_vec())),
        ];
        self.bucket("meta", |bucket| {
            for (name, value) in values {
                if let Some(value) = value {
                    bucket.put(name.as_bytes(), &value)?;
                }
            }
            Ok(())
        })
    }

    /// Writes the bucket `lease`. The leases must be sorted by their ids as unsigned numbers, so that negative ids come
    /// last.
    ///
    /// # Errors
    /// [`WriteError`].
    pub fn leases(&mut self, leases: impl IntoIterator<Item = Lease>) -> Result<(), WriteError> {
        self.bucket("lease", |bucket| {
            leases.into_iter().try_for_each(|lease| bucket.put(&lease.key(), &lease.encode()))
        })
    }

    /// Writes the buckets `members` and `members_removed`. The members may be in any order.
    ///
    /// # Errors
    /// [`WriteError`].
    pub fn members(&mut self, members: &[Member], removed: &[u64]) -> Result<(), WriteError> {
        let mut members: Vec<_> =
            members.iter().map(|member| (hex(member.id), member.encode())).collect();
        members.sort();
        self.bucket("members", |bucket| {
            members.iter().try_for_each(|(id, member)| bucket.put(id.as_bytes(), member))
        })?;
        let removed: BTreeSet<_> = removed.iter().copied().map(hex).collect();
        self.bucket("members_removed", |bucket| {
            removed.iter().try_for_each(|id| bucket.put(id.as_bytes(), b"removed"))
        })
    }

    /// Writes the bucket `cluster`. `version` is the version of the cluster as `X.Y.0`.
    ///
    /// # Errors
    /// [`WriteError`].
    pub fn cluster_version(&mut self, version: &str) -> Result<(), WriteError> {
        self.bucket("cluster", |bucket| bucket.put(b"clusterVersion", version.as_bytes()))
    }

    /// Writes the bucket `alarm`. The alarms may be in any order.
    ///
    /// # Errors
    /// [`WriteError`].
    pub fn alarms(&mut self, alarms: &[Alarm]) -> Result<(), WriteError> {
        let keys: BTreeSet<_> = alarms.iter().map(Alarm::encode).collect();
        self.bucket("alarm", |bucket| keys.iter().try_for_each(|alarm| bucket.put(alarm, b"")))
    }

    /// Writes the bucket `auth`.
    ///
    /// # Errors
    /// [`WriteError`].
    pub fn auth(&mut self, auth: &Auth) -> Result<(), WriteError> {
        self.bucket("auth", |bucket| {
            bucket.put(b"authEnabled", &[auth.enabled.into()])?;
            bucket.put(b"authRevision", &auth.revision.to_be_bytes())
        })
    }

    /// Writes the bucket `authUsers`. The users must be sorted by name.
    ///
    /// # Errors
    /// [`WriteError`], or the first error of the iterator.
    pub fn users<E: From<WriteError>>(
        &mut self,
        users: impl IntoIterator<Item = Result<Named, E>>,
    ) -> Result<(), E> {
        self.named("authUsers", users)
    }

    /// Writes the bucket `authRoles`. The roles must be sorted by name.
    ///
    /// # Errors
    /// [`WriteError`], or the first error of the iterator.
    pub fn roles<E: From<WriteError>>(
        &mut self,
        roles: impl IntoIterator<Item = Result<Named, E>>,
    ) -> Result<(), E> {
        self.named("authRoles", roles)
    }

    fn named<E: From<WriteError>>(
        &mut self,
        name: &'static str,
        all: impl IntoIterator<Item = Result<Named, E>>,
    ) -> Result<(), E> {
        let mut outcome = Ok(());
        self.bucket(name, |bucket| {
            outcome = all.into_iter().try_for_each(|named| {
                let Named { name, encoded } = named?;
                Ok(bucket.put(&name, &encoded)?)
            });
            Ok(())
        })?;
        outcome
    }

    /// Writes all other buckets as empty buckets, and completes the database. Returns the file, which was flushed but
    /// not synced.
    ///
    /// # Errors
    /// [`WriteError`].
    pub fn finish(mut self) -> Result<(F, Summary), WriteError> {
        for name in BUCKETS {
            if !self.written.contains(name) {
                self.bucket(name, |_| Ok(()))?;
            }
        }
        self.writer.finish()
    }
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}
