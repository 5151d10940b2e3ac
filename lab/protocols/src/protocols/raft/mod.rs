//! Raft (D. Ongaro and J. Ousterhout, *In Search of an Understandable Consensus Algorithm*, 2014), as this store runs
//! it.
//!
#![doc = include_str!("essay.md")]
//!
//! # Broken variants
//!
//! The lab compiles the store's crate `raft` with the feature `broken`, which turns comments that describe known mistakes into code (see
//! the crate `broken`). It behaves like the store's Raft until a run activates one of the mistakes. A release of the store is built without them.

mod adapter;
pub(crate) mod bank;
mod examples;
mod observer;
mod rules;
mod words;

use std::time::Duration;

use crate::facade::{Detail, Outcome, Run, RunError, Subject, TypedSubject};
use crate::protocol::{
    About, Clients, Example, FaultModel, Knob, Nodes, Operation, Rule, Setup, Variant,
};

/// For each variant, the name of the comment in the sources of `raft` that describes the mistake.
const MISTAKES: &[(&str, &str)] = &[
    ("commit-old-term", "CommitsEarlierTerm"),
    ("commit-without-quorum", "CommitsMiddleOfSorted"),
    ("ack-before-durable", "AcknowledgesBeforeSync"),
    ("forget-vote", "StoresTermWithoutVote"),
    ("vote-by-length", "ComparesLogLengthOnly"),
    ("count-refusals", "CountsRefusalAsVote"),
    ("lead-into-next-term", "KeepsLeadingInHigherTerm"),
    ("change-too-soon", "ChangesMembershipBeforeFirstCommit"),
    ("read-before-own-term", "ReadsBeforeFirstCommit"),
];

/// Raft, as this store runs it. A run can have at most one variant.
#[derive(Debug)]
pub struct Raft;

impl Raft {
    const CORRECT: TypedSubject<observer::Observer> = TypedSubject::new();
}

impl Subject for Raft {
    fn about(&self) -> &'static About {
        Self::CORRECT.about()
    }

    fn setup(&self, setup: &Setup) -> Result<Setup, RunError> {
        if setup.variants.len() > 1 {
            return Err(RunError::TooMuch("mistakes: Raft takes one at a time"));
        }
        Self::CORRECT.setup(setup)
    }

    fn clients(&self, setup: &Setup) -> Clients {
        Self::CORRECT.clients(setup)
    }

    fn processes(&self, setup: &Setup) -> usize {
        Self::CORRECT.processes(setup)
    }

    fn recovery(&self, setup: &Setup) -> Duration {
        Self::CORRECT.recovery(setup)
    }

    fn generate(&self, setup: &Setup) -> Result<Run, RunError> {
        Self::CORRECT.generate(&self.setup(setup)?)
    }

    fn run(&self, run: &Run, detail: Detail) -> Result<Outcome, RunError> {
        self.setup(&run.setup)?;
        let mistake = MISTAKES.iter().find(|(variant, _)| run.setup.has_variant(variant));
        let _active = broken::activate(mistake.map(|&(_, name)| name));
        Self::CORRECT.run(run, detail)
    }
}

const ABOUT: About = About {
    name: "raft",
    title: "Raft, as this store runs it",
    paper: "D. Ongaro and J. Ousterhout, In Search of an Understandable Consensus Algorithm, USENIX ATC 2014",
    essay: include_str!("essay.md"),
    rules: RULES,
    variants: VARIANTS,
    knobs: KNOBS,
    operations: OPERATIONS,
    nodes: Nodes { min: 1, default: 3, max: 9 },
    fault_model: FaultModel { length_us: 2_000_000, requests: 30, ..FaultModel::CRASHES },
    examples: EXAMPLES,
};

