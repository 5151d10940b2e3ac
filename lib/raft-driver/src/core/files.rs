//! The files of snapshots, and the core's jobs for them. They may block.
//!
//! A file consists of a [`FileHeader`], the length of its [`Header`] (4 bytes, big-endian), that header, and the bytes of the state
//! machine. Its size and its CRC-32C are in the checkpoint or in the chunks that name it. A name is never used twice. So an incomplete file does
//! no harm, and the next start removes it.

use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use prost::Message as _;
use raft::ReplicaId;
use vfs::{Disk, DiskFile, FileHeader};

use super::applier::Capture;
use super::wire::{FileInfo, Header, Ticket};
use crate::Snapshot;

const FILE_HEADER: FileHeader = FileHeader { magic: *b"QuorSnap", version: 1 };
const ENDING: &str = ".snapshot";
const BUFFER_BYTES: usize = 64 << 10;
/// A file is synced in steps of this size. The syncs of the log would wait behind one large sync, and that costs the leadership.
const SYNC_STEP_BYTES: u64 = 4 << 20;
/// More than the sessions can need with any settings.
const HEADER_BYTES_MAX: u32 = 128 << 20;

/// Work on the files of snapshots.
pub struct Job(pub(super) JobKind);

pub(super) enum JobKind {
    Save {
        name: Ticket,
        capture: Capture,
        snapshot: Snapshot,
    },
    Read {
        to: ReplicaId,
        name: Ticket,
        offset: u64,
        bytes: usize,
    },
    /// Extends the file `part`. It is complete when it has the size of `whole`.
    Append {
        part: FileInfo,
        whole: FileInfo,
        data: Bytes,
    },
    Remove(Ticket),
}

/// The result of a [`Job`], for [`Core::on_job`](super::Core::on_job).
pub struct JobResult(pub(super) JobOutcome);

pub(super) enum JobOutcome {
    Saved { name: Ticket, capture: Capture, file: io::Result<FileInfo> },
    Read { to: ReplicaId, name: Ticket, offset: u64, data: io::Result<Bytes> },
    Appended { name: Ticket, result: io::Result<Appended> },
    Removed(io::Result<()>),
}

pub(super) struct Appended {
    pub(super) part: FileInfo,
    /// Present if the file is complete, correct and durable.
    pub(super) header: Option<Header>,
}

/// The directory with the snapshots of one replica. Clones refer to the same one.
#[derive(Clone)]
pub struct Files<D> {
    disk: D,
    directory: PathBuf,
    is_cancelled: Arc<AtomicBool>,
}

