//! Who has last granted or renewed each lease through this node.
//!
//! Each keyspace has two generations of entries. A renewal moves its lease into the young one. To make space, or after the
//! retention, a keyspace drops its old generation, and the young one becomes old.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use catalog::KeyspaceId;
use proto::quorate::v1 as pb;

use super::{Requester, whole};

/// The maximum number of leases of all keyspaces together.
const LEASES_MAX: usize = 100_000;

/// A grant or a renewal.
pub(crate) struct Renewer {
    pub(crate) requester: Arc<Requester>,
    pub(crate) at: Instant,
    pub(crate) is_grant: bool,
}

/// The renewals of one keyspace. INVARIANT: No lease is in both generations.
#[derive(Default)]
struct Generations {
    young: HashMap<i64, Renewer>,
    old: HashMap<i64, Renewer>,
}

impl Generations {
    fn len(&self) -> usize {
        self.young.len() + self.old.len()
    }

    /// Drops the old generation, and makes the young one old. Returns the number of dropped leases.
    fn age(&mut self) -> usize {
        std::mem::replace(&mut self.old, std::mem::take(&mut self.young)).len()
    }
}

pub struct Renewers {
    keyspaces: BTreeMap<KeyspaceId, Generations>,
    /// The number of all entries.
    count: usize,
    retention: Duration,
    aged_at: Instant,
}

impl Renewers {
    pub(super) fn new(retention: Duration, now: Instant) -> Self {
        Self { keyspaces: BTreeMap::new(), count: 0, retention, aged_at: now }
    }

    pub(crate) fn add(&mut self, lease: i64, renewer: Renewer) {
        let own = self.keyspaces.entry(renewer.requester.keyspace).or_default();
        let was_old = own.old.remove(&lease).is_some();
        let was_young = own.young.insert(lease, renewer).is_some();
        if !was_old && !was_young {
            self.count += 1;
        }
        while self.count > LEASES_MAX {
            let largest = self.keyspaces.values_mut().max_by_key(|one| one.len());
            self.count -= largest.expect("some keyspace has the entries").age();
        }
    }

    /// Drops entries that are between one and two times as old as the retention.
    pub(super) fn forget_old(&mut self, now: Instant) {
        if now.saturating_duration_since(self.aged_at) < self.retention {
            return;
        }
        self.aged_at = now;
        for keyspace in self.keyspaces.values_mut() {
            self.count -= keyspace.age();
        }
        self.keyspaces.retain(|_, keyspace| keyspace.len() > 0);
    }

    pub fn of(&self, keyspace: KeyspaceId, lease: i64, now: Instant) -> Option<pb::Renewal> {
        let own = self.keyspaces.get(&keyspace)?;
        let renewer = own.young.get(&lease).or_else(|| own.old.get(&lease))?;
        Some(pb::Renewal {
            lease,
            requester: Some(renewer.requester.describe()),
            age_ms: whole(now.saturating_duration_since(renewer.at).as_millis()),
            is_grant: renewer.is_grant,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn a_flood_of_leases_displaces_no_other_keyspace_and_time_frees_all() {
        let at = Instant::now();
        let mut all = Renewers::new(HOUR, at);
        for user in ["first", "last"] {
            all.add(1, Renewer { requester: Requester::of_test(1, user), at, is_grant: false });
        }
        let flooder = Requester::of_test(2, "flooder");
        for lease in 0..250_000 {
            all.add(lease, Renewer { requester: Arc::clone(&flooder), at, is_grant: true });
            assert!(all.count <= LEASES_MAX);
        }
        all.forget_old(at + HOUR);
        let found = all.of(KeyspaceId(1), 1, at + HOUR).unwrap();
        assert_eq!((&*found.requester.unwrap().user, found.age_ms), ("last", 3_600_000));
        all.forget_old(at + 2 * HOUR);
        assert!(all.count == 0 && all.keyspaces.is_empty());
    }
}
