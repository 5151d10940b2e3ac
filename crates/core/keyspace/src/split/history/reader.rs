//! Decides which page to ask for next, and merges the events of the ranges. The [parent module](super) has an example.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use mvcc::View;

use super::page::{Cursor, PAGE_BYTES_MAX};
use super::{Cut, HistoryEvent, HistoryPage, HistoryQuery, Source};
use crate::error::Error;
use crate::split::{Answer, DataSpan};

/// The events that wait for the merge have the size of at most this many full pages, and one more key for each range.
const BUFFERED_PAGES_MAX: usize = 32;

/// How often the reader asks for one page. Each query tries all replicas, until the request timeout.
const ATTEMPTS_MAX: u32 = 3;

/// What the user of a [`Reader`] must do next.
#[derive(Debug)]
pub enum ReaderStep {
    /// Send this query, and pass its result to [`Reader::receive`].
    Ask(Source, HistoryQuery),
    /// Use this page. All versions precede all events.
    Page(HistoryPage),
    /// The history is complete.
    End,
}

/// What a page contains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PageKind {
    Versions,
    Events,
}

/// What a reader returns.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Selection {
    /// All versions, and all events without their records.
    History,
    /// Only versions.
    Keys,
    /// Only events, with their records.
    Changes,
}

/// The progress in one source.
struct Stream {
    source: Source,
    /// Present if the range has more pages of the current kind.
    after: Option<Cursor>,
    events: VecDeque<HistoryEvent>,
    /// Whether the merge has reached the last event of the previous page, and needs its record.
    repeats_last: bool,
}

impl Stream {
    /// Checks a page of changes. Copies the events that may wait for the merge, so that they do not keep a large buffer alive.
    fn accept_changes(&self, mut page: HistoryPage) -> Result<HistoryPage, Error> {
        let repeated = usize::from(self.repeats_last);
        let count = page.events.len();
        let may_lack_record = |at| at >= repeated && at + 1 == count && page.last.is_some();
        if count < repeated
            || !page.events.iter().position(HistoryEvent::lacks_record).is_none_or(may_lack_record)
        {
            return Err(Answer::mismatch());
        }
        for event in &mut page.events[repeated..] {
            event.key = Bytes::copy_from_slice(&event.key);
            event.record = Bytes::copy_from_slice(&event.record);
        }
        Ok(page)
    }
}

/// Reads the history of a span from the ranges that have its keys, with one query at a time.
pub struct Reader {
    selection: Selection,
    cut: Cut,
    span: DataSpan,
    streams: Vec<Stream>,
    /// The pages that are needed before the merge can continue: their kind, and the index of their stream.
    wanted: VecDeque<(PageKind, usize)>,
    /// The revision, the position and the stream of each first event.
    heads: BTreeSet<(i64, u32, usize)>,
    versions: Option<HistoryPage>,
    failures: u32,
    /// The revision of the last merged event.
    merged_revision: i64,
    /// The number of merged events with this revision.
    merged_count: usize,
    /// The number of events that the streams repeat after [`Reader::handle_sources`].
    repeated: usize,
    /// The versions before this key were read from earlier sources.
    unread: Bytes,
}

impl Reader {
    /// Reads the keys of `span` from `sources`, which are in key order. The default span has all keys.
    #[must_use]
    pub fn new(cut: Cut, sources: Vec<Source>, span: DataSpan) -> Self {
        Self::begin(Selection::History, cut, sources, span)
    }

    /// Reads only the versions that are live at `revision`. The sources must be from a view with at least this revision.
    #[must_use]
    pub fn keys(revision: i64, sources: Vec<Source>) -> Self {
        let cut = Cut { revision, compacted: revision };
        Self::begin(Selection::Keys, cut, sources, DataSpan::default())
    }

    /// Reads only the events after the revision `after` and up to `last`, with their records. The sources must be from a view
    /// with at least the revision `last`. It asks no range whose last change is older, so such a range can hibernate.
    #[must_use]
    pub fn changes(after: i64, last: i64, sources: Vec<Source>) -> Self {
        let cut = Cut { revision: last, compacted: after.saturating_add(1) };
        Self::begin(Selection::Changes, cut, sources, DataSpan::default())
    }

