//! A group of cores on simulated disks. Each round delivers all frames and completes all work.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read};
use std::time::Duration;

use quorate_raft_driver::core::{
    Applier, Core, Files, Job, Reply, Request, Task, Work, Write, describe,
};
use quorate_raft_driver::{
    Bytes, Config, Encoding as _, Error, FileLog, Raw, Snapshot, StateMachine, Status,
};
use vfs::{Disk as _, SimDisk};

const ROUND: Duration = Duration::from_millis(20);

pub(crate) type Answer = Result<Reply<u64>, Error>;

/// Counts its commands. Its snapshot has 50 chunks.
struct Counter(u64);

impl StateMachine for Counter {
    type Command = Bytes;
    type Output = u64;
    type Encoding = Raw;

    fn apply(&mut self, _: u64, _: Bytes) -> io::Result<u64> {
        self.0 += 1;
        Ok(self.0)
    }

    fn snapshot(&self) -> io::Result<Snapshot> {
        Ok(Raw::encode(&self.0)?.repeat(600).into())
    }

    fn restore(&mut self, _: u64, snapshot: &mut dyn Read) -> io::Result<()> {
        let mut count = [0; 8];
        snapshot.read_exact(&mut count)?;
        self.0 = u64::from_be_bytes(count);
        Ok(())
    }
}

struct Running {
    core: Core<u64>,
    applier: Applier<Counter, SimDisk>,
    log: FileLog<SimDisk>,
    files: Files<SimDisk>,
    tasks: Vec<Task>,
    long_jobs: Vec<Job>,
}

#[derive(Default)]
pub(crate) struct Group {
    replicas: BTreeMap<u64, Running>,
    log_disks: BTreeMap<u64, SimDisk>,
    pub(crate) snapshot_disks: BTreeMap<u64, SimDisk>,
    now: Duration,
    requests: u64,
    pub(crate) answers: BTreeMap<u64, Answer>,
    /// Changes the settings of the next starts.
    pub(crate) settings: Option<fn(&mut Config)>,
    /// The replica whose log hangs forever.
    pub(crate) hanging: Option<u64>,
    /// The replicas whose state machine, and whose writing of snapshots, pause.
    pub(crate) slow_machine: Option<u64>,
    pub(crate) slow_snapshots: Option<u64>,
    /// The replica that exchanges no frames.
    pub(crate) isolated: Option<u64>,
    /// The replica that gets a large command in each round.
    pub(crate) busy: Option<u64>,
    /// The senders and receivers between which frames are lost.
    pub(crate) cut: Vec<(u64, u64)>,
    /// The delay of all frames to replica 4, and those under way with their times of arrival.
    pub(crate) delay: Duration,
    delayed: VecDeque<(Duration, Bytes)>,
    /// How often each kind of message was sent.
    pub(crate) sent: BTreeMap<&'static str, u32>,
}

impl Group {
    /// Also returns the leader and its two followers. Replicas 4 and 5 are running with empty logs.
    pub(crate) fn start() -> (Self, [u64; 3]) {
        let mut group = Self::default();
        for id in 1..=5 {
            group.lose_disk(id);
            group.restart(id);
        }
        group.call(1, Request::Bootstrap).unwrap();
        for id in [2, 3] {
            group.add(1, id).unwrap();
        }
        group.rounds(20);
        (group, [1, 2, 3])
    }

    pub(crate) fn add_learner(&mut self, through: u64, id: u64) -> Answer {
        self.call(through, Request::AddLearner(id, id.to_string()))
    }

    pub(crate) fn add(&mut self, through: u64, id: u64) -> Answer {
        self.add_learner(through, id)?;
        self.call(through, Request::Promote(id))
    }

    pub(crate) fn propose(&mut self, through: u64) -> Answer {
        self.call(through, Request::Propose("x".into()))
    }

    pub(crate) fn kill(&mut self, id: u64) {
        self.replicas.remove(&id);
        self.log_disks[&id].crash();
        self.snapshot_disks[&id].crash();
    }

    pub(crate) fn lose_disk(&mut self, id: u64) {
        self.replicas.remove(&id);
        self.log_disks.insert(id, SimDisk::new(id));
        self.snapshot_disks.insert(id, SimDisk::new(id));
    }

