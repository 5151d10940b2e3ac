use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::engine::mem::MemEngine;
use mvcc::{Commit, State};
use proto::etcdserverpb::{LeaseGrantRequest, PutRequest};

use super::table::{HEAD, PAGE_STEPS, TRIMMED_PAGES_MAX, page_key};
use std::time::Duration;

use super::*;
use crate::split::history::{Builder, Cut};
use crate::{Config, Evaluated, Expected, Limits, Long, Machine, Origin, Request, check_state};

/// A sequencer, and the expected time of each revision.
struct Replica {
    state: State<MemEngine>,
    recorder: Recorder,
    expected: BTreeMap<Revision, u64>,
}

impl Replica {
    fn with_steps(count: usize) -> Self {
        let state = State::open(Arc::new(MemEngine::new())).unwrap();
        let mut replica = Self { state, recorder: Recorder::default(), expected: BTreeMap::new() };
        replica.add_steps(count);
        replica
    }

    fn add_steps(&mut self, count: usize) {
        for revisions in [1, 3, 2].into_iter().cycle().take(count) {
            let time_ms = latest(&self.state.view()).unwrap() + 3;
            // A lease, and two entries with revisions, all in one millisecond.
            self.apply(Batch::default(), time_ms);
            self.commit(revisions, time_ms);
            self.commit(1, time_ms);
        }
    }

    fn commit(&mut self, revisions: i64, time_ms: u64) {
        let newest = self.state.revision().0;
        self.expected.extend((1..=revisions).map(|more| (Revision(newest + more), time_ms)));
        let commit = Some(Arc::new(Commit::new(Revision(newest + revisions), Vec::new())));
        self.apply(Batch { commit, ..Batch::default() }, time_ms);
    }

    fn apply(&mut self, mut batch: Batch, time_ms: u64) {
        batch.index = self.state.applied().index + 1;
        let view = self.state.view();
        self.recorder.record(&mut batch, time_ms, view.revision(), || view).unwrap();
        self.state.apply(batch);
    }

    fn pages(&self) -> u64 {
        self.state.view().meta_scan(meta::TIMES).unwrap().count() as u64
    }

    fn is_valid(&self) -> bool {
        let expected = Expected { origin: Origin::Outside, own_row: b"" };
        check_state(&self.state.view(), expected, &|| {}).is_ok()
    }
}

#[test]
fn searches_agree_with_a_list_of_all_revisions() {
    for steps in [0, 1, PAGE_STEPS, PAGE_STEPS + 1, 5 * PAGE_STEPS + 7] {
        let Replica { state, expected, .. } = Replica::with_steps(steps);
        let view = state.view();
        for first in (0..view.revision().0 + 3).map(Revision) {
            assert_eq!(time_of(&view, first), Ok(expected.get(&first).copied()));
            let last = Revision(first.0 + 120);
            let mut steps: Vec<_> =
                expected.range(first..=last).map(|(&at, &ms)| (at, ms)).collect();
            steps.dedup_by_key(|&mut (_, time_ms)| time_ms);
            assert_eq!(between(&view, first, last).unwrap().collect::<Result<_, _>>(), Ok(steps));
        }
        for time_ms in 0..latest(&view).unwrap() + 3 {
            let newest = expected.keys().rfind(|revision| expected[revision] <= time_ms);
            assert_eq!(revision_at(&view, time_ms), Ok(*newest.unwrap_or(&Revision::FIRST)));
        }
    }
}

#[test]
fn a_compaction_removes_pages_in_bounded_steps_and_keeps_its_own_time() {
    let mut replica = Replica::with_steps(7 * PAGE_STEPS);
    let compacted = replica.state.revision();
    let (key, row) = crate::restore::compacted_row(compacted);
    replica.apply(
        Batch { compact: Some(compacted), meta: vec![(key, Some(row))], ..Batch::default() },
        0,
    );
    assert_eq!(replica.pages(), 7 - TRIMMED_PAGES_MAX);
    replica.add_steps(2 * PAGE_STEPS);
    assert_eq!(replica.pages(), 3);
    let view = replica.state.view();
    assert_eq!(time_of(&view, compacted), Ok(Some(replica.expected[&compacted])));
    assert_eq!(revision_at(&view, 10), Err(Error::Compacted));
    assert!(replica.is_valid());
}

