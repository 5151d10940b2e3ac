//! Zab (F. Junqueira, B. Reed, M. Serafini, *Zab: High-performance broadcast for primary-backup systems*, 2011).
//!
#![doc = include_str!("essay.md")]

mod election;
mod examples;
mod leader;
mod link;
mod message;
mod process;
mod rules;
mod settings;

pub use link::{Conn, Frame};
pub use message::{Body, Change, Doing, Message, Notification, Txn, Vote, Zxid};
pub use process::{Disk, Timer, Zab as ZabProcess};

use std::rc::Rc;
use std::time::Duration;

use crate::process::NodeId;
use crate::protocol::{
    About, Acknowledged, Example, FaultModel, Knob, Node, Nodes, Operation, Protocol, Rule, Seen,
    Setup, TooLow, Variant, Verdict,
};
use crate::rng::Rng;
use crate::script::Script;
use crate::swarm;
use crate::view::{Cell, CellState, View};
use rules::Memory;
use settings::Settings;

/// The observer of a run of Zab.
#[derive(Debug)]
pub struct Zab {
    settings: Rc<Settings>,
    memory: Memory,
}

const RULES: &[Rule] = &[
    Rule::promise(
        "integrity",
        "If some process delivers <v, z>, then some process has broadcast <v, z>.",
    ),
    Rule::promise(
        "total-order",
        "If some process delivers <v, z> before <v', z'>, then any process that delivers <v', z'> also \
               delivers <v, z>, and delivers it before <v', z'>.",
    ),
    Rule::promise(
        "agreement",
        "If some process delivers <v, z> and some process delivers <v', z'>, then the first one delivers \
               <v', z'> or the second one delivers <v, z>.",
    ),
    Rule::promise(
        "local-primary-order",
        "If a primary broadcasts <v, z> before <v', z'>, then a process that delivers <v', z'> has \
               delivered <v, z> before.",
    ),
    Rule::promise(
        "global-primary-order",
        "If a primary broadcasts <v, z> and a later primary broadcasts <v', z'>, then a process that \
               delivers both delivers <v, z> before <v', z'>.",
    ),
    Rule::promise(
        "primary-integrity",
        "If a primary broadcasts <v, z> and some process delivers <v', z'> of an earlier primary, then \
               the primary has delivered <v', z'> before it broadcast <v, z>.",
    ),
    Rule::promise(
        "state-as-computed",
        "A process delivers a state change only in the state from which the primary computed it.",
    ),
    Rule::mechanism(
        "no-lost-write",
        "A delivered transaction, which a client may know about, stays on the disks of a majority.",
    ),
    Rule::mechanism(
        "one-primary",
        "Each epoch has only one primary and one initial history, and each zxid only one \
         transaction.",
    ),
    Rule::mechanism(
        "keeps-promises",
        "A process that has promised an epoch acknowledges nothing of earlier epochs, and only one \
         leader of an epoch counts its promise.",
    ),
    Rule::mechanism(
        "most-recent-history",
        "The initial history of an epoch belongs to a follower in some quorum. No follower in this \
         quorum has a later currentEpoch, or the same currentEpoch and a later zxid.",
    ),
    Rule::mechanism(
        "synchronized",
        "A process whose currentEpoch is e has accepted the initial history of epoch e.",
    ),
    Rule::mechanism("acks-are-durable", "Everything that a follower acknowledges is on its disk."),
    Rule::eventual(
        "ends-when-calm",
        "When all faults have been repaired, there is a primary, and all processes deliver \
         everything that it has broadcast.",
    ),
];

