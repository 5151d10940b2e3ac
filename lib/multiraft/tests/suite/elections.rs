//! Tests of elections in a small simulated cluster. They measure who leads, how soon, and how many messages that
//! takes, after stores or connections have failed and on slow machines.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_multiraft::liveness;
use quorate_multiraft::{Config, Envelope, NodeId, RangeId, Store};
use raft::multi::Hosted as _;
use raft::{Body, Membership, Raft, ReplicaId, Restored, Synced};

const RANGE: RangeId = RangeId(1);
const NODES: std::ops::RangeInclusive<u64> = 1..=3;

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

fn id(n: u64) -> ReplicaId {
    ReplicaId::new(n).expect("the id is not zero")
}

enum Sent {
    Raft(Envelope),
    Liveness(liveness::Message),
}

/// Adds the replica of a new range, whose members are on `nodes`.
fn add(store: &mut Store, range: RangeId, nodes: impl Iterator<Item = u64> + Clone) {
    let n = store.node().0;
    let mut config = raft::Config::new(id(n), n + 10 * range.0);
    config.fortify = true;
    let bootstrapped = Restored::bootstrap(Membership::of_voters(nodes.clone().map(id)));
    let raft = Raft::new(Duration::ZERO, config, bootstrapped).expect("the initial state is valid");
    store.add(range, raft, nodes.map(|n| (id(n), NodeId(n))).collect());
}

/// Three or more stores. Messages take `latency`, and writes to disk take no time.
struct Cluster {
    now: Duration,
    latency: Duration,
    /// The number of messages that a store can receive in a millisecond. The others wait in a queue.
    capacity: usize,
    stores: BTreeMap<u64, Store>,
    /// The messages on their way to each store: when they arrive, the sender, the message.
    messages: BTreeMap<u64, VecDeque<(Duration, u64, Sent)>>,
    /// The connections that lose all messages, as (sender, receiver).
    blocked: BTreeSet<(u64, u64)>,
    releases_are_lost: bool,
    /// The store whose support has always expired when it arrives.
    late: Option<u64>,
    /// The stores whose processes are down.
    down: BTreeSet<u64>,
    /// The number of messages that ranges have sent.
    sent: usize,
    pre_votes: usize,
    fortified: usize,
}

impl Cluster {
    /// Starts three stores with one range, and waits until it has a leader.
    fn new() -> Cluster {
        let mut cluster = Cluster::with_ranges(1);
        cluster.run(ms(10_000));
        cluster
    }

    /// Starts three stores with `ranges` new ranges.
    fn with_ranges(ranges: u64) -> Cluster {
        Cluster::with(3, ranges, ms(1))
    }

    fn with(stores: u64, ranges: u64, latency: Duration) -> Cluster {
        let nodes = || 1..=stores;
        let mut cluster = Cluster {
            now: Duration::ZERO,
            latency,
            capacity: usize::MAX,
            stores: BTreeMap::new(),
            messages: BTreeMap::new(),
            blocked: BTreeSet::new(),
            releases_are_lost: false,
            late: None,
            down: BTreeSet::new(),
            sent: 0,
            pre_votes: 0,
            fortified: 0,
        };
        for n in nodes() {
            let liveness = liveness::LivenessConfig {
                heartbeat_interval: ms(100),
                support_duration: ms(700),
                drift_margin: ms(7),
                ..liveness::LivenessConfig::default()
            };
            let config = Config { liveness: Some(liveness), ..Config::default() };
            let mut store =
                Store::open(cluster.now, NodeId(n), config, None).expect("the settings are valid");
            for range in 1..=ranges {
                add(&mut store, RangeId(range), nodes());
            }
            store.begin(cluster.now);
            store.set_peers(cluster.now, nodes().filter(|&other| other != n).map(NodeId).collect());
            cluster.stores.insert(n, store);
            cluster.flush(n);
        }
        cluster
    }

