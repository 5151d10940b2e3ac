//! The engine: a discrete-event simulation of processes, the network between them, and faults.
//!
//! Time is simulated. A queue contains the future events, such as the arrival of a message or the expiry of a timer,
//! sorted by time. The [`Script`] contains the faults and the requests of clients. [`Simulation::step`] executes the
//! next event from either of them. After each event, the observer of the protocol checks the rules.
//!
//! # Determinism
//!
//! The setup and the script determine a run completely. The engine does not use clocks, threads or hash maps. Every
//! event is added to a [`Digest`], and equal digests mean equal runs.
//!
//! # Forking
//!
//! To continue a run differently from a given event, the caller runs it again with other acts after that event
//! (`When::Event`). So [`Simulation`] does not have to be copied, and protocols do not have to implement `Clone`.
//!
//! # Caveats
//!
//! - A step of a process takes no time. To make a process slow, delay its messages or pause it.
//! - A write to disk takes no time. A protocol that needs slow disks sets a timer, and persists when it expires.
//! - A message is lost if its link is cut when it is sent or when it would arrive. A message to a crashed process is
//!   lost, a message to a paused process waits.

mod acts;
mod network;
mod processes;
mod requests;
mod tally;
mod traitor;

use std::collections::BTreeMap;
use std::time::Duration;

pub use tally::{Replied, Tally};

use crate::digest::Digest;
use crate::process::{Effect, EffectOf, Input, InputOf, NodeId, Out, Process, RequestId};
use crate::protocol::{
    Acknowledged, Broken, BrokenAt, Node, Protocol, Seen, Setup, Stepped, Traitors, Verdict,
};
use crate::script::{Action, Script};
use acts::Acts;
use network::NetworkState;
use processes::{Host, Waiting};
use requests::{Chain, OpenRequest};

type Message<P> = <<P as Protocol>::Process as Process>::Message;
type Timer<P> = <<P as Protocol>::Process as Process>::Timer;
type Request<P> = <<P as Protocol>::Process as Process>::Request;

/// The place of an event in the queue: its time, then a counter.
type Key = (u64, u64);

/// An event in the queue.
#[derive(Debug)]
enum Due<P: Protocol> {
    Start(NodeId),
    Arrive(u64),
    Timer { node: NodeId, timer: Timer<P>, chain: Chain },
    Request { node: NodeId, id: RequestId, request: Request<P> },
}

/// The reason for the end of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ended {
    /// There were no more events.
    Quiet,
    /// The run reached a limit of its script.
    Limit,
    /// A rule broke.
    Broken,
}

/// The details of an event, for the recorder.
#[derive(Debug)]
pub struct EventRecord<P: Protocol> {
    /// The number of events before this one.
    pub event: u64,
    /// The time in microseconds.
    pub at_us: u64,
    /// What happened.
    pub what: EventKind,
    /// The process that the event concerns, if it is a single one.
    pub node: Option<NodeId>,
    /// The input of the process, if it took a step.
    pub input: Option<InputOf<P::Process>>,
    /// The effects that the process returned.
    pub effects: Vec<EffectOf<P::Process>>,
    /// The ids of the messages that were sent.
    pub sent: Vec<u64>,
    /// Those of them that are lies.
    pub lies: Vec<(u64, Lie<Message<P>>)>,
    /// The correct messages that a traitor did not send, with their receivers. Only recorded if the run has notes.
    pub kept_back: Vec<(NodeId, Message<P>)>,
    /// The ids of the messages that were lost.
    pub lost: Vec<(u64, LossReason)>,
}

/// How a traitor's message differs from the correct one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lie<M> {
    /// It was sent instead of this message.
    Instead(M),
    /// It is correct, but was already sent.
    Again,
}

/// The type of an event.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum EventKind {
    /// A process started or restarted.
    Began,
    /// The message with this id arrived.
    Arrived(u64),
    /// A timer expired.
    Expired,
    /// A client's request reached a process.
    Asked(RequestId),
    /// A message, a timer or a request reached a paused process, and waits.
    Waits,
    /// A message or a request did not arrive, because the process is down or the link is cut.
    Missed,
    /// An act of the script.
    Act(Action),
}

