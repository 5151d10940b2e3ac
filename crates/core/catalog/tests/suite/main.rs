//! The catalog on a leader without Raft and a network. The tests decide what the leader observes.

#![expect(clippy::unwrap_used, reason = "a failed test panics")]

mod admission;
mod all_members;
mod backups;
mod follow;
mod jobs;
mod keyspace_settings;
mod keyspaces;
mod members;
mod ranges;
mod safety;
mod spans;
mod splits_and_merges;
mod upgrade;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catalog::{
    Catalog as _, Converged, Facts, InitialMember, KeyspaceAction, KeyspaceChange, Limits, Load,
    Outcome, Publish, RangeChange, RangeChanges, RangeDescriptor, RangeStep,
};
use keyspace::{Command, Error, Machine, Request, Response};
use mvcc::engine::mem::MemEngine;
use mvcc::{State, View};
use placement::{Disk, Health};

const LEADER: u64 = 7;
const THREE: [u64; 3] = [LEADER, 8, 9];
const NOW_S: u64 = 1_700_000_000;
const TERM: u64 = 1;

fn url(port: u64) -> Vec<String> {
    vec![format!("http://127.0.0.1:{port}")]
}

/// A leader that applies its proposals immediately.
struct Leader {
    machine: Machine<MemEngine>,
    facts: Facts,
    limits: Limits,
}

/// The leader of a cluster with these members. All of them are started and connected.
fn cluster(ids: &[u64], limits: Limits) -> Leader {
    let initial_member =
        |id: &u64| InitialMember { id: *id, name: String::new(), peer_urls: url(*id) };
    let initial_members: Vec<_> = ids.iter().map(initial_member).collect();
    let state = State::open(Arc::new(MemEngine::new())).unwrap();
    let found = keyspace::transact_alone(&state.view(), TERM, |txn| {
        catalog::bootstrap_cluster(txn, &initial_members, None)
    });
    let config =
        keyspace::Config { member_id: LEADER, limits: keyspace::Limits::default(), seed: 42 };
    let mut leader =
        Leader { machine: Machine::open(state, config), facts: Facts::default(), limits };
    leader.apply(&found.unwrap());
    leader.machine.lead(Duration::ZERO, TERM).unwrap();
    for id in ids {
        start(&mut leader, *id);
    }
    observe(&mut leader, ids);
    leader
}

fn start(leader: &mut Leader, node: u64) {
    let publish = Publish {
        peer_urls: Vec::new(),
        node,
        name: format!("m{node}"),
        client_urls: url(node + 1000),
        versions: None,
        locality: Vec::new(),
    };
    assert_eq!(leader.request(publish), Ok(Response::Stored));
}

/// Reports that these members are connected and have the whole log.
fn observe(leader: &mut Leader, connected: &[u64]) {
    let others = connected.iter().filter(|id| **id != LEADER);
    leader.facts = Facts {
        leader: LEADER,
        unix_time_s: NOW_S,
        connected_for: others.clone().map(|id| (*id, Duration::from_secs(5))).collect(),
        matched: others.map(|id| (*id, 100)).collect(),
        last_index: 100,
        unheard: [].into(),
        lagging: Vec::new(),
        conditions: connected.iter().map(|id| (*id, (Health::Steady, Disk::Ample))).collect(),
        replicas: None,
        smallest_disk_bytes: 0,
        may_change_votes: true,
        survey: catalog::Survey {
            revision: leader.view().revision().0,
            last_event: u64::MAX,
            ..Default::default()
        },
    };
}

impl Leader {
    fn view(&self) -> View {
        self.machine.view()
    }

    fn apply(&mut self, write_batch: &Bytes) {
        let index = self.machine.applied().index + 1;
        self.machine.apply(Duration::ZERO, index, TERM, write_batch).unwrap();
    }

    /// Evaluates a request, and leaves its write batch in flight.
    fn propose(&mut self, request: impl Into<Request>) -> Result<(Outcome, Option<Bytes>), Error> {
        let (command, facts, limits) = (Command::from(request.into()), &self.facts, &self.limits);
        self.machine
            .transact(&command, |txn| catalog::evaluate(txn, &command.request, facts, limits))
    }

    /// Returns `None` if the request waits for other facts.
    fn attempt(&mut self, request: impl Into<Request>) -> Result<Option<Response>, Error> {
        let (outcome, write_batch) = self.propose(request)?;
        if let Some(write_batch) = write_batch {
            self.apply(&write_batch);
        }
        catalog::check_records(&self.view()).unwrap();
        Ok(outcome.response)
    }

    fn request(&mut self, request: impl Into<Request>) -> Result<Response, Error> {
        self.attempt(request).map(|response| response.expect("the request does not wait"))
    }

    fn change(&mut self, action: KeyspaceAction, name: &str) -> Result<(), Error> {
        self.request(KeyspaceChange::new(action, name)).map(drop)
    }

    /// Makes a request that begins a job, and returns the id of the job.
    fn begin(&mut self, request: impl Into<Request>) -> Result<u64, Error> {
        match self.request(request)? {
            Response::Created(job) => Ok(job),
            other => panic!("{other:?}"),
        }
    }

    /// Begins the job that creates a keyspace with a first user.
    fn begin_load(&mut self, name: &str) -> Result<u64, Error> {
        let load = Some(Load { root_hash: "hash".to_owned(), ..Load::default() });
        self.begin(KeyspaceChange { load, ..KeyspaceChange::new(KeyspaceAction::Create, name) })
    }

    /// The descriptor of a keyspace's range.
    fn range(&self, name: &str) -> RangeDescriptor {
        let view = self.view();
        view.first_range(&view.keyspace_named(name).unwrap().unwrap()).unwrap().unwrap()
    }

    /// Sends a step that is based on this descriptor.
    fn step(&mut self, range: &RangeDescriptor, step: RangeStep) {
        let (range, generation) = (range.id().0, range.placement.generation);
        let changes = vec![RangeChange { range, generation, step: Some(step) }];
        self.request(RangeChanges { changes }).unwrap();
    }

    /// Reports that `default` has the replicas that its placement wants.
    fn converge_default(&mut self) {
        self.step(&self.range("default"), RangeStep::Converged(Converged::default()));
    }

    fn names(&self) -> Vec<String> {
        let keyspaces = self.view().keyspaces_after("", usize::MAX).unwrap();
        keyspaces.into_iter().map(|keyspace| keyspace.name).collect()
    }
}
