//! KV.RangeStream: a range that is sent in several parts, all at the same revision.
//!
//! The parts are read on a separate thread, and only as fast as the client receives them. So the server needs memory
//! for a few parts only, even for a very long list. Between two parts, the call holds neither a thread nor a view.

use std::rc::Rc;
use std::sync::Arc;

use etcd::split::{ReadKind, ReadStep};
use etcd::{Need, RangeStream, Response};
use proto::etcdserverpb as pb;
use proto::wire;

use super::requests::wrong_response_type;
use super::split_reads::{Reading, split_of};
use crate::budget::Meter;
use crate::context::Context;
use crate::failure::Failure;
use crate::protocol::ResponseStream;

pub(crate) async fn run(
    context: Rc<Context>,
    responses: Rc<dyn ResponseStream>,
    request: pb::RangeRequest,
) -> Result<(), Failure> {
    let keyspace = &context.keyspace;
    context.view(!request.serializable).await?;
    let caller = context.caller().await?;
    let authorize = |view: &mvcc::View| {
        keyspace.permissions.borrow_mut().check(
            view,
            &caller,
            Need::Read(&request.key, &request.range_end),
        )
    };
    let view = keyspace.node.view();
    if let Some(split) = split_of(&context, &view) {
        drop(view);
        let reading = Reading::new(&context, split, ReadKind::Stream(&request), &authorize);
        return Box::pin(run_split(&context, responses, reading)).await;
    }
    authorize(&view)?;
    let mut stream = RangeStream::begin(&view, request.clone(), &keyspace.config.limits)?;
    let header = keyspace.header(view.revision());
    drop(view);
    let mut meter = Meter::default();
    loop {
        responses.writable().await;
        let account = Arc::clone(&context.client().account);
        let mut next = stream.clone();
        let read = move |view: mvcc::View| {
            let part = next.next_within(&view, &mut |bytes| meter.keep(&account, bytes));
            (part, next, meter)
        };
        let view = || Ok(super::cost::metered(&context, keyspace.node.view()));
        let (part, next, used) = keyspace.pools.read(keyspace.party(), view, read).await?;
        if used.is_refused() {
            drop(part);
            meter = context.wait_for_memory(used).await?;
            continue;
        }
        if let Err(etcd::Error::RangeChanged) = &part {
            let node = &keyspace.node;
            drop(used);
            let reading = Reading::new(&context, node, ReadKind::Rest(&stream), &authorize);
            return Box::pin(run_split(&context, responses, reading)).await;
        }
        let Some(mut part) = part? else { return Ok(()) };
        // Only the last part has a header. It lacks the fields that describe the node.
        if let Some(last) = part.range_response.as_mut().filter(|part| part.header.is_some()) {
            last.header = header;
        }
        let bytes = context.encode(&part)?;
        drop(part);
        context.is_resumable.set(false);
        responses.send(used.hold(bytes)).await;
        (stream, meter) = (next, Meter::default());
        if let Some(handle) = context.rate_limited() {
            handle.without_debt().await;
        }
    }
}

/// Sends the pages of the data ranges of a split keyspace.
async fn run_split(
    context: &Context,
    responses: Rc<dyn ResponseStream>,
    mut reading: Reading<'_>,
) -> Result<(), Failure> {
    loop {
        responses.writable().await;
        let (ReadStep::Part(mut part) | ReadStep::Done(Response::Range(mut part)), meter) =
            reading.next().await?
        else {
            return Err(wrong_response_type());
        };
        let is_last =
            part.header.as_mut().map(|header| context.keyspace.fill_header(header)).is_some();
        let bytes = context.encode(&wire::RangeStreamResponse { range_response: Some(part) })?;
        context.is_resumable.set(false);
        responses.send(meter.hold(bytes)).await;
        if is_last {
            return Ok(());
        }
        match context.rate_limited() {
            Some(handle) => handle.without_debt().await,
            None => tokio::task::yield_now().await,
        }
    }
}