const RULES: &[Rule] = &[
    Rule::mechanism("election-safety", "At most one leader can be elected in a given term."),
    Rule::mechanism(
        "leader-append-only",
        "A leader never overwrites or deletes entries in its log; it only appends new entries.",
    ),
    Rule::mechanism(
        "log-matching",
        "If two logs contain an entry with the same index and term, then the logs are identical in all \
         entries up through the given index.",
    ),
    Rule::promise(
        "leader-completeness",
        "If a log entry is committed in a given term, then that entry will be present in the logs of \
         the leaders for all higher-numbered terms.",
    ),
    Rule::promise(
        "state-machine-safety",
        "If a server has applied a log entry at a given index to its state machine, no other server \
         will ever apply a different log entry for the same index.",
    ),
    Rule::mechanism("one-vote", "Each server will vote for at most one candidate in a given term."),
    Rule::mechanism(
        "durable-before-sent",
        "A server writes its votes and new entries to stable storage before it sends a vote, a request for votes or an \
         acknowledgement.",
    ),
    Rule::mechanism(
        "commit-own-term",
        "Only log entries from the leader's current term are committed by counting replicas.",
    ),
    Rule::promise(
        "commit-is-final",
        "Once an entry is committed, no other entry is ever committed at the same index.",
    ),
    Rule::mechanism(
        "commit-is-backed",
        "A committed entry is on the disks of a majority of the voters.",
    ),
    Rule::mechanism(
        "one-change",
        "A log has at most one membership change that its server does not know to be committed.",
    ),
    Rule::promise(
        "fresh-reads",
        "A read returns everything that was committed before the client sent the request.",
    ),
    Rule::mechanism(
        "no-evidence",
        "No server finds evidence that safety was violated, such as two leaders in one term. A server that does stops.",
    ),
    Rule::eventual(
        "ends-when-calm",
        "After the last fault, the cluster elects a leader, and every server applies every committed entry.",
    ),
];

const fn with(
    name: &'static str,
    description: &'static str,
    seeds_max: u64,
    with: &'static [(&'static str, u64)],
    n: usize,
) -> Variant {
    Variant { name, description, seeds_max, with, n: Some(n) }
}

/// Raft as in the paper: no pre-vote, no check-quorum, and one entry per message. Leaders change more often than with
/// the store's settings.
const PLAIN: &[(&str, u64)] =
    &[("pre_vote", 0), ("check_quorum", 0), ("one_by_one", 1), ("write_us", 2_000), ("changes", 0)];

const VARIANTS: &[Variant] = &[
    with(
        "commit-old-term",
        "A leader commits entries of earlier terms by counting replicas (§5.4.2, figure 8).",
        10_000,
        PLAIN,
        5,
    ),
    with(
        "commit-without-quorum",
        "A leader with an even number of voters commits an entry as soon as half of them have it. This loses entries \
         when the membership changes.",
        100,
        &[
            ("initial_members", 3),
            ("changes", 60),
            ("pre_vote", 0),
            ("check_quorum", 0),
            ("one_by_one", 1),
            ("write_us", 2_000),
        ],
        4,
    ),
    Variant::new(
        "ack-before-durable",
        "A follower acknowledges entries before they are on its disk.",
        1_000,
    ),
    Variant::new(
        "forget-vote",
        "A server writes currentTerm to its disk, but not votedFor. After a restart it can vote again in the same \
         term.",
        1_000,
    ),
    with(
        "vote-by-length",
        "A voter compares only the lengths of the logs, and not the terms of their last entries (§5.4.1).",
        2_000,
        PLAIN,
        5,
    ),
    Variant::new("count-refusals", "A candidate counts refused votes as granted votes.", 1_000),
    Variant::new(
        "lead-into-next-term",
        "A leader that receives a message with a higher term adopts the term and remains leader, instead of stepping \
         down.",
        2_000,
    ),
    with(
        "change-too-soon",
        "A new leader proposes a membership change before an entry of its own term is committed. The example \
         change-too-soon shows the consequences, which are too rare for random faults: searches end at an internal rule.",
        5_000,
        &[("changes", 60), ("write_us", 5_000)],
        5,
    ),
    Variant::new(
        "read-before-own-term",
        "A leader answers reads before it has committed an entry of its own term (§8).",
        2_000,
    ),
    Variant::new(
        "local-reads",
        "Each server answers reads from its own state, which may lag.",
        200,
    ),
    Variant::new(
        "unconfirmed-reads",
        "A leader answers reads without asking a majority whether it still leads (§8).",
        2_000,
    ),
];

