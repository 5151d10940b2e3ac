//! How the table of commit times is stored.
//!
//! Steps are packed into *pages*, as differences, so a step needs about three bytes. Full pages have consecutive numbers and never
//! change. The *head* has their numbers, and the page that is still open. So an entry usually writes one short row, and a binary search
//! finds a revision or a time.

use bytes::Bytes;
use mvcc::{KeySpan, ReadError, Revision, View};
use prost::Message;

use super::TIME_MS_MAX;
use crate::error::Error;
use crate::imported::StateError;
use crate::meta;

pub(super) const HEAD: &[u8] = b"time/head";
const PAGES: &[u8] = b"time/page/";

/// Each new step rewrites the open page, so pages are short.
pub(super) const PAGE_STEPS: usize = 32;
/// No head or page is longer: a number needs at most ten bytes.
const ROW_BYTES_MAX: usize = 20 * PAGE_STEPS + 64;
/// One entry removes at most this many pages.
pub(super) const TRIMMED_PAGES_MAX: u64 = if cfg!(test) { 4 } else { 1024 };

type RowChanges = Vec<(Bytes, Option<Bytes>)>;

/// From this revision on, the commit time is this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TimeStep {
    pub(super) revision: Revision,
    pub(super) time_ms: u64,
}

impl TimeStep {
    const ZERO: Self = Self { revision: Revision(0), time_ms: 0 };
}

#[derive(Clone, PartialEq, Eq, Message)]
struct PageRow {
    /// For each step, by how much its revision and its time exceed those of the previous one in this page.
    #[prost(uint64, repeated, tag = "1")]
    differences: Vec<u64>,
}

impl PageRow {
    fn of(steps: &[TimeStep]) -> Self {
        let mut differences = Vec::with_capacity(2 * steps.len());
        let mut previous = TimeStep::ZERO;
        for &step in steps {
            differences.push(step.revision.0.abs_diff(previous.revision.0));
            differences.push(step.time_ms - previous.time_ms);
            previous = step;
        }
        Self { differences }
    }

    /// `None` unless both revisions and times increase.
    fn steps(&self) -> Option<Vec<TimeStep>> {
        let mut steps = Vec::with_capacity(PAGE_STEPS);
        let mut step = TimeStep::ZERO;
        for pair in self.differences.chunks(2) {
            let &[revisions @ (1..), elapsed_ms @ (1..)] = pair else { return None };
            step.revision = Revision(step.revision.0.checked_add_unsigned(revisions)?);
            step.time_ms = step.time_ms.checked_add(elapsed_ms)?;
            steps.push(step);
        }
        (steps.len() <= PAGE_STEPS).then_some(steps)
    }
}

#[derive(Clone, PartialEq, Eq, Message)]
struct HeadRow {
    #[prost(uint64, tag = "1")]
    latest_ms: u64,
    #[prost(uint64, tag = "2")]
    first_page: u64,
    #[prost(uint64, tag = "3")]
    open_page: u64,
    #[prost(message, required, tag = "4")]
    open: PageRow,
}

/// The head of the table. Its methods read full pages from the view that it came from.
pub(super) struct Table {
    latest_ms: u64,
    first_page: u64,
    open_page: u64,
    /// Empty only if the whole table is.
    open: Vec<TimeStep>,
}

impl Table {
    pub(super) fn of(view: &View) -> Result<Self, Error> {
        Self::decode(view.meta_get(HEAD)?.unwrap_or_default()).ok_or_else(malformed)
    }

    fn decode(row: Bytes) -> Option<Self> {
        let HeadRow { latest_ms, first_page, open_page, open } = decode_short(row)?;
        let open = open.steps()?;
        let has_end = open.last().map_or(open_page == 0, |last| last.time_ms <= latest_ms);
        let is_valid = has_end && first_page <= open_page && latest_ms <= TIME_MS_MAX;
        is_valid.then_some(Self { latest_ms, first_page, open_page, open })
    }

    pub(super) fn write_head(&self, rows: &mut RowChanges) {
        let Self { latest_ms, first_page, open_page, .. } = *self;
        let head = HeadRow { latest_ms, first_page, open_page, open: PageRow::of(&self.open) };
        rows.push((Bytes::from_static(HEAD), Some(head.encode_to_vec().into())));
    }

    pub(super) fn latest_ms(&self) -> u64 {
        self.latest_ms
    }

    /// Makes `time_ms` the latest time, and returns whether that has changed.
    pub(super) fn advance(&mut self, time_ms: u64) -> Result<bool, Error> {
        if time_ms > TIME_MS_MAX {
            return Err(Error::Storage(format!("the commit time {time_ms} is impossible")));
        }
        let is_later = time_ms > self.latest_ms;
        if is_later {
            self.latest_ms = time_ms;
        }
        Ok(is_later)
    }

    /// Whether no revision has the latest time.
    pub(super) fn lacks_step(&self) -> bool {
        self.open.last().is_none_or(|last| last.time_ms < self.latest_ms)
    }

    pub(super) fn is_page_full(&self) -> bool {
        self.open.len() == PAGE_STEPS
    }

