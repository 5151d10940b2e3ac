//! Single-decree Paxos (L. Lamport, *The Part-Time Parliament*, 1998; *Paxos Made Simple*, 2001).
//!
#![doc = include_str!("essay.md")]

mod examples;
mod process;
mod rules;

pub use process::{Ballot, Disk, Message, Paxos as PaxosProcess, Proposal, Timer, Value};

use std::rc::Rc;
use std::time::Duration;

use crate::process::NodeId;
use crate::protocol::{
    About, Acknowledged, Example, FaultModel, Knob, Node, Nodes, Operation, Protocol, Rule, Seen,
    Setup, Variant, Verdict,
};
use crate::rng::Rng;
use crate::script::Script;
use crate::swarm;
use crate::view::{Cell, CellState, View};
use process::Settings;
use rules::Memory;

/// The observer of a run of Paxos.
#[derive(Debug)]
pub struct Paxos {
    settings: Rc<Settings>,
    memory: Memory,
}

const RULES: &[Rule] = &[
    Rule::promise("chosen-once", "Only a single value is chosen."),
    Rule::promise("proposed", "Only a value that has been proposed may be chosen."),
    Rule::promise(
        "learned-is-chosen",
        "A process never learns that a value has been chosen unless it actually has been: a majority \
               accepted it in one ballot.",
    ),
    Rule::mechanism(
        "keeps-promises",
        "An acceptor accepts a proposal of ballot b only if it has not promised a higher ballot.",
    ),
    Rule::mechanism(
        "accepting-promises",
        "An acceptor that has accepted a proposal of ballot b neither promises nor accepts a lower \
         ballot afterwards.",
    ),
    Rule::mechanism("ballot-once", "No ballot is begun twice, and no ballot has two values."),
    Rule::mechanism(
        "highest-ballot",
        "A proposer proposes the value of the highest-numbered proposal in the promises, if there \
         is one.",
    ),
    Rule::eventual(
        "ends-when-calm",
        "When all faults have been repaired, every process that proposed a value learns the chosen \
         one.",
    ),
];

const VARIANTS: &[Variant] = &[
    Variant::new(
        "commonest-value",
        "A proposer uses the value that most promises contain, not the value of the highest \
         ballot.",
        1_000,
    ),
    Variant::new(
        "own-value",
        "A proposer proposes its own value, whatever the promises contain.",
        100,
    ),
    Variant {
        n: Some(3),
        ..Variant::new(
            "forget-promise",
            "An acceptor does not store its promise on disk, so a restart loses it.",
            1_000,
        )
    },
    Variant::new(
        "forget-accepted",
        "An acceptor does not store accepted proposals on disk.",
        1_000,
    ),
    Variant::new(
        "accept-without-promising",
        "An acceptor that accepts a proposal does not raise its promise to that ballot.",
        1_000,
    ),
    Variant::new(
        "accept-anything",
        "An acceptor accepts every proposal, whatever it has promised.",
        100,
    ),
    Variant {
        n: Some(3),
        ..Variant::new(
            "reuse-ballot",
            "A proposer does not store its last ballot on disk, so it uses the ballot again after \
             a restart. This causes a loss only if a message of the first use arrives after the \
             second use was answered. Searches therefore find only a broken internal rule.",
            1_000,
        )
    },
    Variant::new(
        "shared-ballots",
        "Ballots are plain numbers without the proposer, so two proposers may use the same ballot.",
        100,
    ),
    Variant::new(
        "minority-chooses",
        "Learners treat a value as chosen when one acceptor less than a majority has accepted it.",
        100,
    ),
    Variant::new(
        "mixed-ballots",
        "Learners treat a value as chosen when a majority has accepted it, even in different \
         ballots.",
        1_000,
    ),
];

const KNOBS: &[Knob] = &[
    Knob {
        name: "patience_ms",
        description: "A proposer that was overtaken waits for a random time of at most this many \
                      milliseconds before its next ballot. With 0 it does not wait, and two \
                      proposers may overtake each other forever.",
        default: 20,
        min: 0,
        max: 1_000,
    },
    Knob {
        name: "timeout_ms",
        description: "After this many milliseconds without success, a proposer begins a new \
                      ballot. Increase it if the acceptors are far apart.",
        default: 50,
        min: 1,
        max: 60_000,
    },
    Knob {
        name: "leader",
        description: "0: every process proposes. 1: only n0 does; 2: only n1 does, and so on. The \
                      others forward their values to it.",
        default: 0,
        min: 0,
        max: 9,
    },
];

impl Protocol for Paxos {
    type Process = PaxosProcess;

