//! What backups must do in a cluster that has recovered.
//!
//! 1. A long outage of the stores is a problem, and stops no client.
//! 2. Each backup catches up. Its keyspace then keeps nothing for it, and the index confirms it.
//! 3. The requests end, and the ranges hibernate.
//!
//! Steps 2 and 3 send no request to a keyspace, because that would wake a range that hibernates with unfinished work.

use std::collections::BTreeSet;
use std::time::Duration;

use backup::{Archive, Moment};
use keyspace::protected_revision::ProtectedRevision;
use multiraft::{RangeId, RangePriority};
use node_core::ProblemKind;

use super::oracle::Contents;
use super::samples::Place;
use super::{ready_keyspaces, target_of};
use crate::check::{Finding, unreadable};
use crate::cluster::catalog::Catalog;
use crate::cluster::ranges::view_of;
use crate::cluster::shards::Core;
use crate::cluster::{CONVERGE_WITHIN, Cluster, PROBES};

/// One in this many runs has a long outage.
const OUTAGE_ONE_IN: u64 = 6;
const PROBLEM_WITHIN: Duration = Duration::from_secs(60);

/// If clocks have differed by more, a backup may have a time that the run never reaches.
const SKEW_MS_MAX: u64 = 10_000;

const POLL_EVERY: Duration = Duration::from_millis(230);

const CATCHES_UP: &str = "a backup catches up";

/// Whether a range still has changes that a compaction has hidden. A data range without any need not follow its sequencer.
fn has_protected_changes(view: &mvcc::View) -> Result<bool, Finding> {
    let all = view.with_protected_history();
    for part in all.events(all.compacted()..=all.revision()).map_err(unreadable)? {
        let commit = part.map_err(unreadable)?.commit;
        if !commit.changes.is_empty() {
            return Ok(commit.revision < view.compacted());
        }
    }
    Ok(false)
}

impl Cluster {
    /// Runs all steps, and then judges the stores.
    pub(in crate::cluster) fn settle_backups(&mut self) -> Result<(), Finding> {
        if !self.has_backups() {
            return Ok(());
        }
        self.backups.stores.down_until = Duration::ZERO;
        self.sample_all_chains()?;
        self.fit_delays_to_timeouts()?;
        if !self.is_after_disaster && self.has_close_clocks() && self.backups.one_in(OUTAGE_ONE_IN)
        {
            self.suffer_store_outage()?;
        }
        self.eventually(CONVERGE_WITHIN, Self::check_caught_up)?;
        self.tally.count("backup: caught up");
        if !self.is_after_disaster {
            self.wait_until_idle()?;
            self.update_oracles()?;
            self.check_gaps()?;
        }
        self.sample_all_chains()?;
        self.judge_samples()
    }

    /// Often lets the stores fail before a disaster, so that its recovery meets changes that were not uploaded.
    pub(in crate::cluster) fn delay_backups(&mut self) {
        if self.has_backups() && self.has_close_clocks() && self.backups.one_in(2) {
            let lasts = Duration::from_millis(self.backups.rng.below(20_000));
            self.backups.stores.down_until = self.now + lasts;
        }
    }

    fn has_close_clocks(&self) -> bool {
        self.backups.clocks.skew_ms <= SKEW_MS_MAX
    }

    /// Runs until a check passes. Returns its last finding after the time `within`.
    fn eventually<T>(
        &mut self,
        within: Duration,
        mut check: impl FnMut(&mut Self) -> Result<T, Finding>,
    ) -> Result<T, Finding> {
        let deadline = self.now + within;
        loop {
            match check(self) {
                Err(_) if self.now < deadline => self.run_until(self.now + POLL_EVERY)?,
                result => return result,
            }
        }
    }

    fn leading_core(&self, range: RangeId) -> Result<&Core, Finding> {
        let core = self.leader_of(range).and_then(|id| self.core(id));
        core.ok_or_else(|| ("liveness", format!("range {} has no leader", range.0)))
    }

    fn newest_catalog(&mut self) -> Result<Catalog, Finding> {
        self.eventually(CONVERGE_WITHIN, |cluster| {
            cluster.leading_core(Catalog::RANGE).map(Catalog::of)
        })
    }

    fn suffer_store_outage(&mut self) -> Result<(), Finding> {
        let catalog = self.newest_catalog()?;
        let targets = catalog::Backups::of(catalog.records()).map_err(unreadable)?;
        let mut protected = ready_keyspaces(&catalog)?;
        protected.retain(|(_, keyspace)| target_of(&targets, keyspace).is_some());
        let Some((range, record)) = self.backups.choose(protected) else { return Ok(()) };
        let keyspace = catalog.by_name(&record.name)?.expect("it is ready");
        self.trace.story(self.now, format_args!("outage: the stores are down"));
        self.backups.stores.down_until = Duration::MAX;
        let write = |cluster: &mut Self| {
            for _ in 0..10 {
                let put = cluster.probe(keyspace, PROBES[0])?;
                cluster.wait_for_all(put.as_slice())?;
                if put.is_some_and(|put| cluster.clients.succeeded(put)) {
                    return Ok(());
                }
                cluster.run_until(cluster.now + Duration::from_secs(2))?;
            }
            Err(("a failed store stops no client", record.name.clone()))
        };
        write(self)?;
        self.eventually(PROBLEM_WITHIN, |cluster| {
            let mut problems = cluster.leading_core(range)?.as_first().control().problems();
            let is_named = problems.any(|one| {
                one.kind == ProblemKind::Backup
                    && one.keyspaces.contains(&record.name)
                    && !one.text.contains("is complete again")
            });
            is_named.then_some(()).ok_or(("a failed store is a problem", record.name.clone()))
        })?;
        write(self)?;
        self.tally.count("backup: outage reported");
        self.backups.stores.down_until = Duration::ZERO;
        Ok(())
    }

