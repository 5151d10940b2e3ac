#![doc = include_str!("../README.md")]

mod config;
pub mod core;
mod error;
mod file_log;
mod log;
mod replica;
mod tcp;
mod transport;

pub use bytes::Bytes;
pub use config::Config;
#[doc(no_inline)]
pub use env::{Disk, DiskFile, RealDisk};
pub use error::{Error, Reason};
pub use file_log::FileLog;
pub use log::{Log, Snapshot, Stored};
#[doc(no_inline)]
pub use raft;
pub use replica::{Pending, Replica};
pub use tcp::{Tcp, Tls};
pub use transport::{FRAME_BYTES_MAX, Inbox, Transport};

pub use self::core::{Member, Status};

/// The state that a group replicates. It lives in memory, and a replica rebuilds it at each start from its snapshot and its log.
///
/// One thread calls all methods, and also sends the heartbeats. So a snapshot, or a hundred small commands, must take less than
/// [`Config::election_timeout`]. A panic stops the replica.
pub trait StateMachine: Send + 'static {
    /// What [`Replica::propose`] returns. It never leaves its process.
    type Output: Send + 'static;

    /// Executes a committed command. Every replica does this for the same commands in the same order.
    ///
    /// The new state and the output must depend only on the old state and the command: not on a clock, on random numbers, or on
    /// the order of a `HashMap`. Return an error for an invalid command. A panic would recur on every replica and at every start.
    fn apply(&mut self, command: &[u8]) -> Self::Output;

    /// Encodes the whole state.
    ///
    /// # Errors
    /// Any error stops the replica.
    fn snapshot(&self) -> std::io::Result<Vec<u8>>;

    /// Replaces the whole state by a snapshot of this replica or of another one.
    ///
    /// # Errors
    /// Any error stops the replica.
    fn restore(&mut self, snapshot: &[u8]) -> std::io::Result<()>;
}
