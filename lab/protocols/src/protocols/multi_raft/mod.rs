//! Multi-Raft: several Raft groups that share their servers.
//!
#![doc = include_str!("essay.md")]

mod disk;
mod ids;
mod message;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::Membership;

use self::disk::{Disk, ReplicaDisk, is_moving};
use self::ids::{Key, Range, replica};
use self::message::{Command, Content, Output, Stored};
use self::server::{Server, Settings};
use crate::process::{Effect, NodeId};
use crate::protocol::{
    About, Acknowledged, Clients, FaultModel, Knob, Node, Nodes, Operation, Protocol, Rule, Seen,
    Setup, Variant, Verdict,
};
use crate::rng::Rng;
use crate::script::Action;
use crate::view::{ReplicaView, View};
use crate::words::listed;

/// The observer of a run.
#[derive(Debug)]
pub(crate) struct MultiRaft {
    settings: Settings,
    /// The first statement about each entry, and the server that has made it.
    known: BTreeMap<(Range, u64), (Stored, NodeId)>,
}

const RULES: &[Rule] = &[
    Rule::promise(
        "one-log-per-range",
        "All servers and clients learn the same entry for each index of a range.",
    ),
    Rule::promise(
        "keys-in-their-range",
        "A replica has exactly those written keys that belong to its range, also after a split or a move.",
    ),
    Rule::eventual(
        "ends-when-calm",
        "After the last fault, every range elects a leader and completes its move.",
    ),
];

const VARIANTS: &[Variant] = &[
    Variant::new(
        "answer-early",
        "A leader answers its client before a majority has the entry.",
        200,
    ),
    Variant::new(
        "write-after-split",
        "A range stores a write that follows its split in the log, although the key now belongs to the new range.",
        2_000,
    ),
];

const OPERATIONS: &[Operation] = &[
    Operation {
        name: "write",
        args: &["value"],
        description: "Appends a key to the log of its range.",
    },
    Operation {
        name: "split",
        args: &["key"],
        description: "Splits range A, B or C, whichever had this key at the start. Its upper half becomes range D, E or F.",
    },
    Operation {
        name: "move",
        args: &["key"],
        description: "Moves one replica of the range with this key to the server that gets the request.",
    },
    Operation { name: "join", args: &[], description: "Adds a spare server to the cluster." },
];

impl Protocol for MultiRaft {
    type Process = Server;

    const ABOUT: About = About {
        name: "multi-raft",
        title: "Multi-Raft, as this store runs it",
        paper: "R. Taft et al., CockroachDB: The Resilient Geo-Distributed SQL Database, SIGMOD 2020, section 2.2",
        essay: include_str!("essay.md"),
        rules: RULES,
        variants: VARIANTS,
        knobs: &[Knob {
            name: "spares",
            description: "The number of further servers, which can join later.",
            default: 0,
            min: 0,
            max: 2,
        }],
        operations: OPERATIONS,
        nodes: Nodes { min: 3, default: 4, max: 5 },
        fault_model: FaultModel { requests: 30, ..FaultModel::CRASHES },
        examples: &[],
    };

    fn new(setup: &Setup) -> Self {
        let settings = Settings {
            n: setup.n,
            answers_early: setup.has_variant("answer-early"),
            writes_after_split: setup.has_variant("write-after-split"),
        };
        Self { settings, known: BTreeMap::new() }
    }

    fn extra_processes(setup: &Setup) -> usize {
        usize::try_from(setup.knob("spares")).expect("the setting has a small maximum")
    }

    fn clients(setup: &Setup) -> Clients {
        Clients {
            nodes: NodeId::all(setup.n + Self::extra_processes(setup)).collect(),
            once: false,
        }
    }

    fn disk(&self, node: NodeId) -> Disk {
        let mut replicas = BTreeMap::new();
        for range in Range::at_start() {
            let nodes = range.first_nodes(self.settings.n);
            if nodes.contains(&node) {
                let membership = Membership::of_voters(nodes.map(|node| replica(node, 0)));
                let own = ReplicaDisk::bootstrap(replica(node, 0), membership, BTreeSet::new());
                replicas.insert(range, own);
            }
        }
        Disk::new(node.0 >= self.settings.n, replicas)
    }

