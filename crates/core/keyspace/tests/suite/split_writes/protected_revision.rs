//! A backup that reads late. It must find all changes, although clients compact, and ranges split and merge.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use keyspace::protected_revision::{self, ProtectRequest, ProtectedRevision, RowChange};
use keyspace::split::history::{HistoryPage, Reader, Source};
use keyspace::{Error, Request, times};
use multiraft::RangeId;
use mvcc::{Record, Revision, View};
use proto::etcdserverpb as pb;

use super::harness::{A, B, C, Keyspace, SEQUENCER};
use super::splits_and_merges::{compact, toggle};
use super::traps::{grant, leased, put};

/// The broken variants that one of these tests reveals.
pub(crate) const VARIANTS: &[(&str, fn())] = &[
    ("CompactsDespiteProtectedRevision", protected_history_survives_splits_and_delays_merges),
    ("DataRangeKeepsNothing", protected_history_survives_splits_and_delays_merges),
    ("JournalsEarlierRevision", a_revocation_has_its_own_revision),
    ("MergesProtectedHistory", protected_history_survives_splits_and_delays_merges),
    ("ProtectsRemovedHistory", a_request_sees_the_proposals_in_flight),
];

/// The keys and rows that a backup has read.
#[derive(Debug, PartialEq)]
pub(super) struct Backup {
    revision: i64,
    index: u64,
    keys: BTreeMap<Bytes, Bytes>,
    rows: BTreeMap<Bytes, Bytes>,
}

impl Backup {
    pub(super) fn begin(keyspace: &mut Keyspace) -> Self {
        protect(keyspace, Some(keeping(0)));
        Self::of(keyspace)
    }

    fn of(keyspace: &Keyspace) -> Self {
        let view = sequencer(keyspace);
        Self {
            revision: view.revision().0,
            index: view.applied().index,
            keys: keys_at(keyspace, view.revision().0),
            rows: protected_revision::rows(&view).unwrap().map(Result::unwrap).collect(),
        }
    }

    /// Replays the changes, which must lead to the current state. Then releases them, with the next steps of the keyspace.
    pub(super) fn catch_up(&mut self, keyspace: &mut Keyspace) {
        assert_eq!(keys_at(keyspace, self.revision), self.keys);
        let view = sequencer(keyspace);
        let pages = read(keyspace, |all| Reader::changes(self.revision, view.revision().0, all));
        for event in pages.into_iter().flat_map(|page| page.events) {
            assert!(event.revision >= self.revision);
            self.revision = event.revision;
            set(&mut self.keys, event.key, (!event.deleted).then_some(event.record));
        }
        for change in journal(keyspace, self.index) {
            set(&mut self.rows, change.key, change.value);
        }
        self.revision = view.revision().0;
        self.index = view.applied().index;
        assert_eq!(*self, Self::of(keyspace));
        let next = ProtectedRevision { journal_after: self.index, ..keeping(self.revision) };
        send(keyspace, row(keyspace).version, Some(next));
    }
}

fn set(map: &mut BTreeMap<Bytes, Bytes>, key: Bytes, value: Option<Bytes>) {
    match value {
        Some(value) => drop(map.insert(key, value)),
        None => assert!(map.remove(&key).is_some(), "the creation of {key:?} is missing"),
    }
}

fn sequencer(keyspace: &Keyspace) -> View {
    keyspace.ranges[SEQUENCER].machine.view()
}

fn row(keyspace: &Keyspace) -> ProtectedRevision {
    ProtectedRevision::of(&sequencer(keyspace)).unwrap().unwrap_or_default()
}

fn keeping(keep_from: i64) -> ProtectedRevision {
    ProtectedRevision { keep_from, backlog_bytes_max: 5000, ..ProtectedRevision::default() }
}

fn send(
    keyspace: &mut Keyspace,
    expected_version: u64,
    protected_revision: Option<ProtectedRevision>,
) -> usize {
    keyspace.send_to(
        SEQUENCER,
        Request::Protect(ProtectRequest { expected_version, protected_revision }),
    )
}

fn protect(keyspace: &mut Keyspace, protected_revision: Option<ProtectedRevision>) {
    let number = send(keyspace, row(keyspace).version, protected_revision);
    keyspace.finish(number).unwrap();
}

fn read(keyspace: &Keyspace, reader: impl FnOnce(Vec<Source>) -> Reader) -> Vec<HistoryPage> {
    let view_of = |source: &Source| {
        let view = keyspace.ranges[usize::try_from(source.span.id).unwrap()].machine.view();
        assert!(view.revision().0 >= source.needs);
        view
    };
    let reader = reader(Source::all(&sequencer(keyspace), RangeId(0)).unwrap());
    reader
        .pages(|source, query| query.answer(&view_of(source)), || None)
        .map(Result::unwrap)
        .collect()
}

