//! Which keyspaces depend on a node: whether it can stop, and whether it can leave. Also which failures all of them survive.
//!
//! Reading all descriptors would take too long for a transaction. So a worker thread groups them by their nodes, and the transaction checks
//! the groups against the current nodes. Two concurrent requests cannot both pass by mistake, because the second one sees the change of the
//! first.
//!
//! All answers count a quorum with [`Working::has_quorum`], so `quorate status`, `can-stop`, a drain, the console and the chart agree.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use placement::{Duty, Node, ReplicaState, Rules};

use crate::{Keyspace, KeyspacePhase, Placed, RangeDescriptor};

/// The number of names in a [`Sample`].
const NAMES_MAX: usize = 5;

/// A number of keyspaces, with the names of some. It is shown as `keyspace a`, or `7 keyspaces (a, b, c, d, e, ...)`. A split
/// keyspace is shown with the ranges that are concerned: `keyspace big (ranges 8, 11)`. The catalog is named apart from them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// The number of keyspaces.
    pub count: u64,
    /// The first names, in order.
    pub names: Vec<String>,
    /// The ranges of the split keyspaces.
    ranges: BTreeMap<String, BTreeSet<u64>>,
    has_catalog: bool,
}

impl Sample {
    /// Whether it has neither a keyspace nor the catalog.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0 && !self.has_catalog
    }

    /// Adds a keyspace.
    pub fn add(&mut self, name: &str) {
        self.count += 1;
        self.add_name(name);
    }

    /// Adds the keyspace of a range, unless another of its ranges has added it.
    pub fn add_range(&mut self, keyspace: &Keyspace, range: &RangeDescriptor) {
        if !self.ranges.contains_key(&keyspace.name) {
            self.add(&keyspace.name);
        }
        if keyspace.is_split() {
            self.ranges.entry(keyspace.name.clone()).or_default().insert(range.id().0);
        }
    }

    fn label(&self, name: &str) -> String {
        let Some(ranges) = self.ranges.get(name) else { return name.to_owned() };
        let ids: Vec<_> = ranges.iter().take(NAMES_MAX).map(u64::to_string).collect();
        let noun = if ranges.len() == 1 { "range" } else { "ranges" };
        let more = if ranges.len() > ids.len() { ", ..." } else { "" };
        format!("{name} ({noun} {}{more})", ids.join(", "))
    }

    fn add_name(&mut self, name: &str) {
        let at = self.names.partition_point(|other| other.as_str() < name);
        if at < NAMES_MAX && self.names.get(at).is_none_or(|other| other != name) {
            self.names.insert(at, name.to_owned());
            self.names.truncate(NAMES_MAX);
        }
    }

    fn merge(&mut self, other: &Self) {
        self.count += other.count;
        for (name, ranges) in &other.ranges {
            self.count -= u64::from(self.ranges.contains_key(name));
            self.ranges.entry(name.clone()).or_default().extend(ranges);
        }
        other.names.iter().for_each(|name| self.add_name(name));
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let more = if self.count > self.names.len() as u64 { ", ..." } else { "" };
        let names: Vec<_> = self.names.iter().map(|name| self.label(name)).collect();
        match self.count {
            0 if self.has_catalog => return f.write_str("the catalog"),
            _ if self.has_catalog => f.write_str("the catalog and ")?,
            _ => {}
        }
        match self.count {
            1 => write!(f, "keyspace {}", names.join("")),
            count => write!(f, "{count} keyspaces ({}{more})", names.join(", ")),
        }
    }
}

/// The further failures after which the catalog and all keyspaces still have a quorum. It is shown as a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Margin {
    /// Any this many nodes may fail.
    pub nodes: usize,
    /// The keys of the tiers of which any one may fail instead, the widest first.
    pub tiers: Vec<String>,
    /// The widest tier in which the nodes differ and that is not among `tiers`, and what its loss can stop.
    weak_tier: Option<(String, Sample)>,
    /// What the loss of one more node than `nodes` can stop.
    weakest: Sample,
    has_one_node: bool,
}

impl fmt::Display for Margin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.nodes {
            0 if self.has_one_node => {
                return f.write_str("The only node has the only copy of the data.");
            }
            0 => return write!(f, "The loss of one node can stop {}.", self.weakest),
            1 => f.write_str("The cluster survives the loss of any one node")?,
            count => write!(f, "The cluster survives the loss of any {count} nodes")?,
        }
        if let Some(tier) = self.tiers.first() {
            write!(f, ", or of any one {tier}")?;
        }
        match &self.weak_tier {
            Some((tier, stopped)) => write!(f, ". The loss of one {tier} can stop {stopped}."),
            None => f.write_str("."),
        }
    }
}

