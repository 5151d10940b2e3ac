//! Copies the leases. The source lists only their ids, and needs one call for each TTL.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use keyspace::replay::{Replayed, ReplayedLeases};
use proto::etcdserverpb as pb;
use proto::method::lease;

use super::member::Member;
use super::replayer::Replayer;
use super::{Refusal, Replica, Stop};
use crate::time::Clock;

/// The number of calls for a TTL in flight, and the number of leases in one write.
const LEASES_AT_ONCE: usize = 100;

/// The granted TTLs in seconds that the source has reported.
#[derive(Default)]
pub(super) struct Leases(BTreeMap<i64, i64>);

impl Leases {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Clears the cache, so that the next copy reads all TTLs again. A client may have revoked a lease, and granted its id again with
    /// another TTL.
    pub(super) fn forget(&mut self) {
        self.0.clear();
    }

    /// Makes the leases of the copy equal to those of the member. Returns whether all are equal now, which may be false while the source
    /// accepts writes.
    pub(super) async fn copy(
        &mut self,
        member: &Member<'_, impl Clock>,
        replayer: &Replayer<'_, impl Replica>,
        leases_max: usize,
    ) -> Result<bool, Stop> {
        let listed: pb::LeaseLeasesResponse =
            member.call(lease::LEASES, &pb::LeaseLeasesRequest {}).await?;
        if listed.leases.len() > leases_max {
            return Err(Stop::Refused(Refusal::TooManyLeases(leases_max)));
        }
        let ids: BTreeSet<i64> = listed.leases.iter().map(|lease| lease.id).collect();
        self.0.retain(|id, _| ids.contains(id));
        let new: Vec<i64> = ids.iter().copied().filter(|id| !self.0.contains_key(id)).collect();
        let ask = async |&id: &i64| {
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            let response: pb::LeaseTimeToLiveResponse =
                member.call(lease::TIME_TO_LIVE, &request).await?;
            Ok::<_, Stop>((id, response.granted_ttl))
        };
        for some in new.chunks(LEASES_AT_ONCE) {
            let found = try_join_all(some.iter().map(ask)).await?;
            self.0.extend(found.into_iter().filter(|&(_, ttl_s)| ttl_s > 0));
        }
        let mut differences = self.differences(replayer)?;
        if !differences.is_empty() {
            for some in differences.chunks(LEASES_AT_ONCE) {
                let ttls_s = some.iter().copied().collect();
                replayer.write(Replayed::Leases(ReplayedLeases { ttls_s })).await?;
            }
            differences = self.differences(replayer)?;
        }
        Ok(differences.is_empty() && self.0.len() == ids.len())
    }

    /// Returns the id and the source's TTL of each lease that differs in the copy. The TTL is 0 for a lease that the copy must remove.
    fn differences(&self, replayer: &Replayer<'_, impl Replica>) -> Result<Vec<(i64, i64)>, Stop> {
        let mut differences = self.0.clone();
        for (id, ttl_s) in keyspace::leases(&replayer.replica.view())? {
            if *differences.entry(id.0).or_insert(0) == ttl_s {
                differences.remove(&id.0);
            }
        }
        Ok(differences.into_iter().collect())
    }
}
