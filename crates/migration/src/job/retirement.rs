//! After the takeover, the job reports a problem for as long as the source can answer a forgotten client.

use std::time::Duration;

use etcd::Code;
use proto::etcdserverpb::AlarmType;

use super::session::Session;
use super::{Host, Replica as _, Stop, is_frozen};
use crate::record::Action;
use crate::source::CallError;

const POLL: Duration = Duration::from_secs(2);

/// A frozen source is gone if none of its members has answered for this time, which is longer than a restart.
const GONE_AFTER: Duration = Duration::from_secs(30);

/// What has become of the source.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Former {
    Frozen,
    Writing,
    /// A member answers with an error.
    Failing,
    Silent,
    /// Its keyspace was deleted. It may exist again, and even have taken over from this one.
    Deleted,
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
            Self::Silent | Self::Deleted => "",
        }
    }
}

/// Lets the keyspace serve, and ends the job when the source is gone. A source that was not frozen can return and write at any time, so
/// only an administrator ends the job of a forced promotion.
pub(super) async fn watch_source(
    session: &Session<'_, impl Host>,
    is_forced: bool,
) -> Result<(), Stop> {
    let host = session.host;
    let mut shown = if is_forced { Former::Silent } else { Former::Frozen };
    session.report(Action::Serve, shown.trouble()).await?;
    let mut seen = host.now();
    while is_forced || host.now() < seen + GONE_AFTER {
        let found = examine(session).await?;
        match found {
            Former::Deleted => break,
            Former::Silent => {}
            Former::Frozen | Former::Writing | Former::Failing => seen = host.now(),
        }
        if std::mem::replace(&mut shown, found) != found {
            session.report(Action::Serve, found.trouble()).await?;
        }
        host.sleep(POLL).await;
    }
    Ok(session.report(Action::Finish, "").await?)
}

async fn examine(session: &Session<'_, impl Host>) -> Result<Former, Stop> {
    let alarms = async { session.connect().await?.alarms().await };
    Ok(match alarms.await {
        Ok(alarms) if alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt) => {
            Former::Frozen
        }
        Ok(_) => match session.host.replica().await? {
            Some(replica) if is_frozen(&replica.view())? => Former::Deleted,
            _ => Former::Writing,
        },
        Err(error) if error.has_code(Code::NotFound) => Former::Deleted,
        Err(CallError::Status { .. }) => Former::Failing,
        Err(CallError::NotSent(_) | CallError::Lost(_)) => Former::Silent,
    })
}
