//! The part of each node in the finalization of an upgrade. [`catalog::VersionRecord`] decides what its data directory should say, and
//! this module has it written. The node publishes only what is durable.

use std::time::Duration;

use catalog::{NodeVersions, UpgradeAction, UpgradeChange, VersionRecord};
use cluster_version::DirectoryVersion;

use crate::{Command, Context};

/// See the [module](self).
pub(crate) struct Upgrade {
    pub(crate) record: VersionRecord,
    durable: DirectoryVersion,
    write: Write,
}

#[derive(Clone, Copy)]
enum Write {
    Idle,
    Running(DirectoryVersion),
    /// The directory may have this version or the one before. So the node writes again, even if it now wants the one before.
    Failed {
        tried: DirectoryVersion,
        retry_at: Duration,
    },
}

impl Upgrade {
    pub(crate) fn new(durable: DirectoryVersion) -> Self {
        Self { record: VersionRecord::default(), durable, write: Write::Idle }
    }

    pub(crate) fn published(&self) -> NodeVersions {
        NodeVersions::new(cluster_version::release(), cluster_version::supported(), self.durable)
    }

    /// Returns the command that writes the data directory, if that is due.
    pub(crate) fn next_write(&mut self, now: Duration) -> Option<Command> {
        let wanted = |own| self.record.wanted_directory(own, cluster_version::supported());
        let wanted = match self.write {
            Write::Idle => Some(wanted(self.durable)).filter(|&wanted| wanted != self.durable)?,
            Write::Failed { tried, retry_at } if retry_at <= now => wanted(tried),
            Write::Running(_) | Write::Failed { .. } => return None,
        };
        assert!(wanted.stored >= self.durable.stored, "the version of a directory never decreases");
        self.write = Write::Running(wanted);
        Some(Command::StoreVersion(wanted))
    }

    pub(crate) fn write_ended(
        &mut self,
        Context { now, config, .. }: Context<'_>,
        is_durable: bool,
    ) {
        let Write::Running(tried) = self.write else {
            panic!("the driver ends only a running write")
        };
        if is_durable {
            self.durable = tried;
            self.write = Write::Idle;
        } else {
            self.write = Write::Failed { tried, retry_at: now + config.election_timeout };
        }
    }

    /// Each change of the catalog advances a finalization. This request covers the changes that were made without a leader, such as
    /// `--force-new-cluster`. It usually writes nothing.
    pub(crate) fn reconcile(&self, context: Context<'_>) -> Option<Command> {
        (context.leadership.may_propose && self.record.is_changing())
            .then(|| Command::Ask(UpgradeChange::from(UpgradeAction::Advance).into()))
    }
}
