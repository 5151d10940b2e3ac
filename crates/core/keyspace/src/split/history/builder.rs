//! Builds the states of new ranges.
//!
//! A built state has no rows with the ids of ranges, because a client that restores a keyspace does not know them. The node that loads
//! the state checks it, and adds these rows. Only the rows that list the ranges with leased keys are in a built sequencer already.
//!
//! All ranges of a new keyspace begin at the revision of the cut.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::engine::Engine;
use mvcc::{
    AppliedMark, EventKey, ImportError, KeySpan, LeaseId, Load, ReadError, Record, Revision, State,
    View, attached,
};

use super::{Cut, HistoryEvent, HistoryPage, HistoryVersion, Reader};
use crate::error::Error;
use crate::imported::StateError;
use crate::keyspace::check::{Check, NO_MEMBER};
use crate::meta;
use crate::restore::{self, Row};
use crate::split::{DataSpan, Layout, LeasedRanges, RangeRow, Totals, rows};

/// Writes the state of one range.
pub struct Builder<E: Engine> {
    load: Load<E>,
    keeps_positions: bool,
}

impl<E: Engine> Builder<E> {
    /// Empties `engine`. Only a data range has a `span`.
    ///
    /// # Errors
    /// Those of [`Load::begin`].
    pub fn begin(
        engine: Arc<E>,
        limits: mvcc::Limits,
        cut: Cut,
        span: Option<&DataSpan>,
    ) -> Result<Self, ImportError> {
        let load = Load::begin(engine, limits, Revision(cut.revision), Revision(cut.compacted))?;
        Ok(Self { load, keeps_positions: span.is_some() })
    }

    /// Adds one of the [`keyspace_rows`].
    ///
    /// # Errors
    /// Those of the engine.
    pub fn row(&mut self, (key, value): Row) -> Result<(), ImportError> {
        self.load.meta(&key, value)
    }

    /// Adds everything that the sequencer of `layout` needs from `source`: another sequencer, or a keyspace with one range.
    ///
    /// # Errors
    /// Those of both engines.
    pub fn sequencer<X: From<Error> + From<ImportError>>(
        &mut self,
        source: &View,
        layout: &Layout,
    ) -> Result<(), X> {
        self.copy_rows::<X>(source)?;
        let mut leased = leased_spans(source)?.peekable();
        // The positions of the ranges that may have keys of the current lease.
        let mut places = BTreeSet::new();
        while let Some((lease, spans)) = leased.next().transpose()? {
            places.extend(
                spans.iter().map(|span| layout.places_of(span)).map(|all| (all.start, all.end)),
            );
            // The last row of a lease completes the list of the ranges with its keys.
            if !matches!(leased.peek(), Some(Ok((next, _))) if *next == lease) {
                self.leased_ranges(layout, lease, std::mem::take(&mut places))?;
            }
        }
        Ok(())
    }

    /// In a sequencer: adds the ranges that may have keys of a lease. Each pair is the start and the end of [places](Layout::places_of).
    ///
    /// # Errors
    /// Those of the engine.
    pub fn leased_ranges(
        &mut self,
        layout: &Layout,
        lease: LeaseId,
        places: BTreeSet<(usize, usize)>,
    ) -> Result<(), ImportError> {
        let ranges = layout.ranges();
        let span = |(start, end): (usize, usize)| KeySpan {
            start: ranges[start].start.clone(),
            end: ranges[end - 1].keys().end,
        };
        self.row(LeasedRanges::default().with(places.into_iter().map(span)).row(lease))
    }

    /// Adds the next page of a [`Reader`].
    ///
    /// # Errors
    /// If the page is invalid, or the engine fails.
    pub fn page(&mut self, page: HistoryPage) -> Result<(), ImportError> {
        for HistoryVersion { revision, deleted, content } in page.versions {
            let key =
                if deleted { content.clone() } else { Record::decode(content.clone())?.key() };
            let place = mvcc::version_place(&key, Revision(revision));
            let live = self.load.version(place, (!deleted).then_some(content))?;
            if let Some(lease) = live.and_then(|live| live.lease) {
                self.row(restore::attached_row(lease, &key))?;
            }
        }
        for commit in page.events.chunk_by(|a, b| a.revision == b.revision) {
            let event = |&HistoryEvent { ref key, deleted, position, .. }| EventKey {
                key: key.clone(),
                deleted,
                position: if self.keeps_positions { position } else { 0 },
            };
            self.load.commit(Revision(commit[0].revision), commit.iter().map(event).collect())?;
        }
        Ok(())
    }

