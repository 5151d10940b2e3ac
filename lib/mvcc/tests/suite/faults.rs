//! Failing engines and corrupt rows must cause errors, but never panics or wrong results.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::support::{apply, flush, put};
use bytes::Bytes;
use mvcc::engine::mem::MemEngine;
use mvcc::engine::{Engine, Snapshot, Table, Write};
use mvcc::{Batch, Change, KeySpan, Limits, OpenError, ReadError, Revision, State, View};

const TABLES: [Table; 4] = [Table::Latest, Table::Versions, Table::Events, Table::Meta];

/// A state with data in all tables, including tombstones, and in memory.
fn filled(engine: &Arc<MemEngine>) -> State<MemEngine> {
    let mut state = State::open(Arc::clone(engine)).unwrap();
    apply(&mut state, vec![put(b"a", 2, 2, 1, b"1"), put(b"b", 2, 2, 1, b"1")]);
    apply(&mut state, vec![put(b"a", 2, 3, 2, b"2"), put(b"c", 3, 3, 1, b"1")]);
    apply(&mut state, vec![Change { key: Bytes::from("b"), record: None, position: 0 }]);
    let meta = vec![(Bytes::from("lease"), Some(Bytes::from("x")))];
    let compact = Some(Revision(2));
    let index = state.applied().index + 1;
    state.apply(Batch { index, term: 1, meta, compact, ..Batch::default() });
    flush(&mut state);
    apply(&mut state, vec![put(b"a", 2, 5, 3, b"3")]);
    flush(&mut state);
    apply(&mut state, vec![put(b"memtable", 6, 6, 1, b"1")]);
    state
}

/// Performs every kind of read, and returns its name and its result.
fn read_everything(view: &View) -> Vec<(&'static str, Result<(), ReadError>)> {
    let (all, now, then) = (KeySpan::all(), view.revision(), Revision(3));
    let drain = |scan: Result<mvcc::Scan<'_>, ReadError>| scan?.try_for_each(|r| r.map(drop));
    vec![
        ("get", view.get(b"a", now).map(drop)),
        ("get a missing key", view.get(b"x", now).map(drop)),
        ("get an old version", view.get(b"b", then).map(drop)),
        ("scan", drain(view.scan(&all, now))),
        ("scan back", drain(view.scan_back(&all, now))),
        ("scan old versions", drain(view.scan(&all, then))),
        ("scan old versions back", drain(view.scan_back(&all, then))),
        ("count", view.count(&all, now).map(drop)),
        ("count old versions", view.count(&all, then).map(drop)),
        ("page", view.page(&all, now, 2).map(drop)),
        ("events", view.events(then..=now).and_then(|mut e| e.try_for_each(|c| c.map(drop)))),
        ("previous", view.previous(b"a", Revision(5)).map(drop)),
        ("meta", view.meta_get(b"lease").map(drop)),
        ("meta scan", view.meta_scan(b"").and_then(|mut m| m.try_for_each(|row| row.map(drop)))),
        ("hash of keys", view.hash_kv(now).map(drop)),
        ("hash", view.hash().map(drop)),
        ("export", view.export().try_for_each(|chunk| chunk.map(drop))),
    ]
}

#[test]
fn reads_fail_only_while_the_engine_fails() {
    let engine = Arc::new(MemEngine::new());
    let mut state = filled(&engine);
    let view = state.view();
    let hash = view.hash().unwrap();
    assert!(read_everything(&view).iter().all(|(_, result)| result.is_ok()));
    engine.fail_reads(true);
    for (read, result) in read_everything(&view) {
        assert!(matches!(result, Err(ReadError::Engine(_))), "{read}");
    }
    assert!(
        view.get(b"memtable", view.revision()).unwrap().is_some(),
        "this read does not use the engine"
    );
    assert!(state.freeze().unwrap().run().is_err());
    assert!(matches!(State::open(Arc::clone(&engine)), Err(OpenError::Engine(_))));
    engine.fail_reads(false);
    assert_eq!(view.hash().unwrap(), hash);
    assert!(read_everything(&view).iter().all(|(_, result)| result.is_ok()));
}