    fn begin(selection: Selection, cut: Cut, mut sources: Vec<Source>, span: DataSpan) -> Self {
        for source in &mut sources {
            source.needs = source.needs.min(cut.revision);
        }
        if selection == Selection::Changes {
            sources.retain(|source| source.needs >= cut.compacted);
        }
        let overlaps = |one: &Source| {
            one.span.keys().contains(&span.start) || span.keys().contains(&one.span.start)
        };
        let stream =
            |source| Stream { source, after: None, events: VecDeque::new(), repeats_last: false };
        let streams: Vec<_> = sources.into_iter().filter(overlaps).map(stream).collect();
        let unread = span.start.clone();
        let of_all = |kind| (0..streams.len()).map(move |at| (kind, at));
        let wanted = match selection {
            Selection::History => {
                of_all(PageKind::Versions).chain(of_all(PageKind::Events)).collect()
            }
            Selection::Keys => of_all(PageKind::Versions).collect(),
            Selection::Changes => of_all(PageKind::Events).collect(),
        };
        Self {
            selection,
            cut,
            span,
            streams,
            wanted,
            heads: BTreeSet::new(),
            versions: None,
            failures: 0,
            merged_revision: cut.compacted,
            merged_count: 0,
            repeated: 0,
            unread,
        }
    }

    /// Continues with other sources instead of receiving a result, because ranges were split or merged.
    ///
    /// # Panics
    /// If the last step was no query.
    pub fn handle_sources(&mut self, sources: Vec<Source>) {
        let &(kind, at) = self.wanted.front().expect("the reader has asked");
        let mut next = Self::begin(self.selection, self.cut, sources, self.span.clone());
        let Stream { source, after, .. } = &self.streams[at];
        if kind == PageKind::Events {
            // A cursor of events is valid only in its range. So all new sources begin with the current revision, and the merge skips
            // the events that it has already returned.
            next.wanted.retain(|&(kind, _)| kind == PageKind::Events);
            next.cut.compacted = self.merged_revision;
            next.merged_revision = self.merged_revision;
            next.merged_count = self.merged_count;
            next.repeated = self.merged_count;
        } else {
            // A cursor of versions is a key, so it continues in the range that has this key now.
            next.unread = (&source.span.start).max(&self.unread).clone();
            let key = after.as_ref().map_or(&next.unread, |after| &after.key);
            let first =
                next.streams.partition_point(|one| one.source.span.start <= key).saturating_sub(1);
            next.wanted.drain(..first);
            next.streams[first].after.clone_from(after);
        }
        *self = next;
    }

    /// The next step. It returns the same query until it has received the answer.
    pub fn step(&mut self) -> ReaderStep {
        if let Some(page) = self.versions.take() {
            return ReaderStep::Page(page);
        }
        let Some(&(kind, at)) = self.wanted.front() else {
            return if self.heads.is_empty() {
                ReaderStep::End
            } else {
                ReaderStep::Page(self.merge())
            };
        };
        // The merge needs a page of events from each stream at the same time, so many streams get smaller pages.
        let wants_events = kind == PageKind::Events;
        let shares = if wants_events { self.streams.len().div_ceil(BUFFERED_PAGES_MAX) } else { 1 };
        let shares = shares.try_into().unwrap_or(u32::MAX);
        let Stream { source, after, repeats_last, .. } = &self.streams[at];
        let start = if wants_events { &self.span.start } else { &self.unread }.clone();
        let span = DataSpan { start, ..self.span.clone() };
        let after = after.clone();
        ReaderStep::Ask(
            source.clone(),
            HistoryQuery {
                cut: self.cut,
                span,
                wants_events,
                after,
                shares,
                wants_records: self.selection == Selection::Changes,
                repeats_last: *repeats_last,
            },
        )
    }

