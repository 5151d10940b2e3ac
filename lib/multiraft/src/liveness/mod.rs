//! Store liveness: stores promise to support each other for a short time.
//!
//! In Raft, every leader sends heartbeats, and every follower has an election timer. With thousands of ranges, that
//! is expensive even if all of them are idle. Instead, every store regularly asks every other store for *support*: a
//! promise that its replicas will elect no other leader for a while. All ranges that two stores have in common share
//! these messages.
//!
//! A leader whose store is supported by the stores of a quorum has a range lease until this support ends. Its
//! followers need no timers. They support the leader until their store withdraws its support.
//!
//! ```text
//!   requester                                            supporter
//!   epoch e, stamp s   --- Heartbeat(e, s, D) --->       receives it at t, stores the promise
//!   relies on it until <-- Support(e, s) ----------      keeps the promise until t + D
//!   s + D - margin                                       then stores epoch e + 1 and withdraws support
//!   asks in epoch e+1  <-- Refusal(e + 1) ---------      refuses heartbeats in epoch e
//! ```
//!
//! Each pair of stores has its own epoch. If store B withdraws its support from A, this does not affect the support
//! that A receives from C.
//!
//! # What it costs
//!
//! - *An answer waits for the next heartbeat* to the same store, so two stores exchange two frames in an interval instead of four.
//!   The requester permits that only while it has enough support left. Safety is not affected, because only the stamp counts.
//! - *Distant stores exchange no support.* The driver names them ([`Input::Distant`]). They only show from time to time that they
//!   are up, so the heartbeats of a large cluster grow with its ranges, and not with the square of its nodes.
//!
//! # Why it is safe
//!
//! *Promise.* If A relies on B's support in epoch e at some true time, then B has not acted on a withdrawal of e by
//! that time. This assumes monotonic clocks that run between 1 - r and 1 + r times as fast as true time, where r is
//! [`LivenessConfig::drift_ppm_max`].
//!
//! 1. A reads its clock when it creates a heartbeat. This is the stamp s. On its own clock, A relies on the
//!    response until `s + D - margin`. In true time, that is at most (D - margin) / (1 - r) after the stamp.
//! 2. B receives the heartbeat later, at t on its own clock, and withdraws its support at t + D at the earliest. In
//!    true time, that is at least D / (1 + r) after it received the heartbeat. The margin is large enough to make
//!    this the later time.
//! 3. B responds only after it has stored the promise. If B restarts, it knows the duration of the promise but not
//!    its end. So it keeps the promise for the whole duration, starting at its restart.
//! 4. To withdraw its support, B increases the epoch and stores it before it notifies its replicas. So B never supports
//!    A in epoch e again, even if a heartbeat arrives late or B restarts.
//! 5. After a restart, A asks in a higher epoch than ever before, and stores that epoch first. So A ignores responses
//!    to its heartbeats from before the restart, whose stamps are from another clock. And when B receives the higher
//!    epoch, it knows that A no longer relies on the lower one.
//!
//! *Quorum.* Assume that the leader of term T relies, at some true time, on the stores of a quorum of voters. Each of
//! these voters has stored that it supports the leader: it votes for no other replica while its store supports the
//! leader's store in this epoch. Then no leader was elected in a later term. Such a leader would have needed the votes
//! of another quorum, and both quorums have a voter in common. That voter cannot have voted in the later term:
//!
//! - before it supported the leader of T, because a voter in a later term does not support that leader
//! - after it supported the leader of T, because its store would have acted on a withdrawal before the vote, and by
//!   *Promise*, the leader would not rely on this epoch
//!
//! A joint configuration needs quorums of both halves for either, and consecutive configurations have overlapping
//! quorums.
//!
//! # Failures
//!
//! - *Paused process.* Its clock continues. A leader that serves reads under a lease must read its clock after it has
//!   the result, and then sees that its support has expired. A supporter that is paused withdraws its support late,
//!   which is safe.
//! - *Clock that jumps ahead.* A requester stops relying on support too early, which is safe. A supporter withdraws
//!   too early, which breaks the promise, and so does a requester's clock that stops. So `now` must come from a clock
//!   that cannot be set, and that continues while the machine is suspended (on Linux `CLOCK_BOOTTIME`). If `now`
//!   decreases, the last value remains valid.
//! - *Hanging disk.* A store sends heartbeats and responses only if its disk has completed a write that began less than
//!   a heartbeat interval ago. Otherwise it writes its record first, even if that is unchanged. So a store that cannot
//!   write loses its support, and gives none. An idle store syncs once per interval, whatever the number of its peers, and
//!   a busy one needs no additional sync.
//! - *Messages that are lost, repeated, delayed or reordered.* Only the stamp counts. An old heartbeat can extend a
//!   promise, but cannot renew one that was withdrawn.
//!
//! # Caveats
//!
//! - The driver must read the clock *after* it has received the input. Otherwise a message that arrives during a
//!   pause is handled with the time from before the pause, and the supporter ends its promise too early.
//! - A store that has lost its liveness record but still has the votes of its replicas must not start.
//! - The record keeps 24 bytes for every node that ever asked for support, because a withdrawn epoch must never be
//!   valid again.
//!
//! # Sources
//!
//! - Gray and Cheriton, *Leases*, 1989: the holder of a lease measures its duration from the request, and the grantor
//!   from the receipt.
//! - CockroachDB's store liveness and leader leases use support between stores instead of leases per range. Here,
//!   each pair of stores has its own epoch, and heartbeats depend on the disk of the log.

