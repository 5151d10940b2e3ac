//! Counts the bytes of all rows, in total and for each partition.
//!
//! The engine stores the counts in the same transaction as the rows. Readers use a copy in memory, so that they never
//! wait for the disk.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use mvcc::engine::{EngineError, partition};
use redb::{ReadableTable, TableDefinition, TableError};

use super::wrong;

/// The table with the total.
const ACCOUNT: TableDefinition<'static, &'static str, u64> = TableDefinition::new("account");
const USED_BYTES: &str = "used_bytes";

/// The table with the count of each partition.
const PARTITIONS: TableDefinition<'static, u64, u64> = TableDefinition::new("partitions");

/// The size of a row in addition to its key and value: two offsets in a leaf page.
const ROW_OVERHEAD_BYTES: usize = 8;

#[derive(Default)]
struct Counts {
    total: u64,
    partitions: BTreeMap<u64, u64>,
}

/// The counts after the last transaction.
#[derive(Default)]
pub(super) struct Account(Mutex<Counts>);

impl Account {
    /// Reads the stored counts. Returns `None` if the database is new.
    pub(super) fn read(transaction: &redb::ReadTransaction) -> Result<Option<Self>, EngineError> {
        let account = match transaction.open_table(ACCOUNT) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(None),
            opened => opened.map_err(wrong)?,
        };
        let total = account.get(USED_BYTES).map_err(wrong)?.map_or(0, |used| used.value());
        let partitions = match transaction.open_table(PARTITIONS) {
            // The file has format 1 of the data directory, and is only opened to convert it.
            Err(TableError::TableDoesNotExist(_)) => BTreeMap::new(),
            opened => {
                let table = opened.map_err(wrong)?;
                let rows = table.iter().map_err(wrong)?;
                let counts = rows.map(|row| row.map(|(key, bytes)| (key.value(), bytes.value())));
                counts.collect::<Result<_, _>>().map_err(wrong)?
            }
        };
        Ok(Some(Self(Mutex::new(Counts { total, partitions }))))
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.counts().total
    }

    pub(super) fn partition_bytes(&self, number: u64) -> u64 {
        self.counts().partitions.get(&number).copied().unwrap_or(0)
    }

    /// Begins to count the rows of a transaction. There must be only one at a time.
    pub(super) fn update(&self) -> Update<'_> {
        let changed = Counts { total: self.total_bytes(), partitions: BTreeMap::new() };
        Update { account: self, changed }
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The counts that one transaction changes.
pub(super) struct Update<'a> {
    account: &'a Account,
    changed: Counts,
}

impl Update<'_> {
    /// Counts the replacement of a value. `None` means that the row does not exist.
    pub(super) fn replace(&mut self, key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) {
        let row_bytes = |value: &[u8]| (key.len() + value.len() + ROW_OVERHEAD_BYTES) as u64;
        let (removed, added) = (old.map_or(0, row_bytes), new.map_or(0, row_bytes));
        let change = |count: &mut u64| *count = (*count + added).saturating_sub(removed);
        change(&mut self.changed.total);
        if let Some(number) = partition::number_of(key) {
            let count = self.changed.partitions.entry(number);
            change(count.or_insert_with(|| self.account.partition_bytes(number)));
        }
    }

    /// Adds the counts to the transaction, and commits it.
    pub(super) fn commit(self, transaction: redb::WriteTransaction) -> Result<(), EngineError> {
        let Counts { total, partitions } = self.changed;
        transaction.open_table(ACCOUNT).map_err(wrong)?.insert(USED_BYTES, total).map_err(wrong)?;
        let mut table = transaction.open_table(PARTITIONS).map_err(wrong)?;
        for (number, bytes) in &partitions {
            table.insert(number, bytes).map_err(wrong)?;
        }
        drop(table);
        transaction.commit().map_err(wrong)?;
        let mut counts = self.account.counts();
        counts.total = total;
        counts.partitions.extend(partitions);
        Ok(())
    }
}
