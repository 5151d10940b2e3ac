//! After the cutover, the job reports a problem for as long as the source can still answer a client that was not moved.

use std::time::Duration;

use keyspace::Code;
use keyspace::replay::is_frozen;
use proto::etcdserverpb::AlarmType;

use super::session::Session;
use super::{Host, Replica as _, Stop};
use crate::record::Action;
use crate::source::CallError;

const POLL: Duration = Duration::from_secs(2);

/// What has become of the source.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Former {
    Frozen,
    Writing,
    /// A member answers with an error.
    Failing,
    Silent,
    /// Its cluster has no such keyspace, or one that follows this one or has taken over from it.
    Absent,
    /// A store with another history answers at its address.
    Replaced,
    /// A restore has not been permitted to keep its address.
    Unknown,
    /// This node cannot use its files for the source.
    Unchecked,
}

impl Former {
    fn trouble(self) -> &'static str {
        match self {
            Self::Frozen => "the frozen source still runs, and answers reads with old data",
            Self::Writing => {
                "the source still runs and is not frozen, so it accepts writes that the keyspace never gets"
            }
            Self::Failing => {
                "a member of the source still runs, and can answer reads with old data"
            }
            Self::Replaced => {
                "another cluster answers at the address of the source, so it gets the writes of clients that were not moved"
            }
            Self::Unknown => {
                "the keyspace was restored without --accept-privileges, so no node checks that the source stays away"
            }
            Self::Unchecked => {
                "this node cannot use the certificates or the password file for the source, so it cannot check that the source stays away"
            }
            Self::Silent | Self::Absent => "",
        }
    }
}

/// Lets the keyspace serve clients, and then polls the former source until an administrator ends the job (L5). No answer proves that the
/// source is gone: even a deleted or frozen one can come back and accept writes, from a member or a backup that has missed the freeze.
pub(super) async fn watch_source(
    session: &Session<'_, impl Host>,
    is_forced: bool,
) -> Result<(), Stop> {
    let host = session.host;
    let mut shown = if is_forced { Former::Silent } else { Former::Frozen };
    session.report(Action::Serve, shown.trouble()).await?;
    loop {
        let found = examine(session).await?;
        if std::mem::replace(&mut shown, found) != found {
            session.report(Action::Serve, found.trouble()).await?;
        }
        host.sleep(POLL).await;
    }
}

async fn examine(session: &Session<'_, impl Host>) -> Result<Former, Stop> {
    if session.record.source.endpoints.is_empty() {
        return Ok(Former::Unknown);
    }
    // An address may now lead to this cluster, while other members of the source still run.
    let own = session.host.cluster_id();
    let alarms = match session.connect_to(|history| history.identity.cluster_id != own).await {
        Ok(member) if !member.history.is_related_to(session.record.identity) => {
            return Ok(Former::Replaced);
        }
        Ok(member) => member.alarms().await,
        Err(error) => Err(error),
    };
    Ok(match alarms {
        Ok(alarms) if alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt) => {
            Former::Frozen
        }
        Ok(_) => match session.host.replica().await? {
            Some(replica) if is_frozen(&replica.view())? => Former::Absent,
            _ => Former::Writing,
        },
        Err(error) if error.has_code(Code::NotFound) => Former::Absent,
        Err(CallError::Status { .. } | CallError::NoMemory) => Former::Failing,
        Err(CallError::Unusable(_)) => Former::Unchecked,
        Err(CallError::NotSent(_) | CallError::Lost(_)) => Former::Silent,
    })
}
