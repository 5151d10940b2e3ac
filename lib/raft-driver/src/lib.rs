#![doc = include_str!("../README.md")]

mod config;
pub mod core;
mod encoding;
mod error;
mod file_log;
mod log;
mod machine;
mod replica;
mod status;
mod tcp;
mod threads;
#[cfg(feature = "tls")]
mod tls;
mod transport;

pub use bytes::Bytes;
pub use config::Config;
#[cfg(feature = "json")]
pub use encoding::Json;
pub use encoding::{Encoding, Raw};
pub use error::{Error, Reason};
pub use file_log::FileLog;
pub use log::{Checkpoint, Log, Stored};
pub use machine::{Snapshot, StateMachine};
#[doc(no_inline)]
pub use raft;
pub use replica::{Pending, Replica};
pub use status::{Member, Progress, Status, Subscription};
pub use tcp::Tcp;
#[cfg(feature = "tls")]
pub use tls::Tls;
pub use transport::{FRAME_BYTES_MAX, Inbox, Transport};
#[doc(no_inline)]
pub use vfs::{Disk, DiskFile, RealDisk};

pub use self::core::CommandId;
