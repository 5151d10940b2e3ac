//! Runs the driver as a process of the simulation. A timer stands for each of its threads, so they finish in any order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;
use std::time::Duration;
use std::{fmt, io};

use driver::core::{
    Applier, Core, Files, Job, Reply, Request, Task, Write, Written, describe, first_checkpoint,
};
use driver::{Bytes, Config, Error, Status, Stored};
use lab_engine::process::{Input, InputOf, NodeId, Now, Out, Process, RequestId};

use crate::clients::Call;
use crate::log::States;
use crate::observed::{Lasting, Observed, Output, StateAt, with_id};
use crate::{Rng, SimDisk, Workload};

pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_millis(100);
pub(crate) const INITIAL_MEMBERS: u64 = 3;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Frame(Bytes);

impl fmt::Display for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, fields) = describe(self.0.clone());
        write!(f, "{name} {fields}")
    }
}

/// What survives a crash.
pub(crate) struct Disks<M> {
    log: Stored,
    snapshots: SimDisk,
    machine: Lasting<M>,
}

impl<M: Workload> Disks<M> {
    pub(crate) fn new(node: NodeId, seed: u64) -> Self {
        let mut log = Stored::default();
        if (node.0 as u64) < INITIAL_MEMBERS {
            let voters = (0..INITIAL_MEMBERS).map(|node| (node + 1, format!("n{node}"))).collect();
            log.save_checkpoint(&first_checkpoint(NonZeroU64::MIN, voters));
        }
        Self { log, snapshots: SimDisk::new(seed ^ node.0 as u64), machine: Lasting::default() }
    }
}

impl<M> Clone for Disks<M> {
    fn clone(&self) -> Self {
        Self {
            log: self.log.clone(),
            snapshots: self.snapshots.clone(),
            machine: self.machine.clone(),
        }
    }
}

impl<M> fmt::Debug for Disks<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.log.fmt(f)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Thread {
    Core,
    Log,
    Machine,
    LongJobs,
    ShortJobs,
}

/// The process `n0` is replica 1, with the address `n0`.
pub(crate) struct Server<M: Workload> {
    node: NodeId,
    running: Option<Running<M>>,
}

impl<M: Workload> Server<M> {
    pub(crate) fn new(node: NodeId) -> Self {
        Self { node, running: None }
    }

    pub(crate) fn status(&self) -> Option<Status> {
        self.running.as_ref().map(|running| running.core.status())
    }

    fn turn(
        &mut self,
        now: Duration,
        input: InputOf<Self>,
        out: &mut Out<'_, Self>,
    ) -> io::Result<()> {
        let running = match &mut self.running {
            Some(running) => running,
            empty => empty.insert(Running::start(self.node, now, input == Input::Restart, out)?),
        };
        let now = now.saturating_sub(running.began);
        running.core.advance_to(now);
        let result = running.take(input, out);
        for notification in running.applier.machine().take_notifications() {
            out.decide(notification);
        }
        result?;
        running.flush(out)?;
        running.wake_threads(out)?;
        // The clock of this process may drift, and is rounded to microseconds.
        out.set(
            Thread::Core,
            running.core.next_deadline().saturating_sub(now) + Duration::from_micros(2),
        );
        Ok(())
    }
}

impl<M: Workload> fmt::Debug for Server<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.status().fmt(f)
    }
}

impl<M: Workload> Process for Server<M> {
    type Message = Frame;
    type Timer = Thread;
    type Request = Call;
    type Output = Output;
    type Disk = Disks<M>;

    fn step(&mut self, now: Now, input: InputOf<Self>, out: &mut Out<'_, Self>) {
        if let Err(error) = self.turn(now.local, input, out) {
            out.decide(Output::Stopped(error.to_string()));
        }
    }

    fn timer(thread: &Thread) -> String {
        let name = match thread {
            Thread::Core => "tick",
            Thread::Log => "sync of the log",
            Thread::Machine => "work of the state machine",
            Thread::LongJobs => "writing of a snapshot",
            Thread::ShortJobs => "work on the files of snapshots",
        };
        name.to_owned()
    }

    fn decides(output: &Output) -> String {
        output.to_string()
    }

    fn kind(frame: &Frame) -> &'static str {
        let (name, _) = describe(frame.0.clone());
        name
    }
}

struct Running<M: Workload> {
    began: Duration,
    core: Core<String>,
    applier: Applier<Observed<M>, SimDisk>,
    files: Files<SimDisk>,
    /// The requests by their ids in the core, and what the served reads have seen.
    requests: BTreeMap<u64, RequestId>,
    served: BTreeMap<u64, StateAt>,
    busy: BTreeSet<Thread>,
    writes: Vec<Write>,
    /// The log after the sync that is under way.
    syncing: Option<(Stored, Written)>,
    tasks: VecDeque<Task>,
    reads: Vec<u64>,
    long_jobs: Vec<Job>,
    short_jobs: Vec<Job>,
}

/// Draws settings whose limits a short run can reach.
fn config<M: Workload>(node: NodeId, rng: &mut Rng) -> io::Result<Config> {
    let mut config = Config::new(node.0 as u64 + 1, node.to_string());
    config.election_timeout = ELECTION_TIMEOUT;
    config.request_timeout = 7 * ELECTION_TIMEOUT;
    config.checkpoint_after_bytes = 1 << rng.below(12);
    config.apply_bytes_max = 1 << rng.below(14);
    config.catch_up_bytes_max = 1 << rng.below(20);
    config.sessions_max = 4 << rng.below(4);
    config.session_bytes_max = 1 << rng.below(20);
    // A snapshot has a few chunks.
    let mut first = Vec::new();
    M::default().snapshot()?.write_to(&mut first)?;
    let commands: usize = (0..16).map(|_| format!("{:?}", M::command(rng)).len()).sum();
    config.snapshot_chunk_bytes = (64 + first.len() + commands).min(1 << 20);
    Ok(config)
}

