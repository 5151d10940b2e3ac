//! Drives a [`Read`] of a split keyspace, within the limits for clients.
//!
//! The frontend reads local replicas itself: on its own thread while the read is small, and then in the [pool](crate::pool).
//! The core asks other nodes. Their rows count for the rate limit, too.
//!
//! INVARIANT: A read that waits for another node holds no thread, and has reserved the memory of its records.

use std::sync::Arc;

use etcd::split::{Query, Read, ReadKind, ReadStep};
use etcd::{Error, Request};
use mvcc::View;
use node::{Cost, Handle, Lane, RangeId, ReadTurn};

use super::cost;
use super::requests::KNOWN_COUNT_ROWS;
use crate::attribution::phases::Phase;
use crate::budget::Meter;
use crate::context::Context;
use crate::failure::Failure;
use crate::pool::Allowance;
use crate::read_index::linearizable_view;

/// The node of a split keyspace. `None` if the keyspace of a call has all its keys in this view.
pub(crate) fn split_of<'a>(context: &'a Context, view: &View) -> Option<&'a Handle> {
    Some(&context.keyspace.node).filter(|node| node.is_split(view))
}

/// One read of a call.
pub(crate) struct Reading<'a> {
    context: &'a Context,
    node: &'a Handle,
    kind: ReadKind<'a>,
    /// Checks the permissions in a state of the root.
    authorize: &'a dyn Fn(&View) -> Result<(), Error>,
    /// A stream between two parts.
    paused: Option<Read>,
    turn: Option<ReadTurn>,
}

impl<'a> Reading<'a> {
    /// The local root must already be as new as the call requires.
    pub(crate) fn new(
        context: &'a Context,
        node: &'a Handle,
        kind: ReadKind<'a>,
        authorize: &'a dyn Fn(&View) -> Result<(), Error>,
    ) -> Self {
        Self { context, node, kind, authorize, paused: None, turn: None }
    }

    /// Reads up to the next step that has something for the client. Also returns the memory for it.
    pub(crate) async fn next(&mut self) -> Result<(ReadStep, Meter), Failure> {
        let mut read = match self.paused.take() {
            Some(read) => read,
            None => self.begin(None)?,
        };
        let mut meter = Meter::default();
        loop {
            let mut step = self.advance_here(&mut read, &mut meter)?;
            if let ReadStep::Interrupted = step {
                (read, meter, step) = Box::pin(self.advance_in_pool(read, meter)).await?;
            }
            match step {
                // The pool interrupts a read only when its call has ended.
                ReadStep::Interrupted => return Err(Error::Canceled.into()),
                ReadStep::Ask(queries) => {
                    Box::pin(self.ask(&mut read, &mut meter, queries)).await?
                }
                ReadStep::Outdated => {
                    read.drop_records();
                    meter = Meter::default();
                    self.context.enter(Phase::ReadIndex);
                    Box::pin(linearizable_view(&self.context.keyspace)).await?;
                    read = self.begin(Some(&read))?;
                }
                // The read has only measured its response. It begins again when that much memory is free.
                incomplete if meter.is_refused() => {
                    drop(incomplete);
                    meter = Box::pin(self.context.wait_for_memory(meter)).await?;
                    read = self.begin(None)?;
                }
                step => {
                    self.paused = Some(read);
                    return Ok((step, meter));
                }
            }
        }
    }

    fn begin(&self, outdated: Option<&Read>) -> Result<Read, Error> {
        let node = self.node;
        let limits = &self.context.keyspace.config.limits;
        let root = node.view();
        (self.authorize)(&root)?;
        let root = cost::metered(self.context, root);
        let read = match outdated {
            Some(read) => read.begin_again(&root, self.kind, limits)?,
            None => Read::begin(&root, &node.layout(&root)?, self.kind, limits)?,
        };
        self.context.charge_rate(|| Cost::of_ranges(read.ranges()));
        Ok(read)
    }

    fn is_one_key(&self) -> bool {
        matches!(self.kind, ReadKind::Response(Request::Range(get)) if get.range_end.is_empty())
    }

    /// Returns [`ReadStep::Interrupted`] if the read must continue in the pool.
    fn advance_here(&self, read: &mut Read, meter: &mut Meter) -> Result<ReadStep, Error> {
        let config = &self.context.keyspace.config;
        let node = self.node;
        let rows_max = config.inline_range_keys;
        let root = cost::metered(self.context, node.view());
        let root = match self.kind {
            _ if self.is_one_key() => root,
            _ if read.is_large(rows_max) => return Ok(ReadStep::Interrupted),
            ReadKind::Response(Request::Range(range)) if etcd::keys_read_max(range) < rows_max => {
                root.monitored(Arc::new(Allowance::new(rows_max + KNOWN_COUNT_ROWS)))
            }
            _ => root.monitored(Arc::new(Allowance::new(rows_max))),
        };
        let mut keep = |bytes| meter.keep(&self.context.client().account, bytes);
        read.advance(&local(node, &root), &config.limits, &mut keep)
    }

    async fn advance_in_pool(
        &mut self,
        mut read: Read,
        mut meter: Meter,
    ) -> Result<(Read, Meter, ReadStep), Failure> {
        self.prepare_to_wait(&mut read, &mut meter).await?;
        let context = self.context;
        let keyspace = &self.context.keyspace;
        let node = self.node.clone();
        let config = Arc::clone(&keyspace.config);
        let account = Arc::clone(&context.client().account);
        let work = move |root: View| {
            let step = read.advance(&local(&node, &root), &config.limits, &mut |bytes| {
                meter.keep(&account, bytes)
            });
            (read, meter, step)
        };
        let root = || Ok(cost::metered(context, keyspace.node.view()));
        context.enter(Phase::Read);
        let (read, meter, step) = keyspace.pools.read(keyspace.party(), root, work).await?;
        Ok((read, meter, step?))
    }

    async fn ask(
        &mut self,
        read: &mut Read,
        meter: &mut Meter,
        queries: Vec<(RangeId, Query)>,
    ) -> Result<(), Failure> {
        self.prepare_to_wait(read, meter).await?;
        self.context.enter(Phase::OtherRanges);
        for result in self.node.query_all(queries).await {
            let rows =
                result.as_ref().map_or(0, |answer| usize::try_from(answer.rows).unwrap_or(0));
            // The first row is part of the call.
            self.context.charge_rate(|| Cost::of_rows(rows.saturating_sub(1)));
            read.receive(result, &mut |bytes| meter.keep(&self.context.client().account, bytes));
        }
        Ok(())
    }

    /// Reserves the memory of the records so far. With a rate limit, a read of unknown cost also needs its turn.
    async fn prepare_to_wait(&mut self, read: &mut Read, meter: &mut Meter) -> Result<(), Failure> {
        if !meter.reserve_kept(&self.context.client().account) {
            read.drop_records();
        }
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

/// The local replicas, with the monitors of `root`.
fn local(node: &Handle, root: &View) -> impl Fn(RangeId) -> Option<View> {
    |range| Some(node.data_view(range)?.monitored_like(root))
}
