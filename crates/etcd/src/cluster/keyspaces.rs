//! The list of a cluster's keyspaces.
//!
//! A keyspace is everything that a client of etcd sees: keys, revisions, leases, users and alarms. Each keyspace has a
//! range, and the id of this range. The keyspace [`DEFAULT_KEYSPACE`] shares its range with the records of the cluster,
//! so it is not in the list.
//!
//! INVARIANT: An id is never used again. So a keyspace that has the name of a deleted one receives none of its data,
//! messages or tokens.

use bytes::Bytes;
use mvcc::{KeySpan, View};
use prost::Message;

use super::member::Membership;
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::meta;

/// The name of the keyspace that always exists.
pub const DEFAULT_KEYSPACE: &str = "default";

/// The id of the first keyspace in the list. The id before it belongs to [`DEFAULT_KEYSPACE`].
const FIRST_ID: u64 = 2;

/// A name must fit into one label of a host name (RFC 1035 §2.3.4).
const NAME_BYTES_MAX: usize = 63;

/// A keyspace, as the list stores it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Keyspace {
    /// The id of the keyspace and of its range.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// See [`check_keyspace_name`].
    #[prost(string, tag = "2")]
    pub name: String,
    /// The size from which writes that add data are refused, or 0 if there is no quota.
    #[prost(uint64, tag = "3")]
    pub quota_bytes: u64,
    /// The members that had the first replicas. Their replicas have consecutive ids, in this order.
    #[prost(fixed64, repeated, tag = "4")]
    pub founders: Vec<u64>,
    /// Whether clients can use it.
    #[prost(enumeration = "KeyspacePhase", tag = "5")]
    pub phase: i32,
}

/// An empty keyspace is ready at once, or after `Preparing`. A copy passes through `Loading` and `Replicating`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum KeyspacePhase {
    /// Clients can use the keyspace.
    Ready = 0,
    /// The only founder has all data, and sends it to the other members.
    Replicating = 1,
    /// The only founder writes the data. There are no replicas yet.
    Loading = 2,
    /// All founders have replicas, and one member creates the first user.
    Preparing = 3,
}

/// A request to change the list.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeyspaceChange {
    /// What to do.
    #[prost(enumeration = "KeyspaceAction", tag = "1")]
    pub action: i32,
    /// The name of the keyspace.
    #[prost(string, tag = "2")]
    pub name: String,
    /// If this is not 0, an existing keyspace must also have this id.
    #[prost(uint64, tag = "3")]
    pub id: u64,
    /// The quota for [`KeyspaceAction::Create`] and [`KeyspaceAction::SetQuota`].
    #[prost(uint64, tag = "4")]
    pub quota_bytes: u64,
    /// The member that loads the data of a new keyspace, or 0 for an empty one.
    #[prost(fixed64, tag = "5")]
    pub loader: u64,
}

/// The kinds of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum KeyspaceAction {
    /// Adds a keyspace.
    Create = 0,
    /// Changes the quota.
    SetQuota = 1,
    /// Begins the next [`KeyspacePhase`].
    Advance = 2,
    /// Removes a keyspace with all its data.
    Delete = 3,
    /// Like `Create`, but even an empty keyspace is not ready before `Advance`.
    Begin = 4,
    /// Like `Delete`, but keeps a keyspace that is ready, because clients may have written to it.
    Abort = 5,
}

impl KeyspaceChange {
    /// A change that has only an action and a name.
    #[must_use]
    pub fn new(action: KeyspaceAction, name: &str) -> Self {
        Self { action: action.into(), name: name.to_owned(), ..Self::default() }
    }
}

/// How many keyspaces were ever created, and how many of them exist.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Counts {
    #[prost(uint64, tag = "1")]
    created: u64,
    #[prost(uint64, tag = "2")]
    existing: u64,
}

