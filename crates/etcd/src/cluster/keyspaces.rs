//! The list of a cluster's keyspaces.
//!
//! A keyspace is everything that a client of etcd sees: keys, revisions, leases, users and alarms. Each keyspace has a
//! range, and the id of this range. The keyspace [`DEFAULT_KEYSPACE`] shares its range with the records of the cluster,
//! so it is not in the list.
//!
//! INVARIANT: An id is never used again. So a keyspace that has the name of a deleted one receives none of its data,
//! messages or tokens. But certificates and ports refer to names, so a name is used again only on request.

use bytes::Bytes;
use mvcc::{KeySpan, View};
use placement::{Placement, ReplicaState, Rules};
use prost::Message;

use super::member::Membership;
use super::used_names;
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
    /// Where the replicas of its range are.
    #[prost(message, required, tag = "4")]
    pub placement: Placement,
    /// Whether clients can use it.
    #[prost(enumeration = "KeyspacePhase", tag = "5")]
    pub phase: i32,
    /// Where they should be.
    #[prost(message, required, tag = "6")]
    pub rules: Rules,
    /// The calls per second that each replica serves, or 0 if there is no limit.
    #[prost(uint32, tag = "7")]
    pub rate_limit: u32,
    /// Identifies its history, also across clusters. It is random, unless the keyspace was restored from a backup.
    #[prost(fixed64, tag = "8")]
    pub origin: u64,
}

/// An empty keyspace without a password is ready at once. Others pass through all phases, from the last to the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum KeyspacePhase {
    /// Clients can use the keyspace.
    Ready = 0,
    /// The placement controller adds the other replicas.
    Replicating = 1,
    /// The only replica is running, and its node creates the first user.
    Preparing = 2,
    /// One node writes the data. There is no replica yet.
    Loading = 3,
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
    /// The new quota, if it changes.
    #[prost(uint64, optional, tag = "4")]
    pub quota_bytes: Option<u64>,
    /// The node for [`KeyspaceAction::Begin`] and [`KeyspaceAction::SetLeader`].
    #[prost(fixed64, tag = "5")]
    pub node: u64,
    /// The new rules, if they change. They must be [valid](Rules::check).
    #[prost(message, optional, tag = "6")]
    pub rules: Option<Rules>,
    /// The new rate limit, if it changes.
    #[prost(uint32, optional, tag = "7")]
    pub rate_limit: Option<u32>,
    /// Whether a new keyspace may have the name of a deleted one.
    #[prost(bool, tag = "8")]
    pub reuse_name: bool,
    /// See [`Keyspace::origin`].
    #[prost(fixed64, tag = "9")]
    pub origin: u64,
}