    /// Takes the result of the last [`ReaderStep::Ask`].
    ///
    /// # Errors
    /// The error of the query, if the reader gives up.
    ///
    /// # Panics
    /// If the last step was no query.
    pub fn receive(&mut self, mut result: Result<HistoryPage, Error>) -> Result<(), Error> {
        let &(kind, at) = self.wanted.front().expect("the reader has asked");
        if self.selection == Selection::Changes {
            result = result.and_then(|page| self.streams[at].accept_changes(page));
        }
        self.failures = if result.is_ok() { 0 } else { self.failures + 1 };
        let HistoryPage { versions, events, last } = match result {
            Err(_) if self.failures < ATTEMPTS_MAX => return Ok(()),
            result => result?,
        };
        self.wanted.pop_front();
        self.streams[at].after = last;
        self.streams[at].repeats_last = false;
        match kind {
            PageKind::Events => self.streams[at].events = events.into(),
            PageKind::Versions => {
                self.versions = Some(HistoryPage { versions, ..HistoryPage::default() })
            }
        }
        self.advance(kind, at);
        Ok(())
    }

    /// Like [`Reader::receive`]. But if the asked range has changed, this continues with the sources that `current` returns.
    ///
    /// # Errors
    /// See [`Reader::receive`].
    ///
    /// # Panics
    /// If the last step was no query.
    pub fn receive_or_follow(
        &mut self,
        result: Result<HistoryPage, Error>,
        current: impl FnOnce() -> Option<Vec<Source>>,
    ) -> Result<(), Error> {
        let &(_, at) = self.wanted.front().expect("the reader has asked");
        let is_replaced =
            |all: &Vec<Source>| all.iter().all(|one| one.span != self.streams[at].source.span);
        if matches!(result, Err(Error::RangeChanged | Error::KeyspaceNotFound))
            && let Some(sources) = current().filter(is_replaced)
        {
            self.handle_sources(sources);
            return Ok(());
        }
        self.receive(result)
    }

    /// Returns all pages, for a caller that can wait for `ask`. If a range has changed, `current` returns the new sources. Do not
    /// continue after an error.
    pub fn pages(
        mut self,
        mut ask: impl FnMut(&Source, HistoryQuery) -> Result<HistoryPage, Error>,
        mut current: impl FnMut() -> Option<Vec<Source>>,
    ) -> impl Iterator<Item = Result<HistoryPage, Error>> {
        std::iter::from_fn(move || {
            loop {
                match self.step() {
                    ReaderStep::Ask(source, query) => {
                        let result = ask(&source, query);
                        if let Err(error) = self.receive_or_follow(result, &mut current) {
                            return Some(Err(error));
                        }
                    }
                    ReaderStep::Page(page) => return Some(Ok(page)),
                    ReaderStep::End => return None,
                }
            }
        })
    }

    /// The pages of a span of a keyspace that has one range.
    pub fn pages_of(
        view: &View,
        span: DataSpan,
    ) -> impl Iterator<Item = Result<HistoryPage, Error>> {
        let source = Source { span: DataSpan::default(), needs: view.revision().0 };
        Self::new(Cut::of(view), vec![source], span).pages(|_, query| query.answer(view), || None)
    }

    /// Lets the next event of a stream take part in the merge, or else asks for its next page.
    fn advance(&mut self, kind: PageKind, at: usize) {
        let stream = &self.streams[at];
        if let Some(first) = stream.events.front() {
            self.heads.insert((first.revision, first.position, at));
        } else if stream.after.is_some() {
            self.wanted.push_front((kind, at));
        }
    }

    /// Merges events until a range must be asked again, because its next event may precede all others.
    fn merge(&mut self) -> HistoryPage {
        let mut page = HistoryPage::default();
        let mut bytes = 0;
        while self.wanted.is_empty()
            && bytes < PAGE_BYTES_MAX
            && let Some((.., at)) = self.heads.pop_first()
        {
            let event = self.streams[at].events.pop_front().expect("a head is an event");
            bytes += event.bytes();
            if self.repeated > 0 {
                self.repeated -= 1;
            } else if self.selection == Selection::Changes && event.lacks_record() {
                self.streams[at].repeats_last = true;
            } else {
                if event.revision != self.merged_revision {
                    self.merged_revision = event.revision;
                    self.merged_count = 0;
                }
                self.merged_count += 1;
                page.events.push(event);
            }
            self.advance(PageKind::Events, at);
        }
        page
    }
}
