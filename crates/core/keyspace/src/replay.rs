//! The writes of a keyspace that *follows* another store, its *source*.
//!
//! Such a keyspace is a *copy*, and has the row `copy`. While that exists, only a [`Replay`] changes keys and leases, and no lease
//! expires. [`Replayed::End`] removes the row, and each lease then gets its whole TTL.
//!
//! INVARIANT: The copy has the revisions of its source. A replayed revision must be the next one, and each of its records must be the
//! one that a put would write here. So a missing event is noticed at the next change of its key.
//!
//! INVARIANT: A deposed job changes nothing. The row has the highest epoch that a request has named, and lower ones are refused.

use bytes::Bytes;
use mvcc::{LeaseId, Record, Values, View};
use prost::Message;
use proto::mvccpb::{Event, KeyValue, event::EventType};

use crate::error::Error;
use crate::guards::Guards;
pub use crate::keyspace::auth::Accounts;
use crate::keyspace::{self, Executed, LeaseEvent, lease};
use crate::kv::draft::Draft;
use crate::kv::txn::lease_id;
use crate::limits::Limits;
use crate::request::Response;
use crate::timelines::{Fork, Lineage};
use crate::{meta, restore};

/// The TTL of a lease that a replayed key names, until the job has asked the source. It matters only after a forced promotion.
pub const UNKNOWN_LEASE_TTL_S: i64 = 60;

/// A request of the job that keeps a copy up to date.
#[derive(Clone, PartialEq, Message)]
pub struct Replay {
    /// Increases whenever the job begins again, on any node.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// Without a change, the request only shuts out the lower epochs.
    #[prost(oneof = "Replayed", tags = "2, 3, 4, 5, 6, 7, 8, 9")]
    pub change: Option<Replayed>,
}

/// A change of a copy.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Replayed {
    /// The next revision. An earlier one has no effect.
    #[prost(message, tag = "2")]
    Revision(ReplayedRevision),
    /// Adds, changes and removes leases.
    #[prost(message, tag = "3")]
    Leases(ReplayedLeases),
    /// Replaces all users and roles.
    #[prost(message, tag = "4")]
    Accounts(Box<Accounts>),
    /// Compacts at this revision.
    #[prost(int64, tag = "5")]
    Compaction(i64),
    /// Makes the copy an ordinary keyspace.
    #[prost(message, tag = "6")]
    End(()),
    /// Replaces all guards.
    #[prost(message, tag = "7")]
    Guards(Guards),
    /// Like `End`, for a copy that may lack writes which clients have seen.
    #[prost(message, tag = "8")]
    Fork(Fork),
    /// Stores the timelines of the source, which a promotion continues.
    #[prost(message, tag = "9")]
    Lineage(Lineage),
}

/// One revision of the source.
#[derive(Clone, PartialEq, Message)]
pub struct ReplayedRevision {
    /// Its number.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// All its events, as a watch reports them.
    #[prost(message, repeated, tag = "2")]
    pub events: Vec<Event>,
}

/// Differences between the leases of the source and those of the copy.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ReplayedLeases {
    /// The granted TTL in seconds for each id. 0 removes a lease, unless keys are attached: their deletion is not replayed yet.
    #[prost(btree_map = "int64, int64", tag = "1")]
    pub ttls_s: std::collections::BTreeMap<i64, i64>,
}

/// The row that makes a loaded state a copy.
#[must_use]
pub fn copy_row() -> restore::Row {
    (meta::COPY.into(), 0_u64.encode_to_vec().into())
}

/// Whether a view shows a copy.
///
/// # Errors
/// If the state cannot be read.
pub fn is_copy(view: &View) -> Result<bool, Error> {
    Ok(view.meta_get(meta::COPY)?.is_some())
}

/// The row that makes a loaded state a frozen one. The id of its alarm belongs to no member and to no job.
#[must_use]
pub fn frozen_row() -> restore::Row {
    restore::alarm_row(
        proto::etcdserverpb::AlarmType::Corrupt.into(),
        u64::from_be_bytes(*b"restored"),
    )
}

/// Whether a view has the alarm `CORRUPT`, with which a promotion freezes its source.
///
/// # Errors
/// If the state cannot be read.
pub fn is_frozen(view: &View) -> Result<bool, Error> {
    Ok(keyspace::alarm::active(&Draft::new(view, None))?.corrupt)
}

