//! Tests with three cores in one thread. The test decides which frames are delivered, delayed or lost.

mod forwards;
mod full_disks;
mod hung_disk;
mod large_entries;
mod long;
mod members;
mod pins;
mod quorum;
mod quota;
mod range_snapshots;
mod range_work;
mod refusals;
mod spread;
mod throttle;
mod versions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catalog::{InitialMember, SYSTEM_RANGE};
use keyspace::{Error, Request, Response};
use multiraft::{NodeId, RangeId, Store};
use mvcc::engine::mem::MemEngine;
use mvcc::engine::partition::Partition;
use prost::Message as _;
use proto::etcdserverpb as ep;
use raft::{Membership, Raft, ReplicaId, Restored, Synced};

use super::NodeInput;
use super::{
    AutoCompaction, CheckSchedule, CoreConfig, DiskSpace, FullDisk, ImportTarget, Input,
    MemtableFlushConfig, QuorumReport, RangeLimits, Reads, Shard, SnapshotOut, Task, TaskKind,
    Token, snapshot_message,
};
use crate::wire::pb;

const NODES: [u64; 3] = [1, 2, 3];

/// The range of the keyspace `default`.
const DEFAULT: RangeId = catalog::FIRST_DEFAULT_RANGE;

/// Reports that a member has this much free space.
fn disk_with(free_bytes: u64) -> Input<MemEngine> {
    let (log_bytes, state_bytes) = (free_bytes, free_bytes);
    NodeInput::DiskSpace(DiskSpace {
        log_bytes,
        log_live_bytes: 0,
        state_bytes,
        capacity_bytes: None,
    })
    .into()
}

/// The process number of node n is this number plus n.
const PROCESS: u32 = 70;

/// The number of entries that an additional range keeps in its log.
const RANGE_CATCHUP: u64 = 5;

/// The number of entries that the range of `default` keeps in its log.
const CATCHUP: u64 = 100;

/// The free space that a member needs.
const DISK_RESERVE_BYTES: u64 = 96 << 20;

/// The amount of log that is kept for snapshots.
const PINNED_BYTES_MAX: usize = 16 << 10;

struct Cluster {
    now: Duration,
    cores: BTreeMap<u64, Shard<MemEngine>>,
    /// Frames that are not delivered yet: sender, receiver, frame.
    frames: Vec<(u64, u64, Bytes)>,
    replies: BTreeMap<u64, Result<Response, Error>>,
    ready: BTreeMap<u64, Result<(), Error>>,
    /// Scans that the test has not run yet, with their nodes.
    scans: Vec<(u64, Task<MemEngine>)>,
    /// Long-running work that the test has not run yet, with its nodes.
    work: Vec<(u64, Task<MemEngine>)>,
    /// The task of each node for its state engine, which the test has not run yet.
    jobs: BTreeMap<u64, Task<MemEngine>>,
    /// Answers to offers of snapshots, by node.
    imports: BTreeMap<u64, Option<ImportTarget<MemEngine>>>,
    /// Whether the test runs the work. Otherwise it runs immediately.
    delays_work: bool,
    /// Whether the placement controller works. Otherwise its plans never end.
    runs_plans: bool,
    /// The reports of the nodes about the quorum, with their times.
    reports: Vec<(u64, Duration, QuorumReport)>,
}

/// Runs a task, and returns the input that reports it.
fn run(mut task: Task<MemEngine>) -> Input<MemEngine> {
    task.run().unwrap();
    Input::TaskDone(task)
}

/// The replica of a range on one of the [`NODES`].
fn replica_in(range: RangeId, node: u64) -> ReplicaId {
    replica(if range == SYSTEM_RANGE { node } else { placement::FIRST_REPLICA_ID + node - 1 })
}

fn replica(node: u64) -> ReplicaId {
    ReplicaId::new(node).unwrap()
}

fn core(node: u64) -> Shard<MemEngine> {
    core_with(node, keyspace::Limits::default(), storage::log::Options::default().entry_bytes_max())
}

