//! Wraps the tested state machine, and reports each of its calls. Commands, outputs and states are compared by their debug texts.

use std::cell::RefCell;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

use driver::{Bytes, Encoding as _, Raw, Snapshot, StateMachine};
use lab_engine::process::RequestId;

use crate::{Rng, Workload};

/// A command and its effect.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Applied {
    pub(crate) command: Bytes,
    pub(crate) text: String,
    pub(crate) output: String,
    pub(crate) state: String,
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "applies {}, returns {}, and has the state {}",
            self.text, self.output, self.state
        )
    }
}

pub(crate) fn apply<M: Workload>(
    machine: &mut M,
    index: u64,
    command: &Bytes,
) -> io::Result<Applied> {
    let decoded: M::Command = M::Encoding::decode(command.clone())?;
    let text = format!("{decoded:?}");
    let output = format!("{:?}", machine.apply(index, decoded)?);
    Ok(Applied { command: command.clone(), text, output, state: state_of(machine) })
}

pub(crate) fn state_of(machine: &impl Workload) -> String {
    format!("{:?}", machine.observe())
}

/// A state, with the index of its last `apply` or `restore`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct StateAt {
    pub(crate) index: u64,
    pub(crate) state: String,
}

/// What a replica has done or answered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Output {
    /// `previous` is the index of the state before.
    Applied {
        id: RequestId,
        index: u64,
        previous: u64,
        applied: Applied,
    },
    Restored(StateAt),
    FoundOnDisk(StateAt),
    Stopped(String),
    Returned(String),
    Read(StateAt),
    Session(u64),
    Done,
    NoEffect(String),
    Unknown(String),
    AppliedBefore,
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Applied { id, index, applied, .. } => {
                write!(f, "{applied} ({id}, index {index})")
            }
            Self::Restored(StateAt { index, state }) => {
                write!(f, "restores the state at index {index} as {state}")
            }
            Self::FoundOnDisk(StateAt { index, state }) => {
                write!(f, "starts with the index {index} and the state {state}")
            }
            Self::Stopped(error) => write!(f, "stops: {error}"),
            Self::Returned(text) => f.write_str(text),
            Self::Read(StateAt { index, state }) => write!(f, "{state} at index {index}"),
            Self::Session(id) => write!(f, "session {id:x}"),
            Self::Done => f.write_str("done"),
            Self::NoEffect(reason) => write!(f, "no effect ({reason})"),
            Self::Unknown(reason) => write!(f, "unknown effect ({reason})"),
            Self::AppliedBefore => f.write_str("applied, but the output is lost"),
        }
    }
}

/// A state machine that outlives its process, because it may be on disk.
#[derive(Default)]
pub(crate) struct Lasting<M>(Arc<Mutex<M>>);

impl<M> Clone for Lasting<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<M: Workload> Lasting<M> {
    pub(crate) fn crash(&self, rng: &mut Rng) {
        let mut machine = self.get();
        *machine = std::mem::take(&mut *machine).crash(rng);
    }

    fn get(&self) -> MutexGuard<'_, M> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Puts the id of a request before its command.
pub(crate) fn with_id(id: RequestId, command: &[u8]) -> Bytes {
    [&id.0.to_be_bytes(), command].concat().into()
}

pub(crate) struct Observed<M> {
    machine: Lasting<M>,
    /// `None` until the driver has restored the state, or has asked for its index.
    index: Option<u64>,
    notifications: RefCell<Vec<Output>>,
}

impl<M: Workload> Observed<M> {
    pub(crate) fn new(machine: Lasting<M>) -> Self {
        Self { machine, index: None, notifications: RefCell::default() }
    }

    pub(crate) fn take_notifications(&self) -> Vec<Output> {
        self.notifications.take()
    }

    pub(crate) fn state(&self) -> StateAt {
        StateAt { index: self.index.unwrap_or(0), state: state_of(&*self.machine.get()) }
    }
}

impl<M: Workload> StateMachine for Observed<M> {
    type Command = Bytes;
    type Output = String;
    type Encoding = Raw;

    fn apply(&mut self, index: u64, mut command: Bytes) -> io::Result<String> {
        let id = RequestId(Raw::decode(command.split_to(size_of::<u64>()))?);
        let applied = apply(&mut *self.machine.get(), index, &command)?;
        let output = applied.output.clone();
        let previous = self.index.replace(index).unwrap_or(0);
        self.notifications.get_mut().push(Output::Applied { id, index, previous, applied });
        Ok(output)
    }

    fn snapshot(&self) -> io::Result<Snapshot> {
        self.machine.get().snapshot()
    }

    fn restore(&mut self, index: u64, snapshot: &mut dyn io::Read) -> io::Result<()> {
        self.machine.get().restore(index, snapshot)?;
        self.index = Some(index);
        self.notifications.borrow_mut().push(Output::Restored(self.state()));
        Ok(())
    }

    fn sync(&mut self) -> io::Result<Option<u64>> {
        let stored = self.machine.get().sync()?;
        if self.index.is_none() && stored.is_some() {
            self.index = stored;
            self.notifications.borrow_mut().push(Output::FoundOnDisk(self.state()));
        }
        Ok(stored)
    }
}
