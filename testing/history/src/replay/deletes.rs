//! Assigns commits that only delete keys to operations with unknown outcomes.
//!
//! A deletion has no value that identifies it. So several operations may explain one commit, and one operation
//! several commits. This is a bipartite matching, in which each operation is used at most once. The matching
//! considers commits in this order:
//!
//! 1. commits that only an operation can explain
//! 2. commits that would otherwise be the end of a lease before its time to live was over
//! 3. commits that can be the regular end of a lease

use std::collections::{BTreeMap, VecDeque};

use super::clock::Clock;
use super::lease::Leases;
use super::ledger::{Deletion, Ledger, Owner};
use super::{Case, Rule, Violation};

pub(super) fn explain(
    case: &mut Case<'_>,
    ledger: &mut Ledger<'_>,
    clock: &Clock,
    leases: &Leases,
) {
    let deletions = std::mem::take(&mut ledger.deletions);
    let mut matching = Matching::new(&deletions);
    let mut by_need: Vec<usize> = (0..deletions.len()).collect();
    by_need.sort_by_key(|number| need(case, clock, leases, &deletions[*number]));
    for number in by_need {
        matching.augment(number);
    }
    for (deletion, operation) in deletions.iter().zip(&matching.held) {
        let commit = &case.commits()[deletion.position];
        ledger.owners[deletion.position] = match (*operation, deletion.lease) {
            (Some(index), _) => {
                ledger.took_effect[index] = Some(commit.revision);
                Some(Owner::Operation(index))
            }
            (None, Some(lease)) => Some(Owner::LeaseEnd(lease)),
            (None, None) => {
                let violation = Violation::new(Rule::CommitUnexplained, commit.to_string());
                case.add_violation(violation.at(commit.revision), &deletion.candidates);
                None
            }
        };
    }
}

/// How much a commit needs an operation. Once it has one, the matching never takes it away without a replacement, so
/// commits with the greatest need come first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    Unexplained,
    EndedEarly,
    Ended,
}

fn need(case: &Case<'_>, clock: &Clock, leases: &Leases, deletion: &Deletion) -> Need {
    match deletion.lease {
        None => Need::Unexplained,
        Some(lease) => match leases.broken_by(case, clock, deletion.position, lease) {
            Some(_) => Need::EndedEarly,
            None => Need::Ended,
        },
    }
}

/// The assignment of operations to commits.
struct Matching<'a> {
    deletions: &'a [Deletion],
    /// The commit for each operation.
    holder: BTreeMap<usize, usize>,
    /// The operation for each commit.
    held: Vec<Option<usize>>,
}

impl<'a> Matching<'a> {
    fn new(deletions: &'a [Deletion]) -> Self {
        Self { deletions, holder: BTreeMap::new(), held: vec![None; deletions.len()] }
    }

    /// Finds an operation for a commit. If necessary, other commits get another operation: this is a shortest
    /// augmenting path.
    fn augment(&mut self, start: usize) {
        // For each operation, the commit that would take it.
        let mut reached: BTreeMap<usize, usize> = BTreeMap::new();
        let mut queue = VecDeque::from([start]);
        while let Some(number) = queue.pop_front() {
            for operation in &self.deletions[number].candidates {
                if reached.contains_key(operation) {
                    continue;
                }
                reached.insert(*operation, number);
                match self.holder.get(operation) {
                    Some(holder) => queue.push_back(*holder),
                    None => return self.flip(&reached, *operation),
                }
            }
        }
    }

    /// Changes the assignment along the path, beginning at its end. Each commit takes the operation that it has
    /// reached, and releases its previous one.
    fn flip(&mut self, reached: &BTreeMap<usize, usize>, last: usize) {
        let mut free = Some(last);
        while let Some(operation) = free {
            let number = reached[&operation];
            self.holder.insert(operation, number);
            free = self.held[number].replace(operation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deletions(candidates: &[&[usize]]) -> Vec<Deletion> {
        let deletion = |candidates: &&[usize]| Deletion {
            position: 0,
            candidates: candidates.to_vec(),
            lease: None,
        };
        candidates.iter().map(deletion).collect()
    }

    fn matched(candidates: &[&[usize]]) -> usize {
        let deletions = deletions(candidates);
        let mut matching = Matching::new(&deletions);
        for number in 0..deletions.len() {
            matching.augment(number);
        }
        let mut used: Vec<usize> = matching.held.iter().flatten().copied().collect();
        for (deletion, operation) in deletions.iter().zip(&matching.held) {
            assert!(operation.is_none_or(|operation| deletion.candidates.contains(&operation)));
        }
        used.sort_unstable();
        let matched = used.len();
        used.dedup();
        assert_eq!(used.len(), matched, "an operation is used twice");
        matched
    }

    /// The size of the largest matching, found by trying all possibilities.
    fn largest(candidates: &[&[usize]], used: &mut Vec<usize>) -> usize {
        let Some((first, rest)) = candidates.split_first() else { return 0 };
        let mut best = largest(rest, used);
        for operation in *first {
            if !used.contains(operation) {
                used.push(*operation);
                best = best.max(1 + largest(rest, used));
                used.pop();
            }
        }
        best
    }

    #[test]
    fn the_matching_is_as_large_as_possible() {
        assert_eq!(matched(&[&[1, 2], &[1]]), 2);
        assert_eq!(matched(&[&[1, 2], &[1, 3], &[1], &[3]]), 3);
        assert_eq!(matched(&[&[1], &[1]]), 1);
        assert_eq!(matched(&[&[]]), 0);
    }

    #[test]
    fn the_matching_equals_exhaustive_search() {
        let mut seed = 1_u64;
        let mut next = |bound: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) % bound
        };
        for _ in 0..2_000 {
            let sets: Vec<Vec<usize>> =
                (0..next(6)).map(|_| (0..5).filter(|_| next(3) == 0).collect()).collect();
            let sets: Vec<&[usize]> = sets.iter().map(Vec::as_slice).collect();
            assert_eq!(matched(&sets), largest(&sets, &mut Vec::new()), "{sets:?}");
        }
    }
}
