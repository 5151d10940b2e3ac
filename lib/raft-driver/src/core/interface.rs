//! What a runtime passes to the core, and what it gets back.

use bytes::Bytes;

use super::{CommandId, Job, Task, Write};
use crate::Error;

/// The request of a client. Each variant belongs to the method of [`Replica`](crate::Replica) with its name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Request {
    /// Applies an encoded command.
    Propose(Bytes),
    /// Applies an encoded command, unless its session has done so before.
    ProposeOnce(CommandId, Bytes),
    /// Creates a session.
    OpenSession,
    /// Appears in [`Work::reads`] when the state machine is recent enough for a linearizable read.
    Read,
    /// Appears in [`Work::reads`] without a message to another replica.
    ReadLocal,
    /// Adds a member without a vote, with its id and its address.
    AddLearner(u64, String),
    /// Gives a learner a vote.
    Promote(u64),
    /// Removes a member.
    Remove(u64),
    /// Makes a voter the leader.
    TransferLeadership(u64),
    /// Bootstraps a group.
    Bootstrap,
    /// Continues alone after the loss of a majority.
    Recover,
}

/// The result of a request that has succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply<O> {
    /// The output of a command.
    Output(O),
    /// The id of a new session.
    Session(u64),
    /// The result of all other requests.
    Done,
}

/// The id of a request and its result.
pub type Answer<O> = (u64, Result<Reply<O>, Error>);

/// What the runtime must do. The order matters only within `writes`, within `tasks` and within `short_jobs`.
pub struct Work<O> {
    /// Writes for [`Write::execute`].
    pub writes: Vec<Write>,
    /// Tasks for [`Applier::execute`](super::Applier::execute).
    pub tasks: Vec<Task>,
    /// The ids of requests that may now read the state machine. Report each with [`Core::on_read`](super::Core::on_read).
    pub reads: Vec<u64>,
    /// Jobs for [`Files::execute`](super::Files::execute) that write a whole snapshot.
    pub long_jobs: Vec<Job>,
    /// The other jobs. They should not wait for the long ones.
    pub short_jobs: Vec<Job>,
    /// Frames, each with the address of its receiver.
    pub frames: Vec<(String, Bytes)>,
    /// Answers for clients.
    pub answers: Vec<Answer<O>>,
    /// Whether [`Core::stop`](super::Core::stop) is complete.
    pub has_stopped: bool,
}

impl<O> Default for Work<O> {
    fn default() -> Self {
        Self {
            writes: Vec::new(),
            tasks: Vec::new(),
            reads: Vec::new(),
            long_jobs: Vec::new(),
            short_jobs: Vec::new(),
            frames: Vec::new(),
            answers: Vec::new(),
            has_stopped: false,
        }
    }
}
