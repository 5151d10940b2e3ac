//! The reports of data ranges, between their arrival at the sequencer's leader and their decision (W8).
//!
//! Reports may be lost, delayed or duplicated. Each reported write names the one before it, so the sequencer notices a gap. For example,
//! the sequencer has decided write 6, and receives "write 8, after 7". It keeps write 8 until the leader of the range resends write 7.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use super::messages::{RangeState, Report, ReportedWrite};
use super::{Coordinator, Layout, RangeId, WriteId};
use crate::timelines::Fork;

/// The maximum number of write runs that wait in the sequencer for one range. Its leader reports the others again.
const WAITING_MAX: usize = 1 << 14;

/// The reports that the leader of a sequencer has received and not decided yet. They may be dropped at any time.
pub struct Reports {
    /// The layout after the proposals in flight.
    layout: Arc<Layout>,
    restored: Option<RestoredLayout>,
    /// See [`Reports::announce_recoveries`].
    announcement: Option<(u64, Fork)>,
    /// INVARIANT: This has exactly the ranges of the layout.
    ranges: BTreeMap<RangeId, RangeReports>,
    /// The ranges that may have something to decide.
    due: BTreeSet<RangeId>,
    last_served: Option<RangeId>,
}

/// A layout from the catalog. See [`Reports::restore_layout`].
pub(super) struct RestoredLayout {
    /// The version of the layout that it replaces.
    pub(super) replaces: u64,
    pub(super) layout: Layout,
    pub(super) last_change: u64,
}

/// What the latest leader of one range has reported.
#[derive(Default)]
struct RangeReports {
    term: u64,
    state: Option<RangeState>,
    writes: BTreeMap<WriteId, ReportedWrite>,
}

impl Reports {
    /// Accepts reports from the ranges of this layout.
    #[must_use]
    pub fn new(layout: &Arc<Layout>) -> Self {
        let ranges = layout.ranges().iter().map(|range| (range.id(), RangeReports::default()));
        Self {
            layout: Arc::clone(layout),
            restored: None,
            announcement: None,
            ranges: ranges.collect(),
            due: BTreeSet::new(),
            last_served: None,
        }
    }

    pub(super) fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    /// Accepts reports from the ranges of another layout, and drops those of all others.
    pub(super) fn set_layout(&mut self, layout: Arc<Layout>) {
        if Arc::ptr_eq(&self.layout, &layout) {
            return;
        }
        self.ranges.retain(|&id, _| layout.range(id).is_some());
        for range in layout.ranges() {
            self.ranges.entry(range.id()).or_default();
        }
        self.layout = layout;
    }

    /// Lets the next decision replace the layout, because a recovery has lost or undone changes up to the number `last_change`.
    /// It does nothing if the sequencer has proposed a successor of `old` by then.
    pub fn restore_layout(&mut self, old: &Layout, new: Layout, last_change: u64) {
        self.restored = Some(RestoredLayout { replaces: old.version, layout: new, last_change });
    }

    pub(super) fn take_restored_layout(&mut self) -> Option<RestoredLayout> {
        self.restored.take()
    }

    /// Lets the next decision bump the revision and compact, unless the sequencer has done that for this number of recoveries.
    ///
    /// The [transaction after a recovery](crate::Machine::after_recoveries) does the same, but it needs all ranges. While one is down,
    /// the clients of the others would not learn that their keys have gone back in time.
    pub fn announce_recoveries(&mut self, count: u64, fork: Fork) {
        self.announcement = Some((count, fork));
    }

    pub(super) fn take_announcement(&mut self) -> Option<(u64, Fork)> {
        self.announcement.take()
    }

    /// Adds a report. Ignores it if a later leader of its range has sent one.
    pub fn receive<C>(&mut self, now: Duration, report: Report, coordinator: &mut Coordinator<C>) {
        let range = report.range();
        let Report { term, writes, state, attempts, .. } = report;
        // The range may have been merged, or the sequencer may not know its split yet.
        let Some(known) = self.ranges.get_mut(&range) else { return };
        let is_possible = state.revision <= mvcc::NUMBER_MAX
            && (0..=state.revision).contains(&state.compacted)
            && (0..=state.compacted).contains(&state.protected_revisions);
        if term < known.term || !is_possible || !writes.iter().all(ReportedWrite::is_possible) {
            return;
        }
        if term > known.term {
            // The new leader reports all undecided writes again.
            *known = RangeReports { term, ..RangeReports::default() };
        }
        // A late report must not lower the revision.
        let revision = known.state.map_or(0, |known| known.revision).max(state.revision);
        known.state = Some(RangeState { revision, ..state });
        known.writes.extend(writes.into_iter().map(|write| (write.id, write)));
        while known.writes.len() > WAITING_MAX {
            known.writes.pop_last();
        }
        for attempt in attempts {
            coordinator.heard(now, range, attempt);
        }
        self.mark_due(range);
    }