    /// Kills a replica and starts it. Its clock then jumps to that of the group.
    pub(crate) fn restart(&mut self, id: u64) {
        self.kill(id);
        let mut config = Config::new(id, id.to_string());
        config.checkpoint_after_bytes = 1;
        config.snapshot_chunk_bytes = 100;
        if let Some(change) = self.settings {
            change(&mut config);
        }
        let mut log =
            FileLog::open_on(self.log_disks[&id].clone(), "/data".as_ref(), id, 16_384).unwrap();
        let files = Files::open(self.snapshot_disks[&id].clone(), "/data".as_ref()).unwrap();
        self.requests += 1;
        let (core, applier) =
            Core::open(config, self.requests << 20, &mut log, &files, Counter(0)).unwrap();
        self.replicas.insert(
            id,
            Running { core, applier, log, files, tasks: Vec::new(), long_jobs: Vec::new() },
        );
        self.round();
    }

    pub(crate) fn status(&self, id: u64) -> Status {
        self.replicas[&id].core.status()
    }

    pub(crate) fn has_problem(&self, id: u64, text: &str) -> bool {
        self.status(id).problems.iter().any(|problem| problem.contains(text))
    }

    pub(crate) fn snapshot_files(&self, id: u64) -> usize {
        self.snapshot_disks[&id].list("/data".as_ref()).unwrap().len()
    }

    pub(crate) fn send(&mut self, id: u64, request: Request) -> u64 {
        self.requests += 1;
        self.replicas.get_mut(&id).unwrap().core.request(self.requests, request);
        self.requests
    }

    pub(crate) fn round(&mut self) {
        self.now += ROUND;
        if let Some(id) = self.busy {
            self.send(id, Request::Propose(vec![0; 500].into()));
        }
        let mut sent = Vec::new();
        for (&id, replica) in &mut self.replicas {
            let core = &mut replica.core;
            core.advance_to(self.now);
            let Work { writes, tasks, reads, long_jobs, mut short_jobs, frames, answers, .. } =
                core.flush().unwrap();
            self.answers.extend(answers);
            replica.tasks.extend(tasks);
            replica.long_jobs.extend(long_jobs);
            for (to, frame) in frames {
                let to = to.parse().unwrap();
                *self.sent.entry(describe(frame.clone()).0).or_default() += 1;
                match to {
                    _ if self.isolated == Some(id) || self.cut.contains(&(id, to)) => {}
                    4 => self.delayed.push_back((self.now + self.delay, frame)),
                    _ => sent.push((to, frame)),
                }
            }
            if self.hanging != Some(id) && !writes.is_empty() {
                core.on_written(Write::execute(writes, &mut replica.log).unwrap()).unwrap();
            }
            if self.slow_machine != Some(id) {
                for task in replica.tasks.drain(..) {
                    core.on_task(replica.applier.execute(task).unwrap()).unwrap();
                }
                for read in reads {
                    core.on_read(read);
                }
            }
            if self.slow_snapshots != Some(id) {
                short_jobs.append(&mut replica.long_jobs);
            }
            for job in short_jobs {
                core.on_job(replica.files.execute(job)).unwrap();
            }
        }
        let arrived = self.delayed.partition_point(|(at, _)| *at <= self.now);
        sent.extend(self.delayed.drain(..arrived).map(|(_, frame)| (4, frame)));
        for (to, frame) in sent {
            if let Some(replica) = self.replicas.get_mut(&to)
                && self.isolated != Some(to)
            {
                replica.core.receive(frame).unwrap();
            }
        }
    }

    pub(crate) fn rounds(&mut self, count: u32) {
        for _ in 0..count {
            self.round();
        }
    }

    #[track_caller]
    pub(crate) fn until(&mut self, holds: impl Fn(&Self) -> bool) {
        let end = self.now + Duration::from_secs(100);
        while !holds(self) {
            assert!(self.now < end, "the condition does not come true");
            self.round();
        }
    }

    pub(crate) fn wait(&mut self, number: u64) -> Answer {
        self.until(|group| group.answers.contains_key(&number));
        self.answers[&number].clone()
    }

    pub(crate) fn call(&mut self, id: u64, request: Request) -> Answer {
        let number = self.send(id, request);
        self.wait(number)
    }

    /// The text of an error without an effect.
    #[track_caller]
    pub(crate) fn refusal(&mut self, id: u64, request: Request) -> String {
        match self.call(id, request) {
            Err(Error::NoEffect(reason)) => reason.to_string(),
            other => panic!("no refusal: {other:?}"),
        }
    }
}