fn core_with(node: u64, limits: keyspace::Limits, entry_bytes_max: usize) -> Shard<MemEngine> {
    let raft = raft::Config::new(replica(node), 11 * node);
    new_core(CoreConfig { entry_bytes_max, ..config(node, limits) }, &raft, 0)
}

/// A member of a new cluster with this number of additional ranges.
fn new_core(config: CoreConfig, raft: &raft::Config, ranges: u64) -> Shard<MemEngine> {
    core_on(Store::new(config.node), config, raft, ranges)
}

fn core_on(store: Store, config: CoreConfig, raft: &raft::Config, ranges: u64) -> Shard<MemEngine> {
    shards_on(store, config, raft, ranges).remove(0)
}

fn shards_on(
    store: Store,
    config: CoreConfig,
    raft: &raft::Config,
    ranges: u64,
) -> Vec<Shard<MemEngine>> {
    let members = NODES.map(|id| InitialMember {
        id,
        name: format!("n{id}"),
        peer_urls: vec![format!("http://n{id}:1")],
    });
    let engine = Arc::new(MemEngine::new());
    let bootstrap = |txn: &mut keyspace::Transaction<'_>| {
        catalog::bootstrap_cluster(txn, &members, None)?;
        for number in 0..ranges {
            let placement =
                placement::Placement { leader: 0, ..placement::Placement::bootstrapped(&NODES) };
            let mut keyspace = catalog::Keyspace::default();
            keyspace.name = format!("k{number}");
            catalog::bootstrap_keyspace(txn, keyspace, placement)?;
        }
        Ok(())
    };
    crate::boot::write_bootstrap_records(&engine, &members, bootstrap).unwrap();
    let restored = Restored::bootstrap(Membership::of_voters(NODES.map(replica)));
    let system = Raft::new(Duration::ZERO, raft.clone(), restored).unwrap();
    let config = CoreConfig { replica: raft.clone(), high_replica: raft.clone(), ..config };
    Shard::open_all(Duration::ZERO, &config, store, &engine, system, BTreeMap::new()).unwrap()
}

fn config(node: u64, limits: keyspace::Limits) -> CoreConfig {
    let state = mvcc::Limits { memtable_root_bits: 4, ..mvcc::Limits::default() };
    CoreConfig {
        directory_version: Default::default(),
        relocation: catalog::Relocation::default(),
        node: NodeId(node),
        settings: super::CoreSettings {
            backup: backup::Limits::default(),
            shards: super::ShardCount::ONE,
            request_timeout: Duration::from_secs(7),
            reads: Reads::Quorum,
            catalog_limits: catalog::Limits::default(),
            auto_compaction: AutoCompaction::Off,
            checks: CheckSchedule::default(),
            range_hibernate_after: Duration::from_secs(1000),
            requests_at_once: u64::MAX,
            bytes_at_once: usize::MAX,
            apply_at_once: 4096,
            paced_from: usize::MAX,
            snapshot_pinned_bytes_max: PINNED_BYTES_MAX,
            move_bytes_per_s: 0,
            control: control::Settings {
                dead_after: Duration::from_secs(300),
                disk_reserve_bytes: DISK_RESERVE_BYTES,
                background_percent: 50,
                imports_at_once: 4,
            },
        },
        crashes: BTreeMap::new(),
        machine: keyspace::Config { member_id: node, limits, seed: 7 * node },
        high_priority: RangeLimits { catchup_entries: CATCHUP, requests_max: None, state },
        normal_priority: RangeLimits {
            catchup_entries: RANGE_CATCHUP,
            requests_max: Some(RANGE_REQUESTS_MAX),
            state,
        },
        replica: raft::Config::new(replica(node), 11 * node),
        high_replica: raft::Config::new(replica(node), 11 * node),
        flight_bytes_max: usize::MAX,
        log_caches_bytes_max: usize::MAX,
        process: PROCESS + u32::try_from(node).unwrap(),
        entry_bytes_max: storage::log::Options::default().entry_bytes_max(),
        memtable_flushes: MemtableFlushConfig {
            bytes_min: 1 << 20,
            bytes_max: 1 << 20,
            memtable_bytes_max: usize::MAX,
            interval: Duration::from_secs(30),
        },
    }
}