impl<M: Workload> Running<M> {
    fn start(
        node: NodeId,
        now: Duration,
        has_crashed: bool,
        out: &mut Out<'_, Server<M>>,
    ) -> io::Result<Self> {
        let Disks { log, snapshots, machine } = out.disk().clone();
        if has_crashed {
            snapshots.crash();
            machine.crash(out.rng());
        }
        let files = Files::open(snapshots, "/snapshots".as_ref())?;
        let config = config::<M>(node, out.rng())?;
        let (core, applier) = Core::open(
            config,
            out.rng().draw(),
            &mut States::new(log),
            &files,
            Observed::new(machine),
        )?;
        Ok(Self {
            began: now,
            core,
            applier,
            files,
            requests: BTreeMap::new(),
            served: BTreeMap::new(),
            busy: BTreeSet::new(),
            writes: Vec::new(),
            syncing: None,
            tasks: VecDeque::new(),
            reads: Vec::new(),
            long_jobs: Vec::new(),
            short_jobs: Vec::new(),
        })
    }

    fn take(&mut self, input: InputOf<Server<M>>, out: &mut Out<'_, Server<M>>) -> io::Result<()> {
        match input {
            Input::Start | Input::Restart => {}
            Input::Message { message: Frame(frame), .. } => self.core.receive(frame)?,
            Input::Request { id, request: call } => {
                out.note(|| format!("{id} is: {call}"));
                let mut request = call.request;
                if let Request::Propose(command) | Request::ProposeOnce(_, command) = &mut request {
                    *command = with_id(id, command);
                }
                let number = self.requests.len() as u64;
                self.requests.insert(number, id);
                self.core.request(number, request);
            }
            Input::Timer(thread) => self.finish(thread, out)?,
        }
        Ok(())
    }

    fn finish(&mut self, thread: Thread, out: &mut Out<'_, Server<M>>) -> io::Result<()> {
        self.busy.remove(&thread);
        match thread {
            Thread::Core => {}
            Thread::Log => {
                let (log, written) = self.syncing.take().expect("a write has set the timer");
                out.persist(|disks| disks.log = log);
                self.core.on_written(written)?;
            }
            Thread::Machine => {
                for id in self.reads.drain(..) {
                    self.served.insert(id, self.applier.machine().state());
                    self.core.on_read(id);
                }
                while let Some(task) = self.tasks.pop_front() {
                    self.core.on_task(self.applier.execute(task)?)?;
                    if out.rng().chance(200) {
                        break;
                    }
                }
            }
            Thread::LongJobs | Thread::ShortJobs => {
                let jobs = if thread == Thread::LongJobs {
                    &mut self.long_jobs
                } else {
                    &mut self.short_jobs
                };
                for job in jobs.drain(..) {
                    self.core.on_job(self.files.execute(job))?;
                }
            }
        }
        Ok(())
    }

    fn flush(&mut self, out: &mut Out<'_, Server<M>>) -> io::Result<()> {
        let work = self.core.flush()?;
        self.writes.extend(work.writes);
        self.tasks.extend(work.tasks);
        self.reads.extend(work.reads);
        self.long_jobs.extend(work.long_jobs);
        self.short_jobs.extend(work.short_jobs);
        for (address, frame) in work.frames {
            let node = address.trim_start_matches('n').parse().map_err(io::Error::other)?;
            out.send(NodeId(node), Frame(frame));
        }
        for (number, result) in work.answers {
            let output = match result {
                Ok(Reply::Output(output)) => Output::Returned(output),
                Ok(Reply::Session(id)) => Output::Session(id),
                Ok(Reply::Done) => self.served.remove(&number).map_or(Output::Done, Output::Read),
                Err(Error::NoEffect(reason)) => Output::NoEffect(reason.to_string()),
                Err(Error::Unknown(reason)) => Output::Unknown(reason.to_string()),
                Err(Error::OutputLost) => Output::AppliedBefore,
            };
            out.reply(self.requests[&number], output);
        }
        Ok(())
    }

    fn wake_threads(&mut self, out: &mut Out<'_, Server<M>>) -> io::Result<()> {
        if self.syncing.is_none() && !self.writes.is_empty() {
            // Until the sync ends, the disk has any prefix of the writes.
            let mut log = States::new(out.disk().log.clone());
            let written = Write::execute(std::mem::take(&mut self.writes), &mut log)?;
            let kept =
                log.earlier.get(out.rng().index(log.earlier.len() + 1)).unwrap_or(&log.now).clone();
            out.persist(|disks| disks.log = kept);
            self.syncing = Some((log.now, written));
        }
        // Most work takes up to a few milliseconds. Some of the state machine's takes longer than an election.
        let slow = if out.rng().chance(30) { 12 } else { 6 };
        for (thread, has_work, doublings) in [
            (Thread::Log, self.syncing.is_some(), 9),
            (Thread::Machine, !self.tasks.is_empty() || !self.reads.is_empty(), slow),
            (Thread::LongJobs, !self.long_jobs.is_empty(), 11),
            (Thread::ShortJobs, !self.short_jobs.is_empty(), 5),
        ] {
            if has_work && self.busy.insert(thread) {
                let takes = Duration::from_micros(100 << out.rng().below(doublings));
                out.set(thread, takes);
            }
        }
        Ok(())
    }
}
