//! Generates load on any etcd endpoint and measures its latency and throughput.
//!
//! # Measurement
//!
//! A *closed loop* has a fixed number of clients. Each client sends its next request when it has received the last
//! response. This measures the maximum throughput, and the latency at that throughput.
//!
//! An *open loop* sends requests at a fixed rate, regardless of the responses. This measures the latency that users
//! would observe. If a client is late, the latency of a request counts from the time at which it *should* have been
//! sent. So a stall increases the latency of all requests that it delayed, not only of the one that was in progress.
//! Ignoring this is a common mistake ("coordinated omission", G. Tene).
//!
//! A read counts as successful only if its response contains as many keys as the benchmark reads. So a benchmark cannot
//! measure how fast a server finds nothing.
//!
//! # Low overhead
//!
//! On a small machine the load generator can be the bottleneck. It therefore allocates one buffer for each key, cuts
//! all values out of one pool of random bytes, and runs without locks: each thread has its own runtime and one
//! histogram for all its clients. [`report::Report`] contains the CPU time that the load generator used for each
//! request. If this is not much less than the server's, use more threads.
//!
//! # Caveats
//!
//! - Timers have a resolution of one millisecond. After a pause, the latency counts from the time when the client woke
//!   up.
//! - In a watch benchmark, the CPU time is that of the whole process, including its watchers and the progress bar.

pub mod kubernetes;
pub mod load;
pub mod progress;
pub mod report;
pub mod revisions;
pub mod watch;
pub mod workload;

pub use load::{LoadConfig, Until, run};
pub use report::Report;
pub use workload::{Distribution, Keys, Operation};

/// Why a request was not successful.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The client returned an error.
    #[error(transparent)]
    Client(#[from] client::Error),
    /// The response of a read contains fewer keys than the benchmark reads.
    #[error(
        "keys are missing: run without --no-fill, or use the options with which the keys were written"
    )]
    MissingKeys,
}

/// Why a measurement failed.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    /// A request failed during the preparation.
    #[error(transparent)]
    Client(#[from] client::Error),
    /// A thread or a runtime could not be created.
    #[error("{0}")]
    Io(#[from] std::io::Error),
}
