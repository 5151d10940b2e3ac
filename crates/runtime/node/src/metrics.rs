//! The metrics of a node. They have the names of etcd's metrics if they have the same meaning.

mod queues;

use std::fmt::Write as _;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use node_core::{FullDisk, MemberStatus, Problem, ProblemKind};
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use self::queues::Queues;
use crate::NodeId;

/// An apply that takes longer than this is slow, as in etcd.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// The metrics of a node, which any thread can update.
pub(crate) struct Metrics {
    /// The duration of a sync of the log.
    pub(crate) wal_fsync_seconds: Histogram,
    /// The time from the commit of entries until readers see them.
    commit_seconds: Histogram,
    /// The duration of a turn of the core in which it has applied changes of keys, in any keyspace.
    pub(crate) apply_seconds: Histogram,
    /// The active cluster version.
    pub(crate) cluster_version: Gauge,
    /// The bound for the error of the wall clock. Infinite if there is none.
    pub(crate) clock_error_seconds: Gauge<f64, AtomicU64>,
    /// The bytes written to the log.
    pub(crate) log_bytes: Counter,
    known_peers: Family<[(&'static str, Member); 2], Gauge>,
    /// Connections to a peer port that were closed because too many were not identified.
    pub(crate) handshakes_dropped: Counter,
    /// The duration of a memtable flush.
    pub(crate) memtable_flush_seconds: Histogram,
    slow_applies: Counter,
    late_heartbeats: Counter,
    splits_and_merges: Counter,
    raft_messages: Counter,
    allocations: Counter,
    leader_changes: Counter,
    proposals_pending: Gauge,
    proposals_failed: Counter,
    puts: Counter,
    deletions: Counter,
    txns: Counter,
    pub(crate) snapshots_sent: Counter,
    pub(crate) snapshots_received: Counter,
    /// Entries appended to the log, for all ranges.
    pub(crate) log_entries: Counter,
    ranges_led: Gauge,
    ranges: Gauge,
    ranges_awake: Gauge,
    ranges_unconverged: Gauge,
    pub(crate) shards: Shards,
    disk_full: Gauge,
    problems: Family<[(&'static str, &'static str); 1], Gauge>,
    confirmed_by_lease: Counter,
    confirmed_by_quorum: Counter,
    commit_waits: Counter,
    commit_wait_seconds: Counter<f64>,
    pub(crate) queues: Queues,
    pub(crate) size: Size,
    pub(crate) sent: Sent,
    received: Family<From, Counter>,
}

/// The size of the state, in bytes.
#[derive(Default)]
pub(crate) struct Size {
    /// What counts towards the quota: the rows of the state engine, and the memtables.
    pub(crate) total: Gauge,
    /// The rows of the state engine.
    pub(crate) in_use: Gauge,
    /// The file of the state engine, including unused space that later writes will use.
    pub(crate) file: Gauge,
    /// The total at which this member refuses writes.
    pub(crate) total_max: Gauge,
    /// The free space of the disk with the state, or of that with the log if it has less.
    pub(crate) disk_free: Gauge,
}

/// A member in a label, in hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Member(u64);

impl EncodeLabelValue for Member {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> std::fmt::Result {
        write!(encoder, "{:x}", self.0)
    }
}

/// Labels are case-sensitive, and those of etcd begin with a capital letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
#[expect(non_snake_case, reason = "the name of etcd's label")]
struct To {
    To: Member,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
#[expect(non_snake_case, reason = "the name of etcd's label")]
struct From {
    From: Member,
}

/// What this member sends to its peers, without snapshots.
#[derive(Clone)]
pub(crate) struct Sent {
    frames: Counter,
    bytes: Counter,
    bytes_to: Family<To, Counter>,
    failures_to: Family<To, Counter>,
    round_trip_seconds_to: Family<To, Histogram, fn() -> Histogram>,
    last_round_trip_to: Family<To, Gauge<f64, AtomicU64>>,
}

/// What this member sends to one peer.
#[derive(Clone)]
pub(crate) struct SentTo {
    frames: Counter,
    bytes: Counter,
    bytes_to: Counter,
    /// Frames that were dropped, and attempts to connect that have failed.
    pub(crate) failures: Counter,
    /// The time until the peer answers an empty frame.
    round_trip_seconds: Histogram,
    last_round_trip: Gauge<f64, AtomicU64>,
}

type ByShard<M> = Family<[(&'static str, u32); 1], M>;

/// See [`ShardLoad`](crate::ShardLoad).
#[derive(Default)]
pub(crate) struct Shards {
    busy_seconds: ByShard<Counter<f64, AtomicU64>>,
    queued: ByShard<Gauge>,
    ranges: ByShard<Gauge>,
    ranges_led: ByShard<Gauge>,
}

impl Shards {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "quorate_core_thread_busy_seconds",
            "The time in which a core thread has had work",
            self.busy_seconds.clone(),
        );
        registry.register(
            "quorate_core_thread_queued_events",
            "The events that wait for a core thread",
            self.queued.clone(),
        );
        registry.register(
            "quorate_core_thread_ranges",
            "The replicas on a core thread",
            self.ranges.clone(),
        );
        registry.register(
            "quorate_core_thread_ranges_led",
            "The ranges that a core thread leads",
            self.ranges_led.clone(),
        );
    }
}

impl Sent {
    pub(crate) fn new() -> Sent {
        Sent {
            frames: Counter::default(),
            bytes: Counter::default(),
            bytes_to: Family::default(),
            failures_to: Family::default(),
            round_trip_seconds_to: Family::new_with_constructor(seconds),
            last_round_trip_to: Family::default(),
        }
    }

    pub(crate) fn last_round_trip(&self, peer: NodeId) -> Option<Duration> {
        let seconds = self.last_round_trip_to.get(&To { To: Member(peer.0) })?.get();
        (seconds > 0.0).then(|| Duration::from_secs_f64(seconds))
    }

    /// The metrics for a peer. They exist from now on, so that their first change is visible.
    pub(crate) fn to(&self, peer: NodeId) -> SentTo {
        let to = To { To: Member(peer.0) };
        SentTo {
            frames: self.frames.clone(),
            bytes: self.bytes.clone(),
            bytes_to: self.bytes_to.get_or_create_owned(&to),
            failures: self.failures_to.get_or_create_owned(&to),
            round_trip_seconds: self.round_trip_seconds_to.get_or_create_owned(&to),
            last_round_trip: self.last_round_trip_to.get_or_create_owned(&to),
        }
    }
}

impl SentTo {
    pub(crate) fn observe_round_trip(&self, took: Duration) {
        self.round_trip_seconds.observe(took.as_secs_f64());
        self.last_round_trip.set(took.as_secs_f64());
    }
    /// Counts a frame.
    pub(crate) fn frame(&self, bytes: usize) {
        self.frames.inc();
        self.bytes.inc_by(bytes as u64);
        self.bytes_to.inc_by(bytes as u64);
    }
}

/// 17 buckets from 100 us to 6.5 s. Each is twice as wide as the one before.
fn seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.0001, 2.0, 17))
}

