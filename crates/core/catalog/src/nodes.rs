//! The nodes of the cluster, and the tokens with which they join.
//!
//! Every node has a replica of the system range. A node that joins with a token begins without a vote, but serves all calls.
//! From then on the placement controller chooses the voters, and `default` is no longer replicated on all members.

use std::collections::BTreeMap;

use bytes::Bytes;
use cluster_version::ClusterVersion;
use keyspace::{Error, Transaction, parse_urls};
use mvcc::KeySpan;
use placement::{Duty, Health, Node, Rules};
use prost::Message;
use proto::etcdserverpb as pb;
use sha1::{Digest as _, Sha1};

use crate::change::Editor;
use crate::members::Members;
use crate::read::{record, store};
use crate::{
    Catalog, Keyspace, KeyspaceChange, NodeVersions, VoteChange, Work, all_members, events,
    expected_nodes, keys, keyspaces, member_id, members, upgrade,
};

/// The record of a node. A removed node keeps its record, so that its id is never used again: the node may have voted under that id.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeRecord {
    /// The id of the node, of the member, and of its replica of the system range.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Empty if the node was added and has never started.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The URLs for its peers.
    #[prost(string, repeated, tag = "3")]
    pub peer_urls: Vec<String>,
    /// The URLs for clients. Empty if the node has never served any.
    #[prost(string, repeated, tag = "4")]
    pub client_urls: Vec<String>,
    /// Its release, and the version of its data directory. Absent if the node has never started.
    #[prost(message, optional, tag = "5")]
    pub versions: Option<NodeVersions>,
    /// See [`Node::locality`].
    #[prost(string, repeated, tag = "6")]
    pub locality: Vec<String>,
    /// Whether its replica of the system range votes.
    #[prost(bool, tag = "7")]
    pub votes: bool,
    /// See [`Node::is_learner`].
    #[prost(bool, tag = "8")]
    pub is_learner: bool,
    /// See [`Node::has_joined`].
    #[prost(bool, tag = "9")]
    pub has_joined: bool,
    /// Whether the operator wants no leaders on it.
    #[prost(bool, tag = "10")]
    pub is_draining: bool,
    /// Whether its removal has begun.
    #[prost(bool, tag = "11")]
    pub is_leaving: bool,
    /// Whether its removal is complete.
    #[prost(bool, tag = "12")]
    pub is_removed: bool,
    /// The id of the event with which its removal began. A survey from before that event may describe an earlier, cancelled removal, and
    /// does not count.
    #[prost(uint64, tag = "13")]
    pub leaving_since: u64,
    /// The peer URLs before `member update`. The node may answer there until it has started with the new ones.
    #[prost(string, repeated, tag = "14")]
    pub former_peer_urls: Vec<String>,
    /// See [`PeerAddress::version`](crate::PeerAddress::version).
    #[prost(uint64, tag = "15")]
    pub address_version: u64,
    /// The quota that its options set for `default`: see [`Keyspace::quota_in`].
    #[prost(uint64, optional, tag = "20")]
    pub quota_bytes: Option<u64>,
    /// By name, the options of which the value of a leader decides. Empty until the node has stored them.
    #[prost(btree_map = "string, string", tag = "21")]
    pub options: BTreeMap<String, String>,
}

impl Keyspace {
    /// Its quota, or 0. If it takes that from the options of the nodes, this is the smallest of them, so that it holds whoever leads.
    /// `own` are the limits of this node, which the catalog may not have yet.
    ///
    /// # Errors
    /// If the catalog cannot be read.
    pub fn quota_in(&self, catalog: &impl Catalog, own: &keyspace::Limits) -> Result<u64, Error> {
        if self.settings.quota_bytes() > 0 || !self.settings.has_high_priority() {
            return Ok(self.effective_quota(own));
        }
        let of_nodes = catalog.node_records()?.into_iter().filter_map(|node| node.quota_bytes);
        Ok(of_nodes.chain(own.quota_bytes).min().unwrap_or(0))
    }
}

impl NodeRecord {
    /// What remains of this record after the removal. Events still need the name.
    pub(crate) fn removed(&self) -> Self {
        Self { id: self.id, name: self.name.clone(), is_removed: true, ..Self::default() }
    }

