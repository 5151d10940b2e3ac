//! Keyspaces. A keyspace is everything that a client of etcd sees: keys, revisions, leases, users and alarms.
//!
//! INVARIANT: An id is never used again. So a keyspace that has the name of a deleted one receives none of its data,
//! messages or tokens. But certificates and ports refer to names, so a name is used again only on request.

use std::collections::BTreeSet;

use bytes::Bytes;
use keyspace::timelines::{Fork, TimelineCause};
use keyspace::{Error, Response, Transaction};
use multiraft::RangeId;
use placement::Rules;
use prost::Message;

use crate::change::Editor;
use crate::read::{count, store};
use crate::splits_and_merges::{self, SplitMergeReason, SplitMergeRequest, SplitsAndMerges};
use crate::{
    Catalog as _, KeyspaceSettings, Load, PrefixRules, RangeDescriptor, SplitMode, all_members,
    events, jobs, keys, keyspace_settings, ranges, spans, used_names,
};

/// The name of the keyspace that exists from the start, and that clients use unless they select another one.
pub const DEFAULT_KEYSPACE: &str = "default";

/// The name under which administrators read the catalog. This keyspace has no record.
pub const SYSTEM_KEYSPACE: &str = "system";

/// A name must fit into one label of a host name (RFC 1035 §2.3.4).
const NAME_BYTES_MAX: usize = 63;

/// Identifies a keyspace within its cluster, for ever.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyspaceId(pub u64);

impl KeyspaceId {
    /// The id of [`SYSTEM_KEYSPACE`].
    pub const SYSTEM: Self = Self(0);
    /// The id of [`DEFAULT_KEYSPACE`].
    pub const DEFAULT: Self = Self(1);
}

/// The record of a keyspace.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Keyspace {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    /// See [`check_keyspace_name`].
    #[prost(string, tag = "2")]
    pub name: String,
    /// The settings that it was given. [`Keyspace::effective_settings`] adds the defaults.
    #[prost(message, required, tag = "3")]
    pub settings: KeyspaceSettings,
    /// The ids of its ranges, each as 8 bytes in big-endian order. This record is decoded with every range, so the list is kept in a form
    /// that needs no copy.
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) ranges: Bytes,
    /// Whether clients can use it.
    #[prost(enumeration = "KeyspacePhase", tag = "5")]
    pub phase: i32,
    /// Where its replicas should be.
    #[prost(message, required, tag = "6")]
    pub rules: Rules,
    /// The id of its [timeline](keyspace::timelines) until its state stores one. It is random, or 0 for the first `default`. For a restored
    /// keyspace, it identifies the restored state of the backup instead.
    #[prost(fixed64, tag = "7")]
    pub origin: u64,
    /// The id of the job that makes it ready, or 0.
    #[prost(uint64, tag = "8")]
    pub job: u64,
    /// Increases when a recovery has forced one of its ranges to continue.
    #[prost(uint64, tag = "9")]
    pub recoveries: u64,
    /// The rules for parts of its keys, in the order of the prefixes.
    #[prost(message, repeated, tag = "10")]
    pub prefix_rules: Vec<PrefixRules>,
    /// Its boundaries while it has no ranges. Otherwise the descriptors have them.
    #[prost(bytes = "bytes", repeated, tag = "11")]
    pub(crate) split_at: Vec<Bytes>,
    /// How its boundaries change.
    #[prost(message, required, tag = "12")]
    pub splits_and_merges: SplitsAndMerges,
    /// The positions of the [automatic](RangeDescriptor::is_automatic) boundaries in `split_at`.
    #[prost(uint64, repeated, tag = "13")]
    pub(crate) automatic: Vec<u64>,
    /// The number of [recoveries](Self::recoveries) that its last bump of the revision covers.
    #[prost(uint64, tag = "16")]
    pub bumped_recoveries: u64,
    /// Where it is backed up.
    #[prost(message, required, tag = "17")]
    pub backup: crate::KeyspaceBackup,
    /// The id of the [job](crate::FollowJob) with which it follows a source, until it has taken over. Otherwise 0.
    #[prost(uint64, tag = "18")]
    pub follow_job: u64,
    /// In a [copy of the cluster](crate::Separation), until the keyspace has its own timeline: the random number for that fork.
    #[prost(fixed64, optional, tag = "19")]
    pub copy_nonce: Option<u64>,
    /// The incidents of its [mirrors](crate::Owner::Mirror).
    #[prost(message, optional, boxed, tag = "20")]
    pub mirror_incidents: Option<Box<crate::IncidentRecord>>,
    /// The job that watches the source from which it has taken over, or 0. Its backup names that source.
    #[prost(uint64, tag = "21")]
    pub retiring_job: u64,
}

