//! Builds a state from the history of another system, for example an etcd database.
//!
//! The caller passes the history in two parts, in any order: the keys that each revision changed, ordered by revision; and all
//! versions, ordered by [`version_place`], that is by key and newest first. The caller must sort the versions, because
//! a history may not fit into memory. Versions that a compaction at the state's compacted revision makes unreachable
//! are left out. So the result is the same, byte for byte, whether or not the other system had already removed them.
//!
//! If a crash interrupts the load, the engine cannot be opened as a state (see [`crate::import`]). The load holds at
//! most one write ([`Limits::import_write_bytes`]) in memory.
//!
//! The load checks the encoding of all versions, both orders, and the rules of [`crate::audit`].

use std::sync::Arc;

use bytes::Bytes;

use crate::audit::Audit;
use crate::engine::{Engine, Table, Write};
use crate::import::{self, ImportError};
use crate::layout::{self, EventKey, EventsWriter, Mark};
use crate::protected::Tally;
use crate::state::{AppliedMark, Limits, State};
use crate::types::{Record, Revision};

/// The sort key of a version: versions must be ordered by key, and newest first.
#[must_use]
pub fn version_place(key: &[u8], revision: Revision) -> Bytes {
    layout::version_row(key, revision)
}

/// A state that is being built.
pub struct Load<E: Engine> {
    engine: Arc<E>,
    limits: Limits,
    revision: Revision,
    compacted: Revision,
    events: EventsWriter,
    /// The last revision passed to `commit`.
    last_commit: Revision,
    /// The key of the last version, and whether it has a version at or below the compacted revision.
    key: Option<Bytes>,
    covered: bool,
    audit: Audit,
    /// For each table, the rows that were not written yet.
    tables: [Vec<Write>; 4],
    bytes: usize,
}

impl<E: Engine> Load<E> {
    /// Empties `engine` and starts to build a state at `revision`, with the compacted revision `compacted`. No state
    /// may use the engine.
    ///
    /// # Errors
    /// Those of the engine; [`ImportError::Malformed`] for revisions that no state can have.
    pub fn begin(
        engine: Arc<E>,
        limits: Limits,
        revision: Revision,
        compacted: Revision,
    ) -> Result<Self, ImportError> {
        if revision < Revision::FIRST || compacted < Revision(0) || compacted > revision {
            return Err(ImportError::Malformed("impossible revisions"));
        }
        import::begin(&*engine)?;
        Ok(Self {
            engine,
            limits,
            revision,
            compacted,
            events: EventsWriter::new(limits.events_row_bytes),
            last_commit: Revision(0),
            key: None,
            covered: false,
            audit: Audit::new(revision, compacted),
            tables: Default::default(),
            bytes: 0,
        })
    }

    /// Adds a revision with the keys that it changed, in the order of the changes.
    /// Revisions must be in ascending order, and a large one may be added in several calls. Those below the compacted revision are ignored.
    ///
    /// # Errors
    /// Those of the engine; [`ImportError::Malformed`] for a revision that is out of order or in the future.
    pub fn commit(
        &mut self,
        revision: Revision,
        changes: Vec<EventKey>,
    ) -> Result<(), ImportError> {
        if revision < self.last_commit.max(Revision::FIRST) || revision > self.revision {
            return Err(ImportError::Malformed("revisions out of order"));
        }
        self.last_commit = revision;
        if revision < self.compacted {
            return Ok(());
        }
        for EventKey { key, deleted, .. } in &changes {
            self.audit.event(key, revision, *deleted)?;
        }
        self.events.push(revision, changes.iter().map(EventKey::fields));
        self.put_events()
    }

    /// Adds the next version with its [`version_place`] and its encoded record, or `None` for a tombstone. Returns the
    /// record if it is the newest version of a live key.
    ///
    /// # Errors
    /// Those of the engine; [`ImportError::Malformed`] for a version that is out of order, or whose record does not match
    /// its place; [`ImportError::Impossible`].
    pub fn version(
        &mut self,
        place: Bytes,
        encoded: Option<Bytes>,
    ) -> Result<Option<Record>, ImportError> {
        let (key, revision) = layout::read_version_row(&place)?;
        let key = key.freeze();
        let record = encoded.map(|encoded| import::checked(encoded, &key, revision)).transpose()?;
        let is_live = self.audit.version(&key, revision, record.as_ref())?;
        if self.key.as_ref() != Some(&key) {
            (self.key, self.covered) = (Some(key.clone()), false);
        }
        // Superseded at the compacted revision, or deleted by then.
        let unreachable = self.covered || (revision <= self.compacted && record.is_none());
        self.covered |= revision <= self.compacted;
        if unreachable {
            return Ok(None);
        }
        match record {
            Some(record) if is_live => {
                self.put(Table::Latest, key, record.encoded.clone())?;
                Ok(Some(record))
            }
            record => {
                let value = record.map_or_else(Bytes::new, |record| record.encoded);
                self.put(Table::Versions, place, value)?;
                Ok(None)
            }
        }
    }

