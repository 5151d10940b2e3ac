//! The problems that follow from the catalog and the health of the nodes. Every node finds them itself, so no quorum is needed.

use std::collections::{BTreeMap, BTreeSet};

use catalog::{Catalog as _, KeyspacePhase, Placed, SYSTEM_KEYSPACE, Sample};
use etcd::Error;
use mvcc::View;
use placement::{Health, Node};

use super::{Problem, ProblemKind};

/// The kinds that [`find`] returns.
pub(super) const KINDS: [ProblemKind; 5] = [
    ProblemKind::NoQuorum,
    ProblemKind::Isolated,
    ProblemKind::NodeDown,
    ProblemKind::TooFewReplicas,
    ProblemKind::ViolatedRules,
];

/// Some keyspaces, and what is wrong with the first one.
#[derive(Default)]
struct Affected(Sample, String);

impl Affected {
    fn add(&mut self, Placed { keyspace, range }: &Placed, problem: &placement::Problem) {
        if self.0.count == 0 {
            self.1 = format!("{}: {problem}", keyspace.name);
        }
        self.0.add_range(keyspace, range);
    }

    fn problem(self, kind: ProblemKind, what: &str, remedy: &str) -> Option<Problem> {
        let Self(keyspaces, example) = self;
        let text = format!("{what} in {keyspaces}. For example, {example}");
        (keyspaces.count > 0).then(|| Problem::new(kind, "", text, remedy))
    }
}

/// The isolated replicas of one keyspace.
#[derive(Default)]
struct Isolated {
    nodes: BTreeSet<String>,
    /// The ranges that have lost their quorum with them.
    without_quorum: Sample,
}

impl Isolated {
    fn problems(&self, name: &str) -> Vec<Problem> {
        let nodes = self.nodes.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        let remedy = format!(
            "find the cause in the logs of these nodes, and run `quorate keyspace retry {name}`. For other ways, see \"A keyspace \
             is isolated\" in docs/guides/runbooks.md"
        );
        let text = format!(
            "keyspace {name} has crashed its nodes, so its replicas are isolated on {nodes}"
        );
        let mut problems = vec![Problem::new(ProblemKind::Isolated, name, text, &remedy)];
        if self.without_quorum.count > 0 {
            let text = format!("no quorum in {}, which has isolated replicas", self.without_quorum);
            problems.push(Problem::new(
                ProblemKind::NoQuorum,
                &format!("isolated {name}"),
                text,
                remedy,
            ));
        }
        problems
    }
}

/// Reads all descriptors. A node that has just become silent still counts as up, because that may be a restart.
pub(super) fn find(catalog: &View, mut nodes: Vec<Node>) -> Result<Vec<Problem>, Error> {
    for node in nodes.iter_mut().filter(|node| node.health == Health::Silent) {
        node.health = Health::Returned;
    }
    let (mut without_quorum, mut lost) = (Sample::default(), Sample::default());
    let (mut too_few, mut violated) = (Affected::default(), Affected::default());
    let mut isolated = BTreeMap::<String, Isolated>::new();
    for placed in catalog.all_placed()? {
        let (keyspace, placement) = (&placed.keyspace, &placed.range.placement);
        let found = placed.problems(0, &nodes);
        for problem in &found {
            let placement::Problem::Isolated(node) = problem else { continue };
            let of_keyspace = isolated.entry(keyspace.name.clone()).or_default();
            of_keyspace.nodes.insert(node.clone());
            if !placement.has_quorum(&nodes) {
                of_keyspace.without_quorum.add_range(keyspace, &placed.range);
            }
        }
        match found.first() {
            _ if keyspace.phase() != KeyspacePhase::Ready => {}
            Some(placement::Problem::Lost) => lost.add_range(keyspace, &placed.range),
            // The remedies below would not help.
            _ if placement.has_isolated() => {}
            _ if !placement.has_quorum(&nodes) => without_quorum.add_range(keyspace, &placed.range),
            _ => {
                use placement::Problem::{Damaged, NodeDown, TooFew};
                let is_missing = |one: &&_| matches!(one, NodeDown(_) | Damaged(_) | TooFew { .. });
                let (missing, rule) =
                    (found.iter().find(is_missing), found.iter().find(|one| !is_missing(one)));
                missing.inspect(|one| too_few.add(&placed, one));
                rule.inspect(|one| violated.add(&placed, one));
            }
        }
    }
    let mut all = outages(&nodes, &without_quorum, &lost);
    let needs_recovery = all.iter().any(|problem| problem.subject != "lost");
    all.extend(
        nodes.iter().filter(|node| !node.is_up()).map(|node| node_down(node, needs_recovery)),
    );
    all.extend(isolated.iter().flat_map(|(name, isolated)| isolated.problems(name)));
    all.extend(too_few.problem(
        ProblemKind::TooFewReplicas,
        "too few working replicas",
        match needs_recovery {
            true => "start the nodes that are down",
            false => "start the nodes that are down, or add nodes; `quorate range list --unsettled` shows the ranges",
        },
    ));
    all.extend(violated.problem(
        ProblemKind::ViolatedRules,
        "violated rules",
        "add nodes with suitable localities, or change the rules with `quorate keyspace update`",
    ));
    Ok(all)
}

fn outages(nodes: &[Node], without_quorum: &Sample, lost: &Sample) -> Vec<Problem> {
    let mut down: Vec<_> = nodes.iter().filter(|node| !node.is_up()).map(Node::label).collect();
    down.sort_unstable();
    let start =
        format!("start {}. If they are lost for ever, run `quorate recover`", down.join(", "));
    let voters = nodes.iter().filter(|node| node.is_voter);
    let up = voters.clone().filter(|node| node.is_up()).count();
    let catalog = "the catalog has no quorum: replicas do not move, and administration fails";
    let restore = "restore them from a backup, after deleting them unless it is default. From a split keyspace, first read what \
                   you need from its other ranges";
    let all = [
        (without_quorum.count > 0, "", format!("no quorum in {without_quorum}"), &*start),
        (lost.count > 0, "lost", format!("no replica is left of {lost}"), restore),
        (
            !nodes.is_empty() && 2 * up <= voters.count(),
            SYSTEM_KEYSPACE,
            catalog.to_owned(),
            &start,
        ),
    ];
    let problem =
        |(_, subject, text, remedy)| Problem::new(ProblemKind::NoQuorum, subject, text, remedy);
    all.into_iter().filter(|one| one.0).map(problem).collect()
}

fn node_down(node: &Node, needs_recovery: bool) -> Problem {
    let name = node.label();
    let what = if node.name.is_empty() { "was added, but has never started" } else { "is down" };
    let command =
        if needs_recovery { "recover".to_owned() } else { format!("node replace {name}") };
    let remedy = format!("start it. If it is lost for ever, run `quorate {command}`");
    Problem::new(ProblemKind::NodeDown, &name, format!("node {name} {what}"), remedy)
}
