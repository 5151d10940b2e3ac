//! Reads the state of formats 1 and 2 of the data directory, in order to convert it.
//!
//! The state was a database of redb. Its file usually consists of groups of 1,025 pages with 4,096 bytes each. The first
//! page of a group contains the checksums of the others, and these are the pages that redb uses. A checksum is the
//! CRC-32C of the number of redb's page (8 bytes, little endian) and its content. Page 0 has `Qck1` instead. The oldest
//! files contain the pages of redb only.
//!
//! This module never changes the file, so the older version can still use it if the conversion fails.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::{ControlFlow, Range};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use env::DiskFile;
use mvcc::engine::{EngineError, Table, Visit};
use redb::{ReadableDatabase, ReadableTable, ReadableTableMetadata, TableDefinition};

const FILE: &str = "state.redb";
const PAGE_BYTES: usize = 4096;
const GROUP_PAGES: u64 = 1024;
/// The first bytes of a file with checksums.
const MARK: [u8; 4] = *b"Qck1";
const CACHE_BYTES: usize = 4 << 20;

/// The state of an older version.
pub struct Database(redb::Database);

impl Database {
    /// Opens the database in `dir`. Returns `None` if there is none.
    ///
    /// # Errors
    /// `Io` if the file system returns an error, `Corrupted` if the file is damaged.
    pub fn open(dir: &Path) -> Result<Option<Database>, EngineError> {
        let file = match File::open(dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let mut first = [0; 4];
        file.read_at(&mut first, 0)?;
        let has_checksums = first == MARK;
        let pages = file.len()? / PAGE_BYTES as u64;
        let groups = if has_checksums { pages.div_ceil(GROUP_PAGES + 1) } else { 0 };
        let len = AtomicU64::new((pages - groups) * PAGE_BYTES as u64);
        let pages = Pages { file, has_checksums, len, changed: Mutex::default() };
        let mut builder = redb::Builder::new();
        builder.set_cache_size(CACHE_BYTES);
        guarded(|| Ok(Some(Database(builder.create_with_backend(pages)?))))
    }

    fn table(
        &self,
        table: Table,
    ) -> Result<redb::ReadOnlyTable<&'static [u8], &'static [u8]>, redb::Error> {
        let name = ["latest", "versions", "events", "meta"][table as usize];
        Ok(self.0.begin_read()?.open_table(TableDefinition::new(name))?)
    }

    /// The number of rows in all tables.
    ///
    /// # Errors
    /// See [`Database::open`].
    pub fn rows(&self) -> Result<u64, EngineError> {
        guarded(|| Table::ALL.into_iter().map(|table| Ok(self.table(table)?.len()?)).sum())
    }

    /// Calls `visit` for all rows of a table, in key order, until it returns `Break`.
    ///
    /// # Errors
    /// See [`Database::open`].
    pub fn scan(&self, table: Table, visit: Visit<'_>) -> Result<(), EngineError> {
        guarded(|| {
            for row in self.table(table)?.iter()? {
                let (key, value) = row?;
                if visit(key.value(), value.value()) == ControlFlow::Break(()) {
                    break;
                }
            }
            Ok(())
        })
    }
}

/// Converts errors of redb, and its panics, which some kinds of damage cause.
fn guarded<T>(work: impl FnOnce() -> Result<T, redb::Error>) -> Result<T, EngineError> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Err(redb::Error::Io(error))) if error.kind() != io::ErrorKind::InvalidData => {
            Err(error.into())
        }
        Ok(result) => result.map_err(|error| EngineError::Corrupted(error.to_string())),
        Err(_) => Err(EngineError::Corrupted(format!("{FILE} cannot be read"))),
    }
}

/// The pages of redb. It writes a few when it opens a database; these stay in memory.
#[derive(Debug)]
struct Pages {
    file: File,
    has_checksums: bool,
    len: AtomicU64,
    changed: Mutex<BTreeMap<u64, Vec<u8>>>,
}

impl Pages {
    fn page(&self, page: u64) -> io::Result<Vec<u8>> {
        if let Some(content) =
            self.changed.lock().unwrap_or_else(PoisonError::into_inner).get(&page)
        {
            return Ok(content.clone());
        }
        let (group, mut content, mut sum) = (page / GROUP_PAGES, vec![0; PAGE_BYTES], [0; 4]);
        let place = if self.has_checksums { page + group + 1 } else { page };
        self.file.read_at(&mut content, place * PAGE_BYTES as u64)?;
        if self.has_checksums && page > 0 {
            let sums = group * (GROUP_PAGES + 1) * PAGE_BYTES as u64;
            self.file.read_at(&mut sum, sums + page % GROUP_PAGES * 4)?;
            let expected = crc32c::crc32c_append(crc32c::crc32c(&page.to_le_bytes()), &content);
            let is_blank = sum.iter().chain(&content).all(|&byte| byte == 0);
            if sum != expected.to_le_bytes() && !is_blank {
                let what = format!("page {page} differs from what was written");
                return Err(io::Error::new(io::ErrorKind::InvalidData, what));
            }
        }
        Ok(content)
    }
}

/// Divides `len` bytes at `offset` into pages. Returns each page with the place of the bytes in it and in a buffer.
fn parts(offset: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    let mut skipped = usize::try_from(offset % PAGE_BYTES as u64).expect("less than a page");
    let mut done = 0;
    (offset / PAGE_BYTES as u64..).map_while(move |page| {
        let start = std::mem::take(&mut skipped);
        let part = (PAGE_BYTES - start).min(len - done);
        done += part;
        (part > 0).then(|| (page, start..start + part, done - part..done))
    })
}

impl redb::StorageBackend for Pages {
    fn len(&self) -> io::Result<u64> {
        Ok(self.len.load(Ordering::Relaxed))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        for (page, in_page, in_buffer) in parts(offset, out.len()) {
            out[in_buffer].copy_from_slice(&self.page(page)?[in_page]);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.len.store(len, Ordering::Relaxed);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        for (page, in_page, in_buffer) in parts(offset, data.len()) {
            // An unused page may have a wrong checksum, so a page that is replaced as a whole is not read.
            let mut content =
                if in_page.len() == PAGE_BYTES { vec![0; PAGE_BYTES] } else { self.page(page)? };
            content[in_page].copy_from_slice(&data[in_buffer]);
            self.changed.lock().unwrap_or_else(PoisonError::into_inner).insert(page, content);
        }
        Ok(())
    }
}
