//! Fuzz targets of this crate, used by the crate `fuzz`.
//!
//! Each function returns whether the input was accepted, and panics if it finds a bug. The functions that end in
//! `_samples` return valid inputs to start from.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::mem::MemEngine;
use mvcc::{Change, Commit, LeaseId, Record, Revision, State};
use prost::Message as _;
use proto::etcdserverpb as pb;

use crate::kv::write_batch::WriteBatch;
use crate::meta::{self, LeaseRow};
use crate::{Config, Evaluated, Expected, Limits, Machine, Origin, Request, restore};

/// The term of all entries.
const TERM: u64 = 1;
const NOW: Duration = Duration::from_secs(1_000);
/// Longer than any time to live.
const LEASES_OVER: Duration = Duration::from_secs(1 << 40);

fn machine() -> Machine<MemEngine> {
    let state = State::open(Arc::new(MemEngine::new())).expect("an empty engine opens");
    let mut machine = Machine::open(state, Config { member_id: 7, limits: limits(), seed: 42 });
    machine.skip(1, TERM);
    machine
}

fn limits() -> Limits {
    Limits { max_lease_ttl_s: 1_000_000, rows_at_once: 4, ..Limits::default() }
}

/// A state machine with a few keys, a lease and a member.
fn machine_with_data() -> Machine<MemEngine> {
    let mut machine = machine();
    for write_batch in write_batches() {
        let index = machine.applied().index + 1;
        machine.apply(NOW, index, TERM, &write_batch.encode()).expect("samples can be applied");
    }
    machine
}

fn write_batches() -> Vec<WriteBatch> {
    let lease = LeaseId(7);
    let record = |key: &[u8], created, revision, version, lease| {
        let record =
            Record::new(key, Revision(created), Revision(revision), version, b"value", lease);
        Change { key: record.key(), record: Some(record), position: 0 }
    };
    let commit = |revision, changes| Some(Arc::new(Commit::new(Revision(revision), changes)));
    let nothing = WriteBatch { term: TERM, ..WriteBatch::default() };
    let ttl = LeaseRow { ttl_s: 60 }.encode_to_vec().into();
    vec![
        WriteBatch { rows: vec![(meta::lease(lease), Some(ttl))], ..nothing.clone() },
        WriteBatch {
            commit: commit(
                2,
                vec![record(b"a", 2, 2, 1, Some(lease)), record(b"b", 2, 2, 1, None)],
            ),
            rows: vec![(meta::attached(lease, b"a"), Some(Bytes::new()))],
            ..nothing.clone()
        },
        WriteBatch {
            commit: commit(
                3,
                vec![
                    Change { key: Bytes::from_static(b"b"), record: None, position: 0 },
                    record(b"a", 2, 3, 2, None),
                ],
            ),
            rows: vec![(meta::attached(lease, b"a"), None)],
            ..nothing.clone()
        },
        WriteBatch {
            rows: vec![(meta::alarm(1, 7), Some(Bytes::new()))],
            compact: Some(Revision(2)),
            keep_from: Some(Revision(1)),
            ..nothing
        },
    ]
}

/// Decodes a write batch. Encoding it again must not change it. If it can be applied, the resulting state must be
/// readable, and a leader must be able to use it.
#[must_use]
pub fn write_batch(data: &[u8]) -> bool {
    let data = Bytes::copy_from_slice(data);
    let (empty, filled) = (machine(), machine_with_data());
    let Ok(decoded) = WriteBatch::decode(&data) else { return false };
    let again = WriteBatch::decode(&decoded.encode());
    assert_eq!(again, Ok(decoded.clone()), "decoding reverses encoding");
    let is_first = decoded.commit.as_ref().is_some_and(|c| c.revision == Revision(2));
    let mut machine = if is_first { empty } else { filled };
    let index = machine.applied().index + 1;
    match machine.apply(NOW, index, decoded.term.max(TERM), &data) {
        Ok(applied) => {
            assert_eq!(machine.applied().index, index, "an applied entry is counted");
            read_everything(&mut machine);
            !applied.stale
        }
        Err(_) => {
            assert_eq!(machine.applied().index, index - 1, "a rejected entry changes nothing");
            false
        }
    }
}

