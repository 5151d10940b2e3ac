//! Multi-Paxos (L. Lamport, *The Part-Time Parliament*, 1998; *Paxos Made Simple*, 2001, section 3; T. Chandra,
//! R. Griesemer and J. Redstone, *Paxos Made Live*, 2007).
//!
#![doc = include_str!("essay.md")]

mod about;
mod examples;
mod leader;
mod learner;
mod message;
mod process;
mod rules;
mod settings;

pub use message::{Command, Disk, Message, Output, Proposal, Slot, State, Value};
pub use process::{MultiPaxos, Timer};

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use crate::process::NodeId;
use crate::protocol::{
    About, Acknowledged, Example, FaultModel, Node, Nodes, Operation, Protocol, Seen, Setup,
    TooLow, Verdict,
};
use crate::rng::Rng;
use crate::script::{Act, Action, Script};
use crate::swarm;
use crate::view::{Cell, CellState, View};
use about::{KNOBS, RULES, VARIANTS};
use leader::Role;
use rules::Memory;
use settings::Settings;

/// The observer of a run of Multi-Paxos.
#[derive(Debug)]
pub struct Multi {
    settings: Rc<Settings>,
    memory: Memory,
}

impl Protocol for Multi {
    type Process = MultiPaxos;

    const ABOUT: About = About {
        name: "multi-paxos",
        title: "Multi-Paxos",
        paper: "L. Lamport, The Part-Time Parliament, ACM TOCS 1998; Paxos Made Simple, 2001; T. Chandra, R. \
                Griesemer and J. Redstone, Paxos Made Live, PODC 2007",
        essay: include_str!("essay.md"),
        rules: RULES,
        variants: VARIANTS,
        knobs: KNOBS,
        operations: &[Operation {
            name: "write",
            args: &["value"],
            description: "Appends a value. The response is the slot in which it took effect. A \
                          repeated request takes effect only once, but a new request with the same \
                          value takes effect again.",
        }],
        nodes: Nodes { min: 1, default: 5, max: 9 },
        fault_model: FaultModel { requests: 12, ..FaultModel::CRASHES },
        examples: EXAMPLES,
    };

    fn new(setup: &Setup) -> Self {
        Self { settings: Rc::new(Settings::of(setup)), memory: Memory::new(setup.n) }
    }

    fn disk(&self, _node: NodeId) -> Disk {
        Disk::default()
    }

    fn process(&self, node: NodeId, disk: &Disk) -> MultiPaxos {
        MultiPaxos::new(Rc::clone(&self.settings), node, disk)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<u64> {
        match (op, args) {
            ("write", &[value]) => Some(value),
            _ => None,
        }
    }

    /// Several elections can fail. Then the leader repeats with each heartbeat what is missing.
    fn recovery(setup: &Setup) -> Duration {
        let [election, heartbeat] =
            ["election_ms", "heartbeat_ms"].map(|it| Duration::from_millis(setup.knob(it)));
        40 * (election + heartbeat)
    }

    fn too_low(setup: &Setup) -> Option<TooLow> {
        let min = 2 * setup.knob("heartbeat_ms");
        let reason =
            "twice heartbeat_ms, because a leader must be able to send a heartbeat in time";
        (setup.knob("election_ms") < min).then_some(TooLow { knob: "election_ms", min, reason })
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        self.memory.check(seen, verdict);
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        Memory::at_end(seen, verdict);
    }

    /// A traitor promises without reporting any accepted proposals, and sends a no-op instead of the real value to
    /// every other process.
    fn forge(&self, _: NodeId, to: NodeId, message: &Message, _choice: u64) -> Vec<Message> {
        let nothing = |proposal: Proposal| Proposal { value: Value::Noop, ..proposal };
        let odd = to.0 % 2 == 1;
        let lie = match message {
            &Message::Promise { ballot, .. } => {
                Message::Promise { ballot, accepted: BTreeMap::new(), snapshot: None }
            }
            &Message::Accept { slot, proposal, commit } if odd => {
                Message::Accept { slot, proposal: nothing(proposal), commit }
            }
            Message::Chosen { from, values } if odd => {
                Message::Chosen { from: *from, values: vec![Value::Noop; values.len()] }
            }
            truth => truth.clone(),
        };
        vec![lie]
    }

    /// Counts acknowledged writes that are lost. A write is lost in one of two cases: the accepted proposal of the
    /// highest ballot in its slot has another value, which the next leader would propose again, or a replica has
    /// applied the slot but does not have the write.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], nodes: &[Node<Self>]) -> Option<u64> {
        let loyal = || nodes.iter().filter(|node| !node.traitor);
        let is_lost = |response: &&Acknowledged<Self>| {
            let Output::Written { slot } = response.output else { return false };
            // If a snapshot covers the slot, replicas may have discarded the proposals that they accepted there.
            let covered = loyal().any(|node| node.disk.snapshot.next > slot);
            let accepted = loyal().filter_map(|node| node.disk.accepted.get(&slot)).max();
            let accepted = accepted.filter(|_| !covered);
            let states = loyal().flat_map(|node| {
                [Some(&node.disk.snapshot), node.process.as_ref().map(MultiPaxos::state)]
            });
            let mut applied = states.flatten().filter(|state| state.next > slot).peekable();
            let is = |value| matches!(value, Value::Write(command) if command.id == response.id);
            let nowhere = accepted.is_none() && applied.peek().is_none();
            let elsewhere = accepted.is_some_and(|proposal| !is(proposal.value));
            let has = |state: &State| state.written.iter().any(|(_, it)| it.id == response.id);
            nowhere || elsewhere || !applied.all(has)
        };
        Some(acknowledged.iter().filter(is_lost).count() as u64)
    }

