//! Generates random steps, including edge cases and invalid requests.
//!
//! There are only a few keys, leases and values, so that steps affect each other. All fields take extreme values.
//! Some requests must be rejected: empty keys, duplicate keys, too many operations, unknown leases, compacted and
//! future revisions.
//!
//! Two kinds of requests are not generated:
//!
//! - A transaction that puts a key and deletes it, although both servers would accept it: see `with_ends`
//!   and `without_unchecked_deletions`.
//! - A lease without an ID. Each server would choose another one.

use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request;

use super::{COMPACTED, CURRENT, RequestStep, services, tls};
use crate::random::Rng;

const KEYS: &[&[u8]] = &[
    b"a",
    b"b",
    b"c",
    b"d",
    b"a/1",
    b"a/2",
    b"a/3",
    b"a/10",
    b"b/1",
    b"a\x00",
    b"\x00",
    b"\x00\x01",
    b"\xff",
    b"\xff\xff",
    b"z",
    b"a/\xff",
];
const LEASES: &[i64] = &[1, 2, 3, 4, 7, i64::MAX, -5];
const OPS_MAX: usize = 128;

/// Returns a step of a seed by its number.
#[must_use]
pub fn step(seed: u64, number: u64) -> RequestStep {
    let rng = &mut Rng::new(seed, number);
    let step = match rng.below(1_030) {
        0..300 => RequestStep::Put(put(rng)),
        300..560 => RequestStep::Range(range(rng)),
        560..650 => RequestStep::DeleteRange(delete(rng)),
        650..900 => RequestStep::Txn(with_ends(without_unchecked_deletions(txn(rng, 0)))),
        900..915 => RequestStep::Compact(compact(rng)),
        915..945 => RequestStep::Grant(grant(rng)),
        945..950 => RequestStep::BriefGrant(pb::LeaseGrantRequest {
            ttl: rng.choose(&[0, -1, 1, i64::MIN]),
            id: 99,
        }),
        950..965 => RequestStep::Revoke(pb::LeaseRevokeRequest { id: lease(rng) }),
        965..980 => RequestStep::TimeToLive(pb::LeaseTimeToLiveRequest {
            id: lease(rng),
            keys: rng.one_in(2),
        }),
        980..990 => RequestStep::Leases(pb::LeaseLeasesRequest {}),
        990..1_000 => RequestStep::KeepAlive(pb::LeaseKeepAliveRequest { id: lease(rng) }),
        1_020.. => RequestStep::Tls(tls::generate(rng)),
        _ => {
            let (lease, watch) = (lease(rng), watch(rng));
            RequestStep::Other(services::generate(rng, lease, watch))
        }
    };
    match step {
        RequestStep::KeepAlive(_)
        | RequestStep::BriefGrant(_)
        | RequestStep::Other(_)
        | RequestStep::Tls(_) => step,
        unary if rng.one_in(8) => RequestStep::Json(Box::new(unary)),
        unary => unary,
    }
}

fn watch(rng: &mut Rng) -> pb::WatchCreateRequest {
    let (key, range_end) = span(rng);
    pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: revision(rng),
        prev_kv: rng.one_in(2),
        filters: rng.choose(&[&[][..], &[], &[0], &[1], &[0, 1]]).to_vec(),
        fragment: rng.one_in(4),
        watch_id: rng.choose(&[0, 0, 0, 7, -3]),
        progress_notify: false,
    }
}

/// Chooses one of the valid values, or sometimes one of the invalid ones.
fn mostly_valid(rng: &mut Rng, invalid: &[i32], valid: &[i32]) -> i32 {
    let from = if rng.one_in(50) { invalid } else { valid };
    rng.choose(from)
}

fn key(rng: &mut Rng) -> Bytes {
    match rng.below(200) {
        0 => Bytes::new(),
        1 => Bytes::from(vec![b'k'; 3_000]),
        _ => Bytes::from_static(rng.choose(KEYS)),
    }
}

/// Chooses a key and a range end, in any order.
fn span(rng: &mut Rng) -> (Bytes, Bytes) {
    let first = key(rng);
    let end = match rng.below(12) {
        0..4 => Bytes::new(),
        4 => Bytes::from_static(b"\x00"),
        5 => return (Bytes::from_static(b"\x00"), Bytes::from_static(b"\x00")),
        6 => first.clone(),
        7 => [&first[..], b"\x00"].concat().into(),
        8 | 9 => prefix_end(&first),
        _ => key(rng),
    };
    (first, end)
}

fn prefix_end(key: &Bytes) -> Bytes {
    let mut end = key.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(b"\x00")
}

fn value(rng: &mut Rng) -> Bytes {
    match rng.below(100) {
        0..10 => Bytes::new(),
        10..85 => Bytes::from(format!("{}", rng.below(5))),
        85..97 => Bytes::from(format!("{:016x}", rng.next_u64()).repeat(10)),
        97 | 98 => Bytes::from(vec![0x80; 10_000]),
        _ => match rng.below(40) {
            0 => Bytes::from(vec![b'L'; 1 << 20]),
            // Sizes near the limit of a request, which is 1.5 MiB.
            1 => Bytes::from(vec![b'M'; (3 << 19) - 20]),
            2 => Bytes::from(vec![b'N'; (3 << 19) + 1]),
            3 => Bytes::from(vec![b'O'; (2 << 20) + 1]),
            _ => Bytes::from_static(b"\x00\xff\x00"),
        },
    }
}

