//! Lets the reads of one thread share their lookups in the sequencer.
//!
//! A read needs the layout, and the last revision of each of its ranges (R1). For a get, these two lookups cost more than that of its
//! key. A busy thread begins many reads in one state of the sequencer, so it keeps the results until the sequencer applies its next entry.

use std::collections::{BTreeMap, btree_map::Entry};
use std::sync::Arc;

use mvcc::{AppliedMark, View};

use super::{Layout, RangeRow};
use crate::error::Error;

/// What earlier reads have looked up in one state of a sequencer. It pins no view, and has at most one number for each range.
#[derive(Default)]
pub struct SequencerCache(Option<Lookups>);

struct Lookups {
    applied: AppliedMark,
    layout: Arc<Layout>,
    /// [`RangeRow::revision`], by the places of the ranges.
    changed: BTreeMap<usize, i64>,
}

/// A view of a sequencer, with the lookups in this state.
pub struct CachedSequencer<'a> {
    pub(super) view: &'a View,
    lookups: &'a mut Lookups,
}

impl SequencerCache {
    /// Prepares a read in `view`, which must show the same sequencer each time. If the state differs from the last one, `layout` must
    /// return its layout.
    ///
    /// # Errors
    /// Those of `layout`.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn of<'a>(
        &'a mut self,
        view: &'a View,
        layout: impl FnOnce() -> Result<Arc<Layout>, Error>,
    ) -> Result<CachedSequencer<'a>, Error> {
        let applied = view.applied();
        let current = self.0.take_if(|lookups| lookups.applied == applied);
        // broken KeepsLookupsOfOldSequencer: let current = current.or(self.0.take());
        let lookups = match current {
            Some(lookups) => lookups,
            None => Lookups { applied, layout: layout()?, changed: BTreeMap::new() },
        };
        Ok(CachedSequencer { view, lookups: self.0.insert(lookups) })
    }
}

impl CachedSequencer<'_> {
    pub(super) fn layout(&self) -> &Arc<Layout> {
        &self.lookups.layout
    }

    /// The last revision that has changed the range at this place of the layout.
    pub(super) fn last_change(&mut self, place: usize) -> Result<i64, Error> {
        Ok(match self.lookups.changed.entry(place) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(entry) => {
                let range = self.lookups.layout.ranges()[place].id();
                *entry.insert(RangeRow::of(self.view, range)?.revision)
            }
        })
    }
}
