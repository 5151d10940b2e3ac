//! The keys under which a keyspace stores the data of service discovery.
//!
//! | key below `/consul/` | value | lease |
//! |---|---|---|
//! | `kv/KEY` | an [`Entry`](crate::kv::Entry) | |
//! | `nodes/NODE` | the [`Record`](crate::records::Record) of a node | |
//! | `services/SERVICE/NODE/ID` | the record of an instance | |
//! | the key of a record, and `/CHECK` | empty: the *heartbeat* of a TTL check | the TTL |
//! | `sessions/ids/ID` | a [`Session`](crate::records::Session) | twice its TTL |
//! | `sessions/locks/KEY` | a [`Lock`](crate::records::Lock) | |
//! | `checker` | the Quorate node that runs the checks | a few seconds |
//!
//! The name of a service comes first, so that one permission covers all its instances. Names of services and nodes are in lower
//! case, because DNS ignores case. All parts but `KEY` are percent-encoded.

use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

/// The prefix of all keys.
pub const ROOT: &str = "/consul/";
/// The prefix of the key-value store.
pub const KV: &str = "/consul/kv/";
/// The prefix of nodes.
pub const NODES: &str = "/consul/nodes/";
/// The prefix of instances.
pub const SERVICES: &str = "/consul/services/";
/// The prefix of sessions.
pub const SESSIONS: &str = "/consul/sessions/ids/";
/// The prefix of locks.
pub const LOCKS: &str = "/consul/sessions/locks/";
/// The key of the node that runs the checks.
pub const CHECKER: &str = "/consul/checker";

/// The prefixes that a [`State`](crate::State) contains. It must be loaded in this order, because each refers to the earlier ones.
pub const OF_STATE: [&str; 5] = [NODES, SERVICES, SESSIONS, LOCKS, CHECKER];

/// The prefixes of the keys that say who holds something now. An earlier value of them must never return.
pub const OF_OWNERS: [&str; 3] = [SESSIONS, LOCKS, CHECKER];

const ESCAPED: &AsciiSet = &CONTROLS.add(b'/').add(b'%').add(b' ');

fn part(text: &str) -> impl std::fmt::Display {
    utf8_percent_encode(text, ESCAPED)
}

/// The stored key of an entry.
#[must_use]
pub fn entry(key: &str) -> Bytes {
    [KV, key].concat().into()
}

/// The key of the lock on an entry.
#[must_use]
pub fn lock(key: &str) -> Bytes {
    [LOCKS, key].concat().into()
}

/// The key of a session.
#[must_use]
pub fn session(id: &str) -> Bytes {
    format!("{SESSIONS}{}", part(id)).into()
}

/// The key of a node.
#[must_use]
pub fn node(name: &str) -> Bytes {
    format!("{NODES}{}", part(&name.to_ascii_lowercase())).into()
}

/// The prefix of the instances of a service.
#[must_use]
pub fn service(name: &str) -> String {
    format!("{SERVICES}{}/", part(&name.to_ascii_lowercase()))
}

/// The key of an instance.
#[must_use]
pub fn instance(name: &str, node: &str, id: &str) -> Bytes {
    format!("{}{}/{}", service(name), part(&node.to_ascii_lowercase()), part(id)).into()
}

/// The key of the heartbeat of a check in this record. Without a check, the prefix of all its heartbeats.
#[must_use]
pub fn heartbeat(record: &[u8], check: &str) -> Bytes {
    [record, format!("/{}", part(check)).as_bytes()].concat().into()
}

/// What a stored key stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stored<'a> {
    Entry(&'a str),
    Record,
    Heartbeat { record: &'a str },
    Session(&'a str),
    Lock(&'a str),
    Checker,
}

impl<'a> Stored<'a> {
    pub(crate) fn of(key: &'a [u8]) -> Option<Self> {
        let key = str::from_utf8(key).ok()?;
        if key == CHECKER {
            return Some(Self::Checker);
        }
        for (prefix, record_parts) in [(NODES, 1), (SERVICES, 3)] {
            let Some(rest) = key.strip_prefix(prefix) else { continue };
            if rest.split('/').count() == record_parts + 1 {
                return Some(Self::Heartbeat { record: key.rsplit_once('/')?.0 });
            }
            return Some(Self::Record);
        }
        let session = || key.strip_prefix(SESSIONS).map(Self::Session);
        let lock = || key.strip_prefix(LOCKS).map(Self::Lock);
        key.strip_prefix(KV).map(Self::Entry).or_else(session).or_else(lock)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_reach_the_keys_of_another_service() {
        let key = instance("Web/a", "N", "x/Y");
        let record = "/consul/services/web%2Fa/n/x%2FY";
        assert_eq!(key, record);
        assert_eq!(Stored::of(&key), Some(Stored::Record));
        assert_eq!(Stored::of(&heartbeat(&key, "a/b")), Some(Stored::Heartbeat { record }));
    }
}