impl Keyspace {
    /// Returns why the mirrors of its services are paused on all nodes, if they are.
    #[must_use]
    pub fn mirror_pause(&self) -> Option<&str> {
        self.mirror_incidents.as_ref()?.pause()
    }

    /// Its id.
    #[must_use]
    pub fn id(&self) -> KeyspaceId {
        KeyspaceId(self.id)
    }

    /// Its only range, or its sequencer and then its data ranges in the order of their spans.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = RangeId> + Clone {
        self.ranges.as_chunks().0.iter().map(|&id| RangeId(u64::from_be_bytes(id)))
    }

    /// Its data ranges in the order of their spans. It has none unless it is split.
    pub fn data_ranges(&self) -> impl ExactSizeIterator<Item = RangeId> + Clone {
        self.ranges().skip(1)
    }

    /// The left neighbour of a data range. That of the first one is the sequencer.
    #[must_use]
    pub fn range_before(&self, range: RangeId) -> Option<RangeId> {
        match self.splits_and_merges.running.as_ref().filter(|change| change.right == range.0) {
            Some(change) => Some(change.left()),
            None => self
                .ranges()
                .zip(self.data_ranges())
                .find(|pair| pair.1 == range)
                .map(|pair| pair.0),
        }
    }

    /// Whether it consists of a sequencer and data ranges.
    #[must_use]
    pub fn is_split(&self) -> bool {
        self.ranges().len() > 1 || !self.split_at.is_empty()
    }

    /// The rules for one of its ranges: those of the longest prefix that contains the range, or else its own.
    #[must_use]
    pub fn rules_of(&self, range: &RangeDescriptor) -> &Rules {
        // Check the end of the range too, because the split at the end of a new prefix may still be queued.
        let ends_by = |end: Bytes| !range.end.is_empty() && range.end <= end;
        let longest = self.prefix_rules.iter().rfind(|one| {
            range.start.starts_with(&one.prefix) && one.boundaries().skip(1).all(ends_by)
        });
        longest.and_then(|one| one.rules.as_ref()).unwrap_or(&self.rules)
    }

    /// Its own rules, and those of its prefixes.
    pub fn all_rules(&self) -> impl Iterator<Item = &Rules> {
        let of_prefixes = self.prefix_rules.iter().filter_map(|one| one.rules.as_ref());
        std::iter::once(&self.rules).chain(of_prefixes)
    }
}

/// An empty keyspace without a password is ready at once. Others pass through all phases, from the last to the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum KeyspacePhase {
    /// Clients can use the keyspace.
    Ready = 0,
    /// The placement controller adds the other replicas.
    Replicating = 1,
    /// One node writes the data. There is no replica yet.
    Loading = 2,
}

