//! The protocols in which a node serves clients: gRPC, JSON, health checks and metrics.
//!
//! This crate accepts connections, finds the calls in them, and sends their responses. The crate `api` decides what a call
//! means.
//!
//! ```text
//! clients ---> acceptor ---> frontend 0   one thread with its own runtime:
//!                      \---> frontend 1   connections -> gRPC or JSON -> api::ApiServer
//! ```
//!
//! - [`Server`] starts and stops the threads, and opens the sockets. [`ServerConfig`] contains the settings and limits.
//! - `frontend` is a frontend thread, and `connection` an HTTP/2 connection with its calls.
//! - `access` refuses the requests of other web sites, whatever their protocol is.
//! - `request` passes a gRPC call to the API, and `grpc` implements the protocol.
//! - `gateway` passes a call with JSON to the API.
//! - `discovery` passes the requests of Consul's clients to the crate `consul`, on a frontend thread of their own.
//! - `console` serves the web console, whose files are in the folder `console` of this crate.
//! - `http` serves health checks, version and metrics over plain HTTP. [`WaitingServer`] answers them before the node serves.
//!
//! # Architecture invariants
//!
//! - All memory that a client makes the server hold counts against the [budget](api::budget) of the API.
//! - Every call ends with a status. No message from a client can cause a panic.

mod access;
mod certificates;
mod config;
mod connection;
mod console;
mod discovery;
mod frontend;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod grpc;
mod http;
mod listen;
mod peer_certificates;
mod ports;
mod refusals;
mod request;
mod server;
mod unread;
mod waiting;

pub use access::{ANY, Access};
pub use api::{
    API_VERSION, ApiConfig, AuditLog, AuditRecord, AuthConfig, COMMIT, Failure, FeatureGate, Jwt,
    PoolLimits, ProcessLog, VERSION, traces, version,
};
pub use config::ServerConfig;
pub use console::CONSOLE_PATH;
pub use consul::{ConsulConfig, Limits as ConsulLimits};
pub use listen::{ListenError, Sockets};
pub use server::{Server, StartError};
pub use waiting::WaitingServer;
