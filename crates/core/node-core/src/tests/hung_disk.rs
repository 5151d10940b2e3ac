//! The disk of a leader hangs. The leader still sends and receives messages, but its writes never complete.

use raft::AfterSync;
use raft::multi::Hosted as _;

use super::*;
use multiraft::WriteId;

/// The maximum size of the log that a replica keeps in memory, for recent and for waiting entries.
const HELD_MAX: usize = 1 << 20;
/// The time in which another member must become the leader after the disk hangs. It includes the end of support and
/// elections.
const PATIENCE: Duration = Duration::from_secs(6);
const STEP: Duration = Duration::from_millis(5);
const IDLE_RANGES: u64 = 60;

/// A node whose disk hangs, and its incomplete writes with the frames that wait for them.
struct Hung {
    node: u64,
    writes: Vec<(WriteId, AfterSync<crate::Frames>)>,
}

impl Hung {
    fn disk_of(node: u64) -> Option<Self> {
        Some(Self { node, writes: Vec::new() })
    }
}

/// A cluster in which stores support each other.
pub(super) fn cluster_with_liveness() -> Cluster {
    with_liveness_and_ranges(0)
}

fn with_liveness_and_ranges(ranges: u64) -> Cluster {
    let core = |node| {
        let mut raft = raft::Config::new(replica(node), 11 * node);
        raft.fortify = true;
        raft.recent_bytes_max = HELD_MAX;
        raft.uncommitted_bytes_max = HELD_MAX;
        let config = config(node, keyspace::Limits::default());
        let config = CoreConfig {
            settings: crate::CoreSettings { reads: Reads::Lease, ..config.settings },
            ..config
        };
        (node, core_on(store_with_liveness(node), config, &raft, ranges))
    };
    Cluster { cores: NODES.map(core).into(), ..Cluster::new() }
}

pub(super) fn store_with_liveness(node: u64) -> Store {
    let liveness = multiraft::liveness::LivenessConfig {
        heartbeat_interval: Duration::from_millis(100),
        support_duration: Duration::from_millis(700),
        drift_margin: Duration::from_millis(7),
        ..multiraft::liveness::LivenessConfig::default()
    };
    let store = multiraft::Config { liveness: Some(liveness), ..multiraft::Config::default() };
    multiraft::Store::open(Duration::ZERO, NodeId(node), store, None).unwrap()
}

impl Cluster {
    pub(super) fn begin(&mut self) {
        for core in self.cores.values_mut() {
            core.begin(self.now).unwrap();
        }
    }

    /// Advances the time by one step. Delivers the frames of the previous step. Writes to the hung disk do not
    /// complete.
    fn advance(&mut self, hung: &mut Option<Hung>) {
        self.now += STEP;
        for (from, to, frame) in std::mem::take(&mut self.frames) {
            self.step(to, Input::Frame(NodeId(from), frame));
        }
        for node in NODES {
            if self.cores[&node].next_deadline().is_some_and(|deadline| deadline <= self.now) {
                self.step(node, Input::Tick);
            }
            match hung {
                Some(hung) if hung.node == node => self.flush_to_hung_disk(hung),
                _ => self.flush(node),
            }
        }
    }

    fn flush_to_hung_disk(&mut self, hung: &mut Hung) {
        let node = hung.node;
        let output = self.cores.get_mut(&node).unwrap().flush(self.now).unwrap();
        self.replies.extend(output.replies.into_iter().map(|(token, reply)| (token.0, reply)));
        self.frames.extend(output.send.into_iter().map(|out| (node, out.to.0, out.bytes)));
        self.keep_tasks(node, output.tasks);
        hung.writes.extend(output.writes.into_iter().map(|write| (write.id, write.then)));
    }

    /// Completes all writes of the hung disk.
    fn recover(&mut self, hung: Hung) {
        let Hung { node, writes } = hung;
        for (id, then) in writes {
            let frames = then.release(&Synced::in_memory());
            self.frames.extend(frames.into_iter().map(|out| (node, out.to.0, out.bytes)));
            self.step(node, Input::LogWritten(id));
        }
        self.flush(node);
    }

    /// Whether every replica leads or supports a leader, in every range.
    fn all_support_a_leader(&self) -> bool {
        let supports = |(_, replica): (RangeId, &multiraft::Replica)| {
            replica.raft().is_leader() || replica.raft().leader_support().is_some()
        };
        self.cores.values().all(|core| core.store().replicas().all(supports))
    }

    fn advance_until(
        &mut self,
        what: &str,
        hung: &mut Option<Hung>,
        is: impl Fn(&Cluster) -> bool,
    ) {
        let limit = self.now + PATIENCE;
        while !is(self) {
            assert!(self.now < limit, "{what}: not within {PATIENCE:?}");
            self.advance(hung);
        }
    }

    fn serves(&self, node: u64) -> bool {
        self.cores[&node].status().serving
    }

    fn led(&self, node: u64) -> usize {
        self.cores[&node].counts().ranges_led
    }

    /// The number of consensus messages that are sent within one second.
    fn messages_of_a_second(&mut self, hung: &mut Option<Hung>) -> usize {
        let second = self.now + Duration::from_secs(1);
        let mut messages = 0;
        while self.now < second {
            self.advance(hung);
            let frames = self.frames.iter().map(|(_, _, frame)| pb::Frame::decode(frame.clone()));
            messages += frames
                .flat_map(|frame| frame.unwrap().sections)
                .map(|section| section.messages.len())
                .sum::<usize>();
        }
        messages
    }
}

