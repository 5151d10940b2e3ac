//! Checks what the replicas and their clients observe.
//!
//! The first replica that applies a command fixes its place. A reference, which is a state machine that never crashes and restores
//! no snapshot, then applies it, too. All states, outputs and reads are compared with those of the reference. A command thus takes
//! effect between its call and its return, and linearizability needs no search for an order.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use driver::core::Request;
use lab_engine::process::{Effect, Input, NodeId, RequestId};
use lab_engine::protocol::{About, FaultModel, Nodes, Protocol, Rule, Seen, Setup, Verdict};
use lab_engine::script::{Action, Script};
use lab_engine::view::View;

use crate::clients::{self, Call, Clients, REQUESTS, ROUND_REQUESTS, ROUND_US, USES_SESSIONS};
use crate::observed::{Applied, Output, StateAt, apply, state_of};
use crate::process::{Disks, ELECTION_TIMEOUT, Server};
use crate::{Report, Rng, Workload};

struct Invoked {
    call: Call,
    /// The index of the last command that any replica had applied before.
    after: u64,
    /// The index at which this request was applied.
    index: Option<u64>,
}

pub(crate) struct Rules<M> {
    seed: u64,
    clients: RefCell<Clients>,
    requests: BTreeMap<RequestId, Invoked>,
    without_effect: BTreeSet<RequestId>,
    reference: M,
    first_state: String,
    /// What the reference has done at each index.
    log: BTreeMap<u64, Applied>,
    /// For the seed of each command, the index of its first attempt that was applied.
    first_indexes: BTreeMap<u64, u64>,
    report: Report,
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
            Rule::promise("invariants", "The invariants hold after each command."),
            Rule::promise("same-log", "All replicas apply the same requests in the same order."),
            Rule::promise("applied-once", "Neither a retry nor a restart repeats a command."),
            Rule::promise(
                "deterministic",
                "All replicas have the same output and state after each command.",
            ),
            Rule::promise("restores", "A snapshot restores the state from which it was taken."),
            Rule::promise("linearizable", "Outputs and reads fit the order of real time."),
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
        knobs: &[REQUESTS, USES_SESSIONS],
        operations: &[],
        nodes: Nodes { min: 4, default: 4, max: 4 },
        fault_model: FaultModel {
            length_us: ROUND_US,
            requests: ROUND_REQUESTS,
            ..FaultModel::CRASHES
        },
        examples: &[],
    };

    fn new(setup: &Setup) -> Self {
        let reference = M::default();
        Self {
            seed: setup.seed,
            clients: RefCell::new(Clients::new(setup)),
            requests: BTreeMap::new(),
            without_effect: BTreeSet::new(),
            first_state: state_of(&reference),
            reference,
            log: BTreeMap::new(),
            first_indexes: BTreeMap::new(),
            report: Report::default(),
        }
    }

    fn disk(&self, node: NodeId) -> Disks<M> {
        Disks::new(node, self.seed)
    }

    fn process(&self, node: NodeId, _: &Disks<M>) -> Server<M> {
        Server::new(node)
    }

    fn script(setup: &Setup, rng: &mut Rng) -> Script {
        clients::script::<Self>(setup, rng)
    }

    fn random_request(setup: &Setup, rng: &mut Rng, _: u64) -> Action {
        clients::random_request(setup, rng)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Call> {
        Some(self.clients.borrow_mut().call::<M>(op, args))
    }

    fn recovery(_: &Setup) -> Duration {
        30 * ELECTION_TIMEOUT
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        let Some(step) = seen.stepped else { return };
        if let Input::Request { id, request } = step.input {
            let after = self.last_before(u64::MAX);
            self.requests.insert(*id, Invoked { call: request.clone(), after, index: None });
        }
        for effect in step.effects {
            match effect {
                Effect::Decide(output) => self.on_notification(step.node, output, verdict),
                Effect::Reply { id, output } => self.on_reply(*id, output, verdict),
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

    fn view(&self, _: NodeId, server: Option<&Server<M>>, _: &Disks<M>) -> View {
        let Some(status) = server.and_then(Server::status) else { return View::default() };
        let leader = status.leader.map_or("unknown".to_owned(), |id| format!("n{}", id - 1));
        View::default().with("term", status.term).with("leader", leader)
    }
}

impl<M: Workload> Rules<M> {
    pub(crate) fn log(&self) -> &BTreeMap<u64, Applied> {
        &self.log
    }

    pub(crate) fn add_to(&self, report: &mut Report) {
        report.commands += self.log.len();
        report.longest_run = report.longest_run.max(self.log.len());
        report.retries += self.report.retries;
        report.reads += self.report.reads;
        report.restores += self.report.restores;
        report.changes += self.report.changes;
    }

    /// The index of the last command before this index, or 0.
    fn last_before(&self, index: u64) -> u64 {
        self.log.range(..index).next_back().map_or(0, |(&last, _)| last)
    }

    fn state_at(&self, index: u64) -> &String {
        self.log.range(..=index).next_back().map_or(&self.first_state, |(_, last)| &last.state)
    }

    fn on_notification(&mut self, node: NodeId, notification: &Output, verdict: &mut Verdict) {
        match notification {
            &Output::Applied { id, index, previous, ref applied } => {
                verdict.require("applied-once", previous < index, || {
                    format!("{node} {notification} after index {previous}")
                });
                if index > self.last_before(u64::MAX) {
                    self.extend_log(id, index, applied, verdict);
                }
                let is_next =
                    self.requests[&id].index == Some(index) && self.last_before(index) <= previous;
                verdict.require("same-log", is_next, || {
                    format!("{node} {notification} after index {previous}")
                });
                if let Some(expected) = self.log.get(&index) {
                    verdict.require("deterministic", applied == expected, || {
                        format!("{node} {applied}, but a copy without faults {expected}. If `apply` is deterministic, a snapshot lacks a field")
                    });
                }
            }
            Output::Restored(StateAt { index, state }) => {
                self.report.restores += usize::from(self.last_before(index + 1) > 0);
                let expected = self.state_at(*index);
                verdict.require("restores", state == expected, || {
                    format!("{node} {notification}, but it was {expected}")
                });
            }
            Output::FoundOnDisk(StateAt { index, state }) => {
                let expected = self.state_at(*index);
                verdict.require("applied-once", state == expected, || {
                    format!(
                        "{node} {notification}, but that index had {expected}. So it would apply a command twice, or skip one: store \
                         the index and the changes atomically"
                    )
                });
            }
            _ => verdict.require("no-error", false, || format!("{node} {notification}")),
        }
    }

    /// A first replica has applied this command.
    fn extend_log(&mut self, id: RequestId, index: u64, seen: &Applied, verdict: &mut Verdict) {
        verdict.require("no-effect", !self.without_effect.contains(&id), || {
            format!("a replica applies {id}")
        });
        let applied = match apply(&mut self.reference, index, &seen.command) {
            Ok(applied) => applied,
            Err(error) => return verdict.require("no-error", false, || error.to_string()),
        };
        let before = self.state_at(index).clone();
        let request = self.requests.get_mut(&id).expect("a client has sent the request");
        let is_copy = request.index.replace(index).is_some();
        let seed = request.call.seed.expect("only commands are applied");
        let first = *self.first_indexes.entry(seed).or_insert(index);
        // Only the retry of a client without a session may reach the state machine.
        let is_ignored = !is_copy
            && matches!(request.call.request, Request::Propose(_))
            && applied.state == before;
        verdict.require("applied-once", first == index || is_ignored, || {
            format!(
                "{} is applied at index {first} and again at {index}, which takes the state from {before} to {}",
                applied.text, applied.state
            )
        });
        if let Err(what) = self.reference.invariants() {
            verdict.require("invariants", false, || {
                format!("{what}. A replica with the state {before} {applied}")
            });
        }
        self.log.insert(index, applied);
    }

    fn on_reply(&mut self, id: RequestId, reply: &Output, verdict: &mut Verdict) {
        let Invoked { call, after, index } = &self.requests[&id];
        let first = call.seed.and_then(|seed| self.first_indexes.get(&seed).copied());
        let is_right = match reply {
            Output::Returned(output) => {
                if let Request::ProposeOnce(command, _) = call.request {
                    self.clients.get_mut().on_idle(command.session);
                }
                self.report.retries += usize::from(*index != first);
                index.or(first).is_some_and(|index| self.log[&index].output == *output)
            }
            Output::AppliedBefore => first.is_some() && index.is_none(),
            Output::Read(StateAt { index, state }) => {
                self.report.reads += 1;
                state == self.state_at(*index)
                    && (index >= after || call.request == Request::ReadLocal)
            }
            Output::NoEffect(_) => {
                self.without_effect.insert(id);
                return verdict
                    .require("no-effect", index.is_none(), || format!("{id} was applied before"));
            }
            Output::Session(session) => return self.clients.get_mut().on_idle(*session),
            Output::Done => {
                self.report.changes += 1;
                return;
            }
            _ => return,
        };
        verdict.require("linearizable", is_right, || {
            format!("{id} ({call}) began after index {after}, and returns {reply}")
        });
    }
}
