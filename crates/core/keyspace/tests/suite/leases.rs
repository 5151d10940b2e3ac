//! Leases: their TTL, their expiry, and their keys.

use std::time::Duration;

use crate::support;
use crate::support::{Leader, del, get, keys, machine, op, put, span, then};
use bytes::Bytes;
use keyspace::{Error, Evaluated, Limits, Request};
use proto::etcdserverpb as pb;

const SECOND: Duration = Duration::from_secs(1);

fn leased(key: &str, lease: i64) -> pb::PutRequest {
    pb::PutRequest { lease, ..put(key, "v") }
}

fn attached(leader: &mut Leader, lease: i64) -> Vec<Bytes> {
    leader.time_to_live(lease).keys
}

#[test]
fn the_ttl_of_a_lease_is_limited() {
    let mut leader = Leader::new();
    assert_eq!(leader.grant(1, 60).unwrap().ttl, 60);
    assert_eq!(leader.grant(1, 60), Err(Error::LeaseExist));
    assert_eq!(leader.grant(2, -7).unwrap().ttl, 2);
    assert_eq!(leader.grant(-3, 9_000_000_000).unwrap().ttl, 9_000_000_000);
    assert_eq!(leader.grant(1, 9_000_000_001), Err(Error::LeaseTtlTooLarge));
    assert_eq!(leader.revision(), 1);
}

#[test]
fn the_server_chooses_positive_unused_ids() {
    let mut leader = Leader::new();
    let ids: Vec<i64> = (0..100).map(|_| leader.grant(0, 60).unwrap().id).collect();
    assert!(ids.iter().all(|id| *id > 0));
    let mut unique = ids.clone();
    unique.sort_unstable();
    unique.dedup();
    assert_eq!(unique.len(), ids.len());
    // The next leader has the same seed, but chooses other IDs.
    leader.machine.follow();
    leader.index += 1;
    leader.term += 1;
    leader.machine.skip(leader.index, leader.term);
    leader.machine.lead(leader.now, leader.term).unwrap();
    assert!(!ids.contains(&leader.grant(0, 60).unwrap().id));
}

#[test]
fn requests_for_unknown_leases() {
    let mut leader = Leader::new();
    assert_eq!(leader.put(leased("a", 5)), Err(Error::LeaseNotFound));
    assert_eq!(leader.revoke(5), Err(Error::LeaseNotFound));
    assert_eq!(leader.revoke(0), Err(Error::LeaseNotFound));
    assert_eq!(leader.keep_alive(5), 0);
    let response = leader.time_to_live(5);
    assert_eq!((response.ttl, response.granted_ttl, response.id), (-1, 0, 5));
}

#[test]
fn keys_are_attached_moved_and_detached() {
    let mut leader = Leader::new();
    leader.grant(1, 60).unwrap();
    leader.grant(2, 60).unwrap();
    for key in ["c", "a", "b"] {
        leader.put(leased(key, 1)).unwrap();
    }
    assert_eq!(attached(&mut leader, 1), ["a", "b", "c"]);
    leader.put(leased("a", 2)).unwrap();
    leader.put(put("b", "plain")).unwrap();
    assert_eq!(attached(&mut leader, 1), ["c"]);
    assert_eq!(attached(&mut leader, 2), ["a"]);
    leader.put(pb::PutRequest { ignore_lease: true, ..put("a", "w") }).unwrap();
    assert_eq!(attached(&mut leader, 2), ["a"]);
    leader.delete(del("a", "")).unwrap();
    assert_eq!(attached(&mut leader, 2), [] as [&str; 0]);
    // A key that was put again without the lease is not deleted with it.
    leader.put(put("a", "again")).unwrap();
    leader.revoke(2).unwrap();
    assert_eq!(leader.range(get("a")).unwrap().count, 1);
}