/// The disk of the leader hangs after the time `peace`. Another member must become the leader. With `load_every`, the
/// old leader receives a put of 16 KiB in every n-th step.
fn check_that_another_leads(load_every: Option<u32>, peace: Duration) {
    let mut cluster = cluster_with_liveness();
    cluster.begin();
    cluster.advance_until("there is no leader", &mut None, |cluster| {
        NODES.iter().any(|&node| cluster.serves(node))
    });
    let old = NODES.into_iter().find(|&node| cluster.serves(node)).unwrap();
    let hangs_at = cluster.now + peace;
    while cluster.now < hangs_at {
        cluster.advance(&mut None);
    }
    let limit = cluster.now + PATIENCE;
    let mut hung = Hung::disk_of(old);
    let mut steps = 0;
    while !NODES.iter().any(|&node| node != old && cluster.serves(node)) {
        assert!(cluster.now < limit, "node {old} still leads");
        steps += 1;
        if load_every.is_some_and(|every| steps % every == 0) {
            let value = Bytes::from(vec![0; 16 << 10]);
            let key = Bytes::from_static(b"k");
            let put = ep::PutRequest { key, value, ..Default::default() };
            cluster.step(
                old,
                Input::Client(DEFAULT.into(), Token(steps.into()), Request::Put(put).into()),
            );
            cluster.flush_to_hung_disk(hung.as_mut().unwrap());
        }
        cluster.advance(&mut hung);
        let raft = cluster.cores[&old].store().replica(DEFAULT).unwrap().raft();
        assert!(raft.recent_bytes() <= 2 * HELD_MAX, "{} bytes are in memory", raft.recent_bytes());
    }
    // The disk recovers, and the old leader must follow the new one.
    cluster.recover(hung.unwrap());
    cluster.advance_until(
        "the old leader does not support the new one",
        &mut None,
        Cluster::all_support_a_leader,
    );
}

#[test]
fn another_member_leads_under_load() {
    check_that_another_leads(Some(2), Duration::from_secs(3));
}

#[test]
fn another_member_leads_with_few_requests() {
    check_that_another_leads(Some(40), Duration::from_secs(3));
}

#[test]
fn another_member_leads_without_requests() {
    check_that_another_leads(None, Duration::from_secs(3));
}

/// Right after the election no member supports the leader yet, so none can withdraw its support.
#[test]
fn another_member_leads_right_after_an_election() {
    check_that_another_leads(None, Duration::ZERO);
}

/// Other members lead all ranges of a leader with a hung disk, and idle ranges send no messages afterwards.
#[test]
fn its_idle_ranges_become_idle_on_other_members() {
    let mut cluster = with_liveness_and_ranges(IDLE_RANGES);
    cluster.begin();
    let all = usize::try_from(IDLE_RANGES).unwrap() + 2;
    let led = |cluster: &Cluster, nodes: &[u64]| {
        nodes.iter().map(|&node| cluster.led(node)).sum::<usize>()
    };
    cluster.advance_until("some ranges have no leader", &mut None, |cluster| {
        led(cluster, &NODES) >= all
    });
    let rest = cluster.now + Duration::from_secs(10);
    while cluster.now < rest {
        cluster.advance(&mut None);
    }
    assert!(cluster.led(1) > 0 && cluster.messages_of_a_second(&mut None) == 0);
    let mut hung = Hung::disk_of(1);
    cluster.advance_until("some ranges have no new leader", &mut hung, |cluster| {
        led(cluster, &[2, 3]) >= all
    });
    let rest = cluster.now + Duration::from_secs(4);
    while cluster.now < rest {
        cluster.advance(&mut hung);
    }
    assert_eq!(cluster.messages_of_a_second(&mut hung), 0, "idle ranges send messages");
    cluster.recover(hung.unwrap());
    cluster.advance_until(
        "it does not support all leaders",
        &mut None,
        Cluster::all_support_a_leader,
    );
    let rest = cluster.now + Duration::from_secs(10);
    while cluster.now < rest {
        cluster.advance(&mut None);
    }
    assert_eq!(cluster.messages_of_a_second(&mut None), 0, "idle ranges send messages");
}

/// An entry can be applied before it is durable in the member's own log. A memtable flush waits for the log, unless the log is
/// full: only a memtable flush allows it to be truncated.
#[test]
fn a_memtable_flush_waits_for_the_log() {
    for is_full in [false, true] {
        let mut cluster = Cluster::new();
        cluster.elect(1, &NODES);
        let mut hung = Hung::disk_of(1);
        let put = ep::PutRequest { key: Bytes::from_static(b"k"), ..Default::default() };
        cluster.step(1, Input::Client(DEFAULT.into(), Token(1), Request::Put(put).into()));
        for _ in 0..100 {
            cluster.advance(&mut hung);
        }
        assert!(is_put(cluster.replies.get(&1)));
        let core = &cluster.cores[&1];
        assert!(core.data().applied().index > core.raft_of(DEFAULT).durable().0);
        cluster.step(1, Input::Persist(Token(2)));
        cluster.advance(&mut hung);
        assert!(cluster.jobs.is_empty(), "the log does not contain the entry");
        if is_full {
            cluster.step(1, NodeInput::LogFull(true).into());
            cluster.advance(&mut hung);
        } else {
            cluster.recover(hung.unwrap());
        }
        assert_eq!(cluster.jobs[&1].kind, TaskKind::MemtableFlush);
    }
}
