//! What the settings of a keyspace mean: their defaults, their bounds, and the effects of a change on other records.
//!
//! The catalog stores the message of the API, [`KeyspaceSettings`]. A setting without a default, bounds or such effects needs no code here.
//!
//! INVARIANT: No request changes a priority. A range with the high priority never hibernates and has the limits of a whole node, so
//! a node can run only a few. A node also reads the priority only when it starts a replica.

use cluster_version::ClusterVersion;
use keyspace::times::CommitWaitSetting;
use keyspace::{Error, Transaction};
use multiraft::RangePriority;
use prost::Message as _;

use crate::change::Editor;
use crate::read::{record, store};
use crate::{
    AutoCompaction, Catalog as _, ClientUrlsError, InvalidAutoCompaction, Keyspace,
    KeyspaceSettings, Networks, NetworksError, RangeDescriptor, Refusal, SplitMode,
    auto_compaction, keys, parse_client_urls, ranges,
};

/// The size from which a range splits, unless its keyspace has another one.
pub const DEFAULT_RANGE_BYTES: u64 = 512 << 20;

/// The minimum for the size at which a range splits. Even an empty range has a few kilobytes.
const RANGE_BYTES_MIN: u64 = 64 << 10;

impl Keyspace {
    /// The priority of its first range: see [`Placed::priority`](crate::Placed::priority).
    #[must_use]
    pub fn priority(&self) -> RangePriority {
        if self.settings.has_high_priority() { RangePriority::High } else { RangePriority::Normal }
    }

    /// The quota that applies on a node with these limits, or 0. With the high priority, the default is the quota of the node.
    #[must_use]
    pub fn effective_quota(&self, limits: &keyspace::Limits) -> u64 {
        match self.settings.quota_bytes() {
            0 if self.settings.has_high_priority() => limits.quota_bytes.unwrap_or(0),
            bytes => bytes,
        }
    }

    /// The size from which a range splits.
    #[must_use]
    pub fn effective_range_bytes(&self) -> u64 {
        match self.settings.range_bytes() {
            0 => DEFAULT_RANGE_BYTES,
            bytes => bytes,
        }
    }

    /// Its own automatic compaction. `None` if it follows the default of the cluster.
    #[must_use]
    pub fn auto_compaction(&self) -> Option<AutoCompaction> {
        AutoCompaction::parse(self.settings.auto_compaction.as_deref()?).ok()?
    }

    /// The settings that apply on a node with these limits. The automatic compaction stays `default`, so that a restored keyspace follows
    /// the default of its cluster, too.
    #[must_use]
    pub fn effective_settings(&self, limits: &keyspace::Limits) -> KeyspaceSettings {
        let compaction = self.settings.auto_compaction.as_deref();
        KeyspaceSettings {
            auto_compaction: Some(compaction.unwrap_or(auto_compaction::DEFAULT).to_owned()),
            quota_bytes: Some(self.effective_quota(limits)),
            rate_limit: Some(self.settings.rate_limit()),
            port: Some(self.settings.port()),
            split: Some(self.settings.split().into()),
            range_bytes: Some(self.effective_range_bytes()),
            publish_dns: Some(self.settings.publish_dns()),
            check_networks: Some(self.settings.check_networks().to_owned()),
            commit_wait: Some(self.settings.commit_wait()),
            shared_consul_node: Some(self.settings.shared_consul_node()),
            ..self.settings.clone()
        }
    }
}

impl crate::Placed {
    /// Whether this range assigns commit times with commit-wait. Only the first range of a keyspace assigns commit times.
    #[must_use]
    pub fn has_commit_wait(&self) -> bool {
        self.keyspace.settings.commit_wait() && self.range.sequencer().is_none()
    }

    /// Returns the commit-wait setting of this range, tagged with the `revision` of the catalog from which the records were read.
    #[must_use]
    pub fn commit_wait(&self, revision: mvcc::Revision) -> CommitWaitSetting {
        CommitWaitSetting { is_on: self.has_commit_wait(), catalog_revision: revision.0 }
    }
}

