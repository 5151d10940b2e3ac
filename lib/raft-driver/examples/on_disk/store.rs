//! A state machine in the embedded database redb. Its memory does not grow with its data.

use std::io::{self, Read, Write};
use std::path::Path;

use quorate_raft_driver::{Json, Snapshot, StateMachine};
use redb::{
    Database, Durability, ReadTransaction, ReadableDatabase as _, ReadableTable as _,
    ReadableTableMetadata as _, Table, TableDefinition,
};
use serde::{Deserialize, Serialize};

const VALUES: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("values");
/// Its only row has the index of the last command.
const INDEX: TableDefinition<'_, (), u64> = TableDefinition::new("index");

const CACHE_BYTES: usize = 16 << 20;
const VALUE_BYTES_MAX: usize = 1 << 20;
/// A restore syncs after this many bytes. The log shares the disk, and would wait behind one large sync.
const RESTORE_STEP_BYTES: usize = 8 << 20;

type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Appends `text` to the value of `key`, `times` times. A client that retries this without a session would notice.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Append {
    pub(crate) key: String,
    pub(crate) text: String,
    pub(crate) times: usize,
}

pub(crate) struct Store(Database);

impl Store {
    pub(crate) fn open(path: &Path) -> Fallible<Self> {
        let database = Database::builder().set_cache_size(CACHE_BYTES).create(path)?;
        let transaction = database.begin_write()?;
        transaction.open_table(VALUES)?;
        transaction.open_table(INDEX)?;
        transaction.commit()?;
        Ok(Self(database))
    }

    pub(crate) fn get(&self, key: &str) -> Fallible<String> {
        let values = self.0.begin_read()?.open_table(VALUES)?;
        let value = values.get(key.as_bytes())?.map(|value| value.value().to_vec());
        Ok(String::from_utf8(value.unwrap_or_default())?)
    }

    /// Stores changes and their index in one transaction. It needs no sync, because the log has the command.
    fn write<T>(
        &self,
        index: u64,
        change: impl FnOnce(&mut Table<'_, &[u8], &[u8]>) -> Fallible<T>,
    ) -> Fallible<T> {
        let mut transaction = self.0.begin_write()?;
        transaction.set_durability(Durability::None)?;
        let result = change(&mut transaction.open_table(VALUES)?)?;
        transaction.open_table(INDEX)?.insert((), index)?;
        transaction.commit()?;
        Ok(result)
    }

    /// A durable transaction also makes all earlier ones durable.
    fn make_durable(&self) -> Fallible<u64> {
        let transaction = self.0.begin_write()?;
        let index = transaction.open_table(INDEX)?.get(())?.map_or(0, |index| index.value());
        transaction.commit()?;
        Ok(index)
    }

    /// This takes many transactions. After a crash between two, the replica restores the snapshot again.
    fn import(&self, index: u64, snapshot: &mut dyn Read) -> Fallible<()> {
        let transaction = self.0.begin_write()?;
        transaction.delete_table(VALUES)?;
        transaction.commit()?;
        let mut rows = read_number(snapshot)?;
        loop {
            self.write(index, |values| {
                let mut bytes = 0;
                while rows > 0 && bytes < RESTORE_STEP_BYTES {
                    let key = read_bytes(snapshot)?;
                    let value = read_bytes(snapshot)?;
                    values.insert(&key[..], &value[..])?;
                    bytes += key.len() + value.len();
                    rows -= 1;
                }
                Ok(())
            })?;
            self.make_durable()?;
            if rows == 0 {
                return Ok(());
            }
        }
    }
}

impl StateMachine for Store {
    type Command = Append;
    /// The new length of the value.
    type Output = Result<usize, String>;
    type Encoding = Json;

    fn apply(
        &mut self,
        index: u64,
        Append { key, text, times }: Append,
    ) -> io::Result<Self::Output> {
        let output = self.write(index, |values| {
            let old = values.get(key.as_bytes())?.map(|value| value.value().to_vec());
            let mut value = old.unwrap_or_default();
            if text.len().saturating_mul(times) > VALUE_BYTES_MAX - value.len() {
                return Ok(Err("a value has at most 1 MiB".to_owned()));
            }
            value.extend_from_slice(text.repeat(times).as_bytes());
            values.insert(key.as_bytes(), &value[..])?;
            Ok(Ok(value.len()))
        });
        output.map_err(io::Error::other)
    }

    fn snapshot(&self) -> io::Result<Snapshot> {
        // Later commands do not change what this transaction sees.
        let view = self.0.begin_read().map_err(io::Error::other)?;
        Ok(Snapshot::stream(move |out| export(&view, out).map_err(io::Error::other)))
    }

    fn restore(&mut self, index: u64, snapshot: &mut dyn Read) -> io::Result<()> {
        self.import(index, snapshot).map_err(io::Error::other)
    }

    fn sync(&mut self) -> io::Result<Option<u64>> {
        self.make_durable().map(Some).map_err(io::Error::other)
    }
}

/// Writes the number of rows, and each key and value after its length.
fn export(view: &ReadTransaction, out: &mut dyn Write) -> Fallible<()> {
    let values = view.open_table(VALUES)?;
    out.write_all(&values.len()?.to_be_bytes())?;
    for row in values.iter()? {
        let (key, value) = row?;
        for bytes in [key.value(), value.value()] {
            out.write_all(&(bytes.len() as u64).to_be_bytes())?;
            out.write_all(bytes)?;
        }
    }
    Ok(())
}

fn read_number(snapshot: &mut dyn Read) -> io::Result<u64> {
    let mut number = [0; 8];
    snapshot.read_exact(&mut number)?;
    Ok(u64::from_be_bytes(number))
}

fn read_bytes(snapshot: &mut dyn Read) -> Fallible<Vec<u8>> {
    let mut bytes = vec![0; read_number(snapshot)?.try_into()?];
    snapshot.read_exact(&mut bytes)?;
    Ok(bytes)
}
