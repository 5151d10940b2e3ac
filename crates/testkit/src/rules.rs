//! Draws the requests of a run, and checks what the replicas and their clients observe.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use driver::core::{Change, Request};
use driver::{Bytes, Stored};
use history::linear::{self, Bounds, Model, Op};
use history::record::Time;
use lab_engine::process::{Effect, Input, NodeId, RequestId};
use lab_engine::protocol::{About, FaultModel, Nodes, Protocol, Rule, Seen, Setup, Verdict};
use lab_engine::script::{Action, Script};
use lab_engine::swarm;
use lab_engine::view::View;

use crate::process::{ELECTION_TIMEOUT, FOUNDERS, Output, Server, Shown, state_of};
use crate::{Finding, Report, Rng, Workload};

#[derive(Default)]
pub(crate) struct Rules<M> {
    /// Counts the observations.
    clock: u64,
    ops: BTreeMap<RequestId, Op<Request, String>>,
    /// For each number of commands: the first replica that has applied the last one, and its report.
    log: BTreeMap<u64, (NodeId, Output)>,
    without_effect: BTreeSet<RequestId>,
    restores: usize,
    machine: PhantomData<M>,
}

impl<M> fmt::Debug for Rules<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.log.fmt(f)
    }
}

impl<M: Workload> Protocol for Rules<M> {
    type Process = Server<M>;

    const ABOUT: About = About {
        name: "driver",
        title: "",
        paper: "",
        essay: "",
        rules: &[
            Rule::promise(
                "applied-once",
                "All replicas apply the same requests in the same order, each at most once.",
            ),
            Rule::promise(
                "deterministic",
                "All replicas have the same output and state after each command.",
            ),
            Rule::promise("restores", "A snapshot restores the state from which it was taken."),
            Rule::promise(
                "no-effect",
                "A request that is said to have no effect is never applied.",
            ),
            Rule::promise("no-error", "No replica stops."),
            Rule::eventual(
                "recovers",
                "After the last fault, all members follow one leader and catch up.",
            ),
        ],
        variants: &[],
        knobs: &[],
        operations: &[],
        nodes: Nodes { min: 4, default: 4, max: 4 },
        fault_model: FaultModel { length_us: 2_000_000, requests: 100, ..FaultModel::CRASHES },
        examples: &[],
    };

    fn new(_: &Setup) -> Self {
        Self::default()
    }

    fn disk(&self, _: NodeId) -> Stored {
        Stored::default()
    }

    fn process(&self, node: NodeId, _: &Stored) -> Server<M> {
        Server::new(node)
    }

    fn script(setup: &Setup, rng: &mut Rng) -> Script {
        let mut script = swarm::script::<Self>(setup, rng);
        if rng.coin() {
            swarm::add_leader_changes::<Self>(&mut script, setup, rng);
        }
        script
    }

    fn random_request(setup: &Setup, rng: &mut Rng, _: u64) -> Action {
        let (op, args) = match rng.below(200) {
            0..6 => ("add", vec![FOUNDERS]),
            6..10 => ("promote", vec![FOUNDERS]),
            10 => ("remove", vec![rng.below(FOUNDERS + 1)]),
            11..70 => ("read", Vec::new()),
            _ => ("propose", vec![rng.below(1 << 32)]),
        };
        Action::Client { node: NodeId(rng.index(setup.n)), op: op.to_owned(), args }
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Shown<Request>> {
        Some(Shown(match (op, args) {
            ("add", [node]) => Request::Change(Change::AddLearner(node + 1, node.to_string())),
            ("promote", [node]) => Request::Change(Change::Promote(node + 1)),
            ("remove", [node]) => Request::Change(Change::Remove(node + 1)),
            ("propose", &[seed]) => Request::Propose(M::command(&mut Rng::new(seed)).into()),
            _ => Request::Read,
        }))
    }

    fn recovery(_: &Setup) -> Duration {
        30 * ELECTION_TIMEOUT
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        let Some(step) = seen.stepped else { return };
        if let Input::Request { id, request } = step.input {
            let invoked = self.now();
            self.ops.insert(*id, Op { invoked, input: request.0.clone(), answered: None });
        }
        for effect in step.effects {
            match effect {
                Effect::Decide(output) => self.observe(step.node, output, verdict),
                Effect::Reply { id, output: Output::NoEffect } => {
                    verdict.require("no-effect", self.ops[id].answered.is_none(), || {
                        format!("{id} was applied before")
                    });
                    self.without_effect.insert(*id);
                }
                Effect::Reply { id, output: Output::Done(text) } => {
                    let (now, op) = (self.now(), self.op(*id));
                    op.answered =
                        Some((op.answered.as_ref().map_or(now, |(at, _)| *at), text.clone()));
                }
                _ => {}
            }
        }
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        let all: Vec<_> = (1..)
            .zip(seen.nodes)
            .filter_map(|(id, node)| Some((id, node.process.as_ref()?.status()?)))
            .collect();
        let Some((_, newest)) = all.iter().max_by_key(|(_, status)| status.applied) else { return };
        let mut members = all.iter().filter(|(id, _)| newest.members.contains_key(id));
        verdict.require(
            "recovers",
            members.all(|(_, status)| status.leader.is_some() && status.applied == newest.applied),
            || format!("{all:?}"),
        );
    }

    fn view(&self, _: NodeId, server: Option<&Server<M>>, _: &Stored) -> View {
        let Some(status) = server.and_then(Server::status) else { return View::default() };
        View::default()
            .with("term", status.term)
            .with("leader", status.leader.map(|id| format!("n{}", id - 1)).unwrap_or_default())
    }
}

impl<M: Workload> Rules<M> {
    fn now(&mut self) -> Time {
        self.clock += 1;
        Time(self.clock)
    }

