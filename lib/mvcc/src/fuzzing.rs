//! Fuzz targets for the decoders of this crate, used by the crate `fuzz`.
//!
//! Each function returns whether the decoder accepted the input, and panics if it finds a bug. The functions that end
//! in `_samples` return valid inputs to start from.

use std::sync::Arc;

use bytes::{BufMut, Bytes};

use crate::engine::mem::MemEngine;
use crate::export::CHUNK_HEAD_BYTES;
use crate::layout::{self, EventsWriter, Mark};
use crate::state::AppliedMark;
use crate::types::{Change, Commit, LeaseId, Record, Revision};
use crate::{Batch, Import, ImportError, Limits, State, View};

/// Decodes one row of the engine: a byte for the table, a byte for the length of the key, the key and the value.
/// Encoding the result must return the same bytes.
#[must_use]
pub fn state_row(data: &[u8]) -> bool {
    let &[table, key_len, ref rest @ ..] = data else { return false };
    let (key, value) = rest.split_at(rest.len().min(usize::from(key_len)));
    let value = Bytes::copy_from_slice(value);
    match table % 4 {
        0 => record(value),
        1 => version_row(key),
        2 => events_row(key, &value),
        _ => mark(&value),
    }
}

fn record(value: Bytes) -> bool {
    let Ok(record) = Record::decode(value.clone()) else { return false };
    let Record { create_revision, mod_revision, version, lease, .. } = record;
    let key = record.key();
    let again = Record::new(&key, create_revision, mod_revision, version, &record.value(), lease);
    assert_eq!(again.encoded, value, "a version has one encoding");
    true
}

fn version_row(row: &[u8]) -> bool {
    let Ok((key, revision)) = layout::read_version_row(row) else { return false };
    assert_eq!(layout::version_row(&key, revision), row, "a version's row has one encoding");
    true
}

fn events_row(key: &[u8], value: &Bytes) -> bool {
    let Ok(commits) = layout::read_events(key, value) else { return false };
    // A writer cannot begin or end within a commit.
    if commits.iter().any(|commit| commit.offset > 0 || commit.continues) {
        return true;
    }
    let mut writer = EventsWriter::new(usize::MAX);
    commits.iter().for_each(|commit| writer.push_part(commit));
    writer.finish();
    let (again, encoded) = writer.take().remove(0);
    assert_eq!((&again[..], &encoded), (key, value), "a row of events has one encoding");
    true
}

fn mark(value: &[u8]) -> bool {
    let Ok(mark) = Mark::decode(value) else { return false };
    assert_eq!(mark.encode(), value, "a mark has one encoding");
    true
}

/// One row of each kind.
#[must_use]
pub fn state_row_samples() -> Vec<Vec<u8>> {
    let row = |table: u8, key: &[u8], value: &[u8]| {
        let key_len = u8::try_from(key.len()).expect("samples are short");
        [&[table, key_len], key, value].concat()
    };
    let record = Record::new(b"a", Revision(5), Revision(7), 3, b"value", Some(LeaseId(-1)));
    let bare = Record::new(b"key", Revision(2), Revision(2), 1, b"", None);
    let mut writer = EventsWriter::new(1000);
    for revision in [5, 6, 400] {
        writer.push(
            Revision(revision),
            [(&b"a"[..], true, 0), (b"", false, 0), (b"longer", false, 3)],
        );
    }
    writer.finish();
    let (events_key, events) = writer.take().remove(0);
    let mark = Mark {
        span_version: 0,
        applied: AppliedMark { index: 9, term: 3 },
        revision: Revision(7),
        compacted: Revision(5),
        protected_from: Revision(5),
        tally: crate::protected::Tally::at(Revision(4)),
        collected: Revision(4),
        collected_changes: 1,
        live_keys: 2,
    };
    vec![
        row(0, &[], &record.encoded),
        row(0, &[], &bare.encoded),
        row(1, &layout::version_row(b"a\0b", Revision(300)), &[]),
        row(2, &events_key, &events),
        row(3, &[], &mark.encode()),
    ]
}

/// The size of a chunk's payload. It is small, so that rows continue in the next chunk.
const PIECE_BYTES: usize = 100;

/// Imports a state. The input contains the rows, and this function adds valid chunk headers. If the import succeeds,
/// the state must pass [`check_copy`].
#[must_use]
pub fn state_stream(data: &[u8]) -> Option<State<MemEngine>> {
    import(&chunks(data)).ok().inspect(|state| drop(check_copy(&state.view())))
}

