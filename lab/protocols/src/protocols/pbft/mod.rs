//! PBFT (M. Castro and B. Liskov, *Practical Byzantine Fault Tolerance*, OSDI 1999).
//!
#![doc = include_str!("essay.md")]

mod checkpoint;
mod client;
mod examples;
mod forge;
mod message;
mod process;
mod replica;
mod rules;
mod view_change;

pub use message::{
    Assignment, Certificate, Checkpoint, Message, NewView, Phase, Proof, Request, Seq, Signature,
    State, ViewChange, ViewNumber, Vote, Written,
};
pub use process::{Disk, Output, Party, Timer};
pub use replica::{Log, Slot};

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use crate::process::NodeId;
use crate::protocol::{
    About, Acknowledged, Clients, Example, FaultModel, Knob, Node, Nodes, Operation, Protocol,
    Rule, Seen, Setup, Traitors, Variant, Verdict,
};
use crate::rng::Rng;
use crate::script::{Action, Script};
use crate::swarm;
use crate::view::{Cell, CellState, View};
use forge::{Overheard, Traitor};
use process::Settings;
use rules::Memory;

/// The observer of a run of PBFT.
#[derive(Debug)]
pub struct Pbft {
    settings: Rc<Settings>,
    memory: Memory,
    overheard: Overheard,
}

const RULES: &[Rule] = &[
    Rule::promise(
        "agreement",
        "Non-faulty replicas execute the same request for each sequence number, and are in the \
         same state after it.",
    ),
    Rule::mechanism(
        "prepared-once",
        "If a request is prepared at a non-faulty replica for some view and sequence number, no \
         non-faulty replica prepares a different request for them (§4.2).",
    ),
    Rule::mechanism(
        "one-vote",
        "A non-faulty replica accepts at most one request for each view and sequence number.",
    ),
    Rule::mechanism(
        "executed-is-committed",
        "A non-faulty replica executes only committed requests: in some view, at least f+1 \
         non-faulty replicas have prepared them (§4.2). If n is not 3f+1, the limit is the size of \
         a quorum minus f.",
    ),
    Rule::mechanism(
        "survives",
        "A committed request keeps its sequence number in all later views: non-faulty replicas \
         accept no other request for this number (§4.5.1).",
    ),
    Rule::mechanism(
        "leaves-view",
        "A replica that has sent a view-change for a view does not take part in earlier views any \
         more.",
    ),
    Rule::mechanism(
        "tells-prepared",
        "A view-change contains a certificate for each request that its sender has prepared since \
         its last stable checkpoint (§4.4).",
    ),
    Rule::promise("asked", "Replicas execute only requests that a client has sent."),
    Rule::promise("exactly-once", "No request is executed twice."),
    Rule::promise(
        "believed-is-computed",
        "A client accepts a result only if a non-faulty replica computed it.",
    ),
    Rule::eventual(
        "answered",
        "When all faults have been repaired, every client gets its reply (§4.5.2).",
    ),
];

const VARIANTS: &[Variant] = &[
    Variant::new("small-quorum", "Every quorum has 2f replicas instead of 2f+1.", 1_000),
    Variant::new(
        "small-prepare-quorum",
        "A request is prepared with the pre-prepare and 2f-1 prepares instead of 2f. All other \
         quorums are correct.",
        1_000,
    ),
    Variant::new(
        "no-commit-phase",
        "A replica executes a request as soon as it is prepared.",
        1_000,
    ),
    Variant::new(
        "mixed-views",
        "A replica counts commits of different views together. Two replicas can diverge only with \
         a traitor and four views. Searches therefore find only a broken internal rule.",
        1_000,
    ),
    Variant::new(
        "accept-twice",
        "A backup accepts a second pre-prepare for the same view and sequence number. Replicas \
         diverge only if one of them prepares both requests in time. Searches therefore find only \
         a broken internal rule.",
        1_000,
    ),
    Variant::new(
        "forget-certificates",
        "A view-change contains no certificates of prepared requests.",
        1_000,
    ),
    Variant::new(
        "lowest-view",
        "If there are two certificates for a sequence number, the new primary uses the one with \
         the lower view.",
        2_000,
    ),
    Variant::new(
        "unchecked-o",
        "Backups do not check whether the pre-prepares of a new-view (O in the paper) follow from \
         its view-changes.",
        1_000,
    ),
    Variant::new(
        "unsigned-certificates",
        "Replicas do not check the signatures in view-changes.",
        1_000,
    ),
    Variant::new(
        "stay-in-view",
        "A replica continues to vote in its old view after it has sent a view-change.",
        1_000,
    ),
    Variant::new(
        "no-view-change",
        "Backups have no timer, so they wait for their primary forever.",
        100,
    ),
    Variant::new(
        "forget-on-restart",
        "A replica loses its accepted and prepared requests when it restarts.",
        1_000,
    ),
    Variant::new(
        "unproved-state",
        "A replica that has fallen behind installs a state without checking its proof.",
        1_000,
    ),
    Variant::new("unsigned-requests", "Replicas do not check the signatures of clients.", 1_000),
    Variant::new(
        "no-timestamps",
        "A replica executes a request again, even if its timestamp is not later than the client's \
         last one.",
        1_000,
    ),
    Variant::new("first-reply", "A client accepts the first reply instead of f+1 equal ones.", 100),
];