/// The reason for the loss of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LossReason {
    /// A random loss.
    Chance,
    /// The link was cut.
    Cut,
    /// The receiver was down.
    Down,
    /// An act of the script.
    Act,
}

impl LossReason {
    /// The reason in words.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::Chance => "random loss",
            Self::Cut => "link cut",
            Self::Down => "process down",
            Self::Act => "dropped by the script",
        }
    }
}

/// A message in transit.
#[derive(Debug)]
pub struct InFlight<'a, M> {
    /// The id of the message.
    pub id: u64,
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The message.
    pub message: &'a M,
    /// The planned time of its arrival, in microseconds. `None` if it is held back.
    pub arrives_us: Option<u64>,
}

/// A simulated cluster.
#[derive(Debug)]
pub struct Simulation<P: Protocol> {
    setup: Setup,
    script: Script,
    protocol: P,
    nodes: Vec<Node<P>>,
    hosts: Vec<Host<P>>,
    queue: BTreeMap<Key, Due<P>>,
    next_key: u64,
    network: NetworkState<Message<P>>,
    acts: Acts,
    next_request: u64,
    /// Client requests without a response.
    open: BTreeMap<RequestId, OpenRequest<P>>,
    /// The responses to clients.
    acknowledged: Vec<Acknowledged<P>>,
    now_us: u64,
    events: u64,
    digest: Digest,
    tally: Tally,
    with_notes: bool,
    verdict: Verdict,
    happened: Option<EventRecord<P>>,
}

impl<P: Protocol> Simulation<P> {
    /// Creates a cluster that has not started yet. The caller has validated the setup and the script. With
    /// `with_notes`, processes explain their steps.
    #[must_use]
    pub fn new(setup: Setup, script: Script, with_notes: bool) -> Self {
        let protocol = P::new(&setup);
        let all = setup.n + P::extra_processes(&setup);
        let node =
            |id| Node { process: None, disk: protocol.disk(id), paused: false, traitor: false };
        let mut simulation = Self {
            nodes: NodeId::all(all).map(node).collect(),
            hosts: NodeId::all(all).map(|id| Host::new(setup.seed, id)).collect(),
            queue: BTreeMap::new(),
            next_key: 0,
            network: NetworkState::new(all, setup.seed, script.network.clone()),
            acts: Acts::new(&script.acts),
            next_request: 0,
            open: BTreeMap::new(),
            acknowledged: Vec::new(),
            now_us: 0,
            events: 0,
            digest: Digest::default(),
            tally: Tally::default(),
            with_notes,
            verdict: Verdict::new(const { &P::ABOUT }, &setup),
            happened: None,
            setup,
            script,
            protocol,
        };
        for id in NodeId::all(all) {
            simulation.enqueue(0, Due::Start(id));
        }
        simulation
    }

    /// Executes the next event. [`Simulation::happened`] returns its details.
    ///
    /// # Errors
    /// The reason for the end, if the run is over. Then no event was executed.
    pub fn step(&mut self) -> Result<(), Ended> {
        if self.verdict.broken().is_some() {
            return Err(Ended::Broken);
        }
        if self.events >= self.script.end.events {
            return Err(Ended::Limit);
        }
        let next_us = self.queue.first_key_value().map(|(&(at_us, _), _)| at_us);
        // All processes start before the first act of the script.
        let begun = self.events >= self.nodes.len() as u64;
        let act = self.acts.due(self.events, next_us).filter(|_| begun);
        let at_us = match act {
            Some((_, at_us)) => at_us.unwrap_or(self.now_us),
            None => next_us.ok_or(Ended::Quiet)?,
        };
        if at_us > self.script.end.at_us {
            return Err(Ended::Limit);
        }
        self.now_us = self.now_us.max(at_us);
        self.remove_lost_messages();
        if let Some((index, _)) = act {
            self.acts.done(index);
            let what = self.script.acts[index].what.clone();
            self.act(what);
        } else if let Some((_, due)) = self.queue.pop_first() {
            self.handle(due);
        }
        self.close_event();
        Ok(())
    }

