//! Decides what a node without data does, if all nodes have the same arguments: bootstrap the cluster, join it, or wait.
//!
//! Such nodes form a *node set*, and have the numbers 0, 1, 2 and so on. A node without data is a *joining node*. It draws a random id and
//! stores it. That becomes its member id, so a node that has lost its volume cannot return under its old one. The joining node then asks
//! all other expected nodes, in repeated rounds:
//!
//! | the answers of a round | the joining node |
//! |---|---|
//! | a member has its id in the catalog | starts |
//! | a member does not | asks the members to add it, and to remove the previous node with its URL |
//! | all are joining nodes | reports their ids from now on |
//! | all are joining nodes, and report these same ids | bootstraps the cluster with these ids, if it is node 0 and [may found one](JoiningNode::hold_founding) |
//! | anything else | waits, and says why |
//!
//! INVARIANT: Node 0 bootstraps a cluster only while no expected node has data, or is about to start. It is not enough that all nodes
//! answer as joining nodes, as this race shows:
//!
//! 1. Node 0 bootstraps a cluster, and answers node 1. This answer is delayed.
//! 2. Node 0 loses its volume, and finds that all nodes are joining nodes. It bootstraps a second cluster.
//! 3. The answer arrives, and node 1 starts as a member of the first cluster.
//!
//! So node 0 also waits until all nodes report its id. A node that reports the new id of node 0 has completed a round after the loss, so no
//! older answer can still reach it.
//!
//! The decision takes effect when the identity of the data directory is written, and the node answers nothing in between. After a
//! crash before that write, no other node knows the decision, and the joining node begins again.
//!
//! # Caveats
//!
//! - Two processes with the same number must not run at the same time during the first start. A StatefulSet guarantees that.
//! - If all expected nodes lose their volumes, they bootstrap a new cluster after `quorate init`. It has another id, so no old member accepts it.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use catalog::{Catalog, KeyspacePhase, Placed};
use placement::{Duty, Health};
use random::{Backoff, Pauses};

/// The pause between two rounds doubles while nothing changes.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(1));

/// What a node tells a joining node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Answer {
    /// The peer URL of the answering node. The joining node compares it, because a stale DNS record can lead to the wrong node.
    #[prost(string, tag = "1")]
    pub url: String,
    /// What the node is.
    #[prost(oneof = "Role", tags = "2, 3")]
    pub role: Option<Role>,
}

/// Whether a node has data.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum Role {
    /// It has none.
    #[prost(message, tag = "2")]
    JoiningNode(JoiningNodeState),
    /// It belongs to a cluster.
    #[prost(message, tag = "3")]
    Member(MemberState),
}

/// The answer of a joining node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct JoiningNodeState {
    #[prost(fixed64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    expected: u64,
    /// The ids of all expected nodes by their numbers, if all were joining nodes in its last round. Otherwise empty.
    #[prost(fixed64, repeated, tag = "3")]
    seen: Vec<u64>,
}

/// The answer of a member.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MemberState {
    /// Its cluster.
    #[prost(message, required, tag = "1")]
    pub cluster: Cluster,
    /// What its catalog says about the joining node.
    #[prost(enumeration = "Admission", tag = "2")]
    pub admission: i32,
    /// For [`Admission::Pending`]: why the cluster has not added the joining node yet, if the member knows that.
    #[prost(string, tag = "3")]
    pub obstacle: String,
}

/// What a node must know about its cluster to start.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Cluster {
    /// The id of the cluster.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The ids of the initial members, by their numbers. Each of them writes the same initial catalog. Empty if the cluster was not
    /// bootstrapped by a node set.
    #[prost(fixed64, repeated, tag = "2")]
    pub initial_members: Vec<u64>,
    /// The cluster version that the data directory of a new member gets. 0 in a new cluster.
    #[prost(uint32, tag = "3")]
    pub version: u32,
}

/// Whether a joining node belongs to a cluster. If members give different answers, the highest value is the most up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum Admission {
    /// Not yet, and the member knows no leader of the catalog.
    NoQuorum = 0,
    /// Not yet.
    Pending = 1,
    /// The catalog has its id.
    Admitted = 2,
    /// Its id was removed before it could start.
    Removed = 3,
}

/// What the driver of a [`JoiningNode`] must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Ask all [peers](JoiningNode::peers) again.
    Wait {
        /// The time before that round.
        pause: Duration,
        /// A message for the operator.
        reason: String,
    },
    /// Stop answering, and write the identity of a member of this cluster.
    Start(Cluster),
    /// Store another id, and begin again with a new [`JoiningNode`].
    DrawNewId,
}

