//! Converts between the state of a keyspace and a snapshot file of etcd, which is a bbolt database.
//!
//! | module | subject |
//! |---|---|
//! | `file` | reads a snapshot, which is untrusted input |
//! | `write` | writes a snapshot |
//! | `source` | reads the history for it, from the local replica or from the data ranges of a split keyspace |
//! | `pages` | sends that history to a client, which writes the snapshot. A split keyspace may not fit on any node |
//! | [`scratch`] | the temporary files |
//!
//! The crate `bolt` knows the format of the file. Nodes and the command line both use this crate.

mod file;
mod pages;
pub mod scratch;
mod source;
mod write;

pub use file::{ConvertError, ConvertProgress, SnapshotFile};
pub use pages::{page_chunks, snapshot_from_pages, write_snapshot};
pub use source::{HistorySource, Ranges};
pub use write::{Description, Pages, STORAGE_VERSION, SnapshotError, chunks};