impl Shard<MemEngine> {
    /// The state machine of `default`.
    fn data(&self) -> &keyspace::Machine<Partition<MemEngine>> {
        self.machine_of(DEFAULT).unwrap()
    }
}

impl<E: mvcc::engine::Engine> Shard<E> {
    fn status(&self) -> crate::MemberStatus {
        self.as_first().expect("each node of these tests has one shard").status()
    }
}

impl Cluster {
    fn new() -> Cluster {
        Cluster::with(NODES.map(|node| (node, core(node))).into())
    }

    /// A cluster in which requests that read more rows than this are long-running work.
    fn with_rows_at_once(rows_at_once: usize) -> Cluster {
        let limits = keyspace::Limits { rows_at_once, ..keyspace::Limits::default() };
        let entry_bytes_max = storage::log::Options::default().entry_bytes_max();
        Cluster { delays_work: true, ..Cluster::with_limits(&limits, entry_bytes_max) }
    }

    fn with(cores: BTreeMap<u64, Shard<MemEngine>>) -> Cluster {
        Cluster {
            now: Duration::ZERO,
            cores,
            frames: Vec::new(),
            replies: BTreeMap::new(),
            ready: BTreeMap::new(),
            scans: Vec::new(),
            work: Vec::new(),
            jobs: BTreeMap::new(),
            imports: BTreeMap::new(),
            delays_work: false,
            runs_plans: false,
            reports: Vec::new(),
        }
    }

    fn step(&mut self, node: u64, input: Input<MemEngine>) {
        self.cores.get_mut(&node).unwrap().step(self.now, input).unwrap();
    }

    /// Flushes until the node has nothing more to do. All writes are durable immediately.
    fn flush(&mut self, node: u64) {
        loop {
            let output = self.cores.get_mut(&node).unwrap().flush(self.now).unwrap();
            self.replies.extend(output.replies.into_iter().map(|(token, reply)| (token.0, reply)));
            self.ready.extend(output.ready.into_iter().map(|(token, point)| (token.0, point)));
            self.keep_tasks(node, output.tasks);
            self.imports.extend(output.imports.into_iter().map(|(_, target)| (node, target)));
            self.reports.extend(output.quorum.map(|report| (node, self.now, report)));
            let mut send = output.send;
            let mut written = Vec::new();
            for write in output.writes {
                send.extend(write.then.release(&Synced::in_memory()));
                written.push(write.id);
            }
            self.frames.extend(send.into_iter().map(|out| (node, out.to.0, out.bytes)));
            let is_done = written.is_empty();
            for id in written {
                self.step(node, Input::LogWritten(id));
            }
            if is_done && (self.delays_work || !self.run_next_work(node)) {
                break;
            }
        }
    }

    fn keep_tasks(&mut self, node: u64, tasks: Vec<Task<MemEngine>>) {
        for task in tasks {
            match task.kind {
                TaskKind::Scan => self.scans.push((node, task)),
                TaskKind::Evaluate | TaskKind::Apply => self.work.push((node, task)),
                TaskKind::Plan if self.runs_plans => self.work.push((node, task)),
                TaskKind::Plan | TaskKind::Free => {}
                _ => assert!(self.jobs.insert(node, task).is_none(), "two tasks use the engine"),
            }
        }
    }

    /// Runs the tasks of a node for its state engine until there are none. Returns their kinds.
    fn run_jobs(&mut self, node: u64) -> Vec<TaskKind> {
        let mut kinds = Vec::new();
        while let Some(task) = self.jobs.remove(&node) {
            kinds.push(task.kind);
            assert!(kinds.len() < 100, "the tasks do not end: {kinds:?}");
            self.handle(node, run(task));
        }
        kinds
    }

    /// Writes everything that a node has applied to its state engine. Returns the kinds of the tasks.
    fn persist(&mut self, node: u64) -> Vec<TaskKind> {
        self.handle(node, Input::Persist(Token(u64::MAX)));
        let kinds = self.run_jobs(node);
        assert_eq!(self.ready.remove(&u64::MAX), Some(Ok(())));
        kinds
    }

