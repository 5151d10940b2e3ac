//! The members of the cluster as *nodes*: the places where replicas of keyspaces can be.
//!
//! Every node is a member of the system range. A node that joins with a token is *managed*: it begins as a learner, serves
//! all calls, and the placement controller decides whether it votes. Other members keep the roles that etcd's calls give
//! them, as long as the cluster has no managed node.

use bytes::Bytes;
use mvcc::View;
use placement::{Duty, Health, Node};
use prost::Message;
use sha1::{Digest as _, Sha1};

use super::member::{self, MemberChange, Membership, member_id, parse_urls};
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::meta::{self, MemberRow};
use crate::request::{FEATURE_LEVEL, Publish};

/// A request to change a node.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeChange {
    /// What to do.
    #[prost(enumeration = "NodeAction", tag = "1")]
    pub action: i32,
    /// The node, for actions that concern an existing one.
    #[prost(fixed64, tag = "2")]
    pub id: u64,
    /// The token for [`NodeAction::AddToken`] and [`NodeAction::Join`]. The state contains only its hash.
    #[prost(string, tag = "3")]
    pub token: String,
    /// For how many seconds a new token is valid.
    #[prost(uint64, tag = "4")]
    pub ttl_s: u64,
    /// The peer URLs of a node that joins.
    #[prost(string, repeated, tag = "5")]
    pub peer_urls: Vec<String>,
}

/// The kinds of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum NodeAction {
    /// Moves all leaders away from a node.
    Drain = 0,
    /// Ends that.
    Resume = 1,
    /// Stores a token, with which any number of nodes can join.
    AddToken = 2,
    /// Deletes all tokens.
    RevokeTokens = 3,
    /// Adds a managed node. A node that has never started can repeat this.
    Join = 4,
    /// Makes a voter of the system range a managed learner.
    Demote = 5,
    /// Removes an unreachable node at once, even if ranges need its replicas.
    Lose = 6,
    /// Ends a recovery in which the system range may have lost changes of placements.
    SkipLostChanges = 7,
}

impl NodeChange {
    /// A change that has only an action and a node.
    #[must_use]
    pub fn new(action: NodeAction, id: u64) -> Self {
        Self { action: action.into(), id, ..Self::default() }
    }

    /// Whether the change also changes the configuration of Raft.
    #[must_use]
    pub fn changes_membership(&self) -> bool {
        matches!(self.action(), NodeAction::Join | NodeAction::Demote | NodeAction::Lose)
    }
}

fn node(id: u64, row: &MemberRow) -> Node {
    let duty = match row {
        MemberRow { leaving: true, .. } => Duty::Leaving,
        MemberRow { is_learner: true, is_managed: false, .. } => Duty::Waiting,
        MemberRow { name, .. } if name.is_empty() => Duty::Waiting,
        MemberRow { draining: true, .. } => Duty::Draining,
        MemberRow { .. } => Duty::Serving,
    };
    let (name, locality) = (row.name.clone(), row.locality.clone());
    let (is_voter, is_managed) = (!row.is_learner, row.is_managed);
    Node { id, name, locality, duty, is_voter, is_managed, ..Node::default() }
}

/// The current nodes in the order of their ids. The state does not know their health and their disks.
///
/// # Errors
/// If the state cannot be read.
pub fn nodes(view: &View) -> Result<Vec<Node>, Error> {
    let rows = member::rows(&Draft::new(view, None))?;
    Ok(rows.iter().filter(|(_, row)| !row.removed).map(|(&id, row)| node(id, row)).collect())
}

/// Whether the cluster has stored what a member has published. An older leader drops the fields that it does not know.
///
/// # Errors
/// If the state cannot be read.
pub fn is_published(view: &View, publish: &Publish) -> Result<bool, Error> {
    let row = member::rows(&Draft::new(view, None))?.remove(&publish.member_id);
    Ok(row.is_some_and(|row| {
        let has_locality = publish.locality.is_empty() || row.locality == publish.locality;
        row.feature_level == publish.feature_level && has_locality
    }))
}

/// Whether all members have finalized their upgrade to this version.
///
/// # Errors
/// If the state cannot be read.
pub fn is_upgraded(view: &View) -> Result<bool, Error> {
    Ok(member::rows(&Draft::new(view, None))?.values().all(MemberRow::is_upgraded))
}

