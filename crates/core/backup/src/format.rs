//! The content of segments, bases and summaries. All three are a list of [`Change`]s.
//!
//! A short list is in one object, its [`Head`]. A long one begins in *parts*, which the head names by their hashes. The head is created last,
//! so an interrupted upload leaves only parts that nothing refers to.
//!
//! Lists are *packed*: each message is prefixed with its length, and is decoded on its own. So a malicious object cannot make a reader
//! allocate more memory than the size of the object (B8).
//!
//! Heads and the packing stay readable by all releases. Each change and each description names the cluster version that it needs. So an
//! older release can restore all moments before an upgrade was finalized, even from an object that also has later changes.

use bytes::{Bytes, BytesMut};
use cluster_version::ClusterVersion;
use prost::Message;

use crate::names::Directory;
use crate::{ActiveVersion, BackupError, Io};

/// A head stores at most this many bytes of the first key of each part.
const KEY_HINT_BYTES: usize = 128;

/// The sizes and numbers that bound the work for backups. Tests use small ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// A part ends with the change at which it reaches this size.
    pub part_bytes: usize,
    /// A block of segments whose total size exceeds this gets no summary, because a summary is built in memory.
    pub summary_bytes: u64,
    /// A new base is due when the later segments exceed both this size and the last base.
    pub base_after_bytes: u64,
    /// The memory in which a restore sorts changes. If they do not fit, the restore reads the segments several times.
    pub sort_bytes: usize,
    /// The memory for the leases, users and roles of a restore. A lease needs 150 bytes.
    pub rows_bytes: usize,
    /// The number of segments that a shard uploads to one target at a time. It writes a quarter as many bases and summaries.
    pub uploads: usize,
    /// A shard in which more keyspaces than this change in each interval puts most of their changes into packs (B12).
    pub segments_of_interval: usize,
    /// A pack ends with the piece at which it reaches this size. An open segment closes before it exceeds half of it.
    pub pack_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            part_bytes: 4 << 20,
            summary_bytes: 16 << 20,
            base_after_bytes: 64 << 20,
            sort_bytes: 128 << 20,
            rows_bytes: 1 << 30,
            uploads: 16,
            segments_of_interval: 4,
            pack_bytes: 1 << 20,
        }
    }
}

/// A new version or the deletion of a key, or of a *row*: a lease, a user, a role, or the state of authentication.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Change {
    /// The revision of the keyspace directly after this change. A base leaves out this field and `time_ms`.
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    /// Its commit time.
    #[prost(uint64, tag = "2")]
    pub(crate) time_ms: u64,
    #[prost(bool, tag = "3")]
    pub(crate) is_row: bool,
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) key: Bytes,
    /// For a key, this is an encoded `mvccpb.KeyValue`. `None` is a deletion.
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub(crate) value: Option<Bytes>,
    /// The cluster version that a reader must support. An older one may only use `revision`, `time_ms` and `is_row`.
    #[prost(uint32, tag = "6")]
    pub(crate) version: u32,
}

/// The state of a keyspace at the end of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Position {
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    /// The applied index of its first range, which orders the changes of rows.
    #[prost(uint64, tag = "2")]
    pub(crate) index: u64,
    /// The time of its last change.
    #[prost(uint64, tag = "3")]
    pub(crate) commit_ms: u64,
    /// The wall-clock time at which the leader saw this state. INVARIANT: This is at least `commit_ms`, and never decreases in a chain.
    #[prost(uint64, tag = "4")]
    pub(crate) seen_ms: u64,
    /// All later changes have a time after this one.
    #[prost(uint64, tag = "5")]
    pub(crate) complete_ms: u64,
    #[prost(enumeration = "Role", tag = "6")]
    pub(crate) role: i32,
    /// Covers all backward jumps of the clock in this chain so far.
    #[prost(message, optional, tag = "7")]
    pub(crate) clock_step: Option<crate::clock::ClockStep>,
}

