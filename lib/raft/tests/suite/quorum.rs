//! The majority arithmetic, compared with functions that try all subsets of the voters.

use std::collections::{BTreeMap, BTreeSet};

use quorate_raft::quorum::{INLINE_VOTERS, Joint, Majority, Reached, Verdict, majority_of};

use crate::rng::Rng;

type Set = BTreeSet<u8>;

/// Whether `members`, with a bit for each of the `voters`, is a majority.
fn is_majority(voters: &[u8], members: u32) -> bool {
    2 * members.count_ones() as usize > voters.len()
}

/// The greatest value that some majority has reached.
fn expected_reached(voters: &Set, of: &BTreeMap<u8, u64>) -> Reached<u64> {
    let voters: Vec<u8> = voters.iter().copied().collect();
    if voters.is_empty() {
        return Reached::Everything;
    }
    let mut best = Reached::Nothing;
    for members in 0..1u32 << voters.len() {
        if !is_majority(&voters, members) {
            continue;
        }
        let lowest = (0..voters.len())
            .filter(|n| members & (1 << n) != 0)
            .map(|n| of.get(&voters[n]).copied())
            .min()
            .flatten();
        if let Some(value) = lowest {
            best = best.max(Reached::UpTo(value));
        }
    }
    best
}

/// Tries all possible votes of the voters that have not voted yet, and all majorities.
fn expected_verdict(sets: [&Set; 2], of: &BTreeMap<u8, bool>) -> Verdict {
    let all: Vec<u8> = sets[0].union(sets[1]).copied().collect();
    let missing: Vec<u8> = all.iter().copied().filter(|v| !of.contains_key(v)).collect();
    let is_won = |votes: &BTreeMap<u8, bool>| {
        sets.iter().all(|set| {
            let voters: Vec<u8> = set.iter().copied().collect();
            voters.is_empty()
                || (0..1u32 << voters.len()).any(|members| {
                    is_majority(&voters, members)
                        && (0..voters.len())
                            .filter(|n| members & (1 << n) != 0)
                            .all(|n| votes.get(&voters[n]) == Some(&true))
                })
        })
    };
    let results = (0..1u32 << missing.len()).map(|bits| {
        let mut votes = of.clone();
        for (n, voter) in missing.iter().enumerate() {
            votes.insert(*voter, bits & (1 << n) != 0);
        }
        is_won(&votes)
    });
    let (mut can_win, mut can_lose) = (false, false);
    for won in results {
        can_win |= won;
        can_lose |= !won;
    }
    match (can_win, can_lose) {
        (true, false) => Verdict::Won,
        (false, _) => Verdict::Lost,
        (true, true) => Verdict::Open,
    }
}

#[test]
fn majority_sizes() {
    assert_eq!([1, 2, 2, 3, 3, 4, 4], [1, 2, 3, 4, 5, 6, 7].map(majority_of));
}

#[test]
fn majorities_reach_the_expected_values() {
    // All combinations of the values 0 to 3 or no value for up to five voters.
    for count in 0..=5u32 {
        let voters: Set = (1..=u8::try_from(count).unwrap()).collect();
        for code in 0..5u32.pow(count) {
            let mut of = BTreeMap::new();
            for voter in &voters {
                let digit = code / 5u32.pow(u32::from(*voter) - 1) % 5;
                if digit > 0 {
                    of.insert(*voter, u64::from(digit) - 1);
                }
            }
            let got = Majority(&voters).reached(|v| of.get(&v).copied());
            assert_eq!(expected_reached(&voters, &of), got, "{of:?} of {voters:?}");
        }
    }
}

#[test]
fn joint_majorities_reach_the_expected_values() {
    let mut rng = Rng::new(7);
    for _ in 0..4_000 {
        let mut sets = [Set::new(), Set::new()];
        let mut of = BTreeMap::new();
        for voter in 1..=7 {
            for set in &mut sets {
                if rng.below(2) == 0 {
                    set.insert(voter);
                }
            }
            if rng.below(4) > 0 {
                of.insert(voter, rng.below(6));
            }
        }
        let [incoming, outgoing] = &sets;
        let got = Joint { incoming, outgoing }.reached(|v| of.get(&v).copied());
        let expected = expected_reached(incoming, &of).min(expected_reached(outgoing, &of));
        assert_eq!(expected, got, "{of:?} of {sets:?}");
    }
}

#[test]
fn large_sets_reach_the_expected_values() {
    let voters: Set = (1..=u8::try_from(INLINE_VOTERS).unwrap() + 1).collect();
    let mut rng = Rng::new(11);
    for _ in 0..4 {
        let of: BTreeMap<u8, u64> = voters.iter().map(|v| (*v, rng.below(9))).collect();
        assert_eq!(
            expected_reached(&voters, &of),
            Majority(&voters).reached(|v| of.get(&v).copied())
        );
    }
}

#[test]
fn votes_have_the_expected_verdicts() {
    // All pairs of subsets of four voters, with a missing vote, a no or a yes from each voter.
    for sets in 0..256u32 {
        let subset =
            |shift: u32| -> Set { (0..4).filter(|n| sets >> shift & (1 << n) != 0).collect() };
        let (incoming, outgoing) = (subset(0), subset(4));
        for code in 0..81u32 {
            let mut of = BTreeMap::new();
            for voter in 0..4u8 {
                match code / 3u32.pow(u32::from(voter)) % 3 {
                    0 => {}
                    digit => drop(of.insert(voter, digit == 2)),
                }
            }
            let joint = Joint { incoming: &incoming, outgoing: &outgoing };
            let got = joint.verdict(|v| of.get(&v).copied());
            assert_eq!(expected_verdict([&incoming, &outgoing], &of), got, "{of:?} {joint:?}");
            if outgoing.is_empty() {
                assert_eq!(got, Majority(&incoming).verdict(|v| of.get(&v).copied()));
            }
        }
    }
}

/// Mistake 4: a leader commits without a quorum, because it sorts only the values that exist, or takes the wrong one of
/// the two middle values.
#[test]
fn regression_4_missing_values_count_and_half_is_no_majority() {
    let four: Set = [1, 2, 3, 4].into();
    // Two of four voters are not a majority.
    let half = |v: u8| Some(if v <= 2 { 9u64 } else { 3 });
    assert_eq!(Reached::UpTo(3), Majority(&four).reached(half));
    // Only one voter has a value.
    let one = |v: u8| (v == 1).then_some(9u64);
    assert_eq!(Reached::Nothing, Majority(&four).reached(one));
    // A replica that is not in the set does not count.
    let two: Set = [1, 2].into();
    assert_eq!(Reached::UpTo(1), Majority(&two).reached(|v| Some(u64::from(v))));
}

#[test]
fn the_empty_set_never_prevents_a_decision() {
    let none = Set::new();
    assert_eq!(Reached::Everything, Majority(&none).reached(|_| Some(1u64)));
    assert_eq!(None, Reached::<u64>::Everything.value());
    assert_eq!(Verdict::Won, Majority(&none).verdict(|_| None));
}