    /// Completes the state.
    ///
    /// # Errors
    /// If the pages were not a complete history, or the engine fails.
    pub fn finish(self) -> Result<State<E>, ImportError> {
        self.load.finish(AppliedMark { index: 1, term: 1 })
    }

    /// Builds one range of `layout` from a keyspace with one range: the data range with this `span`, or else the sequencer.
    ///
    /// # Errors
    /// Those of both engines.
    pub fn divide<X: From<Error> + From<ImportError>>(
        engine: Arc<E>,
        whole: &View,
        layout: &Layout,
        span: Option<&DataSpan>,
    ) -> Result<State<E>, X> {
        let mut builder = Self::begin(engine, mvcc::Limits::default(), Cut::of(whole), span)?;
        match span {
            None => builder.sequencer::<X>(whole, layout)?,
            Some(span) => {
                for page in Reader::pages_of(whole, span.clone()) {
                    builder.page(page?)?;
                }
            }
        }
        Ok(builder.finish()?)
    }

    /// Builds a data range that replaces a lost one, from a state that is compacted at its revision. Returns the range, and the number
    /// of keys that it lacks because they have a lease. That lease may have ended since, and then nothing would delete them.
    ///
    /// # Errors
    /// Those of both engines.
    pub fn refill<X: From<Error> + From<ImportError>>(
        engine: Arc<E>,
        whole: &View,
        span: &DataSpan,
    ) -> Result<(State<E>, u64), X> {
        let mut builder = Self::begin(engine, mvcc::Limits::default(), Cut::of(whole), Some(span))?;
        let mut leased = 0;
        for page in Reader::pages_of(whole, span.clone()) {
            let mut page = page?;
            page.versions.retain(|version| {
                let record = Record::decode(version.content.clone());
                let has_lease = !version.deleted && record.is_ok_and(|one| one.lease.is_some());
                leased += u64::from(has_lease);
                !has_lease
            });
            builder.page(page)?;
        }
        Ok((builder.finish()?, leased))
    }

    /// Adds the commit times and the [`keyspace_rows`] of a state, except for the alarm of an unclear corruption check.
    /// No check of the copy would end it.
    ///
    /// # Errors
    /// Those of both engines.
    pub fn copy_rows<X: From<Error> + From<ImportError>>(
        &mut self,
        source: &View,
    ) -> Result<(), X> {
        let alarm = meta::alarm(proto::etcdserverpb::AlarmType::Corrupt.into(), NO_MEMBER);
        let is_unclear = Check::of(source)?.is_unclear;
        for row in keyspace_rows(source)? {
            let row = row?;
            if !is_unclear || row.0 != alarm {
                self.row(row)?;
            }
        }
        for row in source.meta_scan(meta::TIMES).map_err(Error::from)? {
            self.row(row.map_err(Error::from)?)?;
        }
        Ok(())
    }
}

/// The rows that belong to the keyspace and not to one of its ranges, in key order: alarms, users, roles, the compacted revision, guards,
/// leases and the lineage.
///
/// # Errors
/// If the state cannot be read. The iterator returns such errors, too.
pub fn keyspace_rows(view: &View) -> Result<impl Iterator<Item = Result<Row, Error>>, Error> {
    let prefixes = [
        meta::ALARMS,
        meta::ROLES,
        meta::AUTH,
        meta::USERS,
        meta::COMPACTED,
        meta::GUARDS,
        meta::LEASES,
        meta::LINEAGE,
    ];
    let scans: Result<Vec<_>, _> = prefixes.iter().map(|prefix| view.meta_scan(prefix)).collect();
    Ok(scans?.into_iter().flatten().map(|row| Ok(row?)))
}

type LeasedSpans = (LeaseId, Vec<KeySpan>);