    /// Executes the run to its end.
    pub fn run(&mut self) -> Ended {
        loop {
            if let Err(ended) = self.step() {
                return self.finish(ended);
            }
        }
    }

    /// Checks what must have happened by the end, if the script has a part without faults at the end.
    pub fn finish(&mut self, ended: Ended) -> Ended {
        // If generated scripts never restart processes, those that are down stay down.
        let up = |node: &Node<P>| node.process.is_some() || !P::ABOUT.fault_model.crashes;
        let tolerates_traitors = P::ABOUT.fault_model.traitors != Traitors::None;
        let calm = (tolerates_traitors || self.nodes.iter().all(|node| !node.traitor))
            && self.script.calm_from_us.is_some_and(|from_us| from_us <= self.now_us)
            && self.events < self.script.end.events
            && self.nodes.iter().all(|node| up(node) && !node.paused)
            && !self.network.any_cut();
        if ended == Ended::Broken || !calm {
            return ended;
        }
        let now = Duration::from_micros(self.now_us);
        let seen = Seen { event: self.events, now, stepped: None, act: None, nodes: &self.nodes };
        self.verdict.at(self.events);
        self.protocol.at_end(&seen, &mut self.verdict);
        if self.verdict.broken().is_some() { Ended::Broken } else { ended }
    }

    fn enqueue(&mut self, at_us: u64, due: Due<P>) -> Key {
        let key = (at_us, self.next_key);
        self.next_key += 1;
        self.queue.insert(key, due);
        key
    }

    /// Begins the record of an event.
    fn open_event(&mut self, what: EventKind, node: Option<NodeId>) -> &mut EventRecord<P> {
        assert!(self.happened.is_none(), "one event at a time");
        self.happened.insert(EventRecord {
            event: self.events,
            at_us: self.now_us,
            what,
            node,
            input: None,
            effects: Vec::new(),
            sent: Vec::new(),
            lies: Vec::new(),
            kept_back: Vec::new(),
            lost: Vec::new(),
        })
    }

    /// Adds the event to the digest, and checks the rules.
    fn close_event(&mut self) {
        let happened = self.happened.as_ref().expect("the event has a record");
        self.digest.absorb(&(happened.at_us, &happened.what, happened.node, &happened.input));
        for effect in &happened.effects {
            // Notes are not part of the digest, because they are only created for the recorder.
            if !matches!(effect, Effect::Note(_)) {
                self.digest.absorb(effect);
            }
        }
        self.digest.absorb(&happened.lost);
        // The rules do not apply to traitors. If a protocol tolerates traitors, its rules consider that themselves.
        let tolerates_traitors = P::ABOUT.fault_model.traitors != Traitors::None;
        let judged = |node: &NodeId| tolerates_traitors || !self.nodes[node.0].traitor;
        let stepped = match (happened.node.filter(judged), &happened.input) {
            (Some(node), Some(input)) => Some(Stepped { node, input, effects: &happened.effects }),
            _ => None,
        };
        let act = match &happened.what {
            EventKind::Act(what) => Some(what),
            _ => None,
        };
        let now = Duration::from_micros(self.now_us);
        let seen = Seen { event: self.events, now, stepped, act, nodes: &self.nodes };
        self.verdict.at(self.events);
        self.protocol.check(&seen, &mut self.verdict);
        self.events += 1;
    }

    /// Executes an event from the queue.
    fn handle(&mut self, due: Due<P>) {
        match due {
            Due::Start(node) => self.begin(node, Input::Start),
            Due::Arrive(id) => self.arrive(id),
            Due::Timer { node, timer, chain } => {
                self.hosts[node.0].timers.remove(&timer);
                if self.nodes[node.0].paused {
                    self.hosts[node.0].waiting.push(Waiting::Timer { timer, chain });
                    self.open_event(EventKind::Waits, Some(node));
                } else {
                    self.open_event(EventKind::Expired, Some(node));
                    self.step_process(node, Input::Timer(timer), chain);
                }
            }
            Due::Request { node, id, request } => self.ask(node, id, request),
        }
    }

