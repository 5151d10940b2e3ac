//! Services, health checks, sessions and locks, with the behaviour that Consul's clients expect.
//!
//! There is no state machine for them. They are ordinary keys and leases of a keyspace ([`layout`]), so permissions, quotas, splits
//! and backups apply to them. An *index* of Consul is a revision.
//!
//! ```text
//!  request --wire--> kv, sessions, registry --- transaction ---> keyspace
//!                              ^                     ^              |
//!                              |               reconciliation       | watch
//!                              |                     |              v
//!  answer <--query-------------+---------------------+----------- State
//! ```
//!
//! - [`wire`] parses the requests of the HTTP API, and [`query`] writes the answers to reads.
//! - [`State`] is a copy of the [`records`] in memory. It lacks the values of [`kv`].
//! - [`kv`], [`sessions`] and [`registry`] are the writes of clients.
//! - [`listing`] reads directories of keys, and finds one that grows too large.
//! - [`checker`] decides where and when active checks run.
//! - [`reconciliation`] does what no client asks for, such as releasing the locks of an expired session.
//!
//! # Architecture invariants
//!
//! - This crate has no I/O, clock or random numbers. A [`Host`] runs its procedures: a node, the command line, or the simulation.
//! - A write compares all keys on which it depends. So a [`State`] that lags only causes another attempt.
//! - Any user of etcd's API may have written a record. So no stored data is asserted, and limits also apply when it is read.

pub mod checker;
pub mod duration;
mod error;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod host;
mod json;
pub mod kv;
pub mod layout;
mod limits;
pub mod listing;
pub mod ops;
pub mod query;
pub mod reconciliation;
pub mod records;
pub mod registry;
pub mod sessions;
mod state;
pub mod wire;

pub use error::{Error, ErrorKind};
pub use host::{Consistency, Host, authorize};
pub use limits::Limits;
pub use state::{Directory, Instance, State, Topic};