#[test]
fn a_revocation_deletes_all_keys_at_one_revision_in_key_order() {
    let mut leader = Leader::new();
    leader.grant(1, 60).unwrap();
    for key in ["c", "a", "b"] {
        leader.put(leased(key, 1)).unwrap();
    }
    leader.put(put("d", "")).unwrap();
    let before = leader.revision();
    let write_batch = match leader
        .machine
        .evaluate(leader.now, Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 }))
    {
        Evaluated::Propose { write_batch, .. } => write_batch,
        other => panic!("{other:?}"),
    };
    let commit = leader.apply(write_batch).commit.unwrap();
    assert_eq!(commit.revision.0, before + 1);
    let order: Vec<&[u8]> = commit.changes.iter().map(|change| &change.key[..]).collect();
    assert_eq!(order, [b"a", b"b", b"c"]);
    assert!(commit.changes.iter().all(|change| change.record.is_none()));
    assert_eq!(keys(&leader.range(span("a", "\0")).unwrap()), ["d"]);
    assert_eq!(leader.put(leased("a", 1)), Err(Error::LeaseNotFound));
    assert!(leader.leases().is_empty());
}

#[test]
fn revoking_a_lease_without_keys_takes_no_revision() {
    let mut leader = Leader::new();
    leader.grant(1, 60).unwrap();
    assert_eq!(leader.revoke(1), Ok(1));
    assert_eq!(leader.grant(1, 60).unwrap().id, 1);
}

#[test]
fn a_lease_expires_exactly_at_its_deadline() {
    let mut leader = Leader::new();
    leader.now = 100 * SECOND;
    leader.grant(1, 10).unwrap();
    leader.put(leased("a", 1)).unwrap();
    assert_eq!(leader.machine.next_deadline(), Some(110 * SECOND));
    leader.now = 110 * SECOND - Duration::from_nanos(1);
    assert_eq!((leader.expire(), leader.time_to_live(1).ttl), (0, 0));
    leader.now = 110 * SECOND;
    let before = leader.revision();
    assert_eq!((leader.expire(), leader.revision()), (1, before + 1));
    assert_eq!(leader.range(get("a")).unwrap().count, 0);
    assert_eq!(leader.machine.next_deadline(), None);
    assert_eq!(leader.keep_alive(1), 0);
}

#[test]
fn a_keep_alive_moves_the_deadline() {
    let mut leader = Leader::new();
    leader.grant(1, 10).unwrap();
    leader.now = 9 * SECOND;
    assert_eq!(leader.keep_alive(1), 10);
    leader.now = 18 * SECOND;
    assert_eq!((leader.expire(), leader.time_to_live(1).ttl), (0, 1));
    leader.now = 19 * SECOND;
    assert_eq!(leader.expire(), 1);
}

#[test]
fn a_keep_alive_after_the_deadline_is_too_late() {
    let mut leader = Leader::new();
    leader.grant(1, 10).unwrap();
    leader.put(leased("a", 1)).unwrap();
    leader.now = 10 * SECOND;
    assert_eq!(leader.keep_alive(1), 0);
    assert_eq!(
        leader.range(get("a")).unwrap().count,
        0,
        "the revocation is applied before the response"
    );
    assert_eq!(leader.expire(), 0);
}

#[test]
fn the_time_of_a_lease_starts_when_its_grant_is_applied() {
    let mut leader = Leader::new();
    let request = Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 10 });
    let Evaluated::Propose { write_batch, .. } = leader.machine.evaluate(leader.now, request)
    else {
        panic!("a grant is proposed")
    };
    assert_eq!(leader.machine.next_deadline(), None);
    assert_eq!(leader.keep_alive(1), 10, "later requests see a grant in flight");
    leader.now = 30 * SECOND;
    assert_eq!(leader.expire(), 0);
    leader.apply(write_batch);
    assert_eq!(leader.machine.next_deadline(), Some(40 * SECOND));
}

