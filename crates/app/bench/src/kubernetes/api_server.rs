//! The requests of an API server, and its cache.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, Code, Config, Delete, Get, Put, Txn, Watch, WatchError, Watcher, kv};
use indicatif::ProgressBar;
use proto::etcdserverpb as pb;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::objects::Kind;
use super::{KubernetesConfig, StepResult};
use crate::load::{connection, wait_until_due};
use crate::report::Tally;
use crate::revisions::mod_revision;
use crate::{BenchError, RequestError};

/// The number of clients that create the objects.
const CREATORS: u64 = 64;
/// The number of keys in a page of a list, as in API servers.
const PAGE_KEYS: i64 = 500;
/// How many events share a lease, and for how long: the defaults of API servers.
const LEASE_EVENTS_MAX: u32 = 1_000;
const LEASE_SHARED_FOR: Duration = Duration::from_secs(60);
/// How long events exist, in seconds.
const EVENT_SECONDS: i64 = 3_600;
/// How often an API server asks for the progress of a watch while it waits for its cache.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// With more requests in progress, the store is too slow. Further requests fail.
const IN_FLIGHT_MAX: usize = 10_000;
/// How long a step waits for the remaining events after its last response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// A request, or a sequence of requests, that occurs regularly for each node.
#[derive(Clone, Copy, Debug)]
enum Task {
    Update(Kind),
    ReplacePod,
    ReadObject,
    ReadCache,
    ListPods,
}

/// How often each task occurs for each node.
const TASKS: [(Task, Duration); 7] = [
    (Task::Update(Kind::Lease), Duration::from_secs(10)),
    (Task::Update(Kind::Node), Duration::from_secs(300)),
    (Task::Update(Kind::Custom), Duration::from_secs(300)),
    (Task::ReplacePod, Duration::from_secs(120)),
    (Task::ReadObject, Duration::from_secs(60)),
    (Task::ReadCache, Duration::from_secs(60)),
    (Task::ListPods, Duration::from_secs(600)),
];

/// What the cache knows about an object.
#[derive(Clone, Copy, Debug, Default)]
struct Cached {
    revision: i64,
    /// How often the object was replaced.
    life: u64,
    version: u64,
}

/// The start of a write, or the arrival of its event. Whichever comes second yields the latency.
enum Half {
    Begun(Instant),
    Arrived(Instant),
}

/// The lease of the newest events.
struct EventLease {
    id: i64,
    events: u32,
    since: Instant,
}

pub(super) struct ApiServer {
    /// The connections to each keyspace. The first one has all kinds of objects that `separate` does not list.
    keyspaces: Vec<Vec<Client>>,
    separate: Vec<Kind>,
    next_connection: Cell<usize>,
    prefix: String,
    compaction_interval: Duration,
    /// The objects of each kind, except for events.
    cache: HashMap<u8, RefCell<Vec<Cached>>>,
    /// The number of events that were created.
    events: Cell<u64>,
    event_lease: RefCell<Option<EventLease>>,
    /// By keyspace and revision.
    halves: RefCell<HashMap<(usize, i64), Half>>,
    /// The revision up to which the watch of the pods has delivered everything.
    pods_revision: Cell<i64>,
    pods_changed: Notify,
    /// Tells the watch of the pods to request its progress.
    progress_wanted: Notify,
    in_flight: Cell<usize>,
    results: RefCell<StepResult>,
}

