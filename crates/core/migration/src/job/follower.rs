//! Copies the state that a watch does not report (leases, users, guards and compaction), and promotes the copy. The [`Replayer`] runs
//! concurrently.

use std::time::Duration;

use keyspace::guards::Guards;
use keyspace::replay::{Replayed, is_frozen};
use keyspace::timelines::Lineage;

use proto::etcdserverpb::alarm_request::AlarmAction;

use super::accounts::{self, Likeness};
use super::compare::Comparison;
use super::leases::Leases;
use super::member::Member;
use super::replayer::Replayer;
use super::session::{REPORT_INTERVAL, Session, check_revision};
use super::{Download as _, Host, Refusal, Replica as _, Setback, Staleness, Stop};
use crate::record::{Action, Change, Stage};
use crate::time::{Schedule, race, until};

/// How often the job asks for the revision, the compaction and the leases of the source.
const POLL: Duration = Duration::from_secs(1);

/// A copy keeps up if it reaches the revision of the source within this time.
const LAG_MAX: Duration = Duration::from_secs(5);

/// A watch counts as stalled if it delivers no revision for this time, although the source has newer ones.
const STALL_MAX: Duration = Duration::from_secs(60);

/// Before the freeze, the job catches up in rounds until one takes less than `SHORT_LAG`, but for at most `CATCH_UPS_MAX` rounds.
const SHORT_LAG: Duration = Duration::from_millis(100);
const CATCH_UPS_MAX: usize = 10;

/// A freeze is aborted after this time.
const FREEZE_MAX: Duration = Duration::from_secs(10);

/// Up to this number of leases, all TTLs are read again under the freeze. More would prolong it.
const REREAD_LEASES_MAX: usize = 500;

pub(super) struct Follower<'a, H: Host> {
    session: &'a Session<'a, H>,
    host: &'a H,
    member: &'a Member<'a, H>,
    replayer: &'a Replayer<'a, H::Replica>,
    leases: Leases,
}

