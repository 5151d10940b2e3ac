//! The members of the cluster, and the checks for membership changes.
//!
//! The replicated state contains a row for each member: its URLs, its name, and whether it is a learner. A log entry
//! that changes a member also changes the configuration of Raft. Removed members keep a row, because their IDs must not
//! be used again: they may have voted.
//!
//! The strict checks are enabled by default. They reject changes after which the cluster would have no quorum of
//! members that have ever started, or that are connected now. They also need data that is not replicated: the
//! connections, the progress of learners, and the time. The leader provides it as [`ClusterFacts`].
//!
//! IDs are computed like in etcd, so that a cluster with the same flags has the same IDs. Source: `membership` of etcd
//! 3.7.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mvcc::View;
use prost::Message;
use proto::etcdserverpb as pb;
use sha1::{Digest, Sha1};

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::limits::Limits;
use crate::meta::{self, MemberRow};
use crate::request::Publish;

/// The leader's information about the other members, in addition to the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterFacts {
    /// Seconds since 1970. The IDs of new members depend on it.
    pub unix_time_s: u64,
    /// For each connected peer, the time since its connection was established.
    pub connected_for: BTreeMap<u64, Duration>,
    /// For each peer, the last log entry that it is known to have.
    pub matched: BTreeMap<u64, u64>,
    /// The last log entry of the leader.
    pub last_index: u64,
    /// The health and the disk of each member, including the leader.
    pub conditions: BTreeMap<u64, (placement::Health, placement::Disk)>,
}

/// A change of Raft's configuration. The numbers are member IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a voter, or promotes a learner.
    AddVoter(u64),
    /// Adds a learner, or demotes a voter.
    AddLearner(u64),
    /// Removes a member.
    Remove(u64),
}

/// An initial member of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundingMember {
    /// The ID of the member; see [`member_id`].
    pub id: u64,
    /// The name of the member.
    pub name: String,
    /// The URLs for its peers.
    pub peer_urls: Vec<String>,
}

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

/// Validates and sorts the URLs of a member. Valid URLs have the scheme `http` or `https`, a host, a port and no path,
/// or the scheme `unix` or `unixs`.
///
/// # Errors
/// [`Error::MemberBadUrls`] if there is no URL, or if one is invalid.
pub fn parse_urls(urls: &[String]) -> Result<Vec<String>, Error> {
    let mut parsed = Vec::with_capacity(urls.len());
    for url in urls {
        parsed.push(parse_url(url.trim()).ok_or(Error::MemberBadUrls)?);
    }
    parsed.sort_unstable();
    if parsed.is_empty() { Err(Error::MemberBadUrls) } else { Ok(parsed) }
}

fn parse_url(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once(':')?;
    let scheme = scheme.to_ascii_lowercase();
    let bad = |c: char| c.is_ascii_control() || " {}|\\^`%?#".contains(c);
    if rest.chars().any(bad) {
        return None;
    }
    match scheme.as_str() {
        "http" | "https" => {
            let authority = rest.strip_prefix("//")?;
            let (host, port) = authority.rsplit_once(':')?;
            let bracketed = host.starts_with('[') && host.ends_with(']');
            let plain = !host.contains([':', '/', '[', ']']);
            let good = (bracketed || plain) && port.bytes().all(|byte| byte.is_ascii_digit());
            good.then(|| format!("{scheme}://{authority}"))
        }
        "unix" | "unixs" => Some(format!("{scheme}:{rest}")),
        _ => None,
    }
}

/// All current and removed members, by ID.
pub(crate) fn rows(draft: &Draft<'_>) -> Result<BTreeMap<u64, MemberRow>, Error> {
    let rows = draft.meta_scan(meta::MEMBERS)?;
    rows.iter()
        .map(|(key, row)| {
            let id = meta::member_of(key);
            let id = id.ok_or_else(|| Error::Storage("invalid key of a member row".into()))?;
            let row = MemberRow::decode(&row[..]);
            Ok((id, row.map_err(|error| Error::Storage(format!("invalid member row: {error}")))?))
        })
        .collect()
}

