//! Commit wait with uncertain clocks (J. Corbett and others, *Spanner: Google's Globally-Distributed Database*,
//! OSDI 2012, §3 and §4.1.2).
//!
#![doc = include_str!("essay.md")]

mod process;

pub use process::{Committed, Disk, Message, Replica, Stamp, Timer, Txn, Write};

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use crate::facade::Run;
use crate::process::{Effect, Input, NodeId, RequestId};
use crate::protocol::{
    About, Acknowledged, Clocks, Example, FaultModel, Knob, Node, Nodes, Operation, Protocol, Rule,
    Seen, Setup, Variant, Verdict,
};
use crate::rng::Rng;
use crate::script::{Act, Action, End, Network, Script, When};
use crate::swarm;
use crate::view::{Cell, CellState, View};
use crate::words::count;
use process::Settings;

/// The observer of a run of commit wait.
#[derive(Debug)]
pub struct CommitWait {
    settings: Rc<Settings>,
    /// The highest timestamp in any response so far.
    highest_acknowledged: Stamp,
    /// For each request, the highest timestamp in any response before it arrived.
    begun: BTreeMap<RequestId, Stamp>,
}

const RULES: &[Rule] = &[
    Rule::promise(
        "external-consistency",
        "If a transaction was answered before another began, it has the lower timestamp.",
    ),
    Rule::mechanism(
        "start",
        "The timestamp of a transaction is not lower than the true time at which its request \
         arrived.",
    ),
    Rule::mechanism(
        "commit-wait",
        "A leader responds to a client only after true time has passed the timestamp.",
    ),
    Rule::eventual(
        "ends-when-calm",
        "When all faults have been repaired, every leader responds to its clients.",
    ),
];

const VARIANTS: &[Variant] = &[
    Variant::new(
        "no-wait",
        "The leader responds as soon as a majority has the transaction, without commit wait.",
        100,
    ),
    Variant::new(
        "wait-to-latest",
        "The leader waits until its own clock has passed the timestamp, not until `earliest` has.",
        1_000,
    ),
    Variant::new(
        "stamp-of-the-wall",
        "The timestamp is the time that the clock shows, not `latest`.",
        1_000,
    ),
    Variant::new(
        "understated",
        "Clocks are wrong by up to four times the assumed uncertainty.",
        1_000,
    ),
];

const KNOBS: &[Knob] = &[Knob {
    name: "epsilon_us",
    description: "The maximum error of a clock, in microseconds: half the width of the interval \
                  that TT.now() returns.",
    default: 7_000,
    min: 0,
    max: 1_000_000,
}];

impl Protocol for CommitWait {
    type Process = Replica;

    const ABOUT: About = About {
        name: "commit-wait",
        title: "Commit wait",
        paper: "J. Corbett and others, Spanner: Google's Globally-Distributed Database, OSDI 2012",
        essay: include_str!("essay.md"),
        rules: RULES,
        variants: VARIANTS,
        knobs: KNOBS,
        operations: &[Operation {
            name: "write",
            args: &["value"],
            description: "Runs a transaction that writes a value. The response is its timestamp.",
        }],
        nodes: Nodes { min: 1, default: 5, max: 9 },
        fault_model: FaultModel {
            early_timers: false,
            clocks: Clocks::Within("epsilon_us"),
            requests: 12,
            length_us: 400_000,
            ..FaultModel::CRASHES
        },
        examples: EXAMPLES,
    };

    fn new(setup: &Setup) -> Self {
        let settings = Rc::new(Settings::of(setup));
        Self { settings, highest_acknowledged: Stamp::default(), begun: BTreeMap::new() }
    }

    fn disk(&self, _node: NodeId) -> Disk {
        Disk::default()
    }

