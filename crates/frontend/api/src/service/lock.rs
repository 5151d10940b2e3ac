//! v3lockpb.Lock: locks with a queue for each name. See [`session`].

use std::rc::Rc;

use keyspace::Code;
use proto::etcdserverpb as pb;
use proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use super::session;
use crate::context::Context;
use crate::failure::Failure;

pub(crate) async fn lock(
    context: Rc<Context>,
    request: LockRequest,
) -> Result<LockResponse, Failure> {
    let lease = session::lease(&context, request.lease).await?;
    let entry = session::enqueue(&context, &request.name, lease, bytes::Bytes::new()).await?;
    let key = entry.key;
    if entry.is_first {
        return Ok(LockResponse { header: entry.header, key });
    }
    let working = Rc::clone(&context);
    let keyspace = context.keyspace_name().to_owned();
    let undoing = Rc::clone(&context);
    let held = key.clone();
    let withdrawn = key.clone();
    let work = async move {
        session::wait_for_turn(&working, &request.name, &held, entry.revision).await?;
        // The lease may have expired while the client was waiting.
        let get = pb::RangeRequest { key: held, ..Default::default() };
        let entry = session::range(&working, get).await?;
        if entry.kvs.is_empty() {
            return Err(Failure::new(Code::Unknown, "mutex: session is expired"));
        }
        Ok(entry.header)
    };
    let undo = move || session::withdraw(Rc::clone(&undoing), withdrawn.clone(), entry.revision);
    let work = session::while_permitted(Rc::clone(&context), work);
    let header = session::run_or_undo(keyspace, work, undo).await?;
    Ok(LockResponse { header, key })
}

pub(crate) async fn unlock(
    context: Rc<Context>,
    request: UnlockRequest,
) -> Result<UnlockResponse, Failure> {
    let header = session::delete(&context, request.key).await?;
    Ok(UnlockResponse { header })
}
