//! The calls and the background work with which operators manage a cluster.
//!
//! The crate `api` selects the keyspace of a call and applies the limits. It then asks [`Admin`] for the handler, if the method is
//! administrative. So a put or a get cannot depend on anything here. `handlers` names the handler of each method.
//!
//! | modules | subject |
//! |---|---|
//! | `keyspaces`, `import`, `ports`, `clocks`, `commit_wait` | create, change and delete keyspaces |
//! | `tenants`, `locks` | what an administrator does inside a tenant's keyspace, without a user there |
//! | `ranges`, `nodes`, `jobs`, `recovery` | placement and membership |
//! | `backups`, [`archives`] | configure, inspect and restore backups. The command line uses `archives` without a cluster |
//! | `follow` | copies a running etcd into a keyspace |
//! | `maintenance` | etcd's snapshots, defragmentation and transfer of the leadership |
//! | `status`, `overview`, `activity`, `preview`, `clients`, `bundle` | what `quorate status` and the console show |
//! | `debug`, `profile`, `system` | the log level, the CPU profile and the machine of a node |
//! | `peer`, `census`, `heat` | how a node collects that from the others |
//! | [`metrics`] | the metrics of each keyspace |
//! | [`setup`] | what a node sets up because its options ask for it |
//!
//! # Architecture invariants
//!
//! - Each handler checks its caller before it does anything else. `docs/reference/access.md` says who may make which call.
//! - The catalog decides on each change. A handler only checks its arguments, proposes the change, and waits for the result.
//!   Only `tenants` changes the state of a keyspace instead.

#![warn(clippy::match_bool)]

mod activity;
pub mod archives;
mod backups;
mod bundle;
mod census;
mod clients;
mod clocks;
mod commit_wait;
mod debug;
mod follow;
mod handlers;
mod heat;
mod import;
mod jobs;
mod keyspaces;
mod locks;
mod maintenance;
pub mod metrics;
mod nodes;
mod overview;
mod peer;
mod ports;
mod preview;
#[cfg(target_os = "linux")]
mod profile;
mod ranges;
mod recovery;
pub mod setup;
mod state;
mod status;
mod system;
mod tenants;
mod unscoped;
mod upgrade;

pub use ports::{PortStates, Ports};
pub use state::Admin;
pub use status::why_not_stop;
