//! The backup of one keyspace. The leader of its first range runs it, so another node continues after each election.
//!
//! The stream keeps its [`Progress`] in the keyspace's [`ProtectedRevision`], which Raft replicates. A segment takes three steps:
//!
//! 1. The stream commits a [`Plan`]: where the segment ends, and a random number.
//! 2. It creates the object. If the object already exists with the same random number, an earlier attempt or leader has uploaded the same
//!    changes. If the number differs, a clone of this cluster has written it, and this cluster switches to a new archive (B1).
//! 3. It commits an entry that records the upload, usually together with the next plan. Only then may the keyspace discard the changes
//!    (B2).
//!
//! A base is the state at the end of a plan. It is written in the background, while later segments continue. In a shard with many
//! active keyspaces, most intervals add a [piece](pieces) to a pack instead of a segment.

mod background;
mod checks;
mod lane;
mod pieces;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster_version::ClusterVersion;
use keyspace::protected_revision::{self, ProtectRequest, ProtectedRevision};
use keyspace::split::RangeId;
use keyspace::{Error, times};
use mvcc::View;
use prost::Message;

use self::lane::Lane;
use self::pieces::Pieces;
use crate::assignment::{Assignment, Leader, Target};
use crate::clock::{ClockStep, is_future};
use crate::format::{Head, Position, Role, Writer, hash, hash_u64};
use crate::index::{PlannedPieces, Tip};
use crate::names::Directory;
use crate::pace::Pace;
use crate::packs::Packer;
use crate::progress::{Plan, Progress};
use crate::slots::TargetSlots;
use crate::upload::{Keyspace, PieceChanges};
use crate::{ArchiveId, BackupError, ChainId, Coroutine, Limits, Status, presence, summary};

/// The delay before the stream checks whether its proposal was applied, and the delay before it retries the proposal.
const LOOK_AFTER: Duration = Duration::from_millis(20);
const RESEND_AFTER: Duration = Duration::from_secs(1);

/// The maximum number of attempts for each request.
pub(crate) const SEGMENT_ATTEMPTS: u32 = 3;

/// What the shard must do for a stream.
pub enum Action {
    /// Wakes the range.
    Wake,
    /// Proposes this request in the range. It may be lost.
    Propose(ProtectRequest),
    /// Runs a coroutine, and passes its result to [`Streams::finish`](crate::Streams::finish) unless it was cancelled.
    Run(Purpose, Arc<Target>, Coroutine<Finished>),
    /// Asks the catalog for new archives, because this one has another history of the keyspace. The request may be lost.
    Leave(ArchiveId),
    /// Logs that a new chain begins, for this reason.
    Log(&'static str),
}

/// What a coroutine of a stream does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It writes new changes, so it must keep up with the writers.
    Segment,
    /// It writes a base or a summary, or checks the archive.
    Background,
}

/// The result of an [`Action::Run`].
pub struct Finished(Work);

enum Work {
    Segment(Result<Head, BackupError>),
    /// `None` if the changes are too large for a piece.
    Piece(Result<Option<PieceChanges>, Error>),
    Base(Result<Head, BackupError>),
    Summary(Result<(), BackupError>),
    /// The wall-clock time at which a presence check began, and the number of segments that it has found.
    Check(u64, Result<u64, BackupError>),
}

/// A base that is not complete yet. Its revision is protected from compaction.
enum NextBase {
    /// The base waits for the upload of the planned segment, whose hash it needs. The view is the state at the end of that segment.
    Planned(View),
    /// The background lane writes the state with this revision.
    Writing(i64),
}

/// The arguments that the steps of [`Stream::reconcile`] share.
struct Visit<'a> {
    now: Duration,
    leader: &'a Leader,
    state: &'a mvcc::Reader,
    view: View,
    wanted: &'a Assignment,
    slots: &'a mut TargetSlots,
    actions: Vec<Action>,
}

