//! Evaluates the requests that change the catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::{Error, Request, Response, Transaction};
use placement::{Disk, Health, Node};
use prost::Message;
use proto::etcdserverpb as pb;

use crate::read::has_skipped_fields;
use crate::splits_and_merges::{self, SplitMergeRequest};
use crate::{
    AdministratorsChange, BackupChange, Catalog as _, Dependents, EventReport, Incident, JobChange,
    KeyspaceChange, NodeChange, NodeRecord, Publish, RangeChanges, RangeMove, Relocation,
    SettingsChange, UpgradeChange, administrators, backups, events, incidents, jobs, keyspaces,
    manual, members, nodes, ranges, settings, upgrade,
};

/// A change that etcd's API does not have.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Change {
    /// A node describes itself.
    #[prost(message, tag = "1")]
    Publish(Publish),
    /// Changes a node, or the join tokens.
    #[prost(message, tag = "2")]
    Node(NodeChange),
    /// Creates, changes or deletes a keyspace.
    #[prost(message, tag = "3")]
    Keyspace(Box<KeyspaceChange>),
    /// Plans and reports for ranges.
    #[prost(message, tag = "4")]
    Ranges(RangeChanges),
    /// Begins, advances or cancels jobs.
    #[prost(message, tag = "5")]
    Job(JobChange),
    /// Replaces the users of the catalog.
    #[prost(message, tag = "6")]
    Administrators(AdministratorsChange),
    /// Changes the settings.
    #[prost(message, tag = "7")]
    Settings(SettingsChange),
    /// Records what a node has observed.
    #[prost(message, tag = "8")]
    Events(EventReport),
    /// An operator moves a range.
    #[prost(message, tag = "9")]
    Move(RangeMove),
    /// Queues a split or a merge.
    #[prost(message, tag = "10")]
    SplitOrMerge(SplitMergeRequest),
    /// Changes where keyspaces are backed up.
    #[prost(message, tag = "11")]
    Backup(Box<BackupChange>),
    /// Stores the addresses that nodes were given while they were stopped.
    #[prost(message, tag = "12")]
    Relocation(Relocation),
    /// A job or a mirror has harmed a node.
    #[prost(message, tag = "13")]
    Incident(Incident),
    /// Begins or cancels the finalization of an upgrade.
    #[prost(message, tag = "14")]
    Upgrade(UpgradeChange),
}

#[derive(Clone, PartialEq, Message)]
struct Encoded {
    #[prost(oneof = "Change", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14")]
    change: Option<Change>,
}

impl From<Change> for Request {
    fn from(change: Change) -> Self {
        Request::Catalog(Encoded { change: Some(change) }.encode_to_vec().into())
    }
}

macro_rules! requests {
    ($($type:ty => $variant:ident,)*) => {$(
        impl From<$type> for Request {
            fn from(change: $type) -> Self {
                Change::$variant(change.into()).into()
            }
        }
    )*};
}

requests! {
    Publish => Publish,
    NodeChange => Node,
    KeyspaceChange => Keyspace,
    RangeChanges => Ranges,
    JobChange => Job,
    AdministratorsChange => Administrators,
    SettingsChange => Settings,
    EventReport => Events,
    RangeMove => Move,
    SplitMergeRequest => SplitOrMerge,
    BackupChange => Backup,
    Relocation => Relocation,
    Incident => Incident,
    UpgradeChange => Upgrade,
}

/// The limits of a cluster. Those of the catalog's leader apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of learners in etcd's sense.
    pub learners_max: usize,
    /// The maximum number of keyspaces, without `default`.
    pub keyspaces_max: u64,
    /// The maximum number of running jobs that administrators begin, and of ended jobs that keep their record.
    pub jobs_max: u64,
    /// The number of events that the catalog keeps.
    pub events_max: u64,
    /// The part of the leader's log, in percent, that a learner must have before it can be promoted.
    pub learner_ready_percent: u64,
    /// Whether to reject membership changes that could cost the quorum.
    pub strict_reconfig_check: bool,
    /// A peer counts as connected after it has been connected for this time.
    pub healthy_after: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            learners_max: 1,
            keyspaces_max: 100_000,
            jobs_max: 1000,
            events_max: 1000,
            learner_ready_percent: 90,
            strict_reconfig_check: true,
            healthy_after: Duration::from_secs(5),
        }
    }
}

