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
//! | `counts` | the [`Counts`] |
//! | `jobs/running/` id, `jobs/ended/` id | a [`Job`] |
//! | `keyspaces/` id | a [`Keyspace`] |
//! | `names/` name | the id of a keyspace |
//! | `nodes/` id | a [`NodeRecord`] |
//! | `ranges/` id | a [`RangeDescriptor`] |
//! | `tokens/` hash | when a join token expires, in seconds since 1970 |
//! | `used-names/` number | a part of a Bloom filter with the names of deleted keyspaces |
//!
//! Ids and numbers have 16 hexadecimal digits. [`Catalog`] reads the records.
//!
//! # Caveats
//!
//! The catalog records what should be. The leaders of the ranges, and the nodes that load data, do the work and report it.

mod administrators;
mod change;
mod founding;
mod jobs;
mod keys;
mod keyspaces;
mod members;
mod nodes;
mod ranges;
mod read;
mod used_names;

pub use administrators::{AdministratorsChange, CopiedAdministrators};
pub use change::{Change, Facts, Limits, Outcome, Survey, VoteChange, evaluate};
pub use founding::{FoundingMember, continue_alone, found_cluster, found_keyspace};
pub use jobs::{Job, JobAction, JobChange, JobState, Load, Recovery, Repair, Replacement, Work};
pub use keys::Subject;
pub use keyspaces::{
    DEFAULT_KEYSPACE, Keyspace, KeyspaceAction, KeyspaceChange, KeyspaceId, KeyspacePhase,
    SYSTEM_KEYSPACE, check_keyspace_name,
};
pub use members::{cluster_id, member_id};
pub use nodes::{FEATURE_LEVEL, NodeAction, NodeChange, NodeRecord, Publish};
pub use ranges::{
    FIRST_DEFAULT_RANGE, LogEnd, Placed, RangeChange, RangeChanges, RangeDescriptor, RangeRecovery,
    RangeRef, RangeStep, SYSTEM_RANGE, Settled,
};
pub use read::{Catalog, Counts, check_records};
