//! Records a run, so that the page can show any moment of it.
//!
//! Each event contains the changes that it caused. Every [`KEYFRAME_EVENTS`] events, a keyframe contains the complete
//! state. So the page can reconstruct any moment from the previous keyframe and a limited number of events.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::engine::{EventKind, EventRecord, Lie, LossReason, Simulation};
use crate::process::{Effect, EffectOf, Input, InputOf, NodeId, Process};
use crate::protocol::Protocol;
use crate::script::{Action, Conduct};
use crate::view::View;
use crate::words::difference;

/// The number of events between two keyframes.
pub const KEYFRAME_EVENTS: u64 = 500;

/// The recording of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// The number of processes, including those in addition to the `n` of the setup.
    pub nodes: usize,
    /// All events. The index of an event is its number.
    pub events: Vec<Event>,
    /// All messages. The index of a message is its id.
    pub messages: Vec<Message>,
    /// The complete state before every [`KEYFRAME_EVENTS`]th event, beginning with the first.
    pub keyframes: Vec<Keyframe>,
}

/// An event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The time in microseconds.
    pub at_us: u64,
    /// The type: `began`, `arrived`, `expired`, `asked`, `waits`, `missed`, `act`.
    pub sort: String,
    /// The process that the event concerns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// The message that arrived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<u64>,
    /// The description.
    pub text: String,
    /// The messages that were sent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sent: Vec<u64>,
    /// The correct messages that a traitor did not send: the receiver and the text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_back: Vec<(NodeId, String)>,
    /// The messages that were lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<u64>,
    /// Whether the process wrote to its disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub persisted: bool,
    /// The timers that the process has set: the purpose, and the microseconds until it expires.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub timers: Vec<(String, u64)>,
    /// Decisions, responses to clients, and notes.
    #[serde(default, skip_serializing_if = "Vec::is_empty", rename = "said")]
    pub texts: Vec<String>,
    /// The state of the process after the event, if it changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub now: Option<NodeFrame>,
    /// The links that are cut after the event, if that changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut: Option<Vec<(NodeId, NodeId)>>,
    /// Whether the event had no effect: see [`crate::idle`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub idle: bool,
}

/// A message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The type.
    pub kind: String,
    /// The contents.
    pub text: String,
    /// Whether a traitor sent this message instead of the correct one, or sent a correct message again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lie: bool,
    /// The difference to the correct message, if a traitor changed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instead: Option<Instead>,
    /// The number of the event in which it was sent.
    pub sent: u64,
    /// The time at which it was sent, in microseconds.
    pub sent_us: u64,
    /// Its arrival or loss. `None` if it was still in transit at the end of the run.
    pub end: Option<MessageEnd>,
}

/// The difference between a lie and the correct message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instead {
    /// The words in the lie.
    pub said: String,
    /// The words in the correct message.
    pub truth: String,
}

/// The arrival or loss of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageEnd {
    /// The number of the event.
    pub event: u64,
    /// The time in microseconds.
    pub at_us: u64,
    /// The reason for the loss. `None` if the message arrived.
    pub lost: Option<LossReason>,
}

/// The complete state of a run at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyframe {
    /// The processes.
    pub nodes: Vec<NodeFrame>,
    /// The links that are cut: sender and receiver.
    pub cut: Vec<(NodeId, NodeId)>,
    /// The messages in transit.
    pub in_flight: Vec<u64>,
}

/// The state of a process at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFrame {
    /// Whether the process is running.
    pub status: Status,
    /// Whether it is or was a traitor.
    pub traitor: bool,
    /// Whether it is a traitor now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lies: bool,
    /// The state to display.
    pub view: View,
}

/// Whether a process is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// It is running.
    Up,
    /// It has crashed or not yet started.
    Down,
    /// It is paused.
    Paused,
}

/// Records a run while it is executed.
#[derive(Debug)]
pub struct Recorder {
    trace: Trace,
    frames: Vec<NodeFrame>,
    cut: Vec<(NodeId, NodeId)>,
    flying: BTreeMap<u64, ()>,
    /// The events in which a rule broke for the first time. They are never idle.
    broke: BTreeSet<u64>,
}

