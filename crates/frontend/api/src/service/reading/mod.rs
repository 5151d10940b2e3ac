//! Drives a read within the limits for clients: a list, a stream, a transaction that only reads, a hash or a preview.
//!
//! Reading a hundred thousand keys takes tens of milliseconds, and encoding them takes as long again. This must not block the other clients
//! of the frontend thread. So a read may do only a little work on that thread, and then continues in the [pool](crate::pool). It queries
//! other nodes for the data ranges that have no local replica. Their rows count for the rate limit, too.
//!
//! A keyspace with one range is the case in which no step asks another node: see [`cursor`].
//!
//! INVARIANT: A read that waits for another node holds no thread, and has reserved the memory of its records.

mod cursor;

use std::convert::Infallible;
use std::sync::Arc;

use keyspace::split::{Query, Read, ReadKind, ReadStep};
use keyspace::{Error, RangeStream, Request, Response};
use mvcc::{KeySpan, Revision, View};
use node::{Cost, Lane, RangeId, ReadTurn};
use proto::etcdserverpb as pb;

use self::cursor::Cursor;
use super::cost;
use super::requests::{with_header, wrong_response_type};
use crate::attribution::phases::Phase;
use crate::budget::Meter;
use crate::context::Context;
use crate::failure::Failure;
use crate::pool::Allowance;
use crate::read_index::linearizable_view;

/// The additional rows that a read may visit to derive its count from a cached one: up to a thousand commits, and the previous version of
/// each key.
const KNOWN_COUNT_ROWS: usize = 2000;

/// How a response becomes the result of a call.
pub(super) struct Finish<T> {
    /// Converts the response. It also receives the meter with the memory that the read has reserved.
    pub(super) convert: fn(Response, Meter) -> Result<T, Failure>,
    /// Whether the conversion after a large read should run in the pool.
    pub(super) takes_long: fn(&Response) -> bool,
}

/// How far a read has come.
#[expect(clippy::large_enum_variant, reason = "a box would cost each read an allocation")]
enum Progress<T> {
    /// A step, and the memory of the records so far.
    Step(ReadStep, Meter),
    /// The pool has also converted the response, which saves a second wait for a thread.
    Finished(T),
}

/// One read of a call.
pub(super) struct Reading<'a> {
    context: &'a Context,
    kind: ReadKind<'a>,
    /// Checks the permissions in a state of the first range.
    authorize: &'a dyn Fn(&View) -> Result<(), Error>,
    /// The cursor of a stream between two parts.
    paused: Option<Cursor>,
    has_used_pool: bool,
    turn: Option<ReadTurn>,
}

impl<'a> Reading<'a> {
    /// The local replica of the first range must already be as new as the call requires.
    pub(super) fn new(
        context: &'a Context,
        kind: ReadKind<'a>,
        authorize: &'a dyn Fn(&View) -> Result<(), Error>,
    ) -> Self {
        Self { context, kind, authorize, paused: None, has_used_pool: false, turn: None }
    }

    /// Reads the next part of a stream, or a preview. Also returns the memory for it.
    pub(super) async fn next(&mut self) -> Result<(ReadStep, Meter), Failure> {
        let Progress::Step(step, meter) = self.drive::<Infallible>(None).await?;
        Ok((step, meter))
    }

