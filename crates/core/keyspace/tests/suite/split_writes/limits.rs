//! The limits of a request hold for all its ranges together (T7), and the entries of the sequencer are bounded.

use keyspace::split::Totals;
use keyspace::{Error, Limits, Request, Response};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;

use super::harness::{Keyspace, SEQUENCER};
use super::traps::{grant, leased, put};
use crate::support::{self, op, put_op, then};

/// The broken variants that one of these tests reveals.
pub(crate) const VARIANTS: &[(&str, fn())] = &[
    ("CommitsBeyondShare", a_deletion_that_returns_too_much_deletes_nothing),
    ("GivesEachRangeWholeLimit", a_deletion_that_returns_too_much_deletes_nothing),
];

/// One key in each range.
const KEYS: [&str; 3] = ["a", "c", "z"];

/// Responses and write batches may have 10 kB. The values of the [`KEYS`] have these lengths.
fn with_values(lengths: [usize; 3]) -> Keyspace {
    let limits =
        Limits { response_bytes_max: 10_000, write_batch_bytes_max: 10_000, ..Limits::default() };
    let mut keyspace = Keyspace::with(&limits);
    for (key, length) in KEYS.into_iter().zip(lengths) {
        keyspace.request(put(key, &"v".repeat(length))).unwrap();
    }
    keyspace
}

/// The revision, and the number of keys.
fn state(keyspace: &Keyspace) -> (i64, u64) {
    let sequencer = keyspace.ranges[SEQUENCER].machine.view();
    (sequencer.revision().0, Totals::of(&sequencer).unwrap().keys)
}

fn delete_all() -> Request {
    Request::DeleteRange(pb::DeleteRangeRequest { prev_kv: true, ..support::del("\0", "\0") })
}

#[test]
fn a_deletion_that_returns_too_much_deletes_nothing() {
    for lengths in [[4_000; 3], [1, 5_000, 5_000]] {
        let keyspace = &mut with_values(lengths);
        assert_eq!(keyspace.request(delete_all()), Err(Error::WriteReturnsTooMuch));
        assert_eq!(state(keyspace), (4, 3));
        keyspace.request(put("a", "")).expect("no range holds back its writes");
    }
}

#[test]
fn one_range_may_use_almost_the_whole_limit() {
    let keyspace = &mut with_values([1, 9_000, 1]);
    let Ok(Response::DeleteRange(response)) = keyspace.request(delete_all()) else { panic!() };
    assert_eq!((response.prev_kvs.len(), state(keyspace)), (3, (5, 0)));
}

#[test]
fn a_write_reads_no_more_from_many_ranges_than_from_one() {
    let keyspace = &mut with_values([1_000; 3]);
    let lists = |count| {
        let list = op(Op::RequestRange(support::span("\0", "\0")));
        Request::Txn(then([vec![put_op("b", "")], vec![list; count]].concat()))
    };
    assert_eq!(keyspace.request(lists(4)), Err(Error::WriteReturnsTooMuch));
    assert_eq!(state(keyspace), (4, 3));
    assert!(keyspace.request(lists(2)).is_ok());
}

#[test]
fn kept_values_count_for_all_ranges() {
    let keep =
        |key| op(Op::RequestPut(pb::PutRequest { ignore_value: true, ..support::put(key, "") }));
    let keep_all = || Request::Txn(then(KEYS.map(keep).into()));
    let keyspace = &mut with_values([4_000; 3]);
    assert_eq!(keyspace.request(keep_all()), Err(Error::RequestTooLarge));
    assert_eq!(state(keyspace), (4, 3));
    assert!(with_values([8_000, 1, 1]).request(keep_all()).is_ok());
}

#[test]
fn the_keys_of_a_lease_count_for_all_ranges() {
    let keyspace = &mut with_values([0; 3]);
    keyspace.request(grant()).unwrap();
    let list = || Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: 1, keys: true });
    let attach =
        |keyspace: &mut Keyspace, key: &str| keyspace.request(leased(&key.repeat(3_400))).unwrap();
    attach(keyspace, "a");
    attach(keyspace, "c");
    assert!(keyspace.request(list()).is_ok());
    attach(keyspace, "z");
    assert_eq!(keyspace.request(list()), Err(Error::WriteReturnsTooMuch));
}

#[test]
fn long_boundaries_do_not_enlarge_the_entries_of_the_sequencer() {
    const LEASES: i64 = 20;
    let keyspace = &mut Keyspace::new();
    let boundary = |number: usize| format!("x{number:0511}");
    for number in 0..16 {
        keyspace.toggle_boundary(&boundary(number));
        keyspace.settle();
    }
    for id in 1..=LEASES {
        keyspace.request(Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 })).unwrap();
    }
    for range in (0..16).step_by(2) {
        let attach = |lease| {
            op(Op::RequestPut(pb::PutRequest {
                lease,
                ..support::put(&format!("{}{lease}", boundary(range)), "")
            }))
        };
        let before = keyspace.ranges[SEQUENCER].log.len();
        keyspace.request(Request::Txn(then((1..=LEASES).map(attach).collect()))).unwrap();
        let longest =
            keyspace.ranges[SEQUENCER].log[before..].iter().map(|(_, entry)| entry.len()).max();
        assert!(longest < Some(50_000), "{longest:?}");
    }
    let leased_ranges_bytes = |keyspace: &Keyspace| {
        Totals::of(&keyspace.local_sequencer.view()).unwrap().leased_ranges_bytes
    };
    assert!(leased_ranges_bytes(keyspace) > 20_000, "they count for the quota");
    for id in 1..=LEASES {
        keyspace.request(Request::LeaseRevoke(pb::LeaseRevokeRequest { id })).unwrap();
    }
    assert_eq!((state(keyspace).1, leased_ranges_bytes(keyspace)), (0, 0));
}

#[test]
fn a_request_visits_the_ranges_of_its_keys_and_leases() {
    let keyspace = &mut Keyspace::new();
    for request in [grant(), leased("a"), leased("z")] {
        keyspace.request(request).unwrap();
    }
    let (layout, sequencer) = (keyspace.layout(), keyspace.local_sequencer.view());
    let visits = |request: Request| {
        [false, true].map(|is_restricted| {
            layout.visits(&sequencer, &Request::clone(&request).into(), is_restricted).unwrap()
        })
    };
    assert_eq!(visits(put("a", "")), [1, 1]);
    assert_eq!(visits(delete_all()), [3, 3]);
    assert_eq!(visits(leased("c")), [1, 3]);
    assert_eq!(visits(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 })), [2, 2]);
    assert_eq!(visits(Request::LeaseLeases(pb::LeaseLeasesRequest {})), [0, 3]);
}
