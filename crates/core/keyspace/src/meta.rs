//! The rows of the meta table, which contains all state except users' keys.
//!
//! | key | value |
//! |---|---|
//! | `alarm/` kind member | empty; the alarm is active if the row exists |
//! | `attached/` lease key | empty; see [`mvcc::attached`] |
//! | `auth/role/` name | an `authpb.Role` |
//! | `auth/state` | an [`AuthRow`]; absent before the first change of a user or a role |
//! | `auth/user/` name | a [`UserRow`] |
//! | `check` | the latest corruption [`Check`](crate::Check) |
//! | `compacted` | 8 bytes: the compacted revision, as requested |
//! | `copy` | a `UInt64Value`: the epoch of the last [`Replay`](crate::replay::Replay); absent unless the keyspace follows a source |
//! | `floor` | the [token floor](crate::guards::token_floor); absent unless the keyspace has gone back in time |
//! | `guards` | the [`Guards`](crate::guards::Guards); absent if there are none |
//! | `protected/journal/` index | the changes of leases, users and roles in this log entry |
//! | `protected/revision` | the [`ProtectedRevision`](crate::protected_revision::ProtectedRevision) |
//! | `protected/trimmed` | how far the journal is removed |
//! | `lease/` lease | a [`LeaseRow`] |
//! | `lineage` | the [`Lineage`](crate::timelines::Lineage); absent unless the keyspace has forked, or has followed a source |
//! | `replicas` | a `UInt64Value`: see [`Machine::change_replicas`](crate::Machine::change_replicas) |
//! | `time/head`, `time/page/` number | the table of [commit times](crate::times) |
//! | `wait` | the last [`CommitWaitSetting`](crate::times::CommitWaitSetting); absent if the option was never changed |
//!
//! Numbers in keys are big endian, so that the rows are sorted by number. Lease IDs are signed, so their sign bit is
//! inverted.
//!
//! `compacted` repeats the compacted revision of the multi-version state. It is needed for one case: a compaction at
//! revision 0 does not change the multi-version state, but a second one must fail.

use bytes::{BufMut, Bytes, BytesMut};
use mvcc::LeaseId;

pub(crate) const ALARMS: &[u8] = b"alarm/";
pub(crate) const ATTACHED: &[u8] = mvcc::attached::PREFIX;
pub(crate) const AUTH: &[u8] = b"auth/state";
pub(crate) const ROLES: &[u8] = b"auth/role/";
pub(crate) const USERS: &[u8] = b"auth/user/";
pub(crate) const CHECK: &[u8] = b"check";
pub(crate) const COMPACTED: &[u8] = b"compacted";
pub(crate) const COPY: &[u8] = b"copy";
pub(crate) const TOKEN_FLOOR: &[u8] = b"floor";
pub(crate) const GUARDS: &[u8] = b"guards";
pub(crate) const GENERATION: &[u8] = b"replicas";
pub(crate) const JOURNAL: &[u8] = b"protected/journal/";
pub(crate) const PROTECTED_REVISION: &[u8] = b"protected/revision";
pub(crate) const TRIMMED: &[u8] = b"protected/trimmed";
pub(crate) const LEASES: &[u8] = b"lease/";
pub(crate) const LINEAGE: &[u8] = b"lineage";
pub(crate) const TIMES: &[u8] = b"time/";
pub(crate) const COMMIT_WAIT: &[u8] = b"wait";

/// A lease, as it is stored.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct LeaseRow {
    /// The TTL in seconds; at least 1.
    #[prost(int64, tag = "1")]
    pub(crate) ttl_s: i64,
}

/// The state of authentication. It changes whenever a user or a role changes.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct AuthRow {
    #[prost(bool, tag = "1")]
    pub(crate) enabled: bool,
    /// The auth revision.
    #[prost(uint64, tag = "2")]
    pub(crate) revision: u64,
    /// Simple tokens of earlier auth revisions are invalid.
    #[prost(uint64, tag = "3")]
    pub(crate) tokens_from: u64,
    /// The secret that signs simple tokens; empty before the first login.
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) token_key: Bytes,
    /// The size of all users and roles; absent until the first change after an import.
    #[prost(uint64, optional, tag = "5")]
    pub(crate) bytes: Option<u64>,
    /// Increases with each change of the [`Administrators`](crate::Administrators).
    #[prost(uint64, tag = "6")]
    pub(crate) administrators_version: u64,
    /// The users are the administrators of another keyspace.
    #[prost(bool, tag = "7")]
    pub(crate) is_copy: bool,
}