/// What the ranges of a group have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    /// The nodes that vote now, and those that should.
    voters: Vec<u64>,
    wanted: Vec<u64>,
    /// The nodes that have quarantined their replicas.
    quarantined: Vec<u64>,
    constraints: Vec<String>,
    target: usize,
}

/// The ready keyspaces, grouped by their nodes and rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dependents(BTreeMap<Group, Sample>);

impl Dependents {
    /// Groups these ranges.
    #[must_use]
    pub fn of(ranges: &[Placed]) -> Self {
        let mut dependents = Self::default();
        for placed in ranges {
            dependents.add(placed);
        }
        dependents
    }

    /// Adds a range.
    pub fn add(&mut self, placed: &Placed) {
        let (Placed { keyspace, range }, placement) = (placed, placed.ruled());
        if keyspace.phase() != KeyspacePhase::Ready {
            return;
        }
        let with = |other: ReplicaState| {
            let all = placement.with(ReplicaState::Active).chain(placement.with(other));
            let mut nodes: Vec<_> = all.filter(|one| !one.is_learner).map(|one| one.node).collect();
            nodes.sort_unstable();
            nodes
        };
        let group = Group {
            voters: with(ReplicaState::Leaving),
            wanted: with(ReplicaState::Joining),
            quarantined: placement
                .replicas
                .iter()
                .filter(|one| one.is_quarantined)
                .map(|one| one.node)
                .collect(),
            constraints: placed.rules().constraints.clone(),
            target: placed.rules().target(),
        };
        self.0.entry(group).or_default().add_range(keyspace, range);
    }

    /// The keyspaces for which the node `id` cannot stop now.
    #[must_use]
    pub fn needing(&self, nodes: &[Node], id: u64) -> Sample {
        self.losing_quorum(nodes, id, Node::will_run)
    }

    /// The keyspaces that need the node `id` for a quorum: as a voter, or as the relay of a broken link. This includes the
    /// catalog. Of the other nodes, only those count that `will_run` and keep up. A node that is down is not needed.
    #[must_use]
    pub fn losing_quorum(&self, nodes: &[Node], id: u64, will_run: fn(&Node) -> bool) -> Sample {
        if !nodes.iter().any(|node| node.id == id && node.is_up()) {
            return Sample::default();
        }
        let before = Working::of(nodes, |node| node.id == id || will_run(node) && !node.is_lagging);
        let after = before.without(|node| node.id == id);
        let loses = |voters: Voters| {
            !after.has_quorum(&voters)
                && (voters.usable.contains(&id) || before.has_quorum(&voters))
        };
        let mut sample = self.sample(|group| {
            let mut both = [&group.voters, &group.wanted].into_iter();
            both.any(|ids| loses(Voters::new(nodes, ids, &group.quarantined)))
        });
        sample.has_catalog = loses(Voters::of_catalog(nodes));
        sample
    }

    /// What the cluster survives in addition to the nodes that are down or lag. `None` if the catalog or a range has no quorum now.
    #[must_use]
    pub fn margin(&self, nodes: &[Node]) -> Option<Margin> {
        let catalog = Voters::of_catalog(nodes);
        let ranges: Vec<_> = (self.0.iter())
            .map(|(group, sample)| (Voters::new(nodes, &group.voters, &group.quarantined), sample))
            .collect();
        let all = || ranges.iter().map(|(voters, _)| voters).chain([&catalog]);
        let those = |matches: &dyn Fn(&Voters) -> bool| {
            let mut found = Sample { has_catalog: matches(&catalog), ..Sample::default() };
            for (_, sample) in ranges.iter().filter(|(voters, _)| matches(voters)) {
                found.merge(sample);
            }
            found
        };
        let running = Working::of(nodes, Node::is_up);
        if all().any(|voters| running.among(voters).count() < voters.quorum) {
            return None;
        }
        let working = running.without(|node| node.is_lagging);
        let spare = all().map(|voters| working.spare(voters)).min()?;
        let weakest = those(&|voters| working.spare(voters) == spare);

        let mut tiers = Vec::new();
        let mut weak_tier = None;
        for (key, places) in places(nodes.iter().filter(|node| !node.name.is_empty())) {
            let lost: BTreeSet<_> = nodes.iter().map(|node| node.tiers_to(key)).collect();
            let remains = |&place| working.without(|node| node.tiers_to(key) == place);
            let remaining: Vec<_> = lost.iter().map(remains).collect();
            let stopped = those(&|voters| !remaining.iter().all(|rest| rest.has_quorum(voters)));
            if stopped.is_empty() {
                tiers.push(key.to_owned());
            } else if places > 1 && weak_tier.is_none() {
                weak_tier = Some((key.to_owned(), stopped));
            }
        }
        Some(Margin { nodes: spare, tiers, weak_tier, weakest, has_one_node: nodes.len() == 1 })
    }