    fn arrive(&mut self, id: u64) {
        let in_transit = self.network.take(id);
        let to = in_transit.to;
        if self.network.is_cut(in_transit.from, to) {
            self.open_event(EventKind::Missed, Some(to)).lost.push((id, LossReason::Cut));
            self.tally.lost += 1;
        } else if self.nodes[to.0].process.is_none() {
            self.open_event(EventKind::Missed, Some(to)).lost.push((id, LossReason::Down));
            self.tally.lost += 1;
        } else if self.nodes[to.0].paused {
            self.network.hold(id, in_transit);
            self.hosts[to.0].waiting.push(Waiting::Message(id));
            self.open_event(EventKind::Waits, Some(to));
        } else {
            self.tally.delivered += 1;
            self.open_event(EventKind::Arrived(id), Some(to));
            let input = Input::Message { from: in_transit.from, message: in_transit.message };
            self.step_process(to, input, in_transit.chain);
        }
    }

    /// Lets a process take a step, and executes its effects.
    fn step_process(&mut self, id: NodeId, input: InputOf<P::Process>, chain: Chain) {
        self.record_chain(id, chain);
        let now = self.hosts[id.0].now(self.now_us);
        let node = &mut self.nodes[id.0];
        let process = node.process.as_mut().expect("only processes that are up take steps");
        assert!(!node.paused, "a paused process takes no steps");
        let mut out = Out::new(&mut node.disk, &mut self.hosts[id.0].rng, self.with_notes);
        process.step(now, input.clone(), &mut out);
        let effects = out.into_effects();
        for effect in &effects {
            match effect {
                Effect::Send { to, message } => self.send(id, *to, message, chain),
                Effect::Set { timer, after } => self.set(id, *timer, *after, chain),
                Effect::Cancel(timer) => self.cancel(id, *timer),
                Effect::Reply { id: request, output } => self.answer(id, *request, output, chain),
                Effect::Decide(_) => self.tally.decided += 1,
                Effect::Persist => self.tally.persisted += 1,
                Effect::Note(_) => {}
            }
        }
        let happened = self.happened.as_mut().expect("a step is part of an event");
        happened.input = Some(input);
        happened.effects = effects;
    }

    /// The number of acknowledged requests whose effect is lost: see [`Protocol::lost`].
    #[must_use]
    pub fn lost(&self) -> Option<u64> {
        self.protocol.lost(&self.acknowledged, &self.nodes)
    }

    /// The setup of the run.
    #[must_use]
    pub fn setup(&self) -> &Setup {
        &self.setup
    }

    /// The observer of the run.
    #[must_use]
    pub fn protocol(&self) -> &P {
        &self.protocol
    }

    /// All processes.
    #[must_use]
    pub fn nodes(&self) -> &[Node<P>] {
        &self.nodes
    }

    /// The details of the latest event.
    #[must_use]
    pub fn happened(&self) -> Option<&EventRecord<P>> {
        self.happened.as_ref()
    }

    /// The violation that ends the run.
    #[must_use]
    pub fn broken(&self) -> Option<&Broken> {
        self.verdict.broken()
    }

    /// The first violation of each rule, watched or not.
    #[must_use]
    pub fn all_broken(&self) -> &[BrokenAt] {
        self.verdict.all()
    }

    /// The number of events so far.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.events
    }

    /// The simulated time in microseconds.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.now_us
    }

    /// The digest of all events so far.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// The statistics.
    #[must_use]
    pub fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Whether the link from one process to another is cut.
    #[must_use]
    pub fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.network.is_cut(from, to)
    }

    /// The messages in transit, sorted by id.
    pub fn in_flight(&self) -> impl Iterator<Item = InFlight<'_, Message<P>>> {
        self.network.in_flight()
    }

    /// A message in transit. `None` if it has already arrived.
    #[must_use]
    pub fn message(&self, id: u64) -> Option<InFlight<'_, Message<P>>> {
        self.network.message(id)
    }
}