/// A user, as it is stored: an `authpb.User` with one more field.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct UserRow {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) name: Bytes,
    /// The bcrypt hash.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) password: Bytes,
    /// Sorted.
    #[prost(string, repeated, tag = "3")]
    pub(crate) roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub(crate) options: Option<proto::authpb::UserAddOptions>,
    /// The user's tokens of earlier auth revisions are invalid.
    #[prost(uint64, tag = "100")]
    pub(crate) tokens_from: u64,
}

fn key(prefix: &[u8], parts: &[&[u8]]) -> Bytes {
    let len = prefix.len() + parts.iter().map(|part| part.len()).sum::<usize>();
    let mut key = BytesMut::with_capacity(len);
    key.put_slice(prefix);
    for part in parts {
        key.put_slice(part);
    }
    key.freeze()
}

/// Whether a row belongs to the users, the guards or the alarms, which decide whether a write is admitted.
pub(crate) fn governs_writes(key: &[u8]) -> bool {
    key == AUTH || key == GUARDS || key == TOKEN_FLOOR || key.starts_with(ALARMS)
}

fn ordered(id: LeaseId) -> [u8; 8] {
    (id.0 ^ i64::MIN).to_be_bytes()
}

pub(crate) fn lease(id: LeaseId) -> Bytes {
    key(LEASES, &[&ordered(id)])
}

/// The lease of a row with this key.
pub(crate) fn lease_of(key: &[u8]) -> Option<LeaseId> {
    let id = key.strip_prefix(LEASES)?.try_into().ok()?;
    Some(LeaseId(i64::from_be_bytes(id) ^ i64::MIN))
}

pub(crate) fn attached(id: LeaseId, user_key: &[u8]) -> Bytes {
    mvcc::attached::row(id, user_key)
}

/// The prefix of the rows for all keys that are attached to a lease.
pub(crate) fn attached_to(id: LeaseId) -> Bytes {
    attached(id, b"")
}

/// Extracts the user's key from a row key that [`attached`] has built.
pub(crate) fn attached_key(key: &Bytes) -> Bytes {
    key.slice(ATTACHED.len() + 8..)
}

pub(crate) fn user(name: &[u8]) -> Bytes {
    key(USERS, &[name])
}

pub(crate) fn role(name: &[u8]) -> Bytes {
    key(ROLES, &[name])
}

pub(crate) fn alarm(kind: i32, member: u64) -> Bytes {
    key(ALARMS, &[&kind.to_be_bytes(), &member.to_be_bytes()])
}

/// The kind and the member of an alarm's row.
pub(crate) fn alarm_of(key: &[u8]) -> Option<(i32, u64)> {
    let (kind, member) = key.strip_prefix(ALARMS)?.split_at_checked(4)?;
    let kind = i32::from_be_bytes(kind.try_into().ok()?);
    Some((kind, u64::from_be_bytes(member.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keys_can_be_decoded_and_are_ordered_by_number() {
        let ids = [i64::MIN, -1, 0, 1, i64::MAX].map(LeaseId);
        for pair in ids.windows(2) {
            assert!(lease(pair[0]) < lease(pair[1]));
        }
        for id in ids {
            assert_eq!(lease_of(&lease(id)), Some(id));
            let row = attached(id, b"k/\0");
            assert!(row.starts_with(&attached_to(id)));
            assert_eq!(attached_key(&row), &b"k/\0"[..]);
        }
        assert_eq!(alarm_of(&alarm(2, 7)), Some((2, 7)));
        assert_eq!(lease_of(b"lease/short"), None);
        assert_eq!(alarm_of(b"alarm/x"), None);
    }
}
