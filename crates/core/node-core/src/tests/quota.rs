//! How soon a compaction frees the quota.

use keyspace::protected_revision::{ProtectRequest, ProtectedRevision};

use super::*;

/// Uses a tenth of the quota, tries a put of `next_bytes`, then deletes and compacts. Returns the nodes that begin a
/// memtable flush long before the regular one.
fn early_memtable_flushes(next_bytes: usize) -> Vec<u64> {
    let limits = keyspace::Limits { quota_bytes: Some(100_000), ..keyspace::Limits::default() };
    let mut cluster = Cluster::with_limits(&limits, 1 << 20);
    cluster.elect(1, &NODES);
    let put = |bytes| {
        let value = vec![0; bytes].into();
        Request::Put(ep::PutRequest { key: "k".into(), value, ..Default::default() })
    };
    let requests = [
        put(10_000),
        put(next_bytes),
        Request::DeleteRange(ep::DeleteRangeRequest { key: "k".into(), ..Default::default() }),
        Request::Compact(ep::CompactionRequest { revision: 3, physical: false }),
    ];
    for (token, request) in (0..).zip(requests) {
        cluster.handle(1, Input::Client(DEFAULT.into(), Token(token), request.into()));
        cluster.deliver_all(&NODES);
    }
    assert!(cluster.replies[&3].is_ok(), "{:?}", cluster.replies);
    for _ in 0..6 {
        cluster.now += Duration::from_millis(500);
        for node in NODES {
            cluster.step(node, disk_with(2 * DISK_RESERVE_BYTES));
            cluster.handle(node, Input::Tick);
        }
        cluster.deliver_all(&NODES);
    }
    let writes = |&node: &u64| cluster.run_jobs(node).contains(&TaskKind::MemtableFlush);
    NODES.into_iter().filter(writes).collect()
}

#[test]
fn a_keyspace_with_enough_room_waits_for_the_regular_memtable_flush() {
    assert_eq!(early_memtable_flushes(0), [0; 0]);
}

#[test]
fn a_keyspace_that_uses_half_of_its_quota_frees_space_early() {
    assert_eq!(early_memtable_flushes(50_000), NODES);
}

#[test]
fn a_keyspace_with_an_alarm_frees_space_early_however_small_it_is() {
    assert_eq!(early_memtable_flushes(95_000), NODES);
}

/// A keyspace with a quota of 100 kB, whose backup reads nothing.
struct Protected(Cluster);

impl Protected {
    fn new(backlog_bytes_max: u64) -> Self {
        let limits = keyspace::Limits { quota_bytes: Some(100_000), ..keyspace::Limits::default() };
        let mut new = Self(Cluster::with_limits(&limits, 1 << 20));
        new.0.elect(1, &NODES);
        let protected_revision =
            Some(ProtectedRevision { backlog_bytes_max, ..ProtectedRevision::default() });
        new.request(Request::Protect(ProtectRequest { expected_version: 0, protected_revision }))
            .unwrap();
        new
    }

    fn request(&mut self, request: Request) -> Result<Response, Error> {
        let token = self.0.replies.len() as u64;
        self.0.handle(1, Input::Client(DEFAULT.into(), Token(token), request.into()));
        self.0.deliver_all(&NODES);
        self.0.replies[&token].clone()
    }

    fn view(&self) -> mvcc::View {
        self.0.cores[&1].data().view()
    }

    fn has_gap(&self) -> bool {
        ProtectedRevision::of(&self.view()).unwrap().unwrap().has_gap
    }

    fn wait(&mut self, free_bytes: u64) {
        for _ in 0..12 {
            self.0.now += Duration::from_millis(500);
            for node in NODES {
                self.0.step(node, disk_with(free_bytes));
                self.0.handle(node, Input::Tick);
                self.0.run_jobs(node);
            }
            self.0.deliver_all(&NODES);
        }
    }

    /// Overwrites a key until the quota is reached, compacts, and ends the alarm. Returns the number of puts.
    fn fill_and_compact(&mut self) -> usize {
        let put =
            ep::PutRequest { key: "k".into(), value: vec![0; 15_000].into(), ..Default::default() };
        let puts = (0..20).take_while(|_| self.request(Request::Put(put.clone())).is_ok()).count();
        let revision = self.view().revision().0;
        self.request(Request::Compact(ep::CompactionRequest { revision, physical: true })).unwrap();
        self.wait(2 * DISK_RESERVE_BYTES);
        let action = ep::alarm_request::AlarmAction::Deactivate.into();
        let alarm = ep::AlarmType::Nospace.into();
        self.request(Request::Alarm(ep::AlarmRequest { action, member_id: 1, alarm })).unwrap();
        puts
    }
}

#[test]
fn protected_history_does_not_count_for_the_quota_but_has_its_own_limit() {
    let mut keyspace = Protected::new(200_000);
    for (puts, has_gap) in [(6, false), (5, false), (5, true), (5, true)] {
        assert_eq!(keyspace.fill_and_compact(), puts);
        assert_eq!(keyspace.has_gap(), has_gap);
        assert_eq!(keyspace.view().protected_from().0 > 1, has_gap);
    }
}

#[test]
fn a_full_disk_ends_the_wait_for_a_backup() {
    let mut keyspace = Protected::new(u64::MAX);
    keyspace.fill_and_compact();
    assert!(!keyspace.has_gap());
    keyspace.wait(0);
    assert!(keyspace.has_gap());
}