    /// Whether [`Machine::decide`](crate::Machine::decide) has anything to look at.
    #[must_use]
    pub fn has_updates<C>(&self, coordinator: &Coordinator<C>) -> bool {
        !self.due.is_empty()
            || coordinator.has_released_ranges()
            || self.restored.is_some()
            || self.announcement.is_some()
    }

    pub(super) fn mark_due(&mut self, range: RangeId) {
        self.due.insert(range);
    }

    /// Removes and returns the next due range in round-robin order, so that a busy range cannot fill all entries of the sequencer.
    pub(super) fn take_due_range(&mut self) -> Option<RangeId> {
        let start = self.last_served.map_or(Bound::Unbounded, Bound::Excluded);
        let range = *self.due.range((start, Bound::Unbounded)).next().or(self.due.first())?;
        self.due.remove(&range);
        self.last_served = Some(range);
        Some(range)
    }

    /// The state of a range, if it has reported one since the last call.
    pub(super) fn take_state(&mut self, range: RangeId) -> Option<RangeState> {
        self.ranges.get_mut(&range)?.state.take()
    }

    pub(super) fn has_writes(&self, range: RangeId) -> bool {
        self.ranges.get(&range).is_some_and(|known| !known.writes.is_empty())
    }

    /// The write run that directly follows `decided`, if it was reported. Forgets the earlier ones.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn write_after(
        &mut self,
        range: RangeId,
        decided: WriteId,
    ) -> Option<ReportedWrite> {
        let writes = &mut self.ranges.get_mut(&range)?.writes;
        while writes.first_key_value().is_some_and(|(_, write_run)| write_run.last() <= decided) {
            writes.pop_first();
        }
        let first = writes.values().next()?;
        let has_gap = first.previous.is_some_and(|previous| previous > decided);
        // broken SkipsUnreportedWrites: let has_gap = false;
        if has_gap { None } else { Some(first.beyond(decided)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::split::history::planned_layout;

    const RANGE: RangeId = RangeId(1);

    fn reports() -> Reports {
        Reports::new(&planned_layout(&["g".into(), "n".into()]).unwrap().into())
    }

    fn id(index: u64) -> WriteId {
        WriteId { term: 1, index }
    }

    /// The leader of a term reports one write, which follows the previous index.
    fn receive(reports: &mut Reports, term: u64, index: u64) {
        let write =
            ReportedWrite { id: id(index), previous: Some(id(index - 1)), ..Default::default() };
        let report = Report { range: RANGE.0, term, writes: vec![write], ..Report::default() };
        let mut coordinator = Coordinator::<()>::new(Duration::ZERO, crate::Limits::default());
        reports.receive(Duration::ZERO, report, &mut coordinator);
    }

    #[test]
    fn a_write_after_a_gap_waits_for_the_missing_one() {
        let mut reports = reports();
        receive(&mut reports, 1, 8);
        assert_eq!(reports.write_after(RANGE, id(6)), None);
        receive(&mut reports, 1, 7);
        assert_eq!(reports.write_after(RANGE, id(6)).unwrap().id, id(7));
        assert_eq!(reports.write_after(RANGE, id(7)).unwrap().id, id(8));
    }

    fn receive_write_run(reports: &mut Reports, index: u64, more: u32) {
        let write_run = ReportedWrite { id: id(index), more, ..Default::default() };
        let report =
            Report { range: RANGE.0, term: 1, writes: vec![write_run], ..Report::default() };
        let mut coordinator = Coordinator::<()>::new(Duration::ZERO, crate::Limits::default());
        reports.receive(Duration::ZERO, report, &mut coordinator);
    }

    #[test]
    fn a_resent_write_run_loses_the_writes_that_are_decided() {
        let mut reports = reports();
        receive_write_run(&mut reports, 7, 5);
        let rest = reports.write_after(RANGE, id(9)).unwrap();
        assert_eq!((rest.id, rest.last()), (id(10), id(12)));
        assert_eq!(reports.write_after(RANGE, id(12)), None);
    }

    #[test]
    fn an_impossible_write_run_is_ignored() {
        let mut reports = reports();
        receive_write_run(&mut reports, 7, ReportedWrite::MORE_MAX + 1);
        receive_write_run(&mut reports, u64::MAX, 1);
        assert!(!reports.has_writes(RANGE));
    }

    #[test]
    fn the_report_of_a_former_leader_is_ignored() {
        let mut reports = reports();
        receive(&mut reports, 2, 8);
        receive(&mut reports, 1, 7);
        assert_eq!(reports.write_after(RANGE, id(6)), None);
    }

    #[test]
    fn a_range_that_is_always_due_lets_the_others_have_their_turn() {
        let mut reports = reports();
        reports.mark_due(RangeId(2));
        for expected in [1, 2, 1] {
            reports.mark_due(RANGE);
            assert_eq!(reports.take_due_range(), Some(RangeId(expected)));
        }
    }
}
