//! The names of objects.
//!
//! ```text
//!     ARCHIVE/index/NUMBER                                 counts down, so a listing begins with the newest
//!     ARCHIVE/forgotten/CHAIN                              an operator has erased this chain
//!     ARCHIVE/keyspaces/NAME/CHAIN/bases/N-REVISION-MS     the state after segment N
//!     ARCHIVE/keyspaces/NAME/CHAIN/data/N                  segment N
//!     ARCHIVE/keyspaces/NAME/CHAIN/data/N-summary-LEN      the LEN segments up to N
//!     ARCHIVE/keyspaces/NAME/CHAIN/data/N-part-HASH        a part of the base, the segment or a summary with this N
//!     ARCHIVE/keyspaces/NAME/CHAIN/data/N-copied-LEN       the first LEN pieces of segment N, which was open when the chain ended
//!     ARCHIVE/packs/WRITER-NUMBER                          pieces of many keyspaces
//!     ARCHIVE/packs/WRITER-NUMBER-HASH                     the same pack, without the pieces of forgotten chains
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use prost::Message;

use crate::{BackupError, Io};

/// The number of digits of a segment's number. It suffices for ten segments per second over 3,000 years.
const DIGITS: usize = 12;

/// A chain with more bases is refused, because their names are kept in memory.
const BASES_MAX: usize = 1 << 20;

/// The error for a text that cannot be parsed as an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidId {
    /// It is no [`ArchiveId`].
    #[error("an archive has 16 hexadecimal digits")]
    Archive,
    /// It is no [`ChainId`].
    #[error("a chain looks like 0-7-0-1798722000000-9f3c51d07b22e6a4")]
    Chain,
}

/// Identifies what one cluster writes to one location. It is random, so clusters can share a URL. Its text has 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ArchiveId(pub u64);

impl fmt::Display for ArchiveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for ArchiveId {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let id = u64::from_str_radix(text, 16).ok().map(Self);
        id.filter(|id| id.to_string() == text).ok_or(InvalidId::Archive)
    }
}

/// Identifies a chain. Of two chains with the same keyspace name, the later one has the higher id.
///
/// L4: Ids are compared field by field. A recovery can lower a field, but it then raises an earlier field, so the order still holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct ChainId {
    /// Increases with each recovery of the catalog.
    #[prost(uint64, tag = "4")]
    pub recovery_epoch: u64,
    /// The first range of the keyspace.
    #[prost(uint64, tag = "1")]
    pub range: u64,
    /// The number of recoveries of the keyspace.
    #[prost(uint64, tag = "5")]
    pub recoveries: u64,
    /// When it has begun, in milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub began_ms: u64,
    /// A random number.
    #[prost(fixed64, tag = "3")]
    pub nonce: u64,
}

impl fmt::Display for ChainId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { recovery_epoch, range, recoveries, began_ms, nonce } = self;
        write!(f, "{recovery_epoch}-{range}-{recoveries}-{began_ms}-{nonce:x}")
    }
}

impl FromStr for ChainId {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let mut fields = text.split('-');
            Some(Self {
                recovery_epoch: fields.next()?.parse().ok()?,
                range: fields.next()?.parse().ok()?,
                recoveries: fields.next()?.parse().ok()?,
                began_ms: fields.next()?.parse().ok()?,
                nonce: u64::from_str_radix(fields.next()?, 16).ok()?,
            })
        };
        parse().filter(|id| id.to_string() == text).ok_or(InvalidId::Chain)
    }
}

/// Whether the directory of a chain has a name as builds before the first release gave it: a range, a time and a random number.
pub(crate) fn is_of_development_build(directory: &str) -> bool {
    format!("0-{}", directory.replacen('-', "-0-", 1)).parse::<ChainId>().is_ok()
}

/// The fields in the name of a base. With them, one listing finds the right base for a moment, without reading any object.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct BaseName {
    /// The last segment that it contains.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The revision of its state.
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// When the keyspace had this state, in milliseconds since 1970.
    #[prost(uint64, tag = "3")]
    pub time_ms: u64,
}

/// Identifies a pack.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(crate) struct PackId {
    /// A random number of one shard in one process.
    #[prost(fixed64, tag = "1")]
    pub(crate) writer: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) number: u64,
}

impl PackId {
    /// The pack in the object with this name.
    pub(crate) fn of(name: &str) -> Option<Self> {
        let mut fields = last_component(name).split('-');
        let writer = u64::from_str_radix(fields.next()?, 16).ok()?;
        Some(Self { writer, number: fields.next()?.parse().ok()? })
    }
}

/// The directory with the packs of an archive.
pub(crate) struct Packs(String);

impl Packs {
    pub(crate) fn new(archive: impl fmt::Display) -> Self {
        Self(format!("{archive}/packs"))
    }