/// Checks that a state and all its events can be read, and that exporting and importing it does not change it. Returns the
/// copy.
#[must_use]
pub fn check_copy(view: &View) -> View {
    let hash = view.hash().expect("an accepted state can be read");
    for commit in view.events(view.compacted()..=view.revision()).expect("it is not compacted") {
        commit.expect("each event has its version");
    }
    let keys = view.count(&crate::KeySpan::all(), view.revision()).expect("readable");
    assert_eq!(keys, view.live_keys(), "the state knows the number of its keys");
    let again = import(&exported(view)).expect("an exported state can be imported").view();
    assert_eq!(again.hash().expect("readable"), hash, "a copied state is equal to the original");
    assert_eq!(again.applied(), view.applied());
    again
}

/// Imports a state. The input contains the complete chunks.
#[must_use]
pub fn state_chunks(data: &[u8]) -> bool {
    let sizes = data.chunks(CHUNK_HEAD_BYTES + PIECE_BYTES);
    import(&sizes.map(Bytes::copy_from_slice).collect::<Vec<_>>()).is_ok()
}

fn import(chunks: &[Bytes]) -> Result<State<MemEngine>, ImportError> {
    let limits = Limits { import_write_bytes: 1000, ..Limits::default() };
    let mut import = Import::begin(Arc::new(MemEngine::new()), limits);
    for chunk in chunks {
        import.push(chunk)?;
    }
    import.finish()
}

/// Splits rows into valid chunks.
fn chunks(rows: &[u8]) -> Vec<Bytes> {
    let mut sum = 0;
    let chunk = |(ordinal, piece): (usize, &[u8])| {
        let mut rest = Vec::with_capacity(CHUNK_HEAD_BYTES);
        rest.put_u64(ordinal as u64);
        rest.put_u32(u32::try_from(piece.len()).expect("a piece is short"));
        sum = crate::export::chunk_sum(sum, &rest, piece);
        [&sum.to_be_bytes(), &rest[..], piece].concat().into()
    };
    rows.chunks(PIECE_BYTES).enumerate().map(chunk).collect()
}

fn sample_views() -> Vec<View> {
    let mut state = State::open(Arc::new(MemEngine::new())).expect("an empty engine opens");
    let mut views = vec![state.view()];
    for (key, version) in [(&b"a"[..], 1), (b"b\0", 1), (b"a", 2), (b"c", 1)] {
        let revision = state.revision().next();
        let created = if version == 1 { revision } else { Revision(2) };
        let record = Record::new(key, created, revision, version, b"value", None);
        let change = Change { key: record.key(), record: Some(record), position: 0 };
        let commit = Some(Arc::new(Commit::new(revision, vec![change])));
        let index = state.applied().index + 1;
        let meta = vec![(Bytes::from_static(b"row"), Some(Bytes::copy_from_slice(key)))];
        state.apply(Batch { index, term: 1, commit, meta, ..Batch::default() });
    }
    views.push(state.view());
    let revision = state.revision().next();
    let change = Change { key: Bytes::from_static(b"c"), record: None, position: 0 };
    let commit = Some(Arc::new(Commit::new(revision, vec![change])));
    let index = state.applied().index + 1;
    let compact = Some(Revision(3));
    state.apply(Batch { index, term: 2, commit, compact, ..Batch::default() });
    views.push(state.view());
    views
}

fn exported(view: &View) -> Vec<Bytes> {
    view.export().collect::<Result<_, _>>().expect("an accepted state can be exported")
}

/// The input for [`state_stream`] that contains this state.
#[must_use]
pub fn state_stream_of(view: &View) -> Vec<u8> {
    exported(view).iter().flat_map(|chunk| chunk[CHUNK_HEAD_BYTES..].to_vec()).collect()
}

/// The rows of an empty state, of a state with history, and of a compacted state.
#[must_use]
pub fn state_stream_samples() -> Vec<Vec<u8>> {
    sample_views().iter().map(state_stream_of).collect()
}

/// The chunks of these states.
#[must_use]
pub fn state_chunks_samples() -> Vec<Vec<u8>> {
    state_stream_samples().iter().map(|rows| chunks(rows).concat()).collect()
}