impl Replay {
    /// What counts for the quota. Deletions and compactions must work above it.
    pub(crate) fn growth_bytes(&self) -> u64 {
        let Some(Replayed::Revision(replayed)) = &self.change else { return 0 };
        let puts = replayed.events.iter().filter(|event| event.r#type() == EventType::Put);
        puts.map(|event| event.encoded_len() as u64).sum()
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn evaluate(&self, draft: &mut Draft<'_>, limits: &Limits) -> Executed {
        let row = draft.meta_get(meta::COPY)?.ok_or(Error::ReplayDeposed)?;
        let epoch = u64::decode(row).map_err(|error| Error::Storage(error.to_string()))?;
        let is_deposed = self.epoch < epoch;
        // broken ReplaysForDeposedJob: let is_deposed = false;
        if is_deposed {
            return Err(Error::ReplayDeposed);
        }
        if self.epoch > epoch {
            draft.set(meta::COPY.into(), Some(self.epoch.encode_to_vec().into()));
        }
        match &self.change {
            None => {}
            Some(Replayed::Revision(replayed)) => replayed.write(draft)?,
            Some(Replayed::Leases(leases)) => leases.write(draft, limits)?,
            Some(Replayed::Accounts(accounts)) => accounts.write(draft, limits)?,
            Some(Replayed::Guards(guards)) => Guards::new(guards.list().to_vec())?.write(draft),
            Some(Replayed::Compaction(revision)) => drop(keyspace::compact(draft, *revision)?),
            Some(Replayed::Lineage(lineage)) => lineage.write(draft),
            Some(Replayed::End(())) => {
                draft.set(meta::COPY.into(), None);
                return Ok((Response::Stored, Some(LeaseEvent::AllBegin)));
            }
            Some(Replayed::Fork(fork)) => {
                Fork { spares_copy: false, ..*fork }.write(draft)?;
                return Ok((Response::Stored, Some(LeaseEvent::AllBegin)));
            }
        }
        Ok((Response::Stored, None))
    }
}

fn set(draft: &mut Draft<'_>, (key, value): restore::Row) {
    draft.set(key, Some(value));
}

impl ReplayedRevision {
    fn write(&self, draft: &mut Draft<'_>) -> Result<(), Error> {
        if self.revision <= draft.base().0 {
            return Ok(());
        }
        if self.revision != draft.base().next().0 {
            return Err(Error::FutureRev);
        }
        // A transaction that creates a key and deletes it again takes a revision, too.
        draft.take_revision();
        for event in &self.events {
            let kv = event.kv.as_ref().filter(|kv| !kv.key.is_empty());
            let kv = kv.ok_or(Error::ReplayDiverged)?;
            let previous = draft.latest(&kv.key, Values::Skip)?;
            match (event.r#type(), previous) {
                (EventType::Put, previous) => self.put(draft, kv, previous.as_ref())?,
                (EventType::Delete, Some(previous)) => {
                    draft.delete(Bytes::copy_from_slice(&kv.key), previous.lease);
                }
                // Old versions of etcd report a key twice if two deletions of a transaction overlap.
                (EventType::Delete, None) if draft.has_written(&kv.key) => {}
                (EventType::Delete, None) => return Err(Error::ReplayDiverged),
            }
        }
        draft.check_size()
    }

    fn put(
        &self,
        draft: &mut Draft<'_>,
        kv: &KeyValue,
        previous: Option<&Record>,
    ) -> Result<(), Error> {
        let created = previous.map_or(self.revision, |previous| previous.create_revision.0);
        let version = previous.map_or(0, |previous| previous.version) + 1;
        if (kv.create_revision, kv.mod_revision, kv.version) != (created, self.revision, version) {
            return Err(Error::ReplayDiverged);
        }
        // Without a row, the key would never expire after a forced promotion.
        if let Some(id) = lease_id(kv.lease)
            && lease::find(draft, id)?.is_none()
        {
            set(draft, restore::lease_row(id, UNKNOWN_LEASE_TTL_S));
        }
        draft.put(&kv.key, previous, &kv.value, lease_id(kv.lease))
    }
}

impl ReplayedLeases {
    fn write(&self, draft: &mut Draft<'_>, limits: &Limits) -> Result<(), Error> {
        for (&id, &ttl_s) in &self.ttls_s {
            let id: LeaseId = lease_id(id).ok_or(Error::LeaseNotFound)?;
            if ttl_s > limits.max_lease_ttl_s {
                return Err(Error::LeaseTtlTooLarge);
            } else if ttl_s > 0 {
                set(draft, restore::lease_row(id, ttl_s));
            } else if lease::first_key(draft, id, b"")?.is_none() {
                draft.set(meta::lease(id), None);
            }
        }
        Ok(())
    }
}