impl Metrics {
    pub(crate) fn new() -> Metrics {
        Metrics {
            wal_fsync_seconds: seconds(),
            commit_seconds: seconds(),
            apply_seconds: seconds(),
            log_bytes: Counter::default(),
            known_peers: Family::default(),
            handshakes_dropped: Counter::default(),
            memtable_flush_seconds: seconds(),
            slow_applies: Counter::default(),
            late_heartbeats: Counter::default(),
            splits_and_merges: Counter::default(),
            raft_messages: Counter::default(),
            allocations: Counter::default(),
            leader_changes: Counter::default(),
            proposals_pending: Gauge::default(),
            proposals_failed: Counter::default(),
            puts: Counter::default(),
            deletions: Counter::default(),
            txns: Counter::default(),
            snapshots_sent: Counter::default(),
            snapshots_received: Counter::default(),
            log_entries: Counter::default(),
            ranges_led: Gauge::default(),
            ranges: Gauge::default(),
            ranges_awake: Gauge::default(),
            cluster_version: Gauge::default(),
            clock_error_seconds: Gauge::default(),
            ranges_unconverged: Gauge::default(),
            shards: Shards::default(),
            disk_full: Gauge::default(),
            problems: Family::default(),
            confirmed_by_lease: Counter::default(),
            commit_waits: Counter::default(),
            commit_wait_seconds: Counter::default(),
            confirmed_by_quorum: Counter::default(),
            queues: Queues::default(),
            size: Size::default(),
            sent: Sent::new(),
            received: Family::default(),
        }
    }