impl ApiServer {
    pub(super) fn new(config: &KubernetesConfig) -> Self {
        let connect = |keyspace: Option<String>| {
            let client = Config { keyspace, ..config.client.clone() };
            (0..config.connections).map(|index| connection(&client, index)).collect()
        };
        let (mut keyspaces, mut separate) =
            (vec![connect(config.client.keyspace.clone())], Vec::new());
        for (kind, name) in
            [(Kind::Event, &config.events_keyspace), (Kind::Lease, &config.leases_keyspace)]
        {
            if name.is_some() {
                keyspaces.push(connect(name.clone()));
                separate.push(kind);
            }
        }
        let pods = config.nodes * config.pods_per_node;
        let count = |kind: Kind| match kind {
            Kind::Lease | Kind::Node | Kind::Custom => config.nodes,
            Kind::Pod => pods,
            Kind::EndpointSlice => pods.div_ceil(5),
            Kind::Event => 0,
        };
        let cached = |kind| vec![Cached::default(); usize::try_from(count(kind)).unwrap_or(0)];
        Self {
            keyspaces,
            separate,
            next_connection: Cell::new(0),
            prefix: config.prefix.clone(),
            compaction_interval: config.compaction_interval,
            cache: Kind::ALL.map(|kind| (kind as u8, RefCell::new(cached(kind)))).into(),
            events: Cell::new(0),
            event_lease: RefCell::new(None),
            halves: RefCell::default(),
            pods_revision: Cell::new(0),
            pods_changed: Notify::new(),
            progress_wanted: Notify::new(),
            in_flight: Cell::new(0),
            results: RefCell::default(),
        }
    }

    /// The number of objects that [`ApiServer::create_objects`] creates.
    pub(super) fn objects(&self) -> u64 {
        self.cache.values().map(|objects| objects.borrow().len() as u64).sum()
    }

    fn count(&self, kind: Kind) -> u64 {
        self.cache[&(kind as u8)].borrow().len() as u64
    }

    fn keyspace_of(&self, kind: Kind) -> usize {
        self.separate.iter().position(|&other| other == kind).map_or(0, |at| at + 1)
    }

    /// The next connection for a kind of objects. All members receive the same number of requests.
    fn client(&self, kind: Kind) -> &Client {
        let connections = &self.keyspaces[self.keyspace_of(kind)];
        let next = self.next_connection.get();
        self.next_connection.set(next.wrapping_add(1));
        &connections[next % connections.len()]
    }

    fn cached(&self, kind: Kind, number: u64) -> Cached {
        let objects = self.cache[&(kind as u8)].borrow();
        usize::try_from(number).ok().and_then(|at| objects.get(at).copied()).unwrap_or_default()
    }

    /// Stores what is known about an object, unless something newer is known.
    fn learn(&self, kind: Kind, number: u64, known: Cached) {
        let mut objects = self.cache[&(kind as u8)].borrow_mut();
        if let Some(cached) = usize::try_from(number).ok().and_then(|at| objects.get_mut(at))
            && known.revision > cached.revision
        {
            *cached = known;
        }
    }

    async fn delete_all(&self, client: &Client) -> client::Result<()> {
        loop {
            let get = Get::prefix(self.prefix.clone()).limit(10 * PAGE_KEYS).keys_only();
            let found = client.get(get).await?.kvs;
            let (Some(first), Some(last)) = (found.first(), found.last()) else { return Ok(()) };
            let end = [&last.key[..], &[0]].concat();
            client.delete(Delete::range(first.key.clone(), end)).await?;
        }
    }

    /// Deletes what an earlier run has left, and creates all objects.
    pub(super) async fn create_objects(
        self: &Rc<Self>,
        bar: &ProgressBar,
    ) -> Result<(), BenchError> {
        for connections in &self.keyspaces {
            self.delete_all(&connections[0]).await?;
        }
        let all: Vec<(Kind, u64)> = Kind::ALL
            .into_iter()
            .flat_map(|kind| (0..self.count(kind)).map(move |number| (kind, number)))
            .collect();
        let next = Rc::new(Cell::new(0));
        let creators: Vec<_> = (0..CREATORS)
            .map(|_| {
                let (server, all, next, bar) =
                    (Rc::clone(self), all.clone(), Rc::clone(&next), bar.clone());
                tokio::task::spawn_local(async move {
                    while let Some(&(kind, number)) = all.get(next.replace(next.get() + 1)) {
                        let put =
                            Put::new(kind.key(&server.prefix, number, 0), kind.value(number, 0, 0));
                        let written = server.client(kind).put(put).await?.header;
                        let revision = written.map_or(0, |header| header.revision);
                        server.learn(kind, number, Cached { revision, ..Cached::default() });
                        bar.inc(1);
                    }
                    Ok::<(), client::Error>(())
                })
            })
            .collect();
        for creator in creators {
            creator.await.map_err(std::io::Error::other)??;
        }
        Ok(())
    }