#[test]
fn a_new_leader_gives_each_lease_its_whole_ttl_again() {
    let limits = Limits { lease_extension: 3 * SECOND, ..Limits::default() };
    let mut old = Leader::with(limits.clone());
    old.grant(1, 10).unwrap();
    old.put(leased("a", 1)).unwrap();
    let mut new = machine(limits);
    new.skip(1, 1);
    for (index, write_batch) in old.log.iter().enumerate() {
        let index = u64::try_from(index).unwrap() + 2;
        new.apply(Duration::ZERO, index, 1, write_batch).unwrap();
    }
    assert_eq!(new.next_deadline(), None, "a follower revokes no lease");
    assert_eq!(new.expire(1000 * SECOND).unwrap().write_batches, [] as [Bytes; 0]);
    new.skip(4, 2);
    new.lead(500 * SECOND, 2).unwrap();
    assert_eq!(new.next_deadline(), Some(513 * SECOND));
    assert_eq!(new.expire(513 * SECOND).unwrap().write_batches.len(), 1);
}

#[test]
fn a_rejected_revocation_is_proposed_again() {
    let mut leader = Leader::new();
    leader.grant(1, 10).unwrap();
    leader.grant(2, 10).unwrap();
    leader.now = 10 * SECOND;
    assert_eq!(leader.machine.expire(leader.now).unwrap().write_batches.len(), 2);
    assert_eq!(leader.machine.next_deadline(), None);
    assert!(leader.leases().is_empty());
    leader.machine.retract(2);
    assert_eq!(leader.leases(), [1, 2]);
    // Not immediately, because Raft would most likely reject it again.
    let again = leader.machine.next_deadline().unwrap();
    assert!(again > 10 * SECOND && again <= 11 * SECOND, "{again:?}");
    assert_eq!(leader.expire(), 0);
    leader.now = again;
    assert_eq!(leader.expire(), 2);
}

#[test]
fn a_rejected_revocation_is_proposed_again_after_an_entry_is_applied() {
    let mut leader = Leader::new();
    leader.grant(1, 10).unwrap();
    leader.now = 10 * SECOND;
    let Evaluated::Propose { write_batch, .. } =
        leader.machine.evaluate(leader.now, Request::Put(put("a", "")))
    else {
        panic!("a put is proposed")
    };
    assert_eq!(leader.machine.expire(leader.now).unwrap().write_batches.len(), 1);
    leader.machine.retract(1);
    assert!(leader.machine.next_deadline().unwrap() > leader.now);
    leader.apply(write_batch);
    assert_eq!(leader.machine.next_deadline(), Some(leader.now));
    assert_eq!(leader.expire(), 1);
}

#[test]
fn revocations_count_as_proposals_in_flight() {
    let mut leader = Leader::with(Limits { max_proposals_in_flight: 2, ..Limits::default() });
    for id in 1..=3 {
        leader.grant(id, 10).unwrap();
    }
    leader.now = 10 * SECOND;
    let in_flight = leader.machine.expire(leader.now).unwrap().write_batches;
    assert_eq!(in_flight.len(), 2);
    assert_eq!(leader.machine.next_deadline(), None, "an entry must be applied first");
    assert_eq!(leader.machine.expire(leader.now).unwrap().write_batches, [] as [Bytes; 0]);
    for write_batch in in_flight {
        leader.apply(write_batch);
        assert_eq!(leader.machine.next_deadline(), Some(10 * SECOND));
    }
    assert_eq!(leader.expire(), 1);
}

#[test]
fn one_call_revokes_a_limited_number_of_leases() {
    let mut leader = Leader::with(Limits { max_expiries_at_once: 3, ..Limits::default() });
    for id in 1..=7 {
        leader.grant(id, 10).unwrap();
    }
    leader.now = 10 * SECOND;
    assert_eq!([leader.expire(), leader.expire(), leader.expire(), leader.expire()], [3, 3, 1, 0]);
}

#[test]
fn leases_are_listed_by_their_deadlines() {
    let mut leader = Leader::new();
    for (id, ttl) in [(1, 30), (2, 10), (-3, 20)] {
        leader.grant(id, ttl).unwrap();
    }
    assert_eq!(leader.leases(), [2, -3, 1]);
    for seconds in [9, 18] {
        leader.now = seconds * SECOND;
        leader.keep_alive(2);
    }
    assert_eq!(leader.leases(), [-3, 2, 1]);
}

