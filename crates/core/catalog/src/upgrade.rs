//! The [cluster version](cluster_version), and the steps that raise it.
//!
//! ```text
//!                     all nodes have confirmed it          all nodes have stored it
//!     idle ---> proposed ------------------------> target ------------------------> active
//!       ^          |
//!       '-cancel---'                  the way back ends here
//! ```
//!
//! 1. An administrator *proposes* a version. The records of the nodes may be stale, because a node may just have returned to the previous
//!    release. So each running node *confirms* the proposal in its data directory, which the previous release then refuses (U1).
//! 2. When all have confirmed, the version becomes the *target*. That cannot be undone.
//! 3. Each node *stores* the target in its data directory. When all have, the version is *active*, and leaders write its formats (U2).
//!
//! The third step exists for recoveries. They may lose the entries of the first two steps, but not the data directories of the survivors.
//! The catalog raises its target to the highest version that any node has stored (U3).
//!
//! Every current node counts, even one that has never started. A removed node does not, so a dead node blocks nothing for ever.
//!
//! The first catalog of a cluster has no version, because its initial members must write the same bytes, whatever their releases. It
//! finalizes by itself once all of them have started, and only to a version that the first of them has supported. That is no upgrade, so it
//! causes no event and no problem.

use cluster_version::{ClusterVersion, DirectoryVersion, Supported, clean_release};
use keyspace::{Error, Transaction};
use prost::Message;

use crate::change::Editor;
use crate::read::store;
use crate::{Catalog as _, NodeRecord, events, keys, unscoped};

/// Backups keep the previous format for this long after a finalization, so that the previous release can restore each write that was
/// acknowledged before it. The catalog's clock has whole seconds and may be one behind, and the clocks of other leaders may be ahead.
const CLOCK_MARGIN_S: u64 = 3;

/// The record of the cluster version. A number 0 is [`ClusterVersion::FIRST`], or no version if the field is optional.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct VersionRecord {
    #[prost(uint32, tag = "1")]
    active: u32,
    /// At least `active`.
    #[prost(uint32, tag = "2")]
    target: u32,
    /// Above `target`.
    #[prost(uint32, optional, tag = "3")]
    proposal: Option<u32>,
    /// The number of the latest proposal. It never decreases, unless a recovery loses entries.
    #[prost(uint64, tag = "4")]
    pub attempt: u64,
    /// In a new cluster: the version that it proposes by itself, until that is active.
    #[prost(uint32, optional, tag = "5")]
    initial: Option<u32>,
    /// Shortly after the active version was finalized, in milliseconds since 1970. 0 if the cluster has begun with it.
    #[prost(uint64, tag = "6")]
    pub finalized_ms: u64,
    /// A release that supports the target.
    #[prost(string, tag = "7")]
    pub release: String,
    /// Why the latest proposal was cancelled, or nothing.
    #[prost(string, tag = "8")]
    pub cancellation: String,
}

impl VersionRecord {
    /// The version whose formats the nodes may write.
    #[must_use]
    pub fn active(&self) -> ClusterVersion {
        ClusterVersion::new(self.active)
    }

    /// The version that the release of each node must support.
    #[must_use]
    pub fn target(&self) -> ClusterVersion {
        ClusterVersion::new(self.target)
    }

    /// The version of a finalization that can still be cancelled.
    #[must_use]
    pub fn proposed(&self) -> Option<ClusterVersion> {
        self.proposal.map(ClusterVersion::new)
    }

    /// Whether the cluster is new, and its initial members have not activated its first version yet.
    #[must_use]
    pub fn is_initial(&self) -> bool {
        self.initial.is_some()
    }

