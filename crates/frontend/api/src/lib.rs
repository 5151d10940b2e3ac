//! Executes the calls of clients: authenticates the caller, checks permissions and limits, and finds the node that serves the call.
//!
//! This crate is independent of the clients' wire protocols. A *frontend* implements a protocol, and sets the API up like this:
//!
//! ```text
//! once:                 ApiResources::new
//! for each thread:      ApiServer::start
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
//! ApiServer::begin(client, CallHead)           selects the keyspace
//! PendingCall::run(Requests, Responder)        waits for memory and for the rate limit
//!            |
//!            +-- no replica here:  another node serves the call, and checks its caller
//!            +-- a read:           checks the caller, and reads a view
//!            +-- a write:          passes the request and its caller to the node, whose leader checks them
//! ```
//!
//! Each module imports only from the same level or a later one:
//!
//! 1. `server` and `dispatcher` are the interfaces to frontends, and `dispatch` runs a call.
//! 2. `service` has the handlers for applications. `service::reading` drives the reads of all keyspaces, with one range or with
//!    many. The crate `admin` has the handlers for operators, and [provides](Administration) them to the server.
//! 3. [`Context`] is what a handler knows about its call. `admission` applies the limits, and `follow` passes a call on to the
//!    source of its keyspace.
//! 4. [`Api`] is the state of a frontend thread, and [`Keyspace`] its part for one keyspace. `auth` finds out who has sent a call.
//!    [`forward`] sends a call to another node if this one cannot serve it. [`node::Handle`] is the interface to this node.
//! 5. [`budget`] limits the memory that clients hold, and [`pool`] shares the threads for long work between keyspaces. [`metrics`],
//!    [`monitor`], [`attribution`], [`traces`] and [`audit`] record who does what. `call` lists the methods, and [`message`] decodes their messages.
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
mod alarms;
mod api;
pub mod attribution;
pub mod audit;
mod auth;
pub mod budget;
mod call;
mod client;
mod config;
mod context;
mod dispatch;
mod dispatcher;
mod failure;
mod follow;
pub mod forward;
mod handler;
mod keyspace;
mod log;
pub mod message;
pub mod metrics;
pub mod monitor;
mod operations;
pub mod pool;
pub mod process;
mod protocol;
mod read_index;
mod renewals;
mod reuse;
mod schema;
mod select;
mod server;
mod service;
mod status;
pub mod traces;
mod unscoped;
mod version;
mod watch;

pub use alarms::alarms;
pub use api::{Api, ApiResources, Drain};
pub use audit::{AuditLog, AuditRecord};
pub use auth::config::AuthConfig;
pub use auth::{Jwt, JwtError, Passwords, new_token_key, random_token_key};
pub use call::{AdminCall, Call, CallHead, CallOptions, Kind, unknown as unknown_method};
pub use client::Client;
pub use config::{ApiConfig, OVERHEAD_BYTES};
pub use context::Context;
pub use dispatch::{PendingCall, Reply};
pub use dispatcher::{Dispatcher, Watch};
pub use failure::Failure;
pub use handler::{Administration, Handler};
pub use keyspace::{Keyspace, Keyspaces, with_name};
pub use log::ProcessLog;
pub use metrics::FeatureGate;
pub use metrics::page::metrics_page;
pub use pool::PoolLimits;
pub use protocol::{
    LocalFuture, MessageSender, OpenStream, RequestStream, Requests, Responder, ResponseStream,
    Stalled,
};
pub use read_index::{confirmed_view, linearizable_view, view_unless_leaderless};
pub use server::ApiServer;
pub use service::auth::hash as hash_password;
pub use service::times::commit_wait_of;
pub use status::{RaftStatus, ReplicaStatus};
pub use version::{API_VERSION, CLUSTER_VERSION, COMMIT, VERSION, version};

/// What clients and probes learn while a node [awaits a restore](node::Handle::awaits_restore). Only the status names the store.
pub const AWAITS_RESTORE: &str = "this new cluster waits for `quorate backup restore --all`: `quorate status` has the whole command";
