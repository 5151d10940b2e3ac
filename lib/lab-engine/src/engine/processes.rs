//! The hosts of the processes: timers, clocks, random numbers, and the inputs of paused processes.

use std::collections::BTreeMap;
use std::time::Duration;

use super::network::InTransit;
use super::traitor::Behaviour;
use super::{Chain, Due, EventKind, Key, Lie, LossReason, Message, Request, Simulation, Timer};
use crate::process::{Input, InputOf, NodeId, Now, Process, RequestId};
use crate::protocol::Protocol;
use crate::rng::Rng;

/// An input that waits until a paused process continues.
#[derive(Debug)]
pub(super) enum Waiting<P: Protocol> {
    Message(u64),
    Timer { timer: Timer<P>, chain: Chain },
    Request { id: RequestId, request: Request<P> },
}

/// The environment of a process.
#[derive(Debug)]
pub(super) struct Host<P: Protocol> {
    pub(super) rng: Rng,
    pub(super) timers: BTreeMap<Timer<P>, Key>,
    pub(super) waiting: Vec<Waiting<P>>,
    pub(super) behaviour: Behaviour<P>,
    clock: Clock,
}

/// The clocks of a process: a monotonic clock that may run too fast or too slow, and a wall clock with an additional
/// offset.
#[derive(Debug)]
struct Clock {
    since_us: u64,
    local_us: u64,
    drift_ppm: i64,
    offset_us: i64,
}

const MILLION: i128 = 1_000_000;

impl Clock {
    fn local_us(&self, now_us: u64) -> u64 {
        let passed = i128::from(now_us - self.since_us);
        let passed = passed * (MILLION + i128::from(self.drift_ppm)) / MILLION;
        self.local_us.saturating_add(u64::try_from(passed).unwrap_or(0))
    }

    /// Converts a duration of this clock into true time.
    fn true_us(&self, local_us: u64) -> u64 {
        let rate = (MILLION + i128::from(self.drift_ppm)).max(1);
        let exact = i128::from(local_us) * MILLION;
        // Rounded up, so that a timer never expires too early.
        u64::try_from((exact + rate - 1) / rate).unwrap_or(u64::MAX)
    }
}

impl<P: Protocol> Host<P> {
    pub(super) fn new(seed: u64, id: NodeId) -> Self {
        Self {
            rng: Rng::stream(seed, &[2, id.0 as u64]),
            timers: BTreeMap::new(),
            waiting: Vec::new(),
            clock: Clock { since_us: 0, local_us: 0, drift_ppm: 0, offset_us: 0 },
            behaviour: Behaviour::new(Rng::stream(seed, &[3, id.0 as u64])),
        }
    }

    pub(super) fn now(&self, now_us: u64) -> Now {
        let local_us = self.clock.local_us(now_us);
        let wall_us = local_us.saturating_add_signed(self.clock.offset_us);
        Now { local: Duration::from_micros(local_us), wall: Duration::from_micros(wall_us) }
    }

    pub(super) fn set_clock(&mut self, now_us: u64, offset_us: i64, drift_ppm: i64) {
        let local_us = self.clock.local_us(now_us);
        self.clock = Clock { since_us: now_us, local_us, drift_ppm, offset_us };
    }
}

impl<P: Protocol> Simulation<P> {
    /// Starts a new process with the contents of its disk.
    pub(super) fn begin(&mut self, id: NodeId, input: InputOf<P::Process>) {
        let node = &mut self.nodes[id.0];
        assert!(node.process.is_none(), "it is down when it begins");
        node.process = Some(self.protocol.process(id, &node.disk));
        if self.happened.is_none() {
            self.open_event(EventKind::Began, Some(id));
        }
        self.step_process(id, input, Chain::default());
    }

    /// Discards a process, its timers, and the inputs that wait for it.
    pub(super) fn crash(&mut self, id: NodeId) {
        self.nodes[id.0].process = None;
        self.nodes[id.0].paused = false;
        let host = &mut self.hosts[id.0];
        for key in std::mem::take(&mut host.timers).into_values() {
            self.queue.remove(&key);
        }
        for waiting in std::mem::take(&mut host.waiting) {
            if let Waiting::Message(message) = waiting {
                self.lose(message, LossReason::Down);
            }
        }
        // If the process has not started yet, it does not start any more.
        self.queue.retain(|_, due| !matches!(due, Due::Start(start) if *start == id));
    }

    /// Ends a pause. The process gets the inputs that arrived meanwhile, in their order.
    pub(super) fn resume(&mut self, id: NodeId) {
        self.nodes[id.0].paused = false;
        for waiting in std::mem::take(&mut self.hosts[id.0].waiting) {
            match waiting {
                Waiting::Message(message) => self.deliver_now(message),
                Waiting::Timer { timer, chain } => {
                    let key = self.enqueue(self.now_us, Due::Timer { node: id, timer, chain });
                    self.hosts[id.0].timers.insert(timer, key);
                }
                Waiting::Request { id: request_id, request } => {
                    let due = Due::Request { node: id, id: request_id, request };
                    self.enqueue(self.now_us, due);
                }
            }
        }
    }