/// Checks that a name is valid in a host name: 1 to 63 lowercase letters, digits and inner hyphens.
///
/// # Errors
/// [`Error::KeyspaceNameInvalid`].
pub fn check_keyspace_name(name: &str) -> Result<(), Error> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && name.trim_matches('-') == name;
    if is_valid { Ok(()) } else { Err(Error::KeyspaceNameInvalid) }
}

/// Reads the list in a view of the range that stores it. All methods fail if the state cannot be read.
#[derive(Clone, Copy)]
pub struct Keyspaces<'a>(pub &'a View);

#[expect(clippy::missing_errors_doc, reason = "the type describes them")]
impl Keyspaces<'_> {
    /// The keyspace with this name.
    pub fn by_name(self, name: &str) -> Result<Option<Keyspace>, Error> {
        by_name(&Draft::new(self.0, None), name)
    }

    /// The keyspace with this id.
    pub fn by_id(self, id: u64) -> Result<Option<Keyspace>, Error> {
        by_id(&Draft::new(self.0, None), id)
    }

    /// Whether a keyspace had this id, and was deleted.
    pub fn was_deleted(self, id: u64) -> Result<bool, Error> {
        Ok((FIRST_ID..self.next_id()?).contains(&id) && self.by_id(id)?.is_none())
    }

    /// The id that the next keyspace will have.
    pub fn next_id(self) -> Result<u64, Error> {
        Ok(FIRST_ID + counts(&Draft::new(self.0, None))?.created)
    }

    /// All keyspaces, in the order of their ids.
    pub fn all(self) -> Result<Vec<Keyspace>, Error> {
        let state = Draft::new(self.0, None);
        state.meta_rows(meta::KEYSPACES)?.map(|row| decode(row?.1)).collect()
    }

    /// Up to `limit` keyspaces whose names follow `after`, in the order of their names.
    pub fn page(self, after: &str, limit: usize) -> Result<Vec<Keyspace>, Error> {
        let state = Draft::new(self.0, None);
        let start = meta::keyspace_name(&format!("{after}\0"));
        let span = KeySpan { start, ..KeySpan::prefix(meta::KEYSPACE_NAMES) };
        state.meta_span(span)?.take(limit).map(|row| named(&state, row?.1)).collect()
    }
}

/// The rows of a list with these keyspaces, whose ids must have no gaps. For tests that begin with keyspaces.
#[doc(hidden)]
#[must_use]
pub fn keyspace_rows(keyspaces: &[Keyspace]) -> Vec<(Bytes, Bytes)> {
    let counts = Counts { created: keyspaces.len() as u64, existing: keyspaces.len() as u64 };
    let mut rows = vec![(Bytes::from_static(meta::KEYSPACE_COUNTS), counts.encode_to_vec())];
    for keyspace in keyspaces {
        rows.push((meta::keyspace(keyspace.id), keyspace.encode_to_vec()));
        rows.push((meta::keyspace_name(&keyspace.name), keyspace.id.encode_to_vec()));
    }
    rows.into_iter().map(|(key, row)| (key, row.into())).collect()
}

fn decode<M: Message + Default>(row: Bytes) -> Result<M, Error> {
    M::decode(row).map_err(|error| Error::Storage(format!("invalid row of a keyspace: {error}")))
}

fn counts(state: &Draft<'_>) -> Result<Counts, Error> {
    decode(state.meta_get(meta::KEYSPACE_COUNTS)?.unwrap_or_default())
}

/// Whether the list has any keyspace.
pub(crate) fn exist(state: &Draft<'_>) -> Result<bool, Error> {
    Ok(counts(state)?.existing > 0)
}

fn by_id(state: &Draft<'_>, id: u64) -> Result<Option<Keyspace>, Error> {
    state.meta_get(&meta::keyspace(id))?.map(decode).transpose()
}

fn by_name(state: &Draft<'_>, name: &str) -> Result<Option<Keyspace>, Error> {
    state.meta_get(&meta::keyspace_name(name))?.map(|row| named(state, row)).transpose()
}