fn keys_at(keyspace: &Keyspace, revision: i64) -> BTreeMap<Bytes, Bytes> {
    let pages = read(keyspace, |all| Reader::keys(revision, all));
    let versions = pages.into_iter().flat_map(|page| page.versions);
    versions.map(|one| (Record::decode(one.content.clone()).unwrap().key(), one.content)).collect()
}

fn journal(keyspace: &Keyspace, after: u64) -> Vec<RowChange> {
    protected_revision::journal(&sequencer(keyspace), after)
        .unwrap()
        .map(|one| one.unwrap().1)
        .collect()
}

fn stored_records(keyspace: &Keyspace) -> usize {
    sequencer(keyspace).meta_scan(b"protected/journal/").unwrap().count()
}

fn grant_many(keyspace: &mut Keyspace, count: usize) {
    for _ in 0..count {
        keyspace.send(Request::LeaseGrant(pb::LeaseGrantRequest { id: 0, ttl: 100 }));
        keyspace.run(&[SEQUENCER]);
    }
}

/// Flushes the memtables, and makes the requests that are due then. Returns their number.
fn maintain(keyspace: &mut Keyspace, is_disk_full: bool) -> usize {
    for range in &mut keyspace.ranges {
        let state = range.machine.state_mut();
        while let Some(job) = state.freeze().or_else(|| state.collect()) {
            drop(state.finish(job.run().unwrap()));
        }
    }
    keyspace.settle();
    for count in 0..10 {
        let due = protected_revision::due_request(&sequencer(keyspace), is_disk_full).unwrap();
        let Some(request) = due else { return count };
        let number = keyspace.send_to(SEQUENCER, request);
        keyspace.finish(number).unwrap();
    }
    panic!("the requests do not end");
}

#[test]
fn protected_history_survives_splits_and_delays_merges() {
    let mut keyspace = Keyspace::unsplit();
    keyspace.request(put("z", "old")).unwrap();
    let mut backup = Backup::begin(&mut keyspace);
    for request in
        [grant(), leased("z"), put("z", "new"), Request::DeleteRange(crate::support::del("z", ""))]
    {
        keyspace.request(request).unwrap();
    }
    compact(&mut keyspace);
    keyspace.split_first();
    keyspace.settle();
    assert_eq!(toggle(&mut keyspace, "n"), 2);
    compact(&mut keyspace);
    maintain(&mut keyspace, false);
    let old = Request::Range(pb::RangeRequest { revision: 3, ..crate::support::get("z") });
    assert_eq!(keyspace.request(old), Err(Error::Compacted));

    assert_eq!(toggle(&mut keyspace, "n"), 2);
    backup.catch_up(&mut keyspace);
    keyspace.settle();
    assert_eq!(toggle(&mut keyspace, "n"), 1);
    backup.catch_up(&mut keyspace);
}

#[test]
fn a_request_sees_the_proposals_in_flight() {
    let mut keyspace = Keyspace::unsplit();
    keyspace.send(put("a", "1"));
    send(&mut keyspace, 0, Some(keeping(0)));
    let second = send(&mut keyspace, 0, Some(keeping(0)));
    assert_eq!(keyspace.finish(second), Err(Error::ProtectedRevisionChanged));
    assert_eq!(row(&keyspace), ProtectedRevision { version: 1, ..keeping(2) });

    compact(&mut keyspace);
    send(&mut keyspace, 1, Some(keeping(3)));
    send(&mut keyspace, 2, Some(keeping(2)));
    // Only "begin now" ends the gap.
    let last = send(&mut keyspace, 3, Some(keeping(3)));
    keyspace.finish(last).unwrap();
    assert_eq!(row(&keyspace), ProtectedRevision { version: 4, has_gap: true, ..keeping(3) });
}

#[test]
fn a_revocation_has_its_own_revision() {
    for steps in 0..8 {
        let mut keyspace = Keyspace::new();
        Backup::begin(&mut keyspace);
        keyspace.request(grant()).unwrap();
        keyspace.request(leased("c")).unwrap();
        keyspace.send(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 }));
        for _ in 0..steps {
            keyspace.send(put("a", ""));
            keyspace.send(put("z", ""));
            keyspace.run(&[A, B, C, SEQUENCER]);
            while keyspace.learn() {}
        }
        keyspace.settle();
        let deleted_at = keyspace.ranges[B].machine.view().revision().0;
        let revisions: Vec<_> = journal(&keyspace, 0).iter().map(|one| one.revision).collect();
        assert_eq!(revisions, [1, deleted_at]);
    }
}

