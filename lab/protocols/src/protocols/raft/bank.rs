//! One bank account on several servers, which order its withdrawals with Raft.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use raft::LogIndex;

use super::adapter::{Command, Disk, Output, Packet, Replica, Timer, value};
use super::observer::Observer;
use crate::process::{Effect, Input, InputOf, NodeId, Now, Out, Process};
use crate::protocol::{
    About, Acknowledged, FaultModel, Node, Nodes, Operation, Protocol, Rule, Seen, Setup, Variant,
    Verdict,
};
use crate::view::View;
use crate::words::names;

const FIRST_BALANCE: u64 = 100;

/// The response to a withdrawal.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Answer {
    Paid(u64),
    NotCovered,
    /// Raft has not committed the withdrawal.
    Failed,
}

impl Answer {
    fn of(balance: &mut u64, amount: u64) -> Self {
        let Some(rest) = balance.checked_sub(amount) else { return Self::NotCovered };
        *balance = rest;
        Self::Paid(amount)
    }

    fn amount(&self) -> u64 {
        if let Self::Paid(amount) = self { *amount } else { 0 }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Paid(amount) => write!(f, "pays {amount}"),
            Self::NotCovered => f.write_str("refused: not enough money"),
            Self::Failed => f.write_str("refused: try again"),
        }
    }
}

/// The balance after the entry at this index, and the answer to the last withdrawal.
fn replay(disk: &Disk, last: LogIndex) -> (u64, Answer) {
    let (mut balance, mut answer) = (FIRST_BALANCE, Answer::Failed);
    for amount in disk.entries.range(..=last).filter_map(|(_, entry)| value(entry)) {
        answer = Answer::of(&mut balance, amount);
    }
    (balance, answer)
}

/// A server.
#[derive(Debug)]
pub(crate) enum Branch {
    Replicated(Box<Replica>),
    /// It pays from its own copy of the balance, and tells the others afterwards.
    Independent {
        others: Vec<NodeId>,
        spent: u64,
    },
}

impl Process for Branch {
    type Message = Packet;
    type Timer = Timer;
    type Request = Command;
    type Output = Answer;
    type Disk = Disk;

    fn step(&mut self, now: Now, input: InputOf<Self>, out: &mut Out<'_, Self>) {
        match (self, input) {
            (Self::Replicated(replica), input) => {
                for effect in out.step_part(&mut **replica, now, input) {
                    match effect {
                        Effect::Send { to, message } => out.send(to, message),
                        Effect::Set { timer, after } => out.set(timer, after),
                        Effect::Cancel(timer) => out.cancel(timer),
                        Effect::Persist => out.persist(|_| ()),
                        Effect::Note(note) => out.note(|| note),
                        Effect::Decide(_) => {}
                        Effect::Reply { id, output: Output::Done(index) } => {
                            out.reply(id, replay(out.disk(), LogIndex(index)).1)
                        }
                        Effect::Reply { id, .. } => out.reply(id, Answer::Failed),
                    }
                }
            }
            (
                Self::Independent { others, spent },
                Input::Request { id, request: Command::Write(amount) },
            ) => {
                let answer = Answer::of(&mut FIRST_BALANCE.saturating_sub(*spent), amount);
                *spent += answer.amount();
                out.send_all(
                    others.iter().copied(),
                    &Packet::Forwarded(id, Command::Write(answer.amount())),
                );
                out.reply(id, answer);
            }
            (
                Self::Independent { spent, .. },
                Input::Message { message: Packet::Forwarded(_, Command::Write(amount)), .. },
            ) => *spent += amount,
            (Self::Independent { .. }, _) => {}
        }
    }

    fn timer(timer: &Timer) -> String {
        Replica::timer(timer)
    }

    fn is_done(_: &Command, answer: &Answer) -> bool {
        matches!(answer, Answer::Paid(_))
    }

