//! The real state machine with a log that commits at once. It is the source, and also the copy.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::replay::{Replay, Replayed};
use keyspace::{Caller, Command, Error, Evaluated, Limits, Machine, Request, Response};
use mvcc::engine::mem::MemEngine;
use mvcc::{Batch, KeySpan, LeaseId, Record, Revision, State, View};
use prost::Message as _;
use proto::etcdserverpb as pb;
use proto::mvccpb::{Event, KeyValue, event::EventType};

pub(crate) struct Store {
    machine: Machine<MemEngine>,
    pub(crate) now: Duration,
}

/// What must be equal on both sides at the cutover.
#[derive(Debug, PartialEq)]
pub(crate) struct Content {
    revision: Revision,
    compacted: Revision,
    pub(crate) leases: Vec<(LeaseId, i64)>,
    pub(crate) keys: Vec<Record>,
}

pub(crate) fn put(key: impl Into<Bytes>, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), lease, ..Default::default() }
}

impl Store {
    pub(crate) fn new() -> Self {
        Self::of(State::open(Arc::new(MemEngine::new())).unwrap())
    }

    fn of(state: State<MemEngine>) -> Self {
        let limits = Limits { rows_at_once: 1 << 20, ..Limits::default() };
        let mut machine = Machine::open(state, keyspace::Config { member_id: 1, limits, seed: 1 });
        machine.lead(Duration::ZERO, 1).unwrap();
        Self { machine, now: Duration::ZERO }
    }

    /// A copy of a snapshot, without its alarms.
    pub(crate) fn copy_of(snapshot: &View) -> Self {
        let mut import = mvcc::Import::begin(Arc::new(MemEngine::new()), mvcc::Limits::default());
        for chunk in snapshot.export() {
            import.push(&chunk.unwrap()).unwrap();
        }
        let mut state = import.finish().unwrap();
        let mut meta: Vec<_> =
            snapshot.meta_scan(b"alarm/").unwrap().map(|row| (row.unwrap().0, None)).collect();
        let (key, row) = keyspace::replay::copy_row();
        meta.push((key, Some(row)));
        state.apply(Batch { index: state.applied().index + 1, term: 1, meta, ..Batch::default() });
        Self::of(state)
    }

    pub(crate) fn view(&self) -> View {
        self.machine.view()
    }

    fn apply(&mut self, write_batch: &Bytes) {
        self.machine.apply(self.now, self.machine.applied().index + 1, 1, write_batch).unwrap();
    }

    /// Sets the time, and expires leases.
    pub(crate) fn at(&mut self, now: Duration) -> &mut Self {
        self.now = now;
        if self.machine.next_deadline().is_some_and(|deadline| deadline <= now) {
            for write_batch in self.machine.expire(now).unwrap().write_batches {
                self.apply(&write_batch);
            }
        }
        self
    }

    pub(crate) fn execute(&mut self, request: Request) -> Result<Response, Error> {
        match self.machine.evaluate(self.now, Command::new(Caller::Node, request)) {
            Evaluated::Refused(error) => Err(error),
            Evaluated::Read(outcome) => *outcome,
            Evaluated::Propose { write_batch, outcome } => {
                self.apply(&write_batch);
                *outcome
            }
            other => panic!("{other:?}"),
        }
    }

    /// Like [`Store::execute`], but reads do not need the leader.
    pub(crate) fn serve(&mut self, request: Request) -> Result<Response, Error> {
        match request.route() {
            keyspace::Route::Leader => self.execute(request),
            _ => keyspace::read(&self.view(), &request, &Limits::default()),
        }
    }

    pub(crate) fn replay(&mut self, epoch: u64, change: Replayed) -> Result<(), Error> {
        self.execute(Request::Replay(Replay { epoch, change: Some(change) })).map(drop)
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.view().meta_scan(b"alarm/").unwrap().next().is_some()
    }

    pub(crate) fn content(&self) -> Content {
        let view = self.view();
        Content {
            revision: view.revision(),
            compacted: view.compacted().max(Revision(1)),
            leases: keyspace::leases(&view).unwrap(),
            keys: view
                .scan(&KeySpan::all(), view.revision())
                .unwrap()
                .map(Result::unwrap)
                .collect(),
        }
    }

    /// The events from this revision on.
    pub(crate) fn events(&self, first: i64) -> Vec<Event> {
        let view = self.view();
        let mut events = Vec::new();
        for commit in view.events(Revision(first)..=view.revision()).unwrap().map(Result::unwrap) {
            for change in &commit.changes {
                let gone = KeyValue {
                    key: change.key.clone(),
                    mod_revision: commit.revision.0,
                    ..Default::default()
                };
                let (kind, kv) = match &change.record {
                    Some(record) => {
                        (EventType::Put, KeyValue::decode(record.encoded.clone()).unwrap())
                    }
                    None => (EventType::Delete, gone),
                };
                events.push(Event { r#type: kind.into(), kv: Some(kv), prev_kv: None });
            }
        }
        events
    }
}
