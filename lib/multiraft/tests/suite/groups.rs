//! A simulation of many groups on several stores. Clocks drift, processes pause and crash, disks hang, and the
//! network loses, repeats, delays and reorders messages. Meanwhile, memberships change and leaderships are
//! transferred. After every event, the simulation checks these rules in true time:
//!
//! - *Lease*: at most one store holds the lease of a range, even if its process is paused. No leader was elected in a
//!   later term than that of the holder. A quorum of voters supports the holder, and so do their stores, according to
//!   their memory or disk.
//! - *Support*: a replica that has stored its support for a leader votes for no other replica.
//! - *Raft*: a term has at most one leader, which has all committed entries. Committed entries never change. Term and
//!   vote never regress on disk.
//! - *Recovery*: after the last fault, every range gets a leader with a lease within a limited time. Then the ranges
//!   become idle: replicas have no deadlines, and only messages of store liveness remain.
//!
//! `GROUPS_SEEDS=n` runs n seeds, and `GROUPS_FIRST_SEED=s` begins with another one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use broken::Search;
use quorate_multiraft::liveness::{self, Record};
use quorate_multiraft::{
    Config, Envelope, GroupWrite, LogWrite, NodeId, Output, RangeId, Store, WriteId,
};
use raft::{
    Body, Entry, Event, HardState, Input, LogIndex, LogPosition, Membership, MembershipChange,
    MembershipStep, Message, Payload, Raft, ReplicaId, Restored, RoleKind, SnapshotMeta,
    SnapshotOutcome, Synced, Term,
};

use crate::clock::Clock;
use crate::rng::Rng;
use crate::tally::{Tally, number};

mod faults;
mod rules;

type Violation = String;

/// The faults and operations of one seed, with their probabilities per mille. Those of messages apply to each
/// message, and all others to every period of 20 ms.
#[derive(Clone, Debug)]
pub(crate) struct FaultProfile {
    stores: u64,
    ranges: u64,
    drop: u64,
    duplicate: u64,
    straggler: u64,
    latency_ms_max: u64,
    disk_ms_max: u64,
    crash: u64,
    pause: u64,
    hang: u64,
    partition: u64,
    transfer: u64,
    membership: u64,
    drift_ppm: u64,
    check_quorum: bool,
    campaigns_per_wave: usize,
}

impl FaultProfile {
    fn draw(seed: u64) -> FaultProfile {
        let rng = &mut Rng::new(seed ^ 0x6a0f);
        let mut some = |high| if rng.chance(400) { 0 } else { rng.within(1, high) };
        FaultProfile {
            drop: some(150),
            duplicate: some(100),
            straggler: some(60),
            crash: some(20),
            pause: some(30),
            hang: some(20),
            partition: some(30),
            transfer: some(60),
            membership: some(60),
            stores: rng.one_of([3, 3, 4, 5]),
            ranges: rng.one_of([1, 3, 8]),
            latency_ms_max: rng.one_of([1, 10, 60]),
            disk_ms_max: rng.one_of([1, 10, 40]),
            drift_ppm: rng.one_of([500, 5_000, 50_000]),
            check_quorum: rng.chance(800),
            campaigns_per_wave: rng.one_of([1, 2, 64]),
        }
    }

    fn config(&self) -> Config {
        // The smallest margin that covers the drift is D x 2r / (1 + r), rounded up.
        let nanos = 600_000_000 * 2 * self.drift_ppm / (1_000_000 + self.drift_ppm) + 1;
        let liveness = liveness::LivenessConfig {
            heartbeat_interval: Duration::from_millis(100),
            support_duration: Duration::from_millis(600),
            drift_margin: Duration::from_nanos(nanos),
            promise_max: Duration::from_secs(2),
        };
        Config {
            liveness: Some(liveness),
            campaigns_per_wave: self.campaigns_per_wave,
            campaign_retry_interval: Duration::from_millis(50),
            ..Config::default()
        }
    }
}

/// The disk of one replica.
#[derive(Clone, Debug)]
struct Stored {
    id: ReplicaId,
    hard_state: HardState,
    truncated: LogPosition,
    membership: Membership,
    entries: BTreeMap<LogIndex, Entry>,
}

impl Stored {
    fn new(id: ReplicaId, restored: &Restored) -> Stored {
        Stored {
            id,
            hard_state: restored.hard_state,
            truncated: restored.truncated,
            membership: restored.membership.clone(),
            entries: BTreeMap::new(),
        }
    }