/// A request to change a keyspace.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeyspaceChange {
    /// What to do.
    #[prost(enumeration = "KeyspaceAction", tag = "1")]
    pub action: i32,
    /// The name of the keyspace.
    #[prost(string, tag = "2")]
    pub name: String,
    /// If this is not 0, an existing keyspace must also have this id.
    #[prost(uint64, tag = "3")]
    pub id: u64,
    /// The settings that change. They must be [valid](crate::check_keyspace_settings). A new keyspace without a quota gets the
    /// [default](crate::Settings::default_quota).
    #[prost(message, required, tag = "4")]
    pub settings: KeyspaceSettings,
    /// The node for [`KeyspaceAction::SetLeader`].
    #[prost(fixed64, tag = "5")]
    pub node: u64,
    /// The new rules, if they change. They must be [valid](Rules::check).
    #[prost(message, optional, tag = "6")]
    pub rules: Option<Rules>,
    /// Whether a new keyspace may have the name of a deleted one.
    #[prost(bool, tag = "7")]
    pub reuse_name: bool,
    /// See [`Keyspace::origin`].
    #[prost(fixed64, tag = "8")]
    pub origin: u64,
    /// The data or the first user of a new keyspace. A job loads them, and the response has its id.
    #[prost(message, optional, tag = "9")]
    pub load: Option<Load>,
    /// The [boundaries](crate::check_boundaries) of a new keyspace. Without any, it has one range.
    #[prost(bytes = "bytes", repeated, tag = "10")]
    pub split_at: Vec<Bytes>,
    /// The prefixes whose rules change. A new keyspace must have their boundaries, and an existing one splits there.
    #[prost(message, repeated, tag = "11")]
    pub prefix_rules: Vec<PrefixRules>,
    /// The boundaries of a new keyspace that an automatic merge may remove.
    #[prost(bytes = "bytes", repeated, tag = "12")]
    pub automatic: Vec<Bytes>,
    /// By how much the revision of a new keyspace is bumped. Without a value, the clock decides if clients have used its name before,
    /// and otherwise there is no bump. A bump needs a job, even without a `load`.
    #[prost(uint64, optional, tag = "13")]
    pub bump_revision: Option<u64>,
    /// The lost data range for [`KeyspaceAction::Refill`].
    #[prost(uint64, tag = "14")]
    pub range: u64,
    /// The first range of the `default` that a restore may replace, although that still has its data. 0: none.
    #[prost(uint64, tag = "15")]
    pub replaces: u64,
    /// The source for [`KeyspaceAction::Follow`], or for a keyspace that is restored as its copy.
    #[prost(message, optional, boxed, tag = "16")]
    pub follow: Option<Box<migration::Follow>>,
    /// The job that asks for [`KeyspaceAction::Reload`].
    #[prost(uint64, tag = "17")]
    pub follow_job: u64,
    /// The epoch of that job.
    #[prost(uint64, tag = "18")]
    pub epoch: u64,
    /// Whether clients have used the name of a new keyspace, even if this cluster does not know that.
    #[prost(bool, tag = "19")]
    pub had_clients: bool,
}

/// The kinds of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum KeyspaceAction {
    /// Adds a keyspace. Also replaces `default` after all its replicas were lost, or most were quarantined.
    Create = 0,
    /// Changes the settings or the rules.
    Update = 1,
    /// Removes a keyspace with all its data.
    Delete = 2,
    /// Like `Delete`, but keeps a keyspace that is ready, because clients may have written to it.
    Abort = 3,
    /// Names the node that should lead.
    SetLeader = 4,
    /// Lets the nodes start the replicas that they have quarantined, and continue its paused jobs and mirrors.
    Retry = 5,
    /// Replaces a data range without any replica by an empty one, or by one with the data of a streamed load.
    Refill = 6,
    /// Adds a keyspace that follows a source, or lets `default` do so. The response has the id of the job.
    Follow = 7,
    /// Replaces the data of such a keyspace by that of a streamed load.
    Reload = 8,
}

impl KeyspaceChange {
    /// A change that has only an action and a name.
    #[must_use]
    pub fn new(action: KeyspaceAction, name: &str) -> Self {
        Self { action: action.into(), name: name.to_owned(), ..Self::default() }
    }
}

/// Checks that a name is valid in a host name: 1 to 63 lowercase letters, digits and inner hyphens.
///
/// # Errors
/// [`Error::KeyspaceNameInvalid`].
pub fn check_keyspace_name(name: &str) -> Result<(), Error> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && name.trim_matches('-') == name;
    if is_valid { Ok(()) } else { Err(Error::KeyspaceNameInvalid) }
}

pub(crate) fn put(txn: &mut Transaction<'_>, keyspace: &Keyspace) -> Result<(), Error> {
    store(txn, &keys::numbered(keys::KEYSPACES, keyspace.id), keyspace)
}

