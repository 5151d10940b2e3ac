//! Draws the requests and the faults of a run, and plays its clients.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use driver::core::Request;
use driver::{CommandId, Encoding as _};
use lab_engine::facade::TRACED_EVENTS_MAX;
use lab_engine::process::NodeId;
use lab_engine::protocol::{Knob, Protocol, Setup};
use lab_engine::script::{Act, Action, Script, When};
use lab_engine::swarm;

use crate::process::INITIAL_MEMBERS;
use crate::{Rng, Workload};

pub(crate) const REQUESTS: Knob = Knob {
    name: "requests",
    description: "The length of a run.",
    default: 300,
    min: 1,
    max: 3_000,
};
pub(crate) const USES_SESSIONS: Knob = Knob {
    name: "sessions",
    description: "1 if retries use sessions.",
    default: 1,
    min: 0,
    max: 1,
};

/// A run consists of rounds, each with its own kinds of faults.
pub(crate) const ROUND_REQUESTS: u64 = 100;
pub(crate) const ROUND_US: u64 = 2_000_000;

fn rounds(setup: &Setup) -> u64 {
    setup.knob(REQUESTS.name).div_ceil(ROUND_REQUESTS)
}

pub(crate) fn script<P: Protocol>(setup: &Setup, rng: &mut Rng) -> Script {
    let mut script = round::<P>(setup, rng);
    for _ in 1..rounds(setup) {
        // Only the last round may leave replicas down and links cut.
        let mut earlier = round::<P>(setup, rng);
        while earlier.calm_from_us.is_none() {
            earlier = round::<P>(setup, rng);
        }
        script = join(earlier, script);
    }
    script.end.events = TRACED_EVENTS_MAX;
    script
}

/// Whether the client of the command with this seed misses its response.
fn is_retried(seed: u64) -> bool {
    seed.is_multiple_of(3)
}

fn round<P: Protocol>(setup: &Setup, rng: &mut Rng) -> Script {
    let mut script = swarm::script::<P>(setup, rng);
    if rng.coin() {
        swarm::add_leader_changes::<P>(&mut script, setup, rng);
    }
    for act in script.acts.clone() {
        if let Act { when: When::Us(us), what: Action::Client { op, args, .. } } = act
            && op == "propose"
            && is_retried(args[0])
        {
            let delay_us = ROUND_US >> rng.within(1, 10);
            let what = Action::Client { node: NodeId(rng.index(setup.n)), op, args };
            script.acts.push(Act { when: When::Us(ROUND_US.min(us + delay_us)), what });
        }
    }
    script
}

fn join(mut first: Script, mut rest: Script) -> Script {
    first.acts.push(Act { when: When::Us(ROUND_US), what: Action::Network(rest.network) });
    for act in &mut rest.acts {
        if let When::Us(us) = &mut act.when {
            *us += ROUND_US;
        }
    }
    first.acts.append(&mut rest.acts);
    first.end.at_us = rest.end.at_us + ROUND_US;
    first.calm_from_us = rest.calm_from_us.map(|us| us + ROUND_US);
    first
}

pub(crate) fn random_request(setup: &Setup, rng: &mut Rng) -> Action {
    let (op, args) = match rng.below(200) {
        0..6 => ("add", vec![INITIAL_MEMBERS]),
        6..10 => ("promote", vec![INITIAL_MEMBERS]),
        // A long run must keep some members.
        10 if rng.below(rounds(setup)) == 0 => ("remove", vec![rng.below(INITIAL_MEMBERS + 1)]),
        10..13 => ("lead", vec![rng.below(INITIAL_MEMBERS + 1)]),
        13..28 => ("open", Vec::new()),
        28..34 => ("read-local", Vec::new()),
        34..70 => ("read", Vec::new()),
        _ => ("propose", vec![rng.draw()]),
    };
    Action::Client { node: NodeId(rng.index(setup.n)), op: op.to_owned(), args }
}

/// A script has only the seed of a command. Replaces it by the command in the text of its event.
pub(crate) fn with_command<M: Workload>(text: &str) -> Option<String> {
    let (before, rest) = text.split_once("propose(")?;
    let (seed, after) = rest.split_once(')')?;
    let command = M::command(&mut Rng::new(seed.parse().ok()?));
    Some(format!("{before}{command:?}{after}"))
}

/// A request of a client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Call {
    pub(crate) request: Request,
    /// The seed from which a command was drawn. Its retries have the same one.
    pub(crate) seed: Option<u64>,
    text: String,
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[derive(Default)]
pub(crate) struct Clients {
    uses_sessions: bool,
    /// The first attempt of each command, by its seed.
    sent: BTreeMap<u64, Call>,
    idle_sessions: VecDeque<u64>,
}

impl Clients {
    pub(crate) fn new(setup: &Setup) -> Self {
        Self { uses_sessions: setup.knob(USES_SESSIONS.name) == 1, ..Self::default() }
    }

    pub(crate) fn call<M: Workload>(&mut self, op: &str, args: &[u64]) -> Call {
        let (request, text) = match (op, args) {
            ("propose", &[seed]) => return self.propose::<M>(seed),
            ("add", [node]) => {
                (Request::AddLearner(node + 1, format!("n{node}")), format!("add n{node}"))
            }
            ("promote", [node]) => (Request::Promote(node + 1), format!("promote n{node}")),
            ("remove", [node]) => (Request::Remove(node + 1), format!("remove n{node}")),
            ("lead", [node]) => {
                (Request::TransferLeadership(node + 1), format!("make n{node} the leader"))
            }
            ("open", _) if self.uses_sessions => {
                (Request::OpenSession, "open a session".to_owned())
            }
            ("read-local", _) => (Request::ReadLocal, "read locally".to_owned()),
            _ => (Request::Read, "read".to_owned()),
        };
        Call { request, seed: None, text }
    }

    fn propose<M: Workload>(&mut self, seed: u64) -> Call {
        if let Some(first) = self.sent.get(&seed) {
            if self.uses_sessions && matches!(first.request, Request::Propose(_)) {
                let text =
                    "a read instead, because a client without a session must not retry".to_owned();
                return Call { request: Request::Read, seed: None, text };
            }
            return Call { text: format!("{first} again"), ..first.clone() };
        }
        let command = M::command(&mut Rng::new(seed));
        let bytes = M::Encoding::encode(&command).expect("the command can be encoded");
        let serial = self.sent.len() as u64;
        let session = if is_retried(seed) { self.idle_sessions.pop_front() } else { None };
        let (request, text) = match session {
            Some(session) => (
                Request::ProposeOnce(CommandId { session, serial }, bytes),
                format!("{command:?} in session {session:x}"),
            ),
            None => (Request::Propose(bytes), format!("{command:?}")),
        };
        self.sent.entry(seed).or_insert(Call { request, seed: Some(seed), text }).clone()
    }

    pub(crate) fn on_idle(&mut self, session: u64) {
        if !self.idle_sessions.contains(&session) {
            self.idle_sessions.push_back(session);
        }
    }
}