/// The kinds of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum KeyspaceAction {
    /// Adds a keyspace.
    Create = 0,
    /// Changes the quota, the rate limit or the rules.
    Update = 1,
    /// Begins the next [`KeyspacePhase`].
    Advance = 2,
    /// Removes a keyspace with all its data.
    Delete = 3,
    /// Adds a keyspace that one node loads.
    Begin = 4,
    /// Like `Delete`, but keeps a keyspace that is ready, because clients may have written to it.
    Abort = 5,
    /// Names the node that should lead.
    SetLeader = 6,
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

    /// Whether a keyspace had this name, was ready, and was deleted. Rarely this is also true for another name.
    pub fn was_used(self, name: &str) -> Result<bool, Error> {
        used_names::contains(&Draft::new(self.0, None), name)
    }

    /// The id that the next keyspace will have.
    pub fn next_id(self) -> Result<u64, Error> {
        Ok(FIRST_ID + counts(&Draft::new(self.0, None))?.created)
    }

    /// All keyspaces, in the order of their ids.
    pub fn all(self) -> Result<Vec<Keyspace>, Error> {
        all(&Draft::new(self.0, None))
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

/// Checks that the rows of an imported list agree with each other.
pub(crate) fn check_list(view: &View) -> Result<(), Error> {
    let state = Draft::new(view, None);
    let (Counts { created, existing }, all) = (counts(&state)?, all(&state)?);
    let has_room = |number: u64| number <= mvcc::NUMBER_MAX.cast_unsigned();
    let names = state.meta_rows(meta::KEYSPACE_NAMES)?.count();
    let mut is_valid = has_room(created) && existing == all.len() as u64 && names == all.len();
    for keyspace in &all {
        let Placement { generation, created: replicas, founders, .. } = keyspace.placement;
        is_valid = is_valid
            && (FIRST_ID..FIRST_ID + created).contains(&keyspace.id)
            && by_name(&state, &keyspace.name)?.as_ref() == Some(keyspace)
            && has_room(generation.max(replicas))
            && founders <= placement::REPLICAS_MAX.into()
            && keyspace.placement.replicas.iter().all(|replica| replica.id != 0);
    }
    if is_valid { Ok(()) } else { Err(Error::Storage("invalid list of keyspaces".to_owned())) }
}

/// Whether the list has any keyspace.
pub(crate) fn exist(state: &Draft<'_>) -> Result<bool, Error> {
    Ok(counts(state)?.existing > 0)
}

pub(super) fn all(state: &Draft<'_>) -> Result<Vec<Keyspace>, Error> {
    state.meta_rows(meta::KEYSPACES)?.map(|row| decode(row?.1)).collect()
}

pub(super) fn by_id(state: &Draft<'_>, id: u64) -> Result<Option<Keyspace>, Error> {
    state.meta_get(&meta::keyspace(id))?.map(decode).transpose()
}

fn by_name(state: &Draft<'_>, name: &str) -> Result<Option<Keyspace>, Error> {
    state.meta_get(&meta::keyspace_name(name))?.map(|row| named(state, row)).transpose()
}

/// The keyspace to which the row of a name refers.
fn named(state: &Draft<'_>, row: Bytes) -> Result<Keyspace, Error> {
    by_id(state, decode(row)?)?.ok_or_else(|| Error::Storage("a name has no keyspace".to_owned()))
}

pub(super) fn store(draft: &mut Draft<'_>, keyspace: &Keyspace) {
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
        (KeyspaceAction::Update, Some(mut keyspace)) => {
            keyspace.quota_bytes = change.quota_bytes.unwrap_or(keyspace.quota_bytes);
            keyspace.rate_limit = change.rate_limit.unwrap_or(keyspace.rate_limit);
            if let Some(rules) = &change.rules {
                // A plan for the old rules must have no effect.
                keyspace.placement.generation += 1;
                keyspace.rules.clone_from(rules);
            }
            store(draft, &keyspace);
        }
        (KeyspaceAction::SetLeader, Some(mut keyspace)) => {
            let placement = &mut keyspace.placement;
            if !placement.serving().any(|replica| replica.node == change.node) {
                return Err(Error::BadLeaderTransferee);
            }
            (placement.leader, placement.generation) = (change.node, placement.generation + 1);
            store(draft, &keyspace);
        }
        (KeyspaceAction::Advance, Some(keyspace)) => {
            let phase = match keyspace.phase() {
                KeyspacePhase::Loading => KeyspacePhase::Preparing,
                KeyspacePhase::Preparing => KeyspacePhase::Replicating,
                KeyspacePhase::Replicating | KeyspacePhase::Ready => KeyspacePhase::Ready,
            };
            store(draft, &Keyspace { phase: phase.into(), ..keyspace });
        }
        (KeyspaceAction::Abort, Some(keyspace)) if keyspace.phase() == KeyspacePhase::Ready => {}
        (KeyspaceAction::Delete | KeyspaceAction::Abort, Some(keyspace)) => {
            // No client has used an incomplete keyspace, so an interrupted load can be repeated.
            if keyspace.phase() == KeyspacePhase::Ready {
                used_names::add(draft, &keyspace.name)?;
            }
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
    if !change.reuse_name && used_names::contains(draft, &change.name)? {
        return Err(Error::KeyspaceNameUsed);
    }
    let Counts { created, existing } = counts(draft)?;
    if existing >= members.limits.keyspaces_max {
        return Err(Error::TooManyKeyspaces);
    }
    if !members.rows.values().all(meta::MemberRow::is_upgraded) {
        return Err(Error::UpgradeUnfinished);
    }
    let (id, name, nodes) = (FIRST_ID + created, change.name.clone(), members.nodes());
    let rules = change.rules.clone().unwrap_or_default();
    let placement = placement::first_placement(id, &rules, &nodes).ok_or(Error::NoSuitableNode)?;
    let (placement, phase) = match change.action() {
        KeyspaceAction::Begin if members.existing(change.node)?.leaving => {
            return Err(Error::MemberNotFound);
        }
        KeyspaceAction::Begin => (Placement::founded(&[change.node]), KeyspacePhase::Loading),
        _ => (placement, KeyspacePhase::Ready),
    };
    let (quota_bytes, rate_limit) =
        (change.quota_bytes.unwrap_or(0), change.rate_limit.unwrap_or(0));
    store_counts(draft, Counts { created: created + 1, existing: existing + 1 });
    draft.set(meta::keyspace_name(&name), Some(id.encode_to_vec().into()));
    let (phase, origin) = (phase.into(), change.origin);
    store(draft, &Keyspace { id, name, quota_bytes, placement, phase, rules, rate_limit, origin });
    Ok(())
}

/// Gives each keyspace only the replica on `node`, or none if the node has no data of it.
pub(crate) fn keep_only(draft: &mut Draft<'_>, node: u64) -> Result<(), Error> {
    for mut keyspace in all(draft)? {
        let placement = &mut keyspace.placement;
        placement.replicas.retain(|replica| replica.node == node);
        let own = placement.replicas.iter_mut().filter(|own| own.state() != ReplicaState::Removed);
        own.for_each(|own| own.set_state(ReplicaState::Active));
        placement.leader = node;
        placement.skip_lost_changes();
        store(draft, &keyspace);
    }
    Ok(())
}
