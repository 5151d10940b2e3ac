//! Snapshot streams, and snapshot files with a digest.

use std::io;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use crate::read::ReadAt;

/// The length of the digest after a database, in bytes.
pub const DIGEST_BYTES: usize = 32;

/// The length of every database is a multiple of this. etcd's tools use this to detect whether a digest follows.
const SECTOR_BYTES: u64 = 512;

/// How many bytes to read at once when computing a digest.
const READ_BYTES: usize = 256 << 10;

/// A message of a snapshot stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The next bytes of the file. The last chunk contains the digest.
    pub blob: Bytes,
    /// The number of bytes of the database that follow after this chunk, without the digest.
    pub remaining_bytes: u64,
}

/// Streams a database: all its bytes in order, and then a separate chunk with the digest. The iterator ends after an
/// error.
#[derive(Debug)]
pub struct Chunks<R> {
    source: R,
    chunk_bytes: usize,
    offset: u64,
    length: u64,
    digest: Option<Sha256>,
}

impl<R: ReadAt> Chunks<R> {
    /// Creates a stream of `source`, which must be a database without a digest, in chunks of `chunk_bytes`.
    ///
    /// # Errors
    /// Errors of the source. `InvalidData` if its length is not a multiple of 512.
    ///
    /// # Panics
    /// If `chunk_bytes` is 0.
    pub fn new(source: R, chunk_bytes: usize) -> io::Result<Self> {
        assert!(chunk_bytes > 0, "chunks must not be empty");
        let length = source.length()?;
        if length % SECTOR_BYTES != 0 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(Self { source, chunk_bytes, offset: 0, length, digest: Some(Sha256::new()) })
    }

    /// The length of the database in bytes.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.length
    }
}

impl<R: ReadAt> Iterator for Chunks<R> {
    type Item = io::Result<Chunk>;

    fn next(&mut self) -> Option<Self::Item> {
        let digest = self.digest.as_mut()?;
        let left = self.length - self.offset;
        if left == 0 {
            let blob = Bytes::copy_from_slice(&self.digest.take()?.finalize());
            return Some(Ok(Chunk { blob, remaining_bytes: 0 }));
        }
        let size = usize::try_from(left).unwrap_or(usize::MAX).min(self.chunk_bytes);
        let mut blob = vec![0; size];
        if let Err(error) = self.source.read_exact_at(&mut blob, self.offset) {
            self.digest = None;
            return Some(Err(error));
        }
        digest.update(&blob);
        self.offset += size as u64;
        Some(Ok(Chunk { blob: blob.into(), remaining_bytes: self.length - self.offset }))
    }
}

/// Whether a file contains a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Digest {
    /// The file contains a digest, and the digest is correct.
    Verified,
    /// The file contains no digest. It was copied from a data directory, and not saved by a snapshot command.
    Absent,
}

/// Why a snapshot file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The file could not be read.
    #[error("reading the snapshot failed: {0}")]
    Io(#[from] io::Error),
    /// The length is neither that of a database nor that of a database with a digest. The file was truncated.
    #[error("the snapshot is cut short: {bytes} bytes are not a complete database")]
    Length {
        /// The length of the file.
        bytes: u64,
    },
    /// The digest does not match the database.
    #[error("the snapshot is corrupt: its SHA-256 does not match")]
    Mismatch,
}

/// Checks the digest of a snapshot file, if it contains one. This reads the whole file.
///
/// # Errors
/// [`VerifyError`].
pub fn verify(source: &impl ReadAt) -> Result<Digest, VerifyError> {
    let bytes = source.length()?;
    let database = match bytes % SECTOR_BYTES {
        0 => return Ok(Digest::Absent),
        over if over == DIGEST_BYTES as u64 => bytes - over,
        _ => return Err(VerifyError::Length { bytes }),
    };
    let mut digest = Sha256::new();
    let mut buffer = vec![0; READ_BYTES];
    let mut offset = 0;
    while offset < database {
        let size = usize::try_from(database - offset).unwrap_or(usize::MAX).min(READ_BYTES);
        source.read_exact_at(&mut buffer[..size], offset)?;
        digest.update(&buffer[..size]);
        offset += size as u64;
    }
    let mut expected = [0; DIGEST_BYTES];
    source.read_exact_at(&mut expected, database)?;
    if digest.finalize()[..] != expected {
        return Err(VerifyError::Mismatch);
    }
    Ok(Digest::Verified)
}