#[test]
fn the_wait_ends_at_its_limit_and_with_a_full_disk() {
    for mut keyspace in [Keyspace::unsplit(), Keyspace::new()] {
        for (writes, is_disk_full, has_gap) in
            [(3, false, false), (7, false, true), (1, true, true)]
        {
            Backup::begin(&mut keyspace);
            assert_eq!(protected_revision::due_request(&sequencer(&keyspace), true), Ok(None));
            for _ in 0..writes {
                keyspace.request(put("z", &"v".repeat(1000))).unwrap();
            }
            compact(&mut keyspace);
            maintain(&mut keyspace, is_disk_full);
            assert_eq!(row(&keyspace).has_gap, has_gap);
            let last = keyspace.ranges.last().unwrap().machine.view();
            assert_eq!(last.protected_from() == sequencer(&keyspace).compacted(), has_gap);
        }
        Backup::begin(&mut keyspace);
        grant_many(&mut keyspace, 200);
        maintain(&mut keyspace, false);
        grant_many(&mut keyspace, 1);
        assert!(row(&keyspace).has_gap);
        assert_eq!(stored_records(&keyspace), 0);
    }
}

#[test]
fn the_journal_is_removed_in_steps() {
    let mut keyspace = Keyspace::unsplit();
    let mut backup = Backup::begin(&mut keyspace);
    grant_many(&mut keyspace, 1100);
    backup.catch_up(&mut keyspace);
    keyspace.settle();
    assert_eq!(stored_records(&keyspace), 1100 - 1024);
    assert_eq!(journal(&keyspace, 0), []);
    grant_many(&mut keyspace, 1100);
    assert_eq!(stored_records(&keyspace), 1100);
    protect(&mut keyspace, None);
    assert_eq!(maintain(&mut keyspace, false), 1);
    assert_eq!(sequencer(&keyspace).meta_scan(mvcc::protected::PREFIX).unwrap().count(), 0);
}

#[test]
fn commit_times_remain_until_the_backup_has_read_them() {
    let mut keyspace = Keyspace::unsplit();
    keyspace.ranges[SEQUENCER].machine.set_clock(Some(Duration::from_secs(1)));
    let mut backup = Backup::begin(&mut keyspace);
    keyspace.request(grant()).unwrap();
    for _ in 0..70 {
        compact(&mut keyspace);
        keyspace.lease_time += Duration::from_millis(1);
    }
    maintain(&mut keyspace, false);
    assert_eq!(journal(&keyspace, 0)[0].time_ms, 1001);
    assert_eq!(times::time_of(&sequencer(&keyspace), Revision(2)), Ok(Some(1001)));
    assert!(times::compacted_bytes(&sequencer(&keyspace)).unwrap() > 0);
    backup.catch_up(&mut keyspace);
    keyspace.settle();
    assert_eq!(times::time_of(&sequencer(&keyspace), Revision(2)), Ok(None));
}

#[test]
fn a_bump_begins_a_gap() {
    for mut keyspace in [Keyspace::unsplit(), Keyspace::new()] {
        Backup::begin(&mut keyspace);
        keyspace.request(grant()).unwrap();
        if keyspace.ranges.len() == 1 {
            keyspace.ranges[SEQUENCER]
                .log
                .push((1, keyspace::timelines::Fork::default().write_batch()));
        } else {
            keyspace.reports.announce_recoveries(1, keyspace::timelines::Fork::default());
        }
        keyspace.settle();
        assert_eq!(row(&keyspace), ProtectedRevision { version: 2, has_gap: true, ..keeping(1) });
        assert_eq!(sequencer(&keyspace).protected_from(), sequencer(&keyspace).revision());
        assert_eq!(stored_records(&keyspace), 0);
    }
}

#[test]
fn a_backup_gets_users_and_roles_but_no_secret() {
    let mut keyspace = Keyspace::unsplit();
    let mut backup = Backup::begin(&mut keyspace);
    keyspace.send(Request::RoleAdd(pb::AuthRoleAddRequest { name: "reader".into() }));
    keyspace.send(grant());
    keyspace.send(Request::UserAdd(pb::AuthUserAddRequest {
        name: "root".into(),
        ..Default::default()
    }));
    keyspace.send(Request::UserGrantRole(pb::AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    }));
    keyspace.request(Request::AuthEnable(pb::AuthEnableRequest {})).unwrap();
    keyspace.send_to(SEQUENCER, Request::SetTokenKey(vec![b'#'; 32].into()));
    keyspace.settle();
    backup.catch_up(&mut keyspace);
    let view = sequencer(&keyspace);
    let has_secret = |row: &[u8]| row.windows(4).any(|part| part == b"####");
    assert!(has_secret(&view.meta_get(b"auth/state").unwrap().unwrap()));
    assert!(!backup.rows.values().any(|row| has_secret(row)));
    let rest =
        backup.rows.keys().map(|key| protected_revision::rows_after(&view, key).unwrap().count());
    assert_eq!(rest.collect::<Vec<_>>(), [3, 2, 1, 0]);

    let check =
        |origin| keyspace::check_state(&view, keyspace::Expected { origin, own_row: b"" }, &|| {});
    check(keyspace::Origin::Cluster).unwrap();
    check(keyspace::Origin::Outside).unwrap_err();
}
