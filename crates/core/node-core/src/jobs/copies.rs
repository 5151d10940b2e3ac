//! Writes one range of a copy, if its source or the new keyspace is split. The keys then come from [queries](keyspace::split::history).
//!
//! A [`RangeCopy`] moves between the core and a task. The task writes pages until it needs another one. The core sends that query,
//! and begins the next task with the answer. So no thread waits for the network.

use std::time::Duration;

use backup::NewRange;
use catalog::{Catalog as _, KeyspaceId, Load, LoadedState};
use keyspace::split::DataSpan;
use keyspace::split::history::{Builder, HistoryPage, HistoryQuery, Reader, ReaderStep, Source};
use keyspace::{Error, Origin};
use multiraft::RangeId;
use mvcc::View;
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use prost::Message as _;

use super::{FIRST_LOAD_TOKEN, LoadError, Loader};
use crate::{Fatal, Shard, Task, TaskKind, Token};

/// A range that is being copied.
pub(crate) struct RangeCopy<E: Engine> {
    loader: Loader<E>,
    builder: Builder<Partition<E>>,
    reader: Reader,
}

/// A copy and the query that it needs next, or `None` when it is complete.
type Next<E> = Result<Option<(RangeCopy<E>, Source, HistoryQuery)>, LoadError>;

impl<E: Engine> RangeCopy<E> {
    /// Only the first range of the new keyspace needs the `first` range of the source.
    fn begin(
        loader: Loader<E>,
        first: Option<View>,
        state: LoadedState,
        spans: Vec<DataSpan>,
    ) -> Result<Self, LoadError> {
        let span = if let NewRange::Data(span) = &loader.role { Some(span) } else { None };
        let mut builder =
            Builder::begin(loader.target.partition.clone(), loader.target.limits, state.cut, span)?;
        let mut sources: Vec<_> = spans
            .into_iter()
            .zip(state.needs)
            .map(|(span, needs)| Source { span, needs })
            .collect();
        match (&first, &loader.role) {
            (Some(first), NewRange::Sequencer(layout)) => {
                builder.sequencer::<LoadError>(first, layout)?;
                sources.clear();
            }
            (Some(first), _) => builder.copy_rows::<LoadError>(first)?,
            (None, _) => {}
        }
        let reader = Reader::new(state.cut, sources, span.cloned().unwrap_or_default());
        Ok(Self { loader, builder, reader })
    }

    fn write(mut self, pause: &dyn Fn()) -> Next<E> {
        loop {
            match self.reader.step() {
                ReaderStep::Ask(source, query) => {
                    self.loader.count(0)?;
                    return Ok(Some((self, source, query)));
                }
                ReaderStep::Page(page) => {
                    self.loader.count(page.encoded_len())?;
                    self.builder.page(page)?;
                    pause();
                }
                ReaderStep::End => {
                    return self
                        .loader
                        .finish(self.builder.finish()?, Origin::Cluster, pause)
                        .map(|()| None);
                }
            }
        }
    }
}

/// The ranges that have the keys of a keyspace, in key order.
pub(super) fn key_ranges(catalog: &View, keyspace: u64) -> Result<Vec<DataSpan>, Error> {
    let Some(keyspace) = catalog.keyspace(KeyspaceId(keyspace))? else { return Ok(Vec::new()) };
    let span = |id| Ok(catalog.descriptor(id)?.ok_or(Error::KeyspaceNotFound)?.span());
    keyspace.ranges().skip(keyspace.is_split().into()).map(span).collect()
}

impl<E: Engine> Shard<E> {
    /// `first` is the state of the source's first range, if the loader writes the first range of the copy.
    pub(super) fn begin_copy(&mut self, loader: Loader<E>, first: Option<View>) {
        let spans = key_ranges(&self.catalog(), loader.permit.load.source);
        self.copy_task(loader.task_kind(), loader.range(), move |pause| {
            let Load { state, .. } = &loader.permit.load;
            let spans = spans?;
            let state = loader.permit.progress.state.get().or(state.as_ref());
            let state = state.filter(|state| state.needs.len() == spans.len()).cloned();
            RangeCopy::begin(loader, first, state.ok_or(Error::KeyspaceNotFound)?, spans)?
                .write(pause)
        });
    }

    /// Continues the copies whose queries have ended.
    pub(super) fn continue_copies(&mut self) {
        let is_own = |(token, _): &mut (Token, _)| token.0 >= FIRST_LOAD_TOKEN;
        for (token, answer) in self.shared.output.answers.extract_if(.., is_own).collect::<Vec<_>>()
        {
            let range = RangeId(token.0 - FIRST_LOAD_TOKEN);
            let mut copy = self.copies.remove(&range).expect("each query has one answer");
            self.copy_task(copy.loader.task_kind(), range, move |pause| {
                copy.reader
                    .receive(answer.and_then(HistoryPage::try_from))
                    .map_err(LoadError::Source)?;
                copy.write(pause)
            });
        }
    }

    fn copy_task(
        &mut self,
        kind: TaskKind,
        range: RangeId,
        work: impl FnOnce(&dyn Fn()) -> Next<E> + Send + 'static,
    ) {
        self.shared.output.tasks.push(Task::paced(kind, move |pause| {
            let next = work(pause);
            Box::new(move |core, now| core.copy_written(now, range, next))
        }));
    }

    fn copy_written(&mut self, now: Duration, range: RangeId, next: Next<E>) -> Result<(), Fatal> {
        let Ok(Some((copy, source, query))) = next else {
            self.load_ended(range, next.map(drop));
            return Ok(());
        };
        self.copies.insert(range, copy);
        self.query(now, source.span.id(), Token(FIRST_LOAD_TOKEN + range.0), source.query(query))
    }
}