/// What the leader of the catalog knows in addition to the records. The keys of the maps are ids of nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// The leader itself.
    pub leader: u64,
    /// Seconds since 1970. The ids of new members depend on it.
    pub unix_time_s: u64,
    /// For each connected peer, the time since its connection was established.
    pub connected_for: BTreeMap<u64, Duration>,
    /// For each peer, the last entry of the system range that it is known to have.
    pub matched: BTreeMap<u64, u64>,
    /// The last entry of the leader.
    pub last_index: u64,
    /// The health and the disk of each node, including the leader.
    pub conditions: BTreeMap<u64, (Health, Disk)>,
    /// For each node that does not receive from all others, the nodes that it misses: see [`Node::unheard`].
    pub unheard: BTreeMap<u64, Vec<u64>>,
    /// The nodes that [lag](Node::is_lagging).
    pub lagging: Vec<u64>,
    /// The replicas of the system range, and whether each votes. `None` while a change of them is in flight.
    pub replicas: Option<BTreeMap<u64, bool>>,
    /// Whether consensus would accept a [`VoteChange`] now.
    pub may_change_votes: bool,
    /// The size of the smallest disk that a node has reported, or 0.
    pub smallest_disk_bytes: u64,
    /// The latest survey.
    pub survey: Survey,
}

/// A summary of the descriptors of all ranges. A worker thread computes it, because reading them all would take too long for a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// The revision of the catalog that it has read, or 0 if there is no survey yet.
    pub revision: i64,
    /// The id of the last event at this revision.
    pub last_event: u64,
    /// The keyspaces that depend on each node.
    pub dependents: Arc<Dependents>,
    /// The leaving nodes that no range needs any more.
    pub empty: BTreeSet<u64>,
    /// The nodes with a replica of a range that has no quorum.
    pub stuck: BTreeSet<u64>,
    /// The nodes that hold the last replica of a range whose constraints no other node satisfies.
    pub indispensable: BTreeSet<u64>,
    /// The number of ranges that have fewer replicas than the nodes permit.
    pub under_replicated: u64,
    /// The tiers whose loss any keyspace must survive.
    pub tiers: BTreeSet<String>,
    /// The requests per second that each node replicates for busy ranges.
    pub loads: BTreeMap<u64, u64>,
}

/// A change of the replicas of the system range. The id of each replica is the id of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteChange {
    /// Adds a voter, or promotes a learner.
    AddVoter(u64),
    /// Adds a learner, or demotes a voter.
    AddLearner(u64),
    /// Removes a replica.
    Remove(u64),
}

/// The result of [`evaluate`], in addition to the changes of the transaction.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// `None` if the request must be evaluated again when the facts have changed.
    pub response: Option<Response>,
    /// A membership change of the system range, which the log entry of the transaction must also carry.
    pub votes: Option<VoteChange>,
}

/// A transaction, and what its checks need.
pub(crate) struct Editor<'a, 't> {
    pub(crate) txn: &'a mut Transaction<'t>,
    pub(crate) facts: &'a Facts,
    pub(crate) limits: &'a Limits,
    votes: Option<VoteChange>,
}

impl Editor<'_, '_> {
    /// Whether this transaction may still change the replicas of the system range. It can change only one.
    pub(crate) fn may_change_votes(&self) -> bool {
        self.facts.may_change_votes && self.votes.is_none()
    }

    /// Lets the entry of this transaction change the replicas of the system range.
    pub(crate) fn change_votes(&mut self, change: VoteChange) {
        assert!(self.may_change_votes(), "the system range changes one replica at a time");
        self.votes = Some(change);
    }

    /// The current nodes, as the leader observes them.
    pub(crate) fn nodes(&self) -> Result<Vec<Node>, Error> {
        let observed = |record: &NodeRecord| {
            let condition = self.facts.conditions.get(&record.id).copied();
            let (health, disk) = condition.unwrap_or((Health::Silent, Disk::Ample));
            let unheard = self.facts.unheard.get(&record.id).cloned().unwrap_or_default();
            let is_lagging = self.facts.lagging.contains(&record.id);
            Node { health, disk, unheard, is_lagging, ..record.node() }
        };
        Ok(self.txn.node_records()?.iter().map(observed).collect())
    }
}