    /// Shows the number of problems of each kind.
    pub(crate) fn set_problems(&self, problems: &[Problem]) {
        for &kind in ProblemKind::ALL {
            let count = problems.iter().filter(|problem| problem.kind == kind).count();
            self.problems.get_or_create(&[("kind", kind.name())]).set(signed(count as u64));
        }
    }

    /// Counts the bytes that `peer` sends to this member.
    pub(crate) fn received_from(&self, peer: NodeId) -> Counter {
        self.received.get_or_create_owned(&From { From: Member(peer.0) })
    }

    /// Shows the members that this one knows. As in etcd, they include itself.
    pub(crate) fn know_peers(&self, own: NodeId, peers: impl Iterator<Item = NodeId>) {
        self.known_peers.clear();
        for peer in peers.chain([own]) {
            let labels = [("Local", Member(own.0)), ("Remote", Member(peer.0))];
            self.known_peers.get_or_create(&labels).set(1);
        }
    }

    /// Updates the metrics with the current status.
    pub(crate) fn observe(&self, status: &MemberStatus) {
        for (counter, count) in [
            (&self.leader_changes, status.leader_changes),
            (&self.late_heartbeats, status.late_heartbeats),
            (&self.raft_messages, status.counts.raft_messages),
            (&self.allocations, bounded::allocations()),
            (&self.splits_and_merges, status.counts.splits_and_merges),
            (&self.proposals_failed, status.counts.proposals_failed),
            (&self.confirmed_by_lease, status.counts.confirmed_by_lease),
            (&self.confirmed_by_quorum, status.counts.confirmed_by_quorum),
            (&self.commit_waits, status.counts.commit_waits),
        ] {
            counter.inner().store(count, Ordering::Relaxed);
        }
        let waited_s = status.counts.commit_waited.as_secs_f64();
        self.commit_wait_seconds.inner().store(waited_s.to_bits(), Ordering::Relaxed);
        self.proposals_pending.set(signed(status.proposals_in_flight as u64));
        self.ranges_led.set(signed(status.counts.ranges_led as u64));
        self.ranges.set(signed(status.counts.ranges as u64));
        self.ranges_awake.set(signed(status.ranges_awake as u64));
        self.ranges_unconverged.set(signed(status.counts.ranges_unconverged as u64));
        self.disk_full.set(i64::from(status.full_disk.is_some_and(FullDisk::is_own)));
    }

    pub(crate) fn observe_shards(&self, loads: &[crate::ShardLoad]) {
        for (shard, load) in (0..).zip(loads) {
            let label = [("core_thread", shard)];
            let busy = load.busy.as_secs_f64().to_bits();
            self.shards.busy_seconds.get_or_create(&label).inner().store(busy, Ordering::Relaxed);
            self.shards.queued.get_or_create(&label).set(signed(load.queued as u64));
            self.shards.ranges.get_or_create(&label).set(signed(load.ranges as u64));
            self.shards.ranges_led.get_or_create(&label).set(signed(load.ranges_led as u64));
        }
    }

