//! The Byzantine generals (L. Lamport, R. Shostak, M. Pease, *The Byzantine Generals Problem*, 1982).
//!
#![doc = include_str!("essay.md")]

pub mod oral;
pub mod signed;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use crate::process::NodeId;
use crate::protocol::{
    Clocks, FaultModel, Knob, Operation, Protocol, Rule, Seen, Setup, Traitors, Verdict,
};
use crate::rng::Rng;
use crate::script::{Act, Action, Conduct, Network, Script};

/// The general that gives the order. All others are lieutenants.
pub const COMMANDER: NodeId = NodeId(0);

/// The length of a round. A message that is sent at the beginning of a round arrives before its end. This is
/// assumption A3 of the paper: the absence of a message can be detected.
const ROUND: Duration = Duration::from_millis(10);

/// An order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Order {
    /// The default if there is no clear order.
    #[default]
    Retreat,
    /// Attack.
    Attack,
}

impl Order {
    fn other(self) -> Self {
        match self {
            Self::Retreat => Self::Attack,
            Self::Attack => Self::Retreat,
        }
    }

    fn of(op: &str, args: &[u64]) -> Option<Self> {
        match (op, args) {
            ("order", [0]) => Some(Self::Retreat),
            ("order", [1]) => Some(Self::Attack),
            _ => None,
        }
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Retreat => "retreat",
            Self::Attack => "attack",
        })
    }
}

const RULES: &[Rule] = &[
    Rule::promise("same-order", "All loyal lieutenants obey the same order."),
    Rule::promise(
        "obey-loyal-commander",
        "If the commanding general is loyal, then every loyal lieutenant obeys the order he sends.",
    ),
    Rule::eventual("all-decide", "Every loyal lieutenant decides."),
];

const OPERATIONS: &[Operation] = &[Operation {
    name: "order",
    args: &["attack"],
    description: "Gives the commander (n0) its order before the first round: 1 means attack, 0 \
                  means retreat.",
}];

/// Assumptions A1, A2 and A3 of the paper: messages arrive, in time, and their senders are known. Some generals are
/// traitors.
const FAULT_MODEL: FaultModel = FaultModel {
    loss: false,
    duplicates: false,
    disorder: false,
    cuts: false,
    crashes: false,
    lost_disks: false,
    pauses: false,
    early_timers: false,
    clocks: Clocks::Right,
    traitors: Traitors::Knob("traitors"),
    length_us: 200_000,
    requests: 0,
};

const TRAITORS: Knob = Knob {
    name: "traitors",
    description: "How many traitors there are in a generated run.",
    default: 1,
    min: 0,
    max: 9,
};

const M: Knob = Knob {
    name: "m",
    description: "How many traitors the algorithm must tolerate: the m in its name.",
    default: 1,
    min: 0,
    max: 3,
};

/// What the observer remembers: the traitors, the commander's order, and the first order that a loyal lieutenant
/// obeyed.
#[derive(Debug, Default)]
struct Memory {
    traitors: BTreeSet<NodeId>,
    ordered: Option<Order>,
    obeyed: Option<(NodeId, Order)>,
}

impl Memory {
    fn act(&mut self, act: Option<&Action>) {
        match act {
            Some(Action::Traitor { node, conduct }) if *conduct != Conduct::Loyal => {
                self.traitors.insert(*node);
            }
            Some(Action::Client { op, args, .. }) => self.ordered = Order::of(op, args),
            _ => {}
        }
    }

    /// Checks IC1 and IC2 when a lieutenant obeys an order.
    fn obeys(&mut self, node: NodeId, order: Order, verdict: &mut Verdict) {
        if self.traitors.contains(&node) {
            return;
        }
        let (first, first_order) = *self.obeyed.get_or_insert((node, order));
        verdict.require("same-order", first_order == order, || {
            format!(
                "{first} obeys the order to {first_order}, but {node} obeys the order to {order}"
            )
        });
        let ordered = self.ordered.unwrap_or_default();
        let loyal = !self.traitors.contains(&COMMANDER);
        verdict.require("obey-loyal-commander", !loyal || ordered == order, || {
            format!(
                "{node} obeys the order to {order}, but the loyal commander ordered to {ordered}"
            )
        });
    }
}

/// Checks that every loyal lieutenant has decided.
fn all_decide<P: Protocol>(
    seen: &Seen<'_, P>,
    decided: impl Fn(&P::Process) -> bool,
    verdict: &mut Verdict,
) {
    for (place, node) in seen.nodes.iter().enumerate().skip(1) {
        let decided = node.traitor || node.process.as_ref().is_none_or(&decided);
        verdict.require("all-decide", decided, || format!("n{place} has not decided"));
    }
}

/// The algorithm has m + 1 rounds, and one more to decide.
fn recovery(setup: &Setup) -> Duration {
    let rounds = u32::try_from(setup.knob("m")).unwrap_or(u32::MAX) + 2;
    2 * rounds * ROUND
}

/// Adapts a generated script for generals: the commander receives an order at the beginning, and every message
/// arrives within its round.
fn synchronous(script: &mut Script, rng: &mut Rng) {
    let args = vec![rng.below(2)];
    let what = Action::Client { node: COMMANDER, op: "order".to_owned(), args };
    script.acts.retain(|act| matches!(act.what, Action::Traitor { .. }));
    script.acts.push(Act::at_ms(0, what));
    script.network = Network { delay_us_min: 100, delay_us_max: 2_000, ..Network::calm() };
    script.calm_from_us = Some(0);
}
