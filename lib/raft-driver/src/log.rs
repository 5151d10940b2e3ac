//! What a replica needs from its storage.

use std::io;

use bytes::Bytes;
use raft::{Entry, HardState, LogPosition};

/// Replaces the entries of a log up to one position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// The last entry that it includes.
    pub position: LogPosition,
    /// The members, the sessions and the place of the state, in an encoding of the driver. The state itself is not in the log.
    pub data: Bytes,
}

/// The contents of a [`Log`]. Its methods define what those of a log must do, so a log can replay its records with them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// The latest checkpoint.
    pub checkpoint: Option<Checkpoint>,
    /// The latest hard state, or the default.
    pub hard_state: HardState,
    /// All entries after the checkpoint.
    pub entries: Vec<Entry>,
}

impl Stored {
    /// The effect of [`Log::append`].
    pub fn append(&mut self, hard_state: Option<HardState>, entries: &[Entry]) {
        self.hard_state = hard_state.unwrap_or(self.hard_state);
        if let Some(first) = entries.first() {
            self.entries.truncate(self.entries.partition_point(|entry| entry.index < first.index));
            self.entries.extend_from_slice(entries);
        }
    }

    /// The effect of [`Log::save_checkpoint`].
    pub fn save_checkpoint(&mut self, checkpoint: &Checkpoint) {
        if self.checkpoint.as_ref().is_none_or(|old| old.position != checkpoint.position) {
            let last =
                self.entries.iter().position(|entry| entry.position() == checkpoint.position);
            self.entries.drain(..last.map_or(self.entries.len(), |last| last + 1));
        }
        self.checkpoint = Some(checkpoint.clone());
    }
}

/// The storage of one replica. The default is [`FileLog`](crate::FileLog), and `quorate-raft-testkit` tests others.
///
/// The methods run on a thread of their own, and may block. Any error stops the replica. A leader steps down if a write takes
/// longer than an election timeout. [`Encode`](raft::encoding::Encode) converts entries and hard states to bytes. The driver
/// never sets [`HardState::leader_support`].
///
/// A crash may undo the last calls since [`Log::sync`]. It must not undo a part of a call, or an earlier call but not a later one.
pub trait Log: Send + 'static {
    /// Returns the contents. This is the first call. What it returns must be durable, even if the last process has not synced it.
    fn load(&mut self) -> io::Result<Stored>;

    /// Replaces the hard state if there is one, and the entries from the first one's index on. `entries` can be empty.
    fn append(&mut self, hard_state: Option<HardState>, entries: &[Entry]) -> io::Result<()>;

    /// Replaces the checkpoint. If an entry or the old checkpoint has its index and its term, the entries after it remain. All others
    /// are removed. The index never decreases.
    fn save_checkpoint(&mut self, checkpoint: &Checkpoint) -> io::Result<()>;

    /// Returns when all earlier calls will survive a power failure.
    fn sync(&mut self) -> io::Result<()>;
}
