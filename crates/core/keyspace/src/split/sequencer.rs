//! The decisions of the sequencer: which writes take effect, and in which order (W1 to W3, W8, T4, T5).
//!
//! The sequencer is at revision 40, range A in epoch 3 and range B in epoch 1. Lease 9 was just revoked. One entry decides these reports:
//!
//! | write | epoch | assumes | decision |
//! |---|---|---|---|
//! | A 7: a put | 3 | | revision 41 |
//! | A 8: a put with a lease | 3 | lease 9 exists | aborted; A is now in epoch 4 |
//! | A 9: a put | 3 | | aborted, because it may have seen write 8 |
//! | B 5: a failed compare | 1 | | takes effect at revision 41 |
//! | B 6: an intent | 1 | | waits for the other intents of its attempt, and so does B 7 |
//!
//! INVARIANT: The sequencer decides the writes of a range in the order of their log, each exactly once.
//!
//! INVARIANT: Each entry fits into the log, whatever the ranges have committed. It ends at [`ENTRY_BYTES`], and its last decision adds
//! at most one row for each of [`LEASES_MAX`] leases, and one for each range.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::Engine;
use mvcc::{Commit, LeaseId, Revision};
use prost::Message as _;
use proto::etcdserverpb::{AlarmType, LeaseTimeToLiveRequest};

use super::RangeId;
use super::Reports;
use super::coordinator::Committing;
use super::messages::{AttemptId, LeaseWork, ReportedWrite, Summary};
use super::transaction::{Accepted, LEASES_MAX, Purpose};
use super::{
    Coordinator, Decision, DistributedTxn, Layout, LayoutChange, LeasedRanges, RangeRow, Role,
    Totals, rows,
};
use crate::error::Error;
use crate::guards::floor;
use crate::keyspace::{self, LeaseEvent, alarm, check, lease};
use crate::kv::draft::Draft;
use crate::kv::write_batch::WriteBatch;
use crate::machine::Machine;
use crate::timelines::Fork;
use crate::{Command, Request, meta, restore, times};

/// An entry ends when it has this many decisions and checks of leases.
const WORK_MAX: usize = 4096;
/// This many spans in the [`LeasedRanges`] of a lease count as one decision.
const SPANS_PER_WORK: usize = 4;
/// An entry also ends when its rows have this size.
const ENTRY_BYTES: usize = 1 << 20;

/// The row of a range before an entry, and after its decisions so far.
struct RowChange {
    before: RangeRow,
    after: RangeRow,
}

/// Builds one entry of the sequencer.
struct EntryBuilder<'a, C> {
    now: Duration,
    member_id: u64,
    /// The state after the proposals in flight. It gets `revision`, `totals` and `rows` only at the end, because most decisions change them.
    draft: Draft<'a>,
    leases: &'a mut keyspace::Leader,
    reports: &'a mut Reports,
    coordinator: &'a mut Coordinator<C>,
    revision: Revision,
    totals: Totals,
    rows: BTreeMap<RangeId, RowChange>,
    /// Counts towards [`WORK_MAX`].
    work: usize,
    /// The size of the rows that the entry has written or may write.
    bytes: usize,
    /// The lease that the entry revokes. The revocation ends the entry, because later decisions would still see the lease.
    revoked: Option<LeaseId>,
    /// The revision at which the entry compacts. This also ends the entry.
    compact: Option<Revision>,
}

impl<E: Engine> Machine<E> {
    /// On the leader of a sequencer: decides reported writes, and returns the write batch to propose, if there is one. Call it
    /// again while there are [updates](Reports::has_updates).
    ///
    /// # Errors
    /// If this replica does not lead, cannot read its state, or has a [`Machine::clock_refusal`].
    pub fn decide<C>(
        &mut self,
        now: Duration,
        reports: &mut Reports,
        coordinator: &mut Coordinator<C>,
    ) -> Result<Option<Bytes>, Error> {
        let view = self.state.view();
        let leading = self.leading.as_mut().ok_or(Error::NotLeader)?;
        let draft = Draft::new(&view, Some(&leading.overlay));
        let totals = rows::read(&draft, rows::TOTALS)?;
        reports.set_layout(reports.layout().latest(&draft, &totals)?);
        let mut entry = EntryBuilder {
            now,
            member_id: self.config.member_id,
            revision: draft.base(),
            draft,
            leases: &mut leading.keyspace,
            reports,
            coordinator,
            totals,
            rows: BTreeMap::new(),
            work: 0,
            bytes: 0,
            revoked: None,
            compact: None,
        };
        entry.fill()?;
        let event = entry.revoked.map(LeaseEvent::Revoked);
        let Some(mut write_batch) = entry.finish(leading.term, totals)? else { return Ok(None) };
        times::stamp(&mut write_batch, &leading.clock.read(&self.time_source, now))?;
        leading.keyspace.proposed(&write_batch, event);
        Ok(Some(leading.overlay.push(write_batch)))
    }

