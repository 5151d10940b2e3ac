//! Walks from a base to a moment, over as few summaries and segments as possible.

use bytes::Bytes;
use cluster_version::ClusterVersion;
use keyspace::split::history::Cut;
use prost::Message;

use crate::format::{Change, Head, Position, hash};
use crate::names::Directory;
use crate::packs::OpenSegment;
use crate::{BackupError, BaseName, Io, summary};

/// One state in an archive. It stays the same while its chain grows, so several nodes can each read a part of it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RestorePoint {
    #[prost(message, required, tag = "1")]
    pub(crate) directory: Directory,
    #[prost(message, required, tag = "2")]
    pub(crate) base: BaseName,
    /// The last segment that may have changes of the state.
    #[prost(uint64, tag = "3")]
    pub(crate) last: u64,
    /// The revision that the keyspace had.
    #[prost(int64, tag = "4")]
    pub revision: i64,
    /// The state has no change with a later commit time.
    #[prost(uint64, tag = "5")]
    pub(crate) time_ms_max: u64,
    /// If the segment `last` was still open: the part of it that was stored.
    #[prost(message, optional, tag = "6")]
    pub(crate) open: Option<OpenSegment>,
}

impl RestorePoint {
    /// The name of the keyspace in the archive.
    #[must_use]
    pub fn keyspace(&self) -> &str {
        self.directory.keyspace()
    }

    /// The revisions of the restored state. It has no events, so it begins and is compacted one revision later.
    #[must_use]
    pub fn cut(&self) -> Cut {
        let revision = self.revision.saturating_add(1);
        Cut { revision, compacted: revision }
    }

    /// Returns a hash of the archive, the chain and the moment. It does not depend on the base and segments that hold the state, because
    /// these can change.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let moment = Self { base: BaseName::default(), last: 0, open: None, ..self.clone() };
        u64::from_be_bytes(
            *hash(&moment.encode_to_vec()).first_chunk().expect("a hash has 32 bytes"),
        )
    }

    /// The cluster version that the nodes need to read this state.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        if self.open.is_some() { ClusterVersion::SECOND } else { ClusterVersion::FIRST }
    }

    /// Whether both states are in one chain.
    #[must_use]
    pub fn has_chain_of(&self, other: &Self) -> bool {
        self.directory == other.directory
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn contains(&self, change: &Change) -> bool {
        // broken RestoresWholeSegments: return true;
        change.revision <= self.revision && change.time_ms <= self.time_ms_max
    }

    /// Whether the restore point is before `end`, that is, a keyspace at `end` has a change that the restored state lacks.
    pub(crate) fn precedes(&self, end: Position) -> bool {
        self.revision < end.revision || self.time_ms_max < end.commit_ms
    }

    /// Whether the restored state includes everything in a head that ends at `end`, even its description.
    pub(crate) fn covers(&self, end: Position) -> bool {
        end.revision <= self.revision && end.seen_ms <= self.time_ms_max
    }
}

/// Returns the heads that follow a base. Only the last one can have changes after the point.
pub(crate) struct Walk {
    point: RestorePoint,
    /// The number, name and hash of the last head that was returned, or else of the base.
    number: u64,
    name: String,
    hash: Bytes,
    /// Summaries that reach this segment are not used, because they go beyond the restore point.
    too_far: u64,
}

impl Walk {
    pub(crate) fn new(point: &RestorePoint, base: &Head) -> Self {
        Self {
            point: point.clone(),
            number: base.number,
            name: base.name.clone(),
            hash: base.hash.clone(),
            too_far: point.last.saturating_add(point.open.is_none().into()),
        }
    }

    pub(crate) async fn next(&mut self, io: &Io) -> Result<Option<Head>, BackupError> {
        if self.number >= self.point.last {
            return Ok(None);
        }
        let next = self.number + 1;
        let head = match (self.longest_summary(io).await?, &self.point.open) {
            (Some(summary), _) => summary,
            (None, Some(open)) if open.number == next => {
                open.read(io, &self.point.directory).await?
            }
            (None, _) => Head::get(io, &self.point.directory.segment(next)).await?,
        };
        head.check_follows(&self.name, &self.hash)?;
        self.number = head.number;
        self.name.clone_from(&head.name);
        self.hash = head.hash.clone();
        if self.point.precedes(head.end) {
            self.point.last = head.number;
        }
        Ok(Some(head))
    }

    /// Returns the longest summary that follows the last head and ends within the restore point. A summary has only the last change of each
    /// key, so it cannot be applied in part.
    async fn longest_summary(&mut self, io: &Io) -> Result<Option<Head>, BackupError> {
        for len in summary::LENGTHS.into_iter().rev() {
            let last = self.number + len;
            if !(self.number - self.point.base.number).is_multiple_of(len) || last >= self.too_far {
                continue;
            }
            match Head::find(io, &self.point.directory.changes(last, len)).await? {
                Some(summary) if self.point.covers(summary.end) => return Ok(Some(summary)),
                Some(_) => self.too_far = last,
                None => {}
            }
        }
        Ok(None)
    }
}
