//! Reads the history of a keyspace at one revision, independent of its boundaries: for snapshots, copies and restores.
//!
//! One state of the sequencer defines a [`Cut`]. A [`Reader`] asks the ranges for pages of this cut, and a [`Builder`] turns the pages
//! into a new state. A keyspace with one range can be read in the same way, so it can be divided.
//!
//! For example, the sequencer is at revision 42 and compacted at 40. Range A was last written at 42, and range B at 17:
//!
//! 1. The reader asks A, and then B, for their versions. A replica of A answers when it has revision 42, one of B at 17.
//! 2. It asks both for the events from 40 to 42, and merges them by revision and position (T6).
//!
//! INVARIANT: A page depends only on its query. So any replica can answer it, also after later writes. A replica that has
//! compacted beyond the cut answers from its [protected history](mvcc::protected) or from a view that it [holds](Holds), or fails.
//!
//! Caveat: events are stored by revision. So dividing a range into n ranges reads its events, without their values, n times.

mod builder;
mod holds;
mod page;
mod reader;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use mvcc::{Revision, View};
use prost::Message;

pub use builder::{
    Builder, check_data_range, check_refill, check_whole, keyspace_rows, sequencer_rows,
};
pub use holds::{HOLD_TIME, Holds};
pub use page::{HistoryEvent, HistoryPage, HistoryQuery, HistoryVersion, HoldQuery};
pub use reader::{Reader, ReaderStep};

use super::{Answer, AnswerKind, DataSpan, Layout, Query, QueryKind, RangeId, RangeRow};
use crate::error::Error;

/// The part of a history that one state of a keyspace contains.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Cut {
    /// The newest revision.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// The oldest revision that can be read, or 0.
    #[prost(int64, tag = "2")]
    pub compacted: i64,
}

impl Cut {
    /// The revisions of a view.
    #[must_use]
    pub fn of(view: &View) -> Self {
        Self { revision: view.revision().0, compacted: view.compacted().0 }
    }
}

/// A range that has keys of a cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// The range and its keys.
    pub span: DataSpan,
    /// A replica with this revision has all changes of the cut.
    pub needs: i64,
}

impl Source {
    /// The sources of the cut of `view`, in key order. The view shows the range `id`: a sequencer, or the only range of a keyspace.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn all(view: &View, id: RangeId) -> Result<Vec<Self>, Error> {
        let revision = view.revision().0;
        let Some(layout) = Layout::of(view)? else {
            return Ok(vec![Self {
                span: DataSpan { id: id.0, ..DataSpan::default() },
                needs: revision,
            }]);
        };
        let source = |span: &DataSpan| {
            Ok(Self {
                span: span.clone(),
                needs: RangeRow::of(view, span.id())?.revision.min(revision),
            })
        };
        layout.ranges().iter().map(source).collect()
    }

    /// [`Source::needs`] for each of [`Source::all`].
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn needed_revisions(view: &View) -> Result<Vec<i64>, Error> {
        // The revisions do not depend on the id.
        Ok(Self::all(view, RangeId::FIRST)?.iter().map(|source| source.needs).collect())
    }

    /// The query for a page of this range.
    #[must_use]
    pub fn query(&self, query: HistoryQuery) -> Query {
        Query::new(self.span.version, Revision(self.needs), QueryKind::History(query))
    }

    /// The query for a hold in this range.
    #[must_use]
    pub fn hold(&self, query: HoldQuery) -> Query {
        Query::new(self.span.version, Revision(self.needs), QueryKind::Hold(query))
    }
}

impl TryFrom<Answer> for HistoryPage {
    type Error = Error;

    fn try_from(answer: Answer) -> Result<Self, Error> {
        if let Some(AnswerKind::History(page)) = answer.kind {
            Ok(page)
        } else {
            Err(Answer::mismatch())
        }
    }
}

/// The layout with these boundaries, for ranges that have no ids yet. They are numbered from 0.
///
/// # Errors
/// If the boundaries are empty keys, or not in ascending order.
pub fn planned_layout(split_at: &[Bytes]) -> Result<Layout, Error> {
    let bounds = [&[Bytes::new()], split_at, &[Bytes::new()]].concat();
    let span = |(id, two): (u64, &[Bytes])| DataSpan {
        id,
        start: two[0].clone(),
        end: two[1].clone(),
        version: 0,
    };
    Layout::new((0..).zip(bounds.windows(2)).map(span).collect())
}