    /// On the leader of a sequencer: returns the transaction that must follow `count` recoveries of the keyspace, unless it has run
    /// already. The transaction forks the keyspace above the revision of every range.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn after_recoveries(
        &self,
        count: u64,
        fork: Fork,
    ) -> Result<Option<DistributedTxn>, Error> {
        let (Role::Sequencer(layout), Some(leading)) = (&self.role, &self.leading) else {
            return Ok(None);
        };
        let view = self.view();
        let draft = Draft::new(&view, Some(&leading.overlay));
        if rows::read::<Totals>(&draft, rows::TOTALS)?.recoveries >= count {
            return Ok(None);
        }
        DistributedTxn::new(
            &draft,
            layout,
            Purpose::Recovery(count, fork),
            None,
            LeaseWork::default(),
        )
    }

    /// On the leader of a sequencer: returns the transaction for a split or for the next step of a merge. Returns `None` if the sequencer
    /// has decided on the change already, or if the change does not fit the layout.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn change_layout(&self, change: &LayoutChange) -> Result<Option<DistributedTxn>, Error> {
        let (Role::Sequencer(layout), Some(leading)) = (&self.role, &self.leading) else {
            return Ok(None);
        };
        let view = self.view();
        let draft = Draft::new(&view, Some(&leading.overlay));
        if rows::read::<Totals>(&draft, rows::TOTALS)?.last_change >= change.number {
            return Ok(None);
        }
        let Some(after) = layout.after(change) else { return Ok(None) };
        DistributedTxn::new(
            &draft,
            layout,
            Purpose::SplitOrMerge(change.clone(), after.into()),
            None,
            LeaseWork::default(),
        )
    }
}

/// Ends the epochs of all ranges if a request changes users, guards or alarms (W2).
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn end_epochs(draft: &mut Draft<'_>) -> Result<(), Error> {
    // broken KeepsEpochAfterChangeOfUsers: return Ok(());
    if draft.written_rows().any(|key| meta::governs_writes(key)) {
        let totals: Totals = rows::read(draft, rows::TOTALS)?;
        set(draft, rows::totals_row(&Totals { epoch: totals.epoch + 1, ..totals }));
    }
    Ok(())
}

/// Whether these writes attach keys to so few leases that one entry can update the rows of all of them. No leader admits a request with
/// more leases, but the sequencer does not rely on that.
fn attaches_few<'a>(writes: impl IntoIterator<Item = &'a ReportedWrite>) -> bool {
    let leases = writes.into_iter().flat_map(|write| &write.summary.attaches);
    leases.collect::<BTreeSet<_>>().len() <= LEASES_MAX
}

fn set(draft: &mut Draft<'_>, (key, value): restore::Row) {
    draft.set(key, Some(value));
}