/// Reads the whole state. Unknown rows may cause errors, but no panics.
fn read_everything(machine: &mut Machine<MemEngine>) {
    let view = machine.view();
    let _may_fail = crate::leases(&view);
    view.hash().expect("what was applied can be read");
    // A member can lead in the term of its last entry, unless this is the highest possible term.
    let term = machine.applied().term;
    if machine.lead(NOW, term).is_ok() {
        let _may_fail = machine.expire(NOW + LEASES_OVER);
    }
}

/// The write batches of a put, a deletion, a lease, a member and a compaction.
#[must_use]
pub fn write_batch_samples() -> Vec<Vec<u8>> {
    write_batches().into_iter().map(|write_batch| write_batch.encode().to_vec()).collect()
}

/// Evaluates a list of requests. Each has a byte for its kind, a byte for its length, and its encoding. All proposals
/// must be applicable.
#[must_use]
pub fn requests(data: &[u8]) -> bool {
    let mut machine = machine_with_data();
    let all = execute(&mut machine, data);
    check_snapshot(&machine);
    all
}

/// Whatever requests have written, other replicas must accept the snapshot.
fn check_snapshot(machine: &Machine<MemEngine>) {
    let copy = mvcc::fuzzing::check_copy(&machine.view());
    check(&copy, Origin::Cluster).expect("a snapshot of a replica is valid");
}

fn check(view: &mvcc::View, origin: Origin) -> Result<(), crate::StateError> {
    crate::check_state(view, Expected { origin, own_row: b"row" }, &|| {})
}

/// Imports a state from its rows, as for a restore. If the state is accepted, a leader must be able to use it: for requests of
/// all kinds, for writes to all its keys, to let all its leases expire, to compact it, and to send it to another replica.
#[must_use]
pub fn state_stream(data: &[u8]) -> bool {
    let Some(state) = mvcc::fuzzing::state_stream(data) else { return false };
    let view = state.view();
    // The caller of the check limits the position in the log.
    if check(&view, Origin::Outside).is_err() || (view.applied().index >> 62) > 0 {
        return false;
    }
    let mut machine = Machine::open(state, Config { member_id: 7, limits: limits(), seed: 42 });
    let mut writes = Vec::new();
    for record in view.scan(&mvcc::KeySpan::all(), view.revision()).expect("readable") {
        let key = record.expect("readable").key();
        let put = pb::PutRequest { key, ignore_lease: true, prev_kv: true, ..Default::default() };
        writes.push(Request::Put(put));
    }
    let all = pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: true };
    let compact = pb::CompactionRequest { revision: view.revision().0, physical: true };
    let mut run = |requests: Vec<Request>, now| {
        machine.lead(NOW, view.applied().term).expect("all rows are valid");
        requests.into_iter().for_each(|request| execute_one(&mut machine, now, request));
        check_snapshot(&machine);
    };
    run(writes, NOW);
    run(sample_requests().iter().filter_map(|(kind, bytes)| request(*kind, bytes)).collect(), NOW);
    run(vec![Request::Compact(compact), Request::DeleteRange(all)], NOW + LEASES_OVER);
    let state = machine.state_mut();
    while let Some(job) = state.freeze().or_else(|| state.collect()) {
        drop(state.finish(job.run().expect("memory can be written")));
    }
    check_snapshot(&machine);
    true
}