/// A node of a set that has no data.
#[derive(Clone, Debug)]
pub struct JoiningNode {
    id: u64,
    own_url: String,
    /// The peer URLs of the expected nodes by their numbers.
    urls: Vec<String>,
    /// See [`JoiningNodeState::seen`].
    seen: Vec<u64>,
    joins: Option<u64>,
    /// See [`JoiningNode::hold_founding`].
    hold: Option<String>,
    pauses: Pauses,
    /// The reason of the last [`Decision::Wait`].
    reason: String,
}

/// The answers of one round, each with the URL of its node.
#[derive(Default)]
struct Round {
    joining_nodes: Vec<(String, JoiningNodeState)>,
    members: Vec<(String, MemberState)>,
    /// The nodes without a valid answer, each with the reason.
    silent: Vec<String>,
}

impl JoiningNode {
    /// `id` must be random, not 0, and durable. `urls` are those of the expected nodes by their numbers.
    #[must_use]
    pub fn new(id: u64, own_url: String, urls: Vec<String>) -> Self {
        Self {
            id,
            own_url,
            urls,
            seen: Vec::new(),
            joins: None,
            hold: None,
            pauses: BACKOFF.pauses(id),
            reason: String::new(),
        }
    }

    /// With a reason, this node waits instead of bootstrapping a cluster. It still joins one.
    pub fn hold_founding(&mut self, reason: Option<String>) {
        self.hold = reason;
    }

    /// The nodes that each round asks.
    pub fn peers(&self) -> impl Iterator<Item = &String> {
        self.urls.iter().filter(|&url| *url != self.own_url)
    }

    /// The id of the cluster whose members the next round asks to add this node.
    #[must_use]
    pub fn joins(&self) -> Option<u64> {
        self.joins
    }

    /// What this node tells other joining nodes.
    #[must_use]
    pub fn answer(&self) -> Answer {
        let state = JoiningNodeState {
            id: self.id,
            expected: self.urls.len() as u64,
            seen: self.seen.clone(),
        };
        Answer { url: self.own_url.clone(), role: Some(Role::JoiningNode(state)) }
    }

