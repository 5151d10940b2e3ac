//! The state machine. The leader evaluates requests, and every member applies log entries.
//!
//! ```text
//!            request                             log entry
//!               |                                   |
//!     evaluate (leader only)                 apply (every member)
//!    view + overlay -> write batch ---> Raft ---> state; the leader removes the proposal from its overlay
//! ```
//!
//! A member is a follower until [`Machine::lead`], and again after [`Machine::follow`]. Only a leader evaluates
//! requests. All data that only a leader has (the overlay, the deadlines of leases) is in one value that is dropped
//! when its leadership ends.
//!
//! # Rules for the caller
//!
//! 1. Call `lead` only after an entry of this leader's term was applied. Before that, the state may lack committed
//!    writes of earlier leaders.
//! 2. Propose write batches to Raft immediately, in the order in which `evaluate` and `expire` have returned them. If
//!    Raft rejects the last n proposals, call [`Machine::retract`] before any other function.
//! 3. Send the response to a proposal when its entry is applied. Send the response to a read when all earlier proposals
//!    are applied, and when a leadership check that began after the evaluation has succeeded.
//! 4. Call `follow` as soon as the leadership ends. It is unknown whether requests without a response will be applied.
//!
//! Times are monotonic and relative to any fixed point. Only the deadlines of leases and the commit times depend on them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::Engine;
use mvcc::{AppliedMark, Batch, Commit, Revision, State, View};

use crate::admission::Refusal;
use crate::error::Error;
use crate::evaluate::{Evaluated, Evaluation};
use crate::keyspace;
use crate::kv::budget::Budget;
use crate::kv::draft::Draft;
use crate::kv::overlay::Overlay;
use crate::kv::tombstones::{self, Tombstones};
use crate::kv::write_batch::{MalformedWriteBatch, WriteBatch};
use crate::limits::Limits;
use crate::long::{Long, Running};
use crate::meta;
use crate::split::{self, Decision, DistributedTxn, Role, Scope, WriteId};
use crate::times::{CommitClock, Recorder, TimeSource};

/// The configuration of a state machine.
#[derive(Clone, Debug)]
pub struct Config {
    /// The ID of this member.
    pub member_id: u64,
    /// The limits for requests.
    pub limits: Limits,
    /// A random number from which the server derives the IDs of leases. It must differ on each member and after each
    /// start.
    pub seed: u64,
}

/// The result of applying an entry.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    /// The changes of users' keys, for watchers. [`View::previous`] returns the previous versions.
    pub commit: Option<Arc<Commit>>,
    /// The [commit time](crate::times), or 0 if the entry has none.
    pub time_ms: u64,
    /// The new compacted revision.
    pub compacted: Option<Revision>,
    /// Whether the entry has begun a corruption [`Check`](crate::Check), or has counted a hash for it.
    pub changes_check: bool,
    /// Whether the entry has changed users, roles, or whether authentication is enabled.
    pub changes_users: bool,
    /// Whether the entry had no effect because its write batch was evaluated in another term.
    pub stale: bool,
    /// In a data range: the decision of the sequencer, if the entry is a write.
    pub decision: Option<Decision>,
    /// In a sequencer: the data ranges whose rows have changed.
    pub ranges: Vec<split::RangeId>,
    /// In a sequencer: whether users, guards or alarms have changed, which concerns all data ranges.
    pub ends_epochs: bool,
    /// In a sequencer: the new layout.
    layout: Option<Arc<split::Layout>>,
    /// The revision that the leader has given to the write batch. It is provisional in a data range.
    proposed: Option<Revision>,
    /// Whether the entry contained a write batch.
    evaluated: bool,
    /// The id of the timeline, if the entry has set it.
    pub(crate) timeline: Option<u64>,
}

impl Applied {
    /// The number of changes of users' keys.
    #[must_use]
    pub fn changes(&self) -> usize {
        self.commit.as_ref().map_or(0, |commit| commit.changes.len())
    }

    fn with_changes_of(self, batch: &Batch) -> Self {
        let writes = |wanted: &[u8]| batch.meta.iter().any(|(key, _)| key == wanted);
        Self {
            commit: batch.commit.clone(),
            compacted: batch.compact,
            changes_check: batch.commit.is_none() && writes(meta::CHECK),
            changes_users: writes(meta::AUTH),
            timeline: crate::timelines::written_id(&batch.meta),
            ..self
        }
    }

