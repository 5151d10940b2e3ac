//! A multi-version key-value store: keys, their versions, and the revisions that created them.
//!
//! A [`State`] holds the result of applying a log of [`Batch`]es: every version of each key that clients can still
//! read, the keys that each revision changed, and the meta keys (leases, members, alarms and so on). One writer applies
//! batches in memory, in one or two microseconds each. Any thread can take a [`View`] and read from it without a lock.
//! A background job writes the data to the storage engine later.
//!
//! ```text
//!   apply(batch) ──> active memtable ──freeze──> frozen memtable ──────flush──────> engine
//!        │                  │                         │                               │
//!        └─ publishes ──> View { active, frozen, snapshot of the engine, revision, ... }
//! ```
//!
//! - Published data never changes. A view is a pointer to the levels (the two memtables and a snapshot of the engine),
//!   together with the newest revision that it may read. The writer keeps adding versions to the active memtable; older
//!   views ignore them.
//! - Applying a batch does not wait for the engine, because the log has already made the batch durable. A flush
//!   writes the newest version of each key, the superseded versions, the keys of each revision, and the index of the
//!   last log entry that it contains ([`State::durable`]). It needs one atomic write, or several; a crash between them
//!   does no harm. After a restart, the caller opens the engine and applies the log from that index.
//! - The table `Latest` has one row for each live key, even if the key was overwritten many times, so a list reads only
//!   the rows that it returns. Values are stored once, in their wire format.
//! - A compaction only records a revision, which is published with its batch. [`State::collect`] removes the obsolete
//!   rows later, in small steps. Hashes, exports and reads do not depend on how far this removal has come.
//!
//! ```
//! use std::sync::Arc;
//! use mvcc::engine::mem::MemEngine;
//! use mvcc::{Batch, Change, Commit, KeySpan, Record, Revision, State};
//!
//! let mut state = State::open(Arc::new(MemEngine::new()))?;
//! let reader = state.reader();
//! let (key, revision) = (b"name", Revision(2));
//! let record = Record::new(key, revision, revision, 1, b"value", None);
//! let changes = vec![Change { key: record.key(), record: Some(record), position: 0 }];
//! let commit = Some(Arc::new(Commit::new(revision, changes)));
//! state.apply(Batch { index: 1, term: 1, commit, ..Batch::default() });
//!
//! let view = reader.view();
//! assert_eq!(view.get(key, view.revision())?.unwrap().value(), "value");
//! assert_eq!(view.count(&KeySpan::all(), Revision(1))?, 0);
//!
//! if let Some(job) = state.freeze() {
//!     // Usually on another thread.
//!     let done = job.run()?;
//!     drop(state.finish(done));
//! }
//! assert_eq!(state.durable().index, 1);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Modules
//!
//! - [`types`](Record), `record`, `span`: revisions, records and spans of keys
//! - `arena`, `chain`, `index`, `memtable`, `insert`: the data in memory
//! - `deletion`, [`attached`]: deletions of more keys than fit into memory
//! - `engine`: the interface to the storage engine, an implementation in memory, and a conformance suite
//! - `layout`, `disk`: the format of the engine's rows, and reading them
//! - `scan`, `events`, `meta`, `history`: merge the levels for `view`
//! - `job`, `flush`, `collect`: write to the engine, and remove what compaction made obsolete
//! - [`protected`]: compacted history that remains on disk for a backup
//! - `hash`, `export`, `import`: compare states and copy them to other members
//! - `relocate`: moves an imported state into the partition of its range
//! - `split_or_merge`, [`staging`]: splits and merges
//! - `load`: builds a state from the data of another system
//! - `audit`: checks that an imported or loaded state is possible
//! - `model`: the main test
//!
//! # Caveats
//!
//! - The caller limits the size of the memtables: it checks [`State::memtable_bytes`] and calls [`State::freeze`].
//! - A view pins memory and disk space for as long as it exists. [`WeakView::flushed_memtables`] shows how much memory.
//! - [`State::live_keys`] is only correct if the commits are: version 1 creates a key, and only live keys are deleted.
//! - Clients can read the compacted revision itself, but nothing below it.

mod arena;
pub mod attached;
mod audit;
mod cache_limit;
mod chain;
mod collect;
mod counts;
mod deletion;
mod disk;
pub mod engine;
mod error;
mod events;
mod export;
mod flush;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod hash;
mod history;
mod import;
mod index;
mod insert;
mod job;
mod latest;
mod layout;
mod load;
mod memtable;
mod meta;
mod mirror;
#[cfg(test)]
mod model;
mod monitor;
mod name;
pub mod protected;
mod record;
mod relocate;
mod scan;
mod span;
mod split_or_merge;
pub mod staging;
mod state;
mod types;
mod view;

pub use audit::{KEY_BYTES_MAX, NUMBER_MAX, RECORD_BYTES_MAX, shown_key};
pub use cache_limit::{CacheKind, CacheSize};
pub use error::ReadError;
pub use events::{EventPosition, Events, Part};
pub use export::{CHUNK_BYTES_MAX, Export};
pub use hash::KvHash;
pub use history::KeyVersion;
pub use import::{Import, ImportError, clear};
pub use insert::{Inserted, Inserter};
pub use job::{Done, Job, run_together};
pub use layout::{EventCommit, EventKey};
pub use load::{Load, version_place};
pub use meta::MetaScan;
pub use mirror::Mirror;
pub use monitor::{Cancellation, Monitor};
pub use record::RecordError;
pub use scan::Scan;
pub use span::SpanSet;
pub use split_or_merge::{Arrival, MovedKeys, RightHand, SplitMergeWriter, SplitOrMerge, WriteRow};
pub use state::{AppliedMark, Batch, Limits, OpenError, Retired, State};
pub use types::{Change, Commit, DeletedSpan, KeySpan, LeaseId, Record, Revision, SpanDeletions};
pub use view::{FlushedMemtable, Page, Reader, Values, View, WeakView};
