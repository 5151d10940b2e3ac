//! A simulation of store liveness without replicas. Clocks drift, processes pause and crash, disks hang, and the
//! network loses, repeats, delays and reorders messages. After every event, the simulation checks these rules in true
//! time:
//!
//! - *Promise*: if a store relies on the support of another, the other one gives this support, according to its memory,
//!   or to its disk while it is down or paused. No store relies on support that was withdrawn.
//! - *Epochs*: a store asks for support in epochs that never decrease and that increase with every restart. It stores
//!   an epoch before it uses it. The epochs in which it gives support never decrease on disk.
//! - *Disk*: a store whose disk hangs sends no messages after one heartbeat interval.
//! - *Cost*: each store sends one heartbeat per interval to each other store, and gets one response.
//! - *Recovery*: after the last fault, all stores support each other within a limited time.
//!
//! `LIVENESS_SEEDS=n` runs n seeds, and `LIVENESS_FIRST_SEED=s` begins with another one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use broken::Search;
use quorate_multiraft::NodeId;
use quorate_multiraft::liveness::{
    Epoch, Event, Input, Liveness, LivenessConfig, Message, Record, Write, WriteToken,
};
use raft::Synced;

use crate::clock::Clock;
use crate::rng::Rng;
use crate::tally::{Tally, number};

type Violation = String;

/// The faults of one seed, with their probabilities per mille. Those of messages apply to each message, and all others
/// to every period of 20 ms.
#[derive(Clone, Debug)]
struct FaultProfile {
    stores: u64,
    drop: u64,
    duplicate: u64,
    straggler: u64,
    latency_ms_max: u64,
    disk_ms_max: u64,
    crash: u64,
    pause: u64,
    hang: u64,
    partition: u64,
    drift_ppm: u64,
}

impl FaultProfile {
    fn draw(seed: u64) -> FaultProfile {
        let rng = &mut Rng::new(seed ^ 0xc11a);
        let mut some = |high| if rng.chance(400) { 0 } else { rng.within(1, high) };
        FaultProfile {
            drop: some(200),
            duplicate: some(100),
            straggler: some(100),
            crash: some(30),
            pause: some(30),
            hang: some(30),
            partition: some(40),
            stores: rng.one_of([2, 3, 3, 4, 5]),
            latency_ms_max: rng.one_of([1, 20, 100]),
            disk_ms_max: rng.one_of([1, 10, 60]),
            drift_ppm: rng.one_of([500, 5_000, 50_000]),
        }
    }

    fn config(&self) -> LivenessConfig {
        let support_duration = Duration::from_millis(600);
        // The smallest margin that covers the drift is D x 2r / (1 + r), rounded up.
        let nanos = 600_000_000 * 2 * self.drift_ppm / (1_000_000 + self.drift_ppm) + 1;
        let config = LivenessConfig {
            heartbeat_interval: Duration::from_millis(100),
            support_duration,
            drift_margin: Duration::from_nanos(nanos),
            promise_max: Duration::from_secs(2),
        };
        assert!(config.drift_ppm_max() >= self.drift_ppm, "the margin covers the drift");
        config
    }
}

struct Node {
    clock: Clock,
    life: u64,
    liveness: Option<Liveness>,
    record: Option<Record>,
    /// The write that is under way.
    write: Option<Write>,
    hung_since: Duration,
    hung_until: Duration,
    /// During a pause: the inputs that wait for its end.
    paused: Option<VecDeque<Input>>,
    asked: BTreeMap<NodeId, (u64, Epoch)>,
    heartbeats: u64,
}

enum Action {
    Deliver(NodeId, NodeId, Message),
    DiskDone(NodeId, u64, WriteToken),
    Resume(NodeId),
    Restart(NodeId),
    Fault,
}

struct Cluster {
    now: Duration,
    profile: FaultProfile,
    rng: Rng,
    queue: BTreeMap<(Duration, u64), Action>,
    queued: u64,
    nodes: BTreeMap<NodeId, Node>,
    blocked: BTreeSet<(NodeId, NodeId)>,
    healed: bool,
    /// For each (supporter, requester): the latest epoch in which the supporter has withdrawn its support.
    withdrawn: BTreeMap<(NodeId, NodeId), Epoch>,
    /// For each (supporter, requester): the epoch in which the supporter now gives support.
    supported: BTreeMap<(NodeId, NodeId), Epoch>,
    tally: Tally,
}