fn lease(rng: &mut Rng) -> i64 {
    if rng.one_in(8) { rng.choose(&[0, 1_000, -1]) } else { rng.choose(LEASES) }
}

fn near(rng: &mut Rng, base: i64, below: u64, above: i64) -> i64 {
    let down = i64::try_from(rng.below(below)).unwrap_or_default();
    base + above - down
}

/// Chooses a revision for a read or a filter.
fn revision(rng: &mut Rng) -> i64 {
    match rng.below(20) {
        0..6 => 0,
        6 => -1,
        7 => 1,
        8..14 => near(rng, CURRENT, 12, 0),
        14 => near(rng, CURRENT, 200, 0),
        15..18 => near(rng, COMPACTED, 4, 2),
        18 => CURRENT + 1,
        _ => rng.choose(&[i64::MAX, i64::MIN, 2, 1 << 33]),
    }
}

fn filter(rng: &mut Rng) -> i64 {
    if rng.one_in(6) { revision(rng) } else { 0 }
}

fn range(rng: &mut Rng) -> pb::RangeRequest {
    let (key, range_end) = span(rng);
    pb::RangeRequest {
        key,
        range_end,
        limit: rng.choose(&[0, 0, 0, 0, 1, 2, 3, 1_000, -1, i64::MAX]),
        revision: if rng.one_in(2) { 0 } else { revision(rng) },
        sort_order: mostly_valid(rng, &[-1, 3], &[0, 0, 1, 2]),
        sort_target: mostly_valid(rng, &[-1, 5], &[0, 0, 1, 2, 3, 4]),
        serializable: rng.one_in(4),
        keys_only: rng.one_in(5),
        count_only: rng.one_in(8),
        min_mod_revision: filter(rng),
        max_mod_revision: filter(rng),
        min_create_revision: filter(rng),
        max_create_revision: filter(rng),
    }
}

fn put(rng: &mut Rng) -> pb::PutRequest {
    let ignore_value = rng.one_in(12);
    let ignore_lease = rng.one_in(12);
    pb::PutRequest {
        key: key(rng),
        // The value must usually be empty if the request ignores it.
        value: if ignore_value && !rng.one_in(5) { Bytes::new() } else { value(rng) },
        lease: if rng.one_in(4) && (!ignore_lease || rng.one_in(5)) { lease(rng) } else { 0 },
        prev_kv: rng.one_in(4),
        ignore_value,
        ignore_lease,
    }
}

fn delete(rng: &mut Rng) -> pb::DeleteRangeRequest {
    let (key, range_end) = span(rng);
    pb::DeleteRangeRequest { key, range_end, prev_kv: rng.one_in(2) }
}

fn compact(rng: &mut Rng) -> pb::CompactionRequest {
    let revision = match rng.below(10) {
        0..5 => near(rng, CURRENT, 60, -5),
        5 => CURRENT,
        6 => CURRENT + 1,
        7 => COMPACTED,
        _ => revision(rng),
    };
    pb::CompactionRequest { revision, physical: rng.one_in(2) }
}

/// Each lease outlasts its episode, also on a slow machine, because two servers never expire a lease at the same moment. A revocation
/// does not end it in time: an alarm can refuse those for thousands of steps.
fn grant(rng: &mut Rng) -> pb::LeaseGrantRequest {
    let ttl =
        rng.choose(&[20_000, 30_000, 50_000, 100_000, 9_000_000_000, 9_000_000_001, i64::MAX]);
    pb::LeaseGrantRequest { ttl, id: rng.choose(LEASES) }
}

fn compare(rng: &mut Rng) -> pb::Compare {
    let target = rng.choose(&[
        CompareTarget::Version,
        CompareTarget::Create,
        CompareTarget::Mod,
        CompareTarget::Value,
        CompareTarget::Lease,
    ]);
    let of = if rng.one_in(15) {
        rng.choose(&[CompareTarget::Version, CompareTarget::Mod])
    } else {
        target
    };
    let union = match of {
        CompareTarget::Version => TargetUnion::Version(rng.choose(&[0, 1, 2, 3, -1])),
        CompareTarget::Create => TargetUnion::CreateRevision(compared_revision(rng)),
        CompareTarget::Mod => TargetUnion::ModRevision(compared_revision(rng)),
        CompareTarget::Value => TargetUnion::Value(value(rng)),
        CompareTarget::Lease => TargetUnion::Lease(rng.choose(&[0, 0, 1, 2, 3])),
    };
    let (first, end) = if rng.one_in(5) { span(rng) } else { (key(rng), Bytes::new()) };
    pb::Compare {
        result: rng.choose(&[0, 0, 1, 2, 3]),
        target: target as i32,
        key: first,
        range_end: end,
        target_union: if rng.one_in(25) { None } else { Some(union) },
    }
}

