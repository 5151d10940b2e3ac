//! etcd's calls for members, and their checks.
//!
//! A member is a node. A call that changes a member changes two Raft groups, one after the other:
//!
//! | call | the transaction, and the system range | then the leader of `default`, while that is replicated on all members |
//! |---|---|---|
//! | add, promote | change at once, and give `default` a joining replica | adds or promotes the replica |
//! | remove | mark the node as *leaving*; a second transaction removes it when no range needs it | removes the replica |
//!
//! The placement of `default` records all that remains to do between the two steps, so any leader can continue after a crash.
//!
//! The strict checks reject changes after which the system range would have no quorum of members that have ever started, or
//! that are connected now. Ids are computed like in etcd, so that a cluster with the same flags has the same ids. Source:
//! `membership` of etcd 3.7.

use std::collections::BTreeSet;

use keyspace::{Error, parse_urls};
use placement::ReplicaState;
use proto::etcdserverpb as pb;
use sha1::{Digest, Sha1};

use crate::change::Editor;
use crate::nodes::{self, existing};
use crate::{Catalog as _, Facts, Limits, NodeRecord, VoteChange, all_members, expected_nodes};

/// The maximum number of [former peer URLs](NodeRecord::former_peer_urls). The oldest remain, because the node has started with them.
const FORMER_URLS_MAX: usize = 8;

/// Computes the ID of a member. `cluster` is the name of the cluster if this is an initial member, and `added_unix_s`
/// the current time (in seconds since 1970) if it is added later.
#[must_use]
pub fn member_id(peer_urls: &[String], cluster: &str, added_unix_s: Option<u64>) -> u64 {
    let mut urls: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    let time = added_unix_s.map(|seconds| seconds.to_string()).unwrap_or_default();
    first_word(&[urls.concat().as_bytes(), cluster.as_bytes(), time.as_bytes()].concat())
}

/// Computes the ID of a cluster from the IDs of its initial members.
#[must_use]
pub fn cluster_id(members: &BTreeSet<u64>) -> u64 {
    let ids: Vec<u8> = members.iter().flat_map(|id| id.to_be_bytes()).collect();
    first_word(&ids)
}

fn first_word(bytes: &[u8]) -> u64 {
    let hash = Sha1::digest(bytes);
    hash.iter().take(8).fold(0, |word, byte| word << 8 | u64::from(*byte))
}

/// Adds a member, and returns its id. The transaction must be able to change votes.
pub(crate) fn add(
    editor: &mut Editor<'_, '_>,
    request: &pb::MemberAddRequest,
) -> Result<u64, Error> {
    let (peer_urls, is_learner) = (parse_urls(&request.peer_urls)?, request.is_learner);
    let id = member_id(&peer_urls, "", Some(editor.facts.unix_time_s));
    let members = Members::of(editor)?;
    members.check_add(is_learner)?;
    match editor.txn.node_record(id)? {
        Some(row) if row.is_removed => return Err(Error::MemberNotFound),
        Some(_) => return Err(Error::MemberExist),
        None => members.check_urls_unused(id, &peer_urls)?,
    }
    if is_learner {
        members.check_place_for_learner(id)?;
    }
    editor.change_votes(if is_learner {
        VoteChange::AddLearner(id)
    } else {
        VoteChange::AddVoter(id)
    });
    let row = NodeRecord { id, peer_urls, is_learner, votes: !is_learner, ..NodeRecord::default() };
    nodes::put(editor.txn, &row)?;
    row.record(editor, &format!("is added with the peer URLs {}", row.peer_urls.join(", ")))?;
    all_members::adapt(editor.txn).map(|()| id)
}

