//! The *catalog*: the records of a cluster's nodes, keyspaces, ranges and jobs.
//!
//! The catalog is the reserved keyspace [`SYSTEM_KEYSPACE`] in the [system range](SYSTEM_RANGE), of which every node has a
//! replica. Its records are ordinary keys with protobuf values, so administrators can read and watch them. Only
//! [`evaluate`] changes them, in a transaction on the leader. This crate does no I/O, and uses no clock.
//!
//! ```text
//!     keyspace "shop" ---> range 7: span, generation, placement ---> replicas on nodes a, c, d
//!           ^
//!     job 12: copy, on node c, 40 %
//! ```
//!
//! | key | value |
//! |---|---|
//! | `administrators` | the [`CopiedAdministrators`] |
//! | `backups` | the [`BackupSettings`] |
//! | `bootstrap-rows/` id | the [first row](Catalog::bootstrap_row) of a range whose span or layout has changed since |
//! | `counts` | the [`Counts`] |
//! | `discovery/` name | the name of a keyspace that is published in DNS, or may run health checks |
//! | `events/` id | one of the recent [`Event`]s |
//! | `former-targets/` id | a target of backups that the cluster has left |
//! | `jobs/running/` id, `jobs/ended/` id | a [`Job`] |
//! | `keyspaces/` id | a [`Keyspace`] |
//! | `names/` name | the id of a keyspace |
//! | `nodes/` id | a [`NodeRecord`] |
//! | `ports/` number | the name of the keyspace that all nodes serve on this port |
//! | `ranges/` id | a [`RangeDescriptor`] |
//! | `settings` | the [`Settings`] |
//! | `targets/` id | a [`BackupTarget`] |
//! | `tokens/` hash | when a join token expires, in seconds since 1970 |
//! | `used-names/` number | a part of a Bloom filter with the names of deleted keyspaces |
//! | `version` | the [`VersionRecord`] |
//!
//! Ids and numbers have 16 hexadecimal digits. [`Catalog`] reads the records.
//!
//! # Caveats
//!
//! The catalog records only the desired state. The leaders of the ranges, and the nodes that load data, do the work and report it.

mod administrators;
mod all_members;
mod auto_compaction;
mod backups;
mod bootstrap;
mod bumps;
mod change;
mod client_urls;
mod events;
mod expected_nodes;
mod incidents;
mod inheritance;
mod jobs;
mod keys;
mod keyspace_settings;
mod keyspaces;
mod manual;
mod members;
mod networks;
#[cfg(feature = "next-version")]
mod next;
mod nodes;
mod ranges;
mod read;
mod recovery_epochs;
mod relocation;
pub mod restore;
mod safety;
mod settings;
mod spans;
mod splits_and_merges;
mod state;
mod unscoped;
mod upgrade;
mod upgrade_stage;
mod used_names;

pub use administrators::{AdministratorsChange, CopiedAdministrators};
pub use all_members::rules_like_members;
pub use auto_compaction::{AutoCompaction, DefaultCompaction, InvalidAutoCompaction};
pub use backups::{
    BackupAction, BackupChange, BackupSettings, BackupSource, BackupTarget, Backups, Coverage,
    KeyspaceBackup, shown_rules,
};
pub use bootstrap::{InitialMember, bootstrap_cluster, bootstrap_keyspace, continue_alone};
pub use bumps::OWES_BUMP;
pub use change::{Change, Facts, Limits, Outcome, Survey, VoteChange, evaluate};
pub use client_urls::{ClientUrlsError, parse_client_urls};
pub use events::{Event, EventReport, REPORTED_EVENTS_MAX};
pub use expected_nodes::full_members;
pub use incidents::{Incident, IncidentRecord, Owner};
pub use inheritance::{ConsentNeeded, Inheritance};
pub use jobs::{
    FollowJob, ImportQuota, Job, JobAction, JobChange, JobState, Load, LoadedState, OverQuota,
    Recovery, Repair, Replacement, Separation, Work,
};
pub use keys::Subject;
pub use keyspace_settings::{DEFAULT_RANGE_BYTES, SettingsError, check_keyspace_settings};
pub use keyspaces::{
    DEFAULT_KEYSPACE, Keyspace, KeyspaceAction, KeyspaceChange, KeyspaceId, KeyspacePhase,
    SYSTEM_KEYSPACE, check_keyspace_name,
};
pub use manual::RangeMove;
pub use members::{cluster_id, member_id};
pub use networks::{Networks, NetworksError};
pub use nodes::{NodeAction, NodeChange, NodeRecord, Publish};
pub use proto::quorate::v1::{KeyspaceSettings, SplitMode};
pub use ranges::{
    Converged, FIRST_DEFAULT_RANGE, LogEnd, Placed, RangeChange, RangeChanges, RangeDescriptor,
    RangeRecovery, RangeRef, RangeStep, SYSTEM_RANGE,
};
pub use read::{Catalog, Counts, check_records};
pub use relocation::{PeerAddress, Relocation};
pub use safety::{Dependents, Margin, Sample, places};
pub use settings::{DefaultQuota, Patience, RestoreWait, Settings, SettingsChange};
pub use spans::{
    BOUNDARY_BYTES_MAX, BoundaryError, CLUSTER_RANGES_MAX, KEYSPACE_RANGES_MAX, PREFIX_RULES_MAX,
    PrefixRules, check_boundaries,
};
pub use splits_and_merges::{
    MergeRefusal, PIECES_MAX, SplitMergeReason, SplitMergeReport, SplitMergeRequest,
    SplitsAndMerges,
};
pub use state::{KeyspaceState, Refusal};
pub use unscoped::UnscopedAccess;
pub use upgrade::{NodeVersions, UpgradeAction, UpgradeChange, VersionRecord};
pub use upgrade_stage::{Upgrade, UpgradeStage};
