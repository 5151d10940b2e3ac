//! Measures the state: `cargo run --release -p quorate-mvcc --example speed [keys]`.
//!
//! The example uses one thread, an engine in memory and values of 256 bytes. Compare its results before and after a
//! change of this crate. It measures reads from the memtable, then from the engine, and finally from both, after
//! overwriting half of the keys.

#![expect(clippy::disallowed_methods, reason = "this program measures real time")]

use std::hint::black_box;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mvcc::engine::mem::MemEngine;
use mvcc::{Batch, Change, Commit, KeySpan, Record, Revision, State};

const VALUE: [u8; 256] = [7; 256];
const READS: u64 = 300_000;

/// The CPU time of this thread, if the operating system provides it; otherwise the elapsed time, which is higher on a
/// busy machine.
fn spent() -> Duration {
    static BEGIN: OnceLock<Instant> = OnceLock::new();
    let on_processor = std::fs::read_to_string("/proc/thread-self/schedstat")
        .ok()
        .and_then(|line| line.split_whitespace().next().and_then(|first| first.parse().ok()));
    match on_processor {
        Some(nanos) => Duration::from_nanos(nanos),
        None => BEGIN.get_or_init(Instant::now).elapsed(),
    }
}

/// Prints the time that `work` needs for each of its `count` operations.
fn measure<T>(what: &str, count: u64, work: impl FnOnce() -> T) -> T {
    let begin = spent();
    let result = work();
    let each = (spent() - begin).as_secs_f64() / count as f64;
    println!("{what:<44} {:>9.3} us", each * 1e6);
    result
}

fn key(number: u64) -> Bytes {
    format!("/registry/pods/default/{number:010}").into()
}

/// Numbers in an irregular order, so that the keys are not sorted.
fn scattered(number: u64, keys: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) % keys
}

fn batches(keys: &[Bytes], first: i64, version: i64) -> Vec<Batch> {
    let batch = |(key, revision): (&Bytes, i64)| {
        let revision = Revision(revision);
        let record = Record::new(key, Revision(2), revision, version, &VALUE, None);
        // Like the layer above, which passes a slice of the encoding as the key.
        let changes = vec![Change { key: record.key(), record: Some(record), position: 0 }];
        let commit = Some(Arc::new(Commit::new(revision, changes)));
        Batch { index: revision.0.unsigned_abs(), term: 1, commit, ..Batch::default() }
    };
    keys.iter().zip(first..).map(batch).collect()
}

fn main() {
    let keys = std::env::args().nth(1).and_then(|keys| keys.parse().ok()).unwrap_or(100_000);
    let mut state = State::open(Arc::new(MemEngine::new())).expect("an empty engine opens");
    let names: Vec<_> = (0..keys).map(|number| key(scattered(number, keys * 4))).collect();
    println!("{keys} keys");

    let puts = batches(&names, 2, 1);
    measure("apply a put, new key", keys, || puts.into_iter().for_each(|put| state.apply(put)));
    println!("{:<44} {:>9} bytes", "memtable, each put", state.memtable_bytes() as u64 / keys);
    let hot = batches(&names[..names.len() / 4], state.revision().next().0, 2);
    let count = hot.len() as u64;
    measure("apply a put, key in the memtable", count, || {
        hot.into_iter().for_each(|p| state.apply(p))
    });
    reads("memtable", &state, &names);

    let job = state.freeze().expect("there is something to write");
    let done = measure("flush, each key", keys, || job.run().expect("the engine works"));
    let retired = measure("finish", 1, || state.finish(done));
    measure("drop the memtable, each key", keys, || drop(retired));
    reads("engine", &state, &names);

    let next = state.revision().next().0;
    let half = &names[..names.len() / 2];
    let puts = batches(half, next, 2);
    let count = half.len() as u64;
    measure("apply a put, key in the engine", count, || {
        puts.into_iter().for_each(|put| state.apply(put))
    });
    reads("memtable and engine", &state, &names);

    let view = state.view();
    measure("hash, each key", keys, || black_box(view.hash().expect("readable")));
    measure("export, each key", keys, || black_box(view.export().count()));
}

fn reads(level: &str, state: &State<MemEngine>, names: &[Bytes]) {
    let reader = state.reader();
    let pick = |number: u64| &names[usize::try_from(number).unwrap_or(0) % names.len()];
    measure(&format!("{level}: view"), READS, || {
        (0..READS).for_each(|_| drop(black_box(reader.view())));
    });
    let view = reader.view();
    let at = view.revision();
    measure(&format!("{level}: get"), READS, || {
        for number in 0..READS {
            let name = pick(scattered(number, u64::MAX));
            black_box(view.get(name, at).expect("readable")).expect("the key is there");
        }
    });
    measure(&format!("{level}: view and get a missing key"), READS, || {
        for number in 0..READS {
            let view = reader.view();
            let name = &pick(scattered(number, u64::MAX))[1..];
            assert!(view.get(name, view.revision()).expect("readable").is_none());
        }
    });
    let live = names.len() as u64;
    measure(&format!("{level}: scan, each key"), live, || {
        black_box(view.scan(&KeySpan::all(), at).expect("readable").count());
    });
    measure(&format!("{level}: scan back, each key"), live, || {
        black_box(view.scan_back(&KeySpan::all(), at).expect("readable").count());
    });
    // Half of the keys. The span differs for each level, because a cached count would cost nothing.
    let start = Bytes::from_static(&b"/registry/"[..level.len() % 10]);
    let half = KeySpan { start, end: Some(key(live * 2)) };
    measure(&format!("{level}: count, each key"), live / 2, || {
        black_box(view.count(&half, at).expect("readable"));
    });
    measure(&format!("{level}: list of 500, each key"), 500 * 100, || {
        for number in 0..100 {
            let span = KeySpan { start: pick(number).clone(), end: None };
            black_box(view.scan(&span, at).expect("readable").take(500).count());
        }
    });
    measure(&format!("{level}: events, each"), live, || {
        let events = view.events(Revision(2)..=at).expect("readable");
        events.for_each(|commit| drop(black_box(commit.expect("readable"))));
    });
}
