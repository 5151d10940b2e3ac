//! What a replica needs from the program whose state it replicates.

use std::io::{self, Read, Write};

use crate::Encoding;

/// The state that a group replicates.
///
/// A thread of its own calls these methods, so they may block. A slow call delays the requests to this replica, but causes no
/// election. An error or a panic stops the replica.
///
/// By default the state lives in memory, and the replica rebuilds it at each start from a snapshot and the log. A state machine on
/// disk also implements [`StateMachine::sync`] (Ongaro's thesis, §5.1 and §5.2).
pub trait StateMachine: Send + 'static {
    /// What [`Replica::propose`](crate::Replica::propose) takes.
    type Command;
    /// The result of applying a command.
    type Output: Send + 'static;
    /// The encoding of commands and outputs: [`Raw`](crate::Raw), `Json`, or a type of your own. Only a session encodes outputs.
    type Encoding: Encoding<Self::Command> + Encoding<Self::Output>;

    /// Executes a committed command. Every replica does this for the same commands with the same indexes. The indexes ascend, with
    /// gaps, from a random number below 2^48.
    ///
    /// The new state and the output must depend only on the old state and the arguments: not on a clock, on random numbers, or on
    /// the order of a `HashMap`.
    ///
    /// # Errors
    /// Only for a failure of this replica, such as a full disk. Refuse an invalid command in the output: an error would recur on
    /// every replica and at every start.
    fn apply(&mut self, index: u64, command: Self::Command) -> io::Result<Self::Output>;

    /// Captures the whole state as it is now.
    ///
    /// # Errors
    /// If the state cannot be read.
    fn snapshot(&self) -> io::Result<Snapshot>;

    /// Replaces the whole state by a snapshot of any replica, which includes the commands up to `index`.
    ///
    /// This need not be atomic or durable. After a crash the replica calls it again, before any other method.
    ///
    /// # Errors
    /// If the snapshot cannot be read, or the state cannot be written.
    fn restore(&mut self, index: u64, snapshot: &mut dyn Read) -> io::Result<()>;

    /// Makes the state durable, and returns the index of the last `apply` or `restore` in it, or 0 for a new state. `None` means
    /// that the state lives in memory.
    ///
    /// The replica calls this at its start, and then continues after that index. It also calls it before it removes entries from its
    /// log. So `apply` needs no sync, but it must store its index and its changes atomically, also if it changes nothing else.
    ///
    /// # Errors
    /// If the state cannot be written.
    fn sync(&mut self) -> io::Result<Option<u64>> {
        Ok(None)
    }
}

type WriteState = dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send;

/// The state of a state machine at one moment. For a small state, convert a `Vec<u8>` with `into`.
pub struct Snapshot(Box<WriteState>);

impl Snapshot {
    /// A snapshot of any size. Another thread calls `write` with a buffered file, while the state machine applies further commands.
    /// So `write` must own a view that these do not change, such as a clone or a read transaction.
    pub fn stream(write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static) -> Self {
        Self(Box::new(write))
    }

    /// Writes the bytes for [`StateMachine::restore`].
    ///
    /// # Errors
    /// Those of the view and of `out`.
    pub fn write_to(self, out: &mut dyn Write) -> io::Result<()> {
        (self.0)(out)
    }
}

impl From<Vec<u8>> for Snapshot {
    fn from(bytes: Vec<u8>) -> Self {
        Self::stream(move |out| out.write_all(&bytes))
    }
}
