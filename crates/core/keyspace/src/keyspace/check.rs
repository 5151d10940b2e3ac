//! The corruption check: the replicas of a range compare the hashes of their states.
//!
//! 1. [`Request::BeginCheck`](crate::Request::BeginCheck) adds an entry to the log.
//! 2. Each replica hashes its state directly after this entry, so all hashes must be equal. It sends the result as a
//!    [`HashReport`].
//! 3. The leader evaluates each report. A hash that a majority of the voters has reported is correct, and each replica with
//!    another hash is *corrupt*. It must serve no more clients, and the others continue.
//! 4. While hashes differ and none has a majority, the correct replica is *unclear*. The alarm CORRUPT then stops all writes,
//!    because the leader may be the corrupt replica. The alarm ends as soon as a hash has a majority.
//!
//! A replica that is down or slow only delays the result. A corrupt replica remains so until it is removed.

use std::collections::BTreeMap;

use bytes::Bytes;
use cluster_version::ClusterVersion;
use mvcc::View;
use prost::Message;
use proto::etcdserverpb::AlarmType;

use crate::error::Error;
use crate::keyspace::alarm;
use crate::kv::draft::Draft;
use crate::meta;

/// The member of the alarm for an unclear result, as in etcd.
pub(crate) const NO_MEMBER: u64 = 0;

/// The hash of one replica.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HashReport {
    /// The [number](Check::number) of the check.
    #[prost(uint64, tag = "1")]
    pub check: u64,
    /// The id of the replica.
    #[prost(fixed64, tag = "2")]
    pub replica: u64,
    /// The [hash](Check::hash) of its state.
    #[prost(fixed32, tag = "3")]
    pub hash: u32,
    /// All replicas of the range, and whether each votes. The leader fills this in before the evaluation.
    #[prost(btree_map = "fixed64, bool", tag = "4")]
    pub replicas: BTreeMap<u64, bool>,
}

/// The latest check, as it is stored.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Check {
    /// The number of checks that have begun.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The reported hashes by replica.
    #[prost(btree_map = "fixed64, fixed32", tag = "2")]
    pub hashes: BTreeMap<u64, u32>,
    /// The replicas that this or an earlier check has found corrupt. The range may have removed them since.
    #[prost(fixed64, repeated, tag = "3")]
    pub corrupt: Vec<u64>,
    /// Whether hashes have differed, and no hash has had a majority since.
    #[prost(bool, tag = "4")]
    pub is_unclear: bool,
    /// When the check has begun, in seconds since 1970.
    #[prost(uint64, tag = "5")]
    pub began_s: u64,
    /// The compacted revision at that time.
    #[prost(int64, tag = "6")]
    pub compacted: i64,
    /// The [oldest protected](View::protected_from) revision at that time.
    #[prost(int64, tag = "7")]
    pub protected_from: i64,
    /// The cluster version at that time, which selects the hash function. So replicas of different releases use the same one.
    #[prost(uint32, tag = "8")]
    pub version: u32,
}

impl Check {
    /// The latest check in a view.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(view: &View) -> Result<Self, Error> {
        Self::read(&Draft::new(view, None))
    }

    /// Hashes a state for its latest check. Calls `pause` after each row, so that the caller can limit the speed.
    ///
    /// # Errors
    /// If the state cannot be read, or if this release does not know the hash function of the check.
    pub fn hash(view: &View, pause: &dyn Fn()) -> Result<u32, Error> {
        let version = ClusterVersion::new(Self::of(view)?.version);
        version.check().map_err(|error| Error::Storage(format!("a corruption check {error}")))?;
        let hash = view.hash_pausing(pause)?;
        #[cfg(feature = "next-version")]
        let hash = crate::next::hash(version, hash);
        Ok(hash)
    }

    fn read(state: &Draft<'_>) -> Result<Self, Error> {
        let row = state.meta_get(meta::CHECK)?.unwrap_or_default();
        Self::decode(row).map_err(|error| Error::Storage(format!("invalid check: {error}")))
    }

    fn write(&self, draft: &mut Draft<'_>) {
        draft.set(Bytes::from_static(meta::CHECK), Some(self.encode_to_vec().into()));
    }

    /// The hash that a majority of these voters has reported.
    fn correct_hash(&self, voters: &[u64]) -> Option<u32> {
        let votes = |hash| voters.iter().filter(|id| self.hashes.get(id) == Some(hash)).count();
        self.hashes.values().find(|hash| votes(hash) > voters.len() / 2).copied()
    }
}

pub(super) fn begin(
    draft: &mut Draft<'_>,
    began_s: u64,
    version: ClusterVersion,
) -> Result<(), Error> {
    let last = Check::read(draft)?;
    let compacted = draft.compacted().0;
    let protected_from = draft.protected_from().0;
    Check {
        number: last.number + 1,
        hashes: BTreeMap::new(),
        began_s,
        compacted,
        protected_from,
        version: version.field(),
        ..last
    }
    .write(draft);
    Ok(())
}

/// Counts a report, unless a later check has begun or the replica was removed.
pub(super) fn report(draft: &mut Draft<'_>, report: &HashReport) -> Result<(), Error> {
    let (mut check, replicas) = (Check::read(draft)?, &report.replicas);
    let is_new =
        replicas.contains_key(&report.replica) && !check.hashes.contains_key(&report.replica);
    if report.check != check.number || !is_new {
        return Ok(());
    }
    check.hashes.insert(report.replica, report.hash);
    check.corrupt.retain(|id| replicas.contains_key(id));
    let voters: Vec<u64> =
        replicas.iter().filter(|(_, votes)| **votes).map(|(id, _)| *id).collect();
    match check.correct_hash(&voters) {
        Some(correct) => {
            let differing = check.hashes.iter().filter(|(_, hash)| **hash != correct);
            check.corrupt.extend(differing.map(|(id, _)| id));
            check.corrupt.sort_unstable();
            check.corrupt.dedup();
            if std::mem::take(&mut check.is_unclear) {
                alarm::deactivate(draft, NO_MEMBER, AlarmType::Corrupt as i32)?;
            }
        }
        None => {
            // A learner never becomes the leader, and neither does a replica that is known to be corrupt.
            let trusted = voters.iter().filter(|id| !check.corrupt.contains(id));
            let hashes: Vec<_> = trusted.filter_map(|id| check.hashes.get(id)).collect();
            if hashes.iter().any(|hash| *hash != hashes[0]) {
                check.is_unclear = true;
                alarm::activate(draft, NO_MEMBER, AlarmType::Corrupt as i32)?;
            }
        }
    }
    check.write(draft);
    Ok(())
}

/// Forgets all results, because the operator has chosen the copy that continues.
pub(crate) fn forget(draft: &mut Draft<'_>) -> Result<(), Error> {
    if Check::read(draft)?.is_unclear {
        alarm::deactivate(draft, NO_MEMBER, AlarmType::Corrupt as i32)?;
    }
    draft.set(Bytes::from_static(meta::CHECK), None);
    Ok(())
}