    /// Watches all kinds of objects from now on.
    pub(super) async fn watch_all(self: &Rc<Self>) -> Result<(), BenchError> {
        for kind in Kind::ALL {
            let watcher = self.watch(kind, 0).await.map_err(std::io::Error::other)?;
            tokio::task::spawn_local(Rc::clone(self).receive(kind, watcher));
        }
        Ok(())
    }

    /// Watches a kind of objects from this revision on; 0: from now on.
    async fn watch(&self, kind: Kind, revision: i64) -> Result<Watcher, WatchError> {
        let watch = Watch::prefix(kind.prefix(&self.prefix)).prev_kv().progress_notify();
        self.client(kind).watch(watch.from_revision(revision)).await
    }

    /// Receives the events of a watch. If the server ends the watch, this counts as an error, and a new watch begins.
    async fn receive(self: Rc<Self>, kind: Kind, mut watcher: Watcher) {
        loop {
            let ended = match self.receive_next(kind, &mut watcher).await {
                Ok(()) => continue,
                Err(ended) => ended,
            };
            self.watch_failed(&ended);
            let next = match ended {
                WatchError::Compacted { compact_revision } => compact_revision,
                _ => watcher.next_revision().unwrap_or(0),
            };
            watcher = loop {
                match self.watch(kind, next).await {
                    Ok(watcher) => break watcher,
                    Err(error) => self.watch_failed(&error),
                }
                sleep(PROGRESS_INTERVAL).await;
            };
        }
    }

    /// Receives the next events of a watch, or requests its progress.
    async fn receive_next(&self, kind: Kind, watcher: &mut Watcher) -> Result<(), WatchError> {
        let batch = tokio::select! {
            batch = watcher.next() => batch?,
            () = self.progress_wanted.notified(), if kind == Kind::Pod => {
                watcher.request_progress().await;
                return Ok(());
            }
        };
        let now = Instant::now();
        let mut revision = batch.header.revision;
        for kv in batch.events.iter().filter_map(|event| event.kv.as_ref()) {
            revision = kv.mod_revision;
            self.match_halves(kind, revision, Half::Arrived(now));
        }
        if kind == Kind::Pod {
            self.pods_revision.set(revision.max(self.pods_revision.get()));
            self.pods_changed.notify_waiters();
        }
        Ok(())
    }

    fn watch_failed(&self, error: &WatchError) {
        let mut results = self.results.borrow_mut();
        *results.events.errors.entry(format!("a watch ended: {error}")).or_default() += 1;
    }

    fn match_halves(&self, kind: Kind, revision: i64, half: Half) {
        let write = (self.keyspace_of(kind), revision);
        let mut halves = self.halves.borrow_mut();
        match (halves.remove(&write), half) {
            (Some(Half::Begun(begun)), Half::Arrived(arrived))
            | (Some(Half::Arrived(arrived)), Half::Begun(begun)) => {
                let took = arrived.saturating_duration_since(begun);
                self.results.borrow_mut().events.record(took);
            }
            (_, half) => {
                halves.insert(write, half);
            }
        }
    }