    pub(crate) fn node(&self) -> Node {
        let duty = match self {
            Self { is_leaving: true, .. } => Duty::Leaving,
            Self { is_learner, name, .. } if *is_learner || name.is_empty() => Duty::Waiting,
            Self { is_draining: true, .. } => Duty::Draining,
            Self { .. } => Duty::Serving,
        };
        let Self { id, name, locality, votes, has_joined, is_learner, .. } = self.clone();
        Node {
            id,
            name,
            locality,
            duty,
            is_voter: votes,
            has_joined,
            is_learner,
            ..Node::default()
        }
    }

    /// Records an event of this node.
    pub(crate) fn record(&self, editor: &mut Editor<'_, '_>, what: &str) -> Result<(), Error> {
        events::record(editor, "node", format!("node {} {what}", self.node().label()))
    }

    pub(crate) fn member(self) -> pb::Member {
        let Self { id, name, peer_urls, client_urls, is_learner, .. } = self;
        pb::Member { id, name, peer_urls, client_urls, is_learner }
    }

    /// Its name, or its id in hexadecimal while it has none.
    #[must_use]
    pub fn label(&self) -> String {
        self.node().label()
    }

    /// Whether the record contains what a node has published.
    #[must_use]
    pub fn includes(&self, publish: &Publish) -> bool {
        *self == self.clone().with(publish.clone())
    }

    fn with(mut self, publish: Publish) -> Self {
        if self.peer_urls.iter().any(|url| publish.peer_urls.contains(url)) {
            self.former_peer_urls.clear();
        }
        let Publish { name, client_urls, versions, locality, .. } = publish;
        let locality = if locality.is_empty() { self.locality } else { locality };
        Self { name, client_urls, versions: versions.or(self.versions), locality, ..self }
    }
}

/// What a node tells the cluster about itself after each start.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Publish {
    /// The node.
    #[prost(fixed64, tag = "1")]
    pub node: u64,
    /// Its name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The URLs for clients.
    #[prost(string, repeated, tag = "3")]
    pub client_urls: Vec<String>,
    /// The core of the node fills this in. If it is absent, the node keeps its stored versions.
    #[prost(message, optional, tag = "4")]
    pub versions: Option<NodeVersions>,
    /// See [`Node::locality`]. If this is empty, the node keeps its stored locality.
    #[prost(string, repeated, tag = "5")]
    pub locality: Vec<String>,
    /// The peer URLs in its configuration. They never replace the URLs in the catalog. If they match those, the node has moved, and its
    /// former URLs are dropped.
    #[prost(string, repeated, tag = "6")]
    pub peer_urls: Vec<String>,
}

/// A request to change a node.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeChange {
    /// What to do.
    #[prost(enumeration = "NodeAction", tag = "1")]
    pub action: i32,
    /// The node, for actions that concern an existing one.
    #[prost(fixed64, tag = "2")]
    pub id: u64,
    /// The token for [`NodeAction::AddToken`] and [`NodeAction::Join`]. The catalog contains only its hash.
    #[prost(string, tag = "3")]
    pub token: String,
    /// For how many seconds a new token is valid.
    #[prost(uint64, tag = "4")]
    pub ttl_s: u64,
    /// The peer URLs of a node that joins.
    #[prost(string, repeated, tag = "5")]
    pub peer_urls: Vec<String>,
    /// Whether [`NodeAction::Drain`] and [`NodeAction::Decommission`] accept harm to keyspaces.
    #[prost(bool, tag = "6")]
    pub force: bool,
    /// The revision of the catalog that the caller has seen. A change that depends on the survey waits until that has reached it, or its
    /// checks could miss a keyspace that the caller has just created.
    #[prost(int64, tag = "7")]
    pub seen_revision: i64,
    /// The new [`NodeRecord::quota_bytes`], for [`NodeAction::SetOptions`].
    #[prost(uint64, optional, tag = "20")]
    pub quota_bytes: Option<u64>,
    /// The new [`NodeRecord::options`], for [`NodeAction::SetOptions`].
    #[prost(btree_map = "string, string", tag = "21")]
    pub options: BTreeMap<String, String>,
}

