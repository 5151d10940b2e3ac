//! v3electionpb.Election: elections among clients. The first candidate in the queue leads, and publishes a value. See
//! [`session`].

use std::rc::Rc;

use bytes::Bytes;
use etcd::{Code, Error};
use mvcc::{Change, KeySpan};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;
use proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use proto::wire;
use tokio::sync::broadcast::error::RecvError;

use super::session::{self, op};
use crate::backend::Backend;
use crate::connection::ResponseStream;
use crate::grpc::Status;
use crate::route::Context;

fn missing_leader_key() -> Status {
    Status::new(Code::Unknown, "\"leader\" field must be provided")
}

pub(crate) async fn campaign<B: Backend>(
    context: Rc<Context<B>>,
    request: CampaignRequest,
) -> Result<CampaignResponse, Status> {
    let lease = session::lease(&context, request.lease).await?;
    let entry = session::enqueue(&context, &request.name, lease, request.value.clone()).await?;
    let leader =
        LeaderKey { name: request.name.clone(), key: entry.key, rev: entry.revision, lease };
    // A candidate that was already in the queue may have a new value.
    let new_value = (entry.value != request.value).then_some(request.value);
    if new_value.is_none() && entry.is_first {
        return Ok(CampaignResponse { header: entry.header, leader: Some(leader) });
    }
    let (working, candidate) = (Rc::clone(&context), leader.clone());
    let work = async move {
        if let Some(value) = new_value {
            write_value(&working, &candidate, value).await?;
        }
        if !entry.is_first {
            session::wait_for_turn(&working, &request.name, candidate.rev).await?;
        }
        // As in etcd, it is older than a new value.
        Ok(entry.header)
    };
    let (undoing, withdrawn) = (Rc::clone(&context), leader.clone());
    let undo = move || session::withdraw(Rc::clone(&undoing), withdrawn.key.clone(), withdrawn.rev);
    let header = session::run_or_undo(work, undo).await?;
    Ok(CampaignResponse { header, leader: Some(leader) })
}

pub(crate) async fn proclaim<B: Backend>(
    context: Rc<Context<B>>,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, Status> {
    let leader = request.leader.ok_or_else(missing_leader_key)?;
    let header = write_value(&context, &leader, request.value).await?;
    Ok(ProclaimResponse { header })
}

/// Writes the value of a candidate or leader.
async fn write_value<B: Backend>(
    context: &Context<B>,
    leader: &LeaderKey,
    value: Bytes,
) -> Result<Option<pb::ResponseHeader>, Status> {
    let put = pb::PutRequest {
        key: leader.key.clone(),
        value,
        lease: leader.lease,
        ..Default::default()
    };
    let response = session::txn(
        context,
        pb::TxnRequest {
            compare: vec![session::created_at(&leader.key, leader.rev)],
            success: vec![op(Op::RequestPut(put))],
            failure: Vec::new(),
        },
    )
    .await?;
    if response.succeeded {
        Ok(response.header)
    } else {
        Err(Status::new(Code::Unknown, "election: not leader"))
    }
}

pub(crate) async fn resign<B: Backend>(
    context: Rc<Context<B>>,
    request: ResignRequest,
) -> Result<ResignResponse, Status> {
    let leader = request.leader.ok_or_else(missing_leader_key)?;
    let header = session::leave(&context, leader.key, leader.rev).await?;
    Ok(ResignResponse { header })
}

pub(crate) async fn leader<B: Backend>(
    context: Rc<Context<B>>,
    request: LeaderRequest,
) -> Result<wire::LeaderResponse, Status> {
    let found = session::range(&context, session::oldest(&request.name)).await?;
    match found.kvs.into_iter().next() {
        Some(kv) => Ok(wire::LeaderResponse { header: found.header, kv: Some(kv) }),
        None => Err(Status::new(Code::Unknown, "election: no leader")),
    }
}

/// Sends the leader with its value, and sends it again whenever one of them changes. If the client reads slowly, it may
/// miss intermediate changes, but never the last one.
pub(crate) async fn observe<B: Backend>(
    context: Rc<Context<B>>,
    responses: Rc<ResponseStream>,
    request: LeaderRequest,
) -> Result<(), Status> {
    let keyspace = &context.keyspace;
    let prefix = Bytes::from([&request.name[..], b"/"].concat());
    let span = KeySpan::prefix(&prefix);
    let mut sent: Option<Bytes> = None;
    loop {
        let mut changes = keyspace.changes();
        let found = session::range(&context, session::oldest(&request.name)).await?;
        let seen = session::revision_of(found.header);
        let mut leader = None;
        if let Some(kv) = found.kvs.into_iter().next() {
            let record = mvcc::Record::decode(kv.clone()).map_err(|error| {
                Status::internal(format!("invalid record in the store: {error}"))
            })?;
            leader = Some(record.key());
            if sent.as_ref() != Some(&kv) {
                sent = Some(kv.clone());
                let response = wire::LeaderResponse { header: found.header, kv: Some(kv) };
                responses.send(context.encode(&response)?).await;
            }
        }
        // Wait for a change that may affect the leader.
        loop {
            match changes.recv().await {
                Ok(Some(commit)) if commit.revision <= seen => {}
                Ok(Some(commit)) => {
                    if let Some(kv) = new_leader_value(&commit.changes, leader.as_ref()) {
                        sent = Some(kv.clone());
                        let response = wire::LeaderResponse {
                            header: keyspace.header(commit.revision),
                            kv: Some(kv),
                        };
                        responses.send(context.encode(&response)?).await;
                    } else if may_change_leader(&commit.changes, leader.as_ref(), &span) {
                        break;
                    }
                }
                Ok(None) | Err(RecvError::Lagged(_)) => break,
                Err(RecvError::Closed) => return Err(Error::Stopped.into()),
            }
        }
    }
}

/// The new value of the leader, if the changes contain one.
fn new_leader_value(changes: &[Change], leader: Option<&Bytes>) -> Option<Bytes> {
    let leader = leader?;
    let change = changes.iter().find(|change| change.key == *leader)?;
    change.record.as_ref().map(|record| record.encoded.clone())
}

/// Whether the changes may result in a new leader: the leader's key was deleted, or there was no leader and a candidate
/// may have arrived.
fn may_change_leader(changes: &[Change], leader: Option<&Bytes>, span: &KeySpan) -> bool {
    match leader {
        Some(leader) => changes.iter().any(|change| change.key == *leader),
        None => changes.iter().any(|change| span.contains(&change.key)),
    }
}
