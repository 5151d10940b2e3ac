//! A plain vote: each process waits for all inputs, and decides the most frequent one. The processes never disagree,
//! but if one of them crashes, the others never decide.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::process::{Input, InputOf, NodeId, Now, Out, Process};
use crate::protocol::{
    About, Clients, FaultModel, Nodes, Operation, Protocol, Rule, Seen, Setup, Variant, Verdict,
};
use crate::view::View;

/// The input of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Bit(pub u64);

impl fmt::Display for Bit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The protocol has no timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {}

/// A process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WaitForAll {
    n: usize,
    impatient: bool,
    received: BTreeMap<NodeId, Bit>,
    decided: Option<Bit>,
}

impl Process for WaitForAll {
    type Message = Bit;
    type Timer = Timer;
    type Request = Bit;
    type Output = Bit;
    /// The input of the process, if it has received one.
    type Disk = Option<Bit>;

    fn step(&mut self, _now: Now, input: InputOf<Self>, out: &mut Out<'_, Self>) {
        match input {
            Input::Start | Input::Restart => {}
            Input::Timer(timer) => match timer {},
            Input::Request { request, .. } => {
                // Later inputs are ignored.
                let input = out.disk().unwrap_or(request);
                out.persist(|disk| *disk = Some(input));
                out.send_all(NodeId::all(self.n), &input);
            }
            Input::Message { from, message } => {
                self.received.insert(from, message);
            }
        }
        let enough = if self.impatient { self.n - 1 } else { self.n };
        if self.received.len() >= enough && self.decided.is_none() {
            let ones = self.received.values().filter(|bit| bit.0 == 1).count();
            out.decide(*self.decided.insert(Bit(u64::from(2 * ones > self.received.len()))));
        }
    }

    fn timer(timer: &Timer) -> String {
        match *timer {}
    }

    fn kind(_message: &Bit) -> &'static str {
        "Input"
    }
}

/// The observer of a run.
#[derive(Debug)]
pub struct WaitForAllObserver {
    n: usize,
    impatient: bool,
    decided: Option<Bit>,
}

impl Protocol for WaitForAllObserver {
    type Process = WaitForAll;

    const ABOUT: About = About {
        name: "wait-for-all",
        title: "A plain vote that waits for all",
        paper: "None. An example of a protocol that does not tolerate a crash, for the theorem of Fischer, Lynch and \
                Paterson",
        essay: "Each process sends its input to all others, waits for all inputs, and decides the most frequent one, or 0 in a tie. The \
                processes never disagree. But if a process crashes before it has sent its input to all others, they \
                wait forever.",
        rules: &[Rule::promise("agreement", "No two processes decide different values.")],
        variants: &[Variant::new(
            "impatient",
            "A process waits for all inputs except one, to tolerate a crash.",
            500,
        )],
        knobs: &[],
        operations: &[Operation {
            name: "write",
            args: &["bit"],
            description: "Gives a process its input. The process takes only one.",
        }],
        nodes: Nodes { min: 2, default: 3, max: 9 },
        fault_model: FaultModel { requests: 12, ..FaultModel::CRASHES },
        examples: &[],
    };

    fn new(setup: &Setup) -> Self {
        Self { n: setup.n, impatient: setup.has_variant("impatient"), decided: None }
    }

    /// A process takes only one request, because it has only one input.
    fn clients(setup: &Setup) -> Clients {
        Clients { nodes: NodeId::all(setup.n).collect(), once: true }
    }

    fn disk(&self, _node: NodeId) -> Option<Bit> {
        None
    }

    fn process(&self, _node: NodeId, _disk: &Option<Bit>) -> WaitForAll {
        WaitForAll {
            n: self.n,
            impatient: self.impatient,
            received: BTreeMap::new(),
            decided: None,
        }
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Bit> {
        match (op, args) {
            ("write", &[bit]) => Some(Bit(bit % 2)),
            _ => None,
        }
    }

    /// No rule requires that something happens.
    fn recovery(_setup: &Setup) -> Duration {
        Duration::ZERO
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        for (node, bit) in seen.decided() {
            let first = *self.decided.get_or_insert(*bit);
            verdict.require("agreement", first == *bit, || {
                format!("{node} decides {bit}, but {first} was decided before")
            });
        }
    }

    fn view(&self, _node: NodeId, process: Option<&WaitForAll>, _disk: &Option<Bit>) -> View {
        let Some(process) = process else { return View::default() };
        View { decided: process.decided.map(|bit| bit.to_string()), ..View::default() }
            .with("inputs received", process.received.len())
    }
}