/// A setting of a keyspace that is out of its bounds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The port is too high.
    #[error("a port is at most {}", u16::MAX)]
    Port,
    /// The size of a range is too small.
    #[error("the size of a range is at least {} KiB", RANGE_BYTES_MIN >> 10)]
    RangeBytes,
    /// The networks for health checks are invalid.
    #[error(transparent)]
    Networks(#[from] NetworksError),
    /// The automatic compaction is invalid.
    #[error(transparent)]
    AutoCompaction(#[from] InvalidAutoCompaction),
    /// The advertised URLs are invalid.
    #[error(transparent)]
    ClientUrls(#[from] ClientUrlsError),
    /// No mode of splits has this number.
    #[error("{0} is no mode of splits: use NEVER, ON_DEMAND or ALWAYS")]
    Split(i32),
}

/// Checks the bounds of the settings that a client has sent.
///
/// # Errors
/// The first problem.
pub fn check_keyspace_settings(settings: &KeyspaceSettings) -> Result<(), SettingsError> {
    if settings.port() > u16::MAX.into() {
        return Err(SettingsError::Port);
    }
    if (1..RANGE_BYTES_MIN).contains(&settings.range_bytes()) {
        return Err(SettingsError::RangeBytes);
    }
    if let Some(number) = settings.split.filter(|&number| !SplitMode::is_valid(number)) {
        return Err(SettingsError::Split(number));
    }
    settings.check_networks().parse::<Networks>()?;
    parse_client_urls(settings.advertise_client_urls())?;
    if let Some(text) = &settings.auto_compaction {
        AutoCompaction::parse(text)?;
    }
    Ok(())
}

/// The part of the settings that a cluster with this `active` version can store.
pub(crate) fn storable(mut settings: KeyspaceSettings, active: ClusterVersion) -> KeyspaceSettings {
    if active < ClusterVersion::SECOND {
        settings.accept_unscoped_certificates = None;
        settings.advertise_client_urls = None;
    }
    settings
}

/// Gives a new keyspace the settings of its request, and the default quota. The caller stores the keyspace.
pub(crate) fn initialize(
    editor: &mut Editor<'_, '_>,
    keyspace: &mut Keyspace,
    mut given: KeyspaceSettings,
) -> Result<(), Error> {
    if given.quota_bytes.is_none() && !keyspace.settings.has_high_priority() {
        let of_cluster = editor.txn.settings()?;
        given.quota_bytes = Some(of_cluster.default_quota(editor.facts.smallest_disk_bytes));
    }
    // A keyspace that replaces a lost one keeps its port, unless the request has another port.
    if given.port == Some(0) {
        given.port = None;
    }
    merge(editor.txn, keyspace, given)
}

/// Changes the settings of an existing keyspace. The caller stores the keyspace.
pub(crate) fn update(
    txn: &mut Transaction<'_>,
    keyspace: &mut Keyspace,
    given: KeyspaceSettings,
) -> Result<(), Error> {
    if let Some(bytes) = given.quota_bytes {
        end_space_alarm(txn, keyspace, bytes)?;
    }
    merge(txn, keyspace, given)
}

/// Replaces the settings that are present in `given`, except for the priority.
fn merge(
    txn: &mut Transaction<'_>,
    keyspace: &mut Keyspace,
    mut given: KeyspaceSettings,
) -> Result<(), Error> {
    if storable(given.clone(), txn.version_record()?.active()) != given {
        return Err(Error::UpgradeUnfinished);
    }
    let priority = keyspace.settings.has_high_priority;
    given.has_high_priority = None;
    if let Some(port) = given.port {
        set_port(txn, keyspace, port)?;
    }
    // Protobuf's merge replaces exactly the fields that are present, so this function need not list them.
    keyspace.settings.merge(given.encode_to_vec().as_slice()).expect("an encoded message is valid");
    let settings = &keyspace.settings;
    assert_eq!(settings.has_high_priority, priority, "no request changes a priority");
    let has_discovery = settings.publish_dns() || !settings.check_networks().is_empty();
    list_for_discovery(txn, &keyspace.name, has_discovery)
}

/// Maintains the index from which nodes learn the keyspaces with service discovery, without reading all keyspaces.
pub(crate) fn list_for_discovery(
    txn: &mut Transaction<'_>,
    name: &str,
    is_wanted: bool,
) -> Result<(), Error> {
    let key = keys::named(keys::DISCOVERY, name);
    if record::<String>(txn, &key)?.is_some() == is_wanted {
        return Ok(());
    }
    if is_wanted { store(txn, &key, &name.to_owned()) } else { txn.delete(&key) }
}

/// Reserves a port, and frees the previous one. 0 is no port. The caller stores the keyspace.
pub(crate) fn set_port(
    txn: &mut Transaction<'_>,
    keyspace: &mut Keyspace,
    port: u32,
) -> Result<(), Error> {
    let key = |port: u32| keys::numbered(keys::PORTS, port.into());
    if let Some(other) = record::<String>(txn, &key(port))?.filter(|name| *name != keyspace.name) {
        return Err(Error::Unsafe(format!("keyspace {other} has the port {port}")));
    }
    let has_port = |url: &String| url.trim_end_matches('/').ends_with(&format!(":{port}"));
    for node in if port == 0 { Vec::new() } else { txn.node_records()? } {
        if node.client_urls.iter().chain(&node.peer_urls).any(has_port) {
            return Err(Error::Unsafe(format!("node {} has the port {port}", node.node().label())));
        }
    }
    match keyspace.settings.port.replace(port) {
        None | Some(0) => {}
        Some(old) => txn.delete(&key(old))?,
    }
    if port == 0 { Ok(()) } else { store(txn, &key(port), &keyspace.name) }
}

/// Asks the leader to end the alarm `NOSPACE` if the new quota may leave free space.
fn end_space_alarm(
    txn: &mut Transaction<'_>,
    keyspace: &Keyspace,
    bytes: u64,
) -> Result<(), Error> {
    let before = keyspace.quota_in(&*txn, &keyspace::Limits::default())?;
    // Ask after every raise, even without a reported alarm, because the leader may not have reported it yet.
    let is_raised = before > 0 && (bytes == 0 || bytes > before);
    if let Some(first) = txn.first_range(keyspace)?
        && (is_raised || first.refusal() == Refusal::OverQuota)
    {
        ranges::put(txn, &RangeDescriptor { ends_space_alarm: true, ..first })?;
    }
    Ok(())
}
