//! Guarded prefixes: a write needs the current *fencing token* of a lock (`docs/design/security.md#guards`).
//!
//! A lock alone excludes no one. Its holder can pause, lose its lease, wake up and write:
//!
//! | revision | client A | client B |
//! |---|---|---|
//! | 40 | creates `/lock/a`, so its token is 40; pauses | |
//! | 41 | | creates `/lock/b`, and waits |
//! | 42 | its lease ends, which deletes `/lock/a` | has the oldest key, so the current token is 41 |
//! | | wakes up and writes with 40: a guard refuses that | |
//!
//! | | rule | module |
//! |---|---|---|
//! | G1 | A token is current if it is the create revision of the oldest key below `NAME/`, before the request. | `holders` |
//! | G2 | Each put or deletion that would run needs the current token for each guard that its keys overlap. No user is exempt. | `fence` |
//! | G3 | The ranges of the lock take part in the write. So the token is current at the revision of the write. | `fence` |
//! | G4 | A keyspace that goes back in time raises its *token floor*. No token up to that is ever current again. | `floor` |
//!
//! This module has the list of [`Guards`]. It is one row of the keyspace's first range, and a change of it ends all epochs (W2).
//!
//! Source: Chubby's lock sequencers, which are its fencing tokens (Burrows, OSDI 2006, §2.4).

mod fence;
pub(crate) mod floor;
mod holders;
mod tokens;

use std::ops::Range;

use bytes::Bytes;
use mvcc::{KeySpan, Revision, View, shown_key};
use prost::Message;
use proto::quorate::v1::{Guard, GuardsResponse};

pub(crate) use fence::{Claim, ClaimResults, Fence, FenceRules};
pub use floor::token_floor;
pub(crate) use holders::LockHolders;
pub use tokens::{FENCING_TOKENS_MAX, FencingTokens};

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::limits::Limits;
use crate::meta;
use crate::request::header;
use crate::restore::Row;

/// The highest setting for [`Limits::guards_max`], so no keyspace has more guards. The leader of each range has them in memory.
pub const GUARDS_MAX: usize = 1024;

/// The maximum length of a guarded prefix, and of the name of its lock.
pub const GUARD_NAME_BYTES_MAX: usize = 256;

/// The guards of a keyspace.
///
/// INVARIANT: They are sorted by prefix. No prefix overlaps another one, or the keys of a guard's lock. Different locks have different
/// keys, so the searches for one request read no key twice.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Guards {
    #[prost(message, repeated, tag = "1")]
    list: Vec<Guard>,
}

/// The keys with which clients hold a lock, or wait for it.
pub(crate) fn lock_keys(lock: &[u8]) -> KeySpan {
    KeySpan::prefix(&[lock, b"/"].concat())
}

