//! One session of the job: it cleans up after the earlier ones, and then does what the stage needs.

use std::time::Duration;

use keyspace::Error;
use keyspace::replay::{Replay, Replayed};
use keyspace::timelines::Fork;
use mvcc::View;
use proto::etcdserverpb::{self as pb, alarm_request::AlarmAction};

use super::follower::Follower;
use super::member::{Member, Share};
use super::{
    Divergence, Download as _, Findings, Host, Replica as _, Setback, Stop, compare, retirement,
};
use crate::Identity;
use crate::record::{Action, Change, Follow, Stage};
use crate::source::{CallError, receive};
use crate::time::{race, until};

/// How often a session reports its progress. Each report is a write to the catalog, which every node replicates.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The time in which the next chunk of a snapshot must arrive. A Quorate node writes the whole file first.
const FIRST_CHUNK_TIMEOUT: Duration = Duration::from_secs(3600);
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// etcd and Quorate send chunks of 32 KiB.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// etcd has no timelines. If its revision has grown by more than this, it was restored with `--bump-revision`.
const ETCD_ADVANCE_MAX: u64 = 500_000_000;

/// How often a forced promotion checks whether the clock permits its fork.
const CLOCK_POLL: Duration = Duration::from_millis(200);

/// How often a session looks for a delayed alarm of an aborted freeze. The gates hold writes until it is lifted.
const LATE_ALARM_POLL: Duration = Duration::from_millis(500);

/// Checks that normal writes can have taken the source from the revision `known` to `revision`. Otherwise the source was restored or
/// rebuilt.
pub(super) fn check_revision<C>(
    member: &Member<'_, C>,
    known: i64,
    revision: i64,
) -> Result<(), Stop> {
    if revision < known {
        return Err(Stop::Replaced(Divergence::WentBack { from: known, to: revision }));
    }
    if !member.is_quorate && known > 0 && revision.abs_diff(known) > ETCD_ADVANCE_MAX {
        return Err(Stop::Replaced(Divergence::Bumped { from: known, to: revision }));
    }
    Ok(())
}

pub(super) struct Session<'a, H> {
    pub(super) host: &'a H,
    pub(super) epoch: u64,
    /// The record at the beginning of the session, or later.
    pub(super) record: Follow,
    pub(super) findings: &'a Findings,
}

impl<'a, H: Host> Session<'a, H> {
    /// Runs the session. Returns `Ok` when the job is done, or when a new session must continue because the copy or the record has changed.
    pub(super) async fn run(&self) -> Result<(), Stop> {
        if self.record.stage() >= Stage::Promoted {
            return self.serve(self.record.position.last_revision.is_none()).await;
        }

        // 1. Lift the alarm of an aborted freeze. Clients wait for that, so it must not depend on a quorum of the copy, and the check of
        //    the replica has a time limit. That check finds a keyspace that already serves, because a recovery of the catalog has lost the
        //    cutover. The alarm must then stay.
        if let Some(Ok(Some(replica))) =
            until(self.host.sleep(Duration::from_secs(1)), self.host.replica()).await
            && !keyspace::replay::is_copy(&replica.view())?
        {
            return self.serve(false).await;
        }
        if self.record.is_halted && !self.record.position.may_be_frozen {
            loop {
                let _copy_stays_anyway = self.visit_other_history().await;
                self.host.sleep(REPORT_INTERVAL).await;
            }
        }
        let member = self.connect().await?;
        self.examine_alarms(&member).await?;
        if self.record.position.may_be_frozen {
            self.report(Action::Lifted, "").await?;
        }
        if self.record.is_halted {
            return Ok(());
        }

        // 2. Write this epoch to the copy. Afterwards no earlier session can write to the copy, and the view has all their writes.
        let replica = self.host.replica().await?;
        if let Some(replica) = &replica {
            replica.replay(Replay { epoch: self.epoch, change: None }).await?;
        }

        // 3. Check the history of the source. A source that was rebuilt after a disaster must not overwrite the last copy of its old data.
        self.check_history(&member, replica.as_ref().map(|replica| replica.view())).await?;
        if member.history.identity != self.record.identity {
            let identity = member.history.identity;
            return Ok(self.change(Change { identity, ..Action::Identify.into() }).await?);
        }
        match replica {
            Some(replica) if !self.findings.needs_snapshot.get() && !self.record.is_restored => {
                let follow = Box::pin(Follower::run(self, &member, &replica));
                race(follow, self.lift_late_alarms(&member)).await?;
                drop(replica);
                self.serve(false).await
            }
            old => {
                drop(old);
                race(self.replace_copy(&member), self.lift_late_alarms(&member)).await
            }
        }
    }

