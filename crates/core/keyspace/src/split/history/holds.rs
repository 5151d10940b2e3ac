//! Keeps a history readable while a copy or a snapshot needs it, although clients compact it (R4).
//!
//! A snapshot needs the history from revision 40 on, and holds it in range A. Before A applies an entry, it offers its view, and
//! the hold keeps the last one that has revision 40. When a client compacts at 90, A refuses other reads below 90 as usual. The
//! queries of the snapshot use the kept view.
//!
//! The kept view has all changes of the cut, because a range applies the writes that precede a compaction first. In the same way,
//! a reader's hold keeps the last view before a split or a merge.
//!
//! Caveat: holds are in memory. If no replica with a hold remains after a compaction, the reader fails.

use std::collections::BTreeMap;
use std::time::Duration;

use mvcc::View;

use super::{Cut, HoldQuery};
use crate::split::{Query, QueryKind, RangeId};

/// A reader must renew its hold within this time.
pub const HOLD_TIME: Duration = Duration::from_secs(300);

/// The maximum number of readers' holds in one range. A further one replaces the one that would end first. The catalog limits jobs.
const READERS_MAX: usize = 16;

/// What needs a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    /// A job of the catalog.
    Job(u64),
    /// The sender of a [`HoldQuery`].
    Reader(u64),
}

struct Hold {
    cut: Cut,
    /// The latest span that a reader can use. A job can use any.
    span_version: Option<u64>,
    /// When the hold of a reader ends.
    until: Option<Duration>,
    /// The last offered view that has the cut.
    view: Option<View>,
}

/// The holds of one node, by range.
#[derive(Default)]
pub struct Holds {
    ranges: BTreeMap<RangeId, BTreeMap<Holder, Hold>>,
}

impl Holds {
    /// Holds a cut in some ranges until the job has another cut, or none.
    pub fn set_job(&mut self, job: u64, wanted: Option<(Cut, Vec<RangeId>)>) {
        let job = Holder::Job(job);
        let Some((cut, ranges)) = wanted else {
            self.retain(|holder, _| holder != job);
            return;
        };
        self.retain(|holder, hold| holder != job || hold.cut == cut);
        for range in ranges {
            let hold = Hold { cut, span_version: None, until: None, view: None };
            self.ranges.entry(range).or_default().entry(job).or_insert(hold);
        }
    }

    /// The jobs that have holds, with repetitions.
    pub fn jobs(&self) -> impl Iterator<Item = u64> {
        let holders = self.ranges.values().flat_map(BTreeMap::keys);
        holders.filter_map(|holder| if let Holder::Job(job) = holder { Some(*job) } else { None })
    }

    /// Handles a query at a replica with the state `current`, and returns the view that must answer it.
    #[must_use]
    pub fn receive(&mut self, now: Duration, range: RangeId, query: &Query, current: View) -> View {
        match &query.kind {
            Some(QueryKind::History(page)) => {
                return self.view_for(range, page.cut, query, current);
            }
            Some(QueryKind::Hold(hold)) => self.request(now, range, query.span_version, *hold),
            _ => {}
        }
        current
    }

    /// Begins, renews or ends the hold of a reader.
    pub(super) fn request(
        &mut self,
        now: Duration,
        range: RangeId,
        span_version: u64,
        query: HoldQuery,
    ) {
        let holds = self.ranges.entry(range).or_default();
        let holder = Holder::Reader(query.reader);
        let view = holds.remove(&holder).and_then(|old| old.view);
        let Some(cut) = query.cut else { return };
        let readers = holds.iter().filter_map(|(&holder, hold)| Some((hold.until?, holder)));
        if readers.clone().count() >= READERS_MAX
            && let Some((_, first)) = readers.min()
        {
            holds.remove(&first);
        }
        holds.insert(
            holder,
            Hold { cut, span_version: Some(span_version), until: Some(now + HOLD_TIME), view },
        );
    }

    /// Ends the holds that were not renewed.
    pub fn expire(&mut self, now: Duration) {
        self.retain(|_, hold| hold.until.is_none_or(|until| now < until));
    }

    /// Lets the holds of a range keep this view. Call this before the replica applies an entry.
    pub fn offer(&mut self, range: RangeId, view: impl FnOnce() -> View) {
        let Some(holds) = self.ranges.get_mut(&range) else { return };
        let view = view();
        for hold in holds.values_mut() {
            let has_span = hold.span_version.is_none_or(|latest| view.span_version() <= latest);
            if has_span && view.protected_from().0 <= hold.cut.compacted {
                hold.view = Some(view.clone());
            }
        }
    }

    /// Drops the views of a replica that has ended.
    pub fn forget(&mut self, range: RangeId) {
        let Some(holds) = self.ranges.get_mut(&range) else { return };
        for hold in holds.values_mut() {
            hold.view = None;
        }
    }

    /// The view for a query: the `current` one, unless only a kept one has the cut.
    pub(super) fn view_for(&self, range: RangeId, cut: Cut, query: &Query, current: View) -> View {
        let kept = self
            .ranges
            .get(&range)
            .into_iter()
            .flatten()
            .filter_map(|(_, hold)| hold.view.as_ref());
        let has_cut = |view: &&View| {
            view.protected_from().0 <= cut.compacted
                && view.span_version() == query.span_version
                && query.is_answerable_in(view)
        };
        std::iter::once(&current).chain(kept).find(has_cut).cloned().unwrap_or(current)
    }

    fn retain(&mut self, keep: impl Fn(Holder, &Hold) -> bool) {
        self.ranges.retain(|_, holds| {
            holds.retain(|&holder, hold| keep(holder, hold));
            !holds.is_empty()
        });
    }
}