    /// Takes the answer of each [peer](Self::peers), or the reason why it has none. A round must begin after the previous one has ended.
    ///
    /// # Panics
    /// If the number of results is not that of the peers.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn round_ended(
        &mut self,
        results: Vec<Result<Answer, impl std::fmt::Display>>,
    ) -> Decision {
        assert_eq!(results.len(), self.peers().count(), "a round asks all peers");
        self.seen.clear();
        self.joins = None;
        // A node outside of the expected ones must not join: the others would not ask it before they bootstrap a new cluster.
        let Some(number) = self.urls.iter().position(|url| *url == self.own_url) else {
            let expected = self.urls.len();
            return self.wait(format!("this node is not among the first {expected}: raise --expected-nodes, and restart it"));
        };
        let round = self.sort(results);
        let has_cluster = !round.members.is_empty();
        // broken BootstrapsAgainWithoutQuorum: let has_cluster = round.members.iter().any(|(_, member)| member.admission() != Admission::NoQuorum);
        if has_cluster { self.join(&round) } else { self.bootstrap(number, &round) }
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn sort(&self, results: Vec<Result<Answer, impl std::fmt::Display>>) -> Round {
        let mut round = Round::default();
        for (url, result) in self.peers().cloned().zip(results) {
            let is_other_node = result.as_ref().is_ok_and(|answer| answer.url != url);
            // broken TrustsStaleAddress: let is_other_node = false;
            match result.map(|answer| answer.role) {
                _ if is_other_node => {
                    round.silent.push(format!("{url} (another node has its address)"))
                }
                Ok(Some(Role::Member(member))) => round.members.push((url, member)),
                Ok(Some(Role::JoiningNode(other))) if other.id != 0 => {
                    round.joining_nodes.push((url, other))
                }
                Ok(_) => round.silent.push(format!("{url} (its answer is invalid)")),
                Err(reason) => round.silent.push(format!("{url} ({reason})")),
            }
        }
        round
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn join(&mut self, round: &Round) -> Decision {
        let best = round
            .members
            .iter()
            .max_by_key(|(_, member)| (member.admission(), !member.obstacle.is_empty()));
        let (url, member) = best.expect("a member has answered");
        if let Some((other, _)) =
            round.members.iter().find(|(_, other)| other.cluster.id != member.cluster.id)
        {
            return self.wait(format!("{url} and {other} belong to different clusters: delete the volumes of the wrong one"));
        }
        self.joins = Some(member.cluster.id);
        let admission = member.admission();
        // broken StartsBeforeAdmission: let admission = admission.max(Admission::Admitted);
        // broken KeepsRemovedId: let admission = if admission == Admission::Removed { Admission::Pending } else { admission };
        match admission {
            Admission::Removed => Decision::DrawNewId,
            Admission::Admitted => Decision::Start(member.cluster.clone()),
            Admission::Pending if member.obstacle.is_empty() => self.wait("asking the cluster to add this node".to_owned()),
            Admission::Pending => self.wait(format!("the cluster has not added this node yet: {}", member.obstacle)),
            Admission::NoQuorum => self.wait(format!(
                "the cluster has no quorum, so it cannot add this node. Nodes with data: {}, without: {}, not answering: {}. Start all \
                 nodes that have data. If most have lost it, run `quorate cluster recover` on {url}",
                round.members.len(),
                round.joining_nodes.len() + 1,
                round.silent.len()
            )),
        }
    }

    /// Decides whether to bootstrap a cluster, after a round in which no member has answered. `number` is this node's number in the set.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn bootstrap(&mut self, number: usize, round: &Round) -> Decision {
        let expected = self.urls.len();
        // 1. A node that does not answer may have data.
        let is_complete = round.silent.is_empty();
        // broken BootstrapsWithMajority: let is_complete = 2 * round.silent.len() < expected;
        if !is_complete {
            return self.wait(format!(
                "no node with data answers, and a new cluster needs all {expected} nodes. No answer from {}",
                round.silent.join(", ")
            ));
        }
        // 2. All nodes must expect the same number of nodes. Step 3 would also wait otherwise, but could not tell the operator why.
        if let Some((url, other)) =
            round.joining_nodes.iter().find(|(_, other)| other.expected != expected as u64)
        {
            return self.wait(format!(
                "this node expects {expected} nodes, but {url} expects {}: restart the nodes that have the old --expected-nodes",
                other.expected
            ));
        }
        // 3. All joining nodes must have seen each other: see the invariant of this module.
        self.seen = round.joining_nodes.iter().map(|(_, other)| other.id).collect();
        self.seen.insert(number.min(round.joining_nodes.len()), self.id);
        let behind = round.joining_nodes.iter().find(|(_, other)| other.seen != self.seen);
        // broken BootstrapsAfterOneRound: let behind = round.joining_nodes.get(expected);
        if let Some((url, _)) = behind {
            return self
                .wait(format!("no node has data, but {url} has not reached all others yet"));
        }
        let ids: BTreeSet<u64> = self.seen.iter().copied().collect();
        if ids.len() < self.seen.len() {
            // Two nodes have the same id, so one volume is a copy of another.
            return Decision::DrawNewId;
        }
        // 4. Only node 0 bootstraps, because it is among the expected nodes however their number changes. The other nodes join afterwards.
        if number != 0 {
            return self.wait(format!(
                "no node has data: waiting until {} bootstraps the cluster",
                self.urls[0]
            ));
        }
        // 5. Empty volumes do not prove that the cluster is new.
        if let Some(reason) = self.hold.clone() {
            return self.wait(reason);
        }
        Decision::Start(Cluster {
            id: catalog::cluster_id(&ids),
            initial_members: self.seen.clone(),
            version: 0,
        })
    }

    fn wait(&mut self, reason: String) -> Decision {
        if reason != self.reason {
            self.pauses.reset();
        }
        self.reason.clone_from(&reason);
        Decision::Wait { pause: self.pauses.after_failure(), reason }
    }
}

/// Whether the cluster still has to give votes or replicas to the node `own`, which has just joined. Until then, it may not survive the
/// loss of another node. This reads all descriptors.
///
/// # Errors
/// If the catalog cannot be read.
pub fn awaits_replicas(catalog: &impl Catalog, own: u64) -> Result<bool, keyspace::Error> {
    // Assume that all nodes are up. A node that has just started has not heard the others yet, and with fewer nodes up, fewer replicas
    // would seem enough.
    let mut nodes = catalog.nodes()?;
    for node in &mut nodes {
        node.health = Health::Steady;
    }
    let Some(own) = nodes.iter().find(|node| node.id == own && node.duty != Duty::Waiting) else {
        return Ok(true);
    };
    if !own.is_voter && nodes.iter().filter(|node| node.is_voter).count() < 3 {
        return Ok(true);
    }
    let can_gain = |placed: &Placed| {
        placed.keyspace.phase() == KeyspacePhase::Ready
            && !placed.range.placement.is_lost(&nodes)
            && placed.lacks_replicas(&nodes)
    };
    Ok(catalog.all_placed()?.iter().any(can_gain))
}
