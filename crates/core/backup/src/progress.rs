//! What a stream stores in its keyspace.

use bytes::Bytes;
use prost::Message;

use crate::format::Position;
use crate::{BaseName, ChainId};

/// The plan for the next segment: where it ends, and a random number by which a stream recognizes its own upload.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Plan {
    #[prost(fixed64, tag = "1")]
    pub(crate) nonce: u64,
    #[prost(message, required, tag = "2")]
    pub(crate) end: Position,
}

/// The replicated state of a stream, from which the next leader continues.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Progress {
    #[prost(fixed64, tag = "1")]
    pub(crate) archive: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) epoch: u64,
    #[prost(message, required, tag = "3")]
    pub(crate) chain: ChainId,
    /// The number of uploaded segments. The first one has no changes, and only begins the chain.
    #[prost(uint64, tag = "4")]
    pub(crate) segments: u64,
    /// The hash of the last uploaded segment. `uploaded` is the position at its end.
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) hash: Bytes,
    #[prost(message, required, tag = "6")]
    pub(crate) uploaded: Position,
    #[prost(message, optional, tag = "7")]
    pub(crate) plan: Option<Plan>,
    /// The hash of the last uploaded description.
    #[prost(bytes = "bytes", tag = "8")]
    pub(crate) description: Bytes,
    #[prost(message, optional, tag = "9")]
    pub(crate) base: Option<BaseName>,
    #[prost(uint64, tag = "10")]
    pub(crate) base_bytes: u64,
    /// The total size of the segments that were uploaded since the last base was finished.
    #[prost(uint64, tag = "11")]
    pub(crate) later_bytes: u64,
    /// The last segment whose summaries were written.
    #[prost(uint64, tag = "12")]
    pub(crate) summarized: u64,
    /// The time since which the keyspace may have had changes that are not uploaded. `None` if the backup is up to date.
    #[prost(uint64, optional, tag = "13")]
    pub(crate) behind_since_ms: Option<u64>,
    /// See [`Status::gap_ms`](crate::Status::gap_ms).
    #[prost(uint64, optional, tag = "14")]
    pub(crate) gap_ms: Option<u64>,
    /// The number of pieces that were planned since the last segment.
    #[prost(uint64, tag = "15")]
    pub(crate) pieces: u64,
}

impl Progress {
    /// Returns the progress that is stored after a backup has ended: only the id of the chain. The next chain must get a higher id, even if
    /// its leader's clock is behind. Otherwise restores would prefer the old chain, and the new chain would expire.
    pub(crate) fn ended(&self) -> Self {
        Self { chain: self.chain, ..Self::default() }
    }
}