#[test]
fn revisions_from_etcd_have_no_times() {
    let mut replica = Replica::with_steps(0);
    replica.commit(5, 0);
    assert_eq!(revision_at(&replica.state.view(), 100), Err(Error::TimeUnknown));
    replica.commit(1, 100);
    let view = replica.state.view();
    assert_eq!(time_of(&view, Revision(6)), Ok(None));
    assert_eq!(revision_at(&view, 99), Err(Error::TimeUnknown));
    assert_eq!(revision_at(&view, 100), Ok(Revision(7)));
}

#[test]
fn a_copy_keeps_the_times() -> Result<(), Box<dyn std::error::Error>> {
    let view = Replica::with_steps(2 * PAGE_STEPS).state.view();
    let engine = Arc::new(MemEngine::new());
    let mut copy = Builder::begin(engine, mvcc::Limits::default(), Cut::of(&view), None)?;
    copy.copy_rows::<Box<dyn std::error::Error>>(&view)?;
    assert_eq!(time_of(&copy.finish()?.view(), Revision(2)), Ok(Some(3)));
    Ok(())
}

#[test]
fn an_import_refuses_a_corrupt_table() {
    let longer = Replica::with_steps(3 * PAGE_STEPS).state.view();
    for row in [
        (Bytes::from(HEAD), None),
        (Bytes::from(HEAD), Some(Bytes::from_static(&[0xff]))),
        (Bytes::from(HEAD), longer.meta_get(HEAD).unwrap()),
        (page_key(1), None),
        (page_key(1), Some(Bytes::new())),
        (page_key(1), longer.meta_get(&page_key(0)).unwrap()),
        (page_key(9), longer.meta_get(&page_key(1)).unwrap()),
    ] {
        let mut replica = Replica::with_steps(2 * PAGE_STEPS + 1);
        assert!(replica.is_valid());
        replica.apply(Batch { meta: vec![row.clone()], ..Batch::default() }, 0);
        assert!(!replica.is_valid(), "{row:?}");
    }
}

#[test]
fn a_leader_rounds_up_and_never_goes_back() {
    let config = Config { member_id: 1, limits: Limits::default(), seed: 1 };
    let mut machine = Machine::open(Replica::with_steps(0).state, config);
    let now = Duration::from_micros(500);
    let put = Request::Put(PutRequest { key: "a".into(), ..PutRequest::default() });
    let grant = Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 5 });
    for (term, clock_ms, request, is_long, expected_ms) in [
        (1, 100, &put, false, 101),
        (2, 200, &grant, false, 201),
        (3, 150, &put, false, 201),
        (4, 300, &put, true, 301),
    ] {
        machine.lead(now, term).unwrap();
        machine.set_clock(Some(Duration::from_millis(clock_ms)));
        let evaluated = if is_long {
            let done = machine.begin_long(now, Long::Request(Box::new(request.clone().into())))();
            machine.end_long(now, done)
        } else {
            machine.evaluate(now, request.clone())
        };
        let Evaluated::Propose { write_batch, .. } = evaluated else { panic!("{evaluated:?}") };
        let done = machine.begin_apply(term, term, write_batch, None)();
        assert_eq!(machine.end_apply(now, done).unwrap().unwrap().time_ms, expected_ms);
        assert_eq!(latest(&machine.view()), Ok(expected_ms));
    }
}

const MS: Duration = Duration::from_millis(1);
const ON: CommitWaitSetting = CommitWaitSetting { is_on: true, catalog_revision: 5 };
const OFF: CommitWaitSetting = CommitWaitSetting { is_on: false, catalog_revision: 6 };