const VARIANTS: &[Variant] = &[
    Variant {
        name: "skip-discovery",
        description: "A new leader starts with its own history, not with the most recent one of a \
                      quorum.",
        seeds_max: 200,
        with: &[("election", 1)],
        n: None,
    },
    Variant {
        name: "longest-history",
        description: "A new leader selects the longest history, not the most recent one.",
        seeds_max: 2_000,
        with: &[],
        n: None,
    },
    Variant {
        name: "slot-by-slot",
        description: "A new leader builds the initial history from single transactions: for each \
                      position it takes the one with the latest currentEpoch, as Multi-Paxos does \
                      for its slots.",
        seeds_max: 2_000,
        with: &[],
        n: None,
    },
    Variant::new(
        "forget-accepted-epoch",
        "A process does not store acceptedEpoch on disk, so a restart loses its promise.",
        100,
    ),
    Variant::new(
        "accept-old-epoch",
        "A follower promises any epoch, even an earlier one than before. This causes harm only if \
         two leaders both complete discovery and synchronization. Searches therefore find only a \
         broken internal rule.",
        1_000,
    ),
    Variant::new(
        "same-epoch",
        "A new leader uses the latest promised epoch again, instead of a later one.",
        100,
    ),
    Variant::new(
        "skip-synchronization",
        "A new leader broadcasts immediately, and followers keep their own histories.",
        200,
    ),
    Variant::new(
        "commit-initial-at-once",
        "A new leader commits the initial history before a quorum has accepted it.",
        1_000,
    ),
    Variant::new(
        "ready-too-soon",
        "A new leader broadcasts before it has delivered the initial history.",
        200,
    ),
    Variant::new(
        "commit-without-quorum",
        "A leader commits a transaction with one acknowledgement less than a quorum.",
        100,
    ),
    Variant::new(
        "commits-overtake",
        "A follower delivers a transaction as soon as its COMMIT arrives, even if earlier messages \
         are missing.",
        200,
    ),
    Variant::new(
        "not-fifo",
        "Links are not FIFO: processes handle messages in the order in which they arrive.",
        200,
    ),
    Variant::new(
        "ack-before-persisting",
        "A follower acknowledges a proposal before it writes it to disk.",
        100,
    ),
    Variant::new(
        "epoch-before-history",
        "A follower writes currentEpoch to disk some time before the initial history.",
        200,
    ),
];

const KNOBS: &[Knob] = &[
    Knob {
        name: "ping_ms",
        description: "The time in milliseconds between two pings of a leader, and between two \
                      repetitions of a vote.",
        default: 20,
        min: 1,
        max: 10_000,
    },
    Knob {
        name: "timeout_ms",
        description: "After how many milliseconds a follower without a leader, or a leader without \
                      a quorum, starts a new election. Increase it if the processes are far apart.",
        default: 120,
        min: 10,
        max: 60_000,
    },
    Knob {
        name: "election",
        description: "0: fast leader election, which finds the process with the most recent \
                      history. 1: elects the process with the highest number, whatever its history \
                      is. This is less efficient, but just as safe.",
        default: 0,
        min: 0,
        max: 1,
    },
];

impl Protocol for Zab {
    type Process = ZabProcess;

    const ABOUT: About = About {
        name: "zab",
        title: "Zab, the broadcast of ZooKeeper",
        paper: "F. Junqueira, B. Reed and M. Serafini, Zab: High-performance broadcast for primary-backup \
                systems, DSN 2011",
        essay: include_str!("essay.md"),
        rules: RULES,
        variants: VARIANTS,
        knobs: KNOBS,
        operations: &[Operation {
            name: "write",
            args: &["value"],
            description: "Adds a value to the state. The response is the transaction, once it is \
                          delivered.",
        }],
        nodes: Nodes { min: 1, default: 3, max: 9 },
        fault_model: FaultModel { length_us: 2_000_000, requests: 30, ..FaultModel::CRASHES },
        examples: EXAMPLES,
    };

    fn new(setup: &Setup) -> Self {
        Self { settings: Rc::new(Settings::of(setup)), memory: Memory::new(setup.n) }
    }

    fn disk(&self, _node: NodeId) -> Disk {
        Disk::default()
    }

