//! Checks the meta rows of a state that this replica has not built from its own log.
//!
//! The state machine trusts the rows that it has written: it computes with their numbers, and a row that it cannot decode
//! stops the member. So a snapshot must pass [`check_state`] before a replica uses it. The crate `mvcc` checks the keys and
//! their history while it imports them.
//!
//! INVARIANT: A state that has passed the check for any [`Origin`] passes the one for [`Origin::Cluster`] after any number of
//! requests. Otherwise its replicas could not move. Therefore the limits for data from outside are lower.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mvcc::{KeySpan, LeaseId, ReadError, View, shown_key};
use prost::{Message, encoding};
use proto::authpb;

use crate::guards::Guards;
use crate::guards::floor::TokenFloor;
use crate::keyspace::check::Check;
use crate::limits::Limits;
use crate::meta::{self, AuthRow, LeaseRow, UserRow};
use crate::split::{
    DataSpan, LEASED_RANGES_BYTES_MAX, Layout, LeasedRanges, RangeRow, Totals, rows,
};
use crate::timelines::Lineage;

/// The highest revision or auth revision of data from outside. It leaves 2^61 writes until [`mvcc::NUMBER_MAX`].
pub const IMPORTED_REVISION_MAX: i64 = 1 << 62;

/// The highest revision to which a restore may bump a state. Its later backups must stay below the limit for imports.
pub const BUMPED_REVISION_MAX: i64 = IMPORTED_REVISION_MAX - (1 << 60);

/// A name of a user or a role is a key in etcd's database, which has no longer ones.
const NAME_BYTES_MAX: usize = 32 << 10;

/// The leader reads all alarms after each change. Clients can activate a quarter of this number, and members add their own.
const ALARMS_MAX: usize = 1024;

/// The size of one user together with its roles. Each node that the user calls has all this in memory. It is the highest setting for
/// [`Limits::accounts_bytes_max`], so no keyspace can have written more.
const ACCOUNT_BYTES_MAX: usize = 8 << 20;

/// The size of all users and roles, with their hashes. That setting allows less.
const ALL_ACCOUNTS_BYTES_MAX: usize = 8 * ACCOUNT_BYTES_MAX;

/// What a role of a user, or a permission of a role, counts in addition to its encoding.
const ACCOUNT_ITEM_BYTES: usize = 16;

/// Where a state comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A replica of this cluster. It may have a newer version, and rows that this one does not know.
    Cluster,
    /// A file or a client.
    Outside,
}

/// What a state is meant to be.
#[derive(Clone, Copy, Debug)]
pub struct Expected<'a> {
    /// Where it comes from.
    pub origin: Origin,
    /// The key of the row that the caller writes with [`Machine::apply_with`](crate::Machine::apply_with), and checks itself.
    pub own_row: &'a [u8],
}

/// Why a state must not be used.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The state could not be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The state machine could not have written it.
    #[error("invalid snapshot: {0}")]
    Invalid(String),
}

fn require(condition: bool, problem: impl FnOnce() -> String) -> Result<(), StateError> {
    if condition { Ok(()) } else { Err(StateError::Invalid(problem())) }
}

/// Checks that a received state is consistent. Calls `pause` after each row, so that the caller can limit the speed.
///
/// # Errors
/// The first problem.
pub fn check_state(
    view: &View,
    expected: Expected<'_>,
    pause: &dyn Fn(),
) -> Result<(), StateError> {
    let was_split_or_merged = view.span_version() > 0;
    let has_role = view.meta_get(rows::LAYOUT)?.or(view.meta_get(rows::SPAN)?).is_some();
    require(!was_split_or_merged || has_role, || {
        "it has a version of a span, but no span".to_owned()
    })?;
    if let Some(staged) = view.staged() {
        let span = DataSpan::of(view).map_err(|_| malformed(rows::SPAN))?;
        let follows_span = span.is_some_and(|span| span.keys().end.as_ref() == Some(&staged.from));
        require(follows_span, || "its staged keys do not follow its span".to_owned())?;
    }
    let mut checker = Checker {
        view,
        expected,
        auth_revision: 0,
        alarms: 0,
        attached: 0,
        accounts_bytes: 0,
        role_bytes: BTreeMap::new(),
    };
    checker.number("the revision", view.revision().0.cast_unsigned())?;
    crate::times::check(view, pause)?;
    // Looking up millions of attached keys would take longer than the sender of a snapshot waits.
    let KeySpan { start, end } = KeySpan::prefix(meta::ATTACHED);
    let after = end.expect("the prefix is text");
    let spans = match expected.origin {
        Origin::Cluster => {
            vec![KeySpan::new(Bytes::new(), start), KeySpan { start: after, end: None }]
        }
        Origin::Outside => vec![KeySpan::all()],
    };
    for span in spans {
        for row in view.meta_span(&span)? {
            let (key, value) = row?;
            checker.row(&key, value)?;
            pause();
        }
    }
    if expected.origin == Origin::Outside {
        require(view.protected_from() == view.compacted(), || {
            "it has compacted history".to_owned()
        })?;
        let mut leased = 0;
        for record in view.scan(&KeySpan::all(), view.revision())? {
            leased += u64::from(record?.lease.is_some());
            pause();
        }
        require(leased == checker.attached, || "a key is not attached to its lease".to_owned())?;
    }
    Ok(())
}