    pub(crate) fn is_proposal(&self) -> bool {
        self.evaluated && !self.stale
    }
}

/// Where the revision of an entry comes from.
pub(crate) enum Numbering {
    /// The entry has the next one.
    SingleRange,
    /// The entry of a sequencer has the last of the revisions that it assigns.
    Sequencer,
    /// The sequencer decides on it. The view is the state before the entry.
    Data(Option<Decision>, View),
}

/// Converts a log entry to a batch for a state at the revision `newest`. `row` is part of the batch, even if the write
/// batch has no effect. The write batch may be empty. `decoded` is its content, if the caller knows it. `before` returns the state.
pub(crate) fn batch_of(
    (index, term): (u64, u64),
    write_batch: &Bytes,
    decoded: Option<WriteBatch>,
    row: Option<(Bytes, Option<Bytes>)>,
    (newest, numbering): (Revision, Numbering),
    before: impl FnOnce() -> View,
) -> Result<(Batch, Applied), MalformedWriteBatch> {
    let nothing =
        |row: Option<_>| Batch { index, term, meta: row.into_iter().collect(), ..Batch::default() };
    if write_batch.is_empty() {
        return Ok((nothing(row), Applied::default()));
    }
    if let Some(fork) = WriteBatch::of_fork(write_batch, before)? {
        let mut batch = fork.into_batch(index, term);
        batch.meta.extend(row);
        let applied = Applied::default().with_changes_of(&batch);
        return Ok((batch, applied));
    }
    let decode = || WriteBatch::decode(write_batch);
    debug_assert!(
        decoded.is_none() || decoded == decode().ok(),
        "followers apply the same changes"
    );
    let mut write_batch = decoded.map_or_else(decode, Ok)?;
    let stale = write_batch.term != term;
    if stale {
        let applied = Applied { stale: true, evaluated: true, ..Applied::default() };
        return Ok((nothing(row), applied));
    }
    let mut applied =
        Applied { proposed: write_batch.revision(), evaluated: true, ..Applied::default() };
    applied.time_ms = write_batch.time_ms;
    match &numbering {
        Numbering::SingleRange => {}
        Numbering::Sequencer => {
            applied.ranges =
                write_batch.rows.iter().filter_map(|row| split::rows::range_of(&row.0)).collect();
            applied.ends_epochs = write_batch.rows.iter().any(|row| meta::governs_writes(&row.0));
            let row = write_batch.rows.iter().find(|row| row.0 == split::rows::LAYOUT);
            let layout = row.and_then(|row| row.1.clone()).map(split::Layout::decode).transpose();
            applied.layout = layout
                .map_err(|error| MalformedWriteBatch::Encoding(error.to_string()))?
                .map(Arc::new);
        }
        Numbering::Data(decision, view) => {
            applied.decision = *decision;
            split::provisional::settle(&mut write_batch, *decision, view)?;
        }
    }
    write_batch.check(newest, !matches!(numbering, Numbering::SingleRange))?;
    let mut batch = write_batch.into_batch(index, term);
    batch.meta.extend(row);
    let applied = applied.with_changes_of(&batch);
    Ok((batch, applied))
}

/// Completes the result of [`batch_of`]. `before` returns the state before the entry.
pub(crate) fn add_journal(
    batch: &mut Batch,
    applied: &Applied,
    before: impl FnOnce() -> View,
) -> Result<(), MalformedWriteBatch> {
    crate::protected_revision::extend_batch(batch, applied, before)
        .map_err(|error| MalformedWriteBatch::Encoding(error.to_string()))
}

/// The result of [`Machine::expire`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Expired {
    /// The write batches to propose, each as its own entry.
    pub write_batches: Vec<Bytes>,
    /// A revocation that takes long; see [`Machine::begin_long`]. There are no write batches then.
    pub long: Option<Long>,
    /// In a sequencer: the revocations that need data ranges. A later call returns them again if they fail.
    pub coordinated: Vec<DistributedTxn>,
    /// The guarded locks whose old keys these operations delete, after a restore or a recovery.
    pub cleared_locks: Vec<Bytes>,
}

