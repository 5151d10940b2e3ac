//! The calls with which any user asks about the cluster: its members, its status and its alarms.

use std::collections::BTreeSet;
use std::rc::Rc;

use catalog::Catalog as _;
use keyspace::{Error, Need, Request, Response};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::AlarmType;
use proto::etcdserverpb::alarm_request::AlarmAction;

use super::requests;
use crate::alarms::{add_full_disk, alarms};
use crate::context::Context;
use crate::failure::Failure;
use crate::version::{API_VERSION, CLUSTER_VERSION, VERSION};

pub(crate) async fn members(
    context: Rc<Context>,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, Failure> {
    context.require(Need::User).await?;
    context.members(request).await
}

pub(crate) async fn status(
    context: Rc<Context>,
    _: pb::StatusRequest,
) -> Result<pb::StatusResponse, Failure> {
    context.require(Need::User).await?;
    let keyspace = &context.keyspace;
    let raft_status = keyspace.raft_status();
    let status = keyspace.sized_status().await?;
    let header = keyspace.header(keyspace.node.view().revision());
    let mut errors = Vec::new();
    if raft_status.leader.is_none() {
        errors.push(Error::NoLeader.to_string());
    }
    for alarm in alarms(keyspace)? {
        errors.push(format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name()));
    }
    let version = if context.options.wants_version {
        format!("{API_VERSION}+quorate.{VERSION}")
    } else {
        API_VERSION.to_owned()
    };
    Ok(pb::StatusResponse {
        header,
        version,
        db_size: signed(status.db_size_bytes),
        leader: raft_status.leader.unwrap_or(0),
        raft_index: status.committed,
        raft_term: raft_status.term,
        raft_applied_index: status.applied,
        errors,
        db_size_in_use: signed(status.db_in_use_bytes),
        is_learner: raft_status.is_learner,
        storage_version: CLUSTER_VERSION.to_owned(),
        db_size_quota: status.quota_bytes.map_or(0, signed),
        downgrade_info: Some(pb::DowngradeInfo::default()),
    })
}

/// Lists, activates or deactivates alarms.
pub(crate) async fn alarm(
    context: Rc<Context>,
    request: pb::AlarmRequest,
) -> Result<pb::AlarmResponse, Failure> {
    let keyspace = &context.keyspace;
    let lists = |kind| {
        request.action() == AlarmAction::Get && [AlarmType::None, kind].contains(&request.alarm())
    };
    match requests::execute(&context, Request::Alarm(request)).await? {
        Response::Alarm(mut response) => {
            if lists(AlarmType::Nospace) {
                for member in keyspace.node.full_disks() {
                    add_full_disk(member, &mut response.alarms);
                }
            }
            // A corrupt replica raises no alarm in the state machine, because the other replicas continue to write. So add it from the
            // catalog.
            if lists(AlarmType::Corrupt) {
                let alarm = AlarmType::Corrupt as i32;
                for member_id in corrupt_members(&keyspace.node)? {
                    response.alarms.push(pb::AlarmMember { member_id, alarm });
                }
            }
            Ok(response)
        }
        _ => Err(requests::wrong_response_type()),
    }
}

/// The members with a corrupt replica of any range of a keyspace.
fn corrupt_members(handle: &node::Handle) -> Result<BTreeSet<u64>, Error> {
    let catalog = handle.catalog().view();
    let record = catalog.keyspace(handle.keyspace_id())?.unwrap_or_default();
    let ranges = catalog.ranges_of(&record)?;
    let replicas = ranges.iter().flat_map(|range| &range.placement.replicas);
    Ok(replicas.filter(|replica| replica.is_corrupt).map(|replica| replica.node).collect())
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