impl Recorder {
    /// Creates a recorder before the first event.
    #[must_use]
    pub fn new<P: Protocol>(simulation: &Simulation<P>) -> Self {
        let nodes = simulation.nodes().len();
        let frames = NodeId::all(nodes).map(|id| frame(simulation, id)).collect();
        let trace = Trace { nodes, ..Trace::default() };
        let (cut, flying, broke) = (Vec::new(), BTreeMap::new(), BTreeSet::new());
        let mut recorder = Self { trace, frames, cut, flying, broke };
        recorder.keyframe();
        recorder
    }

    /// Returns the trace.
    #[must_use]
    pub fn into_trace(mut self) -> Trace {
        crate::idle::mark(&mut self.trace, &self.broke);
        self.trace
    }

    /// Records the latest event.
    pub fn event<P: Protocol>(&mut self, simulation: &Simulation<P>) {
        let Some(happened) = simulation.happened() else { return };
        let (at_us, number) = (happened.at_us, happened.event);
        for &id in &happened.sent {
            if let Some(message) = simulation.message(id) {
                let text = message.message.to_string();
                let lie = happened.lies.iter().find(|(lie, _)| *lie == id).map(|(_, lie)| lie);
                self.trace.messages.push(Message {
                    from: message.from,
                    to: message.to,
                    kind: P::Process::kind(message.message).to_owned(),
                    lie: lie.is_some(),
                    instead: match lie {
                        Some(Lie::Instead(truth)) => {
                            let (said, truth) = difference(&text, &truth.to_string());
                            Some(Instead { said, truth })
                        }
                        _ => None,
                    },
                    text,
                    sent: number,
                    sent_us: at_us,
                    end: None,
                });
                self.flying.insert(id, ());
            }
        }
        let arrived = match happened.what {
            EventKind::Arrived(id) => Some(id),
            _ => None,
        };
        for (id, lost) in arrived
            .map(|id| (id, None))
            .into_iter()
            .chain(happened.lost.iter().map(|&(id, why)| (id, Some(why))))
        {
            self.flying.remove(&id);
            if let Some(message) =
                usize::try_from(id).ok().and_then(|id| self.trace.messages.get_mut(id))
            {
                message.end = Some(MessageEnd { event: number, at_us, lost });
            }
        }
        let text = self.text(happened);
        let now = happened.node.and_then(|id| {
            let now = frame(simulation, id);
            (self.frames[id.0] != now).then(|| {
                self.frames[id.0] = now.clone();
                now
            })
        });
        let cut = matches!(happened.what, EventKind::Act(_)).then(|| cuts(simulation));
        let cut = cut.filter(|cut| *cut != self.cut);
        self.cut = cut.clone().unwrap_or_else(|| std::mem::take(&mut self.cut));
        self.trace.events.push(Event {
            at_us,
            sort: sort(&happened.what).to_owned(),
            node: happened.node,
            message: arrived,
            text,
            sent: happened.sent.clone(),
            kept_back: happened.kept_back.iter().map(|(to, it)| (*to, it.to_string())).collect(),
            lost: happened.lost.iter().map(|&(id, _)| id).collect(),
            persisted: happened.effects.iter().any(|effect| matches!(effect, Effect::Persist)),
            timers: happened.effects.iter().filter_map(timer::<P::Process>).collect(),
            texts: happened.effects.iter().filter_map(output_text::<P::Process>).collect(),
            now,
            cut,
            idle: false,
        });
        self.broke.extend(simulation.all_broken().last().map(|last| last.event));
        if (number + 1) % KEYFRAME_EVENTS == 0 {
            self.keyframe();
        }
    }

    fn keyframe(&mut self) {
        self.trace.keyframes.push(Keyframe {
            nodes: self.frames.clone(),
            cut: self.cut.clone(),
            in_flight: self.flying.keys().copied().collect(),
        });
    }