    const ABOUT: About = About {
        name: "paxos",
        title: "Paxos, one decree",
        paper: "L. Lamport, The Part-Time Parliament, ACM TOCS 1998; Paxos Made Simple, 2001",
        essay: include_str!("essay.md"),
        rules: RULES,
        variants: VARIANTS,
        knobs: KNOBS,
        operations: &[Operation {
            name: "write",
            args: &["value"],
            description: "Proposes a value. The response is the chosen value. There is only one \
                          value, so all later requests return it as well. A process that has \
                          already learned it responds immediately.",
        }],
        nodes: Nodes { min: 1, default: 5, max: 9 },
        fault_model: FaultModel::CRASHES,
        examples: EXAMPLES,
    };

    fn new(setup: &Setup) -> Self {
        Self { settings: Rc::new(Settings::of(setup)), memory: Memory::new(setup.n) }
    }

    fn disk(&self, _node: NodeId) -> Disk {
        Disk::default()
    }

    fn process(&self, node: NodeId, disk: &Disk) -> PaxosProcess {
        PaxosProcess::new(Rc::clone(&self.settings), node, disk)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Value> {
        match (op, args) {
            ("write", &[value]) => Some(Value(value)),
            _ => None,
        }
    }

    /// Several ballots can fail, because proposers overtake each other.
    fn recovery(setup: &Setup) -> Duration {
        let [patience, timeout] =
            ["patience_ms", "timeout_ms"].map(|it| Duration::from_millis(setup.knob(it)));
        40 * (patience + timeout) + Duration::from_secs(4)
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        self.memory.check(seen, verdict);
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        rules::at_end(seen, verdict);
    }

    fn script(setup: &Setup, rng: &mut Rng) -> Script {
        swarm::script_with_leaders::<Self>(setup, rng)
    }

    /// A traitor promises every ballot, reports no accepted proposal or a changed one, and sends a different value to
    /// every other process.
    fn forge(&self, _: NodeId, to: NodeId, message: &Message, choice: u64) -> Vec<Message> {
        let other = |Value(value)| Value(value + 1_000);
        let twisted = |proposal: Proposal| Proposal { value: other(proposal.value), ..proposal };
        let odd = to.0 % 2 == 1;
        let lie = match message {
            Message::Promise { ballot, accepted } => {
                let accepted = accepted.map(twisted).filter(|_| choice.is_multiple_of(2));
                Message::Promise { ballot: *ballot, accepted }
            }
            Message::Reject { ballot, .. } => Message::Promise { ballot: *ballot, accepted: None },
            Message::Accept(proposal) if odd => Message::Accept(twisted(*proposal)),
            Message::Accepted(proposal) if odd => Message::Accepted(twisted(*proposal)),
            Message::Chosen(value) if odd => Message::Chosen(other(*value)),
            truth => truth.clone(),
        };
        vec![lie]
    }

    /// Counts responses that differ from the accepted value of the highest ballot. The next proposer that prepares a
    /// ballot would propose that value.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], nodes: &[Node<Self>]) -> Option<u64> {
        let loyal = nodes.iter().filter(|node| !node.traitor);
        let last = loyal.filter_map(|node| node.disk.accepted).max_by_key(|it| it.ballot);
        let lost =
            acknowledged.iter().filter(|response| last.map(|it| it.value) != Some(response.output));
        Some(lost.count() as u64)
    }

    fn view(&self, _node: NodeId, process: Option<&PaxosProcess>, disk: &Disk) -> View {
        let mut view = process.map(PaxosProcess::view).unwrap_or_default();
        if process.is_none() {
            view.term =
                disk.promised.map(|ballot| format!("promised {ballot}")).unwrap_or_default();
        }
        view.log = disk
            .accepted
            .map(|accepted| Cell {
                at: 1,
                text: accepted.to_string(),
                state: if view.decided.is_some() {
                    CellState::Committed
                } else {
                    CellState::Durable
                },
            })
            .into_iter()
            .collect();
        view
    }
}

const EXAMPLES: &[Example] = &[
    Example {
        name: "highest-not-commonest",
        description: "n2, n3 and n4 choose v2. Then n0 prepares a ballot with n0, n1 and n2. Two \
                      of the three promises contain v1. One contains v2 in a higher ballot, so n0 \
                      proposes v2.",
        run: examples::highest_not_commonest,
    },
    Example {
        name: "minority-comes-back",
        description: "Only n0 accepted v1. Later n1 wants to propose v2, but finds v1 in a promise \
                      and proposes v1.",
        run: examples::minority_comes_back,
    },
    Example {
        name: "mixed-ballots",
        description: "Two of three acceptors have accepted v1, but in different ballots. So v1 is \
                      not chosen, and v2 is chosen later.",
        run: examples::mixed_ballots,
    },
    Example {
        name: "duel",
        description: "Two proposers that do not wait overtake each other forever. No value is ever \
                      chosen.",
        run: examples::duel,
    },
    Example {
        name: "leader-ends-it",
        description: "The same run with a distinguished proposer. A value is chosen after two \
                      round trips.",
        run: examples::leader_ends_it,
    },
];