impl Cluster {
    fn new(seed: u64, profile: FaultProfile) -> Cluster {
        let mut cluster = Cluster {
            now: Duration::ZERO,
            rng: Rng::new(seed),
            queue: BTreeMap::new(),
            queued: 0,
            nodes: BTreeMap::new(),
            blocked: BTreeSet::new(),
            healed: false,
            withdrawn: BTreeMap::new(),
            supported: BTreeMap::new(),
            tally: Tally::default(),
            profile,
        };
        for id in (1..=cluster.profile.stores).map(NodeId) {
            let clock = Clock::draw(&mut cluster.rng, cluster.profile.drift_ppm);
            let node = Node {
                clock,
                life: 0,
                liveness: None,
                record: None,
                write: None,
                hung_since: Duration::ZERO,
                hung_until: Duration::ZERO,
                paused: None,
                asked: BTreeMap::new(),
                heartbeats: 0,
            };
            cluster.nodes.insert(id, node);
        }
        for id in (1..=cluster.profile.stores).map(NodeId) {
            cluster.start(id).expect("nothing is broken yet");
        }
        cluster.after(1, Action::Fault);
        cluster
    }

    fn after(&mut self, milliseconds: u64, what: Action) {
        let jitter = Duration::from_micros(self.rng.below(1_000));
        self.at(self.now + Duration::from_millis(milliseconds) + jitter, what);
    }

    fn at(&mut self, at: Duration, what: Action) {
        self.queued += 1;
        self.queue.insert((at, self.queued), what);
    }

    fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("the node exists")
    }

    fn start(&mut self, id: NodeId) -> Result<(), Violation> {
        let config = self.profile.config();
        let clock = Clock::draw(&mut self.rng, self.profile.drift_ppm);
        let peers = self.nodes.keys().copied().filter(|&peer| peer != id).collect();
        let now = clock.local(self.now);
        let node = self.node(id);
        node.life += 1;
        node.clock = clock;
        // Encode and decode the record, as if it was on a disk.
        let record = node.record.as_ref().map(|record| Record::decode(&record.encode()));
        let record = record.transpose().map_err(|error| error.to_string())?;
        node.liveness = Some(Liveness::new(now, config, record).expect("the settings are valid"));
        self.input(id, now, Input::Peers(peers))
    }

    fn crash(&mut self, id: NodeId) -> Result<(), Violation> {
        self.tally.add("crash");
        let survives = self.rng.chance(500);
        self.supported.retain(|&(supporter, _), _| supporter != id);
        let node = self.node(id);
        node.liveness = None;
        node.paused = None;
        if let Some(write) = node.write.take() {
            if survives {
                self.reach_disk(id, write.record)?;
                self.tally.add("a write survived a crash");
            } else {
                self.tally.add("a write was lost in a crash");
            }
        }
        let down = self.rng.one_of([1, 50, 300, 2_000]);
        self.after(down, Action::Restart(id));
        Ok(())
    }

    fn reach_disk(&mut self, id: NodeId, record: Record) -> Result<(), Violation> {
        let node = self.node(id);
        if let Some(before) = node.record.replace(record) {
            let after = node.record.as_ref().expect("just written");
            let fell = before.asked > after.asked
                || before.supported.iter().any(|(node, supported)| {
                    after.supported.get(node).is_none_or(|now| now.epoch < supported.epoch)
                });
            if fell {
                return Err(format!(
                    "epochs decreased on the disk of {id:?}: {before:?} {after:?}"
                ));
            }
        }
        Ok(())
    }

    /// Executes the next timer or action, and checks the rules afterwards.
    fn step(&mut self) -> Result<(), Violation> {
        let timers = self.nodes.iter().filter_map(|(&id, node)| {
            let liveness = node.liveness.as_ref().filter(|_| node.paused.is_none())?;
            Some((node.clock.when(liveness.next_deadline()?), id))
        });
        let timer = timers.min();
        let next = self.queue.first_key_value().map(|(&(at, _), _)| at);
        if let Some((at, id)) = timer
            && next.is_none_or(|next| at < next)
        {
            self.now = self.now.max(at);
            let now = self.nodes[&id].clock.local(self.now);
            self.input(id, now, Input::Timeout)?;
            return self.check();
        }
        let ((at, _), what) = self.queue.pop_first().expect("the next fault is always queued");
        self.now = self.now.max(at);
        match what {
            Action::Deliver(from, to, message) => {
                self.receive_or_wait(to, Input::Receive(from, message))?;
            }
            Action::DiskDone(id, life, token) => self.disk_done(id, life, token)?,
            Action::Resume(id) => self.resume(id)?,
            Action::Restart(id) => {
                if self.nodes[&id].liveness.is_none() {
                    self.start(id)?;
                }
            }
            Action::Fault => {
                self.after(20, Action::Fault);
                if !self.healed {
                    self.inject_faults()?;
                }
            }
        }
        self.check()
    }

    /// Passes an input to a store. If its process is paused, the input waits for the end of the pause.
    fn receive_or_wait(&mut self, id: NodeId, input: Input) -> Result<(), Violation> {
        let at = self.now;
        let node = self.node(id);
        if let Some(inbox) = &mut node.paused {
            inbox.push_back(input);
            return Ok(());
        }
        let now = node.clock.local(at);
        self.input(id, now, input)
    }

    fn resume(&mut self, id: NodeId) -> Result<(), Violation> {
        let Some(inbox) = self.node(id).paused.take() else { return Ok(()) };
        let now = self.nodes[&id].clock.local(self.now);
        for input in inbox {
            self.input(id, now, input)?;
        }
        Ok(())
    }

    fn input(&mut self, id: NodeId, now: Duration, input: Input) -> Result<(), Violation> {
        let Some(liveness) = self.node(id).liveness.as_mut() else { return Ok(()) };
        liveness.step(now, input);
        while let Some(ready) = self.node(id).liveness.as_mut().and_then(Liveness::ready) {
            for event in ready.events {
                self.tally.add(match event {
                    Event::Withdrawn(..) => "withdrawn",
                    Event::Gained(..) => "gained",
                    Event::Lapsed(..) => "lapsed",
                });
            }
            for (to, message) in ready.messages {
                self.tally.add("sent without a write");
                self.send(id, to, message)?;
            }
            if let Some(write) = ready.write {
                self.write(id, write)?;
            }
        }
        let requesters: Vec<NodeId> =
            self.nodes.keys().copied().filter(|&other| other != id).collect();
        for requester in requesters {
            let liveness = self.nodes[&id].liveness.as_ref();
            let after = liveness.and_then(|liveness| liveness.support_for(requester));
            let before = match after {
                Some(epoch) => self.supported.insert((id, requester), epoch),
                None => self.supported.remove(&(id, requester)),
            };
            if let Some(before) = before.filter(|_| before != after) {
                self.withdrawn.insert((id, requester), before);
            }
        }
        Ok(())
    }

    fn write(&mut self, id: NodeId, write: Write) -> Result<(), Violation> {
        let delay = Duration::from_micros(self.rng.below(1_000 * self.profile.disk_ms_max));
        let at = (self.now + delay).max(self.nodes[&id].hung_until);
        let (life, token) = (self.nodes[&id].life, write.token);
        let before = self.node(id).write.replace(write);
        assert!(before.is_none(), "one write at a time");
        self.at(at, Action::DiskDone(id, life, token));
        Ok(())
    }

    fn disk_done(&mut self, id: NodeId, life: u64, token: WriteToken) -> Result<(), Violation> {
        if self.nodes[&id].life != life || self.nodes[&id].liveness.is_none() {
            return Ok(());
        }
        if self.now < self.nodes[&id].hung_until {
            let at = self.nodes[&id].hung_until;
            self.at(at, Action::DiskDone(id, life, token));
            return Ok(());
        }
        let write = self.node(id).write.take().expect("a write is under way");
        self.reach_disk(id, write.record)?;
        for (to, message) in write.then.release(&Synced::in_memory()) {
            self.send(id, to, message)?;
        }
        self.receive_or_wait(id, Input::Written(token))
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) -> Result<(), Violation> {
        // The store measures the interval with its own clock, which may be slow.
        let interval = LivenessConfig::default().heartbeat_interval * 101 / 100;
        let Node { hung_since, hung_until, .. } = self.nodes[&from];
        if (hung_since + interval..hung_until).contains(&self.now) {
            return Err(format!("{from:?} sent {message:?} while its disk hangs"));
        }
        if let Message::Heartbeat { epoch, .. } = message {
            self.check_asked(from, to, epoch)?;
        }
        if let Message::Refusal { .. } = message {
            self.tally.add("refusal");
        }
        let faulty = !self.healed;
        if self.blocked.contains(&(from, to)) || (faulty && self.rng.chance(self.profile.drop)) {
            self.tally.add("lost");
            return Ok(());
        }
        let copies = if faulty && self.rng.chance(self.profile.duplicate) { 2 } else { 1 };
        for _ in 0..copies {
            let latency = if faulty && self.rng.chance(self.profile.straggler) {
                self.tally.add("straggler");
                self.rng.within(200, 4_000)
            } else {
                self.rng.within(0, self.profile.latency_ms_max)
            };
            self.after(latency, Action::Deliver(from, to, message));
        }
        Ok(())
    }

    fn check_asked(&mut self, from: NodeId, to: NodeId, epoch: Epoch) -> Result<(), Violation> {
        let node = self.node(from);
        node.heartbeats += 1;
        let stored = node.record.as_ref().map(|record| record.asked);
        if stored.is_none_or(|stored| stored < epoch) {
            return Err(format!("{from:?} asks in epoch {epoch}, but has stored {stored:?}"));
        }
        let life = node.life;
        if let Some((before_life, before)) = node.asked.insert(to, (life, epoch))
            && (epoch < before || (life > before_life && epoch == before))
        {
            return Err(format!("{from:?} asks in epoch {epoch} after {before}"));
        }
        Ok(())
    }

    fn inject_faults(&mut self) -> Result<(), Violation> {
        let profile = self.profile.clone();
        let id = NodeId(self.rng.within(1, profile.stores));
        let up = self.nodes[&id].liveness.is_some();
        if up && self.rng.chance(profile.crash) {
            self.crash(id)?;
        } else if up && self.nodes[&id].paused.is_none() && self.rng.chance(profile.pause) {
            self.tally.add("pause");
            self.node(id).paused = Some(VecDeque::new());
            let length = self.rng.one_of([20, 300, 700, 3_000]);
            self.after(length, Action::Resume(id));
        }
        if self.rng.chance(profile.hang) {
            self.tally.add("hung disk");
            let length = Duration::from_millis(self.rng.one_of([100, 700, 3_000]));
            if self.nodes[&id].hung_until <= self.now {
                self.node(id).hung_since = self.now;
            }
            self.node(id).hung_until = self.now + length;
        }
        if self.rng.chance(profile.partition) {
            self.tally.add("partition");
            let one_way = self.rng.chance(300);
            for other in (1..=profile.stores).map(NodeId).filter(|&other| other != id) {
                if self.rng.chance(700) {
                    self.blocked.insert((id, other));
                    if !one_way {
                        self.blocked.insert((other, id));
                    }
                }
            }
        }
        if self.rng.chance(50) {
            self.blocked.clear();
        }
        Ok(())
    }

    /// Checks the rule *Promise* for every pair of stores at the current true time.
    fn check(&mut self) -> Result<(), Violation> {
        for (&requester, node) in &self.nodes {
            let Some(liveness) = &node.liveness else { continue };
            let now = node.clock.local(self.now);
            for (&supporter, other) in &self.nodes {
                if supporter == requester || !liveness.is_supported_by(supporter, now) {
                    continue;
                }
                let expected = liveness.support_from(supporter).expect("it is supported");
                let given = match &other.liveness {
                    Some(liveness) if other.paused.is_none() => liveness.support_for(requester),
                    _ => other.record.as_ref().and_then(|record| {
                        let supported = record.supported.get(&requester)?;
                        supported.promise.map(|_| supported.epoch)
                    }),
                };
                let withdrawn = self.withdrawn.get(&(supporter, requester)).copied();
                if given != Some(expected.epoch) || withdrawn >= Some(expected.epoch) {
                    return Err(format!(
                        "at {now:?}, {requester:?} relies on {expected:?} from {supporter:?}, which gives \
                         support in {given:?} and has withdrawn {withdrawn:?}",
                    ));
                }
                self.tally.add("relied on support");
            }
        }
        Ok(())
    }

    /// Ends all faults. Afterwards, all stores must support each other.
    fn heal(&mut self) -> Result<(), Violation> {
        self.healed = true;
        self.blocked.clear();
        self.profile.latency_ms_max = 20;
        self.profile.disk_ms_max = 10;
        for id in (1..=self.profile.stores).map(NodeId) {
            self.node(id).hung_until = self.now;
            self.resume(id)?;
            if self.nodes[&id].liveness.is_none() {
                self.start(id)?;
            }
        }
        // Delayed messages, hanging disks and pauses end within this time.
        let bound = self.now + Duration::from_secs(10);
        while self.now < bound {
            self.step()?;
        }
        let before: u64 = self.nodes.values().map(|node| node.heartbeats).sum();
        let start = self.now;
        while self.now < start + Duration::from_secs(10) {
            self.step()?;
            self.all_supported()?;
        }
        let sent = self.nodes.values().map(|node| node.heartbeats).sum::<u64>() - before;
        let pairs = self.profile.stores * (self.profile.stores - 1);
        // There are 100 intervals, and clocks may be up to 5 % fast.
        if sent > pairs * 107 {
            return Err(format!("{sent} heartbeats for {pairs} pairs in 100 intervals"));
        }
        self.tally.add("all stores support each other");
        Ok(())
    }

    fn all_supported(&self) -> Result<(), Violation> {
        for (&requester, node) in &self.nodes {
            let liveness = node.liveness.as_ref().ok_or("a store is down")?;
            let now = node.clock.local(self.now);
            for &supporter in self.nodes.keys().filter(|&&supporter| supporter != requester) {
                if !liveness.is_supported_by(supporter, now) {
                    return Err(format!("{requester:?} is not supported by {supporter:?}"));
                }
            }
        }
        Ok(())
    }
}