    /// Offers a snapshot to a node. Returns `None` if the snapshot must wait.
    fn offer(&mut self, node: u64, range: RangeId) -> Option<ImportTarget<MemEngine>> {
        self.handle(node, Input::SnapshotOffered(range, Token(0)));
        self.imports.remove(&node).map(|target| target.expect("the snapshot is not refused"))
    }

    /// Runs the oldest work of a node, if there is any.
    fn run_next_work(&mut self, node: u64) -> bool {
        let Some(at) = self.work.iter().position(|(of, _)| *of == node) else { return false };
        let (_, work) = self.work.remove(at);
        self.step(node, run(work));
        true
    }

    /// Runs the oldest work of a node, then flushes.
    fn run_work(&mut self, node: u64) -> bool {
        let worked = self.run_next_work(node);
        self.flush(node);
        worked
    }

    /// Steps, then flushes.
    fn handle(&mut self, node: u64, input: Input<MemEngine>) {
        self.step(node, input);
        self.flush(node);
    }

    /// Delivers frames between these nodes until there are none. Other frames remain undelivered.
    fn deliver_all(&mut self, nodes: &[u64]) {
        let between =
            |(from, to, _): &mut (u64, u64, Bytes)| nodes.contains(from) && nodes.contains(to);
        loop {
            let due: Vec<_> = self.frames.extract_if(.., between).collect();
            if due.is_empty() {
                break;
            }
            for (from, to, frame) in due {
                self.handle(to, Input::Frame(NodeId(from), frame));
            }
        }
    }

    /// Lets the time pass for which `node` holds its commit notices.
    fn send_notices(&mut self, node: u64) {
        self.now += self.cores[&node].shared.config.message_delay();
        self.flush(node);
    }

    /// Makes `node` the leader with the votes of `nodes`, which have not received messages of a leader for some time.
    fn elect(&mut self, node: u64, nodes: &[u64]) {
        self.now += Duration::from_secs(3);
        for _ in 0..3 {
            self.handle(node, Input::Tick);
            self.deliver_all(nodes);
            if self.cores[&node].status().serving {
                return;
            }
            self.now += Duration::from_secs(3);
        }
        panic!("{node} is not elected");
    }

    fn put(&mut self, node: u64, token: u64, key: &str) {
        let put =
            ep::PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() };
        self.handle(node, Input::Client(DEFAULT.into(), Token(token), Request::Put(put).into()));
    }

    /// Removes and returns the frames from one node to another.
    fn take_frames(&mut self, from: u64, to: u64) -> Vec<Bytes> {
        let taken = self.frames.extract_if(.., |(f, t, _)| (*f, *t) == (from, to));
        taken.map(|(_, _, frame)| frame).collect()
    }
}

/// The numbers of the additional ranges.
const RANGES: [u64; 3] = [3, 4, 5];

/// The maximum number of pending requests in one of them.
const RANGE_REQUESTS_MAX: usize = 10;

impl Cluster {
    /// A cluster with additional ranges.
    fn with_ranges() -> Cluster {
        Cluster::new().and_ranges()
    }

    /// Creates the nodes again, with their current settings and the additional ranges.
    fn and_ranges(self) -> Cluster {
        let mut cluster = self;
        for (&node, core) in &mut cluster.cores {
            let raft = raft::Config::new(replica(node), 11 * node);
            *core = new_core(core.shared.config.clone(), &raft, RANGES.len() as u64);
        }
        cluster
    }

    fn put_in_range(&mut self, node: u64, range: u64, token: u64) {
        let put = ep::PutRequest { key: Bytes::from_static(b"k"), ..Default::default() };
        self.handle(
            node,
            Input::Client(RangeId(range).into(), Token(token), Request::Put(put).into()),
        );
    }

