//! Keeps what queries need from the descriptors of their ranges.
//!
//! Finding and decoding a descriptor takes longer than answering a get. The catalog changes rarely, so a shard keeps the results until
//! its catalog has applied another entry.

use std::collections::{BTreeMap, btree_map::Entry};

use catalog::{Catalog as _, KeyspaceId};
use keyspace::Error;
use multiraft::RangeId;
use mvcc::{AppliedMark, View};
use placement::Placement;

use crate::Address;

/// With this many ranges, a shard forgets all routes.
const ROUTES_MAX: usize = 4096;

/// Where the queries for a range go.
pub(super) struct Route {
    /// The range that stands for its keyspace, where keyspaces get fair shares.
    pub(super) first_range: RangeId,
    pub(super) address: Address,
    /// `None` if the catalog has no descriptor of the range.
    pub(super) placement: Option<Placement>,
}

impl Route {
    fn read(catalog: &View, range: RangeId) -> Result<Self, Error> {
        Ok(match catalog.descriptor(range)? {
            Some(descriptor) => Self {
                first_range: descriptor.sequencer().unwrap_or(range),
                address: Address::of_descriptor(&descriptor),
                placement: Some(descriptor.placement),
            },
            None => Self {
                first_range: range,
                address: Address::of(KeyspaceId::SYSTEM),
                placement: None,
            },
        })
    }
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Routes {
    /// The state of the catalog from which all known routes are.
    applied: AppliedMark,
    known: BTreeMap<RangeId, Route>,
}

impl Routes {
    /// The route of a range in this state of the catalog.
    pub(super) fn get(&mut self, catalog: &View, range: RangeId) -> Result<&Route, Error> {
        if self.applied != catalog.applied() || self.known.len() >= ROUTES_MAX {
            self.applied = catalog.applied();
            self.known.clear();
        }
        Ok(match self.known.entry(range) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(entry) => entry.insert(Route::read(catalog, range)?),
        })
    }
}