impl<C> EntryBuilder<'_, C> {
    /// Adds decisions until the entry is full, or no range has more.
    fn fill(&mut self) -> Result<(), Error> {
        if let Some(restored) = self.reports.take_restored_layout()
            && restored.replaces == self.totals.layout_version
        {
            self.set_layout(restored.layout)?;
            self.totals.last_change = restored.last_change;
        }
        if let Some((count, fork)) = self.reports.take_announcement()
            && count > self.totals.bumped_recoveries()
        {
            self.totals.announced_recoveries = count;
            self.fork(fork)?;
        }
        while !self.is_full() {
            // The end of an attempt unblocks the writes behind its intents.
            for range in self.coordinator.take_released_ranges() {
                self.reports.mark_due(range);
            }
            let Some(range) = self.reports.take_due_range() else { break };
            self.decide_range(range)?;
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.work >= WORK_MAX
            || self.bytes >= ENTRY_BYTES
            || self.revoked.is_some()
            || self.compact.is_some()
    }

    /// Decides the writes of a range in order, up to a gap or an intent.
    fn decide_range(&mut self, range: RangeId) -> Result<(), Error> {
        while let Some(write) = self.next_write(range)? {
            if self.is_full() {
                self.reports.mark_due(range);
                break;
            }
            if let Some(attempt) = write.summary.attempt {
                let committing = self.coordinator.committing(attempt);
                if committing.is_some_and(|known| known.txn.ranges.contains_key(&range)) {
                    return self.decide_attempt(attempt);
                }
                // The coordinator has given up this attempt, or an earlier leader has begun it (T4).
                self.abort_write(range, &write)?;
            } else if attaches_few([&write]) && self.is_valid(range, &write)? {
                self.accept(&[(range, write)])?;
            } else {
                self.abort_write(range, &write)?;
            }
        }
        Ok(())
    }

    /// The next undecided write run of a range, if it was reported.
    fn next_write(&mut self, range: RangeId) -> Result<Option<ReportedWrite>, Error> {
        self.take_reported_state(range)?;
        let decided = self.row(range)?.decided;
        Ok(self.reports.write_after(range, decided))
    }

    /// Whether the sequencer still has the state that the leader of a range has assumed (W1, W3).
    #[cfg_attr(feature = "broken", broken::variants)]
    fn is_valid(&mut self, range: RangeId, write: &ReportedWrite) -> Result<bool, Error> {
        let Summary { assumed, checked_leases, epoch, .. } = &write.summary;
        self.work += assumed.leases.len() + checked_leases.len();

        // A key with a revoked lease would never expire.
        let mut has_leases = true;
        for (&id, &exists) in &assumed.leases {
            has_leases &= lease::find(&self.draft, LeaseId(id))?.is_some() == exists;
        }
        // broken TrustsAssumedLeases: let has_leases = true;

        // Another range may have attached a key for which the caller has no permission.
        let leased_ranges = self.reports.layout().leased_ranges(&self.draft, checked_leases)?;
        let is_only_leased_range = leased_ranges.iter().all(|&id| id == range);
        // broken TrustsPermissionOfOneRange: let is_only_leased_range = true;

        // If the leader has treated a revision as a future one, that revision must still not exist.
        let is_early = assumed.revision_max.is_none_or(|max| self.revision.0 <= max);
        // broken TrustsAssumedFuture: let is_early = true;

        // A revision that the leader has read must not be compacted by now.
        let has_history = match assumed.compacted_max {
            Some(max) => self.draft.compact_mark()? <= max,
            None => true,
        };
        // broken TrustsAssumedHistory: let has_history = true;

        // The epoch covers all other assumptions: users, guards, alarms, the span, and the earlier writes that this write has seen.
        let is_current = *epoch == self.epoch(range)? && !write.follows_aborted;
        Ok(is_current && has_leases && is_only_leased_range && is_early && has_history)
    }

    /// Lets one write run take effect, or all intents of an attempt together.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn accept(&mut self, writes: &[(RangeId, ReportedWrite)]) -> Result<(), Error> {
        for (range, write) in writes {
            assert_eq!(write.summary.epoch, self.epoch(*range)?, "W2: no write outlives its epoch");
        }
        let base = self.revision;
        let mut attached = BTreeMap::<LeaseId, Vec<RangeId>>::new();
        for (range, write @ ReportedWrite { summary, more, .. }) in writes {
            assert!(
                *more == 0 || writes.len() == 1,
                "T1: the intents of an attempt share a revision"
            );
            let row = self.record(*range, write, Decision::After(base))?;
            if summary.changes_keys {
                let last = Revision(base.next().0 + i64::from(*more));
                // broken GivesWriteRunOneRevision: let last = base.next();
                row.revision = last.0;
                self.revision = last;
            }
            for &lease in &summary.attaches {
                attached.entry(LeaseId(lease)).or_default().push(*range);
            }
            if summary.exceeds_quota && !alarm::active(&self.draft)?.no_space {
                alarm::activate(&mut self.draft, self.member_id, AlarmType::Nospace as i32)?;
                self.totals.epoch += 1;
            }
        }
        assert!(
            attached.len() <= LEASES_MAX,
            "W3: one entry can record all new ranges with leased keys"
        );
        for (lease, ranges) in attached {
            self.add_leased_ranges(lease, &ranges)?;
        }
        Ok(())
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn abort_write(&mut self, range: RangeId, write: &ReportedWrite) -> Result<(), Error> {
        // Later writes of this epoch may have seen the changes, so they must be aborted, too (W2). The end of the epoch does that.
        let ends_epoch = (write.summary.changes_keys || write.follows_aborted)
            && write.summary.epoch == self.epoch(range)?;
        // broken KeepsEpochAfterAbortedWrite: let ends_epoch = false;
        // broken KeepsForgottenEpoch: let ends_epoch = ends_epoch && !write.follows_aborted;
        let row = self.record(range, write, Decision::Aborted)?;
        if ends_epoch {
            row.epoch += 1;
        }
        Ok(())
    }

    /// Adds a decision to the row of its range, in which the replicas of that range find it.
    fn record(
        &mut self,
        range: RangeId,
        write_run: &ReportedWrite,
        decision: Decision,
    ) -> Result<&mut RangeRow, Error> {
        self.work += 1;
        let row = self.row(range)?;
        assert!(
            write_run.id > row.decided,
            "W8: the sequencer decides the writes of a range in order, each once"
        );
        row.decided = write_run.last();
        row.unrecorded.push_write_run(
            write_run.id,
            write_run.more,
            decision,
            write_run.summary.changes_keys,
        );
        Ok(row)
    }

    /// Accepts or ends an attempt, if each of its intents is the next undecided write of its range. The coordinator then releases the
    /// ranges.
    fn decide_attempt(&mut self, attempt: AttemptId) -> Result<(), Error> {
        let Some(intents) = self.next_intents(attempt)? else { return Ok(()) };

        // If the attempt ends here, its intents belong to an unknown attempt, and `decide_range` aborts them.
        if !self.is_still_admitted(attempt)? {
            if let Some(lease) = self.committing(attempt).txn.leases.revokes {
                // An expiry has no client that would retry it.
                self.leases.check_at(LeaseId(lease), self.now);
            }
            self.coordinator.readmit(attempt);
            return Ok(());
        }
        let fits = attaches_few(intents.iter().map(|(_, intent)| intent));
        for (range, intent) in &intents {
            if !fits || !self.is_valid(*range, intent)? {
                self.coordinator.abort(self.now, attempt);
                return Ok(());
            }
        }
        self.accept_attempt(attempt, &intents)
    }

    fn committing(&self, attempt: AttemptId) -> Committing<'_> {
        self.coordinator.committing(attempt).expect("T4: the sequencer accepts only known attempts")
    }

    /// The intents of an attempt, if each is the next undecided write of its range.
    fn next_intents(
        &mut self,
        attempt: AttemptId,
    ) -> Result<Option<Vec<(RangeId, ReportedWrite)>>, Error> {
        let ranges = self.committing(attempt).txn.ranges.keys().copied();
        // This runs for each arriving intent. So the first check reads no rows, and begins with the ranges that were asked last.
        if !ranges.clone().rev().all(|range| self.reports.has_writes(range)) {
            return Ok(None);
        }
        let mut intents = Vec::new();
        for range in ranges.collect::<Vec<_>>() {
            match self.next_write(range)? {
                Some(write) if write.summary.attempt == Some(attempt) => {
                    intents.push((range, write))
                }
                _ => return Ok(None),
            }
        }
        Ok(Some(intents))
    }

    /// Whether users, alarms and leases still permit a transaction, and it still has all ranges that it needs (T5).
    #[cfg_attr(feature = "broken", broken::variants)]
    fn is_still_admitted(&self, attempt: AttemptId) -> Result<bool, Error> {
        let txn = self.committing(attempt).txn;
        if let Some(id) = txn.leases.revokes.or(txn.leases.lists).map(LeaseId) {
            let is_renewed =
                txn.is_expiry() && self.leases.left(id, self.now) != Some(Duration::ZERO);
            // broken ExpiresRenewedLease: let is_renewed = false;
            if is_renewed || lease::find(&self.draft, id)?.is_none() {
                return Ok(false);
            }
        }
        // Other transactions survive a new layout, unless it ends the epoch of one of their ranges.
        if txn.changes_layout() && txn.layout.version != self.totals.layout_version {
            return Ok(false);
        }
        // A range that has attached a key since the admission has no intent, so a revocation would leave this key behind.
        let leased_ranges = txn.leases.leased_ranges(&self.draft, self.reports.layout())?;
        let has_leased_ranges = leased_ranges.iter().all(|id| txn.ranges.contains_key(id));
        // broken IgnoresNewLeasedRanges: let has_leased_ranges = true;
        Ok(has_leased_ranges && txn.epoch == self.totals.epoch)
    }

    /// Accepts the intents of an attempt, and adds what its transaction does in the sequencer.
    fn accept_attempt(
        &mut self,
        attempt: AttemptId,
        intents: &[(RangeId, ReportedWrite)],
    ) -> Result<(), Error> {
        let base = self.revision;
        self.accept(intents)?;
        let mut accepted = Accepted { base, revision: self.revision, lease: None };

        let Committing { txn, succeeds, continues_merge } =
            self.coordinator.committing(attempt).expect("the attempt has not ended");
        assert_eq!(
            intents.len(),
            txn.ranges.len(),
            "T1: each range of a transaction has an intent"
        );
        if let Some(id) = txn.leases.lists {
            let left = self.leases.left(LeaseId(id), self.now);
            let request = LeaseTimeToLiveRequest { id, keys: false };
            accepted.lease = Some(lease::time_to_live(&self.draft, request, left)?);
        }
        if succeeds && let Some(id) = txn.leases.revokes {
            assert!(self.revoked.is_none(), "T5: a lease ends in the entry that deletes its keys");
            self.revoked = Some(LeaseId(id));
        }
        match &txn.purpose {
            Purpose::Recovery(count, fork) => {
                // All ranges have reported their revisions with their intents, so the bump begins above each of them.
                self.totals.recoveries = *count;
                let fork = *fork;
                self.fork(fork)?;
            }
            // The left range only stages keys, so the layout remains (P7).
            Purpose::SplitOrMerge(..) if continues_merge => {}
            Purpose::SplitOrMerge(change, after) => {
                let expected = if change.is_merge { 2 } else { 1 };
                let is_complete = !succeeds || intents.len() == expected;
                assert!(is_complete, "P3, P6: a split has one intent, and a merge two");
                // The number also records a refusal, so that no leader tries this change again.
                self.totals.last_change = change.number;
                if succeeds {
                    self.set_layout(Layout::clone(after))?;
                }
            }
            Purpose::Request(Command { request: Request::ClearLock(lock), .. }) if succeeds => {
                floor::mark_cleared(&mut self.draft, lock)?;
                // The row may be large, so this ends the entry.
                self.work += WORK_MAX;
            }
            Purpose::Request(_) | Purpose::Permission(_) | Purpose::Expiry(_) => {}
        }
        self.coordinator.accept(attempt, accepted);
        Ok(())
    }

    /// Skips the revisions that a recovery may have lost, and compacts. This ends the entry, and all watches.
    fn fork(&mut self, fork: Fork) -> Result<(), Error> {
        assert!(fork.bump.is_none(), "a recovery always bumps the revision");
        self.revision = fork.write_rows(&mut self.draft, self.revision)?;
        self.compact = Some(self.revision);
        // Writes in flight were checked against the old token floor (G4).
        self.totals.epoch += 1;
        Ok(())
    }

    /// The row of a range after the decisions so far.
    fn row(&mut self, range: RangeId) -> Result<&mut RangeRow, Error> {
        let change = match self.rows.entry(range) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(vacant) => {
                let row: RangeRow = rows::read(&self.draft, &rows::range_key(range))?;
                self.bytes += row.encoded_len();
                vacant.insert(RowChange { before: row.clone(), after: row })
            }
        };
        Ok(&mut change.after)
    }

    fn epoch(&mut self, range: RangeId) -> Result<u64, Error> {
        let totals = self.totals;
        Ok(self.row(range)?.epoch_with(&totals))
    }

    /// Copies the last reported state of a range into its row and the totals.
    fn take_reported_state(&mut self, range: RangeId) -> Result<(), Error> {
        let Some(state) = self.reports.take_state(range) else { return Ok(()) };
        let row = self.row(range)?;
        let before = std::mem::replace(row, row.updated(&state));
        let Totals { size_bytes, keys, .. } = &mut self.totals;
        *size_bytes = size_bytes.saturating_sub(before.size_bytes).saturating_add(state.size_bytes);
        *keys = keys.saturating_sub(before.keys).saturating_add(state.keys);
        // A range is ahead only if a recovery has lost decisions. The sequencer must not use their revisions again.
        self.revision = self.revision.max(Revision(state.revision));
        if state.is_unclear != before.is_unclear {
            self.update_corruption_alarm()?;
        }
        Ok(())
    }

    /// Activates the alarm `CORRUPT` if any range has differing replicas without a majority, and deactivates it otherwise.
    fn update_corruption_alarm(&mut self) -> Result<(), Error> {
        let mut is_any_unclear = false;
        for range in Arc::clone(self.reports.layout()).ranges() {
            is_any_unclear |= self.row(range.id())?.is_unclear;
        }
        if is_any_unclear {
            alarm::activate(&mut self.draft, check::NO_MEMBER, AlarmType::Corrupt as i32)?;
        } else {
            alarm::deactivate(&mut self.draft, check::NO_MEMBER, AlarmType::Corrupt as i32)?;
        }
        self.totals.epoch += 1;
        Ok(())
    }

    /// Records that these ranges have keys of a lease, so that its revocation finds them (W3).
    fn add_leased_ranges(&mut self, lease: LeaseId, ranges: &[RangeId]) -> Result<(), Error> {
        let before = LeasedRanges::of(&self.draft, lease)?;
        let spans = ranges.iter().filter_map(|&id| Some(self.reports.layout().range(id)?.keys()));
        let after = before.with(spans);
        self.work += (before.spans().len() + ranges.len()) / SPANS_PER_WORK;
        if after != before {
            self.bytes += after.encoded_len();
            self.totals.count_leased_ranges(&before, &after);
            set(&mut self.draft, after.row(lease));
        }
        Ok(())
    }

    /// Replaces the layout, and ends the entry.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn set_layout(&mut self, new: Layout) -> Result<(), Error> {
        let old = Arc::clone(self.reports.layout());
        // A range with a new span begins a new epoch (W2). It takes the last revision of the keys that it gets, because reads and
        // watches skip a range whose row shows no change (R2, R5).
        for span in new.ranges().iter().filter(|span| old.range(span.id()) != Some(span)) {
            let mut revision = 0;
            for source in old.overlapping(&span.keys()) {
                // broken SplitOrMergeForgetsLastRevision: break;
                revision = revision.max(self.row(source.id())?.revision);
            }
            let row = self.row(span.id())?;
            row.revision = row.revision.max(revision);
            row.epoch += 1;
            row.span_version = span.version;
        }
        // A merged range loses its row. The range that has its keys now counts them until its next report.
        for span in old.ranges().iter().filter(|span| new.range(span.id()).is_none()) {
            let RangeRow { size_bytes, keys, .. } = *self.row(span.id())?;
            let successor = self.row(new.locate(&span.start).id())?;
            successor.size_bytes = successor.size_bytes.saturating_add(size_bytes);
            successor.keys = successor.keys.saturating_add(keys);
            self.rows.remove(&span.id());
            self.draft.set(rows::range_key(span.id()), None);
        }
        self.totals.layout_version += 1;
        self.reports.set_layout(new.with_version(self.totals.layout_version).into());
        set(&mut self.draft, rows::layout_row(self.reports.layout()));
        self.work += WORK_MAX;
        Ok(())
    }

    /// Returns the entry, unless it would change nothing.
    fn finish(self, term: u64, totals_before: Totals) -> Result<Option<WriteBatch>, Error> {
        let Self { mut draft, revision, mut totals, revoked, compact, .. } = self;
        assert!(revision >= draft.base(), "the revision never decreases");
        if let Some(id) = revoked {
            totals.count_leased_ranges(&LeasedRanges::of(&draft, id)?, &LeasedRanges::default());
            draft.set(meta::lease(id), None);
            draft.set(rows::leased_ranges_key(id), None);
        }
        for (&range, RowChange { before, after }) in &self.rows {
            if before != after {
                set(&mut draft, rows::range_row(range, after));
            }
        }
        if totals != totals_before {
            set(&mut draft, rows::totals_row(&totals));
        }
        // The sequencer has no keys. So one commit without changes stands for all revisions that the entry assigns.
        let commit = (revision > draft.base()).then(|| Arc::new(Commit::new(revision, Vec::new())));
        if draft.is_clean() && commit.is_none() {
            return Ok(None);
        }
        Ok(Some(WriteBatch { commit, compact, ..draft.finish(term)? }))
    }
}