    /// The number of ranges that each store leads.
    fn led(&self) -> Vec<usize> {
        let leads =
            |store: &Store| store.replicas().filter(|(_, one)| one.raft().is_leader()).count();
        self.stores.values().map(leads).collect()
    }

    fn flush(&mut self, n: u64) {
        loop {
            let store = self.stores.get_mut(&n).expect("the store exists");
            let output = store.flush();
            if output == quorate_multiraft::Output::default() {
                break;
            }
            let mut sent: Vec<(NodeId, Sent)> = Vec::new();
            let mut post = |messages: quorate_multiraft::Outbox| {
                for (to, envelopes) in messages {
                    sent.extend(envelopes.into_iter().map(|one| (to, Sent::Raft(one))));
                }
            };
            post(output.messages);
            for (range, entries) in output.committed {
                let last = entries.last().expect("not empty").index;
                let raft = store.raft_mut(range).expect("the replica exists");
                raft.step(self.now, raft::Input::Applied(last)).expect("safety is not broken");
            }
            let mut support = output.support;
            if let Some(write) = output.write {
                store.log_written(self.now, write.id).expect("safety is not broken");
                let synced = Synced::in_memory();
                post(write.then.release(&synced));
                support.extend(write.support.release(&synced));
            }
            sent.extend(support.into_iter().map(|(to, one)| (to, Sent::Liveness(one))));
            for (to, what) in sent {
                self.post(n, to.0, what);
            }
        }
    }

    fn post(&mut self, from: u64, to: u64, mut what: Sent) {
        if let Sent::Liveness(liveness::Message::Support { stamp, .. }) = &mut what
            && self.late == Some(from)
        {
            *stamp -= ms(2_000);
        }
        if let Sent::Raft(envelope) = &what {
            self.sent += 1;
            match envelope.message.body {
                Body::PreVote { .. } => self.pre_votes += 1,
                Body::Fortified { .. } => self.fortified += 1,
                Body::Release if self.releases_are_lost => return,
                _ => {}
            }
        }
        if !self.blocked.contains(&(from, to)) {
            let queue = self.messages.entry(to).or_default();
            queue.push_back((self.now + self.latency, from, what));
        }
    }

    fn run(&mut self, time: Duration) {
        for _ in 0..time.as_millis() {
            self.now += ms(1);
            for to in self.stores.keys().copied().collect::<Vec<_>>() {
                self.receive(to);
            }
            let up = self.stores.keys().copied().filter(|n| !self.down.contains(n));
            for n in up.collect::<Vec<_>>() {
                let store = self.stores.get_mut(&n).expect("the store exists");
                if store.next_deadline().is_some_and(|deadline| deadline <= self.now) {
                    store.timeout(self.now).expect("safety is not broken");
                    self.flush(n);
                }
            }
        }
    }

    fn receive(&mut self, to: u64) {
        for _ in 0..self.capacity {
            let queue = self.messages.entry(to).or_default();
            if queue.front().is_none_or(|(at, ..)| *at > self.now) {
                break;
            }
            let Some((_, from, what)) = queue.pop_front() else { break };
            let store = self.stores.get_mut(&to).expect("the store exists");
            match what {
                _ if self.down.contains(&to) => continue,
                Sent::Raft(envelope) => {
                    store.receive(self.now, NodeId(from), envelope).expect("safety is not broken")
                }
                Sent::Liveness(one) => store.receive_liveness(self.now, NodeId(from), one),
            }
            self.flush(to);
        }
    }

    fn raft(&self, n: u64) -> &Raft {
        self.stores[&n].replica(RANGE).expect("the replica exists").raft()
    }

    fn leader(&self) -> Option<u64> {
        NODES.filter(|n| !self.down.contains(n)).find(|&n| self.raft(n).is_leader())
    }

    /// The store that leads the range, and the two others.
    fn roles(&self) -> (u64, [u64; 2]) {
        let leader = self.leader().expect("there is a leader");
        let others: Vec<u64> = NODES.filter(|&n| n != leader).collect();
        (leader, others.try_into().expect("there are two"))
    }

