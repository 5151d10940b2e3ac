//! KV.RangeStream: a range that is sent in several parts, all at the same revision.
//!
//! The parts are read only as fast as the client receives them. So the server needs memory
//! for a few parts only, even for a very long list. Between two parts, the call holds neither a thread nor a view.

use std::cell::Cell;
use std::rc::Rc;

use keyspace::split::{ReadKind, ReadStep};
use keyspace::{Need, Response};
use proto::etcdserverpb as pb;
use proto::wire;

use super::reading::Reading;
use super::requests::wrong_response_type;
use crate::context::{Context, Permission};
use crate::failure::Failure;
use crate::keyspace::fill_header;
use crate::protocol::ResponseStream;

pub(crate) async fn run(
    context: Rc<Context>,
    responses: Rc<dyn ResponseStream>,
    mut request: pb::RangeRequest,
) -> Result<(), Failure> {
    let keyspace = &context.keyspace;
    let caller = context.caller().await?;
    super::times::resolve_read(&context, &caller, &mut request).await?;
    let has_begun = Cell::new(false);
    let authorize = |view: &mvcc::View| {
        let need = Need::Read(&request.key, &request.range_end);
        let mut permissions = keyspace.permissions.borrow_mut();
        if has_begun.get() {
            permissions.check_running(view, &caller, [need])
        } else {
            permissions.check(view, &caller, need)
        }
    };
    let mut reading = Reading::new(&context, ReadKind::Stream(&request), &authorize);
    loop {
        responses.writable().await;
        let (ReadStep::Part(mut part) | ReadStep::Done(Response::Range(mut part)), meter) =
            reading.next().await?
        else {
            return Err(wrong_response_type());
        };
        let is_last = part.header.is_some();
        if !has_begun.replace(true) && !is_last {
            context.hold(Permission::Read(request.key.clone(), request.range_end.clone())).await?;
        }
        if let Some(header) = &mut part.header {
            fill_header(&keyspace.node, header);
        }
        let bytes = context.encode(&wire::RangeStreamResponse { range_response: Some(part) })?;
        context.is_resumable.set(false);
        responses.send(meter.hold(bytes)).await;
        if is_last {
            return Ok(());
        }
        match context.rate_limited() {
            Some(handle) => handle.rate().without_debt().await,
            None => tokio::task::yield_now().await,
        }
    }
}