#[test]
fn a_put_can_use_a_lease_in_flight() {
    let mut leader = Leader::new();
    let mut in_flight = Vec::new();
    let requests = [
        Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 10 }),
        Request::Put(leased("a", 1)),
        Request::Txn(then(vec![op(pb::request_op::Request::RequestPut(leased("b", 1)))])),
        Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 }),
    ];
    for request in requests {
        match leader.machine.evaluate(leader.now, request) {
            Evaluated::Propose { write_batch, outcome } => {
                assert!(outcome.is_ok(), "{outcome:?}");
                in_flight.push(write_batch);
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(leader.put(leased("c", 1)), Err(Error::LeaseNotFound));
    let last = in_flight.into_iter().map(|write_batch| leader.apply(write_batch)).last().unwrap();
    assert_eq!(last.commit.unwrap().changes.len(), 2);
    assert_eq!(
        leader.machine.next_deadline(),
        None,
        "the lease was revoked before its grant was applied"
    );
}

#[test]
fn expiry_waits_for_a_revocation_in_flight() {
    let mut leader = Leader::new();
    let mut in_flight = Vec::new();
    for request in [
        Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 10 }),
        Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 }),
    ] {
        let Evaluated::Propose { write_batch, .. } = leader.machine.evaluate(leader.now, request)
        else {
            panic!("both are proposed")
        };
        in_flight.push(write_batch);
    }
    leader.apply(in_flight.remove(0));
    leader.now = 10 * SECOND;
    assert_eq!(leader.machine.expire(leader.now), Ok(keyspace::Expired::default()));
    assert!(leader.machine.next_deadline().unwrap() > leader.now);
    leader.machine.retract(1);
    leader.now = 20 * SECOND;
    assert_eq!(leader.expire(), 1, "the revocation in flight was retracted");
}

#[test]
#[ignore = "ci: slow without optimization"]
fn random_leases_expire_exactly_at_their_deadlines() {
    (0..300).for_each(support::leases::run);
}

/// So small that a write batch cannot name [`LARGE`] keys.
const SMALL_BYTES: usize = 1000;
/// The number of keys of a large lease.
const LARGE: usize = 50;

fn small() -> Limits {
    Limits { write_batch_bytes_max: SMALL_BYTES, lease_extension: SECOND, ..Limits::default() }
}

/// A leader with an expired lease 1 that has [`LARGE`] keys. Its TTL is 10 seconds.
fn leader_with_large_lease() -> Leader {
    let mut leader = Leader::with(small());
    leader.grant(1, 10).unwrap();
    for key in 0..LARGE {
        leader.put(leased(&format!("key {key:03}"), 1)).unwrap();
    }
    leader.put(put("other", "")).unwrap();
    leader.now = 10 * SECOND;
    leader
}

#[test]
fn a_lease_with_too_many_keys_for_one_entry_expires_at_one_revision() {
    for by_keep_alive in [false, true] {
        let mut leader = leader_with_large_lease();
        let revision = mvcc::Revision(leader.revision() + 1);
        match by_keep_alive {
            true => assert_eq!(leader.keep_alive(1), 0),
            false => assert_eq!(leader.expire(), 1),
        }
        assert!(leader.log.iter().all(|entry| entry.len() <= SMALL_BYTES));
        let view = leader.machine.view();
        let parts = view.events(revision..=revision).unwrap().map(Result::unwrap);
        let deleted: Vec<_> =
            parts.flat_map(|part| part.changes.clone()).map(|one| one.key).collect();
        let expected: Vec<_> = (0..LARGE).map(|key| format!("key {key:03}")).collect();
        assert_eq!(deleted, expected, "each key once, in key order");
        assert_eq!(keys(&leader.range(span("a", "\0")).unwrap()), ["other"]);
        assert_eq!((view.revision(), leader.machine.next_deadline()), (revision, None));
        assert_eq!(leader.grant(1, 10).unwrap().id, 1);
        assert!(attached(&mut leader, 1).is_empty(), "the new lease has no keys");
    }
}