/// Gives a new keyspace its id, and reserves its name. The caller stores it.
pub(crate) fn add(txn: &mut Transaction<'_>, keyspace: &mut Keyspace) -> Result<(), Error> {
    keyspace.id = count(txn, |counts| {
        counts.keyspaces += 1;
        counts.last_keyspace += 1;
        counts.last_keyspace
    })?;
    store(txn, &keys::named(keys::NAMES, &keyspace.name), &keyspace.id)
}

/// Deletes the ranges of a keyspace, and all that concerns its boundaries. The caller stores or deletes the keyspace.
fn delete_ranges(txn: &mut Transaction<'_>, keyspace: &mut Keyspace) -> Result<(), Error> {
    let data_ranges = keyspace
        .data_ranges()
        .len()
        .max(keyspace.split_at.len() + usize::from(keyspace.is_split()))
        as u64;
    splits_and_merges::cancel(txn, keyspace)?;
    ranges::delete_all(txn, keyspace)?;
    keyspace.split_at.clear();
    keyspace.automatic.clear();
    keyspace.prefix_rules.clear();
    keyspace.splits_and_merges.queue.clear();
    count(txn, |counts| counts.data_ranges = counts.data_ranges.saturating_sub(data_ranges))
}

/// Deletes the data of a keyspace that follows a source. The boundaries for the time after its promotion remain.
pub(crate) fn drop_copy(txn: &mut Transaction<'_>, keyspace: &mut Keyspace) -> Result<(), Error> {
    let queue = keyspace.splits_and_merges.queue.clone();
    let prefix_rules = keyspace.prefix_rules.clone();
    delete_ranges(txn, keyspace)?;
    keyspace.splits_and_merges.queue = queue;
    keyspace.prefix_rules = prefix_rules;
    keyspace.job = 0;
    keyspace.set_phase(KeyspacePhase::Loading);
    put(txn, keyspace)
}

/// Deletes a keyspace with its ranges. `default` keeps its record, so that it can be restored.
pub(crate) fn delete(txn: &mut Transaction<'_>, mut keyspace: Keyspace) -> Result<(), Error> {
    delete_ranges(txn, &mut keyspace)?;
    keyspace_settings::set_port(txn, &mut keyspace, 0)?;
    if keyspace.id() == KeyspaceId::DEFAULT {
        return put(txn, &Keyspace { job: 0, ..keyspace });
    }
    keyspace_settings::list_for_discovery(txn, &keyspace.name, false)?;
    crate::backups::keyspace_deleted(txn, &keyspace)?;
    // Remember the name only if the keyspace was ready. No client has used an incomplete one, so an interrupted load can be retried under
    // the same name.
    if keyspace.phase() == KeyspacePhase::Ready {
        used_names::add(txn, &keyspace.name)?;
    }
    count(txn, |counts| counts.keyspaces = counts.keyspaces.saturating_sub(1))?;
    txn.delete(&keys::numbered(keys::KEYSPACES, keyspace.id))?;
    txn.delete(&keys::named(keys::NAMES, &keyspace.name))
}