/// A clock with an error of 10 ms.
fn reading(time_ms: u32) -> ClockReading {
    ClockReading { at: Duration::ZERO, unix_time: time_ms * MS, error: 10 * MS }
}

fn waiting_leader(time_ms: u32) -> Machine<MemEngine> {
    let config = Config { member_id: 1, limits: Limits::default(), seed: 1 };
    let mut machine = Machine::open(Replica::with_steps(0).state, config);
    machine.lead(Duration::ZERO, 1).unwrap();
    machine.set_commit_wait(ON, Some(reading(time_ms)));
    machine
}

/// Evaluates and applies a write, and returns its entry.
fn execute(machine: &mut Machine<MemEngine>, request: Request) -> Result<Bytes, Error> {
    match machine.evaluate(Duration::ZERO, request) {
        Evaluated::Propose { write_batch, .. } => {
            machine.apply(Duration::ZERO, machine.applied().index + 1, 1, &write_batch).unwrap();
            Ok(write_batch)
        }
        Evaluated::Read(result) => Err(result.unwrap_err()),
        other => panic!("{other:?}"),
    }
}

fn any_put() -> Request {
    Request::Put(PutRequest { key: "a".into(), ..PutRequest::default() })
}

#[test]
fn a_replica_waits_by_its_clock_but_never_longer_than_the_entry_says() {
    let entry = execute(&mut waiting_leader(1_000), any_put()).unwrap();
    assert_eq!(time_of_entry(&entry), Some(1_011));
    for (clock_ms, wait_ms) in [(Some(1_015), 6), (Some(1_022), 0), (Some(20), 22), (None, 22)] {
        let interval = || clock_ms.map(|time_ms| reading(time_ms).interval(Duration::ZERO));
        assert_eq!(wait_of_entry(&entry, interval).as_millis(), wait_ms);
    }
}

#[test]
fn switching_off_ends_each_refusal_even_if_the_catalog_of_the_leader_lags() {
    for (clock, error) in
        [(None, Error::ClockUnbounded), (Some(reading(1_000)), Error::CommitTimeAhead)]
    {
        let mut machine = waiting_leader(9_000);
        execute(&mut machine, Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 5 })).unwrap();
        machine.set_commit_wait(ON, clock.map(|clock| ClockReading { at: 60_000 * MS, ..clock }));
        assert_eq!(execute(&mut machine, any_put()), Err(error));
        assert_eq!(machine.expire(60_000 * MS), Ok(crate::Expired::default()));
        assert!(machine.next_deadline() > Some(60_000 * MS));

        execute(&mut machine, Request::SetCommitWait(OFF)).unwrap();
        // This request was delayed.
        execute(&mut machine, Request::SetCommitWait(ON)).unwrap();
        machine.lead(Duration::ZERO, 1).unwrap();
        let entry = execute(&mut machine, any_put()).unwrap();
        assert_eq!(wait_of_entry(&entry, || None), Duration::ZERO);
    }
}

#[test]
fn a_recovered_catalog_can_replace_a_setting_from_its_lost_revisions() {
    let mut machine = waiting_leader(1_000);
    execute(&mut machine, Request::SetCommitWait(OFF)).unwrap();
    assert_eq!(ON.applies(&machine.view()), Ok(false));
    let setting = ON.superseding(&machine.view()).unwrap();
    execute(&mut machine, Request::SetCommitWait(setting)).unwrap();
    assert_eq!(ON.applies(&machine.view()), Ok(true));
}

#[test]
fn a_time_is_closed_only_after_it_has_passed() {
    let mut machine = waiting_leader(1_000);
    let wait_ms = |ms| machine.wait_to_close(Duration::ZERO, ms).map(|wait| wait.as_millis());
    assert_eq!([980, 1_000, 9_000].map(wait_ms), [Ok(0), Ok(10), Err(Error::TimeInFuture)]);
    execute(&mut machine, any_put()).unwrap();
    assert_eq!([1_010, 1_011].map(|ms| is_closed(&machine.view(), ms)), [Ok(true), Ok(false)]);
}
