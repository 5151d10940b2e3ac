//! Upgrades to the [next release](cluster_version::next), returns to the present one, and finalizes.
//!
//! The code of a node runs as the release of its machine. The checkers run as the next release, so they can read everything.
//!
//! Caveat: there is no handshake here. A new member gets the version of the cluster from the simulator.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use catalog::{Catalog as _, SettingsChange, UpgradeAction, UpgradeChange};
use cluster_version::{ClusterVersion, DirectoryVersion, next};
use keyspace::{Error, Response};
use multiraft::NodeId;
use node_core::{Input, NodeInput, Token};
use storage::data_dir;

use super::catalog::Catalog;
use super::host::{DATA_DIR, Host};
use super::{Action, CONVERGE_WITHIN, Cluster, ProcessAction};
use crate::check::{Finding, unreadable};
use crate::profile::{Version, Versions};

/// What the nodes have shown of the cluster version so far.
pub(crate) struct Observed {
    pub(super) target: ClusterVersion,
    active: ClusterVersion,
    was_proposed: bool,
    /// The values for the new setting that wait for their responses, by node, process and token.
    asked: BTreeMap<(NodeId, u64, Token), u64>,
    acknowledged: u64,
}

impl Default for Observed {
    /// The directories of a simulated cluster begin with the newest real version.
    fn default() -> Self {
        Self {
            target: next::PRESENT_VERSION,
            active: next::PRESENT_VERSION,
            was_proposed: false,
            asked: BTreeMap::new(),
            acknowledged: 0,
        }
    }
}

impl Host {
    /// What the data directory would say after a power failure.
    fn durable_version(&self) -> Result<DirectoryVersion, Finding> {
        let disk = self.side_disk.fork(0);
        disk.crash();
        let owner = data_dir::read_owner(&disk, Path::new(DATA_DIR)).map_err(unreadable)?;
        Ok(owner.map(|(_, version)| version).unwrap_or_default())
    }
}

impl Cluster {
    /// Restarts a member with a release.
    pub(super) fn change_release(&mut self, id: NodeId, version: Version, down_for: Duration) {
        if self.hosts[&id].is_up() {
            let what = match version {
                Version::Later => "member upgraded",
                Version::Ours => "upgrade: member rolled back",
            };
            self.tally.count(what);
            self.crash(id, false, None);
        }
        self.hosts.entry(id).and_modify(|host| host.version = version);
        self.post(self.now + down_for, Action::Restart(id));
    }

    /// The present release has refused a data directory. The operator does what the error says.
    pub(super) fn release_refused(&mut self, id: NodeId, reason: &str) -> Result<(), Finding> {
        if !self.upgrades.was_proposed || self.hosts[&id].version == Version::Later {
            return Err(("a node can return until a finalization begins", reason.to_owned()));
        }
        self.tally.count("upgrade: directory refused");
        self.trace.story(self.now, format_args!("n{:x} refuses to start: {reason}", id.0));
        self.change_release(id, Version::Later, Duration::from_millis(300));
        Ok(())
    }

    /// Unlike `quorate upgrade finalize`, this does not check that all nodes are up.
    pub(super) fn finalize(&mut self, at: NodeId) -> Result<(), Finding> {
        self.change_catalog(at, UpgradeChange::propose(next::VERSION).into())
    }

    pub(super) fn cancel_finalization(&mut self, at: NodeId) -> Result<(), Finding> {
        self.change_catalog(at, UpgradeChange::from(UpgradeAction::Cancel).into())
    }

    /// An administrator raises the setting that only the next release has, whether or not its version is active.
    pub(super) fn use_next_setting(&mut self, at: NodeId) -> Result<(), Finding> {
        let Host { version, incarnation, .. } = self.hosts[&at];
        let Some(process) = self.process(at) else { return Ok(()) };
        if version == Version::Ours {
            return Ok(());
        }
        let token = process.next_token();
        let value = 2 + self.next;
        self.upgrades.asked.insert((at, incarnation, token), value);
        let request: keyspace::Request =
            SettingsChange { next: value, ..Default::default() }.into();
        self.step(at, Input::Client(Catalog::RANGE.into(), token, request.into()))
    }

    pub(super) fn next_setting_answered(
        &mut self,
        id: NodeId,
        token: Token,
        reply: &Result<Response, Error>,
    ) -> Result<(), Finding> {
        let key = (id, self.hosts[&id].incarnation, token);
        let Some(value) = self.upgrades.asked.remove(&key) else { return Ok(()) };
        match reply {
            Ok(_) if self.upgrades.active < next::VERSION => {
                let what = format!("n{:x} reports success before the version is active", id.0);
                return Err(("U4: no leader drops a new field", what));
            }
            Ok(_) => {
                self.tally.count("upgrade: new setting stored");
                self.upgrades.acknowledged = self.upgrades.acknowledged.max(value);
            }
            Err(Error::UpgradeUnfinished) => self.tally.count("upgrade: new setting refused"),
            Err(_) => {}
        }
        Ok(())
    }