    /// Gives the latest time to the revisions from this one on.
    pub(super) fn add_step(&mut self, revision: Revision, rows: &mut RowChanges) {
        assert!(self.lacks_step(), "the times of steps increase");
        if self.is_page_full() {
            let page = PageRow::of(&self.open).encode_to_vec();
            rows.push((page_key(self.open_page), Some(page.into())));
            self.open_page += 1;
            self.open.clear();
        }
        self.open.push(TimeStep { revision, time_ms: self.latest_ms });
    }

    /// Removes some of the pages that end before the step of the revision `oldest_needed`.
    pub(super) fn trim(
        &mut self,
        view: &View,
        oldest_needed: Revision,
        rows: &mut RowChanges,
    ) -> Result<(), Error> {
        let is_early = |step: &TimeStep| step.revision <= oldest_needed;
        // Usually there is nothing to remove, which one read shows.
        let second = self.open_page.min(self.first_page + 1);
        if self.search(view, second, is_early)? == self.first_page {
            return Ok(());
        }
        let last = self.open_page.min(self.first_page + TRIMMED_PAGES_MAX);
        let kept = self.search(view, last, is_early)?;
        rows.extend((self.first_page..kept).map(|number| (page_key(number), None)));
        self.first_page = kept;
        Ok(())
    }

    /// The size of the stored pages that end before the step of a revision.
    pub(super) fn bytes_before(&self, view: &View, revision: Revision) -> Result<u64, Error> {
        let needed = self.search(view, self.open_page, |step| step.revision <= revision)?;
        if needed == 0 {
            return Ok(0);
        }
        let span = KeySpan::new(page_key(0), page_key(needed));
        Ok(view.stored_meta_bytes(&span).map_err(ReadError::from)?)
    }

    /// The steps from the last one that `is_early`, or all if none is.
    pub(super) fn steps_from_last(
        self,
        view: &View,
        is_early: impl Fn(&TimeStep) -> bool,
    ) -> Result<impl Iterator<Item = Result<TimeStep, Error>>, Error> {
        let number = self.search(view, self.open_page, &is_early)?;
        let page = self.page(view, number)?;
        let skipped = page.partition_point(is_early).saturating_sub(1);
        let later =
            (number + 1..=self.open_page).flat_map(move |next| match self.page(view, next) {
                Ok(steps) => steps.into_iter().map(Ok).collect(),
                Err(error) => vec![Err(error)],
            });
        Ok(page.into_iter().skip(skipped).map(Ok).chain(later))
    }

    /// The number of the last page up to `last` that begins with an early step, or else of the first page.
    fn search(
        &self,
        view: &View,
        mut last: u64,
        is_early: impl Fn(&TimeStep) -> bool,
    ) -> Result<u64, Error> {
        let mut first = self.first_page;
        while first < last {
            let middle = last - (last - first) / 2;
            if self.page(view, middle)?.first().is_some_and(&is_early) {
                first = middle;
            } else {
                last = middle - 1;
            }
        }
        Ok(first)
    }

    fn page(&self, view: &View, number: u64) -> Result<Vec<TimeStep>, Error> {
        if number == self.open_page {
            return Ok(self.open.clone());
        }
        view.meta_get(&page_key(number))?.and_then(decode_full_page).ok_or_else(malformed)
    }
}

pub(super) fn page_key(number: u64) -> Bytes {
    [PAGES, &number.to_be_bytes()].concat().into()
}

fn decode_short<M: Message + Default>(row: Bytes) -> Option<M> {
    if row.len() > ROW_BYTES_MAX { None } else { M::decode(row).ok() }
}

fn decode_full_page(row: Bytes) -> Option<Vec<TimeStep>> {
    decode_short::<PageRow>(row)?.steps().filter(|steps| steps.len() == PAGE_STEPS)
}

fn malformed() -> Error {
    Error::Storage("the table of commit times is malformed".into())
}

/// Checks the table of a received state. Calls `pause` after each row.
pub(crate) fn check(view: &View, pause: &dyn Fn()) -> Result<(), StateError> {
    let invalid = || StateError::Invalid("its commit times are malformed".into());
    let table = Table::decode(view.meta_get(HEAD)?.unwrap_or_default()).ok_or_else(invalid)?;
    let mut numbers = table.first_page..table.open_page;
    let mut previous = TimeStep { revision: Revision::FIRST, time_ms: 0 };
    let mut follows = |step: &TimeStep| {
        let before = std::mem::replace(&mut previous, *step);
        before.revision < step.revision && before.time_ms < step.time_ms
    };
    for row in view.meta_scan(meta::TIMES)? {
        let (key, value) = row?;
        if key == HEAD {
            continue;
        }
        let steps = decode_full_page(value).ok_or_else(invalid)?;
        if numbers.next().map(page_key) != Some(key) || !steps.iter().all(&mut follows) {
            return Err(invalid());
        }
        pause();
    }
    let is_complete = numbers.is_empty() && table.open.iter().all(follows);
    // Each page has used revisions, so their limit also keeps its number from overflowing.
    let has_room = table.open_page < view.revision().0.cast_unsigned();
    if is_complete && has_room && previous.revision <= view.revision() {
        Ok(())
    } else {
        Err(invalid())
    }
}