    fn kind(packet: &Packet) -> &'static str {
        Replica::kind(packet)
    }
}

/// The observer of a run.
#[derive(Debug)]
pub(crate) struct Bank {
    raft: Observer,
    setup: Setup,
    paid: u64,
    payers: BTreeSet<NodeId>,
}

impl Protocol for Bank {
    type Process = Branch;

    const ABOUT: About = About {
        name: "bank",
        title: "A bank account on Raft",
        paper: "F. Schneider, Implementing Fault-Tolerant Services Using the State Machine Approach, 1990",
        essay: "An account holds 100, and each server has a copy of it. The servers append every withdrawal to the log \
                of Raft, and decide in the order of this log whether the money suffices.",
        rules: &[Rule::promise(
            "never-overdrawn",
            "The clients receive at most the money that the account had.",
        )],
        variants: &[Variant::new(
            "no-consensus",
            "A server pays if its own copy has enough money, and tells the others afterwards.",
            100,
        )],
        knobs: &[],
        operations: &[Operation {
            name: "withdraw",
            args: &["amount"],
            description: "Pays an amount if the balance covers it.",
        }],
        nodes: Nodes { min: 2, default: 3, max: 7 },
        fault_model: FaultModel { requests: 24, ..FaultModel::CRASHES },
        examples: &[],
    };

    fn new(setup: &Setup) -> Self {
        let mut raft = Setup { n: setup.n, ..Setup::default() };
        raft.knobs.extend(super::KNOBS.iter().map(|knob| (knob.name.to_owned(), knob.default)));
        // So every applied entry is on the disk, where `replay` reads it.
        raft.knobs.insert("write_us".to_owned(), 0);
        Self { raft: Observer::new(&raft), setup: setup.clone(), paid: 0, payers: BTreeSet::new() }
    }

    fn disk(&self, node: NodeId) -> Disk {
        self.raft.disk(node)
    }

    fn process(&self, node: NodeId, disk: &Disk) -> Branch {
        if self.setup.has_variant("no-consensus") {
            let others = NodeId::all(self.setup.n).filter(|&other| other != node).collect();
            return Branch::Independent { others, spent: 0 };
        }
        Branch::Replicated(Box::new(self.raft.process(node, disk)))
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Command> {
        self.raft.request("write", args).filter(|_| op == "withdraw")
    }

    /// No rule requires that something happens.
    fn recovery(_: &Setup) -> Duration {
        Duration::ZERO
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        let Some(step) = seen.stepped else { return };
        for effect in step.effects {
            let Effect::Reply { output, .. } = effect else { continue };
            self.paid += output.amount();
            self.payers.extend((output.amount() > 0).then_some(step.node));
            verdict.require("never-overdrawn", self.paid <= FIRST_BALANCE, || {
                format!(
                    "{} paid {} from an account with {FIRST_BALANCE}",
                    names(self.payers.iter().copied()),
                    self.paid
                )
            });
        }
    }

    /// Counts the payments that the account did not cover.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], _: &[Node<Self>]) -> Option<u64> {
        let mut balance = FIRST_BALANCE;
        let answers = acknowledged.iter().map(|one| Answer::of(&mut balance, one.output.amount()));
        Some(answers.filter(|answer| *answer == Answer::NotCovered).count() as u64)
    }

    fn view(&self, node: NodeId, process: Option<&Branch>, disk: &Disk) -> View {
        let (view, balance) = match process {
            None => return self.raft.view(node, None, disk),
            Some(Branch::Independent { spent, .. }) => {
                (View::default(), i128::from(FIRST_BALANCE) - i128::from(*spent))
            }
            Some(Branch::Replicated(replica)) => {
                let committed = replica.core().map_or(LogIndex::ZERO, raft::Raft::committed);
                (replica.view(disk), replay(disk, committed).0.into())
            }
        };
        View { term: format!("balance {balance}"), fields: Vec::new(), ..view }
    }
}