pub(crate) fn change(
    editor: &mut Editor<'_, '_>,
    change: KeyspaceChange,
) -> Result<Response, Error> {
    check_keyspace_name(&change.name)?;
    let action = KeyspaceAction::try_from(change.action).map_err(|_| Error::NotCapable)?;
    if change.name == SYSTEM_KEYSPACE {
        return Err(Error::CatalogIsReadOnly);
    }
    let found = editor.txn.keyspace_named(&change.name)?;
    if action == KeyspaceAction::Create {
        return create(editor, change, found);
    }
    if action == KeyspaceAction::Follow {
        return jobs::follow::begin(editor, change, found).map(Response::Created);
    }
    let found = found.filter(|found| [0, found.id].contains(&change.id));
    let keyspace = found.ok_or(Error::KeyspaceNotFound)?;
    match action {
        KeyspaceAction::Create | KeyspaceAction::Follow | KeyspaceAction::Update => {
            let is_new = |rules: &&Rules| rules.constraints != keyspace.rules.constraints;
            if let Some(rules) = change.rules.as_ref().filter(is_new) {
                rules.check_nodes(&editor.nodes()?).map_err(Error::Unsafe)?;
            }
            for rules in change.prefix_rules.iter().filter_map(|one| one.rules.as_ref()) {
                rules.check_nodes(&editor.nodes()?).map_err(Error::Unsafe)?;
            }
            update(editor, keyspace, change)?;
        }
        KeyspaceAction::SetLeader => ranges::set_leader(editor.txn, &keyspace, change.node)?,
        KeyspaceAction::Retry => {
            let had_quarantined = ranges::retry(editor, &keyspace)?;
            if !crate::incidents::release(editor, &keyspace)? && !had_quarantined {
                let text = format!(
                    "keyspace {} has no quarantined replica, and nothing of it is paused",
                    keyspace.name
                );
                return Err(Error::Unsafe(text));
            }
        }
        KeyspaceAction::Refill if keyspace.phase() != KeyspacePhase::Ready => {
            return Err(Error::KeyspaceNotReady);
        }
        KeyspaceAction::Refill => {
            return jobs::begin_refill(editor, keyspace, RangeId(change.range), change.load);
        }
        KeyspaceAction::Reload if change.follow_job != keyspace.follow_job => {
            return Err(Error::ReplayDeposed);
        }
        KeyspaceAction::Reload => {
            let load = change.load.ok_or(Error::NotCapable)?;
            return jobs::follow::reload(editor, keyspace, change.epoch, load)
                .map(Response::Created);
        }
        KeyspaceAction::Abort
            if keyspace.phase() == KeyspacePhase::Ready || keyspace.follow_job != 0 => {}
        KeyspaceAction::Delete if keyspace.id() == KeyspaceId::DEFAULT => {
            return Err(Error::KeyspaceIsDefault);
        }
        KeyspaceAction::Delete if keyspace.follow_job != 0 => {
            jobs::cancel(editor, keyspace.follow_job)?
        }
        KeyspaceAction::Delete | KeyspaceAction::Abort if keyspace.job != 0 => {
            jobs::cancel(editor, keyspace.job)?;
        }
        KeyspaceAction::Delete | KeyspaceAction::Abort => {
            events::record(editor, "keyspace", format!("keyspace {} is deleted", keyspace.name))?;
            delete(editor.txn, keyspace)?;
        }
    }
    Ok(Response::Stored)
}

pub(crate) fn update(
    editor: &mut Editor<'_, '_>,
    mut keyspace: Keyspace,
    change: KeyspaceChange,
) -> Result<(), Error> {
    let asks_for_splits =
        change.settings.split() == SplitMode::Always || !change.prefix_rules.is_empty();
    if asks_for_splits && change.rules.is_none() {
        all_members::end_for_split(editor, &mut keyspace)?;
    }
    let txn = &mut *editor.txn;
    keyspace_settings::update(txn, &mut keyspace, change.settings)?;
    if change.rules.is_some() || !change.prefix_rules.is_empty() {
        let added = change.prefix_rules.iter().filter(|one| one.rules.is_some());
        for key in added.flat_map(PrefixRules::boundaries) {
            let reason = SplitMergeReason::Rule.into();
            splits_and_merges::enqueue(
                txn,
                &mut keyspace,
                SplitMergeRequest { key, reason, ..SplitMergeRequest::default() },
            )?;
        }
        spans::change_prefix_rules(&mut keyspace.prefix_rules, change.prefix_rules)?;
        let rules = change.rules.unwrap_or_else(|| keyspace.rules.clone());
        ranges::set_rules(txn, &mut keyspace, rules)?;
    }
    let replicated_on_all_members = keyspace.rules.replicated_on_all_members;
    assert!(
        !(asks_for_splits && replicated_on_all_members),
        "a keyspace that is replicated on all members has one range"
    );
    put(txn, &keyspace)
}

