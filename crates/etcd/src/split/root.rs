//! The decisions of the root: which writes take effect, and in which order (W1 to W3, W8, T4, T5).
//!
//! The root is at revision 40, range A in epoch 3 and range B in epoch 1. Lease 9 was just revoked. One entry decides these reports:
//!
//! | write | epoch | assumes | decision |
//! |---|---|---|---|
//! | A 7: a put | 3 | | revision 41 |
//! | A 8: a put with a lease | 3 | lease 9 exists | void; A is now in epoch 4 |
//! | A 9: a put | 3 | | void, because it may have seen write 8 |
//! | B 5: a failed compare | 1 | | takes effect at revision 41 |
//! | B 6: a part | 1 | | waits for the other parts of its attempt, and so does B 7 |
//!
//! INVARIANT: The root decides the writes of a range in the order of their log, each exactly once.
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

use super::messages::{AttemptId, LeaseWork, RangeState, Report, ReportedWrite, Summary};
use super::transaction::{Accepted, LEASES_MAX, Purpose};
use super::{
    Coordinated, Coordinator, Decision, Holders, Layout, LayoutChange, RangeRow, Role, Totals,
    WriteId, rows,
};
use crate::error::Error;
use crate::keyspace::{self, LeaseEvent, alarm, check, lease};
use crate::kv::draft::Draft;
use crate::kv::write_batch::WriteBatch;
use crate::machine::Machine;
use crate::{meta, restore};

/// An entry ends when it has this many decisions and checks of leases.
const WORK_MAX: usize = 4096;
/// An entry also ends when its rows have this size.
const ENTRY_BYTES: usize = 1 << 20;
/// The maximum number of writes that wait in the root for one range. Its leader reports the others again.
const WAITING_MAX: usize = 1 << 14;

/// The reports that the leader of a root has received and not decided yet. They may be dropped at any time.
pub struct Reports {
    /// The layout after the proposals in flight.
    layout: Arc<Layout>,
    /// The version of a layout, and the layout and the last change from the catalog that replace it.
    restored: Option<(u64, Layout, u64)>,
    ranges: BTreeMap<u64, Reported>,
    /// The ranges that may have something to decide, and the last one that had its turn.
    changed: BTreeSet<u64>,
    last: u64,
}

#[derive(Default)]
struct Reported {
    term: u64,
    state: Option<RangeState>,
    writes: BTreeMap<WriteId, ReportedWrite>,
}

impl Reports {
    /// Accepts reports from the ranges of this layout.
    #[must_use]
    pub fn new(layout: &Arc<Layout>) -> Self {
        let ranges = layout.ranges().iter().map(|range| (range.id, Reported::default())).collect();
        Self {
            layout: Arc::clone(layout),
            restored: None,
            ranges,
            changed: BTreeSet::new(),
            last: 0,
        }
    }

    fn follow(&mut self, layout: Arc<Layout>) {
        if !Arc::ptr_eq(&self.layout, &layout) {
            let mut known = |id| (id, self.ranges.remove(&id).unwrap_or_default());
            self.ranges = layout.ranges().iter().map(|range| known(range.id)).collect();
            self.layout = layout;
        }
    }

    /// Lets the next decision replace the layout, because a recovery has lost or undone changes up to the number `last_change`.
    /// It does nothing if the root has proposed a successor of `old` by then.
    pub fn restore_layout(&mut self, old: &Layout, new: Layout, last_change: u64) {
        self.restored = Some((old.version, new, last_change));
    }