    fn view(&self, _node: NodeId, process: Option<&MultiPaxos>, disk: &Disk) -> View {
        process.map_or_else(|| view_of_disk(disk), |process| view_of(process, disk))
    }

    fn script(setup: &Setup, rng: &mut Rng) -> Script {
        let mut script = swarm::script_with_leaders::<Self>(setup, rng);
        if rng.coin() {
            bursts(&mut script, rng);
        }
        script
    }
}

/// Adds requests at the same time, so that several slots are in progress.
fn bursts(script: &mut Script, rng: &mut Rng) {
    let is_request = |act: &&Act| matches!(act.what, Action::Client { .. });
    let requests: Vec<Act> = script.acts.iter().filter(is_request).cloned().collect();
    let mut value = 100;
    for act in requests {
        let Action::Client { node, op, .. } = act.what else { continue };
        for _ in 0..rng.below(4) {
            value += 1;
            let what = Action::Client { node, op: op.clone(), args: vec![value] };
            script.acts.push(Act { when: act.when, what });
        }
    }
}

fn view_of_disk(disk: &Disk) -> View {
    let durable = |(slot, proposal): (&Slot, &Proposal)| Cell {
        at: slot.0,
        text: proposal.to_string(),
        state: CellState::Durable,
    };
    let view = View {
        term: disk.promised.map(|ballot| format!("promised {ballot}")).unwrap_or_default(),
        log: disk.accepted.iter().map(durable).collect(),
        ..View::default()
    };
    if disk.snapshot == State::default() {
        return view;
    }
    view.with("snapshot", format!("below slot {}", disk.snapshot.next))
}

fn view_of(process: &MultiPaxos, disk: &Disk) -> View {
    let role = match &process.role {
        Role::Leader(leader) => format!("leads in {}", leader.ballot),
        Role::Candidate(candidate) => format!("prepares {}", candidate.ballot),
        Role::Follower => {
            process.leader.map_or_else(|| "waits".to_owned(), |it| format!("follows {it}"))
        }
    };
    let mut view = view_of_disk(disk);
    let mut log: BTreeMap<u64, Cell> = view.log.drain(..).map(|cell| (cell.at, cell)).collect();
    for (slot, value) in &process.learned {
        let at = slot.0;
        let state = CellState::Committed;
        log.insert(at, Cell { at, text: value.to_string(), state });
    }
    view.log = log.into_values().collect();
    View { role, ..view }.with("applied", process.state())
}

const EXAMPLES: &[Example] = &[
    Example {
        name: "steady-state",
        description: "The leader runs phase 1 once for all slots. Ten writes follow, and each \
                      needs only phase 2: it is chosen one round trip after the request.",
        run: examples::steady_state,
    },
    Example {
        name: "fill-a-gap",
        description: "C is chosen in slot 3, but no other replica received n0's proposal of B in \
                      slot 2. So C cannot be applied. Then n0 crashes. The promises to n1 contain \
                      C but nothing for slot 2. n1 fills slot 2 with a no-op and applies both \
                      slots.",
        run: examples::fill_a_gap,
    },
    Example {
        name: "highest-not-commonest",
        description: "n2, n3 and n4 choose B in slot 1. Then n0 prepares a ballot with n0, n1 and \
                      n2. Two of the three promises contain A. One contains B in a higher ballot, \
                      so n0 proposes B.",
        run: examples::highest_not_commonest,
    },
    Example {
        name: "lagging-replica",
        description: "n2 misses six writes, and the others have already discarded the first four. \
                      n2 receives a snapshot of these four, and the other two writes one by one.",
        run: examples::lagging_replica,
    },
    Example {
        name: "candidate-lags",
        description: "n2 has missed four writes and becomes the next leader. n1 has discarded \
                      these writes, so its promise contains a snapshot. n2 proposes D in slot 5.",
        run: examples::candidate_lags,
    },
];