impl<D: Disk> Files<D> {
    /// Creates the directory if necessary. No other replica may use it.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn open(disk: D, directory: &Path) -> io::Result<Self> {
        disk.create_dir_all(directory)?;
        Ok(Self { disk, directory: directory.to_owned(), is_cancelled: Arc::default() })
    }

    /// Makes all reads and writes fail, so that a replica can stop in the middle of a large snapshot.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// Executes a job. The core decides what its errors mean.
    pub fn execute(&self, Job(job): Job) -> JobResult {
        JobResult(match job {
            JobKind::Save { name, capture, snapshot } => JobOutcome::Saved {
                name,
                file: self.save(name, &capture.header, snapshot),
                capture,
            },
            JobKind::Read { to, name, offset, bytes } => {
                JobOutcome::Read { to, name, offset, data: self.read_chunk(name, offset, bytes) }
            }
            JobKind::Append { part, whole, data } => {
                JobOutcome::Appended { name: part.name, result: self.append(part, whole, &data) }
            }
            JobKind::Remove(name) => JobOutcome::Removed(self.remove(&self.path(name))),
        })
    }

    pub(super) fn remove_all_but(&self, kept: Option<FileInfo>) -> io::Result<()> {
        let kept = kept.map(|file| self.path(file.name));
        for name in self.disk.list(&self.directory)? {
            let path = self.directory.join(&name);
            if name.ends_with(ENDING) && kept.as_ref() != Some(&path) {
                self.remove(&path)?;
            }
        }
        Ok(())
    }

    /// Reads a whole file, so that the state machine never sees a corrupt one.
    pub(super) fn verify(&self, file: FileInfo) -> io::Result<()> {
        let corrupt = |what: &str| {
            let path = self.path(file.name);
            let remedy = "remove this replica from its group, and add one with a new id";
            io::Error::new(ErrorKind::InvalidData, format!("{} {what}: {remedy}", path.display()))
        };
        let mut reader = match self.stream(FileInfo::empty(file.name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(corrupt("is missing")),
            stream => BufReader::with_capacity(BUFFER_BYTES, stream?),
        };
        io::copy(&mut reader, &mut io::sink())?;
        if reader.get_ref().passed == file { Ok(()) } else { Err(corrupt("has a wrong checksum")) }
    }

    /// Returns the header, and the bytes of the state machine.
    pub(super) fn read(&self, file: FileInfo) -> io::Result<(Header, impl Read + use<D>)> {
        let stream = self.stream(FileInfo::empty(file.name))?;
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, stream);
        let mut first = [0; FileHeader::BYTES];
        reader.read_exact(&mut first)?;
        FILE_HEADER
            .check(&first)
            .map_err(|error| io::Error::other(format!("a snapshot {error}")))?;
        let mut length = [0; 4];
        reader.read_exact(&mut length)?;
        let length = u32::from_be_bytes(length);
        if length > HEADER_BYTES_MAX {
            return Err(io::Error::other("the header of a snapshot is too large"));
        }
        let mut header = vec![0; length as usize];
        reader.read_exact(&mut header)?;
        Ok((Header::decode(Bytes::from(header))?, reader))
    }

    fn path(&self, Ticket { process, number }: Ticket) -> PathBuf {
        self.directory.join(format!("{process:016x}-{number}{ENDING}"))
    }

    fn stream(&self, passed: FileInfo) -> io::Result<Stream<D::File>> {
        let file = self.disk.open(&self.path(passed.name))?;
        Ok(Stream { file, passed, is_cancelled: Arc::clone(&self.is_cancelled) })
    }

    fn create(&self, name: Ticket) -> io::Result<Stream<D::File>> {
        self.disk.create(&self.path(name))?;
        self.disk.sync_dir(&self.directory)?;
        self.stream(FileInfo::empty(name))
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn save(&self, name: Ticket, header: &Header, snapshot: Snapshot) -> io::Result<FileInfo> {
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, self.create(name)?);
        let header = header.encode_to_vec();
        out.write_all(&FILE_HEADER.encode())?;
        out.write_all(&u32::try_from(header.len()).map_err(io::Error::other)?.to_be_bytes())?;
        out.write_all(&header)?;
        snapshot.write_to(&mut out)?;
        let stream = out.into_inner().map_err(io::IntoInnerError::into_error)?;
        // broken SavesSnapshotWithoutSync: return Ok(stream.passed);
        stream.file.sync()?;
        Ok(stream.passed)
    }

    fn read_chunk(&self, name: Ticket, offset: u64, bytes: usize) -> io::Result<Bytes> {
        let mut data = vec![0; bytes];
        if self.disk.open(&self.path(name))?.read_at(&mut data, offset)? < bytes {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(data.into())
    }

    fn append(&self, part: FileInfo, whole: FileInfo, data: &[u8]) -> io::Result<Appended> {
        let mut stream = if part.bytes == 0 { self.create(part.name)? } else { self.stream(part)? };
        stream.write_all(data)?;
        // The file is closed after each chunk, and a later sync might not report an error of this write.
        stream.file.sync()?;
        let part = stream.passed;
        if part.bytes < whole.bytes {
            return Ok(Appended { part, header: None });
        }
        if part.checksum != whole.checksum {
            return Err(io::Error::other("its checksum is wrong"));
        }
        let (header, _) = self.read(part)?;
        Ok(Appended { part, header: Some(header) })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let file = match self.disk.open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        self.disk.remove(path)?;
        storage::free_gradually(&file, &storage::Unpaced);
        Ok(())
    }
}

/// Reads or writes a file in order.
struct Stream<F> {
    file: F,
    /// The size and the checksum of the bytes before the present position.
    passed: FileInfo,
    is_cancelled: Arc<AtomicBool>,
}

impl<F> Stream<F> {
    fn pass(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(io::Error::other("the replica stops"));
        }
        self.passed.bytes += data.len() as u64;
        self.passed.checksum = crc32c::crc32c_append(self.passed.checksum, data);
        Ok(data.len())
    }
}

impl<F: DiskFile> Read for Stream<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.passed.bytes)?;
        self.pass(&buffer[..count])
    }
}

impl<F: DiskFile> Write for Stream<F> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let until_sync = SYNC_STEP_BYTES - self.passed.bytes % SYNC_STEP_BYTES;
        let until_sync = usize::try_from(until_sync).map_err(io::Error::other)?;
        let data = &data[..data.len().min(until_sync)];
        self.file.write_at(data, self.passed.bytes)?;
        if data.len() == until_sync {
            self.file.sync()?;
        }
        self.pass(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use vfs::SimDisk;

    use super::*;

    #[test]
    fn only_an_exact_copy_is_complete() {
        let files = Files::open(SimDisk::new(1), "/data".as_ref()).unwrap();
        let name = |number| Ticket { process: 7, number };
        let header = Header { group: 9, ..Header::default() };
        let whole = files.save(name(1), &header, vec![5; 100].into()).unwrap();
        let mut bytes =
            files.read_chunk(name(1), 0, whole.bytes.try_into().unwrap()).unwrap().to_vec();

        let first = files.append(FileInfo::empty(name(2)), whole, &bytes[..50]).unwrap();
        assert_eq!(first.header, None);
        let second = files.append(first.part, whole, &bytes[50..]).unwrap();
        assert_eq!(second.header, Some(header));
        bytes[70] ^= 1;
        assert!(files.append(FileInfo::empty(name(3)), whole, &bytes).is_err());

        files.remove_all_but(Some(second.part)).unwrap();
        files.verify(second.part).unwrap();
        assert!(files.verify(whole).unwrap_err().to_string().contains("is missing"));
        files.cancel();
        assert!(files.read(second.part).is_err());
    }
}
