//! Runs the core of the driver as a process of the simulation.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;
use std::{fmt, io};

use driver::core::{Core, Request, Write, Written, first_snapshot};
use driver::raft::{Entry, HardState};
use driver::{Bytes, Config, Error, Log, Snapshot, StateMachine, Status, Stored};
use lab_engine::process::{Input, InputOf, NodeId, Now, Out, Process, RequestId};

use crate::Workload;

pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_millis(100);
pub(crate) const FOUNDERS: u64 = 3;

/// What a replica has done or answered. Outputs and states are their debug texts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Output {
    /// `count` is the number of commands in the state.
    Applied {
        id: RequestId,
        count: u64,
        output: String,
        state: String,
    },
    Restored {
        count: u64,
        state: String,
    },
    Stopped(String),
    /// The output of a command, or else the state.
    Done(String),
    NoEffect,
    Unknown,
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Applied { id, output, state, .. } => {
                write!(f, "applies {id}, returns {output}, and has the state {state}")
            }
            Self::Restored { count, state } => {
                write!(f, "restores the state after {count} commands as {state}")
            }
            Self::Stopped(error) => write!(f, "stops: {error}"),
            Self::Done(text) => f.write_str(text),
            Self::NoEffect => f.write_str("no effect"),
            Self::Unknown => f.write_str("unknown effect"),
        }
    }
}

/// A frame or a request, which the story prints.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Shown<T>(pub(crate) T);

impl fmt::Display for Shown<Bytes> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a frame")
    }
}

impl fmt::Display for Shown<Request> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

/// Reports every call of a state machine. Each command begins with the id of its request, and each snapshot with the count.
struct Observed<M> {
    machine: M,
    count: u64,
    news: RefCell<Vec<Output>>,
}

fn split_number(bytes: &[u8]) -> (u64, &[u8]) {
    let (number, rest) = bytes.split_first_chunk().expect("this module has added the number");
    (u64::from_be_bytes(*number), rest)
}

pub(crate) fn state_of(machine: &impl Workload) -> String {
    format!("{:?}", machine.observe())
}

impl<M: Workload> StateMachine for Observed<M> {
    type Output = String;

    fn apply(&mut self, command: &[u8]) -> String {
        let (id, command) = split_number(command);
        let output = format!("{:?}", self.machine.apply(command));
        self.count += 1;
        self.news.get_mut().push(Output::Applied {
            id: RequestId(id),
            count: self.count,
            output: output.clone(),
            state: state_of(&self.machine),
        });
        output
    }

    fn snapshot(&self) -> io::Result<Vec<u8>> {
        Ok([&self.count.to_be_bytes()[..], &self.machine.snapshot()?].concat())
    }

    fn restore(&mut self, snapshot: &[u8]) -> io::Result<()> {
        let (count, snapshot) = split_number(snapshot);
        self.machine.restore(snapshot)?;
        self.count = count;
        self.news.get_mut().push(Output::Restored { count, state: state_of(&self.machine) });
        Ok(())
    }
}

/// A log in memory that keeps all states in which a crash may leave it.
pub(crate) struct States {
    pub(crate) earlier: Vec<Stored>,
    pub(crate) now: Stored,
}

impl States {
    pub(crate) fn new(now: Stored) -> Self {
        Self { earlier: Vec::new(), now }
    }

    pub(crate) fn change(&mut self) -> &mut Stored {
        self.earlier.push(self.now.clone());
        &mut self.now
    }
}

impl Log for States {
    fn load(&mut self) -> io::Result<Stored> {
        Ok(self.now.clone())
    }

    fn append(&mut self, hard_state: Option<HardState>, entries: &[Entry]) -> io::Result<()> {
        self.change().append(hard_state, entries);
        Ok(())
    }

    fn save_snapshot(&mut self, snapshot: &Snapshot) -> io::Result<()> {
        self.change().save_snapshot(snapshot);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Timer {
    Deadline,
    Synced,
}

/// The process `n0` is replica 1, with the address `0`.
pub(crate) struct Server<M: Workload> {
    node: NodeId,
    /// The core, and the time of its start.
    core: Option<(Core<Observed<M>>, Duration)>,
    requests: BTreeMap<u64, RequestId>,
    queued: Vec<Write>,
    syncing: Option<(Stored, Written)>,
}

impl<M: Workload> fmt::Debug for Server<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.status().fmt(f)
    }
}

impl<M: Workload> Process for Server<M> {
    type Message = Shown<Bytes>;
    type Timer = Timer;
    type Request = Shown<Request>;
    type Output = Output;
    type Disk = Stored;

