//! The engines that are compared, behind the engine interface of `mvcc`.
//!
//! Our engine is the product's code. The other engines were connected for this comparison, with everything that a
//! member needs: durable batches, snapshots that any thread can read, and errors instead of panics. All of them pass
//! the conformance suite ([`mvcc::engine::conformance`]), so no engine is faster because it does less.
//!
//! # Caveats
//!
//! `shrink` does nothing for LMDB and redb, which cannot return space to the file system while they have readers. It is not
//! measured.

mod fjall;
mod lmdb;
mod lsm_tree;
mod redb;

use std::path::Path;

use anyhow::Result;
use clap::ValueEnum;
use env::RealDisk;
use mvcc::engine::mem::MemEngine;
use mvcc::engine::{Engine, EngineError, Merging};
use storage::{EngineOptions, LsmEngine};

use fjall::FjallEngine;
use lmdb::LmdbEngine;

/// An engine that can be measured.
pub(crate) trait Candidate: Engine + Sized {
    /// Whether the data survives the end of the process.
    const PERSISTS: bool = true;

    /// Opens the engine in `dir`, or creates an empty one.
    ///
    /// `cache_bytes` is the size of the engine's cache. LMDB has no cache of its own and ignores it.
    fn open(dir: &Path, cache_bytes: usize) -> Result<Self, EngineError>;

    /// Does the work that an engine without threads leaves to its caller.
    fn after_write(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Whether the engine is still doing background work for earlier writes.
    fn is_busy(&self) -> bool {
        false
    }
}

impl Candidate for LsmEngine<RealDisk> {
    fn open(dir: &Path, cache_bytes: usize) -> Result<Self, EngineError> {
        LsmEngine::open(RealDisk, dir, EngineOptions { cache_bytes, ..EngineOptions::default() })
    }

    /// In a member, the core starts the merges.
    fn after_write(&self) -> Result<(), EngineError> {
        while self.needs_merge(Merging::SaveWork) {
            self.merge(Merging::SaveWork)?;
        }
        Ok(())
    }
}

/// Shows the cost of the code above the engine, because this engine costs almost nothing.
impl Candidate for MemEngine {
    const PERSISTS: bool = false;

    fn open(_: &Path, _: usize) -> Result<Self, EngineError> {
        Ok(MemEngine::new())
    }
}

/// The engines by their names on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// The engine of the product
    Ours,
    /// lsm-tree, which is fjall without its journal and its threads
    LsmTree,
    /// redb, without checksums on read
    Redb,
    /// LMDB through heed
    Lmdb,
    /// fjall
    Fjall,
    /// fjall with values of 1 KiB and more in separate files
    FjallBlobs,
    /// Ordered maps in memory, as a lower bound
    Mem,
}

impl Kind {
    /// The name on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Ours => "ours",
            Kind::LsmTree => "lsm-tree",
            Kind::Redb => "redb",
            Kind::Lmdb => "lmdb",
            Kind::Fjall => "fjall",
            Kind::FjallBlobs => "fjall-blobs",
            Kind::Mem => "mem",
        }
    }
}

/// A task that works with any engine.
pub(crate) trait Task {
    /// Runs the task.
    fn run<E: Candidate>(&self) -> Result<()>;
}

/// Runs a task with an engine.
pub(crate) fn run(kind: Kind, task: &impl Task) -> Result<()> {
    match kind {
        Kind::Redb => task.run::<redb::RedbEngine>(),
        Kind::LsmTree => task.run::<lsm_tree::TreeEngine>(),
        Kind::Ours => task.run::<LsmEngine<RealDisk>>(),
        Kind::Lmdb => task.run::<LmdbEngine>(),
        Kind::Fjall => task.run::<FjallEngine<false>>(),
        Kind::FjallBlobs => task.run::<FjallEngine<true>>(),
        Kind::Mem => task.run::<MemEngine>(),
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use mvcc::engine::conformance;

    use super::*;

    const CACHE_BYTES: usize = 16 << 20;

    /// Runs the conformance suite. Each engine has its own subdirectory of a temporary directory.
    fn conforms<E: Candidate>() {
        let root = tempfile::tempdir().unwrap();
        let mut dirs: Vec<PathBuf> = Vec::new();
        let dirs = std::cell::RefCell::new(&mut dirs);
        conformance::run(
            || {
                let mut dirs = dirs.borrow_mut();
                let dir = root.path().join(dirs.len().to_string());
                dirs.push(dir.clone());
                E::open(&dir, CACHE_BYTES).unwrap()
            },
            // The suite only reopens the engine that it has created last.
            |engine: E| {
                drop(engine);
                E::open(dirs.borrow().last().unwrap(), CACHE_BYTES).unwrap()
            },
        );
    }

    #[test]
    fn redb_conforms() {
        conforms::<redb::RedbEngine>();
    }

    #[test]
    fn lsm_tree_conforms() {
        conforms::<lsm_tree::TreeEngine>();
    }

    #[test]
    fn lmdb_conforms() {
        conforms::<LmdbEngine>();
    }

    #[test]
    fn fjall_conforms() {
        conforms::<FjallEngine<false>>();
    }

    #[test]
    fn fjall_with_blobs_conforms() {
        conforms::<FjallEngine<true>>();
    }
}