    /// Whether a finalization runs or is due.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.is_initial() || self.proposal.is_some() || self.active() < self.target()
    }

    /// The gate of a feature that the version `needed` has added.
    ///
    /// # Errors
    /// [`Error::UpgradeUnfinished`] if that version is not active.
    pub fn require(&self, needed: ClusterVersion) -> Result<(), Error> {
        if needed <= self.active() { Ok(()) } else { Err(Error::UpgradeUnfinished) }
    }

    /// What the data directory of a node should say. It now says `own`, and the release of the node has this range.
    ///
    /// After a restart, the node replays earlier records. So it ignores a record with an earlier attempt than its own, and never confirms
    /// an attempt again from which it has withdrawn.
    #[must_use]
    pub fn wanted_directory(
        &self,
        own: DirectoryVersion,
        supported: Supported,
    ) -> DirectoryVersion {
        let stored = own.stored.max(self.target());
        let proposed = self.proposed().filter(|&version| supported.contains(version));
        let wanted = match proposed {
            Some(_) if self.attempt > own.attempt => {
                DirectoryVersion { stored, confirmed: proposed, attempt: self.attempt }
            }
            None if self.attempt >= own.attempt => {
                DirectoryVersion { stored, confirmed: None, ..own }
            }
            _ => DirectoryVersion { stored, ..own },
        };
        DirectoryVersion { confirmed: wanted.confirmed.filter(|&one| one > stored), ..wanted }
    }
}

/// What a node publishes about its release and its data directory.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeVersions {
    /// The name of its release.
    #[prost(string, tag = "1")]
    pub release: String,
    #[prost(uint32, tag = "2")]
    oldest: u32,
    #[prost(uint32, tag = "3")]
    newest: u32,
    #[prost(uint32, tag = "4")]
    stored: u32,
    #[prost(uint32, optional, tag = "5")]
    confirmed: Option<u32>,
    #[prost(uint64, tag = "6")]
    attempt: u64,
}

impl NodeVersions {
    /// `directory` must be durable.
    #[must_use]
    pub fn new(release: &str, supported: Supported, directory: DirectoryVersion) -> Self {
        Self {
            release: clean_release(release),
            oldest: supported.oldest.get(),
            newest: supported.newest.get(),
            stored: directory.stored.get(),
            confirmed: directory.confirmed.map(ClusterVersion::get),
            attempt: directory.attempt,
        }
    }

    /// The range of its release.
    #[must_use]
    pub fn supported(&self) -> Supported {
        let [oldest, newest] = [self.oldest, self.newest].map(ClusterVersion::new);
        Supported { oldest, newest }
    }

    /// What its data directory says.
    #[must_use]
    pub fn directory(&self) -> DirectoryVersion {
        DirectoryVersion {
            stored: ClusterVersion::new(self.stored),
            confirmed: self.confirmed.map(ClusterVersion::new),
            attempt: self.attempt,
        }
    }
}

/// A request to change the [`VersionRecord`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UpgradeChange {
    /// What to do.
    #[prost(enumeration = "UpgradeAction", tag = "1")]
    pub action: i32,
    /// For [`UpgradeAction::Propose`].
    #[prost(uint32, tag = "2")]
    pub version: u32,
    /// For [`UpgradeAction::Propose`]: the keyspaces that [accept unscoped certificates](crate::UnscopedAccess) from version 2 on.
    #[prost(string, repeated, tag = "3")]
    pub accepting: Vec<String>,
}

/// The kinds of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum UpgradeAction {
    /// Only takes the steps that are due, as each change of the catalog does.
    Advance = 0,
    /// Begins a finalization, if the records of all nodes support its version. Does nothing if that has happened.
    Propose = 1,
    /// Ends a finalization whose version is not the target yet. Does nothing if there is none.
    Cancel = 2,
}

impl From<UpgradeAction> for UpgradeChange {
    fn from(action: UpgradeAction) -> Self {
        Self { action: action.into(), ..Self::default() }
    }
}

impl UpgradeChange {
    /// Proposes a version.
    #[must_use]
    pub fn propose(version: ClusterVersion) -> Self {
        Self { version: version.get(), ..UpgradeAction::Propose.into() }
    }
}