/// The current members in the order of their IDs.
pub(crate) fn list(draft: &Draft<'_>) -> Result<Vec<pb::Member>, Error> {
    let rows = rows(draft)?.into_iter().filter(|(_, row)| !row.removed);
    Ok(rows.map(|(id, row)| message(id, row)).collect())
}

/// The members of the cluster in a view, in the order of their IDs.
///
/// # Errors
/// If the state cannot be read.
pub fn members(view: &View) -> Result<Vec<pb::Member>, Error> {
    list(&Draft::new(view, None))
}

/// Whether the cluster had a member with this ID, and has removed it.
///
/// # Errors
/// If the state cannot be read.
pub fn was_removed(view: &View, id: u64) -> Result<bool, Error> {
    Ok(rows(&Draft::new(view, None))?.get(&id).is_some_and(|row| row.removed))
}

fn message(id: u64, row: MemberRow) -> pb::Member {
    pb::Member {
        id,
        name: row.name,
        peer_urls: row.peer_urls,
        client_urls: row.client_urls,
        is_learner: row.is_learner,
    }
}

pub(crate) fn set(draft: &mut Draft<'_>, id: u64, row: &MemberRow) {
    draft.set(meta::member(id), Some(row.encode_to_vec().into()));
}

/// The data that a membership change is checked against.
pub(crate) struct Membership<'a> {
    pub(crate) leader: u64,
    pub(crate) limits: &'a Limits,
    pub(crate) facts: &'a ClusterFacts,
    pub(crate) rows: BTreeMap<u64, MemberRow>,
}

