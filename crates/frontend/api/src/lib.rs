//! What a call means: its caller, its permissions, its limits, and the node that serves it.
//!
//! This crate knows no protocol of clients. A *frontend* speaks one, and sets the API up like this:
//!
//! ```text
//! once:                 ApiResources::new
//! for each thread:      Api::start
//! for each connection:  Api::new_client
//! ```
//!
//! It then makes typed calls with a [`Dispatcher`]. gRPC and JSON, in the crate `server`, already have encoded requests for all
//! methods, so they enter one step later. Both ways run the same code from there on:
//!
//! ```text
//! Dispatcher::put(request)        gRPC, JSON
//!            |                        |
//!            v                        v
//! Api::begin(client, CallHead)                 selects the keyspace
//! PendingCall::run(Requests, Responder)        waits for memory and for the rate limit
//!            |
//!            +-- no replica here:  another node serves the call, and checks its caller
//!            +-- a read:           checks the caller, and reads a view
//!            +-- a write:          passes the request and its caller to the node, whose leader checks them
//! ```
//!
//! - [`node::Handle`] is the interface to the node. `dispatcher` and `protocol` are the interfaces to frontends.
//! - `context` runs a call. `service` has the handlers, and [`message`] decodes and encodes their messages.
//! - `service::reading` drives the reads of all keyspaces, with one range or with many.
//! - `select` determines the keyspace of a call, and `keyspace` is what a frontend thread keeps for each.
//! - `forward` sends a call to another node if this one cannot serve it, and serves the calls of other nodes.
//! - `follow` passes calls on to the source of a keyspace, and runs the jobs that copy it.
//! - `auth` finds out who has sent a call, and `audit` records administrative calls.
//! - `monitor` keeps the history that the console shows, and `attribution` who does what.
//! - [`archives`] reads continuous backups, also for the command line.
//! - `pool` shares the threads for long work between keyspaces.
//! - [`budget`] limits the memory that clients hold. `admission` applies it and the limits of a keyspace to each call.
//!
//! # Architecture invariants
//!
//! - This crate depends on no library for HTTP or gRPC. `cargo xtask crates` checks this.
//! - A typed call and an encoded call pass the same checks, because both run as a [`PendingCall`].
//! - Frontend threads share only the [`ApiResources`], so most calls need no lock.
//! - Work that may take long (large reads, snapshots) runs on separate threads, on which keyspaces take turns.
//! - All memory that a client makes the node hold counts against one budget.
//! - Every call checks the permissions of its caller, except health checks, `AuthStatus` and `Authenticate`.

#![warn(clippy::match_bool)]

mod admission;
mod api;
pub mod archives;
mod attribution;
mod audit;
mod auth;
pub mod budget;
mod call;
mod client;
mod config;
mod context;
mod dispatcher;
mod failure;
mod follow;
mod forward;
mod keyspace;
pub mod message;
pub mod metrics;
mod monitor;
mod operations;
mod pool;
mod ports;
pub mod process;
mod protocol;
mod read_index;
mod renewals;
mod reuse;
mod scratch;
mod select;
mod service;
pub mod setup;
mod snapshot;
mod status;
mod version;
mod watch;

pub use api::{Api, ApiResources, Drain};
pub use audit::{AuditLog, AuditRecord};
pub use auth::{AuthConfig, Jwt, JwtError};
pub use call::{Call, CallHead, CallOptions, Kind, unknown as unknown_method};
pub use client::Client;
pub use config::{ApiConfig, OVERHEAD_BYTES};
pub use context::{PendingCall, Reply};
pub use dispatcher::{Dispatcher, Watch};
pub use failure::Failure;
pub use keyspace::{Keyspace, Keyspaces};
pub use metrics::FeatureGate;
pub use pool::PoolLimits;
pub use ports::{PortStates, Ports};
pub use protocol::{LocalFuture, RequestStream, Requests, Responder, ResponseStream};
pub use read_index::confirmed_view;
pub use scratch::clear as clear_snapshot_dir;
pub use service::maintenance::alarms;
pub use service::status::why_not_stop;
pub use snapshot::{ConvertError, ConvertProgress, SnapshotFile, snapshot_from_pages};
pub use status::{RaftStatus, ReplicaStatus};
pub use version::{API_VERSION, CLUSTER_VERSION, COMMIT, VERSION, version};
