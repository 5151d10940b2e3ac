//! A set of packs that stays small, because a writer gives them consecutive numbers.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use prost::Message;

use crate::BackupError;
use crate::format::{pack, unpack};
use crate::names::PackId;

/// A stored set with more runs is refused.
const RUNS_MAX: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Run {
    #[prost(message, required, tag = "1")]
    first: PackId,
    #[prost(uint64, tag = "2")]
    last: u64,
}

/// See the [module](self).
#[derive(Clone, Default)]
pub(crate) struct PackSet {
    /// The number of the last pack of each run, by its first pack. INVARIANT: Runs neither overlap nor touch.
    runs: BTreeMap<PackId, u64>,
}

impl PackSet {
    pub(crate) fn contains(&self, id: PackId) -> bool {
        let run = self.runs.range(..=id).next_back();
        run.is_some_and(|(first, &last)| first.writer == id.writer && id.number <= last)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Adds the packs of one writer from `first` to the number `last`.
    pub(crate) fn insert(&mut self, mut first: PackId, mut last: u64) {
        while let Some((&other, &other_last)) =
            self.runs.range(..=PackId { number: last.saturating_add(1), ..first }).next_back()
            && other.writer == first.writer
            && other_last.saturating_add(1) >= first.number
        {
            self.runs.remove(&other);
            first = first.min(other);
            last = last.max(other_last);
        }
        self.runs.insert(first, last);
    }

    pub(crate) fn retain_writers(&mut self, is_kept: impl Fn(u64) -> bool) {
        self.runs.retain(|first, _| is_kept(first.writer));
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut list = BytesMut::new();
        for (&first, &last) in &self.runs {
            pack(&mut list, &Run { first, last });
        }
        list.freeze()
    }

    /// `name` is the object that an error names.
    pub(crate) fn decode(mut list: Bytes, name: &str) -> Result<Self, BackupError> {
        let mut set = Self::default();
        while let Some(Run { first, last }) = unpack(&mut list, name)? {
            if last < first.number || set.runs.len() == RUNS_MAX {
                return Err(BackupError::invalid(name, "it names impossible packs"));
            }
            set.insert(first, last);
        }
        Ok(set)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_stored_set_has_exactly_the_inserted_packs() {
        let mut rng = random::SplitMix64::new(1);
        let all = || (0..2).flat_map(|writer| (0..70).map(move |number| PackId { writer, number }));
        let mut set = PackSet::default();
        let mut expected = BTreeSet::new();
        for _ in 0..60 {
            let first = PackId { writer: rng.below(2), number: rng.below(60) };
            let last = first.number + rng.below(4);
            set.insert(first, last);
            expected.extend((first.number..=last).map(|number| PackId { number, ..first }));
            set = PackSet::decode(set.encode(), "set").unwrap();
            assert_eq!(all().filter(|&id| set.contains(id)).collect::<BTreeSet<_>>(), expected);
        }
        set.insert(PackId { writer: 0, number: 0 }, 70);
        set.retain_writers(|writer| writer == 0);
        assert_eq!(set.runs.len(), 1);
    }
}
