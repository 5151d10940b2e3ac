//! Reads snapshots, which may come from any version of etcd or from Quorate.

#![expect(clippy::disallowed_types, reason = "the set is only used for lookups")]

use std::collections::HashSet;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use crate::read::{Entries, Entry, Limits, ReadAt, ReadError, Reader};

use super::records::{Alarm, Lease, Member, RevisionKey, Version};
use super::write::Meta;

/// Why a snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The file is not a bbolt database, or it is corrupt.
    #[error(transparent)]
    Database(#[from] ReadError),
    /// The file is a bbolt database, but not one of etcd: a required bucket is missing.
    #[error("not an etcd database: it has no bucket {0:?}")]
    MissingBucket(&'static str),
    /// A key or value does not have the format that etcd uses in its bucket.
    #[error("bucket {bucket:?} has an entry that etcd does not write: {key:02x?}")]
    Malformed {
        /// The bucket.
        bucket: &'static str,
        /// The key.
        key: Vec<u8>,
    },
}

/// A user or role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Named {
    /// The name.
    pub name: Bytes,
    /// The encoded `authpb.User` or `authpb.Role`.
    pub encoded: Bytes,
}

/// The stored configuration of authentication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Auth {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The revision of users and roles. 0 if authentication was never configured.
    pub revision: u64,
}

/// The values that `etcdutl snapshot status` prints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The CRC-32C of all bucket names, keys and values.
    pub hash: u32,
    /// The main revision of the last key in the bucket `key`.
    pub revision: i64,
    /// The number of keys that exist at the last revision. (Before version 3.6, etcd counted the entries of all
    /// buckets.)
    pub total_keys: u64,
    /// The length of the database in bytes, without the digest that follows it.
    pub total_bytes: u64,
    /// The version of the storage format. `None` in snapshots of etcd 3.5 and older.
    pub storage_version: Option<String>,
}

/// An open snapshot.
#[derive(Debug)]
pub struct Snapshot<R> {
    reader: Reader<R>,
}

impl<R: ReadAt> Snapshot<R> {
    /// Opens a database. Does not check the digest after it: see [`super::verify`].
    ///
    /// # Errors
    /// [`SnapshotError::Database`], or [`SnapshotError::MissingBucket`] if the bucket `key` or `meta` is missing.
    pub fn open(source: R, limits: Limits) -> Result<Self, SnapshotError> {
        let reader = Reader::open(source, limits)?;
        for name in ["key", "meta"] {
            if reader.bucket(name.as_bytes())?.is_none() {
                return Err(SnapshotError::MissingBucket(name));
            }
        }
        Ok(Self { reader })
    }

    /// The reader of the database.
    #[must_use]
    pub fn reader(&self) -> &Reader<R> {
        &self.reader
    }