/// Takes the next step of a removal. Returns whether the member is removed now.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn remove(editor: &mut Editor<'_, '_>, id: u64) -> Result<bool, Error> {
    let mut members = Members::of(editor)?;
    if let Some(row) = members.rows.iter().find(|row| row.id == id && row.is_leaving) {
        let survey = &editor.facts.survey;
        let is_empty = survey.empty.contains(&id) && survey.last_event >= row.leaving_since;
        // broken RemovesMemberWithReplicas: let is_empty = true;
        // The leader never removes itself. With two members, the other one might never learn that it no longer needs a second vote.
        let is_possible = id != editor.facts.leader && editor.may_change_votes();
        if !is_empty || !is_possible || members.check_remove(id).is_err() {
            return Ok(false);
        }
        editor.change_votes(VoteChange::Remove(id));
        row.record(editor, "is removed")?;
        return nodes::put(editor.txn, &row.removed()).map(|()| true);
    }
    members.rows.retain(|row| !row.is_leaving);
    members.check_remove(id)?;
    let row = existing(editor.txn, id)?;
    if members.voters().all(|voter| voter.id == id) {
        return Err(Error::Unhealthy);
    }
    if editor.facts.survey.revision == 0 {
        return Ok(false);
    }
    if editor.facts.survey.stuck.contains(&id) {
        return Err(Error::KeyspaceWithoutQuorum);
    }
    if editor.facts.survey.indispensable.contains(&id) {
        return Err(Error::NodeIsIndispensable);
    }
    expected_nodes::shrink(editor, id)?;
    row.record(editor, "is leaving: its replicas move to other nodes")?;
    let leaving_since = editor.txn.counts()?.last_event;
    nodes::put(editor.txn, &NodeRecord { is_leaving: true, leaving_since, ..row })?;
    all_members::adapt(editor.txn).map(|()| false)
}

/// Promotes a learner. The transaction must be able to change votes.
pub(crate) fn promote(editor: &mut Editor<'_, '_>, id: u64) -> Result<(), Error> {
    let row = existing(editor.txn, id)?;
    if !row.is_learner {
        return Err(Error::MemberNotLearner);
    }
    let lacks_default = all_members::range(editor.txn)?.is_some_and(|default| {
        default.range.placement.on(id).is_none_or(|own| own.state() != ReplicaState::Active)
    });
    // Require a connection too. The catalog changes rarely, so even a learner that has stopped may still have its whole log.
    if lacks_default || !editor.facts.connected_for.contains_key(&id) {
        return Err(Error::LearnerNotReady);
    }
    Members::of(editor)?.check_promote(id)?;
    editor.change_votes(VoteChange::AddVoter(id));
    nodes::put(editor.txn, &NodeRecord { is_learner: false, votes: true, ..row })?;
    expected_nodes::grow(editor, id)?;
    all_members::adapt(editor.txn)
}

/// Changes the peer URLs of a member. Like etcd, this does not validate them.
pub(crate) fn update(
    editor: &mut Editor<'_, '_>,
    request: &pb::MemberUpdateRequest,
) -> Result<(), Error> {
    let row = existing(editor.txn, request.id)?;
    Members::of(editor)?.check_urls_unused(request.id, &request.peer_urls)?;
    let peer_urls = request.peer_urls.clone();
    let former =
        row.former_peer_urls.iter().chain(&row.peer_urls).filter(|url| !peer_urls.contains(url));
    let former_peer_urls = former.take(FORMER_URLS_MAX).cloned().collect();
    let address_version = row.address_version.saturating_add(1);
    nodes::put(editor.txn, &NodeRecord { peer_urls, former_peer_urls, address_version, ..row })
}

/// The current members, and the checks for their changes.
pub(crate) struct Members<'a> {
    limits: &'a Limits,
    facts: &'a Facts,
    pub(crate) rows: Vec<NodeRecord>,
}

impl<'a> Members<'a> {
    pub(crate) fn of(editor: &Editor<'a, '_>) -> Result<Self, Error> {
        Ok(Self { limits: editor.limits, facts: editor.facts, rows: editor.txn.node_records()? })
    }

    fn voters(&self) -> impl Iterator<Item = &NodeRecord> {
        self.rows.iter().filter(|row| row.votes)
    }