    /// Describes an event. For an act the text is a sentence, otherwise its subject is the process.
    fn text<P: Protocol>(&self, happened: &EventRecord<P>) -> String {
        match (&happened.what, &happened.input) {
            (EventKind::Act(what), input) => self.act::<P::Process>(what, input.as_ref()),
            (EventKind::Missed, _) => match happened.lost.first() {
                Some(&(id, why)) => match self.message(id) {
                    Some(it) => {
                        format!("from {}, lost ({}): {}", it.from, why.describe(), it.words())
                    }
                    None => format!("a message is lost ({})", why.describe()),
                },
                None => "is down, and misses a client's request".to_owned(),
            },
            (EventKind::Waits, _) => "is paused, so this event waits".to_owned(),
            (_, Some(Input::Start)) => "starts".to_owned(),
            (_, Some(Input::Restart)) => "restarts".to_owned(),
            (EventKind::Arrived(id), Some(Input::Message { from, message })) => {
                let words = self.message(*id).map_or_else(|| message.to_string(), Message::words);
                format!("from {from}: {words}")
            }
            (_, Some(Input::Message { from, message })) => format!("from {from}: {message}"),
            (_, Some(Input::Timer(timer))) => format!("timer: {}", P::Process::timer(timer)),
            (_, Some(Input::Request { id, request })) => {
                format!("receives a client's request: {request} (request {id})")
            }
            (_, None) => String::new(),
        }
    }

    fn message(&self, id: u64) -> Option<&Message> {
        self.trace.messages.get(usize::try_from(id).ok()?)
    }

    /// Describes an act with details that are only known during the run: the previous state of the process, the id of a
    /// request, the timer, the text of a message.
    fn act<P: Process>(&self, what: &Action, input: Option<&InputOf<P>>) -> String {
        let is = |node: &NodeId, status| self.frames[node.0].status == status;
        let message = |id: &u64| match self.message(*id) {
            Some(it) => format!("{} from {} to {}", it.words(), it.from, it.to),
            None => format!("message {id}"),
        };
        let plain = act(what);
        match (what, input) {
            (Action::Client { .. }, Some(Input::Request { id, .. })) => {
                format!("{plain} (request {id})")
            }
            (Action::Client { node, op, args }, _) if is(node, Status::Down) => {
                format!("{node} is down, and misses a client's request: {}", operation(op, args))
            }
            (Action::Client { node, op, args }, _) => {
                format!("{node} is paused, so a client's request waits: {}", operation(op, args))
            }
            (Action::Expire(_), Some(Input::Timer(timer))) => {
                format!("{plain}: {}", P::timer(timer))
            }
            (Action::Expire(node), _) => format!("{node} has no running timer that could expire"),
            (Action::Restart(node) | Action::RestartUninitialized(node), _)
                if !is(node, Status::Down) =>
            {
                let disk = if matches!(what, Action::Restart(_)) { "with" } else { "without" };
                format!("{node} crashes and restarts {disk} its disk")
            }
            (Action::Heal, _) if self.cut.is_empty() => format!("{plain}, but none was cut"),
            (Action::Deliver(id), _) => format!("{} arrives immediately", message(id)),
            (Action::Lose(id), _) => format!("{} is lost", message(id)),
            (Action::Hold(id), _) => format!("{} is held back", message(id)),
            _ => plain,
        }
    }
}

impl Message {
    /// The text of the message. A lie is marked, with the correct words if they differ.
    #[must_use]
    pub fn words(&self) -> String {
        match &self.instead {
            _ if !self.lie => self.text.clone(),
            None => format!("[repeated] {}", self.text),
            Some(Instead { truth, .. }) => format!("[a lie] {} (correct: {truth})", self.text),
        }
    }
}

fn frame<P: Protocol>(simulation: &Simulation<P>, id: NodeId) -> NodeFrame {
    let node = &simulation.nodes()[id.0];
    let status = match (&node.process, node.paused) {
        (None, _) => Status::Down,
        (Some(_), true) => Status::Paused,
        (Some(_), false) => Status::Up,
    };
    let view = simulation.protocol().view(id, node.process.as_ref(), &node.disk);
    NodeFrame { status, traitor: node.traitor, lies: simulation.lies(id), view }
}

