//! The records of the cluster: which keyspaces exist, which range stores each of them, and where its replicas are.

use catalog::{Catalog as _, KeyspaceId, KeyspacePhase, Placed, RangeRef};
use multiraft::RangeId;
use mvcc::View;

use super::shards::Core;
use crate::check::{Finding, unreadable};

/// A keyspace. A later keyspace with the same name has another id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Keyspace {
    pub(crate) id: u64,
    /// The range that stores its keys, leases and users.
    pub(crate) range: RangeId,
}

impl Keyspace {
    pub(crate) fn of(placed: &Placed) -> Self {
        Self { id: placed.keyspace.id().0, range: placed.range.id() }
    }
}

/// The records as far as one node has applied them.
pub(crate) struct Catalog(View);

impl Catalog {
    /// The range that stores the records. Every member has a replica of it, with the id of this member. It has no placement,
    /// and never hibernates.
    pub(crate) const RANGE: RangeId = catalog::SYSTEM_RANGE;

    /// The keyspace that exists from the start, and is never deleted.
    pub(crate) const DEFAULT: Keyspace =
        Keyspace { id: KeyspaceId::DEFAULT.0, range: catalog::FIRST_DEFAULT_RANGE };

    pub(crate) fn of(core: &Core) -> Self {
        Self::of_shard(core.first())
    }

    /// The records that one shard knows. They may be older than those of its node.
    pub(crate) fn of_shard(shard: &node_core::Shard<super::host::Engine>) -> Self {
        Self(shard.catalog())
    }

    /// The index of the last entry that these records include.
    pub(crate) fn applied(&self) -> u64 {
        self.0.applied().index
    }

    pub(crate) fn records(&self) -> &View {
        &self.0
    }

    /// The keyspaces that clients can use.
    pub(crate) fn keyspaces(&self) -> Result<Vec<Keyspace>, Finding> {
        Ok(self
            .placed()?
            .iter()
            .filter(|one| is_ready(one) && one.range.sequencer().is_none())
            .map(Keyspace::of)
            .collect())
    }

    /// The keyspace with this name, if clients can use it.
    pub(crate) fn by_name(&self, name: &str) -> Result<Option<Keyspace>, Finding> {
        let Some(keyspace) = self.0.keyspace_named(name).map_err(unreadable)? else {
            return Ok(None);
        };
        let placed = self.0.placed_keyspace(keyspace.id()).map_err(unreadable)?;
        Ok(placed.filter(is_ready).as_ref().map(Keyspace::of))
    }

    /// The record of `default`.
    pub(crate) fn default_record(&self) -> Result<catalog::Keyspace, Finding> {
        Ok(self.0.keyspace(KeyspaceId::DEFAULT).map_err(unreadable)?.unwrap_or_default())
    }

    /// Whether the range belonged to a keyspace that was deleted, or to an attempt to load one.
    pub(crate) fn was_deleted(&self, range: RangeId) -> bool {
        self.0.was_deleted(range) == Ok(true)
    }

    /// How a request names a range.
    pub(crate) fn reference(&self, range: RangeId) -> RangeRef {
        self.0.descriptor(range).ok().flatten().map_or(range.into(), |found| found.reference())
    }

    /// `None` if the range has no placement, or is unknown.
    pub(crate) fn placement(
        &self,
        range: RangeId,
    ) -> Result<Option<placement::Placement>, Finding> {
        Ok(self.0.descriptor(range).map_err(unreadable)?.map(|record| record.placement))
    }

    pub(crate) fn placed(&self) -> Result<Vec<Placed>, Finding> {
        self.0.all_placed().map_err(unreadable)
    }

    /// All ranges that have a placement, as the planner sees them.
    pub(crate) fn placed_ranges(&self) -> Result<Vec<placement::Range>, Finding> {
        Ok(self.placed()?.iter().map(Placed::for_planner).collect())
    }

    pub(crate) fn nodes(&self) -> Result<Vec<placement::Node>, Finding> {
        self.0.nodes().map_err(unreadable)
    }

    pub(crate) fn running_jobs(&self) -> Result<Vec<catalog::Job>, Finding> {
        self.0.running_jobs().map_err(unreadable)
    }
}

fn is_ready(placed: &Placed) -> bool {
    placed.keyspace.phase() == KeyspacePhase::Ready
}