/// Counts the data ranges of a new keyspace.
fn reserve_ranges(txn: &mut Transaction<'_>, ranges: u64) -> Result<(), Error> {
    let max = spans::CLUSTER_RANGES_MAX;
    if txn.counts()?.data_ranges.saturating_add(ranges) > max {
        return Err(Error::Unsafe(format!("a cluster can have at most {max} data ranges")));
    }
    count(txn, |counts| counts.data_ranges += ranges)
}

/// Whether a new `default` may replace the existing one with these ranges: if its first range is lost, or if a range is quarantined and the
/// restore is forced, because quarantined replicas still have their data. A lost data range is not enough, because a refill can replace it
/// and keep the other ranges.
fn is_given_up(ranges: &[RangeDescriptor], nodes: &[placement::Node], is_forced: bool) -> bool {
    let is_quarantined = |range: &RangeDescriptor| {
        range.placement.has_quarantined() && !range.placement.has_quorum(nodes)
    };
    ranges.first().is_none_or(|first| first.placement.is_lost(nodes))
        || (is_forced && ranges.iter().any(is_quarantined))
}

/// Gives a new keyspace the boundaries and the rules for prefixes of its request. The caller stores the keyspace.
fn set_boundaries(
    txn: &mut Transaction<'_>,
    keyspace: &mut Keyspace,
    change: &KeyspaceChange,
) -> Result<(), Error> {
    spans::check_boundaries(&change.split_at)?;
    spans::change_prefix_rules(&mut keyspace.prefix_rules, change.prefix_rules.clone())?;
    let mut automatic: BTreeSet<_> =
        change.automatic.iter().take(spans::KEYSPACE_RANGES_MAX).collect();
    for key in keyspace.prefix_rules.iter().flat_map(PrefixRules::boundaries) {
        if change.split_at.binary_search(&key).is_err() {
            let key = mvcc::shown_key(&key);
            return Err(Error::Unsafe(format!("the rules of a prefix need a boundary at {key}")));
        }
        automatic.remove(&key);
    }
    if !change.split_at.is_empty() {
        reserve_ranges(txn, change.split_at.len() as u64 + 1)?;
    }
    let places = (0..).zip(&change.split_at).filter(|(_, key)| automatic.contains(key));
    keyspace.automatic = places.map(|(at, _)| at).collect();
    keyspace.split_at.clone_from(&change.split_at);
    Ok(())
}

/// Gives a new keyspace its id, or the id, the port and the priority of the `default` that it replaces.
/// Returns whether clients have used its name before.
fn take_name(
    editor: &mut Editor<'_, '_>,
    keyspace: &mut Keyspace,
    change: &KeyspaceChange,
    found: Option<Keyspace>,
) -> Result<bool, Error> {
    let Some(mut old) = found else {
        let was_used = editor.txn.was_used(&keyspace.name)?;
        if was_used && !change.reuse_name {
            return Err(Error::KeyspaceNameUsed);
        }
        if editor.txn.counts()?.keyspaces > editor.limits.keyspaces_max {
            return Err(Error::TooManyKeyspaces);
        }
        return add(editor.txn, keyspace).map(|()| was_used);
    };
    let nodes = editor.nodes()?;
    let is_forced = change.reuse_name && change.load.as_ref().is_some_and(Load::is_restore);
    let is_replaced = old.ranges().next() == Some(RangeId(change.replaces));
    if old.id() != KeyspaceId::DEFAULT
        || old.job != 0
        || old.follow_job != 0
        || !(is_replaced || is_given_up(&editor.txn.ranges_of(&old)?, &nodes, is_forced))
    {
        return Err(Error::KeyspaceExists);
    }
    delete_ranges(editor.txn, &mut old)?;
    keyspace.id = old.id;
    keyspace.backup = old.backup;
    keyspace.settings.port = old.settings.port;
    keyspace.settings.has_high_priority = old.settings.has_high_priority;
    Ok(true)
}

