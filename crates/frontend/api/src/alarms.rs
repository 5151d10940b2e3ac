//! The alarms of a keyspace, as this node reports them in its status, its health checks and its metrics.

use keyspace::{Error, Request, Response};
use proto::etcdserverpb::{self as pb, AlarmType};

use crate::keyspace::Keyspace;

/// The active alarms, as far as this member has applied them. Unlike the call `Alarm`, does not include full disks of other
/// members, because this member still works. Its own disk counts only for `default`: other keyspaces may not depend on it.
pub fn alarms(keyspace: &Keyspace) -> Result<Vec<pb::AlarmMember>, Error> {
    let request = Request::Alarm(pb::AlarmRequest::default());
    match keyspace::read(&keyspace.node.view(), &request, &keyspace.config.limits)? {
        Response::Alarm(mut response) => {
            let raft_status = keyspace.raft_status();
            if raft_status.is_disk_full && keyspace.is_reserved() {
                add_full_disk(raft_status.member_id, &mut response.alarms);
            }
            Ok(response.alarms)
        }
        _ => Ok(Vec::new()),
    }
}

/// Reports a full disk like an exceeded quota, as etcd's tools expect. This alarm is not part of the replicated state.
/// So it forbids nothing to other members, and ends when there is free space.
pub(crate) fn add_full_disk(member_id: u64, alarms: &mut Vec<pb::AlarmMember>) {
    let alarm = pb::AlarmMember { member_id, alarm: AlarmType::Nospace as i32 };
    if !alarms.contains(&alarm) {
        alarms.insert(0, alarm);
    }
}
