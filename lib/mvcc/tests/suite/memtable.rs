//! Reads from the memtable, before anything is written to the engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use crate::support;
use crate::support::apply;
use bytes::Bytes;
use mvcc::engine::mem::MemEngine;
use mvcc::{Batch, Change, KeySpan, ReadError, Revision, State};

fn put(key: &'static str, create: i64, revision: i64, version: i64) -> Change {
    support::put(key.as_bytes(), create, revision, version, format!("v{revision}").as_bytes())
}

fn delete(key: &'static str) -> Change {
    Change { key: Bytes::from(key), record: None, position: 0 }
}

#[test]
fn a_view_never_changes() {
    let mut state = State::open(Arc::new(MemEngine::new())).unwrap();
    assert_eq!(state.revision(), Revision(1));
    apply(&mut state, vec![put("a", 2, 2, 1), put("b", 2, 2, 1)]);
    let reader = state.reader();
    let old = reader.view();
    apply(&mut state, vec![put("a", 2, 3, 2), delete("b"), delete("b")]);
    let new = reader.view();

    let keys = |view: &mvcc::View, at| -> Vec<_> {
        let scan = view.scan(&KeySpan::all(), Revision(at)).unwrap();
        scan.map(|record| record.unwrap()).map(|r| (r.key(), r.mod_revision.0)).collect()
    };
    let (a, b) = (Bytes::from("a"), Bytes::from("b"));
    assert_eq!(keys(&old, 2), [(a.clone(), 2), (b.clone(), 2)]);
    assert_eq!(keys(&new, 2), [(a.clone(), 2), (b, 2)]);
    assert_eq!(keys(&new, 3), [(a, 3)]);
    assert!(matches!(old.get(b"a", Revision(3)), Err(ReadError::Future { newest: Revision(2) })));
    assert_eq!(new.get(b"a", Revision(2)).unwrap().unwrap().value(), "v2");
    assert_eq!(new.previous(b"b", Revision(3)).unwrap().unwrap().value(), "v2");
    assert_eq!(new.count(&KeySpan::all(), Revision(2)).unwrap(), 2);
    let seen: Vec<_> = new.events(Revision(1)..=Revision(9)).unwrap().map(Result::unwrap).collect();
    assert_eq!(seen.iter().map(|c| c.revision.0).collect::<Vec<_>>(), [2, 3]);
    assert_eq!(seen[1].changes.len(), 3);
    assert_eq!(old.events(Revision(1)..=Revision(9)).unwrap().count(), 1);
}

#[test]
fn a_count_follows_from_an_earlier_one() {
    let mut state = State::open(Arc::new(MemEngine::new())).unwrap();
    let key = |number: i64| format!("{number:04}");
    let put = |number, at| support::put(key(number).as_bytes(), at, at, 1, b"");
    apply(&mut state, (0..1000).map(|number| put(number, 2)).collect());
    let (all, half) = (KeySpan::all(), KeySpan { start: "0500".into(), end: None });
    assert!(!state.view().counts_fast(&all, Revision(2)));
    assert_eq!(state.view().count(&all, Revision(2)).unwrap(), 1000);

    apply(&mut state, vec![put(1000, 3), delete("0007"), delete("9999")]);
    let view = state.view();
    assert!(view.counts_fast(&all, Revision(3)) && !view.counts_fast(&half, Revision(3)));
    assert_eq!(view.count(&all, Revision(3)).unwrap(), 1000);
    for revision in 4..=1003 {
        apply(&mut state, vec![put(0, revision)]);
    }
    assert!(state.view().counts_fast(&all, Revision(1003)));
    apply(&mut state, vec![put(0, 1004)]);
    assert!(!state.view().counts_fast(&all, Revision(1004)), "too many changes since then");
}