fn compared_revision(rng: &mut Rng) -> i64 {
    if rng.one_in(3) { rng.choose(&[0, 1, 2, -1]) } else { near(rng, CURRENT, 10, 0) }
}

fn txn(rng: &mut Rng, depth: u32) -> pb::TxnRequest {
    let compares = rng.choose(&[0, 0, 1, 1, 1, 2, 3]);
    pb::TxnRequest {
        compare: (0..compares).map(|_| compare(rng)).collect(),
        success: ops(rng, depth),
        failure: ops(rng, depth),
    }
}

/// Replaces deletions in an inner transaction by reads if an earlier inner transaction puts keys. etcd's check for overlaps
/// does not compare these two. So it executes transactions that put a key and delete it, although it refuses all others of
/// this kind, and watches receive both events (docs/reference/compatibility.md).
fn without_unchecked_deletions(mut txn: pb::TxnRequest) -> pb::TxnRequest {
    for ops in [&mut txn.success, &mut txn.failure] {
        let mut has_put = false;
        for op in ops {
            let Some(Request::RequestTxn(inner)) = &mut op.request else { continue };
            if has_put {
                any_operation(inner, &mut |request| {
                    if let Request::RequestDeleteRange(delete) = request {
                        let (key, range_end) = (delete.key.clone(), delete.range_end.clone());
                        let get = pb::RangeRequest { key, range_end, ..Default::default() };
                        *request = Request::RequestRange(get);
                    }
                    false
                });
            }
            has_put |=
                any_operation(inner, &mut |request| matches!(request, Request::RequestPut(_)));
            *inner = without_unchecked_deletions(std::mem::take(inner));
        }
    }
    txn
}

/// Gives deletions an upper end if the transaction also puts keys. etcd's check for overlaps does not recognize deletions
/// without one. So it executes transactions that put a key and delete it, although it refuses all others of this kind.
/// Its process ends if such a put keeps the value or lease of a key that has already been deleted.
fn with_ends(mut txn: pb::TxnRequest) -> pb::TxnRequest {
    if any_operation(&mut txn, &mut |request| matches!(request, Request::RequestPut(_))) {
        any_operation(&mut txn, &mut |request| {
            if let Request::RequestDeleteRange(delete) = request
                && delete.range_end[..] == *b"\x00"
            {
                delete.range_end = Bytes::from_static(b"\xff\xff\xff");
            }
            false
        });
    }
    txn
}

/// Whether `test` returns true for an operation. It can change those that it visits.
pub(super) fn any_operation(
    txn: &mut pb::TxnRequest,
    test: &mut impl FnMut(&mut Request) -> bool,
) -> bool {
    txn.success.iter_mut().chain(&mut txn.failure).any(|op| match &mut op.request {
        Some(Request::RequestTxn(inner)) => any_operation(inner, test),
        Some(other) => test(other),
        None => false,
    })
}

fn ops(rng: &mut Rng, depth: u32) -> Vec<pb::RequestOp> {
    let count = match rng.below(60) {
        // The number of operations is near the limit. Reads cannot cause an error for duplicate keys first.
        0 if depth < 2 => {
            let count = OPS_MAX - 1 + rng.index(3);
            let get = pb::RangeRequest { key: Bytes::from_static(b"a"), ..Default::default() };
            return vec![pb::RequestOp { request: Some(Request::RequestRange(get)) }; count];
        }
        0..15 => 0,
        15..40 => 1,
        40..50 => 2,
        50..56 => 3,
        _ => 5,
    };
    (0..count).map(|_| op(rng, depth)).collect()
}

fn op(rng: &mut Rng, depth: u32) -> pb::RequestOp {
    let request = match rng.below(20) {
        0..8 => Some(Request::RequestPut(put(rng))),
        8..13 => Some(Request::RequestRange(range(rng))),
        13..16 => Some(Request::RequestDeleteRange(delete(rng))),
        16..19 if depth < 3 => Some(Request::RequestTxn(txn(rng, depth + 1))),
        _ if rng.one_in(4) => None,
        _ => Some(Request::RequestPut(put(rng))),
    };
    pb::RequestOp { request }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_follows_from_seed_and_number() {
        for number in 0..200 {
            assert_eq!(step(7, number), step(7, number));
        }
        assert!((0..200).any(|number| step(7, number) != step(8, number)));
    }

    #[test]
    fn every_kind_of_step_occurs() {
        let mut kinds = std::collections::BTreeSet::new();
        for number in 0..5_000 {
            let text = format!("{:?}", step(1, number));
            kinds.insert(text.split('(').next().unwrap().to_owned());
        }
        assert_eq!(kinds.len(), 14, "{kinds:?}");
    }

    #[test]
    fn prefix_ends() {
        assert_eq!(prefix_end(&Bytes::from_static(b"a/")), Bytes::from_static(b"a0"));
        assert_eq!(prefix_end(&Bytes::from_static(b"a\xff")), Bytes::from_static(b"b"));
        assert_eq!(prefix_end(&Bytes::from_static(b"\xff")), Bytes::from_static(b"\x00"));
    }
}