fn run(seed: u64, profile: FaultProfile) -> Result<Tally, Violation> {
    let mut cluster = Cluster::new(seed, profile);
    while cluster.now < Duration::from_secs(20) {
        cluster.step()?;
    }
    cluster.heal()?;
    Ok(cluster.tally)
}

const KINDS: [&str; 15] = [
    "a write survived a crash",
    "a write was lost in a crash",
    "relied on support",
    "crash",
    "all stores support each other",
    "gained",
    "hung disk",
    "sent without a write",
    "lapsed",
    "lost",
    "partition",
    "pause",
    "refusal",
    "straggler",
    "withdrawn",
];

#[test]
#[ignore = "ci: slow without optimization"]
fn no_store_relies_on_withdrawn_support() {
    let first = number("LIVENESS_FIRST_SEED", 1);
    let count = number("LIVENESS_SEEDS", 200);
    let mut tally = Tally::default();
    for seed in first..first + count {
        match run(seed, FaultProfile::draw(seed)) {
            Ok(seen) => tally.merge(&seen),
            Err(violation) => panic!("seed {seed}: {violation}"),
        }
    }
    println!("{count} seeds: {:#?}", tally.0);
    tally.must_have(&KINDS, count);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = Search::new("multiraft");
    for (name, mistake) in [
        ("IgnoresClockDrift", Some(10)),
        ("PromisesWithoutWriting", Some(11)),
        ("TrustsHangingDisk", None),
    ] {
        search
            .variant(name, mistake, 1..=100, |seed| run(seed, FaultProfile::draw(seed)).map(drop));
    }
    search.end();
}
