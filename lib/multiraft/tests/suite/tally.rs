//! Counts how often each kind of event occurred in all simulations.

use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally(pub(crate) BTreeMap<&'static str, u64>);

impl Tally {
    pub(crate) fn add(&mut self, what: &'static str) {
        *self.0.entry(what).or_default() += 1;
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (what, count) in &other.0 {
            *self.0.entry(what).or_default() += count;
        }
    }

    /// Fails if one of these kinds never occurred, because then the simulations did not test it.
    pub(crate) fn must_have(&self, kinds: &[&str], seeds: u64) {
        for kind in kinds {
            assert!(self.0.contains_key(kind), "{kind} never occurred in {seeds} seeds");
        }
    }
}

/// A number from an environment variable, or the default.
pub(crate) fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}