impl MemberRow {
    /// A member that has never served clients does not count.
    pub(super) fn is_upgraded(&self) -> bool {
        self.client_urls.is_empty() || self.feature_level >= FEATURE_LEVEL
    }
}

impl Membership<'_> {
    /// The current nodes, as the leader observes them.
    pub(super) fn nodes(&self) -> Vec<Node> {
        let observed = |(id, row)| {
            let (health, disk) = self.facts.conditions.get(&id).copied().unwrap_or_default();
            Node { health, disk, ..node(id, row) }
        };
        self.current().map(observed).collect()
    }
}

fn token_key(token: &str) -> Bytes {
    [meta::JOIN_TOKENS, &Sha1::digest(token)[..]].concat().into()
}

fn is_valid(row: Bytes, members: &Membership<'_>) -> bool {
    u64::decode(row).is_ok_and(|expires_s| members.facts.unix_time_s < expires_s)
}

/// Evaluates a change. Returns how the configuration of Raft must change.
pub(super) fn change(
    draft: &mut Draft<'_>,
    change: &NodeChange,
    members: &Membership<'_>,
) -> Result<Option<MemberChange>, Error> {
    let action = NodeAction::try_from(change.action).map_err(|_| Error::NotCapable)?;
    if !members.rows.values().all(MemberRow::is_upgraded) {
        return Err(Error::UpgradeUnfinished);
    }
    let id = change.id;
    match action {
        NodeAction::Drain | NodeAction::Resume => {
            let draining = action == NodeAction::Drain;
            member::set(draft, id, &MemberRow { draining, ..members.existing(id)?.clone() });
            Ok(None)
        }
        NodeAction::AddToken | NodeAction::RevokeTokens => {
            for (key, row) in draft.meta_scan(meta::JOIN_TOKENS)? {
                if action == NodeAction::RevokeTokens || !is_valid(row, members) {
                    draft.set(key, None);
                }
            }
            if action == NodeAction::AddToken {
                let expires_s = members.facts.unix_time_s.saturating_add(change.ttl_s);
                draft.set(token_key(&change.token), Some(expires_s.encode_to_vec().into()));
            }
            Ok(None)
        }
        NodeAction::Join => join(draft, change, members),
        NodeAction::Demote => {
            let row = members.existing(id)?.clone();
            if id == members.leader {
                return Err(Error::Unhealthy);
            }
            members.check_remove(id)?;
            member::set(draft, id, &MemberRow { is_learner: true, is_managed: true, ..row });
            Ok(Some(MemberChange::AddLearner(id)))
        }
        NodeAction::SkipLostChanges => {
            for mut keyspace in super::keyspaces::all(draft)? {
                keyspace.placement.skip_lost_changes();
                super::keyspaces::store(draft, &keyspace);
            }
            Ok(None)
        }
        NodeAction::Lose => {
            let health = members.facts.conditions.get(&id).map(|condition| condition.0);
            if members.existing(id).is_ok() && health < Some(Health::Silent) {
                return Err(Error::NodeIsRunning);
            }
            members.remove(draft, id).map(|()| Some(MemberChange::Remove(id)))
        }
    }
}

fn join(
    draft: &mut Draft<'_>,
    change: &NodeChange,
    members: &Membership<'_>,
) -> Result<Option<MemberChange>, Error> {
    if !draft.meta_get(&token_key(&change.token))?.is_some_and(|row| is_valid(row, members)) {
        return Err(Error::JoinTokenInvalid);
    }
    let peer_urls = parse_urls(&change.peer_urls)?;
    let is_repeated = |row: &MemberRow| row.name.is_empty() && row.peer_urls == peer_urls;
    if members.current().any(|(_, row)| is_repeated(row) && !row.leaving) {
        return Ok(None);
    }
    let ids = (members.facts.unix_time_s..).map(|time| member_id(&peer_urls, "", Some(time)));
    let id = ids.into_iter().find(|id| !members.rows.contains_key(id)).expect("there are few rows");
    members.check_urls_unused(id, &peer_urls)?;
    let row = MemberRow { peer_urls, is_learner: true, is_managed: true, ..MemberRow::default() };
    member::set(draft, id, &row);
    Ok(Some(MemberChange::AddLearner(id)))
}