const KNOBS: &[Knob] = &[
    Knob {
        name: "clients",
        description: "How many clients there are. They are numbered after the replicas.",
        default: 2,
        min: 1,
        max: 4,
    },
    Knob {
        name: "checkpoint",
        description: "How many requests there are between two checkpoints. The high watermark is \
                      two intervals above the last stable checkpoint.",
        default: 4,
        min: 1,
        max: 100,
    },
    Knob {
        name: "timeout_ms",
        description: "How many milliseconds a client waits for its reply before it sends the \
                      request to all replicas, and how many a replica waits for the execution of a \
                      request before it starts a view change. The replica's timeout doubles with \
                      each unsuccessful view change.",
        default: 40,
        min: 1,
        max: 60_000,
    },
];

impl Protocol for Pbft {
    type Process = Party;

    const ABOUT: About = About {
        name: "pbft",
        title: "Practical Byzantine fault tolerance",
        paper: "M. Castro and B. Liskov, Practical Byzantine Fault Tolerance, OSDI 1999",
        essay: include_str!("essay.md"),
        rules: RULES,
        variants: VARIANTS,
        knobs: KNOBS,
        operations: &[Operation {
            name: "write",
            args: &["value"],
            description: "Lets a client write a value. The response is the number of this write, \
                          and the value that it replaced. If the request goes to a replica, it is \
                          forwarded to a client.",
        }],
        nodes: Nodes { min: 4, default: 4, max: 10 },
        fault_model: FaultModel {
            traitors: Traitors::BelowThird,
            requests: 10,
            ..FaultModel::CRASHES
        },
        examples: EXAMPLES,
    };

    fn new(setup: &Setup) -> Self {
        Self {
            settings: Rc::new(Settings::of(setup)),
            memory: Memory::new(setup.n),
            overheard: Overheard::default(),
        }
    }

    fn extra_processes(setup: &Setup) -> usize {
        usize::try_from(setup.knob("clients")).unwrap_or(1)
    }

    fn clients(setup: &Setup) -> Clients {
        let all = setup.n + Self::extra_processes(setup);
        Clients { nodes: (setup.n..all).map(NodeId).collect(), once: false }
    }

    fn disk(&self, _node: NodeId) -> Disk {
        Disk::default()
    }

    fn process(&self, node: NodeId, disk: &Disk) -> Party {
        Party::new(Rc::clone(&self.settings), node, disk)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<u64> {
        match (op, args) {
            ("write", &[value]) => Some(value),
            _ => None,
        }
    }

    /// The choice modulo 8 selects the lie. 0: no message. 1 and 2: a vote for a different request, sent only to
    /// replicas with even (1) or odd (2) numbers; the others receive the truth. 3 to 7: other kinds of lies.
    fn forge(&self, from: NodeId, to: NodeId, message: &Message, choice: u64) -> Vec<Message> {
        let overheard = &self.overheard;
        Traitor { settings: &self.settings, overheard, me: from, to }.lies(message, choice)
    }

    /// Up to f primaries in a row can be faulty, and a replica waits up to 64 timeouts for each of them. A primary that
    /// lies only sometimes can delay every request by a few timeouts.
    fn recovery(setup: &Setup) -> Duration {
        let f = u32::try_from(Traitors::BelowThird.most(setup)).unwrap_or(u32::MAX);
        Duration::from_millis(setup.knob("timeout_ms")) * (64 * (f + 1) + 200)
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        self.overheard.observe(seen);
        self.memory.check(seen, verdict);
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        rules::at_end(seen, &self.settings, verdict);
    }

    /// Counts accepted results that are lost. A result is lost if no loyal replica has executed the request, if a
    /// loyal replica has executed later requests but not this one, or if it has a different result. If several
    /// results claim the same position in the order, all but one are lost.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], nodes: &[Node<Self>]) -> Option<u64> {
        let replicas = nodes.iter().take(self.settings.n).filter(|node| !node.traitor);
        let states: Vec<&State> = replicas.map(|node| &node.disk.log.state).collect();
        let mut places = BTreeSet::new();
        let is_lost = |response: &&Acknowledged<Self>| {
            let Output::Accepted { timestamp, result } = response.output else { return false };
            let has = |state: &State| {
                let last = state.replies.get(&response.by);
                last.is_some_and(|&(at, last)| {
                    at > timestamp || (at == timestamp && last == result)
                })
            };
            let past = |state: &&&State| state.writes >= result.nth;
            let (mut those, taken) =
                (states.iter().filter(past).peekable(), !places.insert(result.nth));
            taken || those.peek().is_none() || !those.all(|state| has(state))
        };
        Some(acknowledged.iter().filter(is_lost).count() as u64)
    }