    fn check_caught_up(&mut self) -> Result<(), Finding> {
        let catalog = Catalog::of(self.leading_core(Catalog::RANGE)?);
        let targets = catalog::Backups::of(catalog.records()).map_err(unreadable)?;
        for (range, keyspace) in ready_keyspaces(&catalog)? {
            let place = target_of(&targets, &keyspace).map(|target| Place {
                url: target.location.url.clone(),
                archive: targets.archive_at(&target.location),
                name: keyspace.name.clone(),
            });
            self.check_keyspace(range, &keyspace, place).map_err(|(rule, what)| {
                (rule, format!("{}: {what}; {:?}", keyspace.name, self.backup_status(range)))
            })?;
        }
        Ok(())
    }

    fn backup_status(&self, range: RangeId) -> Option<backup::Status> {
        let id = self.leader_of(range)?;
        self.core(id)?.with(range).backup_status(self.local(id), range)
    }

    fn check_keyspace(
        &mut self,
        first: RangeId,
        keyspace: &catalog::Keyspace,
        place: Option<Place>,
    ) -> Result<(), Finding> {
        // 1. Its ranges keep nothing for the backup.
        let keeps = |what| Err(("a keyspace releases what it has kept", what));
        let sequencer = view_of(self.leading_core(first)?, first)?;
        let mut current = Contents::of(&sequencer)?;
        for range in keyspace.ranges() {
            let view = view_of(self.leading_core(range)?, range)?;
            if has_protected_changes(&view)? {
                return keeps(format!("range {} from {}", range.0, view.protected_from()));
            }
            current.keys.extend(Contents::of(&view)?.keys);
        }
        if sequencer.meta_scan(b"protected/journal/").map_err(unreadable)?.next().is_some() {
            return keeps("the journal".to_owned());
        }
        let is_protected =
            ProtectedRevision::of(&sequencer).map_err(unreadable)?.is_some_and(|row| !row.has_gap);
        let Some(place) = place else {
            return if is_protected { keeps("it has no target".to_owned()) } else { Ok(()) };
        };

        // 2. The store has its state, and the status says so.
        let restored = self.backups.restore(&place, None, Moment::Newest);
        let (_, newest) = restored.map_err(|(_, what)| (CATCHES_UP, what))?;
        if let Some(difference) = newest.difference(&current) {
            return Err((CATCHES_UP, difference));
        }
        let status = self.backup_status(first).unwrap_or_default();
        if status.revision != Some(current.revision) || status.age_ms > 0 || status.is_failing {
            return Err((CATCHES_UP, "its status is behind".to_owned()));
        }

        // 3. The index has reached its last change.
        let changed_ms = keyspace::times::latest(&sequencer).map_err(unreadable)?;
        let Place { url, archive, .. } = place;
        let opened =
            self.backups.store(&url).run(async move |io| Archive::open(&io, archive).await);
        let complete_ms = opened.map_err(unreadable)?.complete_ms();
        if self.has_close_clocks() && complete_ms + self.backups.clocks.skew_ms < changed_ms {
            return Err((CATCHES_UP, format!("the index has {complete_ms} of {changed_ms}")));
        }
        Ok(())
    }

    /// Expiry may still cause requests, so this waits for a pause of several intervals.
    fn wait_until_idle(&mut self) -> Result<(), Finding> {
        let pause = Duration::from_millis(1_500 + 2 * self.backups.profile.interval_ms);
        // Corruption checks and watches keep ranges awake.
        let mut awake = BTreeSet::new();
        if self.plan.profile.check_interval().is_none() {
            for (first, keyspace) in ready_keyspaces(&self.newest_catalog()?)? {
                if self.watchers.keyspaces().all(|watched| watched.range != first) {
                    awake.extend(keyspace.ranges());
                }
            }
        }
        self.eventually(CONVERGE_WITHIN, |cluster| {
            awake.retain(|&range| {
                cluster.leading_core(range).is_ok_and(|core| {
                    core.machine_of(range).is_some()
                        && core.with(range).store().priority(range) == RangePriority::Normal
                })
            });
            match &cluster.backups.stores.last_call {
                Some((at, call)) if cluster.now < *at + pause => {
                    Err(("idle keyspaces cause no request", format!("{:?}", call.request)))
                }
                _ if awake.is_empty() => Ok(()),
                _ => Err(("idle keyspaces hibernate despite their backups", format!("{awake:?}"))),
            }
        })
    }

    /// Only the operator, a full disk and the limit for the wait may end a chain.
    fn check_gaps(&mut self) -> Result<(), Finding> {
        let may_stop_waiting = self.backups.profile.wait_bytes.is_some()
            || self.tally.of("full disk") + self.tally.of("full disk noticed") > 0;
        for (&range, listed) in &self.backups.listed {
            let logged = self.backups.oracles.get(&range).map_or(0, |oracle| oracle.gaps);
            let permitted = if may_stop_waiting { logged } else { 0 };
            let all = self.backups.stores.chains.keys();
            let chains = all.filter(|id| id.range == range.0).count();
            let has_gap = self.backup_status(range).is_some_and(|status| status.gap_ms.is_some());
            self.tally.add("backup: gap", has_gap.into());
            if (has_gap && permitted == 0) || (!listed.has_changed && chains > 1 + permitted) {
                let what = format!("range {}: {chains} chains, {logged} ends of a wait", range.0);
                return Err(("each gap has a reason", what));
            }
        }
        Ok(())
    }
}