    /// Delivers all frames, but removes the messages of one range.
    fn deliver_without_range(&mut self, lost: u64) {
        while !self.frames.is_empty() {
            for (from, to, bytes) in std::mem::take(&mut self.frames) {
                let mut frame = pb::Frame::decode(bytes).unwrap();
                for section in &mut frame.sections {
                    section.messages.retain(|message| message.group != lost);
                }
                let frame = frame.encode_to_vec().into();
                self.handle(to, Input::Frame(NodeId(from), frame));
            }
        }
    }
}

/// A range without a quorum does not delay others. It accepts only its share of requests, and answers them at their
/// deadline.
#[test]
fn a_blocked_range_does_not_delay_others() {
    let mut cluster = Cluster::with_ranges();
    cluster.elect(1, &NODES);
    assert_eq!(cluster.cores[&1].counts().ranges_led, 2 + RANGES.len());
    assert_eq!(cluster.cores[&1].ranges_awake(), 2, "no other range has received a request");
    let [blocked, others @ ..] = RANGES;
    let many = 2 * RANGE_REQUESTS_MAX as u64;
    for token in 0..many {
        cluster.put_in_range(1, blocked, token);
    }
    for (token, range) in (100..).zip(others) {
        cluster.put_in_range(2, range, token);
    }
    cluster.put(3, 200, "k");
    cluster.deliver_without_range(blocked);
    for token in [100, 101, 200] {
        assert!(is_put(cluster.replies.get(&token)), "{token}: {:?}", cluster.replies.get(&token));
    }
    let refused = |(token, reply): (&u64, &Result<Response, Error>)| {
        (*token < many && reply == &Err(Error::TooManyRequests)).then_some(*token)
    };
    let refused: Vec<u64> = cluster.replies.iter().filter_map(refused).collect();
    assert_eq!(refused, (many / 2..many).collect::<Vec<_>>());
    cluster.now += Duration::from_secs(8);
    cluster.handle(1, Input::Tick);
    for token in 0..many / 2 {
        assert_eq!(cluster.replies.get(&token), Some(&Err(Error::Timeout)), "{token}");
    }
}

/// Memtable flushes of several ranges are one write, and truncate the logs of these ranges.
#[test]
fn memtable_flushes_of_several_ranges_are_one_write() {
    let mut cluster = Cluster::with_ranges();
    cluster.elect(1, &NODES);
    for (token, range) in (0..).zip(RANGES) {
        cluster.put_in_range(1, range, token);
        cluster.deliver_all(&NODES);
    }
    assert!(cluster.cores[&1].memtable_bytes() > 0);
    cluster.cores[&1].engine().fail_writes_after(Some(1));
    assert_eq!(cluster.persist(1), [TaskKind::MemtableFlush]);
    assert_eq!(cluster.persist(1), [], "a memtable flush began without new data");
    let core = &cluster.cores[&1];
    assert_eq!(core.memtable_bytes(), 0);
    for range in [SYSTEM_RANGE.0, DEFAULT.0].into_iter().chain(RANGES) {
        let state = core.machine_of(RangeId(range)).unwrap().state();
        assert_eq!(state.durable(), state.applied());
    }
}

#[test]
fn a_range_that_keeps_asking_for_memtable_flushes_starves_no_other() {
    let mut cluster = Cluster::with_ranges();
    cluster.cores.get_mut(&1).unwrap().shared.config.memtable_flushes.bytes_max = 1;
    let mut cluster = cluster.and_ranges();
    cluster.elect(1, &NODES);
    let other = DEFAULT.0 + 1;
    for token in 0..10 {
        cluster.put_in_range(1, DEFAULT.0, token);
        if token == 3 {
            cluster.put_in_range(1, other, 100);
        }
        cluster.deliver_all(&NODES);
        cluster.cores.get_mut(&1).unwrap().write_soon(DEFAULT);
        let task = cluster.jobs.remove(&1).unwrap();
        cluster.handle(1, run(task));
    }
    let state = cluster.cores[&1].machine_of(RangeId(other)).unwrap().state();
    assert_eq!(state.durable(), state.applied());
}