impl<H: Host> Follower<'_, H> {
    /// Follows the source, and promotes the copy on request. Returns when the catalog has recorded the cutover.
    pub(super) async fn run(
        session: &Session<'_, H>,
        member: &Member<'_, H>,
        replica: &H::Replica,
    ) -> Result<(), Stop> {
        session.assert_may_copy(member);
        assert!(!session.record.is_restored, "a copy from a backup needs a snapshot first");
        let (requests, mut responses) = member.watch();
        let replayer = &Replayer {
            replica,
            epoch: session.epoch,
            requests,
            is_quorate: member.is_quorate,
            waits_for_rate: false.into(),
        };
        let mut follower =
            Follower { session, host: session.host, member, replayer, leases: Leases::default() };
        follower.source_revision().await?;
        // The source must still have the copy's own revision, not just the next one. A watch may begin at the compacted revision, but
        // before 3.5.16, etcd omits the deletions of that revision.
        let own = replayer.revision();
        if member.oldest_revision(own, own + 1).await? > own {
            return Err(Stop::Outdated(Staleness::Compacted));
        }
        // Every fork that the job accepts compacts the source, and the check above has found no such compaction after the copy's revision.
        // So the copy is on the source's current timeline.
        if Lineage::of(&replica.view())? != member.history.lineage {
            replayer.write(Replayed::Lineage(member.history.lineage.clone())).await?;
        }
        // Compact first, because a copy above its quota cannot replay anything.
        follower.copy_compaction().await?;
        let steps = async {
            Box::pin(follower.follow()).await?;
            Box::pin(follower.promote()).await
        };
        let needs_fragments = &session.findings.needs_fragments;
        race(steps, replayer.run(session.host, &mut *responses, needs_fragments)).await
    }

    async fn source_revision(&self) -> Result<i64, Stop> {
        let own = self.replayer.revision();
        let revision = self.member.revision().await?;
        // Check before recording the revisions. Otherwise a report could hide a restore of the source from the next session.
        check_revision(self.member, own, revision)?;
        self.session.findings.revision.set(own);
        self.session.findings.source_revision.set(revision);
        Ok(revision)
    }

    /// Returns when the copy keeps up, and a promotion is requested.
    async fn follow(&mut self) -> Result<(), Stop> {
        let host = self.host;
        let mut leases = Schedule::new(Duration::ZERO);
        let mut accounts = Schedule::new(REPORT_INTERVAL);
        let mut reports = Schedule::new(REPORT_INTERVAL);
        let mut advanced = host.now();
        loop {
            let before = self.replayer.revision();
            let keeps_up = self.catch_up().await?;
            if keeps_up || self.replayer.revision() > before || self.replayer.waits_for_rate.get() {
                advanced = host.now();
            } else if host.now() >= advanced + STALL_MAX {
                return Err(Stop::Outdated(Staleness::WatchStalled));
            }
            self.session.examine_alarms(self.member).await?;
            self.copy_compaction().await?;
            leases.run(host, async { self.copy_leases().await.map(drop) }).await?;
            accounts.run(host, self.copy_accounts(Likeness::LooksEqual)).await?;
            self.copy_guards().await?;
            reports.run(host, self.report_progress(keeps_up)).await?;
            let requested = host.record(|record| record.stage() == Stage::Comparing);
            if until(host.sleep(POLL), requested).await.is_some() && keeps_up {
                return Ok(());
            }
        }
    }

    /// Waits until the copy has the current revision of the source. Returns false after [`LAG_MAX`].
    async fn catch_up(&self) -> Result<bool, Stop> {
        let revision = self.source_revision().await?;
        let reached =
            until(self.host.sleep(LAG_MAX), self.replayer.reach(self.host, revision)).await;
        Ok(reached.is_some())
    }

    /// Reports both revisions to the catalog, unless the record would not change. So an idle source causes no writes.
    async fn report_progress(&self, keeps_up: bool) -> Result<(), Stop> {
        let source_revision = self.source_revision().await?;
        let revision = self.replayer.revision().min(source_revision);
        let text = if keeps_up {
            String::new()
        } else {
            format!("the copy is more than {LAG_MAX:?} behind")
        };
        let history = self.member.current_history().await?;
        let change = Change {
            epoch: self.session.epoch,
            text,
            revision,
            source_revision,
            source_settings: Some(history.settings.into()),
            source_version: history.cluster_version,
            ..Action::Progress.into()
        };
        let stored = self.host.record(|_| true).await;
        let mut changed = stored.clone();
        changed.apply(&change)?;
        if changed != stored {
            // Ignore a failure, so that the replay continues while the catalog has no quorum.
            let _next_report_resends_it = self.session.change(change).await;
        }
        Ok(())
    }

    async fn copy_compaction(&self) -> Result<(), Stop> {
        let own = self.replayer.replica.view().compacted().0.max(1);
        let oldest = self.member.oldest_revision(own, self.replayer.revision()).await?;
        if oldest > own {
            self.replayer.write(Replayed::Compaction(oldest)).await?;
        }
        Ok(())
    }

    async fn copy_leases(&mut self) -> Result<bool, Stop> {
        self.leases.copy(self.member, self.replayer, self.host.leases_max()).await
    }

    async fn copy_guards(&self) -> Result<(), Stop> {
        let guards = self.member.guards().await?;
        if guards != Guards::of(&self.replayer.replica.view())? {
            self.replayer.write(Replayed::Guards(guards)).await?;
        }
        Ok(())
    }

    async fn compare_accounts(&self) -> Result<Likeness, Stop> {
        accounts::compare(self.member, self.replayer.replica.view()).await
    }

    /// Copies the users and roles from a new snapshot, unless they compare as equal or as `sufficient`.
    async fn copy_accounts(&self, sufficient: Likeness) -> Result<(), Stop> {
        if ![Likeness::Equal, sufficient].contains(&self.compare_accounts().await?) {
            let accounts = self.session.download(self.member).await?.accounts().await?;
            self.replayer.write(Replayed::Accounts(Box::new(accounts))).await?;
        }
        Ok(())
    }

    async fn promote(&mut self) -> Result<(), Stop> {
        // 1. Do all work that grows with the data while the source still accepts writes. That keeps the freeze short.
        self.check_alarms(None).await?;
        self.compare_keys().await?;
        self.copy_accounts(Likeness::Equal).await?;
        self.leases.forget();
        self.copy_leases().await?;
        for _ in 0..CATCH_UPS_MAX {
            let began = self.host.now();
            if !self.catch_up().await? {
                return Err(Stop::Failed(Setback::Lagging));
            }
            self.copy_leases().await?;
            self.copy_compaction().await?;
            if self.host.now() < began + SHORT_LAG {
                break;
            }
        }

        // 2. Record the freeze, raise the alarm, and record the cutover. After any failure from here on, the next session lifts the alarm
        //    (M1, M2).
        self.session.report(Action::Freeze, "").await?;
        let frozen = until(self.host.sleep(FREEZE_MAX), self.freeze()).await;
        let revision = frozen.ok_or(Stop::Refused(Refusal::SlowFreeze(FREEZE_MAX)))??;
        Ok(self.session.change(Change { revision, ..Action::Cutover.into() }).await?)
    }

    async fn compare_keys(&self) -> Result<(), Stop> {
        let mut comparison = Comparison::new();
        let mut reports = Schedule::new(REPORT_INTERVAL);
        let mut advanced = self.host.now();
        while !comparison.is_complete() {
            let view = self.replayer.replica.view();
            let text = format!("{} of {} keys are equal", comparison.keys, view.live_keys());
            if comparison.advance(self.member, view).await? {
                advanced = self.host.now();
            } else if !self.catch_up().await? || self.host.now() >= advanced + STALL_MAX {
                return Err(Stop::Failed(Setback::Lagging));
            }
            reports.run(self.host, self.session.report(Action::Describe, text)).await?;
        }
        Ok(())
    }

    /// Raises the alarm, and makes both sides equal (M4). Returns their revision.
    #[cfg_attr(feature = "broken", broken::variants)]
    async fn freeze(&mut self) -> Result<i64, Stop> {
        let alarm = self.session.record.alarm_of(self.session.epoch);
        self.member.set_alarm(AlarmAction::Activate, alarm).await?;
        let revision = self.source_revision().await?;
        // broken TakesOverBeforeLastEvents: return Ok(revision);
        self.replayer.reach(self.host, revision).await;
        // broken TakesOverWithoutLastLeases: return Ok(revision);
        self.copy_compaction().await?;
        if self.leases.len() <= REREAD_LEASES_MAX {
            self.leases.forget();
        }
        if !self.copy_leases().await? {
            return Err(Stop::Failed(Setback::LeasesDiffer));
        }
        self.copy_guards().await?;
        let has_changed = self.compare_accounts().await? == Likeness::Different;
        // broken TakesOverWithOldUsers: let has_changed = false;
        if has_changed {
            return Err(Stop::Failed(Setback::AccountsChanged));
        }
        // Check that the freeze has held. `etcdctl alarm disarm` may have ended it, and in etcd 3.4 and 3.5, so does any change of NOSPACE.
        self.check_alarms(Some(alarm)).await?;
        if self.source_revision().await? != revision {
            return Err(Stop::Refused(Refusal::WritesDespiteAlarm));
        }
        Ok(revision)
    }

    /// Requires that the source has only the alarm `own`, and the copy none.
    async fn check_alarms(&self, own: Option<u64>) -> Result<(), Stop> {
        let alarms = self.session.lift_aborted(self.member).await?;
        if let Some(other) = alarms.iter().find(|alarm| Some(alarm.member_id) != own) {
            return Err(Stop::Refused(Refusal::OtherAlarm {
                alarm: other.alarm(),
                member_id: other.member_id,
            }));
        }
        if own.is_some() && alarms.is_empty() {
            return Err(Stop::Refused(Refusal::AlarmLifted));
        }
        if is_frozen(&self.replayer.replica.view())? {
            return Err(Stop::Outdated(Staleness::ReplicasDiffer));
        }
        Ok(())
    }
}