/// See the [module](self). A stream ends with the term of its leader.
pub(crate) struct Stream {
    range: RangeId,
    limits: Limits,
    /// The last random number.
    nonce: u64,
    pub(crate) assignment: Option<Arc<Assignment>>,
    /// The hash of its description.
    description: Bytes,
    /// The row of the protected revision, as the stream last read it.
    stored: Option<ProtectedRevision>,
    /// The progress in that row, plus the progress made since then.
    progress: Progress,
    /// A request that was not applied yet, and when it was last sent.
    proposal: Option<(ProtectRequest, Duration)>,
    /// Why the chain cannot continue.
    broken: Option<&'static str>,
    /// Whether the last upload found a segment of another cluster under its name, and the shard was not told yet.
    is_shared: bool,
    segment: Lane,
    background: Lane,
    next_base: Option<NextBase>,
    pieces: Pieces,
    /// What the last row of another stream has said.
    inherited: Option<PlannedPieces>,
    /// When the next interval begins.
    plan_at: Duration,
    pace: Pace,
    complete_ms: u64,
    /// The wall-clock time at which this leader has planned its last segment.
    planned_ms: Option<u64>,
    /// The applied index at which the stream last found nothing to do. The stream is idle until the index changes.
    settled: Option<u64>,
    pub(crate) evidence: presence::Evidence,
    /// The number of segments that the last check has found in the store.
    listed: u64,
}

impl Stream {
    pub(crate) fn new(range: RangeId, seed: u64, limits: Limits) -> Self {
        Self {
            range,
            limits,
            nonce: seed,
            assignment: None,
            description: Bytes::new(),
            stored: None,
            progress: Progress::default(),
            proposal: None,
            broken: None,
            is_shared: false,
            segment: Lane::default(),
            background: Lane::default(),
            next_base: None,
            pieces: Pieces::default(),
            inherited: None,
            plan_at: Duration::ZERO,
            pace: Pace::default(),
            complete_ms: 0,
            planned_ms: None,
            settled: None,
            evidence: presence::Evidence::default(),
            listed: 0,
        }
    }

    pub(crate) fn assign(&mut self, assignment: Option<Assignment>) {
        self.description =
            assignment.as_ref().map(|new| hash(&new.description)).unwrap_or_default();
        self.assignment = assignment.map(Arc::new);
        self.settled = None;
        self.plan_at = Duration::ZERO;
        if !self.has_wanted_chain() {
            self.cancel();
        }
    }

    fn has_wanted_chain(&self) -> bool {
        let Progress { archive, epoch, .. } = self.progress;
        self.assignment
            .as_ref()
            .is_some_and(|wanted| wanted.target.archive.0 == archive && wanted.epoch == epoch)
    }

    fn cancel(&mut self) {
        self.is_shared = false;
        self.evidence = presence::Evidence::default();
        self.listed = 0;
        self.segment.running = None;
        self.background.running = None;
        self.next_base = None;
        self.pieces = Pieces::default();
        self.inherited = None;
        self.complete_ms = 0;
        self.plan_at = Duration::ZERO;
    }

