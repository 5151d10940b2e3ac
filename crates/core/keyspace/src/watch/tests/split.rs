//! The sequencer and the data ranges of a split keyspace, and the queries on their way to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft::RangeId;
use mvcc::engine::mem::MemEngine;
use mvcc::{Batch, Change, Commit, Revision, State};
use prost::Message as _;

use super::super::{Hub, QueryId};
use crate::split::{DataSpan, EventPage, EventsQuery, Layout, RangeRow, rows};

pub(super) struct Split {
    pub(super) layout: Layout,
    pub(super) sequencer: State<MemEngine>,
    /// The ids of the ranges begin at 0.
    pub(super) data: BTreeMap<u64, State<MemEngine>>,
    /// The ranges whose queries fail.
    pub(super) down: BTreeSet<u64>,
    pub(super) queries: Vec<(QueryId, u64, EventsQuery)>,
    index: u64,
    commits: Vec<Commit>,
}

impl Split {
    pub(super) fn new(boundaries: impl IntoIterator<Item = impl Into<Bytes>>) -> Self {
        let open = || State::open(Arc::new(MemEngine::new())).expect("an empty engine opens");
        let mut edges = vec![Bytes::new()];
        edges.extend(boundaries.into_iter().map(Into::into).chain([Bytes::new()]));
        let span = |(id, two): (u64, &[Bytes])| DataSpan {
            id,
            start: two[0].clone(),
            end: two[1].clone(),
            version: 0,
        };
        let layout = Layout::new((0..).zip(edges.windows(2)).map(span).collect()).expect("sorted");
        let data = layout.ranges().iter().map(|span| (span.id, open())).collect();
        let row = rows::layout_row(&layout);
        let mut split = Self {
            layout,
            sequencer: open(),
            data,
            down: BTreeSet::new(),
            queries: Vec::new(),
            index: 0,
            commits: Vec::new(),
        };
        split.set_row(row);
        split
    }

    /// Applies a batch to a data range, or to the sequencer.
    pub(super) fn apply(&mut self, range: Option<u64>, batch: Batch) {
        self.index += 1;
        let state =
            range.map_or(&mut self.sequencer, |id| self.data.get_mut(&id).expect("it exists"));
        state.apply(Batch { index: self.index, term: 1, ..batch });
    }

    pub(super) fn set_row(&mut self, (key, value): (Bytes, Bytes)) {
        self.apply(None, Batch { meta: vec![(key, Some(value))], ..Batch::default() });
    }

    /// Divides a commit among the ranges. Each change is one operation of the transaction.
    pub(super) fn commit(&mut self, commit: &Commit) {
        self.commits.push(commit.clone());
        let mut parts = BTreeMap::<u64, Vec<Change>>::new();
        for (position, change) in (0..).zip(&commit.changes) {
            let part = parts.entry(self.layout.locate(&change.key).id).or_default();
            part.push(Change { position, ..change.clone() });
        }
        let parts = parts.into_iter().map(|(id, part)| (id, Commit::new(commit.revision, part)));
        self.commit_parts(commit.revision, parts.collect());
    }

    pub(super) fn commit_parts(&mut self, revision: Revision, parts: Vec<(u64, Commit)>) {
        let batch = |commit| Batch { commit: Some(Arc::new(commit)), ..Batch::default() };
        for (id, part) in parts {
            self.apply(Some(id), batch(part));
            self.set_row(rows::range_row(
                RangeId(id),
                &RangeRow { revision: revision.0, ..RangeRow::default() },
            ));
        }
        self.apply(None, batch(Commit::new(revision, Vec::new())));
    }

    /// The same history in other ranges, as after splits and merges. The queries under way are lost.
    pub(super) fn with_boundaries(&self, boundaries: [&'static str; 3]) -> Self {
        let mut new = Self::new(boundaries);
        self.commits.iter().for_each(|commit| new.commit(commit));
        new.apply(None, Batch { compact: Some(self.sequencer.compacted()), ..Batch::default() });
        let mut totals =
            crate::split::Totals::of(&self.sequencer.view()).expect("memory does not fail");
        totals.layout_version += 1;
        new.set_row(rows::layout_row(&new.layout.clone().with_version(totals.layout_version)));
        new.set_row(rows::totals_row(&totals));
        new
    }

    /// Lets a data range follow the compaction of the sequencer.
    pub(super) fn handle_compaction(&mut self, id: u64) {
        let compact = Some(self.sequencer.compacted().min(self.data[&id].revision()));
        self.apply(Some(id), Batch { compact, ..Batch::default() });
    }

    pub(super) fn step(&mut self, hub: &mut Hub, now: Duration) -> bool {
        let has_worked = hub.step(now, &self.sequencer.view()).expect("memory does not fail");
        while let Some((id, RangeId(range), query)) = hub.next_query() {
            self.queries.push((id, range, query));
        }
        has_worked
    }

    /// Ends one of the queries. Returns the size of its page.
    pub(super) fn answer(&mut self, hub: &mut Hub, now: Duration, number: usize) -> usize {
        let (id, range, query) = self.queries.remove(number);
        let page = query.answer(&self.data[&range].view()).expect("the range has the revision");
        assert!(query.allows(&page), "{query:?}: {page:?}");
        let bytes = page.encode_to_vec();
        let page = EventPage::decode(&bytes[..]).expect("a page can be decoded");
        hub.answer(now, id, (!self.down.contains(&range)).then_some(page));
        bytes.len()
    }
}
