//! The problems of a cluster that works, but survives less than it was set up for.
//!
//! A node that is down has its own problem, and still counts as a member here.

use std::collections::BTreeMap;

use catalog::{full_members, places};
use placement::{Node, VOTERS_MAX, spare};

use super::{Problem, ProblemKind};

const RUNBOOK: &str = "\"The cluster survives less than it should\" in docs/guides/runbooks.md";

/// A quorum survives the loss of a region or zone only if its voters are in this many of them.
const PLACES_MIN: usize = 3;

/// Counts the nodes that could vote. The controller may have chosen fewer voters on purpose, so that they survive the loss of a region.
pub(super) fn too_few_voters(nodes: &[Node], expected: u64) -> Option<Problem> {
    let members = full_members(nodes).count();
    let wanted = spare(usize::try_from(expected).unwrap_or(usize::MAX).min(VOTERS_MAX));
    // A node that has not received the catalog yet knows no members.
    if members == 0 || spare(members) >= wanted {
        return None;
    }
    let text = format!(
        "the cluster was set up with {expected} nodes and has {members}, so the number of nodes that may fail is {} instead of {wanted}",
        spare(members)
    );
    let remedy = format!(
        "add {} more with `quorate node token`. If the smaller cluster is intended, run `quorate cluster update --expected-nodes \
         {members}`. See {RUNBOOK}",
        2 * wanted + 1 - members
    );
    Some(Problem::new(ProblemKind::TooFewVoters, "", text, remedy))
}

/// Checks the widest tier whose loss the running nodes could survive.
pub(super) fn concentrated_voters(nodes: &[Node]) -> Option<Problem> {
    let running = full_members(nodes).filter(|node| node.is_up());
    let (key, count) = places(running).into_iter().find(|&(_, count)| count >= PLACES_MIN)?;
    let voters = nodes.iter().filter(|node| node.is_voter);
    let mut by_place = BTreeMap::<_, usize>::new();
    for place in voters.clone().filter_map(|node| node.tiers_to(key)) {
        *by_place.entry(place).or_default() += 1;
    }
    let all = voters.count();
    let (place, there) = by_place.into_iter().max_by_key(|&(_, there)| there)?;
    // With fewer voters, the controller is about to add some.
    if all < PLACES_MIN || there <= spare(all) {
        return None;
    }
    let text = format!(
        "{there} of the {all} voters of the catalog are in {}, so the catalog would not survive the loss of that {key}, although \
         the nodes are in {count} of them",
        place.join(",")
    );
    let remedy = format!(
        "run `quorate keyspace update default --survive {key}`, after which the cluster chooses other voters. See {RUNBOOK}"
    );
    Some(Problem::new(ProblemKind::ConcentratedVoters, key, text, remedy))
}

#[cfg(test)]
mod tests {
    use placement::{Duty, Health};

    use super::*;

    /// One voter for each letter, which is its region.
    fn voters(regions: &str) -> Vec<Node> {
        let node = |(id, region)| Node {
            id,
            locality: vec![format!("region={region}")],
            is_voter: true,
            ..Node::default()
        };
        (1..).zip(regions.chars()).map(node).collect()
    }

    #[test]
    fn fewer_nodes_are_a_problem_only_if_they_survive_fewer_failures() {
        let warns =
            |nodes, expected| too_few_voters(&voters(&"a".repeat(nodes)), expected).is_some();
        for (nodes, expected) in [(1, 1), (2, 2), (1, 2), (3, 4), (5, 50), (5, 3), (0, 3)] {
            assert!(!warns(nodes, expected), "{nodes} of {expected}");
        }
        for (nodes, expected) in [(1, 3), (2, 3), (2, 5), (4, 5), (4, 50)] {
            assert!(warns(nodes, expected), "{nodes} of {expected}");
        }
        let mut nodes = voters("aaa");
        nodes[0].health = Health::Dead;
        assert_eq!(too_few_voters(&nodes, 3), None);
        nodes[0].duty = Duty::Leaving;
        assert!(too_few_voters(&nodes, 5).unwrap().remedy.starts_with("add 3 more"));
    }

    #[test]
    fn voters_are_concentrated_only_if_other_ones_would_survive_a_region() {
        for regions in ["a", "aaa", "aab", "aaabb", "abc", "aabbc"] {
            assert_eq!(concentrated_voters(&voters(regions)), None, "{regions}");
        }
        assert!(concentrated_voters(&voters("aabc")).is_some(), "a half is no quorum");
        let mut nodes = voters("baaac");
        let text = concentrated_voters(&nodes).unwrap().text;
        assert!(text.starts_with("3 of the 5 voters of the catalog are in region=a"), "{text}");
        nodes[0].health = Health::Down;
        assert_eq!(concentrated_voters(&nodes), None, "two regions are left");
        nodes[0].health = Health::Steady;
        nodes[1].is_voter = false;
        nodes[2].is_voter = false;
        assert_eq!(concentrated_voters(&nodes), None);
    }
}
