//! In-sync replicas: how Kafka replicates a partition (J. Kreps, N. Narkhede, J. Rao, *Kafka: a Distributed Messaging
//! System for Log Processing*, 2011; Kafka's replication since version 0.8; KIP-101, KIP-279, KIP-497).
//!
#![doc = include_str!("essay.md")]

mod broker;
mod controller;
mod examples;
mod follower;
mod leader;
mod process;
mod rules;

pub use broker::Broker;
pub use controller::Controller;
pub use process::{Disk, Message, Output, Partition, Request, Server, Timer};

use std::rc::Rc;
use std::time::Duration;

use crate::process::NodeId;
use crate::protocol::{
    About, Acknowledged, Example, FaultModel, Knob, Node, Nodes, Operation, Protocol, Rule, Seen,
    Setup, Variant, Verdict,
};
use crate::protocols::kafka::Log;
use crate::rng::Rng;
use crate::script::{Action, Script};
use crate::swarm;
use crate::view::View;
use process::Settings;
use rules::Memory;

/// The observer of a run.
#[derive(Debug)]
pub struct Isr {
    settings: Rc<Settings>,
    memory: Memory,
}

const RULES: &[Rule] = &[
    Rule::mechanism("one-leader-an-epoch", "No two brokers lead the same leader epoch."),
    Rule::promise(
        "committed-once",
        "All logs are equal below the high watermark: consumers never read two different records \
         at one offset.",
    ),
    Rule::mechanism(
        "isr-has-committed",
        "Every in-sync replica has all committed records, because it may become the leader.",
    ),
    Rule::promise(
        "acknowledged-survives",
        "A record that was acknowledged with acks=all is in the log of every later leader, as long \
         as one in-sync replica survives.",
    ),
    Rule::mechanism(
        "one-lineage",
        "If two logs have the same record at the same offset, all earlier records are equal as \
         well.",
    ),
    Rule::promise(
        "min-insync",
        "An acknowledged record is in the logs of at least `min_insync` replicas.",
    ),
    Rule::promise(
        "watermark-forward",
        "The latest offset that leaders report to clients never decreases (KIP-207).",
    ),
    Rule::eventual(
        "ends-when-calm",
        "When all faults have been repaired, there is a leader, all replicas are in sync, and \
         consumers can read all records.",
    ),
];

const VARIANTS: &[Variant] = &[
    Variant::new(
        "truncate-by-high-watermark",
        "A broker that becomes a follower truncates its log to its own high watermark, as in Kafka \
         before KIP-101.",
        1_000,
    ),
    Variant::new(
        "truncate-once",
        "A follower truncates its log to the offset that the leader returns, whatever epoch this \
         offset belongs to. This is KIP-101 without KIP-279.",
        10_000,
    ),
    Variant::new(
        "believe-late-answers",
        "A broker uses the response to a request that it sent before a restart, and truncates its \
         log to an outdated offset. Records are lost only if it becomes the next leader. Searches \
         therefore find only a broken internal rule.",
        10_000,
    ),
    Variant::new(
        "unclean-election",
        "If no in-sync replica is alive, another one becomes the leader: \
         unclean.leader.election.enable.",
        1_000,
    ),
    Variant::new(
        "power-failure",
        "A crash loses all records that were not flushed. Kafka acknowledges records that are only \
         in its page cache.",
        1_000,
    ),
    Variant::new("epoch-not-raised", "A new leader uses the epoch of the previous leader.", 1_000),
    Variant::new(
        "any-partition-epoch",
        "The controller accepts changes of the ISR that refer to an old state of the partition.",
        10_000,
    ),
    Variant::new(
        "expand-by-lagging-watermark",
        "A follower is added to the ISR when it has reached the leader's high watermark, which may \
         be lower than the beginning of the leader's epoch. Records are lost only if this follower \
         becomes the next leader. Searches therefore find only a broken internal rule.",
        10_000,
    ),
    Variant::new(
        "expansion-not-counted",
        "The high watermark does not wait for a replica that the controller may already have added \
         to the ISR.",
        10_000,
    ),
    Variant::new(
        "shrink-before-confirmed",
        "The high watermark no longer waits for a replica as soon as the leader has requested its \
         removal from the ISR.",
        1_000,
    ),
    Variant {
        with: &[("session_ms", 50), ("lag_ms", 40)],
        n: Some(4),
        ..Variant::new(
            "fetches-of-any-epoch",
            "A leader accepts fetches from followers that do not know its epoch and may have a \
             different log. Records are lost only if such a follower becomes the next leader. \
             Searches therefore find only a broken internal rule.",
            10_000,
        )
    },
    Variant::new(
        "watermark-by-majority",
        "A record is committed when a majority has it, although the next leader is chosen from the \
         ISR.",
        1_000,
    ),
    Variant::new(
        "answer-at-append",
        "The leader acknowledges a record when it is in its own log: acks=1.",
        1_000,
    ),
    Variant {
        with: &[("min_insync", 2)],
        ..Variant::new(
            "ignore-min-insync",
            "The leader accepts writes even if there are fewer in-sync replicas than `min_insync`.",
            1_000,
        )
    },
    Variant::new(
        "tell-lagging-watermark",
        "A new leader reports its high watermark to clients although it may be one fetch late, as \
         in Kafka before KIP-207.",
        5_000,
    ),
];