/// The record of a new keyspace without ranges, and whether clients have used its name before. The caller stores it.
pub(crate) fn prepare(
    editor: &mut Editor<'_, '_>,
    change: &KeyspaceChange,
    found: Option<Keyspace>,
) -> Result<(Keyspace, bool), Error> {
    let nodes = editor.nodes()?;
    let mut keyspace = Keyspace {
        name: change.name.clone(),
        rules: Rules {
            replicated_on_all_members: false,
            ..change.rules.clone().unwrap_or_default()
        },
        origin: change.origin,
        ..Keyspace::default()
    };
    set_boundaries(editor.txn, &mut keyspace, change)?;
    let was_used = take_name(editor, &mut keyspace, change, found)?;
    // Check the source first. If one of its ranges is lost, its rules may match no node either, but the loss is the more helpful error.
    if let Some(load) = &change.load {
        jobs::check_source(editor, load, &keyspace)?;
    }
    for rules in keyspace.all_rules() {
        placement::first_placement(keyspace.id, rules, &nodes).ok_or(Error::NoSuitableNode)?;
    }
    // A restore skips this check, so that it keeps the rules of the backup even if the new cluster has fewer tiers.
    if !change.load.as_ref().is_some_and(Load::is_restore) {
        keyspace
            .all_rules()
            .try_for_each(|rules| rules.check_nodes(&nodes))
            .map_err(Error::Unsafe)?;
    }
    keyspace_settings::initialize(editor, &mut keyspace, change.settings.clone())?;
    Ok((keyspace, was_used))
}

/// Returns the fork with which the loaded data begins its own timeline. `None` for a keyspace that has no data to load and needs no bump.
fn fork_of(txn: &Transaction<'_>, load: &Load, bump: Option<u64>) -> Result<Option<Fork>, Error> {
    let mut fork = Fork { bump, ..load.fork.unwrap_or_default() };
    if load.is_restore() {
        fork.set_cause(TimelineCause::ByRestore);
    } else if let Some(original) = txn.keyspace(KeyspaceId(load.source))? {
        fork.set_cause(TimelineCause::ByCopy);
        fork.first_timeline = Some(original.origin);
    } else if bump == Some(0) {
        return Ok(None);
    }
    Ok(Some(fork))
}

fn create(
    editor: &mut Editor<'_, '_>,
    change: KeyspaceChange,
    found: Option<Keyspace>,
) -> Result<Response, Error> {
    let (mut keyspace, was_used) = prepare(editor, &change, found)?;
    let keeps_revision = !was_used && !change.had_clients;
    let bump = change.bump_revision.or(keeps_revision.then_some(0));
    if change.load.is_some() || bump != Some(0) {
        let wanted = change.load.unwrap_or_default();
        if let Some(source) = &wanted.backup {
            editor.txn.version_record()?.require(source.point.version())?;
            crate::backups::keyspace_restored(editor.txn, &mut keyspace, source)?;
        }
        let has_source = change.follow.is_some();
        match change.follow {
            Some(record) if record.stage() == migration::Stage::Retiring => {
                jobs::follow::watch_again(editor, &keyspace, *record)?;
            }
            Some(record) => jobs::follow::resume(editor, &mut keyspace, *record)?,
            None => {}
        }
        let is_copy_of_source = has_source && keyspace.follow_job != 0;
        let load = Load {
            fork: if is_copy_of_source { None } else { fork_of(editor.txn, &wanted, bump)? },
            is_copy_of_source,
            fits_quota_to_data: change.settings.quota_bytes.is_none()
                && keyspace.settings.quota_bytes() > 0,
            ..wanted
        };
        return jobs::begin_load(editor, keyspace, load).map(Response::Created);
    }
    let nodes = editor.nodes()?;
    let id = keyspace.id;
    let place = |_: &RangeDescriptor, rules: &Rules| {
        placement::first_placement(id, rules, &nodes).ok_or(Error::NoSuitableNode)
    };
    ranges::replace_with(editor.txn, &mut keyspace, place).map(|_| Response::Stored)
}

impl crate::read::Record for Keyspace {
    fn has_known_values(&self) -> bool {
        KeyspacePhase::is_valid(self.phase)
            && self.splits_and_merges.queue.iter().all(crate::SplitMergeRequest::has_known_reason)
    }
}