    /// Sends the requests of this number of nodes for some time, and returns the results.
    pub(super) async fn step(self: &Rc<Self>, nodes: u64, duration: Duration) -> StepResult {
        self.halves.borrow_mut().clear();
        self.results.replace(StepResult { nodes, ..StepResult::default() });
        let start = Instant::now();
        // An API server starts.
        for kind in Kind::ALL {
            self.spawn(async move |server| {
                server.record(|step| &mut step.lists, start, server.read_all(kind).await);
            });
        }
        let arrivals = TASKS.map(|(task, period)| {
            let interval = period.div_f64(nodes as f64);
            tokio::task::spawn_local(Rc::clone(self).arrive(
                task,
                interval,
                start,
                start + duration,
            ))
        });
        for arrival in arrivals {
            let _only_if_it_panicked = arrival.await;
        }
        while self.in_flight.get() > 0 {
            sleep(Duration::from_millis(1)).await;
        }
        let elapsed = start.elapsed();
        let missing = || {
            let halves = self.halves.borrow();
            halves.values().filter(|half| matches!(half, Half::Begun(_))).count() as u64
        };
        let drain_until = Instant::now() + DRAIN_TIMEOUT;
        while missing() > 0 && Instant::now() < drain_until {
            sleep(Duration::from_millis(1)).await;
        }
        let mut step = self.results.take();
        if missing() > 0 {
            step.events.errors.insert("missing event".to_owned(), missing());
        }
        StepResult { elapsed, ..step }
    }

    /// Starts a task at regular times, whether or not the earlier ones have ended.
    async fn arrive(self: Rc<Self>, task: Task, interval: Duration, start: Instant, end: Instant) {
        for number in 0_u32.. {
            let due = start + interval.mul_f64(f64::from(number) + 0.5);
            if due >= end {
                return;
            }
            let begin = wait_until_due(due).await;
            if self.in_flight.get() >= IN_FLIGHT_MAX {
                let text = format!("not sent, because {IN_FLIGHT_MAX} requests are in progress");
                *self.results.borrow_mut().writes.errors.entry(text).or_default() += 1;
                continue;
            }
            self.spawn(async move |server| server.execute(task, number.into(), begin).await);
        }
    }

    /// Runs requests in a task of their own.
    fn spawn(self: &Rc<Self>, requests: impl AsyncFnOnce(&Self) + 'static) {
        self.in_flight.set(self.in_flight.get() + 1);
        let server = Rc::clone(self);
        tokio::task::spawn_local(async move {
            requests(&server).await;
            server.in_flight.set(server.in_flight.get() - 1);
        });
    }

    async fn execute(&self, task: Task, number: u64, begin: Instant) {
        match task {
            Task::Update(kind) => self.update(kind, number % self.count(kind), begin).await,
            Task::ReplacePod => {
                self.replace_pod(number % self.count(Kind::Pod).max(1), begin).await
            }
            Task::ReadObject => {
                self.record(|step| &mut step.reads, begin, self.read_object(number).await);
            }
            Task::ReadCache => {
                self.record(|step| &mut step.reads, begin, self.read_cache().await);
            }
            Task::ListPods => {
                self.record(|step| &mut step.lists, begin, self.list_pods(number).await);
            }
        }
    }

    async fn replace_pod(&self, pod: u64, begin: Instant) {
        let slice = pod / 5;
        // The kubelet stops the containers before the pod disappears.
        self.update(Kind::Pod, pod, begin).await;
        self.delete_pod(pod).await;
        self.create_pod(pod).await;
        self.update(Kind::EndpointSlice, slice, Instant::now()).await;
        for _scheduled_started_ready in 0..3 {
            self.create_event().await;
            self.update(Kind::Pod, pod, Instant::now()).await;
        }
        self.create_event().await;
        self.create_event().await;
        self.update(Kind::EndpointSlice, slice, Instant::now()).await;
    }

    /// Writes the next version of an object if its revision is the cached one. Otherwise tries again with the current one.
    async fn update(&self, kind: Kind, number: u64, begin: Instant) {
        let mut cached = self.cached(kind, number);
        loop {
            let Cached { revision, life, version } = cached;
            let (key, next) = (kind.key(&self.prefix, number, life), version + 1);
            let txn = Txn::new()
                .when([kv::mod_revision(key.clone()).equals(revision)])
                .then([Put::new(key.clone(), kind.value(number, life, next))])
                .otherwise([Get::key(key)]);
            let response = self.client(kind).txn(txn).await;
            let Some(found) = self.written(kind, response, begin) else { return };
            match found {
                Ok(revision) => {
                    return self.learn(kind, number, Cached { revision, life, version: next });
                }
                // Another task has deleted it.
                Err(0) => return,
                Err(revision) => cached.revision = revision,
            }
        }
    }