    /// Delivers a client's request. If the process is paused, the request waits. If it is down, the request is lost.
    pub(super) fn ask(&mut self, node: NodeId, id: RequestId, request: Request<P>) {
        let fresh = self.happened.is_none();
        if self.nodes[node.0].process.is_none() {
            if fresh {
                self.open_event(EventKind::Missed, Some(node));
            }
        } else if self.nodes[node.0].paused {
            self.hosts[node.0].waiting.push(Waiting::Request { id, request });
            if fresh {
                self.open_event(EventKind::Waits, Some(node));
            }
        } else {
            if fresh {
                self.open_event(EventKind::Asked(id), Some(node));
            }
            self.step_process(
                node,
                Input::Request { id, request },
                Chain { messages: 0, of: Some(id) },
            );
        }
    }

    pub(super) fn set(&mut self, node: NodeId, timer: Timer<P>, after: Duration, chain: Chain) {
        self.cancel(node, timer);
        let after_us = u64::try_from(after.as_micros()).unwrap_or(u64::MAX);
        let after_us = self.hosts[node.0].clock.true_us(after_us);
        let at_us = self.now_us.saturating_add(after_us);
        let key = self.enqueue(at_us, Due::Timer { node, timer, chain });
        self.hosts[node.0].timers.insert(timer, key);
    }

    pub(super) fn cancel(&mut self, node: NodeId, timer: Timer<P>) {
        if let Some(key) = self.hosts[node.0].timers.remove(&timer) {
            self.queue.remove(&key);
        }
    }

    pub(super) fn transmit(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: Message<P>,
        chain: Chain,
        lie: Option<Lie<Message<P>>>,
    ) {
        let id = self.network.next_id();
        self.note_sent(id, lie.clone());
        let chain = Chain { messages: chain.messages + 1, ..chain };
        let in_transit = |message| InTransit { from, to, message, chain, arrival: None };
        if from == to {
            self.schedule_arrival(id, in_transit(message), self.now_us);
            return;
        }
        self.tally.sent(P::Process::kind(&message));
        let fate = self.network.fate(from, to, self.now_us);
        let cut = self.network.is_cut(from, to);
        if cut || fate.lost {
            let lost = if cut { LossReason::Cut } else { LossReason::Chance };
            self.note_lost(id, lost);
            // The message is removed after the event, so that the recorder can still read it.
            self.network.insert(id, in_transit(message));
            return;
        }
        if let Some(again_us) = fate.again_us {
            let copy = self.network.next_id();
            self.note_sent(copy, lie);
            self.tally.duplicated += 1;
            self.schedule_arrival(copy, in_transit(message.clone()), again_us);
        }
        self.schedule_arrival(id, in_transit(message), fate.arrives_us);
    }

    fn schedule_arrival(&mut self, id: u64, in_transit: InTransit<Message<P>>, arrives_us: u64) {
        let key = self.enqueue(arrives_us, Due::Arrive(id));
        self.network.insert(id, InTransit { arrival: Some(key), ..in_transit });
    }

    /// Delivers a message immediately, even if it was held back.
    pub(super) fn deliver_now(&mut self, id: u64) {
        let now_us = self.now_us;
        let Some(in_transit) = self.network.get_mut(id) else { return };
        if let Some(key) = in_transit.arrival.take() {
            self.queue.remove(&key);
        }
        let key = self.enqueue(now_us, Due::Arrive(id));
        if let Some(in_transit) = self.network.get_mut(id) {
            in_transit.arrival = Some(key);
        }
    }

    /// Holds a message back until an act delivers or loses it.
    pub(super) fn hold(&mut self, id: u64) {
        if let Some(key) = self.network.get_mut(id).and_then(|in_transit| in_transit.arrival.take())
        {
            self.queue.remove(&key);
        }
    }

    /// Loses a message in transit.
    pub(super) fn lose(&mut self, id: u64, why: LossReason) {
        if self.network.get_mut(id).is_some() {
            self.hold(id);
            self.note_lost(id, why);
        }
    }

    fn note_sent(&mut self, id: u64, lie: Option<Lie<Message<P>>>) {
        if let Some(happened) = &mut self.happened {
            happened.sent.push(id);
            happened.lies.extend(lie.map(|lie| (id, lie)));
        }
    }

    fn note_lost(&mut self, id: u64, why: LossReason) {
        self.tally.lost += 1;
        if let Some(happened) = &mut self.happened {
            happened.lost.push((id, why));
        }
    }

    /// Removes the messages that were lost in the previous event.
    pub(super) fn remove_lost_messages(&mut self) {
        if let Some(happened) = self.happened.take() {
            for (id, _) in happened.lost {
                self.network.remove(id);
            }
        }
    }
}