const KNOBS: &[Knob] = &[
    Knob {
        name: "min_insync",
        description: "The minimum number of in-sync replicas. If there are fewer, the leader \
                      refuses writes: min.insync.replicas.",
        default: 1,
        min: 1,
        max: 9,
    },
    Knob {
        name: "lag_ms",
        description: "After how many milliseconds without catching up a follower is removed from \
                      the ISR: replica.lag.time.max.ms.",
        default: 80,
        min: 40,
        max: 60_000,
    },
    Knob {
        name: "session_ms",
        description: "After how many milliseconds without a heartbeat the controller fences a \
                      broker.",
        default: 100,
        min: 50,
        max: 60_000,
    },
];

impl Protocol for Isr {
    type Process = Server;

    const ABOUT: About = About {
        name: "isr",
        title: "In-sync replicas",
        paper: "J. Kreps, N. Narkhede and J. Rao, Kafka: a Distributed Messaging System for Log Processing, NetDB 2011; \
                KIP-101, 2016; KIP-279, 2018; KIP-497, 2019",
        essay: include_str!("essay.md"),
        rules: RULES,
        variants: VARIANTS,
        knobs: KNOBS,
        operations: &[
            Operation {
                name: "write",
                args: &["value"],
                description: "Produces a value with acks=all.",
            },
            Operation {
                name: "latest",
                args: &[],
                description: "Requests the latest offset: the end of the records that consumers \
                              can read.",
            },
        ],
        nodes: Nodes { min: 1, default: 3, max: 9 },
        fault_model: FaultModel { requests: 20, ..FaultModel::CRASHES },
        examples: EXAMPLES,
    };

    fn new(setup: &Setup) -> Self {
        let settings = Rc::new(Settings::of(setup));
        let memory = Memory::new(settings.n, settings.min_insync);
        Self { settings, memory }
    }

    /// There is one additional process: the controller.
    fn extra_processes(_setup: &Setup) -> usize {
        1
    }

    fn disk(&self, _node: NodeId) -> Disk {
        let partition = Partition::bootstrap(self.settings.n);
        Disk { broker_epoch: 0, log: Log::default(), high_watermark: 0, partition }
    }

