//! The names of the [side files](storage::SideFiles) in a data directory, apart from `identity`.

/// The side files of a real data directory.
pub type SideFiles = storage::SideFiles<vfs::RealDisk>;

/// A mark: the first start has not written all its data yet.
pub(crate) const BOOTSTRAP: &str = "bootstrap";
/// A mark: a restore has not written all its data yet.
pub(crate) const RESTORING: &str = "restoring";
/// A mark: `default` is restored, and this member has yet to see its new timeline.
pub(crate) const RESTORED: &str = "restored";
/// A mark: `quorate init` permits the next start to found a cluster.
pub(crate) const INIT: &str = "init";
/// A mark: this member has founded its cluster on an empty directory, so it gives way to a former peer.
pub(crate) const FOUNDED: &str = "founded";
/// A mark: `--force-new-cluster` has acted, and each start since then has had the option.
pub(crate) const FORCED: &str = "forced";
/// A mark: a peer has found that the disk was rolled back. The peers may forget that, so this node remembers.
pub(crate) const ROLLED_BACK: &str = "rolled-back";
/// A mark: this new member of a node set [awaits its replicas](crate::Handle::awaits_replicas).
pub(crate) const JOINING: &str = "joining";

/// The id of a node of a node set that has never run as a member.
pub(crate) const NEW_ID: &str = "new-id";
/// The ids of the first members of a node set, which a member tells to joining nodes.
pub(crate) const INITIAL_MEMBERS: &str = "initial-members";
/// The id of this member of a node set, after the cluster has removed it. The next start moves its data to `removed-ID`.
pub(crate) const REMOVED: &str = "removed";
/// One line for each member that this node has met: its id and its incarnation, in hexadecimal.
pub(crate) const INCARNATIONS: &str = "incarnations";
/// The ranges, jobs and mirrors that have crashed this node.
pub(crate) const CRASHES: &str = "crashes";

/// The files that belong to one member. A new member in the same directory must not find them.
pub(crate) const OF_MEMBER: [&str; 6] =
    [INCARNATIONS, ROLLED_BACK, FOUNDED, RESTORED, node_core::boot::RELOCATION_FILE, CRASHES];