/// States with keys, leases and users, whose numbers are small, as high as allowed, or too high.
#[must_use]
pub fn state_stream_samples() -> Vec<Vec<u8>> {
    let (high, long) = (crate::IMPORTED_REVISION_MAX, Limits::default().max_lease_ttl_s);
    let sample = |(revision, version, ttl_s, auth_revision): (i64, i64, i64, i64)| {
        let (revision, lease) = (Revision(revision), LeaseId(7));
        let record = Record::new(b"a", Revision(2), revision, version, b"value", Some(lease));
        let changes = vec![Change { key: record.key(), record: Some(record), position: 0 }];
        let user = proto::authpb::User { name: "root".into(), ..Default::default() };
        let rows = [
            restore::lease_row(lease, ttl_s),
            restore::attached_row(lease, b"a"),
            restore::auth_row(false, auth_revision.cast_unsigned()),
            restore::user_row(&user),
        ];
        let mut state = State::open(Arc::new(MemEngine::new())).expect("an empty engine opens");
        let first = Record::new(b"a", Revision(2), Revision(2), 1, b"", None);
        let first = vec![Change { key: first.key(), record: Some(first), position: 0 }];
        for (index, revision, changes) in [(1, Revision(2), first), (2, revision, changes)] {
            let commit = Some(Arc::new(Commit::new(revision, changes)));
            let meta = rows.clone().map(|(key, value)| (key, Some(value))).into();
            state.apply(mvcc::Batch { index, term: TERM, commit, meta, ..Default::default() });
        }
        mvcc::fuzzing::state_stream_of(&state.view())
    };
    let numbers = [
        (3, 2, 60, 1),
        (high, high, long, high),
        (3, i64::MAX, 60, 1),
        (i64::MAX - 1, 2, 60, 1),
        (3, 2, i64::MAX, -1),
    ];
    let mut samples = mvcc::fuzzing::state_stream_samples();
    samples.push(mvcc::fuzzing::state_stream_of(&machine_with_data().view()));
    samples.extend(numbers.map(sample));
    samples
}

/// Evaluates the requests in `data` as the leader. Returns whether all could be decoded.
fn execute(machine: &mut Machine<MemEngine>, data: &[u8]) -> bool {
    let term = machine.applied().term;
    machine.lead(NOW, term).expect("all rows are valid");
    let mut rest = data;
    let mut all = true;
    let mut now = NOW;
    while let [kind, length, behind @ ..] = rest {
        let (bytes, behind) = behind.split_at(behind.len().min(usize::from(*length)));
        rest = behind;
        let Some(request) = request(*kind, bytes) else {
            all = false;
            continue;
        };
        now += Duration::from_secs(u64::from(*kind >> 5) * 20);
        execute_one(machine, now, request);
    }
    machine.follow();
    read_everything(machine);
    all
}

/// Evaluates and applies a request, and then revokes the expired leases.
fn execute_one(machine: &mut Machine<MemEngine>, now: Duration, request: Request) {
    let evaluated = machine.evaluate(now, request);
    complete(machine, now, evaluated);
    let expired = machine.expire(now).expect("the rows of leases are valid");
    expired.write_batches.iter().for_each(|write_batch| apply(machine, now, write_batch));
    if let Some(long) = expired.long {
        complete(machine, now, Evaluated::Long(long));
    }
}

fn complete(machine: &mut Machine<MemEngine>, now: Duration, evaluated: Evaluated) {
    match evaluated {
        Evaluated::Long(long) => {
            let done = machine.begin_long(now, long)();
            let evaluated = machine.end_long(now, done);
            complete(machine, now, evaluated);
        }
        Evaluated::Propose { write_batch, .. } => {
            apply(machine, now, &write_batch);
        }
        Evaluated::Refused(_) | Evaluated::Read(_) | Evaluated::Coordinate(_) => {}
    }
}

fn apply(machine: &mut Machine<MemEngine>, now: Duration, write_batch: &Bytes) {
    let mvcc::AppliedMark { index, term } = machine.applied();
    let applied = machine.apply(now, index + 1, term, write_batch);
    assert!(!applied.expect("a proposal can be applied").stale);
}

macro_rules! kinds {
    ($($number:literal = $name:ident,)*) => {
        fn request(kind: u8, bytes: &[u8]) -> Option<Request> {
            Some(match kind & 0x3f {
                $($number => Request::$name(prost::Message::decode(bytes).ok()?),)*
                20 => Request::BeginCheck(bytes.len() as u64),
                _ => return None,
            })
        }
    };
}

