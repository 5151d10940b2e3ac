//! One keyspace with its stream, its neighbours, its indexer and an unreliable store. The simulator adds Raft, and keyspaces with many ranges.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster_version::ClusterVersion;
use keyspace::split::RangeId;
use keyspace::{Caller, Command, Evaluated, Machine, Request, protected_revision};
use mvcc::engine::mem::MemEngine;
use mvcc::{KeySpan, State, View};
use proto::etcdserverpb as pb;
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64;

use crate::store::{Location, StoreError, StoreRequest};
use crate::*;

pub(super) const ARCHIVE: ArchiveId = ArchiveId(0xa);
pub(super) const RANGE: RangeId = RangeId(2);
pub(super) const NAME: &str = "shop";
const ORIGIN_MS: u64 = 1_800_000_000_000;

/// An interval has this many ticks.
pub(super) const TICKS: u32 = 4;
const TICK: Duration = Duration::from_millis(250);

/// What a restore must bring back.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Contents {
    pub(super) records: Vec<mvcc::Record>,
    rows: Vec<(Bytes, Bytes)>,
}

impl Contents {
    pub(super) fn of(view: &View) -> Self {
        Self {
            records: view
                .scan(&KeySpan::all(), view.revision())
                .unwrap()
                .map(Result::unwrap)
                .collect(),
            rows: protected_revision::rows(view).unwrap().map(Result::unwrap).collect(),
        }
    }
}

enum Ended {
    Stream(RangeId, Box<Finished>),
    Pack(PackUploaded),
}

fn new_machine(seed: u64) -> Machine<MemEngine> {
    let state = State::open(Arc::new(MemEngine::new())).unwrap();
    let config = keyspace::Config { member_id: 1, limits: keyspace::Limits::default(), seed };
    let mut machine = Machine::open(state, config);
    machine.set_clock(Some(Duration::from_millis(ORIGIN_MS)));
    machine
}

pub(super) fn name_of_neighbour(range: RangeId) -> String {
    format!("other-{}", range.0)
}

pub(super) struct World {
    rng: Pcg64,
    now: Duration,
    origin_ms: u64,
    term: u64,
    pub(super) machine: Machine<MemEngine>,
    /// Other keyspaces of the shard.
    pub(super) neighbours: BTreeMap<RangeId, Machine<MemEngine>>,
    pub(super) version: ClusterVersion,
    pub(super) finalized_ms: u64,
    pub(super) limits: Limits,
    pub(super) retention: Duration,
    pub(super) epoch: u64,
    pub(super) recovery_epoch: u64,
    pub(super) range: RangeId,
    /// With commit-wait: by how much the clock that the stream sees is ahead of that of the writes.
    pub(super) clock_ahead_ms: Option<u64>,
    pub(super) streams: Streams,
    coroutines: Vec<(Coroutine<Ended>, EffectResult)>,
    indexer: Indexer,
    pub(super) roster: Roster,
    pub(super) asks_to_leave: bool,
    pub(super) store: MemoryStore,
    /// The share of the requests and reports that fail.
    pub(super) failures: f64,
    pub(super) loses_reports: bool,
    /// The error of the indexer's last round.
    pub(super) index_error: Option<BackupError>,
    /// The store refuses to create the objects whose names contain this text.
    pub(super) refused: Option<&'static str>,
    /// The store refuses to return the objects whose names contain this text.
    pub(super) unreadable: Option<&'static str>,
    /// The store does not answer the creation of the objects whose names contain this text, and these coroutines wait.
    pub(super) hangs: Option<&'static str>,
    hanging: Vec<(Coroutine<Ended>, Effect)>,
    /// Failed requests that take effect later.
    late: Vec<StoreRequest>,
    /// During a transfer of the leadership: the requests that wait for the next leader.
    waiting: Option<Vec<Request>>,
    /// All reports so far.
    sent: Vec<Report>,
    pub(super) by_revision: BTreeMap<i64, Contents>,
    pub(super) by_time: BTreeMap<u64, Contents>,
}

impl World {
    /// Its limits are so small that parts, bases and several passes are common.
    pub(super) fn new(seed: u64) -> Self {
        Self::with(
            seed,
            Limits {
                part_bytes: 150,
                summary_bytes: 5000,
                base_after_bytes: 3000,
                sort_bytes: 1000,
                uploads: 4,
                ..Limits::default()
            },
        )
    }

    /// Like [`World::new`], but all changes go to packs if they can.
    pub(super) fn with_packs(seed: u64) -> Self {
        Self::with(seed, Limits { segments_of_interval: 0, ..Self::new(seed).limits })
    }

