//! Nodes with checkers, and the hosts that they check. Calls and watches have random delays.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::etcdserverpb as pb;
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64;

use super::store::Store;
use crate::checker::{
    Checker, Done, Job, LEASE_TTL, Outcome, POLL_INTERVAL, Reach, Share, Task, Verdict,
};
use crate::records::{Check, CheckKind, Node, Probe, Record, Status, to_json};
use crate::{ErrorKind, Limits, State, layout};

/// How a host answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Steady(Verdict),
    /// Every second request of a node fails.
    Flaky,
}

pub(super) const UP: Health = Health::Steady(Verdict::Found(Status::Passing));
pub(super) const FAILING: Health = Health::Steady(Verdict::Found(Status::Critical));
pub(super) const DEAD: Health = Health::Steady(Verdict::Unreachable);

pub(super) struct Member {
    pub(super) checker: Checker,
    state: State,
    /// Calls take effect at their time. Runs and connectivity probes have their result from the beginning.
    calls: Vec<(Duration, Task)>,
    runs: Vec<(Duration, Done)>,
    requests: BTreeMap<usize, usize>,
    pub(super) reaches_cluster: bool,
    pub(super) reaches_hosts: bool,
}

impl Member {
    pub(super) fn new(number: usize, limits: Limits) -> Self {
        Self {
            checker: Checker::new(number.to_string(), limits),
            state: State::new(1, limits),
            calls: Vec::new(),
            runs: Vec::new(),
            requests: BTreeMap::new(),
            reaches_cluster: true,
            reaches_hosts: true,
        }
    }
}

pub(super) struct World {
    pub(super) rng: Pcg64,
    pub(super) now: Duration,
    pub(super) limits: Limits,
    pub(super) store: Store,
    pub(super) members: Vec<Member>,
    /// The target of a check is a position in this list.
    pub(super) hosts: Vec<Health>,
    /// The hosts that have failed recently. No other may become critical.
    pub(super) failed: Vec<usize>,
    pub(super) requests: usize,
    pub(super) loses_responses: bool,
}

pub(super) fn host_of(probe: &Probe) -> usize {
    probe.target.parse().unwrap()
}

impl World {
    pub(super) fn new(seed: u64, members: usize, hosts: usize, limits: Limits) -> Self {
        Self {
            rng: Pcg64::seed_from_u64(seed),
            now: Duration::ZERO,
            limits,
            store: Store::default(),
            members: (0..members).map(|number| Member::new(number, limits)).collect(),
            hosts: vec![UP; hosts],
            failed: Vec::new(),
            requests: 0,
            loses_responses: false,
        }
    }

    /// Stores a passing check of `host`, with thresholds of 2.
    pub(super) fn register(&mut self, number: usize, host: usize) {
        let probe = Probe {
            target: host.to_string(),
            interval: Duration::from_secs(self.rng.random_range(0..4)),
            timeout: Duration::from_secs(self.rng.random_range(1..6)),
            successes_before_passing: 2,
            failures_before_critical: 2,
            ..Probe::default()
        };
        let check = Check {
            id: "check".into(),
            kind: CheckKind::Active(Box::new(probe)),
            status: Status::Passing,
            output: "registered".into(),
            ..Check::default()
        };
        let record = Record {
            node: Node::implied(&number.to_string()),
            checks: vec![check],
            ..Record::default()
        };
        self.store.put(record.key(), to_json(&record), 0);
    }

    pub(super) fn checks(&self) -> Vec<Check> {
        let records = self.store.keys.values().filter(|stored| stored.key != layout::CHECKER);
        records.flat_map(|stored| Record::decode(stored, &self.limits).unwrap().checks).collect()
    }

    pub(super) fn set_health(&mut self, host: usize, health: Health) {
        self.hosts[host] = health;
        self.failed.push(host);
    }

    pub(super) fn checking(&self) -> Vec<usize> {
        (0..self.members.len())
            .filter(|&number| self.members[number].checker.is_checking())
            .collect()
    }