    /// Blocks all messages between two stores.
    fn disconnect(&mut self, a: u64, b: u64) {
        self.blocked.extend([(a, b), (b, a)]);
    }
}

/// A store that cannot reach the leader campaigns less and less often while the others support the leader. With
/// thousands of ranges, each attempt would cost the others a write.
#[test]
fn a_store_without_a_connection_to_the_leader_rarely_campaigns() {
    let mut cluster = Cluster::new();
    let (leader, [disconnected, _]) = cluster.roles();
    cluster.disconnect(leader, disconnected);
    cluster.run(ms(60_000));
    let before = (cluster.pre_votes, cluster.fortified);
    cluster.run(ms(110_000));
    assert_eq!(cluster.leader(), Some(leader));
    let (pre_votes, fortified) = (cluster.pre_votes - before.0, cluster.fortified - before.1);
    // It asks both other voters, every 32 to 64 election timeouts of one second.
    assert!(
        pre_votes <= 8 && fortified <= 4,
        "{pre_votes} pre-votes, {fortified} support messages"
    );
    cluster.blocked.clear();
    cluster.run(ms(5_000));
    assert!(
        cluster.raft(disconnected).leader_support().is_some(),
        "it supports the leader when it is reachable again"
    );
}

/// One follower has not reached the leader for a long time, and therefore rarely campaigns. If the leader fails, the
/// other follower replaces it without delay.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_failed_leader_is_replaced_soon_although_one_store_rarely_campaigns() {
    let mut cluster = Cluster::new();
    let (leader, [disconnected, _]) = cluster.roles();
    cluster.disconnect(leader, disconnected);
    cluster.run(ms(300_000));
    cluster.down.insert(leader);
    // Support ends after 0.7 s. An election timeout takes up to two seconds, and a first vote may be split.
    cluster.run(ms(5_000));
    assert!(cluster.leader().is_some(), "there is no leader");
}

/// A leader receives no messages, so it ends its leadership. Its followers still support it, because their stores
/// receive its heartbeats, and the messages that would release them are lost. So the leader must resend the release.
#[test]
fn a_leader_that_receives_nothing_resends_a_lost_release() {
    let mut cluster = Cluster::new();
    let (leader, others) = cluster.roles();
    for other in others {
        assert!(cluster.raft(other).leader_support().is_some());
        cluster.blocked.insert((other, leader));
    }
    cluster.releases_are_lost = true;
    while cluster.raft(leader).is_leader() {
        cluster.run(ms(1));
    }
    cluster.run(ms(50));
    cluster.releases_are_lost = false;
    cluster.run(ms(10_000));
    assert!(
        cluster.leader().is_some(),
        "two of three stores are connected, but there is no leader"
    );
}

/// The follower supports its leader and sends nothing, while the leader assumes that it is down.
#[test]
fn a_follower_whose_support_is_always_late_gets_a_lost_append() {
    let mut cluster = Cluster::new();
    let (leader, [slow, _]) = cluster.roles();
    cluster.late = Some(slow);
    cluster.run(ms(5_000));
    cluster.blocked.insert((leader, slow));
    let raft = cluster.stores.get_mut(&leader).unwrap().raft_mut(RANGE).unwrap();
    let _ignored = raft.propose(cluster.now, vec![raft::Payload::Data("lost".into())]).unwrap();
    cluster.flush(leader);
    cluster.blocked.clear();
    cluster.run(ms(1_000));
    assert_eq!(cluster.raft(slow).committed(), cluster.raft(leader).last().index);
}

/// Support lasts for 700 ms. Raft's own timers would keep the leader on each of these networks.
#[test]
fn an_idle_leader_stays_while_all_support_expires_on_its_way() {
    for latency in [300, 350, 450] {
        let mut cluster = Cluster::new();
        let (leader, others) = cluster.roles();
        let term = cluster.raft(leader).term();
        cluster.latency = ms(latency);
        cluster.run(ms(10_000));
        let found = (cluster.leader(), cluster.raft(leader).term());
        assert_eq!(found, (Some(leader), term), "{latency} ms");
        cluster.down.extend(others);
        cluster.run(ms(3_000));
        assert_eq!(cluster.leader(), None, "{latency} ms");
    }
}