    /// Takes the steps that are due, and returns the actions for the shard. `slots` is `Some` if the stream has an assignment.
    pub(crate) fn reconcile(
        &mut self,
        now: Duration,
        leader: &Leader,
        mut slots: Option<&mut TargetSlots>,
    ) -> Result<Vec<Action>, Error> {
        if is_future(self.complete_ms, leader.time_ms) {
            self.complete_ms = 0;
        }
        if self.has_new_clock_step(leader) {
            self.settled = None;
        }
        if let Some((wanted, slots)) = self.assignment.as_ref().zip(slots.as_mut())
            && self.pieces.close_if_due(now, wanted.target.interval, &mut slots.packer)
        {
            self.settled = None;
        }

        // 1. If the keyspace is idle, only confirm that its backup is complete up to now. This does not wake the range (B3).
        let view = leader.state.as_ref().map(mvcc::Reader::view);
        if self
            .settled
            .is_some_and(|index| view.as_ref().is_none_or(|view| view.applied().index == index))
        {
            self.confirm(leader);
            self.begin_interval(now);
            return Ok(Vec::new());
        }
        self.settled = None;
        let Some((state, view)) = leader.state.as_ref().zip(view) else {
            return Ok(vec![Action::Wake]);
        };

        // 2. Wait until the last proposal is applied, because all further steps depend on it. Retry it if it seems lost.
        self.read_row(&view)?;
        if let Some((request, sent_at)) = &mut self.proposal {
            if now < *sent_at + RESEND_AFTER {
                return Ok(Vec::new());
            }
            *sent_at = now;
            return Ok(vec![Action::Propose(request.clone())]);
        }

        // 3. Remove the protected revision, begin a chain, or continue it.
        let Some((wanted, slots)) = self.assignment.clone().zip(slots) else {
            let has_ended =
                |row: &ProtectedRevision| row.has_gap && self.progress == self.progress.ended();
            if !self.stored.as_ref().is_none_or(has_ended) {
                return Ok(vec![self.remove_protected_revision(now, &view)]);
            }
            self.settled = Some(view.applied().index);
            return Ok(Vec::new());
        };
        let mut visit =
            Visit { now, leader, state, view, wanted: &wanted, slots, actions: Vec::new() };
        if self.has_seen_other_history(leader) {
            visit.actions.push(Action::Leave(wanted.target.archive));
        }
        if self.broken.is_some() || !self.has_wanted_chain() {
            self.begin_chain(&mut visit);
        } else if let Some(plan) = self.progress.plan {
            self.upload_segment(&mut visit, plan);
        } else if self.pieces.planned_end().is_some() {
            self.read_piece(&mut visit);
        } else {
            self.upload_base(&mut visit);
            self.plan(&mut visit)?;
            self.summarize(&mut visit);
        }
        Ok(visit.actions)
    }

    /// The position up to which the store has all changes, in segments or in packs.
    fn stored_end(&self) -> Position {
        self.pieces.open().map_or(self.progress.uploaded, |open| open.end)
    }

    /// The position at the end of the upload that is planned or running.
    fn planned_end(&self) -> Option<Position> {
        self.progress.plan.map(|plan| plan.end).or(self.pieces.planned_end())
    }

    /// Whether the wall clock has jumped back, and no uploaded segment records that jump yet.
    fn has_new_clock_step(&self, leader: &Leader) -> bool {
        let Position { clock_step, seen_ms, .. } = self.stored_end();
        ClockStep::after(clock_step, seen_ms, leader.time_ms) != clock_step
    }

    fn read_row(&mut self, view: &View) -> Result<(), Error> {
        let row = ProtectedRevision::of(view)?;
        if row == self.stored {
            return Ok(());
        }
        let proposed = self.proposal.take().and_then(|(request, _)| request.protected_revision);
        let progress = row.as_ref().map(|row| row.progress.clone()).unwrap_or_default();
        if proposed.is_none_or(|own| own.progress != progress) {
            // The row is not from this stream: for example, a former leader has forwarded it. It may release the changes that an
            // upload of this stream was reading, so the failure of that upload does not break the chain.
            self.broken = None;
            self.cancel();
            // Treat an invalid row as empty progress. That belongs to no archive, so a new chain begins.
            let is_possible = |found: &Progress| {
                found.segments < u64::MAX / 2
                    && (found.base.map_or(0, |base| base.number)..=found.segments)
                        .contains(&found.summarized)
            };
            self.progress = Progress::decode(progress).ok().filter(is_possible).unwrap_or_default();
            let Progress { segments: segment, pieces, .. } = self.progress;
            self.inherited = Some(PlannedPieces { segment, pieces });
        }
        if row.as_ref().is_some_and(|row| row.has_gap) {
            self.broken =
                Some("the keyspace has forked, or has not protected all changes for the store");
        }
        self.stored = row;
        Ok(())
    }

    fn propose(&mut self, now: Duration, protected_revision: Option<ProtectedRevision>) -> Action {
        assert!(self.proposal.is_none(), "B1: each step waits for the last proposal");
        let expected_version = self.stored.as_ref().map_or(0, |row| row.version);
        let request = ProtectRequest { expected_version, protected_revision };
        self.proposal = Some((request.clone(), now));
        Action::Propose(request)
    }