    /// Returns all versions, in ascending order of their revisions. The iterator ends after an error.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn versions(&self) -> Result<Versions<'_, R>, SnapshotError> {
        Ok(Versions { entries: self.pairs("key")? })
    }

    /// The revision of the store: that of the last version or the compacted revision, whichever is higher. At least 1.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn revision(&self) -> Result<i64, SnapshotError> {
        let compacted = self.meta()?.finished_compact.unwrap_or(0);
        Ok(self.last_version()?.max(compacted).max(1))
    }

    fn last_version(&self) -> Result<i64, SnapshotError> {
        let bucket = self.reader.bucket(b"key")?.ok_or(SnapshotError::MissingBucket("key"))?;
        match bucket.last()? {
            None => Ok(0),
            Some(Entry::Bucket { name, .. }) => Err(malformed("key", &name)),
            Some(Entry::Value { key, .. }) => match RevisionKey::decode(&key) {
                Some(revision) => Ok(revision.main),
                None => Err(malformed("key", &key)),
            },
        }
    }

    /// Reads the bucket `meta`. Ignores unknown keys.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn meta(&self) -> Result<Meta, SnapshotError> {
        let mut meta = Meta::default();
        for pair in self.pairs("meta")? {
            let (key, value) = pair?;
            let bad = || malformed("meta", &key);
            let number = || be_u64(&value).ok_or_else(bad);
            let revision = || RevisionKey::decode(&value).map(|at| at.main).ok_or_else(bad);
            let text = || String::from_utf8(value.to_vec()).map_err(|_| bad());
            match &key[..] {
                b"consistent_index" => meta.consistent_index = number()?,
                b"term" => meta.term = Some(number()?),
                b"scheduledCompactRev" => meta.scheduled_compact = Some(revision()?),
                b"finishedCompactRev" => meta.finished_compact = Some(revision()?),
                b"confState" => meta.conf_state = Some(text()?),
                b"storageVersion" => meta.storage_version = Some(text()?),
                _ => {}
            }
        }
        Ok(meta)
    }

    /// Returns all leases, in ascending order of their ids.
    ///
    /// # Errors
    /// [`SnapshotError`], also from the iterator.
    pub fn leases(
        &self,
    ) -> Result<impl Iterator<Item = Result<Lease, SnapshotError>> + '_, SnapshotError> {
        Ok(self.pairs("lease")?.map(|pair| {
            let (key, value) = pair?;
            let lease = Lease::decode(&value).filter(|lease| lease.key() == key[..]);
            lease.ok_or_else(|| malformed("lease", &key))
        }))
    }

    /// Reads all members.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn members(&self) -> Result<Vec<Member>, SnapshotError> {
        self.collect("members", |_, value| Member::decode(value))
    }

    /// Reads the ids of all removed members. etcd never uses these ids again.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn members_removed(&self) -> Result<Vec<u64>, SnapshotError> {
        self.collect("members_removed", |key, _| {
            u64::from_str_radix(std::str::from_utf8(key).ok()?, 16).ok()
        })
    }

    /// The version of the cluster, which all members support. `None` if the members had not agreed on one yet.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn cluster_version(&self) -> Result<Option<String>, SnapshotError> {
        let found = self.get("cluster", "clusterVersion")?;
        let text = found.map(|value| String::from_utf8(value.to_vec()));
        text.transpose().map_err(|_| malformed("cluster", b"clusterVersion"))
    }

    /// Reads the active alarms.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn alarms(&self) -> Result<Vec<Alarm>, SnapshotError> {
        self.collect("alarm", |key, _| Alarm::decode(key))
    }

    /// Reads the configuration of authentication.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn auth(&self) -> Result<Auth, SnapshotError> {
        let revision = match self.get("auth", "authRevision")? {
            None => 0,
            Some(value) => be_u64(&value).ok_or_else(|| malformed("auth", b"authRevision"))?,
        };
        Ok(Auth {
            enabled: self.get("auth", "authEnabled")?.is_some_and(|value| value[..] == [1]),
            revision,
        })
    }

    /// Returns all users, in ascending order of their names.
    ///
    /// # Errors
    /// [`SnapshotError`], also from the iterator.
    pub fn users(
        &self,
    ) -> Result<impl Iterator<Item = Result<Named, SnapshotError>>, SnapshotError> {
        self.named("authUsers")
    }

    /// Returns all roles, in ascending order of their names.
    ///
    /// # Errors
    /// [`SnapshotError`], also from the iterator.
    pub fn roles(
        &self,
    ) -> Result<impl Iterator<Item = Result<Named, SnapshotError>>, SnapshotError> {
        self.named("authRoles")
    }

    fn named(
        &self,
        bucket: &'static str,
    ) -> Result<impl Iterator<Item = Result<Named, SnapshotError>>, SnapshotError> {
        Ok(self.pairs(bucket)?.map(|pair| pair.map(|(name, encoded)| Named { name, encoded })))
    }

    /// Computes what `etcdutl snapshot status` prints. Reads the whole database and checks every page.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn status(&self) -> Result<Status, SnapshotError> {
        self.reader.check()?;
        let mut hash = 0;
        for entry in self.reader.root().entries() {
            let Entry::Bucket { name, bucket } = entry? else { continue };
            hash = crc32c::crc32c_append(hash, &name);
            for entry in bucket.entries() {
                let (key, value) = match entry? {
                    Entry::Value { key, value } => (key, value),
                    Entry::Bucket { name, .. } => (name, Bytes::new()),
                };
                hash = crc32c::crc32c_append(hash, &key);
                hash = crc32c::crc32c_append(hash, &value);
            }
        }
        Ok(Status {
            hash,
            revision: self.last_version()?,
            total_keys: self.live_keys()?,
            total_bytes: self.reader.bytes(),
            storage_version: self.meta()?.storage_version,
        })
    }

    /// The number of keys that exist at the last revision. Keeps only 16 bytes of a hash for each, because keys can be long.
    fn live_keys(&self) -> Result<u64, SnapshotError> {
        let mut live = HashSet::new();
        for version in self.versions()? {
            let version = version?;
            let key = version.key().ok_or_else(|| malformed("key", &version.revision.encode()))?;
            let mut hash = [0; 16];
            hash.copy_from_slice(&Sha256::digest(key)[..16]);
            if version.revision.tombstone {
                live.remove(&hash);
            } else {
                live.insert(hash);
            }
        }
        Ok(live.len() as u64)
    }

    fn get(&self, bucket: &str, key: &str) -> Result<Option<Bytes>, SnapshotError> {
        match self.reader.bucket(bucket.as_bytes())? {
            None => Ok(None),
            Some(bucket) => Ok(bucket.get(key.as_bytes())?),
        }
    }

    fn collect<T>(
        &self,
        bucket: &'static str,
        decode: impl Fn(&[u8], &Bytes) -> Option<T>,
    ) -> Result<Vec<T>, SnapshotError> {
        let pairs = self.pairs(bucket)?;
        let decoded = pairs.map(|pair| {
            let (key, value) = pair?;
            decode(&key, &value).ok_or_else(|| malformed(bucket, &key))
        });
        decoded.collect()
    }

    /// The keys and values of a bucket. Empty if the bucket is missing, because older versions of etcd do not have all
    /// of them.
    fn pairs(&self, name: &'static str) -> Result<Pairs<'_, R>, SnapshotError> {
        let bucket = self.reader.bucket(name.as_bytes())?;
        Ok(Pairs { name, entries: bucket.map(|bucket| bucket.entries()) })
    }
}