/// Checks that a state from outside has no more leases than its leader may keep in memory.
///
/// # Errors
/// If it has more, or cannot be read.
pub fn check_leases(view: &View, limits: &Limits) -> Result<(), StateError> {
    let max = limits.leases_max;
    let excess = view.meta_span(&KeySpan::prefix(meta::LEASES))?.nth(max).transpose()?;
    require(excess.is_none(), || format!("it has more than {max} leases: raise --max-leases"))
}

struct Checker<'a> {
    view: &'a View,
    expected: Expected<'a>,
    /// Its row precedes those of the users.
    auth_revision: u64,
    alarms: usize,
    attached: u64,
    accounts_bytes: usize,
    /// The sizes of the roles in data from outside. Their rows precede those of the users, too.
    role_bytes: BTreeMap<Vec<u8>, usize>,
}

impl Checker<'_> {
    fn row(&mut self, key: &Bytes, value: Bytes) -> Result<(), StateError> {
        if key.starts_with(meta::ATTACHED) {
            self.attached(key)
        } else if key.starts_with(meta::LEASES) {
            lease(meta::lease_of(key).ok_or_else(|| malformed(key))?, decode(key, value)?)
        } else if key.starts_with(meta::ALARMS) {
            self.alarms += 1;
            meta::alarm_of(key).filter(|&(kind, _)| kind != 0).ok_or_else(|| malformed(key))?;
            require(self.alarms <= ALARMS_MAX || self.expected.origin == Origin::Cluster, || {
                format!("it has more than {ALARMS_MAX} alarms")
            })
        } else if key == meta::AUTH {
            let AuthRow { revision, tokens_from, bytes, administrators_version, .. } =
                decode(key, value)?;
            self.number("the version of the administrators", administrators_version)?;
            self.number("the size of users and roles", bytes.unwrap_or(0))?;
            self.auth_revision = revision;
            self.number("the auth revision", revision)?;
            require(revision > 0 && tokens_from <= revision, || {
                format!("the auth revision {revision} is too low")
            })
        } else if let Some(name) = key.strip_prefix(meta::USERS) {
            self.user(name, key, value)
        } else if let Some(name) = key.strip_prefix(meta::ROLES) {
            if self.expected.origin == Origin::Outside {
                let bytes = self.count_account(key, &value)?;
                is_small("role", name, bytes)?;
                self.role_bytes.insert(name.to_vec(), bytes);
            }
            named("role", name, &decode::<authpb::Role>(key, value)?.name)
        } else if key.starts_with(rows::LEASED_RANGES) {
            let is_short = value.len() <= LEASED_RANGES_BYTES_MAX
                && rows::lease_of_leased_ranges(key).is_some();
            if is_short && decode::<LeasedRanges>(key, value)?.is_valid() {
                Ok(())
            } else {
                Err(malformed(key))
            }
        } else if key.starts_with(rows::PREFIX) && self.expected.origin == Origin::Cluster {
            self.split(key, value)
        } else if key.starts_with(mvcc::protected::PREFIX)
            && self.expected.origin == Origin::Cluster
        {
            if crate::protected_revision::is_valid_row(key, value) {
                Ok(())
            } else {
                Err(malformed(key))
            }
        } else if key == meta::COPY && self.expected.origin == Origin::Cluster {
            decode::<u64>(key, value).map(drop)
        } else if key == meta::GUARDS {
            if Guards::is_valid_row(value) { Ok(()) } else { Err(malformed(key)) }
        } else if key == meta::LINEAGE {
            if Lineage::is_valid_row(value) { Ok(()) } else { Err(malformed(key)) }
        } else if key == meta::TOKEN_FLOOR {
            if TokenFloor::is_valid_row(value, self.view.revision()) {
                Ok(())
            } else {
                Err(malformed(key))
            }
        } else if key == meta::CHECK {
            self.number("the number of checks", decode::<Check>(key, value)?.number)
        } else if key == meta::COMMIT_WAIT {
            decode::<crate::times::CommitWaitSetting>(key, value).map(drop)
        } else if key == meta::GENERATION {
            self.number("the generation of the replicas", decode(key, value)?)
        } else {
            let is_known = key == meta::COMPACTED
                || key.starts_with(meta::TIMES)
                || key == self.expected.own_row;
            require(is_known || self.expected.origin == Origin::Cluster, || {
                format!("the row {} is unknown", shown_key(key))
            })
        }
    }

    /// Returns the size of a user or a role, and adds it to the total.
    fn count_account(&mut self, key: &[u8], row: &[u8]) -> Result<usize, StateError> {
        require(self.accounts_bytes <= ALL_ACCOUNTS_BYTES_MAX, || {
            format!("its users and roles have more than {ALL_ACCOUNTS_BYTES_MAX} bytes")
        })?;
        let bytes = account_bytes(key, row)?;
        self.accounts_bytes += bytes + 4 * ACCOUNT_ITEM_BYTES;
        Ok(bytes)
    }

    fn user(&mut self, name: &[u8], key: &Bytes, value: Bytes) -> Result<(), StateError> {
        let own_bytes = match self.expected.origin {
            Origin::Cluster => 0,
            Origin::Outside => self.count_account(key, &value)?,
        };
        is_small("user", name, own_bytes)?;
        let user: UserRow = decode(key, value)?;
        require(user.tokens_from <= self.auth_revision, || {
            format!("the user {} is newer than the auth revision", shown_key(name))
        })?;
        require(user.roles.is_sorted_by(|one, next| one < next), || {
            format!("the roles of the user {} are repeated or out of order", shown_key(name))
        })?;
        let roles = user.roles.iter().filter_map(|role| self.role_bytes.get(role.as_bytes()));
        is_small("user", name, own_bytes + roles.sum::<usize>())?;
        named("user", name, &user.name)
    }

    /// Checks a row with ids of ranges. Data from outside has none: the node that loads it adds them.
    fn split(&self, key: &Bytes, value: Bytes) -> Result<(), StateError> {
        if key == rows::LAYOUT {
            let layout = Layout::of(self.view).map_err(|_| malformed(key))?;
            let mut ids = BTreeSet::new();
            layout.iter().flat_map(Layout::ranges).try_for_each(|range| {
                require(ids.insert(range.id), || format!("the range {} is repeated", range.id))?;
                self.number("the id of a range", range.id)
            })
        } else if key == rows::SPAN {
            let span: DataSpan = decode(key, value)?;
            let is_sequencer = self.view.meta_get(rows::LAYOUT)?.is_some();
            require(!is_sequencer && !span.keys().is_empty(), || {
                "its span is impossible".to_owned()
            })
        } else if key == rows::TOTALS {
            let Totals { epoch, layout_version, .. } = decode(key, value)?;
            self.number("the version of the layout", layout_version)?;
            self.number("the epoch", epoch)
        } else if key.starts_with(rows::RANGES) {
            let RangeRow { revision, epoch, decided, .. } = decode(key, value)?;
            self.number(
                "a number of a data range",
                revision.cast_unsigned().max(epoch).max(decided.index),
            )
        } else {
            Ok(())
        }
    }

    /// Checks a number that requests increase.
    fn number(&self, what: &str, number: u64) -> Result<(), StateError> {
        let max = match self.expected.origin {
            Origin::Cluster => mvcc::NUMBER_MAX,
            Origin::Outside => IMPORTED_REVISION_MAX,
        };
        require(number <= max.cast_unsigned(), || {
            format!("{what} is {number}, but more than {max} leaves no room for writes")
        })
    }

    /// Like etcd, this accepts a key whose lease does not exist.
    fn attached(&mut self, row: &[u8]) -> Result<(), StateError> {
        let (id, key) = mvcc::attached::parse(row).ok_or_else(|| malformed(row))?;
        let record = self.view.get(key, self.view.revision())?;
        self.attached += 1;
        require(record.is_some_and(|record| record.lease == Some(id)), || {
            format!("the key {} and the lease {:x} do not belong together", shown_key(key), id.0)
        })
    }
}

