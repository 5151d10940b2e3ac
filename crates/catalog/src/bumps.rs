//! Decides how far the revision of a keyspace is *bumped* when it replaces an earlier keyspace with its name.
//!
//! Clients of the earlier keyspace reconnect by the name. If revisions were used again, their watches would miss writes, and their
//! compares would succeed for other values. So the new keyspace begins [`etcd::REVISION_BUMP`] above its data, and is compacted there.
//!
//! That is not enough if one backup is restored twice, because both results would begin at the same revision. So the catalog keeps a
//! *floor* for the names of deleted keyspaces: about the revision to which each was last bumped. Names share 4,096 rows, which bounds
//! the records. A shared row only makes a bump larger.

use etcd::{Error, REVISION_BUMP, Transaction};

use crate::read::{record, store};
use crate::{Keyspace, keys, used_names};

/// The revision from which a bump begins for this name, unless the data has a higher one.
pub(crate) fn floor(txn: &Transaction<'_>, name: &str) -> Result<u64, Error> {
    Ok(record(txn, &keys::numbered(keys::FLOORS, used_names::row_of(name)))?.unwrap_or(0))
}

/// Remembers the floor of a keyspace that ends.
pub(crate) fn remember(txn: &mut Transaction<'_>, keyspace: &Keyspace) -> Result<(), Error> {
    // A recovery bumps a root once when it forces it, and once more for the whole keyspace.
    let recovered = keyspace.recoveries.saturating_mul(2 * REVISION_BUMP);
    let reached = keyspace.first_revision.saturating_add(recovered);
    if reached < REVISION_BUMP || reached <= floor(txn, &keyspace.name)? {
        return Ok(());
    }
    store(txn, &keys::numbered(keys::FLOORS, used_names::row_of(&keyspace.name)), &reached)
}
