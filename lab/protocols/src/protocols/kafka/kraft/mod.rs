//! KRaft: a Raft in which followers pull (KIP-595, *A Raft Protocol for the Metadata Quorum*, 2020).
//!
#![doc = include_str!("essay.md")]

mod examples;
mod leader;
mod process;
mod rules;
mod voter;

pub use process::{Disk, Message, Output, Timer};
pub use voter::Voter;

use std::rc::Rc;
use std::time::Duration;

use crate::process::NodeId;
use crate::protocol::{
    About, Acknowledged, Example, FaultModel, Knob, Node, Nodes, Operation, Protocol, Rule, Seen,
    Setup, Variant, Verdict,
};
use crate::protocols::kafka::Content;
use crate::rng::Rng;
use crate::script::Script;
use crate::swarm;
use crate::view::View;
use process::Settings;
use rules::Memory;

/// The observer of a run.
#[derive(Debug)]
pub struct KRaft {
    settings: Rc<Settings>,
    memory: Memory,
}

const RULES: &[Rule] = &[
    Rule::mechanism("election-safety", "At most one leader can be elected in a given epoch."),
    Rule::mechanism(
        "leader-append-only",
        "A leader never overwrites or deletes records in its log; it only appends new ones.",
    ),
    Rule::mechanism(
        "log-matching",
        "If two logs contain a record with the same offset and epoch, then the logs are identical in all \
               records up through the given offset.",
    ),
    Rule::promise(
        "leader-completeness",
        "If a record is committed in a given epoch, then it will be present in the logs of the leaders for all \
               higher-numbered epochs.",
    ),
    Rule::promise(
        "state-machine-safety",
        "If a voter has applied a record at a given offset to its state machine, no other will ever apply a \
               different one for the same offset.",
    ),
    Rule::mechanism("one-vote", "Each voter votes for at most one candidate in a given epoch."),
    Rule::mechanism(
        "durable-before-sent",
        "A voter sends votes, requests for votes and fetches only after their content is on its \
         disk.",
    ),
    Rule::mechanism(
        "commit-own-epoch",
        "The high watermark advances only to records of the leader's own epoch.",
    ),
    Rule::mechanism(
        "commit-is-backed",
        "All records below a leader's high watermark are on the disks of a majority of the voters.",
    ),
    Rule::promise(
        "acknowledged-survives",
        "A record that was acknowledged to a client is in the log of every later leader.",
    ),
    Rule::eventual(
        "ends-when-calm",
        "When all faults have been repaired, there is a leader, and all voters have applied its \
         whole log.",
    ),
];

const VARIANTS: &[Variant] = &[
    Variant {
        with: &[("fetch_max", 1)],
        n: Some(5),
        ..Variant::new(
            "count-old-epochs",
            "A leader commits records of earlier epochs by counting replicas (Raft §5.4.2, figure \
             8).",
            5_000,
        )
    },
    Variant::new("forget-vote", "A voter does not store its vote in quorum-state.", 100),
    Variant::new("vote-twice", "A voter votes for every candidate of an epoch.", 1_000),
    Variant::new(
        "vote-without-log-check",
        "Voters vote without comparing the ends of the logs.",
        1_000,
    ),
    Variant::new(
        "keep-diverging",
        "A follower does not truncate its log when it diverges from the leader's, and appends the \
         new records to it.",
        5_000,
    ),
    Variant::new(
        "believe-late-answers",
        "A follower uses every response with a diverging epoch, even a late one.",
        10_000,
    ),
    Variant::new(
        "count-connected",
        "A leader commits its whole log while a majority is connected.",
        100,
    ),
    Variant {
        with: &[("fetch_timeout_ms", 50), ("election_timeout_ms", 20)],
        ..Variant::new(
            "count-older-fetches",
            "A leader counts fetches of an earlier epoch, although their offsets may refer to a \
             different log.",
            2_000,
        )
    },
    Variant::new(
        "lead-into-next-epoch",
        "A leader that learns about a later epoch continues to lead in that epoch.",
        1_000,
    ),
    Variant::new(
        "begin-at-watermark",
        "A new leader deletes all records that it does not know to be committed.",
        1_000,
    ),
    Variant {
        n: Some(5),
        ..Variant::new(
            "apply-at-fetch",
            "A follower applies records as soon as it has fetched them, whatever the high \
             watermark is.",
            5_000,
        )
    },
    Variant::new(
        "answer-at-append",
        "A leader acknowledges a record when it is in its own log.",
        1_000,
    ),
];