    /// Checks that another learner is within the limit, not counting the member `id`.
    pub(crate) fn check_place_for_learner(&self, id: u64) -> Result<(), Error> {
        let others = self.rows.iter().filter(|row| row.is_learner && row.id != id);
        if others.count() < self.limits.learners_max { Ok(()) } else { Err(Error::TooManyLearners) }
    }

    pub(crate) fn check_urls_unused(&self, id: u64, urls: &[String]) -> Result<(), Error> {
        let mut others = self.rows.iter().filter(|other| other.id != id);
        if others.any(|row| row.peer_urls.iter().any(|url| urls.contains(url))) {
            return Err(Error::PeerUrlExist);
        }
        Ok(())
    }

    /// The number of voters that have ever started, and the number of all voters, without `without`.
    fn voters_started(&self, without: Option<u64>) -> (usize, usize) {
        let voters = self.voters().filter(|row| Some(row.id) != without);
        voters.fold((0, 0), |(started, all), row| {
            (started + usize::from(!row.name.is_empty()), all + 1)
        })
    }

    /// The number of voters that have been connected for long enough.
    fn voters_connected(&self) -> usize {
        let long = |id: &u64| {
            let time = self.facts.connected_for.get(id);
            time.is_some_and(|time| *time >= self.limits.healthy_after)
        };
        self.voters().filter(|row| row.id == self.facts.leader || long(&row.id)).count()
    }

    fn check_add(&self, is_learner: bool) -> Result<(), Error> {
        if !self.limits.strict_reconfig_check {
            return Ok(());
        }
        let (started, voters) = self.voters_started(None);
        // A single member that has started can always get a second one. Otherwise it could never get any.
        let alone = started == 1 && voters == 1;
        if !is_learner && !alone && !quorum_started((started, voters), (0, 1)) {
            return Err(Error::MemberNotEnoughStarted);
        }
        if voters != 1 && self.voters_connected() < quorum(voters + 1) {
            return Err(Error::Unhealthy);
        }
        Ok(())
    }

    pub(crate) fn check_remove(&self, id: u64) -> Result<(), Error> {
        let is_learner = self.rows.iter().any(|row| row.id == id && !row.votes);
        if !self.limits.strict_reconfig_check || is_learner {
            return Ok(());
        }
        if !quorum_started(self.voters_started(Some(id)), (0, 0)) {
            return Err(Error::MemberNotEnoughStarted);
        }
        // Removing a voter that is not connected does not reduce the number of connected ones. If the ID is not that of
        // a voter, the caller returns `MemberNotFound`, even if the removed member is still connected.
        let is_voter = self.voters().any(|voter| voter.id == id);
        let connected = self.facts.connected_for.contains_key(&id);
        if id != self.facts.leader && !(is_voter && connected) {
            return Ok(());
        }
        let voters = self.voters().count();
        let connected_after = self.voters_connected().saturating_sub(1);
        if connected_after < quorum(voters.saturating_sub(1)) {
            return Err(Error::Unhealthy);
        }
        Ok(())
    }

    pub(crate) fn check_promote(&self, id: u64) -> Result<(), Error> {
        let matched = self.facts.matched.get(&id).copied().unwrap_or(0);
        let matched = if id == self.facts.leader { self.facts.last_index } else { matched };
        let needed =
            u128::from(self.facts.last_index) * u128::from(self.limits.learner_ready_percent);
        if u128::from(matched) * 100 < needed {
            return Err(Error::LearnerNotReady);
        }
        if self.limits.strict_reconfig_check && !quorum_started(self.voters_started(None), (1, 1)) {
            return Err(Error::MemberNotEnoughStarted);
        }
        Ok(())
    }
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether the started voters are a quorum after adding `more.0` started voters and `more.1` voters in total.
fn quorum_started((started, voters): (usize, usize), more: (usize, usize)) -> bool {
    started + more.0 >= quorum(voters + more.1)
}
