//! The administrators of the cluster are the users of `default` with the role `root`, as in etcd.
//!
//! The leader of `default` copies them into the users of the catalog. So every node can check their passwords and tokens,
//! even if it has no replica of `default`, or if that keyspace has no quorum.

use keyspace::{Administrators, Error, Transaction};
use multiraft::RangeId;
use prost::Message;

use crate::read::store;
use crate::{Catalog as _, KeyspaceId, keys};

/// Identifies a state of the administrators of `default`.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CopiedAdministrators {
    #[prost(uint64, tag = "1")]
    range: u64,
    #[prost(uint64, tag = "2")]
    generation: u64,
    #[prost(uint64, tag = "3")]
    version: u64,
}

impl CopiedAdministrators {
    /// Identifies this [version](Administrators::version) in this range. A restore or a recovery can lower the version, but it also raises
    /// the id or the generation of the range, so later states still compare higher.
    #[must_use]
    pub fn new(range: RangeId, generation: u64, version: u64) -> Self {
        Self { range: range.0, generation, version }
    }

    /// Whether this state is the same as `other`, or a later one.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        (self.range, self.generation, self.version)
            >= (other.range, other.generation, other.version)
    }
}

/// Replaces the users of the catalog, unless it has a later copy.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AdministratorsChange {
    #[prost(message, required, tag = "1")]
    state: CopiedAdministrators,
    #[prost(message, required, tag = "2")]
    administrators: Administrators,
}

impl AdministratorsChange {
    /// The administrators that were read from this range.
    #[must_use]
    pub fn new(range: RangeId, generation: u64, administrators: Administrators) -> Self {
        Self {
            state: CopiedAdministrators::new(range, generation, administrators.version()),
            administrators,
        }
    }
}

pub(crate) fn change(
    txn: &mut Transaction<'_>,
    change: &AdministratorsChange,
) -> Result<(), Error> {
    let default = txn.keyspace(KeyspaceId::DEFAULT)?.unwrap_or_default();
    let is_of_default = default.ranges().any(|range| range.0 == change.state.range);
    if is_of_default && !txn.administrators()?.includes(&change.state) {
        txn.set_users(&change.administrators)?;
        store(txn, &keys::ADMINISTRATORS, &change.state)?;
    }
    Ok(())
}