const KNOBS: &[Knob] = &[
    Knob {
        name: "fetch_timeout_ms",
        description: "After how many milliseconds without a response a follower starts an \
                      election, and after how many without fetches from a majority a leader \
                      resigns: quorum.fetch.timeout.ms.",
        default: 120,
        min: 50,
        max: 60_000,
    },
    Knob {
        name: "election_timeout_ms",
        description: "The minimum time in milliseconds that a candidate waits for votes. The \
                      actual time is random and at most twice as long: quorum.election.timeout.ms.",
        default: 60,
        min: 10,
        max: 60_000,
    },
    Knob {
        name: "fetch_max",
        description: "The maximum number of records in a response to a fetch.",
        default: 1_000,
        min: 1,
        max: 1_000,
    },
];

impl Protocol for KRaft {
    type Process = Voter;

    const ABOUT: About = About {
        name: "kraft",
        title: "KRaft: Raft by pulling",
        paper: "KIP-595: A Raft Protocol for the Metadata Quorum, Apache Kafka, 2020",
        essay: include_str!("essay.md"),
        rules: RULES,
        variants: VARIANTS,
        knobs: KNOBS,
        operations: &[Operation {
            name: "write",
            args: &["value"],
            description: "Appends a value. The leader responds when it is committed.",
        }],
        nodes: Nodes { min: 1, default: 3, max: 9 },
        fault_model: FaultModel { requests: 20, ..FaultModel::CRASHES },
        examples: EXAMPLES,
    };

    fn new(setup: &Setup) -> Self {
        Self { settings: Rc::new(Settings::of(setup)), memory: Memory::default() }
    }

    fn disk(&self, _node: NodeId) -> Disk {
        Disk::default()
    }

    fn process(&self, node: NodeId, disk: &Disk) -> Voter {
        Voter::new(Rc::clone(&self.settings), node, disk)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<u64> {
        match (op, args) {
            ("write", &[value]) => Some(value),
            _ => None,
        }
    }

    /// The voters notice that the leader is gone, several elections can fail, and followers fetch what they missed.
    fn recovery(setup: &Setup) -> Duration {
        let [fetch, election] = ["fetch_timeout_ms", "election_timeout_ms"]
            .map(|it| Duration::from_millis(setup.knob(it)));
        10 * fetch + 30 * election + Duration::from_secs(1)
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        self.memory.check(seen, verdict);
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        rules::at_end(seen, verdict);
    }

    /// A traitor votes for every candidate, and sends different values to every other voter.
    fn forge(&self, _: NodeId, to: NodeId, message: &Message, _choice: u64) -> Vec<Message> {
        let mut lie = message.clone();
        match &mut lie {
            Message::Voted { granted, .. } => *granted = true,
            Message::Records { records, .. } if to.0 % 2 == 1 => {
                for record in records {
                    if let Content::Value(value) = &mut record.content {
                        *value += 1_000;
                    }
                }
            }
            _ => {}
        }
        vec![lie]
    }

    /// Counts acknowledged records that the next leader would lose. The voters continue from the log whose last
    /// record has the latest epoch, and among those from the longest one.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], nodes: &[Node<Self>]) -> Option<u64> {
        let disks = nodes.iter().filter(|node| !node.traitor).map(|node| &node.disk);
        let newest = disks.max_by_key(|disk| (disk.log.last_epoch(), disk.log.end()))?;
        let lost = acknowledged.iter().filter(|response| match response.output {
            Output::Acknowledged { offset, record } => newest.log.get(offset) != Some(record),
            _ => false,
        });
        Some(lost.count() as u64)
    }

    fn view(&self, _node: NodeId, process: Option<&Voter>, disk: &Disk) -> View {
        let view = process.map(Voter::view).unwrap_or_default();
        let high_watermark = process.map_or(0, Voter::high_watermark);
        let log = process.map_or(&disk.log, Voter::log).cells(high_watermark, &disk.log);
        View { term: format!("epoch {}", disk.epoch), log, ..view }
    }

    fn script(setup: &Setup, rng: &mut Rng) -> Script {
        swarm::script_with_leaders::<Self>(setup, rng)
    }
}

const EXAMPLES: &[Example] = &[
    Example {
        name: "pulled",
        description: "A fetch request waits at the leader. So a record is committed one round trip \
                      after it was appended, as fast as with a leader that pushes. The followers \
                      learn this half a round trip later.",
        run: examples::pulled,
    },
    Example {
        name: "diverging",
        description: "A leader that was cut off comes back with records that no other voter has. \
                      The response to its first fetch contains the offset at which its log \
                      diverges from the new leader's, and it truncates its log.",
        run: examples::diverging,
    },
    Example {
        name: "resigns",
        description: "A leader resigns because a majority has stopped fetching. This is the only \
                      way in which it can notice that its followers are gone.",
        run: examples::resigns,
    },
    Example {
        name: "figure-8",
        description: "A record of epoch 1 is on a majority, but is then replaced. With \
                      `count-old-epochs`, it had already been committed.",
        run: examples::figure_8,
    },
];