impl NodeRecord {
    /// Whether the node has confirmed the proposal in a record, or is beyond it.
    #[must_use]
    pub fn has_confirmed(&self, record: &VersionRecord) -> bool {
        self.versions.as_ref().map(NodeVersions::directory).is_some_and(|own| {
            Some(own.stored) >= record.proposed()
                || own.attempt == record.attempt && own.confirmed == record.proposed()
        })
    }

    /// Whether the data directory of the node has at least this version.
    #[must_use]
    pub fn has_stored(&self, version: ClusterVersion) -> bool {
        self.versions.as_ref().is_some_and(|own| own.directory().stored >= version)
    }

    /// Why the node will not confirm the proposal in a record, if that is certain.
    fn objection(&self, record: &VersionRecord) -> Option<String> {
        let own = self.versions.as_ref()?;
        let proposed = record.proposed()?;
        let name = self.label();
        if !own.supported().contains(proposed) {
            let release = &own.release;
            Some(format!("node {name} runs {release}, which lacks cluster version {proposed}"))
        } else if own.attempt >= record.attempt && !self.has_confirmed(record) {
            Some(format!("node {name} has seen a cancellation that a recovery has lost"))
        } else {
            None
        }
    }
}

fn save(editor: &mut Editor<'_, '_>, record: &VersionRecord) -> Result<(), Error> {
    store(editor.txn, &keys::VERSION, record)
}

fn announce(
    editor: &mut Editor<'_, '_>,
    record: &VersionRecord,
    text: String,
) -> Result<(), Error> {
    if record.is_initial() { Ok(()) } else { events::record(editor, "upgrade", text) }
}

pub(crate) fn change(editor: &mut Editor<'_, '_>, change: UpgradeChange) -> Result<(), Error> {
    change_record(editor, &change)?;
    if change.accepting.is_empty() {
        return Ok(());
    }
    let record = editor.txn.version_record()?;
    if record.proposed().unwrap_or(record.target()) < ClusterVersion::SECOND {
        return Err(Error::UpgradeUnfinished);
    }
    unscoped::mark(editor.txn, &change.accepting)?;
    unscoped::apply_markers(editor.txn, record.active())
}

fn change_record(editor: &mut Editor<'_, '_>, change: &UpgradeChange) -> Result<(), Error> {
    let mut record = editor.txn.version_record()?;
    let version = ClusterVersion::new(change.version);
    match UpgradeAction::try_from(change.action).map_err(|_| Error::NotCapable)? {
        UpgradeAction::Advance => return Ok(()),
        UpgradeAction::Propose if version <= record.target() => return Ok(()),
        UpgradeAction::Propose if record.proposed() == Some(version) => return Ok(()),
        UpgradeAction::Propose if record.proposal.is_some() || record.active != record.target => {
            let text = "another version is being finalized: see `quorate upgrade status`";
            return Err(Error::Unsafe(text.to_owned()));
        }
        UpgradeAction::Propose => {
            record.initial = None;
            propose(editor, &mut record, version)?;
            let nodes = editor.txn.node_records()?;
            if let Some(objection) = nodes.iter().find_map(|node| node.objection(&record)) {
                return Err(Error::Unsafe(format!("{objection}: upgrade it, or remove it")));
            }
        }
        UpgradeAction::Cancel if record.active() < record.target() => {
            return Err(Error::Unsafe(format!(
                "all nodes have confirmed cluster version {}, so its finalization cannot be cancelled",
                record.target()
            )));
        }
        UpgradeAction::Cancel if record.proposal.is_none() => return Ok(()),
        UpgradeAction::Cancel => cancel(editor, &mut record, "by an administrator".to_owned())?,
    }
    save(editor, &record)
}

fn propose(
    editor: &mut Editor<'_, '_>,
    record: &mut VersionRecord,
    version: ClusterVersion,
) -> Result<(), Error> {
    assert!(version > record.target(), "a cluster version never decreases");
    record.proposal = Some(version.get());
    record.attempt = record.attempt.saturating_add(1);
    record.cancellation.clear();
    // A cancelled attempt leaves its markers, because the previous release may be the one that cancels it.
    unscoped::take_markers(editor.txn)?;
    announce(editor, record, format!("the finalization of cluster version {version} has begun"))
}

