//! The manifest: the file that lists the runs of all tables. It has a header, and one block with a protobuf message.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::engine::EngineError;
use prost::Message;
use vfs::{DiskFile, FileHeader};

use super::Result;
use super::block::{self, Address, Sizes};
use super::bound::Bound;
use super::file::{self, DictionaryBlock, FileResources, SortedFile};
use super::run::{self, Run, Slice, Tables};

const HEADER: FileHeader = FileHeader { magic: *b"QuorMani", version: 1 };

#[derive(Message)]
struct Manifest {
    #[prost(uint64, tag = "1")]
    next_file: u64,
    #[prost(message, repeated, tag = "2")]
    files: Vec<StoredFile>,
    #[prost(message, repeated, tag = "3")]
    runs: Vec<StoredRun>,
}

#[derive(Message)]
pub(super) struct StoredFile {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    #[prost(uint64, tag = "2")]
    pub root_offset: u64,
    #[prost(uint64, tag = "3")]
    pub root_len: u64,
    #[prost(uint64, tag = "4")]
    stored: u64,
    #[prost(uint64, tag = "5")]
    key_bytes_max: u64,
    #[prost(message, repeated, tag = "6")]
    pub dictionaries: Vec<StoredDictionary>,
}

#[derive(Message)]
pub(super) struct StoredDictionary {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    offset: u64,
    #[prost(uint64, tag = "3")]
    len: u64,
}

impl StoredDictionary {
    fn of(&DictionaryBlock { id, at }: &DictionaryBlock) -> Self {
        Self { id, offset: at.offset as u64, len: at.len as u64 }
    }

    pub(super) fn block(&self) -> Result<DictionaryBlock> {
        Ok(DictionaryBlock {
            id: self.id,
            at: Address { offset: size(self.offset)?, len: size(self.len)? },
        })
    }
}

#[derive(Message)]
struct StoredRun {
    #[prost(uint32, tag = "1")]
    table: u32,
    #[prost(message, repeated, tag = "2")]
    slices: Vec<StoredSlice>,
}

#[derive(Message)]
struct StoredSlice {
    #[prost(uint64, tag = "1")]
    file: u64,
    #[prost(bytes = "bytes", tag = "2")]
    first: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    last: Bytes,
    #[prost(uint64, tag = "4")]
    shift: u64,
    #[prost(uint64, tag = "5")]
    stored: u64,
    #[prost(uint64, tag = "6")]
    obsolete: u64,
    #[prost(uint64, tag = "7")]
    skipped: u64,
    #[prost(bool, tag = "8")]
    is_first_cut: bool,
    #[prost(bool, tag = "9")]
    is_last_cut: bool,
}

pub(super) fn encode(tables: &Tables, next_file: u64) -> Vec<u8> {
    assert_eq!(run::violation(tables, next_file), None, "the next start accepts the manifest");
    let file = |file: &SortedFile| StoredFile {
        number: file.number,
        root_offset: file.root.offset as u64,
        root_len: file.root.len as u64,
        stored: file.stored_bytes as u64,
        key_bytes_max: file.key_bytes_max as u64,
        dictionaries: file.dictionaries.iter().map(StoredDictionary::of).collect(),
    };
    let slice = |slice: &Slice| StoredSlice {
        file: slice.file.number,
        first: slice.first.prefix.clone(),
        last: slice.last.prefix.clone(),
        is_first_cut: slice.first.is_cut,
        is_last_cut: slice.last.is_cut,
        skipped: slice.skipped_bytes as u64,
        shift: slice.shift,
        stored: slice.sizes.stored as u64,
        obsolete: slice.sizes.obsolete as u64,
    };
    let files = run::files(tables.iter().flatten()).into_values().map(file).collect();
    let mut manifest = Manifest { next_file, files, runs: Vec::new() };
    for (table, runs) in (0..).zip(tables) {
        for run in runs {
            manifest.runs.push(StoredRun { table, slices: run.slices.iter().map(slice).collect() });
        }
    }
    let mut bytes = manifest.encode_to_vec();
    block::seal(&mut bytes, 0, 0, 0, 0);
    [HEADER.encode(), bytes].concat()
}

