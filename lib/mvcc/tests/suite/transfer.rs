//! Exports and imports of states that are larger than a chunk.

use std::sync::Arc;

use crate::support::{apply, flush, put};
use bytes::Bytes;
use mvcc::engine::mem::MemEngine;
use mvcc::{Batch, CHUNK_BYTES_MAX, Import, ImportError, KeySpan, Limits, Revision, State, View};

/// A state with keys on disk and in memory, superseded versions, and values larger than a chunk.
fn large_state() -> State<MemEngine> {
    let mut state = State::open(Arc::new(MemEngine::new())).unwrap();
    for key in 0..300_i64 {
        let revision = state.revision().next().0;
        let len = if key % 100 == 7 { 1_500_000 } else { 700 };
        let value = vec![u8::try_from(key % 251).unwrap(); len];
        apply(&mut state, vec![put(&key.to_be_bytes(), revision, revision, 1, &value)]);
        if key == 150 {
            flush(&mut state);
        }
    }
    let revision = state.revision().next().0;
    apply(&mut state, vec![put(&0_i64.to_be_bytes(), 2, revision, 2, b"newer")]);
    let meta = vec![(Bytes::from("lease"), Some(Bytes::from(vec![9; 300_000])))];
    let index = state.applied().index + 1;
    state.apply(Batch { index, term: 1, meta, compact: Some(Revision(9)), ..Batch::default() });
    state
}

fn import(chunks: &[Bytes]) -> Result<State<MemEngine>, ImportError> {
    let limits = Limits { import_write_bytes: 100_000, ..Limits::default() };
    let mut import = Import::begin(Arc::new(MemEngine::new()), limits);
    for chunk in chunks {
        import.push(chunk)?;
    }
    import.finish()
}

fn export(view: &View) -> Vec<Bytes> {
    view.export().map(Result::unwrap).collect()
}

#[test]
fn a_large_state_is_copied_completely() {
    let view = large_state().view();
    let chunks = export(&view);
    assert!(chunks.len() > 10);
    assert!(chunks.iter().all(|chunk| chunk.len() <= CHUNK_BYTES_MAX));
    let bytes: usize = chunks.iter().map(Bytes::len).sum();
    assert!(bytes < 6_000_000, "no data is exported twice: {bytes}");
    let imported = import(&chunks).unwrap();
    assert_eq!(imported.view().hash().unwrap(), view.hash().unwrap());
    assert_eq!(imported.durable(), view.applied());
    assert_eq!(imported.compacted(), Revision(9));
    let old = imported.view().get(&0_i64.to_be_bytes(), Revision(9)).unwrap().unwrap();
    assert_eq!(old.value().len(), 700);
    assert_eq!(imported.view().count(&KeySpan::all(), imported.revision()).unwrap(), 300);
    assert_eq!(export(&imported.view()), chunks, "equal states have equal exports");
}

#[test]
fn missing_repeated_swapped_and_foreign_chunks_are_detected() {
    let mut state = large_state();
    let chunks = export(&state.view());
    let revision = state.revision().next().0;
    apply(&mut state, vec![put(b"one more", revision, revision, 1, b"")]);
    let others = export(&state.view());
    for index in 0..chunks.len() {
        let mut lost = chunks.clone();
        lost.remove(index);
        assert!(import(&lost).is_err(), "chunk {index} is missing");
        let mut repeated = chunks.clone();
        repeated.insert(index, chunks[index].clone());
        assert!(import(&repeated).is_err(), "chunk {index} is repeated");
        let mut corrupt = chunks.clone();
        corrupt[index] = corrupt[index].slice(..corrupt[index].len() - 1);
        assert!(import(&corrupt).is_err(), "chunk {index} is cut off");
        if index > 0 {
            let mut swapped = chunks.clone();
            swapped.swap(index - 1, index);
            assert!(import(&swapped).is_err(), "chunk {index} is swapped with the one before");
            let mixed = [&chunks[..index], &others[index..]].concat();
            assert!(import(&mixed).is_err(), "chunk {index} belongs to another export");
        }
    }
    assert!(matches!(import(&[]), Err(ImportError::CutShort)));
}

#[test]
fn a_row_above_the_limit_is_rejected_before_it_is_complete() {
    let limits = Limits { import_row_bytes: 1_000_000, ..Limits::default() };
    let mut import = Import::begin(Arc::new(MemEngine::new()), limits);
    let chunks = export(&large_state().view());
    let refused = chunks.iter().find_map(|chunk| import.push(chunk).err());
    assert!(matches!(refused, Some(ImportError::Malformed("row too long"))), "{refused:?}");
}

/// Changes one chunk at random; the import must fail without a panic. `QUORATE_FUZZ_CASES` (default 2,000) sets the
/// number of cases and `QUORATE_FUZZ_SEED` (default 1) the seed.
#[test]
fn a_corrupt_chunk_is_always_detected() {
    let variable = |name: &str, default: u64| {
        std::env::var(name).map_or(default, |text| text.parse().unwrap())
    };
    let (cases, seed) = (variable("QUORATE_FUZZ_CASES", 2_000), variable("QUORATE_FUZZ_SEED", 1));
    let mut generator = random::SplitMix64::new(seed);
    let mut random = move |end: usize| usize::try_from(generator.below(end as u64)).unwrap();
    let mut state = State::open(Arc::new(MemEngine::new())).unwrap();
    for key in 0..40_i64 {
        let revision = state.revision().next().0;
        apply(&mut state, vec![put(&key.to_be_bytes(), revision, revision, 1, b"value")]);
    }
    let chunks = export(&state.view());
    assert!(import(&chunks).is_ok());
    for case in 0..cases {
        let mut corrupt = chunks.clone();
        let index = random(corrupt.len());
        let mut bytes = corrupt[index].to_vec();
        let at = random(bytes.len());
        match random(4) {
            0 => bytes[at] ^= 1 << random(8),
            1 => bytes.truncate(at),
            2 => bytes.insert(at, u8::try_from(random(256)).unwrap()),
            _ => bytes.extend_from_slice(&chunks[index][at..]),
        }
        if bytes[..] == chunks[index][..] {
            continue;
        }
        corrupt[index] = bytes.into();
        assert!(import(&corrupt).is_err(), "case {case}: chunk {index} at {at}");
    }
}