/// Who may write a keyspace (L5).
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum Role {
    /// Its clients.
    Primary = 0,
    /// The job that follows its source.
    Following = 1,
    /// No writer, because the alarm `CORRUPT` is raised. Another keyspace may have been promoted in its place.
    Frozen = 2,
}

impl Role {
    pub(crate) fn of(view: &mvcc::View) -> Result<Self, keyspace::Error> {
        Ok(if keyspace::replay::is_copy(view)? {
            Self::Following
        } else if keyspace::replay::is_frozen(view)? {
            Self::Frozen
        } else {
            Self::Primary
        })
    }
}

/// What the catalog knows about a keyspace. A restore must validate it like a request from a client (B8).
#[derive(Clone, PartialEq, Message)]
pub struct Description {
    /// The settings, rules and boundaries.
    #[prost(message, required, tag = "1")]
    pub keyspace: proto::quorate::v1::KeyspaceCreateRequest,
    /// If the keyspace follows a source: the encoded record of that job, reduced to the source and its identity.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub follow: Option<Bytes>,
    /// The cluster version that a reader must support: the latest one among the settings that the keyspace uses.
    #[prost(uint32, tag = "3")]
    pub version: u32,
}

/// See the [module](self).
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Head {
    /// The name of this object.
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// The last segment that it covers.
    #[prost(uint64, tag = "2")]
    pub(crate) number: u64,
    /// The hash of that segment. A segment cannot contain its own hash, so [`Head::find`] fills it in.
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) hash: Bytes,
    /// The hash of the segment before the first one that it covers. A base has none.
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) previous: Bytes,
    /// In a segment: the random number of its plan.
    #[prost(fixed64, tag = "5")]
    pub(crate) nonce: u64,
    #[prost(message, required, tag = "6")]
    pub(crate) end: Position,
    /// An encoded [`Description`], if that has changed. A base always has it.
    #[prost(bytes = "bytes", optional, tag = "7")]
    pub(crate) description: Option<Bytes>,
    /// The size of all its changes.
    #[prost(uint64, tag = "8")]
    pub(crate) bytes: u64,
    /// Packed [`Part`]s.
    #[prost(bytes = "bytes", tag = "9")]
    pub(crate) parts: Bytes,
    /// The packed changes after those of the parts.
    #[prost(bytes = "bytes", tag = "10")]
    pub(crate) tail: Bytes,
    /// In a segment: the number of pieces that were planned for it. If an archive has more, the segment is from another history (B12).
    #[prost(uint64, tag = "11")]
    pub(crate) pieces: u64,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Part {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) hash: Bytes,
    /// The beginning of the key of its first change. Empty if that is a row.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) key_hint: Bytes,
}

/// Returns the BLAKE3 hash. Every written byte is hashed, and on a CPU without SHA instructions, SHA-256 would take most of a backup's
/// time.
pub(crate) fn hash(content: &[u8]) -> Bytes {
    Bytes::copy_from_slice(blake3::hash(content).as_bytes())
}

/// Mixes numbers into one that looks random.
pub(crate) fn hash_u64(numbers: &[u64]) -> u64 {
    let digest = hash(&Vec::from_iter(numbers.iter().flat_map(|number| number.to_be_bytes())));
    u64::from_be_bytes(*digest.first_chunk().expect("a hash has 32 bytes"))
}

pub(crate) fn pack(list: &mut BytesMut, item: &impl Message) {
    item.encode_length_delimited(list).expect("the buffer grows");
}

/// Removes and returns the first item of a packed list, or `None` if the list is empty. `name` is the object that an error names.
pub(crate) fn unpack<M: Message + Default>(
    list: &mut Bytes,
    name: &str,
) -> Result<Option<M>, BackupError> {
    if list.is_empty() {
        return Ok(None);
    }
    M::decode_length_delimited(list).map(Some).map_err(|error| BackupError::invalid(name, error))
}