fn corrupt() -> EngineError {
    EngineError::Corrupted("the manifest differs from what was written".to_owned())
}

fn size(bytes: u64) -> Result<usize> {
    usize::try_from(bytes).ok().filter(|_| bytes < block::BYTES_END).ok_or_else(corrupt)
}

fn decode(manifest: &dyn DiskFile) -> Result<Manifest> {
    file::check_header(HEADER, manifest, "the manifest")?;
    let mut bytes = vec![0; size(manifest.len()?)?.saturating_sub(FileHeader::BYTES)];
    manifest.read_at(&mut bytes, FileHeader::BYTES as u64)?;
    let bytes = block::open(bytes, 0, 0).ok_or_else(corrupt)?;
    Manifest::decode(&bytes[..]).map_err(|_| corrupt())
}

/// The files that a manifest lists.
pub(super) fn files(manifest: &dyn DiskFile) -> Result<Vec<StoredFile>> {
    Ok(decode(manifest)?.files)
}

/// Opens a file of the engine by its name. Returns `None` if it does not exist.
type Open<'a> = &'a dyn Fn(&str) -> io::Result<Option<Box<dyn DiskFile>>>;

/// Opens all files of a manifest. Returns the tables, and the next number of a file. Runs get ids from 0 on.
pub(super) fn read(
    manifest: &dyn DiskFile,
    open: Open<'_>,
    shared: &Arc<FileResources>,
) -> Result<(Tables, u64)> {
    let manifest = decode(manifest)?;
    let mut files = BTreeMap::new();
    for StoredFile { number, root_offset, root_len, stored, key_bytes_max, dictionaries } in
        manifest.files
    {
        let name = file::name(number);
        let file =
            open(&name)?.ok_or_else(|| EngineError::Corrupted(format!("{name} is missing")))?;
        if file.len()? < root_offset.saturating_add(root_len) {
            return Err(EngineError::Corrupted(format!("{name} is shorter than it should be")));
        }
        file::check_header(file::HEADER, &*file, &name)?;
        let root = Address { offset: size(root_offset)?, len: size(root_len)? };
        let (stored_bytes, shared) = (size(stored)?, Arc::clone(shared));
        files.insert(
            number,
            Arc::new(SortedFile {
                number,
                root,
                stored_bytes,
                key_bytes_max: size(key_bytes_max)?,
                file: file.into(),
                shared,
                dictionaries: dictionaries
                    .iter()
                    .map(StoredDictionary::block)
                    .collect::<Result<_>>()?,
                held_root: Default::default(),
                cached: Default::default(),
            }),
        );
    }
    let slice = |slice: StoredSlice| {
        Ok(Slice {
            file: Arc::clone(files.get(&slice.file).ok_or_else(corrupt)?),
            first: Bound { prefix: slice.first, is_cut: slice.is_first_cut },
            last: Bound { prefix: slice.last, is_cut: slice.is_last_cut },
            shift: slice.shift,
            sizes: Sizes { stored: size(slice.stored)?, obsolete: size(slice.obsolete)? },
            skipped_bytes: size(slice.skipped)?,
        })
    };
    let mut tables = Tables::default();
    for (id, StoredRun { table, slices }) in (0..).zip(manifest.runs) {
        let run = Run { id, slices: slices.into_iter().map(slice).collect::<Result<_>>()? };
        tables.get_mut(table as usize).ok_or_else(corrupt)?.push(run);
    }
    match run::violation(&tables, manifest.next_file) {
        None => Ok((tables, manifest.next_file)),
        Some(rule) => Err(EngineError::Corrupted(format!("the manifest violates a rule: {rule}"))),
    }
}
