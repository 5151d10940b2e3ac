//! The alarms of a keyspace, as this node reports them in its status, its health checks and its metrics.

use keyspace::{Error, Request, Response};
use proto::etcdserverpb::{self as pb, AlarmType};

use crate::keyspace::Keyspace;

/// Returns the active alarms that this member has applied. Unlike the call `Alarm`, it omits the full disks of other members, because they
/// do not stop this member. A full local disk is reported only for `default`, because other keyspaces may not depend on this disk.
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

/// Adds a `NOSPACE` alarm for a member with a full disk, as etcd's tools expect. The alarm is not part of the replicated state, so it does
/// not restrict other members, and it ends as soon as there is free space.
pub(crate) fn add_full_disk(member_id: u64, alarms: &mut Vec<pb::AlarmMember>) {
    let alarm = pb::AlarmMember { member_id, alarm: AlarmType::Nospace as i32 };
    if !alarms.contains(&alarm) {
        alarms.insert(0, alarm);
    }
}