    fn last(&self) -> LogIndex {
        self.entries.last_key_value().map_or(self.truncated.index, |(&index, _)| index)
    }

    fn restored(&self) -> Restored {
        let mut terms: Vec<(LogIndex, Term)> = Vec::new();
        for entry in self.entries.values() {
            if terms.last().is_none_or(|&(_, term)| term != entry.term) {
                terms.push((entry.index, entry.term));
            }
        }
        Restored {
            written_by: Some(self.id),
            hard_state: self.hard_state,
            membership: self.membership.clone(),
            truncated: self.truncated,
            terms,
            last_index: self.last(),
            applied: self.truncated.index,
            entries: self.entries.values().cloned().collect(),
        }
    }
}

/// The state of the application on one replica. It consists only of the membership.
#[derive(Clone, Debug)]
struct App {
    applied: LogPosition,
    membership: Membership,
}

enum Incoming {
    Raft(NodeId, Envelope),
    Liveness(NodeId, liveness::Message),
    Written(WriteId),
}

struct Node {
    clock: Clock,
    life: u64,
    store: Option<Store>,
    record: Option<Record>,
    disk: BTreeMap<RangeId, Stored>,
    apps: BTreeMap<RangeId, App>,
    writes: VecDeque<LogWrite>,
    hung_until: Duration,
    /// During a pause: the inputs that wait for its end.
    paused: Option<VecDeque<Incoming>>,
    /// The time on the node's clock at which the last pause began.
    paused_at: Duration,
}

enum Action {
    Deliver(NodeId, Incoming),
    DiskDone(NodeId, u64),
    Resume(NodeId),
    Restart(NodeId),
    Client,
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
    idle: bool,
    /// The number of messages that groups have sent.
    sent: u64,
    leaders: BTreeMap<(RangeId, Term), ReplicaId>,
    committed: BTreeMap<(RangeId, LogIndex), Term>,
    commit_checked: BTreeMap<(NodeId, RangeId), LogIndex>,
    /// The stores that held the lease of a range at the last check.
    held: BTreeSet<(NodeId, RangeId)>,
    tally: Tally,
}

/// The id of a replica contains the number of its store.
fn node_of(id: ReplicaId) -> NodeId {
    NodeId(id.get() / 1_000)
}

fn nodes_of(membership: &Membership) -> BTreeMap<ReplicaId, NodeId> {
    membership.members().into_iter().map(|id| (id, node_of(id))).collect()
}

