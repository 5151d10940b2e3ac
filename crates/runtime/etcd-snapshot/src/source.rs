//! Reads the history for a snapshot, from the local replica or from the data ranges of a split keyspace.

use std::hash::{BuildHasher as _, RandomState};

use catalog::Catalog as _;
use keyspace::Error;
use keyspace::split::history::{Cut, HOLD_TIME, HistoryPage, HoldQuery, Reader, Source};
use keyspace::split::{DataSpan, Layout, Query};
use mvcc::View;
use node::{Handle, Pacer};
use tokio::sync::{oneshot, watch};

use crate::write::Pages;

/// The number of ranges that a snapshot asks at the same time to hold their history.
const HOLDS_AT_ONCE: usize = 16;

/// The state of a snapshot.
pub struct HistorySource {
    /// The only range, or the sequencer.
    pub view: View,
    /// `None` unless the keyspace is split.
    pub ranges: Option<Ranges>,
}

/// The data ranges of a split keyspace. They hold the history of a cut until this value is dropped.
pub struct Ranges {
    handle: Handle,
    runtime: tokio::runtime::Handle,
    sources: Vec<Source>,
    recoveries: Option<u64>,
    /// Sends the current list of ranges to the task that renews the holds, so that it also covers ranges that splits and merges have
    /// created.
    holds: watch::Sender<Vec<Source>>,
}

impl Ranges {
    /// Asks the data ranges to hold the history at the revision of `root`, and keeps renewing the holds. Returns `None` if the view is not
    /// that of a sequencer.
    pub async fn hold(handle: &Handle, sequencer: &View) -> Result<Option<Self>, Error> {
        if Layout::of(sequencer)?.is_none() {
            return Ok(None);
        }
        check_no_range_is_lost(handle)?;
        let sources = Source::all(sequencer, handle.range())?;
        let recoveries = recoveries(handle)?;
        let query =
            HoldQuery { reader: RandomState::new().hash_one(()), cut: Some(Cut::of(sequencer)) };
        let (holds, mut wanted) = watch::channel(sources.clone());
        let node = handle.clone();
        let mut all = sources.clone();
        tokio::spawn(async move {
            // Ignore failed renewals. If a hold is lost, a later query of the snapshot fails and reports that.
            while !matches!(tokio::time::timeout(HOLD_TIME / 4, wanted.changed()).await, Ok(Err(_)))
            {
                all.clone_from(&wanted.borrow());
                let _or_hold_expires = ask_all(&node, &all, query).await;
            }
            let _or_hold_expires = ask_all(&node, &all, HoldQuery { cut: None, ..query }).await;
        });
        ask_all(handle, &sources, query).await?;
        let runtime = tokio::runtime::Handle::current();
        Ok(Some(Self { handle: handle.clone(), runtime, sources, recoveries, holds }))
    }

    /// The ranges that have the keys now. Blocks.
    fn current(&self) -> Option<Vec<Source>> {
        let handle = self.handle.clone();
        let (sender, sequencer) = oneshot::channel();
        self.runtime.spawn(async move { drop(sender.send(handle.read_index().await)) });
        let sources =
            Source::all(&sequencer.blocking_recv().ok()?.ok()?, self.handle.range()).ok()?;
        self.holds.send_replace(sources.clone());
        Some(sources)
    }

    /// Reads one page of history from a data range. Blocks.
    fn ask(&self, source: &Source, query: Query) -> Result<HistoryPage, Error> {
        let handle = self.handle.clone();
        let range = source.span.id();
        let (sender, answer) = oneshot::channel();
        self.runtime.spawn(async move { drop(sender.send(handle.query(range, query).await)) });
        let page = answer.blocking_recv().unwrap_or(Err(Error::Stopped))?.try_into()?;
        // A recovery may have removed writes of the cut.
        if recoveries(&self.handle)? == self.recoveries {
            Ok(page)
        } else {
            Err(Error::RangeChanged)
        }
    }
}

/// Fails if a range has lost all its replicas. A query to such a range would only time out, without telling the reason.
fn check_no_range_is_lost(handle: &Handle) -> Result<(), Error> {
    let catalog = handle.catalog().view();
    let Some(keyspace) = catalog.keyspace(handle.keyspace_id())? else { return Ok(()) };
    let nodes = handle.nodes();
    match catalog.ranges_of(&keyspace)?.iter().find(|range| range.placement.is_lost(&nodes)) {
        Some(lost) => Err(Error::Unsafe(format!(
            "range {} has lost all its replicas: see `quorate status`",
            lost.id().0
        ))),
        None => Ok(()),
    }
}

fn recoveries(handle: &Handle) -> Result<Option<u64>, Error> {
    Ok(handle.catalog().view().keyspace(handle.keyspace_id())?.map(|keyspace| keyspace.recoveries))
}

/// Returns the first error, after all ranges were asked.
async fn ask_all(handle: &Handle, sources: &[Source], query: HoldQuery) -> Result<(), Error> {
    let mut result = Ok(());
    for some in sources.chunks(HOLDS_AT_ONCE) {
        let queries = some.iter().map(|source| (source.span.id(), source.hold(query))).collect();
        result = result.and(handle.query_all(queries).await.into_iter().try_for_each(|answer| {
            match answer {
                // The range was split or merged. The reader later finds the ranges that have its keys now.
                Err(Error::RangeChanged | Error::KeyspaceNotFound) => Ok(()),
                answer => answer.map(drop),
            }
        }));
    }
    result
}

impl HistorySource {
    /// Returns the pages of the history. The iterator blocks.
    pub fn pages<'a>(&'a self, pacer: &'a dyn Pacer) -> Pages<'a> {
        let Some(ranges) = &self.ranges else {
            return Box::new(Reader::pages_of(&self.view, DataSpan::default()));
        };
        let reader = Reader::new(Cut::of(&self.view), ranges.sources.clone(), DataSpan::default());
        Box::new(reader.pages(
            move |source, query| {
                pacer.pause();
                let page = ranges.ask(source, source.query(query))?;
                pacer.resume();
                Ok(page)
            },
            || ranges.current(),
        ))
    }
}