/// The kinds of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum NodeAction {
    /// Moves all leaders away from a node, if no keyspace needs it for its quorum. Other draining nodes count as stopped.
    Drain = 0,
    /// Ends the draining of a node. Also cancels a removal that is not complete.
    Resume = 1,
    /// Stores a token, with which any number of nodes can join.
    AddToken = 2,
    /// Deletes all tokens.
    RevokeTokens = 3,
    /// Adds a node without a vote. A node that has never started can retry this.
    Join = 4,
    /// Lets a node vote in the system range.
    AddVote = 5,
    /// Makes a voter of the system range a learner again.
    RemoveVote = 6,
    /// Begins the removal of a node, if other nodes can take all its replicas.
    Decommission = 7,
    /// Completes a removal that has begun, if no range needs the node any more.
    Remove = 8,
    /// Takes the next step to add a node of a node set, which has drawn its own id. It replaces the node that has its peer URLs. The
    /// member that asks for this has checked the secret of the set.
    Admit = 9,
    /// Stores the options with which a node runs.
    SetOptions = 20,
}

impl NodeChange {
    /// A change that has only an action and a node.
    #[must_use]
    pub fn new(action: NodeAction, id: u64) -> Self {
        Self { action: action.into(), id, ..Self::default() }
    }

    /// Whether the change needs a survey that is newer than the one of this revision. 0 means that there is none.
    pub(crate) fn waits_for_survey(&self, revision: i64) -> bool {
        let needs_survey = matches!(self.action(), NodeAction::Decommission | NodeAction::Admit)
            || (self.action() == NodeAction::Drain && !self.force);
        needs_survey && revision < self.seen_revision.max(1)
    }

    pub(crate) fn changes_votes(&self) -> bool {
        matches!(
            self.action(),
            NodeAction::Join | NodeAction::Admit | NodeAction::AddVote | NodeAction::RemoveVote
        )
    }
}

pub(crate) fn put(txn: &mut Transaction<'_>, node: &NodeRecord) -> Result<(), Error> {
    store(txn, &keys::numbered(keys::NODES, node.id), node)
}

pub(crate) fn existing(txn: &Transaction<'_>, id: u64) -> Result<NodeRecord, Error> {
    txn.node_record(id)?.filter(|node| !node.is_removed).ok_or(Error::MemberNotFound)
}

pub(crate) fn publish(editor: &mut Editor<'_, '_>, publish: Publish) -> Result<(), Error> {
    let node = existing(editor.txn, publish.node)?;
    if let Some(own) = &publish.versions {
        if node.versions.as_ref().is_some_and(|before| before.release != own.release) {
            node.record(editor, &format!("runs release {}", own.release))?;
        }
        upgrade::observe(editor, own)?;
    }
    let (is_new, node) = (node.name.is_empty(), node.with(publish));
    put(editor.txn, &node)?;
    expected_nodes::grow(editor, node.id)?;
    if is_new { node.record(editor, "has joined") } else { Ok(()) }
}

fn token_key(token: &str) -> Bytes {
    let hash: Vec<_> = Sha1::digest(token).iter().map(|byte| format!("{byte:02x}")).collect();
    keys::named(keys::TOKENS, &hash.concat())
}

fn is_valid(editor: &Editor<'_, '_>, key: &[u8]) -> Result<bool, Error> {
    Ok(record::<u64>(editor.txn, key)?
        .is_some_and(|expires_s| editor.facts.unix_time_s < expires_s))
}

/// Deletes the join tokens that `is_chosen` selects. Its argument says whether the token is still valid.
pub(crate) fn delete_tokens(
    editor: &mut Editor<'_, '_>,
    is_chosen: fn(bool) -> bool,
) -> Result<(), Error> {
    for (key, _) in editor.txn.scan(&KeySpan::prefix(keys::TOKENS.as_bytes()), usize::MAX)? {
        if is_chosen(is_valid(editor, &key)?) {
            editor.txn.delete(&key)?;
        }
    }
    Ok(())
}

