//! The contents of etcd's database, and the snapshots that etcd's tools save and restore.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | [`RevisionKey`], 17 or 18 bytes | `mvccpb.KeyValue`; in a tombstone, only the key is set |
//! | `meta` | `consistent_index`, `term` | u64, big-endian |
//! | | `scheduledCompactRev`, `finishedCompactRev` | revision key |
//! | | `confState` | `raftpb.ConfState` as JSON |
//! | | `storageVersion` | text, from 3.6 on |
//! | `lease` | lease id, 8 bytes big-endian | `leasepb.Lease` |
//! | `members` | member id, hexadecimal | JSON, see [`Member`] |
//! | `members_removed` | member id, hexadecimal | `removed` |
//! | `cluster` | `clusterVersion` | text |
//! | `alarm` | `etcdserverpb.AlarmMember` | empty |
//! | `auth` | `authEnabled` | 0 or 1, a byte |
//! | | `authRevision` | u64, big-endian |
//! | `authUsers`, `authRoles` | name | `authpb.User`, `authpb.Role` |
//!
//! The revision of the store is not stored explicitly. It is the main revision of the last key in the bucket `key`, or
//! the compacted revision if that is higher.
//!
//! When etcd opens the file, it reads the whole bucket `key` and builds its index from it. Therefore the oldest version
//! of a key in the file must contain the correct creation revision and version number. A tombstone does not need the
//! version that it deleted.
//!
//! A snapshot, as a stream and as a file, consists of this database, whose length is a multiple of 512 bytes, and its
//! SHA-256 (32 bytes). [`Chunks`] creates the stream from a file, and [`verify`] checks a file.
//!
//! Sources: etcd's `server/mvcc/kvstore.go` and `revision.go`, `server/mvcc/buckets`, `server/lease/lessor.go`,
//! `server/etcdserver/api/membership/store.go`, and files that were written by etcd 3.4.23 and 3.5.1.
//!
//! # Caveats
//!
//! - For versions at or below the compacted revision, the sub-revisions may differ from the original ones. They only
//!   distinguish versions with the same main revision. `etcdutl snapshot status` prints a hash that depends on them.
//! - The time to live of a restored lease starts again when the restored cluster has a leader. It is the full time, or
//!   the remaining time at the last lease checkpoint.

mod read;
mod records;
mod stream;
mod write;

pub use read::{Auth, Named, Snapshot, SnapshotError, Status, Versions};
pub use records::{Alarm, Lease, Member, RevisionKey, Version};
pub use stream::{Chunk, Chunks, DIGEST_BYTES, Digest, VerifyError, verify};
pub use write::{Meta, SnapshotWriter};

/// All buckets of an etcd database, in ascending order. etcd's tools fail if one of them is missing.
pub const BUCKETS: [&str; 10] = [
    "alarm",
    "auth",
    "authRoles",
    "authUsers",
    "cluster",
    "key",
    "lease",
    "members",
    "members_removed",
    "meta",
];