#[test]
fn the_number_of_leases_is_limited() {
    let mut leader = Leader::with(Limits { leases_max: 2, ..Limits::default() });
    leader.grant(1, 10).unwrap();
    let grant = |id| keyspace::Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 10, id });
    let keyspace::Evaluated::Propose { write_batch, .. } =
        leader.machine.evaluate(leader.now, grant(2))
    else {
        panic!("the second lease is granted")
    };
    assert_eq!(leader.grant(3, 10), Err(Error::TooManyLeases), "a grant in flight counts");
    leader.apply(write_batch);
    assert_eq!(leader.grant(3, 10), Err(Error::TooManyLeases));
    leader.revoke(1).unwrap();
    assert_eq!(leader.grant(3, 10).unwrap().id, 3);
}

#[test]
fn a_client_revokes_a_large_lease_at_one_revision() {
    let mut leader = leader_with_large_lease();
    leader.now = 9 * SECOND;
    let revision = leader.revision();
    assert_eq!(leader.revoke(1), Ok(revision + 1));
    assert_eq!(leader.machine.in_flight(), 0);
    assert!(leader.leases().is_empty());
    assert_eq!(keys(&leader.range(span("a", "\0")).unwrap()), ["other"]);
}

#[test]
fn one_call_returns_write_batches_of_limited_size() {
    let mut leader = Leader::with(Limits { write_batch_bytes_max: 2 * SMALL_BYTES, ..small() });
    for id in 1..=200 {
        leader.grant(id, 10).unwrap();
        leader.put(leased(&id.to_string(), id)).unwrap();
    }
    leader.now = 10 * SECOND;
    let mut calls = 0;
    loop {
        let due = leader.machine.expire(leader.now).unwrap().write_batches;
        let bytes: usize = due.iter().map(Bytes::len).sum();
        assert!(bytes < 3 * SMALL_BYTES, "{bytes}");
        if due.is_empty() {
            break;
        }
        calls += 1;
        due.into_iter().for_each(|write_batch| drop(leader.apply(write_batch)));
    }
    assert!(calls > 3, "{calls}");
    assert_eq!(leader.machine.state().live_keys(), 0);
}

/// A lease with many keys is revoked on another thread, but still at one revision. Requests that read its keys run
/// there, too.
#[test]
fn revoking_a_lease_with_many_keys_is_long_running() {
    const KEYS: usize = 40;
    let limits = Limits { rows_at_once: 10, ..Limits::default() };
    for cause in 0..3 {
        let mut leader = Leader::with(limits.clone());
        leader.grant(1, 10).unwrap();
        for key in 0..KEYS {
            leader.put(leased(&format!("k{key:02}"), 1)).unwrap();
        }
        assert_eq!(leader.long, 0);
        assert_eq!(leader.time_to_live(1).keys.len(), KEYS);
        assert_eq!((leader.long, leader.time_to_live(1).ttl), (1, 10));
        let before = leader.revision();
        match cause {
            0 => assert_eq!(leader.revoke(1), Ok(before + 1)),
            1 => {
                leader.now = 10 * SECOND;
                assert_eq!(leader.keep_alive(1), 0);
            }
            _ => {
                leader.now = 10 * SECOND;
                assert_eq!(leader.expire(), 1);
            }
        }
        assert_eq!(leader.long, 3, "no other request was long-running");
        assert_eq!((leader.revision(), leader.machine.state().live_keys()), (before + 1, 0));
        assert_eq!((leader.expire(), leader.leases()), (0, vec![]));
    }
}

/// Another thread lists the leases, also in the order of their deadlines.
#[test]
fn listing_many_leases_is_long_running() {
    let mut leader = Leader::with(Limits { rows_at_once: 10, ..Limits::default() });
    for id in 1..=20 {
        leader.grant(id, 100 - id).unwrap();
    }
    assert_eq!(leader.leases(), (1..=20).rev().collect::<Vec<_>>());
    assert_eq!(leader.long, 1);
}