pub(crate) fn change(editor: &mut Editor<'_, '_>, change: &NodeChange) -> Result<(), Error> {
    let action = NodeAction::try_from(change.action).map_err(|_| Error::NotCapable)?;
    let id = change.id;
    match action {
        NodeAction::Drain => drain(editor, change),
        NodeAction::Resume => resume(editor, id),
        NodeAction::Decommission => decommission(editor, change),
        NodeAction::Remove if existing(editor.txn, id)?.is_leaving => {
            members::remove(editor, id).map(drop)
        }
        NodeAction::Remove => Ok(()),
        NodeAction::RevokeTokens => delete_tokens(editor, |_| true),
        NodeAction::AddToken => {
            delete_tokens(editor, |is_valid| !is_valid)?;
            let expires_s = editor.facts.unix_time_s.saturating_add(change.ttl_s);
            store(editor.txn, &token_key(&change.token), &expires_s)
        }
        NodeAction::Join => join(editor, change),
        NodeAction::Admit => admit(editor, change),
        NodeAction::SetOptions => {
            editor.txn.version_record()?.require(ClusterVersion::SECOND)?;
            let NodeChange { quota_bytes, options, .. } = change.clone();
            let node = existing(editor.txn, id)?;
            put(editor.txn, &NodeRecord { quota_bytes, options, ..node })
        }
        NodeAction::AddVote | NodeAction::RemoveVote => {
            let (node, votes) = (existing(editor.txn, id)?, action == NodeAction::AddVote);
            if node.votes == votes || node.is_learner || id == editor.facts.leader {
                return Err(Error::Unhealthy);
            }
            let members = Members::of(editor)?;
            if votes { members.check_promote(id) } else { members.check_remove(id) }?;
            editor.change_votes(if votes {
                VoteChange::AddVoter(id)
            } else {
                VoteChange::AddLearner(id)
            });
            put(editor.txn, &NodeRecord { votes, ..node })
        }
    }
}

fn drain(editor: &mut Editor<'_, '_>, change: &NodeChange) -> Result<(), Error> {
    let (node, nodes) = (existing(editor.txn, change.id)?, editor.nodes()?);
    let will_run =
        |other: &Node| other.is_up() && other.duty != Duty::Draining && !other.is_lagging;
    let losing = editor.facts.survey.dependents.losing_quorum(&nodes, node.id, will_run);
    if !losing.is_empty() && !change.force {
        let others = nodes.iter().filter(|other| other.id != node.id && !will_run(other));
        let state = |other: &Node| match other.duty {
            _ if !other.is_up() => "down",
            Duty::Draining => "drained",
            _ => "behind",
        };
        let others: Vec<_> =
            others.map(|one| format!("{} is {}", one.label(), state(one))).collect();
        let has_broken_link = nodes.iter().any(|one| {
            will_run(one)
                && nodes.iter().any(|other| will_run(other) && one.unheard.contains(&other.id))
        });
        // Test whether the quorums would be lost even with all nodes up. Ignore broken links for that, because a node that is down also
        // shows as unheard until it returns.
        let recovered = |one: &Node| Node {
            health: Health::Steady,
            unheard: Vec::new(),
            is_lagging: false,
            ..one.clone()
        };
        let all_up: Vec<_> = nodes.iter().map(recovered).collect();
        let anyway = editor.facts.survey.dependents.losing_quorum(&all_up, node.id, |_| true);
        let advice = match others.is_empty() || anyway == losing {
            _ if has_broken_link => "First repair the broken links (`quorate status`)".to_owned(),
            true => "Give them three replicas first".to_owned(),
            false => format!("First bring back the other nodes ({})", others.join(", ")),
        };
        let name = node.node().label();
        return Err(Error::Unsafe(format!(
            "without {name}, {losing} would have no quorum. {advice}, or use --force"
        )));
    }
    if !node.is_draining {
        node.record(editor, "is drained")?;
    }
    put(editor.txn, &NodeRecord { is_draining: true, ..node })
}

fn resume(editor: &mut Editor<'_, '_>, id: u64) -> Result<(), Error> {
    let node = existing(editor.txn, id)?;
    let replaces = |work: &Work| matches!(work, Work::Replacement(job) if job.old == id);
    let jobs = editor.txn.running_jobs()?;
    let job = jobs.iter().find(|job| job.work.as_ref().is_some_and(replaces));
    if let Some(job) = job.filter(|_| node.is_leaving) {
        let text = format!("a job replaces this node: run `quorate job cancel {}` first", job.id);
        return Err(Error::Unsafe(text));
    }
    if node.is_leaving || node.is_draining {
        let what = if node.is_leaving { "stays: its removal is cancelled" } else { "is resumed" };
        node.record(editor, what)?;
    }
    put(editor.txn, &NodeRecord { is_draining: false, is_leaving: false, ..node })?;
    expected_nodes::grow(editor, id)?;
    all_members::adapt(editor.txn)
}

