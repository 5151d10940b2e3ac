//! The operator of backups. It changes their targets, and restores them in jobs, while the plan injects its faults.
//!
//! Caveat: A restored keyspace has no history from its first revision on, which the judge would need. So it has a name that only probes use.

use std::time::Duration;

use backup::Moment;
use backup::store::Location;
use catalog::{
    BackupAction, BackupChange, BackupSettings, BackupSource, Catalog as _, Job, JobState,
    KeyspaceAction, KeyspaceChange, Load,
};
use multiraft::{NodeId, RangeId};
use mvcc::View;
use proto::quorate::v1::BackupPolicy;

use super::oracle::{Contents, Keys};
use super::{CLUSTER_URL, OWN_URL};
use crate::check::{Finding, unreadable};
use crate::cluster::catalog::Catalog;
use crate::cluster::{Action, Cluster};

/// The maximum time between two steps.
const PAUSE_US: u64 = 500_000;

/// The maximum duration of an outage of the stores.
const OUTAGE_US: u64 = 6_000_000;

const RESTORE_ONE_IN: u64 = 6;
const RESTORED_NAME: &str = "restored";

/// The origins of copies are below this one.
const FIRST_ORIGIN: u64 = 1 << 32;

fn location(url: &str) -> Location {
    Location { url: url.to_owned(), ..Location::default() }
}

impl Cluster {
    /// Takes one step, and schedules the next one.
    pub(in crate::cluster) fn operate_backups(&mut self) -> Result<(), Finding> {
        if self.healed {
            self.backups.stores.down_until = Duration::ZERO;
            return Ok(());
        }
        let profile = self.backups.profile;
        let pause = Duration::from_micros(self.backups.rng.below(PAUSE_US));
        self.post(self.now + pause, Action::OperateBackups);
        if self.backups.one_in(profile.outage_one_in) {
            let lasts = Duration::from_micros(self.backups.rng.below(OUTAGE_US));
            self.trace.story(self.now, format_args!("FAULT: the stores are down for {lasts:?}"));
            self.backups.stores.down_until = self.now + lasts;
        }
        self.sample_some_chain()?;
        let mut nodes = self.running();
        nodes.retain(|id| self.hosts[id].paused_until <= self.now);
        let Some(id) = self.backups.choose(nodes) else { return Ok(()) };
        let catalog = self.catalog(id).expect("the node is running");
        if BackupSettings::of(catalog.records()).map_err(unreadable)?.target.is_none() {
            self.change_backups(id, BackupAction::Enable, None, Some(CLUSTER_URL))
        } else if self.backups.one_in(profile.change_one_in) {
            let number = self.backups.rng.next_u64();
            let name = Some(self.keyspace_name(number));
            match self.backups.rng.below(8) {
                0 => self.change_backups(id, BackupAction::Disable, None, None),
                1 => self.change_backups(id, BackupAction::Disable, name, None),
                2 => self.change_backups(id, BackupAction::Full, None, None),
                3 => self.change_backups(id, BackupAction::Full, name, None),
                4 | 5 => self.change_backups(id, BackupAction::Enable, name, Some(OWN_URL)),
                _ => self.change_backups(id, BackupAction::Enable, name, None),
            }
        } else if self.plan.profile.ranges > 0 && self.backups.one_in(RESTORE_ONE_IN) {
            self.restore_backup(id, &catalog)
        } else {
            Ok(())
        }
    }

    fn change_backups(
        &mut self,
        id: NodeId,
        action: BackupAction,
        keyspace: Option<String>,
        url: Option<&str>,
    ) -> Result<(), Finding> {
        self.trace.story(self.now, format_args!("backups: {action:?} {keyspace:?} {url:?}"));
        let profile = self.backups.profile;
        let change = BackupChange {
            archive: None,
            action: action.into(),
            keyspace,
            location: url.map(location),
            policy: BackupPolicy {
                interval_ms: profile.interval_ms,
                retention_s: profile.retention_s,
                max_backlog_bytes: profile.wait_bytes.unwrap_or(0),
                allows_constrained: Some(profile.allows_constrained),
            },
            nonce: self.backups.rng.next_u64(),
        };
        self.change_catalog(id, change.into())
    }

    /// Begins a restore, or deletes the keyspace of the last one.
    fn restore_backup(&mut self, id: NodeId, catalog: &Catalog) -> Result<(), Finding> {
        let change = |action| KeyspaceChange::new(action, RESTORED_NAME);
        if catalog.by_name(RESTORED_NAME)?.is_some() {
            return self.change_catalog(id, change(KeyspaceAction::Delete).into());
        }
        // A loaded keyspace has a single replica at first.
        if self.loses_disks() && self.repair.is_some() {
            return Ok(());
        }
        let Some((place, chain)) = self.backups.choose_chain()? else { return Ok(()) };
        let moment = if self.backups.one_in(2) {
            Moment::Newest
        } else {
            self.backups.draw_revision(&chain)
        };
        let (resolved, contents) = self.backups.sample(&place, &chain, moment)?;
        let origin = FIRST_ORIGIN + self.backups.restores.len() as u64;
        self.backups.restores.insert(origin, contents);
        let source = BackupSource {
            location: location(&place.url),
            point: resolved.point,
            bytes: resolved.bytes,
        };
        let create = KeyspaceChange {
            origin,
            load: Some(Load { backup: Some(source.into()), ..Load::default() }),
            split_at: if self.backups.one_in(3) { Vec::new() } else { self.draw_boundaries() },
            reuse_name: true,
            bump_revision: Some(0),
            settings: catalog::KeyspaceSettings { quota_bytes: Some(0), ..Default::default() },
            ..change(KeyspaceAction::Create)
        };
        self.change_catalog(id, create.into())
    }

    /// The first replica of a range has started with this state. If a job has restored it, returns all keys of its keyspace.
    pub(super) fn check_restored(
        &mut self,
        catalog: &Catalog,
        range: RangeId,
        view: &View,
    ) -> Result<Keys, Finding> {
        let Some(placed) = catalog.records().placed(range).map_err(unreadable)? else {
            return Ok(Keys::new());
        };
        let wanted = self.backups.restores.get(&placed.keyspace.origin);
        // A later split has created a range with a version.
        let (Some(all), 0) = (wanted, view.span_version()) else { return Ok(Keys::new()) };
        let mut part = Contents { revision: all.revision + 1, ..all.clone() };
        if placed.is_sequencer() {
            part.keys.clear();
        } else if placed.range.sequencer().is_some() {
            self.tally.count("backup: job restores a data range");
            part.keys.retain(|key, _| placed.range.span().keys().contains(key));
            part.rows.clear();
        } else {
            self.tally.count("backup: job restores a whole keyspace");
        }
        if let Some(difference) = Contents::of(view)?.difference(&part) {
            return Err(("a job restores the state of its moment", difference));
        }
        self.rules.entry(range).or_default().applied_revision(part.revision);
        self.backups.restored.insert(range);
        Ok(all.keys.clone())
    }

    /// A restore may fail because of its nodes or its store, but it must accept an intact backup.
    pub(in crate::cluster) fn check_ended_restore(&self, job: &Job) -> Result<(), Finding> {
        let may_have_expired =
            job.status.contains("it is missing") && self.tally.of("backup: object expired") > 0;
        let blames_backup = job.status.contains("invalid") || job.status.contains("it is missing");
        if job.keyspace == RESTORED_NAME
            && job.kind() == "restore"
            && job.state() == JobState::Failed
            && blames_backup
            && !may_have_expired
        {
            return Err(("a job accepts an intact backup", job.status.clone()));
        }
        Ok(())
    }
}