    async fn delete_pod(&self, pod: u64) {
        let begin = Instant::now();
        let cached = self.cached(Kind::Pod, pod);
        let key = Kind::Pod.key(&self.prefix, pod, cached.life);
        let txn = Txn::new()
            .when([kv::mod_revision(key.clone()).equals(cached.revision)])
            .then([Delete::key(key.clone())])
            .otherwise([Get::key(key)]);
        let response = self.client(Kind::Pod).txn(txn).await;
        self.written(Kind::Pod, response, begin);
    }

    async fn create_pod(&self, pod: u64) {
        let life = self.cached(Kind::Pod, pod).life + 1;
        if let Some(revision) = self.create(Kind::Pod, pod, life, 0).await {
            self.learn(Kind::Pod, pod, Cached { revision, life, version: 0 });
        }
    }

    async fn create_event(&self) {
        let number = self.events.replace(self.events.get() + 1);
        match self.lease_of_events().await {
            Ok(lease) => {
                self.create(Kind::Event, number, 0, lease).await;
            }
            Err(error) => self.failed(&error),
        }
    }

    /// Creates an object, unless it exists. Returns its revision.
    async fn create(&self, kind: Kind, number: u64, life: u64, lease: i64) -> Option<i64> {
        let begin = Instant::now();
        let key = kind.key(&self.prefix, number, life);
        let txn = Txn::new()
            .when([kv::mod_revision(key.clone()).equals(0)])
            .then([Put::new(key.clone(), kind.value(number, life, 0)).lease(lease)])
            .otherwise([Get::key(key)]);
        let response = self.client(kind).txn(txn).await;
        self.written(kind, response, begin)?.ok()
    }

    /// Records the result of a write. Returns its revision, or the current revision of the key if the comparison has
    /// failed.
    fn written(
        &self,
        kind: Kind,
        response: client::Result<pb::TxnResponse>,
        begin: Instant,
    ) -> Option<Result<i64, i64>> {
        let response = response.inspect_err(|error| self.failed(error)).ok()?;
        if !response.succeeded {
            self.results.borrow_mut().writes.conflicts += 1;
            return Some(Err(mod_revision(&response)));
        }
        let revision = response.header.map_or(0, |header| header.revision);
        self.results.borrow_mut().writes.record(begin.elapsed());
        self.match_halves(kind, revision, Half::Begun(begin));
        Some(Ok(revision))
    }

    fn failed(&self, error: &client::Error) {
        let mut results = self.results.borrow_mut();
        *results.writes.errors.entry(error.to_string()).or_default() += 1;
    }

    async fn lease_of_events(&self) -> client::Result<i64> {
        if let Some(lease) = &mut *self.event_lease.borrow_mut()
            && lease.events < LEASE_EVENTS_MAX
            && lease.since.elapsed() < LEASE_SHARED_FOR
        {
            lease.events += 1;
            return Ok(lease.id);
        }
        let id = self.client(Kind::Event).grant(EVENT_SECONDS, None).await?.id;
        self.event_lease.replace(Some(EventLease { id, events: 1, since: Instant::now() }));
        Ok(id)
    }

    /// Adds the result of a request to the tally that `to` selects.
    fn record(
        &self,
        to: fn(&mut StepResult) -> &mut Tally,
        begin: Instant,
        result: Result<(), RequestError>,
    ) {
        let mut step = self.results.borrow_mut();
        let tally = to(&mut step);
        match result {
            Ok(()) => tally.record(begin.elapsed()),
            Err(error) => *tally.errors.entry(error.to_string()).or_default() += 1,
        }
    }

