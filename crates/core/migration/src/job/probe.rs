//! Checks a source before a job begins, so that the operator learns of a mistake at once.

use futures_util::future::join_all;
use proto::etcdserverpb as pb;
use proto::method::auth;
use proto::quorate::v1::Source;

use super::member::{Member, Share};
use super::{Refusal, Stop};
use crate::source::{ArrivalLimit, Credentials, Dialer};
use crate::time::Clock;

/// What a working source says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probed {
    /// Which store it is.
    pub history: crate::History,
    /// Whether authentication is enabled.
    pub has_authentication: bool,
    /// Whether it also accepts the name in a client certificate as the user.
    pub identifies_certificates: bool,
}

/// Asks all endpoints of a source. Some may be down.
///
/// # Errors
/// If none of them serves the user that copies, or if they belong to different clusters.
pub async fn probe(
    clock: &impl Clock,
    dialer: &dyn Dialer,
    source: &Source,
) -> Result<Probed, Stop> {
    let arrivals = ArrivalLimit::for_largest(1);
    let ask = async |endpoint: &String| {
        let share = Share { jobs: 1, arrivals: arrivals.clone() };
        let member = Member::connect(clock, dialer, source, endpoint, share).await?;
        // Like a snapshot, this needs the role `root`.
        member.call::<()>(auth::ROLE_LIST, &pb::AuthRoleListRequest {}).await?;
        let has_authentication = member.lacks_user(Credentials::Anonymous).await?;
        let identifies_certificates =
            has_authentication && !member.lacks_user(Credentials::OfNode).await?;
        Ok(Probed { history: member.history, has_authentication, identifies_certificates })
    };
    let mut answers: Vec<Result<Probed, Stop>> = join_all(source.endpoints.iter().map(ask)).await;
    // Prefer a success, and then a refusal, which tells the operator more than a member that is down.
    answers.sort_by_key(|answer| (answer.is_err(), !matches!(answer, Err(Stop::Refused(_)))));
    let mut found = answers.first().cloned().ok_or(Stop::Refused(Refusal::NoEndpoint))??;
    for other in answers.into_iter().flatten() {
        if other.history.identity != found.history.identity {
            return Err(Stop::Refused(Refusal::DifferentClusters));
        }
        found.identifies_certificates |= other.identifies_certificates;
    }
    Ok(found)
}