fn cancel(
    editor: &mut Editor<'_, '_>,
    record: &mut VersionRecord,
    why: String,
) -> Result<(), Error> {
    let Some(version) = record.proposal.take() else { return Ok(()) };
    record.initial = None;
    announce(
        editor,
        record,
        format!("the finalization of cluster version {version} is cancelled {why}"),
    )?;
    record.cancellation = why;
    Ok(())
}

/// Cancels a proposal, because a recovery removes the nodes that it waits for. It would otherwise end the way back by surprise.
pub(crate) fn cancel_for_recovery(txn: &mut Transaction<'_>) -> Result<(), Error> {
    let mut record = txn.version_record()?;
    if record.proposal.take().is_none() {
        return Ok(());
    }
    "by a recovery".clone_into(&mut record.cancellation);
    store(txn, &keys::VERSION, &record)
}

/// Adapts the record to what a node has published.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn observe(editor: &mut Editor<'_, '_>, own: &NodeVersions) -> Result<(), Error> {
    let before = editor.txn.version_record()?;
    let mut record = before.clone();
    if record.active == 0 {
        record.active = own.directory().stored.get();
        record.target = record.active;
        record.initial = Some(own.newest);
        record.release.clone_from(&own.release);
    }
    let lowest = record.initial.map(|initial| initial.min(own.newest));
    record.initial = lowest.filter(|&initial| initial > record.active);

    // Both cases need a recovery that has lost entries which this node has seen.
    if own.attempt > record.attempt {
        cancel(editor, &mut record, "because a recovery has lost a later one".to_owned())?;
        record.attempt = own.attempt;
    }
    let is_ahead = own.stored > record.target;
    // broken RecoversEarlierVersion: let is_ahead = false;
    if is_ahead {
        record.target = own.stored;
        record.release.clone_from(&own.release);
        record.proposal = record.proposal.filter(|&proposed| proposed > own.stored);
        record.initial = None;
    }
    if record == before { Ok(()) } else { save(editor, &record) }
}

/// Takes all steps of a finalization that the records of the nodes allow. Each change of the catalog ends with this.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn advance(editor: &mut Editor<'_, '_>) -> Result<(), Error> {
    let before = editor.txn.version_record()?;
    if !before.is_changing() {
        return Ok(());
    }
    let mut record = before.clone();
    let nodes = editor.txn.node_records()?;
    if let Some(initial) = record.initial
        && ClusterVersion::new(initial) > record.target()
        && record.proposal.is_none()
        && nodes.iter().all(|node| node.versions.is_some())
    {
        propose(editor, &mut record, ClusterVersion::new(initial))?;
    }
    if let Some(objection) = nodes.iter().find_map(|node| node.objection(&record)) {
        cancel(editor, &mut record, format!("because {objection}"))?;
    }
    let is_confirmed = nodes.iter().all(|node| node.has_confirmed(&record));
    // broken FinalizesWithOldNode: let is_confirmed = true;
    if let Some(proposed) = record.proposal.take_if(|_| is_confirmed) {
        record.target = proposed;
        let releases = nodes.iter().filter_map(|node| node.versions.as_ref());
        record.release = releases.map(|own| own.release.clone()).next().unwrap_or_default();
        let text =
            format!("all nodes have confirmed cluster version {proposed}, which is now final");
        announce(editor, &record, text)?;
    }
    let target = record.target();
    if record.active() < target && nodes.iter().all(|node| node.has_stored(target)) {
        record.active = target.get();
        announce(editor, &record, format!("cluster version {target} is active"))?;
        if record.initial.take().is_none() {
            record.finalized_ms =
                editor.facts.unix_time_s.saturating_add(CLOCK_MARGIN_S).saturating_mul(1000);
        }
        unscoped::apply_markers(editor.txn, target)?;
        #[cfg(feature = "next-version")]
        crate::next::activate(editor, target)?;
    }
    if record == before { Ok(()) } else { save(editor, &record) }
}
