//! The records of the cluster: its members, the comparison of their data, and its keyspaces. They have no revisions,
//! and no alarm forbids their changes.

pub(crate) mod check;
pub(crate) mod keyspaces;
pub(crate) mod member;
pub(crate) mod moves;
pub(crate) mod nodes;
pub(crate) mod replicas;
mod used_names;

use proto::etcdserverpb as pb;

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::request::{Request, Response, header_without_revision};
use member::{MemberChange, Membership};

/// Answers [`Request::MemberList`].
pub(crate) fn list(draft: &Draft<'_>) -> Result<Response, Error> {
    let (header, members) = (header_without_revision(), member::list(draft)?);
    Ok(Response::MemberList(pb::MemberListResponse { header, members }))
}

/// Evaluates a request that changes a record. Also returns how the configuration of Raft must change.
pub(crate) fn change(
    draft: &mut Draft<'_>,
    request: &Request,
    membership: &Membership<'_>,
) -> Result<(Response, Option<MemberChange>), Error> {
    let header = header_without_revision();
    Ok(match request {
        Request::MemberAdd(request) => {
            let id = membership.add(draft, request)?;
            let members = member::list(draft)?;
            let member = members.iter().find(|member| member.id == id).cloned();
            let add =
                if request.is_learner { MemberChange::AddLearner } else { MemberChange::AddVoter };
            (Response::MemberAdd(pb::MemberAddResponse { header, member, members }), Some(add(id)))
        }
        Request::MemberRemove(request) => {
            membership.remove(draft, request.id)?;
            let response = pb::MemberRemoveResponse { header, members: member::list(draft)? };
            (Response::MemberRemove(response), Some(MemberChange::Remove(request.id)))
        }
        Request::MemberPromote(request) => {
            membership.promote(draft, request.id)?;
            let response = pb::MemberPromoteResponse { header, members: member::list(draft)? };
            (Response::MemberPromote(response), Some(MemberChange::AddVoter(request.id)))
        }
        Request::MemberUpdate(request) => {
            membership.update(draft, request)?;
            let response = pb::MemberUpdateResponse { header, members: member::list(draft)? };
            (Response::MemberUpdate(response), None)
        }
        Request::Publish(request) => {
            membership.publish(draft, request.clone())?;
            (Response::Stored, None)
        }
        Request::Keyspace(change) => {
            keyspaces::change(draft, change, membership).map(|()| (Response::Stored, None))?
        }
        Request::Node(change) => (Response::Stored, nodes::change(draft, change, membership)?),
        Request::Placement(changes) => {
            moves::change(draft, changes, membership).map(|()| (Response::Stored, None))?
        }
        Request::BeginCheck => check::begin(draft).map(|()| (Response::Stored, None))?,
        Request::ReportHash(report) => {
            check::report(draft, *report).map(|()| (Response::Stored, None))?
        }
        _ => unreachable!("the request changes no member"),
    })
}