fn malformed(bucket: &'static str, key: &[u8]) -> SnapshotError {
    SnapshotError::Malformed { bucket, key: key.to_vec() }
}

fn be_u64(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.try_into().ok()?))
}

#[derive(Debug)]
struct Pairs<'a, R> {
    name: &'static str,
    entries: Option<Entries<'a, R>>,
}

impl<R: ReadAt> Iterator for Pairs<'_, R> {
    type Item = Result<(Bytes, Bytes), SnapshotError>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(match self.entries.as_mut()?.next()? {
            Ok(Entry::Value { key, value }) => Ok((key, value)),
            Ok(Entry::Bucket { name, .. }) => Err(malformed(self.name, &name)),
            Err(error) => Err(error.into()),
        })
    }
}

/// Iterates over the versions in a snapshot. See [`Snapshot::versions`].
#[derive(Debug)]
pub struct Versions<'a, R> {
    entries: Pairs<'a, R>,
}

impl<R: ReadAt> Iterator for Versions<'_, R> {
    type Item = Result<Version, SnapshotError>;

    fn next(&mut self) -> Option<Self::Item> {
        let pair = self.entries.next()?;
        Some(pair.and_then(|(key, encoded)| match RevisionKey::decode(&key) {
            Some(revision) => Ok(Version { revision, encoded }),
            None => Err(malformed("key", &key)),
        }))
    }
}