    fn process(&self, node: NodeId, _: &Disk) -> Server {
        Server::new(node, self.settings)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Command> {
        match (op, args) {
            ("write", &[key]) => Some(Command::Write(Key(key))),
            ("split", &[key]) => Some(Command::Split(Key(key))),
            ("move", &[key]) => Some(Command::Move(Key(key))),
            ("join", []) => Some(Command::Join),
            _ => None,
        }
    }

    fn recovery(_: &Setup) -> Duration {
        20 * server::ELECTION_TIMEOUT
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        let Some(step) = seen.stepped else { return };
        for effect in step.effects {
            let (Effect::Decide(Output::Stored(stored))
            | Effect::Reply { output: Output::Stored(stored), .. }) = effect
            else {
                continue;
            };
            let (first, by) =
                self.known.entry((stored.range, stored.index)).or_insert((*stored, step.node));
            verdict.require("one-log-per-range", first == stored, || {
                format!("{} has {stored}, but {by} has announced {first}", step.node)
            });
        }
        if !step.effects.contains(&Effect::Persist) {
            return;
        }
        let replicas = seen.nodes[step.node.0].disk.replicas.iter();
        for (&range, own) in replicas.filter(|(_, own)| !own.is_empty()) {
            let expected = self.keys(range, own.log.applied.0);
            if let Some(key) = own.state.keys.symmetric_difference(&expected).next() {
                verdict.require("keys-in-their-range", false, || {
                    let has = if expected.contains(key) { "lacks" } else { "has" };
                    let keys = range.keys_in_words(own.state.is_split);
                    format!("{} {has} {key} in range {range}, which is for {keys}", step.node)
                });
            }
        }
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        let ranges: BTreeSet<_> =
            seen.nodes.iter().flat_map(|node| node.disk.replicas.keys()).collect();
        for range in ranges {
            let leads =
                |node: &&Node<Self>| node.process.as_ref().is_some_and(|it| it.leads(*range));
            let leader = seen.nodes.iter().find(leads).map(|node| &node.disk.replicas[range]);
            verdict.require("ends-when-calm", leader.is_some(), || {
                format!("range {range} has no leader")
            });
            let is_stuck = leader.is_some_and(|own| is_moving(&own.log.membership));
            verdict
                .require("ends-when-calm", !is_stuck, || format!("range {range} is still moving"));
        }
    }

    /// Counts the acknowledged writes that are missing in the most up-to-date log of their range. If that log begins with a
    /// later snapshot, some replica must have the key.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], nodes: &[Node<Self>]) -> Option<u64> {
        let is_lost = |output: Output| {
            let Output::Stored(Stored { range, index, content: Content::Key(key) }) = output else {
                return false;
            };
            let replicas = nodes.iter().filter_map(|node| node.disk.replicas.get(&range));
            let Some(newest) = replicas.max_by_key(|own| (own.last().term, own.last().index))
            else {
                return true;
            };
            if index <= newest.log.truncated.index.0 {
                let mut all = nodes.iter().flat_map(|node| node.disk.replicas.values());
                return !all.any(|own| own.state.keys.contains(&key));
            }
            let entry = newest.log.entries.iter().find(|entry| entry.index.0 == index);
            entry.is_none_or(|entry| Content::of(&entry.payload) != Content::Key(key))
        };
        Some(acknowledged.iter().filter(|one| is_lost(one.output)).count() as u64)
    }

    fn view(&self, _: NodeId, server: Option<&Server>, disk: &Disk) -> View {
        if disk.is_spare {
            return View { role: "spare".to_owned(), ..View::default() };
        }
        let leads = |range: Range| server.is_some_and(|server| server.leads(range));
        let replica = |(&range, own): (&Range, &ReplicaDisk)| {
            let following =
                if own.log.membership.is_voter(own.id) { "follower" } else { "learner" };
            let role = if leads(range) { "leader" } else { following };
            let keys = range.keys_in_words(own.state.is_split);
            ReplicaView { range: range.to_string(), keys, role: role.to_owned() }
        };
        let words = |verb, is_led| {
            let ranges = disk.replicas.keys().filter(|&&range| leads(range) == is_led);
            let ranges = listed(ranges.map(Range::to_string).collect());
            ranges.map(|ranges| format!("{verb} {ranges}")).unwrap_or_default()
        };
        let keys: BTreeSet<_> = disk.replicas.values().flat_map(|own| &own.state.keys).collect();
        let keys: Vec<_> = keys.into_iter().map(|key| key.0.to_string()).collect();
        let view = View {
            role: words("leads", true),
            term: words("follows in", false),
            replicas: disk.replicas.iter().map(replica).collect(),
            ..View::default()
        };
        view.with("stores", keys.join(" "))
    }

    fn random_request(setup: &Setup, rng: &mut Rng, nth: u64) -> Action {
        let node = NodeId(rng.index(setup.n + Self::extra_processes(setup)));
        let (op, args) = match rng.below(10) {
            0..5 if node.0 >= setup.n => ("join", Vec::new()),
            0 => ("split", vec![rng.below(30)]),
            7.. => ("move", vec![rng.below(30)]),
            _ => ("write", vec![nth + 1]),
        };
        Action::Client { node, op: op.to_owned(), args }
    }
}

impl MultiRaft {
    /// The keys that a range must have after the entry at `index`, according to the entries that servers have announced.
    fn keys(&self, range: Range, index: u64) -> BTreeSet<Key> {
        let contents = |range: Range, last: u64| {
            self.known.range((range, 0)..=(range, last)).map(|(_, (stored, _))| stored.content)
        };
        let inherited = range.parent().into_iter().flat_map(|parent| {
            contents(parent, u64::MAX).take_while(|&content| content != Content::Split)
        });
        let own = range.keys(contents(range, index).any(|content| content == Content::Split));
        let key = |content| match content {
            Content::Key(key) if own.contains(&key.0) => Some(key),
            _ => None,
        };
        inherited.chain(contents(range, index)).filter_map(key).collect()
    }
}