    fn view(&self, node: NodeId, process: Option<&Party>, disk: &Disk) -> View {
        if !self.settings.is_replica(node) {
            let view = View { role: "client".to_owned(), ..View::default() };
            return match process.and_then(Party::current_request) {
                Some((request, replies)) => view.with("request", request).with("replies", replies),
                None => view,
            };
        }
        // Between two steps, the disk contains the whole state.
        let log = &disk.log;
        let role = match self.settings.primary(log.view) == node {
            _ if process.is_none() => "",
            _ if !log.active => "changes view",
            true => "primary",
            false => "backup",
        };
        let cells = log.slots.iter().filter_map(|(&seq, slot)| cell(seq, slot, log.executed));
        let view = View {
            role: role.to_owned(),
            term: log.view.to_string(),
            log: cells.collect(),
            ..View::default()
        };
        view.with("executed up to", log.executed)
            .with("stable checkpoint", log.stable.seq)
            .with("value", log.state.value)
    }

    fn script(setup: &Setup, rng: &mut Rng) -> Script {
        let mut script = swarm::script::<Self>(setup, rng);
        if rng.coin() {
            swarm::add_leader_changes::<Self>(&mut script, setup, rng);
        }
        script
    }

    /// Sends the request to a client.
    fn random_request(setup: &Setup, rng: &mut Rng, nth: u64) -> Action {
        let clients = Self::clients(setup).nodes;
        let node = clients[rng.index(clients.len())];
        Action::Client { node, op: "write".to_owned(), args: vec![nth + 1] }
    }
}

/// How a slot of the log is displayed: accepted, prepared or committed.
fn cell(seq: Seq, slot: &Slot, executed: Seq) -> Option<Cell> {
    let assignment = slot.committed.or(slot.accepted.map(|vote| vote.assignment))?;
    let state = if seq <= executed || slot.committed.is_some() {
        CellState::Committed
    } else if slot.certificate.as_ref().is_some_and(|it| it.assignment == assignment) {
        CellState::Durable
    } else {
        CellState::Tentative
    };
    let text = assignment.request.map_or("null".to_owned(), |request| request.value.to_string());
    Some(Cell { at: seq.0, text, state })
}

const EXAMPLES: &[Example] = &[
    Example {
        name: "three-phases",
        description: "All replicas are non-faulty. From the request to the reply there are five \
                      messages in a row: request, pre-prepare, prepare, commit and reply. Four \
                      replicas need 28 messages to write one value.",
        run: examples::three_phases,
    },
    Example {
        name: "silent-primary",
        description: "n0 sends no messages. The client sends its request to all replicas, the \
                      timers of the backups run out, and n1 becomes the primary of view 1.",
        run: examples::silent_primary,
    },
    Example {
        name: "equivocating-primary",
        description: "n0 assigns number 1 to one request in its message to n1, and to a different \
                      request in its message to n2. Neither request gets a quorum, and both are \
                      executed in view 1. With `small-quorum`, n1 and n2 diverge.",
        run: examples::equivocating_primary,
    },
    Example {
        name: "carried-over",
        description: "Only n3 has executed the write of 1 when n0 stops. The certificates in the \
                      view-changes force n1 to propose it again with number 1 in view 1. The \
                      request of n5 gets number 2.",
        run: examples::carried_over,
    },
    Example {
        name: "lying-new-primary",
        description: "As in `carried-over`, but n1 lies and assigns number 1 to the write of 2. \
                      The backups compute the correct result themselves, reject the message, and \
                      move on to view 2.",
        run: examples::lying_new_primary,
    },
    Example {
        name: "false-reply",
        description: "The first reply comes from a traitor and is false. The client waits until \
                      two replies are equal.",
        run: examples::false_reply,
    },
];