/// The state machine.
pub struct Machine<E: Engine> {
    pub(crate) state: State<E>,
    pub(crate) config: Config,
    pub(crate) size_bytes: u64,
    pub(crate) work_bytes: u64,
    pub(crate) leading: Option<Leading>,
    pub(crate) role: Role,
    pub(crate) time_source: TimeSource,
    pub(crate) timeline: Option<u64>,
    pub(crate) recoveries: u64,
    times: Recorder,
}

/// The data that only a leader has.
pub(crate) struct Leading {
    pub(crate) term: u64,
    pub(crate) overlay: Overlay,
    pub(crate) keyspace: keyspace::Leader,
    pub(crate) long: Option<Running>,
    pub(crate) clock: CommitClock,
    pub(crate) tombstones: Tombstones,
}

impl<E: Engine> Machine<E> {
    /// Creates a state machine for `state`. It starts as a follower.
    #[must_use]
    pub fn open(state: State<E>, config: Config) -> Self {
        Self {
            state,
            config,
            size_bytes: 0,
            work_bytes: 0,
            leading: None,
            role: Role::Whole,
            time_source: TimeSource::default(),
            timeline: None,
            recoveries: 0,
            times: Recorder::default(),
        }
    }

    /// The multi-version state, for reads, memtable flushes and snapshots.
    #[must_use]
    pub fn state(&self) -> &State<E> {
        &self.state
    }

    /// The multi-version state, for memtable flushes, or to replace it by a snapshot while the member is a follower. Do not
    /// apply batches to it directly.
    pub fn state_mut(&mut self) -> &mut State<E> {
        &mut self.state
    }

    /// The configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The applied state.
    #[must_use]
    pub fn view(&self) -> View {
        self.state.view()
    }

    /// The last applied entry.
    #[must_use]
    pub fn applied(&self) -> AppliedMark {
        self.state.applied()
    }