    /// Adds a report. Ignores it if a later leader of its range has sent one.
    pub fn receive<C>(&mut self, now: Duration, report: Report, coordinator: &mut Coordinator<C>) {
        let Report { range, term, writes, state, attempts } = report;
        let is_possible =
            state.revision <= mvcc::NUMBER_MAX && (0..=state.revision).contains(&state.compacted);
        let Some(known) =
            self.ranges.get_mut(&range).filter(|known| known.term <= term && is_possible)
        else {
            return;
        };
        if known.term < term {
            *known = Reported { term, ..Reported::default() };
        }
        let revision = known.state.map_or(0, |known| known.revision).max(state.revision);
        known.state = Some(RangeState { revision, ..state });
        known.writes.extend(writes.into_iter().map(|write| (write.id, write)));
        while known.writes.len() > WAITING_MAX {
            known.writes.pop_last();
        }
        attempts.into_iter().for_each(|attempt| coordinator.heard(now, range, attempt));
        self.changed.insert(range);
    }

    /// Whether [`Machine::decide`] has anything to look at.
    #[must_use]
    pub fn has_news<C>(&self, coordinator: &Coordinator<C>) -> bool {
        !self.changed.is_empty() || !coordinator.released.is_empty() || self.restored.is_some()
    }

    fn next_range(&mut self) -> Option<u64> {
        self.last = *self.changed.range(self.last + 1..).next().or(self.changed.first())?;
        self.changed.take(&self.last)
    }
}

impl RangeRow {
    /// This row after a report.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn updated(&self, state: &RangeState) -> Self {
        let RangeState { revision, compacted, size_bytes, keys, noted, is_unclear } = *state;
        // broken ForgetsUnnotedDecisions: let noted = self.decided;
        let unnoted = self.unnoted.beyond(noted);
        // Only a recovery can have lost a revision of the range. A compaction increases the revision without a change.
        let revision = self.revision.max(if revision > compacted.max(1) { revision } else { 0 });
        Self { revision, compacted, size_bytes, keys, unnoted, is_unclear, ..*self }
    }
}

/// Builds one entry of the root.
struct Round<'a, C> {
    now: Duration,
    member_id: u64,
    draft: Draft<'a>,
    leases: &'a mut keyspace::Leader,
    reports: &'a mut Reports,
    coordinator: &'a mut Coordinator<C>,
    revision: Revision,
    totals: Totals,
    /// The rows that were read, before and after the round.
    rows: BTreeMap<u64, (RangeRow, RangeRow)>,
    work: usize,
    /// The size of the rows that the round has written or may write.
    bytes: usize,
    /// Each of these ends the entry.
    revoked: Option<LeaseId>,
    compact: Option<Revision>,
}

impl<E: Engine> Machine<E> {
    /// On the leader of a root: decides reported writes, and returns the write batch to propose, if there is one. Call it
    /// again while there are [news](Reports::has_news).
    ///
    /// # Errors
    /// If this replica does not lead, or cannot read its state.
    pub fn decide<C>(
        &mut self,
        now: Duration,
        reports: &mut Reports,
        coordinator: &mut Coordinator<C>,
    ) -> Result<Option<Bytes>, Error> {
        let (view, leading) = (self.state.view(), self.leading.as_mut().ok_or(Error::NotLeader)?);
        let draft = Draft::new(&view, Some(&leading.overlay));
        let (revision, totals) = (draft.base(), rows::read(&draft, rows::TOTALS)?);
        reports.follow(reports.layout.latest(&draft, &totals)?);
        let (member_id, leases) = (self.config.member_id, &mut leading.keyspace);
        let (rows, work, bytes, revoked, compact) = Default::default();
        let mut round = Round {
            now,
            member_id,
            draft,
            leases,
            reports,
            coordinator,
            revision,
            totals,
            rows,
            work,
            bytes,
            revoked,
            compact,
        };
        if let Some((old, layout, last_change)) = round.reports.restored.take()
            && old == totals.layout_version
        {
            round.set_layout(layout)?;
            round.totals.last_change = last_change;
        }
        while !round.is_complete() {
            round.reports.changed.extend(std::mem::take(&mut round.coordinator.released));
            let Some(range) = round.reports.next_range() else { break };
            round.decide_range(range)?;
        }
        let event = round.revoked.map(LeaseEvent::Revoked);
        Ok(round.finish(leading.term, totals)?.map(|write_batch| {
            leading.keyspace.proposed(&write_batch, event);
            leading.overlay.push(write_batch)
        }))
    }

