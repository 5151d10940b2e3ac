//! The runtime of a member.
//!
//! [`Node::start`] starts a member with a [`Config`]. Its frontend uses the [`Handle`]. [`restore`] creates a data
//! directory from a backup.
//!
//! The deterministic crate [`node_core`] makes the decisions about replicas, requests and jobs. The threads in `runtime` wait for disks,
//! peers and clocks. A [`Handle`] only submits requests, and waits for their results.

mod config;
mod descriptors;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod handle;
mod memory;
mod metrics;
mod node_set;
pub mod retry;
mod runtime;
mod side_files;
mod state_engine;
mod transport;

pub use config::{Config, InitialState};
pub use descriptors::{
    client_descriptors_max, connections_to_displace, running_checks_max, scratch_descriptors_max,
};
pub use handle::{Access, Batcher, Chunks, FEED_COMMITS_MAX, Handle, end_of_burst};
pub use handle::{Cost, LagReporter, Lane, Rate, ReadTurn};
pub use memory::{ImportMemory, Memory};
pub use multiraft::{NodeId, RangeId};
pub use node_core::{
    AutoCompaction, CLOCK_ERROR_MAX, CheckSchedule, CoreSettings, LoadError, Problem, ProblemKind,
    Queue, RangeReport, RangeStatus, Reads, SHARDS_MAX, ShardCount, ShardId, routing,
};
pub use node_set::NodeSet;
pub use runtime::{
    ClockErrorSource, FirstStart, Node, Outcome, Priority, Relocated, Restore, RestoreError,
    RestoredRevisions, ShardLoad, StartError, Stopped, Watchdog, divide_temporarily, init,
    init_set, record_crash, refill_temporarily, relocate, restore, restore_temporarily,
};
pub use side_files::SideFiles;
pub use state_engine::StateEngineError;
pub use storage::{DataDirError, Pacer, Unpaced, free_gradually};
pub use vfs::DiskFile;

/// The free space of the file system that contains `dir`, in bytes.
///
/// # Errors
/// Returns the error of the file system.
pub fn free_bytes(dir: &std::path::Path) -> std::io::Result<u64> {
    vfs::Disk::free_bytes(&vfs::RealDisk, dir)
}

/// The state engine that nodes use.
pub type Engine = storage::LsmEngine<vfs::RealDisk>;
