//! A random test for leases. A model computes the deadline of each lease from the responses to its client. The lease
//! must exist until then, and no longer.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use keyspace::{Error, Limits};
use proto::etcdserverpb as pb;

use super::random::Random;
use super::{Leader, put};

const SECOND: Duration = Duration::from_secs(1);

/// A lease, as its client sees it.
struct ExpectedLease {
    ttl: Duration,
    until: Duration,
}

/// The number of keys of each lease, and a limit for write batches that is too low for all of them.
const KEYS: u64 = 5;
const SMALL_BYTES: usize = 220;

/// Runs one seed. In every second seed, a write batch cannot name the keys of a lease.
pub fn run(seed: u64) {
    let mut random = Random::new(seed);
    let write_batch_bytes_max = if seed % 2 == 1 { SMALL_BYTES } else { usize::MAX };
    // Without an extension, the model can predict the deadlines after a change of the leader.
    let limits =
        Limits { lease_extension: Duration::ZERO, write_batch_bytes_max, ..Limits::default() };
    // In some seeds, almost all requests are long-running ones.
    let rows_at_once = if seed % 3 == 2 { 3 } else { limits.rows_at_once };
    let limits = Limits { rows_at_once, ..limits };
    let mut leader = Leader::with(limits);
    let mut leases: BTreeMap<i64, ExpectedLease> = BTreeMap::new();
    for _ in 0..200 {
        let id = 1 + i64::try_from(random.below(6)).unwrap();
        match random.below(10) {
            0..3 => {
                let ttl_s = 2 + u32::try_from(random.below(8)).unwrap();
                let granted = leader.grant(id, i64::from(ttl_s));
                if let Entry::Vacant(vacant) = leases.entry(id) {
                    let ttl = SECOND * ttl_s;
                    assert_eq!(granted.unwrap().ttl, i64::from(ttl_s), "seed {seed}");
                    vacant.insert(ExpectedLease { ttl, until: leader.now + ttl });
                    for key in 0..KEYS {
                        leader.put(leased(id, key)).unwrap();
                    }
                } else {
                    assert_eq!(granted, Err(Error::LeaseExist), "seed {seed}");
                }
            }
            3..5 => {
                let answered = leader.keep_alive(id);
                let lease = leases.get_mut(&id);
                let ttl_s = lease.as_ref().map_or(0, |lease| lease.ttl.as_secs());
                assert_eq!(answered, i64::try_from(ttl_s).unwrap(), "seed {seed}");
                if let Some(lease) = lease {
                    lease.until = leader.now + lease.ttl;
                }
            }
            5 => {
                next_leader(&mut leader, &mut leases);
            }
            6 => {
                let revoked = leader.revoke(id);
                assert_eq!(revoked.is_ok(), leases.remove(&id).is_some(), "seed {seed}");
            }
            _ => {
                let passed = u32::try_from(1 + random.below(1500)).unwrap();
                leader.now += Duration::from_millis(1) * passed;
            }
        }
        while leader.expire() > 0 {}
        leases.retain(|_, lease| lease.until > leader.now);
        let alive: Vec<i64> = leases.keys().copied().collect();
        assert_eq!(
            leader.leases_in_order(),
            alive,
            "seed {seed} at {:?}: the existing leases",
            leader.now
        );
        let keys = leader.machine.state().live_keys();
        assert_eq!(keys, alive.len() as u64 * KEYS, "seed {seed}: the number of keys");
    }
}

/// Changes the leader. All leases get their whole TTL again.
fn next_leader(leader: &mut Leader, leases: &mut BTreeMap<i64, ExpectedLease>) {
    leader.machine.follow();
    leader.index += 1;
    leader.term += 1;
    leader.machine.skip(leader.index, leader.term);
    leader.machine.lead(leader.now, leader.term).unwrap();
    for lease in leases.values_mut() {
        lease.until = leader.now + lease.ttl;
    }
}

/// A put of a key that is attached to a lease.
fn leased(id: i64, key: u64) -> pb::PutRequest {
    pb::PutRequest { lease: id, ..put(&format!("of {id}, {key}"), "v") }
}