    /// Reads a whole response, and converts it.
    pub(super) async fn respond<T: Send + 'static>(
        &mut self,
        finish: &'static Finish<T>,
    ) -> Result<T, Failure> {
        let (response, meter) = match self.drive(Some(finish)).await? {
            Progress::Finished(result) => return Ok(result),
            Progress::Step(ReadStep::Done(response), meter) => (response, meter),
            Progress::Step(..) => return Err(wrong_response_type()),
        };
        let keyspace = &self.context.keyspace;
        let response = with_header(&keyspace.node, response);
        // Convert a large response in the pool. It can be large even if its last step ran on this thread, for example with records from
        // other nodes.
        if meter.is_large() && (finish.takes_long)(&response) {
            let work = move || (finish.convert)(response, meter);
            return Box::pin(keyspace.pools.run(keyspace.tenant_id(), work)).await?;
        }
        (finish.convert)(response, meter)
    }

    /// Runs the read until it has a result for the client: a response, a preview or a part of a stream.
    ///
    /// Each step begins on the frontend thread, and moves to the pool if it takes too long. Between two steps, the read may query other
    /// nodes, restart because the ranges have changed, or restart after waiting for memory.
    async fn drive<T: Send + 'static>(
        &mut self,
        finish: Option<&'static Finish<T>>,
    ) -> Result<Progress<T>, Failure> {
        let mut cursor = match self.paused.take() {
            Some(cursor) => cursor,
            None => self.begin(self.kind)?,
        };
        let mut meter = Meter::default();
        loop {
            let mut step = self.advance_here(&mut cursor, &mut meter)?;
            if let ReadStep::Interrupted = step {
                let progress;
                (cursor, progress) = Box::pin(self.advance_in_pool(cursor, meter, finish)).await?;
                (step, meter) = match progress {
                    Progress::Step(step, meter) => (step, meter),
                    Progress::Finished(_) => return Ok(progress),
                };
            }
            match step {
                // The pool interrupts a read only when its call has ended.
                ReadStep::Interrupted => return Err(Error::Canceled.into()),
                ReadStep::Ask(queries) => {
                    let Cursor::Split(read) = &mut cursor else {
                        unreachable!("only data ranges get queries")
                    };
                    Box::pin(self.ask(read, &mut meter, queries)).await?;
                }
                ReadStep::Outdated => {
                    cursor.drop_records();
                    meter = Meter::default();
                    cursor = Box::pin(self.begin_again(&cursor)).await?;
                }
                // The read has only measured its response. It begins again when that much memory is free.
                incomplete if meter.is_refused() => {
                    drop(incomplete);
                    meter = Box::pin(self.context.wait_for_memory(meter)).await?;
                    cursor = self.begin(self.kind)?;
                }
                step => {
                    self.paused = Some(cursor);
                    return Ok(Progress::Step(step, meter));
                }
            }
        }
    }

    fn begin(&self, kind: ReadKind<'_>) -> Result<Cursor, Error> {
        let node = &self.context.keyspace.node;
        let limits = &self.context.keyspace.config.limits;
        let view = node.view();
        let is_whole = !node.is_split(&view);
        // The sequencer has the users and the leases, so it answers requests without keys on its own.
        match kind {
            ReadKind::Response(request) if is_whole || !request.reads_keys() => {
                Ok(Cursor::Response(request.clone()))
            }
            ReadKind::Preview(request)
                if is_whole || matches!(request, Request::LeaseLeases(_)) =>
            {
                Ok(Cursor::Preview(request.clone()))
            }
            ReadKind::Stream(request) if is_whole => {
                (self.authorize)(&view)?;
                RangeStream::begin(&view, request.clone(), limits).map(Cursor::Stream)
            }
            _ => self.begin_split(|sequencer| {
                let mut cache = self.context.keyspace.sequencer_cache.borrow_mut();
                Read::begin(cache.of(sequencer, || node.layout(sequencer))?, kind, limits)
            }),
        }
    }

    /// Begins a read of data ranges. It takes a new view of the sequencer, because an earlier view may precede the first split.
    fn begin_split(
        &self,
        begin: impl FnOnce(&View) -> Result<Read, Error>,
    ) -> Result<Cursor, Error> {
        let sequencer = self.context.keyspace.node.view();
        (self.authorize)(&sequencer)?;
        let read = begin(&cost::metered(self.context, sequencer))?;
        self.context.charge_rate(|| Cost::of_ranges(read.ranges()));
        Ok(Cursor::Split(Box::new(read)))
    }

    /// Continues after [`ReadStep::Outdated`].
    async fn begin_again(&self, outdated: &Cursor) -> Result<Cursor, Failure> {
        let keyspace = &self.context.keyspace;
        let cursor = match outdated {
            // No read index is needed: the local replica has detected the first split itself, so it has applied that split.
            Cursor::Response(_) | Cursor::Preview(_) => self.begin(self.kind),
            Cursor::Stream(stream) => self.begin(ReadKind::Rest(stream)),
            Cursor::Split(read) => {
                self.context.enter(Phase::ReadIndex);
                linearizable_view(keyspace).await?;
                self.begin_split(|sequencer| {
                    read.begin_again(sequencer, self.kind, &keyspace.config.limits)
                })
            }
        };
        Ok(cursor?)
    }

    /// The view for the next step. Each step takes the newest one, so that a waiting read pins none.
    fn view(&self, shows_newest: bool) -> Result<View, Error> {
        let view = self.context.keyspace.node.view();
        // Permissions must hold in the state that the client sees.
        if shows_newest {
            (self.authorize)(&view)?;
        }
        Ok(cost::metered(self.context, view))
    }

    fn is_one_key(&self) -> bool {
        matches!(self.kind, ReadKind::Response(request) if is_get(request))
    }

    /// Takes a step on the frontend thread. Returns [`ReadStep::Interrupted`] if the read must continue in the pool.
    fn advance_here(&self, cursor: &mut Cursor, meter: &mut Meter) -> Result<ReadStep, Error> {
        let keyspace = &self.context.keyspace;
        // Taking the view checks the permissions. Do that first, so that a caller without permission never enters the queue of the pool.
        let mut view = self.view(cursor.shows_newest())?;
        if self.is_large(cursor) {
            return Ok(ReadStep::Interrupted);
        }
        if !self.is_one_key() {
            let allowance = Allowance::new(self.rows_max(cursor, &view));
            view = view.monitored(Arc::new(allowance));
        }
        let mut keep = |bytes| meter.keep(&self.context.client().account, bytes);
        let step = cursor.advance(&keyspace.node, &view, &keyspace.config.limits, &mut keep)?;
        if matches!(cursor, Cursor::Response(_))
            && (matches!(step, ReadStep::Interrupted) || meter.is_refused())
        {
            // The scan has kept no records, and begins again in the pool.
            *meter = Meter::default();
            return Ok(ReadStep::Interrupted);
        }
        Ok(step)
    }

    /// Whether the next step is known to be large, so that it goes to the pool without an attempt on the frontend thread.
    fn is_large(&self, cursor: &Cursor) -> bool {
        match cursor {
            Cursor::Stream(_) | Cursor::Response(Request::Hash(_) | Request::HashKv(_)) => true,
            Cursor::Response(_) | Cursor::Preview(_) => self.has_used_pool,
            Cursor::Split(read) => {
                !self.is_one_key() && read.is_large(self.context.keyspace.config.inline_range_keys)
            }
        }
    }

    /// Returns the number of rows that a step may visit on the frontend thread.
    ///
    /// A read that returns few keys gets extra rows, with which it can derive its count from a cached one. API servers of Kubernetes read
    /// one key of a large prefix to learn the current revision, and must not wait behind large lists in the pool.
    fn rows_max(&self, cursor: &Cursor, view: &View) -> usize {
        let rows_max = self.context.keyspace.config.inline_range_keys;
        if let ReadKind::Response(Request::Range(range)) = self.kind
            && keyspace::keys_read_max(range) < rows_max
            && (matches!(cursor, Cursor::Split(_)) || has_known_count(view, range))
        {
            return rows_max + KNOWN_COUNT_ROWS;
        }
        rows_max
    }

    async fn advance_in_pool<T: Send + 'static>(
        &mut self,
        mut cursor: Cursor,
        mut meter: Meter,
        finish: Option<&'static Finish<T>>,
    ) -> Result<(Cursor, Progress<T>), Failure> {
        let keyspace = &self.context.keyspace;
        let account = Arc::clone(&self.context.client().account);
        if !meter.reserve_kept(&account) {
            cursor.drop_records();
        }
        self.wait_for_turn().await?;
        self.has_used_pool = true;
        let node = keyspace.node.clone();
        let config = Arc::clone(&keyspace.config);
        let shows_newest = cursor.shows_newest();
        let work = move |view: View| {
            let step = cursor
                .advance(&node, &view, &config.limits, &mut |bytes| meter.keep(&account, bytes))?;
            let progress = match (step, finish) {
                (ReadStep::Done(response), Some(finish))
                    if !meter.is_refused() && (finish.takes_long)(&response) =>
                {
                    Progress::Finished((finish.convert)(with_header(&node, response), meter)?)
                }
                (step, _) => Progress::Step(step, meter),
            };
            Ok((cursor, progress))
        };
        self.context.enter(Phase::Read);
        keyspace.pools.read(keyspace.tenant_id(), || Ok(self.view(shows_newest)?), work).await?
    }

    async fn ask(
        &mut self,
        read: &mut Read,
        meter: &mut Meter,
        queries: Vec<(RangeId, Query)>,
    ) -> Result<(), Failure> {
        if !meter.reserve_kept(&self.context.client().account) {
            read.drop_records();
        }
        self.wait_for_turn().await?;
        self.context.enter(Phase::OtherRanges);
        let ranges = &self.context.keyspace.queries;
        let pending: Vec<_> =
            queries.into_iter().map(|(range, query)| ranges.ask(range, query)).collect();
        let mut results = Vec::with_capacity(pending.len());
        for result in pending {
            results.push(result.await);
        }
        for result in results {
            let rows =
                result.as_ref().map_or(0, |answer| usize::try_from(answer.rows).unwrap_or(0));
            // The base cost of the call covers the first row.
            self.context.charge_rate(|| Cost::of_rows(rows.saturating_sub(1)));
            read.receive(result, &mut |bytes| meter.keep(&self.context.client().account, bytes));
        }
        Ok(())
    }

    /// Under a rate limit, waits for the keyspace's permit for reads of unknown cost, if this read needs it.
    async fn wait_for_turn(&mut self) -> Result<(), Failure> {
        let needs_turn = match self.kind {
            ReadKind::Response(_) => !self.is_one_key(),
            ReadKind::Preview(_) => self.context.call.lane() == Some(Lane::Calls),
            ReadKind::Stream(_) | ReadKind::Rest(_) => false,
        };
        if needs_turn && self.turn.is_none() {
            self.turn = self.context.turn_to_read().await?;
        }
        Ok(())
    }
}

/// Whether a request reads a single key.
#[inline]
pub(super) fn is_get(request: &Request) -> bool {
    matches!(request, Request::Range(get) if get.range_end.is_empty())
}

/// Whether the number of keys in the requested span can be derived cheaply from a cached count.
fn has_known_count(view: &View, range: &pb::RangeRequest) -> bool {
    let end = Some(range.range_end.clone()).filter(|end| end[..] != [0]);
    let at = if range.revision > 0 { Revision(range.revision) } else { view.revision() };
    view.counts_fast(&KeySpan { start: range.key.clone(), end }, at)
}