const fn switch(name: &'static str, description: &'static str, default: u64) -> Knob {
    Knob { name, description, default, min: 0, max: 1 }
}

const KNOBS: &[Knob] = &[
    Knob {
        name: "initial_members",
        description: "The number of servers that the cluster begins with, counted from n0. The others can be added \
                      later. 0: all.",
        default: 0,
        min: 0,
        max: 9,
    },
    Knob {
        name: "write_us",
        description: "The duration of a write to disk, in us.",
        default: 300,
        min: 0,
        max: 100_000,
    },
    Knob {
        name: "election_ms",
        description: "The minimum election timeout, in ms. A leader sends five heartbeats in this \
                      time.",
        default: 100,
        min: 10,
        max: 10_000,
    },
    switch(
        "random_timers",
        "1: an election timeout is random, between election_ms and twice as long. 0: it is always election_ms, so votes \
         can split again and again (§5.2).",
        1,
    ),
    switch(
        "pre_vote",
        "1: before a server starts an election, it asks the others whether they would vote for it.",
        1,
    ),
    switch(
        "check_quorum",
        "1: a leader steps down if it does not hear from a majority, and a server that hears from a leader does not \
         vote.",
        1,
    ),
    switch(
        "one_by_one",
        "1: an AppendEntries carries at most one entry, and the leader waits for the response before it sends the \
         next.",
        0,
    ),
    Knob {
        name: "changes",
        description: "How many percent of the generated requests change the membership.",
        default: 6,
        min: 0,
        max: 80,
    },
];

const OPERATIONS: &[Operation] = &[
    Operation {
        name: "write",
        args: &["value"],
        description: "Appends a value to the log. The client gets its response when the leader has applied the entry.",
    },
    Operation {
        name: "read",
        args: &[],
        description: "A linearizable read. The response names the last entry that the read \
                      includes.",
    },
    Operation {
        name: "add",
        args: &["place"],
        description: "Adds a server to the cluster (0 is n0).",
    },
    Operation {
        name: "remove",
        args: &["place"],
        description: "Removes a server from the cluster (0 is n0).",
    },
    Operation {
        name: "transfer",
        args: &["place"],
        description: "Transfers leadership to a server (0 is n0).",
    },
];

const EXAMPLES: &[Example] = &[
    Example {
        name: "election",
        description: "n0 leads, and crashes. The others receive no heartbeats, so the first of them whose election \
                      timeout expires asks for votes. It becomes leader in the next term, and its log has everything \
                      that was committed. When n0 restarts, it becomes a follower.",
        run: examples::election,
    },
    Example {
        name: "replication",
        description: "n2 is disconnected. n0 and n1 are a majority and continue: an entry is committed as soon as both \
                      have it. When n2 is connected again, the leader sends it the entries that it missed.",
        run: examples::replication,
    },
    Example {
        name: "figure-8",
        description: "A majority has an entry of term 2, and a later leader overwrites it nevertheless. That is \
                      allowed, because the entry was never committed. With the mistake commit-old-term, it was.",
        run: examples::figure_8,
    },
    Example {
        name: "change-too-soon",
        description: "A new leader refuses to change the membership, because a change of the previous leader is still \
                      in progress. With the mistake change-too-soon it does not refuse. Then there are two majorities \
                      that have no server in common, and they make different decisions.",
        run: examples::change_too_soon,
    },
];