    /// On the leader of a root whose keyspace has had this number of recoveries: the transaction that must follow them. It
    /// bumps the revision far above that of every range, and compacts there.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn after_recoveries(&self, count: u64) -> Result<Option<Coordinated>, Error> {
        let (Role::Root(layout), Some(leading), view) = (&self.role, &self.leading, self.view())
        else {
            return Ok(None);
        };
        let draft = Draft::new(&view, Some(&leading.overlay));
        if rows::read::<Totals>(&draft, rows::TOTALS)?.recoveries >= count {
            return Ok(None);
        }
        Coordinated::new((&draft, layout), Purpose::Recovery(count), None, LeaseWork::default())
    }

    /// On the leader of a root: the transaction for a split or a merge, unless the root has decided on it.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn change_layout(&self, change: &LayoutChange) -> Result<Option<Coordinated>, Error> {
        let (Role::Root(layout), Some(leading), view) = (&self.role, &self.leading, self.view())
        else {
            return Ok(None);
        };
        let draft = Draft::new(&view, Some(&leading.overlay));
        let is_new = rows::read::<Totals>(&draft, rows::TOTALS)?.last_change < change.number;
        let Some(after) = is_new.then(|| layout.after(change)).flatten() else { return Ok(None) };
        Coordinated::new(
            (&draft, layout),
            Purpose::Resize(change.clone(), after.into()),
            None,
            LeaseWork::default(),
        )
    }
}

/// Ends the epochs of all ranges if a request changes users or alarms (W2).
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn end_epochs(draft: &mut Draft<'_>) -> Result<(), Error> {
    // broken KeepsEpochAfterChangeOfUsers: return Ok(());
    if draft.written_rows().any(|key| meta::governs_writes(key)) {
        let totals: Totals = rows::read(draft, rows::TOTALS)?;
        set(draft, rows::totals_row(&Totals { epoch: totals.epoch + 1, ..totals }));
    }
    Ok(())
}

/// Whether one entry can record the holders of all leases of these writes. No leader admits a request for which it cannot, but the root
/// does not rely on that.
fn attaches_few<'a>(writes: impl IntoIterator<Item = &'a ReportedWrite>) -> bool {
    let leases = writes.into_iter().flat_map(|write| &write.summary.attaches);
    leases.collect::<BTreeSet<_>>().len() <= LEASES_MAX
}

fn set(draft: &mut Draft<'_>, (key, value): restore::Row) {
    draft.set(key, Some(value));
}

