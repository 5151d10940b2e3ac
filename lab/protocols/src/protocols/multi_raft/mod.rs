//! Multi-Raft: several Raft groups that share their servers.
//!
#![doc = include_str!("essay.md")]

mod server;

use std::collections::BTreeMap;
use std::time::Duration;

use self::server::{Disk, Key, Range, Server, Stored};
use crate::process::{Effect, NodeId};
use crate::protocol::{
    About, Acknowledged, FaultModel, Node, Nodes, Operation, Protocol, Rule, Seen, Setup, Variant,
    Verdict,
};
use crate::view::{ReplicaView, View};
use crate::words::listed;

/// The observer of a run.
#[derive(Debug)]
pub(crate) struct MultiRaft {
    n: usize,
    answers_early: bool,
    /// The first statement about each entry, and the server that has made it.
    known: BTreeMap<(Range, u64), (Stored, NodeId)>,
}

impl Protocol for MultiRaft {
    type Process = Server;

    const ABOUT: About = About {
        name: "multi-raft",
        title: "Multi-Raft, as this store runs it",
        paper: "R. Taft et al., CockroachDB: The Resilient Geo-Distributed SQL Database, SIGMOD 2020, section 2.2",
        essay: include_str!("essay.md"),
        rules: &[
            Rule::promise(
                "one-log-per-range",
                "All servers and clients learn the same entry for each index of a range.",
            ),
            Rule::eventual("ends-when-calm", "After the last fault, every range elects a leader."),
        ],
        variants: &[Variant::new(
            "answer-early",
            "A leader answers its client before a majority has the entry.",
            200,
        )],
        knobs: &[],
        operations: &[Operation {
            name: "write",
            args: &["value"],
            description: "Appends a key to the log of its range.",
        }],
        nodes: Nodes { min: 3, default: 4, max: 5 },
        fault_model: FaultModel { requests: 30, ..FaultModel::CRASHES },
        examples: &[],
    };

    fn new(setup: &Setup) -> Self {
        Self {
            n: setup.n,
            answers_early: setup.has_variant("answer-early"),
            known: BTreeMap::new(),
        }
    }

    fn disk(&self, node: NodeId) -> Disk {
        let own = Range::all().filter(|range| range.nodes(self.n).contains(&node));
        own.map(|range| (range, range.bootstrap(self.n))).collect()
    }

    fn process(&self, node: NodeId, _: &Disk) -> Server {
        Server::new(node, self.n, self.answers_early)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Key> {
        if let ("write", &[key]) = (op, args) { Some(Key(key)) } else { None }
    }

    fn recovery(_: &Setup) -> Duration {
        20 * server::ELECTION_TIMEOUT
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        let Some(step) = seen.stepped else { return };
        for effect in step.effects {
            let (Effect::Decide(stored) | Effect::Reply { output: stored, .. }) = effect else {
                continue;
            };
            let (first, by) =
                self.known.entry((stored.range, stored.index)).or_insert((*stored, step.node));
            verdict.require("one-log-per-range", first == stored, || {
                format!("{} has {stored}, but {by} has announced {first}", step.node)
            });
        }
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        for range in Range::all() {
            let mut servers = seen.nodes.iter().filter_map(|node| node.process.as_ref());
            verdict.require("ends-when-calm", servers.any(|server| server.leads(range)), || {
                format!("range {range} has no leader")
            });
        }
    }

    /// Counts the acknowledged writes that are missing in the most up-to-date log of their range.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], nodes: &[Node<Self>]) -> Option<u64> {
        let is_kept = |stored: &Stored| {
            let logs = nodes.iter().filter_map(|node| node.disk.get(&stored.range));
            let newest =
                logs.max_by_key(|log| log.entries.last().map(|last| (last.term, last.index)));
            newest.is_some_and(|log| {
                log.entries.iter().any(|entry| Stored::of(stored.range, entry) == *stored)
            })
        };
        Some(acknowledged.iter().filter(|one| !is_kept(&one.output)).count() as u64)
    }

    fn view(&self, _: NodeId, server: Option<&Server>, disk: &Disk) -> View {
        let leads = |range: &&Range| server.is_some_and(|server| server.leads(**range));
        let replica = |range: &Range| {
            let role = if leads(&range) { "leader" } else { "follower" }.to_owned();
            ReplicaView { range: range.to_string(), keys: range.keys().to_owned(), role }
        };
        let words = |verb, is_led| {
            let ranges = disk.keys().filter(|range| leads(range) == is_led).map(Range::to_string);
            listed(ranges.collect()).map(|ranges| format!("{verb} {ranges}")).unwrap_or_default()
        };
        View {
            role: words("leads", true),
            term: words("follows in", false),
            replicas: disk.keys().map(replica).collect(),
            ..View::default()
        }
    }
}
