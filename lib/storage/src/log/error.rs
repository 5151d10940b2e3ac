//! The errors of the log, and what each means for the caller.

use std::io;
use std::path::PathBuf;

use raft::LogIndex;
use raft::multi::GroupId;

/// Why the log could not be opened. Its files are unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The file system returned an error. The caller may retry.
    #[error("log {}: {source}", .path.display())]
    Io {
        /// The file or directory concerned.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The disk has no space for the first segments. No data is lost. The caller may retry after space was freed.
    #[error("log {}: the disk is full", .path.display())]
    Full {
        /// The file that could not be created.
        path: PathBuf,
    },
    /// Durable data is corrupt. The replicas of this node must neither vote nor acknowledge entries until they have
    /// been rebuilt from their peers.
    #[error("log {}: corrupted at byte {offset}: {what}", .path.display())]
    Corrupted {
        /// The segment's file.
        path: PathBuf,
        /// The position of the first corruption.
        offset: u64,
        /// What is wrong.
        what: String,
    },
    /// There is no log, although there must be one. Nothing was created.
    #[error("log {}: it does not exist", .dir.display())]
    Missing {
        /// The directory of the log.
        dir: PathBuf,
    },
    /// A segment that is still needed does not exist.
    #[error("log {}: segment {segment} is missing", .dir.display())]
    MissingSegment {
        /// The directory of the log.
        dir: PathBuf,
        /// The segment.
        segment: u64,
    },
    /// The log ends before the position in [`Options::end_file`](super::Options::end_file), so it has lost writes that were durable. As
    /// for `Corrupted`, its replicas must be rebuilt.
    #[error(
        "log {}: it has lost acknowledged writes, because a file is missing or is an earlier copy. {} shows that the log has reached \
         segment {segment}, byte {offset}",
        .dir.display(), .end_file.display()
    )]
    Shortened {
        /// The directory of the log.
        dir: PathBuf,
        /// The record of its end.
        end_file: PathBuf,
        /// The last segment that was durable.
        segment: u64,
        /// The durable bytes of that segment.
        offset: u32,
    },
    /// The files belong to another log, or to one made with another segment size.
    #[error("log {}: {what}", .path.display())]
    Foreign {
        /// The segment's file.
        path: PathBuf,
        /// The difference.
        what: String,
    },
    /// A later version of this program wrote the files.
    #[error("log {}: format {found}, this program reads up to {known}", .path.display())]
    Format {
        /// The segment's file.
        path: PathBuf,
        /// The version found.
        found: u32,
        /// The latest version that this program reads.
        known: u32,
    },
}

/// Why writes were not appended.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AppendError {
    /// The disk is full. *Not applied*: the log is unchanged and continues to work. To free space, truncate some
    /// groups, which needs only the reserved headroom, and sync. Then retry.
    #[error("the log's disk is full: {needed_bytes} bytes wanted, {left_bytes} left")]
    Full {
        /// The space that the writes need.
        needed_bytes: u64,
        /// The free space in existing segments, including the headroom.
        left_bytes: u64,
    },
    /// An entry is larger than a segment can hold. *Not applied*. Do not retry.
    #[error("entry {index} of {group:?} takes {bytes} bytes, a segment holds {limit_bytes}")]
    TooLarge {
        /// The group of the entry.
        group: GroupId,
        /// The index of the entry.
        index: LogIndex,
        /// The size of the entry on disk.
        bytes: u64,
        /// The maximum size of a record.
        limit_bytes: u64,
    },
    /// The log failed. The effect is *unknown*: after a restart, the log may or may not have these writes and others
    /// that were not synced. It has everything that was synced. All further operations fail.
    #[error(transparent)]
    Failed(#[from] Failed),
}

/// An operation on the files failed, so the log refuses all further operations until it is opened again. A failed
/// fsync is never retried, because the state of the data on disk is unknown after it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the log failed and is closed: {reason}")]
pub struct Failed {
    /// The first failure.
    pub reason: String,
}

/// Why entries could not be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The group is not in the log.
    #[error("{0:?} is not in the log")]
    UnknownGroup(GroupId),
    /// The entries were truncated. The peer needs a snapshot instead.
    #[error("entries up to {through} are truncated")]
    Truncated {
        /// The index of the last truncated entry.
        through: LogIndex,
    },
    /// The log ends before the first requested entry.
    #[error("the log ends at {last}")]
    Beyond {
        /// The index of the last entry.
        last: LogIndex,
    },
    /// The entry is corrupt on disk.
    #[error("entry {index} of {group:?} is corrupted in segment {segment} at byte {offset}")]
    Corrupted {
        /// The group of the entry.
        group: GroupId,
        /// The index of the entry.
        index: LogIndex,
        /// The segment that contains the entry.
        segment: u64,
        /// The offset in the segment.
        offset: u32,
    },
    /// The file system returned an error.
    #[error("log read: {0}")]
    Io(#[from] io::Error),
}