#[test]
fn a_new_leader_does_not_rely_on_support_that_has_expired_before() {
    let mut cluster = Cluster::new();
    let (old, [new, slow]) = cluster.roles();
    cluster.late = Some(slow);
    cluster.run(ms(5_000));
    cluster.down.insert(old);
    cluster.blocked.insert((slow, new));
    cluster.run(ms(800));
    cluster.blocked.clear();
    let raft = cluster.stores.get_mut(&new).unwrap().raft_mut(RANGE).unwrap();
    raft.step(cluster.now, raft::Input::Campaign).unwrap();
    cluster.flush(new);
    cluster.run(ms(5_000));
    assert_eq!(cluster.leader(), Some(new));
    cluster.down.insert(slow);
    cluster.run(ms(5_000));
    assert_eq!(cluster.leader(), None);
}

/// A recovery can remove lost stores before their support has expired.
#[test]
fn an_idle_leader_steps_down_when_its_supporters_are_removed() {
    let mut cluster = Cluster::new();
    let (leader, others) = cluster.roles();
    cluster.down.extend(others);
    cluster.stores.get_mut(&leader).unwrap().set_peers(cluster.now, BTreeSet::new());
    cluster.run(ms(5_000));
    assert_eq!(cluster.leader(), None);
}

/// When all stores start at the same time, leaders are distributed evenly, and there are no competing candidates.
#[test]
fn leaders_are_distributed_evenly_after_a_start() {
    const RANGES: u64 = 300;
    let mut cluster = Cluster::with_ranges(RANGES);
    // The voter that ranks first campaigns within one and a quarter election timeouts.
    cluster.run(ms(1_500));
    let led = cluster.led();
    assert_eq!(led.iter().sum::<usize>(), 300, "{led:?}");
    assert!(led.iter().all(|one| (80..=120).contains(one)), "{led:?}");
    let terms: Vec<u64> =
        cluster.stores[&1].replicas().map(|(_, one)| one.raft().term().0).collect();
    assert!(
        terms.iter().all(|&term| term == terms[0]),
        "a range needed several elections: {terms:?}"
    );
}

/// Ten thousand ranges need leaders at the same time. Each store can receive 30 messages per millisecond, which is
/// enough for about 3,000 elections per second. Without a limit of concurrent elections, repeated campaigns would
/// overload the stores permanently, and they would even miss each other's heartbeats.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_store_limits_concurrent_elections() {
    const RANGES: usize = 10_000;
    let mut cluster = Cluster::with_ranges(RANGES as u64);
    cluster.capacity = 30;
    let done = (0..10).any(|_| {
        cluster.run(ms(1_000));
        cluster.led().iter().sum::<usize>() >= RANGES
    });
    assert!(done, "of {RANGES} ranges, the stores lead only {:?}", cluster.led());
}

/// On slow machines, elections take only as long as their messages need: 23 messages per range, and as many again for
/// those that wait in queues when the last range gets its leader. No store remains overloaded by the heartbeats of leaders that do not need it.
#[test]
#[ignore = "ci: slow without optimization"]
fn slow_machines_do_no_unnecessary_work() {
    for (capacity, ranges) in [(20, 3_000), (5, 3_000), (2, 1_000), (2, 1_600)] {
        let mut cluster = Cluster::with_ranges(ranges);
        cluster.capacity = capacity;
        let enough = 2 * 23 * ranges / (3 * capacity as u64);
        cluster.run(ms(1_250 + enough));
        let led = cluster.led();
        assert_eq!(led.iter().sum::<usize>() as u64, ranges, "{capacity} a ms: {led:?}");
        let queued: usize = cluster.messages.values().map(VecDeque::len).sum();
        assert!(queued < 100, "{capacity} a ms: {queued} messages still wait");
    }
}