/// If Raft rejects a long-running revocation, the leader proposes it again. If it is lost with the leadership, the next
/// leader proposes it.
#[test]
fn a_lost_long_running_revocation_is_proposed_again() {
    let mut leader = Leader::with(Limits { rows_at_once: 10, ..Limits::default() });
    leader.grant(1, 10).unwrap();
    for key in 0..20 {
        leader.put(leased(&format!("k{key:02}"), 1)).unwrap();
    }
    leader.now = 10 * SECOND;
    let Some(long) = leader.machine.expire(leader.now).unwrap().long else {
        panic!("it is not long-running")
    };
    let done = leader.machine.begin_long(leader.now, long)();
    assert!(matches!(
        leader.machine.end_long(leader.now, done),
        keyspace::Evaluated::Propose { .. }
    ));
    leader.machine.retract(1);
    assert_eq!(leader.machine.expire(leader.now).unwrap(), keyspace::Expired::default());
    leader.now = leader.machine.next_deadline().unwrap();
    let Some(long) = leader.machine.expire(leader.now).unwrap().long else {
        panic!("it is not long-running")
    };
    let done = leader.machine.begin_long(leader.now, long.clone())();
    leader.machine.follow();
    assert_eq!(leader.machine.end_long(leader.now, done), keyspace::Evaluated::Long(long.clone()));
    leader.index += 1;
    leader.term += 1;
    leader.machine.skip(leader.index, leader.term);
    leader.machine.lead(leader.now, leader.term).unwrap();
    let done = leader.machine.begin_long(leader.now, long)();
    leader.machine.follow();
    leader.index += 1;
    leader.term += 1;
    leader.machine.skip(leader.index, leader.term);
    leader.machine.lead(leader.now, leader.term).unwrap();
    assert!(
        matches!(leader.machine.end_long(leader.now, done), keyspace::Evaluated::Long(_)),
        "the term has changed"
    );
    leader.now += 20 * SECOND;
    assert_eq!((leader.expire(), leader.machine.state().live_keys()), (1, 0));
}

#[test]
fn a_lease_expires_even_if_its_key_does_not_fit_into_a_write_batch() {
    let limits = Limits { rows_at_once: 0, write_batch_bytes_max: 200, ..Limits::default() };
    let mut leader = Leader::with(Limits { write_batch_bytes_max: 2_000, ..limits.clone() });
    leader.grant(1, 10).unwrap();
    leader.put(leased(&"k".repeat(400), 1)).unwrap();
    // Opens the state on a member with a lower limit.
    let engine = std::sync::Arc::clone(leader.machine.state().engine());
    let done = leader.machine.state_mut().freeze().unwrap().run().unwrap();
    drop(leader.machine.state_mut().finish(done));
    let config = keyspace::Config { limits, ..leader.machine.config().clone() };
    leader.machine = keyspace::Machine::open(mvcc::State::open(engine).unwrap(), config);
    leader.machine.lead(leader.now, leader.term).unwrap();
    leader.now = 20 * SECOND;
    assert_eq!((leader.expire(), leader.machine.state().live_keys()), (1, 0));
}

/// The keys of the lease 1 are short work for the leader in the first round, and a long-running operation in the second.
#[test]
fn a_lease_whose_deletions_do_not_fit_expires_late_and_delays_no_other() {
    for count in [100, 1_000] {
        let mut leader = Leader::with(Limits { max_request_bytes: 2_000, ..Limits::default() });
        for id in [1, 2] {
            leader.grant(id, 4 + id).unwrap();
        }
        for number in 0..count {
            leader.put(leased(&format!("{number:01000}"), 1)).unwrap();
        }
        for number in 0..50 {
            leader.put(leased(&format!("lock {number:0200}"), 2)).unwrap();
        }
        leader.now += 10 * SECOND;
        leader.machine.limit_deletions(Some(0));
        for _ in 0..2 {
            leader.expire();
        }
        assert_eq!(leader.leases(), [1]);
        assert_eq!(leader.machine.deletion_refused_at(), Some(leader.now));
        assert_eq!(leader.time_to_live(1).ttl, 0, "the lease stays expired");

        leader.now += 20 * SECOND;
        leader.machine.limit_deletions(None);
        leader.expire();
        assert!(leader.leases().is_empty());
    }
}