    fn op(&mut self, id: RequestId) -> &mut Op<Request, String> {
        self.ops.get_mut(&id).expect("a client has sent the request")
    }

    fn observe(&mut self, node: NodeId, seen: &Output, verdict: &mut Verdict) {
        let (Output::Applied { count, state, .. } | Output::Restored { count, state }) = seen
        else {
            return verdict.require("no-error", false, || format!("{node} {seen}"));
        };
        let (by, first) = self.log.entry(*count).or_insert_with(|| (node, seen.clone())).clone();
        let difference = || format!("{node} {seen}, but {by} {first}");
        match (seen, &first) {
            (Output::Applied { id, output, .. }, Output::Applied { id: first_id, .. }) => {
                let is_repeated = self.log.range(..count).any(|(_, (_, one))| matches!(one, Output::Applied { id: earlier, .. } if earlier == id));
                verdict.require("applied-once", id == first_id && !is_repeated, || {
                    format!("{node} applies {id} as command {count}")
                });
                verdict.require("no-effect", !self.without_effect.contains(id), || {
                    format!("{node} {seen}")
                });
                let (now, op) = (self.now(), self.op(*id));
                verdict.require("deterministic", *seen == first, || {
                    format!(
                        "for {:?}, {}. If `apply` is deterministic, a snapshot lacks a field",
                        op.input,
                        difference()
                    )
                });
                // A command must take effect when the first replica applies it, which is between its call and its return. This
                // is stricter than linearizability, and spares the checker the search for the order of the commands.
                if op.answered.is_none() {
                    (op.invoked, op.answered) = (now, Some((now, output.clone())));
                }
            }
            (_, Output::Applied { state: original, .. }) => {
                self.restores += 1;
                verdict.require("restores", state == original, difference);
            }
            _ => verdict.require("deterministic", *seen == first, difference),
        }
    }

    /// Checks that the history is linearizable, and counts it.
    pub(crate) fn finish(&self, report: &mut Report) -> Result<(), Finding> {
        let answered = self.ops.values().filter(|op| op.answered.is_some()).cloned();
        let (changes, ops): (Vec<_>, Vec<_>) =
            answered.partition(|op| matches!(op.input, Request::Change(_)));
        let reads = ops.iter().filter(|op| op.input == Request::Read).count();
        report.commands += ops.len() - reads;
        report.reads += reads;
        report.restores += self.restores;
        report.changes += changes.len();
        match linear::check(self, &ops, &Bounds { steps_max: 100_000, ..Bounds::default() }) {
            linear::Verdict::Linearizable => Ok(()),
            linear::Verdict::NotLinearizable(failure) => {
                Err(("linearizable".to_owned(), failure.to_string()))
            }
            linear::Verdict::Unknown(limit) => {
                Err(("linearizable".to_owned(), format!("no valid order was found: {limit}")))
            }
        }
    }
}

/// The specification is a fresh state machine that applies all commands, so it does not depend on snapshots.
impl<M: Workload> Model for Rules<M> {
    type Input = Request;
    type Output = String;
    type State = Vec<Bytes>;
    type Part = ();

    fn init(&self) -> Vec<Bytes> {
        Vec::new()
    }

    fn step(
        &self,
        commands: &Vec<Bytes>,
        input: &Request,
        output: Option<&String>,
    ) -> Option<Vec<Bytes>> {
        let (mut machine, mut commands) = (M::default(), commands.clone());
        commands.iter().for_each(|command| drop(machine.apply(command)));
        let expected = if let Request::Propose(command) = input {
            commands.push(command.clone());
            format!("{:?}", machine.apply(command))
        } else {
            state_of(&machine)
        };
        (output == Some(&expected)).then_some(commands)
    }

    fn part(&self, _: &Request) {}
}