mod config;
mod record;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::AfterSync;

use crate::types::NodeId;

pub use config::LivenessConfig;
pub use raft::multi::Epoch;
pub use record::{Record, RecordError, Supported};

/// The maximum difference between an epoch and the last known one. Each expired promise and each restart increases
/// the epoch by one, so a larger difference can only come from a faulty message. Accepting it could exhaust the
/// epochs.
const EPOCH_JUMP_MAX: u64 = 1 << 32;

/// A requester allows a delayed answer if its support lasts for more than this many heartbeat intervals. The delay takes up to one
/// interval. The others cover the network and pauses of the supporter.
const SPARE_INTERVALS: u32 = 4;

/// A message that only shows that its sender is up. It is a refusal with epoch 0, which refuses nothing.
const PRESENCE: Message = Message::Refusal { epoch: Epoch(0) };

fn is_plausible(epoch: Epoch, known: Epoch) -> bool {
    epoch.0 >= 1 && epoch.0.saturating_sub(known.0) <= EPOCH_JUMP_MAX
}

/// The minimum of recent times. It slowly increases, because networks and disks may change.
fn recent_minimum(known: Option<Duration>, took: Duration) -> Duration {
    known.map_or(took, |known| took.min(known + known / 64 + Duration::from_micros(1)))
}

/// The messages between stores. They concern all ranges that both stores have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    /// Asks for support.
    Heartbeat {
        /// The epoch.
        epoch: Epoch,
        /// The sender's clock when it created the message. Only the sender can interpret it.
        stamp: Duration,
        /// The duration of the support, beginning when the message is received.
        duration: Duration,
        /// Whether the answer may wait for the next heartbeat of the receiver.
        may_wait: bool,
    },
    /// Promises the support that a heartbeat has asked for.
    Support {
        /// The epoch of the heartbeat.
        epoch: Epoch,
        /// The stamp of the heartbeat.
        stamp: Duration,
        /// For how long the answer has waited for a heartbeat. That is no part of the round trip.
        waited: Duration,
    },
    /// Refuses the support that a heartbeat has asked for.
    Refusal {
        /// The lowest epoch in which the sender may give support. If it is not higher than the epoch of the
        /// heartbeat, the sender does not have the other store in its list of peers yet, or only shows that it is up.
        epoch: Epoch,
    },
}

/// An event that the driver passes in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The time of [`Liveness::next_deadline`] has come. Calling it earlier has no effect.
    Timeout,
    /// The new list of stores to exchange support with. Promises to other stores remain valid until they end.
    Peers(BTreeSet<NodeId>),
    /// The peers whose support this store does not need. It still supports them if they ask.
    Distant(BTreeSet<NodeId>),
    /// A message from another store. Invalid messages are ignored.
    Receive(NodeId, Message),
    /// The write with this token is durable.
    Written(WriteToken),
}

/// Identifies a write of the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteToken(pub u64);

