//! Reads the engine for [`crate::inspect`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;

use mvcc::engine::Table;
use vfs::{Disk, DiskFile, ReadOnlyDisk};

use super::block::{self, Address, Entry, Node, ValuePlace};
use super::manifest::{self, StoredDictionary, StoredFile};
use super::packer::Dictionary;
use super::{EngineOptions, LsmEngine, MANIFEST, file};
use crate::inspect::{Corruption, Verified};

const DIFFERS: &str = "differs from what was written";

/// A sorted file of the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineFile {
    /// The name of the file.
    pub name: String,
    /// The table of its rows.
    pub table: Table,
    /// The oldest run of the table that uses it, from 0 on.
    pub run: u64,
    /// The number of slices that use it.
    pub slices: u64,
    /// The size of the file.
    pub disk_bytes: u64,
    /// The size of its rows before compression.
    pub row_bytes: u64,
    /// The size of the rows in its slices.
    pub used_bytes: u64,
}

pub(crate) fn open(dir: &Path) -> Result<LsmEngine<ReadOnlyDisk>, Corruption> {
    match LsmEngine::load(ReadOnlyDisk, dir, EngineOptions::default()) {
        Ok(loaded) => Ok(loaded.engine),
        Err(error) => Err(Corruption::of(dir, error)),
    }
}

pub(crate) fn files(engine: &LsmEngine<ReadOnlyDisk>) -> Vec<EngineFile> {
    let mut files = BTreeMap::new();
    for (table, runs) in Table::ALL.into_iter().zip(&engine.current().0.tables) {
        for (run, slices) in (0..).zip(runs.iter().map(|run| &run.slices)) {
            for slice in slices {
                let file = files.entry((table, slice.file.number)).or_insert_with(|| EngineFile {
                    name: file::name(slice.file.number),
                    table,
                    run,
                    slices: 0,
                    disk_bytes: slice.file.disk_bytes() as u64,
                    row_bytes: slice.file.stored_bytes as u64,
                    used_bytes: 0,
                });
                file.slices += 1;
                file.used_bytes += slice.sizes.stored as u64;
            }
        }
    }
    files.into_values().collect()
}

/// Verifies the manifest and the files that it lists. The next start deletes all others.
pub(crate) fn verify(dir: &Path, verified: &mut Verified) {
    let path = dir.join(MANIFEST);
    let Some((manifest, _)) = open_file(&path, verified) else { return };
    let files = match manifest::files(&manifest) {
        Ok(files) => files,
        Err(error) => {
            let is_later = matches!(error, mvcc::engine::EngineError::Later(_));
            let what = if is_later { error.to_string() } else { format!("the manifest {DIFFERS}") };
            return verified.corruption.push(Corruption::at(&path, 0, what));
        }
    };
    for StoredFile { number, root_offset, root_len, dictionaries, .. } in files {
        let path = dir.join(file::name(number));
        let Some((file, len)) = open_file(&path, verified) else { continue };
        let end = root_offset.saturating_add(root_len);
        match (usize::try_from(root_offset), usize::try_from(root_len)) {
            (Ok(offset), Ok(root_len)) if end <= len => {
                let root = Address { offset, len: root_len };
                let mut found = corrupt_blocks(&file, number, root, &dictionaries);
                if let Err(error) = file::check_header(file::HEADER, &file, "the file") {
                    found.insert(0, error.to_string());
                }
                let corruption = |(offset, what)| Corruption::at(&path, offset as u64, what);
                verified.corruption.extend(found.into_iter().map(corruption));
            }
            _ => {
                let what = format!("the file ends here, but should have {end} bytes");
                verified.corruption.push(Corruption::at(&path, len, what));
            }
        }
    }
}

/// Opens and counts a file. Returns it with its length.
fn open_file(path: &Path, verified: &mut Verified) -> Option<(File, u64)> {
    let opened = ReadOnlyDisk.open(path).and_then(|file| file.len().map(|len| (file, len)));
    let (file, len) =
        opened.map_err(|error| verified.corruption.push(Corruption::of(path, error))).ok()?;
    verified.files += 1;
    verified.bytes += len;
    Some((file, len))
}

/// Reads the dictionaries, and every block that the root leads to. Returns the corruption by offset.
fn corrupt_blocks(
    file: &File,
    number: u64,
    root: Address,
    dictionaries: &[StoredDictionary],
) -> BTreeMap<usize, String> {
    let differs = |name: &str| format!("the {name} block {DIFFERS}");
    let read = |at: Address, name: &str| {
        let mut bytes = vec![0; at.len.min(root.offset + root.len)];
        let result = file.read_at(&mut bytes, at.offset as u64);
        result.map(|_| bytes).map_err(|error| format!("the {name} block cannot be read: {error}"))
    };
    let open = |at: Address, name: &str| {
        block::open(read(at, name)?, number, at.offset).ok_or_else(|| differs(name))
    };
    let mut corruption = BTreeMap::new();
    let mut loaded = Vec::new();
    for block in dictionaries.iter().map_while(|stored| stored.block().ok()) {
        let dictionary = open(block.at, "dictionary").and_then(|content| {
            Dictionary::new(block.id, content).ok_or_else(|| differs("dictionary"))
        });
        loaded.push(dictionary.map_err(|what| corruption.insert(block.at.offset, what)).ok());
    }
    let check_values = |row: &Entry| {
        let ValuePlace::Packed(index) = row.place() else {
            return open(row.block, "value").map(drop);
        };
        let bytes = read(row.block, "value")?;
        match (block::verify(&bytes, number, row.block.offset), loaded.get(index)) {
            (Some(stored), Some(Some(one))) if stored.decompress(Some(one)).is_some() => Ok(()),
            // Only the dictionary is corrupt.
            (Some(_), Some(None)) => Ok(()),
            _ => Err(differs("value")),
        }
    };
    let mut seen = BTreeSet::new();
    let mut nodes = vec![root];
    while let Some(at) = nodes.pop() {
        // The builder writes a block before the node that refers to it.
        let is_before = |block: Address| block.offset.saturating_add(block.len) <= at.offset;
        let node = open(at, "key").and_then(|bytes| {
            Node::decode(&bytes)
                .filter(|node| node.entries.iter().all(|entry| is_before(entry.block)))
                .ok_or_else(|| "the key block is invalid".to_owned())
        });
        let Ok(node) = node.map_err(|what| corruption.insert(at.offset, what)) else { continue };
        for entry in node.entries.iter().filter(|entry| seen.insert(entry.block.offset)) {
            if node.height > 0 {
                nodes.push(entry.block);
            } else if let Err(what) = check_values(entry) {
                corruption.insert(entry.block.offset, what);
            }
        }
    }
    corruption
}
