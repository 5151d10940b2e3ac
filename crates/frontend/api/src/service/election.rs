//! v3electionpb.Election: elections among clients. The first candidate in the queue leads, and publishes a value. See
//! [`session`].

use std::rc::Rc;

use bytes::Bytes;
use keyspace::Code;
use mvcc::{Record, Revision};
use prost::Message as _;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::watch_create_request::FilterType;
use proto::mvccpb::event::EventType;
use proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use proto::wire;

use super::session::{self, Watch, op};
use crate::context::Context;
use crate::failure::Failure;
use crate::protocol::ResponseStream;

/// etcd sends the refusals of elections without a code.
fn refusal(text: &'static str) -> Failure {
    Failure { is_without_effect: true, ..Failure::new(Code::Unknown, text) }
}

fn missing_leader_key() -> Failure {
    refusal("\"leader\" field must be provided")
}

pub(crate) async fn campaign(
    context: Rc<Context>,
    request: CampaignRequest,
) -> Result<CampaignResponse, Failure> {
    let lease = session::lease(&context, request.lease).await?;
    let entry = session::enqueue(&context, &request.name, lease, request.value.clone()).await?;
    let leader =
        LeaderKey { name: request.name.clone(), key: entry.key, rev: entry.revision, lease };
    // A candidate that was already in the queue may have a new value.
    let new_value = entry.has_other_value.then_some(request.value);
    if new_value.is_none() && entry.is_first {
        return Ok(CampaignResponse { header: entry.header, leader: Some(leader) });
    }
    let working = Rc::clone(&context);
    let candidate = leader.clone();
    let work = async move {
        if let Some(value) = new_value {
            write_value(&working, &candidate, value).await?;
        }
        if !entry.is_first {
            session::wait_for_turn(&working, &request.name, &candidate.key, candidate.rev).await?;
        }
        // As in etcd, return the header from joining the queue, although a new value was written at a later revision.
        Ok(entry.header)
    };
    let keyspace = context.keyspace_name().to_owned();
    let undoing = Rc::clone(&context);
    let withdrawn = leader.clone();
    let undo = move || session::withdraw(Rc::clone(&undoing), withdrawn.key.clone(), withdrawn.rev);
    let work = session::while_permitted(Rc::clone(&context), work);
    let header = session::run_or_undo(keyspace, work, undo).await?;
    Ok(CampaignResponse { header, leader: Some(leader) })
}

pub(crate) async fn proclaim(
    context: Rc<Context>,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, Failure> {
    let leader = request.leader.ok_or_else(missing_leader_key)?;
    let header = write_value(&context, &leader, request.value).await?;
    Ok(ProclaimResponse { header })
}

/// Writes the value of a candidate or leader.
async fn write_value(
    context: &Context,
    leader: &LeaderKey,
    value: Bytes,
) -> Result<Option<pb::ResponseHeader>, Failure> {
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
    if response.succeeded { Ok(response.header) } else { Err(refusal("election: not leader")) }
}

pub(crate) async fn resign(
    context: Rc<Context>,
    request: ResignRequest,
) -> Result<ResignResponse, Failure> {
    let leader = request.leader.ok_or_else(missing_leader_key)?;
    let header = session::leave(&context, leader.key, leader.rev).await?;
    Ok(ResignResponse { header })
}

pub(crate) async fn leader(
    context: Rc<Context>,
    request: LeaderRequest,
) -> Result<wire::LeaderResponse, Failure> {
    let found = session::range(&context, session::oldest(&request.name)).await?;
    match found.kvs.into_iter().next() {
        Some(kv) => Ok(wire::LeaderResponse { header: found.header, kv: Some(kv) }),
        None => Err(refusal("election: no leader")),
    }
}

/// Sends the leader with its value, and sends it again whenever one of them changes. If the client reads slowly, it may
/// miss a leader, but never the last one.
pub(crate) async fn observe(
    context: Rc<Context>,
    responses: Rc<dyn ResponseStream>,
    request: LeaderRequest,
) -> Result<(), Failure> {
    let mut sent = None;
    let mut permission = Some(session::permission_to_read(&request.name));
    loop {
        responses.writable().await;
        let found = session::range(&context, session::oldest(&request.name)).await?;
        if let Some(permission) = permission.take() {
            context.hold(permission).await?;
        }
        let Some(kv) = found.kvs.into_iter().next() else {
            let (key, range_end) = session::span(&request.name);
            let filters = vec![FilterType::Nodelete.into()];
            let candidate =
                pb::WatchCreateRequest { key, range_end, filters, ..Default::default() };
            Watch::after(&context, found.header, candidate)?.changed().await?;
            continue;
        };
        let leader =
            pb::WatchCreateRequest { key: session::key_of(kv.clone())?, ..Default::default() };
        let watch = Watch::after(&context, found.header, leader)?;
        announce(&context, &*responses, &mut sent, found.header, kv)?;
        'leader: loop {
            responses.writable().await;
            let events = watch.next().await?;
            if events.is_empty() {
                break;
            }
            for event in events {
                let is_put = event.r#type() == EventType::Put;
                if !is_put {
                    break 'leader;
                }
                let Some(kv) = event.kv else { break 'leader };
                let header = context.keyspace.header(Revision(kv.mod_revision));
                announce(&context, &*responses, &mut sent, header, kv.encode_to_vec().into())?;
            }
        }
    }
}

/// Sends a version of the leader's key, unless it equals the last version sent. `sent` has the create and mod revisions of that version.
fn announce(
    context: &Context,
    responses: &dyn ResponseStream,
    sent: &mut Option<(Revision, Revision)>,
    header: Option<pb::ResponseHeader>,
    kv: Bytes,
) -> Result<(), Failure> {
    let record = Record::decode(kv.clone())
        .map_err(|error| Failure::internal(format!("invalid record in the store: {error}")))?;
    context.confirm_permit()?;
    let version = (record.create_revision, record.mod_revision);
    if sent.replace(version) != Some(version) {
        responses.put(context.encode(&wire::LeaderResponse { header, kv: Some(kv) })?, None);
    }
    Ok(())
}
