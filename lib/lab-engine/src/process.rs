//! The interface of a process: it takes one step at a time.
//!
//! A process does no I/O. Each step gets an input and returns effects. The engine provides the time, the disk and the
//! random numbers. So a step is a function of a state and an input, as in the paper of Fischer, Lynch and Paterson.
//!
//! # Crashes
//!
//! A crash discards the process. After a restart it has only what it wrote to its disk with [`Out::persist`].
//!
//! A step is atomic: its messages are sent after all of its writes are durable. So the order of writes and messages
//! within a step does not matter. What matters is that a process writes its promises in the same step in which it sends
//! them, or earlier. A protocol that needs asynchronous writes sets a timer, and persists when the timer expires. The
//! Raft adapter does that.

use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::rng::Rng;

/// The id of a process, from 0.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct NodeId(pub usize);

impl NodeId {
    /// The first `n` ids.
    pub fn all(n: usize) -> impl DoubleEndedIterator<Item = Self> + Clone {
        (0..n).map(Self)
    }
}

impl Display for NodeId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "n{}", self.0)
    }
}

/// The id of a client's request. Requests are numbered in the order in which clients send them.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct RequestId(pub u64);

impl Display for RequestId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "r{}", self.0)
    }
}

/// The time that a process can read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Now {
    /// The process's monotonic clock. It continues to run during a crash, and may be too fast or too slow.
    pub local: Duration,
    /// The process's wall clock: `local` plus an error. It may jump.
    pub wall: Duration,
}

/// An event at a process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input<M, T, R> {
    /// The first step of a process.
    Start,
    /// The first step after a crash. If the disk was lost, the process finds it in its initial state.
    Restart,
    /// A message has arrived.
    Message {
        /// The sender. It cannot be forged.
        from: NodeId,
        /// The message.
        message: M,
    },
    /// A timer has expired.
    Timer(T),
    /// A client has sent a request.
    Request {
        /// The id for the response.
        id: RequestId,
        /// The request.
        request: R,
    },
}

/// An action of a process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect<M, T, O> {
    /// Sends a message. A process may send messages to itself. They arrive immediately and are never lost.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: M,
    },
    /// Sets a timer. If a timer with this name is running, it is replaced.
    Set {
        /// The name of the timer.
        timer: T,
        /// The time until it expires, measured by the process's own clock.
        after: Duration,
    },
    /// Stops a timer, if it is running.
    Cancel(T),
    /// The process wrote to its disk.
    Persist,
    /// The process reached a final result: it decided or learned a value, or applied an entry.
    Decide(O),
    /// Responds to a client.
    Reply {
        /// The id of the request.
        id: RequestId,
        /// The response.
        output: O,
    },
    /// Explains a step to the readers of the story.
    Note(String),
}

/// A process of a protocol.
pub trait Process: Debug {
    /// A message between processes. Its text uses the terms of the paper.
    type Message: Clone + Debug + Display + Eq + Hash;
    /// The names of timers.
    type Timer: Copy + Debug + Ord + Hash;
    /// A client's request.
    type Request: Clone + Debug + Display + Eq + Hash;
    /// A decision, or the response to a request.
    type Output: Clone + Debug + Display + Eq + Hash;
    /// The contents of the disk.
    type Disk: Clone + Debug;

    /// Takes one step. A step is atomic: a process never crashes in the middle of it.
    fn step(&mut self, now: Now, input: InputOf<Self>, out: &mut Out<'_, Self>);

    /// The purpose of a timer, in the terms of the protocol: `election timeout`.
    fn timer(timer: &Self::Timer) -> String;

    /// Describes a decision, as a verb and its object.
    fn decides(output: &Self::Output) -> String {
        format!("decides {output}")
    }

    /// Whether a response means that the request was executed. This is not so if the request was refused, or if
    /// something else was decided instead.
    fn is_done(_request: &Self::Request, _answer: &Self::Output) -> bool {
        true
    }

    /// The type of a message. Messages are counted by type.
    fn kind(message: &Self::Message) -> &'static str;
}

/// The input of a process.
pub type InputOf<P> =
    Input<<P as Process>::Message, <P as Process>::Timer, <P as Process>::Request>;

/// The effect of a process.
pub type EffectOf<P> =
    Effect<<P as Process>::Message, <P as Process>::Timer, <P as Process>::Output>;

/// Collects the effects of a step, and gives the process access to its disk and its random numbers.
#[derive(Debug)]
pub struct Out<'a, P: Process + ?Sized> {
    disk: &'a mut P::Disk,
    rng: &'a mut Rng,
    effects: Vec<EffectOf<P>>,
    with_notes: bool,
}

impl<'a, P: Process + ?Sized> Out<'a, P> {
    /// For tests that call a process directly. Notes are kept only if `with_notes` is true.
    pub fn new(disk: &'a mut P::Disk, rng: &'a mut Rng, with_notes: bool) -> Self {
        Self { disk, rng, effects: Vec::new(), with_notes }
    }

    /// The effects, in the order in which the process requested them.
    #[must_use]
    pub fn into_effects(self) -> Vec<EffectOf<P>> {
        self.effects
    }

    /// Lets a process that is part of this one take a step with the same disk. The caller must execute the returned effects.
    pub fn step_part<Q: Process<Disk = P::Disk>>(
        &mut self,
        part: &mut Q,
        now: Now,
        input: InputOf<Q>,
    ) -> Vec<EffectOf<Q>> {
        let mut out = Out::new(self.disk, self.rng, self.with_notes);
        part.step(now, input, &mut out);
        out.into_effects()
    }

    /// Sends a message.
    pub fn send(&mut self, to: NodeId, message: P::Message) {
        self.effects.push(Effect::Send { to, message });
    }

    /// Sends a message to each of these processes.
    pub fn send_all(&mut self, to: impl IntoIterator<Item = NodeId>, message: &P::Message) {
        for to in to {
            self.send(to, message.clone());
        }
    }

    /// Sets a timer. If a timer with this name is running, it is replaced.
    pub fn set(&mut self, timer: P::Timer, after: Duration) {
        self.effects.push(Effect::Set { timer, after });
    }

    /// Stops a timer, if it is running.
    pub fn cancel(&mut self, timer: P::Timer) {
        self.effects.push(Effect::Cancel(timer));
    }

    /// Writes to the disk. The write is durable when the call returns.
    pub fn persist(&mut self, write: impl FnOnce(&mut P::Disk)) {
        write(self.disk);
        self.effects.push(Effect::Persist);
    }

    /// The contents of the disk.
    #[must_use]
    pub fn disk(&self) -> &P::Disk {
        self.disk
    }

    /// Announces a final result.
    pub fn decide(&mut self, output: P::Output) {
        self.effects.push(Effect::Decide(output));
    }

    /// Responds to a client.
    pub fn reply(&mut self, id: RequestId, output: P::Output) {
        self.effects.push(Effect::Reply { id, output });
    }

    /// Explains the step to the readers of the story. Notes do not affect a run, so the text is only created if it is
    /// shown.
    pub fn note(&mut self, note: impl FnOnce() -> String) {
        if self.with_notes {
            self.effects.push(Effect::Note(note()));
        }
    }

    /// The process's random numbers, for example for jitter and coin flips.
    pub fn rng(&mut self) -> &mut Rng {
        self.rng
    }
}