    async fn replace_copy(&self, member: &Member<'_, H>) -> Result<(), Stop> {
        let snapshot = self.download(member).await?;
        self.report(Action::Describe, "loading the snapshot").await?;
        snapshot.load(self.epoch).await?;
        self.findings.needs_snapshot.set(false);
        Ok(())
    }

    /// Lifts the alarm of an aborted freeze whose request arrives only now, and never returns. It runs beside the work of the session,
    /// because a comparison or a snapshot can take minutes, and the source accepts no write under the alarm.
    #[cfg_attr(feature = "broken", broken::variants)]
    async fn lift_late_alarms(&self, member: &Member<'_, H>) -> Result<(), Stop> {
        let has_frozen = self.record.position.frozen_in.is_some();
        // broken LeavesLateAlarmWhileBusy: let has_frozen = false;
        if !has_frozen {
            return std::future::pending().await;
        }
        loop {
            self.host.sleep(LATE_ALARM_POLL).await;
            let _next_round_tries_again = self.lift_aborted(member).await;
        }
    }

    pub(super) async fn report(
        &self,
        action: Action,
        text: impl Into<String>,
    ) -> Result<(), Error> {
        self.change(Change { text: text.into(), ..action.into() }).await
    }

    pub(super) async fn change(&self, change: Change) -> Result<(), Error> {
        self.host.change(Change { epoch: self.epoch, ..change }).await.map(drop)
    }

    /// Requires that the source continues the history of the copy, as far as that can be seen (M9).
    #[cfg_attr(feature = "broken", broken::variants)]
    async fn check_history(&self, member: &Member<'_, H>, copy: Option<View>) -> Result<(), Stop> {
        let Follow { identity, source_revision, .. } = self.record;
        let own = copy.as_ref().map_or(self.record.revision, |copy| copy.revision().0);
        let continues = own == 0 || member.history.lineage.contains(identity.timeline, own);
        // broken FollowsOtherTimeline: let continues = true;
        if !continues {
            let timeline = member.history.identity.timeline;
            return Err(Stop::Replaced(Divergence::NewTimeline(timeline)));
        }
        let revision = member.revision().await?;
        check_revision(member, source_revision, revision)?;
        // broken FollowsRebuiltSource: return Ok(());
        match copy.filter(|copy| copy.revision().0 <= revision) {
            Some(copy) => compare::last_change(member, copy).await,
            None => Ok(()),
        }
    }

    /// Asserts that the session may copy from this member. [`Session::run`] has checked the record and the member before.
    pub(super) fn assert_may_copy(&self, member: &Member<'_, H>) {
        assert!(self.record.stage() < Stage::Promoted, "M2: the copying ends with the cutover");
        assert!(!self.record.is_halted, "M9: a halted job copies nothing");
        let identity = member.history.identity;
        assert_eq!(identity, self.record.identity, "M9: the record names the history of the copy");
    }

    /// Records the source's new identity and revision while the job is halted. The gates still forward calls, so they need the new cluster
    /// id. A forced promotion must know the highest revision that clients may have seen.
    async fn visit_other_history(&self) -> Result<(), Stop> {
        let member = self.connect().await?;
        self.examine_alarms(&member).await?;
        let stored = self.host.record(|_| true).await;
        let identity = Identity { timeline: stored.identity.timeline, ..member.history.identity };
        let source_revision = member.revision().await?;
        if identity != stored.identity || source_revision > stored.source_revision {
            self.change(Change { identity, source_revision, ..Action::Identify.into() }).await?;
        }
        Ok(())
    }

    /// Lifts the alarms of aborted freezes, and records in the catalog whether the source has a freeze that this job does not own (M10).
    pub(super) async fn examine_alarms(&self, member: &Member<'_, H>) -> Result<(), Stop> {
        let others = self.lift_aborted(member).await?;
        let is_superseded = others.iter().any(|alarm| alarm.alarm() == pb::AlarmType::Corrupt);
        if is_superseded != self.host.record(|_| true).await.position.is_superseded {
            self.report(if is_superseded { Action::Superseded } else { Action::Primary }, "")
                .await?;
        }
        Ok(())
    }