    /// Writes the version of a data directory. Sometimes the disk is full, or the power fails in the middle.
    pub(super) fn store_version(
        &mut self,
        id: NodeId,
        version: DirectoryVersion,
    ) -> Result<(), Finding> {
        let fault = if self.healed { None } else { Some(self.net.draw(8)) };
        let changes = self.net.draw(6);
        let host = &self.hosts[&id];
        match fault {
            Some(0) => host.side_disk.power_off_after(changes),
            Some(1) => host.side_disk.refuse_writes(true),
            _ => {}
        }
        let release = host.release();
        let written = host.write_version(version);
        drop(release);
        host.side_disk.refuse_writes(false);
        if fault == Some(0) {
            self.tally.count("upgrade: power failure while the version is stored");
            self.cut_power_briefly(id);
            return Ok(());
        }
        self.step(id, NodeInput::VersionStored(written.is_ok()))
    }

    /// Checks the steps of a finalization when the first node shows them, and begins the write that a node asks for.
    pub(super) fn observe_upgrade(
        &mut self,
        id: NodeId,
        write: Option<DirectoryVersion>,
    ) -> Result<(), Finding> {
        if let Some(version) = write {
            let at = self.now + self.draw_us(self.plan.profile.election_us);
            self.post_within(id, at, ProcessAction::StoreVersion(version));
        }
        if self.plan.profile.versions == Versions::default() {
            return Ok(());
        }
        let Some(catalog) = self.catalog(id) else { return Ok(()) };
        let record = catalog.records().version_record().map_err(unreadable)?;
        self.upgrades.was_proposed |= record.attempt > 0;
        if record.target() <= self.upgrades.target && record.active() <= self.upgrades.active {
            return Ok(());
        }
        for node in catalog.nodes()? {
            let Some(host) = self.hosts.get(&NodeId(node.id)) else { continue };
            let own = host.durable_version()?;
            let what = || format!("{record:?}, but n{:x} has {own:?}", node.id);
            if own.confirmed.unwrap_or(own.stored) < record.target() {
                return Err((
                    "U1: the previous release refuses each directory before the target is set",
                    what(),
                ));
            }
            if own.stored < record.active() {
                return Err(("U2: each directory has a version before it is active", what()));
            }
        }
        self.tally.add("upgrade: finalized", (record.active() > self.upgrades.active).into());
        self.upgrades.target = self.upgrades.target.max(record.target());
        self.upgrades.active = self.upgrades.active.max(record.active());
        Ok(())
    }

    /// Whether no finalization runs, and each member can return to the present release unless one has ended.
    pub(super) fn have_versions_converged(&self, leader: NodeId) -> Result<bool, Finding> {
        if self.plan.profile.versions == Versions::default() {
            return Ok(true);
        }
        let Some(catalog) = self.catalog(leader) else { return Ok(false) };
        let record = catalog.records().version_record().map_err(unreadable)?;
        for node in catalog.nodes()? {
            let Some(host) = self.hosts.get(&NodeId(node.id)) else { return Ok(false) };
            // A finalization waits for a lost member until it is removed.
            if host.corrupt {
                return Ok(true);
            }
            let own = host.durable_version()?;
            if own.stored != record.active() || own.confirmed.is_some() {
                return Ok(false);
            }
        }
        let stored = catalog.records().settings().map_err(unreadable)?.next;
        if stored < self.upgrades.acknowledged && !self.is_after_disaster {
            let what = format!(
                "the setting is {stored}, but {} was acknowledged",
                self.upgrades.acknowledged
            );
            return Err(("U4: no leader drops a new field", what));
        }
        Ok(!record.is_changing())
    }

    /// Upgrades the remaining members after all faults. Even seeds then finalize, and odd ones leave that to [`Self::finalize_before_disaster`].
    pub(super) fn finish_upgrade(&mut self) -> Result<(), Finding> {
        if !self.plan.profile.versions.is_rolling {
            return Ok(());
        }
        let old = self.hosts.values().filter(|host| host.version == Version::Ours);
        for id in Vec::from_iter(old.map(|host| host.id)) {
            self.change_release(id, Version::Later, Duration::ZERO);
        }
        self.converge()?;
        let deadline = self.now + CONVERGE_WITHIN;
        while self.plan.seed.is_multiple_of(2) && self.upgrades.active < next::VERSION {
            if self.now > deadline {
                return Err(("a finalization ends", self.statuses()));
            }
            self.leader().map(|leader| self.finalize(leader)).transpose()?;
            self.run_for(self.plan.profile.election())?;
        }
        self.converge()
    }

    /// Lets a disaster find a finalization at any of its steps.
    pub(super) fn finalize_before_disaster(&mut self) -> Result<(), Finding> {
        let is_due = self.plan.profile.versions.is_rolling && self.upgrades.target < next::VERSION;
        let (Some(leader), true) = (self.leader(), is_due) else { return Ok(()) };
        self.tally.count("upgrade: disaster during a finalization");
        self.finalize(leader)?;
        let pause = self.draw_us(3 * self.plan.profile.election_us);
        self.run_for(pause)
    }
}
