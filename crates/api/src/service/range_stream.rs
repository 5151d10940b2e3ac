//! KV.RangeStream: a range that is sent in several parts, all at the same revision.
//!
//! The parts are read on a separate thread, and only as fast as the client receives them. So the server needs memory
//! for a few parts only, even for a very long list. Between two parts, the call holds neither a thread nor a view.

use std::rc::Rc;
use std::sync::Arc;

use etcd::{Need, RangeStream};
use proto::etcdserverpb as pb;

use crate::backend::Backend;
use crate::budget::Meter;
use crate::context::Context;
use crate::failure::Failure;
use crate::protocol::ResponseStream;

pub(crate) async fn run<B: Backend>(
    context: Rc<Context<B>>,
    responses: Rc<dyn ResponseStream>,
    request: pb::RangeRequest,
) -> Result<(), Failure> {
    let keyspace = &context.keyspace;
    context.view(!request.serializable).await?;
    let caller = context.caller().await?;
    let (mut stream, header) = {
        let (view, need) = (keyspace.backend.view(), Need::Read(&request.key, &request.range_end));
        keyspace.permissions.borrow_mut().check(&view, &caller, need)?;
        (
            RangeStream::begin(&view, request, &keyspace.config.limits)?,
            keyspace.header(view.revision()),
        )
    };
    let mut meter = Meter::default();
    loop {
        responses.writable().await;
        let account = Arc::clone(&context.client().account);
        let mut next = stream.clone();
        let read = move |view: mvcc::View| {
            let part = next.next_within(&view, &mut |bytes| meter.keep(&account, bytes));
            (part, next, meter)
        };
        let view = || Ok(super::cost::metered(&context, keyspace.backend.view()));
        let (part, next, used) = keyspace.pools.read(keyspace.party(), view, read).await?;
        if used.is_refused() {
            drop(part);
            meter = context.wait_for_memory(used).await?;
            continue;
        }
        let Some(mut part) = part? else { return Ok(()) };
        // Only the last part has a header. It lacks the fields that describe the node.
        if let Some(last) = part.range_response.as_mut().filter(|part| part.header.is_some()) {
            last.header = header;
        }
        let bytes = context.encode(&part)?;
        drop(part);
        responses.send(used.hold(bytes)).await;
        (stream, meter) = (next, Meter::default());
        if let Some(handle) = context.rate_limited() {
            handle.without_debt().await;
        }
    }
}