impl Head {
    /// Reads and validates a head. Returns `None` if the object does not exist.
    pub(crate) async fn find(io: &Io, name: &str) -> Result<Option<Self>, BackupError> {
        let Some(content) = io.find(name).await? else { return Ok(None) };
        let mut head =
            Self::decode(content.clone()).map_err(|error| BackupError::invalid(name, error))?;
        if head.name != name || crate::names::number_of(name) != Some(head.number) {
            return Err(BackupError::invalid(name, "it was written under another name"));
        }
        if !(1..mvcc::NUMBER_MAX).contains(&head.end.revision) {
            return Err(BackupError::invalid(name, "its revision is impossible"));
        }
        if head.hash.is_empty() {
            head.hash = hash(&content);
        }
        Ok(Some(head))
    }

    pub(crate) async fn get(io: &Io, name: &str) -> Result<Self, BackupError> {
        Self::find(io, name).await?.ok_or_else(|| BackupError::missing(name))
    }

    /// Checks that this head directly follows the head with the name `earlier` and the given `hash` (B1).
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn check_follows(&self, earlier: &str, hash: &[u8]) -> Result<(), BackupError> {
        // broken IgnoresChainOfHashes: return Ok(());
        if self.previous == hash {
            return Ok(());
        }
        Err(BackupError::invalid(
            &self.name,
            format!("it does not continue {earlier}: one of them is from another history"),
        ))
    }
}

/// Packs changes in the formats of a cluster version.
#[derive(Default)]
#[cfg_attr(
    not(feature = "next-version"),
    expect(dead_code, reason = "changes have only one format so far")
)]
pub(crate) struct ChangeList {
    pub(crate) packed: BytesMut,
    active: ActiveVersion,
    /// The time of the last change.
    end_ms: u64,
}

impl ChangeList {
    pub(crate) fn new(active: ActiveVersion, end: Position) -> Self {
        Self { packed: BytesMut::new(), active, end_ms: end.commit_ms }
    }

    pub(crate) fn push(&mut self, change: &Change) {
        #[cfg(feature = "next-version")]
        let change = &crate::next::encode(change, self.active, self.end_ms);
        pack(&mut self.packed, change);
    }
}

/// Writes a list of changes, and keeps one part of it in memory.
pub(crate) struct Writer {
    directory: Directory,
    head: Head,
    part_bytes: usize,
    parts: BytesMut,
    unwritten: ChangeList,
    key_hint: Bytes,
}

impl Writer {
    /// Begins a list of changes. `head` must not contain any yet.
    pub(crate) fn new(directory: &Directory, head: Head, limits: &Limits) -> Self {
        assert!(head.parts.is_empty() && head.tail.is_empty(), "a new head has no changes");
        Self {
            directory: directory.clone(),
            head,
            part_bytes: limits.part_bytes,
            parts: BytesMut::new(),
            unwritten: ChangeList::default(),
            key_hint: Bytes::new(),
        }
    }

    /// Lets the writer use the formats of the active version. Otherwise each change keeps its own version.
    pub(crate) fn with_version(self, active: ActiveVersion) -> Self {
        Self { unwritten: ChangeList::new(active, self.head.end), ..self }
    }

    pub(crate) async fn push(&mut self, io: &Io, change: &Change) -> Result<(), BackupError> {
        if self.unwritten.packed.is_empty() && !change.is_row {
            self.key_hint = change.key.slice(..change.key.len().min(KEY_HINT_BYTES));
        }
        self.unwritten.push(change);
        if self.unwritten.packed.len() < self.part_bytes {
            return Ok(());
        }
        let content = std::mem::take(&mut self.unwritten.packed).freeze();
        let part = Part { hash: hash(&content), key_hint: std::mem::take(&mut self.key_hint) };
        pack(&mut self.parts, &part);
        self.head.bytes += content.len() as u64;
        // If the part exists, an earlier attempt has written this content.
        io.create(&self.directory.part(self.head.number, &part.hash), content).await.map(drop)
    }