    /// Proposes the row that ends the backup. The row is marked as having a gap, so the keyspace no longer protects any history.
    fn remove_protected_revision(&mut self, now: Duration, view: &View) -> Action {
        self.progress = self.progress.ended();
        let row = ProtectedRevision {
            keep_from: view.revision().0,
            progress: self.progress.encode_to_vec().into(),
            has_gap: true,
            ..ProtectedRevision::default()
        };
        self.propose(now, Some(row))
    }

    /// Returns `true` if the replicated row already has the current progress. Otherwise proposes the row, and returns `false`.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn store_progress(&mut self, visit: &mut Visit<'_>) -> bool {
        let uploaded = self.progress.uploaded;
        // broken ReleasesHistoryBeforeUpload: let uploaded = self.progress.plan.map_or(uploaded, |plan| plan.end);
        let row = Some(ProtectedRevision {
            version: self.stored.as_ref().map_or(0, |row| row.version),
            keep_from: if let Some(NextBase::Writing(revision)) = self.next_base {
                revision
            } else {
                uploaded.revision
            },
            journal_after: uploaded.index,
            backlog_bytes_max: visit.wanted.target.max_backlog_bytes,
            progress: self.progress.encode_to_vec().into(),
            has_gap: false,
        });
        let is_stored = row == self.stored;
        if !is_stored {
            visit.actions.push(self.propose(visit.now, row));
        }
        is_stored
    }

    fn next_nonce(&mut self, time_ms: u64) -> u64 {
        self.nonce = hash_u64(&[self.nonce, self.range.0, time_ms]);
        self.nonce
    }

    fn begin_chain(&mut self, visit: &mut Visit<'_>) {
        let time_ms = visit.leader.time_ms;
        let mut gap_ms = None;
        if let Some(reason) = self.broken.take()
            && self.has_wanted_chain()
        {
            visit.actions.push(Action::Log(reason));
            gap_ms = Some(time_ms);
        }
        self.cancel();
        let began_ms = time_ms.max(self.progress.chain.began_ms.saturating_add(1));
        self.progress = Progress {
            archive: visit.wanted.target.archive.0,
            epoch: visit.wanted.epoch,
            // This node's copy of the catalog may be older than the previous leader's, and the id of a chain must not decrease.
            chain: ChainId {
                recovery_epoch: visit.wanted.recovery_epoch.max(self.progress.chain.recovery_epoch),
                range: self.range.0,
                recoveries: visit.wanted.recoveries.max(self.progress.chain.recoveries),
                began_ms,
                nonce: self.next_nonce(time_ms),
            },
            // The revision 0 makes the keyspace protect all history from the log entry of this proposal on.
            uploaded: Position {
                index: visit.view.applied().index,
                seen_ms: began_ms,
                ..Position::default()
            },
            behind_since_ms: self.progress.behind_since_ms.or(Some(time_ms)),
            gap_ms,
            ..Progress::default()
        };
        self.store_progress(visit);
    }

    /// Schedules the next interval. Intervals begin at multiples of their length, so the streams of a shard wake up together, and their log
    /// entries share one sync.
    fn begin_interval(&mut self, now: Duration) {
        if let Some(wanted) = &self.assignment {
            self.plan_at = next_multiple(now, self.pace.of(wanted.target.interval));
        }
    }

    /// Advances the time up to which the chain is complete. The caller knows that the store has all changes of the leader's state.
    fn confirm(&mut self, leader: &Leader) {
        assert!(self.planned_end().is_none(), "B3: a stream confirms only what the store has");
        if let Some(closed_ms) =
            self.assignment.as_ref().and_then(|wanted| leader.closed_ms(wanted))
        {
            self.complete_ms = self.complete_ms.max(closed_ms);
        }
    }

    /// Plans a segment or a piece at the beginning of an interval with changes, and a segment as soon as a base may begin.
    fn plan(&mut self, visit: &mut Visit<'_>) -> Result<(), Error> {
        assert!(self.progress.plan.is_none(), "B1: a plan remains until its segment is stored");
        let begins_base = self.needs_base(visit)
            && self.background.is_ready(visit.now)
            && visit.slots.background.acquire(self.range);
        if !begins_base && visit.now < self.plan_at {
            return Ok(());
        }
        self.begin_interval(visit.now);
        // Segments are of no use before the first base.
        if !begins_base && self.progress.segments == 0 {
            return Ok(());
        }
        let stored = self.stored_end();
        let has_changes = visit.view.revision().0 > stored.revision
            || protected_revision::journal(&visit.view, stored.index)?.next().is_some();
        // Only a segment releases the history for which a compaction waits.
        let delays_compaction = visit.view.protected_from() < visit.view.compacted();
        let needs_segment = begins_base
            || self.description != self.progress.description
            || self.has_new_clock_step(visit.leader)
            || Role::of(&visit.view)? != stored.role()
            || (self.pieces.open().is_some() && (self.pieces.must_close() || delays_compaction));
        if begins_base {
            self.next_base = Some(NextBase::Planned(visit.view.clone()));
        }
        if has_changes || needs_segment {
            let end = position_after(stored, visit)?;
            self.planned_ms = Some(visit.leader.time_ms);
            let has_turn = has_changes
                && visit.slots.packer.take_turn(visit.now, visit.wanted.target.interval);
            if needs_segment || delays_compaction || has_turn || !self.plan_piece(visit, end) {
                self.progress.plan = Some(Plan { nonce: self.next_nonce(end.seen_ms), end });
                self.pieces.segment_planned();
            }
            self.progress.behind_since_ms.get_or_insert(if self.complete_ms > 0 {
                self.complete_ms
            } else {
                end.seen_ms
            });
            if self.progress.segments == 0 {
                self.progress.uploaded = end;
            }
        } else if self.progress.base.is_some() {
            self.progress.behind_since_ms = None;
            self.pace = Pace::default();
            self.confirm(visit.leader);
        }
        let has_work = self.planned_end().is_some()
            || self.uses_background()
            || self.needs_base(visit)
            || self.next_summary().is_some();
        if self.store_progress(visit) && !has_work {
            self.settled = Some(visit.view.applied().index);
        }
        Ok(())
    }

    fn directory(&self, visit: &Visit<'_>) -> Directory {
        assert!(self.broken.is_none(), "B1: a chain ends at a gap");
        assert!(self.has_wanted_chain(), "B1: a chain ends with its epoch and its archive");
        Directory::new(visit.wanted.target.archive, &visit.wanted.keyspace, self.progress.chain)
    }

    fn upload_segment(&mut self, visit: &mut Visit<'_>, Plan { nonce, end }: Plan) {
        assert!(self.proposal.is_none(), "B1: a plan is committed before its upload");
        if std::mem::take(&mut self.is_shared) {
            visit.actions.push(Action::Leave(visit.wanted.target.archive));
        }
        // While the store is down, an operator may raise the limit for the wait.
        if self
            .stored
            .as_ref()
            .is_some_and(|row| row.backlog_bytes_max != visit.wanted.target.max_backlog_bytes)
        {
            self.store_progress(visit);
        }
        if !self.segment.is_ready(visit.now) || !visit.slots.segments.acquire(self.range) {
            return;
        }
        let directory = self.directory(visit);
        let Progress { segments: number, uploaded, .. } = self.progress;
        let head = Head {
            name: directory.segment(number),
            number,
            previous: self.progress.hash.clone(),
            nonce,
            end,
            pieces: self.progress.pieces,
            description: (self.description != self.progress.description)
                .then(|| visit.wanted.description.clone()),
            ..Head::default()
        };
        let writer = Writer::new(&directory, head, &self.limits).with_version(visit.wanted.version);
        let keyspace = Keyspace { range: self.range, state: visit.state.clone() };
        let work =
            async move |io| Work::Segment(keyspace.write_segment(&io, writer, uploaded, end).await);
        visit.actions.push(self.segment.start(
            Purpose::Segment,
            &visit.wanted.target,
            Coroutine::new(SEGMENT_ATTEMPTS, work),
        ));
    }

    pub(crate) fn finish(&mut self, now: Duration, Finished(work): Finished, packer: &mut Packer) {
        let result = match work {
            Work::Piece(result) => return self.piece_read(now, result, packer),
            Work::Segment(result) => {
                assert!(self.is_uploading(), "B1: a cancelled upload does not count");
                let result = result.and_then(|head| self.check_own(head));
                self.is_shared = matches!(result, Err(BackupError::SharedArchive));
                self.segment.end(now, result.as_ref().err());
                if result.is_err() {
                    // Give up a planned base, because its view would pin a memtable for as long as the store is down.
                    self.next_base.take_if(|base| matches!(base, NextBase::Planned(_)));
                }
                result.map(|head| self.segment_uploaded(&head))
            }
            Work::Base(result) => {
                let is_protected = matches!(self.next_base, Some(NextBase::Writing(_)));
                assert!(is_protected, "B2: a keyspace keeps the revision of a base until its end");
                self.background.end(now, result.as_ref().err());
                self.next_base = None;
                result.map(|head| self.base_uploaded(&head))
            }
            // A failed check must not pause the uploads of its lane.
            Work::Check(time_ms, result) => {
                self.background.running = None;
                self.checked(time_ms, result)
            }
            Work::Summary(result) => {
                assert!(self.next_summary().is_some(), "B1: a summary covers stored segments");
                self.background.end(now, result.as_ref().err());
                result.map(|()| self.progress.summarized += summary::FANOUT)
            }
        };
        match result {
            Err(BackupError::State(Error::Compacted)) => {
                self.broken = Some("a range has not protected all changes for the store")
            }
            Err(error) if error.is_corruption() => {
                self.settled = None;
                self.broken = Some("an object of the chain is missing or corrupt")
            }
            _ => {}
        }
    }

    fn check_own(&self, head: Head) -> Result<Head, BackupError> {
        let is_own = self.progress.plan == Some(Plan { nonce: head.nonce, end: head.end })
            && head.previous == self.progress.hash;
        if is_own { Ok(head) } else { Err(BackupError::SharedArchive) }
    }

    fn segment_uploaded(&mut self, head: &Head) {
        if let Some(wanted) = &self.assignment {
            self.pace.observe(head.bytes, wanted.target.interval, &self.limits);
        }
        let progress = &mut self.progress;
        let plan = progress.plan.expect("a segment has a plan");
        progress.plan = None;
        progress.segments += 1;
        progress.pieces = 0;
        progress.hash = Bytes::copy_from_slice(&head.hash);
        progress.uploaded = plan.end;
        progress.later_bytes = progress.later_bytes.saturating_add(head.bytes);
        if let Some(description) = &head.description {
            progress.description = hash(description);
        }
        self.pieces.segment_uploaded(head.bytes);
        self.reach(plan.end);
        // Skip the summary of a block of large segments. Otherwise a coroutine would download the block, only to find it too large.
        if self.pace.is_fast()
            && self.background.running.is_none()
            && self.next_summary() == Some(head.number)
        {
            self.progress.summarized = head.number;
        }
    }

    /// Advances the complete time, now that the store has all changes up to `end`.
    fn reach(&mut self, end: Position) {
        // After a clock was far ahead, commit times stay in the future. The indexer ignores such times, so one busy keyspace would stop the
        // complete time of its whole archive. Use the wall-clock time of the plan instead.
        let present = |time_ms| {
            self.planned_ms.filter(|&wall_ms| is_future(time_ms, wall_ms)).unwrap_or(time_ms)
        };
        if self.progress.base.is_some() {
            self.progress.behind_since_ms = Some(present(end.seen_ms));
        }
        self.complete_ms = self.complete_ms.max(present(end.complete_ms));
    }

    /// Returns when [`Stream::reconcile`] must be called next. It must also be called when a coroutine has ended, and when the stream gets
    /// a slot.
    pub(crate) fn next_visit(&self, now: Duration) -> Option<Duration> {
        if self.proposal.is_some() {
            return Some(now + LOOK_AFTER);
        }
        // Visit at least once per interval, so that the stream notices a gap even while it waits for the store.
        let interval = next_multiple(now, self.pace.of(self.assignment.as_ref()?.target.interval));
        [self.plan_at, self.segment.paused_until, self.background.paused_until, interval]
            .into_iter()
            .filter(|&at| at > now)
            .min()
    }

    pub(crate) fn is_uploading(&self) -> bool {
        self.segment.running.is_some()
    }

    pub(crate) fn uses_background(&self) -> bool {
        self.background.running.is_some() || self.next_base.is_some()
    }

    /// Whether the range may hibernate with this applied index.
    pub(crate) fn is_settled_at(&self, index: u64) -> bool {
        self.settled.is_some_and(|settled| settled == index || self.assignment.is_none())
    }

    /// Returns how far the chain reaches, for the index. `None` until a segment of the assigned chain is uploaded.
    pub(crate) fn tip(&self) -> Option<Tip> {
        let Progress { chain, segments, base, .. } = self.progress;
        let wanted = self.assignment.as_ref()?;
        (self.has_wanted_chain() && segments > 0).then_some(Tip {
            keyspace: wanted.keyspace.clone(),
            has_commit_wait: wanted.has_commit_wait,
            chain,
            segments,
            base,
            complete_ms: self.complete_ms,
            open: self.pieces.open().cloned(),
            inherited: if has_packs(wanted) { self.inherited } else { None },
        })
    }

    pub(crate) fn status(&self, time_ms: u64) -> Status {
        let Progress { base, behind_since_ms, gap_ms, .. } = self.progress;
        let uploaded = self.stored_end();
        Status {
            epoch: self.assignment.as_ref().map(|wanted| wanted.epoch),
            age_ms: behind_since_ms.map_or(0, |since_ms| time_ms.saturating_sub(since_ms)),
            revision: (base.is_some() && self.has_wanted_chain()).then_some(uploaded.revision),
            error: (self.segment.error().or_else(|| self.background.error()))
                .or_else(|| self.evidence.failure()),
            is_failing: self.background.failures > 1,
            upload_ms: self.planned_end().map_or(0, |end| time_ms.saturating_sub(end.seen_ms)),
            gap_ms,
            checked_ms: self.evidence.held_ms,
            unreadable: self.evidence.failure(),
            has_future_times: is_future(uploaded.seen_ms, time_ms),
        }
    }
}