/// The keyspace to which the row of a name refers.
fn named(state: &Draft<'_>, row: Bytes) -> Result<Keyspace, Error> {
    by_id(state, decode(row)?)?.ok_or_else(|| Error::Storage("a name has no keyspace".to_owned()))
}

fn store(draft: &mut Draft<'_>, keyspace: &Keyspace) {
    draft.set(meta::keyspace(keyspace.id), Some(keyspace.encode_to_vec().into()));
}

fn store_counts(draft: &mut Draft<'_>, counts: Counts) {
    assert!(counts.existing <= counts.created, "every keyspace was created");
    draft.set(Bytes::from_static(meta::KEYSPACE_COUNTS), Some(counts.encode_to_vec().into()));
}

/// Evaluates a change.
pub(super) fn change(
    draft: &mut Draft<'_>,
    change: &KeyspaceChange,
    members: &Membership<'_>,
) -> Result<(), Error> {
    check_keyspace_name(&change.name)?;
    let action = KeyspaceAction::try_from(change.action).map_err(|_| Error::NotCapable)?;
    let found = by_name(draft, &change.name)?;
    let is_default = change.name == DEFAULT_KEYSPACE;
    let existing = found.as_ref().filter(|found| [0, found.id].contains(&change.id)).cloned();
    match (action, existing) {
        (KeyspaceAction::Create | KeyspaceAction::Begin, _) if is_default || found.is_some() => {
            return Err(Error::KeyspaceExists);
        }
        (KeyspaceAction::Create | KeyspaceAction::Begin, _) => create(draft, change, members)?,
        _ if is_default => return Err(Error::KeyspaceIsDefault),
        (_, None) => return Err(Error::KeyspaceNotFound),
        (KeyspaceAction::SetQuota, Some(keyspace)) => {
            store(draft, &Keyspace { quota_bytes: change.quota_bytes, ..keyspace });
        }
        (KeyspaceAction::Advance, Some(keyspace)) => {
            let phase = match keyspace.phase() {
                KeyspacePhase::Loading => KeyspacePhase::Replicating,
                _ => KeyspacePhase::Ready,
            };
            store(draft, &Keyspace { phase: phase.into(), ..keyspace });
        }
        (KeyspaceAction::Abort, Some(keyspace)) if keyspace.phase() == KeyspacePhase::Ready => {}
        (KeyspaceAction::Delete | KeyspaceAction::Abort, Some(keyspace)) => {
            let counts = counts(draft)?;
            store_counts(draft, Counts { existing: counts.existing - 1, ..counts });
            draft.set(meta::keyspace(keyspace.id), None);
            draft.set(meta::keyspace_name(&keyspace.name), None);
        }
    }
    Ok(())
}

fn create(
    draft: &mut Draft<'_>,
    change: &KeyspaceChange,
    members: &Membership<'_>,
) -> Result<(), Error> {
    let Counts { created, existing } = counts(draft)?;
    if existing >= members.limits.keyspaces_max {
        return Err(Error::TooManyKeyspaces);
    }
    if !members.all_have_level(1) {
        return Err(Error::KeyspacesNeedUpgrade);
    }
    let founders: Vec<u64> = members.staying_voters().collect();
    let (founders, phase) = match change.loader {
        0 if change.action() == KeyspaceAction::Begin => (founders, KeyspacePhase::Preparing),
        0 => (founders, KeyspacePhase::Ready),
        loader if founders.contains(&loader) => (vec![loader], KeyspacePhase::Loading),
        _ => return Err(Error::MemberNotFound),
    };
    let (id, name, quota_bytes) = (FIRST_ID + created, change.name.clone(), change.quota_bytes);
    assert!(!founders.is_empty(), "a cluster keeps a voter");
    store_counts(draft, Counts { created: created + 1, existing: existing + 1 });
    draft.set(meta::keyspace_name(&name), Some(id.encode_to_vec().into()));
    store(draft, &Keyspace { id, name, quota_bytes, founders, phase: phase.into() });
    Ok(())
}