    /// Creates the head, and returns the head that the store now has under its name. That may be the head of an earlier attempt or of
    /// another writer, because the store never overwrites an object.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) async fn finish(self, io: &Io) -> Result<Head, BackupError> {
        let mut head =
            Head { parts: self.parts.freeze(), tail: self.unwritten.packed.freeze(), ..self.head };
        head.bytes += head.tail.len() as u64;
        let content = Bytes::from(head.encode_to_vec());
        if head.hash.is_empty() {
            head.hash = hash(&content);
        }
        let is_created = io.create(&head.name, content).await?;
        // broken TakesExistingObjectForOwn: let is_created = true;
        if is_created { Ok(head) } else { Head::get(io, &head.name).await }
    }
}

/// Reads the changes of a head, and keeps one part of them in memory.
pub(crate) struct Changes {
    directory: Directory,
    /// The head, reduced to the parts and the tail that were not read yet.
    head: Head,
    unread: Bytes,
}

impl Changes {
    pub(crate) fn new(directory: &Directory, head: &Head) -> Self {
        Self { directory: directory.clone(), head: head.clone(), unread: Bytes::new() }
    }

    pub(crate) fn name(&self) -> &str {
        &self.head.name
    }

    /// Skips most of the parts that end before `key`. This works only in a base, which has its rows first, and then its keys in order.
    pub(crate) fn seek(&mut self, key: &[u8]) -> Result<(), BackupError> {
        let key = &key[..key.len().min(KEY_HINT_BYTES)];
        let mut rest = self.head.parts.clone();
        loop {
            let from_here = rest.clone();
            match unpack::<Part>(&mut rest, &self.head.name)? {
                Some(part) if part.key_hint < key => self.head.parts = from_here,
                _ => return Ok(()),
            }
        }
    }

    pub(crate) async fn next(&mut self, io: &Io) -> Result<Option<Change>, BackupError> {
        self.next_where(io, |_| true).await
    }

    /// Returns the next change that `is_wanted`. The others may be of a later version.
    pub(crate) async fn next_where(
        &mut self,
        io: &Io,
        is_wanted: impl Fn(&Change) -> bool,
    ) -> Result<Option<Change>, BackupError> {
        while let Some(change) = self.next_unchecked(io).await? {
            if let Err(error) = ClusterVersion::new(change.version).check() {
                if is_wanted(&change) {
                    return Err(BackupError::Later(self.head.name.clone(), error));
                }
                continue;
            }
            #[cfg(feature = "next-version")]
            let change = crate::next::decode(change);
            if !change.is_possible(self.head.end) {
                return Err(BackupError::invalid(&self.head.name, "it has an impossible change"));
            }
            if is_wanted(&change) {
                return Ok(Some(change));
            }
        }
        Ok(None)
    }

    /// Returns the next change as it is stored, which may be invalid or of a later version.
    pub(crate) async fn next_unchecked(&mut self, io: &Io) -> Result<Option<Change>, BackupError> {
        while self.unread.is_empty() {
            let Some(part) = unpack::<Part>(&mut self.head.parts, &self.head.name)? else {
                self.unread = std::mem::take(&mut self.head.tail);
                break;
            };
            let name = self.directory.part(self.head.number, &part.hash);
            self.unread = io.get(&name).await?;
            if hash(&self.unread) != part.hash {
                return Err(BackupError::invalid(&name, "it does not have the hash in its name"));
            }
        }
        unpack(&mut self.unread, &self.head.name)
    }
}

impl Change {
    /// Whether this change is valid in a head that ends at `end` (B8).
    fn is_possible(&self, end: Position) -> bool {
        let is_version = |value: &Bytes| {
            mvcc::Record::decode(value.clone()).is_ok_and(|record| {
                record.key() == self.key && record.mod_revision.0 <= end.revision
            })
        };
        let is_valid = if self.is_row {
            keyspace::protected_revision::is_journaled(&self.key)
        } else {
            !self.key.is_empty() && self.value.as_ref().is_none_or(is_version)
        };
        is_valid && self.revision <= end.revision
    }
}