/// A write of the record. The driver must sync it even if the record is unchanged, because the sync proves that the
/// disk works.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The token for [`Input::Written`].
    pub token: WriteToken,
    /// The new record, which replaces the previous one.
    pub record: Record,
    /// Messages to send after the sync, which yields the [`Synced`](raft::Synced) that releases them.
    pub then: AfterSync<Vec<(NodeId, Message)>>,
}

/// A change in the support between this store and another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// This store no longer supports that node in this epoch, and never will again. Either the promise has expired,
    /// or the node has asked for support in a higher epoch. The change is durable.
    Withdrawn(NodeId, Epoch),
    /// That node now supports this store in this epoch, and did not before.
    Gained(NodeId, Epoch),
    /// The support of that node has expired. It may be renewed.
    Lapsed(NodeId),
}

/// The output of [`Liveness`]: the work that the driver must do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ready {
    /// A write of the record. There is no further write before this one is durable.
    pub write: Option<Write>,
    /// Messages to send immediately. The durable record already covers them.
    pub messages: Vec<(NodeId, Message)>,
    /// Changes for the store, in order.
    pub events: Vec<Event>,
}

/// The support that another store gives to this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Support {
    /// The epoch.
    pub epoch: Epoch,
    /// The end of the support on this store's clock. The store must not rely on it at this time or later.
    pub until: Duration,
}

/// The support that this store asks another one for.
#[derive(Debug)]
struct Asked {
    epoch: Epoch,
    /// The end of the support in `epoch`. It may be in the past.
    until: Option<Duration>,
    /// Whether the last event about this support was `Gained`, and not `Lapsed`.
    live: bool,
    /// The estimated time from a heartbeat to its response if neither has to wait.
    round_trip: Option<Duration>,
}

/// The support that this store gives to another one.
#[derive(Debug)]
struct Granted {
    epoch: Epoch,
    promise: Option<Promise>,
}

/// A promise in the epoch of its [`Granted`].
#[derive(Clone, Copy, Debug)]
struct Promise {
    longest: Duration,
    until: Duration,
}

/// Messages to one node that wait for the next write. Only the latest message of each kind is kept.
#[derive(Debug, Default)]
struct Waiting {
    heartbeat: Option<Message>,
    answer: Option<Message>,
}

/// A promise whose [`Message::Support`] leaves with the next heartbeats.
#[derive(Clone, Copy, Debug)]
struct Postponed {
    epoch: Epoch,
    stamp: Duration,
    since: Duration,
}

#[derive(Debug)]
struct UnderWay {
    token: WriteToken,
    record: Record,
    began: Duration,
    /// When the heartbeats that follow the write should have been sent.
    due: Option<Duration>,
}

/// The state machine of store liveness. See the [module](self).
#[derive(Debug)]
pub struct Liveness {
    config: LivenessConfig,
    /// The latest time that the driver has passed in. Never decreases.
    now: Duration,
    peers: BTreeSet<NodeId>,
    distant: BTreeSet<NodeId>,
    /// When the distant peers next hear of this store.
    next_presence: Duration,
    /// The first epoch in which this store asks for support since its start.
    first_epoch: Epoch,
    /// The highest epoch in which this store has asked for support.
    last_epoch: Epoch,
    asked: BTreeMap<NodeId, Asked>,
    granted: BTreeMap<NodeId, Granted>,
    next_heartbeat: Duration,
    /// When the heartbeats that wait for a write should have been sent.
    due: Option<Duration>,
    late_heartbeats: u64,
    /// Whether the record must be written although no message waits for it.
    unwritten: bool,
    waiting: BTreeMap<NodeId, Waiting>,
    postponed: BTreeMap<NodeId, Postponed>,
    /// The write that is under way. There is only one at a time. Meanwhile, a new heartbeat replaces one that waits,
    /// so a hanging disk does not make the queue grow.
    under_way: Option<UnderWay>,
    next_token: WriteToken,
    /// The durable record. Replicas may rely only on this.
    durable: Record,
    /// When the latest completed write to the disk has begun.
    disk_worked_at: Option<Duration>,
    /// The estimated duration of a write of the record, if it does not have to wait.
    write_time: Option<Duration>,
    /// Whether this store sends heartbeats.
    asks: bool,
    /// Increases when support begins or ends, in either direction.
    version: u64,
    events: Vec<Event>,
}