impl Guards {
    /// The guards in a view of a keyspace's first range.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(view: &View) -> Result<Self, Error> {
        Self::read(&Draft::new(view, None))
    }

    fn read(state: &Draft<'_>) -> Result<Self, Error> {
        let row = state.meta_get(meta::GUARDS)?.unwrap_or_default();
        Self::decode(row).map_err(|error| Error::Storage(format!("invalid guards: {error}")))
    }

    /// Checks guards from outside of the cluster, in any order.
    ///
    /// # Errors
    /// If no keyspace can have them.
    pub fn new(list: impl IntoIterator<Item = Guard>) -> Result<Self, Error> {
        let mut guards = Self::default();
        for guard in list {
            guards.insert(guard, GUARDS_MAX)?;
        }
        let precedes = |one: &Guard, next: &Guard| {
            one.prefix < next.prefix && !prefixes_overlap(&one.prefix, &next.prefix)
        };
        assert!(guards.list.is_sorted_by(precedes), "G2: a search finds all guards of a key");
        Ok(guards)
    }

    /// Whether a leader can have written this row.
    pub(crate) fn is_valid_row(row: Bytes) -> bool {
        row.len() <= GUARDS_MAX * (2 * GUARD_NAME_BYTES_MAX + 16)
            && Self::decode(row).is_ok_and(|found| Self::new(found.list.clone()) == Ok(found))
    }

    /// All of them, in the order of their prefixes.
    #[must_use]
    pub fn list(&self) -> &[Guard] {
        &self.list
    }

    /// The rows for a state that is restored at this revision.
    #[must_use]
    pub fn restored_rows(&self, revision: Revision) -> Vec<Row> {
        if self.list.is_empty() {
            return Vec::new();
        }
        vec![(meta::GUARDS.into(), self.encode_to_vec().into()), floor::raised_row(revision)]
    }

    /// The positions of the guards that have some keys from `key` to `range_end`, as a request names them.
    fn overlapping(&self, key: &[u8], range_end: &[u8]) -> Range<usize> {
        let ends_before = |guard: &Guard| guard.prefix < key && !key.starts_with(&guard.prefix);
        let first = self.list.partition_point(ends_before);
        let end = match range_end {
            [] => self.list.partition_point(|guard| guard.prefix <= key),
            [0] => self.list.len(),
            _ if range_end <= key => first,
            _ => self.list.partition_point(|guard| guard.prefix < range_end),
        };
        first..end
    }

    /// Returns false if the guard exists already.
    fn insert(&mut self, new: Guard, count_max: usize) -> Result<bool, Error> {
        let is_valid = |name: &Bytes| (1..=GUARD_NAME_BYTES_MAX).contains(&name.len());
        if !is_valid(&new.prefix) || !is_valid(&new.lock) {
            return Err(Error::GuardInvalid);
        }
        if self.list.contains(&new) {
            return Ok(false);
        }
        if self.list.len() >= count_max {
            return Err(Error::TooManyGuards);
        }
        check_lock_is_open(&new.prefix, &new.lock)?;
        for old in &self.list {
            if prefixes_overlap(&old.prefix, &new.prefix) {
                return Err(Error::Unsafe(format!(
                    "the prefix overlaps {}, which the lock {} guards: choose another one, or remove that guard",
                    shown_key(&old.prefix),
                    shown_key(&old.lock)
                )));
            }
            if is_below_lock(&new.lock, &old.lock) || is_below_lock(&old.lock, &new.lock) {
                return Err(Error::Unsafe(format!(
                    "the lock shares its keys with the guarded lock {}: choose a name that is neither below nor above that",
                    shown_key(&old.lock)
                )));
            }
            check_lock_is_open(&new.prefix, &old.lock)?;
            check_lock_is_open(&old.prefix, &new.lock)?;
        }
        let at = self.list.partition_point(|old| old.prefix < new.prefix);
        self.list.insert(at, new);
        Ok(true)
    }

    pub(crate) fn write(&self, draft: &mut Draft<'_>) {
        let row = (!self.list.is_empty()).then(|| self.encode_to_vec().into());
        draft.set(meta::GUARDS.into(), row);
    }
}

fn prefixes_overlap(one: &[u8], other: &[u8]) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

/// Whether a key, or all keys with this prefix, are among the [`lock_keys`].
fn is_below_lock(key: &[u8], lock: &[u8]) -> bool {
    key.strip_prefix(lock).is_some_and(|rest| rest.starts_with(b"/"))
}

/// Refuses a guard whose prefix overlaps the keys of a lock, because a client has no token yet when it creates its key for a lock.
fn check_lock_is_open(prefix: &[u8], lock: &[u8]) -> Result<(), Error> {
    if !lock.starts_with(prefix) && !is_below_lock(prefix, lock) {
        return Ok(());
    }
    Err(Error::Unsafe(format!(
        "the guarded prefix {} overlaps the keys of the lock {}: keep locks outside of all guarded prefixes",
        shown_key(prefix),
        shown_key(lock)
    )))
}

fn check_original(state: &Draft<'_>) -> Result<(), Error> {
    let text =
        "the keyspace follows a source, and has its guards: change them there, or promote it first";
    if state.meta_get(meta::COPY)?.is_some() { Err(Error::Unsafe(text.to_owned())) } else { Ok(()) }
}

/// Evaluates `GuardList`.
pub(crate) fn list(state: &Draft<'_>) -> Result<GuardsResponse, Error> {
    Ok(GuardsResponse { header: header(state.base()), guards: Guards::read(state)?.list })
}

