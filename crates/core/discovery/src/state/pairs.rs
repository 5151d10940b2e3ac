//! An index from names to values.

use std::collections::BTreeSet;

/// A map with any number of values for a name. The default of `V` must be its least value.
#[derive(Debug, Default)]
pub(super) struct Pairs<V>(BTreeSet<(String, V)>);

impl<V: Ord + Default + Clone> Pairs<V> {
    /// Adds or removes a pair.
    pub(super) fn set(&mut self, name: &str, value: &V, is_present: bool) {
        let pair = (name.to_owned(), value.clone());
        if is_present {
            self.0.insert(pair);
        } else {
            self.0.remove(&pair);
        }
    }

    pub(super) fn get<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a V> + use<'a, V> {
        let first = (name.to_owned(), V::default());
        let end = (format!("{name}\0"), V::default());
        self.0.range(first..end).map(|(_, value)| value)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }
}