kinds! {
    1 = Range,
    2 = Put,
    3 = DeleteRange,
    4 = Txn,
    5 = Compact,
    6 = LeaseGrant,
    7 = LeaseRevoke,
    8 = LeaseKeepAlive,
    9 = LeaseTimeToLive,
    10 = LeaseLeases,
    11 = MemberAdd,
    12 = MemberRemove,
    13 = MemberUpdate,
    14 = MemberList,
    15 = MemberPromote,
    16 = Alarm,
    17 = Hash,
    18 = HashKv,
    19 = AuthStatus,
    21 = AuthEnable,
    22 = AuthDisable,
    23 = UserAdd,
    24 = UserGet,
    25 = UserList,
    26 = UserDelete,
    27 = UserChangePassword,
    28 = UserGrantRole,
    29 = UserRevokeRole,
    30 = RoleAdd,
    31 = RoleGet,
    32 = RoleList,
    33 = RoleDelete,
    34 = RoleGrantPermission,
    35 = RoleRevokePermission,
    44 = GuardAdd,
    45 = GuardRemove,
    46 = GuardList,
}

/// The kinds and encodings of requests for a few keys, two leases and a member.
fn sample_requests() -> Vec<(u8, Vec<u8>)> {
    let put = pb::PutRequest {
        key: "a".into(),
        value: "v".into(),
        lease: 7,
        prev_kv: true,
        ..Default::default()
    };
    let range = pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: "a".into(), prev_kv: true, ..Default::default() };
    let op = |request| pb::RequestOp { request: Some(request) };
    let compare = pb::Compare {
        key: "a".into(),
        target_union: Some(pb::compare::TargetUnion::Version(1)),
        ..Default::default()
    };
    let txn = pb::TxnRequest {
        compare: vec![compare],
        success: vec![
            op(pb::request_op::Request::RequestPut(put.clone())),
            op(pb::request_op::Request::RequestRange(range.clone())),
        ],
        failure: vec![op(pb::request_op::Request::RequestDeleteRange(delete.clone()))],
    };
    let limited = pb::RangeRequest { limit: 1, revision: 3, ..range.clone() };
    let alarm = pb::AlarmRequest { action: 1, member_id: 7, alarm: 1 };
    let add = pb::MemberAddRequest { peer_urls: vec!["http://b:1".into()], is_learner: true };
    vec![
        (6, pb::LeaseGrantRequest { ttl: 5, id: 9 }.encode_to_vec()),
        (2, put.encode_to_vec()),
        (1, range.encode_to_vec()),
        (4, txn.encode_to_vec()),
        (3, delete.encode_to_vec()),
        (5, pb::CompactionRequest { revision: 3, physical: true }.encode_to_vec()),
        (1, limited.encode_to_vec()),
        (8, pb::LeaseKeepAliveRequest { id: 7 }.encode_to_vec()),
        (9, pb::LeaseTimeToLiveRequest { id: 7, keys: true }.encode_to_vec()),
        (10, Vec::new()),
        (7, pb::LeaseRevokeRequest { id: 7 }.encode_to_vec()),
        (11, add.encode_to_vec()),
        (12, pb::MemberRemoveRequest { id: 7 }.encode_to_vec()),
        (14, Vec::new()),
        (16, alarm.encode_to_vec()),
        (17, Vec::new()),
        (18, pb::HashKvRequest { revision: 0 }.encode_to_vec()),
        (20, b"name".to_vec()),
        (23, pb::AuthUserAddRequest { name: "u".into(), ..Default::default() }.encode_to_vec()),
        (30, pb::AuthRoleAddRequest { name: "r".into() }.encode_to_vec()),
        (28, pb::AuthUserGrantRoleRequest { user: "u".into(), role: "r".into() }.encode_to_vec()),
        (33, pb::AuthRoleDeleteRequest { role: "r".into() }.encode_to_vec()),
    ]
}

/// Each of the sample requests, and all of them together.
#[must_use]
pub fn requests_samples() -> Vec<Vec<u8>> {
    let part = |(kind, bytes): &(u8, Vec<u8>)| {
        let length = u8::try_from(bytes.len()).expect("samples are short");
        [&[*kind, length], &bytes[..]].concat()
    };
    let mut samples: Vec<Vec<u8>> = sample_requests().iter().map(part).collect();
    samples.push(samples.concat());
    samples
}
