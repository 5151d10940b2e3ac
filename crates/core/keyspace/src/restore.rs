//! The rows of a state that is built from other data, such as a snapshot of etcd.
//!
//! The restored state belongs to a new cluster. Its leases have their whole TTL again. The functions of this module return the rows, so
//! that the caller does not depend on their format.
//!
//! All members of the new cluster must build the same state, byte for byte.

use bytes::Bytes;
use mvcc::{LeaseId, Revision};
use prost::Message as _;
use proto::authpb;

use crate::keyspace::auth::FIRST_REVISION;
use crate::meta::{self, AuthRow, LeaseRow};

/// A row of the meta table: key and value.
pub type Row = (Bytes, Bytes);

/// The row of a lease with a TTL of `ttl_s` seconds, or 1 if that is lower.
#[must_use]
pub fn lease_row(id: LeaseId, ttl_s: i64) -> Row {
    (meta::lease(id), LeaseRow { ttl_s: ttl_s.max(1) }.encode_to_vec().into())
}

/// The row for a live key that is attached to a lease. In an old etcd, the lease may not exist. The key then
/// remains, unless a client grants a lease with this id.
#[must_use]
pub fn attached_row(id: LeaseId, key: &[u8]) -> Row {
    (meta::attached(id, key), Bytes::new())
}

/// The row of an active alarm. `kind` is an `etcdserverpb.AlarmType`. The member need not belong to this cluster.
#[must_use]
pub fn alarm_row(kind: i32, member: u64) -> Row {
    (meta::alarm(kind, member), Bytes::new())
}

/// The row with the compacted revision, as it was requested.
#[must_use]
pub fn compacted_row(revision: Revision) -> Row {
    (Bytes::from_static(meta::COMPACTED), Bytes::copy_from_slice(&revision.0.to_be_bytes()))
}

/// The row with the state of authentication. It contains no key for simple tokens, so those of the old cluster are invalid.
#[must_use]
pub fn auth_row(enabled: bool, revision: u64) -> Row {
    let row = AuthRow { enabled, revision: revision.max(FIRST_REVISION), ..AuthRow::default() };
    (Bytes::from_static(meta::AUTH), row.encode_to_vec().into())
}

/// The row of a user.
#[must_use]
pub fn user_row(user: &authpb::User) -> Row {
    (meta::user(&user.name), user.encode_to_vec().into())
}

/// The row of a role.
#[must_use]
pub fn role_row(role: &authpb::Role) -> Row {
    (meta::role(&role.name), role.encode_to_vec().into())
}
