//! The keys of the records.

use bytes::Bytes;
use multiraft::RangeId;

use crate::KeyspaceId;

pub(crate) const ADMINISTRATORS: Bytes = Bytes::from_static(b"administrators");
pub(crate) const BACKUPS: Bytes = Bytes::from_static(b"backups");
pub(crate) const COUNTS: Bytes = Bytes::from_static(b"counts");
pub(crate) const SETTINGS: Bytes = Bytes::from_static(b"settings");
pub(crate) const VERSION: Bytes = Bytes::from_static(b"version");
pub(crate) const ACCEPTING: &str = "accepting/";
pub(crate) const DISCOVERY: &str = "discovery/";
pub(crate) const EVENTS: &str = "events/";
pub(crate) const BOOTSTRAP_ROWS: &str = "bootstrap-rows/";
pub(crate) const PORTS: &str = "ports/";
pub(crate) const ENDED_JOBS: &str = "jobs/ended/";
pub(crate) const RUNNING_JOBS: &str = "jobs/running/";
pub(crate) const KEYSPACES: &str = "keyspaces/";
pub(crate) const NAMES: &str = "names/";
pub(crate) const NODES: &str = "nodes/";
pub(crate) const RANGES: &str = "ranges/";
pub(crate) const TARGETS: &str = "targets/";
pub(crate) const TOKENS: &str = "tokens/";
pub(crate) const USED_NAMES: &str = "used-names/";

pub(crate) fn numbered(prefix: &str, id: u64) -> Bytes {
    format!("{prefix}{id:016x}").into()
}

pub(crate) fn named(prefix: &str, name: &str) -> Bytes {
    format!("{prefix}{name}").into()
}

fn number(prefix: &str, key: &[u8]) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(key.strip_prefix(prefix.as_bytes())?).ok()?, 16).ok()
}

/// What a record describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// Any node, the settings, or the cluster version.
    Node,
    /// This keyspace.
    Keyspace(KeyspaceId),
    /// This range.
    Range(RangeId),
    /// The running job with this id.
    Job(u64),
    /// Any event.
    Event,
}

impl Subject {
    /// The subject of the record with this key. `None` for the records to which nodes need not react.
    #[must_use]
    pub fn of(key: &[u8]) -> Option<Self> {
        let range = number(RANGES, key).map(RangeId).map(Self::Range);
        range
            .or_else(|| number(KEYSPACES, key).map(KeyspaceId).map(Self::Keyspace))
            .or_else(|| number(RUNNING_JOBS, key).map(Self::Job))
            .or_else(|| number(NODES, key).map(|_| Self::Node))
            .or_else(|| (key == SETTINGS || key == BACKUPS || key == VERSION).then_some(Self::Node))
            .or_else(|| number(EVENTS, key).map(|_| Self::Event))
    }
}