fn lease(LeaseId(id): LeaseId, LeaseRow { ttl_s }: LeaseRow) -> Result<(), StateError> {
    let max = Limits::default().max_lease_ttl_s;
    require(id != 0, || "a lease has the id 0".to_owned())?;
    require((1..=max).contains(&ttl_s), || {
        format!("the lease {id:x} has a time to live of {ttl_s} s, not one from 1 to {max} s")
    })
}

/// The size of the row of a user or a role. This does not decode it, because a field of two bytes can need a hundred in memory.
fn account_bytes(key: &[u8], row: &[u8]) -> Result<usize, StateError> {
    let mut rest = row;
    let mut fields = 0;
    while !rest.is_empty() {
        let (tag, wire_type) = encoding::decode_key(&mut rest).map_err(|_| malformed(key))?;
        encoding::skip_field(wire_type, tag, &mut rest, Default::default())
            .map_err(|_| malformed(key))?;
        fields += 1;
    }
    Ok(row.len() + fields * ACCOUNT_ITEM_BYTES)
}

fn is_small(what: &str, name: &[u8], bytes: usize) -> Result<(), StateError> {
    require(bytes <= ACCOUNT_BYTES_MAX, || {
        format!(
            "the {what} {} has more than {ACCOUNT_BYTES_MAX} bytes of roles and permissions",
            shown_key(name)
        )
    })
}

