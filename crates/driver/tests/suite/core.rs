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

/// Each start has another `seed`.
fn open(id: u64, disk: &SimDisk, seed: u64) -> (Core<Ballast>, FileLog<SimDisk>) {
    let mut config = Config::new(id, id.to_string());
    (config.snapshot_after_bytes, config.snapshot_chunk_bytes) = (1, 100);
    let mut log = FileLog::open_on(disk.clone(), "/data".as_ref(), id, 16_384).unwrap();
    (Core::open(config, 10 * seed + id, &mut log, Ballast).unwrap(), log)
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
            replicas: disks.iter().map(|(&id, disk)| (id, open(id, disk, 0))).collect(),
            disks,
            ..Self::default()
        };
        group.call(1, Request::Found).unwrap();
        for id in [2, 3] {
            group.add(1, id).unwrap();
        }
        (0..20).for_each(|_| group.round());
        (group, [1, 2, 3])
    }

    fn add(&mut self, through: u64, id: u64) -> Result<Option<()>, Error> {
        self.call(through, Request::Change(Change::AddLearner(id, id.to_string())))?;
        self.call(through, Request::Change(Change::Promote(id)))
    }

    fn kill(&mut self, id: u64) {
        self.replicas.remove(&id);
        self.disks[&id].crash();
    }

    fn lose_disk(&mut self, id: u64) {
        self.replicas.remove(&id);
        self.disks.insert(id, SimDisk::new(id));
    }

    /// Starts a replica, whose clock then jumps to that of the group.
    fn restart(&mut self, id: u64) {
        self.requests += 1;
        self.replicas.insert(id, open(id, &self.disks[&id], self.requests));
        self.round();
    }

    fn has_problem(&mut self, id: u64, text: &str) -> bool {
        self.core(id).status().problems.iter().any(|problem| problem.contains(text))
    }

    fn core(&mut self, id: u64) -> &mut Core<Ballast> {
        &mut self.replicas.get_mut(&id).unwrap().0
    }

    fn send(&mut self, id: u64, request: Request) -> u64 {
        self.requests += 1;
        let number = self.requests;
        self.core(id).request(number, request).unwrap();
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
        for (to, frame) in frames {
            if let Some((core, _)) = self.replicas.get_mut(&to.parse().unwrap()) {
                core.receive(frame).unwrap();
            }
        }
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
    group.add(leader, 4).unwrap();
}

#[test]
fn a_follower_remembers_a_removal_without_a_leader() {
    let (mut group, [_, follower, other]) = Group::start();
    group.call(follower, Request::Change(Change::Remove(other))).unwrap();
    group.disks[&follower].crash();
    let (mut core, _) = open(follower, &group.disks[&follower], 1);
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
    group.answers.clear();
    group.wait(all[0]).unwrap();
    assert!(group.answers.len() < 200 && group.core(leader).next_deadline() <= group.now);
    group.wait(all[999]).unwrap();
}

#[test]
fn replicas_that_have_lost_their_disks_found_no_second_group() {
    let (mut group, [first, second, third]) = Group::start();
    group.kill(third);
    for id in [first, second] {
        group.lose_disk(id);
        group.restart(id);
    }
    let refused = group.call(first, Request::Propose("x".into())).unwrap_err();
    assert!(matches!(refused, Error::NoEffect(_)) && refused.to_string().contains("is empty"));

    // Even if an operator founds again, the old replica takes no part in the new group.
    group.call(first, Request::Found).unwrap();
    group.add(first, second).unwrap();
    group.restart(third);
    assert!(group.add(first, third).is_err() && group.call(third, Request::Read).is_err());
    assert!(group.has_problem(third, "another group"));
    assert_ne!(group.core(first).status().group, group.core(third).status().group);
}

#[test]
fn a_replica_that_has_lost_its_disk_elects_no_leader_that_lacks_a_write() {
    let (mut group, [leader, behind, intact]) = Group::start();
    group.kill(behind);
    group.call(leader, Request::Propose("x".into())).unwrap();
    let written = group.core(leader).status().applied;
    group.kill(intact);
    group.lose_disk(leader);
    group.restart(leader);
    group.restart(behind);
    assert!(group.call(behind, Request::Read).is_err());
    assert!(group.has_problem(behind, "lost its log"));

    // The intact replica brings the write back. The empty one gets no snapshot, and can be replaced.
    group.restart(intact);
    group.call(behind, Request::Read).unwrap();
    assert!(group.core(behind).status().applied > written);
    assert!(
        group.call(leader, Request::Read).is_err() && group.call(leader, Request::Found).is_err()
    );
    assert_eq!(group.core(leader).status().group, None);
    group.call(behind, Request::Change(Change::Remove(leader))).unwrap();
    group.add(behind, 4).unwrap();
}

#[test]
fn a_group_is_founded_once_and_durably() {
    let (mut group, [.., member]) = Group::start();
    assert!(matches!(group.call(member, Request::Found), Err(Error::NoEffect(_))));
    group.call(4, Request::Found).unwrap();
    let identity = group.core(4).status().group.unwrap();
    group.kill(4);
    group.restart(4);
    assert_eq!(group.core(4).status().group, Some(identity));
    group.call(4, Request::Propose("x".into())).unwrap();
}

#[test]
fn a_learner_that_has_lost_its_disk_gets_no_vote() {
    let (mut group, [leader, ..]) = Group::start();
    group.call(leader, Request::Change(Change::AddLearner(4, "4".to_owned()))).unwrap();
    group.call(4, Request::Read).unwrap();
    group.lose_disk(4);
    group.restart(4);
    (0..20).for_each(|_| group.round());
    let is_promoted = group.call(leader, Request::Change(Change::Promote(4))).is_ok();
    assert!(!is_promoted || group.core(4).status().group.is_some());
}