    fn process(&self, node: NodeId, disk: &Disk) -> ZabProcess {
        ZabProcess::new(Rc::clone(&self.settings), node, disk)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<u64> {
        match (op, args) {
            ("write", &[value]) => Some(value),
            _ => None,
        }
    }

    /// Several elections can fail. Each of them waits for pings and for the timeout of a leader without a quorum.
    fn recovery(setup: &Setup) -> Duration {
        let [ping, timeout] =
            ["ping_ms", "timeout_ms"].map(|it| Duration::from_millis(setup.knob(it)));
        30 * (ping + timeout)
    }

    fn too_low(setup: &Setup) -> Option<TooLow> {
        let min = 2 * setup.knob("ping_ms");
        let reason = "twice ping_ms, because a leader that is up must be able to ping in time";
        (setup.knob("timeout_ms") < min).then_some(TooLow { knob: "timeout_ms", min, reason })
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        self.memory.check(seen, verdict);
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        rules::at_end(seen, verdict);
    }

    /// A traitor reports an empty history with a recent currentEpoch, and proposes a different change to every other
    /// process.
    fn forge(&self, _: NodeId, to: NodeId, message: &Message, _choice: u64) -> Vec<Message> {
        let odd = to.0 % 2 == 1;
        let twist = |body: &mut Body| match body {
            Body::AckEpoch { epoch, current, history, .. } => {
                *current = epoch.saturating_sub(1);
                history.clear();
            }
            Body::Propose(txn) if odd => txn.change.to += 1_000,
            _ => {}
        };
        let mut lie = message.clone();
        if let Message::Up(Frame { data: Some((_, body)), .. })
        | Message::Down(Frame { data: Some((_, body)), .. }) = &mut lie
        {
            twist(body);
        }
        vec![lie]
    }

    /// Counts acknowledged transactions that the next leader would lose. Phase 1 selects the history with the latest
    /// currentEpoch, and among those the one with the latest zxid.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], nodes: &[Node<Self>]) -> Option<u64> {
        let disks = nodes.iter().filter(|node| !node.traitor).map(|node| &node.disk);
        let recent = |disk: &&Disk| (disk.current_epoch, disk.history.last().map(|txn| txn.zxid));
        let newest = disks.max_by_key(recent)?;
        let lost =
            acknowledged.iter().filter(|response| !newest.history.contains(&response.output));
        Some(lost.count() as u64)
    }

    fn view(&self, _node: NodeId, process: Option<&ZabProcess>, disk: &Disk) -> View {
        if let Some(process) = process {
            return process.view(disk);
        }
        let cell = |(place, txn): (usize, &Txn)| Cell {
            at: place as u64 + 1,
            text: txn.to_string(),
            state: CellState::Durable,
        };
        View {
            term: format!("epoch {}", disk.current_epoch),
            log: disk.history.iter().enumerate().map(cell).collect(),
            ..View::default()
        }
        .with("promised epoch", disk.accepted_epoch)
    }

    fn script(setup: &Setup, rng: &mut Rng) -> Script {
        swarm::script_with_leaders::<Self>(setup, rng)
    }
}

const EXAMPLES: &[Example] = &[
    Example {
        name: "four-phases",
        description: "Election, discovery, synchronization and broadcast. Then two writes are in \
                      progress at the same time, and the second one is computed from the first.",
        run: examples::four_phases,
    },
    Example {
        name: "dies-before-commit",
        description: "The primary crashes between PROPOSE and COMMIT. n0 has accepted the \
                      proposal, but n1 has not received it. The next primary keeps it.",
        run: examples::dies_before_commit,
    },
    Example {
        name: "old-leader-truncates",
        description: "n2 is isolated and still broadcasts, while the others have a new primary. \
                      When n2 comes back, it takes over the history of epoch 2 and truncates its \
                      own proposal.",
        run: examples::old_leader_truncates,
    },
    Example {
        name: "latest-not-longest",
        description: "n2 has three transactions of epoch 1 that no other process has. n1 has one \
                      of epoch 2, which is committed. The later currentEpoch wins, not the longer \
                      history.",
        run: examples::latest_not_longest,
    },
    Example {
        name: "primary-order",
        description: "One primary leaves A and B behind, and another one C. Multi-Paxos may choose \
                      C and then B, although B was computed after A. Zab keeps either all of one \
                      history or nothing. Here, it keeps neither A nor B.",
        run: examples::primary_order,
    },
    Example {
        name: "why-epochs",
        description: "A paused primary resumes and broadcasts 1.1 after another primary has \
                      broadcast 2.1. No process accepts 1.1. Because the epochs differ, the two \
                      transactions cannot be confused.",
        run: examples::why_epochs,
    },
];
