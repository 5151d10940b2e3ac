//! Arithmetic of majorities and joint majorities.
//!
//! Raft needs two results from a set of voters:
//!
//! - How far has a majority progressed? ([`Majority::reached`], [`Joint::reached`].) The commit index and confirmed
//!   reads depend on this.
//! - Is a vote won, lost or still open? ([`Majority::verdict`], [`Joint::verdict`].)
//!
//! While the membership changes through a joint configuration, there are two sets of voters, and a decision needs a
//! majority of each (Raft §6).
//!
//! The caller passes a function that returns the value or the vote of each voter. This module stores nothing, and does
//! not allocate memory for up to [`INLINE_VOTERS`] voters.
//!
//! # Empty sets
//!
//! An empty set never prevents a decision: it has reached everything, and its votes are won. A configuration that is
//! not joint is therefore a [`Joint`] whose second set is empty. Callers must make sure that at least one set has
//! voters.
//!
//! # Known mistakes
//!
//! - A voter without a value has reached nothing. It still counts as a member of the set. A function that ignores it
//!   would take the majority of those that responded for a majority of all.
//! - The value that a majority has reached is an order statistic, where off-by-one errors are easy.
//!   `tests/suite/quorum.rs` compares all functions with a search through all subsets.
//!
//! # Sources
//!
//! Raft §5 and §6. etcd-io/raft has the same arithmetic in its package `quorum`.

use std::collections::BTreeSet;

/// The maximum number of voters in a set for which no memory is allocated.
pub const INLINE_VOTERS: usize = 16;

/// The progress of a quorum, ordered from the least to the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reached<T> {
    /// No quorum has a value for each of its members.
    Nothing,
    /// All members of some quorum have reached this value. No quorum has reached a greater one.
    UpTo(T),
    /// There are no voters.
    Everything,
}

impl<T> Reached<T> {
    /// The value, if a quorum has reached one.
    pub fn value(self) -> Option<T> {
        match self {
            Self::UpTo(value) => Some(value),
            Self::Nothing | Self::Everything => None,
        }
    }
}

/// The state of a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// A quorum has voted yes.
    Won,
    /// No quorum can still vote yes.
    Lost,
    /// The result depends on voters that have not voted yet.
    Open,
}

/// The size of a majority of a set with this many voters.
///
/// ```
/// assert_eq!([1, 2, 2, 3, 3], [1, 2, 3, 4, 5].map(quorate_raft::quorum::majority_of));
/// ```
pub const fn majority_of(voters: usize) -> usize {
    voters / 2 + 1
}

/// The majorities of one set of voters.
#[derive(Clone, Copy, Debug)]
pub struct Majority<'a, I>(pub &'a BTreeSet<I>);

impl<I: Copy + Ord> Majority<'_, I> {
    /// The greatest value that a majority has reached. `of` returns the value of a voter, or `None` if it has none.
    ///
    /// ```
    /// use quorate_raft::quorum::{Majority, Reached};
    /// let voters = [1, 2, 3].into();
    /// let matched = |voter| match voter { 1 => Some(9), 2 => Some(4), _ => None };
    /// assert_eq!(Reached::UpTo(4), Majority(&voters).reached(matched));
    /// ```
    pub fn reached<T: Copy + Ord>(&self, of: impl Fn(I) -> Option<T>) -> Reached<T> {
        let count = self.0.len();
        if count == 0 {
            return Reached::Everything;
        }
        if count <= INLINE_VOTERS {
            let mut values = [None; INLINE_VOTERS];
            for (slot, &voter) in values.iter_mut().zip(self.0) {
                *slot = of(voter);
            }
            reached_by_majority(&mut values[..count])
        } else {
            let mut values: Vec<Option<T>> = self.0.iter().map(|&voter| of(voter)).collect();
            reached_by_majority(&mut values)
        }
    }

    /// The state of a vote. `of` returns the vote of a voter, or `None` if it has not voted yet.
    pub fn verdict(&self, of: impl Fn(I) -> Option<bool>) -> Verdict {
        if self.0.is_empty() {
            return Verdict::Won;
        }
        let (mut yes, mut missing) = (0, 0);
        for &voter in self.0 {
            match of(voter) {
                Some(true) => yes += 1,
                Some(false) => {}
                None => missing += 1,
            }
        }
        let needed = majority_of(self.0.len());
        if yes >= needed {
            Verdict::Won
        } else if yes + missing >= needed {
            Verdict::Open
        } else {
            Verdict::Lost
        }
    }
}

/// The value that a majority has reached, given the values of all voters.
///
/// After an ascending sort of `n` values, `majority_of(n)` of them are at or after the index `n - majority_of(n)`. So a
/// majority has reached the value at this index. Missing values sort first.
fn reached_by_majority<T: Copy + Ord>(values: &mut [Option<T>]) -> Reached<T> {
    let index = values.len() - majority_of(values.len());
    values.sort_unstable();
    debug_assert!(values.iter().filter(|&&v| v >= values[index]).count() > values.len() / 2);
    match values[index] {
        Some(value) => Reached::UpTo(value),
        None => Reached::Nothing,
    }
}

/// The quorums of a configuration that may be joint: a quorum contains a majority of each set.
#[derive(Clone, Copy, Debug)]
pub struct Joint<'a, I> {
    /// The voters. In a joint configuration, the new voters.
    pub incoming: &'a BTreeSet<I>,
    /// In a joint configuration, the old voters. Otherwise empty.
    pub outgoing: &'a BTreeSet<I>,
}

impl<I: Copy + Ord> Joint<'_, I> {
    /// The greatest value that a majority of each set has reached.
    pub fn reached<T: Copy + Ord>(&self, of: impl Fn(I) -> Option<T>) -> Reached<T> {
        Majority(self.incoming).reached(&of).min(Majority(self.outgoing).reached(&of))
    }

    /// The state of a vote that must be won in both sets.
    pub fn verdict(&self, of: impl Fn(I) -> Option<bool>) -> Verdict {
        let verdicts = [Majority(self.incoming).verdict(&of), Majority(self.outgoing).verdict(&of)];
        match verdicts {
            [Verdict::Lost, _] | [_, Verdict::Lost] => Verdict::Lost,
            [Verdict::Won, Verdict::Won] => Verdict::Won,
            _ => Verdict::Open,
        }
    }
}