    /// Adds a meta key. The order does not matter, but each key may only be added once.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn meta(&mut self, key: &[u8], value: Bytes) -> Result<(), ImportError> {
        self.put(Table::Meta, layout::meta_row(key), value)
    }

    /// Finishes the load and opens the state. `applied` is the last log entry that it contains.
    ///
    /// # Errors
    /// Those of the engine; [`ImportError::Impossible`].
    pub fn finish(mut self, applied: AppliedMark) -> Result<State<E>, ImportError> {
        self.events.finish();
        self.put_events()?;
        self.flush()?;
        let mark = Mark {
            applied,
            revision: self.revision,
            compacted: self.compacted,
            protected_from: self.compacted,
            tally: Tally::at(self.compacted),
            collected: self.compacted,
            collected_changes: 0,
            live_keys: self.audit.live_keys(),
            span_version: 0,
        };
        self.audit.finish(&mark)?;
        self.engine.write(&import::last_rows(&mark))?;
        Ok(State::open_with(self.engine, self.limits)?)
    }

    fn put_events(&mut self) -> Result<(), ImportError> {
        let rows = self.events.take();
        rows.into_iter().try_for_each(|(row, value)| self.put(Table::Events, row, value))
    }

    fn put(&mut self, table: Table, row: Bytes, value: Bytes) -> Result<(), ImportError> {
        self.bytes += row.len() + value.len() + size_of::<Write>();
        self.tables[table as usize].push(Write::Put(table, row, value));
        if self.bytes >= self.limits.import_write_bytes { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), ImportError> {
        self.bytes = 0;
        // The rows of the other tables are in order already.
        self.tables[Table::Meta as usize].sort_unstable_by(|a, b| row_of(a).cmp(row_of(b)));
        let batch = std::mem::take(&mut self.tables).concat();
        Ok(self.engine.write(&batch)?)
    }
}

fn row_of(write: &Write) -> &Bytes {
    match write {
        Write::Put(_, row, _) | Write::Delete(_, row) => row,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::mem::MemEngine;
    use crate::state::OpenError;

    const AT: AppliedMark = AppliedMark { index: 1, term: 1 };

    fn begin() -> Load<MemEngine> {
        let engine = Arc::new(MemEngine::new());
        Load::begin(engine, Limits::default(), Revision(9), Revision(3)).unwrap()
    }

    fn record(key: &[u8], revision: i64) -> Option<Bytes> {
        let revision = Revision(revision);
        Some(Record::new(key, revision, revision, 1, b"v", None).encoded)
    }

    #[test]
    fn input_out_of_order_is_rejected() {
        let place = |key: &[u8], revision| version_place(key, Revision(revision));
        for (key, revision) in [(&b"a"[..], 4), (b"b", 6), (b"b", 5)] {
            let mut load = begin();
            load.version(place(b"b", 5), record(b"b", 5)).unwrap();
            assert!(load.version(place(key, revision), record(key, revision)).is_err());
        }
        for (at, encoded) in [
            (place(b"c", 10), record(b"c", 10)),
            (place(b"c", 8), record(b"c", 7)),
            (place(b"c", 8), record(b"d", 8)),
            (place(b"c", 8), Some(Bytes::from_static(b"\x0a"))),
            (Bytes::from_static(b"no place"), None),
        ] {
            let mut load = begin();
            assert!(load.version(at.clone(), encoded).is_err(), "{at:?}");
        }
        let mut load = begin();
        load.commit(Revision(4), vec![]).unwrap();
        assert!(load.commit(Revision(3), vec![]).is_err());
        assert!(load.commit(Revision(10), vec![]).is_err());
    }

    #[test]
    fn impossible_revisions_are_rejected() {
        for (revision, compacted) in [(0, 0), (5, 6), (5, -1)] {
            let engine = Arc::new(MemEngine::new());
            let (revision, compacted) = (Revision(revision), Revision(compacted));
            assert!(Load::begin(engine, Limits::default(), revision, compacted).is_err());
        }
    }

    #[test]
    fn a_load_that_is_dropped_leaves_no_state() {
        let load = begin();
        let engine = Arc::clone(&load.engine);
        drop(load);
        assert!(matches!(State::open(engine), Err(OpenError::ImportUnfinished)));
        let load = begin();
        let engine = Arc::clone(&load.engine);
        assert_eq!(load.finish(AT).unwrap().revision(), Revision(9));
        assert_eq!(State::open(engine).unwrap().compacted(), Revision(3));
    }
}
