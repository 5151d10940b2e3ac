//! The storage of one node: the log of all its Raft groups, and the engine that holds the applied state.
//!
//! - [`log`] is the write-ahead log. All Raft groups of the node share it.
//! - [`engine`] is the state engine: the storage trait of `mvcc`, implemented with sorted files.
//! - [`data_dir`] locks the directory that contains both, and stores which member owns it.
//! - [`inspect`] reads such a directory without changing it, and verifies its checksums.
//! - A [`Pacer`] slows down the background work of the log and the engine.

#[cfg(feature = "engine")]
pub mod data_dir;
#[cfg(feature = "engine")]
pub mod engine;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(feature = "engine")]
pub mod inspect;
pub mod log;
mod pacer;
#[cfg(feature = "engine")]
pub mod side_files;

#[cfg(feature = "engine")]
pub use data_dir::{DataDir, DataDirError, Identity};
#[cfg(feature = "engine")]
pub use engine::{EngineOptions, LsmEngine};
pub use log::{GroupWrite, Log, LogReader};
pub use pacer::{Pacer, Unpaced, free_gradually};
#[cfg(feature = "engine")]
pub use side_files::SideFiles;
