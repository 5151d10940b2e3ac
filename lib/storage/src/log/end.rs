//! Records the durable end of the log in a file outside its directory.
//!
//! A log that has lost its last segment, or whose directory was replaced by an earlier copy, is a valid log. Only a record elsewhere
//! shows that it was longer. The record is written after each sync of the log, so it is never ahead of the log, and it needs no sync for
//! that. It is synced before the first acknowledgement in a new segment, and when the log opens or closes. After a power failure it may
//! therefore lag within the last segment.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use vfs::{Disk, DiskFile, FileHeader, HeaderError};

use super::error::OpenError;
use super::format::Position;

const HEADER: FileHeader = FileHeader { magic: *b"QuorLEnd", version: 1 };
/// The header, the id of the log, the segment, the offset and a checksum. This is less than a sector, so a write is atomic.
const RECORD_BYTES: usize = FileHeader::BYTES + 8 + 8 + 4 + 4;

fn encode(log_id: u64, end: Position) -> Vec<u8> {
    let mut record = HEADER.encode();
    record.extend(log_id.to_le_bytes());
    record.extend(end.segment.to_le_bytes());
    record.extend(end.offset.to_le_bytes());
    record.extend(crc32c::crc32c(&record).to_le_bytes());
    record
}

fn decode(record: &[u8]) -> Option<(u64, Position)> {
    let (log_id, rest) = record.get(FileHeader::BYTES..)?.split_first_chunk()?;
    let (segment, rest) = rest.split_first_chunk()?;
    let offset = u32::from_le_bytes(*rest.first_chunk()?);
    let log_id = u64::from_le_bytes(*log_id);
    let end = Position { segment: u64::from_le_bytes(*segment), offset };
    (encode(log_id, end) == record).then_some((log_id, end))
}

/// The position that the log `log_id` has reached at least. `None` if there is no record of this log: a release without these records
/// may have created it.
pub(super) fn read<D: Disk>(
    disk: &D,
    path: &Path,
    log_id: u64,
) -> Result<Option<Position>, OpenError> {
    let failed = |source| OpenError::Io { path: path.to_owned(), source };
    let mut record = [0; RECORD_BYTES];
    match disk.open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file.and_then(|file| file.read_at(&mut record, 0)).map_err(failed)?,
    };
    // A crash has interrupted the creation of the file.
    if record == [0; RECORD_BYTES] {
        return Ok(None);
    }
    if let Err(HeaderError::Later { found, known }) = HEADER.check(&record) {
        let path = path.to_owned();
        return Err(OpenError::Format { path, found: found.into(), known: known.into() });
    }
    let Some((owner, end)) = decode(&record) else {
        let what = "the record of the log's end is corrupt".to_owned();
        return Err(OpenError::Corrupted { path: path.to_owned(), offset: 0, what });
    };
    Ok((owner == log_id).then_some(end))
}

/// The writer of the record.
#[derive(Debug)]
pub(super) struct EndFile<D: Disk> {
    disk: D,
    path: PathBuf,
    log_id: u64,
    /// `None` before the first write, and while the disk has no space for the file.
    file: Option<D::File>,
    /// The segment for which a sync was last attempted.
    synced_segment: Option<u64>,
}

impl<D: Disk> EndFile<D> {
    pub(super) fn new(disk: D, path: PathBuf, log_id: u64) -> Self {
        Self { disk, path, log_id, file: None, synced_segment: None }
    }

    /// Lets the next [`EndFile::record`] sync.
    pub(super) fn sync_next(&mut self) {
        self.synced_segment = None;
    }

    /// Records that the log is durable up to `end`. On a full disk the earlier record remains until the next segment, because the log
    /// must work there to free space.
    pub(super) fn record(&mut self, end: Position) -> io::Result<()> {
        let record = encode(self.log_id, end);
        let written = if self.synced_segment.replace(end.segment) == Some(end.segment) {
            self.file.as_ref().map_or(Ok(()), |file| file.write_at(&record, 0))
        } else {
            self.write_durably(&record)
        };
        match written {
            Err(error)
                if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
            {
                self.file = None;
                Ok(())
            }
            other => other,
        }
    }

    fn write_durably(&mut self, record: &[u8]) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => self.open()?,
        };
        file.write_at(record, 0)?;
        file.sync()?;
        self.file = Some(file);
        Ok(())
    }

    fn open(&self) -> io::Result<D::File> {
        let file = match self.disk.open(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => self.disk.create(&self.path)?,
            file => file?,
        };
        file.allocate(RECORD_BYTES as u64)?;
        self.disk.sync_dir(self.path.parent().unwrap_or(Path::new("")))?;
        Ok(file)
    }
}
