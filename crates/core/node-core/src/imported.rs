//! Checks a state that a replica has not built from its own log: a snapshot of a peer, a copy, or a backup.

use keyspace::{Expected, Origin, StateError};

use crate::range::apply::{MEMBERSHIP_ROW, stored_membership};

/// Checks the rows of the state machine ([`keyspace::check_state`]) and the one of consensus. Calls `pause` after each row.
///
/// # Errors
/// The first problem. No replica may use the state then.
pub fn check_imported(
    view: &mvcc::View,
    origin: Origin,
    pause: &dyn Fn(),
) -> Result<(), StateError> {
    keyspace::check_state(view, Expected { origin, own_row: MEMBERSHIP_ROW }, pause)?;
    let membership = stored_membership(view);
    membership.map(drop).map_err(|error| StateError::Invalid(format!("its membership: {error}")))
}
