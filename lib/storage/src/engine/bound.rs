//! The first and the last key of a slice.
//!
//! The bounds of all slices stay in memory, and each change writes them to the manifest. A client chooses the length of its
//! keys, so a bound has only the beginning of a long one. A comparison that this does not decide reads the key from the file.

use std::cmp::Ordering;

use bytes::Bytes;
use mvcc::engine::partition::shifted;

/// The length from which a key is cut.
const KEY_BYTES_MAX: usize = 256;

/// A key, or its beginning. Two bounds have the order of their keys, unless they are cut and equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Bound {
    pub prefix: Bytes,
    /// Whether the key is longer than the prefix.
    pub is_cut: bool,
}

impl Bound {
    pub(super) fn of(key: &[u8]) -> Bound {
        let prefix = Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]);
        Bound { is_cut: prefix.len() < key.len(), prefix }
    }

    /// The key, unless it is cut.
    pub(super) fn whole(&self) -> Option<&Bytes> {
        (!self.is_cut).then_some(&self.prefix)
    }

    /// Compares its key with another one. Returns `None` if the prefix does not decide.
    pub(super) fn compare(&self, key: &[u8]) -> Option<Ordering> {
        let order = self.prefix[..].cmp(key);
        match order {
            _ if !self.is_cut => Some(order),
            Ordering::Less if key.starts_with(&self.prefix) => None,
            _ => Some(order.then(Ordering::Greater)),
        }
    }

    /// The same key in another partition.
    pub(super) fn shifted_by(&self, shift: u64) -> Bound {
        Bound { prefix: shifted(&self.prefix, shift).into_owned().into(), is_cut: self.is_cut }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decided_comparison_is_that_of_the_keys() {
        let lengths = [0, KEY_BYTES_MAX - 1, KEY_BYTES_MAX, KEY_BYTES_MAX + 1];
        let with_end =
            |len| [&b""[..], b"a", b"m", b"z"].map(|end| [&vec![b'm'; len], end].concat());
        let keys = lengths.map(with_end).concat();
        for (own, other) in keys.iter().flat_map(|own| keys.iter().map(move |other| (own, other))) {
            let (bound, other_bound) = (Bound::of(own), Bound::of(other));
            match bound.compare(other) {
                Some(order) => assert_eq!([order, bound.cmp(&other_bound)], [own.cmp(other); 2]),
                None => assert!(bound.is_cut && bound == other_bound),
            }
        }
    }
}