    async fn read_object(&self, number: u64) -> Result<(), RequestError> {
        let key = Kind::Node.key(&self.prefix, number % self.count(Kind::Node), 0);
        let found = self.client(Kind::Node).get(Get::key(key)).await?;
        if found.kvs.len() == 1 { Ok(()) } else { Err(RequestError::MissingKeys) }
    }

    /// Waits until the cache contains everything that was written before.
    async fn read_cache(&self) -> Result<(), RequestError> {
        let newest = Get::prefix(Kind::Pod.prefix(&self.prefix)).limit(1).keys_only();
        let revision =
            self.client(Kind::Pod).get(newest).await?.header.map_or(0, |header| header.revision);
        while self.pods_revision.get() < revision {
            let changed = self.pods_changed.notified();
            self.progress_wanted.notify_one();
            let _asks_again = timeout(PROGRESS_INTERVAL, changed).await;
        }
        Ok(())
    }

    /// Reads all objects of a kind in parts, or in pages if the server is older than etcd 3.7.
    async fn read_all(&self, kind: Kind) -> Result<(), RequestError> {
        let prefix = kind.prefix(&self.prefix);
        let mut keys = 0;
        let streamed = async {
            let mut parts = self.client(kind).get_in_parts(Get::prefix(prefix.clone())).await?;
            while let Some(part) = parts.next().await? {
                keys += part.kvs.len();
            }
            Ok(())
        };
        match streamed.await {
            Err(client::Error::Rejected(status)) if status.code == Code::Unimplemented => {
                let end = kv::prefix_end(prefix.as_bytes());
                keys = self.list(kind, prefix.into(), end, usize::MAX).await?;
            }
            other => other?,
        }
        let exist = self.count(kind);
        // Some pods are being replaced.
        if keys as u64 * 10 >= exist * 9 { Ok(()) } else { Err(RequestError::MissingKeys) }
    }

    /// Lists two pages at the same revision, starting at one of the namespaces.
    async fn list_pods(&self, number: u64) -> Result<(), RequestError> {
        let prefix = Kind::Pod.prefix(&self.prefix);
        let end = kv::prefix_end(prefix.as_bytes());
        let first = format!("{prefix}team-{}", number % 10);
        self.list(Kind::Pod, first.into(), end, 2).await?;
        Ok(())
    }

    /// Lists pages at the same revision. Returns the number of keys.
    async fn list(
        &self,
        kind: Kind,
        first: Bytes,
        end: Bytes,
        pages_max: usize,
    ) -> client::Result<usize> {
        let (mut next, mut revision, mut keys) = (first, 0, 0);
        for _page in 0..pages_max {
            let page = Get::range(next, end.clone()).limit(PAGE_KEYS).revision(revision);
            let response = self.client(kind).get(page).await?;
            keys += response.kvs.len();
            if revision == 0 {
                revision = response.header.map_or(0, |header| header.revision);
            }
            let Some(last) = response.kvs.last().filter(|_| response.more) else { break };
            next = [&last.key[..], &[0]].concat().into();
        }
        Ok(keys)
    }

    /// Compacts the history that is older than an interval, once per interval.
    pub(super) async fn compact_regularly(self: Rc<Self>) {
        let mut old = vec![0; self.keyspaces.len()];
        loop {
            for (connections, old) in self.keyspaces.iter().zip(&mut old) {
                let compacted = self.compact(&connections[0], old).await;
                compacted.unwrap_or_else(|error| self.failed(&error));
            }
            sleep(self.compaction_interval).await;
        }
    }

    /// Compacts up to `old`, unless that is 0, and sets `old` to the current revision.
    async fn compact(&self, client: &Client, old: &mut i64) -> client::Result<()> {
        let header = client.get(Get::key(self.prefix.clone())).await?.header;
        match std::mem::replace(old, header.map_or(0, |header| header.revision)) {
            0 => Ok(()),
            revision => client.compact(revision, false).await.map(drop),
        }
    }
}