fn decommission(editor: &mut Editor<'_, '_>, change: &NodeChange) -> Result<(), Error> {
    let node = existing(editor.txn, change.id)?;
    let losing = editor.facts.survey.dependents.losing_replicas(&editor.nodes()?, node.id);
    // If the node cannot leave at all, let the removal fail with its more helpful error.
    let is_possible = !editor.facts.survey.indispensable.contains(&node.id);
    if !losing.is_empty() && is_possible && !change.force {
        return Err(Error::Unsafe(format!(
            "no node can take the replicas of {losing}. Add a node first (`quorate node replace`), or accept fewer \
             replicas with --force"
        )));
    }
    members::remove(editor, node.id).map(drop)
}

fn join(editor: &mut Editor<'_, '_>, change: &NodeChange) -> Result<(), Error> {
    if !is_valid(editor, &token_key(&change.token))? {
        return Err(Error::JoinTokenInvalid);
    }
    let (peer_urls, members) = (parse_urls(&change.peer_urls)?, Members::of(editor)?);
    let is_retry = |row: &NodeRecord| row.name.is_empty() && row.peer_urls == peer_urls;
    if members.rows.iter().any(|row| is_retry(row) && !row.is_leaving) {
        return Ok(());
    }
    let mut time = editor.facts.unix_time_s;
    while editor.txn.node_record(member_id(&peer_urls, "", Some(time)))?.is_some() {
        time += 1;
    }
    let id = member_id(&peer_urls, "", Some(time));
    members.check_urls_unused(id, &peer_urls)?;
    add_without_vote(editor, id, peer_urls)?;
    end_all_members_rule(editor, Rules::default())
}

/// Takes the next step to add a node of a node set. If a previous node has the same peer URLs, this removes it first, which costs nothing
/// because it is down anyway. The new node cannot take over its id, because the previous node has lost its votes with its data.
fn admit(editor: &mut Editor<'_, '_>, change: &NodeChange) -> Result<(), Error> {
    match editor.txn.node_record(change.id)? {
        Some(own) if !own.is_removed => return Ok(()),
        None if change.id != 0 => {}
        _ => return Err(Error::MemberNotFound),
    }
    if editor.txn.counts()?.recovery != 0 {
        return Err(Error::Unsafe("a recovery is running: see `quorate job list`".to_owned()));
    }
    let peer_urls = parse_urls(&change.peer_urls)?;
    // Derive the rules while the previous node still counts as a member, so that a lost volume does not reduce the replicas of `default`.
    end_all_members_rule(editor, all_members::rules_like_members(&*editor.txn)?)?;
    let has_url = |row: &NodeRecord| row.peer_urls.iter().any(|url| peer_urls.contains(url));
    let Some(previous) = editor.txn.node_records()?.into_iter().find(has_url) else {
        return add_without_vote(editor, change.id, peer_urls);
    };
    let obstacle = if previous.is_leaving {
        "is being removed. If this lasts, see `quorate status`"
    } else if editor.nodes()?.iter().any(|node| node.id == previous.id && node.is_up()) {
        "still responds. If this lasts, stop one of the two"
    } else {
        return members::remove(editor, previous.id).map(drop);
    };
    Err(Error::Unsafe(format!("the previous node {} {obstacle}", previous.node().label())))
}

fn add_without_vote(
    editor: &mut Editor<'_, '_>,
    id: u64,
    peer_urls: Vec<String>,
) -> Result<(), Error> {
    editor.change_votes(VoteChange::AddLearner(id));
    put(editor.txn, &NodeRecord { id, peer_urls, has_joined: true, ..NodeRecord::default() })
}

/// Gives `default` these rules, if it is still replicated on all members.
fn end_all_members_rule(editor: &mut Editor<'_, '_>, rules: Rules) -> Result<(), Error> {
    let Some(default) = all_members::range(editor.txn)? else { return Ok(()) };
    let ordinary = KeyspaceChange { rules: Some(rules), ..KeyspaceChange::default() };
    keyspaces::update(editor, default.keyspace, ordinary)
}