/// A store fails, and the others are so slow that the second voter of a range campaigns before the first one is done.
/// If both become candidates, neither wins. They must retry without waiting for an election timeout.
#[test]
#[ignore = "ci: slow without optimization"]
fn slow_machines_replace_failed_leaders_soon() {
    const RANGES: usize = 10_000;
    let mut cluster = Cluster::with_ranges(RANGES as u64);
    cluster.capacity = 20;
    cluster.run(ms(20_000));
    assert_eq!(cluster.led().iter().sum::<usize>(), RANGES);
    cluster.down.insert(3);
    cluster.run(ms(2_300));
    let led = cluster.led();
    assert_eq!(led[0] + led[1], RANGES, "{led:?}");
}

/// Thousands of ranges have no quorum, because two stores never started. Their elections must not delay those of
/// other ranges.
#[test]
fn ranges_without_a_quorum_do_not_delay_others() {
    const LOST: u64 = 10_000;
    const GOOD: std::ops::Range<u64> = 90_000..90_030;
    let mut cluster = Cluster::with(5, 0, ms(1));
    cluster.down.extend([4, 5]);
    for n in NODES {
        let store = cluster.stores.get_mut(&n).expect("the store exists");
        for range in 1..=LOST {
            add(store, RangeId(n * LOST + range), [n, 4, 5].into_iter());
        }
        GOOD.for_each(|range| add(store, RangeId(range), NODES));
        store.begin(cluster.now);
        cluster.flush(n);
    }
    cluster.run(ms(2_500));
    assert_eq!(cluster.led().iter().sum::<usize>(), GOOD.count());
}

/// Store 3 is down, and only store 1 has the complete log, so only it can win elections. It ends its leaderships and
/// is then paused while its releases and its election timeouts become due. Afterwards it must campaign.
#[test]
fn a_former_leader_campaigns_after_a_pause() {
    const RANGES: u64 = 30;
    let mut cluster = Cluster::with_ranges(RANGES);
    cluster.run(ms(10_000));
    cluster.down.insert(3);
    cluster.run(ms(4_000));
    cluster.disconnect(1, 2);
    let store = cluster.stores.get_mut(&1).expect("the store exists");
    for range in (1..=RANGES).map(RangeId) {
        let raft = store.raft_mut(range).expect("the replica exists");
        if raft.is_leader() {
            let proposed = raft.propose(cluster.now, vec![raft::Payload::Empty]);
            assert!(proposed.is_ok(), "it is the leader");
        }
    }
    cluster.flush(1);
    while cluster.led()[0] > 0 {
        cluster.run(ms(1));
    }
    cluster.run(ms(1_300));
    cluster.down.insert(1);
    cluster.run(ms(3_000));
    cluster.down.remove(&1);
    cluster.run(ms(500));
    cluster.blocked.clear();
    cluster.run(ms(5_000));
    let led = cluster.led();
    assert_eq!(led[0] + led[1], 30, "{led:?}");
}

/// A failed connection does not concern idle ranges, because they have no messages under way. If thousands of them
/// sent heartbeats, they would delay elections.
#[test]
fn a_failed_connection_does_not_wake_idle_ranges() {
    let mut cluster = Cluster::with_ranges(30);
    cluster.run(ms(10_000));
    let before = cluster.sent;
    for n in NODES {
        let store = cluster.stores.get_mut(&n).expect("the store exists");
        store.unreachable(cluster.now, NodeId(n % 3 + 1)).expect("safety is not broken");
        cluster.flush(n);
    }
    cluster.run(ms(5_000));
    assert_eq!(cluster.sent - before, 0, "idle ranges sent messages");
}

