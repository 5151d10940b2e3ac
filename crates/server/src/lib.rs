//! The frontend of a member: gRPC, JSON, health checks and metrics.
//!
//! The frontend decodes requests, applies limits, passes the requests to the member through the [`Backend`] trait, and
//! encodes the responses. It makes no decisions about data.
//!
//! ```text
//! clients ---> acceptor ---> frontend 0   one thread with its own runtime:
//!                      \---> frontend 1   connections -> calls -> services
//!                                                                   |
//!                    reads: from a View, on this thread       writes: Backend::execute
//! ```
//!
//! - [`Server`] starts and stops the threads, and opens the sockets.
//! - [`Config`] contains the settings and limits.
//! - [`Backend`] is the interface to the member.
//! - `frontend` is a frontend thread, and `connection` an HTTP/2 connection with its calls.
//! - `select` determines the keyspace of a call, and `keyspace` is what a frontend keeps for each.
//! - `route` selects the service for a request. `grpc` implements the protocol, and `service` the services.
//! - `auth` finds out who has sent a call, and `audit` records administrative calls.
//! - `pool` shares the threads for long work between keyspaces.
//! - `budget` limits the memory that clients hold. `admission` applies it and the limits of a keyspace to each call.
//! - `gateway` converts requests with JSON into gRPC calls.
//! - `http` serves health checks, version and metrics over plain HTTP. `metrics` defines the metrics.
//!
//! # Architecture invariants
//!
//! - Frontend threads share nothing with each other except metrics, verified tokens and the memory budget.
//! - Work that may take long (large reads, snapshots) runs on separate threads, on which keyspaces take turns.
//! - All memory that a client makes the server hold counts against one budget.
//! - Every call checks the permissions of its caller, except health checks, `AuthStatus` and `Authenticate`.
//! - Every call ends with a status. No message from a client can cause a panic.

mod admission;
mod audit;
mod auth;
mod backend;
mod budget;
mod call;
mod certificates;
mod config;
mod connection;
mod forward;
mod frontend;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod grpc;
mod http;
mod keyspace;
mod listen;
mod member;
mod metrics;
mod pool;
mod process;
mod read_index;
mod renewals;
mod reuse;
mod route;
mod scratch;
mod select;
mod server;
mod service;
mod snapshot;
mod version;
mod watch;

pub use audit::{AuditLog, AuditRecord};
pub use auth::{AuthConfig, Jwt, JwtError};
pub use backend::{Backend, Feed, MemberStatus, RaftStatus};
pub use config::{Config, OVERHEAD_BYTES};
pub use gateway::access::{ANY, Access};
pub use listen::{ListenError, Sockets};
pub use member::{API_VERSION, CLUSTER_VERSION};
pub use metrics::FeatureGate;
pub use pool::PoolLimits;
pub use server::{Server, StartError};
pub use version::{COMMIT, VERSION, version};
