//! A leader, two followers and the model. All of them process the same random requests.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::{Evaluated, Limits, Machine, Request};
use mvcc::State;
use mvcc::engine::mem::MemEngine;

use super::machine;
use super::model::{ApiResponse, Model};
use super::random::{self, Random};

/// What happens to proposals in a run.
pub struct Profile {
    /// The maximum number of proposals in flight.
    pub in_flight_max: usize,
    /// Whether proposals are retracted, the leader changes and followers restart.
    pub failures: bool,
}

pub struct Cluster {
    leader: Machine<MemEngine>,
    followers: Vec<Machine<MemEngine>>,
    model: Model,
    /// The write batches in flight, each with the model before it.
    in_flight: VecDeque<(Bytes, Model)>,
    /// The term and the write batch of each entry. The first entry of a term is empty.
    log: Vec<(u64, Bytes)>,
    index: u64,
    term: u64,
    /// Whether a long-running request has proposed the write batch in flight. The leader evaluates nothing else until
    /// it is applied.
    is_alone: bool,
    pub counts: Counts,
}

#[derive(Default, Debug)]
pub struct Counts {
    pub answered: usize,
    pub failed: usize,
    pub proposed: usize,
    pub long: usize,
    pub retracted: usize,
    pub lost: usize,
    pub compacted: usize,
    pub flushes: usize,
    pub collections: usize,
    pub restarts: usize,
}

impl Cluster {
    pub fn with(limits: Limits) -> Self {
        // The model has no clock, so a new leader must not extend the leases.
        let limits = Limits { lease_extension: Duration::ZERO, ..limits };
        let followers = (0..2).map(|_| machine(limits.clone())).collect();
        let mut cluster = Self {
            leader: machine(limits),
            followers,
            model: Model::new(),
            in_flight: VecDeque::new(),
            log: Vec::new(),
            index: 0,
            term: 0,
            is_alone: false,
            counts: Counts::default(),
        };
        cluster.lead();
        cluster
    }

    fn all(&mut self) -> impl Iterator<Item = &mut Machine<MemEngine>> {
        std::iter::once(&mut self.leader).chain(&mut self.followers)
    }

    fn lead(&mut self) {
        self.term += 1;
        self.append(Bytes::new());
        let term = self.term;
        self.leader.lead(Duration::ZERO, term).unwrap();
    }

    fn request(&mut self, request: Request, seed: u64) {
        let before = self.model.clone();
        let expected = self.model.request(&request);
        let is_compaction = matches!(request, Request::Compact(_));
        let text = format!("{request:?}");
        let long_before = self.counts.long;
        if self.is_alone {
            self.apply_one();
        }
        let evaluated = match self.leader.evaluate(Duration::ZERO, request) {
            Evaluated::Long(long) => {
                self.counts.long += 1;
                while !self.in_flight.is_empty() {
                    self.apply_one();
                }
                let done = self.leader.begin_long(Duration::ZERO, long)();
                self.leader.end_long(Duration::ZERO, done)
            }
            other => other,
        };
        let outcome = match evaluated {
            Evaluated::Long(_) | Evaluated::Coordinate(_) => panic!("this member is the leader"),
            Evaluated::Refused(error) => Err(error),
            Evaluated::Read(outcome) => *outcome,
            Evaluated::Propose { write_batch, outcome } => {
                self.counts.proposed += 1;
                self.in_flight.push_back((write_batch, before));
                self.is_alone = self.counts.long > long_before;
                *outcome
            }
        };
        self.counts.answered += usize::from(outcome.is_ok());
        self.counts.failed += usize::from(outcome.is_err());
        self.counts.compacted += usize::from(outcome.is_ok() && is_compaction);
        assert_eq!(outcome.map(ApiResponse::from), expected, "seed {seed}: {text}");
    }

    fn apply_one(&mut self) {
        let Some((write_batch, _)) = self.in_flight.pop_front() else { return };
        self.is_alone = false;
        self.append(write_batch);
    }

    fn append(&mut self, write_batch: Bytes) {
        self.index += 1;
        let (index, term) = (self.index, self.term);
        for machine in self.all() {
            super::apply(machine, Duration::ZERO, (index, term), &write_batch);
        }
        self.log.push((term, write_batch));
    }

    /// One member flushes its memtable and removes obsolete rows.
    fn flush_and_collect(&mut self, random: &mut Random) {
        let member = random.below(3);
        let state = self.all().nth(member).unwrap().state_mut();
        let (mut flushes, mut collections) = (0, 0);
        if let Some(job) = state.freeze() {
            let done = job.run().unwrap();
            drop(state.finish(done));
            flushes += 1;
        }
        while let Some(job) = state.collect() {
            let done = job.run().unwrap();
            drop(state.finish(done));
            collections += 1;
        }
        self.counts.flushes += flushes;
        self.counts.collections += collections;
    }

    /// A follower opens its engine again, and replays the log.
    fn restart(&mut self, random: &mut Random) {
        let member = random.below(2);
        let engine = Arc::clone(self.followers[member].state().engine());
        let config = self.followers[member].config().clone();
        let mut machine = Machine::open(State::open(engine).unwrap(), config);
        let from = usize::try_from(machine.applied().index).unwrap();
        for (offset, (term, write_batch)) in self.log[from..].iter().enumerate() {
            let index = u64::try_from(from + offset).unwrap() + 1;
            machine.apply(Duration::ZERO, index, *term, write_batch).unwrap();
        }
        self.followers[member] = machine;
        self.counts.restarts += 1;
    }

    fn retract(&mut self, count: usize) {
        self.counts.retracted += count;
        for _ in 0..count {
            self.model = self.in_flight.pop_back().unwrap().1;
        }
        self.leader.retract(count);
        self.is_alone = false;
    }

    fn lose_leadership(&mut self) {
        self.counts.lost += 1;
        self.leader.follow();
        self.is_alone = false;
        let lost = std::mem::take(&mut self.in_flight);
        if let Some((_, before)) = lost.front() {
            self.model = before.clone();
        }
        self.lead();
        // Some of the lost write batches are appended again in the new term. They must have no effect.
        for (write_batch, _) in lost.into_iter().take(2) {
            self.append(write_batch);
        }
    }

    fn check_equal_states(&mut self, seed: u64) {
        let hashes: Vec<u32> = self.all().map(|machine| machine.view().hash().unwrap()).collect();
        assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "seed {seed}: {hashes:?}");
    }

    pub fn run(&mut self, seed: u64, requests: usize, profile: &Profile) {
        let mut random = Random::new(seed);
        for _ in 0..requests {
            let request = random::request(&mut random, self.model.revision());
            self.request(request, seed);
            while self.in_flight.len() > profile.in_flight_max
                || (!self.in_flight.is_empty() && random.one_in(3))
            {
                self.apply_one();
            }
            if profile.failures && !self.in_flight.is_empty() && random.one_in(10) {
                let count = 1 + random.below(self.in_flight.len());
                self.retract(count);
            }
            if profile.failures && random.one_in(60) {
                self.lose_leadership();
            }
            if random.one_in(20) {
                self.flush_and_collect(&mut random);
            }
            if profile.failures && random.one_in(50) {
                self.restart(&mut random);
                self.check_equal_states(seed);
            }
        }
        while !self.in_flight.is_empty() {
            self.apply_one();
        }
        assert_eq!(self.leader.in_flight(), 0);
        let live = u64::try_from(self.model.live()).unwrap();
        assert!(self.all().all(|machine| machine.state().live_keys() == live), "seed {seed}");
        self.check_equal_states(seed);
    }
}