fn is_put(reply: Option<&Result<Response, Error>>) -> bool {
    matches!(reply, Some(Ok(Response::Put(_))))
}

/// A member leads for a second time. Its lost proposals of the first time must not delay new ones.
#[test]
fn lost_proposals_do_not_delay_a_second_leadership() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    for number in 0..50 {
        cluster.put(1, number, "lost");
    }
    cluster.frames.clear();
    cluster.elect(2, &[2, 3]);
    cluster.deliver_all(&NODES);
    assert_eq!(cluster.cores[&1].status().leader, Some(NodeId(2)));
    cluster.put(2, 100, "kept");
    cluster.deliver_all(&NODES);
    cluster.elect(1, &NODES);
    assert!(cluster.cores[&1].status().last.0 < 50, "the lost entries are still in the log");
    cluster.put(1, 101, "new");
    cluster.deliver_all(&NODES);
    assert!(is_put(cluster.replies.get(&100)) && is_put(cluster.replies.get(&101)));
    for number in 0..50 {
        assert!(!is_put(cluster.replies.get(&number)), "{number}: {:?}", cluster.replies[&number]);
    }
    assert_eq!(cluster.cores[&1].status().proposals_in_flight, 0);
}

/// A member ignores a response to an earlier process with the same identity, and one from a member to which it has sent
/// no request.
#[test]
fn responses_without_a_request_are_ignored() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    cluster.put(2, 1, "k");
    cluster.handle(2, Input::ReadIndex(DEFAULT.into(), Token(2)));
    let asked: Vec<pb::Section> =
        cluster.take_frames(2, 1).into_iter().flat_map(sections_of).collect();
    let forward = asked.iter().flat_map(|frame| &frame.forwards).next().unwrap();
    let point = asked.iter().flat_map(|frame| &frame.read_indexes).next().unwrap();
    assert_eq!([forward.id >> 32, point.id >> 32], [u64::from(PROCESS) + 2; 2]);
    let (kind, bytes) =
        crate::wire::request::encode_response(&Response::Put(proto::wire::PutResponse::default()));
    let answer = |put: u64, read: u64| {
        let reply = pb::ForwardReply {
            range: DEFAULT.0,
            id: put,
            kind,
            response: Some(bytes.clone()),
            error: None,
            applied: 1,
        };
        let point = pb::ReadIndexReply { id: read, index: Some(1), range: DEFAULT.0 };
        let section = pb::Section {
            forward_replies: vec![reply],
            read_index_replies: vec![point],
            ..Default::default()
        };
        Bytes::from(frame_with(section).encode_to_vec())
    };
    // A response to the previous process, which had the same ids except for the process number.
    let before = |id: u64| id - (1 << 32);
    let stale = answer(before(forward.id), before(point.id));
    cluster.handle(2, Input::Frame(NodeId(1), stale));
    // A response from a member that has received no request.
    cluster.handle(2, Input::Frame(NodeId(3), answer(forward.id, point.id)));
    assert!(cluster.replies.is_empty() && cluster.ready.is_empty());
    cluster.handle(2, Input::Frame(NodeId(1), answer(forward.id, point.id)));
    assert!(is_put(cluster.replies.get(&1)));
    assert_eq!(cluster.ready.get(&2), Some(&Ok(())));
}

/// A leader that was partitioned, and does not know of its successor yet, receives a read. The message that makes the
/// read fail also names the new leader, and no other message will.
#[test]
fn a_read_on_a_former_leader_continues_on_the_next_one() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    cluster.elect(2, &[2, 3]);
    cluster.handle(1, Input::ReadIndex(DEFAULT.into(), Token(1)));
    assert!(cluster.cores[&1].status().serving && cluster.ready.is_empty());
    cluster.deliver_all(&NODES);
    assert_eq!(cluster.ready.get(&1), Some(&Ok(())));
}

