//! The Rust client for Quorate and etcd: it finds the leader, and retries only if a retry is safe.
//!
//! # Guarantees
//!
//! - The client retries a read on other endpoints until the deadline. Reading twice is harmless.
//! - It retries a write only if the first attempt *provably* changed nothing: the client could not connect, the request
//!   never left this process, or the server returned an error that it only returns before it proposes the write. Every
//!   other failure is [`Error::Unknown`]. This is a separate variant because the caller must handle "the write failed"
//!   and "the write may have been applied" differently.
//! - A watch reconnects to any member and continues at the next revision. It loses no event and delivers none twice
//!   ([`watch`]).
//! - A lease that the client keeps alive has a deadline until which it certainly exists. The deadline counts from the
//!   time at which the client *sent* the last acknowledged renewal ([`lease`]).
//! - A [`Lock`] tells its holder when it is lost, and gives it a client whose writes carry its fencing token ([`lock`]).
//!
//! # Implementation
//!
//! gRPC adds five bytes of framing and a trailer to HTTP/2, so [`grpc`] implements it directly on `h2`. Compared
//! with a general gRPC library, less code runs for each request. It also shows whether a failed request had already
//! been handed to the connection. tonic's channel hides this, so more writes would have an unknown outcome
//! (`docs/design/frontends.md#the-rust-client`).
//!
//! [`Client`] is a handle that is cheap to clone and safe to share. It opens one HTTP/2 connection to each endpoint
//! that it uses, and sends all requests over these connections. It needs a tokio runtime of either kind. A single
//! thread is enough for 50,000 requests per second.
//!
//! # Caveats
//!
//! - The client enforces deadlines and sends them to the server (`grpc-timeout`). The server may still complete a write
//!   after the client's deadline. This is why the outcome of such a write is unknown.
//! - If a put fails with `RESOURCE_EXHAUSTED: database space exceeded`, its outcome is unknown: etcd checks the quota
//!   again while it applies the put, and then returns this error although it has applied the put (etcd's
//!   `quotaApplierV3`).

pub mod attribution;
pub mod backups;
mod batched;
pub mod cluster;
pub mod config;
pub mod debug;
pub mod election;
pub mod ephemeral;
pub mod error;
pub mod grpc;
pub mod guards;
pub mod keyspaces;
pub mod kv;
pub mod lease;
pub mod lock;
pub mod maintenance;
pub mod nodes;
mod pool;
pub mod sources;
pub mod times;
mod transport;
mod user;
pub mod watch;

pub use config::{Config, ConfigError, Endpoint, Prefer};
pub use ephemeral::{AcquireError, Ephemeral};
pub use error::{Code, Effect, Error, Reason};
pub use kv::{Delete, Get, Put, Stale, Txn};
pub use lease::Loss;
pub use lock::Lock;
pub use pool::{Client, Safety};
pub use user::User;
pub use watch::{Batch, Watch, WatchError, Watcher};

/// The result of a call: the server's response message, or an [`Error`] that states whether the call may have had an
/// effect.
pub type Result<T> = std::result::Result<T, Error>;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
