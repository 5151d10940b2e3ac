//! Continuous backups: their format, and how they are written, restored and expired.
//!
//! ```text
//!     leader of each keyspace              object store                      any process
//!     Stream -- segments, bases, summaries --> chain of "shop"  -----.
//!        | tips                                chain of "default" ----+--> Archive --> StateReader
//!     leader of the catalog                                           |
//!     Indexer ---------------------------------> index --------------'
//! ```
//!
//! | term | meaning |
//! |---|---|
//! | *archive* | all that one cluster has written to one location |
//! | *chain* | an unbroken history of one keyspace. A restore, a recovery and a gap each begin a new one |
//! | *segment* | the changes of one interval. Segments have consecutive numbers, and each names the hash of its predecessor |
//! | *base* | the state after one segment |
//! | *summary* | the last change of each key in consecutive segments. It only saves requests |
//! | *pack* | a short-lived object with the newest changes of many keyspaces, as *pieces* of their *open* segments |
//! | *index* | the last segment of each chain, and the time up to which all keyspaces are complete |
//!
//! This crate does no I/O and reads no clock. Work with many steps is a [`Coroutine`], which returns each request to its driver. So a node,
//! the command line and the simulator run the same code. `docs/design/backups.md` has the rules B1 to B12, which the comments name.
//!
//! # Sources
//!
//! Summaries in levels come from Litestream. Delaying compaction until the backup has read the history comes from CockroachDB's protected
//! timestamps.

mod archive;
mod assignment;
mod clock;
mod coroutine;
mod error;
mod expiry;
mod format;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod index;
mod indexer;
mod memory;
mod names;
#[cfg(feature = "next-version")]
mod next;
mod pace;
mod packs;
mod presence;
mod probe;
mod progress;
mod restore;
mod slots;
mod status;
pub mod store;
mod store_url;
mod stream;
mod streams;
mod summary;
#[cfg(test)]
mod tests;
mod upload;
mod verify;
mod walk;
mod write_back;

pub use archive::{Archive, ChainInfo, Moment, Resolved};
pub use assignment::{ActiveVersion, Assignment, Leader, Target};
pub use clock::CLOCK_TOLERANCE_MS;
pub use coroutine::{Coroutine, CoroutineStep, Effect, EffectResult, Io, Running};
pub use error::BackupError;
pub use format::{Description, Limits, Role};
pub use index::Author;
pub use indexer::{Indexer, Report, Roster, Round};
pub use memory::MemoryStore;
pub use names::{ArchiveId, BaseName, ChainId, InvalidId};
pub use packs::PackUploaded;
pub use probe::{Probe, TARGET_MARK, mark_as_target};
pub use restore::{NewRange, StateReader, build_range};
pub use status::Status;
pub use store_url::StoreUrl;
pub use stream::{Action, Finished, Purpose};
pub use streams::Streams;
pub use verify::Verified;
pub use walk::RestorePoint;
pub use write_back::{WriteBack, WriteBackStep};
