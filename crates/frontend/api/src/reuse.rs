//! Closes old connections to a keyspace that was deleted and then created again with the same name.
//!
//! A node checks a certificate only in the handshake, and a firewall checks only new connections. So without this rule:
//!
//! 1. The owner of the keyspace `a` opens a connection.
//! 2. The administrator deletes `a`, revokes the certificate, and creates `a` for another owner.
//! 3. The first owner uses the new keyspace on the old connection.
//!
//! Keyspace ids increase, so they serve as a clock. A connection records the next keyspace id before its handshake. If its node lags, the
//! connection only seems older than it is, which is safe.
//!
//! INVARIANT: The node that serves a call makes the check, against the keyspace that it really uses. Forwarded connections
//! carry the age of the client's connection.

use std::cell::Cell;

use catalog::{Catalog as _, DEFAULT_KEYSPACE, KeyspaceId};
use keyspace::Error;
use mvcc::View;

use crate::select::Selector;

/// When a client connected, relative to the creation of keyspaces.
#[derive(Debug)]
pub(crate) struct Age {
    /// Keyspaces from this id on are newer than the connection.
    pub(crate) next_keyspace_id: u64,
    must_end: Cell<bool>,
}

impl Age {
    pub(crate) fn new(next_keyspace_id: u64) -> Self {
        Self { next_keyspace_id, must_end: Cell::new(false) }
    }

    /// Checks that the connection may use a keyspace with a reused name and this id.
    pub(crate) fn check(&self, reusing_id: KeyspaceId) -> Result<(), Error> {
        if reusing_id.0 < self.next_keyspace_id { Ok(()) } else { Err(Error::ConnectionOutdated) }
    }

    /// Marks the connection for closing, because one of its calls has failed `check` on this node or another one.
    pub(crate) fn end(&self) {
        self.must_end.set(true);
    }

    pub(crate) fn must_end(&self) -> bool {
        self.must_end.get()
    }

    /// Whether the address or the certificate of the connection names a keyspace that reuses a name and is newer than the connection. False
    /// for the connections of administrators and of other tenants, which stay open.
    pub(crate) fn is_outdated(&self, selector: &Selector, catalog: &View) -> bool {
        let is_too_new = |name: &str| {
            let found = catalog.keyspace_named(name).ok().flatten();
            found.is_some_and(|found| self.check(found.id()).is_err())
                && catalog.was_used(name) == Ok(true)
        };
        match &selector.fixed {
            Some(name) => is_too_new(name),
            None if selector.allowed.iter().any(|name| name == DEFAULT_KEYSPACE) => false,
            None => selector.allowed.iter().any(|name| is_too_new(name)),
        }
    }
}