/// Evaluates `GuardAdd`.
pub(crate) fn add(
    draft: &mut Draft<'_>,
    guard: &Guard,
    limits: &Limits,
) -> Result<GuardsResponse, Error> {
    check_original(draft)?;
    let mut guards = Guards::read(draft)?;
    if guards.insert(guard.clone(), limits.guards_max.min(GUARDS_MAX))? {
        guards.write(draft);
    }
    list(draft)
}

/// Evaluates `GuardRemove`.
pub(crate) fn remove(draft: &mut Draft<'_>, prefix: &[u8]) -> Result<GuardsResponse, Error> {
    check_original(draft)?;
    let mut guards = Guards::read(draft)?;
    let at = guards.list.iter().position(|guard| guard.prefix == prefix);
    guards.list.remove(at.ok_or(Error::GuardNotFound)?);
    guards.write(draft);
    list(draft)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guard(prefix: &[u8], lock: &[u8]) -> Guard {
        Guard { prefix: prefix.to_vec().into(), lock: lock.to_vec().into() }
    }

    /// All keys of at most this length, from five letters.
    fn keys(len: usize) -> Vec<Vec<u8>> {
        let mut all = vec![Vec::new()];
        if len > 0 {
            for letter in [0, b'a', b'b', b'c', 0xff] {
                all.extend(keys(len - 1).iter().map(|rest| [&[letter], &rest[..]].concat()));
            }
        }
        all
    }

    #[test]
    fn a_span_overlaps_the_guards_of_its_keys() {
        let prefixes: [&[u8]; 5] = [b"\0a", b"a", b"bb", b"b\xff", b"\xff"];
        let guards = Guards::new(prefixes.map(|prefix| guard(prefix, b"lock"))).unwrap();
        let all = keys(3);
        for key in &keys(2)[1..] {
            for end in keys(2) {
                let span =
                    crate::kv::range::Target::new(&key.clone().into(), &end.clone().into()).span();
                let has_key = |at: &usize| {
                    all.iter().any(|one| span.contains(one) && one.starts_with(prefixes[*at]))
                };
                let expected: Vec<_> = (0..prefixes.len()).filter(has_key).collect();
                assert_eq!(
                    guards.overlapping(key, &end).collect::<Vec<_>>(),
                    expected,
                    "{key:?} {end:?}"
                );
            }
        }
    }

    #[test]
    fn no_prefix_overlaps_another_one_or_a_lock() {
        let with = |prefix: &str, lock: &str| {
            Guards::new([
                guard(b"/jobs/", b"/locks/jobs"),
                guard(prefix.as_bytes(), lock.as_bytes()),
            ])
        };
        for (prefix, lock) in
            [("/jobs/", "/locks/jobs"), ("/x", "/locks/jobs"), ("/locks/jobs2", "/job")]
        {
            assert!(with(prefix, lock).is_ok(), "{prefix} {lock}");
        }
        for prefix in [
            "/jobs/",
            "/job",
            "/jobs/a",
            "/locks",
            "/locks/jobs",
            "/locks/jobs/",
            "/locks/jobs/a",
            "l/",
        ] {
            assert!(matches!(with(prefix, "l"), Err(Error::Unsafe(_))), "{prefix}");
        }
        for lock in ["/jobs", "/jobs/lock", "x", "/locks", "/locks/jobs/a"] {
            assert!(matches!(with("x", lock), Err(Error::Unsafe(_))), "{lock}");
        }
        for (prefix, lock) in [("", "l"), ("x", ""), (&"x".repeat(257), "l")] {
            assert_eq!(with(prefix, lock), Err(Error::GuardInvalid));
        }
    }

    #[test]
    fn a_row_from_outside_must_keep_the_invariant() {
        let is_valid = |list| Guards::is_valid_row(Guards { list }.encode_to_vec().into());
        assert!(is_valid(vec![guard(b"a", b"l"), guard(b"b", b"l")]));
        assert!(!is_valid(vec![guard(b"b", b"l"), guard(b"a", b"l")]));
        assert!(!is_valid(vec![guard(b"a", b"l"), guard(b"a", b"l")]));
        assert!(!Guards::is_valid_row(Bytes::from_static(b"\xff")));
    }
}
