//! The systems that a run compares, and their programs.

use std::path::PathBuf;

use anyhow::{Context, Result};
use launch::server::Program;
use xtask::e2e::published_server;
use xtask::run::installed;

use super::Options;
use crate::process;

/// The flags and variables of [`System::TunedEtcd`]. It also has `--listen-client-http-urls`, which avoids Go's HTTP server.
///
/// | setting | what it reduces |
/// |---|---|
/// | `--listen-client-http-urls` | the HTTP server, which takes half of the CPU time of a get with TLS |
/// | `GOGC=400` | the marking of garbage: 11 % of a put, and 7 % of a get. With 800, page faults cost most of a get's gain in short runs |
/// | `--backend-batch-interval=1s` | commits of the database: 3 % of a small put. The log is still synced before each response |
/// | `--snapshot-count=100000` | snapshots: 2 % of a put |
pub(super) const TUNING: &str = "GOGC=400 --backend-batch-interval=1s --snapshot-count=100000";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum System {
    Etcd,
    /// With the fastest settings that we know, and with the same guarantees.
    TunedEtcd,
    Quorate,
}

impl System {
    pub(super) const ALL: [Self; 3] = [Self::Etcd, Self::TunedEtcd, Self::Quorate];

    /// The name in options, files and tables.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::TunedEtcd => "tuned",
            Self::Quorate => "Quorate",
        }
    }
}

/// The programs of a run.
pub(super) struct Programs {
    pub(super) theirs: PathBuf,
    pub(super) ours: PathBuf,
    /// The binary whose `quorate bench` generates the load.
    pub(super) load: PathBuf,
    tuning: String,
}

impl Programs {
    /// Builds the programs that the options do not name.
    pub(super) fn find(options: &Options) -> Result<Self> {
        let ours = options.ours.clone().map_or_else(published_server, Ok)?;
        let theirs = options.theirs.clone().unwrap_or_else(|| {
            let dir = std::env::var_os("QUORATE_ETCD_37_DIR").map(PathBuf::from);
            dir.or_else(|| installed("etcd")).map_or_else(|| "etcd".into(), |dir| dir.join("etcd"))
        });
        let load = options.load.clone().unwrap_or_else(|| ours.clone());
        Ok(Self { theirs, ours, load, tuning: options.tuning.clone() })
    }

    pub(super) fn server(&self, system: System) -> Program {
        match system {
            System::Etcd => process::server(&self.theirs),
            System::TunedEtcd => {
                let (flags, variables): (Vec<_>, Vec<_>) =
                    self.tuning.split_whitespace().partition(|word| word.starts_with('-'));
                process::server(&self.theirs).with(&flags).under(&["env"]).under(&variables)
            }
            System::Quorate => Program::new(&self.ours, false).with(&["--log-level", "error"]),
        }
    }
}

/// The directory with the Go programs `load` and `benchmark`.
pub(super) fn go_programs() -> Result<PathBuf> {
    installed("benchmark").context("the load generators are missing: run `.ci/install compare`")
}