    pub(crate) fn path(&self) -> &str {
        &self.0
    }

    pub(crate) fn name(&self, PackId { writer, number }: PackId) -> String {
        format!("{}/{writer:016x}-{number:0DIGITS$}", self.0)
    }

    /// The name of a pack that has lost pieces. `hash` is that of the remaining ones.
    pub(crate) fn replacement(&self, id: PackId, hash: &[u8]) -> String {
        format!("{}-{}", self.name(id), digits_of(hash))
    }
}

fn digits_of(hash: &[u8]) -> String {
    hash.iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

/// The object that marks a chain as erased.
pub(crate) fn forgotten(archive: ArchiveId, chain: ChainId) -> String {
    format!("{archive}/forgotten/{chain}")
}

pub(crate) async fn list_forgotten(
    io: &Io,
    archive: ArchiveId,
) -> Result<BTreeSet<ChainId>, BackupError> {
    let mut chains = BTreeSet::new();
    let add = |name: &str| chains.extend(last_component(name).parse::<ChainId>());
    io.list_all(&format!("{archive}/forgotten"), None, add).await?;
    Ok(chains)
}

/// The directory of a chain.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Directory {
    #[prost(string, tag = "1")]
    path: String,
}

impl Directory {
    pub(crate) fn new(archive: ArchiveId, keyspace: &str, chain: ChainId) -> Self {
        Self { path: format!("{archive}/keyspaces/{keyspace}/{chain}") }
    }

    pub(crate) fn keyspace(&self) -> &str {
        self.path.rsplit('/').nth(1).unwrap_or_default()
    }

    pub(crate) fn is_of(&self, keyspace: &str, chain: ChainId) -> bool {
        self.keyspace() == keyspace && last_component(&self.path).parse() == Ok(chain)
    }

    /// The packs of its archive.
    pub(crate) fn packs(&self) -> Packs {
        Packs::new(self.path.split('/').next().unwrap_or_default())
    }

    pub(crate) fn bases(&self) -> String {
        format!("{}/bases", self.path)
    }

    pub(crate) fn data(&self) -> String {
        format!("{}/data", self.path)
    }

    pub(crate) fn base(&self, BaseName { number, revision, time_ms }: BaseName) -> String {
        format!("{}/{number:0DIGITS$}-{revision}-{time_ms}", self.bases())
    }

    pub(crate) fn segment(&self, number: u64) -> String {
        format!("{}/{number:0DIGITS$}", self.data())
    }

    /// The object with the changes of the `len` segments up to `last`: a summary, or the segment itself.
    pub(crate) fn changes(&self, last: u64, len: u64) -> String {
        if len == 1 { self.segment(last) } else { format!("{}-summary-{len}", self.segment(last)) }
    }

    pub(crate) fn part(&self, number: u64, hash: &[u8]) -> String {
        format!("{}-part-{}", self.segment(number), digits_of(hash))
    }

    pub(crate) fn copied_pieces(&self, number: u64, pieces: u64) -> String {
        format!("{}-copied-{pieces:03}", self.segment(number))
    }

    /// Returns the bases of the chain, the oldest first.
    pub(crate) async fn list_bases(&self, io: &Io) -> Result<Vec<BaseName>, BackupError> {
        let parse = |name: &str| {
            let mut fields = last_component(name).split('-').skip(1);
            let base = BaseName {
                number: number_of(name)?,
                revision: fields.next()?.parse().ok()?,
                time_ms: fields.next()?.parse().ok()?,
            };
            (self.base(base) == name).then_some(base)
        };
        let mut bases = Vec::new();
        let add = |name: &str| {
            bases.extend(parse(name));
            bases.truncate(BASES_MAX);
        };
        io.list_all(&self.bases(), None, add).await?;
        if bases.len() == BASES_MAX {
            return Err(BackupError::invalid(&self.bases(), "it has too many objects"));
        }
        Ok(bases)
    }

    /// Returns the highest number of a segment in the store, but at least `known`, and the name of the last copy of pieces after `known`.
    pub(crate) async fn last_segment(
        &self,
        io: &Io,
        known: u64,
    ) -> Result<(u64, Option<String>), BackupError> {
        let mut last = known;
        let mut copy = None;
        let visit = |name: &str| {
            if let Some(number) = number_of(name).filter(|&number| self.segment(number) == name) {
                last = last.max(number);
            } else if last_component(name).contains("-copied-") {
                copy = Some(name.to_owned());
            }
        };
        io.list_all(&self.data(), Some(self.segment(known)), visit).await?;
        Ok((last, copy))
    }
}

pub(crate) fn last_component(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

/// Returns the number of the segment to which the object with this name belongs.
pub(crate) fn number_of(name: &str) -> Option<u64> {
    last_component(name).get(..DIGITS)?.parse().ok()
}
