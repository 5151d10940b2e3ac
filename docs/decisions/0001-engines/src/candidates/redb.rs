//! redb behind the engine interface. Each write is a durable transaction with quick repair.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use mvcc::engine::{Engine, EngineError, Snapshot, Table, Visit, Write};
use redb::{Database, ReadOnlyTable, ReadableDatabase, TableDefinition};

use super::Candidate;

fn wrong(error: impl std::fmt::Display) -> EngineError {
    std::io::Error::other(error.to_string()).into()
}

fn definition(table: Table) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
    TableDefinition::new(["latest", "versions", "events", "meta"][table as usize])
}

pub(crate) struct RedbEngine {
    database: Database,
    dir: PathBuf,
}

pub(crate) struct RedbSnapshot(Vec<ReadOnlyTable<&'static [u8], &'static [u8]>>);

impl Candidate for RedbEngine {
    fn open(dir: &Path, cache_bytes: usize) -> Result<Self, EngineError> {
        std::fs::create_dir_all(dir)?;
        let database = Database::builder().set_cache_size(cache_bytes).create(dir.join("redb"));
        let engine = Self { database: database.map_err(wrong)?, dir: dir.to_owned() };
        // The first write creates the tables.
        if engine.snapshot().is_err() {
            engine.write(&[])?;
        }
        Ok(engine)
    }
}

impl Engine for RedbEngine {
    type Snapshot = RedbSnapshot;

    fn write(&self, batch: &[Write]) -> Result<(), EngineError> {
        let mut transaction = self.database.begin_write().map_err(wrong)?;
        transaction.set_quick_repair(true);
        for table in Table::ALL {
            let mut rows = transaction.open_table(definition(table)).map_err(wrong)?;
            for write in batch.iter().filter(|write| write.place().0 == table) {
                match write {
                    Write::Put(_, key, value) => {
                        rows.insert(&key[..], &value[..]).map_err(wrong)?
                    }
                    Write::Delete(_, key) => rows.remove(&key[..]).map_err(wrong)?,
                };
            }
        }
        transaction.commit().map_err(wrong)
    }

    fn snapshot(&self) -> Result<RedbSnapshot, EngineError> {
        let read = self.database.begin_read().map_err(wrong)?;
        let tables = Table::ALL.into_iter().map(|table| read.open_table(definition(table)));
        tables.collect::<Result<_, _>>().map(RedbSnapshot).map_err(wrong)
    }

    fn size_bytes(&self) -> Result<(u64, u64), EngineError> {
        let total = crate::gauges::disk_bytes(&self.dir)?;
        Ok((total, total))
    }

    fn shrink(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

impl RedbSnapshot {
    fn visit(
        &self,
        table: Table,
        (start, end): (&[u8], Option<&[u8]>),
        back: bool,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        if end.is_some_and(|end| end <= start) {
            return Ok(());
        }
        let mut rows = self.0[table as usize]
            .range::<&[u8]>((Included(start), end.map_or(Unbounded, Excluded)))
            .map_err(wrong)?;
        while let Some(row) = if back { rows.next_back() } else { rows.next() } {
            let (key, value) = row.map_err(wrong)?;
            if visit(key.value(), value.value()).is_break() {
                break;
            }
        }
        Ok(())
    }
}

impl Snapshot for RedbSnapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let value = self.0[table as usize].get(key).map_err(wrong)?;
        Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.visit(table, (start, end), false, visit)
    }

    fn scan_back(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.visit(table, (start, end), true, visit)
    }
}