impl Liveness {
    /// Starts store liveness. `restored` is the last record that the store has written, or `None` if it has never
    /// written one.
    ///
    /// # Errors
    /// A sentence that names the invalid setting.
    pub fn new(
        now: Duration,
        config: LivenessConfig,
        restored: Option<Record>,
    ) -> Result<Liveness, &'static str> {
        config.check()?;
        let record = restored.unwrap_or_default();
        let first_epoch = record.asked.next();
        let granted = |(&node, supported): (&NodeId, &Supported)| {
            let promise =
                supported.promise.map(|longest| Promise { longest, until: now + longest });
            (node, Granted { epoch: supported.epoch, promise })
        };
        Ok(Liveness {
            config,
            now,
            peers: BTreeSet::new(),
            distant: BTreeSet::new(),
            next_presence: now,
            first_epoch,
            last_epoch: first_epoch,
            asked: BTreeMap::new(),
            granted: record.supported.iter().map(granted).collect(),
            next_heartbeat: now,
            due: None,
            late_heartbeats: 0,
            unwritten: false,
            waiting: BTreeMap::new(),
            postponed: BTreeMap::new(),
            under_way: None,
            next_token: WriteToken(1),
            durable: record,
            disk_worked_at: None,
            write_time: None,
            asks: true,
            version: 0,
            events: Vec::new(),
        })
    }

    /// The settings.
    #[must_use]
    pub fn config(&self) -> &LivenessConfig {
        &self.config
    }

    /// The time of a request and its response with two disk writes, if neither has to wait. This is the maximum of all
    /// stores that support this one, or zero if there are none.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        let there = self.asked.values().filter(|asked| asked.live);
        let slowest = there.filter_map(|asked| asked.round_trip).max();
        slowest.map_or(Duration::ZERO, |trip| trip + 2 * self.write_time.unwrap_or_default())
    }

    /// How often the regular heartbeats were sent more than a heartbeat interval late, because the driver or the disk
    /// is too slow.
    #[must_use]
    pub fn late_heartbeats(&self) -> u64 {
        self.late_heartbeats
    }

    /// Handles an input. `now` must come from a monotonic clock that was read after the input was received.
    ///
    /// # Panics
    /// If a write completes that was not under way.
    pub fn step(&mut self, now: Duration, input: Input) {
        self.now = self.now.max(now);
        let heard = matches!(input, Input::Receive(..));
        match input {
            Input::Timeout => {}
            Input::Peers(peers) => self.on_peers(peers),
            Input::Distant(distant) => self.on_distant(distant),
            Input::Receive(from, message) if self.peers.contains(&from) => match message {
                Message::Heartbeat { epoch, stamp, duration, may_wait } => {
                    self.on_heartbeat(from, epoch, stamp, duration, may_wait);
                }
                Message::Support { epoch, stamp, waited } => {
                    self.on_support(from, epoch, stamp, waited);
                }
                Message::Refusal { epoch } => self.on_refusal(from, epoch),
            },
            // A store that was just added may not know its peers yet. It responds, so that the sender knows it is up.
            Input::Receive(from, Message::Heartbeat { .. }) => {
                let epoch = self.granted.get(&from).map_or(Epoch(0), |granted| granted.epoch);
                self.waiting.entry(from).or_default().answer = Some(Message::Refusal { epoch });
            }
            Input::Receive(..) => {}
            Input::Written(token) => self.on_written(token),
        }
        // Messages do not end promises: a heartbeat may extend a promise that has just expired. After a pause,
        // more heartbeats may wait behind this one. After the last of them, the driver calls `Timeout`, because
        // the deadline has passed.
        if !heard {
            self.on_time();
        }
    }

    /// Reports that other data is durable on the same disk, whose write has begun at `began` or later. This can save a
    /// write of the record.
    pub fn disk_has_written(&mut self, began: Duration) {
        self.disk_worked_at = self.disk_worked_at.max(Some(began));
    }

    /// The time at which the driver must pass in [`Input::Timeout`]. Takes time linear in the number of peers.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let beat = (!self.peers.is_empty()).then_some(self.next_heartbeat);
        let given = self.granted.values().filter_map(|granted| granted.promise).map(|p| p.until);
        let had = self.asked.values().filter(|asked| asked.live).filter_map(|asked| asked.until);
        beat.into_iter().chain(given).chain(had).min()
    }

    /// The output since the last call, or `None` if there is none.
    pub fn ready(&mut self) -> Option<Ready> {
        let events = std::mem::take(&mut self.events);
        self.version += events.len() as u64;
        let mut ready = Ready { events, ..Ready::default() };
        if self.under_way.is_none() && (self.unwritten || !self.waiting.is_empty()) {
            self.assert_promises();
            let record = self.record();
            if self.needs_write(&record) {
                ready.write = Some(self.begin_write(record));
            } else {
                ready.messages = self.take_waiting();
                let due = self.due.take();
                self.count_if_late(due);
            }
        }
        (ready != Ready::default()).then_some(ready)
    }

    /// The support that `node` has promised to this store. It may have expired.
    #[must_use]
    pub fn support_from(&self, node: NodeId) -> Option<Support> {
        let asked = self.asked.get(&node)?;
        Some(Support { epoch: asked.epoch, until: asked.until? })
    }

    /// Whether this store may rely on the support of `node` at `now`.
    #[must_use]
    pub fn is_supported_by(&self, node: NodeId, now: Duration) -> bool {
        self.support_from(node).is_some_and(|support| now < support.until)
    }

    /// The epoch in which this store supports `node`, durably. A replica may support a leader on that node in this
    /// epoch.
    #[must_use]
    pub fn support_for(&self, node: NodeId) -> Option<Epoch> {
        let supported = self.durable.supported.get(&node)?;
        supported.promise.map(|_| supported.epoch)
    }

    /// The peers that this store does not ask for support.
    #[must_use]
    pub fn distant(&self) -> &BTreeSet<NodeId> {
        &self.distant
    }

    pub(crate) fn given(&self) -> impl Iterator<Item = (NodeId, Epoch)> {
        self.durable.supported.keys().filter_map(|&node| Some((node, self.support_for(node)?)))
    }

    pub(crate) fn received(&self) -> impl Iterator<Item = (NodeId, Support)> {
        self.asked.keys().filter_map(|&node| Some((node, self.support_from(node)?)))
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn set_asks(&mut self, asks: bool) {
        self.asks = asks;
    }

    fn on_peers(&mut self, peers: BTreeSet<NodeId>) {
        if self.peers.is_empty() {
            self.next_heartbeat = self.now;
        }
        // Otherwise a leader would rely on the support of a removed store for ever.
        let ended = self.asked.iter().filter(|(node, asked)| asked.live && !peers.contains(node));
        self.events.extend(ended.map(|(&node, _)| Event::Lapsed(node)));
        self.asked.retain(|node, _| peers.contains(node));
        self.waiting.retain(|node, _| peers.contains(node));
        self.postponed.retain(|node, _| peers.contains(node));
        self.distant.retain(|node| peers.contains(node));
        // Ask new peers immediately.
        for &node in peers.difference(&self.peers.clone()) {
            self.asked.insert(
                node,
                Asked { epoch: self.first_epoch, until: None, live: false, round_trip: None },
            );
            self.ask(node);
        }
        self.peers = peers;
    }

    fn on_distant(&mut self, mut distant: BTreeSet<NodeId>) {
        distant.retain(|node| self.peers.contains(node));
        let before = std::mem::replace(&mut self.distant, distant);
        for node in self.distant.difference(&before) {
            let asked = self.asked.get_mut(node).expect("this store knows each peer");
            asked.until = None;
            if std::mem::take(&mut asked.live) {
                self.events.push(Event::Lapsed(*node));
            }
        }
        for node in before {
            if !self.distant.contains(&node) {
                self.ask(node);
            }
        }
    }

    /// Adds a heartbeat to `node` to the waiting messages.
    fn ask(&mut self, node: NodeId) {
        if !self.asks || self.distant.contains(&node) {
            // Without this message, two stores that do not ask each other for support would consider each other gone.
            self.waiting.entry(node).or_default().heartbeat = Some(PRESENCE);
            return;
        }
        let Some(asked) = self.asked.get(&node) else { return };
        assert!(asked.epoch <= self.last_epoch, "the record contains every epoch asked in");
        let spare = SPARE_INTERVALS * self.config.heartbeat_interval;
        let heartbeat = Message::Heartbeat {
            epoch: asked.epoch,
            stamp: self.now,
            duration: self.config.support_duration,
            may_wait: asked.until.is_some_and(|until| until > self.now + spare),
        };
        self.waiting.entry(node).or_default().heartbeat = Some(heartbeat);
    }

    fn on_heartbeat(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        stamp: Duration,
        duration: Duration,
        may_wait: bool,
    ) {
        let known = self.granted.get(&from).map_or(Epoch(0), |granted| granted.epoch);
        let sane = is_plausible(epoch, known)
            && !duration.is_zero()
            && duration <= self.config.promise_max;
        if !sane {
            return;
        }
        let granted = self.granted.entry(from).or_insert(Granted { epoch, promise: None });
        let answer = if epoch < granted.epoch {
            Message::Refusal { epoch: granted.epoch }
        } else {
            let earlier = granted.promise.filter(|_| granted.epoch == epoch);
            let until = self.now + duration;
            granted.epoch = epoch;
            granted.promise = Some(Promise {
                longest: earlier.map_or(duration, |promise| promise.longest.max(duration)),
                until: earlier.map_or(until, |promise| promise.until.max(until)),
            });
            if may_wait && earlier.is_some() {
                self.postponed.insert(from, Postponed { epoch, stamp, since: self.now });
                return;
            }
            self.postponed.remove(&from);
            Message::Support { epoch, stamp, waited: Duration::ZERO }
        };
        self.waiting.entry(from).or_default().answer = Some(answer);
    }

    fn on_support(&mut self, from: NodeId, epoch: Epoch, stamp: Duration, waited: Duration) {
        let until = stamp.saturating_add(self.config.counted());
        let now = self.now;
        let Some(asked) = self.asked.get_mut(&from) else { return };
        if epoch != asked.epoch || stamp > now || self.distant.contains(&from) {
            return;
        }
        assert!(
            until <= now + self.config.support_duration,
            "this store relies on no more than it has asked for"
        );
        asked.until = asked.until.max(Some(until));
        let took = (now - stamp).saturating_sub(waited);
        asked.round_trip = Some(recent_minimum(asked.round_trip, took));
        if !asked.live && now < until {
            asked.live = true;
            self.events.push(Event::Gained(from, epoch));
        }
    }

    fn on_refusal(&mut self, from: NodeId, epoch: Epoch) {
        let Some(asked) = self.asked.get_mut(&from) else { return };
        if epoch <= asked.epoch || !is_plausible(epoch, self.last_epoch) {
            return;
        }
        asked.epoch = epoch;
        asked.until = None;
        if std::mem::take(&mut asked.live) {
            self.events.push(Event::Lapsed(from));
        }
        self.last_epoch = self.last_epoch.max(epoch);
        self.ask(from);
    }

    /// Sends heartbeats, withdraws expired promises, and reports expired support.
    fn on_time(&mut self) {
        let now = self.now;
        if now >= self.next_heartbeat && !self.peers.is_empty() {
            self.beat();
            self.due.get_or_insert(self.next_heartbeat);
            self.next_heartbeat = now + self.config.heartbeat_interval;
        }
        for granted in self.granted.values_mut() {
            if granted.promise.take_if(|promise| promise.until <= now).is_some() {
                granted.epoch = granted.epoch.next();
                self.unwritten = true;
            }
        }
        for (&node, asked) in &mut self.asked {
            if asked.live && asked.until.is_none_or(|until| until <= now) {
                asked.live = false;
                self.events.push(Event::Lapsed(node));
            }
        }
    }

    /// Adds the regular heartbeats to the waiting messages, and the answers that have waited for them.
    fn beat(&mut self) {
        let shows_presence = self.now >= self.next_presence;
        if shows_presence {
            self.next_presence = self.now + self.config.presence_interval();
        }
        for node in self.peers.clone() {
            if shows_presence || !self.distant.contains(&node) {
                self.ask(node);
            }
        }
        for (node, Postponed { epoch, stamp, since }) in std::mem::take(&mut self.postponed) {
            let support = Message::Support { epoch, stamp, waited: self.now - since };
            self.waiting.entry(node).or_default().answer = Some(support);
        }
    }

    /// The record that must be written next.
    fn record(&self) -> Record {
        let supported = |(&node, granted): (&NodeId, &Granted)| {
            let promise = granted.promise.map(|promise| promise.longest);
            (node, Supported { epoch: granted.epoch, promise })
        };
        Record { asked: self.last_epoch, supported: self.granted.iter().map(supported).collect() }
    }

    /// Whether the waiting messages must follow a write.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn needs_write(&self, record: &Record) -> bool {
        let is_recent = |began| self.now < began + self.config.heartbeat_interval;
        let disk_works = self.disk_worked_at.is_some_and(is_recent);
        // broken TrustsHangingDisk: let disk_works = self.disk_worked_at.is_some();
        // broken PromisesWithoutWriting: if disk_works && !self.unwritten { return false; }
        self.unwritten || !disk_works || *record != self.durable
    }

    fn take_waiting(&mut self) -> Vec<(NodeId, Message)> {
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        let messages = waiting.flat_map(|(node, waiting)| {
            waiting.heartbeat.into_iter().chain(waiting.answer).map(move |message| (node, message))
        });
        messages.collect()
    }

    fn begin_write(&mut self, record: Record) -> Write {
        let token = self.next_token;
        self.next_token = WriteToken(token.0 + 1);
        self.unwritten = false;
        let (began, due) = (self.now, self.due.take());
        self.under_way = Some(UnderWay { token, record: record.clone(), began, due });
        Write { token, record, then: AfterSync::new(self.take_waiting()) }
    }

    /// Counts the heartbeats that are sent now as late, if they were `due` more than a heartbeat interval ago.
    fn count_if_late(&mut self, due: Option<Duration>) {
        let is_late = |due: Duration| self.now > due + self.config.heartbeat_interval;
        self.late_heartbeats += u64::from(due.is_some_and(is_late));
    }

    /// Checks the next record: it must cover the waiting messages, and take back nothing that is durable.
    fn assert_promises(&self) {
        assert!(self.durable.asked <= self.last_epoch, "the record keeps every epoch asked in");
        assert!(self.asked.keys().eq(&self.peers), "this store asks exactly its peers");
        for asked in self.asked.values() {
            assert!(
                asked.epoch >= self.first_epoch,
                "support for an earlier process does not count"
            );
            assert!(asked.epoch <= self.last_epoch, "the record contains every epoch asked in");
            assert!(!asked.live || asked.until.is_some(), "all support has an end");
        }
        for (node, durable) in &self.durable.supported {
            let granted = self.granted.get(node).expect("the record keeps every node");
            assert!(granted.epoch >= durable.epoch, "epochs never decrease");
            let is_kept = granted.promise.map(|promise| promise.longest) >= durable.promise;
            assert!(is_kept || granted.epoch > durable.epoch, "a promise ends only with its epoch");
        }
        for promise in self.granted.values().filter_map(|granted| granted.promise) {
            assert!(
                promise.until <= self.now + promise.longest,
                "a restart does not shorten a promise"
            );
        }
        for (node, waiting) in &self.waiting {
            if let Some(Message::Support { epoch, .. }) = waiting.answer {
                let granted = self.granted.get(node).map(|granted| granted.epoch);
                assert!(granted >= Some(epoch), "the record contains every promise that is sent");
            }
        }
    }

    fn on_written(&mut self, token: WriteToken) {
        let UnderWay { token: expected, record, began, due } =
            self.under_way.take().expect("a write is under way");
        assert_eq!(expected, token, "the write that completes is the one under way");
        self.count_if_late(due);
        self.disk_has_written(began);
        self.write_time = Some(recent_minimum(self.write_time, self.now - began));
        for (&node, before) in &self.durable.supported {
            let after = record.supported.get(&node).copied();
            let after = after.expect("the record keeps every node");
            assert!(after.epoch >= before.epoch, "epochs never decrease");
            let ended = before.promise.is_some()
                && (after.promise.is_none() || after.epoch != before.epoch);
            if ended {
                self.events.push(Event::Withdrawn(node, before.epoch));
            }
        }
        self.version += u64::from(self.durable != record);
        self.durable = record;
    }
}
