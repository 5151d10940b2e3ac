//! Decides whether a start obeys `--force-new-cluster`. The module [`force`](crate::runtime::force) does the work.
//!
//! The option stays in a file or a unit unless the operator removes it, and a second use would split the cluster that has grown again. So
//! it acts once: the directory records that, and ignores the option until a start has gone without it. Even its first use is refused while
//! other members have a leader.

use std::time::{Duration, Instant};

use catalog::PeerAddress;
use control::{Identities, Problem, ProblemKind};
use storage::{DataDir, Identity};
use vfs::RealDisk;

use super::join::block_on;
use super::{StartError, relocation, unreadable};
use crate::Config;
use crate::side_files::{FORCED, FOUNDED, ROLLED_BACK, SideFiles};
use crate::transport::hello::HelloError;
use crate::transport::{self, Links};

/// The members that answer may still follow a leader that is lost, such as the last process of this node. So their answers count only after
/// this many election timeouts.
const STALE_TIMEOUTS: u32 = 2;
/// After this many, members that can elect a leader have one.
const ELECTION_TIMEOUTS: u32 = 6;
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const ASK_PAUSE: Duration = Duration::from_millis(100);

/// What a start does about the option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ForceOption {
    /// It is not set.
    Absent,
    /// The node continues alone.
    Acts,
    /// It has acted before, or the directory was empty.
    Ignored,
}

impl ForceOption {
    /// Decides before the directory gets an owner, so that no crash can let the option act on a member that has just joined.
    pub(super) fn decide(config: &Config, data: &DataDir<RealDisk>) -> Result<Self, StartError> {
        let files = data.side_files();
        if !config.force_new_cluster {
            files.remove(FORCED)?;
            return Ok(Self::Absent);
        }
        if data.identity().is_none() {
            files.mark(FORCED)?;
        }
        Ok(if files.has(FORCED)? { Self::Ignored } else { Self::Acts })
    }

    /// Records that the option has acted. The operator has thereby chosen this data over that of any former peer.
    pub(super) fn record(files: &SideFiles) -> Result<(), StartError> {
        files.remove(ROLLED_BACK)?;
        files.remove(FOUNDED)?;
        Ok(files.mark(FORCED)?)
    }

    pub(super) fn problem(self, node: &str) -> Option<Problem> {
        (self == Self::Ignored).then(|| {
            let text = format!("node {node} still has --force-new-cluster, and has ignored it");
            let remedy = "remove the option, and restart the node. It acts again only after a start without it";
            Problem::new(ProblemKind::ForgottenOption, node, text, remedy)
        })
    }
}

/// Fails if other members of this cluster have a leader. Returns at once if none of them answers.
pub(super) fn refuse_running_cluster(
    config: &Config,
    links: &Links,
    data: &DataDir<RealDisk>,
    identity: Identity,
) -> Result<(), StartError> {
    let mut listed = Identities::default();
    listed.relocate(relocation::at_start(data, identity)?.addresses);
    let catalog = relocation::latest_catalog(config, data, identity)?;
    listed.store(node_core::addresses(&catalog).map_err(unreadable)?, |_| false);
    let mut others: Vec<PeerAddress> = listed.list().into_values().collect();
    others.retain(|other| other.node != identity.member_id);
    block_on(async {
        let began = Instant::now();
        loop {
            let waited = began.elapsed();
            let answers = others.iter().map(|other| has_leader(links, identity, other));
            let answers = futures_util::future::join_all(answers).await;
            let led = others.iter().zip(&answers).find(|(_, answer)| **answer == Some(true));
            match led {
                Some((other, _)) if waited >= STALE_TIMEOUTS * config.election_timeout => {
                    return Err(refusal(other));
                }
                None if waited >= ELECTION_TIMEOUTS * config.election_timeout => return Ok(()),
                None if answers.iter().all(Option::is_none) => return Ok(()),
                _ => {}
            }
            if waited < ASK_PAUSE {
                tracing::warn!(
                    "--force-new-cluster: other members run. Waiting whether they have a leader"
                );
            }
            tokio::time::sleep(ASK_PAUSE).await;
        }
    })
}

/// `None` if no member of this cluster answers there. One that does not tell, or refuses our release or certificate, may have a leader.
async fn has_leader(links: &Links, identity: Identity, other: &PeerAddress) -> Option<bool> {
    let urls = transport::parse_urls(&other.urls);
    match tokio::time::timeout(ASK_TIMEOUT, transport::describe(links, &urls)).await {
        Ok(Ok(answer)) if answer.cluster_id == identity.cluster_id => {
            Some(answer.has_leader.unwrap_or(true))
        }
        Ok(Err(HelloError::Version { cluster_id, .. })) => {
            (cluster_id == identity.cluster_id).then_some(true)
        }
        Ok(Err(HelloError::Io(error))) => net::tls::Rejection::of(&error).map(|_| true),
        Ok(Ok(_) | Err(_)) | Err(_) => None,
    }
}

fn refusal(other: &PeerAddress) -> StartError {
    StartError::Config(format!(
        "--force-new-cluster: the member at {} has a leader, or runs and does not tell, so the option would split a working cluster. The data is unchanged. Remove the \
         option. To continue with only this member's data, first stop the other members for good",
        other.urls.join(",")
    ))
}
