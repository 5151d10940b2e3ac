//! A keyspace whose log commits at once, and nodes whose states lag behind it.

use std::cell::{Cell, Ref, RefCell};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use discovery::ops::Span;
use discovery::wire::{self, Call, RawRequest};
use discovery::{
    Consistency, Error, ErrorKind, Host, Limits, State, kv, layout, registry, sessions,
};
use keyspace::{Caller, Command, Evaluated, Machine, Request, Response};
use mvcc::engine::mem::MemEngine;
use proto::etcdserverpb as pb;
use proto::mvccpb::{Event, KeyValue, event::EventType};

use crate::oracle::{Author, Oracle};

pub(crate) const NODES: usize = 3;

pub(crate) struct World {
    machine: RefCell<Machine<MemEngine>>,
    limits: Limits,
    pub(crate) now: Cell<Duration>,
    /// The events of each revision, from 2 on.
    history: RefCell<Vec<Vec<Event>>>,
    pub(crate) states: [RefCell<State>; NODES],
    pub(crate) oracle: RefCell<Oracle>,
    /// The number of sessions so far, which also gives their ids.
    pub(crate) sessions: Cell<u128>,
}

/// Lets the scheduler run other tasks, or drop this one.
pub(crate) async fn pause() {
    let mut has_paused = false;
    poll_fn(|context| {
        context.waker().wake_by_ref();
        if std::mem::replace(&mut has_paused, true) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

impl World {
    pub(crate) fn new(limits: Limits) -> Self {
        let state = mvcc::State::open(Arc::new(MemEngine::new())).unwrap();
        let of_etcd = keyspace::Limits { rows_at_once: 1 << 20, ..Default::default() };
        let mut machine =
            Machine::open(state, keyspace::Config { member_id: 1, limits: of_etcd, seed: 1 });
        machine.lead(Duration::ZERO, 1).unwrap();
        Self {
            machine: RefCell::new(machine),
            limits,
            now: Cell::default(),
            history: RefCell::default(),
            states: std::array::from_fn(|_| RefCell::new(State::new(1, limits))),
            oracle: RefCell::new(Oracle::new(limits)),
            sessions: Cell::new(0),
        }
    }

    pub(crate) fn host(&self, node: usize, author: Author) -> SimHost<'_> {
        SimHost { world: self, node, author }
    }

    pub(crate) fn revision(&self) -> i64 {
        self.machine.borrow().view().revision().0
    }

    /// Lets time pass, and expires leases.
    pub(crate) fn wait(&self, time: Duration) {
        self.now.update(|now| now + time);
        let expired = self.machine.borrow_mut().expire(self.now.get()).unwrap();
        for write_batch in expired.write_batches {
            self.commit(&write_batch, Author::Client);
        }
    }

    /// Applies the next revision on a node. Returns whether there was one.
    pub(crate) fn deliver(&self, node: usize) -> bool {
        let mut state = self.states[node].borrow_mut();
        let history = self.history.borrow();
        let Some(events) = history.get(usize::try_from(state.revision() - 1).unwrap()) else {
            return false;
        };
        state.apply(self.now.get(), events);
        true
    }

    /// Loads the state of a node anew. Its tasks must have been dropped.
    pub(crate) fn restart(&self, node: usize) {
        let mut state = State::new(self.revision(), self.limits);
        for stored in
            layout::OF_STATE.into_iter().flat_map(|prefix| self.stored(Span::prefix(prefix)))
        {
            state.load(self.now.get(), &stored);
        }
        self.states[node].replace(state);
    }

    pub(crate) fn stored(&self, span: Span) -> Vec<KeyValue> {
        match self.execute(Request::Range(span.range()), Author::Client) {
            Ok(Response::Range(found)) => convert::<pb::RangeResponse>(&found).kvs,
            other => panic!("{other:?}"),
        }
    }

    fn execute(&self, request: Request, author: Author) -> Result<Response, keyspace::Error> {
        if request.route() != keyspace::Route::Leader {
            return keyspace::read(
                &self.machine.borrow().view(),
                &request,
                &keyspace::Limits::default(),
            );
        }
        let command = Command::new(Caller::Node, request);
        let evaluated = self.machine.borrow_mut().evaluate(self.now.get(), command);
        match evaluated {
            Evaluated::Propose { write_batch, outcome } => {
                self.commit(&write_batch, author);
                *outcome
            }
            Evaluated::Read(outcome) => *outcome,
            other => panic!("{other:?}"),
        }
    }

    fn commit(&self, write_batch: &Bytes, author: Author) {
        let first = mvcc::Revision(self.revision() + 1);
        let index = self.machine.borrow().applied().index + 1;
        self.machine.borrow_mut().apply(self.now.get(), index, 1, write_batch).unwrap();
        let view = self.machine.borrow().view();
        if first > view.revision() {
            return;
        }
        for commit in view.events(first..=view.revision()).unwrap().map(Result::unwrap) {
            let event = |key: &Bytes| {
                let stored = self.stored(Span::key(key.clone())).pop();
                let kind = if stored.is_some() { EventType::Put } else { EventType::Delete };
                let gone = KeyValue {
                    key: key.clone(),
                    mod_revision: commit.revision.0,
                    ..Default::default()
                };
                Event { r#type: kind.into(), kv: stored.or(Some(gone)), prev_kv: None }
            };
            let events: Vec<_> = commit.changes.iter().map(|change| event(&change.key)).collect();
            self.oracle.borrow_mut().commit(self.now.get(), author, &events);
            self.history.borrow_mut().push(events);
        }
    }
}

/// The state machine has its own types for responses, with the same encoding.
fn convert<T: prost::Message + Default>(response: &impl prost::Message) -> T {
    T::decode(&response.encode_to_vec()[..]).unwrap()
}

pub(crate) struct SimHost<'a> {
    world: &'a World,
    node: usize,
    author: Author,
}

impl SimHost<'_> {
    async fn execute(&self, request: Request) -> Result<Response, Error> {
        pause().await;
        let response = self.world.execute(request, self.author);
        pause().await;
        response.map_err(|error| {
            assert_eq!(error, keyspace::Error::LeaseNotFound, "all transactions are valid");
            ErrorKind::Unavailable.because(error.to_string())
        })
    }

    /// Serves a request like `PUT kv/a?cas=0 body`, and returns a text for its result.
    pub(crate) async fn call(&self, line: &str) -> Result<String, Error> {
        let (method, rest) = line.split_once(' ').unwrap();
        let (target, body) = rest.split_once(' ').unwrap_or((rest, ""));
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let body = Bytes::from(body.replace('\'', "\""));
        let raw = RawRequest {
            method,
            path: &format!("/v1/{path}"),
            query,
            body: &body,
            caller: "10.0.0.1",
            shares_node: false,
        };
        let mut out = Vec::new();
        match wire::parse(raw, self.limits())?.call {
            Call::Query(query) => {
                let needed =
                    discovery::authorize(self, query.spans(), Consistency::Linearizable).await?;
                self.catch_up(needed).await?;
                let selection = query.read(self, Consistency::Linearizable).await?;
                selection.write("dc", &mut out).unwrap();
                self.world.oracle.borrow_mut().answer(target, &selection, &out);
            }
            Call::Write(operation) => return Ok(kv::write(self, operation).await?.to_string()),
            Call::Txn { operations, .. } => {
                let outcome = kv::transact(self, &operations, Consistency::Linearizable).await?;
                discovery::query::write_outcome(&outcome, false, &mut out).unwrap();
            }
            Call::CreateSession(mut session) => {
                self.world.sessions.update(|count| count + 1);
                session.id = sessions::uuid(self.world.sessions.get());
                sessions::create(self, &session).await?;
                return Ok(session.id);
            }
            Call::RenewSession(id) => drop(sessions::renew(self, &id).await?),
            Call::DestroySession(id) => sessions::destroy(self, &id).await?,
            Call::AgentChange(change) | Call::CatalogChange(change) => {
                registry::change(self, &change).await?
            }
            other => panic!("{other:?}"),
        }
        Ok(String::from_utf8(out).unwrap())
    }
}

impl Host for SimHost<'_> {
    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        let Response::Txn(response) = self.execute(Request::Txn(request)).await? else { panic!() };
        Ok(convert(&response))
    }

    async fn grant(&self, ttl: i64) -> Result<i64, Error> {
        let request = Request::LeaseGrant(pb::LeaseGrantRequest { ttl, id: 0 });
        let Response::LeaseGrant(response) = self.execute(request).await? else { panic!() };
        Ok(response.id)
    }

    async fn renew(&self, id: i64) -> Result<bool, Error> {
        let response =
            self.execute(Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id })).await;
        Ok(matches!(response, Ok(Response::LeaseKeepAlive(response)) if response.ttl > 0))
    }

    async fn revoke(&self, id: i64) {
        let _or_has_expired =
            self.execute(Request::LeaseRevoke(pb::LeaseRevokeRequest { id })).await;
    }

    async fn catch_up(&self, revision: i64) -> Result<(), Error> {
        while self.state().revision() < revision {
            assert!(self.world.deliver(self.node));
        }
        pause().await;
        Ok(())
    }

    fn state(&self) -> Ref<'_, State> {
        self.world.states[self.node].borrow()
    }

    fn now(&self) -> Duration {
        self.world.now.get()
    }

    fn limits(&self) -> &Limits {
        &self.world.limits
    }
}