fn replica(node: u64, n: u64) -> ReplicaId {
    ReplicaId::new(node * 1_000 + n).expect("the id is not zero")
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
            idle: false,
            sent: 0,
            leaders: BTreeMap::new(),
            committed: BTreeMap::new(),
            commit_checked: BTreeMap::new(),
            held: BTreeSet::new(),
            tally: Tally::default(),
            profile,
        };
        let mut disks: BTreeMap<NodeId, BTreeMap<RangeId, Stored>> = BTreeMap::new();
        for range in (1..=cluster.profile.ranges).map(RangeId) {
            let first = cluster.rng.below(cluster.profile.stores);
            let nodes = (0..3).map(|n| (first + n) % cluster.profile.stores + 1);
            let initial_members: Vec<ReplicaId> = nodes.map(|node| replica(node, 1)).collect();
            let initial_state = Restored::bootstrap(Membership::of_voters(initial_members.clone()));
            for id in initial_members {
                disks
                    .entry(node_of(id))
                    .or_default()
                    .insert(range, Stored::new(id, &initial_state));
            }
        }
        for id in (1..=cluster.profile.stores).map(NodeId) {
            let node = Node {
                clock: Clock::draw(&mut cluster.rng, cluster.profile.drift_ppm),
                life: 0,
                store: None,
                record: None,
                disk: disks.remove(&id).unwrap_or_default(),
                apps: BTreeMap::new(),
                writes: VecDeque::new(),
                hung_until: Duration::ZERO,
                paused: None,
                paused_at: Duration::ZERO,
            };
            cluster.nodes.insert(id, node);
        }
        for id in (1..=cluster.profile.stores).map(NodeId) {
            cluster.start(id).expect("there are no faults yet");
        }
        cluster.after(1, Action::Client);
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

    fn local(&self, id: NodeId) -> Duration {
        self.nodes[&id].clock.local(self.now)
    }

    fn raft_config(&mut self, id: ReplicaId) -> raft::Config {
        let mut config = raft::Config::new(id, self.rng.below(1 << 30));
        config.fortify = true;
        config.check_quorum = self.profile.check_quorum;
        config.election_timeout = Duration::from_millis(500);
        config.heartbeat_interval = Duration::from_millis(100);
        config
    }

    fn start(&mut self, id: NodeId) -> Result<(), Violation> {
        let clock = Clock::draw(&mut self.rng, self.profile.drift_ppm);
        let now = clock.local(self.now);
        let config = self.profile.config();
        let peers: BTreeSet<NodeId> = self.nodes.keys().copied().filter(|&n| n != id).collect();
        let record = self.nodes[&id].record.clone();
        let mut store = Store::open(now, id, config, record).map_err(str::to_owned)?;
        let stored: Vec<(RangeId, Stored)> =
            self.nodes[&id].disk.iter().map(|(&range, stored)| (range, stored.clone())).collect();
        for (range, stored) in stored {
            self.host(&mut store, now, range, &stored)?;
            let app = App { applied: stored.truncated, membership: stored.membership };
            self.node(id).apps.insert(range, app);
            self.commit_checked.remove(&(id, range));
        }
        store.set_peers(now, peers);
        let node = self.node(id);
        node.clock = clock;
        node.life += 1;
        node.store = Some(store);
        self.flush(id)
    }

    fn host(
        &mut self,
        store: &mut Store,
        now: Duration,
        range: RangeId,
        stored: &Stored,
    ) -> Result<(), Violation> {
        let config = self.raft_config(stored.id);
        let raft = Raft::new(now, config, stored.restored()).map_err(|error| error.to_string())?;
        store.add(range, raft, nodes_of(&stored.membership));
        Ok(())
    }

    /// Executes the next timer or action, and checks the rules afterwards.
    fn step(&mut self) -> Result<(), Violation> {
        let timers = self.nodes.iter().filter_map(|(&id, node)| {
            let store = node.store.as_ref().filter(|_| node.paused.is_none())?;
            Some((node.clock.when(store.next_deadline()?), id))
        });
        let timer = timers.min();
        let next = self.queue.first_key_value().map(|(&(at, _), _)| at);
        if let Some((at, id)) = timer
            && next.is_none_or(|next| at < next)
        {
            self.now = self.now.max(at);
            let now = self.local(id);
            let store = self.node(id).store.as_mut().expect("the store is up");
            store.timeout(now).map_err(|stopped| stopped.to_string())?;
            self.flush(id)?;
            return self.check();
        }
        let ((at, _), what) = self.queue.pop_first().expect("the next fault is always queued");
        self.now = self.now.max(at);
        match what {
            Action::Deliver(id, incoming) => self.receive_or_wait(id, incoming)?,
            Action::DiskDone(id, life) => self.disk_done(id, life)?,
            Action::Resume(id) => self.resume(id)?,
            Action::Restart(id) => {
                if self.nodes[&id].store.is_none() {
                    self.start(id)?;
                }
            }
            Action::Client => {
                self.after(30, Action::Client);
                if !self.idle {
                    self.client()?;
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
    fn receive_or_wait(&mut self, id: NodeId, incoming: Incoming) -> Result<(), Violation> {
        let now = self.local(id);
        let node = self.node(id);
        if let Some(inbox) = &mut node.paused {
            inbox.push_back(incoming);
            return Ok(());
        }
        let Some(store) = &mut node.store else { return Ok(()) };
        let taken = match incoming {
            Incoming::Raft(from, envelope) => store.receive(now, from, envelope),
            Incoming::Liveness(from, message) => {
                store.receive_liveness(now, from, message);
                Ok(())
            }
            Incoming::Written(write) => store.log_written(now, write),
        };
        taken.map_err(|stopped| format!("{id:?} stopped: {stopped}"))?;
        self.flush(id)
    }

    fn resume(&mut self, id: NodeId) -> Result<(), Violation> {
        let Some(inbox) = self.node(id).paused.take() else { return Ok(()) };
        for incoming in inbox {
            self.receive_or_wait(id, incoming)?;
        }
        Ok(())
    }

    fn flush(&mut self, id: NodeId) -> Result<(), Violation> {
        loop {
            let Some(store) = self.node(id).store.as_mut() else { return Ok(()) };
            let output = store.flush();
            if output == Output::default() {
                return Ok(());
            }
            self.carry_out(id, output)?;
        }
    }

    fn carry_out(&mut self, id: NodeId, output: Output) -> Result<(), Violation> {
        for (to, envelopes) in output.messages {
            self.send_all(id, to, envelopes)?;
        }
        for (to, message) in output.support {
            self.send_liveness(id, to, message);
        }
        if let Some(write) = output.write {
            for group in &write.groups {
                if let Some(snapshot) = &group.snapshot {
                    let membership = snapshot.membership.clone();
                    let app = App { applied: snapshot.position, membership };
                    self.node(id).apps.insert(group.range, app);
                }
            }
            self.node(id).writes.push_back(write);
            let delay = Duration::from_micros(self.rng.below(1_000 * self.profile.disk_ms_max));
            let at = (self.now + delay).max(self.nodes[&id].hung_until);
            let life = self.nodes[&id].life;
            self.at(at, Action::DiskDone(id, life));
        }
        let mut memberships = BTreeMap::new();
        for (range, event) in output.events {
            match event {
                Event::Membership { index, membership } => {
                    let store = self.node(id).store.as_mut().expect("the store is up");
                    store.set_nodes(range, nodes_of(&membership));
                    memberships.insert((range, index), membership);
                }
                Event::Role { role: RoleKind::Leader, .. } => self.tally.add("election"),
                Event::TransferEnded { outcome: raft::TransferOutcome::Yielded, .. } => {
                    self.tally.add("transfer");
                }
                Event::SupportRequested { .. } => {
                    return Err("the store must handle this event".to_owned());
                }
                _ => {}
            }
        }
        for (range, entries) in output.committed {
            self.apply(id, range, entries, &mut memberships)?;
        }
        for (range, fetch) in output.fetch {
            self.tally.add("fetch");
            let stored = self.nodes[&id].disk[&range].entries.range(fetch.first..=fetch.last);
            let entries = stored.map(|(_, entry)| entry.clone()).collect();
            let now = self.local(id);
            self.step_raft(id, range, now, Input::Fetched { id: fetch.id, entries })?;
        }
        for (range, send) in output.snapshots {
            self.send_snapshot(id, range, send)?;
        }
        Ok(())
    }

    fn apply(
        &mut self,
        id: NodeId,
        range: RangeId,
        entries: Vec<Entry>,
        memberships: &mut BTreeMap<(RangeId, LogIndex), Membership>,
    ) -> Result<(), Violation> {
        for entry in entries {
            let app = self.node(id).apps.get_mut(&range).ok_or("no application")?;
            if entry.index != app.applied.index.next() {
                return Err(format!("{range:?} delivered {} after {}", entry.index, app.applied));
            }
            app.applied = entry.position();
            if let Some(membership) = memberships.remove(&(range, entry.index)) {
                app.membership = membership.clone();
                self.members_changed(range, &membership)?;
            }
        }
        let (now, applied) = (self.local(id), self.nodes[&id].apps[&range].applied.index);
        self.step_raft(id, range, now, Input::Applied(applied))
    }

    fn step_raft(
        &mut self,
        id: NodeId,
        range: RangeId,
        now: Duration,
        input: Input,
    ) -> Result<(), Violation> {
        let store = self.node(id).store.as_mut().expect("the store is up");
        let Some(raft) = store.raft_mut(range) else { return Ok(()) };
        raft.step(now, input).map_err(|stopped| format!("{id:?} {range:?} stopped: {stopped}"))
    }

    /// Creates replicas for new members on stores that do not have a replica of the range yet.
    fn members_changed(
        &mut self,
        range: RangeId,
        membership: &Membership,
    ) -> Result<(), Violation> {
        for id in membership.members() {
            let (node, uninitialized) = (node_of(id), Stored::new(id, &Restored::uninitialized()));
            if self.nodes[&node].disk.contains_key(&range) || self.nodes[&node].store.is_none() {
                continue;
            }
            self.tally.add("replica added");
            let now = self.local(node);
            let mut store = self.node(node).store.take().expect("the store is up");
            self.host(&mut store, now, range, &uninitialized)?;
            let app = App { applied: uninitialized.truncated, membership: Membership::default() };
            let host = self.node(node);
            host.store = Some(store);
            host.disk.insert(range, uninitialized);
            host.apps.insert(range, app);
        }
        Ok(())
    }

    fn send_snapshot(
        &mut self,
        id: NodeId,
        range: RangeId,
        send: raft::SendSnapshot,
    ) -> Result<(), Violation> {
        let app = self.nodes[&id].apps[&range].clone();
        let now = self.local(id);
        let mut outcome = SnapshotOutcome::Failed;
        if app.applied.index >= send.at_least {
            self.tally.add("snapshot");
            outcome = SnapshotOutcome::Delivered(app.applied.index);
            let snapshot = SnapshotMeta { position: app.applied, membership: app.membership };
            let from = self.nodes[&id].disk[&range].id;
            let body =
                Body::InstallSnapshot { session: send.session, snapshot: Box::new(snapshot) };
            let message = Message { from, to: send.to, term: send.term, body };
            self.send(id, node_of(send.to), Envelope { range, message })?;
        }
        self.step_raft(id, range, now, Input::SnapshotSent { to: send.to, outcome })
    }

    fn send_all(
        &mut self,
        from: NodeId,
        to: NodeId,
        envelopes: Vec<Envelope>,
    ) -> Result<(), Violation> {
        envelopes.into_iter().try_for_each(|envelope| self.send(from, to, envelope))
    }

    fn send(&mut self, from: NodeId, to: NodeId, envelope: Envelope) -> Result<(), Violation> {
        self.check_sent(from, &envelope)?;
        self.sent += 1;
        match envelope.message.body {
            Body::Fortified { .. } => self.tally.add("follower support"),
            Body::Release => self.tally.add("release"),
            Body::Vote { .. } => self.tally.add("request for a vote"),
            _ => {}
        }
        for latency in self.copies(from, to) {
            let incoming = Incoming::Raft(from, envelope.clone());
            self.after(latency, Action::Deliver(to, incoming));
        }
        Ok(())
    }

    fn send_liveness(&mut self, from: NodeId, to: NodeId, message: liveness::Message) {
        for latency in self.copies(from, to) {
            self.after(latency, Action::Deliver(to, Incoming::Liveness(from, message)));
        }
    }

    /// The latency of each copy of a message in milliseconds. Empty if the message is lost.
    fn copies(&mut self, from: NodeId, to: NodeId) -> Vec<u64> {
        let faulty = !self.healed;
        if self.blocked.contains(&(from, to)) || (faulty && self.rng.chance(self.profile.drop)) {
            self.tally.add("lost");
            return Vec::new();
        }
        let copies = if faulty && self.rng.chance(self.profile.duplicate) { 2 } else { 1 };
        let latency = |cluster: &mut Cluster| {
            if faulty && cluster.rng.chance(cluster.profile.straggler) {
                cluster.tally.add("straggler");
                return cluster.rng.within(200, 4_000);
            }
            cluster.rng.within(0, cluster.profile.latency_ms_max)
        };
        (0..copies).map(|_| latency(self)).collect()
    }

    /// Completes the oldest write that is under way.
    fn disk_done(&mut self, id: NodeId, life: u64) -> Result<(), Violation> {
        if self.nodes[&id].life != life || self.nodes[&id].store.is_none() {
            return Ok(());
        }
        if self.now < self.nodes[&id].hung_until {
            let at = self.nodes[&id].hung_until;
            self.at(at, Action::DiskDone(id, life));
            return Ok(());
        }
        let write = self.node(id).writes.pop_front().expect("a write is under way");
        let written = write.id;
        self.reach_disk(id, &write)?;
        let synced = Synced::in_memory();
        for (to, envelopes) in write.then.release(&synced) {
            self.send_all(id, to, envelopes)?;
        }
        for (to, message) in write.support.release(&synced) {
            self.send_liveness(id, to, message);
        }
        self.receive_or_wait(id, Incoming::Written(written))
    }

    fn reach_disk(&mut self, id: NodeId, write: &LogWrite) -> Result<(), Violation> {
        if let Some(bytes) = &write.liveness {
            let record = Record::decode(bytes).map_err(|error| error.to_string())?;
            let before = self.node(id).record.replace(record.clone()).unwrap_or_default();
            let withdrawn = before.supported.iter().filter(|(node, supported)| {
                supported.promise.is_some() && record.supported[node].epoch > supported.epoch
            });
            for _ in withdrawn {
                self.tally.add("withdrawn");
            }
        }
        for group in &write.groups {
            let Some(stored) = self.node(id).disk.get_mut(&group.range) else { continue };
            let GroupWrite { hard_state, snapshot, entries, .. } = group.clone();
            if let Some(after) = hard_state {
                let before = stored.hard_state;
                let revoted =
                    after.term == before.term && before.vote.is_some() && after.vote != before.vote;
                if after.term < before.term || revoted {
                    return Err(format!("term or vote regressed: {before:?} {after:?}"));
                }
                stored.hard_state = after;
            }
            if let Some(snapshot) = snapshot {
                stored.truncated = snapshot.position;
                stored.membership = snapshot.membership;
                stored.entries.clear();
            }
            if let Some(first) = entries.first() {
                stored.entries.split_off(&first.index);
                stored.entries.extend(entries.into_iter().map(|entry| (entry.index, entry)));
            }
        }
        Ok(())
    }

    /// All replicas that consider themselves leaders.
    fn leading(&self) -> Vec<(NodeId, RangeId)> {
        let up = self.nodes.iter().filter(|(_, node)| node.paused.is_none());
        let leading = up.filter_map(|(&id, node)| Some((id, node.store.as_ref()?)));
        leading
            .flat_map(|(id, store)| {
                let leads = store.replicas().filter(|(_, replica)| replica.raft().is_leader());
                leads.map(move |(range, _)| (id, range)).collect::<Vec<_>>()
            })
            .collect()
    }

    fn client(&mut self) -> Result<(), Violation> {
        for (id, range) in self.leading() {
            if self.rng.chance(300) {
                let data = self.queued.to_be_bytes().to_vec();
                self.propose(id, range, Payload::Data(data.into()))?;
            }
        }
        Ok(())
    }

    fn propose(&mut self, id: NodeId, range: RangeId, payload: Payload) -> Result<(), Violation> {
        let now = self.local(id);
        let store = self.node(id).store.as_mut().expect("the store is up");
        if let Some(raft) = store.raft_mut(range)
            && raft.propose(now, vec![payload]).is_ok()
        {
            self.tally.add("proposal");
        }
        self.flush(id)
    }
}

fn run(seed: u64, profile: FaultProfile) -> Result<Tally, Violation> {
    let mut cluster = run_with_faults(seed, profile)?;
    cluster.heal()?;
    Ok(cluster.tally)
}

/// Runs a seed without the recovery after its faults.
fn run_with_faults(seed: u64, profile: FaultProfile) -> Result<Cluster, Violation> {
    let mut cluster = Cluster::new(seed, profile);
    while cluster.now < Duration::from_secs(12) {
        cluster.step()?;
    }
    Ok(cluster)
}

const KINDS: [&str; 23] = [
    "served range",
    "crash",
    "election",
    "all ranges idle",
    "fetch",
    "follower support",
    "hung disk",
    "lease",
    "lease lost",
    "lost",
    "membership",
    "partition",
    "pause",
    "proposal",
    "release",
    "replica added",
    "request for a vote",
    "served despite a hung disk",
    "snapshot",
    "straggler",
    "transfer",
    "withdrawn",
    "writes lost in a crash",
];

#[test]
#[ignore = "ci: slow without optimization"]
fn a_range_has_at_most_one_lease_holder() {
    let first = number("GROUPS_FIRST_SEED", 1);
    let count = number("GROUPS_SEEDS", 30);
    let mut tally = Tally::default();
    for seed in first..first + count {
        match run(seed, FaultProfile::draw(seed)) {
            Ok(seen) => tally.merge(&seen),
            Err(violation) => panic!("seed {seed}: {violation}"),
        }
    }
    println!("{count} seeds: {:#?}", tally.0);
    if count >= 30 {
        tally.must_have(&KINDS, count);
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = Search::new("store groups");
    // `Cluster::lease` contains this mistake of a driver.
    search.variant("ReadsClockBeforePause", Some(10), 1..=100, |seed| {
        let mut profile = FaultProfile::draw(seed);
        profile.pause = profile.pause.max(10);
        run_with_faults(seed, profile).map(drop)
    });
    search.end();
}