/// Whether all nodes can read packs.
fn has_packs(wanted: &Assignment) -> bool {
    wanted.version.version >= ClusterVersion::SECOND
}

/// Returns the position of the leader's current state, as the end of the segment that follows `earlier`.
fn position_after(
    earlier: Position,
    Visit { view, leader, wanted, .. }: &Visit<'_>,
) -> Result<Position, Error> {
    let commit_ms = times::latest(view)?;
    // The next change can have the same commit time as the last one, so that millisecond is not complete yet.
    let complete_ms = commit_ms.saturating_sub(1).max(leader.closed_ms(wanted).unwrap_or(0));
    let seen_ms = leader.time_ms.max(commit_ms).max(earlier.seen_ms);
    Ok(Position {
        revision: view.revision().0,
        index: view.applied().index,
        commit_ms,
        seen_ms,
        complete_ms,
        role: Role::of(view)?.into(),
        clock_step: ClockStep::after(earlier.clock_step, seen_ms, leader.time_ms),
    })
}

/// The first multiple of `interval` after `now`.
pub(crate) fn next_multiple(now: Duration, interval: Duration) -> Duration {
    let elapsed_ns = u64::try_from(now.as_nanos() % interval.as_nanos()).unwrap_or(0);
    now - Duration::from_nanos(elapsed_ns) + interval
}