    fn step(&mut self, now: Now, input: InputOf<Self>, out: &mut Out<'_, Self>) {
        if let Err(error) = self.turn(now.local, input, out).and_then(|()| self.write(out)) {
            out.decide(Output::Stopped(error.to_string()));
        }
    }

    fn timer(timer: &Timer) -> String {
        format!("{timer:?}").to_lowercase()
    }

    fn decides(output: &Output) -> String {
        output.to_string()
    }

    fn kind(_: &Shown<Bytes>) -> &'static str {
        "frame"
    }
}

impl<M: Workload> Server<M> {
    pub(crate) fn new(node: NodeId) -> Self {
        Self { node, core: None, requests: BTreeMap::new(), queued: Vec::new(), syncing: None }
    }

    pub(crate) fn status(&self) -> Option<Status> {
        self.core.as_ref().map(|(core, _)| core.status())
    }

    fn open(node: NodeId, out: &mut Out<'_, Self>) -> io::Result<Core<Observed<M>>> {
        let mut config = Config::new(node.0 as u64 + 1, node.0.to_string());
        (config.election_timeout, config.request_timeout) =
            (ELECTION_TIMEOUT, 7 * ELECTION_TIMEOUT);
        config.snapshot_after_bytes = 1 << out.rng().below(12);
        config.apply_bytes_max = 1 << out.rng().below(14);
        config.catch_up_bytes_max = 1 << out.rng().below(20);
        // A snapshot has a few chunks.
        let largest: usize = (0..8).map(|_| M::command(out.rng()).len()).sum();
        config.snapshot_chunk_bytes = (16 + largest + M::default().snapshot()?.len()).min(1 << 20);
        let (mut log, machine) = (
            States::new(out.disk().clone()),
            Observed { machine: M::default(), count: 0, news: RefCell::default() },
        );
        if config.id <= FOUNDERS && log.now == Stored::default() {
            let voters = (0..FOUNDERS).map(|node| (node + 1, node.to_string())).collect();
            log.save_snapshot(&first_snapshot(NonZeroU64::MIN, voters, &machine)?)?;
        }
        let core = Core::open(config, out.rng().draw(), &mut log, machine)?;
        out.persist(|disk| *disk = log.now);
        Ok(core)
    }

    fn turn(
        &mut self,
        now: Duration,
        input: InputOf<Self>,
        out: &mut Out<'_, Self>,
    ) -> io::Result<()> {
        let (core, began) = match &mut self.core {
            Some(started) => started,
            empty => empty.insert((Self::open(self.node, out)?, now)),
        };
        let now = now.saturating_sub(*began);
        core.advance_to(now);
        match input {
            Input::Start | Input::Restart | Input::Timer(Timer::Deadline) => {}
            Input::Message { message, .. } => core.receive(message.0)?,
            Input::Request { id, request: Shown(mut request) } => {
                if let Request::Propose(command) = &mut request {
                    *command = [&id.0.to_be_bytes()[..], command].concat().into();
                }
                let number = self.requests.len() as u64;
                self.requests.insert(number, id);
                core.request(number, request)?;
            }
            Input::Timer(Timer::Synced) => {
                let (stored, written) = self.syncing.take().expect("a write has set the timer");
                out.persist(|disk| *disk = stored);
                core.written(written)?;
            }
        }
        let work = core.flush()?;
        core.machine().news.take().into_iter().for_each(|output| out.decide(output));
        self.queued.extend(work.writes);
        for (address, frame) in work.frames {
            out.send(NodeId(address.parse().map_err(io::Error::other)?), Shown(frame));
        }
        for (number, result) in work.answers {
            let output = match result {
                Ok(output) => {
                    Output::Done(output.unwrap_or_else(|| state_of(&core.machine().machine)))
                }
                Err(Error::NoEffect(_)) => Output::NoEffect,
                Err(Error::Unknown(_)) => Output::Unknown,
            };
            out.reply(self.requests[&number], output);
        }
        out.set(
            Timer::Deadline,
            core.next_deadline().saturating_sub(now) + Duration::from_micros(2),
        );
        Ok(())
    }

    /// Begins the queued writes. Until their sync ends, the disk has any prefix of them.
    fn write(&mut self, out: &mut Out<'_, Self>) -> io::Result<()> {
        if self.syncing.is_none() && !self.queued.is_empty() {
            let mut log = States::new(out.disk().clone());
            let written = Write::execute(std::mem::take(&mut self.queued), &mut log)?;
            let kept =
                log.earlier.get(out.rng().index(log.earlier.len() + 1)).unwrap_or(&log.now).clone();
            out.persist(|disk| *disk = kept);
            let takes = Duration::from_micros(100 << out.rng().below(9));
            out.set(Timer::Synced, takes);
            self.syncing = Some((log.now, written));
        }
        Ok(())
    }
}
