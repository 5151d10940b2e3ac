//! Gossip, hash slots and failover, as in Redis Cluster (S. Sanfilippo, *Redis cluster specification*).
//!
#![doc = include_str!("essay.md")]

mod examples;
mod process;
mod rules;
mod slots;

pub use process::{Disk, Gossip, Message, Owner, SHARES, Server, Set, Share, Stored, Timer};
pub use slots::{SLOTS, slot_of};

use std::rc::Rc;
use std::time::Duration;

use crate::process::NodeId;
use crate::protocol::{
    About, Acknowledged, Example, FaultModel, Knob, Node, Nodes, Operation, Protocol, Rule, Seen,
    Setup, Variant, Verdict,
};
use crate::rng::Rng;
use crate::script::Action;
use crate::view::{Cell, CellState, View};
use process::Settings;
use rules::Memory;

/// The observer of a run.
#[derive(Debug)]
pub struct Gossiping {
    settings: Rc<Settings>,
    memory: Memory,
}

const RULES: &[Rule] = &[
    Rule::mechanism("one-vote-an-epoch", "A master votes at most once in an epoch."),
    Rule::mechanism(
        "one-owner-an-epoch",
        "No two nodes serve the same slots under the same configuration epoch.",
    ),
    Rule::mechanism(
        "majority-elects",
        "A replica takes over only with the votes of a majority of masters.",
    ),
    Rule::promise(
        "lost-only-in-failover",
        "An acknowledged write is lost only if a failover has moved its slot since then.",
    ),
    Rule::eventual(
        "agree-when-calm",
        "When all faults have been repaired, all nodes agree on the owner of each slot.",
    ),
];

const VARIANTS: &[Variant] = &[
    Variant {
        n: Some(9),
        ..Variant::new(
            "vote-again",
            "A master votes for every replica that requests it, even in the same epoch.",
            5_000,
        )
    },
    Variant::new(
        "minority-elects",
        "A replica needs one vote less than a majority. Writes that are lost because of this are \
         lost in a failover, which the protocol allows. Searches therefore find only a broken \
         internal rule.",
        1_000,
    ),
    Variant::new(
        "last-heard-wins",
        "A node accepts every claim that another node makes for itself, whatever its configuration \
         epoch is.",
        2_000,
    ),
    Variant::new(
        "answers-without-storing",
        "A master acknowledges some writes without storing them.",
        500,
    ),
];

const KNOBS: &[Knob] = &[Knob {
    name: "node_timeout_ms",
    description: "After how many milliseconds without a message a node is marked as PFAIL.",
    default: 80,
    min: 40,
    max: 10_000,
}];

impl Protocol for Gossiping {
    type Process = Server;

    const ABOUT: About = About {
        name: "gossip",
        title: "Gossip and hash slots",
        paper: "S. Sanfilippo, Redis cluster specification, 2011 to 2015",
        essay: include_str!("essay.md"),
        rules: RULES,
        variants: VARIANTS,
        knobs: KNOBS,
        operations: &[Operation {
            name: "write",
            args: &["value"],
            description: "Sets a key. The value is also the name of the key.",
        }],
        nodes: Nodes { min: 6, default: 6, max: 9 },
        fault_model: FaultModel { requests: 12, ..FaultModel::CRASHES },
        examples: EXAMPLES,
    };

    fn new(setup: &Setup) -> Self {
        Self { settings: Rc::new(Settings::of(setup)), memory: Memory::default() }
    }

    fn disk(&self, _node: NodeId) -> Disk {
        Disk::default()
    }

    fn process(&self, node: NodeId, _disk: &Disk) -> Server {
        Server::new(Rc::clone(&self.settings), node)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Set> {
        match (op, args) {
            ("write", &[value]) => Some(Set(value)),
            _ => None,
        }
    }

    /// A node that is marked as failed stays so for several timeouts.
    fn recovery(setup: &Setup) -> Duration {
        20 * Duration::from_millis(setup.knob("node_timeout_ms")) + Duration::from_secs(1)
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        self.memory.check(seen, verdict);
    }

    /// Counts acknowledged writes that are missing on the current owner of their slot.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], nodes: &[Node<Self>]) -> Option<u64> {
        let lost = acknowledged.iter().filter(|response| {
            let Set(key) = response.request;
            let owner = nodes.iter().map(|node| node.disk.owners[Share::of(key).0]).max();
            owner.is_none_or(|owner| !nodes[owner.node.0].disk.keys.contains(&key))
        });
        Some(lost.count() as u64)
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        self.memory.at_end(seen, verdict);
    }

    fn view(&self, node: NodeId, process: Option<&Server>, disk: &Disk) -> View {
        let mut view = process.map(|process| process.view(disk)).unwrap_or_default();
        let owner = disk.owners[Share::home(node).0];
        view.term = format!("epoch {}, share {} of {owner}", disk.epoch, Share::home(node).0);
        let cell = |key: &u64| Cell { at: *key, text: key.to_string(), state: CellState::Durable };
        view.log = disk.keys.iter().map(cell).collect();
        view
    }

    /// Sends the request to any node, with a new key each time.
    fn random_request(setup: &Setup, rng: &mut Rng, nth: u64) -> Action {
        let node = NodeId(rng.index(setup.n));
        Action::Client { node, op: "write".to_owned(), args: vec![nth + 1] }
    }
}

const EXAMPLES: &[Example] = &[
    Example {
        name: "acknowledged-and-lost",
        description: "A master acknowledges a write and crashes before its replica has received \
                      it. The replica is elected. The write is lost, although the client was told \
                      that it is stored.",
        run: examples::acknowledged_and_lost,
    },
    Example {
        name: "minority",
        description: "A master is cut off from all others, together with a client. It accepts \
                      writes until it notices this. When it comes back, it deletes them.",
        run: examples::minority,
    },
    Example {
        name: "failover",
        description: "A master crashes when no write is in progress. Its replica takes over, \
                      nothing is lost, and the old master comes back as a replica.",
        run: examples::failover,
    },
];