    /// Connects to a member of the source, or of its successor.
    pub(super) async fn connect(&self) -> Result<Member<'a, H>, CallError> {
        self.connect_to(|history| history.is_related_to(self.record.identity)).await
    }

    /// Connects to a member that answers. The epoch selects the first one to try, so a member that fails later is not the only choice.
    pub(super) async fn connect_to(
        &self,
        is_wanted: impl Fn(&crate::History) -> bool,
    ) -> Result<Member<'a, H>, CallError> {
        let source = &self.record.source;
        // A failed session uses two epochs, so halve the epoch to reach every endpoint in turn.
        let first = usize::from((self.epoch / 2).to_le_bytes()[0]);
        let mut failure = None;
        for endpoint in source.endpoints.iter().cycle().skip(first).take(source.endpoints.len()) {
            let host = self.host;
            let share = Share { jobs: host.jobs(), arrivals: host.arrivals() };
            let error = match Member::connect(host, host.dialer(), source, endpoint, share).await {
                Ok(member) if is_wanted(&member.history) => return Ok(member),
                Ok(_) => CallError::NotSent(format!("{endpoint} now belongs to another cluster")),
                Err(error) => error,
            };
            // Keep an error response of a member, which tells the operator more than a member that is down.
            if !matches!(failure, Some(CallError::Status { .. })) {
                failure = Some(error);
            }
        }
        Err(failure.unwrap_or_else(crate::source::ended))
    }

    /// Lifts the alarms of this job's earlier sessions (M3), and returns all other alarms. It is called again and again, because a delayed
    /// request of an earlier session can raise its alarm at any time.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) async fn lift_aborted(
        &self,
        member: &Member<'_, H>,
    ) -> Result<Vec<pb::AlarmMember>, Stop> {
        assert!(self.record.stage() < Stage::Promoted, "M3: no earlier session has taken over");
        let mut others = Vec::new();
        for alarm in member.alarms().await? {
            let epoch = alarm.member_id.wrapping_sub(self.record.alarm_base);
            let is_aborted = (self.record.first_epoch..self.epoch).contains(&epoch);
            // broken LiftsAlarmOfSuccessor: let is_aborted = epoch != self.epoch;
            if is_aborted && alarm.alarm() == pb::AlarmType::Corrupt {
                member.set_alarm(AlarmAction::Deactivate, alarm.member_id).await?;
            } else {
                others.push(alarm);
            }
        }
        Ok(others)
    }

    /// Receives a snapshot with all writes before this call.
    pub(super) async fn download(&self, member: &Member<'_, H>) -> Result<H::Download, Stop> {
        self.assert_may_copy(member);
        let host = self.host;
        self.report(Action::Describe, "waiting for a snapshot").await?;
        let mut download = host.begin_download().await?;
        member.revision().await?;
        let mut responses = member.snapshot();
        let mut timeout = FIRST_CHUNK_TIMEOUT;
        let mut reported = host.now();
        loop {
            let next = receive::<pb::SnapshotResponse>(&mut *responses, CHUNK_BYTES_MAX);
            let next = until(host.sleep(timeout), next).await;
            let next =
                next.ok_or_else(|| CallError::Lost("its snapshot has stalled".to_owned()))??;
            let Some(chunk) = next else {
                if member.current_history().await? != member.history {
                    return Err(Stop::Failed(Setback::ForkedDuringSnapshot));
                }
                return Ok(download);
            };
            download.append(&chunk.blob, chunk.remaining_bytes)?;
            timeout = CHUNK_TIMEOUT;
            if host.now() >= reported + REPORT_INTERVAL {
                let text =
                    format!("receiving a snapshot, {} MiB left", chunk.remaining_bytes >> 20);
                let _is_only_for_people = self.report(Action::Describe, text).await;
                reported = host.now();
            }
        }
    }

    /// After the cutover: makes the copy an ordinary keyspace, and watches the former source.
    async fn serve(&self, is_forced: bool) -> Result<(), Stop> {
        let replica = self.host.replica().await?.ok_or(Error::KeyspaceNotReady)?;
        if keyspace::replay::is_copy(&replica.view())? {
            let revision = replica.view().revision();
            let end = if is_forced {
                Replayed::Fork(self.fork(revision).await)
            } else {
                Replayed::End(())
            };
            replica.replay(Replay { epoch: self.epoch, change: Some(end) }).await?;
        }
        drop(replica);
        retirement::watch_source(self, is_forced).await
    }

    /// Returns the fork for a forced promotion of a copy with this revision. Waits until the clock permits that fork.
    async fn fork(&self, revision: mvcc::Revision) -> Fork {
        loop {
            let fork = Fork {
                first_timeline: Some(self.record.identity.timeline),
                // Limit the revision, because the source is not trusted and can claim any number.
                known_revision: self.record.source_revision.min(keyspace::BUMPED_REVISION_MAX),
                bump: self.record.bump,
                is_of_backup: self.record.is_restored,
                ..self.host.fork()
            };
            if !fork.is_early(revision) {
                return fork;
            }
            self.host.sleep(CLOCK_POLL).await;
        }
    }
}
