//! The systems that a run compares, and their programs.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use launch::server::Program;
use xtask::e2e::{published_server, release_server};
use xtask::run::installed;

use super::Options;
use crate::process;

/// The flags and variables of [`System::TunedEtcd`]. docs/measurements/comparison.md explains them.
pub(super) const TUNING: &str = "GOGC=400 --backend-batch-interval=1s --snapshot-count=100000";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum System {
    Etcd,
    /// With the fastest settings that we know, and with the same guarantees.
    TunedEtcd,
    /// With the profile `dist`.
    Quorate,
    /// With the profile `release`, as README.md builds it. It is also its own load generator.
    Release,
}

impl System {
    pub(super) const ALL: [Self; 4] = [Self::Etcd, Self::TunedEtcd, Self::Quorate, Self::Release];

    /// The name in options, files and tables.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::TunedEtcd => "tuned",
            Self::Quorate => "Quorate",
            Self::Release => "release",
        }
    }
}

/// The programs of a run.
pub(super) struct Programs {
    pub(super) theirs: PathBuf,
    pub(super) ours: PathBuf,
    release: Option<PathBuf>,
    load: PathBuf,
    tuning: String,
}

impl Programs {
    /// Builds the programs that the options do not name.
    pub(super) fn find(options: &Options, needs_release: bool) -> Result<Self> {
        let ours = options.ours.clone().map_or_else(published_server, Ok)?;
        let theirs = options.theirs.clone().unwrap_or_else(|| {
            let dir = std::env::var_os("QUORATE_ETCD_37_DIR").map(PathBuf::from);
            dir.or_else(|| installed("etcd")).map_or_else(|| "etcd".into(), |dir| dir.join("etcd"))
        });
        let mut release = options.release.clone();
        if needs_release && release.is_none() {
            release = Some(release_server()?);
        }
        let load = options.load.clone().unwrap_or_else(|| ours.clone());
        Ok(Self { theirs, ours, release, load, tuning: options.tuning.clone() })
    }

    pub(super) fn server(&self, system: System) -> Program {
        let quorate = |path: &Path| Program::new(path, false).with(&["--log-level", "error"]);
        match system {
            System::Etcd => process::server(&self.theirs),
            System::TunedEtcd => {
                let (flags, variables): (Vec<_>, Vec<_>) =
                    self.tuning.split_whitespace().partition(|word| word.starts_with('-'));
                process::server(&self.theirs).with(&flags).under(&["env"]).under(&variables)
            }
            System::Quorate => quorate(&self.ours),
            System::Release => quorate(self.release()),
        }
    }

    /// The binary whose `quorate bench` generates the load.
    pub(super) fn load(&self, system: System) -> &Path {
        if system == System::Release { self.release() } else { &self.load }
    }

    fn release(&self) -> &Path {
        self.release.as_deref().expect("`find` has built it")
    }
}

/// The directory with the Go programs `load` and `benchmark`.
pub(super) fn go_programs() -> Result<PathBuf> {
    installed("benchmark").context("the load generators are missing: run `.ci/install compare`")
}