    /// Counts applied commits by the changes that they contain.
    pub(crate) fn applied<'a>(&self, commits: impl Iterator<Item = &'a mvcc::Commit>) {
        let mut puts = 0;
        let mut deletions = 0;
        let mut txns = 0;
        for commit in commits {
            let written = commit.changes.iter().filter(|change| change.record.is_some()).count();
            puts += written as u64;
            deletions += commit.change_count() - written as u64;
            txns += u64::from(commit.change_count() > 1);
        }
        self.puts.inc_by(puts);
        self.deletions.inc_by(deletions);
        self.txns.inc_by(txns);
    }

    /// Records how long committed entries took until readers could see them.
    pub(crate) fn visible_after(&self, took: Duration) {
        self.commit_seconds.observe(took.as_secs_f64());
        if took > SLOW_APPLY {
            self.slow_applies.inc();
        }
    }

    /// Registers the metrics. The frontend registers those that it derives from [`MemberStatus`].
    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "The problems that this node knows: see `quorate status`";
        registry.register("quorate_problems", help, self.problems.clone());
        let help = "The bound for the error of the wall clock, or infinity";
        registry.register("quorate_clock_error_seconds", help, self.clock_error_seconds.clone());
        let help = "The active cluster version, as far as this member knows";
        registry.register("quorate_cluster_version", help, self.cluster_version.clone());
        self.register_counters(registry);
        self.register_peers(registry);
        self.queues.register(registry);
        self.register_states(registry);
    }

    fn register_states(&self, registry: &mut Registry) {
        for (name, help, gauge) in [
            (
                "etcd_server_proposals_pending",
                "Proposals that are not applied yet",
                &self.proposals_pending,
            ),
            ("quorate_ranges_led", "Ranges that this member leads", &self.ranges_led),
            ("quorate_ranges", "Ranges with a replica on this member", &self.ranges),
            ("quorate_ranges_awake", "Ranges whose state is open", &self.ranges_awake),
            (
                "quorate_ranges_unconverged",
                "Ranges that this member leads, and has yet to adapt to their placements",
                &self.ranges_unconverged,
            ),
            (
                "quorate_disk_full",
                "1 if the disk of this member has too little free space, so that it refuses writes while it leads",
                &self.disk_full,
            ),
            (
                "etcd_mvcc_db_total_size_in_bytes",
                "Size of the state as the quota counts it: rows on disk and in memory",
                &self.size.total,
            ),
            (
                "etcd_mvcc_db_total_size_in_use_in_bytes",
                "Size of the rows on disk, without compression",
                &self.size.in_use,
            ),
            (
                "quorate_state_file_bytes",
                "Size of the compressed files with the rows, including replaced rows that no LSM compaction has removed yet",
                &self.size.file,
            ),
            (
                "quorate_disk_free_bytes",
                "Free space for the state of all keyspaces, or for the log if that has less",
                &self.size.disk_free,
            ),
            (
                "etcd_server_quota_backend_bytes",
                "Size of the state at which writes are refused: the quota, or without one, what fits on the disk",
                &self.size.total_max,
            ),
        ] {
            registry.register(name, help, gauge.clone());
        }
        for (name, help, histogram) in [
            (
                "etcd_disk_wal_fsync_duration_seconds",
                "Duration of a sync of the log",
                &self.wal_fsync_seconds,
            ),
            (
                "etcd_disk_backend_commit_duration_seconds",
                "Time from the commit of log entries until reads return their changes",
                &self.commit_seconds,
            ),
            (
                "etcd_server_apply_duration_seconds",
                "Duration of a turn of a core thread in which it has applied changes of keys",
                &self.apply_seconds,
            ),
            (
                "quorate_memtable_flush_duration_seconds",
                "Duration of a memtable flush, which writes changes from memory to disk in the background",
                &self.memtable_flush_seconds,
            ),
        ] {
            registry.register(name, help, histogram.clone());
        }
    }

    fn register_counters(&self, registry: &mut Registry) {
        self.register_commit_wait(registry);
        for (name, help, counter) in [
            (
                "quorate_range_splits_and_merges",
                "Splits and merges that this member has applied",
                &self.splits_and_merges,
            ),
            (
                "etcd_server_slow_apply",
                "How often committed entries took more than 100 ms to become visible",
                &self.slow_applies,
            ),
            (
                "etcd_server_heartbeat_send_failures",
                "Heartbeats that were sent late, because this member's disk or processor is overloaded",
                &self.late_heartbeats,
            ),
            (
                "etcd_server_proposals_failed",
                "Requests of this member's clients that were not committed in time, or whose leader was lost",
                &self.proposals_failed,
            ),
            ("quorate_allocations", "Allocations of memory", &self.allocations),
            ("etcd_disk_wal_write_bytes", "Bytes written to the log", &self.log_bytes),
            ("etcd_mvcc_put", "Keys written by applied changes", &self.puts),
            ("etcd_mvcc_delete", "Keys deleted by applied changes", &self.deletions),
            ("etcd_mvcc_txn", "Applied revisions that changed several keys", &self.txns),
            (
                "quorate_reads_confirmed_by_lease",
                "How often a range lease confirmed leadership for the waiting reads",
                &self.confirmed_by_lease,
            ),
            (
                "quorate_reads_confirmed_by_quorum",
                "How often a quorum confirmed leadership for the waiting reads",
                &self.confirmed_by_quorum,
            ),
            (
                "quorate_log_entries",
                "Entries appended to the log, for all ranges",
                &self.log_entries,
            ),
            (
                "etcd_server_leader_changes_seen",
                "Leader changes since the process started",
                &self.leader_changes,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
    }

    fn register_commit_wait(&self, registry: &mut Registry) {
        let help =
            "Committed entries that this member has held as a leader, until their time had passed";
        registry.register("quorate_commit_waits", help, self.commit_waits.clone());
        let help = "The time for which this member has held committed entries for commit-wait";
        registry.register("quorate_commit_wait_seconds", help, self.commit_wait_seconds.clone());
    }

    fn register_peers(&self, registry: &mut Registry) {
        for (name, help, counter) in [
            (
                "quorate_peer_sent_frames",
                "Frames sent to peers, without snapshots",
                &self.sent.frames,
            ),
            (
                "quorate_peer_sent_raft_messages",
                "Messages of consensus sent to peers",
                &self.raft_messages,
            ),
            ("quorate_peer_sent_bytes", "Bytes sent to peers, without snapshots", &self.sent.bytes),
            (
                "quorate_peer_handshakes_dropped",
                "Connections to a peer port that were closed because of --limit peer_handshakes_max",
                &self.handshakes_dropped,
            ),
            ("etcd_network_snapshot_send_success", "Snapshots sent to peers", &self.snapshots_sent),
            (
                "etcd_network_snapshot_receive_success",
                "Snapshots received from peers",
                &self.snapshots_received,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
        registry.register(
            "etcd_network_known_peers",
            "1 for each member of the cluster",
            self.known_peers.clone(),
        );
        registry.register(
            "etcd_network_peer_sent_bytes",
            "Bytes sent to this peer, without snapshots",
            self.sent.bytes_to.clone(),
        );
        registry.register(
            "etcd_network_peer_received_bytes",
            "Bytes received from this peer, without snapshots",
            self.received.clone(),
        );
        registry.register(
            "etcd_network_peer_sent_failures",
            "Messages to this peer that were dropped, and failed attempts to connect to it",
            self.sent.failures_to.clone(),
        );
        registry.register(
            "etcd_network_peer_round_trip_time_seconds",
            "Time until this peer answers a message that needs neither its disk nor its state",
            self.sent.round_trip_seconds_to.clone(),
        );
    }
}

/// Converts a number for a gauge.
pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Measures how long `work` takes.
pub(crate) fn timed<T>(histogram: &Histogram, work: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = work();
    histogram.observe(start.elapsed().as_secs_f64());
    result
}
