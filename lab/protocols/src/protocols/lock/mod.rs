//! A lock service with leases and fencing tokens (M. Burrows, *The Chubby lock service for loosely-coupled
//! distributed systems*, OSDI 2006). The example of the lost update is from M. Kleppmann, *How to do distributed
//! locking*, 2016.
//!
#![doc = include_str!("essay.md")]

mod examples;
mod process;
mod rules;

pub use process::{
    Disk, Done, FILE_SERVER, File, Held, Message, Party, SERVICE, Timer, Token, Update,
};

use std::rc::Rc;
use std::time::Duration;

use crate::process::NodeId;
use crate::protocol::{
    About, Acknowledged, Clients, Example, FaultModel, Knob, Node, Nodes, Operation, Protocol,
    Rule, Seen, Setup, Variant, Verdict,
};
use crate::rng::Rng;
use crate::script::Action;
use crate::view::{Cell, CellState, View};
use process::Settings;
use rules::Memory;

/// The observer of a run of the lock service.
#[derive(Debug)]
pub struct Lock {
    settings: Rc<Settings>,
    memory: Memory,
}

const RULES: &[Rule] = &[
    Rule::mechanism("tokens-rise", "Each grant has a higher sequencer than all earlier grants."),
    Rule::promise(
        "one-holder",
        "The lock service does not grant the lock while another client holds it: that client has \
         not released it, and its lease has not ended.",
    ),
    Rule::mechanism(
        "stale-is-refused",
        "The file server refuses every sequencer that is lower than the highest one it has seen.",
    ),
    Rule::promise(
        "no-lost-update",
        "A client computes its update from the version of the file that the update replaces.",
    ),
    Rule::promise(
        "told-is-done",
        "If a client receives the response that its update is done, the update is in the file.",
    ),
    Rule::eventual(
        "ends-when-calm",
        "When all faults have been repaired, all updates that clients requested are done.",
    ),
];

const VARIANTS: &[Variant] = &[
    Variant::new("no-fencing", "The file server accepts any sequencer.", 200),
    Variant::new(
        "reads-not-fenced",
        "The file server does not remember the sequencers of reads.",
        1_000,
    ),
    Variant::new("tokens-forgotten", "The lock service does not store its counter on disk.", 200),
    Variant::new(
        "same-token-again",
        "A client that restarts receives the sequencer that it had before the crash.",
        2_000,
    ),
    Variant::new(
        "no-grace",
        "A lock service that restarts does not wait for the end of the lease that it granted \
         before.",
        500,
    ),
    Variant::new("wall-clock", "The lock service measures leases with the wall clock.", 1_000),
];

const KNOBS: &[Knob] = &[Knob {
    name: "lease_ms",
    description: "How long a client may hold the lock, in milliseconds.",
    default: 60,
    min: 1,
    max: 10_000,
}];

impl Protocol for Lock {
    type Process = Party;

    const ABOUT: About = About {
        name: "lock",
        title: "Locks, leases and fencing",
        paper: "M. Burrows, The Chubby lock service for loosely-coupled distributed systems, OSDI 2006",
        essay: include_str!("essay.md"),
        rules: RULES,
        variants: VARIANTS,
        knobs: KNOBS,
        operations: &[Operation {
            name: "write",
            args: &["value"],
            description: "Adds a value to the number in the file: acquires the lock, reads the \
                          file, and writes the sum.",
        }],
        nodes: Nodes { min: 3, default: 5, max: 9 },
        fault_model: FaultModel { early_timers: false, requests: 10, ..FaultModel::CRASHES },
        examples: EXAMPLES,
    };

    fn new(setup: &Setup) -> Self {
        let memory = Memory::new(Duration::from_millis(setup.knob("lease_ms")));
        Self { settings: Rc::new(Settings::of(setup)), memory }
    }

    /// All processes except the two servers are clients.
    fn clients(setup: &Setup) -> Clients {
        Clients { nodes: (FILE_SERVER.0 + 1..setup.n).map(NodeId).collect(), once: false }
    }

    fn disk(&self, _node: NodeId) -> Disk {
        Disk::default()
    }

    fn process(&self, node: NodeId, _disk: &Disk) -> Party {
        Party::new(Rc::clone(&self.settings), node)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Update> {
        match (op, args) {
            ("write", &[value]) => Some(Update(value)),
            _ => None,
        }
    }

    /// Each client in the queue may have forgotten its request, so that its lease must end first. The clock of the lock
    /// service may have been slow until now.
    fn recovery(setup: &Setup) -> Duration {
        let lease = Duration::from_millis(setup.knob("lease_ms"));
        let clients = u32::try_from(setup.n).unwrap_or(u32::MAX);
        2 * clients * lease + Duration::from_secs(2)
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        self.memory.check(seen, verdict);
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        rules::at_end(seen, verdict);
    }

    /// Counts how many acknowledged updates must be missing from the file. The file contains only a sum, so this is a
    /// lower limit: updates that were not acknowledged can hide missing ones.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], nodes: &[Node<Self>]) -> Option<u64> {
        let file = nodes.get(FILE_SERVER.0)?.disk.file;
        let mut updates: Vec<u64> =
            acknowledged.iter().map(|response| response.request.0).collect();
        updates.sort_unstable();
        let expected = updates.iter().fold(0, |sum: u64, &update| sum.saturating_add(update));
        let mut missing = expected.saturating_sub(file.sum);
        let mut lost = 0;
        while missing > 0 {
            missing = missing.saturating_sub(updates.pop()?);
            lost += 1;
        }
        Some(lost)
    }

    fn view(&self, node: NodeId, process: Option<&Party>, disk: &Disk) -> View {
        let mut view = process.map(Party::view).unwrap_or_default();
        if node == SERVICE {
            let held =
                disk.held.map_or("free".to_owned(), |it| format!("{} has {}", it.by, it.token));
            view.term = held;
        }
        if node == FILE_SERVER {
            view.term = format!("seen {}", disk.fence);
            let File { version, sum } = disk.file;
            let text = sum.to_string();
            view.log = vec![Cell { at: version, text, state: CellState::Committed }];
        }
        view
    }

    /// Sends requests to clients, not to the servers.
    fn random_request(setup: &Setup, rng: &mut Rng, nth: u64) -> Action {
        let clients = Self::clients(setup).nodes;
        let node = clients[rng.index(clients.len())];
        Action::Client { node, op: "write".to_owned(), args: vec![nth + 1] }
    }
}

const EXAMPLES: &[Example] = &[
    Example {
        name: "paused-holder",
        description: "n2 is paused while it holds the lock. Its lease ends, and n3 acquires the \
                      lock and writes. n2 resumes and sends the write that it computed before. The \
                      file server refuses it because the token is stale, and n2 starts again.",
        run: examples::paused_holder,
    },
    Example {
        name: "late-write",
        description: "No process is paused, but n2's write takes longer than the lease to arrive. \
                      The file server refuses it as well.",
        run: examples::late_write,
    },
];