impl<C> Round<'_, C> {
    fn is_complete(&self) -> bool {
        self.work >= WORK_MAX
            || self.bytes >= ENTRY_BYTES
            || self.revoked.is_some()
            || self.compact.is_some()
    }

    fn row(&mut self, range: u64) -> Result<&mut RangeRow, Error> {
        let (_, row) = match self.rows.entry(range) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                let row: RangeRow = rows::read(&self.draft, &rows::range_key(range))?;
                self.bytes += row.encoded_len();
                place.insert((row.clone(), row))
            }
        };
        Ok(row)
    }

    /// Takes over the last reported state of a range.
    fn observe(&mut self, range: u64) -> Result<(), Error> {
        let Some(state) = self.reports.ranges.get_mut(&range).and_then(|known| known.state.take())
        else {
            return Ok(());
        };
        let row = self.row(range)?;
        let before = std::mem::replace(row, row.updated(&state));
        let Totals { size_bytes, keys, .. } = &mut self.totals;
        *size_bytes = size_bytes.saturating_sub(before.size_bytes).saturating_add(state.size_bytes);
        *keys = keys.saturating_sub(before.keys).saturating_add(state.keys);
        self.revision = self.revision.max(Revision(state.revision));
        if state.is_unclear != before.is_unclear {
            let mut is_any_unclear = false;
            for other in self.reports.ranges.keys().copied().collect::<Vec<_>>() {
                is_any_unclear |= self.row(other)?.is_unclear;
            }
            let change = if is_any_unclear { alarm::activate } else { alarm::deactivate };
            change(&mut self.draft, check::NO_MEMBER, AlarmType::Corrupt as i32)?;
            self.totals.epoch += 1;
        }
        Ok(())
    }

    /// The next undecided write of a range, if it was reported.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn next_write(&mut self, range: u64) -> Result<Option<&ReportedWrite>, Error> {
        self.observe(range)?;
        let decided = self.row(range)?.decided;
        let Some(Reported { writes, .. }) = self.reports.ranges.get_mut(&range) else {
            return Ok(None);
        };
        while writes.first_key_value().is_some_and(|(&id, _)| id <= decided) {
            writes.pop_first();
        }
        // broken SkipsUnreportedWrites: return Ok(writes.values().next());
        Ok(writes.values().next().filter(|write| write.previous <= Some(decided)))
    }

    fn decide_range(&mut self, range: u64) -> Result<(), Error> {
        while let Some(write) = self.next_write(range)?.cloned() {
            if self.is_complete() {
                self.reports.changed.insert(range);
                break;
            }
            let is_known = |attempt| {
                self.coordinator
                    .committing(attempt)
                    .is_some_and(|(work, _)| work.ranges.contains_key(&range))
            };
            match write.summary.attempt.map(|attempt| (attempt, is_known(attempt))) {
                Some((attempt, true)) => return self.decide_attempt(attempt),
                None if attaches_few([&write]) && self.is_valid(range, &write)? => {
                    self.accept(&[(range, write)])?
                }
                _ => self.void(range, &write)?,
            }
        }
        Ok(())
    }

    /// Whether the root still has the state that the leader of a range has assumed.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn is_valid(&mut self, range: u64, write: &ReportedWrite) -> Result<bool, Error> {
        let Summary { assumed, checked_leases, epoch, .. } = &write.summary;
        self.work += assumed.leases.len() + checked_leases.len();
        let mut has_leases = true;
        for (&id, &exists) in &assumed.leases {
            has_leases &= lease::find(&self.draft, LeaseId(id))?.is_some() == exists;
        }
        // broken TrustsAssumedLeases: let has_leases = true;
        let is_only_holder =
            self.reports.layout.holders(&self.draft, checked_leases)?.iter().all(|&id| id == range);
        // broken TrustsPermissionOfOneRange: let is_only_holder = true;
        let is_early = assumed.revision_max.is_none_or(|max| self.revision.0 <= max);
        // broken TrustsAssumedFuture: let is_early = true;
        let has_history = assumed
            .compacted_max
            .map_or(Ok(true), |max| self.draft.compact_mark().map(|mark| mark <= max))?;
        // broken TrustsAssumedHistory: let has_history = true;
        let is_current = *epoch == self.epoch(range)? && !write.follows_void;
        Ok(is_current && has_leases && is_only_holder && is_early && has_history)
    }

    fn epoch(&mut self, range: u64) -> Result<u64, Error> {
        Ok(self.row(range)?.epoch.wrapping_add(self.totals.epoch))
    }

    fn record(
        &mut self,
        range: u64,
        id: WriteId,
        decision: Decision,
    ) -> Result<&mut RangeRow, Error> {
        self.work += 1;
        let row = self.row(range)?;
        assert!(id > row.decided, "a write is decided once");
        row.decided = id;
        row.unnoted.push(id, decision);
        Ok(row)
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn void(&mut self, range: u64, write: &ReportedWrite) -> Result<(), Error> {
        let ends_epoch = (write.summary.changes_keys || write.follows_void)
            && write.summary.epoch == self.epoch(range)?;
        // broken KeepsEpochAfterVoidWrite: let ends_epoch = false;
        // broken KeepsForgottenEpoch: let ends_epoch = ends_epoch && !write.follows_void;
        self.record(range, write.id, Decision::Void)?.epoch += u64::from(ends_epoch);
        Ok(())
    }

    /// Lets writes of different ranges take effect together.
    fn accept(&mut self, writes: &[(u64, ReportedWrite)]) -> Result<(), Error> {
        let (base, mut attached) = (self.revision, BTreeMap::<i64, Vec<u64>>::new());
        for (range, ReportedWrite { id, summary, .. }) in writes {
            let row = self.record(*range, *id, Decision::After(base))?;
            if summary.changes_keys {
                row.revision = base.next().0;
                self.revision = base.next();
            }
            summary.attaches.iter().for_each(|&id| attached.entry(id).or_default().push(*range));
            if summary.exceeds_quota && !alarm::active(&self.draft)?.no_space {
                alarm::activate(&mut self.draft, self.member_id, AlarmType::Nospace as i32)?;
                self.totals.epoch += 1;
            }
        }
        attached.into_iter().try_for_each(|(lease, ranges)| self.add_holders(lease, &ranges))
    }

    fn add_holders(&mut self, lease: i64, ranges: &[u64]) -> Result<(), Error> {
        let before = Holders::of(&self.draft, LeaseId(lease))?;
        let spans = ranges.iter().filter_map(|&id| Some(self.reports.layout.range(id)?.keys()));
        let after = before.with(spans);
        self.work += (before.spans().len() + ranges.len()) / 4;
        if after != before {
            self.bytes += after.encoded_len();
            self.totals.count_holders(&before, &after);
            set(&mut self.draft, after.row(LeaseId(lease)));
        }
        Ok(())
    }

    /// Replaces the layout. A range whose span changes begins a new epoch, and takes the last revision of the keys that it gets.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn set_layout(&mut self, new: Layout) -> Result<(), Error> {
        let old = Arc::clone(&self.reports.layout);
        for span in new.ranges().iter().filter(|span| old.range(span.id) != Some(span)) {
            let mut revision = 0;
            for source in old.overlapping(&span.keys()) {
                // broken ResizeForgetsLastRevision: break;
                revision = revision.max(self.row(source.id)?.revision);
            }
            let row = self.row(span.id)?;
            (row.revision, row.epoch, row.span_version) =
                (row.revision.max(revision), row.epoch + 1, span.version);
        }
        for span in old.ranges().iter().filter(|span| new.range(span.id).is_none()) {
            let RangeRow { size_bytes, keys, .. } = *self.row(span.id)?;
            // The range that has the keys now counts them until its next report.
            let successor = self.row(new.locate(&span.start).id)?;
            successor.size_bytes = successor.size_bytes.saturating_add(size_bytes);
            successor.keys = successor.keys.saturating_add(keys);
            self.rows.remove(&span.id);
            self.draft.set(rows::range_key(span.id), None);
        }
        self.totals.layout_version += 1;
        self.reports.follow(new.with_version(self.totals.layout_version).into());
        set(&mut self.draft, rows::layout_row(&self.reports.layout));
        self.work += WORK_MAX;
        Ok(())
    }

    /// Accepts or ends an attempt, if all its parts are next. The coordinator then releases its ranges.
    fn decide_attempt(&mut self, attempt: AttemptId) -> Result<(), Error> {
        let (work, succeeds) = self.coordinator.committing(attempt).expect("the attempt is known");
        let is_reported =
            |range| self.reports.ranges.get(range).is_some_and(|known| !known.writes.is_empty());
        if !work.ranges.keys().rev().all(is_reported) {
            return Ok(());
        }
        let recoveries =
            if let Purpose::Recovery(count) = work.purpose { Some(count) } else { None };
        let resize = if let Purpose::Resize(change, after) = &work.purpose {
            Some((change.number, Arc::clone(after)))
        } else {
            None
        };
        let (LeaseWork { lists, revokes, .. }, mut parts) = (work.leases.clone(), Vec::new());
        for range in work.ranges.keys().copied().collect::<Vec<_>>() {
            match self.next_write(range)?.filter(|write| write.summary.attempt == Some(attempt)) {
                Some(part) => parts.push((range, part.clone())),
                None => return Ok(()),
            }
        }
        if !self.is_still_admitted(attempt)? {
            revokes.inspect(|&id| self.leases.check_at(LeaseId(id), self.now));
            self.coordinator.readmit(attempt);
            return Ok(());
        }
        let is_small = attaches_few(parts.iter().map(|(_, part)| part));
        for (range, part) in &parts {
            if !is_small || !self.is_valid(*range, part)? {
                self.coordinator.abort(self.now, attempt);
                return Ok(());
            }
        }
        let base = self.revision;
        self.accept(&parts)?;
        let describe = |id| {
            let left = self.leases.left(LeaseId(id), self.now);
            lease::time_to_live(&self.draft, LeaseTimeToLiveRequest { id, keys: false }, left)
        };
        let lease = lists.map(describe).transpose()?;
        self.coordinator.accept(attempt, Accepted { base, revision: self.revision, lease });
        self.revoked = revokes.filter(|_| succeeds).map(LeaseId);
        if let Some(count) = recoveries {
            self.totals.recoveries = count;
            self.revision = Revision(self.revision.0.saturating_add_unsigned(crate::REVISION_BUMP));
            self.compact = Some(self.revision);
        }
        if let Some((number, after)) = resize {
            self.totals.last_change = number;
            if succeeds {
                self.set_layout(Layout::clone(&after))?;
            }
        }
        Ok(())
    }

    /// Whether users, alarms and leases still permit a transaction, and it still has all ranges that it needs (T5).
    #[cfg_attr(feature = "broken", broken::variants)]
    fn is_still_admitted(&self, attempt: AttemptId) -> Result<bool, Error> {
        let (work, _) = self.coordinator.committing(attempt).expect("the attempt is known");
        if let Some(id) = work.leases.revokes.or(work.leases.lists).map(LeaseId) {
            let is_renewed =
                work.is_expiry() && self.leases.left(id, self.now) != Some(Duration::ZERO);
            // broken ExpiresRenewedLease: let is_renewed = false;
            if is_renewed || lease::find(&self.draft, id)?.is_none() {
                return Ok(false);
            }
        }
        let is_replaced = work.layout.version != self.totals.layout_version;
        if is_replaced && matches!(work.purpose, Purpose::Recovery(_) | Purpose::Resize(..)) {
            return Ok(false);
        }
        let has_holders = work
            .leases
            .holders(&self.draft, &self.reports.layout)?
            .iter()
            .all(|id| work.ranges.contains_key(id));
        // broken IgnoresNewHolders: let has_holders = true;
        Ok(has_holders && work.epoch == self.totals.epoch)
    }

    fn finish(self, term: u64, totals_before: Totals) -> Result<Option<WriteBatch>, Error> {
        let Self { mut draft, revision, mut totals, revoked, compact, .. } = self;
        if let Some(id) = revoked {
            totals.count_holders(&Holders::of(&draft, id)?, &Holders::default());
            draft.set(meta::lease(id), None);
            draft.set(rows::holders_key(id), None);
        }
        for (range, (_, row)) in self.rows.iter().filter(|(_, (before, after))| before != after) {
            set(&mut draft, rows::range_row(*range, row));
        }
        if totals != totals_before {
            set(&mut draft, rows::totals_row(&totals));
        }
        compact.inspect(|&revision| set(&mut draft, restore::compacted_row(revision)));
        let commit = (revision > draft.base()).then(|| Arc::new(Commit::new(revision, Vec::new())));
        if draft.is_clean() && commit.is_none() {
            return Ok(None);
        }
        Ok(Some(WriteBatch { commit, compact, ..draft.finish(term)? }))
    }
}
