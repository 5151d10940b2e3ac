//! The default log: the write-ahead log of Quorate, and one file with the latest checkpoint.
//!
//! A rename installs a checkpoint. The entries are removed afterwards, and again at the next start if a crash came between.
//! The file consists of a [`FileHeader`], a CRC-32C of the rest (4 bytes), the index and the term (8 bytes each), all big-endian, and
//! the data.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bytes::{Buf as _, Bytes};
use raft::multi::GroupId;
use raft::{Entry, HardState, LogIndex, LogPosition};
use storage::GroupWrite;
use storage::log::{OpenError, Options, ReadError};
use vfs::{Disk, DiskFile as _, FileHeader, HeaderError, RealDisk, Replacement};

use crate::{Checkpoint, Log, Stored};

const GROUP: GroupId = GroupId(1);
const CHECKPOINT: &str = "checkpoint";
const REPLACE: &str = "remove this replica from its group, and add one with a new id";
const HEADER: FileHeader = FileHeader { magic: *b"QuorChkp", version: 1 };
/// The size of the checksum, the index and the term.
const NUMBERS_BYTES: usize = 20;

/// A log in a directory. It has checksums, and tells a write that a crash has interrupted from one that was corrupted later.
pub struct FileLog<D: Disk = RealDisk> {
    disk: D,
    directory: PathBuf,
    log: storage::Log<D>,
    hard_state: HardState,
    _lock: D::Lock,
}

impl FileLog {
    /// Opens or creates the log of the replica `id`. It occupies at least 16 MiB.
    ///
    /// # Errors
    /// If the directory is in use, belongs to another replica, is corrupt, or cannot be written.
    pub fn open(directory: impl AsRef<Path>, id: u64) -> io::Result<Self> {
        let directory = std::path::absolute(directory)?;
        let named = |error: io::Error| {
            io::Error::new(
                error.kind(),
                format!("cannot open {} for replica {id}: {error}", directory.display()),
            )
        };
        Self::open_on(RealDisk, &directory, id, 8 << 20).map_err(named)
    }
}

impl<D: Disk> FileLog<D> {
    /// Opens the log on any disk, such as a simulated one. Each entry must fit into a file of `segment_bytes`.
    ///
    /// # Errors
    /// As for [`FileLog::open`].
    ///
    /// # Panics
    /// Unless `segment_bytes` is a multiple of 512, and at least 4096.
    pub fn open_on(disk: D, directory: &Path, id: u64, segment_bytes: u32) -> io::Result<Self> {
        disk.create_dir_all(directory)?;
        let lock = disk.lock(&directory.join("lock")).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => io::Error::new(error.kind(), "another replica is using it"),
            _ => error,
        })?;
        // The last process may have renamed a checkpoint without a sync.
        disk.sync_dir(directory)?;
        let must_exist = disk.list(directory)?.iter().any(|name| name == CHECKPOINT);
        let options = Options {
            log_id: id,
            segment_bytes,
            headroom_bytes: segment_bytes / 8,
            must_exist,
            end_file: Some(directory.join("log-end")),
            ..Options::default()
        };
        let (log, recovered) = storage::Log::open(disk.clone(), &directory.join("log"), options)
            .map_err(|error| match error {
                OpenError::Shortened { .. } => {
                    io::Error::new(ErrorKind::InvalidData, format!("{error}: {REPLACE}"))
                }
                other => io::Error::other(other),
            })?;
        let hard_state =
            recovered.groups.get(&GROUP).map(|group| group.hard_state).unwrap_or_default();
        Ok(Self { disk, directory: directory.to_owned(), log, hard_state, _lock: lock })
    }

    fn corrupt(&self, what: &str) -> io::Error {
        let path = self.directory.join(CHECKPOINT);
        io::Error::new(ErrorKind::InvalidData, format!("{} {what}: {REPLACE}", path.display()))
    }

    fn read_checkpoint(&self) -> io::Result<Option<Checkpoint>> {
        let file = match self.disk.open(&self.directory.join(CHECKPOINT)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let mut data = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
        file.read_at(&mut data, 0)?;
        match HEADER.check(&data) {
            Ok(_) => {}
            Err(HeaderError::Invalid) => return Err(self.corrupt("has a wrong header")),
            Err(later) => {
                let path = self.directory.join(CHECKPOINT);
                return Err(io::Error::other(format!("{} {later}", path.display())));
            }
        }
        let mut data = Bytes::from(data).slice(FileHeader::BYTES..);
        if data.len() < NUMBERS_BYTES || data.get_u32() != crc32c::crc32c(&data) {
            return Err(self.corrupt("has a wrong checksum"));
        }
        Ok(Some(Checkpoint { position: LogPosition::new(data.get_u64(), data.get_u64()), data }))
    }

    fn entries(&self, first: LogIndex, last: LogIndex) -> Result<Vec<Entry>, ReadError> {
        match self.log.reader().entries(GROUP, first, last, usize::MAX) {
            Err(ReadError::Beyond { .. } | ReadError::UnknownGroup(_)) => Ok(Vec::new()),
            result => result,
        }
    }

    /// Removes the entries that a durable checkpoint replaces.
    fn begin_after(&mut self, position: LogPosition) -> io::Result<()> {
        let mut write = GroupWrite::new(GROUP);
        match self.entries(position.index, position.index) {
            Err(ReadError::Truncated { .. }) => return Ok(()),
            Err(error) => return Err(io::Error::other(error)),
            Ok(found) if found.first().is_some_and(|entry| entry.term == position.term) => {
                write.truncate_to = Some(position)
            }
            Ok(_) => write.reset = Some(position),
        }
        self.log.append(&[write]).map_err(io::Error::other)
    }
}

impl<D: Disk> Log for FileLog<D> {
    fn load(&mut self) -> io::Result<Stored> {
        let checkpoint = self.read_checkpoint()?;
        if let Some(checkpoint) = &checkpoint {
            self.begin_after(checkpoint.position)?;
        }
        let first = checkpoint
            .as_ref()
            .map_or(LogIndex::ZERO, |checkpoint| checkpoint.position.index)
            .next();
        let entries = self.entries(first, LogIndex(u64::MAX)).map_err(|error| match error {
            ReadError::Truncated { .. } => self.corrupt("is missing or too old"),
            other => io::Error::other(other),
        })?;
        Ok(Stored { checkpoint, hard_state: self.hard_state, entries })
    }

    fn append(&mut self, hard_state: Option<HardState>, entries: &[Entry]) -> io::Result<()> {
        self.log
            .append(&[GroupWrite {
                hard_state,
                entries: entries.to_vec(),
                ..GroupWrite::new(GROUP)
            }])
            .map_err(io::Error::other)
    }

    fn save_checkpoint(&mut self, Checkpoint { position, data }: &Checkpoint) -> io::Result<()> {
        // The checkpoint must not survive a crash without the calls before it.
        self.sync()?;
        let numbers = [position.index.0, position.term.0].map(u64::to_be_bytes).concat();
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&numbers), data);
        let mut file = Replacement::begin(&self.disk, &self.directory.join(CHECKPOINT))?;
        file.append(&[&HEADER.encode(), &checksum.to_be_bytes()[..], &numbers].concat())?;
        file.append(data)?;
        file.commit()?;
        self.begin_after(*position)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.log.sync().map(drop).map_err(io::Error::other)
    }
}