/// Evaluates a request that [concerns the cluster](Request::concerns_cluster). The caller has checked the permission.
///
/// # Errors
/// Those of the request. The caller must discard the transaction then.
pub fn evaluate(
    txn: &mut Transaction<'_>,
    request: &Request,
    facts: &Facts,
    limits: &Limits,
) -> Result<Outcome, Error> {
    let mut editor = Editor { txn, facts, limits, votes: None };
    jobs::notice_forced_removals(&mut editor)?;
    let response = match request {
        Request::Catalog(bytes) => change_records(&mut editor, decode(bytes)?)?,
        request => change_members(&mut editor, request)?,
    };
    upgrade::advance(&mut editor)?;
    Ok(Outcome { response, votes: editor.votes })
}

/// Decodes a change, and refuses one with unknown fields. A node of a later release may have forwarded a new option, and a leader that
/// dropped it would report success without the result (U4).
#[cfg_attr(feature = "broken", broken::variants)]
fn decode(bytes: &Bytes) -> Result<Change, Error> {
    let mut encoded = Encoded::decode(bytes.clone()).map_err(|_| Error::NotCapable)?;
    #[cfg(feature = "next-version")]
    crate::next::forget_in_change(&mut encoded.change);
    let is_complete = !has_skipped_fields(&encoded, bytes.len());
    // broken OldLeaderDropsField: let is_complete = true;
    if !is_complete {
        return Err(Error::UpgradeUnfinished);
    }
    encoded.change.take().ok_or(Error::NotCapable)
}

fn change_records(editor: &mut Editor<'_, '_>, change: Change) -> Result<Option<Response>, Error> {
    match change {
        Change::Publish(publish) => nodes::publish(editor, publish)?,
        Change::Node(change) if change.changes_votes() && !editor.may_change_votes() => {
            return Ok(None);
        }
        Change::Node(change) if change.waits_for_survey(editor.facts.survey.revision) => {
            return Ok(None);
        }
        Change::Node(change) => nodes::change(editor, &change)?,
        Change::Keyspace(change) => return keyspaces::change(editor, *change).map(Some),
        Change::Ranges(changes) => ranges::change(editor, changes)?,
        Change::Move(request) => manual::begin(editor, request)?,
        Change::SplitOrMerge(request) => splits_and_merges::request(editor, request)?,
        Change::Job(change) => return jobs::change(editor, change).map(Some),
        Change::Settings(change) => settings::change(editor, change)?,
        Change::Backup(change) => backups::change(editor, *change)?,
        Change::Relocation(relocation) => relocation.store(editor)?,
        Change::Incident(incident) => incidents::report(editor, incident)?,
        Change::Upgrade(change) => upgrade::change(editor, change)?,
        Change::Events(report) => events::report(editor, report)?,
        Change::Administrators(change) => administrators::change(editor.txn, &change)?,
    }
    Ok(Some(Response::Stored))
}

fn change_members(
    editor: &mut Editor<'_, '_>,
    request: &Request,
) -> Result<Option<Response>, Error> {
    let header = Some(pb::ResponseHeader::default());
    Ok(Some(match request {
        Request::MemberAdd(_) | Request::MemberPromote(_) if !editor.may_change_votes() => {
            return Ok(None);
        }
        Request::MemberAdd(request) => {
            let id = members::add(editor, request)?;
            let members = editor.txn.members()?;
            let member = members.iter().find(|member| member.id == id).cloned();
            Response::MemberAdd(pb::MemberAddResponse { header, member, members })
        }
        Request::MemberRemove(request) => {
            if !members::remove(editor, request.id)? {
                return Ok(None);
            }
            Response::MemberRemove(pb::MemberRemoveResponse {
                header,
                members: editor.txn.members()?,
            })
        }
        Request::MemberPromote(request) => {
            members::promote(editor, request.id)?;
            Response::MemberPromote(pb::MemberPromoteResponse {
                header,
                members: editor.txn.members()?,
            })
        }
        Request::MemberUpdate(request) => {
            members::update(editor, request)?;
            Response::MemberUpdate(pb::MemberUpdateResponse {
                header,
                members: editor.txn.members()?,
            })
        }
        Request::MemberList(_) => {
            Response::MemberList(pb::MemberListResponse { header, members: editor.txn.members()? })
        }
        _ => return Err(Error::CatalogIsReadOnly),
    }))
}