/// There was no quorum for a while. When it returns, both remaining stores campaign for all ranges at the same time.
#[test]
#[ignore = "ci: slow without optimization"]
fn thousands_of_ranges_get_leaders_soon_after_a_quorum_returns() {
    const RANGES: usize = 10_000;
    let mut cluster = Cluster::with_ranges(RANGES as u64);
    cluster.run(ms(3_000));
    cluster.down.insert(3);
    cluster.disconnect(1, 2);
    cluster.run(ms(5_000));
    cluster.blocked.clear();
    cluster.run(ms(1_000));
    let led = cluster.led();
    assert_eq!(led[0] + led[1], RANGES, "{led:?}");
}

/// One store does not start. For the ranges that it would lead, the voter that ranks next campaigns.
#[test]
fn a_store_that_does_not_start_is_replaced() {
    let mut cluster = Cluster::with_ranges(30);
    cluster.down.insert(2);
    cluster.run(ms(3_000));
    let led = cluster.led();
    assert_eq!(led[0] + led[2], 30, "{led:?}");
}

/// The store that ranks first for a range has just returned and supports no other store yet. So it does not notice
/// that a leader failed. The voter that ranks next must campaign without waiting for an election timeout.
#[test]
fn a_store_that_supports_no_other_yet_is_replaced() {
    let mut cluster = Cluster::with_ranges(30);
    cluster.run(ms(10_000));
    let before = cluster.led();
    cluster.disconnect(3, 1);
    cluster.disconnect(3, 2);
    cluster.run(ms(1_500));
    assert!(
        before[0] > 0 && cluster.led()[0] > before[0],
        "store 1 leads ranges that store 3 led before"
    );
    cluster.blocked.clear();
    cluster.down.insert(1);
    // Support ends after 0.7 s.
    cluster.run(ms(700 + 400));
    let led = cluster.led();
    assert_eq!(led[1] + led[2], 30, "{led:?}");
}

/// A new member does not know its peers yet, so it asks none of them for support. The only other store that is up
/// needs its vote. It learns from refused heartbeats that the new member is up.
#[test]
fn a_new_member_without_peers_can_vote() {
    let mut cluster = Cluster::with_ranges(0);
    for n in 1..=2 {
        add(cluster.stores.get_mut(&n).expect("the store exists"), RANGE, NODES);
    }
    let mut config = raft::Config::new(id(3), 3);
    config.fortify = true;
    let new = Raft::new(Duration::ZERO, config, Restored::uninitialized())
        .expect("the initial state is valid");
    let store = cluster.stores.get_mut(&3).expect("the store exists");
    store.add(RANGE, new, NODES.map(|n| (id(n), NodeId(n))).collect());
    store.set_peers(Duration::ZERO, BTreeSet::new());
    cluster.down.extend([1, 3]);
    cluster.run(ms(10_000));
    cluster.down.remove(&3);
    cluster.run(ms(5_000));
    assert_eq!(cluster.leader(), Some(2));
}

/// A leader fails, and the four remaining stores withdraw their support almost at the same time. Their voters
/// campaign one after the other, and only if no other has begun before. So each range needs one election, even if a
/// round trip takes a large part of the delay between two voters.
#[test]
fn a_failed_leader_is_replaced_in_one_election() {
    for latency in [1, 20, 50, 100] {
        let mut cluster = Cluster::with(5, 60, ms(latency));
        cluster.run(ms(15_000));
        let lost: Vec<(RangeId, u64)> = cluster.stores[&1]
            .replicas()
            .filter(|(_, one)| one.raft().is_leader())
            .map(|(range, one)| (range, one.raft().term().0))
            .collect();
        assert!(lost.len() > 5, "{latency} ms: it led {}", lost.len());
        cluster.down.insert(1);
        // Support ends after 0.7 s and a heartbeat interval. Then the election takes two round trips.
        cluster.run(ms(700 + 100 + 300 + 5 * latency));
        for (range, term) in lost {
            let led = cluster.stores.iter().filter(|(n, _)| **n != 1).filter_map(|(_, store)| {
                let raft = store.replica(range)?.raft();
                raft.is_leader().then_some(raft.term().0)
            });
            assert_eq!(led.collect::<Vec<_>>(), [term + 1], "{range:?}, {latency} ms");
        }
    }
}
