//! Alarms: NOSPACE stops writes that add data, CORRUPT stops all writes.

use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::AlarmType;
use proto::etcdserverpb::alarm_request::AlarmAction;

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::meta;
use crate::request::header;

/// Clients cannot activate more alarms. The leader reads all of them after each change.
const ALARMS_MAX: usize = 256;

/// The kinds of alarms that are active.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Alarms {
    pub(crate) no_space: bool,
    pub(crate) corrupt: bool,
}

/// Lists, activates or deactivates alarms.
pub(super) fn evaluate(
    draft: &mut Draft<'_>,
    request: pb::AlarmRequest,
) -> Result<pb::AlarmResponse, Error> {
    let (member_id, kind) = (request.member_id, request.alarm);
    let alarms = match request.action() {
        AlarmAction::Get => list(draft, kind)?,
        AlarmAction::Activate if draft.meta_scan(meta::ALARMS)?.len() >= ALARMS_MAX => {
            return Err(Error::TooManyAlarms);
        }
        AlarmAction::Activate => Vec::from_iter(activate(draft, member_id, kind)?),
        AlarmAction::Deactivate => Vec::from_iter(deactivate(draft, member_id, kind)?),
    };
    Ok(pb::AlarmResponse { header: header(draft.base()), alarms })
}

fn message(kind: i32, member_id: u64) -> pb::AlarmMember {
    pb::AlarmMember { member_id, alarm: kind }
}

/// The active alarms of one kind, or of all kinds for NONE, sorted by kind and member.
fn list(draft: &Draft<'_>, kind: i32) -> Result<Vec<pb::AlarmMember>, Error> {
    let rows = draft.meta_scan(meta::ALARMS)?;
    let alarms = rows.keys().filter_map(|key| meta::alarm_of(key));
    let wanted = alarms.filter(|(other, _)| kind == AlarmType::None as i32 || *other == kind);
    Ok(wanted.map(|(kind, member)| message(kind, member)).collect())
}

/// The kinds of alarms that are active.
pub(crate) fn active(draft: &Draft<'_>) -> Result<Alarms, Error> {
    let alarms = list(draft, AlarmType::None as i32)?;
    let any = |kind: AlarmType| alarms.iter().any(|alarm| alarm.alarm == kind as i32);
    Ok(Alarms { no_space: any(AlarmType::Nospace), corrupt: any(AlarmType::Corrupt) })
}

/// Activates an alarm and returns it, even if it was active already. Does nothing for NONE.
pub(crate) fn activate(
    draft: &mut Draft<'_>,
    member_id: u64,
    kind: i32,
) -> Result<Option<pb::AlarmMember>, Error> {
    if kind == AlarmType::None as i32 {
        return Ok(None);
    }
    let key = meta::alarm(kind, member_id);
    if draft.meta_get(&key)?.is_none() {
        draft.set(key, Some(Bytes::new()));
    }
    Ok(Some(message(kind, member_id)))
}

/// Deactivates an alarm, and returns it if it was active.
pub(crate) fn deactivate(
    draft: &mut Draft<'_>,
    member_id: u64,
    kind: i32,
) -> Result<Option<pb::AlarmMember>, Error> {
    let key = meta::alarm(kind, member_id);
    if draft.meta_get(&key)?.is_none() {
        return Ok(None);
    }
    draft.set(key, None);
    Ok(Some(message(kind, member_id)))
}