/// A large flush leaves a part of its rows if it fails, unless the caller asks for one write.
#[test]
fn a_flush_in_one_write_leaves_no_parts() {
    for in_one_write in [false, true] {
        let engine = Arc::new(MemEngine::new());
        let limits = Limits { flush_write_bytes: 1, ..Limits::default() };
        let mut state = State::open_with(Arc::clone(&engine), limits).unwrap();
        apply(&mut state, vec![put(b"a", 2, 2, 1, b"1"), put(b"b", 2, 2, 1, b"1")]);
        let job = state.freeze().unwrap();
        let job = if in_one_write { job.in_one_write() } else { job };
        engine.fail_writes_after(Some(1));
        assert_eq!(job.run().is_ok(), in_one_write);
    }
}

#[test]
fn a_failed_job_changes_nothing() {
    let engine = Arc::new(MemEngine::new());
    let mut state = filled(&engine);
    let durable = state.durable();
    engine.fail_writes_after(Some(0));
    assert!(state.freeze().unwrap().run().is_err());
    engine.fail_writes_after(None);
    let again = State::open(engine).unwrap();
    assert_eq!(again.applied(), durable);
    assert_eq!(again.revision(), Revision(5));
    assert!(read_everything(&again.view()).iter().all(|(_, result)| result.is_ok()));
}

fn rows(engine: &MemEngine) -> Vec<(Table, Bytes, Bytes)> {
    let mut rows = Vec::new();
    for table in TABLES {
        let visit = &mut |key: &[u8], value: &[u8]| {
            rows.push((table, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        };
        engine.snapshot().unwrap().scan(table, b"", None, visit).unwrap();
    }
    rows
}

/// Corrupts a row so that every read of it must fail.
fn corrupt_rows(value: &Bytes) -> Vec<Bytes> {
    let tail = value.slice(..value.len() - 1);
    vec![tail, [&value[..], &[0xff]].concat().into()]
}

#[test]
fn truncated_and_extended_rows_are_detected() {
    let engine = Arc::new(MemEngine::new());
    drop(filled(&engine));
    let mut detected = 0;
    for (table, key, value) in rows(&engine) {
        let is_callers = table == Table::Meta && key[0] == 1;
        if value.is_empty() || is_callers {
            continue;
        }
        for corrupt in corrupt_rows(&value) {
            engine.write(&[Write::Put(table, key.clone(), corrupt)]).unwrap();
            let Ok(state) = State::open(Arc::clone(&engine)) else {
                detected += 1;
                continue;
            };
            let view = state.view();
            let errors =
                read_everything(&view).into_iter().filter(|(_, result)| result.is_err()).count();
            assert!(errors > 0, "{table:?} {key:?}");
            assert!(view.hash().is_err() && view.export().any(|chunk| chunk.is_err()));
            detected += 1;
        }
        engine.write(&[Write::Put(table, key, value)]).unwrap();
    }
    assert!(detected >= 16, "{detected}");
}

#[test]
fn flipped_bits_never_cause_a_panic() {
    let engine = Arc::new(MemEngine::new());
    drop(filled(&engine));
    let mut reads = 0;
    for (table, key, value) in rows(&engine) {
        for bit in 0..value.len() * 8 {
            let mut corrupt = value.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            engine.write(&[Write::Put(table, key.clone(), corrupt.into())]).unwrap();
            if let Ok(state) = State::open(Arc::clone(&engine)) {
                reads += read_everything(&state.view()).len();
            }
        }
        for bit in 0..key.len() * 8 {
            let mut other = key.to_vec();
            other[bit / 8] ^= 1 << (bit % 8);
            let other = Bytes::from(other);
            engine.write(&[Write::Put(table, key.clone(), value.clone())]).unwrap();
            if rows(&engine).iter().any(|(t, k, _)| (t, k) == (&table, &other)) {
                continue;
            }
            engine.write(&[Write::Delete(table, key.clone())]).unwrap();
            engine.write(&[Write::Put(table, other.clone(), value.clone())]).unwrap();
            if let Ok(state) = State::open(Arc::clone(&engine)) {
                reads += read_everything(&state.view()).len();
            }
            engine.write(&[Write::Delete(table, other)]).unwrap();
        }
        engine.write(&[Write::Put(table, key, value)]).unwrap();
    }
    assert!(reads > 1000, "{reads}");
}