    /// The number of proposals that were evaluated but not applied yet.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.leading.as_ref().map_or(0, |leading| leading.overlay.len())
    }

    /// The size of their write batches, without the keys that a merge copies. The quota counts it in addition to the
    /// [size of the state](Machine::observe_size).
    #[must_use]
    pub fn in_flight_bytes(&self) -> u64 {
        self.leading.as_ref().map_or(0, |leading| leading.overlay.growth_bytes() as u64)
    }

    /// The work of all evaluations on this thread since the last call, as a number of bytes that they have read.
    pub fn take_work_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.work_bytes)
    }

    /// Updates the size of the state, for the quota.
    pub fn observe_size(&mut self, bytes: u64) {
        self.size_bytes = bytes;
    }

    /// Sets how many recoveries the keyspace has had, including one that forces this range now. A data range accepts no fencing token
    /// until its sequencer has bumped the revision for all of them.
    pub fn set_recoveries(&mut self, count: u64) {
        self.recoveries = count;
    }

    /// Replaces [`Limits::cluster_version`].
    #[inline]
    pub fn set_cluster_version(&mut self, version: cluster_version::ClusterVersion) {
        self.config.limits.cluster_version = version;
        if let Some(leading) = &mut self.leading {
            leading.overlay.cluster_version = version;
        }
    }

    /// Replaces [`Limits::quota_bytes`].
    pub fn set_quota(&mut self, bytes: Option<u64>) {
        self.config.limits.quota_bytes = bytes;
    }

    /// Limits the total length of the deleted keys that wait for garbage collection. Call it before each request that may delete any, and
    /// before [`Machine::expire`].
    pub fn limit_deletions(&mut self, bytes_max: Option<u64>) {
        let Some(leading) = &mut self.leading else { return };
        let waiting_bytes =
            leading.tombstones.observe(self.state.revision(), self.state.collected());
        self.config.limits.deleted_key_bytes_max =
            bytes_max.map(|max| max.saturating_sub(waiting_bytes));
    }

    /// When this leader has last refused a deletion, or has postponed the expiry of a lease, because of [that limit](Machine::limit_deletions).
    #[must_use]
    pub fn deletion_refused_at(&self) -> Option<Duration> {
        self.leading.as_ref()?.tombstones.refused_at
    }

    /// Makes this member the leader of `term`. It must have applied an entry of that term. Each lease gets its whole
    /// TTL again, plus the extension.
    ///
    /// # Errors
    /// If the leases cannot be read. The member remains a follower then.
    ///
    /// # Panics
    /// If an entry of a later term was applied already.
    pub fn lead(&mut self, now: Duration, term: u64) -> Result<(), Error> {
        assert!(self.state.applied().term <= term, "the leader has the highest term");
        let view = self.state.view();
        let (state, seed) = (Draft::new(&view, None), self.config.seed ^ term);
        let keyspace = keyspace::Leader::new(now, &state, seed, &self.config.limits)?;
        let clock = CommitClock::after(&view)?;
        if let Some(data) = self.data_range_mut() {
            data.lead(term);
        }
        self.leading = Some(Leading {
            term,
            overlay: Overlay::new(self.config.limits.cluster_version),
            keyspace,
            long: None,
            clock,
            tombstones: Tombstones::default(),
        });
        Ok(())
    }

    /// The leases with their deadlines, the earliest first. Only a leader has any.
    pub fn lease_deadlines(&self) -> impl Iterator<Item = (mvcc::LeaseId, Duration)> {
        self.leading.iter().flat_map(|leading| leading.keyspace.deadlines())
    }

    /// Gives a lease the deadline that it had under the previous leader, plus the extension for the time of the transfer. Call
    /// this directly after [`Machine::lead`].
    pub fn inherit_lease(&mut self, id: mvcc::LeaseId, deadline: Duration) {
        if let Some(leading) = &mut self.leading {
            leading
                .keyspace
                .shorten(id, deadline.saturating_add(self.config.limits.lease_extension));
        }
    }

    /// Makes this member a follower, and discards its proposals in flight.
    pub fn follow(&mut self) {
        self.leading = None;
    }

    /// Discards the last `count` proposals, because Raft has rejected them.
    ///
    /// # Panics
    /// If there are fewer proposals in flight.
    pub fn retract(&mut self, count: usize) {
        self.data_range_mut().into_iter().for_each(split::DataRange::retracted);
        let leading = self.leading.as_mut().expect("only a leader has proposals");
        for _ in 0..count {
            leading.overlay.retract();
            leading.keyspace.retract();
        }
    }

    /// Applies the write batch of the entry at `index`. If this member is the leader and the entry grants a lease, the
    /// time of the lease starts at `now`.
    ///
    /// # Errors
    /// If the write batch is invalid or does not fit this state. The member must stop.
    ///
    /// # Panics
    /// If the index was applied before, or if the entry is not the oldest proposal of this leader.
    pub fn apply(
        &mut self,
        now: Duration,
        index: u64,
        term: u64,
        write_batch: &Bytes,
    ) -> Result<Applied, MalformedWriteBatch> {
        self.apply_with(now, index, term, write_batch, None).inspect(|_| self.state.publish())
    }

    /// Like [`Machine::apply`], and also writes a row of the caller atomically, even if the write batch has no effect.
    /// The key of the row must not belong to the state machine. The write batch may be empty.
    ///
    /// The caller must [publish](mvcc::State::publish) the state after the last of its entries.
    ///
    /// # Errors
    /// See [`Machine::apply`].
    ///
    /// # Panics
    /// See [`Machine::apply`].
    pub fn apply_with(
        &mut self,
        now: Duration,
        index: u64,
        term: u64,
        write_batch: &Bytes,
        row: Option<(Bytes, Option<Bytes>)>,
    ) -> Result<Applied, MalformedWriteBatch> {
        let decoded = self.take_decoded(term, write_batch);
        let (mut batch, applied) = batch_of(
            (index, term),
            write_batch,
            decoded,
            row,
            (self.state.revision(), self.numbering(index, term)),
            || self.state.view(),
        )?;
        self.timeline = applied.timeline.or(self.timeline);
        self.times
            .record(&mut batch, applied.time_ms, self.state.revision(), || self.state.view())?;
        add_journal(&mut batch, &applied, || self.state.view())?;
        self.state.apply_unpublished(batch);
        if applied.is_proposal() {
            self.entry_applied(now, term, &applied);
        }
        Ok(applied)
    }

    /// The id of the stored [timeline](crate::timelines), if there is one. A new or replaced state needs [`Machine::read_role`] first.
    #[must_use]
    pub fn timeline(&self) -> Option<u64> {
        self.timeline
    }

    pub(crate) fn numbering(&mut self, index: u64, term: u64) -> Numbering {
        match &mut self.role {
            Role::Whole => Numbering::SingleRange,
            Role::Sequencer(_) => Numbering::Sequencer,
            Role::Data(data) => {
                Numbering::Data(data.take_decision(WriteId { term, index }), self.state.view())
            }
        }
    }

    /// The content of an entry that this leader has proposed.
    pub(crate) fn take_decoded(&mut self, term: u64, payload: &Bytes) -> Option<WriteBatch> {
        let leading = self.leading.as_mut().filter(|leading| leading.term == term)?;
        leading.overlay.take_decoded(payload)
    }

    /// Updates what is kept apart from the state. If this member is the leader of `term`, the entry is its oldest proposal.
    pub(crate) fn entry_applied(&mut self, now: Duration, term: u64, applied: &Applied) {
        if let Some(layout) = &applied.layout {
            self.role = Role::Sequencer(Arc::clone(layout));
        }
        let numbered = applied.decision.and(applied.proposed).zip(applied.commit.as_ref());
        if let (Role::Data(data), Some((provisional, commit))) = (&mut self.role, numbered) {
            data.numbered(
                term,
                provisional,
                commit.revision,
                self.config.limits.max_proposals_in_flight,
            );
        }
        if let Some(leading) = self.leading.as_mut().filter(|leading| leading.term == term) {
            leading.overlay.applied(applied.proposed);
            if let Some((provisional, commit)) = numbered.filter(|_| leading.overlay.len() > 0) {
                leading.overlay.renumber(provisional, commit);
            }
            leading.keyspace.applied(now);
        }
    }

    /// Counts the entry at `index` as applied, although it contains nothing for the state machine.
    ///
    /// # Panics
    /// If the index was applied before.
    pub fn skip(&mut self, index: u64, term: u64) {
        self.state.apply(Batch { index, term, ..Batch::default() });
    }

    /// The time at which [`Machine::expire`] must be called next. `None` if nothing can expire, or if the maximum
    /// number of proposals is in flight, so that an entry must be applied first.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let leading = self.leading.as_ref()?;
        if leading.overlay.len() >= self.config.limits.max_proposals_in_flight {
            return None;
        }
        leading
            .keyspace
            .next_deadline()
            .into_iter()
            .chain(leading.keyspace.clearing.next_deadline())
            .min()
    }

    /// On a leader: when the next lease is due for its revocation. That is in the past while expiries lag.
    #[must_use]
    pub fn next_expiry(&self) -> Option<Duration> {
        self.leading.as_ref()?.keyspace.next_expiry()
    }

    /// Returns write batches that revoke expired leases, or that delete the keys of locks with invalid [tokens](crate::guards::token_floor).
    ///
    /// One call revokes at most [`Limits::max_expiries_at_once`] leases, and stops earlier when its write batches reach
    /// [`Limits::write_batch_bytes_max`] or when it has used the budget of a request. Call it again while
    /// [`Machine::next_deadline`] has passed. A lease that needs more is returned as a long-running operation.
    ///
    /// # Errors
    /// If the first lease cannot be read. An error for a later lease is returned by the next call.
    pub fn expire(&mut self, now: Duration) -> Result<Expired, Error> {
        let mut expired = self.clear_locks(now)?;
        if !expired.cleared_locks.is_empty() {
            return Ok(expired);
        }
        let limits = &self.config.limits;
        let view = self.state.view();
        let Some(leading) = &mut self.leading else { return Ok(expired) };
        leading.keyspace.add_missing_deadlines(now, &Draft::new(&view, None), limits)?;
        leading.pause_expiries_if_frozen(now, &view)?;
        if leading.keyspace.next_expired(now).is_some()
            && leading.clock.read(&self.time_source, now).is_err()
        {
            leading.keyspace.pause_expiries(now);
        }
        let mut bytes = 0;
        // A sequencer has no keys, so none of its revocations takes long.
        let budget = (!matches!(self.role, Role::Sequencer(_))).then(|| Budget::new(limits));
        while expired.write_batches.len() + expired.coordinated.len() < limits.max_expiries_at_once
            && bytes < limits.write_batch_bytes_max
            && leading.overlay.len() < limits.max_proposals_in_flight
            && let Some(id) = leading.keyspace.next_expired(now)
        {
            if let Role::Sequencer(layout) = &self.role {
                match DistributedTxn::of_expiry(
                    &Draft::new(&view, Some(&leading.overlay)),
                    layout,
                    id,
                ) {
                    Ok(None) => {}
                    Ok(Some(work)) => {
                        leading.keyspace.check_at(id, now + keyspace::RECHECK_AFTER);
                        expired.coordinated.push(work);
                        continue;
                    }
                    Err(error) if expired == Expired::default() => return Err(error),
                    Err(_) => break,
                }
            }
            let evaluation = Evaluation {
                view: &view,
                scope: &Scope::Local,
                overlay: Some(&leading.overlay),
                budget: budget.as_ref(),
                term: leading.term,
                revision: leading.next_revision(&view),
                config: &self.config,
                size_bytes: self.size_bytes,
                stamp: leading.clock.read(&self.time_source, now),
            };
            match evaluation.expiry(id) {
                _ if budget.as_ref().is_some_and(Budget::is_exhausted) => {
                    expired.long = expired.write_batches.is_empty().then_some(Long::End(id));
                    break;
                }
                Ok(outcome) => {
                    let Evaluated::Propose { write_batch, .. } =
                        leading.conclude(now, &mut self.role, Ok(outcome), Overlay::push)
                    else {
                        unreachable!("a revocation removes the row of its lease")
                    };
                    bytes += write_batch.len();
                    expired.write_batches.push(write_batch);
                }
                // The lease was revoked while its grant was in flight, and the revocation was not applied yet.
                Err(Refusal::InState(Error::LeaseNotFound)) => leading.keyspace.postpone(now, id),
                Err(Refusal::NoFreeSpaceForDeletion(_)) => {
                    leading.tombstones.refused_at = Some(now);
                    leading.keyspace.check_at(id, now + tombstones::RETRY_EXPIRY_AFTER);
                }
                Err(Refusal::InState(error)) if expired.write_batches.is_empty() => {
                    return Err(error);
                }
                Err(_) => break,
            }
        }
        Ok(expired)
    }

    /// Whether the keyspace has any lease or any lock to clear, so that it needs a leader even without requests.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn has_expiries(&self) -> Result<bool, Error> {
        let view = self.state.view();
        let state = Draft::new(&view, None);
        let has_leases = state.meta_rows(meta::LEASES)?.next().transpose()?.is_some();
        Ok(has_leases || !crate::guards::floor::uncleared_locks(&state)?.is_empty())
    }
}