#[test]
fn meta_and_compaction_are_published_with_their_batch() {
    let mut state = State::open(Arc::new(MemEngine::new())).unwrap();
    apply(&mut state, vec![put("a", 2, 2, 1)]);
    let before = state.view();
    let meta = vec![
        (Bytes::from("lease/1"), Some(Bytes::from("x"))),
        (Bytes::from("lease/2"), Some(Bytes::from("y"))),
    ];
    state.apply(Batch { index: 2, term: 1, meta, ..Batch::default() });
    let meta = vec![(Bytes::from("lease/1"), None)];
    let compact = Some(Revision(2));
    state.apply(Batch { index: 3, term: 2, meta, compact, ..Batch::default() });
    let after = state.view();
    assert_eq!(before.meta_scan(b"lease/").unwrap().count(), 0);
    assert_eq!(after.meta_get(b"lease/1").unwrap(), None);
    let left: Vec<_> = after.meta_scan(b"lease/").unwrap().map(Result::unwrap).collect();
    assert_eq!(left, [(Bytes::from("lease/2"), Bytes::from("y"))]);
    assert!(before.get(b"a", Revision(1)).unwrap().is_none());
    assert!(matches!(
        after.get(b"a", Revision(1)),
        Err(ReadError::Compacted { compacted: Revision(2) })
    ));
    assert!(after.get(b"a", Revision(2)).unwrap().is_some());
    assert!(after.events(Revision(1)..=Revision(2)).is_err());
    assert_eq!(after.events(Revision(2)..=Revision(2)).unwrap().count(), 1);
}

#[test]
fn older_views_keep_a_retired_memtable() {
    let mut state = State::open(Arc::new(MemEngine::new())).unwrap();
    apply(&mut state, vec![put("a", 2, 2, 1)]);
    let before_the_freeze = state.view();
    let job = state.freeze().unwrap();
    let while_it_runs = state.view();
    let retired = state.finish(job.run().unwrap());
    drop(job);
    let after = state.view();
    assert!(!retired.is_last());
    drop(while_it_runs);
    assert!(!retired.is_last());
    assert!(before_the_freeze.get(b"a", Revision(2)).unwrap().is_some());
    drop(before_the_freeze);
    assert!(retired.is_last());
    drop(retired);
    assert!(after.get(b"a", Revision(2)).unwrap().is_some());
}

/// Allows a number of rows.
struct Rows(AtomicI64);

impl mvcc::Monitor for Rows {
    fn visit(&self, _: usize) -> bool {
        self.0.fetch_sub(1, Ordering::Relaxed) > 0
    }
}

#[test]
fn a_monitor_ends_every_kind_of_read() {
    let mut state = State::open(Arc::new(MemEngine::new())).unwrap();
    let key = |number: i64| format!("{number:04}");
    apply(&mut state, (0..100).map(|n| support::put(key(n).as_bytes(), 2, 2, 1, b"")).collect());
    apply(
        &mut state,
        (0..99).map(|n| Change { key: key(n).into(), record: None, position: 0 }).collect(),
    );
    let (all, at) = (KeySpan::all(), Revision(3));
    for is_on_disk in [false, true] {
        let view = |rows| state.view().monitored(Arc::new(Rows(AtomicI64::new(rows))));
        let ended = |error| matches!(error, Some(ReadError::Interrupted));
        assert!(ended(view(0).get(b"0099", at).err()));
        assert!(ended(view(50).scan(&all, Revision(2)).unwrap().find_map(Result::err)));
        assert!(ended(view(50).count(&all, Revision(2)).err()));
        assert!(ended(view(1).count(&all, at).err()));
        assert!(ended(view(50).hash_kv(Revision(2)).err()));
        assert!(ended(view(50).hash().err()));
        assert_eq!(view(1000).hash().unwrap(), state.view().hash().unwrap());
        if !is_on_disk {
            assert!(ended(view(50).scan(&all, at).unwrap().find_map(Result::err)), "tombstones");
            support::flush(&mut state);
        }
    }
}