    /// Returns when their first bases are in the index.
    pub(super) fn add_neighbours(&mut self, count: u64) {
        for range in (100..100 + count).map(RangeId) {
            self.neighbours.insert(range, new_machine(range.0));
            self.roster.archives.insert(range.0, Some(ARCHIVE));
            self.roster.last_range = range.0;
        }
        self.elect();
        self.idle(5 + u32::try_from(count).unwrap() / 4);
    }

    /// Returns when the first base is in the index.
    pub(super) fn with(seed: u64, limits: Limits) -> Self {
        let mut world = Self {
            rng: Pcg64::seed_from_u64(seed),
            now: Duration::ZERO,
            origin_ms: ORIGIN_MS,
            term: 0,
            machine: new_machine(seed),
            neighbours: BTreeMap::new(),
            version: ClusterVersion::SECOND,
            finalized_ms: 0,
            limits,
            retention: Duration::from_secs(1 << 20),
            epoch: 1,
            recovery_epoch: 0,
            range: RANGE,
            clock_ahead_ms: None,
            streams: Streams::new(seed, limits),
            coroutines: Vec::new(),
            indexer: Indexer::new(ARCHIVE, Author::default()),
            asks_to_leave: false,
            roster: Roster {
                archives: [(RANGE.0, Some(ARCHIVE))].into(),
                last_range: RANGE.0,
                ..Roster::default()
            },
            store: MemoryStore::default(),
            failures: 0.0,
            loses_reports: false,
            index_error: None,
            refused: None,
            unreadable: None,
            hangs: None,
            hanging: Vec::new(),
            late: Vec::new(),
            waiting: None,
            sent: Vec::new(),
            by_revision: BTreeMap::new(),
            by_time: BTreeMap::new(),
        };
        world.elect();
        world.idle(5);
        world
    }

    pub(super) fn time_ms(&self) -> u64 {
        self.origin_ms + u64::try_from(self.now.as_millis()).unwrap()
    }

    pub(super) fn set_clock_error(&mut self, ahead_days: u64) {
        self.origin_ms = ORIGIN_MS + ahead_days * 86_400_000;
        self.machine.set_clock(Some(Duration::from_millis(self.origin_ms)));
    }

    /// The stream and the indexer lose all that they have in memory.
    pub(super) fn elect(&mut self) {
        self.term += 1;
        for machine in self.neighbours.values_mut().chain([&mut self.machine]) {
            machine.follow();
            machine.skip(machine.applied().index + 1, self.term);
            machine.lead(self.now, self.term).unwrap();
        }
        self.indexer = Indexer::new(
            ARCHIVE,
            Author { recovery_epoch: self.recovery_epoch, term: self.term, process: 1 },
        );
        self.assign();
    }

    /// The leader makes its next plan during a transfer. So the new leader receives it, after it has begun to upload the previous plan again.
    pub(super) fn transfer_leadership_with_plan(&mut self) {
        self.waiting = Some(Vec::new());
        while self.waiting.as_ref().is_some_and(Vec::is_empty) {
            self.put("during the transfer");
            self.tick();
        }
        let forwarded = self.waiting.take().unwrap();
        self.elect();
        self.reconcile_stream();
        assert_eq!(self.coroutines.len(), 1, "the new leader uploads");
        for request in forwarded {
            self.execute(self.range, request);
        }
    }

    pub(super) fn assign(&mut self) {
        let target = Target {
            archive: ARCHIVE,
            location: Location::default(),
            interval: TICKS * TICK,
            retention: self.retention,
            max_backlog_bytes: 1 << 30,
        };
        let assignment = Assignment {
            version: ActiveVersion { version: self.version, since_ms: self.finalized_ms },
            target: target.into(),
            keyspace: NAME.into(),
            epoch: self.epoch + self.recovery_epoch,
            recovery_epoch: self.recovery_epoch,
            recoveries: 0,
            has_commit_wait: self.clock_ahead_ms.is_some(),
            description: Bytes::new(),
        };
        for &range in self.neighbours.keys() {
            let assignment =
                Assignment { keyspace: name_of_neighbour(range), ..assignment.clone() };
            self.streams.assign(self.now, range, self.term, Some(assignment));
        }
        self.streams.assign(self.now, self.range, self.term, Some(assignment));
    }

    fn execute(&mut self, range: RangeId, request: Request) {
        let machine = self.neighbours.get_mut(&range).unwrap_or(&mut self.machine);
        if let Evaluated::Propose { write_batch, .. } =
            machine.evaluate(self.now, Command::new(Caller::Node, request))
        {
            machine.apply(self.now, machine.applied().index + 1, self.term, &write_batch).unwrap();
        }
    }