/// A request for a read index is lost with the connection, but the leader stays the same. The member sends the request
/// again.
#[test]
fn a_lost_request_for_a_read_index_is_retried() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    cluster.handle(2, Input::ReadIndex(DEFAULT.into(), Token(1)));
    assert_eq!(cluster.take_frames(2, 1).len(), 1);
    cluster.handle(2, Input::Unreachable(NodeId(1), Duration::MAX));
    cluster.deliver_all(&NODES);
    assert!(cluster.ready.is_empty());
    cluster.now += Duration::from_millis(500);
    cluster.handle(2, Input::Tick);
    cluster.deliver_all(&NODES);
    assert_eq!(cluster.ready.get(&1), Some(&Ok(())));
    // Retried requests do not extend the deadline.
    cluster.handle(2, Input::ReadIndex(DEFAULT.into(), Token(2)));
    for _ in 0..13 {
        cluster.take_frames(2, 1);
        cluster.handle(2, Input::Unreachable(NodeId(1), Duration::MAX));
        assert!(!cluster.ready.contains_key(&2));
        cluster.now += Duration::from_millis(500);
        cluster.handle(1, Input::Tick);
        cluster.deliver_all(&[1, 3]);
        cluster.handle(2, Input::Tick);
    }
    cluster.now += Duration::from_millis(500);
    cluster.handle(2, Input::Tick);
    assert_eq!(cluster.ready.get(&2), Some(&Err(Error::Timeout)));
}

/// A leader loses its leadership right after it was confirmed. It must not send a response that depends on proposals
/// which are lost, too.
#[test]
fn a_response_that_depends_on_lost_proposals_is_not_sent() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    // This transaction might write, so the leader evaluates it, but in this case it only reads.
    let compare = ep::Compare {
        result: ep::compare::CompareResult::Greater as i32,
        target: ep::compare::CompareTarget::Version as i32,
        key: Bytes::from_static(b"dirty"),
        target_union: Some(ep::compare::TargetUnion::Version(0)),
        ..Default::default()
    };
    let put = ep::PutRequest { key: Bytes::from_static(b"other"), ..Default::default() };
    let txn = ep::TxnRequest {
        compare: vec![compare],
        success: Vec::new(),
        failure: vec![ep::RequestOp { request: Some(ep::request_op::Request::RequestPut(put)) }],
    };
    cluster.put(1, 1, "dirty");
    cluster.frames.clear();
    cluster.handle(1, Input::Client(DEFAULT.into(), Token(2), Request::Txn(txn).into()));
    // Node 2 receives the heartbeat that confirms leadership. Its response is not delivered yet.
    let question = cluster.take_frames(1, 2);
    assert!(!question.is_empty());
    for frame in question {
        let mut only_beats = pb::Frame::decode(frame).unwrap();
        for section in &mut only_beats.sections {
            section.messages.retain(is_heartbeat);
        }
        let frame = only_beats.encode_to_vec().into();
        cluster.handle(2, Input::Frame(NodeId(1), frame));
    }
    let confirmation = cluster.take_frames(2, 1);
    assert!(!confirmation.is_empty());
    cluster.frames.clear();
    cluster.elect(3, &[2, 3]);
    let from_new_leader = cluster.take_frames(3, 1);
    for frame in confirmation {
        cluster.step(1, Input::Frame(NodeId(2), frame));
    }
    for frame in from_new_leader {
        cluster.step(1, Input::Frame(NodeId(3), frame));
    }
    cluster.flush(1);
    cluster.deliver_all(&NODES);
    for number in 10..20 {
        cluster.put(3, number, "clean");
        cluster.deliver_all(&NODES);
    }
    assert!(is_put(cluster.replies.get(&19)));
    assert_eq!(cluster.replies.get(&2), Some(&Err(Error::LeaderChanged)));
}

fn is_heartbeat(message: &pb::GroupMessage) -> bool {
    let decoded = crate::wire::message::decode(message.clone()).unwrap();
    matches!(decoded.message.body, raft::Body::Heartbeat { .. })
}

fn sections_of(frame: Bytes) -> Vec<pb::Section> {
    pb::Frame::decode(frame).unwrap().sections
}

fn frame_with(section: pb::Section) -> pb::Frame {
    pb::Frame { sections: vec![section], ..pb::Frame::default() }
}