    /// The keyspaces that would have fewer replicas if the node `id` left, together with the nodes that are leaving.
    #[must_use]
    pub fn losing_replicas(&self, nodes: &[Node], id: u64) -> Sample {
        self.sample(|group| {
            let rules = Rules { constraints: group.constraints.clone(), ..Rules::default() };
            let has_replica = |node: &Node| group.wanted.contains(&node.id);
            let can_have = |node: &&Node| match node.duty {
                Duty::Serving | Duty::Draining if has_replica(node) => true,
                Duty::Serving => node.is_up() && rules.allow(&node.locality),
                _ => false,
            };
            let before = nodes.iter().filter(can_have);
            let after = before.clone().filter(|node| node.id != id).count();
            after < before.count() && after < group.target.min(group.wanted.len())
        })
    }

    fn sample(&self, matches: impl Fn(&Group) -> bool) -> Sample {
        let mut all = Sample::default();
        self.0.iter().filter(|(group, _)| matches(group)).for_each(|(_, own)| all.merge(own));
        all
    }
}

/// The voters of one range.
struct Voters {
    /// The nodes of those that are not quarantined.
    usable: Vec<u64>,
    quorum: usize,
}

impl Voters {
    fn new(nodes: &[Node], ids: &[u64], quarantined: &[u64]) -> Self {
        let all = ids.iter().copied().filter(|&id| nodes.iter().any(|node| node.id == id));
        let quorum = all.clone().count() / 2 + 1;
        Self { usable: all.filter(|id| !quarantined.contains(id)).collect(), quorum }
    }

    fn of_catalog(nodes: &[Node]) -> Self {
        let ids = nodes.iter().filter(|node| node.is_voter).map(|node| node.id);
        Self::new(nodes, &Vec::from_iter(ids), &[])
    }
}

/// The nodes that count for quorums and as relays, by their ids.
struct Working<'a>(BTreeMap<u64, &'a Node>);

impl<'a> Working<'a> {
    fn of(nodes: &'a [Node], counts: impl Fn(&Node) -> bool) -> Self {
        Self(nodes.iter().filter(|node| counts(node)).map(|node| (node.id, node)).collect())
    }

    fn without(&self, is_lost: impl Fn(&Node) -> bool) -> Self {
        Self(
            self.0
                .iter()
                .filter(|(_, node)| !is_lost(node))
                .map(|(&id, &node)| (id, node))
                .collect(),
        )
    }

    fn among(&self, voters: &Voters) -> impl Iterator<Item = &'a Node> {
        voters.usable.iter().filter_map(|id| self.0.get(id).copied())
    }

    /// Whether one of the voters reaches a quorum of them, directly or through one relay.
    fn has_quorum(&self, voters: &Voters) -> bool {
        let reaches = |one, other| {
            let relays = |relay: &&Node| are_linked(one, relay) && are_linked(relay, other);
            are_linked(one, other) || self.0.values().any(relays)
        };
        self.among(voters).any(|leader| {
            self.among(voters).filter(|&other| reaches(leader, other)).count() >= voters.quorum
        })
    }

    /// How many more nodes may fail, whichever they are. If a link between the voters is broken, this promises at most one.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn spare(&self, voters: &Voters) -> usize {
        let spare = self.among(voters).count().saturating_sub(voters.quorum);
        // broken MarginIgnoresRelays: return spare;
        if self.among(voters).all(|one| self.among(voters).all(|other| are_linked(one, other))) {
            return spare;
        }
        let survives = |&id: &u64| self.without(|node| node.id == id).has_quorum(voters);
        spare.min(self.0.keys().all(survives).into())
    }
}

fn are_linked(one: &Node, other: &Node) -> bool {
    !one.unheard.contains(&other.id) && !other.unheard.contains(&one.id)
}

/// The keys of the tiers that all these nodes have, the widest first. Each comes with the number of its different tiers, or *places*.
pub fn places<'a>(nodes: impl Iterator<Item = &'a Node> + Clone) -> Vec<(&'a str, usize)> {
    let Some(first) = nodes.clone().next() else { return Vec::new() };
    let with_count = |key| {
        let all: Option<BTreeSet<_>> = nodes.clone().map(|node| node.tiers_to(key)).collect();
        Some((key, all?.len()))
    };
    first.tier_keys().filter_map(with_count).collect()
}