    pub(super) fn put(&mut self, key: &str) {
        self.write(Request::Put(pb::PutRequest {
            key: key.to_owned().into(),
            ..Default::default()
        }));
    }

    pub(super) fn write(&mut self, request: Request) {
        self.execute(self.range, request);
        let view = self.machine.view();
        self.by_revision.insert(view.revision().0, Contents::of(&view));
        // Commit times are rounded up.
        self.by_time.insert(self.time_ms() + 100, Contents::of(&view));
    }

    fn random_request(&mut self) -> Request {
        let key = Bytes::from(format!("key-{}", self.rng.random_range(0..20)));
        let id = self.rng.random_range(1..4);
        let name = format!("role-{id}");
        match self.rng.random_range(0..20) {
            0 | 1 => Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 1 << 20 }),
            2 => Request::LeaseRevoke(pb::LeaseRevokeRequest { id }),
            3 => Request::RoleAdd(pb::AuthRoleAddRequest { name }),
            4 => Request::RoleDelete(pb::AuthRoleDeleteRequest { role: name }),
            // A compaction closes the open segment.
            5 | 6 if self.limits.segments_of_interval > 0 || self.rng.random_bool(0.1) => {
                Request::Compact(pb::CompactionRequest {
                    revision: self.machine.view().revision().0,
                    physical: false,
                })
            }
            7 => Request::DeleteRange(pb::DeleteRangeRequest {
                key,
                range_end: "key-5".into(),
                prev_kv: false,
            }),
            number => Request::Put(pb::PutRequest {
                key,
                value: number.to_string().into(),
                lease: id * (number % 2),
                ..Default::default()
            }),
        }
    }

    /// Runs random requests, with elections if anything may fail.
    pub(super) fn busy(&mut self, intervals: u32) {
        for _ in 0..intervals * TICKS {
            for _ in 0..self.rng.random_range(0..3) {
                let request = self.random_request();
                self.write(request);
            }
            if self.rng.random_bool(self.failures / 10.0) {
                self.elect();
            }
            self.tick();
        }
    }

    pub(super) fn put_in(&mut self, neighbour: RangeId, key: &str) {
        let put = pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
        self.execute(neighbour, Request::Put(put));
    }

    /// Each interval has one put in each keyspace.
    pub(super) fn steady(&mut self, intervals: u32) {
        for _ in 0..intervals {
            let key = format!("key-{}", self.now.as_secs());
            self.put(&key);
            for range in Vec::from_iter(self.neighbours.keys().copied()) {
                self.put_in(range, &key);
            }
            self.idle(1);
        }
    }

    pub(super) fn idle(&mut self, intervals: u32) {
        self.ticks(intervals * TICKS);
    }

    pub(super) fn ticks(&mut self, count: u32) {
        for _ in 0..count {
            self.tick();
        }
    }

    fn effect(&mut self, effect: Effect) -> EffectResult {
        let Effect::Store(request) = effect else { return EffectResult::Continue };
        let is_refused = match &request {
            StoreRequest::Create(name, _) => self.refused.is_some_and(|text| name.contains(text)),
            StoreRequest::Get(name) | StoreRequest::Peek(name) => {
                self.unreadable.is_some_and(|text| name.contains(text))
            }
            _ => false,
        };
        if !is_refused && !self.rng.random_bool(self.failures) {
            return EffectResult::Store(self.store.execute(request));
        }
        if !is_refused && self.rng.random_bool(0.5) {
            self.late.push(request);
        }
        EffectResult::Store(Err(StoreError::Failed("down".into())))
    }

    fn begin(&mut self, coroutine: Coroutine<Ended>, effect: Effect) {
        if let Effect::Store(StoreRequest::Create(name, _)) = &effect
            && self.hangs.is_some_and(|text| name.contains(text))
        {
            self.hanging.push((coroutine, effect));
        } else {
            let result = self.effect(effect);
            self.coroutines.push((coroutine, result));
        }
    }

    fn tick(&mut self) {
        self.now += TICK;
        for request in std::mem::take(&mut self.late) {
            let _any = self.store.execute(request);
        }
        for (coroutine, effect) in std::mem::take(&mut self.hanging) {
            self.begin(coroutine, effect);
        }
        // A coroutine that needs more steps overlaps with the next requests.
        for _ in 0..8 {
            self.reconcile_stream();
            for (_, coroutine) in self.streams.begin_packs(self.now) {
                self.coroutines.push((coroutine.map(Ended::Pack), EffectResult::Continue));
            }
            for (mut coroutine, result) in std::mem::take(&mut self.coroutines) {
                if coroutine.is_cancelled() {
                    continue;
                }
                match coroutine.resume(result) {
                    CoroutineStep::Done(Ended::Stream(range, finished)) => {
                        self.streams.finish(self.now, range, *finished)
                    }
                    CoroutineStep::Done(Ended::Pack(uploaded)) => {
                        self.streams.finish_pack(self.now, uploaded)
                    }
                    CoroutineStep::Needs(effect) => self.begin(coroutine, effect),
                }
            }
        }
        if self.now.subsec_nanos() == 0 {
            self.index();
        }
    }

    fn reconcile_stream(&mut self) {
        while let Some(range) = self.streams.take_due(self.now) {
            let leader = Leader {
                time_ms: self.time_ms() + self.clock_ahead_ms.unwrap_or(0),
                earliest_ms: Some(self.time_ms()),
                is_quiet: true,
                state: Some(self.neighbours.get(&range).unwrap_or(&self.machine).state().reader()),
            };
            for action in self.streams.reconcile(self.now, range, &leader).unwrap() {
                match action {
                    Action::Propose(request) => match &mut self.waiting {
                        Some(waiting) => waiting.push(Request::Protect(request)),
                        None => self.execute(range, Request::Protect(request)),
                    },
                    Action::Run(.., coroutine) => {
                        let coroutine =
                            coroutine.map(move |done| Ended::Stream(range, done.into()));
                        self.coroutines.push((coroutine, EffectResult::Continue))
                    }
                    Action::Leave(_) => self.asks_to_leave = true,
                    Action::Wake | Action::Log(_) => {}
                }
            }
        }
    }

    fn index(&mut self) {
        let mut reports: Vec<_> = self.streams.take_reports().collect();
        self.sent.extend(reports.clone());
        reports.retain(|_| !self.rng.random_bool(self.failures) && !self.loses_reports);
        self.run_round(reports);
    }

    /// The network delivers all reports again.
    pub(super) fn resend_reports(&mut self) {
        self.run_round(self.sent.clone());
    }

    fn run_round(&mut self, reports: Vec<Report>) {
        let round = Round {
            reports,
            roster: self.roster.clone().into(),
            time_ms: self.time_ms(),
            now: self.now,
            retention_ms: self.retention.as_secs() * 1000,
        };
        let mut indexer =
            std::mem::replace(&mut self.indexer, Indexer::new(ARCHIVE, Author::default()));
        let coroutine = Coroutine::new(1, async move |io| {
            let result = indexer.run(&io, round).await;
            (indexer, result)
        });
        let (indexer, result) = coroutine.run(|effect| self.effect(effect));
        self.indexer = indexer;
        self.asks_to_leave |= result == Err(BackupError::SharedArchive);
        self.index_error = result.err();
    }

    pub(super) fn resolve(&mut self, moment: Moment) -> Result<Resolved, BackupError> {
        self.resolve_in(NAME.to_owned(), moment)
    }

    pub(super) fn resolve_in(
        &mut self,
        name: String,
        moment: Moment,
    ) -> Result<Resolved, BackupError> {
        self.store.run(async move |io| {
            Archive::open(&io, ARCHIVE).await?.resolve(&io, &name, moment, None).await
        })
    }

    pub(super) fn build(
        &mut self,
        point: RestorePoint,
        kind: NewRange,
    ) -> Result<Contents, BackupError> {
        let limits = self.limits;
        let engine = (Arc::new(MemEngine::new()), mvcc::Limits::default());
        let state = self.store.run(async move |io| {
            build_range(&io, &point, &kind, engine, &limits, |_| Ok::<_, crate::BackupError>(()))
                .await
        })?;
        Ok(Contents::of(&state.view()))
    }

    pub(super) fn restore(&mut self, moment: Moment) -> Result<Contents, BackupError> {
        let point = self.resolve(moment)?.point;
        self.build(point, NewRange::Whole)
    }

    /// The number of chains, or the first corruption.
    pub(super) fn verify(&mut self) -> Result<usize, BackupError> {
        self.store.run(async |io| {
            let chains = Archive::open(&io, ARCHIVE).await?.chains(&io, NAME).await?;
            for chain in chains.clone() {
                if let Some(error) = chain?.verify(&io, |_, _| {}).await?.errors.first() {
                    return Err(error.clone());
                }
            }
            Ok(chains.len())
        })
    }

    pub(super) fn names_with(&self, text: &str) -> Vec<String> {
        self.store.objects.keys().filter(|name| name.contains(text)).cloned().collect()
    }
}
