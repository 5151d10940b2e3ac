//! Which keyspaces depend on a node: whether it can stop, and whether it can leave. Also which failures all of them survive.
//!
//! Reading all descriptors would take too long for a transaction. So a worker thread groups them by their nodes, and the transaction checks
//! the groups against the current nodes. Two concurrent requests cannot both pass by mistake, because the second one sees the change of the
//! first.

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

    /// The keyspaces that need the node `id` for a quorum: as a voter, or as the relay of a broken link. This includes the
    /// catalog. Of the other nodes, only those that `will_run` count. A node that is down is not needed.
    #[must_use]
    pub fn losing_quorum(&self, nodes: &[Node], id: u64, will_run: fn(&Node) -> bool) -> Sample {
        let running = |stopped| {
            nodes.iter().filter(move |node| node.id != stopped && (node.id == id || will_run(node)))
        };
        let (before, after) = (reachable(running(0).collect()), reachable(running(id).collect()));
        let is_running = nodes.iter().any(|node| node.id == id && node.is_up());
        let loses = |voters: &[u64], quarantined: &[u64]| {
            let count =
                voters.iter().filter(|&&voter| nodes.iter().any(|node| node.id == voter)).count();
            let working = || voters.iter().filter(|voter| !quarantined.contains(voter));
            let is_quorum = |reachable: &BTreeMap<u64, Vec<u64>>| {
                let mut leaders = working().filter_map(|voter| reachable.get(voter));
                leaders.any(|reached| {
                    2 * working().filter(|voter| reached.contains(voter)).count() > count
                })
            };
            is_running
                && !is_quorum(&after)
                && (working().any(|&voter| voter == id) || is_quorum(&before))
        };
        let mut sample = self.sample(|group| {
            loses(&group.voters, &group.quarantined) || loses(&group.wanted, &group.quarantined)
        });
        let voters = nodes.iter().filter(|node| node.is_voter).map(|node| node.id);
        sample.has_catalog = loses(&voters.collect::<Vec<_>>(), &[]);
        sample
    }

    /// What the cluster survives in addition to the nodes that are down. `None` if the catalog or a range has no quorum now.
    #[must_use]
    pub fn margin(&self, nodes: &[Node]) -> Option<Margin> {
        let by_id: BTreeMap<_, _> = nodes.iter().map(|node| (node.id, node)).collect();
        let quorum_of = |group: &Group| {
            let voters = group.voters.iter().filter_map(|id| by_id.get(id).copied());
            Voters::new(voters, &group.quarantined)
        };
        let catalog = Voters::new(nodes.iter().filter(|node| node.is_voter), &[]);
        let ranges: Vec<_> = self.0.keys().map(quorum_of).collect();
        let all = || ranges.iter().chain([&catalog]);
        // `None` is less than any number.
        let spare = all().map(Voters::spare).min()??;
        let mut weakest = self.sample(|group| quorum_of(group).spare() == Some(spare));
        weakest.has_catalog = catalog.spare() == Some(spare);

        let mut tiers = Vec::new();
        let mut weak_tier = None;
        for (key, places) in places(nodes.iter().filter(|node| !node.name.is_empty())) {
            if all().all(|voters| voters.survive(key)) {
                tiers.push(key.to_owned());
            } else if places > 1 && weak_tier.is_none() {
                let mut stopped = self.sample(|group| !quorum_of(group).survive(key));
                stopped.has_catalog = !catalog.survive(key);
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
struct Voters<'a> {
    working: Vec<&'a Node>,
    quorum: usize,
}

impl<'a> Voters<'a> {
    fn new(all: impl Iterator<Item = &'a Node> + Clone, quarantined: &[u64]) -> Self {
        let quorum = all.clone().count() / 2 + 1;
        let working = all.filter(|node| node.is_up() && !quarantined.contains(&node.id)).collect();
        Self { working, quorum }
    }

    /// How many more of them may fail. `None` if they have no quorum.
    fn spare(&self) -> Option<usize> {
        self.working.len().checked_sub(self.quorum)
    }

    /// Whether they keep their quorum without any one tier that has this key.
    fn survive(&self, key: &str) -> bool {
        self.working.iter().all(|lost| {
            let others = self.working.iter().filter(|one| one.tiers_to(key) != lost.tiers_to(key));
            others.count() >= self.quorum
        })
    }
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

/// Returns, for each of these nodes, the nodes that it reaches directly or through one relay among them. Each node reaches itself.
fn reachable(nodes: Vec<&Node>) -> BTreeMap<u64, Vec<u64>> {
    let is_whole = |one: &Node, other: &Node| {
        !one.unheard.contains(&other.id) && !other.unheard.contains(&one.id)
    };
    let reaches =
        |one, other| nodes.iter().any(|relay| is_whole(one, relay) && is_whole(relay, other));
    let reached =
        |one| nodes.iter().filter(|other| reaches(one, other)).map(|other| other.id).collect();
    nodes.iter().map(|&one| (one.id, reached(one))).collect()
}