    fn process(&self, node: NodeId, disk: &Disk) -> Server {
        Server::new(Rc::clone(&self.settings), node, disk)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Request> {
        match (op, args) {
            ("write", &[value]) => Some(Request::Produce(value)),
            ("latest", &[]) => Some(Request::Latest),
            _ => None,
        }
    }

    /// The controller fences the brokers that are gone, and the leader removes those that lag. Then they return.
    fn recovery(setup: &Setup) -> Duration {
        let [session, lag] =
            ["session_ms", "lag_ms"].map(|it| Duration::from_millis(setup.knob(it)));
        10 * (session + lag) + Duration::from_secs(1)
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        self.memory.check(seen, verdict);
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        rules::at_end(self.settings.n, seen, verdict);
    }

    /// Counts acknowledged records that are missing in the leader's log. While the partition is offline, a record
    /// counts if any in-sync replica lacks it, because each of them may become the leader.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], nodes: &[Node<Self>]) -> Option<u64> {
        let partition = &nodes.last()?.disk.partition;
        let log = |id: &NodeId| {
            let Node { process, disk, .. } = &nodes[id.0];
            let broker = process.as_ref().and_then(Server::broker);
            broker.map_or(&disk.log, Broker::log)
        };
        let serving: Vec<&Log> = match &partition.leader {
            Some(leader) => vec![log(leader)],
            None => partition.isr.iter().map(log).collect(),
        };
        let lost = acknowledged.iter().filter(|response| match response.output {
            Output::Acknowledged { offset, record } => {
                serving.iter().any(|log| log.get(offset) != Some(record))
            }
            _ => false,
        });
        Some(lost.count() as u64)
    }

    fn view(&self, node: NodeId, process: Option<&Server>, disk: &Disk) -> View {
        if node == self.settings.controller() {
            let controller = match process {
                Some(Server::Controller(controller)) => controller.view(),
                _ => View::default(),
            };
            return View { term: disk.partition.to_string(), ..controller };
        }
        let broker = process.and_then(Server::broker);
        let view = broker.map(Broker::view).unwrap_or_default();
        let log = broker.map_or(&disk.log, Broker::log);
        let high_watermark = broker.map_or(disk.high_watermark, Broker::high_watermark);
        View { log: log.cells(high_watermark, &disk.log), ..view }
    }

    fn script(setup: &Setup, rng: &mut Rng) -> Script {
        swarm::script_with_leaders::<Self>(setup, rng)
    }

    /// Generates mostly writes, and sends them to any broker.
    fn random_request(setup: &Setup, rng: &mut Rng, nth: u64) -> Action {
        let node = NodeId(rng.index(setup.n));
        let latest = rng.chance(200);
        let (op, args) = if latest { ("latest", vec![]) } else { ("write", vec![nth + 1]) };
        Action::Client { node, op: op.to_owned(), args }
    }
}

const EXAMPLES: &[Example] = &[
    Example {
        name: "watermark-is-no-truncation-point",
        description: "KIP-101, scenario 1. A follower has v2 but has not learned that it is \
                      committed. It restarts, and then the leader fails. With \
                      `truncate-by-high-watermark`, the follower has deleted v2 when it becomes \
                      the leader.",
        run: examples::watermark_is_no_truncation_point,
    },
    Example {
        name: "power-failure",
        description: "KIP-101, scenario 2. Both brokers lose power. The one with the shorter log \
                      restarts first and continues with it. With `truncate-by-high-watermark`, the \
                      logs then differ permanently, even below both high watermarks.",
        run: examples::power_failure,
    },
    Example {
        name: "two-fast-failovers",
        description: "KIP-279. The leadership changes to the other broker and back, and each \
                      leader has appended a record that the other one does not have. With \
                      `truncate-once`, the logs keep different records at the same offset.",
        run: examples::two_fast_failovers,
    },
    Example {
        name: "min-insync",
        description: "Two of three brokers are down. The first write is appended but not \
                      acknowledged, and later writes are refused.",
        run: examples::min_insync,
    },
    Example {
        name: "unclean-election",
        description: "The last in-sync replica fails. The partition waits until it restarts. With \
                      `unclean-election`, another replica becomes the leader, and acknowledged \
                      records are lost.",
        run: examples::unclean_election,
    },
    Example {
        name: "slowest-in-sync",
        description: "A response takes as long as the round trip to the farthest in-sync replica. \
                      If that replica fails, it takes until the replica is removed from the ISR.",
        run: examples::slowest_in_sync,
    },
];