/// The spans that may have keys of each lease, by lease and key.
fn leased_spans(view: &View) -> Result<impl Iterator<Item = Result<LeasedSpans, Error>>, Error> {
    Ok(view.meta_scan(meta::ATTACHED)?.chain(view.meta_scan(rows::LEASED_RANGES)?).map(
        move |row| {
            let (row, value) = row?;
            if let Some((lease, key)) = attached::parse(&row) {
                return Ok((lease, vec![KeySpan::one(key)]));
            }
            let lease = rows::lease_of_leased_ranges(&row)
                .ok_or_else(|| Error::Storage("invalid row of a lease".into()))?;
            Ok((lease, rows::decode::<LeasedRanges>(value)?.spans().collect()))
        },
    ))
}

/// The rows that make a built state the sequencer of `layout`.
///
/// # Errors
/// If the state has keys, or cannot be read.
pub fn sequencer_rows(view: &View, layout: &Layout) -> Result<Vec<Row>, StateError> {
    check_span(view, &KeySpan::new(Bytes::new(), Bytes::new()))?;
    let mut totals = Totals::default();
    for row in view.meta_scan(rows::LEASED_RANGES)? {
        totals.leased_ranges_bytes += row?.1.len() as u64;
    }
    let Cut { revision, compacted } = Cut::of(view);
    let revision = if revision > Revision::FIRST.0 { revision } else { 0 };
    let row = RangeRow { revision, compacted, ..RangeRow::default() };
    let ranges = layout.ranges().iter().map(|range| rows::range_row(range.id(), &row));
    Ok(ranges.chain([rows::layout_row(layout), rows::totals_row(&totals)]).collect())
}

/// Checks that a built state can be the only range of a keyspace.
///
/// # Errors
/// If it is a built sequencer, or cannot be read.
pub fn check_whole(view: &View) -> Result<(), StateError> {
    match view.meta_scan(rows::LEASED_RANGES)?.next().transpose()? {
        Some(_) => Err(invalid("it is the sequencer of a split keyspace")),
        None => Ok(()),
    }
}

/// Checks that a built state can be the data range with this span, in a keyspace whose sequencer has this cut.
///
/// # Errors
/// The first problem.
pub fn check_data_range(view: &View, cut: Cut, span: &DataSpan) -> Result<(), StateError> {
    if Cut::of(view) != cut {
        return Err(invalid("its ranges have different revisions"));
    }
    for others in outside(&KeySpan::prefix(meta::ATTACHED)) {
        if view.meta_span(&others)?.next().transpose()?.is_some() {
            return Err(invalid("a data range has rows of the whole keyspace"));
        }
    }
    check_span(view, &span.keys())
}

/// Checks that a built state can replace the lost data range with this span. The sequencer must not need to know anything about it.
///
/// # Errors
/// The first problem.
pub fn check_refill(view: &View, span: &DataSpan) -> Result<(), StateError> {
    if view.compacted() != view.revision() {
        return Err(invalid("it has a history"));
    }
    if view.meta_scan(meta::ATTACHED)?.next().transpose()?.is_some() {
        return Err(invalid("it has keys with leases"));
    }
    check_data_range(view, Cut::of(view), span)
}

fn check_span(view: &View, span: &KeySpan) -> Result<(), StateError> {
    let compacted = view.compacted();
    let mut is_inside = true;
    for others in outside(span) {
        is_inside &=
            view.history(&others, compacted, view.revision())?.next().transpose()?.is_none();
    }
    // Only the deletions at the compacted revision have no versions.
    let mut parts = view.events(compacted..=compacted)?;
    while let Some(part) = parts.next_keys().map_err(ReadError::from)? {
        is_inside &= part.changes.iter().all(|change| span.contains(&change.key));
    }
    if is_inside { Ok(()) } else { Err(invalid("a range has keys of another one")) }
}

fn outside(span: &KeySpan) -> impl Iterator<Item = KeySpan> + use<> {
    let after = span.end.clone().map(|start| KeySpan { start, end: None });
    std::iter::once(KeySpan::new(Bytes::new(), span.start.clone())).chain(after)
}

fn invalid(problem: &str) -> StateError {
    StateError::Invalid(problem.to_owned())
}