impl Leading {
    /// The revision of the next write in *single-range mode*: the log of this range assigns the revisions, without gaps.
    pub(crate) fn next_revision(&self, view: &View) -> Revision {
        self.overlay.revision().unwrap_or_else(|| view.revision()).next()
    }

    /// As in etcd, no lease expires under the alarm `CORRUPT`. A standby cluster relies on that while it takes over.
    fn pause_expiries_if_frozen(&mut self, now: Duration, view: &View) -> Result<(), Error> {
        if self.keyspace.next_expired(now).is_some()
            && keyspace::alarm::active(&Draft::new(view, Some(&self.overlay)))?.corrupt
        {
            self.keyspace.pause_expiries(now);
        }
        Ok(())
    }

    /// A draft for a proposal of the leader itself.
    pub(crate) fn draft<'a>(&'a self, view: &'a View, limits: &Limits) -> Draft<'a> {
        Draft::new(view, Some(&self.overlay)).writing_at(self.next_revision(view), limits)
    }

    /// Adds a proposal of the leader itself to those in flight, and returns the payload of its log entry.
    pub(crate) fn propose(&mut self, write_batch: WriteBatch) -> Bytes {
        assert_eq!(write_batch.term, self.term, "this leader has built the write batch");
        self.keyspace.proposed(&write_batch, None);
        self.overlay.push(write_batch)
    }
}