impl Membership<'_> {
    /// Adds a member, and returns its ID.
    pub(crate) fn add(
        &self,
        draft: &mut Draft<'_>,
        request: &pb::MemberAddRequest,
    ) -> Result<u64, Error> {
        let peer_urls = parse_urls(&request.peer_urls)?;
        let id = member_id(&peer_urls, "", Some(self.facts.unix_time_s));
        self.check_add(request.is_learner)?;
        match self.rows.get(&id) {
            Some(row) if row.removed => return Err(Error::MemberNotFound),
            Some(_) => return Err(Error::MemberExist),
            None => self.check_urls_unused(id, &peer_urls)?,
        }
        let learners = self.current().filter(|(_, row)| row.is_learner && !row.is_managed).count();
        if request.is_learner && learners >= self.limits.max_learners {
            return Err(Error::TooManyLearners);
        }
        let is_learner = request.is_learner;
        set(draft, id, &MemberRow { peer_urls, is_learner, ..Default::default() });
        Ok(id)
    }

    /// Removes a member.
    pub(crate) fn remove(&self, draft: &mut Draft<'_>, id: u64) -> Result<(), Error> {
        self.check_remove(id)?;
        self.existing(id)?;
        set(draft, id, &MemberRow { removed: true, ..Default::default() });
        Ok(())
    }

    /// Promotes a learner to a voter.
    pub(crate) fn promote(&self, draft: &mut Draft<'_>, id: u64) -> Result<(), Error> {
        let row = self.existing(id)?;
        self.check_caught_up(id)?;
        if self.limits.strict_reconfig_check && !quorum_started(self.voters_started(None), (1, 1)) {
            return Err(Error::MemberNotEnoughStarted);
        }
        if !row.is_learner {
            return Err(Error::MemberNotLearner);
        }
        set(draft, id, &MemberRow { is_learner: false, ..row.clone() });
        Ok(())
    }

    /// Changes the peer URLs of a member. Like etcd, this does not validate them.
    pub(crate) fn update(
        &self,
        draft: &mut Draft<'_>,
        request: &pb::MemberUpdateRequest,
    ) -> Result<(), Error> {
        let row = self.existing(request.id)?;
        self.check_urls_unused(request.id, &request.peer_urls)?;
        let peer_urls = request.peer_urls.clone();
        set(draft, request.id, &MemberRow { peer_urls, ..row.clone() });
        Ok(())
    }

    /// Stores the name and the client URLs of a member. It keeps its locality unless it names a new one.
    pub(crate) fn publish(&self, draft: &mut Draft<'_>, request: Publish) -> Result<(), Error> {
        let Publish { member_id, name, client_urls, feature_level, locality } = request;
        let row = self.existing(member_id)?.clone();
        let locality = if locality.is_empty() { row.locality.clone() } else { locality };
        set(draft, member_id, &MemberRow { name, client_urls, feature_level, locality, ..row });
        Ok(())
    }

    pub(super) fn current(&self) -> impl Iterator<Item = (u64, &MemberRow)> {
        self.rows.iter().filter(|(_, row)| !row.removed).map(|(id, row)| (*id, row))
    }

    fn voters(&self) -> impl Iterator<Item = (u64, &MemberRow)> {
        self.current().filter(|(_, row)| !row.is_learner)
    }

    /// The voters whose removal has not begun.
    pub(crate) fn staying_voters(&self) -> impl Iterator<Item = u64> {
        self.voters().filter(|(_, row)| !row.leaving).map(|(id, _)| id)
    }

    pub(super) fn existing(&self, id: u64) -> Result<&MemberRow, Error> {
        self.rows.get(&id).filter(|row| !row.removed).ok_or(Error::MemberNotFound)
    }

    pub(super) fn check_urls_unused(&self, id: u64, urls: &[String]) -> Result<(), Error> {
        let mut others = self.current().filter(|(other, _)| *other != id);
        if others.any(|(_, row)| row.peer_urls.iter().any(|url| urls.contains(url))) {
            return Err(Error::PeerUrlExist);
        }
        Ok(())
    }

    /// The number of voters that have ever started, and the number of all voters, without `without`.
    fn voters_started(&self, without: Option<u64>) -> (usize, usize) {
        let voters = self.voters().filter(|(id, _)| Some(*id) != without);
        voters.fold((0, 0), |(started, all), (_, row)| {
            (started + usize::from(!row.name.is_empty()), all + 1)
        })
    }

    /// The number of voters that have been connected for long enough.
    fn voters_connected(&self) -> usize {
        let long = |id: &u64| {
            let time = self.facts.connected_for.get(id);
            time.is_some_and(|time| *time >= self.limits.healthy_after)
        };
        self.voters().filter(|(id, _)| *id == self.leader || long(id)).count()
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
        let is_learner = self.rows.get(&id).is_some_and(|row| row.is_learner && !row.removed);
        if !self.limits.strict_reconfig_check || is_learner {
            return Ok(());
        }
        if !quorum_started(self.voters_started(Some(id)), (0, 0)) {
            return Err(Error::MemberNotEnoughStarted);
        }
        // Removing a voter that is not connected does not reduce the number of connected ones. If the ID is not that of
        // a voter, the caller returns `MemberNotFound`, even if the removed member is still connected.
        let is_voter = self.voters().any(|(voter, _)| voter == id);
        let connected = self.facts.connected_for.contains_key(&id);
        if id != self.leader && !(is_voter && connected) {
            return Ok(());
        }
        let voters = self.voters().count();
        let connected_after = self.voters_connected().saturating_sub(1);
        if connected_after < quorum(voters.saturating_sub(1)) {
            return Err(Error::Unhealthy);
        }
        Ok(())
    }

    fn check_caught_up(&self, id: u64) -> Result<(), Error> {
        let matched = self.facts.matched.get(&id).copied().unwrap_or(0);
        let matched = if id == self.leader { self.facts.last_index } else { matched };
        let needed =
            u128::from(self.facts.last_index) * u128::from(self.limits.learner_ready_percent);
        if u128::from(matched) * 100 < needed { Err(Error::LearnerNotReady) } else { Ok(()) }
    }
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether the started voters are a quorum after adding `more` started and `more` total voters.
fn quorum_started((started, voters): (usize, usize), more: (usize, usize)) -> bool {
    started + more.0 >= quorum(voters + more.1)
}
