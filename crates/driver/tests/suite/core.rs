//! Situations in which a group must make progress. Each round delivers all frames and completes all writes.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use env::SimDisk;
use quorate_raft_driver::core::{Change, Core, Request, Write};
use quorate_raft_driver::{Config, Error, FileLog, StateMachine};

const ROUND: Duration = Duration::from_millis(20);

/// Its snapshot takes a hundred rounds to send.
struct Ballast;

impl StateMachine for Ballast {
    type Output = ();

    fn apply(&mut self, _: &[u8]) {}

    fn snapshot(&self) -> io::Result<Vec<u8>> {
        Ok(vec![0; 5_000])
    }

    fn restore(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

fn open(id: u64, disk: &SimDisk) -> (Core<Ballast>, FileLog<SimDisk>) {
    let mut config = if id == 4 {
        Config::joining(4, "4")
    } else {
        Config::new(id, (1..=3).map(|id| (id, id.to_string())))
    };
    (config.snapshot_after_bytes, config.snapshot_chunk_bytes) = (1, 100);
    let mut log = FileLog::open_on(disk.clone(), "/data".as_ref(), id, 16_384).unwrap();
    (Core::open(config, id, &mut log, Ballast).unwrap(), log)
}

#[derive(Default)]
struct Group {
    replicas: BTreeMap<u64, (Core<Ballast>, FileLog<SimDisk>)>,
    disks: BTreeMap<u64, SimDisk>,
    now: Duration,
    requests: u64,
    answers: BTreeMap<u64, Result<Option<()>, Error>>,
    /// The replica whose disk hangs, and the one that gets a large command in each round.
    hanging: Option<u64>,
    busy: Option<u64>,
}

impl Group {
    /// Also returns the leader and its two followers.
    fn start() -> (Self, [u64; 3]) {
        let disks: BTreeMap<_, _> = (1..=4).map(|id| (id, SimDisk::new(id))).collect();
        let mut group = Self {
            replicas: disks.iter().map(|(&id, disk)| (id, open(id, disk))).collect(),
            disks,
            ..Self::default()
        };
        group.call(1, Request::Read).unwrap();
        let leader = group.core(1).status().leader.unwrap();
        (group, [leader, leader % 3 + 1, (leader + 1) % 3 + 1])
    }

    fn core(&mut self, id: u64) -> &mut Core<Ballast> {
        &mut self.replicas.get_mut(&id).unwrap().0
    }

    fn send(&mut self, id: u64, request: Request) -> u64 {
        self.requests += 1;
        let number = self.requests;
        self.core(id).request(number, request);
        number
    }

    fn round(&mut self) {
        self.now += ROUND;
        if let Some(id) = self.busy {
            self.send(id, Request::Propose(vec![0; 500].into()));
        }
        let mut frames = Vec::new();
        for (&id, (core, log)) in &mut self.replicas {
            core.advance_to(self.now);
            let work = core.flush().unwrap();
            frames.extend(work.frames);
            self.answers.extend(work.answers);
            if self.hanging != Some(id) {
                core.written(Write::execute(work.writes, log).unwrap()).unwrap();
            }
        }
        frames
            .into_iter()
            .for_each(|(to, frame)| self.core(to.parse().unwrap()).receive(frame).unwrap());
    }

    fn wait(&mut self, number: u64) -> Result<Option<()>, Error> {
        while !self.answers.contains_key(&number) {
            self.round();
        }
        self.answers[&number].clone()
    }

    fn call(&mut self, id: u64, request: Request) -> Result<Option<()>, Error> {
        let number = self.send(id, request);
        self.wait(number)
    }
}

#[test]
fn a_learner_catches_up_while_the_leader_takes_further_snapshots() {
    let (mut group, [leader, ..]) = Group::start();
    group.busy = Some(leader);
    group.call(leader, Request::Change(Change::AddLearner(4, "4".to_owned()))).unwrap();
    group.call(leader, Request::Change(Change::Promote(4))).unwrap();
}

#[test]
fn a_follower_remembers_a_removal_without_a_leader() {
    let (mut group, [_, follower, other]) = Group::start();
    group.call(follower, Request::Change(Change::Remove(other))).unwrap();
    group.disks[&follower].crash();
    let (mut core, _) = open(follower, &group.disks[&follower]);
    core.flush().unwrap();
    assert_eq!(core.status().members.len(), 2);
}

#[test]
fn a_removal_does_not_rely_on_a_hanging_disk() {
    let (mut group, [leader, hanging, healthy]) = Group::start();
    (group.hanging, group.busy) = (Some(hanging), Some(leader));
    (0..20).for_each(|_| group.round());
    assert!(matches!(
        group.call(leader, Request::Change(Change::Remove(healthy))),
        Err(Error::NoEffect(_))
    ));
    group.call(leader, Request::Change(Change::Remove(hanging))).unwrap();
}

#[test]
fn a_lost_proposal_is_sent_again() {
    let (mut group, [_, follower, _]) = Group::start();
    let number = group.send(follower, Request::Propose("x".into()));
    assert!(!group.core(follower).flush().unwrap().frames.is_empty());
    group.wait(number).unwrap();
}

#[test]
fn a_burst_is_applied_in_several_turns() {
    let (mut group, [leader, ..]) = Group::start();
    let all: Vec<_> =
        (0..1_000).map(|_| group.send(leader, Request::Propose("x".into()))).collect();
    group.wait(all[0]).unwrap();
    assert!(group.answers.len() < 200 && group.core(leader).next_deadline() <= group.now);
    group.wait(all[999]).unwrap();
}