fn cuts<P: Protocol>(simulation: &Simulation<P>) -> Vec<(NodeId, NodeId)> {
    let all = simulation.nodes().len();
    let pairs = NodeId::all(all).flat_map(|from| NodeId::all(all).map(move |to| (from, to)));
    pairs.filter(|&(from, to)| simulation.is_cut(from, to)).collect()
}

fn sort(what: &EventKind) -> &'static str {
    match what {
        EventKind::Began => "began",
        EventKind::Arrived(_) => "arrived",
        EventKind::Expired => "expired",
        EventKind::Asked(_) => "asked",
        EventKind::Waits => "waits",
        EventKind::Missed => "missed",
        EventKind::Act(_) => "act",
    }
}

fn timer<P: Process>(effect: &EffectOf<P>) -> Option<(String, u64)> {
    let Effect::Set { timer, after } = effect else { return None };
    Some((P::timer(timer), u64::try_from(after.as_micros()).ok()?))
}

fn output_text<P: Process>(effect: &EffectOf<P>) -> Option<String> {
    match effect {
        Effect::Decide(output) => Some(P::decides(output)),
        Effect::Reply { id, output } => Some(format!("answers {id}: {output}")),
        Effect::Note(note) => Some(note.clone()),
        _ => None,
    }
}

/// Describes the errors of a clock.
fn clock(offset_us: i64, drift_ppm: i64) -> String {
    let to = |by: i64, unit, more, less, right: &str| match by {
        0 => right.to_owned(),
        _ => format!("{} {unit} {}", by.unsigned_abs(), if by > 0 { more } else { less }),
    };
    let offset = to(offset_us, "us", "ahead", "behind", "correct");
    let drift = to(drift_ppm, "ppm", "too fast", "too slow", "at the correct rate");
    format!("is {offset} and runs {drift}")
}

fn operation(op: &str, args: &[u64]) -> String {
    let args: Vec<String> = args.iter().map(ToString::to_string).collect();
    format!("{op}({})", args.join(", "))
}

/// Describes an act.
#[must_use]
pub fn act(what: &Action) -> String {
    match what {
        Action::Client { node, op, args } => {
            format!("{node} receives a client's request: {}", operation(op, args))
        }
        Action::Cut { from, to } | Action::Mend { from, to } if from == to => {
            format!("the link of {from} to itself cannot be cut")
        }
        Action::Cut { from, to } => format!("the link {from} -> {to} is cut"),
        Action::Mend { from, to } => format!("the link {from} -> {to} is restored"),
        Action::Split(some) => {
            let some: Vec<String> = some.iter().map(ToString::to_string).collect();
            format!("the network splits: {} on one side, all others on the other", some.join(" "))
        }
        Action::Join(some) => {
            let some: Vec<String> = some.iter().map(ToString::to_string).collect();
            format!("all links between {} and the others are restored", some.join(" "))
        }
        Action::Heal => "all links are restored".to_owned(),
        Action::Crash(node) => format!("{node} crashes"),
        Action::Restart(node) => format!("{node} restarts with its disk"),
        Action::RestartUninitialized(node) => format!("{node} restarts without its disk"),
        Action::Pause(node) => format!("{node} pauses"),
        Action::Resume(node) => format!("{node} continues after its pause"),
        Action::Clock { node, offset_us, drift_ppm } => {
            format!("{node} has a clock that {}", clock(*offset_us, *drift_ppm))
        }
        Action::Traitor { node, conduct } => match conduct {
            Conduct::Loyal => format!("{node} is loyal again"),
            Conduct::Silent => format!("{node} becomes a traitor and sends nothing"),
            Conduct::Lies { per_mille } => {
                format!("{node} becomes a traitor and lies in {per_mille} of 1000 messages")
            }
            Conduct::Script(lies) => {
                let lies: Vec<String> = lies.iter().map(ToString::to_string).collect();
                format!(
                    "{node} becomes a traitor and lies according to the list {}",
                    lies.join(" ")
                )
            }
        },
        Action::Network(network) => format!("the network changes: {network}"),
        Action::Expire(node) => format!("{node} times out early"),
        Action::Deliver(id) => format!("message {id} arrives immediately"),
        Action::Lose(id) => format!("message {id} is lost"),
        Action::Hold(id) => format!("message {id} is held back"),
    }
}