    fn process(&self, node: NodeId, _disk: &Disk) -> Replica {
        Replica::new(Rc::clone(&self.settings), node)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Write> {
        match (op, args) {
            ("write", &[value]) => Some(Write(value)),
            _ => None,
        }
    }

    /// A timestamp can be ahead of the true time by twice the uncertainty, and the leader waits until it has passed on
    /// every clock.
    fn recovery(setup: &Setup) -> Duration {
        5 * Duration::from_micros(setup.knob("epsilon_us")) + Duration::from_secs(1)
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        let Some(step) = seen.stepped else { return };
        if let Input::Request { id, .. } = step.input {
            self.begun.insert(*id, self.highest_acknowledged);
            for (_, _, message) in seen.sent() {
                if let Message::Accept { stamp, .. } = message {
                    verdict.require("start", stamp.0 >= seen.now, || {
                        let now = Stamp(seen.now);
                        format!(
                            "request {id} arrives at {now} and gets the earlier timestamp {stamp}"
                        )
                    });
                }
            }
        }
        for effect in step.effects {
            let Effect::Reply { id, output: Committed(stamp) } = effect else { continue };
            verdict.require("commit-wait", seen.now > stamp.0, || {
                let now = Stamp(seen.now);
                format!(
                    "at {now} a client receives the response that its request {id} is committed at \
                     {stamp}, but that time has not passed yet"
                )
            });
            let before = self.begun.get(id).copied().unwrap_or_default();
            verdict.require("external-consistency", *stamp > before, || {
                format!(
                    "request {id} is committed at {stamp}, but before it began, a client had \
                     received the response that another transaction was committed at {before}"
                )
            });
            self.highest_acknowledged = self.highest_acknowledged.max(*stamp);
        }
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        for (place, node) in seen.nodes.iter().enumerate() {
            let pending = node.process.as_ref().map_or(0, Replica::pending);
            verdict.require("ends-when-calm", pending == 0, || {
                let clients = count(pending, "client", "clients");
                format!("n{place} has not responded to {clients}")
            });
        }
    }

    /// Counts acknowledged transactions that are not on the disks of a majority.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], nodes: &[Node<Self>]) -> Option<u64> {
        let has = |node: &Node<Self>, response: &Acknowledged<Self>| {
            let Committed(stamp) = response.output;
            node.disk.log.keys().any(|(at, txn)| (*at, txn.leader) == (stamp, response.by))
        };
        let lost = acknowledged.iter().filter(|response| {
            2 * nodes.iter().filter(|node| has(node, response)).count() <= nodes.len()
        });
        Some(lost.count() as u64)
    }

    fn view(&self, _node: NodeId, process: Option<&Replica>, disk: &Disk) -> View {
        let mut view = process.map(Replica::view).unwrap_or_default();
        let cell = |((stamp, txn), value): (&(Stamp, Txn), &u64)| Cell {
            at: u64::try_from(stamp.0.as_micros()).unwrap_or(u64::MAX),
            text: format!("{txn}={value}"),
            state: CellState::Durable,
        };
        view.log = disk.log.iter().map(cell).collect();
        view
    }

    /// Clocks are wrong by at most the configured uncertainty, and they do not drift.
    fn script(setup: &Setup, rng: &mut Rng) -> Script {
        let mut script = swarm::script::<Self>(setup, rng);
        let most = setup.knob("epsilon_us");
        let offset = |rng: &mut Rng| {
            let width = rng.within(0, 2 * most).cast_signed() - most.cast_signed();
            // In half of the cases, use the maximum error.
            if rng.coin() { width.signum() * most.cast_signed() } else { width }
        };
        for act in &mut script.acts {
            if let Action::Clock { offset_us, drift_ppm, .. } = &mut act.what {
                *drift_ppm = 0;
                *offset_us = if *offset_us == 0 { 0 } else { offset(rng) };
            }
        }
        for node in NodeId::all(setup.n) {
            let what = Action::Clock { node, offset_us: offset(rng), drift_ppm: 0 };
            script.acts.insert(0, Act { when: When::Us(0), what });
        }
        script
    }
}

const EXAMPLES: &[Example] = &[Example {
    name: "two-clocks",
    description: "n0's clock is fast and n1's clock is slow. A client gets a response from n0 and \
                  then sends a request to n1. n0 responds only when its timestamp has passed on \
                  every clock, so n1's timestamp is higher.",
    run: two_clocks,
}];

/// Every message takes one millisecond; the clocks of n0 and n1 are as far apart as the uncertainty allows.
fn two_clocks() -> Run {
    let clock = |node, offset_us| Action::Clock { node: NodeId(node), offset_us, drift_ppm: 0 };
    let write = |node, value| Action::Client {
        node: NodeId(node),
        op: "write".to_owned(),
        args: vec![value],
    };
    let at_us = |us, what| Act { when: When::Us(us), what };
    let acts = vec![
        at_us(0, clock(0, 7_000)),
        at_us(0, clock(1, -7_000)),
        at_us(20_000, write(0, 1)),
        // n0 responds at 34 ms with the timestamp 34 ms: 20 ms, plus 7 ms clock error, plus 7 ms uncertainty.
        at_us(35_000, write(1, 2)),
    ];
    let end = End { events: 20_000, at_us: 200_000 };
    let script = Script { network: Network::lockstep(), acts, end, calm_from_us: None };
    Run::by_hand("commit-wait", 3, script)
}
