//! The data types of the protocol and of the interface to the driver.

mod after_sync;
mod entry;
pub(crate) mod ids;
pub(crate) mod io;
mod membership;
mod message;

pub use after_sync::{AfterSync, Synced};
pub use entry::{Entry, Payload};
pub(crate) use ids::Epoch;
pub use ids::{LogIndex, LogPosition, ReplicaId, Session, Term};
pub(crate) use io::LeaderSupport;
pub use io::{
    Event, FetchId, FetchRequest, HardState, Input, Persist, ReadFailed, ReadReady, Ready,
    Restored, RoleKind, SendSnapshot, SnapshotOutcome, TransferOutcome, WriteToken,
};
pub use membership::{Membership, MembershipChange, MembershipStep, Transition};
pub use message::{Body, Message, SnapshotMeta};