/// A change writes the row of the name that the record contains.
fn named(what: &str, of_row: &[u8], of_record: &[u8]) -> Result<(), StateError> {
    require(of_row == of_record && (1..=NAME_BYTES_MAX).contains(&of_row.len()), || {
        format!("the {what} {} has an empty, too long or second name", shown_key(of_row))
    })
}

fn malformed(key: &[u8]) -> StateError {
    StateError::Invalid(format!("the row {} is malformed", shown_key(key)))
}

fn decode<M: Message + Default>(key: &[u8], value: Bytes) -> Result<M, StateError> {
    M::decode(value).map_err(|_| malformed(key))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mvcc::engine::mem::MemEngine;
    use mvcc::{Batch, Change, Commit, Record, Revision, State};

    use super::*;
    use crate::restore::{self, Row};

    const LEASE: LeaseId = LeaseId(7);

    /// Checks a state in which the key `k` has [`LEASE`], and the key `free` has none.
    fn check(origin: Origin, revision: i64, rows: &[Row]) -> String {
        let revision = Revision(revision);
        let changes = [("free", None), ("k", Some(LEASE))].map(|(key, lease)| {
            let record = Record::new(key.as_bytes(), revision, revision, 1, b"", lease);
            Change { key: record.key(), record: Some(record), position: 0 }
        });
        let commit = Some(Arc::new(Commit::new(revision, changes.into())));
        let meta = rows.iter().cloned().map(|(key, value)| (key, Some(value))).collect();
        let mut state = State::open(Arc::new(MemEngine::new())).unwrap();
        state.apply(Batch { index: 1, term: 1, commit, meta, ..Batch::default() });
        let expected = Expected { origin, own_row: b"own" };
        check_state(&state.view(), expected, &|| {})
            .err()
            .map(|e| e.to_string())
            .unwrap_or_default()
    }

    fn row(key: impl Into<Bytes>, value: &impl Message) -> Row {
        (key.into(), value.encode_to_vec().into())
    }

    fn user(name: &'static str, tokens_from: u64) -> UserRow {
        UserRow { name: name.into(), tokens_from, ..UserRow::default() }
    }

    fn with_roles<const N: usize>(roles: [&str; N]) -> UserRow {
        UserRow { roles: roles.map(String::from).into(), ..user("u", 0) }
    }

    /// A role with empty permissions, which need much more memory than space.
    fn role(name: &'static str, permissions: usize) -> Row {
        let permissions = [0x12, 0].repeat(permissions);
        let named = authpb::Role { name: name.into(), ..Default::default() }.encode_to_vec();
        (meta::role(name.as_bytes()), [named, permissions].concat().into())
    }

    #[test]
    fn a_user_from_outside_has_bounded_permissions() {
        let half = ACCOUNT_BYTES_MAX / (2 + ACCOUNT_ITEM_BYTES) / 2;
        let attached = restore::attached_row(LEASE, b"k");
        let check = |roles: &[Row], user: UserRow| {
            check(
                Origin::Outside,
                2,
                &[roles, &[attached.clone(), row(meta::user(b"u"), &user)]].concat(),
            )
        };
        let roles = [role("r", half), role("s", half)];
        assert_eq!(check(&roles, with_roles(["r"])), "");
        assert!(check(&roles, with_roles(["r", "s"])).contains(r#"user "u" has more"#));
        assert!(check(&[role("r", 3 * half)], with_roles([])).contains(r#"role "r" has more"#));
    }

    #[test]
    fn the_rows_of_a_restore_are_accepted() {
        let rows = [
            restore::lease_row(LEASE, Limits::default().max_lease_ttl_s),
            restore::attached_row(LEASE, b"k"),
            restore::alarm_row(-1, 0),
            restore::compacted_row(Revision(2)),
            restore::auth_row(true, IMPORTED_REVISION_MAX.cast_unsigned()),
            row(meta::user(b"u"), &user("u", 5)),
            row("own", &()),
        ];
        assert_eq!(check(Origin::Outside, IMPORTED_REVISION_MAX, &rows), "");
        assert_eq!(check(Origin::Outside, 2, &rows[1..]), "", "the lease of a key may be missing");
    }

    #[test]
    fn rows_that_no_replica_writes_are_refused() {
        let garbage = |key: &[u8]| (Bytes::copy_from_slice(key), Bytes::from_static(&[0xff]));
        let long = Bytes::from(vec![b'r'; NAME_BYTES_MAX + 1]);
        let late = AuthRow { revision: 3, tokens_from: 4, ..AuthRow::default() };
        for (row, reason) in [
            (restore::lease_row(LEASE, i64::MAX), "time to live"),
            (row(meta::lease(LEASE), &LeaseRow { ttl_s: -1 }), "time to live"),
            (restore::lease_row(LeaseId(0), 5), "id 0"),
            (row("lease/short", &()), "malformed"),
            (garbage(&meta::lease(LEASE)), "malformed"),
            (restore::alarm_row(0, 0), "malformed"),
            (restore::auth_row(true, u64::MAX), "no room"),
            (row(meta::AUTH, &late), "too low"),
            (garbage(meta::AUTH), "malformed"),
            (row(meta::user(b"u"), &user("u", 1)), "newer"),
            (row(meta::user(b"u"), &user("root", 0)), "second name"),
            (row(meta::user(b"u"), &with_roles(["r"; 2])), "repeated"),
            (row(meta::user(b"u"), &with_roles(["s", "r"])), "out of order"),
            (row(meta::user(b""), &user("", 0)), "empty"),
            (restore::role_row(&authpb::Role { name: long, ..Default::default() }), "too long"),
            (garbage(&meta::role(b"r")), "malformed"),
            (row(meta::CHECK, &Check { number: u64::MAX, ..Check::default() }), "no room"),
            (row(meta::GENERATION, &u64::MAX), "no room"),
            (row(rows::LAYOUT, &()), "malformed"),
            (
                rows::span_row(&DataSpan { id: 3, start: "b".into(), end: "a".into(), version: 0 }),
                "impossible",
            ),
            (rows::totals_row(&Totals { epoch: u64::MAX, ..Totals::default() }), "no room"),
            (
                rows::range_row(
                    multiraft::RangeId(3),
                    &RangeRow { revision: -1, ..RangeRow::default() },
                ),
                "no room",
            ),
            (garbage(&rows::leased_ranges_key(LEASE)), "malformed"),
        ] {
            for origin in [Origin::Cluster, Origin::Outside] {
                let error = check(origin, 2, std::slice::from_ref(&row));
                let is_unknown = origin == Origin::Outside && error.contains("unknown");
                assert!(error.contains(reason) || is_unknown, "{:?}: {error}", row.0);
            }
        }
    }

    #[test]
    fn data_from_outside_has_stricter_rules() {
        let lease = restore::lease_row(LEASE, 5);
        for (revision, rows, reason) in [
            (IMPORTED_REVISION_MAX + 1, vec![], "no room"),
            (2, vec![row("later", &())], "unknown"),
            (2, vec![rows::span_row(&DataSpan::default())], "unknown"),
            (
                2,
                vec![rows::layout_row(&Layout::new(vec![DataSpan::default()]).unwrap())],
                "unknown",
            ),
            (2, (0..=ALARMS_MAX as u64).map(|id| restore::alarm_row(1, id)).collect(), "alarms"),
            (2, vec![lease.clone()], "not attached"),
            (2, vec![lease.clone(), restore::attached_row(LEASE, b"free")], "belong together"),
            (2, vec![lease, restore::attached_row(LEASE, b"absent")], "belong together"),
            (2, vec![row("attached/short", &())], "malformed"),
        ] {
            let error = check(Origin::Outside, revision, &rows);
            assert!(error.contains(reason), "{reason}: {error}");
            assert_eq!(check(Origin::Cluster, revision, &rows), "");
        }
    }
}
