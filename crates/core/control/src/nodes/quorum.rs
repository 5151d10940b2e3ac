//! Reports to the operator that this member has no leader, and which members are missing.
//!
//! Without a leader, the member can neither serve writes nor linearizable reads, and only an operator can start the
//! missing members. So the core returns a [`QuorumReport`] for the log after [`REPORTS_INTERVAL_MIN`], and later ones
//! less often. An election takes less time and causes no report.
//!
//! A voter is missing if it has sent nothing since the previous report. Stores exchange heartbeats even without a
//! leader.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use multiraft::NodeId;
use raft::quorum::{Joint, Verdict};
use raft::{Membership, ReplicaId};

use crate::Context;

/// The interval between reports during the first [`REPORTS_INTERVAL_MAX`] without a leader.
const REPORTS_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// The interval between later reports.
const REPORTS_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// A message for the log of a member without a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuorumReport {
    /// There is no leader.
    NoLeader {
        /// The time without a leader.
        lasts: Duration,
        /// Whether this member and the voters that are not missing are a quorum.
        has_quorum: bool,
        /// The missing voters.
        missing: Vec<MissingMember>,
    },
    /// There is a leader again, after a time without one that was reported.
    LeaderIsBack {
        /// The leader.
        leader: NodeId,
        /// The time without a leader.
        lasted: Duration,
    },
}

/// A member that sends nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingMember {
    /// The node.
    pub node: NodeId,
    /// The name of the member; empty if it has never started.
    pub name: String,
    /// The time since its last message, or `None` if it has sent none since this member has started.
    pub silent: Option<Duration>,
}

/// Observes whether there is a leader, and which peers send messages.
#[derive(Default)]
pub(crate) struct QuorumWatch {
    /// When each peer has sent its last frame.
    heard: BTreeMap<NodeId, Duration>,
    /// The current time without a leader.
    outage: Option<Outage>,
}

#[derive(Clone, Copy)]
struct Outage {
    began: Duration,
    /// The time of the last report, if there was one.
    reported: Option<Duration>,
}

impl Outage {
    fn next_report(&self) -> Duration {
        let last = self.reported.unwrap_or(self.began);
        let is_new = last < self.began + REPORTS_INTERVAL_MAX;
        last + if is_new { REPORTS_INTERVAL_MIN } else { REPORTS_INTERVAL_MAX }
    }
}

impl QuorumWatch {
    /// A frame of this peer has arrived.
    pub(crate) fn heard(&mut self, now: Duration, from: NodeId) {
        self.heard.insert(from, now);
    }

    pub(crate) fn leaderless_since(&self) -> Option<Duration> {
        self.outage.map(|outage| outage.began)
    }

    /// When the next report is due.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.outage.as_ref().map(Outage::next_report)
    }

    /// Returns a report if one is due. `membership` is that of the system range.
    pub(crate) fn observe(
        &mut self,
        context: Context<'_>,
        membership: &Membership,
    ) -> Option<QuorumReport> {
        let Context { now, view, leadership, .. } = context;
        if let Some(leader) = leadership.leader {
            let ended = self.outage.take().filter(|outage| outage.reported.is_some())?;
            return Some(QuorumReport::LeaderIsBack {
                leader,
                lasted: now.saturating_sub(ended.began),
            });
        }
        let outage = self.outage.get_or_insert(Outage { began: now, reported: None });
        if now < outage.next_report() {
            return None;
        }
        let since = outage.reported.replace(now).unwrap_or(outage.began);
        let heard = |id: ReplicaId| self.heard.get(&NodeId(id.get())).copied();
        let is_here =
            |id: ReplicaId| id.get() == view.id.0 || heard(id).is_some_and(|heard| heard >= since);
        let voters = membership.members().into_iter().filter(|&id| membership.is_voter(id));
        let missing = voters.filter(|&id| !is_here(id)).map(|id| MissingMember {
            node: NodeId(id.get()),
            name: view
                .nodes
                .get(NodeId(id.get()))
                .map(|node| node.name.clone())
                .unwrap_or_default(),
            silent: heard(id).map(|heard| now.saturating_sub(heard)),
        });
        let quorums = Joint { incoming: &membership.voters, outgoing: &membership.voters_outgoing };
        let lasts = now.saturating_sub(outage.began);
        Some(QuorumReport::NoLeader {
            lasts,
            has_quorum: quorums.verdict(|id| Some(is_here(id))) == Verdict::Won,
            missing: missing.collect(),
        })
    }
}

impl QuorumReport {
    /// Writes the report to the log.
    pub fn log(&self) {
        match self {
            QuorumReport::NoLeader { lasts, has_quorum, missing } => {
                let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
                let seconds = lasts.as_secs();
                let missing = missing.join(", ");
                match has_quorum {
                    false => tracing::warn!(
                        seconds,
                        missing,
                        "no quorum in the catalog: administration fails until more members run and can be reached, and so \
                         does each keyspace that needs them; see \"Lost quorum\" in docs/guides/operations.md"
                    ),
                    true => tracing::warn!(
                        seconds,
                        missing,
                        "no leader, although a quorum sends messages: check that these members can also be reached, \
                         and that their disks work; see \"Lost quorum\" in docs/guides/operations.md"
                    ),
                }
            }
            QuorumReport::LeaderIsBack { leader, lasted } => tracing::info!(
                leader = format_args!("{:x}", leader.0),
                seconds = lasted.as_secs(),
                "the quorum is back, and there is a leader again"
            ),
        }
    }
}

/// For example `c (8e9e05c52164694d) for 12 s`.
impl fmt::Display for MissingMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.name.is_empty() { "unstarted" } else { &self.name };
        write!(f, "{name} ({:x}) ", self.node.0)?;
        match self.silent {
            Some(silent) => write!(f, "for {} s", silent.as_secs()),
            None => write!(f, "since this member has started"),
        }
    }
}