    pub(super) fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.tick();
        }
    }

    pub(super) fn tick(&mut self) {
        self.now += POLL_INTERVAL;
        self.store.expire(self.now);
        for number in 0..self.members.len() {
            self.step(number);
        }
    }

    fn step(&mut self, number: usize) {
        let now = self.now;
        let member = &mut self.members[number];
        if member.reaches_cluster && self.rng.random_ratio(2, 3) {
            let seen = usize::try_from(member.state.revision()).unwrap() - 1;
            for event in self.store.events[seen..].chunks(1) {
                member.state.apply(now, event);
            }
        }
        let calls: Vec<_> = member.calls.extract_if(.., |(time, _)| *time <= now).collect();
        let mut ended: Vec<_> = member.runs.extract_if(.., |(time, _)| *time <= now).collect();
        for (time, task) in calls {
            ended.push((time, self.call(number, task)));
        }
        let member = &mut self.members[number];
        for (_, done) in ended {
            member.checker.finish(now, &member.state, done);
        }
        for task in member.checker.poll(now, &member.state, Share::among(1, &self.limits)) {
            self.start(number, task);
        }
        let runs =
            self.members[number].runs.iter().filter(|(_, done)| matches!(done, Done::Run(..)));
        assert!(runs.count() <= self.limits.running_checks_max / 2, "too many checks run at once");
    }

    fn start(&mut self, number: usize, task: Task) {
        let member = &mut self.members[number];
        let health =
            |job: &Job| if member.reaches_hosts { self.hosts[host_of(job.probe())] } else { DEAD };
        let soon = self.now + Duration::from_millis(self.rng.random_range(0..300));
        let end =
            |job: &Job| if health(job) == DEAD { self.now + job.connect_timeout } else { soon };
        match task {
            Task::Run(job) => {
                self.requests += 1;
                let count = member.requests.entry(host_of(job.probe())).or_default();
                *count += 1;
                let verdict = match health(&job) {
                    Health::Steady(verdict) => verdict,
                    Health::Flaky => {
                        Verdict::Found([Status::Passing, Status::Critical][*count % 2])
                    }
                };
                let output = format!("{} at {:?}", job.probe().target, self.now);
                member
                    .runs
                    .push((end(&job), Done::Run(job, Outcome { verdict, output, redirects: 0 })));
            }
            Task::ConnectivityProbe(jobs) => {
                let reached = jobs.iter().filter(|job| health(job) != DEAD).count();
                let time = jobs.iter().map(end).max().unwrap_or(soon);
                member
                    .runs
                    .push((time, Done::ConnectivityProbe(Reach { tried: jobs.len(), reached })));
            }
            call => member.calls.push((soon, call)),
        }
    }

    fn call(&mut self, number: usize, task: Task) -> Done {
        let arrives = self.members[number].reaches_cluster;
        let is_lost = !arrives || (self.loses_responses && self.rng.random_ratio(1, 5));
        let response = if is_lost { Err(ErrorKind::Unavailable.because("lost")) } else { Ok(()) };
        let end = self.now + LEASE_TTL;
        match task {
            Task::Grant => {
                let id = self.rng.random_range(1..i64::MAX);
                self.store.leases.insert(id, end);
                Done::Grant(response.map(|()| id))
            }
            Task::Renew(id) => {
                if arrives {
                    self.store.leases.entry(id).and_modify(|time| *time = end);
                }
                Done::Renew(response.map(|()| self.store.leases.contains_key(&id)))
            }
            Task::Revoke(id) => {
                if arrives {
                    self.store.leases.remove(&id);
                }
                Done::Revoke
            }
            Task::Claim(txn) => Done::Claim(response.and(Ok(self.write(number, txn)))),
            Task::Write(txn) => Done::Write(response.and(Ok(self.write(number, txn)))),
            Task::Run(_) | Task::ConnectivityProbe(_) => unreachable!("they are no calls"),
        }
    }

    fn write(&mut self, number: usize, txn: pb::TxnRequest) -> i64 {
        if self.members[number].reaches_cluster {
            for put in self.store.evaluate(txn) {
                if put.key != layout::CHECKER {
                    self.judge(number, &put);
                }
                self.store.put(put.key, put.value, put.lease);
            }
        }
        self.store.revision()
    }

    /// The rules for each result that is written.
    fn judge(&self, number: usize, put: &pb::PutRequest) {
        let name = format!(r#"{{"Node":"{number}""#);
        let holds_key =
            self.store.claim().is_some_and(|claim| claim.value.starts_with(name.as_bytes()));
        assert!(holds_key, "a node without the key has written a result");
        let old = self.store.keys.get(&put.key).expect("a result has revived a deregistered check");
        let check_in = |value| serde_json::from_slice::<Record>(value).unwrap().checks.remove(0);
        let old = check_in(&old.value);
        let new = check_in(&put.value);
        assert!(old.kind == new.kind, "a result has undone a registration");
        let host = host_of(new.probe().unwrap());
        assert!(
            new.output.starts_with(&format!("{host} ")),
            "the result is that of another target"
        );
        let has_failed = new.status == Status::Critical && old.status != Status::Critical;
        assert!(!has_failed || self.failed.contains(&host), "a healthy host has become critical");
    }
}
